//! Sends messages with file descriptors over a Unix socket: between a mount's supervisor and its
//! server process, from `ebb mount --upgrade` to the supervisor, and to systemd. Later versions
//! must still understand these messages, because an upgrade doesn't replace the supervisor.

use crate::mountinfo::MountIdentity;
use rustix::net::{
    self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags, SocketType,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

/// Maximum size of one message on the socket.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// Who has opened the descriptors that the supervisor holds (/dev/fuse and the journal), and who
/// else has copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MountFdOrigin {
    /// A server process has opened the descriptors, and mounted the file system.
    #[default]
    Server,
    /// A server process has opened the descriptors, and systemd's file descriptor store has copies.
    Systemd,
    /// The program that started `ebb mount --fd` has passed the descriptors, and does the mounting
    /// and unmounting. `has_journal`: that program also keeps the journal.
    Caller { has_journal: bool },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SupervisorMessage {
    /// A server process asks the supervisor for the mount's descriptors. `format` is the journal
    /// format that the server can read.
    Take { format: String },
    /// The supervisor's reply to `Take`. It comes with the descriptors of /dev/fuse and the
    /// journal, if they exist yet.
    Taken { origin: MountFdOrigin, memo: Option<String>, place: Option<MountIdentity> },
    /// A server process passes /dev/fuse and the journal to the supervisor, which holds them open.
    /// The supervisor passes the text `memo` on to later servers.
    Keep { format: String, place: MountIdentity, memo: String },
    /// The server process has answered the requests that its predecessor left unanswered. The
    /// supervisor also sends this to report a successful upgrade.
    Serving,
    /// The server process is exiting on purpose, so the supervisor must not start another.
    Ending,
    /// An upgrade has failed, for this reason.
    Failed(String),
    /// Asks the supervisor to replace the server by the program whose descriptor comes with this
    /// message.
    Upgrade,
}

/// One end of a socket that preserves message boundaries (`SOCK_SEQPACKET`).
#[derive(Debug)]
pub struct SeqpacketSocket(pub(crate) OwnedFd);

impl SeqpacketSocket {
    pub(crate) fn pair() -> io::Result<(Self, Self)> {
        let (a, b) = net::socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )?;
        Ok((Self(a), Self(b)))
    }

    /// A link that is not connected yet.
    fn new_unconnected() -> io::Result<Self> {
        Ok(Self(net::socket_with(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )?))
    }

    /// The socket to the parent process, which was passed as this process's standard input.
    pub(crate) fn from_stdin() -> io::Result<Self> {
        io::stdin().as_fd().try_clone_to_owned().map(Self)
    }

    /// Creates a socket that listens for connections at `address`.
    pub fn listen(address: &SocketAddrUnix) -> io::Result<Self> {
        let socket = Self::new_unconnected()?;
        net::bind(&socket.0, address)?;
        net::listen(&socket.0, 8)?;
        Ok(socket)
    }

    /// Waits for the next connection on a listening socket, and accepts it.
    pub fn accept(&self) -> io::Result<Self> {
        Ok(Self(net::accept_with(&self.0, SocketFlags::CLOEXEC)?))
    }

    /// Connects to the socket at `address`. Fails instead of waiting if the listener's backlog is
    /// full.
    pub fn connect(address: &SocketAddrUnix) -> io::Result<Self> {
        let socket = Self::new_unconnected()?;
        rustix::io::ioctl_fionbio(&socket.0, true)?;
        net::connect(&socket.0, address)?;
        rustix::io::ioctl_fionbio(&socket.0, false)?;
        Ok(socket)
    }

    /// Waits up to `ms` milliseconds until the socket has a message or a new connection, or the
    /// peer has closed it. Returns whether that happened.
    pub fn poll_readable(&self, ms: u8) -> bool {
        use nix::poll::{PollFd, PollFlags, poll};
        poll(&mut [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)], ms) == Ok(1)
    }

    /// Sends a message of at most 64 KiB as JSON, with at most two descriptors.
    pub fn send(&self, message: &impl Serialize, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        send_with_fds(self.0.as_fd(), &serde_json::to_vec(message)?, descriptors)
    }

    /// The next message. `None`: the other end is closed, or has sent something else.
    pub fn receive<M: DeserializeOwned>(&self) -> Option<(M, Vec<OwnedFd>)> {
        let (bytes, descriptors) = receive_with_fds(self.0.as_fd()).ok()?;
        Some((serde_json::from_slice(&bytes).ok()?, descriptors))
    }

    /// From now on [`Self::receive_with_fds`] gives up after this time.
    pub fn set_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        Ok(net::sockopt::set_socket_timeout(&self.0, net::sockopt::Timeout::Recv, timeout)?)
    }

    /// The user id of the process at the other end of the socket.
    pub(crate) fn peer_uid(&self) -> io::Result<u32> {
        Ok(net::sockopt::socket_peercred(&self.0)?.uid.as_raw())
    }
}

fn send_with_fds(
    socket: BorrowedFd<'_>,
    bytes: &[u8],
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(descriptors));
    }
    let send = || net::sendmsg(socket, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL);
    Ok(rustix::io::retry_on_intr(send).map(drop)?)
}

/// One message, and the descriptors that came with it.
pub(crate) fn receive_with_fds(socket: BorrowedFd<'_>) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
    let mut bytes = vec![0; MESSAGE_BYTES_MAX];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = rustix::io::retry_on_intr(|| {
        net::recvmsg(
            socket,
            &mut [IoSliceMut::new(&mut bytes)],
            &mut control,
            RecvFlags::CMSG_CLOEXEC,
        )
    })?;
    bytes.truncate(received.bytes);
    let descriptors = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
        _ => None,
    });
    Ok((bytes, descriptors.flatten().collect()))
}

/// Takes ownership of a descriptor that this process was started with. The descriptor is passed
/// through a socket, because only `unsafe` code can own a bare number.
pub(crate) fn take_inherited_fd(number: RawFd) -> io::Result<OwnedFd> {
    use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
    // Fails if the descriptor isn't open. Otherwise one of the sockets that are created below could
    // get its number, and be taken for it.
    std::fs::read_link(format!("/proc/self/fd/{number}"))?;
    let (a, b) = SeqpacketSocket::pair()?;
    let rights = [ControlMessage::ScmRights(&[number])];
    sendmsg::<()>(a.0.as_raw_fd(), &[IoSlice::new(b"-")], &rights, MsgFlags::empty(), None)?;
    let copy = receive_with_fds(b.0.as_fd())?.1.pop().ok_or(io::ErrorKind::NotFound)?;
    nix::unistd::close(number)?;
    Ok(copy)
}

/// The socket on which systemd takes messages of this process (sd_notify(3)).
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
