//! Holds the recent changes to the state's key-value pairs in memory, as a memtable. A hash map
//! serves lookups, and a B-tree keeps the keys in order.
//!
//! A command reads some thirty rows and changes twenty, mostly the same ones each time (counters,
//! its session, its directory). With a B-tree alone, each of these accesses would compare a dozen
//! keys. With the hash map, the B-tree is touched only when a key is added or removed.

use ebb_dataplane_protocol::hash::RandomlySeededHashMap;
use smallvec::SmallVec;
use std::collections::{BTreeSet, btree_set};
use std::ops::Bound;

/// A key of the state's key-value store. Most keys are short enough to be stored inline, without an
/// allocation.
pub(super) type Key = SmallVec<[u8; 23]>;

/// A key as stored in the B-tree of changed keys. Its first 16 bytes are compared as one number,
/// which decides most comparisons.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FastComparableKey {
    /// The key's first 16 bytes, padded with zeros. If this field is equal in two keys, `full_key`
    /// decides their order.
    first_16_key_bytes: u128,
    pub(super) full_key: Key,
}

impl FastComparableKey {
    fn new(key: &[u8]) -> Self {
        let mut head = [0; 16];
        let length = key.len().min(head.len());
        head[..length].copy_from_slice(&key[..length]);
        Self { first_16_key_bytes: u128::from_be_bytes(head), full_key: Key::from_slice(key) }
    }
}

/// The latest change to one key of the state, not yet written to disk.
struct KeyChange {
    /// The key's new value, or `None` if the key was removed (a tombstone).
    value: Option<Vec<u8>>,
    /// Whether the key is known to exist in no older layer of changes and not on disk, so that
    /// removing it needs no tombstone.
    is_key_new: bool,
}

/// One in-memory layer of changed keys, which lies over older layers and the table on disk.
#[derive(Default)]
pub(super) struct Memtable {
    rows: RandomlySeededHashMap<Key, KeyChange>,
    sorted_keys: BTreeSet<FastComparableKey>,
    /// Bytes of all keys and values.
    key_and_value_bytes: usize,
}

/// What an in-memory layer of changes holds for a key. This decides whether removing the key needs
/// a tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemtableEntryState {
    /// The memtable has no value for the key. It has either no entry for the key, or a tombstone.
    Nothing,
    /// The memtable has a value for the key. An older memtable or the disk may have one, too, so
    /// removing the key needs a tombstone.
    Value,
    /// The memtable has a value for the key, and neither an older memtable nor the disk has one. So
    /// removing the key needs no tombstone.
    New,
}

impl Memtable {
    /// Creates an empty memtable with capacity for this many keys.
    pub(super) fn with_capacity(keys: usize) -> Self {
        let rows = RandomlySeededHashMap::with_capacity_and_hasher(keys, Default::default());
        Self { rows, ..Self::default() }
    }

    /// The number of changed keys.
    pub(super) fn len(&self) -> usize {
        self.sorted_keys.len()
    }

    /// Bytes of all keys and values.
    pub(super) fn key_and_value_bytes(&self) -> usize {
        self.key_and_value_bytes
    }

    /// Returns the key's new value in this layer: `None` if the key is unchanged, and `Some(None)`
    /// if it was removed.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.rows.get(key).map(|change| change.value.as_deref())
    }

    /// Returns whether this memtable has a value for a key, and if so, whether an older memtable or
    /// the disk may have the key, too.
    pub(super) fn entry_state(&self, key: &[u8]) -> MemtableEntryState {
        match self.rows.get(key) {
            None | Some(KeyChange { value: None, .. }) => MemtableEntryState::Nothing,
            Some(KeyChange { is_key_new: true, .. }) => MemtableEntryState::New,
            Some(_) => MemtableEntryState::Value,
        }
    }

    /// Records a key's new value in this memtable, or with `None` its removal. `is_key_new` says
    /// that neither an older memtable nor the disk has the key. It is ignored if this memtable
    /// already has an entry for the key.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>, is_key_new: bool) {
        let length = |value: Option<&[u8]>| value.map_or(0, <[u8]>::len);
        if let Some(old) = self.rows.get_mut(key) {
            self.key_and_value_bytes =
                self.key_and_value_bytes - length(old.value.as_deref()) + length(value);
            match (&mut old.value, value) {
                (Some(old), Some(new)) => {
                    old.clear();
                    old.extend_from_slice(new);
                }
                (old, new) => *old = new.map(<[u8]>::to_vec),
            }
            return;
        }
        self.key_and_value_bytes += key.len() + length(value);
        let sorted = FastComparableKey::new(key);
        self.rows.insert(
            sorted.full_key.clone(),
            KeyChange { value: value.map(<[u8]>::to_vec), is_key_new },
        );
        self.sorted_keys.insert(sorted);
    }

    /// Forgets this memtable's change of a key, without leaving a tombstone. Older memtables and
    /// the disk aren't affected.
    pub(super) fn remove_without_tombstone(&mut self, key: &[u8]) {
        if let Some(old) = self.rows.remove(key) {
            self.sorted_keys.remove(&FastComparableKey::new(key));
            self.key_and_value_bytes -= key.len() + old.value.map_or(0, |value| value.len());
        }
    }

    /// All changed keys in order, with their changes.
    pub(super) fn iter_in_key_order(&self) -> impl Iterator<Item = (&Key, Option<&[u8]>)> {
        self.sorted_keys
            .iter()
            .filter_map(|sorted| Some((&sorted.full_key, self.get(&sorted.full_key)?)))
    }

    /// The changed keys with `start <= key < end`.
    pub(super) fn range(
        &self,
        start: &[u8],
        end: &[u8],
    ) -> btree_set::Range<'_, FastComparableKey> {
        self.sorted_keys.range((
            Bound::Included(FastComparableKey::new(start)),
            Bound::Excluded(FastComparableKey::new(end)),
        ))
    }
}
