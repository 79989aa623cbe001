//! Block range reads: each collects a range of a chunk's blocks in one result buffer, from the
//! device, from S3, and from holes (zeros).
//!
//! While the kernel reads into a buffer, no other operation may use that buffer. So only one device
//! read at a time goes directly into the result buffer. The other device reads go in parallel into
//! scratch buffers, and are copied later. If no scratch buffer is free, the device reads run one
//! after another. That is slower but never stuck, because a block range read waits only for its
//! result buffer.
//!
//! A client's read that must come entirely from S3 allocates its result buffer only when the bytes
//! have arrived. So a slow S3 doesn't tie up the buffers that reads of cached data need.
//!
//! Each block from the device is verified against its checksum in the store's index (I10). After a
//! mismatch, the range is read once more. If the mismatch remains, clean data is dropped and
//! fetched from S3. Dirty data is not in S3, so its read fails with the status `Io`.

use super::dram::DramBlockCache;
use super::fill::CacheFillWaiter;
use super::grants::to_backing_object_layout;
use super::pending::{BlockRangeReadId, DeviceReadSegment, DurabilityWaiter, PendingIo, UploadId};
use super::placement::RequestRefusal;
use super::readahead::ReadPattern;
use super::{Buffer, BufferAllocator, BufferPurpose, BufferWaiter, Core, PayloadSegment};
use ebb_dataplane_protocol::checksum::crc32c;
use ebb_dataplane_protocol::{ChunkIndex, FileLayout, Generation, InodeId, ReplyStatus};
use ebb_store::{BLOCK_SIZE, BlockDataSource, BlockReadGuard, ReadPlan, zero_block_crc};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// Maximum size in bytes of a device read that may use a temporary buffer. A larger read always
/// goes directly into the result buffer.
const SCRATCH_READ_BUFFER_BYTES_MAX: usize = 64 << 10;
/// Maximum number of temporary buffers that the read of one block range may hold at a time.
const SCRATCH_BUFFERS_PER_READ_MAX: usize = 32;
/// Maximum number of attempts to read a block range that fails its checksums, including the attempt
/// after a repair.
const READ_ATTEMPTS_MAX: u8 = 3;

/// Describes a range of one chunk's blocks that is to be collected in a buffer, from the device,
/// from S3 or from holes.
#[derive(Clone, Debug)]
pub(crate) struct BlockRangeRequest {
    pub(crate) inode: InodeId,
    pub(crate) chunk: ChunkIndex,
    pub(crate) blocks_in_chunk: Range<u32>,
    pub(crate) file_layout: Arc<FileLayout>,
    /// `None` reads the file's current data. A flush to S3 sets this to its write generation, the
    /// number that tags the writes belonging to that flush. The read then ignores all later writes.
    pub(crate) as_of_sealed_generation: Option<Generation>,
    /// Whether another core asks. Then only clean data is read, and nothing is fetched.
    pub(crate) is_for_peer: bool,
    pub(crate) buffer_purpose: BufferPurpose,
    /// Decides how much a cache miss reads ahead from S3.
    pub(crate) read_pattern: ReadPattern,
}

/// The task that gets the blocks of a range once all are read: a client's read, an upload, or
/// another node's read.
#[derive(Clone, Copy, Debug)]
pub(crate) enum BlockRangeRequester {
    Read(u64),
    /// A read of many files, and this file's position in it. Fails instead of waiting for a buffer
    /// or for a fetch.
    ReadMany(u64, u16),
    Upload(UploadId, usize),
    Peer(u64),
}

/// The data and checksums of a block range that was read completely.
#[derive(Debug)]
pub(crate) struct BlockRangeData<B> {
    /// The buffer with the data. `None`: the data is in `dram_cache_blocks`, or, if that list is
    /// empty, the data is all zeros.
    pub(crate) data_buf: Option<B>,
    /// The data as shared blocks of the RAM cache (`dram` tier), if that cache had the whole range.
    /// Otherwise empty.
    pub(crate) dram_cache_blocks: Vec<PayloadSegment<B>>,
    /// One checksum per block.
    pub(crate) block_crcs: Vec<u32>,
    /// Whether some of the blocks were not on the device and had to be fetched.
    pub(crate) had_cache_miss: bool,
    /// Whether all blocks are clean, and so belong to the content that the request has named.
    pub(crate) is_clean: bool,
}

impl<B> BlockRangeData<B> {
    /// Converts the blocks that were read into the payload segments of a reply. `bytes` is the
    /// total length of the payload.
    pub(crate) fn into_payload_segments(self, bytes: usize) -> Vec<PayloadSegment<B>> {
        match self.data_buf {
            Some(buf) => vec![PayloadSegment::Buf(buf, 0..bytes)],
            None if self.dram_cache_blocks.is_empty() => vec![PayloadSegment::Zeros(bytes)],
            None => self.dram_cache_blocks,
        }
    }
}

#[derive(Debug)]
pub(crate) struct BlockRangeRead<B> {
    request: BlockRangeRequest,
    requester: BlockRangeRequester,
    store_read_guard: Option<BlockReadGuard>,
    is_result_buf_allocated: bool,
    /// Whether fetched blocks were dropped because no result buffer was free when they arrived. The
    /// whole range must then be read again.
    needs_restart_for_lack_of_buf: bool,
    /// The buffer for the result. `None` before it is allocated, and while the kernel reads into
    /// it.
    result_buf: Option<B>,
    /// If the RAM cache has the whole range, this list has shared references to the cached blocks,
    /// and `result_buf` is not needed. Otherwise the list is empty.
    dram_cache_blocks: Vec<PayloadSegment<B>>,
    block_crcs: Vec<u32>,
    unread_segments: VecDeque<DeviceReadSegment>,
    /// Data to copy into the result buffer once the kernel has finished reading into that buffer:
    /// (source buffer, source range, offset in the result buffer).
    pending_copies_to_result_buf: Vec<(PendingCopySourceBuf<B>, Range<usize>, usize)>,
    device_reads_in_flight: usize,
    scratch_buffer_count: usize,
    pending_cache_fill_count: usize,
    had_cache_miss: bool,
    is_clean: bool,
    failure: Option<RequestRefusal>,
    /// `Some` if a block did not match its checksum, or its device read failed. The value says
    /// whether any such block was dirty.
    crc_mismatch_is_in_dirty_data: Option<bool>,
    read_attempt_count: u8,
}

#[derive(Debug)]
enum PendingCopySourceBuf<B> {
    Own(B),
    Shared(Arc<B>),
}

impl<B: Buffer> Core<B> {
    /// Starts reading a range of blocks from memory, the device or S3. The result goes to
    /// `requester`.
    pub(crate) fn start_block_range_read(
        &mut self,
        range_request: BlockRangeRequest,
        requester: BlockRangeRequester,
    ) {
        assert!(range_request.blocks_in_chunk.start < range_request.blocks_in_chunk.end);
        let id = BlockRangeReadId(self.io.next_task_or_io_id());
        let blocks = range_request.blocks_in_chunk.len();
        let assembly = BlockRangeRead {
            request: range_request,
            requester,
            store_read_guard: None,
            is_result_buf_allocated: false,
            needs_restart_for_lack_of_buf: false,
            result_buf: None,
            dram_cache_blocks: Vec::new(),
            block_crcs: vec![zero_block_crc(); blocks],
            unread_segments: VecDeque::new(),
            pending_copies_to_result_buf: Vec::new(),
            device_reads_in_flight: 0,
            scratch_buffer_count: 0,
            pending_cache_fill_count: 0,
            had_cache_miss: false,
            is_clean: true,
            failure: None,
            crc_mismatch_is_in_dirty_data: None,
            read_attempt_count: 1,
        };
        self.block_range_reads.insert(id, assembly);
        self.dispatch_block_range_read(id);
    }

    fn plan_block_range_read(&mut self, range_request: &BlockRangeRequest) -> Option<ReadPlan> {
        let BlockRangeRequest { inode, chunk, .. } = *range_request;
        let base = to_backing_object_layout(&range_request.file_layout);
        let blocks = range_request.blocks_in_chunk.clone();
        if range_request.is_for_peer {
            return self.store.plan_peer_read(inode, chunk, blocks, base);
        }
        match range_request.as_of_sealed_generation {
            None => Some(self.store.plan_read(inode, chunk, blocks, base)),
            Some(g) => self.store.plan_read_for_flush(inode, g, chunk, blocks, base),
        }
    }

    /// The store may have a truncate whose layout isn't cached yet, or that came while the read
    /// waited. With an older layout, the object's bytes would show where dirty blocks were (R262).
    fn may_read_with_layout(&self, range_request: &BlockRangeRequest) -> bool {
        let BlockRangeRequest { inode, chunk, ref file_layout, .. } = *range_request;
        let scope = self.store.file_scope_of_chunk(inode, chunk);
        self.is_layout_current(inode, file_layout)
            && self.store.layout_version_and_is_durable(scope).0 <= file_layout.version
    }

    /// Looks up in the store where each block of the block range read `id` is, and starts the
    /// device reads and S3 fetches for these blocks. Returns `false` if no buffer for the result is
    /// free; the caller must then try again later.
    pub(crate) fn try_dispatch_block_range_read(&mut self, id: BlockRangeReadId) -> bool {
        let Some(a) = self.block_range_reads.get(&id) else { return true };
        let (range_request, requester) = (a.request.clone(), a.requester);
        let current = range_request.as_of_sealed_generation.is_none() && !range_request.is_for_peer;
        if current && !self.may_read_with_layout(&range_request) {
            self.fail_block_range_read(id, ReplyStatus::StaleLayout.into());
            return true;
        }
        let Some(plan) = self.plan_block_range_read(&range_request) else {
            self.fail_block_range_read(id, ReplyStatus::StaleGeneration.into());
            return true;
        };
        let may_wait = !matches!(requester, BlockRangeRequester::ReadMany(..));
        if !may_wait && plan.segments.iter().any(|p| p.data_source == BlockDataSource::Miss) {
            if let Some(guard) = plan.block_read_guard {
                self.store.release_read_guard(guard);
            }
            self.fail_block_range_read(id, RequestRefusal::BUSY);
            return true;
        }
        if let Some(a) = self.block_range_reads.get_mut(&id) {
            let mut sources = plan.segments.iter().map(|segment| &segment.data_source);
            a.is_clean &=
                !sources.any(|s| matches!(s, BlockDataSource::Device { dirty: true, .. }));
        }
        let all_zero = plan.segments.iter().all(|p| p.data_source == BlockDataSource::Zero);
        if !all_zero
            && range_request.buffer_purpose == BufferPurpose::Reply
            && self.try_read_from_dram_cache(id, &plan)
        {
            if let Some(guard) = plan.block_read_guard {
                self.store.release_read_guard(guard);
            }
            self.finish_block_range_read(id);
            return true;
        }
        let Some(a) = self.block_range_reads.get_mut(&id) else { return true };
        let is_cold = plan.segments.iter().all(|p| p.data_source == BlockDataSource::Miss);
        let defers_buf_alloc =
            is_cold && range_request.buffer_purpose == BufferPurpose::Reply && !a.had_cache_miss;
        if !all_zero && !a.is_result_buf_allocated && !defers_buf_alloc {
            let Some(buf) = self.buffers.try_alloc(
                range_request.blocks_in_chunk.len() * BLOCK_SIZE,
                range_request.buffer_purpose,
            ) else {
                // No buffer is free, so this read must wait. Release the guard that stops the store
                // from reusing the device blocks in `plan`, because writes may need that space
                // meanwhile. The next attempt makes a new plan.
                if let Some(guard) = plan.block_read_guard {
                    self.store.release_read_guard(guard);
                }
                if !may_wait {
                    self.fail_block_range_read(id, RequestRefusal::BUSY);
                }
                return !may_wait;
            };
            a.result_buf = Some(buf);
            a.is_result_buf_allocated = true;
        }
        a.store_read_guard = plan.block_read_guard;
        a.crc_mismatch_is_in_dirty_data = None;
        let mut misses = Vec::new();
        let mut at = range_request.blocks_in_chunk.start;
        for piece in plan.segments {
            assert_eq!(piece.blocks_in_chunk.start, at, "the plan's pieces leave a gap");
            at = piece.blocks_in_chunk.end;
            let relative = piece.blocks_in_chunk.start - range_request.blocks_in_chunk.start;
            match piece.data_source {
                BlockDataSource::Zero => {
                    let bytes = relative as usize * BLOCK_SIZE;
                    if let Some(buf) = a.result_buf.as_mut() {
                        buf.bytes_mut()[bytes..bytes + piece.blocks_in_chunk.len() * BLOCK_SIZE]
                            .fill(0);
                    }
                    let crcs =
                        &mut a.block_crcs[relative as usize..][..piece.blocks_in_chunk.len()];
                    crcs.fill(zero_block_crc());
                }
                BlockDataSource::Device { offset, crcs, last_block_valid_bytes, dirty } => {
                    assert_eq!(
                        crcs.len(),
                        piece.blocks_in_chunk.len(),
                        "not one checksum per block"
                    );
                    let piece = DeviceReadSegment {
                        device_offset: offset,
                        first_block_index_in_result: relative,
                        block_crcs: crcs,
                        last_block_valid_bytes,
                        is_dirty: dirty,
                    };
                    let copied = a.result_buf.as_mut().is_some_and(|target| {
                        let bytes = &mut target.bytes_mut()[piece.byte_range_in_result()];
                        let crcs = &mut a.block_crcs[relative as usize..][..piece.block_crcs.len()];
                        let copied =
                            copy_blocks_from_dram_cache(&mut self.dram_cache, &piece, bytes)
                                && matches_checksums(&piece, bytes);
                        if copied {
                            zero_past_eof_and_set_crcs(&piece, bytes, crcs);
                        }
                        copied
                    });
                    if !copied {
                        a.unread_segments.push_back(piece);
                    }
                }
                BlockDataSource::Miss => {
                    a.had_cache_miss = true;
                    misses.push(piece.blocks_in_chunk);
                }
            }
        }
        assert_eq!(at, range_request.blocks_in_chunk.end, "the plan's pieces end too early");
        // Count one extra awaited fetch during the loop. Otherwise a fetch that completes at once
        // could finish the read before the remaining fetches are requested.
        a.pending_cache_fill_count += 1;
        for blocks in misses {
            let to =
                CacheFillWaiter::Assembly(id, matches!(requester, BlockRangeRequester::Read(_)));
            self.with_cache_filler(|filler| {
                filler.request_missing_blocks(
                    range_request.inode,
                    range_request.chunk,
                    &range_request.file_layout,
                    blocks,
                    range_request.read_pattern,
                    to,
                )
            });
        }
        if let Some(a) = self.block_range_reads.get_mut(&id) {
            a.pending_cache_fill_count -= 1;
        }
        self.advance_block_range_read(id);
        true
    }

    /// Tries to serve a block range from the RAM cache of frequently read blocks, and returns
    /// whether it did. The cache must have every block that is not a hole. No block may be only
    /// partly valid, like a block that a truncate has cut.
    fn try_read_from_dram_cache(&mut self, id: BlockRangeReadId, plan: &ReadPlan) -> bool {
        let dram = &mut self.dram_cache;
        let served = plan.segments.iter().all(|p| match &p.data_source {
            BlockDataSource::Zero => true,
            BlockDataSource::Device { offset, crcs, last_block_valid_bytes, .. } => {
                // For a single block, skip the call of `has_all_blocks`: the copying loop below
                // looks that block up in the RAM cache anyway.
                let alone = plan.segments.len() == 1 && crcs.len() == 1;
                *last_block_valid_bytes as usize == BLOCK_SIZE
                    && (alone || dram.has_all_blocks(*offset, crcs))
            }
            BlockDataSource::Miss => false,
        });
        let Some(a) =
            self.block_range_reads.get_mut(&id).filter(|a| served && !a.is_result_buf_allocated)
        else {
            return false;
        };
        let mut to = 0;
        for piece in &plan.segments {
            let blocks = piece.blocks_in_chunk.len();
            match &piece.data_source {
                BlockDataSource::Device { offset, crcs, .. } => {
                    for (n, crc) in crcs.iter().enumerate() {
                        let Some(copy) = dram.get_block(offset + (n * BLOCK_SIZE) as u64, *crc)
                        else {
                            debug_assert!(a.dram_cache_blocks.is_empty(), "they were all there");
                            return false;
                        };
                        a.dram_cache_blocks
                            .push(PayloadSegment::Shared(Arc::clone(copy), 0..BLOCK_SIZE));
                    }
                    a.block_crcs[to..to + blocks].copy_from_slice(crcs);
                }
                _ => {
                    a.block_crcs[to..to + blocks].fill(zero_block_crc());
                    a.dram_cache_blocks.push(PayloadSegment::Zeros(blocks * BLOCK_SIZE));
                }
            }
            to += blocks;
        }
        self.stats.dram_hits += 1;
        true
    }

    /// Increments the number of cache fills (fetches of missing blocks) that must end before the
    /// block range read `id` can finish.
    pub(crate) fn increment_pending_cache_fills(&mut self, id: BlockRangeReadId) {
        if let Some(a) = self.block_range_reads.get_mut(&id) {
            a.pending_cache_fill_count += 1;
        }
    }

    /// Copies fetched `blocks` into the result buffer of the range read that waited for them. The
    /// blocks start at byte `from` of `buf`.
    pub(crate) fn copy_fetched_blocks_to_result(
        &mut self,
        id: BlockRangeReadId,
        blocks: Range<u32>,
        buf: &Arc<B>,
        from: usize,
        crcs: &[u32],
    ) {
        let Some(a) = self.block_range_reads.get_mut(&id) else { return };
        a.pending_cache_fill_count -= 1;
        if !a.is_result_buf_allocated && !a.needs_restart_for_lack_of_buf {
            a.result_buf = self
                .buffers
                .try_alloc(a.request.blocks_in_chunk.len() * BLOCK_SIZE, a.request.buffer_purpose);
            (a.is_result_buf_allocated, a.needs_restart_for_lack_of_buf) =
                (a.result_buf.is_some(), a.result_buf.is_none());
        }
        if a.needs_restart_for_lack_of_buf {
            return self.advance_block_range_read(id);
        }
        let at = (blocks.start - a.request.blocks_in_chunk.start) as usize;
        a.block_crcs[at..at + blocks.len()].copy_from_slice(crcs);
        let source = from..from + blocks.len() * BLOCK_SIZE;
        match a.result_buf.as_mut() {
            Some(target) => target.bytes_mut()[at * BLOCK_SIZE..][..source.len()]
                .copy_from_slice(&buf.bytes()[source]),
            None => a.pending_copies_to_result_buf.push((
                PendingCopySourceBuf::Shared(Arc::clone(buf)),
                source,
                at * BLOCK_SIZE,
            )),
        }
        self.advance_block_range_read(id);
    }

    pub(crate) fn on_awaited_cache_fill_failed(
        &mut self,
        id: BlockRangeReadId,
        refusal: RequestRefusal,
    ) {
        if let Some(a) = self.block_range_reads.get_mut(&id) {
            a.pending_cache_fill_count -= 1;
            a.failure = Some(refusal);
        }
        self.advance_block_range_read(id);
    }

    /// Advances a block range read: starts as many of its remaining device reads as there are free
    /// buffers. Delivers the result once all blocks have arrived.
    fn advance_block_range_read(&mut self, id: BlockRangeReadId) {
        let Some(a) = self.block_range_reads.get_mut(&id) else { return };
        if let Some(target) = a.result_buf.as_mut() {
            for (source, range, to) in a.pending_copies_to_result_buf.drain(..) {
                let bytes = match &source {
                    PendingCopySourceBuf::Own(b) => &b.bytes()[range],
                    PendingCopySourceBuf::Shared(b) => &b.bytes()[range],
                };
                target.bytes_mut()[to..to + bytes.len()].copy_from_slice(bytes);
                if matches!(source, PendingCopySourceBuf::Own(_)) {
                    a.scratch_buffer_count -= 1;
                }
            }
        }
        if a.failure.is_some() {
            a.unread_segments.clear();
        }
        while let Some(front) = a.unread_segments.front() {
            let bytes = front.size_bytes();
            let (buf, range, is_scratch) = if let Some(buf) = a.result_buf.take() {
                (buf, front.byte_range_in_result(), false)
            } else if a.scratch_buffer_count < SCRATCH_BUFFERS_PER_READ_MAX
                && bytes <= SCRATCH_READ_BUFFER_BYTES_MAX
                && let Some(buf) = self.buffers.try_alloc(bytes, BufferPurpose::Edge)
            {
                a.scratch_buffer_count += 1;
                (buf, 0..bytes, true)
            } else {
                break;
            };
            let Some(piece) = a.unread_segments.pop_front() else { break };
            a.device_reads_in_flight += 1;
            let offset = piece.device_offset;
            let what = PendingIo::SegmentRead { id, piece, is_scratch };
            self.io.read_device(what, offset, buf, range);
        }
        if a.device_reads_in_flight == 0 && a.unread_segments.is_empty() {
            if let Some(guard) = a.store_read_guard.take() {
                self.store.release_read_guard(guard);
                // The read guard that was just released kept the store from reusing the device
                // blocks being read, even if they had been freed. Writes that wait for space may
                // fit now, so retry them.
                self.should_retry_waiting_writes = true;
            }
            if a.pending_cache_fill_count == 0 {
                self.finish_block_range_read(id);
            }
        }
    }

    pub(crate) fn on_segment_read_done(
        &mut self,
        id: BlockRangeReadId,
        piece: DeviceReadSegment,
        is_scratch: bool,
        mut buf: B,
        ok: bool,
    ) {
        let Some(a) = self.block_range_reads.get_mut(&id) else { return };
        a.device_reads_in_flight -= 1;
        let in_result = piece.byte_range_in_result();
        let in_buf = if is_scratch { 0..piece.size_bytes() } else { in_result.clone() };
        let crcs = &mut a.block_crcs[piece.first_block_index_in_result as usize..]
            [..piece.block_crcs.len()];
        let bytes = &mut buf.bytes_mut()[in_buf.clone()];
        let dram =
            (a.request.buffer_purpose == BufferPurpose::Reply).then_some(&mut self.dram_cache);
        let is_sound =
            ok && verify_and_cache_read_blocks(&piece, bytes, crcs, dram, &mut *self.buffers);
        if !is_sound {
            *a.crc_mismatch_is_in_dirty_data.get_or_insert(false) |= piece.is_dirty;
            self.stats.checksum_errors += 1;
        }
        if !is_scratch {
            a.result_buf = Some(buf);
        } else if is_sound {
            let source = PendingCopySourceBuf::Own(buf);
            a.pending_copies_to_result_buf.push((source, in_buf, in_result.start));
        } else {
            a.scratch_buffer_count -= 1;
        }
        self.advance_block_range_read(id);
    }

    fn finish_block_range_read(&mut self, id: BlockRangeReadId) {
        let Some(a) = self.block_range_reads.get_mut(&id) else { return };
        debug_assert!(a.pending_copies_to_result_buf.is_empty() && a.scratch_buffer_count == 0);
        if std::mem::take(&mut a.needs_restart_for_lack_of_buf) && a.failure.is_none() {
            return self.dispatch_block_range_read(id);
        }
        if a.failure.is_none()
            && let Some(dirty) = a.crc_mismatch_is_in_dirty_data
        {
            a.read_attempt_count += 1;
            let (attempts, inode, chunk) = (a.read_attempt_count, a.request.inode, a.request.chunk);
            let is_for_peer = a.request.is_for_peer;
            // A checksum mismatch in the first attempt may be a transfer error, so make a second
            // attempt (`attempts` is the number of the next attempt). The store doesn't reuse
            // blocks while they are being read, so a second mismatch means that the data on the
            // device is damaged.
            if attempts == 2 {
                return self.dispatch_block_range_read(id);
            }
            if is_for_peer {
                // The peer asks S3. If the journal is busy, the next read or the scrub evicts.
                drop(self.store.evict_chunk(inode, chunk));
            } else if !dirty && attempts <= READ_ATTEMPTS_MAX {
                match self.store.evict_clean_data_of_inodes(&[inode]) {
                    Ok(Some(ticket)) => {
                        self.stats.checksum_repairs += 1;
                        return self.io.wait_until_durable(ticket, DurabilityWaiter::Repair(id));
                    }
                    Ok(None) => return self.dispatch_block_range_read(id),
                    Err(_) => {}
                }
            }
            if let Some(a) = self.block_range_reads.get_mut(&id) {
                a.failure = Some(ReplyStatus::Io.into());
            }
        }
        let Some(a) = self.block_range_reads.remove(&id) else { return };
        let outcome = match a.failure {
            Some(refusal) => Err(refusal),
            None => Ok(BlockRangeData {
                data_buf: a.result_buf,
                dram_cache_blocks: a.dram_cache_blocks,
                block_crcs: a.block_crcs,
                had_cache_miss: a.had_cache_miss,
                is_clean: a.is_clean,
            }),
        };
        match a.requester {
            BlockRangeRequester::Read(read) => self.reply_to_client_read(read, outcome),
            BlockRangeRequester::ReadMany(read, position) => {
                self.on_file_of_many_read(read, position, outcome)
            }
            BlockRangeRequester::Upload(upload, part) => {
                self.on_upload_body_segment_read(upload, part, outcome)
            }
            BlockRangeRequester::Peer(id) => self.reply_to_peer_read(id, outcome),
        }
    }

    /// Starts the block range read `id`, or retries it, for example after a checksum mismatch. Each
    /// attempt looks the blocks up anew. If no buffer for the result is free, the read waits.
    pub(crate) fn dispatch_block_range_read(&mut self, id: BlockRangeReadId) {
        if !self.try_dispatch_block_range_read(id) {
            self.wait_for_buffer(BufferWaiter::Assembly(id));
        }
    }

    fn fail_block_range_read(&mut self, id: BlockRangeReadId, refusal: RequestRefusal) {
        if let Some(a) = self.block_range_reads.get_mut(&id) {
            a.failure = Some(refusal);
            self.finish_block_range_read(id);
        }
    }

    /// Fails a block range read with `Busy`, because it has waited too long for a buffer.
    ///
    /// A read for an upload to S3 is exempt: it keeps waiting, and the function returns `false`.
    /// The metadata leader requested that upload, and its own timeout is longer than the timeout
    /// for buffers.
    pub(crate) fn try_time_out_block_range_read(&mut self, id: BlockRangeReadId) -> bool {
        match self.block_range_reads.get(&id).map(|a| a.requester) {
            Some(BlockRangeRequester::Upload(..)) => false,
            Some(_) => {
                self.fail_block_range_read(id, RequestRefusal::BUSY);
                true
            }
            None => true,
        }
    }
}

/// Whether each 4 KiB block in `bytes` has the CRC-32C that `piece` lists for it. These checksums
/// come from the store's index.
fn matches_checksums(piece: &DeviceReadSegment, bytes: &[u8]) -> bool {
    bytes.chunks(BLOCK_SIZE).zip(&piece.block_crcs).all(|(block, crc)| crc32c(block) == *crc)
}

/// Zeroes the bytes of the last block that lie past its valid length, and stores the checksums of
/// the resulting blocks in `crcs`.
fn zero_past_eof_and_set_crcs(piece: &DeviceReadSegment, bytes: &mut [u8], crcs: &mut [u32]) {
    crcs.copy_from_slice(&piece.block_crcs);
    let valid = piece.last_block_valid_bytes as usize;
    if valid < BLOCK_SIZE
        && let Some(last) = bytes.len().checked_sub(BLOCK_SIZE)
    {
        bytes[last + valid..].fill(0);
        if let Some(crc) = crcs.last_mut() {
            *crc = crc32c(&bytes[last..]);
        }
    }
}

/// Verifies the checksums of blocks that were just read from the device, and returns `false` on a
/// mismatch. Otherwise:
/// - Offers the blocks to the RAM cache `dram`, which keeps those that are read repeatedly.
/// - Zeroes the last block past `piece.last_block_valid_bytes`, for example after a truncate.
/// - Stores the resulting checksums in `crcs`.
fn verify_and_cache_read_blocks<B: Buffer>(
    piece: &DeviceReadSegment,
    bytes: &mut [u8],
    crcs: &mut [u32],
    dram: Option<&mut DramBlockCache<B>>,
    buffers: &mut dyn BufferAllocator<B>,
) -> bool {
    if !matches_checksums(piece, bytes) {
        return false;
    }
    if let Some(dram) = dram {
        let offsets = (piece.device_offset..).step_by(BLOCK_SIZE);
        for ((block, crc), offset) in bytes.chunks(BLOCK_SIZE).zip(&piece.block_crcs).zip(offsets) {
            dram.admit_block_on_repeated_read(offset, *crc, block, buffers);
        }
    }
    zero_past_eof_and_set_crcs(piece, bytes, crcs);
    true
}

/// Copies the device blocks that `piece` describes from the RAM cache into `to`, which saves a
/// device read. Returns `false` if the cache lacks any of the blocks.
fn copy_blocks_from_dram_cache<B: Buffer>(
    dram: &mut DramBlockCache<B>,
    piece: &DeviceReadSegment,
    to: &mut [u8],
) -> bool {
    if !dram.has_all_blocks(piece.device_offset, &piece.block_crcs) {
        return false;
    }
    let blocks = to.chunks_mut(BLOCK_SIZE).zip(&piece.block_crcs).enumerate();
    blocks.into_iter().all(|(n, (to, crc))| {
        let copy = dram.get_block(piece.device_offset + (n * BLOCK_SIZE) as u64, *crc);
        copy.is_some_and(|copy| {
            to.copy_from_slice(&copy.bytes()[..BLOCK_SIZE]);
            true
        })
    })
}
