//! Copies of a placement group between cores: reading the state at the source, and installing it at
//! the target (PROTOCOL R41, R46).
//!
//! The source reads only durable state, of scopes without pending changes ([`Store::has_no_pending_inode_changes`]);
//! the caller keeps the scopes quiet while it reads. The target stages blocks, then replaces list
//! by list, each in one record. So a copy that stops at any point leaves each list either old or
//! new.

use crate::error::{ControlError, MutationWaitReason, WriteError};
use crate::extent::{BlockRun, ChunkExtent, ExtentDirtyState};
use crate::record::{BACKFILL_DEDUP_ENTRIES_MAX, BackfillExtentsRecord, JournalRecord};
use crate::store::Store;
use crate::types::*;
use crate::write::{RECORD_PAGES_MAX, device_writes_for};
use ebb_dataplane_protocol::control::DedupEntry;
use ebb_dataplane_protocol::replica::{BackfillExtent, BackfillExtentList, BackfillInodeState};
use ebb_dataplane_protocol::{ChunkIndex, Generation, InodeId, PgId, Sequence, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// The plan for copying a chunk to another core: the device blocks to read, each once, and the
/// extent lists that refer to them.
#[derive(Debug)]
pub struct ChunkBackfillPlan {
    /// The device offset and checksum of each block to read. The extent lists refer to a block by
    /// its index in this vector.
    pub block_offsets_and_crcs: Vec<(u64, u32)>,
    /// The chunk's extent lists: one per sealed write generation, then the current dirty extents,
    /// whose list is marked as the last.
    pub extent_lists: Vec<BackfillExtentList>,
    /// Keeps the blocks from being reused. Pass it to [`Store::release_read_guard`] once the blocks are read.
    pub block_reuse_guard: BlockReadGuard,
}

/// Device blocks that are allocated for data copied from another core, and that no extent refers to
/// yet.
#[derive(Debug)]
pub struct StagedBackfillBlocks {
    device_runs: Vec<BlockRun>,
    /// The device writes that store the copied data in these blocks.
    pub device_writes: Vec<PlannedWrite>,
    reserved_index_bytes: u64,
}

impl Store {
    // --- the source of a copy --------------------------------------------------------------------

    /// Lists the inodes that have an entry in a placement group, starting after `after`. Scans at
    /// most `budget` entries of all groups. Also returns where to continue, or `None` at the end.
    pub fn inodes_of_pg(
        &self,
        pg: PgId,
        after: Option<FileScope>,
        budget: usize,
    ) -> (Vec<FileScope>, Option<FileScope>) {
        use std::ops::Bound::{Excluded, Unbounded};
        let range = self.index.inode_entries.range((after.map_or(Unbounded, Excluded), Unbounded));
        let (mut found, mut last, mut seen) = (Vec::new(), None, 0);
        for (scope, _) in range {
            if seen == budget {
                return (found, last);
            }
            seen += 1;
            last = Some(*scope);
            if scope.pg == pg {
                found.push(*scope);
            }
        }
        (found, None)
    }

    /// Whether an inode has no write in flight in a placement group, and all its appended records
    /// are durable.
    pub fn has_no_pending_inode_changes(&self, scope: FileScope) -> bool {
        !self.pending_inode_changes.contains_key(&scope)
            && !self.pending_writes_by_file_scope.contains_key(&scope)
            && !self.writes_in_flight.values().any(|w| w.file_scope == scope)
    }

    /// Returns an inode's state in a placement group apart from its chunks, to be copied to another
    /// core.
    pub fn inode_state_for_backfill(&self, scope: FileScope) -> BackfillInodeState {
        let Some(i) = self.index.inode_entries.get(&scope) else {
            return BackfillInodeState { inode: scope.inode, ..BackfillInodeState::default() };
        };
        BackfillInodeState {
            inode: scope.inode,
            min_writable_generation: i.min_writable_generation,
            layout_version: i.layout_version,
            content_id: i.content_id(),
            end_offset_by_sealed_generation: i.sealed_end_offsets().to_vec(),
            written_end_offsets: i.written_end_offsets().to_vec(),
        }
    }

    /// Returns an inode's chunks in one placement group that have dirty or pinned data, which S3
    /// doesn't have yet.
    pub fn unflushed_chunks(&self, scope: FileScope) -> Vec<ChunkIndex> {
        let holds = |key: &crate::index::ChunkKey| {
            let c = &self.index.chunks[key];
            !c.pinned_for_flush.is_empty() || c.extents.0.iter().any(|e| e.dirty_state.is_dirty())
        };
        self.index.chunk_keys_of_inode_in_pg(scope).into_iter().filter(holds).map(|k| k.1).collect()
    }

    /// Lists the blocks and extents that must be sent to copy a chunk's unflushed data to another
    /// core.
    pub fn plan_chunk_backfill(&mut self, inode: InodeId, chunk: ChunkIndex) -> ChunkBackfillPlan {
        let mut number: BTreeMap<u32, u16> = BTreeMap::new();
        let mut blocks: Vec<(u64, u32)> = Vec::new();
        let mut lists = Vec::new();
        if let Some(c) = self.index.chunks.get(&(inode, chunk)) {
            let mut copied = |sealed_generation: Option<Generation>, extents: &[ChunkExtent]| {
                let mut out: Vec<BackfillExtent> = Vec::new();
                for e in extents {
                    let ExtentDirtyState::Dirty(write_generation) = e.dirty_state else { continue };
                    for (k, crc) in e.crcs.iter().enumerate() {
                        let at = e.device_block + k as u32;
                        let index_in_transferred_blocks = *number.entry(at).or_insert_with(|| {
                            blocks.push((u64::from(at) * BLOCK_SIZE as u64, *crc));
                            (blocks.len() - 1) as u16
                        });
                        let last = k + 1 == e.crcs.len();
                        let last_block_bytes =
                            if last { e.last_block_valid_bytes } else { BLOCK_SIZE as u16 };
                        let first_block_index = e.first_block_in_chunk + k as u16;
                        match out.last_mut().filter(|p| {
                            p.write_generation == write_generation
                                && p.first_block_index + p.block_count == first_block_index
                                && p.index_in_transferred_blocks + p.block_count
                                    == index_in_transferred_blocks
                                && usize::from(p.last_block_bytes) == BLOCK_SIZE
                        }) {
                            Some(p) => {
                                p.block_count += 1;
                                p.last_block_bytes = last_block_bytes;
                            }
                            None => {
                                out.push(BackfillExtent {
                                    first_block_index,
                                    block_count: 1,
                                    last_block_bytes,
                                    write_generation,
                                    index_in_transferred_blocks,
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
                });
            };
            // List the pinned extents before the current ones. The seal that they belong to is sent
            // only after all of them.
            for p in &c.pinned_for_flush {
                copied(Some(p.sealed_generation), &p.extents.0);
            }
            copied(None, &c.extents.0);
        }
        // A chunk with no data left still gets an empty extent list, so that the receiving core
        // drops whatever it has of the chunk.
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
                });
            }
        }
        ChunkBackfillPlan {
            block_offsets_and_crcs: blocks,
            extent_lists: lists,
            block_reuse_guard: self.new_read_guard(),
        }
    }

    /// Returns up to [`DEDUP_ENTRIES_PER_RECORD_MAX`] of a placement group's deduplication entries, starting after
    /// the session and sequence number `after`. Fewer entries mean that there are no more.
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

    // --- the target of a copy --------------------------------------------------------------------

    /// Allocates device blocks for data that is copied from another core. Pass the result to
    /// [`Store::install_backfill_extents`], or free it with [`Store::free_unused_backfill_blocks`].
    pub fn allocate_blocks_for_backfill(
        &mut self,
        blocks: u32,
    ) -> Result<StagedBackfillBlocks, WriteError> {
        if blocks == 0 || blocks > CHUNK_BLOCKS {
            return Err(WriteError::Malformed("blocks to stage"));
        }
        self.check_journal_room(RECORD_PAGES_MAX)?;
        let reserved_index_bytes = u64::from(blocks) * 24;
        self.check_index_room(reserved_index_bytes, u64::from(blocks), blocks)?;
        self.ensure_free_blocks(blocks)?;
        let device_runs = self.alloc.alloc(blocks).ok_or_else(|| self.no_space_error(blocks))?;
        self.reserved_index_bytes += reserved_index_bytes;
        Ok(StagedBackfillBlocks {
            device_writes: device_writes_for(&device_runs),
            device_runs,
            reserved_index_bytes,
        })
    }

    /// Frees the blocks that were allocated for an aborted copy, except those whose index is in
    /// `used`, which a journal record refers to. No device I/O on the blocks may be in flight.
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

    /// Journals one extent list of a chunk that was copied from another core, replacing the chunk's
    /// own list. The data is in the `staged` blocks, with one checksum each in `crcs`. After the
    /// chunk's last list, the caller must call [`Store::finish_chunk_backfill`].
    ///
    /// With the chunk's last list, `generations_to_keep_pinned` names the write generations that stay pinned, and
    /// `entries` replace the chunk's deduplication entries in the same journal record.
    pub fn install_backfill_extents(
        &mut self,
        list: &BackfillExtentList,
        staged: &[StagedBackfillBlocks],
        crcs: &[u32],
        generations_to_keep_pinned: Option<Vec<Generation>>,
        entries: Vec<DedupEntry>,
    ) -> Result<JournalTicket, ControlError> {
        let at: Vec<u32> = staged
            .iter()
            .flat_map(|s| s.device_runs.iter())
            .flat_map(|r| r.first_block..r.end_block())
            .collect();
        let mut extents: Vec<ChunkExtent> = Vec::new();
        let mut next = 0u32;
        for e in &list.extents {
            let (first, n) = (u32::from(e.first_block_index), usize::from(e.block_count));
            let from = usize::from(e.index_in_transferred_blocks);
            let sound = n > 0
                && first >= next
                && first + n as u32 <= CHUNK_BLOCKS
                && from + n <= at.len().min(crcs.len())
                && (1..=BLOCK_SIZE as u16).contains(&e.last_block_bytes);
            if !sound {
                return Err(ControlError::Malformed("invalid extent in a copied list"));
            }
            next = first + n as u32;
            for k in 0..n {
                let (location, crc) = (at[from + k], crcs[from + k]);
                let last_block_valid_bytes =
                    if k + 1 == n { e.last_block_bytes } else { BLOCK_SIZE as u16 };
                let dirty_state = ExtentDirtyState::Dirty(e.write_generation);
                let block = (first + k as u32) as u16;
                let crcs = [crc].into();
                extents.push(ChunkExtent {
                    first_block_in_chunk: block,
                    last_block_valid_bytes,
                    device_block: location,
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
            pinned_generation: list.sealed_generation,
            extents: merged.0,
            dedup_entries: generations_to_keep_pinned.is_some().then_some(entries),
            generations_to_keep_pinned,
        });
        let fits = dedup_entry_count(&record) <= BACKFILL_DEDUP_ENTRIES_MAX;
        let Some(pages) = self.journal.batch_pages_for_record(&record).filter(|_| fits) else {
            return Err(ControlError::Malformed(
                "more writes of a chunk than a record has room for",
            ));
        };
        if !self.journal.has_room_for_record(
            crate::journal::JournalSpaceClass::Data,
            self.reserved_journal_pages + pages,
        ) {
            return Err(ControlError::Wait(MutationWaitReason::Journal));
        }
        if self.has_device_failed {
            return Err(ControlError::Failed);
        }
        if self.journal.is_backlogged() {
            return Err(ControlError::Wait(MutationWaitReason::Backlog));
        }
        // The data of the staged blocks must be durable before the record.
        Ok(self.journal.append(record, Vec::new(), true, !list.extents.is_empty()))
    }

    /// Drops the dirty and pinned data of a chunk that the primary's copy doesn't include, and
    /// replaces the chunk's deduplication entries with `entries`.
    pub fn drop_chunk_missing_on_primary(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        entries: Vec<DedupEntry>,
    ) -> Result<JournalTicket, ControlError> {
        let list = BackfillExtentList {
            inode,
            chunk,
            sealed_generation: None,
            extents: Vec::new(),
            is_last_list: true,
        };
        self.install_backfill_extents(&list, &[], &[], Some(Vec::new()), entries)
    }

    /// Returns the ticket of the journal record that was appended last, in any placement group.
    pub fn last_appended_ticket(&self) -> JournalTicket {
        self.journal.last_appended_ticket()
    }

    /// Whether the journal record with this ticket is durable and applied to the index.
    pub fn is_durable(&self, ticket: JournalTicket) -> bool {
        ticket <= self.last_durable_ticket
    }

    /// Releases the index space that was reserved for a copied chunk's blocks, once all of the
    /// chunk's extent lists are appended.
    pub fn finish_chunk_backfill(&mut self, staged: Vec<StagedBackfillBlocks>) {
        self.reserved_index_bytes -= staged.iter().map(|s| s.reserved_index_bytes).sum::<u64>();
    }

    /// Journals an inode's state in a placement group (minimum write generation, layout version,
    /// seals) that was copied from another core.
    pub fn install_backfill_inode_state(
        &mut self,
        pg: PgId,
        state: &BackfillInodeState,
    ) -> Result<JournalTicket, ControlError> {
        if state.end_offset_by_sealed_generation.len() > SEALED_GENERATIONS_PER_INODE_MAX
            || state.written_end_offsets.len() > 16
        {
            return Err(ControlError::Malformed("more seals or marks than a scope has"));
        }
        let (min_generation, layout) = (state.min_writable_generation, state.layout_version);
        self.append_control_record(
            JournalRecord::CopyScope { pg, state: state.clone() },
            true,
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
