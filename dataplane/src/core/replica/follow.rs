//! The backup's side of replication. A backup applies the primary's mutations in the primary's
//! order (R41). It refuses mutations from a former primary (R45). Each replication stream begins
//! with a backfill, which replaces the backup's unflushed data with the primary's (R46).
//!
//! The data of several mutations may be written to the device concurrently. But journal records are
//! appended strictly in order, and each mutation is acknowledged when its journal record is
//! durable.

use self::AppendError::{Later, Never};
use super::PgBackupRole;
use super::incoming_backfill::IncomingPgBackfill;
use crate::core::buffer::Buffer;
use crate::core::event::{IncomingConnId, IoCommand, PeerInfo};
use crate::core::pending::{BLOCKED_REQUEST_TIMEOUT_MS, DurabilityWaiter, PendingIo, ReplyTo};
use crate::core::placement::RequestRefusal;
use ebb_dataplane_protocol::control::DedupEntry;
use ebb_dataplane_protocol::replica::{
    BLOCKS_PER_BACKFILL_MESSAGE_MAX, BackfillExtent, ReplicatedWrite, ReplicationMessage,
    ReplicationOp,
};
use ebb_dataplane_protocol::{
    ChunkIndex, CoreRef, InodeId, MapVersion, PgEpoch, PgId, ReplyStatus, codec, crc32c,
};
use ebb_store::{
    BLOCK_SIZE, BackingObjectLayout, ControlOperationError, DEDUP_ENTRIES_PER_RECORD_MAX,
    FileLayoutUpdate, FileScopeInPg, JournalTicket, StagedBackfillBlocks, WriteError, WriteOp,
    WritePlan,
};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// Maximum number of replicated mutations of one placement group that may wait on a backup to be
/// appended to its journal. The primary keeps fewer than this in flight.
const QUEUED_MUTATIONS_MAX: usize = 256;

/// Limits the memory that a backup uses during a backfill for deduplication entries (records of
/// applied writes, by which retries are recognised). The backup buffers the entries of at most this
/// many chunks. Beyond that, the backfill fails.
const BUFFERED_DEDUP_CHUNKS_MAX: usize = 1 << 20;

/// A backup's state of the replication stream that it receives from the primary of one placement
/// group.
pub(crate) struct IncomingReplicationStream<B> {
    pg_epoch: PgEpoch,
    primary: CoreRef,
    conn: IncomingConnId,
    stream_id: u64,
    next_position_in_stream: u64,
    queue: VecDeque<QueuedMutation<B>>,
    /// The number (journal ticket) of the newest journal record that was appended for this
    /// replication stream. An ack to the primary waits until that record is durable.
    last_journal_ticket: Option<JournalTicket>,
    /// When a queued mutation first failed to get space on the device, in ms on the core's clock.
    /// `None` while no mutation lacks space.
    device_full_since_ms: Option<u64>,
    backfill: Option<IncomingPgBackfill>,
}

impl<B> IncomingReplicationStream<B> {
    /// Whether a queued mutation is waiting for the store to accept it, rather than for its own
    /// device writes. The event loop must then poll, because there may be no I/O in flight whose
    /// completion would trigger a retry.
    pub(crate) fn has_waiting_mutation(&self) -> bool {
        self.queue.iter().any(|i| matches!(i.state, QueuedMutationState::New))
            || self.queue.front().is_some_and(|i| i.writes_in_flight == 0)
    }

    /// Gives up on the oldest queued mutation if the device has been full for `timeout_ms` or
    /// longer. Removes the mutation from the queue, and returns its `ReplyTo`. The caller must then
    /// send the refusal.
    pub(super) fn pop_mutation_timed_out_on_space(
        &mut self,
        now_ms: u64,
        timeout_ms: u64,
    ) -> Option<ReplyTo> {
        let since_ms = self.device_full_since_ms?;
        let first = |i: &QueuedMutation<B>| matches!(i.state, QueuedMutationState::New);
        if now_ms < since_ms.saturating_add(timeout_ms) || !self.queue.front().is_some_and(first) {
            return None;
        }
        self.queue.pop_front().map(|item| item.reply_to)
    }
}

/// A replication request that is parked until this core has the cluster map that the sender used.
pub(crate) struct MutationAwaitingClusterMap<B> {
    reply_to: ReplyTo,
    peer: PeerInfo,
    body: Vec<u8>,
    payload: Option<B>,
    needed_map_version: MapVersion,
    parked_at_ms: u64,
}

/// A mutation that the primary sent and that is not in this core's journal yet.
#[derive(Debug)]
pub(crate) struct QueuedMutation<B> {
    position_in_stream: u64,
    reply_to: ReplyTo,
    op: ReplicationOp,
    buf: Option<Arc<B>>,
    state: QueuedMutationState,
    /// Number of device writes of the mutation's data that are in flight.
    writes_in_flight: usize,
}

#[derive(Debug)]
enum QueuedMutationState {
    /// The mutation has not been started: it has just arrived, or the store had no room for it.
    New,
    /// The store has accepted this write, and has decided where its data goes. The device writes
    /// for that data are in flight or have completed.
    Write(WritePlan),
    Staged(StagedBackfillBlocks),
    Plain,
}

/// Why a mutation is not appended to the journal.
enum AppendError {
    /// The store can't take the record now.
    Later,
    /// The mutation can never be applied.
    Never,
}

impl From<ControlOperationError> for AppendError {
    fn from(error: ControlOperationError) -> Self {
        if matches!(error, ControlOperationError::Wait(_)) { Later } else { Never }
    }
}

impl<B: Buffer> PgBackupRole<'_, B> {
    /// Handles a replication request that this backup has received from a placement group's
    /// primary: a mutation, or a part of a backfill.
    pub(crate) fn handle_replication_request(
        &mut self,
        reply_to: ReplyTo,
        peer: PeerInfo,
        body: &[u8],
        payload: Option<B>,
    ) {
        let Ok(message) = codec::decode::<ReplicationMessage>(body) else {
            return self.io.refuse(reply_to, ReplyStatus::BadRequest);
        };
        let pg = message.pg;
        let from = peer.node_hello.map(|n| n.caller_core);
        // Our cluster map may be older than the sender's. Then queue the request until a newer map
        // arrives, because the map tells whether the sender is the primary. If any request is
        // queued already, queue this one too, to keep the order.
        let waits = !self.replication.cluster_map_waiters.is_empty();
        if waits || self.map_view.map_version() < message.map_version {
            self.io.queued_commands.push(IoCommand::RefreshMap);
            let (body, since_ms) = (body.to_vec(), self.now_ms);
            let version = message.map_version;
            let early = MutationAwaitingClusterMap {
                reply_to,
                peer,
                body,
                payload,
                needed_map_version: version,
                parked_at_ms: since_ms,
            };
            self.replication.cluster_map_waiters.push_back(early);
            return;
        }
        let follows = self.map_view.local_backup_membership(pg);
        // Accept a request from a primary whose cluster map is older than this core's, as long as
        // no other primary has taken over since. Such a primary may not know all members of the
        // placement group yet, but it is still the one that orders the group's mutations.
        let serves = |(_, primary_core, since): &(PgEpoch, CoreRef, MapVersion)| {
            Some(*primary_core) == from && message.map_version >= *since
        };
        let Some((pg_epoch, primary_core, _)) = follows.filter(serves) else {
            return self.io.refuse(reply_to, ReplyStatus::StaleEpoch);
        };
        if let ReplicationOp::Begin { may_take_over } = message.op {
            self.end_incoming_stream(pg);
            let stream = IncomingReplicationStream {
                pg_epoch,
                primary: primary_core,
                conn: reply_to.conn,
                stream_id: message.stream_id,
                next_position_in_stream: 0,
                queue: VecDeque::new(),
                last_journal_ticket: None,
                device_full_since_ms: None,
                backfill: Some(IncomingPgBackfill { may_take_over, ..Default::default() }),
            };
            self.replication.incoming_streams.insert(pg, stream);
        }
        let sound = payload_matches_checksums(&message.op, payload.as_ref());
        let Some(stream) = self.replication.incoming_streams.get_mut(&pg) else {
            return self.io.refuse(reply_to, RequestRefusal::STALE_MAP);
        };
        if stream.conn != reply_to.conn
            || stream.stream_id != message.stream_id
            || stream.next_position_in_stream != message.position_in_stream
            || stream.primary != primary_core
            || stream.queue.len() >= QUEUED_MUTATIONS_MAX
        {
            return self.io.refuse(reply_to, RequestRefusal::STALE_MAP);
        }
        if !sound {
            self.stats.checksum_errors += 1;
            self.end_incoming_stream(pg);
            return self.io.refuse(reply_to, ReplyStatus::Corrupt);
        }
        stream.pg_epoch = pg_epoch;
        stream.next_position_in_stream += 1;
        self.replication.busy_backup_pgs.insert(pg);
        stream.queue.push_back(QueuedMutation {
            position_in_stream: message.position_in_stream,
            reply_to,
            op: message.op,
            buf: payload.map(Arc::new),
            state: QueuedMutationState::New,
            writes_in_flight: 0,
        });
        self.advance_incoming_stream(pg);
    }

    /// Resumes, in order, the replication requests that waited for the cluster map that has now
    /// arrived.
    pub(crate) fn resume_cluster_map_waiters(&mut self) {
        for early in std::mem::take(&mut self.replication.cluster_map_waiters) {
            let known = self.map_view.map_version() >= early.needed_map_version;
            if !known || !self.replication.cluster_map_waiters.is_empty() {
                self.replication.cluster_map_waiters.push_back(early);
            } else {
                self.handle_replication_request(
                    early.reply_to,
                    early.peer,
                    &early.body,
                    early.payload,
                );
            }
        }
    }

    /// Refuses all parked replication requests if the oldest has waited too long for a newer
    /// cluster map. Their primaries then restart the streams.
    pub(crate) fn expire_cluster_map_waiters(&mut self) {
        let late = |e: &MutationAwaitingClusterMap<B>| {
            self.now_ms >= e.parked_at_ms.saturating_add(BLOCKED_REQUEST_TIMEOUT_MS)
        };
        if self.replication.cluster_map_waiters.front().is_some_and(late) {
            for early in std::mem::take(&mut self.replication.cluster_map_waiters) {
                self.io.refuse(early.reply_to, ReplyStatus::StaleEpoch);
            }
        }
    }

    /// Applies a new cluster map: ends the incoming replication stream of each placement group that
    /// has another primary now, or that this core has left.
    pub(crate) fn sync_streams_with_cluster_map(&mut self) {
        // Sorted, because the order of a hash table must decide nothing: otherwise a simulation
        // could not be replayed from its seed.
        let mut groups: Vec<PgId> = self.replication.incoming_streams.keys().copied().collect();
        groups.sort_unstable();
        for pg in groups {
            let now = self.map_view.local_backup_membership(pg);
            let Some(stream) = self.replication.incoming_streams.get_mut(&pg) else { continue };
            match now {
                // The same primary continues its replication stream in the new epoch.
                Some((epoch, primary_core, _)) if primary_core == stream.primary => {
                    stream.pg_epoch = epoch
                }
                _ => self.end_incoming_stream(pg),
            }
        }
    }

    /// Ends the replication stream that this backup receives for placement group `pg`. Refuses the
    /// mutations that are still queued in the stream and not in the journal.
    pub(super) fn end_incoming_stream(&mut self, pg: PgId) {
        let Some(stream) = self.replication.incoming_streams.remove(&pg) else { return };
        if let Some(last) = stream.last_journal_ticket {
            self.replication.prior_role_last_ticket_by_pg.insert(pg, last);
        }
        if let Some(mut copy) = stream.backfill {
            copy.end_chunk(self.store);
        }
        for item in stream.queue {
            self.io.refuse(item.reply_to, ReplyStatus::StaleEpoch);
            if item.writes_in_flight > 0 {
                self.replication.in_flight_writes_of_ended_streams.push(item);
            } else {
                self.free_mutation_blocks(item);
            }
        }
    }

    fn free_mutation_blocks(&mut self, item: QueuedMutation<B>) {
        match item.state {
            QueuedMutationState::Write(plan) => self.store.abort_write(plan.id),
            QueuedMutationState::Staged(staged) => {
                self.store.free_unused_backfill_blocks(vec![staged], &BTreeSet::new())
            }
            QueuedMutationState::New | QueuedMutationState::Plain => {}
        }
    }

    /// Handles a completed device write of a replicated mutation's data.
    pub(crate) fn on_mutation_written(&mut self, reply_to: ReplyTo) {
        let same = |i: &QueuedMutation<B>| {
            i.reply_to.conn == reply_to.conn
                && i.reply_to.header.request_id == reply_to.header.request_id
        };
        if let Some(at) = self.replication.in_flight_writes_of_ended_streams.iter().position(same) {
            self.replication.in_flight_writes_of_ended_streams[at].writes_in_flight -= 1;
            if self.replication.in_flight_writes_of_ended_streams[at].writes_in_flight == 0 {
                let item = self.replication.in_flight_writes_of_ended_streams.swap_remove(at);
                self.free_mutation_blocks(item);
            }
            return;
        }
        let pg = reply_to.header.pg;
        if let Some(stream) = self.replication.incoming_streams.get_mut(&pg)
            && let Some(item) = stream.queue.iter_mut().find(|i| same(i))
        {
            item.writes_in_flight -= 1;
            self.advance_incoming_stream(pg);
        }
    }

    /// Advances each incoming replication stream that has queued mutations.
    pub(crate) fn advance_all_incoming_streams(&mut self) {
        let (streams, busy) =
            (&self.replication.incoming_streams, &mut self.replication.busy_backup_pgs);
        busy.retain(|pg| streams.get(pg).is_some_and(|stream| !stream.queue.is_empty()));
        let groups = Vec::from_iter(busy.iter().copied());
        groups.into_iter().for_each(|pg| self.advance_incoming_stream(pg));
    }

    fn advance_incoming_stream(&mut self, pg: PgId) {
        self.start_mutation_device_writes(pg);
        if self.end_incoming_stream_if_no_space(pg) {
            return;
        }
        loop {
            let Some(stream) = self.replication.incoming_streams.get_mut(&pg) else { return };
            let ready = |i: &QueuedMutation<B>| {
                i.writes_in_flight == 0 && !matches!(i.state, QueuedMutationState::New)
            };
            if !stream.queue.front().is_some_and(ready) {
                return;
            }
            let Some(mut item) = stream.queue.pop_front() else { return };
            match self.append_mutation_to_journal(pg, &mut item) {
                Ok(ticket) => {
                    self.stats.followed += 1;
                    self.ack_mutation_when_durable(pg, item.reply_to, ticket);
                }
                Err(Later) => {
                    // The store can't append the mutation yet. Put it back; the next turn of the
                    // event loop tries again.
                    if let Some(stream) = self.replication.incoming_streams.get_mut(&pg) {
                        stream.queue.push_front(item);
                    }
                    return;
                }
                Err(Never) => {
                    // The mutation can't be applied, so this backup's data differs from the
                    // primary's. End the replication stream. The primary then opens a new stream,
                    // and backfills the whole placement group again.
                    let (position, reply_to) = (item.position_in_stream, item.reply_to);
                    let ship = &item.op;
                    tracing::warn!(%pg, position, ?ship, "a shipped mutation was refused");
                    self.free_mutation_blocks(item);
                    self.end_incoming_stream(pg);
                    return self.io.refuse(reply_to, ReplyStatus::Internal);
                }
            }
        }
    }

    /// Starts the device writes of a placement group's queued mutations, in order, up to the first
    /// mutation that the store cannot accept yet.
    fn start_mutation_device_writes(&mut self, pg: PgId) {
        let Some(mut stream) = self.replication.incoming_streams.remove(&pg) else { return };
        let mut no_space = false;
        for item in stream.queue.iter_mut().filter(|i| matches!(i.state, QueuedMutationState::New))
        {
            let begun = match &item.op {
                ReplicationOp::Write(w) => self
                    .store
                    .begin_replicated_write(&to_store_write_op(w))
                    .map(QueuedMutationState::Write),
                ReplicationOp::Stage { block_crcs, .. } => self
                    .store
                    .allocate_blocks_for_backfill(block_crcs.len() as u32)
                    .map(QueuedMutationState::Staged),
                _ => Ok(QueuedMutationState::Plain),
            };
            match begun {
                Ok(state) => item.state = state,
                Err(WriteError::NoSpace { needed, .. }) => {
                    no_space = true;
                    self.space_reclaim.start_eviction(needed, self.store, self.io);
                    break;
                }
                Err(_) => break,
            }
            let writes = match &item.state {
                QueuedMutationState::Write(plan) => &plan.device_writes[..],
                QueuedMutationState::Staged(staged) => &staged.device_writes[..],
                _ => &[],
            };
            let Some(buf) = &item.buf else { continue };
            item.writes_in_flight = writes.len();
            for write in writes {
                self.io.write_device(PendingIo::ReplicatedData(item.reply_to), buf, write);
            }
        }
        let since_ms = stream.device_full_since_ms.unwrap_or(self.now_ms);
        stream.device_full_since_ms = no_space.then_some(since_ms);
        self.replication.incoming_streams.insert(pg, stream);
    }

    /// Appends a replicated mutation to the journal.
    fn append_mutation_to_journal(
        &mut self,
        pg: PgId,
        item: &mut QueuedMutation<B>,
    ) -> Result<Option<JournalTicket>, AppendError> {
        let scope = |inode: InodeId| FileScopeInPg { inode, pg };
        let epoch = self.replication.incoming_streams.get(&pg).map(|f| f.pg_epoch).ok_or(Never)?;
        if let Some(scope) = inode_changed_by(&item.op).map(scope)
            && let Some(copy) =
                self.replication.incoming_streams.get_mut(&pg).and_then(|f| f.backfill.as_mut())
        {
            // At the end of the backfill, this backup drops each inode that the primary didn't
            // send, because its data here is stale. Exempt this inode if it has no data here, only
            // an index entry. The primary may have removed its own such entry (R96), and then
            // doesn't send the inode. Neither side has old data in that case, so nothing is stale.
            if self.store.has_no_data_of_inode(scope) {
                copy.files_not_sent_by_primary.remove(&scope);
            }
            copy.files_mutated_during_backfill.insert(scope);
        }
        if requires_inode_in_index(&item.op)
            && let Some(chunk) =
                self.incoming_backfill_mut(pg).and_then(|copy| copy.last_chunk_install_ticket)
            && !self.store.is_durable(chunk)
        {
            return Err(Later);
        }
        match &item.op {
            ReplicationOp::Write(w) => {
                let QueuedMutationState::Write(plan) = &item.state else { return Err(Never) };
                let in_journal = match (&item.buf, plan.is_data_in_journal) {
                    (Some(buf), true) => &buf.bytes()[..plan.block_count as usize * BLOCK_SIZE],
                    _ => &[][..],
                };
                let ticket = self
                    .store
                    .commit_write(plan.id, &w.block_crcs, in_journal)
                    .map_err(|_| Never)?;
                Ok(Some(ticket))
            }
            ReplicationOp::Begin { .. } => {
                // Wait until all journal records from the previous replication stream are durable.
                // An inode that such a record adds appears in the store's list only then, and that
                // list is read below.
                if self
                    .replication
                    .prior_role_last_ticket_by_pg
                    .get(&pg)
                    .is_some_and(|t| !self.store.is_durable(*t))
                {
                    return Err(Later);
                }
                let (mut here, _) = self.store.inodes_of_pg(pg, None, usize::MAX);
                // Parked data can't become stale, so it stays even if the primary doesn't know its
                // file (R284). A primary that has handed over keeps its cache in this way.
                if self.store.park_clean_data(pg)?.is_some() {
                    here.retain(|scope| !self.store.has_only_clean_data(*scope));
                }
                self.incoming_backfill_mut(pg).ok_or(Never)?.files_not_sent_by_primary =
                    here.into_iter().collect();
                Ok(None)
            }
            ReplicationOp::Inode(inode, chunks, more) => {
                let copy = self.incoming_backfill_mut(pg).ok_or(Never)?;
                copy.chunks_listed_by_primary.extend(chunks);
                if *more {
                    return Ok(None);
                }
                let named = copy.chunks_listed_by_primary.clone();
                let last = self.drop_chunks_missing_on_primary(scope(*inode), &named)?;
                let copy = self.incoming_backfill_mut(pg).ok_or(Never)?;
                copy.chunks_listed_by_primary.clear();
                copy.files_not_sent_by_primary.remove(&scope(*inode));
                Ok(last)
            }
            ReplicationOp::Windows(entries) if self.incoming_backfill_mut(pg).is_some() => {
                let copy = self.incoming_backfill_mut(pg).ok_or(Never)?;
                if copy.dedup_entries_by_chunk.len() + entries.len() > BUFFERED_DEDUP_CHUNKS_MAX {
                    return Err(Never);
                }
                for e in entries {
                    copy.dedup_entries_by_chunk.entry((e.inode, e.chunk)).or_default().push(*e);
                }
                Ok(None)
            }
            ReplicationOp::Windows(entries) => {
                Ok(self.store.import_pg_dedup_entries(pg, epoch, entries)?)
            }
            ReplicationOp::Stage { block_crcs, .. } => {
                let copy = self.incoming_backfill_mut(pg).ok_or(Never)?;
                let QueuedMutationState::Staged(staged) =
                    std::mem::replace(&mut item.state, QueuedMutationState::Plain)
                else {
                    return Err(Never);
                };
                copy.staged_block_allocations.push(staged);
                copy.staged_block_crcs.extend(block_crcs);
                Ok(None)
            }
            ReplicationOp::Chunk(list) => {
                if self.incoming_backfill_mut(pg).is_some_and(|copy| copy.may_take_over) {
                    self.store.prepare_for_backfill_extents(list)?;
                }
                let Some(mut copy) =
                    self.replication.incoming_streams.get_mut(&pg).and_then(|f| f.backfill.take())
                else {
                    return Err(Never);
                };
                let mut pins = copy.generations_pinned_for_flush.clone();
                pins.extend(list.sealed_generation);
                let left = list.is_last_list.then(|| pins.clone());
                let key = (list.inode, list.chunk);
                let entries = copy.dedup_entries_for_record(key).to_vec();
                let done = self.store.install_backfill_extents(
                    list,
                    &copy.staged_block_allocations,
                    &copy.staged_block_crcs,
                    left,
                    entries,
                );
                if let Ok(ticket) = &done {
                    copy.last_chunk_install_ticket = Some(*ticket);
                    copy.generations_pinned_for_flush = pins;
                    let numbers = |e: &BackfillExtent| {
                        e.first_staged_block_index..e.first_staged_block_index + e.block_count
                    };
                    copy.staged_block_indexes_in_journal
                        .extend(list.extents.iter().flat_map(numbers));
                }
                if done.is_ok() && list.is_last_list {
                    copy.forget_journaled_dedup_entries(key);
                    copy.end_chunk(self.store);
                }
                if let Some(stream) = self.replication.incoming_streams.get_mut(&pg) {
                    stream.backfill = Some(copy);
                }
                Ok(Some(done?))
            }
            ReplicationOp::InodeState(state) => {
                Ok(Some(self.store.install_backfill_inode_state(pg, state)?))
            }
            ReplicationOp::End => self.finish_incoming_backfill(pg),
            ReplicationOp::Seal(inode, g) => {
                Ok(self.store.seal_write_generation(scope(*inode), *g)?)
            }
            ReplicationOp::FlushDone(done) => Ok(self.store.record_flush_done(pg, done)?),
            ReplicationOp::FlushAborted(inode, g) => {
                Ok(self.store.record_flush_aborted(scope(*inode), *g)?)
            }
            &ReplicationOp::Layout {
                inode,
                version,
                content_id,
                object_valid_bytes,
                ref truncates,
            } => {
                let layout = FileLayoutUpdate {
                    file_scope: scope(inode),
                    version,
                    backing_object: BackingObjectLayout { content_id, object_valid_bytes },
                    truncates: truncates.clone(),
                };
                Ok(self.store.update_file_layout(&layout)?)
            }
            ReplicationOp::Drop(inode) => Ok(self.store.drop_inode_in_pg(scope(*inode))?),
            ReplicationOp::Freeze(epoch) => Ok(self.store.freeze_pg_writes(pg, *epoch)?),
        }
    }

    fn incoming_backfill_mut(&mut self, pg: PgId) -> Option<&mut IncomingPgBackfill> {
        self.replication.incoming_streams.get_mut(&pg)?.backfill.as_mut()
    }

    /// Finishes the backfill of this backup. Drops the placement group's inodes that the primary
    /// did not send. Then journals the deduplication entries (records of applied writes) that were
    /// not journaled together with a chunk.
    fn finish_incoming_backfill(&mut self, pg: PgId) -> Result<Option<JournalTicket>, AppendError> {
        let copy = self.incoming_backfill_mut(pg).ok_or(Never)?;
        // Fail if an inode was changed during the backfill, but the primary never sent that inode's
        // existing data. The change was then applied on top of this backup's stale data. Only a new
        // backfill can make both sides agree.
        if copy
            .files_not_sent_by_primary
            .iter()
            .any(|scope| copy.files_mutated_during_backfill.contains(scope))
        {
            return Err(Never);
        }
        // Drop each inode that the primary did not send. If the store can't take one of the journal
        // records now, the whole function runs again later. That is safe, because dropping an inode
        // twice changes nothing.
        let mut last = None;
        for scope in copy.files_not_sent_by_primary.clone() {
            last = last.max(self.drop_chunks_missing_on_primary(scope, &BTreeSet::new())?);
            last = last.max(self.store.drop_inode_in_pg(scope)?);
        }
        let epoch = self.replication.incoming_streams.get(&pg).map(|f| f.pg_epoch).ok_or(Never)?;
        let copy = self.incoming_backfill_mut(pg).ok_or(Never)?;
        let rest: Vec<DedupEntry> =
            copy.dedup_entries_by_chunk.values().flatten().copied().collect();
        for page in rest.chunks(DEDUP_ENTRIES_PER_RECORD_MAX) {
            last = last.max(self.store.import_pg_dedup_entries(pg, epoch, page)?);
        }
        let stream = self.replication.incoming_streams.get_mut(&pg);
        if let Some(mut copy) = stream.and_then(|stream| stream.backfill.take()) {
            copy.end_chunk(self.store);
        }
        Ok(last)
    }

    /// Drops this backup's unflushed data in each chunk of the inode that isn't in `named`. `named`
    /// lists the chunks in which the primary has unflushed data.
    ///
    /// Each dropped chunk takes one journal record, which also replaces the chunk's deduplication
    /// entries.
    fn drop_chunks_missing_on_primary(
        &mut self,
        scope: FileScopeInPg,
        named: &BTreeSet<ChunkIndex>,
    ) -> Result<Option<JournalTicket>, AppendError> {
        let mut last = None;
        for chunk in self.store.unflushed_chunk_indexes(scope) {
            if named.contains(&chunk) {
                continue;
            }
            let key = (scope.inode, chunk);
            let copy = self.incoming_backfill_mut(scope.pg).ok_or(Never)?;
            let entries = copy.dedup_entries_for_record(key).to_vec();
            let ticket = self.store.drop_chunk_missing_on_primary(scope.inode, chunk, entries)?;
            self.incoming_backfill_mut(scope.pg).ok_or(Never)?.forget_journaled_dedup_entries(key);
            last = last.max(Some(ticket));
        }
        Ok(last)
    }

    /// Sends the primary the ack for a mutation that this backup has appended to its journal. The
    /// ack waits until this mutation and all earlier mutations of the placement group's replication
    /// stream are durable.
    fn ack_mutation_when_durable(
        &mut self,
        pg: PgId,
        reply_to: ReplyTo,
        ticket: Option<JournalTicket>,
    ) {
        let Some(stream) = self.replication.incoming_streams.get_mut(&pg) else {
            return self.io.refuse(reply_to, ReplyStatus::StaleEpoch);
        };
        stream.last_journal_ticket = stream.last_journal_ticket.max(ticket);
        match stream.last_journal_ticket {
            Some(last) if !self.store.is_durable(last) => {
                self.io.wait_until_durable(last, DurabilityWaiter::ReplicationAck(reply_to));
            }
            _ => self.io.reply_ok(reply_to, Vec::new()),
        }
    }
}

/// Whether `op` takes effect only on an inode that is already in the store's index.
///
/// A backfilled chunk enters the index only when its journal record is durable. So such an `op`
/// must wait until all chunks received before it are durable. Otherwise a delete that directly
/// follows an inode's first chunk would do nothing, and the chunk would stay.
fn requires_inode_in_index(op: &ReplicationOp) -> bool {
    let of_flush = matches!(
        op,
        ReplicationOp::Seal(..) | ReplicationOp::FlushDone(_) | ReplicationOp::FlushAborted(..)
    );
    of_flush || matches!(op, ReplicationOp::Layout { .. } | ReplicationOp::Drop(_))
}

/// Returns the inode that `op` changes, if `op` is a write, a step of a flush (`Seal`, `FlushDone`,
/// `FlushAborted`), or an update of the file's S3 object and truncates (`Layout`). Returns `None`
/// for all other messages.
fn inode_changed_by(op: &ReplicationOp) -> Option<InodeId> {
    match op {
        ReplicationOp::Write(w) => Some(w.inode),
        ReplicationOp::Seal(inode, _)
        | ReplicationOp::FlushAborted(inode, _)
        | ReplicationOp::Layout { inode, .. } => Some(*inode),
        ReplicationOp::FlushDone(done) => Some(done.inode),
        _ => None,
    }
}

fn to_store_write_op(w: &ReplicatedWrite) -> WriteOp {
    WriteOp {
        inode: w.inode,
        chunk: w.chunk,
        byte_offset_in_chunk: w.offset_in_chunk,
        len: w.written_bytes,
        write_generation: w.write_generation,
        session: w.session,
        request_sequence: w.request_sequence,
        lowest_unanswered_sequence: w.lowest_unanswered_sequence,
        backing_object: BackingObjectLayout::default(),
    }
}

/// Whether the payload matches the checksums in the body.
fn payload_matches_checksums<B: Buffer>(op: &ReplicationOp, payload: Option<&B>) -> bool {
    let crcs = match op {
        ReplicationOp::Write(w) => {
            let end = u64::from(w.offset_in_chunk) + u64::from(w.written_bytes);
            let first = u64::from(w.offset_in_chunk) / BLOCK_SIZE as u64;
            let blocks = end.div_ceil(BLOCK_SIZE as u64) - first;
            if w.written_bytes == 0 || blocks != w.block_crcs.len() as u64 {
                return false;
            }
            &w.block_crcs
        }
        ReplicationOp::Stage { block_crcs, .. }
            if block_crcs.len() <= BLOCKS_PER_BACKFILL_MESSAGE_MAX =>
        {
            block_crcs
        }
        ReplicationOp::Stage { .. } => return false,
        _ => return payload.is_none(),
    };
    let Some(bytes) = payload.map(Buffer::bytes) else { return false };
    bytes.len() >= crcs.len() * BLOCK_SIZE
        && bytes.chunks(BLOCK_SIZE).zip(crcs).all(|(block, crc)| crc32c(block) == *crc)
}
