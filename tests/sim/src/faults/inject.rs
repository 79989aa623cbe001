//! Injects one fault: chooses its victim, does the damage, waits, and repairs it.
//!
//! Faults may overlap. If two hit the same thing, the first repair ends both.

use super::FaultKind;
use crate::cluster::{Limits, Server, Severity, SimCluster};
use crate::os::{self, Link, Machine, Process, ROUND_TIME_DEFAULT, count, pick, rng};
use crate::s3::{FaultScope, S3Faults, S3Server};
use ebb_bucket::Operation;
use ebb_metaplane_protocol::AdminCall;
use rand::RngExt;
use rand::seq::IndexedRandom;
use std::fmt::Arguments;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a fault waits for the answer to a call, such as who leads.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The share of faults that stay until the end, among those that only slow a machine down.
const LASTING_SHARE: f64 = 0.3;
/// The length of a fault that stays. Only a fault that slows something down may have it.
pub(super) const UNTIL_THE_END: Duration = Duration::MAX;
/// How long a machine is cut off from the first bucket: long enough for its work to move.
pub(super) const S3_CUT_OFF_LENGTH: Duration = Duration::from_secs(55);
/// The most data nodes that a resize asks for.
const NODES_MAX: u32 = 5;
/// How long [`FaultKind::MoveBack`] waits for an object to be replaced, and how often it looks.
const REPLACEMENT_WAIT_MAX: Duration = Duration::from_secs(10);
const UPLOAD_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// After this time, the groups of a killed node have other members.
const TIME_UNTIL_GROUPS_MOVE: Duration = Duration::from_secs(8);

struct Fault<'a> {
    cluster: &'a SimCluster,
    kind: FaultKind,
    length: Duration,
}

/// Injects a fault, and returns when it has ended. A fault that stays returns at once.
pub(super) async fn inject(cluster: &SimCluster, kind: FaultKind, length: Duration) {
    let fault = Fault { cluster, kind, length };
    match kind {
        FaultKind::Kill => fault.kill().await,
        FaultKind::KillClient => fault.kill_client(),
        FaultKind::PowerLoss => fault.power_loss().await,
        FaultKind::Blackout => fault.blackout().await,
        FaultKind::Stop => fault.stop().await,
        FaultKind::LeaderChange => fault.leader_change().await,
        FaultKind::LostDisk | FaultKind::LostOnlyCopy => fault.lost_disk().await,
        FaultKind::Partition => fault.partition().await,
        FaultKind::S3Partition => fault.s3_partition().await,
        FaultKind::SlowLink => fault.slow_link(pick(&[2, 4, 8, 20])).await,
        FaultKind::MildSlowLink => fault.slow_link(pick(&[20, 20, 20, 50, 100])).await,
        FaultKind::Delay => fault.delay().await,
        FaultKind::Pause | FaultKind::PauseClient => fault.pause().await,
        FaultKind::SlowProcessor => fault.slow_processor().await,
        FaultKind::SlowDisk => fault.slow_disk().await,
        FaultKind::DeviceError => fault.device_error(),
        FaultKind::FullDisk => fault.full_disk().await,
        FaultKind::WrongClock => fault.wrong_clock().await,
        FaultKind::S3 => fault.s3(S3Faults::draw()).await,
        FaultKind::MildSlowUploads => fault.s3(slow_s3(FaultScope::LargeUploads, 50_000)).await,
        FaultKind::MildSlowReads => fault.s3(draw_slow_reads(cluster)).await,
        FaultKind::Resize => fault.resize().await,
        FaultKind::MoveBack => fault.move_back().await,
        FaultKind::RemoveBucket => fault.remove_bucket(),
        FaultKind::S3CutOff => Fault { length: S3_CUT_OFF_LENGTH, ..fault }.s3_cut_off().await,
        FaultKind::PacketLoss => fault.packet_loss().await,
        FaultKind::ClientCutOff => fault.client_cut_off().await,
    }
}

fn slow_s3(scope: FaultScope, delay_max_ms: u64) -> S3Faults {
    let delay_max = Duration::from_millis(delay_max_ms);
    S3Faults { scope, slow_share: 1.0, delay_max, ..S3Faults::default() }
}

/// A HEAD may take longer than a node's lease, unless calls would have to queue for it.
///
/// A leader that may have only a few requests at S3 gets shorter delays. With four requests of up
/// to 2 s, the workload asks for more than S3 delivers, so calls queue until they time out.
fn draw_slow_reads(cluster: &SimCluster) -> S3Faults {
    let concurrency = cluster.plan().limits.s3_concurrency;
    match concurrency >= Limits::default().s3_concurrency && rng().random_ratio(5, 6) {
        true => slow_s3(FaultScope::Only(Operation::Head), 6_000),
        false => slow_s3(FaultScope::Reads, (concurrency as u64 * 125).min(2_000)),
    }
}

fn names(machines: &[Machine]) -> String {
    Vec::from_iter(machines.iter().map(|machine| machine.name())).join(",")
}

/// The choice of victims, and the course of a fault.
impl Fault<'_> {
    /// Returns the leader of a random shard, or a random metadata server if no leader replies.
    async fn some_leader(&self) -> Server {
        let shard = rng().random_range(0..self.cluster.plan().shards);
        let leader = timeout(CALL_TIMEOUT, self.cluster.leader(shard)).await;
        leader.unwrap_or_else(|_| pick(self.cluster.servers()))
    }

    /// Returns a metadata server or a data node. Leaders come up more often than others.
    async fn some_server(&self) -> Server {
        match rng().random_ratio(1, 4) {
            true => self.some_leader().await,
            false => pick(&self.cluster.servers_and_nodes()),
        }
    }

    /// Returns all machines but those of S3 and of the test.
    fn machines(&self) -> Vec<Machine> {
        let servers = self.cluster.servers_and_nodes().into_iter().map(|server| server.machine());
        let clients = self.cluster.client_machines();
        servers.chain(clients).chain([self.cluster.controller_machine()]).collect()
    }

    async fn some_machine(&self) -> Machine {
        match rng().random() {
            true => self.some_server().await.machine(),
            false => pick(&self.machines()),
        }
    }

    /// Returns the store of a bucket. Mild faults hit only the first, which the surges use.
    fn some_store(&self) -> &S3Server {
        let second = self.cluster.second_bucket();
        let second = second.filter(|_| self.kind.severity() == Severity::Severe && rng().random());
        second.map_or(self.cluster.s3(), |second| &second.store)
    }

    async fn some_machine_or_s3(&self) -> Machine {
        match rng().random_ratio(1, 6) {
            true => self.some_store().machine(),
            false => self.some_machine().await,
        }
    }

    fn report(&self, what: Arguments<'_>) {
        self.cluster.record_fault(self.kind.severity());
        count("faults", 1);
        count(format!("faults: {:?}", self.kind).leak(), 1);
        tracing::info!("FAULT {what}");
    }

    /// Reports the damage that was just done, and waits for the fault's length.
    async fn last(&self, what: Arguments<'_>) {
        self.report(format_args!("{what}, for {:.3?}", self.length));
        sleep(self.length).await;
        tracing::info!("fault ends: {what}");
    }

    /// Like [`Self::last`], and then calls `repair`. But some of these faults stay until the end.
    async fn last_or_stay(&self, what: Arguments<'_>, repair: impl FnOnce()) {
        if self.length == UNTIL_THE_END || rng().random_bool(LASTING_SHARE) {
            return self.report(format_args!("{what}, from now on"));
        }
        self.last(what).await;
        repair();
    }
}

/// Faults of processes.
impl Fault<'_> {
    async fn kill(&self) {
        let server = self.some_server().await;
        server.kill();
        self.last(format_args!("{} is killed", server.name())).await;
        server.start();
    }

    fn kill_client(&self) {
        let Some(&machine) = self.cluster.client_machines().choose(&mut rng()) else { return };
        if rng().random() {
            self.report(format_args!("{} is killed", machine.name()));
            machine.processes().into_iter().for_each(Process::kill);
        } else {
            self.report(format_args!("{} loses its power", machine.name()));
            machine.cut_power();
        }
    }

    async fn power_loss(&self) {
        let server = self.some_server().await;
        // A low number hits an append or a vote. A higher one may hit a snapshot or the state.
        let operation = rng().random_range(1..=pick(&[4, 12, 100]));
        server.lose_power_within_disk_operation(operation).await;
        self.last(format_args!("{} loses its power", server.name())).await;
        server.start();
    }

    async fn blackout(&self) {
        let servers = self.cluster.servers_and_nodes();
        servers.iter().for_each(Server::lose_power);
        self.last(format_args!("all servers and nodes lose their power")).await;
        servers.iter().for_each(Server::start);
    }

    async fn stop(&self) {
        let server = self.some_server().await;
        tracing::info!("{} gets SIGTERM", server.name());
        server.stop().await;
        self.last(format_args!("{} has stopped", server.name())).await;
        server.start();
    }

    async fn leader_change(&self) {
        let leader = self.some_leader().await;
        self.report(format_args!("{} gets SIGTERM, and starts again", leader.name()));
        leader.stop().await;
        leader.start();
    }

    async fn pause(&self) {
        let machine = match self.kind {
            FaultKind::PauseClient => self.cluster.client_machines().choose(&mut rng()).copied(),
            _ if rng().random_ratio(1, 8) => Some(self.cluster.controller_machine()),
            _ => Some(self.some_server().await.machine()),
        };
        let Some(machine) = machine else { return };
        let processes = machine.processes();
        processes.iter().copied().for_each(Process::pause);
        self.last(format_args!("{} is paused", machine.name())).await;
        processes.into_iter().for_each(Process::resume);
    }

    async fn resize(&self) {
        let nodes = match rng().random_ratio(1, 3) {
            true => 0,
            false => rng().random_range(self.cluster.plan().min_in_sync.into()..=NODES_MAX),
        };
        self.report(format_args!("the operator asks for {nodes} nodes"));
        let call = self.cluster.admin(AdminCall::SetDesiredNodes { nodes });
        let _ = timeout(CALL_TIMEOUT, call).await;
        sleep(self.length).await;
    }

    async fn move_back(&self) {
        let Some(first) = self.cluster.nodes().choose(&mut rng()).cloned() else { return };
        self.report(format_args!("{} gets SIGTERM, until an object is replaced", first.name()));
        first.stop().await;
        let uploader = timeout(REPLACEMENT_WAIT_MAX, self.node_that_replaces_an_object()).await;
        first.start();
        if let Ok(uploader) = uploader {
            uploader.kill();
            self.report(format_args!("{} is killed after its upload", uploader.name()));
            sleep(self.length + TIME_UNTIL_GROUPS_MOVE).await;
            uploader.start();
        }
    }

    /// Waits until a data node's upload replaces an object of the first bucket. Returns that node.
    async fn node_that_replaces_an_object(&self) -> Server {
        loop {
            let since = os::now();
            sleep(UPLOAD_POLL_INTERVAL).await;
            let change = self.cluster.s3().latest_change();
            let by = change.filter(|c| c.time >= since && c.before.is_some()).and_then(|c| c.by);
            if let Some(node) = self.cluster.nodes().into_iter().find(|n| Some(n.machine()) == by) {
                return node;
            }
        }
    }

    fn remove_bucket(&self) {
        if let Some(second) = self.cluster.second_bucket().filter(|second| second.is_serving()) {
            self.report(format_args!("the operator removes /{}", second.directory));
            self.cluster.begin_removing_second_bucket(self.length);
        }
    }
}

/// Faults of disks, processors and clocks.
impl Fault<'_> {
    async fn lost_disk(&self) {
        let may_lose_data = self.kind == FaultKind::LostOnlyCopy;
        let mut server = pick(&self.cluster.servers_and_nodes());
        let is_node = self.cluster.servers().iter().all(|meta| meta.name() != server.name());
        let is_lost = match is_node {
            true => self.cluster.lose_node_disk(&server, may_lose_data).await,
            false => {
                server = if rng().random() { self.some_leader().await } else { server };
                self.cluster.lose_server_disk(&server)
            }
        };
        if is_lost {
            self.last(format_args!("{} loses its disk", server.name())).await;
        } else if is_node {
            tracing::info!("{} has lost its power, and keeps its disk", server.name());
        }
        server.start();
    }

    async fn slow_disk(&self) {
        let server = self.some_server().await;
        let latency = Duration::from_millis(pick(&[10, 50, 300, 2_000]));
        server.set_disk_latency_max(Some(latency));
        let what = format_args!("the disk of {} takes up to {latency:?}", server.name());
        self.last_or_stay(what, || server.set_disk_latency_max(None)).await;
    }

    fn device_error(&self) {
        if let Some(node) = self.cluster.nodes().choose(&mut rng()) {
            self.report(format_args!("the next write to a device of {} fails", node.name()));
            node.fail_next_device_write();
        }
    }

    async fn full_disk(&self) {
        let servers = match rng().random_ratio(1, 3) {
            true => self.cluster.servers().to_vec(),
            false => vec![pick(self.cluster.servers())],
        };
        // The largest amount is below the reserve that a server keeps, but no write fails.
        let free_bytes = pick(&[0, 100 << 10, 2 << 20, 32 << 20]);
        servers.iter().for_each(|server| server.set_free_disk_bytes(Some(free_bytes)));
        let names = names(&Vec::from_iter(servers.iter().map(Server::machine)));
        self.last(format_args!("the disk of {names} has {free_bytes} bytes free")).await;
        servers.iter().for_each(|server| server.set_free_disk_bytes(None));
    }

    async fn slow_processor(&self) {
        let machine = self.some_machine().await;
        let time = Duration::from_micros(pick(&[200, 2_000, 20_000]));
        machine.set_round_time(time);
        let what = format_args!("{} needs {time:?} for a round of tasks", machine.name());
        self.last_or_stay(what, || machine.set_round_time(ROUND_TIME_DEFAULT)).await;
    }

    async fn wrong_clock(&self) {
        let machine = self.some_machine().await;
        let error_ms_max: i64 = pick(&[2_000, 60_000, 3_600_000]);
        let error_ms = rng().random_range(-error_ms_max..=error_ms_max);
        machine.set_wall_clock_error_ms(error_ms);
        let what = format_args!("the clock of {} is off by {error_ms} ms", machine.name());
        self.last_or_stay(what, || machine.set_wall_clock_error_ms(0)).await;
    }
}

/// Faults of the network and of S3.
impl Fault<'_> {
    async fn partition(&self) {
        let (victim, mut others) = (self.some_machine().await, self.machines());
        others.retain(|machine| *machine != victim);
        let mut side = vec![victim];
        match rng().random_range(0..3) {
            0 => {}
            1 => side.extend(others.extract_if(.., |_| rng().random())),
            // The machines that are left out reach both sides.
            _ => others.retain(|_| rng().random()),
        }
        self.cut(&side, &others).await;
    }

    async fn s3_partition(&self) {
        let side = match rng().random() {
            true => self.machines(),
            false => vec![self.some_server().await.machine()],
        };
        self.cut(&side, &[self.some_store().machine()]).await;
    }

    /// A leader and a data node often share a machine, so a third of these faults hit both.
    async fn s3_cut_off(&self) {
        let leader = self.some_leader().await.machine();
        let node = self.cluster.nodes().choose(&mut rng()).map(Server::machine);
        let side = match node {
            Some(node) => pick(&[vec![leader], vec![node], vec![leader, node]]),
            None => vec![leader],
        };
        self.cut(&side, &[self.cluster.s3().machine()]).await;
    }

    async fn client_cut_off(&self) {
        let Some(&client) = self.cluster.client_machines().choose(&mut rng()) else { return };
        self.cut(&[client], &[self.some_server().await.machine()]).await;
    }

    async fn packet_loss(&self) {
        let (machine, percent) = (self.some_server().await.machine(), pick(&[2, 10, 20, 20]));
        let set = |loss_percent| machine.set_link(Link { loss_percent, ..machine.link() });
        set(percent);
        let what = format_args!("the link of {} loses {percent} % of its packets", machine.name());
        self.last_or_stay(what, || set(0)).await;
    }

    /// Drops all packets between two sets of machines, in one direction or in both.
    async fn cut(&self, left: &[Machine], right: &[Machine]) {
        let (arrow, to_right, to_left) = pick(&[
            ("<->", true, true),
            ("<->", true, true),
            ("->", true, false),
            ("<-", false, true),
        ]);
        let set = |is_cut: bool| {
            for (&a, &b) in left.iter().flat_map(|a| right.iter().map(move |b| (a, b))) {
                if to_right {
                    a.set_unreachable(b, is_cut);
                }
                if to_left {
                    b.set_unreachable(a, is_cut);
                }
            }
        };
        set(true);
        self.last(format_args!("packets are lost: {} {arrow} {}", names(left), names(right))).await;
        set(false);
    }

    /// Slows the link of one machine, or those of all metadata servers, as between two sites.
    async fn slow_link(&self, mbit_per_s: u64) {
        let share_of_sites = if self.kind == FaultKind::MildSlowLink { 0.6 } else { 0.25 };
        let machines = match rng().random_bool(share_of_sites) {
            true => Vec::from_iter(self.cluster.servers().iter().map(Server::machine)),
            false => vec![self.some_machine_or_s3().await],
        };
        let set = |bytes_per_s| {
            for machine in &machines {
                machine.set_link(Link { bytes_per_s, ..machine.link() });
            }
        };
        set(mbit_per_s * 125_000);
        let what = format!("the link of {} has {mbit_per_s} Mbit/s", names(&machines));
        self.last_or_stay(format_args!("{what}"), || set(Link::default().bytes_per_s)).await;
    }

    async fn delay(&self) {
        let machine = self.some_machine_or_s3().await;
        let latency = Duration::from_millis(pick(&[1, 10, 50, 200]));
        let set = |latency, jitter| machine.set_link(Link { latency, jitter, ..machine.link() });
        set(latency, latency * pick(&[0, 1, 2]));
        let what = format_args!("the link of {} has a delay of {latency:?}", machine.name());
        self.last_or_stay(what, || set(Link::default().latency, Link::default().jitter)).await;
    }

    async fn s3(&self, faults: S3Faults) {
        let s3 = self.some_store();
        let what = format!("{} has {faults:?}", s3.machine().name());
        s3.set_faults(faults);
        self.last_or_stay(format_args!("{what}"), || s3.set_faults(S3Faults::default())).await;
    }
}
