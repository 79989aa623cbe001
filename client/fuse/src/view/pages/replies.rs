//! Decides when a reply other than a read's may go, and records what it does to the kernel's size.

use super::events::{Ask, CallKind, SizeReply, Verdict};
use super::threads::Step;
use super::{Call, Pages, Stage};
use ebb_client::FileHandle;
use std::time::Instant;

impl Pages {
    /// Returns whether there was any call to decide.
    pub(super) fn decide_replies(&mut self, now: Instant) -> bool {
        let mut has_decided = false;
        for at in 0..self.calls.len() {
            if let Stage::Asking(ask, _) = &self.calls[at].stage
                && let Some(verdict) = self.decide_reply(at, ask.clone(), now)
            {
                self.release(at, verdict);
                has_decided = true;
            }
        }
        has_decided
    }

    /// Returns `None` if the call must wait.
    fn decide_reply(&mut self, at: usize, ask: Ask, now: Instant) -> Option<Verdict> {
        let call = &self.calls[at];
        let may_go = match ask {
            Ask::Read { .. } | Ask::DropPages(_) => false,
            // The bytes that a growth stores may be older than the open.
            Ask::Open => self.growth.is_none() && !self.has_old_page,
            // The kernel would refuse a truncating open after the fact, if the program began first.
            Ask::Exec => !self.must_await(Step::is_truncate, now) && !self.is_truncating(),
            Ask::FollowSize(_) => call.is_overtaken || self.size_to_grow_to(call).is_none(),
            Ask::Truncate { size, open } => self.try_answer_truncate(at, size, open, now),
            Ask::Write { kernel_end, landed } => {
                self.try_answer_write(at, kernel_end - (landed.end - landed.start), kernel_end, now)
            }
            Ask::SendSize { size, reply, fetched_after } => {
                return self.decide_size(at, size, reply, fetched_after, now);
            }
        };
        may_go.then_some(Verdict::Go)
    }

    /// Nothing may raise the size again after the truncate has set it. A truncate waits for no
    /// drop, because the kernel holds back the file's writebacks until it has this reply.
    fn try_answer_truncate(
        &mut self,
        at: usize,
        size: u64,
        open: Option<FileHandle>,
        now: Instant,
    ) -> bool {
        if self.is_size_about_to_rise() {
            self.watch_job();
            return false;
        } else if open.is_some() && self.has_readers() && self.must_await(Step::is_change, now) {
            return false;
        }
        // The kernel clears the rest of the last page, and drops that page.
        if !size.is_multiple_of(self.page_bytes) {
            self.record_drop();
        }
        self.calls[at].caller.handle = open;
        self.lower_size(size);
        self.raise_size(size, now);
        (self.truncated_at, self.is_size_inherited) = (Some(now), false);
        // A writer that waits for a page raises the size after an open has emptied the file.
        let is_overtaking = open.is_some() && self.threads.has_blocked_writer();
        self.record_change(at, Step::Truncating(if is_overtaking { self.size_max } else { size }));
        true
    }

    fn try_answer_write(
        &mut self,
        at: usize,
        kernel_start: u64,
        kernel_end: u64,
        now: Instant,
    ) -> bool {
        let call = &self.calls[at];
        let is_direct = call.kind == CallKind::DirectWrite;
        let is_truncate =
            |call: &Call| matches!(call.stage, Stage::Asking(Ask::Truncate { .. }, _));
        let must_wait = if self.is_extending(call) {
            // A short read waits for this write, and a job may wait for its page.
            !self.is_dropped_page_unused(now)
        } else {
            self.are_changes_held()
                || self.calls.iter().any(is_truncate)
                || is_direct && (self.has_old_page || self.size_to_grow_to(call).is_some())
        };
        if must_wait
            || !is_direct && self.must_await_drop_of_written_page(at, kernel_start..kernel_end, now)
        {
            return false;
        }
        // The next write begins after this reply, so only a running job can take its page.
        self.refilled = self.job.as_ref().map(|_| 0..0);
        self.raise_size(kernel_end, now);
        let step =
            if is_direct { Step::WritingDirectly(kernel_start, kernel_end) } else { Step::Writing };
        self.record_change(at, step);
        if self.calls[at].has_started_drop && self.job.as_ref().is_some_and(|job| job.has_waited) {
            // The writer's next read begins after that drop's change.
            self.trust.record_end_of_drop();
        }
        true
    }

    fn decide_size(
        &mut self,
        at: usize,
        size: u64,
        reply: SizeReply,
        fetched_after: Option<Instant>,
        now: Instant,
    ) -> Option<Verdict> {
        let is_older_than =
            |time: Option<Instant>| fetched_after.is_some_and(|at| Some(at) <= time);
        let (call, is_change) = (&self.calls[at], reply == SizeReply::Change);
        // The kernel would take an old size from a chmod, whatever a growth has done since.
        let is_outdated = match size.cmp(&self.size) {
            std::cmp::Ordering::Greater => {
                is_older_than(self.truncated_at) || fetched_after.is_some() && call.is_overtaken
            }
            std::cmp::Ordering::Less => is_change && is_older_than(self.raised_at),
            std::cmp::Ordering::Equal => false,
        };
        if is_outdated {
            self.calls[at].is_overtaken = false;
            return Some(Verdict::FetchAgain);
        } else if self.is_size_about_to_rise() {
            // The growth's drop has made the kernel ignore this reply, so only the store counts.
            self.watch_job();
            return None;
        } else if size > self.size && self.is_truncating()
            || self.size_to_grow_to(call).is_some()
            || self.has_old_page && !self.is_short_read_expected()
            || is_change && self.are_changes_held()
        {
            return None;
        }
        // The short read that follows would lock the pages that a direct write is about to drop.
        if matches!(reply, SizeReply::StatForRead(_)) && size < self.size_max {
            if self.calls.iter().any(|call| call.kind == CallKind::DirectWrite)
                || self.has_step(Step::is_direct_write)
            {
                self.expect_short_read_once(now);
            }
            if self.must_await(Step::is_direct_write, now) {
                return None;
            }
        }
        let is_new = self.is_size_unstored || size != self.size || size != self.size_max;
        if is_new && !is_change && !size.is_multiple_of(self.page_bytes) {
            let Call { id, caller, .. } = self.calls[at];
            self.threads.add(id, caller, Step::Clearing, now);
        }
        // The kernel ignores a stat that a growth or a write has overtaken.
        let is_writing = self.calls.iter().any(|call| self.is_extending(call));
        if is_change || !is_older_than(self.raised_at) && !is_writing {
            self.compare_size(size);
            self.lower_size(size);
        }
        self.raise_size_max(size);
        match reply {
            SizeReply::Change => {
                self.raise_size(size, now);
                self.record_change(at, Step::Setting);
            }
            SizeReply::Stat => self.trust.record_size(size),
            SizeReply::StatForRead(earlier_read_count) => {
                self.trust.record_size(size);
                self.was_read_at_end = true;
                self.record_reader(at, earlier_read_count, now);
            }
        }
        Some(Verdict::Go)
    }

    pub(super) fn record_reader(&mut self, at: usize, read_count: Option<u64>, now: Instant) {
        let Call { id, caller, .. } = self.calls[at];
        let open = caller.handle.and_then(|handle| self.opens.get(&handle));
        if open.is_some_and(|open| !open.is_direct) {
            self.threads.add(id, caller, Step::Reading(read_count), now);
        }
    }

    /// Records a reply after which the call's thread changes the attributes.
    fn record_change(&mut self, at: usize, step: Step) {
        self.calls[at].step = Some(step);
        self.trust.record_change(self.calls[at].caller, self.last_call);
    }

    pub(super) fn is_truncating(&self) -> bool {
        self.calls.iter().any(|call| call.kind == CallKind::Truncate && call.step.is_none())
    }

    /// Whether the kernel takes no size from any read or stat until this call has its reply.
    pub(super) fn is_extending(&self, call: &Call) -> bool {
        matches!(call.kind, CallKind::CachedWrite(end) if end > self.size && call.step.is_none())
    }
}
