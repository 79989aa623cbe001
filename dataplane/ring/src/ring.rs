//! The `io_uring` itself: pushing entries, entering the kernel, taking completions.
//!
//! Only this module decides the flags of `io_uring_enter`.

use std::os::fd::AsRawFd;
use std::time::Duration;

use io_uring::types::{SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring, squeue};
use nix::errno::Errno;

/// The result of a call of `io_uring_enter`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EnterResult {
    /// The entries were submitted, and the wait, if any, has ended.
    Done,
    /// The kernel accepts no more submissions until the reactor has taken completions from the
    /// completion queue.
    Busy,
}

/// One completion, copied out of the queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cqe {
    pub(crate) user_data: u64,
    pub(crate) res: i32,
    pub(crate) flags: u32,
}

pub(crate) struct Ring {
    pub(crate) uring: IoUring,
    /// The index under which the io_uring's own descriptor is registered with this thread, if that
    /// succeeded.
    pub(crate) registered_fd: Option<i32>,
    /// Whether the kernel supports the flag `NO_IOWAIT` (Linux 6.15). With this flag, time spent
    /// waiting for completions doesn't count as iowait.
    pub(crate) supports_no_iowait_flag: bool,
    /// WRITEV_FIXED is supported (Linux 6.15).
    pub(crate) has_writev_fixed: bool,
    /// Whether the buffer arena is registered with io_uring as fixed buffers.
    pub(crate) has_registered_arena: bool,
}

impl Ring {
    /// Adds all of `entries` to the submission queue. Returns `false`, and adds none, if the queue
    /// has no room for all of them.
    ///
    /// # Safety
    /// All memory that an entry points to must stay valid until the final completion of the entry's
    /// operation. If the kernel writes to that memory, nothing else may access it meanwhile.
    pub(crate) unsafe fn push(&mut self, entries: &[squeue::Entry]) -> bool {
        // SAFETY: the caller guarantees that every address in `entries` stays valid until its
        // operation completes.
        unsafe { self.uring.submission().push_multiple(entries).is_ok() }
    }

    /// Whether `io_uring_enter` must be called even with nothing to submit. That is so if the
    /// kernel has deferred work, or completions that did not fit into the completion queue.
    fn kernel_has_work(&mut self) -> bool {
        let sq = self.uring.submission();
        sq.taskrun() || sq.cq_overflow()
    }

    fn queued_sqe_count(&mut self) -> usize {
        self.uring.submission().len()
    }

    /// One `io_uring_enter`: submits the queued entries and waits for `want` completions, at most
    /// for `timeout` (`None`: without limit). Skips the system call if it would do nothing.
    pub(crate) fn enter(
        &mut self,
        want: u32,
        timeout: Option<Duration>,
    ) -> Result<EnterResult, Errno> {
        let queued = self.queued_sqe_count();
        // Set GETEVENTS even if `want` is 0: `io_uring_enter` runs deferred completions only with
        // this flag.
        let mut flags = EnterFlags::GETEVENTS | EnterFlags::EXT_ARG;
        if want == 0 && queued == 0 && !self.kernel_has_work() {
            return Ok(EnterResult::Done);
        }
        if self.supports_no_iowait_flag {
            flags |= EnterFlags::NO_IOWAIT;
        }
        let fd = match self.registered_fd {
            Some(index) => {
                flags |= EnterFlags::REGISTERED_RING;
                index
            }
            None => self.uring.as_raw_fd(),
        };
        let limit;
        let mut args = SubmitArgs::new();
        if let Some(timeout) = timeout {
            limit = Timespec::from(timeout);
            args = args.timespec(&limit);
        }
        match crate::sys::enter(fd, queued as u32, want, flags.bits(), &args) {
            // ETIME (the timeout expired) and EINTR (a signal arrived) only end the wait early.
            // They are no failures: the caller runs its event loop again.
            Ok(_) | Err(Errno::ETIME | Errno::EINTR) => Ok(EnterResult::Done),
            Err(Errno::EAGAIN | Errno::EBUSY) => Ok(EnterResult::Busy),
            Err(errno) => Err(errno),
        }
    }

    /// Moves all completions into `out`.
    pub(crate) fn reap_completions(&mut self, out: &mut Vec<Cqe>) {
        for cqe in self.uring.completion() {
            out.push(Cqe { user_data: cqe.user_data(), res: cqe.result(), flags: cqe.flags() });
        }
    }

    /// Sets entry `index` of the fixed-file table to `fd`, or clears it (-1).
    pub(crate) fn set_fixed_file(&mut self, index: u32, fd: i32) -> Result<(), Errno> {
        match self.uring.submitter().register_files_update(index, &[fd]) {
            Ok(_) => Ok(()),
            Err(e) => Err(Errno::from_raw(e.raw_os_error().unwrap_or(libc::EIO))),
        }
    }
}
