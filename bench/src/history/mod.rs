//! Records a history of concurrent clients of a running cluster, for `ebb-history` to check.
//!
//! There are few names in a few trees, so that clients collide. Three kinds of clients work at the
//! same time:
//!
//! - [`library`]: the client library. Each client has a session of its own. This tests delegations
//!   of names, and the library's retries.
//! - [`hedging`]: the plain protocol, with hedged requests. After a short time a client sends the
//!   same request, with the same sequence number, to the next voter. So several voters get the same
//!   operation, and some operations are given up without an answer.
//! - [`reader`]: reads at one voter, whether it leads or not. There is a new read every few
//!   milliseconds, even if many have no reply. So an old leader that doesn't know the new one has
//!   reads to answer that were sent after the change.
//!
//! Each client picks its next operation with a seeded `Rng`, carries it out, and gives call and
//! answer to the `Recorder` (`record.rs`). An operation whose result is unknown is recorded without
//! an answer. Retries belong to their operation.

mod hedging;
mod library;
mod reader;
mod record;
mod rng;

use crate::BenchError;
use crate::report::{Report, Row, ToReport};
use ebb_client::{ChangeMode, ClientConfig, Cluster, FileOwner, FileSystem, InodeId};
use ebb_history::client::CallResult;
use ebb_history::history::{Line, Operation};
use ebb_metaplane_protocol::AdminCall;
use ebb_rpc::Credential;
use record::Recorder;
use rng::Rng;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Timeout of the client library.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The options of a recording.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Seconds that the clients work.
    pub seconds: u64,
    /// Number of clients that use the library.
    pub clients: u32,
    /// Number of hedging clients.
    pub hedging: u32,
    /// Number of readers at each voter.
    pub readers: u32,
    /// Number of trees.
    pub trees: u32,
    /// Number of names in a directory.
    pub names: u16,
    /// Seed of the clients' random choices.
    pub seed: u64,
    /// host:port of the metadata servers for hedging clients and readers.
    pub voters: Vec<String>,
    /// host:port of the metadata servers for the library.
    pub addresses: Vec<String>,
    /// The cluster's key.
    pub key: Credential,
}

/// Counters of a recording.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Counts {
    /// Operations with an answer, by kind of client.
    pub answered: BTreeMap<String, u64>,
    /// Answered reads of readers, for each voter.
    pub read_at: BTreeMap<String, u64>,
    /// Reads that a voter refused because it doesn't lead.
    pub refused: u64,
    /// Reads that were answered half a second after the call, or later.
    pub answered_late: u64,
    /// Reads that were refused half a second after the call, or later.
    pub refused_late: u64,
    /// Requests that hedging clients sent again, to the same or another voter.
    pub asked_again: u64,
    /// Creates that a client answered itself, in a directory whose names are delegated to it.
    pub answered_alone: u64,
    /// Reads that a client answered from memory, under leases.
    pub answered_from_memory: u64,
    /// Inodes that clients had to forget.
    pub recalled: u64,
    /// Operations without an answer, for each reason.
    pub unclear: BTreeMap<String, u64>,
    /// The longest time between a call and its answer, ms.
    pub longest_ms: u64,
}

fn worker(e: impl std::fmt::Display) -> BenchError {
    BenchError::Worker(e.to_string())
}

async fn connect(
    plan: &Plan,
    label: &str,
    change_mode: ChangeMode,
) -> Result<(Cluster, FileSystem), BenchError> {
    let config = ClientConfig { call_timeout: TIMEOUT, change_mode, ..ClientConfig::default() };
    let cluster = Cluster::connect(plan.addresses.clone(), plan.key.clone(), label, config).await?;
    let fs = FileSystem::new(&cluster);
    Ok((cluster, fs))
}

/// The number of metadata shards.
async fn shards(cluster: &Cluster) -> Result<u8, BenchError> {
    Ok(cluster.send_admin_call(AdminCall::Shards, TIMEOUT).await?.into_shards()?.0)
}

/// Records a history. Calls `begun` just before the clients begin.
pub async fn run(plan: &Plan, begun: impl FnOnce()) -> Result<(Vec<Line>, Counts), BenchError> {
    if plan.trees == 0 || plan.names == 0 || plan.voters.is_empty() {
        return Err(BenchError::Plan("a history needs a tree, a name and a voter".into()));
    }
    let (cluster, fs) = connect(plan, "ebb bench history", ChangeMode::Direct).await?;
    let owner = FileOwner::default();
    let count = shards(&cluster).await?;
    let mut tops = Vec::new();
    for shard in 0..count {
        let name = crate::meta::name_in(
            &format!("ebb-history-{:x}", cluster.session_id().0),
            shard,
            count,
        );
        tops.push(fs.mkdir(InodeId::ROOT, name.as_bytes(), 0o755, owner).await?.inode);
    }
    let mut trees = Vec::new();
    for tree in 0..plan.trees {
        let mut roots = [0; 2];
        for (i, root) in roots.iter_mut().enumerate() {
            let name = format!("tree{tree}-{i}");
            // The two roots are in one metadata shard, or in two.
            let top = tops[(tree as usize + i) % tops.len()];
            *root = fs.mkdir(top, name.as_bytes(), 0o755, owner).await?.inode.0;
        }
        trees.push(roots);
    }
    let ends = Instant::now() + Duration::from_secs(plan.seconds);
    let recorder = Arc::new(Recorder::new(trees.clone(), ends));
    let mut tasks = tokio::task::JoinSet::new();
    let rng = |kind: u64, n: u32| Rng::new(plan.seed ^ kind << 56 ^ u64::from(n) << 40);
    for n in 0..plan.clients {
        let client = library::Client::connect(plan, n, rng(1, n)).await?;
        tasks.spawn(client.work(Arc::clone(&recorder), plan.names));
    }
    for n in 0..plan.hedging {
        let client = hedging::Client::connect(plan, n, count, rng(2, n)).await?;
        tasks.spawn(client.work(Arc::clone(&recorder), plan.names));
    }
    for n in 0..plan.readers {
        for (at, address) in plan.voters.iter().enumerate() {
            let rng = rng(3 + at as u64, n);
            let reader = reader::Reader::new(address, n, plan, count, rng);
            tasks.spawn(reader.work(Arc::clone(&recorder), plan.names));
        }
    }
    begun();
    while let Some(ended) = tasks.join_next().await {
        ended.map_err(worker)?;
    }
    // Finally a new client lists all roots.
    let (_, fresh) = connect(plan, "ebb bench history, afterwards", ChangeMode::Direct).await?;
    for (tree, roots) in trees.iter().enumerate() {
        for inode in roots {
            let client = library::Client::of(fresh.clone(), "afterwards", Rng::new(plan.seed));
            client.reads(&recorder, tree, Operation::List { inode: *inode }).await;
        }
    }
    fresh.close().await?;
    fs.close().await?;
    Ok(recorder.finish())
}

impl ToReport for Counts {
    fn to_report(&self) -> Report {
        let row = |name: &str, count: u64| {
            Row::default().text("recorded", name).text("count", count.to_string())
        };
        let mut rows = Vec::new();
        for (group, counts) in [
            ("answered", &self.answered),
            ("read at voter", &self.read_at),
            ("without an answer", &self.unclear),
        ] {
            rows.extend(counts.iter().map(|(key, count)| row(&format!("{group}: {key}"), *count)));
        }
        rows.extend([
            row("creates answered by the client itself", self.answered_alone),
            row("reads answered by the client itself", self.answered_from_memory),
            row("inodes recalled", self.recalled),
            row("requests sent again", self.asked_again),
            row("reads answered late by a voter", self.answered_late),
            row("reads refused by a voter", self.refused),
            row("reads refused late by a voter", self.refused_late),
            row("longest wait, ms", self.longest_ms),
        ]);
        Report { rows, ..Report::default() }
    }
}
