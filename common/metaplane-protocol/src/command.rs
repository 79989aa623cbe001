//! The commands of the Raft log, and the replies of the state machine. Deterministic: the leader
//! puts time and random numbers into the entry.

use crate::admin::AutoscaleLimits;
use crate::attr::{Attr, UnixNanos};
use crate::check::Repair;
use crate::dump::{DumpLoadStep, DumpRecord};
use crate::error::{FsError, FsResult};
use crate::flush::*;
use crate::job::JobInfo;
use crate::node::NodeCall;
use crate::op::{EntryName, Op};
use crate::rights::SessionTokenInfo;
use crate::shards::{ShardIdentity, ShardMessage};
use crate::user_table::UserTable;
use ebb_dataplane_protocol::control::DedupEntry;
use ebb_dataplane_protocol::*;
use rkyv::{Archive, Deserialize, Serialize};

/// Payload of one log entry.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct LogEntry {
    /// The leader's clock when it proposed the entry. The state machine's clock never goes back.
    pub leader_time: UnixNanos,
    /// The commands, applied in order, each atomic. One write of the log stores them all.
    pub commands: Vec<Command>,
}

/// The settings of a cluster that say what clients may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FsAccessSettings {
    /// Only files of jobs can be changed (PROTOCOL R105).
    pub is_read_only: bool,
    /// Permission bits, uid and gid of the root directory, which has no object in S3 to store them.
    pub root_mode_uid_gid: (u32, u32, u32),
}

impl Default for FsAccessSettings {
    fn default() -> Self {
        Self { is_read_only: false, root_mode_uid_gid: (0o755, 0, 0) }
    }
}

/// A command in the Raft log, which the metadata state machine applies atomically.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum Command {
    /// Initialises an empty state machine with the cluster's identity and fixed settings. Takes
    /// effect only once.
    Format {
        /// The cluster's id.
        cluster: ClusterId,
        /// Number of placement groups in each pool.
        pg_count: u16,
        /// How often a cluster was started on this bucket. Part of every inode id.
        incarnation: Incarnation,
        /// Whether the root directory's entries must be listed from S3.
        lists_root_from_s3: bool,
        /// What clients may do.
        access: FsAccessSettings,
    },
    /// A client's mutation.
    Client {
        /// The client's session.
        session: SessionId,
        /// The request's sequence number in the session.
        sequence: Sequence,
        /// The client has the replies to all its requests with a lower sequence number, so the
        /// state machine may delete its copies of those replies.
        lowest_unanswered_sequence: Sequence,
        /// The operation.
        op: Op,
    },
    /// Opens a session for a client. If the client already has a session, returns that session.
    OpenSession {
        /// Identity of the client.
        client: u128,
        /// A description of the client, shown in `ebb status`.
        label: String,
        /// The token that the client authenticated with. `None`: the client has the cluster key.
        holder: Option<SessionTokenInfo>,
    },
    /// Ends sessions that were closed or have expired: deletes their handles, and fences the files
    /// that they had open for writing, so that late writes are refused (PROTOCOL §4).
    EndSessions(Vec<SessionId>),
    /// A data node registers. Reply [`CommandReply::Node`].
    RegisterNode(NodeCall),
    /// Changes a node's state. `Gone` removes it from the cluster map.
    SetNodeState(NodeId, NodeState),
    /// Sets the wanted number of nodes.
    SetDesiredNodes(u32),
    /// Records that a placement group begins to move to other cores, so that `ebb status` shows the
    /// move. The cluster map's version doesn't change.
    PgMoving(PgId),
    /// Saves the write deduplication entries of a placement group that is about to have no member,
    /// until the group has a member again (PROTOCOL R27). The leader sends the entries of live
    /// sessions page by page, before `SetPg`.
    SaveDedupWindows {
        /// The placement group.
        pg: PgId,
        /// The epoch in which the placement group's last primary was frozen.
        from: PgEpoch,
        /// One deduplication entry for each write that was applied in the epoch `from`.
        entries: Vec<DedupEntry>,
    },
    /// Sets the members of a placement group. Increments the group's epoch and the cluster map's
    /// version, and sets `since_map_version` to the new version. Refused if the group's epoch isn't
    /// `from`.
    SetPg {
        /// The placement group.
        pg: PgId,
        /// The placement group's epoch when the leader decided on this command.
        from: PgEpoch,
        /// The placement group's new members, primary first.
        members: Vec<CoreRef>,
    },
    /// Replaces the lost member of a placement group by a core that lacks the group's write
    /// deduplication entries. Works like `SetPg`, but is refused if the lost node may have the only
    /// copy of any data (PROTOCOL R23, R24).
    ReplaceMember {
        /// The placement group.
        pg: PgId,
        /// The placement group's epoch when the leader decided on this command.
        from: PgEpoch,
        /// The placement group's new members, primary first.
        members: Vec<CoreRef>,
        /// The state machine's count of applied commands after the lost node's lease had ended.
        command_sequence_at_lease_end: u64,
    },
    /// Gives up the dirty data of those listed inodes of which an unreachable node may have the
    /// only copy. Skips the other listed inodes.
    AbandonInodes {
        /// The data node.
        node: NodeId,
        /// The state machine's count of applied commands after the node's lease had ended.
        command_sequence_at_lease_end: u64,
        /// The inodes whose dirty data may be given up.
        inodes: Vec<InodeId>,
    },
    /// Removes an unreachable data node from the cluster map. Refused while the node may have the
    /// only copy of any data. Afterwards the node's store can't register again.
    RemoveNode {
        /// The data node.
        node: NodeId,
        /// The state machine's count of applied commands after the node's lease had ended.
        command_sequence_at_lease_end: u64,
    },
    /// Sets the cluster's default replication of dirty data (R42). `min_in_sync` is also written
    /// into the cluster map.
    SetReplication {
        /// The number of members that each placement group should have, including the primary.
        replicas: u8,
        /// Minimum number of in-sync members that a placement group needs to accept writes.
        min_in_sync: u8,
    },
    /// Adds a core to a placement group as a syncing member, in a new epoch (PROTOCOL R43). Like
    /// the next three commands, does nothing if the group's epoch isn't `from`.
    AddMember {
        /// The placement group.
        pg: PgId,
        /// The placement group's epoch when the leader decided on this command.
        from: PgEpoch,
        /// The new member.
        member: CoreRef,
    },
    /// Promotes a syncing member of a placement group to the last in-sync member, after the primary
    /// has reported that the member has all data (R47).
    MemberInSync {
        /// The placement group.
        pg: PgId,
        /// The placement group's epoch when the leader decided on this command.
        from: PgEpoch,
        /// The syncing member.
        member: CoreRef,
    },
    /// Removes a backup from a placement group (R43).
    DropMember {
        /// The placement group.
        pg: PgId,
        /// The placement group's epoch when the leader decided on this command.
        from: PgEpoch,
        /// The backup.
        member: CoreRef,
        /// Whether the backup is healthy and is removed by plan. The command is then refused if too
        /// few in-sync members would remain (R48).
        is_planned: bool,
    },
    /// Makes an in-sync member the primary, in a new epoch and a new primary term (R44). The leader
    /// first makes sure that the old primary has stopped serving.
    TakeOver {
        /// The placement group.
        pg: PgId,
        /// The placement group's epoch when the leader decided on this command.
        from: PgEpoch,
        /// The new primary.
        to: CoreRef,
        /// Whether the old primary stays an in-sync member, because it has journaled that it
        /// stopped accepting writes. If false, the old primary leaves the placement group.
        keeps_old_primary: bool,
    },
    /// Starts (`true`) or cancels a shutdown. During a shutdown, new grants, file creates and joins
    /// of nodes are refused.
    SetShutdown(bool),
    /// Begins to flush inodes to S3 (PROTOCOL §2): each dirty inode goes from state Dirty to
    /// Sealing, in the same generation. Other inodes are skipped. Reply [`CommandReply::Tickets`].
    FlushBegin {
        /// The inodes to flush.
        inodes: Vec<InodeId>,
        /// Whether to store the inodes under temporary S3 keys. That is needed if renames form a
        /// cycle, or if an unlinked open file still uses the final key.
        via_temporary_key: bool,
    },
    /// Records that all primaries have sealed the generation being flushed. Each inode goes from
    /// state Sealing to Flushing, and the next generation may be granted to writers. Plans the S3
    /// requests and logs their nonces. Reply [`CommandReply::Plans`].
    FlushSealed(Vec<InodeSealResult>),
    /// Aborts flushes whose seals failed or took too long. Each inode is dirty again, in the next
    /// generation.
    FlushAbort(Vec<InodeId>),
    /// Records the results of the S3 requests of flushes (PROTOCOL §2, §9, §10). An inode becomes
    /// clean only if no generation after the flushed one was granted.
    FlushCommit(Vec<FlushOutcome>),
    /// Reports the highest written end offset of each file that was fenced because its writer's
    /// session ended (PROTOCOL §4). The file grows to that offset, unless a later truncate clips
    /// it.
    Fenced(Vec<InodeSealResult>),
    /// Deletes queued messages to primaries ([`crate::flush::NotificationToPrimary`]) that every primary
    /// has acknowledged. The numbers are their keys in the queue.
    NoticesDone(Vec<u64>),
    /// Begins to delete S3 objects, given as (key, nonce): logs each nonce, and marks the key as
    /// having a request in flight. A mere lookup of a key doesn't need this command, and reports
    /// its result with `KeyDone`. Reply [`CommandReply::Keys`]: the keys whose DELETE may be sent.
    KeyBegin(Vec<(String, u128)>),
    /// Begins the final check of S3 keys whose unanswered requests have expired, to see whether a
    /// request took effect after all (R32). Works like `KeyBegin`.
    FinalCheckBegin(Vec<(String, u128)>),
    /// Records the results of deletes and lookups of S3 keys, each with the nonce of its request.
    KeyDone(Vec<(u128, S3MutationResult)>),
    /// Adds the objects that an S3 LIST or HEAD found to a directory (PROTOCOL §10).
    Ingest {
        /// The directory.
        dir: InodeId,
        /// The state machine's count of applied commands when the S3 request began. Entries whose
        /// key this cluster has changed since then are outdated, and are skipped.
        command_sequence_at_listing: u64,
        /// The entries that S3 returned.
        entries: Vec<DirEntryFromS3>,
        /// The range of the listing that the entries cover. `None`: the entries come from single
        /// HEADs.
        page: Option<S3ListingPageRange>,
    },
    /// Completes the attributes of inodes that were known only from an S3 listing, with the results
    /// of HEAD requests.
    SetIngestAttrs(Vec<(InodeId, String, AttrsFromS3Object)>),
    /// Applies changes that other programs made to objects in the bucket, which the leader found by
    /// comparing files with S3.
    Adopt(Vec<OutsideS3Change>),
    /// Records that flushes found a file's existing S3 object replaced or deleted, so that its
    /// clean bytes are not where they should be.
    BaseChanged(Vec<BackingObjectChange>),
    /// Records that the dirty ranges of a file were saved as separate S3 objects, because the
    /// object with the file's clean bytes is lost.
    Rescued(RescuedDirtyRanges),
    /// Continues pending directory renames: marks up to this many inodes below the renamed
    /// directories, so that their objects get moved to the new S3 keys.
    ContinueDirRenames(u32),
    /// Records that the replies to these S3 mutations were lost. Comes before the `FlushCommit` or
    /// `KeyDone` that reports the lookup. Unless the lookup finds its object, a request may still
    /// take effect later. While the leader waits for that, it repeats the command with the
    /// remaining time, so the next leader needn't start the wait anew.
    RecordLostReplies(Vec<LostS3ReplyRecord>),
    /// Applies repairs that `ebb fsck` proposed. Skips those that are no longer needed.
    Repair(Vec<Repair>),
    /// Loads a part of a dump.
    Load(DumpLoadStep, Vec<DumpRecord>),
    /// Allows this session to open files under a lease ([`crate::query::Query::Fetch`]). From then
    /// on, a file that loses its last name stays until `DeleteUnlinked`.
    AllowOpenLeases(SessionId),
    /// Deletes unlinked files on which no session has an open lease. A file with handles stays
    /// until they are closed.
    DeleteUnlinked(Vec<InodeId>),
    /// Corrects the volume ids of up to this many more inodes, after a volume was created or
    /// removed.
    UpdateVolumeIds(u32),
    /// Reports the bytes of each volume that data nodes hold, and brings the bill up to date.
    UsageScan(crate::bill::CachedBytesByVolume),
    /// Ends the write grants of these files. The files may be deleted already (PROTOCOL R123).
    EndGrants(Vec<InodeId>),
    /// Deletes the bill's lines of this hour, because the bucket has them now.
    ForgetBillHour(u64),
    /// Replaces the user table, unless the stored table has the same or a higher version.
    SetUserTable {
        /// The new user table.
        user_table: Box<UserTable>,
        /// The version that the new table was derived from. The command is refused if the stored
        /// table has another version. `None`: the new table is a copy, and needs no such check.
        after: Option<u64>,
    },
    /// A command that coordinates the metadata shards of a cluster that has several.
    Shard(ShardCommand),
    /// Cancels the move of a placement group to other cores. Starts a new epoch, in which the group
    /// accepts writes again (PROTOCOL R25). Late requests of the cancelled move name the old epoch,
    /// and are refused.
    CancelPgMove {
        /// The placement group.
        pg: PgId,
        /// The placement group's epoch when the leader decided on this command.
        from: PgEpoch,
    },
    /// Forgets S3 keys that can't be mapped to a path, because their objects are no longer in the
    /// bucket (PROTOCOL R77).
    UnmappableGone(Vec<String>),
    /// Records that a flush has started this multipart upload in S3 (R97).
    UploadBegun(crate::flush::MultipartUploadRef),
    /// Records that this multipart upload was completed or aborted.
    UploadEnded(crate::flush::MultipartUploadRef),
    /// Takes back the changes of these inodes, and the deletes of these keys (R98).
    Revert {
        /// The inodes. An inode is reverted only if S3 has all its bytes.
        inodes: Vec<InodeId>,
        /// The keys. Their objects stay in the bucket.
        deletes: Vec<String>,
    },
    /// Turns automatic sizing on, or off.
    SetSizing(Option<AutoscaleLimits>),
    /// Sets the wanted number of nodes. Refused unless automatic sizing is on.
    Resize(u32),
    /// Ends the jobs that are no longer held. Then removes up to this many directory entries of
    /// ended jobs.
    CleanUpJobs(u32),
    /// Begins a new epoch and a new primary term in each placement group of which this core is the
    /// primary (PROTOCOL R96). Refused unless the cluster map has this version.
    NewPrimaryTerm(CoreRef, MapVersion),
    /// Extends the lifetime of all jobs by this many milliseconds. The leader has stalled, so the
    /// clients that hold the jobs couldn't renew them (PROTOCOL R101).
    ExtendHolds(u64),
    /// Makes a shutdown final (PROTOCOL R102). Refused if no shutdown is in progress.
    ConfirmShutdown,
}

/// Commands that make several metadata shards one namespace ([`crate::shards`]).
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum ShardCommand {
    /// Sets which metadata shard this is. Comes before `Format`, and can't be changed.
    SetShardIdentity(ShardIdentity),
    /// Copies the cluster map and the wanted number of nodes from the first metadata shard.
    CopyClusterState {
        /// The cluster map; `None`: no newer one.
        map: Option<ClusterMap>,
        /// The wanted number of data nodes, and the last wanted number that was above zero.
        nodes: (u32, u32),
    },
    /// Copies a session that was opened in the first metadata shard into this shard.
    AdmitSession {
        /// The client's session.
        session: SessionId,
        /// The random identity of the session's client.
        client: u128,
        /// A description of the client, shown in `ebb status`.
        label: String,
        /// The token that the client authenticated with. `None`: the client has the cluster key.
        holder: Option<SessionTokenInfo>,
    },
    /// Creates the placement groups of this pool, because another metadata shard needs them.
    OpenPool(u16),
    /// Registers the Raft group with this name as the metadata shard with this number, unless
    /// another Raft group is registered for that shard (PROTOCOL R68).
    RegisterShard(u8, String),
    /// Prepares a rename from this metadata shard to another: the first phase of a two-phase commit
    /// (PROTOCOL R64).
    Prepare(PrepareCrossShardRename),
    /// Commits, in the destination shard, a rename that the source shard has prepared. The commit
    /// counts as the client's operation. Reply [`CommandReply::Committed`].
    Commit {
        /// The transaction's id, and this state machine's count of applied commands when the
        /// transaction began.
        tx: (u128, u64),
        /// The encoded records of the inodes that move, as the source shard prepared them.
        payload: Vec<u8>,
        /// The client's session.
        session: SessionId,
        /// The request's sequence number in the session.
        sequence: Sequence,
        /// The client has the replies to all its requests with a lower sequence number, so the
        /// state machine may delete its copies of those replies.
        lowest_unanswered_sequence: Sequence,
        /// The new directory and name.
        place: (InodeId, EntryName),
        /// The rename's flags, as in [`Op::Rename`].
        flags: u32,
    },
    /// Ends a rename transaction that this metadata shard has prepared: committed (`true`) or
    /// aborted.
    Finish(u128, bool),
    /// Asks whether this metadata shard has committed a rename transaction. If not, the shard will
    /// never commit it. Reply [`CommandReply::Decided`].
    Decide(u128),
    /// Forgets committed rename transactions, because the metadata shard that prepared them now
    /// knows the outcome.
    Forget(Vec<u128>),
    /// Applies messages from the outbox of the metadata shard with this number.
    TakeMessages(u8, Vec<ShardMessage>),
    /// Deletes the messages with these numbers from this metadata shard's outbox, because their
    /// receivers have applied them.
    MessagesTaken(Vec<u64>),
    /// Records `error` as the reply to a client's request that the leader refuses without applying
    /// it, so that a retry gets the same reply. If an earlier attempt of the request already has a
    /// recorded reply, that reply stays (PROTOCOL R70). Reply [`CommandReply::Op`].
    Refuse {
        /// The client's session.
        session: SessionId,
        /// The request's sequence number in the session.
        sequence: Sequence,
        /// The client has the replies to all its requests with a lower sequence number, so the
        /// state machine may delete its copies of those replies.
        lowest_unanswered_sequence: Sequence,
        /// The error to reply with.
        error: FsError,
    },
}

/// The rename that [`ShardCommand::Prepare`] prepares.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PrepareCrossShardRename {
    /// Random id of the transaction.
    pub transaction_id: u128,
    /// The destination metadata shard, which commits or aborts the transaction.
    pub destination_shard: u8,
    /// The old directory.
    pub source_dir: InodeId,
    /// The old name.
    pub source_name: EntryName,
}

/// Progress of a directory's listing.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct S3ListingPageRange {
    /// The position in the S3 listing at which this page starts; empty for the first page.
    pub start_cursor: String,
    /// Start of the next page; `None`: the directory is complete.
    pub next_cursor: Option<String>,
}

/// The state machine's result of a client's operation. The server turns it into an `OpReply`, and
/// signs any grant in it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum OpOutcome {
    /// The request succeeded, and has no further result.
    Done,
    /// The inode after the change.
    Attr(Attr),
    /// A file was opened. The grant is not signed yet.
    Opened {
        /// The inode's attributes.
        attr: Attr,
        /// The handle of the open file.
        handle: HandleId,
        /// The grant to sign.
        grant: FileAccessGrant,
        /// Whether Create made the file.
        created: bool,
    },
    /// The job that the session now holds.
    Job(JobInfo),
    /// The result of a batch of changes in delegated directories.
    Applied(crate::batch::BatchOutcome),
}

/// Reply of the state machine to a command.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum CommandReply {
    /// The request succeeded, and has no further result.
    Done,
    /// Outcome of a client's operation.
    Op(FsResult<OpOutcome>),
    /// The id of the session that was opened.
    Session(FsResult<SessionId>),
    /// The id of the data node that has registered.
    Node(FsResult<NodeId>),
    /// An internal command was refused; the text has the reason.
    Refused(String),
    /// Flushes that have begun.
    Tickets(Vec<StartedFlush>),
    /// The plan for each sealed inode's flush, in the order of the command's inodes.
    Plans(Vec<FlushPlan>),
    /// The S3 keys whose request the leader may now send.
    Keys(Vec<String>),
    /// Whether a transaction was committed.
    Decided(bool),
    /// The outcome of a client's rename from another metadata shard, and whether this transaction
    /// performed the rename. If not, the outcome is the recorded reply of an earlier attempt.
    Committed(FsResult<OpOutcome>, bool),
}
