//! [`Core`] decides what one core of a data node does with a frame, without any I/O.
//!
//! [`Event`]s go in, [`Command`]s come out. The core has no clock (callers pass `now_ms`), no
//! randomness, no socket and no file. `ebb-store` is responsible for the order of writes on the
//! device and for recovery. This module follows the protocol:
//! * It serves a request only with a live lease, equal epochs, a presented grant and the newest
//!   layout (I5, I12, PROTOCOL §2, §4, §6), checked when it comes *and* before the reply.
//! * It answers a write when the store reports that the write's record is durable, in journal order
//!   (I1), and applies it once per (session, sequence) (I7).
//! * It answers a read with blocks whose checksum it verified (I10), with known zeros (I4), or with
//!   bytes that were fetched under If-Match from the object in the signed layout (PROTOCOL §9).
//! * Every table is bounded (I9): requests, grants, layouts, fills, uploads. Buffers come from the
//!   caller, and a request that waits too long for one is answered `Busy`.
//!
//! # The path of a write
//!
//! 1. The client first presents its grant: `present.rs` verifies it, and `grants.rs` remembers it.
//! 2. [`Core::handle`] gets the write as an [`Event`] (`event.rs`), and passes it to `write.rs`.
//! 3. `admit.rs` checks grant and layout, and `placement.rs` checks lease and epoch.
//! 4. `write.rs` gets a plan from the store. If blocks are short, `space.rs` evicts. If a partly
//!    written block is only in S3, `fill.rs` fetches it.
//! 5. `journal.rs` makes the record durable, and `replica/` sends the write to the backups. Then
//!    `write.rs` replies.
//!
//! A read goes from `read.rs` to `assembly.rs`, which takes blocks from `dram.rs`, the device or
//! `fill.rs`. Requests of the metadata leader go to `control.rs`, and uploads from there to
//! `upload.rs`. All of them queue their commands in `io.rs`, with the types of `pending.rs`.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod admit;
mod assembly;
mod batch_cache;
mod buffer;
mod call;
mod capacity;
mod control;
mod dram;
mod event;
mod fill;
mod grants;
mod io;
mod journal;
mod lru;
mod parts;
mod peer_read;
mod pending;
mod placement;
mod present;
mod read;
mod replica;
mod scrub;
mod space;
mod upload;
mod warm;
mod write;

pub use buffer::Buffer;
pub use call::*;
pub use event::*;

use assembly::Assembly;
use control::ControlTask;
use ebb_dataplane_protocol::auth::{ClusterKey, Role};
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::replica::MembershipRequests;
use ebb_dataplane_protocol::{ChunkIndex, ClusterId, InodeId, MapVersion, Opcode, PgId, Status};
use ebb_store::Store;
use grants::Grants;
use lru::Lru;
use pending::{
    AssemblyId, ControlId, FillTaskId, Pending, ReplyTo, UploadId, WAIT_TIMEOUT_MS, Waiter,
    WriteKey,
};
use placement::{Placement, Refusal};
pub use scrub::{SCRUB_BYTES_PER_S, SCRUB_REST_S};
use std::collections::{BTreeMap, VecDeque};
pub(crate) use upload::SMALL_PUT_RESERVE_BYTES;
use upload::{PutTask, Upload, UploadQueue};
use warm::{WarmId, WarmTask};
use write::WriteTask;

/// Maximum number of requests in progress on a core. Further requests are answered `Busy`.
pub(crate) const REQUESTS_MAX: usize = 8192;
/// How many dropped inodes are remembered, so that a delayed write does not bring one back.
const DROPPED_INODES_MAX: usize = 65_536;
/// The default of [`CoreLimits::uploads`].
const UPLOADS_MAX: usize = 16;
/// How long a client should wait before it retries after an ordinary `Busy`, in ms.
const BUSY_RETRY_AFTER_MS: u32 = 20;

/// Limits of a core.
#[derive(Clone, Copy, Debug)]
pub struct CoreLimits {
    /// Maximum number of bytes of upload bodies in memory, not counting the reserve for small PUTs.
    /// One upload is always allowed, whatever its size.
    pub flush_bytes: u64,
    /// Maximum number of small PUTs in progress. Large PUTs and part uploads together have a
    /// separate limit of the same number.
    pub uploads: usize,
    /// Maximum number of presented grants that the core remembers.
    pub grants: usize,
    /// Maximum number of file layouts that the core remembers.
    pub layouts: usize,
    /// Size in bytes of the in-memory cache of blocks that are read often; 0 disables that cache.
    pub dram_bytes: u64,
    /// How many bytes per second the background scrub compares with their checksums; 0: no scrub.
    pub scrub_bytes_per_s: u64,
    /// The pause between two scrubs of the device, in ms.
    pub scrub_rest_ms: u64,
}

impl Default for CoreLimits {
    fn default() -> Self {
        Self {
            flush_bytes: 64 << 20,
            uploads: UPLOADS_MAX,
            grants: grants::GRANTS_MAX,
            layouts: grants::LAYOUTS_MAX,
            dram_bytes: 0,
            scrub_bytes_per_s: SCRUB_BYTES_PER_S,
            scrub_rest_ms: SCRUB_REST_S * 1000,
        }
    }
}

/// What a core reports to the heartbeat.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The core's counters of requests, bytes and space.
    pub stats: CoreStats,
    /// The version of the core's cluster map.
    pub map_version: MapVersion,
    /// The placement groups in which this core has dirty data, or data pinned for a flush.
    pub dirty_groups: Vec<PgId>,
    /// The changes to the members of placement groups that the core requests from the metadata
    /// plane.
    pub requests: MembershipRequests,
}

/// A task that waits for a buffer.
#[derive(Clone, Copy, Debug)]
enum BufferWaiter {
    Assembly(AssemblyId),
    Edge(WriteKey, usize),
    Fill(FillTaskId),
}

/// One core of a data node.
pub struct Core<B> {
    store: Store,
    dram: dram::Dram<B>,
    key: ClusterKey,
    cluster: ClusterId,
    limits: CoreLimits,
    buffers: Box<dyn Buffers<B>>,
    grants: Grants,
    dropped_inodes: Lru<InodeId, ()>,
    placement: Placement,
    /// Number of cluster maps in which this core began a new term as primary of some placement
    /// group.
    primary_terms_begun: u64,
    /// The core's counters. `reactor_glue` updates those that count connections and frames.
    pub stats: CoreStats,
    now_ms: u64,
    io: io::Io<B>,
    buffer_waiters: VecDeque<(BufferWaiter, u64)>,
    assemblies: HashMap<AssemblyId, Assembly<B>>,
    reads: HashMap<u64, read::ReadTask>,
    /// Completed reads whose reply waits until the other members of the placement group have acked
    /// the data.
    parked_reads: HashMap<u64, (read::ReadTask, assembly::AssembledBlocks<B>)>,
    writes: HashMap<WriteKey, WriteTask<B>>,
    /// Writes that cannot start yet, in one queue per chunk, oldest first.
    waiting_writes: BTreeMap<(InodeId, ChunkIndex), VecDeque<WriteKey>>,
    retry_waiting_writes: bool,
    space: space::Space,
    fills: fill::Fills<B>,
    control_tasks: HashMap<ControlId, ControlTask>,
    parked_controls: VecDeque<ControlId>,
    requests_awaiting_map: VecDeque<control::RequestAwaitingMap>,
    put_tasks: HashMap<u64, PutTask>,
    uploads: HashMap<UploadId, Upload<B>>,
    upload_queue: UploadQueue,
    warm_tasks: HashMap<WarmId, WarmTask>,
    journal: journal::JournalDriver,
    scrub: scrub::Scrub,
    peer_read_state: peer_read::PeerReadState,
    served_peer_reads: HashMap<u64, peer_read::ServedPeerRead>,
    replication: replica::Replication<B>,
}

impl<B: Buffer> Core<B> {
    /// Makes a core over an open store.
    pub fn new(
        store: Store,
        key: ClusterKey,
        cluster: ClusterId,
        limits: CoreLimits,
        buffers: Box<dyn Buffers<B>>,
    ) -> Self {
        let stats =
            CoreStats { capacity_bytes: store.stats().capacity_bytes, ..CoreStats::default() };
        Self {
            store,
            key,
            cluster,
            buffers,
            dram: dram::Dram::new(limits.dram_bytes),
            grants: Grants::new(limits.grants, limits.layouts),
            limits,
            dropped_inodes: Lru::new(DROPPED_INODES_MAX),
            placement: Placement::default(),
            primary_terms_begun: 0,
            stats,
            now_ms: 0,
            io: io::Io::new(),
            buffer_waiters: VecDeque::new(),
            assemblies: HashMap::default(),
            reads: HashMap::default(),
            parked_reads: HashMap::default(),
            writes: HashMap::default(),
            waiting_writes: BTreeMap::new(),
            retry_waiting_writes: false,
            space: space::Space::default(),
            fills: fill::Fills::new(),
            control_tasks: HashMap::default(),
            parked_controls: VecDeque::new(),
            requests_awaiting_map: VecDeque::new(),
            put_tasks: HashMap::default(),
            uploads: HashMap::default(),
            upload_queue: UploadQueue::default(),
            warm_tasks: HashMap::default(),
            journal: journal::JournalDriver::default(),
            scrub: scrub::Scrub::default(),
            peer_read_state: peer_read::PeerReadState::default(),
            served_peer_reads: HashMap::default(),
            replication: replica::Replication::default(),
        }
    }

    /// Handles one event. The resulting commands are queued until the caller takes them with
    /// [`Core::drain`].
    pub fn handle(&mut self, now_ms: u64, event: Event<B>) {
        self.now_ms = self.now_ms.max(now_ms);
        match event {
            Event::Request(request) => self.handle_request(request),
            Event::Read { token, buf, ok } => self.on_device_read_done(token, buf, ok),
            Event::Written { token, ok } => self.on_device_write_done(token, ok),
            Event::Job(done) => self.on_s3_job_done(done),
            Event::Answer(answer) => self.on_peer_answer(answer),
            Event::Placement { me, map, lease_until_ms } => {
                let before = self.placement.map();
                self.placement.update(me, map, lease_until_ms);
                if self.placement.began_term_since(before.as_deref()) {
                    // This core has become primary of a placement group in which the remembered
                    // file layouts were never journaled. So clients must present every layout
                    // again, including layouts that are being presented now.
                    self.grants.invalidate_layouts_before(self.placement.version());
                    self.primary_terms_begun += 1;
                }
                self.forget_empty_scopes(before.as_deref());
                self.record_former_primaries(before);
                self.thaw_returned_groups();
                self.follower().update_incoming_streams();
                self.with_primary(|primary| primary.update_terms());
                self.follower().resume_map_waiters();
                self.resume_map_waiters();
            }
        }
    }

    /// Allows writes again in each placement group that was frozen to move away, but came back
    /// before this core was told to release it. Such a freeze belongs to an older epoch. If the
    /// freeze cannot be lifted now, the next heartbeat tries again.
    fn thaw_returned_groups(&mut self) {
        for pg in self.placement.groups() {
            let Some(frozen) = self.store.frozen(pg) else { continue };
            if self.placement.epoch_if_primary(pg).is_some_and(|own| own > frozen) {
                // The result can be ignored: only clients' writes depend on the thaw, and clients
                // retry them.
                drop(self.store.thaw(pg, frozen));
            }
        }
    }

    /// Ends one turn of the event loop: retries waiting tasks, closes the journal batch, and
    /// advances the checkpoint.
    pub fn end_turn(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        self.retry_buffer_waiters();
        self.retry_writes();
        self.retry_controls();
        self.follower().advance_all_streams();
        self.with_primary(|primary| primary.drive_copies());
        self.start_uploads();
        self.evict_in_advance();
        self.start_next_scrub_read();
        self.expire_handover_cache();
        self.with_journal(|journal| journal.drive());
        self.expire_waiting_requests();
    }

    /// Gives early notice that the device write with `token` succeeded. Returns `true` if that
    /// write was a journal batch and the write of the next batch is now among the commands. The
    /// caller should then submit the commands before it passes the completion to [`Core::handle`],
    /// so that the device works meanwhile. Calling this is optional.
    pub fn batch_written(&mut self, token: Token) -> bool {
        self.with_journal(|journal| journal.batch_written(token))
    }

    /// Takes the commands collected so far.
    pub fn drain(&mut self) -> std::vec::Drain<'_, Command<B>> {
        for command in &self.io.commands {
            match command {
                Command::Write { offset, range, .. } => {
                    self.dram.invalidate_range(*offset, range.len())
                }
                Command::WriteMeta { offset, bytes, .. } => {
                    self.dram.invalidate_range(*offset, bytes.len())
                }
                _ => {}
            }
        }
        self.io.commands.drain(..)
    }

    /// Whether some task needs a retry that no completion will trigger. The caller should then call
    /// [`Core::end_turn`] soon.
    pub fn wants_turn(&self) -> bool {
        !self.buffer_waiters.is_empty()
            || !self.waiting_writes.is_empty()
            || !self.parked_controls.is_empty()
            || !self.requests_awaiting_map.is_empty()
            || self.replication.has_work()
    }

    /// Whether a waiting write can continue now. The caller should then call [`Core::end_turn`]
    /// without sleeping.
    pub fn has_runnable_write(&self) -> bool {
        self.retry_waiting_writes && !self.waiting_writes.is_empty()
    }

    /// Whether nothing is in progress: all requests are answered and the journal is quiet.
    pub fn is_idle(&self) -> bool {
        self.io.unanswered_requests == 0
            && self.io.pending_by_token.is_empty()
            && self.io.waiters_by_ticket.is_empty()
            && self.fills.tasks.is_empty()
    }

    /// Counts of everything in progress, in one line, for logs.
    pub fn in_progress(&self) -> String {
        format!(
            "requests {} pending {} tickets {} starved {} assemblies {} writes {} waiting {} fills {} \
             controls {} parked {} uploads {} warms {} journal {:?} store {:?}",
            self.io.unanswered_requests,
            self.io.pending_by_token.len(),
            self.io.waiters_by_ticket.len(),
            self.buffer_waiters.len(),
            self.assemblies.len(),
            self.writes.len(),
            self.waiting_writes.len(),
            self.fills.tasks.len(),
            self.control_tasks.len(),
            self.parked_controls.len(),
            self.uploads.len(),
            self.warm_tasks.len(),
            self.journal,
            self.store.stats(),
        )
    }

    /// Whether the node's lease to serve requests is still valid at `now_ms`.
    pub fn is_lease_valid(&self, now_ms: u64) -> bool {
        self.placement.is_lease_valid(now_ms)
    }

    /// Moves the expiry of the node's lease `ms` earlier. The caller does this after a stall of the
    /// process that its clock did not count.
    pub fn shorten_lease(&mut self, ms: u64) {
        self.placement.shorten_lease(ms);
    }

    /// Whether the device failed.
    pub fn failed(&self) -> bool {
        self.store.failed()
    }

    /// Returns this core's part of the next heartbeat: its counters, its placement groups with
    /// dirty data, and its membership requests.
    pub fn report(&self) -> Report {
        let dirty_groups = self
            .placement
            .groups()
            .filter(|pg| {
                let held = self.store.pg_status(*pg);
                held.dirty_bytes > 0 || held.pins > 0
            })
            .collect();
        Report {
            stats: self.current_stats(),
            map_version: self.placement.version(),
            dirty_groups,
            requests: MembershipRequests {
                new_primary_terms: self.request_new_terms().into_iter().collect(),
                ..self.replication.membership_requests(&self.placement, self.now_ms)
            },
        }
    }

    fn current_stats(&self) -> CoreStats {
        let s = self.store.stats();
        CoreStats {
            capacity_bytes: s.capacity_bytes,
            dirty_bytes: s.dirty_bytes,
            clean_bytes: s.clean_bytes,
            pins: s.pinned_inodes,
            journal_batches: s.batches,
            journal_records: s.records,
            pressure_permille: self.pressure_permille(&s),
            members_syncing: self.replication.members_syncing(),
            dram_bytes: self.dram.bytes(),
            refused_frames: self.stats.refused_frames + self.io.bad_requests,
            evicted_bytes: self.space.evicted_bytes,
            ..self.stats
        }
    }

    /// Drops the entries for detecting repeated writes (deduplication windows) of the sessions that
    /// were opened with an access token and have ended.
    pub(crate) fn forget_sessions(
        &mut self,
        sessions: &ebb_dataplane_protocol::auth::LiveSessions,
    ) {
        self.store.forget_sessions(|id| sessions.has_ended(id));
    }

    // --- requests -------------------------------------------------------------------------------

    fn handle_request(&mut self, r: Request<B>) {
        let reply_to = ReplyTo { conn: r.conn, header: r.header };
        self.io.unanswered_requests += 1;
        if r.header.is_reply() {
            return self.io.refuse(reply_to, Refusal::of(Status::BadRequest));
        }
        if self.io.unanswered_requests > REQUESTS_MAX {
            return self.io.refuse(reply_to, Refusal::after(Status::Busy, BUSY_RETRY_AFTER_MS));
        }
        let allowed = match r.header.opcode {
            Opcode::Ping => true,
            Opcode::PresentGrant | Opcode::Read | Opcode::Write => r.peer.role == Role::Client,
            // Control requests come from the metadata plane. Operators' tools may send only the
            // request for counters.
            Opcode::Control => match r.peer.role {
                Role::Meta => true,
                Role::Controller => control::is_stats_request(&r.body),
                _ => false,
            },
            Opcode::PeerRead => r.peer.role == Role::Node,
            Opcode::Replicate => r.peer.role == Role::Node,
            Opcode::Hello | Opcode::Meta | Opcode::Raft => {
                return self.io.refuse(reply_to, Refusal::of(Status::BadRequest));
            }
        };
        if !allowed {
            self.stats.refused_frames += 1;
            return self.io.refuse(reply_to, Refusal::of(Status::Forbidden));
        }
        match r.header.opcode {
            Opcode::PresentGrant => self.handle_present_grant(reply_to, r.peer, &r.body),
            Opcode::Read => self.read(reply_to, r.peer, &r.body),
            Opcode::Write => self.write(reply_to, r.peer, &r.body, r.payload),
            Opcode::Control => self.handle_control_request(reply_to, &r.body),
            Opcode::PeerRead => self.serve_peer_read(reply_to, &r.body),
            Opcode::Replicate => self.follower().replicate(reply_to, r.peer, &r.body, r.payload),
            _ => self.io.reply(reply_to, Status::Ok, Vec::new()),
        }
    }

    // --- completions -----------------------------------------------------------------------------

    fn on_device_read_done(&mut self, token: Token, buf: B, ok: bool) {
        match self.io.pending_by_token.remove(&token) {
            Some(Pending::TargetBufferRead(id, piece)) => {
                self.on_target_read_done(id, piece, buf, ok)
            }
            Some(Pending::TemporaryBufferRead(id, piece)) => {
                self.on_temporary_read_done(id, piece, buf, ok)
            }
            Some(Pending::EdgeRead(key, edge)) => self.on_edge_read_done(key, edge, buf, ok),
            Some(Pending::Journal(step)) => self.with_journal(|j| j.read_done(step, buf, ok)),
            Some(Pending::Scrub(piece)) => self.on_scrub_read_done(piece, &buf, ok),
            Some(Pending::CopyRead(stream, piece)) => {
                self.with_primary(|primary| primary.on_copy_read_done(stream, piece, buf, ok))
            }
            other => debug_assert!(false, "a read completion for {other:?}"),
        }
    }

    fn on_device_write_done(&mut self, token: Token, ok: bool) {
        let what = self.io.pending_by_token.remove(&token);
        if !ok {
            self.fail_store("a device write or sync failed");
        }
        match what {
            Some(Pending::WriteData(key)) => self.on_data_written(key),
            Some(Pending::FillData(no)) => self.with_filler(|filler| filler.on_fill_written(no)),
            Some(Pending::ShippedData(reply_to)) => self.follower().on_mutation_written(reply_to),
            Some(Pending::Journal(step)) => {
                let tickets = self.with_journal(|journal| journal.step_done(step));
                debug_assert!(tickets.is_sorted());
                tickets.into_iter().for_each(|ticket| self.on_ticket_durable(ticket));
            }
            other => debug_assert!(false, "a write completion for {other:?}"),
        }
    }

    fn on_s3_job_done(&mut self, done: JobDone<B>) {
        match done {
            JobDone::Fetched { token, buf, result } => {
                match self.io.pending_by_token.remove(&token) {
                    Some(Pending::Fetch(no)) => {
                        self.handle_fill_answer(no, |filler| filler.on_fetch_done(no, buf, result))
                    }
                    other => debug_assert!(false, "a fetch completion for {other:?}"),
                }
            }
            JobDone::Stored { token, outcome } => match self.io.pending_by_token.remove(&token) {
                Some(Pending::Upload(id)) => self.on_upload_done(id, outcome),
                other => debug_assert!(false, "a store completion for {other:?}"),
            },
        }
    }

    fn on_peer_answer(&mut self, answer: Answer<B>) {
        match self.io.pending_by_token.remove(&answer.token) {
            Some(Pending::PeerRead(no, pg)) => {
                self.handle_fill_answer(no, |filler| filler.former_primary_answered(no, pg, answer))
            }
            Some(Pending::ReplicationCall(pg, member, stream, what)) => {
                self.with_primary(|primary| {
                    primary.on_member_answer(pg, member, stream, what, &answer)
                });
            }
            other => debug_assert!(false, "an answer for {other:?}"),
        }
    }

    fn run_waiter(&mut self, waiter: Waiter) {
        match waiter {
            Waiter::Write(key) => self.on_write_durable(key),
            Waiter::Control(id) => self.on_control_durable(id),
            Waiter::Fill(no) => self.with_filler(|filler| filler.on_fill_durable(no)),
            Waiter::Space => self.on_eviction_durable(),
            Waiter::Repair(id) => self.restart_assembly(id),
            Waiter::RepairWrite(key) => self.restart_write(key),
            Waiter::Read(id) => self.resume_parked_read(id),
            Waiter::Shipped(reply_to) => self.io.reply(reply_to, Status::Ok, Vec::new()),
        }
    }

    /// Stops the store after a device error: writes end in `Io`, and nothing more is journaled.
    fn fail_store(&mut self, why: &'static str) {
        if !self.store.failed() {
            self.store.fail();
            self.io.commands.push(Command::Failed(why));
        }
        self.fail_waiting_requests();
    }

    // --- waiting ---------------------------------------------------------------------------------

    fn wait_for_buffer(&mut self, who: BufferWaiter) {
        self.buffer_waiters.push_back((who, self.now_ms));
    }

    fn retry_buffer_waiters(&mut self) {
        // Try each task that waits for a buffer once, oldest first. A task that gets no buffer goes
        // back into the queue.
        for _ in 0..self.buffer_waiters.len() {
            let Some((who, since)) = self.buffer_waiters.pop_front() else { break };
            let settled = match who {
                BufferWaiter::Assembly(id) => self.start_assembly(id),
                BufferWaiter::Edge(key, edge) => self.start_edge(key, edge),
                BufferWaiter::Fill(no) => self.with_filler(|filler| filler.start_fill(no)),
            };
            if !settled {
                self.buffer_waiters.push_back((who, since));
            }
        }
    }

    /// Answers `Busy` to requests that waited too long for a buffer, for another write or for a
    /// cluster map. Cache fills go on waiting for a buffer, because no single request owns them.
    fn expire_waiting_requests(&mut self) {
        let now = self.now_ms;
        let late = |since: u64| now >= since.saturating_add(WAIT_TIMEOUT_MS);
        let mut i = 0;
        while i < self.buffer_waiters.len() {
            let (who, since) = self.buffer_waiters[i];
            if late(since) && self.fail_buffer_waiter(who) {
                self.buffer_waiters.remove(i);
            } else {
                i += 1;
            }
        }
        self.expire_writes();
        self.expire_map_waiters();
        self.follower().expire_map_waiters();
    }

    fn fail_buffer_waiter(&mut self, who: BufferWaiter) -> bool {
        let busy = Refusal::after(Status::Busy, BUSY_RETRY_AFTER_MS);
        match who {
            BufferWaiter::Assembly(id) => self.give_up_assembly(id),
            BufferWaiter::Edge(key, _) => {
                self.fail_write(key, busy);
                true
            }
            BufferWaiter::Fill(_) => false,
        }
    }
}
