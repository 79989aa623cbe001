//! A cache of counters and records for the time in which a log entry is applied.
//!
//! A create reads some twenty counters, its directory or file seven times, and its session five
//! times. Each read is a lookup in the store, and mostly a record to decode. So counters stay here
//! until the entry is applied, and are then written together. The last few records stay decoded
//! until their command is done. The store still gets each read and each change of a record, as if
//! there were no cache: the leases of clients depend on that (PROTOCOL R52).

use crate::state::client_records::Session;
use crate::state::inode::Inode;
use crate::state::kv::{Kv, KvRead};
use crate::state::tables::{COUNTER_TABLE, INODE_TABLE, SESSION_TABLE};
use ebb_dataplane_protocol::{InodeId, SessionId};
use std::cell::RefCell;

/// Number of slots in the cache of counters. Each counter's number is below this.
const COUNTER_SLOTS: usize = 64;
/// Maximum number of cached inodes. Four cover a rename: two files and their directories.
const CACHED_INODES_MAX: usize = 4;

type KeyValuePair = (Vec<u8>, Vec<u8>);

#[derive(Clone, Copy, Default)]
enum CachedCounter {
    #[default]
    Unknown,
    /// The cached value equals the value in the store.
    Known(u64),
    Changed(u64),
}

/// The cache of counters, decoded inodes and one session, used while a log entry is applied.
pub struct RecordCache {
    counters: RefCell<[CachedCounter; COUNTER_SLOTS]>,
    /// The most recently used inodes, oldest first.
    inodes: RefCell<Vec<Inode>>,
    session: RefCell<Option<(SessionId, Session)>>,
}

impl RecordCache {
    pub(crate) fn number(&self, number: u8) -> Option<u64> {
        match self.counters.borrow().get(usize::from(number)) {
            Some(CachedCounter::Known(value) | CachedCounter::Changed(value)) => Some(*value),
            _ => None,
        }
    }

    pub(crate) fn cache_counter(&self, number: u8, value: u64) {
        if let Some(known) = self.counters.borrow_mut().get_mut(usize::from(number)) {
            *known = CachedCounter::Known(value);
        }
    }

    pub(crate) fn inode(&self, id: InodeId) -> Option<Inode> {
        self.inodes.borrow().iter().find(|n| n.id == id).cloned()
    }

    pub(crate) fn cache_inode(&self, inode: Inode) {
        let mut inodes = self.inodes.borrow_mut();
        match inodes.iter().position(|n| n.id == inode.id) {
            Some(at) => drop(inodes.remove(at)),
            None if inodes.len() == CACHED_INODES_MAX => drop(inodes.remove(0)),
            None => {}
        }
        inodes.push(inode);
    }

    pub(crate) fn session(&self, id: SessionId) -> Option<Session> {
        self.session.borrow().as_ref().filter(|(known, _)| *known == id).map(|(_, s)| s.clone())
    }

    pub(crate) fn cache_session(&self, id: SessionId, session: Session) {
        *self.session.borrow_mut() = Some((id, session));
    }

    /// Drops a record from the cache, because it changes in the store.
    fn evict_record(&self, key: &[u8]) {
        let id = || key.get(1..9)?.try_into().ok().map(u64::from_be_bytes);
        match key.first() {
            Some(&INODE_TABLE) => self.inodes.borrow_mut().retain(|n| Some(n.id.0) != id()),
            Some(&SESSION_TABLE) => *self.session.borrow_mut() = None,
            _ => {}
        }
    }
}

/// Returns the number of the counter that is stored under this key, or `None` for any other record.
fn counter_index_of(key: &[u8]) -> Option<usize> {
    match key {
        [COUNTER_TABLE, number] if usize::from(*number) < COUNTER_SLOTS => {
            Some(usize::from(*number))
        }
        _ => None,
    }
}

fn decode_counter(value: &[u8]) -> Option<u64> {
    value.try_into().ok().map(u64::from_le_bytes)
}

/// A key-value store wrapped with a cache of counters and decoded records, for the duration of one
/// log entry.
pub(crate) struct EntryCache<'k> {
    kv: &'k mut dyn Kv,
    memo: RecordCache,
}

impl<'k> EntryCache<'k> {
    pub(crate) fn new(kv: &'k mut dyn Kv) -> Self {
        let counters = RefCell::new([CachedCounter::Unknown; COUNTER_SLOTS]);
        let memo =
            RecordCache { counters, inodes: RefCell::default(), session: RefCell::default() };
        Self { kv, memo }
    }

    /// Writes the changed counters to the store. Call this after the last command of the log entry.
    pub(crate) fn finish(self) {
        for (at, number) in self.memo.counters.into_inner().into_iter().enumerate() {
            if let CachedCounter::Changed(value) = number {
                self.kv.put(&[COUNTER_TABLE, at as u8], &value.to_le_bytes());
            }
        }
    }
}

impl KvRead for EntryCache<'_> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        match counter_index_of(key).map(|at| self.memo.counters.borrow()[at]) {
            Some(CachedCounter::Changed(value)) => Some(value.to_le_bytes().to_vec()),
            _ => self.kv.get(key),
        }
    }
    fn scan(&self, start: &[u8], end: &[u8], limit: usize, reverse: bool) -> Vec<KeyValuePair> {
        debug_assert!(
            start > &[COUNTER_TABLE, 0xff][..] || end <= &[COUNTER_TABLE][..],
            "a scan can't include counters: the cache may have newer ones"
        );
        self.kv.scan(start, end, limit, reverse)
    }
    fn memo(&self) -> Option<&RecordCache> {
        Some(&self.memo)
    }
}

impl Kv for EntryCache<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        match (counter_index_of(key), decode_counter(value)) {
            (Some(at), Some(value)) => {
                self.memo.counters.get_mut()[at] = CachedCounter::Changed(value)
            }
            _ => {
                self.memo.evict_record(key);
                self.kv.put(key, value);
            }
        }
    }
    fn put_new(&mut self, key: &[u8], value: &[u8]) {
        debug_assert!(counter_index_of(key).is_none(), "a counter isn't a new record");
        self.memo.evict_record(key);
        self.kv.put_new(key, value);
    }
    fn delete(&mut self, key: &[u8]) {
        if let Some(at) = counter_index_of(key) {
            self.memo.counters.get_mut()[at] = CachedCounter::Unknown;
        }
        self.memo.evict_record(key);
        self.kv.delete(key);
    }
    fn recall(&mut self, inode: InodeId) {
        self.kv.recall(inode);
    }
    fn set_apart(&mut self, dir: InodeId) {
        self.kv.set_apart(dir);
    }
    fn command_done(&mut self) {
        // Empty the record cache, so that the store sees which records the next command reads. The
        // leader's cache recalls depend on that.
        self.memo.inodes.get_mut().clear();
        *self.memo.session.get_mut() = None;
        self.kv.command_done();
    }
}
