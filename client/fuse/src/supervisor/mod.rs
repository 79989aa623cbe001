//! The supervisor: a small process that holds a mount's /dev/fuse descriptor and journal open. It
//! starts a new server process, which answers the kernel's requests, when the old one has died
//! (docs/adr/0019-supervisor.md). The journal is a file in memory with the state that the new
//! server needs to continue.
//!
//! The kernel ends a mount only when its last /dev/fuse descriptor is closed. The supervisor reads
//! no request, has one thread, and never uses the mount. Both processes run the same command line;
//! an environment variable tells them their roles. If only the supervisor dies, the server starts a
//! new supervisor, unless systemd or the caller of `ebb mount --fd` is there to restart both.
//! `guard.rs` ends the mount if both have died, and the kernel keeps the server from exiting.
//! The supervisor passes signals on to the server, where `stop.rs` decides when they end the mount.
//!
//! When a server dies:
//!
//! 1. The supervisor sees the server's socket ([`SeqpacketSocket`]) close, and starts the next
//!    server.
//! 2. The new server (`server.rs`) sends [`SupervisorMessage::Take`], and gets /dev/fuse and the
//!    journal.
//! 3. The new server locks the journal, asks the kernel to resend the unanswered requests, and
//!    takes over the cluster session.
//! 4. After answering the resent requests, or waiting a second for that, the new server sends
//!    [`SupervisorMessage::Serving`].

pub(crate) mod find;
mod guard;
pub(crate) mod link;
pub(crate) mod mount;
pub(crate) mod mountinfo;
pub(crate) mod options;
mod programs;
mod server;
mod stop;

pub use programs::{ChildPrograms, child_programs};
pub use server::{MountHandover, SupervisorLink, UNSEEN_SERVER_IS_DEAD_ENV_VAR};
pub use stop::{
    BACKGROUND_MOUNT_ENV_VAR, StopSignals, is_in_foreground_of_terminal, is_signal_ignored,
};

use crate::kernel::drain::drain_servers;
use crate::kernel::processes::has_process_died;
use crate::kernel::socket::{SeqpacketSocket, take_inherited_fd};
use crate::kernel::{Device, FUSE_DEVICE_NUMBER};
use crate::supervisor::find::{bind_supervisor_socket, find_supervisor};
use crate::supervisor::link::{
    MountFdOrigin, NOTIFY_SOCKET_ENV_VAR, SupervisorMessage, notify_systemd,
};
use crate::supervisor::mountinfo::MountIdentity;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{major, minor};
use nix::unistd::{Pid, geteuid, getppid};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The environment variable that tells a process of `ebb mount` whether it is the supervisor or the
/// server.
const ROLE_ENV_VAR: &str = "EBB_MOUNT_ROLE";
/// The environment variable that lets the allocator use huge pages.
const HUGE_PAGES_ENV_VAR: &str = "MIMALLOC_ALLOW_THP";
/// The value of the environment variable `EBB_MOUNT_ROLE` for a replacement supervisor. The mount's
/// server process starts such a supervisor as its child, after the previous supervisor has died.
const RESTARTED_SUPERVISOR_ROLE_NAME: &str = "supervisor-of-parent";
/// The value of `EBB_MOUNT_ROLE` for a server's guard, which starts like a supervisor.
const GUARD_ROLE_NAME: &str = "supervisor-guard";
/// The supervisor gives up when at least this many server processes in a row have died before they
/// began to serve, and these failures have lasted at least [`SERVER_START_RETRY_PERIOD`].
const FAILED_STARTS_MAX: u32 = 5;
const SERVER_START_RETRY_PERIOD: Duration = Duration::from_secs(10);
/// Interval, in ms, at which the supervisor checks whether the mount's server process has died.
/// Waiting for the server's socket to close is not enough, because the socket of a dead server may
/// stay open.
const SERVER_LIVENESS_POLL_MS: u8 = 100;
/// During `ebb mount --upgrade`: how long the new server process may take, from its start, to ask
/// the supervisor for the descriptors of /dev/fuse and the journal.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(15);
/// The signals that a batch system or a shutdown may send to all processes of a job.
const JOB_SIGNALS: [i32; 5] =
    [libc::SIGTERM, libc::SIGINT, libc::SIGHUP, libc::SIGUSR1, libc::SIGUSR2];
/// The names under which /dev/fuse and the journal are kept in systemd's file descriptor store.
const SYSTEMD_FD_NAMES: [&str; 2] = ["fuse", "journal"];

/// The role of a process that runs `ebb mount --foreground`. A mount has two such processes, with
/// the same command line. The server answers the kernel's FUSE requests, and the supervisor
/// restarts the server if it dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MountProcessRole {
    /// The process that the user has started. It checks its arguments, and then calls
    /// [`exec_as_mount_supervisor`].
    First,
    /// The supervisor, which restarts a dead server process. It must call [`run_mount_supervisor`]
    /// first thing, to stay small: any other startup code would be paged in, and add to the
    /// supervisor's resident memory.
    Supervisor,
    /// The server process, which answers the kernel's FUSE requests. It talks to the supervisor
    /// through a [`SupervisorLink`].
    Server,
    /// A server process of a new program version, which is to replace the running server. It should
    /// first check that it can serve the mount.
    Upgrade,
}

impl MountProcessRole {
    /// Returns this process's role in the mount, from the environment variable `EBB_MOUNT_ROLE`.
    /// Without that variable, this is the process that the user started ([`Self::First`]).
    pub fn of_current_process() -> Self {
        match std::env::var(ROLE_ENV_VAR).as_deref() {
            Ok("server") => Self::Server,
            Ok("upgrade") => Self::Upgrade,
            Ok(role) if role.starts_with("supervisor") => Self::Supervisor,
            _ => Self::First,
        }
    }
}

/// Builds the command that runs `program` in the given `role`, with the same arguments as this
/// process.
fn build_command_for_role(program: &str, role: &str) -> Command {
    let (mut command, mut args) = (Command::new(program), std::env::args_os());
    command.arg0(args.next().unwrap_or_default()).args(args).env(ROLE_ENV_VAR, role);
    // Turn transparent huge pages off for the supervisor. With huge pages, its heap would take 6
    // MiB.
    match role.starts_with("supervisor") {
        true => command.env(HUGE_PAGES_ENV_VAR, "0"),
        false => command.env_remove(HUGE_PAGES_ENV_VAR),
    };
    command
}

/// Starts `program` in the given `role`, with a socket to this process as its standard input. The
/// program is passed as an open file, so that the same version runs even after a package upgrade
/// has replaced its path.
fn spawn_with_control_socket(program: &File, role: &str) -> io::Result<(Child, SeqpacketSocket)> {
    let (own, other) = SeqpacketSocket::pair()?;
    let program = format!("/proc/self/fd/{}", program.as_raw_fd());
    Ok((build_command_for_role(&program, role).stdin(other.0).spawn()?, own))
}

/// Runs this program again in this process, as the supervisor. Returns only if that fails.
/// `passed_fds` has up to two descriptors: a mounted /dev/fuse, and a file for the journal.
pub fn exec_as_mount_supervisor(passed_fds: &[RawFd]) -> io::Error {
    let role =
        passed_fds.iter().fold("supervisor".to_owned(), |role, number| format!("{role} {number}"));
    build_command_for_role("/proc/self/exe", &role).exec()
}

/// Whether the open /dev/fuse `device` is still connected to a mounted file system.
pub fn is_fuse_device_mounted(device: &OwnedFd) -> bool {
    let mut asked = [PollFd::new(device.as_fd(), PollFlags::empty())];
    poll(&mut asked, PollTimeout::ZERO) == Ok(0)
}

struct ServerProcess {
    pid: Pid,
    /// The server's process, for collecting its exit status. `None` if the server is this
    /// supervisor's parent, not its child.
    child: Option<Child>,
    control_socket: SeqpacketSocket,
    is_serving: bool,
    has_announced_exit: bool,
}

impl ServerProcess {
    fn new(pid: Pid, child: Option<Child>, control_socket: SeqpacketSocket) -> Self {
        Self { pid, child, control_socket, is_serving: false, has_announced_exit: false }
    }

    fn start(program: &File, role: &str) -> io::Result<Self> {
        let (child, link) = spawn_with_control_socket(program, role)?;
        Ok(Self::new(Pid::from_raw(child.id() as i32), Some(child), link))
    }
}

struct Supervisor {
    server_executable: File,
    server: ServerProcess,
    fd_origin: MountFdOrigin,
    /// The descriptors that the supervisor holds open: first /dev/fuse, then the journal.
    device_and_journal_fds: Vec<OwnedFd>,
    /// This field and `mount_identity` come from [`SupervisorMessage::Keep`].
    saved_mount_settings: Option<String>,
    mount_identity: Option<MountIdentity>,
    /// The socket on which `ebb mount --upgrade` connects.
    upgrade_listener: Option<SeqpacketSocket>,
    /// Set during an upgrade: the socket to the `ebb mount --upgrade` that asked for it, and the
    /// old program, which runs again if the new one fails.
    upgrade_caller_and_old_executable: Option<(SeqpacketSocket, File)>,
    /// Server processes that have died but can't be reaped yet, because one of their threads still
    /// waits in the kernel.
    unreaped_servers: Vec<Child>,
    /// How many of the mount's server processes in a row have died during startup, and when the
    /// first of them died.
    failed_start_count_and_first_at: Option<(u32, Instant)>,
    has_any_server_become_ready: bool,
    /// The signal with which each server is asked to stop, once this process has got one.
    stop_signal: Option<Signal>,
}

/// Runs the mount's supervisor until the mount ends. Returns the exit code of the last server
/// process, the process that answers the kernel's FUSE requests. If that code is unknown, returns 0
/// if the server had announced its exit, and otherwise 1.
///
/// # Errors
/// A file descriptor given with `--fd` is unusable, a server process can't be started, or the
/// server processes keep dying during startup.
pub fn run_mount_supervisor() -> io::Result<u8> {
    let role = std::env::var(ROLE_ENV_VAR).unwrap_or_default();
    if role == GUARD_ROLE_NAME {
        return guard::run().map(|()| 0);
    }
    let passed_fds: Vec<RawFd> = role.split(' ').filter_map(|word| word.parse().ok()).collect();
    let (fd_origin, device_and_journal_fds) = take_inherited_mount_fds(&passed_fds)?;
    let _ = nix::sys::prctl::set_name(c"ebb-supervisor");
    let (mut signals, signalled) = UnixStream::pair()?;
    let [must_drain, is_interrupted] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
    // With SIGUSR1, the caller of `--fd` ends both processes without a failed call.
    if matches!(fd_origin, MountFdOrigin::Caller { .. }) {
        signal_hook::flag::register(libc::SIGUSR1, Arc::clone(&must_drain))?;
    }
    signal_hook::flag::register(libc::SIGINT, Arc::clone(&is_interrupted))?;
    // Under `nohup` the servers inherit that SIGHUP is ignored.
    for signal in JOB_SIGNALS.into_iter().filter(|s| *s != libc::SIGHUP || !is_signal_ignored(*s)) {
        signal_hook::low_level::pipe::register(signal, signalled.try_clone()?)?;
    }
    let server_executable = File::open("/proc/self/exe")?;
    let server = match role.as_str() {
        RESTARTED_SUPERVISOR_ROLE_NAME => {
            ServerProcess::new(getppid(), None, SeqpacketSocket::from_stdin()?)
        }
        _ => ServerProcess::start(&server_executable, "server")?,
    };
    let mut supervisor = Supervisor {
        server_executable,
        server,
        fd_origin,
        device_and_journal_fds,
        saved_mount_settings: None,
        mount_identity: None,
        upgrade_listener: None,
        upgrade_caller_and_old_executable: None,
        unreaped_servers: Vec::new(),
        failed_start_count_and_first_at: None,
        has_any_server_become_ready: false,
        stop_signal: None,
    };
    let ended = supervisor.run(&mut signals, &must_drain, &is_interrupted);
    if ended.is_err()
        && (!supervisor.unreaped_servers.is_empty()
            || matches!(fd_origin, MountFdOrigin::Caller { .. }))
    {
        // Abort the FUSE connection, because another process still has /dev/fuse open. That process
        // is either a dead server that is stuck in its exit, or the program that passed `--fd`.
        // Without the abort, system calls on the mount would hang after the supervisor's exit.
        supervisor.mount_identity.iter().for_each(crate::supervisor::mount::abort_fuse_connection);
    }
    if std::process::id() == 1 && fd_origin == MountFdOrigin::Server {
        supervisor.let_dead_servers_exit();
    }
    clear_systemd_fd_store();
    ended
}

/// Tells systemd to close the descriptors in its file descriptor store. While systemd holds
/// /dev/fuse open, the kernel keeps waiting for replies, so system calls on the mount would hang.
fn clear_systemd_fd_store() {
    for name in SYSTEMD_FD_NAMES {
        notify_systemd(&format!("FDSTOREREMOVE=1\nFDNAME={name}"), &[]);
    }
}

/// Takes ownership of the inherited descriptors of /dev/fuse and of the mount's crash recovery
/// journal, and returns them with their origin. They are the descriptors numbered in `passed_fds`.
/// If `passed_fds` is empty, they come from systemd's file descriptor store (sd_listen_fds(3)).
fn take_inherited_mount_fds(passed_fds: &[RawFd]) -> io::Result<(MountFdOrigin, Vec<OwnedFd>)> {
    let wrong = |number, why: &str| io::Error::other(format!("--fd {number}: {why}"));
    if let [device, journal @ ..] = passed_fds {
        if let Some(closed) =
            passed_fds.iter().find(|n| std::fs::read_link(format!("/proc/self/fd/{n}")).is_err())
        {
            return Err(wrong(closed, "this descriptor is not open"));
        }
        let fds: Vec<_> =
            passed_fds.iter().map(|n| take_inherited_fd(*n)).collect::<io::Result<_>>()?;
        let kind = |at: usize| File::from(fds[at].try_clone()?).metadata();
        return match journal.first() {
            _ if !kind(0)?.file_type().is_char_device()
                || kind(0)?.rdev() != FUSE_DEVICE_NUMBER =>
            {
                Err(wrong(device, "this is no descriptor of /dev/fuse"))
            }
            _ if !is_fuse_device_mounted(&fds[0]) => {
                Err(wrong(device, "this descriptor is not mounted: call mount(2) with it first"))
            }
            Some(journal) if !kind(1)?.is_file() => {
                Err(wrong(journal, "a journal must be a file, such as one of memfd_create(2)"))
            }
            journal => Ok((MountFdOrigin::Caller { has_journal: journal.is_some() }, fds)),
        };
    }
    let variable = |name| std::env::var(name).unwrap_or_default();
    if variable(NOTIFY_SOCKET_ENV_VAR).is_empty() {
        return Ok((MountFdOrigin::Server, Vec::new()));
    }
    let names = variable("LISTEN_FDNAMES");
    let is_ours = variable("LISTEN_PID") == std::process::id().to_string();
    let number =
        |wanted: &&str| names.split(':').zip(3..).find(|(name, _)| is_ours && name == wanted);
    let stored =
        SYSTEMD_FD_NAMES.iter().map_while(number).map(|(_, number)| take_inherited_fd(number));
    let mut fds: Vec<_> = stored.collect::<io::Result<_>>()?;
    if !fds.first().is_some_and(is_fuse_device_mounted) {
        clear_systemd_fd_store();
        fds.clear();
    }
    Ok((MountFdOrigin::Systemd, fds))
}

impl Supervisor {
    fn run(
        &mut self,
        signals: &mut UnixStream,
        must_drain: &AtomicBool,
        is_interrupted: &AtomicBool,
    ) -> io::Result<u8> {
        loop {
            if must_drain.load(Relaxed) {
                // A server that is still alive after this kills itself when its socket closes.
                drain_servers(&[self.server.pid]);
                return Ok(0);
            }
            let sockets = [
                Some(signals.as_fd()),
                Some(self.server.control_socket.0.as_fd()),
                self.upgrade_listener.as_ref().map(|l| l.0.as_fd()),
            ];
            let mut asked: Vec<_> =
                sockets.into_iter().flatten().map(|s| PollFd::new(s, PollFlags::POLLIN)).collect();
            let _ = poll(&mut asked, SERVER_LIVENESS_POLL_MS);
            let ready = |at: usize| asked.get(at).and_then(|fd| fd.any()) == Some(true);
            let (is_signalled, has_message, has_caller) = (ready(0), ready(1), ready(2));
            if is_signalled && !must_drain.load(Relaxed) {
                signals.read_exact(&mut [0])?;
                let is_interrupted = is_interrupted.load(Relaxed);
                self.stop_signal =
                    Some(if is_interrupted { Signal::SIGINT } else { Signal::SIGTERM });
                self.pass_stop_signal_on();
            }
            self.unreaped_servers.retain_mut(|child| matches!(child.try_wait(), Ok(None)));
            match has_message.then(|| self.server.control_socket.receive()) {
                Some(Some((message, descriptors))) => {
                    self.handle_server_message(message, descriptors)
                }
                None if !has_process_died(self.server.pid) => {
                    if has_caller && self.upgrade_caller_and_old_executable.is_none() {
                        self.accept_upgrade_request();
                    } else if has_caller {
                        std::thread::sleep(Duration::from_millis(SERVER_LIVENESS_POLL_MS.into()));
                    }
                }
                _ => {
                    if let Some(code) = self.handle_server_exit(has_message)? {
                        return Ok(code);
                    }
                }
            }
        }
    }

    /// Does the work of a guard, which would die with this process as a container's first (R263).
    fn let_dead_servers_exit(self) {
        let device = self.device_and_journal_fds.into_iter().next().filter(is_fuse_device_mounted);
        let (Some(device), Some(mount)) = (device, self.mount_identity) else { return };
        let mut servers = self.unreaped_servers;
        let have_exited = || servers.iter_mut().all(|child| !matches!(child.try_wait(), Ok(None)));
        let _ = guard::fail_requests_until(&Device::new(device), &mount, have_exited);
    }

    fn pass_stop_signal_on(&self) {
        if let Some(signal) = self.stop_signal {
            let _ = kill(self.server.pid, signal);
        }
    }

    fn handover_message(&self) -> SupervisorMessage {
        SupervisorMessage::Taken {
            origin: self.fd_origin,
            memo: self.saved_mount_settings.clone(),
            place: self.mount_identity.clone(),
        }
    }

    /// Handles a message from the server process.
    fn handle_server_message(&mut self, message: SupervisorMessage, descriptors: Vec<OwnedFd>) {
        match message {
            SupervisorMessage::Take => {
                let fds: Vec<BorrowedFd<'_>> =
                    self.device_and_journal_fds.iter().map(AsFd::as_fd).collect();
                // A failed send is ignored. If the server has died, the next receive on its socket
                // shows that.
                let _ = self.server.control_socket.send(&self.handover_message(), &fds);
                self.pass_stop_signal_on();
            }
            SupervisorMessage::Keep { place, memo } => {
                if self.fd_origin == MountFdOrigin::Systemd {
                    for (name, new) in SYSTEMD_FD_NAMES
                        .iter()
                        .zip(&descriptors)
                        .skip(self.device_and_journal_fds.len())
                    {
                        notify_systemd(&format!("FDSTORE=1\nFDNAME={name}"), &[new.as_fd()]);
                    }
                }
                (self.device_and_journal_fds, self.saved_mount_settings) =
                    (descriptors, Some(memo));
                if self.upgrade_listener.is_none() {
                    let listening = bind_supervisor_socket(&place.device);
                    let warn = |e: &_| tracing::warn!(error = %e, "`ebb mount --upgrade` will not find this mount");
                    self.upgrade_listener = listening.inspect_err(warn).ok();
                }
                self.mount_identity = Some(place);
            }
            SupervisorMessage::Serving => {
                self.server.is_serving = true;
                self.has_any_server_become_ready = true;
                self.failed_start_count_and_first_at = None;
                notify_systemd("READY=1", &[]);
                if let Some((caller, _)) = self.upgrade_caller_and_old_executable.take() {
                    let _ = caller.send(&SupervisorMessage::Serving, &[]);
                }
            }
            SupervisorMessage::Ending => self.server.has_announced_exit = true,
            SupervisorMessage::Taken { .. }
            | SupervisorMessage::Failed(_)
            | SupervisorMessage::Upgrade => {}
        }
    }

    /// Starts a new server process after the last one has ended. If the mount is over, so that no
    /// new server is needed, returns the supervisor's exit code instead.
    fn handle_server_exit(&mut self, is_socket_closed: bool) -> io::Result<Option<u8>> {
        let status = match self.server.child.take() {
            Some(mut child) if is_socket_closed => Some(child.wait()?),
            child => {
                self.unreaped_servers.extend(child);
                None
            }
        };
        let code = status.and_then(|status| status.code()).map(|code| code as u8);
        let how = status.map_or("ended".to_owned(), |status| status.to_string());
        // If no server process has served yet, and this one has exited by itself instead of being
        // killed by a signal, then it could not start. It has printed the reason, and is not
        // restarted.
        let has_refused = !self.has_any_server_become_ready && code.is_some();
        if self.server.has_announced_exit
            || has_refused
            || !self.device_and_journal_fds.first().is_some_and(is_fuse_device_mounted)
        {
            return Ok(Some(code.unwrap_or((!self.server.has_announced_exit).into())));
        }
        if let Some((caller, program)) = self.upgrade_caller_and_old_executable.take() {
            let why = format!(
                "the new program has died ({how}), and the old one serves again: see the mount's log"
            );
            let _ = caller.send(&SupervisorMessage::Failed(why), &[]);
            self.server_executable = program;
        }
        if !self.server.is_serving {
            let (count, since) =
                self.failed_start_count_and_first_at.get_or_insert((0, Instant::now()));
            *count += 1;
            if *count >= FAILED_STARTS_MAX && since.elapsed() >= SERVER_START_RETRY_PERIOD {
                return Err(io::Error::other(format!(
                    "giving up: {count} servers in a row have died before they served (the last one: {how}). \
                     Calls get ENOTCONN, and unsynced writes are lost. Fix the cause, and run `ebb mount` again"
                )));
            }
            std::thread::sleep(Duration::from_millis(20) * count.saturating_sub(2).min(25));
        }
        tracing::error!(
            pid = self.server.pid.as_raw(),
            how,
            "the mount's server has died: the next server takes over"
        );
        self.server = ServerProcess::start(&self.server_executable, "server")?;
        Ok(None)
    }

    fn accept_upgrade_request(&mut self) {
        let Some(Ok(caller)) = self.upgrade_listener.as_ref().map(SeqpacketSocket::accept) else {
            return;
        };
        match self.upgrade_server_process(&caller) {
            Ok(old) => self.upgrade_caller_and_old_executable = Some((caller, old)),
            Err(e) => {
                // The caller may be the older release, whose advice was written for a restart.
                let why = format!(
                    "nothing was changed, and the mount goes on with its present program. The \
                     cause: {e}"
                );
                let _ = caller.send(&SupervisorMessage::Failed(why), &[]);
            }
        }
    }

    /// Replaces the mount's server process for `ebb mount --upgrade`. Receives the new executable
    /// from `caller` and starts it as a server. Kills the old server once the new one has asked for
    /// the mount's descriptors. Returns the old executable, so that it can run again if the new
    /// server fails.
    fn upgrade_server_process(&mut self, caller: &SeqpacketSocket) -> io::Result<File> {
        if ![0, geteuid().as_raw()].contains(&caller.peer_uid()?) {
            return Err(io::Error::other(
                "only root and the user who has mounted may upgrade a mount",
            ));
        }
        caller.set_receive_timeout(Some(Duration::from_secs(1)))?;
        let program = match caller.receive() {
            Some((SupervisorMessage::Upgrade, mut descriptors)) => {
                descriptors.pop().map(File::from)
            }
            _ => None,
        };
        let program = program.ok_or_else(|| io::Error::other("the request has no program"))?;
        let mut new = ServerProcess::start(&program, "upgrade")?;
        new.control_socket.set_receive_timeout(Some(UPGRADE_TIMEOUT))?;
        let journal = self.device_and_journal_fds.get(1).map(AsFd::as_fd);
        let _ = new.control_socket.send(&self.handover_message(), journal.as_slice());
        let refusal = match new.control_socket.receive() {
            Some((SupervisorMessage::Take, _)) => None,
            Some((SupervisorMessage::Failed(why), _)) => Some(why),
            _ => {
                Some("the new program has not asked for the mount: see the mount's log".to_owned())
            }
        };
        if let Some(why) = refusal {
            let _ = kill(new.pid, Signal::SIGKILL);
            self.unreaped_servers.extend(new.child.take());
            return Err(io::Error::other(why));
        }
        // The old server dies of SIGKILL, also after a drain, so that an upgrade uses the same
        // recovery path as a crash.
        let old = std::mem::replace(&mut self.server, new);
        drain_servers(&[old.pid]);
        let _ = kill(old.pid, Signal::SIGKILL);
        while !has_process_died(old.pid) {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.unreaped_servers.extend(old.child);
        self.handle_server_message(SupervisorMessage::Take, Vec::new());
        Ok(std::mem::replace(&mut self.server_executable, program))
    }
}

/// Implements `ebb mount --upgrade`: replaces the server process of the mount at `path`. The new
/// server runs the same executable as the calling process. Returns when the new server is serving.
///
/// # Errors
/// There is no Ebbtide mount at `path`, its supervisor refuses or doesn't answer, or the new
/// executable can't serve that mount. In the last case, the old executable goes on serving.
pub fn upgrade_mount_server(path: &Path) -> io::Result<()> {
    // Symbolic links in the path are resolved only if the path isn't a mount point as it stands.
    // Resolving accesses the mount, and would block if the mount hangs.
    let absolute = std::path::absolute(path)?.components().collect::<PathBuf>();
    let path = if crate::mounts().contains(&absolute) { absolute } else { path.canonicalize()? };
    if !crate::mounts().contains(&path) {
        return Err(io::Error::other("this is no mount of Ebbtide"));
    }
    let program = File::open("/proc/self/exe")?;
    let device = program.metadata()?.dev();
    if MountIdentity::from_mount_point(&path).device
        == format!("{}:{}", major(device), minor(device))
    {
        // The new executable is stored on the mount itself. After a crash no server process could
        // start, because reading the executable needs a running server.
        return Err(io::Error::other(
            "this program is on the mount: copy it to a local disk first",
        ));
    }
    let supervisor = find_supervisor(&path).ok_or_else(|| {
        io::Error::other(
            "its supervisor is dead, or in another network namespace: unmount, and mount again",
        )
    })?;
    // A supervisor that refuses this user doesn't read the request, so the send may fail.
    let _ = supervisor.send(&SupervisorMessage::Upgrade, &[program.as_fd()]);
    supervisor.set_receive_timeout(Some(ebb_client::ClientConfig::default().call_timeout))?;
    match supervisor.receive().or_else(|| supervisor.receive()) {
        Some((SupervisorMessage::Serving, _)) => Ok(()),
        Some((SupervisorMessage::Failed(why), _)) => Err(io::Error::other(why)),
        _ => Err(io::Error::other("its supervisor has not answered: see the mount's log")),
    }
}
