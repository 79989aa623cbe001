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

use super::event::Buffers;
use super::io::Io;
use super::pending::Waiter;
use super::placement::Placement;
use super::space::Space;
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{CoreRef, PgId};
use ebb_store::Store;
use std::collections::VecDeque;

/// A core's replication state, both as a primary and as a backup.
pub(crate) struct Replication<B> {
    pub(crate) terms: HashMap<PgId, lead::PrimaryTerm<B>>,
    pub(crate) incoming_streams: HashMap<PgId, follow::IncomingStream<B>>,
    /// Replication requests that wait for a newer cluster map, and all requests that arrived after
    /// them.
    pub(crate) awaiting_map: VecDeque<follow::MutationAwaitingMap<B>>,
    /// Replicated writes whose stream ended while their data was being written to the device. Their
    /// blocks are freed when that I/O completes.
    pub(crate) orphaned_writes: Vec<follow::QueuedMutation<B>>,
    /// The copies of placement groups that this core is sending to other members.
    pub(crate) copies: Vec<copy::GroupCopy<B>>,
    /// Number of unanswered replication requests to each other core.
    pub(crate) in_flight: HashMap<CoreRef, usize>,
    /// Cores that cannot be reached.
    pub(crate) unreachable: HashMap<CoreRef, lead::UnreachablePeer>,
    /// For each placement group, the ticket of the newest journal record that this core appended in
    /// an earlier replication stream or primary term.
    pub(crate) last_tickets: HashMap<PgId, ebb_store::Ticket>,
    /// Journal tickets of mutations that other members must have too: the placement group, the
    /// primary term's id, and the mutation's number.
    pub(crate) shipped: HashMap<ebb_store::Ticket, (PgId, u64, u64)>,
}

/// Sends mutations and copies to the other members of groups ([`lead`]).
pub(super) struct Primary<'a, B> {
    pub(super) replication: &'a mut Replication<B>,
    pub(super) store: &'a mut Store,
    pub(super) space: &'a mut Space,
    pub(super) buffers: &'a mut dyn Buffers<B>,
    pub(super) io: &'a mut Io<B>,
    pub(super) stats: &'a mut CoreStats,
    pub(super) retry_waiting_writes: &'a mut bool,
    pub(super) placement: &'a Placement,
    pub(super) now_ms: u64,
    pub(super) woken_waiters: Vec<(Waiter, ReplicationOutcome)>,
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
pub(super) struct Follower<'a, B> {
    pub(super) replication: &'a mut Replication<B>,
    pub(super) store: &'a mut Store,
    pub(super) space: &'a mut Space,
    pub(super) io: &'a mut Io<B>,
    pub(super) stats: &'a mut CoreStats,
    pub(super) placement: &'a Placement,
    pub(super) now_ms: u64,
}

impl<B> Default for Replication<B> {
    fn default() -> Self {
        Self {
            terms: HashMap::default(),
            incoming_streams: HashMap::default(),
            awaiting_map: VecDeque::new(),
            orphaned_writes: Vec::new(),
            copies: Vec::new(),
            in_flight: HashMap::default(),
            unreachable: HashMap::default(),
            last_tickets: HashMap::default(),
            shipped: HashMap::default(),
        }
    }
}

impl<B> Replication<B> {
    /// Whether replication has work that no I/O completion will trigger, so that the event loop
    /// must poll.
    pub(crate) fn has_work(&self) -> bool {
        let broken = |l: &lead::PrimaryTerm<B>| l.members.values().any(|m| m.stream.is_none());
        !self.copies.is_empty()
            || !self.awaiting_map.is_empty()
            || self.incoming_streams.values().any(follow::IncomingStream::has_waiting_mutation)
            || self.terms.values().any(broken)
    }
}
