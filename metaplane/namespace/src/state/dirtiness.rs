//! `Clean → Dirty(g) → Sealing(g) → Flushing(g) → Clean | Dirty(g+1)` (PROTOCOL §2–3).
//!
//! An inode is Clean only when S3 confirmed the object that has exactly its generation, at the key
//! of its path (I3). The generation in Dirty is [`Inode::generation`].

use crate::state::inode::Inode;
use ebb_dataplane_protocol::{Generation, InodeId};
use ebb_metaplane_protocol::{FsError, Time};
use rkyv::{Archive, Deserialize, Serialize};

/// Where an inode is in the flush cycle, from its first change until S3 has it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// S3 has the inode's current content and attributes.
    Clean,
    /// The inode has changes that S3 doesn't have yet, and no flush is running.
    Dirty,
    /// The primaries are sealing the inode's current generation. No write grant is issued until
    /// they are done.
    Sealing(Flush),
    /// The sealed generation is being uploaded to S3.
    Flushing(Flush),
}

/// The state of an inode's running flush.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Flush {
    /// The generation that the flush seals and uploads.
    pub(crate) generation: Generation,
    pub(crate) via_temporary: bool,
    /// Whether the data nodes were asked to seal the file. If so, they keep its data pinned until
    /// they are told how the flush ended.
    pub(crate) needs_seal: bool,
    /// A writer's session has ended during the seal. If the flush is aborted, the file must still
    /// be fenced.
    pub(crate) fence: bool,
    /// The smallest size in bytes to which the file was truncated since the flush began. The
    /// uploaded object is valid only up to this offset (§3).
    pub(crate) limit: u64,
    /// The nonce that identifies the upload request. Set only in the phase `Flushing`.
    pub(crate) nonce: u128,
    /// The S3 key to which the object is uploaded.
    pub(crate) key: String,
    /// The version of the attributes (the inode's `meta_version`) that the uploaded object carries.
    pub(crate) meta_version: u64,
    /// The upload is a server-side copy of the whole backing object, with new attributes or a new
    /// key but no new bytes.
    pub(crate) copies_base: bool,
    /// How many bytes of the old backing object were valid when the upload was planned.
    pub(crate) old_valid_bytes: u64,
}

impl Phase {
    /// Encodes the phase as the value of a dirty queue record: 0 if no flush is running, 1 for
    /// sealing, 2 for uploading.
    pub(crate) fn stage(&self) -> u8 {
        match self {
            Self::Clean | Self::Dirty => 0,
            Self::Sealing(_) => 1,
            Self::Flushing(_) => 2,
        }
    }
}

impl Inode {
    /// Marks a clean inode as dirty, so that it is flushed to S3. The root directory stays clean,
    /// because it has no object.
    pub(crate) fn mark_dirty(&mut self, now: Time) {
        // A file whose data was lost stays clean, because there is nothing to upload.
        if self.phase == Phase::Clean && self.id != InodeId::ROOT && !self.lost {
            self.phase = Phase::Dirty;
            self.dirty_since = now;
        }
    }

    /// Advances the ctime after a change that clients can see. The ctime always rises, even if the
    /// clock hasn't: clients use it to tell which of two replies is newer.
    pub(crate) fn advance_ctime(&mut self, now: Time) {
        self.ctime = now.max(Time(self.ctime.0.saturating_add(1)));
    }

    /// Records a change of attributes: advances the ctime and the attribute version, and makes the
    /// inode dirty.
    pub(crate) fn record_attr_change(&mut self, now: Time) {
        self.record_attr_change_at(now, now);
    }

    /// Like [`Self::record_attr_change`], but uses the client's time `at` as the ctime, because the
    /// client's programs have already seen that time.
    pub(crate) fn record_attr_change_at(&mut self, at: Time, now: Time) {
        self.meta_version += 1;
        self.advance_ctime(at.min(now));
        self.mark_dirty(now);
    }

    /// Returns the highest generation that is sealed, fenced or uploaded. Write grants must have a
    /// higher generation.
    pub(crate) fn last_closed_generation(&self) -> Generation {
        let flushing = match &self.phase {
            Phase::Sealing(f) | Phase::Flushing(f) => f.generation,
            _ => Generation(0),
        };
        self.sealed_up_to.max(self.layout.clean_generation).max(flushing)
    }

    /// Moves the inode to a generation that isn't sealed yet. A running flush then sees that the
    /// file has changed again, and leaves it dirty.
    pub(crate) fn advance_to_open_generation(&mut self) {
        self.generation = self.generation.max(self.last_closed_generation().next());
    }

    /// Whether data nodes may have bytes of the file that S3 doesn't have.
    pub(crate) fn may_hold_dirty_data(&self) -> bool {
        self.is_file() && self.alloc_limit > 0 && self.generation > self.layout.clean_generation
    }

    /// Whether a fence or an aborted flush has closed an earlier generation, and some primaries may
    /// not have sealed that generation yet.
    pub(crate) fn may_be_fenced(&self) -> bool {
        let sealed = match &self.phase {
            // The generation of a running flush doesn't count: either every primary has sealed it,
            // or truncates are refused until they have.
            Phase::Sealing(f) | Phase::Flushing(f) => f.generation,
            Phase::Clean | Phase::Dirty => Generation(0),
        };
        self.sealed_up_to > self.layout.clean_generation.max(sealed)
    }

    /// Whether the inode's backing object is at `key`, and has the inode's current size and
    /// attributes.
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
