//! The traits of the ordered key-value store that holds the state machine's state.
//!
//! The traits' methods can't fail. An on-disk implementation remembers its first error, and answers
//! as if the key were absent. The code that applies log entries checks for that error before it
//! commits. So nothing applied after a failed read ever becomes durable.

use crate::state::entry_cache::DecodedRecordCache;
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
    /// Returns the cache of counters and decoded records, if this store has one. Only the
    /// wrappers in `entry_cache.rs` do.
    #[doc(hidden)]
    fn decoded_record_cache(&self) -> Option<&DecodedRecordCache> {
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
    /// Asks the leader to recall `inode` from the clients' caches. Needed only if the current
    /// command writes none of the inode's records, because a write causes the recall by itself.
    fn recall_from_client_caches(&mut self, _inode: InodeId) {}
    /// Tells the leader that `dir` is `.ebb/jobs`, the one directory that all users change. Call
    /// this before changing the directory.
    ///
    /// A reply about this directory then waits only until clients have dropped the directory itself
    /// from their caches, not other changed inodes. So one user's slow client can't delay all
    /// users. See `CacheLeaseTable::scope_recall_wait_to_shared_dir`.
    fn scope_recall_wait_to_shared_dir(&mut self, _dir: InodeId) {}
    /// Signals that a command has ended. The leader's store uses this to track which inodes each
    /// command has read and written.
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
