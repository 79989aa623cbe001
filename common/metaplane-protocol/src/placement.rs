//! Decides which data node cores (threads) should hold which placement groups.
//!
//! - Groups with one replica: [`assign_unreplicated_pgs`] gives each core its exact share, and
//!   moves as few groups as that takes. The fullest core decides when the cluster must grow, so an
//!   uneven spread costs nodes.
//! - Groups with several replicas: [`choose_replica_cores`] uses weighted rendezvous hashing. Its
//!   result doesn't depend on the present members, which change many times during one migration.
//! - Nodes that keep their data in RAM get only the groups for latency-sensitive jobs (PROTOCOL
//!   R92).
//!
//! The module is in this shared crate because it has two users: the controller plans the primaries,
//! and the metadata leader plans the members. The state machine doesn't use it, because scores are
//! floating-point numbers.
//!
//! A core's score for a group is `-w / ln(u)`. `w` is the core's share of its node's capacity. `u`
//! is uniform in (0,1), from a hash of group, node and core. See Thaler and Ravishankar, "Using
//! Name-Based Mappings to Increase Hit Rates" (1998), in the weighted form of Schindelhauer and
//! Schomaker (2005).

use ebb_dataplane_protocol::{ClusterMap, CoreId, CoreRef, NodeInfo, PgId, StorageMedium};
use std::collections::BTreeMap;

/// Assigns each unreplicated placement group to a data node core. The result is empty if there are
/// no nodes.
///
/// Each pool of placement groups is balanced separately, and each core has a target number of
/// groups in the pool. A core keeps its lowest-numbered groups, up to that target. The other groups
/// go to cores that are below their target, but never to another core of the same node. The result
/// stays the same while these migrations are carried out.
pub fn assign_unreplicated_pgs(map: &ClusterMap, nodes: &[&NodeInfo]) -> BTreeMap<PgId, CoreRef> {
    let per_pool = usize::from(map.pg_count().per_pool().max(1));
    let groups: Vec<_> = map.pgs_in_use().map(|(pg, entry)| (pg, entry.primary())).collect();
    let (memory, devices): (Vec<&NodeInfo>, Vec<_>) =
        nodes.iter().partition(|node| node.storage_medium() == StorageMedium::Memory);
    let mut placed = BTreeMap::new();
    for pool in groups.chunks(per_pool) {
        let is_in_memory = !memory.is_empty() && map.is_pg_for_memory_nodes(pool[0].0);
        let shares =
            target_pg_counts_per_core(per_pool, if is_in_memory { &memory } else { &devices });
        let (mut vacancies, mut surplus) = (shares.clone(), Vec::new());
        for &(pg, current_primary) in pool {
            match current_primary.and_then(|core| Some((core, vacancies.get_mut(&core)?))) {
                Some((core, vacancies)) if *vacancies > 0 => {
                    *vacancies -= 1;
                    placed.insert(pg, core);
                }
                _ => surplus.push((pg, current_primary.filter(|core| shares.contains_key(core)))),
            }
        }
        let free = vacancies
            .into_iter()
            .flat_map(|(core, vacancies)| std::iter::repeat_n(core, vacancies));
        for ((pg, current_primary), to) in surplus.into_iter().zip(free) {
            // Never move a placement group between two cores of the same node. A node can't have
            // two members of one group, so the dirty data couldn't be copied to the new core. It
            // would have to be flushed to S3 before the move.
            placed.insert(
                pg,
                current_primary
                    .filter(|current_primary| current_primary.node == to.node)
                    .unwrap_or(to),
            );
        }
    }
    placed
}

/// Divides `groups` placement groups among the nodes in proportion to their capacity, and returns
/// the count for each core. With the Sainte-Laguë method (1910), no node's count grows when another
/// node joins, or shrinks when another node leaves.
fn target_pg_counts_per_core(groups: usize, nodes: &[&NodeInfo]) -> BTreeMap<CoreRef, usize> {
    let mut counts: Vec<_> = nodes.iter().map(|node| (*node, 0_usize)).collect();
    let claim = |(node, pg_count): &(&NodeInfo, usize)| {
        node.capacity_bytes.max(1) as f64 / (2 * pg_count + 1) as f64
    };
    for _ in 0..groups {
        let all = counts.iter_mut();
        let next = all.max_by(|a, b| claim(a).total_cmp(&claim(b)).then(b.0.id.cmp(&a.0.id)));
        if let Some((_, pg_count)) = next {
            *pg_count += 1;
        }
    }
    let mut shares = BTreeMap::new();
    for (node, pg_count) in counts {
        let cores = node.ports.len();
        for i in 0..cores {
            let core = CoreRef { node: node.id, core: CoreId(i as u16) };
            shares.insert(core, pg_count / cores + usize::from(i < pg_count % cores));
        }
    }
    shares
}

/// SplitMix64's finaliser.
pub(crate) fn splitmix64(mut z: u64) -> u64 {
    z = z.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

fn rendezvous_score(pg: PgId, member: CoreRef, weight: f64) -> f64 {
    let h = splitmix64(
        splitmix64(u64::from(pg.0))
            ^ splitmix64(u64::from(member.node.0) << 16 | u64::from(member.core.0)),
    );
    // Maps the hash's upper 53 bits to a number strictly between 0 and 1.
    let u = ((h >> 11) as f64 + 0.5) / (1u64 << 53) as f64;
    -weight / u.ln()
}

/// Chooses a core for a placement group by rendezvous hashing, with each node weighted by its
/// capacity. Returns `None` if there are no nodes.
fn best_core_for_pg(pg: PgId, nodes: &[&NodeInfo]) -> Option<CoreRef> {
    let mut best: Option<(f64, CoreRef)> = None;
    for node in nodes {
        let weight = node.capacity_bytes.max(1) as f64 / node.ports.len().max(1) as f64;
        for core in 0..node.ports.len() {
            let member = CoreRef { node: node.id, core: CoreId(core as u16) };
            let s = rendezvous_score(pg, member, weight);
            if best.is_none_or(|(b, r)| s > b || (s == b && member < r)) {
                best = Some((s, member));
            }
        }
    }
    best.map(|(_, member)| member)
}

/// Chooses up to `count` cores for a placement group by rendezvous hashing, each on a different
/// node. Skips RAM-backed nodes. The first core should be the group's primary.
pub fn choose_replica_cores(pg: PgId, nodes: &[&NodeInfo], count: usize) -> Vec<CoreRef> {
    let mut best: Vec<(f64, CoreRef)> = Vec::with_capacity(nodes.len());
    for node in nodes.iter().filter(|node| node.storage_medium() == StorageMedium::Device) {
        let Some(member) = best_core_for_pg(pg, &[node]) else { continue };
        let weight = node.capacity_bytes.max(1) as f64 / node.ports.len().max(1) as f64;
        best.push((rendezvous_score(pg, member, weight), member));
    }
    best.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
    best.into_iter().map(|(_, member)| member).take(count).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::hash::HashMap;
    use ebb_dataplane_protocol::{NodeId, NodeState, PgEntry};

    fn node(id: u32, cores: usize, capacity: u64) -> NodeInfo {
        NodeInfo {
            id: NodeId(id),
            store: u128::from(id),
            state: NodeState::Active,
            host: "h".into(),
            ports: vec![1; cores],
            capacity_bytes: capacity,
        }
    }

    fn place(nodes: &[NodeInfo]) -> HashMap<PgId, CoreRef> {
        let refs: Vec<_> = nodes.iter().collect();
        (0..4096).map(|i| (PgId(i), best_core_for_pg(PgId(i), &refs).expect("nodes"))).collect()
    }

    #[test]
    fn a_new_node_only_takes_and_takes_its_share() {
        let mut nodes: Vec<_> = (1..=4).map(|i| node(i, 2, 100)).collect();
        let before = place(&nodes);
        nodes.push(node(5, 2, 100));
        let after = place(&nodes);
        let moved: Vec<_> = before.iter().filter(|(pg, s)| after[*pg] != **s).collect();
        assert!(
            moved.iter().all(|(pg, _)| after[*pg].node == NodeId(5)),
            "moved between old nodes"
        );
        let share = moved.len() as f64 / before.len() as f64;
        assert!((0.17..0.23).contains(&share), "got {share}, not a fifth");
    }

    /// Carries out the moves of [`assign_unreplicated_pgs`] in a random order. Returns old and
    /// new core of each.
    fn settle(map: &mut ClusterMap, seed: u64) -> Vec<(Option<CoreRef>, CoreRef)> {
        let wanted =
            |map: &ClusterMap| assign_unreplicated_pgs(map, &map.nodes.iter().collect::<Vec<_>>());
        let goal = wanted(map);
        let mut order: Vec<_> = goal.iter().collect();
        order.sort_by_key(|(pg, _)| splitmix64(seed ^ u64::from(pg.0)));
        let mut moves = Vec::new();
        for (pg, to) in order {
            let entry = &mut map.pgs[usize::from(pg.0)];
            if entry.primary() != Some(*to) {
                moves.push((entry.primary(), *to));
                entry.members = vec![*to];
                assert_eq!(wanted(map), goal, "seed {seed}: a move changed the goal");
            }
        }
        moves
    }

    #[test]
    fn groups_are_spread_evenly_and_only_move_to_a_new_node_or_from_one_that_leaves() {
        for seed in 0..40 {
            let cores = 1 + seed as usize % 3;
            let pgs = vec![PgEntry::default(); 64];
            let mut map = ClusterMap { per_pool: 64, pgs, ..ClusterMap::default() };
            for id in 1..30 {
                let random = splitmix64(seed << 8 | u64::from(id)) as usize;
                let changed = if map.nodes.len() > 1 && random.is_multiple_of(3) {
                    map.nodes.remove(random / 3 % map.nodes.len()).id
                } else {
                    map.nodes.push(node(id, cores, 100));
                    NodeId(id)
                };
                for (from, to) in settle(&mut map, seed) {
                    let is_needed = to.node == changed || from.is_some_and(|c| c.node == changed);
                    assert!(is_needed, "seed {seed}: from {from:?} to {to:?}");
                }
                let most = 64_usize.div_ceil(map.nodes.len()).div_ceil(cores);
                for entry in &map.pgs {
                    let has = map.pgs.iter().filter(|e| e.members == entry.members).count();
                    assert!(has <= most, "seed {seed}: a core has {has} groups, not {most}");
                }
            }
        }
    }

    #[test]
    fn a_larger_node_has_a_larger_share() {
        let shares = target_pg_counts_per_core(64, &[&node(1, 1, 100), &node(2, 2, 300)]);
        assert_eq!(shares.into_values().collect::<Vec<_>>(), [16, 24, 24]);
    }

    #[test]
    fn capacity_weighs() {
        let placed = place(&[node(1, 1, 100), node(2, 1, 300)]);
        let big = placed.values().filter(|s| s.node == NodeId(2)).count() as f64 / 4096.0;
        assert!((0.71..0.79).contains(&big), "got {big}, not three quarters");
    }

    #[test]
    fn a_group_has_no_primary_without_nodes() {
        assert_eq!(best_core_for_pg(PgId(1), &[]), None);
    }

    #[test]
    fn members_are_on_different_nodes_spread_evenly_and_the_next_one_is_the_heir() {
        let nodes: Vec<_> = (1..=4).map(|i| node(i, 2, 100)).collect();
        let refs: Vec<_> = nodes.iter().collect();
        let mut held: HashMap<NodeId, u32> = HashMap::default();
        for pg in (0..4096).map(PgId) {
            let members = choose_replica_cores(pg, &refs, 2);
            assert_eq!(members.len(), 2);
            assert_ne!(members[0].node, members[1].node);
            assert_eq!(Some(members[0]), best_core_for_pg(pg, &refs));
            let without: Vec<_> =
                refs.iter().copied().filter(|n| n.id != members[0].node).collect();
            assert_eq!(Some(members[1]), best_core_for_pg(pg, &without), "the next primary");
            members.iter().for_each(|m| *held.entry(m.node).or_default() += 1);
        }
        assert!(held.values().all(|n| (1800..2300).contains(n)), "{held:?}");
        assert_eq!(
            choose_replica_cores(PgId(1), &refs[..1], 2).len(),
            1,
            "there are no more nodes"
        );
        assert!(choose_replica_cores(PgId(1), &[], 2).is_empty());
    }
}
