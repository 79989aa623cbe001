//! Assembles a range of blocks in one buffer, from the device, from S3 and from known zeros. One
//! such task is called an *assembly*.
//!
//! The blocks are collected in one result buffer. While the kernel reads into a buffer, no other
//! operation may use it. So one device read at a time goes into the result buffer, and the others
//! go in parallel into temporary buffers and are copied later. Without a free temporary buffer the
//! reads run one after another. That is slower but never stuck, because only the result buffer is
//! waited for. A client's read that S3 must answer takes its result buffer only when the bytes have
//! arrived. So a slow S3 holds up no read of cached data.
//!
//! Every device block is checked against the index (I10). After a mismatch it is read once more.
//! Clean data that stays wrong is dropped and fetched from S3; dirty data ends in `Io`.

use super::dram::Dram;
use super::fill::Target;
use super::grants::base_layout_of;
use super::pending::{AssemblyId, DevicePiece, Pending, UploadId, Waiter};
use super::placement::Refusal;
use super::{BUSY_RETRY_AFTER_MS, Buffer, BufferWaiter, Buffers, Command, Core, Piece, Purpose};
use ebb_dataplane_protocol::checksum::crc32c;
use ebb_dataplane_protocol::{ChunkIndex, FileLayout, Generation, InodeId, Status};
use ebb_store::{BLOCK, PieceSource, ReadGuard, ReadPlan, zero_block_crc};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// Maximum size of a device read into a temporary buffer. Larger reads go only directly into the
/// buffer for the result.
const TEMPORARY_BUFFER_BYTES_MAX: usize = 64 << 10;
/// Maximum number of temporary buffers that the read of one block range may hold at a time.
const TEMPORARY_BUFFERS_MAX: usize = 32;
/// Maximum number of attempts to read a block range that fails its checksums, including the attempt
/// after a repair.
const READ_ATTEMPTS_MAX: u8 = 3;

/// The range to assemble.
#[derive(Clone, Debug)]
pub(crate) struct BlockRangeRequest {
    pub(crate) inode: InodeId,
    pub(crate) chunk: ChunkIndex,
    pub(crate) blocks: Range<u32>,
    pub(crate) layout: Arc<FileLayout>,
    /// The sealed write generation whose data to read, for a flush. `None`: read the current data.
    pub(crate) sealed_generation: Option<Generation>,
    /// Whether to read from the handover cache, which keeps the clean data of placement groups that
    /// have moved from this core to other nodes.
    pub(crate) from_handover_cache: bool,
    pub(crate) purpose: Purpose,
    /// Whether the caller reads sequentially. If so, a cache miss also starts read-ahead from S3.
    pub(crate) is_sequential: bool,
}

/// The task that gets the blocks of a range once all are read: a client's read, an upload, or
/// another node's read.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AssemblyConsumer {
    Read(u64),
    Upload(UploadId, usize),
    Peer(u64),
}

/// The data and checksums of a block range that was read completely.
#[derive(Debug)]
pub(crate) struct AssembledBlocks<B> {
    /// The buffer with the data. `None`: the data is in `dram_blocks`, or, if that list is empty,
    /// the data is all zeros.
    pub(crate) buf: Option<B>,
    /// The data as shared blocks of the `dram` tier, if that tier had the whole range. Else empty.
    pub(crate) dram_blocks: Vec<Piece<B>>,
    /// One checksum per block.
    pub(crate) crcs: Vec<u32>,
    /// Whether some of the blocks were not on the device and had to be fetched.
    pub(crate) had_cache_miss: bool,
}

impl<B> AssembledBlocks<B> {
    /// Converts the data to the pieces of a reply's payload, `bytes` bytes in all.
    pub(crate) fn into_pieces(self, bytes: usize) -> Vec<Piece<B>> {
        match self.buf {
            Some(buf) => vec![Piece::Buf(buf, 0..bytes)],
            None if self.dram_blocks.is_empty() => vec![Piece::Zeros(bytes)],
            None => self.dram_blocks,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Assembly<B> {
    request: BlockRangeRequest,
    consumer: AssemblyConsumer,
    guard: Option<ReadGuard>,
    has_target_buffer: bool,
    /// Whether fetched blocks were dropped because no result buffer was free when they arrived. The
    /// whole range must then be read again.
    must_restart: bool,
    /// The buffer for the result. `None` before it is allocated, and while the kernel reads into
    /// it.
    buf: Option<B>,
    /// Shared blocks of the `dram` tier, which replace the result buffer if that tier has the whole
    /// range.
    dram_blocks: Vec<Piece<B>>,
    crcs: Vec<u32>,
    unread_pieces: VecDeque<DevicePiece>,
    /// Data to copy into the result buffer once the kernel has finished reading into that buffer:
    /// (source buffer, source range, offset in the result buffer).
    pending_copies: Vec<(CopySource<B>, Range<usize>, usize)>,
    device_reads_in_flight: usize,
    temporary_buffers_held: usize,
    awaited_fills: usize,
    had_cache_miss: bool,
    failure: Option<Refusal>,
    /// `Some` if a block did not match its checksum. The value says whether any such block was
    /// dirty.
    mismatch_was_dirty: Option<bool>,
    read_attempts: u8,
}

#[derive(Debug)]
enum CopySource<B> {
    Own(B),
    Shared(Arc<B>),
}

impl<B: Buffer> Core<B> {
    /// Starts reading a range of blocks from memory, the device or S3. The result is passed to the
    /// task that `then` names.
    pub(crate) fn assemble_blocks(&mut self, wanted: BlockRangeRequest, then: AssemblyConsumer) {
        assert!(wanted.blocks.start < wanted.blocks.end);
        let id = AssemblyId(self.io.next_id());
        let blocks = wanted.blocks.len();
        let assembly = Assembly {
            request: wanted,
            consumer: then,
            guard: None,
            has_target_buffer: false,
            must_restart: false,
            buf: None,
            dram_blocks: Vec::new(),
            crcs: vec![zero_block_crc(); blocks],
            unread_pieces: VecDeque::new(),
            pending_copies: Vec::new(),
            device_reads_in_flight: 0,
            temporary_buffers_held: 0,
            awaited_fills: 0,
            had_cache_miss: false,
            failure: None,
            mismatch_was_dirty: None,
            read_attempts: 1,
        };
        self.assemblies.insert(id, assembly);
        if !self.start_assembly(id) {
            self.wait_for_buffer(BufferWaiter::Assembly(id));
        }
    }

    fn plan_block_range(&mut self, wanted: &BlockRangeRequest) -> Option<ReadPlan> {
        let base = base_layout_of(&wanted.layout);
        let blocks = wanted.blocks.clone();
        if wanted.from_handover_cache {
            return self.store.plan_handover_read(wanted.inode, wanted.chunk, blocks, base);
        }
        match wanted.sealed_generation {
            None => Some(self.store.plan_read(wanted.inode, wanted.chunk, blocks, base)),
            Some(g) => self.store.plan_read_pinned(wanted.inode, g, wanted.chunk, blocks, base),
        }
    }

    /// Looks up where each block of the requested range is, and starts the reads. Returns `false`
    /// if no buffer is free; the caller must then try again later.
    pub(crate) fn start_assembly(&mut self, id: AssemblyId) -> bool {
        let Some(a) = self.assemblies.get(&id) else { return true };
        let (wanted, then) = (a.request.clone(), a.consumer);
        let current = wanted.sealed_generation.is_none() && !wanted.from_handover_cache;
        if current && !self.is_layout_current(wanted.inode, &wanted.layout) {
            self.fail_assembly(id, Refusal::of(Status::StaleLayout));
            return true;
        }
        let Some(plan) = self.plan_block_range(&wanted) else {
            self.fail_assembly(id, Refusal::of(Status::StaleGeneration));
            return true;
        };
        let all_zero = plan.pieces.iter().all(|p| p.source == PieceSource::Zero);
        if !all_zero && wanted.purpose == Purpose::Reply && self.serve_from_dram(id, &plan) {
            if let Some(guard) = plan.guard {
                self.store.release(guard);
            }
            self.finish_assembly(id);
            return true;
        }
        let Some(a) = self.assemblies.get_mut(&id) else { return true };
        let is_cold = plan.pieces.iter().all(|p| p.source == PieceSource::Miss);
        let takes_later = is_cold && wanted.purpose == Purpose::Reply && !a.had_cache_miss;
        if !all_zero && !a.has_target_buffer && !takes_later {
            let Some(buf) = self.buffers.take(wanted.blocks.len() * BLOCK, wanted.purpose) else {
                // No buffer is free. Release the read guard, so that waiting doesn't keep freed
                // blocks from being reused; the next attempt plans the read again.
                if let Some(guard) = plan.guard {
                    self.store.release(guard);
                }
                return false;
            };
            a.buf = Some(buf);
            a.has_target_buffer = true;
        }
        a.guard = plan.guard;
        a.mismatch_was_dirty = None;
        let mut misses = Vec::new();
        let mut at = wanted.blocks.start;
        for piece in plan.pieces {
            assert_eq!(piece.blocks.start, at, "the plan's pieces leave a gap");
            at = piece.blocks.end;
            let relative = piece.blocks.start - wanted.blocks.start;
            match piece.source {
                PieceSource::Zero => {
                    let bytes = relative as usize * BLOCK;
                    if let Some(buf) = a.buf.as_mut() {
                        buf.bytes_mut()[bytes..bytes + piece.blocks.len() * BLOCK].fill(0);
                    }
                    let crcs = &mut a.crcs[relative as usize..][..piece.blocks.len()];
                    crcs.fill(zero_block_crc());
                }
                PieceSource::Device { offset, crcs, tail_valid, dirty } => {
                    assert_eq!(crcs.len(), piece.blocks.len(), "not one checksum per block");
                    let piece = DevicePiece {
                        offset,
                        first_block: relative,
                        crcs,
                        last_block_valid_bytes: tail_valid,
                        is_dirty: dirty,
                    };
                    let copied = a.buf.as_mut().is_some_and(|target| {
                        let bytes = &mut target.bytes_mut()[piece.range()];
                        let crcs = &mut a.crcs[relative as usize..][..piece.crcs.len()];
                        let copied = copy_piece_from_dram(&mut self.dram, &piece, bytes)
                            && matches_checksums(&piece, bytes);
                        if copied {
                            zero_tail_and_set_crcs(&piece, bytes, crcs);
                        }
                        copied
                    });
                    if !copied {
                        a.unread_pieces.push_back(piece);
                    }
                }
                PieceSource::Miss => {
                    a.had_cache_miss = true;
                    misses.push(piece.blocks);
                }
            }
        }
        assert_eq!(at, wanted.blocks.end, "the plan's pieces end too early");
        // Count one extra awaited fetch during the loop. Otherwise a fetch that completes at once
        // could finish the read before the remaining fetches are requested.
        a.awaited_fills += 1;
        for blocks in misses {
            let to = Target::Assembly(id, matches!(then, AssemblyConsumer::Read(_)));
            let seq = wanted.is_sequential;
            self.with_filler(|filler| {
                filler.request_missing_blocks(
                    wanted.inode,
                    wanted.chunk,
                    &wanted.layout,
                    blocks,
                    seq,
                    to,
                )
            });
        }
        if let Some(a) = self.assemblies.get_mut(&id) {
            a.awaited_fills -= 1;
        }
        self.advance_assembly(id);
        true
    }

    /// Serves the block range from the `dram` tier, if that tier has all blocks and all are fully
    /// valid. Returns whether it did.
    fn serve_from_dram(&mut self, id: AssemblyId, plan: &ReadPlan) -> bool {
        let dram = &mut self.dram;
        let served = plan.pieces.iter().all(|p| match &p.source {
            PieceSource::Zero => true,
            PieceSource::Device { offset, crcs, tail_valid, .. } => {
                // Skip the presence check for a single block: the loop below looks that block up
                // anyway.
                let alone = plan.pieces.len() == 1 && crcs.len() == 1;
                *tail_valid as usize == BLOCK && (alone || dram.has_all_blocks(*offset, crcs))
            }
            PieceSource::Miss => false,
        });
        let Some(a) = self.assemblies.get_mut(&id).filter(|a| served && !a.has_target_buffer)
        else {
            return false;
        };
        let mut to = 0;
        for piece in &plan.pieces {
            let blocks = piece.blocks.len();
            match &piece.source {
                PieceSource::Device { offset, crcs, .. } => {
                    for (n, crc) in crcs.iter().enumerate() {
                        let Some(copy) = dram.get(offset + (n * BLOCK) as u64, *crc) else {
                            debug_assert!(a.dram_blocks.is_empty(), "they were all there");
                            return false;
                        };
                        a.dram_blocks.push(Piece::Shared(Arc::clone(copy), 0..BLOCK));
                    }
                    a.crcs[to..to + blocks].copy_from_slice(crcs);
                }
                _ => {
                    a.crcs[to..to + blocks].fill(zero_block_crc());
                    a.dram_blocks.push(Piece::Zeros(blocks * BLOCK));
                }
            }
            to += blocks;
        }
        self.stats.dram_hits += 1;
        true
    }

    /// Records that the read of a block range waits for one more fetch of missing blocks.
    pub(crate) fn add_awaited_fill(&mut self, id: AssemblyId) {
        if let Some(a) = self.assemblies.get_mut(&id) {
            a.awaited_fills += 1;
        }
    }

    /// Copies fetched `blocks` into the result buffer of the range read that waited for them. The
    /// blocks start at byte `from` of `buf`.
    pub(crate) fn copy_fill_into_assembly(
        &mut self,
        id: AssemblyId,
        blocks: Range<u32>,
        buf: &Arc<B>,
        from: usize,
        crcs: &[u32],
    ) {
        let Some(a) = self.assemblies.get_mut(&id) else { return };
        a.awaited_fills -= 1;
        if !a.has_target_buffer && !a.must_restart {
            a.buf = self.buffers.take(a.request.blocks.len() * BLOCK, a.request.purpose);
            (a.has_target_buffer, a.must_restart) = (a.buf.is_some(), a.buf.is_none());
        }
        if a.must_restart {
            return self.advance_assembly(id);
        }
        let at = (blocks.start - a.request.blocks.start) as usize;
        a.crcs[at..at + blocks.len()].copy_from_slice(crcs);
        let source = from..from + blocks.len() * BLOCK;
        match a.buf.as_mut() {
            Some(target) => target.bytes_mut()[at * BLOCK..][..source.len()]
                .copy_from_slice(&buf.bytes()[source]),
            None => {
                a.pending_copies.push((CopySource::Shared(Arc::clone(buf)), source, at * BLOCK))
            }
        }
        self.advance_assembly(id);
    }

    pub(crate) fn assembly_fill_failed(&mut self, id: AssemblyId, refusal: Refusal) {
        if let Some(a) = self.assemblies.get_mut(&id) {
            a.awaited_fills -= 1;
            a.failure = Some(refusal);
        }
        self.advance_assembly(id);
    }

    /// Starts those device reads of a block range for which a buffer is free, and delivers the
    /// result once all blocks have arrived.
    fn advance_assembly(&mut self, id: AssemblyId) {
        let Some(a) = self.assemblies.get_mut(&id) else { return };
        if let Some(target) = a.buf.as_mut() {
            for (source, range, to) in a.pending_copies.drain(..) {
                let bytes = match &source {
                    CopySource::Own(b) => &b.bytes()[range],
                    CopySource::Shared(b) => &b.bytes()[range],
                };
                target.bytes_mut()[to..to + bytes.len()].copy_from_slice(bytes);
                if matches!(source, CopySource::Own(_)) {
                    a.temporary_buffers_held -= 1;
                }
            }
        }
        if a.failure.is_some() {
            a.unread_pieces.clear();
        }
        while let Some(front) = a.unread_pieces.front() {
            let bytes = front.bytes();
            let (buf, range, target) = if let Some(buf) = a.buf.take() {
                (buf, front.range(), true)
            } else if a.temporary_buffers_held < TEMPORARY_BUFFERS_MAX
                && bytes <= TEMPORARY_BUFFER_BYTES_MAX
                && let Some(buf) = self.buffers.take(bytes, Purpose::Edge)
            {
                a.temporary_buffers_held += 1;
                (buf, 0..bytes, false)
            } else {
                break;
            };
            let Some(piece) = a.unread_pieces.pop_front() else { break };
            a.device_reads_in_flight += 1;
            let offset = piece.offset;
            let what = if target {
                Pending::TargetBufferRead(id, piece)
            } else {
                Pending::TemporaryBufferRead(id, piece)
            };
            let token = self.io.register_pending(what);
            self.io.commands.push(Command::Read { token, offset, buf, range });
        }
        if a.device_reads_in_flight == 0 && a.unread_pieces.is_empty() {
            if let Some(guard) = a.guard.take() {
                self.store.release(guard);
                // Retry waiting writes: they may need the freed blocks that this read's guard kept
                // from being reused.
                self.retry_waiting_writes = true;
            }
            if a.awaited_fills == 0 {
                self.finish_assembly(id);
            }
        }
    }

    pub(crate) fn on_target_read_done(
        &mut self,
        id: AssemblyId,
        piece: DevicePiece,
        mut buf: B,
        ok: bool,
    ) {
        let Some(a) = self.assemblies.get_mut(&id) else { return };
        a.device_reads_in_flight -= 1;
        let range = piece.range();
        let crcs = &mut a.crcs[piece.first_block as usize..][..piece.crcs.len()];
        let bytes = &mut buf.bytes_mut()[range];
        let dram = (a.request.purpose == Purpose::Reply).then_some(&mut self.dram);
        if !ok || !verify_and_cache_piece(&piece, bytes, crcs, dram, &mut *self.buffers) {
            a.mismatch_was_dirty = Some(a.mismatch_was_dirty.unwrap_or(false) | piece.is_dirty);
            self.stats.checksum_errors += 1;
        }
        a.buf = Some(buf);
        self.advance_assembly(id);
    }

    pub(crate) fn on_temporary_read_done(
        &mut self,
        id: AssemblyId,
        piece: DevicePiece,
        mut buf: B,
        ok: bool,
    ) {
        let Some(a) = self.assemblies.get_mut(&id) else { return };
        a.device_reads_in_flight -= 1;
        let len = piece.bytes();
        let crcs = &mut a.crcs[piece.first_block as usize..][..piece.crcs.len()];
        let bytes = &mut buf.bytes_mut()[..len];
        let dram = (a.request.purpose == Purpose::Reply).then_some(&mut self.dram);
        if !ok || !verify_and_cache_piece(&piece, bytes, crcs, dram, &mut *self.buffers) {
            a.mismatch_was_dirty = Some(a.mismatch_was_dirty.unwrap_or(false) | piece.is_dirty);
            self.stats.checksum_errors += 1;
            a.temporary_buffers_held -= 1;
        } else {
            a.pending_copies.push((CopySource::Own(buf), 0..len, piece.range().start));
        }
        self.advance_assembly(id);
    }

    fn finish_assembly(&mut self, id: AssemblyId) {
        let Some(a) = self.assemblies.get_mut(&id) else { return };
        debug_assert!(a.pending_copies.is_empty() && a.temporary_buffers_held == 0);
        if std::mem::take(&mut a.must_restart) && a.failure.is_none() {
            return self.restart_assembly(id);
        }
        if a.failure.is_none()
            && let Some(dirty) = a.mismatch_was_dirty
        {
            a.read_attempts += 1;
            let (attempts, inode, chunk) = (a.read_attempts, a.request.inode, a.request.chunk);
            let from_handover_cache = a.request.from_handover_cache;
            // After the first checksum mismatch, just read again. The read guard kept the blocks
            // from being reused, so a second mismatch means damaged data, not a failed transfer.
            if attempts == 2 {
                return self.restart_assembly(id);
            }
            if from_handover_cache {
                self.store.drop_handover_chunk(inode, chunk);
            } else if !dirty && attempts <= READ_ATTEMPTS_MAX {
                match self.store.evict_clean(&[inode]) {
                    Ok(Some(ticket)) => {
                        self.stats.checksum_repairs += 1;
                        return self.io.wait_ticket(ticket, Waiter::Repair(id));
                    }
                    Ok(None) => return self.restart_assembly(id),
                    Err(_) => {}
                }
            }
            if let Some(a) = self.assemblies.get_mut(&id) {
                a.failure = Some(Refusal::of(Status::Io));
            }
        }
        let Some(a) = self.assemblies.remove(&id) else { return };
        let outcome = match a.failure {
            Some(refusal) => Err(refusal),
            None => {
                let Assembly { buf, dram_blocks: copies, crcs, had_cache_miss: missed, .. } = a;
                Ok(AssembledBlocks { buf, dram_blocks: copies, crcs, had_cache_miss: missed })
            }
        };
        match a.consumer {
            AssemblyConsumer::Read(read) => self.reply_to_read(read, outcome),
            AssemblyConsumer::Upload(upload, part) => {
                self.on_upload_part_assembled(upload, part, outcome)
            }
            AssemblyConsumer::Peer(id) => self.reply_to_peer_read(id, outcome),
        }
    }

    /// Starts the read of a block range again from the beginning, or queues it if no buffer is
    /// free.
    pub(crate) fn restart_assembly(&mut self, id: AssemblyId) {
        if !self.start_assembly(id) {
            self.wait_for_buffer(BufferWaiter::Assembly(id));
        }
    }

    fn fail_assembly(&mut self, id: AssemblyId, refusal: Refusal) {
        if let Some(a) = self.assemblies.get_mut(&id) {
            a.failure = Some(refusal);
            self.finish_assembly(id);
        }
    }

    /// Fails the read of a block range with `Busy`, after it waited too long for a buffer. Returns
    /// `false` for a read for an upload, which keeps waiting because the metadata leader's timeout
    /// is longer.
    pub(crate) fn give_up_assembly(&mut self, id: AssemblyId) -> bool {
        match self.assemblies.get(&id).map(|a| a.consumer) {
            Some(AssemblyConsumer::Upload(..)) => false,
            Some(AssemblyConsumer::Read(_) | AssemblyConsumer::Peer(_)) => {
                self.fail_assembly(id, Refusal::after(Status::Busy, BUSY_RETRY_AFTER_MS));
                true
            }
            None => true,
        }
    }
}

/// Whether each block matches its checksum in the index.
fn matches_checksums(piece: &DevicePiece, bytes: &[u8]) -> bool {
    bytes.chunks(BLOCK).zip(&piece.crcs).all(|(block, crc)| crc32c(block) == *crc)
}

/// Zeroes the bytes of the last block that lie past its valid length, and stores the checksums of
/// the resulting blocks in `crcs`.
fn zero_tail_and_set_crcs(piece: &DevicePiece, bytes: &mut [u8], crcs: &mut [u32]) {
    crcs.copy_from_slice(&piece.crcs);
    let valid = piece.last_block_valid_bytes as usize;
    if valid < BLOCK
        && let Some(last) = bytes.len().checked_sub(BLOCK)
    {
        bytes[last + valid..].fill(0);
        if let Some(crc) = crcs.last_mut() {
            *crc = crc32c(&bytes[last..]);
        }
    }
}

/// Verifies the checksums of blocks that were read from the device, and offers the blocks to the
/// `dram` tier. Returns `false` on a mismatch.
fn verify_and_cache_piece<B: Buffer>(
    piece: &DevicePiece,
    bytes: &mut [u8],
    crcs: &mut [u32],
    dram: Option<&mut Dram<B>>,
    buffers: &mut dyn Buffers<B>,
) -> bool {
    if !matches_checksums(piece, bytes) {
        return false;
    }
    if let Some(dram) = dram {
        let offsets = (piece.offset..).step_by(BLOCK);
        for ((block, crc), offset) in bytes.chunks(BLOCK).zip(&piece.crcs).zip(offsets) {
            dram.record_device_read(offset, *crc, block, buffers);
        }
    }
    zero_tail_and_set_crcs(piece, bytes, crcs);
    true
}

/// Copies the blocks of a planned device read from the `dram` tier into `to`. Returns `false` if
/// the tier lacks any of the blocks.
fn copy_piece_from_dram<B: Buffer>(dram: &mut Dram<B>, piece: &DevicePiece, to: &mut [u8]) -> bool {
    if !dram.has_all_blocks(piece.offset, &piece.crcs) {
        return false;
    }
    let blocks = to.chunks_mut(BLOCK).zip(&piece.crcs).enumerate();
    blocks.into_iter().all(|(n, (to, crc))| {
        let copy = dram.get(piece.offset + (n * BLOCK) as u64, *crc);
        copy.is_some_and(|copy| {
            to.copy_from_slice(&copy.bytes()[..BLOCK]);
            true
        })
    })
}
