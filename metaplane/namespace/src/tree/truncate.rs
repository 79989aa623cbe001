//! Truncates, and how a file's size follows from the writes that clients report (PROTOCOL §4).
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

use crate::limits::REMEMBERED_TRUNCATES_MAX;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::Inode;
use crate::state::inode_parts::round_up_to_stripes;
use ebb_dataplane_protocol::grant::PENDING_TRUNCATES_MAX;
use ebb_dataplane_protocol::{FILE_BYTES_MAX, Generation, LayoutVersion, PendingTruncate};
use ebb_metaplane_protocol::flush::NotificationToPrimary;
use ebb_metaplane_protocol::{FsError, FsResult, UnixNanos};

impl Inode {
    /// Checks whether the file may be truncated or extended to `size` bytes now. Fails if `size`
    /// exceeds the maximum file size.
    ///
    /// Asks for a retry while a flush is just beginning, and the data nodes are being told to stop
    /// its writes. Also asks for a retry while the data nodes have yet to apply too many earlier
    /// truncates.
    pub(crate) fn check_resize(&self, size: u64) -> FsResult<()> {
        self.check_not_sealing_for_flush()?;
        if size > FILE_BYTES_MAX {
            return Err(FsError::TooLarge);
        }
        if self.may_hold_dirty_data() && self.layout.truncates.len() >= PENDING_TRUNCATES_MAX {
            return Err(crate::retry_later_error(crate::why::RETRY_REASON_TOO_MANY_TRUNCATES));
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
            last_affected_generation: self.write_generation,
            new_size_bytes: size,
        };
        // Advance the write generation, a counter that each write carries, so that writes after the
        // truncate can be told from writes before it. The new value must also be higher than the
        // generation that a running flush uploads.
        self.advance_to_unsealed_generation();
        self.write_generation = self.write_generation.max(truncate.last_affected_generation.next());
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
        let notice = dirty_data || (size < self.size && self.write_offset_limit > 0);
        self.size = size;
        self.renew_etag();
        self.mark_dirty(now);
        self.raise_write_offset_limit(size)?;
        if !notice {
            return Ok(None);
        }
        self.remember_truncate(truncate);
        self.layout.truncates.push(truncate);
        Ok(Some(NotificationToPrimary::ApplyLayout {
            inode: self.id,
            generation: truncate.last_affected_generation,
            write_offset_limit: self.write_offset_limit,
        }))
    }

    /// Raises `write_offset_limit`, the offset up to which clients may write the file, to at least
    /// `end`. The limit is a multiple of the 16 MiB stripe size, and at least doubles when it
    /// rises.
    pub(crate) fn raise_write_offset_limit(&mut self, end: u64) -> FsResult<()> {
        if end > FILE_BYTES_MAX {
            return Err(FsError::TooLarge);
        }
        let need = round_up_to_stripes(end);
        if self.write_offset_limit < need {
            self.write_offset_limit =
                need.max(self.write_offset_limit.saturating_mul(2)).min(FILE_BYTES_MAX);
        }
        Ok(())
    }

    /// Adds a truncate to the file's history. If a client later reports a write from before the
    /// truncate, the history stops that write from growing the file again.
    ///
    /// Removes older truncates to the same or a larger size, which are now redundant. So the
    /// history stays sorted by write generation and by size.
    fn remember_truncate(&mut self, truncate: PendingTruncate) {
        self.truncate_history.retain(|c| c.new_size_bytes < truncate.new_size_bytes);
        self.truncate_history.push(truncate);
        if self.truncate_history.len() > REMEMBERED_TRUNCATES_MAX {
            // The list of remembered truncates is full, so forget the oldest. At worst, a client
            // later reports a write that this truncate had cut off. The file's size then grows to
            // that write's end, and the added part reads as zeros. No acknowledged bytes are lost.
            self.truncate_history.remove(0);
        }
    }

    /// Ensures that no write made so far can grow the file beyond `new_size_bytes`, even if a
    /// client or data node reports that write only later.
    pub(crate) fn cap_past_writes_at_offset(&mut self, new_size_bytes: u64) {
        self.remember_truncate(PendingTruncate {
            last_affected_generation: self.write_generation,
            new_size_bytes,
        });
    }

    /// Returns `end`, the end offset of a write, lowered to the smallest size that the file was
    /// truncated to after the write. `generation` is the write's generation number, which tells
    /// which truncates came later.
    pub(crate) fn end_offset_after_truncates(&self, generation: Generation, end: u64) -> u64 {
        self.truncate_history
            .iter()
            .filter(|c| c.last_affected_generation >= generation)
            .fold(end, |e, c| e.min(c.new_size_bytes))
    }

    /// Grows the file to `end`, the end offset of writes that a client has reported, or that a
    /// flush has found on the primaries. A truncate that came after these writes caps the new size.
    pub(crate) fn grow_size_to_written_end_offset(&mut self, generation: Generation, end: u64) {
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
    use ebb_dataplane_protocol::InodeId;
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
            last_affected_generation: Generation(generation),
            new_size_bytes,
        };
        for c in [truncate(1, 50), truncate(3, 20), truncate(5, 30)] {
            n.remember_truncate(c);
        }
        // The truncate at 20 makes the one at 50 redundant.
        assert_eq!(n.truncate_history, [truncate(3, 20), truncate(5, 30)]);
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
                last_affected_generation: Generation(i),
                new_size_bytes: i,
            });
        }
        assert_eq!(n.truncate_history.len(), REMEMBERED_TRUNCATES_MAX);
        assert!(
            n.end_offset_after_truncates(Generation(0), 5000)
                >= n.truncate_history[0].new_size_bytes
        );
    }

    #[test]
    fn a_truncate_steps_the_generation_and_the_layout() {
        let mut n = file();
        n.prepare_for_write_grant(100, UnixNanos(1)).expect("a grant");
        let (g, v) = (n.write_generation, n.layout.version);
        n.grow_size_to_written_end_offset(g, 100);
        let notice = n.resize(10, UnixNanos(2)).expect("a truncate").expect("nodes must know");
        assert!(
            matches!(notice, NotificationToPrimary::ApplyLayout { generation, .. } if generation == g)
        );
        assert!(n.write_generation > g && n.layout.version > v);
        n.grow_size_to_written_end_offset(g, 100);
        assert_eq!(n.size, 10, "the close came late");
        n.grow_size_to_written_end_offset(n.write_generation, 100);
        assert_eq!(n.size, 100, "written after the truncate");
    }
}
