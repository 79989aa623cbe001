//! The general run, which one seed decides: a cluster, a workload, faults, recovery and oracles.

use crate::cluster::{ClusterPlan, SimCluster};
use crate::faults::{FaultKind, FaultPlan};
use crate::workload::{Workload, WorkloadPlan};
use clap::ValueEnum;

/// What a run takes from its caller in place of drawing it.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Scenario {
    /// Only metadata servers, clients and S3: no data nodes.
    #[arg(long)]
    pub no_nodes: bool,
    /// Only S3 callers and two gateways, in place of the drawn workload, if there are data nodes.
    #[arg(long, conflicts_with = "no_nodes")]
    pub only_gateways: bool,
    /// These kinds of faults, in place of those that the seed draws. Without a value: none.
    #[arg(long, value_name = "KINDS", value_delimiter = ',', num_args = 0..)]
    pub faults: Option<Vec<FaultKind>>,
}

impl Scenario {
    /// Returns the arguments of `ebb-sim` that give this scenario.
    pub fn arguments(&self) -> Vec<String> {
        let name = |kind: &FaultKind| Some(kind.to_possible_value()?.get_name().to_owned());
        let faults = self.faults.as_ref().map(|kinds| match &kinds[..] {
            [] => "--faults".to_owned(),
            _ => format!("--faults={}", Vec::from_iter(kinds.iter().filter_map(name)).join(",")),
        });
        let flags = [(self.no_nodes, "--no-nodes"), (self.only_gateways, "--only-gateways")];
        let flags =
            flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag.to_owned());
        flags.chain(faults).collect()
    }

    /// Draws the plans, and runs them.
    pub async fn run(self) {
        let drawn = ClusterPlan::draw();
        let cluster = if self.no_nodes { drawn.without_nodes() } else { drawn };
        let workload = match self.only_gateways && cluster.nodes > 0 {
            true => WorkloadPlan { gateways: 2, ..WorkloadPlan::default() },
            false => WorkloadPlan::draw(&cluster),
        };
        let mut faults = FaultPlan::draw(&cluster);
        faults.kinds = self.faults.unwrap_or(faults.kinds);
        run_plans(cluster, workload, faults).await;
    }
}

/// Runs a workload under faults. Then ends the faults, and checks all that the cluster promises.
pub async fn run_plans(cluster: ClusterPlan, workload: WorkloadPlan, faults: FaultPlan) {
    let cluster = SimCluster::start(cluster).await;
    let workload = Workload::start(&cluster, workload).await;
    faults.inject(&cluster).await;
    cluster.heal().await;
    workload.stop().await;
    workload.check().await;
    cluster.wait_until_settled().await;
}
