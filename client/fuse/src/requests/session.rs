//! Reads and dispatches the kernel's FUSE requests. Reading can begin before this process is
//! connected to the cluster.
//!
//! When a new server process takes over a mount, it first asks the kernel to resend the requests
//! that the previous server had read. Resent and new requests wait until the new process has taken
//! over the client's session at the metadata plane. Meanwhile the requests have the default
//! timeout. New requests can also be interrupted, except for closes and releases.

use crate::config::{MountConfig, REQUEST_THREADS_MAX};
use crate::kernel::connection::{Connection, Reply};
use crate::kernel::readers::DeviceReaders;
use crate::kernel::{Device, Operation, RESENT_BIT, Request};
use crate::requests::state::MountState;
use crate::requests::stats::STATS_XATTR;
use crate::view::notes::{FuseDirNode, MountJournalRecord, MountJournalWriter};
use ebb_client::{Attr, FileSystem, InodeId, Syscall, TakeoverNote};
use ebb_rpc::Mutex;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{SetOnce, mpsc, watch};

/// The mount saves the ids of its unanswered FUSE requests in its journal each time the request ids
/// have grown by this much. After a crash, the mount's next server process uses the saved ids to
/// fail those requests. This is done only if the kernel can't resend requests.
const REQUEST_IDS_PER_JOURNAL_WRITE: u64 = 1 << 14;
/// While a thread copies a larger request, other threads take the next requests.
const QUICK_REQUEST_BYTES_MAX: usize = 32 << 10;
/// The environment variable with which tests make the mount behave as if the kernel couldn't resend
/// requests.
const NO_KERNEL_RESEND_ENV_VAR: &str = "EBB_FUSE_NO_RESEND";

/// The FUSE layer's state that a mount's previous server process has left in the journal, for the
/// process that replaces it.
#[derive(Default)]
pub(crate) struct PreviousServerState {
    pub(crate) mount_journal: MountJournalWriter,
    pub(crate) takeover_notes: Vec<(MountJournalRecord, TakeoverNote)>,
    /// Whether the journal contains the cluster session of the mount's previous server process.
    /// Only then can this process tell whether a request that the kernel resends has already been
    /// carried out.
    pub(crate) is_client_session_in_journal: bool,
    /// Whether the takeover of that session waits for a new token.
    pub(crate) is_token_refused: watch::Sender<bool>,
}

/// A mount's FUSE connection to the kernel, with the threads that read the kernel's requests.
pub(crate) struct FuseSession {
    dispatcher: Arc<RequestDispatcher>,
    readers: Arc<DeviceReaders>,
    inherited_takeover_notes: Vec<(MountJournalRecord, TakeoverNote)>,
    /// Receives the result of each request-reading thread when that thread exits.
    thread_results: mpsc::Receiver<io::Result<()>>,
}

struct RequestDispatcher {
    connection: Arc<Connection>,
    config: MountConfig,
    runtime: Handle,
    mount_state: SetOnce<Arc<MountState>>,
    mount_journal: MountJournalWriter,
    is_client_session_in_journal: bool,
    is_token_refused: watch::Sender<bool>,
    /// Whether this process is the mount's first server, or has the previous one's journal.
    knows_all_opens: AtomicBool,
    can_kernel_resend_requests: AtomicBool,
    /// The id of the newest FUSE request at the time when the list of unanswered requests was last
    /// saved in the mount's crash-recovery journal.
    last_journaled_request_id: AtomicU64,
    unanswered_requests_takeover_note: Mutex<Option<TakeoverNote>>,
}

impl FuseSession {
    /// Starts the threads that read the kernel's FUSE requests. If the mount's previous server
    /// process left requests unanswered, the kernel resends them, and this function reads them all
    /// before it returns.
    pub(crate) fn start_request_threads(
        device: OwnedFd,
        config: &MountConfig,
        state: PreviousServerState,
    ) -> io::Result<Self> {
        let PreviousServerState {
            mount_journal,
            mut takeover_notes,
            is_client_session_in_journal,
            is_token_refused,
        } = state;
        let device = Device::new(device);
        let can_resend = std::env::var_os(NO_KERNEL_RESEND_ENV_VAR).is_none()
            && device.try_resend_unanswered_requests();
        let requests = takeover_notes
            .extract_if(.., |(n, _)| matches!(n, MountJournalRecord::UnansweredRequests { .. }))
            .next();
        let (requests, note) = requests.unzip();
        if !can_resend && is_client_session_in_journal {
            fail_unanswered_requests(&device, requests);
        }
        let dispatcher = Arc::new(RequestDispatcher {
            connection: Connection::new(device),
            config: config.clone(),
            runtime: Handle::current(),
            mount_state: SetOnce::new(),
            mount_journal,
            is_client_session_in_journal,
            is_token_refused,
            knows_all_opens: is_client_session_in_journal.into(),
            can_kernel_resend_requests: can_resend.into(),
            last_journaled_request_id: 0.into(),
            unanswered_requests_takeover_note: Mutex::new(note),
        });
        tokio::spawn(Connection::poll_signals_for_direct_io(Arc::downgrade(
            &dispatcher.connection,
        )));
        let device = &dispatcher.connection.device;
        // A server that takes over gets no INIT. The resend is the newer one of the two features.
        dispatcher.connection.has_coherent_direct_io.store(can_resend, Relaxed);
        device.set_nonblocking()?;
        match dispatcher.read_queued_requests() {
            Err(e) if e.kind() != io::ErrorKind::WouldBlock => return Err(e),
            _ => {}
        }
        let threads = config.request_thread_count.clamp(1, REQUEST_THREADS_MAX);
        let readers = Arc::new(DeviceReaders::new(device, threads)?);
        let (end, thread_results) = mpsc::channel(threads);
        for _ in 0..threads {
            let (dispatcher, readers, end) =
                (Arc::clone(&dispatcher), Arc::clone(&readers), end.clone());
            let serve = move || {
                let result = dispatcher.read_requests(&readers);
                // The next thread wakes, and finds the end of the mount, too.
                let woken = readers.become_unavailable(&dispatcher.connection.device);
                drop(end.try_send(result.and(woken)));
            };
            std::thread::Builder::new().name("ebb-fuse".to_owned()).spawn(serve)?;
        }
        Ok(Self { dispatcher, readers, inherited_takeover_notes: takeover_notes, thread_results })
    }

    /// Starts a thread that kills this process when `signals` has a byte. If the kernel can't
    /// resend requests, the thread first waits for their replies.
    pub(crate) fn drain_on_signal(&self, mut signals: UnixStream) -> io::Result<()> {
        let (dispatcher, readers) = (Arc::clone(&self.dispatcher), Arc::clone(&self.readers));
        let drain = move || {
            let Ok(()) = signals.read_exact(&mut [0]) else { return };
            let must_drain = !dispatcher.can_kernel_resend_requests.load(Relaxed);
            let _no_thread_reads = must_drain.then(|| readers.gate.drain(&dispatcher.connection));
            let _ = signal_hook::low_level::raise(libc::SIGKILL);
        };
        std::thread::Builder::new().name("ebb-drain".to_owned()).spawn(drain).map(drop)
    }

    /// Returns the pending system calls whose FUSE requests the kernel has resent. The mount's
    /// previous server process had received these requests, and died before answering them.
    pub(crate) fn resent_syscalls(&self) -> Vec<Arc<Syscall>> {
        let all = self.dispatcher.connection.pending_syscalls_by_request_id().into_iter();
        all.filter(|(unique, _)| unique & RESENT_BIT != 0).map(|(_, call)| call).collect()
    }

    /// Whether the journal says which inode the mounted subdirectory is.
    pub(crate) fn has_inherited_root(&self) -> bool {
        self.inherited_takeover_notes.iter().any(|(record, _)| {
            matches!(record, MountJournalRecord::DirNodes(nodes) if nodes.iter().any(FuseDirNode::is_root))
        })
    }

    /// Attaches the connected file system `fs`, so that waiting and new kernel requests are
    /// answered from now on. `root` is the subdirectory to show, unless the journal has it.
    pub(crate) fn attach_file_system(&mut self, fs: &FileSystem, root: Option<Attr>) {
        let RequestDispatcher { connection, config, runtime, mount_journal, .. } =
            &*self.dispatcher;
        let mut config = config.clone();
        if config.passthrough && !self.dispatcher.knows_all_opens.load(Relaxed) {
            config.passthrough = false;
            let problem = "the mount's journal was lost; mount again";
            config.request_meter.passthrough().report_problem(problem.to_owned());
        }
        let records = std::mem::take(&mut self.inherited_takeover_notes);
        let shared =
            Arc::new(MountState::new(fs, connection, &config, runtime, mount_journal, records));
        if let Some(root) = root {
            shared.fuse_nodes.try_replace_root(InodeId::ROOT, &root);
        }
        shared.spawn_background_task(async |s| s.probe_passthrough().await);
        shared.register_page_cache_invalidator();
        let _ = self.dispatcher.mount_state.set(shared);
    }

    /// Returns when the file system is not mounted any more.
    pub(crate) async fn wait_for_unmount(&mut self) -> io::Result<()> {
        self.thread_results.recv().await.unwrap_or(Ok(()))
    }
}

/// Fails with EIO each FUSE request that the mount's previous server process may have read and not
/// answered. This is the fallback for a kernel that can't resend requests.
///
/// The exact request ids are unknown, so a reply is sent to every id near the last id in the
/// journal. That is harmless, because the kernel ignores a reply to an id that isn't waiting.
/// Request ids go up in steps of two.
fn fail_unanswered_requests(device: &Device, requests: Option<MountJournalRecord>) {
    let (recent, unanswered) = match requests {
        Some(MountJournalRecord::UnansweredRequests { recent, unanswered }) => (recent, unanswered),
        _ => (0, Vec::new()),
    };
    let near = (recent.saturating_sub(REQUEST_IDS_PER_JOURNAL_WRITE).max(2)
        ..recent + 2 * REQUEST_IDS_PER_JOURNAL_WRITE)
        .step_by(2);
    let failed = near.chain(unanswered).filter(|n| device.try_reply(*n, Err(libc::EIO))).count();
    if failed > 0 {
        let why = "this kernel can't send requests again (Linux 6.9 can)";
        tracing::warn!(failed, "{why}: calls that were under way get EIO");
    }
}

fn parse_request(bytes: &[u8]) -> io::Result<Request<'_>> {
    Request::parse(bytes).ok_or_else(|| io::Error::other("the descriptor is not one of /dev/fuse"))
}

impl RequestDispatcher {
    /// Reads requests until the device has none, and then fails with `WouldBlock`.
    fn read_queued_requests(self: &Arc<Self>) -> io::Result<()> {
        let mut buffer = Device::alloc_request_buffer();
        while let Some(length) = self.connection.device.read_request(&mut buffer)? {
            self.dispatch_request(&buffer[..length], parse_request(&buffer[..length])?);
        }
        Ok(())
    }

    fn read_requests(self: &Arc<Self>, readers: &DeviceReaders) -> io::Result<()> {
        let (device, mut buffer) = (&self.connection.device, Device::alloc_request_buffer());
        let (mut last_caller, mut may_poll) = (0, false);
        while let Some((length, _reading)) = readers.read_request(device, &mut buffer, may_poll)? {
            let bytes = &buffer[..length];
            let request = parse_request(bytes)?;
            let (unique, caller) = (request.unique, request.caller_thread_id);
            // No program waits for these requests, so its next one follows at once.
            let is_background = matches!(
                request.operation,
                Operation::Release(_) | Operation::Releasedir(_) | Operation::Forget(_)
            );
            let is_new_caller =
                !is_background && std::mem::replace(&mut last_caller, caller) != caller;
            let lets_others_read = match request.operation {
                _ if is_background => false,
                // These may wait for the local cache's disk or for a page, or copy much.
                Operation::Read(_) | Operation::Open { .. } => true,
                _ if length > QUICK_REQUEST_BYTES_MAX => true,
                // Several programs get several threads. Those of another PID namespace all have 0.
                _ => is_new_caller || caller == 0,
            };
            // After a panic the request has got EIO. The thread must go on, because it may be the
            // only one that reads.
            let dispatch = AssertUnwindSafe(|| self.dispatch_request(bytes, request));
            let dispatch = || drop(catch_unwind(dispatch));
            if lets_others_read {
                readers.run_slow_work(device, dispatch)?
            } else {
                dispatch()
            }
            // With several programs, a poll would give the processor away while requests wait.
            may_poll = !is_new_caller && !self.connection.is_pending(unique);
        }
        Ok(())
    }

    fn dispatch_request(self: &Arc<Self>, bytes: &[u8], request: Request<'_>) {
        let device = &self.connection.device;
        if !self.can_kernel_resend_requests.load(Relaxed) {
            self.journal_unanswered_requests(request.unique & !1);
        }
        match &request.operation {
            Operation::Init(init) => {
                self.knows_all_opens.store(true, Relaxed);
                self.can_kernel_resend_requests.store(
                    init.can_resend_unanswered_requests()
                        && std::env::var_os(NO_KERNEL_RESEND_ENV_VAR).is_none(),
                    Relaxed,
                );
                self.connection
                    .has_coherent_direct_io
                    .store(init.has_coherent_direct_io(), Relaxed);
                let reply =
                    init.negotiate_init_reply(!self.config.local_locks, self.config.passthrough);
                if reply.is_none() {
                    tracing::error!(version = ?init.version, "this kernel's FUSE is too old: a mount needs Linux 4.20");
                }
                device.try_reply(request.unique, reply.as_deref().ok_or(libc::EPROTO));
            }
            Operation::Destroy => drop(device.try_reply(request.unique, Ok(&[]))),
            Operation::Interrupt(unique) => match self.connection.handle_interrupt(*unique) {
                Some(watch) => drop(self.runtime.spawn(watch)),
                // The request to interrupt is not among the pending requests: either it was already
                // answered, or another thread has read it and not yet registered it. EAGAIN makes
                // the kernel repeat the interrupt if the request still waits.
                None => drop(device.try_reply(request.unique, Err(libc::EAGAIN))),
            },
            Operation::Forget(nodes) => {
                self.mount_state.get().inspect(|shared| shared.forget_lookups(nodes));
            }
            // The kernel has resent a request that must not run twice. The mount's previous server
            // process may have carried it out before dying. Only that process's session with the
            // cluster could tell, and the session was not saved in the crash-recovery journal. So
            // fail the request with EIO.
            operation
                if request.is_resent()
                    && !self.is_client_session_in_journal
                    && operation.is_non_idempotent() =>
            {
                device.try_reply(request.unique, Err(libc::EIO));
            }
            operation => {
                let reply = self.connection.register_request(&request);
                let is_ready = |s: &MountState| {
                    !operation.file_handle().is_some_and(|file| s.fs.is_unjournaled_handle(file))
                };
                match self.mount_state.get() {
                    Some(s) if is_ready(s) => s.dispatch_request(request, reply),
                    _ => {
                        let later = Arc::clone(self).dispatch_after_recovery(bytes.to_vec(), reply);
                        self.runtime.spawn(later);
                    }
                }
            }
        }
    }

    fn journal_unanswered_requests(&self, recent_request_id: u64) {
        if recent_request_id
            >= self.last_journaled_request_id.load(Relaxed) + REQUEST_IDS_PER_JOURNAL_WRITE
        {
            let mut note = self.unanswered_requests_takeover_note.lock();
            let recent_request_id = self
                .last_journaled_request_id
                .fetch_max(recent_request_id, Relaxed)
                .max(recent_request_id);
            let unanswered = self
                .connection
                .pending_syscalls_by_request_id()
                .into_iter()
                .map(|(unique, _)| unique);
            self.mount_journal.write_record(&mut note, || MountJournalRecord::UnansweredRequests {
                recent: recent_request_id,
                unanswered: unanswered.collect(),
            });
        }
    }

    /// Answers a FUSE request that can't be handled yet, because the mount's server process has
    /// just been replaced.
    ///
    /// Waits until this process is connected to the cluster. If the request uses an open file that
    /// could not be restored from the previous process's journal, reopens the file first.
    async fn dispatch_after_recovery(self: Arc<Self>, bytes: Vec<u8>, mut reply: Reply) {
        let Some(request) = Request::parse(&bytes) else { return };
        // Resent requests, closes and releases are carried out even after an interrupt or a
        // timeout, because they have state to clean up.
        let must_run = request.is_resent()
            || matches!(request.operation, Operation::Flush(..) | Operation::Release(_));
        let (call, timeout) =
            (Arc::clone(&reply.syscall), ebb_client::ClientConfig::default().call_timeout);
        let is_for_stats = matches!(request.operation, Operation::Getxattr { name, .. } if name == STATS_XATTR.as_bytes());
        let refusal = async { self.is_token_refused.subscribe().wait_for(|is| *is).await.is_ok() };
        tokio::select! {
            biased;
            _ = self.mount_state.wait() => {}
            true = refusal, if is_for_stats => return reply.send_errno(libc::EKEYREJECTED),
            () = call.interrupted(), if !must_run => return reply.send_errno(libc::EINTR),
            () = tokio::time::sleep(timeout) => {
                let (errno, why) = match *self.is_token_refused.borrow() {
                    true => (libc::EACCES, "refuses the token of this mount's new process"),
                    false => (libc::EIO, "has not answered this mount's new process yet"),
                };
                tracing::error!("a call has failed: the cluster {why}");
                call.try_interrupt();
                reply.try_send(Err(errno));
                if !must_run {
                    return;
                }
            }
        }
        drop(call);
        let shared = self.mount_state.wait().await;
        if let Some(file) =
            request.operation.file_handle().filter(|file| shared.fs.is_unjournaled_handle(*file))
        {
            let _guard = shared.file_reopen_lock.lock().await;
            let inode = InodeId::from_st_ino(request.fuse_node_id);
            match shared.fs.reopen_unjournaled_handle(file, inode).await {
                Ok(Some(attr)) => shared.record_inherited_open(file, &attr),
                Ok(None) => {}
                Err(e) => return reply.log_and_send_error("reopen", &e),
            }
        }
        shared.dispatch_request(request, reply);
    }
}

/// Waits until all `calls` are answered, or one second has passed. The time limit is needed because
/// a call that waits for a file lock can block indefinitely.
pub(crate) async fn wait_until_answered(calls: Vec<std::sync::Weak<Syscall>>) {
    for _ in 0..200 {
        if calls.iter().all(|call| call.strong_count() == 0) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
