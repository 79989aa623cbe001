//! The primary's replication stream to each backup: opens and ends it, sends the mutations in
//! order, and records the backup's acks (R41–R43, R47). `lead.rs` explains the terms.

use super::lead::{BackupReplicaProgress, UnreachablePeer};
use super::ops::{MutationTarget, MutationsToRecheck};
use super::{PgPrimaryRole, ReplicationState};
use crate::core::buffer::Buffer;
use crate::core::call::{PeerConnId, PeerConnKind, PeerRpcCall, PeerRpcError, PeerRpcResult};
use crate::core::event::IoCommand;
use crate::core::pending::{PendingIo, ReplicationRequestKind};
use ebb_dataplane_protocol::replica::{ReplicationMessage, ReplicationOp};
use ebb_dataplane_protocol::{
    ChunkIndex, CoreRef, Header, InodeId, Opcode, PgId, ReplyStatus, codec,
};
use ebb_store::{FileScopeInPg, JournalTicket};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

/// Maximum number of unanswered requests in one replication stream; further requests are queued.
const IN_FLIGHT_REQUESTS_PER_STREAM_MAX: usize = 64;
/// Maximum number of unanswered replication requests to one other core, summed over all placement
/// groups. This is below the number of calls that the connection to that core allows.
const IN_FLIGHT_REQUESTS_PER_PEER_MAX: usize = 192;
/// Maximum number of queued replication requests for a backup that is still catching up. Clients'
/// writes don't wait for such a backup, so its queue can grow. Beyond this number, its replication
/// stream is restarted, because queued requests hold on to the buffers of clients' writes.
const NEW_BACKUP_QUEUED_REQUESTS_MAX: usize = 256;
/// How long a member may take to answer before its replication stream ends, in ms.
const REPLICATION_REQUEST_TIMEOUT_MS: u32 = 3_000;
/// The size at which the set `mutations_left_to_backfill` is pruned. That set lists mutations
/// that weren't sent to a backup, because a later backfill includes them. Pruning removes those
/// that are fully replicated by now.
const UNSENT_MUTATIONS_PRUNE_THRESHOLD: usize = 1024;
/// The pause between two attempts to open a replication stream to a member, in ms.
const STREAM_REOPEN_DELAY_MS: u64 = 100;
/// How long the primary waits before it restarts the backfill of a new backup that fell too far
/// behind, in ms.
const SLOW_BACKUP_RETRY_DELAY_MS: u64 = 1_000;

/// The file data of a replication request, as byte ranges of shared buffers. The same buffers may
/// be in use for the local device write and for the requests to other backups.
pub(crate) type Payload<B> = Vec<(Arc<B>, Range<usize>)>;

pub(crate) struct OutgoingReplicationStream<B> {
    pub(crate) id: u64,
    pub(super) conn_id: Option<PeerConnId>,
    next_position_in_stream: u64,
    /// Whether the backup has acked `Begin`, the first request of this replication stream. Until
    /// then, the primary sends nothing else in the stream.
    pub(crate) is_established: bool,
    /// The sequence number of the first mutation after this replication stream was established. The
    /// backup gets all earlier mutations through the backfill instead.
    first_mutation_sequence: u64,
    /// The sequence numbers of mutations that were not sent to the backup, because their chunk or
    /// inode had not been backfilled yet. The backup gets their effect later, with the backfill of
    /// that chunk or inode.
    mutations_left_to_backfill: BTreeSet<u64>,
    /// For each chunk whose backfill the backup has acked: the sequence number of the placement
    /// group's first mutation after that copy. The copy included all earlier mutations of the
    /// chunk. `backfill_end_sequence_by_file` is the same for whole inodes.
    backfill_end_sequence_by_chunk: BTreeMap<(InodeId, ChunkIndex), u64>,
    backfill_end_sequence_by_file: BTreeMap<InodeId, u64>,
    /// Sequence number of the newest mutation that the member acked in this stream.
    last_acked_mutation_sequence: Option<u64>,
    /// Whether the primary has queued the last message of the backfill in this replication stream,
    /// so that all of the placement group's unflushed data is on its way to the backup.
    pub(crate) is_backfill_sent: bool,
    /// Whether the backup has acked the whole backfill of the placement group in this replication
    /// stream.
    pub(crate) is_backfill_acked: bool,
    pub(super) queued_requests: VecDeque<(ReplicationRequestKind, ReplicationOp, Payload<B>)>,
    pub(crate) requests_in_flight: usize,
}

impl<B> OutgoingReplicationStream<B> {
    pub(super) fn has_delivered_mutation(&self, sequence: u64, target: MutationTarget) -> bool {
        let taken = sequence >= self.first_mutation_sequence
            && self.last_acked_mutation_sequence.is_some_and(|acked| sequence <= acked)
            && !self.mutations_left_to_backfill.contains(&sequence);
        let includes = |end_sequence: Option<&u64>| end_sequence.is_some_and(|end| sequence < *end);
        let copied = target.inode_and_chunk().is_some_and(|(inode, chunk)| {
            let of_chunk = chunk.and_then(|c| self.backfill_end_sequence_by_chunk.get(&(inode, c)));
            includes(of_chunk) || includes(self.backfill_end_sequence_by_file.get(&inode))
        });
        taken || copied
    }
}

impl<B> ReplicationState<B> {
    /// Whether the backfill has already sent the backup `member` the data that a mutation of
    /// `target` builds on. If not, the caller doesn't send the mutation. The later backfill of that
    /// data includes the mutation's effect.
    ///
    /// - A write builds on its chunk. Its blocks were merged with the chunk's earlier writes, even
    ///   unacknowledged ones.
    /// - A `FlushDone` builds on the whole inode. It marks the inode's data as clean, which is
    ///   right only if the backup has the same data as the primary.
    fn is_mutated_data_backfilled(
        &self,
        pg: PgId,
        target: MutationTarget,
        member: CoreRef,
    ) -> bool {
        let Some((inode, chunk)) = target.inode_and_chunk() else { return true };
        let Some(m) = self.backup(pg, member) else { return true };
        let Some(stream) = &m.replication_stream else { return false };
        let scope = FileScopeInPg { inode, pg };
        stream.is_backfill_sent
            || self.outgoing_backfills.iter().any(|c| c.has_backfilled(stream.id, scope, chunk))
    }

    fn record_mutation_left_to_backfill(
        &mut self,
        pg: PgId,
        member: CoreRef,
        sequence: u64,
        target: MutationTarget,
    ) {
        let Some(term) = self.primary_terms_by_pg.get_mut(&pg) else { return };
        let Some(m) = term.backups.get_mut(&member) else { return };
        let Some(stream) = m.replication_stream.as_mut().filter(|s| s.is_established) else {
            return;
        };
        if stream.mutations_left_to_backfill.len() >= UNSENT_MUTATIONS_PRUNE_THRESHOLD {
            stream
                .mutations_left_to_backfill
                .retain(|n| term.unreplicated_mutations.contains_mutation(*n));
        }
        stream.mutations_left_to_backfill.insert(sequence);
        let id = stream.id;
        let Some((inode, chunk)) = target.inode_and_chunk() else { return };
        for c in self.outgoing_backfills.iter_mut().filter(|c| c.has_stream_id(id)) {
            c.prioritize(inode, chunk);
        }
    }

    /// Whether the primary must delay recording that an inode's flush to S3 is done (`FlushDone`).
    /// Returns true in two cases:
    ///
    /// - The inode hasn't been copied yet to a backup whose acks are required. The function then
    ///   makes that backup's backfill copy the inode next.
    /// - The inode is just being copied to some backup. The chunks copied so far would stay dirty
    ///   there, although the file is clean.
    pub(crate) fn must_await_file_backfill(&mut self, scope: FileScopeInPg) -> bool {
        let Some(term) = self.primary_terms_by_pg.get(&scope.pg) else { return false };
        let whole = MutationTarget::Scope(scope.inode);
        let late: Vec<CoreRef> = term
            .backups
            .iter()
            .filter(|(member, m)| {
                m.is_ack_required && !self.is_mutated_data_backfilled(scope.pg, whole, **member)
            })
            .map(|(member, _)| *member)
            .collect();
        for c in self.outgoing_backfills.iter_mut().filter(|c| c.pg == scope.pg) {
            if late.contains(&c.target_member) {
                c.prioritize(scope.inode, None);
            }
        }
        !late.is_empty() || self.outgoing_backfills.iter().any(|c| c.is_backfilling_file(scope))
    }

    /// Returns the number of replication requests for placement group `pg` that are queued for the
    /// backup `member`, or were sent to it and are unanswered.
    pub(crate) fn backlog_count_for_backup(&self, pg: PgId, member: CoreRef) -> usize {
        let stream = self.backup(pg, member).and_then(|m| m.replication_stream.as_ref());
        stream.map_or(0, |s| s.requests_in_flight + s.queued_requests.len())
    }

    /// Records that the last message of the backfill is being sent to the backup `member`. From now
    /// on, replies to clients wait for this backup's acks too. That is because the backup may be
    /// marked as in sync once it acks the backfill, and must then have every acknowledged write
    /// (R47).
    pub(crate) fn record_backfill_sent(&mut self, pg: PgId, member: CoreRef) {
        if let Some(m) = self.backup_mut(pg, member)
            && let Some(stream) = &mut m.replication_stream
        {
            stream.is_backfill_sent = true;
            m.has_sent_backfill_end = true;
            m.is_ack_required = true;
        }
    }
}

impl<B: Buffer> PgPrimaryRole<'_, B> {
    /// Sends a mutation to the placement group's backups. This primary must already have journaled
    /// the mutation, as the record `ticket`. Requests that wait for that record will then also wait
    /// for the backups' acks.
    pub(crate) fn replicate_mutation(
        &mut self,
        pg: PgId,
        ticket: JournalTicket,
        op: ReplicationOp,
        payload: Payload<B>,
    ) {
        let Some(term) = self.replication.primary_terms_by_pg.get_mut(&pg) else { return };
        // Don't replicate the same journal record twice. A retried request appends no record, so it
        // arrives here with the record number (`ticket`) of its first attempt. Each record can be
        // tracked as only one mutation. A second mutation would displace the first, and the first
        // attempt would wait for ever.
        if term.last_journal_ticket.is_some_and(|last| ticket <= last) {
            return;
        }
        term.last_journal_ticket = Some(ticket);
        let target = match &op {
            ReplicationOp::Write(w) => MutationTarget::Chunk(w.inode, w.chunk),
            ReplicationOp::FlushDone(done) => MutationTarget::Scope(done.inode),
            _ => MutationTarget::Nothing,
        };
        let sequence = term.unreplicated_mutations.add_mutation(target);
        let id = term.id;
        let before =
            self.replication.pg_term_and_sequence_by_ticket.insert(ticket, (pg, id, sequence));
        debug_assert!(before.is_none(), "two mutations with one ticket");
        let members: Vec<CoreRef> = term.backups.keys().copied().collect();
        if let ReplicationOp::Write(w) = &op {
            for c in self.replication.outgoing_backfills.iter_mut().filter(|c| c.pg == pg) {
                c.add_dedup_entry(w.to_dedup_entry());
            }
        }
        for member in members {
            if self.replication.is_mutated_data_backfilled(pg, target, member) {
                self.stats.replicated += 1;
                self.queue_replication_request(
                    pg,
                    member,
                    ReplicationRequestKind::Op(sequence),
                    op.clone(),
                    payload.clone(),
                );
            } else {
                self.replication.record_mutation_left_to_backfill(pg, member, sequence, target);
            }
        }
    }

    /// Queues a request in the replication stream to the backup `member`, and sends it if the
    /// in-flight limits allow. The request is dropped if the stream doesn't exist or is not
    /// established yet, except for the stream's own `Begin`.
    pub(crate) fn queue_replication_request(
        &mut self,
        pg: PgId,
        member: CoreRef,
        what: ReplicationRequestKind,
        op: ReplicationOp,
        payload: Payload<B>,
    ) {
        let stream =
            self.replication.backup_mut(pg, member).and_then(|m| m.replication_stream.as_mut());
        let Some(stream) =
            stream.filter(|s| s.is_established || what == ReplicationRequestKind::Begin)
        else {
            return;
        };
        stream.queued_requests.push_back((what, op, payload));
        self.replication.busy_primary_pgs.insert(pg);
        self.send_queued_requests(pg, member);
    }

    /// Sends the queued requests of all replication streams, as far as the in-flight limits allow.
    /// This resumes a stream that was blocked because other placement groups had used up the limit
    /// for the same backup. Also ends the stream to a new backup whose queue has grown too long.
    fn send_all_queued_requests(&mut self) {
        let waits = |m: &BackupReplicaProgress<B>| {
            m.replication_stream.as_ref().is_some_and(|s| !s.queued_requests.is_empty())
        };
        let mut waiting: Vec<(PgId, CoreRef)> = Vec::new();
        for (pg, term) in self.replication.busy_primary_terms() {
            waiting.extend(term.backups.iter().filter(|(_, m)| waits(m)).map(|(s, _)| (*pg, *s)));
        }
        waiting.sort_unstable();
        for (pg, member) in waiting {
            self.send_queued_requests(pg, member);
            let m = self.replication.backup(pg, member);
            let long = |m: &BackupReplicaProgress<B>| {
                m.replication_stream
                    .as_ref()
                    .is_some_and(|s| s.queued_requests.len() > NEW_BACKUP_QUEUED_REQUESTS_MAX)
            };
            if m.is_some_and(|m| !m.is_ack_required && long(m)) {
                tracing::debug!(%pg, ?member, "a member that is being copied to is too slow");
                self.end_replication_stream(pg, member, SLOW_BACKUP_RETRY_DELAY_MS);
            }
        }
    }

    /// Sends the replication requests that are queued for the backup `member` of placement group
    /// `pg`, as far as the in-flight limits allow.
    fn send_queued_requests(&mut self, pg: PgId, member: CoreRef) {
        loop {
            let map_version = self.map_view.map_version();
            let to_peer =
                self.replication.requests_in_flight_by_peer.get(&member).copied().unwrap_or(0);
            let Some(term) = self.replication.primary_terms_by_pg.get_mut(&pg) else { return };
            let epoch = term.epoch;
            let Some(stream) =
                term.backups.get_mut(&member).and_then(|m| m.replication_stream.as_mut())
            else {
                return;
            };
            // All requests of a replication stream must use one connection, to stay in order. The
            // I/O layer picks the connection for the first request, and reports its id with the
            // result. So a new stream sends nothing more until that result has arrived.
            let has_capacity = stream.requests_in_flight < IN_FLIGHT_REQUESTS_PER_STREAM_MAX
                && to_peer < IN_FLIGHT_REQUESTS_PER_PEER_MAX
                && (stream.conn_id.is_some() || stream.next_position_in_stream == 0);
            if !has_capacity {
                return;
            }
            let Some((what, op, payload)) = stream.queued_requests.pop_front() else { return };
            let message = ReplicationMessage {
                pg,
                epoch,
                map_version,
                stream_id: stream.id,
                position_in_stream: stream.next_position_in_stream,
                op,
            };
            stream.next_position_in_stream += 1;
            stream.requests_in_flight += 1;
            *self.replication.requests_in_flight_by_peer.entry(member).or_default() += 1;
            let (id, required_conn) = (stream.id, stream.conn_id);
            let bytes: usize = payload.iter().map(|(_, r)| r.len()).sum();
            let header = Header { pg, ..Header::request(Opcode::Replicate, 0) };
            let header = header.with_payload_len(bytes as u32);
            let body = codec::encode(&message, self.map_view.cluster_version());
            let completion_token =
                self.io.register_pending_io(PendingIo::ReplicationCall(pg, member, id, what));
            self.io.queued_commands.push(IoCommand::Call(PeerRpcCall {
                completion_token,
                target_core: member,
                required_conn,
                header,
                body,
                payload,
                conn_kind: PeerConnKind::Stream,
                reply_buffer: None,
                timeout_ms: REPLICATION_REQUEST_TIMEOUT_MS,
            }));
        }
    }

    /// Handles a member's answer to a replication request.
    pub(crate) fn on_replication_reply(
        &mut self,
        pg: PgId,
        member: CoreRef,
        id: u64,
        what: ReplicationRequestKind,
        answer: &PeerRpcResult<B>,
    ) {
        if let Some(n) = self.replication.requests_in_flight_by_peer.get_mut(&member) {
            *n -= 1;
            if *n == 0 {
                self.replication.requests_in_flight_by_peer.remove(&member);
            }
        }
        let Some(term) = self.replication.primary_terms_by_pg.get_mut(&pg) else { return };
        let next = term.unreplicated_mutations.next_mutation_sequence();
        let Some(m) = term.backups.get_mut(&member) else { return };
        let Some(stream) = m.replication_stream.as_mut().filter(|s| s.id == id) else { return };
        stream.requests_in_flight -= 1;
        let status = match &answer.reply {
            Ok((header, _)) => header.status,
            Err(e) => {
                let is_call_table_full = matches!(e, PeerRpcError::Full);
                if !is_call_table_full {
                    let unreachable_since_ms = self.now_ms;
                    let new = UnreachablePeer {
                        last_closed_conn: PeerConnId(0),
                        unreachable_since_ms,
                        has_reconnect_failed: false,
                    };
                    let silent = self.replication.unreachable_peers.entry(member).or_insert(new);
                    silent.last_closed_conn =
                        silent.last_closed_conn.max(stream.conn_id.unwrap_or(PeerConnId(0)));
                    silent.has_reconnect_failed |= !stream.is_established;
                    if m.out_of_space_since_ms.take().is_some() {
                        m.last_stream_break_at_ms = unreachable_since_ms;
                    }
                }
                tracing::debug!(%pg, ?member, error = %e, "a member's stream ended");
                return self.end_replication_stream(
                    pg,
                    member,
                    if is_call_table_full { 1 } else { STREAM_REOPEN_DELAY_MS },
                );
            }
        };
        if status == ReplyStatus::NoSpace {
            return self.on_member_out_of_space(pg, member);
        }
        if status != ReplyStatus::Ok {
            tracing::debug!(%pg, ?member, ?status, "a member refused its stream");
            return self.end_replication_stream(pg, member, STREAM_REOPEN_DELAY_MS);
        }
        stream.conn_id.get_or_insert(answer.conn_id);
        match what {
            ReplicationRequestKind::Begin => {
                (stream.is_established, stream.first_mutation_sequence) = (true, next);
                self.replication.unreachable_peers.remove(&member);
            }
            ReplicationRequestKind::Copy => {}
            ReplicationRequestKind::Chunk(inode, chunk, next) => {
                stream.backfill_end_sequence_by_chunk.insert((inode, chunk), next);
                self.complete_replicated_mutations(pg, &MutationsToRecheck::Chunk(inode, chunk));
                self.wake_waiters_on_backfill_progress(pg);
            }
            ReplicationRequestKind::Scope(inode, next) => {
                stream.backfill_end_sequence_by_file.insert(inode, next);
                self.complete_replicated_mutations(pg, &MutationsToRecheck::Scope(inode));
                self.wake_waiters_on_backfill_progress(pg);
            }
            ReplicationRequestKind::Op(sequence) => {
                let first = stream
                    .last_acked_mutation_sequence
                    .map_or(stream.first_mutation_sequence, |acked| acked + 1);
                stream.last_acked_mutation_sequence =
                    stream.last_acked_mutation_sequence.max(Some(sequence));
                self.complete_replicated_mutations(
                    pg,
                    &MutationsToRecheck::Numbers(first..=sequence),
                );
            }
            ReplicationRequestKind::End(next) => {
                stream.is_backfill_acked = true;
                stream.mutations_left_to_backfill.clear();
                stream.backfill_end_sequence_by_chunk.clear();
                stream.backfill_end_sequence_by_file.clear();
                m.has_acked_backfill = true;
                m.out_of_space_since_ms = None;
                m.backfill_end_sequence = m.backfill_end_sequence.max(next);
                if !m.is_in_sync {
                    // The backup is now completely backfilled. Trigger a heartbeat, which reports
                    // this at once: the metadata leader is waiting for the report, usually to
                    // continue the placement group's migration.
                    self.io.queued_commands.push(IoCommand::RefreshMap);
                }
                self.complete_replicated_mutations(pg, &MutationsToRecheck::All);
            }
        }
        self.send_queued_requests(pg, member);
    }

    /// Ends the replication stream to the backup `member`. After `retry_delay_ms`, the primary
    /// opens a new stream, and backfills the placement group to that backup again.
    pub(crate) fn end_replication_stream(
        &mut self,
        pg: PgId,
        member: CoreRef,
        retry_delay_ms: u64,
    ) {
        let now_ms = self.now_ms;
        let Some(m) = self.replication.backup_mut(pg, member) else { return };
        if m.replication_stream.take().is_some_and(|s| s.is_backfill_acked) {
            m.last_stream_break_at_ms = now_ms;
        } else {
            // The stream ended before the backup acked its whole backfill. So the backup won't be
            // marked as in sync because of this stream. Stop waiting for the backup's acks, unless
            // it is in sync already, or has acked an earlier backfill.
            m.has_sent_backfill_end &= m.has_acked_backfill;
            m.is_ack_required = m.is_in_sync || m.has_sent_backfill_end;
        }
        m.reopen_stream_at_ms = now_ms + retry_delay_ms;
        self.replication.busy_primary_pgs.insert(pg);
        self.abandon_backfill(pg, Some(member));
        self.complete_replicated_mutations(pg, &MutationsToRecheck::All);
    }

    /// Opens a replication stream to each backup of this primary's placement groups that has no
    /// stream, once the backup's retry delay has passed.
    pub(crate) fn open_replication_streams(&mut self) {
        self.send_all_queued_requests();
        let mut due = Vec::new();
        for (pg, term) in self.replication.busy_primary_terms() {
            for (member, m) in &term.backups {
                if m.replication_stream.is_none() && self.now_ms >= m.reopen_stream_at_ms {
                    due.push((*pg, *member));
                }
            }
        }
        due.sort_unstable();
        for (pg, member) in due {
            let id = self.io.next_task_or_io_id();
            let Some(m) = self.replication.backup_mut(pg, member) else { continue };
            let may_take_over = m.is_ack_required;
            m.replication_stream = Some(OutgoingReplicationStream {
                id,
                conn_id: None,
                next_position_in_stream: 0,
                is_established: false,
                first_mutation_sequence: u64::MAX,
                mutations_left_to_backfill: BTreeSet::new(),
                backfill_end_sequence_by_chunk: BTreeMap::new(),
                backfill_end_sequence_by_file: BTreeMap::new(),
                last_acked_mutation_sequence: None,
                is_backfill_sent: false,
                is_backfill_acked: false,
                queued_requests: VecDeque::new(),
                requests_in_flight: 0,
            });
            self.queue_replication_request(
                pg,
                member,
                ReplicationRequestKind::Begin,
                ReplicationOp::Begin { may_take_over },
                Vec::new(),
            );
        }
    }
}
