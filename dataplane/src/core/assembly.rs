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
use super::grants::base_of;
use super::placement::Refusal;
use super::{
    Buffer, Buffers, Command, Core, Pending, Piece, Purpose, RETRY_BUSY_MS, Starved, Waiter,
};
use ebb_dataplane_protocol::checksum::crc32c;
use ebb_dataplane_protocol::{ChunkIndex, FileLayout, Generation, InodeId, Status};
use ebb_store::{BLOCK, PieceSource, ReadGuard, ReadPlan, zero_block_crc};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// Maximum size of a device read into a temporary buffer. Larger reads go only directly into the
/// buffer for the result.
const TEMPORARY_BYTES_MAX: usize = 64 << 10;
/// Maximum number of temporary buffers that the read of one block range may hold at a time.
const TEMPORARIES_MAX: usize = 32;
/// Maximum number of attempts to read a block range that fails its checksums, including the attempt
/// after a repair.
const ATTEMPTS_MAX: u8 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct AsmId(pub(crate) u64);

/// A request to read a range of blocks of one chunk, from wherever the blocks are.
#[derive(Clone, Debug)]
pub(crate) struct Wanted {
    pub(crate) inode: InodeId,
    pub(crate) chunk: ChunkIndex,
    pub(crate) blocks: Range<u32>,
    pub(crate) layout: Arc<FileLayout>,
    /// The sealed write generation whose data to read, for a flush. `None`: read the current data.
    pub(crate) pinned: Option<Generation>,
    /// Whether to read from the handover cache, which keeps the clean data of placement groups that
    /// have moved from this core to other nodes.
    pub(crate) from_handover_cache: bool,
    pub(crate) purpose: Purpose,
    /// Whether the caller reads sequentially. If so, a cache miss also starts read-ahead from S3.
    pub(crate) sequential: bool,
}

/// The task that gets the blocks of a range once all are read: a client's read, an upload, or
/// another node's read.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Consumer {
    Read(u64),
    Upload(super::upload::UploadId, usize),
    Peer(u64),
}

/// The data and checksums of a block range that was read completely.
#[derive(Debug)]
pub(crate) struct Assembled<B> {
    /// The buffer with the data. `None`: the data is in `dram_blocks`, or, if that list is empty,
    /// the data is all zeros.
    pub(crate) buf: Option<B>,
    /// The data as shared blocks of the `dram` tier, if that tier had the whole range. Else empty.
    pub(crate) copies: Vec<Piece<B>>,
    /// One checksum per block.
    pub(crate) crcs: Vec<u32>,
    /// Whether some of the blocks were not on the device and had to be fetched.
    pub(crate) missed: bool,
}

impl<B> Assembled<B> {
    /// Converts the data to the pieces of a reply's payload, `bytes` bytes in all.
    pub(crate) fn into_pieces(self, bytes: usize) -> Vec<Piece<B>> {
        match self.buf {
            Some(buf) => vec![Piece::Buf(buf, 0..bytes)],
            None if self.copies.is_empty() => vec![Piece::Zeros(bytes)],
            None => self.copies,
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct DevicePiece {
    offset: u64,
    /// The first block of this device read, counted from the start of the requested block range.
    at: u32,
    crcs: Vec<u32>,
    tail_valid: u32,
    dirty: bool,
}

impl DevicePiece {
    fn bytes(&self) -> usize {
        self.crcs.len() * BLOCK
    }
    fn range(&self) -> Range<usize> {
        let start = self.at as usize * BLOCK;
        start..start + self.bytes()
    }
}

#[derive(Debug)]
pub(crate) struct Assembly<B> {
    wanted: Wanted,
    then: Consumer,
    guard: Option<ReadGuard>,
    has_target: bool,
    /// Whether fetched blocks were dropped because no result buffer was free when they arrived. The
    /// whole range must then be read again.
    has_skipped: bool,
    /// The buffer for the result. `None` before it is allocated, and while the kernel reads into
    /// it.
    buf: Option<B>,
    /// Shared blocks of the `dram` tier, which replace the result buffer if that tier has the whole
    /// range.
    copies: Vec<Piece<B>>,
    crcs: Vec<u32>,
    todo: VecDeque<DevicePiece>,
    /// Data to copy into the result buffer once the kernel has finished reading into that buffer:
    /// (source buffer, source range, offset in the result buffer).
    parked: Vec<(Source<B>, Range<usize>, usize)>,
    device_reads: usize,
    temporaries: usize,
    fills: usize,
    missed: bool,
    failed: Option<Refusal>,
    /// `Some` if a block did not match its checksum. The value says whether any such block was
    /// dirty.
    mismatch: Option<bool>,
    attempts: u8,
}

#[derive(Debug)]
enum Source<B> {
    Own(B),
    Shared(Arc<B>),
}

impl<B: Buffer> Core<B> {
    /// Starts reading a range of blocks from memory, the device or S3. The result is passed to the
    /// task that `then` names.
    pub(crate) fn assemble(&mut self, wanted: Wanted, then: Consumer) {
        assert!(wanted.blocks.start < wanted.blocks.end);
        let id = AsmId(self.io.next_id());
        let blocks = wanted.blocks.len();
        let assembly = Assembly {
            wanted,
            then,
            guard: None,
            has_target: false,
            has_skipped: false,
            buf: None,
            copies: Vec::new(),
            crcs: vec![zero_block_crc(); blocks],
            todo: VecDeque::new(),
            parked: Vec::new(),
            device_reads: 0,
            temporaries: 0,
            fills: 0,
            missed: false,
            failed: None,
            mismatch: None,
            attempts: 1,
        };
        self.assemblies.insert(id, assembly);
        if !self.start_assembly(id) {
            self.starve(Starved::Assembly(id));
        }
    }

    fn plan(&mut self, wanted: &Wanted) -> Option<ReadPlan> {
        let base = base_of(&wanted.layout);
        let blocks = wanted.blocks.clone();
        if wanted.from_handover_cache {
            return self.store.plan_handover_read(wanted.inode, wanted.chunk, blocks, base);
        }
        match wanted.pinned {
            None => Some(self.store.plan_read(wanted.inode, wanted.chunk, blocks, base)),
            Some(g) => self.store.plan_read_pinned(wanted.inode, g, wanted.chunk, blocks, base),
        }
    }

    /// Looks up where each block of the requested range is, and starts the reads. Returns `false`
    /// if no buffer is free; the caller must then try again later.
    pub(crate) fn start_assembly(&mut self, id: AsmId) -> bool {
        let Some(a) = self.assemblies.get(&id) else { return true };
        let (wanted, then) = (a.wanted.clone(), a.then);
        let current = wanted.pinned.is_none() && !wanted.from_handover_cache;
        if current && !self.is_current(wanted.inode, &wanted.layout) {
            self.fail_assembly(id, Refusal::of(Status::StaleLayout));
            return true;
        }
        let Some(plan) = self.plan(&wanted) else {
            self.fail_assembly(id, Refusal::of(Status::StaleGeneration));
            return true;
        };
        let all_zero = plan.pieces.iter().all(|p| p.source == PieceSource::Zero);
        if !all_zero && wanted.purpose == Purpose::Reply && self.copies_serve(id, &plan) {
            if let Some(guard) = plan.guard {
                self.store.release(guard);
            }
            self.assembly_ended(id);
            return true;
        }
        let Some(a) = self.assemblies.get_mut(&id) else { return true };
        let is_cold = plan.pieces.iter().all(|p| p.source == PieceSource::Miss);
        let takes_later = is_cold && wanted.purpose == Purpose::Reply && !a.missed;
        if !all_zero && !a.has_target && !takes_later {
            let Some(buf) = self.buffers.take(wanted.blocks.len() * BLOCK, wanted.purpose) else {
                // No buffer is free. Release the read guard, so that waiting doesn't keep freed
                // blocks from being reused; the next attempt plans the read again.
                if let Some(guard) = plan.guard {
                    self.store.release(guard);
                }
                return false;
            };
            a.buf = Some(buf);
            a.has_target = true;
        }
        a.guard = plan.guard;
        a.mismatch = None;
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
                    let piece = DevicePiece { offset, at: relative, crcs, tail_valid, dirty };
                    let copied = a.buf.as_mut().is_some_and(|target| {
                        let bytes = &mut target.bytes_mut()[piece.range()];
                        let crcs = &mut a.crcs[relative as usize..][..piece.crcs.len()];
                        let copied =
                            copy_all(&mut self.dram, &piece, bytes) && is_sound(&piece, bytes);
                        if copied {
                            finish_piece(&piece, bytes, crcs);
                        }
                        copied
                    });
                    if !copied {
                        a.todo.push_back(piece);
                    }
                }
                PieceSource::Miss => {
                    a.missed = true;
                    misses.push(piece.blocks);
                }
            }
        }
        assert_eq!(at, wanted.blocks.end, "the plan's pieces end too early");
        // Count one extra awaited fetch during the loop. Otherwise a fetch that completes at once
        // could finish the read before the remaining fetches are requested.
        a.fills += 1;
        for blocks in misses {
            let to = Target::Assembly(id, matches!(then, Consumer::Read(_)));
            let seq = wanted.sequential;
            self.with_filler(|filler| {
                filler.want_fill(wanted.inode, wanted.chunk, &wanted.layout, blocks, seq, to)
            });
        }
        if let Some(a) = self.assemblies.get_mut(&id) {
            a.fills -= 1;
        }
        self.pump_assembly(id);
        true
    }

    /// Serves the block range from the `dram` tier, if that tier has all blocks and all are fully
    /// valid. Returns whether it did.
    fn copies_serve(&mut self, id: AsmId, plan: &ReadPlan) -> bool {
        let dram = &mut self.dram;
        let served = plan.pieces.iter().all(|p| match &p.source {
            PieceSource::Zero => true,
            PieceSource::Device { offset, crcs, tail_valid, .. } => {
                // Skip the presence check for a single block: the loop below looks that block up
                // anyway.
                let alone = plan.pieces.len() == 1 && crcs.len() == 1;
                *tail_valid as usize == BLOCK && (alone || dram.has_all(*offset, crcs))
            }
            PieceSource::Miss => false,
        });
        let Some(a) = self.assemblies.get_mut(&id).filter(|a| served && !a.has_target) else {
            return false;
        };
        let mut to = 0;
        for piece in &plan.pieces {
            let blocks = piece.blocks.len();
            match &piece.source {
                PieceSource::Device { offset, crcs, .. } => {
                    for (n, crc) in crcs.iter().enumerate() {
                        let Some(copy) = dram.get(offset + (n * BLOCK) as u64, *crc) else {
                            debug_assert!(a.copies.is_empty(), "they were all there");
                            return false;
                        };
                        a.copies.push(Piece::Shared(Arc::clone(copy), 0..BLOCK));
                    }
                    a.crcs[to..to + blocks].copy_from_slice(crcs);
                }
                _ => {
                    a.crcs[to..to + blocks].fill(zero_block_crc());
                    a.copies.push(Piece::Zeros(blocks * BLOCK));
                }
            }
            to += blocks;
        }
        self.stats.dram_hits += 1;
        true
    }

    /// Records that the read of a block range waits for one more fetch of missing blocks.
    pub(crate) fn assembly_waits(&mut self, id: AsmId) {
        if let Some(a) = self.assemblies.get_mut(&id) {
            a.fills += 1;
        }
    }

    /// Copies fetched `blocks` into the result buffer of the range read that waited for them. The
    /// blocks start at byte `from` of `buf`.
    pub(crate) fn assembly_filled(
        &mut self,
        id: AsmId,
        blocks: Range<u32>,
        buf: &Arc<B>,
        from: usize,
        crcs: &[u32],
    ) {
        let Some(a) = self.assemblies.get_mut(&id) else { return };
        a.fills -= 1;
        if !a.has_target && !a.has_skipped {
            a.buf = self.buffers.take(a.wanted.blocks.len() * BLOCK, a.wanted.purpose);
            (a.has_target, a.has_skipped) = (a.buf.is_some(), a.buf.is_none());
        }
        if a.has_skipped {
            return self.pump_assembly(id);
        }
        let at = (blocks.start - a.wanted.blocks.start) as usize;
        a.crcs[at..at + blocks.len()].copy_from_slice(crcs);
        let source = from..from + blocks.len() * BLOCK;
        match a.buf.as_mut() {
            Some(target) => target.bytes_mut()[at * BLOCK..][..source.len()]
                .copy_from_slice(&buf.bytes()[source]),
            None => a.parked.push((Source::Shared(Arc::clone(buf)), source, at * BLOCK)),
        }
        self.pump_assembly(id);
    }

    pub(crate) fn assembly_fill_failed(&mut self, id: AsmId, refusal: Refusal) {
        if let Some(a) = self.assemblies.get_mut(&id) {
            a.fills -= 1;
            a.failed = Some(refusal);
        }
        self.pump_assembly(id);
    }

    /// Starts those device reads of a block range for which a buffer is free, and delivers the
    /// result once all blocks have arrived.
    fn pump_assembly(&mut self, id: AsmId) {
        let Some(a) = self.assemblies.get_mut(&id) else { return };
        if let Some(target) = a.buf.as_mut() {
            for (source, range, to) in a.parked.drain(..) {
                let bytes = match &source {
                    Source::Own(b) => &b.bytes()[range],
                    Source::Shared(b) => &b.bytes()[range],
                };
                target.bytes_mut()[to..to + bytes.len()].copy_from_slice(bytes);
                if matches!(source, Source::Own(_)) {
                    a.temporaries -= 1;
                }
            }
        }
        if a.failed.is_some() {
            a.todo.clear();
        }
        while let Some(front) = a.todo.front() {
            let bytes = front.bytes();
            let (buf, range, target) = if let Some(buf) = a.buf.take() {
                (buf, front.range(), true)
            } else if a.temporaries < TEMPORARIES_MAX
                && bytes <= TEMPORARY_BYTES_MAX
                && let Some(buf) = self.buffers.take(bytes, Purpose::Edge)
            {
                a.temporaries += 1;
                (buf, 0..bytes, false)
            } else {
                break;
            };
            let Some(piece) = a.todo.pop_front() else { break };
            a.device_reads += 1;
            let offset = piece.offset;
            let what =
                if target { Pending::Target(id, piece) } else { Pending::Temporary(id, piece) };
            let token = self.io.expect(what);
            self.io.out.push(Command::Read { token, offset, buf, range });
        }
        if a.device_reads == 0 && a.todo.is_empty() {
            if let Some(guard) = a.guard.take() {
                self.store.release(guard);
                // Retry waiting writes: they may need the freed blocks that this read's guard kept
                // from being reused.
                self.retry_waiting = true;
            }
            if a.fills == 0 {
                self.assembly_ended(id);
            }
        }
    }

    pub(crate) fn target_read(&mut self, id: AsmId, piece: DevicePiece, mut buf: B, ok: bool) {
        let Some(a) = self.assemblies.get_mut(&id) else { return };
        a.device_reads -= 1;
        let range = piece.range();
        let crcs = &mut a.crcs[piece.at as usize..][..piece.crcs.len()];
        let bytes = &mut buf.bytes_mut()[range];
        let dram = (a.wanted.purpose == Purpose::Reply).then_some(&mut self.dram);
        if !ok || !take_piece(&piece, bytes, crcs, dram, &mut *self.buffers) {
            a.mismatch = Some(a.mismatch.unwrap_or(false) | piece.dirty);
            self.stats.checksum_errors += 1;
        }
        a.buf = Some(buf);
        self.pump_assembly(id);
    }

    pub(crate) fn temporary_read(&mut self, id: AsmId, piece: DevicePiece, mut buf: B, ok: bool) {
        let Some(a) = self.assemblies.get_mut(&id) else { return };
        a.device_reads -= 1;
        let len = piece.bytes();
        let crcs = &mut a.crcs[piece.at as usize..][..piece.crcs.len()];
        let bytes = &mut buf.bytes_mut()[..len];
        let dram = (a.wanted.purpose == Purpose::Reply).then_some(&mut self.dram);
        if !ok || !take_piece(&piece, bytes, crcs, dram, &mut *self.buffers) {
            a.mismatch = Some(a.mismatch.unwrap_or(false) | piece.dirty);
            self.stats.checksum_errors += 1;
            a.temporaries -= 1;
        } else {
            a.parked.push((Source::Own(buf), 0..len, piece.range().start));
        }
        self.pump_assembly(id);
    }

    fn assembly_ended(&mut self, id: AsmId) {
        let Some(a) = self.assemblies.get_mut(&id) else { return };
        debug_assert!(a.parked.is_empty() && a.temporaries == 0);
        if std::mem::take(&mut a.has_skipped) && a.failed.is_none() {
            return self.replan(id);
        }
        if a.failed.is_none()
            && let Some(dirty) = a.mismatch
        {
            a.attempts += 1;
            let (attempts, inode, chunk) = (a.attempts, a.wanted.inode, a.wanted.chunk);
            let from_handover_cache = a.wanted.from_handover_cache;
            // After the first checksum mismatch, just read again. The read guard kept the blocks
            // from being reused, so a second mismatch means damaged data, not a failed transfer.
            if attempts == 2 {
                return self.replan(id);
            }
            if from_handover_cache {
                self.store.drop_handover_chunk(inode, chunk);
            } else if !dirty && attempts <= ATTEMPTS_MAX {
                match self.store.evict_clean(&[inode]) {
                    Ok(Some(ticket)) => {
                        self.stats.checksum_repairs += 1;
                        return self.io.wait_ticket(ticket, Waiter::Repair(id));
                    }
                    Ok(None) => return self.replan(id),
                    Err(_) => {}
                }
            }
            if let Some(a) = self.assemblies.get_mut(&id) {
                a.failed = Some(Refusal::of(Status::Io));
            }
        }
        let Some(a) = self.assemblies.remove(&id) else { return };
        let outcome = match a.failed {
            Some(refusal) => Err(refusal),
            None => {
                let Assembly { buf, copies, crcs, missed, .. } = a;
                Ok(Assembled { buf, copies, crcs, missed })
            }
        };
        match a.then {
            Consumer::Read(read) => self.read_assembled(read, outcome),
            Consumer::Upload(upload, part) => self.part_assembled(upload, part, outcome),
            Consumer::Peer(id) => self.peer_assembled(id, outcome),
        }
    }

    /// Starts the read of a block range again from the beginning, or queues it if no buffer is
    /// free.
    pub(crate) fn replan(&mut self, id: AsmId) {
        if !self.start_assembly(id) {
            self.starve(Starved::Assembly(id));
        }
    }

    fn fail_assembly(&mut self, id: AsmId, refusal: Refusal) {
        if let Some(a) = self.assemblies.get_mut(&id) {
            a.failed = Some(refusal);
            self.assembly_ended(id);
        }
    }

    /// Fails the read of a block range with `Busy`, after it waited too long for a buffer. Returns
    /// `false` for a read for an upload, which keeps waiting because the metadata leader's timeout
    /// is longer.
    pub(crate) fn give_up_assembly(&mut self, id: AsmId) -> bool {
        match self.assemblies.get(&id).map(|a| a.then) {
            Some(Consumer::Upload(..)) => false,
            Some(Consumer::Read(_) | Consumer::Peer(_)) => {
                self.fail_assembly(id, Refusal::after(Status::Busy, RETRY_BUSY_MS));
                true
            }
            None => true,
        }
    }
}

/// Whether each block matches its checksum in the index.
fn is_sound(piece: &DevicePiece, bytes: &[u8]) -> bool {
    bytes.chunks(BLOCK).zip(&piece.crcs).all(|(block, crc)| crc32c(block) == *crc)
}

/// Zeroes the bytes of the last block that lie past its valid length, and stores the checksums of
/// the resulting blocks in `crcs`.
fn finish_piece(piece: &DevicePiece, bytes: &mut [u8], crcs: &mut [u32]) {
    crcs.copy_from_slice(&piece.crcs);
    let valid = piece.tail_valid as usize;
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
fn take_piece<B: Buffer>(
    piece: &DevicePiece,
    bytes: &mut [u8],
    crcs: &mut [u32],
    dram: Option<&mut Dram<B>>,
    buffers: &mut dyn Buffers<B>,
) -> bool {
    if !is_sound(piece, bytes) {
        return false;
    }
    if let Some(dram) = dram {
        let offsets = (piece.offset..).step_by(BLOCK);
        for ((block, crc), offset) in bytes.chunks(BLOCK).zip(&piece.crcs).zip(offsets) {
            dram.read(offset, *crc, block, buffers);
        }
    }
    finish_piece(piece, bytes, crcs);
    true
}

/// Copies the blocks of a planned device read from the `dram` tier into `to`. Returns `false` if
/// the tier lacks any of the blocks.
fn copy_all<B: Buffer>(dram: &mut Dram<B>, piece: &DevicePiece, to: &mut [u8]) -> bool {
    if !dram.has_all(piece.offset, &piece.crcs) {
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
