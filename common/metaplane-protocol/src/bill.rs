//! The bill: storage used over time, in bytes times milliseconds, by volume and hour (R124).

use crate::attr::UnixNanos;
use ebb_dataplane_protocol::codec::Since;
use ebb_dataplane_protocol::{UserId, VolumeId};
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of lines in one reply with the storage bill. Each volume and each job (a
/// temporary directory) has a line. If there are too many lines, the jobs with the least usage are
/// merged into one line per user.
pub const BILL_LINES_MAX: usize = 10_000;

/// Converts a time to whole hours since 1970.
pub fn hours_since_epoch(time: UnixNanos) -> u64 {
    (time.0 / 3_600_000_000_000).max(0) as u64
}

/// The storage that a volume has used over time, in bytes times milliseconds. File sizes, space on
/// devices and space in RAM are counted separately.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct StorageByteMillis {
    /// The total size of the volume's files multiplied by time, in byte-milliseconds. The value is
    /// exact, and doesn't depend on where the bytes are stored.
    pub stored: u128,
    /// The space that the volume takes on data nodes' devices multiplied by time, in
    /// byte-milliseconds. Includes all replicas. Estimated from samples.
    pub device: u128,
    /// The space that the volume takes on RAM-backed data nodes multiplied by time, in
    /// byte-milliseconds. Estimated from samples.
    pub memory: u128,
}

impl StorageByteMillis {
    /// The sum of two usages.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.combine_with(other, u128::saturating_add)
    }

    /// The usage that was added since the earlier value `before`.
    #[must_use]
    pub fn increase_since(self, before: Self) -> Self {
        self.combine_with(before, u128::saturating_sub)
    }

    fn combine_with(self, other: Self, f: fn(u128, u128) -> u128) -> Self {
        let (stored, device) = (f(self.stored, other.stored), f(self.device, other.device));
        Self { stored, device, memory: f(self.memory, other.memory) }
    }
}

/// The bytes of a volume that data nodes hold now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct VolumeCachedBytes {
    /// The bytes of the volume that are now on the storage devices of data nodes.
    pub device_bytes: u64,
    /// The bytes of the volume that are now on RAM-backed data nodes.
    pub memory_bytes: u64,
}

/// A line of the bill.
#[derive(
    Clone,
    Debug,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct BillLine {
    /// The user who pays.
    pub owner: UserId,
    /// The name of the user who pays; empty for [`UserId::OPERATOR`].
    pub user: String,
    /// The path of the billed directory, with a slash at its start. That directory is a volume, a
    /// kept path, or a job's temporary directory. A line that merges several jobs has the path
    /// `/.ebb/jobs`.
    pub path: String,
    /// The storage that the volume or job has used, in byte-milliseconds.
    pub used: StorageByteMillis,
    /// The bytes that were kept in the cache for this path, in byte-milliseconds (R287). The line
    /// of the path's volume has them, too, as space on devices.
    #[rkyv(with = Since<2>)]
    #[serde(default, skip_serializing_if = "is_zero")]
    pub kept: u128,
}

fn is_zero(number: &u128) -> bool {
    *number == 0
}

impl BillLine {
    /// Adds the usage of another line.
    pub fn add_usage_of(&mut self, other: &Self) {
        self.used = self.used.plus(other.used);
        self.kept = self.kept.saturating_add(other.kept);
    }
}

/// The storage usage that a metadata shard has recorded for billing, and may not yet have saved in
/// the S3 bucket. Each entry has an hour, as the number of hours since 1970, and the usage in that
/// hour.
pub type BillLinesByHour = Vec<(u64, Vec<BillLine>)>;

/// The result of a usage scan: the bytes that data nodes hold of each volume.
pub type CachedBytesByVolume = Vec<(VolumeId, VolumeCachedBytes)>;
