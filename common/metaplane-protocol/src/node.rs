//! Requests of data nodes.

use crate::attr::Time;
use ebb_dataplane_protocol::auth::LiveSessions;
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::replica::MembershipRequests;
use ebb_dataplane_protocol::stats::S3Requests;
use ebb_dataplane_protocol::{ClusterMap, MapVersion, NodeId, PgId};
use rkyv::{Archive, Deserialize, Serialize};

/// A request of a data node to the leader.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum NodeCall {
    /// At start: reports the node's address. A known store keeps its node id. Reply `Registered`.
    Register {
        /// Identity of its store, made when it was formatted.
        store: u128,
        /// The id that its store has; `None`: a new store. `NotPermitted` unless the map agrees.
        /// `Stale`: the node was removed, and the cluster needs nothing of its store.
        known_as: Option<NodeId>,
        /// The platform's name for it, which stays when its store or its address changes.
        name: String,
        /// Host that clients connect to.
        host: String,
        /// One port per core.
        ports: Vec<u16>,
        /// Space for chunks.
        capacity_bytes: u64,
        /// Random for each start of the process. A newer process replaces the older one.
        boot: u128,
    },
    /// Renews the leases of all groups of the node. Reply `Lease`.
    Heartbeat {
        /// The node.
        node: NodeId,
        /// This process.
        boot: u128,
        /// Version of the map that all cores of the node use (acknowledges that map).
        map_version: MapVersion,
        /// One per core.
        stats: Vec<CoreStats>,
        /// Groups with dirty data or pins.
        dirty_groups: Vec<PgId>,
        /// Changes of membership that the node's cores ask for, in groups of which they are
        /// primary.
        membership_requests: MembershipRequests,
        /// The last S3 request that failed or got no reply: what, and how many ms ago.
        s3_error: Option<(String, u64)>,
        /// The requests of this process to S3.
        s3_requests: S3Requests,
        /// The last request to S3 failed.
        s3_failing: bool,
        /// Grows while the node's uploads make progress.
        upload_steps: u64,
        /// The node's time of day.
        day: Time,
        /// Version of the [`LiveSessions`] that the node has.
        sessions: Option<u64>,
    },
}

/// Replies to data nodes.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum NodeReply {
    /// The node's id, the placement group count and the map.
    Registered {
        /// Its id.
        node: NodeId,
        /// The map.
        map: ClusterMap,
        /// JSON of the S3 configuration, so that only the metadata plane has to be configured.
        /// It may have credentials.
        bucket_config: String,
    },
    /// The lease: valid for `lease_ms` from the moment the heartbeat was *sent*.
    Lease {
        /// Duration in ms.
        lease_ms: u64,
        /// The map, if newer than the node's.
        map: Option<ClusterMap>,
        /// The process must stop: a newer one replaced it, or the node was removed.
        stop: bool,
        /// The sessions of tokens, if the node has another version.
        sessions: Option<LiveSessions>,
    },
}
