//! Helpers for tests with real data nodes: they start the nodes, place the groups, write files, and
//! compare the bucket's objects with the expected bytes.

use crate::common::*;
use ebb_client::{ClientConfig, Cluster, FileOwner, FileSystem, OpenFlags};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::{CoreId, CoreRef, InodeId, NodeState, PgId};
use ebb_metaplane_protocol::*;
use rand::RngCore;
use rand::rngs::StdRng;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub(crate) const ROOT: InodeId = InodeId::ROOT;
pub(crate) const OWNER: FileOwner = FileOwner { uid: 5, gid: 6 };
pub(crate) const MIB: usize = 1 << 20;

/// Data nodes in this process.
pub(crate) struct Nodes {
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Nodes {
    pub(crate) async fn start(world: &World, address: &str, count: usize) -> Self {
        let (stop, stopped) = watch::channel(false);
        let mut tasks = Vec::new();
        for n in 0..count {
            let config = ebb_dataplane::NodeConfig {
                dir: world.dir.path().join(format!("node{n}")),
                devices: Vec::new(),
                memory: false,
                listen: "127.0.0.1".to_owned(),
                advertise: None,
                ports: Vec::new(),
                cores: 1,
                cpus: Vec::new(),
                connections_max: 0,
                capacity_bytes: 512 << 20,
                arena_bytes: 64 << 20,
                index_bytes: 144 << 20,
                cluster: "7".to_owned(),
                key_file: world.dir.path().join("key"),
                meta: vec![address.to_owned()],
                dram_bytes: ebb_dataplane::config::DRAM_CACHE_BYTES_DEFAULT,
                scrub_bytes_per_s: ebb_dataplane::config::SCRUB_BYTES_PER_S,
                scrub_rest_s: ebb_dataplane::config::SCRUB_PAUSE_BETWEEN_PASSES_S,
                metrics: None,
                encrypt: true,
                name: None,
                hand_over_s: 0,
                ready_file: None,
            };
            let mut stopped = stopped.clone();
            tasks.push(tokio::spawn(async move {
                let told = async move {
                    let _ = stopped.wait_for(|stop| *stop).await;
                };
                ebb_dataplane::run(config, told).await.expect("the data node runs");
            }));
        }
        Self { stop, tasks }
    }

    pub(crate) async fn stop(self) {
        let _ = self.stop.send(true);
        for task in self.tasks {
            let _ = tokio::time::timeout(TIMEOUT, task).await;
        }
    }
}

pub(crate) async fn fs(address: &str) -> FileSystem {
    let key = ClusterKey::new([0x5e; 32]);
    let cluster =
        Cluster::connect(vec![address.to_owned()], key, "a test", ClientConfig::default());
    FileSystem::new(&cluster.await.expect("a session"))
}

pub(crate) async fn until<F: Future<Output = bool>>(what: &str, mut ask: impl FnMut() -> F) {
    let begun = Instant::now();
    while !ask().await {
        assert!(begun.elapsed() < Duration::from_secs(60), "{what}: not done within a minute");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Moves every group to the core that `holder` returns, and waits until it is there.
pub(crate) async fn place(
    c: &Client,
    holder: impl Fn(u16, &[ebb_dataplane_protocol::NodeInfo]) -> Vec<CoreRef>,
) {
    let map = c.status().await.map;
    for pg in 0..map.pgs.len() as u16 {
        let to = holder(pg, &map.nodes);
        c.admin(AdminCall::MovePg { pg: PgId(pg), to }).await.expect("begun");
    }
    let wanted: Vec<_> = (0..map.pgs.len() as u16).map(|pg| holder(pg, &map.nodes)).collect();
    until("the groups are placed", || async {
        let s = c.status().await;
        s.moves.is_empty() && s.map.pgs.iter().map(|g| &g.members).eq(wanted.iter())
    })
    .await;
}

pub(crate) fn on(nodes: &[ebb_dataplane_protocol::NodeInfo], i: usize) -> Vec<CoreRef> {
    vec![CoreRef { node: nodes[i].id, core: CoreId(0) }]
}

/// Starts a cluster of `count` nodes that have equal shares of the groups.
pub(crate) async fn cluster(world: &World, meta: &Meta, count: usize) -> (Nodes, Client) {
    let nodes = Nodes::start(world, &meta.address, count).await;
    let c = meta.session().await;
    until("the nodes register", || async { c.status().await.map.nodes.len() == count }).await;
    for node in c.status().await.map.nodes {
        let call = AdminCall::SetNodeState { node: node.id, state: NodeState::Active };
        c.admin(call).await.expect("active");
    }
    place(&c, |pg, nodes| on(nodes, usize::from(pg) % count)).await;
    (nodes, c)
}

pub(crate) fn bytes(rng: &mut StdRng, len: usize) -> Vec<u8> {
    let mut b = vec![0; len];
    rng.fill_bytes(&mut b);
    b
}

async fn object(world: &World, key: &str) -> Vec<u8> {
    let info = world.head(key).await.unwrap_or_else(|| panic!("{key} is not in the bucket"));
    if info.size == 0 {
        return Vec::new();
    }
    world.bucket.get_bytes(key, None, 0..info.size).await.expect("read").to_vec()
}

pub(crate) async fn check(world: &World, key: &str, expected: &[u8]) {
    let found = object(world, key).await;
    let differs = found.iter().zip(expected).position(|(a, b)| a != b);
    assert!(
        found == expected,
        "{key}: {} bytes, expected {}, first difference at {differs:?}",
        found.len(),
        expected.len()
    );
}

pub(crate) async fn write_at(fs: &FileSystem, inode: InodeId, offset: u64, data: &[u8]) {
    let flags = OpenFlags { write: true, ..OpenFlags::default() };
    let file = fs.open(inode, flags).await.expect("opened");
    fs.write(file.handle, offset, data).await.expect("written");
    fs.fsync(file.handle).await.expect("durable");
    fs.release(file.handle).await.expect("released");
}
