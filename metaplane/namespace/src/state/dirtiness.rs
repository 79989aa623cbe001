//! `Clean → Dirty(g) → Sealing(g) → Flushing(g) → Clean | Dirty(g+1)` (PROTOCOL §2–3).
//!
//! An inode is Clean only when S3 confirmed the object that has exactly its generation, at the key
//! of its path (I3). The generation in Dirty is [`Inode::generation`].

use crate::state::inode::Inode;
use ebb_dataplane_protocol::{Generation, InodeId};
use ebb_metaplane_protocol::{FsError, Time};
use rkyv::{Archive, Deserialize, Serialize};

/// State of an inode between a write and S3.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// S3 has all of it.
    Clean,
    /// S3 lacks some of it.
    Dirty,
    /// The primaries are ending the generation. No higher one is granted yet.
    Sealing(Flush),
    /// The sealed generation is being stored in S3.
    Flushing(Flush),
}

/// A running flush.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Flush {
    /// The generation that the flush ends.
    pub(crate) generation: Generation,
    pub(crate) via_temporary: bool,
    /// Whether nodes were asked to seal: they keep pins until they get a notice.
    pub(crate) needs_seal: bool,
    /// A writer's session ended meanwhile: if the seal is given up, fence instead.
    pub(crate) fence: bool,
    /// The smallest size that a truncate has set since the flush began. The new object is valid
    /// only up to there (§3).
    pub(crate) limit: u64,
    /// The nonce of its request (only in Flushing).
    pub(crate) nonce: u128,
    /// The key of its request.
    pub(crate) key: String,
    /// The inode's `meta_version` in the object.
    pub(crate) meta_version: u64,
    /// The object is a copy of the whole base with other attributes, without new bytes.
    pub(crate) copies_base: bool,
    /// Valid bytes of the old object when the plan was made.
    pub(crate) old_valid_bytes: u64,
}

impl Phase {
    /// The stage in the dirty queue.
    pub(crate) fn stage(&self) -> u8 {
        match self {
            Self::Clean | Self::Dirty => 0,
            Self::Sealing(_) => 1,
            Self::Flushing(_) => 2,
        }
    }
}

impl Inode {
    /// Marks the inode as dirty. The root has no object.
    pub(crate) fn mark_dirty(&mut self, now: Time) {
        // A lost file has nothing to store.
        if self.phase == Phase::Clean && self.id != InodeId::ROOT && !self.lost {
            self.phase = Phase::Dirty;
            self.dirty_since = now;
        }
    }

    /// Notes a visible change. The ctime always rises, whatever the clock shows, and also within
    /// one log entry: clients use it to find the newer of two replies.
    pub(crate) fn advance_ctime(&mut self, now: Time) {
        self.ctime = now.max(Time(self.ctime.0.saturating_add(1)));
    }

    /// Notes a change of attributes, which S3 doesn't have yet.
    pub(crate) fn record_attr_change(&mut self, now: Time) {
        self.record_attr_change_at(now, now);
    }

    /// Like [`Self::record_attr_change`], for a change that a client has made, and already shown, at its own
    /// time `at`.
    pub(crate) fn record_attr_change_at(&mut self, at: Time, now: Time) {
        self.meta_version += 1;
        self.advance_ctime(at.min(now));
        self.mark_dirty(now);
    }

    /// The highest generation that is sealed, fenced or stored. No grant may name it or a lower
    /// one.
    pub(crate) fn last_closed_generation(&self) -> Generation {
        let flushing = match &self.phase {
            Phase::Sealing(f) | Phase::Flushing(f) => f.generation,
            _ => Generation(0),
        };
        self.sealed_up_to.max(self.layout.clean_generation).max(flushing)
    }

    /// Advances to a generation that is still open, so that a running flush notices the write or
    /// truncate.
    pub(crate) fn advance_to_open_generation(&mut self) {
        self.generation = self.generation.max(self.last_closed_generation().next());
    }

    /// Whether nodes may have data that S3 doesn't have.
    pub(crate) fn may_hold_dirty_data(&self) -> bool {
        self.is_file() && self.alloc_limit > 0 && self.generation > self.layout.clean_generation
    }

    /// Whether a fence, or a flush that was given up, has ended an earlier generation while its
    /// seals may not have reached every primary yet.
    pub(crate) fn may_be_fenced(&self) -> bool {
        let sealed = match &self.phase {
            // A running flush doesn't count: its seals have reached every primary, or truncates
            // wait for them.
            Phase::Sealing(f) | Phase::Flushing(f) => f.generation,
            Phase::Clean | Phase::Dirty => Generation(0),
        };
        self.sealed_up_to > self.layout.clean_generation.max(sealed)
    }

    /// Whether S3 has exactly this inode at `key`.
    pub(crate) fn matches_object_at(&self, key: &str) -> bool {
        let Some(b) = &self.layout.backing else { return false };
        b.key == key
            && self.meta_version == self.stored_meta
            && (!self.is_file() || (b.length == self.size && b.limit >= b.length))
    }

    pub(crate) fn refuse_while_sealing(&self) -> Result<(), FsError> {
        match self.phase {
            Phase::Sealing(_) => Err(crate::again(crate::why::SEALING)),
            _ => Ok(()),
        }
    }
}
