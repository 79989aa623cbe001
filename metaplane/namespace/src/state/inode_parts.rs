//! Parts of an inode's record, and what an inode adds to counters and quotas. The rules that change
//! them are in the folders of their topics.

use crate::state::counters::Counter;
use ebb_dataplane_protocol::{STRIPE_BYTES, SessionId, VolumeId};
use ebb_metaplane_protocol::Time;
use rkyv::{Archive, Deserialize, Serialize};

/// How much of a directory's key prefix has been listed from S3.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Origin {
    /// The listing is complete, so a name without a directory entry doesn't exist.
    Complete,
    /// The listing is not complete, so S3 may have names that the directory lacks.
    Listing {
        /// The start-after token for the next page of the listing. Empty: no page was listed yet.
        continuation: String,
    },
}

/// Additional state of a directory's inode.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Directory {
    pub(crate) origin: Origin,
    /// When the directory's listing from S3 was completed.
    pub(crate) listed: Time,
    /// Number of directories in this subtree, including this one, that aren't completely listed
    /// from S3. The directory can be renamed only at zero.
    pub(crate) incomplete: u64,
    /// Maximum length in bytes of the S3 keys below this directory, without its own prefix. A
    /// rename uses it to check that no key becomes too long.
    pub(crate) deepest: u32,
    /// The session to which the directory was delegated, and that session's delegation stamp at the
    /// time. The delegation is valid while the stamp is current ([`crate::clients::delegation`]).
    pub(crate) delegation: Option<(SessionId, u64)>,
    /// The directory must have no marker object: while it is clean and has no backing object, an
    /// old marker at its S3 key is deleted ([`crate::tree::object`]).
    pub(crate) wants_no_marker: bool,
}

impl Directory {
    pub(crate) fn complete(now: Time) -> Self {
        Self {
            origin: Origin::Complete,
            listed: now,
            incomplete: 0,
            deepest: 0,
            delegation: None,
            wants_no_marker: false,
        }
    }
    pub(crate) fn is_complete(&self) -> bool {
        matches!(self.origin, Origin::Complete)
    }
    pub(crate) fn listing() -> Self {
        let origin = Origin::Listing { continuation: String::new() };
        Self {
            origin,
            listed: Time(0),
            incomplete: 1,
            deepest: 0,
            delegation: None,
            wants_no_marker: false,
        }
    }
}

/// The sequence numbers of the last commands that have changed and used an inode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct LastUse {
    /// Sequence number of the last command that changed the inode's content, attributes or names.
    pub(crate) changed: u64,
    /// Sequence number of the last command that changed the inode, opened it for writing, or locked
    /// it.
    pub(crate) used: u64,
}

impl LastUse {
    pub(crate) fn note_change(&mut self, sequence: u64) {
        self.changed = self.changed.max(sequence);
        self.note_use(sequence);
    }

    pub(crate) fn note_use(&mut self, sequence: u64) {
        self.used = self.used.max(sequence);
    }
}

/// The first bytes of a file's inline data, up to this many, don't count toward the limit of inline
/// data: the file's other records take that much space anyway. The rest is called the data's
/// *weight*.
const UNCHARGED_INLINE_BYTES: u64 = 2 << 10;

/// Returns how many of a file's `bytes` of inline data count toward the limit of inline data.
pub(crate) fn inline_data_weight(bytes: usize) -> u64 {
    (bytes as u64).saturating_sub(UNCHARGED_INLINE_BYTES)
}

/// The size of an inode's inline data, and whether it counts toward the share of jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct InlineCharge {
    pub(crate) bytes: u32,
    pub(crate) in_job: bool,
}

impl InlineCharge {
    /// Returns the bytes that the inline data adds to the counter of all inline data, and to that
    /// of jobs.
    pub(crate) fn counts(self) -> [(Counter, i64); 2] {
        let weight = inline_data_weight(self.bytes as usize) as i64;
        [(Counter::InlineBytes, weight), (Counter::JobInlineBytes, weight * i64::from(self.in_job))]
    }
}

/// The usage that one inode adds to the quota account of its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Charge {
    pub(crate) volume: VolumeId,
    pub(crate) usage: Usage,
}

impl Charge {
    /// The charge of an inode that doesn't exist.
    pub(crate) const NONE: Self = Self {
        volume: VolumeId::NONE,
        usage: Usage { names: 0, bytes: 0, unlinked_bytes: 0, unlinked_files: 0, inline_bytes: 0 },
    };
}

/// How much of a quota is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(crate) names: u64,
    pub(crate) bytes: u64,
    /// The part of `bytes` that belongs to unlinked files which are still open.
    pub(crate) unlinked_bytes: u64,
    pub(crate) unlinked_files: u64,
    /// Bytes of inline data that count toward its limit ([`crate::tree::inline_data`]).
    pub(crate) inline_bytes: u64,
}

/// Rounds `end` up to whole stripes, at least one.
pub(crate) fn round_up_to_stripes(end: u64) -> u64 {
    end.max(1).div_ceil(STRIPE_BYTES) * STRIPE_BYTES
}
