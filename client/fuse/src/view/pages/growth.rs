//! Raises the kernel's size when bytes have reached a file past the page cache: by a direct write
//! of this mount, or from another client.
//!
//! The kernel would raise the size first, and drop the last page afterwards. A reader would get
//! that page's zeros, and a mapping would write them back. So while a program may use the pages, no
//! reply has a larger size. A *growth* comes first, and goes through each [`Phase`].

use super::events::{ALL_PAGES, Action, Ask, CallId, CallKind, Job, Tail};
use super::threads::{Step, UNSEEN_THREAD_DELAY};
use super::{Call, Pages, Stage};
use bytes::Bytes;
use std::ops::Range;
use std::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The file's last bytes are being read.
    Fetching,
    /// Waits until no earlier reply can still lower the size.
    Settling,
    /// Drops the pages from the old end on. Later reads of them wait until the size is raised:
    /// beyond the size, a writeback would clear the new bytes, and a mapping would get SIGBUS.
    Dropping,
    /// Waits for the readers that may still have a dropped page.
    WaitingForReaders,
    /// Stores the last bytes in the page cache, which raises the size.
    Storing,
}

#[derive(Debug)]
pub(super) struct Growth {
    phase: Phase,
    /// The call that needs the growth.
    call: CallId,
    /// The bytes that are new to the kernel.
    new: Range<u64>,
    /// The last call that had begun before the drop.
    last_earlier_call: CallId,
    /// The file's last bytes. Without them, the call's reply raises the size.
    tail: Option<Bytes>,
    /// Whether the file has become shorter meanwhile.
    is_overtaken: bool,
}

impl Pages {
    /// The size that needs a growth before the call may go on.
    pub(super) fn size_to_grow_to(&self, call: &Call) -> Option<u64> {
        let size = match (&call.stage, &call.kind) {
            (Stage::Asking(Ask::SendSize { size, .. } | Ask::FollowSize(size), _), _) => *size,
            (Stage::Asking(Ask::Write { kernel_end, landed }, _), CallKind::DirectWrite) => {
                landed.end.max(*kernel_end)
            }
            _ => return None,
        };
        let covers = |call: &Call| matches!(call.kind, CallKind::CachedWrite(end) if end >= size);
        (size > self.size && self.has_readers() && !self.calls.iter().any(covers)).then_some(size)
    }

    /// Whether a growth that waits for a job has that job. Only a growth starts a store job.
    pub(super) fn does_job_fit_growth(&self) -> bool {
        let is_store = self.job.as_ref().map(|job| job.dropped.is_none());
        match self.growth.as_ref().map(|growth| growth.phase) {
            Some(Phase::Dropping) => is_store == Some(false),
            Some(Phase::Storing) => is_store == Some(true),
            _ => is_store != Some(true),
        }
    }

    /// Whether a store has begun, and may not have raised the size yet.
    pub(super) fn is_size_about_to_rise(&self) -> bool {
        self.job.as_ref().is_some_and(|job| job.dropped.is_none() && !job.has_waited)
    }

    /// Whether a read of `range` that ends at `end` is short, or will be after the running growth.
    pub(crate) fn may_become_short(&self, range: &Range<u64>, end: u64) -> bool {
        let grown = self.growth.as_ref().map_or(0, |growth| growth.new.end);
        end < range.end.min(self.size_max.max(grown))
    }

    /// Whether a growth keeps the read `id` of `range` waiting.
    pub(super) fn is_behind_growth(&self, id: CallId, range: &Range<u64>) -> bool {
        self.growth.as_ref().is_some_and(|growth| {
            let is_size_raised = growth.phase == Phase::Storing && !self.is_size_about_to_rise();
            !is_size_raised && id > growth.last_earlier_call && range.end > growth.new.start
        })
    }

    /// Records that the read `id` gives the kernel zeros from the offset `end` on.
    pub(super) fn record_zeros(&mut self, id: CallId, end: u64) {
        self.has_zeros = true;
        self.lower_size(end);
        if self.growth.as_ref().is_some_and(|g| id > g.last_earlier_call && end < g.new.end) {
            self.overtake_growth();
        }
    }

    pub(super) fn overtake_growth(&mut self) {
        if let Some(growth) = &mut self.growth {
            growth.is_overtaken = true;
        }
    }

    pub(super) fn take_tail(&mut self, tail: Tail) {
        let Some(growth) = &mut self.growth else { return };
        debug_assert_eq!(
            growth.phase,
            Phase::Fetching,
            "R256: last bytes that nobody has asked for"
        );
        growth.phase = Phase::Settling;
        match tail {
            Tail::Bytes(bytes) => growth.tail = Some(bytes),
            Tail::Truncated => growth.is_overtaken = true,
            Tail::Missing => {}
        }
    }

    /// Takes a growth one step further, or begins one. Returns whether that was possible.
    pub(super) fn advance_growth(&mut self, now: Instant) -> bool {
        let Some(growth) = &self.growth else { return self.try_begin_growth() };
        let call = self.calls.iter().position(|call| call.id == growth.call);
        let call = call.filter(|at| self.size_to_grow_to(&self.calls[*at]).is_some());
        match growth.phase {
            Phase::Fetching | Phase::Dropping | Phase::Storing => return false,
            _ if growth.is_overtaken || call.is_none() => {
                call.inspect(|at| self.calls[*at].is_overtaken = true);
                self.growth = None;
            }
            _ if self.job.is_some() || self.are_changes_held() => return false,
            Phase::Settling => return self.try_drop_last_page(now),
            Phase::WaitingForReaders if self.are_readers_awaited(now) => return false,
            Phase::WaitingForReaders => self.raise_size_in_kernel(now),
        }
        true
    }

    fn try_begin_growth(&mut self) -> bool {
        let needed = |call| Some((call, self.size_to_grow_to(call)?));
        let Some((call, size)) = self.calls.iter().find_map(needed) else { return false };
        let Some(&handle) = self.opens.keys().next() else { return false };
        if self.has_old_page || self.is_truncating() {
            return false;
        }
        let may_pages_change = self.opens.values().any(|open| open.may_change_pages());
        let is_size_unknown = self.is_size_inherited && self.raised_at.is_none();
        let (start, tail_start) = match &call.stage {
            Stage::Asking(Ask::Write { landed, .. }, _) => {
                // The reply raises the size, too. A byte that the kernel may have is no use.
                let is_useful = landed.end == size && (size > self.size_max || may_pages_change);
                (landed.start.min(self.size), is_useful.then_some(size - 1))
            }
            // A whole page needs no read. But a store would undo a program's change of its bytes.
            _ if may_pages_change => (self.size, (!is_size_unknown).then_some(size - 1)),
            _ => (self.size, Some((size - 1) / self.page_bytes * self.page_bytes)),
        };
        let tail = tail_start.filter(|_| !call.is_overtaken).map(|start| start..size);
        self.growth = Some(Growth {
            phase: if tail.is_some() { Phase::Fetching } else { Phase::Settling },
            call: call.id,
            new: start..size,
            last_earlier_call: CallId::MAX,
            tail: None,
            is_overtaken: false,
        });
        self.actions.extend(tail.map(|range| Action::FetchTail { handle, range }));
        self.is_changing = true;
        true
    }

    fn try_drop_last_page(&mut self, now: Instant) -> bool {
        let Some(new) = self.growth.as_ref().map(|growth| growth.new.clone()) else { return false };
        // If the kernel's size may be larger, a short read must be able to follow the growth.
        if self.must_await(Step::may_lower_size, now)
            || new.end < self.size_max && self.must_await(Step::is_change, now)
        {
            return false;
        }
        self.start_job(Job::DropPages(new.start..u64::MAX));
        if let Some(growth) = &mut self.growth {
            (growth.phase, growth.last_earlier_call) = (Phase::Dropping, self.last_call);
        }
        true
    }

    pub(super) fn finish_job_of_growth(&mut self, now: Instant) {
        match &mut self.growth {
            Some(Growth { phase: phase @ Phase::Dropping, .. }) => {
                *phase = Phase::WaitingForReaders;
                self.await_readers(now);
            }
            Some(Growth { phase: Phase::Storing, .. }) => self.growth = None,
            _ => {}
        }
    }

    /// Begins to wait for the threads that may have a dropped page with zeros.
    fn await_readers(&mut self, now: Instant) {
        self.is_last_page_dropped = false;
        if self.has_zeros && self.opens.values().any(|open| open.may_read && !open.is_direct) {
            self.is_changing = true;
            self.threads.watch(Step::is_reading, now, &mut self.actions);
            if std::mem::take(&mut self.has_unknown_readers) {
                self.unknown_readers_end = Some(now + UNSEEN_THREAD_DELAY);
            }
        }
    }

    fn are_readers_awaited(&self, now: Instant) -> bool {
        self.threads.is_reader_awaited() || self.unknown_readers_end.is_some_and(|end| now < end)
    }

    /// Whether a write through the page cache may raise the size. It has put its bytes into the
    /// last page, but a reader may have an earlier copy of that page.
    pub(super) fn is_dropped_page_unused(&mut self, now: Instant) -> bool {
        if self.is_last_page_dropped {
            self.await_readers(now);
        }
        !self.are_readers_awaited(now)
    }

    fn raise_size_in_kernel(&mut self, now: Instant) {
        let Some(mut growth) = self.growth.take() else { return };
        let size = growth.new.end;
        (self.has_zeros, self.raised_at) = (false, Some(now));
        let may_be_larger = size < self.size_max;
        self.raise_size(size, now);
        let is_write = |call: &Call| call.id == growth.call && call.kind == CallKind::DirectWrite;
        // The kernel drops all pages when a stat brings a new size, but now none will.
        let outdated = if self.calls.iter().any(is_write) { size - 1..u64::MAX } else { ALL_PAGES };
        let Some(bytes) = growth.tail.take() else { return };
        self.is_size_unstored = false;
        self.trust.record_store(size);
        if may_be_larger {
            // The store then leaves a page without bytes, whose read can't be refused.
            self.expect_short_read_once(now);
        }
        self.start_job(Job::Store { offset: size - bytes.len() as u64, bytes });
        self.growth = Some(Growth { phase: Phase::Storing, ..growth });
        // The store may wait for its page until after a truncate.
        self.has_old_page = true;
        self.queue_drop(outdated, now);
    }
}

#[cfg(test)]
mod tests {
    use super::super::events::{Caller, KernelOpen, Outcome};
    use super::*;
    use ebb_client::FileHandle;
    use std::time::Duration;

    #[test]
    fn only_the_first_append_after_another_mounts_truncate_waits_for_a_read() {
        let (mut pages, mut now) = (Pages::new(4_096, 0, 100_000), Instant::now());
        pages.record_open(FileHandle(1), KernelOpen::new(libc::O_RDWR, true));
        let waits = [1, 2, 3].map(|id| {
            let (began, ask) = (now, Ask::Write { kernel_end: id, landed: id - 1..id });
            pages.begin(id, CallKind::DirectWrite, Caller::default(), now);
            pages.ask(id, ask, now);
            while pages.verdict(id).is_none() {
                let outcomes = pages.take_actions().into_iter().filter_map(|action| match action {
                    Action::FetchTail { .. } => Some(Outcome::Tail(Tail::Bytes("x".into()))),
                    Action::Start(_) => Some(Outcome::JobDone),
                    _ => None,
                });
                let outcome = outcomes.last().unwrap_or_else(|| {
                    now += Duration::from_millis(1);
                    Outcome::Timer
                });
                pages.handle(outcome, now);
            }
            pages.end(id, now);
            (now - began).as_millis()
        });
        assert_eq!(waits, [100, 0, 0]);
    }
}
