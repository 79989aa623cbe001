//! The metrics and the readiness of a mount.

use ebb_client::FileSystem;
use ebb_fuse::{FuseRequestMeter, LATENCY_BUCKET_BOUNDS_US};
use ebb_http::metrics::{
    BoxFuture, MetricSet, MetricValue, MetricsSource, NO_LEADER_ERROR_MESSAGE,
};
use std::path::PathBuf;
use std::sync::Arc;

/// The source of the Prometheus metrics of a mount that has the option `metrics`.
pub(crate) struct MountMetrics {
    pub(crate) fs: FileSystem,
    pub(crate) request_meter: Arc<FuseRequestMeter>,
    pub(crate) mount_point: PathBuf,
}

impl MetricsSource for MountMetrics {
    fn write(&self, sheet: &mut MetricSet) {
        let stats = self.request_meter.mount_stats(&self.fs);
        let seconds = |us: u64| us as f64 / 1e6;
        let calls = stats.calls.iter().map(|(name, calls)| {
            let bounds = LATENCY_BUCKET_BOUNDS_US.map(seconds).into_iter().chain([f64::INFINITY]);
            (
                name,
                MetricValue::Buckets(seconds(calls.total_us), bounds.zip(calls.buckets).collect()),
            )
        });
        sheet
            .histogram("ebb_mount_call_seconds", "Time of the kernel's calls.")
            .set_by_label("call", calls);
        let c = &stats.client;
        let family = sheet.counter("ebb_mount_requests", "Requests of the mount.");
        for (to, kind, sent) in c.request_stats_by_target_and_kind() {
            family.add_series(&[("to", to), ("kind", kind)], sent.count);
        }
        let family = sheet.counter("ebb_mount_wait_seconds", "Time until their replies, summed.");
        for (to, kind, sent) in c.request_stats_by_target_and_kind() {
            family.add_series(&[("to", to), ("kind", kind)], seconds(sent.total_us));
        }
        sheet
            .counter("ebb_mount_io_bytes", "Bytes read from the nodes and written to them.")
            .set_by_label("op", [("read", c.node_reads.bytes), ("write", c.node_writes.bytes)]);
        sheet
            .counter("ebb_mount_lookups", "Look-ups in the mount's cache of names and attributes.")
            .set_by_label("result", [("hit", c.metadata_hits), ("miss", c.metadata_misses)]);
        sheet
            .gauge("ebb_mount_buffer_bytes", "Bytes that were read ahead, or wait to be written.")
            .set_by_label("op", [("read", c.read_buffer_bytes), ("write", c.write_buffer_bytes)]);
        if let Some(cache) = &stats.local_cache {
            let (reads, bytes) = (cache.reads_by_result(), cache.bytes_by_result());
            ebb_http::metrics::write_local_cache_metrics(sheet, &reads, &bytes);
        }
    }

    fn check_ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            if !ebb_fuse::mounts().contains(&self.mount_point) {
                return Err("the file system is not mounted".into());
            }
            self.fs
                .cluster()
                .refresh_map()
                .await
                .map(drop)
                .map_err(|_| NO_LEADER_ERROR_MESSAGE.into())
        })
    }
}
