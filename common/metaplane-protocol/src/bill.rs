//! The bill: storage used over time, in bytes times milliseconds, by volume and hour (R124).

use crate::attr::UnixNanos;
use ebb_dataplane_protocol::{UserId, VolumeId};
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of lines in one reply. In a longer bill, the smallest jobs are summed up by user.
pub const BILL_LINES_MAX: usize = 10_000;

/// Converts a time to whole hours since 1970.
pub fn hours_since_epoch(time: UnixNanos) -> u64 {
    (time.0 / 3_600_000_000_000).max(0) as u64
}

/// What a volume has used, in bytes times milliseconds.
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
pub struct ByteMillisUsage {
    /// The exact size of the volume's files, wherever their bytes are, in byte-milliseconds.
    pub stored: u128,
    /// The volume's blocks on devices of data nodes, with all copies, in byte-milliseconds.
    /// Estimated from samples.
    pub device: u128,
    /// The volume's blocks in memory nodes, in byte-milliseconds. Estimated from samples.
    pub memory: u128,
}

impl ByteMillisUsage {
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
    /// Bytes on the devices of data nodes.
    pub device_bytes: u64,
    /// Bytes in memory nodes.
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
    /// The path of the volume or the job, with a slash at its start.
    pub path: String,
    /// The storage that the volume or job has used.
    pub used: ByteMillisUsage,
}

/// A metadata shard's lines of the bill that may not be stored in the bucket yet, grouped by hour
/// since 1970.
pub type BillLinesByHour = Vec<(u64, Vec<BillLine>)>;

/// The result of a usage scan: the bytes that data nodes hold of each volume.
pub type CachedBytesByVolume = Vec<(VolumeId, VolumeCachedBytes)>;
