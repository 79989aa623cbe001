//! Scrub: regularly reads every block of file data on the device and compares the block with its
//! checksum (I10). The aim is to find damage while the data can still be replaced. Clean data can
//! be fetched from S3 again. Dirty data can perhaps be written again, if its program still runs.
//!
//! The scrub reads small runs of blocks one after another, in the order of the index, at a limited
//! rate. After a full pass it rests. Blocks that don't match their checksums are read a second
//! time. If they are still wrong:
//! - Clean data is dropped, so that the next read fetches it from S3.
//! - Dirty data is counted and logged.
//!
//! If a chunk changes during a pass, the next pass checks that chunk.

use super::pending::PendingIo;
use super::{Buffer, BufferPurpose, Core};
use ebb_dataplane_protocol::checksum::crc32c;
use ebb_store::{BLOCK_SIZE, ScrubPosition, ScrubReadPlan};

/// How many bytes a core scrubs per second by default: 1 TiB in three days.
pub const SCRUB_BYTES_PER_S: u64 = 4 << 20;
/// The default pause between two scrubs: a day.
pub const SCRUB_PAUSE_BETWEEN_PASSES_S: u64 = 24 * 3600;
/// Maximum number of blocks in one device read of the scrub: as many as a 64 KiB buffer holds.
const BLOCKS_PER_READ: u32 = 16;
/// Maximum number of bytes that the scrub's rate limiter saves up while the scrub doesn't read.
const RATE_LIMIT_BURST_BYTES: u64 = 4 << 20;

#[derive(Default)]
pub(crate) struct ScrubState {
    /// Number of bytes that the rate limit allows the scrub to read now.
    rate_limit_credit_bytes: u64,
    rate_limit_refilled_at_ms: u64,
    position: ScrubPosition,
    has_read_in_flight: bool,
    /// Whether the current blocks failed their checksums at the first read, and are being read a
    /// second time.
    is_rereading_after_bad_crc: bool,
    /// Number of damaged dirty blocks found in the current pass over the device.
    damaged_dirty_blocks: u64,
    next_pass_at_ms: u64,
}

impl<B: Buffer> Core<B> {
    /// Starts the scrub's next device read, if the rate limit allows it.
    pub(crate) fn start_next_scrub_read(&mut self) {
        let rate = self.limits.scrub_bytes_per_s;
        let s = &mut self.scrub_state;
        let earned =
            self.now_ms.saturating_sub(s.rate_limit_refilled_at_ms).saturating_mul(rate) / 1000;
        if earned > 0 {
            s.rate_limit_credit_bytes =
                (s.rate_limit_credit_bytes + earned).min(RATE_LIMIT_BURST_BYTES);
            s.rate_limit_refilled_at_ms = self.now_ms;
        }
        let step = u64::from(BLOCKS_PER_READ) * BLOCK_SIZE as u64;
        if s.has_read_in_flight
            || s.rate_limit_credit_bytes < step
            || self.now_ms < s.next_pass_at_ms
            || self.store.has_device_failed()
        {
            return;
        }
        let Some(piece) = self.store.plan_scrub(s.position, BLOCKS_PER_READ) else {
            return self.finish_scrub_pass();
        };
        let bytes = piece.expected_block_crcs.len() * BLOCK_SIZE;
        let Some(buf) = self.buffers.try_alloc(bytes, BufferPurpose::Edge) else {
            // No buffer is free. Skip the scrub for now instead of queuing for a buffer that other
            // work needs more.
            return self.store.release_read_guard(piece.block_read_guard);
        };
        self.scrub_state.has_read_in_flight = true;
        let offset = piece.device_byte_offset;
        self.io.read_device(PendingIo::Scrub(piece), offset, buf, 0..bytes);
    }

    fn finish_scrub_pass(&mut self) {
        let s = &mut self.scrub_state;
        self.stats.scrub_passes += 1;
        self.stats.damaged_blocks = std::mem::take(&mut s.damaged_dirty_blocks);
        s.position = ScrubPosition::default();
        s.next_pass_at_ms = self.now_ms.saturating_add(self.limits.scrub_pause_between_passes_ms);
    }

    pub(crate) fn on_scrub_read_done(&mut self, piece: ScrubReadPlan, buf: &B, ok: bool) {
        self.store.release_read_guard(piece.block_read_guard);
        // Releasing the read guard lets the store reuse any blocks that were freed while the scrub
        // was reading them. Writes that wait for space may fit now, so retry them.
        self.should_retry_waiting_writes = true;
        let bytes = (piece.expected_block_crcs.len() * BLOCK_SIZE) as u64;
        let blocks = buf.bytes().chunks(BLOCK_SIZE).zip(&piece.expected_block_crcs);
        let wrong = match ok {
            true => blocks.filter(|(block, crc)| crc32c(block) != **crc).count() as u64,
            false => piece.expected_block_crcs.len() as u64,
        };
        self.stats.scrubbed_bytes += bytes;
        let s = &mut self.scrub_state;
        s.has_read_in_flight = false;
        s.rate_limit_credit_bytes = s.rate_limit_credit_bytes.saturating_sub(bytes);
        s.is_rereading_after_bad_crc = wrong > 0 && !s.is_rereading_after_bad_crc;
        if s.is_rereading_after_bad_crc {
            return;
        }
        s.position = piece.resume_position;
        if wrong == 0 {
            return;
        }
        self.stats.checksum_errors += wrong;
        let (inode, chunk, offset) = (piece.inode, piece.chunk, piece.device_byte_offset);
        if piece.is_dirty {
            s.damaged_dirty_blocks += wrong;
            self.stats.damaged_blocks = self.stats.damaged_blocks.max(s.damaged_dirty_blocks);
            tracing::error!(%inode, chunk = chunk.0, offset, wrong, "damaged blocks that are not in S3");
        } else if self.store.evict_chunk(inode, chunk).is_ok() {
            self.stats.checksum_repairs += wrong;
            tracing::warn!(%inode, chunk = chunk.0, offset, wrong, "damaged blocks dropped; S3 has them");
        }
    }
}
