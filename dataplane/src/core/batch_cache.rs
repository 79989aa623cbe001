//! A cache of journal batches. A batch stays in memory until the file data in it has been moved to
//! data blocks.
//!
//! A small write is journaled together with its bytes, and a checkpoint later moves these bytes to
//! data blocks. Reading them back from the device would cost one read per write, and other clients'
//! writes would wait for these reads. So journal batches stay in memory up to a limit. The oldest
//! are kept, because their data is moved first; the others are read from the device.

use ebb_store::AlignedBuf;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of bytes of journal batches that one core keeps in memory.
const BATCH_CACHE_BYTES_MAX: usize = 32 << 20;
/// When the cached journal batches reach this many bytes, the core starts moving their file data
/// from the journal to data blocks.
const MOVE_AT_BYTES: usize = BATCH_CACHE_BYTES_MAX / 2;

/// Recently written journal batches, kept in memory and indexed by their device offset.
#[derive(Debug, Default)]
pub(crate) struct BatchCache {
    /// Journal batches whose file data is not being moved to data blocks yet, by device offset.
    fresh: BTreeMap<u64, Arc<AlignedBuf>>,
    /// Journal batches whose file data is being moved to data blocks now, by device offset.
    moving: BTreeMap<u64, Arc<AlignedBuf>>,
    bytes: usize,
}

impl BatchCache {
    /// Adds a durable journal batch to the cache, unless that would exceed the cache's size limit.
    pub(crate) fn keep(&mut self, offset: u64, bytes: Arc<AlignedBuf>) {
        // The journal is circular, so this batch has overwritten older batches on the device. Drop
        // their stale copies from the cache.
        let end = offset + bytes.len() as u64;
        for map in [&mut self.fresh, &mut self.moving] {
            while let Some((at, old)) = map.range(..end).next_back()
                && at + old.len() as u64 > offset
            {
                let at = *at;
                let old = map.remove(&at);
                self.bytes -= old.map_or(0, |b| b.len());
            }
        }
        if self.bytes + bytes.len() <= BATCH_CACHE_BYTES_MAX {
            self.bytes += bytes.len();
            self.fresh.insert(offset, bytes);
        }
    }

    /// Whether the cache is full enough that file data should now be moved from the journal to data
    /// blocks.
    pub(crate) fn needs_relocation(&self) -> bool {
        self.moving.is_empty() && self.bytes >= MOVE_AT_BYTES
    }

    /// Records that file data starts moving from the journal to data blocks. The relocation covers
    /// all batches that are cached now.
    pub(crate) fn relocation_began(&mut self) {
        self.moving.append(&mut self.fresh);
    }

    /// Drops the cached journal batches whose file data has now been moved to data blocks.
    pub(crate) fn relocation_ended(&mut self) {
        let gone: usize = self.moving.values().map(|b| b.len()).sum();
        self.moving.clear();
        self.bytes -= gone;
    }

    /// Returns `len` journal bytes at device offset `offset`, if one cached batch contains all of
    /// them.
    pub(crate) fn get(&self, offset: u64, len: usize) -> Option<&[u8]> {
        [&self.moving, &self.fresh].into_iter().find_map(|map| {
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
        let mut kept = BatchCache::default();
        for i in 0..10u64 {
            kept.keep(i * 8192, batch(i as u8, 2));
        }
        kept.relocation_began();
        kept.keep(80 * 1024, batch(77, 1));
        assert_eq!(kept.get(3 * 8192 + 4096, 4096).map(|b| b[0]), Some(3));
        assert_eq!(kept.get(3 * 8192 + 4096, 8192), None, "the batch is shorter");
        // Overwrites the second half of one batch, a whole one, and the first half of a third.
        kept.keep(4096, batch(99, 4));
        assert_eq!(kept.get(0, 4096), None);
        assert_eq!(kept.get(8192, 8192).map(|b| b[0]), Some(99));
        assert_eq!(kept.get(16384 + 4096, 4096), None);
        assert_eq!(kept.get(3 * 8192, 4096).map(|b| b[0]), Some(3));
        kept.relocation_ended();
        assert_eq!(kept.get(3 * 8192, 4096), None, "the pass moved it");
        assert_eq!(kept.get(80 * 1024, 4096).map(|b| b[0]), Some(77), "it came later");
        assert_eq!(kept.bytes, 5 * 4096);
    }

    #[test]
    fn the_oldest_are_kept_up_to_the_limit() {
        let mut kept = BatchCache::default();
        let size = 1 << 20;
        for i in 0..64u64 {
            kept.keep(i * size, batch(i as u8, size as usize / 4096));
            assert!(kept.bytes <= BATCH_CACHE_BYTES_MAX);
            assert_eq!(kept.needs_relocation(), kept.bytes >= MOVE_AT_BYTES);
        }
        assert!(kept.get(0, 4096).is_some() && kept.get(63 * size, 4096).is_none());
        kept.relocation_began();
        assert!(!kept.needs_relocation(), "a pass runs");
        kept.relocation_ended();
        assert_eq!(kept.bytes, 0);
    }
}
