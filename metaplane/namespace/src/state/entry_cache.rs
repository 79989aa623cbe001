//! A cache of counters and decoded records, which lives while one Raft log entry is applied, or
//! during one read of many files ([`StateReader::with_record_cache`]).
//!
//! A create reads some twenty counters, its directory or file seven times, and its session five
//! times. The cache saves looking these up in the key-value store and decoding them each time.
//!
//! - Counters stay cached until the whole log entry is applied, and are then written together.
//! - The last few inodes and the last session stay cached only until their command ends.
//!
//! So the store still sees each command's first read of a record, and every write. The leader
//! derives from these accesses which client caches it must recall (PROTOCOL R52).

use crate::state::client_records::Session;
use crate::state::inode::Inode;
use crate::state::kv::{Kv, KvRead};
use crate::state::tables::{COUNTER_TABLE, INODE_TABLE, SESSION_TABLE, StateReader};
use ebb_dataplane_protocol::{InodeId, SessionId};
use std::cell::RefCell;

/// Number of slots in the cache of counters. A counter's id is the index of its slot, so each id
/// must be below this.
const CACHED_STATE_COUNTERS_MAX: usize = 64;
/// Maximum number of decoded inodes that are cached while one command is applied. Four are enough
/// even for a rename, which touches two files and their two directories.
const CACHED_INODES_MAX: usize = 4;
/// The same during a read of many files, which needs all directories above each file.
const CACHED_INODES_FOR_READ_MAX: usize = 32;

type KeyValuePair = (Vec<u8>, Vec<u8>);

#[derive(Clone, Copy, Default)]
enum CachedCounter {
    #[default]
    Unknown,
    /// The cached value equals the value in the store.
    Known(u64),
    Changed(u64),
}

/// Caches counters, a few decoded inodes, and the most recently used client session.
pub struct DecodedRecordCache {
    counter_values_by_id: RefCell<[CachedCounter; CACHED_STATE_COUNTERS_MAX]>,
    /// The most recently decoded or saved inodes, oldest first.
    inodes: RefCell<Vec<Inode>>,
    inodes_max: usize,
    session: RefCell<Option<(SessionId, Session)>>,
    /// Whether the log entry that is being applied has the early form of version 2.
    pub(crate) is_for_early_entry: bool,
}

impl DecodedRecordCache {
    fn new(inodes_max: usize) -> Self {
        Self {
            counter_values_by_id: RefCell::new([CachedCounter::Unknown; CACHED_STATE_COUNTERS_MAX]),
            inodes: RefCell::default(),
            inodes_max,
            session: RefCell::default(),
            is_for_early_entry: false,
        }
    }

    pub(crate) fn counter_value(&self, counter_id: u8) -> Option<u64> {
        match self.counter_values_by_id.borrow().get(usize::from(counter_id)) {
            Some(CachedCounter::Known(value) | CachedCounter::Changed(value)) => Some(*value),
            _ => None,
        }
    }

    pub(crate) fn insert_counter_value(&self, counter_id: u8, value: u64) {
        if let Some(known) = self.counter_values_by_id.borrow_mut().get_mut(usize::from(counter_id))
        {
            *known = CachedCounter::Known(value);
        }
    }

    pub(crate) fn inode(&self, id: InodeId) -> Option<Inode> {
        self.inodes.borrow().iter().find(|n| n.id == id).cloned()
    }

    pub(crate) fn insert_inode(&self, inode: Inode) {
        let mut inodes = self.inodes.borrow_mut();
        match inodes.iter().position(|n| n.id == inode.id) {
            Some(at) => drop(inodes.remove(at)),
            None if inodes.len() == self.inodes_max => drop(inodes.remove(0)),
            None => {}
        }
        inodes.push(inode);
    }

    pub(crate) fn session(&self, id: SessionId) -> Option<Session> {
        self.session.borrow().as_ref().filter(|(known, _)| *known == id).map(|(_, s)| s.clone())
    }

    pub(crate) fn insert_session(&self, id: SessionId, session: Session) {
        *self.session.borrow_mut() = Some((id, session));
    }

    /// Removes the cached inode or session for `key`. Called before the key is written or deleted
    /// in the key-value store, so that the cache never has an outdated record.
    fn evict_record(&self, key: &[u8]) {
        let id = || key.get(1..9)?.try_into().ok().map(u64::from_be_bytes);
        match key.first() {
            Some(&INODE_TABLE) => self.inodes.borrow_mut().retain(|n| Some(n.id.0) != id()),
            Some(&SESSION_TABLE) => *self.session.borrow_mut() = None,
            _ => {}
        }
    }
}

/// Returns the id of the counter that is stored under this key, or `None` for any other record.
fn counter_id_from_key(key: &[u8]) -> Option<usize> {
    match key {
        [COUNTER_TABLE, number] if usize::from(*number) < CACHED_STATE_COUNTERS_MAX => {
            Some(usize::from(*number))
        }
        _ => None,
    }
}

fn decode_counter(value: &[u8]) -> Option<u64> {
    value.try_into().ok().map(u64::from_le_bytes)
}

/// A view of the state, which can't change, wrapped with a cache of counters and decoded records.
struct CachingKvReader<'k> {
    kv: &'k dyn KvRead,
    decoded_record_cache: DecodedRecordCache,
}

impl KvRead for CachingKvReader<'_> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.kv.get(key)
    }
    fn scan(&self, start: &[u8], end: &[u8], limit: usize, reverse: bool) -> Vec<KeyValuePair> {
        self.kv.scan(start, end, limit, reverse)
    }
    fn decoded_record_cache(&self) -> Option<&DecodedRecordCache> {
        Some(&self.decoded_record_cache)
    }
}

impl StateReader<'_> {
    /// Runs `read` with a reader that remembers the counters and the last inodes that it has
    /// decoded. The store still sees the first read of each record.
    pub fn with_record_cache<T>(self, read: impl FnOnce(StateReader<'_>) -> T) -> T {
        let decoded_record_cache = DecodedRecordCache::new(CACHED_INODES_FOR_READ_MAX);
        let cached = CachingKvReader { kv: self.0, decoded_record_cache };
        read(StateReader(&cached))
    }
}

/// A key-value store wrapped with a cache of counters and decoded records, for the duration of one
/// log entry.
pub(crate) struct CachingKv<'k> {
    kv: &'k mut dyn Kv,
    decoded_record_cache: DecodedRecordCache,
}

impl<'k> CachingKv<'k> {
    pub(crate) fn new(kv: &'k mut dyn Kv, is_for_early_entry: bool) -> Self {
        let cache = DecodedRecordCache::new(CACHED_INODES_MAX);
        Self { kv, decoded_record_cache: DecodedRecordCache { is_for_early_entry, ..cache } }
    }

    /// Writes the changed counters to the store. Call this after the last command of the log entry.
    pub(crate) fn write_back_counters(self) {
        for (at, number) in
            self.decoded_record_cache.counter_values_by_id.into_inner().into_iter().enumerate()
        {
            if let CachedCounter::Changed(value) = number {
                self.kv.put(&[COUNTER_TABLE, at as u8], &value.to_le_bytes());
            }
        }
    }
}

impl KvRead for CachingKv<'_> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        match counter_id_from_key(key)
            .map(|at| self.decoded_record_cache.counter_values_by_id.borrow()[at])
        {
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
    fn decoded_record_cache(&self) -> Option<&DecodedRecordCache> {
        Some(&self.decoded_record_cache)
    }
}

impl Kv for CachingKv<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        match (counter_id_from_key(key), decode_counter(value)) {
            (Some(at), Some(value)) => {
                self.decoded_record_cache.counter_values_by_id.get_mut()[at] =
                    CachedCounter::Changed(value)
            }
            _ => {
                self.decoded_record_cache.evict_record(key);
                self.kv.put(key, value);
            }
        }
    }
    fn put_new(&mut self, key: &[u8], value: &[u8]) {
        debug_assert!(counter_id_from_key(key).is_none(), "a counter isn't a new record");
        self.decoded_record_cache.evict_record(key);
        self.kv.put_new(key, value);
    }
    fn delete(&mut self, key: &[u8]) {
        if let Some(at) = counter_id_from_key(key) {
            self.decoded_record_cache.counter_values_by_id.get_mut()[at] = CachedCounter::Unknown;
        }
        self.decoded_record_cache.evict_record(key);
        self.kv.delete(key);
    }
    fn recall_from_client_caches(&mut self, inode: InodeId) {
        self.kv.recall_from_client_caches(inode);
    }
    fn scope_recall_wait_to_shared_dir(&mut self, dir: InodeId) {
        self.kv.scope_recall_wait_to_shared_dir(dir);
    }
    fn mark_end_of_command(&mut self) {
        // Empty the record cache, so that the next command's reads reach the underlying store. The
        // store tracks these reads, and the leader uses them to decide which recalls of client
        // caches a reply must wait for.
        self.decoded_record_cache.inodes.get_mut().clear();
        *self.decoded_record_cache.session.get_mut() = None;
        self.kv.mark_end_of_command();
    }
}
