//! Members of placement groups (PROTOCOL R43–R45, R47, R48): which cores have a copy, which of them
//! are in-sync, and which one is the primary.
//!
//! Each change starts a new epoch, and names the epoch that it was decided in: a decision about
//! other members is refused (I5). A new *primary term* (`since_map_version`) begins only with
//! another primary, with a restart of the primary's process, or at the primary's request (R96). The
//! primary leaves only by a take-over, so the last in-sync member is never dropped (I8). The leader
//! knows which nodes are alive and whose lease has ended.

use crate::StateReader;
use crate::nodes::map::{check_core_can_host_pg, invalid_request_error};
use crate::state::counters::StateCounter;
use crate::state::tables::ClusterMapEditor;
use ebb_dataplane_protocol::{ClusterMap, CoreRef, MapVersion, NodeId, PgEntry, PgEpoch, PgId};
use ebb_metaplane_protocol::FsResult;

/// Changes to a placement group's entry in the cluster map.
pub(crate) trait PgMembershipExt {
    /// Removes a data node's cores from the placement group, provided that it has an in-sync member
    /// on another node.
    fn remove_node_members(&mut self, node: NodeId, version: MapVersion);
}

/// Starts a new epoch of a placement group. That also cancels any move of the group to another
/// node.
fn begin_next_epoch(entry: &mut PgEntry) {
    entry.epoch = PgEpoch(entry.epoch.0 + 1);
    entry.moving = false;
}

impl PgMembershipExt for PgEntry {
    fn remove_node_members(&mut self, node: NodeId, version: MapVersion) {
        let stays = |m: &CoreRef| m.node != node;
        if self.in_sync_and_syncing_members().all(|m| stays(&m)) || !self.members.iter().any(stays)
        {
            return;
        }
        if self.primary().is_some_and(|p| p.node == node) {
            self.since_map_version = version;
        }
        self.members.retain(stays);
        self.syncing.retain(stays);
        begin_next_epoch(self);
    }
}

impl StateReader<'_> {
    /// Returns the desired number of members of each placement group, and the number of in-sync
    /// members that a write needs.
    pub fn replica_and_min_in_sync_counts(&self) -> FsResult<(u8, u8)> {
        let get = |c| Ok(self.counter(c)?.clamp(1, u64::from(u8::MAX)) as u8);
        Ok((get(StateCounter::Replicas)?, get(StateCounter::MinInSync)?))
    }
}

impl ClusterMapEditor<'_> {
    pub(crate) fn set_replication(&mut self, replicas: u8, min_in_sync: u8) -> FsResult<()> {
        if replicas == 0 || min_in_sync == 0 || min_in_sync > replicas {
            return invalid_request_error(format!(
                "{min_in_sync} of {replicas} members can't be in-sync"
            ));
        }
        self.kv.set_counter(StateCounter::Replicas, u64::from(replicas));
        self.kv.set_counter(StateCounter::MinInSync, u64::from(min_in_sync));
        let mut map = self.reader().cluster_map()?;
        // Change only the default pool: the placement groups of other pools have their own
        // `min_in_sync`.
        let own = usize::from(map.pg_count().per_pool());
        if map.pgs.iter().take(own).any(|e| e.min_in_sync.max(1) != min_in_sync) {
            map.pgs.iter_mut().take(own).for_each(|e| e.min_in_sync = min_in_sync);
            map.version = MapVersion(map.version.0 + 1);
            self.put_map(&map);
        }
        Ok(())
    }

    /// Applies `change` to one placement group, in a new epoch and a new version of the cluster
    /// map. Fails unless the group is still at epoch `from`.
    fn update_pg_in_new_epoch(
        &mut self,
        pg: PgId,
        from: PgEpoch,
        change: impl FnOnce(&mut PgEntry, MapVersion) -> FsResult<()>,
    ) -> FsResult<()> {
        let mut map = self.reader().cluster_map()?;
        let version = MapVersion(map.version.0 + 1);
        let Some(entry) = map.pgs.get_mut(usize::from(pg.0)) else {
            return invalid_request_error("no such group");
        };
        // Refuse a command from an older epoch: it was decided for other members (R43).
        if entry.epoch != from {
            return invalid_request_error(format!(
                "group {pg} is at epoch {}, not {from}",
                entry.epoch
            ));
        }
        change(entry, version)?;
        begin_next_epoch(entry);
        map.version = version;
        self.put_map(&map);
        Ok(())
    }

    /// Cancels the move of a placement group to another node, by starting a new epoch with the same
    /// members.
    pub(crate) fn cancel_pg_migration(&mut self, pg: PgId, from: PgEpoch) -> FsResult<()> {
        self.update_pg_in_new_epoch(pg, from, |_, _| Ok(()))
    }

    pub(crate) fn add_member(&mut self, pg: PgId, from: PgEpoch, member: CoreRef) -> FsResult<()> {
        check_core_can_host_pg(&self.reader().cluster_map()?, member, pg)?;
        self.update_pg_in_new_epoch(pg, from, |entry, _| {
            if entry.members.is_empty() {
                return invalid_request_error(format!("group {pg} has no member"));
            }
            // Two copies on one node would be lost together.
            if entry.in_sync_and_syncing_members().any(|m| m.node == member.node) {
                return invalid_request_error(format!(
                    "node {} has a member of group {pg}",
                    member.node
                ));
            }
            entry.syncing.push(member);
            Ok(())
        })
    }

    pub(crate) fn mark_member_in_sync(
        &mut self,
        pg: PgId,
        from: PgEpoch,
        member: CoreRef,
    ) -> FsResult<()> {
        self.update_pg_in_new_epoch(pg, from, |entry, _| {
            let Some(at) = entry.syncing.iter().position(|m| *m == member) else {
                return invalid_request_error(format!("{member:?} is not syncing in group {pg}"));
            };
            entry.syncing.remove(at);
            entry.members.push(member);
            Ok(())
        })
    }

    pub(crate) fn drop_member(
        &mut self,
        pg: PgId,
        from: PgEpoch,
        member: CoreRef,
        planned: bool,
    ) -> FsResult<()> {
        self.update_pg_in_new_epoch(pg, from, |entry, _| {
            if entry.primary() == Some(member) {
                return invalid_request_error(format!("{member:?} is the primary of group {pg}"));
            }
            if entry.in_sync_and_syncing_members().all(|m| m != member) {
                return invalid_request_error(format!("{member:?} is no member of group {pg}"));
            }
            let left = entry.members.iter().filter(|m| **m != member).count();
            let fewer = left < entry.members.len();
            if planned && fewer && left < usize::from(entry.min_in_sync.max(1)) {
                return invalid_request_error(format!(
                    "group {pg} needs its {} in-sync members",
                    left + 1
                ));
            }
            entry.members.retain(|m| *m != member);
            entry.syncing.retain(|m| *m != member);
            Ok(())
        })
    }

    pub(crate) fn promote_backup_to_primary(
        &mut self,
        pg: PgId,
        from: PgEpoch,
        to: CoreRef,
        keep_old: bool,
    ) -> FsResult<()> {
        self.update_pg_in_new_epoch(pg, from, |entry, version| {
            let (Some(old), Some(at)) =
                (entry.primary(), entry.members.iter().skip(1).position(|m| *m == to))
            else {
                return invalid_request_error(format!(
                    "{to:?} is not an in-sync backup of group {pg}"
                ));
            };
            entry.members.remove(at + 1);
            entry.members.remove(0);
            entry.members.insert(0, to);
            if keep_old {
                entry.members.insert(1, old);
            }
            entry.since_map_version = version;
            Ok(())
        })
    }

    /// Begins a new primary term in each replicated placement group whose primary is on a restarted
    /// node. The new process doesn't know which backups the old one waited for, nor which
    /// membership changes it had requested (R45).
    pub(crate) fn handle_node_restart(&mut self, node: NodeId) -> FsResult<()> {
        let map = self.reader().cluster_map()?;
        let leads = |e: &PgEntry| e.has_backups() && e.primary().is_some_and(|p| p.node == node);
        if map.pgs.iter().any(leads) {
            self.begin_primary_terms_where(map, leads);
        }
        Ok(())
    }

    /// Begins a new primary term in each placement group whose primary is `core`. Raises the
    /// cluster map's version even if there is no such group, because the core needs a new map
    /// before it may forget its minimum generations (R96).
    pub(crate) fn begin_primary_terms_on_core(
        &mut self,
        core: CoreRef,
        from: MapVersion,
    ) -> FsResult<()> {
        let map = self.reader().cluster_map()?;
        if map.version != from {
            return invalid_request_error(format!(
                "the map is at version {}, not {from}",
                map.version
            ));
        }
        self.begin_primary_terms_where(map, |e| e.primary() == Some(core));
        Ok(())
    }

    fn begin_primary_terms_where(
        &mut self,
        mut map: ClusterMap,
        is_selected: impl Fn(&PgEntry) -> bool,
    ) {
        map.version = MapVersion(map.version.0 + 1);
        for entry in map.pgs.iter_mut().filter(|e| is_selected(e)) {
            entry.since_map_version = map.version;
            begin_next_epoch(entry);
        }
        self.put_map(&map);
    }
}
