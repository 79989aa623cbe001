//! The autoscaling algorithm: recommends a number of data nodes, with a reason, from load
//! measurements of the last minutes. It does no I/O, so that every decision can be tested.
//!
//! - **Scaling up** happens at once for dirty data or for load, and after a minute for a cache that
//!   is too small.
//! - **Scaling down** happens only when fewer nodes would have been enough for some time, the
//!   *scale-down window*.
//! - **Which** node leaves is decided by [`crate::plan`], which never stops a node with the last
//!   copy of dirty data (I8).
//!
//! This file has the algorithm. `load.rs` has the measurements that it decides on, and `reason.rs`
//! the reasons that it gives.
//!
//! docs/change/SIZING-RULE.md explains the algorithm. The numbers in the comments below come
//! from the simulations in `tests/sizing`. There, *cost* is the total running time of all nodes.
//! The *optimum* is the cost with an autoscaler that knows the future load.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod load;
mod reason;

pub use load::{JobLoad, LoadHistory, LoadSample, PLACEHOLDER_LOAD_TO_START_A_NODE};
pub use reason::{AutoscaleReason, NodeLimitCause};

use load::SAMPLE_GAP_MAX_MS;

/// The autoscaler adds nodes when their utilization is above this fraction.
///
/// The gap to [`SCALE_DOWN_UTILIZATION`] must be wide, or a noisy load makes the node count
/// oscillate. Such a load swings between 0.8 and 1.2 times its mean. With thresholds of 0.75 (up)
/// and 0.60 (down), 14 of 20 simulations changed direction more than once in ten minutes.
const SCALE_UP_UTILIZATION: f64 = 0.80;
/// The autoscaler removes nodes only if the nodes that stay would then be below this utilization,
/// in both throughput and space. The value is well below [`SCALE_UP_UTILIZATION`], so that the node
/// count doesn't oscillate.
const SCALE_DOWN_UTILIZATION: f64 = 0.55;
/// The share of a node's space that unevictable data may fill before a node is added. Writers fill
/// the rest while that node starts.
const UNEVICTABLE_SPACE_FRACTION_MAX: f64 = 0.80;
/// The share of the nodes' space that kept data may fill before a node is added. A core keeps at
/// most half of its space, and stripes are not spread evenly (R287).
const KEPT_SPACE_FRACTION_MAX: f64 = 0.45;
/// Data nodes count as saturated above this utilization. The value isn't 1, because the measured
/// load of a saturated node is off by some percent. In simulations, any value from 0.85 to 0.99
/// worked about equally well.
const NODE_SATURATION_THRESHOLD: f64 = 0.93;
/// Data nodes count as saturated if the time that requests wait in queues exceeds this fraction of
/// their service time. This catches saturation that the utilization misses, if a node's maximum
/// throughput is overestimated.
///
/// The exact value matters little: in simulations with values from 0.2 to 1.5, the nodes' total
/// running time differed by a sixth at most.
const QUEUE_TO_SERVICE_TIME_RATIO_MAX: f64 = 0.5;
/// When the data nodes are saturated, the autoscaler multiplies their number by this factor. It has
/// to guess, because it can't see how much more the clients want. 3.2 is 4 times
/// [`SCALE_UP_UTILIZATION`] (0.8). So if the load on nodes at that utilization grows fourfold, one
/// scale-up is enough.
///
/// In simulations with nodes that start in 60 s, the cluster caught up with the load in 58 s. With
/// a factor of 2 it took 96 s.
const SCALE_UP_FACTOR_WHEN_SATURATED: f64 = 3.2;
/// After nodes were added, the autoscaler ignores [`LoadSample::queue_to_service_time_ratio`] for
/// this many ms. That metric is a mean over 3 s and arrives a second late, so at first it still
/// shows the overload from before.
///
/// Without this delay, a load that needed 2.8 nodes made the cluster grow from 1 to 4, 13 and 42
/// nodes.
const IGNORE_QUEUEING_AFTER_SCALE_UP_MS: u64 = 5_000;
/// How long the autoscaler waits for requested nodes before it may add more, as a multiple of a
/// node's usual startup duration. The slowest starts take 1.2 times as long as usual, so the value
/// must be well above 1. Otherwise the still saturated cluster would request more nodes while the
/// slowest are on their way.
const NODE_STARTUP_TIMEOUT_MULTIPLIER: u64 = 3;

/// The autoscaler removes nodes only after they have been unneeded for this multiple of a node's
/// startup duration. The delay balances two costs: keeping an idle node, and waiting for that node
/// to start again. So slower starts call for a longer delay.
///
/// In a simulation of three jobs in a row, nodes ran 2.8 times as long as ideally needed. With a
/// fixed delay of 300 s, they ran 8.2 times as long.
const SCALE_DOWN_DELAY_STARTUP_MULTIPLIER: u64 = 10;
/// Lower limit, in ms, of the time for which nodes must have been unneeded before the autoscaler
/// removes them. A higher limit wastes nodes between short workloads. With 60 s, the nodes in one
/// simulation ran 4.6 times as long as ideally needed.
const SCALE_DOWN_DELAY_MIN_MS: u64 = 20_000;
/// Upper limit of the scale-down delay, in ms. The autoscaler removes a node only after the node
/// has been unneeded for that delay.
///
/// The value comes from simulations in which nodes start in 60 s, and jobs misjudge their own
/// needs. With a limit of 100 s, the cluster was short of nodes for 8 % of the time, instead of 4
/// %. With 600 s, nodes ran a fifth longer.
const SCALE_DOWN_DELAY_MAX_MS: u64 = 300_000;
/// How long the last data node must have been unneeded before it is stopped, in ms. The delay is
/// long, because the whole cache is lost with that node.
///
/// In a simulation of many small jobs, with nodes that start in 60 s, the cluster was short of
/// nodes for 3 % of the time. With a delay of only 20 s, it was 17 %.
const SCALE_TO_ZERO_DELAY_MS: u64 = 300_000;
/// Length in ms of the window that prevents flapping between one data node and two. If the second
/// node is needed again within this time after its removal, that node then stays until it has been
/// unneeded for this long. Otherwise a light load in bursts would start and stop the node every
/// minute.
///
/// The rule doesn't apply after bursts that needed more than two nodes. In a simulation of many
/// small jobs, applying it there raised the nodes' running time from 2.2 to 2.6 times the ideal.
const ANTI_FLAPPING_WINDOW_MS: u64 = 300_000;

/// A job can announce the throughput and space that it will need. This constant says how long the
/// autoscaler trusts these hints after the job began, as a multiple of a node's startup duration.
/// By then the new nodes have arrived, and the job's real load can be measured.
const JOB_HINT_TTL_STARTUP_MULTIPLIER: f64 = 1.5;
/// The autoscaler adds nodes in advance, for the load that a new job announces, only if nodes take
/// longer than this many ms to start. Faster nodes can simply be added when the load appears.
/// Announcements then gain nothing, and wrong announcements waste nodes.
const SLOW_NODE_STARTUP_THRESHOLD_MS: u64 = 10_000;

/// The autoscaler adds a node to enlarge the cache if that would turn enough S3 reads into cache
/// hits. The bytes/s of those reads must exceed this fraction of one node's throughput.
///
/// In simulations of a growing working set, this rule and [`SCALE_DOWN_CACHE_HIT_LOSS_MAX`]
/// raised the hit rate of repeated reads from 61 % to 88 %. The price was 2.2 times as many nodes.
const SCALE_UP_CACHE_HIT_GAIN_MIN: f64 = 0.10;
/// How long the cache must have been too small before the autoscaler adds a node to enlarge it, in
/// ms. The delay keeps a short workload from starting nodes just to cache its files. In
/// simulations, any value from 10 s to 300 s worked about equally well.
const SCALE_UP_FOR_CACHE_DELAY_MS: u64 = 60_000;
/// The autoscaler adds a node to enlarge the cache only if more than this fraction of the nodes'
/// space is used. An emptier cache is still warming up, so its misses don't show that it is too
/// small. Without this condition, one simulation started 17 times as many nodes.
const CACHE_FULL_THRESHOLD: f64 = 0.90;
/// Removing nodes shrinks the cache, so more reads go to S3. The autoscaler scales down only if
/// those reads, in bytes/s, stay within this fraction of one node's throughput.
///
/// The value is half of [`SCALE_UP_CACHE_HIT_GAIN_MIN`]. So a node that was added to enlarge the
/// cache isn't removed again at once.
const SCALE_DOWN_CACHE_HIT_LOSS_MAX: f64 = 0.05;
/// The autoscaler removes nodes only if their dirty data can be flushed to S3 within this many
/// seconds. A slow drain saves nothing: the nodes keep running until it ends, and their placement
/// groups are migrating all that time.
const SCALE_DOWN_DRAIN_TIME_MAX_S: f64 = 60.0;

/// Lower bound, in ms, of the startup duration that the autoscaler assumes for a node. Samples come
/// once a second, and can't show shorter times.
const NODE_STARTUP_DURATION_MIN_MS: u64 = 1_000;
/// Upper bound, in ms, of the startup duration that the autoscaler assumes for a node. The
/// autoscaler looks back over a multiple of that duration, so this bound limits how many samples a
/// [`LoadHistory`] must keep.
const NODE_STARTUP_DURATION_MAX_MS: u64 = 600_000;

/// The capacity of a node, and the operator's limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AutoscalePolicy {
    /// Bytes of data that one node can hold. 0: unknown.
    pub node_capacity_bytes: u64,
    /// Throughput of one node. 0: unknown.
    pub node_peak_bytes_per_s: u64,
    /// Time from requesting a node until it serves, as last measured.
    pub node_startup_duration_ms: u64,
    /// Number of replicas of dirty data; 0 is treated as 1. Each replica needs a node of its own.
    /// So the autoscaler recommends either at least this many nodes, or zero nodes, unless
    /// `nodes_max` is lower.
    pub replica_count: u32,
    /// The minimum number of nodes. A lower `nodes_max` overrides it.
    pub nodes_min: u32,
    /// Whether a cluster that has nodes never goes to zero by itself. Unlike `nodes_min`, this
    /// starts no node.
    pub keeps_last_node: bool,
    /// The maximum number of nodes. If dirty data needs more, writers wait for S3.
    pub nodes_max: u32,
    /// The setting or resource from which `nodes_max` comes. It is shown to the operator when the
    /// maximum prevents a scale-up.
    pub node_limit_cause: NodeLimitCause,
}

/// How many nodes there should be, and why.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NodeCountRecommendation {
    /// The recommended number of nodes.
    pub node_count: u32,
    /// Why the autoscaler recommends this number of nodes. `ebb status` shows the reason.
    pub reason: AutoscaleReason,
}

impl NodeCountRecommendation {
    /// This recommendation, or that of `node_count` nodes for `reason` if those are more.
    fn raised_to(self, node_count: u32, reason: AutoscaleReason) -> Self {
        if node_count > self.node_count { Self { node_count, reason } } else { self }
    }
}

/// Decides how many data nodes there should be. `load_samples` come from a [`LoadHistory`]: oldest
/// first, about one a second, without gaps. Push a sample before the first call, because the
/// samples carry the currently desired number.
///
/// Missing or invalid input has these results:
///
/// - No samples: recommends `nodes_min`, but at least `replica_count` nodes if a job runs.
/// - The last sample is older than 5 s: keeps the desired number, unless `nodes_min`, a job or
///   unevictable data needs more nodes.
/// - A utilization or queueing time is infinite or NaN: that value neither adds nor removes a node.
/// - A node's capacity or throughput is unknown (0): may add nodes, but removes none.
/// - `nodes_max` is below `nodes_min`, `replica_count`, or the nodes that the unevictable data
///   needs: `nodes_max` wins.
///
/// A lowered `nodes_max` applies at once, even if the surplus nodes have dirty data and S3 is
/// unreachable. These nodes drain until their data is safe.
pub fn recommend_node_count(
    load_samples: &[LoadSample],
    jobs: &[JobLoad],
    policy: &AutoscalePolicy,
    now_ms: u64,
) -> NodeCountRecommendation {
    let copies = policy.replica_count.max(1);
    let for_job = if jobs.is_empty() { 0 } else { copies };
    let Some(s) = load_samples.last() else {
        let node_count = policy.nodes_min.max(for_job).min(policy.nodes_max);
        return NodeCountRecommendation { node_count, reason: AutoscaleReason::NoSamples };
    };
    let nodes_to_hold = |bytes: u64, fraction_max: f64| match policy.node_capacity_bytes {
        0 => u32::from(bytes > 0),
        node_bytes => ceil_to_whole_nodes(bytes as f64 / node_bytes as f64 / fraction_max),
    };
    let data = nodes_to_hold(s.unevictable_bytes, UNEVICTABLE_SPACE_FRACTION_MAX);
    let kept = nodes_to_hold(s.kept_bytes, KEPT_SPACE_FRACTION_MAX);
    let lower_bound = NodeCountRecommendation {
        node_count: policy.nodes_min,
        reason: AutoscaleReason::Minimum { nodes: policy.nodes_min },
    }
    .raised_to(for_job, AutoscaleReason::Job)
    .raised_to(data, AutoscaleReason::Data { bytes: s.dirty_bytes, nodes: data })
    .raised_to(kept, AutoscaleReason::Kept { bytes: s.kept_bytes, nodes: kept });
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
    if desired.node_count > 0 {
        desired = desired.raised_to(copies, AutoscaleReason::Copies { copies });
    }
    let (wanted, AutoscalePolicy { nodes_max: max, node_limit_cause, .. }) =
        (desired.node_count.max(s.desired_node_count), *policy);
    if wanted > max && desired.node_count >= max {
        desired = NodeCountRecommendation {
            node_count: max,
            reason: AutoscaleReason::Limit { wanted, max, limit: node_limit_cause },
        };
    }
    desired
}

/// Returns how many nodes to add in advance for jobs that have just begun. A job may announce the
/// throughput and space that it will need. The demand is what the jobs announced, minus what they
/// already use.
fn node_demand_from_job_hints(
    jobs: &[JobLoad],
    policy: &AutoscalePolicy,
    node_startup_duration_ms: u64,
) -> f64 {
    if node_startup_duration_ms <= SLOW_NODE_STARTUP_THRESHOLD_MS {
        return 0.0;
    }
    let age_max = JOB_HINT_TTL_STARTUP_MULTIPLIER * node_startup_duration_ms as f64;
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
    /// The fewest nodes that the autoscaler may recommend, whatever the load. It is the largest of:
    /// - the configured minimum
    /// - `replica_count`, if any job (a workload with a temporary directory) is running
    /// - the number of nodes needed to hold the unevictable data, or the kept data
    lower_bound: NodeCountRecommendation,
    /// The number of nodes to add in advance, for load that new jobs have announced but don't cause
    /// yet. See [`node_demand_from_job_hints`].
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

    /// Whether the autoscaler is still waiting for requested nodes to start. That is the case while
    /// fewer nodes are active than desired, until a timeout. Nodes may be missing because the
    /// desired number rose, or because a lost node is being replaced.
    fn are_nodes_starting(&self) -> bool {
        let missing = |s: &&LoadSample| {
            s.desired_node_count >= self.desired_node_count
                && s.active_node_count < self.desired_node_count
        };
        let since = self.load_samples.iter().rev().take_while(missing).last();
        since.is_some_and(|s| {
            self.now_ms.saturating_sub(s.sampled_at_ms)
                < NODE_STARTUP_TIMEOUT_MULTIPLIER * self.node_startup_duration_ms
        })
    }

    /// Whether the load comes in bursts that would start and stop one extra node again and again.
    /// That is the second node, or with replication node number `replica_count + 1`.
    ///
    /// Returns true if that node was added again soon after its removal, and was needed within the
    /// last [`ANTI_FLAPPING_WINDOW_MS`].
    fn is_load_bursty(&self) -> bool {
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
        let mut need = self.lower_bound.raised_to(node_count, load);
        // While nodes are starting, saturation is no reason to add more: the new nodes will take
        // their share of the load.
        if s.active_node_count > 0 && !self.are_nodes_starting() {
            let nodes = ceil_to_whole_nodes(
                SCALE_UP_FACTOR_WHEN_SATURATED * f64::from(s.active_node_count),
            );
            let settled = || {
                let last = self.samples_in_last_ms(IGNORE_QUEUEING_AFTER_SCALE_UP_MS);
                last.is_some_and(|last| {
                    last.iter().all(|s| s.active_node_count >= self.latest_sample.active_node_count)
                })
            };
            if speed > NODE_SATURATION_THRESHOLD * f64::from(s.active_node_count) {
                let reason = AutoscaleReason::Busy { active: s.active_node_count, speed, nodes };
                need = need.raised_to(nodes, reason);
            } else if finite_or_zero(s.queue_to_service_time_ratio)
                > QUEUE_TO_SERVICE_TIME_RATIO_MAX
                && settled()
            {
                let reason = AutoscaleReason::Waits { active: s.active_node_count, nodes };
                need = need.raised_to(nodes, reason);
            }
        }
        (need.node_count > self.desired_node_count).then_some(need)
    }

    /// Makes the recommendation when neither load nor dirty data needs more nodes. Adds one node if
    /// the read cache is too small. Otherwise keeps the node count, or scales down.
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
            s.ghost_hit_bytes_per_s as f64 > SCALE_UP_CACHE_HIT_GAIN_MIN * node_bytes_per_s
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

    /// Recommends fewer nodes, if the smaller cluster could have handled the load at every moment
    /// of a recent period. That period, the *scale-down window*, is longer if nodes start slowly.
    fn recommend_scale_down(
        &self,
        node_bytes: f64,
        node_bytes_per_s: f64,
    ) -> NodeCountRecommendation {
        let (s, current) = (self.latest_sample, self.desired_node_count);
        if s.is_kept_size_unknown {
            return self.keep_current_node_count(AutoscaleReason::Unknown);
        }
        if matches!(self.lower_bound.reason, AutoscaleReason::Kept { nodes, .. } if nodes == current)
        {
            return self.lower_bound;
        }
        // A cluster with only `replica_count` nodes can shrink only to zero, because each replica
        // needs a node. That step loses the whole cache, so it has its own long delay.
        let are_last = current <= self.replica_count;
        if are_last && current > 0 && self.policy.keeps_last_node {
            return self.keep_current_node_count(AutoscaleReason::Last { nodes: current });
        }
        let window_ms = match are_last {
            true => SCALE_TO_ZERO_DELAY_MS,
            false => (SCALE_DOWN_DELAY_STARTUP_MULTIPLIER * self.node_startup_duration_ms)
                .clamp(SCALE_DOWN_DELAY_MIN_MS, SCALE_DOWN_DELAY_MAX_MS),
        };
        let Some(past) = self.samples_in_last_ms(window_ms) else {
            return self.keep_current_node_count(AutoscaleReason::Watching { window_ms });
        };
        // Use the peak values of the last `window_ms`, not the latest values. A client that stops
        // reading for a moment still needs its data in the cache.
        let (mut summed_utilization, mut wait, mut hits, mut ghost) = (0.0_f64, 0.0_f64, 0, 0);
        for s in past {
            if !s.summed_node_utilization.is_finite() || !s.queue_to_service_time_ratio.is_finite()
            {
                return self.keep_current_node_count(AutoscaleReason::Unknown);
            }
            summed_utilization = summed_utilization.max(s.summed_node_utilization);
            wait = wait.max(s.queue_to_service_time_ratio);
            hits = hits.max(s.cache_hit_bytes_per_s);
            ghost = ghost.max(s.ghost_hit_bytes_per_s);
        }
        if wait > QUEUE_TO_SERVICE_TIME_RATIO_MAX {
            return self.keep_current_node_count(AutoscaleReason::Waited { window_ms });
        }
        let enough = ceil_to_whole_nodes(
            summed_utilization / SCALE_DOWN_UTILIZATION + self.node_demand_from_job_hints,
        )
        .max(ceil_to_whole_nodes(s.unevictable_bytes as f64 / node_bytes / SCALE_DOWN_UTILIZATION))
        .max(self.lower_bound.node_count)
        .max(if are_last { 0 } else { self.replica_count });
        if enough >= current || are_last && enough > 0 {
            return self.keep_current_node_count(AutoscaleReason::RightSize { nodes: current });
        }
        let enough =
            if self.is_load_bursty() { enough.max(self.replica_count + 1) } else { enough };
        if enough >= current {
            return self.keep_current_node_count(AutoscaleReason::Bursts { nodes: current });
        }
        // `lost(m)` estimates the reads, in bytes/s, that the cache would miss if only `m` nodes
        // remained. It has two parts:
        // - recent cache hits on data that would no longer fit
        // - recent misses that one more node would have avoided (`ghost`), which show that the
        //   cache is too small already
        let lost = |m: u32| {
            let space = f64::from(m) * node_bytes - s.unevictable_bytes as f64;
            hits as f64 * (1.0 - space / s.clean_cached_bytes.max(1) as f64).max(0.0) + ghost as f64
        };
        let candidates = |from: u32| from..if are_last { 1 } else { current };
        let Some(enough) = candidates(enough)
            .find(|m| lost(*m) <= SCALE_DOWN_CACHE_HIT_LOSS_MAX * node_bytes_per_s)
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

#[cfg(test)]
mod tests;
