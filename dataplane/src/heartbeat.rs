//! Registers a data node with the metadata plane, and sends its heartbeats. Each reply renews the
//! node's lease. The node serves only while that lease is valid, so a node that is cut off can't
//! serve stale data (PROTOCOL R21–R27, I5).
//!
//! A lease counts from when its heartbeat was *sent*, on a clock that also runs while the machine
//! sleeps. So a node that was paused finds that its lease is over before it answers anything.
//!
//! Each new cluster map is passed to all cores. A heartbeat reports the lowest map version among
//! the cores, so the metadata plane knows that every core has at least that map.

use crate::clock;
use crate::core::{CoreHeartbeatReport, PeerReadSources};
use crate::mail::{CoreMailboxes, CoreMessage};
use crate::mover::NodeBuckets;
use ebb_dataplane_protocol::auth::{LiveTokenSessions, SessionListVersion};
use ebb_dataplane_protocol::replica::{
    MEMBERSHIP_REQUESTS_PER_HEARTBEAT_MAX, PgMembershipRequestLists,
};
use ebb_dataplane_protocol::{
    ClusterMap, CoreId, CoreRef, MapVersion, NodeId, NodeState, Program, ProtocolVersion,
    StorageMedium, WrongReply,
};
use ebb_metaplane_protocol::node::CachedPg;
use ebb_metaplane_protocol::{
    AdminCall, AdminReply, FsError, NodeCall, NodeReply, Request, Response,
};
use ebb_ring::MailboxSendError;
use ebb_rpc::{MetaClient, RpcError};
use std::cmp::Reverse;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;

/// The time between two heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum pause between two heartbeats.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// How long to wait for the reply to a heartbeat before sending a new one. Waiting longer gains
/// little: a lease counts from when its heartbeat was sent, so a late reply brings a lease that is
/// partly used up.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of [`CachedPg`]s in a heartbeat: 64 KiB. The smallest are left out.
const CACHED_PGS_PER_HEARTBEAT_MAX: usize = 8192;
/// The timeout of one attempt to register.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that is leaving the cluster stops if no metadata leader answers for this long, since the
/// whole cluster is then probably stopping.
const LEAVE_CLUSTER_RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a node that is leaving the cluster asks the metadata leader again to remove it.
const LEAVE_CLUSTER_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The first 64 bits of the kernel's boot id, which all containers of a machine share.
fn machine_id() -> Option<u64> {
    let path = std::path::Path::new("/proc/sys/kernel/random/boot_id");
    let uuid = ebb_rpc::host::current().read_text_file(path).ok()?;
    u64::from_str_radix(uuid.replace('-', "").get(..16)?, 16).ok()
}

/// What this process tells the metadata plane about itself when it registers as a data node.
#[derive(Clone, Debug)]
pub(crate) struct NodeRegistrationRequest {
    pub(crate) store_id: u128,
    pub(crate) known_node_id: Option<NodeId>,
    pub(crate) name: String,
    pub(crate) zone: String,
    pub(crate) host: String,
    pub(crate) core_listen_ports: Vec<u16>,
    pub(crate) capacity_bytes: u64,
    pub(crate) boot_id: u128,
}

/// The metadata plane's reply to a registration.
#[derive(Clone, Debug)]
pub(crate) struct NodeRegistrationReply {
    pub(crate) node: NodeId,
    pub(crate) map: ClusterMap,
    pub(crate) bucket_config_json: String,
    /// The protocol version in which the cluster has recorded the registration.
    pub(crate) logged_in: ProtocolVersion,
}

/// Why a node must not serve.
#[derive(Debug, thiserror::Error)]
pub enum HeartbeatError {
    /// The metadata plane refused the node for a reason that retries can't fix, such as a wrong
    /// cluster key, or gave an unexpected answer.
    #[error("the metadata plane refuses this node: {0}")]
    Refused(String),
    /// The metadata plane has removed this node from the cluster, so the data on the node's devices
    /// no longer belongs to the cluster.
    #[error(
        "the metadata plane refuses this node: it was given up or removed, or the metadata that \
         knew it was lost. Its devices may have the only copy of data that S3 lacks, so keep them. \
         To join as a new node, move its directory away, or give it other devices"
    )]
    Removed {
        /// Whether the removed node's devices may hold the only copy of some dirty data. At its
        /// start, a removed node normally erases its devices and joins as a new node. If this is
        /// `true`, it does so only if it finds no dirty data on them.
        may_be_needed: bool,
    },
    /// The metadata plane has told this process to stop. Either another process has registered as
    /// the same data node, or the node was removed from the cluster.
    #[error(
        "this node was superseded or removed: another process serves its store, or it left the cluster"
    )]
    Superseded,
}

/// Registers this node with the metadata plane. Retries until the registration succeeds or is
/// refused.
pub(crate) async fn register(
    meta: &MetaClient,
    who: &NodeRegistrationRequest,
) -> Result<NodeRegistrationReply, HeartbeatError> {
    let request = Request::Node(NodeCall::Register {
        store: who.store_id,
        stored_node_id: who.known_node_id,
        name: who.name.clone(),
        host: who.host.clone(),
        ports: who.core_listen_ports.clone(),
        capacity_bytes: who.capacity_bytes,
        boot: who.boot_id,
        program: Program::own(),
        zone: who.zone.clone(),
        machine_id: machine_id().unwrap_or(0),
    });
    loop {
        match meta.call(&request, REGISTER_TIMEOUT).await {
            Ok(Response::Node(Ok(NodeReply::Registered {
                node,
                map,
                bucket_config,
                logged_in,
            }))) => {
                if map.pgs.is_empty() {
                    tracing::info!("the cluster has no placement groups yet; trying again");
                    tokio::time::sleep(HEARTBEAT_INTERVAL).await;
                    continue;
                }
                return Ok(NodeRegistrationReply {
                    node,
                    map,
                    bucket_config_json: bucket_config,
                    logged_in,
                });
            }
            Ok(Response::Node(Err(FsError::Again { .. }))) => {
                tokio::time::sleep(HEARTBEAT_INTERVAL).await
            }
            Ok(Response::Node(Err(FsError::NotPermitted(_)))) if who.known_node_id.is_some() => {
                return Err(HeartbeatError::Removed { may_be_needed: true });
            }
            Ok(Response::Node(Err(FsError::Stale))) if who.known_node_id.is_some() => {
                return Err(HeartbeatError::Removed { may_be_needed: false });
            }
            Ok(Response::Node(Err(FsError::NotSupported(why)))) => {
                return Err(HeartbeatError::Refused(why));
            }
            Ok(Response::Node(Err(e))) => return Err(HeartbeatError::Refused(e.to_string())),
            Ok(other) => {
                let wrong = WrongReply::new("NodeReply::Registered", &other);
                return Err(HeartbeatError::Refused(wrong.to_string()));
            }
            Err(
                e @ (RpcError::WrongKey { .. } | RpcError::Version { .. } | RpcError::Malformed(_)),
            ) => {
                return Err(HeartbeatError::Refused(e.to_string()));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot register; trying again");
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            }
        }
    }
}

/// Asks the metadata leader to move the node's placement groups to other nodes (R136). An active
/// node then stays in the cluster map for its next process, and sets `wants_to_return` (R285). Any
/// other node asks to be removed.
///
/// Gives up after `seconds`. Placement groups that have not moved by then stay assigned to the
/// stopping node, and the cluster handles them as if the node had crashed.
pub(crate) async fn leave_cluster(
    meta: MetaClient,
    node: NodeId,
    heartbeat_trigger: Arc<Notify>,
    wants_to_return: Arc<AtomicBool>,
    seconds: u64,
) {
    if seconds == 0 {
        return;
    }
    let ask = async |call| match meta.call(&Request::Admin(call), LEAVE_CLUSTER_RPC_TIMEOUT).await {
        Ok(Response::Admin(reply)) => Some(reply.ok()),
        _ => None,
    };
    let set = async |state| ask(AdminCall::SetNodeState { node, state }).await;
    let leaving = async {
        tracing::info!(seconds, "handing the groups over; a second signal stops at once");
        loop {
            // Without a status, the node can't know whether it may return.
            let Some(AdminReply::Status(status)) = ask(AdminCall::Status).await? else {
                tokio::time::sleep(LEAVE_CLUSTER_RETRY_DELAY).await;
                continue;
            };
            // `ebb down` has already flushed everything, so no placement group needs to move.
            let Some(own) = status.map.node(node).filter(|_| !status.shutting_down) else {
                return Some(());
            };
            if own.state == NodeState::Active && own.storage_medium() == StorageMedium::Device {
                wants_to_return.store(true, Ordering::SeqCst);
            }
            set(NodeState::Leaving).await?;
            heartbeat_trigger.notify_one();
            let is_done = match wants_to_return.load(Ordering::SeqCst) {
                true => own.state == NodeState::Leaving && status.has_node_handed_over(node),
                false => set(NodeState::Gone).await?.is_some(),
            };
            if is_done {
                return Some(());
            }
            tokio::time::sleep(LEAVE_CLUSTER_RETRY_DELAY).await;
        }
    };
    if tokio::time::timeout(Duration::from_secs(seconds), leaving).await != Ok(Some(())) {
        tracing::warn!("the node stops with its groups: keep its directory, and start it again");
    }
}

/// The task that sends heartbeats, and passes each renewed lease and new cluster map to the cores.
pub(crate) struct HeartbeatTask {
    pub(crate) meta_client: MetaClient,
    pub(crate) registration: NodeRegistrationRequest,
    /// See [`NodeRegistrationReply::logged_in`].
    pub(crate) registered_in: ProtocolVersion,
    pub(crate) node: NodeId,
    pub(crate) map: Arc<ClusterMap>,
    pub(crate) live_sessions: Option<Arc<LiveTokenSessions>>,
    pub(crate) live_sessions_version: Option<SessionListVersion>,
    pub(crate) peer_read_sources: Arc<PeerReadSources>,
    pub(crate) core_reports: Vec<Arc<Mutex<CoreHeartbeatReport>>>,
    pub(crate) core_mailboxes: CoreMailboxes,
    /// When the node's current lease expires, in ms since boot. `/readyz` reads this.
    pub(crate) node_lease_expires_at_ms: Arc<AtomicU64>,
    pub(crate) heartbeat_trigger: Arc<Notify>,
    pub(crate) buckets: Arc<NodeBuckets>,
    /// Set by [`leave_cluster`] before the node becomes `Leaving`.
    pub(crate) wants_to_return: Arc<AtomicBool>,
}

impl HeartbeatTask {
    /// Sends heartbeats until the metadata plane tells the node to stop.
    pub(crate) async fn run(mut self) -> HeartbeatError {
        self.send_lease_to_cores(0);
        loop {
            let known = self.map.version;
            let sent_ms = clock::now_ms();
            let request = Request::Node(self.build_request());
            match self.meta_client.call(&request, HEARTBEAT_TIMEOUT).await {
                Ok(Response::Node(Ok(NodeReply::Lease {
                    lease_ms,
                    map,
                    must_stop,
                    sessions,
                    must_ping_bucket,
                    peer_read_sources,
                }))) => {
                    if must_stop {
                        return HeartbeatError::Superseded;
                    }
                    if must_ping_bucket {
                        self.buckets.first_pinger.request_ping();
                    }
                    if let Some(update) = map.filter(|m| m.version > self.map.version) {
                        // A lease is valid only with the map that came with it (R210).
                        let Some(map) = self.map.updated(update) else {
                            return HeartbeatError::Refused("its map is another cluster's".into());
                        };
                        self.map = Arc::new(map);
                    }
                    if let Some(update) = sessions {
                        self.live_sessions_version = Some(update.version);
                        let old = self.live_sessions.take().unwrap_or_default();
                        self.live_sessions = Some(old.updated(update).map_or(old, Arc::new));
                    }
                    self.peer_read_sources = Arc::new(peer_read_sources.into_iter().collect());
                    let expired_at_ms = self.node_lease_expires_at_ms.load(Ordering::Relaxed);
                    let gap_ms = clock::now_ms().saturating_sub(expired_at_ms);
                    if expired_at_ms != 0 && gap_ms > 0 {
                        tracing::warn!(gap_ms, "the node's lease had ended, so it served nothing");
                    }
                    // Count the lease from when the heartbeat was sent. Counting from the reply
                    // would let a delayed reply extend the lease past the time that the metadata
                    // plane granted.
                    self.send_lease_to_cores(sent_ms.saturating_add(lease_ms));
                    // The log has dropped the fields that its version lacked at the time (V5).
                    if self.meta_client.cluster_version() > self.registered_in
                        && let Err(refusal) = self.register_again().await
                    {
                        return refusal;
                    }
                    self.request_removal_if_drained().await;
                }
                Ok(Response::Node(Err(FsError::NotFound))) => {
                    // The metadata plane has lost its state and does not know this node, so
                    // register again.
                    if let Err(refusal) = self.register_again().await {
                        return refusal;
                    }
                }
                Ok(Response::Node(Err(FsError::NotSupported(why)))) => {
                    return HeartbeatError::Refused(why);
                }
                Ok(other) => tracing::warn!(?other, "unexpected answer to a heartbeat"),
                Err(e @ (RpcError::WrongKey { .. } | RpcError::Malformed(_))) => {
                    tracing::error!(error = %e, "heartbeat refused");
                }
                Err(error) => {
                    tracing::warn!(%error, "no answer to a heartbeat");
                    // The lease is running out, so go on looking for a leader without the usual
                    // pause (R185). The call has already paused between its attempts.
                    if matches!(error, RpcError::NoLeader { .. }) {
                        continue;
                    }
                }
            }
            // Cores can ask for an immediate heartbeat to get a newer cluster map. This pause
            // limits the rate of such heartbeats.
            tokio::time::sleep(HEARTBEAT_INTERVAL_MIN).await;
            // A node that is leaving the cluster acks a new cluster map at once, because its
            // removal waits for that ack. Other nodes wait for the regular interval, or there would
            // be too many heartbeats.
            let leaves = self.map.node(self.node).is_some_and(|n| n.state.is_draining());
            if !leaves || self.map.version == known {
                let _ = tokio::time::timeout(
                    HEARTBEAT_INTERVAL - HEARTBEAT_INTERVAL_MIN,
                    self.heartbeat_trigger.notified(),
                )
                .await;
            }
        }
    }

    /// Ends `ebb node drain`: only the node knows that it isn't `Leaving` for a restart (R285). The
    /// leader refuses while the node has dirty data, and the next heartbeat asks again.
    async fn request_removal_if_drained(&self) {
        let node = self.node;
        if self.map.may_node_return(node) && !self.wants_to_return.load(Ordering::SeqCst) {
            let request = Request::Admin(AdminCall::SetNodeState { node, state: NodeState::Gone });
            let _ = self.meta_client.call(&request, HEARTBEAT_TIMEOUT).await;
        }
    }

    async fn register_again(&mut self) -> Result<(), HeartbeatError> {
        let reply = register(&self.meta_client, &self.registration).await?;
        if reply.node != self.node {
            let text = format!("it calls this node {}, not {}", reply.node, self.node);
            return Err(HeartbeatError::Refused(text));
        }
        if reply.map.version > self.map.version {
            self.map = Arc::new(reply.map);
        }
        self.registered_in = reply.logged_in;
        Ok(())
    }

    fn build_request(&self) -> NodeCall {
        let (mut dirty_groups, mut cached_pgs) = (Vec::new(), Vec::new());
        let mut stats = Vec::with_capacity(self.core_reports.len());
        let mut version: Option<MapVersion> = None;
        let mut membership_requests = PgMembershipRequestLists::default();
        for (core, report) in (0..).map(CoreId).zip(&self.core_reports) {
            let r = report.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            stats.push(r.stats);
            dirty_groups.extend(r.dirty_pgs.iter().map(|pg| (core, *pg)));
            cached_pgs.extend(r.clean_bytes_by_pg.iter().map(|&(pg, bytes)| CachedPg {
                core,
                pg,
                kib: u32::try_from(bytes >> 10).unwrap_or(u32::MAX),
            }));
            membership_requests
                .members_to_mark_in_sync
                .extend(&r.pg_membership_requests.members_to_mark_in_sync);
            membership_requests
                .members_to_remove
                .extend(&r.pg_membership_requests.members_to_remove);
            membership_requests
                .cores_requesting_new_primary_term
                .extend(&r.pg_membership_requests.cores_requesting_new_primary_term);
            version = Some(version.map_or(r.map_version, |v| v.min(r.map_version)));
        }
        membership_requests.members_to_mark_in_sync.truncate(MEMBERSHIP_REQUESTS_PER_HEARTBEAT_MAX);
        membership_requests.members_to_remove.truncate(MEMBERSHIP_REQUESTS_PER_HEARTBEAT_MAX);
        if cached_pgs.len() > CACHED_PGS_PER_HEARTBEAT_MAX {
            cached_pgs.sort_by_key(|cached| Reverse(cached.kib));
            cached_pgs.truncate(CACHED_PGS_PER_HEARTBEAT_MAX);
        }
        let buckets = self.buckets.report();
        NodeCall::Heartbeat {
            node: self.node,
            boot: self.registration.boot_id,
            map_version: version.unwrap_or_default(),
            stats,
            dirty_groups,
            membership_requests,
            s3_error: buckets.last_error,
            s3_requests: Box::new(buckets.requests),
            failing_buckets: buckets.failing,
            upload_progress_count: buckets.upload_progress_count,
            wall_clock: clock::wall_clock_time(),
            sessions: self.live_sessions_version,
            bucket_reach: self.buckets.first_pinger.reach(),
            cached_pgs,
        }
    }

    fn send_lease_to_cores(&self, lease_until_ms: u64) {
        self.node_lease_expires_at_ms.store(lease_until_ms, Ordering::Relaxed);
        let cluster_version = self.registered_in;
        for (core, mailbox) in self.core_mailboxes.get().into_iter().flatten().enumerate() {
            let me = CoreRef { node: self.node, core: CoreId(core as u16) };
            let (map, sessions) = (Arc::clone(&self.map), self.live_sessions.clone());
            // A full mailbox means that the core is behind; the next heartbeat sends this again.
            if let Err(MailboxSendError::Gone(_)) = mailbox.try_send(CoreMessage::Placement {
                me,
                map,
                sessions,
                lease_until_ms,
                cluster_version,
                peer_read_sources: Arc::clone(&self.peer_read_sources),
            }) {
                tracing::debug!(core, "the core has ended");
            }
        }
    }
}
