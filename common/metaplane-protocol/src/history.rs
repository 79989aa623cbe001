//! The history of a cluster's last hour: its load, node count and dirty data, and each autoscaling
//! decision. No I/O.
//!
//! The metadata leader keeps the history in memory, for the web page and for `ebb top`. Samples
//! contain running totals, so merging old samples loses no counted bytes or requests.

use crate::admin::RequestTotals;
use ebb_dataplane_protocol::codec::Since;
use ebb_dataplane_protocol::stats::S3Requests;
use rkyv::{Archive, Deserialize, Serialize};

/// Time between two samples of the cluster's load, in ms.
pub const SAMPLE_INTERVAL_MS: u64 = 2_000;
/// Maximum age of the load samples and autoscaling decisions that are kept, in ms.
pub const HISTORY_RETENTION_MS: u64 = 3_600_000;
/// For how long the requests to S3 are counted, in hours.
const S3_REQUEST_HOURS_MAX: u64 = 24;
const HOUR_MS: u64 = 3_600_000;
/// Age in ms from which samples are merged, to one per [`DOWNSAMPLED_INTERVAL_MS`].
const DOWNSAMPLE_AFTER_MS: u64 = 300_000;
const DOWNSAMPLED_INTERVAL_MS: u64 = 10_000;
/// Maximum number of load samples that are kept. One hour produces fewer samples, so the limit
/// matters only if the clock is wrong.
const LOAD_SAMPLES_MAX: usize = 600;
/// Maximum number of autoscaling decisions that are kept. Beyond it, the oldest are dropped.
const AUTOSCALE_DECISIONS_MAX: usize = 256;
/// Maximum number of characters in the reason of an autoscaling decision. A longer reason is
/// truncated.
const AUTOSCALE_REASON_CHARS_MAX: usize = 200;

/// The cluster's size, dirty data and request counters at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ClusterLoadSample {
    /// The time of the sample, in ms since 1970.
    pub sampled_at_unix_ms: u64,
    /// Number of data nodes that are active, or still draining.
    pub data_node_count: u32,
    /// The peak of dirty bytes since the previous sample.
    pub peak_dirty_bytes: u64,
    /// Whether an S3 request failed since the previous sample.
    pub has_s3_failure: bool,
    /// Cumulative request counters. They restart at 0 with each new leader.
    pub request_totals: RequestTotals,
}

/// A change of the wanted number of data nodes.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct AutoscaleDecision {
    /// When the wanted number of data nodes was changed, in ms since 1970.
    pub at_ms: u64,
    /// The wanted number of data nodes before the decision.
    pub from: u32,
    /// The wanted number of data nodes after the decision.
    pub to: u32,
    /// The reason for the decision, as a text for operators.
    pub reason: String,
    /// Whether the controller only reported the decision, and didn't carry it out.
    pub dry_run: bool,
}

/// One client's recent requests to the cluster, as the client has measured them.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct ClientLoad {
    /// Bytes read from the data nodes.
    pub read_bytes_per_s: u64,
    /// The part of these that a node had to fetch first.
    pub uncached_bytes_per_s: u64,
    /// Bytes written to the data nodes.
    pub written_bytes_per_s: u64,
    /// Queries and changes sent to the metadata leaders.
    pub metadata_requests_per_s: u64,
}

/// A client with its load.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct BusyClient {
    /// The label of its session, such as "mount on /data, pid 7 of host".
    pub label: String,
    /// The user of its token. `None`: it has the cluster's key.
    pub user: Option<String>,
    /// What it has last reported.
    #[serde(flatten)]
    pub load: ClientLoad,
}

/// The load samples and autoscaling decisions of the last hour, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ClusterLoadHistory {
    /// The leader's time when it sent this history, in ms since 1970. The samples' timestamps come
    /// from the same clock.
    pub now_unix_ms: u64,
    /// The samples of the cluster's load, oldest first.
    pub samples: Vec<ClusterLoadSample>,
    /// The changes of the wanted number of data nodes, oldest first.
    pub autoscale_decisions: Vec<AutoscaleDecision>,
    /// The clients with the highest load now, in that order.
    #[rkyv(with = Since<3>)]
    pub busiest_clients: Vec<BusyClient>,
    /// The requests to S3 in each of the last 24 hours, with the hour's start in ms since 1970.
    #[rkyv(with = Since<3>)]
    pub s3_requests_by_hour: Vec<(u64, S3Requests)>,
}

impl ClusterLoadHistory {
    /// Adds a sample. Drops samples and decisions older than an hour, and merges samples older than
    /// five minutes.
    pub fn record_sample(&mut self, sample: ClusterLoadSample) {
        let age = |at_ms: u64| sample.sampled_at_unix_ms.saturating_sub(at_ms);
        self.s3_requests_by_hour.retain(|(start, _)| age(*start) <= S3_REQUEST_HOURS_MAX * HOUR_MS);
        if let Some(last) = self.samples.last() {
            let new = sample.request_totals.s3.zip(last.request_totals.s3, u64::saturating_sub);
            match self.s3_requests_by_hour.last_mut() {
                Some((start, sum)) if age(*start) <= HOUR_MS => {
                    *sum = sum.zip(new, u64::saturating_add)
                }
                _ => self.s3_requests_by_hour.push((last.sampled_at_unix_ms, new)),
            }
        }
        self.autoscale_decisions.retain(|decision| age(decision.at_ms) <= HISTORY_RETENTION_MS);
        self.samples.retain(|old| {
            old.sampled_at_unix_ms < sample.sampled_at_unix_ms
                && age(old.sampled_at_unix_ms) <= HISTORY_RETENTION_MS
        });
        self.samples.dedup_by(|later, earlier| {
            let is_merged = age(later.sampled_at_unix_ms) > DOWNSAMPLE_AFTER_MS
                && later.sampled_at_unix_ms / DOWNSAMPLED_INTERVAL_MS
                    == earlier.sampled_at_unix_ms / DOWNSAMPLED_INTERVAL_MS;
            if is_merged {
                let peak_dirty_bytes = later.peak_dirty_bytes.max(earlier.peak_dirty_bytes);
                let has_s3_failure = later.has_s3_failure || earlier.has_s3_failure;
                *earlier = ClusterLoadSample { peak_dirty_bytes, has_s3_failure, ..*later };
            }
            is_merged
        });
        self.samples.push(sample);
        self.samples.drain(..self.samples.len().saturating_sub(LOAD_SAMPLES_MAX));
    }

    /// Adds an autoscaling decision. Ignores a decision that leaves the number of nodes unchanged,
    /// and a dry run with the same result as the previous dry run.
    pub fn record_autoscale_decision(&mut self, mut decision: AutoscaleDecision) {
        let repeats =
            |last: &AutoscaleDecision| last.dry_run && decision.dry_run && last.to == decision.to;
        if decision.from == decision.to || self.autoscale_decisions.last().is_some_and(repeats) {
            return;
        }
        decision.reason = decision.reason.chars().take(AUTOSCALE_REASON_CHARS_MAX).collect();
        self.autoscale_decisions.push(decision);
        self.autoscale_decisions
            .drain(..self.autoscale_decisions.len().saturating_sub(AUTOSCALE_DECISIONS_MAX));
    }

    /// Returns how much the counter that `total` selects has grown from the first sample to the
    /// last.
    pub fn counter_increase_over_history(&self, total: impl Fn(&RequestTotals) -> u64) -> u64 {
        let pairs = self.samples.iter().zip(self.samples.iter().skip(1));
        pairs.map(|(a, b)| total(&b.request_totals).saturating_sub(total(&a.request_totals))).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decision(at_ms: u64, to: u32, dry_run: bool) -> AutoscaleDecision {
        AutoscaleDecision { at_ms, from: 1, to, reason: "x".repeat(999), dry_run }
    }

    #[test]
    fn the_requests_to_s3_are_counted_for_a_day() {
        let mut history = ClusterLoadHistory::default();
        for minute in 0..=30 * 60 {
            let mut sample =
                ClusterLoadSample { sampled_at_unix_ms: minute * 60_000, ..Default::default() };
            sample.request_totals.s3.errors = minute;
            history.record_sample(sample);
        }
        let hours =
            Vec::from_iter(history.s3_requests_by_hour.iter().map(|(at, s3)| (*at, s3.errors)));
        assert_eq!(hours, Vec::from_iter((6..30).map(|hour| (hour * HOUR_MS, 60))));
    }

    #[test]
    fn an_hour_is_kept_with_all_its_bytes_and_its_peak() {
        let mut history = ClusterLoadHistory::default();
        history.record_autoscale_decision(decision(0, 2, false));
        for step in 0..2 * HISTORY_RETENTION_MS / SAMPLE_INTERVAL_MS {
            let request_totals =
                RequestTotals { read_bytes: step * SAMPLE_INTERVAL_MS, ..RequestTotals::default() };
            let peak_dirty_bytes = u64::from(step == 2_002);
            history.record_sample(ClusterLoadSample {
                sampled_at_unix_ms: step * SAMPLE_INTERVAL_MS,
                peak_dirty_bytes,
                request_totals,
                ..ClusterLoadSample::default()
            });
        }
        let samples = &history.samples;
        assert!(samples.len() < LOAD_SAMPLES_MAX, "{}", samples.len());
        let span_ms = samples[samples.len() - 1].sampled_at_unix_ms - samples[0].sampled_at_unix_ms;
        assert!(
            (HISTORY_RETENTION_MS - DOWNSAMPLED_INTERVAL_MS..=HISTORY_RETENTION_MS)
                .contains(&span_ms),
            "{span_ms}"
        );
        assert_eq!(history.counter_increase_over_history(|totals| totals.read_bytes), span_ms);
        assert_eq!(samples.iter().map(|sample| sample.peak_dirty_bytes).sum::<u64>(), 1);
        assert_eq!(history.autoscale_decisions, []);
    }

    #[test]
    fn decisions_are_bounded_and_a_dry_run_is_not_repeated() {
        let mut history = ClusterLoadHistory::default();
        for to in [1, 3, 3, 3, 4] {
            history.record_autoscale_decision(decision(0, to, true));
        }
        assert_eq!(history.autoscale_decisions.iter().map(|d| d.to).collect::<Vec<_>>(), [3, 4]);
        (0..999).for_each(|at_ms| history.record_autoscale_decision(decision(at_ms, 2, false)));
        assert_eq!(history.autoscale_decisions.len(), AUTOSCALE_DECISIONS_MAX);
        assert!(
            history
                .autoscale_decisions
                .iter()
                .all(|d| d.reason.len() == AUTOSCALE_REASON_CHARS_MAX)
        );
    }
}
