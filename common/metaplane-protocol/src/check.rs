//! Findings of a check of the namespace (`ebb fsck`), and their repairs.
//!
//! A finding names a rule that the checked state broke. A repair is a command that checks the rule
//! again when it is applied. It changes nothing if the rule holds by then, never deletes a name or
//! a byte that something else needs, and has no further effect when repeated.

use crate::op::Name;
use ebb_dataplane_protocol::{CoreRef, HandleId, InodeId, PgId, SessionId, VolumeId};
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of repairs in a call, and of findings in a reply.
pub const BATCH_MAX: usize = 1_000;

/// A rule for the state of the namespace.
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
pub enum Rule {
    /// Each record can be read, and belongs to a known table.
    Readable,
    /// A name in a directory belongs to an existing inode that has this name and directory.
    Name,
    /// An inode with a name is listed in its directory.
    Orphan,
    /// Each directory is below the root.
    Loop,
    /// An inode without a name is open, or is being deleted.
    Unnamed,
    /// The link count of a directory is two plus its subdirectories; that of a file is the number
    /// of its names. The names refer to each other.
    Links,
    /// A directory counts the directories of its subtree that aren't completely listed.
    Listed,
    /// A directory knows the maximum length of the keys below it.
    Depth,
    /// The dirty queue has exactly the inodes that S3 doesn't have yet (I2).
    Queue,
    /// Each group lists exactly the files of which it may have the only copy (R23).
    Held,
    /// A key belongs to the inode whose bytes are there, and to no other.
    Owner,
    /// A clean inode is in S3 under the key that its path names (I3).
    Clean,
    /// Counters for new numbers are above all numbers in use.
    Numbers,
    /// A running flush has its attempt.
    Flush,
    /// A handle belongs to a live session and an existing inode, and is in all tables.
    Handle,
    /// The counts in a session are right.
    Session,
    /// A remembered reply belongs to a live session.
    Reply,
    /// A key's attempt can be found by its nonce.
    Attempt,
    /// An object of ours that nothing needs will be deleted (I6).
    Garbage,
    /// A remembered delete is in both of its tables.
    Tombstone,
    /// Each pending truncate has a notice that tells the primaries about it.
    Truncate,
    /// The map has all groups of the cluster, on known nodes.
    Map,
    /// Counters match the state.
    Count,
    /// An inode is marked exactly if it has extended attributes.
    Xattrs,
    /// Each inode is in the volume of its path, and the sums of each volume are right.
    Volume,
    /// Exactly what is below `.ebb` is marked as belonging to a job. A job has its directory.
    Job,
    /// The table of inline data has a record exactly for the inodes that say they have inline data.
    InlineData,
}

/// A broken rule.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Finding {
    /// The rule.
    pub rule: Rule,
    /// Where and how it is broken, as text.
    pub what: String,
    /// The repair; `None`: the right state can't be known.
    pub repair: Option<Repair>,
}

/// A repair.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Repair {
    /// Derives queue, groups, owner and a directory's counts again from the inode's record.
    Derive(InodeId),
    /// Deletes a name without an inode, or gives it to its inode if that has no other name.
    Name(InodeId, Name),
    /// Restores an inode's name, or names it `lost+found-<id>` in the root if that name is taken.
    /// Deletes an inode without name and handle.
    Orphan(InodeId),
    /// Writes a handle's tables again; deletes the handle if its session or inode is gone.
    Handle(HandleId),
    /// Counts a session's handles and replies again.
    Session(SessionId),
    /// Marks a clean inode that S3 doesn't have as dirty, so that it is stored again.
    Dirty(InodeId),
    /// Aborts a flush whose attempt is unknown.
    Flush(InodeId),
    /// Restores the nonce of a key's attempt, and decides again whether the object is deleted.
    Key(String),
    /// Deletes a record that contradicts its source.
    Record(Vec<u8>),
    /// Writes a remembered delete into both tables.
    Tombstone(String),
    /// Raises a counter for new numbers to at least this value.
    AtLeast(u8, u64),
    /// Corrects a counter. Applied once, and only in the state where it was found wrong
    /// (`repairs`).
    Count {
        /// The counter's number.
        counter: u8,
        /// The correction: the right value minus the value that was found.
        by: i64,
        /// Number of repairs in that state.
        repairs: u64,
    },
    /// Writes again what follows from the user table and the jobs, and checks each inode's volume.
    Volumes,
    /// Corrects the sums of a volume.
    Usage {
        /// The volume.
        volume: VolumeId,
        /// The corrections (right value minus found value) of: names, bytes, bytes of unlinked
        /// files, unlinked files, and bytes of inline data.
        by: [i64; 5],
        /// As in `Count`.
        repairs: u64,
    },
}

/// How much a check has read.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct Checked {
    /// Records of any table.
    pub records: u64,
    /// Inodes.
    pub inodes: u64,
    /// Names.
    pub names: u64,
    /// Bytes of files.
    pub bytes: u64,
    /// Inodes that S3 does not hold yet.
    pub dirty: u64,
}

impl Checked {
    /// Adds the counts of another metadata shard.
    pub fn add(&mut self, other: &Self) {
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
pub struct Stray {
    /// The core.
    pub core: CoreRef,
    /// The group.
    pub pg: PgId,
    /// The inode.
    pub inode: InodeId,
    /// Whether the inode exists; it is clean then.
    pub known: bool,
}

/// Result of comparing the dirty data of data nodes with the namespace.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct Strays {
    /// Number of dirty inodes that were compared.
    pub compared: u64,
    /// Unknown dirty data, in order.
    pub strays: Vec<Stray>,
    /// Cores that didn't answer, and why.
    pub silent: Vec<String>,
}

/// Progress of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CheckProgress {
    /// Number of the check, for the next call.
    pub check: u64,
    /// Counts of the records that the check has read so far.
    pub checked: Checked,
    /// Approximate number of records; 0: unknown.
    pub records: u64,
    /// Findings since the previous call.
    pub findings: Vec<Finding>,
    /// Number of further findings, which were too many to keep.
    pub unnamed: u64,
    /// Whether the check has ended.
    pub done: bool,
}

impl CheckProgress {
    /// A copy without the findings.
    pub fn clone_without_findings(&self) -> Self {
        let Self { check, checked, records, unnamed, done, .. } = *self;
        Self { check, checked, records, findings: Vec::new(), unnamed, done }
    }
}
