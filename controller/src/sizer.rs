//! Feeds the autoscaler. Once a second, this module computes the cluster's load from the counters
//! in its status, and asks [`crate::size`] how many data nodes there should be.

use crate::size::{
    AutoscalePolicy, JobLoad, LoadHistory, LoadSample, NodeCountRecommendation, NodeLimitCause,
    PLACEHOLDER_LOAD_TO_START_A_NODE, recommend_node_count,
};
use ebb_dataplane_protocol::control::{CoreStats, JOB_SPACE_PRESSURE_PERMILLE_MAX};
use ebb_dataplane_protocol::{NodeId, NodeState, ProtocolChange};
use ebb_metaplane_protocol::admin::NodeStatus;
use ebb_metaplane_protocol::{ClusterStatus, JobTotals};
use std::collections::{HashMap, VecDeque};

/// Interval between two samples of the cluster's load.
const SAMPLE_INTERVAL_MS: u64 = 1_000;
/// The load in a sample is the average over this many milliseconds.
const LOAD_AVERAGE_WINDOW_MS: u64 = 3_000;
/// The assumed throughput of a node, until a busy node has shown a higher one.
const ASSUMED_NODE_BYTES_PER_S: u64 = 500 << 20;
/// A node's throughput and queueing time are meaningful only above this utilization.
const RELIABLE_STATS_UTILIZATION_MIN: f64 = 0.5;
/// The assumed throughput of S3, until a flush has been measured.
const ASSUMED_S3_BYTES_PER_S: u64 = 50 << 20;
/// S3 counts as unreachable for this long after an error.
const S3_ERROR_COOLDOWN_MS: u64 = 5_000;
/// How long a data node is assumed to take to start, in ms. Used until a real start has been
/// measured.
const ASSUMED_NODE_START_MS: u64 = 2_000;

/// A node's counters may have been read up to this long before or after its heartbeat's time.
const STATS_TIMESTAMP_ERROR_MS_MAX: u64 = 500;

/// Maximum number of recently begun jobs (workloads with a temporary directory) for which the
/// autoscaler remembers the declared throughput and space. The oldest are dropped first.
const TRACKED_JOBS_MAX: usize = 64;

/// Number of consecutive samples with the same active nodes, after which every node's stats are
/// trusted to reflect its current placement groups.
const SAMPLES_UNTIL_NODE_SET_STABLE: usize = 5;

/// The cumulative counters of all data nodes at one time. Rates are computed from the difference of
/// two readings.
#[derive(Clone, Debug)]
struct CoreStatsSnapshot {
    taken_at_ms: u64,
    /// Each core's counters, with the time of the heartbeat that reported them.
    timestamped_stats_by_core: HashMap<(NodeId, usize), (u64, CoreStats)>,
    flushed_bytes: u64,
}

/// What the autoscaler needs to know about the data nodes that the controller can start: their
/// size, how long they take to start, and how many there may be.
#[derive(Clone, Copy, Debug)]
pub struct NodeProvisioningLimits {
    /// Size of a data node's store, in bytes.
    pub node_capacity_bytes: u64,
    /// The maximum number of nodes if the operator has set none, and where that number comes from,
    /// such as the machine's processor count.
    pub default_max_nodes_and_cause: (u32, NodeLimitCause),
    /// The maximum number of nodes that fit on this machine, and whether its disk or its memory is
    /// the limit. This limit applies even if the operator's maximum is higher.
    pub hard_max_nodes_and_cause: (u32, NodeLimitCause),
    /// Time that a node takes to start, in ms. `None`: the autoscaler measures it.
    pub node_startup_duration_ms: Option<u64>,
    /// Whether each data node runs on a machine of its own. If nodes share a machine, more nodes
    /// bring no more devices or processors. So the autoscaler then ignores a saturated device, and
    /// waits caused by other programs on the processors.
    pub has_machine_per_node: bool,
}

/// The state of autoscaling. A newly started controller has no load history. It may add nodes at
/// once, but removes nodes only after it has seen a low load for long enough.
#[derive(Debug)]
pub struct Autoscaler {
    load_history: LoadHistory,
    /// The readings of the nodes' counters from the last [`LOAD_AVERAGE_WINDOW_MS`], plus the
    /// newest reading before that.
    stats_snapshots: VecDeque<CoreStatsSnapshot>,
    node_peak_bytes_per_s: u64,
    /// The current throughput of all clients' reads and writes together, in bytes/s.
    client_io_bytes_per_s: u64,
    s3_flush_capacity_bytes_per_s: u64,
    node_startup_duration_ms: u64,
    job_load_tracker: JobLoadTracker,
    /// The scale-up in progress: when it began, in ms, and the number of nodes to reach. When that
    /// number is reached, the elapsed time gives `node_startup_duration_ms`.
    scale_up_start_ms_and_target: Option<(u64, u32)>,
}

impl Default for Autoscaler {
    fn default() -> Self {
        Self {
            load_history: LoadHistory::default(),
            stats_snapshots: VecDeque::new(),
            node_peak_bytes_per_s: ASSUMED_NODE_BYTES_PER_S,
            client_io_bytes_per_s: 0,
            s3_flush_capacity_bytes_per_s: ASSUMED_S3_BYTES_PER_S,
            node_startup_duration_ms: ASSUMED_NODE_START_MS,
            job_load_tracker: JobLoadTracker::default(),
            scale_up_start_ms_and_target: None,
        }
    }
}

impl Autoscaler {
    /// Recommends a number of data nodes, at most once a second. `now_ms` comes from a monotonic
    /// clock. Returns `None`:
    ///
    /// - if autoscaling is off
    /// - if less than a second has passed since the last sample
    /// - while the cluster is scaling to zero and nothing needs a node
    pub fn recommend_node_count(
        &mut self,
        status: &ClusterStatus,
        provisioning_limits: NodeProvisioningLimits,
        now_ms: u64,
    ) -> Option<NodeCountRecommendation> {
        let Some((sizing, _)) = &status.sizing else {
            *self = Self::default();
            return None;
        };
        let last = self.stats_snapshots.back().map(|r| r.taken_at_ms);
        if last.is_some_and(|at| now_ms < at + SAMPLE_INTERVAL_MS) {
            return None;
        }
        let sample =
            self.take_load_sample(status, provisioning_limits.has_machine_per_node, now_ms);
        let replica_count = nodes_needed_for_replicas(status);
        let asked = match sizing.max {
            0 => (
                provisioning_limits
                    .default_max_nodes_and_cause
                    .0
                    .max(sizing.min)
                    .max(replica_count),
                provisioning_limits.default_max_nodes_and_cause.1,
            ),
            max => (max, NodeLimitCause::Max),
        };
        let (nodes_max, node_limit_cause) =
            if provisioning_limits.hard_max_nodes_and_cause.0 < asked.0 {
                provisioning_limits.hard_max_nodes_and_cause
            } else {
                asked
            };
        let policy = AutoscalePolicy {
            node_capacity_bytes: mean_node_capacity_bytes(status)
                .unwrap_or(provisioning_limits.node_capacity_bytes),
            node_peak_bytes_per_s: self.node_peak_bytes_per_s,
            node_startup_duration_ms: provisioning_limits
                .node_startup_duration_ms
                .unwrap_or(self.node_startup_duration_ms),
            replica_count,
            nodes_min: sizing.min,
            // Stopping the last node of a shared machine loses the cache, and saves nothing.
            keeps_last_node: !provisioning_limits.has_machine_per_node
                && !sizing.is_zero_requested
                && status.upgrade.cluster_version.has(ProtocolChange::LastLocalNodeStays),
            nodes_max,
            node_limit_cause,
        };
        self.load_history.push(sample);
        let jobs = self.job_load_tracker.estimate_job_loads(
            &status.jobs,
            self.client_io_bytes_per_s,
            sample.unevictable_bytes,
            now_ms,
        );
        // The cluster is scaling to zero, for example after `ebb scale 0`. Don't let the departing
        // nodes' remaining load or dirty data cause a scale-up. Only a waiting client, a running
        // job or a configured minimum does.
        let is_needed = status.wake_wanted || !jobs.is_empty() || sizing.min > 0;
        if sample.desired_node_count == 0
            && sample.active_node_count + sample.leaving_node_count > 0
            && !is_needed
        {
            return None;
        }
        let desired = recommend_node_count(self.load_history.samples(), &jobs, &policy, now_ms);
        if desired.node_count > status.desired_nodes && !sizing.dry_run {
            self.scale_up_start_ms_and_target = Some((now_ms, desired.node_count));
        }
        Some(desired)
    }

    fn take_load_sample(
        &mut self,
        status: &ClusterStatus,
        own_machines: bool,
        now_ms: u64,
    ) -> LoadSample {
        let running = || status.map.nodes.iter().filter(|n| !status.is_node_stopped(n.id));
        let count = |state| running().filter(|n| n.state == state).count() as u32;
        let active = count(NodeState::Active);
        self.scale_up_start_ms_and_target.take_if(|(_, nodes)| status.desired_nodes < *nodes);
        if let Some((at, nodes)) = self.scale_up_start_ms_and_target
            && active >= nodes
        {
            self.node_startup_duration_ms = now_ms.saturating_sub(at);
            self.scale_up_start_ms_and_target = None;
        }
        let flushed = status.counters.iter().find(|(name, _)| name == "flushed_bytes");
        let cores = || status.nodes.iter().flat_map(|n| n.cores.iter().map(move |c| (n, c)));
        let ids = || status.nodes.iter().flat_map(|n| (0..n.cores.len()).map(|i| (n.node, i)));
        let beat_ms = |n: &NodeStatus| now_ms.saturating_sub(n.heartbeat_age_ms.unwrap_or(0));
        let reading = CoreStatsSnapshot {
            taken_at_ms: now_ms,
            timestamped_stats_by_core: ids()
                .zip(cores().map(|(node, core)| (beat_ms(node), *core)))
                .collect(),
            flushed_bytes: flushed.map_or(0, |(_, bytes)| *bytes),
        };
        while self
            .stats_snapshots
            .get(1)
            .is_some_and(|r| r.taken_at_ms + LOAD_AVERAGE_WINDOW_MS <= now_ms)
        {
            self.stats_snapshots.pop_front();
        }
        let past = self.stats_snapshots.front().unwrap_or(&reading);
        let ms = now_ms.saturating_sub(past.taken_at_ms).max(1);
        let per_s = |n: u64| n.saturating_mul(1000) / ms;

        let (mut utilization, mut wait, mut busy, mut bytes) = (0.0, 0.0, 0.0, 0);
        let (mut hit_bytes, mut ghost_bytes) = (0, 0);
        for (id, (node, now)) in ids().zip(cores()) {
            // Skip a core that has no earlier reading, or that has restarted and counts from 0.
            let then = past
                .timestamped_stats_by_core
                .get(&id)
                .filter(|(_, then)| then.busy_ms <= now.busy_ms);
            let Some((then_ms, then)) = then else { continue };
            let delta = |f: fn(&CoreStats) -> u64| f(now).saturating_sub(f(then));
            if delta(|c| c.reads + c.writes) == 0 {
                // The core has served no client request. Skip it, because background work doesn't
                // count as load.
                continue;
            }
            let (busy_ms, ms) = (delta(|c| c.busy_ms), beat_ms(node).saturating_sub(*then_ms));
            if busy_ms > ms + STATS_TIMESTAMP_ERROR_MS_MAX {
                // Skip a core that reports more busy time than has elapsed here. That happens if
                // the controller's host was suspended, so that the controller's clock stood still.
                continue;
            }
            let (busy_ms, part) = (busy_ms as f64, 1.0 / node.cores.len() as f64);
            let device_ms = if own_machines { delta(|c| c.device_ms) as f64 } else { 0.0 };
            utilization += part * (busy_ms.max(device_ms) / ms.max(1) as f64).min(1.0);
            busy += part * busy_ms;
            // Compute the ratio of the requests' queueing time to their service time. On a busy
            // host, a few delayed requests could make a nearly idle core look saturated. To prevent
            // that, the ratio's denominator is at least `serving_ms`, which is half of the elapsed
            // time.
            let serving_ms = RELIABLE_STATS_UTILIZATION_MIN * ms.max(1) as f64;
            if own_machines || busy_ms >= serving_ms {
                // Cap each core's ratio of queueing time to service time at 1, so that one
                // saturated core doesn't dominate the mean.
                wait += part * (delta(|c| c.wait_ms) as f64 / busy_ms.max(serving_ms)).min(1.0);
            }
            bytes += delta(|c| c.read_bytes + c.write_bytes);
            ghost_bytes += delta(|c| c.ghost_bytes);
            let (hits, misses) = (delta(|c| c.hits), delta(|c| c.misses));
            hit_bytes += delta(|c| c.read_bytes) * hits / (hits + misses).max(1);
        }
        self.client_io_bytes_per_s = per_s(bytes);
        if utilization > RELIABLE_STATS_UTILIZATION_MIN && busy > 0.0 {
            let seen = (bytes as f64 * 1000.0 / busy) as u64;
            self.node_peak_bytes_per_s = self.node_peak_bytes_per_s.max(seen);
        }
        let flushed_bytes_per_s = per_s(reading.flushed_bytes.saturating_sub(past.flushed_bytes));
        if flushed_bytes_per_s > 0 {
            // Update the estimate of how fast S3 accepts flushes. The estimate falls by at most
            // half per sample, because a low rate may only mean that there was little to flush.
            self.s3_flush_capacity_bytes_per_s =
                flushed_bytes_per_s.max(self.s3_flush_capacity_bytes_per_s / 2);
        }
        let errors = status.nodes.iter().map(|n| &n.s3_error).chain([&status.s3_error]);
        let is_s3_unreachable = errors.flatten().any(|(_, age_ms)| *age_ms < S3_ERROR_COOLDOWN_MS);

        let sum = |of: fn(&CoreStats) -> u64| cores().map(|(_, core)| of(core)).sum();
        let dirty: u64 = sum(|c| c.dirty_bytes);
        // Estimate how much space the unevictable data needs. Files aren't spread evenly, and a
        // write to a full core waits, or fails without S3. So count every core as being as full as
        // the fullest core.
        //
        // Do that only if the set of nodes is stable and no placement group is migrating. After a
        // scale-up, the full core stays full until its groups have moved, and would otherwise
        // trigger one scale-up after another.
        let past_samples = self.load_history.samples();
        let is_same = |s: &LoadSample| s.active_node_count == active && s.leaving_node_count == 0;
        let is_settled = past_samples.len() >= SAMPLES_UNTIL_NODE_SET_STABLE
            && past_samples.iter().rev().take(SAMPLES_UNTIL_NODE_SET_STABLE).all(is_same)
            && status.moves.is_empty()
            && status.misplaced_pgs == 0;
        let pressure_bytes = if is_settled {
            let fullest = cores().map(|(_, core)| core.pressure_permille).max().unwrap_or(0);
            // When a core is nearly full, it delays writes to the temporary files of jobs (`ebb job
            // run`). The counters then can't show how much more space these jobs want. So add one
            // node's capacity to the estimate of the needed space.
            let jobs_wait = status.jobs.jobs > 0 && fullest >= JOB_SPACE_PRESSURE_PERMILLE_MAX;
            let unseen = mean_node_capacity_bytes(status).filter(|_| jobs_wait).unwrap_or(0);
            sum(|c| c.capacity_bytes) / 1000 * u64::from(fullest) + unseen
        } else {
            let before = past_samples.last().map_or(0, |last| last.unevictable_bytes);
            sum(|c| c.capacity_bytes / 1000 * u64::from(c.pressure_permille)).max(before)
        };
        let sample = LoadSample {
            sampled_at_ms: now_ms,
            summed_node_utilization: if active == 0 && status.wake_wanted {
                PLACEHOLDER_LOAD_TO_START_A_NODE
            } else {
                utilization
            },
            queue_to_service_time_ratio: wait / f64::from(active.max(1)),
            unevictable_bytes: if dirty == 0 { 0 } else { dirty.max(pressure_bytes) },
            dirty_bytes: dirty,
            clean_cached_bytes: sum(|c| c.clean_bytes),
            kept_bytes: status
                .kept
                .iter()
                .map(|k| k.progress.total_bytes)
                .fold(0, u64::saturating_add),
            is_kept_size_unknown: status
                .kept
                .iter()
                .any(|k| !k.progress.is_listed && !k.progress.is_done),
            cache_hit_bytes_per_s: per_s(hit_bytes),
            ghost_hit_bytes_per_s: per_s(ghost_bytes),
            s3_flush_capacity_bytes_per_s: if is_s3_unreachable {
                0
            } else {
                self.s3_flush_capacity_bytes_per_s
            },
            desired_node_count: status.desired_nodes,
            active_node_count: active,
            leaving_node_count: count(NodeState::Draining) + count(NodeState::Leaving),
        };
        self.stats_snapshots.push_back(reading);
        sample
    }
}

/// Returns the mean data capacity in bytes (the device without journal and index) of the data nodes
/// that have reported their stats.
fn mean_node_capacity_bytes(status: &ClusterStatus) -> Option<u64> {
    let each = status.nodes.iter().map(|n| n.cores.iter().map(|c| c.capacity_bytes).sum::<u64>());
    let each: Vec<u64> = each.filter(|bytes| *bytes > 0).collect();
    each.iter().sum::<u64>().checked_div(each.len() as u64)
}

/// Returns the number of data nodes that the cluster needs for all replicas of its data, at one
/// node per replica. The result is the largest of: the cluster's default replica count, the replica
/// count of any placement group in use, and `min_in_sync`. A group has its own count if a directory
/// asks for more replicas.
fn nodes_needed_for_replicas(status: &ClusterStatus) -> u32 {
    let of_groups = status
        .map
        .pgs_in_use()
        .map(|(pg, _)| status.map.replica_count_or_default(pg, status.replicas));
    of_groups.chain([status.replicas, status.min_in_sync]).max().unwrap_or(1).into()
}

/// Estimates the load of each new job (a workload with a temporary directory). A job declares its
/// expected throughput and space, but the cluster's status has only the sums over all jobs. So each
/// rise of a sum is taken as one new job's declaration.
#[derive(Debug, Default)]
struct JobLoadTracker {
    previous_totals: Option<JobTotals>,
    /// The recently begun jobs, each with its start time in ms. In these [`JobLoad`]s, the measured
    /// throughput and used space are not the job's own. They are the whole cluster's values when
    /// the job began, and any later growth is attributed to the job.
    recent_jobs_with_start_ms: VecDeque<(JobLoad, u64)>,
}

impl JobLoadTracker {
    /// Returns the announced and the estimated real load of each recently begun job (a workload
    /// with a temporary directory). If any job is running, appends a placeholder entry with no
    /// load. So the result is non-empty even if only older jobs run.
    ///
    /// `job_totals` has the number of jobs, and the sums of their announced throughput and space.
    /// `used_bytes_per_s` is the cluster's current throughput, and `used_bytes` its unevictable
    /// data.
    fn estimate_job_loads(
        &mut self,
        job_totals: &JobTotals,
        used_bytes_per_s: u64,
        used_bytes: u64,
        now_ms: u64,
    ) -> Vec<JobLoad> {
        let known = self.previous_totals.replace(*job_totals).unwrap_or(*job_totals);
        let hinted_bytes_per_s = job_totals.peak_bytes_per_s.saturating_sub(known.peak_bytes_per_s);
        let hinted_capacity_bytes = job_totals.capacity_bytes.saturating_sub(known.capacity_bytes);
        if hinted_bytes_per_s + hinted_capacity_bytes > 0 {
            let (measured_bytes_per_s, bytes) = (used_bytes_per_s, used_bytes);
            let job = JobLoad {
                running_time_ms: 0,
                hinted_bytes_per_s,
                hinted_capacity_bytes,
                measured_bytes_per_s,
                used_bytes: bytes,
            };
            self.recent_jobs_with_start_ms.push_back((job, now_ms));
        }
        let sum = |of: fn(&JobLoad) -> u64| {
            self.recent_jobs_with_start_ms.iter().map(|(job, _)| of(job)).sum::<u64>()
        };
        let (speeds, spaces) = (sum(|j| j.hinted_bytes_per_s), sum(|j| j.hinted_capacity_bytes));
        // The cluster reports only the total throughput and space that all running jobs have
        // announced. If the tracked jobs add up to more than that, some job has ended. The totals
        // don't show which job, so forget the oldest.
        let has_ended = speeds > job_totals.peak_bytes_per_s || spaces > job_totals.capacity_bytes;
        if has_ended || self.recent_jobs_with_start_ms.len() > TRACKED_JOBS_MAX {
            self.recent_jobs_with_start_ms.pop_front();
        }
        let since = |(job, began_ms): &(JobLoad, u64)| JobLoad {
            running_time_ms: now_ms.saturating_sub(*began_ms),
            measured_bytes_per_s: used_bytes_per_s.saturating_sub(job.measured_bytes_per_s),
            used_bytes: used_bytes.saturating_sub(job.used_bytes),
            ..*job
        };
        let others = (job_totals.jobs > 0)
            .then(|| JobLoad { running_time_ms: u64::MAX, ..JobLoad::default() });
        self.recent_jobs_with_start_ms.iter().map(since).chain(others).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::empty_status;
    use ebb_dataplane_protocol::{NodeInfo, PgId, ProtocolVersion};
    use ebb_metaplane_protocol::admin::{AutoscaleLimits, UnreachableNode};
    use ebb_metaplane_protocol::keep::KeptStatus;
    use ebb_metaplane_protocol::warm::WarmProgress;

    const NODE: u64 = 1 << 30;
    const SUPPLY: NodeProvisioningLimits = NodeProvisioningLimits {
        node_capacity_bytes: NODE,
        default_max_nodes_and_cause: (8, NodeLimitCause::Max),
        hard_max_nodes_and_cause: (u32::MAX, NodeLimitCause::Disk),
        node_startup_duration_ms: None,
        has_machine_per_node: false,
    };

    /// A cluster whose nodes take over what is asked for as soon as they are recommended.
    struct Toy {
        status: ClusterStatus,
        sizer: Autoscaler,
        now_ms: u64,
        /// What each core adds to its counters in a second.
        wait_ms: u64,
        ghost_bytes: u64,
        device_ms: u64,
        own_machines: bool,
        /// The first node is slower than the others by this factor.
        slow: f64,
        start_ms: Option<u64>,
    }

    impl Toy {
        fn recent_jobs_with_start_ms(sizing: AutoscaleLimits) -> Self {
            let mut status = empty_status(0);
            status.sizing = Some((sizing, String::new()));
            let mut toy = Self {
                status,
                sizer: Autoscaler::default(),
                now_ms: 0,
                wait_ms: 0,
                ghost_bytes: 0,
                device_ms: 0,
                own_machines: true,
                slow: 1.0,
                start_ms: None,
            };
            toy.resize(1);
            toy.status.nodes[0].cores[0].clean_bytes = NODE;
            toy
        }

        fn resize(&mut self, nodes: u32) {
            self.status.desired_nodes = nodes;
            self.status.map.nodes.truncate(nodes as usize);
            self.status.nodes.truncate(nodes as usize);
            for id in self.status.map.nodes.len() as u32 + 1..=nodes {
                self.status.map.nodes.push(NodeInfo {
                    id: NodeId(id),
                    store: u128::from(id),
                    state: NodeState::Active,
                    host: "h".into(),
                    ports: vec![1],
                    capacity_bytes: NODE,
                    zone: String::new(),
                    machine_id: 0,
                });
                self.status.nodes.push(NodeStatus {
                    name: String::new(),
                    node: NodeId(id),
                    heartbeat_age_ms: Some(0),
                    // Wrong clocks of nodes change nothing.
                    clock_ahead_ms: 3_600_000 * i64::from(id % 3) - 3_600_000,
                    acked_map: 0,
                    cores: vec![CoreStats::default()],
                    s3_error: None,
                });
            }
        }

        /// Nodes work for a second. `load`: what clients want, in nodes.
        fn work(&mut self, load: f64) {
            let n = self.status.nodes.len().max(1) as f64;
            for (i, core) in self.status.nodes.iter_mut().flat_map(|n| &mut n.cores).enumerate() {
                let slow = if i == 0 { self.slow } else { 1.0 };
                let share = (load / n * slow).min(1.0);
                // A node works a little for itself.
                core.busy_ms += 5 + (share * 990.0) as u64;
                core.reads += (share * 10_000.0) as u64;
                core.wait_ms += self.wait_ms + if share < 1.0 { 0 } else { 3_000 };
                core.ghost_bytes += self.ghost_bytes;
                core.device_ms += self.device_ms;
            }
        }

        /// Returns the number of nodes afterwards.
        fn run(&mut self, seconds: u64, load: f64) -> u32 {
            for _ in 0..seconds {
                self.now_ms += 1000;
                self.work(load);
                let supply = NodeProvisioningLimits {
                    node_startup_duration_ms: self.start_ms,
                    has_machine_per_node: self.own_machines,
                    ..SUPPLY
                };
                if let Some(desired) =
                    self.sizer.recommend_node_count(&self.status, supply, self.now_ms)
                {
                    self.resize(desired.node_count);
                }
            }
            self.status.desired_nodes
        }
    }

    #[test]
    fn load_brings_nodes_and_rest_takes_them_away() {
        let mut toy = Toy::recent_jobs_with_start_ms(AutoscaleLimits::default());
        assert!((3..=4).contains(&toy.run(20, 2.0)), "{}", toy.status.desired_nodes);
        assert_eq!(toy.run(30, 0.3), 1, "the load fits on one");
        assert_eq!(toy.run(200, 0.0), 1, "the last one stays for a while");
        assert_eq!(toy.run(150, 0.0), 0, "nobody needs it");
        toy.status.wake_wanted = true;
        assert_eq!(toy.run(2, 0.0), 1, "a client does");
        toy.status.wake_wanted = false;
        toy.status.jobs.jobs = 1;
        assert_eq!(toy.run(400, 0.0), 1, "a job does");
    }

    #[test]
    fn one_machine_keeps_its_last_node_unless_zero_is_requested() {
        let (new, old) = (ProtocolVersion::NEWEST, ProtocolVersion::WITH_EARLY_FORM);
        for (own_machines, is_zero_requested, version, nodes) in [
            (false, false, new, 1),
            (false, true, new, 0),
            (true, false, new, 0),
            (false, false, old, 0),
        ] {
            let limits = AutoscaleLimits { is_zero_requested, ..AutoscaleLimits::default() };
            let stored = AutoscaleLimits::from_bits(limits.to_bits()).expect("sizing is on");
            let mut toy = Toy::recent_jobs_with_start_ms(stored);
            (toy.own_machines, toy.status.upgrade.cluster_version) = (own_machines, version);
            assert!(toy.run(20, 2.0) > 1);
            assert_eq!(toy.run(1_000, 0.0), nodes, "{limits:?}, {own_machines}, {version}");
            toy.resize(0);
            assert_eq!(toy.run(60, 0.0), 0, "no node returns after `ebb scale 0`");
        }
    }

    #[test]
    fn a_stopped_node_does_not_count_as_one_that_is_leaving() {
        let mut toy = Toy::recent_jobs_with_start_ms(AutoscaleLimits::default());
        toy.status.map.nodes[0].state = NodeState::Leaving;
        let mut leaving =
            |status: &_| toy.sizer.take_load_sample(status, true, 0).leaving_node_count;
        assert_eq!(leaving(&toy.status), 1);
        toy.status.cut_off =
            vec![UnreachableNode { node: NodeId(1), since_ms: 1, waiting: vec![] }];
        assert_eq!(leaving(&toy.status), 0, "the cluster may shrink, also to zero");
    }

    #[test]
    fn kept_data_holds_nodes_for_twice_its_size_and_none_afterwards() {
        let limits = AutoscaleLimits { max: 4, ..AutoscaleLimits::default() };
        let mut toy = Toy::recent_jobs_with_start_ms(limits);
        let mut nodes_for = |total_bytes, is_listed| {
            let progress = WarmProgress { total_bytes, is_listed, ..WarmProgress::default() };
            toy.status.kept =
                vec![KeptStatus { path: "a".into(), requested_at: 1, progress, age_ms: 0 }];
            toy.run(1_000, 0.0)
        };
        assert_eq!(nodes_for(NODE, true), 3, "two would be full to their last kept block");
        assert_eq!(nodes_for(0, false), 3, "a new leader hasn't counted yet");
        assert_eq!(nodes_for(100 * NODE, true), 4);
        assert_eq!(nodes_for(1, true), 1);
        assert_eq!(nodes_for(0, true), 0, "the path is missing");
        assert_eq!(nodes_for(1, true), 1, "it is back");
        toy.status.kept[0].progress = WarmProgress { is_done: true, ..WarmProgress::default() };
        assert_eq!(toy.run(1_000, 0.0), 0, "a path that can't be listed stops all shrinking");
        toy.status.kept[0].progress.total_bytes = 1;
        assert_eq!(toy.run(1_000, 0.0), 1, "its last known size counts");
        toy.status.kept.clear();
        assert_eq!(toy.run(400, 0.0), 0);
    }

    #[test]
    fn data_of_jobs_brings_nodes_up_to_the_maximum_also_without_s3() {
        let mut toy = Toy::recent_jobs_with_start_ms(AutoscaleLimits {
            max: 3,
            ..AutoscaleLimits::default()
        });
        toy.status.jobs.jobs = 1;
        let fill = |toy: &mut Toy| {
            for core in toy.status.nodes.iter_mut().flat_map(|n| &mut n.cores) {
                // The journal and the index have a tenth of the device.
                core.capacity_bytes = NODE / 10 * 9;
                (core.dirty_bytes, core.pressure_permille) = (core.capacity_bytes / 100 * 82, 820);
            }
            toy.run(1, 0.0)
        };
        assert_eq!([(); 5].map(|()| fill(&mut toy)), [2, 3, 3, 3, 3]);
        toy.status.s3_error = Some(("away".into(), 0));
        assert_eq!(fill(&mut toy), 3);
    }

    #[test]
    fn a_job_that_waits_for_room_gets_two_nodes_at_once() {
        let mut toy = Toy::recent_jobs_with_start_ms(AutoscaleLimits::default());
        toy.status.jobs.jobs = 1;
        assert_eq!(toy.run(10, 0.0), 1);
        let core = &mut toy.status.nodes[0].cores[0];
        (core.capacity_bytes, core.dirty_bytes) = (NODE, NODE / 10 * 9);
        core.pressure_permille = JOB_SPACE_PRESSURE_PERMILLE_MAX;
        assert_eq!([toy.run(1, 0.0), toy.run(3, 0.0)], [3, 3]);
    }

    #[test]
    fn dirty_data_with_two_copies_has_two_nodes_or_none() {
        let mut toy = Toy::recent_jobs_with_start_ms(AutoscaleLimits::default());
        toy.status.replicas = 2;
        assert_eq!(toy.run(60, 0.3), 2);
        toy.status.jobs.jobs = 1;
        assert_eq!(toy.run(400, 0.0), 2, "a job's data has two copies, too");
        toy.status.jobs.jobs = 0;
        let nodes: Vec<u32> = (0..400).map(|_| toy.run(1, 0.0)).collect();
        assert_eq!((nodes.last(), nodes.contains(&1)), (Some(&0), false), "both leave together");
        toy.status.wake_wanted = true;
        assert_eq!(toy.run(2, 0.0), 2);
    }

    #[test]
    fn a_job_that_announces_its_load_gets_nodes_before_it_has_it() {
        let speed = 10 * ASSUMED_NODE_BYTES_PER_S / 4;
        for (start_ms, nodes) in [(60_000, 3), (2_000, 1)] {
            let mut toy = Toy::recent_jobs_with_start_ms(AutoscaleLimits::default());
            toy.start_ms = Some(start_ms);
            assert_eq!(toy.run(60, 0.1), 1);
            toy.status.jobs = JobTotals {
                jobs: 1,
                peak_bytes_per_s: speed,
                capacity_bytes: 1,
                ..JobTotals::default()
            };
            assert_eq!(toy.run(5, 0.1), nodes, "starts take {start_ms} ms");
            toy.status.jobs = JobTotals::default();
            assert_eq!(toy.run(700, 0.1), 1, "the job has ended");
        }
    }

    #[test]
    fn nodes_come_for_requests_that_wait_and_for_a_cache_that_is_too_small() {
        let mut toy = Toy::recent_jobs_with_start_ms(AutoscaleLimits::default());
        assert_eq!(toy.run(20, 0.5), 1);
        // Other programs have the processor for half of the time.
        toy.wait_ms = 400;
        assert_eq!(toy.run(5, 0.5), 4, "the node is full, though it isn't busy");
        toy.wait_ms = 0;
        assert_eq!(toy.run(60, 0.5), 1);
        toy.ghost_bytes = NODE / 4;
        assert_eq!(toy.run(50, 0.5), 1, "a short job starts no node");
        assert_eq!(toy.run(20, 0.5), 2, "one more would answer many reads");
    }

    #[test]
    fn a_light_load_on_a_busy_machine_brings_no_node() {
        for (own_machines, wait_ms) in [(false, 900), (true, 200)] {
            let mut toy = Toy::recent_jobs_with_start_ms(AutoscaleLimits::default());
            (toy.own_machines, toy.wait_ms) = (own_machines, wait_ms);
            assert_eq!((0..60).map(|_| toy.run(1, 0.05)).max(), Some(1));
        }
    }

    #[test]
    fn a_full_device_brings_nodes_that_have_other_devices() {
        for (own_machines, nodes) in [(true, 4), (false, 1)] {
            let mut toy = Toy::recent_jobs_with_start_ms(AutoscaleLimits::default());
            (toy.own_machines, toy.device_ms) = (own_machines, 980);
            assert_eq!(toy.run(4, 0.2), nodes);
        }
    }

    #[test]
    fn a_slow_node_makes_more_nodes_and_no_others_come_and_go() {
        for tenths in 1..40 {
            let load = f64::from(tenths) / 10.0;
            let mut toy = Toy::recent_jobs_with_start_ms(AutoscaleLimits::default());
            toy.slow = 2.0;
            let nodes = toy.run(120, load);
            let after: Vec<u32> = (0..300).map(|_| toy.run(1, load)).collect();
            assert!(after.iter().all(|n| *n == nodes), "{load}: {nodes}, then {after:?}");
            assert!(f64::from(nodes) >= load, "{load}: {nodes}");
        }
    }

    #[test]
    fn a_controller_that_slept_takes_no_old_work_for_load() {
        let mut toy = Toy::recent_jobs_with_start_ms(AutoscaleLimits {
            min: 2,
            ..AutoscaleLimits::default()
        });
        assert_eq!(toy.run(60, 0.8), 2);
        // The nodes go on for a minute.
        (0..60).for_each(|_| toy.work(0.8));
        assert_eq!((0..20).map(|_| toy.run(1, 0.8)).max(), Some(2));
    }

    #[test]
    fn limits_hold_and_a_person_ends_it() {
        let mut toy = Toy::recent_jobs_with_start_ms(AutoscaleLimits {
            min: 2,
            max: 3,
            ..Default::default()
        });
        assert_eq!(toy.run(20, 9.0), 3);
        assert_eq!(toy.run(400, 0.0), 2);
        toy.status.sizing = None;
        assert_eq!(toy.run(20, 9.0), 2);
    }

    #[test]
    fn a_full_node_brings_more_though_others_have_room() {
        let mut toy = Toy::recent_jobs_with_start_ms(AutoscaleLimits::default());
        toy.resize(2);
        for (node, pressure) in toy.status.nodes.iter_mut().zip([900, 300]) {
            let core = &mut node.cores[0];
            (core.capacity_bytes, core.pressure_permille) = (NODE, pressure);
            core.dirty_bytes = NODE / 1000 * u64::from(pressure);
        }
        assert_eq!(toy.run(6, 0.0), 3);
        toy.status.nodes[2].cores[0].capacity_bytes = NODE;
        toy.status.moves = vec![PgId(0)];
        assert_eq!(toy.run(60, 0.0), 3, "the third one has no group yet");
        toy.status.moves.clear();
        toy.status.nodes[0].cores[0].pressure_permille = 600;
        assert_eq!(toy.run(60, 0.0), 3);
    }

    #[test]
    fn dirty_data_keeps_its_nodes_while_s3_is_away() {
        let mut toy = Toy::recent_jobs_with_start_ms(AutoscaleLimits::default());
        toy.resize(3);
        for node in &mut toy.status.nodes {
            node.cores[0].dirty_bytes = 100 << 20;
            node.s3_error = Some(("no answer".into(), 0));
        }
        assert_eq!(toy.run(400, 0.0), 3);
    }
}
