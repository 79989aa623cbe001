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
    /// Invariant: each record in the metadata database can be decoded, and belongs to a known
    /// table.
    Readable,
    /// Invariant: each directory entry refers to an existing inode, and that inode records the same
    /// name and directory.
    Name,
    /// Invariant: no inode is an orphan. Each inode that has a name is listed in its parent
    /// directory.
    Orphan,
    /// Invariant: directories form no loop. Each directory is reachable from the root directory.
    Loop,
    /// Invariant: an inode without a name exists only while it is open or is being deleted.
    Unnamed,
    /// Invariant: link counts are right. A directory counts two plus its subdirectories, and a file
    /// counts its names. The hard links of a file refer to each other.
    Links,
    /// Invariant: each directory correctly counts how many directories in its subtree aren't
    /// fully listed from S3, and its record of evicted files fits its listing.
    Listed,
    /// Invariant: each directory records the length of the longest S3 key below it.
    Depth,
    /// Invariant: the queue of inodes that wait for a flush to S3 has all dirty inodes, and no
    /// others (I2).
    Queue,
    /// Invariant: for each placement group, the metadata correctly lists the files that may have
    /// dirty data there. The leader needs this list to know whether the group's lost member can be
    /// replaced without data loss (R23).
    Held,
    /// Invariant: if an S3 object holds an inode's bytes, then that inode, and no other, is
    /// recorded as the owner of the object's key.
    Owner,
    /// Invariant: each clean inode is stored in S3 under the key that matches its path (I3).
    Clean,
    /// Invariant: each counter that allocates ids is higher than all ids in use, so no id is given
    /// out twice.
    Numbers,
    /// Invariant: for each flush in progress, the state machine has a record of the flush's S3
    /// request.
    Flush,
    /// Invariant: each handle belongs to a live session and an existing inode, and is in all tables
    /// that index handles.
    Handle,
    /// Invariant: each session has the right counts of its handles and of the replies that are
    /// remembered for its retries.
    Session,
    /// Invariant: each reply that the state machine remembers for a client's retries belongs to a
    /// live session.
    Reply,
    /// Invariant: each recorded S3 request that changes a key is also in the index by request nonce
    /// (the request's random id).
    Attempt,
    /// Invariant: each S3 object that this cluster wrote and no longer needs is scheduled for
    /// deletion (I6).
    Garbage,
    /// Invariant: the tombstone of each deleted S3 key is both in the table by key and in the table
    /// by age.
    Tombstone,
    /// Invariant: for each truncate that data nodes have yet to apply, a notification to the file's
    /// primaries is queued.
    Truncate,
    /// Invariant: the cluster map has all placement groups, and their members are on known nodes.
    Map,
    /// Invariant: each stored counter equals the number of records that it counts.
    Count,
    /// Invariant: an inode's flag for extended attributes is set if the inode has any, and is clear
    /// otherwise.
    Xattrs,
    /// Invariant: each inode is in the volume that its path implies, and the usage totals of each
    /// volume are right.
    Volume,
    /// Invariant: each job (a temporary directory below `.ebb`) has its directory. All inodes below
    /// `.ebb`, and no others, are marked as belonging to a job.
    Job,
    /// Invariant: an inode is marked as having inline data (a small file's bytes, kept in the
    /// metadata) if and only if the table of inline data has a record for it.
    InlineData,
}

/// A violation of an invariant that `ebb fsck` found.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FsckFinding {
    /// The invariant that is violated.
    pub invariant: Invariant,
    /// Where and how the invariant is violated, as a text for operators.
    pub description: String,
    /// The proposed repair. `None`: the right state can't be known.
    pub repair: Option<Repair>,
}

/// A change of the metadata that fixes one [`FsckFinding`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Repair {
    /// Rebuilds the records that are derived from this inode, such as:
    ///
    /// - its entry in the queue of dirty inodes
    /// - its entries in the placement groups' lists of dirty files
    /// - the ownership of its S3 key
    /// - its link count, and a directory's other counts
    Derive(InodeId),
    /// Fixes the entry with this name in this directory. Deletes the entry if its inode doesn't
    /// exist. If no other entry leads to the inode, updates the inode to record this name and
    /// directory.
    Name(InodeId, EntryName),
    /// Puts an orphaned inode back into its parent directory. If that directory is gone or
    /// unreachable, or another inode has taken the name there, the orphan becomes `lost+found-<id>`
    /// in the root directory. Deletes an inode that has no name and can't be open.
    Orphan(InodeId),
    /// Rewrites the records of an open file handle in each table that indexes handles. Deletes the
    /// handle instead if its session or inode is gone.
    Handle(HandleId),
    /// Corrects a session's stored counts, by recounting its open handles and the replies that are
    /// remembered for its retries.
    Session(SessionId),
    /// Marks an inode as dirty, so that it is flushed again. Repairs an inode that is recorded as
    /// clean although S3 doesn't have it.
    Dirty(InodeId),
    /// Aborts the inode's flush to S3, if the flush is stuck. It is stuck if the inode is marked as
    /// being flushed, but the state machine has no record of an S3 request for it.
    Flush(InodeId),
    /// Repairs the state machine's records about this S3 key:
    ///
    /// - restores the index entries by which the key's S3 requests are found from their random ids
    ///   (nonces);
    /// - decides again whether the key's object must be deleted.
    Key(String),
    /// Deletes the record with this database key. The record is derived data, such as an index
    /// entry, and contradicts the record that it was derived from.
    Record(Vec<u8>),
    /// Repairs the tombstone of this deleted S3 key. Tombstones are stored in two tables, one
    /// indexed by key and one by age. The repair writes the tombstone into both.
    Tombstone(String),
    /// Raises an id counter, so that it allocates no id that is in use. The fields are the
    /// counter's id and its new minimum value.
    AtLeast(u8, u64),
    /// Corrects a stored counter by adding a difference. The repair is skipped if another command
    /// has applied a `Count` or `Usage` repair since the check, so the difference can't be added
    /// twice.
    Count {
        /// The id of the state machine's counter to correct.
        counter: u8,
        /// The amount to add to the counter: the right value minus the stored value.
        by: i64,
        /// How many commands with a `Count` or `Usage` repair the state machine had applied at the
        /// time of the check. If that number has changed, this repair is skipped, so it can't be
        /// applied twice.
        repairs: u64,
    },
    /// Rewrites the state machine's volume records from the user table and the list of jobs
    /// (temporary directories). Also starts a background pass that corrects each inode's volume id.
    Volumes,
    /// Corrects the usage totals of a volume.
    Usage {
        /// The volume whose usage totals are wrong.
        volume: VolumeId,
        /// The amounts to add to the volume's usage totals (right value minus stored value). In
        /// order: directory entries, bytes, bytes of unlinked files, number of unlinked files, and
        /// bytes of inline data.
        by: [i64; 5],
        /// How many commands with a `Count` or `Usage` repair the state machine had applied at the
        /// time of the check. If that number has changed, this repair is skipped, so it can't be
        /// applied twice.
        repairs: u64,
    },
}

/// How much a check has read.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct FsckScanCounts {
    /// Number of database records that `ebb fsck` has read, from all tables.
    pub records: u64,
    /// Number of inodes read.
    pub inodes: u64,
    /// Number of directory entries read.
    pub names: u64,
    /// Total size in bytes of the files whose inodes `ebb fsck` has read.
    pub bytes: u64,
    /// Number of checked inodes that are dirty, so S3 doesn't have their latest state.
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

/// Dirty data on a data node that the metadata plane doesn't know of, and so would never flush. The
/// namespace doesn't list the inode as dirty in the data's placement group.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct StrayDirtyData {
    /// The data node, and the thread (core) on that node, that has the unexpected dirty data.
    pub core: CoreRef,
    /// The placement group in which a data node has the unexpected dirty data.
    pub pg: PgId,
    /// The file of which a data node has dirty data that the namespace doesn't list.
    pub inode: InodeId,
    /// Whether the inode exists in the namespace. If it does, the namespace is wrong: it doesn't
    /// list the dirty data that a data node has of this file.
    pub known: bool,
}

/// Result of comparing the dirty data of data nodes with the namespace.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct StrayDirtyDataReport {
    /// Number of dirty inodes that the data nodes have reported. Each was checked against the
    /// namespace.
    pub compared: u64,
    /// The dirty data on data nodes that the namespace doesn't list as dirty, sorted.
    pub strays: Vec<StrayDirtyData>,
    /// One message for each core that didn't answer, with the reason.
    pub silent: Vec<String>,
}

/// Progress of a running consistency check of the namespace (`ebb fsck`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FsckProgress {
    /// The number that identifies this check. The caller passes it in its next call to continue.
    pub check_id: u64,
    /// Counts of the records that the check has read so far.
    pub scan_counts: FsckScanCounts,
    /// Approximate total number of records to check; 0: unknown.
    pub estimated_total_records: u64,
    /// Findings since the previous call.
    pub findings: Vec<FsckFinding>,
    /// Number of findings that were omitted, because there were too many to keep.
    pub omitted_finding_count: u64,
    /// Whether the check has ended.
    pub is_done: bool,
}

impl FsckProgress {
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
