//! An in-memory cache of journal batches (groups of journal records that were written to the device
//! together).
//!
//! A small write is journaled together with its bytes, and a checkpoint later moves these bytes to
//! data blocks. Reading the bytes back from the device would cost one read per write, and other
//! clients' writes would wait for these reads. So a cached batch stays in memory until its bytes
//! have been moved.
//!
//! The cache has a size limit. When it is full, it keeps the oldest batches, because their data is
//! moved first. Newer batches are then not cached, and are read back from the device.

use ebb_store::AlignedBuf;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of bytes of journal batches that one core keeps in memory.
const JOURNAL_BATCH_CACHE_BYTES_MAX: usize = 32 << 20;
/// When the journal batches kept in memory reach this many bytes, the core starts moving the data
/// of small writes from the journal to data blocks. After the move, these batches can be dropped
/// from memory.
const DATA_RELOCATION_THRESHOLD_BYTES: usize = JOURNAL_BATCH_CACHE_BYTES_MAX / 2;

/// Recently written journal batches, kept in memory and indexed by their device offset.
#[derive(Debug, Default)]
pub(crate) struct JournalBatchCache {
    /// Cached journal batches whose file data still waits for its move to data blocks, by device
    /// offset.
    unrelocated_batches_by_offset: BTreeMap<u64, Arc<AlignedBuf>>,
    /// Journal batches whose file data is being moved to data blocks now, by device offset.
    relocating_batches_by_offset: BTreeMap<u64, Arc<AlignedBuf>>,
    cached_bytes: usize,
}

impl JournalBatchCache {
    /// Keeps a durable journal batch in memory, so that its file data can later be moved to data
    /// blocks without a device read. Doesn't keep the batch if that would exceed
    /// `JOURNAL_BATCH_CACHE_BYTES_MAX`.
    pub(crate) fn insert_batch(&mut self, offset: u64, bytes: Arc<AlignedBuf>) {
        // The journal is circular, so this batch has overwritten older batches on the device. Drop
        // their stale copies from the cache.
        let end = offset + bytes.len() as u64;
        for map in [&mut self.unrelocated_batches_by_offset, &mut self.relocating_batches_by_offset]
        {
            while let Some((at, old)) = map.range(..end).next_back()
                && at + old.len() as u64 > offset
            {
                let at = *at;
                let old = map.remove(&at);
                self.cached_bytes -= old.map_or(0, |b| b.len());
            }
        }
        if self.cached_bytes + bytes.len() <= JOURNAL_BATCH_CACHE_BYTES_MAX {
            self.cached_bytes += bytes.len();
            self.unrelocated_batches_by_offset.insert(offset, bytes);
        }
    }

    /// Whether this cache is so full that file data should now be moved from the journal to data
    /// blocks. The move lets the cache drop its journal batches. True if the cache is at least half
    /// full, and no move is running.
    pub(crate) fn needs_journal_data_relocation(&self) -> bool {
        self.relocating_batches_by_offset.is_empty()
            && self.cached_bytes >= DATA_RELOCATION_THRESHOLD_BYTES
    }

    /// Records that file data starts moving from the journal to data blocks. The move covers all
    /// journal batches (groups of records) that are cached now. They aren't needed after the move,
    /// so `end_journal_data_relocation` drops them.
    pub(crate) fn begin_journal_data_relocation(&mut self) {
        self.relocating_batches_by_offset.append(&mut self.unrelocated_batches_by_offset);
    }

    /// Drops the cached journal batches whose file data has now been moved to data blocks.
    pub(crate) fn end_journal_data_relocation(&mut self) {
        let gone: usize = self.relocating_batches_by_offset.values().map(|b| b.len()).sum();
        self.relocating_batches_by_offset.clear();
        self.cached_bytes -= gone;
    }

    /// Returns the `len` journal bytes at device offset `offset` from memory. Returns `None` unless
    /// they all lie within one of the journal batches that are kept in memory.
    pub(crate) fn bytes_at(&self, offset: u64, len: usize) -> Option<&[u8]> {
        [&self.relocating_batches_by_offset, &self.unrelocated_batches_by_offset]
            .into_iter()
            .find_map(|map| {
                let (at, batch) = map.range(..=offset).next_back()?;
                let from = (offset - at) as usize;
                batch.get(from..from + len)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(fill: u8, blocks: usize) -> Arc<AlignedBuf> {
        let mut b = AlignedBuf::zeroed(blocks * 4096);
        b.fill(fill);
        Arc::new(b)
    }

    #[test]
    fn overwritten_batches_are_not_given_out() {
        let mut cache = JournalBatchCache::default();
        for i in 0..10u64 {
            cache.insert_batch(i * 8192, batch(i as u8, 2));
        }
        cache.begin_journal_data_relocation();
        cache.insert_batch(80 * 1024, batch(77, 1));
        assert_eq!(cache.bytes_at(3 * 8192 + 4096, 4096).map(|b| b[0]), Some(3));
        assert_eq!(cache.bytes_at(3 * 8192 + 4096, 8192), None, "the batch is shorter");
        // Overwrites the second half of one batch, a whole one, and the first half of a third.
        cache.insert_batch(4096, batch(99, 4));
        assert_eq!(cache.bytes_at(0, 4096), None);
        assert_eq!(cache.bytes_at(8192, 8192).map(|b| b[0]), Some(99));
        assert_eq!(cache.bytes_at(16384 + 4096, 4096), None);
        assert_eq!(cache.bytes_at(3 * 8192, 4096).map(|b| b[0]), Some(3));
        cache.end_journal_data_relocation();
        assert_eq!(cache.bytes_at(3 * 8192, 4096), None, "the pass moved it");
        assert_eq!(cache.bytes_at(80 * 1024, 4096).map(|b| b[0]), Some(77), "it came later");
        assert_eq!(cache.cached_bytes, 5 * 4096);
    }

    #[test]
    fn the_oldest_are_kept_up_to_the_limit() {
        let mut cache = JournalBatchCache::default();
        let size = 1 << 20;
        for i in 0..64u64 {
            cache.insert_batch(i * size, batch(i as u8, size as usize / 4096));
            assert!(cache.cached_bytes <= JOURNAL_BATCH_CACHE_BYTES_MAX);
            assert_eq!(
                cache.needs_journal_data_relocation(),
                cache.cached_bytes >= DATA_RELOCATION_THRESHOLD_BYTES
            );
        }
        assert!(cache.bytes_at(0, 4096).is_some() && cache.bytes_at(63 * size, 4096).is_none());
        cache.begin_journal_data_relocation();
        assert!(!cache.needs_journal_data_relocation(), "a pass runs");
        cache.end_journal_data_relocation();
        assert_eq!(cache.cached_bytes, 0);
    }
}
