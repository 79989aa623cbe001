//! Copies a placement group's data to a member, inside its replication stream (R46). For each
//! inode, it sends the chunks with unflushed data, each with the deduplication window entries of
//! its writes, and then the inode's state.
//!
//! A core runs a few copies at once, each for one chunk at a time. While a chunk or an inode's
//! state is read and sent, the inode is *held*: no new mutation of it starts, and those in progress
//! become durable first. So the copy has exactly the mutations that precede it in the replication
//! stream.
//!
//! Until a chunk is copied, the member and the primary may differ in its unacknowledged writes. So
//! a write to such a chunk is not sent: the chunk is copied next, and includes the write. A flush's
//! result says which of the *primary's* data is in S3. So it is included in the copy of its inode,
//! or waits while that copy is under way. Other mutations go to all members immediately.

use super::lead::Payload;
use super::{Primary, Replication};
use crate::core::buffer::Buffer;
use crate::core::event::{Command, Purpose};
use crate::core::pending::{Pending, RequestKind};
use ebb_dataplane_protocol::control::DedupEntry;
use ebb_dataplane_protocol::replica::{
    CHUNKS_PER_INODE_MESSAGE_MAX, ReplicationOp, STAGE_BLOCKS_MAX,
};
use ebb_dataplane_protocol::{ChunkIndex, CoreRef, InodeId, PgId, crc32c};
use ebb_store::{BLOCK, ChunkCopy, Scope, Store, Ticket, WINDOW_PAGE};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

/// Maximum number of entries of the store's inode table that a copy scans in one turn of the event
/// loop.
const SCAN_SCOPES_MAX: usize = 4096;
/// Maximum number of queued or unanswered requests to a member while a placement group is copied to
/// it. Above that, the copy pauses.
const COPY_BACKLOG_REQUESTS_MAX: usize = 16;
/// Maximum number of copies of placement groups that a core sends at a time. A copy to a member
/// that is not in sync starts only while fewer than `SYNCING_COPIES_MAX` copies run.
const COPIES_MAX: usize = 4;
const SYNCING_COPIES_MAX: usize = 2;
/// How long to wait before a copy that found damaged blocks is started again, in ms.
const DAMAGED_COPY_RETRY_MS: u64 = 5_000;

/// The state of copying one placement group's unflushed data from this primary to one member.
pub(crate) struct GroupCopy<B> {
    pub(crate) pg: PgId,
    pub(crate) member: CoreRef,
    stream_id: u64,
    /// The placement group's newest journal record when the copy was created. The copy starts only
    /// when that record is durable.
    start_after_ticket: Option<Ticket>,
    phase: CopyPhase,
    inode_scan: InodeScan,
    /// The placement group's entries of applied writes, which detect duplicates, by chunk. `None`
    /// until they are read from the store; `early_window_entries` collects the entries of writes
    /// that arrive before then.
    windows: Option<WindowEntriesByChunk>,
    early_window_entries: Vec<DedupEntry>,
    /// The inode whose new mutations are delayed while its data is being read for the copy.
    pub(crate) blocked_scope: Option<Scope>,
    chunk: Option<ChunkCopyJob<B>>,
    /// Whether the replication stream of this copy has ended. The copy is then removed as soon as
    /// its device reads have completed.
    is_abandoned: bool,
    /// Inodes whose copy is complete.
    copied_scopes: BTreeSet<Scope>,
    /// Inodes to copy first, because a request waits until the member has them.
    priority_scopes: BTreeSet<Scope>,
    /// Chunks to copy before the other chunks of their inode, because a request waits for them.
    priority_chunks: BTreeSet<(InodeId, ChunkIndex)>,
}

type WindowEntriesByChunk = BTreeMap<(InodeId, ChunkIndex), Vec<DedupEntry>>;

enum CopyPhase {
    Windows,
    /// The copy is choosing the next inode to send.
    Scopes,
    /// The copy is sending this inode. The list has the chunks that remain to be sent; `None` until
    /// they are looked up.
    Scope(Scope, Option<VecDeque<ChunkIndex>>),
    End,
}

/// The position of a copy's scan through the inodes of its placement group.
struct InodeScan {
    resume_after: Option<Scope>,
    found_scopes: VecDeque<Scope>,
    has_more: bool,
}

/// A chunk that is being read, with one device read per range of adjacent blocks, as buffers are
/// free.
struct ChunkCopyJob<B> {
    chunk: ChunkIndex,
    copy: ChunkCopy,
    /// The ranges of indexes into `copy.blocks` whose device read has not started.
    unread_ranges: VecDeque<Range<usize>>,
    pieces: VecDeque<PieceRead<B>>,
    /// The number of the first entry of `pieces`, counting all device reads of this chunk from 0.
    first_piece_number: usize,
    reads_in_flight: usize,
}

struct PieceRead<B> {
    /// The indexes, in the chunk's list of blocks to copy, of the blocks that this device read
    /// covers.
    blocks: Range<usize>,
    buf: Option<Arc<B>>,
}

impl<B> GroupCopy<B> {
    /// Adds the deduplication entry of a write that was applied while the copy runs, so that the
    /// member gets that entry too.
    pub(crate) fn add_window_entry(&mut self, e: DedupEntry) {
        match &mut self.windows {
            Some(windows) => windows.entry((e.inode, e.chunk)).or_default().push(e),
            None => self.early_window_entries.push(e),
        }
    }

    pub(crate) fn belongs_to_stream(&self, stream: u64) -> bool {
        self.stream_id == stream
    }

    /// Whether the copy in replication stream `stream` has already sent the whole inode, or else
    /// the given chunk of the inode.
    pub(crate) fn has_copied(&self, stream: u64, scope: Scope, chunk: Option<ChunkIndex>) -> bool {
        if self.stream_id != stream {
            return false;
        }
        let passed = |at: &CopyPhase| match (at, chunk) {
            (CopyPhase::Scope(now, Some(todo)), Some(chunk)) => {
                let reads = self.chunk.as_ref().is_some_and(|job| job.chunk == chunk);
                *now == scope && !reads && !todo.contains(&chunk)
            }
            _ => false,
        };
        self.copied_scopes.contains(&scope) || passed(&self.phase)
    }

    /// Whether the copy of this inode has begun and is not complete.
    pub(crate) fn is_copying(&self, scope: Scope) -> bool {
        !self.is_abandoned && matches!(&self.phase, CopyPhase::Scope(now, Some(_)) if *now == scope)
    }

    /// Moves an inode, and optionally one of its chunks, to the front of the copy's order, because
    /// a request waits for it.
    pub(crate) fn prioritize(&mut self, inode: InodeId, chunk: Option<ChunkIndex>) {
        let scope = Scope { inode, pg: self.pg };
        if !self.copied_scopes.contains(&scope) {
            self.priority_scopes.insert(scope);
            self.priority_chunks.extend(chunk.map(|chunk| (inode, chunk)));
        }
    }

    /// Removes and returns the deduplication entries of an inode's chunks that are not in
    /// `holding`, the sorted list of its chunks with unflushed data.
    fn take_entries_of_clean_chunks(
        &mut self,
        scope: Scope,
        holding: &[ChunkIndex],
    ) -> Vec<DedupEntry> {
        let all = (scope.inode, ChunkIndex(0))..=(scope.inode, ChunkIndex(u32::MAX));
        let Some(windows) = &mut self.windows else { return Vec::new() };
        let keys = windows.range(all).map(|(key, _)| *key);
        let keys: Vec<_> = keys.filter(|key| holding.binary_search(&key.1).is_err()).collect();
        keys.into_iter().filter_map(|key| windows.remove(&key)).flatten().collect()
    }
}

impl<B> Replication<B> {
    /// Whether new mutations of an inode must wait. They wait while the inode is read for a copy to
    /// another member. After a takeover they also wait until the records from the previous primary
    /// are durable: until then, the store does not order those records with this core's own writes,
    /// and would merge blocks with older data.
    pub(crate) fn must_delay_mutations(&self, scope: Scope, store: &Store) -> bool {
        let appended = self.last_tickets.get(&scope.pg);
        appended.is_some_and(|last| !store.is_durable(*last))
            || self.copies.iter().any(|c| c.blocked_scope == Some(scope))
    }
}

impl<B: Buffer> Primary<'_, B> {
    /// Stops copying a placement group to `member`, or to all members if `member` is `None`.
    pub(crate) fn abandon_copy(&mut self, pg: PgId, member: Option<CoreRef>) {
        for c in &mut self.replication.copies {
            if c.pg == pg && member.is_none_or(|m| m == c.member) {
                c.is_abandoned = true;
                c.blocked_scope = None;
                *self.retry_waiting_writes = true;
            }
        }
    }

    /// Opens missing replication streams, starts the copies of placement groups that are due, and
    /// advances the running copies.
    pub(crate) fn drive_copies(&mut self) {
        self.open_streams();
        self.start_due_copies();
        for _ in 0..self.replication.copies.len() {
            let c = self.replication.copies.remove(0);
            self.drive_copy(c);
        }
    }

    fn drive_copy(&mut self, mut c: GroupCopy<B>) {
        let over = c.is_abandoned || !self.is_stream_open(&c);
        if over {
            c.blocked_scope = None;
            let reading = c.chunk.as_ref().is_some_and(|j| j.reads_in_flight > 0);
            if !reading {
                if let Some(job) = c.chunk {
                    self.store.release(job.copy.guard);
                }
                *self.retry_waiting_writes = true;
                return;
            }
            c.is_abandoned = true;
            self.replication.copies.push(c);
            return;
        }
        let ended = self.step_copy(&mut c);
        if ended {
            *self.retry_waiting_writes = true;
        } else {
            self.replication.copies.push(c);
        }
    }

    fn is_stream_open(&self, c: &GroupCopy<B>) -> bool {
        self.replication
            .terms
            .get(&c.pg)
            .and_then(|l| l.members.get(&c.member))
            .and_then(|m| m.stream.as_ref())
            .is_some_and(|s| s.id == c.stream_id)
    }

    fn start_due_copies(&mut self) {
        if self.replication.copies.len() >= COPIES_MAX {
            return;
        }
        let mut due: Vec<(bool, PgId, CoreRef, u64, Option<Ticket>)> = Vec::new();
        for (pg, term) in &self.replication.terms {
            for (member, m) in &term.members {
                let runs = |s: &super::lead::Stream<B>| {
                    self.replication.copies.iter().any(|c| c.stream_id == s.id)
                };
                if let Some(s) = m.stream.as_ref().filter(|s| s.begun && !s.copy_sent && !runs(s)) {
                    due.push((!m.in_sync, *pg, *member, s.id, term.last_ticket));
                }
            }
        }
        // Sort so that in-sync members get their copies first, because clients' requests may wait
        // for those members.
        due.sort_unstable();
        for (syncing, pg, member, stream, barrier) in due {
            let most = if syncing { SYNCING_COPIES_MAX } else { COPIES_MAX };
            if self.replication.copies.len() >= most {
                return;
            }
            self.replication.copies.push(GroupCopy {
                pg,
                member,
                stream_id: stream,
                start_after_ticket: barrier,
                phase: CopyPhase::Windows,
                inode_scan: InodeScan {
                    resume_after: None,
                    found_scopes: VecDeque::new(),
                    has_more: true,
                },
                windows: None,
                early_window_entries: Vec::new(),
                blocked_scope: None,
                chunk: None,
                is_abandoned: false,
                copied_scopes: BTreeSet::new(),
                priority_scopes: BTreeSet::new(),
                priority_chunks: BTreeSet::new(),
            });
        }
    }

    fn send_copy_request(
        &mut self,
        c: &GroupCopy<B>,
        what: RequestKind,
        ship: ReplicationOp,
        payload: Payload<B>,
    ) {
        self.stream_send(c.pg, c.member, what, ship, payload);
    }

    /// Advances the copy of a placement group as far as possible now. Returns `true` if the copy is
    /// complete.
    fn step_copy(&mut self, c: &mut GroupCopy<B>) -> bool {
        if c.start_after_ticket.is_some_and(|t| !self.store.is_durable(t)) {
            return false;
        }
        loop {
            if self.replication.stream_backlog(c.pg, c.member) > COPY_BACKLOG_REQUESTS_MAX {
                return false;
            }
            match &mut c.phase {
                CopyPhase::Windows => {
                    let mut windows = WindowEntriesByChunk::new();
                    let mut after = None;
                    loop {
                        let entries = self.store.dedup_entries_page(c.pg, after);
                        for e in &entries {
                            windows.entry((e.inode, e.chunk)).or_default().push(*e);
                        }
                        after = entries.last().map(|e| (e.session, e.sequence));
                        if entries.len() < WINDOW_PAGE {
                            break;
                        }
                    }
                    c.windows = Some(windows);
                    std::mem::take(&mut c.early_window_entries)
                        .into_iter()
                        .for_each(|e| c.add_window_entry(e));
                    c.phase = CopyPhase::Scopes;
                }
                CopyPhase::Scopes => {
                    let next = c
                        .priority_scopes
                        .pop_first()
                        .or_else(|| c.inode_scan.found_scopes.pop_front());
                    if let Some(scope) = next {
                        if !c.copied_scopes.contains(&scope) {
                            c.phase = CopyPhase::Scope(scope, None);
                        }
                        continue;
                    }
                    if !c.inode_scan.has_more {
                        c.phase = CopyPhase::End;
                        continue;
                    }
                    let (scopes, next) = self.store.inodes_of_placement_group(
                        c.pg,
                        c.inode_scan.resume_after,
                        SCAN_SCOPES_MAX,
                    );
                    c.inode_scan = InodeScan {
                        resume_after: next,
                        found_scopes: scopes.into(),
                        has_more: next.is_some(),
                    };
                    if c.inode_scan.found_scopes.is_empty() && c.inode_scan.has_more {
                        return false;
                    }
                }
                CopyPhase::Scope(..) => {
                    if !self.step_scope(c) {
                        return false;
                    }
                }
                CopyPhase::End => {
                    // Send the remaining deduplication entries. They belong to chunks without
                    // unflushed data, so no chunk's copy has carried them.
                    let rest: Vec<DedupEntry> = c
                        .windows
                        .take()
                        .into_iter()
                        .flat_map(BTreeMap::into_values)
                        .flatten()
                        .collect();
                    self.send_window_entries(c, &rest);
                    let next = self.replication.next_op(c.pg);
                    self.send_copy_request(
                        c,
                        RequestKind::End(next),
                        ReplicationOp::End,
                        Vec::new(),
                    );
                    self.replication.record_copy_sent(c.pg, c.member);
                    return true;
                }
            }
        }
    }

    /// Advances the copy of the current inode. Returns `false` if the copy must wait, or should let
    /// other work run first.
    fn step_scope(&mut self, c: &mut GroupCopy<B>) -> bool {
        if c.chunk.is_some() {
            return self.step_chunk(c);
        }
        let CopyPhase::Scope(scope, chunks) = &mut c.phase else { return true };
        let scope = *scope;
        c.blocked_scope = Some(scope);
        if !self.store.is_quiet(scope) {
            return false;
        }
        let Some(todo) = chunks else {
            let holding = self.store.unflushed_chunks(scope);
            *chunks = Some(holding.clone().into());
            let others = c.take_entries_of_clean_chunks(scope, &holding);
            self.send_window_entries(c, &others);
            let mut parts = holding.chunks(CHUNKS_PER_INODE_MESSAGE_MAX).peekable();
            if parts.peek().is_none() {
                let none = ReplicationOp::Inode(scope.inode, Vec::new(), false);
                self.send_copy_request(c, RequestKind::Copy, none, Vec::new());
            }
            while let Some(part) = parts.next() {
                let part = ReplicationOp::Inode(scope.inode, part.to_vec(), parts.peek().is_some());
                self.send_copy_request(c, RequestKind::Copy, part, Vec::new());
            }
            return true;
        };
        let first =
            todo.iter().position(|chunk| c.priority_chunks.contains(&(scope.inode, *chunk)));
        let Some(chunk) = todo.remove(first.unwrap_or(0)) else {
            let state = self.store.scope_state(scope);
            c.phase = CopyPhase::Scopes;
            c.copied_scopes.insert(scope);
            c.blocked_scope = None;
            *self.retry_waiting_writes = true;
            c.priority_chunks.retain(|key| key.0 != scope.inode);
            let what = RequestKind::Scope(scope.inode, self.replication.next_op(c.pg));
            self.send_copy_request(c, what, ReplicationOp::InodeState(state), Vec::new());
            return true;
        };
        let copy = self.store.plan_copy(scope.inode, chunk);
        let todo = adjacent_ranges(&copy.blocks).into();
        let pieces = VecDeque::new();
        c.chunk = Some(ChunkCopyJob {
            chunk,
            copy,
            unread_ranges: todo,
            pieces,
            first_piece_number: 0,
            reads_in_flight: 0,
        });
        self.step_chunk(c)
    }

    /// Sends entries of applied writes, with which the member detects duplicates. They must precede
    /// the data of these writes in the stream.
    fn send_window_entries(&mut self, c: &GroupCopy<B>, entries: &[DedupEntry]) {
        for page in entries.chunks(WINDOW_PAGE) {
            self.send_copy_request(
                c,
                RequestKind::Copy,
                ReplicationOp::Windows(page.to_vec()),
                Vec::new(),
            );
        }
    }

    /// Handles a completed device read of blocks that are being copied to another member, and
    /// verifies their checksums.
    pub(crate) fn on_copy_read_done(&mut self, stream: u64, piece: usize, buf: B, ok: bool) {
        let Some(c) = self.replication.copies.iter_mut().find(|c| c.stream_id == stream) else {
            debug_assert!(false, "a copy ended before its reads");
            return;
        };
        let Some(job) = c.chunk.as_mut() else { return };
        job.reads_in_flight -= 1;
        let piece = piece - job.first_piece_number;
        let blocks = &job.copy.blocks[job.pieces[piece].blocks.clone()];
        let sound = |(block, (_, crc)): (&[u8], &(u64, u32))| crc32c(block) == *crc;
        if ok && buf.bytes().chunks(BLOCK).zip(blocks).all(sound) {
            job.pieces[piece].buf = Some(Arc::new(buf));
        } else {
            // Never send damaged data: it would replace the member's data, which may be intact. End
            // the replication stream; a new one starts after a pause.
            self.stats.checksum_errors += 1;
            let (pg, member) = (c.pg, c.member);
            self.end_stream(pg, member, DAMAGED_COPY_RETRY_MS);
        }
    }

    /// Reads and sends a chunk. Returns `false` if the copy must wait, or should let other work run
    /// first.
    fn step_chunk(&mut self, c: &mut GroupCopy<B>) -> bool {
        let Some(scope) = c.blocked_scope else { return false };
        let Some(job) = c.chunk.as_mut() else { return false };
        // Start only as many reads as there are free buffers. Their data is sent before more is
        // read, so a chunk can be copied with few buffers.
        while let Some(blocks) = job.unread_ranges.front() {
            let bytes = blocks.len() * BLOCK;
            let Some(buf) = self.buffers.take(bytes, Purpose::Copy) else { break };
            let Some(blocks) = job.unread_ranges.pop_front() else { break };
            let piece = job.first_piece_number + job.pieces.len();
            let token = self.io.register_pending(Pending::CopyRead(c.stream_id, piece));
            let offset = job.copy.blocks[blocks.start].0;
            self.io.commands.push(Command::Read { token, offset, buf, range: 0..bytes });
            job.reads_in_flight += 1;
            job.pieces.push_back(PieceRead { blocks, buf: None });
        }
        if job.reads_in_flight > 0 {
            return false;
        }
        let chunk = job.chunk;
        let mut parts: Vec<(Vec<u32>, Payload<B>)> = vec![(Vec::new(), Vec::new())];
        job.first_piece_number += job.pieces.len();
        for piece in std::mem::take(&mut job.pieces) {
            let Some(buf) = piece.buf else { return false };
            if let Some(part) = parts.last()
                && part.0.len() + piece.blocks.len() > STAGE_BLOCKS_MAX
            {
                parts.push((Vec::new(), Vec::new()));
            }
            let Some(part) = parts.last_mut() else { return false };
            let bytes = piece.blocks.len() * BLOCK;
            part.0.extend(job.copy.blocks[piece.blocks].iter().map(|(_, crc)| *crc));
            part.1.push((buf, 0..bytes));
        }
        let all = job.unread_ranges.is_empty();
        for (crcs, payload) in parts {
            self.send_blocks_to_stage(c, scope, chunk, crcs, payload);
        }
        if !all {
            return false;
        }
        let Some(job) = c.chunk.take() else { return false };
        self.store.release(job.copy.guard);
        for list in job.copy.lists {
            let mut what = RequestKind::Copy;
            if list.is_last_list {
                what = RequestKind::Chunk(list.inode, list.chunk, self.replication.next_op(c.pg));
                let key = (list.inode, list.chunk);
                let entries = c.windows.as_mut().and_then(|w| w.remove(&key));
                self.send_window_entries(c, &entries.unwrap_or_default());
            }
            self.send_copy_request(c, what, ReplicationOp::Chunk(list), Vec::new());
        }
        // Unblock the inode between two chunks, so that the copy doesn't starve waiting writes.
        c.blocked_scope = None;
        *self.retry_waiting_writes = true;
        false
    }

    fn send_blocks_to_stage(
        &mut self,
        c: &GroupCopy<B>,
        scope: Scope,
        chunk: ChunkIndex,
        crcs: Vec<u32>,
        payload: Payload<B>,
    ) {
        if crcs.is_empty() {
            return;
        }
        self.stats.copied_bytes += (crcs.len() * BLOCK) as u64;
        let stage = ReplicationOp::Stage { inode: scope.inode, chunk, crcs };
        self.send_copy_request(c, RequestKind::Copy, stage, payload);
    }
}

/// Ranges of blocks that are adjacent on the device, none longer than [`STAGE_BLOCKS_MAX`].
fn adjacent_ranges(blocks: &[(u64, u32)]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (n, (offset, _)) in blocks.iter().enumerate() {
        match runs.last_mut() {
            Some(run)
                if run.len() < STAGE_BLOCKS_MAX && blocks[n - 1].0 + BLOCK as u64 == *offset =>
            {
                run.end = n + 1;
            }
            _ => runs.push(n..n + 1),
        }
    }
    runs
}
