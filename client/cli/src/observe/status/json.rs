//! The output of `ebb status --json`, which the cluster's web page also serves as `/api/status`.

use crate::cluster::meta;
use crate::observe::watch::{describe_disk_loss_risk, fetch_voters_of_weakest_shard};
use ebb_cli::admin::fetch_status;
use ebb_cli::exit::CliError;
use ebb_metaplane_protocol::ClusterStatus;
use ebb_metaplane_protocol::admin::{BucketOrderStatus, VoterStatus};
use ebb_metaplane_protocol::warning::Warning;
use ebb_rpc::MetaClient;

/// The output of `ebb status --json`: the metadata leader's status, and fields that the command
/// adds.
#[derive(serde::Serialize)]
pub(crate) struct StatusJson {
    #[serde(flatten)]
    pub(super) status: ClusterStatus,
    /// Number of placement groups that still have to move to another data node.
    misplaced: u32,
    voters: Vec<VoterStatus>,
    /// Lasting facts about the S3 server. `warnings` doesn't have them.
    notes: Vec<Warning>,
    /// What waits for the order in the bucket.
    order: BucketOrderStatus,
    /// A sentence that says which data would be lost if one server's disk failed now.
    pub(super) disk_loss: String,
    /// The leaders of the metadata shards. `None`: the cluster has only one metadata shard.
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata_shards: Option<meta::ShardSummary>,
    /// The URL of the cluster's Prometheus metrics. Known only for a cluster that `ebb up` started
    /// on this machine.
    pub(super) metrics: Option<String>,
}

impl StatusJson {
    /// Fetches the status from the metadata leader. The caller adds the facts that come from a
    /// local cluster's directory, such as the metrics URL.
    pub(crate) async fn fetch(meta: &MetaClient) -> Result<Self, CliError> {
        let mut status = fetch_status(meta).await?;
        let voters = meta::fetch_voters_of_shard(meta, 0).await?;
        let metadata_shards =
            meta::fetch_shard_leaders_if_sharded(meta, meta::META_LEADER_CALL_TIMEOUT).await?;
        let weakest = fetch_voters_of_weakest_shard(meta, &voters).await;
        let (misplaced, disk_loss) =
            (status.misplaced_pgs, describe_disk_loss_risk(&status, &weakest));
        let order = BucketOrderStatus::clone(&status.unstored.order);
        let (notes, warnings): (Vec<_>, Vec<_>) =
            status.parsed_warnings().partition(Warning::is_note);
        status.warnings = warnings.into_iter().map(|warning| warning.text).collect();
        Ok(Self {
            misplaced,
            order,
            status,
            voters,
            notes,
            disk_loss,
            metadata_shards,
            metrics: None,
        })
    }
}
