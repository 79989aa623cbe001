//! Says which mutations the backups must have before the primary replies, and wakes the waiting
//! requests once these are fully replicated (R42). `lead.rs` explains the terms.

use super::ops::{MutationTarget, MutationsToRecheck};
use super::{PgPrimaryRole, ReplicationOutcome, ReplicationState};
use crate::core::buffer::Buffer;
use crate::core::pending::DurabilityWaiter;
use ebb_dataplane_protocol::{ChunkIndex, InodeId, PgId};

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

impl<B> ReplicationState<B> {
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
    pub(super) fn wake_waiters_on_backfill_progress(&mut self, pg: PgId) {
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
    pub(super) fn complete_replicated_mutations(
        &mut self,
        pg: PgId,
        candidates: &MutationsToRecheck,
    ) {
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
