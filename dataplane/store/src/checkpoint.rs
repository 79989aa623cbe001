//! The steps of a checkpoint (docs/change/FORMAT.md §6):
//!
//! 1. Move file data out of the journal. Small writes store their data there; what is still live
//!    goes to the device's data area.
//! 2. Write the index to the inactive one of the device's two checkpoint areas.
//! 3. Sync the device.
//! 4. Rewrite the four copies of the superblock, one after another.
//! 5. Only then free the journal space.
//!
//! The store continues to work between the steps.

use crate::error::UnexpectedCompletionError;
use crate::extent::{BlockRun, sort_and_merge_runs, subtract_runs};
use crate::index::ChunkKey;
use crate::journal::{JournalPosition, JournalRecordPriority};
use crate::record::{BLOCK_MOVES_PER_RECORD_MAX, BlockMove, JournalRecord};
use crate::store::{DeferredFreeSpace, Store};
use crate::superblock::Superblock;
use crate::types::*;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of blocks that one checkpoint step copies from the journal to the data area (1
/// MiB).
const BLOCKS_MOVED_PER_STEP_MAX: u32 = 256;

/// The progress of a checkpoint.
#[derive(Debug)]
pub(crate) enum CheckpointState {
    Idle,
    /// Live file data is being moved from the journal to the device's data area. `until` is the
    /// journal position, in pages, before which all such data must be moved.
    Relocating {
        until: u64,
        step: JournalDataRelocationState,
        /// Whether to write the index to the device once the file data has been moved out of the
        /// journal. If false, only the data is moved, and no checkpoint is made.
        then_save: bool,
    },
    /// The index is being written.
    Saving(CheckpointWriteProgress),
    /// The whole index is written, and the device must now be synced. `in_flight` is set once the
    /// sync has been issued.
    Syncing {
        saving: CheckpointWriteProgress,
        in_flight: Option<CheckpointIoId>,
    },
    /// The copies of the superblock are being rewritten one by one. The field `copy` is the index
    /// of the current copy. The field `in_flight` is set once the write of that copy has been
    /// issued.
    Superblocks {
        saving: CheckpointWriteProgress,
        copy: usize,
        in_flight: Option<CheckpointIoId>,
    },
}

#[derive(Debug)]
pub(crate) enum JournalDataRelocationState {
    Next,
    Copying {
        token: CheckpointIoId,
        moves: BTreeMap<ChunkKey, Vec<BlockMove>>,
    },
    /// File data has been copied from the journal to the data area, and its new block addresses
    /// have been appended to the journal. The next step waits until the journal record with this
    /// number is durable.
    Recorded(JournalTicket),
}

#[derive(Clone, Debug)]
pub(crate) struct CheckpointWriteProgress {
    relocated_journal_data_end_page: u64,
    replay_start_position: JournalPosition,
    checkpoint_number: u64,
    feature_bits: u64,
    written_bytes: u64,
    in_flight_write_id: Option<CheckpointIoId>,
}

impl Store {
    /// Whether a checkpoint should be started: the journal is more than half full, or the
    /// superblock lacks a feature bit. None is due after the device has failed, or while a
    /// checkpoint or a move of file data out of the journal is running.
    pub fn is_checkpoint_due(&self) -> bool {
        matches!(self.checkpoint, CheckpointState::Idle)
            && !self.has_device_failed
            && (self.journal.used_pages() > self.journal.capacity_pages / 2
                || self.wanted_feature_bits != self.feature_bits)
    }

    /// Starts a checkpoint. Does nothing while a checkpoint or a move of file data out of the
    /// journal runs, or after the device has failed.
    pub fn begin_checkpoint(&mut self) {
        self.begin_relocating_if_idle(true);
    }

    /// Starts moving the live file data that small writes stored in the journal to the device's
    /// data area. A checkpoint begins with the same step, but this call doesn't go on to write the
    /// index. The caller gets the I/O to do from `next_checkpoint_step`. Does nothing while a
    /// checkpoint or another such move runs.
    pub fn begin_journal_data_relocation(&mut self) {
        self.begin_relocating_if_idle(false);
    }

    fn begin_relocating_if_idle(&mut self, then_save: bool) {
        if matches!(self.checkpoint, CheckpointState::Idle) && !self.has_device_failed {
            let until = self.journal.applied_position.unwrapped_page_position;
            let step = JournalDataRelocationState::Next;
            self.checkpoint = CheckpointState::Relocating { until, step, then_save };
        }
    }

    /// Whether file data is being moved from the journal to data blocks.
    pub fn is_relocating_journal_data(&self) -> bool {
        matches!(self.checkpoint, CheckpointState::Relocating { .. })
    }

    /// Sets the size of one device write of a checkpoint, from 4 KiB to 1 MiB (the default).
    /// Encoding a larger write blocks the thread's event loop for longer.
    pub fn set_checkpoint_write_bytes(&mut self, bytes: usize) {
        self.index.checkpoint_pages_per_write =
            (bytes / BLOCK_SIZE).clamp(1, crate::capture::CHECKPOINT_PAGES_PER_WRITE);
    }

    fn next_checkpoint_io_id(&mut self) -> CheckpointIoId {
        self.next_operation_id += 1;
        CheckpointIoId(self.next_operation_id - 1)
    }

    /// Returns the next device I/O that the caller must do for the running checkpoint. Call this
    /// again after reporting the I/O's completion with `complete_checkpoint_io`. If the result is
    /// `Wait`, call this again once a journal batch has become durable (`apply_durable_batch`) or a
    /// read has ended (`release_read_guard`).
    pub fn next_checkpoint_step(&mut self) -> CheckpointStep {
        if self.has_device_failed {
            return CheckpointStep::Wait;
        }
        match std::mem::replace(&mut self.checkpoint, CheckpointState::Idle) {
            CheckpointState::Idle => CheckpointStep::Idle,
            CheckpointState::Relocating { until, step, then_save } => {
                self.relocate_next_journal_blocks(until, step, then_save)
            }
            CheckpointState::Saving(saving) => self.write_next_index_pages(saving),
            CheckpointState::Syncing { saving, in_flight: None } => {
                let token = self.next_checkpoint_io_id();
                self.checkpoint = CheckpointState::Syncing { saving, in_flight: Some(token) };
                CheckpointStep::Sync { token }
            }
            CheckpointState::Superblocks { saving, copy, in_flight: None } => {
                let token = self.next_checkpoint_io_id();
                let bytes = self.superblock_for_checkpoint(&saving).encode();
                let offset = self.geometry.superblock_offsets()[copy];
                self.checkpoint =
                    CheckpointState::Superblocks { saving, copy, in_flight: Some(token) };
                CheckpointStep::WriteDurable { token, offset, bytes }
            }
            busy => {
                self.checkpoint = busy;
                CheckpointStep::Wait
            }
        }
    }

    fn relocate_next_journal_blocks(
        &mut self,
        until: u64,
        step: JournalDataRelocationState,
        then_save: bool,
    ) -> CheckpointStep {
        let wait = |s: &mut Self, step| {
            s.checkpoint = CheckpointState::Relocating { until, step, then_save };
            CheckpointStep::Wait
        };
        match step {
            JournalDataRelocationState::Recorded(t) if t > self.last_durable_record_ticket => {
                return wait(self, JournalDataRelocationState::Recorded(t));
            }
            JournalDataRelocationState::Copying { .. } => return wait(self, step),
            JournalDataRelocationState::Next | JournalDataRelocationState::Recorded(_) => {}
        }
        if !self.journal.has_room_for_record(JournalRecordPriority::Internal, 2) {
            return wait(self, JournalDataRelocationState::Next);
        }
        let Some(moves) = self.plan_journal_data_relocation(until) else {
            // No file data is left to move out of the journal. A checkpoint (`then_save`) now
            // writes the index. A move that `begin_journal_data_relocation` started ends here;
            // `next_checkpoint_step` has already reset the state to `Idle`.
            return if then_save {
                self.begin_writing_checkpoint_index(until)
            } else {
                CheckpointStep::Idle
            };
        };
        if moves.is_empty() {
            return wait(self, JournalDataRelocationState::Next);
        }
        let token = self.next_checkpoint_io_id();
        let list = moves
            .values()
            .flatten()
            .map(|m| JournalToDataAreaCopy {
                source_byte_offset: u64::from(m.source_block) * BLOCK_SIZE as u64,
                target_byte_offset: u64::from(m.target_block) * BLOCK_SIZE as u64,
                bytes: m.block_count * BLOCK_SIZE as u32,
            })
            .collect();
        let step = JournalDataRelocationState::Copying { token, moves };
        self.checkpoint = CheckpointState::Relocating { until, step, then_save };
        CheckpointStep::Relocate { token, moves: list }
    }

    /// Chooses the next blocks of file data to move from the journal to the data area, and
    /// allocates their target blocks. Returns `None` if the journal has no live file data before
    /// `end_page_position`.
    fn plan_journal_data_relocation(
        &mut self,
        end_page_position: u64,
    ) -> Option<BTreeMap<ChunkKey, Vec<BlockMove>>> {
        let ranges = self.journal.device_blocks_of_page_positions(
            self.journal.oldest_used_page_position,
            end_page_position,
        );
        let live = ranges.iter().flat_map(|r| self.index.chunk_by_journal_block.range(r.clone()));
        let keys: BTreeSet<ChunkKey> =
            live.take(BLOCKS_MOVED_PER_STEP_MAX as usize).map(|(_, key)| *key).collect();
        if keys.is_empty() {
            return None;
        }
        let window: Vec<BlockRun> = {
            let mut w: Vec<BlockRun> = ranges
                .iter()
                .map(|r| BlockRun { first_block: r.start, block_count: r.end - r.start })
                .collect();
            sort_and_merge_runs(&mut w);
            w
        };
        let mut out = BTreeMap::new();
        let mut left = BLOCKS_MOVED_PER_STEP_MAX;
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
                    // This extent is one that is kept for a running flush. It may share device
                    // blocks with extents that were visited before. Skip the blocks that are
                    // already in `sources`, so that no block is copied twice.
                    known.clone_from(&sources);
                    sort_and_merge_runs(&mut known);
                }
                let outside = subtract_runs(&[e.device_run()], &window);
                for r in subtract_runs(&[e.device_run()], &outside) {
                    sources.extend(subtract_runs(&[r], &known));
                }
            }
            let n = crate::extent::total_blocks(&sources).min(left);
            if n == 0 {
                continue;
            }
            let Some(targets) = self.alloc.alloc(n) else {
                // Only a bug can make this allocation fail. Even a full device has the space,
                // because `available_blocks` reserves a data block for each live block of file data
                // in the journal.
                debug_assert!(false, "relocation found no space");
                break;
            };
            left -= n;
            out.insert(key, block_moves_between_runs(&sources, &targets));
        }
        Some(out)
    }

    fn begin_writing_checkpoint_index(
        &mut self,
        relocated_journal_end_page: u64,
    ) -> CheckpointStep {
        if self.index.usage.checkpoint_encoded_bytes > self.index_bytes_max() {
            // The index doesn't fit into the device region reserved for a checkpoint. The reason is
            // that each running flush to S3 adds to the index a copy of the extent lists that it
            // uploads. Wait until flushes finish. Meanwhile writers wait for journal space.
            let step = JournalDataRelocationState::Next;
            self.checkpoint = CheckpointState::Relocating {
                until: relocated_journal_end_page,
                step,
                then_save: true,
            };
            return CheckpointStep::Wait;
        }
        let number = self.checkpoint_number + 1;
        self.index.begin_checkpoint_encoding(number, self.identity.store_id);
        let replay = self.journal.applied_position;
        self.write_next_index_pages(CheckpointWriteProgress {
            relocated_journal_data_end_page: relocated_journal_end_page,
            replay_start_position: replay,
            checkpoint_number: number,
            feature_bits: self.wanted_feature_bits,
            written_bytes: 0,
            in_flight_write_id: None,
        })
    }

    fn write_next_index_pages(&mut self, mut saving: CheckpointWriteProgress) -> CheckpointStep {
        if saving.in_flight_write_id.is_some() {
            self.checkpoint = CheckpointState::Saving(saving);
            return CheckpointStep::Wait;
        }
        let Some(bytes) = self.index.encode_next_checkpoint_pages() else {
            self.index.checkpoint_encoder = None;
            self.checkpoint = CheckpointState::Syncing { saving, in_flight: None };
            return self.next_checkpoint_step();
        };
        let token = self.next_checkpoint_io_id();
        let start =
            self.geometry.checkpoint_area_byte_offset((saving.checkpoint_number % 2) as usize);
        let offset = start + saving.written_bytes;
        saving.written_bytes += bytes.len() as u64;
        assert!(
            saving.written_bytes <= self.geometry.checkpoint_area_bytes,
            "the index is bounded by its area"
        );
        saving.in_flight_write_id = Some(token);
        self.checkpoint = CheckpointState::Saving(saving);
        CheckpointStep::Write { token, offset, bytes }
    }

    fn superblock_for_checkpoint(&self, saving: &CheckpointWriteProgress) -> Superblock {
        Superblock {
            geometry: self.geometry,
            store_identity: self.identity(),
            checkpoint_number: saving.checkpoint_number,
            checkpoint_bytes: saving.written_bytes,
            replay_start_page: (saving.replay_start_position.unwrapped_page_position
                % u64::from(self.journal.capacity_pages)) as u32,
            data_pages_before_replay_start: (saving.replay_start_position.unwrapped_page_position
                - saving.relocated_journal_data_end_page)
                as u32,
            first_batch_sequence_to_replay: saving.replay_start_position.next_batch_sequence,
            previous_batch_header_crc: saving.replay_start_position.previous_header_crc,
            feature_bits: saving.feature_bits,
        }
    }

    /// Reports that the I/O of the checkpoint step with `token` has completed.
    pub fn complete_checkpoint_io(
        &mut self,
        token: CheckpointIoId,
    ) -> Result<(), UnexpectedCompletionError> {
        let unknown = Err(UnexpectedCompletionError::Checkpoint(token));
        match std::mem::replace(&mut self.checkpoint, CheckpointState::Idle) {
            CheckpointState::Relocating {
                until,
                step: JournalDataRelocationState::Copying { token: t, moves },
                then_save,
            } if t == token => {
                let mut last = self.last_durable_record_ticket;
                for ((inode, chunk), moves) in moves {
                    for moves in moves.chunks(BLOCK_MOVES_PER_RECORD_MAX) {
                        let record =
                            JournalRecord::Relocate { inode, chunk, moves: moves.to_vec() };
                        last = self.journal.append(record, Vec::new(), true, false);
                    }
                }
                let step = JournalDataRelocationState::Recorded(last);
                self.checkpoint = CheckpointState::Relocating { until, step, then_save };
            }
            CheckpointState::Saving(mut saving) if saving.in_flight_write_id == Some(token) => {
                saving.in_flight_write_id = None;
                self.checkpoint = CheckpointState::Saving(saving);
            }
            CheckpointState::Syncing { saving, in_flight } if in_flight == Some(token) => {
                self.checkpoint = CheckpointState::Superblocks { saving, copy: 0, in_flight: None };
            }
            CheckpointState::Superblocks { saving, copy, in_flight }
                if in_flight == Some(token) =>
            {
                if copy + 1 < self.geometry.superblock_offsets().len() {
                    self.checkpoint =
                        CheckpointState::Superblocks { saving, copy: copy + 1, in_flight: None };
                } else {
                    self.checkpoint_number = saving.checkpoint_number;
                    self.feature_bits = saving.feature_bits;
                    self.completed_checkpoint_count += 1;
                    // Free the old part of the journal only after the running reads have ended,
                    // because they may still read file data from it.
                    self.frees_waiting_for_older_reads.push_back((
                        self.next_operation_id,
                        DeferredFreeSpace::JournalTo(saving.relocated_journal_data_end_page),
                    ));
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
fn block_moves_between_runs(sources: &[BlockRun], targets: &[BlockRun]) -> Vec<BlockMove> {
    let mut out = Vec::new();
    let mut sources = sources.iter().copied();
    let mut source = sources.next();
    for target in targets {
        let (mut target_block, mut need) = (target.first_block, target.block_count);
        while need > 0 {
            let Some(s) = source.as_mut() else { return out };
            let n = need.min(s.block_count);
            out.push(BlockMove { source_block: s.first_block, target_block, block_count: n });
            (target_block, need) = (target_block + n, need - n);
            (s.first_block, s.block_count) = (s.first_block + n, s.block_count - n);
            if s.block_count == 0 {
                source = sources.next();
            }
        }
    }
    out
}
