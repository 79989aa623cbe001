//! The key-value store of the Raft state machine: recent changes are in memtables, on top of an
//! ordered redb table on disk.
//!
//! A change costs a map insert instead of a database transaction. From time to time `state.rs`
//! freezes the active memtable and writes it to disk in one transaction, while new changes go to a
//! fresh memtable. Reads look in the active memtable, then in the immutable one, then on disk. A
//! removed key is kept as a tombstone until the removal is on disk.

use super::changes::{FastComparableKey, Key, Memtable, MemtableEntryState};
use super::kv::DiskTable;
use super::rows::RowCache;
use super::skips::TombstoneRanges;
use redb::StorageError;
use std::collections::btree_set;
use std::sync::Arc;

/// A key of the state's key-value store, and its value.
pub(super) type KeyValuePair = (Vec<u8>, Vec<u8>);

/// The state's key-value store: two in-memory layers of changes over the table on disk. The fields
/// are ordered from newest to oldest.
#[derive(Default)]
pub(super) struct LayeredKvStore {
    active_memtable: Memtable,
    /// The bytes of all changes made to `active_memtable`, including those that were overwritten
    /// since. A replay of the Raft log after a crash would repeat all of them.
    bytes_written_since_freeze: usize,
    /// The older layer of changes, which is being written to the table on disk.
    immutable_memtable: Option<Arc<Memtable>>,
    /// The table on disk. `None` after the store is closed.
    on_disk_table: Option<DiskTableWithRowCache>,
    tombstone_ranges: TombstoneRanges,
}

/// The redb table on disk, with a cache of its frequently read rows.
struct DiskTableWithRowCache {
    disk_table: DiskTable,
    row_cache: RowCache,
}

impl DiskTableWithRowCache {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        self.row_cache.get(key, || Ok(self.disk_table.get(key)?.map(|v| v.value().to_vec())))
    }
}

/// An iterator over one memtable's changed keys in a key range, forwards or backwards.
struct MemtableCursor<'a> {
    /// The memtable, and an iterator over the keys that this cursor has yet to visit. `None` if
    /// there is no such memtable, which makes the cursor empty.
    memtable_and_remaining_keys: Option<(&'a Memtable, btree_set::Range<'a, FastComparableKey>)>,
    is_reverse: bool,
    next_key: Option<&'a Key>,
}

impl<'a> MemtableCursor<'a> {
    fn new(changes: Option<&'a Memtable>, start: &[u8], end: &[u8], is_reverse: bool) -> Self {
        let changes = changes.map(|c| (c, c.range(start, end)));
        let mut walk = Self { memtable_and_remaining_keys: changes, is_reverse, next_key: None };
        walk.advance_to_next_key();
        walk
    }

    fn advance_to_next_key(&mut self) {
        let next = |(_, range): &mut (_, btree_set::Range<'a, FastComparableKey>)| {
            let next = if self.is_reverse { range.next_back() } else { range.next() };
            next.map(|sorted| &sorted.full_key)
        };
        self.next_key = self.memtable_and_remaining_keys.as_mut().and_then(next);
    }

    /// If the cursor is at `key`, advances the cursor and returns what the memtable has for the
    /// key: `Some(Some(value))`, or `Some(None)` for a tombstone. Returns `None` if the cursor is
    /// at another key.
    fn take_change_if_at_key(&mut self, key: &[u8]) -> Option<Option<&'a [u8]>> {
        let head = self.next_key.filter(|head| head.as_slice() == key)?;
        let change =
            self.memtable_and_remaining_keys.as_ref().and_then(|(changes, _)| changes.get(head));
        self.advance_to_next_key();
        change
    }
}

impl LayeredKvStore {
    pub(super) fn new(base: DiskTable) -> Self {
        Self {
            on_disk_table: Some(DiskTableWithRowCache {
                disk_table: base,
                row_cache: RowCache::default(),
            }),
            ..Self::default()
        }
    }

    /// Whether this store still has its redb table on disk. That is `false` after the state store
    /// was closed.
    pub(super) fn is_disk_table_open(&self) -> bool {
        self.on_disk_table.is_some()
    }

    /// Returns two sizes of the active memtable, in bytes: the keys and values that it holds now,
    /// and all that was ever written to it, including overwritten values.
    pub(super) fn memtable_size_and_bytes_written(&self) -> (usize, usize) {
        (self.active_memtable.key_and_value_bytes(), self.bytes_written_since_freeze)
    }

    /// Sets the value of a key. The change goes to the active memtable, and reaches the disk later.
    pub(super) fn put(&mut self, key: &[u8], value: &[u8]) {
        self.account_for_put(key, value.len());
        self.active_memtable.set(key, Some(value), false);
    }

    /// Sets the value of a key that the caller knows not to exist.
    pub(super) fn put_known_absent_key(&mut self, key: &[u8], value: &[u8]) {
        debug_assert!(matches!(self.get(key), Ok(None) | Err(_)), "there is {key:?} already");
        self.account_for_put(key, value.len());
        // Pass `is_key_new = true`, so that a later removal of the key needs no tombstone.
        //
        // The disk may in fact still have the key, if it was removed recently. That is safe. If the
        // active memtable has the tombstone of that removal, `set` ignores `is_key_new`, and a
        // later removal leaves a tombstone again.
        self.active_memtable.set(key, Some(value), true);
    }

    fn account_for_put(&mut self, key: &[u8], value_bytes: usize) {
        self.bytes_written_since_freeze += key.len() + value_bytes;
        self.tombstone_ranges.record_live_key(key);
    }

    /// Removes a key. A key that exists only in the active memtable is simply forgotten, without a
    /// tombstone. This matters for key ranges that are used as queues: scans would otherwise step
    /// over a tombstone for each short-lived entry.
    pub(super) fn delete(&mut self, key: &[u8]) -> Result<(), StorageError> {
        self.bytes_written_since_freeze += key.len();
        let leaves_nothing = match self.active_memtable.entry_state(key) {
            MemtableEntryState::New => true,
            MemtableEntryState::Value => self.get_from_older_layers(key)?.is_none(),
            MemtableEntryState::Nothing => false,
        };
        match leaves_nothing {
            true => self.active_memtable.remove_without_tombstone(key),
            false => self.active_memtable.set(key, None, false),
        }
        Ok(())
    }

    /// Makes the newest layer of changes immutable, so that it can be written to disk, and starts
    /// an empty layer. The previously frozen layer must already be on disk
    /// ([`Self::install_flushed_disk_table`]).
    pub(super) fn freeze_active_memtable(&mut self) -> Arc<Memtable> {
        self.bytes_written_since_freeze = 0;
        let next = Memtable::with_capacity(self.active_memtable.len());
        let frozen = Arc::new(std::mem::replace(&mut self.active_memtable, next));
        self.immutable_memtable = Some(Arc::clone(&frozen));
        frozen
    }

    /// Switches reads to `base`, a new version of the table on disk. Drops the immutable memtable,
    /// whose changes `base` must include.
    pub(super) fn install_flushed_disk_table(&mut self, base: DiskTable) {
        self.on_disk_table =
            Some(DiskTableWithRowCache { disk_table: base, row_cache: RowCache::default() });
        self.immutable_memtable = None;
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        match self.active_memtable.get(key) {
            Some(change) => Ok(change.map(<[u8]>::to_vec)),
            None => self.get_from_older_layers(key),
        }
    }

    /// Returns the value that a key has in the immutable memtable or else on disk, ignoring the
    /// active memtable.
    fn get_from_older_layers(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        match (self.immutable_memtable.as_ref().and_then(|f| f.get(key)), &self.on_disk_table) {
            (Some(change), _) => Ok(change.map(<[u8]>::to_vec)),
            (None, Some(table)) => table.get(key),
            (None, None) => Ok(None),
        }
    }

    /// Returns up to `limit` key-value pairs with `start <= key < end`, in ascending key order. If
    /// `reverse` is set, returns the last pairs of that range instead, in descending order.
    pub(super) fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        reverse: bool,
    ) -> Result<Vec<KeyValuePair>, StorageError> {
        let mut out = Vec::new();
        let asked = start;
        let jumped =
            (!reverse).then(|| self.tombstone_ranges.end_of_range_containing(start)).flatten();
        let start = jumped.as_deref().unwrap_or(start);
        let Some(table) = self.on_disk_table.as_ref().filter(|_| start < end) else {
            return Ok(out);
        };
        let mut newer = MemtableCursor::new(Some(&self.active_memtable), start, end, reverse);
        let mut older =
            MemtableCursor::new(self.immutable_memtable.as_deref(), start, end, reverse);
        let mut range = table.disk_table.range::<&[u8]>(start..end)?;
        let mut step = || if reverse { range.next_back() } else { range.next() }.transpose();
        let mut stored = step()?;
        let mut dead = 0;
        while out.len() < limit {
            let heads = [newer.next_key.map(Key::as_slice), older.next_key.map(Key::as_slice)];
            let heads = heads.into_iter().chain([stored.as_ref().map(|(k, _)| k.value())]);
            let first = if reverse { heads.flatten().max() } else { heads.flatten().min() };
            let Some(first) = first else {
                if out.is_empty() && !reverse {
                    self.tombstone_ranges.record_scan(asked, jumped.as_deref(), dead, end);
                }
                break;
            };
            // Both memtables and the table on disk may have this key. Advances each of them past
            // the key, and takes the value from the newest one.
            let (newest, second) =
                (newer.take_change_if_at_key(first), older.take_change_if_at_key(first));
            let in_table = stored.as_ref().is_some_and(|(k, _)| k.value() == first);
            let value = match newest.or(second) {
                Some(change) => change,
                None => stored.as_ref().map(|(_, v)| v.value()),
            };
            match value {
                Some(_) if out.is_empty() && !reverse => {
                    self.tombstone_ranges.record_scan(asked, jumped.as_deref(), dead, first);
                }
                Some(_) => {}
                None => dead += 1,
            }
            out.extend(value.map(|value| (first.to_vec(), value.to_vec())));
            if in_table {
                stored = step()?;
            }
        }
        Ok(out)
    }
}

#[cfg(test)]
mod tests {
    use super::super::state::NAMESPACE_TABLE;
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use redb::backends::InMemoryBackend;
    use redb::{Database, ReadableDatabase};
    use std::collections::BTreeMap;

    fn table(database: &Database) -> DiskTable {
        database.begin_read().expect("reads").open_table(NAMESPACE_TABLE).expect("there")
    }

    fn database() -> Database {
        Database::builder().create_with_backend(InMemoryBackend::new()).expect("creates")
    }

    fn write_out(database: &Database, changes: &Memtable) {
        let txn = database.begin_write().expect("writes");
        {
            let mut pairs = txn.open_table(NAMESPACE_TABLE).expect("table");
            for (key, value) in changes.iter_in_key_order() {
                match value {
                    Some(v) => drop(pairs.insert(key.as_slice(), v).expect("inserts")),
                    None => drop(pairs.remove(key.as_slice()).expect("removes")),
                }
            }
        }
        txn.commit().expect("commits");
    }

    #[test]
    fn a_queue_leaves_nothing_behind() {
        let database = database();
        let mut old = Memtable::default();
        old.set(b"old", Some(&[1]), false);
        write_out(&database, &old);
        let mut layers = LayeredKvStore::new(table(&database));
        for i in 0..1000u32 {
            layers.put(&i.to_be_bytes(), b"entry");
            layers.delete(&i.to_be_bytes()).expect("removes");
        }
        assert_eq!(layers.active_memtable.len(), 0);
        layers.delete(b"old").expect("removes");
        assert_eq!(layers.get(b"old").expect("reads"), None);
    }

    /// Whichever layers have a key, reads see its last change.
    #[test]
    fn layers_read_like_one_map() {
        let seed = std::env::var("EBB_SEED").ok().and_then(|s| s.parse().ok());
        let seeds = seed.map_or(0..60u64, |s| s..s + 1);
        for seed in seeds {
            let mut random = StdRng::seed_from_u64(seed);
            let database = database();
            write_out(&database, &Memtable::default());
            let mut layers = LayeredKvStore::new(table(&database));
            let mut model: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
            let mut under_way: Option<Arc<Memtable>> = None;
            let mut key = {
                let mut random = StdRng::seed_from_u64(seed + 1_000_000);
                move || -> Vec<u8> { vec![b'k', random.random_range(0..40u8)] }
            };
            for step in 0..400u32 {
                match random.random_range(0..10) {
                    0..4 => {
                        let (k, v) = (key(), step.to_le_bytes());
                        match model.contains_key(&k) {
                            true => layers.put(&k, &v),
                            false => layers.put_known_absent_key(&k, &v),
                        }
                        model.insert(k, v.to_vec());
                    }
                    4 | 5 => {
                        let k = key();
                        layers.delete(&k).expect("removes");
                        model.remove(&k);
                    }
                    6 => match under_way.take() {
                        None => under_way = Some(layers.freeze_active_memtable()),
                        Some(changes) => {
                            write_out(&database, &changes);
                            layers.install_flushed_disk_table(table(&database));
                        }
                    },
                    7 => {
                        let k = key();
                        let have = layers.get(&k).expect("reads");
                        assert_eq!(have.as_ref(), model.get(&k), "seed {seed}, step {step}");
                    }
                    _ => {
                        let (start, end) = (key(), key());
                        let (limit, reverse) = (random.random_range(0..12), random.random());
                        let have = layers.scan(&start, &end, limit, reverse).expect("scans");
                        let within = model.iter().filter(|(k, _)| **k >= start && **k < end);
                        let mut want: Vec<KeyValuePair> =
                            within.map(|(k, v)| (k.clone(), v.clone())).collect();
                        if reverse {
                            want.reverse();
                        }
                        want.truncate(limit);
                        assert_eq!(have, want, "seed {seed}, step {step}");
                    }
                }
            }
        }
    }
}
