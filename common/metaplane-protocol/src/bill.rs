//! The bill: bytes times time, by volume and hour (R124).

use crate::attr::Time;
use ebb_dataplane_protocol::{UserId, VolumeId};
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of lines in one reply. In a longer bill, the smallest jobs are summed up by user.
pub const LINES_MAX: usize = 10_000;

/// The hour of a time, counted from 1970.
pub fn hour_of(time: Time) -> u64 {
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
pub struct Used {
    /// The sizes of its files, wherever their bytes are. Exact.
    pub stored: u128,
    /// Its blocks on devices of data nodes, with all their copies. From samples.
    pub device: u128,
    /// Its blocks in memory nodes. From samples.
    pub memory: u128,
}

impl Used {
    /// The sum of two usages.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.with(other, u128::saturating_add)
    }

    /// The usage that was added since the earlier value `before`.
    #[must_use]
    pub fn since(self, before: Self) -> Self {
        self.with(before, u128::saturating_sub)
    }

    fn with(self, other: Self, f: fn(u128, u128) -> u128) -> Self {
        let (stored, device) = (f(self.stored, other.stored), f(self.device, other.device));
        Self { stored, device, memory: f(self.memory, other.memory) }
    }
}

/// The bytes of a volume that data nodes hold now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Cached {
    /// On devices.
    pub device: u64,
    /// In memory nodes.
    pub memory: u64,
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
pub struct Line {
    /// The user who pays.
    pub owner: UserId,
    /// That user's name; empty for [`UserId::OPERATOR`].
    pub user: String,
    /// The path of the volume or the job, with a slash at its start.
    pub path: String,
    /// What it has used.
    pub used: Used,
}

/// The lines of a metadata shard that may not be in the bucket yet, by hour.
pub type Hours = Vec<(u64, Vec<Line>)>;

/// The result of a usage scan: the bytes that data nodes hold of each volume.
pub type UsageScan = Vec<(VolumeId, Cached)>;
