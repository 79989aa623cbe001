//! The commands of the Raft log, and the replies of the state machine. Deterministic: the leader
//! puts time and random numbers into the entry.

use crate::admin::Sizing;
use crate::attr::{Attr, Time};
use crate::check::Repair;
use crate::dump::{LoadStep, Record};
use crate::error::{FsError, FsResult};
use crate::flush::*;
use crate::job::JobInfo;
use crate::node::NodeCall;
use crate::op::{Name, Op};
use crate::rights::Holder;
use crate::shards::{OutboxMessage, Shard};
use crate::user_table::UserTable;
use ebb_dataplane_protocol::control::WindowEntry;
use ebb_dataplane_protocol::*;
use rkyv::{Archive, Deserialize, Serialize};

/// Payload of one log entry.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct LogEntry {
    /// The leader's clock when it proposed the entry. The state machine's clock never goes back.
    pub now: Time,
    /// The commands, applied in order, each atomic. One write of the log stores them all.
    pub commands: Vec<Command>,
}

/// The settings of a cluster that say what clients may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Access {
    /// Only files of jobs can be changed (PROTOCOL R105).
    pub read_only: bool,
    /// Permission bits, owner and group of the root, which has no object.
    pub root: (u32, u32, u32),
}

impl Default for Access {
    fn default() -> Self {
        Self { read_only: false, root: (0o755, 0, 0) }
    }
}

/// A command.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum Command {
    /// Formats an empty state machine: cluster identity, group count, incarnation. Once.
    Format {
        /// The cluster.
        cluster: ClusterId,
        /// Placement groups.
        pg_count: u16,
        /// Counts how often the cluster woke from zero.
        incarnation: Incarnation,
        /// Whether the root's entries must be listed from S3.
        backed: bool,
        /// What clients may do.
        access: Access,
    },
    /// A client's mutation.
    Client {
        /// The session.
        session: SessionId,
        /// Its sequence.
        sequence: Sequence,
        /// Remembered replies below this sequence may be deleted.
        answered_below: Sequence,
        /// The operation.
        op: Op,
    },
    /// A new session, or the one that this client already has.
    OpenSession {
        /// Identity of the client.
        client: u128,
        /// Shown in `ebb status`.
        label: String,
        /// `None`: the client has the cluster key.
        holder: Option<Holder>,
    },
    /// Ends sessions, by close or expiry: deletes handles, fences inodes open for writing (§4).
    EndSessions(Vec<SessionId>),
    /// A data node registers. Reply [`CommandReply::Node`].
    RegisterNode(NodeCall),
    /// Changes a node's state. `Gone` removes it from the map.
    SetNodeState(NodeId, NodeState),
    /// Sets the wanted number of nodes.
    SetDesired(u32),
    /// A group begins to move. The map version stays; `ebb status` shows the move.
    PgMoving(PgId),
    /// Saves the session windows of a group that is about to have no member, until it has one again
    /// (PROTOCOL R27). The leader sends the entries of live sessions page by page, before `SetPg`.
    KeepWindows {
        /// The group.
        pg: PgId,
        /// Epoch in which the donor was frozen.
        from: PgEpoch,
        /// Writes that were applied in that epoch.
        entries: Vec<WindowEntry>,
    },
    /// Sets a group's members: epoch + 1, map version + 1, `since_map_version` = that version.
    /// Refused if the group's epoch isn't `from`.
    SetPg {
        /// The group.
        pg: PgId,
        /// Epoch that the decision is based on.
        from: PgEpoch,
        /// New members.
        members: Vec<CoreRef>,
    },
    /// Replaces the lost member of a group. The replacement doesn't know the group's session
    /// windows. Works like `SetPg`, but is refused if the lost node may have the only copy of any
    /// data (PROTOCOL R23, R24).
    ReplaceMember {
        /// The group.
        pg: PgId,
        /// Epoch that the decision is based on.
        from: PgEpoch,
        /// New members.
        members: Vec<CoreRef>,
        /// The state machine's sequence after the node was cut off.
        cut_off: u64,
    },
    /// Gives up inodes of which a cut-off node may have the only copy; skips others.
    AbandonInodes {
        /// The node.
        node: NodeId,
        /// As in `ReplaceMember`.
        cut_off: u64,
        /// The inodes.
        inodes: Vec<InodeId>,
    },
    /// Removes a cut-off node from the map; refused while it may have the only copy of any data.
    /// Its store can't register again.
    RemoveNode {
        /// The node.
        node: NodeId,
        /// As in `ReplaceMember`.
        cut_off: u64,
    },
    /// Sets how many copies dirty data has: the wanted members of each group, and the in-sync
    /// members without which writes are refused (R42). The map has the second number.
    SetReplication {
        /// Wanted, the primary included.
        replicas: u8,
        /// Needed.
        min_in_sync: u8,
    },
    /// Adds a core to a group, as syncing, in a new epoch (PROTOCOL R43). Here and below, the
    /// command does nothing if the group's epoch isn't `from`.
    AddMember {
        /// The group.
        pg: PgId,
        /// Epoch that the decision is based on.
        from: PgEpoch,
        /// The new member.
        member: CoreRef,
    },
    /// Makes a syncing member in-sync, last in the order: its primary reports that it has all data
    /// (R47).
    MemberInSync {
        /// The group.
        pg: PgId,
        /// Epoch that the decision is based on.
        from: PgEpoch,
        /// The syncing member.
        member: CoreRef,
    },
    /// Removes a backup from a group (R43).
    DropMember {
        /// The group.
        pg: PgId,
        /// Epoch that the decision is based on.
        from: PgEpoch,
        /// The backup.
        member: CoreRef,
        /// The backup is healthy: refused if too few in-sync members would remain (R48).
        planned: bool,
    },
    /// Makes an in-sync member the primary, in a new epoch and a new primary term (R44). The leader
    /// first makes sure that the old primary has stopped serving.
    TakeOver {
        /// The group.
        pg: PgId,
        /// Epoch that the decision is based on.
        from: PgEpoch,
        /// The new primary.
        to: CoreRef,
        /// The old primary has journaled its freeze and stays, in-sync; else it leaves the group.
        keep_old: bool,
    },
    /// Starts (`true`) or cancels a shutdown: no grants, creates and joins meanwhile.
    SetShutdown(bool),
    /// Begins flushes (§2): Dirty(g) → Sealing(g) for each that is dirty; others are skipped.
    /// Reply [`CommandReply::Tickets`].
    FlushBegin {
        /// The inodes.
        inodes: Vec<InodeId>,
        /// Store these at their temporary key (a cycle of names, or the key is blocked by an
        /// unlinked open file).
        via_temporary: bool,
    },
    /// All primaries sealed: Sealing(g) → Flushing(g). Generation g+1 may be granted. Plans the
    /// stores and logs their nonces. Reply [`CommandReply::Plans`].
    FlushSealed(Vec<SealedInode>),
    /// Seals failed or took too long: back to Dirty(g+1).
    FlushAbort(Vec<InodeId>),
    /// Results of stores (§2, §9, §10). An inode becomes clean only if nothing above g was granted.
    FlushCommit(Vec<FlushOutcome>),
    /// Reports the high-water marks of fenced inodes (§4). Each size becomes the maximum of size
    /// and mark, clipped by later truncates.
    Fenced(Vec<SealedInode>),
    /// Deletes notices (by their keys in the queue) that every primary acknowledged.
    NoticesDone(Vec<u64>),
    /// Begins deletes: logs the nonce and marks the key as in flight. A lookup doesn't need this
    /// command: it reports with `KeyDone` under the nonce in its `Resolve`. Reply
    /// [`CommandReply::Keys`]: the keys whose delete may be sent.
    KeyBegin(Vec<(String, u128)>),
    /// Begins the final checks (R32) of keys whose lost requests have expired. Works like
    /// `KeyBegin`.
    FinalCheckBegin(Vec<(String, u128)>),
    /// Results of deletes and lookups, each with its nonce.
    KeyDone(Vec<(u128, AttemptResult)>),
    /// Results of LIST and HEAD (§10).
    Ingest {
        /// The directory.
        dir: InodeId,
        /// The state machine's sequence when the S3 call began. Names whose key changed since then
        /// are skipped.
        listed_at: u64,
        /// The entries.
        entries: Vec<IngestEntry>,
        /// For a page of the listing: where it began, and where the next one begins (`None`:
        /// complete). `None` for single HEADs.
        page: Option<IngestPage>,
    },
    /// Full attributes of inodes that a LIST created, from HEADs.
    SetIngestAttrs(Vec<(InodeId, String, IngestAttrs)>),
    /// Outside changes that revalidation found.
    Adopt(Vec<Adopt>),
    /// Flushes found another object, or none, where a file's clean bytes should be.
    BaseChanged(Vec<BaseChange>),
    /// The dirty ranges of a file whose base object is lost are in S3.
    Rescued(Rescue),
    /// One more step of pending directory renames: marks up to this many descendants to be moved.
    MoveStep(u32),
    /// Records that the replies to these S3 mutations were lost. Comes before the `FlushCommit` or
    /// `KeyDone` that reports the lookup. Unless the lookup finds its object, a request may still
    /// take effect later. While the leader waits for that, it repeats the command with the
    /// remaining time, so the next leader needn't start the wait anew.
    KeyDoubt(Vec<Doubt>),
    /// Repairs what a check found, where it still applies.
    Repair(Vec<Repair>),
    /// Loads a part of a dump.
    Load(LoadStep, Vec<Record>),
    /// Allows this session to open files under a lease ([`crate::query::Query::Fetch`]). From then
    /// on, a file that loses its last name stays until `Reap`.
    AllowOpenLeases(SessionId),
    /// Deletes unlinked files on which no session has an open lease. A file with handles stays
    /// until they are closed.
    Reap(Vec<InodeId>),
    /// Corrects the volume ids of up to this many more inodes, after a volume was made or removed.
    Stamp(u32),
    /// Reports the bytes of each volume that data nodes hold, and brings the bill up to date.
    UsageScan(crate::bill::UsageScan),
    /// Ends the grants to write these files, which may be deleted already (PROTOCOL R123).
    EndGrants(Vec<InodeId>),
    /// Deletes the bill's lines of this hour, because the bucket has them now.
    ForgetHour(u64),
    /// Replaces the user table, unless the present one has the same or a higher version.
    SetUserTable {
        /// The new user table.
        user_table: Box<UserTable>,
        /// The version that the new table was derived from. The command is refused if that isn't
        /// the present version. `None`: the table is a copy.
        after: Option<u64>,
    },
    /// For clusters with several metadata shards.
    Shard(ShardCommand),
    /// Cancels the move of a group: a new epoch, which ends its freeze (PROTOCOL R25). Late
    /// requests of the cancelled move name the old epoch, and are refused.
    Stay {
        /// The group.
        pg: PgId,
        /// Epoch that the decision is based on.
        from: PgEpoch,
    },
    /// Forgets keys that no path could show, because they are no longer in the bucket (PROTOCOL
    /// R77).
    UnmappableGone(Vec<String>),
    /// S3 has begun this upload for a flush (R97).
    UploadBegun(crate::flush::Upload),
    /// The upload is complete, or aborted.
    UploadEnded(crate::flush::Upload),
    /// Takes back the changes of these inodes, and the deletes of these keys (R98).
    Revert {
        /// The inodes. An inode is reverted only if S3 has all its bytes.
        inodes: Vec<InodeId>,
        /// The keys. Their objects stay in the bucket.
        deletes: Vec<String>,
    },
    /// Turns automatic sizing on, or off.
    SetSizing(Option<Sizing>),
    /// Sets the wanted number of nodes. Refused unless automatic sizing is on.
    Resize(u32),
    /// Ends jobs that are no longer held. Then removes up to this many names of jobs that have
    /// ended.
    JobStep(u32),
    /// Begins a new epoch and a new primary term in each group of which this core is the primary
    /// (PROTOCOL R96). Refused unless the map has this version.
    NewPrimaryTerm(CoreRef, MapVersion),
    /// Extends the holds of all jobs by this many milliseconds: the leader has stalled, so their
    /// holders couldn't reach it (PROTOCOL R101).
    ExtendHolds(u64),
    /// Makes a shutdown final (PROTOCOL R102). Refused if there is none.
    ConfirmShutdown,
}

/// Commands that make several metadata shards one namespace ([`crate::shards`]).
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum ShardCommand {
    /// Sets which metadata shard this is. Comes before `Format`, and can't be changed.
    Be(Shard),
    /// Copies the cluster map and the wanted number of nodes from the first metadata shard.
    Follow {
        /// The map; `None`: no newer one.
        map: Option<ClusterMap>,
        /// Wanted nodes, now and when the number was last above zero.
        nodes: (u32, u32),
    },
    /// Makes a session of the first metadata shard known here.
    Admit {
        /// The session.
        session: SessionId,
        /// Identity of its client.
        client: u128,
        /// Shown in `ebb status`.
        label: String,
        /// `None`: the client has the cluster key.
        holder: Option<Holder>,
    },
    /// Makes the groups of a pool that another metadata shard needs.
    OpenPool(u16),
    /// Makes the Raft group of this name a metadata shard, unless the shard has another group
    /// already (PROTOCOL R68).
    Found(u8, String),
    /// Prepares the move of a name to another metadata shard (PROTOCOL R64).
    Prepare(Prepare),
    /// Commits here a rename that another shard prepared, as a client's operation. Reply
    /// [`CommandReply::Committed`].
    Commit {
        /// The transaction, and this state machine's sequence when it began.
        tx: (u128, u64),
        /// The payload that was prepared.
        payload: Vec<u8>,
        /// The session.
        session: SessionId,
        /// Its sequence.
        sequence: Sequence,
        /// Remembered replies below this sequence may be deleted.
        answered_below: Sequence,
        /// The new directory and name.
        place: (InodeId, Name),
        /// As in [`Op::Rename`].
        flags: u32,
    },
    /// Ends a transaction that was prepared here: committed (`true`) or aborted.
    Finish(u128, bool),
    /// Asks whether a transaction was committed here. If not, it never will be. Reply
    /// [`CommandReply::Decided`].
    Decide(u128),
    /// Forgets committed transactions: the shard that prepared them knows the outcome.
    Forget(Vec<u128>),
    /// Takes messages from the outbox of a metadata shard.
    TakeMessages(u8, Vec<OutboxMessage>),
    /// Deletes messages from the outbox, by number: the other shards have taken them.
    MessagesTaken(Vec<u64>),
    /// Refuses a client's operation, for a reason found outside the log, unless it was decided
    /// before (PROTOCOL R70). Reply [`CommandReply::Op`].
    Refuse {
        /// The session.
        session: SessionId,
        /// Its sequence.
        sequence: Sequence,
        /// Remembered replies below this sequence may be deleted.
        answered_below: Sequence,
        /// The reply.
        error: FsError,
    },
}

/// The rename that [`ShardCommand::Prepare`] prepares.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Prepare {
    /// Random id of the transaction.
    pub tx: u128,
    /// The shard that commits or aborts it.
    pub to: u8,
    /// The old directory.
    pub parent: InodeId,
    /// The old name.
    pub name: Name,
}

/// Progress of a directory's listing.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct IngestPage {
    /// Start of this page (empty: the first page).
    pub from: String,
    /// Start of the next page; `None`: the directory is complete.
    pub next: Option<String>,
}

/// Outcome of an operation. The server signs the grant and makes an `OpReply` of it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum OpOutcome {
    /// Done.
    Done,
    /// The inode after the change.
    Attr(Attr),
    /// An opened file: an unsigned grant.
    Opened {
        /// Attributes.
        attr: Attr,
        /// Handle.
        handle: HandleId,
        /// The grant to sign.
        grant: Grant,
        /// Whether Create made the file.
        created: bool,
    },
    /// A job.
    Job(JobInfo),
    /// A batch.
    Applied(crate::batch::Applied),
}

/// Reply of the state machine to a command.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum CommandReply {
    /// Done.
    Done,
    /// Outcome of a client's operation.
    Op(FsResult<OpOutcome>),
    /// A session.
    Session(FsResult<SessionId>),
    /// A registered node.
    Node(FsResult<NodeId>),
    /// An internal command was refused; the text has the reason.
    Refused(String),
    /// Flushes that have begun.
    Tickets(Vec<FlushTicket>),
    /// Plans, in the order of the sealed inodes.
    Plans(Vec<FlushPlan>),
    /// Keys whose request may be sent.
    Keys(Vec<String>),
    /// Whether a transaction was committed.
    Decided(bool),
    /// Outcome of a client's rename from another shard, and whether this transaction did it. If
    /// not, the outcome is the remembered one of an earlier transaction.
    Committed(FsResult<OpOutcome>, bool),
}
