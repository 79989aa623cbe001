//! What the reactor asks of a backend, and what it gets back.
//!
//! An entry names a file by its index in the fixed-file table. It owns nothing: its pointers are
//! valid under the contract of [`super::Ring::push`].

use std::os::fd::RawFd;
use std::time::Duration;

use io_uring::types::Timespec;
use nix::sys::socket::SockaddrStorage;

/// One operation for a backend.
#[derive(Clone, Copy)]
pub(crate) enum Entry {
    Device {
        file: u32,
        call: DeviceCall,
    },
    Socket {
        socket: u32,
        call: SocketCall,
    },
    /// Ends the reactor's wait when another thread writes `eventfd`.
    Wake {
        eventfd: RawFd,
        word: *mut [u8; 8],
    },
    /// Cancels all operations on a socket.
    CancelSocket {
        socket: u32,
    },
    /// Cancels all operations. A call that the device is carrying out completes as usual.
    CancelAll,
    Nop,
}

/// A call on a device file. `registered_buffer` is the index of the io_uring fixed buffer that
/// contains all of the call's memory, if there is one.
#[derive(Clone, Copy)]
pub(crate) enum DeviceCall {
    Read {
        into: *mut [u8],
        offset: u64,
        registered_buffer: Option<u16>,
    },
    Write {
        from: *const [libc::iovec],
        offset: u64,
        is_dsync: bool,
        registered_buffer: Option<u16>,
    },
    /// An fdatasync.
    Sync,
}

/// A call on a socket. A receive or a send may be short, also with `should_fill`.
#[derive(Clone, Copy)]
pub(crate) enum SocketCall {
    Recv {
        into: *mut [u8],
        should_fill: bool,
    },
    Send {
        message: *const libc::msghdr,
    },
    /// Completes when the socket is readable, at once if it is now. A listening socket is readable
    /// while a connection waits.
    Poll,
    Connect {
        address: *const SockaddrStorage,
    },
}

/// The time limit of a connect, with a completion of its own. If the time runs out, the connect
/// completes with ECANCELED and the limit with ETIME.
#[derive(Clone, Copy)]
pub(crate) struct LinkedTimeout {
    pub(crate) user_data: u64,
    pub(crate) duration: Duration,
    /// `duration`, in the form that io_uring reads.
    pub(crate) timespec: *const Timespec,
}

/// The completion of an entry. Each entry has exactly one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cqe {
    pub(crate) user_data: u64,
    /// The system call's result, or a negative errno.
    pub(crate) res: i32,
}

impl Cqe {
    pub(super) fn new(user_data: u64, res: i32) -> Cqe {
        Cqe { user_data, res }
    }
}
