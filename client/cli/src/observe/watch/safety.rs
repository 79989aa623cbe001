//! Answers "is my data safe?" from the status, in one sentence.

use super::disk_loss::is_silent;
use super::fallbacks::describe_io_fallbacks;
use super::{describe_disk_loss_risk, embedded_s3_disk_loss_warning};
use crate::cluster::local::dead_controller_warning_for_dir;
use ebb_cli::output::{self, format_count};
use ebb_controller::ClusterDir;
use ebb_metaplane_protocol::ClusterStatus;
use ebb_metaplane_protocol::admin::VoterStatus;
use ebb_metaplane_protocol::warning::{Warning, WarningKind};
use serde::Serialize;

/// Maximum number of S3 errors that are shown, the newest first.
const SHOWN_S3_ERRORS_MAX: usize = 3;
/// The status says how far the bucket is behind from this many ms on.
const BEHIND_NOTE_AFTER_MS: u64 = 10_000;
/// Maximum age in milliseconds of an S3 error that is still shown.
const RECENT_S3_ERROR_WINDOW_MS: u64 = 3_600_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum DataSafetyLevel {
    /// All changes to the file system are in S3. Temporary files in job directories (`ebb job`)
    /// don't count.
    Safe,
    /// Some dirty data is still being flushed to S3, which is normal.
    Flushing,
    /// An operator should act, but no data is known to be lost or kept from reaching S3.
    Warning,
    /// Data is lost, or can't get to S3, or a server that may have data that S3 lacks doesn't
    /// answer.
    Danger,
}

#[derive(Debug, Serialize)]
pub(crate) struct RecentS3Error {
    pub(crate) server: String,
    pub(crate) error: String,
    pub(crate) age_ms: u64,
}

#[derive(Debug, Serialize)]
pub(crate) struct DataSafetyReport {
    pub(crate) level: DataSafetyLevel,
    pub(crate) headline: String,
    pub(crate) detail: String,
    /// A sentence that says which data would be lost if one server's disk failed now.
    pub(crate) disk_loss: String,
    /// The bytes on all data nodes that are not in S3. The sum counts each replica, and includes
    /// the files of jobs.
    pub(crate) dirty_bytes: u64,
    pub(crate) dirty_inodes: u64,
    pub(crate) dirty_oldest_ms: u64,
    pub(crate) s3_failing: bool,
    pub(crate) s3_errors: Vec<RecentS3Error>,
    pub(crate) warnings: Vec<Warning>,
    /// Warnings that an operator often can't resolve: features that the S3 server or a data node's
    /// machine lacks, and changes that wait for the order in the bucket.
    pub(crate) notes: Vec<Warning>,
}

/// Judges how safe the data is. Returns the severity, a headline, and a sentence of detail.
fn assess_data_safety(s: &ClusterStatus, dirty_bytes: u64) -> (DataSafetyLevel, String, String) {
    let changes = s.dirty_inodes.max(s.pending_keys);
    let is_stuck = s.s3_failing
        || s.unstored.is_refused_by_s3
        || !s.unstored.overdue_flush_warnings.is_empty();
    let cores = || s.nodes.iter().flat_map(|node| &node.cores);
    let verdict = |level, headline: &str, detail: &str| (level, headline.into(), detail.into());
    let is_set = |counter: &str| s.counters.iter().any(|(name, n)| name == counter && *n > 0);
    if s.lost_files > 0 || cores().any(|core| core.damaged_blocks > 0) {
        verdict(
            DataSafetyLevel::Danger,
            "Some data is lost",
            "The warnings say which, and what to do.",
        )
    } else if is_set("bucket_lost") {
        let detail = "This cluster stores nothing any more.";
        verdict(DataSafetyLevel::Danger, "Another cluster has taken the bucket", detail)
    } else if is_set("shards_silent") {
        let detail = "It is not known whether the bucket has their files.";
        verdict(DataSafetyLevel::Danger, "Some metadata shards don't answer", detail)
    } else if let Some(outage) = s.cut_off.iter().find(|outage| !outage.waiting.is_empty()) {
        let headline = format!("Node {} is away, with data that the bucket may lack", outage.node);
        verdict(DataSafetyLevel::Danger, &headline, "Its files wait until the node is back.")
    } else if is_stuck && changes > 0 && !s.added_buckets.is_empty() {
        let detail = "The warnings name it. Its changes stay on the cluster's disks, and the \
                      cluster keeps trying.";
        verdict(DataSafetyLevel::Danger, "A bucket fails, or doesn't get its changes", detail)
    } else if is_stuck && changes > 0 {
        let detail = "They stay on the cluster's disks, and the cluster keeps trying.";
        verdict(DataSafetyLevel::Danger, "Your changes don't reach the bucket", detail)
    } else if is_stuck {
        let detail = "Cached files can be read. New writes wait on the cluster's disks.";
        verdict(DataSafetyLevel::Warning, "The bucket fails, but it has all your data", detail)
    } else if changes > 0 {
        let are = if changes == 1 { "is on its" } else { "are on their" };
        let headline = format!("{} {are} way to the bucket", format_count(changes, "change"));
        let detail = "Until then, synced data is on the nodes, and small new files are on the \
                      metadata servers.";
        verdict(DataSafetyLevel::Flushing, &headline, detail)
    } else if s.jobs.jobs > 0 && dirty_bytes > 0 {
        let bytes = output::format_bytes(dirty_bytes);
        let detail = format!("Apart from the files of jobs ({bytes}), which end with their job.");
        verdict(DataSafetyLevel::Safe, "Everything is in the bucket", &detail)
    } else if s.read_only {
        verdict(DataSafetyLevel::Safe, "Everything is in the bucket", "This cluster only reads it.")
    } else {
        verdict(DataSafetyLevel::Safe, "Everything is in the bucket", "The nodes hold only copies.")
    }
}

impl DataSafetyReport {
    /// Adds warnings, and raises the severity to at least [`DataSafetyLevel::Warning`] if there are
    /// any.
    pub(crate) fn add_warnings(&mut self, warnings: impl IntoIterator<Item = String>) {
        for warning in warnings {
            self.warnings.push(Warning::other(warning));
            self.level = self.level.max(DataSafetyLevel::Warning);
        }
    }

    /// Adds two warnings that only this machine can detect, if they apply to the local cluster in
    /// the directory `cluster_dir`:
    ///
    /// - The cluster's controller process is not running.
    /// - The bucket is stored on a local disk, by the embedded S3 server. This one is appended to
    ///   `disk_loss`.
    ///
    /// Does nothing if `cluster_dir` is `None`.
    pub(crate) fn add_local_cluster_warnings(&mut self, cluster_dir: Option<&ClusterDir>) {
        self.add_warnings(cluster_dir.and_then(dead_controller_warning_for_dir));
        self.disk_loss += &embedded_s3_disk_loss_warning(cluster_dir);
    }

    pub(crate) fn from_status(s: &ClusterStatus, voters: &[VoterStatus]) -> Self {
        let dirty_bytes = s.nodes.iter().flat_map(|n| &n.cores).map(|c| c.dirty_bytes).sum();
        let (level, headline, detail) = assess_data_safety(s, dirty_bytes);
        let is_permanent = |warning: &Warning| warning.kind == WarningKind::StoreLacksFeature;
        let (mut notes, mut warnings): (Vec<_>, Vec<_>) =
            s.parsed_warnings().partition(is_permanent);
        notes.extend(describe_io_fallbacks(s));
        let hidden = s.unstored.hidden_keys.describe();
        notes.extend(hidden.map(|keys| Warning::other(format!("the bucket has {keys}"))));
        let order = &s.unstored.order;
        notes.extend(
            (order.behind_ms >= BEHIND_NOTE_AFTER_MS).then(|| {
                Warning::other(format!("the bucket is {} s behind", order.behind_ms / 1000))
            }),
        );
        notes.extend(order.waits.iter().cloned().map(Warning::other));
        notes.extend(order.last_exception.iter().map(|last| {
            let count = order.exception_count;
            Warning::other(format!("{count} changes were sent out of order; at last, {last}"))
        }));
        warnings.extend(voters.iter().filter(|voter| is_silent(voter)).map(
            |VoterStatus { id, address, .. }| {
                Warning::other(format!(
                    "metadata server {id} at {address} doesn't answer: see `ebb meta list`"
                ))
            },
        ));
        warnings.extend(s.shutting_down.then(|| Warning::other("the cluster is shutting down")));
        let node_errors = s.nodes.iter().map(|n| (format!("node {}", n.node), &n.s3_error));
        let errors = node_errors.chain([("metadata server".into(), &s.s3_error)]);
        let mut s3_errors: Vec<RecentS3Error> = errors
            .filter_map(|(server, last)| {
                last.clone().map(|(error, age_ms)| RecentS3Error { server, error, age_ms })
            })
            .filter(|error| error.age_ms < RECENT_S3_ERROR_WINDOW_MS)
            .collect();
        s3_errors.sort_by_key(|error| error.age_ms);
        s3_errors.truncate(SHOWN_S3_ERRORS_MAX);
        Self {
            level: if warnings.is_empty() { level } else { level.max(DataSafetyLevel::Warning) },
            headline,
            detail,
            disk_loss: describe_disk_loss_risk(s, voters),
            dirty_bytes,
            dirty_inodes: s.dirty_inodes,
            dirty_oldest_ms: s.dirty_oldest_ms,
            s3_failing: s.s3_failing,
            s3_errors,
            warnings,
            notes,
        }
    }
}
