//! Cache warming: fetches the missing blocks of a file's byte range into the cache, with a few
//! fetches at a time.
//!
//! The metadata plane asks for this (`ebb warm`), and so do clients that know what they will read.
//! Only chunks whose placement group this core leads are fetched. The reply comes at the end of the
//! range. A failed fetch is skipped, because a later read will report the error.

use super::fill::Target;
use super::grants::base_layout_of;
use super::pending::ReplyTo;
use super::placement::Refusal;
use super::{BUSY_RETRY_AFTER_MS, Buffer, Core};
use ebb_dataplane_protocol::control::ControlReply;
use ebb_dataplane_protocol::{
    ByteRange, CHUNK_BYTES, ChunkIndex, FileLayout, Grant, InodeId, Opcode, Status,
};
use ebb_store::{BLOCK, PieceSource};
use std::sync::Arc;

/// Number of bytes of the file that a cache-warming task looks up and requests in one step.
const WARM_STEP_BYTES: u64 = 1 << 20;
/// A cache-warming task requests no more blocks while it has this many fetches in flight.
const FILLS_PER_TASK_MAX: usize = 4;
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
    next_offset: u64,
    end_offset: u64,
    fills_in_flight: usize,
    /// True while `advance_warm_task` runs for this task, so that a fetch that completes at once
    /// does not re-enter that function.
    is_stepping: bool,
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
        if self.warm_tasks.len() >= PREFETCHES_MAX {
            return self.io.refuse(reply_to, Refusal::after(Status::Busy, BUSY_RETRY_AFTER_MS));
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
        let end = range.end.min(base_layout_of(&layout).valid_bytes);
        let at = range.start / BLOCK as u64 * BLOCK as u64;
        let id = WarmId(self.io.next_id());
        let task = WarmTask {
            reply_to,
            inode,
            layout,
            next_offset: at,
            end_offset: end,
            fills_in_flight: 0,
            is_stepping: false,
        };
        self.warm_tasks.insert(id, task);
        self.advance_warm_task(id);
    }

    pub(crate) fn add_warm_fill(&mut self, id: WarmId) {
        if let Some(task) = self.warm_tasks.get_mut(&id) {
            task.fills_in_flight += 1;
        }
    }

    /// Records that one fetch of a cache-warming task ended, successfully or not, and continues the
    /// task.
    pub(crate) fn on_warm_fill_done(&mut self, id: WarmId) {
        if let Some(task) = self.warm_tasks.get_mut(&id) {
            task.fills_in_flight -= 1;
        }
        self.advance_warm_task(id);
    }

    fn advance_warm_task(&mut self, id: WarmId) {
        let Some(task) = self.warm_tasks.get_mut(&id) else { return };
        if std::mem::replace(&mut task.is_stepping, true) {
            return;
        }
        loop {
            let Some(task) = self.warm_tasks.get_mut(&id) else { return };
            if task.next_offset >= task.end_offset || task.fills_in_flight >= FILLS_PER_TASK_MAX {
                break;
            }
            let (inode, at, end) = (task.inode, task.next_offset, task.end_offset);
            let layout = Arc::clone(&task.layout);
            let to = end.min((at / WARM_STEP_BYTES + 1) * WARM_STEP_BYTES);
            task.next_offset = to;
            self.fetch_warm_range(id, inode, &layout, at, to);
        }
        let Some(task) = self.warm_tasks.get_mut(&id) else { return };
        task.is_stepping = false;
        if task.next_offset >= task.end_offset && task.fills_in_flight == 0 {
            let reply_to = task.reply_to;
            self.warm_tasks.remove(&id);
            match reply_to.header.opcode {
                Opcode::Read => self.io.reply(reply_to, Status::Ok, Vec::new()),
                _ => self.send_control_reply(reply_to, &ControlReply::Done),
            }
        }
    }

    fn fetch_warm_range(
        &mut self,
        id: WarmId,
        inode: InodeId,
        layout: &Arc<FileLayout>,
        at: u64,
        end: u64,
    ) {
        let chunk = ChunkIndex::of_offset(at);
        let group = self.placement.pg_of(inode, chunk);
        if group.and_then(|pg| self.placement.epoch_if_primary(pg)).is_none() {
            return;
        }
        debug_assert!(u64::from(CHUNK_BYTES).is_multiple_of(WARM_STEP_BYTES));
        let first = ((at - chunk.start()) / BLOCK as u64) as u32;
        let last = (end - chunk.start()).div_ceil(BLOCK as u64) as u32;
        let plan = self.store.plan_read(inode, chunk, first..last, base_layout_of(layout));
        if let Some(guard) = plan.guard {
            self.store.release(guard);
        }
        for piece in plan.pieces {
            if piece.source == PieceSource::Miss {
                self.with_filler(|filler| {
                    filler.request_missing_blocks(
                        inode,
                        chunk,
                        layout,
                        piece.blocks,
                        false,
                        Target::Warm(id),
                    )
                });
            }
        }
    }
}
