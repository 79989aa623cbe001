//! A large cluster under a steady load: what one operation costs the metadata leader.
//!
//! Each client writes and reads files in a directory of its own, and reads those of other clients.
//! Meanwhile the cluster grows, changes its leader, and shrinks again. No operation may fail. The
//! figures are counts, so they don't depend on the speed of the simulated processors.

use crate::cluster::{ClusterPlan, Limits, SimCluster};
use crate::os::{self, count, rng};
use ebb_client::{ClientConfig, ClientError, Cluster, FileOwner, FileSystem, InodeId};
use ebb_metaplane_protocol::AdminCall;
use rand::RngExt;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// The longest pause of a client between two operations. The mean is half of it.
const THINK_TIME_MAX: Duration = Duration::from_secs(4);
/// The number of files of each client.
const FILES_PER_CLIENT: u32 = 4;
/// The size of a file with inline data, and that of one that goes to the data nodes.
const SMALL_FILE_BYTES: usize = 2 << 10;
const LARGE_FILE_BYTES: usize = 160 << 10;
/// Pause between two readings of the leader's counters.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The size of a run.
#[derive(Clone, Copy, Debug)]
pub struct Scale {
    pub nodes: u32,
    pub clients: u32,
    pub duration: Duration,
}

/// Counts of what the clients and the leader have done. All of the leader's work is included, also
/// heartbeats, flushes and the moves of placement groups.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct LeaderLoad {
    /// Whole files that the clients have written or read, and lookups.
    pub operations: u64,
    /// Requests that the leader has received.
    pub requests: u64,
    /// Bytes that the leader's machine has sent and received.
    pub bytes: u64,
    pub log_entries: u64,
}

impl Scale {
    /// Runs the load. The seconds in which the leader changes aren't counted.
    pub async fn run(self) -> LeaderLoad {
        let cluster = SimCluster::start(ClusterPlan {
            servers: 3,
            nodes: self.nodes,
            pg_count: (self.nodes * 4).next_power_of_two().max(64) as u16,
            limits: Limits { snapshot_log_bytes: 64 << 20, ..Limits::default() },
            ..ClusterPlan::default()
        })
        .await;
        let operations = Rc::new(Cell::new(0));
        for index in 0..self.clients {
            let name = format!("client-{index}");
            let process = cluster.new_client_machine(&name).start_process(&name);
            let load = self.run_client(cluster.clone(), index, Rc::clone(&operations));
            process.spawn_detached(async {
                let Err(error) = load.await;
                os::fail(format!("an operation has failed: {error}"));
            });
        }
        // All clients have connected by then.
        sleep(THINK_TIME_MAX * 2).await;
        tokio::join!(self.measure(&cluster, &operations), self.change_cluster(&cluster)).0
    }

    async fn change_cluster(self, cluster: &SimCluster) {
        let resize = async |nodes| {
            cluster.admin(AdminCall::SetDesiredNodes { nodes }).await.expect("a valid size");
        };
        sleep(self.duration / 4).await;
        resize(self.nodes + self.nodes.div_ceil(5)).await;
        sleep(self.duration / 4).await;
        let leader = cluster.leader(0).await;
        leader.kill();
        sleep(self.duration / 4).await;
        leader.start();
        resize(self.nodes).await;
    }

    async fn measure(self, cluster: &SimCluster, operations: &Cell<u64>) -> LeaderLoad {
        let (mut sum, end) = (LeaderLoad::default(), os::now() + self.duration);
        let mut previous: Option<(u64, LeaderLoad)> = None;
        while os::now() < end {
            let traffic = cluster.leader(0).await.machine().traffic();
            let counters = cluster.status().await.counters;
            let counter = |name| counters.iter().find(|(n, _)| n == name).expect("a counter").1;
            let now = LeaderLoad {
                operations: operations.get(),
                requests: counter("requests"),
                bytes: traffic.sent_bytes + traffic.received_bytes,
                log_entries: counter("log_entries"),
            };
            if let Some((term, before)) = previous.replace((counter("term"), now))
                && term == counter("term")
            {
                sum.operations += now.operations - before.operations;
                sum.requests += now.requests - before.requests;
                sum.bytes += now.bytes.saturating_sub(before.bytes);
                sum.log_entries += now.log_entries - before.log_entries;
            }
            sleep(SAMPLE_INTERVAL).await;
        }
        sum
    }

    /// Runs until an operation fails.
    async fn run_client(
        self,
        cluster: SimCluster,
        index: u32,
        operations: Rc<Cell<u64>>,
    ) -> Result<std::convert::Infallible, ClientError> {
        let think = || sleep(THINK_TIME_MAX.mul_f64(rng().random()));
        think().await;
        let config = ClientConfig { registers_for_shutdown_cleanup: false, ..Default::default() };
        let session = Cluster::connect(cluster.meta_addresses(), cluster.key(), "load", config);
        let (fs, owner) = (FileSystem::new(&session.await?), FileOwner::default());
        fs.mkdir(InodeId::ROOT, index.to_string().as_bytes(), 0o755, owner).await?;
        let some_file =
            |client: u32| format!("/{client}/{}", rng().random_range(0..FILES_PER_CLIENT));
        loop {
            think().await;
            let own = some_file(index).into_bytes();
            let other = some_file(rng().random_range(0..self.clients)).into_bytes();
            let result = match rng().random_range(0..10) {
                0..2 => fs.write_file(&own, &[1; SMALL_FILE_BYTES], 0o644, owner).await.map(drop),
                2 => fs.write_file(&own, &vec![2; LARGE_FILE_BYTES], 0o644, owner).await.map(drop),
                3..5 => fs.read_file(&own).await.map(drop),
                5..7 => fs.read_file(&other).await.map(drop),
                _ => fs.resolve(&other).await.map(drop),
            };
            if let Err(error) = result
                && error.errno() != libc::ENOENT
            {
                return Err(error);
            }
            operations.update(|done| done + 1);
            count("operations", 1);
        }
    }
}
