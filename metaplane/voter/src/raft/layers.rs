//! Keeps the state's recent changes in memory, in layers on top of an ordered table on disk.
//!
//! A change costs a map insert instead of a transaction. Many changes go to the table together
//! (`state.rs`), while newer changes gather in another layer. Reads go through the layers, from the
//! newest down to the table. A removed key is kept as a tombstone until the table has dropped the
//! key.

use super::changes::{Changes, Key, Known, Sorted};
use super::kv::Base;
use super::rows::Rows;
use super::skips::Skips;
use redb::StorageError;
use std::collections::btree_set;
use std::sync::Arc;

/// A key of the state's key-value store, and its value.
pub(super) type Pair = (Vec<u8>, Vec<u8>);

/// The state's key-value store: two in-memory layers of changes over the table on disk. The fields
/// are ordered from newest to oldest.
#[derive(Default)]
pub(super) struct Layers {
    recent: Changes,
    /// The bytes of all changes made to the `recent` layer, including those that were overwritten
    /// since. A replay of the Raft log after a crash would repeat all of them.
    changed_bytes: usize,
    /// The older layer of changes, which is being written to the table on disk.
    frozen: Option<Arc<Changes>>,
    /// The table on disk. `None` after the store is closed.
    table: Option<Table>,
    skips: Skips,
}

/// The redb table on disk, with a cache of its frequently read rows.
struct Table {
    base: Base,
    rows: Rows,
}

impl Table {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        self.rows.get(key, || Ok(self.base.get(key)?.map(|v| v.value().to_vec())))
    }
}

/// An iterator over one layer's changed keys in a key range, forwards or backwards.
struct Cursor<'a> {
    /// The layer, and its remaining keys in the range. `None` if the layer doesn't exist.
    changes: Option<(&'a Changes, btree_set::Range<'a, Sorted>)>,
    reverse: bool,
    head: Option<&'a Key>,
}

impl<'a> Cursor<'a> {
    fn new(changes: Option<&'a Changes>, start: &[u8], end: &[u8], reverse: bool) -> Self {
        let changes = changes.map(|c| (c, c.range(start, end)));
        let mut walk = Self { changes, reverse, head: None };
        walk.step();
        walk
    }

    fn step(&mut self) {
        let next = |(_, range): &mut (_, btree_set::Range<'a, Sorted>)| {
            let next = if self.reverse { range.next_back() } else { range.next() };
            next.map(|sorted| &sorted.key)
        };
        self.head = self.changes.as_mut().and_then(next);
    }

    /// If `key` is the cursor's next key, advances past it and returns the key's change.
    fn take(&mut self, key: &[u8]) -> Option<Option<&'a [u8]>> {
        let head = self.head.filter(|head| head.as_slice() == key)?;
        let change = self.changes.as_ref().and_then(|(changes, _)| changes.get(head));
        self.step();
        change
    }
}

impl Layers {
    pub(super) fn new(base: Base) -> Self {
        Self { table: Some(Table { base, rows: Rows::default() }), ..Self::default() }
    }

    /// Whether the table is still open.
    pub(super) fn is_open(&self) -> bool {
        self.table.is_some()
    }

    /// Returns two sizes in bytes of the newest layer of changes: what it holds now, and all that
    /// was written to it, including overwritten values.
    pub(super) fn recent_bytes(&self) -> (usize, usize) {
        (self.recent.bytes(), self.changed_bytes)
    }

    /// Sets the value of a key, in the newest in-memory layer.
    pub(super) fn put(&mut self, key: &[u8], value: &[u8]) {
        self.changed(key, value.len());
        self.recent.set(key, Some(value), false);
    }

    /// Sets the value of a key that the caller knows not to exist.
    pub(super) fn put_new(&mut self, key: &[u8], value: &[u8]) {
        debug_assert!(matches!(self.get(key), Ok(None) | Err(_)), "there is {key:?} already");
        self.changed(key, value.len());
        // Passing `is_new` is safe even if the key was removed only recently and the disk still has
        // it: `set` then keeps the flag of the key's tombstone.
        self.recent.set(key, Some(value), true);
    }

    fn changed(&mut self, key: &[u8], value: usize) {
        self.changed_bytes += key.len() + value;
        self.skips.set(key);
    }

    /// Removes a key. A key that was added and removed between two transactions leaves no
    /// tombstone. So a scan of a queue doesn't walk over all its old entries.
    pub(super) fn delete(&mut self, key: &[u8]) -> Result<(), StorageError> {
        self.changed_bytes += key.len();
        let leaves_nothing = match self.recent.known(key) {
            Known::New => true,
            Known::Value => self.get_below(key)?.is_none(),
            Known::Nothing => false,
        };
        match leaves_nothing {
            true => self.recent.forget(key),
            false => self.recent.set(key, None, false),
        }
        Ok(())
    }

    /// Makes the newest layer of changes immutable, so that it can be written to disk, and starts
    /// an empty layer. The previously frozen layer must already be on disk ([`Self::replace`]).
    pub(super) fn freeze(&mut self) -> Arc<Changes> {
        self.changed_bytes = 0;
        let next = Changes::with_capacity(self.recent.len());
        let frozen = Arc::new(std::mem::replace(&mut self.recent, next));
        self.frozen = Some(Arc::clone(&frozen));
        frozen
    }

    /// Switches to a new version of the table on disk, which includes the frozen layer's changes,
    /// and drops that layer.
    pub(super) fn replace(&mut self, base: Base) {
        self.table = Some(Table { base, rows: Rows::default() });
        self.frozen = None;
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        match self.recent.get(key) {
            Some(change) => Ok(change.map(<[u8]>::to_vec)),
            None => self.get_below(key),
        }
    }

    /// Returns a key's value from the frozen layer or from the table on disk, ignoring the newest
    /// layer.
    fn get_below(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        match (self.frozen.as_ref().and_then(|f| f.get(key)), &self.table) {
            (Some(change), _) => Ok(change.map(<[u8]>::to_vec)),
            (None, Some(table)) => table.get(key),
            (None, None) => Ok(None),
        }
    }

    /// Up to `limit` pairs with `start <= key < end`, in key order, or backwards from the end.
    pub(super) fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        reverse: bool,
    ) -> Result<Vec<Pair>, StorageError> {
        let mut out = Vec::new();
        let asked = start;
        let jumped = (!reverse).then(|| self.skips.skip_to(start)).flatten();
        let start = jumped.as_deref().unwrap_or(start);
        let Some(table) = self.table.as_ref().filter(|_| start < end) else { return Ok(out) };
        let mut newer = Cursor::new(Some(&self.recent), start, end, reverse);
        let mut older = Cursor::new(self.frozen.as_deref(), start, end, reverse);
        let mut range = table.base.range::<&[u8]>(start..end)?;
        let mut step = || if reverse { range.next_back() } else { range.next() }.transpose();
        let mut stored = step()?;
        let mut dead = 0;
        while out.len() < limit {
            let heads = [newer.head.map(Key::as_slice), older.head.map(Key::as_slice)];
            let heads = heads.into_iter().chain([stored.as_ref().map(|(k, _)| k.value())]);
            let first = if reverse { heads.flatten().max() } else { heads.flatten().min() };
            let Some(first) = first else {
                if out.is_empty() && !reverse {
                    self.skips.record_scan(asked, jumped.as_deref(), dead, end);
                }
                break;
            };
            // Advances every layer that has this key. The value comes from the newest of those
            // layers.
            let (newest, second) = (newer.take(first), older.take(first));
            let in_table = stored.as_ref().is_some_and(|(k, _)| k.value() == first);
            let value = match newest.or(second) {
                Some(change) => change,
                None => stored.as_ref().map(|(_, v)| v.value()),
            };
            match value {
                Some(_) if out.is_empty() && !reverse => {
                    self.skips.record_scan(asked, jumped.as_deref(), dead, first);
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
    use super::super::state::PAIRS;
    use super::*;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};
    use redb::backends::InMemoryBackend;
    use redb::{Database, ReadableDatabase};
    use std::collections::BTreeMap;

    fn table(database: &Database) -> Base {
        database.begin_read().expect("reads").open_table(PAIRS).expect("there")
    }

    fn database() -> Database {
        Database::builder().create_with_backend(InMemoryBackend::new()).expect("creates")
    }

    fn write_out(database: &Database, changes: &Changes) {
        let txn = database.begin_write().expect("writes");
        {
            let mut pairs = txn.open_table(PAIRS).expect("table");
            for (key, value) in changes.iter() {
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
        let mut old = Changes::default();
        old.set(b"old", Some(&[1]), false);
        write_out(&database, &old);
        let mut layers = Layers::new(table(&database));
        for i in 0..1000u32 {
            layers.put(&i.to_be_bytes(), b"entry");
            layers.delete(&i.to_be_bytes()).expect("removes");
        }
        assert_eq!(layers.recent.len(), 0);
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
            write_out(&database, &Changes::default());
            let mut layers = Layers::new(table(&database));
            let mut model: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
            let mut under_way: Option<Arc<Changes>> = None;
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
                            false => layers.put_new(&k, &v),
                        }
                        model.insert(k, v.to_vec());
                    }
                    4 | 5 => {
                        let k = key();
                        layers.delete(&k).expect("removes");
                        model.remove(&k);
                    }
                    6 => match under_way.take() {
                        None => under_way = Some(layers.freeze()),
                        Some(changes) => {
                            write_out(&database, &changes);
                            layers.replace(table(&database));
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
                        let mut want: Vec<Pair> =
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
