//! The general run, which one seed decides: a cluster, a workload, faults, recovery and oracles.

use crate::cluster::{ClusterPlan, Limits, SecondBucketPlan, SimCluster};
use crate::faults::{FaultKind, FaultPlan};
use crate::oracles::{clean_extents, require, status};
use crate::os::{Process, pick, rng, with_separate_rng};
use crate::s3::S3Features;
use crate::workload::{Activity, ClientPlan, Surge, Workload, WorkloadPlan};
use clap::ValueEnum;
use ebb_bucket::StoreKind;
use rand::RngExt;
use std::time::Duration;

/// The values of `--stores`.
const STORE_NAMES: [(&str, StoreKind); 3] =
    [("s3", StoreKind::S3), ("google", StoreKind::Google), ("azure", StoreKind::Azure)];

/// What a run takes from its caller in place of drawing it.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Scenario {
    /// Only metadata servers, clients and S3: no data nodes.
    #[arg(long)]
    pub no_nodes: bool,
    /// Only S3 callers and two gateways, in place of the drawn workload, if there are data nodes.
    #[arg(long, conflicts_with = "no_nodes")]
    pub only_gateways: bool,
    /// Only overwrites, and groups that move back and forth. One run in 25 is such a run anyway.
    #[arg(long, conflicts_with_all = ["no_nodes", "only_gateways"])]
    pub only_moves: bool,
    /// These kinds of faults, in place of those that the seed draws. Without a value: none.
    #[arg(long, value_name = "KINDS", value_delimiter = ',', num_args = 0..)]
    pub faults: Option<Vec<FaultKind>>,
    /// A second bucket in each run, and not only in a third of them.
    #[arg(long)]
    pub second_bucket: bool,
    /// A second bucket in no run.
    #[arg(long, conflicts_with = "second_bucket")]
    pub no_second_bucket: bool,
    /// Each bucket's store is of one of these kinds: s3, google, azure.
    #[arg(long, value_name = "KINDS", value_delimiter = ',', value_parser = parse_store)]
    pub stores: Vec<StoreKind>,
}

fn parse_store(text: &str) -> Result<StoreKind, &'static str> {
    let found = STORE_NAMES.into_iter().find(|(name, _)| *name == text);
    found.map(|(_, store)| store).ok_or("expected s3, google or azure")
}

impl Scenario {
    /// Returns the arguments of `ebb-sim` that give this scenario.
    pub fn arguments(&self) -> Vec<String> {
        let name = |kind: &FaultKind| Some(kind.to_possible_value()?.get_name().to_owned());
        let faults = self.faults.as_ref().map(|kinds| match &kinds[..] {
            [] => "--faults".to_owned(),
            _ => format!("--faults={}", Vec::from_iter(kinds.iter().filter_map(name)).join(",")),
        });
        let stores = self.stores.iter().filter_map(|store| {
            let (name, _) = STORE_NAMES.into_iter().find(|(_, named)| named == store)?;
            Some(format!("--stores={name}"))
        });
        let flags = [
            (self.no_nodes, "--no-nodes"),
            (self.only_gateways, "--only-gateways"),
            (self.only_moves, "--only-moves"),
            (self.second_bucket, "--second-bucket"),
            (self.no_second_bucket, "--no-second-bucket"),
        ];
        let flags =
            flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag.to_owned());
        flags.chain(stores).chain(faults).collect()
    }

    fn draw_store(&self, usual: &[StoreKind]) -> StoreKind {
        pick(if self.stores.is_empty() { usual } else { self.stores.as_slice() })
    }

    /// Draws the kind of the first bucket's store, and perhaps a second bucket.
    fn draw_buckets(&self, cluster: &mut ClusterPlan) {
        use StoreKind::{Azure, Google, S3};
        let is_drawn = rng().random_ratio(1, 3);
        let request_lifetime = cluster.s3_features.request_lifetime;
        let features = S3Features { request_lifetime, ..S3Features::draw() };
        let shard = rng().random_range(0..cluster.shards);
        let first = self.draw_store(&[S3, S3, S3, S3, S3, S3, Google, Azure]);
        cluster.s3_features = cluster.s3_features.clone().with_store(first);
        let features = features.with_store(self.draw_store(&[S3, S3, Google, Azure]));
        let has_second = self.second_bucket || is_drawn && !self.no_second_bucket;
        cluster.second_bucket = has_second.then_some(SecondBucketPlan { features, shard });
    }

    /// Draws the plans, and runs them.
    pub async fn run(self) {
        let is_free = self.arguments().is_empty();
        if self.only_moves || is_free && with_separate_rng(|| rng().random_ratio(1, 25)) {
            return self.run_moves().await;
        }
        let drawn = ClusterPlan::draw();
        let mut cluster = if self.no_nodes { drawn.without_nodes() } else { drawn };
        with_separate_rng(|| self.draw_buckets(&mut cluster));
        let is_mild = rng().random_ratio(1, 5);
        let surge = Surge::draw(&cluster, is_mild).filter(|_| !self.only_gateways);
        if let Some(surge) = surge {
            surge.prepare(&mut cluster);
        }
        if self.only_gateways || is_mild {
            cluster.limits.connections_max = Limits::default().connections_max;
        }
        // Heartbeats take most of the time of a run with many voters. Mild faults must be judged
        // with the product's interval.
        if !is_mild && cluster.servers * u32::from(cluster.shards) > 3 {
            cluster.raft_tuning.heartbeat_interval_ms *= 2;
        }
        let workload = match self.only_gateways && cluster.nodes > 0 {
            true => WorkloadPlan { gateways: 2, ..WorkloadPlan::default() },
            false => WorkloadPlan::draw(&cluster, surge),
        };
        let mut faults = match is_mild {
            true => FaultPlan::draw_mild(surge.map(slowdown)),
            false => FaultPlan::draw(&cluster),
        };
        faults.kinds = self.faults.unwrap_or(faults.kinds);
        run_plans(cluster, workload, faults).await;
    }

    /// Runs what R284 is about: a group returns to a core that has missed a write, before the
    /// notice of that write's flush is delivered. That needs one copy, a file that lives long, and
    /// no other dirty file in its group, which hardly any drawn plan has.
    async fn run_moves(self) {
        let mut cluster =
            ClusterPlan { nodes: 2, pg_count: 32, starts_substitutes: false, ..Default::default() };
        cluster.timings.flush_after_ms = 50;
        let clients = vec![ClientPlan::library(&[Activity::Files, Activity::Reads])];
        let workload = WorkloadPlan { clients, only_overwrites: true, ..WorkloadPlan::default() };
        let faults = FaultPlan {
            kinds: self.faults.unwrap_or(vec![FaultKind::MoveBack]),
            duration: Duration::from_secs(90),
            concurrency: 1,
            pause_max: Duration::from_secs(12),
            length_max: Duration::from_secs(1),
        };
        run_plans(cluster, workload, faults).await;
    }
}

/// Returns the mild fault that slows the surge's resource down.
fn slowdown(surge: Surge) -> FaultKind {
    match surge {
        Surge::Log | Surge::Scan => FaultKind::MildSlowLink,
        Surge::Crowd { .. } => FaultKind::MildSlowReads,
        Surge::Uploads => FaultKind::MildSlowUploads,
    }
}

/// Runs a workload under faults. Then ends the faults, and checks all that the cluster promises.
pub async fn run_plans(cluster: ClusterPlan, workload: WorkloadPlan, faults: FaultPlan) {
    let cluster = SimCluster::start(cluster).await;
    Process::current().spawn_detached(clean_extents::watch(cluster.clone()));
    let may_remove_bucket = faults.kinds.contains(&FaultKind::RemoveBucket);
    let workload = Workload::start(&cluster, WorkloadPlan { may_remove_bucket, ..workload }).await;
    faults.inject(&cluster).await;
    if cluster.has_only_mild_faults() {
        // Calls must end, and followers must catch up, although these faults go on.
        workload.halt().await;
        require(status::wait_for_followers(&cluster).await);
    }
    cluster.heal().await;
    workload.stop().await;
    workload.check().await;
    cluster.wait_until_settled().await;
}
