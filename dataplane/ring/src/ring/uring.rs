//! The backend on `io_uring`: pushing entries, entering the kernel, taking completions.
//!
//! Only this module decides the flags of `io_uring_enter`.

use std::os::fd::AsRawFd;
use std::time::Duration;

use io_uring::types::{CancelBuilder, Fd, Fixed, FsyncFlags, SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring, opcode, squeue};
use nix::errno::Errno;
use nix::sys::socket::SockaddrLike;

use super::EnterResult;
use super::entry::{Cqe, DeviceCall, Entry, LinkedTimeout, SocketCall};

pub(crate) struct UringRing {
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

impl UringRing {
    /// Adds `entry` and its `timeout` to the submission queue. Returns `false`, and adds neither,
    /// if the queue has no room for both.
    ///
    /// # Safety
    /// As for [`super::Ring::push`].
    #[inline]
    pub(super) unsafe fn push(
        &mut self,
        user_data: u64,
        entry: Entry,
        timeout: Option<LinkedTimeout>,
    ) -> bool {
        // SAFETY: the caller guarantees that the addresses in `entry` are valid.
        let first = unsafe { self.build_sqe(entry) }.user_data(user_data);
        let pair;
        let sqes = match timeout {
            None => std::slice::from_ref(&first),
            Some(timeout) => {
                let second = opcode::LinkTimeout::new(timeout.timespec).build();
                pair = [first.flags(squeue::Flags::IO_LINK), second.user_data(timeout.user_data)];
                &pair[..]
            }
        };
        // SAFETY: the caller guarantees that every address in `sqes` stays valid until its
        // operation completes.
        unsafe { self.uring.submission().push_multiple(sqes).is_ok() }
    }

    /// Translates `entry` into a submission queue entry.
    ///
    /// # Safety
    /// The iovecs of a write and the address of a connect must be readable.
    #[inline]
    unsafe fn build_sqe(&self, entry: Entry) -> squeue::Entry {
        match entry {
            Entry::Device { file, call } => match call {
                DeviceCall::Read { into, offset, registered_buffer } => {
                    let (fd, ptr, len) = (Fixed(file), into.cast(), into.len() as u32);
                    match registered_buffer.filter(|_| self.has_registered_arena) {
                        Some(index) => {
                            opcode::ReadFixed::new(fd, ptr, len, index).offset(offset).build()
                        }
                        None => opcode::Read::new(fd, ptr, len).offset(offset).build(),
                    }
                }
                DeviceCall::Write { from, offset, is_dsync, registered_buffer } => {
                    // SAFETY: the caller guarantees it.
                    let iovecs = unsafe { &*from };
                    self.build_write_sqe(Fixed(file), iovecs, offset, is_dsync, registered_buffer)
                }
                DeviceCall::Sync => {
                    opcode::Fsync::new(Fixed(file)).flags(FsyncFlags::DATASYNC).build()
                }
            },
            Entry::Socket { socket, call } => match call {
                SocketCall::Recv { into, should_fill } => {
                    opcode::Recv::new(Fixed(socket), into.cast(), into.len() as u32)
                        .flags(if should_fill { libc::MSG_WAITALL } else { 0 })
                        .build()
                }
                SocketCall::Send { message } => {
                    // WAITALL: the kernel itself continues a partial send if it can.
                    let flags = (libc::MSG_NOSIGNAL | libc::MSG_WAITALL) as u32;
                    opcode::SendMsg::new(Fixed(socket), message).flags(flags).build()
                }
                SocketCall::Poll => {
                    opcode::PollAdd::new(Fixed(socket), libc::POLLIN as u32).build()
                }
                SocketCall::Connect { address } => {
                    // SAFETY: the caller guarantees it.
                    let address = unsafe { &*address };
                    opcode::Connect::new(Fixed(socket), address.as_ptr(), address.len()).build()
                }
            },
            Entry::Wake { eventfd, word } => opcode::Read::new(Fd(eventfd), word.cast(), 8).build(),
            Entry::CancelSocket { socket } => {
                opcode::AsyncCancel2::new(CancelBuilder::fd(Fixed(socket)).all()).build()
            }
            Entry::CancelAll => opcode::AsyncCancel2::new(CancelBuilder::any()).build(),
            Entry::Nop => opcode::Nop::new().build(),
        }
    }

    fn build_write_sqe(
        &self,
        fd: Fixed,
        iovecs: &[libc::iovec],
        offset: u64,
        is_dsync: bool,
        registered_buffer: Option<u16>,
    ) -> squeue::Entry {
        let flags = if is_dsync { libc::RWF_DSYNC } else { 0 };
        match (iovecs, registered_buffer.filter(|_| self.has_registered_arena)) {
            ([one], Some(index)) => {
                opcode::WriteFixed::new(fd, one.iov_base.cast(), one.iov_len as u32, index)
                    .offset(offset)
                    .rw_flags(flags)
                    .build()
            }
            ([one], None) => opcode::Write::new(fd, one.iov_base.cast(), one.iov_len as u32)
                .offset(offset)
                .rw_flags(flags)
                .build(),
            (many, Some(index)) if self.has_writev_fixed => {
                opcode::WritevFixed::new(fd, many.as_ptr(), many.len() as u32, index)
                    .offset(offset)
                    .rw_flags(flags)
                    .build()
            }
            (many, _) => opcode::Writev::new(fd, many.as_ptr(), many.len() as u32)
                .offset(offset)
                .rw_flags(flags)
                .build(),
        }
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
    pub(super) fn enter(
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
    pub(super) fn reap_completions(&mut self, out: &mut Vec<Cqe>) {
        out.extend(self.uring.completion().map(|cqe| Cqe::new(cqe.user_data(), cqe.result())));
    }

    /// Sets entry `index` of the fixed-file table to `fd`, or clears it (-1).
    pub(super) fn set_fixed_file(&mut self, index: u32, fd: i32) -> Result<(), Errno> {
        match self.uring.submitter().register_files_update(index, &[fd]) {
            Ok(_) => Ok(()),
            Err(e) => Err(Errno::from_raw(e.raw_os_error().unwrap_or(libc::EIO))),
        }
    }
}
