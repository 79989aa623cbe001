//! The commands of the Raft log, and the replies of the state machine. Applying a command is
//! deterministic, because the leader puts the time and any random numbers into the log entry.

use crate::admin::AutoscaleLimits;
use crate::attr::{Attr, UnixNanos};
use crate::buckets::BucketCommand;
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
use crate::zones::ZoneAssignment;
use ebb_dataplane_protocol::codec::{Needs, Since};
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
    /// Whether the file system is read-only. Clients can then change only the temporary files of
    /// jobs (PROTOCOL R105).
    pub is_read_only: bool,
    /// Permission bits, uid and gid of the root directory.
    pub root_mode_uid_gid: (u32, u32, u32),
    /// Length of the prefix below which the cluster keeps its objects in the bucket. S3 counts it
    /// towards the length of a key, so paths must be shorter by this much.
    pub bucket_prefix_bytes: u32,
    /// Maximum total bytes of inline data in one metadata shard. 0: the default.
    pub inline_bytes_max: u64,
}

impl Default for FsAccessSettings {
    fn default() -> Self {
        Self {
            is_read_only: false,
            root_mode_uid_gid: (0o755, 0, 0),
            bucket_prefix_bytes: 0,
            inline_bytes_max: 0,
        }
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
        /// The cluster incarnation: a count of the clusters that have owned this bucket, one after
        /// another. Part of every inode id.
        incarnation: Incarnation,
        /// Whether the root directory's entries must be listed from S3.
        lists_root_from_s3: bool,
        /// What clients may do.
        access: FsAccessSettings,
        /// The extended attributes of the root directory.
        #[rkyv(with = Since<3>)]
        root_xattrs: crate::xattr::Xattrs,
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
        /// The change to the namespace that the client requests.
        op: Op,
        /// Which of the operation's names the leader has found absent.
        absent_names: AbsentNames,
    },
    /// Opens a session for a client. If the client already has a session, returns that session.
    OpenSession {
        /// A random id that the client has chosen for itself, so that a retry finds the same
        /// session.
        client: u128,
        /// A description of the client, shown in `ebb status`.
        label: String,
        /// The user, expiry and identity of the token that the client authenticated with. `None`:
        /// the client has the cluster key.
        holder: Option<SessionTokenInfo>,
        /// No new session is opened if there are this many. The leader's setting travels in the
        /// command, so that all voters decide alike (R180).
        sessions_max: u64,
    },
    /// Ends sessions that were closed or have expired: deletes their handles, and fences the files
    /// that they had open for writing, so that late writes are refused (PROTOCOL R18).
    EndSessions(Vec<SessionId>),
    /// A data node registers. Reply [`CommandReply::Node`].
    RegisterNode(NodeCall),
    /// Changes a node's state. `Gone` removes the node from the cluster map, and is refused while
    /// the node has placement groups.
    SetNodeState(NodeId, NodeState),
    /// Sets the wanted number of nodes.
    SetDesiredNodes(u32),
    /// Records that a placement group begins to move to other cores, so that `ebb status` shows the
    /// move. The cluster map's version doesn't change.
    PgMoving(PgId),
    /// Saves a placement group's write deduplication entries in the state machine, because the
    /// group is about to have no member. The entries let the group's next primary recognise retried
    /// writes (PROTOCOL R27). The leader sends the entries of live sessions page by page, and then
    /// removes the last member with `SetPg`.
    SaveDedupWindows {
        /// The placement group whose deduplication entries are saved. Its last member is about to
        /// be removed, as when the cluster is scaled to zero.
        pg: PgId,
        /// The placement group's epoch in which the entries were collected. The group's primary
        /// already refuses writes in this epoch, so no further entries can arise.
        from: PgEpoch,
        /// One page of deduplication entries. Each entry records a write that the placement group
        /// has applied, and that its client may still retry.
        entries: Vec<DedupEntry>,
    },
    /// Sets the members of a placement group. Increments the group's epoch and the cluster map's
    /// version, and sets `since_map_version` to the new version. Refused if the group's epoch isn't
    /// `from`.
    SetPg {
        /// The placement group whose members are set.
        pg: PgId,
        /// The placement group's epoch when the leader decided on this command.
        from: PgEpoch,
        /// The placement group's new members, primary first.
        members: Vec<CoreRef>,
    },
    /// Replaces the lost member of a placement group, and begins a new epoch as `SetPg` does.
    /// Refused if the lost node may have the only copy of any data (PROTOCOL R23, R24). The new
    /// member doesn't get the deduplication entries by which the group recognised retried writes.
    ReplaceMember {
        /// The placement group whose only in-sync member is lost.
        pg: PgId,
        /// The placement group's epoch when the leader decided on this command.
        from: PgEpoch,
        /// The placement group's new members, primary first.
        members: Vec<CoreRef>,
        /// The state machine's count of applied commands, taken when the lost node's lease had
        /// expired. If a later command allowed a client to write a file, the lost node can't have
        /// data of those writes.
        command_sequence_at_lease_end: u64,
    },
    /// Discards dirty data that may exist only on an unreachable data node. This loses data.
    /// Applies only to the listed inodes, and skips those that can't have such data.
    AbandonInodes {
        /// The unreachable data node whose dirty data is abandoned.
        node: NodeId,
        /// The state machine's count of applied commands, taken when the unreachable node's lease
        /// had expired. If a later command allowed a client to write a file, the node can't have
        /// data of those writes.
        command_sequence_at_lease_end: u64,
        /// The inodes whose unflushed writes are discarded. An inode is skipped if `node` can't
        /// have the only copy of any of its data. It is also skipped while it is being uploaded, or
        /// renamed into another metadata shard. All are skipped while a later delete waits for one
        /// of them (R283).
        inodes: Vec<InodeId>,
    },
    /// Removes an unreachable data node from the cluster map. Refused while the node may have the
    /// only copy of any data. Afterwards no node can register with the data on the removed node's
    /// disk.
    RemoveNode {
        /// The unreachable data node to remove.
        node: NodeId,
        /// The state machine's count of applied commands, taken when the unreachable node's lease
        /// had expired. If a later command allowed a client to write a file, the node can't have
        /// data of those writes.
        command_sequence_at_lease_end: u64,
    },
    /// Sets the cluster's default replication of dirty data (R42). The state machine stores both
    /// numbers, and also copies `min_in_sync` into the cluster map, which data nodes receive.
    SetReplication {
        /// The number of members that each placement group should have, including the primary.
        replicas: u8,
        /// Minimum number of in-sync members that a placement group needs to accept writes.
        min_in_sync: u8,
    },
    /// Adds a core to a placement group, in a new epoch (PROTOCOL R43). The new member isn't in
    /// sync until it has received the group's dirty data. Like `MemberInSync`, `DropMember` and
    /// `TakeOver`, does nothing if the group's epoch isn't `from`.
    AddMember {
        /// The placement group that gets the new member.
        pg: PgId,
        /// The placement group's epoch when the leader decided on this command.
        from: PgEpoch,
        /// The data node core that joins the placement group.
        member: CoreRef,
    },
    /// Marks a new member of a placement group as in sync, after the primary has reported that the
    /// member has all data (R47). The member goes to the end of the list of in-sync members.
    MemberInSync {
        /// The placement group whose new member is now in sync.
        pg: PgId,
        /// The placement group's epoch when the leader decided on this command.
        from: PgEpoch,
        /// The data node core that has caught up with the primary.
        member: CoreRef,
    },
    /// Removes a backup from a placement group (R43).
    DropMember {
        /// The placement group that loses a backup.
        pg: PgId,
        /// The placement group's epoch when the leader decided on this command.
        from: PgEpoch,
        /// The backup core to remove from the placement group.
        member: CoreRef,
        /// Whether the leader removes a healthy member on purpose, and not because of a failure.
        /// The command is then refused if too few in-sync members would remain (R48).
        is_planned: bool,
    },
    /// Promotes an in-sync backup to primary of its placement group, in a new epoch (R44). The new
    /// primary refuses access grants that were issued before its promotion.
    ///
    /// The metadata leader first makes sure that the old primary has stopped serving.
    TakeOver {
        /// The placement group that gets a new primary.
        pg: PgId,
        /// The placement group's epoch when the leader decided on this command.
        from: PgEpoch,
        /// The new primary.
        to: CoreRef,
        /// Whether the old primary stays in the placement group as an in-sync backup. That is safe
        /// only if the old primary has stopped accepting writes, and has recorded this in its
        /// journal. If false, the old primary leaves the group.
        keeps_old_primary: bool,
    },
    /// Starts (`true`) or cancels a shutdown of the cluster. During a shutdown, the state machine
    /// issues no new grants to write file data, creates no files, and lets no new nodes join.
    SetShutdown(bool),
    /// The first step of a flush to S3 (PROTOCOL R3). Each inode that needs a flush enters the
    /// phase Sealing. Inodes that can't be flushed yet, for example because of a pending truncate,
    /// are skipped.
    ///
    /// In that phase the leader tells the primaries to close the set of writes that the flush will
    /// upload. This command doesn't raise the file's write generation, the number that its writes
    /// carry. That happens later, for example when a client is next allowed to write.
    ///
    /// Reply [`CommandReply::Tickets`], with one entry for each flush that has begun.
    FlushBegin {
        /// The inodes to flush.
        inodes: Vec<InodeId>,
        /// Whether to upload the inodes to temporary S3 keys, because the keys that match their
        /// paths are occupied. That happens if renames form a cycle, as when two files swap names,
        /// or if an unlinked open file still uses the key.
        via_temporary_key: bool,
    },
    /// The second step of a flush to S3, after all primaries have closed the set of writes to
    /// upload. Each inode whose object is to be written now goes from the phase Sealing to
    /// Flushing. Clients may write again, and their writes go into the next flush.
    ///
    /// The command also plans each such inode's S3 request, and logs a random id (nonce) for the
    /// request. If S3's reply is lost, that id shows whether the request succeeded. Reply
    /// [`CommandReply::Plans`].
    FlushSealed(Vec<WriteGenerationSealResult>),
    /// Aborts flushes to S3 in their first phase, in which the primaries must close the set of
    /// writes to upload. Usually that step has failed or taken too long. Each inode is dirty again.
    /// If data nodes may have dirty data of it, its write generation (the number that new writes
    /// carry) rises.
    FlushAbort(Vec<InodeId>),
    /// The last step of a flush: records the results of the uploads to S3 (PROTOCOL R8,
    /// R34–R37). An inode becomes clean only if no client was granted write access since the flush
    /// began.
    FlushCommit(Vec<FlushOutcome>),
    /// Reports how far each file was written, after the primaries have fenced a writer whose
    /// session ended (PROTOCOL R9, R18). The file grows to the highest written end offset, unless a
    /// later truncate has cut those writes off.
    Fenced(Vec<WriteGenerationSealResult>),
    /// Deletes queued messages to primaries ([`crate::flush::NotificationToPrimary`]) that every
    /// primary has acknowledged. The numbers are their keys in the queue.
    NoticesDone(Vec<u64>),
    /// Records that the leader is about to delete S3 objects. Each pair is an S3 key, and a random
    /// id for its DELETE request. The command marks each key as having a request in flight. Reply
    /// [`CommandReply::Keys`]: the keys whose DELETE the leader may send.
    ///
    /// The leader later reports the results with [`Self::KeyDone`]. It reports the results of HEAD
    /// requests that way too, but needn't announce those.
    KeyBegin(Vec<(String, u128)>),
    /// Records that the leader is about to look up S3 keys, to settle earlier requests that got no
    /// reply. The signatures of those requests have expired by now, so the lookup shows for certain
    /// whether a request took effect (R32).
    ///
    /// Each pair is an S3 key and a random request id. Reply [`CommandReply::Keys`]: the keys that
    /// the leader may look up.
    FinalCheckBegin(Vec<(String, u128)>),
    /// Records the results of the leader's DELETE and HEAD requests to S3. Each result comes with
    /// the random id (nonce) of the request that it belongs to.
    KeyDone(Vec<(u128, S3MutationResult)>),
    /// Imports S3 objects into a directory of the namespace. The leader found the objects with a
    /// LIST or HEAD request (PROTOCOL R36, R37).
    Ingest {
        /// The directory into which the S3 objects are imported.
        dir: InodeId,
        /// The number of commands that the state machine had applied when the leader sent the LIST
        /// or HEAD. If this cluster has changed an S3 key since then, the listed object is outdated
        /// and isn't imported.
        command_sequence_at_listing: u64,
        /// The directory entries to import, as S3's LIST or HEAD showed them.
        entries: Vec<DirEntryFromS3>,
        /// The part of the directory's S3 listing that this command imports. `None`: the leader
        /// didn't list the directory, but looked up individual names with HEAD.
        page: Option<S3ListingPageRange>,
    },
    /// Completes the attributes of inodes that were known only from an S3 listing, with the results
    /// of HEAD requests.
    SetIngestAttrs(Vec<(InodeId, String, AttrsFromS3Object)>),
    /// Applies changes that other programs made to objects in the bucket, which the leader found by
    /// comparing files with S3. Each change comes with the key that the leader has read.
    Adopt(Vec<(String, OutsideChangeToS3Object)>),
    /// Records that a flush or a cache miss found a file's backing S3 object replaced or deleted.
    /// That object had the parts of the file that weren't rewritten.
    BaseChanged(Vec<BackingObjectChange>),
    /// Records that a file's dirty ranges were uploaded as separate S3 objects. The file can't be
    /// uploaded whole, because the S3 object that held the rest of its bytes is lost.
    Rescued(DirtyRangeRescueReport),
    /// Continues pending directory renames. Marks up to this many inodes below the renamed
    /// directories as dirty, so that flushes move their objects to the new S3 keys.
    ContinueDirRenames(u32),
    /// Records that the leader got no reply to these S3 mutations. The leader then looks each key
    /// up in S3. It reports the result with [`Self::FlushCommit`] for a flush, and otherwise with
    /// [`Self::KeyDone`].
    ///
    /// Even if the lookup finds nothing, S3 may still execute the request until its signature
    /// expires. The leader waits for that expiry. Meanwhile it repeats this command with the
    /// remaining time, so that a new leader needn't start the wait anew.
    RecordLostReplies(Vec<UnansweredS3RequestTtl>),
    /// Applies repairs that `ebb fsck` proposed. Skips those that are no longer needed.
    Repair(Vec<Repair>),
    /// Carries out one step of `ebb meta load`, which restores the namespace from a dump file. The
    /// records are the next paths to add.
    Load(DumpLoadStep, Vec<DumpRecord>),
    /// Allows this session to use open leases: opens for reading that only the leader's memory
    /// records ([`crate::query::Query::Fetch`]). The state machine can't see these opens. So from
    /// then on it keeps each unlinked file until the leader sends the command `DeleteUnlinked`.
    AllowOpenLeases(SessionId),
    /// Deletes unlinked files, after the leader has made sure that no session has an open lease on
    /// them (an open for reading that isn't in the Raft log). A file with open handles stays until
    /// the handles are closed.
    DeleteUnlinked(Vec<InodeId>),
    /// Continues the background pass that updates the volume id stored in each inode. Those ids are
    /// outdated after a directory has become a volume, or has ceased to be one. The number limits
    /// how many inodes this command handles.
    UpdateVolumeIds(u32),
    /// Records the result of the leader's usage scan: how many bytes of each volume the data nodes
    /// hold. Also adds the usage so far to the users' storage bill.
    UsageScan(crate::bill::CachedBytesByVolume),
    /// Revokes the clients' permission to write these files on data nodes, so that a client can't
    /// keep writing far beyond a quota (PROTOCOL R123). The list may include deleted files, because
    /// a client can still write to those.
    EndGrants(Vec<InodeId>),
    /// Deletes one hour's lines of the storage bill from the state machine, because they are now
    /// saved in the S3 bucket. The argument is the hour, counted from 1970.
    ForgetBillHour(u64),
    /// Replaces the user table, unless the stored table has the same or a higher version.
    SetUserTable {
        /// The new user table.
        user_table: Box<UserTable>,
        /// The version of the user table that the change is based on. The command is refused if the
        /// stored table has another version. `None` skips this check, for a table that is only
        /// copied from elsewhere.
        after: Option<u64>,
    },
    /// A command that coordinates the metadata shards of a cluster that has several.
    Shard(ShardCommand),
    /// Cancels the move of a placement group to other cores. Starts a new epoch, in which the group
    /// accepts writes again (PROTOCOL R25). Late requests of the cancelled move name the old epoch,
    /// and are refused.
    CancelPgMove {
        /// The placement group whose migration is cancelled.
        pg: PgId,
        /// The placement group's epoch when the leader decided on this command.
        from: PgEpoch,
    },
    /// Removes entries from the list of S3 keys that can't be shown as paths (PROTOCOL R77). The
    /// leader has found that these keys' objects are no longer in the bucket.
    UnmappableGone(Vec<String>),
    /// A step of the addition or the removal of a bucket.
    Bucket(BucketCommand),
    /// Records that a flush has started this multipart upload in S3. A leader aborts only recorded
    /// uploads, so it never aborts the upload of another S3 writer (R97).
    UploadBegun(crate::flush::MultipartUploadRef),
    /// Records that this multipart upload was completed or aborted.
    UploadEnded(crate::flush::MultipartUploadRef),
    /// Undoes changes that S3 keeps refusing, so that the namespace matches the bucket again (R98).
    /// Forgets the unflushed changes of `inodes`, and cancels the pending `deletes`.
    Revert {
        /// The inodes whose unflushed renames and attribute changes are undone. A file with
        /// unflushed data is skipped, so that no bytes are lost.
        inodes: Vec<InodeId>,
        /// The S3 keys whose pending deletes are cancelled. Their objects stay in the bucket.
        deletes: Vec<String>,
    },
    /// Turns autoscaling of the data nodes on, with these limits, or off (`None`).
    SetSizing(Option<AutoscaleLimits>),
    /// Sets the wanted number of data nodes. Refused unless autoscaling is on.
    Resize(u32),
    /// Ends each job (a temporary directory) that neither a session nor a time limit keeps alive
    /// any longer. Then removes files of ended jobs. The argument is the maximum number of
    /// directory entries to remove.
    CleanUpJobs(u32),
    /// Appoints a data node thread (core) anew as the primary of the placement groups that it
    /// already leads, each in a new epoch. The primary then refuses all older access grants, and so
    /// can free its per-file records against outdated writes (PROTOCOL R96).
    ///
    /// Refused unless the second argument is the cluster map's current version.
    NewPrimaryTerm(CoreRef, MapVersion),
    /// Extends the lifetime of all jobs by this many milliseconds. The leader has stalled, so the
    /// clients that hold the jobs couldn't renew them (PROTOCOL R101).
    ExtendHolds(u64),
    /// Confirms the cluster's shutdown, so that the leader no longer undoes it when `ebb down`
    /// stops calling (PROTOCOL R102). Only then may servers be stopped. Refused if no shutdown is
    /// in progress.
    ConfirmShutdown,
    /// Drops the records of these files, which stay in the bucket. Skips each file that is open, or
    /// that its object alone can't restore (PROTOCOL R199).
    EvictInodes(Vec<InodeId>),
    /// Discards the bytes of staged files that have a name, because their placement group must
    /// move. Their clients write them again (R253).
    DiscardStaged(Vec<InodeId>),
    /// Sets the cluster version, unless it is as high already. The log entry with this command is
    /// encoded in the new version, so an older program can't apply it (V5).
    RaiseClusterVersion(ProtocolVersion),
    /// Keeps the cluster version from rising by itself (`true`), or ends that hold.
    HoldUpgrade(bool),
    /// Sets a server's zone. Refused for a data node whose configuration has another one.
    AssignZone(#[rkyv(with = Needs<2>)] ZoneAssignment),
    /// Drops the data of these files that S3 lacks, with an operator's consent (R258). Each file
    /// comes with the time since which it is dirty. Skips a file that was flushed meanwhile, or is
    /// being uploaded. Skips all files while a later delete waits for one of them (R283).
    DropStuckData(#[rkyv(with = Needs<2>)] Vec<(InodeId, crate::UnixNanos)>),
    /// Records whether another cluster has taken the first bucket (R266).
    SetBucketLost(#[rkyv(with = Needs<2>)] bool),
    /// Adds these lines, one for each kept path, to the bill of the present hour (R287).
    BillKeptData(#[rkyv(with = Needs<2>)] Vec<crate::bill::BillLine>),
    /// Ends the deferred removals of these files, which then are never stored (R294).
    EndRemovals(#[rkyv(with = Needs<3>)] Vec<InodeId>),
}

/// Commands that make several metadata shards one namespace ([`crate::shards`]).
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum ShardCommand {
    /// Sets which metadata shard this is. Comes before `Format`, and can't be changed.
    SetShardIdentity(ShardIdentity),
    /// Updates this metadata shard's copy of the cluster map and of the wanted number of nodes. The
    /// first metadata shard has the originals.
    CopyClusterState {
        /// The changes of the cluster map in metadata shard 0, which owns the map. `None`: this
        /// shard's copy is up to date.
        map: Option<ClusterMapUpdate>,
        /// The wanted number of data nodes, and the last wanted number that was above zero.
        nodes: (u32, u32),
    },
    /// Copies a session that was opened in the first metadata shard into this shard.
    AdmitSession {
        /// The client's session.
        session: SessionId,
        /// The random id that the session's client chose for itself when it opened the session.
        client: u128,
        /// A description of the client, shown in `ebb status`.
        label: String,
        /// The user, expiry and identity of the token that the client authenticated with. `None`:
        /// the client has the cluster key.
        holder: Option<SessionTokenInfo>,
    },
    /// Creates the pool of placement groups with this index, because another metadata shard needs
    /// it. A pool is a set of groups with the same replica count and storage medium.
    OpenPool(u16),
    /// Records which Raft group serves a metadata shard. The arguments are the shard's number and
    /// the group's name. Refused if another Raft group is already registered for that shard
    /// (PROTOCOL R68).
    RegisterShard(u8, String),
    /// Prepares a rename from this metadata shard to another: the first phase of a two-phase commit
    /// (PROTOCOL R64).
    Prepare(PrepareCrossShardRename),
    /// Commits a rename between metadata shards in the destination shard, after the source shard
    /// has prepared it. The command carries the client's session and sequence number, so a retry of
    /// the client gets the same result. Reply [`CommandReply::Committed`].
    Commit {
        /// The id of the rename transaction, and this shard's count of applied commands when the
        /// transaction began.
        ///
        /// The count guards against a late commit. If [`ShardCommand::Decide`] may have reported
        /// the transaction as aborted since then, the shard refuses to commit.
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
        /// The destination of the rename: the directory, and the name in that directory.
        place: (InodeId, EntryName),
        /// The rename's flags, as in [`Op::Rename`].
        flags: u32,
        /// Whether the leader has found the new name absent.
        absent_names: AbsentNames,
    },
    /// Ends a rename transaction that this metadata shard has prepared: committed (`true`) or
    /// aborted.
    Finish(u128, bool),
    /// Settles the outcome of a rename transaction between metadata shards. If this shard hasn't
    /// committed the transaction yet, the command aborts it for good. Reply
    /// [`CommandReply::Decided`].
    Decide(u128),
    /// Forgets committed rename transactions, because the metadata shard that prepared them now
    /// knows the outcome.
    Forget(Vec<u128>),
    /// Applies messages that another metadata shard has sent to this shard. The first argument is
    /// the number of the sending shard.
    TakeMessages(u8, Vec<ShardMessage>),
    /// Deletes the messages with these numbers from this metadata shard's queue of outgoing
    /// messages, because the receiving shards have applied them.
    MessagesTaken(Vec<u64>),
    /// Records that the leader refuses a client's request with `error`, so that a retry gets the
    /// same reply. The request isn't applied. If an earlier attempt of the request already has a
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

/// A rename from one metadata shard to another, as the source shard gets it in the first phase of
/// the two-phase commit ([`ShardCommand::Prepare`]).
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PrepareCrossShardRename {
    /// Random id of the transaction.
    pub transaction_id: u128,
    /// The destination metadata shard, which commits or aborts the transaction.
    pub destination_shard: u8,
    /// The directory that contains the entry before the rename.
    pub source_dir: InodeId,
    /// The entry's name before the rename.
    pub source_name: EntryName,
}

/// When the leader has found the names of an operation absent, in the state and in S3. Without this
/// evidence, a name that has no entry may be that of an evicted file (PROTOCOL R201).
///
/// Each field is the number of commands that had been applied before the lookup. It is 0 if the
/// name was not found absent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct AbsentNames {
    /// For the name that the operation removes.
    pub removed_name_absent_at: u64,
    /// For the name that the operation adds.
    pub added_name_absent_at: u64,
}

/// The range of a directory's S3 listing that one page of LIST results covers.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct S3ListingPageRange {
    /// The position in the S3 listing at which this page starts; empty for the first page.
    pub start_cursor: String,
    /// The position in the S3 listing at which the next page starts. `None`: this page is the last
    /// of the directory's listing.
    pub next_cursor: Option<String>,
}

/// The state machine's result of a client's operation. The server turns it into an `OpReply`. If
/// the result permits the client to access a file on data nodes, the server also signs that
/// permission.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum OpOutcome {
    /// The request succeeded, and has no further result.
    Done,
    /// The attributes of the inode that the operation created or changed.
    Attr(Attr),
    /// The operation opened a file. The server has yet to sign the access grant, which lets the
    /// client read or write the file on data nodes.
    Opened {
        /// The inode's attributes.
        attr: Attr,
        /// The handle of the open file.
        handle: HandleId,
        /// The client's permission to read or write the file on data nodes. The server signs it
        /// before replying.
        grant: FileAccessGrant,
        /// Whether Create made the file.
        created: bool,
    },
    /// The job (a temporary directory) that the operation created or took over. The client's
    /// session now keeps the job alive.
    Job(JobInfo),
    /// The result of a batch of changes in delegated directories.
    Applied(crate::batch::BatchOutcome),
    /// The grants for the files that a change batch will commit.
    Staged(Vec<Option<FileAccessGrant>>),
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
    /// The state machine refused a command that the leader itself issued, not a client. The text
    /// has the reason.
    Refused(String),
    /// The reply to [`Command::FlushBegin`]: one entry for each inode whose flush to S3 has begun.
    Tickets(Vec<StartedFlush>),
    /// The reply to [`Command::FlushSealed`]: how the leader should continue each inode's flush to
    /// S3, in the order of the command's inodes.
    Plans(Vec<FlushPlan>),
    /// The S3 keys for which the leader may now send its request: a DELETE after
    /// [`Command::KeyBegin`], or a lookup after [`Command::FinalCheckBegin`].
    Keys(Vec<String>),
    /// The reply to [`ShardCommand::Decide`]: whether the rename between metadata shards was
    /// committed.
    Decided(bool),
    /// The reply to [`ShardCommand::Commit`], for a rename between metadata shards. The fields are:
    ///
    /// 1. the result for the client;
    /// 2. whether this very command performed the rename.
    ///
    /// With `false`, the result is either an error, or the recorded reply to an earlier attempt of
    /// the same request.
    Committed(FsResult<OpOutcome>, bool),
}
