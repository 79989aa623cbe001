//! Cache warming: fetches the missing blocks of a file's byte range into the cache, with one GET
//! for each 8 MiB.
//!
//! The metadata plane asks for this: for `ebb warm`, for an open (R296), and to prefetch (R297). So
//! do clients that know what they will read. A core fetches only the chunks whose primary it is.
//! The request is answered when all fetches for the range have ended. The metadata plane is told if
//! one has failed. A client is not, because its read will report the error.
//!
//! Readers go first. So each task but that of an open waits for its turn, and so do the hints of
//! `readahead.rs`: see [`Core::start_fetches_ahead`].

use super::fill::CacheFillWaiter;
use super::grants::to_backing_object_layout;
use super::pending::{CacheFillTaskId, ReplyTo};
use super::placement::RequestRefusal;
use super::readahead::{ReadPattern, sequential_get_range};
use super::{Buffer, Core, FetchPurpose};
use ebb_dataplane_protocol::control::{ControlReply, FetchOutcome, ObjectHeaders};
use ebb_dataplane_protocol::{
    ByteRange, CHUNK_BYTES, ChunkIndex, FileAccessGrant, FileLayout, Header, InodeId, Opcode,
    ProtocolChange, ReplyStatus,
};
use ebb_store::{BLOCK_SIZE, BlockDataSource};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// A cache-warming task begins no further GET while it waits for this many cache fills of up to
/// 1 MiB.
const CACHE_FILLS_PER_TASK_MAX: usize = 16;
/// Clients' prefetch requests are answered `Busy` while this many of them are in progress.
const CONCURRENT_PREFETCHES_MAX: usize = 8;
/// A task that must wait for its turn begins only while fewer tasks than this run. That leaves a
/// quarter of a core's 128 GETs to the readers.
const RUNNING_WARM_TASKS_MAX: usize = 96;
/// This many tasks that are no guesses may always run.
const RUNNING_WARM_TASKS_MIN: usize = 4;
/// Neither a further task nor a hint begins while the core has this many cache fills: 36 long GETs.
const CACHE_FILLS_TO_PAUSE_FETCHES_AHEAD: usize = 288;

/// What a cache-warming task is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WarmKind {
    /// The range must be cached when the task ends. That counts as a use of it.
    Warm,
    /// Like `Warm`, with the `last_removal` of a request to keep the range.
    Keep(u64),
    /// The task waits only for the fetches that it begins, and their bytes count as unread.
    Fetch(FetchPurpose),
}

impl WarmKind {
    pub(super) const PREFETCH: Self = Self::Fetch(FetchPurpose::Prefetch);
}

#[derive(Debug, Default)]
struct WarmQueue {
    /// The tasks that have not begun, oldest first.
    waiting: VecDeque<CacheWarmTaskId>,
    running: usize,
}

/// The cache-warming tasks that take turns. Guesses have their own queue, so they block no other.
#[derive(Debug, Default)]
pub(super) struct WarmQueues {
    prefetches: WarmQueue,
    others: WarmQueue,
}

impl WarmQueues {
    /// Returns `None` for the fetch of an open, which waits for no turn.
    fn of_kind(&mut self, kind: WarmKind) -> Option<&mut WarmQueue> {
        match kind {
            WarmKind::PREFETCH => Some(&mut self.prefetches),
            WarmKind::Fetch(_) => None,
            WarmKind::Warm | WarmKind::Keep(_) => Some(&mut self.others),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct CacheWarmTaskId(u64);

#[derive(Debug)]
pub(crate) struct CacheWarmTask {
    reply_to: ReplyTo,
    kind: WarmKind,
    /// The size of its own fetches, and the headers of its GET of the first bytes.
    fetched_bytes: u64,
    headers: Option<ObjectHeaders>,
    inode: InodeId,
    file_layout: Arc<FileLayout>,
    next_offset: u64,
    end_offset: u64,
    cache_fills_in_flight: usize,
    /// Why a fetch has failed, if one has.
    failure: Option<ReplyStatus>,
    /// True while `advance_cache_warm_task` runs for this task, so that a fetch that completes at
    /// once does not re-enter that function.
    is_requesting_blocks: bool,
}

impl<B: Buffer> Core<B> {
    pub(crate) fn handle_cache_warm_request(
        &mut self,
        reply_to: ReplyTo,
        grant: FileAccessGrant,
        range: ByteRange,
        kind: WarmKind,
    ) {
        if let WarmKind::Keep(last_removal) = kind
            && !self.try_keep(grant.inode, range, last_removal)
        {
            let why = "kept data may fill only half of each node: keep less, or add nodes";
            return self.send_control_reply(reply_to, &ControlReply::Refused(why.into()));
        }
        self.start_cache_warm_task(reply_to, grant.inode, Arc::new(grant.layout), range, kind);
    }

    /// Starts fetching a byte range of a file into the cache, for a client that expects to read the
    /// range soon. The caller has already checked that the client may read the file.
    pub(crate) fn handle_client_prefetch(
        &mut self,
        reply_to: ReplyTo,
        inode: InodeId,
        layout: Arc<FileLayout>,
        range: ByteRange,
    ) {
        let is_of_client = |task: &&CacheWarmTask| task.reply_to.header.opcode == Opcode::Read;
        if self.cache_warm_tasks.values().filter(is_of_client).count() >= CONCURRENT_PREFETCHES_MAX
        {
            return self.io.refuse(reply_to, RequestRefusal::BUSY);
        }
        self.start_cache_warm_task(reply_to, inode, layout, range, WarmKind::Warm);
    }

    fn start_cache_warm_task(
        &mut self,
        reply_to: ReplyTo,
        inode: InodeId,
        file_layout: Arc<FileLayout>,
        range: ByteRange,
        kind: WarmKind,
    ) {
        let end = range.end.min(to_backing_object_layout(&file_layout).object_valid_bytes);
        let at = range.start / BLOCK_SIZE as u64 * BLOCK_SIZE as u64;
        let id = CacheWarmTaskId(self.io.next_task_or_io_id());
        let task = CacheWarmTask {
            reply_to,
            kind,
            fetched_bytes: 0,
            headers: None,
            inode,
            file_layout,
            next_offset: at,
            end_offset: end,
            cache_fills_in_flight: 0,
            failure: None,
            is_requesting_blocks: false,
        };
        self.cache_warm_tasks.insert(id, task);
        match self.warm_queues.of_kind(kind) {
            Some(queue) => queue.waiting.push_back(id),
            None => self.advance_cache_warm_task(id),
        }
    }

    /// Begins hints, prefetches and other waiting tasks in turns, while no reader would have to
    /// wait for them. A few of the other tasks may always run, so `ebb warm` ends on a busy core.
    pub(super) fn start_fetches_ahead(&mut self) {
        let has_room = |core: &Self| {
            core.buffer_waiters_with_start_ms.is_empty()
                && core.cache_fills.tasks.len() < CACHE_FILLS_TO_PAUSE_FETCHES_AHEAD
        };
        let mut has_started = true;
        while std::mem::take(&mut has_started) {
            if self.cache_fills.readahead.has_waiting_hint() && has_room(self) {
                self.with_cache_filler(|filler| filler.follow_next_readahead_hint());
                has_started = true;
            }
            for (kind, least) in [(WarmKind::Warm, RUNNING_WARM_TASKS_MIN), (WarmKind::PREFETCH, 0)]
            {
                let WarmQueues { prefetches, others } = &self.warm_queues;
                let is_free =
                    prefetches.running + others.running < RUNNING_WARM_TASKS_MAX && has_room(self);
                if let Some(queue) = self.warm_queues.of_kind(kind)
                    && (is_free || queue.running < least)
                    && let Some(id) = queue.waiting.pop_front()
                {
                    queue.running += 1;
                    self.advance_cache_warm_task(id);
                    has_started = true;
                }
            }
        }
    }

    /// Gives the headers of a GET to the task that has begun it.
    pub(super) fn record_fetched_headers(
        &mut self,
        fill_id: CacheFillTaskId,
        headers: ObjectHeaders,
    ) {
        let fill = self.cache_fills.tasks.get(&fill_id);
        let task = fill.and_then(|fill| self.cache_warm_tasks.get_mut(&fill.leader_fetch?.0));
        if let Some(task) = task {
            task.headers = Some(headers);
        }
    }

    pub(crate) fn increment_warm_task_cache_fills(&mut self, id: CacheWarmTaskId) {
        if let Some(task) = self.cache_warm_tasks.get_mut(&id) {
            task.cache_fills_in_flight += 1;
        }
    }

    /// Records that one fetch of a cache-warming task ended, successfully or not, and continues the
    /// task.
    pub(crate) fn on_warm_task_cache_fill_done(
        &mut self,
        id: CacheWarmTaskId,
        failure: Option<ReplyStatus>,
    ) {
        if let Some(task) = self.cache_warm_tasks.get_mut(&id) {
            task.cache_fills_in_flight -= 1;
            task.failure = task.failure.or(failure);
        }
        self.advance_cache_warm_task(id);
    }

    fn advance_cache_warm_task(&mut self, id: CacheWarmTaskId) {
        let Some(task) = self.cache_warm_tasks.get_mut(&id) else { return };
        if std::mem::replace(&mut task.is_requesting_blocks, true) {
            return;
        }
        loop {
            let Some(task) = self.cache_warm_tasks.get_mut(&id) else { return };
            if task.next_offset >= task.end_offset
                || task.cache_fills_in_flight >= CACHE_FILLS_PER_TASK_MAX
            {
                break;
            }
            let (inode, at, end) = (task.inode, task.next_offset, task.end_offset);
            let layout = Arc::clone(&task.file_layout);
            let to = end.min(sequential_get_range(at).end);
            task.next_offset = to;
            self.warm_cache_range(id, inode, &layout, at, to);
        }
        let Some(task) = self.cache_warm_tasks.get_mut(&id) else { return };
        task.is_requesting_blocks = false;
        if task.next_offset >= task.end_offset && task.cache_fills_in_flight == 0 {
            let reply_to = task.reply_to;
            let has_headers = task.headers.is_some();
            let done =
                FetchOutcome::Done { bytes: task.fetched_bytes, headers: task.headers.take() };
            let reply = match (task.kind, task.failure) {
                (WarmKind::Fetch(_), failure) => ControlReply::Fetched(match failure {
                    None => done,
                    Some(ReplyStatus::BackingChanged) => FetchOutcome::Changed,
                    Some(ReplyStatus::S3Refused | ReplyStatus::Archived) => FetchOutcome::Refused,
                    Some(_) => FetchOutcome::Failed,
                }),
                (_, Some(status)) => ControlReply::Refused(describe_fetch_failure(status).into()),
                (_, None) if has_headers => ControlReply::Fetched(done),
                (_, None) => ControlReply::Done,
            };
            if let Some(queue) = self.warm_queues.of_kind(task.kind) {
                queue.running -= 1;
            }
            self.cache_warm_tasks.remove(&id);
            match reply_to.header.opcode {
                Opcode::Read => self.io.reply_ok(reply_to, Vec::new()),
                _ => self.send_control_reply(reply_to, &reply),
            }
        }
    }

    fn warm_cache_range(
        &mut self,
        id: CacheWarmTaskId,
        inode: InodeId,
        layout: &Arc<FileLayout>,
        at: u64,
        end: u64,
    ) {
        if !self.map_view.is_primary_of_chunk(inode, ChunkIndex::of_offset(at)) {
            if let Some(task) = self.cache_warm_tasks.get_mut(&id) {
                task.failure = Some(ReplyStatus::StaleEpoch);
            }
            return;
        }
        let ranges =
            self.with_cache_filler(|filler| filler.unfetched_ranges(inode, layout, at..end));
        let Some(task) = self.cache_warm_tasks.get_mut(&id) else { return };
        let valid_bytes = layout.object_or_inline_valid_bytes();
        task.fetched_bytes += ranges.iter().map(|r| r.end.min(valid_bytes) - r.start).sum::<u64>();
        let (kind, Header { opcode, version, .. }) = (task.kind, task.reply_to.header);
        let takes_headers = opcode != Opcode::Read && version.has(ProtocolChange::LeaderPrefetches);
        let leader_fetch = match kind {
            WarmKind::Fetch(purpose) => Some((id, purpose)),
            _ => (at == 0 && takes_headers).then_some((id, FetchPurpose::Open)),
        };
        self.with_cache_filler(|filler| {
            for range in ranges {
                filler.fetch_with_one_get(inode, layout, range, leader_fetch);
            }
        });
        if let WarmKind::Fetch(_) = kind {
            return;
        }
        for chunk in ChunkIndex::of_offset(at).0..=ChunkIndex::of_offset(end - 1).0 {
            self.wait_for_missing_blocks(id, inode, layout, ChunkIndex(chunk), at..end);
        }
    }

    /// Makes a cache-warming task wait for the blocks of `chunk` that are in the byte range
    /// `range`, and not on the device.
    fn wait_for_missing_blocks(
        &mut self,
        id: CacheWarmTaskId,
        inode: InodeId,
        layout: &Arc<FileLayout>,
        chunk: ChunkIndex,
        range: Range<u64>,
    ) {
        let in_chunk = |at: u64| at.saturating_sub(chunk.start_offset()).min(CHUNK_BYTES.into());
        let first = (in_chunk(range.start) / BLOCK_SIZE as u64) as u32;
        let last = in_chunk(range.end).div_ceil(BLOCK_SIZE as u64) as u32;
        let plan =
            self.store.plan_read(inode, chunk, first..last, to_backing_object_layout(layout));
        if let Some(guard) = plan.block_read_guard {
            self.store.release_read_guard(guard);
        }
        for piece in plan.segments {
            if piece.data_source == BlockDataSource::Miss {
                self.with_cache_filler(|filler| {
                    filler.request_missing_blocks(
                        inode,
                        chunk,
                        layout,
                        piece.blocks_in_chunk,
                        ReadPattern::Random,
                        CacheFillWaiter::Warm(id),
                    )
                });
            }
        }
    }
}

fn describe_fetch_failure(status: ReplyStatus) -> &'static str {
    match status {
        ReplyStatus::BackingChanged => "its object was replaced or deleted",
        ReplyStatus::S3Unavailable => "S3 does not answer",
        ReplyStatus::S3Refused => "S3 refuses to read its object",
        ReplyStatus::Archived => "its object is archived",
        ReplyStatus::Io => "its object does not match its checksums",
        ReplyStatus::StaleEpoch => "its data has moved to another node meanwhile",
        _ => "the data node is busy, or the file has changed",
    }
}
