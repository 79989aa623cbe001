//! The reactor's event loop, its handling of completions, and its shutdown, which waits for all
//! operations to end.
//!
//! One turn of the event loop starts the queued sends and puts every waiting operation into the
//! submission queue. Then it calls `io_uring_enter` once, to submit, and to sleep if nothing is
//! ready. At last it takes all completions and returns them as events. If sends are queued, an
//! extra `io_uring_enter` first submits durable writes and large reads, so that these don't wait
//! for the sends. Completions are handled in a flat loop, without callbacks into the caller.
//!
//! The comments here use io_uring's words. The other backend has the same steps (`ring.rs`).

use std::collections::VecDeque;
use std::marker::PhantomData;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use nix::errno::Errno;

use crate::accept::Listener;
use crate::arena::Arena;
use crate::config::ReactorConfig;
use crate::conn::Conn;
use crate::connect::{build_connect_entry, build_linked_timeout};
use crate::disk::DeviceFileSlot;
use crate::error::{EventLoopError, SetupError, SetupWarning};
use crate::event::{CloseReason, Event};
use crate::op::{self, CancelTarget, FixedFileTable, Op, PendingOp};
use crate::ring::{Cqe, EnterResult, Entry, LinkedTimeout, Ring};
use crate::send::build_send_entry;
use crate::setup;
use crate::slab::{Slab, SlabKey};
use crate::wake::Waker;

/// Maximum number of times that one operation is retried after EAGAIN or EINTR. After that, the
/// error is returned. Sends are retried without this limit.
const OP_RETRIES_MAX: u16 = 1000;
/// How long shutdown waits for the last completion before it aborts the process.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Counters since the reactor was built.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReactorStats {
    /// Number of iterations of the event loop, that is, of calls of
    /// [`Reactor::run_event_loop_turn`].
    pub event_loop_turn_count: u64,
    /// Operations submitted to the kernel, including continuations of short transfers.
    pub submitted_op_count: u64,
    /// Number of completions taken from the kernel.
    pub completion_count: u64,
    /// Number of times that a short read, write or receive was resubmitted for its remaining bytes.
    pub short_io_resubmit_count: u64,
    /// Number of times that an operation other than a send was retried after EAGAIN or EINTR.
    pub op_retry_count: u64,
    /// Number of times that the kernel refused further submissions until completions were taken.
    pub submit_ebusy_count: u64,
    /// Number of connections that were closed right after the accept, for example because the
    /// connection table was full.
    pub refused_conn_count: u64,
    /// Number of completions that belonged to no known operation. Anything above 0 means a bug.
    pub unknown_completion_count: u64,
    /// Time in which 16 device operations or more were in flight.
    pub disk_saturated_time: Duration,
}

/// The reactor of one core. It must stay on the thread that created it; the compiler checks this:
///
/// ```compile_fail
/// fn needs_send<T: Send>() {}
/// needs_send::<ebb_ring::Reactor>();
/// ```
pub struct Reactor {
    // This field must come first, so that it is dropped before the buffers that the kernel could
    // still use.
    pub(crate) ring: Ring,
    ops: Slab<PendingOp>,
    /// The operations that are not in io_uring's submission queue yet, oldest first.
    pub(crate) ops_to_submit: VecDeque<SlabKey>,
    pub(crate) files: Slab<DeviceFileSlot>,
    pub(crate) conns: Slab<Conn>,
    pub(crate) listeners: Slab<Listener>,
    pub(crate) has_paused_listeners: bool,
    pub(crate) conns_with_queued_sends: Vec<SlabKey>,
    /// Events that were not returned yet.
    pub(crate) ready_events: Vec<Event>,
    cqes: Vec<Cqe>,
    pub(crate) fixed_files: FixedFileTable,
    pub(crate) disk_ops_in_flight: u32,
    /// Since when 16 or more device operations have been in flight; `None` while there are fewer.
    pub(crate) disk_saturated_since: Option<Instant>,
    /// Whether a durable write or a large read waits to be submitted. If so, the next turn of the
    /// event loop submits that operation before it starts any network sends.
    pub(crate) has_urgent_disk_op: bool,
    /// Whether an operation on a tmpfs file has completed since the last turn of the event loop.
    /// Operations on tmpfs run as plain system calls, not through io_uring.
    pub(crate) has_unreported_tmpfs_completion: bool,
    /// Whether the last turn of the event loop returned early, without calling `io_uring_enter`, to
    /// report an operation on a tmpfs file.
    was_uring_enter_skipped: bool,
    pub(crate) is_stopping: bool,
    arena: Arena,
    waker: Waker,
    pub(crate) cfg: ReactorConfig,
    pub(crate) stats: ReactorStats,
    setup_warnings: Vec<SetupWarning>,
    /// The ring is bound to its thread (SINGLE_ISSUER, registered ring descriptor).
    _thread_bound: PhantomData<*const ()>,
}

impl Reactor {
    /// Creates a reactor on the calling thread, which must also be the one that uses it.
    pub fn new(cfg: ReactorConfig) -> Result<Reactor, SetupError> {
        Reactor::with_first_flag_candidate(cfg, 0)
    }

    fn with_first_flag_candidate(
        cfg: ReactorConfig,
        first_candidate_index: usize,
    ) -> Result<Reactor, SetupError> {
        let waker = Waker::new().map_err(|errno| SetupError::Os {
            what: "making the wake-up eventfd",
            source: errno.into(),
        })?;
        let built = setup::create_ring_and_arena(&cfg, &waker, first_candidate_index)?;
        let table = FixedFileTable {
            first_listener_index: cfg.device_files_max,
            first_conn_index: cfg.device_files_max + cfg.listeners_max,
        };
        let mut reactor = Reactor {
            ring: built.ring,
            ops: Slab::new(cfg.ops_in_flight_max()),
            ops_to_submit: VecDeque::with_capacity(cfg.submission_queue_entries as usize),
            files: Slab::new(cfg.device_files_max),
            conns: Slab::new(cfg.conns_max),
            listeners: Slab::new(cfg.listeners_max),
            has_paused_listeners: false,
            conns_with_queued_sends: Vec::new(),
            ready_events: Vec::new(),
            cqes: Vec::with_capacity(cfg.submission_queue_entries as usize * 4),
            fixed_files: table,
            disk_ops_in_flight: 0,
            disk_saturated_since: None,
            has_urgent_disk_op: false,
            has_unreported_tmpfs_completion: false,
            was_uring_enter_skipped: false,
            is_stopping: false,
            arena: built.arena,
            waker,
            cfg,
            stats: ReactorStats::default(),
            setup_warnings: built.warnings,
            _thread_bound: PhantomData,
        };
        let armed = reactor.start_op(Op::Wake { word: Box::new([0; 8]) });
        debug_assert!(armed.is_ok());
        Ok(reactor)
    }

    /// Features that are missing on this machine, so that the reactor is less efficient.
    pub fn setup_warnings(&self) -> &[SetupWarning] {
        &self.setup_warnings
    }

    /// Returns the arena from which the reactor's thread takes its I/O buffers.
    pub fn arena(&self) -> &Arena {
        &self.arena
    }

    /// Whether device I/O uses registered buffers.
    pub fn is_arena_registered(&self) -> bool {
        self.ring.has_registered_arena()
    }

    /// A handle that wakes this reactor from any thread.
    pub fn waker(&self) -> Waker {
        self.waker.clone()
    }

    /// Returns the reactor's counters.
    pub fn stats(&self) -> ReactorStats {
        let now = self.disk_saturated_since.map_or(Duration::ZERO, |since| since.elapsed());
        ReactorStats { disk_saturated_time: self.stats.disk_saturated_time + now, ..self.stats }
    }

    /// Device operations in flight or waiting to be submitted.
    pub fn disk_ops_in_flight(&self) -> u32 {
        self.disk_ops_in_flight
    }

    /// Connections alive, closing ones included.
    pub fn conn_count(&self) -> usize {
        self.conns.len()
    }

    /// Puts an operation into the slab and queues it for submission; `Err(op)` if the slab is full.
    pub(crate) fn start_op(&mut self, op: Op) -> Result<SlabKey, Op> {
        match self.ops.insert(PendingOp { op: Some(op), retry_count: 0 }) {
            Ok(key) => {
                self.ops_to_submit.push_back(key);
                Ok(key)
            }
            Err(PendingOp { op: Some(op), .. }) => Err(op),
            Err(_) => unreachable!("the operation was put in above"),
        }
    }

    /// Adds an operation to the table without queuing it, because it is submitted together with the
    /// operation that it is linked to.
    pub(crate) fn insert_linked_op(&mut self, op: Op) -> Option<SlabKey> {
        self.ops.insert(PendingOp { op: Some(op), retry_count: 0 }).ok()
    }

    /// Removes an operation that never reached the kernel.
    pub(crate) fn remove_unsubmitted_op(&mut self, key: SlabKey) {
        self.ops.remove(key);
    }

    pub(crate) fn clear_fixed_file(&mut self, index: u32) {
        // Clearing the fixed-file entry fails only for an index outside the table. Even then, the
        // old file only stays open until the next file replaces it.
        let cleared = self.ring.set_fixed_file(index, -1);
        debug_assert!(cleared.is_ok());
    }

    /// Runs one iteration (turn) of the event loop: submits the started operations, waits for a
    /// completion, and appends the new events to `events`.
    ///
    /// The wait lasts at most `timeout` (`None`: without limit; zero: no wait). There is no wait if
    /// `events` isn't empty or an event is ready. The call may return without an event: the caller
    /// then checks its deadlines and calls again.
    pub fn run_event_loop_turn(
        &mut self,
        timeout: Option<Duration>,
        events: &mut Vec<Event>,
    ) -> Result<(), EventLoopError> {
        self.stats.event_loop_turn_count += 1;
        // If an operation on a tmpfs file has just completed, return its event without calling
        // `io_uring_enter`. The caller can then queue its reply to the client, and one send carries
        // that reply together with the replies already queued. Never skip the system call twice in
        // a row, so that tmpfs operations can't starve the connections.
        self.was_uring_enter_skipped = std::mem::take(&mut self.has_unreported_tmpfs_completion)
            && !self.was_uring_enter_skipped;
        if self.was_uring_enter_skipped {
            self.has_urgent_disk_op = false;
            events.append(&mut self.ready_events);
            return Ok(());
        }
        let resume = self.resume_listeners();
        let timeout = match (timeout, resume) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        };
        if std::mem::take(&mut self.has_urgent_disk_op) && !self.conns_with_queued_sends.is_empty()
        {
            // Submit durable writes and large reads first, in a separate `io_uring_enter`, so that
            // the device doesn't wait for the network sends. Within one call, the kernel does the
            // work of all sends before it passes any I/O to the device.
            self.fill_submission_queue();
            if matches!(
                self.ring.enter(false, None).map_err(EventLoopError::Enter)?,
                EnterResult::Busy
            ) {
                self.stats.submit_ebusy_count += 1;
            }
        }
        self.start_queued_sends();
        self.submit_all()?;
        if self.waker.take_pending_wake() {
            self.ready_events.push(Event::Woken);
        }
        let idle = events.is_empty()
            && self.ready_events.is_empty()
            && self.cqes.is_empty()
            && self.ops_to_submit.is_empty()
            && timeout != Some(Duration::ZERO);
        // The order matters: `try_announce_sleep` announces the sleep and then checks once more for
        // a wake-up. Otherwise a wake-up sent just before the sleep could be lost.
        let sleep = idle && self.waker.try_announce_sleep();
        let entered = self.ring.enter(sleep, timeout);
        if sleep {
            self.waker.announce_awake();
        }
        match entered.map_err(EventLoopError::Enter)? {
            EnterResult::Done => {}
            EnterResult::Busy => self.stats.submit_ebusy_count += 1,
        }
        self.handle_completions();
        if self.waker.take_pending_wake() {
            self.ready_events.push(Event::Woken);
        }
        events.append(&mut self.ready_events);
        Ok(())
    }

    /// Submits the queued operations now, without waiting for the next turn of the event loop. Use
    /// this when a client waits for a device operation, but the calling thread has other work to do
    /// first.
    pub fn submit_now(&mut self) {
        self.has_urgent_disk_op = false;
        self.fill_submission_queue();
        if !matches!(self.ring.enter(false, None), Ok(EnterResult::Done)) {
            self.stats.submit_ebusy_count += 1;
        }
    }

    /// Moves the queued operations into io_uring's submission queue, and enters the kernel whenever
    /// that queue is full. The caller's next `io_uring_enter` submits the last of them.
    fn submit_all(&mut self) -> Result<(), EventLoopError> {
        loop {
            self.fill_submission_queue();
            if self.ops_to_submit.is_empty() {
                return Ok(());
            }
            match self.ring.enter(false, None).map_err(EventLoopError::Enter)? {
                EnterResult::Done => self.ring.reap_completions(&mut self.cqes),
                EnterResult::Busy => {
                    // The kernel accepts no more submissions until completions are taken. Leave the
                    // remaining operations queued: the caller takes the completions next.
                    self.stats.submit_ebusy_count += 1;
                    return Ok(());
                }
            }
        }
    }

    /// Moves queued operations into io_uring's submission queue until that queue is full.
    fn fill_submission_queue(&mut self) {
        while let Some(&key) = self.ops_to_submit.front() {
            let limit = self.linked_timeout_of(key);
            if self.must_cancel_unsubmitted_op(key) {
                self.ops_to_submit.pop_front();
                self.complete_op(key, -libc::ECANCELED);
                if let Some(limit) = limit {
                    self.complete_op(SlabKey::from_bits(limit.user_data), -libc::ECANCELED);
                }
                continue;
            }
            let entry = self.build_entry(key);
            // SAFETY: all memory that `entry` and `limit` point to stays valid until their
            // operations complete. That memory is on the heap or in the buffer arena, and has one
            // of two owners:
            //
            // - An operation in `self.ops` owns its buffers, iovecs, eventfd counter or timeout
            //   value.
            // - A connection owns the arguments of its sendmsg.
            //
            // Nothing touches, moves or frees the memory early. Safe code has no handle to it, a
            // connection, listener or file outlives its operations (`ops_in_flight`), and dropping
            // the reactor waits for all completions before it frees anything.
            if !unsafe { self.ring.push(key.to_bits(), entry, limit) } {
                return;
            }
            self.stats.submitted_op_count += 1 + u64::from(limit.is_some());
            self.ops_to_submit.pop_front();
        }
    }

    /// The operation that is linked to `key` as its time limit.
    fn linked_timeout_of(&self, key: SlabKey) -> Option<LinkedTimeout> {
        let op = |key| self.ops.get(key).and_then(|live| live.op.as_ref());
        let Op::Connect(connect) = op(key)? else { return None };
        let Op::ConnectTimeout(limit) = op(connect.timeout_op)? else { return None };
        Some(build_linked_timeout(connect.timeout_op, limit))
    }

    /// Whether an operation that isn't in the kernel yet must be cancelled instead of submitted.
    fn must_cancel_unsubmitted_op(&self, key: SlabKey) -> bool {
        let Some(op) = self.ops.get(key).and_then(|live| live.op.as_ref()) else { return true };
        match op {
            Op::Cancel(_) => false,
            _ if self.is_stopping => true,
            Op::Recv(r) => self.is_conn_closing(r.conn),
            Op::Send { conn } => self.is_conn_closing(*conn),
            Op::Connect(c) => self.is_conn_closing(c.conn),
            Op::ConnectTimeout(l) => self.is_conn_closing(l.conn),
            Op::Accept { listener } => self.is_listener_closing(*listener),
            Op::Read(_) | Op::Write(_) | Op::Sync { .. } | Op::Wake { .. } => false,
        }
    }

    pub(crate) fn build_entry(&mut self, key: SlabKey) -> Entry {
        let table = self.fixed_files;
        let op = self.ops.get_mut(key).and_then(|live| live.op.as_mut());
        match op {
            Some(Op::Read(r)) => op::build_read_entry(r, &self.arena, table),
            Some(Op::Write(w)) => op::build_write_entry(w, &self.arena, table),
            Some(Op::Sync { file, .. }) => op::build_sync_entry(*file, table),
            Some(Op::Recv(r)) => op::build_recv_entry(r, table),
            Some(Op::Send { conn: key }) => match self.conns.get_mut(*key) {
                Some(conn) => build_send_entry(*key, conn, table),
                // This can't happen: `must_cancel_unsubmitted_op` keeps a send on a missing
                // connection from being submitted.
                None => Entry::Nop,
            },
            Some(Op::Accept { listener }) => op::build_accept_entry(*listener, table),
            Some(Op::Connect(c)) => build_connect_entry(c, table),
            Some(Op::Wake { word }) => {
                Entry::Wake { eventfd: self.waker.eventfd().as_raw_fd(), word: &raw mut **word }
            }
            Some(Op::Cancel(target)) => op::build_cancel_entry(*target, table),
            // A timeout is never queued by itself.
            Some(Op::ConnectTimeout(_)) | None => Entry::Nop,
        }
    }

    fn handle_completions(&mut self) {
        self.ring.reap_completions(&mut self.cqes);
        let mut cqes = std::mem::take(&mut self.cqes);
        for cqe in cqes.drain(..) {
            self.stats.completion_count += 1;
            self.complete_op(SlabKey::from_bits(cqe.user_data), cqe.res);
        }
        self.cqes = cqes;
    }

    /// Handles the completion of an operation, which is then removed or submitted again.
    pub(crate) fn complete_op(&mut self, key: SlabKey, res: i32) {
        let stopping = self.is_stopping;
        let Some(live) = self.ops.get_mut(key) else {
            self.stats.unknown_completion_count += 1;
            debug_assert!(false, "completion of an operation that is not alive");
            return;
        };
        let retry = matches!(Errno::from_raw(-res), Errno::EAGAIN | Errno::EINTR)
            && !stopping
            && live.retry_count < OP_RETRIES_MAX;
        let simple = matches!(
            live.op,
            Some(Op::Read(_) | Op::Write(_) | Op::Sync { .. } | Op::Recv(_) | Op::Wake { .. })
        );
        if retry && simple {
            live.retry_count += 1;
            self.stats.op_retry_count += 1;
            self.ops_to_submit.push_back(key);
            return;
        }
        let Some(op) = live.op.take() else { return };
        let keep = match op {
            Op::Read(r) => self.on_read_completion(key, r, res),
            Op::Write(w) => self.on_write_completion(key, w, res),
            Op::Sync { file, token } => {
                self.on_sync_completion(key, file, token, res);
                None
            }
            Op::Recv(r) => self.on_recv_completion(key, r, res),
            Op::Send { conn } => {
                self.on_send_completion(conn, res);
                None
            }
            Op::Accept { listener } => self.on_accept_completion(key, listener, res),
            Op::Connect(c) => {
                self.on_connect_completion(&c, res);
                None
            }
            Op::ConnectTimeout(l) => {
                // Ignore the result of the linked timeout operation. If the timeout expired, the
                // connect operation completes too, and `on_connect_completion` reports ETIMEDOUT.
                self.on_conn_op_finished(l.conn);
                None
            }
            Op::Wake { word } if !stopping => {
                self.ops_to_submit.push_back(key);
                Some(Op::Wake { word })
            }
            Op::Wake { .. } => None,
            Op::Cancel(target) => {
                match target {
                    CancelTarget::Conn(conn) => self.on_conn_op_finished(conn),
                    CancelTarget::Listener(listener) => self.on_listener_op_finished(listener),
                    CancelTarget::All => {}
                }
                None
            }
        };
        match keep {
            Some(op) => {
                if let Some(live) = self.ops.get_mut(key) {
                    live.op = Some(op);
                }
            }
            None => {
                self.ops.remove(key);
            }
        }
    }

    /// Cancels everything, waits for the last completion, and appends the final events, which
    /// return all buffers. Aborts the process if the kernel needs more than five seconds.
    pub fn shutdown(mut self, events: &mut Vec<Event>) {
        self.cancel_and_drain();
        events.append(&mut self.ready_events);
    }

    fn cancel_and_drain(&mut self) {
        self.is_stopping = true;
        for key in self.conns.keys() {
            self.begin_close(key, CloseReason::Asked);
        }
        for key in self.listeners.keys() {
            self.close_listener(crate::ListenerId(key));
        }
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        let mut cancel_at = Instant::now();
        while self.ops.len() > 0 {
            let now = Instant::now();
            if now >= deadline {
                // Freeing memory that a device may still write to would corrupt it silently.
                eprintln!(
                    "ebb-ring: {} operations still in flight after {SHUTDOWN_TIMEOUT:?}; aborting",
                    self.ops.len()
                );
                std::process::abort();
            }
            if now >= cancel_at {
                // Repeat the cancel every 100 ms, because a cancel can miss an operation that is
                // changing its state.
                cancel_at = now + Duration::from_millis(100);
                let _ = self.start_op(Op::Cancel(CancelTarget::All));
            }
            // Ignore errors of `io_uring_enter` here: the loop keeps trying until the deadline.
            let _ = self.submit_all();
            if self.ops.len() == 0 {
                break;
            }
            let _ = self.ring.enter(true, Some(Duration::from_millis(20)));
            self.handle_completions();
        }
        debug_assert!(self.conns.len() == 0 && self.disk_ops_in_flight == 0);
    }
}

impl Drop for Reactor {
    fn drop(&mut self) {
        self.cancel_and_drain();
    }
}

impl std::fmt::Debug for Reactor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reactor")
            .field("ops", &self.ops.len())
            .field("conns", &self.conns.len())
            .field("stats", &self.stats)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Buf, CompletionToken};

    /// Older kernels have fewer flags; everything must work there, too.
    #[test]
    fn every_set_of_ring_flags_works() {
        for flag_set in 0..3 {
            let cfg =
                ReactorConfig { arena_bytes: 40 << 20, conns_max: 8, ..ReactorConfig::default() };
            let mut reactor = Reactor::with_first_flag_candidate(cfg, flag_set).unwrap();
            let lost = |w: &SetupWarning| matches!(w, SetupWarning::FewerFlags { .. });
            assert_eq!(reactor.setup_warnings().iter().any(lost), flag_set > 0);
            let (_, addr) = reactor.listen("127.0.0.1:0".parse().unwrap()).unwrap();
            let waker = reactor.waker();
            let client = std::thread::spawn(move || {
                use std::io::{Read, Write};
                let mut stream = std::net::TcpStream::connect(addr).unwrap();
                stream.write_all(b"ping").unwrap();
                let mut got = [0; 4];
                stream.read_exact(&mut got).unwrap();
                waker.wake();
                got
            });
            let (mut sent, mut woken) = (false, false);
            let mut events = Vec::new();
            while !(sent && woken) {
                let started = Instant::now();
                reactor.run_event_loop_turn(Some(Duration::from_secs(10)), &mut events).unwrap();
                assert!(started.elapsed() < Duration::from_secs(10), "rung {flag_set} hangs");
                for event in events.drain(..) {
                    match event {
                        Event::Accepted { conn, .. } => reactor
                            .recv_exact(conn, CompletionToken(0), Buf::unpooled(4), 0..4)
                            .unwrap(),
                        Event::Received { conn, buf, result, .. } => {
                            assert_eq!(result, Ok(4));
                            reactor.send(conn, CompletionToken(0), buf[..4].to_vec()).unwrap();
                        }
                        Event::Sent { result, .. } => {
                            assert_eq!(result, Ok(()));
                            sent = true;
                        }
                        Event::Woken => woken = true,
                        other => panic!("{other:?}"),
                    }
                }
            }
            assert_eq!(&client.join().unwrap(), b"ping");
            reactor.shutdown(&mut events);
        }
    }
}
