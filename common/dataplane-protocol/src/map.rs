//! The cluster map: nodes, the ports of their cores, and the members of each placement group. The
//! controller computes it, the metadata plane commits it with a version, and all others only read
//! it.

use crate::ids::*;
use rkyv::{Archive, Deserialize, Serialize};

/// The state of a node.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    Hash,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// Registered, holds no placement group yet.
    Joining,
    /// May hold placement groups.
    Active,
    /// The node's placement groups are being moved away.
    Draining,
    /// The node has left the cluster for good. Before that, it acknowledged a cluster map in which
    /// it has no placement group, and reported no dirty data and no pins.
    Gone,
    /// The node was told to stop. Its placement groups are moved away, even if the cluster then has
    /// too few nodes (PROTOCOL R136).
    Leaving,
}

impl NodeState {
    /// Whether the node's placement groups are being moved away.
    pub const fn is_draining(self) -> bool {
        matches!(self, Self::Draining | Self::Leaving)
    }
}

/// A data node.
#[derive(
    Clone,
    Debug,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct NodeInfo {
    /// The data node.
    pub id: NodeId,
    /// The random identity of the node's store. A wiped disk gets a new identity.
    pub store: u128,
    /// Whether the node is joining, active or leaving.
    pub state: NodeState,
    /// Host name or address clients connect to.
    pub host: String,
    /// One port per core.
    pub ports: Vec<u16>,
    /// Bytes of the node's device that may hold chunks.
    pub capacity_bytes: u64,
}

/// Where a node keeps its data. The medium is encoded in the identity of the node's store, so it
/// never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageMedium {
    /// The node stores data on a device, so the data survives a reboot.
    Device,
    /// The node keeps data in memory, so a reboot loses the data. A memory node holds only files of
    /// jobs (PROTOCOL R92).
    Memory,
}

impl StorageMedium {
    /// The upper 64 bits of the identity of every store in memory. They distinguish memory nodes
    /// from nodes with devices.
    const MEMORY_STORE_ID_PREFIX: u128 = u64::from_be_bytes(*b"inmemory") as u128;

    /// Builds the identity of a new store on this medium from 128 random bits.
    pub const fn new_store_id(self, random: u128) -> u128 {
        match self {
            Self::Device => random,
            Self::Memory => Self::MEMORY_STORE_ID_PREFIX << 64 | random as u64 as u128,
        }
    }
}

impl NodeInfo {
    /// Where the node keeps its data.
    pub const fn storage_medium(&self) -> StorageMedium {
        if self.store >> 64 == StorageMedium::MEMORY_STORE_ID_PREFIX {
            StorageMedium::Memory
        } else {
            StorageMedium::Device
        }
    }
}

/// One core of one node.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct CoreRef {
    /// The data node.
    pub node: NodeId,
    /// The core's index on the node.
    pub core: CoreId,
}

/// The members of a placement group.
#[derive(
    Clone,
    Debug,
    Default,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct PgEntry {
    /// The placement group's epoch, which grows with every change of the members.
    pub epoch: PgEpoch,
    /// The in-sync members in order; the first is the primary. Empty: the placement group has no
    /// member (after `ebb scale 0`).
    pub members: Vec<CoreRef>,
    /// Cores that are becoming members: they get every mutation, but don't count as in-sync yet
    /// (R47).
    pub syncing: Vec<CoreRef>,
    /// The version of the cluster map in which the current primary took over. The primary refuses
    /// grants that were issued under an older version.
    pub since_map_version: MapVersion,
    /// The placement group is moving to other members: its primary refuses writes.
    pub moving: bool,
    /// The last epoch in which the placement group got a primary that lacks the earlier write
    /// deduplication entries (PROTOCOL R24, R27). That primary can't tell whether an unanswered
    /// write of an older epoch was applied.
    pub windows_since: PgEpoch,
    /// Minimum number of in-sync members for writes. With fewer members, writes are refused with
    /// `Busy` (R42). The values 0 and 1 have no effect.
    pub min_in_sync: u8,
}

impl PgEntry {
    /// The core that serves the placement group.
    pub fn primary(&self) -> Option<CoreRef> {
        self.members.first().copied()
    }
    /// All cores that have data of the placement group: the in-sync members, then the syncing ones.
    pub fn in_sync_and_syncing_members(&self) -> impl Iterator<Item = CoreRef> {
        self.members.iter().chain(&self.syncing).copied()
    }
    /// Whether the placement group has another member beside the primary, in-sync or syncing.
    pub fn has_backups(&self) -> bool {
        self.members.len() + self.syncing.len() > 1
    }
}

/// The cluster map.
#[derive(
    Clone,
    Debug,
    Default,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct ClusterMap {
    /// The cluster map's version, which grows with every change.
    pub version: MapVersion,
    /// The cluster's id.
    pub cluster: ClusterId,
    /// How often the cluster was started.
    pub incarnation: Incarnation,
    /// All data nodes of the cluster, without those that have left for good.
    pub nodes: Vec<NodeInfo>,
    /// Number of placement groups in each pool, fixed when the cluster is formatted. 0: one pool
    /// has all groups.
    pub per_pool: u16,
    /// The placement groups, pool by pool, up to the last pool that a directory asked for. Unused
    /// pools in between have groups without members, which [`Self::pgs_in_use`] skips.
    pub pgs: Vec<PgEntry>,
}

impl ClusterMap {
    /// Returns the number of placement groups and pools, which determines the group of each stripe.
    pub fn pg_count(&self) -> PgCount {
        match self.per_pool {
            1..=PgCount::PER_POOL_MAX => PgCount::new(self.per_pool),
            // Limits the count if a peer sends a cluster map with more placement groups than ids
            // exist.
            _ => PgCount::from(u16::try_from(self.pgs.len()).unwrap_or(u16::MAX)),
        }
    }
    /// The placement group of a chunk. `None` before the cluster is formatted, and if the cluster
    /// map is older than the chunk's pool.
    pub fn pg_of(&self, inode: InodeId, chunk: ChunkIndex) -> Option<(PgId, &PgEntry)> {
        if self.pgs.is_empty() {
            return None;
        }
        let id = PgId::of_chunk(inode, chunk, self.pg_count());
        Some((id, self.pgs.get(usize::from(id.0))?))
    }
    /// The placement group with this id, if its pool is in use.
    pub fn pg(&self, pg: PgId) -> Option<&PgEntry> {
        self.pgs.get(usize::from(pg.0)).filter(|_| self.is_pg_pool_in_use(pg))
    }
    /// The placement groups of all pools in use.
    pub fn pgs_in_use(&self) -> impl Iterator<Item = (PgId, &PgEntry)> {
        let all = self.pgs.iter().take(usize::from(u16::MAX)).enumerate();
        all.map(|(i, entry)| (PgId(i as u16), entry)).filter(|(pg, _)| self.is_pg_pool_in_use(*pg))
    }
    /// Returns the replication setting of the placement group's pool. `None`: the cluster's default
    /// applies.
    pub fn replication_policy(&self, pg: PgId) -> Option<ReplicationPolicy> {
        match (pg.0.checked_div(self.per_pool)?, self.pg(pg).map(|e| e.min_in_sync)) {
            // Before wire version 21, the number of today's memory pool meant five copies. A
            // cluster from that time keeps its five copies.
            (PgCount::MEMORY_POOL_INDEX, Some(5)) => {
                Some(ReplicationPolicy { replica_count: 5, min_in_sync: 5 })
            }
            (pool, _) => ReplicationPolicy::of_pool(pool),
        }
    }
    /// Whether a memory node may hold the placement group. Other nodes may hold any group.
    pub fn is_memory_pool_pg(&self, pg: PgId) -> bool {
        pg.0.checked_div(self.per_pool) == Some(PgCount::MEMORY_POOL_INDEX)
            && self.replica_count_or_default(pg, 0) == 1
    }
    /// Whether the node keeps its data in memory instead of on a device.
    pub fn is_memory_node(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|n| n.storage_medium() == StorageMedium::Memory)
    }
    /// Returns the number of in-sync members that a placement group should have: the setting of the
    /// group's pool, or else the cluster's default `own`.
    pub fn replica_count_or_default(&self, pg: PgId, default_count: u8) -> u8 {
        self.replication_policy(pg).map_or(default_count, |copies| copies.replica_count)
    }
    /// Whether the placement group's pool is in use. Groups of a pool that was opened have
    /// `min_in_sync` set.
    fn is_pg_pool_in_use(&self, pg: PgId) -> bool {
        let asked = |e: &PgEntry| e.min_in_sync > 0;
        self.per_pool == 0
            || pg.0 < self.per_pool
            || self.pgs.get(usize::from(pg.0)).is_some_and(asked)
    }
    /// The node with this id.
    pub fn node(&self, id: NodeId) -> Option<&NodeInfo> {
        self.nodes.iter().find(|n| n.id == id)
    }
    /// The address on which a core listens.
    pub fn address(&self, core: CoreRef) -> Option<(&str, u16)> {
        let node = self.node(core.node)?;
        Some((&node.host, *node.ports.get(usize::from(core.core.0))?))
    }
    /// Placement groups of which the node is a member, in-sync or syncing.
    pub fn pgs_of_node(&self, node: NodeId) -> impl Iterator<Item = (PgId, &PgEntry)> {
        self.pgs
            .iter()
            .take(usize::from(u16::MAX))
            .enumerate()
            .filter(move |(_, pg)| pg.in_sync_and_syncing_members().any(|m| m.node == node))
            .map(|(i, pg)| (PgId(i as u16), pg))
    }
    /// The placement groups whose in-sync members are all on this node.
    pub fn pgs_in_sync_only_on_node(&self, node: NodeId) -> impl Iterator<Item = (PgId, &PgEntry)> {
        let alone =
            move |pg: &PgEntry| !pg.members.is_empty() && pg.members.iter().all(|m| m.node == node);
        self.pgs_of_node(node).filter(move |(_, pg)| alone(pg))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_with_more_groups_than_can_be_numbered_is_no_panic() {
        let map = ClusterMap { pgs: vec![PgEntry::default(); 70_000], ..ClusterMap::default() };
        assert_eq!(map.pg_count().total(), i16::MAX as u16);
        assert!(map.pg_of(InodeId(1), ChunkIndex(2)).is_some());
        assert_eq!(map.pgs_of_node(NodeId(0)).count(), 0);
    }

    #[test]
    fn a_map_with_pools_that_can_not_be_is_no_panic() {
        let chunk = |pool: u16| (InodeId::new(pool << 8, Incarnation(1), 7), ChunkIndex(2));
        for per_pool in [1, 256, 257, 5_000, 1 << 15, u16::MAX] {
            let pgs = vec![PgEntry::default(); 3];
            let map = ClusterMap { per_pool, pgs, ..ClusterMap::default() };
            let found = [0, 15].map(|pool| map.pg_of(chunk(pool).0, chunk(pool).1).is_some());
            assert!(per_pool == 256 || found[0], "{per_pool}");
            assert_eq!(map.pgs_in_use().count().min(1), 1);
        }
    }
}
