//! Data nodes on other machines. The operator supplies a *provisioning program* that starts and
//! stops these machines (`exec` in docs/run/CONFIG.md).
//!
//! This module decides when to run the program, and does no I/O; [`crate::exec`] runs it. The
//! program may fail, hang, or report something that isn't true. These rules keep the cluster safe:
//!
//! - A node joins only if the program printed its address. So the `stop` after a failed start never
//!   hits a node with data (I8). If one start makes two nodes, the second doesn't join.
//! - If a start fails, or its node doesn't register in time, its machine is stopped. Another start
//!   follows after a backoff, which doubles with each failure.
//! - A start that prints a known machine's address may have reused a lost machine's address, or may
//!   have made nothing. So its name is stopped together with that machine, and no sooner (I8).
//! - A stop is repeated until it succeeds, with the same backoff. While several stops keep failing,
//!   no machine is started.
//! - Each start has a new name, so that a late effect of an old start isn't attributed to a new
//!   start.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use crate::plan::{
    NodeProcess, ScalingAction, drop_node_starts_over_limit, is_node_alive, plan_scaling_actions,
    registered_node_processes,
};
use ebb_dataplane_protocol::{NodeId, NodeInfo, NodeState, StorageMedium};
use ebb_metaplane_protocol::ClusterStatus;
use serde::{Deserialize, Serialize};

/// Maximum number of concurrent runs of the operator's program that starts and stops machines.
const CONCURRENT_MACHINE_COMMANDS_MAX: usize = 16;
/// If the attempts to stop this many machines are failing, the controller starts no new machine
/// until one of the stops succeeds.
const FAILED_MACHINE_STOPS_MAX: usize = 3;
/// A machine keeps this many of the latest names whose starts have printed its address.
const OTHER_NAMES_PER_MACHINE_MAX: usize = 16;
/// Maximum time in ms from asking the provisioning program to start a machine until the machine's
/// data node has registered. After that, the machine is stopped.
const NODE_REGISTRATION_TIMEOUT_MS: u64 = 600_000;
/// Pause after the first failure to start or stop a machine. It doubles with each further failure,
/// up to [`BACKOFF_MS_MAX`].
const BACKOFF_MS_MIN: u64 = 5_000;
const BACKOFF_MS_MAX: u64 = 300_000;
/// A data node that has been unreachable for this long is replaced by a new machine. Most reboots
/// take less time.
const REPLACE_SILENT_NODE_AFTER_MS: u64 = 120_000;
/// How long a data node on a new machine is assumed to take to start, in ms. Used until a real
/// start has been measured.
const ASSUMED_NODE_START_MS: u64 = 60_000;

/// What the controller asks of the provisioning program: the operator's script that starts and
/// stops machines for data nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineAction {
    /// Start a data node, and print its address.
    Start,
    /// Stop the data node, and release its machine.
    Stop,
}

/// One run of the provisioning program: the operator's script that starts or stops a data node's
/// machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MachineCommand {
    /// Whether to start or stop the machine. The operator's provisioning program gets this as its
    /// first argument: `start` or `stop`.
    pub action: MachineAction,
    /// The name of the machine to start or stop. The operator's provisioning program gets it as its
    /// second argument.
    pub machine_name: String,
}

/// Counts consecutive failures to start or stop a machine, and computes the exponential backoff.
#[derive(Clone, Debug, Default)]
struct FailureBackoff {
    consecutive_failures: u32,
    /// The earliest time at which the failed start or stop of a machine may be tried again, in ms
    /// on the controller's clock.
    retry_at_ms: u64,
    /// The error of the last failure.
    last_error: String,
}

impl FailureBackoff {
    fn record_failure(&mut self, why: String, now_ms: u64) {
        // A failure that arrives during a backoff doesn't prolong the backoff. The failed command
        // was already running when the backoff began.
        if now_ms >= self.retry_at_ms {
            let pause_ms = BACKOFF_MS_MIN << self.consecutive_failures.min(16);
            self.retry_at_ms = now_ms + pause_ms.min(BACKOFF_MS_MAX);
            self.consecutive_failures += 1;
        }
        self.last_error = why;
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Machine {
    name: String,
    /// HOST:PORT of the machine's data node, as the provisioning program printed it. `None`: the
    /// machine hasn't been started successfully yet.
    address: Option<String>,
    /// The id of the machine's data node. `None` until its first node has joined the cluster.
    node: Option<u32>,
    /// The names of later starts that have printed the same address. Each gets a stop, too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    other_names: Vec<String>,
    /// The machine is to be stopped.
    leaves: bool,
    /// Whether the provisioning program is running right now to start or stop this machine.
    #[serde(skip)]
    has_running_call: bool,
    /// When the machine's start began, on the controller's clock.
    #[serde(skip)]
    since_ms: u64,
    /// The consecutive failures to stop this machine, with their backoff.
    #[serde(skip)]
    failures: FailureBackoff,
}

impl Machine {
    /// Lists the data nodes that have registered with this machine's address.
    fn nodes_at_address(&self, status: &ClusterStatus) -> Vec<NodeId> {
        let Some(address) = &self.address else { return Vec::new() };
        let is_here =
            |n: &&NodeInfo| n.ports.iter().any(|port| *address == format!("{}:{port}", n.host));
        status.map.nodes.iter().filter(is_here).map(|n| n.id).collect()
    }

    /// Finds the live data node that has registered with this machine's address.
    fn live_node_at_address(&self, status: &ClusterStatus) -> Option<NodeId> {
        // Consider only live nodes, and take the newest: a lost node of an earlier machine may have
        // had the same address.
        self.nodes_at_address(status).into_iter().filter(|id| is_node_alive(status, *id)).max()
    }

    /// The machine's data node, if it has registered.
    fn registered_node_id(&self, status: &ClusterStatus) -> Option<NodeId> {
        self.node.map(NodeId).or_else(|| self.live_node_at_address(status))
    }

    /// Lists the older nodes at this machine's address. The machine's node replaces them (R100).
    fn replaced_node_ids(&self, status: &ClusterStatus) -> Vec<NodeId> {
        let Some(node) = self.registered_node_id(status) else { return Vec::new() };
        self.nodes_at_address(status).into_iter().filter(|id| *id < node).collect()
    }
}

/// The remote machines that the controller has requested for data nodes, through the operator's
/// provisioning program. Stored in `machines.json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RemoteMachineFleet {
    /// The counter from which machines get their names: the newest machine is `machine-<last>`.
    last: u32,
    /// How long the most recent machine took from being requested until its data node served, in
    /// ms.
    start_ms: Option<u64>,
    machines: Vec<Machine>,
    /// The consecutive failures to start a machine, with their backoff.
    #[serde(skip)]
    failures: FailureBackoff,
}

impl RemoteMachineFleet {
    /// Continues after a restart of the controller. The result of an interrupted start is unknown,
    /// so its machine is stopped.
    pub fn recover_after_restart(&mut self, now_ms: u64) {
        for machine in &mut self.machines {
            machine.since_ms = now_ms;
            machine.leaves |= machine.address.is_none();
        }
    }

    /// Updates which machines' data nodes have joined the cluster, and marks a machine to be
    /// stopped if its node didn't register in time. Then returns the actions that bring the cluster
    /// to its desired number of data nodes.
    pub fn plan_scaling_actions(
        &mut self,
        status: &ClusterStatus,
        now_ms: u64,
    ) -> Vec<ScalingAction> {
        let serves =
            |id: &NodeId| status.map.node(*id).is_some_and(|n| n.state != NodeState::Joining);
        for machine in self.machines.iter_mut().filter(|m| !m.leaves) {
            let Some(address) = &machine.address else { continue };
            let (found, is_new) = (machine.live_node_at_address(status), machine.node.is_none());
            if let Some(node) = found.filter(|id| !is_new || serves(id)) {
                // Update the id each time. A machine that returns with an empty disk has a new
                // node, and after the loss of all metadata, all nodes get new ids.
                machine.node = Some(node.0);
                if is_new {
                    self.start_ms = Some(now_ms.saturating_sub(machine.since_ms));
                    self.failures = FailureBackoff::default();
                }
            } else if is_new
                && found.is_none()
                && now_ms >= machine.since_ms + NODE_REGISTRATION_TIMEOUT_MS
            {
                let (name, minutes) = (&machine.name, NODE_REGISTRATION_TIMEOUT_MS / 60_000);
                let why = format!("{name}: no data node came from {address} in {minutes} minutes");
                self.failures.record_failure(why, now_ms);
                machine.leaves = true;
            }
        }
        let processes = self.node_processes_for_planner(status);
        let mut actions = plan_scaling_actions(status, &processes);
        let needs_start = actions.contains(&ScalingAction::StartNode(StorageMedium::Device))
            || self.machines.iter().any(|m| m.node.is_none());
        if !needs_start && now_ms >= self.failures.retry_at_ms {
            // A start that seemed to fail may have brought a node to a lost machine's address.
            self.failures = FailureBackoff::default();
        }
        // The disk of a replaced node may only be unmounted, and have the only copy of some data.
        // So its machine stays until that node has left the map (I8).
        for machine in self.machines.iter().filter(|m| !m.replaced_node_ids(status).is_empty()) {
            actions.retain(|action| *action != ScalingAction::StopNode(machine.name.clone()));
        }
        if let Some((sizing, _)) = status.sizing.as_ref().filter(|(sizing, _)| sizing.max > 0) {
            // A machine costs money until it has stopped, so stopping machines count against the
            // maximum.
            let running = processes.len() + self.machines.iter().filter(|m| m.leaves).count();
            drop_node_starts_over_limit(
                &mut actions,
                (sizing.max as usize).saturating_sub(running),
            );
        }
        actions
    }

    /// The machines that are not being stopped.
    fn machines_not_stopping(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|m| !m.leaves)
    }

    /// Whether `node` waits to join the cluster, but belongs to none of the machines that this
    /// controller has started. Machines are matched by the address that the provisioning program
    /// printed when it started them.
    fn is_unrequested_joining_node(&self, status: &ClusterStatus, node: NodeId) -> bool {
        status.map.node(node).is_some_and(|n| n.state == NodeState::Joining)
            && !status.map.is_memory_node(node)
            && self.machines_not_stopping().all(|m| m.registered_node_id(status) != Some(node))
    }

    /// Lists the data nodes that count for scaling decisions. These are the nodes on machines that
    /// this controller has started, and nodes that were in the cluster before it managed machines.
    /// Nodes that have been unreachable for long are left out, so that they get replaced. So are
    /// nodes whose machine has a newer node.
    fn node_processes_for_planner(&self, status: &ClusterStatus) -> Vec<NodeProcess> {
        let is_lost = |node: &NodeId| {
            status
                .cut_off
                .iter()
                .any(|c| c.node == *node && c.since_ms >= REPLACE_SILENT_NODE_AFTER_MS)
        };
        // Tell the planner that long-unreachable nodes won't return, by listing them in
        // `former_node_ids`. The planner removes such a node from the cluster map once the node has
        // no placement group. The node's machine is stopped after that.
        let mut lost: Vec<NodeId> = self
            .machines_not_stopping()
            .filter_map(|m| m.registered_node_id(status))
            .filter(is_lost)
            .collect();
        // A node whose machine has a newer node won't return either. That machine keeps running.
        lost.extend(self.machines_not_stopping().flat_map(|m| m.replaced_node_ids(status)));
        let own = self.machines_not_stopping().map(|m| NodeProcess {
            name: m.name.clone(),
            node: m.registered_node_id(status),
            former_node_ids: lost.clone(),
            has_failed: false,
            scale_up_order: 0,
        });
        let is_other = |p: &NodeProcess| {
            p.node.is_some_and(|node| {
                !self.is_unrequested_joining_node(status, node)
                    && self
                        .machines_not_stopping()
                        .all(|m| m.registered_node_id(status) != Some(node))
            })
        };
        let others =
            registered_node_processes(status, StorageMedium::Device).into_iter().filter(is_other);
        let all = own.chain(others);
        all.filter(|p| p.node.is_none_or(|node| !lost.contains(&node))).collect()
    }

    /// Adds a machine to be started. Does nothing during the pause after a failed start, or while
    /// [`FAILED_MACHINE_STOPS_MAX`] machines have failed to stop.
    pub fn request_new_machine(&mut self, now_ms: u64) {
        let stuck = self.machines.iter().filter(|m| m.failures.consecutive_failures > 0).count();
        if now_ms < self.failures.retry_at_ms || stuck >= FAILED_MACHINE_STOPS_MAX {
            return;
        }
        self.last += 1;
        let name = format!("machine-{}", self.last);
        self.machines.push(Machine { name, since_ms: now_ms, ..Machine::default() });
    }

    /// Marks a machine to be stopped. Its data node must already be removed from the cluster map,
    /// so that no data is lost (I8).
    pub fn request_stop(&mut self, name: &str) {
        self.machines.iter_mut().filter(|m| m.name == name).for_each(|m| m.leaves = true);
    }

    /// Marks all machines to be stopped. Call this only after all data is flushed to S3, because
    /// the data on the nodes is lost with the machines (I8).
    pub fn request_stop_all(&mut self) {
        self.machines.iter_mut().for_each(|m| m.leaves = true);
    }

    /// Returns the commands that are due now, each to start or stop a machine, and marks these
    /// commands as running. The caller must run the operator's provisioning program for each
    /// command, and report the result to [`Self::record_command_result`].
    pub fn take_due_commands(&mut self, now_ms: u64) -> Vec<MachineCommand> {
        let running = self.machines.iter().filter(|m| m.has_running_call).count();
        let is_due = |m: &&mut Machine| {
            let has_work = m.leaves || m.address.is_none();
            has_work && !m.has_running_call && now_ms >= m.failures.retry_at_ms
        };
        let call = |m: &mut Machine| {
            m.has_running_call = true;
            let action = if m.leaves { MachineAction::Stop } else { MachineAction::Start };
            MachineCommand { action, machine_name: m.name.clone() }
        };
        let due = self.machines.iter_mut().filter(is_due);
        due.take(CONCURRENT_MACHINE_COMMANDS_MAX.saturating_sub(running)).map(call).collect()
    }

    /// Records how a start or stop of a machine has ended. `result` is the last line that the
    /// provisioning program printed, or why the program failed. After a start, that line must be
    /// the new data node's address.
    pub fn record_command_result(
        &mut self,
        call: &MachineCommand,
        result: Result<String, String>,
        now_ms: u64,
    ) {
        let Some(at) = self.machines.iter().position(|m| m.name == call.machine_name) else {
            return;
        };
        let address = result.as_ref().ok();
        let has_address = |m: &Machine| !m.leaves && m.address.as_ref() == address;
        let other = self.machines.iter().position(has_address).filter(|_| address.is_some());
        let machine = &mut self.machines[at];
        machine.has_running_call = false;
        let name = &call.machine_name;
        match (call.action, result, other) {
            (MachineAction::Stop, Err(why), _) => machine.failures.record_failure(why, now_ms),
            (MachineAction::Stop, Ok(_), _) => match machine.other_names.pop() {
                Some(next) => (machine.name, machine.failures) = (next, FailureBackoff::default()),
                None => drop(self.machines.remove(at)),
            },
            (MachineAction::Start, Ok(_), Some(other)) => {
                // The provisioning program reported a successful start, but printed the address of
                // a machine that we already have. A stop might hit that machine, and lose its data.
                let other = &mut self.machines[other];
                if other.other_names.len() == OTHER_NAMES_PER_MACHINE_MAX {
                    other.other_names.remove(0);
                }
                other.other_names.push(name.clone());
                let why = format!("{name}: it printed the address of {}", other.name);
                self.machines.remove(at);
                self.failures.record_failure(why, now_ms);
            }
            (MachineAction::Start, Ok(address), None) if address.contains(':') => {
                machine.address = Some(address);
            }
            (MachineAction::Start, result, _) => {
                machine.leaves = true;
                let no_address = |line| format!("it printed {line:?} in place of HOST:PORT");
                let why = result.map_or_else(|why| why, no_address);
                self.failures.record_failure(format!("{name}: {why}"), now_ms);
            }
        }
    }

    /// Time that a node takes to start, in ms.
    pub fn node_startup_duration_ms(&self) -> u64 {
        self.start_ms.unwrap_or(ASSUMED_NODE_START_MS)
    }

    /// The names of all machines.
    pub fn names(&self) -> Vec<String> {
        self.machines
            .iter()
            .flat_map(|m| [&m.name].into_iter().chain(&m.other_names))
            .cloned()
            .collect()
    }

    /// Returns warnings for the operator: machines that can't be started or stopped, and unknown
    /// nodes that wait to join.
    pub fn warnings(&self, status: &ClusterStatus) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.failures.consecutive_failures > 0 {
            let why = &self.failures.last_error;
            warnings.push(format!("a data node could not be started; trying again. {why}"));
        }
        for m in self.machines.iter().filter(|m| m.failures.consecutive_failures > 0) {
            let (name, why) = (&m.name, &m.failures.last_error);
            warnings.push(format!(
                "{name} could not be stopped, and its machine may still run; trying again. {why}"
            ));
        }
        // Warn about unknown nodes only while no machine is being started. A new node may register
        // before the provisioning program has printed its address, and would look unknown until
        // then.
        if self.machines_not_stopping().all(|m| m.address.is_some()) {
            for n in
                status.map.nodes.iter().filter(|n| self.is_unrequested_joining_node(status, n.id))
            {
                let (id, host) = (n.id, &n.host);
                warnings.push(format!(
                    "node {id} on {host} doesn't join: the program of `exec` didn't print its \
                     address. Stop it"
                ));
            }
        }
        warnings
    }
}

#[cfg(test)]
#[path = "machines_tests.rs"]
mod tests;
