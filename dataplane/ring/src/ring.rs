//! The reactor's queues of submissions and completions, on one of two backends (ADR 0026).
//!
//! The reactor describes each operation as an [`Entry`] (`entry.rs`). `uring.rs` passes the entry
//! to io_uring. Where io_uring is forbidden, `epoll.rs` makes the system calls on sockets itself,
//! and `pool.rs` those on device files. All that owns memory, continues short transfers or closes
//! connections is above this module, and is the same code for both backends.
//!
//! Both backends give each entry exactly one completion. After it, they don't use the entry's
//! memory.

mod entry;
mod epoll;
mod pool;
mod uring;

use std::os::fd::RawFd;
use std::time::Duration;

use nix::errno::Errno;

pub(crate) use entry::{Cqe, DeviceCall, Entry, LinkedTimeout, SocketCall};
pub(crate) use epoll::EpollRing;
pub(crate) use uring::UringRing;

/// The result of [`Ring::enter`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EnterResult {
    /// The entries were submitted, and the wait, if any, has ended.
    Done,
    /// The kernel accepts no more submissions until the reactor has taken completions from the
    /// completion queue.
    Busy,
}

pub(crate) enum Ring {
    IoUring(UringRing),
    Threads(EpollRing),
}

impl Ring {
    /// Adds `entry` to the submission queue, with its `timeout` if it is a connect. Returns
    /// `false`, and adds nothing, if the queue has no room.
    ///
    /// # Safety
    /// All memory that `entry` or `timeout` points to must stay valid until its completion,
    /// and so must the file that `entry` names. If the operation writes to that memory, nothing
    /// else may access it meanwhile.
    #[inline]
    pub(crate) unsafe fn push(
        &mut self,
        user_data: u64,
        entry: Entry,
        timeout: Option<LinkedTimeout>,
    ) -> bool {
        match self {
            // SAFETY: the contract is this function's own.
            Ring::IoUring(ring) => unsafe { ring.push(user_data, entry, timeout) },
            Ring::Threads(ring) => {
                // SAFETY: the contract is this function's own.
                unsafe { ring.push(user_data, entry, timeout) };
                true
            }
        }
    }

    /// Submits the queued entries. If `should_wait`, also waits for a completion, at most for
    /// `timeout` (`None`: without limit). The wait may end early.
    pub(crate) fn enter(
        &mut self,
        should_wait: bool,
        timeout: Option<Duration>,
    ) -> Result<EnterResult, Errno> {
        match self {
            Ring::IoUring(ring) => ring.enter(u32::from(should_wait), timeout),
            Ring::Threads(ring) => ring.enter(should_wait, timeout).map(|()| EnterResult::Done),
        }
    }

    /// Moves all completions into `out`.
    pub(crate) fn reap_completions(&mut self, out: &mut Vec<Cqe>) {
        match self {
            Ring::IoUring(ring) => ring.reap_completions(out),
            Ring::Threads(ring) => ring.reap_completions(out),
        }
    }

    /// Sets entry `index` of the fixed-file table to `fd`, or clears it (-1). The caller keeps `fd`
    /// open while it is in the table.
    pub(crate) fn set_fixed_file(&mut self, index: u32, fd: RawFd) -> Result<(), Errno> {
        match self {
            Ring::IoUring(ring) => ring.set_fixed_file(index, fd),
            Ring::Threads(ring) => ring.set_fixed_file(index, fd),
        }
    }

    /// Whether the buffer arena is registered with io_uring as fixed buffers.
    pub(crate) fn has_registered_arena(&self) -> bool {
        matches!(self, Ring::IoUring(ring) if ring.has_registered_arena)
    }
}
