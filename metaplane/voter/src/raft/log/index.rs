//! The log's index in memory: the id of every entry, its position on disk, and the newest entries
//! themselves. No I/O.
//!
//! Bounded (I9): ids and positions take some 70 bytes per entry and are dropped by purges. Cached
//! entries are limited in bytes, except for those that aren't on disk yet.

use super::super::{Entry, LogId};
use super::LogSize;
use super::frame::{OP_HEADER_BYTES, Op};
use openraft::EntryPayload;
use std::collections::VecDeque;

/// Where a log entry is stored: its segment file, and its offset and length in that file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryLocation {
    pub(super) segment: u64,
    pub(super) offset: u64,
    pub(super) bytes: u32,
}

#[derive(Debug)]
struct IndexSlot {
    log_id: LogId,
    /// The total bytes of all entries that were appended before this entry
    /// ([`Index::appended_bytes`] at that time).
    log_bytes_before: u64,
    location: Option<EntryLocation>,
    cached: Option<Entry>,
}

/// The result of looking up a log entry: the cached entry, or its position on disk.
#[derive(Debug)]
pub(super) enum FoundEntry {
    Cached(Entry),
    OnDisk(LogId, EntryLocation),
}

/// The in-memory index of the Raft log: each entry's id and position on disk, and a cache of the
/// newest entries.
#[derive(Debug)]
pub(super) struct Index {
    slots: VecDeque<IndexSlot>,
    last_purged: Option<LogId>,
    cache_bytes: usize,
    cache_bytes_max: usize,
    /// The number of leading `slots` whose entries have been evicted from the cache.
    evicted_slots: usize,
    appended_bytes: u64,
}

/// The bytes of an entry's commands, with its header.
pub(crate) fn entry_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(p) => OP_HEADER_BYTES + p.encoded().len(),
        _ => OP_HEADER_BYTES,
    }
}

fn cache_cost_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        // The decoded form is about as large as the encoded one.
        EntryPayload::Normal(p) => 256 + p.encoded().len() * 2,
        _ => 256,
    }
}

impl Index {
    pub(super) fn new(cache_bytes_max: usize) -> Self {
        Self {
            slots: VecDeque::new(),
            last_purged: None,
            cache_bytes: 0,
            cache_bytes_max,
            evicted_slots: 0,
            appended_bytes: 0,
        }
    }

    pub(super) fn last_purged(&self) -> Option<LogId> {
        self.last_purged
    }
    pub(super) fn set_purged(&mut self, purged: Option<LogId>) {
        self.last_purged = purged;
    }
    /// The bytes of all entries since the log was opened, including purged ones.
    pub(super) fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }
    /// Returns the id of the last log entry, or of the last purged entry if the log is empty.
    pub(super) fn last(&self) -> Option<LogId> {
        self.slots.back().map(|s| s.log_id).or(self.last_purged)
    }
    fn first_index(&self) -> u64 {
        self.slots.front().map_or(0, |s| s.log_id.index)
    }

    /// Converts a log index to a position in `slots`, clamped to the entries that exist.
    fn slot_position(&self, index: u64) -> usize {
        index.saturating_sub(self.first_index()).min(self.slots.len() as u64) as usize
    }
    fn log_bytes_before_slot(&self, position: usize) -> u64 {
        self.slots.get(position).map_or(self.appended_bytes, |s| s.log_bytes_before)
    }

    /// Returns the total bytes and the number of the log's entries with an index in `[start, end)`.
    pub(super) fn size_between(&self, start: u64, end: u64) -> LogSize {
        let (from, to) = (self.slot_position(start.min(end)), self.slot_position(end));
        LogSize {
            bytes: self.log_bytes_before_slot(to) - self.log_bytes_before_slot(from),
            entries: (to - from) as u64,
        }
    }

    /// Returns the first log index of the longest suffix of the log that has at most `most` bytes
    /// and entries.
    pub(super) fn start_of_newest(&self, most: LogSize) -> u64 {
        let by_bytes =
            self.slots.partition_point(|s| self.appended_bytes - s.log_bytes_before > most.bytes);
        let by_entries = (self.slots.len() as u64).saturating_sub(most.entries);
        self.first_index() + by_entries.max(by_bytes as u64)
    }

    /// Returns the exclusive end index of the entries that begin less than `bytes` after the entry
    /// `start`.
    pub(super) fn end_index_within_bytes(&self, start: u64, bytes: u64) -> u64 {
        let limit = self.log_bytes_before_slot(self.slot_position(start)) + bytes;
        self.first_index() + self.slots.partition_point(|s| s.log_bytes_before < limit) as u64
    }

    /// Appends an entry. Fails if entries before it are missing.
    pub(super) fn append(
        &mut self,
        entry: Entry,
        location: Option<EntryLocation>,
    ) -> Result<(), String> {
        let index = entry.log_id.index;
        let next = self.last().map_or(0, |id| id.index + 1);
        // A log that begins after a snapshot may begin at any index.
        if !(self.slots.is_empty() && index >= next) && index != next {
            return Err(format!("entry {index} where {next} should be"));
        }
        let (log_id, offset) = (entry.log_id, self.appended_bytes);
        self.appended_bytes += entry_bytes(&entry) as u64;
        // An entry that is on disk already is read from there when it is needed.
        let cached = location.is_none().then_some(entry);
        self.cache_bytes += cached.as_ref().map_or(0, cache_cost_bytes);
        self.slots.push_back(IndexSlot { log_id, log_bytes_before: offset, location, cached });
        self.evict_over_cache_limit();
        Ok(())
    }

    /// Applies to the index an operation that was read from a segment file during recovery.
    pub(super) fn replay(&mut self, op: Op, location: EntryLocation) -> Result<(), String> {
        match op {
            // Skips an entry that is already purged, according to the first segment's header.
            Op::Append(e) if self.last_purged.is_some_and(|p| e.log_id.index <= p.index) => Ok(()),
            Op::Append(entry) => self.append(entry, Some(location)),
            Op::Truncate(after) => {
                self.truncate_after(after);
                Ok(())
            }
            Op::Purge(through) => {
                self.purge(through);
                Ok(())
            }
        }
    }

    /// Drops the log entries after `keep` from the index. With `None`, drops all entries.
    pub(super) fn truncate_after(&mut self, keep: Option<LogId>) {
        while self.slots.back().is_some_and(|s| keep.is_none_or(|k| s.log_id.index > k.index)) {
            if let Some(slot) = self.slots.pop_back() {
                self.appended_bytes = slot.log_bytes_before;
                self.cache_bytes -= slot.cached.as_ref().map_or(0, cache_cost_bytes);
            }
        }
        self.evicted_slots = self.evicted_slots.min(self.slots.len());
    }

    /// Drops the entries up to `through`.
    pub(super) fn purge(&mut self, through: LogId) {
        while self.slots.front().is_some_and(|s| s.log_id.index <= through.index) {
            if let Some(slot) = self.slots.pop_front() {
                self.cache_bytes -= slot.cached.as_ref().map_or(0, cache_cost_bytes);
                self.evicted_slots = self.evicted_slots.saturating_sub(1);
            }
        }
        if self.last_purged.is_none_or(|p| p.index < through.index) {
            self.last_purged = Some(through);
        }
    }

    /// Records that an entry is on disk.
    pub(super) fn record_on_disk(&mut self, log_id: &LogId, location: EntryLocation) {
        let at = log_id.index.checked_sub(self.first_index());
        let slot = at.and_then(|at| self.slots.get_mut(at as usize));
        if let Some(slot) = slot.filter(|s| s.log_id == *log_id) {
            slot.location = Some(location);
        }
        self.evict_over_cache_limit();
    }

    fn evict_over_cache_limit(&mut self) {
        while self.cache_bytes > self.cache_bytes_max {
            let Some(slot) = self.slots.get_mut(self.evicted_slots) else { return };
            if slot.cached.is_some() && slot.location.is_none() {
                return;
            }
            self.cache_bytes -= slot.cached.take().as_ref().map_or(0, cache_cost_bytes);
            self.evicted_slots += 1;
        }
    }

    /// The entries of `[start, end)` that exist.
    pub(super) fn range(&self, start: u64, end: u64) -> Vec<FoundEntry> {
        let (from, to) = (self.slot_position(start), self.slot_position(end));
        if from >= to {
            return Vec::new();
        }
        self.slots
            .range(from..to)
            .filter_map(|s| match (&s.cached, s.location) {
                (Some(entry), _) => Some(FoundEntry::Cached(entry.clone())),
                (None, Some(location)) => Some(FoundEntry::OnDisk(s.log_id, location)),
                // This can't happen: `trim` never evicts an entry from the cache before it is on
                // disk.
                (None, None) => None,
            })
            .collect()
    }
}
