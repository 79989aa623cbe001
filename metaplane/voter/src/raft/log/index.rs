//! The log's index in memory: the id of every entry, its position on disk, and the newest entries
//! themselves. No I/O.
//!
//! Bounded (I9): ids and positions take some 70 bytes per entry and are dropped by purges. Cached
//! entries are limited in bytes, except for those that aren't on disk yet.

use super::super::{Entry, LogId};
use super::Amount;
use super::frame::{OP_HEADER_BYTES, Op};
use openraft::EntryPayload;
use std::collections::VecDeque;

/// Where a log entry is stored: its segment file, and its offset and length in that file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) segment: u64,
    pub(super) offset: u64,
    pub(super) bytes: u32,
}

#[derive(Debug)]
struct Slot {
    log_id: LogId,
    /// The total bytes of all entries that were appended before this entry
    /// ([`Index::appended_bytes`] at that time).
    offset: u64,
    location: Option<Location>,
    cached: Option<Entry>,
}

/// The result of looking up a log entry: the cached entry, or its position on disk.
#[derive(Debug)]
pub(super) enum Found {
    Cached(Entry),
    OnDisk(LogId, Location),
}

/// The in-memory index of the Raft log: each entry's id and position on disk, and a cache of the
/// newest entries.
#[derive(Debug)]
pub(super) struct Index {
    slots: VecDeque<Slot>,
    purged: Option<LogId>,
    cache_bytes: usize,
    cache_bytes_max: usize,
    /// The number of leading `slots` whose entries have been evicted from the cache.
    uncached: usize,
    appended_bytes: u64,
}

/// The bytes of an entry's commands, with its header.
pub(crate) fn entry_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(p) => OP_HEADER_BYTES + p.encoded().len(),
        _ => OP_HEADER_BYTES,
    }
}

fn weight(entry: &Entry) -> usize {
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
            purged: None,
            cache_bytes: 0,
            cache_bytes_max,
            uncached: 0,
            appended_bytes: 0,
        }
    }

    pub(super) fn purged(&self) -> Option<LogId> {
        self.purged
    }
    pub(super) fn set_purged(&mut self, purged: Option<LogId>) {
        self.purged = purged;
    }
    /// The bytes of all entries since the log was opened, including purged ones.
    pub(super) fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }
    /// Returns the id of the last log entry, or of the last purged entry if the log is empty.
    pub(super) fn last(&self) -> Option<LogId> {
        self.slots.back().map(|s| s.log_id).or(self.purged)
    }
    fn first_index(&self) -> u64 {
        self.slots.front().map_or(0, |s| s.log_id.index)
    }

    /// Converts a log index to a position in `slots`, clamped to the entries that exist.
    fn position(&self, index: u64) -> usize {
        index.saturating_sub(self.first_index()).min(self.slots.len() as u64) as usize
    }
    fn offset(&self, position: usize) -> u64 {
        self.slots.get(position).map_or(self.appended_bytes, |s| s.offset)
    }

    /// Returns the total bytes and the number of the log's entries with an index in `[start, end)`.
    pub(super) fn between(&self, start: u64, end: u64) -> Amount {
        let (from, to) = (self.position(start.min(end)), self.position(end));
        Amount { bytes: self.offset(to) - self.offset(from), entries: (to - from) as u64 }
    }

    /// Returns the first log index of the longest suffix of the log that has at most `most` bytes
    /// and entries.
    pub(super) fn newest(&self, most: Amount) -> u64 {
        let by_bytes = self.slots.partition_point(|s| self.appended_bytes - s.offset > most.bytes);
        let by_entries = (self.slots.len() as u64).saturating_sub(most.entries);
        self.first_index() + by_entries.max(by_bytes as u64)
    }

    /// Returns the exclusive end index of the entries that begin less than `bytes` after the entry
    /// `start`.
    pub(super) fn end_within(&self, start: u64, bytes: u64) -> u64 {
        let limit = self.offset(self.position(start)) + bytes;
        self.first_index() + self.slots.partition_point(|s| s.offset < limit) as u64
    }

    /// Appends an entry. Fails if entries before it are missing.
    pub(super) fn append(
        &mut self,
        entry: Entry,
        location: Option<Location>,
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
        self.cache_bytes += cached.as_ref().map_or(0, weight);
        self.slots.push_back(Slot { log_id, offset, location, cached });
        self.trim();
        Ok(())
    }

    /// Applies to the index an operation that was read from a segment file during recovery.
    pub(super) fn replay(&mut self, op: Op, location: Location) -> Result<(), String> {
        match op {
            // Skips an entry that is already purged, according to the first segment's header.
            Op::Append(e) if self.purged.is_some_and(|p| e.log_id.index <= p.index) => Ok(()),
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
                self.appended_bytes = slot.offset;
                self.cache_bytes -= slot.cached.as_ref().map_or(0, weight);
            }
        }
        self.uncached = self.uncached.min(self.slots.len());
    }

    /// Drops the entries up to `through`.
    pub(super) fn purge(&mut self, through: LogId) {
        while self.slots.front().is_some_and(|s| s.log_id.index <= through.index) {
            if let Some(slot) = self.slots.pop_front() {
                self.cache_bytes -= slot.cached.as_ref().map_or(0, weight);
                self.uncached = self.uncached.saturating_sub(1);
            }
        }
        if self.purged.is_none_or(|p| p.index < through.index) {
            self.purged = Some(through);
        }
    }

    /// Records that an entry is on disk.
    pub(super) fn written(&mut self, log_id: &LogId, location: Location) {
        let at = log_id.index.checked_sub(self.first_index());
        let slot = at.and_then(|at| self.slots.get_mut(at as usize));
        if let Some(slot) = slot.filter(|s| s.log_id == *log_id) {
            slot.location = Some(location);
        }
        self.trim();
    }

    fn trim(&mut self) {
        while self.cache_bytes > self.cache_bytes_max {
            let Some(slot) = self.slots.get_mut(self.uncached) else { return };
            if slot.cached.is_some() && slot.location.is_none() {
                return;
            }
            self.cache_bytes -= slot.cached.take().as_ref().map_or(0, weight);
            self.uncached += 1;
        }
    }

    /// The entries of `[start, end)` that exist.
    pub(super) fn range(&self, start: u64, end: u64) -> Vec<Found> {
        let (from, to) = (self.position(start), self.position(end));
        if from >= to {
            return Vec::new();
        }
        self.slots
            .range(from..to)
            .filter_map(|s| match (&s.cached, s.location) {
                (Some(entry), _) => Some(Found::Cached(entry.clone())),
                (None, Some(location)) => Some(Found::OnDisk(s.log_id, location)),
                // This can't happen: `trim` never evicts an entry from the cache before it is on
                // disk.
                (None, None) => None,
            })
            .collect()
    }
}
