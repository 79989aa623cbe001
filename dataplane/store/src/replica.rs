//! Copies of a placement group between cores: reading the state at the source, and installing it at
//! the target (PROTOCOL R41, R46).
//!
//! The source reads only durable state, of scopes without pending changes ([`Store::is_quiet`]);
//! the caller keeps the scopes quiet while it reads. The target stages blocks, then replaces list
//! by list, each in one record. So a copy that stops at any point leaves each list either old or
//! new.

use crate::error::{ControlError, WaitFor, WriteError};
use crate::extent::{BlockRun, Extent, Origin};
use crate::record::{COPY_WINDOW_ENTRIES_MAX, CopyList, Record};
use crate::store::Store;
use crate::types::*;
use crate::write::{RECORD_PAGES_MAX, device_writes_for};
use ebb_dataplane_protocol::control::DedupEntry;
use ebb_dataplane_protocol::replica::{CopiedExtent, CopiedExtentList, CopiedInodeState};
use ebb_dataplane_protocol::{ChunkIndex, Generation, InodeId, PgId, Sequence, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// The plan for copying a chunk to another core: the device blocks to read, each once, and the
/// extent lists that refer to them.
#[derive(Debug)]
pub struct ChunkCopy {
    /// The device offset and checksum of each block to read. The extent lists refer to a block by
    /// its index in this vector.
    pub blocks: Vec<(u64, u32)>,
    /// The chunk's extent lists: one per sealed write generation, then the current dirty extents,
    /// whose list is marked as the last.
    pub lists: Vec<CopiedExtentList>,
    /// Keeps the blocks from being reused. Pass it to [`Store::release`] once the blocks are read.
    pub guard: ReadGuard,
}

/// Device blocks that are allocated for data copied from another core, and that no extent refers to
/// yet.
#[derive(Debug)]
pub struct Staged {
    runs: Vec<BlockRun>,
    /// The device writes that store the copied data in these blocks.
    pub writes: Vec<PlannedWrite>,
    index_bytes: u64,
}

impl Store {
    // --- the source of a copy --------------------------------------------------------------------

    /// Lists the inodes that have an entry in a placement group, starting after `after`. Scans at
    /// most `budget` entries of all groups. Also returns where to continue, or `None` at the end.
    pub fn inodes_of_placement_group(
        &self,
        pg: PgId,
        after: Option<Scope>,
        budget: usize,
    ) -> (Vec<Scope>, Option<Scope>) {
        use std::ops::Bound::{Excluded, Unbounded};
        let range = self.index.inodes.range((after.map_or(Unbounded, Excluded), Unbounded));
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
    pub fn is_quiet(&self, scope: Scope) -> bool {
        !self.pending_controls.contains_key(&scope)
            && !self.pending_writes.contains_key(&scope)
            && !self.writes.values().any(|w| w.scope == scope)
    }

    /// Returns an inode's state in a placement group apart from its chunks, to be copied to another
    /// core.
    pub fn scope_state(&self, scope: Scope) -> CopiedInodeState {
        let Some(i) = self.index.inodes.get(&scope) else {
            return CopiedInodeState { inode: scope.inode, ..CopiedInodeState::default() };
        };
        CopiedInodeState {
            inode: scope.inode,
            min_generation: i.min_generation,
            layout: i.layout,
            content: i.content(),
            seals: i.seals().to_vec(),
            written_end_offsets: i.marks().to_vec(),
        }
    }

    /// Returns an inode's chunks in one placement group that have dirty or pinned data, which S3
    /// doesn't have yet.
    pub fn unflushed_chunks(&self, scope: Scope) -> Vec<ChunkIndex> {
        let holds = |key: &crate::index::ChunkKey| {
            let c = &self.index.chunks[key];
            !c.pins.is_empty() || c.extents.0.iter().any(|e| e.origin.is_dirty())
        };
        self.index.chunk_keys(scope).into_iter().filter(holds).map(|k| k.1).collect()
    }

    /// Lists the blocks and extents that must be sent to copy a chunk's unflushed data to another
    /// core.
    pub fn plan_copy(&mut self, inode: InodeId, chunk: ChunkIndex) -> ChunkCopy {
        let mut number: BTreeMap<u32, u16> = BTreeMap::new();
        let mut blocks: Vec<(u64, u32)> = Vec::new();
        let mut lists = Vec::new();
        if let Some(c) = self.index.chunks.get(&(inode, chunk)) {
            let mut copied = |pinned_generation: Option<Generation>, extents: &[Extent]| {
                let mut out: Vec<CopiedExtent> = Vec::new();
                for e in extents {
                    let Origin::Dirty(generation) = e.origin else { continue };
                    for (k, crc) in e.crcs.iter().enumerate() {
                        let at = e.device_block + k as u32;
                        let first_staged_block = *number.entry(at).or_insert_with(|| {
                            blocks.push((u64::from(at) * BLOCK as u64, *crc));
                            (blocks.len() - 1) as u16
                        });
                        let last = k + 1 == e.crcs.len();
                        let last_block_bytes = if last { e.tail } else { BLOCK as u16 };
                        let first_block_index = e.first + k as u16;
                        match out.last_mut().filter(|p| {
                            p.generation == generation
                                && p.first_block_index + p.blocks == first_block_index
                                && p.first_staged_block + p.blocks == first_staged_block
                                && usize::from(p.last_block_bytes) == BLOCK
                        }) {
                            Some(p) => {
                                p.blocks += 1;
                                p.last_block_bytes = last_block_bytes;
                            }
                            None => {
                                out.push(CopiedExtent {
                                    first_block_index,
                                    blocks: 1,
                                    last_block_bytes,
                                    generation,
                                    first_staged_block,
                                });
                            }
                        }
                    }
                }
                lists.push(CopiedExtentList {
                    inode,
                    chunk,
                    pinned_generation,
                    extents: out,
                    is_last_list: false,
                });
            };
            // List the pinned extents before the current ones. The seal that they belong to is sent
            // only after all of them.
            for p in &c.pins {
                copied(Some(p.generation), &p.extents.0);
            }
            copied(None, &c.extents.0);
        }
        // A chunk with no data left still gets an empty extent list, so that the receiving core
        // drops whatever it has of the chunk.
        match lists.last_mut() {
            Some(list) => list.is_last_list = true,
            None => {
                let extents = Vec::new();
                lists.push(CopiedExtentList {
                    inode,
                    chunk,
                    pinned_generation: None,
                    extents,
                    is_last_list: true,
                });
            }
        }
        ChunkCopy { blocks, lists, guard: self.new_read_guard() }
    }

    /// Returns up to [`WINDOW_PAGE`] of a placement group's deduplication entries, starting after
    /// the session and sequence number `after`. Fewer entries mean that there are no more.
    pub fn dedup_entries_page(
        &self,
        pg: PgId,
        after: Option<(SessionId, Sequence)>,
    ) -> Vec<DedupEntry> {
        let from = after.map_or(SessionId(0), |a| a.0);
        let entries = self.index.sessions.range(from..).flat_map(|(id, w)| {
            w.applied_writes.iter().filter(|a| a.pg == pg).map(|a| a.entry(*id, w.answered_below))
        });
        let past = |e: &DedupEntry| after.is_none_or(|a| (e.session, e.sequence) > a);
        entries.filter(past).take(WINDOW_PAGE).collect()
    }

    // --- the target of a copy --------------------------------------------------------------------

    /// Allocates device blocks for data that is copied from another core. Pass the result to
    /// [`Store::copy_list`], or free it with [`Store::unstage`].
    pub fn stage(&mut self, blocks: u32) -> Result<Staged, WriteError> {
        if blocks == 0 || blocks > CHUNK_BLOCKS {
            return Err(WriteError::Malformed("blocks to stage"));
        }
        self.check_journal_room(RECORD_PAGES_MAX)?;
        let index_bytes = u64::from(blocks) * 24;
        self.check_index_room(index_bytes, u64::from(blocks), blocks)?;
        self.ensure_free_blocks(blocks)?;
        let runs = self.alloc.alloc(blocks).ok_or_else(|| self.no_space_error(blocks))?;
        self.reserved_index_bytes += index_bytes;
        Ok(Staged { writes: device_writes_for(&runs), runs, index_bytes })
    }

    /// Frees the blocks that were allocated for an aborted copy, except those whose index is in
    /// `used`, which a journal record refers to. No device I/O on the blocks may be in flight.
    pub fn unstage(&mut self, staged: Vec<Staged>, used: &BTreeSet<u16>) {
        let mut number = 0u16;
        for s in staged {
            self.reserved_index_bytes -= s.index_bytes;
            for start in s.runs.iter().flat_map(|r| r.start..r.end()) {
                if !used.contains(&number) {
                    self.alloc.release(BlockRun { start, blocks: 1 });
                }
                number += 1;
            }
        }
    }

    /// Journals one extent list of a chunk that was copied from another core, replacing the chunk's
    /// own list. The data is in the `staged` blocks, with one checksum each in `crcs`. After the
    /// chunk's last list, the caller must call [`Store::finish_staging`].
    ///
    /// With the chunk's last list, `pins_left` names the write generations that stay pinned, and
    /// `entries` replace the chunk's deduplication entries in the same journal record.
    pub fn copy_list(
        &mut self,
        list: &CopiedExtentList,
        staged: &[Staged],
        crcs: &[u32],
        pins_left: Option<Vec<Generation>>,
        entries: Vec<DedupEntry>,
    ) -> Result<Ticket, ControlError> {
        let at: Vec<u32> =
            staged.iter().flat_map(|s| s.runs.iter()).flat_map(|r| r.start..r.end()).collect();
        let mut extents: Vec<Extent> = Vec::new();
        let mut next = 0u32;
        for e in &list.extents {
            let (first, n) = (u32::from(e.first_block_index), usize::from(e.blocks));
            let from = usize::from(e.first_staged_block);
            let sound = n > 0
                && first >= next
                && first + n as u32 <= CHUNK_BLOCKS
                && from + n <= at.len().min(crcs.len())
                && (1..=BLOCK as u16).contains(&e.last_block_bytes);
            if !sound {
                return Err(ControlError::Malformed("invalid extent in a copied list"));
            }
            next = first + n as u32;
            for k in 0..n {
                let (location, crc) = (at[from + k], crcs[from + k]);
                let tail = if k + 1 == n { e.last_block_bytes } else { BLOCK as u16 };
                let origin = Origin::Dirty(e.generation);
                let block = (first + k as u32) as u16;
                let crcs = [crc].into();
                extents.push(Extent { first: block, tail, device_block: location, origin, crcs });
            }
        }
        let mut merged = crate::extent::ExtentList(extents);
        merged.coalesce();
        let record = Record::CopyList(CopyList {
            inode: list.inode,
            chunk: list.chunk,
            pin: list.pinned_generation,
            extents: merged.0,
            windows: pins_left.is_some().then_some(entries),
            pins_left,
        });
        let fits = window_entry_count(&record) <= COPY_WINDOW_ENTRIES_MAX;
        let Some(pages) = self.journal.pages_of(&record).filter(|_| fits) else {
            return Err(ControlError::Malformed(
                "more writes of a chunk than a record has room for",
            ));
        };
        if !self
            .journal
            .has_capacity(crate::journal::JournalQuota::Data, self.reserved_journal_pages + pages)
        {
            return Err(ControlError::Wait(WaitFor::Journal));
        }
        if self.failed {
            return Err(ControlError::Failed);
        }
        if self.journal.is_backlogged() {
            return Err(ControlError::Wait(WaitFor::Backlog));
        }
        // The data of the staged blocks must be durable before the record.
        Ok(self.journal.append(record, Vec::new(), true, !list.extents.is_empty()))
    }

    /// Drops the dirty and pinned data of a chunk that the primary's copy doesn't include, and
    /// replaces the chunk's deduplication entries with `entries`.
    pub fn install_empty_chunk_copy(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        entries: Vec<DedupEntry>,
    ) -> Result<Ticket, ControlError> {
        let list = CopiedExtentList {
            inode,
            chunk,
            pinned_generation: None,
            extents: Vec::new(),
            is_last_list: true,
        };
        self.copy_list(&list, &[], &[], Some(Vec::new()), entries)
    }

    /// Returns the ticket of the journal record that was appended last, in any placement group.
    pub fn newest(&self) -> Ticket {
        self.journal.newest_ticket()
    }

    /// Whether the journal record with this ticket is durable and applied to the index.
    pub fn is_durable(&self, ticket: Ticket) -> bool {
        ticket <= self.durable_ticket
    }

    /// Releases the index space that was reserved for a copied chunk's blocks, once all of the
    /// chunk's extent lists are appended.
    pub fn finish_staging(&mut self, staged: Vec<Staged>) {
        self.reserved_index_bytes -= staged.iter().map(|s| s.index_bytes).sum::<u64>();
    }

    /// Journals an inode's state in a placement group (minimum write generation, layout version,
    /// seals) that was copied from another core.
    pub fn copy_scope(
        &mut self,
        pg: PgId,
        state: &CopiedInodeState,
    ) -> Result<Ticket, ControlError> {
        if state.seals.len() > SEALS_PER_INODE_MAX || state.written_end_offsets.len() > 16 {
            return Err(ControlError::Malformed("more seals or marks than a scope has"));
        }
        let (min_generation, layout) = (state.min_generation, state.layout);
        self.append_control_record(Record::CopyScope { pg, state: state.clone() }, true, |h| {
            h.min_generation = min_generation;
            h.layout = layout;
        })
    }
}

fn window_entry_count(record: &Record) -> usize {
    match record {
        Record::CopyList(c) => c.windows.as_ref().map_or(0, Vec::len),
        _ => 0,
    }
}
