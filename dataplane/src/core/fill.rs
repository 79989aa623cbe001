//! Cache fills: fetches of blocks that are not on the device. All requests for the same blocks
//! share one GET from S3 (PROTOCOL R34–R37, I4, I10). Other cores that have clean data of the group
//! are asked first (`peer_read.rs`). A small file without an S3 object needs no GET: its bytes come
//! from the metadata plane, as inline data in the file layout (R142).
//!
//! A cache fill covers adjacent fetch units (256 KiB each) of one chunk of one version of the file,
//! at most 1 MiB. A later miss in the same fetch units joins the running cache fill. When the bytes
//! arrive, they answer all waiting requests. Then `fill_write.rs` writes them to the device.
//!
//! Adjacent cache fills may share one long GET (R214; `readahead.rs` decides that). They run one
//! after the other, and each hands the open GET to the next. So a GET needs only one buffer at a
//! time, and its first bytes are served before its last have arrived.
//!
//! The GET carries If-Match with the etag from the signed file layout. It never reads past the
//! object's valid bytes; the rest of the last block is zeros. If the bytes cannot be cached, they
//! are only served.

use super::first_read::FirstReads;
use super::parts::CacheFiller;
use super::pending::{BlockRangeReadId, CacheFillTaskId, PendingIo, WriteTaskId};
use super::placement::RequestRefusal;
use super::readahead::{ReadPattern, ReadaheadState};
use super::warm::CacheWarmTaskId;
use super::{
    Buffer, BufferPurpose, BufferWaiter, FetchPurpose, IoCommand, OpenGetHandle, S3FetchError,
    S3Operation, S3Request,
};
use ebb_dataplane_protocol::checksum::crc32c;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{
    CHUNK_BYTES, ChunkIndex, ContentId, FileLayout, InlineData, InodeId, ReplyStatus,
};
use ebb_store::{BLOCK_SIZE, CacheFillId};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// Number of blocks in a fetch unit (256 KiB), the smallest aligned range that is fetched from S3.
const BLOCKS_PER_S3_FETCH_UNIT: u32 = 64;
/// Number of S3 fetch units (256 KiB each) in a 4 MiB chunk.
pub(crate) const S3_FETCH_UNITS_PER_CHUNK: usize =
    CHUNK_BYTES as usize / BLOCK_SIZE / BLOCKS_PER_S3_FETCH_UNIT as usize;
const S3_FETCH_UNIT_BYTES: u64 = BLOCKS_PER_S3_FETCH_UNIT as u64 * BLOCK_SIZE as u64;
/// Maximum number of blocks that one cache fill covers: 1 MiB.
const BLOCKS_PER_CACHE_FILL_MAX: u32 = 4 * BLOCKS_PER_S3_FETCH_UNIT;
/// Maximum number of cache fills (fetches of missing blocks) in progress on a core. A request that
/// needs one more is answered `Busy`.
const CACHE_FILLS_IN_FLIGHT_MAX: usize = 4096;
/// How long a client should wait before it retries after `S3Unavailable`, in ms.
const S3_RETRY_AFTER_MS: u32 = 500;
/// While older fetches finish, the clients that wait for a fetch are told so at this interval, from
/// the time that the fetch is this old. A client waits 30 s for a reply.
const QUEUE_NOTICE_INTERVAL_MS: u64 = 8_000;
/// The reply that makes a client repeat its read, and start its timeout over (R264).
const QUEUED_FOR_FETCH: RequestRefusal =
    RequestRefusal { is_queued_for_fetch: true, ..RequestRefusal::BUSY };

const _: () = assert!(
    S3_FETCH_UNITS_PER_CHUNK == 16
        && InlineData::BYTES_MAX <= BLOCKS_PER_S3_FETCH_UNIT as usize * BLOCK_SIZE
);

pub(crate) type CacheFillKey = (InodeId, ChunkIndex, ContentId);

/// Identifies who waits for missing blocks to be fetched: the read of a block range, a write that
/// needs the old bytes of a partly written block, or a request to warm the cache.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CacheFillWaiter {
    /// A read of a block range waits for the missing blocks. The `bool` is true if that read serves
    /// a client, and false if it serves an upload or another node.
    Assembly(BlockRangeReadId, bool),
    Edge(WriteTaskId, usize),
    Warm(CacheWarmTaskId),
}

#[derive(Debug)]
pub(super) enum CacheFillState<B> {
    /// The fetch waits for an earlier fetch of the same GET, for a free buffer, or for the bytes.
    Fetching,
    /// The fetched bytes are in memory, and are being written to the device and journaled.
    InMemory { buf: Arc<B>, crcs: Vec<u32> },
    /// The fetched bytes were written to the device, and their memory buffer was released. They
    /// can't be read until the store's index lists them. Meanwhile a client's read gets `Busy`, and
    /// retries. Other tasks, such as uploads and writes, can't retry, so they fetch the same bytes
    /// again.
    OnDeviceOnly,
}

#[derive(Debug)]
pub(crate) struct CacheFillTask<B> {
    pub(crate) key: CacheFillKey,
    pub(crate) file_layout: Arc<FileLayout>,
    /// The block numbers, within the chunk, that are being fetched.
    pub(crate) blocks_in_chunk: Range<u32>,
    /// Number of bytes to fetch. It is less than the size of `blocks_in_chunk` if the S3 object
    /// ends in the last of these blocks, or a truncate cut it there. The rest of that block is
    /// filled with zeros.
    pub(super) bytes_to_fetch: u32,
    waiters_with_block_ranges: Vec<(CacheFillWaiter, Range<u32>)>,
    pub(super) state: CacheFillState<B>,
    created_ms: u64,
    pub(super) id_in_store: Option<CacheFillId>,
    pub(super) device_writes_in_flight: usize,
    /// Whether no request but `leader_fetch` has waited for these blocks so far.
    pub(super) is_unrequested: bool,
    /// Whether a client has asked for any of these blocks.
    was_read: bool,
    /// The metadata leader's `Fetch` that has begun this fill, if one has.
    pub(super) leader_fetch: Option<(CacheWarmTaskId, FetchPurpose)>,
    /// The file offset at which this fetch's GET ends.
    get_end: u64,
    /// The fetch that reads the next bytes of the same GET.
    next_in_get: Option<CacheFillTaskId>,
    /// The GET that the previous fetch has left open, until this fetch has a buffer.
    open_get: Option<OpenGetHandle>,
    /// How many of the group's peer read sources were asked for the blocks, or passed over.
    pub(crate) tried_peer_count: usize,
}

/// A notification to a [`CacheFillWaiter`] about the missing blocks that it requested: a fetch is
/// under way, the blocks have arrived, or the fetch has failed.
pub(super) enum CacheFillWaiterUpdate<B> {
    /// A fetch of the missing blocks is under way. The task that requested the blocks must count
    /// this fetch as outstanding until `Served` or `Failed` follows.
    Waits,
    /// The requested blocks have arrived. They are in `buf`, starting at byte `at`.
    Served {
        blocks: Range<u32>,
        buf: Arc<B>,
        at: usize,
        crcs: Vec<u32>,
    },
    Failed(RequestRefusal),
}

impl<B> CacheFillTask<B> {
    pub(super) fn purpose(&self) -> FetchPurpose {
        self.leader_fetch.map_or(FetchPurpose::Read, |(_, purpose)| purpose)
    }

    /// Returns the range of the file that is fetched.
    pub(super) fn byte_range(&self) -> Range<u64> {
        let start =
            self.key.1.start_offset() + u64::from(self.blocks_in_chunk.start) * BLOCK_SIZE as u64;
        start..start + u64::from(self.bytes_to_fetch)
    }

    /// Returns the result of this fetch for a task that needs `blocks`, a part of the fetched
    /// range:
    /// - `None` if the bytes have not arrived yet.
    /// - The data, if it is in memory.
    /// - `Busy` if the data is only on the device. The store's index doesn't list it yet, so the
    ///   task must retry.
    fn result_for_blocks(&self, blocks: Range<u32>) -> Option<CacheFillWaiterUpdate<B>> {
        let (buf, crcs) = match &self.state {
            CacheFillState::Fetching => return None,
            CacheFillState::OnDeviceOnly => {
                return Some(CacheFillWaiterUpdate::Failed(RequestRefusal::BUSY));
            }
            CacheFillState::InMemory { buf, crcs } => (buf, crcs),
        };
        let at = (blocks.start - self.blocks_in_chunk.start) as usize;
        let crcs = crcs[at..at + blocks.len()].to_vec();
        Some(CacheFillWaiterUpdate::Served {
            blocks,
            buf: Arc::clone(buf),
            at: at * BLOCK_SIZE,
            crcs,
        })
    }
}

/// All cache fills (fetches of missing blocks) that one data node thread has in progress.
pub(super) struct CacheFillTable<B> {
    pub(super) tasks: HashMap<CacheFillTaskId, CacheFillTask<B>>,
    task_ids_by_s3_fetch_unit:
        HashMap<CacheFillKey, [Option<CacheFillTaskId>; S3_FETCH_UNITS_PER_CHUNK]>,
    /// The ids of the cache fills whose fetched blocks are on the device, but whose journal record
    /// is not durable yet. The oldest is first.
    pub(super) awaiting_journal: VecDeque<CacheFillTaskId>,
    pub(super) readahead: ReadaheadState,
    pub(super) first_reads: FirstReads,
    /// When the last fetch of an object's bytes has succeeded.
    last_fetch_ms: Option<u64>,
    last_queue_notice_ms: u64,
    /// When the oldest of the fetches that have succeeded since that notice was created.
    oldest_success_created_ms: Option<u64>,
}

impl<B> CacheFillTable<B> {
    pub(super) fn new() -> Self {
        let (tasks, task_ids_by_s3_fetch_unit, awaiting_journal, readahead) = Default::default();
        Self {
            tasks,
            task_ids_by_s3_fetch_unit,
            awaiting_journal,
            readahead,
            first_reads: FirstReads::default(),
            last_fetch_ms: None,
            last_queue_notice_ms: 0,
            oldest_success_created_ms: None,
        }
    }

    fn task_of_fetch_unit(&self, key: &CacheFillKey, fetch_unit: u32) -> Option<CacheFillTaskId> {
        self.task_ids_by_s3_fetch_unit.get(key)?[fetch_unit as usize]
    }

    fn has_open_get(&self, fill_id: CacheFillTaskId) -> bool {
        self.tasks.get(&fill_id).is_some_and(|fill| fill.open_get.is_some())
    }
}

/// Returns how many bytes of `chunk` the file's S3 object (or its inline data) supplies. Bytes of
/// the object that a truncate has cut off don't count.
fn s3_object_bytes_in_chunk(layout: &FileLayout, chunk: ChunkIndex) -> u32 {
    layout
        .object_or_inline_valid_bytes()
        .saturating_sub(chunk.start_offset())
        .min(u64::from(CHUNK_BYTES)) as u32
}

impl<B: Buffer> CacheFiller<'_, B> {
    /// Requests `blocks`, which are not on the device, on behalf of `waiter`. Where a running fetch
    /// already covers some of the blocks, `waiter` waits for that fetch. New fetches are started
    /// for the other blocks.
    pub(crate) fn request_missing_blocks(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        layout: &Arc<FileLayout>,
        blocks: Range<u32>,
        pattern: ReadPattern,
        waiter: CacheFillWaiter,
    ) {
        let offset_of = |block: u32| chunk.start_offset() + u64::from(block) * BLOCK_SIZE as u64;
        self.read_ahead_of_miss(
            inode,
            layout,
            offset_of(blocks.start)..offset_of(blocks.end),
            pattern,
        );
        let key = (inode, chunk, layout.content_id);
        let mut at = blocks.start;
        while at < blocks.end {
            let fetch_unit = at / BLOCKS_PER_S3_FETCH_UNIT;
            let mut covering = self.cache_fills.task_of_fetch_unit(&key, fetch_unit);
            let is_written = |fill_id: &mut CacheFillTaskId| {
                self.cache_fills
                    .tasks
                    .get(fill_id)
                    .is_some_and(|fill| matches!(fill.state, CacheFillState::OnDeviceOnly))
            };
            if !matches!(waiter, CacheFillWaiter::Assembly(_, true))
                && let Some(fill_id) = covering.take_if(is_written)
            {
                self.end_cache_fill(fill_id);
            }
            let fill_id = match covering {
                Some(fill_id) => fill_id,
                None => {
                    let is_wide = pattern != ReadPattern::Random
                        || blocks.end - at >= BLOCKS_PER_S3_FETCH_UNIT;
                    let step =
                        if is_wide { BLOCKS_PER_CACHE_FILL_MAX } else { BLOCKS_PER_S3_FETCH_UNIT };
                    let to_block = (at + 1).next_multiple_of(step);
                    match self.create_cache_fill(key, layout, fetch_unit, to_block) {
                        Ok(fill_id) => {
                            self.start_cache_fill(fill_id);
                            fill_id
                        }
                        Err(refusal) => {
                            // No fetch can be started. Report the failure to `waiter`, and don't
                            // request the rest of `blocks`.
                            self.fail_cache_fill_waiter(waiter, refusal);
                            return;
                        }
                    }
                }
            };
            let Some(end) =
                self.cache_fills.tasks.get(&fill_id).map(|f| f.blocks_in_chunk.end.min(blocks.end))
            else {
                debug_assert!(false, "a granule names a fill that ended");
                return;
            };
            if end <= at {
                // The running fetch ends before block `at`, because the file was truncated there.
                // The caller still expects data from S3 at `at`, so it hasn't seen that truncate.
                // Report its view of the file as stale.
                return self.fail_cache_fill_waiter(waiter, ReplyStatus::StaleLayout.into());
            }
            self.add_cache_fill_waiter(fill_id, waiter, at..end);
            at = end;
        }
    }

    /// Returns the parts of a byte range that are neither on the device nor being fetched, in whole
    /// fetch units.
    pub(super) fn unfetched_ranges(
        &self,
        inode: InodeId,
        layout: &FileLayout,
        range: Range<u64>,
    ) -> Vec<Range<u64>> {
        let base = super::grants::to_backing_object_layout(layout);
        let end = range.end.min(layout.object_or_inline_valid_bytes());
        let mut ranges: Vec<Range<u64>> = Vec::new();
        let mut at = range.start - range.start % S3_FETCH_UNIT_BYTES;
        while at < end {
            let chunk = ChunkIndex::of_offset(at);
            let missing = self.store.missing_blocks(inode, chunk, base);
            let key = (inode, chunk, layout.content_id);
            while at < end && ChunkIndex::of_offset(at) == chunk {
                let unit = ((at - chunk.start_offset()) / S3_FETCH_UNIT_BYTES) as u32;
                let first = unit * BLOCKS_PER_S3_FETCH_UNIT;
                let overlaps = |blocks: &Range<u32>| {
                    blocks.start < first + BLOCKS_PER_S3_FETCH_UNIT && blocks.end > first
                };
                if missing.iter().any(overlaps)
                    && self.cache_fills.task_of_fetch_unit(&key, unit).is_none()
                {
                    match ranges.last_mut() {
                        Some(last) if last.end == at => last.end += S3_FETCH_UNIT_BYTES,
                        _ => ranges.push(at..at + S3_FETCH_UNIT_BYTES),
                    }
                }
                at += S3_FETCH_UNIT_BYTES;
            }
        }
        ranges
    }

    /// Fetches one of the [`Self::unfetched_ranges`] with a single GET. Leaves out the end of the
    /// range if the core has too many cache fills.
    pub(super) fn fetch_with_one_get(
        &mut self,
        inode: InodeId,
        layout: &Arc<FileLayout>,
        range: Range<u64>,
        leader_fetch: Option<(CacheWarmTaskId, FetchPurpose)>,
    ) {
        let (mut fill_ids, mut at) = (Vec::new(), range.start);
        while at < range.end {
            let chunk = ChunkIndex::of_offset(at);
            let block_of =
                |offset: u64| ((offset - chunk.start_offset()) / BLOCK_SIZE as u64) as u32;
            let (key, first) = ((inode, chunk, layout.content_id), block_of(at));
            let end =
                (first + 1).next_multiple_of(BLOCKS_PER_CACHE_FILL_MAX).min(block_of(range.end));
            let unit = first / BLOCKS_PER_S3_FETCH_UNIT;
            let Ok(fill_id) = self.create_cache_fill(key, layout, unit, end) else { break };
            fill_ids.push(fill_id);
            at += u64::from(end - first) * BLOCK_SIZE as u64;
        }
        let (get_end, mut next) = (at.min(layout.object_or_inline_valid_bytes()), None);
        for fill_id in fill_ids.into_iter().rev() {
            if let Some(fill) = self.cache_fills.tasks.get_mut(&fill_id) {
                (fill.get_end, fill.next_in_get) = (get_end, next.replace(fill_id));
                fill.leader_fetch = leader_fetch;
                if let Some(waiter) = leader_fetch.map(|(task, _)| CacheFillWaiter::Warm(task)) {
                    fill.waiters_with_block_ranges.push((waiter, fill.blocks_in_chunk.clone()));
                    self.waiter_updates.push((waiter, CacheFillWaiterUpdate::Waits));
                }
            }
        }
        if let Some(first) = next {
            self.start_cache_fill(first);
        }
    }

    /// Registers a cache fill, but doesn't start it.
    fn create_cache_fill(
        &mut self,
        key: CacheFillKey,
        layout: &Arc<FileLayout>,
        fetch_unit: u32,
        to_block: u32,
    ) -> Result<CacheFillTaskId, RequestRefusal> {
        if self.cache_fills.tasks.len() >= CACHE_FILLS_IN_FLIGHT_MAX {
            let is_recent = |ms| self.now_ms < ms + QUEUE_NOTICE_INTERVAL_MS;
            let is_queued_for_fetch = self.cache_fills.last_fetch_ms.is_some_and(is_recent);
            return Err(RequestRefusal { is_queued_for_fetch, ..QUEUED_FOR_FETCH });
        }
        let valid = s3_object_bytes_in_chunk(layout, key.1);
        let first = fetch_unit * BLOCKS_PER_S3_FETCH_UNIT;
        let fill_id = CacheFillTaskId(self.io.next_task_or_io_id());
        let table = self
            .cache_fills
            .task_ids_by_s3_fetch_unit
            .entry(key)
            .or_insert([None; S3_FETCH_UNITS_PER_CHUNK]);
        // Assign consecutive 256 KiB fetch units to the new fetch. Stop at `to_block`, or at a unit
        // that another fetch already covers.
        let mut end = first;
        while end < to_block && table[(end / BLOCKS_PER_S3_FETCH_UNIT) as usize].is_none() {
            table[(end / BLOCKS_PER_S3_FETCH_UNIT) as usize] = Some(fill_id);
            end += BLOCKS_PER_S3_FETCH_UNIT;
        }
        let end = end.min(valid.div_ceil(BLOCK_SIZE as u32));
        let start_byte = first * BLOCK_SIZE as u32;
        if start_byte >= valid {
            // This is a bug: the store reported a miss past the end of the S3 object, where the
            // file can have only holes or dirty data.
            self.unregister_s3_fetch_units(key, fill_id);
            debug_assert!(false, "a miss past the valid bytes");
            return Err(ReplyStatus::Internal.into());
        }
        let end_byte = (end * BLOCK_SIZE as u32).min(valid);
        let fill = CacheFillTask {
            key,
            file_layout: Arc::clone(layout),
            blocks_in_chunk: first..end,
            bytes_to_fetch: end_byte - start_byte,
            waiters_with_block_ranges: Vec::new(),
            state: CacheFillState::Fetching,
            created_ms: self.now_ms,
            id_in_store: None,
            device_writes_in_flight: 0,
            is_unrequested: true,
            was_read: false,
            leader_fetch: None,
            get_end: key.1.start_offset() + u64::from(end_byte),
            next_in_get: None,
            open_get: None,
            tried_peer_count: 0,
        };
        self.cache_fills.tasks.insert(fill_id, fill);
        Ok(fill_id)
    }

    /// Starts a cache fill, or makes it wait for a buffer.
    ///
    /// A fill with an open GET gets the next free buffer. Otherwise all buffers could go to fills
    /// that wait for a connection to S3, while open GETs hold all connections (R214).
    fn start_cache_fill(&mut self, fill_id: CacheFillTaskId) {
        let (fills, waiters) = (&*self.cache_fills, &*self.buffer_waiters_with_start_ms);
        let has_open_get = fills.has_open_get(fill_id);
        let must_yield = !has_open_get
            && matches!(waiters.front(), Some((BufferWaiter::Fill(id), _)) if fills.has_open_get(*id));
        if must_yield || !self.try_start_cache_fill(fill_id) {
            let waiter = (BufferWaiter::Fill(fill_id), self.now_ms);
            match has_open_get {
                true => self.buffer_waiters_with_start_ms.push_front(waiter),
                false => self.buffer_waiters_with_start_ms.push_back(waiter),
            }
        }
    }

    /// Continues a cache fill that waits for a buffer, or for space on the device. Returns `false`
    /// if it must go on waiting.
    pub(super) fn try_resume_cache_fill(&mut self, fill_id: CacheFillTaskId) -> bool {
        match self.cache_fills.tasks.get(&fill_id).map(|fill| &fill.state) {
            Some(CacheFillState::Fetching) => self.try_start_cache_fill(fill_id),
            _ => self.try_write_cache_fill(fill_id),
        }
    }

    /// Handles a cache fill that has waited too long, and returns whether its wait is over. A fill
    /// that waits for space is not cached. A fill that waits for a buffer closes its GET, but goes
    /// on waiting, because several requests may share it.
    pub(super) fn try_time_out_cache_fill(&mut self, fill_id: CacheFillTaskId) -> bool {
        let Some(fill) = self.cache_fills.tasks.get_mut(&fill_id) else { return true };
        if matches!(fill.state, CacheFillState::Fetching) {
            fill.open_get = None;
            return false;
        }
        self.end_uncached_fill(fill_id);
        true
    }

    /// Allocates a buffer for the missing blocks of `fill_id`, and starts fetching them. Returns
    /// `false` if no buffer is free. The blocks come from the first source that applies:
    /// - the content that the metadata plane sent for a small file that isn't in S3 yet (inline
    ///   data)
    /// - another core that has clean data of the placement group
    /// - S3
    fn try_start_cache_fill(&mut self, fill_id: CacheFillTaskId) -> bool {
        let Some(fill) = self.cache_fills.tasks.get(&fill_id) else { return true };
        let layout = Arc::clone(&fill.file_layout);
        if layout.backing_object.is_none() && layout.inline_data.0.is_empty() {
            self.fail_cache_fill(fill_id, ReplyStatus::Internal.into());
            return true;
        }
        let bytes = fill.blocks_in_chunk.len() * BLOCK_SIZE;
        let mut buf = match self.buffers.try_alloc(bytes, BufferPurpose::Fill) {
            Some(buf) => buf,
            None => {
                // No buffer is free. Some earlier fetches may have written their data to the device
                // already, and hold a buffer only until their journal record is durable. Make the
                // oldest of these release its buffer, and try again.
                let Some(oldest) = self.cache_fills.awaiting_journal.pop_front() else {
                    return false;
                };
                if let Some(oldest) = self.cache_fills.tasks.get_mut(&oldest) {
                    oldest.state = CacheFillState::OnDeviceOnly;
                }
                match self.buffers.try_alloc(bytes, BufferPurpose::Fill) {
                    Some(buf) => buf,
                    None => return false,
                }
            }
        };
        if layout.backing_object.is_none() {
            // The file has no S3 object yet. The metadata plane has sent its whole content as
            // `layout.inline_data`, so copy the bytes from there. Inline data is at most 128 KiB,
            // so it fits into this one buffer.
            buf.bytes_mut()[..layout.inline_data.0.len()].copy_from_slice(&layout.inline_data.0);
            self.on_block_fetch_done(fill_id, buf, Ok(()), None);
            self.finished_inline_data_fills.push(fill_id);
        } else if self.cache_fills.has_open_get(fill_id) {
            self.fetch_from_s3(fill_id, buf);
        } else {
            self.fetch_from_peers_or_s3(fill_id, buf);
        }
        true
    }

    /// Starts the S3 GET that reads the missing blocks of `fill_id` into `buf`.
    pub(crate) fn fetch_from_s3(&mut self, fill_id: CacheFillTaskId, buf: B) {
        let Some(fill) = self.cache_fills.tasks.get_mut(&fill_id) else { return };
        let (range, open_get) = (fill.byte_range(), fill.open_get.take());
        let Some(backing) = fill.file_layout.backing_object.as_ref() else { return };
        let operation = S3Operation::Fetch {
            key: backing.key.clone(),
            etag: backing.etag.clone(),
            size: backing.length,
            range,
            buf,
            get_end: fill.get_end,
            open_get,
            // A fetch for which a request waits is no guess any more.
            purpose: match fill.purpose() {
                FetchPurpose::Prefetch if !fill.is_unrequested => FetchPurpose::Open,
                purpose => purpose,
            },
        };
        let completion_token = self.io.register_pending_io(PendingIo::Fetch(fill_id));
        self.io.queued_commands.push(IoCommand::Job(S3Request { completion_token, operation }));
    }

    /// Registers `waiter` to get `blocks` when the fetch `fill_id` has them. If the bytes have
    /// already arrived, answers `waiter` at once.
    fn add_cache_fill_waiter(
        &mut self,
        fill_id: CacheFillTaskId,
        waiter: CacheFillWaiter,
        blocks: Range<u32>,
    ) {
        self.waiter_updates.push((waiter, CacheFillWaiterUpdate::Waits));
        let Some(fill) = self.cache_fills.tasks.get_mut(&fill_id) else { return };
        fill.is_unrequested = false;
        let is_first_read = matches!(waiter, CacheFillWaiter::Assembly(_, true))
            && !std::mem::replace(&mut fill.was_read, true);
        if is_first_read {
            self.cache_fills.first_reads.record_read_of_fill(fill);
        }
        match fill.result_for_blocks(blocks.clone()) {
            Some(served) => self.waiter_updates.push((waiter, served)),
            None => fill.waiters_with_block_ranges.push((waiter, blocks)),
        }
    }

    fn fail_cache_fill_waiter(&mut self, waiter: CacheFillWaiter, refusal: RequestRefusal) {
        self.waiter_updates.extend([
            (waiter, CacheFillWaiterUpdate::Waits),
            (waiter, CacheFillWaiterUpdate::Failed(refusal)),
        ]);
    }

    pub(crate) fn on_block_fetch_done(
        &mut self,
        fill_id: CacheFillTaskId,
        mut buf: B,
        result: Result<(), S3FetchError>,
        open_get: Option<OpenGetHandle>,
    ) {
        // Damage concerns only this fill's bytes. Any other error also fails the rest of the GET.
        if matches!(result, Ok(()) | Err(S3FetchError::Damaged)) {
            self.start_next_fill_of_get(fill_id, open_get);
        }
        if let Err(e) = result {
            let refusal = match e {
                S3FetchError::Changed => ReplyStatus::BackingChanged.into(),
                S3FetchError::Unavailable => {
                    RequestRefusal::with_retry_after(ReplyStatus::S3Unavailable, S3_RETRY_AFTER_MS)
                }
                S3FetchError::Damaged => ReplyStatus::Io.into(),
                S3FetchError::Refused => ReplyStatus::S3Refused.into(),
                S3FetchError::Archived => ReplyStatus::Archived.into(),
            };
            return self.fail_cache_fill(fill_id, refusal);
        }
        let Some(fill) = self.cache_fills.tasks.get_mut(&fill_id) else { return };
        let bytes = fill.blocks_in_chunk.len() * BLOCK_SIZE;
        buf.bytes_mut()[fill.bytes_to_fetch as usize..bytes].fill(0);
        let crcs: Vec<u32> = buf.bytes()[..bytes].chunks(BLOCK_SIZE).map(crc32c).collect();
        fill.state = CacheFillState::InMemory { buf: Arc::new(buf), crcs };
        for (to, blocks) in std::mem::take(&mut fill.waiters_with_block_ranges) {
            self.waiter_updates.extend(fill.result_for_blocks(blocks).map(|served| (to, served)));
        }
        if fill.file_layout.backing_object.is_some() {
            let created_ms = fill.created_ms;
            self.tell_queued_readers_of_progress(created_ms);
        }
    }

    /// Records the success of a fetch that was created at `created_ms`. Now and then, answers the
    /// clients' reads that have long waited behind such fetches. Their own fetches keep their
    /// places in the queue, and the repeated reads join them again.
    fn tell_queued_readers_of_progress(&mut self, created_ms: u64) {
        let (fills, now_ms) = (&mut *self.cache_fills, self.now_ms);
        fills.last_fetch_ms = Some(now_ms);
        let oldest_ms = fills.oldest_success_created_ms.map_or(created_ms, |ms| ms.min(created_ms));
        if now_ms < fills.last_queue_notice_ms + QUEUE_NOTICE_INTERVAL_MS {
            fills.oldest_success_created_ms = Some(oldest_ms);
            return;
        }
        (fills.last_queue_notice_ms, fills.oldest_success_created_ms) = (now_ms, None);
        let is_client = |(waiter, _): &mut (CacheFillWaiter, Range<u32>)| {
            matches!(waiter, CacheFillWaiter::Assembly(_, true))
        };
        for fill in fills.tasks.values_mut() {
            if fill.created_ms >= oldest_ms && fill.created_ms + QUEUE_NOTICE_INTERVAL_MS <= now_ms
            {
                for (waiter, _) in fill.waiters_with_block_ranges.extract_if(.., is_client) {
                    let refusal = CacheFillWaiterUpdate::Failed(QUEUED_FOR_FETCH);
                    self.waiter_updates.push((waiter, refusal));
                }
            }
        }
    }

    fn start_next_fill_of_get(&mut self, fill_id: CacheFillTaskId, get: Option<OpenGetHandle>) {
        let tasks = &mut self.cache_fills.tasks;
        if let Some(next_id) = tasks.get_mut(&fill_id).and_then(|fill| fill.next_in_get.take())
            && let Some(next) = tasks.get_mut(&next_id)
        {
            next.open_get = get;
            self.start_cache_fill(next_id);
        }
    }

    /// Fails a cache fill, and the later ones of the same GET.
    fn fail_cache_fill(&mut self, fill_id: CacheFillTaskId, refusal: RequestRefusal) {
        let mut next = Some(fill_id);
        while let Some(fill_id) = next
            && let Some(fill) = self.cache_fills.tasks.get_mut(&fill_id)
        {
            let waiters = std::mem::take(&mut fill.waiters_with_block_ranges);
            next = fill.next_in_get.take();
            // Remove the failed fetch before its waiters are told, so that a retry starts a new
            // fetch instead of joining this one.
            self.end_cache_fill(fill_id);
            for (to, _) in waiters {
                self.waiter_updates.push((to, CacheFillWaiterUpdate::Failed(refusal)));
            }
        }
    }

    pub(super) fn end_cache_fill(&mut self, fill_id: CacheFillTaskId) {
        let Some(fill) = self.cache_fills.tasks.remove(&fill_id) else { return };
        debug_assert!(fill.waiters_with_block_ranges.is_empty() && fill.next_in_get.is_none());
        if let Some(id_in_store) = fill.id_in_store {
            self.store.abort_cache_fill(id_in_store);
        }
        self.unregister_s3_fetch_units(fill.key, fill_id);
    }

    fn unregister_s3_fetch_units(&mut self, key: CacheFillKey, fill_id: CacheFillTaskId) {
        let Some(table) = self.cache_fills.task_ids_by_s3_fetch_unit.get_mut(&key) else { return };
        for slot in table.iter_mut().filter(|slot| **slot == Some(fill_id)) {
            *slot = None;
        }
        if table.iter().all(Option::is_none) {
            self.cache_fills.task_ids_by_s3_fetch_unit.remove(&key);
        }
    }
}
