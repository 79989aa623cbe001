//! Cache fills: fetch blocks that are not on the device, with one GET from S3 for all requests of
//! the same blocks (PROTOCOL §9, I4, I10). If the placement group has just moved, its former
//! primary is asked first (`peer_read.rs`). A small file without an S3 object has its bytes in its
//! layout, as inline data (R142).
//!
//! A fill covers adjacent granules (256 KiB each) of one chunk under one content id, at most 1 MiB.
//! No second fill covers the same granules: later misses join the first. When the bytes arrive,
//! they answer all waiting requests. Then they are written to the device and journaled as clean.
//! The fill keeps them in memory until that record is durable, because the index does not show them
//! before.
//!
//! The GET carries If-Match with the etag of the signed layout. It never reads past the layout's
//! valid bytes; the rest of the last block is zero. If the bytes cannot be cached, they are only
//! served.

use super::parts::Filler;
use super::pending::{AssemblyId, FillTaskId, Pending, Waiter, WriteKey};
use super::placement::Refusal;
use super::warm::WarmId;
use super::{Buffer, BufferWaiter, Command, FetchError, Job, Purpose, Work};
use ebb_dataplane_protocol::checksum::crc32c;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{
    CHUNK_BYTES, ChunkIndex, ContentId, FileLayout, InlineData, InodeId, STRIPE_CHUNKS, SessionId,
    Status,
};
use ebb_store::{BLOCK, FillId, FillOp, WriteError};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// Number of blocks in a granule (256 KiB), the smallest unit that is fetched from S3.
const GRANULE_BLOCKS: u32 = 64;
/// Number of granules (fetch units of 256 KiB) in a chunk.
pub(crate) const GRANULES_PER_CHUNK: usize = CHUNK_BYTES as usize / BLOCK / GRANULE_BLOCKS as usize;
/// Maximum number of granules (256 KiB each) that one fetch from S3 covers: 1 MiB.
const FILL_GRANULES_MAX: u32 = 4;
/// Maximum number of cache fills (fetches of missing blocks) in progress on a core. A request that
/// needs one more is answered `Busy`.
const FILLS_MAX: usize = 4096;
/// Maximum number of read-ahead fetches in progress that no request waits for yet.
const READ_AHEAD_FILLS_MAX: usize = 4;
/// Number of bytes that are fetched from S3 ahead of a sequential reader.
const READ_AHEAD_BYTES: u64 = 2 << 20;
/// Maximum number of readers, each an (inode, session) pair, whose position is tracked to detect
/// sequential reads.
const TRACKED_READERS_MAX: usize = 256;
/// How long a client should wait before it retries after `S3Unavailable`, in ms.
const S3_RETRY_AFTER_MS: u32 = 500;

const _: () =
    assert!(GRANULES_PER_CHUNK == 16 && InlineData::BYTES_MAX <= GRANULE_BLOCKS as usize * BLOCK);

pub(crate) type FillKey = (InodeId, ChunkIndex, ContentId);

/// A task that waits for missing blocks to be fetched.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target {
    /// The read of a block range. The flag is true if the range is read for a client's read
    /// request.
    Assembly(AssemblyId, bool),
    Edge(WriteKey, usize),
    Warm(WarmId),
}

#[derive(Debug)]
enum FillState<B> {
    /// The fetch waits for a free buffer, or for the bytes to arrive.
    Fetching,
    /// The fetched bytes are in memory, and are being written to the device and journaled.
    InMemory { buf: Arc<B>, crcs: Vec<u32> },
    /// The fetched bytes are on the device but not in the index yet, and their buffer was given to
    /// another fetch. Clients' reads get `Busy` until the index has the bytes. Other tasks can't
    /// retry, so they fetch the bytes again.
    OnDeviceOnly,
}

#[derive(Debug)]
pub(crate) struct FillTask<B> {
    pub(crate) key: FillKey,
    pub(crate) layout: Arc<FileLayout>,
    /// The block numbers, within the chunk, that are being fetched.
    pub(crate) blocks: Range<u32>,
    /// Number of bytes that the S3 object has within `blocks`. The rest of the last block is zeros.
    object_bytes: u32,
    waiters: Vec<(Target, Range<u32>)>,
    state: FillState<B>,
    plan: Option<FillId>,
    device_writes_in_flight: usize,
    is_read_ahead: bool,
    /// Whether the blocks were already requested from the placement group's former primary, which
    /// is tried once before S3.
    pub(crate) has_asked_former_primary: bool,
}

/// An update for a task ([`Target`]) that waits for missing blocks.
pub(super) enum FillProgress<B> {
    /// The task now waits for one more fetch.
    Waits,
    /// The requested blocks have arrived. They are in `buf`, starting at byte `at`.
    Served {
        blocks: Range<u32>,
        buf: Arc<B>,
        at: usize,
        crcs: Vec<u32>,
    },
    Failed(Refusal),
}

impl<B> FillTask<B> {
    /// Returns the update for a task that waits for `blocks` of this fetch. `None`: the bytes have
    /// not arrived yet.
    fn answer_for_blocks(&self, blocks: Range<u32>) -> Option<FillProgress<B>> {
        let (buf, crcs) = match &self.state {
            FillState::Fetching => return None,
            FillState::OnDeviceOnly => {
                return Some(FillProgress::Failed(Refusal::after(
                    Status::Busy,
                    super::BUSY_RETRY_AFTER_MS,
                )));
            }
            FillState::InMemory { buf, crcs } => (buf, crcs),
        };
        let at = (blocks.start - self.blocks.start) as usize;
        let crcs = crcs[at..at + blocks.len()].to_vec();
        Some(FillProgress::Served { blocks, buf: Arc::clone(buf), at: at * BLOCK, crcs })
    }
}

/// All cache fills (fetches of missing blocks) that are in progress on a core.
pub(super) struct Fills<B> {
    pub(super) tasks: HashMap<FillTaskId, FillTask<B>>,
    fill_by_granule: HashMap<FillKey, [Option<FillTaskId>; GRANULES_PER_CHUNK]>,
    pub(super) read_ahead: ReadAhead,
}

impl<B> Fills<B> {
    pub(super) fn new() -> Self {
        let (tasks, granules, read_ahead) = Default::default();
        Self { tasks, fill_by_granule: granules, read_ahead }
    }
}

/// Detects sequential readers, and counts the read-ahead fetches that are started for them.
#[derive(Default)]
pub(crate) struct ReadAhead {
    next_offset_by_reader: HashMap<(InodeId, SessionId), u64>,
    unclaimed_fills: usize,
    /// Fetches whose data is on the device and that wait only for their journal record to be
    /// durable, oldest first.
    fills_awaiting_journal: VecDeque<FillTaskId>,
}

impl ReadAhead {
    /// Records a read of bytes `[at, to)` of a file. Returns whether the read starts at 0, or at or
    /// near the end of the same session's last read of the file.
    pub(crate) fn is_sequential(
        &mut self,
        inode: InodeId,
        session: SessionId,
        at: u64,
        to: u64,
    ) -> bool {
        if self.next_offset_by_reader.len() >= TRACKED_READERS_MAX
            && !self.next_offset_by_reader.contains_key(&(inode, session))
        {
            // The table of readers is full, so clear it. That costs each reader only one fetch
            // without read-ahead.
            self.next_offset_by_reader.clear();
        }
        let expected = self.next_offset_by_reader.insert((inode, session), to);
        // A sequential reader has several reads in flight, which arrive slightly out of order. So
        // allow a distance of up to one chunk from the expected offset.
        expected.is_some_and(|e| at.abs_diff(e) <= u64::from(CHUNK_BYTES)) || at == 0
    }
}

/// Returns how many bytes of the chunk lie within the valid part of the file's S3 object.
fn object_bytes_in_chunk(layout: &FileLayout, chunk: ChunkIndex) -> u32 {
    layout.valid_bytes().saturating_sub(chunk.start()).min(u64::from(CHUNK_BYTES)) as u32
}

impl<B: Buffer> Filler<'_, B> {
    /// Requests blocks that are not on the device, for the task `to`. Joins the fetches that
    /// already cover the blocks, and starts new fetches for the rest.
    pub(crate) fn request_missing_blocks(
        &mut self,
        inode: InodeId,
        chunk: ChunkIndex,
        layout: &Arc<FileLayout>,
        blocks: Range<u32>,
        sequential: bool,
        to: Target,
    ) {
        let key = (inode, chunk, layout.content);
        let mut at = blocks.start;
        while at < blocks.end {
            let granule = at / GRANULE_BLOCKS;
            let mut covering =
                self.fills.fill_by_granule.get(&key).and_then(|g| g[granule as usize]);
            let is_written = |no: &mut FillTaskId| {
                self.fills
                    .tasks
                    .get(no)
                    .is_some_and(|fill| matches!(fill.state, FillState::OnDeviceOnly))
            };
            if !matches!(to, Target::Assembly(_, true))
                && let Some(no) = covering.take_if(is_written)
            {
                self.end_fill(no);
            }
            let no = match covering {
                Some(no) => no,
                None => {
                    let wide = sequential || blocks.end - at >= GRANULE_BLOCKS;
                    let to_block = if wide {
                        (granule / FILL_GRANULES_MAX + 1) * FILL_GRANULES_MAX * GRANULE_BLOCKS
                    } else {
                        (granule + 1) * GRANULE_BLOCKS
                    };
                    match self.new_fill(key, layout, granule, to_block, false) {
                        Ok(no) => no,
                        Err(refusal) => {
                            // No fetch can be started, so fail the task without requesting the rest
                            // of its range.
                            self.fail_fill_waiter(to, refusal);
                            return;
                        }
                    }
                }
            };
            let Some(end) = self.fills.tasks.get(&no).map(|f| f.blocks.end.min(blocks.end)) else {
                debug_assert!(false, "a granule names a fill that ended");
                return;
            };
            if end <= at {
                // The existing fetch ends before this block, because it uses a newer file layout
                // with fewer valid bytes. So the caller's layout is stale.
                return self.fail_fill_waiter(to, Refusal::of(Status::StaleLayout));
            }
            self.add_fill_waiter(no, to, at..end);
            at = end;
        }
        if sequential {
            let end = chunk.start() + u64::from(blocks.end) * BLOCK as u64;
            self.start_read_ahead(inode, layout, end);
        }
    }

    /// Starts fetching the blocks after file offset `from` for a sequential reader. Stops at the
    /// end of the stripe, since the next stripe may be on another core.
    fn start_read_ahead(&mut self, inode: InodeId, layout: &Arc<FileLayout>, from: u64) {
        let stripe_end =
            (ChunkIndex::of_offset(from.saturating_sub(1)).0 / STRIPE_CHUNKS + 1) * STRIPE_CHUNKS;
        let mut at = from;
        while at < from + READ_AHEAD_BYTES
            && self.fills.read_ahead.unclaimed_fills < READ_AHEAD_FILLS_MAX
        {
            let chunk = ChunkIndex::of_offset(at);
            let block = ((at - chunk.start()) / BLOCK as u64) as u32;
            let granule = block / GRANULE_BLOCKS;
            if chunk.0 >= stripe_end
                || object_bytes_in_chunk(layout, chunk) <= granule * GRANULE_BLOCKS * BLOCK as u32
            {
                return;
            }
            let to_block = (granule / FILL_GRANULES_MAX + 1) * FILL_GRANULES_MAX * GRANULE_BLOCKS;
            at = chunk.start() + u64::from(to_block) * BLOCK as u64;
            let key = (inode, chunk, layout.content);
            if self.fills.fill_by_granule.get(&key).is_some_and(|g| g[granule as usize].is_some()) {
                continue;
            }
            let base = super::grants::base_layout_of(layout);
            let first = granule * GRANULE_BLOCKS;
            let plan = self.store.plan_read(inode, chunk, first..first + 1, base);
            let missing = plan.pieces.iter().any(|p| p.source == ebb_store::PieceSource::Miss);
            if let Some(guard) = plan.guard {
                self.store.release(guard);
            }
            if !missing {
                continue;
            }
            if self.new_fill(key, layout, granule, to_block, true).is_err() {
                return;
            }
        }
    }

    fn new_fill(
        &mut self,
        key: FillKey,
        layout: &Arc<FileLayout>,
        granule: u32,
        to_block: u32,
        ahead: bool,
    ) -> Result<FillTaskId, Refusal> {
        if self.fills.tasks.len() >= FILLS_MAX {
            return Err(Refusal::after(Status::Busy, super::BUSY_RETRY_AFTER_MS));
        }
        let valid = object_bytes_in_chunk(layout, key.1);
        let first = granule * GRANULE_BLOCKS;
        let no = FillTaskId(self.io.next_id());
        let table = self.fills.fill_by_granule.entry(key).or_insert([None; GRANULES_PER_CHUNK]);
        // Claim granules (256 KiB units) for the new fetch up to the first one that another fetch
        // already covers.
        let mut end = first;
        while end < to_block && table[(end / GRANULE_BLOCKS) as usize].is_none() {
            table[(end / GRANULE_BLOCKS) as usize] = Some(no);
            end += GRANULE_BLOCKS;
        }
        let end = end.min(valid.div_ceil(BLOCK as u32));
        let start_byte = first * BLOCK as u32;
        if start_byte >= valid {
            // This is a bug: the store reported a miss past the end of the S3 object, where the
            // file can have only holes or dirty data.
            self.forget_granules(key, no);
            debug_assert!(false, "a miss past the valid bytes");
            return Err(Refusal::of(Status::Internal));
        }
        let fill = FillTask {
            key,
            layout: Arc::clone(layout),
            blocks: first..end,
            object_bytes: (end * BLOCK as u32).min(valid) - start_byte,
            waiters: Vec::new(),
            state: FillState::Fetching,
            plan: None,
            device_writes_in_flight: 0,
            is_read_ahead: ahead,
            has_asked_former_primary: false,
        };
        if ahead {
            self.fills.read_ahead.unclaimed_fills += 1;
        }
        self.fills.tasks.insert(no, fill);
        if !self.start_fill(no) {
            self.buffer_waiters.push_back((BufferWaiter::Fill(no), self.now_ms));
        }
        Ok(no)
    }

    /// Gets a buffer for a cache fill, and starts fetching its blocks. Returns `false` if no buffer
    /// is free.
    pub(crate) fn start_fill(&mut self, no: FillTaskId) -> bool {
        let Some(fill) = self.fills.tasks.get(&no) else { return true };
        let layout = Arc::clone(&fill.layout);
        if layout.backing.is_none() && layout.inline_data.0.is_empty() {
            self.fail_fill(no, Refusal::of(Status::Internal));
            return true;
        }
        let bytes = fill.blocks.len() * BLOCK;
        let mut buf = match self.buffers.take(bytes, Purpose::Fill) {
            Some(buf) => buf,
            None => {
                // No buffer is free. Take the buffer from the oldest fetch whose data is already on
                // the device and only waits for its journal record.
                let Some(oldest) = self.fills.read_ahead.fills_awaiting_journal.pop_front() else {
                    return false;
                };
                if let Some(oldest) = self.fills.tasks.get_mut(&oldest) {
                    oldest.state = FillState::OnDeviceOnly;
                }
                match self.buffers.take(bytes, Purpose::Fill) {
                    Some(buf) => buf,
                    None => return false,
                }
            }
        };
        if layout.backing.is_none() {
            // The file has no S3 object: its content is inline in its layout. Inline data is at
            // most 256 KiB, so this one cache fill covers all of it.
            buf.bytes_mut()[..layout.inline_data.0.len()].copy_from_slice(&layout.inline_data.0);
            self.on_fetch_done(no, buf, Ok(()));
            self.completed_inline_fills.push(no);
        } else if let Some(buf) = self.ask_former_primary(no, buf) {
            self.fetch_from_s3(no, buf);
        }
        true
    }

    /// Sends the GET for the blocks of a cache fill to S3.
    pub(crate) fn fetch_from_s3(&mut self, no: FillTaskId, buf: B) {
        let Some(fill) = self.fills.tasks.get(&no) else { return };
        let Some(backing) = fill.layout.backing.as_ref() else { return };
        let start = fill.key.1.start() + u64::from(fill.blocks.start) * BLOCK as u64;
        let work = Work::Fetch {
            key: backing.key.clone(),
            etag: backing.etag.clone(),
            size: backing.length,
            range: start..start + u64::from(fill.object_bytes),
            buf,
            at: 0,
        };
        let token = self.io.register_pending(Pending::Fetch(no));
        self.io.commands.push(Command::Job(Job { token, work }));
    }

    /// Makes the task `to` wait for `blocks` of a fetch, or answers the task at once if the bytes
    /// have arrived.
    fn add_fill_waiter(&mut self, no: FillTaskId, to: Target, blocks: Range<u32>) {
        self.waiter_updates.push((to, FillProgress::Waits));
        let Some(fill) = self.fills.tasks.get_mut(&no) else { return };
        if std::mem::take(&mut fill.is_read_ahead) {
            self.fills.read_ahead.unclaimed_fills -= 1;
        }
        match fill.answer_for_blocks(blocks.clone()) {
            Some(served) => self.waiter_updates.push((to, served)),
            None => fill.waiters.push((to, blocks)),
        }
    }

    fn fail_fill_waiter(&mut self, to: Target, refusal: Refusal) {
        self.waiter_updates
            .extend([(to, FillProgress::Waits), (to, FillProgress::Failed(refusal))]);
    }

    pub(crate) fn on_fetch_done(
        &mut self,
        no: FillTaskId,
        mut buf: B,
        result: Result<(), FetchError>,
    ) {
        if let Err(e) = result {
            let refusal = match e {
                FetchError::Changed => Refusal::of(Status::BackingChanged),
                FetchError::Unavailable => Refusal::after(Status::S3Unavailable, S3_RETRY_AFTER_MS),
                FetchError::Damaged => Refusal::of(Status::Io),
                FetchError::Refused => Refusal::of(Status::S3Refused),
                FetchError::Archived => Refusal::of(Status::Archived),
            };
            return self.fail_fill(no, refusal);
        }
        let Some(fill) = self.fills.tasks.get_mut(&no) else { return };
        let bytes = fill.blocks.len() * BLOCK;
        buf.bytes_mut()[fill.object_bytes as usize..bytes].fill(0);
        let crcs: Vec<u32> = buf.bytes()[..bytes].chunks(BLOCK).map(crc32c).collect();
        fill.state = FillState::InMemory { buf: Arc::new(buf), crcs };
        for (to, blocks) in std::mem::take(&mut fill.waiters) {
            self.waiter_updates.extend(fill.answer_for_blocks(blocks).map(|served| (to, served)));
        }
    }

    /// Writes the fetched bytes of a cache fill to the device. Does nothing if the bytes are not in
    /// memory.
    pub(super) fn cache_fill(&mut self, no: FillTaskId) {
        let Some(fill) = self.fills.tasks.get(&no) else { return };
        let FillState::InMemory { buf, .. } = &fill.state else { return };
        let buf = Arc::clone(buf);
        let (inode, chunk, content) = fill.key;
        // If the file has a newer content id by now, the bytes are served but not cached.
        let current = self.grants.layout(inode).is_none_or(|v| v.content == content)
            && self.store.content(inode) <= content;
        if !current || self.dropped_inodes.peek(&inode).is_some() {
            return self.end_fill(no);
        }
        let Some(fill) = self.fills.tasks.get_mut(&no) else { return };
        let op = FillOp {
            inode,
            chunk,
            first_block: fill.blocks.start,
            blocks: fill.blocks.len() as u32,
            content,
            tail_valid: fill.object_bytes - (fill.blocks.len() as u32 - 1) * BLOCK as u32,
        };
        match self.store.begin_fill(&op) {
            Ok(plan) => {
                fill.plan = Some(plan.id);
                fill.device_writes_in_flight = plan.writes.len();
                for w in plan.writes {
                    let token = self.io.register_pending(Pending::FillData(no));
                    let buf = Arc::clone(&buf);
                    self.io.commands.push(Command::Write {
                        token,
                        offset: w.offset,
                        buf,
                        range: w.range,
                    });
                }
                if self.fills.tasks.get(&no).is_some_and(|f| f.device_writes_in_flight == 0) {
                    self.commit_fill(no);
                }
            }
            Err(WriteError::NoSpace { needed, evictable }) => {
                if evictable > 0 {
                    self.space.evict_to_free(needed, self.store, self.io);
                }
                self.end_fill(no);
            }
            Err(e) => {
                tracing::debug!(%inode, %chunk, error = %e, "fill not cached");
                self.end_fill(no);
            }
        }
    }

    pub(crate) fn on_fill_written(&mut self, no: FillTaskId) {
        let Some(fill) = self.fills.tasks.get_mut(&no) else { return };
        fill.device_writes_in_flight -= 1;
        if fill.device_writes_in_flight == 0 {
            self.commit_fill(no);
        }
    }

    fn commit_fill(&mut self, no: FillTaskId) {
        let Some(fill) = self.fills.tasks.get_mut(&no) else { return };
        let (Some(plan), FillState::InMemory { crcs, .. }) = (fill.plan.take(), &fill.state) else {
            return;
        };
        match self.store.commit_fill(plan, crcs) {
            Ok(ticket) => {
                self.fills.read_ahead.fills_awaiting_journal.push_back(no);
                self.io.wait_ticket(ticket, Waiter::Fill(no));
            }
            Err(e) => {
                tracing::debug!(error = %e, "fill not cached");
                self.end_fill(no);
            }
        }
    }

    pub(crate) fn on_fill_durable(&mut self, no: FillTaskId) {
        // The index has the fetched blocks now. Journal records become durable in order, so this
        // entry is near the front of the queue.
        self.fills.read_ahead.fills_awaiting_journal.retain(|other| *other != no);
        self.end_fill(no);
    }

    fn fail_fill(&mut self, no: FillTaskId, refusal: Refusal) {
        let waiters = self.fills.tasks.get_mut(&no).map(|f| std::mem::take(&mut f.waiters));
        // Remove the failed fetch before its waiters are told, so that a retry starts a new fetch
        // instead of joining this one.
        self.end_fill(no);
        for (to, _) in waiters.unwrap_or_default() {
            self.waiter_updates.push((to, FillProgress::Failed(refusal)));
        }
    }

    fn end_fill(&mut self, no: FillTaskId) {
        let Some(fill) = self.fills.tasks.remove(&no) else { return };
        debug_assert!(fill.waiters.is_empty());
        if fill.is_read_ahead {
            self.fills.read_ahead.unclaimed_fills -= 1;
        }
        if let Some(plan) = fill.plan {
            self.store.abort_fill(plan);
        }
        self.forget_granules(fill.key, no);
    }

    fn forget_granules(&mut self, key: FillKey, no: FillTaskId) {
        let Some(table) = self.fills.fill_by_granule.get_mut(&key) else { return };
        for slot in table.iter_mut().filter(|slot| **slot == Some(no)) {
            *slot = None;
        }
        if table.iter().all(Option::is_none) {
            self.fills.fill_by_granule.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_recognised_and_bounded() {
        let mut r = ReadAhead::default();
        let (i, s) = (InodeId(1), SessionId(1));
        assert!(r.is_sequential(i, s, 0, 4096), "a file is mostly read from its start");
        assert!(r.is_sequential(i, s, 4096, 8192));
        assert!(!r.is_sequential(i, s, 1 << 30, (1 << 30) + 1));
        for n in 0..10_000 {
            r.is_sequential(InodeId(n), s, 5, 6);
            assert!(r.next_offset_by_reader.len() <= TRACKED_READERS_MAX);
        }
    }
}
