//! Keeps the kernel's pages and its size of one node in step, so that no program gets zeros that
//! nobody wrote (docs/change/PROTOCOL.md, R256). It has no clock, lock or /proc, and does no I/O.
//!
//! The kernel fills a page with zeros beyond the bytes that a read has brought, and a program gets
//! the page up to the kernel's size. So there are two duties:
//!
//! - Before anything raises the size over such zeros, they must be gone: `growth.rs`.
//! - A read that ends below the size must bring the size down: `short_reads.rs`.
//!
//! Each request that concerns the pages or the size is a *call*. It [begins](Pages::begin) when it
//! arrives, [asks](Pages::ask) before its reply, gets a [`Verdict`], and [ends](Pages::end) after
//! the reply. Meanwhile the mount carries out [`Action`]s, and reports their [`Outcome`]s.
//! `replies.rs` decides the calls other than reads, and `jobs.rs` has the drops of pages.

pub(crate) mod events;
mod growth;
mod jobs;
mod replies;
mod short_reads;
mod threads;

use bytes::Bytes;
use ebb_client::FileHandle;
use events::{ALL_PAGES, Action, Ask, CallId, CallKind, Caller, KernelOpen, Outcome, Verdict};
use growth::Growth;
use jobs::RunningJob;
use short_reads::Trust;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};
use threads::{Step, Threads};

#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    /// The client library works on the call.
    Running,
    /// The call has asked at this time, and waits.
    Asking(Ask, Instant),
    /// The running job drops the pages that the call has asked for.
    InDrop,
    Decided(Verdict),
}

#[derive(Debug)]
struct Call {
    id: CallId,
    caller: Caller,
    kind: CallKind,
    stage: Stage,
    /// What the caller's thread will do with the reply.
    step: Option<Step>,
    /// Whether a truncate has overtaken the call's growth, so that its last bytes are unknown.
    is_overtaken: bool,
    /// Whether a job may wait for this read's pages. No growth holds it back then.
    may_block_job: bool,
    /// Whether a job was started to drop the page that this write has locked.
    has_started_drop: bool,
    /// The largest size in bytes that the kernel may have had when a read's bytes were fetched.
    size_max: u64,
    /// The offset and the bytes of a direct write that replaces bytes, until it asks to be
    /// answered.
    overwrite: Option<(u64, Bytes)>,
}

/// What the kernel knows of the bytes of one node.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    page_bytes: u64,
    opens: BTreeMap<FileHandle, KernelOpen>,
    /// No page has false zeros below this offset. It is the kernel's size, if that is known.
    size: u64,
    /// The largest size in bytes that the kernel may have, or get from a reply that is under way.
    size_max: u64,
    /// Whether an earlier server process may have given the kernel a larger size.
    is_size_inherited: bool,
    /// Whether `size` has last risen without a store. A stat may then bring it to the kernel.
    is_size_unstored: bool,
    /// Whether the size has changed past the page cache. The kernel then caches no attributes, so
    /// that each thread that reads at the file's end becomes known.
    is_changing: bool,
    /// Whether a page may have zeros beyond `size`.
    has_zeros: bool,
    /// Whether a thread may read at the file's end, and have asked for no size.
    has_unknown_readers: bool,
    /// Whether a read(2) has asked for the size.
    was_read_at_end: bool,
    /// When the last wait for unknown readers ends.
    unknown_readers_end: Option<Instant>,
    /// Whether the last page was dropped while a thread may have had it. A write then changes
    /// another copy of that page.
    is_last_page_dropped: bool,
    /// The bytes that were read since a drop, until the next write through the page cache. That
    /// write may have put its bytes into a dropped page, before the mount has got its request.
    refilled: Option<Range<u64>>,
    /// The zeros that a page fault has got from an untrusted short read, until their page is
    /// dropped. Those over which this mount has extended the file since don't count.
    faulted_zeros: Option<Range<u64>>,
    /// Whether a page may have old bytes, as after a store, until `due_drop` is done.
    has_old_page: bool,
    /// Whether changes have waited for a short read, since the file last became shorter.
    has_awaited_short_read: bool,
    raised_at: Option<Instant>,
    truncated_at: Option<Instant>,
    calls: Vec<Call>,
    last_call: CallId,
    threads: Threads,
    job: Option<RunningJob>,
    growth: Option<Growth>,
    /// The pages that are to be dropped, although no call waits for that, and from when on.
    due_drop: Option<(Range<u64>, Instant)>,
    trust: Trust,
    timer: Option<Instant>,
    actions: Vec<Action>,
}

impl Pages {
    /// The kernel's size is between `size` and `size_max` bytes.
    pub(crate) fn new(page_bytes: u64, size: u64, size_max: u64) -> Self {
        debug_assert!(size <= size_max, "R256: the sizes cross");
        let has_zeros = !size.is_multiple_of(page_bytes);
        Self {
            page_bytes,
            size,
            size_max,
            has_zeros,
            has_unknown_readers: size < size_max,
            ..Self::default()
        }
    }

    /// Corrects what is assumed of an inherited open.
    pub(crate) fn correct_open(&mut self, handle: FileHandle, open: KernelOpen) {
        self.opens.entry(handle).and_modify(|known| *known = open);
    }

    /// Records an open before its reply.
    pub(crate) fn record_open(&mut self, handle: FileHandle, open: KernelOpen) {
        self.opens.insert(handle, open);
    }

    /// Records that an earlier server process has given the kernel its size. If the file
    /// `may_have_grown` since, the kernel's last page may be any.
    pub(crate) fn mark_size_as_inherited(&mut self, may_have_grown: bool) {
        (self.is_size_inherited, self.has_unknown_readers) = (true, true);
        if may_have_grown {
            (self.size, self.has_zeros) = (0, true);
        }
    }

    /// Records that a reader may take the size from the kernel's cache, and so stay unknown.
    pub(crate) fn record_cached_attrs(&mut self) {
        self.has_unknown_readers = true;
    }

    /// Records the size in a reply that hasn't asked, because the file wasn't open yet.
    pub(crate) fn record_sent_size(&mut self, size: u64) {
        if size > self.size_max {
            self.raise_size_max(size);
            self.trust.record_size(size);
        }
    }

    pub(crate) fn record_close(&mut self, handle: FileHandle, now: Instant) {
        self.opens.remove(&handle);
        let size_max = self.threads.record_close(handle);
        self.lower_size_max(size_max);
        self.advance(now);
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.opens.is_empty()
    }

    /// Whether a program may read or map pages now.
    pub(crate) fn has_readers(&self) -> bool {
        self.opens.values().any(|open| open.may_read)
    }

    /// Whether a program's writes bypass the page cache.
    pub(crate) fn has_direct_writer(&self) -> bool {
        self.opens.values().any(|open| open.may_write && open.is_direct)
    }

    /// Whether the file may be a program that runs on this machine.
    pub(crate) fn is_running(&self) -> bool {
        self.opens.values().any(|open| open.is_exec)
    }

    pub(crate) fn is_changing(&self) -> bool {
        self.is_changing
    }

    pub(crate) fn was_read_at_end(&self) -> bool {
        self.was_read_at_end
    }

    /// Whether a write at `offset` replaces bytes that a program may have in a page.
    pub(crate) fn is_in_use_at(&self, offset: u64) -> bool {
        offset < self.size_max && self.has_readers()
    }

    /// The smallest and the largest size in bytes that the kernel may have, when all threads are
    /// past their steps.
    pub(crate) fn final_sizes(&self) -> (u64, u64) {
        let lower = self.steps().filter_map(|(_, step)| step.size_max());
        (self.size, lower.fold(self.size_max, u64::min).max(self.size))
    }

    /// Whether an open, a call or an action still needs this value.
    pub(crate) fn is_busy(&self) -> bool {
        let has_action = self.job.is_some() || self.growth.is_some() || self.trust.is_being_renewed;
        self.is_open() || !self.calls.is_empty() || has_action
    }

    /// Whether a thread may still be about to take the size from its truncate.
    fn has_recent_truncate(&self) -> bool {
        self.has_step(Step::is_truncate)
    }

    /// Likewise, if no thread needs longer than `time` for that.
    pub(crate) fn was_truncated_within(&self, time: Duration, now: Instant) -> bool {
        self.has_recent_truncate() && self.truncated_at.is_some_and(|at| now < at + time)
    }

    /// Returns the actions that the mount must carry out now.
    pub(crate) fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// Records the arrival of a call. The ids of a node's calls must rise.
    pub(crate) fn begin(&mut self, id: CallId, kind: CallKind, caller: Caller, now: Instant) {
        debug_assert!(id > self.last_call, "R256: a call would seem older than it is");
        self.last_call = id;
        match &kind {
            // A readahead says nothing of its thread, which doesn't wait for it.
            CallKind::Read(range) => {
                self.threads.record_locked_pages(id, range, self.job.is_some(), now)
            }
            CallKind::Invalidation => self.trust.end(),
            _ => {
                let is_write = matches!(kind, CallKind::CachedWrite(_) | CallKind::DirectWrite);
                let size_max = self.threads.record_next_call(caller, is_write);
                self.lower_size_max(size_max);
            }
        }
        if let (CallKind::Read(range), Some(all)) = (&kind, &mut self.refilled) {
            *all = if all.is_empty() { range.clone() } else { jobs::span(all.clone(), range) };
        }
        if kind == CallKind::Truncate {
            self.overtake_growth();
        }
        self.calls.push(Call {
            id,
            caller,
            kind,
            stage: Stage::Running,
            step: None,
            is_overtaken: false,
            may_block_job: false,
            has_started_drop: false,
            size_max: self.size_max,
            overwrite: None,
        });
        self.advance(now);
    }

    /// Records what a call wants to do. Returns the verdict, unless the call must wait for
    /// [`Action::Wake`].
    pub(crate) fn ask(&mut self, id: CallId, ask: Ask, now: Instant) -> Option<Verdict> {
        let Some(at) = self.calls.iter().position(|call| call.id == id) else {
            return Some(Verdict::Go);
        };
        debug_assert!(
            matches!(self.calls[at].stage, Stage::Running | Stage::Decided(_)),
            "R256: a call asks while it waits"
        );
        match (&ask, &self.calls[at].kind) {
            (Ask::Read { end, .. }, CallKind::Read(range)) => {
                self.learn_inherited_size(range.clone(), *end);
            }
            (Ask::FollowSize(size), _) => self.compare_size(*size),
            (Ask::Write { .. }, _) => self.calls[at].overwrite = None,
            // After this drop, the open's first short read needn't be refused.
            (Ask::Open, _) if self.trust.real_size.is_some() && self.opens.len() == 1 => {
                self.has_old_page = true;
                self.queue_drop(ALL_PAGES, now);
            }
            _ => {}
        }
        self.calls[at].stage = Stage::Asking(ask, now);
        self.advance(now);
        self.actions.retain(|action| *action != Action::Wake(id));
        self.verdict(id)
    }

    /// `None`: the call waits. One that began before the node was open never does.
    pub(crate) fn verdict(&self, id: CallId) -> Option<Verdict> {
        match self.calls.iter().find(|call| call.id == id).map(|call| &call.stage) {
            Some(Stage::Decided(verdict)) => Some(*verdict),
            None => Some(Verdict::Go),
            Some(_) => None,
        }
    }

    /// Records that a call's reply is sent, or that the call has failed.
    pub(crate) fn end(&mut self, id: CallId, now: Instant) {
        let Some(at) = self.calls.iter().position(|call| call.id == id) else { return };
        let Call { caller, kind, step, .. } = self.calls.remove(at);
        match kind {
            CallKind::Invalidation => self.trust.end(),
            CallKind::Read(_) => self.threads.record_end_of_read(),
            _ => {}
        }
        // The end of the thread's open may have come first, and shows that it is past its step.
        match (step, caller.handle) {
            (Some(step), Some(handle)) if !self.opens.contains_key(&handle) => {
                self.lower_size_max(step.size_max().unwrap_or(u64::MAX));
            }
            (Some(step), _) => {
                self.threads.add(id, caller, step, now);
                if step.is_direct_write() {
                    for (read, range) in self.running_reads() {
                        self.threads.record_locked_pages(read, &range, self.job.is_some(), now);
                    }
                }
            }
            (None, _) => {}
        }
        self.advance(now);
    }

    pub(crate) fn handle(&mut self, outcome: Outcome, now: Instant) {
        match outcome {
            Outcome::Timer => self.timer = self.timer.filter(|at| now < *at),
            Outcome::Tail(tail) => self.take_tail(tail),
            Outcome::JobWaits => self.record_wait_of_job(),
            Outcome::JobDone => self.finish_job(now),
            Outcome::AttrsDropped => self.trust.is_being_renewed = false,
            Outcome::ThreadHasRun(id, state) => {
                let reads = self.calls.iter().any(|call| matches!(call.kind, CallKind::Read(_)));
                let size_max = self.threads.record_run(id, state, reads, now);
                self.lower_size_max(size_max);
            }
        }
        self.advance(now);
    }

    /// Does all that has become possible.
    fn advance(&mut self, now: Instant) {
        self.trust.expire(now);
        // The order gives each its turn: the replies that a growth has waited for come before the
        // reads that it has held back.
        while self.decide_replies(now)
            || self.advance_growth(now)
            || self.decide_reads(now)
            || self.start_due_drop(now)
            || self.expire_threads(now)
        {}
        let due_drop = self.due_drop.as_ref().map(|(_, at)| *at);
        let deadlines = [self.threads.deadline(), self.unknown_readers_end, due_drop];
        let deadlines = deadlines.into_iter().flatten().chain(self.read_deadlines());
        let next = deadlines.filter(|at| now < *at).min();
        if let Some(at) = next.filter(|at| self.timer.is_none_or(|set| *at < set)) {
            self.timer = Some(at);
            self.actions.push(Action::SetTimer(at));
        }
        self.debug_assert_consistent();
    }

    /// Asserts what holds between any two events.
    fn debug_assert_consistent(&self) {
        debug_assert!(self.size <= self.size_max, "R256: the sizes cross: {self:?}");
        debug_assert!(
            self.trust.real_size.is_none_or(|size| size < self.size_max),
            "R256: the size is to come down, but isn't too large: {self:?}"
        );
        debug_assert!(
            self.job.as_ref().is_some_and(|job| job.dropped.is_some())
                || self.calls.iter().all(|call| call.stage != Stage::InDrop),
            "R256: a call waits for a drop that doesn't run: {self:?}"
        );
        debug_assert!(self.does_job_fit_growth(), "R256: a growth has the wrong job: {self:?}");
    }

    fn running_reads(&self) -> Vec<(CallId, Range<u64>)> {
        let pages = |call: &Call| match &call.kind {
            CallKind::Read(range) => Some((call.id, range.clone())),
            _ => None,
        };
        self.calls.iter().filter_map(pages).collect()
    }

    fn expire_threads(&mut self, now: Instant) -> bool {
        let is_due = self.threads.deadline().is_some_and(|end| end <= now);
        if is_due {
            let size_max = self.threads.expire(&self.running_reads(), now);
            self.lower_size_max(size_max);
        }
        is_due
    }

    fn release(&mut self, at: usize, verdict: Verdict) {
        self.calls[at].stage = Stage::Decided(verdict);
        self.actions.push(Action::Wake(self.calls[at].id));
    }

    /// The steps of threads that have their reply, or are about to get it.
    fn steps(&self) -> impl Iterator<Item = (Caller, Step)> {
        let released = self.calls.iter().filter_map(|call| Some((call.caller, call.step?)));
        released.chain(self.threads.steps())
    }

    fn has_step(&self, is_wanted: impl Fn(Step) -> bool) -> bool {
        self.steps().any(|(_, step)| is_wanted(step))
    }

    /// Whether a thread may be at such a step. If so, begins to wait for it.
    fn must_await(&mut self, is_awaited: fn(Step) -> bool, now: Instant) -> bool {
        self.threads.watch(is_awaited, now, &mut self.actions)
            || self.calls.iter().any(|call| call.step.is_some_and(is_awaited))
    }

    /// Records that the kernel may get zeros from the offset `size` on.
    fn lower_size(&mut self, size: u64) {
        if size < self.size {
            (self.size, self.has_unknown_readers, self.has_awaited_short_read) =
                (size, true, false);
            self.has_zeros |= !size.is_multiple_of(self.page_bytes);
            self.overtake_growth();
        }
    }

    fn raise_size(&mut self, size: u64, now: Instant) {
        if size > self.size {
            (self.size, self.raised_at, self.is_size_unstored) = (size, Some(now), true);
            self.has_zeros |= !size.is_multiple_of(self.page_bytes);
            if let Some(zeros) = &mut self.faulted_zeros {
                zeros.start = zeros.start.max(size);
            }
        }
        self.raise_size_max(size);
    }

    fn raise_size_max(&mut self, size: u64) {
        self.size_max = self.size_max.max(size);
        self.threads.raise_size_max(size);
        self.calls.iter_mut().flat_map(|call| &mut call.step).for_each(|s| s.raise_size_max(size));
        self.trust.real_size.take_if(|_| size == self.size_max);
    }

    fn lower_size_max(&mut self, size: u64) {
        if size < self.size_max {
            self.size_max = size.max(self.size);
            self.trust.real_size.take_if(|real| *real >= self.size_max);
        }
    }
}
