//! Caches frequently read key-value pairs (rows) of the state machine's redb table on disk:
//! counters, the cluster map, sessions, directories, and the absence of names.
//!
//! Each read from redb descends a B-tree, and each file creation reads the same dozen rows. A row
//! is cached only on its second read, so reading many files once doesn't push out the rows that
//! every command needs. The cache is dropped whenever changes are written to the table.

use ebb_dataplane_protocol::hash::RandomlySeededHashMap;
use ebb_rpc::Mutex;
use std::hash::BuildHasher;

/// Maximum size in bytes of the row cache. A full cache is cleared.
const ROW_CACHE_BYTES_MAX: usize = 4 << 20;
/// The number of slots for fingerprints of recently missed keys. The cache admits a row only on its
/// second miss, so that rows which are read just once don't fill it.
const RECENT_KEY_HASH_SLOT_COUNT: usize = 1 << 13;
/// The approximate memory overhead in bytes of one cached row, besides its key and value.
const ROW_OVERHEAD_BYTES: usize = 96;

struct RowCacheState {
    /// The cached rows by key. A value of `None` records that the table has no such row.
    rows: RandomlySeededHashMap<Box<[u8]>, Option<Box<[u8]>>>,
    used_bytes: usize,
    /// Fingerprints of the keys that recently missed the cache, one per hash slot. A key that finds
    /// its own fingerprint here is being read for the second time, and is admitted to the cache.
    recently_missed_key_hashes: Vec<u32>,
}

/// A cache of frequently read key-value pairs, in front of the redb table that stores the Raft
/// state machine on disk.
pub(super) struct RowCache(Mutex<RowCacheState>);

impl Default for RowCache {
    fn default() -> Self {
        Self(Mutex::new(RowCacheState {
            rows: RandomlySeededHashMap::default(),
            used_bytes: 0,
            recently_missed_key_hashes: vec![0; RECENT_KEY_HASH_SLOT_COUNT],
        }))
    }
}

impl RowCacheState {
    /// Records a cache miss for `key`. Returns whether the same key has missed recently, in which
    /// case its row is worth caching. Keys are remembered only by a hash, so the answer is
    /// approximate.
    fn record_miss_and_should_admit(&mut self, key: &[u8]) -> bool {
        let hash = self.rows.hasher().hash_one(key);
        let (place, fingerprint) =
            ((hash as usize) % RECENT_KEY_HASH_SLOT_COUNT, (hash >> 32) as u32 | 1);
        std::mem::replace(&mut self.recently_missed_key_hashes[place], fingerprint) == fingerprint
    }

    fn insert_row(&mut self, key: &[u8], value: Option<&[u8]>) {
        let bytes = ROW_OVERHEAD_BYTES + key.len() + value.map_or(0, <[u8]>::len);
        if self.used_bytes + bytes > ROW_CACHE_BYTES_MAX {
            self.rows.clear();
            self.used_bytes = 0;
        }
        if bytes <= ROW_CACHE_BYTES_MAX
            && self.rows.insert(key.into(), value.map(Into::into)).is_none()
        {
            self.used_bytes += bytes;
        }
    }
}

impl RowCache {
    /// Returns the value of `key`, or `None` if the key doesn't exist. On a cache miss, calls
    /// `read` to get the value from disk.
    pub(super) fn get<E>(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Vec<u8>>, E>,
    ) -> Result<Option<Vec<u8>>, E> {
        let second = {
            let mut inner = self.0.lock();
            if let Some(row) = inner.rows.get(key) {
                return Ok(row.as_deref().map(<[u8]>::to_vec));
            }
            inner.record_miss_and_should_admit(key)
        };
        let found = read()?;
        if second {
            self.0.lock().insert_row(key, found.as_deref());
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn a_row_is_looked_up_twice_and_a_scan_of_many_pushes_nothing_out() {
        let rows = RowCache::default();
        let reads = Cell::new(0);
        let get = |key: &[u8], value: Option<&[u8]>| {
            let read = || {
                reads.set(reads.get() + 1);
                Ok::<_, ()>(value.map(<[u8]>::to_vec))
            };
            assert_eq!(rows.get(key, read).expect("found").as_deref(), value);
        };
        for _ in 0..5 {
            get(b"hot", Some(b"value"));
            get(b"absent", None);
        }
        assert_eq!(reads.get(), 4);
        for n in 0..100_000u32 {
            get(&n.to_be_bytes(), Some(&[7; 400]));
        }
        let before = reads.get();
        get(b"hot", Some(b"value"));
        get(b"absent", None);
        assert_eq!(reads.get(), before);
    }

    #[test]
    fn the_cache_is_bounded_and_a_failed_read_is_not_cached() {
        let rows = RowCache::default();
        for n in 0..40_000u32 {
            for _ in 0..2 {
                let found: Result<_, ()> = rows.get(&n.to_be_bytes(), || Ok(Some(vec![1; 1000])));
                assert_eq!(found, Ok(Some(vec![1; 1000])));
            }
        }
        let inner = rows.0.lock();
        assert!(
            inner.used_bytes <= ROW_CACHE_BYTES_MAX
                && inner.rows.len() * 1000 <= ROW_CACHE_BYTES_MAX
        );
        assert!(inner.rows.len() > 1000);
        drop(inner);
        for _ in 0..3 {
            assert_eq!(rows.get(b"broken", || Err("disk")), Err("disk"));
        }
        assert_eq!(rows.get(b"broken", || Ok::<_, ()>(None)), Ok(None));
    }
}
