//! The checkpoint, step by step (docs/change/FORMAT.md §6): move live in-journal data to data
//! blocks, save the index to the inactive area, sync, rewrite the four superblocks one after
//! another, and only then free the journal space. The store continues to work between the steps.

use crate::error::CompletionError;
use crate::extent::{BlockRun, sort_and_merge_runs, subtract_runs};
use crate::index::ChunkKey;
use crate::journal::{JournalPosition, JournalQuota};
use crate::record::{BlockMove, MOVES_PER_RECORD_MAX, Record};
use crate::store::{DeferredFree, Store};
use crate::superblock::Superblock;
use crate::types::*;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of blocks that one checkpoint step copies from the journal to the data area (1
/// MiB).
const RELOCATION_STEP_BLOCKS: u32 = 256;

/// The progress of a checkpoint.
#[derive(Debug)]
pub(crate) enum Checkpoint {
    Idle,
    /// Live file data that is stored in the journal before position `until` is being moved to data
    /// blocks.
    Relocating {
        until: u64,
        step: Relocation,
        /// Whether to save the index afterwards. If false, only the relocation runs.
        then_save: bool,
    },
    /// The index is being written.
    Saving(Saving),
    /// The whole index is written, and the device sync is the next step or in flight.
    Syncing {
        saving: Saving,
        in_flight: Option<CheckpointToken>,
    },
    /// The write of superblock copy number `copy` is the next step or in flight.
    Superblocks {
        saving: Saving,
        copy: usize,
        in_flight: Option<CheckpointToken>,
    },
}

#[derive(Debug)]
pub(crate) enum Relocation {
    Next,
    Copying {
        token: CheckpointToken,
        moves: BTreeMap<ChunkKey, Vec<BlockMove>>,
    },
    /// The data is copied; the relocation waits until the journal record of the new block addresses
    /// is durable.
    Recorded(Ticket),
}

#[derive(Clone, Debug)]
pub(crate) struct Saving {
    relocated_up_to: u64,
    replay_start: JournalPosition,
    checkpoint_number: u64,
    written_bytes: u64,
    in_flight: Option<CheckpointToken>,
}

impl Store {
    /// Whether a checkpoint should be started (the journal is half full).
    pub fn checkpoint_due(&self) -> bool {
        matches!(self.checkpoint, Checkpoint::Idle)
            && !self.failed
            && self.journal.used_pages() > self.journal.pages / 2
    }

    /// Starts a checkpoint, unless one runs.
    pub fn begin_checkpoint(&mut self) {
        if matches!(self.checkpoint, Checkpoint::Idle) && !self.failed {
            let until = self.journal.applied_position.at;
            self.checkpoint =
                Checkpoint::Relocating { until, step: Relocation::Next, then_save: true };
        }
    }

    /// Starts moving the live file data that is stored in the journal to data blocks, like the
    /// first part of a checkpoint, but doesn't save the index. The caller drives this with
    /// `checkpoint_step`. Does nothing while a checkpoint or another relocation runs.
    pub fn begin_relocation(&mut self) {
        if matches!(self.checkpoint, Checkpoint::Idle) && !self.failed {
            let until = self.journal.applied_position.at;
            self.checkpoint =
                Checkpoint::Relocating { until, step: Relocation::Next, then_save: false };
        }
    }

    /// Whether file data is being moved from the journal to data blocks.
    pub fn is_relocating(&self) -> bool {
        matches!(self.checkpoint, Checkpoint::Relocating { .. })
    }

    /// Sets the size of one checkpoint write, 4 KiB to 1 MiB (the default). It determines how long
    /// one turn of the core takes.
    pub fn set_checkpoint_write_bytes(&mut self, bytes: usize) {
        self.index.pages_per_write = (bytes / BLOCK).clamp(1, crate::capture::PAGES_PER_WRITE);
    }

    fn next_checkpoint_token(&mut self) -> CheckpointToken {
        self.next_id += 1;
        CheckpointToken(self.next_id - 1)
    }

    /// Returns the next I/O that the caller must do for the checkpoint. Call this again after each
    /// `checkpoint_done` and, on `Wait`, after `batch_durable` or `release`.
    pub fn checkpoint_step(&mut self) -> CheckpointStep {
        if self.failed {
            return CheckpointStep::Wait;
        }
        match std::mem::replace(&mut self.checkpoint, Checkpoint::Idle) {
            Checkpoint::Idle => CheckpointStep::Idle,
            Checkpoint::Relocating { until, step, then_save } => {
                self.relocate(until, step, then_save)
            }
            Checkpoint::Saving(saving) => self.write_next_index_pages(saving),
            Checkpoint::Syncing { saving, in_flight: None } => {
                let token = self.next_checkpoint_token();
                self.checkpoint = Checkpoint::Syncing { saving, in_flight: Some(token) };
                CheckpointStep::Sync { token }
            }
            Checkpoint::Superblocks { saving, copy, in_flight: None } => {
                let token = self.next_checkpoint_token();
                let bytes = self.next_superblock(&saving).encode();
                let offset = self.geometry.superblock_offsets()[copy];
                self.checkpoint = Checkpoint::Superblocks { saving, copy, in_flight: Some(token) };
                CheckpointStep::WriteDurable { token, offset, bytes }
            }
            busy => {
                self.checkpoint = busy;
                CheckpointStep::Wait
            }
        }
    }

    fn relocate(&mut self, until: u64, step: Relocation, then_save: bool) -> CheckpointStep {
        let wait = |s: &mut Self, step| {
            s.checkpoint = Checkpoint::Relocating { until, step, then_save };
            CheckpointStep::Wait
        };
        match step {
            Relocation::Recorded(t) if t > self.durable_ticket => {
                return wait(self, Relocation::Recorded(t));
            }
            Relocation::Copying { .. } => return wait(self, step),
            Relocation::Next | Relocation::Recorded(_) => {}
        }
        if !self.journal.has_capacity(JournalQuota::Internal, 2) {
            return wait(self, Relocation::Next);
        }
        let Some(moves) = self.plan_relocation_moves(until) else {
            // No file data is left to move out of the journal. `checkpoint_step` has already reset
            // the state to `Idle`, so a mere relocation ends here.
            return if then_save { self.begin_saving_index(until) } else { CheckpointStep::Idle };
        };
        if moves.is_empty() {
            return wait(self, Relocation::Next);
        }
        let token = self.next_checkpoint_token();
        let list = moves
            .values()
            .flatten()
            .map(|m| RelocationMove {
                from: u64::from(m.from) * BLOCK as u64,
                to: u64::from(m.to) * BLOCK as u64,
                bytes: m.blocks * BLOCK as u32,
            })
            .collect();
        let step = Relocation::Copying { token, moves };
        self.checkpoint = Checkpoint::Relocating { until, step, then_save };
        CheckpointStep::Relocate { token, moves: list }
    }

    /// Chooses the next journal blocks to move to the data area, and allocates their targets.
    /// `None`: the journal has no live file data before position `until`.
    fn plan_relocation_moves(&mut self, until: u64) -> Option<BTreeMap<ChunkKey, Vec<BlockMove>>> {
        let ranges = self.journal.blocks_between(self.journal.tail, until);
        let live = ranges.iter().flat_map(|r| self.index.live_journal_blocks.range(r.clone()));
        let keys: BTreeSet<ChunkKey> =
            live.take(RELOCATION_STEP_BLOCKS as usize).map(|(_, key)| *key).collect();
        if keys.is_empty() {
            return None;
        }
        let window: Vec<BlockRun> = {
            let mut w: Vec<BlockRun> = ranges
                .iter()
                .map(|r| BlockRun { start: r.start, blocks: r.end - r.start })
                .collect();
            sort_and_merge_runs(&mut w);
            w
        };
        let mut out = BTreeMap::new();
        let mut left = RELOCATION_STEP_BLOCKS;
        for key in keys {
            if left == 0 {
                break;
            }
            // Relocate the blocks in the order of their offsets in the chunk, so that neighbouring
            // blocks end up in one extent.
            let mut sources: Vec<BlockRun> = Vec::new();
            let mut known: Vec<BlockRun> = Vec::new();
            let chunk = self.index.chunks.get(&key)?;
            let current = chunk.extents.0.len();
            for (i, e) in chunk.all_extents().enumerate() {
                if crate::extent::total_blocks(&sources) >= left {
                    break;
                }
                if i >= current {
                    // Pinned extents may share blocks with the current extents and with each other.
                    // Leave out the blocks that are already listed, so that none is copied twice.
                    known.clone_from(&sources);
                    sort_and_merge_runs(&mut known);
                }
                let outside = subtract_runs(&[e.run()], &window);
                for r in subtract_runs(&[e.run()], &outside) {
                    sources.extend(subtract_runs(&[r], &known));
                }
            }
            let n = crate::extent::total_blocks(&sources).min(left);
            if n == 0 {
                continue;
            }
            let Some(targets) = self.alloc.alloc(n) else {
                // This can't happen on a full disk, only through a bug: `available_blocks` reserves
                // a data block for each live block in the journal.
                debug_assert!(false, "relocation found no space");
                break;
            };
            left -= n;
            out.insert(key, pair_into_moves(&sources, &targets));
        }
        Some(out)
    }

    fn begin_saving_index(&mut self, until: u64) -> CheckpointStep {
        if self.index.counters.encoded_bytes > self.index_bytes_max() {
            // The index doesn't fit into the checkpoint area, because too many extents are pinned
            // for flushes. Wait until flushes finish; writers meanwhile wait for journal space.
            let step = Relocation::Next;
            self.checkpoint = Checkpoint::Relocating { until, step, then_save: true };
            return CheckpointStep::Wait;
        }
        let number = self.checkpoint_number + 1;
        self.index.begin_capture(number, self.identity.store);
        let replay = self.journal.applied_position;
        self.write_next_index_pages(Saving {
            relocated_up_to: until,
            replay_start: replay,
            checkpoint_number: number,
            written_bytes: 0,
            in_flight: None,
        })
    }

    fn write_next_index_pages(&mut self, mut saving: Saving) -> CheckpointStep {
        if saving.in_flight.is_some() {
            self.checkpoint = Checkpoint::Saving(saving);
            return CheckpointStep::Wait;
        }
        let Some(bytes) = self.index.capture_next() else {
            self.index.capture = None;
            self.checkpoint = Checkpoint::Syncing { saving, in_flight: None };
            return self.checkpoint_step();
        };
        let token = self.next_checkpoint_token();
        let start = self.geometry.checkpoint_start((saving.checkpoint_number % 2) as usize);
        let offset = start + saving.written_bytes;
        saving.written_bytes += bytes.len() as u64;
        assert!(
            saving.written_bytes <= self.geometry.checkpoint_bytes,
            "the index is bounded by its area"
        );
        saving.in_flight = Some(token);
        self.checkpoint = Checkpoint::Saving(saving);
        CheckpointStep::Write { token, offset, bytes }
    }

    fn next_superblock(&self, saving: &Saving) -> Superblock {
        Superblock {
            geometry: self.geometry,
            identity: self.identity(),
            number: saving.checkpoint_number,
            checkpoint_bytes: saving.written_bytes,
            replay_page: (saving.replay_start.at % u64::from(self.journal.pages)) as u32,
            live_pages: (saving.replay_start.at - saving.relocated_up_to) as u32,
            replay_sequence: saving.replay_start.sequence,
            replay_previous_crc: saving.replay_start.previous_header_crc,
        }
    }

    /// Reports that the I/O of the checkpoint step with `token` has completed.
    pub fn checkpoint_done(&mut self, token: CheckpointToken) -> Result<(), CompletionError> {
        let unknown = Err(CompletionError::Checkpoint(token));
        match std::mem::replace(&mut self.checkpoint, Checkpoint::Idle) {
            Checkpoint::Relocating {
                until,
                step: Relocation::Copying { token: t, moves },
                then_save,
            } if t == token => {
                let mut last = self.durable_ticket;
                for ((inode, chunk), moves) in moves {
                    for moves in moves.chunks(MOVES_PER_RECORD_MAX) {
                        let record = Record::Relocate { inode, chunk, moves: moves.to_vec() };
                        last = self.journal.append(record, Vec::new(), true, false);
                    }
                }
                let step = Relocation::Recorded(last);
                self.checkpoint = Checkpoint::Relocating { until, step, then_save };
            }
            Checkpoint::Saving(mut saving) if saving.in_flight == Some(token) => {
                saving.in_flight = None;
                self.checkpoint = Checkpoint::Saving(saving);
            }
            Checkpoint::Syncing { saving, in_flight } if in_flight == Some(token) => {
                self.checkpoint = Checkpoint::Superblocks { saving, copy: 0, in_flight: None };
            }
            Checkpoint::Superblocks { saving, copy, in_flight } if in_flight == Some(token) => {
                if copy + 1 < self.geometry.superblock_offsets().len() {
                    self.checkpoint =
                        Checkpoint::Superblocks { saving, copy: copy + 1, in_flight: None };
                } else {
                    self.checkpoint_number = saving.checkpoint_number;
                    self.completed_checkpoints += 1;
                    // Free the old part of the journal only after the running reads have ended,
                    // because they may still read file data from it.
                    self.deferred_frees
                        .push_back((self.next_id, DeferredFree::JournalTo(saving.relocated_up_to)));
                    self.run_deferred_frees();
                }
            }
            other => {
                self.checkpoint = other;
                return unknown;
            }
        }
        Ok(())
    }
}

/// Pairs the source blocks with the target blocks in order, and returns one move for each range
/// that is contiguous on both sides.
fn pair_into_moves(sources: &[BlockRun], targets: &[BlockRun]) -> Vec<BlockMove> {
    let mut out = Vec::new();
    let mut sources = sources.iter().copied();
    let mut source = sources.next();
    for target in targets {
        let (mut to, mut need) = (target.start, target.blocks);
        while need > 0 {
            let Some(s) = source.as_mut() else { return out };
            let n = need.min(s.blocks);
            out.push(BlockMove { from: s.start, to, blocks: n });
            (to, need) = (to + n, need - n);
            (s.start, s.blocks) = (s.start + n, s.blocks - n);
            if s.blocks == 0 {
                source = sources.next();
            }
        }
    }
    out
}
