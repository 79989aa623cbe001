//! Drops a node's pages, one job at a time.
//!
//! A job changes the kernel's attributes first. Then it waits for each locked page: one that is
//! being read or written. So nothing that has locked a page may wait for a job's end.

use super::events::{Action, Ask, CallId, Job, Verdict};
use super::threads::Step;
use super::{Pages, Stage};
use bytes::Bytes;
use std::borrow::Cow;
use std::ops::Range;
use std::time::Instant;

#[derive(Debug)]
pub(super) struct RunningJob {
    /// The pages that it drops. `None` for a store.
    pub(super) dropped: Option<Range<u64>>,
    /// The last call that had begun at its start. The pages of such a read were locked by then.
    pub(super) last_earlier_call: CallId,
    /// Whether it has waited for a page, and so has changed the attributes.
    pub(super) has_waited: bool,
    is_watched: bool,
}

/// The smallest range that covers both.
pub(super) fn span(a: Range<u64>, b: &Range<u64>) -> Range<u64> {
    a.start.min(b.start)..a.end.max(b.end)
}

impl Pages {
    /// Records that the call `id` writes `bytes` at `offset` past the page cache, over bytes that a
    /// mapping may have changed. Until its [`Ask::Write`], they are laid over each writeback.
    pub(crate) fn record_overwrite(&mut self, id: CallId, offset: u64, bytes: Bytes) {
        if let Some(call) = self.calls.iter_mut().find(|call| call.id == id) {
            call.overwrite = Some((offset, bytes));
        }
    }

    /// The bytes that a writeback of `range` must leave out. A page fault has found them to be
    /// beyond the file's end, but the kernel's size may still cover them.
    pub(crate) fn faulted_zeros_in(&self, range: Range<u64>) -> Option<Range<u64>> {
        let zeros = self.faulted_zeros.as_ref()?;
        Some(zeros.start.max(range.start)..zeros.end.min(range.end)).filter(|r| !r.is_empty())
    }

    /// Returns the `pages` that the kernel writes back at `offset`, with the running overwrites.
    pub(crate) fn apply_overwrites<'a>(&self, offset: u64, pages: &'a [u8]) -> Cow<'a, [u8]> {
        let mut pages = Cow::Borrowed(pages);
        for (at, bytes) in self.calls.iter().flat_map(|call| &call.overwrite) {
            let (start, end) =
                (offset.max(*at), (offset + pages.len() as u64).min(at + bytes.len() as u64));
            let overlap = |base| (start - base) as usize..(end - base) as usize;
            if start < end {
                pages.to_mut()[overlap(offset)].copy_from_slice(&bytes[overlap(*at)]);
            }
        }
        pages
    }

    /// Records that the pages are about to be dropped, by a job or by an open.
    pub(crate) fn record_drop(&mut self) {
        self.is_last_page_dropped |= self.opens.len() > 1;
        if self.opens.len() > 1 {
            self.refilled.get_or_insert_default();
        }
    }

    pub(super) fn queue_drop(&mut self, range: Range<u64>, from: Instant) {
        self.due_drop = Some(match self.due_drop.take() {
            Some((due, at)) => (span(due, &range), at.min(from)),
            None => (range, from),
        });
    }

    /// Starts one job for all drops that are due.
    pub(super) fn start_due_drop(&mut self, now: Instant) -> bool {
        if self.job.is_some() || self.growth.is_some() || self.are_changes_held() {
            return false;
        }
        let mut range = self.due_drop.take_if(|(_, at)| *at <= now).map(|(range, _)| range);
        for call in &mut self.calls {
            if let Stage::Asking(Ask::DropPages(asked), _) = &call.stage {
                range = Some(range.map_or(asked.clone(), |range| span(range, asked)));
                call.stage = Stage::InDrop;
            }
        }
        range.map(|range| self.start_job(Job::DropPages(range))).is_some()
    }

    pub(super) fn start_job(&mut self, job: Job) {
        debug_assert!(self.job.is_none() && !self.has_step(Step::is_short_read), "R256: {self:?}");
        let dropped = match &job {
            Job::DropPages(range) => Some(range.clone()),
            Job::Store { .. } => None,
        };
        if let Some(range) = &dropped {
            self.record_drop();
            self.refilled.get_or_insert_default();
            self.trust = self.trust.after_start_of_drop(range, self.steps(), self.last_call);
        }
        let (last_earlier_call, has_waited, is_watched) = (self.last_call, false, false);
        self.job = Some(RunningJob { dropped, last_earlier_call, has_waited, is_watched });
        self.actions.push(Action::Start(job));
    }

    pub(super) fn watch_job(&mut self) {
        if self.job.as_mut().is_some_and(|job| !std::mem::replace(&mut job.is_watched, true)) {
            self.actions.push(Action::WatchJob);
        }
    }

    pub(super) fn record_wait_of_job(&mut self) {
        let Some(job) = &mut self.job else { return };
        (job.has_waited, job.is_watched) = (true, false);
        for call in &mut self.calls {
            call.may_block_job |= matches!(call.stage, Stage::Asking(Ask::Read { .. }, _));
        }
    }

    pub(super) fn finish_job(&mut self, now: Instant) {
        let Some(RunningJob { dropped, .. }) = self.job.take() else { return };
        if dropped.is_some() {
            // A reader may have taken a page since the job began.
            self.record_drop();
            self.trust.record_end_of_drop();
            self.faulted_zeros.take_if(|_| self.due_drop.is_none());
            self.has_old_page &= self.due_drop.as_ref().is_some_and(|(_, at)| *at <= now);
        }
        for at in 0..self.calls.len() {
            if self.calls[at].stage == Stage::InDrop {
                self.release(at, Verdict::Go);
            }
        }
        self.finish_job_of_growth(now);
    }
}

#[cfg(test)]
mod tests {
    use super::super::events::{CallKind, Caller, Outcome};
    use super::*;

    #[test]
    fn a_writeback_gets_the_bytes_of_a_running_overwrite() {
        let (mut pages, now) = (Pages::new(4_096, 200, 200), Instant::now());
        pages.begin(1, CallKind::DirectWrite, Caller::default(), now);
        pages.record_overwrite(1, 102, "abc".into());
        assert_eq!(*pages.apply_overwrites(100, b"mmmm"), *b"mmab");
        assert_eq!(*pages.apply_overwrites(104, b"mmmm"), *b"cmmm");
        pages.ask(1, Ask::Write { kernel_end: 105, landed: 102..105 }, now);
        assert_eq!(*pages.apply_overwrites(100, b"mmmm"), *b"mmmm");
    }

    /// Returns a file of three pages, whose second one a page fault has found to end at 5,000.
    fn after_short_page_fault(now: Instant) -> Pages {
        let mut pages = Pages::new(4_096, 12_288, 12_288);
        pages.begin(1, CallKind::Read(4_096..8_192), Caller::default(), now);
        let verdict = pages.ask(1, Ask::Read { end: 5_000, may_fail: false }, now);
        assert_eq!(verdict, Some(Verdict::Go));
        pages.end(1, now);
        pages
    }

    #[test]
    fn writebacks_leave_the_zeros_of_a_short_fault_out_until_their_page_is_dropped() {
        let now = Instant::now();
        let mut pages = after_short_page_fault(now);
        let left_out = [0..4_096, 4_096..6_000, 0..12_288].map(|r| pages.faulted_zeros_in(r));
        assert_eq!(left_out, [None, Some(5_000..6_000), Some(5_000..8_192)]);
        pages.handle(Outcome::JobDone, now);
        assert_eq!(pages.faulted_zeros_in(0..12_288), None);
    }

    #[test]
    fn zeros_are_written_back_as_far_as_this_mount_has_extended_the_file() {
        for (size, left_out) in [(5_001, Some(5_001..8_192)), (12_288, None)] {
            let now = Instant::now();
            let mut pages = after_short_page_fault(now);
            pages.begin(2, CallKind::Truncate, Caller::default(), now);
            pages.ask(2, Ask::Truncate { size, open: None }, now);
            assert_eq!(pages.faulted_zeros_in(0..12_288), left_out);
        }
    }
}
