//! The cluster map and the node's lease, as one core (serving thread) of a data node sees them.
//! They say which placement groups the core may serve, and until when (PROTOCOL R21–R27, I5).
//!
//! A client's request is served only if all of this holds:
//!
//! - This core is the placement group's primary, and the request names the group's current epoch.
//! - The node's lease has not expired.
//! - The client's signed access grant is not older than the group's last change of primary.
//!
//! The core also remembers which groups it has handed over to other cores. So it stops serving them
//! even while its cluster map is still the old one.

use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{
    ChunkIndex, ClusterMap, CoreRef, InodeId, MapVersion, NodeState, PgEntry, PgEpoch, PgId,
    ProtocolVersion, ReplyStatus, StripeIndex,
};
use std::sync::Arc;

/// How long a client should wait before it retries when this core's cluster map is too old, in ms.
/// The next constants give that time for other refusals.
pub(crate) const OLD_MAP_RETRY_AFTER_MS: u32 = 20;
const NODE_LEASE_EXPIRED_RETRY_AFTER_MS: u32 = 100;
pub(super) const PG_FROZEN_RETRY_AFTER_MS: u32 = 50;
const PG_DEGRADED_RETRY_AFTER_MS: u32 = 200;
/// For `Busy`, unless its cause has a delay of its own.
pub(super) const BUSY_RETRY_AFTER_MS: u32 = 20;
/// For `NoSpace`. Flushes must free space first.
const NO_SPACE_RETRY_AFTER_MS: u32 = 200;

/// Why a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestRefusal {
    pub(crate) status: ReplyStatus,
    pub(crate) retry_after_ms: u32,
    /// Whether the refusal suggests that a newer cluster map exists, which this core should then
    /// fetch.
    pub(crate) needs_map_refresh: bool,
    /// Whether a read is refused only because it waits behind fetches that make progress (R264).
    pub(crate) is_queued_for_fetch: bool,
}

impl RequestRefusal {
    /// The core lacks a resource for a moment.
    pub(crate) const BUSY: Self = Self::with_retry_after(ReplyStatus::Busy, BUSY_RETRY_AFTER_MS);
    /// A write finds no space, here or at a backup.
    pub(crate) const NO_SPACE: Self =
        Self::with_retry_after(ReplyStatus::NoSpace, NO_SPACE_RETRY_AFTER_MS);
    /// The request doesn't fit this core's cluster map, which may be the older one.
    pub(crate) const STALE_MAP: Self =
        Self { needs_map_refresh: true, ..Self::with_retry_after(ReplyStatus::StaleEpoch, 0) };
    pub(crate) const fn with_retry_after(status: ReplyStatus, retry_after_ms: u32) -> Self {
        Self { status, retry_after_ms, needs_map_refresh: false, is_queued_for_fetch: false }
    }
}

impl From<ReplyStatus> for RequestRefusal {
    fn from(status: ReplyStatus) -> Self {
        Self::with_retry_after(status, 0)
    }
}

/// Says why a client sent a read or write to this core: the chunk, the placement group and epoch
/// that the client found for the chunk, and the version of the client's cluster map. The core
/// checks these against its own map.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestRouting {
    pub(crate) inode: InodeId,
    pub(crate) chunk: ChunkIndex,
    pub(crate) pg: PgId,
    pub(crate) pg_epoch: PgEpoch,
    pub(crate) map_version: MapVersion,
}

#[derive(Default)]
pub(crate) struct ClusterMapView {
    local_core: Option<CoreRef>,
    map: Option<Arc<ClusterMap>>,
    node_lease_expires_at_ms: u64,
    migrated_away_epoch_by_pg: HashMap<PgId, PgEpoch>,
    pub(super) reported_cluster_version: ProtocolVersion,
}

impl ClusterMapView {
    /// Updates the cluster map and the expiry of the node's lease. An older map or an earlier
    /// expiry is ignored.
    pub(crate) fn update(&mut self, me: CoreRef, map: Arc<ClusterMap>, lease_until_ms: u64) {
        self.local_core = Some(me);
        self.node_lease_expires_at_ms = self.node_lease_expires_at_ms.max(lease_until_ms);
        if self.map.as_ref().is_none_or(|known| known.version < map.version) {
            // `migrated_away_epoch_by_pg` lists the placement groups that this core has handed
            // over. Remove an entry if the new cluster map has a later epoch of its group, because
            // the map itself then shows who serves the group.
            self.migrated_away_epoch_by_pg.retain(|pg, epoch| {
                map.pgs.get(usize::from(pg.0)).is_none_or(|entry| entry.epoch <= *epoch)
            });
            self.map = Some(map);
        }
    }

    /// The protocol version of messages to other nodes.
    pub(crate) fn cluster_version(&self) -> ProtocolVersion {
        self.reported_cluster_version.max(ProtocolVersion::OLDEST_PEER)
    }

    /// Returns the newest cluster map that this core has, if any.
    pub(crate) fn map(&self) -> Option<Arc<ClusterMap>> {
        self.map.clone()
    }

    /// Returns the number of nodes that are in the state `Active` in the cluster map.
    pub(crate) fn active_node_count(&self) -> u64 {
        let nodes = self.map.iter().flat_map(|m| &m.nodes);
        nodes.filter(|n| n.state == NodeState::Active).count() as u64
    }

    pub(crate) fn local_core(&self) -> Option<CoreRef> {
        self.local_core
    }

    pub(crate) fn is_local_core(&self, core: CoreRef) -> bool {
        self.local_core == Some(core)
    }

    pub(crate) fn map_version(&self) -> MapVersion {
        self.map.as_ref().map_or(MapVersion(0), |m| m.version)
    }

    /// The chunk's placement group, if there is a cluster map.
    pub(crate) fn pg_of(&self, inode: InodeId, chunk: ChunkIndex) -> Option<PgId> {
        Some(self.map.as_ref()?.pg_of(inode, chunk)?.0)
    }

    /// Iterates over the ids of all placement groups in the cluster map.
    pub(crate) fn pg_ids(&self) -> impl Iterator<Item = PgId> + use<> {
        let count = self.map.as_ref().map_or(0, |m| m.pgs.len());
        (0..u16::try_from(count).unwrap_or(u16::MAX)).map(PgId)
    }

    fn entry(&self, pg: PgId) -> Option<&PgEntry> {
        self.map.as_ref()?.pgs.get(usize::from(pg.0))
    }

    /// The placement group's cluster map entry, if this core is its primary.
    pub(crate) fn entry_if_primary(&self, pg: PgId) -> Option<&PgEntry> {
        self.entry(pg).filter(|entry| entry.primary().is_some_and(|core| self.is_local_core(core)))
    }

    /// Whether this core is the primary of the chunk's placement group.
    pub(crate) fn is_primary_of_chunk(&self, inode: InodeId, chunk: ChunkIndex) -> bool {
        self.pg_of(inode, chunk).is_some_and(|pg| self.entry_if_primary(pg).is_some())
    }

    /// Whether placement group `pg` would still have `min_in_sync` in-sync members after one member
    /// is removed. With fewer, the group refuses writes (R56, R48). `in_sync` says whether the
    /// removed member is in sync. Returns `false` unless this core is the group's primary.
    pub(crate) fn can_spare_pg_member(&self, pg: PgId, in_sync: bool) -> bool {
        let enough = |e: &PgEntry| {
            let left = e.members.len() - usize::from(in_sync);
            left >= usize::from(e.min_in_sync.max(1))
        };
        self.entry_if_primary(pg).is_some_and(enough)
    }

    /// Whether this data node core has begun a new term as primary of any placement group since
    /// `previous_map`. A term begins when the core replaces another primary, or when the metadata
    /// leader reappoints the core.
    pub(crate) fn has_become_primary_since(&self, previous_map: Option<&ClusterMap>) -> bool {
        let Some(map) = &self.map else { return false };
        map.pgs.iter().enumerate().any(|(n, entry)| {
            let known = previous_map.and_then(|b| b.pgs.get(n));
            let same = known.is_some_and(|k| {
                k.primary() == entry.primary() && k.since_map_version == entry.since_map_version
            });
            entry.primary().is_some_and(|p| self.is_local_core(p)) && !same
        })
    }

    /// Whether, in each placement group whose primary is this core, it was appointed by a cluster
    /// map newer than `version`. Also true if the core is primary of no group.
    pub(crate) fn did_all_local_terms_begin_after(&self, version: MapVersion) -> bool {
        self.pg_ids()
            .filter_map(|pg| self.entry_if_primary(pg))
            .all(|e| e.since_map_version > version)
    }

    /// Whether any placement group in the cluster got a new primary, or had its primary appointed
    /// anew, in a cluster map newer than `version`.
    pub(crate) fn did_any_primary_term_begin_after(&self, version: MapVersion) -> bool {
        let groups = self.map.iter().flat_map(|m| &m.pgs);
        groups.into_iter().any(|pg| pg.since_map_version > version)
    }

    /// The placement group's epoch in the cluster map.
    pub(crate) fn epoch(&self, pg: PgId) -> Option<PgEpoch> {
        Some(self.entry(pg)?.epoch)
    }

    /// If this core is a member of the placement group but not its primary, returns the group's
    /// epoch, its primary, and the cluster map version at which that primary took over.
    pub(crate) fn local_backup_membership(
        &self,
        pg: PgId,
    ) -> Option<(PgEpoch, CoreRef, MapVersion)> {
        let entry = self.entry(pg)?;
        let (me, primary) = (self.local_core?, entry.primary()?);
        let member = entry.members[1..].contains(&me) || entry.syncing.contains(&me);
        member.then_some((entry.epoch, primary, entry.since_map_version))
    }

    /// Returns the placement groups whose primary is this core, and that hold bytes of the file
    /// below `end_offset`. For a very large file, returns all groups whose primary is this core.
    pub(crate) fn primary_pgs_of_file(&self, inode: InodeId, end_offset: u64) -> Vec<PgId> {
        let Some(map) = &self.map else { return Vec::new() };
        let own = |pg: &PgId| self.epoch_if_primary(*pg).is_some();
        let stripes = StripeIndex::count_for_bytes(end_offset);
        let many = map.pgs.len() * 4;
        // A file with over four times as many stripes as there are placement groups has data in
        // nearly every group. So don't hash each stripe. Returning too many groups is harmless.
        if stripes as usize > many {
            return self.pg_ids().filter(own).collect();
        }
        let groups =
            (0..stripes).map(|stripe| PgId::of_stripe(inode, StripeIndex(stripe), map.pg_count()));
        let mut held: Vec<PgId> = groups.filter(own).collect();
        held.sort_unstable();
        held.dedup();
        held
    }

    pub(crate) fn is_node_lease_valid(&self, now_ms: u64) -> bool {
        now_ms < self.node_lease_expires_at_ms
    }

    pub(crate) fn shorten_node_lease_by(&mut self, ms: u64) {
        self.node_lease_expires_at_ms = self.node_lease_expires_at_ms.saturating_sub(ms);
    }

    /// Records that a placement group belongs to other cores from `epoch` on, so that this core
    /// stops serving it even under an older cluster map.
    pub(crate) fn record_pg_migrated_away(&mut self, pg: PgId, epoch: PgEpoch) {
        let e = self.migrated_away_epoch_by_pg.entry(pg).or_insert(epoch);
        *e = (*e).max(epoch);
    }

    /// The placement group's epoch, if this core is its primary in the cluster map.
    pub(crate) fn epoch_if_primary(&self, pg: PgId) -> Option<PgEpoch> {
        Some(self.entry_if_primary(pg)?.epoch)
    }

    /// Whether this core's cluster map lists the core as a member of the placement group: primary,
    /// backup or being backfilled.
    pub(crate) fn is_local_core_member(&self, pg: PgId) -> bool {
        let entry = self.entry(pg);
        entry.is_some_and(|e| e.in_sync_and_syncing_members().any(|m| self.is_local_core(m)))
    }

    /// Whether the core is a member of the placement group, and its epoch is at least `epoch`.
    pub(crate) fn is_local_core_member_since(&self, pg: PgId, epoch: PgEpoch) -> bool {
        self.is_local_core_member(pg) && self.epoch(pg) >= Some(epoch)
    }

    /// Checks that this data node thread may serve a request now. The thread must be the placement
    /// group's primary in the epoch that the request names, and the node's lease must be valid. For
    /// a write, the group must also have `min_in_sync` members in sync, and must not be migrating.
    /// Returns the version of the cluster map that made the thread primary.
    pub(crate) fn check_routing_and_node_lease(
        &self,
        routing: &RequestRouting,
        write: bool,
        now_ms: u64,
    ) -> Result<MapVersion, RequestRefusal> {
        let Some(map) = self.map.as_ref().filter(|m| m.version >= routing.map_version) else {
            let busy = RequestRefusal::with_retry_after(ReplyStatus::Busy, OLD_MAP_RETRY_AFTER_MS);
            return Err(RequestRefusal { needs_map_refresh: true, ..busy });
        };
        let Some((pg, entry)) = map.pg_of(routing.inode, routing.chunk) else {
            return Err(ReplyStatus::StaleEpoch.into());
        };
        let released =
            self.migrated_away_epoch_by_pg.get(&pg).is_some_and(|epoch| entry.epoch < *epoch);
        let own = entry.primary().is_some() && entry.primary() == self.local_core;
        if pg != routing.pg || entry.epoch != routing.pg_epoch || !own || released {
            return Err(RequestRefusal {
                needs_map_refresh: released,
                ..ReplyStatus::StaleEpoch.into()
            });
        }
        if !self.is_node_lease_valid(now_ms) {
            return Err(RequestRefusal::with_retry_after(
                ReplyStatus::NoLease,
                NODE_LEASE_EXPIRED_RETRY_AFTER_MS,
            ));
        }
        if write && entry.members.len() < usize::from(entry.min_in_sync) {
            return Err(RequestRefusal::with_retry_after(
                ReplyStatus::Busy,
                PG_DEGRADED_RETRY_AFTER_MS,
            ));
        }
        if write && entry.moving {
            return Err(RequestRefusal::with_retry_after(
                ReplyStatus::Frozen,
                PG_FROZEN_RETRY_AFTER_MS,
            ));
        }
        Ok(entry.since_map_version)
    }

    /// Checks again, just before a reply is sent, that this core still is the primary and has a
    /// valid lease. Otherwise another core may have taken over meanwhile, and the reply could be
    /// stale (I5).
    pub(crate) fn recheck_routing_and_node_lease(
        &self,
        routing: &RequestRouting,
        now_ms: u64,
    ) -> Result<(), RequestRefusal> {
        self.check_routing_and_node_lease(routing, false, now_ms).map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::{CoreId, NodeId};

    const ME: CoreRef = CoreRef { node: NodeId(1), core: CoreId(0) };
    const OTHER: CoreRef = CoreRef { node: NodeId(2), core: CoreId(0) };

    fn map(version: u64, epoch: u64, primary: CoreRef, moving: bool) -> Arc<ClusterMap> {
        let entry = PgEntry {
            epoch: PgEpoch(epoch),
            members: vec![primary],
            syncing: Vec::new(),
            since_map_version: MapVersion(version),
            moving,
            ..PgEntry::default()
        };
        Arc::new(ClusterMap {
            version: MapVersion(version),
            pgs: vec![entry],
            ..ClusterMap::default()
        })
    }
    fn claim(epoch: u64, version: u64) -> RequestRouting {
        RequestRouting {
            inode: InodeId(5),
            chunk: ChunkIndex(0),
            pg: PgId(0),
            pg_epoch: PgEpoch(epoch),
            map_version: MapVersion(version),
        }
    }
    fn status(p: &ClusterMapView, c: RequestRouting, write: bool, now: u64) -> ReplyStatus {
        p.check_routing_and_node_lease(&c, write, now)
            .map_or_else(|r| r.status, |_| ReplyStatus::Ok)
    }

    #[test]
    fn only_the_primary_of_the_same_epoch_inside_its_lease_serves() {
        let mut p = ClusterMapView::default();
        assert_eq!(status(&p, claim(1, 1), false, 0), ReplyStatus::Busy, "no map yet");
        p.update(ME, map(3, 1, ME, false), 1000);
        assert_eq!(status(&p, claim(1, 3), true, 999), ReplyStatus::Ok);
        assert_eq!(status(&p, claim(1, 3), true, 1000), ReplyStatus::NoLease);
        assert_eq!(status(&p, claim(1, 4), true, 0), ReplyStatus::Busy, "a newer map exists");
        assert_eq!(status(&p, claim(2, 3), true, 0), ReplyStatus::StaleEpoch);
        assert_eq!(
            status(&p, RequestRouting { pg: PgId(1), ..claim(1, 3) }, true, 0),
            ReplyStatus::StaleEpoch
        );
        p.update(ME, map(4, 1, ME, true), 1000);
        assert_eq!(status(&p, claim(1, 3), true, 0), ReplyStatus::Frozen);
        assert_eq!(status(&p, claim(1, 3), false, 0), ReplyStatus::Ok, "reads go on while moving");
        p.update(ME, map(5, 2, OTHER, false), 5000);
        assert_eq!(status(&p, claim(2, 5), false, 0), ReplyStatus::StaleEpoch);
    }

    #[test]
    fn maps_and_leases_never_go_back() {
        let mut p = ClusterMapView::default();
        p.update(ME, map(5, 2, OTHER, false), 5000);
        p.update(ME, map(4, 1, ME, false), 100);
        assert_eq!(p.map_version(), MapVersion(5));
        assert!(p.is_node_lease_valid(4999));
        assert_eq!(status(&p, claim(1, 4), false, 0), ReplyStatus::StaleEpoch);
    }

    #[test]
    fn a_released_group_is_not_served_under_a_late_map() {
        let mut p = ClusterMapView::default();
        p.update(ME, map(3, 1, ME, false), 1000);
        p.record_pg_migrated_away(PgId(0), PgEpoch(2));
        assert_eq!(status(&p, claim(1, 3), false, 0), ReplyStatus::StaleEpoch);
        p.update(ME, map(4, 2, ME, false), 1000);
        assert_eq!(
            status(&p, claim(2, 4), false, 0),
            ReplyStatus::Ok,
            "it came back in that epoch"
        );
    }

    #[test]
    fn a_group_with_fewer_in_sync_members_than_it_promises_takes_no_writes() {
        let mut p = ClusterMapView::default();
        let degraded = |version, others: &[CoreRef]| {
            let mut map = (*map(version, version, ME, false)).clone();
            map.pgs[0].min_in_sync = 2;
            map.pgs[0].members.extend(others);
            // A syncing member does not count.
            map.pgs[0].syncing.push(CoreRef { node: NodeId(3), core: CoreId(0) });
            Arc::new(map)
        };
        p.update(ME, degraded(1, &[]), 100);
        assert_eq!(
            p.check_routing_and_node_lease(&claim(1, 1), true, 50).expect_err("refused").status,
            ReplyStatus::Busy
        );
        assert!(p.check_routing_and_node_lease(&claim(1, 1), false, 50).is_ok(), "reads go on");
        p.update(ME, degraded(2, &[OTHER]), 100);
        assert!(p.check_routing_and_node_lease(&claim(2, 2), true, 50).is_ok());
    }
}
