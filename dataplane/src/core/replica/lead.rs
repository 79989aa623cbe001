//! The primary's state of replication: its terms, and the progress of each backup. The state
//! follows the cluster map, and says which changes of members to ask for (R41–R43, R47).
//!
//! A *primary term* lasts while this core is a placement group's primary, and may span several
//! epochs. A backup is *required* if replies to clients wait for its acks. A *backfill* copies the
//! group's unflushed data to a backup, at the start of each replication stream.

use super::ops::{MutationTarget, MutationsToRecheck, UnreplicatedMutationTable};
use super::stream::OutgoingReplicationStream;
use super::{PgPrimaryRole, ReplicationOutcome, ReplicationState};
use crate::core::buffer::Buffer;
use crate::core::call::PeerConnId;
use crate::core::placement::ClusterMapView;
use ebb_dataplane_protocol::replica::{PgMembershipRequest, PgMembershipRequestLists};
use ebb_dataplane_protocol::{CoreRef, MapVersion, PgEpoch, PgId};
use ebb_store::JournalTicket;
use std::collections::BTreeMap;

/// How long a member may be unreachable before the primary asks for its removal, in ms.
const UNREACHABLE_BACKUP_TIMEOUT_MS: u64 = 1_500;

/// The replication state of a placement group that has backups, kept on the group's primary. The
/// state lasts for one primary term: from this core's appointment as primary until the next
/// appointment. This is unrelated to Raft's terms.
pub(crate) struct PgPrimaryTermState<B> {
    /// Identifies this primary term: the period from one appointment of this core as primary to the
    /// next. Mutation sequence numbers restart in each term, so a number is meaningful only
    /// together with this id.
    pub(super) id: u64,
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
    pub(super) has_sent_backfill_end: bool,
    /// Whether this backup has acked the last message of its backfill. The primary may then ask the
    /// metadata plane to mark the backup as in sync.
    pub(super) has_acked_backfill: bool,
    pub(crate) replication_stream: Option<OutgoingReplicationStream<B>>,
    pub(super) reopen_stream_at_ms: u64,
    /// When this backup's last fully backfilled replication stream ended, in ms on the core's clock
    /// (`now_ms`). Initially, when the primary began to track the backup. If the backup stays
    /// without a stream for too long after this time, it is reported as unreachable.
    pub(super) last_stream_break_at_ms: u64,
    /// The backup has all mutations with a sequence number below this value, because it has acked a
    /// complete backfill that contained them.
    pub(super) backfill_end_sequence: u64,
    /// When the backup began to answer `NoSpace`, in ms. `None` if it has space: the value is
    /// cleared when the backup acks a complete backfill. It is also cleared when the connection to
    /// the backup fails. A backup that lacks space for too long is removed from the placement
    /// group, if enough members remain (R56).
    pub(super) out_of_space_since_ms: Option<u64>,
}

/// A backup on another data node that this primary can't reach. The connection to the backup has
/// ended, and no replication stream to it has been established since.
pub(crate) struct UnreachablePeer {
    /// The id of the most recently closed connection to this backup. Replication streams on this or
    /// an older connection are broken.
    pub(super) last_closed_conn: PeerConnId,
    pub(super) unreachable_since_ms: u64,
    /// Whether at least one attempt to open a new replication stream has failed since the backup
    /// became unreachable.
    pub(super) has_reconnect_failed: bool,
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

    /// Whether the primary has to open a stream to this backup, backfill it, or send it queued
    /// requests.
    pub(super) fn needs_work(&self) -> bool {
        let stream = self.replication_stream.as_ref();
        stream.is_none_or(|s| !s.is_backfill_sent || !s.queued_requests.is_empty())
    }

    /// Whether this backup has the mutation numbered `sequence`. Either the backup has acked the
    /// mutation itself, or it has acked a later backfill of `target`, the data that the mutation
    /// changed.
    pub(super) fn has_mutation(&self, sequence: u64, target: MutationTarget) -> bool {
        sequence < self.backfill_end_sequence
            || self
                .replication_stream
                .as_ref()
                .is_some_and(|s| s.has_delivered_mutation(sequence, target))
    }
}

impl<B> ReplicationState<B> {
    /// Returns the progress of the backup `member`, if this core is the primary of `pg`.
    pub(super) fn backup(&self, pg: PgId, member: CoreRef) -> Option<&BackupReplicaProgress<B>> {
        self.primary_terms_by_pg.get(&pg)?.backups.get(&member)
    }

    pub(super) fn backup_mut(
        &mut self,
        pg: PgId,
        member: CoreRef,
    ) -> Option<&mut BackupReplicaProgress<B>> {
        self.primary_terms_by_pg.get_mut(&pg)?.backups.get_mut(&member)
    }

    /// Returns the number of backups that have not acked a complete backfill in their current
    /// replication stream, summed over the placement groups whose primary is this core.
    pub(crate) fn syncing_member_count(&self) -> u64 {
        let members = self.primary_terms_by_pg.values().flat_map(|l| l.backups.values());
        members
            .filter(|m| m.replication_stream.as_ref().is_none_or(|s| !s.is_backfill_acked))
            .count() as u64
    }

    /// Returns the changes to placement group members that this primary asks of the metadata
    /// leader: backfilled backups to mark as in sync, and unreachable or full backups to remove. A
    /// removal is requested only for a backup whose acks are required.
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

    /// Returns the sequence number that the next mutation in placement group `pg` will get.
    pub(crate) fn next_mutation_sequence(&self, pg: PgId) -> u64 {
        self.primary_terms_by_pg
            .get(&pg)
            .map_or(0, |l| l.unreplicated_mutations.next_mutation_sequence())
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
}

impl<B: Buffer> PgPrimaryRole<'_, B> {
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
                let m = term.backups.entry(member).or_insert_with(|| {
                    self.replication.busy_primary_pgs.insert(pg);
                    BackupReplicaProgress::new(is_listed_in_sync, now_ms)
                });
                debug_assert!(!m.needs_work() || self.replication.busy_primary_pgs.contains(&pg));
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
}
