//! The primary's side of replication: orders mutations, sends them, counts acks (R41–R43, R47).
//!
//! A *primary term* lasts while this core is a placement group's primary, and may span several
//! epochs. A member is *required* if replies wait for its acks.

use super::ops::{Candidates, Ops, Touches};
use super::{Primary, Replication, ReplicationOutcome};
use crate::core::buffer::Buffer;
use crate::core::call::{Answer, Call, Channel, LinkId, PeerError};
use crate::core::event::Command;
use crate::core::pending::{Pending, RequestKind, Waiter};
use crate::core::placement::Placement;
use ebb_dataplane_protocol::replica::{
    MembershipRequest, MembershipRequests, ReplicationMessage, ReplicationOp,
};
use ebb_dataplane_protocol::{
    ChunkIndex, CoreRef, Header, InodeId, MapVersion, Opcode, PgEpoch, PgId, Status, codec,
};
use ebb_store::{Scope, Ticket};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

/// Maximum number of unanswered requests in one replication stream; further requests are queued.
const STREAM_REQUESTS_MAX: usize = 64;
/// Maximum number of unanswered requests of all streams to one core; below a connection's limit.
const PEER_REQUESTS_MAX: usize = 192;
/// Limit of queued requests for a member that is not required yet. Beyond it the stream restarts,
/// because queued requests hold clients' buffers.
const QUEUED_REQUESTS_MAX: usize = 256;
/// How long a member may take to answer before its replication stream ends, in ms.
const REQUEST_TIMEOUT_MS: u32 = 3_000;
/// When a stream has this many skipped mutations, the answered ones are pruned.
const SKIPPED_MUTATIONS_PRUNE_AT: usize = 1024;
/// The pause between two attempts to open a replication stream to a member, in ms.
const STREAM_RETRY_MS: u64 = 100;
/// The pause before a member that was too slow gets a new copy.
const SLOW_MEMBER_RETRY_MS: u64 = 1_000;
/// How long a member may be unreachable before the primary asks for its removal, in ms.
const DROP_UNREACHABLE_AFTER_MS: u64 = 1_500;

/// A payload: parts of buffers that others may read too.
pub(crate) type Payload<B> = Vec<(Arc<B>, Range<usize>)>;

/// This core's term as primary of a group that has other members.
pub(crate) struct PrimaryTerm<B> {
    /// Identifies the term. Each term numbers its mutations from the start.
    id: u64,
    /// The map version with which the term began.
    since_map_version: MapVersion,
    pub(crate) epoch: PgEpoch,
    /// The mutations of this term that the required members have not all acked yet.
    pub(super) ops: Ops,
    pub(crate) members: BTreeMap<CoreRef, Member<B>>,
    /// The journal ticket of the placement group's newest mutation.
    pub(crate) last_ticket: Option<Ticket>,
}

pub(crate) struct Member<B> {
    /// Whether replies wait for this member: it is in sync by the map, or this core has requested
    /// that.
    pub(super) required: bool,
    /// Whether the cluster map lists the member as in sync.
    pub(crate) in_sync: bool,
    /// Whether the final message of a copy was sent, after which replies wait for the member.
    end_mark_sent: bool,
    /// Whether the member acked the end of a copy, so that it may be proposed as in sync.
    copy_acked: bool,
    pub(crate) stream: Option<Stream<B>>,
    retry_at_ms: u64,
    /// Since when the member has had no stream with a complete copy.
    broken_since_ms: u64,
    /// A completed copy gave the member all mutations with a sequence number below this.
    copied_to: u64,
    /// When the member first answered `NoSpace` since its last complete copy (R56).
    pub(super) full_since_ms: Option<u64>,
}

pub(crate) struct Stream<B> {
    pub(crate) id: u64,
    link: Option<LinkId>,
    position: u64,
    /// Whether the member accepted the stream's `Begin` request, so that mutations can be sent.
    pub(crate) begun: bool,
    /// Sequence number of the stream's first mutation; the copy covers all earlier ones.
    first_mutation: u64,
    /// Mutations that were not sent in the stream, because their chunk or inode had not been copied
    /// yet.
    skipped: BTreeSet<u64>,
    /// For each copied chunk (in `scopes`: inode), the member has all of its mutations with a
    /// sequence number below the value.
    chunks: BTreeMap<(InodeId, ChunkIndex), u64>,
    scopes: BTreeMap<InodeId, u64>,
    /// Sequence number of the newest mutation that the member acked in this stream.
    last_acked: Option<u64>,
    /// Whether the whole copy of the placement group was sent.
    pub(crate) copy_sent: bool,
    /// Whether the member acked the whole copy of the placement group.
    pub(crate) copy_acked: bool,
    queue: VecDeque<(RequestKind, ReplicationOp, Payload<B>)>,
    pub(crate) in_flight: usize,
}

/// A core that has accepted no replication stream since a connection to it ended.
pub(crate) struct UnreachablePeer {
    /// The newest connection to that core that has ended.
    link: LinkId,
    since_ms: u64,
    /// Whether an attempt to begin a replication stream has failed since `since_ms`.
    failed: bool,
}

/// The mutations that a reply waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Barrier {
    /// All mutations up to this sequence number, including those of earlier primary terms.
    All(u64),
    /// All mutations of this term up to this number, and this inode's mutations from before the
    /// term.
    Inode(u64, InodeId),
    /// All mutations of this term up to this number.
    Since(u64),
}

impl Barrier {
    /// Whether waiting for `other` includes waiting for `self`.
    pub(crate) fn is_within(self, other: Self) -> bool {
        match (self, other) {
            (Self::All(a) | Self::Inode(a, _) | Self::Since(a), Self::All(b))
            | (Self::Since(a), Self::Inode(b, _) | Self::Since(b)) => a <= b,
            (Self::Inode(a, i), Self::Inode(b, j)) => i == j && a <= b,
            (Self::All(_), Self::Inode(..) | Self::Since(_))
            | (Self::Inode(..), Self::Since(_)) => false,
        }
    }
}

impl<B> Member<B> {
    fn new(in_sync: bool, now_ms: u64) -> Self {
        Self {
            required: in_sync,
            in_sync,
            end_mark_sent: false,
            copy_acked: false,
            stream: None,
            retry_at_ms: 0,
            broken_since_ms: now_ms,
            copied_to: 0,
            full_since_ms: None,
        }
    }

    /// Whether the member has mutation `number`, from the replication stream or from a copy.
    fn has(&self, number: u64, touches: Touches) -> bool {
        number < self.copied_to || self.stream.as_ref().is_some_and(|s| s.has(number, touches))
    }
}

impl<B> Stream<B> {
    fn has(&self, number: u64, touches: Touches) -> bool {
        let taken = number >= self.first_mutation
            && self.last_acked.is_some_and(|acked| number <= acked)
            && !self.skipped.contains(&number);
        let copied = match touches {
            Touches::Chunk(inode, chunk) => {
                self.chunks.get(&(inode, chunk)).is_some_and(|next| number < *next)
                    || self.scopes.get(&inode).is_some_and(|next| number < *next)
            }
            Touches::Scope(inode) => self.scopes.get(&inode).is_some_and(|next| number < *next),
            Touches::Nothing | Touches::Everything => false,
        };
        taken || copied
    }
}

impl<B> Replication<B> {
    /// Number of members without a complete copy.
    pub(crate) fn members_syncing(&self) -> u64 {
        let members = self.terms.values().flat_map(|l| l.members.values());
        members.filter(|m| m.stream.as_ref().is_none_or(|s| !s.copy_acked)).count() as u64
    }

    /// The membership changes that this core requests.
    pub(crate) fn membership_requests(
        &self,
        placement: &Placement,
        now_ms: u64,
    ) -> MembershipRequests {
        let mut membership_requests = MembershipRequests::default();
        for (pg, term) in &self.terms {
            for (member, m) in &term.members {
                let request = MembershipRequest { pg: *pg, epoch: term.epoch, member: *member };
                let whole = m.stream.as_ref().is_some_and(|s| s.copy_acked);
                if m.end_mark_sent && !m.in_sync && whole {
                    membership_requests.in_sync.push(request);
                }
                let long =
                    |since_ms: u64| now_ms >= since_ms.saturating_add(DROP_UNREACHABLE_AFTER_MS);
                let silent = self.unreachable.get(member);
                let silent = silent.filter(|s| s.failed && long(s.since_ms));
                let lost = match &m.stream {
                    // The member answers, but is full: enough members must remain if it is dropped.
                    _ if m.full_since_ms.is_some() => {
                        m.is_full_for_long(now_ms) && placement.can_spare_member(*pg, m.in_sync)
                    }
                    None => long(m.broken_since_ms),
                    // Uses the time since the link ended, because beginning a stream may take
                    // longer than the pause between two attempts. A stream without traffic doesn't
                    // notice that its link ended, so other groups' streams on that link count as
                    // lost too.
                    Some(s) => silent.is_some_and(|ended| !s.begun || s.link <= Some(ended.link)),
                };
                if m.required && lost {
                    membership_requests.unreachable.push(request);
                }
            }
        }
        membership_requests.in_sync.sort_unstable();
        membership_requests.unreachable.sort_unstable();
        membership_requests
    }

    /// Whether the group's mutations must be sent to other members.
    pub(crate) fn leads(&self, pg: PgId) -> bool {
        self.terms.contains_key(&pg)
    }

    /// The epoch in which this core leads other members of the group, by its map.
    pub(crate) fn primary_epoch(&self, pg: PgId) -> Option<PgEpoch> {
        self.terms.get(&pg).map(|term| term.epoch)
    }

    /// Whether a member already has the data that a mutation builds upon. A write builds upon its
    /// chunk, because its blocks were merged with older data, acked or not. A flush's result builds
    /// upon the whole inode, because it says which of the *primary's* data is in S3. If that data
    /// is not copied yet, the mutation is not sent, and the copy includes it.
    fn has_base_data(&self, pg: PgId, touches: Touches, member: CoreRef) -> bool {
        let (inode, chunk) = match touches {
            Touches::Nothing | Touches::Everything => return true,
            Touches::Chunk(inode, chunk) => (inode, Some(chunk)),
            Touches::Scope(inode) => (inode, None),
        };
        let term = self.terms.get(&pg);
        let Some(m) = term.and_then(|l| l.members.get(&member)) else { return true };
        let Some(stream) = &m.stream else { return false };
        let scope = Scope { inode, pg };
        stream.copy_sent || self.copies.iter().any(|c| c.has_copied(stream.id, scope, chunk))
    }

    fn skip(&mut self, pg: PgId, member: CoreRef, number: u64, touches: Touches) {
        let Some(term) = self.terms.get_mut(&pg) else { return };
        let Some(m) = term.members.get_mut(&member) else { return };
        let Some(stream) = m.stream.as_mut().filter(|s| s.begun) else { return };
        if stream.skipped.len() >= SKIPPED_MUTATIONS_PRUNE_AT {
            stream.skipped.retain(|n| term.ops.is_open(*n));
        }
        stream.skipped.insert(number);
        let id = stream.id;
        let (inode, chunk) = match touches {
            Touches::Chunk(inode, chunk) => (inode, Some(chunk)),
            Touches::Scope(inode) => (inode, None),
            Touches::Nothing | Touches::Everything => return,
        };
        for c in self.copies.iter_mut().filter(|c| c.belongs_to_stream(id)) {
            c.prioritize(inode, chunk);
        }
    }

    /// Whether a flush's result must wait until its inode is copied to the required members. If so,
    /// that inode is copied next. The result also waits while the inode is being copied to any
    /// member: that member already has some dirty chunks, and would keep them.
    pub(crate) fn awaits_copies(&mut self, scope: Scope) -> bool {
        let Some(term) = self.terms.get(&scope.pg) else { return false };
        let whole = Touches::Scope(scope.inode);
        let late: Vec<CoreRef> = term
            .members
            .iter()
            .filter(|(member, m)| m.required && !self.has_base_data(scope.pg, whole, **member))
            .map(|(member, _)| *member)
            .collect();
        for c in self.copies.iter_mut().filter(|c| c.pg == scope.pg) {
            if late.contains(&c.member) {
                c.prioritize(scope.inode, None);
            }
        }
        !late.is_empty() || self.copies.iter().any(|c| c.is_copying(scope))
    }

    /// Number of requests in a member's stream that are queued or unanswered.
    pub(crate) fn stream_backlog(&self, pg: PgId, member: CoreRef) -> usize {
        let term = self.terms.get(&pg);
        let stream = term.and_then(|l| l.members.get(&member)).and_then(|m| m.stream.as_ref());
        stream.map_or(0, |s| s.in_flight + s.queue.len())
    }

    /// Records that the final message of a copy is being sent. From now on replies wait for this
    /// member: once it acks the copy it may become in-sync, and must then have all acked data
    /// (R47).
    pub(crate) fn record_copy_sent(&mut self, pg: PgId, member: CoreRef) {
        let term = self.terms.get_mut(&pg);
        if let Some(m) = term.and_then(|l| l.members.get_mut(&member))
            && let Some(stream) = &mut m.stream
        {
            stream.copy_sent = true;
            m.end_mark_sent = true;
            m.required = true;
        }
    }

    /// Number of the group's next mutation.
    pub(crate) fn next_op(&self, pg: PgId) -> u64 {
        self.terms.get(&pg).map_or(0, |l| l.ops.next())
    }

    /// Returns the number of a chunk's newest write that is durable here but not on all required
    /// members. If that write predates this primary term, the chunk is copied next.
    pub(crate) fn open_op_of(&mut self, pg: PgId, key: (InodeId, ChunkIndex)) -> Option<u64> {
        let term = self.terms.get(&pg)?;
        if let Some(number) = term.ops.newest_open_write(key.0, key.1) {
            return Some(number);
        }
        let touches = Touches::Chunk(key.0, key.1);
        if !term.ops.is_open(0) || term.members.values().all(|m| !m.required || m.has(0, touches)) {
            return None;
        }
        for c in self.copies.iter_mut().filter(|c| c.pg == pg) {
            c.prioritize(key.0, Some(key.1));
        }
        Some(0)
    }

    /// The id of the group's primary term, and the number of its newest mutation. A repeated
    /// request waits for all mutations up to that one.
    pub(crate) fn newest_op(&self, pg: PgId) -> Option<(u64, u64)> {
        let term = self.terms.get(&pg)?;
        Some((term.id, term.ops.next().checked_sub(1)?))
    }

    /// The groups that this core leads together with other members.
    pub(crate) fn led_groups(&self) -> Vec<PgId> {
        let mut groups: Vec<PgId> = self.terms.keys().copied().collect();
        groups.sort_unstable();
        groups
    }

    /// Returns the number of a mutation within `barrier` that a member still lacks. If that
    /// mutation predates this primary term, its inode is copied next.
    pub(crate) fn open_op_within(&mut self, pg: PgId, barrier: Barrier) -> Option<u64> {
        let term = self.terms.get(&pg)?;
        let (newest, inode) = match barrier {
            Barrier::All(newest) => return term.ops.open_below(newest),
            Barrier::Since(newest) => return term.ops.open_below(newest).filter(|n| *n > 0),
            Barrier::Inode(newest, inode) => (newest, inode),
        };
        let touches = Touches::Scope(inode);
        let begun_with = || term.members.values().any(|m| m.required && !m.has(0, touches));
        match term.ops.open_below(newest)? {
            0 if begun_with() => {
                for c in self.copies.iter_mut().filter(|c| c.pg == pg) {
                    c.prioritize(inode, None);
                }
                Some(0)
            }
            0 => None,
            number => Some(number),
        }
    }

    /// Makes `waiters` wait for mutation `number`. Returns them if all members have it already.
    pub(crate) fn wait_op(&mut self, pg: PgId, number: u64, waiters: Vec<Waiter>) -> Vec<Waiter> {
        match self.terms.get_mut(&pg) {
            Some(term) => term.ops.wait(number, waiters).err().unwrap_or_default(),
            None => waiters,
        }
    }
}

impl<B: Buffer> Primary<'_, B> {
    // --- the map ---------------------------------------------------------------------------------

    /// Begins and ends primary terms, and updates their members, to match a new cluster map.
    pub(crate) fn update_terms(&mut self) {
        let mut over = Vec::new();
        for pg in self.placement.groups() {
            let entry = self.placement.entry_if_primary(pg);
            let since = entry.map(|e| e.since_map_version);
            let now_ms = self.now_ms;
            // The term also ends if another core was primary in between.
            if self
                .replication
                .terms
                .get(&pg)
                .is_some_and(|term| Some(term.since_map_version) != since)
                && let Some(term) = self.replication.terms.remove(&pg)
            {
                if let Some(last) = term.last_ticket {
                    self.replication.last_tickets.insert(pg, last);
                }
                over.extend(term.ops.into_waiters());
                self.abandon_copy(pg, None);
            }
            let (Some(entry), Some(since)) = (self.placement.entry_if_primary(pg), since) else {
                continue;
            };
            let (epoch, in_sync, syncing) =
                (entry.epoch, entry.members[1..].to_vec(), entry.syncing.clone());
            if in_sync.is_empty() && syncing.is_empty() && !self.replication.terms.contains_key(&pg)
            {
                continue;
            }
            // While this core was the only member, it sent nothing. The copies bring the records of
            // that time. They begin when all of those records are durable, because a new inode
            // isn't in the index before.
            let before = self.store.newest();
            let id = self.io.next_id();
            let term = self.replication.terms.entry(pg).or_insert_with(|| PrimaryTerm {
                id,
                since_map_version: since,
                epoch,
                ops: Ops::new(),
                members: BTreeMap::new(),
                last_ticket: Some(before),
            });
            let (is_newer, unseen) = (epoch > term.epoch, epoch.0 > term.epoch.0 + 1);
            term.epoch = epoch;
            let stays = |s: &CoreRef| in_sync.contains(s) || syncing.contains(s);
            // A member that left and came back in epochs that this core did not see counts as new.
            // The member may have dropped its data, and earlier requests for it are void (R47).
            let has_rejoined =
                |s: &CoreRef, m: &Member<B>| syncing.contains(s) && (m.in_sync || unseen);
            let left = term.members.iter().filter(|(s, m)| !stays(s) || has_rejoined(s, m));
            let gone: Vec<CoreRef> = left.map(|(s, _)| *s).collect();
            gone.iter().for_each(|s| drop(term.members.remove(s)));
            for (member, counts) in
                in_sync.iter().map(|s| (*s, true)).chain(syncing.iter().map(|s| (*s, false)))
            {
                let m = term.members.entry(member).or_insert_with(|| Member::new(counts, now_ms));
                m.in_sync = counts;
                // A member that this core has proposed as in sync stays required until an epoch
                // drops it or voids the proposal (R47). If its copy was sent to the end, the core
                // repeats the proposal in the new epoch.
                if is_newer && !counts && m.stream.as_ref().is_none_or(|s| !s.copy_sent) {
                    (m.end_mark_sent, m.copy_acked) = (false, false);
                }
                m.required = counts || m.end_mark_sent;
            }
            for member in gone {
                self.abandon_copy(pg, Some(member));
            }
            self.settle_ops(pg, &Candidates::All);
        }
        let terms = &self.replication.terms;
        self.replication
            .unreachable
            .retain(|s, _| terms.values().any(|l| l.members.contains_key(s)));
        // Fail the requests of ended primary terms: other members may lack their mutations.
        self.wake(over, ReplicationOutcome::TermEnded);
    }

    // --- shipping --------------------------------------------------------------------------------

    /// Sends a journaled mutation to the placement group's other members, whose acks it then needs.
    pub(crate) fn ship(
        &mut self,
        pg: PgId,
        ticket: Ticket,
        ship: ReplicationOp,
        payload: Payload<B>,
    ) {
        let Some(term) = self.replication.terms.get_mut(&pg) else { return };
        // A repeated request appends nothing, and has the ticket of the first attempt. Giving it a
        // new number would replace the entry for that ticket, and the first attempt would wait for
        // ever.
        if term.last_ticket.is_some_and(|last| ticket <= last) {
            return;
        }
        term.last_ticket = Some(ticket);
        let touches = match &ship {
            ReplicationOp::Write(w) => Touches::Chunk(w.inode, w.chunk),
            ReplicationOp::FlushDone(done) => Touches::Scope(done.inode),
            _ => Touches::Nothing,
        };
        let number = term.ops.push(touches);
        let id = term.id;
        let before = self.replication.shipped.insert(ticket, (pg, id, number));
        debug_assert!(before.is_none(), "two mutations with one ticket");
        let members: Vec<CoreRef> = term.members.keys().copied().collect();
        if let ReplicationOp::Write(w) = &ship {
            for c in self.replication.copies.iter_mut().filter(|c| c.pg == pg) {
                c.add_window_entry(w.entry());
            }
        }
        for member in members {
            if self.replication.has_base_data(pg, touches, member) {
                self.stats.replicated += 1;
                self.stream_send(
                    pg,
                    member,
                    RequestKind::Op(number),
                    ship.clone(),
                    payload.clone(),
                );
            } else {
                self.replication.skip(pg, member, number, touches);
            }
        }
    }

    /// Queues a request in a member's stream, if there is one.
    pub(crate) fn stream_send(
        &mut self,
        pg: PgId,
        member: CoreRef,
        what: RequestKind,
        ship: ReplicationOp,
        payload: Payload<B>,
    ) {
        let stream = self
            .replication
            .terms
            .get_mut(&pg)
            .and_then(|term| term.members.get_mut(&member))
            .and_then(|m| m.stream.as_mut());
        let Some(stream) = stream.filter(|s| s.begun || what == RequestKind::Begin) else { return };
        stream.queue.push_back((what, ship, payload));
        self.stream_push(pg, member);
    }

    /// Continues streams that waited behind other streams to the same core. Ends streams that are
    /// too far behind.
    fn push_streams(&mut self) {
        let waits = |m: &Member<B>| m.stream.as_ref().is_some_and(|s| !s.queue.is_empty());
        let mut waiting: Vec<(PgId, CoreRef)> = Vec::new();
        for (pg, term) in &self.replication.terms {
            waiting.extend(term.members.iter().filter(|(_, m)| waits(m)).map(|(s, _)| (*pg, *s)));
        }
        waiting.sort_unstable();
        for (pg, member) in waiting {
            self.stream_push(pg, member);
            let m = self.replication.terms.get(&pg).and_then(|l| l.members.get(&member));
            let long = |m: &Member<B>| {
                m.stream.as_ref().is_some_and(|s| s.queue.len() > QUEUED_REQUESTS_MAX)
            };
            if m.is_some_and(|m| !m.required && long(m)) {
                tracing::debug!(%pg, ?member, "a member that is being copied to is too slow");
                self.end_stream(pg, member, SLOW_MEMBER_RETRY_MS);
            }
        }
    }

    /// Sends a member's queued replication requests, as far as the in-flight limits allow.
    fn stream_push(&mut self, pg: PgId, member: CoreRef) {
        loop {
            let map_version = self.placement.version();
            let to_peer = self.replication.in_flight.get(&member).copied().unwrap_or(0);
            let Some(term) = self.replication.terms.get_mut(&pg) else { return };
            let epoch = term.epoch;
            let Some(stream) = term.members.get_mut(&member).and_then(|m| m.stream.as_mut()) else {
                return;
            };
            // A new stream sends one request first: its answer names the connection for the rest.
            let has_capacity = stream.in_flight < STREAM_REQUESTS_MAX
                && to_peer < PEER_REQUESTS_MAX
                && (stream.link.is_some() || stream.position == 0);
            if !has_capacity {
                return;
            }
            let Some((what, ship, payload)) = stream.queue.pop_front() else { return };
            let shipped = ReplicationMessage {
                pg,
                epoch,
                map_version,
                stream: stream.id,
                position: stream.position,
                ship,
            };
            stream.position += 1;
            stream.in_flight += 1;
            *self.replication.in_flight.entry(member).or_default() += 1;
            let (id, link) = (stream.id, stream.link);
            let bytes: usize = payload.iter().map(|(_, r)| r.len()).sum();
            let header = Header { pg, ..Header::request(Opcode::Replicate, 0) };
            let header = header.with_payload(bytes as u32);
            let body = codec::encode(&shipped);
            let token = self.io.register_pending(Pending::ReplicationCall(pg, member, id, what));
            self.io.commands.push(Command::Call(Call {
                token,
                peer: member,
                link,
                header,
                body,
                payload,
                channel: Channel::Stream,
                want: None,
                timeout_ms: REQUEST_TIMEOUT_MS,
            }));
        }
    }

    /// Handles a member's answer to a replication request.
    pub(crate) fn on_member_answer(
        &mut self,
        pg: PgId,
        member: CoreRef,
        id: u64,
        what: RequestKind,
        answer: &Answer<B>,
    ) {
        if let Some(n) = self.replication.in_flight.get_mut(&member) {
            *n -= 1;
            if *n == 0 {
                self.replication.in_flight.remove(&member);
            }
        }
        let Some(term) = self.replication.terms.get_mut(&pg) else { return };
        let next = term.ops.next();
        let Some(m) = term.members.get_mut(&member) else { return };
        let Some(stream) = m.stream.as_mut().filter(|s| s.id == id) else { return };
        stream.in_flight -= 1;
        let status = match &answer.outcome {
            Ok((header, _)) => header.status,
            Err(e) => {
                let soon = matches!(e, PeerError::Full);
                if !soon {
                    let since_ms = self.now_ms;
                    let new = UnreachablePeer { link: LinkId(0), since_ms, failed: false };
                    let silent = self.replication.unreachable.entry(member).or_insert(new);
                    silent.link = silent.link.max(stream.link.unwrap_or(LinkId(0)));
                    silent.failed |= !stream.begun;
                    if m.full_since_ms.take().is_some() {
                        m.broken_since_ms = since_ms;
                    }
                }
                tracing::debug!(%pg, ?member, error = %e, "a member's stream ended");
                return self.end_stream(pg, member, if soon { 1 } else { STREAM_RETRY_MS });
            }
        };
        if status == Status::NoSpace {
            return self.on_member_full(pg, member);
        }
        if status != Status::Ok {
            tracing::debug!(%pg, ?member, ?status, "a member refused its stream");
            return self.end_stream(pg, member, STREAM_RETRY_MS);
        }
        stream.link.get_or_insert(answer.link);
        match what {
            RequestKind::Begin => {
                (stream.begun, stream.first_mutation) = (true, next);
                self.replication.unreachable.remove(&member);
            }
            RequestKind::Copy => {}
            RequestKind::Chunk(inode, chunk, next) => {
                stream.chunks.insert((inode, chunk), next);
                self.settle_ops(pg, &Candidates::Chunk(inode, chunk));
                self.wake_early(pg);
            }
            RequestKind::Scope(inode, next) => {
                stream.scopes.insert(inode, next);
                self.settle_ops(pg, &Candidates::Scope(inode));
                self.wake_early(pg);
            }
            RequestKind::Op(number) => {
                let first = stream.last_acked.map_or(stream.first_mutation, |acked| acked + 1);
                stream.last_acked = stream.last_acked.max(Some(number));
                self.settle_ops(pg, &Candidates::Numbers(first..=number));
            }
            RequestKind::End(next) => {
                stream.copy_acked = true;
                stream.skipped.clear();
                stream.chunks.clear();
                stream.scopes.clear();
                m.copy_acked = true;
                m.full_since_ms = None;
                m.copied_to = m.copied_to.max(next);
                if !m.in_sync {
                    // Reports the complete copy at once: the metadata leader waits for it, usually
                    // to move the group.
                    self.io.commands.push(Command::RefreshMap);
                }
                self.settle_ops(pg, &Candidates::All);
            }
        }
        self.stream_push(pg, member);
    }

    /// Ends the replication stream to a member. A new one begins with a copy after `again_ms`.
    pub(crate) fn end_stream(&mut self, pg: PgId, member: CoreRef, again_ms: u64) {
        let now_ms = self.now_ms;
        let Some(term) = self.replication.terms.get_mut(&pg) else { return };
        let Some(m) = term.members.get_mut(&member) else { return };
        if m.stream.take().is_some_and(|s| s.copy_acked) {
            m.broken_since_ms = now_ms;
        } else {
            // The end of this copy was not acked, so it can't make the member in-sync.
            m.end_mark_sent &= m.copy_acked;
            m.required = m.in_sync || m.end_mark_sent;
        }
        m.retry_at_ms = now_ms + again_ms;
        self.abandon_copy(pg, Some(member));
        self.settle_ops(pg, &Candidates::All);
    }

    /// Opens a replication stream to each member that has none and whose retry time has come.
    pub(crate) fn open_streams(&mut self) {
        self.push_streams();
        let mut due = Vec::new();
        for (pg, term) in &self.replication.terms {
            for (member, m) in &term.members {
                if m.stream.is_none() && self.now_ms >= m.retry_at_ms {
                    due.push((*pg, *member));
                }
            }
        }
        due.sort_unstable();
        for (pg, member) in due {
            let id = self.io.next_id();
            let Some(term) = self.replication.terms.get_mut(&pg) else { continue };
            let Some(m) = term.members.get_mut(&member) else { continue };
            m.stream = Some(Stream {
                id,
                link: None,
                position: 0,
                begun: false,
                first_mutation: u64::MAX,
                skipped: BTreeSet::new(),
                chunks: BTreeMap::new(),
                scopes: BTreeMap::new(),
                last_acked: None,
                copy_sent: false,
                copy_acked: false,
                queue: VecDeque::new(),
                in_flight: 0,
            });
            self.stream_send(pg, member, RequestKind::Begin, ReplicationOp::Begin, Vec::new());
        }
    }

    // --- counting --------------------------------------------------------------------------------

    /// Records that a mutation is durable on this core; its waiters then wait for the members.
    pub(crate) fn on_locally_durable(
        &mut self,
        pg: PgId,
        id: u64,
        number: u64,
        waiters: Vec<Waiter>,
    ) {
        let term = self.replication.terms.get_mut(&pg).filter(|term| term.id == id);
        let Some(term) = term.filter(|term| term.ops.is_open(number)) else {
            // The primary term has ended, so it is unknown whether all members have the mutation.
            return self.wake(waiters, ReplicationOutcome::TermEnded);
        };
        term.ops.mark_durable(number);
        drop(term.ops.wait(number, waiters));
        self.settle_ops(pg, &Candidates::Numbers(number..=number));
        let term = self.replication.terms.get(&pg);
        let waits = term.is_some_and(|l| l.ops.is_waited_for(number));
        self.stats.replication_waits += u64::from(waits);
    }

    /// Wakes the waiters for mutations from before this term, because more of that data was copied.
    fn wake_early(&mut self, pg: PgId) {
        let Some(term) = self.replication.terms.get_mut(&pg) else { return };
        let parts =
            |w: &Waiter| matches!(w, Waiter::Read(_) | Waiter::Write(_) | Waiter::Control(_));
        let early = term.ops.take_pre_term_waiters(parts);
        self.wake(early, ReplicationOutcome::Ready);
    }

    /// Resumes the waiters of those mutations in `candidates` that all required members have.
    fn settle_ops(&mut self, pg: PgId, candidates: &Candidates) {
        let Some(term) = self.replication.terms.get_mut(&pg) else { return };
        let members = &term.members;
        let everywhere = |number: u64, touches: Touches| {
            members.values().filter(|m| m.required).all(|m| m.has(number, touches))
        };
        let settled = term.ops.settle(candidates, everywhere);
        self.wake(settled, ReplicationOutcome::Ready);
    }

    pub(super) fn wake(&mut self, waiters: Vec<Waiter>, outcome: ReplicationOutcome) {
        self.woken_waiters.extend(waiters.into_iter().map(|waiter| (waiter, outcome)));
    }
}
