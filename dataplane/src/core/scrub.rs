//! Scrub: regularly reads every block on the device and compares it with its checksum (I10). So
//! damage in clean data is found while S3 still has the bytes, and damage in dirty data while its
//! writer may still be there.
//!
//! The scrub reads small pieces one after another, in the order of the index, at a limited rate.
//! After a full pass it rests. A piece that does not match is read again. Clean data that stays
//! wrong is dropped, so that the next read fetches it from S3; damaged dirty data is counted and
//! logged. If a chunk changes during a pass, the next pass checks it.

use super::pending::Pending;
use super::{Buffer, Command, Core, Purpose};
use ebb_dataplane_protocol::checksum::crc32c;
use ebb_store::{BLOCK, ScrubPiece, ScrubPosition};

/// How many bytes a core scrubs per second by default: 1 TiB in three days.
pub const SCRUB_BYTES_PER_S: u64 = 4 << 20;
/// The default pause between two scrubs: a day.
pub const SCRUB_REST_S: u64 = 24 * 3600;
/// Maximum number of blocks in one device read of the scrub: as many as a 64 KiB buffer holds.
const BLOCKS_PER_READ: u32 = 16;
/// Maximum number of bytes that the scrub's rate limiter saves up while the scrub doesn't read.
const READ_BUDGET_BYTES_MAX: u64 = 4 << 20;

#[derive(Default)]
pub(crate) struct Scrub {
    /// Number of bytes that the rate limit allows the scrub to read now.
    budget_bytes: u64,
    budget_updated_at_ms: u64,
    position: ScrubPosition,
    has_read_in_flight: bool,
    /// Whether the current blocks failed their checksums at the first read, and are being read a
    /// second time.
    is_rereading: bool,
    /// Number of damaged dirty blocks found in the current pass over the device.
    damaged_dirty_blocks: u64,
    rest_until_ms: u64,
}

impl<B: Buffer> Core<B> {
    /// Starts the scrub's next device read, if the rate limit allows it.
    pub(crate) fn start_next_scrub_read(&mut self) {
        let rate = self.limits.scrub_bytes_per_s;
        let s = &mut self.scrub;
        let earned = self.now_ms.saturating_sub(s.budget_updated_at_ms).saturating_mul(rate) / 1000;
        if earned > 0 {
            s.budget_bytes = (s.budget_bytes + earned).min(READ_BUDGET_BYTES_MAX);
            s.budget_updated_at_ms = self.now_ms;
        }
        let step = u64::from(BLOCKS_PER_READ) * BLOCK as u64;
        if s.has_read_in_flight
            || s.budget_bytes < step
            || self.now_ms < s.rest_until_ms
            || self.store.failed()
        {
            return;
        }
        let Some(piece) = self.store.plan_scrub(s.position, BLOCKS_PER_READ) else {
            return self.finish_scrub_pass();
        };
        let bytes = piece.crcs.len() * BLOCK;
        let Some(buf) = self.buffers.take(bytes, Purpose::Edge) else {
            // No buffer is free. Skip the scrub for now instead of queuing for a buffer that other
            // work needs more.
            return self.store.release(piece.guard);
        };
        self.scrub.has_read_in_flight = true;
        let offset = piece.offset;
        let token = self.io.register_pending(Pending::Scrub(piece));
        self.io.commands.push(Command::Read { token, offset, buf, range: 0..bytes });
    }

    fn finish_scrub_pass(&mut self) {
        let s = &mut self.scrub;
        self.stats.scrub_passes += 1;
        self.stats.damaged_blocks = std::mem::take(&mut s.damaged_dirty_blocks);
        s.position = ScrubPosition::default();
        s.rest_until_ms = self.now_ms.saturating_add(self.limits.scrub_rest_ms);
    }

    pub(crate) fn on_scrub_read_done(&mut self, piece: ScrubPiece, buf: &B, ok: bool) {
        self.store.release(piece.guard);
        // Retry waiting writes: they may need the freed blocks that the scrub's read guard kept
        // from being reused.
        self.retry_waiting_writes = true;
        let bytes = (piece.crcs.len() * BLOCK) as u64;
        let blocks = buf.bytes().chunks(BLOCK).zip(&piece.crcs);
        let wrong = match ok {
            true => blocks.filter(|(block, crc)| crc32c(block) != **crc).count() as u64,
            false => piece.crcs.len() as u64,
        };
        self.stats.scrubbed_bytes += bytes;
        let s = &mut self.scrub;
        s.has_read_in_flight = false;
        s.budget_bytes = s.budget_bytes.saturating_sub(bytes);
        s.is_rereading = wrong > 0 && !s.is_rereading;
        if s.is_rereading {
            return;
        }
        s.position = piece.next;
        if wrong == 0 {
            return;
        }
        self.stats.checksum_errors += wrong;
        let (inode, chunk, offset) = (piece.inode, piece.chunk, piece.offset);
        if piece.dirty {
            s.damaged_dirty_blocks += wrong;
            self.stats.damaged_blocks = self.stats.damaged_blocks.max(s.damaged_dirty_blocks);
            tracing::error!(%inode, chunk = chunk.0, offset, wrong, "damaged blocks that are not in S3");
        } else if self.store.evict_chunk(inode, chunk).is_ok() {
            self.stats.checksum_repairs += wrong;
            tracing::warn!(%inode, chunk = chunk.0, offset, wrong, "damaged blocks dropped; S3 has them");
        }
    }
}
