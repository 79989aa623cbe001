//! The phases that an inode goes through from a change until its flush to S3 (PROTOCOL R1–R10):
//!
//! `Clean → Dirty(g) → Sealing(g) → Flushing(g) → Clean | Dirty(g+1)`
//!
//! `g` is the write generation: the number of the flush that a write belongs to
//! ([`Inode::write_generation`]). An upload makes an inode clean only when S3 has confirmed an
//! object with exactly that generation's content, at the key of the inode's path (I3).

use crate::state::inode::Inode;
use ebb_dataplane_protocol::bucket_key::object_key;
use ebb_dataplane_protocol::{Generation, InodeId};
use ebb_metaplane_protocol::{FsError, RetryReason, UnixNanos};
use rkyv::{Archive, Deserialize, Serialize};

/// Where an inode is in the flush cycle, from its first change until S3 has it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) enum FlushPhase {
    /// There is nothing to flush, normally because S3 has the inode's current content and
    /// attributes. The root directory, a directory without a marker object, and a file whose data
    /// was lost are also clean.
    Clean,
    /// The inode has changes that S3 doesn't have yet, and no flush is running.
    Dirty,
    /// A flush has begun, and the primaries are being told to accept no more writes for it. No
    /// client gets new permission to write the file until they have confirmed.
    Sealing(RunningFlush),
    /// The primaries keep the file's content for this flush unchanged, and that content is being
    /// uploaded to S3.
    Flushing(RunningFlush),
}

/// The state of an inode's running flush.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct RunningFlush {
    /// The number of this flush (write generation). Each write carries the number of the flush that
    /// it belongs to. This flush makes the primaries refuse further writes with this number, and
    /// then uploads the accepted ones.
    pub(crate) sealed_generation: Generation,
    pub(crate) uses_temporary_s3_key: bool,
    /// Whether the flush has asked the data nodes to keep the file's blocks unchanged for the
    /// upload. If so, the nodes must be told how the flush ended, so that they release the blocks.
    pub(crate) has_pinned_blocks_on_nodes: bool,
    /// Whether a writer's session ended while the flush was still telling the primaries to stop
    /// accepting writes (`Sealing`). If the flush is then aborted, the primaries must still be told
    /// to refuse that writer's late writes.
    pub(crate) must_fence_writers_if_aborted: bool,
    /// The smallest size in bytes to which the file was truncated since the flush began. The
    /// uploaded object is valid only up to this offset (PROTOCOL R3–R10).
    pub(crate) smallest_truncated_size: u64,
    /// The nonce that identifies the upload request. Set only in the phase `Flushing`.
    pub(crate) request_nonce: u128,
    /// The S3 key to which the object is uploaded.
    pub(crate) s3_key: String,
    /// The version of the attributes (the inode's `attr_version`) that the uploaded object carries.
    pub(crate) attr_version: u64,
    /// Whether the flush only copies the file's existing S3 object within S3, because the
    /// attributes or the key have changed but no bytes.
    pub(crate) is_server_side_copy: bool,
    /// How many leading bytes of the file's previous S3 object were still part of the file, and not
    /// truncated away, when the upload was planned.
    pub(crate) backing_object_valid_bytes: u64,
}

impl FlushPhase {
    /// Encodes the phase as the byte that is stored in the queue of dirty inodes: 0 if no flush is
    /// running, 1 for `Sealing`, 2 for `Flushing`.
    pub(crate) fn encode_for_dirty_queue(&self) -> u8 {
        match self {
            Self::Clean | Self::Dirty => 0,
            Self::Sealing(_) => 1,
            Self::Flushing(_) => 2,
        }
    }
}

/// Whether `s3_key` is one of the cluster's own keys below `.ebb/`, in any bucket.
pub(crate) fn is_reserved_key(s3_key: &str) -> bool {
    object_key(s3_key).starts_with(".ebb/")
}

impl Inode {
    /// Marks a clean inode as dirty, so that it is flushed to S3. The root directory stays clean,
    /// because it has no object. So does a file whose data was lost.
    pub(crate) fn mark_dirty(&mut self, now: UnixNanos) {
        // A file whose data was lost stays clean, because there is nothing to upload.
        if self.flush_phase == FlushPhase::Clean && self.id != InodeId::ROOT && !self.is_data_lost {
            self.flush_phase = FlushPhase::Dirty;
            self.dirtied_at = now;
        }
    }

    /// Whether the inode's object has a temporary key, under which no listing shows it.
    pub(crate) fn is_spilled(&self) -> bool {
        self.layout.backing_object.as_ref().is_some_and(|object| is_reserved_key(&object.key))
    }

    pub(crate) fn is_being_flushed(&self) -> bool {
        matches!(self.flush_phase, FlushPhase::Sealing(_) | FlushPhase::Flushing(_))
    }

    /// Advances the ctime after a change that clients can see. The ctime always rises, even if the
    /// clock hasn't: clients use it to tell which of two replies is newer.
    pub(crate) fn advance_ctime(&mut self, now: UnixNanos) {
        self.ctime = now.max(UnixNanos(self.ctime.0.saturating_add(1)));
    }

    /// Records a change of attributes: advances the ctime and the attribute version, and makes the
    /// inode dirty.
    pub(crate) fn record_attr_change(&mut self, now: UnixNanos) {
        self.record_attr_change_at_client_time(now, now);
    }

    /// Like [`Self::record_attr_change`], but advances the ctime to the client's time
    /// `client_time`, because the client's programs have already seen that time. If `client_time`
    /// is later than `now`, uses `now` instead.
    pub(crate) fn record_attr_change_at_client_time(
        &mut self,
        client_time: UnixNanos,
        now: UnixNanos,
    ) {
        self.attr_version += 1;
        self.advance_ctime(client_time.min(now));
        self.mark_dirty(now);
    }

    /// Returns the highest write generation in which no more writes are allowed. A write generation
    /// is the number of the flush that a write belongs to. It is closed when that flush begins, or
    /// when its writers are fenced. New writes must use a higher number.
    pub(crate) fn highest_unwritable_generation(&self) -> Generation {
        let flushing = match &self.flush_phase {
            FlushPhase::Sealing(f) | FlushPhase::Flushing(f) => f.sealed_generation,
            _ => Generation(0),
        };
        self.highest_fenced_generation.max(self.layout.last_flushed_generation).max(flushing)
    }

    /// Makes sure that new writes belong to a flush that has not begun yet. Raises
    /// `write_generation`, the number of that flush, if writes with the current number are no
    /// longer allowed. A running flush then sees that the file has changed again, and leaves the
    /// file dirty.
    pub(crate) fn advance_to_writable_generation(&mut self) {
        self.write_generation =
            self.write_generation.max(self.highest_unwritable_generation().next());
    }

    /// Whether data nodes may have bytes of the file that S3 doesn't have.
    pub(crate) fn may_hold_dirty_data(&self) -> bool {
        self.is_file()
            && self.granted_write_offset_limit > 0
            && self.write_generation > self.layout.last_flushed_generation
    }

    /// Whether some primaries may still accept writes under permissions that the metadata plane has
    /// withdrawn. This can happen after the file's writers were fenced, or after a flush was
    /// aborted, because not every primary may have been told yet.
    pub(crate) fn may_have_incomplete_write_fence(&self) -> bool {
        let sealed = match &self.flush_phase {
            // Ignore the writes that belong to a running flush, because they can't race with a
            // truncate. Either every primary already refuses them, or truncates must wait until
            // every primary does.
            FlushPhase::Sealing(f) | FlushPhase::Flushing(f) => f.sealed_generation,
            FlushPhase::Clean | FlushPhase::Dirty => Generation(0),
        };
        self.highest_fenced_generation > self.layout.last_flushed_generation.max(sealed)
    }

    /// Whether the inode's backing object is at `key`, and has the inode's current size and
    /// attributes.
    pub(crate) fn matches_s3_object_at(&self, key: &str) -> bool {
        let Some(b) = &self.layout.backing_object else { return false };
        b.key == key
            && self.attr_version == self.attr_version_in_s3
            && (!self.is_file() || self.is_backing_object_whole())
    }

    /// Whether the file has a backing object of its own size, of which no truncate has cut a byte.
    pub(crate) fn is_backing_object_whole(&self) -> bool {
        let object = self.layout.backing_object.as_ref();
        object.is_some_and(|b| b.length == self.size && b.truncated_to_bytes >= b.length)
    }

    /// Asks for a retry if the attributes must first be read from S3 (R108).
    pub(crate) fn check_has_loaded_s3_attrs(&self) -> Result<(), FsError> {
        if self.has_loaded_s3_attrs {
            Ok(())
        } else {
            Err(crate::deferred(RetryReason::NeedsS3Attrs))
        }
    }

    pub(crate) fn refuse_while_flush_is_sealing(&self) -> Result<(), FsError> {
        match self.flush_phase {
            FlushPhase::Sealing(_) => Err(crate::deferred(RetryReason::FlushSealing)),
            _ => Ok(()),
        }
    }
}
