//! Tests the plan with a model cluster that executes it, one step at a time.

use super::*;
use crate::nodes::planner::PgPlanner;
use ebb_dataplane_protocol::{CoreId, MapVersion, PgEpoch};
use ebb_metaplane_protocol::placement::place_pgs;
use std::cell::RefCell;

const GROUPS: u16 = 64;

struct ModelCluster {
    planner: RefCell<PgPlanner>,
    map: ClusterMap,
    replicas: u8,
    alive: BTreeSet<NodeId>,
    cut_off: BTreeSet<NodeId>,
    membership_requests: Vec<(NodeId, PgMembershipRequestLists)>,
    busy: BTreeSet<PgId>,
    waiting: BTreeSet<PgId>,
    fully_replicated: BTreeMap<CoreRef, MapVersion>,
    copies_seen: usize,
    least: usize,
}

fn on(node: u32) -> CoreRef {
    CoreRef { node: NodeId(node), core: CoreId(0) }
}

impl ModelCluster {
    /// A cluster of `nodes` nodes. The first one holds every group alone.
    fn new(nodes: u32, replicas: u8) -> Self {
        let mut cluster = Self {
            planner: RefCell::default(),
            map: ClusterMap { version: MapVersion(1), ..ClusterMap::default() },
            replicas,
            alive: BTreeSet::new(),
            cut_off: BTreeSet::new(),
            membership_requests: Vec::new(),
            busy: BTreeSet::new(),
            waiting: BTreeSet::new(),
            fully_replicated: BTreeMap::new(),
            copies_seen: 0,
            least: usize::MAX,
        };
        (1..=nodes).for_each(|n| cluster.join(n));
        let held = PgEntry { epoch: PgEpoch(1), members: vec![on(1)], ..PgEntry::default() };
        cluster.map.pgs = vec![held; usize::from(GROUPS)];
        cluster
    }

    fn join(&mut self, n: u32) {
        self.map.nodes.push(NodeInfo {
            id: NodeId(n),
            store: u128::from(n),
            state: NodeState::Active,
            host: "h".into(),
            ports: vec![1],
            capacity_bytes: 1 << 30,
            zone: String::new(),
            machine_id: 0,
        });
        self.map.version.0 += 1;
        self.alive.insert(NodeId(n));
        self.fully_replicated.insert(on(n), MapVersion(u64::MAX));
    }

    fn set_state(&mut self, n: usize, state: NodeState) {
        self.map.nodes[n - 1].state = state;
        self.map.version.0 += 1;
    }

    fn lose(&mut self, n: u32) {
        self.alive.remove(&NodeId(n));
        self.cut_off.insert(NodeId(n));
    }

    fn plan(&self) -> Vec<(PgId, PgMembershipChange)> {
        let known = PgMembershipPlanInput {
            map: &self.map,
            default_replica_count: self.replicas,
            alive_nodes: &self.alive,
            lease_expired_nodes: &self.cut_off,
            bucket_reach: &NodesByBucketReach::default(),
            cache_reports: &CacheReports::default(),
            membership_requests_by_node: &self.membership_requests,
            pgs_with_unfinished_change: &self.busy,
            map_version_by_synced_primary: &self.fully_replicated,
            pgs_waiting_for_lost_node: &self.waiting,
            operator_requested_members: &TargetMembers::new(),
            running_change_count: 0,
            should_run_data_nodes: true,
            is_cluster_shutting_down: false,
        };
        self.planner.borrow_mut().plan(&known).1
    }

    /// Executes the plan. Then primaries ask to make their syncing members in-sync.
    fn run_round(&mut self) -> usize {
        let steps = self.plan();
        for (pg, step) in &steps {
            self.map.version.0 += 1;
            let e = &mut self.map.pgs[usize::from(pg.0)];
            e.epoch = PgEpoch(e.epoch.0 + 1);
            match *step {
                PgMembershipChange::TakeOver(to) => {
                    assert!(e.members[1..].contains(&to), "R44");
                    e.members.remove(0);
                    e.members.retain(|m| *m != to);
                    e.members.insert(0, to);
                }
                PgMembershipChange::HandOver(to) => {
                    assert!(e.members[1..].contains(&to), "R44");
                    e.members.retain(|m| *m != to);
                    e.members.insert(0, to);
                }
                PgMembershipChange::Add(who) => {
                    assert!(
                        e.in_sync_and_syncing_members().all(|m| m.node != who.node),
                        "one copy on a node"
                    );
                    e.syncing.push(who);
                }
                PgMembershipChange::InSync(who) => {
                    e.syncing.retain(|m| *m != who);
                    e.members.push(who);
                }
                PgMembershipChange::Replace(to) => {
                    let can_copy = |p: CoreRef| self.alive.contains(&p.node) && to.is_some();
                    assert!(!e.primary().is_some_and(can_copy), "it needs S3, and a copy doesn't");
                    assert!(!self.waiting.contains(pg), "R24");
                    (e.members, e.syncing) = (Vec::from_iter(to), Vec::new());
                }
                PgMembershipChange::Stay => e.moving = false,
                PgMembershipChange::Lost(who) | PgMembershipChange::Surplus(who) => {
                    assert_ne!(e.primary(), Some(who), "R43");
                    e.members.retain(|m| *m != who);
                    e.syncing.retain(|m| *m != who);
                }
            }
        }
        let copies: usize = self.map.pgs.iter().map(|e| e.syncing.len()).sum();
        self.copies_seen = self.copies_seen.max(copies);
        self.least =
            self.least.min(self.map.pgs.iter().map(|e| e.members.len()).min().expect("groups"));
        self.membership_requests.clear();
        for n in &self.alive {
            let mut w = PgMembershipRequestLists::default();
            for (i, e) in self.map.pgs.iter().enumerate() {
                if e.primary().is_some_and(|p| p.node == *n) {
                    let request = |m: &CoreRef| PgMembershipRequest {
                        pg: PgId(i as u16),
                        epoch: e.epoch,
                        member: *m,
                    };
                    w.members_to_mark_in_sync.extend(e.syncing.iter().map(request));
                }
            }
            self.membership_requests.push((*n, w));
        }
        steps.len()
    }

    fn settle(&mut self) {
        (self.copies_seen, self.least) = (0, usize::MAX);
        for _ in 0..1000 {
            if self.run_round() == 0 {
                return;
            }
        }
        panic!("the plan never ends: {:?}", self.plan());
    }

    fn fully_replicated(&self) -> bool {
        let nodes: Vec<&NodeInfo> =
            self.map.nodes.iter().filter(|n| self.alive.contains(&n.id)).collect();
        let wanted = place_pgs(&self.map, &nodes, self.replicas, &Default::default());
        self.map.pgs_in_use().all(|(pg, e)| has_target_members(e, &wanted[&pg]))
    }
}

#[test]
fn groups_get_their_members_a_few_at_a_time_and_their_best_primary() {
    let mut cluster = ModelCluster::new(3, 2);
    cluster.settle();
    assert!(cluster.fully_replicated());
    assert_eq!((cluster.copies_seen, cluster.least), (CONCURRENT_PG_CHANGES_MAX, 1));
    let of = |n: u32| cluster.map.pgs.iter().filter(|e| e.primary() == Some(on(n))).count();
    assert!((1..=3).all(|n| of(n) >= 10), "primaries are spread: {:?}", [of(1), of(2), of(3)]);
    // A fourth node gets its share. Each group keeps at least two copies meanwhile.
    cluster.join(4);
    cluster.settle();
    assert!(cluster.fully_replicated());
    assert_eq!(cluster.least, 2);
    // When it is drained, it gives all groups back.
    cluster.set_state(4, NodeState::Draining);
    cluster.settle();
    assert_eq!(cluster.map.pgs_of_node(NodeId(4)).count(), 0);
    assert_eq!(cluster.least, 2);
}

#[test]
fn a_lost_node_is_replaced_everywhere() {
    let mut cluster = ModelCluster::new(3, 2);
    cluster.settle();
    let led: Vec<usize> =
        (0..64).filter(|i| cluster.map.pgs[*i].primary() == Some(on(2))).collect();
    let heirs: Vec<CoreRef> = led.iter().map(|i| cluster.map.pgs[*i].members[1]).collect();
    cluster.lose(2);
    // Failures are handled at once, for all groups.
    cluster.run_round();
    for (i, next_leader) in led.iter().zip(heirs) {
        assert_eq!(cluster.map.pgs[*i].primary(), Some(next_leader));
    }
    assert_eq!(cluster.map.pgs_of_node(NodeId(2)).count(), 0);
    cluster.settle();
    assert!(cluster.fully_replicated());
}

#[test]
fn a_takeover_needs_an_expired_lease_and_a_member_in_contact() {
    let mut cluster = ModelCluster::new(3, 2);
    cluster.settle();
    cluster.alive.remove(&NodeId(2));
    let before = cluster.map.clone();
    // Node 2 is silent, but not cut off.
    assert!(
        cluster.plan().iter().all(|(_, s)| !matches!(
            s,
            PgMembershipChange::TakeOver(_) | PgMembershipChange::Lost(_)
        ))
    );
    // Groups whose primary and backup are both lost wait, and keep their members.
    cluster.lose(2);
    cluster.lose(3);
    let is_lost = |(_, e): &(PgId, &PgEntry)| !e.members.contains(&on(1));
    cluster.waiting = before.pgs_in_use().filter(is_lost).map(|(pg, _)| pg).collect();
    for (pg, step) in cluster.plan() {
        let e = &before.pgs[usize::from(pg.0)];
        assert!(e.members.contains(&on(1)), "{pg} {step:?}");
    }
    cluster.settle();
    for (was, e) in before.pgs.iter().zip(&cluster.map.pgs) {
        if !was.members.contains(&on(1)) {
            assert_eq!(was.members, e.members);
        }
    }
}

#[test]
fn no_member_is_dropped_while_the_primary_is_silent() {
    let mut cluster = ModelCluster::new(3, 2);
    cluster.settle();
    // The lost member may be the last one.
    cluster.alive.remove(&NodeId(1));
    cluster.lose(2);
    let steps = cluster.plan();
    assert!(
        steps.iter().any(|(_, s)| *s == PgMembershipChange::Lost(on(2))),
        "its primary is in contact"
    );
    for (pg, step) in steps {
        let primary = cluster.map.pgs[usize::from(pg.0)].primary();
        assert_ne!(primary, Some(on(1)), "{pg} {step:?}");
    }
}

#[test]
fn a_syncing_member_never_takes_over_and_goes_when_it_is_lost() {
    let mut cluster = ModelCluster::new(2, 2);
    cluster.run_round();
    let pg = cluster.map.pgs.iter().position(|e| !e.syncing.is_empty()).expect("added");
    cluster.membership_requests.clear();
    cluster.waiting = (0..GROUPS).map(PgId).collect();
    cluster.lose(1);
    assert!(cluster.plan().is_empty(), "R44");
    cluster.cut_off.clear();
    cluster.alive.insert(NodeId(1));
    cluster.lose(2);
    assert!(cluster.plan().contains(&(PgId(pg as u16), PgMembershipChange::Lost(on(2)))));
}

#[test]
fn only_the_primarys_requests_of_this_epoch_count() {
    let mut cluster = ModelCluster::new(3, 3);
    cluster.settle();
    let e = cluster.map.pgs[5].clone();
    let (primary, member) = (e.members[0], e.members[1]);
    let request = |epoch, member| PgMembershipRequestLists {
        members_to_remove: vec![PgMembershipRequest { pg: PgId(5), epoch, member }],
        members_to_mark_in_sync: vec![PgMembershipRequest { pg: PgId(5), epoch, member }],
        ..PgMembershipRequestLists::default()
    };
    let last = PgEpoch(e.epoch.0 - 1);
    for (node, membership_requests) in [
        (member.node, request(e.epoch, primary)),
        (member.node, request(e.epoch, e.members[2])),
        (primary.node, request(last, member)),
        (primary.node, request(e.epoch, primary)),
    ] {
        cluster.membership_requests = vec![(node, membership_requests)];
        assert!(cluster.plan().is_empty(), "{node} {:?}", cluster.membership_requests);
    }
    cluster.membership_requests = vec![(primary.node, request(e.epoch, member))];
    assert_eq!(cluster.plan(), [(PgId(5), PgMembershipChange::Lost(member))]);
}

#[test]
fn groups_with_one_copy_move_by_copies_unless_there_is_no_node() {
    let mut cluster = ModelCluster::new(4, 1);
    let shares =
        |cluster: &ModelCluster| [1, 2, 3, 4].map(|n| cluster.map.pgs_of_node(NodeId(n)).count());
    cluster.settle();
    assert_eq!((shares(&cluster), cluster.least), ([16; 4], 1));
    cluster.set_state(4, NodeState::Leaving);
    cluster.settle();
    assert_eq!((shares(&cluster), cluster.least), ([22, 21, 21, 0], 1));
    // A lost node keeps only the groups that wait for it, and holds up no other move.
    cluster.waiting = cluster.map.pgs_of_node(NodeId(1)).map(|(pg, _)| pg).take(3).collect();
    cluster.lose(1);
    cluster.set_state(3, NodeState::Draining);
    cluster.settle();
    assert_eq!(shares(&cluster), [3, 61, 0, 0]);
    cluster.set_state(2, NodeState::Draining);
    cluster.settle();
    assert_eq!(shares(&cluster), [3, 0, 0, 0]);
    cluster.join(5);
    cluster.settle();
    assert_eq!(cluster.map.pgs_of_node(NodeId(5)).count(), 61);
}

#[test]
fn a_frozen_group_without_a_step_takes_writes_again() {
    let mut cluster = ModelCluster::new(1, 1);
    cluster.map.pgs[3].moving = true;
    assert_eq!(cluster.plan(), [(PgId(3), PgMembershipChange::Stay)]);
    cluster.busy.insert(PgId(3));
    assert_eq!(cluster.plan(), []);
}

#[test]
fn with_one_member_wanted_the_others_leave() {
    let mut cluster = ModelCluster::new(3, 2);
    cluster.settle();
    cluster.replicas = 1;
    cluster.settle();
    assert!(cluster.map.pgs.iter().all(|e| e.members.len() == 1 && e.syncing.is_empty()));
}

#[test]
fn promised_copies_stay_and_groups_that_move_are_left_alone() {
    let mut cluster = ModelCluster::new(3, 2);
    cluster.settle();
    cluster.map.pgs.iter_mut().for_each(|e| e.min_in_sync = 2);
    cluster.set_state(3, NodeState::Draining);
    cluster.set_state(2, NodeState::Draining);
    cluster.settle();
    assert!(cluster.map.pgs.iter().all(|e| e.members.len() == 2), "R48");
    let mut cluster = ModelCluster::new(3, 2);
    cluster.busy = (0..GROUPS).map(PgId).collect();
    assert!(cluster.plan().is_empty());
}

#[test]
fn no_primary_hands_over_before_its_members_have_everything() {
    let mut cluster = ModelCluster::new(3, 2);
    cluster.fully_replicated.clear();
    cluster.settle();
    let others = |cluster: &ModelCluster| {
        cluster.map.pgs.iter().filter(|e| e.primary() != Some(on(1))).count()
    };
    assert_eq!(others(&cluster), 0, "no primary handed over");
    cluster.fully_replicated.insert(on(1), MapVersion(6));
    cluster.map.pgs.iter_mut().for_each(|e| e.since_map_version = MapVersion(7));
    assert!(cluster.plan().is_empty(), "reported before the group changed its primary");
    cluster.fully_replicated.insert(on(1), MapVersion(7));
    cluster.settle();
    assert!(others(&cluster) > 0);
}

/// R208, R209: the nodes' groups arrive while the nodes join one by one.
#[test]
fn a_hundred_nodes_get_their_shares_and_then_nothing_is_planned() {
    for replicas in [1, 2] {
        let mut cluster = ModelCluster::new(0, replicas);
        cluster.map.pgs = vec![PgEntry::default(); 2048];
        for n in 1..=100 {
            cluster.join(n);
            cluster.map.nodes[n as usize - 1].ports = vec![1; 16];
            let cores = (0..16).map(|core| CoreRef { core: CoreId(core), ..on(n) });
            cluster.fully_replicated.extend(cores.map(|core| (core, MapVersion(u64::MAX))));
            if n % 25 == 0 {
                cluster.run_round();
            }
        }
        cluster.settle();
        let (mut led, mut held) = (BTreeMap::new(), BTreeMap::new());
        for entry in &cluster.map.pgs {
            *led.entry(entry.members[0]).or_insert(0) += 1;
            entry.members.iter().for_each(|m| *held.entry(*m).or_insert(0) += 1);
        }
        assert_eq!((led.len(), led.values().max()), (1600, Some(&2)), "{replicas} copies");
        assert_eq!(held.values().max(), Some(&(replicas + 1)), "{replicas} copies");
        let counts = cluster.planner.borrow().counts;
        assert_eq!(counts.placements, 4, "one for each set of nodes");
        assert!((0..10).all(|_| cluster.run_round() == 0));
        assert_eq!(cluster.planner.borrow().counts, counts, "quiet rounds");
        // A new leader has no placement, and moves nothing.
        cluster.planner = RefCell::default();
        assert_eq!(cluster.plan(), []);
    }
}

/// A change that was planned for the previous set of nodes may be committed after the new
/// placement.
#[test]
fn a_group_that_arrives_on_another_core_of_its_target_node_stays_there() {
    let mut cluster = ModelCluster::new(2, 2);
    cluster.map.nodes.iter_mut().for_each(|node| node.ports = vec![1; 2]);
    cluster.map.pgs = vec![PgEntry::default(); 64];
    let (pg, PgMembershipChange::Replace(Some(to))) = cluster.plan()[0] else {
        panic!("no member")
    };
    let other = CoreRef { core: CoreId(1 - to.core.0), ..to };
    cluster.map.pgs[usize::from(pg.0)].members = vec![other];
    cluster.map.version.0 += 1;
    cluster.settle();
    let members = &cluster.map.pgs[usize::from(pg.0)].members;
    assert!(members.len() == 2 && members.contains(&other), "{members:?}");
}
