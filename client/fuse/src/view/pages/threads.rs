//! The threads that may be in the middle of a step which the kernel doesn't report.
//!
//! A thread takes a reply's size only when it runs again. A reader takes a page first, and the size
//! next. Either may wait for a processor meanwhile, for any length of time. Three things show that
//! a thread is past such a step: its next request, the end of its open, and a look into /proc.

use super::events::{Action, CallId, Caller, ThreadState};
use ebb_client::FileHandle;
use std::mem::discriminant;
use std::ops::Range;
use std::time::{Duration, Instant};

/// How long the mount waits for a thread that it can't see, or doesn't know.
pub(super) const UNSEEN_THREAD_DELAY: Duration = Duration::from_millis(30);
/// The same if the thread's open has sent a further request. Only several threads that share the
/// open need this wait.
const SHARED_OPEN_DELAY: Duration = Duration::from_millis(1);
/// For this long, a thread that sleeps may still be in its read or write.
const CALL_TIME_MAX: Duration = Duration::from_secs(1);
/// Maximum number of threads that are remembered for one node. Further ones count as unseen.
const THREADS_PER_NODE_MAX: usize = 256;

/// The step that a thread may be at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// It has the file's last page, and is about to take the size. The value is the number of reads
    /// that it has finished before, if that is known.
    Reading(Option<u64>),
    /// Its stat has brought a new size, and it is about to clear the last page from there on.
    Clearing,
    /// It is about to finish a write, which changes the attributes and may raise the size.
    Writing,
    /// The same for a direct write between these offsets. Newer kernels first drop its pages, so it
    /// may wait for a read.
    WritingDirectly(u64, u64),
    /// It is about to take the attributes from a chmod or the like, whose size may be lower.
    Setting,
    /// It is about to take the size from its truncate. The kernel's size is then at most this.
    Truncating(u64),
    /// The same, for a short read. A change of the attributes before that would prevent it.
    TakingShortRead(u64),
}

impl Step {
    pub(super) fn is_change(self) -> bool {
        !self.is_reading() && self != Self::Clearing
    }

    pub(super) fn is_reading(self) -> bool {
        matches!(self, Self::Reading(_))
    }

    pub(super) fn may_lower_size(self) -> bool {
        matches!(self, Self::Setting | Self::Clearing) || self.size_max().is_some()
    }

    pub(super) fn is_truncate(self) -> bool {
        matches!(self, Self::Truncating(_))
    }

    pub(super) fn is_direct_write(self) -> bool {
        matches!(self, Self::WritingDirectly(..))
    }

    /// Whether the thread will drop any of these pages, and so waits for their locks.
    fn drops(self, pages: &Range<u64>) -> bool {
        matches!(self, Self::WritingDirectly(start, end) if start < pages.end && pages.start < end)
    }

    pub(super) fn is_short_read(self) -> bool {
        matches!(self, Self::TakingShortRead(_))
    }

    pub(super) fn size_max(self) -> Option<u64> {
        match self {
            Self::Truncating(size) | Self::TakingShortRead(size) => Some(size),
            _ => None,
        }
    }

    /// Takes into account a later reply, which may raise the size again.
    pub(super) fn raise_size_max(&mut self, to: u64) {
        if let Self::Truncating(size) | Self::TakingShortRead(size) = self {
            *size = to.max(*size);
        }
    }
}

#[derive(Debug)]
struct Thread {
    /// The call that has led to the step.
    id: CallId,
    caller: Caller,
    step: Step,
    since: Instant,
    /// When the wait for it began.
    awaited_since: Option<Instant>,
    has_open_gone_on: bool,
    /// Whether it may wait for a page before its step. Nothing may wait for it then.
    is_blocked: bool,
    /// Whether it waits for a read's page, and is looked at again when a read ends.
    awaits_read: bool,
    /// The last of the reads for whose pages an unseen thread may wait.
    last_blocking_read: Option<CallId>,
}

impl Thread {
    /// When the wait for an unseen thread ends. A reader may have taken its page just before the
    /// wait began.
    fn deadline(&self) -> Option<Instant> {
        let awaited_since = self.awaited_since.filter(|_| self.caller.thread.is_none())?;
        Some(match self.step {
            Step::Reading(_) if self.has_open_gone_on => awaited_since + SHARED_OPEN_DELAY,
            Step::Reading(_) => awaited_since + UNSEEN_THREAD_DELAY,
            _ => self.since + UNSEEN_THREAD_DELAY,
        })
    }
}

/// The threads of one node. Each method that forgets some returns the largest size that the kernel
/// may have after their steps, or `u64::MAX`.
#[derive(Debug, Default)]
pub(super) struct Threads(Vec<Thread>);

impl Threads {
    pub(super) fn add(&mut self, id: CallId, mut caller: Caller, step: Step, now: Instant) {
        if self.0.len() >= THREADS_PER_NODE_MAX {
            caller = Caller::default();
        }
        self.0.retain(|t| {
            let is_same = t.caller == caller && discriminant(&t.step) == discriminant(&step);
            !is_same || t.id > id || t.awaited_since.is_some()
        });
        let (awaited_since, has_open_gone_on, is_blocked) = (None, false, false);
        self.0.push(Thread {
            id,
            caller,
            step,
            since: now,
            awaited_since,
            has_open_gone_on,
            is_blocked,
            awaits_read: false,
            last_blocking_read: None,
        });
    }

    pub(super) fn steps(&self) -> impl Iterator<Item = (Caller, Step)> {
        self.0.iter().map(|thread| (thread.caller, thread.step))
    }

    pub(super) fn raise_size_max(&mut self, to: u64) {
        self.0.iter_mut().for_each(|thread| thread.step.raise_size_max(to));
    }

    pub(super) fn has_blocked_writer(&self) -> bool {
        self.0.iter().any(|thread| thread.is_blocked)
    }

    /// Records that the read `id` has locked the pages of `range`. It may repeat a read that has
    /// blocked a writer, so the next wait looks at that writer again. While a job `is_dropping` the
    /// pages of that read, this one may have locked them before the writer.
    pub(super) fn record_locked_pages(
        &mut self,
        id: CallId,
        range: &Range<u64>,
        is_dropping: bool,
        now: Instant,
    ) {
        for thread in &mut self.0 {
            let was_blocked = std::mem::take(&mut thread.is_blocked);
            if was_blocked {
                thread.since = now;
            }
            if thread.caller.thread.is_none()
                && thread.step.drops(range)
                && (is_dropping || !was_blocked)
                && now < thread.since + UNSEEN_THREAD_DELAY
            {
                thread.last_blocking_read = Some(id);
            }
        }
    }

    pub(super) fn record_end_of_read(&mut self) {
        for thread in self.0.iter_mut().filter(|thread| thread.awaits_read) {
            (thread.awaited_since, thread.awaits_read) = (None, false);
        }
    }

    /// Begins to wait for the threads whose step `is_awaited` chooses. `false`: there is none.
    pub(super) fn watch(
        &mut self,
        is_awaited: impl Fn(Step) -> bool,
        now: Instant,
        actions: &mut Vec<Action>,
    ) -> bool {
        let is_awaited = |thread: &Thread| is_awaited(thread.step) && !thread.is_blocked;
        for t in self.0.iter_mut().filter(|t| is_awaited(t) && t.awaited_since.is_none()) {
            t.awaited_since = Some(now);
            let earlier_read_count = if let Step::Reading(count) = t.step { count } else { None };
            let watch = |thread| Action::WatchThread { id: t.id, thread, earlier_read_count };
            actions.extend(t.caller.thread.map(watch));
        }
        self.0.iter().any(is_awaited)
    }

    pub(super) fn is_reader_awaited(&self) -> bool {
        self.0.iter().any(|thread| thread.step.is_reading() && thread.awaited_since.is_some())
    }

    /// When the next wait for an unseen thread ends.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.0.iter().filter_map(Thread::deadline).min()
    }

    fn forget(&mut self, is_past: impl Fn(&Thread) -> bool) -> u64 {
        let past = self.0.extract_if(.., |thread| is_past(thread));
        past.filter_map(|thread| thread.step.size_max()).min().unwrap_or(u64::MAX)
    }

    /// `reads` are those that have no reply yet, with their pages.
    pub(super) fn expire(&mut self, reads: &[(CallId, Range<u64>)], now: Instant) -> u64 {
        let is_due = |thread: &Thread| thread.deadline().is_some_and(|end| end <= now);
        for thread in self.0.iter_mut().filter(|thread| is_due(thread)) {
            let last = thread.last_blocking_read;
            if reads.iter().any(|(id, range)| Some(*id) <= last && thread.step.drops(range)) {
                (thread.awaited_since, thread.is_blocked) = (None, true);
            }
        }
        self.forget(is_due)
    }

    /// Records that `caller` has begun a further system call. A write has locked the file, so
    /// earlier writes have ended.
    pub(super) fn record_next_call(&mut self, caller: Caller, is_write: bool) -> u64 {
        for thread in self.0.iter_mut().filter(|t| t.caller == caller && caller.handle.is_some()) {
            thread.has_open_gone_on = true;
        }
        self.forget(|thread| {
            caller.thread.is_some() && thread.caller.thread == caller.thread
                || is_write && matches!(thread.step, Step::Writing | Step::WritingDirectly(..))
        })
    }

    pub(super) fn record_close(&mut self, handle: FileHandle) -> u64 {
        self.forget(|thread| thread.caller.handle == Some(handle))
    }

    /// Ends the wait for the thread of the call `id`. A reader that sleeps may wait for the new
    /// last page, so the next growth must look at it again.
    pub(super) fn record_run(
        &mut self,
        id: CallId,
        state: ThreadState,
        are_reads_running: bool,
        now: Instant,
    ) -> u64 {
        let is_awaited = |thread: &Thread| {
            thread.id == id && thread.awaited_since.is_some() && !thread.awaits_read
        };
        for thread in self.0.iter_mut().filter(|thread| is_awaited(thread)) {
            let may_be_in_call = are_reads_running || now < thread.since + CALL_TIME_MAX;
            match (thread.step, state) {
                (Step::Reading(_), ThreadState::Asleep | ThreadState::Blocked)
                    if may_be_in_call =>
                {
                    thread.awaited_since = None;
                }
                (Step::WritingDirectly(..), ThreadState::Blocked)
                    if now < thread.since + CALL_TIME_MAX =>
                {
                    (thread.awaited_since, thread.is_blocked) = (None, true);
                }
                (Step::Clearing, ThreadState::Blocked)
                    if are_reads_running && now < thread.since + CALL_TIME_MAX =>
                {
                    thread.awaits_read = true;
                }
                _ => {}
            }
        }
        self.forget(is_awaited)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unseen_writer_is_blocked_for_as_long_as_a_read_has_its_page() {
        let (mut threads, mut now) = (Threads::default(), Instant::now());
        threads.add(1, Caller::default(), Step::WritingDirectly(100, 200), now);
        let mut reads = Vec::new();
        // The second read has other pages, and makes the next wait look at the writer again.
        for (id, pages) in [(2, 0..4096), (3, 4096..8192)] {
            threads.record_locked_pages(id, &pages, false, now);
            reads.push((id, pages));
            assert!(threads.watch(Step::is_change, now, &mut Vec::new()));
            now += UNSEEN_THREAD_DELAY;
            threads.expire(&reads, now);
            assert!(threads.has_blocked_writer(), "after read {id}");
        }
    }
}
