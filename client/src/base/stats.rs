//! Counts a client's requests to the leader and to the data nodes, for `ebb stats`.
//!
//! Each attempt counts. Requests that only renew the session and its leases, or fetch the cluster
//! map, are not counted.

use ebb_metaplane_protocol::history::ClientLoad;
use ebb_rpc::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// A client measures its load over at least this time.
const LOAD_PERIOD_MIN: Duration = Duration::from_secs(2);

/// The totals of a client's requests of one kind: number, latency and bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientRequestStats {
    /// The number of requests.
    pub count: u64,
    /// The sum of the requests' latencies, in µs.
    pub total_us: u64,
    /// Bytes of file data that the requests carried.
    pub bytes: u64,
}

impl ClientRequestStats {
    fn delta_since(self, earlier: Self) -> Self {
        Self {
            count: self.count.saturating_sub(earlier.count),
            total_us: self.total_us.saturating_sub(earlier.total_us),
            bytes: self.bytes.saturating_sub(earlier.bytes),
        }
    }
}

/// A client's stats: its requests since it connected, and the current size of its buffers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientStats {
    /// Read-only requests that were sent to the metadata leader.
    pub leader_queries: ClientRequestStats,
    /// Requests that change metadata and were sent to the metadata leader.
    pub leader_changes: ClientRequestStats,
    /// Reads sent to data nodes. Prefetches of small files that are sent together count as one
    /// read.
    pub node_reads: ClientRequestStats,
    /// Writes sent to data nodes.
    pub node_writes: ClientRequestStats,
    /// Reads that missed the data node's cache. The node fetched the data from S3, or from the node
    /// that held the data before the cluster was resized.
    pub s3_reads: ClientRequestStats,
    /// Requests that make the metadata leader flush a file to S3, and wait for the upload. The
    /// client sends them at the fsync or close of a file in a write-through directory.
    pub s3_stores: ClientRequestStats,
    /// Look-ups that the cache of names and attributes answered.
    pub metadata_hits: u64,
    /// Look-ups that the cache of names and attributes could not answer.
    pub metadata_misses: u64,
    /// Number of leases and delegations that the metadata leader has recalled from this client,
    /// because another call needed the inode.
    #[serde(default)]
    pub recalls: u64,
    /// Written bytes that no node has acknowledged yet.
    pub write_buffer_bytes: u64,
    /// Number of batches of queued changes that the metadata leader has not confirmed yet. The
    /// system calls that made these changes have already returned. Queued appends count as one.
    #[serde(default)]
    pub queued_batches: u64,
    /// Whether the client has lost metadata changes, such as creates, that it had queued locally
    /// and already reported as successful. If so, later changes and syncs fail.
    #[serde(default)]
    pub has_lost_changes: bool,
    /// Whether calls such as close and rename may return before they are durable. That is so in a
    /// mount with the option `nowsync`.
    #[serde(default)]
    pub queues_changes: bool,
    /// The part of `write_buffer_bytes` that has waited a minute or more for a server.
    #[serde(default)]
    pub stuck_write_bytes: u64,
    /// Bytes of readahead data that are in memory now.
    pub read_buffer_bytes: u64,
    /// Bytes of all buffers of a mount together, with their copies in its journal.
    #[serde(default)]
    pub all_buffers_bytes: u64,
    /// The factor by which the limits of buffers and windows are multiplied now.
    #[serde(default)]
    pub buffer_scale: u64,
    /// The highest such factor that the machine, or the option `memory`, allows.
    #[serde(default)]
    pub buffer_scale_limit: u64,
    /// Number of files that are open for writing, or whose last close is not finished.
    #[serde(default)]
    pub files_open_for_writing: u64,
    /// Whether this process has ever lost a queued change, or a closed file's writes that no fsync
    /// has reported as lost.
    #[serde(default)]
    pub has_ever_lost_data: bool,
}

impl ClientStats {
    /// The difference between these stats and an `earlier` sample. Buffer sizes are not subtracted:
    /// they are those of `self`.
    #[must_use]
    pub fn delta_since(&self, earlier: &Self) -> Self {
        Self {
            leader_queries: self.leader_queries.delta_since(earlier.leader_queries),
            leader_changes: self.leader_changes.delta_since(earlier.leader_changes),
            node_reads: self.node_reads.delta_since(earlier.node_reads),
            node_writes: self.node_writes.delta_since(earlier.node_writes),
            s3_reads: self.s3_reads.delta_since(earlier.s3_reads),
            s3_stores: self.s3_stores.delta_since(earlier.s3_stores),
            metadata_hits: self.metadata_hits.saturating_sub(earlier.metadata_hits),
            metadata_misses: self.metadata_misses.saturating_sub(earlier.metadata_misses),
            recalls: self.recalls.saturating_sub(earlier.recalls),
            ..*self
        }
    }

    /// All request counters as rows for a table: who received the requests, their kind, and the
    /// totals.
    pub fn request_stats_by_target_and_kind(
        &self,
    ) -> [(&'static str, &'static str, ClientRequestStats); 6] {
        [
            ("leader", "query", self.leader_queries),
            ("leader", "change", self.leader_changes),
            ("nodes", "read", self.node_reads),
            ("nodes", "write", self.node_writes),
            ("s3", "read", self.s3_reads),
            ("s3", "store", self.s3_stores),
        ]
    }
}

/// What one client has done with its local cache since it connected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalCacheStats {
    /// Reads that the cache answered.
    pub hits: u64,
    /// Reads that went to a data node, also those of dirty files.
    pub misses: u64,
    /// Bytes that the cache returned.
    pub hit_bytes: u64,
    /// Bytes that were added to the cache.
    pub stored_bytes: u64,
    /// Bytes that were not added, because the cache was full, too slow or unusable.
    pub skipped_bytes: u64,
    /// Memory of the blocks that are on their way into the cache now.
    pub queued_bytes: u64,
    /// Files that this client has verified, and marked as whole.
    #[serde(default)]
    pub whole_files: u64,
    /// The cache's maximum size.
    #[serde(default)]
    pub size_bytes: u64,
    /// The last problem with the cache's directory, as one line.
    pub last_problem: Option<String>,
}

impl LocalCacheStats {
    /// The difference between these stats and an `earlier` sample. The queue, the size and the
    /// problem are those of `self`.
    #[must_use]
    pub fn delta_since(&self, earlier: &Self) -> Self {
        Self {
            hits: self.hits.saturating_sub(earlier.hits),
            misses: self.misses.saturating_sub(earlier.misses),
            hit_bytes: self.hit_bytes.saturating_sub(earlier.hit_bytes),
            stored_bytes: self.stored_bytes.saturating_sub(earlier.stored_bytes),
            skipped_bytes: self.skipped_bytes.saturating_sub(earlier.skipped_bytes),
            whole_files: self.whole_files.saturating_sub(earlier.whole_files),
            ..self.clone()
        }
    }

    /// The counters of reads, each with its label for metrics.
    pub fn reads_by_result(&self) -> [(&'static str, u64); 2] {
        [("hit", self.hits), ("miss", self.misses)]
    }

    /// The counters of bytes, each with its label for metrics.
    pub fn bytes_by_result(&self) -> [(&'static str, u64); 3] {
        [("hit", self.hit_bytes), ("stored", self.stored_bytes), ("skipped", self.skipped_bytes)]
    }
}

/// The atomic counters for one kind of request. [`ClientRequestStats`] is a snapshot of them.
#[derive(Debug, Default)]
pub(crate) struct ClientRequestCounters {
    request_count: AtomicU64,
    total_latency_us: AtomicU64,
    file_data_bytes: AtomicU64,
}

impl ClientRequestCounters {
    /// Counts a request that was sent at `sent`, has just ended, and carried `bytes` of file data.
    pub(crate) fn record_request(&self, sent: Instant, bytes: u64) {
        self.request_count.fetch_add(1, Relaxed);
        self.total_latency_us.fetch_add(sent.elapsed().as_micros() as u64, Relaxed);
        self.file_data_bytes.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn snapshot(&self) -> ClientRequestStats {
        let [count, total_us, bytes] =
            [&self.request_count, &self.total_latency_us, &self.file_data_bytes];
        let (count, total_us) = (count.load(Relaxed), total_us.load(Relaxed));
        ClientRequestStats { count, total_us, bytes: bytes.load(Relaxed) }
    }
}

/// The counters behind [`ClientStats`].
#[derive(Debug, Default)]
pub(crate) struct ClientStatsCounters {
    pub(crate) leader_queries: ClientRequestCounters,
    pub(crate) metadata_mutations: ClientRequestCounters,
    pub(crate) data_node_reads: ClientRequestCounters,
    pub(crate) data_node_writes: ClientRequestCounters,
    pub(crate) s3_reads: ClientRequestCounters,
    pub(crate) write_through_s3_flushes: ClientRequestCounters,
    pub(crate) delegation_recalls: AtomicU64,
    load_period: Mutex<Option<LoadPeriod>>,
}

/// The period over which a client is measuring its load.
#[derive(Debug)]
struct LoadPeriod {
    began_at: Instant,
    totals_at_start: [u64; 4],
    load_of_last_period: ClientLoad,
}

impl ClientStatsCounters {
    /// Returns the load in the last period. A period ends with the first call after
    /// [`LOAD_PERIOD_MIN`].
    pub(crate) fn measure_load(&self, now: Instant) -> ClientLoad {
        let [read, uncached, written] =
            [&self.data_node_reads, &self.s3_reads, &self.data_node_writes]
                .map(|counters| counters.snapshot().bytes);
        let requests =
            self.leader_queries.snapshot().count + self.metadata_mutations.snapshot().count;
        let totals = [read, uncached, written, requests];
        let next =
            |load| LoadPeriod { began_at: now, totals_at_start: totals, load_of_last_period: load };
        let mut period = self.load_period.lock();
        let period = period.get_or_insert_with(|| next(ClientLoad::default()));
        let length = now.saturating_duration_since(period.began_at);
        if length >= LOAD_PERIOD_MIN {
            let rate = |at: usize| {
                totals[at].saturating_sub(period.totals_at_start[at]) * 1_000
                    / length.as_millis() as u64
            };
            *period = next(ClientLoad {
                read_bytes_per_s: rate(0),
                uncached_bytes_per_s: rate(1),
                written_bytes_per_s: rate(2),
                metadata_requests_per_s: rate(3),
            });
        }
        period.load_of_last_period
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_load_is_that_of_the_last_whole_period() {
        let (counters, start) = (ClientStatsCounters::default(), Instant::now());
        let written_at =
            |s| counters.measure_load(start + Duration::from_secs(s)).written_bytes_per_s;
        assert_eq!(written_at(0), 0);
        counters.data_node_writes.record_request(start, 4_000);
        assert_eq!([1, 4, 5, 6].map(written_at), [0, 1_000, 1_000, 0]);
    }
}
