//! Gives a mount's stats to `ebb stats`.
//!
//! The stats are the value of an extended attribute that listxattr(2) doesn't show. The attribute
//! is in the `system.` namespace, where the kernel checks no permission, and therefore sends no
//! getattr request first. So reading the stats at the mount point changes no counter, and works
//! while the cluster doesn't answer.

use crate::kernel::meter::{FuseRequestMeter, FuseRequestStats, PassthroughStats};
use crate::requests::activity::{ACTIVITY_XATTR, MountActivity};
use ebb_client::{ClientStats, FileSystem, InodeId, LocalCacheStats};
use ebb_metaplane_protocol::AdminCall;
use ebb_metaplane_protocol::prefetch::PrefetchTotals;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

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

/// Reads the extended attribute `name` of a mount point, whose value is JSON.
fn read_json_xattr<T: DeserializeOwned>(mount_point: &Path, name: &str) -> io::Result<T> {
    let mut text = vec![0; XATTR_BYTES_MAX];
    let bytes = rustix::fs::getxattr(mount_point, name, &mut text[..])?;
    Ok(serde_json::from_slice(&text[..bytes])?)
}

impl MountStats {
    /// Reads the stats of the mount at a mount point.
    pub fn read(mount_point: &Path) -> io::Result<Self> {
        read_json_xattr(mount_point, STATS_XATTR)
    }

    /// Adds the cluster's totals, if the mount has the key and the leader answers within 250 ms.
    #[must_use]
    pub fn with_prefetch(self, mount_point: &Path) -> Self {
        Self { prefetch: read_json_xattr(mount_point, PREFETCH_XATTR).ok(), ..self }
    }

    /// Adds what the caller may see of the mount's activity. If calls wait, this may take half a
    /// second. A mount of an earlier release shows none.
    #[must_use]
    pub fn with_activity(self, mount_point: &Path) -> Self {
        Self { activity: read_json_xattr(mount_point, ACTIVITY_XATTR).unwrap_or_default(), ..self }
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
            let before = earlier.calls.get(name).copied().unwrap_or_default();
            (name.clone(), calls.delta_since(&before))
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

impl FuseRequestMeter {
    /// The stats since the mount's current server process started.
    pub fn mount_stats(&self, fs: &FileSystem) -> MountStats {
        let (resident_bytes, resident_bytes_max) = ebb_http::metrics::current_and_peak_rss_bytes();
        MountStats {
            pid: std::process::id(),
            elapsed_ms: self.mounted_at.elapsed().as_millis() as u64,
            calls: self.stats_by_kind(),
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
