//! Backfill: copies a placement group's unflushed data from one core's store to another (PROTOCOL
//! R41, R46). This module reads the state at the source core, and installs it at the target core.
//!
//! The source reads only durable state, and only of inodes without changes in flight
//! ([`Store::has_no_pending_inode_changes`]). The caller must hold back changes to an inode while
//! it reads that inode.
//!
//! The target first writes the received data to newly allocated blocks. Then it replaces each of
//! the chunk's extent lists with one journal record. So if a backfill stops at any point, each list
//! is either completely old or completely new.

use crate::apply::raise_end_offset;
use crate::error::{ControlOperationError, MutationWaitReason, WriteError};
use crate::extent::{BlockRun, ChunkExtent, ExtentDirtyState};
use crate::record::{
    BACKFILL_DEDUP_ENTRIES_MAX, BackfillExtentsRecord, JournalRecord, NO_KEPT_GENERATIONS,
};
use crate::store::{InFlightWrite, Store};
use crate::types::*;
use crate::write::{JOURNAL_PAGES_PER_RECORD_MAX, device_writes_for};
use ebb_dataplane_protocol::control::DedupEntry;
use ebb_dataplane_protocol::replica::{BackfillExtent, BackfillExtentList, BackfillInodeState};
use ebb_dataplane_protocol::{
    ChunkIndex, Generation, InodeId, LayoutVersion, PgId, Sequence, SessionId,
};
use std::collections::{BTreeMap, BTreeSet};

/// What must be sent to backfill one chunk to another data node: the device blocks to read, and
/// lists that say where in the chunk they belong. There is one list for the chunk's current dirty
/// data, and one for each running flush to S3. A block that several lists share is read only once.
#[derive(Debug)]
pub struct ChunkBackfillPlan {
    /// The device offset in bytes and the checksum of each block to read and send. The entries of
    /// `extent_lists` refer to a block by its index in this vector.
    pub block_offsets_and_crcs: Vec<(u64, u32)>,
    /// Says where in the chunk the sent blocks belong. Each running flush to S3 has a list of its
    /// own, with the data that was dirty when that flush began. The last list, marked with
    /// `is_last_list`, has the chunk's current dirty data.
    pub extent_lists: Vec<BackfillExtentList>,
    /// Keeps the blocks from being reused. Pass it to [`Store::release_read_guard`] once the blocks
    /// are read.
    pub block_read_guard: BlockReadGuard,
}

/// Device blocks that are allocated for data received in a backfill from another data node. The
/// index doesn't refer to these blocks yet.
#[derive(Debug)]
pub struct StagedBackfillBlocks {
    device_runs: Vec<BlockRun>,
    /// The device writes that the caller must do to store the received backfill data in the
    /// allocated blocks.
    pub device_writes: Vec<PlannedWrite>,
    reserved_index_bytes: u64,
}

impl Store {
    // --- Reading the state that a backfill sends to another data node ---

    /// Lists the inodes that the index knows in placement group `pg`, starting after `after`. One
    /// call returns at most `limit` inodes. The second result is the `after` for the next call, or
    /// `None` at the end.
    pub fn inodes_of_pg(
        &self,
        pg: PgId,
        after: Option<FileScopeInPg>,
        limit: usize,
    ) -> (Vec<FileScopeInPg>, Option<FileScopeInPg>) {
        let mut scopes = self.index.file_scopes_of_pg(pg, after.map(|scope| scope.inode));
        let found = Vec::from_iter(scopes.by_ref().take(limit));
        let next = scopes.next().and(found.last().copied());
        (found, next)
    }

    /// Whether nothing is about to change the inode in this placement group: no write is in flight,
    /// and no journal record for the inode is waiting to become durable.
    pub fn has_no_pending_inode_changes(&self, scope: FileScopeInPg) -> bool {
        !self.pending_inode_changes.contains_key(&scope)
            && !self.pending_writes_by_file_scope.contains_key(&scope)
            && !self.writes_in_flight.values().any(|w| w.file_scope == scope)
    }

    /// Returns the contents of an inode's index entry in one placement group, for a backfill to
    /// another core. The inode's chunks are not included; they are copied separately.
    pub fn inode_state_for_backfill(&self, scope: FileScopeInPg) -> BackfillInodeState {
        let Some(i) = self.index.entries_by_inode_and_pg.get(&scope) else {
            return BackfillInodeState { inode: scope.inode, ..BackfillInodeState::default() };
        };
        BackfillInodeState {
            inode: scope.inode,
            min_writable_generation: i.min_writable_generation,
            layout_version: i.layout_version,
            content_id: i.clean_data_content_id(),
            end_offset_by_sealed_generation: i.end_offset_by_sealed_generation().to_vec(),
            written_end_offset_by_generation: i.written_end_offset_by_generation().to_vec(),
        }
    }

    /// Returns the indexes of an inode's chunks, in one placement group, that have data not yet in
    /// S3. That is dirty data, or data kept for a running flush.
    pub fn unflushed_chunk_indexes(&self, scope: FileScopeInPg) -> Vec<ChunkIndex> {
        let holds = |key: &crate::index::ChunkKey| {
            let c = &self.index.chunks[key];
            !c.pinned_for_flush.is_empty() || c.extents.0.iter().any(|e| e.dirty_state.is_dirty())
        };
        self.index.chunk_keys_of_inode_in_pg(scope).into_iter().filter(holds).map(|k| k.1).collect()
    }

    /// Plans the copying of a chunk's unflushed data to another data node. The plan lists the
    /// device blocks to read and send, and says where in the chunk each block belongs.
    pub fn plan_chunk_backfill(&mut self, inode: InodeId, chunk: ChunkIndex) -> ChunkBackfillPlan {
        let mut sent_index_by_device_block: BTreeMap<u32, u16> = BTreeMap::new();
        let mut blocks: Vec<(u64, u32)> = Vec::new();
        let mut lists = Vec::new();
        let state = self.inode_state_for_backfill(self.file_scope_of_chunk(inode, chunk));
        let ends = state.written_end_offset_by_generation;
        if let Some(c) = self.index.chunks.get(&(inode, chunk)) {
            let mut add_extent_list =
                |sealed_generation: Option<Generation>, extents: &[ChunkExtent]| {
                    let mut out: Vec<BackfillExtent> = Vec::new();
                    for e in extents {
                        let ExtentDirtyState::Dirty(write_generation) = e.dirty_state else {
                            continue;
                        };
                        for (k, crc) in e.crcs.iter().enumerate() {
                            let at = e.first_device_block + k as u32;
                            let first_staged_block_index =
                                *sent_index_by_device_block.entry(at).or_insert_with(|| {
                                    blocks.push((u64::from(at) * BLOCK_SIZE as u64, *crc));
                                    (blocks.len() - 1) as u16
                                });
                            let last = k + 1 == e.crcs.len();
                            let last_block_valid_bytes =
                                if last { e.last_block_valid_bytes } else { BLOCK_SIZE as u16 };
                            let first_block_index = e.first_block_in_chunk + k as u16;
                            match out.last_mut().filter(|p| {
                                p.write_generation == write_generation
                                    && p.first_block_index + p.block_count == first_block_index
                                    && p.first_staged_block_index + p.block_count
                                        == first_staged_block_index
                                    && usize::from(p.last_block_valid_bytes) == BLOCK_SIZE
                            }) {
                                Some(p) => {
                                    p.block_count += 1;
                                    p.last_block_valid_bytes = last_block_valid_bytes;
                                }
                                None => {
                                    out.push(BackfillExtent {
                                        first_block_index,
                                        block_count: 1,
                                        last_block_valid_bytes,
                                        write_generation,
                                        first_staged_block_index,
                                    });
                                }
                            }
                        }
                    }
                    lists.push(BackfillExtentList {
                        inode,
                        chunk,
                        sealed_generation,
                        extents: out,
                        is_last_list: false,
                        written_end_offset_by_generation: ends.clone(),
                    });
                };
            // List the data of running flushes to S3 first, and the chunk's current dirty data
            // last. The receiving node is told that these flushes are running only after it has all
            // of these lists.
            for p in &c.pinned_for_flush {
                add_extent_list(Some(p.sealed_generation), &p.extents.0);
            }
            add_extent_list(None, &c.extents.0);
        }
        // If the chunk has no data left here, still send one empty list of extents. That makes the
        // backfill's target core drop its own data of the chunk.
        match lists.last_mut() {
            Some(list) => list.is_last_list = true,
            None => {
                let extents = Vec::new();
                lists.push(BackfillExtentList {
                    inode,
                    chunk,
                    sealed_generation: None,
                    extents,
                    is_last_list: true,
                    written_end_offset_by_generation: ends,
                });
            }
        }
        ChunkBackfillPlan {
            block_offsets_and_crcs: blocks,
            extent_lists: lists,
            block_read_guard: self.new_read_guard(),
        }
    }

    /// Returns up to [`DEDUP_ENTRIES_PER_RECORD_MAX`] of a placement group's deduplication entries,
    /// starting after the session and sequence number `after`. Fewer entries mean that there are no
    /// more.
    pub fn dedup_entries_page(
        &self,
        pg: PgId,
        after: Option<(SessionId, Sequence)>,
    ) -> Vec<DedupEntry> {
        let from = after.map_or(SessionId(0), |a| a.0);
        let entries = self.index.dedup_windows.range(from..).flat_map(|(id, w)| {
            w.applied_writes
                .iter()
                .filter(|a| a.pg == pg)
                .map(|a| a.to_wire_entry(*id, w.lowest_unanswered_sequence))
        });
        let past = |e: &DedupEntry| after.is_none_or(|a| (e.session, e.request_sequence) > a);
        entries.filter(past).take(DEDUP_ENTRIES_PER_RECORD_MAX).collect()
    }

    // --- Installing the state that a backfill receives from another data node ---

    /// Allocates device blocks for data that is copied from another core. Pass the result to
    /// [`Store::install_backfill_extents`], or free it with [`Store::free_unused_backfill_blocks`].
    pub fn allocate_blocks_for_backfill(
        &mut self,
        blocks: u32,
    ) -> Result<StagedBackfillBlocks, WriteError> {
        if blocks == 0 || blocks > CHUNK_BLOCKS {
            return Err(WriteError::Malformed("blocks to stage"));
        }
        self.check_journal_room(JOURNAL_PAGES_PER_RECORD_MAX)?;
        let reserved_index_bytes = u64::from(blocks) * 24;
        self.check_index_can_grow(reserved_index_bytes, u64::from(blocks), blocks)?;
        self.ensure_free_blocks(blocks)?;
        let device_runs = self.alloc.alloc(blocks).ok_or_else(|| self.no_space_error(blocks))?;
        self.reserved_index_bytes += reserved_index_bytes;
        Ok(StagedBackfillBlocks {
            device_writes: device_writes_for(&device_runs),
            device_runs,
            reserved_index_bytes,
        })
    }

    /// Ends or aborts the backfill of one chunk: frees its unused device blocks, and the index
    /// space that was reserved for it. No device I/O on the blocks may be in flight.
    ///
    /// `used` lists the blocks that must stay allocated, because a journal record already refers to
    /// them. It names each block by its position among all blocks of `staged`, starting at 0.
    pub fn free_unused_backfill_blocks(
        &mut self,
        staged: Vec<StagedBackfillBlocks>,
        used: &BTreeSet<u16>,
    ) {
        let mut number = 0u16;
        for s in staged {
            self.reserved_index_bytes -= s.reserved_index_bytes;
            for first_block in s.device_runs.iter().flat_map(|r| r.first_block..r.end_block()) {
                if !used.contains(&number) {
                    self.alloc.release(BlockRun { first_block, block_count: 1 });
                }
                number += 1;
            }
        }
    }

    /// Makes a file's state fit a chunk that is about to be installed, in case this core takes over
    /// before the primary's state of that file arrives (R46):
    ///
    /// - The chunk may lack a truncate that this store has. So the store forgets its layout
    ///   version, and applies the next layout in full.
    /// - The chunk may have writes beyond the known end offsets. So these rise to the primary's.
    pub fn prepare_for_backfill_extents(
        &mut self,
        list: &BackfillExtentList,
    ) -> Result<(), ControlOperationError> {
        self.amend_inode_state(self.file_scope_of_chunk(list.inode, list.chunk), |state| {
            state.layout_version = LayoutVersion(0);
            for (generation, end) in &list.written_end_offset_by_generation {
                raise_end_offset(&mut state.written_end_offset_by_generation, *generation, *end);
            }
        })
    }

    /// Journals a change of an inode's index entry, unless it has no effect. The record replaces
    /// the whole entry, so it waits for the inode's earlier changes to be durable. It doesn't wait
    /// for writes, which may never pause: it includes their end offsets.
    pub(crate) fn amend_inode_state(
        &mut self,
        scope: FileScopeInPg,
        amend: impl FnOnce(&mut BackfillInodeState),
    ) -> Result<(), ControlOperationError> {
        let before = self.inode_state_for_backfill(scope);
        let mut state = before.clone();
        amend(&mut state);
        if self.pending_inode_changes.contains_key(&scope) {
            return Err(ControlOperationError::Wait(MutationWaitReason::Control));
        }
        if state != before {
            let writes = self.writes_in_flight.values();
            for InFlightWrite { op, .. } in writes
                .filter(|w| w.file_scope == scope && w.is_record_appended && !w.is_inode_dropped)
            {
                let end = op.chunk.start_offset() + u64::from(op.byte_offset_in_chunk + op.len);
                raise_end_offset(
                    &mut state.written_end_offset_by_generation,
                    op.write_generation,
                    end,
                );
            }
            self.install_backfill_inode_state(scope.pg, &state)?;
        }
        Ok(())
    }

    /// Journals data of one chunk that was received in a backfill. The data replaces either the
    /// chunk's current data (both dirty and clean), or the data that one running flush uploads to
    /// S3.
    ///
    /// - `list` says which of the two it is, and where in the chunk each block belongs.
    /// - `staged` has the device blocks, which the caller has already written.
    /// - `crcs` has one checksum for each of these blocks.
    ///
    /// A chunk can take several calls. The last call passes `Some` for
    /// `sealed_generations_to_keep`, and its journal record then does two more things:
    ///
    /// - It drops the data that the chunk keeps for flushes, except for the flushes in
    ///   `sealed_generations_to_keep`.
    /// - It replaces the chunk's deduplication entries with `entries`.
    ///
    /// After the last call, the caller must call [`Store::free_unused_backfill_blocks`].
    pub fn install_backfill_extents(
        &mut self,
        list: &BackfillExtentList,
        staged: &[StagedBackfillBlocks],
        crcs: &[u32],
        sealed_generations_to_keep: Option<Vec<Generation>>,
        entries: Vec<DedupEntry>,
    ) -> Result<JournalTicket, ControlOperationError> {
        let device_blocks: Vec<u32> = staged
            .iter()
            .flat_map(|s| s.device_runs.iter())
            .flat_map(|r| r.first_block..r.end_block())
            .collect();
        if sealed_generations_to_keep.as_ref().map_or(0, Vec::len) >= NO_KEPT_GENERATIONS.into() {
            return Err(ControlOperationError::Malformed("too many copied lists of a chunk"));
        }
        let mut extents: Vec<ChunkExtent> = Vec::new();
        let (mut next, mut used_blocks) = (0u32, BTreeSet::new());
        for e in &list.extents {
            let (first, n) = (u32::from(e.first_block_index), usize::from(e.block_count));
            let from = usize::from(e.first_staged_block_index);
            let sound = n > 0
                && first >= next
                && first + n as u32 <= CHUNK_BLOCKS
                && from + n <= device_blocks.len().min(crcs.len())
                && (1..=BLOCK_SIZE as u16).contains(&e.last_block_valid_bytes)
                && (from..from + n).all(|block| used_blocks.insert(block));
            if !sound {
                return Err(ControlOperationError::Malformed("invalid extent in a copied list"));
            }
            next = first + n as u32;
            for k in 0..n {
                let (location, crc) = (device_blocks[from + k], crcs[from + k]);
                let last_block_valid_bytes =
                    if k + 1 == n { e.last_block_valid_bytes } else { BLOCK_SIZE as u16 };
                let dirty_state = ExtentDirtyState::Dirty(e.write_generation);
                let block = (first + k as u32) as u16;
                let crcs = [crc].into();
                extents.push(ChunkExtent {
                    first_block_in_chunk: block,
                    last_block_valid_bytes,
                    first_device_block: location,
                    dirty_state,
                    crcs,
                });
            }
        }
        let mut merged = crate::extent::ExtentList(extents);
        merged.coalesce();
        let record = JournalRecord::CopyList(BackfillExtentsRecord {
            inode: list.inode,
            chunk: list.chunk,
            target_sealed_generation: list.sealed_generation,
            extents: merged.0,
            dedup_entries: sealed_generations_to_keep.is_some().then_some(entries),
            sealed_generations_to_keep,
        });
        let fits = dedup_entry_count(&record) <= BACKFILL_DEDUP_ENTRIES_MAX;
        let Some(pages) = self.journal.batch_pages_for_record(&record).filter(|_| fits) else {
            return Err(ControlOperationError::Malformed(
                "more writes of a chunk than a record has room for",
            ));
        };
        if !self.journal.has_room_for_record(
            crate::journal::JournalRecordPriority::Data,
            self.reserved_journal_pages + pages,
        ) {
            return Err(ControlOperationError::Wait(MutationWaitReason::Journal));
        }
        if self.has_device_failed {
            return Err(ControlOperationError::Failed);
        }
        if self.journal.is_backlogged() {
            return Err(ControlOperationError::Wait(MutationWaitReason::Backlog));
        }
        // The received data must be durable before the journal record that refers to it. So the
        // last argument asks for a device sync first, unless the list has no extents.
        Ok(self.journal.append(record, Vec::new(), true, !list.extents.is_empty()))
    }

    /// Drops all of this store's data of a chunk, including data kept for a running flush. Call
    /// this for a chunk that the primary did not send in its backfill. Also replaces the chunk's
    /// deduplication entries with `entries`.
    pub fn drop_chunk_missing_on_primary(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        entries: Vec<DedupEntry>,
    ) -> Result<JournalTicket, ControlOperationError> {
        let list = BackfillExtentList {
            inode,
            chunk,
            sealed_generation: None,
            extents: Vec::new(),
            is_last_list: true,
            written_end_offset_by_generation: Vec::new(),
        };
        self.install_backfill_extents(&list, &[], &[], Some(Vec::new()), entries)
    }

    /// Returns the ticket (sequence number) of the journal record that was appended last, in any
    /// placement group. Once that record is durable, all earlier records are durable too.
    pub fn last_appended_record_ticket(&self) -> JournalTicket {
        self.journal.last_appended_record_ticket()
    }

    /// Whether the journal record with this ticket (sequence number) is durable and applied to the
    /// index.
    pub fn is_durable(&self, ticket: JournalTicket) -> bool {
        ticket <= self.last_durable_record_ticket
    }

    /// Journals an inode's index entry in one placement group, as received in a backfill from
    /// another data node. The entry has no file data. It has the inode's unfinished flushes, and
    /// the counters against which the store checks whether a request is outdated.
    pub fn install_backfill_inode_state(
        &mut self,
        pg: PgId,
        state: &BackfillInodeState,
    ) -> Result<JournalTicket, ControlOperationError> {
        if state.end_offset_by_sealed_generation.len() > SEALED_GENERATIONS_PER_INODE_MAX
            || state.written_end_offset_by_generation.len() > 16
        {
            return Err(ControlOperationError::Malformed("more seals or marks than a scope has"));
        }
        let (min_generation, layout) = (state.min_writable_generation, state.layout_version);
        self.append_control_record_with(
            JournalRecord::CopyScope { pg, state: state.clone() },
            |h| {
                h.min_writable_generation = min_generation;
                h.layout_version = layout;
            },
        )
    }
}

fn dedup_entry_count(record: &JournalRecord) -> usize {
    match record {
        JournalRecord::CopyList(c) => c.dedup_entries.as_ref().map_or(0, Vec::len),
        _ => 0,
    }
}
