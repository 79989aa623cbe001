//! Findings of a check of the namespace (`ebb fsck`), and their repairs.
//!
//! A finding names an invariant that the checked state violates. A repair is a command that checks
//! the invariant again when the command is applied. A repair changes nothing if the invariant holds
//! by then, never deletes a name or a byte that something else needs, and has no further effect
//! when repeated.

use crate::op::EntryName;
use ebb_dataplane_protocol::{CoreRef, HandleId, InodeId, PgId, SessionId, VolumeId};
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of repairs in a call, and of findings in a reply.
pub const FINDINGS_PER_CALL_MAX: usize = 1_000;

/// An invariant of the namespace that `ebb fsck` checks.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    Hash,
    PartialOrd,
    Ord,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Invariant {
    /// Each record can be read, and belongs to a known table.
    Readable,
    /// Each directory entry refers to an existing inode, and that inode records the same name and
    /// directory.
    Name,
    /// Each inode that has a name is listed in its parent directory.
    Orphan,
    /// Each directory is reachable from the root directory.
    Loop,
    /// An inode without a name is open, or is being deleted.
    Unnamed,
    /// The link count of a directory is two plus the number of its subdirectories, and the link
    /// count of a file is the number of its names. The hard links of a file refer to each other.
    Links,
    /// Each directory has the right count of the directories in its subtree that aren't completely
    /// listed from S3.
    Listed,
    /// Each directory records the maximum length of the S3 keys below it.
    Depth,
    /// The dirty queue has exactly the inodes that S3 doesn't have yet (I2).
    Queue,
    /// Each placement group lists exactly the files of which the group may have the only copy
    /// (R23).
    Held,
    /// Each S3 key is owned by the inode whose bytes its object holds, and by no other inode.
    Owner,
    /// Each clean inode is stored in S3 under the key that matches its path (I3).
    Clean,
    /// Each counter that allocates ids is above all ids in use.
    Numbers,
    /// Each running flush has a record of its attempt to write the S3 object.
    Flush,
    /// Each handle belongs to a live session and an existing inode, and is in all tables that index
    /// handles.
    Handle,
    /// Each session has the right counts of its handles and remembered replies.
    Session,
    /// Each reply that is remembered for retries belongs to a live session.
    Reply,
    /// Each attempt to change an S3 key can be found by the attempt's nonce.
    Attempt,
    /// Each object that this cluster wrote and no longer needs is scheduled for deletion (I6).
    Garbage,
    /// Each tombstone (the record of a deleted S3 key) is in both tables of tombstones.
    Tombstone,
    /// Each pending truncate has a queued message that tells the file's primaries about the
    /// truncate.
    Truncate,
    /// The cluster map has all placement groups, and their members are on known nodes.
    Map,
    /// The stored counters match the records that they count.
    Count,
    /// An inode's flag for extended attributes is set exactly if the inode has any.
    Xattrs,
    /// Each inode is in the volume that its path implies, and the usage totals of each volume are
    /// right.
    Volume,
    /// Exactly the inodes below `.ebb` are marked as belonging to a job, and each job has its
    /// directory.
    Job,
    /// The table of inline data has a record exactly for the inodes that say they have inline data.
    InlineData,
}

/// A violation of an invariant that `ebb fsck` found.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Finding {
    /// The invariant that is violated.
    pub invariant: Invariant,
    /// Where and how the invariant is violated, as a text for operators.
    pub description: String,
    /// The proposed repair. `None`: the right state can't be known.
    pub repair: Option<Repair>,
}

/// A change of the metadata that fixes one [`Finding`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Repair {
    /// Rebuilds what follows from the inode's record: its entry in the dirty queue, its entries in
    /// placement groups, the ownership of its S3 key, and a directory's counts.
    Derive(InodeId),
    /// Fixes a directory entry: deletes the entry if it has no inode, or makes it the inode's name
    /// if the inode has no other name.
    Name(InodeId, EntryName),
    /// Restores an inode's name, or names it `lost+found-<id>` in the root directory if that name
    /// is taken. Deletes an inode without name and handle.
    Orphan(InodeId),
    /// Rewrites a handle's records in all tables, or deletes the handle if its session or inode is
    /// gone.
    Handle(HandleId),
    /// Counts a session's handles and replies again.
    Session(SessionId),
    /// Marks a clean inode that S3 doesn't have as dirty, so that it is stored again.
    Dirty(InodeId),
    /// Aborts a flush that has no record of its attempt to write the S3 object.
    Flush(InodeId),
    /// Restores the index from nonce to attempt for this S3 key, and decides again whether the
    /// key's object must be deleted.
    Key(String),
    /// Deletes the derived record with this database key, because it contradicts the record that it
    /// was derived from.
    Record(Vec<u8>),
    /// Writes the tombstone of this deleted S3 key into both tables of tombstones.
    Tombstone(String),
    /// Raises a counter that allocates ids to a minimum value: (counter, minimum).
    AtLeast(u8, u64),
    /// Corrects a counter by a difference. The repair applies only while the number of repairs is
    /// still `repairs`, so it can't be applied twice.
    Count {
        /// The counter's number.
        counter: u8,
        /// The correction: the right value minus the value that was found.
        by: i64,
        /// The number of repairs that had been applied when the check found the wrong value.
        repairs: u64,
    },
    /// Rebuilds the records that are derived from the user table and the jobs, and checks each
    /// inode's volume.
    Volumes,
    /// Corrects the usage totals of a volume.
    Usage {
        /// The volume.
        volume: VolumeId,
        /// The corrections (right value minus found value) of: names, bytes, bytes of unlinked
        /// files, unlinked files, and bytes of inline data.
        by: [i64; 5],
        /// The number of repairs that had been applied when the check found the wrong totals.
        repairs: u64,
    },
}

/// How much a check has read.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct FsckScanCounts {
    /// Records of any table.
    pub records: u64,
    /// Number of inodes read.
    pub inodes: u64,
    /// Number of directory entries read.
    pub names: u64,
    /// Total size of the files read, in bytes.
    pub bytes: u64,
    /// Inodes that S3 does not hold yet.
    pub dirty: u64,
}

impl FsckScanCounts {
    /// Adds the counts of another metadata shard.
    pub fn merge(&mut self, other: &Self) {
        self.records += other.records;
        self.inodes += other.inodes;
        self.names += other.names;
        self.bytes += other.bytes;
        self.dirty += other.dirty;
    }
}

/// Dirty data on a core that the namespace doesn't know of.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct StrayDirtyData {
    /// The core that has the dirty data.
    pub core: CoreRef,
    /// The placement group.
    pub pg: PgId,
    /// The inode.
    pub inode: InodeId,
    /// Whether the namespace has the inode, as a clean inode. If false, the inode doesn't exist.
    pub known: bool,
}

/// Result of comparing the dirty data of data nodes with the namespace.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct StrayDataReport {
    /// Number of dirty inodes that were compared.
    pub compared: u64,
    /// The dirty data that the namespace doesn't know of, sorted.
    pub strays: Vec<StrayDirtyData>,
    /// One message for each core that didn't answer, with the reason.
    pub silent: Vec<String>,
}

/// Progress of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CheckProgress {
    /// The number that identifies this check. The caller passes it in its next call to continue.
    pub check_id: u64,
    /// Counts of the records that the check has read so far.
    pub scan_counts: FsckScanCounts,
    /// Approximate total number of records to check; 0: unknown.
    pub estimated_total_records: u64,
    /// Findings since the previous call.
    pub findings: Vec<Finding>,
    /// Number of findings that were omitted, because there were too many to keep.
    pub omitted_finding_count: u64,
    /// Whether the check has ended.
    pub is_done: bool,
}

impl CheckProgress {
    /// A copy without the findings.
    pub fn clone_without_findings(&self) -> Self {
        let Self {
            check_id,
            scan_counts,
            estimated_total_records,
            omitted_finding_count,
            is_done,
            ..
        } = *self;
        Self {
            check_id,
            scan_counts,
            estimated_total_records,
            findings: Vec::new(),
            omitted_finding_count,
            is_done,
        }
    }
}
