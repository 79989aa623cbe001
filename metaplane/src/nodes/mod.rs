//! The leader's work with the data nodes: their liveness, the members of groups, seals and
//! notices. Nothing here calls S3.

pub(crate) mod abandon;
pub(crate) mod cores;
pub(crate) mod liveness;
pub(crate) mod members;
pub(crate) mod move_queue;
pub(crate) mod notices;
pub(crate) mod replicas;
pub(crate) mod seal;
pub(crate) mod stand_in;
pub(crate) mod tally;
pub(crate) mod windows;

use crate::base::{Base, again};
use cores::Cores;
use ebb_dataplane_protocol::control::{Control, ControlReply, PgHolding};
use ebb_dataplane_protocol::{ClusterMap, CoreRef, PgId};
use ebb_metaplane_protocol::FsResult;
use ebb_rpc::Identity;
use liveness::Liveness;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The timeout of a call.
const TIMEOUT: Duration = Duration::from_secs(5);

/// What the leader knows of the data nodes, and its connections to them.
pub(crate) struct Nodes {
    base: Arc<Base>,
    pub(crate) cores: Cores,
    pub(crate) liveness: Liveness,
    pub(crate) tally: tally::Tally,
    /// A client asked for data that no node holds.
    pub(crate) wake_wanted: AtomicBool,
    pub(crate) group_moves: move_queue::MoveQueue,
}

impl std::ops::Deref for Nodes {
    type Target = Base;

    fn deref(&self) -> &Base {
        &self.base
    }
}

impl Nodes {
    pub(crate) fn new(base: Arc<Base>, identity: Identity) -> Self {
        let (liveness, tally, wake_wanted, group_moves) = Default::default();
        let cores = Cores::new(identity);
        Self { base, cores, liveness, tally, wake_wanted, group_moves }
    }

    /// Whether nodes must be started. The wish ends when each group has a member.
    pub(crate) fn is_wake_wanted(&self, map: &ClusterMap) -> bool {
        let unheld = map.groups().any(|(_, g)| g.members.is_empty());
        self.wake_wanted.fetch_and(unheld, Ordering::AcqRel) && unheld
    }

    /// Sends an order to a core, and waits until it is carried out.
    pub(crate) async fn order(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        request: &Control,
    ) -> FsResult<()> {
        self.cores.order(map, core, request, TIMEOUT).await.map_err(|e| again(&e.to_string()))
    }

    /// What a core has of a group.
    pub(crate) async fn holding(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        pg: PgId,
    ) -> FsResult<PgHolding> {
        let reply = self.cores.call(map, core, &Control::PgStatus(pg), TIMEOUT).await;
        match reply.map_err(|e| again(&e.to_string()))? {
            ControlReply::Pg(holding) => Ok(holding),
            other => Err(again(&cores::unexpected(core, &other).to_string())),
        }
    }
}
