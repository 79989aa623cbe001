//! A cache of journal batches. They stay in memory until their in-journal data has been relocated
//! to data blocks.
//!
//! A small write is journaled together with its bytes, and a checkpoint moves these to their blocks
//! later. Reading them from the device would cost one read per write, and other clients' writes
//! would wait for these reads. So batches stay in memory up to a limit. The oldest are kept,
//! because they are moved first; the others are read from the device.

use ebb_store::AlignedBuf;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Limit of the cached batches of a core.
const BATCH_CACHE_BYTES_MAX: usize = 32 << 20;
/// A relocation should start when the cache has this many bytes.
const MOVE_AT_BYTES: usize = BATCH_CACHE_BYTES_MAX / 2;

/// Batches by their device offset.
#[derive(Debug, Default)]
pub(crate) struct BatchCache {
    /// Batches that are not being relocated yet.
    fresh: BTreeMap<u64, Arc<AlignedBuf>>,
    /// Batches that the running relocation covers.
    moving: BTreeMap<u64, Arc<AlignedBuf>>,
    bytes: usize,
}

impl BatchCache {
    /// Keeps a durable batch, if there is room.
    pub(crate) fn keep(&mut self, offset: u64, bytes: Arc<AlignedBuf>) {
        // The journal is a ring: this batch overwrites older ones on the device.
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

    /// Whether the cache is full enough to start a relocation.
    pub(crate) fn needs_relocation(&self) -> bool {
        self.moving.is_empty() && self.bytes >= MOVE_AT_BYTES
    }

    /// Notes that a relocation begins. It covers all batches that are durable now.
    pub(crate) fn relocation_began(&mut self) {
        self.moving.append(&mut self.fresh);
    }

    /// Drops the batches of the relocation that has ended.
    pub(crate) fn relocation_ended(&mut self) {
        let gone: usize = self.moving.values().map(|b| b.len()).sum();
        self.moving.clear();
        self.bytes -= gone;
    }

    /// The bytes at a device offset, if all of them are kept.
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
        let mut cache = BatchCache::default();
        for i in 0..10u64 {
            cache.keep(i * 8192, batch(i as u8, 2));
        }
        cache.relocation_began();
        cache.keep(80 * 1024, batch(77, 1));
        assert_eq!(cache.get(3 * 8192 + 4096, 4096).map(|b| b[0]), Some(3));
        assert_eq!(cache.get(3 * 8192 + 4096, 8192), None, "the batch is shorter");
        // Overwrites the second half of one batch, a whole one, and the first half of a third.
        cache.keep(4096, batch(99, 4));
        assert_eq!(cache.get(0, 4096), None);
        assert_eq!(cache.get(8192, 8192).map(|b| b[0]), Some(99));
        assert_eq!(cache.get(16384 + 4096, 4096), None);
        assert_eq!(cache.get(3 * 8192, 4096).map(|b| b[0]), Some(3));
        cache.relocation_ended();
        assert_eq!(cache.get(3 * 8192, 4096), None, "the pass moved it");
        assert_eq!(cache.get(80 * 1024, 4096).map(|b| b[0]), Some(77), "it came later");
        assert_eq!(cache.bytes, 5 * 4096);
    }

    #[test]
    fn the_oldest_are_kept_up_to_the_limit() {
        let mut cache = BatchCache::default();
        let size = 1 << 20;
        for i in 0..64u64 {
            cache.keep(i * size, batch(i as u8, size as usize / 4096));
            assert!(cache.bytes <= BATCH_CACHE_BYTES_MAX);
            assert_eq!(cache.needs_relocation(), cache.bytes >= MOVE_AT_BYTES);
        }
        assert!(cache.get(0, 4096).is_some() && cache.get(63 * size, 4096).is_none());
        cache.relocation_began();
        assert!(!cache.needs_relocation(), "a pass runs");
        cache.relocation_ended();
        assert_eq!(cache.bytes, 0);
    }
}
