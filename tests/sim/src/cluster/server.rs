//! A metadata server or a data node on a machine of its own, with a supervisor.
//!
//! The supervisor restarts a program that ends by itself, as systemd would. A program that ends
//! with an error which no fault explains fails the run. A server that was killed or stopped stays
//! down until [`Server::start`].

use super::program::{Cause, DISK_LATENCY_MAX, Program, ProgramError};
use crate::node::NodeDevices;
use crate::os::{self, Machine, Process};
use crate::s3::S3Server;
use ebb_dataplane_protocol::auth::ClusterKey;
use futures::FutureExt;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::sleep;

/// The supervisor's pause before it restarts a program.
const RESTART_DELAY: Duration = Duration::from_millis(500);
/// Pause between two checks whether a program has ended.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often [`Server::lose_power_within_disk_operation`] looks at the disk, and the pause between.
const POWER_POLLS_MAX: u32 = 250;
const POWER_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// What all servers of a cluster have in common.
pub(super) struct Site {
    pub(super) key: ClusterKey,
    pub(super) s3: S3Server,
    /// The process of the test. No fault hits it.
    pub(super) operator: Process,
    /// When the cluster was healed. `None`: faults may still happen.
    pub(super) healed_at: Cell<Option<Duration>>,
    pub(super) worst_fault: Cell<Option<Severity>>,
}

/// How bad a fault is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The cluster gets slower, but no call may fail.
    Mild,
    /// Calls may fail.
    Severe,
}

impl Site {
    pub(super) fn record_fault(&self, severity: Severity) {
        self.worst_fault.update(|worst| worst.max(Some(severity)));
    }
}

/// A handle of a metadata server or a data node. It stays valid across restarts.
#[derive(Clone)]
pub struct Server(Rc<ServerState>);

struct ServerState {
    site: Rc<Site>,
    machine: Machine,
    program: Program,
    latest_process: Cell<Option<Process>>,
    /// Sends SIGTERM to the latest process. `None` after that.
    stop_signal: RefCell<Option<oneshot::Sender<()>>>,
    should_run: Cell<bool>,
    /// Whether the controller has given the machine back. Then the server never starts again.
    is_retired: Cell<bool>,
}

impl Server {
    /// Adds a server, and starts it.
    pub(super) fn new(site: &Rc<Site>, machine: Machine, program: Program) -> Self {
        let server = Self(Rc::new(ServerState {
            site: Rc::clone(site),
            machine,
            program,
            latest_process: Cell::new(None),
            stop_signal: RefCell::new(None),
            should_run: Cell::new(false),
            is_retired: Cell::new(false),
        }));
        server.start();
        server
    }

    /// Returns the name of the server's machine, such as `meta-1` or `node-3`.
    pub fn name(&self) -> &'static str {
        self.0.machine.name()
    }

    /// Returns the server's machine. To cut its power, use [`Self::lose_power`].
    pub fn machine(&self) -> Machine {
        self.0.machine
    }

    /// Returns the server's process, if it has one now.
    pub fn process(&self) -> Option<Process> {
        self.0.latest_process.get().filter(|process| process.is_alive())
    }

    /// Whether the server has a process that wasn't told to stop.
    pub fn is_running(&self) -> bool {
        self.process().is_some() && self.0.stop_signal.borrow().is_some()
    }

    /// Starts the server, unless it has a process. If that is stopping, a new one follows it.
    pub fn start(&self) {
        self.0.should_run.set(true);
        if self.process().is_some() || self.0.is_retired.get() {
            return;
        }
        let process = self.0.machine.start_process(self.name());
        let (stop_signal, stopped) = oneshot::channel();
        self.0.latest_process.set(Some(process));
        self.0.stop_signal.replace(Some(stop_signal));
        let (ended, server) = (process.spawn(self.clone().run(stopped)), self.clone());
        self.0.site.operator.spawn_detached(async move {
            if ended.await.is_some() {
                sleep(RESTART_DELAY).await;
                if server.0.should_run.get() {
                    server.start();
                }
            }
        });
    }

    /// Runs the program in the caller's process, and then ends that process.
    async fn run(self, stopped: oneshot::Receiver<()>) {
        let (site, started_at) = (&self.0.site, os::now());
        let result = self.0.program.run(site.key.clone(), &site.s3, stopped.map(drop).boxed());
        if let Err(ProgramError { text, cause }) = result.await {
            let had_faults = site.healed_at.get().is_none_or(|healed| healed > started_at);
            tracing::info!("the program ends: {text}");
            os::count("programs that ended with an error", 1);
            if cause == Cause::Unknown || cause == Cause::S3 && !had_faults {
                os::fail(format!("no fault explains why the program has ended: {text}"));
            }
        }
        self.end_process();
    }

    fn keep_down(&self) {
        self.0.site.record_fault(Severity::Severe);
        self.0.should_run.set(false);
    }

    fn end_process(&self) {
        if let Some(process) = self.process() {
            self.0.program.detach_storage();
            process.kill();
        }
    }

    /// Ends the server's process as SIGKILL does. The disk keeps all that was written.
    pub fn kill(&self) {
        self.keep_down();
        self.end_process();
    }

    /// Sends SIGTERM to the server's process, and waits until the process has ended.
    pub async fn stop(&self) {
        self.keep_down();
        let Some(process) = self.process() else { return };
        self.0.stop_signal.take().map(|signal| signal.send(()));
        while process.is_alive() {
            sleep(EXIT_POLL_INTERVAL).await;
        }
    }

    /// Stops the server's process as SIGSTOP does.
    pub fn pause(&self) {
        self.0.site.record_fault(Severity::Severe);
        if let Some(process) = self.process() {
            process.pause();
        }
    }

    pub fn resume(&self) {
        if let Some(process) = self.process() {
            process.resume();
        }
    }

    /// Cuts the machine's power. Unsynced writes are lost or torn.
    pub fn lose_power(&self) {
        self.keep_down();
        self.0.program.lose_power();
        self.0.machine.cut_power();
    }

    /// Cuts a metadata server's power in the middle of a disk operation: the one with this number,
    /// counted from 1. If the disk is idle, the power fails after half a second. A data node loses
    /// its power at once, because its devices have operations in progress all the time.
    pub async fn lose_power_within_disk_operation(&self, number: u64) {
        if let Program::Meta { disk, .. } = &self.0.program {
            self.0.site.record_fault(Severity::Severe);
            let power = disk.power();
            power.cut_after(number);
            for _ in (0..POWER_POLLS_MAX).take_while(|_| power.is_on()) {
                sleep(POWER_POLL_INTERVAL).await;
            }
        }
        self.lose_power();
    }

    /// Cuts the machine's power, and replaces its disk by an empty one.
    pub(super) fn lose_disk(&self) {
        self.lose_power();
        self.0.program.wipe_storage();
    }

    /// Sets the longest duration of a disk operation. `None`: that of a healthy disk.
    pub fn set_disk_latency_max(&self, latency: Option<Duration>) {
        self.0.program.set_disk_latency_max(latency.unwrap_or(DISK_LATENCY_MAX));
    }

    /// Cuts a data node's power, and replaces the device of one core by an empty one.
    pub fn lose_one_device(&self, core: u16) {
        self.lose_power();
        if let Program::Node { devices, .. } = &self.0.program {
            devices.wipe_one(core);
        }
    }

    /// Returns the devices of a data node.
    pub fn devices(&self) -> Option<&NodeDevices> {
        match &self.0.program {
            Program::Node { devices, .. } => Some(devices),
            Program::Meta { .. } => None,
        }
    }

    /// Makes the next write to a data node's device fail. The node must stop, and starts again.
    pub fn fail_next_device_write(&self) {
        if let Program::Node { devices, .. } = &self.0.program {
            devices.fail_next_write();
        }
    }

    /// Has another program fill a metadata server's disk, until `free_bytes` are left. `None`
    /// removes that program's files. A data node has its devices for itself.
    pub fn set_free_disk_bytes(&self, free_bytes: Option<u64>) {
        if let Program::Meta { disk, .. } = &self.0.program {
            disk.set_free_bytes(free_bytes);
        }
    }

    /// Ends the server for good, and erases its disk.
    pub(super) fn retire(&self) {
        self.0.is_retired.set(true);
        self.end_process();
        self.0.program.wipe_storage();
    }
}
