//! The backend without io_uring: epoll for sockets, and threads (`pool.rs`) for device files.
//!
//! Sockets stay on the reactor's thread. They are non-blocking, and in an edge-triggered epoll set.
//! [`EpollRing::enter`] tries each new call. A call that would block is *parked* at its socket, and
//! is tried again at the socket's next edge. No edge is missed, because a call is parked only after
//! it has failed.
//!
//! EAGAIN is never a completion: the reactor would repeat the call without waiting.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

use super::entry::{Cqe, Entry, LinkedTimeout, SocketCall};
use super::pool::DevicePool;
use crate::wake::Waker;

/// Maximum number of sockets that one `epoll_wait` reports. The next one reports the others.
const EPOLL_EVENTS_MAX: usize = 1024;
/// The epoll token of both eventfds. A socket's token is its index in the fixed-file table.
const EVENTFD_TOKEN: u64 = u64::MAX;
/// Longer time limits are cut to this, so that adding them to the clock can't overflow.
const LINKED_TIMEOUT_MAX: Duration = Duration::from_secs(u32::MAX as u64);

/// A call on a socket that has not completed yet.
#[derive(Clone, Copy)]
struct PendingCall {
    user_data: u64,
    call: SocketCall,
    /// When the call's linked timeout expires, and that timeout's `user_data`.
    deadline: Option<(Instant, u64)>,
}

/// What waits for the next [`EpollRing::enter`].
enum Submission {
    Call { socket: u32, call: PendingCall },
    CancelSocket { user_data: u64, socket: u32 },
    CancelAll { user_data: u64 },
}

/// An entry of the fixed-file table. A socket has at most one call in each direction.
#[derive(Clone, Copy)]
struct FileSlot {
    fd: RawFd,
    /// A parked receive or poll.
    waits_to_read: Option<PendingCall>,
    /// A parked send or connect.
    waits_to_write: Option<PendingCall>,
}

impl FileSlot {
    const EMPTY: FileSlot = FileSlot { fd: -1, waits_to_read: None, waits_to_write: None };
}

pub(crate) struct EpollRing {
    pool: DevicePool,
    epoll: Epoll,
    /// The fixed-file table. It grows to the highest index that was used.
    files: Vec<FileSlot>,
    /// The entries of `files` before this one are device files.
    first_socket_index: u32,
    submissions: VecDeque<Submission>,
    /// The deadline and the socket of each parked connect.
    deadlines: BTreeSet<(Instant, u32)>,
    /// The `user_data` of the reactor's [`Entry::Wake`]. It completes only when it is cancelled.
    wake_entry: Option<u64>,
    completions: Vec<Cqe>,
    epoll_events: Vec<EpollEvent>,
}

impl EpollRing {
    /// Creates the backend of the reactor that `waker` wakes.
    pub(crate) fn new(first_socket_index: u32, waker: &Waker) -> io::Result<EpollRing> {
        let (epoll, pool) = (Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?, DevicePool::new()?);
        // Each write to an eventfd is an edge, and ends one wait. So neither is ever read.
        let edge = EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, EVENTFD_TOKEN);
        epoll.add(waker.eventfd(), edge)?;
        epoll.add(pool.completion_waker().eventfd(), edge)?;
        Ok(EpollRing {
            pool,
            epoll,
            files: Vec::new(),
            first_socket_index,
            submissions: VecDeque::new(),
            deadlines: BTreeSet::new(),
            wake_entry: None,
            completions: Vec::new(),
            epoll_events: vec![EpollEvent::empty(); EPOLL_EVENTS_MAX],
        })
    }

    /// Sets or clears (-1) an entry of the fixed-file table, and makes a socket non-blocking.
    ///
    /// A socket leaves the epoll set when it is closed. Until then it may cause an event for the
    /// next socket in its slot, which only costs a call that fails with EAGAIN.
    pub(super) fn set_fixed_file(&mut self, index: u32, fd: RawFd) -> Result<(), Errno> {
        if fd >= 0 && index >= self.first_socket_index {
            // SAFETY: the caller of `Ring::set_fixed_file` keeps the descriptor open.
            let socket = unsafe { BorrowedFd::borrow_raw(fd) };
            fcntl(socket, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
            let edges = EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT | EpollFlags::EPOLLET;
            self.epoll.add(socket, EpollEvent::new(edges, index.into()))?;
        }
        if self.files.len() <= index as usize {
            self.files.resize(index as usize + 1, FileSlot::EMPTY);
        }
        let slot = &mut self.files[index as usize];
        assert!(slot.waits_to_read.is_none() && slot.waits_to_write.is_none(), "a call is parked");
        slot.fd = fd;
        Ok(())
    }

    /// Queues an entry. There is always room, since the reactor limits its operations (I9).
    ///
    /// # Safety
    /// As for [`super::Ring::push`].
    pub(super) unsafe fn push(
        &mut self,
        user_data: u64,
        entry: Entry,
        timeout: Option<LinkedTimeout>,
    ) {
        match entry {
            Entry::Device { file, call } => {
                // SAFETY: the contract is this function's own.
                unsafe { self.pool.push(user_data, self.files[file as usize].fd, call) };
            }
            Entry::Socket { socket, call } => {
                let deadline = timeout.map(|timeout| {
                    (Instant::now() + timeout.duration.min(LINKED_TIMEOUT_MAX), timeout.user_data)
                });
                let call = PendingCall { user_data, call, deadline };
                self.submissions.push_back(Submission::Call { socket, call });
            }
            Entry::Wake { .. } => self.wake_entry = Some(user_data),
            Entry::CancelSocket { socket } => {
                self.submissions.push_back(Submission::CancelSocket { user_data, socket });
            }
            Entry::CancelAll => self.submissions.push_back(Submission::CancelAll { user_data }),
            Entry::Nop => self.completions.push(Cqe::new(user_data, 0)),
        }
    }

    /// Starts the queued entries, and continues the calls whose sockets have become ready.
    pub(super) fn enter(
        &mut self,
        should_wait: bool,
        timeout: Option<Duration>,
    ) -> Result<(), Errno> {
        // The device first, so that it works while this thread copies bytes to the sockets.
        self.pool.submit();
        while let Some(submission) = self.submissions.pop_front() {
            match submission {
                Submission::Call { socket, call } => self.try_or_park(socket, call),
                Submission::CancelSocket { user_data, socket } => {
                    self.cancel_parked_calls(socket);
                    self.completions.push(Cqe::new(user_data, 0));
                }
                Submission::CancelAll { user_data } => {
                    self.cancel_all();
                    self.completions.push(Cqe::new(user_data, 0));
                }
            }
        }
        for at in 0..self.wait_for_events(should_wait, timeout)? {
            let event = self.epoll_events[at];
            if event.data() != EVENTFD_TOKEN {
                self.retry_parked_calls(event.data() as u32, event.events());
            }
        }
        // After the events, so that a connect that has succeeded meanwhile doesn't time out.
        self.expire_connects();
        Ok(())
    }

    /// Moves all completions into `out`.
    pub(super) fn reap_completions(&mut self, out: &mut Vec<Cqe>) {
        self.pool.reap_completions(out);
        out.append(&mut self.completions);
    }

    /// Fills `epoll_events`, and returns their number. This must be the only `epoll_wait` of an
    /// `enter`: an earlier one could take the edge of a wake-up, and this one would then sleep.
    fn wait_for_events(
        &mut self,
        should_wait: bool,
        timeout: Option<Duration>,
    ) -> Result<usize, Errno> {
        let waker = self.pool.completion_waker();
        let sleeps = should_wait && self.completions.is_empty() && waker.try_announce_sleep();
        let limit = if sleeps { self.sleep_limit(timeout) } else { EpollTimeout::ZERO };
        let result = self.epoll.wait(&mut self.epoll_events, limit);
        if sleeps {
            waker.announce_awake();
        }
        if result == Err(Errno::EINTR) { Ok(0) } else { result }
    }

    /// The shorter of `timeout` and the time until the next deadline. It is rounded up to whole
    /// milliseconds, or the reactor would spin through the last one.
    fn sleep_limit(&self, timeout: Option<Duration>) -> EpollTimeout {
        let next =
            self.deadlines.first().map(|(at, _)| at.saturating_duration_since(Instant::now()));
        timeout.into_iter().chain(next).min().map_or(EpollTimeout::NONE, |limit| {
            let limit_ms = limit.as_nanos().div_ceil(1_000_000);
            EpollTimeout::try_from(limit_ms).unwrap_or(EpollTimeout::MAX)
        })
    }

    fn retry_parked_calls(&mut self, socket: u32, events: EpollFlags) {
        let is_ready_for =
            |flag| events.intersects(flag | EpollFlags::EPOLLERR | EpollFlags::EPOLLHUP);
        let slot = &mut self.files[socket as usize];
        let reading = slot.waits_to_read.take_if(|_| is_ready_for(EpollFlags::EPOLLIN));
        let writing = slot.waits_to_write.take_if(|_| is_ready_for(EpollFlags::EPOLLOUT));
        for call in reading.into_iter().chain(writing) {
            self.try_or_park(socket, call);
        }
    }

    fn try_or_park(&mut self, socket: u32, pending: PendingCall) {
        let fd = self.files[socket as usize].fd;
        match try_call(fd, pending.call) {
            Ok(res) => self.complete(socket, pending, res, -libc::ECANCELED),
            Err(Errno::EAGAIN) => self.park(socket, pending),
            Err(errno) => self.complete(socket, pending, -(errno as i32), -libc::ECANCELED),
        }
    }

    fn park(&mut self, socket: u32, pending: PendingCall) {
        let slot = &mut self.files[socket as usize];
        let place = match pending.call {
            SocketCall::Recv { .. } | SocketCall::Poll => &mut slot.waits_to_read,
            SocketCall::Send { .. } | SocketCall::Connect { .. } => &mut slot.waits_to_write,
        };
        assert!(place.replace(pending).is_none(), "two calls in one direction of a socket");
        if let Some((at, _)) = pending.deadline {
            self.deadlines.insert((at, socket));
        }
    }

    /// Ends a call with `res`, and its linked timeout with `timeout_res`.
    fn complete(&mut self, socket: u32, pending: PendingCall, res: i32, timeout_res: i32) {
        self.completions.push(Cqe::new(pending.user_data, res));
        if let Some((at, user_data)) = pending.deadline {
            self.deadlines.remove(&(at, socket));
            self.completions.push(Cqe::new(user_data, timeout_res));
        }
    }

    fn expire_connects(&mut self) {
        while let Some(&(at, socket)) = self.deadlines.first()
            && at <= Instant::now()
        {
            self.deadlines.pop_first();
            if let Some(connect) = self.files[socket as usize].waits_to_write.take() {
                self.complete(socket, connect, -libc::ECANCELED, -libc::ETIME);
            }
        }
    }

    fn cancel_parked_calls(&mut self, socket: u32) {
        let slot = &mut self.files[socket as usize];
        for call in slot.waits_to_read.take().into_iter().chain(slot.waits_to_write.take()) {
            self.complete(socket, call, -libc::ECANCELED, -libc::ECANCELED);
        }
    }

    fn cancel_all(&mut self) {
        for socket in self.first_socket_index..self.files.len() as u32 {
            self.cancel_parked_calls(socket);
        }
        self.pool.cancel_waiting_jobs(&mut self.completions);
        let wake = self.wake_entry.take();
        self.completions.extend(wake.map(|user_data| Cqe::new(user_data, -libc::ECANCELED)));
    }
}

/// Makes a call that [`EpollRing::push`] has taken, and that has not completed. EAGAIN: the call
/// has to wait for the socket.
fn try_call(fd: RawFd, call: SocketCall) -> Result<i32, Errno> {
    match call {
        SocketCall::Recv { into, .. } => {
            // SAFETY: `into` is writable, and nothing else accesses it (`EpollRing::push`).
            let received = unsafe { libc::recv(fd, into.cast(), into.len(), 0) };
            Errno::result(received).map(|bytes| bytes as i32)
        }
        SocketCall::Send { message } => {
            // SAFETY: `message` and all that it points to are readable (`EpollRing::push`).
            let sent = unsafe { libc::sendmsg(fd, message, libc::MSG_NOSIGNAL) };
            Errno::result(sent).map(|bytes| bytes as i32)
        }
        SocketCall::Poll => {
            // SAFETY: the caller of `Ring::set_fixed_file` keeps the descriptor open.
            let socket = unsafe { BorrowedFd::borrow_raw(fd) };
            match poll(&mut [PollFd::new(socket, PollFlags::POLLIN)], PollTimeout::ZERO) {
                // A signal interrupts only a poll that has found nothing.
                Ok(0) | Err(Errno::EINTR) => Err(Errno::EAGAIN),
                result => result,
            }
        }
        SocketCall::Connect { address } => {
            // SAFETY: `address` is readable (`EpollRing::push`).
            let address = unsafe { &*address };
            // A repeated connect starts no new attempt. It says how the first one stands.
            match nix::sys::socket::connect(fd, address) {
                Ok(()) | Err(Errno::EISCONN) => Ok(0),
                Err(Errno::EINPROGRESS | Errno::EALREADY) => Err(Errno::EAGAIN),
                // Here EAGAIN is a lack of resources, and no edge would follow.
                Err(Errno::EAGAIN) => Err(Errno::EADDRNOTAVAIL),
                Err(errno) => Err(errno),
            }
        }
    }
}
