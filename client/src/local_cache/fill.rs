//! Fills the local cache. A reader's blocks are stored in the background, and are skipped if they
//! find the queue, the client's memory or the cache full (I9). The fetch of a whole file skips
//! nothing: it waits for each store, and gets its error.

use super::claim::Claim;
use super::file::{BLOCK, aligned_copy};
use super::{CacheKey, LocalCache};
use bytes::Bytes;
use ebb_rpc::host::run_blocking;
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

/// Maximum memory of the blocks that wait to be stored.
const FILL_QUEUE_BYTES_MAX: u64 = 64 << 20;
/// How long a client that ends waits for its queue.
const FILL_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct FillQueue {
    waiting: VecDeque<Fill>,
    /// The memory of all fills, also of those that are being copied or stored.
    bytes: u64,
    has_thread: bool,
}

impl FillQueue {
    pub(super) fn pending_bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn is_less_than_half_full(&self) -> bool {
        self.bytes < FILL_QUEUE_BYTES_MAX / 2
    }
}

struct Fill {
    key: CacheKey,
    offset: u64,
    blocks: Bytes,
    _claim: Option<Claim>,
}

impl LocalCache {
    /// Stores whole blocks of an object, and returns when they are stored.
    pub(crate) async fn store_now(
        self: &Arc<Self>,
        key: CacheKey,
        offset: u64,
        blocks: Bytes,
        claim: Option<Claim>,
    ) -> io::Result<()> {
        // Otherwise the stores would poll for the directory's lock, and one could starve.
        let _turn = self.store_turn.lock().await;
        let (cache, length) = (Arc::clone(self), blocks.len() as u64);
        let store = move || {
            let fill = Fill { key, offset, blocks: aligned_copy(&blocks), _claim: claim };
            cache.store(&fill).inspect_err(|e| cache.pause(e))
        };
        run_blocking(store).await??;
        self.state.lock().stats.stored_bytes += length;
        Ok(())
    }

    /// Queues the object's blocks from `offset` on. Bytes beyond the object's end are ignored.
    pub(crate) fn fill(
        self: &Arc<Self>,
        key: CacheKey,
        offset: u64,
        blocks: &[u8],
        claim: Option<Claim>,
    ) {
        let end = offset + blocks.len() as u64;
        let end = if end >= key.size { key.size } else { end / BLOCK * BLOCK };
        if offset >= end || !offset.is_multiple_of(BLOCK) {
            return;
        }
        let length = end - offset;
        let memory = {
            let mut state = self.state.lock();
            // The alignment of the copy takes one more block.
            let has_room =
                !state.is_paused() && state.fills.bytes + length + BLOCK <= FILL_QUEUE_BYTES_MAX;
            let memory = self.buffer_memory.try_reserve((length + BLOCK) as usize);
            let Some(memory) = memory.filter(|_| has_room) else {
                state.stats.skipped_bytes += length;
                return;
            };
            state.fills.bytes += length + BLOCK;
            memory
        };
        let blocks = memory.attach_to(aligned_copy(&blocks[..length as usize]));
        let had_thread = {
            let fills = &mut self.state.lock().fills;
            fills.waiting.push_back(Fill { key, offset, blocks, _claim: claim });
            std::mem::replace(&mut fills.has_thread, true)
        };
        if !had_thread {
            let cache = Arc::clone(self);
            drop(run_blocking(move || cache.store_queued_fills()));
        }
    }

    /// Waits for a short time until the queue is stored, so that the next process finds it.
    pub(crate) async fn drain_fills(&self) {
        let drained = self.fills_drained.notified();
        if self.state.lock().fills.bytes > 0 {
            let _ = tokio::time::timeout(FILL_DRAIN_TIMEOUT, drained).await;
        }
    }

    fn next_fill(&self) -> Option<Fill> {
        let fills = &mut self.state.lock().fills;
        fills.has_thread = !fills.waiting.is_empty();
        fills.waiting.pop_front()
    }

    fn store_queued_fills(&self) {
        while let Some(fill) = self.next_fill() {
            let is_paused = self.state.lock().is_paused();
            let is_stored = !is_paused && self.store(&fill).inspect_err(|e| self.pause(e)).is_ok();
            let length = fill.blocks.len() as u64;
            drop(fill);
            let mut state = self.state.lock();
            state.fills.bytes -= length + BLOCK;
            match is_stored {
                true => state.stats.stored_bytes += length,
                false => state.stats.skipped_bytes += length,
            }
            if state.fills.bytes == 0 {
                self.fills_drained.notify_waiters();
            }
        }
    }

    fn store(&self, Fill { key, offset, blocks, .. }: &Fill) -> io::Result<()> {
        let store =
            || self.open_directory()?.lock()?.store(*key, *offset, blocks, self.config.size_bytes);
        match store() {
            Err(e) if e.kind() == ErrorKind::NotFound => {
                self.report(e.kind(), "the directory was removed, and is made again");
                self.state.lock().directory = None;
                store()
            }
            result => result,
        }
    }
}
