//! Requests of the controller and of operators.

pub use crate::status::*;

use crate::attr::UnixNanos;
use crate::bill::BillLine;
use crate::buckets::{BucketCall, BucketStatus};
use crate::check::{FsckProgress, Repair, StrayDirtyDataReport};
use crate::dump::{DumpLoadStep, DumpPage, DumpRecord};
use crate::history::ClusterLoadHistory;
use crate::mount_user::MountUser;
use crate::totals::{TotalsPage, TotalsRequest};
use crate::upgrade::UpgradeCall;
use crate::user_table::{User, UserTableChange, VolumeStatus};
use crate::zones::ZoneAssignment;
use ebb_dataplane_protocol::codec::{Needs, Since};
use ebb_dataplane_protocol::{
    CoreRef, Incarnation, InodeId, MapVersion, NodeId, NodeState, PgId, Program,
};
use rkyv::{Archive, Deserialize, Serialize};
use std::time::Duration;

/// While `ebb down` shuts the cluster down, it must keep calling the leader until it sends
/// `ConfirmShutdown`. After this long without a call, the leader cancels the shutdown, and serves
/// clients again (PROTOCOL R102).
pub const UNCONFIRMED_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// A request of an operator or the controller.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum AdminCall {
    /// Undoes the pending renames, deletes and attribute changes that S3 refuses. Afterwards the
    /// namespace matches the bucket again. Reply `Flushed`.
    Revert,
    /// Flushes one file to S3 at once, without waiting for other files. Used in write-through
    /// directories, where a close waits until S3 has the file (PROTOCOL R109). Does nothing for a
    /// file that isn't write-through. Reply `Done`.
    ///
    /// The call fails if S3 refuses the file, or accepts no bytes for 60 s. It also fails if
    /// another S3 writer has taken the file's key, so that Ebbtide had to rename the file.
    Store {
        /// The file to flush to S3.
        inode: InodeId,
    },
    /// Asks for the status of the cluster. Reply [`AdminReply::Status`].
    Status,
    /// Like [`Self::Status`], for a caller that asks again and again. If the cluster map still has
    /// this incarnation and version, the map in the reply has no placement groups (PROTOCOL R210).
    PollStatus(Incarnation, MapVersion),
    /// Asks how many placement groups of a data node lack a complete copy. A group is the node's if
    /// the node is a member, or is to become one of several. Reply [`AdminReply::UnsyncedPgs`].
    UnsyncedPgs(NodeId),
    /// Sets the number of data nodes, and ends automatic sizing (`ebb scale N`); persisted. Reply
    /// `Done`.
    SetDesiredNodes {
        /// The wanted number of data nodes.
        nodes: u32,
    },
    /// From now on the controller chooses the number of data nodes (`ebb scale auto`); persisted.
    /// Reply `Done`.
    EnableAutoSizing(AutoscaleLimits),
    /// Sets the wanted number of data nodes on behalf of the autoscaler. Reply `Done`.
    ///
    /// The number is ignored unless autoscaling (`EnableAutoSizing`) is on, and is no dry run. So a
    /// late request of the autoscaler can't overwrite a number that an operator has just set by
    /// hand.
    Resize {
        /// The wanted number of data nodes.
        nodes: u32,
        /// Why the autoscaler has chosen this number of nodes, as a text for operators.
        reason: String,
    },
    /// Replaces the list of warnings that the controller shows to operators. Reply `Done`.
    SetWarnings(Vec<String>),
    /// Sets a data node's state. Reply `Done`.
    ///
    /// The state `Gone` is refused while the node may have unflushed data (I8). The node must have
    /// left all placement groups. After that, it must have reported that it has no dirty data, and
    /// no blocks kept for a running flush.
    SetNodeState {
        /// The data node whose state is set.
        node: NodeId,
        /// The node's new state.
        state: NodeState,
    },
    /// Moves a placement group to other cores by hand, for tests. If the wanted number of nodes
    /// isn't zero, the leader may move the group again afterwards. The reply doesn't wait for the
    /// move; the cluster status shows the progress. Reply `Done`.
    MovePg {
        /// The placement group to move.
        pg: PgId,
        /// The placement group's new members, primary first. An empty list leaves it without
        /// members.
        to: Vec<CoreRef>,
    },
    /// Stores a subtree in S3. With `wait` the reply comes when all data that was dirty at the call
    /// is in S3 or has failed. Reply [`AdminReply::Flushed`].
    Flush {
        /// The inode at the top of the subtree.
        inode: InodeId,
        /// Whether the reply waits for the end of the flush.
        wait: bool,
    },
    /// Drops clean cached data of a subtree. Reply `Done`.
    Evict {
        /// The inode at the top of the subtree.
        inode: InodeId,
    },
    /// Starts to read a subtree's files into the cache, in the background. Reply `Done`, without
    /// waiting for the end.
    Warm {
        /// The inode at the top of the subtree.
        inode: InodeId,
    },
    /// Asks how far the latest [`Self::Warm`] of a subtree has come. Reply [`AdminReply::Warming`].
    WarmProgress {
        /// The inode at the top of the subtree.
        inode: InodeId,
    },
    /// Begins a shutdown (`ebb down`). The leader stops issuing access grants for file data, and
    /// refuses new files and joining nodes. Then it flushes everything to S3. Reply
    /// [`AdminReply::Flushed`].
    ///
    /// The caller repeats this call until nothing remains dirty, and then sends `ConfirmShutdown`.
    /// If neither call comes for [`UNCONFIRMED_SHUTDOWN_TIMEOUT`], the leader cancels the
    /// shutdown.
    Shutdown {
        /// Whether to discard dirty data instead of flushing it.
        abandon: bool,
    },
    /// Makes the shutdown that `Shutdown` has begun final, so that the servers can be stopped
    /// safely. Refused if the leader has already cancelled that shutdown, for example because the
    /// caller was silent for too long. Reply `Done`.
    ConfirmShutdown,
    /// Cancels `Shutdown`. Reply `Done`.
    Resume,
    /// Reports what would be lost if a node never came back. With `yes`, gives that data up and
    /// removes the node from the cluster map (PROTOCOL R24). Refused while the node may have a
    /// lease. Reply [`AdminReply::Abandoned`].
    Abandon {
        /// The data node.
        node: NodeId,
        /// Whether to really give up the unflushed data that only this node has. If false, the call
        /// only reports what would be lost.
        yes: bool,
    },
    /// Removes a data node from the cluster map, after the node's disk was wiped. The node must
    /// have no lease and be in no placement group. Reply `Done`.
    ForgetNode {
        /// The data node to remove from the cluster map.
        node: NodeId,
    },
    /// Reports that the data of an unreachable data node is gone for good. Jobs' temporary files
    /// with data on that node are then given up, instead of waiting for the node to return
    /// (PROTOCOL R91). Reply `Done`.
    StoreLost {
        /// The data node whose data is gone.
        node: NodeId,
    },
    /// Starts a consistency check of the namespace (`None`), or continues the check with this
    /// number. The reply comes when there are findings, or after a second. Only one check runs at a
    /// time, and it ends if no call continues it. Reply [`AdminReply::Check`].
    Check(Option<u64>),
    /// Applies repairs that a consistency check proposed, at most
    /// [`crate::check::FINDINGS_PER_CALL_MAX`]. Reply `Done`.
    Repair(Vec<Repair>),
    /// Searches the data nodes for dirty data of files that the metadata plane doesn't list as
    /// dirty. Such data would never be flushed, and must not exist (I2). The data of a file whose
    /// deletion is still in progress is reported, too. Reply [`AdminReply::StrayData`].
    StrayData,
    /// Fetches a page of a dump of the namespace. The argument `None` starts a new dump, and asks
    /// for its first page. `Some((dump number, position))` asks for the next page. Reply
    /// [`AdminReply::Dump`].
    ///
    /// Only one dump runs at a time. Its snapshot is deleted if no call continues the dump.
    Dump(Option<(u64, Vec<u8>)>),
    /// Loads part of a dump, in order; at most [`crate::dump::DUMP_RECORDS_PER_PAGE_MAX`] records.
    /// Reply `Done`.
    Load(DumpLoadStep, Vec<DumpRecord>),
    /// Lists the Raft voters, and how far each voter has replicated the log. Reply
    /// [`AdminReply::Voters`].
    Voters,
    /// Adds the metadata server at `address` as a Raft voter. The call fails with `Again` until the
    /// server has caught up with the log, and the caller repeats it. Refused if another server has
    /// the same id. Reply `Done`.
    AddVoter {
        /// The Raft id of the metadata server to add. It must be the id that this server was
        /// started with.
        id: u64,
        /// The server's address, as host:port.
        address: String,
    },
    /// Removes a voter. Refused if no majority of the remaining voters answers. Reply `Done`, also
    /// if there is no such voter.
    RemoveVoter {
        /// The id of the voter to remove.
        id: u64,
    },
    /// Asks for the number of metadata shards. Tools need it because a check, repair, dump or load
    /// covers only the shard that gets the call. Reply [`AdminReply::Shards`].
    Shards,
    /// Changes users or volumes. The reply, `Done`, comes only after the updated user table has
    /// also been saved in the S3 bucket.
    Change(UserTableChange),
    /// Lists all users. Reply [`AdminReply::Users`].
    Users,
    /// Lists the volumes that the caller may use. Reply [`AdminReply::Volumes`].
    Volumes,
    /// Creates a token for the user with this name. The token has no caveats, so it has all of the
    /// user's rights, and doesn't expire. Reply [`AdminReply::Token`].
    Token(String),
    /// Asks for the bill: the storage used over time, by volume and job. A user gets only their own
    /// lines. Reply [`AdminReply::Usage`].
    Usage {
        /// The start of the billing period, which is rounded down to a whole hour.
        since: UnixNanos,
        /// Restricts the bill to the user of this name.
        user: Option<String>,
    },
    /// Resets a subtree to what the bucket has. Flushes the subtree, revalidates it against S3 to
    /// find changes by other writers, and drops its data from the data nodes' caches. Reply `Done`.
    Clear {
        /// The inode at the top of the subtree.
        inode: InodeId,
    },
    /// Asks for the cluster's load and sizing decisions of the last hour, as far as this leader has
    /// seen them. Reply [`AdminReply::History`].
    History,
    /// Searches the labels of all sessions (descriptions that clients give them), and lists up to
    /// 1,000 matches. Gateways and mounts are found in this way. Reply [`AdminReply::Labels`].
    Labels {
        /// The text with which a label must begin.
        prefix: String,
        /// Whether to skip sessions that were opened with a token. A user can choose any label.
        is_cluster_key_required: bool,
    },
    /// Adds, removes or lists buckets. Reply [`AdminReply::Buckets`].
    Bucket(BucketCall),
    /// Holds or finishes a rolling upgrade. Reply `Done`.
    Upgrade(UpgradeCall),
    /// Sets a server's zone. Refused if the server's configuration has another one. Reply `Done`.
    AssignZone(#[rkyv(with = Needs<2>)] ZoneAssignment),
    /// Lists the files whose data can't be uploaded, or drops that data (R258). Reply
    /// [`AdminReply::Abandoned`].
    DropStuckData {
        /// The file, or the top of the subtree.
        #[rkyv(with = Needs<2>)]
        inode: InodeId,
        /// Whether the operator consents. Otherwise nothing changes.
        #[rkyv(with = Needs<2>)]
        yes: bool,
    },
    /// Lists the tokens that have sessions, and the revoked ids. Reply [`AdminReply::Tokens`].
    Tokens(#[rkyv(with = Needs<2>)] ()),
    /// Makes closed files and deletes due at once, for a few seconds (R292). Reply `Done`.
    SuspendFlushDelay(#[rkyv(with = Needs<3>)] ()),
    /// Sends the pending deletes below this path now, although they wait for uploads (R282). Reply
    /// `Done`.
    SendDeletes(#[rkyv(with = Needs<3>)] InodeId),
    /// Sums up a subtree, without a request to S3. Reply [`AdminReply::Totals`].
    Totals(#[rkyv(with = Needs<3>)] TotalsRequest),
    /// Like [`Self::Warm`], but leaves out what the user of a mount may not read (R298).
    WarmAs {
        /// The inode at the top of the subtree.
        #[rkyv(with = Needs<3>)]
        inode: InodeId,
        /// The user.
        #[rkyv(with = Needs<3>)]
        user: MountUser,
    },
    /// Like [`Self::WarmProgress`], for a run of [`Self::WarmAs`].
    WarmProgressAs {
        /// The inode at the top of the subtree.
        #[rkyv(with = Needs<3>)]
        inode: InodeId,
        /// The user.
        #[rkyv(with = Needs<3>)]
        user: MountUser,
    },
}

impl AdminCall {
    /// Returns the file, or the top of the subtree, that the call applies to.
    pub fn inode(&self) -> Option<InodeId> {
        match self {
            Self::Flush { inode, .. }
            | Self::Store { inode }
            | Self::Evict { inode }
            | Self::Warm { inode }
            | Self::WarmProgress { inode }
            | Self::DropStuckData { inode, .. }
            | Self::SendDeletes(inode)
            | Self::Totals(TotalsRequest { inode, .. })
            | Self::WarmAs { inode, .. }
            | Self::WarmProgressAs { inode, .. }
            | Self::Clear { inode } => Some(*inode),
            _ => None,
        }
    }

    /// Returns the user of a mount for whom a warm runs.
    pub fn warming_user(&self) -> Option<&MountUser> {
        match self {
            Self::WarmAs { user, .. } | Self::WarmProgressAs { user, .. } => Some(user),
            _ => None,
        }
    }
}

/// The role of a metadata server in its Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum VoterRole {
    /// Appends to the Raft log, and serves clients.
    Leader,
    /// Votes, and replicates the log.
    Follower,
    /// Doesn't vote yet: the server is still catching up, or the membership change that makes it a
    /// voter is not complete.
    Learner,
}

/// The status of a Raft voter, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct VoterStatus {
    /// The voter's id, which is never reused.
    pub id: u64,
    /// The server's address, as host:port.
    pub address: String,
    /// The voter's role in the Raft group.
    pub role: VoterRole,
    /// Number of log entries that the voter may still lack. `None`: the voter hasn't replied to
    /// this leader yet.
    pub lag: Option<u64>,
    /// Bytes of the committed entries that the voter lacks, as far as they are still in the
    /// leader's log.
    pub lag_bytes: u64,
    /// Time since the voter's last acknowledgement, in ms. `None`: there was none yet.
    pub heard_ms: Option<u64>,
    /// The program that the voter ran when this leader last connected to it. `None`: this leader
    /// hasn't reached the voter.
    pub program: Option<Program>,
    /// The zone in the voter's configuration at that time, or empty. [`ClusterStatus::zones`] also
    /// has the assigned zones.
    #[rkyv(with = Since<2>)]
    #[serde(skip)]
    pub zone: String,
}

/// Outcome of a flush.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FlushReport {
    /// Whether uploads to S3 made progress while the leader handled the request. Set only in the
    /// reply to [`AdminCall::Shutdown`].
    pub is_uploading: bool,
    /// Whether S3 refuses one of the files that are still dirty, for a reason that a retry won't
    /// fix.
    pub is_refused_by_s3: bool,
    /// Number of inodes that were stored in S3.
    pub flushed_inode_count: u64,
    /// Bytes uploaded.
    pub uploaded_bytes: u64,
    /// Inodes that are still dirty. S3 keys that still need a request count, too. In the reply to
    /// [`AdminCall::Shutdown`], so does all other work that the shutdown waits for.
    pub dirty_inode_count: u64,
    /// Files that could not be stored, as (path, reason): up to 20 from each metadata shard.
    pub failed_paths_and_reasons: Vec<(String, String)>,
    /// The directories of the flushed buckets that have old versions, but keep no new ones. That of
    /// the first bucket is empty.
    #[rkyv(with = Since<2>)]
    pub dirs_with_suspended_versioning: Vec<String>,
}

impl FlushReport {
    /// Adds the counts and the failed paths of another flush. Ignores `other`'s flags
    /// `is_uploading` and `is_refused_by_s3`.
    pub fn merge(&mut self, other: Self) {
        self.flushed_inode_count += other.flushed_inode_count;
        self.uploaded_bytes += other.uploaded_bytes;
        self.dirty_inode_count += other.dirty_inode_count;
        self.failed_paths_and_reasons.extend(other.failed_paths_and_reasons);
        self.dirs_with_suspended_versioning.extend(other.dirs_with_suspended_versioning);
    }
}

/// A file of which a node may have the only copy.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct FileAtRiskOfLoss {
    /// The file's path, or its inode number if the file has no name.
    pub path: String,
    /// The file's size in bytes, as its writers reported it.
    pub bytes: u64,
    /// Size of the file's last object in S3, to which the file reverts. `None`: the file has no
    /// object, so it is lost.
    pub stored_bytes: Option<u64>,
}

/// What was lost by giving up a data node for good, or what would be lost ([`AdminCall::Abandon`]).
/// Also the report of [`AdminCall::DropStuckData`].
#[derive(
    Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct NodeAbandonReport {
    /// Whether the node's unflushed data was really given up. `false`: this report only shows what
    /// would be lost.
    pub done: bool,
    /// Number of placement groups that the node holds.
    pub groups: u32,
    /// Number of files that revert to their last object in S3.
    pub reverted: u64,
    /// Number of files that are lost completely, because S3 never had them.
    pub lost: u64,
    /// Up to 1000 of the affected files: those that fall back to their last version in S3, and
    /// those that are lost completely.
    pub files: Vec<FileAtRiskOfLoss>,
    /// Number of removed files that come back, because their deletes have waited for an affected
    /// file (R283).
    #[rkyv(with = Since<2>)]
    pub restored_count: u64,
    /// The paths of up to 1000 of them.
    #[rkyv(with = Since<2>)]
    pub restored_paths: Vec<String>,
}

impl NodeAbandonReport {
    /// Maximum length of `files`.
    pub const FILES_MAX: usize = 1_000;

    /// Adds the report of another metadata shard.
    pub fn merge(&mut self, other: Self) {
        self.reverted += other.reverted;
        self.lost += other.lost;
        self.files.extend(other.files);
        self.files.truncate(Self::FILES_MAX);
        self.restored_count += other.restored_count;
        self.restored_paths.extend(other.restored_paths);
        self.restored_paths.truncate(Self::FILES_MAX);
    }
}

/// Replies to [`AdminCall`]s.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum AdminReply {
    /// The request succeeded, and has no further result.
    Done,
    /// Status of the cluster.
    Status(Box<ClusterStatus>),
    /// A number of placement groups. Reply to [`AdminCall::UnsyncedPgs`].
    UnsyncedPgs(u32),
    /// Outcome of a flush.
    Flushed(FlushReport),
    /// What was lost by giving up a data node, or what would be lost.
    Abandoned(NodeAbandonReport),
    /// The status of each Raft voter of the metadata shard. Reply to [`AdminCall::Voters`].
    Voters(Vec<VoterStatus>),
    /// The progress and findings of a consistency check of the namespace. Reply to
    /// [`AdminCall::Check`].
    Check(FsckProgress),
    /// The reply to [`AdminCall::WarmProgress`]. `None`: this leader knows no such run.
    Warming(Option<crate::warm::WarmProgress>),
    /// A page of a dump.
    Dump(DumpPage),
    /// The result of searching the data nodes for dirty data that the namespace doesn't know of.
    /// The report also names the nodes that didn't answer, and so weren't searched.
    StrayData(StrayDirtyDataReport),
    /// All users of the cluster.
    Users(Vec<User>),
    /// Volumes, in the order of their paths.
    Volumes(Vec<VolumeStatus>),
    /// Buckets, in the order of their directories.
    Buckets(Vec<BucketStatus>),
    /// The lines of the bill, sorted by user and path.
    Usage(Vec<BillLine>),
    /// The text of the user's new token, including its secret. Reply to [`AdminCall::Token`].
    Token(String),
    /// The reply to [`AdminCall::Shards`]: how many metadata shards there are, and a counter of the
    /// renames between them.
    Shards {
        /// Number of metadata shards.
        count: u8,
        /// Number of renames between metadata shards so far. A caller that reads one shard after
        /// another may have missed files if this number changed meanwhile.
        renames: u64,
    },
    /// The cluster's load and sizing decisions of the last hour.
    History(ClusterLoadHistory),
    /// The labels (client descriptions) of the sessions that match the requested prefix. Reply to
    /// [`AdminCall::Labels`].
    Labels(Vec<String>),
    /// The revoked ids, and then up to 10,000 tokens in use. Reply to [`AdminCall::Tokens`].
    Tokens(#[rkyv(with = Needs<2>)] Vec<crate::user_table::TokenStatus>),
    /// The reply to [`AdminCall::Totals`].
    Totals(#[rkyv(with = Needs<3>)] TotalsPage),
}
