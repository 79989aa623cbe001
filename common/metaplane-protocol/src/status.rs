//! What the leader reports about the cluster, for `ebb status` and the controller.

use crate::buckets::BucketStatus;
use crate::job::JobTotals;
use crate::upgrade::UpgradeStatus;
use crate::zones::ZoneStatus;
use ebb_dataplane_protocol::codec::Since;
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::stats::S3Requests;
use ebb_dataplane_protocol::{ClusterMap, NodeId, PgId, StorageMedium};
use rkyv::{Archive, Deserialize, Serialize};

/// A data node whose lease has expired, so that it serves no requests.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct UnreachableNode {
    /// The id of the data node that has stopped sending heartbeats.
    pub node: NodeId,
    /// Time since the node's lease expired, in ms.
    pub since_ms: u64,
    /// Placement groups that wait for the node, because it may have the only copy of data.
    pub waiting: Vec<PgId>,
}

/// Status of a node.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct NodeStatus {
    /// The id of the data node that this status describes.
    pub node: NodeId,
    /// The node's name. A node that registers later under the same name replaces this node
    /// (PROTOCOL R100).
    pub name: String,
    /// Age of the node's last heartbeat, in ms. `None`: no heartbeat came since the leader started.
    pub heartbeat_age_ms: Option<u64>,
    /// How far the node's clock was ahead of the leader's at the last heartbeat, in ms.
    pub clock_ahead_ms: i64,
    /// Version of the cluster map that the node has acknowledged.
    pub acked_map: u64,
    /// The counters of each worker thread (core) of the data node.
    pub cores: Vec<CoreStats>,
    /// The node's last S3 request that failed or got no reply, as (description, age in ms).
    pub s3_error: Option<(String, u64)>,
}

/// Limits of automatic sizing.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct AutoscaleLimits {
    /// Minimum number of data nodes.
    pub min: u32,
    /// Maximum number of data nodes; 0: the controller's default.
    pub max: u32,
    /// Whether the controller only reports its sizing decisions, and doesn't carry them out.
    pub dry_run: bool,
    /// Whether an operator has asked for a `min` of 0. Otherwise a cluster on one machine keeps its
    /// last data node.
    #[rkyv(with = Since<3>)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_zero_requested: bool,
}

impl AutoscaleLimits {
    /// Upper limit of `min` and `max`.
    pub const NODES_MAX: u32 = (1 << 24) - 1;

    /// Packs the limits into one number, which is never 0.
    pub fn to_bits(self) -> u64 {
        let limits = u64::from(self.min) << 24 | u64::from(self.max);
        1 << 63 | u64::from(self.dry_run) << 62 | u64::from(self.is_zero_requested) << 61 | limits
    }

    /// Unpacks the minimum and maximum node counts and the flags from a number that
    /// [`Self::to_bits`] has made. Returns `None` for 0, which encodes no limits.
    pub fn from_bits(bits: u64) -> Option<Self> {
        let nodes = |bits: u64| bits as u32 & Self::NODES_MAX;
        (bits != 0).then(|| Self {
            min: nodes(bits >> 24),
            max: nodes(bits),
            dry_run: bits >> 62 & 1 != 0,
            is_zero_requested: bits >> 61 & 1 != 0,
        })
    }
}

/// Numbers of placement groups in each state of replication.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct PgStateCounts {
    /// Placement groups in which at least the wanted number of members is in sync.
    pub in_sync: u32,
    /// Placement groups that lack in-sync members, and are copying data to a new member.
    pub syncing: u32,
    /// Number of placement groups that have too few in-sync members, and no new member that is
    /// being backfilled.
    pub degraded: u32,
    /// Placement groups without any member.
    pub unheld: u32,
}

impl PgStateCounts {
    /// Counts the placement groups of a cluster map by state. `replicas` is the cluster's default
    /// number of members per group.
    pub fn from_cluster_map(map: &ClusterMap, replicas: u8) -> Self {
        let mut states = Self::default();
        for (pg, e) in map.pgs_in_use() {
            let counter = match e.members.len() {
                0 => &mut states.unheld,
                n if n >= usize::from(map.replica_count_or_default(pg, replicas)) => {
                    &mut states.in_sync
                }
                _ if e.syncing.is_empty() => &mut states.degraded,
                _ => &mut states.syncing,
            };
            *counter += 1;
        }
        states
    }
}

impl ClusterStatus {
    /// The nodes in the cluster map that have registered under a name, the oldest first.
    pub fn nodes_named(&self, name: &str) -> Vec<NodeId> {
        let mut ids = Vec::from_iter(self.nodes.iter().filter(|n| n.name == name).map(|n| n.node));
        ids.retain(|id| self.map.node(*id).is_some());
        ids.sort_unstable();
        ids
    }

    /// The name of a node; empty if there is no such node.
    pub fn node_name(&self, node: NodeId) -> &str {
        self.nodes.iter().find(|n| n.node == node).map_or("", |n| &n.name)
    }

    /// Returns a copy of the status that lists only the nodes of one storage medium. The placement
    /// groups are not filtered.
    #[must_use]
    pub fn with_only_medium(&self, medium: StorageMedium) -> Self {
        let stays = |node| self.map.is_memory_node(node) == (medium == StorageMedium::Memory);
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
    /// The cluster map.
    pub map: ClusterMap,
    /// The added buckets, without counts of dirty inodes.
    pub added_buckets: Vec<BucketStatus>,
    /// The number of members that each placement group should have, unless its pool has a
    /// replication setting of its own.
    pub replicas: u8,
    /// Minimum number of in-sync members that a placement group needs to accept writes, unless its
    /// pool has a replication setting of its own.
    pub min_in_sync: u8,
    /// Numbers of placement groups in each state of replication.
    pub groups: PgStateCounts,
    /// The wanted number of data nodes.
    pub desired_nodes: u32,
    /// The last wanted number of data nodes that was above zero. A cluster without nodes starts
    /// this many when a client needs data.
    pub wake_nodes: u32,
    /// Whether data nodes must be started: the cluster was scaled to zero, so that placement groups
    /// have no members, and now a client needs file data.
    pub wake_wanted: bool,
    /// The limits of automatic sizing, and the reason for the wanted number of nodes. `None`: an
    /// operator set the number by hand.
    pub sizing: Option<(AutoscaleLimits, String)>,
    /// The placement groups that are moving to other cores.
    pub moves: Vec<PgId>,
    /// The number of placement groups whose members differ from those that [`crate::placement`]
    /// wants on the active nodes. These groups are moving, or wait for an unreachable node. Groups
    /// without a primary are not counted.
    #[serde(skip)]
    pub misplaced_pgs: u32,
    /// The status of each data node.
    pub nodes: Vec<NodeStatus>,
    /// The data nodes whose lease has expired, so that they serve no requests.
    pub cut_off: Vec<UnreachableNode>,
    /// Files whose data was lost with an abandoned node.
    pub lost_files: u64,
    /// Inodes not yet in S3 (data, attributes or name).
    pub dirty_inodes: u64,
    /// Age of the oldest dirty inode, in ms.
    pub dirty_oldest_ms: u64,
    /// Number of S3 keys whose objects have yet to be deleted or moved.
    pub pending_keys: u64,
    /// Number of inodes in the metadata.
    pub inodes: u64,
    /// Number of these inodes that are directories. They are never evicted.
    pub directories: u64,
    /// Descriptions of the live client sessions: of the oldest 1,000, if there are more.
    pub sessions: Vec<String>,
    /// Number of live client sessions.
    pub session_count: u64,
    /// The URL of the cluster's bucket, as `s3://BUCKET/PREFIX`.
    pub bucket: String,
    /// Warnings, such as features that the S3 server lacks. Code tells them apart with
    /// [`Self::parsed_warnings`].
    pub warnings: Vec<String>,
    /// The warnings that the controller has set with [`AdminCall::SetWarnings`]. They are also in
    /// the `warnings` field, which has all of the cluster's warnings.
    #[serde(skip)]
    pub controller_warnings: Vec<String>,
    /// Changes that should have been flushed to S3 by now but haven't, and conflicts with other
    /// writers of the bucket. The `warnings` field has messages about these, too.
    #[serde(skip)]
    pub unstored: WriteBackProblems,
    /// Last S3 error and its age in ms.
    pub s3_error: Option<(String, u64)>,
    /// Whether the last S3 request of the leader or of a data node failed, and did so recently.
    pub s3_failing: bool,
    /// Recent duration of a sync of the leader's log, in ms, in the slowest metadata shard.
    pub meta_sync_ms: u64,
    /// The time in ms within which the cluster sees another program's change of a file in use, in
    /// the volume where that takes longest. A client's cache adds up to a second.
    pub outside_age_ms: u64,
    /// Request counters of the whole cluster.
    pub totals: RequestTotals,
    /// The number of jobs (directories of temporary files), and the total capacity and bandwidth
    /// that they have asked for.
    pub jobs: JobTotals,
    /// Whether the cluster is shutting down.
    pub shutting_down: bool,
    /// Whether the cluster is read-only. Then nothing is written to the bucket, and only the
    /// temporary files of `ebb job run` can be changed.
    pub read_only: bool,
    /// Whether `ebb down` has confirmed the shutdown ([`AdminCall::ConfirmShutdown`]). The leader
    /// then no longer cancels it on a timeout, so the servers may stop.
    pub is_down: bool,
    /// The metadata leader's statistics as (name, value) pairs, such as the numbers of queries and
    /// of flushed files.
    pub counters: Vec<(String, u64)>,
    /// The cluster version, and who runs which program.
    pub upgrade: UpgradeStatus,
    /// The zones, by name. Empty if no server has one.
    #[rkyv(with = Since<2>)]
    pub zones: Vec<ZoneStatus>,
    /// The kept paths, sorted.
    #[rkyv(with = Since<2>)]
    pub kept: Vec<crate::keep::KeptStatus>,
    /// Each bucket's directory, and the encryption that its new objects ask for, or "". The first
    /// bucket comes first, with the directory "".
    #[rkyv(with = Since<3>)]
    #[serde(skip)]
    pub sse_by_bucket_dir: Vec<(String, String)>,
}

/// Request counters of the whole cluster, since the current leader was elected. They include the
/// requests of nodes that have left.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct RequestTotals {
    /// Reads that data nodes answered.
    pub reads: u64,
    /// Writes that data nodes answered.
    pub writes: u64,
    /// Bytes that data nodes returned for reads.
    pub read_bytes: u64,
    /// Bytes that data nodes accepted in writes.
    pub write_bytes: u64,
    /// Reads that were answered from the cache.
    pub hits: u64,
    /// Reads that had to wait for S3, or for another node.
    pub misses: u64,
    /// Reads that clients answered from their local caches, as the clients report them.
    pub local_cache_hits: u64,
    /// Requests of data nodes and metadata servers to S3.
    pub s3: S3Requests,
}

impl RequestTotals {
    /// Sums up the counters of all worker threads (cores) of one data node. `s3` has the S3
    /// requests of that node's process.
    pub fn from_core_stats(cores: &[CoreStats], s3: S3Requests) -> Self {
        let sum = |of: fn(&CoreStats) -> u64| cores.iter().map(of).fold(0, u64::saturating_add);
        Self {
            reads: sum(|c| c.reads),
            writes: sum(|c| c.writes),
            read_bytes: sum(|c| c.read_bytes),
            write_bytes: sum(|c| c.write_bytes),
            hits: sum(|c| c.hits),
            misses: sum(|c| c.misses),
            local_cache_hits: 0,
            s3,
        }
    }

    /// Combines each counter with the same counter of `other`.
    #[must_use]
    pub fn combine_with(self, other: Self, with: fn(u64, u64) -> u64) -> Self {
        Self {
            reads: with(self.reads, other.reads),
            writes: with(self.writes, other.writes),
            read_bytes: with(self.read_bytes, other.read_bytes),
            write_bytes: with(self.write_bytes, other.write_bytes),
            hits: with(self.hits, other.hits),
            misses: with(self.misses, other.misses),
            local_cache_hits: with(self.local_cache_hits, other.local_cache_hits),
            s3: self.s3.zip(other.s3, with),
        }
    }
}

/// Problems with flushing to S3: changes that should be in the bucket by now but aren't, and
/// conflicts with other writers of the bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct WriteBackProblems {
    /// Messages for operators about files and S3 keys whose changes should have reached S3 by now.
    /// Only the oldest are listed, with one message each.
    pub overdue_flush_warnings: Vec<String>,
    /// Whether S3 refuses any pending upload or delete for a reason that only a person can fix,
    /// such as a missing permission.
    pub is_refused_by_s3: bool,
    /// The most recent conflicts with other programs that write to the bucket.
    pub key_conflicts: Vec<S3KeyConflict>,
    /// The changes that wait for others, so that the bucket gets them in order.
    #[rkyv(with = Since<2>)]
    pub order: Box<BucketOrderStatus>,
    /// The objects of other tools that no path shows.
    #[rkyv(with = Since<3>)]
    pub hidden_keys: Box<HiddenKeys>,
}

/// The keys that can't be paths, such as `a//b`, in the directories that were listed (R77).
#[derive(
    Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct HiddenKeys {
    /// Their number, up to [`Self::COUNT_MAX`] in each metadata shard. A hidden folder counts once.
    pub count: u64,
    /// One of them.
    pub example: Option<String>,
}

impl HiddenKeys {
    /// Maximum number of keys that one metadata shard counts.
    pub const COUNT_MAX: usize = 1_000;

    /// Adds the keys of another metadata shard, or of another directory.
    pub fn merge(&mut self, other: Self) {
        self.count += other.count;
        self.example = self.example.take().or(other.example);
    }

    /// Returns a sentence for users, if there are such keys.
    pub fn describe(&self) -> Option<String> {
        let (count, example) = (self.count, self.example.as_ref()?);
        let keys = match count {
            1 if example.ends_with('/') => "1 folder".to_owned(),
            1 => "1 key".to_owned(),
            _ if count < Self::COUNT_MAX as u64 => format!("{count} keys or folders"),
            _ => format!("at least {count} keys or folders"),
        };
        Some(format!("{keys} that no path can show, such as {example:?}"))
    }
}

/// What waits for the order in the bucket, and how often that order has given way (R282).
#[derive(
    Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct BucketOrderStatus {
    /// For some volumes and top-level directories, one waiting change and the file before it.
    pub waits: Vec<String>,
    /// Number of changes that were sent out of order, since the leaders' processes started.
    pub exception_count: u64,
    /// One of the last such changes, with the reason.
    pub last_exception: Option<String>,
    /// Age of the oldest change that waits, or of a removed file that is still uploaded, in ms.
    #[rkyv(with = Since<3>)]
    pub behind_ms: u64,
}

/// A file that was renamed, because another program put an object at the file's S3 key.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct S3KeyConflict {
    /// A message for operators that describes the conflict, with the paths of the files involved.
    pub description: String,
    /// Whether the file's data is lost. That happens if a user renames a file, and another program
    /// overwrites the object at the old key before Ebbtide has copied it to the new key.
    pub is_data_lost: bool,
}

impl WriteBackProblems {
    /// Adds the flush problems and key conflicts that another metadata shard has reported.
    pub fn merge(&mut self, other: Self) {
        self.overdue_flush_warnings.extend(other.overdue_flush_warnings);
        self.is_refused_by_s3 |= other.is_refused_by_s3;
        self.key_conflicts.extend(other.key_conflicts);
        self.hidden_keys.merge(*other.hidden_keys);
        self.order.waits.extend(other.order.waits);
        self.order.behind_ms = self.order.behind_ms.max(other.order.behind_ms);
        self.order.exception_count += other.order.exception_count;
        self.order.last_exception = self.order.last_exception.take().or(other.order.last_exception);
    }
}
