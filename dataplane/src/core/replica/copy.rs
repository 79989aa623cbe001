//! Backfill: a primary copies a placement group's unflushed data to a backup, inside their
//! replication stream (R46). For each inode, it sends the chunks with unflushed data, and then the
//! inode's state. With each chunk go its deduplication entries, the records of applied writes by
//! which retries are recognised.
//!
//! A core runs a few backfills at once, and each works on one chunk at a time. While a chunk or an
//! inode's state is read and sent, no new mutation of that inode starts. Mutations in progress
//! become durable first. So the copied data contains exactly the mutations that precede it in the
//! replication stream.
//!
//! Clients keep writing during a backfill. New mutations are handled like this:
//!
//! - A write to a chunk that is not copied yet is not sent, because the backup's old content of
//!   that chunk may differ from the primary's. The chunk is copied next instead, and includes the
//!   write.
//! - A `FlushDone` marks the *primary's* data as clean. So a backup may apply it only after the
//!   whole inode is copied. The `FlushDone` waits if the inode's backfill is under way, or if a
//!   backup whose acks are required doesn't have the inode yet. Any other backup without the inode
//!   gets the effect of the `FlushDone` with its backfill.
//! - All other mutations go to all backups immediately.

use super::stream::Payload;
use super::{PgPrimaryRole, ReplicationState};
use crate::core::buffer::Buffer;
use crate::core::event::BufferPurpose;
use crate::core::pending::{PendingIo, ReplicationRequestKind};
use ebb_dataplane_protocol::control::DedupEntry;
use ebb_dataplane_protocol::replica::{
    BLOCKS_PER_BACKFILL_MESSAGE_MAX, CHUNKS_PER_BACKFILL_MESSAGE_MAX, ReplicationOp,
};
use ebb_dataplane_protocol::{ChunkIndex, CoreRef, InodeId, PgId, crc32c};
use ebb_store::{
    BLOCK_SIZE, ChunkBackfillPlan, DEDUP_ENTRIES_PER_RECORD_MAX, FileScopeInPg, JournalTicket,
    Store,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

/// Maximum number of inodes of its placement group that a backfill takes from the store in one
/// step.
const INODES_SCANNED_PER_STEP_MAX: usize = 4096;
/// Maximum number of queued or unanswered requests to a backup that is being backfilled. Above this
/// number, the backfill pauses.
const BACKFILL_BACKLOG_REQUESTS_MAX: usize = 16;
/// Maximum number of backfills (transfers of a placement group's unflushed data to a backup) that a
/// core runs at a time. A backfill to a backup that is not in sync yet starts only while fewer than
/// `CONCURRENT_NEW_MEMBER_BACKFILLS_MAX` backfills run.
const CONCURRENT_BACKFILLS_MAX: usize = 4;
const CONCURRENT_NEW_MEMBER_BACKFILLS_MAX: usize = 2;
/// How long a primary waits before it restarts the backfill of a backup, after it found damaged
/// blocks in the data to send, in ms.
const BACKFILL_CHECKSUM_ERROR_RETRY_MS: u64 = 5_000;

/// The state of one backfill: this primary copies one placement group's unflushed data to one
/// backup.
pub(crate) struct OutgoingPgBackfill<B> {
    pub(crate) pg: PgId,
    pub(crate) target_member: CoreRef,
    stream_id: u64,
    /// The number of the placement group's newest journal record at the time when this backfill was
    /// scheduled. The backfill sends nothing until that record is durable.
    start_after_journal_ticket: Option<JournalTicket>,
    phase: BackfillPhase,
    inode_scan: PgInodeScanCursor,
    /// The deduplication entries still to send to the backup, by chunk. Each entry records an
    /// applied write, so that a retry of that write is recognised. `None` until the entries are
    /// loaded from the store; until then, entries of new writes go into
    /// `dedup_entries_added_before_load`.
    dedup_entries_by_chunk: Option<DedupEntriesByChunk>,
    dedup_entries_added_before_load: Vec<DedupEntry>,
    /// The inode whose data this backfill is reading now. New mutations of that inode wait
    /// meanwhile, so that the backup gets a consistent state.
    pub(crate) file_blocked_for_backfill: Option<FileScopeInPg>,
    current_chunk_backfill: Option<ChunkBackfill<B>>,
    /// Whether this backfill was given up, because its replication stream to the backup has ended.
    /// The backfill is then removed as soon as its device reads have completed.
    is_abandoned: bool,
    /// The inodes of the placement group that this backfill has completely sent to the backup.
    backfilled_files: BTreeSet<FileScopeInPg>,
    /// Inodes to copy first, because a request waits until the backup has them.
    files_to_backfill_first: BTreeSet<FileScopeInPg>,
    /// Chunks to copy before the other chunks of their inode, because a request waits for them.
    chunks_to_backfill_first: BTreeSet<(InodeId, ChunkIndex)>,
}

type DedupEntriesByChunk = BTreeMap<(InodeId, ChunkIndex), Vec<DedupEntry>>;

enum BackfillPhase {
    Windows,
    /// The backfill is choosing the next inode of the placement group to send to the backup.
    Scopes,
    /// The backfill is sending this inode to the backup. The second field has the inode's chunks
    /// that remain to be sent; it is `None` until these are looked up in the store.
    Scope(FileScopeInPg, Option<VecDeque<ChunkIndex>>),
    End,
}

/// Says how far a backfill has got in listing the inodes of its placement group, which it reads
/// from the store page by page.
struct PgInodeScanCursor {
    resume_after_file: Option<FileScopeInPg>,
    files_to_backfill: VecDeque<FileScopeInPg>,
    has_more: bool,
}

/// The backfill of one chunk, while its blocks are read from the device and sent to the backup.
/// Each run of adjacent blocks takes one device read, which starts when a buffer is free.
struct ChunkBackfill<B> {
    chunk: ChunkIndex,
    read_plan: ChunkBackfillPlan,
    /// The runs of adjacent blocks whose device read has not started yet. Each run is a range of
    /// indexes into `read_plan.block_offsets_and_crcs`.
    unread_block_ranges: VecDeque<Range<usize>>,
    device_reads: VecDeque<BackfillDeviceRead<B>>,
    /// How many of this chunk's device reads were already sent and removed from `device_reads`.
    /// Reads are numbered from 0, so read number `n` is at index `n` minus this count.
    sent_device_read_count: usize,
    reads_in_flight: usize,
}

struct BackfillDeviceRead<B> {
    /// The blocks that this device read covers, as a range of indexes into
    /// `ChunkBackfillPlan::block_offsets_and_crcs`.
    block_indexes: Range<usize>,
    buf: Option<Arc<B>>,
}

impl<B> OutgoingPgBackfill<B> {
    /// Adds the deduplication entry of a write that was applied during this backfill. The backup
    /// must get that entry too, so that it recognises a retry of the write after a failover.
    pub(crate) fn add_dedup_entry(&mut self, e: DedupEntry) {
        match &mut self.dedup_entries_by_chunk {
            Some(entries_by_chunk) => {
                entries_by_chunk.entry((e.inode, e.chunk)).or_default().push(e)
            }
            None => self.dedup_entries_added_before_load.push(e),
        }
    }

    pub(crate) fn has_stream_id(&self, stream_id: u64) -> bool {
        self.stream_id == stream_id
    }

    /// Whether this backfill has already sent `chunk` of the file `scope.inode` to the backup. If
    /// `chunk` is `None`, whether it has sent the whole file. Always `false` if the backfill
    /// belongs to another replication stream than `stream_id`.
    pub(crate) fn has_backfilled(
        &self,
        stream_id: u64,
        scope: FileScopeInPg,
        chunk: Option<ChunkIndex>,
    ) -> bool {
        if self.stream_id != stream_id {
            return false;
        }
        let passed = |at: &BackfillPhase| match (at, chunk) {
            (BackfillPhase::Scope(now, Some(todo)), Some(chunk)) => {
                let reads =
                    self.current_chunk_backfill.as_ref().is_some_and(|job| job.chunk == chunk);
                *now == scope && !reads && !todo.contains(&chunk)
            }
            _ => false,
        };
        self.backfilled_files.contains(&scope) || passed(&self.phase)
    }

    /// Whether this backfill has begun to send the file `scope.inode` to the backup, and has not
    /// finished that file yet.
    pub(crate) fn is_backfilling_file(&self, scope: FileScopeInPg) -> bool {
        !self.is_abandoned
            && matches!(&self.phase, BackfillPhase::Scope(now, Some(_)) if *now == scope)
    }

    /// Makes this backfill send `inode` before the other inodes, and `chunk` (if given) before the
    /// inode's other chunks. Used when a request must wait until the backup has that data.
    pub(crate) fn prioritize(&mut self, inode: InodeId, chunk: Option<ChunkIndex>) {
        let scope = FileScopeInPg { inode, pg: self.pg };
        if !self.backfilled_files.contains(&scope) {
            self.files_to_backfill_first.insert(scope);
            self.chunks_to_backfill_first.extend(chunk.map(|chunk| (inode, chunk)));
        }
    }

    /// Removes and returns the deduplication entries (records of applied writes) for the inode's
    /// chunks that have no unflushed data. `unflushed_chunk_indexes` is the sorted list of the
    /// chunks that do have unflushed data; their entries stay, and are sent with those chunks.
    fn take_clean_chunk_dedup_entries(
        &mut self,
        scope: FileScopeInPg,
        unflushed_chunks: &[ChunkIndex],
    ) -> Vec<DedupEntry> {
        let all = (scope.inode, ChunkIndex(0))..=(scope.inode, ChunkIndex(u32::MAX));
        let Some(entries_by_chunk) = &mut self.dedup_entries_by_chunk else { return Vec::new() };
        let keys = entries_by_chunk.range(all).map(|(key, _)| *key);
        let keys: Vec<_> =
            keys.filter(|key| unflushed_chunks.binary_search(&key.1).is_err()).collect();
        keys.into_iter().filter_map(|key| entries_by_chunk.remove(&key)).flatten().collect()
    }
}

impl<B> ReplicationState<B> {
    /// Whether new mutations of the file `scope.inode` must wait. There are two reasons:
    ///
    /// - The file's data is being read for the backfill of a backup.
    /// - This core has just been promoted to primary, and the previous primary's last writes are
    ///   not durable here yet. The store wouldn't make a new write wait for them. So a write to
    ///   part of a block could be merged with outdated data.
    pub(crate) fn must_delay_file_mutations(&self, scope: FileScopeInPg, store: &Store) -> bool {
        let appended = self.prior_role_last_ticket_by_pg.get(&scope.pg);
        appended.is_some_and(|last| !store.is_durable(*last))
            || self.outgoing_backfills.iter().any(|c| c.file_blocked_for_backfill == Some(scope))
    }
}

impl<B: Buffer> PgPrimaryRole<'_, B> {
    /// Stops the backfill of placement group `pg` to `member`, or to all backups if `member` is
    /// `None`.
    pub(crate) fn abandon_backfill(&mut self, pg: PgId, member: Option<CoreRef>) {
        for c in &mut self.replication.outgoing_backfills {
            if c.pg == pg && member.is_none_or(|m| m == c.target_member) {
                c.is_abandoned = true;
                c.file_blocked_for_backfill = None;
                *self.should_retry_waiting_writes = true;
            }
        }
    }

    /// Opens a replication stream to each backup that lacks one. Then starts a backfill on each new
    /// stream, as far as the concurrency limits allow, and advances all running backfills.
    pub(crate) fn advance_all_backfills(&mut self) {
        let terms = &self.replication.primary_terms_by_pg;
        self.replication.busy_primary_pgs.retain(|pg| {
            terms.get(pg).is_some_and(|term| term.backups.values().any(|m| m.needs_work()))
        });
        self.open_replication_streams();
        self.start_due_backfills();
        for _ in 0..self.replication.outgoing_backfills.len() {
            let c = self.replication.outgoing_backfills.remove(0);
            self.advance_or_end_backfill(c);
        }
    }

    fn advance_or_end_backfill(&mut self, mut c: OutgoingPgBackfill<B>) {
        let over = c.is_abandoned || !self.is_backfill_stream_open(&c);
        if over {
            c.file_blocked_for_backfill = None;
            let reading = c.current_chunk_backfill.as_ref().is_some_and(|j| j.reads_in_flight > 0);
            if !reading {
                if let Some(job) = c.current_chunk_backfill {
                    self.store.release_read_guard(job.read_plan.block_read_guard);
                }
                *self.should_retry_waiting_writes = true;
                return;
            }
            c.is_abandoned = true;
            self.replication.outgoing_backfills.push(c);
            return;
        }
        let ended = self.advance_backfill(&mut c);
        if ended {
            *self.should_retry_waiting_writes = true;
        } else {
            self.replication.outgoing_backfills.push(c);
        }
    }

    fn is_backfill_stream_open(&self, c: &OutgoingPgBackfill<B>) -> bool {
        self.replication
            .backup(c.pg, c.target_member)
            .and_then(|m| m.replication_stream.as_ref())
            .is_some_and(|s| s.id == c.stream_id)
    }

    fn start_due_backfills(&mut self) {
        if self.replication.outgoing_backfills.len() >= CONCURRENT_BACKFILLS_MAX {
            return;
        }
        let mut due: Vec<(bool, PgId, CoreRef, u64, Option<JournalTicket>)> = Vec::new();
        for (pg, term) in self.replication.busy_primary_terms() {
            for (member, m) in &term.backups {
                let runs = |s: &super::stream::OutgoingReplicationStream<B>| {
                    self.replication.outgoing_backfills.iter().any(|c| c.stream_id == s.id)
                };
                if let Some(s) = m
                    .replication_stream
                    .as_ref()
                    .filter(|s| s.is_established && !s.is_backfill_sent && !runs(s))
                {
                    due.push((!m.is_in_sync, *pg, *member, s.id, term.last_journal_ticket));
                }
            }
        }
        // Sort so that in-sync backups are backfilled first, because clients' requests may wait for
        // those backups.
        due.sort_unstable();
        for (syncing, pg, target_member, stream, last_ticket) in due {
            let most = if syncing {
                CONCURRENT_NEW_MEMBER_BACKFILLS_MAX
            } else {
                CONCURRENT_BACKFILLS_MAX
            };
            if self.replication.outgoing_backfills.len() >= most {
                return;
            }
            self.replication.outgoing_backfills.push(OutgoingPgBackfill {
                pg,
                target_member,
                stream_id: stream,
                start_after_journal_ticket: last_ticket,
                phase: BackfillPhase::Windows,
                inode_scan: PgInodeScanCursor {
                    resume_after_file: None,
                    files_to_backfill: VecDeque::new(),
                    has_more: true,
                },
                dedup_entries_by_chunk: None,
                dedup_entries_added_before_load: Vec::new(),
                file_blocked_for_backfill: None,
                current_chunk_backfill: None,
                is_abandoned: false,
                backfilled_files: BTreeSet::new(),
                files_to_backfill_first: BTreeSet::new(),
                chunks_to_backfill_first: BTreeSet::new(),
            });
        }
    }

    /// Queues a request of the backfill `c` that has no payload.
    fn send_backfill_request(
        &mut self,
        c: &OutgoingPgBackfill<B>,
        what: ReplicationRequestKind,
        op: ReplicationOp,
    ) {
        self.queue_replication_request(c.pg, c.target_member, what, op, Vec::new());
    }

    /// Advances the backfill of a placement group as far as is possible now. Returns `true` once
    /// the whole backfill is queued for the backup.
    fn advance_backfill(&mut self, c: &mut OutgoingPgBackfill<B>) -> bool {
        if c.start_after_journal_ticket.is_some_and(|t| !self.store.is_durable(t)) {
            return false;
        }
        loop {
            if self.replication.backlog_count_for_backup(c.pg, c.target_member)
                > BACKFILL_BACKLOG_REQUESTS_MAX
            {
                return false;
            }
            match &mut c.phase {
                BackfillPhase::Windows => {
                    let mut entries_by_chunk = DedupEntriesByChunk::new();
                    let mut after = None;
                    loop {
                        let entries = self.store.dedup_entries_page(c.pg, after);
                        for e in &entries {
                            entries_by_chunk.entry((e.inode, e.chunk)).or_default().push(*e);
                        }
                        after = entries.last().map(|e| (e.session, e.request_sequence));
                        if entries.len() < DEDUP_ENTRIES_PER_RECORD_MAX {
                            break;
                        }
                    }
                    c.dedup_entries_by_chunk = Some(entries_by_chunk);
                    std::mem::take(&mut c.dedup_entries_added_before_load)
                        .into_iter()
                        .for_each(|e| c.add_dedup_entry(e));
                    c.phase = BackfillPhase::Scopes;
                }
                BackfillPhase::Scopes => {
                    let next = c
                        .files_to_backfill_first
                        .pop_first()
                        .or_else(|| c.inode_scan.files_to_backfill.pop_front());
                    if let Some(scope) = next {
                        if !c.backfilled_files.contains(&scope) {
                            c.phase = BackfillPhase::Scope(scope, None);
                        }
                        continue;
                    }
                    if !c.inode_scan.has_more {
                        c.phase = BackfillPhase::End;
                        continue;
                    }
                    let (scopes, next) = self.store.inodes_of_pg(
                        c.pg,
                        c.inode_scan.resume_after_file,
                        INODES_SCANNED_PER_STEP_MAX,
                    );
                    c.inode_scan = PgInodeScanCursor {
                        resume_after_file: next,
                        files_to_backfill: scopes.into(),
                        has_more: next.is_some(),
                    };
                }
                BackfillPhase::Scope(..) => {
                    if !self.advance_file_backfill(c) {
                        return false;
                    }
                }
                BackfillPhase::End => {
                    // Send the deduplication entries (records of applied writes) that are left. An
                    // entry normally travels with its chunk's data. These entries belong to chunks
                    // without unflushed data, and the backfill doesn't send such chunks.
                    let rest: Vec<DedupEntry> = c
                        .dedup_entries_by_chunk
                        .take()
                        .into_iter()
                        .flat_map(BTreeMap::into_values)
                        .flatten()
                        .collect();
                    self.send_dedup_entries(c, &rest);
                    let next = self.replication.next_mutation_sequence(c.pg);
                    self.send_backfill_request(
                        c,
                        ReplicationRequestKind::End(next),
                        ReplicationOp::End,
                    );
                    self.replication.record_backfill_sent(c.pg, c.target_member);
                    return true;
                }
            }
        }
    }

    /// Sends the next part of the inode that backfill `c` is copying to the backup. Returns `false`
    /// if the backfill must wait, or should let other work run first.
    fn advance_file_backfill(&mut self, c: &mut OutgoingPgBackfill<B>) -> bool {
        if c.current_chunk_backfill.is_some() {
            return self.advance_chunk_backfill(c);
        }
        let BackfillPhase::Scope(scope, chunks) = &mut c.phase else { return true };
        let scope = *scope;
        c.file_blocked_for_backfill = Some(scope);
        if !self.store.has_no_pending_inode_changes(scope) {
            return false;
        }
        let Some(todo) = chunks else {
            let unflushed_chunks = self.store.unflushed_chunk_indexes(scope);
            *chunks = Some(unflushed_chunks.clone().into());
            let others = c.take_clean_chunk_dedup_entries(scope, &unflushed_chunks);
            self.send_dedup_entries(c, &others);
            let mut parts = unflushed_chunks.chunks(CHUNKS_PER_BACKFILL_MESSAGE_MAX).peekable();
            if parts.peek().is_none() {
                let none = ReplicationOp::Inode(scope.inode, Vec::new(), false);
                self.send_backfill_request(c, ReplicationRequestKind::Copy, none);
            }
            while let Some(part) = parts.next() {
                let part = ReplicationOp::Inode(scope.inode, part.to_vec(), parts.peek().is_some());
                self.send_backfill_request(c, ReplicationRequestKind::Copy, part);
            }
            return true;
        };
        let first = todo
            .iter()
            .position(|chunk| c.chunks_to_backfill_first.contains(&(scope.inode, *chunk)));
        let Some(chunk) = todo.remove(first.unwrap_or(0)) else {
            let state = self.store.inode_state_for_backfill(scope);
            c.phase = BackfillPhase::Scopes;
            c.backfilled_files.insert(scope);
            c.file_blocked_for_backfill = None;
            *self.should_retry_waiting_writes = true;
            c.chunks_to_backfill_first.retain(|key| key.0 != scope.inode);
            let what = ReplicationRequestKind::Scope(
                scope.inode,
                self.replication.next_mutation_sequence(c.pg),
            );
            self.send_backfill_request(c, what, ReplicationOp::InodeState(state));
            return true;
        };
        let read_plan = self.store.plan_chunk_backfill(scope.inode, chunk);
        let todo = split_into_contiguous_runs(&read_plan.block_offsets_and_crcs).into();
        let device_reads = VecDeque::new();
        c.current_chunk_backfill = Some(ChunkBackfill {
            chunk,
            read_plan,
            unread_block_ranges: todo,
            device_reads,
            sent_device_read_count: 0,
            reads_in_flight: 0,
        });
        self.advance_chunk_backfill(c)
    }

    /// Sends deduplication entries to the backup. Each entry records an applied write, so that the
    /// backup can recognise a retry of that write. In the replication stream, a chunk's entries
    /// must come before the message that installs the chunk's data.
    fn send_dedup_entries(&mut self, c: &OutgoingPgBackfill<B>, entries: &[DedupEntry]) {
        for page in entries.chunks(DEDUP_ENTRIES_PER_RECORD_MAX) {
            self.send_backfill_request(
                c,
                ReplicationRequestKind::Copy,
                ReplicationOp::Windows(page.to_vec()),
            );
        }
    }

    /// Handles a completed device read of blocks that are being copied to another member, and
    /// verifies their checksums.
    pub(crate) fn on_backfill_read_done(&mut self, stream: u64, piece: usize, buf: B, ok: bool) {
        let Some(c) =
            self.replication.outgoing_backfills.iter_mut().find(|c| c.stream_id == stream)
        else {
            debug_assert!(false, "a copy ended before its reads");
            return;
        };
        let Some(job) = c.current_chunk_backfill.as_mut() else { return };
        job.reads_in_flight -= 1;
        let piece = piece - job.sent_device_read_count;
        let blocks =
            &job.read_plan.block_offsets_and_crcs[job.device_reads[piece].block_indexes.clone()];
        let sound = |(block, (_, crc)): (&[u8], &(u64, u32))| crc32c(block) == *crc;
        if ok && buf.bytes().chunks(BLOCK_SIZE).zip(blocks).all(sound) {
            job.device_reads[piece].buf = Some(Arc::new(buf));
        } else {
            // Never send damaged data: it would replace the member's data, which may be intact. End
            // the replication stream; a new one starts after a pause.
            self.stats.checksum_errors += 1;
            let (pg, member) = (c.pg, c.target_member);
            self.end_replication_stream(pg, member, BACKFILL_CHECKSUM_ERROR_RETRY_MS);
        }
    }

    /// Reads the blocks of the chunk that backfill `c` is working on, and sends them to the backup.
    /// Returns `false` if the backfill must wait, or should let other work run first.
    fn advance_chunk_backfill(&mut self, c: &mut OutgoingPgBackfill<B>) -> bool {
        let Some(scope) = c.file_blocked_for_backfill else { return false };
        let Some(job) = c.current_chunk_backfill.as_mut() else { return false };
        // Start only as many reads as there are free buffers. Their data is sent before more is
        // read, so a chunk can be copied with few buffers.
        while let Some(blocks) = job.unread_block_ranges.front() {
            let bytes = blocks.len() * BLOCK_SIZE;
            let Some(buf) = self.buffers.try_alloc(bytes, BufferPurpose::Copy) else { break };
            let Some(block_indexes) = job.unread_block_ranges.pop_front() else { break };
            let piece = job.sent_device_read_count + job.device_reads.len();
            let offset = job.read_plan.block_offsets_and_crcs[block_indexes.start].0;
            self.io.read_device(PendingIo::BackfillRead(c.stream_id, piece), offset, buf, 0..bytes);
            job.reads_in_flight += 1;
            job.device_reads.push_back(BackfillDeviceRead { block_indexes, buf: None });
        }
        if job.reads_in_flight > 0 {
            return false;
        }
        let chunk = job.chunk;
        let mut parts: Vec<(Vec<u32>, Payload<B>)> = vec![(Vec::new(), Vec::new())];
        job.sent_device_read_count += job.device_reads.len();
        for piece in std::mem::take(&mut job.device_reads) {
            let Some(buf) = piece.buf else { return false };
            if let Some(part) = parts.last()
                && part.0.len() + piece.block_indexes.len() > BLOCKS_PER_BACKFILL_MESSAGE_MAX
            {
                parts.push((Vec::new(), Vec::new()));
            }
            let Some(part) = parts.last_mut() else { return false };
            let bytes = piece.block_indexes.len() * BLOCK_SIZE;
            part.0.extend(
                job.read_plan.block_offsets_and_crcs[piece.block_indexes]
                    .iter()
                    .map(|(_, crc)| *crc),
            );
            part.1.push((buf, 0..bytes));
        }
        let all = job.unread_block_ranges.is_empty();
        for (crcs, payload) in parts {
            self.send_backfill_blocks(c, scope, chunk, crcs, payload);
        }
        if !all {
            return false;
        }
        let Some(job) = c.current_chunk_backfill.take() else { return false };
        self.store.release_read_guard(job.read_plan.block_read_guard);
        for list in job.read_plan.extent_lists {
            let mut what = ReplicationRequestKind::Copy;
            if list.is_last_list {
                what = ReplicationRequestKind::Chunk(
                    list.inode,
                    list.chunk,
                    self.replication.next_mutation_sequence(c.pg),
                );
                let key = (list.inode, list.chunk);
                let entries = c.dedup_entries_by_chunk.as_mut().and_then(|w| w.remove(&key));
                self.send_dedup_entries(c, &entries.unwrap_or_default());
            }
            self.send_backfill_request(c, what, ReplicationOp::Chunk(list));
        }
        // The chunk is sent. Allow mutations of the inode again until the next chunk is read, so
        // that the backfill of a large file doesn't starve waiting writes.
        c.file_blocked_for_backfill = None;
        *self.should_retry_waiting_writes = true;
        false
    }

    fn send_backfill_blocks(
        &mut self,
        c: &OutgoingPgBackfill<B>,
        scope: FileScopeInPg,
        chunk: ChunkIndex,
        block_crcs: Vec<u32>,
        payload: Payload<B>,
    ) {
        if block_crcs.is_empty() {
            return;
        }
        self.stats.copied_bytes += (block_crcs.len() * BLOCK_SIZE) as u64;
        let stage = ReplicationOp::Stage { inode: scope.inode, chunk, block_crcs };
        let what = ReplicationRequestKind::Copy;
        self.queue_replication_request(c.pg, c.target_member, what, stage, payload);
    }
}

/// Ranges of blocks that are adjacent on the device, none longer than
/// [`BLOCKS_PER_BACKFILL_MESSAGE_MAX`].
fn split_into_contiguous_runs(blocks: &[(u64, u32)]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (n, (offset, _)) in blocks.iter().enumerate() {
        match runs.last_mut() {
            Some(run)
                if run.len() < BLOCKS_PER_BACKFILL_MESSAGE_MAX
                    && blocks[n - 1].0 + BLOCK_SIZE as u64 == *offset =>
            {
                run.end = n + 1;
            }
            _ => runs.push(n..n + 1),
        }
    }
    runs
}
