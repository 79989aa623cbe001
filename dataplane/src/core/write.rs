//! Serves clients' writes. The core validates a write, and has the store allocate space for it. It
//! fills up partly written blocks with their old bytes, writes the data, and appends a journal
//! record. It replies only when that record is durable (I1), and applies a retried write only once
//! (I7).
//!
//! ```text
//! begin_write ── must wait ──► queue of the chunk, in order of arrival
//!     │                          │ a record became durable, or a write was aborted
//!     ▼                          ▼
//! old bytes (device, S3, zeros) ─► data writes ─► commit_write ─► record durable ─► reply
//! ```
//!
//! Overlapping writes to one chunk take effect in order of arrival. The store makes the later write
//! wait, and a waiting write holds back the writes behind it on its chunk. A retry of a write that
//! is still in flight waits the same way, and is then answered as done.
//!
//! If the node's lease or the placement group's epoch ends during a write, the write may be durable
//! but is not acked. The client then retries at the current primary, whose record of applied writes
//! (the deduplication window) recognises the retry.

use super::pending::{
    BLOCKED_REQUEST_TIMEOUT_MS, DurabilityWaiter, PendingIo, ReplyTo, WriteTaskId,
};
use super::placement::{PG_FROZEN_RETRY_AFTER_MS, RequestRefusal, RequestRouting};
use super::readahead::ReadPattern;
use super::user_space::Writer;
use super::{Buffer, BufferPurpose, BufferWaiter, Core, PeerInfo};
use ebb_dataplane_protocol::checksum::{crc32c, split_at_block_boundaries};
use ebb_dataplane_protocol::data::{DataRequestContext, WriteReply, decode_checksums};
use ebb_dataplane_protocol::header::FLAG_JOB_TEMP_FILE_WRITE;
use ebb_dataplane_protocol::replica::{ReplicatedWrite, ReplicationOp};
use ebb_dataplane_protocol::{FileLayout, Generation, PgId, ReplyStatus, RequestId};
use ebb_store::{
    BLOCK_SIZE, BlockDataSource, MutationWaitReason, ReadModifyWriteSource, WriteError, WriteOp,
    WritePlan,
};
use std::sync::Arc;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteState {
    /// The write has not started. It is queued behind another write of its chunk, or waits, for
    /// example for space.
    Waiting,
    /// The old data of the blocks that the write covers only partly is being read, or was damaged
    /// and is being evicted.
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
    pub(super) op: WriteOp,
    writer: Option<Writer>,
    routing: RequestRouting,
    pg: PgId,
    pub(crate) file_layout: Arc<FileLayout>,
    /// One checksum per block, as the client sent them. Those of partly written blocks are replaced
    /// once these blocks are filled up.
    block_crcs: Vec<u32>,
    buf: Option<B>,
    plan: Option<WritePlan>,
    state: WriteState,
    /// Number of unfinished I/Os of this write: reads of partly overwritten blocks, or device
    /// writes of its data.
    ios_in_flight: usize,
    /// The error to reply with once all I/O of this write has ended.
    failure: Option<RequestRefusal>,
    /// Whether this request is a retry of a write that was already applied. A retry writes nothing.
    /// It is answered as soon as the placement group's backups have the chunk's data.
    is_duplicate: bool,
    /// The write's data, kept to be sent to the other members of the placement group.
    replication_data: Option<Arc<B>>,
    /// Number of times that the old data of a partly overwritten block failed its checksum.
    partial_block_read_retry_count: u8,
    /// Whether the old data of a partly overwritten block, read from the device, failed its
    /// checksum in the current attempt. Only then is the write tried again.
    has_damaged_partial_block: bool,
    arrived_at_ms: u64,
}

impl<B: Buffer> Core<B> {
    pub(crate) fn handle_client_write(
        &mut self,
        reply_to: ReplyTo,
        peer: PeerInfo,
        body: &[u8],
        payload: Option<B>,
    ) {
        let header = reply_to.header;
        let parsed = DataRequestContext::decode(body)
            .and_then(|(c, rest)| Some((c, decode_checksums(rest)?)));
        let (Some((context, block_crcs)), Some(buf)) = (parsed, payload) else {
            return self.io.refuse(reply_to, ReplyStatus::BadRequest);
        };
        let head = header.offset_in_chunk as usize % BLOCK_SIZE;
        let len = header.length_in_chunk as usize;
        if header.payload_bytes != header.length_in_chunk
            || buf.bytes().len() < (head + len).next_multiple_of(BLOCK_SIZE)
            || block_crcs.len()
                != split_at_block_boundaries(u64::from(header.offset_in_chunk), len).count()
        {
            return self.io.refuse(reply_to, ReplyStatus::BadRequest);
        }
        let request = RequestId(context.session, context.request_sequence);
        let admitted = match self.validate_client_request(&header, peer, context, true) {
            Ok(admitted) => admitted,
            Err(refusal) => return self.io.refuse_client_request(reply_to, request, refusal),
        };
        let payload = &buf.bytes()[head..head + len];
        let sound = split_at_block_boundaries(u64::from(header.offset_in_chunk), len)
            .zip(&block_crcs)
            .all(|(piece, crc)| crc32c(&payload[piece]) == *crc);
        if !sound {
            self.stats.checksum_errors += 1;
            return self.io.refuse_client_request(reply_to, request, ReplyStatus::Corrupt.into());
        }
        let op = WriteOp {
            inode: header.inode,
            chunk: header.chunk,
            byte_offset_in_chunk: header.offset_in_chunk,
            len: header.length_in_chunk,
            write_generation: context.write_generation,
            session: context.session,
            request_sequence: context.request_sequence,
            lowest_unanswered_sequence: context.lowest_unanswered_sequence,
            backing_object: super::grants::to_backing_object_layout(&admitted.file_layout),
        };
        let is_job = header.flags & FLAG_JOB_TEMP_FILE_WRITE != 0;
        let key = WriteTaskId(self.io.next_task_or_io_id());
        let task = WriteTask {
            reply_to,
            op,
            writer: Writer::of(peer.user, admitted.volume, is_job),
            routing: admitted.routing,
            pg: header.pg,
            file_layout: admitted.file_layout,
            block_crcs,
            buf: Some(buf),
            plan: None,
            state: WriteState::Waiting,
            ios_in_flight: 0,
            failure: None,
            is_duplicate: false,
            replication_data: None,
            partial_block_read_retry_count: 0,
            has_damaged_partial_block: false,
            arrived_at_ms: self.now_ms,
        };
        self.writes.insert(key, task);
        // If earlier writes wait on the same chunk, queue behind them, so that writes take effect
        // in order of arrival.
        if self.waiting_writes_by_chunk.contains_key(&(op.inode, op.chunk))
            || !self.try_start_write(key)
        {
            self.enqueue_waiting_write(key, false);
        }
    }

    fn enqueue_waiting_write(&mut self, key: WriteTaskId, front: bool) {
        let Some(task) = self.writes.get_mut(&key) else { return };
        task.state = WriteState::Waiting;
        let queue = self.waiting_writes_by_chunk.entry((task.op.inode, task.op.chunk)).or_default();
        if front {
            queue.push_front(key);
        } else {
            queue.push_back(key);
        }
    }

    /// Tries to start a client's write. Returns `false` if the write must wait in its chunk's
    /// queue.
    fn try_start_write(&mut self, key: WriteTaskId) -> bool {
        let Some(task) = self.writes.get_mut(&key) else { return true };
        debug_assert!(task.plan.is_none());
        let inode = task.op.inode;
        let is_job = task.reply_to.header.flags & FLAG_JOB_TEMP_FILE_WRITE != 0;
        // While the write waited, a flush may have given the file a newer S3 object. The object
        // named in the request would then supply outdated bytes for partly written blocks. Refuse
        // the write, so that the client retries with the current object.
        if self.store.newest_content_id_of_inode(inode) > task.file_layout.content_id {
            self.finish_write(key, Err(ReplyStatus::StaleLayout.into()));
            return true;
        }
        let scope = self.store.file_scope_of_chunk(inode, task.op.chunk);
        if self.replication.must_delay_file_mutations(scope, &self.store) {
            return false;
        }
        let user = task.writer;
        let is_throttled = is_job && self.should_throttle_job_writes()
            || user.is_some_and(|user| self.user_space.is_over_share(user, &self.store));
        let Some(task) = self.writes.get_mut(&key) else { return true };
        match self.store.begin_write(&task.op) {
            Err(WriteError::Duplicate { generation }) => {
                // The request is a retry of a write that is already durable on this core. The
                // placement group's backups may not have that write yet, so `on_write_durable` may
                // still delay the reply until they ack it.
                task.op.write_generation = generation;
                task.state = WriteState::AwaitingJournal;
                task.is_duplicate = true;
                self.on_write_durable(key);
                true
            }
            begun @ (Ok(_) | Err(WriteError::NoSpace { .. })) if is_throttled => {
                task.plan = begun.ok();
                self.finish_write(key, Err(RequestRefusal::NO_SPACE));
                true
            }
            Ok(plan) => {
                self.user_space.count_write(user, &task.op, &self.store);
                assert_eq!(
                    plan.block_count as usize,
                    task.block_crcs.len(),
                    "one checksum per block"
                );
                task.ios_in_flight = plan.partial_blocks.len();
                task.state = WriteState::ReadingEdges;
                let pg = task.pg;
                let partial_block_count = plan.partial_blocks.len();
                task.plan = Some(plan);
                if self.replication.has_member_out_of_space(pg) {
                    // A backup of this placement group is out of space, and the reply would have to
                    // wait for that backup's ack. So refuse the write with `NoSpace` (R56). A retry
                    // of an applied write needs no space, and was handled above.
                    self.space_reclaim.record_refused_write(self.now_ms);
                    self.finish_write(key, Err(RequestRefusal::NO_SPACE));
                    return true;
                }
                for partial_block_index in 0..partial_block_count {
                    if !self.try_start_partial_block_read(key, partial_block_index) {
                        self.wait_for_buffer(BufferWaiter::Edge(key, partial_block_index));
                    }
                }
                if partial_block_count == 0 {
                    self.write_data_blocks(key);
                }
                true
            }
            Err(WriteError::Wait(_)) => false,
            Err(WriteError::NoSpace { needed, .. }) => {
                // The device has no space now. Don't refuse the write while space is about to
                // become free (I11). That is so if an eviction of clean data is running or can be
                // started, or if freed blocks will be reusable as soon as running reads end. The
                // write then stays queued.
                if self.space_reclaim.start_eviction(needed, &mut self.store, &mut self.io)
                    || self.store.stats().deferred_free_bytes > 0
                {
                    return false;
                }
                self.space_reclaim.record_refused_write(self.now_ms);
                self.finish_write(key, Err(RequestRefusal::NO_SPACE));
                true
            }
            Err(e) => {
                let outcome = self.write_error_to_outcome(e);
                self.finish_write(key, outcome);
                true
            }
        }
    }

    /// Translates the store's error for a write into the reply to the client.
    ///
    /// A retry of an applied write counts as success. Its reply has the first attempt's write
    /// generation: the number of the flush to S3 that the write belongs to. The client needs that
    /// number to order the write against later truncates (R19).
    fn write_error_to_outcome(&mut self, e: WriteError) -> Result<Generation, RequestRefusal> {
        Err(match e {
            WriteError::Duplicate { generation } => return Ok(generation),
            WriteError::Answered => ReplyStatus::Answered.into(),
            WriteError::StaleGeneration { .. } => {
                self.stats.refused_grants += 1;
                ReplyStatus::StaleGeneration.into()
            }
            WriteError::Frozen { .. } => {
                RequestRefusal::with_retry_after(ReplyStatus::Frozen, PG_FROZEN_RETRY_AFTER_MS)
            }
            WriteError::NoSpace { .. } => RequestRefusal::NO_SPACE,
            WriteError::Wait(_) | WriteError::WindowFull => RequestRefusal::BUSY,
            WriteError::Dropped => ReplyStatus::StaleLayout.into(),
            WriteError::Corrupt { .. } => ReplyStatus::Corrupt.into(),
            WriteError::Failed => ReplyStatus::Io.into(),
            WriteError::Malformed(what) => {
                tracing::warn!(what, "the store refused a write as malformed");
                ReplyStatus::BadRequest.into()
            }
            WriteError::UnknownWrite(_) | WriteError::UnknownFill(_) => {
                debug_assert!(false, "a plan was lost");
                ReplyStatus::Internal.into()
            }
        })
    }

    // --- Reading the old bytes of blocks that a write covers only partly ---

    /// Starts getting the old bytes of a block that a write covers only partly (an edge), from the
    /// device or from S3. Returns `false` if no buffer is free.
    pub(crate) fn try_start_partial_block_read(
        &mut self,
        key: WriteTaskId,
        partial_block_index: usize,
    ) -> bool {
        let Some(task) = self.writes.get_mut(&key) else { return true };
        let Some(source) =
            task.plan.as_ref().and_then(|p| p.partial_blocks.get(partial_block_index))
        else {
            return true;
        };
        match source.old_data_source {
            ReadModifyWriteSource::Zero => {
                self.merge_into_partial_block(key, partial_block_index, &[]);
                self.finish_partial_block_read(key);
                true
            }
            ReadModifyWriteSource::Device { offset, .. } => {
                let Some(buf) = self.buffers.try_alloc(BLOCK_SIZE, BufferPurpose::Edge) else {
                    return false;
                };
                let what = PendingIo::EdgeRead(key, partial_block_index);
                self.io.read_device(what, offset, buf, 0..BLOCK_SIZE);
                true
            }
            ReadModifyWriteSource::Miss { .. } => {
                let (op, block) = (task.op, source.block_in_chunk);
                let layout = Arc::clone(&task.file_layout);
                let to = super::fill::CacheFillWaiter::Edge(key, partial_block_index);
                self.with_cache_filler(|filler| {
                    filler.request_missing_blocks(
                        op.inode,
                        op.chunk,
                        &layout,
                        block..block + 1,
                        ReadPattern::Random,
                        to,
                    )
                });
                true
            }
        }
    }

    pub(crate) fn on_partial_block_read_done(
        &mut self,
        key: WriteTaskId,
        partial_block_index: usize,
        old_block: B,
        ok: bool,
    ) {
        let Some(task) = self.writes.get_mut(&key) else { return };
        let Some(e) =
            task.plan.as_ref().and_then(|p| p.partial_blocks.get(partial_block_index)).cloned()
        else {
            return;
        };
        let ReadModifyWriteSource::Device { crc, valid, .. } = e.old_data_source else { return };
        if ok && crc32c(&old_block.bytes()[..BLOCK_SIZE]) == crc {
            self.merge_into_partial_block(
                key,
                partial_block_index,
                &old_block.bytes()[..valid as usize],
            );
        } else {
            self.stats.checksum_errors += 1;
            task.partial_block_read_retry_count += 1;
            task.has_damaged_partial_block = true;
            // The write covers this block only partly, and the block's old bytes could not be read
            // or have a wrong checksum. `write_data_blocks` sees this failure and restarts the
            // write, which reads the block again. If that read fails too, and S3 has the block, it
            // is evicted and fetched from S3.
            task.failure = Some(ReplyStatus::Io.into());
        }
        self.finish_partial_block_read(key);
    }

    /// Copies a block's old bytes into the parts of the block that the write doesn't cover. Bytes
    /// past the end of `old_bytes` become zeros.
    pub(crate) fn merge_into_partial_block(
        &mut self,
        key: WriteTaskId,
        partial_block_index: usize,
        old_bytes: &[u8],
    ) {
        let Some(task) = self.writes.get_mut(&key) else { return };
        let (Some(plan), Some(buf)) = (&task.plan, task.buf.as_mut()) else { return };
        let Some(e) = plan.partial_blocks.get(partial_block_index) else { return };
        for r in &e.preserved_byte_ranges {
            let target =
                &mut buf.bytes_mut()[e.offset_in_buffer + r.start..e.offset_in_buffer + r.end];
            let there = old_bytes.get(r.start..r.end.min(old_bytes.len())).unwrap_or_default();
            target[..there.len()].copy_from_slice(there);
            target[there.len()..].fill(0);
        }
    }

    /// Records that the old bytes of a partly overwritten block could not be fetched, which fails
    /// the write.
    pub(crate) fn fail_partial_block_read(&mut self, key: WriteTaskId, refusal: RequestRefusal) {
        if let Some(task) = self.writes.get_mut(&key) {
            task.failure = Some(refusal);
        }
        self.finish_partial_block_read(key);
    }

    pub(crate) fn finish_partial_block_read(&mut self, key: WriteTaskId) {
        let Some(task) = self.writes.get_mut(&key) else { return };
        debug_assert_eq!(task.state, WriteState::ReadingEdges);
        task.ios_in_flight -= 1;
        if task.ios_in_flight == 0 {
            self.write_data_blocks(key);
        }
    }

    fn write_data_blocks(&mut self, key: WriteTaskId) {
        let Some(task) = self.writes.get_mut(&key) else { return };
        if let Some(refusal) = task.failure {
            let has_damaged_block = std::mem::take(&mut task.has_damaged_partial_block);
            if has_damaged_block
                && refusal.status == ReplyStatus::Io
                && self.retry_write_after_bad_crc(key)
            {
                return;
            }
            return self.finish_write(key, Err(refusal));
        }
        let (Some(plan), Some(buf)) = (&task.plan, &task.buf) else { return };
        // Compute new checksums only for partly written blocks, because the core has filled them up
        // with their old bytes. Fully written blocks keep the checksum that the client computed, so
        // corruption anywhere between the client and the device is detected (I10).
        for e in &plan.partial_blocks {
            let i = (e.block_in_chunk - plan.first_block_in_chunk) as usize;
            task.block_crcs[i] =
                crc32c(&buf.bytes()[e.offset_in_buffer..e.offset_in_buffer + BLOCK_SIZE]);
        }
        if plan.device_writes.is_empty() {
            return self.append_write_to_journal(key);
        }
        task.state = WriteState::WritingData;
        task.ios_in_flight = plan.device_writes.len();
        let Some(buf) = task.buf.take() else { return };
        let buf = task.replication_data.insert(Arc::new(buf));
        for write in &plan.device_writes {
            self.io.write_device(PendingIo::WriteData(key), buf, write);
        }
    }

    /// Handles a checksum mismatch in the old data of a partly overwritten block. After the first
    /// mismatch, the block is read again. After the second or third, the file's clean data is
    /// evicted, so that the block is fetched from S3. That is not possible for a dirty block, which
    /// S3 doesn't have. Returns `true` if the write will be retried.
    fn retry_write_after_bad_crc(&mut self, key: WriteTaskId) -> bool {
        let Some(task) = self.writes.get_mut(&key) else { return false };
        let Some(plan) = task.plan.take() else { return false };
        self.store.abort_write(plan.id);
        self.should_retry_waiting_writes = true;
        task.failure = None;
        if task.partial_block_read_retry_count <= 1 {
            self.enqueue_waiting_write(key, true);
            return true;
        }
        let (op, tries) = (task.op, task.partial_block_read_retry_count);
        let damaged = plan.partial_blocks.iter().filter_map(|e| match e.old_data_source {
            ReadModifyWriteSource::Device { .. } => Some(e.block_in_chunk),
            _ => None,
        });
        let mut dirty = false;
        for block in damaged {
            let read =
                self.store.plan_read(op.inode, op.chunk, block..block + 1, op.backing_object);
            dirty |= read
                .segments
                .iter()
                .any(|p| matches!(p.data_source, BlockDataSource::Device { dirty: true, .. }));
            if let Some(guard) = read.block_read_guard {
                self.store.release_read_guard(guard);
            }
        }
        if dirty || tries > 3 {
            return false;
        }
        match self.store.evict_clean_data_of_inodes(&[op.inode]) {
            Ok(Some(ticket)) => {
                self.stats.checksum_repairs += 1;
                self.io.wait_until_durable(ticket, DurabilityWaiter::RepairWrite(key));
                true
            }
            Ok(None) => {
                self.enqueue_waiting_write(key, true);
                true
            }
            Err(_) => false,
        }
    }

    pub(crate) fn restart_write(&mut self, key: WriteTaskId) {
        self.enqueue_waiting_write(key, true);
        self.should_retry_waiting_writes = true;
    }

    // --- The last steps of a write: once its data is on the device, journal it, then reply ---

    pub(crate) fn on_data_written(&mut self, key: WriteTaskId) {
        let Some(task) = self.writes.get_mut(&key) else { return };
        task.ios_in_flight -= 1;
        if task.ios_in_flight == 0 {
            self.append_write_to_journal(key);
        }
    }

    fn append_write_to_journal(&mut self, key: WriteTaskId) {
        let Some(task) = self.writes.get_mut(&key) else { return };
        // Refuse the write if the placement group's epoch has changed since the write was
        // validated. The store's own check for stale writes is not enough here. That check needs
        // index entries that say which write generations a flush has closed, and a new epoch may
        // have dropped those entries (R96).
        if self.map_view.epoch_if_primary(task.pg) != Some(task.routing.pg_epoch) {
            return self.finish_write(key, Err(ReplyStatus::StaleEpoch.into()));
        }
        let Some(plan) = task.plan.take() else { return };
        let in_journal = match (&task.buf, plan.is_data_in_journal) {
            (Some(buf), true) => &buf.bytes()[..plan.block_count as usize * BLOCK_SIZE],
            _ => &[][..],
        };
        let committed = self.store.commit_write(plan.id, &task.block_crcs, in_journal);
        let data = task.buf.take().map(Arc::new).or_else(|| task.replication_data.take());
        task.replication_data = None;
        self.should_retry_waiting_writes = true;
        match committed {
            Ok(ticket) => {
                task.state = WriteState::AwaitingJournal;
                let (op, crcs) = (task.op, std::mem::take(&mut task.block_crcs));
                self.io.wait_until_durable(ticket, DurabilityWaiter::Write(key));
                self.replicate_write(op, ticket, crcs, data);
            }
            Err(e) => {
                // If the store can't journal the write now, it has already aborted the write and
                // freed its blocks. So this core can't retry the write itself. The reply is `Busy`
                // then, so that the client sends the data again.
                let outcome = self.write_error_to_outcome(e);
                self.finish_write(key, outcome);
            }
        }
    }

    pub(crate) fn on_write_durable(&mut self, key: WriteTaskId) {
        let Some(task) = self.writes.get(&key) else { return };
        debug_assert_eq!(task.state, WriteState::AwaitingJournal, "R10: an ack without a record");
        let (generation, pg, duplicate) = (task.op.write_generation, task.pg, task.is_duplicate);
        let chunk = (task.op.inode, task.op.chunk);
        if duplicate
            && let Some(unreplicated_sequence) =
                self.replication.last_unreplicated_write_sequence(pg, chunk)
        {
            return self.wait_for_replication(
                pg,
                unreplicated_sequence,
                vec![DurabilityWaiter::Write(key)],
            );
        }
        self.finish_write(key, Ok(generation));
    }

    /// Sends a client's write to the backups of its placement group, if there are any. The write
    /// must already be appended to this core's journal, as the record `ticket`.
    fn replicate_write(
        &mut self,
        op: WriteOp,
        ticket: ebb_store::JournalTicket,
        block_crcs: Vec<u32>,
        data: Option<Arc<B>>,
    ) {
        let pg = self.store.file_scope_of_chunk(op.inode, op.chunk).pg;
        let Some(data) = data.filter(|_| self.replication.is_primary_with_backups(pg)) else {
            return;
        };
        let bytes = block_crcs.len() * BLOCK_SIZE;
        let replication_op = ReplicationOp::Write(ReplicatedWrite {
            inode: op.inode,
            chunk: op.chunk,
            offset_in_chunk: op.byte_offset_in_chunk,
            written_bytes: op.len,
            write_generation: op.write_generation,
            session: op.session,
            request_sequence: op.request_sequence,
            lowest_unanswered_sequence: op.lowest_unanswered_sequence,
            block_crcs,
        });
        self.run_as_pg_primary(|primary| {
            primary.replicate_mutation(pg, ticket, replication_op, vec![(data, 0..bytes)])
        });
    }

    /// Refuses a write that waits, or that reads the old bytes of its partly written blocks. Does
    /// nothing once the write's data is being written or journaled.
    pub(crate) fn fail_write(&mut self, key: WriteTaskId, refusal: RequestRefusal) {
        let Some(task) = self.writes.get_mut(&key) else { return };
        match task.state {
            WriteState::Waiting => self.finish_write(key, Err(refusal)),
            WriteState::ReadingEdges if task.ios_in_flight > 1 => {
                // The write covers both its first and its last block only partly, so it reads the
                // old bytes of both. One of the two reads is still running. Remember the error, and
                // send it when that read is done.
                task.failure = Some(refusal);
                task.ios_in_flight -= 1;
            }
            WriteState::ReadingEdges => self.finish_write(key, Err(refusal)),
            WriteState::WritingData | WriteState::AwaitingJournal => {}
        }
    }

    pub(crate) fn finish_write(
        &mut self,
        key: WriteTaskId,
        outcome: Result<Generation, RequestRefusal>,
    ) {
        let Some(task) = self.writes.remove(&key) else { return };
        if let Some(plan) = task.plan {
            self.store.abort_write(plan.id);
        }
        self.should_retry_waiting_writes = true;
        // Ack a durable write only if this node's lease is still valid and the placement group's
        // epoch is unchanged. Otherwise another core may have become primary without this write
        // (I5).
        let outcome = outcome.and_then(|generation| {
            self.map_view
                .recheck_routing_and_node_lease(&task.routing, self.now_ms)
                .map(|()| generation)
        });
        let request = RequestId(task.op.session, task.op.request_sequence);
        match outcome {
            Ok(generation) => {
                tracing::debug!(target: RequestId::LOG_TARGET, %request, pg = %task.pg, "written");
                debug_assert_eq!(task.pg, task.routing.pg);
                self.stats.writes += 1;
                self.stats.write_bytes += u64::from(task.op.len);
                self.io
                    .reply_ok(task.reply_to, WriteReply { write_generation: generation }.encode());
            }
            Err(refusal) => self.io.refuse_client_request(task.reply_to, request, refusal),
        }
    }

    // --- Retrying and expiring the writes that wait in the queue of their chunk ---

    /// Retries the queued writes of each chunk in order of arrival, if something has happened that
    /// may let them start.
    pub(crate) fn retry_waiting_writes(&mut self) {
        if !std::mem::take(&mut self.should_retry_waiting_writes) {
            return;
        }
        let chunks: Vec<_> = self.waiting_writes_by_chunk.keys().copied().collect();
        for chunk in chunks {
            while let Some(key) =
                self.waiting_writes_by_chunk.get(&chunk).and_then(|queue| queue.front().copied())
            {
                let gone = !self.writes.contains_key(&key);
                if !gone && !self.try_start_write(key) {
                    break;
                }
                if let Some(queue) = self.waiting_writes_by_chunk.get_mut(&chunk)
                    && queue.front() == Some(&key)
                {
                    queue.pop_front();
                }
            }
            if self.waiting_writes_by_chunk.get(&chunk).is_some_and(|queue| queue.is_empty()) {
                self.waiting_writes_by_chunk.remove(&chunk);
            }
        }
    }

    pub(crate) fn time_out_waiting_writes(&mut self) {
        if self.waiting_writes_by_chunk.is_empty() {
            return;
        }
        let late: Vec<WriteTaskId> = self
            .waiting_writes_by_chunk
            .values()
            .flatten()
            .filter(|key| {
                self.writes.get(key).is_some_and(|t| {
                    self.now_ms >= t.arrived_at_ms.saturating_add(BLOCKED_REQUEST_TIMEOUT_MS)
                })
            })
            .copied()
            .collect();
        for key in late {
            self.finish_write(key, Err(RequestRefusal::BUSY));
        }
        self.waiting_writes_by_chunk.retain(|_, queue| {
            queue.retain(|key| self.writes.contains_key(key));
            !queue.is_empty()
        });
    }

    /// Refuses the writes that have not started or that wait for their journal record, and all
    /// control requests. Called after the store has failed.
    pub(crate) fn fail_requests_on_store_failure(&mut self) {
        let io = RequestRefusal::from(ReplyStatus::Io);
        let mut keys: Vec<WriteTaskId> = self.writes.keys().copied().collect();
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
        self.waiting_writes_by_chunk.clear();
        self.fail_all_control_requests();
    }
}

/// Returns whether a delayed control request can simply be retried after the next journal batch.
/// `wait` is the reason why the store delayed the request.
pub(crate) fn can_retry_after_journal_batch(wait: MutationWaitReason) -> bool {
    matches!(
        wait,
        MutationWaitReason::Overlap
            | MutationWaitReason::Control
            | MutationWaitReason::Backlog
            | MutationWaitReason::Journal
    )
}
