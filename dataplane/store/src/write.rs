//! Stores clients' writes, and caches blocks that were fetched from S3. Both take three steps:
//!
//! 1. The store checks the request and allocates space.
//! 2. The caller writes the data to the device.
//! 3. The caller commits or aborts the operation.
//!
//! A write is refused if a flush or a truncate has made it outdated, or if its placement group is
//! frozen for a migration (I5). A retried write is applied only once (I7). Each block gets a
//! checksum, so that damage is detected (I10).
//!
//! A write's blocks are locked from `begin_write` until the write is durable. So the old bytes of a
//! partly written block can't change meanwhile, and overlapping writes take effect in the order in
//! which they began.

use crate::error::{MutationWaitReason, WriteError};
use crate::extent::{BlockRun, ExtentDirtyState, total_blocks};
use crate::record::{CacheFillRecord, JournalRecord, WriteRecord};
use crate::store::{InFlightCacheFill, InFlightWrite, Store};
use crate::types::*;
use ebb_dataplane_protocol::{Generation, Sequence, crc32c};

/// Maximum number of 4 KiB journal pages that the record of one write, or of one range of newly
/// cached blocks, can take, not counting file data. The largest record, for a whole chunk, has 1024
/// checksums and 1024 block ranges.
pub(crate) const JOURNAL_PAGES_PER_RECORD_MAX: u32 = 4;

/// The store remembers each write until the client confirms the reply, to recognise retries. This
/// is a reduced limit on such unconfirmed writes per session. It applies only while they take more
/// than 1/16 of the index in total, and only to sessions that authenticated with a user's access
/// token.
const THROTTLED_SESSION_DEDUP_ENTRIES_MAX: usize = 8;

impl Store {
    /// Checks a client's write, reserves space for it, and returns the device I/O that the caller
    /// must do. The checks also take journal records into account that are not durable yet.
    ///
    /// If the write covers a block only partly, the block's old bytes come from the durable state.
    /// No newer bytes can exist, because a write locks its blocks until it is durable or aborted,
    /// and overlapping writes must wait.
    pub fn begin_write(&mut self, op: &WriteOp) -> Result<WritePlan, WriteError> {
        let blocks = block_range(op.byte_offset_in_chunk, op.len)
            .ok_or(WriteError::Malformed("range is empty or past the end of the chunk"))?;
        let key = (op.inode, op.chunk);
        let file_scope = self.index.file_scope_of_chunk(key);
        match self.dedup_status_of_write(op.session, op.request_sequence) {
            WriteDedupStatus::New => {}
            WriteDedupStatus::Applied(generation) => {
                return Err(WriteError::Duplicate { generation });
            }
            WriteDedupStatus::Answered => return Err(WriteError::Answered),
        }
        if self.request_sequences_in_flight.contains(&(op.session, op.request_sequence)) {
            return Err(WriteError::Wait(MutationWaitReason::Overlap));
        }
        self.check_write_not_fenced(file_scope, op.write_generation)?;
        self.check_dedup_window_room(op)?;
        if self.pending_inode_changes.contains_key(&file_scope) {
            return Err(WriteError::Wait(MutationWaitReason::Control));
        }
        let overlaps = |r: &std::ops::Range<u32>| r.start < blocks.end && blocks.start < r.end;
        if self.locked_blocks.get(&key).is_some_and(|l| l.iter().any(|(r, _)| overlaps(r))) {
            return Err(WriteError::Wait(MutationWaitReason::Overlap));
        }
        let write = self.reserve_space_for_write(op, file_scope, blocks.clone())?;

        // Nothing below can fail, so the reservation never has to be undone here.
        let partial_blocks = self.partial_blocks(op, &blocks);
        let on_device = partial_blocks
            .iter()
            .any(|e| matches!(e.old_data_source, ReadModifyWriteSource::Device { .. }));
        let block_read_guard = on_device.then(|| self.new_read_guard());
        let write = InFlightWrite { block_read_guard, ..write };
        let plan = self.add_write_in_flight(write, partial_blocks);
        self.locked_blocks.entry(key).or_default().push((blocks, plan.id));
        let is_first = self.request_sequences_in_flight.insert((op.session, op.request_sequence));
        debug_assert!(is_first, "R19: a write runs beside its repetition");
        Ok(plan)
    }

    /// Begins a write on a backup: reserves space, and returns the device I/O that the caller must
    /// do. The placement group's primary has already checked and ordered the write, and sends whole
    /// blocks. So this skips the checks of `begin_write`.
    pub fn begin_replicated_write(&mut self, op: &WriteOp) -> Result<WritePlan, WriteError> {
        let blocks_in_chunk = block_range(op.byte_offset_in_chunk, op.len)
            .ok_or(WriteError::Malformed("range is empty or past the end of the chunk"))?;
        let file_scope = self.index.file_scope_of_chunk((op.inode, op.chunk));
        let write = self.reserve_space_for_write(op, file_scope, blocks_in_chunk)?;
        Ok(self.add_write_in_flight(InFlightWrite { is_from_primary: true, ..write }, Vec::new()))
    }

    /// Gives a write its id, and returns its plan.
    fn add_write_in_flight(
        &mut self,
        write: InFlightWrite,
        partial_blocks: Vec<PartiallyWrittenBlock>,
    ) -> WritePlan {
        let id = WriteId(self.next_operation_id);
        self.next_operation_id += 1;
        let plan = WritePlan {
            id,
            first_block_in_chunk: write.blocks_in_chunk.start,
            block_count: write.blocks_in_chunk.len() as u32,
            payload_offset_in_buffer: write.op.byte_offset_in_chunk as usize % BLOCK_SIZE,
            is_data_in_journal: write.is_data_in_journal,
            device_writes: device_writes_for(&write.device_runs),
            partial_blocks,
        };
        self.writes_in_flight.insert(id, write);
        plan
    }

    /// Reserves the journal space, index space and device blocks for a write, and returns the write
    /// for `add_write_in_flight`. On an error, nothing is reserved.
    fn reserve_space_for_write(
        &mut self,
        op: &WriteOp,
        file_scope: FileScopeInPg,
        blocks_in_chunk: std::ops::Range<u32>,
    ) -> Result<InFlightWrite, WriteError> {
        let block_count = blocks_in_chunk.len() as u32;
        let is_data_in_journal = op.len <= JOURNALED_WRITE_BYTES_MAX;
        let journal_pages =
            if is_data_in_journal { block_count + 1 } else { JOURNAL_PAGES_PER_RECORD_MAX };
        self.check_journal_room(journal_pages)?;
        let index_bytes = 160 + u64::from(block_count) * 4 + 20 * 2;
        self.check_index_can_grow(index_bytes, 2, block_count)?;
        self.ensure_free_blocks(block_count)?;
        let device_runs = if is_data_in_journal {
            self.blocks_reserved_for_relocation += block_count;
            Vec::new()
        } else {
            self.alloc.alloc(block_count).ok_or_else(|| self.no_space_error(block_count))?
        };
        let index_bytes = index_bytes + 20 * device_runs.len() as u64;
        self.reserved_index_bytes += index_bytes;
        self.reserved_journal_pages += journal_pages;
        Ok(InFlightWrite {
            op: *op,
            is_from_primary: false,
            file_scope,
            blocks_in_chunk,
            device_runs,
            is_data_in_journal,
            block_read_guard: None,
            is_inode_dropped: false,
            reserved_index_bytes: index_bytes,
            is_record_appended: false,
            reserved_journal_pages: journal_pages,
        })
    }

    /// Checks that `n` blocks are free.
    pub(crate) fn ensure_free_blocks(&self, n: u32) -> Result<(), WriteError> {
        if self.available_blocks() < n { Err(self.no_space_error(n)) } else { Ok(()) }
    }

    fn check_write_not_fenced(
        &self,
        scope: FileScopeInPg,
        g: Generation,
    ) -> Result<(), WriteError> {
        let pg = scope.pg;
        if let Some(epoch) = self.frozen_epoch_by_pg[usize::from(pg.0)] {
            return Err(WriteError::Frozen { pg, epoch });
        }
        let min_generation = self.min_writable_generation(scope);
        if g < min_generation {
            return Err(WriteError::StaleGeneration { min_generation });
        }
        Ok(())
    }

    fn check_dedup_window_room(&self, op: &WriteOp) -> Result<(), WriteError> {
        let applied = self.index.dedup_windows.get(&op.session).map_or(0, |w| {
            w.applied_writes.len()
                - w.applied_writes
                    .partition_point(|a| a.request_sequence < op.lowest_unanswered_sequence.0)
        });
        let from = (op.session, Sequence(0));
        let to = (op.session, Sequence(u64::MAX));
        let in_flight = self.request_sequences_in_flight.range(from..=to).count();
        // The store remembers each write until the client confirms the reply. A user with an access
        // token could open many sessions and never confirm, and so fill the index. To prevent that,
        // such a session may have only a few unconfirmed writes once the remembered writes take
        // 1/16 of the index (R122).
        let bytes =
            self.index.usage.dedup_entry_count * crate::capture::ENCODED_DEDUP_ENTRY_BYTES as u64;
        let is_crowded = op.session.is_token_authenticated()
            && bytes > self.index_bytes_max().min(self.index_memory_bytes_max) / 16;
        let most = if is_crowded {
            THROTTLED_SESSION_DEDUP_ENTRIES_MAX
        } else {
            DEDUP_ENTRIES_PER_SESSION_MAX
        };
        // Refuse the write if the session already has too many writes whose replies it has not
        // confirmed. But allow one extra for the session's oldest write without a reply. The client
        // confirms replies in order, so it can confirm nothing until that write is done. Refusing
        // that write would deadlock.
        if applied + in_flight
            >= most + usize::from(op.request_sequence == op.lowest_unanswered_sequence)
        {
            Err(WriteError::WindowFull)
        } else {
            Ok(())
        }
    }

    /// Checks that the index may grow by `bytes`, both in a checkpoint and in RAM. Writes may use
    /// only half of the space for a checkpoint. The other half is reserved for running flushes to
    /// S3, which each add a snapshot of a file's index entries.
    pub(crate) fn check_index_can_grow(
        &self,
        bytes: u64,
        extents: u64,
        blocks: u32,
    ) -> Result<(), WriteError> {
        let encoded = self.index.usage.checkpoint_encoded_bytes + self.reserved_index_bytes + bytes;
        let memory = self.index.memory_bytes()
            + self.alloc.memory_bytes() as u64
            + self.reserved_index_bytes
            + bytes
            + extents * 64;
        if encoded > self.index_bytes_max() / 2 || memory > self.index_memory_bytes_max {
            return Err(self.no_space_error(blocks));
        }
        Ok(())
    }

    pub(crate) fn no_space_error(&self, blocks: u32) -> WriteError {
        let evictable = self
            .index
            .usage
            .clean_block_count
            .saturating_sub(self.evicting_block_count_by_ticket.values().sum())
            * BLOCK_SIZE as u64;
        WriteError::NoSpace { needed: u64::from(blocks) * BLOCK_SIZE as u64, evictable }
    }

    /// Returns the blocks that a write covers only partly, each with the source of its old bytes.
    fn partial_blocks(
        &self,
        op: &WriteOp,
        blocks: &std::ops::Range<u32>,
    ) -> Vec<PartiallyWrittenBlock> {
        let head = op.byte_offset_in_chunk as usize % BLOCK_SIZE;
        let end = (op.byte_offset_in_chunk + op.len) as usize % BLOCK_SIZE;
        let last = blocks.end - 1;
        let mut partial_blocks: Vec<PartiallyWrittenBlock> = Vec::with_capacity(2);
        let mut add = |block_in_chunk: u32, fill: std::ops::Range<usize>| {
            if let Some(e) =
                partial_blocks.last_mut().filter(|e| e.block_in_chunk == block_in_chunk)
            {
                e.preserved_byte_ranges.push(fill);
                return;
            }
            let offset_in_buffer = (block_in_chunk - blocks.start) as usize * BLOCK_SIZE;
            partial_blocks.push(PartiallyWrittenBlock {
                block_in_chunk,
                offset_in_buffer,
                preserved_byte_ranges: vec![fill],
                old_data_source: ReadModifyWriteSource::Zero,
            });
        };
        if head > 0 {
            add(blocks.start, 0..head);
        }
        if end > 0 {
            add(last, end..BLOCK_SIZE);
        }
        for e in &mut partial_blocks {
            let source = self.read_modify_write_source(op, e.block_in_chunk);
            let valid = match source {
                ReadModifyWriteSource::Zero => 0,
                ReadModifyWriteSource::Device { valid, .. }
                | ReadModifyWriteSource::Miss { valid } => valid as usize,
            };
            // The block's old contents have `valid` bytes of file data, followed by zeros. Read
            // them only if the write leaves some of that file data in place. Otherwise all bytes
            // that the write doesn't cover are zeros.
            if e.preserved_byte_ranges.iter().any(|r| r.start < valid) {
                e.old_data_source = source;
            }
        }
        partial_blocks
    }

    fn read_modify_write_source(&self, op: &WriteOp, block: u32) -> ReadModifyWriteSource {
        let start = op.chunk.start_offset() + u64::from(block) * BLOCK_SIZE as u64;
        let object_bytes_in_block =
            op.backing_object.object_valid_bytes.saturating_sub(start).min(BLOCK_SIZE as u64)
                as u32;
        let held = self.index.chunks.get(&(op.inode, op.chunk)).and_then(|c| c.extents.find(block));
        if let Some(e) = held {
            let k = (block - e.first_block_in_chunk()) as usize;
            let tail = if block + 1 == e.end_block_in_chunk() {
                u32::from(e.last_block_valid_bytes)
            } else {
                BLOCK_SIZE as u32
            };
            let valid = match e.dirty_state {
                ExtentDirtyState::Dirty(_) => tail,
                clean if clean.clean_content_id() == Some(op.backing_object.content_id) => {
                    tail.min(object_bytes_in_block)
                }
                _ => 0,
            };
            if e.dirty_state.is_dirty() || valid > 0 {
                let offset = u64::from(e.first_device_block + k as u32) * BLOCK_SIZE as u64;
                return ReadModifyWriteSource::Device { offset, crc: e.crcs[k], valid };
            }
        }
        if object_bytes_in_block == 0 {
            ReadModifyWriteSource::Zero
        } else {
            ReadModifyWriteSource::Miss { valid: object_bytes_in_block }
        }
    }

    /// Appends the journal record of a write that `begin_write` accepted. Call this once all of the
    /// write's device writes have completed. An error aborts the write.
    ///
    /// `crcs` has one CRC-32C for each 4 KiB block that the write touches. If the [`WritePlan`] has
    /// `is_data_in_journal` set, `journaled_data` has these whole blocks; otherwise it must be
    /// empty.
    pub fn commit_write(
        &mut self,
        id: WriteId,
        crcs: &[u32],
        journaled_data: &[u8],
    ) -> Result<JournalTicket, WriteError> {
        if let Err(e) = self.check_write_can_commit(id, crcs, journaled_data) {
            self.abort_write(id);
            return Err(e);
        }
        let Some(w) = self.writes_in_flight.get_mut(&id) else {
            return Err(WriteError::UnknownWrite(id));
        };
        w.is_record_appended = true;
        let (scope, generation) = (w.file_scope, w.op.write_generation);
        self.reserved_journal_pages -= w.reserved_journal_pages;
        let record = JournalRecord::Write(WriteRecord {
            inode: w.op.inode,
            chunk: w.op.chunk,
            byte_offset_in_chunk: w.op.byte_offset_in_chunk,
            len: w.op.len,
            write_generation: w.op.write_generation,
            session: w.op.session,
            request_sequence: w.op.request_sequence,
            lowest_unanswered_sequence: w.op.lowest_unanswered_sequence,
            is_data_in_journal: w.is_data_in_journal,
            // For data stored in the journal, use a placeholder address: the real one is known only
            // when the batch is built. The record's length is the same either way.
            device_runs: if w.is_data_in_journal {
                vec![BlockRun { first_block: 0, block_count: w.blocks_in_chunk.len() as u32 }]
            } else {
                w.device_runs.clone()
            },
            block_crcs: crcs.into(),
        });
        let (needs_sync, guard) = (!w.is_data_in_journal, w.block_read_guard.take());
        debug_assert!(
            w.is_from_primary || generation >= self.min_writable_generation(scope),
            "R4: a write is journaled after its generation has ended"
        );
        if let Some(guard) = guard {
            self.release_read_guard(guard);
        }
        let ticket = self.journal.append(record, journaled_data.to_vec(), true, needs_sync);
        self.pending_writes_by_file_scope.entry(scope).or_default().add_write(generation);
        self.writes_awaiting_durability.insert(ticket, id);
        Ok(ticket)
    }

    fn check_write_can_commit(
        &self,
        id: WriteId,
        crcs: &[u32],
        journaled_data: &[u8],
    ) -> Result<(), WriteError> {
        let w = self
            .writes_in_flight
            .get(&id)
            .filter(|w| !w.is_record_appended)
            .ok_or(WriteError::UnknownWrite(id))?;
        if self.has_device_failed {
            return Err(WriteError::Failed);
        }
        if w.is_inode_dropped {
            return Err(WriteError::Dropped);
        }
        if crcs.len() != w.blocks_in_chunk.len() {
            return Err(WriteError::Malformed("one checksum per block"));
        }
        if journaled_data.len()
            != if w.is_data_in_journal { w.blocks_in_chunk.len() * BLOCK_SIZE } else { 0 }
        {
            return Err(WriteError::Malformed("in-journal bytes do not match the plan"));
        }
        // Repeat the check of `begin_write`, because the write may have become outdated during its
        // device I/O. That happens in three cases:
        // - The flush to S3 that should have included the write has begun, or the file was
        //   truncated.
        // - A write that belongs to a later flush was committed.
        // - The placement group stopped taking writes.
        if !w.is_from_primary {
            self.check_write_not_fenced(w.file_scope, w.op.write_generation)?;
        }
        for (i, block) in journaled_data.chunks(BLOCK_SIZE).enumerate() {
            if crc32c(block) != crcs[i] {
                return Err(WriteError::Corrupt { block: w.blocks_in_chunk.start + i as u32 });
            }
        }
        Ok(())
    }

    /// Aborts a write that was begun but not committed, and frees its blocks. None of the write's
    /// device I/O may be in flight. Does nothing if the id is unknown, or if `commit_write` has
    /// already journaled the write.
    pub fn abort_write(&mut self, id: WriteId) {
        if self.writes_in_flight.get(&id).is_none_or(|w| w.is_record_appended) {
            return;
        }
        if let Some(w) = self.finish_write(id) {
            // Free the blocks at once: no journal record ever referred to them, so no read can be
            // using them.
            w.device_runs.into_iter().for_each(|r| self.alloc.release(r));
            if let Some(guard) = w.block_read_guard {
                self.release_read_guard(guard);
            }
        }
    }

    /// Begins to cache blocks that were fetched from S3: allocates space, and returns the device
    /// writes that the caller must do. The data always goes to the data area, never into the
    /// journal.
    ///
    /// Fails with `NoSpace` if less than 1/64 of the device would stay free for client writes. The
    /// caller should then serve the read without caching, and evict.
    pub fn begin_cache_fill(&mut self, op: &CacheFillOp) -> Result<CacheFillPlan, WriteError> {
        let end =
            op.first_block_in_chunk.checked_add(op.block_count).filter(|e| *e <= CHUNK_BLOCKS);
        if op.block_count == 0
            || end.is_none()
            || !(1..=BLOCK_SIZE as u32).contains(&op.last_block_valid_bytes)
        {
            return Err(WriteError::Malformed("range is empty or past the end of the chunk"));
        }
        let file_scope = self.index.file_scope_of_chunk((op.inode, op.chunk));
        let pg = file_scope.pg;
        if let Some(epoch) = self.frozen_epoch_by_pg[usize::from(pg.0)] {
            return Err(WriteError::Frozen { pg, epoch });
        }
        self.check_journal_room(JOURNAL_PAGES_PER_RECORD_MAX)?;
        let reserved_index_bytes = 160 + u64::from(op.block_count) * 4;
        let spare = self.alloc.capacity_blocks() / 64;
        self.check_index_can_grow(reserved_index_bytes, 2, op.block_count)?;
        self.ensure_free_blocks(op.block_count + spare)?;
        let device_runs =
            self.alloc.alloc(op.block_count).ok_or_else(|| self.no_space_error(op.block_count))?;
        let id = CacheFillId(self.next_operation_id);
        self.next_operation_id += 1;
        let device_writes = device_writes_for(&device_runs);
        self.reserved_journal_pages += JOURNAL_PAGES_PER_RECORD_MAX;
        self.reserved_index_bytes += reserved_index_bytes;
        self.cache_fills_in_flight.insert(
            id,
            InFlightCacheFill {
                op: *op,
                file_scope,
                device_runs,
                is_inode_or_pg_dropped: false,
                reserved_index_bytes,
            },
        );
        Ok(CacheFillPlan {
            id,
            first_block_in_chunk: op.first_block_in_chunk,
            block_count: op.block_count,
            device_writes,
        })
    }

    /// Appends the journal record that adds fetched blocks to the cache. Call this once their
    /// device writes have completed. The caller needn't wait until the record is durable. If a
    /// block was written by a client or cached by another read meanwhile, the fetched copy of that
    /// block is discarded.
    pub fn commit_cache_fill(
        &mut self,
        id: CacheFillId,
        crcs: &[u32],
    ) -> Result<JournalTicket, WriteError> {
        let fill = self.cache_fills_in_flight.get(&id).ok_or(WriteError::UnknownFill(id))?;
        let check = if self.has_device_failed {
            Err(WriteError::Failed)
        } else if fill.is_inode_or_pg_dropped {
            Err(WriteError::Dropped)
        } else if crcs.len() != fill.op.block_count as usize {
            Err(WriteError::Malformed("one checksum per block"))
        } else {
            Ok(())
        };
        if let Err(e) = check {
            self.abort_cache_fill(id);
            return Err(e);
        }
        let Some(fill) = self.finish_cache_fill(id) else {
            return Err(WriteError::UnknownFill(id));
        };
        assert_eq!(total_blocks(&fill.device_runs), fill.op.block_count);
        let record = JournalRecord::Fill(CacheFillRecord {
            inode: fill.op.inode,
            chunk: fill.op.chunk,
            first_block_in_chunk: fill.op.first_block_in_chunk,
            content_id: fill.op.content_id,
            last_block_valid_bytes: fill.op.last_block_valid_bytes as u16,
            device_runs: fill.device_runs,
            block_crcs: crcs.into(),
        });
        Ok(self.journal.append(record, Vec::new(), false, true))
    }

    /// Cancels the caching of fetched blocks that `begin_cache_fill` began, and frees the allocated
    /// blocks. None of the operation's device I/O may be in flight.
    pub fn abort_cache_fill(&mut self, id: CacheFillId) {
        if let Some(fill) = self.finish_cache_fill(id) {
            fill.device_runs.into_iter().for_each(|r| self.alloc.release(r));
        }
    }

    fn finish_cache_fill(&mut self, id: CacheFillId) -> Option<InFlightCacheFill> {
        let fill = self.cache_fills_in_flight.remove(&id)?;
        self.reserved_journal_pages -= JOURNAL_PAGES_PER_RECORD_MAX;
        self.reserved_index_bytes -= fill.reserved_index_bytes;
        Some(fill)
    }
}

pub(crate) fn device_writes_for(runs: &[BlockRun]) -> Vec<PlannedWrite> {
    let mut at = 0;
    runs.iter()
        .map(|r| {
            let len = r.block_count as usize * BLOCK_SIZE;
            at += len;
            PlannedWrite {
                device_byte_offset: r.device_byte_offset(),
                buffer_byte_range: at - len..at,
            }
        })
        .collect()
}
