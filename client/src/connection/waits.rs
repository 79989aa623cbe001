//! Finds out what a client's slow calls wait for, when `ebb stats` asks.
//!
//! A transfer enters [`SlowTransfers`] only after a second without a reply, or after a reply that
//! tells it to wait. So other transfers pay nothing. A node replies to a read only when it has the
//! bytes, so a silent node and a silent bucket look alike. A ping tells them apart.

use crate::connection::cluster::{Cluster, ClusterClientState};
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::header::FLAG_CACHE_MISS;
use ebb_dataplane_protocol::{CoreRef, Header, InodeId, MapVersion, ReplyStatus, SessionId};
use ebb_metaplane_protocol::{Query, Request};
use ebb_rpc::Mutex;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// A server that takes longer to answer a trivial request is itself the cause of a wait.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// What a call waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WaitCause {
    /// A data node fetches the file, or the leader stores it.
    S3,
    /// The data nodes are full of dirty data.
    Space,
    /// A data node is silent, slow, or not started yet.
    DataNode,
    /// The metadata leader doesn't answer.
    Leader,
    /// The leader answers other requests. It holds this one back for S3, or for a recall.
    S3OrClient,
    /// Another program has the file locked.
    Lock,
}

#[derive(Clone, Copy)]
struct SlowTransfer {
    inode: InodeId,
    /// `cause` holds only if this core answers. `None`: the leader has the request.
    core: Option<CoreRef>,
    cause: WaitCause,
}

/// The transfers that wait for S3 or for space. The client's buffers limit their number.
#[derive(Default)]
pub(crate) struct SlowTransfers {
    next_id: AtomicU64,
    by_id: Mutex<BTreeMap<u64, SlowTransfer>>,
}

/// One transfer's entry in [`SlowTransfers`], if it has one. A drop removes the entry.
pub(crate) struct WaitRecord<'a> {
    all: &'a SlowTransfers,
    inode: InodeId,
    id: OnceLock<u64>,
}

impl<'a> WaitRecord<'a> {
    pub(crate) fn new(cluster: &'a ClusterClientState, inode: InodeId) -> Self {
        Self { all: &cluster.slow_transfers, inode, id: OnceLock::new() }
    }

    pub(crate) fn set(&self, cause: WaitCause, core: Option<CoreRef>) {
        let id = self.id.get_or_init(|| self.all.next_id.fetch_add(1, Relaxed));
        self.all.by_id.lock().insert(*id, SlowTransfer { inode: self.inode, core, cause });
    }

    /// Records the cause that a reply of `core` names, or that there is none.
    pub(crate) fn set_from_reply(&self, reply: &Header, core: CoreRef) {
        match reply.status {
            ReplyStatus::S3Unavailable => self.set(WaitCause::S3, Some(core)),
            ReplyStatus::Busy if reply.has_flag(FLAG_CACHE_MISS) => {
                self.set(WaitCause::S3, Some(core));
            }
            ReplyStatus::NoSpace => self.set(WaitCause::Space, Some(core)),
            _ => self.clear(),
        }
    }

    fn clear(&self) {
        if let Some(id) = self.id.get() {
            self.all.by_id.lock().remove(id);
        }
    }
}

impl Drop for WaitRecord<'_> {
    fn drop(&mut self) {
        self.clear();
    }
}

/// The state of a client's slow transfers and of its servers, at one moment.
#[derive(Debug)]
pub struct WaitDiagnosis {
    causes_by_inode: BTreeMap<InodeId, WaitCause>,
    is_leader_silent: bool,
}

impl WaitDiagnosis {
    /// What a slow call on `inode` waits for. `reads` and `writes` say whether the call needs the
    /// file's data, and whether it waits for the client's writes.
    pub fn cause(&self, inode: InodeId, reads: bool, writes: bool) -> WaitCause {
        // All files share the buffers for writes.
        let lacks_space = || self.causes_by_inode.values().any(|c| *c == WaitCause::Space);
        match self.causes_by_inode.get(&inode) {
            Some(cause) => *cause,
            None if self.is_leader_silent => WaitCause::Leader,
            None if writes && lacks_space() => WaitCause::Space,
            None if reads || writes => WaitCause::DataNode,
            None => WaitCause::S3OrClient,
        }
    }
}

impl Cluster {
    /// Probes the leaders, and the cores that have slow transfers. Takes half a second at most.
    #[boxed]
    pub async fn diagnose_waits(&self) -> WaitDiagnosis {
        let ClusterClientState { slow_transfers, data_node_connections, meta_client, .. } =
            &*self.state;
        let slow = Vec::from_iter(slow_transfers.by_id.lock().values().copied());
        let ping = async |core| {
            let link = data_node_connections.any_open_connection(core)?;
            let ping = tokio::time::timeout(PROBE_TIMEOUT, link.rpc_connection.ping(PROBE_TIMEOUT));
            ping.await.ok()?.ok().map(|_| core)
        };
        let query = Query::Map { known_version: MapVersion(u64::MAX), wake: false };
        let request = Request::Query { session: SessionId(0), query };
        let ask = async |shard| {
            let leader = meta_client.client_for_shard(shard);
            let call = tokio::time::timeout(PROBE_TIMEOUT, leader.call(&request, PROBE_TIMEOUT));
            matches!(call.await, Ok(Ok(_)))
        };
        let cores = BTreeSet::from_iter(slow.iter().filter_map(|transfer| transfer.core));
        let (live_cores, answers) = futures::join!(
            join_all(cores.into_iter().map(ping)),
            join_all((0..meta_client.shard_count()).map(ask))
        );
        let is_leader_silent = answers.contains(&false);
        let causes = slow.into_iter().map(|SlowTransfer { inode, core, cause }| match core {
            Some(_) if !live_cores.contains(&core) => (inode, WaitCause::DataNode),
            None if is_leader_silent => (inode, WaitCause::Leader),
            _ => (inode, cause),
        });
        WaitDiagnosis { causes_by_inode: causes.collect(), is_leader_silent }
    }
}
