//! Tracks the data nodes' heartbeats in the leader's memory, and decides when a node's lease has
//! certainly expired (PROTOCOL R23, I5). A node without a lease serves nothing.
//!
//! A node counts its lease from when it sent the heartbeat. The leader counts from the heartbeat's
//! arrival, which it records before reading the cluster map for the reply. So once the lease time
//! and a margin for clock drift have passed at the leader, the lease has expired at the node too. A
//! new leader doesn't know its predecessor's leases, and counts from its own start. Time in which
//! the leader's process is stalled doesn't count (R101).
//!
//! While a node's placement groups are being given to other nodes, the node is denied new leases.
//! Otherwise it could get a lease under the old cluster map, between the decision and the new
//! epoch.
//!
//! Missing heartbeats alone never remove a node from the cluster. That takes a request from the
//! node itself, an operator, or the planner that adds and removes nodes. The planner removes a
//! silent node only if it is in no placement group.

use super::cache_reports::CacheReports;
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::replica::PgMembershipRequestLists;
use ebb_dataplane_protocol::stats::BucketReach;
use ebb_dataplane_protocol::{ClusterMap, CoreId, CoreRef, MapVersion, NodeId, PgEntry, PgId};
use ebb_metaplane_protocol::admin::NodeStatus;
use ebb_metaplane_protocol::node::{BucketFailure, CachedPg};
use ebb_rpc::Mutex;
use ebb_rpc::awake::Instant;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

/// How long the status keeps warning of a failed S3 request, in ms, unless a later request
/// succeeds. This is longer than the delay between retries of a failed flush, so the warning
/// doesn't come and go.
pub(crate) const S3_FAILURE_WARNING_TTL_MS: u64 = 35_000;
/// When dirty data fills this many thousandths of a core's capacity, dirty files are flushed
/// earlier than usual.
const EARLY_FLUSH_SPACE_PRESSURE_PERMILLE: u16 = 500;
/// From this many thousandths on, even young dirty files are flushed.
const URGENT_FLUSH_SPACE_PRESSURE_PERMILLE: u16 = 700;
/// Each heartbeat reports how full of dirty data the data node is. Reports older than this are
/// ignored.
const SPACE_PRESSURE_REPORT_AGE_MAX: Duration = Duration::from_secs(5);

/// What a data node reported in its last heartbeat, and when.
#[derive(Clone, Debug)]
pub(crate) struct LastHeartbeat {
    pub(crate) processed_at: Instant,
    /// When the node's newest heartbeat arrived, even if the leader hasn't processed that heartbeat
    /// yet. This can be later than `processed_at`, and keeps a slow leader from taking the node for
    /// dead.
    pub(crate) node_last_heard_at: Instant,
    pub(crate) boot_id: u128,
    /// Whether the data node keeps its data in RAM instead of on a device. Such a node holds only
    /// jobs' temporary files, which a normal flush skips. So flushing earlier frees no space on it.
    pub(crate) is_memory_node: bool,
    pub(crate) map_version: MapVersion,
    pub(crate) stats: Vec<CoreStats>,
    pub(crate) dirty_pgs: Vec<(CoreId, PgId)>,
    pub(crate) membership_requests: PgMembershipRequestLists,
    /// The data node's last S3 error, with the error's age in ms when the heartbeat was sent.
    pub(crate) last_s3_error_and_age_ms: Option<(String, u64)>,
    pub(crate) failing_buckets: Vec<BucketFailure>,
    pub(crate) upload_progress_count: u64,
    pub(crate) clock_ahead_ms: i64,
    pub(crate) bucket_reach: BucketReach,
    pub(crate) cached_pgs: Vec<CachedPg>,
}

/// The leader's record of a data node's lease.
#[derive(Clone, Debug)]
struct NodeLease {
    /// When the lease was last renewed. The lease has certainly expired at this time plus the lease
    /// duration plus a margin for clock drift.
    renewed_at: Instant,
    /// The state machine's count of applied commands, recorded when the leader found this lease
    /// expired. The data node has accepted no writes since. So files that a later command made
    /// dirty have no data on the node.
    command_sequence_at_lease_expiry: Option<u64>,
    /// Each other metadata shard's count of applied commands, recorded after this data node's lease
    /// expired. Files that a later command of that shard made dirty have no data on the node.
    expiry_command_sequence_by_shard: BTreeMap<u8, u64>,
    /// The number of [`DenyLeaseRenewalGuard`] guards for this node. While the number is above
    /// zero, the node gets no lease.
    renewal_denial_count: u32,
}

#[derive(Debug)]
struct LivenessTable {
    /// When this process last became the Raft leader.
    leadership_started_at: Instant,
    local_leadership_count: u64,
    heartbeats: HashMap<NodeId, LastHeartbeat>,
    /// The `cached_pgs` of `heartbeats`, by group. Shared, so that planning holds no lock.
    cache_reports: Arc<CacheReports>,
    leases: HashMap<NodeId, NodeLease>,
    /// Whether some data node is filling up with dirty data, as reported by the first metadata
    /// shard. Only that shard receives the nodes' heartbeats, so the other shards use this flag.
    has_space_pressure: bool,
    /// Whether some data node that keeps its data in RAM is half full. The other metadata shards
    /// get this flag from shard 0, which alone receives the nodes' heartbeats.
    is_memory_node_space_low: bool,
    /// Whether shard 0 has reported that writes might have to wait for a node.
    may_writes_wait: bool,
}

/// The leader's in-memory record of the heartbeats and leases of all data nodes.
#[derive(Debug)]
pub(crate) struct DataNodeLiveness(Mutex<LivenessTable>);

impl Default for DataNodeLiveness {
    fn default() -> Self {
        Self(Mutex::new(LivenessTable {
            leadership_started_at: Instant::now(),
            local_leadership_count: 0,
            heartbeats: HashMap::new(),
            cache_reports: Arc::default(),
            leases: HashMap::new(),
            has_space_pressure: false,
            is_memory_node_space_low: false,
            may_writes_wait: false,
        }))
    }
}

impl LivenessTable {
    /// Records or forgets a node's last heartbeat, and returns the previous one.
    fn replace_heartbeat(
        &mut self,
        node: NodeId,
        new: Option<LastHeartbeat>,
    ) -> Option<LastHeartbeat> {
        let old = self.heartbeats.remove(&node);
        let old_pgs = old.as_ref().map(|h| h.cached_pgs.as_slice());
        let new_pgs = new.as_ref().map_or(&[][..], |h| &h.cached_pgs);
        if old_pgs != Some(new_pgs) {
            Arc::make_mut(&mut self.cache_reports).replace(node, old_pgs, new_pgs);
        }
        self.heartbeats.extend(new.map(|heartbeat| (node, heartbeat)));
        old
    }
    fn lease(&mut self, node: NodeId) -> &mut NodeLease {
        let from = self.leadership_started_at;
        let lease = || NodeLease {
            renewed_at: from,
            command_sequence_at_lease_expiry: None,
            expiry_command_sequence_by_shard: BTreeMap::new(),
            renewal_denial_count: 0,
        };
        self.leases.entry(node).or_insert_with(lease)
    }
    fn renew_node_lease(&mut self, node: NodeId) {
        let lease = self.lease(node);
        (lease.renewed_at, lease.command_sequence_at_lease_expiry) = (Instant::now(), None);
        lease.expiry_command_sequence_by_shard.clear();
    }
    fn time_since_lease_renewal(&self, node: NodeId) -> Duration {
        self.leases.get(&node).map_or(self.leadership_started_at, |l| l.renewed_at).elapsed()
    }
}

/// A guard that keeps a data node from getting a new lease for as long as the guard exists.
#[derive(Debug)]
pub(crate) struct DenyLeaseRenewalGuard<'a> {
    liveness: &'a DataNodeLiveness,
    node: NodeId,
    leadership_count_at_creation: u64,
}

impl DenyLeaseRenewalGuard<'_> {
    /// Whether this guard still keeps its data node from getting a lease. The guard loses its
    /// effect when this process begins a new Raft leadership.
    pub(crate) fn is_still_denying_renewal(&self) -> bool {
        self.liveness.table().local_leadership_count == self.leadership_count_at_creation
    }
    /// Denies the data node a lease for as long as this process remains the Raft leader.
    ///
    /// Used when a Raft command that removes the node from a placement group has an unknown
    /// outcome. The command may still be applied, so the node must not serve that group again.
    pub(crate) fn keep_until_leadership_ends(self) {
        std::mem::forget(self);
    }
}

impl Drop for DenyLeaseRenewalGuard<'_> {
    fn drop(&mut self) {
        let mut table = self.liveness.table();
        if table.local_leadership_count == self.leadership_count_at_creation {
            let lease = table.lease(self.node);
            lease.renewal_denial_count = lease.renewal_denial_count.saturating_sub(1);
        }
    }
}

impl DataNodeLiveness {
    fn table(&self) -> MutexGuard<'_, LivenessTable> {
        self.0.lock()
    }

    /// Forgets all heartbeats and leases of data nodes. Called when a new leadership begins.
    pub(crate) fn clear(&self) {
        let mut table = self.table();
        table.leadership_started_at = Instant::now();
        table.local_leadership_count += 1;
        table.heartbeats.clear();
        Arc::make_mut(&mut table.cache_reports).kib_by_pg.clear();
        table.leases.clear();
    }

    /// Renews a data node's lease when its heartbeat arrives. Returns `false` if a
    /// [`DenyLeaseRenewalGuard`] currently denies the node a lease.
    ///
    /// Call this before reading the cluster map for the reply. Otherwise the leader could replace
    /// the node in between, and the node would get a lease with the outdated map.
    pub(crate) fn try_renew_lease(&self, node: NodeId) -> bool {
        let mut table = self.table();
        if table.lease(node).renewal_denial_count > 0 {
            return false;
        }
        table.renew_node_lease(node);
        true
    }

    /// How long this leader has led.
    pub(crate) fn leadership_age(&self) -> Duration {
        self.table().leadership_started_at.elapsed()
    }

    /// Records that a data node's heartbeat has arrived. Called before the heartbeat is processed,
    /// so that a leader which is slow to answer doesn't take a healthy node for dead (R101).
    pub(crate) fn record_heartbeat_arrival(&self, node: NodeId, boot_id: u128) {
        if let Some(heartbeat) =
            self.table().heartbeats.get_mut(&node).filter(|h| h.boot_id == boot_id)
        {
            heartbeat.node_last_heard_at = Instant::now();
        }
    }

    /// Records a heartbeat. Returns the node's previous heartbeat.
    pub(crate) fn record_heartbeat(
        &self,
        node: NodeId,
        heartbeat: LastHeartbeat,
    ) -> Option<LastHeartbeat> {
        self.table().replace_heartbeat(node, Some(heartbeat))
    }

    /// The clean data that the nodes have reported.
    pub(super) fn cache_reports(&self) -> Arc<CacheReports> {
        Arc::clone(&self.table().cache_reports)
    }

    /// For the groups that `node` leads, returns the other cores that a cache miss should ask
    /// (R286). Only nodes with a heartbeat within `limit` count.
    pub(crate) fn peer_read_sources(
        &self,
        map: &ClusterMap,
        node: NodeId,
        limit: Duration,
    ) -> Vec<(PgId, Vec<CoreRef>)> {
        let table = self.table();
        let is_alive = |other: NodeId| {
            table.heartbeats.get(&other).is_some_and(|h| h.node_last_heard_at.elapsed() <= limit)
        };
        let of_group = |(pg, entry): (PgId, &PgEntry)| {
            let primary = entry.primary().filter(|primary| primary.node == node)?;
            let cores = table.cache_reports.warmest_cores(pg, |c| c != primary && is_alive(c.node));
            (!cores.is_empty()).then_some((pg, cores))
        };
        map.pgs_of_node(node).filter_map(of_group).collect()
    }

    /// The membership changes that the nodes requested with their last heartbeats.
    pub(crate) fn membership_requests(&self) -> Vec<(NodeId, PgMembershipRequestLists)> {
        let table = self.table();
        let some = table
            .heartbeats
            .iter()
            .filter(|(_, h)| h.membership_requests != PgMembershipRequestLists::default());
        some.map(|(node, h)| (*node, h.membership_requests.clone())).collect()
    }

    /// Returns the primaries that aren't backfilling any replica, according to their data node's
    /// last heartbeat. Maps each primary to the cluster map version that the heartbeat reported.
    pub(crate) fn map_version_by_in_sync_core(&self) -> BTreeMap<CoreRef, MapVersion> {
        let mut fully_replicated = BTreeMap::new();
        for (node, h) in &self.table().heartbeats {
            for (core, _) in h.stats.iter().enumerate().filter(|(_, s)| s.members_syncing == 0) {
                fully_replicated
                    .insert(CoreRef { node: *node, core: CoreId(core as u16) }, h.map_version);
            }
        }
        fully_replicated
    }

    /// Records that a data node's process has registered. Forgets the last heartbeat if it came
    /// from the node's previous process. Also renews the node's lease in advance, because the
    /// node's first heartbeat will follow soon, unless a [`DenyLeaseRenewalGuard`] denies the node
    /// a lease.
    pub(crate) fn record_node_registration(&self, node: NodeId, boot_id: u128) {
        let mut table = self.table();
        if table.heartbeats.get(&node).is_some_and(|h| h.boot_id != boot_id) {
            table.replace_heartbeat(node, None);
        }
        if table.lease(node).renewal_denial_count == 0 {
            table.renew_node_lease(node);
        }
    }

    /// Returns how long ago a data node's lease expired, or `None` if the node may still have a
    /// lease. `lease_with_margin` is the lease duration plus the margin for clock drift.
    ///
    /// The second value is the state machine's command sequence number at the expiry, if
    /// [`DataNodeLiveness::record_expiry_command_sequence`] has recorded one.
    pub(crate) fn time_since_lease_expiry(
        &self,
        node: NodeId,
        lease_with_margin: Duration,
    ) -> Option<(Duration, Option<u64>)> {
        let table = self.table();
        let since = table.time_since_lease_renewal(node).checked_sub(lease_with_margin)?;
        Some((since, table.leases.get(&node).and_then(|l| l.command_sequence_at_lease_expiry)))
    }

    /// Records `command_sequence`, the state machine's count of applied commands. The caller must
    /// have read the count after the data node's lease expired. Files that a later command makes
    /// dirty can't have data on the node.
    ///
    /// Keeps the count from the first call after the expiry, and returns that count. Returns `None`
    /// if the node has a lease again.
    pub(crate) fn record_expiry_command_sequence(
        &self,
        node: NodeId,
        lease_with_margin: Duration,
        command_sequence: u64,
    ) -> Option<u64> {
        let mut table = self.table();
        if table.time_since_lease_renewal(node) < lease_with_margin {
            return None;
        }
        Some(*table.lease(node).command_sequence_at_lease_expiry.get_or_insert(command_sequence))
    }

    /// Returns the count of applied commands that metadata shard `shard` reported after the data
    /// node's lease expired. Returns `None` if
    /// [`DataNodeLiveness::record_shard_expiry_command_sequence`] hasn't recorded that count yet.
    pub(crate) fn shard_expiry_command_sequence(&self, node: NodeId, shard: u8) -> Option<u64> {
        self.table().leases.get(&node)?.expiry_command_sequence_by_shard.get(&shard).copied()
    }

    /// Records `command_sequence`, another metadata shard's count of applied commands. The shard
    /// must have reported the count after the data node's lease expired. Files that a later command
    /// makes dirty can't have data on the node.
    ///
    /// Keeps the count from the first call after the expiry, and returns that count. Returns `None`
    /// if the node has a lease again.
    pub(crate) fn record_shard_expiry_command_sequence(
        &self,
        node: NodeId,
        lease_with_margin: Duration,
        shard: u8,
        command_sequence: u64,
    ) -> Option<u64> {
        let mut table = self.table();
        if table.time_since_lease_renewal(node) < lease_with_margin {
            return None;
        }
        Some(
            *table
                .lease(node)
                .expiry_command_sequence_by_shard
                .entry(shard)
                .or_insert(command_sequence),
        )
    }

    /// Records whether data nodes are filling up, as the first metadata shard reports it. Only that
    /// shard gets the nodes' heartbeats.
    pub(crate) fn record_first_shard_space_report(
        &self,
        has_space_pressure: bool,
        is_memory_node_space_low: bool,
        may_writes_wait: bool,
    ) {
        let mut table = self.table();
        (table.has_space_pressure, table.is_memory_node_space_low) =
            (has_space_pressure, is_memory_node_space_low);
        table.may_writes_wait = may_writes_wait;
    }

    /// Whether the first metadata shard has reported that writes might have to wait for a node.
    pub(crate) fn are_writes_reported_to_wait(&self) -> bool {
        self.table().may_writes_wait
    }

    /// Whether the first metadata shard has reported that a data node which keeps its data in RAM
    /// is half full.
    pub(crate) fn is_memory_node_space_reported_low(&self) -> bool {
        self.table().is_memory_node_space_low
    }

    /// Keeps a data node whose lease has expired from getting a new lease, until the returned guard
    /// is dropped.
    ///
    /// `lease_with_margin` is the lease duration plus the margin for clock drift. If the last
    /// renewal is more recent than that, the lease may still be valid. Then this returns `None`,
    /// and denies nothing.
    pub(crate) fn deny_lease_renewal(
        &self,
        node: NodeId,
        lease_with_margin: Duration,
    ) -> Option<DenyLeaseRenewalGuard<'_>> {
        let mut table = self.table();
        if table.time_since_lease_renewal(node) < lease_with_margin {
            return None;
        }
        table.lease(node).renewal_denial_count += 1;
        Some(DenyLeaseRenewalGuard {
            liveness: self,
            node,
            leadership_count_at_creation: table.local_leadership_count,
        })
    }

    /// Whether a node sent a heartbeat within `limit`.
    pub(crate) fn has_heartbeat_within(&self, node: NodeId, limit: Duration) -> bool {
        self.table().heartbeats.get(&node).is_some_and(|h| h.node_last_heard_at.elapsed() <= limit)
    }

    /// Whether a data node's last heartbeat reports no dirty data, and no blocks kept for an
    /// unfinished flush. The report counts only if the node knew at least version `map` of the
    /// cluster map.
    pub(crate) fn is_node_fully_flushed(&self, node: NodeId, map: MapVersion) -> bool {
        self.table().heartbeats.get(&node).is_some_and(|h| {
            h.map_version >= map
                && h.dirty_pgs.is_empty()
                && h.stats.iter().all(|c| c.dirty_bytes == 0 && c.pins == 0)
        })
    }

    /// Returns each pair of a core and a placement group in which the core reports dirty data,
    /// although it is no member of that group. Such data is left from before the group was given to
    /// other cores, which may be on the same node.
    pub(crate) fn pgs_with_stale_data(&self, map: &ClusterMap) -> Vec<(CoreRef, PgId)> {
        let table = self.table();
        let current = table.heartbeats.iter().filter(|(_, h)| h.map_version >= map.version);
        let dirty = current.flat_map(|(node, h)| {
            h.dirty_pgs.iter().map(move |&(core, pg)| (CoreRef { node: *node, core }, pg))
        });
        dirty
            .filter(|(core, pg)| {
                let entry = map.pgs.get(usize::from(pg.0));
                entry.is_some_and(|e| e.in_sync_and_syncing_members().all(|m| m != *core))
            })
            .collect()
    }

    /// The nodes whose last heartbeat is too old to say how full they are.
    pub(crate) fn silent_nodes(&self) -> Vec<NodeId> {
        let table = self.table();
        let all = table.heartbeats.iter();
        let silent = all.filter(|(_, h)| h.processed_at.elapsed() > SPACE_PRESSURE_REPORT_AGE_MAX);
        silent.map(|(node, _)| *node).collect()
    }

    /// Whether any data node has so much dirty data that files must be flushed earlier than usual.
    pub(crate) fn has_space_pressure(&self) -> bool {
        let is_reported = self.table().has_space_pressure;
        is_reported || self.has_device_filled_to(EARLY_FLUSH_SPACE_PRESSURE_PERMILLE)
    }

    /// Whether there is space pressure, but young files can wait. Only the first metadata shard
    /// knows that.
    pub(crate) fn is_space_pressure_mild(&self) -> bool {
        self.has_device_filled_to(EARLY_FLUSH_SPACE_PRESSURE_PERMILLE)
            && !self.has_device_filled_to(URGENT_FLUSH_SPACE_PRESSURE_PERMILLE)
    }

    /// Whether dirty data fills at least `permille` thousandths of a core that isn't in RAM.
    pub(crate) fn has_device_filled_to(&self, permille: u16) -> bool {
        let table = self.table();
        let lately = table
            .heartbeats
            .values()
            .filter(|h| h.processed_at.elapsed() <= SPACE_PRESSURE_REPORT_AGE_MAX);
        let mut stats = lately.filter(|h| !h.is_memory_node).flat_map(|h| &h.stats);
        stats.any(|c| c.pressure_permille >= permille)
    }

    /// Returns the cores whose dirty data fills at least `permille` thousandths of their capacity.
    /// Only recent heartbeats that arrived after `since` count.
    pub(crate) fn cores_with_space_pressure_at_least(
        &self,
        permille: u16,
        since: Option<Instant>,
    ) -> Vec<(CoreRef, CoreStats)> {
        let mut full = Vec::new();
        for (node, h) in &self.table().heartbeats {
            if h.processed_at.elapsed() <= SPACE_PRESSURE_REPORT_AGE_MAX
                && Some(h.processed_at) > since
            {
                let cores = (0..).map(|i| CoreRef { node: *node, core: CoreId(i) });
                full.extend(cores.zip(h.stats.iter().copied()));
            }
        }
        full.retain(|(_, stats)| stats.pressure_permille >= permille);
        full
    }

    /// Forgets the last heartbeat of a node that has stopped, or has left the cluster map.
    /// Otherwise the bytes that the node has reported would count until the next election.
    pub(crate) fn forget_heartbeat(&self, node: NodeId) {
        self.table().replace_heartbeat(node, None);
    }

    /// Removes the dirty data from the last heartbeat of a node whose lease has expired. The node
    /// must have no placement group, so that S3 or other nodes have all of that data. The node's
    /// `dirty_pgs` stay, because the node itself hasn't dropped the data.
    pub(crate) fn clear_reported_dirty_data(&self, node: NodeId, lease_with_margin: Duration) {
        let mut table = self.table();
        if table.time_since_lease_renewal(node) < lease_with_margin {
            return;
        }
        for core in table.heartbeats.get_mut(&node).into_iter().flat_map(|h| &mut h.stats) {
            (core.dirty_bytes, core.pins, core.pressure_permille) = (0, 0, 0);
        }
    }

    /// Returns the sum of the dirty bytes that all data nodes reported in their last heartbeats.
    pub(crate) fn total_dirty_bytes_on_nodes(&self) -> u64 {
        self.table().heartbeats.values().flat_map(|h| &h.stats).map(|c| c.dirty_bytes).sum()
    }

    /// The buckets to which a node's last request has failed, and did so recently. The latest
    /// failure is the first.
    pub(crate) fn recent_bucket_failures(&self) -> Vec<(NodeId, BucketFailure)> {
        let mut all = Vec::new();
        for (node, heard) in &self.table().heartbeats {
            let since_heard_ms = heard.processed_at.elapsed().as_millis() as u64;
            for failure in &heard.failing_buckets {
                let age_ms = failure.age_ms.saturating_add(since_heard_ms);
                if age_ms < S3_FAILURE_WARNING_TTL_MS {
                    all.push((*node, BucketFailure { age_ms, ..failure.clone() }));
                }
            }
        }
        all.sort_by_key(|(node, failure)| (failure.age_ms, *node));
        all
    }

    /// Whether each node with a heartbeat within `limit` reaches the first bucket.
    pub(crate) fn bucket_reach_by_node(&self, limit: Duration) -> BTreeMap<NodeId, BucketReach> {
        let table = self.table();
        let alive =
            table.heartbeats.iter().filter(|(_, h)| h.node_last_heard_at.elapsed() <= limit);
        alive.map(|(node, heartbeat)| (*node, heartbeat.bucket_reach)).collect()
    }

    /// A node's state, for `ebb status`.
    pub(crate) fn status(&self, node: NodeId, name: String) -> NodeStatus {
        match self.table().heartbeats.get(&node) {
            Some(h) => {
                let age = h.processed_at.elapsed().as_millis() as u64;
                NodeStatus {
                    node,
                    name,
                    heartbeat_age_ms: Some(h.node_last_heard_at.elapsed().as_millis() as u64),
                    clock_ahead_ms: h.clock_ahead_ms,
                    acked_map: h.map_version.0,
                    cores: h.stats.clone(),
                    s3_error: h.last_s3_error_and_age_ms.clone().map(|(what, ms)| (what, ms + age)),
                }
            }
            None => NodeStatus {
                node,
                name,
                heartbeat_age_ms: None,
                clock_ahead_ms: 0,
                acked_map: 0,
                cores: Vec::new(),
                s3_error: None,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(3);

    #[test]
    fn a_node_is_cut_off_only_after_lease_and_drift_since_the_last_lease_or_the_leaders_start() {
        let lease_with_margin = Duration::from_millis(60);
        let l = DataNodeLiveness::default();
        l.clear();
        assert!(
            l.time_since_lease_expiry(NODE, lease_with_margin).is_none()
                && l.deny_lease_renewal(NODE, lease_with_margin).is_none(),
            "a new leader"
        );
        std::thread::sleep(lease_with_margin);
        assert!(l.time_since_lease_expiry(NODE, lease_with_margin).is_some());
        assert!(l.try_renew_lease(NODE));
        assert!(
            l.time_since_lease_expiry(NODE, lease_with_margin).is_none()
                && l.deny_lease_renewal(NODE, lease_with_margin).is_none(),
            "a lease"
        );
        std::thread::sleep(lease_with_margin);
        assert!(l.time_since_lease_expiry(NODE, lease_with_margin).is_some());
        l.clear();
        assert!(
            l.time_since_lease_expiry(NODE, lease_with_margin).is_none(),
            "the next leader knows nothing"
        );
    }

    #[test]
    fn no_lease_is_given_while_a_replacement_is_under_way() {
        let l = DataNodeLiveness::default();
        let lease_with_margin = Duration::ZERO;
        assert_eq!(l.record_expiry_command_sequence(NODE, lease_with_margin, 7), Some(7));
        assert_eq!(
            l.record_expiry_command_sequence(NODE, lease_with_margin, 9),
            Some(7),
            "the first one stays"
        );
        let (a, b) = (
            l.deny_lease_renewal(NODE, lease_with_margin).expect("cut off"),
            l.deny_lease_renewal(NODE, lease_with_margin).expect("twice"),
        );
        drop(a);
        l.record_node_registration(NODE, 1);
        assert!(!l.try_renew_lease(NODE) && b.is_still_denying_renewal());
        drop(b);
        assert!(l.try_renew_lease(NODE));
        assert_eq!(
            l.time_since_lease_expiry(NODE, lease_with_margin).and_then(|c| c.1),
            None,
            "what was read then is old"
        );
        l.deny_lease_renewal(NODE, lease_with_margin)
            .expect("cut off")
            .keep_until_leadership_ends();
        assert!(!l.try_renew_lease(NODE), "its outcome is not known");
        let late = l.deny_lease_renewal(NODE, lease_with_margin).expect("cut off");
        l.clear();
        assert!(
            l.try_renew_lease(NODE) && !late.is_still_denying_renewal(),
            "the next leader's map says"
        );
        drop(late);
        assert!(l.try_renew_lease(NODE));
    }
}
