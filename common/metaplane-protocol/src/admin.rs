//! Requests of the controller and of operators.

use crate::attr::Time;
use crate::bill::Line;
use crate::check::{CheckProgress, Repair, Strays};
use crate::dump::{DumpPage, LoadStep, Record};
use crate::history::History;
use crate::job::JobTotals;
use crate::placement::{members_of, spread};
use crate::user_table::{Change, User, VolumeStatus};
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::stats::S3Requests;
use ebb_dataplane_protocol::{
    ClusterMap, CoreRef, InodeId, Medium, NodeId, NodeInfo, NodeState, PgEntry, PgId,
};
use rkyv::{Archive, Deserialize, Serialize};
use std::time::Duration;

/// The leader undoes a shutdown that isn't final if `ebb down` makes no call for this long
/// (PROTOCOL R102).
pub const SHUTDOWN_LEASE: Duration = Duration::from_secs(10);

/// A request of an operator or the controller.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum AdminCall {
    /// Takes back the renames, deletes and changes of attributes that S3 refuses. Reply `Flushed`.
    Revert,
    /// Stores a file in S3 if it is write-through, without waiting for other files (PROTOCOL R109).
    /// Reply `Done`. Fails if S3 refuses the file or accepts no bytes for 60 s, and if the file has
    /// lost its name in a conflict.
    Store {
        /// The file.
        inode: InodeId,
    },
    /// Status of the cluster. Reply [`AdminReply::Status`].
    Status,
    /// Sets the number of data nodes, and ends automatic sizing (`ebb scale N`); persisted. Reply
    /// `Done`.
    SetDesired {
        /// Nodes.
        nodes: u32,
    },
    /// From now on the controller chooses the number of data nodes (`ebb scale auto`); persisted.
    /// Reply `Done`.
    Size(Sizing),
    /// The number of nodes that the controller chose. Refused unless `Size` is in force: a person
    /// may just have set a number. Reply `Done`.
    Resize {
        /// Nodes.
        nodes: u32,
        /// Why, for people.
        reason: String,
    },
    /// The controller's warnings for operators; they replace its earlier ones. Reply `Done`.
    Warn(Vec<String>),
    /// Sets a node's state. `Gone` is refused unless the node has no group, and reported dirty =
    /// pins = 0 after the epoch without it (I8). Reply `Done`.
    SetNodeState {
        /// The node.
        node: NodeId,
        /// The state.
        state: NodeState,
    },
    /// Moves a group by hand, for tests. If the wanted number of nodes isn't zero, the leader may
    /// move the group again afterwards. The reply comes when the move has begun; the status shows
    /// its progress. Reply `Done`.
    MovePg {
        /// The group.
        pg: PgId,
        /// New members, primary first; empty: none.
        to: Vec<CoreRef>,
    },
    /// Stores a subtree in S3. With `wait` the reply comes when all data that was dirty at the call
    /// is in S3 or has failed. Reply [`AdminReply::Flushed`].
    Flush {
        /// Root of the subtree.
        inode: InodeId,
        /// Reply when the flush has ended.
        wait: bool,
    },
    /// Drops clean cached data of a subtree. Reply `Done`.
    Evict {
        /// Root of the subtree.
        inode: InodeId,
    },
    /// Reads a subtree's files into the cache. Reply `Done`.
    Warm {
        /// Root of the subtree.
        inode: InodeId,
    },
    /// `ebb down`: refuses new grants, creates and joins, then flushes everything. Reply
    /// [`AdminReply::Flushed`]. When nothing remains dirty, the caller sends `ConfirmShutdown`. The
    /// leader undoes a shutdown after [`SHUTDOWN_LEASE`] without either call.
    Shutdown {
        /// Give up dirty data instead.
        abandon: bool,
    },
    /// Makes a shutdown final; then it is safe to stop. Refused if it was undone. Reply `Done`.
    ConfirmShutdown,
    /// Cancels `Shutdown`. Reply `Done`.
    Resume,
    /// Reports what would be lost if a node never came back. With `yes`, gives that data up and
    /// removes the node from the map (PROTOCOL R24). Refused while the node may have a lease. Reply
    /// [`AdminReply::Abandoned`].
    Abandon {
        /// The node.
        node: NodeId,
        /// Give the data up.
        yes: bool,
    },
    /// Removes a cut-off node without groups from the map: its store was wiped. Reply `Done`.
    Forget {
        /// The node.
        node: NodeId,
    },
    /// Reports that the store of a cut-off node no longer exists, so that files of jobs stop
    /// waiting for the node (PROTOCOL R91). Reply `Done`.
    StoreLost {
        /// The node.
        node: NodeId,
    },
    /// Starts a check of the namespace as it is now (`None`), or continues the check of this
    /// number: replies when there are findings, or after a second. One check at a time; it ends if
    /// no call continues it. Reply [`AdminReply::Check`].
    Check(Option<u64>),
    /// Repairs findings of a check; at most [`crate::check::BATCH_MAX`]. Reply `Done`.
    Repair(Vec<Repair>),
    /// Finds dirty data on data nodes that the namespace doesn't know of (I2). Data that is just
    /// being deleted shows up, too. Reply [`AdminReply::Strays`].
    Strays,
    /// A page of the namespace as it is now (`None`), or the next page of an earlier dump, from its
    /// number and position. One dump at a time; its snapshot is deleted if no call continues it.
    /// Reply [`AdminReply::Dump`].
    Dump(Option<(u64, Vec<u8>)>),
    /// Loads part of a dump, in order; at most [`crate::dump::RECORDS_MAX`] records. Reply `Done`.
    Load(LoadStep, Vec<Record>),
    /// The voters, and how far each has replicated the log. Reply [`AdminReply::Voters`].
    Voters,
    /// Makes the metadata server at `address` a voter, once it has caught up. Until then `Again`:
    /// repeat the call. Refused if another server has this number. Reply `Done`.
    AddVoter {
        /// The number that the server was started with.
        id: u64,
        /// host:port
        address: String,
    },
    /// Removes a voter. Refused if no majority of the remaining voters answers. Reply `Done`, also
    /// if there is no such voter.
    RemoveVoter {
        /// Its number.
        id: u64,
    },
    /// Number of metadata shards. Checks, repairs, dumps and loads concern only the shard that gets
    /// the call. Reply [`AdminReply::Shards`].
    Shards,
    /// Changes users or volumes. The reply comes when the bucket has the change. Reply `Done`.
    Change(Change),
    /// All users. Reply [`AdminReply::Users`].
    Users,
    /// The volumes that the caller may use. Reply [`AdminReply::Volumes`].
    Volumes,
    /// A token without caveats for the user of this name. Reply [`AdminReply::Token`].
    Token(String),
    /// The bill, by volume and job. A user gets only their own. Reply [`AdminReply::Usage`].
    Usage {
        /// The bill starts with the hour that contains this time.
        since: Time,
        /// Restricts the bill to the user of this name.
        user: Option<String>,
    },
    /// Flushes a subtree, compares it with the bucket, and drops its data from the cache. Reply
    /// `Done`.
    Clear {
        /// Root of the subtree.
        inode: InodeId,
    },
    /// The last hour, as far as this leader has seen it. Reply [`AdminReply::History`].
    History,
    /// The labels of the sessions that have the cluster's key, if they begin with this text.
    /// Gateways find each other by it. Reply [`AdminReply::Labels`].
    Labels(String),
}

impl AdminCall {
    /// The file or the subtree that the call is about.
    pub fn inode(&self) -> Option<InodeId> {
        match self {
            Self::Flush { inode, .. }
            | Self::Store { inode }
            | Self::Evict { inode }
            | Self::Warm { inode }
            | Self::Clear { inode } => Some(*inode),
            _ => None,
        }
    }
}

/// Role of a voter in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum VoterRole {
    /// Decides, and serves clients.
    Leader,
    /// Votes, and replicates the log.
    Follower,
    /// Still catches up, or the change that makes it a voter is not complete.
    Learner,
}

/// A voter, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct VoterStatus {
    /// Its number, which no other voter ever gets.
    pub id: u64,
    /// host:port
    pub address: String,
    /// Its role.
    pub role: VoterRole,
    /// Log entries that it may still lack; `None`: it hasn't replied to this leader yet.
    pub lag: Option<u64>,
    /// Bytes of the committed entries that the voter lacks, as far as they are still in the
    /// leader's log.
    pub lag_bytes: u64,
    /// Age of its last acknowledgement, in ms; `None`: none yet.
    pub heard_ms: Option<u64>,
}

/// Outcome of a flush.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FlushReport {
    /// In a shutdown: uploads have made progress during this call.
    pub is_uploading: bool,
    /// S3 refuses one of the remaining files for a permanent reason.
    pub is_refused: bool,
    /// Inodes stored in S3.
    pub flushed: u64,
    /// Bytes uploaded.
    pub bytes: u64,
    /// Inodes that are still dirty.
    pub remaining: u64,
    /// Up to 20 that failed, as (path, reason).
    pub failed: Vec<(String, String)>,
}

impl FlushReport {
    /// Adds the outcome of another flush.
    pub fn add(&mut self, other: Self) {
        self.flushed += other.flushed;
        self.bytes += other.bytes;
        self.remaining += other.remaining;
        self.failed.extend(other.failed);
    }
}

/// A file of which a node may have the only copy.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct StrandedFile {
    /// Its path; an inode's number if it has no name.
    pub path: String,
    /// Its size, as its writers reported it.
    pub bytes: u64,
    /// Size of its last object in S3, to which the file goes back; `None`: no object, so the file
    /// is lost.
    pub stored_bytes: Option<u64>,
}

/// Outcome of an abandon, or a preview of it.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct AbandonReport {
    /// Whether the data was given up.
    pub done: bool,
    /// Groups that the node holds.
    pub groups: u32,
    /// Files that go back to their last object in S3.
    pub reverted: u64,
    /// Files that S3 never had.
    pub lost: u64,
    /// Up to 1000 of these files.
    pub files: Vec<StrandedFile>,
}

impl AbandonReport {
    /// Adds the report of another metadata shard.
    pub fn add(&mut self, other: Self) {
        self.reverted += other.reverted;
        self.lost += other.lost;
        self.files.extend(other.files);
    }
}

/// A node without a lease.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct CutOff {
    /// The node.
    pub node: NodeId,
    /// How long ago its lease ended, in ms.
    pub since_ms: u64,
    /// Groups that wait for the node, because it may have the only copy of data.
    pub waiting: Vec<PgId>,
}

/// Status of a node.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct NodeStatus {
    /// The node.
    pub node: NodeId,
    /// Its name. A later node of the same name replaces it (PROTOCOL R100).
    pub name: String,
    /// Age of its last heartbeat, in ms; `None`: none since the leader started.
    pub heartbeat_age_ms: Option<u64>,
    /// How far its clock is ahead of the leader's, in ms, as of that heartbeat.
    pub clock_ahead_ms: i64,
    /// Version of the map that it has acknowledged.
    pub acked_map: u64,
    /// One per core.
    pub cores: Vec<CoreStats>,
    /// The last S3 request that failed or got no reply: what, and how many ms ago.
    pub s3_error: Option<(String, u64)>,
}

/// Limits of automatic sizing.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct Sizing {
    /// Minimum number of data nodes.
    pub min: u32,
    /// Maximum number of data nodes; 0: the controller's default.
    pub max: u32,
    /// The controller only says what it would do.
    pub dry_run: bool,
}

impl Sizing {
    /// Upper limit of `min` and `max`.
    pub const NODES_MAX: u32 = (1 << 24) - 1;

    /// Packs the limits into one number, which is never 0.
    pub fn to_bits(self) -> u64 {
        let limits = u64::from(self.min) << 24 | u64::from(self.max);
        1 << 63 | u64::from(self.dry_run) << 62 | limits
    }

    /// Unpacks the result of [`Self::to_bits`]. `None` for 0.
    pub fn from_bits(bits: u64) -> Option<Self> {
        let nodes = |bits: u64| bits as u32 & Self::NODES_MAX;
        (bits != 0).then(|| Self {
            min: nodes(bits >> 24),
            max: nodes(bits),
            dry_run: bits >> 62 & 1 != 0,
        })
    }
}

/// Number of groups by how many copies their dirty data has.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct GroupStates {
    /// All wanted members are in-sync.
    pub in_sync: u32,
    /// Some wanted members are missing, and data is being copied to a new member.
    pub syncing: u32,
    /// Some wanted members are missing, and no member is being added.
    pub degraded: u32,
    /// No member at all.
    pub unheld: u32,
}

impl GroupStates {
    /// Counts the groups of a map. `replicas`: members that the cluster wants where no directory
    /// sets another number.
    pub fn of(map: &ClusterMap, replicas: u8) -> Self {
        let mut states = Self::default();
        for (pg, e) in map.groups() {
            let counter = match e.members.len() {
                0 => &mut states.unheld,
                n if n >= usize::from(map.replicas(pg, replicas)) => &mut states.in_sync,
                _ if e.syncing.is_empty() => &mut states.degraded,
                _ => &mut states.syncing,
            };
            *counter += 1;
        }
        states
    }
}

impl ClusterStatus {
    /// Groups whose members aren't those that [`crate::placement`] wants: they are moving, or wait
    /// for a cut-off node.
    pub fn misplaced(&self) -> usize {
        let active: Vec<&NodeInfo> =
            self.map.nodes.iter().filter(|n| n.state == NodeState::Active).collect();
        let spread = spread(&self.map, &active);
        let wanted = |pg: PgId| match self.map.replicas(pg, self.replicas) {
            0 | 1 => spread.get(&pg).copied().into_iter().collect(),
            copies => members_of(pg, &active, usize::from(copies)),
        };
        let away = |(pg, entry): &(PgId, &PgEntry)| {
            !entry.syncing.is_empty() || entry.members != wanted(*pg)
        };
        let is_held = |entry: &PgEntry| entry.primary().and_then(|p| self.map.address(p)).is_some();
        self.map.groups().filter(|g| is_held(g.1)).filter(away).count()
    }

    /// Counts the groups that lack a complete copy, among those that `node` is a member of, or
    /// should be a member of because they have several copies.
    pub fn unsynced_groups(&self, node: NodeId) -> usize {
        let active: Vec<&NodeInfo> =
            self.map.nodes.iter().filter(|n| n.state == NodeState::Active).collect();
        // A backup that has restarted stays a member while it catches up. Only its primary knows.
        let is_copying = |primary: CoreRef| {
            let report = self.nodes.iter().find(|n| n.node == primary.node);
            let core = report.and_then(|n| n.cores.get(usize::from(primary.core.0)));
            core.is_none_or(|core| core.members_syncing > 0)
        };
        let is_silent = |member: &CoreRef| self.cut_off.iter().any(|c| c.node == member.node);
        let is_unsynced = |(pg, entry): &(PgId, &PgEntry)| {
            let Some(primary) = entry.primary() else { return false };
            let copies = usize::from(self.map.replicas(*pg, self.replicas));
            let wanted = if copies > 1 { members_of(*pg, &active, copies) } else { Vec::new() };
            let is_own =
                entry.holders().any(|m| m.node == node) || wanted.iter().any(|m| m.node == node);
            is_own
                && (!entry.syncing.is_empty()
                    || entry.members.len() < wanted.len()
                    || entry.members.iter().any(is_silent)
                    || entry.members.len() > 1 && is_copying(primary))
        };
        self.map.groups().filter(is_unsynced).count()
    }

    /// The nodes that have registered under a name, the oldest first.
    pub fn named(&self, name: &str) -> Vec<NodeId> {
        let mut ids = Vec::from_iter(self.nodes.iter().filter(|n| n.name == name).map(|n| n.node));
        ids.retain(|id| self.map.node(*id).is_some());
        ids.sort_unstable();
        ids
    }

    /// The name of a node; empty if there is no such node.
    pub fn name_of(&self, node: NodeId) -> &str {
        self.nodes.iter().find(|n| n.node == node).map_or("", |n| &n.name)
    }

    /// The status with only the nodes of one medium. All groups stay as they are.
    #[must_use]
    pub fn only(&self, medium: Medium) -> Self {
        let stays = |node| self.map.is_in_memory(node) == (medium == Medium::Memory);
        let mut part = self.clone();
        part.map.nodes.retain(|n| stays(n.id));
        part.nodes.retain(|n| stays(n.node));
        part.cut_off.retain(|c| stays(c.node));
        part
    }
}

/// Status of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct ClusterStatus {
    /// The map.
    pub map: ClusterMap,
    /// Wanted members of each group.
    pub replicas: u8,
    /// In-sync members that writes need.
    pub min_in_sync: u8,
    /// The groups by state.
    pub groups: GroupStates,
    /// Wanted nodes.
    pub desired_nodes: u32,
    /// The last wanted number above zero. A cluster without nodes starts this many when a client
    /// needs data.
    pub wake_nodes: u32,
    /// A client needs data, and no node has its group.
    pub wake_wanted: bool,
    /// Automatic sizing, and the reason for the wanted number of nodes; `None`: a person set it.
    pub sizing: Option<(Sizing, String)>,
    /// Groups being moved.
    pub moves: Vec<PgId>,
    /// Nodes.
    pub nodes: Vec<NodeStatus>,
    /// Nodes without a lease: their processes serve nothing.
    pub cut_off: Vec<CutOff>,
    /// Files whose data was lost with an abandoned node.
    pub lost_files: u64,
    /// Inodes not yet in S3 (data, attributes or name).
    pub dirty_inodes: u64,
    /// Age of the oldest dirty inode, in ms.
    pub dirty_oldest_ms: u64,
    /// Pending deletes and moves of keys.
    pub pending_keys: u64,
    /// Inodes known.
    pub inodes: u64,
    /// Live sessions.
    pub sessions: Vec<String>,
    /// The bucket, as text.
    pub bucket: String,
    /// Warnings, such as features that the S3 server lacks.
    pub warnings: Vec<String>,
    /// The part of `warnings` that came with [`AdminCall::Warn`].
    #[serde(skip)]
    pub controller_warnings: Vec<String>,
    /// Overdue changes and conflicts, in structured form. Some of `warnings` are made from them.
    #[serde(skip)]
    pub unstored: Unstored,
    /// Last S3 error and its age in ms.
    pub s3_error: Option<(String, u64)>,
    /// The last S3 request of the leader or of a node failed, a short time ago.
    pub s3_failing: bool,
    /// Recent duration of a sync of the leader's log, in ms, in the slowest metadata shard.
    pub meta_sync_ms: u64,
    /// Requests of the whole cluster.
    pub totals: Totals,
    /// Sums over all jobs.
    pub jobs: JobTotals,
    /// Whether the cluster is shutting down.
    pub shutting_down: bool,
    /// Only files of jobs can be changed, and nothing is written to the bucket.
    pub read_only: bool,
    /// Whether that shutdown is final: the servers may stop.
    pub is_down: bool,
    /// Counters of the leader.
    pub counters: Vec<(String, u64)>,
}

/// Requests of the whole cluster since its leader began to lead. Nodes that have left still count.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct Totals {
    /// Reads that data nodes answered.
    pub reads: u64,
    /// Writes that data nodes answered.
    pub writes: u64,
    /// Bytes of those reads.
    pub read_bytes: u64,
    /// Bytes of those writes.
    pub write_bytes: u64,
    /// Reads that were answered from the cache.
    pub hits: u64,
    /// Reads that had to wait for S3, or for another node.
    pub misses: u64,
    /// Requests of data nodes and metadata servers to S3.
    pub s3: S3Requests,
}

impl Totals {
    /// The totals of one process.
    pub fn of(cores: &[CoreStats], s3: S3Requests) -> Self {
        let sum = |of: fn(&CoreStats) -> u64| cores.iter().map(of).fold(0, u64::saturating_add);
        Self {
            reads: sum(|c| c.reads),
            writes: sum(|c| c.writes),
            read_bytes: sum(|c| c.read_bytes),
            write_bytes: sum(|c| c.write_bytes),
            hits: sum(|c| c.hits),
            misses: sum(|c| c.misses),
            s3,
        }
    }

    /// Combines each counter with the same counter of `other`.
    #[must_use]
    pub fn zip(self, other: Self, with: fn(u64, u64) -> u64) -> Self {
        Self {
            reads: with(self.reads, other.reads),
            writes: with(self.writes, other.writes),
            read_bytes: with(self.read_bytes, other.read_bytes),
            write_bytes: with(self.write_bytes, other.write_bytes),
            hits: with(self.hits, other.hits),
            misses: with(self.misses, other.misses),
            s3: self.s3.zip(other.s3, with),
        }
    }
}

/// Changes that didn't get into the bucket as they should.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Unstored {
    /// A sentence for each of the oldest files and keys that are overdue.
    pub overdue: Vec<String>,
    /// Whether S3 refuses a change until a person fixes the cause.
    pub is_refused: bool,
    /// The last conflicts with other programs.
    pub conflicts: Vec<Conflict>,
}

/// A file that got a conflict name, because another program put an object at its key.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Conflict {
    /// What happened, with the paths.
    pub text: String,
    /// The file was renamed, and its object was replaced before S3 had copied it.
    pub is_lost: bool,
}

impl Unstored {
    /// Adds the overdue changes and conflicts of another metadata shard.
    pub fn add(&mut self, other: Self) {
        self.overdue.extend(other.overdue);
        self.is_refused |= other.is_refused;
        self.conflicts.extend(other.conflicts);
    }
}

/// Replies to [`AdminCall`]s.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum AdminReply {
    /// Done.
    Done,
    /// Status of the cluster.
    Status(Box<ClusterStatus>),
    /// Outcome of a flush.
    Flushed(FlushReport),
    /// Outcome of an abandon.
    Abandoned(AbandonReport),
    /// The voters.
    Voters(Vec<VoterStatus>),
    /// Progress of a check.
    Check(CheckProgress),
    /// A page of a dump.
    Dump(DumpPage),
    /// Unknown dirty data, and nodes that didn't answer.
    Strays(Strays),
    /// Users.
    Users(Vec<User>),
    /// Volumes, in the order of their paths.
    Volumes(Vec<VolumeStatus>),
    /// Lines, in the order of their users and paths.
    Usage(Vec<Line>),
    /// The text of a token.
    Token(String),
    /// Metadata shards.
    Shards {
        /// How many.
        count: u8,
        /// Renames between metadata shards so far. If this changed while a caller read one shard
        /// after another, it may have missed files that moved.
        renames: u64,
    },
    /// The last hour.
    History(History),
    /// Labels of sessions.
    Labels(Vec<String>),
}
