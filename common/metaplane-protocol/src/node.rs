//! The requests that data nodes send to the metadata leader (registration and heartbeats), and the
//! leader's replies. Also what the cluster's status says about a node that leaves.

use crate::admin::{ClusterStatus, NodeStatus};
use crate::attr::UnixNanos;
use ebb_dataplane_protocol::auth::{SessionListUpdate, SessionListVersion};
use ebb_dataplane_protocol::codec::{Needs, Since, SinceEarly2};
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::replica::PgMembershipRequestLists;
use ebb_dataplane_protocol::stats::{BucketReach, S3Requests};
use ebb_dataplane_protocol::{
    BucketId, ClusterMap, ClusterMapUpdate, CoreId, CoreRef, InodeId, MapVersion, NodeId, PgId,
    Program, ProtocolVersion,
};
use rkyv::{Archive, Deserialize, Serialize};

/// The last error of a data node's requests to one bucket.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BucketFailure {
    /// The bucket.
    pub bucket: BucketId,
    /// The error's text.
    pub error: String,
    /// The error's age in ms.
    pub age_ms: u64,
}

/// How much clean data a core has of one placement group, whether or not it is a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CachedPg {
    /// The core of the reporting node.
    pub core: CoreId,
    /// The placement group.
    pub pg: PgId,
    /// The size of the data, in KiB.
    pub kib: u32,
}

/// A request of a data node to the leader.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum NodeCall {
    /// Registers a data node and its address when the node starts. If the cluster already knows the
    /// id on the node's disk (`store`), the node keeps its node id. Reply `Registered`.
    Register {
        /// The random identity of the node's store, chosen when the store was formatted.
        store: u128,
        /// The node id that is recorded on the node's device; `None` for a newly formatted device.
        ///
        /// The registration fails with `NotPermitted` if the cluster map disagrees with this id. It
        /// fails with `Stale` if the node was removed and the cluster needs no data from the
        /// device.
        stored_node_id: Option<NodeId>,
        /// The name that the deployment platform gave the node. The name stays when the node's
        /// store or address changes.
        name: String,
        /// Host that clients connect to.
        host: String,
        /// The TCP ports on which the node serves file data: one port for each of its cores.
        ports: Vec<u16>,
        /// The node's space for file data, in bytes.
        capacity_bytes: u64,
        /// A random id of this start of the node's process. A newer process replaces an older
        /// process of the same node.
        boot: u128,
        /// The program that the node runs. The registration fails with `NotSupported` unless the
        /// program supports the cluster version.
        program: Program,
        /// The zone in the node's configuration, or empty.
        #[rkyv(with = SinceEarly2)]
        zone: String,
        /// As in [`NodeInfo::machine_id`](ebb_dataplane_protocol::NodeInfo::machine_id).
        #[rkyv(with = Since<3>)]
        machine_id: u64,
    },
    /// A data node's periodic heartbeat. Renews the lease that allows the node to serve its
    /// placement groups. Reply `Lease`. Fails with `NotSupported` unless the node's program
    /// supports the cluster version.
    Heartbeat {
        /// The data node that sends the heartbeat.
        node: NodeId,
        /// The random id of the node's process, as in `Register`.
        boot: u128,
        /// Version of the cluster map that all cores of the node use (acknowledges that map).
        map_version: MapVersion,
        /// The counters of each core of the node.
        stats: Vec<CoreStats>,
        /// The placement groups in which a core of the node has dirty data, or blocks that it keeps
        /// unchanged for a running flush to S3. Each comes with its core, because one core may have
        /// stale data of a group that another core has joined since.
        dirty_groups: Vec<(CoreId, PgId)>,
        /// The membership changes that this node requests, for the placement groups in which it is
        /// the primary.
        membership_requests: PgMembershipRequestLists,
        /// The node's last S3 request that failed or got no reply, as (description, age in ms).
        s3_error: Option<(String, u64)>,
        /// Counters of the S3 requests that this process has sent.
        s3_requests: Box<S3Requests>,
        /// The buckets to which the node's last request has failed.
        failing_buckets: Vec<BucketFailure>,
        /// A counter that grows while the node's uploads to S3 make progress.
        upload_progress_count: u64,
        /// The node's wall-clock time.
        wall_clock: UnixNanos,
        /// The version of the list of live sessions that the node has, if any.
        sessions: Option<SessionListVersion>,
        /// Whether the node reaches the first bucket.
        #[rkyv(with = Since<2>)]
        bucket_reach: BucketReach,
        /// The placement groups of which the node's cores have clean data (R286).
        #[rkyv(with = Since<2>)]
        cached_pgs: Vec<CachedPg>,
    },
    /// Asks how to reach the added buckets, mostly because a key names one that the node doesn't
    /// know (R238). Reply `Buckets`.
    Buckets,
    /// Tells a metadata shard which bytes from S3 clients have read for the first time (R297). The
    /// node doesn't repeat a lost report. Reply `Noted`.
    FirstReads {
        /// The data node that reports.
        #[rkyv(with = Needs<3>)]
        node: NodeId,
        /// How many unread bytes a core of the node can keep without evicting data that is in use.
        #[rkyv(with = Needs<3>)]
        room_bytes_per_core: u64,
        /// At most [`FIRST_READS_PER_REPORT_MAX`] reads, all of files of one metadata shard.
        #[rkyv(with = Needs<3>)]
        reads: Vec<FirstRead>,
    },
}

/// Maximum number of reads in a [`NodeCall::FirstReads`].
pub const FIRST_READS_PER_REPORT_MAX: usize = 4_096;

/// A client's first read of bytes from S3, in a file's first stripe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FirstRead {
    /// The file that was read.
    pub inode: InodeId,
    /// The size of the fetched pieces that the read has touched. A piece has at most 1 MiB.
    pub bytes: u32,
    /// Whether these bytes begin at the start of the file.
    pub is_start: bool,
    /// Whether the prefetcher has fetched them.
    pub was_prefetched: bool,
}

/// Replies to data nodes.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum NodeReply {
    /// Answers `Register`.
    Registered {
        /// The id of the registered node.
        node: NodeId,
        /// The cluster map.
        map: ClusterMap,
        /// The S3 configuration as JSON, which may contain credentials. Data nodes get it from the
        /// leader, so operators have to configure S3 only on the metadata servers.
        bucket_config: String,
        /// The registration was logged in this protocol version, or a later one. The log drops the
        /// fields of later versions, so the node registers again when the cluster version rises.
        logged_in: ProtocolVersion,
    },
    /// Answers `Heartbeat` with the node's lease, which is valid for `lease_ms` from the moment the
    /// heartbeat was *sent*.
    Lease {
        /// How long the data node's lease lasts, in ms from when the node sent the heartbeat. 0:
        /// the leader refuses to renew the lease.
        lease_ms: u64,
        /// The changes of the cluster map, if it is newer than the node's.
        map: Option<ClusterMapUpdate>,
        /// Whether the node's process must stop, because a newer process replaced it or the node
        /// was removed.
        must_stop: bool,
        /// The changes of the list of live sessions with tokens. `None` if the node already has the
        /// current list.
        sessions: Option<SessionListUpdate>,
        /// Whether the leader wants to know if the node reaches the first bucket (R267).
        #[rkyv(with = Since<2>)]
        must_ping_bucket: bool,
        /// For the groups that the node leads: the other cores that have the most clean data of
        /// them, the warmest first. A cache miss asks these before S3 (R286).
        #[rkyv(with = Since<2>)]
        peer_read_sources: Vec<(PgId, Vec<CoreRef>)>,
    },
    /// Answers `Buckets`: the id of each added bucket, and its configuration as JSON.
    Buckets(Vec<(BucketId, String)>),
    /// Answers `FirstReads`. The leader has taken only the reads of its own metadata shard.
    Noted {
        /// The number of metadata shards.
        #[rkyv(with = Needs<3>)]
        shard_count: u8,
    },
}

impl ClusterStatus {
    /// Whether a data node may stop without a loss of data (I8). It must have no placement group,
    /// and must have acknowledged the cluster map that says so. It must also report no dirty data,
    /// and no blocks that a running flush to S3 still needs.
    pub fn has_node_handed_over(&self, node: NodeId) -> bool {
        let is_clean = |report: &NodeStatus| {
            report.acked_map >= self.map.version.0
                && report.cores.iter().all(|core| core.dirty_bytes == 0 && core.pins == 0)
        };
        self.map.pgs_of_node(node).next().is_none()
            && self.nodes.iter().any(|report| report.node == node && is_clean(report))
    }

    /// Whether a data node has handed its placement groups over and has ended. That is no failure:
    /// the cluster only keeps the node's place for a restart (PROTOCOL R285).
    pub fn is_node_stopped(&self, node: NodeId) -> bool {
        self.cut_off.iter().any(|outage| outage.node == node) && self.map.may_node_return(node)
    }
}
