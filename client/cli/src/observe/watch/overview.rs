//! Collects the overview: everything that the web page, `ebb status` and `ebb top` show, apart from
//! the file browser. The overview is also the output of `ebb top --json`.

use super::safety::DataSafetyReport;
use super::{ClusterWatcher, LEADER_CALL_TIMEOUT};
use crate::cluster::scale::count_active_nodes;
use crate::users::user::user_json;
use crate::users::volume::volume_json;
use ebb_cli::admin::send_admin_call_with_timeout;
use ebb_cli::exit::CliError;
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::{NodeId, NodeInfo, NodeState};
use ebb_metaplane_protocol::admin::{AutoscaleLimits, RequestTotals, VoterRole, VoterStatus};
use ebb_metaplane_protocol::buckets::{BucketCall, BucketStatus};
use ebb_metaplane_protocol::history::{
    AutoscaleDecision, BusyClient, ClusterLoadHistory, ClusterLoadSample,
};
use ebb_metaplane_protocol::job::JobInfo;
use ebb_metaplane_protocol::keep::KeptStatus;
use ebb_metaplane_protocol::user_table::{User, VolumeStatus};
use ebb_metaplane_protocol::{AdminCall, AdminReply, ClusterStatus, Query};
use serde::Serialize;
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Duration;

/// Maximum number of rows in each of the overview's lists of jobs, users and volumes. Commands such
/// as `ebb job list` show all rows.
const LIST_ROWS_MAX: usize = 50;
/// The monthly cost is estimated only from a history of at least this length.
const COST_ESTIMATE_WINDOW_MS_MIN: u64 = 300_000;
const MONTH_MS: f64 = 30.0 * 86_400_000.0;
/// How long the overview waits for the list of buckets, which needs all metadata shards.
const BUCKET_LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the price in US dollars of a million S3 requests of this kind, for AWS S3 Standard in
/// us-east-1.
fn usd_per_million_s3_requests(kind: &str) -> f64 {
    match kind {
        "get" | "head" => 0.4,
        "delete" => 0.0,
        _ => 5.0,
    }
}

/// One point of the history charts: the node count and the peak of dirty bytes from one sample, and
/// the rates since the previous sample.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct ChartPoint {
    pub(crate) at_ms: u64,
    pub(crate) nodes: u32,
    pub(crate) dirty_bytes: u64,
    pub(crate) read_bytes_per_s: u64,
    pub(crate) write_bytes_per_s: u64,
    pub(crate) requests_per_s: u64,
    pub(crate) s3_failing: bool,
}

impl ChartPoint {
    fn from_consecutive_samples(before: &ClusterLoadSample, sample: &ClusterLoadSample) -> Self {
        let growth = sample.request_totals.combine_with(before.request_totals, u64::saturating_sub);
        let ms = sample.sampled_at_unix_ms.saturating_sub(before.sampled_at_unix_ms).max(1);
        let per_s = |n: u64| n.saturating_mul(1_000).div_ceil(ms);
        Self {
            at_ms: sample.sampled_at_unix_ms,
            nodes: sample.data_node_count,
            dirty_bytes: sample.peak_dirty_bytes,
            read_bytes_per_s: per_s(growth.read_bytes),
            write_bytes_per_s: per_s(growth.write_bytes),
            requests_per_s: per_s(growth.reads.saturating_add(growth.writes)),
            s3_failing: sample.has_s3_failure,
        }
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct DataNodeOverview {
    pub(crate) id: NodeId,
    pub(crate) state: String,
    #[serde(skip)]
    pub(crate) is_cut_off: bool,
    pub(crate) host: String,
    pub(crate) in_memory: bool,
    pub(crate) groups: usize,
    pub(crate) capacity_bytes: u64,
    pub(crate) dirty_bytes: u64,
    pub(crate) clean_bytes: u64,
}

impl DataNodeOverview {
    fn from_status(s: &ClusterStatus, node: &NodeInfo) -> Self {
        let cores = s.nodes.iter().find(|n| n.node == node.id).map_or(&[][..], |n| &n.cores);
        let sum = |of: fn(&CoreStats) -> u64| cores.iter().map(of).sum::<u64>();
        let is_cut_off =
            s.cut_off.iter().any(|outage| outage.node == node.id) && !s.is_node_stopped(node.id);
        Self {
            id: node.id,
            state: if is_cut_off { "cut off".into() } else { node_state_label(s, node) },
            is_cut_off,
            host: node.host.clone(),
            in_memory: s.map.is_memory_node(node.id),
            groups: s.map.pgs_of_node(node.id).count(),
            capacity_bytes: node.capacity_bytes,
            dirty_bytes: sum(|core| core.dirty_bytes),
            clean_bytes: sum(|core| core.clean_bytes),
        }
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct S3RequestCost {
    pub(crate) kind: &'static str,
    pub(crate) requests: u64,
    pub(crate) usd: f64,
}

/// The cache hits, cache misses and S3 requests during the metadata leader's recorded history,
/// which is up to an hour long.
#[derive(Debug, Serialize)]
pub(crate) struct TrafficSummary {
    pub(crate) span_ms: u64,
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    /// Reads that clients answered from their local caches, and that so reached no data node.
    pub(crate) local_cache_hits: u64,
    pub(crate) s3: Vec<S3RequestCost>,
    pub(crate) s3_errors: u64,
    pub(crate) usd: f64,
    /// The cost of a month at the same rate of requests. `None`: the history is too short.
    pub(crate) usd_per_month: Option<f64>,
    /// The time for which the leader has counted requests, up to a day, and their cost.
    pub(crate) day_span_ms: u64,
    pub(crate) day_usd: f64,
}

impl TrafficSummary {
    fn from_history(history: &ClusterLoadHistory) -> Self {
        let kinds = RequestTotals::default().s3.by_kind().into_iter().enumerate();
        let of_kind = |(at, (kind, _)): (usize, (&'static str, u64))| {
            let requests =
                history.counter_increase_over_history(|totals| totals.s3.by_kind()[at].1);
            S3RequestCost {
                kind,
                requests,
                usd: requests as f64 * usd_per_million_s3_requests(kind) / 1e6,
            }
        };
        let s3: Vec<S3RequestCost> = kinds.map(of_kind).collect();
        let ends = history.samples.first().zip(history.samples.last());
        let span_ms = ends.map_or(0, |(first, last)| {
            last.sampled_at_unix_ms.saturating_sub(first.sampled_at_unix_ms)
        });
        let usd = s3.iter().map(|kind| kind.usd).sum();
        let hours = &history.s3_requests_by_hour;
        let of_day = hours.iter().flat_map(|(_, requests)| requests.by_kind());
        Self {
            day_span_ms: hours.first().map_or(0, |(at, _)| history.now_unix_ms.saturating_sub(*at)),
            day_usd: of_day
                .map(|(kind, n)| n as f64 * usd_per_million_s3_requests(kind) / 1e6)
                .sum(),
            span_ms,
            hits: history.counter_increase_over_history(|totals| totals.hits),
            misses: history.counter_increase_over_history(|totals| totals.misses),
            local_cache_hits: history
                .counter_increase_over_history(|totals| totals.local_cache_hits),
            s3,
            s3_errors: history.counter_increase_over_history(|totals| totals.s3.errors),
            usd,
            usd_per_month: (span_ms >= COST_ESTIMATE_WINDOW_MS_MIN)
                .then(|| usd * MONTH_MS / span_ms as f64),
        }
    }
}

/// The part of an overview that only operators see.
#[derive(Debug, Serialize)]
pub(crate) struct OperatorOverview {
    pub(crate) bucket: String,
    /// All buckets, the first one first. Empty if the cluster has only one, or if a metadata shard
    /// doesn't answer.
    pub(crate) buckets: Vec<BucketStatus>,
    /// The current time on the metadata leader's clock, in milliseconds. The times in `points` and
    /// `decisions` come from the same clock.
    pub(crate) now_ms: u64,
    pub(crate) leader: Option<u64>,
    pub(crate) voters: usize,
    pub(crate) safety: DataSafetyReport,
    pub(crate) points: Vec<ChartPoint>,
    pub(crate) decisions: Vec<AutoscaleDecision>,
    pub(crate) desired_nodes: u32,
    /// The limits of autoscaling, and the reason for `desired_nodes`. `None`: the number of data
    /// nodes is fixed.
    pub(crate) sizing: Option<(AutoscaleLimits, String)>,
    pub(crate) nodes: Vec<DataNodeOverview>,
    pub(crate) busiest_clients: Vec<BusyClient>,
    pub(crate) kept: Vec<KeptStatus>,
    pub(crate) traffic: TrafficSummary,
    /// The metadata leader's full status, for the details that only `ebb status` and `ebb top`
    /// show.
    #[serde(skip)]
    pub(crate) status: ClusterStatus,
    #[serde(skip)]
    pub(crate) voter_statuses: Vec<VoterStatus>,
}

impl OperatorOverview {
    fn from_status_and_history(
        status: ClusterStatus,
        voters: &[VoterStatus],
        voters_of_weakest_shard: &[VoterStatus],
        history: ClusterLoadHistory,
        buckets: Vec<BucketStatus>,
    ) -> Self {
        let samples = &history.samples;
        let before = samples.iter().take(1).chain(samples);
        Self {
            now_ms: history.now_unix_ms,
            leader: voters.iter().find(|v| v.role == VoterRole::Leader).map(|v| v.id),
            voters: voters.len(),
            safety: DataSafetyReport::from_status(&status, voters_of_weakest_shard),
            points: before
                .zip(samples)
                .map(|(a, b)| ChartPoint::from_consecutive_samples(a, b))
                .collect(),
            traffic: TrafficSummary::from_history(&history),
            decisions: history.autoscale_decisions,
            busiest_clients: history.busiest_clients,
            desired_nodes: status.desired_nodes,
            nodes: status
                .map
                .nodes
                .iter()
                .map(|node| DataNodeOverview::from_status(&status, node))
                .collect(),
            kept: status.kept.clone(),
            sizing: status.sizing.clone(),
            bucket: status.bucket.clone(),
            buckets,
            status,
            voter_statuses: voters.to_vec(),
        }
    }
}

/// The first rows of a list of jobs, users or volumes, in the format of `ebb … list --json`, and
/// the length of the whole list.
#[derive(Debug, Serialize)]
pub(crate) struct TruncatedJsonList {
    pub(crate) count: usize,
    pub(crate) rows: Vec<Value>,
}

impl TruncatedJsonList {
    fn from_items<T>(all: &[T], json: impl Fn(&T) -> Value) -> Self {
        Self { count: all.len(), rows: all.iter().take(LIST_ROWS_MAX).map(json).collect() }
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct ClusterOverview {
    /// The token's user. `None`: the caller has the cluster key.
    pub(crate) user: Option<String>,
    /// The state of the cluster's servers. `None` if the caller is not an operator.
    pub(crate) cluster: Option<OperatorOverview>,
    /// The jobs (directories of temporary files) that the caller may see, the newest first.
    pub(crate) jobs: TruncatedJsonList,
    /// The users, sorted by their `bytes`, the largest first. A user's `bytes` is the total size of
    /// the volumes that the user owns.
    pub(crate) users: TruncatedJsonList,
    pub(crate) volumes: TruncatedJsonList,
}

fn job_row(job: &JobInfo) -> Value {
    let mut row = crate::jobs::commands::job_json(job);
    row["state_text"] = crate::jobs::commands::describe_job_age_and_holder(job).into();
    row
}

fn user_rows(mut users: Vec<User>, volumes: &[VolumeStatus]) -> TruncatedJsonList {
    let mut owned: HashMap<&str, u64> = HashMap::new();
    for volume in volumes {
        *owned.entry(volume.owner.as_deref().unwrap_or_default()).or_default() += volume.bytes;
    }
    let bytes = |user: &User| owned.get(user.name.as_str()).copied().unwrap_or(0);
    users.sort_by_key(|user| Reverse(bytes(user)));
    TruncatedJsonList::from_items(&users, |user| {
        let mut row = user_json(user);
        row["bytes"] = bytes(user).into();
        row
    })
}

impl ClusterWatcher {
    /// Fetches the parts of the overview that only operators may see: the state of the servers, and
    /// the list of users. Both are empty for other callers.
    async fn fetch_operator_only_data(
        &self,
        status: impl Future<Output = Result<ClusterStatus, CliError>>,
    ) -> Result<(Option<OperatorOverview>, Vec<User>), CliError> {
        // Don't even send these calls for a caller who is not an operator, because each refusal
        // would add a line to the audit trail.
        if !self.is_operator() {
            return Ok((None, Vec::new()));
        }
        let (status, voters, history, users) = tokio::try_join!(
            status,
            self.send_admin_call(AdminCall::Voters),
            self.send_admin_call(AdminCall::History),
            self.send_admin_call(AdminCall::Users),
        )?;
        let buckets = self.fetch_buckets_if_several(&status).await;
        let (voters, history) = (voters.into_voters()?, history.into_history()?);
        let weakest = super::fetch_voters_of_weakest_shard(&self.meta_client, &voters).await;
        let overview =
            OperatorOverview::from_status_and_history(status, &voters, &weakest, history, buckets);
        Ok((Some(overview), users.into_users()?))
    }

    /// Fetches the buckets with their counts of dirty files. The status has no such counts, because
    /// the controller polls it several times a second.
    async fn fetch_buckets_if_several(&self, status: &ClusterStatus) -> Vec<BucketStatus> {
        if status.added_buckets.is_empty() {
            return Vec::new();
        }
        let list = AdminCall::Bucket(BucketCall::List);
        match send_admin_call_with_timeout(&self.meta_client, list, BUCKET_LIST_TIMEOUT).await {
            Ok(AdminReply::Buckets(all)) => all,
            _ => Vec::new(),
        }
    }

    pub(crate) async fn fetch_overview(&self) -> Result<ClusterOverview, CliError> {
        self.fetch_overview_with_status(self.fetch_status()).await
    }

    /// Fetches the overview, but takes the cluster's status from the future `status`, so that a
    /// caller who already has the status doesn't fetch it twice.
    pub(crate) async fn fetch_overview_with_status(
        &self,
        status: impl Future<Output = Result<ClusterStatus, CliError>>,
    ) -> Result<ClusterOverview, CliError> {
        let (operators_part, jobs, volumes) = tokio::join!(
            self.fetch_operator_only_data(status),
            self.query(Query::Jobs, LEADER_CALL_TIMEOUT),
            self.send_admin_call(AdminCall::Volumes),
        );
        let (mut cluster, users) = operators_part?;
        // Listing jobs and volumes needs all metadata shards. If a shard fails, an operator gets a
        // warning and still sees the rest of the overview.
        let lists = jobs.and_then(|jobs| Ok((jobs?, volumes?)));
        let (mut jobs, mut volumes) = match (lists, &mut cluster) {
            (Ok((jobs, volumes)), _) => (jobs.into_jobs()?, volumes.into_volumes()?),
            (Err(e), None) => return Err(e),
            (Err(e), Some(cluster)) => {
                cluster.safety.add_warnings([format!("jobs and volumes are not shown: {e}")]);
                Default::default()
            }
        };
        jobs.reverse();
        volumes.sort_by_key(|volume| Reverse(volume.bytes));
        Ok(ClusterOverview {
            user: self.user_and_rights.as_ref().map(|(user, _)| user.clone()),
            cluster,
            jobs: TruncatedJsonList::from_items(&jobs, job_row),
            users: user_rows(users, &volumes),
            volumes: TruncatedJsonList::from_items(&volumes, volume_json),
        })
    }
}

/// Returns the word for a data node's state. A joining node is shown as "spare" if the cluster
/// already has enough active nodes.
pub(crate) fn node_state_label(s: &ClusterStatus, node: &NodeInfo) -> String {
    let are_enough = count_active_nodes(s) >= s.desired_nodes as usize;
    match node.state {
        NodeState::Joining if are_enough => "spare".into(),
        _ if s.is_node_stopped(node.id) => "stopped".into(),
        state => format!("{state:?}").to_lowercase(),
    }
}
