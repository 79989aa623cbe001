//! [`Core`] is the logic of one data node thread: it decides what to do with each request, without
//! doing any I/O.
//!
//! [`CoreEvent`]s go in, [`IoCommand`]s come out. The core has no clock (callers pass `now_ms`), no
//! randomness, no socket and no file. `ebb-store` is responsible for the order of writes on the
//! device and for recovery. The core keeps these rules of the protocol:
//!
//! - It serves a request only with a valid lease, in the placement group's current epoch, under a
//!   signed access grant, and with the file's newest layout (I5, I12, PROTOCOL R1, R2, R11–R17,
//!   R21–R27). It checks this when the request arrives, and checks lease and epoch again before the
//!   reply.
//! - It answers a write when the store reports that the write's record is durable, in journal order
//!   (I1). It applies each write once per (session, sequence) (I7).
//! - It answers a read with blocks whose checksum it verified (I10), with the zeros of known holes
//!   (I4), or with bytes that were fetched under If-Match from the S3 object that the grant names
//!   (PROTOCOL R34–R37).
//! - Every table is bounded (I9): requests, grants, file layouts, S3 fetches, uploads. Buffers come
//!   from the caller, and a request that waits too long for a buffer is answered `Busy`.
//!
//! # The path of a write
//!
//! 1. The client first sends its signed access grant: `present.rs` verifies it, and `grants.rs`
//!    caches it.
//! 2. [`Core::handle_event`] gets the write as a [`CoreEvent`] (`event.rs`), and passes it to
//!    `write.rs`.
//! 3. `admit.rs` checks grant and file layout, and `placement.rs` checks lease and epoch.
//! 4. `write.rs` gets a plan from the store. If free blocks are short, `space.rs` evicts clean
//!    data. If a partly written block is only in S3, `fill.rs` fetches it. `user_space.rs` keeps
//!    one user from taking all blocks.
//! 5. `journal.rs` makes the record durable, and `replica/` sends the write to the backups. Then
//!    `write.rs` replies.
//!
//! A read goes from `read.rs` or `read_many.rs` to `assembly.rs`, which takes blocks from
//! `dram.rs`, the device or `fill.rs`; `readahead.rs` fetches more for sequential readers, and
//! `first_read.rs` notes what the metadata leader's prefetcher must know. Requests from that leader
//! go to `control.rs`, and from there to `control_steps.rs`, `warm.rs` or `upload.rs`. All of these
//! modules queue their commands in `io.rs`, with the types of `pending.rs`.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod admit;
mod assembly;
mod batch_cache;
mod buffer;
mod call;
mod capacity;
mod control;
mod control_steps;
mod dram;
mod event;
mod fill;
mod fill_write;
mod first_read;
mod grants;
mod io;
mod journal;
mod keep;
mod lru;
mod parts;
mod peer_read;
mod pending;
mod placement;
mod present;
mod read;
mod read_many;
mod readahead;
mod replica;
mod scrub;
mod space;
mod upload;
mod user_space;
mod warm;
mod write;

pub use buffer::Buffer;
pub use call::*;
pub use event::*;

use assembly::BlockRangeRead;
use control_steps::PendingControlRequest;
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::replica::PgMembershipRequestLists;
use ebb_dataplane_protocol::{
    ChunkIndex, ClusterId, InodeId, MapVersion, Opcode, PgId, ProtocolVersion, ReplyStatus,
};
use ebb_store::Store;
use grants::GrantCache;
use lru::Lru;
pub use peer_read::PeerReadSources;
use pending::{
    BLOCKED_REQUEST_TIMEOUT_MS, BlockRangeReadId, CacheFillTaskId, ControlRequestId,
    DurabilityWaiter, PendingIo, ReplyTo, UploadId, WriteTaskId,
};
use placement::{ClusterMapView, RequestRefusal};
pub use scrub::{SCRUB_BYTES_PER_S, SCRUB_PAUSE_BETWEEN_PASSES_S};
use std::collections::{BTreeMap, VecDeque};
use upload::{PutObjectsTask, Upload, UploadQueues};
pub(crate) use upload::{SMALL_PUT_RESERVED_MEMORY_BYTES, UPLOAD_BYTES_PER_BUCKET_MIN};
use warm::{CacheWarmTask, CacheWarmTaskId};
use write::WriteTask;

/// Maximum number of requests in progress on a core. Further requests are answered `Busy`.
pub(crate) const REQUESTS_IN_FLIGHT_PER_CORE_MAX: usize = 8192;
/// Number of further requests that only servers may have in progress, so that a crowd of readers
/// doesn't stop flushes and replication (R180).
const RESERVED_REQUESTS: usize = 1024;
/// How many recently deleted inodes a core remembers. It refuses requests for these inodes, so that
/// a delayed write doesn't create data of a deleted file again.
const REMEMBERED_DROPPED_INODES_MAX: usize = 65_536;
/// Default for the maximum number of concurrent S3 uploads of one core. The limit applies
/// separately to small PUTs and to large uploads (see [`CoreLimits::uploads_in_flight_max`]).
const UPLOADS_IN_FLIGHT_MAX: usize = 48;

/// The resource limits of one data node core: for uploads to S3, in-memory caches, and the
/// background scrub.
#[derive(Clone, Copy, Debug)]
pub struct CoreLimits {
    /// Maximum number of bytes of S3 upload bodies in memory. Small PUTs have
    /// `SMALL_PUT_RESERVED_MEMORY_BYTES` of their own on top of this. One upload is always allowed,
    /// whatever its size.
    pub upload_buffer_bytes_max: u64,
    /// Bytes of buffers for fetches from S3 that the caller takes from the heap, beside its pool.
    pub fetch_heap_bytes: u64,
    /// Further bytes of upload bodies, for buckets that find all others in use (R243).
    pub extra_upload_bytes: u64,
    /// Maximum number of small PUTs in progress to one bucket. Large PUTs and part uploads together
    /// have a separate limit of the same number.
    pub uploads_in_flight_max: usize,
    /// Maximum number of signed access grants (clients' permissions to read or write a file) that
    /// the core caches.
    pub cached_grants_max: usize,
    /// Maximum number of files whose layout (backing S3 object and pending truncates) is cached in
    /// memory.
    pub cached_file_layouts_max: usize,
    /// Size in bytes of the in-memory cache of blocks that are read often; 0 disables that cache.
    pub dram_cache_bytes: u64,
    /// How many bytes per second the background scrub compares with their checksums; 0: no scrub.
    pub scrub_bytes_per_s: u64,
    /// The pause between two scrubs of the device, in ms.
    pub scrub_pause_between_passes_ms: u64,
}

impl Default for CoreLimits {
    fn default() -> Self {
        Self {
            upload_buffer_bytes_max: 64 << 20,
            fetch_heap_bytes: 0,
            extra_upload_bytes: UPLOAD_BYTES_PER_BUCKET_MIN,
            uploads_in_flight_max: UPLOADS_IN_FLIGHT_MAX,
            cached_grants_max: grants::CACHED_GRANTS_MAX,
            cached_file_layouts_max: grants::CACHED_FILE_LAYOUTS_MAX,
            dram_cache_bytes: 0,
            scrub_bytes_per_s: SCRUB_BYTES_PER_S,
            scrub_pause_between_passes_ms: SCRUB_PAUSE_BETWEEN_PASSES_S * 1000,
        }
    }
}

/// The state of one data node thread, which the node sends to the metadata leader in its next
/// heartbeat.
#[derive(Clone, Debug, Default)]
pub struct CoreHeartbeatReport {
    /// The core's counters of requests, bytes and space.
    pub stats: CoreStats,
    /// The version of the core's cluster map.
    pub map_version: MapVersion,
    /// The placement groups in which this core has dirty data, or blocks that it must keep
    /// unchanged until a running flush has uploaded them.
    pub dirty_pgs: Vec<PgId>,
    /// The placement groups of which this core has clean data, with its size.
    pub clean_bytes_by_pg: Vec<(PgId, u64)>,
    /// The changes to the members of placement groups that the core requests from the metadata
    /// plane.
    pub pg_membership_requests: PgMembershipRequestLists,
}

/// A task that waits for a buffer. A `Fill` may also wait for space on the device.
#[derive(Clone, Copy, Debug)]
enum BufferWaiter {
    Assembly(BlockRangeReadId),
    Edge(WriteTaskId, usize),
    Fill(CacheFillTaskId),
}

/// The state and logic of one data node thread (a "core"), which has its own TCP port and device
/// file. A `Core` does no I/O itself: it takes [`CoreEvent`]s and emits [`IoCommand`]s.
pub struct Core<B> {
    store: Store,
    dram_cache: dram::DramBlockCache<B>,
    cluster_key: ClusterKey,
    cluster_id: ClusterId,
    limits: CoreLimits,
    buffers: Box<dyn BufferAllocator<B>>,
    grant_cache: GrantCache,
    recently_dropped_inodes: Lru<InodeId, ()>,
    map_view: ClusterMapView,
    /// Counts the cluster maps that appointed or reappointed this core as primary of any placement
    /// group.
    primary_terms_begun: u64,
    /// The statistics counters of this data node thread. The I/O layer (`reactor_glue`) updates the
    /// counters of connections and frames.
    pub stats: CoreStats,
    now_ms: u64,
    io: io::IoTracker<B>,
    buffer_waiters_with_start_ms: VecDeque<(BufferWaiter, u64)>,
    block_range_reads: HashMap<BlockRangeReadId, BlockRangeRead<B>>,
    client_reads_by_id: HashMap<u64, read::ReadTask>,
    /// Client reads that have their data, but whose reply is held back. The data comes from writes
    /// that the placement group's backups have not acknowledged yet, so a failover could still undo
    /// it.
    reads_awaiting_replication_by_id: HashMap<u64, (read::ReadTask, assembly::BlockRangeData<B>)>,
    read_many_tasks: HashMap<u64, read_many::ReadManyTask<B>>,
    writes: HashMap<WriteTaskId, WriteTask<B>>,
    /// Writes that cannot start yet, in one queue per chunk, oldest first.
    waiting_writes_by_chunk: BTreeMap<(InodeId, ChunkIndex), VecDeque<WriteTaskId>>,
    should_retry_waiting_writes: bool,
    space_reclaim: space::SpaceReclaimState,
    keep: keep::KeepState,
    user_space: user_space::UserSpace,
    cache_fills: fill::CacheFillTable<B>,
    pending_control_requests: HashMap<ControlRequestId, PendingControlRequest>,
    blocked_control_requests: VecDeque<ControlRequestId>,
    cluster_map_waiters: VecDeque<control::ClusterMapWaiter>,
    put_tasks_by_id: HashMap<u64, PutObjectsTask>,
    uploads: HashMap<UploadId, Upload<B>>,
    upload_queues: UploadQueues,
    cache_warm_tasks: HashMap<CacheWarmTaskId, CacheWarmTask>,
    warm_queues: warm::WarmQueues,
    journal: journal::JournalIoState,
    scrub_state: scrub::ScrubState,
    peer_read_state: peer_read::PeerReadState,
    incoming_peer_reads_by_id: HashMap<u64, peer_read::IncomingPeerRead>,
    replication: replica::ReplicationState<B>,
}

impl<B: Buffer> Core<B> {
    /// Creates the state of one data node thread. `store` is the thread's on-device store, already
    /// opened.
    pub fn new(
        store: Store,
        cluster_key: ClusterKey,
        cluster_id: ClusterId,
        limits: CoreLimits,
        buffers: Box<dyn BufferAllocator<B>>,
    ) -> Self {
        let stats =
            CoreStats { capacity_bytes: store.stats().capacity_bytes, ..CoreStats::default() };
        Self {
            store,
            cluster_key,
            cluster_id,
            buffers,
            dram_cache: dram::DramBlockCache::new(limits.dram_cache_bytes),
            grant_cache: GrantCache::new(limits.cached_grants_max, limits.cached_file_layouts_max),
            limits,
            recently_dropped_inodes: Lru::new(REMEMBERED_DROPPED_INODES_MAX),
            map_view: ClusterMapView::default(),
            primary_terms_begun: 0,
            stats,
            now_ms: 0,
            io: io::IoTracker::new(),
            buffer_waiters_with_start_ms: VecDeque::new(),
            block_range_reads: HashMap::default(),
            client_reads_by_id: HashMap::default(),
            reads_awaiting_replication_by_id: HashMap::default(),
            read_many_tasks: HashMap::default(),
            writes: HashMap::default(),
            waiting_writes_by_chunk: BTreeMap::new(),
            should_retry_waiting_writes: false,
            space_reclaim: space::SpaceReclaimState::default(),
            keep: keep::KeepState::default(),
            user_space: user_space::UserSpace::default(),
            cache_fills: fill::CacheFillTable::new(),
            pending_control_requests: HashMap::default(),
            blocked_control_requests: VecDeque::new(),
            cluster_map_waiters: VecDeque::new(),
            put_tasks_by_id: HashMap::default(),
            uploads: HashMap::default(),
            upload_queues: UploadQueues::default(),
            cache_warm_tasks: HashMap::default(),
            warm_queues: warm::WarmQueues::default(),
            journal: journal::JournalIoState::default(),
            scrub_state: scrub::ScrubState::default(),
            peer_read_state: peer_read::PeerReadState::default(),
            incoming_peer_reads_by_id: HashMap::default(),
            replication: replica::ReplicationState::default(),
        }
    }

    /// Handles one event. The resulting commands are queued until the caller takes them with
    /// [`Core::drain_commands`].
    pub fn handle_event(&mut self, now_ms: u64, event: CoreEvent<B>) {
        self.now_ms = self.now_ms.max(now_ms);
        match event {
            CoreEvent::Request(request) => self.handle_request(request),
            CoreEvent::Read { token, buf, ok } => self.on_device_read_done(token, buf, ok),
            CoreEvent::Written { token, ok } => self.on_device_write_done(token, ok),
            CoreEvent::Job(done) => self.on_s3_request_done(done),
            CoreEvent::Answer(answer) => self.on_peer_rpc_result(answer),
            CoreEvent::Placement { me, map, lease_until_ms } => {
                let before = self.map_view.map();
                self.map_view.update(me, map, lease_until_ms);
                if self.map_view.has_become_primary_since(before.as_deref()) {
                    // We have become primary of a further placement group. The pending truncates of
                    // our cached files were never journaled in that group. So make clients send
                    // each file's layout (its S3 object and truncates) again. A layout that is
                    // being journaled right now must be sent again too: raising
                    // `primary_terms_begun` fails the request that brought it.
                    self.grant_cache.invalidate_layouts_before(self.map_view.map_version());
                    self.primary_terms_begun += 1;
                    self.peer_read_state.forget_failures();
                }
                self.forget_inodes_without_data(before.as_deref());
                self.thaw_pgs_frozen_in_older_epoch();
                for pg in self.map_view.pg_ids() {
                    self.store.set_pg_membership(pg, self.map_view.is_local_core_member(pg));
                }
                self.as_pg_backup().sync_streams_with_cluster_map();
                self.run_as_pg_primary(|primary| primary.sync_primary_terms_with_map());
                self.as_pg_backup().resume_cluster_map_waiters();
                self.resume_cluster_map_waiters();
            }
        }
    }

    /// Allows writes again in placement groups with an outdated freeze. A group is frozen (refuses
    /// writes) while it migrates away.
    ///
    /// The freeze is outdated if this core is the group's primary in a later epoch. Then the
    /// migration was cancelled, or the group has come back. If a freeze cannot be lifted now, the
    /// next heartbeat tries again.
    fn thaw_pgs_frozen_in_older_epoch(&mut self) {
        for pg in self.map_view.pg_ids() {
            let Some(frozen) = self.store.pg_epoch_if_frozen(pg) else { continue };
            if self.map_view.epoch_if_primary(pg).is_some_and(|own| own > frozen) {
                // Ignore a failure: the next heartbeat tries again. Until then the placement group
                // only refuses clients' writes, and clients retry them.
                drop(self.store.thaw_pg_writes(pg, frozen));
            }
        }
    }

    /// Ends one turn of the event loop: retries waiting tasks, closes the journal batch, and
    /// advances the checkpoint.
    pub fn end_event_loop_turn(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        self.retry_buffer_waiters();
        self.retry_waiting_writes();
        self.retry_blocked_control_requests();
        self.as_pg_backup().advance_all_incoming_streams();
        self.run_as_pg_primary(|primary| primary.advance_all_backfills());
        self.start_uploads();
        self.start_fetches_ahead();
        self.sweep_keep_marks_if_due();
        self.evict_if_free_space_low();
        self.recount_user_space();
        self.start_next_scrub_read();
        self.with_journal_writer(|journal| journal.advance_journal_and_checkpoint());
        self.expire_waiting_requests();
    }

    /// Starts the next journal batch as early as possible. Call this when the device write with
    /// `token` has succeeded, before passing that completion to [`Core::handle_event`]. The call is
    /// optional.
    ///
    /// Returns `true` if that write was a journal batch, and the I/O for the next batch is now
    /// queued. The caller should then submit the queued [`IoCommand`]s at once, so that the device
    /// works while the completion is handled.
    pub fn try_start_next_journal_batch(&mut self, token: IoCommandToken) -> bool {
        self.with_journal_writer(|journal| journal.try_start_next_batch_after_write(token))
    }

    /// Removes and returns the queued [`IoCommand`]s (device I/O, replies, S3 requests, calls to
    /// other nodes), which the caller must carry out. Also drops from the RAM cache the blocks that
    /// these commands will overwrite.
    pub fn drain_commands(&mut self) -> std::vec::Drain<'_, IoCommand<B>> {
        for command in &self.io.queued_commands {
            match command {
                IoCommand::Write { offset, range, .. } => {
                    self.dram_cache.invalidate_range(*offset, range.len())
                }
                IoCommand::WriteMeta { offset, bytes, .. } => {
                    self.dram_cache.invalidate_range(*offset, bytes.len())
                }
                _ => {}
            }
        }
        self.io.queued_commands.drain(..)
    }

    /// Whether some waiting task must be retried although no I/O completion will wake the event
    /// loop for it. The caller should then sleep only briefly before it calls
    /// [`Core::end_event_loop_turn`] again.
    pub fn has_tasks_to_retry(&self) -> bool {
        !self.buffer_waiters_with_start_ms.is_empty()
            || !self.waiting_writes_by_chunk.is_empty()
            || !self.blocked_control_requests.is_empty()
            || !self.cluster_map_waiters.is_empty()
            || self.replication.needs_polling()
    }

    /// Whether a waiting write may be able to continue now. The caller should then call
    /// [`Core::end_event_loop_turn`] without sleeping.
    pub fn has_runnable_write(&self) -> bool {
        self.should_retry_waiting_writes && !self.waiting_writes_by_chunk.is_empty()
    }

    /// Whether nothing is in progress: all requests are answered, no I/O or fetch is in flight, and
    /// no task waits for a journal record.
    pub fn is_idle(&self) -> bool {
        self.io.unanswered_request_count == 0
            && self.io.pending_io_by_token.is_empty()
            && self.io.waiters_by_journal_ticket.is_empty()
            && self.cache_fills.tasks.is_empty()
    }

    /// Counts of everything in progress, in one line, for logs.
    pub fn describe_work_in_progress(&self) -> String {
        format!(
            "requests {} pending {} tickets {} starved {} assemblies {} writes {} waiting {} fills {} \
             controls {} parked {} uploads {} warms {} journal {:?} store {:?}",
            self.io.unanswered_request_count,
            self.io.pending_io_by_token.len(),
            self.io.waiters_by_journal_ticket.len(),
            self.buffer_waiters_with_start_ms.len(),
            self.block_range_reads.len(),
            self.writes.len(),
            self.waiting_writes_by_chunk.len(),
            self.cache_fills.tasks.len(),
            self.pending_control_requests.len(),
            self.blocked_control_requests.len(),
            self.uploads.len(),
            self.cache_warm_tasks.len(),
            self.journal,
            self.store.stats(),
        )
    }

    /// Whether the node's lease to serve requests is still valid at `now_ms`.
    pub fn is_node_lease_valid(&self, now_ms: u64) -> bool {
        self.map_view.is_node_lease_valid(now_ms)
    }

    /// Moves the expiry of the node's lease `ms` milliseconds earlier. The caller does this after
    /// the process has stalled for that long. The `now_ms` that the core gets leaves out such
    /// stalls, but the lease expires in real time.
    pub fn shorten_node_lease_by(&mut self, ms: u64) {
        self.map_view.shorten_node_lease_by(ms);
    }

    /// Sets the cluster version, which all other data nodes support.
    pub fn set_cluster_version(&mut self, version: ProtocolVersion) {
        self.map_view.reported_cluster_version = version;
        self.store.allow_parking();
    }

    /// Whether the device failed.
    pub fn has_device_failed(&self) -> bool {
        self.store.has_device_failed()
    }

    /// Returns this core's part of the next heartbeat: its counters, its placement groups with
    /// dirty data, and the changes of placement groups that it asks the metadata leader for, such
    /// as removing an unreachable backup.
    pub fn heartbeat_report(&self) -> CoreHeartbeatReport {
        let dirty_pgs = self
            .map_view
            .pg_ids()
            .filter(|pg| {
                let held = self.store.pg_dirty_state(*pg);
                held.dirty_bytes > 0 || held.inodes_pinned_for_flush_count > 0
            })
            .collect();
        CoreHeartbeatReport {
            stats: self.current_stats(),
            map_version: self.map_view.map_version(),
            dirty_pgs,
            clean_bytes_by_pg: self.store.clean_bytes_by_pg().filter(|(_, n)| *n > 0).collect(),
            pg_membership_requests: PgMembershipRequestLists {
                cores_requesting_new_primary_term: self
                    .primary_term_renewal_request()
                    .into_iter()
                    .collect(),
                ..self.replication.membership_requests(&self.map_view, self.now_ms)
            },
        }
    }

    fn current_stats(&self) -> CoreStats {
        let s = self.store.stats();
        CoreStats {
            capacity_bytes: s.capacity_bytes,
            dirty_bytes: s.dirty_bytes,
            clean_bytes: s.clean_bytes - self.store.clean_bytes_of_left_pgs(),
            pins: s.inodes_pinned_for_flush,
            journal_batches: s.journal_batches_written,
            journal_records: s.journal_records_written,
            pressure_permille: self.space_pressure_permille(&s),
            members_syncing: self.replication.syncing_member_count(),
            dram_bytes: self.dram_cache.used_bytes(),
            refused_frames: self.stats.refused_frames + self.io.malformed_request_count,
            evicted_bytes: self.space_reclaim.evicted_bytes,
            ..self.stats
        }
    }

    /// Forgets the applied writes of ended sessions. The store remembers each session's applied
    /// writes to recognise retries (its deduplication window). This function covers only sessions
    /// that were opened with an access token.
    pub(crate) fn forget_sessions(
        &mut self,
        sessions: &ebb_dataplane_protocol::auth::LiveTokenSessions,
    ) {
        self.store.forget_sessions(|id| sessions.has_ended(id));
    }

    // --- requests -------------------------------------------------------------------------------

    fn handle_request(&mut self, r: Request<B>) {
        let reply_to = ReplyTo { conn: r.conn, header: r.header };
        self.io.unanswered_request_count += 1;
        if r.header.is_reply() {
            return self.io.refuse(reply_to, ReplyStatus::BadRequest);
        }
        let reserve = if r.peer.role == CallerRole::Client { 0 } else { RESERVED_REQUESTS };
        if self.io.unanswered_request_count > REQUESTS_IN_FLIGHT_PER_CORE_MAX + reserve {
            return self.io.refuse(reply_to, RequestRefusal::BUSY);
        }
        let allowed = match r.header.opcode {
            Opcode::Ping => true,
            Opcode::PresentGrant | Opcode::Read | Opcode::ReadMany | Opcode::Write => {
                self.stats.data_requests += 1;
                r.peer.role == CallerRole::Client
            }
            // Control requests come from the metadata plane. Operators' tools may send only the
            // request for counters.
            Opcode::Control => match r.peer.role {
                CallerRole::Meta => true,
                CallerRole::Controller => control::is_stats_request(&r.body),
                _ => false,
            },
            Opcode::PeerRead => r.peer.role == CallerRole::Node,
            Opcode::Replicate => r.peer.role == CallerRole::Node,
            Opcode::Hello | Opcode::Meta | Opcode::Raft => {
                return self.io.refuse(reply_to, ReplyStatus::BadRequest);
            }
        };
        if !allowed {
            self.stats.refused_frames += 1;
            return self.io.refuse(reply_to, ReplyStatus::Forbidden);
        }
        match r.header.opcode {
            Opcode::PresentGrant => self.handle_grant_from_client(reply_to, r.peer, &r.body),
            Opcode::Read => self.handle_client_read(reply_to, r.peer, &r.body),
            Opcode::ReadMany => self.handle_read_many(reply_to, r.peer, &r.body),
            Opcode::Write => self.handle_client_write(reply_to, r.peer, &r.body, r.payload),
            Opcode::Control => self.handle_control_request(reply_to, &r.body),
            Opcode::PeerRead => self.serve_peer_read(reply_to, &r.body),
            Opcode::Replicate => {
                self.as_pg_backup().handle_replication_request(reply_to, r.peer, &r.body, r.payload)
            }
            _ => self.io.reply_ok(reply_to, Vec::new()),
        }
    }

    // --- completions -----------------------------------------------------------------------------

    fn on_device_read_done(&mut self, token: IoCommandToken, buf: B, ok: bool) {
        match self.io.pending_io_by_token.remove(&token) {
            Some(PendingIo::SegmentRead { id, piece, is_scratch }) => {
                self.on_segment_read_done(id, piece, is_scratch, buf, ok)
            }
            Some(PendingIo::EdgeRead(key, edge)) => {
                self.on_partial_block_read_done(key, edge, buf, ok)
            }
            Some(PendingIo::Journal(step)) => {
                self.with_journal_writer(|j| j.on_data_relocation_read_done(step, buf, ok))
            }
            Some(PendingIo::Scrub(piece)) => self.on_scrub_read_done(piece, &buf, ok),
            Some(PendingIo::BackfillRead(stream, piece)) => self
                .run_as_pg_primary(|primary| primary.on_backfill_read_done(stream, piece, buf, ok)),
            other => debug_assert!(false, "a read completion for {other:?}"),
        }
    }

    fn on_device_write_done(&mut self, token: IoCommandToken, ok: bool) {
        let what = self.io.pending_io_by_token.remove(&token);
        if !ok {
            self.fail_store("a device write or sync failed");
        }
        match what {
            Some(PendingIo::WriteData(key)) => self.on_data_written(key),
            Some(PendingIo::FillData(fill_id)) => {
                self.with_cache_filler(|filler| filler.on_cache_fill_written(fill_id))
            }
            Some(PendingIo::ReplicatedData(reply_to)) => {
                self.as_pg_backup().on_mutation_written(reply_to)
            }
            Some(PendingIo::Journal(step)) => {
                let tickets =
                    self.with_journal_writer(|journal| journal.on_write_or_sync_done(step));
                debug_assert!(tickets.is_sorted());
                tickets.into_iter().for_each(|ticket| self.on_journal_record_durable(ticket));
            }
            other => debug_assert!(false, "a write completion for {other:?}"),
        }
    }

    fn on_s3_request_done(&mut self, done: S3Completion<B>) {
        match done {
            S3Completion::Fetched { token, buf, result, open_get, headers } => {
                match self.io.pending_io_by_token.remove(&token) {
                    Some(PendingIo::Fetch(fill_id)) => {
                        if let Some(headers) = headers {
                            self.record_fetched_headers(fill_id, *headers);
                        }
                        self.handle_cache_fill_result(fill_id, |filler| {
                            filler.on_block_fetch_done(fill_id, buf, result, open_get)
                        })
                    }
                    other => debug_assert!(false, "a fetch completion for {other:?}"),
                }
            }
            S3Completion::Stored { token, outcome } => {
                match self.io.pending_io_by_token.remove(&token) {
                    Some(PendingIo::Upload(id)) => self.end_upload(id, outcome),
                    other => debug_assert!(false, "a store completion for {other:?}"),
                }
            }
        }
    }

    fn on_peer_rpc_result(&mut self, answer: PeerRpcResult<B>) {
        match self.io.pending_io_by_token.remove(&answer.completion_token) {
            Some(PendingIo::PeerRead { fill_id, source, sent_at_ms }) => self
                .handle_cache_fill_result(fill_id, |filler| {
                    filler.on_peer_read_reply(fill_id, source, sent_at_ms, answer)
                }),
            Some(PendingIo::ReplicationCall(pg, member, stream, what)) => {
                self.run_as_pg_primary(|primary| {
                    primary.on_replication_reply(pg, member, stream, what, &answer)
                });
            }
            other => debug_assert!(false, "an answer for {other:?}"),
        }
    }

    fn resume_durability_waiter(&mut self, waiter: DurabilityWaiter) {
        match waiter {
            DurabilityWaiter::Write(key) => self.on_write_durable(key),
            DurabilityWaiter::Control(id) => self.on_control_request_durable(id),
            DurabilityWaiter::Fill(fill_id) => {
                self.with_cache_filler(|filler| filler.on_cache_fill_durable(fill_id))
            }
            DurabilityWaiter::Space => self.on_eviction_durable(),
            DurabilityWaiter::Repair(id) => self.dispatch_block_range_read(id),
            DurabilityWaiter::RepairWrite(key) => self.restart_write(key),
            DurabilityWaiter::Read(id) => self.resume_read_after_replication(id),
            DurabilityWaiter::ReplicationAck(reply_to) => self.io.reply_ok(reply_to, Vec::new()),
        }
    }

    /// Marks the store as failed after a device error. Writes then fail with the status `Io`, and
    /// nothing more is journaled.
    fn fail_store(&mut self, why: &'static str) {
        if !self.store.has_device_failed() {
            self.store.mark_device_failed();
            self.io.queued_commands.push(IoCommand::Failed(why));
        }
        self.fail_requests_on_store_failure();
    }

    // --- tasks that wait for a buffer, and their timeouts ----------------------------------------

    fn wait_for_buffer(&mut self, waiter: BufferWaiter) {
        self.buffer_waiters_with_start_ms.push_back((waiter, self.now_ms));
    }

    fn retry_buffer_waiters(&mut self) {
        // Try each task that waits for a buffer once, oldest first. A task that gets no buffer goes
        // back into the queue.
        for _ in 0..self.buffer_waiters_with_start_ms.len() {
            let Some((waiter, since)) = self.buffer_waiters_with_start_ms.pop_front() else {
                break;
            };
            let settled = match waiter {
                BufferWaiter::Assembly(id) => self.try_dispatch_block_range_read(id),
                BufferWaiter::Edge(key, edge) => self.try_start_partial_block_read(key, edge),
                BufferWaiter::Fill(fill_id) => {
                    self.with_cache_filler(|filler| filler.try_resume_cache_fill(fill_id))
                }
            };
            if !settled {
                self.buffer_waiters_with_start_ms.push_back((waiter, since));
            }
        }
    }

    /// Answers `Busy` to requests that waited too long for a buffer, for another write or for a
    /// cluster map. A fetch of missing blocks goes on waiting for its buffer, because several
    /// requests may share that fetch. A read for an upload to S3 goes on waiting too.
    fn expire_waiting_requests(&mut self) {
        let now = self.now_ms;
        let late = |since: u64| now >= since.saturating_add(BLOCKED_REQUEST_TIMEOUT_MS);
        let mut i = 0;
        while i < self.buffer_waiters_with_start_ms.len() {
            let (waiter, since) = self.buffer_waiters_with_start_ms[i];
            if late(since) && self.try_time_out_buffer_waiter(waiter) {
                self.buffer_waiters_with_start_ms.remove(i);
            } else {
                i += 1;
            }
        }
        self.time_out_waiting_writes();
        self.expire_cluster_map_waiters();
        self.as_pg_backup().expire_cluster_map_waiters();
    }

    fn try_time_out_buffer_waiter(&mut self, waiter: BufferWaiter) -> bool {
        match waiter {
            BufferWaiter::Assembly(id) => self.try_time_out_block_range_read(id),
            BufferWaiter::Edge(key, _) => {
                self.fail_write(key, RequestRefusal::BUSY);
                true
            }
            BufferWaiter::Fill(fill_id) => {
                self.with_cache_filler(|filler| filler.try_time_out_cache_fill(fill_id))
            }
        }
    }
}
