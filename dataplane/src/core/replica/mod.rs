//! Replication of placement groups (PROTOCOL R41–R48): primary-backup, one replication stream per
//! member.
//!
//! A write takes this path:
//!
//! 1. The primary appends it to its journal. [`lead`] gives it a number, and `ops.rs` tracks it
//!    until it is answered.
//! 2. [`lead`] sends it to each other member, in order, in that member's stream.
//! 3. At the member, [`follow`] appends it in the same order, and replies when it is durable.
//! 4. When all required members have replied, [`lead`] lets the primary answer the client.
//!
//! Each replication stream begins with a [`copy`], which brings the member up to date. [`full`] has
//! both sides of the case that a member has no space.
//!
//! The cluster map names the members, and says which of them are in sync. This core only requests
//! changes, in its report.

pub(crate) mod copy;
pub(crate) mod follow;
mod full;
pub(crate) mod lead;
mod ops;

use super::event::BufferAllocator;
use super::io::IoTracker;
use super::pending::DurabilityWaiter;
use super::placement::ClusterMapView;
use super::space::SpaceReclaimState;
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{CoreRef, PgId};
use ebb_store::Store;
use std::collections::VecDeque;

/// A core's replication state, both as a primary and as a backup.
pub(crate) struct ReplicationState<B> {
    pub(crate) primary_terms_by_pg: HashMap<PgId, lead::PgPrimaryTermState<B>>,
    pub(crate) incoming_streams: HashMap<PgId, follow::IncomingReplicationStream<B>>,
    /// Replication requests that wait for a newer cluster map, and all requests that arrived after
    /// them.
    pub(crate) requests_awaiting_map: VecDeque<follow::MutationAwaitingMap<B>>,
    /// Replicated writes whose stream ended while their data was being written to the device. Their
    /// blocks are freed when that I/O completes.
    pub(crate) orphaned_writes_in_flight: Vec<follow::QueuedMutation<B>>,
    /// The copies of placement groups that this core is sending to other members.
    pub(crate) outgoing_backfills: Vec<copy::OutgoingPgBackfill<B>>,
    /// Number of unanswered replication requests to each other core.
    pub(crate) requests_in_flight_by_peer: HashMap<CoreRef, usize>,
    /// Cores that cannot be reached.
    pub(crate) unreachable_peers: HashMap<CoreRef, lead::UnreachablePeer>,
    /// For each placement group, the ticket of the newest journal record that this core appended in
    /// an earlier replication stream or primary term.
    pub(crate) ended_stream_or_term_tickets: HashMap<PgId, ebb_store::JournalTicket>,
    /// Journal tickets of mutations that other members must have too: the placement group, the
    /// primary term's id, and the mutation's number.
    pub(crate) mutation_ids_by_journal_ticket: HashMap<ebb_store::JournalTicket, (PgId, u64, u64)>,
}

/// Sends mutations and copies to the other members of groups ([`lead`]).
pub(super) struct PgPrimary<'a, B> {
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

/// How the wait for the other members of a group has ended.
#[derive(Clone, Copy)]
pub(super) enum ReplicationOutcome {
    /// The required members have the awaited mutations, or a further part of them.
    Ready,
    /// This core is not the primary any more, and members may lack the mutation.
    TermEnded,
    /// A required member has no space (R56).
    MemberFull,
}

/// Applies what primaries send ([`follow`]).
pub(super) struct PgBackup<'a, B> {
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
            requests_awaiting_map: VecDeque::new(),
            orphaned_writes_in_flight: Vec::new(),
            outgoing_backfills: Vec::new(),
            requests_in_flight_by_peer: HashMap::default(),
            unreachable_peers: HashMap::default(),
            ended_stream_or_term_tickets: HashMap::default(),
            mutation_ids_by_journal_ticket: HashMap::default(),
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
        !self.outgoing_backfills.is_empty()
            || !self.requests_awaiting_map.is_empty()
            || self
                .incoming_streams
                .values()
                .any(follow::IncomingReplicationStream::has_waiting_mutation)
            || self.primary_terms_by_pg.values().any(broken)
    }
}
