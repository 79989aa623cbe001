//! Reads the kernel's requests, also before the cluster has answered.
//!
//! When a new server process takes over a mount, it first has the kernel resend the requests that
//! the previous server had read. These requests, and new ones, wait until the session at the
//! metadata plane is taken over. Meanwhile they can be interrupted, and have the usual timeout.

use crate::connection::{Connection, Reply};
use crate::kernel::{Device, Operation, RESENT_BIT, Request};
use crate::mount::MountConfig;
use crate::notes::{MountRecord, Notes};
use crate::shim::Shared;
use ebb_client::{FileSystem, InodeId, Note, SystemCall};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{SetOnce, mpsc};

/// If the kernel can't resend requests, the ids of the unanswered requests are written to the
/// journal each time the request ids have grown by this much.
const JOURNAL_REQUESTS_EVERY_IDS: u64 = 1 << 14;
/// The environment variable with which tests make the mount behave as if the kernel couldn't resend
/// requests.
const NO_RESEND_ENV_VAR: &str = "EBB_FUSE_NO_RESEND";

/// The mount's own journal records, as the previous server process has left them.
#[derive(Default)]
pub(crate) struct InheritedState {
    pub(crate) notes: Notes,
    pub(crate) mount_records: Vec<(MountRecord, Note)>,
    /// Whether the journal has the previous process's session, and so tells which resent requests
    /// have already had their effects.
    pub(crate) has_session: bool,
}

/// A connection to the kernel that is being served.
pub(crate) struct Session {
    server: Arc<Server>,
    mount_records: Vec<(MountRecord, Note)>,
    /// Receives the result of each request-reading thread when that thread exits.
    thread_results: mpsc::Receiver<io::Result<()>>,
}

struct Server {
    connection: Arc<Connection>,
    config: MountConfig,
    runtime: Handle,
    shared: SetOnce<Arc<Shared>>,
    notes: Notes,
    has_session: bool,
    can_resend: AtomicBool,
    /// The unique id of the kernel request at which the unanswered requests were last written to
    /// the journal.
    last_journaled_request_id: AtomicU64,
    requests: Mutex<Option<Note>>,
}

impl Session {
    /// Starts the threads that read the kernel's requests. When this returns, the requests that the
    /// previous server process left unanswered have been read again.
    pub(crate) fn begin(
        device: OwnedFd,
        config: &MountConfig,
        state: InheritedState,
    ) -> io::Result<Self> {
        let InheritedState { notes, mut mount_records, has_session } = state;
        let device = Device::new(device);
        let can_resend = std::env::var_os(NO_RESEND_ENV_VAR).is_none() && device.resend();
        let requests =
            mount_records.extract_if(.., |(n, _)| matches!(n, MountRecord::Requests { .. })).next();
        let (requests, note) = requests.unzip();
        if !can_resend && has_session {
            fail_unanswered(&device, requests);
        }
        let server = Arc::new(Server {
            connection: Connection::new(device),
            config: config.clone(),
            runtime: Handle::current(),
            shared: SetOnce::new(),
            notes,
            has_session,
            can_resend: can_resend.into(),
            last_journaled_request_id: 0.into(),
            requests: Mutex::new(note),
        });
        tokio::spawn(Connection::interrupt_direct_io(Arc::downgrade(&server.connection)));
        let device = &server.connection.device;
        device.set_waiting(false)?;
        match server.read_requests() {
            Err(e) if e.kind() != io::ErrorKind::WouldBlock => return Err(e),
            _ => device.set_waiting(true)?,
        }
        let threads = config.threads.clamp(1, 16);
        let (end, thread_results) = mpsc::channel(threads);
        for _ in 0..threads {
            let (server, end) = (Arc::clone(&server), end.clone());
            let serve = move || drop(end.try_send(server.read_requests()));
            std::thread::Builder::new().name("ebb-fuse".to_owned()).spawn(serve)?;
        }
        Ok(Self { server, mount_records, thread_results })
    }

    /// The unanswered system calls that the kernel has resent, because the mount's previous server
    /// process had read them.
    pub(crate) fn repeated(&self) -> Vec<Arc<SystemCall>> {
        let all = self.server.connection.unanswered_calls().into_iter();
        all.filter(|(unique, _)| unique & RESENT_BIT != 0).map(|(_, call)| call).collect()
    }

    /// Attaches the connected file system `fs`, so that waiting and new kernel requests are
    /// answered from now on.
    pub(crate) fn open(&mut self, fs: &FileSystem) {
        let Server { connection, config, runtime, notes, .. } = &*self.server;
        let shared = Shared::new(fs, connection, config, runtime, notes);
        shared.inherit(std::mem::take(&mut self.mount_records));
        let shared = Arc::new(shared);
        shared.register_page_invalidation();
        let _ = self.server.shared.set(shared);
    }

    /// Returns when the file system is not mounted any more.
    pub(crate) async fn ended(&mut self) -> io::Result<()> {
        self.thread_results.recv().await.unwrap_or(Ok(()))
    }
}

/// Answers with EIO each request that the previous server process may have read, for a kernel that
/// can't resend them. The exact ids are unknown, so all ids near the last journaled id are tried.
/// The kernel's request ids go up in steps of two, and it ignores a reply to an id that isn't
/// waiting.
fn fail_unanswered(device: &Device, requests: Option<MountRecord>) {
    let (recent, unanswered) = match requests {
        Some(MountRecord::Requests { recent, unanswered }) => (recent, unanswered),
        _ => (0, Vec::new()),
    };
    let near = (recent.saturating_sub(JOURNAL_REQUESTS_EVERY_IDS).max(2)
        ..recent + 2 * JOURNAL_REQUESTS_EVERY_IDS)
        .step_by(2);
    let failed = near.chain(unanswered).filter(|n| device.reply(*n, Err(libc::EIO))).count();
    tracing::warn!(
        failed,
        "this kernel can't send requests again (Linux 6.9 can): calls that were under way get EIO"
    );
}

impl Server {
    fn read_requests(self: &Arc<Self>) -> io::Result<()> {
        let mut buffer = Device::buffer();
        while let Some(bytes) = self.connection.device.read(&mut buffer)? {
            let Some(request) = Request::parse(bytes) else {
                return Err(io::Error::other("the descriptor is not one of /dev/fuse"));
            };
            self.receive(bytes, request);
        }
        Ok(())
    }

    fn receive(self: &Arc<Self>, bytes: &[u8], request: Request<'_>) {
        let device = &self.connection.device;
        if !self.can_resend.load(Relaxed) {
            self.journal_unanswered_requests(request.unique & !1);
        }
        match &request.operation {
            Operation::Init(init) => {
                self.can_resend.store(
                    init.can_resend() && std::env::var_os(NO_RESEND_ENV_VAR).is_none(),
                    Relaxed,
                );
                let reply = init.reply(!self.config.local_locks);
                if reply.is_none() {
                    tracing::error!(version = ?init.version, "this kernel's FUSE is too old: a mount needs Linux 4.20");
                }
                device.reply(request.unique, reply.as_deref().ok_or(libc::EPROTO));
            }
            Operation::Destroy => drop(device.reply(request.unique, Ok(&[]))),
            Operation::Interrupt(unique) => match self.connection.interrupt(*unique) {
                Some(watch) => drop(self.runtime.spawn(watch)),
                // The interrupted request is unknown here: it is answered, or not recorded yet.
                // After EAGAIN the kernel repeats the interrupt if that request still waits.
                None => drop(device.reply(request.unique, Err(libc::EAGAIN))),
            },
            Operation::Forget(nodes) => {
                self.shared.get().inspect(|shared| shared.forget(nodes));
            }
            // Without a journal, there is no telling whether the previous server process has
            // already carried out this resent change. So it fails instead of possibly being applied
            // twice.
            operation
                if request.is_resent() && !self.has_session && operation.is_non_idempotent() =>
            {
                device.reply(request.unique, Err(libc::EIO));
            }
            operation => {
                let reply = self.connection.begin(&request);
                match self.shared.get() {
                    Some(s)
                        if !operation
                            .file()
                            .is_some_and(|file| s.fs.is_unjournaled_open_file(file)) =>
                    {
                        s.answer(request, reply);
                    }
                    _ => drop(
                        self.runtime.spawn(Arc::clone(self).answer_later(bytes.to_vec(), reply)),
                    ),
                }
            }
        }
    }

    fn journal_unanswered_requests(&self, recent: u64) {
        if recent >= self.last_journaled_request_id.load(Relaxed) + JOURNAL_REQUESTS_EVERY_IDS {
            let mut note = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
            let recent = self.last_journaled_request_id.fetch_max(recent, Relaxed).max(recent);
            let unanswered =
                self.connection.unanswered_calls().into_iter().map(|(unique, _)| unique);
            self.notes.write(&mut note, || MountRecord::Requests {
                recent,
                unanswered: unanswered.collect(),
            });
        }
    }

    /// Answers a request that must wait: until the session of the previous server process is taken
    /// over, or until the request's file is opened again.
    async fn answer_later(self: Arc<Self>, bytes: Vec<u8>, mut reply: Reply) {
        let Some(request) = Request::parse(&bytes) else { return };
        // Resent requests, closes and releases are carried out even after an interrupt or a
        // timeout, because they have state to clean up.
        let must_run = request.is_resent()
            || matches!(request.operation, Operation::Flush(..) | Operation::Release(_));
        let (call, timeout) = (Arc::clone(&reply.call), ebb_client::Config::default().timeout);
        tokio::select! {
            biased;
            _ = self.shared.wait() => {}
            () = call.interrupted(), if !must_run => return reply.error(libc::EINTR),
            () = tokio::time::sleep(timeout) => {
                tracing::error!("a call has failed: the cluster has not answered this mount's new process yet");
                call.interrupt();
                reply.send(Err(libc::EIO));
                if !must_run {
                    return;
                }
            }
        }
        drop(call);
        let shared = self.shared.wait().await;
        if let Some(file) =
            request.operation.file().filter(|file| shared.fs.is_unjournaled_open_file(*file))
        {
            let _guard = shared.orphan_reopen_lock.lock().await;
            if let Err(e) =
                shared.fs.reopen_unjournaled_file(file, InodeId::from_st_ino(request.node)).await
            {
                return reply.fail("reopen", &e);
            }
        }
        shared.answer(request, reply);
    }
}

/// Waits until all `calls` are answered, but at most for a second, because a call may wait long for
/// a file lock.
pub(crate) async fn answered(calls: Vec<std::sync::Weak<SystemCall>>) {
    for _ in 0..200 {
        if calls.iter().all(|call| call.strong_count() == 0) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
