//! The guard: a small process that ends a mount whose dead server can't exit, if no supervisor is
//! left to start the next one (docs/change/PROTOCOL.md, R263).
//!
//! A thread that drops or stores a page in the kernel waits for that page's read or writeback, and
//! no signal ends the wait. If the server is killed meanwhile, that thread keeps /dev/fuse open,
//! and the kernel waits for replies for ever. The guard fails the requests, so the thread can exit.
//!
//! Each server starts a guard, which ends with it. The guard must survive a kill that is meant for
//! the mount. So it has a process group of its own, and no `ebb` in its name or its arguments.
//! The end of a container kills it, too, so a container's first process must not exit too early.

use super::{GUARD_ROLE_NAME, HUGE_PAGES_ENV_VAR, JOB_SIGNALS, ROLE_ENV_VAR};
use crate::kernel::processes::has_process_died;
use crate::kernel::socket::SeqpacketSocket;
use crate::kernel::{Device, Request};
use crate::supervisor::find::find_supervisor_of_device;
use crate::supervisor::mount::abort_fuse_connection;
use crate::supervisor::mountinfo::MountIdentity;
use nix::poll::{PollFd, PollFlags, poll};
use nix::unistd::{Pid, getpid};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

/// Interval, in ms, at which the guard checks whether its server has died.
const GUARD_POLL_MS: u16 = 500;
/// The guard ends the mount after this many checks in a row have found no supervisor. Within that
/// time, a live next server would have started one.
const UNSUPERVISED_CHECKS_MAX: u32 = 4;

/// The server's only message to its guard. It comes with the descriptor of /dev/fuse.
#[derive(Serialize, Deserialize)]
struct GuardedServer {
    pid: i32,
    /// The supervisor that has started the server. Another one may have replaced it.
    supervisor_pid: i32,
    mount: MountIdentity,
}

/// A server's guard. The guard's process ends when this value is dropped.
pub(super) struct Guard {
    _process: Child,
    _socket: SeqpacketSocket,
}

impl Guard {
    /// Starts the guard of this process, which serves `mount` through `device`.
    pub(super) fn start(
        mount: MountIdentity,
        device: BorrowedFd<'_>,
        supervisor: &SeqpacketSocket,
    ) -> io::Result<Self> {
        let (own, other) = SeqpacketSocket::pair()?;
        let (pid, supervisor_pid) = (getpid().as_raw(), supervisor.peer_pid()?);
        own.send(&GuardedServer { pid, supervisor_pid, mount }, &[device])?;
        let process = Command::new("/proc/self/exe")
            .arg0("fuse-guard")
            .envs([(ROLE_ENV_VAR, GUARD_ROLE_NAME), (HUGE_PAGES_ENV_VAR, "0")])
            .process_group(0)
            .stdin(other.0)
            .stdout(Stdio::null())
            .spawn()?;
        Ok(Self { _process: process, _socket: own })
    }
}

/// Runs the guard's process, until its server has exited.
pub(super) fn run() -> io::Result<()> {
    let _ = nix::sys::prctl::set_name(c"fuse-guard");
    // The server outlasts these signals, and so must its guard.
    for signal in JOB_SIGNALS {
        signal_hook::flag::register(signal, std::sync::Arc::default())?;
    }
    let socket = SeqpacketSocket::from_stdin()?;
    let Some((server, mut descriptors)) = socket.receive::<GuardedServer>() else { return Ok(()) };
    let Some(device) = descriptors.pop().map(Device::new) else { return Ok(()) };
    let (mut unsupervised_checks, mut has_supervisor_died) = (0, false);
    while unsupervised_checks < UNSUPERVISED_CHECKS_MAX {
        // The socket closes when the server's last thread has exited.
        if poll(&mut [PollFd::new(socket.0.as_fd(), PollFlags::POLLIN)], GUARD_POLL_MS) == Ok(1) {
            return Ok(());
        }
        // This is remembered, because another process may get the id later.
        has_supervisor_died |= has_process_died(Pid::from_raw(server.supervisor_pid));
        let is_unsupervised = has_supervisor_died
            && has_process_died(Pid::from_raw(server.pid))
            && find_supervisor_of_device(&server.mount.device, None).is_none();
        unsupervised_checks = if is_unsupervised { unsupervised_checks + 1 } else { 0 };
    }
    tracing::error!(
        "the mount's server and supervisor have died: calls get ENOTCONN. Run `ebb mount` again"
    );
    fail_requests_until(&device, &server.mount, || socket.poll_readable(0))
}

/// Answers each request with ENOTCONN, also those that a dead server has read. Returns when that
/// server `has_exited`, or the mount has ended.
pub(super) fn fail_requests_until(
    device: &Device,
    mount: &MountIdentity,
    mut has_exited: impl FnMut() -> bool,
) -> io::Result<()> {
    // An abort needs sysfs, or root and the mount point. Replies need neither.
    if !device.try_resend_unanswered_requests() {
        abort_fuse_connection(mount);
    }
    device.set_nonblocking()?;
    let mut buffer = Device::alloc_request_buffer();
    while !has_exited() {
        match device.read_request(&mut buffer) {
            Ok(Some(length)) => {
                if let Some(request) = Request::parse(&buffer[..length]) {
                    device.try_reply(request.unique, Err(libc::ENOTCONN));
                }
            }
            Ok(None) => break,
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                let _ = poll(&mut [PollFd::new(device.as_fd(), PollFlags::POLLIN)], GUARD_POLL_MS);
            }
            Err(e) => return Err(e),
        }
    }
    Ok(())
}
