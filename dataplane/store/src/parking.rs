//! Keeps the clean data of a placement group whose writes this core may miss (R284).
//!
//! A finished flush *relabels* clean data: the blocks of the old content that nobody has
//! overwritten become blocks of the new content. That is right only if the store has seen each
//! write. So the store *parks* a group's clean extents when the core leaves the group, and when a
//! backfill begins. A parked extent keeps its content id until it is dropped. It serves reads of
//! that content (R34): those of the group's new primary, and this core's own if the group returns.
//!
//! Parked data is clean data in all other respects: it survives a restart, and is evicted when its
//! space is needed (I11). The data of groups that the core has left is evicted first.

use crate::cache::{ChunkEvictionStateLookup, EvictionQueueKind};
use crate::control::CHUNKS_EVICTED_PER_CALL_MAX;
use crate::error::ControlOperationError;
use crate::index::{ChunkKey, StoreIndex};
use crate::record::JournalRecord;
use crate::store::Store;
use crate::superblock::FEATURE_PARKING;
use crate::types::{BLOCK_SIZE, FileScopeInPg, JournalTicket};
use ebb_dataplane_protocol::PgId;

impl Store {
    /// Lets the store park data. Parking begins once a checkpoint, which is now due, has set the
    /// feature bit in each superblock (V7).
    pub fn allow_parking(&mut self) {
        self.wanted_feature_bits |= FEATURE_PARKING;
    }

    /// Parks a placement group's clean data, and cancels its cache fills in flight. Returns `None`,
    /// and changes nothing, if the group has no clean data, or if the store can't park yet.
    pub fn park_clean_data(
        &mut self,
        pg: PgId,
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        let entry = self.index.pgs.get(usize::from(pg.0));
        if self.feature_bits & FEATURE_PARKING == 0
            || entry.is_none_or(|e| e.clean_block_count == 0)
        {
            return Ok(None);
        }
        let ticket = self.append_control_record(JournalRecord::Park { pg })?;
        self.cancel_cache_fills_of_pg(pg);
        Ok(Some(ticket))
    }

    /// Whether an inode has clean data in a placement group, and no unflushed write, running flush
    /// or change in flight.
    pub fn has_only_clean_data(&self, scope: FileScopeInPg) -> bool {
        let entry = self.index.entries_by_inode_and_pg.get(&scope);
        let (Some(entry), Some(pg)) = (entry, self.index.pgs.get(usize::from(scope.pg.0))) else {
            return false;
        };
        entry.chunk_count > 0
            && entry.unflushed_write_generations.is_none()
            && !pg.dirty_chunk_count_by_inode.contains_key(&scope.inode)
            && !pg.pinned_chunk_count_by_inode.contains_key(&scope.inode)
            && self.has_no_pending_inode_changes(scope)
    }

    /// Says whether the core is a member of a placement group. If not, the group's clean data is
    /// evicted first, and left out of the usage scan. This is not journaled: a newly opened store
    /// takes the core for a member of each group.
    pub fn set_pg_membership(&mut self, pg: PgId, is_member: bool) {
        if let Some(entry) = self.index.pgs.get_mut(usize::from(pg.0))
            && entry.has_core_left == is_member
        {
            entry.has_core_left = !is_member;
            self.index.victims_of_left_pgs.clear();
        }
    }

    /// Returns the clean bytes that the store has of each placement group, parked ones included.
    pub fn clean_bytes_by_pg(&self) -> impl Iterator<Item = (PgId, u64)> {
        let entries = self.index.pgs.iter().enumerate();
        entries.map(|(pg, entry)| (PgId(pg as u16), entry.clean_block_count * BLOCK_SIZE as u64))
    }

    /// Returns the clean bytes of the placement groups that the core has left.
    pub fn clean_bytes_of_left_pgs(&self) -> u64 {
        let left = self.index.pgs.iter().filter(|entry| entry.has_core_left);
        left.map(|entry| entry.clean_block_count * BLOCK_SIZE as u64).sum()
    }
}

impl StoreIndex {
    /// Lists enough chunks of left groups for one eviction, if there are as many. It lists whole
    /// groups, so that most evictions needn't search the index.
    pub(crate) fn list_victims_of_left_pgs(&mut self) {
        if self.victims_of_left_pgs.len() >= CHUNKS_EVICTED_PER_CALL_MAX {
            return;
        }
        let mut victims = Vec::new();
        for (pg, entry) in self.pgs.iter().enumerate() {
            if victims.len() >= CHUNKS_EVICTED_PER_CALL_MAX {
                break;
            }
            if entry.has_core_left && entry.clean_block_count > 0 {
                victims.extend(self.chunk_keys_of_pg(PgId(pg as u16)));
            }
        }
        self.victims_of_left_pgs = victims;
    }

    /// Picks a listed chunk to evict, and returns what `EvictionPolicy::pop_victim` would. The
    /// policy doesn't remember this eviction, because a larger cache would have been of no use.
    pub(crate) fn pop_victim_of_left_pg(&mut self) -> Option<(ChunkKey, u32, EvictionQueueKind)> {
        while let Some(key) = self.victims_of_left_pgs.pop() {
            // A chunk that is in no queue is being evicted already.
            if let Some((state, blocks @ 1..)) = self.chunks.state_and_clean_block_count(&key)
                && state.current_queue != EvictionQueueKind::NotQueued
            {
                return Some((key, blocks, self.eviction_policy.take_out_of_queue(state, blocks)));
            }
        }
        None
    }
}
