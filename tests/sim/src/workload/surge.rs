//! Surges: one heavy load in a run, beside the usual activities. Each kind presses on another
//! resource that all clients share. A surge takes much processor time, so most runs have none.

use super::client::Client;
use super::plan::{Activity, ClientPlan};
use super::shared::Shared;
use super::{files, outside, reads, uploads};
use crate::cluster::ClusterPlan;
use crate::os::{self, pick, rng};
use ebb_client::Result;
use ebb_dataplane_protocol::InlineData;
use futures::future::join_all;
use rand::RngExt;
use std::rc::Rc;

const CROWD_DIR: &str = "cold/crowd";
/// Each has as many bytes as its name says. They aren't in the ledger, so nobody else opens them.
const CROWD_FILES: [u64; 3] = [1, 20, 300];
const SCAN_DIR: &str = "cold/scan";
/// The objects of a scan have 1 MiB each. The nodes have room for 11 of them.
const SCAN_OBJECTS: usize = 14;
const SCAN_NODE_CAPACITY_BYTES: u64 = 16 << 20;
/// The number of files that each client of [`Surge::Log`] writes.
const LOG_FILES: usize = 224;

/// A heavy load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Surge {
    /// Two mounts write and remove many files with large inline data, which goes through the log.
    Log,
    /// Sessions make many calls at once, which all wait for S3.
    Crowd { sessions: usize, calls: usize },
    /// More large files are uploaded than the flush loop has batches.
    Uploads,
    /// A client reads more objects than the data nodes can cache.
    Scan,
}

impl Surge {
    /// Draws the surge of a run, if it has one. Most runs with only mild faults have, because the
    /// oracles are strictest there.
    pub fn draw(cluster: &ClusterPlan, has_only_mild_faults: bool) -> Option<Self> {
        // The first has more calls than a connection may have, the second than the whole leader
        // works on.
        let [one_client, many_clients] =
            [(1, 600), (19, 230)].map(|(sessions, calls)| Self::Crowd { sessions, calls });
        let surge = match (has_only_mild_faults, rng().random_range(0..20)) {
            (true, 0..7) | (false, 0..2) => Self::Log,
            (true, 7..12) => many_clients,
            (true, 12..17) => Self::Uploads,
            (true, 17) | (false, 2) => Self::Scan,
            (true, 18) | (false, 3) => one_client,
            _ => return None,
        };
        (cluster.nodes > 0).then_some(surge)
    }

    /// Sets the cluster's limits so that the surge reaches its resource, and no other limit stops
    /// it on the way.
    pub fn prepare(self, cluster: &mut ClusterPlan) {
        let usual = ClusterPlan::default().limits;
        cluster.limits.connections_max = usual.connections_max;
        match self {
            Self::Log => {
                cluster.servers = cluster.servers.max(3);
                cluster.limits.inline_bytes_max = usual.inline_bytes_max;
                cluster.raft_tuning.log_cache_bytes = pick(&[0, 256 << 10]);
            }
            Self::Crowd { .. } => {
                cluster.limits.clients_max = usual.clients_max;
                cluster.limits.inodes_max = usual.inodes_max;
                cluster.limits.s3_concurrency = usual.s3_concurrency;
            }
            Self::Uploads => {}
            Self::Scan => {
                (cluster.cores, cluster.pg_count) = (1, 1);
                cluster.node_capacity_bytes = SCAN_NODE_CAPACITY_BYTES;
            }
        }
    }

    /// Returns the clients that make the surge.
    pub(super) fn clients(self) -> Vec<ClientPlan> {
        let activities = [Activity::Surge(self)];
        match self {
            Self::Log => vec![ClientPlan::mount(&activities); 2],
            _ => vec![ClientPlan::library(&activities)],
        }
    }

    /// Returns how many calls the surge makes at the same time.
    pub(super) fn concurrent_calls(self) -> usize {
        if let Self::Crowd { sessions, calls } = self { sessions * calls } else { 1 }
    }

    /// Stores the objects that the surge reads.
    pub(super) fn put_objects(self, shared: &Shared) {
        match self {
            Self::Crowd { .. } => CROWD_FILES.into_iter().for_each(|size| {
                let body = vec![1; size as usize].into();
                shared.cluster.s3().put(&format!("{CROWD_DIR}/{size}"), body);
            }),
            Self::Scan => (0..SCAN_OBJECTS).for_each(|number| {
                outside::put_cold_object(shared, &format!("{SCAN_DIR}/{number}"), 1 << 20);
            }),
            Self::Log | Self::Uploads => {}
        }
    }

    pub(super) async fn round(self, client: &Rc<Client>) -> Result<()> {
        match self {
            Self::Log => fill_log(client).await,
            Self::Crowd { sessions, calls } => crowd(client, sessions, calls).await,
            Self::Uploads => uploads::round(client).await,
            Self::Scan => {
                // The first object is read again, after its eviction.
                for number in (0..SCAN_OBJECTS).chain([0]) {
                    reads::read_whole(client, &[format!("{SCAN_DIR}/{number}")]).await?;
                }
                Ok(())
            }
        }
    }
}

async fn fill_log(client: &Rc<Client>) -> Result<()> {
    let dir = format!("{}/many{}", client.home(client.tops()[0]), client.shared.new_number());
    client.mkdir(&dir).await?;
    let paths = Vec::from_iter((0..LOG_FILES).map(|number| format!("{dir}/{number}")));
    let bytes_max = InlineData::BYTES_MAX as u64;
    for path in &paths {
        files::create(client, path, rng().random_range(bytes_max / 2..=bytes_max)).await?;
    }
    client.call("sync", client.fs.sync_queued_changes()).await?;
    for path in &paths[2..] {
        files::unlink(client, path).await?;
    }
    Ok(())
}

/// Has all sessions look up a few cold files at the same moment.
async fn crowd(client: &Rc<Client>, sessions: usize, calls: usize) -> Result<()> {
    let dir = client.fs.resolve(CROWD_DIR.as_bytes()).await?.inode;
    let connect = |_| Client::connect(&client.shared, &client.plan, client.operator);
    let members = join_all((0..sessions).map(connect)).await;
    tracing::info!("a crowd of {sessions} sessions makes {calls} calls each");
    let work = |member: Result<Rc<Client>>| async move {
        let member = member?;
        let look_up = async |size: u64| {
            let attr = member.fs.lookup(dir, size.to_string().as_bytes()).await?;
            if attr.size != size {
                os::fail(format!("{CROWD_DIR}/{size} has {} bytes", attr.size));
            }
            Ok(())
        };
        let round = async {
            let results = join_all((0..calls).map(|_| look_up(pick(&CROWD_FILES)))).await;
            os::count("calls of crowds", calls as u64);
            results.into_iter().collect::<Result<()>>()
        };
        member.run_round("a crowd's calls", round).await;
        let _ = member.fs.close().await;
        Ok(())
    };
    join_all(members.into_iter().map(work)).await.into_iter().collect()
}
