//! The messages between a mount's supervisor and its server process, from `ebb mount --upgrade` to
//! the supervisor, and to systemd. Later versions must still understand them, because an upgrade
//! doesn't replace the supervisor.

use crate::kernel::socket::send_with_fds;
use crate::supervisor::mountinfo::MountIdentity;
use rustix::net::{self, SocketAddrUnix};
use serde::{Deserialize, Serialize};
use std::os::fd::{AsFd, BorrowedFd};

/// Says where a mount's two descriptors came from: /dev/fuse, and the journal file for crash
/// recovery. The origin decides which process mounts and unmounts, and whether any process besides
/// the mount's supervisor keeps copies of the descriptors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MountFdOrigin {
    /// The default: the mount's own FUSE server process has opened /dev/fuse and the mount's
    /// journal file, and has mounted the file system.
    #[default]
    Server,
    /// The mount's own FUSE server process has opened /dev/fuse and the mount's journal file. In
    /// addition, systemd keeps copies of both descriptors in the service's file descriptor store.
    Systemd,
    /// Another program, such as the CSI driver, has opened /dev/fuse and passed the descriptor with
    /// `ebb mount --fd`. That program does the mounting and unmounting. `has_journal`: the program
    /// has also passed the mount's journal file for crash recovery, and keeps that file open.
    Caller { has_journal: bool },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SupervisorMessage {
    /// A server process asks the supervisor for the mount's descriptors.
    Take,
    /// The supervisor's reply to the message `Take`, with which a FUSE server process asks for the
    /// mount's descriptors. The descriptors of /dev/fuse and of the mount's journal file come with
    /// the reply, if they exist yet. An upgrade's new server first gets this message unasked, with
    /// only the journal's descriptor, to check that it can take the mount over.
    ///
    /// - `origin`: which program opened the descriptors.
    /// - `memo`: the mount's settings, as an earlier FUSE server saved them.
    /// - `place`: identifies the mount in the kernel.
    Taken { origin: MountFdOrigin, memo: Option<String>, place: Option<MountIdentity> },
    /// A FUSE server process asks the supervisor to keep two descriptors open, so that the mount
    /// survives a crash of the server: /dev/fuse, and the journal file with the server's recovery
    /// state.
    ///
    /// `place` identifies the kernel's mount. `memo` has the mount's settings as text, which the
    /// supervisor passes on to later servers.
    Keep { place: MountIdentity, memo: String },
    /// Reports that the mount is being served. A FUSE server process sends this message to the
    /// supervisor once it has answered the requests that its predecessor left unanswered. The
    /// supervisor sends the same message to `ebb mount --upgrade`, to report success.
    Serving,
    /// The server process is exiting on purpose, so the supervisor must not start another.
    Ending,
    /// Reports that `ebb mount --upgrade` could not replace the mount's FUSE server by a new
    /// executable. The text is the reason.
    Failed(String),
    /// Asks the supervisor to replace the server by the program whose descriptor comes with this
    /// message.
    Upgrade,
}

/// The name of the environment variable in which systemd passes the address of its notification
/// socket (sd_notify(3)).
pub(crate) const NOTIFY_SOCKET_ENV_VAR: &str = "NOTIFY_SOCKET";

/// Sends an sd_notify(3) message, with optional descriptors, to systemd. Does nothing if systemd
/// has not started this process.
pub(crate) fn notify_systemd(lines: &str, descriptors: &[BorrowedFd<'_>]) {
    let Ok(name) = std::env::var(NOTIFY_SOCKET_ENV_VAR) else { return };
    let sent = || {
        let address = match name.strip_prefix('@') {
            Some(name) => SocketAddrUnix::new_abstract_name(name.as_bytes()),
            None => SocketAddrUnix::new(&name),
        };
        let socket = std::os::unix::net::UnixDatagram::unbound()?;
        net::connect(&socket, &address?)?;
        send_with_fds(socket.as_fd(), lines.as_bytes(), descriptors)
    };
    if let Err(e) = sent() {
        tracing::warn!(socket = name, error = %e, "cannot notify systemd");
    }
}
