//! Answers the reads that end below the kernel's size, as they do beside a truncate.
//!
//! The kernel fills such a *short read* with zeros, and takes its end as the new size. But it
//! doesn't if its attributes have changed since it began the read, and programs then get the zeros.
//! Each reply to a write changes them, and so does each notification. So a short read is answered
//! only if it is *trusted*: it has certainly begun after the last change, and further changes are
//! held until the kernel has the size.
//!
//! Any other short read is refused. No program gets the error of a readahead: the kernel asks
//! again, and that read is trusted. But a page that is in the cache without bytes gets no
//! readahead. So a drop waits for the refused read's pages, and removes them after the reply.

use super::events::{Action, Ask, CallId, CallKind, Caller, Job, Verdict};
use super::threads::Step;
use super::{Call, Pages, Stage};
use std::ops::Range;
use std::time::{Duration, Instant};

/// How long changes are held for a short read that the kernel is expected to send.
const EXPECTED_READ_WAIT: Duration = Duration::from_millis(100);
/// A short read is refused after this long. The truncate for which it waits may wait for a model's
/// preload, which may wait for the read's page.
const SHORT_READ_WAIT_MAX: Duration = Duration::from_secs(2);
/// Maximum number of a node's refused reads that are remembered.
const REFUSED_READS_PER_NODE_MAX: usize = 64;

/// Whose reads have begun after the last change, once a drop has waited for all earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Readers {
    #[default]
    Nobody,
    /// Only this thread has changed the attributes since, last before the call after this one.
    Thread(u32, CallId),
    All,
}

/// What shows that a read has begun after the last change of the attributes.
#[derive(Debug, Default)]
pub(super) struct Trust {
    readers: Readers,
    is_drop_done: bool,
    /// `readers` holds only for reads that end here or later.
    end_min: u64,
    /// The refused reads. Their pages were locked, so a further read of these has begun later.
    refused: Vec<Range<u64>>,
    /// The largest size in a reply since the last notification. The kernel may take that size at
    /// any time, and then ignore a read, which does no harm if the read reaches this far.
    sent_size_max: u64,
    /// Whether an [`Action::DropAttrs`] runs, after which the kernel ignores all earlier replies.
    pub(super) is_being_renewed: bool,
    /// Until when changes are held for a short read that is about to come.
    expects_read_until: Option<Instant>,
    /// The file's size, if it is known to be below the kernel's.
    pub(super) real_size: Option<u64>,
}

impl Trust {
    /// Records a change at an unknown time.
    pub(super) fn end(&mut self) {
        self.readers = Readers::Nobody;
        self.refused.clear();
    }

    /// Records that `caller` changes the attributes before it sends a call after `last_call`.
    pub(super) fn record_change(&mut self, caller: Caller, last_call: CallId) {
        self.refused.clear();
        self.readers = match (self.readers, caller.thread) {
            (Readers::All, Some(thread)) => Readers::Thread(thread, last_call),
            (Readers::Thread(one, _), Some(thread)) if one == thread => {
                Readers::Thread(thread, last_call)
            }
            _ => Readers::Nobody,
        };
    }

    pub(super) fn record_size(&mut self, size: u64) {
        self.sent_size_max = self.sent_size_max.max(size);
    }

    /// A store changes the attributes only if it raises the size.
    pub(super) fn record_store(&mut self, size: u64) {
        self.end_min = self.end_min.max(size);
        self.refused.clear();
    }

    /// The trust that a drop of `range` brings. `steps` are those that threads may still be at.
    pub(super) fn after_start_of_drop(
        &self,
        range: &Range<u64>,
        steps: impl Iterator<Item = (Caller, Step)>,
        last_call: CallId,
    ) -> Self {
        let mut trust = Self {
            readers: if range.end == u64::MAX { Readers::All } else { Readers::Nobody },
            end_min: range.start,
            is_being_renewed: self.is_being_renewed,
            real_size: self.real_size,
            ..Self::default()
        };
        for (caller, _) in steps.filter(|(_, step)| step.is_change()) {
            trust.record_change(caller, last_call);
        }
        trust
    }

    pub(super) fn record_end_of_drop(&mut self) {
        self.is_drop_done = true;
    }

    fn expect_short_read(&mut self, now: Instant) {
        self.expects_read_until.get_or_insert(now + EXPECTED_READ_WAIT);
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.expects_read_until.take_if(|until| *until <= now);
    }

    fn was_refused(&self, range: &Range<u64>) -> bool {
        self.refused.iter().any(|other| other.start < range.end && range.start < other.end)
    }

    /// Whether the kernel's size is at most the read's end after the reply.
    fn covers(&self, read: &ReadyRead) -> bool {
        let is_later = match self.readers {
            Readers::Nobody => false,
            Readers::Thread(thread, last) => read.caller.thread == Some(thread) && read.id > last,
            Readers::All => true,
        };
        read.end >= self.sent_size_max
            && (is_later && self.is_drop_done && read.end >= self.end_min
                || self.was_refused(&read.range))
    }
}

/// A read whose bytes are there.
struct ReadyRead {
    id: CallId,
    caller: Caller,
    range: Range<u64>,
    end: u64,
    may_fail: bool,
    may_block_job: bool,
    deadline: Instant,
}

impl ReadyRead {
    fn of(&Call { id, caller, ref kind, ref stage, may_block_job, .. }: &Call) -> Option<Self> {
        let (CallKind::Read(range), &Stage::Asking(Ask::Read { end, may_fail }, since)) =
            (kind, stage)
        else {
            return None;
        };
        let (range, deadline) = (range.clone(), since + SHORT_READ_WAIT_MAX);
        Some(Self { id, caller, range, end, may_fail, may_block_job, deadline })
    }
}

impl Pages {
    /// Whether a read of `range` that ends at `end` would give programs zeros.
    fn is_short(&self, range: &Range<u64>, end: u64) -> bool {
        end < range.end.min(self.size_max)
    }

    /// Whether the file ends before the offset `end`, as far as the kernel or the mount knows.
    pub(crate) fn may_end_before(&self, end: u64) -> bool {
        self.size < end || self.trust.real_size.is_some_and(|size| size < end)
    }

    /// Whether a running write will raise the size over this read's zeros. The write has put its
    /// bytes into a page that was dropped since.
    fn is_behind_write(&self, range: &Range<u64>, end: u64) -> bool {
        let is_beyond = |call: &Call| matches!(call.kind, CallKind::CachedWrite(to) if to > end);
        end < range.end && self.calls.iter().any(|call| is_beyond(call) && call.step.is_none())
    }

    /// Asks to answer the read `id` of `range`, if nothing can speak against that. Returns whether
    /// it has asked.
    pub(crate) fn try_answer_read(
        &mut self,
        id: CallId,
        range: Range<u64>,
        end: u64,
        now: Instant,
    ) -> bool {
        self.learn_inherited_size(range.clone(), end);
        let is_plain = self.growth.is_none()
            && !self.is_short(&range, end)
            && !self.is_behind_write(&range, end);
        let verdict = is_plain.then(|| self.ask(id, Ask::Read { end, may_fail: false }, now));
        debug_assert!(!is_plain || verdict == Some(Some(Verdict::Go)), "R256: {self:?}");
        is_plain
    }

    /// Whether a reply or a notification would keep the kernel from taking a short read's size.
    pub(super) fn are_changes_held(&self) -> bool {
        let is_next = |read: ReadyRead| {
            self.is_short(&read.range, read.end) && !self.must_wait_for_growth(&read)
        };
        self.is_short_read_under_way() || self.calls.iter().filter_map(ReadyRead::of).any(is_next)
    }

    /// Whether the kernel is about to send a trusted read, or to take its size. It has no cached
    /// attributes then.
    pub(crate) fn is_short_read_under_way(&self) -> bool {
        self.is_short_read_expected() || self.has_step(Step::is_short_read)
    }

    /// Holds changes for a short read that may come. If none does, later appends mustn't wait.
    pub(super) fn expect_short_read_once(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.has_awaited_short_read, true) {
            self.trust.expect_short_read(now);
        }
    }

    pub(super) fn is_short_read_expected(&self) -> bool {
        self.trust.expects_read_until.is_some()
    }

    pub(super) fn read_deadlines(&self) -> impl Iterator<Item = Instant> {
        let reads = self.calls.iter().filter_map(ReadyRead::of).map(|read| read.deadline);
        reads.chain(self.trust.expects_read_until)
    }

    /// Notices another client's truncate, if the file's `size` is below the kernel's.
    pub(crate) fn compare_size(&mut self, size: u64) {
        if size < self.size_max && !self.is_truncating() && !self.has_recent_truncate() {
            (self.is_changing, self.trust.real_size) = (true, Some(size));
        }
    }

    /// The kernel asks for no page beyond its size.
    pub(super) fn learn_inherited_size(&mut self, range: Range<u64>, end: u64) {
        let last_page = range.end.saturating_sub(self.page_bytes);
        if self.is_size_inherited && end <= last_page {
            self.size_max = self.size_max.max(last_page + 1);
        }
    }

    /// A write of a part of a page leaves that page without bytes, and its read may be short. So a
    /// drop must wait for the page, and remove it right after the reply to the write at `at`.
    /// A page that was `refilled` may lack the write's bytes, so it is dropped, too.
    pub(super) fn must_await_drop_of_written_page(
        &mut self,
        at: usize,
        written: Range<u64>,
        now: Instant,
    ) -> bool {
        if self.calls[at].has_started_drop {
            self.watch_job();
            return self.job.as_ref().is_some_and(|job| !job.has_waited);
        }
        let last_page = self.trust.real_size.map(|size| size / self.page_bytes * self.page_bytes);
        let last_page = last_page.filter(|start| written.end > *start && self.has_readers());
        let is_refilled =
            self.refilled.as_ref().is_some_and(|r| r.start < written.end && written.start < r.end);
        let (pages, delay) = match last_page {
            Some(start) if is_refilled => (start.min(written.start)..u64::MAX, Duration::ZERO),
            Some(start) => (start..u64::MAX, EXPECTED_READ_WAIT),
            None if is_refilled => (written, Duration::ZERO),
            None => return false,
        };
        if self.job.is_some() || self.growth.is_some() || self.are_changes_held() {
            // These may wait for the write. The writer's own read is trusted until the drop.
            self.queue_drop(pages, now + delay);
            return false;
        }
        self.start_job(Job::DropPages(pages));
        self.watch_job();
        self.calls[at].has_started_drop = true;
        true
    }

    fn must_wait_for_growth(&self, read: &ReadyRead) -> bool {
        self.is_behind_growth(read.id, &read.range)
            && !read.may_block_job
            && !self.trust.was_refused(&read.range)
    }

    /// Decides the reads. Returns whether there was any to decide.
    pub(super) fn decide_reads(&mut self, now: Instant) -> bool {
        self.threads.watch(Step::is_short_read, now, &mut self.actions);
        let mut has_decided = false;
        for at in 0..self.calls.len() {
            if let Some(read) = ReadyRead::of(&self.calls[at])
                && let Some(verdict) = self.decide_read(at, &read, now)
            {
                if verdict == Verdict::Go && read.end < read.range.end {
                    self.record_zeros(read.id, read.end);
                }
                if self.is_changing || read.end < read.range.end {
                    self.record_reader(at, None, now);
                }
                self.release(at, verdict);
                has_decided = true;
            }
        }
        has_decided
    }

    fn decide_read(&mut self, at: usize, read: &ReadyRead, now: Instant) -> Option<Verdict> {
        if self.must_wait_for_growth(read) {
            self.watch_job();
            return None;
        } else if !self.is_short(&read.range, read.end) {
            return (!self.is_behind_write(&read.range, read.end)).then_some(Verdict::Go);
        } else if self.calls[at].size_max <= read.end {
            // The file may have been extended after the fetch.
            self.calls[at].size_max = self.size_max;
            return Some(Verdict::FetchAgain);
        }
        let is_calm = self.is_calm_for(read, now);
        if !is_calm && now < read.deadline {
            return None;
        } else if is_calm && self.trust.covers(read) {
            self.calls[at].step = Some(Step::TakingShortRead(read.end));
            self.trust.record_size(read.end);
            (self.trust.expects_read_until, self.is_size_inherited) = (None, false);
            return Some(Verdict::Go);
        }
        (self.is_changing, self.trust.real_size) = (true, Some(read.end));
        if is_calm && read.may_fail {
            return self.refuse_after_notification(read, now);
        }
        self.trust.end();
        self.queue_drop(read.range.start..u64::MAX, now);
        if read.may_fail {
            return Some(Verdict::Refuse);
        }
        self.faulted_zeros = Some(read.end..read.range.end);
        Some(Verdict::Go)
    }

    /// Whether all changes that are under way have reached the kernel. Otherwise waits for them.
    fn is_calm_for(&mut self, read: &ReadyRead, now: Instant) -> bool {
        let is_change =
            |call: &Call| call.kind == CallKind::Invalidation || self.is_extending(call);
        if self.is_truncating()
            || self.trust.is_being_renewed
            || self.calls.iter().any(is_change)
            || self.must_await(Step::is_change, now)
        {
            return false;
        } else if self.job.as_ref().is_some_and(|job| !job.has_waited) {
            self.watch_job();
            return false;
        }
        // The file may end before an empty read. The kernel would take this read's size, and then
        // ignore the right one from an earlier page.
        let is_earlier = |range: &Range<u64>| range.start < read.range.start;
        let is_earlier_read =
            |call: &Call| matches!(&call.kind, CallKind::Read(r) if is_earlier(r));
        let is_expected =
            self.is_short_read_expected() && self.trust.refused.iter().any(is_earlier);
        read.end > read.range.start || !is_expected && !self.calls.iter().any(is_earlier_read)
    }

    /// Refuses a read when a notification has made the kernel ignore all earlier replies.
    fn refuse_after_notification(&mut self, read: &ReadyRead, now: Instant) -> Option<Verdict> {
        let pages = read.range.start..u64::MAX;
        let Some(job) = &self.job else {
            self.start_job(Job::DropPages(pages));
            self.watch_job();
            return None;
        };
        if read.end < self.trust.sent_size_max {
            self.trust.end();
            (self.trust.sent_size_max, self.trust.is_being_renewed) = (0, true);
            self.actions.push(Action::DropAttrs);
            return None;
        }
        let covers = |range: &Range<u64>| range.start <= pages.start && range.end == pages.end;
        if read.id > job.last_earlier_call || !job.dropped.as_ref().is_some_and(covers) {
            self.queue_drop(pages, now);
        }
        // A writer that waits for these pages may change the attributes after the repeat has begun.
        if !self.threads.has_blocked_writer() {
            self.trust.refused.truncate(REFUSED_READS_PER_NODE_MAX - 1);
            self.trust.refused.insert(0, read.range.clone());
        }
        self.trust.expect_short_read(now);
        Some(Verdict::Refuse)
    }
}
