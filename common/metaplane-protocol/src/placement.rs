//! Decides which data node cores (threads) should hold which placement groups (PROTOCOL R208).
//!
//! Each pool of groups is placed by itself, in two steps: first the primaries, then the backups.
//! Each step does this:
//!
//! 1. It computes each core's exact *share*: how many groups the core should get. The fullest core
//!    decides when the cluster must grow, so an uneven spread costs nodes.
//! 2. A core that leads too few groups takes those of which it has cached the most (R286). So a
//!    restarted node gets its groups back. This doesn't apply to backups, which serve no reads.
//! 3. Groups keep their present members, as far as the shares allow. So few groups move.
//! 4. The other groups get the cores that are still below their share.
//!
//! A group's members are in different zones. If there are too few zones, each zone has as few
//! members of a group as possible (R257). Among nodes without a zone, or all in one, each machine
//! counts as a zone.
//!
//! The result depends on the present members, which change many times during a migration. So the
//! metadata leader keeps the result until the nodes change. Placing a map that already has the
//! result gives the same result, so a new leader moves nothing. The exception is a result that has
//! missed a core's share, because a member can't move within its node: the next one corrects that.
//!
//! Nodes that keep their data in RAM get only the groups for latency-sensitive jobs (R92). The
//! state machine doesn't use this module, because shares are computed with floating-point numbers.
//!
//! **R208** The placement gives each core its exact share of a pool's primaries, and of all its
//! members. Nodes share by capacity, and equal cores differ by one group at most. Groups keep their
//! present members as far as the shares allow. No member moves to another core of its node: a core
//! rather exceeds its share. *Prevents*: By hash alone, 8 % of 1,600 cores lead none of 4,096
//! groups, and the busiest leads ten. A group waits for ever for a second member on its primary's
//! node. *Checked by*: `common/metaplane-protocol/src/placement_tests.rs`.

use ebb_dataplane_protocol::{
    ClusterMap, CoreId, CoreRef, NodeId, NodeInfo, PgEntry, PgId, StorageMedium,
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The members that each placement group should have, the primary first.
pub type TargetMembers = BTreeMap<PgId, Vec<CoreRef>>;

/// For each placement group, the KiB of its clean data that each core has.
pub type CachedKibByPg = BTreeMap<PgId, BTreeMap<CoreRef, u32>>;

/// Chooses the members of all placement groups in use, from the cores of `nodes`. A group's members
/// are on different nodes, so it gets fewer than its pool asks for if there are too few nodes.
pub fn place_pgs(
    map: &ClusterMap,
    nodes: &[&NodeInfo],
    default_replicas: u8,
    cached: &CachedKibByPg,
) -> TargetMembers {
    let with_cores = nodes.iter().copied().filter(|node| !node.ports.is_empty());
    let (memory, devices): (Vec<&NodeInfo>, Vec<_>) =
        with_cores.partition(|node| node.storage_medium() == StorageMedium::Memory);
    let (count, pgs) = (map.pg_count(), Vec::from_iter(map.pgs_in_use()));
    let mut targets = TargetMembers::new();
    for pool in pgs.chunk_by(|a, b| count.pool_of_pg(a.0) == count.pool_of_pg(b.0)) {
        let first = pool[0].0;
        let is_in_memory = !memory.is_empty() && map.is_pg_for_memory_nodes(first);
        let nodes = if is_in_memory { &memory } else { &devices };
        let replicas = usize::from(map.replica_count_or_default(first, default_replicas).max(1));
        let replicas = replicas.min(nodes.len());
        let mut placement = PoolPlacement::new(nodes, pool, replicas, cached);
        if !nodes.is_empty() {
            placement.choose_members(0..1);
            placement.choose_members(1..replicas);
        }
        for ((pg, _), chosen) in pool.iter().zip(&placement.chosen) {
            targets.insert(*pg, chosen.iter().map(|core| placement.cores[*core]).collect());
        }
    }
    targets
}

/// Numbers the failure domains of `nodes` from 0, in their order, and returns each node's.
///
/// A failure domain is a zone, if there are several, and otherwise a machine. Machines are told
/// apart by their kernels if the nodes report several, and otherwise by the nodes' addresses.
pub fn failure_domains(nodes: &[&NodeInfo]) -> Vec<usize> {
    let has_zones = nodes.iter().any(|node| node.zone != nodes[0].zone);
    let has_kernels = nodes.iter().all(|node| node.machine_id != 0)
        && nodes.iter().any(|node| node.machine_id != nodes[0].machine_id);
    let mut numbers = BTreeMap::new();
    let number_of = |node: &&NodeInfo| {
        let domain = match node.zone.as_str() {
            zone if has_zones && !zone.is_empty() => (zone.to_owned(), 0, String::new()),
            _ if has_kernels => (String::new(), node.machine_id, String::new()),
            _ => (String::new(), 0, node.host.clone()),
        };
        let next = numbers.len();
        *numbers.entry(domain).or_insert(next)
    };
    nodes.iter().map(number_of).collect()
}

/// Whether a placement group has exactly the members `target`, with the first one as its primary.
pub fn has_target_members(entry: &PgEntry, target: &[CoreRef]) -> bool {
    entry.primary() == target.first().copied()
        && entry.in_sync_and_syncing_members().count() == target.len()
        && target.iter().all(|core| entry.members.contains(core))
}

/// A zone, a node or a core, while groups are divided among several of them.
#[derive(Clone, Copy, Default)]
struct Recipient {
    weight: f64,
    /// The groups that it got in the previous step.
    earlier: usize,
    /// The groups that it could keep in this step.
    keepable: usize,
    /// The groups of which it is a member now.
    present: usize,
    /// The most groups that it may get, including its earlier ones.
    limit: usize,
}

impl Recipient {
    /// Returns the recipient that consists of `parts`.
    fn sum_of(parts: &[Self]) -> Self {
        parts.iter().fold(Self::default(), |sum, part| Self {
            weight: sum.weight + part.weight,
            earlier: sum.earlier + part.earlier,
            keepable: sum.keepable + part.keepable,
            present: sum.present + part.present,
            limit: sum.limit + part.limit,
        })
    }
}

/// Divides `count` groups in proportion to the weights, and returns each recipient's share.
///
/// With the Sainte-Laguë method (1910), no share grows when a recipient joins, or shrinks when one
/// leaves. Among equals, a group goes where the fewest groups have to move: to the recipient that
/// can keep one more, or else to the emptiest.
fn divide(count: usize, recipients: &[Recipient]) -> Vec<usize> {
    let mut shares = vec![0; recipients.len()];
    for _ in 0..count {
        let priority = |i: &usize| {
            let (r, share) = (recipients[*i], shares[*i]);
            let quotient = r.weight / (2 * (r.earlier + share) + 1) as f64;
            // Positive floating-point numbers have the same order as their bits.
            (quotient.to_bits(), r.keepable > share, Reverse(r.present), Reverse(*i))
        };
        let open = (0..recipients.len())
            .filter(|i| recipients[*i].earlier + shares[*i] < recipients[*i].limit);
        if let Some(next) = open.max_by_key(priority) {
            shares[next] += 1;
        }
    }
    shares
}

/// The cores among which a group may choose.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Candidates {
    PresentMembers,
    AllCores,
}

/// The placement of one pool. A group is an index into `present` and `chosen`, and a core is an
/// index into `cores`.
struct PoolPlacement<'a> {
    /// The nodes of each zone.
    zones: Vec<Vec<&'a NodeInfo>>,
    /// How many members of one group a zone may have.
    members_per_zone_max: usize,
    /// All cores, in the order of `zones`.
    cores: Vec<CoreRef>,
    /// For each core, its index into `zones`.
    zone_by_core: Vec<usize>,
    /// Each group's present members among `cores`: the primary, the backups, the syncing members.
    present: Vec<Vec<usize>>,
    /// The KiB of clean data, by group and core.
    cached_kib: BTreeMap<(usize, usize), u32>,
    /// Each group's chosen members, the primary first.
    chosen: Vec<Vec<usize>>,
    /// For each core, how many more groups it should get in this step.
    vacancies: Vec<usize>,
    /// For each core, the groups that have chosen it in this step.
    groups_by_core: Vec<Vec<usize>>,
    /// The cores that a failed search among [`Candidates::PresentMembers`] has reached. They have
    /// their shares, and their groups can move only to each other. So later searches skip them.
    exhausted_cores: BTreeSet<usize>,
}

impl<'a> PoolPlacement<'a> {
    /// `replicas` must not exceed the number of nodes.
    fn new(
        nodes: &[&'a NodeInfo],
        pool: &[(PgId, &PgEntry)],
        replicas: usize,
        cached: &CachedKibByPg,
    ) -> Self {
        let mut zones: Vec<Vec<&NodeInfo>> = Vec::new();
        for (&node, domain) in nodes.iter().zip(failure_domains(nodes)) {
            match zones.get_mut(domain) {
                Some(zone) => zone.push(node),
                None => zones.push(vec![node]),
            }
        }
        let places = |per_zone: usize| zones.iter().map(|z| z.len().min(per_zone)).sum::<usize>();
        let members_per_zone_max =
            (1..replicas).find(|n| places(*n) >= replicas).unwrap_or(replicas);
        let (mut cores, mut zone_by_core) = (Vec::new(), Vec::new());
        for (index, zone) in zones.iter().enumerate() {
            cores.extend(zone.iter().flat_map(|node| {
                (0..node.ports.len()).map(|i| CoreRef { node: node.id, core: CoreId(i as u16) })
            }));
            zone_by_core.resize(cores.len(), index);
        }
        let indexes: BTreeMap<CoreRef, usize> = cores.iter().copied().zip(0..).collect();
        let present = pool.iter().map(|(_, entry)| {
            entry.in_sync_and_syncing_members().filter_map(|m| indexes.get(&m).copied()).collect()
        });
        let cached_kib = pool.iter().enumerate().flat_map(|(group, (pg, _))| {
            let (sizes, indexes) = (cached.get(pg).into_iter().flatten(), &indexes);
            sizes.filter_map(move |(core, kib)| Some(((group, *indexes.get(core)?), *kib)))
        });
        Self {
            zones,
            members_per_zone_max,
            cores,
            zone_by_core,
            present: present.collect(),
            cached_kib: cached_kib.collect(),
            chosen: vec![Vec::new(); pool.len()],
            vacancies: Vec::new(),
            groups_by_core: Vec::new(),
            exhausted_cores: BTreeSet::new(),
        }
    }

    /// Chooses each group's members at the given positions. Position 0 is the primary.
    fn choose_members(&mut self, positions: std::ops::Range<usize>) {
        if positions.is_empty() {
            return;
        }
        let (is_primary, mut groups) = (positions.start == 0, Vec::from_iter(0..self.chosen.len()));
        self.vacancies = self.shares(is_primary, positions.len() * groups.len());
        self.groups_by_core = vec![Vec::new(); self.cores.len()];
        if is_primary {
            self.choose_warm_primaries();
            // Keep the present primaries first. A backup is the second choice.
            for rank in 0..self.present.iter().map(Vec::len).max().unwrap_or(0) {
                for &group in &groups {
                    let core = self.present[group].get(rank).copied();
                    let is_open =
                        |c: &usize| self.chosen[group].is_empty() && self.vacancies[*c] > 0;
                    if let Some(core) = core.filter(is_open) {
                        self.add(group, core);
                    }
                }
            }
        } else {
            // A group with a new primary goes first, so that it doesn't get a new backup, too.
            groups.sort_by_key(|group| self.present[*group].contains(&self.chosen[*group][0]));
            for &group in &groups {
                for _ in positions.clone() {
                    self.add_by_exchanges(group, Candidates::PresentMembers);
                }
            }
        }
        // The free places are shuffled. So the backups of one node's groups are on many nodes,
        // which share its load if it fails.
        let places = self.vacancies.iter().enumerate().flat_map(|(core, count)| {
            (0..*count)
                .map(move |i| (splitmix64((core << 32 | i << 1 | positions.start) as u64), core))
        });
        let mut places = Vec::from_iter(places);
        places.sort_unstable();
        let mut free = Vec::from_iter(places.into_iter().map(|(_, core)| core));
        for group in groups {
            for _ in self.chosen[group].len()..positions.end {
                self.add_new_member(group, &mut free);
            }
        }
    }

    /// Lets each core that leads fewer groups than its share take those of which it has cached the
    /// most. If all cores have their shares, this does nothing, whatever they have cached.
    ///
    /// A primary gives a group up if it exceeds its share, or has cached less than half as much.
    /// The latter happens in a rolling restart: while the next node leaves, no core exceeds its
    /// share, and the node that has returned would get the next one's groups in place of its own.
    fn choose_warm_primaries(&mut self) {
        // For each core, how many groups it lacks. Negative if it exceeds its share.
        let mut lacking = Vec::from_iter(self.vacancies.iter().map(|share| *share as isize));
        self.present.iter().filter_map(|members| members.first()).for_each(|c| lacking[*c] -= 1);
        let mut warmest_first = Vec::from_iter(self.cached_kib.clone());
        warmest_first.sort_by_key(|(_, kib)| Reverse(*kib));
        // In the second pass, a core that has given a group up takes one that it had to skip.
        for &((group, core), kib) in warmest_first.iter().chain(&warmest_first) {
            let primary = self.present[group].first().copied();
            let is_given_up = primary.is_none_or(|primary| {
                let primarys_kib = self.cached_kib.get(&(group, primary)).copied().unwrap_or(0);
                lacking[primary] < 0 || primarys_kib < kib / 2
            });
            let is_open = is_given_up && self.chosen[group].is_empty();
            if lacking[core] > 0 && is_open && self.may_take(group, core, None) {
                self.add(group, core);
                lacking[core] -= 1;
                if let Some(primary) = primary {
                    lacking[primary] += 1;
                }
            }
        }
    }

    /// Divides `count` members among the zones and their nodes by capacity, and then evenly among
    /// each node's cores. Returns each core's share.
    fn shares(&self, is_primary: bool, count: usize) -> Vec<usize> {
        // A node has at most one member of each group.
        let limit = self.chosen.len();
        let mut cores =
            vec![Recipient { weight: 1.0, limit, ..Recipient::default() }; self.cores.len()];
        for (present, chosen) in self.present.iter().zip(&self.chosen) {
            chosen.iter().for_each(|core| cores[*core].earlier += 1);
            for (rank, core) in present.iter().enumerate() {
                let is_keepable = if is_primary { rank == 0 } else { !chosen.contains(core) };
                cores[*core].keepable += usize::from(is_keepable);
                cores[*core].present += 1;
            }
        }
        let (mut rest, mut cores_by_node) = (&cores[..], Vec::new());
        let nodes_by_zone = Vec::from_iter(self.zones.iter().map(|zone| {
            Vec::from_iter(zone.iter().map(|node| {
                let (own, others) = rest.split_at(node.ports.len());
                rest = others;
                cores_by_node.push(own);
                let weight = node.capacity_bytes.max(1) as f64;
                Recipient { weight, limit, ..Recipient::sum_of(own) }
            }))
        }));
        let zones = Vec::from_iter(nodes_by_zone.iter().map(|nodes| Recipient {
            limit: limit * self.members_per_zone_max.min(nodes.len()),
            ..Recipient::sum_of(nodes)
        }));
        let of_zones = divide(count, &zones).into_iter().zip(&nodes_by_zone);
        let of_nodes = of_zones.flat_map(|(share, nodes)| divide(share, nodes)).zip(cores_by_node);
        of_nodes.flat_map(|(share, cores)| divide(share, cores)).collect()
    }

    fn add(&mut self, group: usize, core: usize) {
        self.chosen[group].push(core);
        self.groups_by_core[core].push(group);
        self.vacancies[core] = self.vacancies[core].saturating_sub(1);
    }

    fn remove(&mut self, group: usize, core: usize) {
        self.chosen[group].retain(|c| *c != core);
        self.groups_by_core[core].retain(|g| *g != group);
        self.vacancies[core] += 1;
    }

    /// The present members of a group that aren't chosen.
    fn unchosen_members(&self, group: usize) -> impl Iterator<Item = usize> {
        self.present[group].iter().copied().filter(move |core| !self.chosen[group].contains(core))
    }

    /// Gives a group one more member, without exceeding any share. Returns the core whose vacancy
    /// this has used, or `None` if there is no way.
    ///
    /// If the group's candidates have their shares already, another group may make room by taking a
    /// different core, and so on. This is the search for an augmenting path of a bipartite
    /// matching.
    fn add_by_exchanges(&mut self, group: usize, candidates: Candidates) -> Option<usize> {
        let only_present = candidates == Candidates::PresentMembers;
        let new_cores = if only_present { 0 } else { self.cores.len() };
        // For each core that the search has reached: the group that would take it, and the core
        // that this group would give up.
        let mut takers: BTreeMap<usize, (usize, Option<usize>)> = BTreeMap::new();
        let mut queue = VecDeque::from([(group, None)]);
        let vacant = 'search: loop {
            let Some((taker, given_up)) = queue.pop_front() else {
                if only_present {
                    self.exhausted_cores.extend(takers.into_keys());
                }
                return None;
            };
            for core in self.unchosen_members(taker).chain(0..new_cores) {
                if takers.contains_key(&core)
                    || (only_present && self.exhausted_cores.contains(&core))
                    || !self.may_take(taker, core, given_up)
                {
                    continue;
                }
                takers.insert(core, (taker, given_up));
                if self.vacancies[core] > 0 {
                    break 'search core;
                }
                // A group is visited once for each member, because the zones that it may take
                // depend on the member that it gives up.
                queue.extend(self.groups_by_core[core].iter().rev().map(|g| (*g, Some(core))));
            }
        };
        let mut next = Some(vacant);
        while let Some(core) = next {
            let (taker, given_up) = takers[&core];
            self.add(taker, core);
            if let Some(given_up) = given_up {
                self.remove(taker, given_up);
            }
            next = given_up;
        }
        Some(vacant)
    }

    /// Whether a group may get `core`, after it has given up the chosen member `given_up`.
    ///
    /// A node has at most one member of a group. So a member can't move to another core of its
    /// node either: its dirty data couldn't be copied there.
    fn may_take(&self, group: usize, core: usize, given_up: Option<usize>) -> bool {
        let node: NodeId = self.cores[core].node;
        let is_on_node = |other: &usize| self.cores[*other].node == node;
        let is_in_zone = |other: &&usize| self.zone_by_core[**other] == self.zone_by_core[core];
        let kept = || self.chosen[group].iter().filter(|c| Some(**c) != given_up);
        !kept().any(is_on_node)
            && kept().filter(is_in_zone).count() < self.members_per_zone_max
            && !self.present[group].iter().any(|c| *c != core && is_on_node(c))
    }

    /// Gives a group one more member. `free` lists each core once for each of its vacancies.
    fn add_new_member(&mut self, group: usize, free: &mut Vec<usize>) {
        if let Some(at) = free.iter().rposition(|core| self.may_take(group, *core, None)) {
            return self.add(group, free.swap_remove(at));
        }
        if let Some(used) = self.add_by_exchanges(group, Candidates::AllCores) {
            if let Some(at) = free.iter().position(|core| *core == used) {
                free.swap_remove(at);
            }
            return;
        }
        // A core gets more than its share, which is better than a missing replica.
        let all = self.unchosen_members(group).chain(0..self.cores.len());
        let suitable = all.filter(|core| self.may_take(group, *core, None));
        if let Some(core) = suitable.min_by_key(|core| self.groups_by_core[*core].len()) {
            self.add(group, core);
        }
    }
}

/// SplitMix64's finaliser.
pub(crate) fn splitmix64(mut z: u64) -> u64 {
    z = z.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
#[path = "placement_tests.rs"]
mod tests;
