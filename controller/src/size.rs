//! The rule of automatic sizing: takes samples of the last minutes, and recommends a number of data
//! nodes, with a reason. It does no I/O, so that every decision can be tested.
//!
//! - **Scaling up** happens at once: for dirty data, for load, or for a cache that is too small.
//! - **Scaling down** happens when fewer nodes would have been enough during the whole *scale-down
//!   window*.
//! - **Which** node leaves, and when it may stop (I8), is decided by [`crate::plan`].
//!
//! docs/run/SIZING.md explains the rule to operators. The numbers in the comments below come from
//! the simulations in `tests/sizing`. There, the *oracle* is a rule that knows the future load, and
//! *sort-video-sort* is a workload of three jobs in a row.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::fmt;

/// Scale up if the nodes' utilization is above this. The ratio to [`SCALE_DOWN_UTILIZATION`] must
/// be larger than the ratio of a noisy load's peaks to its valleys (1.2 to 0.8). With 0.75 and
/// 0.60, 14 of 20 simulations changed direction more than once in ten minutes.
const SCALE_UP_UTILIZATION: f64 = 0.80;
/// Scale down if the remaining nodes would stay below this utilization, of both throughput and
/// space. See [`SCALE_UP_UTILIZATION`].
const SCALE_DOWN_UTILIZATION: f64 = 0.55;
/// The share of a node's space that unevictable data may fill before a node is added. Writers fill
/// the rest while that node starts.
const UNEVICTABLE_SPACE_FRACTION_MAX: f64 = 0.80;
/// Nodes are saturated above this utilization. It isn't 1, because the measured load of a saturated
/// node is off by some percent. Between 0.85 and 0.99 the results hardly differ.
const SATURATED_UTILIZATION: f64 = 0.93;
/// Nodes are also saturated if the queueing time of requests is above this share of their service
/// time. This detects saturated nodes whose throughput is overestimated. Between 0.2 and 1.5 the
/// costs differ by a sixth at most.
const QUEUE_TO_SERVICE_TIME_RATIO_MAX: f64 = 0.5;
/// If the nodes are saturated, their number is multiplied by this factor, because the controller
/// can't see how much more the clients want. It is `4 * SCALE_UP_UTILIZATION`, so that a fourfold
/// load needs only one round of starts. In simulations with nodes that start in 60 s, a factor of 2
/// took 96 s instead of 58 s to catch up.
const SCALE_UP_FACTOR_WHEN_SATURATED: f64 = 3.2;
/// [`LoadSample::wait`] is ignored until new nodes have served for this long. It is a mean over 3 s,
/// and arrives a second late, so before that it describes the time without the new nodes. Without
/// this delay the number of nodes was multiplied repeatedly: 1, 4, 13 and 42 nodes for a load of
/// 2.8.
const QUEUE_TIME_METRIC_WARMUP_MS: u64 = 5_000;
/// How long to wait for a starting node, in multiples of the usual start time. The slowest start
/// takes 1.2 times as long as usual. With a value of 1, saturation would add more nodes before the
/// slowest have arrived.
const STARTUP_TIMEOUT_IN_STARTUP_TIMES: u64 = 3;

/// For how long fewer nodes must have been enough before the cluster scales down, in multiples of a
/// node's start time. Keeping an idle node should cost about as much as starting it again. With a
/// fixed 300 s, a simulated sequence of three jobs cost 8.2 instead of 2.8 times the optimum.
const SCALE_DOWN_DELAY_IN_STARTUP_TIMES: u64 = 10;
/// Minimum time for which fewer nodes must have been enough before the cluster scales down. With 60
/// s, a simulated sequence of three jobs cost 4.6 times the optimum.
const SCALE_DOWN_DELAY_MIN_MS: u64 = 20_000;
/// Maximum time for which fewer nodes must have been enough before the cluster scales down. In
/// simulations with 60 s starts and wrong job hints, 100 s left too few nodes for 8 % instead of 4
/// % of the time, and 600 s cost a fifth more.
const SCALE_DOWN_DELAY_MAX_MS: u64 = 300_000;
/// For how long the last data node must have been unneeded before it is stopped. The time is long,
/// because the whole cache is lost with that node. With 20 s, many small jobs on nodes that start
/// in 60 s had too few nodes for 17 % instead of 3 % of the simulated time.
const SCALE_TO_ZERO_DELAY_MS: u64 = 300_000;
/// Prevents flapping between one node and two. If the second node was removed, and was needed again
/// within this time, it stays until it has been unneeded for this long. Otherwise a light load in
/// bursts would start and stop it every minute.
///
/// The rule doesn't apply after bursts that needed more than two nodes. If it did, many small jobs
/// would cost 2.6 instead of 2.2 times as much as with the oracle.
const ANTI_FLAPPING_WINDOW_MS: u64 = 300_000;

/// For how long after a job began its announced throughput and capacity count, in multiples of a
/// node's start time. By then the new nodes have arrived, and the job's real load shows.
const JOB_HINT_TTL_IN_STARTUP_TIMES: f64 = 1.5;
/// The throughput and capacity that jobs announce are used only if a node takes longer than this to
/// start. With starts of 2 s these hints gain nothing, and wrong hints are expensive.
const SLOW_NODE_STARTUP_THRESHOLD_MS: u64 = 10_000;

/// A node is added for the cache if the reads that it would turn from misses into hits (*ghost
/// hits*) exceed this share of a node's throughput. In simulations of a growing working set, this
/// and [`SCALE_DOWN_HIT_LOSS_FRACTION_MAX`] raised the hits among repeated reads from 61 % to 88 %, for 2.2 times
/// the nodes.
const SCALE_UP_HIT_GAIN_FRACTION_MIN: f64 = 0.10;
/// A node is added for the cache only after it would have gained enough hits for this long, so that
/// a short job doesn't start nodes for its files. Between 10 s and 300 s the simulated results
/// hardly differ.
const SCALE_UP_FOR_CACHE_DELAY_MS: u64 = 60_000;
/// A node is added for the cache only if more than this share of the nodes' space is used. An
/// emptier cache is still warming up. Without this limit, a simulated growing working set got 17
/// times as many nodes.
const CACHE_FULL_THRESHOLD: f64 = 0.90;
/// Scaling down may lose at most this many cache hits, as a share of a node's throughput. It is
/// half of [`SCALE_UP_HIT_GAIN_FRACTION_MIN`], so that a node that was added for the cache isn't removed at
/// once.
const SCALE_DOWN_HIT_LOSS_FRACTION_MAX: f64 = 0.05;
/// Scale down only if S3 can take the dirty data of the leaving nodes within this many seconds.
/// Until then these nodes cost as much as before, and their groups are moving.
const SCALE_DOWN_DRAIN_TIME_MAX_S: f64 = 60.0;

/// After this long without a sample the load counts as unknown: the gap could hide a peak.
const SAMPLE_GAP_MAX_MS: u64 = 5_000;
/// Lower bound of a node's start time. Samples come once a second, and can't show shorter times.
const NODE_STARTUP_DURATION_MIN_MS: u64 = 1_000;
/// Upper bound of a node's start time. It bounds the length of the [`LoadHistory`].
const NODE_STARTUP_DURATION_MAX_MS: u64 = 600_000;
/// Maximum age of the load samples in a [`LoadHistory`]. It is [`STARTUP_TIMEOUT_IN_STARTUP_TIMES`] times
/// the longest start time of a node, and so longer than any scale-down window.
const SAMPLE_AGE_MAX_MS: u64 = 1_800_000;
/// Number of expired load samples at which a [`LoadHistory`] drops them, all at once.
const LOAD_HISTORY_PRUNE_BATCH_SIZE: usize = 100;

/// The load to report when no node serves and a client needs one (`wake_wanted`). Any load above
/// zero starts one node.
pub const SCALE_FROM_ZERO_UTILIZATION: f64 = 0.001;

/// The cluster's load and data in one second. All sums are over all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LoadSample {
    /// The time of the sample, by a monotonic clock.
    pub sampled_at_ms: u64,
    /// Load, in nodes: three nodes at 50 % are 1.5. A node's load is the highest utilization among
    /// bytes/s, requests/s, processor and device; a mean over 3 s.
    pub summed_node_utilization: f64,
    /// The time that requests queue for a node's processor or device, divided by their service
    /// time; 0 without requests. Waiting for S3, or for a moving group, doesn't count, because more
    /// nodes wouldn't shorten it.
    pub queue_to_service_time_ratio: f64,
    /// Bytes that can't be evicted: dirty data, pinned data, and the ephemeral data of jobs. At
    /// least `pressure_permille` of the capacity.
    pub unevictable_bytes: u64,
    /// Bytes of dirty data, which S3 doesn't have yet.
    pub dirty_bytes: u64,
    /// Bytes of clean data in the nodes' caches.
    pub clean_cached_bytes: u64,
    /// Throughput of the reads that were answered from the cache.
    pub cache_hit_bytes_per_s: u64,
    /// Throughput of the reads that went to S3, but would have been cache hits with one more node.
    pub ghost_hit_bytes_per_s: u64,
    /// The rate at which S3 takes dirty data; while nothing is flushed, that of the last flush. 0:
    /// S3 is unreachable.
    pub s3_flush_capacity_bytes_per_s: u64,
    /// The desired number of nodes at that time.
    pub desired_node_count: u32,
    /// Number of active data nodes.
    pub active_node_count: u32,
    /// Number of data nodes that are draining or leaving.
    pub leaving_node_count: u32,
}

/// A running job, with the load that it has announced (its *hints*) and its real load. A hint that
/// it didn't give is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobLoad {
    /// Time since the job began.
    pub running_time_ms: u64,
    /// The throughput that the job announced.
    pub hinted_bytes_per_s: u64,
    /// The space that the job announced.
    pub hinted_capacity_bytes: u64,
    /// The job's current throughput.
    pub measured_bytes_per_s: u64,
    /// The space that the job uses now.
    pub used_bytes: u64,
}

/// The capacity of a node, and the operator's limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AutoscalePolicy {
    /// Bytes of data that one node can hold. 0: unknown.
    pub node_capacity_bytes: u64,
    /// Throughput of one node. 0: unknown.
    pub node_peak_bytes_per_s: u64,
    /// Time from requesting a node until it serves, as last measured.
    pub node_startup_duration_ms: u64,
    /// Number of copies of dirty data. The cluster has at least this many nodes, or none at all. 0
    /// counts as 1.
    pub replica_count: u32,
    /// The minimum number of nodes. A lower `max` overrides it.
    pub nodes_min: u32,
    /// The maximum number of nodes. If dirty data needs more, writers wait for S3.
    pub nodes_max: u32,
    /// The setting or resource that determines `max`.
    pub nodes_max_cause: NodeLimitCause,
}

/// The source of the maximum number of nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeLimitCause {
    /// `--max`, or its default for nodes on other machines.
    #[default]
    Max,
    /// The default of `--max` on one machine.
    Processors,
    /// The free space of the disk, without the metadata's reserve.
    Disk,
    /// The free memory.
    Memory,
}

impl NodeLimitCause {
    /// A clause that says why there are at most `max` nodes.
    pub fn explain_limit(self, max: u32) -> String {
        match self {
            Self::Max => format!("the maximum is {max}"),
            Self::Processors => format!("the default maximum on this machine is {max}"),
            Self::Disk => format!("the disk has room for {max}"),
            Self::Memory => format!("the memory has room for {max}"),
        }
    }
}

/// How many nodes there should be, and why.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NodeCountRecommendation {
    /// The recommended number of nodes.
    pub node_count: u32,
    /// The reason, for `ebb status`.
    pub reason: AutoscaleReason,
}

impl NodeCountRecommendation {
    /// This recommendation, or `other` if that has more nodes.
    fn larger_of(self, other: Self) -> Self {
        if other.node_count > self.node_count { other } else { self }
    }
}

/// Decides how many nodes there should be. `samples` are those of a [`LoadHistory`]: oldest first,
/// about one a second, without gaps. Push a sample before the first call, because the samples carry
/// the currently desired number.
///
/// Missing or invalid input has these results:
///
/// | input | result |
/// |---|---|
/// | no samples: the desired number is unknown | `min`, or one node for a job |
/// | the last sample is older than 5 s | the desired number, or what data needs |
/// | a load or wait that is infinite or not a number | adds no node, and no node leaves |
/// | a node's space or throughput is 0 | load and jobs get nodes, and no node leaves |
/// | `max` below `min` or `copies`, or below what data needs | `max` |
///
/// A lowered `max` applies at once, even if the surplus nodes have dirty data and S3 is
/// unreachable. They drain until their data is safe.
pub fn recommend_node_count(
    load_samples: &[LoadSample],
    jobs: &[JobLoad],
    policy: &AutoscalePolicy,
    now_ms: u64,
) -> NodeCountRecommendation {
    let copies = policy.replica_count.max(1);
    let for_job = NodeCountRecommendation {
        node_count: if jobs.is_empty() { 0 } else { copies },
        reason: AutoscaleReason::Job,
    };
    let Some(s) = load_samples.last() else {
        let node_count = policy.nodes_min.max(for_job.node_count).min(policy.nodes_max);
        return NodeCountRecommendation { node_count, reason: AutoscaleReason::NoSamples };
    };
    let data = match policy.node_capacity_bytes {
        0 => u32::from(s.unevictable_bytes > 0),
        node_bytes => ceil_to_whole_nodes(
            s.unevictable_bytes as f64 / node_bytes as f64 / UNEVICTABLE_SPACE_FRACTION_MAX,
        ),
    };
    let lower_bound = NodeCountRecommendation {
        node_count: policy.nodes_min,
        reason: AutoscaleReason::Minimum { nodes: policy.nodes_min },
    }
    .larger_of(for_job)
    .larger_of(NodeCountRecommendation {
        node_count: data,
        reason: AutoscaleReason::Data { bytes: s.dirty_bytes, nodes: data },
    });
    let node_startup_duration_ms = policy
        .node_startup_duration_ms
        .clamp(NODE_STARTUP_DURATION_MIN_MS, NODE_STARTUP_DURATION_MAX_MS);
    let desired_node_count = s.desired_node_count.min(policy.nodes_max);
    let hinted_nodes = node_demand_from_job_hints(jobs, policy, node_startup_duration_ms);
    let inputs = AutoscaleInputs {
        load_samples,
        latest_sample: s,
        policy,
        now_ms,
        node_startup_duration_ms,
        desired_node_count,
        replica_count: copies,
        lower_bound,
        node_demand_from_job_hints: hinted_nodes,
    };
    let mut desired =
        inputs.recommend_scale_up().unwrap_or_else(|| inputs.recommend_when_not_overloaded());
    if (1..copies).contains(&desired.node_count) {
        desired = NodeCountRecommendation {
            node_count: copies,
            reason: AutoscaleReason::Copies { copies },
        };
    }
    let (wanted, AutoscalePolicy { nodes_max: max, nodes_max_cause, .. }) =
        (desired.node_count.max(s.desired_node_count), *policy);
    if wanted > max && desired.node_count >= max {
        desired = NodeCountRecommendation {
            node_count: max,
            reason: AutoscaleReason::Limit { wanted, max, limit: nodes_max_cause },
        };
    }
    desired
}

/// Returns the throughput or space that new jobs have announced but don't use yet, expressed as a
/// number of nodes.
fn node_demand_from_job_hints(jobs: &[JobLoad], policy: &AutoscalePolicy, start_ms: u64) -> f64 {
    if start_ms <= SLOW_NODE_STARTUP_THRESHOLD_MS {
        return 0.0;
    }
    let age_max = JOB_HINT_TTL_IN_STARTUP_TIMES * start_ms as f64;
    let (mut speed, mut space) = (0.0, 0.0);
    for job in jobs.iter().filter(|j| j.running_time_ms as f64 <= age_max) {
        speed += job.hinted_bytes_per_s.saturating_sub(job.measured_bytes_per_s) as f64;
        space += job.hinted_capacity_bytes.saturating_sub(job.used_bytes) as f64;
    }
    let nodes = |sum: f64, of_one: u64| if of_one == 0 { 0.0 } else { sum / of_one as f64 };
    nodes(speed, policy.node_peak_bytes_per_s).max(nodes(space, policy.node_capacity_bytes))
}

/// Rounds up to whole nodes. Negative numbers and NaN give 0.
fn ceil_to_whole_nodes(nodes: f64) -> u32 {
    nodes.ceil() as u32
}

/// Replaces an infinite value or NaN by 0.
fn finite_or_zero(value: f64) -> f64 {
    if value.is_finite() { value } else { 0.0 }
}

/// The inputs of one decision about the number of data nodes.
struct AutoscaleInputs<'a> {
    load_samples: &'a [LoadSample],
    /// The last sample.
    latest_sample: &'a LoadSample,
    policy: &'a AutoscalePolicy,
    now_ms: u64,
    node_startup_duration_ms: u64,
    /// The currently desired number of nodes, but at most `AutoscalePolicy::nodes_max`.
    desired_node_count: u32,
    /// Number of copies of dirty data, at least 1. See [`AutoscalePolicy::replica_count`].
    replica_count: u32,
    /// The lower bound of the recommendation: from the minimum, jobs and dirty data.
    lower_bound: NodeCountRecommendation,
    /// The number of nodes for the load that new jobs have announced but not reached yet. See
    /// [`node_demand_from_job_hints`].
    node_demand_from_job_hints: f64,
}

impl AutoscaleInputs<'_> {
    fn keep_current_node_count(&self, reason: AutoscaleReason) -> NodeCountRecommendation {
        NodeCountRecommendation { node_count: self.desired_node_count, reason }
    }

    /// The samples of the last `span_ms`; `None` if the history is shorter.
    fn samples_in_last_ms(&self, span_ms: u64) -> Option<&[LoadSample]> {
        let older = |s: &LoadSample| s.sampled_at_ms.saturating_add(span_ms) <= self.now_ms;
        match self.load_samples.partition_point(older) {
            0 => None,
            first => Some(&self.load_samples[first..]),
        }
    }

    /// Whether nodes are starting: fewer nodes serve than are desired, and the wait for them hasn't
    /// timed out. Either the desired number rose, or a lost node is being replaced.
    fn are_nodes_starting(&self) -> bool {
        let missing = |s: &&LoadSample| {
            s.desired_node_count >= self.desired_node_count
                && s.active_node_count < self.desired_node_count
        };
        let since = self.load_samples.iter().rev().take_while(missing).last();
        since.is_some_and(|s| {
            self.now_ms.saturating_sub(s.sampled_at_ms)
                < STARTUP_TIMEOUT_IN_STARTUP_TIMES * self.node_startup_duration_ms
        })
    }

    /// Whether the load comes in bursts (see [`ANTI_FLAPPING_WINDOW_MS`]): the second node was added again
    /// soon after its removal, and was needed recently. With several copies, this is about the
    /// first node beyond their number.
    fn is_bursty(&self) -> bool {
        let is_few = |s: &LoadSample| s.desired_node_count <= self.replica_count;
        let mut back = self.load_samples.iter().rev();
        let (Some(added), Some(removed)) = (back.find(|s| is_few(s)), back.find(|s| !is_few(s)))
        else {
            return false;
        };
        let (nodes, space) = (
            f64::from(self.replica_count) * SCALE_DOWN_UTILIZATION,
            self.policy.node_capacity_bytes as f64,
        );
        let is_needed = |s: &LoadSample| {
            is_few(s)
                || s.summed_node_utilization > nodes
                || s.unevictable_bytes as f64 > nodes * space
        };
        let lately = self.samples_in_last_ms(ANTI_FLAPPING_WINDOW_MS).unwrap_or(self.load_samples);
        self.desired_node_count > self.replica_count
            && added.sampled_at_ms - removed.sampled_at_ms < ANTI_FLAPPING_WINDOW_MS
            && lately.iter().any(is_needed)
            && lately.iter().all(|s| s.desired_node_count <= self.replica_count + 1)
    }

    /// Recommends more nodes, if data or load needs them.
    fn recommend_scale_up(&self) -> Option<NodeCountRecommendation> {
        let s = self.latest_sample;
        if self.now_ms.saturating_sub(s.sampled_at_ms) > SAMPLE_GAP_MAX_MS {
            return (self.lower_bound.node_count > self.desired_node_count)
                .then_some(self.lower_bound);
        }
        let speed = finite_or_zero(s.summed_node_utilization);
        let node_count =
            ceil_to_whole_nodes(speed / SCALE_UP_UTILIZATION + self.node_demand_from_job_hints);
        let load = match self.node_demand_from_job_hints > 0.0 {
            true => AutoscaleReason::Hints { nodes: node_count },
            false if s.active_node_count == 0 => AutoscaleReason::Wake,
            false => AutoscaleReason::Load { speed, nodes: node_count },
        };
        let mut need =
            self.lower_bound.larger_of(NodeCountRecommendation { node_count, reason: load });
        // While nodes are starting, saturation is no reason to add more: the new nodes will take
        // their share of the load.
        if s.active_node_count > 0 && !self.are_nodes_starting() {
            let nodes = ceil_to_whole_nodes(
                SCALE_UP_FACTOR_WHEN_SATURATED * f64::from(s.active_node_count),
            );
            let settled = || {
                let last = self.samples_in_last_ms(QUEUE_TIME_METRIC_WARMUP_MS);
                last.is_some_and(|last| {
                    last.iter().all(|s| s.active_node_count >= self.latest_sample.active_node_count)
                })
            };
            if speed > SATURATED_UTILIZATION * f64::from(s.active_node_count) {
                let reason = AutoscaleReason::Busy { active: s.active_node_count, speed, nodes };
                need = need.larger_of(NodeCountRecommendation { node_count: nodes, reason });
            } else if finite_or_zero(s.queue_to_service_time_ratio)
                > QUEUE_TO_SERVICE_TIME_RATIO_MAX
                && settled()
            {
                let reason = AutoscaleReason::Waits { active: s.active_node_count, nodes };
                need = need.larger_of(NodeCountRecommendation { node_count: nodes, reason });
            }
        }
        (need.node_count > self.desired_node_count).then_some(need)
    }

    /// Recommends one more node for the cache, the same number, or fewer nodes.
    fn recommend_when_not_overloaded(&self) -> NodeCountRecommendation {
        let (s, current) = (self.latest_sample, self.desired_node_count);
        let age_ms = self.now_ms.saturating_sub(s.sampled_at_ms);
        if age_ms > SAMPLE_GAP_MAX_MS {
            return self.keep_current_node_count(AutoscaleReason::Stale { age_ms });
        }
        // Wait for the effect of starting or leaving nodes before changing the number again.
        if self.are_nodes_starting() {
            return self.keep_current_node_count(AutoscaleReason::Starting {
                nodes: current - s.active_node_count,
            });
        }
        if s.leaving_node_count > 0 {
            return self
                .keep_current_node_count(AutoscaleReason::Leaving { nodes: s.leaving_node_count });
        }
        let (node_bytes, node_bytes_per_s) =
            (self.policy.node_capacity_bytes as f64, self.policy.node_peak_bytes_per_s as f64);
        if node_bytes == 0.0 || node_bytes_per_s == 0.0 {
            return self.keep_current_node_count(AutoscaleReason::Unknown);
        }
        let held = s.clean_cached_bytes as f64 + s.unevictable_bytes as f64;
        let too_small = |s: &LoadSample| {
            s.ghost_hit_bytes_per_s as f64 > SCALE_UP_HIT_GAIN_FRACTION_MIN * node_bytes_per_s
        };
        if current > 0
            && held > CACHE_FULL_THRESHOLD * f64::from(current) * node_bytes
            && self
                .samples_in_last_ms(SCALE_UP_FOR_CACHE_DELAY_MS)
                .is_some_and(|last| last.iter().all(too_small))
        {
            let node_count = current.saturating_add(1);
            return NodeCountRecommendation {
                node_count,
                reason: AutoscaleReason::Cache { bytes_per_s: s.ghost_hit_bytes_per_s },
            };
        }
        self.recommend_scale_down(node_bytes, node_bytes_per_s)
    }

    /// Recommends fewer nodes, if they would have been enough during the whole scale-down window.
    fn recommend_scale_down(
        &self,
        node_bytes: f64,
        node_bytes_per_s: f64,
    ) -> NodeCountRecommendation {
        let (s, current) = (self.latest_sample, self.desired_node_count);
        // The last nodes (as many as there are copies of dirty data) can only leave together, and
        // must have been unneeded for longer.
        let are_last = current <= self.replica_count;
        let window_ms = match are_last {
            true => SCALE_TO_ZERO_DELAY_MS,
            false => (SCALE_DOWN_DELAY_IN_STARTUP_TIMES * self.node_startup_duration_ms)
                .clamp(SCALE_DOWN_DELAY_MIN_MS, SCALE_DOWN_DELAY_MAX_MS),
        };
        let Some(past) = self.samples_in_last_ms(window_ms) else {
            return self.keep_current_node_count(AutoscaleReason::Watching { window_ms });
        };
        // Use the peak values of the scale-down window: a reader that pauses for a moment still
        // needs its cache.
        let (mut speed, mut wait, mut hits, mut ghost) = (0.0_f64, 0.0_f64, 0, 0);
        for s in past {
            if !s.summed_node_utilization.is_finite() || !s.queue_to_service_time_ratio.is_finite()
            {
                return self.keep_current_node_count(AutoscaleReason::Unknown);
            }
            speed = speed.max(s.summed_node_utilization);
            wait = wait.max(s.queue_to_service_time_ratio);
            hits = hits.max(s.cache_hit_bytes_per_s);
            ghost = ghost.max(s.ghost_hit_bytes_per_s);
        }
        if wait > QUEUE_TO_SERVICE_TIME_RATIO_MAX {
            return self.keep_current_node_count(AutoscaleReason::Waited { window_ms });
        }
        let enough =
            ceil_to_whole_nodes(speed / SCALE_DOWN_UTILIZATION + self.node_demand_from_job_hints)
                .max(ceil_to_whole_nodes(
                    s.unevictable_bytes as f64 / node_bytes / SCALE_DOWN_UTILIZATION,
                ))
                .max(self.lower_bound.node_count)
                .max(if are_last { 0 } else { self.replica_count });
        if enough >= current || are_last && enough > 0 {
            return self.keep_current_node_count(AutoscaleReason::RightSize { nodes: current });
        }
        let enough = if self.is_bursty() { enough.max(self.replica_count + 1) } else { enough };
        if enough >= current {
            return self.keep_current_node_count(AutoscaleReason::Bursts { nodes: current });
        }
        // Estimates the cache hits (bytes/s) that `m` nodes would miss: hits on data that would no
        // longer fit, plus the reads that already miss for lack of one more node.
        let lost = |m: u32| {
            let space = f64::from(m) * node_bytes - s.unevictable_bytes as f64;
            hits as f64 * (1.0 - space / s.clean_cached_bytes.max(1) as f64).max(0.0) + ghost as f64
        };
        let candidates = |from: u32| from..if are_last { 1 } else { current };
        let Some(enough) = candidates(enough)
            .find(|m| lost(*m) <= SCALE_DOWN_HIT_LOSS_FRACTION_MAX * node_bytes_per_s)
        else {
            let reason =
                AutoscaleReason::Hits { bytes_per_s: lost(current - 1) as u64, nodes: current - 1 };
            return self.keep_current_node_count(reason);
        };
        let dirty = |m: u32| s.dirty_bytes as f64 * f64::from(current - m) / f64::from(current);
        let Some(enough) = candidates(enough).find(|m| {
            dirty(*m) <= SCALE_DOWN_DRAIN_TIME_MAX_S * s.s3_flush_capacity_bytes_per_s as f64
        }) else {
            return self
                .keep_current_node_count(AutoscaleReason::Flush { dirty_bytes: s.dirty_bytes });
        };
        NodeCountRecommendation {
            node_count: enough,
            reason: AutoscaleReason::Fits { window_ms, nodes: enough },
        }
    }
}

/// The reason for a recommendation. `Display` formats it as a sentence.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum AutoscaleReason {
    /// No load sample has been taken yet.
    NoSamples,
    /// The last load sample is too old to decide on.
    Stale { age_ms: u64 },
    /// A measurement that scaling down needs is missing or invalid.
    Unknown,
    /// The configured minimum ([`AutoscalePolicy::nodes_min`]) requires this many nodes.
    Minimum { nodes: u32 },
    /// More nodes would be better, but the maximum ([`AutoscalePolicy::nodes_max`]) forbids them.
    Limit { wanted: u32, max: u32, limit: NodeLimitCause },
    /// A running job requires at least one node, or one for each copy of dirty data.
    Job,
    /// Each copy of dirty data is on a node of its own.
    Copies { copies: u32 },
    /// Dirty or otherwise unevictable data needs the space of this many nodes.
    Data { bytes: u64, nodes: u32 },
    /// A client needs a node, and there is none.
    Wake,
    /// The load needs more nodes.
    Load { speed: f64, nodes: u32 },
    /// New jobs announced more load or data than they have so far.
    Hints { nodes: u32 },
    /// All nodes are saturated, judged by their utilization.
    Busy { active: u32, speed: f64, nodes: u32 },
    /// All nodes are saturated, judged by the queueing time of requests.
    Waits { active: u32, nodes: u32 },
    /// The cache is too small: one more node would turn this many bytes/s of S3 reads into hits.
    Cache { bytes_per_s: u64 },
    /// The number stays unchanged until this many starting nodes have arrived.
    Starting { nodes: u32 },
    /// The number stays unchanged until this many draining nodes have left.
    Leaving { nodes: u32 },
    /// No node leaves yet, because the load has been observed for less than the scale-down window.
    Watching { window_ms: u64 },
    /// Requests queued for too long during the scale-down window.
    Waited { window_ms: u64 },
    /// No node leaves, because the load comes in bursts that need this many nodes.
    Bursts { nodes: u32 },
    /// No node leaves, because the cache of only `nodes` nodes would miss this many bytes/s more.
    Hits { bytes_per_s: u64, nodes: u32 },
    /// S3 is too slow for the dirty data of leaving nodes, or unreachable.
    Flush { dirty_bytes: u64 },
    /// The load needs as many nodes as there are.
    RightSize { nodes: u32 },
    /// The cluster scales down, because this many nodes would have been enough during the last
    /// `window_ms`.
    Fits { window_ms: u64, nodes: u32 },
}

impl fmt::Display for AutoscaleReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = |share: f64| (share * 100.0).round();
        let s = |ms: u64| ms / 1000;
        let is = |nodes: u32| if nodes == 1 { "is" } else { "are" };
        match *self {
            Self::NoSamples => write!(f, "nothing is known about the load yet"),
            Self::Stale { age_ms } => {
                write!(f, "the last stats are {} s old: nothing changes", s(age_ms))
            }
            Self::Unknown => write!(f, "some stats are missing: no node leaves"),
            Self::Minimum { nodes } => write!(f, "the minimum is {}", DisplayNodeCount(nodes)),
            Self::Limit { wanted, max, limit } => {
                write!(
                    f,
                    "{} would be better, but {}",
                    DisplayNodeCount(wanted),
                    limit.explain_limit(max)
                )
            }
            Self::Job => write!(f, "a job runs"),
            Self::Copies { copies } => {
                write!(f, "{copies} copies of dirty data need {}", DisplayNodeCount(copies))
            }
            Self::Data { bytes, nodes } => {
                write!(
                    f,
                    "{} that S3 doesn't have yet need {}",
                    DisplayBytes(bytes),
                    DisplayNodeCount(nodes)
                )
            }
            Self::Wake => write!(f, "a client needs a node"),
            Self::Load { speed, nodes } => {
                let busy = percent(speed / f64::from(nodes.max(1)));
                write!(
                    f,
                    "the load needs {}, and keeps them {busy} % busy",
                    DisplayNodeCount(nodes)
                )
            }
            Self::Hints { nodes } => {
                write!(f, "the load and the hints of new jobs need {}", DisplayNodeCount(nodes))
            }
            Self::Busy { active, speed, nodes } => {
                let busy = percent(speed / f64::from(active.max(1)));
                let (are, active) = (is(active), DisplayNodeCount(active));
                write!(f, "{active} {are} {busy} % busy, so {} are wanted", DisplayNodeCount(nodes))
            }
            Self::Waits { active, nodes } => {
                write!(
                    f,
                    "requests wait for {}, so {} are wanted",
                    DisplayNodeCount(active),
                    DisplayNodeCount(nodes)
                )
            }
            Self::Cache { bytes_per_s } => {
                let bytes = DisplayBytes(bytes_per_s);
                write!(f, "one more node would answer {bytes}/s that S3 answers now")
            }
            Self::Bursts { nodes } => {
                write!(f, "the load comes in bursts, so {} stay", DisplayNodeCount(nodes))
            }
            Self::Starting { nodes } => {
                write!(f, "{} {} starting", DisplayNodeCount(nodes), is(nodes))
            }
            Self::Leaving { nodes } => {
                write!(f, "{} {} leaving", DisplayNodeCount(nodes), is(nodes))
            }
            Self::Watching { window_ms } => {
                write!(f, "no node leaves until the load has been watched for {} s", s(window_ms))
            }
            Self::Waited { window_ms } => {
                write!(f, "requests had to wait in the last {} s: no node leaves", s(window_ms))
            }
            Self::Hits { bytes_per_s, nodes } => {
                let lost = DisplayBytes(bytes_per_s);
                write!(f, "with {} the cache would miss {lost}/s more", DisplayNodeCount(nodes))
            }
            Self::Flush { dirty_bytes } => {
                let dirty = DisplayBytes(dirty_bytes);
                write!(f, "S3 is too slow for {dirty} of dirty data: no node leaves")
            }
            Self::RightSize { nodes: 0 } => write!(f, "no node is needed"),
            Self::RightSize { nodes } => {
                write!(f, "{} {} right for the load", DisplayNodeCount(nodes), is(nodes))
            }
            Self::Fits { window_ms, nodes: 0 } => {
                write!(f, "no node was needed in the last {} s", s(window_ms))
            }
            Self::Fits { window_ms, nodes } => {
                write!(
                    f,
                    "the load of the last {} s fits on {}",
                    s(window_ms),
                    DisplayNodeCount(nodes)
                )
            }
        }
    }
}

/// Formats a number of nodes for a message, as in "1 node" or "3 nodes".
struct DisplayNodeCount(u32);

impl fmt::Display for DisplayNodeCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} node{}", self.0, if self.0 == 1 { "" } else { "s" })
    }
}

/// Formats a number of bytes for a message, as in "1.5 GB".
struct DisplayBytes(u64);

impl fmt::Display for DisplayBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [(1_000_000_000_000, "TB"), (1_000_000_000, "GB"), (1_000_000, "MB")];
        match units.iter().find(|(size, _)| self.0 >= *size) {
            Some((size, unit)) => write!(f, "{:.1} {unit}", self.0 as f64 / *size as f64),
            None => write!(f, "{} KB", self.0.div_ceil(1000)),
        }
    }
}

/// The recent load samples that [`recommend_node_count`] decides on: one a second, up to `SAMPLE_AGE_MAX_MS`
/// old.
#[derive(Clone, Debug, Default)]
pub struct LoadHistory {
    samples: Vec<LoadSample>,
}

impl LoadHistory {
    /// Adds the newest sample, and drops those that no decision needs.
    ///
    /// A second sample within the same second replaces the first and keeps its peaks. After a gap
    /// the history starts over, as after a restart of the controller: the cluster can grow at once,
    /// and shrink after a scale-down window.
    pub fn push(&mut self, mut sample: LoadSample) {
        if let Some(last) = self.samples.last().copied() {
            if sample.sampled_at_ms < last.sampled_at_ms
                || sample.sampled_at_ms - last.sampled_at_ms > SAMPLE_GAP_MAX_MS
            {
                self.samples.clear();
            } else if sample.sampled_at_ms / 1000 == last.sampled_at_ms / 1000 {
                sample.summed_node_utilization =
                    sample.summed_node_utilization.max(last.summed_node_utilization);
                sample.queue_to_service_time_ratio =
                    sample.queue_to_service_time_ratio.max(last.queue_to_service_time_ratio);
                self.samples.pop();
            }
        }
        let old = |s: &LoadSample| {
            s.sampled_at_ms.saturating_add(SAMPLE_AGE_MAX_MS) < sample.sampled_at_ms
        };
        let old = self.samples.partition_point(old);
        // Drop expired samples in batches, because each `drain` moves all the others.
        if old >= LOAD_HISTORY_PRUNE_BATCH_SIZE {
            self.samples.drain(..old);
        }
        self.samples.push(sample);
    }

    /// The samples, oldest first.
    pub fn samples(&self) -> &[LoadSample] {
        &self.samples
    }
}

#[cfg(test)]
#[path = "size_tests.rs"]
mod tests;
