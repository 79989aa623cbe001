//! Assertions about the running store, for builds with debug assertions. None runs while a recovery
//! replays the journal, because a device may hold any record.

use crate::extent::ExtentDirtyState;
use crate::record::{JournalRecord, WriteRecord};
use crate::store::Store;
use crate::types::BLOCK_SIZE;

impl Store {
    /// Asserts what a record has done to the index, which had `dirty_blocks_before` blocks that
    /// were dirty or pinned.
    pub(crate) fn assert_effect_of_record(&self, record: &JournalRecord, dirty_blocks_before: u64) {
        use JournalRecord::*;
        match record {
            Write(write) => self.assert_write_is_readable(write),
            // Only these, too, may change the count of dirty or pinned blocks.
            Seal { .. } | FlushDone { .. } | FlushAborted { .. } | Layout { .. } => {}
            DropInode { .. } | Discard { .. } | CopyList(_) => {}
            _ => assert_eq!(
                self.index.usage.dirty_block_count, dirty_blocks_before,
                "principle 5: dirty or pinned blocks have changed by {record:?}"
            ),
        }
    }

    fn assert_write_is_readable(&self, write: &WriteRecord) {
        let extents = &self.index.chunks[&(write.inode, write.chunk)].extents;
        let places = write.device_runs.iter().flat_map(|run| run.first_block..run.end_block());
        let blocks = write.byte_offset_in_chunk / BLOCK_SIZE as u32..;
        for (block, (place, crc)) in blocks.zip(places.zip(&write.block_crcs)) {
            let found = extents.find(block).map(|extent| {
                let at = block - extent.first_block_in_chunk();
                (extent.dirty_state, extent.first_device_block + at, extent.crcs[at as usize])
            });
            let written = (ExtentDirtyState::Dirty(write.write_generation), place, *crc);
            assert_eq!(found, Some(written), "I1: the index lacks a durable write");
            let is_kept = match write.is_data_in_journal {
                true => self.index.chunk_by_journal_block.contains_key(&place),
                false => self.alloc.is_allocated(place),
            };
            assert!(is_kept, "I1: block {place} has a durable write, and may be reused");
        }
    }

    /// Asserts that the journal has no live file data before the page position `end`.
    pub(crate) fn assert_journal_is_unused_before(&self, end: u64) {
        let start = self.journal.oldest_used_page_position;
        for blocks in self.journal.device_blocks_of_page_positions(start, end) {
            let live = self.index.chunk_by_journal_block.range(blocks).next();
            assert_eq!(live, None, "I1: a page of the journal is freed with its file data");
        }
    }

    /// Asserts that work which has ended holds nothing: no lock, no reservation and no block.
    pub(crate) fn assert_ended_work_holds_nothing(&self) {
        if !self.journal.queued_records.is_empty() || self.journal.in_flight_batch.is_some() {
            return;
        }
        assert!(
            self.pending_inode_changes.is_empty()
                && self.pending_writes_by_file_scope.is_empty()
                && self.writes_awaiting_durability.is_empty()
                && self.evicting_block_count_by_ticket.is_empty(),
            "I9: a durable record still counts as pending"
        );
        if !self.writes_in_flight.is_empty() || !self.cache_fills_in_flight.is_empty() {
            return;
        }
        assert!(
            self.locked_blocks.is_empty()
                && self.request_sequences_in_flight.is_empty()
                && (self.reserved_journal_pages, self.blocks_reserved_for_relocation) == (0, 0),
            "I11: a write has ended, and keeps a lock or a reservation"
        );
        // A backfill and a relocation have blocks that the index doesn't know yet.
        if self.reserved_index_bytes > 0 || self.is_relocating_journal_data() {
            return;
        }
        let (dirty, clean) =
            (self.index.usage.dirty_block_count, self.index.usage.clean_block_count);
        let in_journal = self.index.chunk_by_journal_block.len() as u64;
        let held =
            u64::from(self.alloc.used_block_count()) + in_journal - self.deferred_free_block_count;
        // A pinned block may be clean, too.
        assert!(
            (dirty.max(clean)..=dirty + clean).contains(&held),
            "I11: {held} blocks are in use for {dirty} dirty and {clean} clean ones"
        );
    }
}
