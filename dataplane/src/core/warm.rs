//! Cache warming: fetches the missing blocks of a file's byte range into the cache, with one GET
//! for each 8 MiB.
//!
//! The metadata plane asks for this (`ebb warm`), and so do clients that know what they will read.
//! Each thread of a data node fetches only the chunks for which that thread is the primary. The
//! request is answered when all fetches for the range have ended. The metadata plane is told
//! if one has failed. A client is not, because its read will report the error.

use super::fill::CacheFillWaiter;
use super::grants::to_backing_object_layout;
use super::pending::ReplyTo;
use super::placement::RequestRefusal;
use super::readahead::{ReadPattern, sequential_get_range};
use super::{BUSY_RETRY_AFTER_MS, Buffer, Core};
use ebb_dataplane_protocol::control::ControlReply;
use ebb_dataplane_protocol::{
    ByteRange, CHUNK_BYTES, ChunkIndex, FileAccessGrant, FileLayout, InodeId, Opcode, ReplyStatus,
};
use ebb_store::{BLOCK_SIZE, BlockDataSource};
use std::ops::Range;
use std::sync::Arc;

/// A cache-warming task begins no further GET while it waits for this many cache fills of up to
/// 1 MiB.
const CACHE_FILLS_PER_TASK_MAX: usize = 16;
/// Clients' prefetch requests are answered `Busy` while this many cache-warming tasks are in
/// progress. The metadata plane's requests count, but are not refused.
const CONCURRENT_PREFETCHES_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct CacheWarmTaskId(u64);

#[derive(Debug)]
pub(crate) struct CacheWarmTask {
    reply_to: ReplyTo,
    inode: InodeId,
    file_layout: Arc<FileLayout>,
    next_offset: u64,
    end_offset: u64,
    cache_fills_in_flight: usize,
    /// Why a fetch has failed, if one has.
    failure: Option<ReplyStatus>,
    /// True while `advance_cache_warm_task` runs for this task, so that a fetch that completes at
    /// once does not re-enter that function.
    is_requesting_blocks: bool,
}

impl<B: Buffer> Core<B> {
    pub(crate) fn handle_cache_warm_request(
        &mut self,
        reply_to: ReplyTo,
        grant: FileAccessGrant,
        range: ByteRange,
        keep: Option<u64>,
    ) {
        if keep.is_some_and(|last_removal| !self.try_keep(grant.inode, range, last_removal)) {
            let why = "kept data may fill only half of each node: keep less, or add nodes";
            return self.send_control_reply(reply_to, &ControlReply::Refused(why.into()));
        }
        self.start_cache_warm_task(reply_to, grant.inode, Arc::new(grant.layout), range);
    }

    /// Starts fetching a byte range of a file into the cache, for a client that expects to read the
    /// range soon. The caller has already checked that the client may read the file.
    pub(crate) fn handle_client_prefetch(
        &mut self,
        reply_to: ReplyTo,
        inode: InodeId,
        layout: Arc<FileLayout>,
        range: ByteRange,
    ) {
        if self.cache_warm_tasks.len() >= CONCURRENT_PREFETCHES_MAX {
            return self.io.refuse(
                reply_to,
                RequestRefusal::with_retry_after(ReplyStatus::Busy, BUSY_RETRY_AFTER_MS),
            );
        }
        self.start_cache_warm_task(reply_to, inode, layout, range);
    }

    fn start_cache_warm_task(
        &mut self,
        reply_to: ReplyTo,
        inode: InodeId,
        file_layout: Arc<FileLayout>,
        range: ByteRange,
    ) {
        let end = range.end.min(to_backing_object_layout(&file_layout).object_valid_bytes);
        let at = range.start / BLOCK_SIZE as u64 * BLOCK_SIZE as u64;
        let id = CacheWarmTaskId(self.io.next_task_or_io_id());
        let task = CacheWarmTask {
            reply_to,
            inode,
            file_layout,
            next_offset: at,
            end_offset: end,
            cache_fills_in_flight: 0,
            failure: None,
            is_requesting_blocks: false,
        };
        self.cache_warm_tasks.insert(id, task);
        self.advance_cache_warm_task(id);
    }

    pub(crate) fn increment_warm_task_cache_fills(&mut self, id: CacheWarmTaskId) {
        if let Some(task) = self.cache_warm_tasks.get_mut(&id) {
            task.cache_fills_in_flight += 1;
        }
    }

    /// Records that one fetch of a cache-warming task ended, successfully or not, and continues the
    /// task.
    pub(crate) fn on_warm_task_cache_fill_done(
        &mut self,
        id: CacheWarmTaskId,
        failure: Option<ReplyStatus>,
    ) {
        if let Some(task) = self.cache_warm_tasks.get_mut(&id) {
            task.cache_fills_in_flight -= 1;
            task.failure = task.failure.or(failure);
        }
        self.advance_cache_warm_task(id);
    }

    fn advance_cache_warm_task(&mut self, id: CacheWarmTaskId) {
        let Some(task) = self.cache_warm_tasks.get_mut(&id) else { return };
        if std::mem::replace(&mut task.is_requesting_blocks, true) {
            return;
        }
        loop {
            let Some(task) = self.cache_warm_tasks.get_mut(&id) else { return };
            if task.next_offset >= task.end_offset
                || task.cache_fills_in_flight >= CACHE_FILLS_PER_TASK_MAX
            {
                break;
            }
            let (inode, at, end) = (task.inode, task.next_offset, task.end_offset);
            let layout = Arc::clone(&task.file_layout);
            let to = end.min(sequential_get_range(at).end);
            task.next_offset = to;
            self.warm_cache_range(id, inode, &layout, at, to);
        }
        let Some(task) = self.cache_warm_tasks.get_mut(&id) else { return };
        task.is_requesting_blocks = false;
        if task.next_offset >= task.end_offset && task.cache_fills_in_flight == 0 {
            let reply_to = task.reply_to;
            let reply = task.failure.map_or(ControlReply::Done, |status| {
                ControlReply::Refused(describe_fetch_failure(status).into())
            });
            self.cache_warm_tasks.remove(&id);
            match reply_to.header.opcode {
                Opcode::Read => self.io.reply(reply_to, ReplyStatus::Ok, Vec::new()),
                _ => self.send_control_reply(reply_to, &reply),
            }
        }
    }

    fn warm_cache_range(
        &mut self,
        id: CacheWarmTaskId,
        inode: InodeId,
        layout: &Arc<FileLayout>,
        at: u64,
        end: u64,
    ) {
        let group = self.map_view.pg_of(inode, ChunkIndex::of_offset(at));
        if group.and_then(|pg| self.map_view.epoch_if_primary(pg)).is_none() {
            if let Some(task) = self.cache_warm_tasks.get_mut(&id) {
                task.failure = Some(ReplyStatus::StaleEpoch);
            }
            return;
        }
        self.with_cache_filler(|filler| {
            for range in filler.unfetched_ranges(inode, layout, at..end) {
                filler.fetch_with_one_get(inode, layout, range);
            }
        });
        for chunk in ChunkIndex::of_offset(at).0..=ChunkIndex::of_offset(end - 1).0 {
            self.wait_for_missing_blocks(id, inode, layout, ChunkIndex(chunk), at..end);
        }
    }

    /// Makes a cache-warming task wait for the blocks of `chunk` that are in the byte range
    /// `range`, and not on the device.
    fn wait_for_missing_blocks(
        &mut self,
        id: CacheWarmTaskId,
        inode: InodeId,
        layout: &Arc<FileLayout>,
        chunk: ChunkIndex,
        range: Range<u64>,
    ) {
        let in_chunk = |at: u64| at.saturating_sub(chunk.start_offset()).min(CHUNK_BYTES.into());
        let first = (in_chunk(range.start) / BLOCK_SIZE as u64) as u32;
        let last = in_chunk(range.end).div_ceil(BLOCK_SIZE as u64) as u32;
        let plan =
            self.store.plan_read(inode, chunk, first..last, to_backing_object_layout(layout));
        if let Some(guard) = plan.block_read_guard {
            self.store.release_read_guard(guard);
        }
        for piece in plan.segments {
            if piece.data_source == BlockDataSource::Miss {
                self.with_cache_filler(|filler| {
                    filler.request_missing_blocks(
                        inode,
                        chunk,
                        layout,
                        piece.blocks_in_chunk,
                        ReadPattern::Random,
                        CacheFillWaiter::Warm(id),
                    )
                });
            }
        }
    }
}

fn describe_fetch_failure(status: ReplyStatus) -> &'static str {
    match status {
        ReplyStatus::BackingChanged => "its object was replaced or deleted",
        ReplyStatus::S3Unavailable => "S3 does not answer",
        ReplyStatus::S3Refused => "S3 refuses to read its object",
        ReplyStatus::Archived => "its object is archived",
        ReplyStatus::Io => "its object does not match its checksums",
        ReplyStatus::StaleEpoch => "its data has moved to another node meanwhile",
        _ => "the data node is busy, or the file has changed",
    }
}
