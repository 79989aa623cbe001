//! The server process's side of a supervised mount. The supervisor gives the server /dev/fuse and
//! the mount's journal, a file in memory that keeps the client's state across a crash of the
//! server. If the supervisor dies, the server starts a new supervisor. But under systemd or with
//! `--fd`, the server kills itself, and the supervisor's parent restarts both.

use super::guard::Guard;
use super::stop::StopSignals;
use super::{RESTARTED_SUPERVISOR_ROLE_NAME, spawn_with_control_socket};
use crate::config::{MountConfig, MountError};
use crate::kernel::processes::has_process_died;
use crate::kernel::socket::SeqpacketSocket;
use crate::requests::root::find_root;
use crate::requests::session::{FuseSession, PreviousServerState, wait_until_answered};
use crate::supervisor::link::{MountFdOrigin, SupervisorMessage};
use crate::supervisor::mount::{
    mount_dev_fuse, prepare_mount_point, serve_until_unmounted, sync_all_and_log_error,
    unmount_if_still_mounted,
};
use crate::supervisor::mountinfo::MountIdentity;
use crate::view::notes::MountJournalWriter;
use crate::view::timeouts::KERNEL_CACHE_AGE_MAX;
use ebb_client::{ClientError, FileSystem, Journal, SessionTakeoverInput};
use ebb_dataplane_protocol::codec;
use nix::fcntl::{FcntlArg, fcntl};
use nix::unistd::{Pid, getppid};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// How long the mount's FUSE server process waits before it restarts its supervisor process, after
/// the supervisor has died. If a signal was sent to both processes, the server dies during this
/// pause, instead of starting a needless supervisor.
const SUPERVISOR_RESTART_PAUSE: Duration = Duration::from_millis(300);
/// How long a new server process waits for another process to release its lock on the journal.
const JOURNAL_LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a server that is asked to stop still tries to take over. The journal may have changes
/// that the previous server hasn't sent.
const TAKEOVER_TIMEOUT_AFTER_STOP: Duration = Duration::from_secs(10);
/// The caller of `ebb mount --fd` sets this environment variable to state that it has killed the
/// mount's previous server process. The variable is needed if the previous server ran in another
/// PID namespace, where the new server can't see whether it is dead.
pub const UNSEEN_SERVER_IS_DEAD_ENV_VAR: &str = "EBB_MOUNT_UNSEEN_IS_DEAD";
/// How long a new FUSE server process waits for its killed predecessor to finish a last write to
/// the mount's journal.
///
/// The wait applies only if the predecessor still has the journal locked, and is in another PID
/// namespace. The new server then can't check that the predecessor is dead.
const UNSEEN_SERVER_EXIT_WAIT: Duration = Duration::from_secs(1);

/// The guard of this process. It must outlast all threads.
static GUARD: OnceLock<Guard> = OnceLock::new();

/// The server process's socket to the mount's supervisor.
#[derive(Debug)]
pub struct SupervisorLink(Mutex<Arc<SeqpacketSocket>>);

/// What the supervisor gives to a new server process: the descriptors of /dev/fuse and the journal,
/// if they exist, and where the file system is mounted.
#[derive(Debug)]
pub struct MountHandover {
    fd_origin: MountFdOrigin,
    device: Option<OwnedFd>,
    journal: Option<OwnedFd>,
    mount_identity: Option<MountIdentity>,
    /// The mount's settings as text, such as the cluster's addresses and credentials. An earlier
    /// FUSE server process saved this text with the supervisor, in [`SupervisorLink::serve`].
    pub saved_mount_settings: Option<String>,
}

impl MountHandover {
    /// Whether the file system is mounted already. If so, this process must not access the mount
    /// point: that call would wait for this very process to answer it.
    pub fn is_already_mounted(&self) -> bool {
        self.device.is_some()
    }
}

impl SupervisorLink {
    /// Creates the link to the mount's supervisor. The socket for the link is this process's
    /// standard input.
    ///
    /// Also catches SIGXFSZ. If the mount's crash-recovery journal exceeds the file size limit,
    /// only the write to that file then fails, and the process is not killed.
    pub fn new() -> io::Result<Arc<Self>> {
        let _ = nix::sys::prctl::set_name(c"ebb");
        // Turns transparent huge pages on again. The supervisor's allocator has turned them off,
        // and child processes inherit that setting.
        let _ = nix::sys::prctl::set_thp_disable(false);
        signal_hook::flag::register(libc::SIGXFSZ, Arc::default())?;
        Ok(Arc::new(Self(Mutex::new(Arc::new(SeqpacketSocket::from_stdin()?)))))
    }

    fn current_socket(&self) -> Arc<SeqpacketSocket> {
        Arc::clone(&self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn receive_handover(&self) -> io::Result<MountHandover> {
        let received = self.current_socket().receive();
        let Some((SupervisorMessage::Taken { origin, memo, place }, descriptors)) = received else {
            return Err(io::Error::other("the mount's supervisor has died"));
        };
        let mut descriptors = descriptors.into_iter();
        Ok(MountHandover {
            fd_origin: origin,
            device: descriptors.next(),
            journal: descriptors.next(),
            mount_identity: place,
            saved_mount_settings: memo,
        })
    }

    /// Returns the mount's settings, which the running server process has saved with the
    /// supervisor. Only a process in the role [`super::MountProcessRole::Upgrade`] may call this,
    /// and only before any other exchange with the supervisor.
    ///
    /// # Errors
    /// The supervisor has died, or this program doesn't support the version of the mount's journal.
    pub fn receive_saved_mount_settings(&self) -> io::Result<Option<String>> {
        // The message's only descriptor is the journal's.
        let MountHandover { device: journal, saved_mount_settings, .. } =
            self.receive_handover()?;
        let version = journal.map(|journal| Journal::read_version(&journal.into())).transpose()?;
        if let Some(version) = version.filter(|version| version.check_supported().is_err()) {
            return Err(io::Error::other(format!(
                "the mount has protocol version {version}, but this program is {}. To use this \
                 program, unmount, and mount again with it",
                ebb_dataplane_protocol::Program::own()
            )));
        }
        Ok(saved_mount_settings)
    }

    /// Tells the supervisor why this program can't serve the mount, which cancels the upgrade. Only
    /// for a process in the role [`super::MountProcessRole::Upgrade`].
    pub fn refuse_upgrade(&self, why: String) {
        let _ = self.current_socket().send(&SupervisorMessage::Failed(why), &[]);
    }

    /// Asks the supervisor for the mount's descriptors. When this returns them, this supervisor's
    /// previous server process, if any, is dead.
    pub fn request_handover(&self) -> io::Result<MountHandover> {
        self.current_socket().send(&SupervisorMessage::Take, &[])?;
        self.receive_handover()
    }

    /// Passes /dev/fuse and the journal to the supervisor. Also starts a thread that, if the
    /// supervisor dies, starts a new supervisor and passes it the same descriptors. If `origin`
    /// says that systemd or the caller of `ebb mount --fd` holds the descriptors, the thread kills
    /// this process instead.
    fn send_fds_and_watch_supervisor(
        self: &Arc<Self>,
        origin: MountFdOrigin,
        keep: SupervisorMessage,
        device: OwnedFd,
        journal: Arc<Journal>,
    ) -> io::Result<()> {
        // A failed send is ignored. If the supervisor has died, the thread below notices that at
        // its next receive.
        let _ = self.current_socket().send(&keep, &[device.as_fd(), journal.as_fd()]);
        let own = Arc::clone(self);
        let replace = move || -> io::Result<()> {
            let mut child: Option<std::process::Child> = None;
            loop {
                while own.current_socket().receive::<SupervisorMessage>().is_some() {}
                if origin != MountFdOrigin::Server {
                    // The supervisor has died. Its parent (systemd, or the caller of `ebb mount
                    // --fd`) holds the mount's descriptors, and will restart both supervisor and
                    // server. So this server kills itself, and leaves the journal intact for its
                    // next server.
                    journal.set_read_only();
                    let _ = signal_hook::low_level::raise(libc::SIGKILL);
                }
                child.take().map(|mut child| child.wait());
                std::thread::sleep(SUPERVISOR_RESTART_PAUSE);
                tracing::error!("the mount's supervisor has died: a new one starts");
                let (supervisor, link) = spawn_with_control_socket(
                    &File::open("/proc/self/exe")?,
                    RESTARTED_SUPERVISOR_ROLE_NAME,
                )?;
                // Failed sends are ignored. If the new supervisor is dead already, the next receive
                // shows that.
                let _ = link.send(&keep, &[device.as_fd(), journal.as_fd()]);
                let _ = link.send(&SupervisorMessage::Serving, &[]);
                *own.0.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(link);
                child = Some(supervisor);
            }
        };
        let watch = move || {
            if let Err(e) = replace() {
                tracing::error!(error = %e, "cannot start a supervisor: the mount ends with this process");
            }
        };
        std::thread::Builder::new().name("ebb-watch".to_owned()).spawn(watch).map(drop)
    }

    /// Serves a mount as [`crate::mount`] does, but under a supervisor process that replaces this
    /// process after a crash. Mounts the file system first, unless it is mounted already. Closes
    /// the cluster session at the end, except at a shutdown where the caller of `ebb mount --fd`
    /// keeps the journal for a later server.
    ///
    /// - `connect` creates the cluster's client, and must use
    ///   [`FileSystem::connect_and_take_over_session`] for that.
    /// - `memo` is the mount's settings as text. The supervisor keeps the text for later server
    ///   processes.
    /// - `signals` end a mount of `--fd` at once, and any other after its job's programs.
    pub async fn serve(
        self: &Arc<Self>,
        handover: MountHandover,
        config: MountConfig,
        memo: String,
        connect: impl AsyncFnOnce(SessionTakeoverInput) -> Result<FileSystem, ClientError>,
        mut signals: StopSignals,
    ) -> Result<(), MountError> {
        let MountHandover { fd_origin, device, journal, mount_identity: place, .. } = handover;
        let path = config.mount_point.clone();
        let failed = |error| MountError::Serve { path: path.clone(), error };
        let file = journal.map_or_else(Journal::create_empty_memfd, Ok).map_err(failed)?;
        let is_locked = lock_journal(&file).map_err(failed)?;
        let mut inherited = Journal::open(file).map_err(failed)?;
        let journal = Arc::clone(inherited.journal());
        // Before returning an error, make the mount's journal read-only. Dropping the handle of a
        // journal record erases the record, and the next server process still needs the records.
        let fail_keeping_journal = |error| {
            journal.set_read_only();
            failed(error)
        };
        if !is_locked {
            let journal = Arc::clone(&journal);
            std::thread::spawn(move || {
                fcntl(&*journal, FcntlArg::F_SETLKW(&whole_file_write_lock()))
            });
        }
        let notes = inherited.remove_takeover_notes().map_err(fail_keeping_journal)?.into_iter();
        // No note is newer than the journal's version, so a note that can't be decoded is damaged.
        let notes = notes.filter_map(|(bytes, note)| Some((codec::decode(&bytes).ok()?, note)));
        let (mount_journal, is_client_session_in_journal) =
            (MountJournalWriter(Some(Arc::clone(&journal))), inherited.has_session());
        let state = PreviousServerState {
            mount_journal,
            takeover_notes: notes.collect(),
            is_client_session_in_journal,
            is_token_refused: Default::default(),
        };
        let mut takeover = SessionTakeoverInput {
            inherited_journal: inherited,
            resent_syscalls: Vec::new(),
            kernel_cache_expires_at: Instant::now() + KERNEL_CACHE_AGE_MAX,
            is_token_refused: state.is_token_refused.clone(),
        };
        let begin = |device: OwnedFd| -> io::Result<(FuseSession, MountIdentity)> {
            let place = place.unwrap_or_else(|| MountIdentity::from_mount_point(&path));
            let keep = SupervisorMessage::Keep { place: place.clone(), memo };
            self.send_fds_and_watch_supervisor(
                fd_origin,
                keep,
                device.try_clone()?,
                Arc::clone(&journal),
            )?;
            // systemd and the caller of `--fd` start the next server, however late. And a
            // supervisor that is a container's first process would take the guard with it.
            if fd_origin == MountFdOrigin::Server && getppid().as_raw() != 1 {
                match Guard::start(place.clone(), device.as_fd(), &self.current_socket()) {
                    Ok(guard) => drop(GUARD.set(guard)),
                    Err(e) => tracing::warn!(error = %e, "cannot start the mount's guard"),
                }
            }
            // SIGUSR1 must be caught before the first read. Until then it may kill this process,
            // which has no request to answer.
            let (signals, signalled) = UnixStream::pair()?;
            signal_hook::low_level::pipe::register(libc::SIGUSR1, signalled)?;
            let session = FuseSession::start_request_threads(device, &config, state)?;
            session.drain_on_signal(signals)?;
            Ok((session, place))
        };
        let is_ours = !matches!(fd_origin, MountFdOrigin::Caller { .. });
        let ending = |result| {
            let _ = self.current_socket().send(&SupervisorMessage::Ending, &[]);
            result
        };
        let ((mut session, place), fs, root, repeated) = match device {
            // On the first start, the file system is mounted only after the cluster has answered,
            // so that a failed connect leaves no mount behind.
            None => {
                let fs = tokio::select! { fs = connect(takeover) => fs?, () = signals.next() => return Ok(()) };
                let root = tokio::select! {
                    root = find_root(&fs, &config) => root,
                    () = signals.next() => return Ok(fs.close().await?),
                };
                if root.is_err() {
                    let _ = fs.close().await;
                }
                let root = root?;
                let device = mount_dev_fuse(&config, &prepare_mount_point(&path)?)?;
                (begin(device).map_err(failed)?, fs, root, Vec::new())
            }
            Some(device) => {
                let (mut session, place) = begin(device).map_err(fail_keeping_journal)?;
                takeover.resent_syscalls = session.resent_syscalls();
                let repeated = takeover.resent_syscalls.iter().map(Arc::downgrade).collect();
                let mut connecting = Box::pin(connect(takeover));
                let shutdown = async {
                    if !is_ours {
                        return signals.next().await;
                    }
                    signals.wait_until_mount_may_end(&place, async {}).await;
                    tokio::time::sleep(TAKEOVER_TIMEOUT_AFTER_STOP).await;
                };
                let fs = tokio::select! {
                    fs = &mut connecting => fs?,
                    end = session.wait_for_unmount() => return ending(end.map_err(fail_keeping_journal)),
                    () = shutdown => {
                        journal.set_read_only();
                        let unmounted = if is_ours { unmount_if_still_mounted(&place) } else { Ok(()) };
                        let why = "it was stopped before the cluster answered: unsynced writes may be lost";
                        return ending(unmounted.and(Err(failed(io::Error::other(why)))));
                    }
                };
                let root = match session.has_inherited_root() {
                    true => None,
                    false => {
                        find_root(&fs, &config).await.inspect_err(|_| journal.set_read_only())?
                    }
                };
                ((session, place), fs, root, repeated)
            }
        };
        session.attach_file_system(&fs, root);
        wait_until_answered(repeated).await;
        let _ = self.current_socket().send(&SupervisorMessage::Serving, &[]);
        let result = if is_ours {
            // The job's SIGKILL may come at any time after a signal, so no call waits in a queue.
            let prepare = async {
                fs.stop_queueing_changes();
                sync_all_and_log_error(&fs).await;
            };
            let shutdown = signals.wait_until_mount_may_end(&place, prepare);
            serve_until_unmounted(session, &fs, &place, shutdown).await
        } else {
            tokio::select! {
                end = session.wait_for_unmount() => end.map_err(failed),
                () = signals.next() => {
                    fs.stop_queueing_changes();
                    sync_all_and_log_error(&fs).await;
                    // This server stops, but the mount stays. The program that ran `ebb mount
                    // --fd`, such as the CSI driver, may start another server for the mount.
                    //
                    // If that program keeps the crash-recovery journal open, the next server finds
                    // this cluster session there and continues it. So leave the session open.
                    // Otherwise the next server opens a new session, so close this one.
                    journal.set_read_only();
                    if fd_origin == (MountFdOrigin::Caller { has_journal: true }) {
                        return ending(Ok(()));
                    }
                    return ending(Ok(fs.cluster().close().await?));
                }
            }
        };
        let result = ending(result);
        let closed = fs.close().await;
        result.and(Ok(closed?))
    }
}

/// A write lock on a whole file.
fn whole_file_write_lock() -> libc::flock {
    libc::flock { l_type: libc::F_WRLCK as _, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 }
}

/// Takes the file lock on the mount's journal, waiting until no other process can write to the
/// journal. Returns `true` if this process has the lock. Fails after [`JOURNAL_LOCK_TIMEOUT`].
///
/// Returns `false` if a dead process, which can't finish exiting, still holds the lock. A dead
/// process can't write, so the journal is safe to use in this case, too.
fn lock_journal(journal: &OwnedFd) -> io::Result<bool> {
    let began = Instant::now();
    while fcntl(journal, FcntlArg::F_SETLK(&whole_file_write_lock())).is_err() {
        let mut other = whole_file_write_lock();
        fcntl(journal, FcntlArg::F_GETLK(&mut other))?;
        let is_dead = match other.l_pid {
            0 => {
                std::env::var_os(UNSEEN_SERVER_IS_DEAD_ENV_VAR).is_some()
                    && began.elapsed() >= UNSEEN_SERVER_EXIT_WAIT
            }
            pid => has_process_died(Pid::from_raw(pid)),
        };
        if is_dead {
            return Ok(false);
        }
        if began.elapsed() >= JOURNAL_LOCK_TIMEOUT {
            return Err(io::Error::other(format!("process {} still serves it", other.l_pid)));
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    Ok(true)
}
