//! The cluster map: nodes, the ports of their cores, and the members of each placement group. The
//! metadata leader chooses the members, and the controller decides which nodes join or leave. The
//! metadata plane commits the map with a version, and all others only read it. They keep their copy
//! current with a [`ClusterMapUpdate`], which has only what has changed.

use crate::codec::{Since, SinceEarly2};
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
    /// The data node is in normal service, and may be assigned placement groups.
    Active,
    /// The node's placement groups are being moved away.
    Draining,
    /// The node has left the cluster for good. A node gets this state only after two steps. It has
    /// acknowledged a cluster map that gives it no placement group. It has also reported no dirty
    /// data, and no blocks pinned for a flush.
    Gone,
    /// The node's process was told to stop, for example by SIGTERM. It will go anyway, so its
    /// placement groups are moved away even if the cluster then has too few nodes (PROTOCOL R136).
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
    /// The TCP ports on which the node serves requests. Each of the node's worker threads (cores)
    /// has its own port, indexed by `CoreId`.
    pub ports: Vec<u16>,
    /// Bytes of the node's device that may hold chunks.
    pub capacity_bytes: u64,
    /// The node's zone, or empty if that is not known. A placement group's members are in different
    /// zones, as far as there are enough.
    #[rkyv(with = SinceEarly2)]
    #[serde(default)]
    pub zone: String,
    /// Equal for the nodes that run on one kernel, also in containers. It changes at a reboot. 0 if
    /// it is not known.
    #[rkyv(with = Since<3>)]
    #[serde(skip)]
    pub machine_id: u64,
}

/// Where a node keeps its data. The medium is encoded in the identity of the node's store, so it
/// never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageMedium {
    /// The node stores data on a device, so the data survives a reboot.
    Device,
    /// The node keeps data in RAM, so a reboot loses the data. Therefore such a node holds only the
    /// temporary files of programs run with `ebb job run` (PROTOCOL R92).
    Memory,
}

impl StorageMedium {
    /// The upper 64 bits of the store id of every data node that keeps its data in RAM. The cluster
    /// map tells such nodes from nodes with devices by this prefix.
    const MEMORY_STORE_ID_PREFIX: u128 = u64::from_be_bytes(*b"inmemory") as u128;

    /// Builds the id of a new data node's store from 128 random bits. For a node that keeps its
    /// data in RAM, the upper 64 bits are replaced by a fixed prefix, so that the id shows this.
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
    /// The data node on which the core's thread runs.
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
    /// signed access grants that were issued under an older version, so clients must get new grants
    /// from the metadata leader.
    pub since_map_version: MapVersion,
    /// The placement group is moving to other members: its primary refuses writes.
    pub moving: bool,
    /// The oldest epoch from which the current primary can recognise retried writes.
    ///
    /// A primary remembers which writes it has applied, and passes that knowledge to its successor.
    /// The knowledge is lost when an unreachable primary is replaced by an empty node (PROTOCOL
    /// R24, R27).
    ///
    /// A client must not retry a write that got no reply in an older epoch, because the write might
    /// be applied twice.
    pub windows_since: PgEpoch,
    /// Minimum number of in-sync members for writes. With fewer members, the primary refuses writes
    /// with `Busy`, so that an acknowledged write always has this many replicas (R42). The values 0
    /// and 1 impose no limit, because the primary itself counts.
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

/// The cluster map: all data nodes, and the members of each placement group. Clients and nodes use
/// it to find the primary for a piece of a file.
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
    /// The cluster incarnation: a counter that rises each time that a cluster is started on this
    /// bucket.
    pub incarnation: Incarnation,
    /// All data nodes of the cluster, without those that have left for good.
    pub nodes: Vec<NodeInfo>,
    /// Number of placement groups in the default pool ([`PgCount`]). Fixed when the cluster is
    /// formatted. 0 means that all groups are in one pool.
    pub default_pool_size: u16,
    /// The placement groups, indexed by `PgId`. They are ordered by pool, a set of groups with the
    /// same replica count.
    ///
    /// A pool comes into use when a directory is configured with that pool's replication setting.
    /// The list ends with the last pool in use. The groups of unused pools earlier in the list have
    /// no members, and [`Self::pgs_in_use`] skips them.
    pub pgs: Vec<PgEntry>,
}

/// The parts of the cluster map that have changed after the version `since` (PROTOCOL R210).
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ClusterMapUpdate {
    /// The oldest version to which the update applies. 0: the update has the whole map.
    pub since: MapVersion,
    /// The version of the updated map.
    pub version: MapVersion,
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The cluster incarnation. Each incarnation counts its map's versions from 1.
    pub incarnation: Incarnation,
    /// As in [`ClusterMap`].
    pub default_pool_size: u16,
    /// The length of [`ClusterMap::pgs`].
    pub pgs_len: u16,
    /// All data nodes, if any of them has changed.
    pub nodes: Option<Vec<NodeInfo>>,
    /// The placement groups that have changed.
    pub pgs: Vec<(PgId, PgEntry)>,
}

impl From<ClusterMap> for ClusterMapUpdate {
    fn from(map: ClusterMap) -> Self {
        let ClusterMap { version, cluster, incarnation, nodes, default_pool_size, pgs } = map;
        let pgs = Vec::from_iter((0..u16::MAX).map(PgId).zip(pgs));
        Self {
            since: MapVersion(0),
            version,
            cluster,
            incarnation,
            default_pool_size,
            pgs_len: pgs.len() as u16,
            nodes: Some(nodes),
            pgs,
        }
    }
}

impl ClusterMap {
    /// Returns this map with `update` applied. An update with the whole map replaces any map.
    ///
    /// Returns `None` if the update doesn't apply: it is of another cluster incarnation, or leaves
    /// out changes that this map lacks, or is older than this map, or is malformed.
    #[must_use]
    pub fn updated(&self, update: ClusterMapUpdate) -> Option<Self> {
        let ClusterMapUpdate { since, version, cluster, incarnation, default_pool_size, .. } =
            update;
        let is_same_cluster = (self.cluster, self.incarnation) == (cluster, incarnation);
        let (nodes, mut pgs) = match since {
            MapVersion(0) => (update.nodes.unwrap_or_default(), Vec::new()),
            _ if is_same_cluster && (since..=version).contains(&self.version) => {
                (update.nodes.unwrap_or_else(|| self.nodes.clone()), self.pgs.clone())
            }
            _ => return None,
        };
        pgs.resize(usize::from(update.pgs_len), PgEntry::default());
        for (pg, entry) in update.pgs {
            *pgs.get_mut(usize::from(pg.0))? = entry;
        }
        Some(Self { version, cluster, incarnation, nodes, default_pool_size, pgs })
    }
    /// Returns the cluster's number of placement groups per pool, and whether it has several pools.
    /// [`PgId::of_stripe`] needs this to hash a file's data to a placement group.
    pub fn pg_count(&self) -> PgCount {
        match self.default_pool_size {
            1..=PgCount::DEFAULT_POOL_SIZE_MAX => PgCount::new(self.default_pool_size),
            // The cluster has a single pool, so count all placement groups. Saturate the count,
            // because a peer could send a map with more entries than a 16-bit `PgId` can address.
            _ => PgCount::from(u16::try_from(self.pgs.len()).unwrap_or(u16::MAX)),
        }
    }
    /// Returns the placement group that stores a chunk of a file. Returns `None` before the cluster
    /// is formatted. Also returns `None` if the file's pool of placement groups came into use only
    /// after this version of the map.
    pub fn pg_of(&self, inode: InodeId, chunk: ChunkIndex) -> Option<(PgId, &PgEntry)> {
        if self.pgs.is_empty() {
            return None;
        }
        let id = PgId::of_chunk(inode, chunk, self.pg_count());
        Some((id, self.pgs.get(usize::from(id.0))?))
    }
    /// Returns the entry of the placement group `pg`. Returns `None` if the group doesn't exist, or
    /// is not in use yet. A group with a non-default replica count comes into use when a directory
    /// is configured with that setting.
    pub fn pg(&self, pg: PgId) -> Option<&PgEntry> {
        self.pgs.get(usize::from(pg.0)).filter(|_| self.is_pg_in_use(pg))
    }
    /// The placement groups of all pools in use.
    pub fn pgs_in_use(&self) -> impl Iterator<Item = (PgId, &PgEntry)> {
        let all = self.pgs.iter().take(usize::from(u16::MAX)).enumerate();
        all.map(|(i, entry)| (PgId(i as u16), entry)).filter(|(pg, _)| self.is_pg_in_use(*pg))
    }
    /// Returns the replication setting of the placement group's pool. `None`: the cluster's default
    /// applies.
    pub fn replication_policy(&self, pg: PgId) -> Option<ReplicationPolicy> {
        ReplicationPolicy::from_pg_pool_index(self.pg_count().pool_of_pg(pg))
    }
    /// Returns whether `pg` is one of the placement groups for latency-sensitive temporary files. A
    /// data node that keeps its data in RAM may hold only these groups. A node with a device may
    /// hold any group, including these.
    pub fn is_pg_for_memory_nodes(&self, pg: PgId) -> bool {
        self.pg_count().pool_of_pg(pg) == PgCount::MEMORY_NODE_PG_POOL_INDEX
    }
    /// Whether the node keeps its data in memory instead of on a device.
    pub fn is_memory_node(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|n| n.storage_medium() == StorageMedium::Memory)
    }
    /// Whether the node is leaving, has given all its placement groups up, and has a device. Its
    /// next process may bring the cache on that device back (PROTOCOL R285).
    pub fn may_node_return(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|n| n.state == NodeState::Leaving)
            && !self.is_memory_node(node)
            && self.pgs_of_node(node).next().is_none()
    }
    /// Returns the number of in-sync members that a placement group should have: the setting of the
    /// group's pool, or `default_count` if the pool uses the cluster's default.
    pub fn replica_count_or_default(&self, pg: PgId, default_count: u8) -> u8 {
        self.replication_policy(pg).map_or(default_count, |copies| copies.replica_count)
    }
    /// Returns whether the pool of placement groups that contains `pg` is in use. The first pool
    /// always is. Each other pool provides one replication setting, and comes into use when a
    /// directory is configured with that setting. A `min_in_sync` above 0 shows that this has
    /// happened.
    fn is_pg_in_use(&self, pg: PgId) -> bool {
        let asked = |e: &PgEntry| e.min_in_sync > 0;
        self.default_pool_size == 0
            || pg.0 < self.default_pool_size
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
    fn an_update_applies_only_to_the_maps_that_it_was_made_for() {
        let pgs = vec![PgEntry::default(); 2];
        let map = ClusterMap { version: MapVersion(5), pgs, ..ClusterMap::default() };
        let moved = PgEntry { epoch: PgEpoch(9), ..PgEntry::default() };
        let update = ClusterMapUpdate {
            since: MapVersion(4),
            version: MapVersion(7),
            pgs_len: 3,
            pgs: vec![(PgId(2), moved.clone())],
            ..ClusterMapUpdate::default()
        };
        let new = map.updated(update.clone()).expect("it applies");
        assert_eq!((new.version, &new.pgs[2]), (MapVersion(7), &moved));
        assert_eq!(new.updated(map.clone().into()).as_ref(), Some(&map), "a whole map");
        for wrong in [
            ClusterMapUpdate { since: MapVersion(6), ..update.clone() },
            ClusterMapUpdate { version: MapVersion(4), ..update.clone() },
            ClusterMapUpdate { incarnation: Incarnation(2), ..update.clone() },
            ClusterMapUpdate { cluster: ClusterId(2), ..update.clone() },
            ClusterMapUpdate { pgs_len: 2, ..update },
        ] {
            assert_eq!(map.updated(wrong.clone()), None, "{wrong:?}");
        }
    }

    #[test]
    fn a_map_with_pools_that_can_not_be_is_no_panic() {
        let chunk = |pool: u16| (InodeId::new(pool << 8, Incarnation(1), 7), ChunkIndex(2));
        for default_pool_size in [1, 256, 4_097, 5_000, 1 << 15, u16::MAX] {
            let pgs = vec![PgEntry::default(); 3];
            let map = ClusterMap { default_pool_size, pgs, ..ClusterMap::default() };
            let found = [0, 15].map(|pool| map.pg_of(chunk(pool).0, chunk(pool).1).is_some());
            assert!(default_pool_size == 256 || found[0], "{default_pool_size}");
            assert_eq!(map.pgs_in_use().count().min(1), 1);
        }
    }
}
