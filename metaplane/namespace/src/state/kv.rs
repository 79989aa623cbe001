//! The ordered store under the state machine.
//!
//! The traits can't fail. An implementation over a disk keeps its first error and answers as if the
//! key were absent; its owner checks for that error before it commits. Nothing applied after a
//! failed read ever becomes durable.

use crate::state::entry_cache::RecordCache;
use ebb_dataplane_protocol::InodeId;
use std::collections::BTreeMap;
use std::ops::Bound;

/// Read access to the ordered key-value store that holds the state machine's state.
pub trait KvRead {
    /// The value of a key.
    fn get(&self, key: &[u8]) -> Option<Vec<u8>>;
    /// Up to `limit` pairs with `start <= key < end`, in key order, or from the end when `reverse`.
    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        reverse: bool,
    ) -> Vec<(Vec<u8>, Vec<u8>)>;
    /// Returns the cache of decoded records, while a log entry is being applied.
    #[doc(hidden)]
    fn record_cache(&self) -> Option<&RecordCache> {
        None
    }
}

/// Write access to the state machine's key-value store. Reads see all earlier writes.
pub trait Kv: KvRead {
    /// Sets a key.
    fn put(&mut self, key: &[u8], value: &[u8]);
    /// Like [`Self::put`], for a key that is known not to exist. If the key is deleted soon, the
    /// store then needn't search for an older value.
    fn put_new(&mut self, key: &[u8], value: &[u8]) {
        self.put(key, value);
    }
    /// Removes a key, if it is there.
    fn delete(&mut self, key: &[u8]);
    /// Asks the leader to recall an inode from the clients' caches, although the command changes
    /// none of its records.
    fn recall_from_client_caches(&mut self, _inode: InodeId) {}
    /// Tells the store which inode is the directory `.ebb/jobs`, before a command changes that
    /// directory. See `CacheLeaseTable::isolate_recalls_of_shared_dir`.
    fn isolate_recalls_of_shared_dir(&mut self, _dir: InodeId) {}
    /// Marks the end of a command, for stores that note reads and changes per command.
    fn mark_end_of_command(&mut self) {}
}

/// A store in memory, for tests and the simulator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemKv(pub BTreeMap<Vec<u8>, Vec<u8>>);

impl KvRead for MemKv {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.0.get(key).cloned()
    }
    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        reverse: bool,
    ) -> Vec<(Vec<u8>, Vec<u8>)> {
        if start >= end {
            return Vec::new();
        }
        let range = self.0.range::<[u8], _>((Bound::Included(start), Bound::Excluded(end)));
        let own = |(k, v): (&Vec<u8>, &Vec<u8>)| (k.clone(), v.clone());
        if reverse {
            range.rev().take(limit).map(own).collect()
        } else {
            range.take(limit).map(own).collect()
        }
    }
}

impl Kv for MemKv {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.0.insert(key.to_vec(), value.to_vec());
    }
    fn delete(&mut self, key: &[u8]) {
        self.0.remove(key);
    }
}
