//! A simulated cluster without a controller: one metadata server, and data nodes whose placement
//! groups stay where a test puts them. All clients run in the test's own process.

use super::proxy::Rules;
use ebb_bucket::Bucket;
use ebb_client::{ChangeMode, ClientConfig, Cluster, FileSystem};
use ebb_dataplane::{NodeConfig, NodeError};
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_dataplane_protocol::{CoreId, CoreRef, NodeId, NodeState, PgId, SessionId};
use ebb_metaplane::MetaConfig;
use ebb_metaplane_protocol::{AdminCall, ClusterStatus, Request, Response, SessionCall};
use ebb_sim::cluster::{ClusterPlan, Edit, Server, SimCluster};
use ebb_sim::node::{FIRST_CORE_PORT, NodeDevices, node_config, run_data_node};
use ebb_sim::os::{self, Machine};
use ebb_sim::s3::S3Server;
use futures::FutureExt;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::sleep;

/// Limit for every wait in these tests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// A call that waits for no lease and no timer ends within this time.
pub(crate) const NO_WAIT: Duration = Duration::from_millis(50);
/// The shortest pause between two checks of a condition.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// See the head of this file.
pub(crate) struct TestCluster {
    sim: SimCluster,
    pub(crate) key: ClusterKey,
    pub(crate) address: String,
    nodes: Vec<Node>,
    /// Controls the proxies before the nodes, if there are any.
    pub(crate) rules: Rules,
}

/// A data node on a machine of its own.
pub(crate) struct Node {
    sim: SimCluster,
    machine: Machine,
    config: NodeConfig,
    devices: NodeDevices,
    /// Stops the node when it is dropped.
    stop_signal: Option<oneshot::Sender<()>>,
}

impl Node {
    /// Starts a process. The future has its result, and may be dropped. An error fails the test,
    /// unless the future still exists.
    pub(crate) fn start(&mut self) -> oneshot::Receiver<Result<(), NodeError>> {
        let ((stop_signal, stopped), (ended, result)) = (oneshot::channel(), oneshot::channel());
        self.stop_signal = Some(stop_signal);
        let (devices, s3) = (self.devices.clone(), self.sim.s3().http_client());
        let node = run_data_node(
            self.config.clone(),
            self.sim.key(),
            devices.clone(),
            s3,
            stopped.map(drop),
        );
        let process = self.machine.start_process(self.machine.name());
        process.spawn_detached(async move {
            if let Err(unexpected) = ended.send(node.await) {
                unexpected.expect("the data node runs");
            }
            devices.detach();
            process.kill();
        });
        result
    }

    /// Stops the node as SIGTERM does, and waits for its end.
    async fn stop(&mut self) {
        self.stop_signal = None;
        until("the node stops", || async { self.machine.processes().is_empty().then_some(()) })
            .await;
    }

    /// Replaces the node's device by an empty one.
    pub(crate) fn wipe(&self) {
        self.devices.wipe();
    }
}

/// Repeats a request until it returns a value.
pub(crate) async fn until<T, F: Future<Output = Option<T>>>(
    what: &str,
    ask: impl FnMut() -> F,
) -> T {
    until_within(TIMEOUT, what, ask).await
}

/// Like [`until`], for an effect of the leader's next usage scan.
pub(crate) async fn until_scanned<T, F: Future<Output = Option<T>>>(
    what: &str,
    ask: impl FnMut() -> F,
) -> T {
    let interval = Duration::from_millis(TestCluster::plan().timings.usage_scan_ms);
    until_within(interval * 5 / 4, what, ask).await
}

async fn until_within<T, F>(limit: Duration, what: &str, mut ask: impl FnMut() -> F) -> T
where
    F: Future<Output = Option<T>>,
{
    let began = Instant::now();
    loop {
        if let Some(answer) = ask().await {
            return answer;
        }
        assert!(began.elapsed() < limit, "{what}: not within {limit:?}");
        // Each request takes the processor's time, so the pauses of a long wait grow.
        sleep(POLL_INTERVAL_MIN.max(began.elapsed() / 20)).await;
    }
}

/// A call that needs no request takes no simulated time. So a loop of such calls needs this.
pub(crate) async fn let_time_pass() {
    os::sleep(Duration::from_micros(500)).await;
}

pub(crate) fn random_bytes(seed: u64, length: usize) -> Vec<u8> {
    // The generator is slow without optimisation. With a prime period, the first 65,521 blocks of a
    // file still differ from each other.
    const PERIOD: usize = 65_521;
    let mut period = vec![0; PERIOD];
    StdRng::seed_from_u64(seed).fill_bytes(&mut period);
    let mut all = period.repeat(length.div_ceil(PERIOD));
    all.truncate(length);
    all
}

/// The options of a put with the mode 644.
pub(crate) fn new_file(
    owner: ebb_client::FileOwner,
    replace_condition: ebb_client::FileReplaceCondition,
) -> ebb_client::PublishFileOptions {
    ebb_client::PublishFileOptions { mode: 0o644, owner, replace_condition }
}

/// The settings of a client that queues its changes.
pub(crate) fn queueing() -> ClientConfig {
    ClientConfig { change_mode: ChangeMode::Nowsync, ..ClientConfig::default() }
}

impl TestCluster {
    /// The plan of a cluster with one data node.
    pub(crate) fn plan() -> ClusterPlan {
        ClusterPlan { node_capacity_bytes: 512 << 20, ..ClusterPlan::default() }
    }

    /// Starts a cluster of `nodes` data nodes, which share the placement groups equally.
    pub(crate) async fn start(nodes: u32) -> Self {
        Self::start_with(ClusterPlan { nodes, ..Self::plan() }).await
    }

    pub(crate) async fn start_with(plan: ClusterPlan) -> Self {
        Self::start_as(plan, false).await
    }

    /// One data node, and any number of metadata shards.
    pub(crate) async fn start_with_shards(shards: u8) -> Self {
        Self::start_with(ClusterPlan { shards, ..Self::plan() }).await
    }

    /// Like [`Self::start`], with a proxy before each node that can drop replies.
    pub(crate) async fn start_behind_proxies(nodes: u32) -> Self {
        Self::start_as(ClusterPlan { nodes, ..Self::plan() }, true).await
    }

    /// One data node. The metadata server advertises a dead address, so that a client behind a
    /// relay finds no way around it.
    pub(crate) async fn start_hidden() -> Self {
        let edit_meta_config = Edit::new(|config: &mut MetaConfig| {
            config.servers.clear();
            config.advertise = Some("meta-1:1".to_owned());
        });
        Self::start_with(ClusterPlan { edit_meta_config, ..Self::plan() }).await
    }

    async fn start_as(plan: ClusterPlan, has_proxies: bool) -> Self {
        let sim = SimCluster::start(plan.clone().without_nodes()).await;
        let (key, address) = (sim.key(), sim.meta_addresses().remove(0));
        let mut it = Self { sim, key, address, nodes: Vec::new(), rules: Rules::default() };
        for n in 1..=plan.nodes {
            let (machine, bytes) = (Machine::new(&format!("node-{n}")), plan.node_capacity_bytes);
            let id = it.key.derive_cluster_id();
            let mut config = NodeConfig {
                encrypt: false,
                hand_over_s: 0,
                arena_bytes: 64 << 20,
                dram_bytes: 8 << 20,
                ..node_config(machine, 1, bytes, id, vec![it.address.clone()])
            };
            plan.edit_node_config.apply(&mut config);
            if has_proxies {
                let proxy = Machine::new(&format!("proxy-{n}"));
                let serve = it.rules.clone().serve(FIRST_CORE_PORT, machine.name(), it.key.clone());
                proxy.start_process(proxy.name()).spawn_detached(serve);
                config.advertise = Some(proxy.name().to_owned());
            }
            let (sim, devices) = (it.sim.clone(), NodeDevices::new(1, bytes));
            let mut node = Node { sim, machine, config, devices, stop_signal: None };
            drop(node.start());
            it.nodes.push(node);
        }
        if plan.nodes > 0 {
            it.place_groups().await;
        }
        it
    }

    /// Does the controller's work: makes the nodes active, and gives them their groups.
    async fn place_groups(&self) {
        let map = until("the nodes register", || async {
            Some(self.status().await.map).filter(|map| map.nodes.len() == self.nodes.len())
        })
        .await;
        for node in &map.nodes {
            let call = AdminCall::SetNodeState { node: node.id, state: NodeState::Active };
            self.sim.admin(call).await.expect("a node becomes active");
        }
        for (pg, node) in (0..map.pgs.len() as u16).zip(map.nodes.iter().cycle()) {
            self.begin_move(PgId(pg), vec![CoreRef { node: node.id, core: CoreId(0) }]).await;
        }
        until("the groups are placed", || async {
            let map = self.status().await.map;
            map.pgs.iter().all(|pg| pg.primary().is_some() && !pg.moving).then_some(())
        })
        .await;
    }

    async fn begin_move(&self, pg: PgId, to: Vec<CoreRef>) {
        self.sim.admin(AdminCall::MovePg { pg, to }).await.expect("a group moves");
    }

    /// Moves a group, and waits for the end of the move. `None`: to no node.
    pub(crate) async fn move_group(&self, pg: PgId, to: Option<CoreRef>) {
        let to = Vec::from_iter(to);
        self.begin_move(pg, to.clone()).await;
        until("the group is there", || async {
            let entry = &self.status().await.map.pgs[usize::from(pg.0)];
            (entry.members == to && !entry.moving).then_some(())
        })
        .await;
    }

    pub(crate) fn s3(&self) -> &S3Server {
        self.sim.s3()
    }

    pub(crate) fn server(&self) -> &Server {
        &self.sim.servers()[0]
    }

    /// The bucket, as another tool uses it.
    pub(crate) async fn bucket(&self) -> Bucket {
        Bucket::connect_through(self.s3().bucket_config(), Some(self.s3().http_client())).await
    }

    pub(crate) async fn connect(&self, label: &str) -> Cluster {
        self.connect_with(label, ClientConfig::default()).await
    }

    pub(crate) async fn connect_with(&self, label: &str, config: ClientConfig) -> Cluster {
        Cluster::connect(vec![self.address.clone()], self.key.clone(), label, config)
            .await
            .expect("a session")
    }

    /// A file system with its own session.
    pub(crate) async fn fs(&self, label: &str) -> FileSystem {
        FileSystem::new(&self.connect(label).await)
    }

    /// The same, but its lease exists when this returns.
    pub(crate) async fn leased_fs(&self, label: &str) -> FileSystem {
        self.leased_with(label, ClientConfig::default()).await
    }

    /// The same for a client that queues its changes, as a mount does.
    pub(crate) async fn queueing_fs(&self, label: &str) -> FileSystem {
        self.leased_with(label, queueing()).await
    }

    async fn leased_with(&self, label: &str, config: ClientConfig) -> FileSystem {
        let fs = FileSystem::new(&self.connect_with(label, config).await);
        until("the root is remembered", || async {
            let before = fs.cluster().metadata_cache_stats().hit_count;
            fs.getattr(ebb_client::InodeId::ROOT).await.expect("the root");
            (fs.cluster().metadata_cache_stats().hit_count > before).then_some(())
        })
        .await;
        fs
    }

    /// A counter of the metadata plane.
    pub(crate) async fn count(&self, name: &str) -> u64 {
        let status = self.status().await;
        status.counters.iter().find(|(n, _)| n == name).expect("it is counted").1
    }

    /// Stops a data node, and starts it again with its store.
    pub(crate) async fn restart_node(&mut self, i: usize, pause: Duration) {
        self.nodes[i].stop().await;
        sleep(pause).await;
        // Clients and the leader must learn of the new port.
        self.nodes[i].config.ports[0] += 1;
        drop(self.nodes[i].start());
    }

    /// Stops a data node for good. Its device is not changed.
    pub(crate) async fn lose_node(&mut self, node: NodeId) -> Node {
        let status = self.status().await;
        let i = self.nodes.iter().position(|n| n.machine.name() == status.node_name(node));
        let mut node = self.nodes.remove(i.expect("it runs"));
        node.stop().await;
        node
    }

    /// The cluster's status.
    pub(crate) async fn status(&self) -> ClusterStatus {
        self.sim.status().await
    }

    /// Ends a session without its client's knowledge.
    pub(crate) async fn end_session(&self, session: SessionId) {
        let close = Request::Session(SessionCall::Close(session));
        let ended = self.meta_client().call(&close, TIMEOUT).await.expect("an answer");
        assert!(matches!(ended, Response::Session(Ok(_))), "{ended:?}");
    }

    /// Does the controller's work after a node was cut off: groups that don't wait for the node get
    /// `to` as their replacement.
    pub(crate) async fn replace_node(&self, lost: NodeId, to: NodeId) -> ClusterStatus {
        until("the groups have a replacement", || async {
            let s = self.status().await;
            let outage = s.cut_off.iter().find(|c| c.node == lost)?;
            let free = |pg: &PgId| !outage.waiting.contains(pg);
            let left: Vec<PgId> = s.map.pgs_of_node(lost).map(|g| g.0).filter(free).collect();
            if left.is_empty() {
                return Some(s);
            }
            for pg in left {
                self.begin_move(pg, vec![CoreRef { node: to, core: CoreId(0) }]).await;
            }
            None
        })
        .await
    }

    /// A client of the metadata plane without a session.
    pub(crate) fn meta_client(&self) -> ebb_rpc::MetaClient {
        let identity = ebb_rpc::CallerIdentity::new(self.key.clone(), CallerRole::Client);
        ebb_rpc::MetaClient::new(vec![self.address.clone()], identity)
    }

    /// Stops the data nodes and the metadata server.
    pub(crate) async fn stop(mut self) {
        for node in &mut self.nodes {
            node.stop().await;
        }
        self.server().stop().await;
    }
}
