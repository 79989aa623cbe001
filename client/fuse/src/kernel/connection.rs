//! Tracks the FUSE requests that have no reply yet, and fails a request early if its calling thread
//! gets a signal (docs/change/PROTOCOL.md, R131).
//!
//! A caught signal fails no request, as on NFS: few programs expect EINTR from a call on a file,
//! and a trainer saves its checkpoint just when it has got SIGTERM. [`delay_before_eintr`] has the
//! exceptions.
//!
//! But the kernel's FUSE_INTERRUPT doesn't say which signal has come, and is sent only for the
//! first signal. So after an interrupt, the mount polls the thread's pending signals in /proc until
//! the request has its reply.

use crate::kernel::convert::{fopen_reply_flags, log_and_get_errno};
use crate::kernel::meter::{RequestKind, kind_and_name};
use crate::kernel::processes::read_thread_file;
use crate::kernel::usage::{FileLoad, FileUsage, UsedNode};
use crate::kernel::{Device, Operation, RESENT_BIT, Request};
use ebb_client::{ClientError, Syscall};
use ebb_rpc::Mutex;
use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// After the kernel has interrupted a request, the calling thread's pending signals are read from
/// /proc at this interval.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which the threads that wait in O_DIRECT reads and writes are checked for signals.
const DIRECT_IO_SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A caught SIGINT makes a system call fail after the call has run for this long. Otherwise Ctrl-C
/// couldn't end a Python program whose call hangs.
const EINTR_DELAY_FOR_SIGINT: Duration = Duration::from_secs(2);
/// A close(2) of a killed program fails only after this time. So the program's writes are usually
/// committed before its parent learns of the exit.
const EINTR_DELAY_FOR_KILLED_CLOSE: Duration = Duration::from_secs(1);
/// How long a system call may run before an unknown signal makes it fail. The signal is unknown if
/// the calling thread is in another PID namespace, such as a pod, where the mount can't read its
/// pending signals.
///
/// The signal may be a harmless one. So this time is long enough for a call to complete even if it
/// waits for a failover, or for the start of a data node.
const EINTR_DELAY_IF_SIGNALS_UNREADABLE: Duration = Duration::from_secs(20);
/// How long the mount waits for the outcome of a metadata change that was already under way when a
/// signal interrupted the system call. If the outcome is still unknown after this time, the system
/// call gets EIO.
const INTERRUPTED_SYSCALL_WAIT_MAX: Duration = Duration::from_millis(500);

/// The kind of system call behind a FUSE request. The kind decides which signals interrupt the
/// request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SyscallKind {
    /// A request that waits for a file lock, such as `F_SETLKW`. Any signal interrupts the wait at
    /// once. That is safe, because the kernel restarts the call after EINTR if the program wants
    /// that.
    Lock,
    Close,
    /// A read that fills the page cache. Only a fatal signal interrupts it, because a failure would
    /// give a program that maps the file a memory fault. The exception is a signal that the mount
    /// can't identify: see `EINTR_DELAY_IF_SIGNALS_UNREADABLE`.
    PageCacheRead,
    /// A read or write with O_DIRECT. If release 0.1.0 has made the mount, the kernel sends no FUSE
    /// interrupt for such a request, and the calling thread waits for the reply even after SIGKILL.
    /// So the mount itself polls the thread for signals. Such a mount can outlive any number of
    /// upgrades, and a server that takes it over can't tell who has made it.
    DirectIo,
    Other,
}

/// A request that has no reply yet.
#[derive(Clone, Debug)]
pub(crate) struct PendingRequest {
    syscall: Arc<Syscall>,
    pub(crate) caller_thread_id: u32,
    pub(crate) began_at: Instant,
    syscall_kind: SyscallKind,
    pub(crate) used_node: UsedNode,
    /// This and `name` are from [`kind_and_name`]. `None`: `ebb stats` doesn't show the wait.
    pub(crate) kind: Option<RequestKind>,
    pub(crate) name: Box<[u8]>,
    write_bytes: u32,
}

impl PendingRequest {
    pub(crate) fn waits_for_lock(&self) -> bool {
        self.syscall_kind == SyscallKind::Lock
    }
}

/// The open /dev/fuse of a mount, and the kernel's requests that have no reply yet, keyed by their
/// unique ids.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) device: Device,
    /// Whether the kernel writes back and drops the cached pages that a direct write covers.
    pub(crate) has_coherent_direct_io: AtomicBool,
    pending_requests_by_id: Mutex<HashMap<u64, PendingRequest>>,
    pub(crate) usage: FileUsage,
}

/// The obligation to answer one kernel request. If it is dropped without a reply, the request gets
/// EIO.
#[derive(Debug)]
pub(crate) struct Reply {
    connection: Arc<Connection>,
    unique: u64,
    pub(crate) syscall: Arc<Syscall>,
    /// From [`kind_and_name`].
    pub(crate) kind: Option<RequestKind>,
    /// The request's node, and its caller.
    pub(crate) used_node: UsedNode,
    is_sent: bool,
    /// The length of the reply's body. `None`: the reply is an error, or isn't sent yet.
    sent_bytes: Option<usize>,
}

impl Connection {
    pub(crate) fn new(device: Device) -> Arc<Self> {
        Arc::new(Self {
            device,
            has_coherent_direct_io: false.into(),
            pending_requests_by_id: Mutex::default(),
            usage: FileUsage::default(),
        })
    }

    /// Records a kernel request as unanswered, so that it can be interrupted. Returns the [`Reply`]
    /// with which to answer it.
    pub(crate) fn register_request(self: &Arc<Self>, request: &Request<'_>) -> Reply {
        let (unique, caller_thread_id) = (request.unique, request.caller_thread_id);
        let call = Syscall::new(unique & !RESENT_BIT, request.is_resent());
        let syscall_kind = match request.operation {
            Operation::Setlk { waits: true, .. } => SyscallKind::Lock,
            Operation::Flush(..) => SyscallKind::Close,
            Operation::Read(io) | Operation::Write(io, _)
                if io.open_flags & libc::O_DIRECT != 0 =>
            {
                SyscallKind::DirectIo
            }
            Operation::Read(io) if fopen_reply_flags(io.open_flags) == 0 => {
                SyscallKind::PageCacheRead
            }
            _ => SyscallKind::Other,
        };
        let used_node = UsedNode { node: request.fuse_node_id, uid: request.caller_uid_gid.uid };
        let (kind, name) = kind_and_name(&request.operation).unzip();
        // No program waits for a release, and the mount's own attributes show its stats.
        let is_shown = match request.operation {
            Operation::Release(_) => false,
            Operation::Getxattr { name, .. } => !name.starts_with(b"system.ebb."),
            _ => true,
        };
        self.usage.keep_name(used_node);
        let pending = PendingRequest {
            syscall: Arc::clone(&call),
            caller_thread_id,
            began_at: Instant::now(),
            syscall_kind,
            used_node,
            kind: kind.filter(|_| is_shown),
            name: name.unwrap_or_default().into(),
            write_bytes: match request.operation {
                Operation::Write(io, _) => io.size_bytes,
                _ => 0,
            },
        };
        self.pending_requests_by_id.lock().insert(unique, pending);
        Reply {
            connection: Arc::clone(self),
            unique,
            syscall: call,
            kind,
            used_node,
            is_sent: false,
            sent_bytes: None,
        }
    }

    /// Whether the request with the id `unique` has no reply yet.
    pub(crate) fn is_pending(&self, unique: u64) -> bool {
        self.pending_requests_by_id.lock().contains_key(&unique)
    }

    /// Whether each request without a reply, if there is any, has waited this long for a file lock.
    pub(crate) fn has_only_lock_waits_older_than(&self, age: Duration) -> bool {
        self.pending_requests_by_id
            .lock()
            .values()
            .all(|p| p.waits_for_lock() && p.began_at.elapsed() >= age)
    }

    /// The requests that have had no reply for this long, with their unique ids.
    pub(crate) fn requests_older_than(&self, age: Duration) -> Vec<(u64, PendingRequest)> {
        let (all, now) = (self.pending_requests_by_id.lock(), Instant::now());
        let old = all.iter().filter(|(_, p)| p.began_at + age <= now);
        old.map(|(unique, p)| (*unique, p.clone())).collect()
    }

    /// The unique id and the system call of each kernel request that has no reply yet.
    pub(crate) fn pending_syscalls_by_request_id(&self) -> Vec<(u64, Arc<Syscall>)> {
        self.pending_requests_by_id
            .lock()
            .iter()
            .map(|(unique, p)| (*unique, Arc::clone(&p.syscall)))
            .collect()
    }

    /// Interrupts an O_DIRECT read or write if its calling thread gets a signal. Runs as long as
    /// the connection exists. See [`SyscallKind::DirectIo`].
    pub(crate) async fn poll_signals_for_direct_io(connection: Weak<Self>) {
        loop {
            tokio::time::sleep(DIRECT_IO_SIGNAL_POLL_INTERVAL).await;
            let Some(own) = connection.upgrade() else { return };
            let waits = |p: &PendingRequest| {
                p.syscall_kind == SyscallKind::DirectIo
                    && p.began_at.elapsed() >= DIRECT_IO_SIGNAL_POLL_INTERVAL
            };
            let waiting: Vec<_> = own
                .pending_requests_by_id
                .lock()
                .iter()
                .filter(|(_, p)| waits(p))
                .map(|(n, p)| (*n, p.caller_thread_id))
                .collect();
            for (unique, thread) in waiting {
                let signals = pending_signals(thread);
                if signals.is_some() && delay_before_eintr(signals, SyscallKind::Other).is_some() {
                    own.pending_requests_by_id
                        .lock()
                        .entry(unique)
                        .and_modify(|p| p.syscall_kind = SyscallKind::Other);
                    own.handle_interrupt(unique).map(tokio::spawn);
                }
            }
        }
    }

    /// Handles the kernel's interrupt of the request with the id `unique`. Returns a future that
    /// watches the calling thread's signals, and fails the request if one of them should end the
    /// system call.
    ///
    /// Returns `None` if the request is unknown: either it was already answered, or another thread
    /// has not registered it yet.
    pub(crate) fn handle_interrupt(
        self: &Arc<Self>,
        unique: u64,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let PendingRequest {
            syscall: call, caller_thread_id: thread, began_at, syscall_kind, ..
        } = self.pending_requests_by_id.lock().get(&unique)?.clone();
        let (connection, call) = (Arc::clone(self), Arc::downgrade(&call));
        Some(async move {
            let is_pending = || connection.is_pending(unique);
            let mut is_ended = syscall_kind == SyscallKind::Lock;
            while !is_ended {
                tokio::time::sleep(SIGNAL_POLL_INTERVAL).await;
                if !is_pending() {
                    return;
                }
                is_ended = delay_before_eintr(pending_signals(thread), syscall_kind)
                    .is_some_and(|age| began_at.elapsed() >= age);
            }
            let Some(had_no_effect) = call.upgrade().map(|call| call.try_interrupt()) else {
                return;
            };
            if !had_no_effect {
                // The system call may already have changed something, so EINTR could be wrong. Wait
                // up to `INTERRUPTED_SYSCALL_WAIT_MAX` for the request's own reply, which says
                // whether the change was made or cancelled.
                //
                // A request for a file lock may wait longer. Any signal interrupts such a request,
                // but a harmless signal must not cause EIO. So keep waiting until a signal is
                // pending that would also end an ordinary system call.
                while is_pending() && {
                    tokio::time::sleep(INTERRUPTED_SYSCALL_WAIT_MAX).await;
                    syscall_kind == SyscallKind::Lock
                        && delay_before_eintr(pending_signals(thread), SyscallKind::Other)
                            .is_none_or(|age| began_at.elapsed() < age)
                } {}
            }
            let errno = if had_no_effect { libc::EINTR } else { libc::EIO };
            if is_pending() && connection.device.try_reply(unique, Err(errno)) && !had_no_effect {
                tracing::warn!(thread, "a signal has ended a call whose change may be made or not");
            }
        })
    }
}

/// A thread's pending signals that are not blocked, as masks: bit 0 is signal 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PendingSignals {
    caught: u64,
    /// Those that get their default action.
    uncaught: u64,
}

const fn signal_bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

/// The signals whose default action lets a process live.
const HARMLESS_SIGNALS: u64 = signal_bit(libc::SIGCHLD)
    | signal_bit(libc::SIGCONT)
    | signal_bit(libc::SIGURG)
    | signal_bit(libc::SIGWINCH)
    | signal_bit(libc::SIGSTOP)
    | signal_bit(libc::SIGTSTP)
    | signal_bit(libc::SIGTTIN)
    | signal_bit(libc::SIGTTOU);

/// `None` if the signals can't be read from /proc, as when the thread is in another PID namespace.
fn pending_signals(thread: u32) -> Option<PendingSignals> {
    let status = read_thread_file(thread, "status")?;
    let mask = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        u64::from_str_radix(line.trim(), 16).ok()
    };
    let pending = (mask("SigPnd:")? | mask("ShdPnd:")?) & !mask("SigBlk:")? & !mask("SigIgn:")?;
    let handled = mask("SigCgt:")?;
    Some(PendingSignals { caught: pending & handled, uncaught: pending & !handled })
}

/// Returns the grace period for a system call whose thread has the pending `signals`, or unknown
/// ones. Once the call has run for that long, it is interrupted. `None`: these signals never
/// interrupt the call.
fn delay_before_eintr(signals: Option<PendingSignals>, kind: SyscallKind) -> Option<Duration> {
    let Some(signals) = signals else { return Some(EINTR_DELAY_IF_SIGNALS_UNREADABLE) };
    let is_fatal = signals.uncaught & !HARMLESS_SIGNALS != 0;
    match kind {
        SyscallKind::Close if is_fatal => Some(EINTR_DELAY_FOR_KILLED_CLOSE),
        _ if is_fatal => Some(Duration::ZERO),
        SyscallKind::PageCacheRead => None,
        _ => (signals.caught & signal_bit(libc::SIGINT) != 0).then_some(EINTR_DELAY_FOR_SIGINT),
    }
}

impl Reply {
    /// Sends the reply. `false`: the kernel doesn't wait for it any more.
    pub(crate) fn try_send(&mut self, result: Result<&[u8], i32>) -> bool {
        (self.is_sent, self.sent_bytes) = (true, result.ok().map(<[u8]>::len));
        self.connection.device.try_reply(self.unique, result)
    }

    /// Records that this reply gives its caller `node` under `name`, in the request's directory.
    pub(crate) fn record_name(&self, node: u64, name: &[u8]) {
        if !matches!(name, b"." | b"..") {
            let named = UsedNode { node, ..self.used_node };
            self.connection.usage.record_name(named, self.used_node.node, name);
        }
    }

    pub(crate) fn try_send_ok(mut self, body: &[u8]) -> bool {
        self.try_send(Ok(body))
    }

    pub(crate) fn send_errno(mut self, errno: i32) {
        self.try_send(Err(errno));
    }

    /// Replies with the errno of `e`, and logs the error. `request_name` names the request in the
    /// log.
    pub(crate) fn log_and_send_error(self, request_name: &str, e: &ClientError) {
        self.send_errno(log_and_get_errno(request_name, e));
    }

    /// Sends `result` to the kernel as the reply to the FUSE request: the bytes on success, or else
    /// the errno. An error is also logged, with `request_name` as the request's name.
    pub(crate) fn send_result(
        self,
        request_name: &str,
        result: ebb_client::Result<impl std::ops::Deref<Target = [u8]>>,
    ) {
        match result {
            Ok(body) => drop(self.try_send_ok(&body)),
            Err(e) => self.log_and_send_error(request_name, &e),
        }
    }

    /// Replies to a FUSE request that returns no data: with an empty reply on success, or else with
    /// the errno. An error is also logged, with `request_name` as the request's name.
    pub(crate) fn send_empty_result(self, request_name: &str, result: ebb_client::Result<()>) {
        self.send_result(request_name, result.map(|()| Vec::new()));
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if !self.is_sent {
            self.try_send(Err(libc::EIO));
        }
        let request = self.connection.pending_requests_by_id.lock().remove(&self.unique);
        let Some(request) = request.filter(|request| request.kind.is_some()) else { return };
        let (read, written) = match (request.kind, self.sent_bytes) {
            (Some(RequestKind::Read), Some(bytes)) => (bytes as u64, 0),
            (_, Some(_)) => (0, request.write_bytes.into()),
            (_, None) => (0, 0),
        };
        let load = FileLoad::of_call([request.began_at, Instant::now()], read, written);
        self.connection.usage.add_load(self.used_node, load);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fatal_signal_and_sigint_end_a_call() {
        let caught = |n| Some(PendingSignals { caught: signal_bit(n), uncaught: 0 });
        let uncaught = |n| Some(PendingSignals { caught: 0, uncaught: signal_bit(n) });
        for kind in [SyscallKind::Other, SyscallKind::Close, SyscallKind::PageCacheRead] {
            let ends =
                Vec::from_iter((1..=64).filter(|n| delay_before_eintr(caught(*n), kind).is_some()));
            let expected = (kind != SyscallKind::PageCacheRead).then_some(libc::SIGINT);
            assert_eq!(ends, expected.as_slice(), "{kind:?}");
        }
        for signal in [libc::SIGCHLD, libc::SIGURG, libc::SIGWINCH, libc::SIGTSTP] {
            assert_eq!(delay_before_eintr(uncaught(signal), SyscallKind::Other), None);
        }
        // The kernel doesn't show a signal that dumps core as SIGKILL.
        for signal in [libc::SIGKILL, libc::SIGQUIT, libc::SIGABRT] {
            let delay = delay_before_eintr(uncaught(signal), SyscallKind::PageCacheRead);
            assert_eq!(delay, Some(Duration::ZERO));
        }
        let own = pending_signals(nix::unistd::gettid().as_raw() as u32);
        assert_eq!(own, Some(PendingSignals::default()));
        assert_eq!(pending_signals(0), None);
    }
}
