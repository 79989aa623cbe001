//! A whole cluster in this process, with real parts only: the embedded S3 server, one metadata
//! server, and data nodes on files in a temporary directory.

use ebb_client::{ChangeMode, ClientConfig, Cluster, FileSystem};
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_dataplane_protocol::{ClusterId, CoreId, CoreRef, NodeId, NodeState, PgId, SessionId};
use ebb_local_s3::{EmbeddedServer, ServerConfig};
use ebb_metaplane_protocol::{
    AdminCall, AdminReply, ClusterStatus, Request, Response, SessionCall,
};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Limit for every wait in these tests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
const BUCKET: &str = "tide";

/// See the head of this file.
pub(crate) struct TestCluster {
    dir: tempfile::TempDir,
    pub(crate) key: ClusterKey,
    pub(crate) address: String,
    s3: EmbeddedServer,
    stop: watch::Sender<bool>,
    meta: JoinHandle<()>,
    nodes: Vec<Node>,
}

struct Node {
    config: ebb_dataplane::NodeConfig,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
}

async fn told(mut stop: watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

impl Node {
    fn start(config: ebb_dataplane::NodeConfig) -> Self {
        let (stop, stopped) = watch::channel(false);
        let own = config.clone();
        let task = tokio::spawn(async move {
            ebb_dataplane::run(own, told(stopped)).await.expect("the data node runs");
        });
        Self { config, stop, task }
    }

    async fn stop(self) -> ebb_dataplane::NodeConfig {
        let _ = self.stop.send(true);
        let _ = tokio::time::timeout(TIMEOUT, self.task).await;
        self.config
    }
}

/// Repeats a request until it returns a value.
pub(crate) async fn until<T, F: Future<Output = Option<T>>>(
    what: &str,
    mut ask: impl FnMut() -> F,
) -> T {
    let began = Instant::now();
    loop {
        if let Some(answer) = ask().await {
            return answer;
        }
        assert!(began.elapsed() < TIMEOUT, "{what}: not within {TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

impl TestCluster {
    /// Starts a cluster of `nodes` data nodes, which share the placement groups equally.
    pub(crate) async fn start(nodes: usize) -> Self {
        Self::start_as(nodes, false).await
    }

    /// One data node. The metadata server advertises a dead address, so that a client behind a
    /// relay finds no way around it.
    pub(crate) async fn start_hidden() -> Self {
        Self::start_as(1, true).await
    }

    async fn start_as(nodes: usize, is_hidden: bool) -> Self {
        let _ = tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .with_test_writer()
            .try_init();
        let dir = tempfile::tempdir().expect("a temporary directory");
        let key = ClusterKey::new([0x5a; 32]);
        let key_file = dir.path().join("key");
        std::fs::write(&key_file, key.to_hex()).expect("the key file");
        let s3 = EmbeddedServer::start(ServerConfig {
            dir: dir.path().join("s3"),
            listen: "127.0.0.1:0".parse().expect("an address"),
            access_key: "test".to_owned(),
            secret_key: "test-secret".to_owned(),
            buckets: vec![BUCKET.to_owned()],
        })
        .await
        .expect("the S3 server starts");
        let cluster = ClusterId(0xebb);
        let (stop, stopped) = watch::channel(false);
        let ready = dir.path().join("meta.ready");
        let mut meta = ebb_metaplane::MetaConfig::new(
            dir.path().join("meta"),
            "127.0.0.1:0",
            cluster,
            &key_file,
            s3.bucket_config(BUCKET),
        );
        let hidden = is_hidden.then(|| {
            // Only this process uses the address, so the port stays free.
            let [a, b, ..] = std::process::id().to_le_bytes();
            let free = std::net::TcpListener::bind(format!("127.{a}.{b}.3:0")).expect("a port");
            meta.listen = free.local_addr().expect("bound").to_string();
            meta.advertise = Some("127.0.0.1:1".to_owned());
            meta.listen.clone()
        });
        meta.pg_count = Some(8);
        meta.ready_file = Some(ready.clone());
        let meta = tokio::spawn(async move {
            ebb_metaplane::run_metadata_server(meta, told(stopped))
                .await
                .expect("the metadata server runs");
        });
        let address = until("the metadata server serves", || async {
            let text = std::fs::read_to_string(&ready).ok()?;
            let ready: serde_json::Value = serde_json::from_str(&text).ok()?;
            Some(ready["address"].as_str()?.to_owned())
        })
        .await;
        let address = hidden.unwrap_or(address);
        let mut running = Vec::new();
        for n in 0..nodes {
            running.push(Node::start(ebb_dataplane::NodeConfig {
                dir: dir.path().join(format!("node{n}")),
                listen: "127.0.0.1".to_owned(),
                advertise: None,
                ports: Vec::new(),
                cores: 1,
                cpus: Vec::new(),
                io: Default::default(),
                connections_max: 1_536,
                devices: Vec::new(),
                memory: false,
                capacity_bytes: 512 << 20,
                disk_percent_max: None,
                arena_bytes: 64 << 20,
                dram_bytes: 8 << 20,
                index_bytes: 144 << 20,
                cluster: cluster.to_string(),
                key_file: key_file.clone(),
                meta: vec![address.clone()],
                extra_upload_bytes: ebb_dataplane::config::EXTRA_UPLOAD_BYTES_DEFAULT,
                scrub_bytes_per_s: ebb_dataplane::config::SCRUB_BYTES_PER_S,
                scrub_rest_s: ebb_dataplane::config::SCRUB_PAUSE_BETWEEN_PASSES_S,
                metrics: None,
                encrypt: true,
                name: None,
                zone: String::new(),
                hand_over_s: 0,
                ready_file: Some(dir.path().join(format!("node{n}.ready"))),
            }));
        }
        let it = Self { dir, key, address, s3, stop, meta, nodes: running };
        it.place(nodes).await;
        it
    }

    /// Does the controller's work: makes the nodes active, and gives them their groups.
    async fn place(&self, nodes: usize) {
        let admin = self.connect("harness").await;
        let map = until("the nodes register", || async {
            let map = admin.refresh_map().await.ok()?;
            (map.nodes.len() == nodes).then_some(map)
        })
        .await;
        for node in &map.nodes {
            let call = AdminCall::SetNodeState { node: node.id, state: NodeState::Active };
            admin.send_admin_call(call, TIMEOUT).await.expect("a node becomes active");
        }
        if nodes > 0 {
            for pg in 0..map.pgs.len() as u16 {
                let node = map.nodes[usize::from(pg) % nodes].id;
                let to = vec![CoreRef { node, core: CoreId(0) }];
                let call = AdminCall::MovePg { pg: PgId(pg), to };
                admin.send_admin_call(call, TIMEOUT).await.expect("a group gets its holder");
            }
            until("the groups are placed", || async {
                let map = admin.refresh_map().await.ok()?;
                map.pgs.iter().all(|pg| pg.primary().is_some() && !pg.moving).then_some(())
            })
            .await;
        }
        admin.close().await.expect("the harness's session ends");
    }

    /// Moves a group, and waits for the end of the move. `None`: to no node.
    pub(crate) async fn move_group(&self, pg: PgId, to: Option<CoreRef>) {
        let admin = self.connect("mover").await;
        let to: Vec<CoreRef> = to.into_iter().collect();
        let call = AdminCall::MovePg { pg, to: to.clone() };
        admin.send_admin_call(call, TIMEOUT).await.expect("a group moves");
        until("the group is there", || async {
            let map = admin.refresh_map().await.ok()?;
            let entry = &map.pgs[usize::from(pg.0)];
            (entry.members == to && !entry.moving).then_some(())
        })
        .await;
        admin.close().await.expect("the mover's session ends");
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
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

    /// The same for a client that queues its changes, as a mount does. It has its lease already.
    pub(crate) async fn queueing_fs(&self, label: &str) -> FileSystem {
        let config = ClientConfig { change_mode: ChangeMode::Nowsync, ..ClientConfig::default() };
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

    /// Stops a data node for good. Its directory is not changed.
    pub(crate) async fn lose_node(&mut self, node: NodeId) -> ebb_dataplane::NodeConfig {
        let is = |n: &Node| -> Option<bool> {
            let text = std::fs::read_to_string(n.config.ready_file.as_ref()?).ok()?;
            let ready: ebb_dataplane::NodeReadyInfo = serde_json::from_str(&text).ok()?;
            Some(ready.node == node.0)
        };
        let i = self.nodes.iter().position(|n| is(n) == Some(true)).expect("it runs");
        self.nodes.remove(i).stop().await
    }

    /// Starts a data node.
    pub(crate) fn start_node(&mut self, config: ebb_dataplane::NodeConfig) {
        self.nodes.push(Node::start(config));
    }

    /// The cluster's status.
    pub(crate) async fn status(&self) -> ClusterStatus {
        let admin = Request::Admin(AdminCall::Status);
        match self.meta_client().call(&admin, TIMEOUT).await.expect("an answer") {
            Response::Admin(Ok(AdminReply::Status(status))) => *status,
            other => panic!("{other:?}"),
        }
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
        let admin = self.connect("controller").await;
        let status = until("the groups have a replacement", || async {
            let s = self.status().await;
            let outage = s.cut_off.iter().find(|c| c.node == lost)?;
            let free = |pg: &PgId| !outage.waiting.contains(pg);
            let left: Vec<PgId> = s.map.pgs_of_node(lost).map(|g| g.0).filter(free).collect();
            if left.is_empty() {
                return Some(s);
            }
            for pg in left {
                let call =
                    AdminCall::MovePg { pg, to: vec![CoreRef { node: to, core: CoreId(0) }] };
                admin.send_admin_call(call, TIMEOUT).await.expect("begun");
            }
            None
        })
        .await;
        admin.close().await.expect("the controller's session ends");
        status
    }

    /// A client of the metadata plane without a session.
    pub(crate) fn meta_client(&self) -> ebb_rpc::MetaClient {
        let identity = ebb_rpc::CallerIdentity::new(self.key.clone(), CallerRole::Client);
        ebb_rpc::MetaClient::new(vec![self.address.clone()], identity)
    }

    pub(crate) async fn stop(self) {
        for node in self.nodes {
            node.stop().await;
        }
        let _ = self.stop.send(true);
        let _ = tokio::time::timeout(TIMEOUT, self.meta).await;
        self.s3.shutdown().await;
    }
}
