//! Splitting the namespace over several metadata shards (docs/adr/0016-shards.md). Each shard is a
//! Raft group with its own log and state. A hash assigns each entry of the root directory to a
//! shard, together with its whole subtree. So nearly every operation concerns one shard, and no
//! path, S3 key or hard link spans two shards.
//!
//! The first shard also owns the cluster-wide state: sessions, the cluster map, and the ownership
//! of the bucket. The other shards keep copies of that state.
//!
//! Callers needn't know how many shards there are. A server that isn't responsible replies
//! [`FsError::Elsewhere`], with the responsible shard and the shard count.

use crate::admin::{NodeAbandonReport, VoterStatus, WriteBackProblems};
use crate::attr::{Attr, UnixNanos};
use crate::buckets::{AddedBucket, BucketCall, BucketStatus};
use crate::command::PrepareCrossShardRename;
use crate::job::{JobTotals, RESERVED_DIR_NAME};
use crate::lease::CacheLease;
use crate::op::{EntryName, Op};
use crate::placement::splitmix64;
use crate::query::{DirEntry, Query};
use crate::rights::SessionTokenInfo;
use crate::user_table::{UserTable, VolumeUsageInShard};
use crate::{FsError, Request, Response};
use ebb_dataplane_protocol::auth::SessionListVersion;
use ebb_dataplane_protocol::codec::{Needs, Since};
use ebb_dataplane_protocol::{
    ClusterMapUpdate, HandleId, Incarnation, InodeId, MapVersion, NodeId, PgId, SessionId,
};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum number of metadata shards.
pub const SHARDS_MAX: u8 = 64;

/// The bit position, within a handle id, of the number of the metadata shard that issued the
/// handle.
pub const HANDLE_SHARD_SHIFT: u32 = 56;

/// A metadata shard's number, and how many shards there are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ShardIdentity {
    /// This metadata shard's number, below `shard_count`.
    pub index: u8,
    /// Number of metadata shards.
    pub shard_count: u8,
}

impl ShardIdentity {
    /// The metadata shard of a cluster that has only one.
    pub const SINGLE_SHARD: Self = Self { index: 0, shard_count: 1 };

    /// Whether there are other metadata shards.
    pub const fn has_other_shards(self) -> bool {
        self.shard_count > 1
    }
    /// Whether this is metadata shard 0, from which the other shards copy the cluster map and the
    /// user table.
    pub const fn is_first_shard(self) -> bool {
        self.index == 0
    }
    /// Whether this metadata shard knows only some of the inode's entries. That is true only of the
    /// root directory, and only if there are several shards.
    pub const fn is_dir_split_across_shards(self, inode: InodeId) -> bool {
        self.has_other_shards() && inode.0 == InodeId::ROOT.0
    }
    /// Returns the numbers of all other metadata shards.
    pub fn other_shard_indexes(self) -> impl Iterator<Item = u8> {
        (0..self.shard_count).filter(move |s| *s != self.index)
    }
    /// The error that names the responsible metadata shard.
    pub const fn redirect_error(self, shard: u8) -> FsError {
        FsError::Elsewhere { shard, count: self.shard_count }
    }
}

/// The metadata shard of a name in the root directory, and of all that is below the name. Each
/// shard gets a score from a hash of name and shard, and the highest score wins (rendezvous
/// hashing: Thaler and Ravishankar, 1998). So a change of the number of shards moves as few names
/// as possible. The name's hash is FNV-1a.
pub fn shard_of_root_dir_entry(name: &[u8], shard_count: u8) -> u8 {
    let hash = |h: u64, byte: &u8| (h ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let name = name.iter().fold(0xcbf2_9ce4_8422_2325, hash);
    (0..shard_count)
        .max_by_key(|shard| splitmix64(name ^ splitmix64(u64::from(*shard))))
        .unwrap_or(0)
}

/// The metadata shard in which an inode was made.
pub const fn shard_of_inode(inode: InodeId, shard_count: u8) -> u8 {
    let shard = (inode.pg_pool_and_shard_bits() & 0xff) as u8;
    // In a cluster with one metadata shard, the shard bits of an inode id may hold any value. So a
    // shard number that is out of range means shard 0.
    if inode.0 == InodeId::ROOT.0 || shard >= shard_count { 0 } else { shard }
}

/// The metadata shard in which a handle was made.
pub const fn shard_of_handle(handle: HandleId, shard_count: u8) -> u8 {
    let shard = (handle.0 >> HANDLE_SHARD_SHIFT) as u8;
    if shard >= shard_count { 0 } else { shard }
}

/// Returns the metadata shard that is responsible for an S3 key. Only that shard may write or
/// delete the key's object.
pub fn shard_of_s3_key(key: &str, shard_count: u8) -> u8 {
    match key.strip_prefix(".ebb/") {
        Some(own) => {
            own.rsplit_once('.').and_then(|(_, shard)| shard.parse().ok()).unwrap_or_default()
        }
        None => shard_of_root_dir_entry(
            key.split('/').next().unwrap_or_default().as_bytes(),
            shard_count,
        ),
    }
}

/// Returns the metadata shard that is responsible for a name in a directory. The result is outdated
/// if the directory was renamed into another shard.
pub fn shard_of_dir_entry(dir: InodeId, name: &[u8], shard_count: u8) -> u8 {
    if dir == InodeId::ROOT {
        shard_of_root_dir_entry(name, shard_count)
    } else {
        shard_of_inode(dir, shard_count)
    }
}

/// The metadata shard that an operation is sent to first.
pub fn shard_of_op(op: &Op, shard_count: u8) -> u8 {
    let effects = op.effects();
    // A rename both adds and removes a name. It is routed by the added name, because the
    // destination's metadata shard carries out a rename.
    match (effects.added_name.or(effects.removed_name), effects.target_handle, effects.target_inode)
    {
        (Some(place), ..) => shard_of_dir_entry(place.dir, place.name, shard_count),
        (None, Some(handle), _) => shard_of_handle(handle, shard_count),
        (None, None, Some(inode)) => shard_of_inode(inode, shard_count),
        (None, None, None) => match op {
            Op::CreateTmpfile { shard, .. } | Op::Cancel { shard } if *shard < shard_count => {
                *shard
            }
            Op::Batch(batch) if batch.shard < shard_count => batch.shard,
            Op::Stage(request) if request.shard < shard_count => request.shard,
            _ => 0,
        },
    }
}

/// Splits an operation on a list of handles into one operation per metadata shard. `None`: the
/// operation has no list.
pub fn split_op_by_shard(op: &Op, shard_count: u8) -> Option<Vec<Op>> {
    fn group_into_ops_by_shard<T: Copy>(
        all: &[T],
        shard: impl Fn(T) -> u8,
        op: fn(Vec<T>) -> Op,
    ) -> Vec<Op> {
        let mut parts: BTreeMap<u8, Vec<T>> = BTreeMap::new();
        all.iter().for_each(|one| parts.entry(shard(*one)).or_default().push(*one));
        parts.into_values().map(op).collect()
    }
    match op {
        Op::Release { handles } => Some(group_into_ops_by_shard(
            handles,
            |h| shard_of_handle(h, shard_count),
            |handles| Op::Release { handles },
        )),
        // This `match` has no `_` arm, so that the author of a new operation must decide whether to
        // split it. Unsplit, an operation on several handles would go only to the metadata shard of
        // its first handle.
        Op::Create { .. } | Op::Mkdir { .. } | Op::Mknod { .. } => None,
        Op::Link { .. } | Op::Unlink { .. } | Op::Rmdir { .. } | Op::Rename { .. } => None,
        Op::Open { .. } | Op::Append { .. } | Op::Regrant { .. } => None,
        Op::Commit(_) | Op::Publish(_) | Op::CreateTmpfile { .. } | Op::Lock { .. } => None,
        Op::SetAttr { .. } | Op::SetXattr { .. } | Op::Extend { .. } => None,
        Op::ReleaseLocks { .. } => None,
        Op::MkdirWithoutMarker { .. } | Op::Delete { .. } | Op::Cancel { .. } => None,
        Op::BeginJob { .. } | Op::HoldJob { .. } | Op::EndJob { .. } => None,
        // A batch of changes in delegated directories never spans metadata shards, because the
        // client builds a separate batch for each shard.
        Op::Batch(_) | Op::Stage(_) => None,
    }
}

/// Returns the metadata shard to send a request to first. The caller must already have split an
/// operation on several handles, with [`split_op_by_shard`].
pub fn shard_of_request(request: &Request, shard_count: u8) -> u8 {
    match request {
        _ if shard_count <= 1 => 0,
        Request::Mutate { op, .. } => shard_of_op(op, shard_count),
        Request::Query { query, .. } => match query {
            Query::Lookup { parent, name, .. } | Query::FetchName { parent, name } => {
                shard_of_dir_entry(*parent, name, shard_count)
            }
            Query::FetchPaths { dir, paths } => {
                let name = paths.first().and_then(|path| path.first());
                name.map_or(0, |name| shard_of_dir_entry(*dir, name, shard_count))
            }
            Query::Resolve { path } => {
                path.first().map_or(0, |name| shard_of_root_dir_entry(name, shard_count))
            }
            Query::GetAttr(inode)
            | Query::Version(inode)
            | Query::ReadDir { inode, .. }
            | Query::ReadNames { inode, .. }
            | Query::ReadLink(inode)
            | Query::Parent(inode)
            | Query::CompareWithS3(inode)
            | Query::Locked(inode, _)
            | Query::AnnounceClose(inode)
            | Query::Xattrs(inode)
            | Query::IsWriteThrough(inode)
            | Query::HiddenKeys(inode)
            | Query::IsOpenForWriting(inode)
            | Query::BytesOnNodes(inode)
            | Query::Fetch(inode, _) => shard_of_inode(*inode, shard_count),
            Query::Jobs => shard_of_root_dir_entry(RESERVED_DIR_NAME, shard_count),
            Query::Handles { shard, .. } => *shard % shard_count,
            Query::Map { .. } | Query::StatFs | Query::BucketUrl(()) | Query::Rights(_) => 0,
        },
        Request::Node(crate::NodeCall::FirstReads { reads, .. }) => {
            reads.first().map_or(0, |read| shard_of_inode(read.inode, shard_count))
        }
        Request::Session(_) | Request::Node(_) | Request::Admin(_) | Request::Shard(_) => 0,
    }
}

/// If the response redirects to another metadata shard, returns that shard and the number of
/// shards.
pub const fn shard_redirect_in_response(response: &Response) -> Option<(u8, u8)> {
    match response {
        Response::Op(Err(FsError::Elsewhere { shard, count }))
        | Response::Query(Err(FsError::Elsewhere { shard, count }))
        | Response::Admin(Err(FsError::Elsewhere { shard, count })) => Some((*shard, *count)),
        _ => None,
    }
}

/// The client whose request moves a name to another shard. The source shard doesn't use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CrossShardRenameRequester {
    /// The session of the client that requests the rename.
    pub session: SessionId,
    /// Unused, and 0.
    pub source_shard_cache_epoch: u64,
}

/// Requests from one metadata shard to another. They are accepted only on connections whose peer
/// has authenticated as a metadata server (role `Meta`).
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum ShardCall {
    /// Polls the first metadata shard for the cluster-wide state, such as the cluster map and the
    /// user table. The arguments are the caller's versions of these two. If both are current, the
    /// reply is delayed for a while. Reply `FirstShardState`.
    Follow(MapVersion, u64),
    /// Asks how much each volume uses in the metadata shard: the total size of its files, and the
    /// number of its directory entries. Reply `VolumeUsage`.
    VolumeUsage,
    /// Asks for the storage usage that the metadata shard has recorded for billing, by hour. The
    /// reply has only the hours that may not be saved in the S3 bucket yet. Reply `Hours`.
    Hours,
    /// Tells the metadata shard to save its billing records in the S3 bucket. They say how much
    /// storage each volume has used in each hour. Reply `Done`.
    StoreHours,
    /// Has the metadata shard do its part of an operator's call about buckets, once its user table
    /// has at least this version. Reply `Reserved` to an addition, and else `Buckets`.
    Bucket(BucketCall, u64),
    /// Tells the metadata shard to give its added buckets back, at the end of a shutdown. Reply
    /// `Done`.
    ReleaseBuckets,
    /// Checks that no file has hard links both inside and outside of the directory with this path,
    /// and fails otherwise. Reply `Done`.
    CheckNoHardLinksCross(String),
    /// Asks which client a session belongs to. The call goes to the first metadata shard, in which
    /// all sessions are opened. Reply `Session`.
    Session(SessionId),
    /// Asks the first shard which of these sessions have ended, and which others have ended since
    /// the version of its last reply. Reply `Sessions`.
    Ended(Vec<SessionId>, SessionListVersion),
    /// Asks the first metadata shard to create the pool of placement groups with this index. A pool
    /// is a set of groups with the same replica count and storage medium. Reply `Done`.
    OpenPool(u16),
    /// Asks the first metadata shard to register a new, still empty Raft group as a shard. The
    /// arguments are the shard's number and the group's name. Only one group can be registered for
    /// each shard (PROTOCOL R68). Reply `Done`.
    RegisterShard(u8, String),
    /// Lists the Raft voters of the metadata shard. Reply `Voters`.
    Voters,
    /// Adds the metadata server with this id and address as a Raft voter of the metadata shard.
    /// Reply `Done`.
    AddVoter(u64, String),
    /// Removes the Raft voter with this id from the metadata shard. Reply `Done`.
    RemoveVoter(u64),
    /// Asks the voter with this id to become the metadata shard's leader. Reply `Done`, whether or
    /// not it becomes the leader.
    TransferLeadership(u64),
    /// Asks how many commands the metadata shard's state machine has applied. The count is up to
    /// date: it covers every command whose reply was sent before this call. Reply `Number`.
    Sequence,
    /// Asks which of these placement groups must wait for their lost member, because that member
    /// may have the only copy of dirty data. Reply `Groups`.
    ///
    /// The number beside each group is the receiving shard's count of applied commands, taken when
    /// the member's lease had expired. Writes that were permitted by later commands can't have
    /// reached that member.
    GroupsAwaitingLostMember(Vec<(PgId, u64)>),
    /// Flushes these inodes to S3. Reply `Number`: how many failed.
    Flush(Vec<InodeId>),
    /// Uploads the given inodes to S3, so that their data nodes can drop the data (R89). Applies
    /// only to files that normally have no S3 object, such as the temporary files of `ebb job run`.
    /// Their objects get temporary keys, which don't match their paths. Reply `Number`: how many
    /// failed.
    Spill(Vec<InodeId>),
    /// Gives up the temporary files of jobs whose data was only on an unreachable node (R91). The
    /// arguments are:
    ///
    /// 1. the unreachable node;
    /// 2. the receiving shard's count of applied commands when the node's lease had expired. Writes
    ///    that were permitted later can't have reached the node;
    /// 3. the version of the cluster map that lists the node's placement groups.
    ///
    /// Reply `Done`.
    GiveUpJobFiles(NodeId, u64, MapVersion),
    /// Flushes an inode whose object is still at an old S3 key, because another inode needs that
    /// key. The flush moves the object away.
    ///
    /// The `bool` says where to: a temporary key if `true`, and otherwise the key that matches the
    /// inode's path. Reply `Number`: 0 if the flush succeeded.
    UnblockKey(InodeId, bool),
    /// Asks for each pair whether the inode may have dirty data in the placement group. Reply
    /// `Dirty`.
    Dirty(Vec<(PgId, InodeId)>),
    /// Reports the data that would be lost with an unreachable node. With `yes`, gives that data
    /// up. Reply `Abandoned`.
    Abandon {
        /// The unreachable data node.
        node: NodeId,
        /// The receiving shard's count of applied commands, taken when the unreachable node's lease
        /// had expired. If a later command allowed a client to write a file, the node can't have
        /// data of those writes.
        command_sequence_at_lease_end: u64,
        /// The version of the caller's cluster map, which says which placement groups the
        /// unreachable node has. The receiving shard first waits until it has this version too.
        map: MapVersion,
        /// Whether to really discard the dirty data that only the unreachable node has. If false,
        /// this is a dry run that only reports what would be lost.
        yes: bool,
    },
    /// Asks for the metadata shard's statistics. Reply `Counts`.
    Counts,
    /// Starts (`true`) or cancels the shutdown of the cluster. Reply `Done`.
    ShutDown(bool),
    /// Tells the metadata shard to flush all dirty inodes to S3, for a shutdown. Reply `Number`:
    /// how many work items, such as dirty inodes, are left.
    Drain,
    /// Asks the source shard to prepare a rename to another metadata shard: the first phase of a
    /// two-phase commit. The arguments are the rename and the client that requested it. The reply,
    /// [`ShardReply::Payload`], has the records of the inodes that move.
    Prepare(PrepareCrossShardRename, CrossShardRenameRequester),
    /// Tells the source shard how a prepared rename between metadata shards has ended. The
    /// arguments are the transaction's id, and whether it was committed. The third is unused, and
    /// `None`. Reply `Done`.
    Finish(u128, bool, Option<CrossShardRenameRequester>),
    /// Settles the outcome of a rename transaction between metadata shards. If the receiving shard
    /// hasn't committed the transaction yet, this call aborts it for good. Reply `Decided`: whether
    /// the transaction was committed.
    Decide(u128),
    /// Delivers another metadata shard's queued messages about renamed inodes. The first argument
    /// is the number of the sending shard. Reply `Done`.
    Messages(u8, Vec<ShardMessage>),
    /// Tells the receiving shard to recall its clients' open leases on these files. An open lease
    /// is an open for reading that isn't in the Raft log.
    ///
    /// The files were renamed from the receiving shard into another metadata shard, and have been
    /// unlinked there (R95). Reply `Inodes`: the files that a session may still have open.
    RecallOpenLeases(Vec<InodeId>),
    /// Asks for the root directory's attributes as this metadata shard has them. The root's entries
    /// are spread over all shards, and the attributes reflect only this shard's entries. The
    /// argument is the session of the client that will cache the attributes. Reply `Root`.
    Root(SessionId),
    /// Reads a page of the root directory's entries that this metadata shard has. Reply `Names`.
    Names {
        /// The page starts after this name. An empty name gives the first page.
        after: EntryName,
        /// Maximum number of directory entries in the reply.
        limit: u32,
        /// Whether to fetch the attributes that S3's listing lacks.
        with_attrs: bool,
    },
    /// The leader of this Raft term is cut off from the first bucket, and asks another voter of its
    /// shard whether that one could lead (R267). Reply `Done`. Fails with `Again` if the leadership
    /// has moved for this reason lately, and with `S3Unavailable` if the voter has no use of S3.
    OfferLeadership(#[rkyv(with = Needs<2>)] u64),
    /// The same leader tells a voter that the leadership moves now. Reply `Done`.
    AnnounceHandover(#[rkyv(with = Needs<2>)] u64),
    /// Tells the first shard's leader what another server knows for the status. Reply `Done`.
    ReportNetworkFaults(#[rkyv(with = Needs<2>)] NetworkFaultReport),
    /// Asks for the pending deletes, after this key, of the objects that renames to other shards
    /// have left behind, and hastens them (R264). Reply `OldKeys`.
    OldKeys(#[rkyv(with = Needs<2>)] String),
    /// Passes on [`crate::AdminCall::SuspendFlushDelay`]. Reply `Done`.
    SuspendFlushDelay(#[rkyv(with = Needs<3>)] ()),
}

/// The faults of the network that one metadata server has seen, or has heard of (R268).
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct NetworkFaultReport {
    /// The voter id of the server that reports.
    pub server_id: u64,
    /// Whether that server gets no answer from the first bucket.
    pub is_cut_off_from_bucket: bool,
    /// Each client that has failed to connect since the last report, as its IP address and the
    /// server's host:port.
    pub failed_connects: Vec<(String, String)>,
}

/// A message to another metadata shard about an inode that was renamed between the two shards. The
/// sender repeats the message until the receiver has applied it (PROTOCOL R66).
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ShardMessage {
    /// The message's number, which rises with each message of the sending metadata shard.
    pub message_sequence: u64,
    /// The metadata shard to which this message is addressed.
    pub destination_shard: u8,
    /// The event that the message reports.
    pub body: ShardMessageBody,
}

/// The reply to [`ShardCall::Ended`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct EndedSessions {
    /// Those of the call's sessions that have ended.
    pub among_asked: Vec<SessionId>,
    /// All sessions that have ended since the call's version. `None`: that is no longer known.
    pub since_version: Option<Vec<SessionId>>,
    /// The version for the next call.
    pub version: SessionListVersion,
}

/// The event that a [`ShardMessage`] reports to another metadata shard.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum ShardMessageBody {
    /// The inode was deleted.
    Ended(InodeId),
    /// The S3 object at `key` is no longer needed, so the receiving shard may delete it.
    ///
    /// The object's inode was renamed out of the receiving shard, which stayed responsible for the
    /// old key. The sending shard kept using the object there until now.
    Released {
        /// The S3 key of the object that the sending shard no longer needs.
        key: String,
        /// The id of the renamed inode in the metadata shard that receives this message.
        inode: InodeId,
        /// The id of the rename transaction that moved the inode away. The id tells this move from
        /// later moves: the inode may since have come back, been flushed to the same S3 key, and
        /// left again.
        tx: u128,
        /// Whether the object must stay, because the rename was reverted (R98). The receiving shard
        /// then treats the object like another writer's.
        keeps_object: bool,
    },
    /// Forwards the close of a file handle. The session sent its close to the metadata shard in
    /// which it had opened the file. But a rename has since moved the file, with its handles, into
    /// the shard that receives this message.
    Closed(SessionId, HandleId),
}

impl ShardMessageBody {
    /// Returns the S3 key that a [`Self::Released`] event reports as no longer needed. Returns
    /// `None` for other events.
    pub fn released_s3_key(&self) -> Option<&str> {
        match self {
            Self::Released { key, .. } => Some(key),
            Self::Ended(_) | Self::Closed(..) => None,
        }
    }
}

/// The state that the other metadata shards copy from the first.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct ClusterWideState {
    /// The changes of the cluster map, if it is newer than the caller's.
    pub map: Option<ClusterMapUpdate>,
    /// The user table, if it is newer than the caller's.
    pub user_table: Option<UserTable>,
    /// The cluster's incarnation number, which rises each time that a cluster takes the bucket. It
    /// is part of every new inode id.
    pub cluster_incarnation: Incarnation,
    /// Whether this cluster may change the bucket.
    pub owns_bucket: bool,
    /// Whether a node is nearly full of dirty data.
    pub has_space_pressure: bool,
    /// Whether a RAM-backed data node is half full. New files that would be kept in RAM for low
    /// latency then go to nodes with storage devices.
    pub is_memory_node_space_low: bool,
    /// The wanted number of data nodes, and the last wanted number that was above zero.
    pub desired_and_last_nonzero_node_counts: (u32, u32),
    /// Whether a write might have to wait for a node that is silent or fills up (R254).
    #[rkyv(with = Since<2>)]
    pub may_writes_wait: bool,
    /// Whether another cluster has taken the first bucket (R266).
    #[rkyv(with = Since<2>)]
    pub is_bucket_lost: bool,
    /// A count that rises while uploads make progress. Only the first shard hears the nodes, and
    /// so sees the progress within one slow upload.
    #[rkyv(with = Since<2>)]
    pub upload_progress_count: u64,
}

/// Statistics of a metadata shard: its data and its pending work.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ShardStats {
    /// Number of inodes in the metadata shard, including the shard's own copy of the root
    /// directory.
    pub inode_count: u64,
    /// Number of these inodes that are directories.
    pub directory_count: u64,
    /// Total size of the metadata shard's files, in bytes.
    pub used_bytes: u64,
    /// Number of inodes with changes that aren't flushed to S3 yet.
    pub dirty_inode_count: u64,
    /// When the oldest dirty inode became dirty.
    pub oldest_dirtied_at: Option<UnixNanos>,
    /// Number of S3 keys for which the leader has work left: a delete, or a HEAD to learn the
    /// outcome of a request that got no reply.
    pub pending_s3_key_op_count: u64,
    /// Number of files that are now marked as having lost their data, for example because the
    /// cluster gave up on an unreachable data node. Files that fell back to their older S3 object
    /// don't count.
    pub lost_file_count: u64,
    /// Total number of renames so far from other metadata shards into this shard.
    pub incoming_cross_shard_rename_count: u64,
    /// The counters of the metadata shard's leader, by name.
    pub counters: Vec<(String, u64)>,
    /// The voter id and the process id of the metadata shard's leader.
    pub leader_id_and_pid: (u64, u32),
    /// Counters of the S3 requests of the process that leads this metadata shard. The counters are
    /// per process, so they include requests for other shards that run there.
    pub s3_requests: ebb_dataplane_protocol::stats::S3Requests,
    /// The added buckets of the metadata shard, without counts of dirty inodes.
    pub added_buckets: Vec<BucketStatus>,
    /// Recent duration of a sync of the leader's log, in ms.
    pub recent_sync_latency_ms: u64,
    /// The time in ms within which the shard's leader sees another program's change in the bucket.
    pub outside_age_ms: u64,
    /// Totals over the metadata shard's jobs.
    pub jobs: JobTotals,
    /// Whether this metadata shard has a flush to S3 that can't proceed because no data node is
    /// running.
    pub needs_data_nodes: bool,
    /// The metadata shard's problems with flushing to S3: changes that should have been flushed by
    /// now, and conflicts with other programs that write to the bucket.
    pub write_back_problems: WriteBackProblems,
    /// The metadata shard's warnings for operators.
    pub warnings: Vec<String>,
    /// The voters and learners of the metadata shard.
    pub voters: Vec<VoterStatus>,
    /// The time on the clock from which the shard takes `oldest_dirtied_at`.
    #[rkyv(with = Since<2>)]
    pub now: Option<UnixNanos>,
    /// The kept paths of the metadata shard.
    #[rkyv(with = Since<2>)]
    pub kept: Vec<crate::keep::KeptStatus>,
}

/// Replies to [`ShardCall`]s.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a reply is sent at once, and never kept")]
pub enum ShardReply {
    /// The request succeeded, and has no further result.
    Done,
    /// The numeric result of a call, for example how many flushes failed. Each [`ShardCall`] with
    /// this reply documents the meaning.
    Number(u64),
    /// The reply to [`ShardCall::Follow`]: the cluster-wide state that the first metadata shard
    /// owns, such as the cluster map and the user table.
    FirstShardState(Box<ClusterWideState>),
    /// The reply to [`ShardCall::Session`]: the client's random id, the session's label, and the
    /// client's token if it has one. `None`: the session has ended.
    Session(Option<(u128, String, Option<SessionTokenInfo>)>),
    /// The metadata shard's lines of the hourly storage bill that are possibly not yet saved in the
    /// S3 bucket.
    Hours(crate::bill::BillLinesByHour),
    /// The usage of each volume in the metadata shard.
    VolumeUsage(Vec<VolumeUsageInShard>),
    /// The entry that the user table must get for a bucket whose directory is now reserved.
    Reserved(AddedBucket),
    /// The status of buckets in the metadata shard.
    Buckets(Vec<BucketStatus>),
    /// The sessions that have ended.
    Sessions(EndedSessions),
    /// The reply to [`ShardCall::RecallOpenLeases`]: the files that a session may still have open
    /// for reading.
    Inodes(Vec<InodeId>),
    /// The status of each Raft voter of the metadata shard, as the shard's leader sees it.
    Voters(Vec<VoterStatus>),
    /// The placement groups that must wait for an unreachable member to return, because that member
    /// may have the only copy of dirty data.
    Groups(Vec<PgId>),
    /// The reply to [`ShardCall::Dirty`], with two flags for each queried (placement group, inode).
    /// The first flag says whether the inode may have dirty data in that group. The second says
    /// whether the metadata shard has the inode at all.
    Dirty(Vec<(bool, bool)>),
    /// What was lost by giving up a data node, or what would be lost.
    Abandoned(NodeAbandonReport),
    /// The metadata shard's statistics.
    Counts(ShardStats),
    /// The source shard's reply to [`ShardCall::Prepare`], for a rename between metadata shards.
    /// The first field has the encoded records of all inodes that move. The second is unused, and
    /// empty.
    Payload(Vec<u8>, Vec<InodeId>),
    /// Whether the transaction was committed.
    Decided(bool),
    /// The metadata shard's own view of the root directory's attributes. With a lease, the client
    /// may cache the attributes.
    Root(Attr, Option<CacheLease>),
    /// A page of the root directory's names.
    Names {
        /// The entries, in name order.
        entries: Vec<DirEntry>,
        /// Whether this is the last page of the root directory's entries in this metadata shard.
        end: bool,
    },
    /// A page of sorted keys, each with the inode that has left it. An empty page is the last.
    OldKeys(#[rkyv(with = Needs<2>)] Vec<(String, InodeId)>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_spread_evenly_and_few_move_when_a_shard_is_added() {
        let names: Vec<String> = (0..4_000).map(|i| format!("dir-{i}")).collect();
        for count in 1..=8 {
            let mut has = vec![0; usize::from(count)];
            let mut moved = 0;
            for name in &names {
                let (now, then) = (
                    shard_of_root_dir_entry(name.as_bytes(), count),
                    shard_of_root_dir_entry(name.as_bytes(), count + 1),
                );
                has[usize::from(now)] += 1;
                moved += usize::from(now != then);
                assert!(now == then || then == count, "moved between old shards");
            }
            let share = names.len() / usize::from(count);
            assert!(has.iter().all(|n| (share * 8 / 10..=share * 12 / 10).contains(n)), "{has:?}");
            assert!(moved < names.len() * 13 / 10 / (usize::from(count) + 1), "{moved} moved");
        }
        // These values are part of the format.
        let three = ["a", "b", "c", "data", "ckpt", "home"]
            .map(|n| shard_of_root_dir_entry(n.as_bytes(), 3));
        assert_eq!(three, [2, 1, 1, 1, 0, 0]);
    }

    #[test]
    fn a_key_is_changed_by_the_shard_that_has_its_path() {
        for name in ["a", "b", "data", "x y"] {
            let shard = shard_of_root_dir_entry(name.as_bytes(), 5);
            for key in [name.to_owned(), format!("{name}/"), format!("{name}/deep/er")] {
                assert_eq!(shard_of_s3_key(&key, 5), shard);
            }
        }
        assert_eq!(shard_of_s3_key(".ebb/tmp/00000000000000ff", 5), 0);
        assert_eq!(shard_of_s3_key(".ebb/tmp/00000000000000ff.3", 5), 3);
    }
}
