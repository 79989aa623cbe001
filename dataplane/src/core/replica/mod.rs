//! Primary-backup replication of placement groups, with one ordered replication stream for each
//! backup of each group (PROTOCOL R41–R48).
//!
//! A write takes this path:
//!
//! 1. The primary appends it to its journal. [`stream`] gives it a sequence number, and `ops.rs`
//!    tracks it until it is answered.
//! 2. [`stream`] sends it to each backup, in order, in that backup's stream.
//! 3. At the backup, [`follow`] appends it in the same order, and acks it when it is durable.
//! 4. When all backups whose acks are required have acked, [`waits`] lets the primary answer the
//!    client.
//!
//! Each replication stream begins with a backfill ([`copy`]), which brings the backup up to date.
//! `incoming_backfill.rs` has its state at the backup. [`full`] handles a backup that has no space,
//! on both sides.
//!
//! The cluster map names the members, and says which of them are in sync. A primary can only
//! request changes, in its heartbeat report. [`lead`] keeps the primary's state of each member.

pub(crate) mod copy;
pub(crate) mod follow;
mod full;
mod incoming_backfill;
pub(crate) mod lead;
mod ops;
mod stream;
pub(crate) mod waits;

use super::event::BufferAllocator;
use super::io::IoTracker;
use super::pending::DurabilityWaiter;
use super::placement::ClusterMapView;
use super::space::SpaceReclaimState;
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{CoreRef, PgId};
use ebb_store::Store;
use std::collections::{BTreeSet, VecDeque};

/// A core's replication state, both as a primary and as a backup.
pub(crate) struct ReplicationState<B> {
    pub(crate) primary_terms_by_pg: HashMap<PgId, lead::PgPrimaryTermState<B>>,
    pub(crate) incoming_streams: HashMap<PgId, follow::IncomingReplicationStream<B>>,
    /// The groups of `primary_terms_by_pg` in which a backup may need work
    /// ([`lead::BackupReplicaProgress::needs_work`]). Each turn of the event loop looks only at
    /// these, because a core of a small cluster may lead thousands of groups.
    busy_primary_pgs: BTreeSet<PgId>,
    /// The same for `incoming_streams`: the groups that may have queued mutations.
    busy_backup_pgs: BTreeSet<PgId>,
    /// Replication requests that wait for a newer cluster map, and all requests that arrived after
    /// them.
    pub(crate) cluster_map_waiters: VecDeque<follow::MutationAwaitingClusterMap<B>>,
    /// On a backup: replicated writes whose device I/O was still in flight when the primary's
    /// replication stream ended. These writes were refused, and their blocks are freed when that
    /// I/O completes.
    pub(crate) in_flight_writes_of_ended_streams: Vec<follow::QueuedMutation<B>>,
    /// The running backfills, in which this primary copies a placement group's unflushed data to a
    /// backup.
    pub(crate) outgoing_backfills: Vec<copy::OutgoingPgBackfill<B>>,
    /// Number of unanswered replication requests to each other core.
    pub(crate) requests_in_flight_by_peer: HashMap<CoreRef, usize>,
    /// The threads ("cores") of other data nodes that this primary cannot reach.
    pub(crate) unreachable_peers: HashMap<CoreRef, lead::UnreachablePeer>,
    /// For each placement group, the number of the last journal record that this core wrote in an
    /// earlier role. An earlier role is an ended term as primary, or being a backup in an ended
    /// replication stream. New work in the group waits until that record is durable.
    pub(crate) prior_role_last_ticket_by_pg: HashMap<PgId, ebb_store::JournalTicket>,
    /// Maps the number of a journal record that is not durable yet to the replicated mutation that
    /// the record holds. A value is (placement group, id of this core's term as primary, mutation
    /// sequence number).
    pub(crate) pg_term_and_sequence_by_ticket: HashMap<ebb_store::JournalTicket, (PgId, u64, u64)>,
}

/// The primary's side of replication ([`lead`]): sends mutations and backfills to the backups of
/// placement groups. It borrows the fields of the core that this needs.
pub(super) struct PgPrimaryRole<'a, B> {
    pub(super) replication: &'a mut ReplicationState<B>,
    pub(super) store: &'a mut Store,
    pub(super) space_reclaim: &'a mut SpaceReclaimState,
    pub(super) buffers: &'a mut dyn BufferAllocator<B>,
    pub(super) io: &'a mut IoTracker<B>,
    pub(super) stats: &'a mut CoreStats,
    pub(super) should_retry_waiting_writes: &'a mut bool,
    pub(super) map_view: &'a ClusterMapView,
    pub(super) now_ms: u64,
    pub(super) woken_waiters: Vec<(DurabilityWaiter, ReplicationOutcome)>,
}

/// Tells a request why its wait for the acks of a placement group's backups has ended.
#[derive(Clone, Copy)]
pub(super) enum ReplicationOutcome {
    /// The backups now have the mutations that the waiting request needs. During a backfill,
    /// `Ready` can also mean that the backups have got only a part of that data. The request then
    /// checks again whether it must wait.
    Ready,
    /// This core's term as the placement group's primary has ended. The backups may lack the
    /// mutation that the request waited for, so the request must not succeed.
    TermEnded,
    /// A backup has no space for the data, and the placement group has too few in-sync members to
    /// do without that backup. The request is refused, so that it doesn't wait for ever (R56).
    MemberFull,
}

/// The backup's side of replication ([`follow`]): applies the mutations and backfills that
/// primaries send. It borrows the fields of the core that this needs.
pub(super) struct PgBackupRole<'a, B> {
    pub(super) replication: &'a mut ReplicationState<B>,
    pub(super) store: &'a mut Store,
    pub(super) space_reclaim: &'a mut SpaceReclaimState,
    pub(super) io: &'a mut IoTracker<B>,
    pub(super) stats: &'a mut CoreStats,
    pub(super) map_view: &'a ClusterMapView,
    pub(super) now_ms: u64,
}

impl<B> Default for ReplicationState<B> {
    fn default() -> Self {
        Self {
            primary_terms_by_pg: HashMap::default(),
            incoming_streams: HashMap::default(),
            busy_primary_pgs: BTreeSet::new(),
            busy_backup_pgs: BTreeSet::new(),
            cluster_map_waiters: VecDeque::new(),
            in_flight_writes_of_ended_streams: Vec::new(),
            outgoing_backfills: Vec::new(),
            requests_in_flight_by_peer: HashMap::default(),
            unreachable_peers: HashMap::default(),
            prior_role_last_ticket_by_pg: HashMap::default(),
            pg_term_and_sequence_by_ticket: HashMap::default(),
        }
    }
}

impl<B> ReplicationState<B> {
    /// Whether replication has work that no I/O completion will trigger, so that the event loop
    /// must poll.
    pub(crate) fn needs_polling(&self) -> bool {
        let broken = |l: &lead::PgPrimaryTermState<B>| {
            l.backups.values().any(|m| m.replication_stream.is_none())
        };
        let mut streams =
            self.busy_backup_pgs.iter().filter_map(|pg| self.incoming_streams.get(pg));
        !self.outgoing_backfills.is_empty()
            || !self.cluster_map_waiters.is_empty()
            || streams.any(follow::IncomingReplicationStream::has_waiting_mutation)
            || self.busy_primary_terms().any(|(_, term)| broken(term))
    }

    /// Iterates over the terms of `busy_primary_pgs`.
    fn busy_primary_terms(&self) -> impl Iterator<Item = (&PgId, &lead::PgPrimaryTermState<B>)> {
        self.busy_primary_pgs.iter().filter_map(|pg| self.primary_terms_by_pg.get_key_value(pg))
    }
}
