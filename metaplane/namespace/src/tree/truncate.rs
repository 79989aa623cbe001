//! Truncates, and the end offsets of writes that clients report (PROTOCOL §4).
//!
//! A truncate starts a new generation, so that a running flush can't make the file clean. It lowers
//! the valid length of the object, so that no read and no copy goes past the new end. It also clips
//! the ends of earlier writes, however late they are reported: a close never regrows a file. A
//! truncate is *pending* until all primaries have journaled it.

use crate::limits::REMEMBERED_TRUNCATES_MAX;
use crate::state::dirtiness::Phase;
use crate::state::inode::Inode;
use crate::state::inode_parts::round_up_to_stripes;
use ebb_dataplane_protocol::grant::PENDING_TRUNCATES_MAX;
use ebb_dataplane_protocol::{FILE_BYTES_MAX, Generation, LayoutVersion, PendingTruncate};
use ebb_metaplane_protocol::flush::PrimaryNotice;
use ebb_metaplane_protocol::{FsError, FsResult, Time};

impl Inode {
    /// Checks whether [`Self::resize`] is allowed now.
    pub(crate) fn check_resize(&self, size: u64) -> FsResult<()> {
        self.refuse_while_sealing()?;
        if size > FILE_BYTES_MAX {
            return Err(FsError::TooLarge);
        }
        if self.may_hold_dirty_data() && self.layout.truncates.len() >= PENDING_TRUNCATES_MAX {
            return Err(crate::again(crate::why::TRUNCATES));
        }
        Ok(())
    }

    /// Sets the file's size. Returns the message that tells the primaries of the truncate, if they
    /// need one.
    ///
    /// Writes that no client has reported yet may reach past `self.size`. So if data nodes may have
    /// dirty data, even an extension is sent as a truncate: it may shorten such writes.
    pub(crate) fn resize(&mut self, size: u64, now: Time) -> FsResult<Option<PrimaryNotice>> {
        self.check_resize(size)?;
        let dirty_data = self.may_hold_dirty_data();
        if size == self.size && !dirty_data {
            return Ok(None);
        }
        let truncate = PendingTruncate { generation: self.generation, at: size };
        // The new generation must be above that of a running flush, and above that of all writes
        // before the truncate.
        self.advance_to_open_generation();
        self.generation = self.generation.max(truncate.generation.next());
        if size < self.size || dirty_data {
            if let Some(b) = &mut self.layout.backing {
                b.limit = b.limit.min(size);
            }
            self.layout.inline_bytes = u64::from(self.layout.inline_bytes).min(size) as u32;
            if let Phase::Flushing(f) = &mut self.phase {
                f.limit = f.limit.min(size);
            }
            self.layout.version = LayoutVersion(self.layout.version.0 + 1);
        }
        let notice = dirty_data || (size < self.size && self.alloc_limit > 0);
        self.size = size;
        self.renew_etag();
        self.mark_dirty(now);
        self.reserve(size)?;
        if !notice {
            return Ok(None);
        }
        self.remember_truncate(truncate);
        self.layout.truncates.push(truncate);
        Ok(Some(PrimaryNotice::ApplyLayout {
            inode: self.id,
            generation: truncate.generation,
            alloc_limit: self.alloc_limit,
        }))
    }

    /// Raises the file's allocation limit, so that write grants cover the offset `end`. The limit
    /// is a multiple of the stripe size, and at least doubles when it rises.
    pub(crate) fn reserve(&mut self, end: u64) -> FsResult<()> {
        if end > FILE_BYTES_MAX {
            return Err(FsError::TooLarge);
        }
        let need = round_up_to_stripes(end);
        if self.alloc_limit < need {
            self.alloc_limit = need.max(self.alloc_limit.saturating_mul(2)).min(FILE_BYTES_MAX);
        }
        Ok(())
    }

    /// Remembers a truncate, so that it caps the end offsets of earlier writes that are reported
    /// late. Drops older truncates that this one supersedes, so the list stays sorted by generation
    /// and by size.
    fn remember_truncate(&mut self, truncate: PendingTruncate) {
        self.clips.retain(|c| c.at < truncate.at);
        self.clips.push(truncate);
        if self.clips.len() > REMEMBERED_TRUNCATES_MAX {
            // Forget the oldest truncate. At worst, a very late report then regrows the file by a
            // hole. No acknowledged bytes are lost.
            self.clips.remove(0);
        }
    }

    /// Caps the end offsets of all writes so far at `at`, whichever client or data node reports
    /// them later.
    pub(crate) fn clip_all_at(&mut self, at: u64) {
        self.remember_truncate(PendingTruncate { generation: self.generation, at });
    }

    /// Returns the end offset of a write in `generation`, capped by the truncates that followed the
    /// write.
    pub(crate) fn clip_end_offset(&self, generation: Generation, end: u64) -> u64 {
        self.clips.iter().filter(|c| c.generation >= generation).fold(end, |e, c| e.min(c.at))
    }

    /// Grows the file to an end offset that a writer or a seal has reported, unless a later
    /// truncate caps that offset.
    pub(crate) fn merge_end_offset(&mut self, generation: Generation, end: u64) {
        let end = self.clip_end_offset(generation, end);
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
        Inode::new(InodeId(2), FileKind::File, InodeId::ROOT, b"f", Default::default(), Time(0))
    }

    #[test]
    fn a_late_end_is_clipped_by_every_later_truncate_and_by_none_before() {
        let mut n = file();
        let truncate = |generation, at| PendingTruncate { generation: Generation(generation), at };
        for c in [truncate(1, 50), truncate(3, 20), truncate(5, 30)] {
            n.remember_truncate(c);
        }
        // The truncate at 20 makes the one at 50 redundant.
        assert_eq!(n.clips, [truncate(3, 20), truncate(5, 30)]);
        assert_eq!(n.clip_end_offset(Generation(1), 100), 20);
        assert_eq!(n.clip_end_offset(Generation(3), 100), 20);
        assert_eq!(n.clip_end_offset(Generation(4), 100), 30);
        assert_eq!(n.clip_end_offset(Generation(5), 25), 25);
        assert_eq!(n.clip_end_offset(Generation(6), 100), 100);
    }

    #[test]
    fn remembered_truncates_are_bounded_and_forgetting_loses_no_bytes() {
        let mut n = file();
        for i in 0..1000 {
            n.remember_truncate(PendingTruncate { generation: Generation(i), at: i });
        }
        assert_eq!(n.clips.len(), REMEMBERED_TRUNCATES_MAX);
        assert!(n.clip_end_offset(Generation(0), 5000) >= n.clips[0].at);
    }

    #[test]
    fn a_truncate_steps_the_generation_and_the_layout() {
        let mut n = file();
        n.grant_write(100, Time(1)).expect("a grant");
        let (g, v) = (n.generation, n.layout.version);
        n.merge_end_offset(g, 100);
        let notice = n.resize(10, Time(2)).expect("a truncate").expect("nodes must know");
        assert!(matches!(notice, PrimaryNotice::ApplyLayout { generation, .. } if generation == g));
        assert!(n.generation > g && n.layout.version > v);
        n.merge_end_offset(g, 100);
        assert_eq!(n.size, 10, "the close came late");
        n.merge_end_offset(n.generation, 100);
        assert_eq!(n.size, 100, "written after the truncate");
    }
}
