//! Sends messages with file descriptors over a Unix socket.

use nix::sys::socket::sockopt::PeerCredentials;
use nix::sys::socket::{UnixCredentials, getsockopt};
use rustix::net::{
    self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags, SocketType,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

/// Maximum size of one message on the socket.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// One end of a socket that preserves message boundaries (`SOCK_SEQPACKET`).
#[derive(Debug)]
pub struct SeqpacketSocket(pub(crate) OwnedFd);

impl From<OwnedFd> for SeqpacketSocket {
    fn from(socket: OwnedFd) -> Self {
        Self(socket)
    }
}

impl AsFd for SeqpacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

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

    /// Creates a Unix `SEQPACKET` socket that is neither bound nor connected yet.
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
        net::listen(&socket.0, 128)?;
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

    /// Waits for the next message, and returns it with the descriptors that came with it. Returns
    /// `None` if the peer has closed the socket, the receive has failed or timed out, or the
    /// message is not valid JSON for the type `M`.
    pub fn receive<M: DeserializeOwned>(&self) -> Option<(M, Vec<OwnedFd>)> {
        let (bytes, descriptors) = receive_with_fds(self.0.as_fd()).ok()?;
        Some((serde_json::from_slice(&bytes).ok()?, descriptors))
    }

    /// Sets the time after which [`Self::receive`] gives up. `None`: no timeout.
    pub fn set_receive_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        Ok(net::sockopt::set_socket_timeout(&self.0, net::sockopt::Timeout::Recv, timeout)?)
    }

    /// The user id of the process at the other end of the socket.
    pub fn peer_uid(&self) -> io::Result<u32> {
        Ok(self.peer_credentials()?.uid())
    }

    /// The id of the process at the other end. For a pair, that is the process that has made it.
    pub(crate) fn peer_pid(&self) -> io::Result<i32> {
        let pid = Some(self.peer_credentials()?.pid()).filter(|pid| *pid != 0);
        pid.ok_or_else(|| io::Error::other("the process is in another PID namespace"))
    }

    /// The pid is 0 for a process of another pod, which rustix's type can't hold.
    fn peer_credentials(&self) -> io::Result<UnixCredentials> {
        Ok(getsockopt(&self.0, PeerCredentials)?)
    }
}

pub(crate) fn send_with_fds(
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

/// Takes ownership of a file descriptor that this process inherited at its start.
///
/// Turning a raw descriptor number into an `OwnedFd` needs `unsafe` code. To avoid that, the
/// process sends the descriptor to itself over a socket pair, receives an owned duplicate, and
/// closes the original.
pub(crate) fn take_inherited_fd(number: RawFd) -> io::Result<OwnedFd> {
    use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
    // First check that the descriptor `number` is open. If it weren't, one of the two new sockets
    // could get that number, and this function would return that socket by mistake.
    std::fs::read_link(format!("/proc/self/fd/{number}"))?;
    let (a, b) = SeqpacketSocket::pair()?;
    let rights = [ControlMessage::ScmRights(&[number])];
    sendmsg::<()>(a.0.as_raw_fd(), &[IoSlice::new(b"-")], &rights, MsgFlags::empty(), None)?;
    let copy = receive_with_fds(b.0.as_fd())?.1.pop().ok_or(io::ErrorKind::NotFound)?;
    nix::unistd::close(number)?;
    Ok(copy)
}
