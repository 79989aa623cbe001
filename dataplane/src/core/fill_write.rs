//! Writes the fetched bytes of a cache fill to the device, and journals them as clean.
//!
//! The bytes stay in memory until that journal record is durable, because the index doesn't show
//! them before. Only a shortage of buffers releases them earlier.

use super::fill::CacheFillState;
use super::parts::CacheFiller;
use super::pending::{CacheFillTaskId, DurabilityWaiter, PendingIo};
use super::{Buffer, BufferWaiter, FetchPurpose};
use ebb_store::{BLOCK_SIZE, CacheFillOp, WriteError};
use std::sync::Arc;

impl<B: Buffer> CacheFiller<'_, B> {
    /// Writes the blocks that `fill_id` has fetched to the device, to cache them there. Does
    /// nothing if the fetched bytes are not in memory.
    pub(super) fn write_cache_fill_to_device(&mut self, fill_id: CacheFillTaskId) {
        if !self.try_write_cache_fill(fill_id) {
            self.buffer_waiters_with_start_ms.push_back((BufferWaiter::Fill(fill_id), self.now_ms));
        }
    }

    /// Returns `false` if the blocks must wait for an eviction, or for space in the journal.
    pub(super) fn try_write_cache_fill(&mut self, fill_id: CacheFillTaskId) -> bool {
        let Some(fill) = self.cache_fills.tasks.get(&fill_id) else { return true };
        let CacheFillState::InMemory { buf, .. } = &fill.state else { return true };
        let buf = Arc::clone(buf);
        let (inode, chunk, content_id) = fill.key;
        // Don't cache the fetched bytes if the file's clean content has a newer version (content
        // id) by now, or if the file was deleted. The waiting requests are still served.
        let current =
            self.grant_cache.file_layout(inode).is_none_or(|v| v.content_id == content_id)
                && self.store.newest_content_id_of_inode(inode) <= content_id;
        if !current || self.recently_dropped_inodes.peek(&inode).is_some() {
            self.end_cache_fill(fill_id);
            return true;
        }
        let Some(fill) = self.cache_fills.tasks.get_mut(&fill_id) else { return true };
        let op = CacheFillOp {
            inode,
            chunk,
            first_block_in_chunk: fill.blocks_in_chunk.start,
            block_count: fill.blocks_in_chunk.len() as u32,
            content_id,
            last_block_valid_bytes: fill.bytes_to_fetch
                - (fill.blocks_in_chunk.len() as u32 - 1) * BLOCK_SIZE as u32,
        };
        match self.store.begin_cache_fill(&op) {
            Ok(plan) => {
                fill.id_in_store = Some(plan.id);
                fill.device_writes_in_flight = plan.device_writes.len();
                for write in &plan.device_writes {
                    self.io.write_device(PendingIo::FillData(fill_id), &buf, write);
                }
                if plan.device_writes.is_empty() {
                    self.commit_cache_fill(fill_id);
                }
            }
            Err(WriteError::NoSpace { needed, evictable }) => {
                if evictable > 0 && self.space_reclaim.start_eviction(needed, self.store, self.io) {
                    return false;
                }
                self.end_uncached_fill(fill_id);
            }
            Err(WriteError::Wait(_)) => return false,
            Err(e) => {
                tracing::debug!(%inode, %chunk, error = %e, "fill not cached");
                self.end_uncached_fill(fill_id);
            }
        }
        true
    }

    pub(super) fn end_uncached_fill(&mut self, fill_id: CacheFillTaskId) {
        self.cache_fills.readahead.pause(self.now_ms);
        self.end_cache_fill(fill_id);
    }

    pub(crate) fn on_cache_fill_written(&mut self, fill_id: CacheFillTaskId) {
        let Some(fill) = self.cache_fills.tasks.get_mut(&fill_id) else { return };
        fill.device_writes_in_flight -= 1;
        if fill.device_writes_in_flight == 0 {
            self.commit_cache_fill(fill_id);
        }
    }

    fn commit_cache_fill(&mut self, fill_id: CacheFillTaskId) {
        let Some(fill) = self.cache_fills.tasks.get_mut(&fill_id) else { return };
        let (Some(id_in_store), CacheFillState::InMemory { crcs, .. }) =
            (fill.id_in_store.take(), &fill.state)
        else {
            return;
        };
        match self.store.commit_cache_fill(id_in_store, crcs) {
            Ok(ticket) => {
                self.cache_fills.awaiting_journal.push_back(fill_id);
                self.io.wait_until_durable(ticket, DurabilityWaiter::Fill(fill_id));
            }
            Err(e) => {
                tracing::debug!(error = %e, "fill not cached");
                self.end_cache_fill(fill_id);
            }
        }
    }

    pub(crate) fn on_cache_fill_durable(&mut self, fill_id: CacheFillTaskId) {
        // The journal record for the fetched blocks is durable, so the store's index now lists
        // them. Remove this fetch from the queue of fetches that wait for the journal. It is near
        // the front, because journal records become durable in order.
        self.cache_fills.awaiting_journal.retain(|other| *other != fill_id);
        if let Some(fill) = self.cache_fills.tasks.get(&fill_id)
            && fill.is_unrequested
        {
            let (blocks, is_prefetched) =
                (fill.blocks_in_chunk.clone(), fill.purpose() == FetchPurpose::Prefetch);
            self.store.mark_blocks_unread(fill.key.0, fill.key.1, blocks, is_prefetched);
        }
        self.end_cache_fill(fill_id);
    }
}
