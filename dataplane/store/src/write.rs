//! Plans, commits and aborts clients' writes and cache fills (I5, I7, I10).
//!
//! A write's blocks are locked from `begin_write` until the write is durable. So the old bytes of a
//! partly covered block can't change meanwhile, and overlapping writes take effect in the order in
//! which they began.

use crate::error::{WaitFor, WriteError};
use crate::extent::{BlockRun, Origin, total_blocks};
use crate::record::{FillRecord, Record, WriteRecord};
use crate::store::{InFlightFill, InFlightWrite, Store};
use crate::types::*;
use ebb_dataplane_protocol::{Generation, Sequence, crc32c};

/// Maximum number of journal pages that the record of a write or cache fill takes, not counting
/// file data. That suffices for 1024 checksums and block ranges.
pub(crate) const RECORD_PAGES_MAX: u32 = 4;

/// Resources that a planned write holds until it is committed or aborted.
struct WriteReservation {
    in_journal: bool,
    runs: Vec<BlockRun>,
    index_bytes: u64,
    journal_pages: u32,
}

/// Maximum number of remembered writes for a session of an access token, while the deduplication
/// entries of all sessions together take a large part of the index.
const CROWDED_WINDOW_ENTRIES_MAX: usize = 8;

impl Store {
    /// Checks a client's write, reserves space for it, and returns the plan for carrying it out.
    /// All checks take every appended record into account, durable or not. The old bytes of partly
    /// covered blocks come from durable state, which is also the newest: overlapping writes must
    /// wait until this write is durable or aborted.
    pub fn begin_write(&mut self, op: &WriteOp) -> Result<WritePlan, WriteError> {
        let blocks = block_range(op.offset, op.len)
            .ok_or(WriteError::Malformed("range is empty or past the end of the chunk"))?;
        let n = blocks.len() as u32;
        let key = (op.inode, op.chunk);
        let scope = self.index.scope_of(key);
        match self.seen(op.session, op.sequence) {
            Seen::New => {}
            Seen::Applied(generation) => return Err(WriteError::Duplicate { generation }),
            Seen::Answered => return Err(WriteError::Answered),
        }
        if self.sequences_in_flight.contains(&(op.session, op.sequence)) {
            return Err(WriteError::Wait(WaitFor::Overlap));
        }
        self.check_may_write(scope, op.generation)?;
        self.check_window_room(op)?;
        if self.pending_controls.contains_key(&scope) {
            return Err(WriteError::Wait(WaitFor::Control));
        }
        let overlaps = |r: &std::ops::Range<u32>| r.start < blocks.end && blocks.start < r.end;
        if self.locked_blocks.get(&key).is_some_and(|l| l.iter().any(|(r, _)| overlaps(r))) {
            return Err(WriteError::Wait(WaitFor::Overlap));
        }
        let WriteReservation { in_journal, runs, index_bytes, journal_pages } =
            self.reserve_for_write(op.len, n)?;

        // Nothing below can fail, so the reservation never has to be undone here.
        let edges = self.partial_blocks(op, &blocks);
        let on_device = edges.iter().any(|e| matches!(e.source, EdgeSource::Device { .. }));
        let guard = on_device.then(|| self.new_read_guard());
        let id = WriteId(self.next_id);
        self.next_id += 1;
        self.locked_blocks.entry(key).or_default().push((blocks.clone(), id));
        self.sequences_in_flight.insert((op.session, op.sequence));
        let writes = device_writes_for(&runs);
        let first_block = blocks.start;
        self.writes.insert(
            id,
            InFlightWrite {
                op: *op,
                is_from_primary: false,
                scope,
                blocks,
                runs,
                in_journal,
                guard,
                is_dropped: false,
                index_bytes,
                is_committed: false,
                journal_pages,
            },
        );
        let head = op.offset as usize % BLOCK;
        Ok(WritePlan { id, first_block, blocks: n, head, in_journal, writes, edges })
    }

    /// Plans a write of whole blocks that the placement group's primary has checked, ordered and
    /// sent.
    pub fn begin_replicated_write(&mut self, op: &WriteOp) -> Result<WritePlan, WriteError> {
        let blocks = block_range(op.offset, op.len)
            .ok_or(WriteError::Malformed("range is empty or past the end of the chunk"))?;
        let n = blocks.len() as u32;
        let scope = self.index.scope_of((op.inode, op.chunk));
        let WriteReservation { in_journal, runs, index_bytes, journal_pages } =
            self.reserve_for_write(op.len, n)?;
        let id = WriteId(self.next_id);
        self.next_id += 1;
        let (first_block, writes) = (blocks.start, device_writes_for(&runs));
        self.writes.insert(
            id,
            InFlightWrite {
                op: *op,
                is_from_primary: true,
                scope,
                blocks,
                runs,
                in_journal,
                guard: None,
                is_dropped: false,
                index_bytes,
                is_committed: false,
                journal_pages,
            },
        );
        let head = op.offset as usize % BLOCK;
        Ok(WritePlan { id, first_block, blocks: n, head, in_journal, writes, edges: Vec::new() })
    }

    /// Reserves the journal space, index space and device blocks for a write of `len` bytes in `n`
    /// blocks. On an error, nothing is reserved.
    fn reserve_for_write(&mut self, len: u32, n: u32) -> Result<WriteReservation, WriteError> {
        let in_journal = len <= IN_JOURNAL_BYTES_MAX;
        let journal_pages = if in_journal { n + 1 } else { RECORD_PAGES_MAX };
        self.check_journal_room(journal_pages)?;
        let index_bytes = 160 + u64::from(n) * 4 + 20 * 2;
        self.check_index_room(index_bytes, 2, n)?;
        self.ensure_free_blocks(n)?;
        let runs = if in_journal {
            self.blocks_reserved_for_relocation += n;
            Vec::new()
        } else {
            self.alloc.alloc(n).ok_or_else(|| self.no_space_error(n))?
        };
        let index_bytes = index_bytes + 20 * runs.len() as u64;
        self.reserved_index_bytes += index_bytes;
        self.reserved_journal_pages += journal_pages;
        Ok(WriteReservation { in_journal, runs, index_bytes, journal_pages })
    }

    /// Checks that `n` blocks are free. If needed, first drops cached data of placement groups that
    /// moved to other nodes.
    pub(crate) fn ensure_free_blocks(&mut self, n: u32) -> Result<(), WriteError> {
        self.evict_from_handover_cache(n);
        if self.available_blocks() < n { Err(self.no_space_error(n)) } else { Ok(()) }
    }

    fn check_may_write(&self, scope: Scope, g: Generation) -> Result<(), WriteError> {
        let pg = scope.pg;
        if let Some(epoch) = self.freeze_epochs[usize::from(pg.0)] {
            return Err(WriteError::Frozen { pg, epoch });
        }
        let min_generation = self.min_generation(scope);
        if g < min_generation {
            return Err(WriteError::StaleGeneration { min_generation });
        }
        Ok(())
    }

    fn check_window_room(&self, op: &WriteOp) -> Result<(), WriteError> {
        let applied = self.index.sessions.get(&op.session).map_or(0, |w| {
            w.applied_writes.len()
                - w.applied_writes.partition_point(|a| a.sequence < op.answered_below.0)
        });
        let from = (op.session, Sequence(0));
        let to = (op.session, Sequence(u64::MAX));
        let in_flight = self.sequences_in_flight.range(from..=to).count();
        // A client with an access token can open many sessions and never confirm a reply, which
        // would fill the index. So its sessions get a much lower limit once deduplication entries
        // take a sixteenth of the index (R122).
        let bytes = self.index.counters.window_entries * crate::capture::APPLIED_WRITE_BYTES as u64;
        let is_crowded = op.session.is_of_token()
            && bytes > self.index_bytes_max().min(self.memory_bytes_max) / 16;
        let most =
            if is_crowded { CROWDED_WINDOW_ENTRIES_MAX } else { DEDUP_ENTRIES_PER_SESSION_MAX };
        // Allow the session's oldest unconfirmed write even at the limit. The client can confirm no
        // later write before that one is done, so refusing it would deadlock.
        if applied + in_flight >= most + usize::from(op.sequence == op.answered_below) {
            Err(WriteError::WindowFull)
        } else {
            Ok(())
        }
    }

    /// Checks that the index may grow by `bytes`, both in a checkpoint and in RAM. Writes may use
    /// only half of the checkpoint area; the rest is for extents pinned by flushes.
    pub(crate) fn check_index_room(
        &self,
        bytes: u64,
        extents: u64,
        blocks: u32,
    ) -> Result<(), WriteError> {
        let encoded = self.index.counters.encoded_bytes + self.reserved_index_bytes + bytes;
        let memory = self.index.memory_bytes()
            + self.alloc.memory_bytes() as u64
            + self.reserved_index_bytes
            + bytes
            + extents * 64;
        if encoded > self.index_bytes_max() / 2 || memory > self.memory_bytes_max {
            return Err(self.no_space_error(blocks));
        }
        Ok(())
    }

    pub(crate) fn no_space_error(&self, blocks: u32) -> WriteError {
        let evictable =
            self.index.counters.clean_blocks.saturating_sub(self.evicting_blocks.values().sum())
                * BLOCK as u64;
        WriteError::NoSpace { needed: u64::from(blocks) * BLOCK as u64, evictable }
    }

    /// Returns the blocks that a write covers only partly, each with the source of its old bytes.
    fn partial_blocks(&self, op: &WriteOp, blocks: &std::ops::Range<u32>) -> Vec<Edge> {
        let head = op.offset as usize % BLOCK;
        let end = (op.offset + op.len) as usize % BLOCK;
        let last = blocks.end - 1;
        let mut edges: Vec<Edge> = Vec::with_capacity(2);
        let mut add = |block: u32, fill: std::ops::Range<usize>| {
            if let Some(e) = edges.last_mut().filter(|e| e.block == block) {
                e.fill.push(fill);
                return;
            }
            let at = (block - blocks.start) as usize * BLOCK;
            edges.push(Edge { block, at, fill: vec![fill], source: EdgeSource::Zero });
        };
        if head > 0 {
            add(blocks.start, 0..head);
        }
        if end > 0 {
            add(last, end..BLOCK);
        }
        for e in &mut edges {
            let source = self.old_block_source(op, e.block);
            let valid = match source {
                EdgeSource::Zero => 0,
                EdgeSource::Device { valid, .. } | EdgeSource::Miss { valid } => valid as usize,
            };
            // Use the old block only if some of its valid bytes survive the write. Otherwise the
            // rest of the block is zeros, and nothing has to be read.
            if e.fill.iter().any(|r| r.start < valid) {
                e.source = source;
            }
        }
        edges
    }

    fn old_block_source(&self, op: &WriteOp, block: u32) -> EdgeSource {
        let start = op.chunk.start() + u64::from(block) * BLOCK as u64;
        let base = op.base.valid_bytes.saturating_sub(start).min(BLOCK as u64) as u32;
        let held = self.index.chunks.get(&(op.inode, op.chunk)).and_then(|c| c.extents.find(block));
        if let Some(e) = held {
            let k = (block - e.first()) as usize;
            let tail = if block + 1 == e.end() { u32::from(e.tail) } else { BLOCK as u32 };
            let valid = match e.origin {
                Origin::Dirty(_) => tail,
                Origin::Clean(c) if c == op.base.content => tail.min(base),
                Origin::Clean(_) => 0,
            };
            if e.origin.is_dirty() || valid > 0 {
                let offset = u64::from(e.device_block + k as u32) * BLOCK as u64;
                return EdgeSource::Device { offset, crc: e.crcs[k], valid };
            }
        }
        if base == 0 { EdgeSource::Zero } else { EdgeSource::Miss { valid: base } }
    }

    /// Appends the record of a write whose device writes have all completed. `crcs`: one CRC-32C
    /// per whole block of the buffer. `in_journal`: the buffer if the plan has `in_journal` set,
    /// else empty. An error aborts the plan.
    pub fn commit_write(
        &mut self,
        id: WriteId,
        crcs: &[u32],
        in_journal: &[u8],
    ) -> Result<Ticket, WriteError> {
        if let Err(e) = self.check_commit(id, crcs, in_journal) {
            self.abort_write(id);
            return Err(e);
        }
        let Some(w) = self.writes.get_mut(&id) else { return Err(WriteError::UnknownWrite(id)) };
        w.is_committed = true;
        let (scope, generation) = (w.scope, w.op.generation);
        self.reserved_journal_pages -= w.journal_pages;
        let record = Record::Write(WriteRecord {
            inode: w.op.inode,
            chunk: w.op.chunk,
            offset: w.op.offset,
            len: w.op.len,
            generation: w.op.generation,
            session: w.op.session,
            sequence: w.op.sequence,
            answered_below: w.op.answered_below,
            in_journal: w.in_journal,
            // For data stored in the journal, use a placeholder address: the real one is known only
            // when the batch is built. The record's length is the same either way.
            runs: if w.in_journal {
                vec![BlockRun { start: 0, blocks: w.blocks.len() as u32 }]
            } else {
                w.runs.clone()
            },
            crcs: crcs.into(),
        });
        let (needs_sync, guard) = (!w.in_journal, w.guard.take());
        if let Some(guard) = guard {
            self.release(guard);
        }
        let ticket = self.journal.append(record, in_journal.to_vec(), true, needs_sync);
        self.pending_writes.entry(scope).or_default().add_write(generation);
        self.committed_writes.insert(ticket, id);
        Ok(ticket)
    }

    fn check_commit(&self, id: WriteId, crcs: &[u32], in_journal: &[u8]) -> Result<(), WriteError> {
        let w =
            self.writes.get(&id).filter(|w| !w.is_committed).ok_or(WriteError::UnknownWrite(id))?;
        if self.failed {
            return Err(WriteError::Failed);
        }
        if w.is_dropped {
            return Err(WriteError::Dropped);
        }
        if crcs.len() != w.blocks.len() {
            return Err(WriteError::Malformed("one checksum per block"));
        }
        if in_journal.len() != if w.in_journal { w.blocks.len() * BLOCK } else { 0 } {
            return Err(WriteError::Malformed("in-journal bytes do not match the plan"));
        }
        // The write is refused if a seal, a truncate, a freeze or a write of a later generation was
        // appended after the plan.
        if !w.is_from_primary {
            self.check_may_write(w.scope, w.op.generation)?;
        }
        for (i, block) in in_journal.chunks(BLOCK).enumerate() {
            if crc32c(block) != crcs[i] {
                return Err(WriteError::Corrupt { block: w.blocks.start + i as u32 });
            }
        }
        Ok(())
    }

    /// Aborts a planned write and frees its blocks; none of its device I/O may be in flight. Does
    /// nothing for an unknown or committed write.
    pub fn abort_write(&mut self, id: WriteId) {
        if self.writes.get(&id).is_none_or(|w| w.is_committed) {
            return;
        }
        if let Some(w) = self.finish_write(id) {
            // Free the blocks at once: no journal record ever referred to them, so no read can be
            // using them.
            w.runs.into_iter().for_each(|r| self.alloc.release(r));
            if let Some(guard) = w.guard {
                self.release(guard);
            }
        }
    }

    /// Plans caching blocks that were fetched from S3; they are never stored in the journal. On
    /// `NoSpace`, the caller should serve the read without caching, and evict. Such fills leave
    /// 1/64 of the device free for writes.
    pub fn begin_fill(&mut self, op: &FillOp) -> Result<FillPlan, WriteError> {
        let end = op.first_block.checked_add(op.blocks).filter(|e| *e <= CHUNK_BLOCKS);
        if op.blocks == 0 || end.is_none() || !(1..=BLOCK as u32).contains(&op.tail_valid) {
            return Err(WriteError::Malformed("range is empty or past the end of the chunk"));
        }
        let scope = self.index.scope_of((op.inode, op.chunk));
        let pg = scope.pg;
        if let Some(epoch) = self.freeze_epochs[usize::from(pg.0)] {
            return Err(WriteError::Frozen { pg, epoch });
        }
        self.check_journal_room(RECORD_PAGES_MAX)?;
        let index_bytes = 160 + u64::from(op.blocks) * 4;
        let spare = self.alloc.capacity() / 64;
        self.check_index_room(index_bytes, 2, op.blocks)?;
        self.evict_from_handover_cache(op.blocks + spare);
        if self.available_blocks() < op.blocks + spare {
            return Err(self.no_space_error(op.blocks + spare));
        }
        let runs = self.alloc.alloc(op.blocks).ok_or_else(|| self.no_space_error(op.blocks))?;
        let id = FillId(self.next_id);
        self.next_id += 1;
        let writes = device_writes_for(&runs);
        self.reserved_journal_pages += RECORD_PAGES_MAX;
        self.reserved_index_bytes += index_bytes;
        self.fills
            .insert(id, InFlightFill { op: *op, scope, runs, is_dropped: false, index_bytes });
        Ok(FillPlan { id, first_block: op.first_block, blocks: op.blocks, writes })
    }

    /// Appends the journal record of fetched blocks whose device writes have completed. No caller
    /// needs to wait for the returned ticket. Blocks that were written or cached meanwhile keep
    /// their data.
    pub fn commit_fill(&mut self, id: FillId, crcs: &[u32]) -> Result<Ticket, WriteError> {
        let fill = self.fills.get(&id).ok_or(WriteError::UnknownFill(id))?;
        let check = if self.failed {
            Err(WriteError::Failed)
        } else if fill.is_dropped {
            Err(WriteError::Dropped)
        } else if crcs.len() != fill.op.blocks as usize {
            Err(WriteError::Malformed("one checksum per block"))
        } else {
            Ok(())
        };
        if let Err(e) = check {
            self.abort_fill(id);
            return Err(e);
        }
        let Some(fill) = self.finish_fill(id) else { return Err(WriteError::UnknownFill(id)) };
        assert_eq!(total_blocks(&fill.runs), fill.op.blocks);
        let record = Record::Fill(FillRecord {
            inode: fill.op.inode,
            chunk: fill.op.chunk,
            first_block: fill.op.first_block,
            content: fill.op.content,
            tail: fill.op.tail_valid as u16,
            runs: fill.runs,
            crcs: crcs.into(),
        });
        Ok(self.journal.append(record, Vec::new(), false, true))
    }

    /// Aborts a planned cache fill and frees its blocks; none of its device I/O may be in flight.
    pub fn abort_fill(&mut self, id: FillId) {
        if let Some(fill) = self.finish_fill(id) {
            fill.runs.into_iter().for_each(|r| self.alloc.release(r));
        }
    }

    fn finish_fill(&mut self, id: FillId) -> Option<InFlightFill> {
        let fill = self.fills.remove(&id)?;
        self.reserved_journal_pages -= RECORD_PAGES_MAX;
        self.reserved_index_bytes -= fill.index_bytes;
        Some(fill)
    }
}

pub(crate) fn device_writes_for(runs: &[BlockRun]) -> Vec<PlannedWrite> {
    let mut at = 0;
    runs.iter()
        .map(|r| {
            let len = r.blocks as usize * BLOCK;
            at += len;
            PlannedWrite { offset: r.offset(), range: at - len..at }
        })
        .collect()
}
