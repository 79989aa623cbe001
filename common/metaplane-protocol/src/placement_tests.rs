//! Tests the placement on maps that take each result at once.

use super::*;
use ebb_dataplane_protocol::NodeState;

fn node(id: u32, cores: usize, capacity_bytes: u64) -> NodeInfo {
    NodeInfo {
        id: NodeId(id),
        store: u128::from(id),
        state: NodeState::Active,
        host: "h".into(),
        ports: vec![1; cores],
        capacity_bytes,
        zone: String::new(),
        machine_id: 0,
    }
}

fn empty_map(groups: u16, nodes: impl IntoIterator<Item = NodeInfo>) -> ClusterMap {
    let (pgs, nodes) = (vec![PgEntry::default(); usize::from(groups)], Vec::from_iter(nodes));
    ClusterMap { default_pool_size: groups, pgs, nodes, ..ClusterMap::default() }
}

fn place(map: &ClusterMap, replicas: u8) -> TargetMembers {
    place_pgs(map, &Vec::from_iter(&map.nodes), replicas, &CachedKibByPg::new())
}

/// Gives each group its targets, and checks them. Returns the members that are new.
fn take_targets(map: &mut ClusterMap, replicas: u8, case: &str) -> Vec<CoreRef> {
    take_targets_with_cache(map, replicas, &CachedKibByPg::new(), case)
}

fn take_targets_with_cache(
    map: &mut ClusterMap,
    replicas: u8,
    cached: &CachedKibByPg,
    case: &str,
) -> Vec<CoreRef> {
    let targets = place_pgs(map, &Vec::from_iter(&map.nodes), replicas, cached);
    let mut added = Vec::new();
    for (pg, target) in &targets {
        let nodes = BTreeSet::from_iter(target.iter().map(|core| core.node));
        let wanted = map.nodes.len().min(usize::from(replicas));
        assert_eq!((target.len(), nodes.len()), (wanted, wanted), "{case}: {target:?}");
        let entry = &mut map.pgs[usize::from(pg.0)];
        for new in target.iter().filter(|core| !entry.members.contains(core)) {
            assert!(entry.members.iter().all(|m| m.node != new.node), "{case}: within a node");
            added.push(*new);
        }
        entry.members.clone_from(target);
    }
    added
}

/// Like [`take_targets`], and checks that another placement would move nothing.
fn settle(map: &mut ClusterMap, replicas: u8, case: &str) -> Vec<CoreRef> {
    let added = take_targets(map, replicas, case);
    let again = place(map, replicas);
    let stays = |(pg, entry): (PgId, &PgEntry)| has_target_members(entry, &again[&pg]);
    assert!(map.pgs_in_use().all(stays), "{case}: a new leader would move groups");
    added
}

/// Returns the fewest and the most groups of a core, counting the first `members` of each group.
fn load_range(map: &ClusterMap, members: usize) -> (usize, usize) {
    let mut loads = BTreeMap::new();
    for core in map.pgs.iter().flat_map(|entry| entry.members.iter().take(members)) {
        *loads.entry(*core).or_insert(0) += 1;
    }
    let has_idle_core = loads.len() < map.nodes.iter().map(|n| n.ports.len()).sum();
    let fewest = loads.values().copied().min().filter(|_| !has_idle_core);
    (fewest.unwrap_or(0), loads.values().copied().max().unwrap_or(0))
}

/// Checks that the cores' loads differ by one group at most, as primaries and as members.
fn assert_exact_shares(map: &ClusterMap, case: &str) {
    for members in [1, usize::MAX] {
        let (fewest, most) = load_range(map, members);
        assert!(most <= fewest + 1, "{case}: cores have {fewest} to {most} groups ({members})");
    }
}

#[test]
fn each_of_1600_cores_has_its_share_and_a_change_of_the_nodes_moves_few_groups() {
    let values = include_str!("../../../deploy/chart/values.yaml");
    let in_chart = values.lines().find_map(|line| line.strip_prefix("  groups: "));
    let in_chart: u16 = in_chart.and_then(|text| text.parse().ok()).expect("the chart's default");
    for (groups, replicas) in [(in_chart, 1), (in_chart, 2), (4096, 1), (4096, 2), (4096, 3)] {
        let case = format!("{groups} groups with {replicas} copies");
        let mut map = empty_map(groups, (1..=100).map(|id| node(id, 16, 100)));
        let members = settle(&mut map, replicas, &case).len();
        assert_exact_shares(&map, &case);
        assert!(load_range(&map, 1).0 > 0, "{case}: a core leads no group");
        let led = map.pgs.iter().filter(|entry| entry.members[0].node == NodeId(1));
        let heirs = BTreeSet::from_iter(led.filter_map(|entry| Some(entry.members.get(1)?.node)));
        assert!(replicas == 1 || heirs.len() > 12, "{case}: few nodes take over: {heirs:?}");
        // A node that comes or goes has a hundredth of the members, so that many must be copied.
        map.nodes.push(node(101, 16, 100));
        let after_join = settle(&mut map, replicas, &case).len();
        assert_exact_shares(&map, &case);
        map.nodes.remove(41);
        let after_loss = settle(&mut map, replicas, &case).len();
        assert_exact_shares(&map, &case);
        println!("{case}: of {members} members, {after_join} and {after_loss} are new");
        assert!(after_join.max(after_loss) <= members / 100 * 3 / 2, "{case}");
    }
}

#[test]
fn a_directory_with_its_own_copies_has_primaries_on_each_of_100_nodes() {
    let mut map = empty_map(2048, (1..=100).map(|id| node(id, 16, 100)));
    // Pool 2 has two copies, of which one must be in sync.
    let pool = map.pg_count().pgs_of_pool(2);
    map.pgs.resize(usize::from(pool.start), PgEntry::default());
    map.pgs.resize(usize::from(pool.end), PgEntry { min_in_sync: 1, ..PgEntry::default() });
    let targets = place_pgs(&map, &Vec::from_iter(&map.nodes), 1, &CachedKibByPg::new());
    let targets = Vec::from_iter(pool.map(|pg| &targets[&PgId(pg)]));
    assert!(targets.iter().all(|target| target.len() == 2), "{targets:?}");
    let primaries = BTreeSet::from_iter(targets.iter().map(|target| target[0]));
    let nodes = BTreeSet::from_iter(primaries.iter().map(|core| core.node));
    assert_eq!((primaries.len(), nodes.len()), (256, 100));
}

#[test]
fn shares_stay_exact_while_nodes_come_and_go() {
    let failed = (0..120).filter(|seed| std::panic::catch_unwind(|| change_nodes(*seed)).is_err());
    assert_eq!(Vec::from_iter(failed), [0; 0], "the seeds that failed");
}

fn change_nodes(seed: u64) {
    let (cores, replicas) = ([1, 2, 3, 8][seed as usize % 4], 1 + (seed / 4 % 3) as u8);
    let mut map = empty_map(64, []);
    for id in 1..30 {
        let case = format!("seed {seed}, step {id}");
        let random = splitmix64(seed << 8 | u64::from(id)) as usize;
        let (has_left, changed) = if map.nodes.len() > 1 && random.is_multiple_of(3) {
            (true, map.nodes.remove(random / 3 % map.nodes.len()).id)
        } else {
            map.nodes.push(node(id, cores, 100));
            (false, NodeId(id))
        };
        let members_before = map.pgs_of_node(changed).count();
        let added = settle(&mut map, replicas, &case).len();
        assert_exact_shares(&map, &case);
        let needed = if has_left { members_before } else { map.pgs_of_node(changed).count() };
        let allowed = if replicas == 1 { needed } else { 2 * needed + 2 };
        assert!(added <= allowed, "{case}: {added} new members in place of {needed}");
    }
}

#[test]
fn a_larger_node_has_a_larger_share_but_one_member_of_a_group() {
    let mut map = empty_map(64, [node(1, 1, 100), node(2, 2, 300)]);
    let shares = |map: &ClusterMap| [1, 2, 3].map(|id| map.pgs_of_node(NodeId(id)).count());
    settle(&mut map, 1, "one copy");
    assert_eq!((shares(&map), load_range(&map, 1)), ([16, 48, 0], (16, 24)));
    map.nodes.push(node(3, 1, 100));
    settle(&mut map, 2, "two copies");
    assert_eq!(shares(&map), [32, 64, 32]);
}

/// A new leader may find any members: operators move groups, and migrations stop halfway.
#[test]
fn any_map_gets_all_its_replicas_on_different_nodes() {
    for seed in 0..300 {
        let mut state = seed;
        let mut random = |below: usize| {
            state = splitmix64(state);
            state as usize % below
        };
        let count = random(6) as u32;
        let nodes = (1..=count).map(|id| node(id, 1 + random(4), 1 + random(9) as u64));
        let nodes = Vec::from_iter(nodes);
        let mut map = empty_map(1 + random(40) as u16, nodes);
        for entry in &mut map.pgs {
            for node in (1..=count + 1).map(NodeId) {
                let core = CoreRef { node, core: CoreId(0) };
                match random(4) {
                    0 => entry.members.insert(0, core),
                    1 => entry.syncing.push(core),
                    _ => {}
                }
            }
        }
        let replicas = 1 + random(4);
        for (pg, target) in place(&map, replicas as u8) {
            let nodes = BTreeSet::from_iter(target.iter().map(|core| core.node));
            let wanted = replicas.min(count as usize);
            assert_eq!((target.len(), nodes.len()), (wanted, wanted), "seed {seed}: {target:?}");
            for member in map.pgs[usize::from(pg.0)].in_sync_and_syncing_members() {
                let is_kept_or_left = target.contains(&member) || !nodes.contains(&member.node);
                assert!(is_kept_or_left, "seed {seed}: {member:?} moves within its node");
            }
        }
    }
}

#[test]
fn copies_are_in_as_many_zones_as_possible_while_nodes_come_and_go() {
    for seed in 0..300u64 {
        let mut state = seed;
        let mut below = |limit: u64| {
            state = splitmix64(state);
            state % limit
        };
        let (zone_count, replicas) = (1 + below(4), 2 + below(2) as u8);
        let mut map = empty_map(32, []);
        for id in 1..12 {
            if map.nodes.len() > 2 && below(3) == 0 {
                map.nodes.remove(below(map.nodes.len() as u64) as usize);
            } else {
                let zone = format!("z{}", below(zone_count));
                map.nodes.push(NodeInfo {
                    zone,
                    ..node(id, 1 + below(1 + seed % 3) as usize, 1 + below(4))
                });
            }
            let case = format!("seed {seed}, step {id}");
            // A member can't move to another core of its node, so a share may be missed once.
            if map.nodes.iter().any(|n| n.ports.len() > 1) {
                take_targets(&mut map, replicas, &case);
            }
            settle(&mut map, replicas, &case);
            let zones = BTreeSet::from_iter(map.nodes.iter().map(|n| &n.zone));
            for entry in &map.pgs {
                let zone_of = |member: &CoreRef| &map.node(member.node).expect("listed").zone;
                let own = BTreeSet::from_iter(entry.members.iter().map(zone_of));
                assert_eq!(own.len(), zones.len().min(entry.members.len()), "{case}: {entry:?}");
            }
        }
    }
}

#[test]
fn shares_stay_exact_in_equal_zones_and_new_zones_move_only_copies_that_share_one() {
    let mut map = empty_map(2048, (1..=99).map(|id| node(id, 16, 100)));
    settle(&mut map, 2, "without zones");
    map.nodes.iter_mut().for_each(|n| n.zone = format!("z{}", n.id.0 % 3));
    let shares_a_zone = |e: &&PgEntry| e.members[0].node.0 % 3 == e.members[1].node.0 % 3;
    let must_move = map.pgs.iter().filter(shares_a_zone).count();
    let moved = settle(&mut map, 2, "with zones").len();
    assert_exact_shares(&map, "with zones");
    assert_eq!(map.pgs.iter().filter(shares_a_zone).count(), 0);
    assert!(moved <= must_move * 5 / 4, "{moved} copies moved in place of {must_move}");
}

/// Returns a cache in which each primary has all data of its groups, which differ in size.
fn cache_of_primaries(map: &ClusterMap) -> CachedKibByPg {
    let kib = |pg: PgId| 1000 + (splitmix64(pg.0.into()) % 9000) as u32;
    map.pgs_in_use().map(|(pg, entry)| (pg, [(entry.members[0], kib(pg))].into())).collect()
}

/// Each node stops as soon as the one before it has registered, or when that has its groups back.
#[test]
fn restarted_nodes_get_the_groups_back_that_they_have_cached() {
    for seed in 0..24 {
        let (count, replicas, overlaps) =
            (3 + seed % 3, 1 + (seed / 3 % 2) as u8, seed / 6 % 2 == 0);
        let (cores, case) = (1 + seed as usize / 12, format!("seed {seed}"));
        let all = Vec::from_iter((1..=count).map(|id| node(id, cores, 100)));
        let mut map = empty_map(120, all.clone());
        settle(&mut map, replicas, &case);
        let cached = cache_of_primaries(&map);
        let mut run_without = |away: u32| {
            map.nodes = Vec::from_iter(all.iter().filter(|n| n.id != NodeId(away)).cloned());
            take_targets_with_cache(&mut map, replicas, &cached, &case);
            let is_warm = |(pg, e): &(PgId, &PgEntry)| cached[pg].contains_key(&e.members[0]);
            (map.pgs_in_use().filter(is_warm).count(), map.clone())
        };
        for away in 1..=count {
            run_without(away);
            if !overlaps || away == count {
                let (warm, map) = run_without(0);
                assert_exact_shares(&map, &case);
                assert_eq!(warm, 120, "{case}: the primaries that are warm");
            }
        }
    }
}

#[test]
fn cached_data_changes_no_share_and_makes_no_new_leader_move_a_group() {
    for seed in 0..120u64 {
        let (cores, replicas) = ([1, 2, 3, 8][seed as usize % 4], 1 + (seed / 4 % 3) as u8);
        let (mut map, mut state) = (empty_map(64, []), seed);
        let mut random = |below: usize| {
            state = splitmix64(state);
            state as usize % below
        };
        for id in 1..20 {
            let case = format!("seed {seed}, step {id}");
            if map.nodes.len() > 1 && random(3) == 0 {
                map.nodes.remove(random(map.nodes.len()));
            } else {
                map.nodes.push(node(id, cores, 100));
            }
            let mut random_cache = || {
                let mut cached = CachedKibByPg::new();
                for _ in 0..random(300) {
                    let (node, core) = (NodeId(1 + random(id as usize) as u32), random(cores));
                    let sizes = cached.entry(PgId(random(64) as u16)).or_default();
                    sizes.insert(CoreRef { node, core: CoreId(core as u16) }, 1 << random(20));
                }
                cached
            };
            take_targets_with_cache(&mut map, replicas, &random_cache(), &case);
            assert_exact_shares(&map, &case);
            let nodes = Vec::from_iter(&map.nodes);
            let again = place_pgs(&map, &nodes, replicas, &random_cache());
            let stays = |(pg, entry): (PgId, &PgEntry)| has_target_members(entry, &again[&pg]);
            assert!(map.pgs_in_use().all(stays), "{case}: a new leader would move groups");
        }
    }
}

/// The first node has all data of all groups, and the others have none.
#[test]
fn growth_moves_no_more_groups_because_of_cached_data() {
    let mut map = empty_map(64, [node(1, 2, 100)]);
    settle(&mut map, 1, "one node");
    let cached = cache_of_primaries(&map);
    for id in 2..=8 {
        map.nodes.push(node(id, 2, 100));
        let added = take_targets_with_cache(&mut map, 1, &cached, "growth");
        assert!(added.iter().all(|core| core.node == NodeId(id)), "node {id}: {added:?}");
    }
}

#[test]
fn two_copies_are_never_on_one_machine_if_there_are_several() {
    let by_address = |machine: u64, node| NodeInfo { host: format!("10.0.0.{machine}"), ..node };
    // Each pod has an address of its own, and the pods may all be in one zone.
    let by_kernel = |machine_id: u64, node: NodeInfo| NodeInfo {
        host: format!("pod-{}", node.id),
        zone: "a".into(),
        machine_id,
        ..node
    };
    let ways: [&dyn Fn(u64, NodeInfo) -> NodeInfo; 2] = [&by_address, &by_kernel];
    for on_machine in ways {
        for machines in [&[1, 1, 2][..], &[1, 2, 1, 2], &[1, 1, 1, 2, 3]] {
            let nodes = (1..).zip(machines).map(|(id, at)| on_machine(*at, node(id, 2, 1 << 30)));
            let mut map = empty_map(64, nodes);
            settle(&mut map, 2, "machines");
            for (_, entry) in map.pgs_in_use() {
                let machine = |copy: usize| machines[entry.members[copy].node.0 as usize - 1];
                assert_ne!(machine(0), machine(1), "{machines:?}");
            }
        }
    }
}
