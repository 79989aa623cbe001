//! The last hour of a cluster: its load, nodes and dirty data, and each decision about its size.
//! No I/O.
//!
//! The leader keeps it in memory, for the page and for `ebb top`. Samples have running totals, so
//! old ones are thinned out without a loss of bytes or requests.

use crate::admin::RequestTotals;
use rkyv::{Archive, Deserialize, Serialize};

/// Time between two samples of the cluster's load, in ms.
pub const SAMPLE_INTERVAL_MS: u64 = 2_000;
/// Maximum age of the load samples and sizing decisions that are kept, in ms.
pub const RETENTION_MS: u64 = 3_600_000;
/// Age in ms from which samples are merged, to one per [`MERGED_SAMPLE_INTERVAL_MS`].
const FULL_RESOLUTION_AGE_MS: u64 = 300_000;
const MERGED_SAMPLE_INTERVAL_MS: u64 = 10_000;
/// Maximum number of samples. An hour has fewer, unless the clock is wrong.
const SAMPLES_MAX: usize = 600;
/// Maximum number of sizing decisions that are kept. Beyond it, the oldest are dropped.
const DECISIONS_MAX: usize = 256;
/// Maximum number of characters in the reason of a sizing decision. A longer reason is truncated.
const REASON_CHARS_MAX: usize = 200;

/// The cluster's size, dirty data and request counters at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Sample {
    /// The time of the sample, in ms since 1970.
    pub at_ms: u64,
    /// Number of data nodes that are active, or still draining.
    pub nodes: u32,
    /// The peak of dirty bytes since the previous sample.
    pub dirty_bytes: u64,
    /// Whether an S3 request failed since the previous sample.
    pub s3_failing: bool,
    /// Cumulative request counters. They restart at 0 with each new leader.
    pub totals: RequestTotals,
}

/// A change of the wanted number of data nodes.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct Decision {
    /// The time of the decision, in ms since 1970.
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

/// The load samples and sizing decisions of the last hour, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct History {
    /// The time of the reply, in ms since 1970, by the clock that dated the samples.
    pub now_ms: u64,
    /// The samples of the cluster's load, oldest first.
    pub samples: Vec<Sample>,
    /// The changes of the wanted number of data nodes, oldest first.
    pub decisions: Vec<Decision>,
}

impl History {
    /// Adds a sample. Drops samples and decisions older than an hour, and merges samples older than
    /// five minutes.
    pub fn record_sample(&mut self, sample: Sample) {
        let age = |at_ms: u64| sample.at_ms.saturating_sub(at_ms);
        self.decisions.retain(|decision| age(decision.at_ms) <= RETENTION_MS);
        self.samples.retain(|old| old.at_ms < sample.at_ms && age(old.at_ms) <= RETENTION_MS);
        self.samples.dedup_by(|later, earlier| {
            let is_merged = age(later.at_ms) > FULL_RESOLUTION_AGE_MS
                && later.at_ms / MERGED_SAMPLE_INTERVAL_MS
                    == earlier.at_ms / MERGED_SAMPLE_INTERVAL_MS;
            if is_merged {
                let dirty_bytes = later.dirty_bytes.max(earlier.dirty_bytes);
                let s3_failing = later.s3_failing || earlier.s3_failing;
                *earlier = Sample { dirty_bytes, s3_failing, ..*later };
            }
            is_merged
        });
        self.samples.push(sample);
        self.samples.drain(..self.samples.len().saturating_sub(SAMPLES_MAX));
    }

    /// Adds a sizing decision. Ignores a decision that leaves the number of nodes unchanged, and a
    /// dry run with the same result as the previous dry run.
    pub fn record_decision(&mut self, mut decision: Decision) {
        let repeats = |last: &Decision| last.dry_run && decision.dry_run && last.to == decision.to;
        if decision.from == decision.to || self.decisions.last().is_some_and(repeats) {
            return;
        }
        decision.reason = decision.reason.chars().take(REASON_CHARS_MAX).collect();
        self.decisions.push(decision);
        self.decisions.drain(..self.decisions.len().saturating_sub(DECISIONS_MAX));
    }

    /// Returns how much the counter that `total` selects has grown from the first sample to the
    /// last.
    pub fn growth(&self, total: impl Fn(&RequestTotals) -> u64) -> u64 {
        let pairs = self.samples.iter().zip(self.samples.iter().skip(1));
        pairs.map(|(a, b)| total(&b.totals).saturating_sub(total(&a.totals))).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decision(at_ms: u64, to: u32, dry_run: bool) -> Decision {
        Decision { at_ms, from: 1, to, reason: "x".repeat(999), dry_run }
    }

    #[test]
    fn an_hour_is_kept_with_all_its_bytes_and_its_peak() {
        let mut history = History::default();
        history.record_decision(decision(0, 2, false));
        for step in 0..2 * RETENTION_MS / SAMPLE_INTERVAL_MS {
            let totals =
                RequestTotals { read_bytes: step * SAMPLE_INTERVAL_MS, ..RequestTotals::default() };
            let dirty_bytes = u64::from(step == 2_002);
            history.record_sample(Sample {
                at_ms: step * SAMPLE_INTERVAL_MS,
                dirty_bytes,
                totals,
                ..Sample::default()
            });
        }
        let samples = &history.samples;
        assert!(samples.len() < SAMPLES_MAX, "{}", samples.len());
        let span_ms = samples[samples.len() - 1].at_ms - samples[0].at_ms;
        assert!(
            (RETENTION_MS - MERGED_SAMPLE_INTERVAL_MS..=RETENTION_MS).contains(&span_ms),
            "{span_ms}"
        );
        assert_eq!(history.growth(|totals| totals.read_bytes), span_ms);
        assert_eq!(samples.iter().map(|sample| sample.dirty_bytes).sum::<u64>(), 1);
        assert_eq!(history.decisions, []);
    }

    #[test]
    fn decisions_are_bounded_and_a_dry_run_is_not_repeated() {
        let mut history = History::default();
        for to in [1, 3, 3, 3, 4] {
            history.record_decision(decision(0, to, true));
        }
        assert_eq!(history.decisions.iter().map(|d| d.to).collect::<Vec<_>>(), [3, 4]);
        (0..999).for_each(|at_ms| history.record_decision(decision(at_ms, 2, false)));
        assert_eq!(history.decisions.len(), DECISIONS_MAX);
        assert!(history.decisions.iter().all(|d| d.reason.len() == REASON_CHARS_MAX));
    }
}
