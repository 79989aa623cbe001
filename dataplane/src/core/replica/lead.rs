//! The primary's side of replication: orders mutations, sends them to the backups, and counts acks
//! (R41–R43, R47).
//!
//! A *primary term* lasts while this core is a placement group's primary, and may span several
//! epochs. A backup is *required* if replies to clients wait for its acks. A *backfill* copies the
//! group's unflushed data to a backup, at the start of each replication stream.

use super::ops::{MutationTarget, MutationsToRecheck, UnreplicatedMutationTable};
use super::{PgPrimaryRole, ReplicationOutcome, ReplicationState};
use crate::core::buffer::Buffer;
use crate::core::call::{PeerConnId, PeerConnKind, PeerRpcCall, PeerRpcError, PeerRpcResult};
use crate::core::event::IoCommand;
use crate::core::pending::{DurabilityWaiter, PendingIo, ReplicationRequestKind};
use crate::core::placement::ClusterMapView;
use ebb_dataplane_protocol::replica::{
    PgMembershipRequest, PgMembershipRequestLists, ReplicationMessage, ReplicationOp,
};
use ebb_dataplane_protocol::{
    ChunkIndex, CoreRef, Header, InodeId, MapVersion, Opcode, PgEpoch, PgId, ReplyStatus, codec,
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
/// How long a member may be unreachable before the primary asks for its removal, in ms.
const UNREACHABLE_BACKUP_TIMEOUT_MS: u64 = 1_500;

/// The file data of a replication request, as byte ranges of shared buffers. The same buffers may
/// be in use for the local device write and for the requests to other backups.
pub(crate) type Payload<B> = Vec<(Arc<B>, Range<usize>)>;

/// The replication state of a placement group that has backups, kept on the group's primary. The
/// state lasts for one primary term: from this core's appointment as primary until the next
/// appointment. This is unrelated to Raft's terms.
pub(crate) struct PgPrimaryTermState<B> {
    /// Identifies this primary term: the period from one appointment of this core as primary to the
    /// next. Mutation sequence numbers restart in each term, so a number is meaningful only
    /// together with this id.
    id: u64,
    /// The version of the cluster map that appointed this core as the placement group's primary.
    appointed_in_map_version: MapVersion,
    pub(crate) epoch: PgEpoch,
    /// The placement group's mutations that still wait for the local journal or for a backup's ack,
    /// with the requests that wait for these mutations.
    pub(super) unreplicated_mutations: UnreplicatedMutationTable,
    pub(crate) backups: BTreeMap<CoreRef, BackupReplicaProgress<B>>,
    /// The number (journal ticket) of this core's journal record for the placement group's newest
    /// mutation.
    pub(crate) last_journal_ticket: Option<JournalTicket>,
}

pub(crate) struct BackupReplicaProgress<B> {
    /// Whether replies to clients wait for this backup's acks. They do if the cluster map lists the
    /// backup as in sync. They also do once its backfill is completely sent, because the backup may
    /// be marked as in sync from then on.
    pub(super) is_ack_required: bool,
    /// Whether the cluster map lists the member as in sync.
    pub(crate) is_in_sync: bool,
    /// Whether the primary has sent this backup the last message of its backfill. From then on,
    /// writes are acknowledged to clients only after this backup has acked them too.
    has_sent_backfill_end: bool,
    /// Whether this backup has acked the last message of its backfill. The primary may then ask the
    /// metadata plane to mark the backup as in sync.
    has_acked_backfill: bool,
    pub(crate) replication_stream: Option<OutgoingReplicationStream<B>>,
    reopen_stream_at_ms: u64,
    /// When this backup's last fully backfilled replication stream ended, in ms on the core's clock
    /// (`now_ms`). Initially, when the primary began to track the backup. If the backup stays
    /// without a stream for too long after this time, it is reported as unreachable.
    last_stream_break_at_ms: u64,
    /// The backup has all mutations with a sequence number below this value, because it has acked a
    /// complete backfill that contained them.
    backfill_end_sequence: u64,
    /// When the backup began to answer `NoSpace`, in ms. `None` if it has space: the value is
    /// cleared when the backup acks a complete backfill. A backup that lacks space for too long is
    /// removed from the placement group, if enough members remain (R56).
    pub(super) out_of_space_since_ms: Option<u64>,
}

pub(crate) struct OutgoingReplicationStream<B> {
    pub(crate) id: u64,
    conn_id: Option<PeerConnId>,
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
    queued_requests: VecDeque<(ReplicationRequestKind, ReplicationOp, Payload<B>)>,
    pub(crate) requests_in_flight: usize,
}

/// A backup on another data node that this primary can't reach. The connection to the backup has
/// ended, and no replication stream to it has been established since.
pub(crate) struct UnreachablePeer {
    /// The id of the most recently closed connection to this backup. Replication streams on this or
    /// an older connection are broken.
    last_closed_conn: PeerConnId,
    unreachable_since_ms: u64,
    /// Whether at least one attempt to open a new replication stream has failed since the backup
    /// became unreachable.
    has_reconnect_failed: bool,
}

/// Says what the backups must have before the primary answers a request, such as a command of the
/// metadata leader.
///
/// Each `u64` is the sequence number of a mutation in the placement group. The numbering restarts
/// whenever a primary is appointed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicationBarrier {
    /// Wait until the backups have all mutations up to this sequence number, and all data that the
    /// placement group had when the current primary was appointed.
    All(u64),
    /// Wait until the backups have the current primary's mutations up to this sequence number, and
    /// this inode's older data. Older data of other inodes may still be missing.
    Inode(u64, InodeId),
    /// Wait only until the backups have the current primary's mutations up to this sequence number.
    /// The backfill of data that existed before that primary was appointed may still be running.
    Since(u64),
}

impl ReplicationBarrier {
    /// Whether waiting for `other` includes waiting for `self`: once the backups satisfy `other`,
    /// they satisfy `self` too. A reply then needs to wait only for `other`.
    pub(crate) fn is_implied_by(self, other: Self) -> bool {
        match (self, other) {
            (Self::All(a) | Self::Inode(a, _) | Self::Since(a), Self::All(b))
            | (Self::Since(a), Self::Inode(b, _) | Self::Since(b)) => a <= b,
            (Self::Inode(a, i), Self::Inode(b, j)) => i == j && a <= b,
            (Self::All(_), Self::Inode(..) | Self::Since(_))
            | (Self::Inode(..), Self::Since(_)) => false,
        }
    }
}

impl<B> BackupReplicaProgress<B> {
    fn new(is_in_sync: bool, now_ms: u64) -> Self {
        Self {
            is_ack_required: is_in_sync,
            is_in_sync,
            has_sent_backfill_end: false,
            has_acked_backfill: false,
            replication_stream: None,
            reopen_stream_at_ms: 0,
            last_stream_break_at_ms: now_ms,
            backfill_end_sequence: 0,
            out_of_space_since_ms: None,
        }
    }

    /// Whether this backup has the mutation numbered `sequence`. Either the backup has acked the
    /// mutation itself, or it has acked a later backfill of `target`, the data that the mutation
    /// changed.
    fn has_mutation(&self, sequence: u64, target: MutationTarget) -> bool {
        sequence < self.backfill_end_sequence
            || self
                .replication_stream
                .as_ref()
                .is_some_and(|s| s.has_delivered_mutation(sequence, target))
    }
}

impl<B> OutgoingReplicationStream<B> {
    fn has_delivered_mutation(&self, sequence: u64, target: MutationTarget) -> bool {
        let taken = sequence >= self.first_mutation_sequence
            && self.last_acked_mutation_sequence.is_some_and(|acked| sequence <= acked)
            && !self.mutations_left_to_backfill.contains(&sequence);
        let copied = match target {
            MutationTarget::Chunk(inode, chunk) => {
                self.backfill_end_sequence_by_chunk
                    .get(&(inode, chunk))
                    .is_some_and(|next| sequence < *next)
                    || self
                        .backfill_end_sequence_by_file
                        .get(&inode)
                        .is_some_and(|next| sequence < *next)
            }
            MutationTarget::Scope(inode) => {
                self.backfill_end_sequence_by_file.get(&inode).is_some_and(|next| sequence < *next)
            }
            MutationTarget::Nothing | MutationTarget::Everything => false,
        };
        taken || copied
    }
}

impl<B> ReplicationState<B> {
    /// Returns the number of backups that have not acked a complete backfill in their current
    /// replication stream, summed over the placement groups whose primary is this core.
    pub(crate) fn syncing_member_count(&self) -> u64 {
        let members = self.primary_terms_by_pg.values().flat_map(|l| l.backups.values());
        members
            .filter(|m| m.replication_stream.as_ref().is_none_or(|s| !s.is_backfill_acked))
            .count() as u64
    }

    /// Returns the changes to placement group members that this primary asks of the metadata
    /// leader: backfilled backups to mark as in sync, and unreachable or full backups to remove.
    pub(crate) fn membership_requests(
        &self,
        map_view: &ClusterMapView,
        now_ms: u64,
    ) -> PgMembershipRequestLists {
        let mut membership_requests = PgMembershipRequestLists::default();
        for (pg, term) in &self.primary_terms_by_pg {
            for (member, m) in &term.backups {
                let request = PgMembershipRequest { pg: *pg, epoch: term.epoch, member: *member };
                let whole = m.replication_stream.as_ref().is_some_and(|s| s.is_backfill_acked);
                if m.has_sent_backfill_end && !m.is_in_sync && whole {
                    membership_requests.members_to_mark_in_sync.push(request);
                }
                let long = |since_ms: u64| {
                    now_ms >= since_ms.saturating_add(UNREACHABLE_BACKUP_TIMEOUT_MS)
                };
                let silent = self.unreachable_peers.get(member);
                let silent =
                    silent.filter(|s| s.has_reconnect_failed && long(s.unreachable_since_ms));
                let lost = match &m.replication_stream {
                    // The backup is reachable, but has no space. Ask for its removal only after the
                    // timeout, and only if enough in-sync members remain without it.
                    _ if m.out_of_space_since_ms.is_some() => {
                        m.is_due_for_no_space_removal(now_ms)
                            && map_view.can_spare_pg_member(*pg, m.is_in_sync)
                    }
                    None => long(m.last_stream_break_at_ms),
                    // A replication stream exists. The backup still counts as lost if it has been
                    // unreachable for too long, and the stream is in one of these states:
                    // - Still being opened. The timeout keeps running during attempts to open a
                    //   stream, because a failing attempt may take longer than the pause between
                    //   attempts.
                    // - On a connection that has closed. An idle stream doesn't notice that by
                    //   itself.
                    Some(s) => silent.is_some_and(|ended| {
                        !s.is_established || s.conn_id <= Some(ended.last_closed_conn)
                    }),
                };
                if m.is_ack_required && lost {
                    membership_requests.members_to_remove.push(request);
                }
            }
        }
        membership_requests.members_to_mark_in_sync.sort_unstable();
        membership_requests.members_to_remove.sort_unstable();
        membership_requests
    }

    /// Whether this core is the primary of `pg`, and the group has backups or has had some during
    /// this term as primary. If so, the group's mutations must go through replication.
    pub(crate) fn is_primary_with_backups(&self, pg: PgId) -> bool {
        self.primary_terms_by_pg.contains_key(&pg)
    }

    /// Returns the current epoch of placement group `pg`, if we are the group's primary and
    /// replicate to backups. Otherwise returns `None`.
    pub(crate) fn epoch_if_primary_with_backups(&self, pg: PgId) -> Option<PgEpoch> {
        self.primary_terms_by_pg.get(&pg).map(|term| term.epoch)
    }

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
        let (inode, chunk) = match target {
            MutationTarget::Nothing | MutationTarget::Everything => return true,
            MutationTarget::Chunk(inode, chunk) => (inode, Some(chunk)),
            MutationTarget::Scope(inode) => (inode, None),
        };
        let term = self.primary_terms_by_pg.get(&pg);
        let Some(m) = term.and_then(|l| l.backups.get(&member)) else { return true };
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
        let (inode, chunk) = match target {
            MutationTarget::Chunk(inode, chunk) => (inode, Some(chunk)),
            MutationTarget::Scope(inode) => (inode, None),
            MutationTarget::Nothing | MutationTarget::Everything => return,
        };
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
        let term = self.primary_terms_by_pg.get(&pg);
        let stream =
            term.and_then(|l| l.backups.get(&member)).and_then(|m| m.replication_stream.as_ref());
        stream.map_or(0, |s| s.requests_in_flight + s.queued_requests.len())
    }

    /// Records that the last message of the backfill is being sent to the backup `member`. From now
    /// on, replies to clients wait for this backup's acks too. That is because the backup may be
    /// marked as in sync once it acks the backfill, and must then have every acknowledged write
    /// (R47).
    pub(crate) fn record_backfill_sent(&mut self, pg: PgId, member: CoreRef) {
        let term = self.primary_terms_by_pg.get_mut(&pg);
        if let Some(m) = term.and_then(|l| l.backups.get_mut(&member))
            && let Some(stream) = &mut m.replication_stream
        {
            stream.is_backfill_sent = true;
            m.has_sent_backfill_end = true;
            m.is_ack_required = true;
        }
    }

    /// Returns the sequence number that the next mutation in placement group `pg` will get.
    pub(crate) fn next_mutation_sequence(&self, pg: PgId) -> u64 {
        self.primary_terms_by_pg
            .get(&pg)
            .map_or(0, |l| l.unreplicated_mutations.next_mutation_sequence())
    }

    /// Says what a reply about the chunk `key` must wait for, so that a failover can't undo what
    /// the client saw:
    ///
    /// - `Some(n)`: mutation number `n`, the chunk's newest write that is durable here but not yet
    ///   fully replicated.
    /// - `Some(0)`: the backfill of the chunk's data from before this core became primary. The
    ///   function also makes the backfill copy this chunk next.
    /// - `None`: nothing.
    pub(crate) fn last_unreplicated_write_sequence(
        &mut self,
        pg: PgId,
        key: (InodeId, ChunkIndex),
    ) -> Option<u64> {
        let term = self.primary_terms_by_pg.get(&pg)?;
        if let Some(sequence) =
            term.unreplicated_mutations.last_durable_write_in_chunk(key.0, key.1)
        {
            return Some(sequence);
        }
        let target = MutationTarget::Chunk(key.0, key.1);
        if !term.unreplicated_mutations.contains_mutation(0)
            || term.backups.values().all(|m| !m.is_ack_required || m.has_mutation(0, target))
        {
            return None;
        }
        for c in self.outgoing_backfills.iter_mut().filter(|c| c.pg == pg) {
            c.prioritize(key.0, Some(key.1));
        }
        Some(0)
    }

    /// Returns the id of this core's current term as primary of `pg`, and the sequence number of
    /// the group's newest mutation.
    ///
    /// The reply to a retried request waits until the backups have everything up to this number.
    /// That covers the mutation made by the request's first attempt.
    pub(crate) fn term_id_and_last_sequence(&self, pg: PgId) -> Option<(u64, u64)> {
        let term = self.primary_terms_by_pg.get(&pg)?;
        Some((term.id, term.unreplicated_mutations.next_mutation_sequence().checked_sub(1)?))
    }

    /// Returns the placement groups whose primary is this core and that it replicates to backups,
    /// in sorted order.
    pub(crate) fn primary_pgs_with_backups(&self) -> Vec<PgId> {
        let mut groups: Vec<PgId> = self.primary_terms_by_pg.keys().copied().collect();
        groups.sort_unstable();
        groups
    }

    /// Says what a reply must still wait for until the backups satisfy `barrier`:
    ///
    /// - `Some(n)`: mutation number `n`, the newest mutation within `barrier` that is not fully
    ///   replicated.
    /// - `Some(0)`: the backfill of data from before this core became primary. If `barrier` names
    ///   an inode, the function also makes the backfill copy that inode next.
    /// - `None`: nothing.
    pub(crate) fn last_mutation_blocking_barrier(
        &mut self,
        pg: PgId,
        barrier: ReplicationBarrier,
    ) -> Option<u64> {
        let term = self.primary_terms_by_pg.get(&pg)?;
        let (newest, inode) = match barrier {
            ReplicationBarrier::All(newest) => {
                return term.unreplicated_mutations.newest_sequence_up_to(newest);
            }
            ReplicationBarrier::Since(newest) => {
                return term
                    .unreplicated_mutations
                    .newest_sequence_up_to(newest)
                    .filter(|n| *n > 0);
            }
            ReplicationBarrier::Inode(newest, inode) => (newest, inode),
        };
        let target = MutationTarget::Scope(inode);
        let lacks_older_data =
            || term.backups.values().any(|m| m.is_ack_required && !m.has_mutation(0, target));
        match term.unreplicated_mutations.newest_sequence_up_to(newest)? {
            0 if lacks_older_data() => {
                for c in self.outgoing_backfills.iter_mut().filter(|c| c.pg == pg) {
                    c.prioritize(inode, None);
                }
                Some(0)
            }
            0 => None,
            sequence => Some(sequence),
        }
    }

    /// Registers `waiters` to be resumed when the backups have the mutation numbered `sequence`. If
    /// there is nothing left to wait for, returns `waiters`, and the caller must resume them at
    /// once. Otherwise returns an empty list.
    pub(crate) fn register_replication_waiters(
        &mut self,
        pg: PgId,
        sequence: u64,
        waiters: Vec<DurabilityWaiter>,
    ) -> Vec<DurabilityWaiter> {
        match self.primary_terms_by_pg.get_mut(&pg) {
            Some(term) => term
                .unreplicated_mutations
                .add_waiters_for_mutation(sequence, waiters)
                .err()
                .unwrap_or_default(),
            None => waiters,
        }
    }
}

impl<B: Buffer> PgPrimaryRole<'_, B> {
    // --- applying a new cluster map --------------------------------------------------------------

    /// Applies a new cluster map to the primary's replication state. Creates the state of each
    /// placement group with backups whose primary this core has become. Discards the state where
    /// this core's appointment has ended, and updates each group's backups.
    pub(crate) fn sync_primary_terms_with_map(&mut self) {
        let mut over = Vec::new();
        for pg in self.map_view.pg_ids() {
            let entry = self.map_view.entry_if_primary(pg);
            let since = entry.map(|e| e.since_map_version);
            let now_ms = self.now_ms;
            // Discard the placement group's replication state if our appointment as its primary has
            // ended. `since_map_version` is the cluster map version of the current appointment. If
            // it has changed, discard the state even if we are primary again: another node may have
            // been primary meanwhile.
            if self
                .replication
                .primary_terms_by_pg
                .get(&pg)
                .is_some_and(|term| Some(term.appointed_in_map_version) != since)
                && let Some(term) = self.replication.primary_terms_by_pg.remove(&pg)
            {
                if let Some(last) = term.last_journal_ticket {
                    self.replication.prior_role_last_ticket_by_pg.insert(pg, last);
                }
                over.extend(term.unreplicated_mutations.into_waiters());
                self.abandon_backfill(pg, None);
            }
            let (Some(entry), Some(since)) = (self.map_view.entry_if_primary(pg), since) else {
                continue;
            };
            let (epoch, in_sync, syncing) =
                (entry.epoch, entry.members[1..].to_vec(), entry.syncing.clone());
            if in_sync.is_empty()
                && syncing.is_empty()
                && !self.replication.primary_terms_by_pg.contains_key(&pg)
            {
                continue;
            }
            // The backups get the placement group's existing data through their backfills. A
            // backfill finds inodes in the store's index, and a new inode appears there only when
            // its journal record is durable. So remember the newest record: backfills wait until it
            // is durable.
            let before = self.store.last_appended_record_ticket();
            let id = self.io.next_task_or_io_id();
            let term = self.replication.primary_terms_by_pg.entry(pg).or_insert_with(|| {
                PgPrimaryTermState {
                    id,
                    appointed_in_map_version: since,
                    epoch,
                    unreplicated_mutations: UnreplicatedMutationTable::new(),
                    backups: BTreeMap::new(),
                    last_journal_ticket: Some(before),
                }
            });
            let (is_newer, unseen) = (epoch > term.epoch, epoch.0 > term.epoch.0 + 1);
            term.epoch = epoch;
            let stays = |s: &CoreRef| in_sync.contains(s) || syncing.contains(s);
            // A backup may have left the placement group and rejoined it in epochs that this core
            // never saw. Treat such a backup as new: it may have dropped its data, so an earlier
            // request to mark it as in sync no longer counts (R47).
            let has_rejoined = |s: &CoreRef, m: &BackupReplicaProgress<B>| {
                syncing.contains(s) && (m.is_in_sync || unseen)
            };
            let left = term.backups.iter().filter(|(s, m)| !stays(s) || has_rejoined(s, m));
            let gone: Vec<CoreRef> = left.map(|(s, _)| *s).collect();
            gone.iter().for_each(|s| drop(term.backups.remove(s)));
            for (member, is_listed_in_sync) in
                in_sync.iter().map(|s| (*s, true)).chain(syncing.iter().map(|s| (*s, false)))
            {
                let m = term
                    .backups
                    .entry(member)
                    .or_insert_with(|| BackupReplicaProgress::new(is_listed_in_sync, now_ms));
                m.is_in_sync = is_listed_in_sync;
                // This primary may have asked the metadata leader to mark this backup as in sync.
                // As long as the leader may still do so, writes must keep waiting for the backup's
                // acks (R47). A new epoch voids that request, so stop waiting here.
                //
                // Exception: keep waiting if the current stream's backfill is completely sent. The
                // primary then asks the leader again in the new epoch.
                if is_newer
                    && !is_listed_in_sync
                    && m.replication_stream.as_ref().is_none_or(|s| !s.is_backfill_sent)
                {
                    (m.has_sent_backfill_end, m.has_acked_backfill) = (false, false);
                }
                m.is_ack_required = is_listed_in_sync || m.has_sent_backfill_end;
            }
            for member in gone {
                self.abandon_backfill(pg, Some(member));
            }
            self.complete_replicated_mutations(pg, &MutationsToRecheck::All);
        }
        let terms = &self.replication.primary_terms_by_pg;
        self.replication
            .unreachable_peers
            .retain(|s, _| terms.values().any(|l| l.backups.contains_key(s)));
        // Fail the requests that were waiting for acks in placement groups where this core's term
        // as primary has ended. The backups may lack the mutations of these requests.
        self.wake_replication_waiters(over, ReplicationOutcome::TermEnded);
    }

    // --- sending mutations to the backups --------------------------------------------------------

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
        let stream = self
            .replication
            .primary_terms_by_pg
            .get_mut(&pg)
            .and_then(|term| term.backups.get_mut(&member))
            .and_then(|m| m.replication_stream.as_mut());
        let Some(stream) =
            stream.filter(|s| s.is_established || what == ReplicationRequestKind::Begin)
        else {
            return;
        };
        stream.queued_requests.push_back((what, op, payload));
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
        for (pg, term) in &self.replication.primary_terms_by_pg {
            waiting.extend(term.backups.iter().filter(|(_, m)| waits(m)).map(|(s, _)| (*pg, *s)));
        }
        waiting.sort_unstable();
        for (pg, member) in waiting {
            self.send_queued_requests(pg, member);
            let m =
                self.replication.primary_terms_by_pg.get(&pg).and_then(|l| l.backups.get(&member));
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
            let body = codec::encode(&message);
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
        let Some(term) = self.replication.primary_terms_by_pg.get_mut(&pg) else { return };
        let Some(m) = term.backups.get_mut(&member) else { return };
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
        self.abandon_backfill(pg, Some(member));
        self.complete_replicated_mutations(pg, &MutationsToRecheck::All);
    }

    /// Opens a replication stream to each backup of this primary's placement groups that has no
    /// stream, once the backup's retry delay has passed.
    pub(crate) fn open_replication_streams(&mut self) {
        self.send_all_queued_requests();
        let mut due = Vec::new();
        for (pg, term) in &self.replication.primary_terms_by_pg {
            for (member, m) in &term.backups {
                if m.replication_stream.is_none() && self.now_ms >= m.reopen_stream_at_ms {
                    due.push((*pg, *member));
                }
            }
        }
        due.sort_unstable();
        for (pg, member) in due {
            let id = self.io.next_task_or_io_id();
            let Some(term) = self.replication.primary_terms_by_pg.get_mut(&pg) else { continue };
            let Some(m) = term.backups.get_mut(&member) else { continue };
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
                ReplicationOp::Begin,
                Vec::new(),
            );
        }
    }

    // --- tracking which mutations are fully replicated -------------------------------------------

    /// Records that the mutation numbered `sequence` is durable in this primary's journal.
    /// `waiters` are the requests that waited for that journal record. They are resumed once the
    /// backups have acked the mutation too.
    pub(crate) fn on_mutation_locally_durable(
        &mut self,
        pg: PgId,
        id: u64,
        sequence: u64,
        waiters: Vec<DurabilityWaiter>,
    ) {
        let term = self.replication.primary_terms_by_pg.get_mut(&pg).filter(|term| term.id == id);
        let Some(term) =
            term.filter(|term| term.unreplicated_mutations.contains_mutation(sequence))
        else {
            // This core's term as the placement group's primary has ended since the mutation was
            // made. So it is unknown whether all backups have the mutation.
            return self.wake_replication_waiters(waiters, ReplicationOutcome::TermEnded);
        };
        term.unreplicated_mutations.mark_locally_durable(sequence);
        drop(term.unreplicated_mutations.add_waiters_for_mutation(sequence, waiters));
        self.complete_replicated_mutations(pg, &MutationsToRecheck::Numbers(sequence..=sequence));
        let term = self.replication.primary_terms_by_pg.get(&pg);
        let waits =
            term.is_some_and(|l| l.unreplicated_mutations.has_waiters_for_mutation(sequence));
        self.stats.replication_waits += u64::from(waits);
    }

    /// Wakes the requests that wait for the backfill of older data, which existed before this core
    /// became primary. Called after a backup has acked the backfill of a chunk or an inode. Each
    /// woken request checks whether its own data has arrived, and otherwise waits again.
    fn wake_waiters_on_backfill_progress(&mut self, pg: PgId) {
        let Some(term) = self.replication.primary_terms_by_pg.get_mut(&pg) else { return };
        let is_request_waiter = |w: &DurabilityWaiter| {
            matches!(
                w,
                DurabilityWaiter::Read(_)
                    | DurabilityWaiter::Write(_)
                    | DurabilityWaiter::Control(_)
            )
        };
        let early = term.unreplicated_mutations.take_waiters_for_earlier_terms(is_request_waiter);
        self.wake_replication_waiters(early, ReplicationOutcome::Ready);
    }

    /// Checks which of the mutations in `candidates` are now fully replicated, and resumes the
    /// requests that wait for them. A mutation is fully replicated when it is durable here, and has
    /// reached each backup whose acks are required.
    fn complete_replicated_mutations(&mut self, pg: PgId, candidates: &MutationsToRecheck) {
        let Some(term) = self.replication.primary_terms_by_pg.get_mut(&pg) else { return };
        let members = &term.backups;
        let everywhere = |sequence: u64, target: MutationTarget| {
            members.values().filter(|m| m.is_ack_required).all(|m| m.has_mutation(sequence, target))
        };
        let settled = term.unreplicated_mutations.remove_fully_replicated(candidates, everywhere);
        self.wake_replication_waiters(settled, ReplicationOutcome::Ready);
    }

    pub(super) fn wake_replication_waiters(
        &mut self,
        waiters: Vec<DurabilityWaiter>,
        outcome: ReplicationOutcome,
    ) {
        self.woken_waiters.extend(waiters.into_iter().map(|waiter| (waiter, outcome)));
    }
}
