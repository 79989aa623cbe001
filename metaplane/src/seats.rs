//! Plans which metadata servers vote and lead in which metadata shards. The planner does no I/O: it
//! takes the current state and returns the next changes.
//!
//! A cluster may have more servers than a shard has voters. Then each server votes in only some of
//! the shards (it has a *seat* there), so more servers can apply more commands in total.
//!
//! Seats move to a new server one change at a time, without downtime. If the leader fails after any
//! change, the next leader continues from the current state.
//!
//! A shard's voters are spread over the zones first, and the seats over the servers second (R257).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The ids of the servers that vote in each metadata shard, indexed by the shard's number.
pub(crate) type VotersByShard = Vec<BTreeSet<u64>>;

/// The next change to the voters of a metadata shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShardVoterChange {
    /// Makes the server `id` a voter of the metadata shard.
    Add { shard: usize, id: u64 },
    /// Removes the server `id` from the voters of the metadata shard.
    Remove { shard: usize, id: u64 },
}

/// Returns how many voters each metadata shard should have. A configured `voters` of 0 means all
/// servers.
fn voters_per_shard(voters: usize, servers: usize) -> usize {
    if voters == 0 { servers } else { voters.min(servers) }
}

/// Returns the initial voters of each metadata shard. They are spread evenly: the numbers of shards
/// in which the servers vote differ by one at most.
pub(crate) fn initial_voters(servers: &BTreeSet<u64>, shards: u8, voters: usize) -> VotersByShard {
    let each = voters_per_shard(voters, servers.len());
    let seats = |shard| servers.iter().cycle().skip(shard * each).take(each).copied().collect();
    (0..usize::from(shards)).map(seats).collect()
}

fn count_shards_with_voter(voters_by_shard: &VotersByShard, id: u64) -> usize {
    voters_by_shard.iter().filter(|s| s.contains(&id)).count()
}

/// Returns the next steps towards an even spread of Raft voters over `servers` and their `zones`,
/// in their order. `voters` is the desired number of voters per metadata shard. Zones count only if
/// each server has one.
///
/// Voters that aren't in `servers` are removed. A shard loses a voter only when it has more than it
/// needs. Any other server keeps a seat, because the cluster knows a server only by its seats.
pub(crate) fn next_voter_changes(
    voters_by_shard: &VotersByShard,
    servers: &BTreeSet<u64>,
    zones: &BTreeMap<u64, String>,
    voters: usize,
) -> Vec<ShardVoterChange> {
    use ShardVoterChange::{Add, Remove};
    let each = voters_per_shard(voters, servers.len());
    let loads = servers.iter().map(|id| (*id, count_shards_with_voter(voters_by_shard, *id)));
    let loads = BTreeMap::from_iter(loads);
    let has_zones = servers.iter().all(|id| zones.contains_key(id));
    // The number of the voters `here`, apart from `without`, that are in the zone of `id`.
    let in_zone_of = |id: u64, here: &BTreeSet<u64>, without: u64| {
        let others = here.intersection(servers).filter(|other| **other != without);
        others.filter(|other| has_zones && zones.get(*other) == zones.get(&id)).count()
    };
    for (shard, here) in voters_by_shard.iter().enumerate() {
        let stay = here.intersection(servers).count();
        let rank = |id: u64| (in_zone_of(id, here, id), loads[&id], id);
        if stay < each
            && let Some(&id) = servers.difference(here).min_by_key(|id| rank(**id))
        {
            return vec![Add { shard, id }];
        }
        if let Some(&id) = here.difference(servers).next() {
            return vec![Remove { shard, id }];
        }
        if stay > each
            && let Some(&id) = here.iter().max_by_key(|id| (loads[*id] > 1, rank(**id)))
        {
            return vec![Remove { shard, id }];
        }
    }
    // Every shard has the right number of voters. Lists each way to give a seat of `old` to `new`
    // that makes no zone more crowded. Its gain is in pairs of voters that share a zone, and then
    // in the difference of the loads.
    let mut replacements = Vec::new();
    for (shard, here) in voters_by_shard.iter().enumerate() {
        for (&old, &new) in
            here.iter().flat_map(|old| servers.difference(here).map(move |new| (old, new)))
        {
            let pairs = in_zone_of(old, here, old).checked_sub(in_zone_of(new, here, old));
            let load = loads[&old].saturating_sub(loads[&new]);
            replacements.extend(pairs.map(|pairs| ((pairs, load), shard, old, new)));
        }
    }
    replacements.sort_by_key(|(gain, ..)| Reverse(*gain));
    for &(_, shard, old, new) in replacements.iter().take_while(|(gain, ..)| *gain >= (0, 2)) {
        let (add, remove) = (Add { shard, id: new }, Remove { shard, id: old });
        if loads[&old] > 1 {
            return vec![add, remove];
        }
        // This is the last seat of `old`, so it first gets one in another shard.
        let mut seats = replacements.iter().filter(|(.., taker)| *taker == old);
        if let Some(&(_, other, giver, _)) = seats.find(|(_, _, id, _)| *id == new || loads[id] > 1)
        {
            return vec![
                Add { shard: other, id: old },
                add,
                remove,
                Remove { shard: other, id: giver },
            ];
        }
    }
    Vec::new()
}

/// Returns the next leadership transfer that evens out how many metadata shards each server leads,
/// as the shard and its new leader. `leaders` has the leader of each shard. `candidates_by_shard`
/// has the servers that could lead each shard.
pub(crate) fn next_leadership_transfer(
    leaders: &[u64],
    candidates_by_shard: &VotersByShard,
) -> Option<(usize, u64)> {
    leaders
        .iter()
        .find_map(|busy| next_transfer_to_relieve_server(*busy, leaders, candidates_by_shard))
}

/// Returns the next Raft leadership transfer, as metadata shard and new leader, that helps
/// `overloaded_server` to lead one shard less. Several transfers may be needed: A gives a shard to
/// B, and B gives another shard to C.
fn next_transfer_to_relieve_server(
    overloaded_server: u64,
    leaders: &[u64],
    candidates_by_shard: &VotersByShard,
) -> Option<(usize, u64)> {
    let leads = |id: u64| leaders.iter().filter(|l| **l == id).count();
    // Search breadth first for a server that leads at least two shards fewer than
    // `overloaded_server`. An edge from A to B means that B could lead a shard that A leads now.
    //
    // The path that is found is a chain of leadership transfers, which are carried out in reverse
    // order. So return the transfer at the end of the path.
    let mut transfer_to: BTreeMap<u64, Option<(usize, u64)>> =
        BTreeMap::from([(overloaded_server, None)]);
    let mut queue = VecDeque::from([overloaded_server]);
    while let Some(from) = queue.pop_front() {
        if leads(from) + 2 <= leads(overloaded_server) {
            return transfer_to[&from];
        }
        for (shard, _) in leaders.iter().enumerate().filter(|(_, leader)| **leader == from) {
            for &next_leader in candidates_by_shard.get(shard).into_iter().flatten() {
                transfer_to.entry(next_leader).or_insert_with(|| {
                    queue.push_back(next_leader);
                    Some((shard, next_leader))
                });
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn apply(seats: &mut VotersByShard, step: ShardVoterChange) {
        let changed = match step {
            ShardVoterChange::Add { shard, id } => seats[shard].insert(id),
            ShardVoterChange::Remove { shard, id } => seats[shard].remove(&id),
        };
        assert!(changed, "{step:?} changes nothing");
    }

    /// Executes the plan, and checks that the result is fair.
    fn settle(seats: &mut VotersByShard, servers: &BTreeSet<u64>, voters: usize) {
        let each = voters_per_shard(voters, servers.len());
        let mut steps = 0;
        while let Some(&step) = next_voter_changes(seats, servers, &BTreeMap::new(), voters).first()
        {
            let before: Vec<usize> = seats.iter().map(BTreeSet::len).collect();
            apply(seats, step);
            for (shard, had) in before.into_iter().enumerate() {
                let has = seats[shard].len();
                assert!(has >= had.min(each), "shard {shard} has {has} voters of {each}");
            }
            steps += 1;
            assert!(steps <= 8 * seats.len() * (servers.len() + 1), "never ends: {seats:?}");
        }
        let loads: Vec<usize> =
            servers.iter().map(|id| count_shards_with_voter(seats, *id)).collect();
        let (min, max) = (loads.iter().min().unwrap(), loads.iter().max().unwrap());
        assert!(max - min <= 1, "{loads:?}: {seats:?}");
        assert!(seats.iter().all(|s| s.len() == each && s.is_subset(servers)), "{seats:?}");
    }

    proptest! {
        #[test]
        fn servers_come_and_go_and_each_has_its_part_of_the_shards(
            count in 1_u64..8,
            shards in 1_u8..20,
            voters in 0_usize..6,
            changes in prop::collection::vec((any::<bool>(), 1_u64..20), 0..12),
        ) {
            let mut servers: BTreeSet<u64> = (1..=count).collect();
            let mut seats = initial_voters(&servers, shards, voters);
            let steps = next_voter_changes(&seats, &servers, &BTreeMap::new(), voters);
            prop_assert!(steps.is_empty(), "founded as it should be");
            for (comes, id) in changes {
                if comes {
                    servers.insert(id);
                } else if servers.len() > 1 {
                    servers.remove(&id);
                }
                settle(&mut seats, &servers, voters);
            }
        }

        #[test]
        fn each_shard_gets_its_voters_from_different_zones(
            names in (1_usize..5).prop_flat_map(|n| Just(["a", "b", "c"].repeat(n)).prop_shuffle()),
            more_shards in 0_usize..8,
            interruptions in prop::collection::vec(1_usize..4, 0..6),
        ) {
            let zones: BTreeMap<u64, String> =
                (1..).zip(names.into_iter().map(String::from)).collect();
            let servers: BTreeSet<u64> = zones.keys().copied().collect();
            let mut seats = initial_voters(&servers, (servers.len() / 3 + more_shards) as u8, 3);
            for round in 0..200 {
                let steps = next_voter_changes(&seats, &servers, &zones, 3);
                for step in steps.into_iter().take(interruptions.get(round).copied().unwrap_or(4)) {
                    apply(&mut seats, step);
                    prop_assert!(seats.iter().all(|s| s.len() >= 3), "{seats:?}");
                    prop_assert!(servers.iter().all(|id| count_shards_with_voter(&seats, *id) > 0));
                }
            }
            prop_assert!(next_voter_changes(&seats, &servers, &zones, 3).is_empty(), "it ends");
            for here in &seats {
                let names: BTreeSet<&String> = here.iter().map(|id| &zones[id]).collect();
                prop_assert_eq!((here.len(), names.len()), (3, 3), "{:?}", seats);
            }
        }

        #[test]
        fn leads_are_spread_as_evenly_as_seats_allow(
            count in 1_u64..8,
            shards in 1_u8..20,
            voters in 1_usize..4,
            first in any::<prop::sample::Index>(),
        ) {
            let servers: BTreeSet<u64> = (1..=count).collect();
            let seats = initial_voters(&servers, shards, voters);
            let mut leaders: Vec<u64> =
                seats.iter().map(|s| *s.iter().nth(first.index(s.len())).unwrap()).collect();
            for _ in 0..200 {
                let transfer = next_leadership_transfer(&leaders, &seats);
                let Some((shard, next_leader)) = transfer else { break };
                prop_assert!(seats[shard].contains(&next_leader) && leaders[shard] != next_leader);
                leaders[shard] = next_leader;
            }
            prop_assert_eq!(next_leadership_transfer(&leaders, &seats), None, "it ends");
            // No server leads two shards more than any server to which one of its leaderships could
            // move, directly or through others.
            let leads = |id: u64| leaders.iter().filter(|l| **l == id).count();
            for id in servers {
                let mut heirs = BTreeSet::from([id]);
                for _ in 0..leaders.len() {
                    let led = seats.iter().zip(&leaders).filter(|(_, l)| heirs.contains(l));
                    heirs = led.flat_map(|(s, _)| s.iter().copied()).chain([id]).collect();
                }
                let least = heirs.iter().map(|h| leads(*h)).min();
                prop_assert!(least.is_some_and(|l| leads(id) <= l + 1), "{leaders:?} of {seats:?}");
            }
        }
    }

    #[test]
    fn a_server_that_does_not_answer_leads_nothing() {
        let candidates_by_shard =
            vec![BTreeSet::from([1]), BTreeSet::from([1, 2]), BTreeSet::from([1])];
        assert_eq!(next_leadership_transfer(&[1, 1, 1], &candidates_by_shard), Some((1, 2)));
        assert_eq!(next_leadership_transfer(&[1, 2, 1], &candidates_by_shard), None);
    }
}
