//! Clients' writes: check the request, plan it, complete partly covered blocks (*edges*) with their
//! old bytes, write the data, journal, and reply (I1, I7).
//!
//! ```text
//! begin_write ─ Wait ──► waiting (per chunk, in order of arrival)
//!     │                       │ a ticket became durable, a plan was aborted
//!     ▼                       ▼
//! edges (device, S3, zeros) ─► data writes ─► commit_write ─► ticket durable ─► reply
//! ```
//! Writes of one chunk that overlap take effect in order of arrival. The store makes the later one
//! wait, and a waiting write holds back those behind it on its chunk. A duplicate of a write in
//! flight waits the same way and is then answered as done. If the lease or epoch ends meanwhile,
//! the write is durable but not acked: the client retries elsewhere, and the window answers.

use super::pending::{Pending, ReplyTo, WAIT_TIMEOUT_MS, Waiter, WriteKey};
use super::placement::{PlacementClaim, Refusal};
use super::{BUSY_RETRY_AFTER_MS, Buffer, BufferWaiter, Command, Core, PeerInfo, Purpose};
use ebb_dataplane_protocol::checksum::{block_pieces, crc32c};
use ebb_dataplane_protocol::data::{DataContext, WriteReply, decode_checksums};
use ebb_dataplane_protocol::header::FLAG_JOB;
use ebb_dataplane_protocol::replica::{ReplicatedWrite, ReplicationOp};
use ebb_dataplane_protocol::{FileLayout, Generation, PgId, RequestId, Status};
use ebb_store::{BLOCK, EdgeSource, PieceSource, WaitFor, WriteError, WriteOp, WritePlan};
use std::sync::Arc;

/// How long a client should wait before it retries after `NoSpace`, in ms. Flushes must free space
/// first.
pub(crate) const NO_SPACE_RETRY_AFTER_MS: u32 = 200;
/// How long a client should wait before it retries a write to a frozen placement group, in ms.
const FROZEN_RETRY_AFTER_MS: u32 = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteState {
    /// The write is queued behind another write of its chunk, or waits for space or for a repair.
    Waiting,
    /// The old data of the blocks that the write covers only partly is being read.
    ReadingEdges,
    /// The write's data is being written to the device.
    WritingData,
    /// The write's journal record is appended, and the reply waits until the record is durable and
    /// replicated.
    AwaitingJournal,
}

#[derive(Debug)]
pub(crate) struct WriteTask<B> {
    reply_to: ReplyTo,
    op: WriteOp,
    claim: PlacementClaim,
    pg: PgId,
    pub(crate) layout: Arc<FileLayout>,
    /// One checksum per block, as the client sent them.
    crcs: Vec<u32>,
    buf: Option<B>,
    plan: Option<WritePlan>,
    state: WriteState,
    /// Number of unfinished I/Os of this write: reads of partly overwritten blocks, or device
    /// writes of its data.
    ios_in_flight: usize,
    /// The error to reply with once all I/O of this write has ended.
    failure: Option<Refusal>,
    /// Whether this request repeats a write that was already applied. The reply then only waits
    /// until all members of the placement group have the chunk's data.
    is_duplicate: bool,
    /// The write's data, kept to be sent to the other members of the placement group.
    replication_data: Option<Arc<B>>,
    /// Number of times that the old data of a partly overwritten block failed its checksum.
    edge_retries: u8,
    /// Whether such a checksum failed in the current attempt. Only then is the write tried again.
    has_damaged_edge: bool,
    arrived_at_ms: u64,
}

impl<B: Buffer> Core<B> {
    pub(crate) fn write(
        &mut self,
        reply_to: ReplyTo,
        peer: PeerInfo,
        body: &[u8],
        payload: Option<B>,
    ) {
        let header = reply_to.header;
        let parsed =
            DataContext::decode(body).and_then(|(c, rest)| Some((c, decode_checksums(rest)?)));
        let (Some((context, crcs)), Some(buf)) = (parsed, payload) else {
            return self.io.refuse(reply_to, Refusal::of(Status::BadRequest));
        };
        let head = header.offset as usize % BLOCK;
        let len = header.length as usize;
        if header.payload_bytes != header.length
            || buf.bytes().len() < (head + len).next_multiple_of(BLOCK)
            || crcs.len() != block_pieces(u64::from(header.offset), len).count()
        {
            return self.io.refuse(reply_to, Refusal::of(Status::BadRequest));
        }
        let request = RequestId(context.session, context.sequence);
        let admitted = match self.admit(&header, peer, context, true) {
            Ok(admitted) => admitted,
            Err(refusal) => return self.io.refuse_client(reply_to, request, refusal),
        };
        let payload = &buf.bytes()[head..head + len];
        let sound = block_pieces(u64::from(header.offset), len)
            .zip(&crcs)
            .all(|(piece, crc)| crc32c(&payload[piece]) == *crc);
        if !sound {
            self.stats.checksum_errors += 1;
            return self.io.refuse_client(reply_to, request, Refusal::of(Status::Corrupt));
        }
        let op = WriteOp {
            inode: header.inode,
            chunk: header.chunk,
            offset: header.offset,
            len: header.length,
            generation: context.generation,
            session: context.session,
            sequence: context.sequence,
            answered_below: context.answered_below,
            base: super::grants::base_layout_of(&admitted.layout),
        };
        let key = WriteKey(self.io.next_id());
        let task = WriteTask {
            reply_to,
            op,
            claim: admitted.claim,
            pg: header.pg,
            layout: admitted.layout,
            crcs,
            buf: Some(buf),
            plan: None,
            state: WriteState::Waiting,
            ios_in_flight: 0,
            failure: None,
            is_duplicate: false,
            replication_data: None,
            edge_retries: 0,
            has_damaged_edge: false,
            arrived_at_ms: self.now_ms,
        };
        self.writes.insert(key, task);
        // If earlier writes wait on the same chunk, queue behind them, so that writes take effect
        // in order of arrival.
        if self.waiting_writes.contains_key(&(op.inode, op.chunk)) || !self.try_write(key) {
            self.enqueue_write(key, false);
        }
    }

    fn enqueue_write(&mut self, key: WriteKey, front: bool) {
        let Some(task) = self.writes.get_mut(&key) else { return };
        task.state = WriteState::Waiting;
        let line = self.waiting_writes.entry((task.op.inode, task.op.chunk)).or_default();
        if front {
            line.push_front(key);
        } else {
            line.push_back(key);
        }
    }

    /// Tries to start a client's write. Returns `false` if the write must wait in its chunk's
    /// queue.
    fn try_write(&mut self, key: WriteKey) -> bool {
        let Some(task) = self.writes.get_mut(&key) else { return true };
        debug_assert!(task.plan.is_none());
        let (inode, layout) = (task.op.inode, Arc::clone(&task.layout));
        let is_job = task.reply_to.header.flags & FLAG_JOB != 0;
        // Check the file layout again: a flush may have given the file a newer S3 object while the
        // write waited.
        if self.store.content(inode) > layout.content {
            self.finish_write(key, Err(Refusal::of(Status::StaleLayout)));
            return true;
        }
        let scope = self.store.scope_of(inode, task.op.chunk);
        if self.replication.must_delay_mutations(scope, &self.store) {
            return false;
        }
        let must_wait = is_job && self.is_full_for_jobs();
        let Some(task) = self.writes.get_mut(&key) else { return true };
        match self.store.begin_write(&task.op) {
            Err(WriteError::Duplicate { generation }) => {
                // This repeats a write that is durable here. Other members may not have it yet, so
                // the reply may still have to wait for them.
                task.op.generation = generation;
                task.state = WriteState::AwaitingJournal;
                task.is_duplicate = true;
                self.on_write_durable(key);
                true
            }
            begun @ (Ok(_) | Err(WriteError::NoSpace { .. })) if must_wait => {
                task.plan = begun.ok();
                self.finish_write(
                    key,
                    Err(Refusal::after(Status::NoSpace, NO_SPACE_RETRY_AFTER_MS)),
                );
                true
            }
            Ok(plan) => {
                assert_eq!(plan.blocks as usize, task.crcs.len(), "one checksum per block");
                task.ios_in_flight = plan.edges.len();
                task.state = WriteState::ReadingEdges;
                let pg = task.pg;
                let edges = plan.edges.len();
                task.plan = Some(plan);
                if self.replication.has_full_member(pg) {
                    // Refuse a new write while a member whose ack is required has no space for it
                    // (R56). A repeated write needs no space, and was handled above.
                    self.space.record_refused_write(self.now_ms);
                    self.finish_write(
                        key,
                        Err(Refusal::after(Status::NoSpace, NO_SPACE_RETRY_AFTER_MS)),
                    );
                    return true;
                }
                for edge in 0..edges {
                    if !self.start_edge(key, edge) {
                        self.wait_for_buffer(BufferWaiter::Edge(key, edge));
                    }
                }
                if edges == 0 {
                    self.write_merged_blocks(key);
                }
                true
            }
            Err(WriteError::Wait(_)) => false,
            Err(WriteError::NoSpace { needed, .. }) => {
                // Keep the write queued if space will be free soon: an eviction is running or can
                // be started, or freed blocks only wait for reads to end (I11).
                if self.space.evict_to_free(needed, &mut self.store, &mut self.io)
                    || self.store.stats().waiting_bytes > 0
                {
                    return false;
                }
                self.space.record_refused_write(self.now_ms);
                self.finish_write(
                    key,
                    Err(Refusal::after(Status::NoSpace, NO_SPACE_RETRY_AFTER_MS)),
                );
                true
            }
            Err(e) => {
                let outcome = self.refusal_of(e);
                self.finish_write(key, outcome);
                true
            }
        }
    }

    /// Translates the store's error for a write into the reply to the client. A duplicate counts as
    /// success, with the write generation under which it was first applied (R19).
    fn refusal_of(&mut self, e: WriteError) -> Result<Generation, Refusal> {
        Err(match e {
            WriteError::Duplicate { generation } => return Ok(generation),
            WriteError::Answered => Refusal::of(Status::Answered),
            WriteError::StaleGeneration { .. } => {
                self.stats.refused_grants += 1;
                Refusal::of(Status::StaleGeneration)
            }
            WriteError::Frozen { .. } => Refusal::after(Status::Frozen, FROZEN_RETRY_AFTER_MS),
            WriteError::NoSpace { .. } => Refusal::after(Status::NoSpace, NO_SPACE_RETRY_AFTER_MS),
            WriteError::Wait(_) | WriteError::WindowFull => {
                Refusal::after(Status::Busy, BUSY_RETRY_AFTER_MS)
            }
            WriteError::Dropped => Refusal::of(Status::StaleLayout),
            WriteError::Corrupt { .. } => Refusal::of(Status::Corrupt),
            WriteError::Failed => Refusal::of(Status::Io),
            WriteError::Malformed(what) => {
                tracing::warn!(what, "the store refused a write as malformed");
                Refusal::of(Status::BadRequest)
            }
            WriteError::UnknownWrite(_) | WriteError::UnknownFill(_) => {
                debug_assert!(false, "a plan was lost");
                Refusal::of(Status::Internal)
            }
        })
    }

    // --- edges -----------------------------------------------------------------------------------

    /// Starts getting the old bytes of a block that a write covers only partly (an edge), from the
    /// device or from S3. Returns `false` if no buffer is free.
    pub(crate) fn start_edge(&mut self, key: WriteKey, edge: usize) -> bool {
        let Some(task) = self.writes.get_mut(&key) else { return true };
        let Some(source) = task.plan.as_ref().and_then(|p| p.edges.get(edge)) else { return true };
        match source.source {
            EdgeSource::Zero => {
                let (Some(plan), Some(buf)) = (&task.plan, task.buf.as_mut()) else { return true };
                let e = &plan.edges[edge];
                for r in &e.fill {
                    buf.bytes_mut()[e.at + r.start..e.at + r.end].fill(0);
                }
                self.count_finished_edge(key);
                true
            }
            EdgeSource::Device { offset, .. } => {
                let Some(buf) = self.buffers.take(BLOCK, Purpose::Edge) else { return false };
                let token = self.io.register_pending(Pending::EdgeRead(key, edge));
                self.io.commands.push(Command::Read { token, offset, buf, range: 0..BLOCK });
                true
            }
            EdgeSource::Miss { .. } => {
                let (op, block) = (task.op, source.block);
                let layout = Arc::clone(&task.layout);
                let to = super::fill::Target::Edge(key, edge);
                self.with_filler(|filler| {
                    filler.request_missing_blocks(
                        op.inode,
                        op.chunk,
                        &layout,
                        block..block + 1,
                        false,
                        to,
                    )
                });
                true
            }
        }
    }

    pub(crate) fn on_edge_read_done(&mut self, key: WriteKey, edge: usize, old: B, ok: bool) {
        let Some(task) = self.writes.get_mut(&key) else { return };
        let Some(e) = task.plan.as_ref().and_then(|p| p.edges.get(edge)).cloned() else { return };
        let EdgeSource::Device { crc, valid, .. } = e.source else { return };
        if ok && crc32c(&old.bytes()[..BLOCK]) == crc {
            self.merge_edge(key, edge, &old.bytes()[..valid as usize]);
        } else {
            self.stats.checksum_errors += 1;
            task.edge_retries += 1;
            task.has_damaged_edge = true;
            // `write_merged_blocks` sees this error and retries the read. After a second mismatch
            // it tries to repair the block.
            task.failure = Some(Refusal::of(Status::Io));
        }
        self.count_finished_edge(key);
    }

    /// Copies a block's old bytes into the parts of the block that the write doesn't cover. Bytes
    /// past the end of `old` become zeros.
    pub(crate) fn merge_edge(&mut self, key: WriteKey, edge: usize, old: &[u8]) {
        let Some(task) = self.writes.get_mut(&key) else { return };
        let (Some(plan), Some(buf)) = (&task.plan, task.buf.as_mut()) else { return };
        let Some(e) = plan.edges.get(edge) else { return };
        for r in &e.fill {
            let target = &mut buf.bytes_mut()[e.at + r.start..e.at + r.end];
            let there = old.get(r.start..r.end.min(old.len())).unwrap_or_default();
            target[..there.len()].copy_from_slice(there);
            target[there.len()..].fill(0);
        }
    }

    /// Records that the old bytes of a partly overwritten block could not be fetched, which fails
    /// the write.
    pub(crate) fn fail_edge_read(&mut self, key: WriteKey, refusal: Refusal) {
        if let Some(task) = self.writes.get_mut(&key) {
            task.failure = Some(refusal);
        }
        self.count_finished_edge(key);
    }

    pub(crate) fn count_finished_edge(&mut self, key: WriteKey) {
        let Some(task) = self.writes.get_mut(&key) else { return };
        debug_assert_eq!(task.state, WriteState::ReadingEdges);
        task.ios_in_flight -= 1;
        if task.ios_in_flight == 0 {
            self.write_merged_blocks(key);
        }
    }

    fn write_merged_blocks(&mut self, key: WriteKey) {
        let Some(task) = self.writes.get_mut(&key) else { return };
        if let Some(refusal) = task.failure {
            let is_on_device = std::mem::take(&mut task.has_damaged_edge);
            if is_on_device && refusal.status == Status::Io && self.repair_edge(key) {
                return;
            }
            return self.finish_write(key, Err(refusal));
        }
        let (Some(plan), Some(buf)) = (&task.plan, &task.buf) else { return };
        // Compute new checksums only for blocks that were merged with old bytes. Whole blocks keep
        // the client's checksum, which protects them end to end (I10).
        for e in &plan.edges {
            let i = (e.block - plan.first_block) as usize;
            task.crcs[i] = crc32c(&buf.bytes()[e.at..e.at + BLOCK]);
        }
        if plan.writes.is_empty() {
            return self.journal_write(key);
        }
        task.state = WriteState::WritingData;
        task.ios_in_flight = plan.writes.len();
        let writes = plan.writes.clone();
        let Some(buf) = task.buf.take() else { return };
        let buf = Arc::new(buf);
        task.replication_data = Some(Arc::clone(&buf));
        for w in writes {
            let token = self.io.register_pending(Pending::WriteData(key));
            let buf = Arc::clone(&buf);
            self.io.commands.push(Command::Write { token, offset: w.offset, buf, range: w.range });
        }
    }

    /// Handles a checksum mismatch in the old data of a partly overwritten block. The first time,
    /// the block is read again. Later, a clean block is evicted, so that it is fetched from S3.
    /// Returns `true` if the write will be retried.
    fn repair_edge(&mut self, key: WriteKey) -> bool {
        let Some(task) = self.writes.get_mut(&key) else { return false };
        let Some(plan) = task.plan.take() else { return false };
        self.store.abort_write(plan.id);
        self.retry_waiting_writes = true;
        task.failure = None;
        if task.edge_retries <= 1 {
            self.enqueue_write(key, true);
            return true;
        }
        let (op, tries) = (task.op, task.edge_retries);
        let damaged = plan.edges.iter().filter_map(|e| match e.source {
            EdgeSource::Device { .. } => Some(e.block),
            _ => None,
        });
        let mut dirty = false;
        for block in damaged {
            let read = self.store.plan_read(op.inode, op.chunk, block..block + 1, op.base);
            dirty |= read
                .pieces
                .iter()
                .any(|p| matches!(p.source, PieceSource::Device { dirty: true, .. }));
            if let Some(guard) = read.guard {
                self.store.release(guard);
            }
        }
        if dirty || tries > 3 {
            return false;
        }
        match self.store.evict_clean(&[op.inode]) {
            Ok(Some(ticket)) => {
                self.stats.checksum_repairs += 1;
                self.io.wait_ticket(ticket, Waiter::RepairWrite(key));
                true
            }
            Ok(None) => {
                self.enqueue_write(key, true);
                true
            }
            Err(_) => false,
        }
    }

    pub(crate) fn restart_write(&mut self, key: WriteKey) {
        self.enqueue_write(key, true);
        self.retry_waiting_writes = true;
    }

    // --- data, journal, answer -------------------------------------------------------------------

    pub(crate) fn on_data_written(&mut self, key: WriteKey) {
        let Some(task) = self.writes.get_mut(&key) else { return };
        task.ios_in_flight -= 1;
        if task.ios_in_flight == 0 {
            self.journal_write(key);
        }
    }

    fn journal_write(&mut self, key: WriteKey) {
        let Some(task) = self.writes.get_mut(&key) else { return };
        // Refuse the write if the placement group's epoch has changed since it was admitted. The
        // store may have forgotten the minimum write generation by which it would refuse the write
        // (R96).
        if self.placement.epoch_if_primary(task.pg) != Some(task.claim.epoch) {
            return self.finish_write(key, Err(Refusal::of(Status::StaleEpoch)));
        }
        let Some(plan) = task.plan.take() else { return };
        let in_journal = match (&task.buf, plan.in_journal) {
            (Some(buf), true) => &buf.bytes()[..plan.blocks as usize * BLOCK],
            _ => &[][..],
        };
        let committed = self.store.commit_write(plan.id, &task.crcs, in_journal);
        let data = task.buf.take().map(Arc::new).or_else(|| task.replication_data.take());
        task.replication_data = None;
        self.retry_waiting_writes = true;
        match committed {
            Ok(ticket) => {
                task.state = WriteState::AwaitingJournal;
                let (op, crcs) = (task.op, std::mem::take(&mut task.crcs));
                self.io.wait_ticket(ticket, Waiter::Write(key));
                self.replicate_write(op, ticket, crcs, data);
            }
            Err(WriteError::Wait(_)) => {
                // The store has aborted the write and freed its blocks, so it can't be retried
                // here. The client must send the data again.
                self.finish_write(key, Err(Refusal::after(Status::Busy, BUSY_RETRY_AFTER_MS)));
            }
            Err(e) => {
                let outcome = self.refusal_of(e);
                self.finish_write(key, outcome);
            }
        }
    }

    pub(crate) fn on_write_durable(&mut self, key: WriteKey) {
        let Some(task) = self.writes.get(&key) else { return };
        let (generation, pg, duplicate) = (task.op.generation, task.pg, task.is_duplicate);
        let chunk = (task.op.inode, task.op.chunk);
        if duplicate && let Some(open) = self.replication.open_op_of(pg, chunk) {
            return self.wait_for_replication(pg, open, vec![Waiter::Write(key)]);
        }
        self.finish_write(key, Ok(generation));
    }

    /// Sends a write that is appended to the journal to the other members of its placement group.
    fn replicate_write(
        &mut self,
        op: WriteOp,
        ticket: ebb_store::Ticket,
        crcs: Vec<u32>,
        data: Option<Arc<B>>,
    ) {
        let pg = self.store.scope_of(op.inode, op.chunk).pg;
        let Some(data) = data.filter(|_| self.replication.leads(pg)) else { return };
        let bytes = crcs.len() * BLOCK;
        let ship = ReplicationOp::Write(ReplicatedWrite {
            inode: op.inode,
            chunk: op.chunk,
            offset: op.offset,
            len: op.len,
            generation: op.generation,
            session: op.session,
            sequence: op.sequence,
            answered_below: op.answered_below,
            crcs,
        });
        self.with_primary(|primary| primary.ship(pg, ticket, ship, vec![(data, 0..bytes)]));
    }

    /// Ends a write that is durable on this core, but must not be acked because its replication
    /// failed.
    pub(crate) fn end_write(&mut self, key: WriteKey, outcome: Result<Generation, Refusal>) {
        self.finish_write(key, outcome);
    }

    /// Refuses a write that is not in the journal yet.
    pub(crate) fn fail_write(&mut self, key: WriteKey, refusal: Refusal) {
        let Some(task) = self.writes.get_mut(&key) else { return };
        match task.state {
            WriteState::Waiting => self.finish_write(key, Err(refusal)),
            WriteState::ReadingEdges if task.ios_in_flight > 1 => {
                // The write's other partly covered block is still being read. The error is sent
                // when that read is done.
                task.failure = Some(refusal);
                task.ios_in_flight -= 1;
            }
            WriteState::ReadingEdges => self.finish_write(key, Err(refusal)),
            WriteState::WritingData | WriteState::AwaitingJournal => {}
        }
    }

    fn finish_write(&mut self, key: WriteKey, outcome: Result<Generation, Refusal>) {
        let Some(task) = self.writes.remove(&key) else { return };
        if let Some(plan) = task.plan {
            self.store.abort_write(plan.id);
        }
        self.retry_waiting_writes = true;
        // A durable write is acked only if the lease and the epoch still hold (I5).
        let outcome = outcome.and_then(|generation| {
            self.placement.recheck_claim(&task.claim, self.now_ms).map(|()| generation)
        });
        let request = RequestId(task.op.session, task.op.sequence);
        match outcome {
            Ok(generation) => {
                tracing::debug!(target: RequestId::LOG, %request, pg = %task.pg, "written");
                debug_assert_eq!(task.pg, task.claim.pg);
                self.stats.writes += 1;
                self.stats.write_bytes += u64::from(task.op.len);
                self.io.reply(task.reply_to, Status::Ok, WriteReply { generation }.encode());
            }
            Err(refusal) => self.io.refuse_client(task.reply_to, request, refusal),
        }
    }

    // --- waiting writes
    // ------------------------------------------------------------------------------

    /// Retries the queued writes of each chunk in order of arrival, if something has happened that
    /// may let them start.
    pub(crate) fn retry_writes(&mut self) {
        if !std::mem::take(&mut self.retry_waiting_writes) {
            return;
        }
        let chunks: Vec<_> = self.waiting_writes.keys().copied().collect();
        for chunk in chunks {
            while let Some(key) =
                self.waiting_writes.get(&chunk).and_then(|line| line.front().copied())
            {
                let gone = !self.writes.contains_key(&key);
                if !gone && !self.try_write(key) {
                    break;
                }
                if let Some(line) = self.waiting_writes.get_mut(&chunk)
                    && line.front() == Some(&key)
                {
                    line.pop_front();
                }
            }
            if self.waiting_writes.get(&chunk).is_some_and(|line| line.is_empty()) {
                self.waiting_writes.remove(&chunk);
            }
        }
    }

    pub(crate) fn expire_writes(&mut self) {
        if self.waiting_writes.is_empty() {
            return;
        }
        let busy = Refusal::after(Status::Busy, BUSY_RETRY_AFTER_MS);
        let late: Vec<WriteKey> = self
            .waiting_writes
            .values()
            .flatten()
            .filter(|key| {
                self.writes
                    .get(key)
                    .is_some_and(|t| self.now_ms >= t.arrived_at_ms.saturating_add(WAIT_TIMEOUT_MS))
            })
            .copied()
            .collect();
        for key in late {
            self.finish_write(key, Err(busy));
        }
        self.waiting_writes.retain(|_, line| {
            line.retain(|key| self.writes.contains_key(key));
            !line.is_empty()
        });
    }

    /// Refuses every write that has no I/O in flight, and all control requests. Called after the
    /// store has failed.
    pub(crate) fn fail_waiting_requests(&mut self) {
        let io = Refusal::of(Status::Io);
        let mut keys: Vec<WriteKey> = self.writes.keys().copied().collect();
        keys.sort_unstable();
        for key in keys {
            let Some(task) = self.writes.get(&key) else { continue };
            match task.state {
                // Leave writes with I/O in flight alone: they are refused when their I/O completes
                // and finds that the store has failed.
                WriteState::WritingData | WriteState::ReadingEdges => {}
                WriteState::Waiting | WriteState::AwaitingJournal => {
                    self.finish_write(key, Err(io))
                }
            }
        }
        self.waiting_writes.clear();
        self.fail_controls();
    }
}

/// Whether a control step that the store delayed for this reason should be retried after the next
/// journal batch.
pub(crate) fn waits_for_batch(wait: WaitFor) -> bool {
    matches!(wait, WaitFor::Overlap | WaitFor::Control | WaitFor::Backlog | WaitFor::Journal)
}
