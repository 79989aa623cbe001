//! Cache warming: fetches the missing blocks of a file's byte range into the cache, with a few
//! fetches at a time.
//!
//! The metadata plane asks for this (`ebb warm`), and so do clients that know what they will read.
//! Only chunks whose placement group this core leads are fetched. The reply comes at the end of the
//! range. A failed fetch is skipped, because a later read will report the error.

use super::fill::Target;
use super::grants::base_of;
use super::placement::Refusal;
use super::{Buffer, Core, RETRY_BUSY_MS, ReplyTo};
use ebb_dataplane_protocol::control::ControlReply;
use ebb_dataplane_protocol::{
    ByteRange, CHUNK_BYTES, ChunkIndex, FileLayout, Grant, InodeId, Opcode, Status,
};
use ebb_store::{BLOCK, PieceSource};
use std::sync::Arc;

/// Number of bytes of the file that a cache-warming task looks up and requests in one step.
const STEP_BYTES: u64 = 1 << 20;
/// A cache-warming task requests no more blocks while it has this many fetches in flight.
const FILLS_IN_FLIGHT: usize = 4;
/// Maximum number of cache-warming tasks in progress. At this limit, clients' prefetch requests are
/// answered `Busy`.
const PREFETCHES_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct WarmId(u64);

#[derive(Debug)]
pub(crate) struct WarmTask {
    reply_to: ReplyTo,
    inode: InodeId,
    layout: Arc<FileLayout>,
    at: u64,
    end: u64,
    in_flight: usize,
    /// True while `advance_warm_task` runs for this task, so that a fetch that completes at once
    /// does not re-enter that function.
    stepping: bool,
}

impl<B: Buffer> Core<B> {
    pub(crate) fn warm(&mut self, reply_to: ReplyTo, grant: Grant, range: ByteRange) {
        self.begin_warm(reply_to, grant.inode, Arc::new(grant.layout), range);
    }

    /// Starts fetching a byte range of a file into the cache, at the request of a client that has a
    /// grant for the file.
    pub(crate) fn prefetch(
        &mut self,
        reply_to: ReplyTo,
        inode: InodeId,
        layout: Arc<FileLayout>,
        range: ByteRange,
    ) {
        if self.warms.len() >= PREFETCHES_MAX {
            return self.io.refuse(reply_to, Refusal::after(Status::Busy, RETRY_BUSY_MS));
        }
        self.begin_warm(reply_to, inode, layout, range);
    }

    fn begin_warm(
        &mut self,
        reply_to: ReplyTo,
        inode: InodeId,
        layout: Arc<FileLayout>,
        range: ByteRange,
    ) {
        let end = range.end.min(base_of(&layout).valid_bytes);
        let at = range.start / BLOCK as u64 * BLOCK as u64;
        let id = WarmId(self.io.next_id());
        let task = WarmTask { reply_to, inode, layout, at, end, in_flight: 0, stepping: false };
        self.warms.insert(id, task);
        self.step_warm(id);
    }

    pub(crate) fn warm_waits(&mut self, id: WarmId) {
        if let Some(task) = self.warms.get_mut(&id) {
            task.in_flight += 1;
        }
    }

    /// Records that one fetch of a cache-warming task ended, successfully or not, and continues the
    /// task.
    pub(crate) fn warmed(&mut self, id: WarmId) {
        if let Some(task) = self.warms.get_mut(&id) {
            task.in_flight -= 1;
        }
        self.step_warm(id);
    }

    fn step_warm(&mut self, id: WarmId) {
        let Some(task) = self.warms.get_mut(&id) else { return };
        if std::mem::replace(&mut task.stepping, true) {
            return;
        }
        loop {
            let Some(task) = self.warms.get_mut(&id) else { return };
            if task.at >= task.end || task.in_flight >= FILLS_IN_FLIGHT {
                break;
            }
            let (inode, at, end) = (task.inode, task.at, task.end);
            let layout = Arc::clone(&task.layout);
            let to = end.min((at / STEP_BYTES + 1) * STEP_BYTES);
            task.at = to;
            self.warm_step(id, inode, &layout, at, to);
        }
        let Some(task) = self.warms.get_mut(&id) else { return };
        task.stepping = false;
        if task.at >= task.end && task.in_flight == 0 {
            let reply_to = task.reply_to;
            self.warms.remove(&id);
            match reply_to.header.opcode {
                Opcode::Read => self.io.reply(reply_to, Status::Ok, Vec::new()),
                _ => self.control_reply(reply_to, &ControlReply::Done),
            }
        }
    }

    fn warm_step(
        &mut self,
        id: WarmId,
        inode: InodeId,
        layout: &Arc<FileLayout>,
        at: u64,
        end: u64,
    ) {
        let chunk = ChunkIndex::of_offset(at);
        let group = self.placement.pg_of(inode, chunk);
        if group.and_then(|pg| self.placement.own_epoch(pg)).is_none() {
            return;
        }
        debug_assert!(u64::from(CHUNK_BYTES).is_multiple_of(STEP_BYTES));
        let first = ((at - chunk.start()) / BLOCK as u64) as u32;
        let last = (end - chunk.start()).div_ceil(BLOCK as u64) as u32;
        let plan = self.store.plan_read(inode, chunk, first..last, base_of(layout));
        if let Some(guard) = plan.guard {
            self.store.release(guard);
        }
        for piece in plan.pieces {
            if piece.source == PieceSource::Miss {
                self.with_filler(|filler| {
                    filler.want_fill(inode, chunk, layout, piece.blocks, false, Target::Warm(id))
                });
            }
        }
    }
}
