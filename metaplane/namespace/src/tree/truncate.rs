//! Truncates, and how a file's size follows from the writes that clients report (PROTOCOL R11–R17).
//!
//! A truncate does three things:
//! - It advances the file's write generation, a counter that each write carries. A running flush
//!   then sees that the file has changed, and can't mark it clean.
//! - It lowers the valid length of the backing S3 object, so that no read or copy goes past the new
//!   end.
//! - It is remembered, so that an earlier write can't make the file grow again, however late a
//!   client reports that write.
//!
//! A truncate is *pending* until all primaries have written it to their journals.

use crate::StateReader;
use crate::limits::PAST_TRUNCATES_PER_INODE_MAX;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::Inode;
use crate::state::inode_parts::round_up_to_stripes;
use ebb_dataplane_protocol::grant::PENDING_TRUNCATES_MAX;
use ebb_dataplane_protocol::{FILE_BYTES_MAX, Generation, InodeId, LayoutVersion, PendingTruncate};
use ebb_metaplane_protocol::flush::NotificationToPrimary;
use ebb_metaplane_protocol::{FsError, FsResult, RetryReason, UnixNanos};

impl StateReader<'_> {
    /// The newest write generation of a file that a truncate has cut. Fails if the file is gone.
    pub fn last_truncated_generation(&self, inode: InodeId) -> FsResult<Option<Generation>> {
        let n = self.inode(inode)?;
        Ok(n.past_truncates.last().map(|truncate| truncate.last_truncated_write_generation))
    }
}

impl Inode {
    /// Checks whether the file may be truncated or extended to `size` bytes now. Fails if `size`
    /// exceeds the maximum file size.
    ///
    /// Asks for a retry while a flush is just beginning, and the data nodes are being told to stop
    /// its writes. Also asks for a retry while the data nodes have yet to apply too many earlier
    /// truncates.
    pub(crate) fn check_resize(&self, size: u64) -> FsResult<()> {
        self.refuse_while_flush_is_sealing()?;
        if size > FILE_BYTES_MAX {
            return Err(FsError::TooLarge);
        }
        if self.may_hold_dirty_data() && self.layout.truncates.len() >= PENDING_TRUNCATES_MAX {
            return Err(crate::deferred(RetryReason::PendingTruncates));
        }
        Ok(())
    }

    /// Sets the file's size. Returns the notification that tells the primaries of the truncate, if
    /// they need one.
    ///
    /// Data nodes may have writes beyond `self.size` that no client has reported yet. So if the
    /// nodes may have dirty data, they are notified even when the size grows: the new size may cut
    /// off such writes.
    pub(crate) fn resize(
        &mut self,
        size: u64,
        now: UnixNanos,
    ) -> FsResult<Option<NotificationToPrimary>> {
        self.check_resize(size)?;
        let dirty_data = self.may_hold_dirty_data();
        if size == self.size && !dirty_data {
            return Ok(None);
        }
        let truncate = PendingTruncate {
            last_truncated_write_generation: self.write_generation,
            new_size_bytes: size,
        };
        // Advance the write generation, a counter that each write carries, so that writes after the
        // truncate can be told from writes before it. The new value must also be higher than the
        // generation that a running flush uploads.
        self.advance_to_writable_generation();
        self.write_generation =
            self.write_generation.max(truncate.last_truncated_write_generation.next());
        debug_assert!(
            self.write_generation > self.highest_unwritable_generation(),
            "R11: a running flush would miss the truncate"
        );
        if size < self.size || dirty_data {
            if let Some(b) = &mut self.layout.backing_object {
                b.truncated_to_bytes = b.truncated_to_bytes.min(size);
            }
            self.layout.inline_data_bytes =
                u64::from(self.layout.inline_data_bytes).min(size) as u32;
            if let FlushPhase::Flushing(f) = &mut self.flush_phase {
                f.smallest_truncated_size = f.smallest_truncated_size.min(size);
            }
            self.layout.version = LayoutVersion(self.layout.version.0 + 1);
        }
        let needs_notification =
            dirty_data || (size < self.size && self.granted_write_offset_limit > 0);
        self.size = size;
        self.renew_etag();
        self.mark_dirty(now);
        self.raise_granted_write_offset_limit(size)?;
        if !needs_notification {
            return Ok(None);
        }
        self.remember_truncate(truncate);
        self.layout.truncates.push(truncate);
        Ok(Some(NotificationToPrimary::ApplyLayout {
            inode: self.id,
            generation: truncate.last_truncated_write_generation,
            write_offset_limit: self.granted_write_offset_limit,
        }))
    }

    /// Raises `granted_write_offset_limit`, the offset up to which clients may write the file, to
    /// at least `end`. The limit is a multiple of the 16 MiB stripe size, and at least doubles when
    /// it rises, up to the maximum file size.
    pub(crate) fn raise_granted_write_offset_limit(&mut self, end: u64) -> FsResult<()> {
        if end > FILE_BYTES_MAX {
            return Err(FsError::TooLarge);
        }
        let need = round_up_to_stripes(end);
        if self.granted_write_offset_limit < need {
            self.granted_write_offset_limit =
                need.max(self.granted_write_offset_limit.saturating_mul(2)).min(FILE_BYTES_MAX);
        }
        Ok(())
    }

    /// Adds a truncate to the file's history. If a client later reports a write from before the
    /// truncate, the history stops that write from growing the file again.
    ///
    /// Removes older truncates to the same or a larger size, which are now redundant. So the
    /// history stays sorted by write generation and by size.
    fn remember_truncate(&mut self, truncate: PendingTruncate) {
        self.past_truncates.retain(|c| c.new_size_bytes < truncate.new_size_bytes);
        self.past_truncates.push(truncate);
        if self.past_truncates.len() > PAST_TRUNCATES_PER_INODE_MAX {
            // The list of remembered truncates is full, so forget the oldest. At worst, a client
            // later reports a write that this truncate had cut off. The file's size then grows to
            // that write's end, and the added part reads as zeros. No acknowledged bytes are lost.
            self.past_truncates.remove(0);
        }
    }

    /// Ensures that no write made so far can grow the file beyond `new_size_bytes`, even if a
    /// client or data node reports that write only later.
    pub(crate) fn cap_size_from_earlier_writes(&mut self, new_size_bytes: u64) {
        self.remember_truncate(PendingTruncate {
            last_truncated_write_generation: self.write_generation,
            new_size_bytes,
        });
    }

    /// Returns `end`, the end offset of a write, lowered to the smallest size that the file was
    /// truncated to after the write. `generation` is the write's generation number, which tells
    /// which truncates came later.
    pub(crate) fn end_offset_after_truncates(&self, generation: Generation, end: u64) -> u64 {
        self.past_truncates
            .iter()
            .filter(|c| c.last_truncated_write_generation >= generation)
            .fold(end, |e, c| e.min(c.new_size_bytes))
    }

    /// Grows the file to `end`, the end offset of writes that a client has reported, or that a
    /// flush has found on the primaries. A truncate that came after these writes caps the new size.
    pub(crate) fn extend_size_for_write(&mut self, generation: Generation, end: u64) {
        let end = self.end_offset_after_truncates(generation, end);
        if end > self.size {
            self.size = end;
            self.renew_etag();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_metaplane_protocol::FileKind;

    fn file() -> Inode {
        Inode::new(
            InodeId(2),
            FileKind::File,
            InodeId::ROOT,
            b"f",
            Default::default(),
            UnixNanos(0),
        )
    }

    #[test]
    fn a_late_end_is_clipped_by_every_later_truncate_and_by_none_before() {
        let mut n = file();
        let truncate = |generation, new_size_bytes| PendingTruncate {
            last_truncated_write_generation: Generation(generation),
            new_size_bytes,
        };
        for c in [truncate(1, 50), truncate(3, 20), truncate(5, 30)] {
            n.remember_truncate(c);
        }
        // The truncate at 20 makes the one at 50 redundant.
        assert_eq!(n.past_truncates, [truncate(3, 20), truncate(5, 30)]);
        assert_eq!(n.end_offset_after_truncates(Generation(1), 100), 20);
        assert_eq!(n.end_offset_after_truncates(Generation(3), 100), 20);
        assert_eq!(n.end_offset_after_truncates(Generation(4), 100), 30);
        assert_eq!(n.end_offset_after_truncates(Generation(5), 25), 25);
        assert_eq!(n.end_offset_after_truncates(Generation(6), 100), 100);
    }

    #[test]
    fn remembered_truncates_are_bounded_and_forgetting_loses_no_bytes() {
        let mut n = file();
        for i in 0..1000 {
            n.remember_truncate(PendingTruncate {
                last_truncated_write_generation: Generation(i),
                new_size_bytes: i,
            });
        }
        assert_eq!(n.past_truncates.len(), PAST_TRUNCATES_PER_INODE_MAX);
        assert!(
            n.end_offset_after_truncates(Generation(0), 5000) >= n.past_truncates[0].new_size_bytes
        );
    }

    #[test]
    fn a_truncate_steps_the_generation_and_the_layout() {
        let mut n = file();
        n.prepare_for_write_grant(100, UnixNanos(1)).expect("a grant");
        let (g, v) = (n.write_generation, n.layout.version);
        n.extend_size_for_write(g, 100);
        let needs_notification =
            n.resize(10, UnixNanos(2)).expect("a truncate").expect("nodes must know");
        assert!(
            matches!(needs_notification, NotificationToPrimary::ApplyLayout { generation, .. } if generation == g)
        );
        assert!(n.write_generation > g && n.layout.version > v);
        n.extend_size_for_write(g, 100);
        assert_eq!(n.size, 10, "the close came late");
        n.extend_size_for_write(n.write_generation, 100);
        assert_eq!(n.size, 100, "written after the truncate");
    }
}
