//! A whole cluster on simulated machines: the product's metadata servers, data nodes and planner.
//!
//! 1. `plan.rs` says how many of each there are, and with which settings.
//! 2. [`SimCluster::start`] gives each a machine. `server.rs` supervises its process, which runs
//!    what `program.rs` says.
//! 3. `controller.rs` starts and stops data nodes.
//! 4. If the plan has a second bucket, an operator adds and removes it (`second_bucket.rs`).
//!    `buckets.rs` finds a path's object in either bucket.
//! 5. After the faults, `recovery.rs` repairs the machines, and checks that the cluster recovers.

mod buckets;
mod controller;
mod log_reads;
mod plan;
mod program;
mod recovery;
mod second_bucket;
mod server;

pub use buckets::Buckets;
pub use log_reads::LogReadWatch;
pub use plan::{ClusterPlan, Edit, Limits, SecondBucketPlan};
pub use program::MetaDisk;
pub use second_bucket::SecondBucket;
pub use server::{Server, Severity};

use crate::node::{NodeDevices, node_config};
use crate::os::{Machine, Process, rng};
use crate::s3::S3Server;
use ebb_dataplane_protocol::NodeId;
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_metaplane::MetaConfig;
use ebb_metaplane_protocol::admin::VoterRole;
use ebb_metaplane_protocol::{
    AdminCall, AdminReply, ClusterStatus, FsError, FsResult, Request, Response,
};
use ebb_rpc::{CallerIdentity, MetaClient};
use program::Program;
use rand::RngExt;
use server::Site;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

const META_PORT: u16 = 7000;
/// How long an operator's call looks for a leader, and waits for its reply. A flush may have to
/// wait until a lost request to S3 has expired.
const ADMIN_CALL_TIMEOUT: Duration = Duration::from_secs(3_600);
const STATUS_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A handle of the cluster. Any process may use it.
#[derive(Clone)]
pub struct SimCluster(Rc<ClusterState>);

struct ClusterState {
    plan: ClusterPlan,
    site: Rc<Site>,
    second_bucket: Option<SecondBucket>,
    meta_addresses: Vec<String>,
    /// Only the operator's process calls through this client.
    meta: MetaClient,
    servers: Vec<Server>,
    /// The data nodes that the controller has started, and not yet stopped.
    nodes: RefCell<Vec<Server>>,
    started_node_count: Cell<u32>,
    controller: Machine,
    client_machines: RefCell<Vec<Machine>>,
    has_lost_server_disk: Cell<bool>,
    nodes_without_disk: RefCell<BTreeSet<NodeId>>,
    first_abandoned_at: Cell<Option<Duration>>,
    /// The removed names that came back when the operator gave up a node.
    restored_paths: RefCell<Vec<String>>,
}

impl SimCluster {
    /// Starts S3 and the cluster, and waits until all servers serve. The caller's process becomes
    /// the operator's.
    pub async fn start(plan: ClusterPlan) -> Self {
        let s3 = S3Server::start();
        s3.set_features(plan.s3_features.clone());
        Self::start_on(plan, s3).await
    }

    /// Like [`Self::start`], on a bucket that may have objects already.
    pub async fn start_on(plan: ClusterPlan, s3: S3Server) -> Self {
        tracing::info!("starting {plan:?}");
        let (key, operator) = (ClusterKey::new(rng().random()), Process::current());
        let second_bucket = plan.second_bucket.as_ref().map(|second| {
            let store = s3.start_other("s3-second", "second");
            store.set_features(second.features.clone());
            SecondBucket::new(store, plan.top_level_name("s", second.shard))
        });
        let (healed_at, worst_fault) = Default::default();
        let site = Rc::new(Site { key, s3, operator, healed_at, worst_fault });
        let machines =
            Vec::from_iter((1..=plan.servers).map(|n| Machine::new(&format!("meta-{n}"))));
        let meta_addresses =
            Vec::from_iter(machines.iter().map(|m| format!("{}:{META_PORT}", m.name())));
        let start_server = |(index, machine): (usize, &Machine)| {
            let (listen, id) = (format!("0.0.0.0:{META_PORT}"), site.key.derive_cluster_id());
            let mut config = MetaConfig::new("/meta", listen, id, "", site.s3.bucket_config());
            plan.configure_server(&mut config, &meta_addresses, index);
            config.validate().expect("a valid plan");
            let (config, raft_tuning) = (Box::new(config), plan.raft_tuning.clone());
            let disk = MetaDisk::new(plan.server_disk_bytes);
            Server::new(&site, *machine, Program::Meta { config, raft_tuning, disk })
        };
        let cluster = Self(Rc::new(ClusterState {
            servers: machines.iter().enumerate().map(start_server).collect(),
            meta: new_meta_client(&meta_addresses, &site.key),
            plan,
            site,
            second_bucket,
            meta_addresses,
            nodes: RefCell::default(),
            started_node_count: Cell::new(0),
            controller: Machine::new("controller"),
            client_machines: RefCell::default(),
            has_lost_server_disk: Cell::new(false),
            nodes_without_disk: RefCell::default(),
            first_abandoned_at: Cell::new(None),
            restored_paths: RefCell::default(),
        }));
        cluster.wait_until("started", async || cluster.check_servers().await).await;
        if cluster.plan().nodes > 0 {
            let call = AdminCall::SetDesiredNodes { nodes: cluster.plan().nodes };
            cluster.admin(call).await.expect("a new cluster takes its size");
            let process = cluster.controller_machine().start_process("controller");
            process.spawn_detached(controller::run(cluster.clone()));
            cluster.wait_until_settled().await;
        }
        cluster
    }

    pub fn plan(&self) -> &ClusterPlan {
        &self.0.plan
    }

    /// Returns the store of the first bucket.
    pub fn s3(&self) -> &S3Server {
        &self.0.site.s3
    }

    pub fn key(&self) -> ClusterKey {
        self.0.site.key.clone()
    }

    /// Returns the host:port of each metadata server.
    pub fn meta_addresses(&self) -> Vec<String> {
        self.0.meta_addresses.clone()
    }

    /// Returns the metadata servers.
    pub fn servers(&self) -> &[Server] {
        &self.0.servers
    }

    /// Returns the data nodes that the controller has started, and not yet stopped.
    pub fn nodes(&self) -> Vec<Server> {
        self.0.nodes.borrow().clone()
    }

    pub fn servers_and_nodes(&self) -> Vec<Server> {
        [self.servers(), &self.nodes()].concat()
    }

    pub fn controller_machine(&self) -> Machine {
        self.0.controller
    }

    /// Adds a machine for clients. Faults cut its links, and pause and kill its processes. Its
    /// owner starts new ones.
    pub fn new_client_machine(&self, name: &str) -> Machine {
        let machine = Machine::new(name);
        self.0.client_machines.borrow_mut().push(machine);
        machine
    }

    pub fn client_machines(&self) -> Vec<Machine> {
        self.0.client_machines.borrow().clone()
    }

    /// Tells the oracles of a fault. A [`Server`] does that itself when it is killed, stopped or
    /// paused.
    pub fn record_fault(&self, severity: Severity) {
        self.0.site.record_fault(severity);
    }

    pub fn has_had_faults(&self) -> bool {
        self.0.site.worst_fault.get().is_some()
    }

    /// Whether no fault so far may have made a call fail.
    pub fn has_only_mild_faults(&self) -> bool {
        self.0.site.worst_fault.get() != Some(Severity::Severe)
    }

    /// Whether [`Self::heal`] has returned.
    pub fn are_faults_over(&self) -> bool {
        self.0.site.healed_at.get().is_some()
    }

    /// Whether the operator has given up a data node with the only copy of some data. That happens
    /// only in [`Self::heal`].
    pub fn may_have_lost_data(&self) -> bool {
        self.0.first_abandoned_at.get().is_some()
    }

    /// Whether a removed path that contains `part` came back when the operator gave up a node.
    pub fn has_restored_path_with(&self, part: &str) -> bool {
        self.0.restored_paths.borrow().iter().any(|path| path.contains(part))
    }

    /// Returns the period in which the operator has given up data nodes, if there is one.
    pub fn data_loss_period(&self) -> Option<Range<Duration>> {
        let start = self.0.first_abandoned_at.get()?;
        Some(start..self.0.site.healed_at.get().filter(|at| *at > start).unwrap_or(Duration::MAX))
    }

    /// Makes an operator's call, from a machine that no fault hits. It looks for a leader for up to
    /// an hour.
    pub async fn admin(&self, call: AdminCall) -> FsResult<AdminReply> {
        let meta = self.0.meta.clone();
        meta.set_shard_count(self.plan().shards);
        self.call_as_operator(
            async move { meta.call(&Request::Admin(call), ADMIN_CALL_TIMEOUT).await },
        )
        .await
    }

    /// Like [`Self::admin`], for a call that concerns only the shard that gets it, such as `Check`.
    pub async fn admin_of_shard(&self, shard: u8, call: AdminCall) -> FsResult<AdminReply> {
        let leader = self.0.meta.client_for_shard(shard);
        self.call_as_operator(async move {
            leader.call(&Request::Admin(call), ADMIN_CALL_TIMEOUT).await
        })
        .await
    }

    async fn call_as_operator(
        &self,
        call: impl Future<Output = Result<Response, ebb_rpc::RpcError>> + 'static,
    ) -> FsResult<AdminReply> {
        // A caller that stops waiting drops `_is_waiting`, and that ends the call.
        let (_is_waiting, has_left) = tokio::sync::oneshot::channel::<()>();
        let call = async {
            tokio::select! {
                reply = call => Some(reply),
                _ = has_left => None,
            }
        };
        match self.0.site.operator.spawn(call).await.flatten() {
            Some(Ok(Response::Admin(reply))) => reply,
            other => Err(FsError::Io(format!("an operator's call got {other:?}"))),
        }
    }

    /// Returns the cluster's status, as soon as a leader gives it.
    pub async fn status(&self) -> ClusterStatus {
        loop {
            match self.admin(AdminCall::Status).await {
                Ok(AdminReply::Status(status)) => return *status,
                other => tracing::debug!("no status: {other:?}"),
            }
            tokio::time::sleep(STATUS_RETRY_DELAY).await;
        }
    }

    /// Returns the server that leads a shard, as soon as one does.
    pub async fn leader(&self, shard: u8) -> Server {
        loop {
            if let Ok(AdminReply::Voters(all)) = self.admin_of_shard(shard, AdminCall::Voters).await
                && let Some(leader) = all.iter().find(|voter| voter.role == VoterRole::Leader)
                && let Some(index) = self.0.meta_addresses.iter().position(|a| *a == leader.address)
            {
                return self.servers()[index].clone();
            }
            tokio::time::sleep(STATUS_RETRY_DELAY).await;
        }
    }

    fn new_meta_client(&self) -> MetaClient {
        new_meta_client(&self.0.meta_addresses, &self.0.site.key)
    }

    fn add_node(&self) {
        self.0.started_node_count.update(|count| count + 1);
        let machine = Machine::new(&format!("node-{}", self.0.started_node_count.get()));
        let ClusterPlan { cores, node_capacity_bytes, .. } = *self.plan();
        let id = self.key().derive_cluster_id();
        let mut config =
            node_config(machine, cores, node_capacity_bytes, id, self.meta_addresses());
        self.plan().configure_node(&mut config);
        let devices = NodeDevices::new(cores, node_capacity_bytes);
        devices.set_core_limits(self.plan().core_limits);
        let program = Program::Node { config: Box::new(config), devices };
        self.0.nodes.borrow_mut().push(Server::new(&self.0.site, machine, program));
    }

    fn retire_node(&self, name: &str) {
        let mut nodes = self.0.nodes.borrow_mut();
        nodes.extract_if(.., |node| node.name() == name).for_each(|node| node.retire());
    }
}

fn new_meta_client(addresses: &[String], key: &ClusterKey) -> MetaClient {
    MetaClient::new(addresses.to_vec(), CallerIdentity::new(key.clone(), CallerRole::Controller))
}
