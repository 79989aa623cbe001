//! Machines of a program that fails, hangs and lies.

use super::*;
use crate::plan::tests::Toy;
use ebb_dataplane_protocol::seeds::seeds_by_form;
use ebb_metaplane_protocol::admin::{AutoscaleLimits, UnreachableNode};
use std::collections::{BTreeMap, BTreeSet};

const S: u64 = 1_000;

/// What a call of `start` does.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Start {
    Works,
    /// The call fails before anything runs.
    Fails,
    /// A node runs, but the call fails.
    FailsLate,
    /// The call succeeds, but no node runs.
    Lies,
    /// Two nodes run.
    Twice,
    /// A node runs, and the call ends only when it is killed.
    Hangs,
}

/// A cluster, the program, and the nodes that it runs.
struct World {
    toy: Toy,
    machines: RemoteMachineFleet,
    now_ms: u64,
    start: Start,
    stop_works: bool,
    /// By machine.
    nodes: BTreeMap<String, Vec<NodeId>>,
    /// Calls that run, and when they end.
    calls: Vec<(u64, MachineCommand, Result<String, String>)>,
    started: Vec<u64>,
    port: u16,
}

impl World {
    fn new(nodes: u32) -> Self {
        Self {
            toy: Toy::new(nodes),
            machines: RemoteMachineFleet::default(),
            now_ms: 0,
            start: Start::Works,
            stop_works: true,
            nodes: BTreeMap::new(),
            calls: Vec::new(),
            started: Vec::new(),
            port: 0,
        }
    }

    fn call(&mut self, call: MachineCommand) {
        let (mut takes_ms, name) = (2 * S, call.machine_name.clone());
        let result = match (call.action, self.start) {
            (MachineAction::Stop, _) if self.stop_works => {
                for node in self.nodes.remove(&name).unwrap_or_default() {
                    let has_groups = self.toy.status.map.pgs_of_node(node).next().is_some();
                    assert!(!has_groups, "I8: {name} was stopped while it had groups");
                    self.cut_off(node);
                }
                Ok(String::new())
            }
            (MachineAction::Stop, _) => Err("no".into()),
            (MachineAction::Start, start) => {
                self.started.push(self.now_ms);
                self.port += 1;
                let count = match start {
                    Start::Fails | Start::Lies => 0,
                    Start::Twice => 2,
                    _ => 1,
                };
                let nodes = (0..count).map(|i| self.toy.join(self.port + 10_000 * i)).collect();
                self.nodes.insert(name, nodes);
                if start == Start::Hangs {
                    takes_ms = 300 * S;
                }
                match start {
                    Start::Works | Start::Lies | Start::Twice => Ok(format!("h:{}", self.port)),
                    _ => Err("no quota".into()),
                }
            }
        };
        self.calls.push((self.now_ms + takes_ms, call, result));
    }

    fn cut_off(&mut self, node: NodeId) {
        if self.toy.status.map.node(node).is_some() {
            self.toy.status.cut_off.push(UnreachableNode { node, since_ms: 0, waiting: vec![] });
        }
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now_ms += S;
            self.toy.status.cut_off.iter_mut().for_each(|c| c.since_ms += S);
            for action in self.machines.plan_scaling_actions(&self.toy.status, self.now_ms) {
                match action {
                    ScalingAction::Admin(call) => self.toy.carry_out(call),
                    ScalingAction::StartNode(_) => self.machines.request_new_machine(self.now_ms),
                    ScalingAction::StopNode(name) => self.machines.request_stop(&name),
                }
            }
            self.toy.acknowledge();
            for (at, call, result) in std::mem::take(&mut self.calls) {
                match at <= self.now_ms {
                    true => self.machines.record_command_result(&call, result, self.now_ms),
                    false => self.calls.push((at, call, result)),
                }
            }
            for call in self.machines.take_due_commands(self.now_ms) {
                self.call(call);
            }
        }
    }

    fn active(&self) -> usize {
        self.toy.status.map.nodes.iter().filter(|n| n.state == NodeState::Active).count()
    }

    fn warnings(&self) -> String {
        self.machines.warnings(&self.toy.status).join("\n")
    }

    /// A new controller takes over.
    fn restart(&mut self) {
        let text = serde_json::to_string(&self.machines).expect("text");
        self.machines = serde_json::from_str(&text).expect("the same");
        self.machines.recover_after_restart(self.now_ms);
        self.calls.clear();
    }
}

#[test]
fn nodes_come_and_go_with_the_recommend() {
    let mut world = World::new(2);
    world.run(10);
    assert_eq!((world.active(), world.warnings().as_str()), (2, ""));
    assert!((2 * S..=4 * S).contains(&world.machines.node_startup_duration_ms()), "measured");
    for nodes in [4, 1, 0, 3] {
        world.toy.status.desired_nodes = nodes;
        world.run(30);
        assert_eq!((world.active(), world.nodes.len()), (nodes as usize, nodes as usize));
    }
}

#[test]
fn failed_starts_are_given_back_and_repeated_with_growing_pauses() {
    for start in [Start::Fails, Start::FailsLate] {
        let mut world = World::new(3);
        world.start = start;
        world.run(3_600);
        let times: BTreeSet<u64> = world.started.iter().copied().collect();
        let pauses: Vec<u64> =
            times.iter().zip(times.iter().skip(1)).map(|(a, b)| (b - a) / S).collect();
        assert!(pauses.windows(2).all(|p| p[0] <= p[1] + 1), "{pauses:?}");
        assert!((12..20).contains(&times.len()), "{pauses:?}");
        assert!(world.warnings().contains("no quota"), "{}", world.warnings());
        assert!(world.nodes.is_empty() && world.active() == 0, "nothing runs");
        world.start = Start::Works;
        world.run(310);
        assert_eq!((world.active(), world.warnings().as_str()), (3, ""));
    }
}

#[test]
fn a_node_that_never_comes_is_given_back_and_replaced() {
    let mut world = World::new(1);
    world.start = Start::Lies;
    world.run(10);
    world.start = Start::Works;
    world.run(580);
    assert_eq!((world.active(), world.started.len()), (0, 1), "a slow machine has ten minutes");
    world.run(12);
    assert!(world.warnings().contains("no data node came from h:1"), "{}", world.warnings());
    world.run(20);
    assert_eq!((world.active(), world.nodes.len()), (1, 1));
}

#[test]
fn a_second_node_of_one_start_stays_outside() {
    let mut world = World::new(2);
    world.start = Start::Twice;
    world.run(20);
    assert_eq!(world.active(), 2);
    assert!(world.warnings().contains("doesn't join"), "{}", world.warnings());
}

#[test]
fn two_machines_with_one_address_are_one_and_its_data_is_safe() {
    let mut world = World::new(1);
    world.run(10);
    world.toy.status.desired_nodes = 2;
    world.port = 0;
    world.start = Start::Lies;
    world.run(10);
    assert!(world.warnings().contains("the address of machine-1"), "{}", world.warnings());
    assert_eq!(world.active(), 1);
}

#[test]
fn a_new_controller_keeps_nodes_and_gives_back_starting_machines() {
    let mut world = World::new(2);
    world.run(10);
    world.toy.status.desired_nodes = 3;
    world.start = Start::Hangs;
    world.run(5);
    assert_eq!(world.nodes.len(), 3);
    world.restart();
    world.start = Start::Works;
    world.run(30);
    assert_eq!((world.active(), world.nodes.len(), world.started.len()), (3, 3, 4));
    assert!(!world.nodes.contains_key("machine-3"), "nobody knew how its start ended");
}

#[test]
fn a_lost_machine_is_replaced_and_given_back_unless_it_has_data() {
    for has_data in [false, true] {
        let mut world = World::new(2);
        world.run(10);
        let lost = world.nodes["machine-2"][0];
        let waiting: Vec<_> = world.toy.status.map.pgs_of_node(lost).map(|(pg, _)| pg).collect();
        let waiting = if has_data { waiting } else { vec![] };
        world.toy.status.cut_off = vec![UnreachableNode { node: lost, since_ms: 0, waiting }];
        world.run(100);
        assert_eq!(world.started.len(), 2, "most machines are back soon");
        world.run(50);
        assert_eq!(world.started.len(), 3);
        assert_eq!(world.nodes.contains_key("machine-2"), has_data);
    }
}

#[test]
fn a_new_machine_with_the_address_of_a_lost_one_gets_its_stop() {
    let mut world = World::new(2);
    world.run(10);
    let lost = world.nodes["machine-2"][0];
    let waiting = world.toy.status.map.pgs_of_node(lost).map(|(pg, _)| pg).collect();
    world.toy.status.cut_off = vec![UnreachableNode { node: lost, since_ms: 0, waiting }];
    world.port -= 1;
    world.run(150);
    assert_eq!((world.started.len(), world.nodes.len()), (3, 3), "no stop while groups wait");
    let warnings = world.warnings();
    world.restart();
    // An operator abandons the lost node's data.
    world.toy.status.cut_off[0].waiting.clear();
    world.run(30);
    world.toy.status.desired_nodes = 0;
    world.run(60);
    assert_eq!(world.nodes, BTreeMap::new(), "these machines still run");
    assert_eq!((warnings.as_str(), world.machines.names().len()), ("", 0));
}

#[test]
fn a_machine_that_returns_with_an_empty_disk_stays_and_its_new_node_joins() {
    for is_lease_over in [false, true] {
        let mut world = World::new(2);
        world.run(10);
        let lost = world.nodes["machine-2"][0];
        if is_lease_over {
            world.cut_off(lost);
        }
        let port = world.toy.status.map.node(lost).expect("a node").ports[0];
        let new = world.toy.join(port);
        world.nodes.insert("machine-2".into(), vec![new]);
        world.run(3);
        assert_eq!(world.warnings(), "");
        assert_eq!(world.toy.status.map.node(new).map(|n| n.state), Some(NodeState::Active));
        if !is_lease_over {
            world.cut_off(lost);
        }
        world.run(30);
        assert!(world.toy.status.map.node(lost).is_none(), "the lost node has left the map");
        world.run(200);
        assert_eq!((world.active(), world.nodes.len(), world.started.len()), (2, 2, 2));
    }
}

#[test]
fn a_machine_whose_node_has_stopped_is_replaced_at_once_and_given_back_soon() {
    let mut world = World::new(2);
    world.run(10);
    world.toy.stop(world.nodes["machine-1"][0]);
    world.run(10);
    assert_eq!((world.active(), world.nodes.len()), (2, 3));
    world.run(REPLACE_SILENT_NODE_AFTER_MS / S);
    assert_eq!(world.machines.names(), ["machine-2", "machine-3"]);
}

#[test]
fn a_machine_stays_while_groups_wait_for_its_former_node() {
    let mut world = World::new(2);
    world.run(10);
    let lost = world.nodes["machine-2"][0];
    let waiting = world.toy.status.map.pgs_of_node(lost).map(|(pg, _)| pg).collect();
    world.toy.status.cut_off = vec![UnreachableNode { node: lost, since_ms: 0, waiting }];
    let new = world.toy.join(world.toy.status.map.node(lost).expect("a node").ports[0]);
    world.nodes.insert("machine-2".into(), vec![new]);
    world.run(10);
    world.toy.status.desired_nodes = 1;
    world.run(200);
    assert!(world.toy.status.map.node(new).is_none(), "the new node has left the map");
    assert!(world.nodes.contains_key("machine-2"));
}

#[test]
fn nodes_that_got_each_others_numbers_are_known_by_their_addresses() {
    let mut world = World::new(2);
    world.run(10);
    let [a, b] = &mut world.toy.status.map.nodes[..] else { panic!("two nodes") };
    std::mem::swap(&mut a.ports, &mut b.ports);
    let first = world.nodes.insert("machine-1".into(), vec![NodeId(2)]).expect("there");
    world.nodes.insert("machine-2".into(), first);
    world.toy.status.desired_nodes = 1;
    world.run(30);
    let left: Vec<&str> = world.nodes.keys().map(String::as_str).collect();
    assert_eq!((world.active(), left), (1, vec!["machine-2"]));
}

#[test]
fn while_stops_fail_few_machines_start() {
    let mut world = World::new(1);
    (world.start, world.stop_works) = (Start::FailsLate, false);
    world.run(7_200);
    assert!(world.nodes.len() <= FAILED_MACHINE_STOPS_MAX, "{} machines run", world.nodes.len());
    assert!(world.warnings().contains("may still run"), "{}", world.warnings());
    (world.start, world.stop_works) = (Start::Works, true);
    world.run(620);
    assert_eq!((world.active(), world.nodes.len()), (1, 1));
}

#[test]
fn machines_that_cant_be_stopped_count_against_the_maximum() {
    let mut world = World::new(1);
    world.toy.status.sizing =
        Some((AutoscaleLimits { max: 1, ..AutoscaleLimits::default() }, String::new()));
    (world.start, world.stop_works) = (Start::FailsLate, false);
    world.run(600);
    assert_eq!(world.nodes.len(), 1);
    (world.start, world.stop_works) = (Start::Works, true);
    world.run(620);
    assert_eq!((world.active(), world.nodes.len()), (1, 1));
}

/// `World::call` checks each stop.
#[test]
fn a_faulty_program_loses_no_data_and_the_nodes_come_in_the_end() {
    for seed in seeds_by_form(10, 30) {
        println!("EBB_SEED={seed}");
        let mut rng = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let mut below = |end: u64| {
            rng ^= rng << 13;
            rng ^= rng >> 7;
            rng ^= rng << 17;
            rng % end
        };
        let mut world = World::new(1);
        for _ in 0..60 {
            use Start::{Fails, FailsLate, Hangs, Lies, Twice, Works};
            let starts = [Works, Works, Fails, FailsLate, Lies, Twice, Hangs];
            world.start = starts[below(7) as usize];
            world.stop_works = below(3) > 0;
            world.toy.status.desired_nodes = below(5) as u32;
            if below(10) == 0 {
                world.restart();
            }
            world.run(below(100));
        }
        (world.start, world.stop_works) = (Start::Works, true);
        world.toy.status.desired_nodes = 3;
        world.run(1_500);
        assert_eq!((world.active(), world.nodes.len()), (3, 3), "{}", world.warnings());
    }
}
