//! The planner with a simulated cluster that carries out its actions, some of them later.

use super::*;
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::{ClusterMap, MapVersion, PgEntry, PgId};
use ebb_metaplane_protocol::JobTotals;
use ebb_metaplane_protocol::admin::{NodeStatus, PgStateCounts};
use ebb_metaplane_protocol::placement::{has_target_members, place_pgs};
use ebb_metaplane_protocol::upgrade::UpgradeStatus;

const GROUPS: usize = 64;

/// A cluster without nodes.
pub(crate) fn empty_status(desired: u32) -> ClusterStatus {
    let map = ClusterMap {
        version: MapVersion(1),
        pgs: vec![PgEntry::default(); GROUPS],
        ..ClusterMap::default()
    };
    ClusterStatus {
        added_buckets: Vec::new(),
        upgrade: UpgradeStatus::default(),
        zones: Vec::new(),
        map,
        replicas: 1,
        min_in_sync: 1,
        groups: PgStateCounts::default(),
        desired_nodes: desired,
        wake_nodes: desired,
        wake_wanted: false,
        sizing: None,
        moves: vec![],
        misplaced_pgs: 0,
        nodes: vec![],
        dirty_inodes: 0,
        dirty_oldest_ms: 0,
        pending_keys: 0,
        inodes: 0,
        directories: 0,
        sessions: vec![],
        session_count: 0,
        bucket: String::new(),
        warnings: vec![],
        controller_warnings: vec![],
        unstored: Default::default(),
        s3_error: None,
        s3_failing: false,
        meta_sync_ms: 0,
        outside_age_ms: 0,
        totals: Default::default(),
        jobs: JobTotals::default(),
        shutting_down: false,
        read_only: false,
        is_down: false,
        counters: vec![],
        cut_off: vec![],
        lost_files: 0,
        kept: vec![],
        sse_by_bucket_dir: vec![],
    }
}

pub(crate) struct Toy {
    pub(crate) status: ClusterStatus,
    processes: Vec<NodeProcess>,
    started: u32,
    memory: Vec<NodeProcess>,
    desired_memory_nodes: usize,
}

impl Toy {
    pub(crate) fn new(desired: u32) -> Self {
        let status = empty_status(desired);
        Self { status, processes: vec![], started: 0, memory: vec![], desired_memory_nodes: 0 }
    }

    fn dirt(&self, node: NodeId) -> u64 {
        let n = self.status.nodes.iter().find(|n| n.node == node).expect("known node");
        n.cores.iter().map(|c| c.dirty_bytes + c.pins).sum()
    }

    /// A node registers.
    pub(crate) fn join(&mut self, port: u16) -> NodeId {
        self.started += 1;
        let id = NodeId(self.started);
        self.status.map.nodes.push(NodeInfo {
            id,
            store: u128::from(id.0),
            state: NodeState::Joining,
            host: "h".into(),
            ports: vec![port],
            capacity_bytes: 1 << 30,
            zone: String::new(),
            machine_id: 0,
        });
        self.status.nodes.push(NodeStatus {
            node: id,
            name: format!("node-{id}"),
            heartbeat_age_ms: Some(0),
            clock_ahead_ms: 0,
            acked_map: 0,
            cores: vec![CoreStats::default()],
            s3_error: None,
        });
        id
    }

    pub(crate) fn carry_out(&mut self, call: AdminCall) {
        match call {
            AdminCall::SetNodeState { node, state } => {
                if state == NodeState::Gone {
                    assert_eq!(self.dirt(node), 0, "I8: gone with dirty data");
                    self.status.map.nodes.retain(|n| n.id != node);
                }
                for n in &mut self.status.map.nodes {
                    if n.id == node {
                        n.state = state;
                    }
                }
                self.status.map.version.0 += 1;
            }
            AdminCall::SetDesiredNodes { nodes } => {
                self.status.desired_nodes = nodes;
                self.status.wake_wanted = false;
            }
            AdminCall::ForgetNode { node } => {
                assert!(self.status.map.pgs_of_node(node).next().is_none(), "held groups");
                self.status.map.nodes.retain(|n| n.id != node);
                self.status.cut_off.retain(|c| c.node != node);
            }
            other => panic!("unexpected {other:?}"),
        }
    }

    /// A node gets SIGTERM, hands its groups over, and ends (R285).
    pub(crate) fn stop(&mut self, node: NodeId) {
        self.carry_out(AdminCall::SetNodeState { node, state: NodeState::Leaving });
        while self.place() {}
        self.status.cut_off.push(UnreachableNode { node, since_ms: 0, waiting: vec![] });
    }

    /// The next process of a node registers.
    pub(crate) fn restart(&mut self, node: NodeId) {
        if self.status.is_node_stopped(node) {
            self.status.map.version.0 += 1;
            let own = self.status.map.nodes.iter_mut().find(|n| n.id == node);
            own.expect("in the map").state = NodeState::Joining;
        }
        self.status.cut_off.retain(|c| c.node != node);
    }

    fn plan(&self) -> Vec<ScalingAction> {
        plan_nodes_of_all_media(
            &self.status,
            &self.processes,
            &self.memory,
            self.desired_memory_nodes,
        )
    }

    fn turn(&mut self) {
        for action in self.plan() {
            match action {
                ScalingAction::StartNode(medium) => {
                    let id = self.join(1);
                    let node = self.status.map.nodes.last_mut().expect("it has joined");
                    node.store = medium.new_store_id(node.store);
                    let processes = match medium {
                        StorageMedium::Device => &mut self.processes,
                        StorageMedium::Memory => &mut self.memory,
                    };
                    processes.push(NodeProcess {
                        name: format!("node-{}", id.0),
                        node: Some(id),
                        former_node_ids: vec![],
                        has_failed: false,
                        scale_up_order: 0,
                    });
                }
                ScalingAction::StopNode(name) => {
                    let mut all = self.processes.iter().chain(&self.memory);
                    let node = all.find(|p| p.name == name).and_then(|p| p.node);
                    if let Some(node) = node {
                        assert!(
                            self.status.map.pgs_of_node(node).next().is_none(),
                            "I8: held groups"
                        );
                        assert_eq!(self.dirt(node), 0, "I8: stopped with dirty data");
                    }
                    self.processes.retain(|p| p.name != name);
                    self.memory.retain(|p| p.name != name);
                }
                ScalingAction::Admin(call) => self.carry_out(call),
            }
        }
        self.acknowledge();
    }

    /// The leader moves up to 16 groups, as `members::plan` would in several steps. Returns whether
    /// there was one.
    fn place(&mut self) -> bool {
        let status = &self.status;
        let is_taker = |n: &&NodeInfo| n.state == NodeState::Active && is_node_alive(status, n.id);
        let spread = place_pgs(
            &status.map,
            &Vec::from_iter(status.map.nodes.iter().filter(is_taker)),
            1,
            &Default::default(),
        );
        let target = |(pg, entry): (PgId, &PgEntry)| {
            let to = spread[&pg].clone();
            let may_move =
                entry.primary().is_none_or(|p| match find_unreachable_node(status, p.node) {
                    Some(lost) => !lost.waiting.contains(&pg) && !to.is_empty(),
                    None => is_node_alive(status, p.node),
                });
            (may_move && to != entry.members && !status.shutting_down).then_some((pg, to))
        };
        let moves = Vec::from_iter(status.map.pgs_in_use().filter_map(target).take(16));
        for (pg, to) in &moves {
            self.status.map.pgs[usize::from(pg.0)].members.clone_from(to);
            self.status.map.version.0 += 1;
        }
        !moves.is_empty()
    }

    /// Some groups move, and all nodes know the newest map.
    pub(crate) fn acknowledge(&mut self) {
        self.place();
        for n in &mut self.status.nodes {
            n.acked_map = self.status.map.version.0;
        }
    }

    fn settle(&mut self) {
        for _ in 0..100 {
            if self.plan().is_empty() && !self.place() {
                return;
            }
            self.turn();
        }
        panic!("the planner always has another action: {:?}", self.plan());
    }

    fn held_by(&self, node: u32) -> usize {
        self.status.map.pgs_of_node(NodeId(node)).count()
    }
}

#[test]
fn out_in_zero_and_back() {
    let mut toy = Toy::new(2);
    toy.settle();
    assert_eq!(toy.held_by(1) + toy.held_by(2), GROUPS);
    toy.status.desired_nodes = 3;
    toy.settle();
    assert!(toy.held_by(3) > 0);
    toy.status.desired_nodes = 1;
    toy.settle();
    assert_eq!((toy.processes.len(), toy.held_by(1)), (1, GROUPS));
    toy.status.desired_nodes = 0;
    toy.settle();
    assert!(toy.processes.is_empty());
    assert!(toy.status.map.pgs.iter().all(|pg| pg.members.is_empty()));
    toy.status.wake_nodes = 2;
    toy.status.wake_wanted = true;
    toy.settle();
    assert_eq!(toy.processes.len(), 2);
    assert!(toy.status.map.pgs.iter().all(|pg| pg.members.len() == 1));
}

#[test]
fn a_memory_node_takes_its_pool_and_nothing_else_whenever_the_desired_numbers_change() {
    // Each seed is four changes: of both desired numbers, with some turns after each.
    for seed in (0..1 << 20).step_by(9_973) {
        let mut toy = Toy::new(1);
        let map = &mut toy.status.map;
        map.default_pool_size = 4;
        map.pgs[60..].fill(PgEntry { min_in_sync: 1, ..PgEntry::default() });
        for rng in [0, 5, 10, 15].map(|shift| seed >> shift) {
            (toy.status.desired_nodes, toy.desired_memory_nodes) = (rng & 3, rng as usize >> 2 & 1);
            (0..rng >> 3 & 3).for_each(|_| toy.turn());
        }
        toy.settle();
        let (map, nodes) = (&toy.status.map, toy.status.desired_nodes as usize);
        let memory = toy.desired_memory_nodes.min(nodes);
        assert_eq!((toy.processes.len(), toy.memory.len()), (nodes, memory), "seed {seed}");
        for (pg, group) in map.pgs_in_use() {
            let wanted = (nodes > 0).then_some(memory > 0 && pg.0 >= 60);
            assert_eq!(group.primary().map(|p| map.is_memory_node(p.node)), wanted, "seed {seed}");
        }
        let wanted = place_pgs(map, &Vec::from_iter(&map.nodes), 1, &Default::default());
        assert!(map.pgs_in_use().all(|(pg, e)| has_target_members(e, &wanted[&pg])), "seed {seed}");
    }
}

#[test]
fn a_node_with_dirt_is_never_retired() {
    let mut toy = Toy::new(2);
    toy.settle();
    toy.status.nodes[1].cores[0].dirty_bytes = 4096;
    toy.status.desired_nodes = 1;
    for _ in 0..20 {
        toy.turn();
    }
    assert_eq!(toy.processes.len(), 2, "its process stays");
    assert!(toy.status.map.node(NodeId(2)).is_some());
    toy.status.nodes[1].cores[0].dirty_bytes = 0;
    toy.settle();
    assert_eq!(toy.processes.len(), 1);
}

#[test]
fn a_shrink_taken_back_keeps_its_nodes() {
    let mut toy = Toy::new(2);
    toy.settle();
    toy.status.nodes[1].cores[0].pins = 1;
    toy.status.desired_nodes = 1;
    toy.turn();
    toy.status.desired_nodes = 2;
    toy.settle();
    assert_eq!(toy.started, 2, "no third node was started");
    assert_eq!(toy.held_by(1) + toy.held_by(2), GROUPS);
}

#[test]
fn a_silent_node_stays_in_the_map() {
    let mut toy = Toy::new(3);
    toy.settle();
    toy.status.nodes[1].heartbeat_age_ms = Some(HEARTBEAT_AGE_MS_MAX + 1);
    assert_eq!(toy.plan(), []);
    toy.status.cut_off = vec![UnreachableNode { node: NodeId(2), since_ms: 1, waiting: vec![] }];
    toy.settle();
    assert_eq!((toy.held_by(2), toy.status.map.nodes.len()), (0, 3), "it may come back");
}

#[test]
fn a_node_that_was_told_to_leave_is_replaced_and_not_taken_back() {
    let mut toy = Toy::new(2);
    toy.settle();
    toy.carry_out(set(1, NodeState::Leaving));
    assert_eq!(toy.plan(), [ScalingAction::StartNode(StorageMedium::Device)]);
    toy.settle();
    assert_eq!((toy.held_by(1), toy.status.map.nodes.len()), (0, 3), "it may be restarting");
    toy.carry_out(set(1, NodeState::Gone));
    toy.settle();
    assert_eq!(Vec::from_iter(toy.status.map.nodes.iter().map(|n| n.id.0)), [2, 3]);
}

fn with_stopped_first_node() -> Toy {
    let mut toy = Toy::new(2);
    toy.settle();
    toy.stop(NodeId(1));
    toy
}

#[test]
fn a_stopped_node_is_removed_when_it_is_late_unwanted_or_replaced() {
    let causes: [fn(&mut Toy); 3] = [
        |toy| toy.status.cut_off[0].since_ms = STOPPED_NODE_KEPT_MS,
        |toy| toy.status.desired_nodes = 0,
        |toy| {
            toy.join(1);
            toy.status.nodes[0].heartbeat_age_ms = None;
            toy.status.nodes[2].name = toy.status.nodes[0].name.clone();
        },
    ];
    let forget = AdminCall::ForgetNode { node: NodeId(1) };
    for (n, cause) in causes.into_iter().enumerate() {
        let mut toy = with_stopped_first_node();
        toy.status.cut_off[0].since_ms = STOPPED_NODE_KEPT_MS - 1;
        assert_eq!(plan_scaling_of_remote_nodes(&toy.status), []);
        cause(&mut toy);
        assert!(plan_scaling_of_remote_nodes(&toy.status).contains(&forget), "cause {n}");
    }
}

#[test]
fn an_operators_node_that_returns_is_taken_back_or_becomes_the_spare() {
    let mut toy = with_stopped_first_node();
    toy.restart(NodeId(1));
    assert_eq!(plan_scaling_of_remote_nodes(&toy.status), [set(1, NodeState::Active)]);

    let mut toy = with_stopped_first_node();
    toy.join(1);
    assert_eq!(plan_scaling_of_remote_nodes(&toy.status), [set(3, NodeState::Active)]);
    toy.carry_out(set(3, NodeState::Active));
    assert_eq!(plan_scaling_of_remote_nodes(&toy.status), [], "its place is kept");
    toy.restart(NodeId(1));
    toy.acknowledge();
    assert_eq!(plan_scaling_of_remote_nodes(&toy.status), [], "no process has to end");
}

#[test]
fn a_process_with_a_new_store_replaces_the_node_it_was() {
    let mut toy = Toy::new(2);
    toy.settle();
    let waiting: Vec<PgId> = toy.status.map.pgs_of_node(NodeId(2)).map(|g| g.0).take(1).collect();
    toy.status.cut_off = vec![UnreachableNode { node: NodeId(2), since_ms: 1, waiting }];
    toy.processes[1].node = Some(NodeId(3));
    toy.processes[1].former_node_ids = vec![NodeId(2)];
    toy.started = 3;
    toy.status.map.nodes.push(NodeInfo {
        id: NodeId(3),
        store: 3,
        ..toy.status.map.nodes[0].clone()
    });
    toy.status.nodes.push(NodeStatus { node: NodeId(3), ..toy.status.nodes[0].clone() });
    toy.settle();
    assert_eq!(toy.held_by(2), 1, "a node with a waiting group stays in the map");
    toy.status.cut_off[0].waiting.clear();
    toy.settle();
    assert!(toy.status.map.node(NodeId(2)).is_none());
    assert_eq!((toy.processes.len(), toy.held_by(1) + toy.held_by(3)), (2, GROUPS));
}

#[test]
fn a_node_that_never_began_and_has_no_process_leaves_the_map() {
    let mut toy = Toy::new(2);
    toy.settle();
    let stray = NodeInfo {
        id: NodeId(9),
        store: 9,
        state: NodeState::Joining,
        ..toy.status.map.nodes[0].clone()
    };
    toy.status.map.nodes.push(stray);
    toy.status.cut_off = vec![UnreachableNode { node: NodeId(9), since_ms: 1, waiting: vec![] }];
    let known = toy.processes[0].node.take();
    let forgets = |toy: &Toy| {
        let forget = ScalingAction::Admin(AdminCall::ForgetNode { node: NodeId(9) });
        plan_scaling_actions(&toy.status, &toy.processes).contains(&forget)
    };
    assert!(!forgets(&toy), "it may be the process that has not registered yet");
    toy.processes[0].node = known;
    assert!(forgets(&toy));
    toy.settle();
    assert!(toy.status.map.node(NodeId(9)).is_none());
}

#[test]
fn jobs_do_not_wait_for_a_store_that_was_replaced() {
    let mut toy = Toy::new(2);
    toy.settle();
    let node = toy.processes[0].node.expect("registered");
    toy.status.jobs.jobs = 1;
    toy.status.cut_off = vec![UnreachableNode { node, since_ms: 1, waiting: vec![PgId(0)] }];
    let lost = ScalingAction::Admin(AdminCall::StoreLost { node });
    assert!(
        !plan_scaling_actions(&toy.status, &toy.processes).contains(&lost),
        "the node may come back"
    );
    (toy.processes[0].node, toy.processes[0].former_node_ids) = (Some(NodeId(9)), vec![node]);
    assert!(plan_scaling_actions(&toy.status, &toy.processes).contains(&lost));
}

#[test]
fn nodes_that_others_start_count_like_those_started_here() {
    let mut toy = Toy::new(2);
    toy.settle();
    assert_eq!(registered_node_processes(&toy.status, StorageMedium::Device).len(), 2);
    let plan_of = |toy: &Toy| {
        plan_scaling_actions(
            &toy.status,
            &registered_node_processes(&toy.status, StorageMedium::Device),
        )
    };
    assert!(plan_of(&toy).is_empty(), "there are as many nodes as wanted");
    toy.status.desired_nodes = 3;
    assert_eq!(
        plan_of(&toy),
        [ScalingAction::StartNode(StorageMedium::Device)],
        "an operator has to do this"
    );
    toy.status.desired_nodes = 1;
    let drain = AdminCall::SetNodeState { node: NodeId(2), state: NodeState::Draining };
    assert!(plan_of(&toy).contains(&ScalingAction::Admin(drain)));

    // A machine is lost, and another one takes its place.
    toy.status.desired_nodes = 2;
    let third = NodeInfo { id: NodeId(3), store: 3, ..toy.status.map.nodes[0].clone() };
    toy.status.map.nodes.push(third);
    toy.status.nodes.push(NodeStatus { node: NodeId(3), ..toy.status.nodes[0].clone() });
    let drains = |toy: &Toy| {
        let is_drain =
            |a: &ScalingAction| matches!(a, ScalingAction::Admin(AdminCall::SetNodeState { .. }));
        plan_of(toy).iter().any(is_drain)
    };
    assert!(drains(&toy), "there is one node too many");
    toy.status.cut_off = vec![UnreachableNode { node: NodeId(1), since_ms: 1, waiting: vec![] }];
    assert!(!drains(&toy), "the lost node does not count");
}

fn set(node: u32, state: NodeState) -> AdminCall {
    AdminCall::SetNodeState { node: NodeId(node), state }
}

#[test]
fn an_operators_node_too_many_waits_as_a_spare_and_drains_no_other() {
    let mut toy = Toy::new(2);
    toy.settle();
    let spare = toy.join(1);
    assert_eq!(plan_scaling_of_remote_nodes(&toy.status), []);
    toy.status.desired_nodes = 3;
    assert_eq!(plan_scaling_of_remote_nodes(&toy.status), [set(3, NodeState::Active)]);
    // It registers, and never sends a heartbeat.
    toy.status.nodes[2].heartbeat_age_ms = None;
    toy.status.desired_nodes = 2;
    assert_eq!(plan_scaling_of_remote_nodes(&toy.status), []);
    toy.status.cut_off = vec![UnreachableNode { node: spare, since_ms: 1, waiting: vec![] }];
    assert_eq!(plan_scaling_of_remote_nodes(&toy.status), []);
    toy.status.cut_off[0].since_ms = JOINING_NODE_UNREACHABLE_MS_MAX;
    assert_eq!(plan_scaling_of_remote_nodes(&toy.status), [AdminCall::ForgetNode { node: spare }]);
}

#[test]
fn a_node_that_is_still_starting_leaves_before_a_warm_one() {
    let mut toy = Toy::new(1);
    toy.settle();
    toy.status.desired_nodes = 2;
    toy.turn();
    toy.status.desired_nodes = 1;
    assert_eq!(toy.plan(), [ScalingAction::Admin(set(2, NodeState::Draining))]);
    toy.settle();
    assert_eq!((toy.processes.len(), toy.held_by(1)), (1, GROUPS));
}

#[test]
fn a_new_store_joins_before_the_lease_of_the_lost_one_has_ended() {
    let mut toy = Toy::new(1);
    toy.settle();
    (toy.processes[0].node, toy.processes[0].former_node_ids) =
        (Some(toy.join(1)), vec![NodeId(1)]);
    assert_eq!(toy.plan(), [ScalingAction::Admin(set(2, NodeState::Active))]);
}

/// The process is stopped before the lost node's lease has ended.
#[test]
fn a_lost_node_leaves_the_map_although_its_process_is_stopped_first() {
    let mut toy = Toy::new(1);
    toy.settle();
    (toy.processes[0].node, toy.processes[0].former_node_ids) =
        (Some(toy.join(1)), vec![NodeId(1)]);
    toy.status.nodes[0].heartbeat_age_ms = None;
    toy.status.desired_nodes = 0;
    toy.settle();
    assert_eq!(toy.processes, []);
    toy.status.cut_off = vec![UnreachableNode { node: NodeId(1), since_ms: 1, waiting: vec![] }];
    toy.status.desired_nodes = 1;
    toy.settle();
    assert_eq!(Vec::from_iter(toy.status.map.nodes.iter().map(|n| n.id.0)), [3]);
}

/// Without the successor's process, a new demand would activate the lost node again, and it would
/// stay in the map for ever. Found by seed 6955.
#[test]
fn a_successor_leaves_only_after_the_lease_of_the_lost_node() {
    let mut toy = Toy::new(1);
    toy.settle();
    (toy.processes[0].node, toy.processes[0].former_node_ids) =
        (Some(toy.join(1)), vec![NodeId(1)]);
    toy.status.desired_nodes = 0;
    toy.carry_out(set(1, NodeState::Draining));
    toy.carry_out(set(2, NodeState::Draining));
    toy.status.nodes[1].acked_map = toy.status.map.version.0;
    let gone = ScalingAction::Admin(set(2, NodeState::Gone));
    assert!(!toy.plan().contains(&gone));
    toy.status.cut_off = vec![UnreachableNode { node: NodeId(1), since_ms: 1, waiting: vec![] }];
    assert!(toy.plan().contains(&gone));
}

/// The lost node's last heartbeat is still recent when more nodes are wanted. Found by seed 7289.
#[test]
fn a_draining_node_without_a_process_is_not_activated_again() {
    let mut toy = Toy::new(1);
    toy.settle();
    toy.carry_out(set(1, NodeState::Draining));
    toy.processes.clear();
    assert_eq!(toy.plan(), [ScalingAction::StartNode(StorageMedium::Device)]);
}

/// Node 1 has lost its store, and node 2 has registered under its name. Node 1 still has its lease.
fn remote_node_with_successor() -> Toy {
    let mut toy = Toy::new(1);
    toy.settle();
    toy.join(1);
    toy.status.nodes[1].name = toy.status.nodes[0].name.clone();
    toy.status.nodes[0].heartbeat_age_ms = Some(MISSED_HEARTBEAT_AGE_MS + 1);
    toy
}

#[test]
fn a_remote_successor_joins_before_the_lease_of_the_lost_node_has_ended() {
    let toy = remote_node_with_successor();
    assert_eq!(plan_scaling_of_remote_nodes(&toy.status), [set(2, NodeState::Active)]);
}

#[test]
fn a_remote_successor_leaves_only_after_the_lease_of_the_lost_node() {
    let mut toy = remote_node_with_successor();
    toy.carry_out(set(1, NodeState::Draining));
    toy.carry_out(set(2, NodeState::Draining));
    toy.status.nodes[1].acked_map = toy.status.map.version.0;
    assert_eq!(plan_scaling_of_remote_nodes(&toy.status), [set(2, NodeState::Active)]);
    toy.status.desired_nodes = 0;
    assert_eq!(plan_scaling_of_remote_nodes(&toy.status), []);
    toy.status.cut_off = vec![UnreachableNode { node: NodeId(1), since_ms: 1, waiting: vec![] }];
    assert_eq!(plan_scaling_of_remote_nodes(&toy.status), [set(2, NodeState::Gone)]);
}

#[test]
fn a_remote_node_that_sends_heartbeats_counts_although_a_newer_one_has_its_name() {
    let mut toy = remote_node_with_successor();
    toy.status.nodes[0].heartbeat_age_ms = Some(0);
    assert_eq!(plan_scaling_of_remote_nodes(&toy.status), []);
}

#[test]
fn a_shrink_keeps_nodes_in_as_many_zones_as_possible() {
    for (zones, desired, left) in [("aabb", 2, "ab"), ("aaabbc", 3, "abc"), (" aab", 3, "aab")] {
        let mut toy = Toy::new(zones.len() as u32);
        toy.settle();
        for (node, zone) in toy.status.map.nodes.iter_mut().zip(zones.chars()) {
            node.zone = zone.to_string().trim().into();
        }
        toy.status.desired_nodes = desired;
        toy.settle();
        assert_eq!(String::from_iter(toy.status.map.nodes.iter().map(|n| &*n.zone)), left);
    }
}

#[test]
fn a_dead_node_leaves_before_a_live_one() {
    let mut toy = Toy::new(2);
    toy.settle();
    toy.status.desired_nodes = 1;
    toy.status.nodes[0].heartbeat_age_ms = None;
    assert_eq!(toy.plan(), [], "a new leader doesn't know yet");
    toy.status.cut_off = vec![UnreachableNode { node: NodeId(1), since_ms: 1, waiting: vec![] }];
    toy.settle();
    assert_eq!((toy.processes.len(), toy.held_by(2)), (1, GROUPS));
}

#[test]
fn a_process_that_never_came_up_is_stopped_when_it_is_not_needed() {
    let mut toy = Toy::new(1);
    toy.settle();
    let name = "node-2".to_owned();
    toy.processes.push(NodeProcess {
        name,
        node: None,
        former_node_ids: vec![],
        has_failed: true,
        scale_up_order: 0,
    });
    assert_eq!(toy.plan(), [ScalingAction::StopNode("node-2".into())]);
    toy.status.desired_nodes = 2;
    assert_eq!(toy.plan(), []);
    toy.status.desired_nodes = 1;
    toy.processes.remove(0);
    assert_eq!(toy.plan(), [], "it may be node 1, whose record was lost");
}

#[test]
fn nothing_happens_while_shutting_down() {
    let mut toy = Toy::new(2);
    toy.settle();
    toy.status.shutting_down = true;
    toy.status.desired_nodes = 0;
    assert!(plan_scaling_actions(&toy.status, &toy.processes).is_empty());
}
