//! Notes which bytes from S3 a client reads for the first time. Such reads earn the credit of the
//! metadata leader's prefetcher (R297). Only a file's first stripe counts, because no more of it is
//! prefetched.
//!
//! The unit is a cache fill, of at most 1 MiB. A read either finds the fill in progress, or finds
//! the store's mark on its blocks.

use super::fill::CacheFillTask;
use super::{Buffer, Core, FetchPurpose};
use ebb_dataplane_protocol::{ChunkIndex, InodeId, STRIPE_BYTES};
use ebb_metaplane_protocol::node::{FIRST_READS_PER_REPORT_MAX, FirstRead};
use std::ops::Range;

/// Unread data may take this part of the clean data: half of the shortest queue of the store's
/// eviction policy, through which each chunk passes that returns after an eviction.
const CLEAN_TO_UNREAD_BYTES_RATIO: u64 = 50;

/// The first reads that the core's caller has not taken yet.
#[derive(Default)]
pub(super) struct FirstReads(Vec<FirstRead>);

impl FirstReads {
    pub(super) fn record_read_of_fill<B>(&mut self, fill: &CacheFillTask<B>) {
        if fill.file_layout.backing_object.is_some() {
            self.record(fill.key.0, fill.byte_range(), fill.purpose() == FetchPurpose::Prefetch);
        }
    }

    fn record(&mut self, inode: InodeId, range: Range<u64>, was_prefetched: bool) {
        if range.start < STRIPE_BYTES
            && !range.is_empty()
            && self.0.len() < FIRST_READS_PER_REPORT_MAX
        {
            let (bytes, is_start) = ((range.end - range.start) as u32, range.start == 0);
            self.0.push(FirstRead { inode, bytes, is_start, was_prefetched });
        }
    }
}

impl<B: Buffer> Core<B> {
    /// Records a client's read of `blocks`, of a file whose object has `object_bytes`.
    pub(super) fn record_client_read(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        blocks: Range<u32>,
        object_bytes: u64,
    ) {
        for (piece, was_prefetched) in self.store.take_unread_pieces(inode, chunk, blocks) {
            let range = piece.start..piece.end.min(object_bytes);
            self.cache_fills.first_reads.record(inode, range, was_prefetched);
        }
    }

    /// Returns the first reads since the last call, and how many unread bytes this core can keep
    /// without evicting data that is in use. `None`: there was no such read.
    pub fn take_first_reads(&mut self) -> Option<(Vec<FirstRead>, u64)> {
        let reads = Some(std::mem::take(&mut self.cache_fills.first_reads.0));
        let reads = reads.filter(|reads| !reads.is_empty())?;
        let space = self.store.stats();
        let free_bytes =
            space.free_bytes.saturating_sub(super::capacity::free_target_bytes(&space));
        Some((reads, free_bytes + space.clean_bytes / CLEAN_TO_UNREAD_BYTES_RATIO))
    }
}
