//! Helpers for tests with data nodes: they start the nodes, place the groups, write files, and
//! compare the bucket's objects with the expected bytes. No controller runs.

use super::common::*;
use ebb_client::{ClientConfig, Cluster, FileOwner, FileSystem, OpenFlags};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::{ClusterId, CoreId, CoreRef, InodeId, NodeState, PgId};
use ebb_metaplane_protocol::*;
use ebb_sim::node::{NodeDevices, node_config, run_data_node};
use ebb_sim::os::Machine;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use rand::Rng;
use rand::rngs::StdRng;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

pub(crate) const ROOT: InodeId = InodeId::ROOT;
pub(crate) const OWNER: FileOwner = FileOwner { uid: 5, gid: 6 };
pub(crate) const MIB: usize = 1 << 20;

const NODE_CAPACITY_BYTES: u64 = 512 << 20;

/// Data nodes, each on a machine of its own.
pub(crate) struct Nodes {
    stop: CancellationToken,
    endings: Vec<LocalBoxFuture<'static, Option<()>>>,
}

impl Nodes {
    pub(crate) fn start(world: &World, address: &str, count: usize) -> Self {
        let stop = CancellationToken::new();
        let start = |n| {
            let (machine, meta) = (Machine::new(&format!("node{n}")), vec![address.to_owned()]);
            let mut config = node_config(machine, 1, NODE_CAPACITY_BYTES, ClusterId(7), meta);
            config.hand_over_s = 0;
            let (devices, s3) = (NodeDevices::new(1, NODE_CAPACITY_BYTES), world.s3.http_client());
            let stopped = stop.clone().cancelled_owned();
            let run = run_data_node(config, ClusterKey::new(KEY), devices, s3, stopped);
            let run = run.map(|result| result.expect("the data node runs"));
            machine.start_process(machine.name()).spawn(run).boxed_local()
        };
        let endings = (0..count).map(start).collect();
        Self { stop, endings }
    }

    pub(crate) async fn stop(self) {
        self.stop.cancel();
        let _ = tokio::time::timeout(TIMEOUT, futures::future::join_all(self.endings)).await;
    }
}

pub(crate) async fn fs(address: &str) -> FileSystem {
    let config = ClientConfig { registers_for_shutdown_cleanup: false, ..Default::default() };
    let cluster = Cluster::connect(vec![address.to_owned()], ClusterKey::new(KEY), "test", config);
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
    let nodes = Nodes::start(world, &meta.address, count);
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

pub(crate) fn check(world: &World, key: &str, expected: &[u8]) {
    let found = world.s3.get(key).unwrap_or_else(|| panic!("{key} is not in the bucket")).body;
    let differs = || found.iter().zip(expected).position(|(a, b)| a != b);
    assert!(
        found == expected,
        "{key}: {} bytes, expected {}, first difference at {:?}",
        found.len(),
        expected.len(),
        differs()
    );
}

pub(crate) async fn write_at(fs: &FileSystem, inode: InodeId, offset: u64, data: &[u8]) {
    let flags = OpenFlags { write: true, ..OpenFlags::default() };
    let file = fs.open(inode, flags).await.expect("opened");
    fs.write(file.handle, offset, data).await.expect("written");
    fs.fsync(file.handle).await.expect("durable");
    fs.release(file.handle).await.expect("released");
}
