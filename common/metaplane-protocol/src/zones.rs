//! Zones: groups of servers that may fail together, such as a cloud's availability zones or the
//! racks of a data centre (PROTOCOL R257, docs/run/OPERATIONS.md).
//!
//! A zone is a name. The empty name means that a server's zone is not known.

use crate::admin::{VoterRole, VoterStatus};
use crate::upgrade::ServerId;
use ebb_dataplane_protocol::{ClusterMap, CoreRef, NodeInfo, NodeState, PgId, StorageMedium};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;

/// The longest name of a zone, as for the value of a Kubernetes label.
pub const ZONE_NAME_BYTES_MAX: usize = 63;
/// What [`is_valid_zone_name`] demands. The text continues "a zone's name must be".
pub const ZONE_NAME_RULE: &str = "at most 63 letters, digits, '-', '_' and '.'";

/// Whether `name` can name a zone, or is empty. Each value of a Kubernetes label is valid.
pub fn is_valid_zone_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    name.len() <= ZONE_NAME_BYTES_MAX && name.bytes().all(is_allowed)
}

/// Gives a zone to a server whose configuration names none.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ZoneAssignment {
    /// The server.
    pub server: ServerId,
    /// Its zone. Empty: the server has none any more.
    pub zone: String,
}

/// The servers of one zone, and what the zone's loss would cost now.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct ZoneStatus {
    /// The zone's name. One entry with an empty name lists the servers that have no zone.
    pub name: String,
    /// The zone's metadata servers, and then its data nodes.
    pub servers: Vec<ServerId>,
    /// The number of placement groups that have no complete copy on a running node of another zone.
    /// Their data that isn't in the bucket would be lost. Groups in RAM don't count, nor do
    /// those for files that [ask for one copy](asks_for_one_copy).
    pub exposed_pgs: u32,
    /// Whether the other zones lack a majority of some shard's voters, or have fewer running nodes
    /// than `min_in_sync`.
    pub is_needed_to_serve: bool,
}

impl ZoneStatus {
    /// Whether the cluster would go on without this zone, and lose no acknowledged write.
    pub fn may_be_lost(&self) -> bool {
        self.exposed_pgs == 0 && !self.is_needed_to_serve
    }
}

/// Whether a placement group is for directories and jobs that have chosen to keep only one copy.
pub fn asks_for_one_copy(map: &ClusterMap, pg: PgId) -> bool {
    map.replication_policy(pg).is_some_and(|policy| policy.replica_count == 1)
}

/// Returns the status of each zone, by name, or nothing if no server has a zone.
///
/// `voters_by_shard` has each shard's voters, and `is_up` says whether a server runs. A server
/// without a zone may be in any, so it counts as lost with each zone.
pub fn assess_zones(
    map: &ClusterMap,
    voters_by_shard: &[Vec<VoterStatus>],
    is_up: impl Fn(ServerId) -> bool,
) -> Vec<ZoneStatus> {
    let mut zone_of: BTreeMap<ServerId, &str> = BTreeMap::new();
    zone_of.extend(map.nodes.iter().map(|node| (ServerId::Node(node.id), node.zone.as_str())));
    for voter in voters_by_shard.iter().flatten() {
        // A shard's leader that hasn't reached the voter doesn't know its zone.
        let known = zone_of.entry(ServerId::Meta(voter.id)).or_default();
        *known = (*known).max(&voter.zone);
    }
    if zone_of.values().all(|zone| zone.is_empty()) {
        return Vec::new();
    }
    let mut servers_by_zone: BTreeMap<&str, Vec<ServerId>> = BTreeMap::new();
    zone_of.iter().for_each(|(id, zone)| servers_by_zone.entry(zone).or_default().push(*id));
    zone_of.retain(|server, zone| !zone.is_empty() && is_up(*server));
    let is_usable =
        |n: &&NodeInfo| n.state == NodeState::Active && n.storage_medium() == StorageMedium::Device;
    let usable_nodes = Vec::from_iter(map.nodes.iter().filter(is_usable).map(|node| node.id));
    // A directory that asks for another `min_in_sync` stops only its own writes.
    let min_in_sync = map.pgs.first().map_or(0, |of_default_pool| of_default_pool.min_in_sync);
    // With one complete copy, a new node can take a group. A cluster without nodes needs none.
    let nodes_needed = if min_in_sync > 1 && !usable_nodes.is_empty() { min_in_sync } else { 0 };
    let assess = |(name, servers): (&str, Vec<ServerId>)| {
        let survives = |server| zone_of.get(&server).is_some_and(|zone| *zone != name);
        let lacks_majority = |voters: &Vec<VoterStatus>| {
            let voters = voters.iter().filter(|voter| voter.role != VoterRole::Learner);
            2 * voters.clone().filter(|voter| survives(ServerId::Meta(voter.id))).count()
                <= voters.count()
        };
        let is_exposed = |members: &&[CoreRef]| {
            members.iter().any(|member| !map.is_memory_node(member.node))
                && !members.iter().any(|member| survives(ServerId::Node(member.node)))
        };
        let protected = map.pgs_in_use().filter(|(pg, _)| !asks_for_one_copy(map, *pg));
        let members_by_pg = protected.map(|(_, entry)| &entry.members[..]);
        let nodes_left = usable_nodes.iter().filter(|id| survives(ServerId::Node(**id))).count();
        ZoneStatus {
            name: name.to_owned(),
            servers,
            exposed_pgs: members_by_pg.filter(is_exposed).count() as u32,
            is_needed_to_serve: voters_by_shard.iter().any(lacks_majority)
                || nodes_left < nodes_needed.into(),
        }
    };
    servers_by_zone.into_iter().map(assess).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::{CoreId, NodeId, PgEntry};

    /// The names of the zones that may be lost. Each letter is the zone of a server, and a space is
    /// none. The one placement group has its copies on the first two nodes.
    fn losable(voters: &str, nodes: &str, down: Option<ServerId>) -> String {
        losable_with(1, voters, nodes, down)
    }

    fn losable_with(min_in_sync: u8, voters: &str, nodes: &str, down: Option<ServerId>) -> String {
        let zone = |letter: char| letter.to_string().trim().to_owned();
        let node = |(id, letter)| NodeInfo {
            id: NodeId(id),
            store: id.into(),
            state: NodeState::Active,
            host: String::new(),
            ports: vec![1],
            capacity_bytes: 1,
            zone: zone(letter),
            machine_id: 0,
        };
        let voter = |(id, letter)| VoterStatus {
            id,
            address: String::new(),
            role: VoterRole::Follower,
            lag: None,
            lag_bytes: 0,
            heard_ms: None,
            program: None,
            zone: zone(letter),
        };
        let members = [1, 2].map(|id| CoreRef { node: NodeId(id), core: CoreId(0) }).to_vec();
        let map = ClusterMap {
            default_pool_size: 1,
            nodes: (1..).zip(nodes.chars()).map(node).collect(),
            pgs: vec![PgEntry { members, min_in_sync, ..PgEntry::default() }],
            ..ClusterMap::default()
        };
        let voters = [(1..).zip(voters.chars()).map(voter).collect()];
        let zones = assess_zones(&map, &voters, |server| Some(server) != down);
        zones.into_iter().filter(ZoneStatus::may_be_lost).map(|zone| zone.name).collect()
    }

    #[test]
    fn a_zone_may_be_lost_only_if_a_copy_and_a_majority_run_in_other_zones() {
        assert_eq!(losable("abc", "abc", None), "abc");
        assert_eq!(losable("aab", "ab", None), "b", "two zones have no majority without one");
        assert_eq!(losable("abc", "aab", None), "bc", "both copies are in one zone");
        assert_eq!(losable("abc", "a c", None), "bc", "the second copy may be in zone a, too");
        assert_eq!(losable("abc", "abc", Some(ServerId::Meta(3))), "c");
        assert_eq!(losable("abc", "abc", Some(ServerId::Node(NodeId(1)))), "ac");
        assert_eq!(losable_with(2, "abc", "ab", None), "c", "one node can't keep two copies");
        assert_eq!(losable_with(2, "abc", "abc", None), "abc");
    }

    #[test]
    fn each_value_of_a_kubernetes_label_is_a_valid_name() {
        assert!(["", "eu-central-1a", "Rack_7.b"].into_iter().all(is_valid_zone_name));
        assert!(!["a b", "ä", "\u{1b}[2J", &"z".repeat(64)].into_iter().any(is_valid_zone_name));
    }
}
