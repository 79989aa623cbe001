//! Counts and times the kernel's requests.

use crate::kernel::Operation;
use ebb_rpc::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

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

/// The kind of a request, and the name in its directory that it is about. `None`: the request is
/// answered at once, or needs no answer.
pub(crate) fn kind_and_name<'a>(operation: &Operation<'a>) -> Option<(RequestKind, &'a [u8])> {
    use Operation as Op;
    use RequestKind::*;
    Some(match *operation {
        Op::Lookup(name) => (Lookup, name),
        Op::Symlink { name, .. } => (Symlink, name),
        Op::Mknod { name, .. } => (Mknod, name),
        Op::Mkdir { name, .. } => (Mkdir, name),
        Op::Unlink(name) => (Unlink, name),
        Op::Rmdir(name) => (Rmdir, name),
        Op::Rename { name, .. } => (Rename, name),
        Op::Link { name, .. } => (Link, name),
        Op::Create { name: Some(name), .. } => (Create, name),
        Op::Create { name: None, .. } => (Tmpfile, b""),
        Op::Getattr(_) | Op::Access { .. } => (Getattr, b""),
        Op::Setattr { .. } => (Setattr, b""),
        Op::Readlink => (Readlink, b""),
        Op::Open { .. } => (Open, b""),
        Op::Read(_) => (Read, b""),
        Op::Write(..) => (Write, b""),
        Op::Flush(..) => (Flush, b""),
        Op::Release(_) => (Release, b""),
        Op::Fsync(_) => (Fsync, b""),
        Op::Fallocate { .. } => (Fallocate, b""),
        Op::Getlk(..) => (Getlk, b""),
        Op::Setlk { .. } => (Setlk, b""),
        Op::Readdir { is_plus, .. } => (if is_plus { Readdirplus } else { Readdir }, b""),
        Op::Fsyncdir => (Fsyncdir, b""),
        Op::Syncfs => (Syncfs, b""),
        Op::Statfs => (Statfs, b""),
        Op::Setxattr { .. } => (Setxattr, b""),
        Op::Getxattr { .. } => (Getxattr, b""),
        Op::Listxattr { .. } => (Listxattr, b""),
        Op::Removexattr(_) => (Removexattr, b""),
        Op::Init(_) | Op::Destroy | Op::Interrupt(_) | Op::Forget(_) | Op::Refused(_) => {
            return None;
        }
        Op::Opendir | Op::Releasedir(_) => return None,
    })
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

    pub(crate) fn delta_since(&self, earlier: &Self) -> Self {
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
        self.passthrough.lock()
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

    /// The stats of each kind of request that has occurred, by its name.
    pub(crate) fn stats_by_kind(&self) -> BTreeMap<String, FuseRequestStats> {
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
        calls.collect()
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
