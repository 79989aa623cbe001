//! The backup's side of replication: applies the primary's mutations in the primary's order (R41,
//! R45, R46).
//!
//! The data of several writes may be written to the device at once. Records are appended strictly
//! in order, and each reply is sent when its record is durable.

use super::Follower;
use crate::core::buffer::Buffer;
use crate::core::event::{Command, ConnRef, PeerInfo};
use crate::core::pending::{Pending, ReplyTo, WAIT_TIMEOUT_MS, Waiter};
use crate::core::placement::Refusal;
use ebb_dataplane_protocol::control::DedupEntry;
use ebb_dataplane_protocol::replica::{
    CopiedExtent, ReplicatedWrite, ReplicationMessage, ReplicationOp, STAGE_BLOCKS_MAX,
};
use ebb_dataplane_protocol::{
    ChunkIndex, CoreRef, Generation, InodeId, MapVersion, PgEpoch, PgId, Status, codec, crc32c,
};
use ebb_store::{
    BLOCK, BaseLayout, ControlError, LayoutUpdate, Scope, Staged, Ticket, WINDOW_PAGE, WriteError,
    WriteOp, WritePlan,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Maximum number of replicated mutations of one placement group that may wait on a backup to be
/// appended to its journal. The primary keeps fewer than this in flight.
const QUEUED_MUTATIONS_MAX: usize = 256;

/// Maximum number of chunks whose deduplication entries a backup buffers in memory while it
/// receives a copy of a placement group.
const COPY_WINDOW_CHUNKS_MAX: usize = 1 << 20;

/// A backup's state of the replication stream that it receives from the primary of one placement
/// group.
pub(crate) struct IncomingStream<B> {
    epoch: PgEpoch,
    primary: CoreRef,
    conn: ConnRef,
    stream_id: u64,
    next_position: u64,
    queue: VecDeque<QueuedMutation<B>>,
    /// The ticket of the newest journal record that this replication stream appended.
    last_ticket: Option<Ticket>,
    /// The time, in ms, since which the device has had no space for the data of the oldest queued
    /// mutation.
    no_space_since_ms: Option<u64>,
    copy: Option<IncomingCopy>,
}

/// A backup's state while it receives a full copy of a placement group from the primary.
#[derive(Default)]
struct IncomingCopy {
    /// Inodes that this core had when the copy began, and that the primary has not sent yet. Those
    /// still listed at the end of the copy are dropped.
    unconfirmed_scopes: BTreeSet<Scope>,
    /// The inodes that mutations in the replication stream have changed during the copy.
    mutated_scopes: BTreeSet<Scope>,
    /// The chunks that the primary has announced so far for the inode that is being copied.
    announced_chunks: BTreeSet<ChunkIndex>,
    /// The deduplication entries that the primary sent, by chunk. They are journaled together with
    /// their chunk's copy.
    window_entries: BTreeMap<(InodeId, ChunkIndex), Vec<DedupEntry>>,
    staged: Vec<Staged>,
    crcs: Vec<u32>,
    pins: Vec<Generation>,
    /// The indexes of the received blocks that a journal record already refers to. These blocks
    /// must not be freed if the copy is aborted.
    used_staged_blocks: BTreeSet<u16>,
    /// The ticket of the newest journal record that stores a copied chunk.
    last_chunk_ticket: Option<Ticket>,
}

impl<B> IncomingStream<B> {
    /// Whether a queued mutation needs a retry that no device completion will trigger.
    pub(crate) fn has_waiting_mutation(&self) -> bool {
        self.queue.iter().any(|i| matches!(i.state, MutationState::New))
            || self.queue.front().is_some_and(|i| i.writes_in_flight == 0)
    }

    /// Removes the oldest queued mutation if the device has had no space for it for `timeout_ms`,
    /// and returns where to send its refusal.
    pub(super) fn take_out_of_space(&mut self, now_ms: u64, timeout_ms: u64) -> Option<ReplyTo> {
        let since_ms = self.no_space_since_ms?;
        let first = |i: &QueuedMutation<B>| matches!(i.state, MutationState::New);
        if now_ms < since_ms.saturating_add(timeout_ms) || !self.queue.front().is_some_and(first) {
            return None;
        }
        self.queue.pop_front().map(|item| item.reply_to)
    }
}

/// A replication request that is parked until this core has the cluster map that the sender used.
pub(crate) struct MutationAwaitingMap<B> {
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
    position: u64,
    reply_to: ReplyTo,
    ship: ReplicationOp,
    buf: Option<Arc<B>>,
    state: MutationState,
    /// Number of device writes of the mutation's data that are in flight.
    writes_in_flight: usize,
}

#[derive(Debug)]
enum MutationState {
    /// The store has not accepted the mutation yet: it was not asked, or it said to wait.
    New,
    /// The store has planned this write. Its data is being written to the device, or already is
    /// there.
    Write(WritePlan),
    Staged(Staged),
    Plain,
}

impl<B: Buffer> Follower<'_, B> {
    /// Handles a request of a placement group's primary.
    pub(crate) fn replicate(
        &mut self,
        reply_to: ReplyTo,
        peer: PeerInfo,
        body: &[u8],
        payload: Option<B>,
    ) {
        let Ok(shipped) = codec::decode::<ReplicationMessage>(body) else {
            return self.io.refuse(reply_to, Refusal::of(Status::BadRequest));
        };
        let pg = shipped.pg;
        let from = peer.node.map(|n| n.from);
        let stale = Refusal { needs_map_refresh: true, ..Refusal::of(Status::StaleEpoch) };
        // Park the request until this core has the sender's cluster map, which is needed to verify
        // the sender. If any request is parked, park later ones too, to keep their order.
        let waits = !self.replication.awaiting_map.is_empty();
        if waits || self.placement.version() < shipped.map_version {
            self.io.commands.push(Command::RefreshMap);
            let (body, since_ms) = (body.to_vec(), self.now_ms);
            let version = shipped.map_version;
            let early = MutationAwaitingMap {
                reply_to,
                peer,
                body,
                payload,
                needed_map_version: version,
                parked_at_ms: since_ms,
            };
            self.replication.awaiting_map.push_back(early);
            return;
        }
        let follows = self.placement.backup_role(pg);
        // Accept a primary that has an older cluster map, as long as no other primary has taken
        // over since. The mutations are valid even if the sender doesn't know all members yet.
        let serves = |(_, leader, since): &(PgEpoch, CoreRef, MapVersion)| {
            Some(*leader) == from && shipped.map_version >= *since
        };
        let Some((epoch, leader, _)) = follows.filter(serves) else {
            return self.io.refuse(reply_to, Refusal::of(Status::StaleEpoch));
        };
        if shipped.ship == ReplicationOp::Begin {
            self.end_incoming_stream(pg);
            let follow = IncomingStream {
                epoch,
                primary: leader,
                conn: reply_to.conn,
                stream_id: shipped.stream,
                next_position: 0,
                queue: VecDeque::new(),
                last_ticket: None,
                no_space_since_ms: None,
                copy: Some(IncomingCopy::default()),
            };
            self.replication.incoming_streams.insert(pg, follow);
        }
        let sound = payload_matches_checksums(&shipped.ship, payload.as_ref());
        let Some(follow) = self.replication.incoming_streams.get_mut(&pg) else {
            return self.io.refuse(reply_to, stale);
        };
        if follow.conn != reply_to.conn
            || follow.stream_id != shipped.stream
            || follow.next_position != shipped.position
            || follow.primary != leader
            || follow.queue.len() >= QUEUED_MUTATIONS_MAX
        {
            return self.io.refuse(reply_to, stale);
        }
        if !sound {
            self.stats.checksum_errors += 1;
            self.end_incoming_stream(pg);
            return self.io.refuse(reply_to, Refusal::of(Status::Corrupt));
        }
        follow.epoch = epoch;
        follow.next_position += 1;
        follow.queue.push_back(QueuedMutation {
            position: shipped.position,
            reply_to,
            ship: shipped.ship,
            buf: payload.map(Arc::new),
            state: MutationState::New,
            writes_in_flight: 0,
        });
        self.advance_stream(pg);
    }

    /// Resumes, in order, the replication requests that waited for the cluster map that has now
    /// arrived.
    pub(crate) fn resume_map_waiters(&mut self) {
        for early in std::mem::take(&mut self.replication.awaiting_map) {
            let known = self.placement.version() >= early.needed_map_version;
            if !known || !self.replication.awaiting_map.is_empty() {
                self.replication.awaiting_map.push_back(early);
            } else {
                self.replicate(early.reply_to, early.peer, &early.body, early.payload);
            }
        }
    }

    /// Refuses all parked replication requests if the oldest has waited too long for a newer
    /// cluster map. Their primaries then restart the streams.
    pub(crate) fn expire_map_waiters(&mut self) {
        let late = |e: &MutationAwaitingMap<B>| {
            self.now_ms >= e.parked_at_ms.saturating_add(WAIT_TIMEOUT_MS)
        };
        if self.replication.awaiting_map.front().is_some_and(late) {
            for early in std::mem::take(&mut self.replication.awaiting_map) {
                self.io.refuse(early.reply_to, Refusal::of(Status::StaleEpoch));
            }
        }
    }

    /// Applies a new cluster map: ends the incoming replication stream of each placement group that
    /// has another primary now, or that this core has left.
    pub(crate) fn update_incoming_streams(&mut self) {
        // Sorted, because the order of a hash table must decide nothing: otherwise a simulation
        // could not be replayed from its seed.
        let mut groups: Vec<PgId> = self.replication.incoming_streams.keys().copied().collect();
        groups.sort_unstable();
        for pg in groups {
            let now = self.placement.backup_role(pg);
            let Some(follow) = self.replication.incoming_streams.get_mut(&pg) else { continue };
            match now {
                // The same primary continues its replication stream in the new epoch.
                Some((epoch, leader, _)) if leader == follow.primary => follow.epoch = epoch,
                _ => self.end_incoming_stream(pg),
            }
        }
    }

    /// Ends the incoming replication stream of a placement group, and refuses its mutations that
    /// are not in the journal yet.
    pub(super) fn end_incoming_stream(&mut self, pg: PgId) {
        let Some(follow) = self.replication.incoming_streams.remove(&pg) else { return };
        if let Some(last) = follow.last_ticket {
            self.replication.last_tickets.insert(pg, last);
        }
        if let Some(copy) = follow.copy {
            self.store.unstage(copy.staged, &copy.used_staged_blocks);
        }
        for item in follow.queue {
            self.io.refuse(item.reply_to, Refusal::of(Status::StaleEpoch));
            if item.writes_in_flight > 0 {
                self.replication.orphaned_writes.push(item);
            } else {
                self.free_mutation_blocks(item);
            }
        }
    }

    fn free_mutation_blocks(&mut self, item: QueuedMutation<B>) {
        match item.state {
            MutationState::Write(plan) => self.store.abort_write(plan.id),
            MutationState::Staged(staged) => self.store.unstage(vec![staged], &BTreeSet::new()),
            MutationState::New | MutationState::Plain => {}
        }
    }

    /// Handles a completed device write of a replicated mutation's data.
    pub(crate) fn on_mutation_written(&mut self, reply_to: ReplyTo) {
        let same = |i: &QueuedMutation<B>| {
            i.reply_to.conn == reply_to.conn
                && i.reply_to.header.request_id == reply_to.header.request_id
        };
        if let Some(at) = self.replication.orphaned_writes.iter().position(same) {
            self.replication.orphaned_writes[at].writes_in_flight -= 1;
            if self.replication.orphaned_writes[at].writes_in_flight == 0 {
                let item = self.replication.orphaned_writes.swap_remove(at);
                self.free_mutation_blocks(item);
            }
            return;
        }
        let pg = reply_to.header.pg;
        if let Some(follow) = self.replication.incoming_streams.get_mut(&pg)
            && let Some(item) = follow.queue.iter_mut().find(|i| same(i))
        {
            item.writes_in_flight -= 1;
            self.advance_stream(pg);
        }
    }

    /// Advances each incoming replication stream that has queued mutations.
    pub(crate) fn advance_all_streams(&mut self) {
        let follows = self.replication.incoming_streams.iter();
        let waiting = follows.filter(|(_, f)| !f.queue.is_empty());
        let mut groups: Vec<PgId> = waiting.map(|(pg, _)| *pg).collect();
        groups.sort_unstable();
        groups.into_iter().for_each(|pg| self.advance_stream(pg));
    }

    fn advance_stream(&mut self, pg: PgId) {
        self.start_data_writes(pg);
        if self.refuse_for_space(pg) {
            return;
        }
        loop {
            let Some(follow) = self.replication.incoming_streams.get_mut(&pg) else { return };
            let ready = |i: &QueuedMutation<B>| {
                i.writes_in_flight == 0 && !matches!(i.state, MutationState::New)
            };
            if !follow.queue.front().is_some_and(ready) {
                return;
            }
            let Some(mut item) = follow.queue.pop_front() else { return };
            match self.append_mutation(pg, &mut item) {
                Ok(ticket) => {
                    self.stats.followed += 1;
                    self.reply_when_durable(pg, item.reply_to, ticket);
                }
                Err(Some(())) => {
                    // The store can't append the mutation yet. Put it back; the next turn of the
                    // event loop tries again.
                    if let Some(follow) = self.replication.incoming_streams.get_mut(&pg) {
                        follow.queue.push_front(item);
                    }
                    return;
                }
                Err(None) => {
                    // The mutation can't be applied, so this member's data differs from the
                    // primary's. End the stream, which makes the primary send a new copy.
                    let (position, reply_to) = (item.position, item.reply_to);
                    let ship = &item.ship;
                    tracing::warn!(%pg, position, ?ship, "a shipped mutation was refused");
                    self.free_mutation_blocks(item);
                    self.end_incoming_stream(pg);
                    return self.io.refuse(reply_to, Refusal::of(Status::Internal));
                }
            }
        }
    }

    /// Starts the device writes of a placement group's queued mutations, in order, up to the first
    /// mutation that the store cannot accept yet.
    fn start_data_writes(&mut self, pg: PgId) {
        let Some(mut follow) = self.replication.incoming_streams.remove(&pg) else { return };
        let mut no_space = false;
        for item in follow.queue.iter_mut().filter(|i| matches!(i.state, MutationState::New)) {
            let begun = match &item.ship {
                ReplicationOp::Write(w) => {
                    self.store.begin_replicated_write(&write_op(w)).map(MutationState::Write)
                }
                ReplicationOp::Stage { crcs, .. } => {
                    self.store.stage(crcs.len() as u32).map(MutationState::Staged)
                }
                _ => Ok(MutationState::Plain),
            };
            match begun {
                Ok(state) => item.state = state,
                Err(WriteError::NoSpace { needed, .. }) => {
                    no_space = true;
                    self.space.evict_to_free(needed, self.store, self.io);
                    break;
                }
                Err(_) => break,
            }
            let writes = match &item.state {
                MutationState::Write(plan) => &plan.writes[..],
                MutationState::Staged(staged) => &staged.writes[..],
                _ => &[],
            };
            let Some(buf) = &item.buf else { continue };
            item.writes_in_flight = writes.len();
            for w in writes {
                let token = self.io.register_pending(Pending::ShippedData(item.reply_to));
                let (buf, range) = (Arc::clone(buf), w.range.clone());
                self.io.commands.push(Command::Write { token, offset: w.offset, buf, range });
            }
        }
        let since_ms = follow.no_space_since_ms.unwrap_or(self.now_ms);
        follow.no_space_since_ms = no_space.then_some(since_ms);
        self.replication.incoming_streams.insert(pg, follow);
    }

    /// Appends a replicated mutation to the journal. `Err(Some(()))`: try again later. `Err(None)`:
    /// the mutation can never be applied.
    fn append_mutation(
        &mut self,
        pg: PgId,
        item: &mut QueuedMutation<B>,
    ) -> Result<Option<Ticket>, Option<()>> {
        let wait = |e: ControlError| match e {
            ControlError::Wait(_) => Some(()),
            _ => None,
        };
        let scope = |inode: InodeId| Scope { inode, pg };
        let epoch = self.replication.incoming_streams.get(&pg).map(|f| f.epoch).ok_or(None)?;
        if let Some(scope) = changed_inode(&item.ship).map(scope)
            && let Some(copy) =
                self.replication.incoming_streams.get_mut(&pg).and_then(|f| f.copy.as_mut())
        {
            // This core may still have an entry without data for the inode, which the primary has
            // already forgotten (R96). The copy won't include that inode, but both sides agree on
            // its data, so don't treat the entry as stale.
            if self.store.has_no_data_or_seals(scope) {
                copy.unconfirmed_scopes.remove(&scope);
            }
            copy.mutated_scopes.insert(scope);
        }
        if needs_known_inode(&item.ship)
            && let Some(chunk) = self.incoming_copy(pg).and_then(|copy| copy.last_chunk_ticket)
            && !self.store.is_durable(chunk)
        {
            return Err(Some(()));
        }
        match &item.ship {
            ReplicationOp::Write(w) => {
                let MutationState::Write(plan) = &item.state else { return Err(None) };
                let in_journal = match (&item.buf, plan.in_journal) {
                    (Some(buf), true) => &buf.bytes()[..plan.blocks as usize * BLOCK],
                    _ => &[][..],
                };
                let ticket =
                    self.store.commit_write(plan.id, &w.crcs, in_journal).map_err(|_| None)?;
                Ok(Some(ticket))
            }
            ReplicationOp::Begin => {
                // Wait until the records of the previous replication stream are durable. Before
                // that, the store's list of inodes would miss the inodes that those records add.
                if self
                    .replication
                    .last_tickets
                    .get(&pg)
                    .is_some_and(|t| !self.store.is_durable(*t))
                {
                    return Err(Some(()));
                }
                let (here, _) = self.store.inodes_of_placement_group(pg, None, usize::MAX);
                self.incoming_copy(pg).ok_or(None)?.unconfirmed_scopes = here.into_iter().collect();
                Ok(None)
            }
            ReplicationOp::Inode(inode, chunks, more) => {
                let copy = self.incoming_copy(pg).ok_or(None)?;
                copy.announced_chunks.extend(chunks);
                if *more {
                    return Ok(None);
                }
                let named = copy.announced_chunks.clone();
                let last = self.drop_unannounced_chunks(scope(*inode), &named)?;
                let copy = self.incoming_copy(pg).ok_or(None)?;
                copy.announced_chunks.clear();
                copy.unconfirmed_scopes.remove(&scope(*inode));
                Ok(last)
            }
            ReplicationOp::Windows(entries) if self.incoming_copy(pg).is_some() => {
                let copy = self.incoming_copy(pg).ok_or(None)?;
                if copy.window_entries.len() + entries.len() > COPY_WINDOW_CHUNKS_MAX {
                    return Err(None);
                }
                for e in entries {
                    copy.window_entries.entry((e.inode, e.chunk)).or_default().push(*e);
                }
                Ok(None)
            }
            ReplicationOp::Windows(entries) => {
                self.store.take_windows(pg, epoch, entries).map_err(wait)
            }
            ReplicationOp::Stage { crcs, .. } => {
                let MutationState::Staged(staged) =
                    std::mem::replace(&mut item.state, MutationState::Plain)
                else {
                    return Err(None);
                };
                let copy = self.incoming_copy(pg).ok_or(None)?;
                copy.staged.push(staged);
                copy.crcs.extend(crcs);
                Ok(None)
            }
            ReplicationOp::Chunk(list) => {
                let Some(mut copy) =
                    self.replication.incoming_streams.get_mut(&pg).and_then(|f| f.copy.take())
                else {
                    return Err(None);
                };
                let mut pins = copy.pins.clone();
                pins.extend(list.pinned_generation);
                let left = list.is_last_list.then(|| pins.clone());
                let key = (list.inode, list.chunk);
                let entries = copy.window_entries.get(&key).cloned().unwrap_or_default();
                let done = self.store.copy_list(list, &copy.staged, &copy.crcs, left, entries);
                if let Ok(ticket) = &done {
                    copy.last_chunk_ticket = Some(*ticket);
                    copy.pins = pins;
                    let numbers =
                        |e: &CopiedExtent| e.first_staged_block..e.first_staged_block + e.blocks;
                    copy.used_staged_blocks.extend(list.extents.iter().flat_map(numbers));
                }
                if done.is_ok() && list.is_last_list {
                    copy.window_entries.remove(&key);
                    self.store.finish_staging(std::mem::take(&mut copy.staged));
                    copy.crcs.clear();
                    copy.pins.clear();
                    copy.used_staged_blocks.clear();
                }
                if let Some(follow) = self.replication.incoming_streams.get_mut(&pg) {
                    follow.copy = Some(copy);
                }
                done.map(Some).map_err(wait)
            }
            ReplicationOp::InodeState(state) => {
                self.store.copy_scope(pg, state).map(Some).map_err(wait)
            }
            ReplicationOp::End => self.end_copy(pg),
            ReplicationOp::Seal(inode, g) => self.store.seal(scope(*inode), *g).map_err(wait),
            ReplicationOp::FlushDone(done) => self.store.flush_done(pg, done).map_err(wait),
            ReplicationOp::FlushAborted(inode, g) => {
                self.store.flush_aborted(scope(*inode), *g).map_err(wait)
            }
            ReplicationOp::Layout { inode, version, content, valid_bytes, truncates } => {
                let base = BaseLayout { content: *content, valid_bytes: *valid_bytes };
                let (version, truncates) = (*version, truncates.clone());
                let layout = LayoutUpdate { scope: scope(*inode), version, base, truncates };
                self.store.apply_layout(&layout).map_err(wait)
            }
            ReplicationOp::Drop(inode) => self.store.drop_inode(scope(*inode)).map_err(wait),
            ReplicationOp::Freeze(epoch) => self.store.freeze(pg, *epoch).map_err(wait),
        }
    }

    fn incoming_copy(&mut self, pg: PgId) -> Option<&mut IncomingCopy> {
        self.replication.incoming_streams.get_mut(&pg)?.copy.as_mut()
    }

    /// Finishes a received copy of a placement group: drops the inodes that the primary did not
    /// send, and journals the remaining deduplication entries.
    fn end_copy(&mut self, pg: PgId) -> Result<Option<Ticket>, Option<()>> {
        let wait = |e: ControlError| match e {
            ControlError::Wait(_) => Some(()),
            _ => None,
        };
        let copy = self.incoming_copy(pg).ok_or(None)?;
        // This stream changed an inode that the primary then left out of the copy. Fail, because
        // only a new copy can make both sides agree.
        if copy.unconfirmed_scopes.iter().any(|scope| copy.mutated_scopes.contains(scope)) {
            return Err(None);
        }
        // If the store makes one of these drops wait, the whole function runs again later. That is
        // safe, because repeating a completed drop changes nothing.
        let mut last = None;
        for scope in copy.unconfirmed_scopes.clone() {
            last = last.max(self.drop_unannounced_chunks(scope, &BTreeSet::new())?);
            last = last.max(self.store.drop_inode(scope).map_err(wait)?);
        }
        let epoch = self.replication.incoming_streams.get(&pg).map(|f| f.epoch).ok_or(None)?;
        let copy = self.incoming_copy(pg).ok_or(None)?;
        let rest: Vec<DedupEntry> = copy.window_entries.values().flatten().copied().collect();
        for page in rest.chunks(WINDOW_PAGE) {
            last = last.max(self.store.take_windows(pg, epoch, page).map_err(wait)?);
        }
        if let Some(follow) = self.replication.incoming_streams.get_mut(&pg) {
            follow.copy = None;
        }
        Ok(last)
    }

    /// Drops the unflushed data of an inode's chunks that are not in `named`, the chunks that the
    /// primary announced. One journal record per chunk drops the data and replaces the chunk's
    /// deduplication entries.
    fn drop_unannounced_chunks(
        &mut self,
        scope: Scope,
        named: &BTreeSet<ChunkIndex>,
    ) -> Result<Option<Ticket>, Option<()>> {
        let mut last = None;
        for chunk in self.store.unflushed_chunks(scope) {
            if named.contains(&chunk) {
                continue;
            }
            let key = (scope.inode, chunk);
            let copy = self.incoming_copy(scope.pg).ok_or(None)?;
            let entries = copy.window_entries.get(&key).cloned().unwrap_or_default();
            let done = self.store.install_empty_chunk_copy(scope.inode, chunk, entries);
            let ticket = done.map_err(|e| match e {
                ControlError::Wait(_) => Some(()),
                _ => None,
            })?;
            self.incoming_copy(scope.pg).ok_or(None)?.window_entries.remove(&key);
            last = last.max(Some(ticket));
        }
        Ok(last)
    }

    /// Acks an appended mutation to the primary as soon as the mutation and all earlier ones of its
    /// stream are durable.
    fn reply_when_durable(&mut self, pg: PgId, reply_to: ReplyTo, ticket: Option<Ticket>) {
        let Some(follow) = self.replication.incoming_streams.get_mut(&pg) else {
            return self.io.refuse(reply_to, Refusal::of(Status::StaleEpoch));
        };
        follow.last_ticket = follow.last_ticket.max(ticket);
        match follow.last_ticket {
            Some(last) if !self.store.is_durable(last) => {
                self.io.wait_ticket(last, Waiter::Shipped(reply_to));
            }
            _ => self.io.reply(reply_to, Status::Ok, Vec::new()),
        }
    }
}

/// Whether the store ignores this mutation for an unknown inode. Such a mutation must wait until
/// the copied chunks before it are durable, because only then does the store know them. Otherwise a
/// removal right behind an inode's first chunk would do nothing, and the chunk would stay.
fn needs_known_inode(ship: &ReplicationOp) -> bool {
    let of_flush = matches!(
        ship,
        ReplicationOp::Seal(..) | ReplicationOp::FlushDone(_) | ReplicationOp::FlushAborted(..)
    );
    of_flush || matches!(ship, ReplicationOp::Layout { .. } | ReplicationOp::Drop(_))
}

/// Returns the inode that a replicated write, seal, flush result or file layout changes. `None` for
/// all other messages.
fn changed_inode(ship: &ReplicationOp) -> Option<InodeId> {
    match ship {
        ReplicationOp::Write(w) => Some(w.inode),
        ReplicationOp::Seal(inode, _)
        | ReplicationOp::FlushAborted(inode, _)
        | ReplicationOp::Layout { inode, .. } => Some(*inode),
        ReplicationOp::FlushDone(done) => Some(done.inode),
        _ => None,
    }
}

fn write_op(w: &ReplicatedWrite) -> WriteOp {
    WriteOp {
        inode: w.inode,
        chunk: w.chunk,
        offset: w.offset,
        len: w.len,
        generation: w.generation,
        session: w.session,
        sequence: w.sequence,
        answered_below: w.answered_below,
        base: BaseLayout::default(),
    }
}

/// Whether the payload matches the checksums in the body.
fn payload_matches_checksums<B: Buffer>(ship: &ReplicationOp, payload: Option<&B>) -> bool {
    let crcs = match ship {
        ReplicationOp::Write(w) => {
            let end = u64::from(w.offset) + u64::from(w.len);
            let first = u64::from(w.offset) / BLOCK as u64;
            let blocks = end.div_ceil(BLOCK as u64) - first;
            if w.len == 0 || blocks != w.crcs.len() as u64 {
                return false;
            }
            &w.crcs
        }
        ReplicationOp::Stage { crcs, .. } if crcs.len() <= STAGE_BLOCKS_MAX => crcs,
        ReplicationOp::Stage { .. } => return false,
        _ => return payload.is_none(),
    };
    let Some(bytes) = payload.map(Buffer::bytes) else { return false };
    bytes.len() >= crcs.len() * BLOCK
        && bytes.chunks(BLOCK).zip(crcs).all(|(block, crc)| crc32c(block) == *crc)
}
