//! The commands that change the cluster map, which lists the data nodes and the members of each
//! placement group.
//!
//! A command that sets a placement group's members carries the group's epoch as the leader saw it.
//! If the group has another epoch by now, the decision is outdated, and the command is refused
//! (I5). Unless it is abandoned (`abandon.rs`), a node is removed only when it is in no placement
//! group, so that no dirty data leaves with it (I8).

use crate::StateReader;
use crate::nodes::map_records::MapVersionChange;
use crate::nodes::zones::check_zone_name;
use crate::state::counters::StateCounter;
use crate::state::tables::*;
use ebb_dataplane_protocol::codec::SinceEarly2;
use ebb_dataplane_protocol::{
    ClusterMap, CoreRef, MapVersion, NodeId, NodeInfo, NodeState, PgEpoch, PgId, Program,
    ProtocolChange,
};
use ebb_metaplane_protocol::{FsError, FsResult, NodeCall};

/// The counter `ShuttingDown` holds a state: 0 if the cluster is running, 1 during a shutdown, and
/// this value once `ebb down` has made the shutdown final. The leader undoes a shutdown that is not
/// final if `ebb down` goes silent (R102).
pub(crate) const SHUTDOWN_STATE_FINAL: u64 = 2;

/// The process that has last registered as a data node.
#[derive(Clone, Debug, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct NodeProcessRecord {
    /// The random id of the process. A process of the node with another boot id must stop.
    pub boot_id: u128,
    /// The name that the deployment platform gave the node.
    pub name: String,
    /// The program that the process runs.
    pub program: Program,
    /// The zone in the process's configuration, or empty.
    #[rkyv(with = SinceEarly2)]
    pub configured_zone: String,
}

pub(super) fn node_process_key(node: NodeId) -> Vec<u8> {
    key(NODE_PROCESS_TABLE, &[&be_bytes(u64::from(node.0))])
}

impl StateReader<'_> {
    /// Returns the process that has last registered as this data node.
    pub fn node_process(&self, node: NodeId) -> FsResult<Option<NodeProcessRecord>> {
        self.get_record(&node_process_key(node), "process")
    }

    /// Returns the boot id of [`Self::node_process`].
    pub fn node_boot_id(&self, node: NodeId) -> FsResult<Option<u128>> {
        Ok(self.node_process(node)?.map(|process| process.boot_id))
    }
}

pub(crate) fn invalid_request_error<T>(why: impl Into<String>) -> FsResult<T> {
    Err(FsError::Invalid(why.into()))
}

/// Checks that `core`, one thread of a data node, exists in the cluster map and may be a member of
/// the placement group. A memory node keeps its data in RAM, and loses it in a reboot. So it may
/// hold only the groups that are reserved for the temporary files of latency-sensitive jobs (R92).
pub(crate) fn check_core_can_host_pg(map: &ClusterMap, core: CoreRef, pg: PgId) -> FsResult<()> {
    match map.address(core) {
        Some(_) if map.is_memory_node(core.node) && !map.is_pg_for_memory_nodes(pg) => {
            invalid_request_error(format!(
                "node {} is a memory node: it can't hold group {pg}",
                core.node
            ))
        }
        Some(_) => Ok(()),
        None => invalid_request_error(format!("no core {} on node {}", core.core, core.node)),
    }
}

impl ClusterMapEditor<'_> {
    pub(crate) fn register_node(&mut self, call: &NodeCall) -> FsResult<NodeId> {
        let NodeCall::Register {
            store,
            stored_node_id,
            name,
            host,
            ports,
            capacity_bytes,
            boot,
            program,
            zone,
            machine_id,
        } = call
        else {
            return invalid_request_error("not a registration");
        };
        program
            .check_fits_cluster(self.reader().cluster_version())
            .map_err(FsError::NotSupported)?;
        check_zone_name(zone)?;
        if let Some(was_sole_replica) = self.reader().was_abandoned_store_sole_replica(*store) {
            if !was_sole_replica {
                return Err(FsError::Stale);
            }
            return Err(FsError::NotPermitted(
                "this node was abandoned (`ebb node abandon`) and what it held was given up: wipe its \
                 directory, then it joins as a new one"
                    .into(),
            ));
        }
        let mut map = self.reader().cluster_map()?;
        let found = map.nodes.iter().find(|n| n.store == *store).map(|n| n.id);
        if let Some(former) = stored_node_id.filter(|id| Some(*id) != found) {
            // The registering node has a node id saved on its device, but the cluster map doesn't
            // list that device under that id. A device can't be given a second node id, so refuse
            // the registration (R100).
            return Err(FsError::NotPermitted(format!(
                "node {former} was removed, or belongs to metadata that was lost: wipe its directory, \
                 then it joins as a new one"
            )));
        }
        // Version 1 accepts a node that has lost cores, and then its groups have no address.
        if self.reader().has_change(ProtocolChange::NodeWithLostCoreIsRefused)
            && let Some(id) = found
            && let Some(lost) = (map.pgs.iter().flat_map(|pg| pg.in_sync_and_syncing_members()))
                .find(|member| member.node == id && usize::from(member.core.0) >= ports.len())
        {
            return Err(FsError::Invalid(format!(
                "node {id} has placement groups on core {}, but now has only {} cores: start it \
                 with all its cores, and drain it first",
                lost.core,
                ports.len()
            )));
        }
        let id = match found {
            Some(id) => id,
            None => {
                self.reader().check_not_shutting_down()?;
                let id = NodeId(self.kv.increment_counter(StateCounter::NextNode)? as u32);
                map.nodes.push(NodeInfo {
                    id,
                    store: *store,
                    state: NodeState::Joining,
                    host: String::new(),
                    ports: Vec::new(),
                    capacity_bytes: 0,
                    zone: String::new(),
                    machine_id: 0,
                });
                id
            }
        };
        // An assigned zone stays, unless the node's configuration has or had one (R257).
        let had_zone =
            self.reader().node_process(id)?.is_some_and(|p| !p.configured_zone.is_empty());
        if let Some(n) = map.nodes.iter_mut().find(|n| n.id == id) {
            let registered = NodeInfo {
                host: host.clone(),
                ports: ports.clone(),
                capacity_bytes: *capacity_bytes,
                zone: if zone.is_empty() && !had_zone { n.zone.clone() } else { zone.clone() },
                machine_id: *machine_id,
                ..*n
            };
            if *n != registered {
                *n = registered;
                map.version = MapVersion(map.version.0 + 1);
                self.put_map(&map)?;
            }
        }
        if self.reader().node_boot_id(id)?.is_some_and(|known| known != *boot) {
            self.handle_node_restart(id)?;
            // The node has restarted. If it is `Leaving`, make it `Draining`, so that it can be
            // activated again when needed. Normally a node can't return from `Leaving`, but that
            // state was meant for the previous process (R136).
            // Without groups it joins again, so that it isn't removed if it is one too many (R285).
            if self.reader().has_change(ProtocolChange::RestartedNodeRejoins)
                && map.may_node_return(id)
            {
                self.change_node_state(id, NodeState::Joining)?;
            } else if map.node(id).is_some_and(|n| n.state == NodeState::Leaving) {
                self.change_node_state(id, NodeState::Draining)?;
            }
        }
        let record = NodeProcessRecord {
            boot_id: *boot,
            name: name.clone(),
            program: program.clone(),
            configured_zone: zone.clone(),
        };
        self.kv.put_record(&node_process_key(id), &record);
        Ok(id)
    }

    pub(crate) fn set_node_state(&mut self, node: NodeId, state: NodeState) -> FsResult<()> {
        // A node in the state `Leaving` is about to stop, and can only become `Gone`. Ignore a
        // request for any other state, such as `Active`: the controller may have sent it before
        // learning that the node is leaving (R136).
        let leaves = self
            .reader()
            .map_without_pgs()?
            .node(node)
            .is_some_and(|n| n.state == NodeState::Leaving);
        if leaves && state != NodeState::Gone {
            return Ok(());
        }
        self.change_node_state(node, state)
    }

    fn change_node_state(&mut self, node: NodeId, state: NodeState) -> FsResult<()> {
        let mut map = self.reader().cluster_map()?;
        if state == NodeState::Gone && map.pgs_of_node(node).next().is_some() {
            return invalid_request_error(format!("node {node} still holds placement groups"));
        }
        let Some(at) = map.nodes.iter().position(|n| n.id == node) else {
            // A removed node is no longer in the cluster map, so a repeated command to remove it
            // succeeds without effect.
            let is_done = matches!(state, NodeState::Gone | NodeState::Leaving);
            return if is_done { Ok(()) } else { invalid_request_error("no such node") };
        };
        if state == NodeState::Gone {
            map.nodes.remove(at);
            self.kv.delete(&node_process_key(node));
        } else if map.nodes[at].state == state {
            return Ok(());
        } else {
            map.nodes[at].state = state;
        }
        map.version = MapVersion(map.version.0 + 1);
        self.put_map(&map)
    }

    pub(crate) fn set_cluster_shutting_down(&mut self, down: bool) -> FsResult<()> {
        let state =
            if down { self.reader().counter(StateCounter::ShuttingDown)?.max(1) } else { 0 };
        self.kv.set_counter(StateCounter::ShuttingDown, state);
        Ok(())
    }

    pub(crate) fn finalize_cluster_shutdown(&mut self) -> FsResult<()> {
        if self.reader().counter(StateCounter::ShuttingDown)? == 0 {
            return invalid_request_error(
                "the shutdown was undone meanwhile: run `ebb down` again",
            );
        }
        self.kv.set_counter(StateCounter::ShuttingDown, SHUTDOWN_STATE_FINAL);
        Ok(())
    }

    pub(crate) fn set_desired_node_count(&mut self, nodes: u32) {
        self.kv.set_counter(StateCounter::DesiredNodes, u64::from(nodes));
        if nodes > 0 {
            self.kv.set_counter(StateCounter::WakeNodes, u64::from(nodes));
        }
    }

    /// Sets the desired number of data nodes that automatic sizing has chosen. Fails if automatic
    /// sizing is off.
    pub(crate) fn set_autoscaled_node_count(&mut self, nodes: u32) -> FsResult<()> {
        if self.reader().counter(StateCounter::Sizing)? == 0 {
            return invalid_request_error("automatic sizing is off");
        }
        self.set_desired_node_count(nodes);
        Ok(())
    }

    pub(crate) fn mark_pg_migrating(&mut self, pg: PgId) -> FsResult<()> {
        // Setting `moving` doesn't raise the cluster map's version. So data nodes and clients see
        // the flag only when another change gives them a new version of the map.
        self.edit_pg(pg, MapVersionChange::Keep, |entry, _| {
            entry.moving = true;
            Ok(())
        })
    }

    pub(crate) fn set_pg_members(
        &mut self,
        pg: PgId,
        from: PgEpoch,
        members: &[CoreRef],
    ) -> FsResult<()> {
        self.set_pg_members_in_new_epoch(pg, from, members, false)
    }

    /// Sets the members of a placement group, and starts a new epoch. Fails unless the group is
    /// still at epoch `from`.
    ///
    /// `are_dedup_entries_lost` says that the new members didn't receive the group's records of
    /// applied writes, so they can't recognise a retry. The cluster map then tells clients not to
    /// retry writes from older epochs (R27).
    pub(crate) fn set_pg_members_in_new_epoch(
        &mut self,
        pg: PgId,
        from: PgEpoch,
        members: &[CoreRef],
        are_dedup_entries_lost: bool,
    ) -> FsResult<()> {
        let map = self.reader().map_without_pgs()?;
        for m in members {
            check_core_can_host_pg(&map, *m, pg)?;
        }
        self.update_pg_in_new_epoch(pg, from, |entry, version| {
            entry.members = members.to_vec();
            entry.syncing.clear();
            entry.since_map_version = version;
            if are_dedup_entries_lost {
                entry.windows_since = PgEpoch(from.0 + 1);
            }
            Ok(())
        })?;
        if !members.is_empty() {
            self.delete_pg_dedup_entries(pg);
        }
        Ok(())
    }
}
