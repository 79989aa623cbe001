//! The cluster's servers as a whole: which of them vote and lead, in which zones they are, which
//! programs they run, and how well they reach each other.
//!
//! When the leader's machine is cut off from S3:
//!
//! 1. The process' pings of the bucket fail. `network.rs` runs them, and makes the status' warning.
//!    `faults.rs` and `packet_loss.rs` hold the other faults that it knows of.
//! 2. `handover.rs` finds a voter that reaches the bucket, and gives it the leadership.
//! 3. `seating.rs` spreads voters and leaders over the servers, by their zones (`zones.rs`). For a
//!    while `handover.rs` refuses its moves, so the leadership doesn't go back.
//!
//! `upgrade.rs` raises the cluster version. `history.rs` keeps the load of the last hour.

pub(crate) mod faults;
mod handover;
pub(crate) mod history;
mod network;
mod packet_loss;
mod seating;
mod upgrade;
mod zones;

use crate::base::ShardContext;
use crate::bucket::open::OpenBucket;
use crate::clients::sessions::Sessions;
use crate::nodes::DataNodeManager;
use ebb_bucket::BucketPinger;
use ebb_rpc::CallerIdentity;
use ebb_rpc::Mutex;
use faults::NetworkFaults;
use handover::Handover;
use history::LoadHistory;
use network::NetworkWatch;
use seating::Seating;
use std::sync::Arc;
use upgrade::Upgrade;
use zones::Zones;

/// The parts of one metadata shard that manage the cluster's servers.
pub(crate) struct ClusterServices {
    pub(crate) network: Arc<NetworkWatch>,
    pub(crate) handover: Arc<Handover>,
    pub(crate) zones: Arc<Zones>,
    pub(crate) seating: Seating,
    pub(crate) upgrade: Upgrade,
    pub(crate) history: LoadHistory,
}

impl ClusterServices {
    /// All shards of a process share `bucket_pinger` and `faults`. With `rpc_identity` a call goes
    /// to this shard of another server.
    pub(crate) fn new(
        context: &Arc<ShardContext>,
        first_bucket: &Arc<OpenBucket>,
        nodes: &Arc<DataNodeManager>,
        sessions: &Arc<Sessions>,
        bucket_pinger: &Arc<BucketPinger>,
        faults: &Arc<Mutex<NetworkFaults>>,
        rpc_identity: CallerIdentity,
    ) -> Self {
        let handover = Arc::new(Handover::new(context, first_bucket, bucket_pinger, rpc_identity));
        let zones = Arc::new(Zones::new(context));
        Self {
            network: Arc::new(NetworkWatch {
                context: Arc::clone(context),
                nodes: Arc::clone(nodes),
                bucket_pinger: Arc::clone(bucket_pinger),
                faults: Arc::clone(faults),
            }),
            seating: Seating::new(context, &handover, &zones),
            handover,
            zones,
            upgrade: Upgrade::new(context, nodes, sessions),
            history: LoadHistory::default(),
        }
    }
}
