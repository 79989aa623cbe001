//! The metrics of the whole cluster, made from its status. The leader has all stats from
//! heartbeats, so a scrape asks no data node, and sends nothing to S3.

use super::metric_set::{MetricSet, MetricValue};
use ebb_dataplane_protocol::NodeState;
use ebb_dataplane_protocol::control::CoreStats;
use ebb_metaplane_protocol::ClusterStatus;
use ebb_metaplane_protocol::admin::{NodeStatus, VoterStatus};
use ebb_metaplane_protocol::buckets::BucketStatus;
use std::collections::BTreeMap;

/// Time in ms without an acknowledgement to the leader, after which the metrics show a voter as
/// down.
const VOTER_DOWN_AFTER_MS: u64 = 3_000;

/// The leader's report of the cluster's state.
#[derive(Debug)]
pub struct ClusterStats {
    /// The cluster's status, as `ebb status` gets it.
    pub status: ClusterStatus,
    /// The voters of the first metadata shard.
    pub voters: Vec<VoterStatus>,
    /// The result of [`super::fetch_bucket_statuses`].
    pub buckets: Vec<BucketStatus>,
}

impl ClusterStats {
    pub(crate) fn write(&self, metrics: &mut MetricSet) {
        self.write_durability_metrics(metrics);
        self.write_bucket_metrics(metrics);
        self.write_request_metrics(metrics);
        self.write_cluster_size_metrics(metrics);
        self.write_metadata_metrics(metrics);
        self.write_node_metrics(metrics);
    }

    fn counter(&self, name: &str) -> u64 {
        self.status.counters.iter().find(|(known, _)| known == name).map_or(0, |(_, n)| *n)
    }

    fn write_durability_metrics(&self, metrics: &mut MetricSet) {
        let s = &self.status;
        metrics
            .gauge("ebb_dirty_bytes", "Bytes on the nodes that S3 doesn't have yet, with copies.")
            .set_value(self.counter("dirty_bytes"));
        metrics
            .gauge("ebb_dirty_files", "Files with changes that S3 lacks.")
            .set_value(s.dirty_inodes);
        metrics
            .gauge("ebb_oldest_dirty_seconds", "Age of the oldest change that S3 lacks.")
            .set_value(MetricValue::seconds_from_ms(s.dirty_oldest_ms));
        metrics
            .gauge("ebb_pending_keys", "Deletes and moves that S3 lacks.")
            .set_value(s.pending_keys);
        metrics
            .gauge("ebb_flush_overdue", "1 while a change should be in S3, and isn't.")
            .set_value(!s.unstored.overdue_flush_warnings.is_empty());
        metrics
            .counter("ebb_flushed_files", "Files stored in S3.")
            .set_value(self.counter("flushed"));
        metrics
            .counter("ebb_flushed_bytes", "Bytes stored in S3.")
            .set_value(self.counter("flushed_bytes"));
        metrics
            .counter("ebb_flush_failures", "Failed attempts to store a file.")
            .set_value(self.counter("flush_failures"));
        metrics
            .gauge("ebb_conflicts", "Files that stepped aside for another program's object lately.")
            .set_value(s.unstored.key_conflicts.len());
        metrics
            .gauge("ebb_lost_files", "Files that lost their data with a node.")
            .set_value(s.lost_files);
        let warning_count = s.parsed_warnings().filter(|warning| !warning.is_note()).count();
        metrics.gauge("ebb_warnings", "Warnings in `ebb status`.").set_value(warning_count);
    }

    fn write_bucket_metrics(&self, metrics: &mut MetricSet) {
        let states = metrics.gauge("ebb_bucket_state", "1 for the state of an added bucket.");
        for bucket in &self.status.added_buckets {
            let id = bucket.id_text();
            states.add_series(&[("bucket", id.as_str()), ("state", bucket.state.name())], true);
        }
        metrics
            .gauge("ebb_bucket_dirty_files", "Files with changes that the bucket lacks.")
            .set_by_label("bucket", self.buckets.iter().map(|b| (b.id_text(), b.dirty_inodes)));
        metrics
            .gauge("ebb_bucket_dirty_bytes", "The sum of these files' sizes.")
            .set_by_label("bucket", self.buckets.iter().map(|b| (b.id_text(), b.dirty_bytes)));
    }

    fn write_request_metrics(&self, metrics: &mut MetricSet) {
        let totals = &self.status.totals;
        metrics
            .counter("ebb_requests", "Reads and writes that the nodes answered.")
            .set_by_label("op", [("read", totals.reads), ("write", totals.writes)]);
        metrics
            .counter("ebb_io_bytes", "Bytes of the reads and writes.")
            .set_by_label("op", [("read", totals.read_bytes), ("write", totals.write_bytes)]);
        metrics.counter("ebb_cache_hits", "Reads that the cache answered.").set_value(totals.hits);
        metrics
            .counter("ebb_cache_misses", "Reads that waited for a fetch.")
            .set_value(totals.misses);
        metrics
            .gauge("ebb_s3_up", "0 while requests to S3 fail.")
            .set_value(!self.status.s3_failing);
        metrics
            .counter("ebb_s3_requests", "Requests to S3.")
            .set_by_label("kind", totals.s3.by_kind());
        metrics.counter("ebb_s3_errors", "Requests to S3 that failed.").set_value(totals.s3.errors);
        metrics
            .counter("ebb_s3_wait_seconds", "Time until S3's reply, summed over requests.")
            .set_value(MetricValue::seconds_from_ms(totals.s3.wait_ms));
    }

    fn write_cluster_size_metrics(&self, metrics: &mut MetricSet) {
        let s = &self.status;
        let count = |state| s.map.nodes.iter().filter(|n| n.state == state).count();
        let states = [
            ("joining", count(NodeState::Joining)),
            ("active", count(NodeState::Active)),
            ("draining", count(NodeState::Draining) + count(NodeState::Leaving)),
        ];
        metrics.gauge("ebb_nodes", "Data nodes.").set_by_label("state", states);
        metrics.gauge("ebb_nodes_wanted", "Data nodes that are wanted.").set_value(s.desired_nodes);
        metrics
            .gauge("ebb_sizing_automatic", "1 if the load decides the number of nodes.")
            .set_value(s.sizing.as_ref().is_some_and(|(sizing, _)| !sizing.dry_run));
        let g = &s.groups;
        let states = [
            ("in_sync", g.in_sync),
            ("syncing", g.syncing),
            ("degraded", g.degraded),
            ("unheld", g.unheld),
        ];
        metrics.gauge("ebb_groups", "Placement groups.").set_by_label("state", states);
        metrics
            .gauge("ebb_groups_moving", "Groups that move to other nodes.")
            .set_value(s.moves.len());
        metrics.gauge("ebb_jobs", "Jobs that run.").set_value(s.jobs.jobs);
        metrics.gauge("ebb_sessions", "Mounts and other clients.").set_value(s.session_count);
    }

    fn write_metadata_metrics(&self, metrics: &mut MetricSet) {
        metrics
            .gauge("ebb_inodes", "Files and directories that are known.")
            .set_value(self.status.inodes);
        let kinds = [("query", self.counter("queries")), ("change", self.counter("mutations"))];
        metrics
            .counter("ebb_meta_requests", "Requests of clients to the leader.")
            .set_by_label("kind", kinds);
        metrics
            .gauge("ebb_meta_recent_sync_seconds", "Time of a sync of the leader's log, lately.")
            .set_value(MetricValue::seconds_from_ms(self.status.meta_sync_ms));
        metrics
            .gauge("ebb_outside_age_seconds", "Time until another tool's change in S3 is seen.")
            .set_value(MetricValue::seconds_from_ms(self.status.outside_age_ms));
        metrics
            .gauge("ebb_meta_disk_full", "1 while the leader's disk has no room for new files.")
            .set_value(self.counter("meta_disk_full"));
        let is_up = |v: &VoterStatus| v.heard_ms.is_some_and(|ms| ms < VOTER_DOWN_AFTER_MS);
        metrics
            .gauge("ebb_voter_up", "1 if the metadata server answers the leader.")
            .set_by_label("voter", self.voters.iter().map(|v| (v.id, is_up(v))));
        metrics
            .gauge("ebb_voter_lag_entries", "Entries of the log that the metadata server lacks.")
            .set_by_label("voter", self.voters.iter().filter_map(|v| Some((v.id, v.lag?))));
    }

    fn write_node_metrics(&self, metrics: &mut MetricSet) {
        let s = &self.status;
        let is_up = |n: &NodeStatus| s.cut_off.iter().all(|c| c.node != n.node);
        // A planned stop must raise no alert.
        let expected = s.nodes.iter().filter(|n| !s.is_node_stopped(n.node));
        metrics
            .gauge("ebb_node_up", "1 if the node sends heartbeats.")
            .set_by_label("node", expected.map(|n| (n.node, is_up(n))));
        let mut groups: BTreeMap<_, u64> = s.nodes.iter().map(|n| (n.node, 0)).collect();
        for member in s.map.pgs_in_use().flat_map(|(_, entry)| &entry.members) {
            *groups.entry(member.node).or_default() += 1;
        }
        metrics
            .gauge("ebb_node_groups", "Groups of which the node has a copy.")
            .set_by_label("node", groups);
        // A node that this leader has not heard from gets no series, because zeros would look like
        // a counter reset.
        let heard = || s.nodes.iter().filter(|n| !n.cores.is_empty());
        metrics
            .gauge("ebb_node_clock_offset_seconds", "How far its clock is ahead of the leader's.")
            .set_by_label("node", heard().map(|n| (n.node, n.clock_ahead_ms as f64 / 1e3)));
        let parts: Vec<_> = heard().map(|n| (n.node.to_string(), &n.cores[..])).collect();
        write_aggregated_thread_metrics(metrics, "node", &parts);
    }
}

/// Writes the metrics of the cores of one data node.
pub fn write_node_core_metrics(metrics: &mut MetricSet, cores: &[CoreStats]) {
    let parts: Vec<_> = cores.chunks(1).enumerate().map(|(i, c)| (i.to_string(), c)).collect();
    write_aggregated_thread_metrics(metrics, "core", &parts);
}

/// Defines a metric that each thread (core) of a data node reports. The fields are the name without
/// its prefix, the help text, and the function that reads the value from a [`CoreStats`].
type CoreMetric = (&'static str, &'static str, fn(&CoreStats) -> u64);

const GAUGES_SUMMED_OVER_CORES: [CoreMetric; 5] = [
    ("capacity_bytes", "Capacity for data.", |c| c.capacity_bytes),
    ("dirty_bytes", "Bytes that S3 doesn't have yet.", |c| c.dirty_bytes),
    ("clean_bytes", "Bytes that are cached.", |c| c.clean_bytes),
    ("connections", "Open connections.", |c| c.connections),
    ("damaged_blocks", "Damaged blocks that S3 doesn't have.", |c| c.damaged_blocks),
];

const CORE_COUNTERS: [CoreMetric; 9] = [
    ("reads", "Reads answered.", |c| c.reads),
    ("writes", "Writes answered.", |c| c.writes),
    ("read_bytes", "Bytes read.", |c| c.read_bytes),
    ("written_bytes", "Bytes written.", |c| c.write_bytes),
    ("cache_hits", "Reads that the cache answered.", |c| c.hits),
    ("cache_misses", "Reads that waited for a fetch.", |c| c.misses),
    ("evicted_bytes", "Cached bytes that were dropped.", |c| c.evicted_bytes),
    ("checksum_errors", "Blocks with a wrong checksum.", |c| c.checksum_errors),
    ("syncs", "Syncs of the device.", |c| c.syncs),
];

const CORE_DURATION_METRICS: [CoreMetric; 2] = [
    ("sync_seconds", "Time of the syncs.", |c| c.sync_ms),
    ("busy_seconds", "Processor time of the cores.", |c| c.busy_ms),
];

/// Gauges that report the maximum over a node's cores. The functions return milliseconds or
/// permille, which are divided by 1000 to give seconds or a ratio.
const WORST_CORE_GAUGES: [CoreMetric; 2] = [
    ("recent_sync_seconds", "Time of a sync of the device, lately.", |c| c.recent_sync_ms),
    ("pressure_ratio", "Used share of the capacity for dirty data.", |c| {
        c.pressure_permille.into()
    }),
];

/// Writes the metrics of data node cores, either per node or per core. `label` is "node" or "core".
/// That word becomes the Prometheus label's name, and a part of each metric's name.
///
/// Each entry of `parts` becomes one series. An entry is a pair: the label's value, and the cores
/// to aggregate.
fn write_aggregated_thread_metrics(
    metrics: &mut MetricSet,
    label: &'static str,
    parts: &[(String, &[CoreStats])],
) {
    let each = |of: fn(&CoreStats) -> u64, with: fn(u64, u64) -> u64| {
        parts.iter().map(move |(part, cores)| (part, cores.iter().map(of).fold(0, with)))
    };
    let thousandths = |(part, n)| (part, n as f64 / 1e3);
    for (name, help, of) in GAUGES_SUMMED_OVER_CORES {
        metrics
            .gauge(format!("ebb_{label}_{name}"), help)
            .set_by_label(label, each(of, u64::saturating_add));
    }
    for (name, help, of) in WORST_CORE_GAUGES {
        let series = each(of, u64::max).map(thousandths);
        metrics.gauge(format!("ebb_{label}_{name}"), help).set_by_label(label, series);
    }
    for (name, help, of) in CORE_COUNTERS {
        metrics
            .counter(format!("ebb_{label}_{name}"), help)
            .set_by_label(label, each(of, u64::saturating_add));
    }
    for (name, help, of) in CORE_DURATION_METRICS {
        let series = each(of, u64::saturating_add).map(thousandths);
        metrics.counter(format!("ebb_{label}_{name}"), help).set_by_label(label, series);
    }
}
