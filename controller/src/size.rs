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
const UNEVICTABLE_SHARE_MAX: f64 = 0.80;
/// Nodes are saturated above this utilization. It isn't 1, because the measured load of a saturated
/// node is off by some percent. Between 0.85 and 0.99 the results hardly differ.
const SATURATED_UTILIZATION: f64 = 0.93;
/// Nodes are also saturated if the queueing time of requests is above this share of their service
/// time. This detects saturated nodes whose throughput is overestimated. Between 0.2 and 1.5 the
/// costs differ by a sixth at most.
const SATURATED_WAIT_RATIO: f64 = 0.5;
/// If the nodes are saturated, their number is multiplied by this factor, because the controller
/// can't see how much more the clients want. It is `4 * SCALE_UP_UTILIZATION`, so that a fourfold
/// load needs only one round of starts. In simulations with nodes that start in 60 s, a factor of 2
/// took 96 s instead of 58 s to catch up.
const SATURATED_GROWTH_FACTOR: f64 = 3.2;
/// [`Sample::wait`] is ignored until new nodes have served for this long. It is a mean over 3 s,
/// and arrives a second late, so before that it describes the time without the new nodes. Without
/// this delay the number of nodes was multiplied repeatedly: 1, 4, 13 and 42 nodes for a load of
/// 2.8.
const QUEUE_TIME_SETTLE_MS: u64 = 5_000;
/// How long to wait for a starting node, in multiples of the usual start time. The slowest start
/// takes 1.2 times as long as usual. With a value of 1, saturation would add more nodes before the
/// slowest have arrived.
const ARRIVAL_TIMEOUT_IN_START_TIMES: u64 = 3;

/// For how long fewer nodes must have been enough before the cluster scales down, in multiples of a
/// node's start time. Keeping an idle node should cost about as much as starting it again. With a
/// fixed 300 s, a simulated sequence of three jobs cost 8.2 instead of 2.8 times the optimum.
const SCALE_DOWN_WINDOW_IN_START_TIMES: u64 = 10;
/// Minimum time for which fewer nodes must have been enough before the cluster scales down. With 60
/// s, a simulated sequence of three jobs cost 4.6 times the optimum.
const SCALE_DOWN_WINDOW_MIN_MS: u64 = 20_000;
/// Maximum time for which fewer nodes must have been enough before the cluster scales down. In
/// simulations with 60 s starts and wrong job hints, 100 s left too few nodes for 8 % instead of 4
/// % of the time, and 600 s cost a fifth more.
const SCALE_DOWN_WINDOW_MAX_MS: u64 = 300_000;
/// For how long the last data node must have been unneeded before it is stopped. The time is long,
/// because the whole cache is lost with that node. With 20 s, many small jobs on nodes that start
/// in 60 s had too few nodes for 17 % instead of 3 % of the simulated time.
const LAST_NODE_WINDOW_MS: u64 = 300_000;
/// Prevents flapping between one node and two. If the second node was removed, and was needed again
/// within this time, it stays until it has been unneeded for this long. Otherwise a light load in
/// bursts would start and stop it every minute.
///
/// The rule doesn't apply after bursts that needed more than two nodes. If it did, many small jobs
/// would cost 2.6 instead of 2.2 times as much as with the oracle.
const BURST_WINDOW_MS: u64 = 300_000;

/// For how long after a job began its announced throughput and capacity count, in multiples of a
/// node's start time. By then the new nodes have arrived, and the job's real load shows.
const HINT_LIFETIME_IN_START_TIMES: f64 = 1.5;
/// The throughput and capacity that jobs announce are used only if a node takes longer than this to
/// start. With starts of 2 s these hints gain nothing, and wrong hints are expensive.
const START_MS_MIN_FOR_HINTS: u64 = 10_000;

/// A node is added for the cache if the reads that it would turn from misses into hits (*ghost
/// hits*) exceed this share of a node's throughput. In simulations of a growing working set, this
/// and [`LOST_HIT_SHARE_MAX`] raised the hits among repeated reads from 61 % to 88 %, for 2.2 times
/// the nodes.
const EXTRA_HIT_SHARE_MIN: f64 = 0.10;
/// A node is added for the cache only after it would have gained enough hits for this long, so that
/// a short job doesn't start nodes for its files. Between 10 s and 300 s the simulated results
/// hardly differ.
const EXTRA_HIT_WINDOW_MS: u64 = 60_000;
/// A node is added for the cache only if more than this share of the nodes' space is used. An
/// emptier cache is still warming up. Without this limit, a simulated growing working set got 17
/// times as many nodes.
const CACHE_FULL_SHARE: f64 = 0.90;
/// Scaling down may lose at most this many cache hits, as a share of a node's throughput. It is
/// half of [`EXTRA_HIT_SHARE_MIN`], so that a node that was added for the cache isn't removed at
/// once.
const LOST_HIT_SHARE_MAX: f64 = 0.05;
/// Scale down only if S3 can take the dirty data of the leaving nodes within this many seconds.
/// Until then these nodes cost as much as before, and their groups are moving.
const SCALE_DOWN_FLUSH_MAX_S: f64 = 60.0;

/// After this long without a sample the load counts as unknown: the gap could hide a peak.
const SAMPLE_GAP_MAX_MS: u64 = 5_000;
/// Lower bound of a node's start time. Samples come once a second, and can't show shorter times.
const NODE_START_MIN_MS: u64 = 1_000;
/// Upper bound of a node's start time. It bounds the length of the [`History`].
const NODE_START_MAX_MS: u64 = 600_000;
/// Maximum age of the load samples in a [`History`]. It is [`ARRIVAL_TIMEOUT_IN_START_TIMES`] times
/// the longest start time of a node, and so longer than any scale-down window.
const SAMPLE_AGE_MAX_MS: u64 = 1_800_000;
/// Number of expired load samples at which a [`History`] drops them, all at once.
const EXPIRED_SAMPLES_MAX: usize = 100;

/// The load to report when no node serves and a client needs one (`wake_wanted`). Any load above
/// zero starts one node.
pub const WAKE_LOAD: f64 = 0.001;

/// The cluster's load and data in one second. All sums are over all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sample {
    /// The time of the sample, by a monotonic clock.
    pub at_ms: u64,
    /// Load, in nodes: three nodes at 50 % are 1.5. A node's load is the highest utilization among
    /// bytes/s, requests/s, processor and device; a mean over 3 s.
    pub speed: f64,
    /// The time that requests queue for a node's processor or device, divided by their service
    /// time; 0 without requests. Waiting for S3, or for a moving group, doesn't count, because more
    /// nodes wouldn't shorten it.
    pub queue_time_ratio: f64,
    /// Bytes that can't be evicted: dirty data, pinned data, and the ephemeral data of jobs. At
    /// least `pressure_permille` of the capacity.
    pub unevictable_bytes: u64,
    /// Bytes of dirty data, which S3 doesn't have yet.
    pub dirty_bytes: u64,
    /// Bytes of clean data in the nodes' caches.
    pub clean_bytes: u64,
    /// Throughput of the reads that were answered from the cache.
    pub hit_bytes_per_s: u64,
    /// Throughput of the reads that went to S3, but would have been cache hits with one more node.
    pub ghost_bytes_per_s: u64,
    /// The rate at which S3 takes dirty data; while nothing is flushed, that of the last flush. 0:
    /// S3 is unreachable.
    pub s3_bytes_per_s: u64,
    /// The desired number of nodes at that time.
    pub desired: u32,
    /// Number of active data nodes.
    pub active: u32,
    /// Number of data nodes that are draining or leaving.
    pub leaving: u32,
}

/// A running job, with the load that it has announced (its *hints*) and its real load. A hint that
/// it didn't give is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Job {
    /// Time since the job began.
    pub age_ms: u64,
    /// The throughput that the job announced.
    pub hint_bytes_per_s: u64,
    /// The space that the job announced.
    pub hint_bytes: u64,
    /// The job's current throughput.
    pub bytes_per_s: u64,
    /// The space that the job uses now.
    pub bytes: u64,
}

/// The capacity of a node, and the operator's limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Bytes of data that one node can hold. 0: unknown.
    pub node_bytes: u64,
    /// Throughput of one node. 0: unknown.
    pub node_bytes_per_s: u64,
    /// Time from requesting a node until it serves, as last measured.
    pub start_ms: u64,
    /// Number of copies of dirty data. The cluster has at least this many nodes, or none at all. 0
    /// counts as 1.
    pub copies: u32,
    /// The minimum number of nodes. A lower `max` overrides it.
    pub min: u32,
    /// The maximum number of nodes. If dirty data needs more, writers wait for S3.
    pub max: u32,
    /// The setting or resource that determines `max`.
    pub limit: Limit,
}

/// The source of the maximum number of nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Limit {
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

impl Limit {
    /// A clause that says why there are at most `max` nodes.
    pub fn clause(self, max: u32) -> String {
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
pub struct Recommendation {
    /// The recommended number of nodes.
    pub nodes: u32,
    /// The reason, for `ebb status`.
    pub reason: Reason,
}

impl Recommendation {
    /// This recommendation, or `other` if that has more nodes.
    fn max_by_nodes(self, other: Self) -> Self {
        if other.nodes > self.nodes { other } else { self }
    }
}

/// Decides how many nodes there should be. `samples` are those of a [`History`]: oldest first,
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
pub fn recommend(samples: &[Sample], jobs: &[Job], policy: &Policy, now_ms: u64) -> Recommendation {
    let copies = policy.copies.max(1);
    let for_job =
        Recommendation { nodes: if jobs.is_empty() { 0 } else { copies }, reason: Reason::Job };
    let Some(s) = samples.last() else {
        let nodes = policy.min.max(for_job.nodes).min(policy.max);
        return Recommendation { nodes, reason: Reason::NoSamples };
    };
    let data = match policy.node_bytes {
        0 => u32::from(s.unevictable_bytes > 0),
        node_bytes => ceil(s.unevictable_bytes as f64 / node_bytes as f64 / UNEVICTABLE_SHARE_MAX),
    };
    let lower_bound =
        Recommendation { nodes: policy.min, reason: Reason::Minimum { nodes: policy.min } }
            .max_by_nodes(for_job)
            .max_by_nodes(Recommendation {
                nodes: data,
                reason: Reason::Data { bytes: s.dirty_bytes, nodes: data },
            });
    let start_ms = policy.start_ms.clamp(NODE_START_MIN_MS, NODE_START_MAX_MS);
    let current = s.desired.min(policy.max);
    let hinted_nodes = hinted_nodes(jobs, policy, start_ms);
    let inputs = SizingInputs {
        samples,
        latest: s,
        policy,
        now_ms,
        start_ms,
        current,
        copies,
        lower_bound,
        hinted_nodes,
    };
    let mut desired = inputs.scale_up().unwrap_or_else(|| inputs.recommend_without_overload());
    if (1..copies).contains(&desired.nodes) {
        desired = Recommendation { nodes: copies, reason: Reason::Copies { copies } };
    }
    let (wanted, Policy { max, limit, .. }) = (desired.nodes.max(s.desired), *policy);
    if wanted > max && desired.nodes >= max {
        desired = Recommendation { nodes: max, reason: Reason::Limit { wanted, max, limit } };
    }
    desired
}

/// Returns the throughput or space that new jobs have announced but don't use yet, expressed as a
/// number of nodes.
fn hinted_nodes(jobs: &[Job], policy: &Policy, start_ms: u64) -> f64 {
    if start_ms <= START_MS_MIN_FOR_HINTS {
        return 0.0;
    }
    let age_max = HINT_LIFETIME_IN_START_TIMES * start_ms as f64;
    let (mut speed, mut space) = (0.0, 0.0);
    for job in jobs.iter().filter(|j| j.age_ms as f64 <= age_max) {
        speed += job.hint_bytes_per_s.saturating_sub(job.bytes_per_s) as f64;
        space += job.hint_bytes.saturating_sub(job.bytes) as f64;
    }
    let nodes = |sum: f64, of_one: u64| if of_one == 0 { 0.0 } else { sum / of_one as f64 };
    nodes(speed, policy.node_bytes_per_s).max(nodes(space, policy.node_bytes))
}

/// Rounds up to whole nodes. Negative numbers and NaN give 0.
fn ceil(nodes: f64) -> u32 {
    nodes.ceil() as u32
}

/// Replaces an infinite value or NaN by 0.
fn finite(value: f64) -> f64 {
    if value.is_finite() { value } else { 0.0 }
}

/// The inputs of one decision about the number of data nodes.
struct SizingInputs<'a> {
    samples: &'a [Sample],
    /// The last sample.
    latest: &'a Sample,
    policy: &'a Policy,
    now_ms: u64,
    start_ms: u64,
    /// The currently desired number of nodes, but at most `Policy::max`.
    current: u32,
    /// Number of copies of dirty data, at least 1. See [`Policy::copies`].
    copies: u32,
    /// The lower bound of the recommendation: from the minimum, jobs and dirty data.
    lower_bound: Recommendation,
    /// The number of nodes for the load that new jobs have announced but not reached yet. See
    /// [`hinted_nodes`].
    hinted_nodes: f64,
}

impl SizingInputs<'_> {
    fn keep_current_count(&self, reason: Reason) -> Recommendation {
        Recommendation { nodes: self.current, reason }
    }

    /// The samples of the last `span_ms`; `None` if the history is shorter.
    fn last(&self, span_ms: u64) -> Option<&[Sample]> {
        let older = |s: &Sample| s.at_ms.saturating_add(span_ms) <= self.now_ms;
        match self.samples.partition_point(older) {
            0 => None,
            first => Some(&self.samples[first..]),
        }
    }

    /// Whether nodes are starting: fewer nodes serve than are desired, and the wait for them hasn't
    /// timed out. Either the desired number rose, or a lost node is being replaced.
    fn are_nodes_starting(&self) -> bool {
        let missing = |s: &&Sample| s.desired >= self.current && s.active < self.current;
        let since = self.samples.iter().rev().take_while(missing).last();
        since.is_some_and(|s| {
            self.now_ms.saturating_sub(s.at_ms) < ARRIVAL_TIMEOUT_IN_START_TIMES * self.start_ms
        })
    }

    /// Whether the load comes in bursts (see [`BURST_WINDOW_MS`]): the second node was added again
    /// soon after its removal, and was needed recently. With several copies, this is about the
    /// first node beyond their number.
    fn is_bursty(&self) -> bool {
        let is_few = |s: &Sample| s.desired <= self.copies;
        let mut back = self.samples.iter().rev();
        let (Some(added), Some(removed)) = (back.find(|s| is_few(s)), back.find(|s| !is_few(s)))
        else {
            return false;
        };
        let (nodes, space) =
            (f64::from(self.copies) * SCALE_DOWN_UTILIZATION, self.policy.node_bytes as f64);
        let is_needed =
            |s: &Sample| is_few(s) || s.speed > nodes || s.unevictable_bytes as f64 > nodes * space;
        let lately = self.last(BURST_WINDOW_MS).unwrap_or(self.samples);
        self.current > self.copies
            && added.at_ms - removed.at_ms < BURST_WINDOW_MS
            && lately.iter().any(is_needed)
            && lately.iter().all(|s| s.desired <= self.copies + 1)
    }

    /// Recommends more nodes, if data or load needs them.
    fn scale_up(&self) -> Option<Recommendation> {
        let s = self.latest;
        if self.now_ms.saturating_sub(s.at_ms) > SAMPLE_GAP_MAX_MS {
            return (self.lower_bound.nodes > self.current).then_some(self.lower_bound);
        }
        let speed = finite(s.speed);
        let nodes = ceil(speed / SCALE_UP_UTILIZATION + self.hinted_nodes);
        let load = match self.hinted_nodes > 0.0 {
            true => Reason::Hints { nodes },
            false if s.active == 0 => Reason::Wake,
            false => Reason::Load { speed, nodes },
        };
        let mut need = self.lower_bound.max_by_nodes(Recommendation { nodes, reason: load });
        // While nodes are starting, saturation is no reason to add more: the new nodes will take
        // their share of the load.
        if s.active > 0 && !self.are_nodes_starting() {
            let nodes = ceil(SATURATED_GROWTH_FACTOR * f64::from(s.active));
            let settled = || {
                let last = self.last(QUEUE_TIME_SETTLE_MS);
                last.is_some_and(|last| last.iter().all(|s| s.active >= self.latest.active))
            };
            if speed > SATURATED_UTILIZATION * f64::from(s.active) {
                let reason = Reason::Busy { active: s.active, speed, nodes };
                need = need.max_by_nodes(Recommendation { nodes, reason });
            } else if finite(s.queue_time_ratio) > SATURATED_WAIT_RATIO && settled() {
                let reason = Reason::Waits { active: s.active, nodes };
                need = need.max_by_nodes(Recommendation { nodes, reason });
            }
        }
        (need.nodes > self.current).then_some(need)
    }

    /// Recommends one more node for the cache, the same number, or fewer nodes.
    fn recommend_without_overload(&self) -> Recommendation {
        let (s, current) = (self.latest, self.current);
        let age_ms = self.now_ms.saturating_sub(s.at_ms);
        if age_ms > SAMPLE_GAP_MAX_MS {
            return self.keep_current_count(Reason::Stale { age_ms });
        }
        // Wait for the effect of starting or leaving nodes before changing the number again.
        if self.are_nodes_starting() {
            return self.keep_current_count(Reason::Starting { nodes: current - s.active });
        }
        if s.leaving > 0 {
            return self.keep_current_count(Reason::Leaving { nodes: s.leaving });
        }
        let (node_bytes, node_bytes_per_s) =
            (self.policy.node_bytes as f64, self.policy.node_bytes_per_s as f64);
        if node_bytes == 0.0 || node_bytes_per_s == 0.0 {
            return self.keep_current_count(Reason::Unknown);
        }
        let held = s.clean_bytes as f64 + s.unevictable_bytes as f64;
        let too_small =
            |s: &Sample| s.ghost_bytes_per_s as f64 > EXTRA_HIT_SHARE_MIN * node_bytes_per_s;
        if current > 0
            && held > CACHE_FULL_SHARE * f64::from(current) * node_bytes
            && self.last(EXTRA_HIT_WINDOW_MS).is_some_and(|last| last.iter().all(too_small))
        {
            let nodes = current.saturating_add(1);
            return Recommendation {
                nodes,
                reason: Reason::Cache { bytes_per_s: s.ghost_bytes_per_s },
            };
        }
        self.scale_down(node_bytes, node_bytes_per_s)
    }

    /// Recommends fewer nodes, if they would have been enough during the whole scale-down window.
    fn scale_down(&self, node_bytes: f64, node_bytes_per_s: f64) -> Recommendation {
        let (s, current) = (self.latest, self.current);
        // The last nodes (as many as there are copies of dirty data) can only leave together, and
        // must have been unneeded for longer.
        let are_last = current <= self.copies;
        let window_ms = match are_last {
            true => LAST_NODE_WINDOW_MS,
            false => (SCALE_DOWN_WINDOW_IN_START_TIMES * self.start_ms)
                .clamp(SCALE_DOWN_WINDOW_MIN_MS, SCALE_DOWN_WINDOW_MAX_MS),
        };
        let Some(past) = self.last(window_ms) else {
            return self.keep_current_count(Reason::Watching { window_ms });
        };
        // Use the peak values of the scale-down window: a reader that pauses for a moment still
        // needs its cache.
        let (mut speed, mut wait, mut hits, mut ghost) = (0.0_f64, 0.0_f64, 0, 0);
        for s in past {
            if !s.speed.is_finite() || !s.queue_time_ratio.is_finite() {
                return self.keep_current_count(Reason::Unknown);
            }
            speed = speed.max(s.speed);
            wait = wait.max(s.queue_time_ratio);
            hits = hits.max(s.hit_bytes_per_s);
            ghost = ghost.max(s.ghost_bytes_per_s);
        }
        if wait > SATURATED_WAIT_RATIO {
            return self.keep_current_count(Reason::Waited { window_ms });
        }
        let enough = ceil(speed / SCALE_DOWN_UTILIZATION + self.hinted_nodes)
            .max(ceil(s.unevictable_bytes as f64 / node_bytes / SCALE_DOWN_UTILIZATION))
            .max(self.lower_bound.nodes)
            .max(if are_last { 0 } else { self.copies });
        if enough >= current || are_last && enough > 0 {
            return self.keep_current_count(Reason::RightSize { nodes: current });
        }
        let enough = if self.is_bursty() { enough.max(self.copies + 1) } else { enough };
        if enough >= current {
            return self.keep_current_count(Reason::Bursts { nodes: current });
        }
        // Estimates the cache hits (bytes/s) that `m` nodes would miss: hits on data that would no
        // longer fit, plus the reads that already miss for lack of one more node.
        let lost = |m: u32| {
            let space = f64::from(m) * node_bytes - s.unevictable_bytes as f64;
            hits as f64 * (1.0 - space / s.clean_bytes.max(1) as f64).max(0.0) + ghost as f64
        };
        let candidates = |from: u32| from..if are_last { 1 } else { current };
        let Some(enough) =
            candidates(enough).find(|m| lost(*m) <= LOST_HIT_SHARE_MAX * node_bytes_per_s)
        else {
            let reason = Reason::Hits { bytes_per_s: lost(current - 1) as u64, nodes: current - 1 };
            return self.keep_current_count(reason);
        };
        let dirty = |m: u32| s.dirty_bytes as f64 * f64::from(current - m) / f64::from(current);
        let Some(enough) = candidates(enough)
            .find(|m| dirty(*m) <= SCALE_DOWN_FLUSH_MAX_S * s.s3_bytes_per_s as f64)
        else {
            return self.keep_current_count(Reason::Flush { dirty_bytes: s.dirty_bytes });
        };
        Recommendation { nodes: enough, reason: Reason::Fits { window_ms, nodes: enough } }
    }
}

/// The reason for a recommendation. `Display` formats it as a sentence.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Reason {
    /// No load sample has been taken yet.
    NoSamples,
    /// The last load sample is too old to decide on.
    Stale { age_ms: u64 },
    /// A measurement that scaling down needs is missing or invalid.
    Unknown,
    /// The configured minimum ([`Policy::min`]) requires this many nodes.
    Minimum { nodes: u32 },
    /// More nodes would be better, but the maximum ([`Policy::max`]) forbids them.
    Limit { wanted: u32, max: u32, limit: Limit },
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

impl fmt::Display for Reason {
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
            Self::Minimum { nodes } => write!(f, "the minimum is {}", Nodes(nodes)),
            Self::Limit { wanted, max, limit } => {
                write!(f, "{} would be better, but {}", Nodes(wanted), limit.clause(max))
            }
            Self::Job => write!(f, "a job runs"),
            Self::Copies { copies } => {
                write!(f, "{copies} copies of dirty data need {}", Nodes(copies))
            }
            Self::Data { bytes, nodes } => {
                write!(f, "{} that S3 doesn't have yet need {}", Bytes(bytes), Nodes(nodes))
            }
            Self::Wake => write!(f, "a client needs a node"),
            Self::Load { speed, nodes } => {
                let busy = percent(speed / f64::from(nodes.max(1)));
                write!(f, "the load needs {}, and keeps them {busy} % busy", Nodes(nodes))
            }
            Self::Hints { nodes } => {
                write!(f, "the load and the hints of new jobs need {}", Nodes(nodes))
            }
            Self::Busy { active, speed, nodes } => {
                let busy = percent(speed / f64::from(active.max(1)));
                let (are, active) = (is(active), Nodes(active));
                write!(f, "{active} {are} {busy} % busy, so {} are wanted", Nodes(nodes))
            }
            Self::Waits { active, nodes } => {
                write!(f, "requests wait for {}, so {} are wanted", Nodes(active), Nodes(nodes))
            }
            Self::Cache { bytes_per_s } => {
                let bytes = Bytes(bytes_per_s);
                write!(f, "one more node would answer {bytes}/s that S3 answers now")
            }
            Self::Bursts { nodes } => {
                write!(f, "the load comes in bursts, so {} stay", Nodes(nodes))
            }
            Self::Starting { nodes } => write!(f, "{} {} starting", Nodes(nodes), is(nodes)),
            Self::Leaving { nodes } => write!(f, "{} {} leaving", Nodes(nodes), is(nodes)),
            Self::Watching { window_ms } => {
                write!(f, "no node leaves until the load has been watched for {} s", s(window_ms))
            }
            Self::Waited { window_ms } => {
                write!(f, "requests had to wait in the last {} s: no node leaves", s(window_ms))
            }
            Self::Hits { bytes_per_s, nodes } => {
                let lost = Bytes(bytes_per_s);
                write!(f, "with {} the cache would miss {lost}/s more", Nodes(nodes))
            }
            Self::Flush { dirty_bytes } => {
                let dirty = Bytes(dirty_bytes);
                write!(f, "S3 is too slow for {dirty} of dirty data: no node leaves")
            }
            Self::RightSize { nodes: 0 } => write!(f, "no node is needed"),
            Self::RightSize { nodes } => {
                write!(f, "{} {} right for the load", Nodes(nodes), is(nodes))
            }
            Self::Fits { window_ms, nodes: 0 } => {
                write!(f, "no node was needed in the last {} s", s(window_ms))
            }
            Self::Fits { window_ms, nodes } => {
                write!(f, "the load of the last {} s fits on {}", s(window_ms), Nodes(nodes))
            }
        }
    }
}

/// Formats a number of nodes for a message, as in "1 node" or "3 nodes".
struct Nodes(u32);

impl fmt::Display for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} node{}", self.0, if self.0 == 1 { "" } else { "s" })
    }
}

/// Formats a number of bytes for a message, as in "1.5 GB".
struct Bytes(u64);

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [(1_000_000_000_000, "TB"), (1_000_000_000, "GB"), (1_000_000, "MB")];
        match units.iter().find(|(size, _)| self.0 >= *size) {
            Some((size, unit)) => write!(f, "{:.1} {unit}", self.0 as f64 / *size as f64),
            None => write!(f, "{} KB", self.0.div_ceil(1000)),
        }
    }
}

/// The recent load samples that [`recommend`] decides on: one a second, up to `SAMPLE_AGE_MAX_MS`
/// old.
#[derive(Clone, Debug, Default)]
pub struct History {
    samples: Vec<Sample>,
}

impl History {
    /// Adds the newest sample, and drops those that no decision needs.
    ///
    /// A second sample within the same second replaces the first and keeps its peaks. After a gap
    /// the history starts over, as after a restart of the controller: the cluster can grow at once,
    /// and shrink after a scale-down window.
    pub fn push(&mut self, mut sample: Sample) {
        if let Some(last) = self.samples.last().copied() {
            if sample.at_ms < last.at_ms || sample.at_ms - last.at_ms > SAMPLE_GAP_MAX_MS {
                self.samples.clear();
            } else if sample.at_ms / 1000 == last.at_ms / 1000 {
                sample.speed = sample.speed.max(last.speed);
                sample.queue_time_ratio = sample.queue_time_ratio.max(last.queue_time_ratio);
                self.samples.pop();
            }
        }
        let old = |s: &Sample| s.at_ms.saturating_add(SAMPLE_AGE_MAX_MS) < sample.at_ms;
        let old = self.samples.partition_point(old);
        // Drop expired samples in batches, because each `drain` moves all the others.
        if old >= EXPIRED_SAMPLES_MAX {
            self.samples.drain(..old);
        }
        self.samples.push(sample);
    }

    /// The samples, oldest first.
    pub fn samples(&self) -> &[Sample] {
        &self.samples
    }
}

#[cfg(test)]
#[path = "size_tests.rs"]
mod tests;
