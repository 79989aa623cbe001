//! Assembles a range of blocks from the device, from S3 and from known zeros.
//!
//! An assembly has one target buffer. While the kernel reads into a buffer, no other operation may
//! use it. So one device piece at a time is read into the target, and the others are read in
//! parallel into temporary buffers and copied later. Without a free temporary buffer the pieces are
//! read one after another. That is slower but never stuck, because an assembly waits for its target
//! only. A client's read that S3 must answer takes its target buffer only when the bytes have
//! arrived. So a slow S3 holds up no read of cached data.
//!
//! Every device block is checked against the index (I10). After a mismatch it is read once more.
//! Clean data that stays wrong is dropped and fetched from S3; dirty data ends in `Io`.

use super::dram::Dram;
use super::fill::Target;
use super::grants::base_of;
use super::pending::{AsmId, DevicePiece, Pending, UploadId, Waiter};
use super::placement::Refusal;
use super::{Buffer, Buffers, Command, Core, Piece, Purpose, RETRY_BUSY_MS, Starved};
use ebb_dataplane_protocol::checksum::crc32c;
use ebb_dataplane_protocol::{ChunkIndex, FileLayout, Generation, InodeId, Status};
use ebb_store::{BLOCK, PieceSource, ReadGuard, ReadPlan, zero_block_crc};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// Larger pieces are read into the target only.
const TEMPORARY_BYTES_MAX: usize = 64 << 10;
/// Temporary buffers of one assembly at most.
const TEMPORARIES_MAX: usize = 32;
/// Attempts to read a range, the repair included.
const ATTEMPTS_MAX: u8 = 3;

/// The range to assemble.
#[derive(Clone, Debug)]
pub(crate) struct Wanted {
    pub(crate) inode: InodeId,
    pub(crate) chunk: ChunkIndex,
    pub(crate) blocks: Range<u32>,
    pub(crate) layout: Arc<FileLayout>,
    /// A sealed generation; `None`: the current data.
    pub(crate) pinned: Option<Generation>,
    /// Read from the handover cache: the range is in a group that this core has released.
    pub(crate) from_handover_cache: bool,
    pub(crate) purpose: Purpose,
    /// The client reads sequentially: fetch ahead.
    pub(crate) sequential: bool,
}

/// The task that gets the result of an assembly.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Consumer {
    Read(u64),
    Upload(UploadId, usize),
    Peer(u64),
}

/// The result of an assembly.
#[derive(Debug)]
pub(crate) struct Assembled<B> {
    /// `None`: the data is in `copies`, or, if that is empty, it is all zeros.
    pub(crate) buf: Option<B>,
    /// The data as blocks in memory, in place of the buffer.
    pub(crate) copies: Vec<Piece<B>>,
    /// One checksum per block.
    pub(crate) crcs: Vec<u32>,
    /// Some of it came from S3.
    pub(crate) missed: bool,
}

impl<B> Assembled<B> {
    /// The data as pieces with `bytes` bytes in all.
    pub(crate) fn into_pieces(self, bytes: usize) -> Vec<Piece<B>> {
        match self.buf {
            Some(buf) => vec![Piece::Buf(buf, 0..bytes)],
            None if self.copies.is_empty() => vec![Piece::Zeros(bytes)],
            None => self.copies,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Assembly<B> {
    wanted: Wanted,
    then: Consumer,
    guard: Option<ReadGuard>,
    has_target: bool,
    /// No target buffer was free when a fill's bytes arrived. The assembly must begin again.
    has_skipped: bool,
    /// The target, unless the kernel reads into it.
    buf: Option<B>,
    /// Blocks in memory, in place of a target.
    copies: Vec<Piece<B>>,
    crcs: Vec<u32>,
    todo: VecDeque<DevicePiece>,
    /// Data that arrived while the kernel was reading into the target: (buffer, source range,
    /// offset in the target).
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
    /// Starts to assemble a range. The result goes to the function for `then`.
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

    /// Plans the reads and starts them. `false`: no buffer is free; try again later.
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
                // The next try plans again, so that nothing is held back meanwhile.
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
        // Holds one extra count during the loop, so that fills that complete at once don't end the
        // assembly.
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

    /// Serves the range from copies in memory, if all blocks are there and whole.
    fn copies_serve(&mut self, id: AsmId, plan: &ReadPlan) -> bool {
        let dram = &mut self.dram;
        let served = plan.pieces.iter().all(|p| match &p.source {
            PieceSource::Zero => true,
            PieceSource::Device { offset, crcs, tail_valid, .. } => {
                // A single block is looked up only once, below.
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

    /// Notes that the assembly waits for one more fill.
    pub(crate) fn assembly_waits(&mut self, id: AsmId) {
        if let Some(a) = self.assemblies.get_mut(&id) {
            a.fills += 1;
        }
    }

    /// A fill brought blocks of the chunk. Their first byte in the fill's buffer is `from`.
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

    /// Starts the reads that can start, and ends the assembly when everything is there.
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
                // A writer may wait for the blocks that the guard held.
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
            // The guard keeps the blocks from being reused between plan and read. So a second read
            // tells a failed transfer from damaged data.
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

    /// Reads the whole range again.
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

    /// Fails an assembly that waited too long for a buffer. Uploads keep waiting, because the
    /// leader's timeout is longer.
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

/// Zeroes the bytes past the valid end, and sets the checksums of the result.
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

/// Checks a piece that was read from the device, and passes its blocks to `dram`.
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

/// Copies a piece from memory, if all its blocks are there.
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
