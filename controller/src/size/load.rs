//! The measurements that the autoscaler decides on: samples of the cluster's load, their recent
//! history, and the load of each job.

/// After this long without a sample the load counts as unknown: the gap could hide a peak.
pub(super) const SAMPLE_GAP_MAX_MS: u64 = 5_000;
/// Age in ms at which the load samples in a [`LoadHistory`] expire: 30 minutes. The autoscaler
/// never looks further back. Its longest period is the timeout for requested nodes to start:
/// [`NODE_STARTUP_TIMEOUT_MULTIPLIER`] (3) times [`NODE_STARTUP_DURATION_MAX_MS`] (10 minutes).
///
/// [`NODE_STARTUP_TIMEOUT_MULTIPLIER`]: super::NODE_STARTUP_TIMEOUT_MULTIPLIER
/// [`NODE_STARTUP_DURATION_MAX_MS`]: super::NODE_STARTUP_DURATION_MAX_MS
pub(super) const SAMPLE_AGE_MAX_MS: u64 = 1_800_000;
/// Number of expired load samples at which a [`LoadHistory`] drops them, all at once.
pub(super) const LOAD_HISTORY_PRUNE_BATCH_SIZE: usize = 100;

/// A tiny made-up load, as a fraction of one node's capacity. It is reported when no data node is
/// running and a client asks for one. Any load above zero makes the autoscaler start a node.
pub const PLACEHOLDER_LOAD_TO_START_A_NODE: f64 = 0.001;

/// One measurement of the cluster's load and stored data, as input to autoscaling. Samples are
/// taken once a second. Byte counts and rates are totals over all data nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LoadSample {
    /// The time of the sample, by a monotonic clock.
    pub sampled_at_ms: u64,
    /// The sum of all data nodes' utilizations: three nodes at 50 % give 1.5. Each node counts with
    /// its busiest resource (processor or device), averaged over 3 s. The device counts only if
    /// each node has a machine of its own.
    pub summed_node_utilization: f64,
    /// The time that requests queue for a node's processor or device, divided by their service
    /// time; 0 without requests. Waiting for S3, or for a placement group to migrate to another
    /// node, doesn't count, because more nodes wouldn't shorten that wait.
    pub queue_to_service_time_ratio: f64,
    /// Bytes that data nodes can't evict: dirty data, blocks kept for a running flush, and the
    /// temporary files of jobs. Nodes also report how full they are
    /// ([`ebb_dataplane_protocol::control::CoreStats::pressure_permille`]). If those reports imply
    /// more bytes, the higher number is used.
    pub unevictable_bytes: u64,
    /// Bytes of dirty data, which S3 doesn't have yet.
    pub dirty_bytes: u64,
    /// Bytes of clean data in the nodes' caches.
    pub clean_cached_bytes: u64,
    /// The total size of the kept paths (`ebb warm --keep`), as far as it is known.
    pub kept_bytes: u64,
    /// Whether a kept path is not listed to its end, so that `kept_bytes` may be too low.
    pub is_kept_size_unknown: bool,
    /// Throughput of the reads that were answered from the cache.
    pub cache_hit_bytes_per_s: u64,
    /// Throughput of the reads that went to S3, but would have been cache hits with one more node.
    pub ghost_hit_bytes_per_s: u64,
    /// How fast dirty data can be flushed to S3, in bytes/s. While no flush is running, this is the
    /// rate that was last measured. 0: S3 is unreachable.
    pub s3_flush_capacity_bytes_per_s: u64,
    /// The desired number of data nodes when this sample was taken.
    pub desired_node_count: u32,
    /// Number of active data nodes.
    pub active_node_count: u32,
    /// Number of data nodes that are on their way out of the cluster. Counts both nodes that the
    /// controller drains, and nodes that leave by themselves, for example after SIGTERM.
    pub leaving_node_count: u32,
}

/// The announced and the measured load of one running job, which is a workload with a temporary
/// directory of its own. A job announces its expected needs as *hints* when it begins. A hint that
/// the job didn't give is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobLoad {
    /// How long the job has been running, in ms.
    pub running_time_ms: u64,
    /// The peak throughput in bytes/s that the job announced at its start; 0 if it gave no hint.
    pub hinted_bytes_per_s: u64,
    /// The space in bytes that a job expects to need for its temporary files, as announced at the
    /// job's start; 0 if it gave no hint.
    pub hinted_capacity_bytes: u64,
    /// The job's current throughput.
    pub measured_bytes_per_s: u64,
    /// The space in bytes that the job's files are estimated to use now.
    pub used_bytes: u64,
}
/// The recent load samples that [`super::recommend_node_count`] decides on: one a second, up to
/// `SAMPLE_AGE_MAX_MS` old.
#[derive(Clone, Debug, Default)]
pub struct LoadHistory {
    samples: Vec<LoadSample>,
}

impl LoadHistory {
    /// Adds the newest load sample, and drops samples that are too old for any decision.
    ///
    /// If the previous sample is from the same second, the two are merged, with the higher
    /// utilization and queueing time.
    ///
    /// If more than [`SAMPLE_GAP_MAX_MS`] passed since the previous sample, the history is cleared,
    /// as after a restart of the controller. The cluster can then grow at once, but shrinks only
    /// when enough new samples have been collected.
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

    /// Returns the recent measurements of the cluster's load, oldest first.
    pub fn samples(&self) -> &[LoadSample] {
        &self.samples
    }
}
