//! The Raft log's index in memory: the id of every entry, its position on disk, and a cache of the
//! newest entries. Does no I/O.
//!
//! The index's memory is bounded, as invariant I9 requires. Ids and positions take some 70 bytes
//! per entry, and are dropped when the log is purged. The cache has a limit in bytes, but entries
//! that aren't on disk yet are never evicted.

use super::super::{Entry, LogId};
use super::LogSize;
use super::frame::{LogOp, OP_HEADER_BYTES};
use openraft::EntryPayload;
use std::collections::VecDeque;

/// Where a log entry is stored: its segment file, and its offset and length in that file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryLocation {
    pub(super) segment_number: u64,
    pub(super) offset: u64,
    pub(super) length_bytes: u32,
}

#[derive(Debug)]
struct IndexedLogEntry {
    log_id: LogId,
    /// The total bytes of all entries that were appended before this entry
    /// ([`RaftLogIndex::bytes_appended_since_open`] at that time).
    cumulative_start_byte_offset: u64,
    location: Option<EntryLocation>,
    /// Boxed, because few entries are cached, and the index may have millions.
    cached_entry: Option<Box<Entry>>,
}

const _: () = assert!(size_of::<IndexedLogEntry>() <= 72);

/// The result of looking up a log entry: the cached entry, or its position on disk.
#[derive(Debug)]
pub(super) enum EntryOrLocation {
    Cached(Entry),
    OnDisk(LogId, EntryLocation),
}

/// The in-memory index of the Raft log: each entry's id and position on disk, and a cache of the
/// newest entries.
#[derive(Debug)]
pub(super) struct RaftLogIndex {
    entries: VecDeque<IndexedLogEntry>,
    last_purged: Option<LogId>,
    cache_used_bytes: usize,
    cache_bytes_max: usize,
    /// The number of items at the front of `entries` that cache eviction has already passed. They
    /// have no `cached_entry`, so the next eviction starts after them.
    evicted_entry_count: usize,
    bytes_appended_since_open: u64,
}

/// Returns the size in bytes of a Raft log entry: a fixed header plus the encoded commands. An
/// entry without commands counts as just the header.
pub(crate) fn entry_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(p) => OP_HEADER_BYTES + p.encoded().len(),
        _ => OP_HEADER_BYTES,
    }
}

fn cache_cost_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        // 256 bytes estimate the fixed overhead of a cached entry. The commands count twice,
        // because they are cached both encoded and decoded, and the two forms have about the same
        // size.
        EntryPayload::Normal(p) => 256 + p.encoded().len() * 2,
        _ => 256,
    }
}

impl RaftLogIndex {
    pub(super) fn new(cache_bytes_max: usize) -> Self {
        Self {
            entries: VecDeque::new(),
            last_purged: None,
            cache_used_bytes: 0,
            cache_bytes_max,
            evicted_entry_count: 0,
            bytes_appended_since_open: 0,
        }
    }

    pub(super) fn last_purged(&self) -> Option<LogId> {
        self.last_purged
    }
    pub(super) fn set_last_purged(&mut self, purged: Option<LogId>) {
        self.last_purged = purged;
    }
    /// Returns the total bytes of the entries that were recovered or appended since the log was
    /// opened. Purged entries still count, but truncated ones don't.
    pub(super) fn bytes_appended_since_open(&self) -> u64 {
        self.bytes_appended_since_open
    }
    /// Returns the id of the last log entry, or of the last purged entry if the log is empty.
    pub(super) fn last_log_id(&self) -> Option<LogId> {
        self.entries.back().map(|s| s.log_id).or(self.last_purged)
    }
    fn first_index(&self) -> u64 {
        self.entries.front().map_or(0, |s| s.log_id.index)
    }

    /// Converts a log index to a position in `entries`, clamped to the entries that exist.
    fn position_of_log_index(&self, index: u64) -> usize {
        index.saturating_sub(self.first_index()).min(self.entries.len() as u64) as usize
    }
    fn cumulative_byte_offset_at(&self, position: usize) -> u64 {
        self.entries
            .get(position)
            .map_or(self.bytes_appended_since_open, |s| s.cumulative_start_byte_offset)
    }

    /// Returns the total bytes and the number of the log's entries with an index in `[start, end)`.
    pub(super) fn size_between(&self, start: u64, end: u64) -> LogSize {
        let (from, to) =
            (self.position_of_log_index(start.min(end)), self.position_of_log_index(end));
        LogSize {
            bytes: self.cumulative_byte_offset_at(to) - self.cumulative_byte_offset_at(from),
            entry_count: (to - from) as u64,
        }
    }

    /// Returns the first index of the longest suffix of the log that fits into `size_max`, both in
    /// bytes and in number of entries.
    pub(super) fn first_index_of_newest_entries(&self, size_max: LogSize) -> u64 {
        let by_bytes = self.entries.partition_point(|s| {
            self.bytes_appended_since_open - s.cumulative_start_byte_offset > size_max.bytes
        });
        let by_entries = (self.entries.len() as u64).saturating_sub(size_max.entry_count);
        self.first_index() + by_entries.max(by_bytes as u64)
    }

    /// Returns the log index at which a read from the index `start` must stop (exclusive) in order
    /// to read about `bytes` bytes. The entry that crosses this limit is still included.
    pub(super) fn end_log_index_for_byte_limit(&self, start: u64, bytes: u64) -> u64 {
        let limit = self.cumulative_byte_offset_at(self.position_of_log_index(start)) + bytes;
        self.first_index()
            + self.entries.partition_point(|s| s.cumulative_start_byte_offset < limit) as u64
    }

    /// Appends an entry. Fails unless the entry directly follows the last one. An empty log also
    /// accepts a later index.
    pub(super) fn append(
        &mut self,
        entry: Entry,
        location: Option<EntryLocation>,
    ) -> Result<(), String> {
        let index = entry.log_id.index;
        let next = self.last_log_id().map_or(0, |id| id.index + 1);
        // A log that begins after a snapshot may begin at any index.
        if !(self.entries.is_empty() && index >= next) && index != next {
            return Err(format!("entry {index} where {next} should be"));
        }
        let (log_id, offset) = (entry.log_id, self.bytes_appended_since_open);
        self.bytes_appended_since_open += entry_bytes(&entry) as u64;
        // An entry that is on disk already is read from there when it is needed.
        let cached_entry = location.is_none().then(|| Box::new(entry));
        self.cache_used_bytes += cached_entry.as_deref().map_or(0, cache_cost_bytes);
        self.entries.push_back(IndexedLogEntry {
            log_id,
            cumulative_start_byte_offset: offset,
            location,
            cached_entry,
        });
        self.evict_over_cache_limit();
        Ok(())
    }

    /// Applies to the index an operation that was read from a segment file during recovery.
    pub(super) fn replay(&mut self, op: LogOp, location: EntryLocation) -> Result<(), String> {
        match op {
            // The oldest segment file may still contain entries that were purged. Its header names
            // the last purged entry, so entries up to that one are skipped.
            LogOp::Append(e) if self.last_purged.is_some_and(|p| e.log_id.index <= p.index) => {
                Ok(())
            }
            LogOp::Append(entry) => self.append(entry, Some(location)),
            LogOp::Truncate(after) => {
                self.truncate_after(after);
                Ok(())
            }
            LogOp::Purge(through) => {
                self.purge(through);
                Ok(())
            }
        }
    }

    /// Drops the log entries after `keep` from the index. With `None`, drops all entries.
    pub(super) fn truncate_after(&mut self, keep: Option<LogId>) {
        while let Some(slot) =
            self.entries.pop_back_if(|s| keep.is_none_or(|k| s.log_id.index > k.index))
        {
            self.bytes_appended_since_open = slot.cumulative_start_byte_offset;
            self.cache_used_bytes -= slot.cached_entry.as_deref().map_or(0, cache_cost_bytes);
        }
        self.evicted_entry_count = self.evicted_entry_count.min(self.entries.len());
    }

    /// Drops the entries up to `through`.
    pub(super) fn purge(&mut self, through: LogId) {
        while let Some(slot) = self.entries.pop_front_if(|s| s.log_id.index <= through.index) {
            self.cache_used_bytes -= slot.cached_entry.as_deref().map_or(0, cache_cost_bytes);
            self.evicted_entry_count = self.evicted_entry_count.saturating_sub(1);
        }
        if self.last_purged.is_none_or(|p| p.index < through.index) {
            self.last_purged = Some(through);
        }
    }

    /// Records that an entry is on disk.
    pub(super) fn set_entry_disk_location(&mut self, log_id: &LogId, location: EntryLocation) {
        let at = log_id.index.checked_sub(self.first_index());
        let slot = at.and_then(|at| self.entries.get_mut(at as usize));
        if let Some(slot) = slot.filter(|s| s.log_id == *log_id) {
            slot.location = Some(location);
        }
        self.evict_over_cache_limit();
    }

    fn evict_over_cache_limit(&mut self) {
        while self.cache_used_bytes > self.cache_bytes_max {
            let Some(slot) = self.entries.get_mut(self.evicted_entry_count) else { return };
            if slot.cached_entry.is_some() && slot.location.is_none() {
                return;
            }
            self.cache_used_bytes -=
                slot.cached_entry.take().as_deref().map_or(0, cache_cost_bytes);
            self.evicted_entry_count += 1;
        }
    }

    /// The entries of `[start, end)` that exist.
    pub(super) fn range(&self, start: u64, end: u64) -> Vec<EntryOrLocation> {
        let (from, to) = (self.position_of_log_index(start), self.position_of_log_index(end));
        if from >= to {
            return Vec::new();
        }
        self.entries
            .range(from..to)
            .filter_map(|s| match (&s.cached_entry, s.location) {
                (Some(entry), _) => Some(EntryOrLocation::Cached(Entry::clone(entry))),
                (None, Some(location)) => Some(EntryOrLocation::OnDisk(s.log_id, location)),
                // This can't happen: `evict_over_cache_limit` never evicts an entry before it is on
                // disk.
                (None, None) => None,
            })
            .collect()
    }
}
