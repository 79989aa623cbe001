//! Counts and times the kernel's FUSE requests, and gives a mount's stats to `ebb stats`.
//!
//! The stats are the value of an extended attribute that listxattr(2) doesn't show. The attribute
//! is in the `system.` namespace, where the kernel checks no permission, and therefore sends no
//! getattr request first. So reading the stats at the mount point changes no counter, and works
//! while the cluster doesn't answer.

use crate::activity::{ACTIVITY_XATTR, MountActivity};
use ebb_client::{ClientStats, FileSystem, InodeId, LocalCacheStats};
use ebb_metaplane_protocol::AdminCall;
use ebb_metaplane_protocol::prefetch::PrefetchTotals;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The name of the extended attribute from which `ebb stats` reads a mount's stats.
pub(crate) const STATS_XATTR: &str = "system.ebb.stats";
/// The cluster's [`PrefetchTotals`]. This one asks the leader, and a user's mount lacks it.
pub(crate) const PREFETCH_XATTR: &str = "system.ebb.prefetch";
/// How long a mount waits for these totals.
const PREFETCH_TOTALS_TIMEOUT: Duration = Duration::from_millis(250);
/// An extended attribute for tests: `1` at a directory that is delegated to this mount, else `0`.
pub(crate) const IS_DELEGATED_XATTR: &str = "system.ebb.delegated";
/// The kernel's maximum size for the value of an extended attribute.
pub(crate) const XATTR_BYTES_MAX: usize = 64 << 10;

/// The upper bounds of the latency histogram's buckets, in µs. One more bucket counts all slower
/// calls.
pub const LATENCY_BUCKET_BOUNDS_US: [u64; 13] = [
    10, 30, 100, 300, 1_000, 3_000, 10_000, 30_000, 100_000, 300_000, 1_000_000, 3_000_000,
    10_000_000,
];
const LATENCY_BUCKET_COUNT: usize = LATENCY_BUCKET_BOUNDS_US.len() + 1;

macro_rules! calls {
    ($($call:ident)*) => {
        /// A kind of FUSE request, as counted in the mount's stats.
        #[derive(Clone, Copy, Debug)]
        pub(crate) enum RequestKind { $($call),* }
        const REQUEST_KINDS: &[RequestKind] = &[$(RequestKind::$call),*];
    };
}

calls! {
    Lookup Getattr Setattr Readlink Mknod Mkdir Unlink Rmdir Symlink Rename Link Open Create Tmpfile
    Read Write Flush Getlk Setlk Release Fsync Opendir Releasedir Readdir Readdirplus Fsyncdir
    Statfs Fallocate Setxattr Getxattr Listxattr Removexattr Syncfs
}

impl RequestKind {
    /// The name in the stats, such as `lookup`.
    pub(crate) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The count and the latencies of the kernel's requests of one kind, such as `lookup`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FuseRequestStats {
    /// Number of calls that have begun, including those still running.
    pub count: u64,
    /// The total time of the calls that have ended, in µs.
    pub total_us: u64,
    /// A histogram of the calls that have ended, with the bounds [`LATENCY_BUCKET_BOUNDS_US`].
    pub buckets: [u64; LATENCY_BUCKET_COUNT],
}

impl FuseRequestStats {
    /// Number of calls that have ended.
    pub fn completed_count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// An upper bound, in µs, for the latency of the fastest `percent` percent of the calls.
    /// `None`: that percentile is above the histogram's last bound.
    pub fn latency_percentile_us(&self, percent: u64) -> Option<u64> {
        let (wanted, mut seen) = ((self.completed_count() * percent).div_ceil(100), 0);
        let bucket = self.buckets.iter().position(|count| {
            seen += count;
            seen >= wanted
        });
        LATENCY_BUCKET_BOUNDS_US.get(bucket?).copied()
    }

    fn delta_since(&self, earlier: &Self) -> Self {
        Self {
            count: self.count.saturating_sub(earlier.count),
            total_us: self.total_us.saturating_sub(earlier.total_us),
            buckets: std::array::from_fn(|i| self.buckets[i].saturating_sub(earlier.buckets[i])),
        }
    }
}

/// What the option `passthrough` has done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassthroughStats {
    /// Number of opens that the kernel reads from the local cache by itself.
    pub frozen_opens: u64,
    /// Number of calls that got ESTALE, because of a frozen open. The kernel repeats most of them.
    pub refusals: u64,
    /// Number of the cache's files that are registered with the kernel now.
    pub backing_ids: u64,
    /// Why the option has last had no effect.
    pub problem: Option<String>,
}

impl PassthroughStats {
    /// Records why the option has no effect, and logs it unless that was the last reason, too.
    pub(crate) fn report_problem(&mut self, problem: String) {
        if self.problem.as_ref() != Some(&problem) {
            tracing::error!("passthrough has no effect: {problem}");
            self.problem = Some(problem);
        }
    }
}

/// The stats of a mount.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountStats {
    /// The process id of the mount's server.
    pub pid: u32,
    /// The time that the stats cover, in ms.
    pub elapsed_ms: u64,
    /// The count and latencies of each kind of FUSE request, keyed by the kind's name, such as
    /// `lookup`. Kinds that never occurred are left out.
    pub calls: BTreeMap<String, FuseRequestStats>,
    /// The client's requests to the cluster, and the sizes of its buffers.
    #[serde(flatten)]
    pub client: ClientStats,
    /// The hits and misses of the local cache, if the mount has one.
    #[serde(default)]
    pub local_cache: Option<LocalCacheStats>,
    /// All zero on a mount without that option.
    #[serde(default)]
    pub passthrough: PassthroughStats,
    /// What the cluster has prefetched for all its clients. Only [`Self::with_prefetch`] sets it.
    #[serde(default)]
    pub prefetch: Option<PrefetchTotals>,
    /// The waiting calls and the busiest files. Only [`Self::with_activity`] sets it.
    #[serde(default)]
    pub activity: MountActivity,
    /// The resident memory of the mount's server process, in bytes.
    pub resident_bytes: u64,
    /// The peak resident memory of the mount's server process, in bytes.
    pub resident_bytes_max: u64,
}

impl MountStats {
    /// Reads the stats of the mount at a mount point.
    pub fn read(mount_point: &Path) -> io::Result<Self> {
        let mut text = vec![0; XATTR_BYTES_MAX];
        let bytes = rustix::fs::getxattr(mount_point, STATS_XATTR, &mut text[..])?;
        Ok(serde_json::from_slice(&text[..bytes])?)
    }

    /// Adds the cluster's totals, if the mount has the key and the leader answers within 250 ms.
    #[must_use]
    pub fn with_prefetch(self, mount_point: &Path) -> Self {
        let mut text = vec![0; XATTR_BYTES_MAX];
        let bytes = rustix::fs::getxattr(mount_point, PREFETCH_XATTR, &mut text[..]).unwrap_or(0);
        Self { prefetch: serde_json::from_slice(&text[..bytes]).ok(), ..self }
    }

    /// Adds what the caller may see of the mount's activity. If calls wait, this may take half a
    /// second. A mount of an earlier release shows none.
    #[must_use]
    pub fn with_activity(self, mount_point: &Path) -> Self {
        let mut text = vec![0; XATTR_BYTES_MAX];
        let bytes = rustix::fs::getxattr(mount_point, ACTIVITY_XATTR, &mut text[..]).unwrap_or(0);
        Self { activity: serde_json::from_slice(&text[..bytes]).unwrap_or_default(), ..self }
    }

    /// Like [`Self::read`], through an open directory of the mount. This also works after the mount
    /// was detached.
    pub fn read_through(dir: &std::fs::File) -> io::Result<Self> {
        let mut text = vec![0; XATTR_BYTES_MAX];
        let bytes = rustix::fs::fgetxattr(dir, STATS_XATTR, &mut text[..])?;
        Ok(serde_json::from_slice(&text[..bytes])?)
    }

    /// The difference between these stats and an `earlier` sample. Memory sizes are not subtracted:
    /// they are those of `self`.
    #[must_use]
    pub fn delta_since(&self, earlier: &Self) -> Self {
        let calls = self.calls.iter().map(|(name, calls)| {
            (
                name.clone(),
                calls.delta_since(earlier.calls.get(name).unwrap_or(&FuseRequestStats::default())),
            )
        });
        let (now, before) = (&self.passthrough, &earlier.passthrough);
        Self {
            elapsed_ms: self.elapsed_ms.saturating_sub(earlier.elapsed_ms),
            calls: calls.filter(|(_, calls)| *calls != FuseRequestStats::default()).collect(),
            client: self.client.delta_since(&earlier.client),
            local_cache: self
                .local_cache
                .as_ref()
                .map(|cache| cache.delta_since(&earlier.local_cache.clone().unwrap_or_default())),
            passthrough: PassthroughStats {
                frozen_opens: now.frozen_opens.saturating_sub(before.frozen_opens),
                refusals: now.refusals.saturating_sub(before.refusals),
                ..now.clone()
            },
            prefetch: self.prefetch.zip(earlier.prefetch).map(|(now, before)| now.since(before)),
            activity: self.activity.delta_since(&earlier.activity),
            ..*self
        }
    }
}

/// Returns the value of [`PREFETCH_XATTR`].
pub(crate) async fn fetch_prefetch_totals(fs: &FileSystem) -> Option<Vec<u8>> {
    let cluster = fs.cluster();
    // The leader would refuse a user, and note each refusal in the audit trail.
    (!cluster.is_synthetic_ancestor(InodeId::ROOT)).then_some(())?;
    let call = cluster.ask_leader(AdminCall::Status, PREFETCH_TOTALS_TIMEOUT);
    let status = tokio::time::timeout(PREFETCH_TOTALS_TIMEOUT, call).await.ok()?.ok()?;
    serde_json::to_vec(&PrefetchTotals::from_counters(&status.into_status().ok()?.counters)).ok()
}

#[derive(Debug, Default)]
struct FuseRequestCounters {
    started_count: AtomicU64,
    total_latency_ns: AtomicU64,
    latency_buckets: [AtomicU64; LATENCY_BUCKET_COUNT],
}

/// Counts and times the kernel's requests to one mount, by kind of request.
#[derive(Debug)]
pub struct FuseRequestMeter {
    pub(crate) mounted_at: Instant,
    counters_by_kind: [FuseRequestCounters; REQUEST_KINDS.len()],
    passthrough: Mutex<PassthroughStats>,
}

impl Default for FuseRequestMeter {
    fn default() -> Self {
        Self {
            mounted_at: Instant::now(),
            counters_by_kind: std::array::from_fn(|_| FuseRequestCounters::default()),
            passthrough: Mutex::default(),
        }
    }
}

/// The kind and the start time of a FUSE request in progress, for measuring its latency.
#[derive(Debug)]
#[must_use]
pub(crate) struct FuseRequestTimer(RequestKind, Instant);

impl FuseRequestMeter {
    pub(crate) fn passthrough(&self) -> MutexGuard<'_, PassthroughStats> {
        self.passthrough.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a kernel request when it starts. So a program that reads the stats right after its
    /// call has returned always finds that call counted.
    pub(crate) fn begin_request(&self, call: RequestKind) -> FuseRequestTimer {
        self.counters_by_kind[call as usize].started_count.fetch_add(1, Relaxed);
        FuseRequestTimer(call, Instant::now())
    }

    /// Records the latency of a FUSE request that has just ended.
    pub(crate) fn end_request(&self, FuseRequestTimer(call, at): FuseRequestTimer) {
        let (counter, took) = (&self.counters_by_kind[call as usize], at.elapsed());
        let bucket = LATENCY_BUCKET_BOUNDS_US
            .partition_point(|bound| u128::from(*bound) * 1_000 < took.as_nanos());
        counter.total_latency_ns.fetch_add(took.as_nanos() as u64, Relaxed);
        counter.latency_buckets[bucket].fetch_add(1, Relaxed);
    }

    /// The stats since the mount's current server process started.
    pub fn mount_stats(&self, fs: &FileSystem) -> MountStats {
        let used = REQUEST_KINDS
            .iter()
            .zip(&self.counters_by_kind)
            .filter(|(_, c)| c.started_count.load(Relaxed) > 0);
        let calls = used.map(|(call, counter)| {
            let calls = FuseRequestStats {
                buckets: counter.latency_buckets.each_ref().map(|count| count.load(Relaxed)),
                total_us: counter.total_latency_ns.load(Relaxed) / 1_000,
                count: counter.started_count.load(Relaxed),
            };
            (call.name(), calls)
        });
        let (resident_bytes, resident_bytes_max) = ebb_http::metrics::current_and_peak_rss_bytes();
        MountStats {
            pid: std::process::id(),
            elapsed_ms: self.mounted_at.elapsed().as_millis() as u64,
            calls: calls.collect(),
            client: fs.stats(),
            local_cache: fs.cluster().local_cache_stats(),
            passthrough: self.passthrough().clone(),
            prefetch: None,
            activity: MountActivity::default(),
            resident_bytes,
            resident_bytes_max,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentile_is_the_bound_of_its_bucket() {
        let mut calls = FuseRequestStats::default();
        (calls.buckets[1], calls.buckets[4], calls.buckets[LATENCY_BUCKET_COUNT - 1]) = (98, 1, 1);
        let within = [50, 98, 99, 100].map(|percent| calls.latency_percentile_us(percent));
        assert_eq!(within, [Some(30), Some(30), Some(1_000), None]);
    }
}
