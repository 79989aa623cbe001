//! Cache fills: fetches of blocks that are not on the device. All requests for the same blocks
//! share one GET from S3 (PROTOCOL §9, I4, I10). If the placement group has just migrated, its
//! former primary is asked first (`peer_read.rs`). A small file without an S3 object needs no GET:
//! its bytes come from the metadata plane, as inline data in the file layout (R142).
//!
//! A cache fill covers adjacent fetch units (256 KiB each) of one chunk of one version of the file,
//! at most 1 MiB. A later miss in the same fetch units joins the running cache fill. When the bytes
//! arrive, they answer all waiting requests. Then they are written to the device and journaled as
//! clean. The bytes stay in memory until that journal record is durable, because the index doesn't
//! show them before. Only a shortage of buffers releases them earlier.
//!
//! The GET carries If-Match with the etag from the signed file layout. It never reads past the
//! object's valid bytes; the rest of the last block is zeros. If the bytes cannot be cached, they
//! are only served.

use super::parts::CacheFiller;
use super::pending::{BlockRangeReadId, CacheFillTaskId, DurabilityWaiter, PendingIo, WriteTaskId};
use super::placement::RequestRefusal;
use super::warm::CacheWarmTaskId;
use super::{Buffer, BufferPurpose, BufferWaiter, IoCommand, S3FetchError, S3Operation, S3Request};
use ebb_dataplane_protocol::checksum::crc32c;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{
    CHUNK_BYTES, CHUNKS_PER_STRIPE, ChunkIndex, ContentId, FileLayout, InlineData, InodeId,
    ReplyStatus, SessionId,
};
use ebb_store::{BLOCK_SIZE, CacheFillId, CacheFillOp, WriteError};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// Number of blocks in a fetch unit (256 KiB), the smallest aligned range that is fetched from S3.
const BLOCKS_PER_S3_FETCH_UNIT: u32 = 64;
/// Number of S3 fetch units (256 KiB each) in a 4 MiB chunk.
pub(crate) const S3_FETCH_UNITS_PER_CHUNK: usize =
    CHUNK_BYTES as usize / BLOCK_SIZE / BLOCKS_PER_S3_FETCH_UNIT as usize;
/// Maximum number of fetch units (256 KiB each) that one GET from S3 covers: 1 MiB in all.
const S3_FETCH_UNITS_PER_GET_MAX: u32 = 4;
/// Maximum number of cache fills (fetches of missing blocks) in progress on a core. A request that
/// needs one more is answered `Busy`.
const CACHE_FILLS_IN_FLIGHT_MAX: usize = 4096;
/// Maximum number of read-ahead fetches in progress that no request waits for yet.
const READAHEADS_IN_FLIGHT_MAX: usize = 4;
/// Number of bytes that are fetched from S3 ahead of a sequential reader.
const READAHEAD_BYTES: u64 = 2 << 20;
/// Maximum number of readers, each an (inode, session) pair, whose position is tracked to detect
/// sequential reads.
const READAHEAD_TRACKED_READERS_MAX: usize = 256;
/// How long a client should wait before it retries after `S3Unavailable`, in ms.
const S3_RETRY_AFTER_MS: u32 = 500;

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
enum CacheFillState<B> {
    /// The fetch waits for a free buffer, or for the bytes to arrive.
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
    bytes_to_fetch: u32,
    waiters_with_block_ranges: Vec<(CacheFillWaiter, Range<u32>)>,
    state: CacheFillState<B>,
    id_in_store: Option<CacheFillId>,
    device_writes_in_flight: usize,
    is_readahead: bool,
    /// Whether the blocks were already requested from the placement group's former primary, which
    /// is tried once before S3.
    pub(crate) has_tried_former_primary: bool,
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
                return Some(CacheFillWaiterUpdate::Failed(RequestRefusal::with_retry_after(
                    ReplyStatus::Busy,
                    super::BUSY_RETRY_AFTER_MS,
                )));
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
    pub(super) readahead: ReadaheadState,
}

impl<B> CacheFillTable<B> {
    pub(super) fn new() -> Self {
        let (tasks, task_ids_by_s3_fetch_unit, readahead) = Default::default();
        Self { tasks, task_ids_by_s3_fetch_unit, readahead }
    }
}

/// Detects sequential readers, and counts the read-ahead fetches that are started for them.
#[derive(Default)]
pub(crate) struct ReadaheadState {
    next_offset_by_reader: HashMap<(InodeId, SessionId), u64>,
    unawaited_readahead_count: usize,
    /// The ids of the cache fills whose fetched blocks are on the device, but whose journal record
    /// is not durable yet. The oldest is first.
    cache_fills_awaiting_journal: VecDeque<CacheFillTaskId>,
}

impl ReadaheadState {
    /// Records a read of bytes `[at, to)` of a file. Returns whether the read starts at 0, or at or
    /// near the end of the same session's last read of the file.
    pub(crate) fn detect_sequential_read(
        &mut self,
        inode: InodeId,
        session: SessionId,
        at: u64,
        to: u64,
    ) -> bool {
        if self.next_offset_by_reader.len() >= READAHEAD_TRACKED_READERS_MAX
            && !self.next_offset_by_reader.contains_key(&(inode, session))
        {
            // `next_offset_by_reader` has reached its size limit, so forget the positions of all
            // readers. That costs each sequential reader only one fetch without readahead.
            self.next_offset_by_reader.clear();
        }
        let expected = self.next_offset_by_reader.insert((inode, session), to);
        // A sequential reader has several reads in flight, which arrive slightly out of order. So
        // allow a distance of up to one chunk from the expected offset.
        expected.is_some_and(|e| at.abs_diff(e) <= u64::from(CHUNK_BYTES)) || at == 0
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
        sequential: bool,
        waiter: CacheFillWaiter,
    ) {
        let key = (inode, chunk, layout.content_id);
        let mut at = blocks.start;
        while at < blocks.end {
            let fetch_unit = at / BLOCKS_PER_S3_FETCH_UNIT;
            let mut covering = self
                .cache_fills
                .task_ids_by_s3_fetch_unit
                .get(&key)
                .and_then(|g| g[fetch_unit as usize]);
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
                    let wide = sequential || blocks.end - at >= BLOCKS_PER_S3_FETCH_UNIT;
                    let to_block = if wide {
                        (fetch_unit / S3_FETCH_UNITS_PER_GET_MAX + 1)
                            * S3_FETCH_UNITS_PER_GET_MAX
                            * BLOCKS_PER_S3_FETCH_UNIT
                    } else {
                        (fetch_unit + 1) * BLOCKS_PER_S3_FETCH_UNIT
                    };
                    match self.create_cache_fill(key, layout, fetch_unit, to_block, false) {
                        Ok(fill_id) => fill_id,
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
                return self.fail_cache_fill_waiter(
                    waiter,
                    RequestRefusal::from_status(ReplyStatus::StaleLayout),
                );
            }
            self.add_cache_fill_waiter(fill_id, waiter, at..end);
            at = end;
        }
        if sequential {
            let end = chunk.start_offset() + u64::from(blocks.end) * BLOCK_SIZE as u64;
            self.start_readahead(inode, layout, end);
        }
    }

    /// Starts fetching the blocks after file offset `from` for a sequential reader. Stops at the
    /// end of the file's current 16 MiB stripe, because another node or thread may serve the next
    /// stripe.
    fn start_readahead(&mut self, inode: InodeId, layout: &Arc<FileLayout>, from: u64) {
        let stripe_end = (ChunkIndex::of_offset(from.saturating_sub(1)).0 / CHUNKS_PER_STRIPE + 1)
            * CHUNKS_PER_STRIPE;
        let mut at = from;
        while at < from + READAHEAD_BYTES
            && self.cache_fills.readahead.unawaited_readahead_count < READAHEADS_IN_FLIGHT_MAX
        {
            let chunk = ChunkIndex::of_offset(at);
            let block = ((at - chunk.start_offset()) / BLOCK_SIZE as u64) as u32;
            let fetch_unit = block / BLOCKS_PER_S3_FETCH_UNIT;
            if chunk.0 >= stripe_end
                || s3_object_bytes_in_chunk(layout, chunk)
                    <= fetch_unit * BLOCKS_PER_S3_FETCH_UNIT * BLOCK_SIZE as u32
            {
                return;
            }
            let to_block = (fetch_unit / S3_FETCH_UNITS_PER_GET_MAX + 1)
                * S3_FETCH_UNITS_PER_GET_MAX
                * BLOCKS_PER_S3_FETCH_UNIT;
            at = chunk.start_offset() + u64::from(to_block) * BLOCK_SIZE as u64;
            let key = (inode, chunk, layout.content_id);
            if self
                .cache_fills
                .task_ids_by_s3_fetch_unit
                .get(&key)
                .is_some_and(|g| g[fetch_unit as usize].is_some())
            {
                continue;
            }
            let base = super::grants::to_backing_object_layout(layout);
            let first = fetch_unit * BLOCKS_PER_S3_FETCH_UNIT;
            let plan = self.store.plan_read(inode, chunk, first..first + 1, base);
            let missing =
                plan.segments.iter().any(|p| p.data_source == ebb_store::BlockDataSource::Miss);
            if let Some(guard) = plan.block_read_guard {
                self.store.release_read_guard(guard);
            }
            if !missing {
                continue;
            }
            if self.create_cache_fill(key, layout, fetch_unit, to_block, true).is_err() {
                return;
            }
        }
    }

    fn create_cache_fill(
        &mut self,
        key: CacheFillKey,
        layout: &Arc<FileLayout>,
        fetch_unit: u32,
        to_block: u32,
        ahead: bool,
    ) -> Result<CacheFillTaskId, RequestRefusal> {
        if self.cache_fills.tasks.len() >= CACHE_FILLS_IN_FLIGHT_MAX {
            return Err(RequestRefusal::with_retry_after(
                ReplyStatus::Busy,
                super::BUSY_RETRY_AFTER_MS,
            ));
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
            return Err(RequestRefusal::from_status(ReplyStatus::Internal));
        }
        let fill = CacheFillTask {
            key,
            file_layout: Arc::clone(layout),
            blocks_in_chunk: first..end,
            bytes_to_fetch: (end * BLOCK_SIZE as u32).min(valid) - start_byte,
            waiters_with_block_ranges: Vec::new(),
            state: CacheFillState::Fetching,
            id_in_store: None,
            device_writes_in_flight: 0,
            is_readahead: ahead,
            has_tried_former_primary: false,
        };
        if ahead {
            self.cache_fills.readahead.unawaited_readahead_count += 1;
        }
        self.cache_fills.tasks.insert(fill_id, fill);
        if !self.try_start_cache_fill(fill_id) {
            self.buffer_waiters_with_start_ms.push_back((BufferWaiter::Fill(fill_id), self.now_ms));
        }
        Ok(fill_id)
    }

    /// Allocates a buffer for the missing blocks of `fill_id`, and starts fetching them. Returns
    /// `false` if no buffer is free. The blocks come from the first source that applies:
    /// - the content that the metadata plane sent for a small file that isn't in S3 yet (inline
    ///   data)
    /// - the node that served the placement group before a recent migration
    /// - S3
    pub(crate) fn try_start_cache_fill(&mut self, fill_id: CacheFillTaskId) -> bool {
        let Some(fill) = self.cache_fills.tasks.get(&fill_id) else { return true };
        let layout = Arc::clone(&fill.file_layout);
        if layout.backing_object.is_none() && layout.inline_data.0.is_empty() {
            self.fail_cache_fill(fill_id, RequestRefusal::from_status(ReplyStatus::Internal));
            return true;
        }
        let bytes = fill.blocks_in_chunk.len() * BLOCK_SIZE;
        let mut buf = match self.buffers.try_alloc(bytes, BufferPurpose::Fill) {
            Some(buf) => buf,
            None => {
                // No buffer is free. Some earlier fetches may have written their data to the device
                // already, and hold a buffer only until their journal record is durable. Make the
                // oldest of these release its buffer, and try again.
                let Some(oldest) =
                    self.cache_fills.readahead.cache_fills_awaiting_journal.pop_front()
                else {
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
            self.on_block_fetch_done(fill_id, buf, Ok(()));
            self.finished_inline_data_fills.push(fill_id);
        } else if let Some(buf) = self.try_fill_from_former_primary(fill_id, buf) {
            self.fetch_from_s3(fill_id, buf);
        }
        true
    }

    /// Starts the S3 GET that reads the missing blocks of `fill_id` into `buf`.
    pub(crate) fn fetch_from_s3(&mut self, fill_id: CacheFillTaskId, buf: B) {
        let Some(fill) = self.cache_fills.tasks.get(&fill_id) else { return };
        let Some(backing) = fill.file_layout.backing_object.as_ref() else { return };
        let start =
            fill.key.1.start_offset() + u64::from(fill.blocks_in_chunk.start) * BLOCK_SIZE as u64;
        let operation = S3Operation::Fetch {
            key: backing.key.clone(),
            etag: backing.etag.clone(),
            size: backing.length,
            range: start..start + u64::from(fill.bytes_to_fetch),
            buf,
            at: 0,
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
        if std::mem::take(&mut fill.is_readahead) {
            self.cache_fills.readahead.unawaited_readahead_count -= 1;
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
    ) {
        if let Err(e) = result {
            let refusal = match e {
                S3FetchError::Changed => RequestRefusal::from_status(ReplyStatus::BackingChanged),
                S3FetchError::Unavailable => {
                    RequestRefusal::with_retry_after(ReplyStatus::S3Unavailable, S3_RETRY_AFTER_MS)
                }
                S3FetchError::Damaged => RequestRefusal::from_status(ReplyStatus::Io),
                S3FetchError::Refused => RequestRefusal::from_status(ReplyStatus::S3Refused),
                S3FetchError::Archived => RequestRefusal::from_status(ReplyStatus::Archived),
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
    }

    /// Writes the blocks that `fill_id` has fetched to the device, to cache them there. Does
    /// nothing if the fetched bytes are not in memory.
    pub(super) fn write_cache_fill_to_device(&mut self, fill_id: CacheFillTaskId) {
        let Some(fill) = self.cache_fills.tasks.get(&fill_id) else { return };
        let CacheFillState::InMemory { buf, .. } = &fill.state else { return };
        let buf = Arc::clone(buf);
        let (inode, chunk, content_id) = fill.key;
        // Don't cache the fetched bytes if the file's clean content has a newer version (content
        // id) by now, or if the file was deleted. The waiting requests are still served.
        let current =
            self.grant_cache.file_layout(inode).is_none_or(|v| v.content_id == content_id)
                && self.store.newest_content_id_of_inode(inode) <= content_id;
        if !current || self.recently_dropped_inodes.peek(&inode).is_some() {
            return self.end_cache_fill(fill_id);
        }
        let Some(fill) = self.cache_fills.tasks.get_mut(&fill_id) else { return };
        let op = CacheFillOp {
            inode,
            chunk,
            first_block_in_chunk: fill.blocks_in_chunk.start,
            block_count: fill.blocks_in_chunk.len() as u32,
            content_id,
            last_block_valid_bytes: fill.bytes_to_fetch
                - (fill.blocks_in_chunk.len() as u32 - 1) * BLOCK_SIZE as u32,
        };
        match self.store.begin_cache_fill(&op) {
            Ok(plan) => {
                fill.id_in_store = Some(plan.id);
                fill.device_writes_in_flight = plan.device_writes.len();
                for w in plan.device_writes {
                    let token = self.io.register_pending_io(PendingIo::FillData(fill_id));
                    let buf = Arc::clone(&buf);
                    self.io.queued_commands.push(IoCommand::Write {
                        token,
                        offset: w.device_byte_offset,
                        buf,
                        range: w.buffer_byte_range,
                    });
                }
                if self
                    .cache_fills
                    .tasks
                    .get(&fill_id)
                    .is_some_and(|f| f.device_writes_in_flight == 0)
                {
                    self.commit_cache_fill(fill_id);
                }
            }
            Err(WriteError::NoSpace { needed, evictable }) => {
                if evictable > 0 {
                    self.space_reclaim.start_eviction(needed, self.store, self.io);
                }
                self.end_cache_fill(fill_id);
            }
            Err(e) => {
                tracing::debug!(%inode, %chunk, error = %e, "fill not cached");
                self.end_cache_fill(fill_id);
            }
        }
    }

    pub(crate) fn on_cache_fill_written(&mut self, fill_id: CacheFillTaskId) {
        let Some(fill) = self.cache_fills.tasks.get_mut(&fill_id) else { return };
        fill.device_writes_in_flight -= 1;
        if fill.device_writes_in_flight == 0 {
            self.commit_cache_fill(fill_id);
        }
    }

    fn commit_cache_fill(&mut self, fill_id: CacheFillTaskId) {
        let Some(fill) = self.cache_fills.tasks.get_mut(&fill_id) else { return };
        let (Some(id_in_store), CacheFillState::InMemory { crcs, .. }) =
            (fill.id_in_store.take(), &fill.state)
        else {
            return;
        };
        match self.store.commit_cache_fill(id_in_store, crcs) {
            Ok(ticket) => {
                self.cache_fills.readahead.cache_fills_awaiting_journal.push_back(fill_id);
                self.io.wait_until_durable(ticket, DurabilityWaiter::Fill(fill_id));
            }
            Err(e) => {
                tracing::debug!(error = %e, "fill not cached");
                self.end_cache_fill(fill_id);
            }
        }
    }

    pub(crate) fn on_cache_fill_durable(&mut self, fill_id: CacheFillTaskId) {
        // The journal record for the fetched blocks is durable, so the store's index now lists
        // them. Remove this fetch from the queue of fetches that wait for the journal. It is near
        // the front, because journal records become durable in order.
        self.cache_fills.readahead.cache_fills_awaiting_journal.retain(|other| *other != fill_id);
        self.end_cache_fill(fill_id);
    }

    fn fail_cache_fill(&mut self, fill_id: CacheFillTaskId, refusal: RequestRefusal) {
        let waiters = self
            .cache_fills
            .tasks
            .get_mut(&fill_id)
            .map(|f| std::mem::take(&mut f.waiters_with_block_ranges));
        // Remove the failed fetch before its waiters are told, so that a retry starts a new fetch
        // instead of joining this one.
        self.end_cache_fill(fill_id);
        for (to, _) in waiters.unwrap_or_default() {
            self.waiter_updates.push((to, CacheFillWaiterUpdate::Failed(refusal)));
        }
    }

    fn end_cache_fill(&mut self, fill_id: CacheFillTaskId) {
        let Some(fill) = self.cache_fills.tasks.remove(&fill_id) else { return };
        debug_assert!(fill.waiters_with_block_ranges.is_empty());
        if fill.is_readahead {
            self.cache_fills.readahead.unawaited_readahead_count -= 1;
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_recognised_and_bounded() {
        let mut r = ReadaheadState::default();
        let (i, s) = (InodeId(1), SessionId(1));
        assert!(r.detect_sequential_read(i, s, 0, 4096), "a file is mostly read from its start");
        assert!(r.detect_sequential_read(i, s, 4096, 8192));
        assert!(!r.detect_sequential_read(i, s, 1 << 30, (1 << 30) + 1));
        for n in 0..10_000 {
            r.detect_sequential_read(InodeId(n), s, 5, 6);
            assert!(r.next_offset_by_reader.len() <= READAHEAD_TRACKED_READERS_MAX);
        }
    }
}
