//! The plan with a simulated StatefulSet, whose pods come and go late, crash, and are scaled by
//! hand.

use super::*;
use crate::plan::tests::Toy;
use ebb_metaplane_protocol::admin::UnreachableNode;
use proptest::prelude::*;

struct World {
    toy: Toy,
    set: StatefulSetState,
    /// The node whose store is on each volume.
    stores: BTreeMap<u32, NodeId>,
    /// Whether a new claim gets a volume.
    can_provision: bool,
}

impl World {
    fn new(nodes: u32) -> Self {
        let set =
            StatefulSetState { name: "data".into(), replicas: 1, ..StatefulSetState::default() };
        let mut world =
            Self { toy: Toy::new(nodes), set, stores: BTreeMap::new(), can_provision: true };
        world.settle();
        world
    }

    fn turn(&mut self) {
        self.carry_out_plan();
        self.toy.acknowledge();
    }

    fn carry_out_plan(&mut self) {
        for step in self.set.plan(&self.toy.status) {
            match step {
                ReconcileStep::Admin(call) => self.toy.carry_out(call),
                ReconcileStep::Scale(n) => {
                    for at in n..self.set.replicas {
                        assert!(!self.holds(at), "I8: pod {at} goes before its drain");
                    }
                    (self.set.replicas, self.set.replicas_last_set_by_controller) = (n, Some(n));
                }
                ReconcileStep::DeleteClaim(at) => {
                    assert!(!self.holds(at), "I8: the volume {at} has groups");
                    self.set.pvcs_by_ordinal.insert(at, PvcState::Deleted);
                }
                ReconcileStep::DeletePod(at) => self.kill(at),
            }
        }
    }

    /// `deploy/change-disks` gives the template another size or class.
    fn change_template(&mut self) {
        self.set.outdated_pvc_ordinals = self.set.pvcs_by_ordinal.keys().copied().collect();
    }

    fn holds(&self, at: u32) -> bool {
        self.stores.get(&at).is_some_and(|node| has_placement_groups(&self.toy.status, *node))
    }

    /// The pod ends without a hand-over, and all its groups are dirty.
    fn kill(&mut self, at: u32) {
        let status = &mut self.toy.status;
        let node = self.set.pods_by_ordinal.remove(&at).and(self.stores.get(&at));
        if let Some(&node) = node.filter(|node| status.map.node(**node).is_some()) {
            let waiting = status.map.pgs_of_node(node).map(|(pg, _)| pg).collect();
            status.cut_off.retain(|c| c.node != node);
            status.cut_off.push(UnreachableNode { node, since_ms: 0, waiting });
        }
    }

    /// The pod is deleted, and its node hands over first. Only an active node keeps its place.
    fn stop(&mut self, at: u32) {
        let is_active = |node: &&NodeId| {
            self.toy.status.map.node(**node).is_some_and(|n| n.state == NodeState::Active)
        };
        if let Some(&node) = self.stores.get(&at).filter(is_active)
            && self.set.pods_by_ordinal.remove(&at).is_some()
        {
            self.toy.stop(node);
        }
    }

    /// Kubernetes sees to one ordinal.
    fn tend(&mut self, at: u32) {
        if at >= self.set.replicas {
            self.kill(at);
        }
        if !self.set.pods_by_ordinal.contains_key(&at)
            && self.set.pvcs_by_ordinal.get(&at) == Some(&PvcState::Deleted)
        {
            self.set.pvcs_by_ordinal.remove(&at);
            self.set.outdated_pvc_ordinals.remove(&at);
            let lost = self.stores.remove(&at);
            if let Some(report) = self.toy.status.nodes.iter_mut().find(|n| Some(n.node) == lost) {
                report.heartbeat_age_ms = None;
            }
        }
        // A node that has left asks for its removal. Its container then starts again.
        if let Some(&node) = self.stores.get(&at)
            && self.set.pods_by_ordinal.contains_key(&at)
            && self.toy.status.map.may_node_return(node)
            && self.toy.status.has_node_handed_over(node)
        {
            self.toy.carry_out(AdminCall::SetNodeState { node, state: NodeState::Gone });
        }
        if at < self.set.replicas {
            self.set.pods_by_ordinal.insert(at, PodState::default());
            self.set.pvcs_by_ordinal.entry(at).or_insert(PvcState::Old);
            match self.stores.get(&at).filter(|node| self.toy.status.map.node(**node).is_some()) {
                Some(node) => self.toy.restart(*node),
                None if !self.can_provision && !self.stores.contains_key(&at) => {}
                None => {
                    self.stores.insert(at, self.toy.join(1));
                    self.toy.status.nodes.last_mut().expect("joined").name = format!("data-{at}");
                }
            }
        }
    }

    fn wait(&mut self, ms: u64) {
        self.toy.status.cut_off.iter_mut().for_each(|c| c.since_ms += ms);
    }

    fn run_for_a_second(&mut self) {
        self.turn();
        (0..10).for_each(|at| self.tend(at));
        self.wait(1_000);
    }

    fn active_node_count(&self) -> usize {
        self.toy.status.map.nodes.iter().filter(|n| n.state == NodeState::Active).count()
    }

    fn settle(&mut self) {
        (0..80).for_each(|_| self.run_for_a_second());
        assert_eq!(self.set.outdated_pvc_ordinals, BTreeSet::new());
        let (status, desired) = (&self.toy.status, self.toy.status.desired_nodes);
        assert_eq!(self.set.plan(status), []);
        assert_eq!((self.set.replicas, self.set.pvcs_by_ordinal.len() as u32), (desired, desired));
        assert!(status.map.nodes.len() as u32 == desired && (0..desired).all(|at| self.holds(at)));
    }
}

proptest! {
    #[test]
    fn no_volume_goes_with_groups_and_the_lowest_ordinals_serve_in_the_end(
        events in prop::collection::vec((0..14, 0..5_u32), 0..80),
    ) {
        let mut world = World::new(2);
        for (what, n) in events {
            match what {
                0 => world.toy.status.desired_nodes = n,
                1 => world.set.replicas = n,
                2 => world.kill(n),
                3 => world.wait(u64::from(n) * 10_000),
                4..8 => world.tend(n),
                8 => world.stop(n),
                9 => world.change_template(),
                _ => world.turn(),
            }
        }
        world.settle();
    }
}

#[test]
fn a_lost_pod_gets_a_substitute_and_takes_its_place_again() {
    let mut world = World::new(2);
    world.kill(0);
    world.toy.status.cut_off[0].waiting.clear();
    world.turn();
    assert_eq!(world.set.replicas, 2, "it may come back");
    world.wait(POD_REPLACEMENT_DELAY_MS);
    world.turn();
    world.tend(2);
    (0..20).for_each(|_| world.turn());
    assert!(world.set.replicas == 3 && world.holds(2) && !world.holds(0));
    world.settle();
}

#[test]
fn a_restarted_pod_keeps_its_node_and_a_substitute_gives_way_to_it() {
    for time_away_ms in [0, POD_REPLACEMENT_DELAY_MS] {
        let mut world = World::new(2);
        let before = world.stores.clone();
        world.stop(0);
        world.wait(time_away_ms);
        world.turn();
        world.tend(2);
        (0..20).for_each(|_| world.turn());
        assert_eq!(world.holds(2), time_away_ms > 0);
        world.settle();
        assert_eq!(world.stores, before);
    }
}

#[test]
fn a_stopped_pod_that_is_scaled_away_loses_its_node_and_its_volume_at_once() {
    let mut world = World::new(2);
    world.stop(1);
    world.set.replicas = 1;
    (0..3).for_each(|_| world.turn());
    assert_eq!(world.toy.status.map.nodes.len(), 1);
    assert_eq!(world.set.pvcs_by_ordinal[&1], PvcState::Deleted);
}

/// The pod is back before the lease of its lost node has ended.
#[test]
fn a_pod_that_returns_with_an_empty_volume_drains_no_other_pod() {
    let mut world = World::new(2);
    let (lost, other) = (world.stores.remove(&0).expect("a node"), world.stores[&1]);
    let report = world.toy.status.nodes.iter_mut().find(|n| n.node == lost);
    report.expect("a report").heartbeat_age_ms = Some(2_000);
    world.tend(0);
    for _ in 0..5 {
        world.turn();
        assert_eq!(world.toy.status.map.node(other).map(|n| n.state), Some(NodeState::Active));
    }
    world.toy.status.cut_off = vec![UnreachableNode { node: lost, since_ms: 0, waiting: vec![] }];
    world.settle();
}

#[test]
fn a_pod_that_no_machine_takes_gets_a_new_volume_unless_groups_wait_for_the_old_one() {
    let mut world = World::new(2);
    world.kill(0);
    world.set.pods_by_ordinal.insert(
        0,
        PodState { unschedulable_duration_ms: UNSCHEDULED_POD_TIMEOUT_MS, ..PodState::default() },
    );
    (0..20).for_each(|_| world.turn());
    assert_eq!(world.set.pvcs_by_ordinal[&0], PvcState::Old);
    world.toy.status.cut_off[0].waiting.clear();
    (0..20).for_each(|_| world.turn());
    assert!(
        world.set.pvcs_by_ordinal[&0] == PvcState::Deleted
            && !world.set.pods_by_ordinal.contains_key(&0)
    );
    world.settle();
}

#[test]
fn a_leaving_node_whose_copies_are_promised_gets_a_substitute() {
    let mut world = World::new(2);
    world.toy.status.map.nodes[0].state = NodeState::Leaving;
    assert_eq!(world.set.plan(&world.toy.status), []);
    world.toy.status.map.pgs[0].min_in_sync = 2;
    assert_eq!(world.set.plan(&world.toy.status), [ReconcileStep::Scale(3)]);
}

#[test]
fn outdated_claims_are_replaced_one_at_a_time() {
    let mut world = World::new(3);
    let before = world.stores.clone();
    world.change_template();
    for _ in 0..60 {
        world.run_for_a_second();
        assert!(world.active_node_count() >= 2);
    }
    assert!(world.set.outdated_pvc_ordinals.is_empty());
    assert!((0..3).all(|at| world.stores[&at] != before[&at]));
    world.settle();
}

#[test]
fn a_restarted_pod_with_an_outdated_claim_gets_no_groups_and_is_replaced_first() {
    let mut world = World::new(2);
    world.change_template();
    world.stop(0);
    world.tend(0);
    assert_eq!(world.set.plan(&world.toy.status), [], "its report is from before the restart");
    world.toy.acknowledge();
    assert_eq!(world.set.plan(&world.toy.status), [ReconcileStep::DeleteClaim(0)]);
    world.carry_out_plan();
    assert_eq!(world.set.plan(&world.toy.status), [ReconcileStep::DeletePod(0)]);
    world.settle();
}

#[test]
fn an_outdated_claim_stays_while_s3_is_away() {
    let mut world = World::new(1);
    world.change_template();
    // The only node can't give up its groups without a flush, whether it runs or not.
    (0..5).for_each(|_| world.carry_out_plan());
    assert_eq!(world.toy.status.map.nodes[0].state, NodeState::Leaving);
    world.kill(0);
    (0..5).for_each(|_| world.carry_out_plan());
    world.tend(0);
    // Its groups have gone, but a flush still needs its blocks.
    world.toy.status.nodes[0].cores[0].pins = 1;
    (0..20).for_each(|_| world.run_for_a_second());
    assert!(!world.holds(0) && world.set.pvcs_by_ordinal[&0] == PvcState::Old);
    assert!(world.set.outdated_pvc_ordinals.contains(&0));
    world.toy.status.nodes[0].cores[0].pins = 0;
    world.settle();
}

#[test]
fn a_class_without_volumes_costs_one_node_until_the_template_changes_again() {
    let mut world = World::new(3);
    world.can_provision = false;
    world.change_template();
    (0..100).for_each(|_| world.run_for_a_second());
    assert_eq!(world.set.outdated_pvc_ordinals, BTreeSet::from([0, 1]));
    assert!(world.active_node_count() == 2 && world.holds(0) && world.holds(1));
    world.can_provision = true;
    world.change_template();
    world.settle();
}
