//! Counters and small settings: fixed 8-byte values, so that every count is O(1).

use crate::StateReader;
use crate::state::kv::Kv;
use crate::state::tables::{COUNTER_TABLE, corrupt_record_error};
use ebb_metaplane_protocol::FsResult;

/// Names one of the 64-bit values, counters as well as settings, that the state machine keeps in
/// its key-value store. The discriminants are part of the on-disk format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum StateCounter {
    /// Number of commands applied so far. It serves as the current command's sequence number.
    Sequence = 0,
    /// The state machine's clock: the latest timestamp of all applied log entries.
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
    /// An S3 listing is not imported if it began before the command with this sequence number. Such
    /// an old listing could bring back deleted names whose tombstones are gone.
    OldestListing = 14,
    ShuttingDown = 15,
    DesiredNodes = 16,
    WakeNodes = 17,
    ClusterHigh = 18,
    ClusterLow = 19,
    Incarnation = 20,
    /// 1 once the command `Format` has initialised the state machine.
    Formatted = 21,
    Notices = 22,
    Moves = 23,
    /// Number of changes of the cluster map, including those that don't raise its version.
    MapEdits = 24,
    /// The number of placement groups, encoded as a `PgCount`.
    PgCount = 25,
    /// Number of files whose data was lost with an abandoned data node.
    LostFiles = 26,
    /// Desired number of members of each placement group; 0 means 1.
    Replicas = 27,
    /// Number of in-sync members that a placement group needs to accept writes; 0 means 1.
    MinInSync = 28,
    /// Number of `ebb fsck` repair commands that have corrected counters. Each correction says what
    /// this number was during fsck's check, and is ignored if the number has risen since. So no
    /// correction is applied twice.
    Repairs = 29,
    /// 1 while a namespace dump is being loaded. New sessions and imports from S3 are refused
    /// meanwhile.
    Loading = 30,
    /// Length of the prefix that S3 requests add to each key.
    BucketPrefixBytes = 31,
    /// A copy of the cluster map's version, so that opening a file needn't decode the map for the
    /// signed access grant. If it is 0, the version must be read from the map.
    MapVersion = 32,
    /// A bit mask with one bit per pool of placement groups. A set bit means that the pool's groups
    /// have been created. If the bit is clear, the groups may still exist; only the cluster map can
    /// tell.
    OpenPools = 33,
    /// Number of volumes in the user table.
    Volumes = 34,
    /// The next inode id for the background pass that recomputes which volume each inode belongs to
    /// ([`crate::users::volume`]). 0: no pass is running.
    StampFrom = 35,
    /// This metadata shard's index (byte 0) and the number of shards (byte 1). If the whole value
    /// is 0, this is the only shard.
    Shard = 36,
    /// A rename from another metadata shard can't be committed if it began before the command with
    /// this sequence number. Such a rename counts as aborted.
    OldestTransaction = 37,
    NextMessage = 38,
    /// Number of renames from other metadata shards that were committed here.
    Renames = 39,
    /// The limits of automatic sizing, encoded by
    /// [`ebb_metaplane_protocol::admin::AutoscaleLimits::to_bits`]. 0: automatic sizing is off.
    Sizing = 40,
    NextJob = 41,
    /// 1 if the cluster is read-only: only files of jobs can be changed.
    ReadOnly = 42,
    /// The user table's version.
    UserTable = 43,
    /// Number of sessions that have ended.
    SessionsEnded = 44,
    /// Number of billing lines (one per hour and volume) that aren't written to the bucket yet.
    Lines = 45,
    /// Bytes of small files' content that the state machine stores ([`crate::tree::inline_data`]).
    /// The first 2 KiB of each file don't count, because the file's other records take that much
    /// space anyway.
    ///
    /// The next counter, `JobInlineBytes`, counts only those of these bytes that are in jobs'
    /// temporary files.
    InlineBytes = 46,
    JobInlineBytes = 47,
    /// Bytes reserved for the content of small files that clients may still send from their
    /// delegated directories. This is the sum over all volumes ([`crate::users::quota`]).
    ReservedInlineBytes = 48,
    /// Number of inodes that are directories. They are never evicted.
    Directories = 49,
    /// The limit of `InlineBytes`; 0 means the default.
    InlineBytesMax = 50,
    /// The cluster version; 0 means 1.
    ClusterVersion = 51,
    /// 1 while an operator keeps the cluster version from rising by itself.
    UpgradeHeld = 52,
    /// 1 after another cluster has taken the first bucket.
    BucketLost = 53,
    /// 1 while the load of a dump drops the names that were imported from the bucket before it.
    DroppingImportedNames = 54,
}

/// The counters that sum up records or bytes, and that `ebb fsck` can therefore recount.
pub(crate) const COUNTERS_RECOUNTED_BY_FSCK: [StateCounter; 12] = [
    StateCounter::Inodes,
    StateCounter::Directories,
    StateCounter::UsedBytes,
    StateCounter::DirtyInodes,
    StateCounter::PendingKeys,
    StateCounter::Sessions,
    StateCounter::Tombstones,
    StateCounter::Notices,
    StateCounter::Moves,
    StateCounter::LostFiles,
    StateCounter::InlineBytes,
    StateCounter::JobInlineBytes,
];

/// The counters that allocate ids. Each must be at least as high as the highest id in use.
pub(crate) const ID_COUNTERS: [StateCounter; 7] = [
    StateCounter::NextInode,
    StateCounter::NextHandle,
    StateCounter::NextSession,
    StateCounter::NextNotice,
    StateCounter::NextNode,
    StateCounter::NextMove,
    StateCounter::NextJob,
];

impl StateReader<'_> {
    pub(crate) fn counter(&self, c: StateCounter) -> FsResult<u64> {
        let memo = self.0.decoded_record_cache();
        if let Some(known) = memo.and_then(|m| m.counter_value(c as u8)) {
            return Ok(known);
        }
        let value = match self.0.get(&[COUNTER_TABLE, c as u8]) {
            None => 0,
            Some(v) => u64::from_le_bytes(
                v.as_slice().try_into().map_err(|_| corrupt_record_error("counter"))?,
            ),
        };
        if let Some(memo) = memo {
            memo.insert_counter_value(c as u8, value);
        }
        Ok(value)
    }
}

impl dyn Kv + '_ {
    pub(crate) fn set_counter(&mut self, c: StateCounter, v: u64) {
        self.put(&[COUNTER_TABLE, c as u8], &v.to_le_bytes());
    }
    /// Adds to a counter (never below zero) and returns the new value.
    pub(crate) fn add_to_counter(&mut self, c: StateCounter, by: i64) -> FsResult<u64> {
        if by == 0 {
            return StateReader(self).counter(c);
        }
        let v = StateReader(self).counter(c)?.saturating_add_signed(by);
        self.set_counter(c, v);
        Ok(v)
    }
    /// Increments a counter, and returns its new value. So a counter that allocates ids gives out 1
    /// first.
    pub(crate) fn increment_counter(&mut self, c: StateCounter) -> FsResult<u64> {
        self.add_to_counter(c, 1)
    }
}
