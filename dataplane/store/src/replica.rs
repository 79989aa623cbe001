//! Copies of a placement group between cores: reading the state at the source, and installing it at
//! the target (PROTOCOL R41, R46).
//!
//! The source reads only durable state, of scopes without pending changes ([`Store::is_quiet`]);
//! the caller keeps the scopes quiet while it reads. The target stages blocks, then replaces list
//! by list, each in one record. So a copy that stops at any point leaves each list either old or
//! new.

use crate::error::{ControlError, WaitFor, WriteError};
use crate::extent::{BlockRun, Extent, Origin};
use crate::record::{CopyList, ENTRIES_MAX, Record};
use crate::store::Store;
use crate::types::*;
use crate::write::{RECORD_PAGES, planned};
use ebb_dataplane_protocol::control::WindowEntry;
use ebb_dataplane_protocol::replica::{CopiedExtent, CopiedList, CopiedScope};
use ebb_dataplane_protocol::{ChunkIndex, Generation, InodeId, PgId, Sequence, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// The copy of a chunk: the blocks to read, each once, and the lists that refer to them.
#[derive(Debug)]
pub struct ChunkCopy {
    /// Device offset and checksum of each block. The lists refer to a block by its index here.
    pub blocks: Vec<(u64, u32)>,
    /// The chunk's lists; the last one is marked as the last.
    pub lists: Vec<CopiedList>,
    /// Release it when the blocks were read.
    pub guard: ReadGuard,
}

/// Blocks that were allocated for a copy and belong to no list yet.
#[derive(Debug)]
pub struct Staged {
    runs: Vec<BlockRun>,
    /// Device writes that fill them.
    pub writes: Vec<PlannedWrite>,
    index_bytes: u64,
}

impl Store {
    // --- the source of a copy --------------------------------------------------------------------

    /// Returns scopes of a group after `after`. Scans at most `budget` scopes of all groups, and
    /// also returns where to continue; `None`: there are no more.
    pub fn scopes_of_group(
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

    /// Whether everything appended for a scope is durable, and no write to it is in flight.
    pub fn is_quiet(&self, scope: Scope) -> bool {
        !self.pending_controls.contains_key(&scope)
            && !self.pending_writes.contains_key(&scope)
            && !self.writes.values().any(|w| w.scope == scope)
    }

    /// State of a scope that stays when its chunks are gone.
    pub fn scope_state(&self, scope: Scope) -> CopiedScope {
        let Some(i) = self.index.inodes.get(&scope) else {
            return CopiedScope { inode: scope.inode, ..CopiedScope::default() };
        };
        CopiedScope {
            inode: scope.inode,
            min_generation: i.min_generation,
            layout: i.layout,
            content: i.content(),
            seals: i.seals().to_vec(),
            marks: i.marks().to_vec(),
        }
    }

    /// Chunks of a scope with dirty or pinned data, which only members of the group have.
    pub fn unflushed_chunks(&self, scope: Scope) -> Vec<ChunkIndex> {
        let holds = |key: &crate::index::ChunkKey| {
            let c = &self.index.chunks[key];
            !c.pins.is_empty() || c.extents.0.iter().any(|e| e.origin.is_dirty())
        };
        self.index.chunk_keys(scope).into_iter().filter(holds).map(|k| k.1).collect()
    }

    /// Plans the copy of a chunk.
    pub fn plan_copy(&mut self, inode: InodeId, chunk: ChunkIndex) -> ChunkCopy {
        let mut number: BTreeMap<u32, u16> = BTreeMap::new();
        let mut blocks: Vec<(u64, u32)> = Vec::new();
        let mut lists = Vec::new();
        if let Some(c) = self.index.chunks.get(&(inode, chunk)) {
            let mut copied = |pin: Option<Generation>, extents: &[Extent]| {
                let mut out: Vec<CopiedExtent> = Vec::new();
                for e in extents {
                    let Origin::Dirty(generation) = e.origin else { continue };
                    for (k, crc) in e.crcs.iter().enumerate() {
                        let at = e.location + k as u32;
                        let staged = *number.entry(at).or_insert_with(|| {
                            blocks.push((u64::from(at) * BLOCK as u64, *crc));
                            (blocks.len() - 1) as u16
                        });
                        let last = k + 1 == e.crcs.len();
                        let tail = if last { e.tail } else { BLOCK as u16 };
                        let first = e.first + k as u16;
                        match out.last_mut().filter(|p| {
                            p.generation == generation
                                && p.first + p.blocks == first
                                && p.staged + p.blocks == staged
                                && usize::from(p.tail) == BLOCK
                        }) {
                            Some(p) => {
                                p.blocks += 1;
                                p.tail = tail;
                            }
                            None => {
                                out.push(CopiedExtent {
                                    first,
                                    blocks: 1,
                                    tail,
                                    generation,
                                    staged,
                                });
                            }
                        }
                    }
                }
                lists.push(CopiedList { inode, chunk, pin, extents: out, last: false });
            };
            // Pins come before the current list: the seal is sent only after all of its pins.
            for p in &c.pins {
                copied(Some(p.generation), &p.extents.0);
            }
            copied(None, &c.extents.0);
        }
        // A chunk that was just flushed gets an empty list, because the target may hold other data
        // for it.
        match lists.last_mut() {
            Some(list) => list.last = true,
            None => {
                let extents = Vec::new();
                lists.push(CopiedList { inode, chunk, pin: None, extents, last: true });
            }
        }
        ChunkCopy { blocks, lists, guard: self.guard() }
    }

    /// A page of a group's windows after `after`. The last one has fewer than [`WINDOW_PAGE`].
    pub fn window_page(&self, pg: PgId, after: Option<(SessionId, Sequence)>) -> Vec<WindowEntry> {
        let from = after.map_or(SessionId(0), |a| a.0);
        let entries = self.index.sessions.range(from..).flat_map(|(id, w)| {
            w.applied.iter().filter(|a| a.pg == pg).map(|a| a.entry(*id, w.below))
        });
        let past = |e: &WindowEntry| after.is_none_or(|a| (e.session, e.sequence) > a);
        entries.filter(past).take(WINDOW_PAGE).collect()
    }

    // --- the target of a copy --------------------------------------------------------------------

    /// Allocates blocks for a copy. Pass them to [`Store::copy_list`] or [`Store::unstage`].
    pub fn stage(&mut self, blocks: u32) -> Result<Staged, WriteError> {
        if blocks == 0 || blocks > CHUNK_BLOCKS {
            return Err(WriteError::Malformed("blocks to stage"));
        }
        self.check_journal_capacity(RECORD_PAGES)?;
        let index_bytes = u64::from(blocks) * 24;
        self.check_index_capacity(index_bytes, u64::from(blocks), blocks)?;
        self.ensure_free_blocks(blocks)?;
        let runs = self.alloc.alloc(blocks).ok_or_else(|| self.no_space(blocks))?;
        self.reserved_index += index_bytes;
        Ok(Staged { writes: planned(&runs), runs, index_bytes })
    }

    /// Frees staged blocks that no appended list uses; none of their device I/O may be in flight.
    /// `used`: numbers of the blocks that a list uses.
    pub fn unstage(&mut self, staged: Vec<Staged>, used: &BTreeSet<u16>) {
        let mut number = 0u16;
        for s in staged {
            self.reserved_index -= s.index_bytes;
            for start in s.runs.iter().flat_map(|r| r.start..r.end()) {
                if !used.contains(&number) {
                    self.alloc.release(BlockRun { start, blocks: 1 });
                }
                number += 1;
            }
        }
    }

    /// Replaces a list of a chunk by one over staged blocks (`crcs`: one per staged block). The
    /// blocks still count as staged: the caller calls [`Store::staged_done`] after the last list.
    ///
    /// With the last list (`pins_left`: the chunk's remaining pins), `entries` replace the window
    /// entries of the chunk, in the same record.
    pub fn copy_list(
        &mut self,
        list: &CopiedList,
        staged: &[Staged],
        crcs: &[u32],
        pins_left: Option<Vec<Generation>>,
        entries: Vec<WindowEntry>,
    ) -> Result<Ticket, ControlError> {
        let at: Vec<u32> =
            staged.iter().flat_map(|s| s.runs.iter()).flat_map(|r| r.start..r.end()).collect();
        let mut extents: Vec<Extent> = Vec::new();
        let mut next = 0u32;
        for e in &list.extents {
            let (first, n) = (u32::from(e.first), usize::from(e.blocks));
            let from = usize::from(e.staged);
            let sound = n > 0
                && first >= next
                && first + n as u32 <= CHUNK_BLOCKS
                && from + n <= at.len().min(crcs.len())
                && (1..=BLOCK as u16).contains(&e.tail);
            if !sound {
                return Err(ControlError::Malformed("invalid extent in a copied list"));
            }
            next = first + n as u32;
            for k in 0..n {
                let (location, crc) = (at[from + k], crcs[from + k]);
                let tail = if k + 1 == n { e.tail } else { BLOCK as u16 };
                let origin = Origin::Dirty(e.generation);
                let block = (first + k as u32) as u16;
                let crcs = [crc].into();
                extents.push(Extent { first: block, tail, location, origin, crcs });
            }
        }
        let mut merged = crate::extent::ExtentList(extents);
        merged.coalesce();
        let record = Record::CopyList(CopyList {
            inode: list.inode,
            chunk: list.chunk,
            pin: list.pin,
            extents: merged.0,
            windows: pins_left.is_some().then_some(entries),
            pins_left,
        });
        let fits = entries_of(&record) <= ENTRIES_MAX;
        let Some(pages) = self.journal.pages_of(&record).filter(|_| fits) else {
            return Err(ControlError::Malformed(
                "more writes of a chunk than a record has room for",
            ));
        };
        if !self.journal.has_capacity(crate::journal::Share::Data, self.reserved_pages + pages) {
            return Err(ControlError::Wait(WaitFor::Journal));
        }
        if self.failed {
            return Err(ControlError::Failed);
        }
        if self.journal.backlogged() {
            return Err(ControlError::Wait(WaitFor::Backlog));
        }
        // The data of the staged blocks must be durable before the record.
        Ok(self.journal.append(record, Vec::new(), true, !list.extents.is_empty()))
    }

    /// Drops the dirty data and pins of a chunk that the copy doesn't include.
    pub fn copy_nothing(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        entries: Vec<WindowEntry>,
    ) -> Result<Ticket, ControlError> {
        let list = CopiedList { inode, chunk, pin: None, extents: Vec::new(), last: true };
        self.copy_list(&list, &[], &[], Some(Vec::new()), entries)
    }

    /// The newest mutation that was appended, of all groups.
    pub fn newest(&self) -> Ticket {
        self.journal.newest()
    }

    /// Whether a mutation took effect.
    pub fn is_durable(&self, ticket: Ticket) -> bool {
        ticket <= self.durable
    }

    /// Ends the staging, after every list over these blocks was appended.
    pub fn staged_done(&mut self, staged: Vec<Staged>) {
        self.reserved_index -= staged.iter().map(|s| s.index_bytes).sum::<u64>();
    }

    /// Installs an inode's state in a group that stays when its chunks are gone.
    pub fn copy_scope(&mut self, pg: PgId, state: &CopiedScope) -> Result<Ticket, ControlError> {
        if state.seals.len() > SEALS_MAX || state.marks.len() > 16 {
            return Err(ControlError::Malformed("more seals or marks than a scope has"));
        }
        let (min_generation, layout) = (state.min_generation, state.layout);
        self.control(Record::CopyScope { pg, state: state.clone() }, true, |h| {
            h.min_generation = min_generation;
            h.layout = layout;
        })
    }
}

fn entries_of(record: &Record) -> usize {
    match record {
        Record::CopyList(c) => c.windows.as_ref().map_or(0, Vec::len),
        _ => 0,
    }
}
