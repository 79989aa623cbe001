//! The cluster map: data nodes and placement groups. Every change of a placement group names the
//! epoch in which it was decided, and is refused in another epoch (I5). A node is removed only when
//! it has no placement group (I8).

use crate::Reader;
use crate::state::counters::Counter;
use crate::state::tables::*;
use ebb_dataplane_protocol::{
    ClusterId, ClusterMap, CoreRef, Incarnation, MapVersion, NodeId, NodeInfo, NodeState, PgCount,
    PgEntry, PgEpoch, PgId, codec,
};
use ebb_metaplane_protocol::{FsError, FsResult, NodeCall};

/// The value of the counter `ShuttingDown` once `ebb down` has confirmed the shutdown. A leader no
/// longer cancels such a shutdown by itself (R102).
pub(crate) const SHUTDOWN_FINAL: u64 = 2;

/// The cluster map as it is stored; its encoding is part of the on-disk format. It omits the number
/// of placement groups per pool, which is stored in a counter.
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct MapRecord {
    version: MapVersion,
    cluster: ClusterId,
    incarnation: Incarnation,
    nodes: Vec<NodeInfo>,
    pgs: Vec<PgEntry>,
}

impl MapRecord {
    fn of(map: &ClusterMap) -> Self {
        let ClusterMap { version, cluster, incarnation, nodes, per_pool: _, pgs } = map.clone();
        Self { version, cluster, incarnation, nodes, pgs }
    }
    fn map(self, count: PgCount) -> ClusterMap {
        let Self { version, cluster, incarnation, nodes, pgs } = self;
        let per_pool = if count.is_pooled() { count.per_pool() } else { 0 };
        ClusterMap { version, cluster, incarnation, nodes, per_pool, pgs }
    }
}

impl Reader<'_> {
    /// The cluster map.
    pub fn map(&self) -> FsResult<ClusterMap> {
        match self.0.get(&[MAP_TABLE]) {
            None => Ok(ClusterMap::default()),
            Some(b) => {
                let record = codec::decode(&b).map_err(|_| corrupt("cluster map"))?;
                Ok(MapRecord::map(record, self.pg_count()?))
            }
        }
    }

    /// The version of [`Self::map`], without reading the whole map.
    pub fn map_version(&self) -> FsResult<MapVersion> {
        match self.counter(Counter::MapVersion)? {
            0 => Ok(self.map()?.version),
            version => Ok(MapVersion(version)),
        }
    }

    /// Returns the boot id of the data node's process that registered last. A process of that node
    /// with another boot id must stop.
    pub fn node_boot(&self, node: NodeId) -> FsResult<Option<u128>> {
        let Some(v) = self.0.get(&key(NODE_BOOT_TABLE, &[&be(u64::from(node.0))])) else {
            return Ok(None);
        };
        let bytes = v.first_chunk().ok_or_else(|| corrupt("boot id"))?;
        Ok(Some(u128::from_be_bytes(*bytes)))
    }

    /// Returns the name under which a data node's latest process has registered. The name is stored
    /// after the boot id.
    pub fn node_name(&self, node: NodeId) -> String {
        let record = self.0.get(&key(NODE_BOOT_TABLE, &[&be(u64::from(node.0))]));
        let name = record.as_ref().and_then(|v| v.get(size_of::<u128>()..));
        String::from_utf8_lossy(name.unwrap_or_default()).into_owned()
    }
}

pub(crate) fn refused<T>(why: impl Into<String>) -> FsResult<T> {
    Err(FsError::Invalid(why.into()))
}

/// Checks that a core exists in the cluster map, and may be a member of a placement group. A memory
/// node may only hold the groups of the memory pool (R92).
pub(crate) fn may_hold(map: &ClusterMap, core: CoreRef, pg: PgId) -> FsResult<()> {
    match map.address(core) {
        Some(_) if map.is_memory_node(core.node) && !map.is_memory_group(pg) => {
            refused(format!("node {} is a memory node: it can't hold group {pg}", core.node))
        }
        Some(_) => Ok(()),
        None => refused(format!("no core {} on node {}", core.core, core.node)),
    }
}

impl MapEditor<'_> {
    pub(crate) fn put_map(&mut self, map: &ClusterMap) {
        self.kv.put(&[MAP_TABLE], &codec::encode(&MapRecord::of(map)));
        self.kv.set_counter(Counter::MapVersion, map.version.0);
    }

    pub(crate) fn register_node(&mut self, call: &NodeCall) -> FsResult<NodeId> {
        let NodeCall::Register { store, stored_node_id, name, host, ports, capacity_bytes, boot } =
            call
        else {
            return refused("not a registration");
        };
        if let Some(had_groups) = self.read().abandoned_store_had_groups(*store) {
            if !had_groups {
                return Err(FsError::Stale);
            }
            return Err(FsError::NotPermitted(
                "this node was abandoned (`ebb node abandon`) and what it held was given up: wipe its \
                 directory, then it joins as a new one"
                    .into(),
            ));
        }
        let mut map = self.read().map()?;
        let found = map.nodes.iter().find(|n| n.store == *store).map(|n| n.id);
        if let Some(former) = stored_node_id.filter(|id| Some(*id) != found) {
            // The node's store carries an id that the cluster map doesn't have for it. The node
            // can't use a new id with the old store, so refuse it (R100).
            return Err(FsError::NotPermitted(format!(
                "node {former} was removed, or belongs to metadata that was lost: wipe its directory, \
                 then it joins as a new one"
            )));
        }
        let id = match found {
            Some(id) => id,
            None => {
                if self.read().counter(Counter::ShuttingDown)? != 0 {
                    return Err(FsError::ShuttingDown);
                }
                let id = NodeId(self.kv.next(Counter::NextNode)? as u32);
                map.nodes.push(NodeInfo {
                    id,
                    store: *store,
                    state: NodeState::Joining,
                    host: String::new(),
                    ports: Vec::new(),
                    capacity_bytes: 0,
                });
                id
            }
        };
        if let Some(n) = map.nodes.iter_mut().find(|n| n.id == id)
            && (n.host != *host || n.ports != *ports || n.capacity_bytes != *capacity_bytes)
        {
            n.host.clone_from(host);
            n.ports.clone_from(ports);
            n.capacity_bytes = *capacity_bytes;
            map.version = MapVersion(map.version.0 + 1);
            self.put_map(&map);
        }
        if self.read().node_boot(id)?.is_some_and(|known| known != *boot) {
            self.handle_node_restart(id)?;
            // `Leaving` applied to the node's previous process. Set the restarted node to
            // `Draining`, so that it can be activated again if needed (R136).
            if map.node(id).is_some_and(|n| n.state == NodeState::Leaving) {
                self.change_node_state(id, NodeState::Draining)?;
            }
        }
        let record = [&boot.to_be_bytes(), name.as_bytes()].concat();
        self.kv.put(&key(NODE_BOOT_TABLE, &[&be(u64::from(id.0))]), &record);
        Ok(id)
    }

    pub(crate) fn set_node_state(&mut self, node: NodeId, state: NodeState) -> FsResult<()> {
        // A leaving node can only become `Gone`. Ignore other states, which the controller may have
        // chosen before the node was told to leave (R136).
        let leaves = self.read().map()?.node(node).is_some_and(|n| n.state == NodeState::Leaving);
        if leaves && state != NodeState::Gone {
            return Ok(());
        }
        self.change_node_state(node, state)
    }

    fn change_node_state(&mut self, node: NodeId, state: NodeState) -> FsResult<()> {
        let mut map = self.read().map()?;
        if state == NodeState::Gone && map.groups_of(node).next().is_some() {
            return refused(format!("node {node} still holds placement groups"));
        }
        let Some(at) = map.nodes.iter().position(|n| n.id == node) else {
            // A removed node is no longer in the cluster map, so a repeated command to remove it
            // succeeds without effect.
            let is_done = matches!(state, NodeState::Gone | NodeState::Leaving);
            return if is_done { Ok(()) } else { refused("no such node") };
        };
        if state == NodeState::Gone {
            map.nodes.remove(at);
            self.kv.delete(&key(NODE_BOOT_TABLE, &[&be(u64::from(node.0))]));
        } else if map.nodes[at].state == state {
            return Ok(());
        } else {
            map.nodes[at].state = state;
        }
        map.version = MapVersion(map.version.0 + 1);
        self.put_map(&map);
        Ok(())
    }

    pub(crate) fn set_shutdown(&mut self, down: bool) -> FsResult<()> {
        let state = if down { self.read().counter(Counter::ShuttingDown)?.max(1) } else { 0 };
        self.kv.set_counter(Counter::ShuttingDown, state);
        Ok(())
    }

    pub(crate) fn confirm_shutdown(&mut self) -> FsResult<()> {
        if self.read().counter(Counter::ShuttingDown)? == 0 {
            return refused("the shutdown was undone meanwhile: run `ebb down` again");
        }
        self.kv.set_counter(Counter::ShuttingDown, SHUTDOWN_FINAL);
        Ok(())
    }

    pub(crate) fn set_desired(&mut self, nodes: u32) {
        self.kv.set_counter(Counter::DesiredNodes, u64::from(nodes));
        if nodes > 0 {
            self.kv.set_counter(Counter::WakeNodes, u64::from(nodes));
        }
    }

    /// Sets the desired number of data nodes that automatic sizing has chosen. Fails if automatic
    /// sizing is off.
    pub(crate) fn resize(&mut self, nodes: u32) -> FsResult<()> {
        if self.read().counter(Counter::Sizing)? == 0 {
            return refused("automatic sizing is off");
        }
        self.set_desired(nodes);
        Ok(())
    }

    pub(crate) fn mark_pg_moving(&mut self, pg: PgId) -> FsResult<()> {
        let mut map = self.read().map()?;
        let Some(entry) = map.pgs.get_mut(usize::from(pg.0)) else {
            return refused("no such group");
        };
        // The map's version isn't raised: nodes and clients see the flag with the next version,
        // whenever that comes.
        entry.moving = true;
        self.put_map(&map);
        Ok(())
    }

    pub(crate) fn set_pg(&mut self, pg: PgId, from: PgEpoch, members: &[CoreRef]) -> FsResult<()> {
        self.change_members(pg, from, members, false)
    }

    /// Sets the members of a placement group, and starts a new epoch. `unknown_windows`: the new
    /// members lack the record of applied writes that detects retries (R27).
    pub(crate) fn change_members(
        &mut self,
        pg: PgId,
        from: PgEpoch,
        members: &[CoreRef],
        unknown_windows: bool,
    ) -> FsResult<()> {
        let mut map = self.read().map()?;
        for m in members {
            may_hold(&map, *m, pg)?;
        }
        let version = MapVersion(map.version.0 + 1);
        let Some(entry) = map.pgs.get_mut(usize::from(pg.0)) else {
            return refused("no such group");
        };
        if entry.epoch != from {
            return refused(format!("group {pg} is at epoch {}, not {from}", entry.epoch));
        }
        entry.epoch = PgEpoch(entry.epoch.0 + 1);
        entry.members = members.to_vec();
        entry.syncing.clear();
        entry.since_map_version = version;
        entry.moving = false;
        if unknown_windows {
            entry.windows_since = entry.epoch;
        }
        map.version = version;
        self.put_map(&map);
        if !members.is_empty() {
            self.delete_dedup_windows(pg);
        }
        Ok(())
    }
}
