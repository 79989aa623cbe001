//! The commands that change the members of a placement group (PROTOCOL R43–R45, R47, R48): which
//! cores have a replica, which of them are in sync, and which is the primary.
//!
//! Each change starts a new epoch. A command for one group carries the epoch that the leader saw
//! when it decided, and is refused if the group has changed since (I5). The state machine doesn't
//! know which nodes are alive or whose lease has ended; the leader checks that before it proposes a
//! command.
//!
//! A *primary term* (`since_map_version`) can span several epochs. Here a new term begins only when
//! the group gets another primary, when the process of a primary with backups restarts, or when the
//! primary requests it (R96).
//!
//! With these commands, a primary leaves its group only through the promotion of an in-sync backup.
//! So they never drop the last in-sync member (I8).

use crate::StateReader;
use crate::nodes::map::{check_core_can_host_pg, invalid_request_error};
use crate::nodes::map_records::MapVersionChange;
use crate::state::counters::StateCounter;
use crate::state::tables::ClusterMapEditor;
use ebb_dataplane_protocol::{ClusterMap, CoreRef, MapVersion, NodeId, PgEntry, PgEpoch, PgId};
use ebb_metaplane_protocol::FsResult;

/// Starts a new epoch of a placement group. That also cancels any move of the group to another
/// node.
fn begin_next_epoch(entry: &mut PgEntry) {
    entry.epoch = PgEpoch(entry.epoch.0 + 1);
    entry.moving = false;
}

/// Removes a data node's cores from a placement group's members, and starts a new epoch. Does
/// nothing if the group would be left without an in-sync member.
pub(super) fn remove_node_members(entry: &mut PgEntry, node: NodeId, version: MapVersion) {
    let stays = |m: &CoreRef| m.node != node;
    if entry.in_sync_and_syncing_members().all(|m| stays(&m)) || !entry.members.iter().any(stays) {
        return;
    }
    if entry.primary().is_some_and(|p| p.node == node) {
        entry.since_map_version = version;
    }
    entry.members.retain(stays);
    entry.syncing.retain(stays);
    begin_next_epoch(entry);
}

impl StateReader<'_> {
    /// Returns the desired number of members of each placement group, and the number of in-sync
    /// members that a write needs.
    pub fn replica_and_min_in_sync_counts(&self) -> FsResult<(u8, u8)> {
        let get = |c| FsResult::Ok(self.counter(c)?.clamp(1, u64::from(u8::MAX)) as u8);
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
        // Set `min_in_sync` only for the default placement groups, which come first in the map. The
        // other groups serve directories with their own replication policy, and keep their own
        // `min_in_sync`.
        let own = usize::from(map.pg_count().default_pool_size());
        if map.pgs.iter().take(own).any(|e| e.min_in_sync.max(1) != min_in_sync) {
            map.pgs.iter_mut().take(own).for_each(|e| e.min_in_sync = min_in_sync);
            map.version = MapVersion(map.version.0 + 1);
            self.put_map(&map)?;
        }
        Ok(())
    }

    /// Applies `change` to one placement group, in a new epoch and a new version of the cluster
    /// map. Fails unless the group is still at epoch `from`.
    pub(super) fn update_pg_in_new_epoch(
        &mut self,
        pg: PgId,
        from: PgEpoch,
        change: impl FnOnce(&mut PgEntry, MapVersion) -> FsResult<()>,
    ) -> FsResult<()> {
        self.edit_pg(pg, MapVersionChange::Raise, |entry, version| {
            // The leader decided on this command when the placement group was at epoch `from`. If
            // the epoch differs now, the group's members may have changed, so refuse the outdated
            // command (R43).
            if entry.epoch != from {
                return invalid_request_error(format!(
                    "group {pg} is at epoch {}, not {from}",
                    entry.epoch
                ));
            }
            let old_primary = entry.primary();
            change(entry, version)?;
            debug_assert!(
                entry.primary() == old_primary || entry.since_map_version == version,
                "R26: a new primary would accept its predecessor's grants"
            );
            begin_next_epoch(entry);
            Ok(())
        })
    }

    /// Cancels the move of a placement group to another node, by starting a new epoch with the same
    /// members.
    pub(crate) fn cancel_pg_migration(&mut self, pg: PgId, from: PgEpoch) -> FsResult<()> {
        self.update_pg_in_new_epoch(pg, from, |_, _| Ok(()))
    }

    pub(crate) fn add_member(&mut self, pg: PgId, from: PgEpoch, member: CoreRef) -> FsResult<()> {
        check_core_can_host_pg(&self.reader().map_without_pgs()?, member, pg)?;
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
            debug_assert!(!(fewer && entry.members.is_empty()), "R43: the last member is dropped");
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

    /// Handles the restart of a data node as if its primaries had been replaced. This affects each
    /// placement group that has backups and whose primary is on that node. The group starts a new
    /// epoch and a new primary term.
    ///
    /// That voids what the node's previous process had begun. The new process doesn't know which
    /// backups had to acknowledge the old process's writes, nor which membership changes the old
    /// process had requested (R45).
    pub(crate) fn handle_node_restart(&mut self, node: NodeId) -> FsResult<()> {
        let map = self.reader().cluster_map()?;
        let leads = |e: &PgEntry| e.has_backups() && e.primary().is_some_and(|p| p.node == node);
        if map.pgs.iter().any(leads) {
            self.begin_primary_term_in_matching_pgs(map, leads)?;
        }
        Ok(())
    }

    /// Starts a new primary term in each placement group whose primary is `core`, one thread of a
    /// data node. This invalidates all permissions (access grants) that clients got earlier for
    /// these groups.
    ///
    /// The core requests this to free index space. It keeps a record per file in order to refuse
    /// outdated grants, and can forget these records afterwards (R96).
    ///
    /// Raises the cluster map's version even if the core is the primary of no group, because the
    /// core waits for a new map before it forgets anything.
    pub(crate) fn restart_primary_terms_of_core(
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
        self.begin_primary_term_in_matching_pgs(map, |e| e.primary() == Some(core))
    }

    fn begin_primary_term_in_matching_pgs(
        &mut self,
        mut map: ClusterMap,
        is_selected: impl Fn(&PgEntry) -> bool,
    ) -> FsResult<()> {
        map.version = MapVersion(map.version.0 + 1);
        for entry in map.pgs.iter_mut().filter(|e| is_selected(e)) {
            entry.since_map_version = map.version;
            begin_next_epoch(entry);
        }
        self.put_map(&map)
    }
}
