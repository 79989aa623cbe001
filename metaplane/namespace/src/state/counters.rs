//! Counters and small settings: fixed 8-byte values, so that every count is O(1).

use crate::Reader;
use crate::state::kv::Kv;
use crate::state::tables::{COUNTER_TABLE, corrupt};
use ebb_metaplane_protocol::FsResult;

/// A counter; its number is part of the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Counter {
    /// Commands applied.
    Sequence = 0,
    /// The highest time of a log entry so far.
    Clock = 1,
    NextInode = 2,
    NextHandle = 3,
    NextSession = 4,
    NextNotice = 5,
    NextNode = 6,
    NextMove = 7,
    Inodes = 8,
    UsedBytes = 9,
    DirtyInodes = 10,
    PendingKeys = 11,
    Sessions = 12,
    Tombstones = 13,
    /// Listings from before this sequence are refused: the deletes since then are forgotten.
    OldestListing = 14,
    ShuttingDown = 15,
    DesiredNodes = 16,
    WakeNodes = 17,
    ClusterHigh = 18,
    ClusterLow = 19,
    Incarnation = 20,
    /// 1 when formatted.
    Formatted = 21,
    Notices = 22,
    Moves = 23,
    /// Placement groups.
    PgCount = 25,
    /// Files whose data was lost with an abandoned node.
    LostFiles = 26,
    /// Wanted members of each group; 0 means 1.
    Replicas = 27,
    /// In-sync members of each group that writes need; 0 means 1.
    MinInSync = 28,
    /// Number of repaired counts.
    Repairs = 29,
    /// 1 while a dump is loaded: everything else is refused.
    Loading = 30,
    /// The cluster map's version, so that a grant needn't read the whole map. 0: written by an
    /// older version; the map has it.
    MapVersion = 32,
    /// Pools that have groups, one bit each. Others may have groups, too: see the map.
    OpenPools = 33,
    /// Volumes of the user table.
    Volumes = 34,
    /// The next inode of the volume pass ([`crate::users::volume`]); 0: no pass runs.
    StampFrom = 35,
    /// Number of this metadata shard; the next byte is the number of shards. 0: the only one.
    Shard = 36,
    /// Transactions with other metadata shards that began before this sequence and aren't committed
    /// never will be.
    OldestTransaction = 37,
    NextMessage = 38,
    /// Renames from other metadata shards.
    Renames = 39,
    /// [`ebb_metaplane_protocol::admin::Sizing::to_bits`]; 0: a person sets the number of nodes.
    Sizing = 40,
    NextJob = 41,
    /// 1: only files of jobs can be changed.
    ReadOnly = 42,
    /// The user table's version.
    UserTable = 43,
    /// Grows when a token's session ends.
    SessionsEnded = 44,
    /// Lines of the bill.
    Lines = 45,
    /// The weight of all inline data ([`crate::tree::inline_data`]), and of that in jobs.
    InlineBytes = 46,
    JobInlineBytes = 47,
    /// The weight of inline data that all accounts have reserved ([`crate::users::quota`]).
    ReservedInlineBytes = 48,
}

/// Counters that count records or bytes.
pub(crate) const RECORD_COUNTERS: [Counter; 11] = [
    Counter::Inodes,
    Counter::UsedBytes,
    Counter::DirtyInodes,
    Counter::PendingKeys,
    Counter::Sessions,
    Counter::Tombstones,
    Counter::Notices,
    Counter::Moves,
    Counter::LostFiles,
    Counter::InlineBytes,
    Counter::JobInlineBytes,
];

/// Counters for new numbers.
pub(crate) const ID_COUNTERS: [Counter; 7] = [
    Counter::NextInode,
    Counter::NextHandle,
    Counter::NextSession,
    Counter::NextNotice,
    Counter::NextNode,
    Counter::NextMove,
    Counter::NextJob,
];

impl Counter {
    /// The counter of this number, if checks and repairs cover it.
    pub(crate) fn of(number: u8) -> Option<Self> {
        let known = RECORD_COUNTERS.into_iter().chain(ID_COUNTERS);
        known.into_iter().find(|c| *c as u8 == number)
    }
}

impl Reader<'_> {
    pub(crate) fn counter(&self, c: Counter) -> FsResult<u64> {
        let memo = self.0.memo();
        if let Some(known) = memo.and_then(|m| m.number(c as u8)) {
            return Ok(known);
        }
        let value = match self.0.get(&[COUNTER_TABLE, c as u8]) {
            None => 0,
            Some(v) => u64::from_le_bytes(v.as_slice().try_into().map_err(|_| corrupt("counter"))?),
        };
        if let Some(memo) = memo {
            memo.cache_counter(c as u8, value);
        }
        Ok(value)
    }
}

impl dyn Kv + '_ {
    pub(crate) fn set_counter(&mut self, c: Counter, v: u64) {
        self.put(&[COUNTER_TABLE, c as u8], &v.to_le_bytes());
    }
    /// Adds to a counter (never below zero) and returns the new value.
    pub(crate) fn add(&mut self, c: Counter, by: i64) -> FsResult<u64> {
        if by == 0 {
            return Reader(self).counter(c);
        }
        let v = Reader(self).counter(c)?.saturating_add_signed(by);
        self.set_counter(c, v);
        Ok(v)
    }
    /// Increments a counter and returns it: the first id is 1.
    pub(crate) fn next(&mut self, c: Counter) -> FsResult<u64> {
        self.add(c, 1)
    }
}
