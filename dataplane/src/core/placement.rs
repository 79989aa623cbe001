//! Which placement groups this core may serve, and until when (PROTOCOL §6, I5).
//!
//! A request passes only at the placement group's primary, with an equal epoch, inside a live
//! lease, and if its grant is not older than the group's last change of primary. The core also
//! remembers the groups that it released, so that with an old cluster map it does not serve a group
//! that it gave away.

use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{
    ChunkIndex, ClusterMap, CoreRef, InodeId, MapVersion, NodeState, PgEntry, PgEpoch, PgId,
    Status, StripeIndex,
};
use std::sync::Arc;

/// How long a client should wait before it retries when this core's cluster map is too old, in ms.
/// The next constants give that time for other refusals.
pub(crate) const OLD_MAP_RETRY_AFTER_MS: u32 = 20;
const NO_LEASE_RETRY_AFTER_MS: u32 = 100;
const FROZEN_RETRY_AFTER_MS: u32 = 50;
const DEGRADED_RETRY_AFTER_MS: u32 = 200;

/// Why a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) status: Status,
    pub(crate) retry_after_ms: u32,
    /// Whether the refusal suggests that a newer cluster map exists, which this core should then
    /// fetch.
    pub(crate) needs_map_refresh: bool,
}

impl Refusal {
    pub(crate) const fn of(status: Status) -> Self {
        Self { status, retry_after_ms: 0, needs_map_refresh: false }
    }
    pub(crate) const fn after(status: Status, retry_after_ms: u32) -> Self {
        Self { status, retry_after_ms, needs_map_refresh: false }
    }
}

/// The placement group, its epoch and the cluster map version by which a client routed a read or
/// write to this core.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlacementClaim {
    pub(crate) inode: InodeId,
    pub(crate) chunk: ChunkIndex,
    pub(crate) pg: PgId,
    pub(crate) epoch: PgEpoch,
    pub(crate) map_version: MapVersion,
}

#[derive(Default)]
pub(crate) struct Placement {
    me: CoreRefOrNone,
    map: Option<Arc<ClusterMap>>,
    lease_until_ms: u64,
    release_epochs: HashMap<PgId, PgEpoch>,
}

type CoreRefOrNone = Option<CoreRef>;

impl Placement {
    /// Updates the cluster map and the expiry of the node's lease. An older map or an earlier
    /// expiry is ignored.
    pub(crate) fn update(&mut self, me: CoreRef, map: Arc<ClusterMap>, lease_until_ms: u64) {
        self.me = Some(me);
        self.lease_until_ms = self.lease_until_ms.max(lease_until_ms);
        if self.map.as_ref().is_none_or(|known| known.version < map.version) {
            // Forget that a placement group was given away once the new cluster map has a later
            // epoch of the group: the map then says so itself.
            self.release_epochs.retain(|pg, epoch| {
                map.pgs.get(usize::from(pg.0)).is_none_or(|entry| entry.epoch <= *epoch)
            });
            self.map = Some(map);
        }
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

    pub(crate) fn me(&self) -> Option<CoreRef> {
        self.me
    }

    pub(crate) fn is_me(&self, core: CoreRef) -> bool {
        self.me == Some(core)
    }

    pub(crate) fn version(&self) -> MapVersion {
        self.map.as_ref().map_or(MapVersion(0), |m| m.version)
    }

    /// The chunk's placement group, if there is a cluster map.
    pub(crate) fn pg_of(&self, inode: InodeId, chunk: ChunkIndex) -> Option<PgId> {
        Some(self.map.as_ref()?.pg_of(inode, chunk)?.0)
    }

    /// Iterates over the ids of all placement groups in the cluster map.
    pub(crate) fn groups(&self) -> impl Iterator<Item = PgId> + use<> {
        let count = self.map.as_ref().map_or(0, |m| m.pgs.len());
        (0..u16::try_from(count).unwrap_or(u16::MAX)).map(PgId)
    }

    /// The placement group's cluster map entry, if this core is its primary.
    pub(crate) fn entry_if_primary(&self, pg: PgId) -> Option<&PgEntry> {
        self.epoch_if_primary(pg)?;
        self.map.as_ref()?.pgs.get(usize::from(pg.0))
    }

    /// Whether a placement group that this core leads would still have enough in-sync members after
    /// one member is removed. `in_sync` says whether that member is in sync (R56, R48).
    pub(crate) fn can_spare_member(&self, pg: PgId, in_sync: bool) -> bool {
        let enough = |e: &PgEntry| {
            let left = e.members.len() - usize::from(in_sync);
            left >= usize::from(e.min_in_sync.max(1))
        };
        self.entry_if_primary(pg).is_some_and(enough)
    }

    /// Whether this core has begun a primary term of any placement group since the cluster map
    /// `before`.
    pub(crate) fn began_term_since(&self, before: Option<&ClusterMap>) -> bool {
        let Some(map) = &self.map else { return false };
        map.pgs.iter().enumerate().any(|(n, entry)| {
            let known = before.and_then(|b| b.pgs.get(n));
            let same = known.is_some_and(|k| {
                k.primary() == entry.primary() && k.since_map_version == entry.since_map_version
            });
            entry.primary().is_some_and(|p| self.is_me(p)) && !same
        })
    }

    /// Whether this core became primary of every placement group that it leads after cluster map
    /// `version`.
    pub(crate) fn all_terms_began_after(&self, version: MapVersion) -> bool {
        self.groups()
            .filter_map(|pg| self.entry_if_primary(pg))
            .all(|e| e.since_map_version > version)
    }

    /// Whether any placement group, on any core, began a new primary term after this cluster map
    /// version.
    pub(crate) fn any_term_began_after(&self, version: MapVersion) -> bool {
        let groups = self.map.iter().flat_map(|m| &m.pgs);
        groups.into_iter().any(|pg| pg.since_map_version > version)
    }

    /// The placement group's epoch in the cluster map.
    pub(crate) fn epoch(&self, pg: PgId) -> Option<PgEpoch> {
        Some(self.map.as_ref()?.pgs.get(usize::from(pg.0))?.epoch)
    }

    /// If this core is a member of the placement group but not its primary, returns the group's
    /// epoch, its primary, and the cluster map version at which that primary took over.
    pub(crate) fn backup_role(&self, pg: PgId) -> Option<(PgEpoch, CoreRef, MapVersion)> {
        let entry = self.map.as_ref()?.pgs.get(usize::from(pg.0))?;
        let (me, leader) = (self.me?, entry.primary()?);
        let member = entry.members[1..].contains(&me) || entry.syncing.contains(&me);
        member.then_some((entry.epoch, leader, entry.since_map_version))
    }

    /// Returns the placement groups that this core leads and that hold bytes of the file below
    /// offset `limit`.
    pub(crate) fn led_groups_of_file(&self, inode: InodeId, limit: u64) -> Vec<PgId> {
        let Some(map) = &self.map else { return Vec::new() };
        let own = |pg: &PgId| self.epoch_if_primary(*pg).is_some();
        let stripes = StripeIndex::count_for_bytes(limit);
        let many = map.pgs.len() * 4;
        // A file with this many stripes is in nearly every placement group, so skip the
        // computation. Returning too many groups is harmless.
        if stripes as usize > many {
            return self.groups().filter(own).collect();
        }
        let groups =
            (0..stripes).map(|stripe| PgId::of(inode, StripeIndex(stripe), map.pg_count()));
        let mut held: Vec<PgId> = groups.filter(own).collect();
        held.sort_unstable();
        held.dedup();
        held
    }

    pub(crate) fn is_lease_valid(&self, now_ms: u64) -> bool {
        now_ms < self.lease_until_ms
    }

    pub(crate) fn shorten_lease(&mut self, ms: u64) {
        self.lease_until_ms = self.lease_until_ms.saturating_sub(ms);
    }

    /// Records that a placement group belongs to other cores from `epoch` on, so that this core
    /// stops serving it even under an older cluster map.
    pub(crate) fn record_release(&mut self, pg: PgId, epoch: PgEpoch) {
        let e = self.release_epochs.entry(pg).or_insert(epoch);
        *e = (*e).max(epoch);
    }

    /// The placement group's epoch, if this core is its primary in the cluster map.
    pub(crate) fn epoch_if_primary(&self, pg: PgId) -> Option<PgEpoch> {
        let entry = self.map.as_ref()?.pgs.get(usize::from(pg.0))?;
        (entry.primary().is_some() && entry.primary() == self.me).then_some(entry.epoch)
    }

    /// Whether this core is a member of the placement group, in any role, in this epoch or a later
    /// one.
    pub(crate) fn is_member_since(&self, pg: PgId, epoch: PgEpoch) -> bool {
        let entry = self.map.as_ref().and_then(|map| map.pgs.get(usize::from(pg.0)));
        let mut members = entry.into_iter().flat_map(|e| e.members.iter().chain(&e.syncing));
        entry.is_some_and(|e| e.epoch >= epoch) && members.any(|m| Some(*m) == self.me)
    }

    /// Checks that this core may serve a request now: it is the placement group's primary in the
    /// claimed epoch, and has a valid lease. Returns the cluster map version since which this core
    /// is the primary.
    pub(crate) fn admit(
        &self,
        claim: &PlacementClaim,
        write: bool,
        now_ms: u64,
    ) -> Result<MapVersion, Refusal> {
        let Some(map) = self.map.as_ref().filter(|m| m.version >= claim.map_version) else {
            let busy = Refusal::after(Status::Busy, OLD_MAP_RETRY_AFTER_MS);
            return Err(Refusal { needs_map_refresh: true, ..busy });
        };
        let Some((pg, entry)) = map.pg_of(claim.inode, claim.chunk) else {
            return Err(Refusal::of(Status::StaleEpoch));
        };
        let released = self.release_epochs.get(&pg).is_some_and(|epoch| entry.epoch < *epoch);
        let own = entry.primary().is_some() && entry.primary() == self.me;
        if pg != claim.pg || entry.epoch != claim.epoch || !own || released {
            return Err(Refusal { needs_map_refresh: released, ..Refusal::of(Status::StaleEpoch) });
        }
        if !self.is_lease_valid(now_ms) {
            return Err(Refusal::after(Status::NoLease, NO_LEASE_RETRY_AFTER_MS));
        }
        if write && entry.members.len() < usize::from(entry.min_in_sync) {
            return Err(Refusal::after(Status::Busy, DEGRADED_RETRY_AFTER_MS));
        }
        if write && entry.moving {
            return Err(Refusal::after(Status::Frozen, FROZEN_RETRY_AFTER_MS));
        }
        Ok(entry.since_map_version)
    }

    /// Checks again, just before a reply is sent, that this core still is the primary and has a
    /// valid lease (I5).
    pub(crate) fn recheck_claim(&self, claim: &PlacementClaim, now_ms: u64) -> Result<(), Refusal> {
        self.admit(claim, false, now_ms).map(|_| ())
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
    fn claim(epoch: u64, version: u64) -> PlacementClaim {
        PlacementClaim {
            inode: InodeId(5),
            chunk: ChunkIndex(0),
            pg: PgId(0),
            epoch: PgEpoch(epoch),
            map_version: MapVersion(version),
        }
    }
    fn status(p: &Placement, c: PlacementClaim, write: bool, now: u64) -> Status {
        p.admit(&c, write, now).map_or_else(|r| r.status, |_| Status::Ok)
    }

    #[test]
    fn only_the_primary_of_the_same_epoch_inside_its_lease_serves() {
        let mut p = Placement::default();
        assert_eq!(status(&p, claim(1, 1), false, 0), Status::Busy, "no map yet");
        p.update(ME, map(3, 1, ME, false), 1000);
        assert_eq!(status(&p, claim(1, 3), true, 999), Status::Ok);
        assert_eq!(status(&p, claim(1, 3), true, 1000), Status::NoLease);
        assert_eq!(status(&p, claim(1, 4), true, 0), Status::Busy, "a newer map exists");
        assert_eq!(status(&p, claim(2, 3), true, 0), Status::StaleEpoch);
        assert_eq!(
            status(&p, PlacementClaim { pg: PgId(1), ..claim(1, 3) }, true, 0),
            Status::StaleEpoch
        );
        p.update(ME, map(4, 1, ME, true), 1000);
        assert_eq!(status(&p, claim(1, 3), true, 0), Status::Frozen);
        assert_eq!(status(&p, claim(1, 3), false, 0), Status::Ok, "reads go on while moving");
        p.update(ME, map(5, 2, OTHER, false), 5000);
        assert_eq!(status(&p, claim(2, 5), false, 0), Status::StaleEpoch);
    }

    #[test]
    fn maps_and_leases_never_go_back() {
        let mut p = Placement::default();
        p.update(ME, map(5, 2, OTHER, false), 5000);
        p.update(ME, map(4, 1, ME, false), 100);
        assert_eq!(p.version(), MapVersion(5));
        assert!(p.is_lease_valid(4999));
        assert_eq!(status(&p, claim(1, 4), false, 0), Status::StaleEpoch);
    }

    #[test]
    fn a_released_group_is_not_served_under_a_late_map() {
        let mut p = Placement::default();
        p.update(ME, map(3, 1, ME, false), 1000);
        p.record_release(PgId(0), PgEpoch(2));
        assert_eq!(status(&p, claim(1, 3), false, 0), Status::StaleEpoch);
        p.update(ME, map(4, 2, ME, false), 1000);
        assert_eq!(status(&p, claim(2, 4), false, 0), Status::Ok, "it came back in that epoch");
    }

    #[test]
    fn a_group_with_fewer_in_sync_members_than_it_promises_takes_no_writes() {
        let mut p = Placement::default();
        let degraded = |version, others: &[CoreRef]| {
            let mut map = (*map(version, version, ME, false)).clone();
            map.pgs[0].min_in_sync = 2;
            map.pgs[0].members.extend(others);
            // A syncing member does not count.
            map.pgs[0].syncing.push(CoreRef { node: NodeId(3), core: CoreId(0) });
            Arc::new(map)
        };
        p.update(ME, degraded(1, &[]), 100);
        assert_eq!(p.admit(&claim(1, 1), true, 50).expect_err("refused").status, Status::Busy);
        assert!(p.admit(&claim(1, 1), false, 50).is_ok(), "reads go on");
        p.update(ME, degraded(2, &[OTHER]), 100);
        assert!(p.admit(&claim(2, 2), true, 50).is_ok());
    }
}
