//! Parts of an inode's record, and what an inode adds to counters and quotas. The rules that change
//! them are in the folders of their topics.

use crate::state::counters::Counter;
use ebb_dataplane_protocol::{STRIPE_BYTES, SessionId, VolumeId};
use ebb_metaplane_protocol::Time;
use rkyv::{Archive, Deserialize, Serialize};

/// How far a directory's prefix was listed.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Origin {
    /// Completely: a name without an entry doesn't exist.
    Complete,
    /// Up to this start-after token (empty: not at all).
    Listing {
        /// Where the next page begins.
        continuation: String,
    },
}

/// Additional state of a directory's inode.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Directory {
    pub(crate) origin: Origin,
    /// When it became completely listed.
    pub(crate) listed: Time,
    /// Incompletely listed directories of this subtree, with itself. A rename needs zero.
    pub(crate) incomplete: u64,
    /// Maximum length of the keys below, relative to this directory, so that a rename makes no key
    /// too long.
    pub(crate) deepest: u32,
    /// The session that has the delegation of the names here, and the delegation's stamp
    /// ([`crate::clients::delegation`]).
    pub(crate) delegation: Option<(SessionId, u64)>,
    /// While the directory is implied, a former marker at its key is deleted
    /// ([`crate::tree::object`]).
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

/// The sequences of the last commands that have used an inode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct LastUse {
    /// The last change of its content, its attributes or its names.
    pub(crate) changed: u64,
    /// The last change, open for writing, or lock.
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

/// The *weight* of a file's inline data is its size less this many bytes: the file's other records
/// take that much space anyway.
const UNCHARGED_INLINE_BYTES: u64 = 2 << 10;

/// How much inline data of this size counts toward the limit.
pub(crate) fn inline_data_weight(bytes: usize) -> u64 {
    (bytes as u64).saturating_sub(UNCHARGED_INLINE_BYTES)
}

/// An inode's inline data, as the table and the counters account for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct InlineCharge {
    pub(crate) bytes: u32,
    pub(crate) in_job: bool,
}

impl InlineCharge {
    /// What the inline data adds to each counter.
    pub(crate) fn counts(self) -> [(Counter, i64); 2] {
        let weight = inline_data_weight(self.bytes as usize) as i64;
        [(Counter::InlineBytes, weight), (Counter::JobInlineBytes, weight * i64::from(self.in_job))]
    }
}

/// What an inode adds to the account of its volume.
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
    /// The part of `bytes` that belongs to unlinked files.
    pub(crate) unlinked_bytes: u64,
    pub(crate) unlinked_files: u64,
    /// The weight of its inline data ([`crate::tree::inline_data`]).
    pub(crate) inline_bytes: u64,
}

/// Rounds `end` up to whole stripes, at least one.
pub(crate) fn round_up_to_stripes(end: u64) -> u64 {
    end.max(1).div_ceil(STRIPE_BYTES) * STRIPE_BYTES
}
