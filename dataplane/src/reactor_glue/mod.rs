//! The event loop of one data node core: passes io_uring's completions to [`Core`], and submits the
//! core's commands to io_uring.
//!
//! One turn of the loop takes the completions, passes them to the core, lets the core close its
//! journal batch, and runs the core's commands. Then one system call submits everything. The
//! replies of a turn leave in one `sendmsg` per connection, if they fit. This module only moves
//! bytes and checks frames; the core decides everything about data.
//!
//! A write takes this path:
//!
//! 1. `conn.rs` accepts the connection. `net/` runs TLS, `handshake.rs` admits the caller, and
//!    `users.rs` limits each user's share of the core.
//! 2. `frames.rs` parses the frame, receives the payload into a buffer from `slots.rs`, and passes
//!    the request to the core.
//! 3. `commands.rs` submits the core's device writes to io_uring. Calls to backups go through
//!    `peers.rs` and `link.rs`.
//! 4. This file passes the completions to the core, and `commands.rs` sends the core's reply.
//!
//! All I/O goes through the trait in `reactor.rs`, so the simulator runs this module unchanged.

mod commands;
mod conn;
mod frames;
mod handshake;
mod link;
mod load;
mod net;
#[cfg(test)]
mod peer_tests;
mod peers;
mod reactor;
mod slots;
mod users;

use crate::clock;
use crate::core::{Core, CoreEvent, CoreHeartbeatReport, CoreLimits, IncomingConnId, S3Request};
use crate::first_reads::FirstReadReports;
use crate::mail::{CoreMessage, RequestSender};
use conn::{CallerConnKey, IncomingConn};
use ebb_dataplane_protocol::UserId;
use ebb_dataplane_protocol::auth::LiveTokenSessions;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::io::IoFallbacks;
use ebb_dataplane_protocol::stats::DiskSyncLatency;
use ebb_ring::{
    Arena, Buf, ConnId, Event, EventLoopError, FileId, ListenerId, Mailbox, MailboxSender,
    SetupError, mailbox,
};
use ebb_rpc::handshake::ListenerAuth;
use ebb_rpc::{LogLimiter, awake};
use ebb_store::Store;
pub(crate) use link::CoreIdentity;
use net::{NetEvent, TlsReactor};
use nix::time::{ClockId, clock_gettime};
use peers::PeerConnPool;
pub use reactor::CoreReactor;
use std::collections::{BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Maximum number of messages in a core's mailbox, through which other threads reach the core. The
/// mailbox gets one message for each completed S3 request, heartbeat and DNS lookup.
const MAILBOX_MESSAGES_MAX: usize = 8192;
/// The interval of a core's periodic work, in ms. That work includes closing timed-out connections,
/// and updating the statistics that the next heartbeat sends. The event loop never sleeps longer.
const TICK_INTERVAL_MS: u64 = 250;
/// How long the event loop sleeps, in ms, while a task needs a retry that no I/O completion will
/// trigger.
const BLOCKED_TASK_POLL_INTERVAL_MS: u64 = 10;
/// A data node thread counts as busy for this many ms after it has received a request. While it is
/// busy, TLS handshakes get only a share of its CPU time, so that unauthenticated peers can't slow
/// down real requests.
const RECENT_REQUEST_WINDOW_MS: u64 = 20;
/// How long a data node thread waits for its requests in progress during a graceful shutdown, in
/// ms. After that, it exits anyway.
const DRAIN_TIMEOUT_MS: u64 = 5000;

/// Everything that a core needs to start, besides its reactor.
pub struct CoreEventLoopParams {
    pub core_index: u16,
    /// The CPU to which the core's thread is to be pinned, if any.
    pub pinned_cpu: Option<usize>,
    pub reactor_config: ebb_ring::ReactorConfig,
    /// What the core reports about its reactor and its device file. The environment sets this.
    pub io_fallbacks: IoFallbacks,
    pub store: Store,
    pub limits: CoreLimits,
    /// Maximum number of connections from clients.
    pub(crate) client_conns_max: usize,
    /// Gets the core's mailbox when the core has started.
    pub(crate) on_started: tokio::sync::oneshot::Sender<MailboxSender<CoreMessage>>,
    pub(crate) s3_request_sender: RequestSender<S3Request<Buf>>,
    pub(crate) heartbeat_report: Arc<Mutex<CoreHeartbeatReport>>,
    /// Notifying this makes the node send a heartbeat at once.
    pub(crate) heartbeat_trigger: Arc<tokio::sync::Notify>,
    pub(crate) first_reads: Arc<FirstReadReports>,
    /// The identity with which this thread authenticates itself to other data nodes.
    pub(crate) identity: CoreIdentity,
    /// Whether file data from and to other machines is encrypted.
    pub(crate) should_encrypt_file_data: bool,
    pub(crate) resolver: RequestSender<String>,
}

/// Why a core ended with an error.
#[derive(Debug, thiserror::Error)]
pub enum CoreError {
    /// The core's io_uring could not be set up.
    #[error("core {core}: {source}")]
    Setup {
        /// The core's index.
        core: u16,
        /// Why the io_uring could not be set up. The error's message says how to fix that.
        source: SetupError,
    },
    /// The core's io_uring reactor refused to register the listening socket or the device file.
    #[error("core {core}: the ring refused its {what}: {why}")]
    Refused {
        /// The number, within this data node, of the core (serving thread) that failed to start.
        core: u16,
        /// What the io_uring reactor refused to register: "listening socket" or "device file".
        what: &'static str,
        /// The reactor's reason for refusing to register the socket or the device file.
        why: String,
    },
    /// The core's io_uring failed while the core was running.
    #[error("core {core}: {source}")]
    Turn {
        /// The core's index.
        core: u16,
        /// The error of the `io_uring_enter` call that failed.
        source: EventLoopError,
    },
    /// The thread panicked, which is a bug.
    #[error("core {core}: its thread panicked; the log says where")]
    Panicked {
        /// The core's index.
        core: u16,
    },
    /// The device failed, so nothing that it returns can be trusted.
    #[error("core {core}: {why}; the node stops. Data acked before the failure is on the device")]
    Device {
        /// The core's index.
        core: u16,
        /// A short description of the failure, for the error message.
        why: &'static str,
    },
}

/// The event loop of one core: connects the I/O-free [`Core`] to its io_uring, its sockets and its
/// device file.
pub struct CoreEventLoop {
    core_index: u16,
    net: TlsReactor,
    listener_auth: ListenerAuth,
    should_encrypt_file_data: bool,
    live_sessions: Arc<LiveTokenSessions>,
    core: Core<Buf>,
    device_file: FileId,
    listener: Option<ListenerId>,
    conns: HashMap<IncomingConnId, IncomingConn>,
    /// The connections that have not authenticated yet, as (time of the accept in ms, id). So the
    /// oldest comes first.
    unauthenticated_conns: BTreeSet<(u64, u64)>,
    /// Number of clients' connections that have completed their handshake, and its limit.
    client_conn_count: usize,
    client_conns_max: usize,
    /// The open connections, by caller and connection index. A caller is a client's session or a
    /// thread of another data node; it opens several parallel connections, and gives each an index.
    /// When a caller reconnects, this map finds the old connection, which must be closed.
    conn_by_caller_key: HashMap<CallerConnKey, IncomingConnId>,
    usage_by_user: HashMap<UserId, users::UserUsage>,
    /// Users whose connections were paused at the per-user limit on requests, and who have had a
    /// request answered since. The event loop tries to resume these connections.
    users_to_unthrottle: Vec<UserId>,
    /// Connections that wait for a payload buffer, oldest first.
    conns_awaiting_buffer: VecDeque<IncomingConnId>,
    /// Commands to retry, because the io_uring or the queue of S3 requests was full.
    commands_to_resubmit: VecDeque<crate::core::IoCommand<Buf>>,
    mailbox: Mailbox<CoreMessage>,
    identity: CoreIdentity,
    peers: PeerConnPool,
    s3_request_sender: RequestSender<S3Request<Buf>>,
    heartbeat_report: Arc<Mutex<CoreHeartbeatReport>>,
    heartbeat_trigger: Arc<tokio::sync::Notify>,
    first_reads: Arc<FirstReadReports>,
    /// The node's clock minus the stalls of this process, so that a stall doesn't make peers time
    /// out (R101).
    now_ms: u64,
    /// The total time for which this process was stalled, in ms. It is subtracted from the clock to
    /// give `now_ms`.
    total_process_stall_ms: u64,
    next_tick_at_ms: u64,
    /// When the last request came.
    last_request_at_ms: u64,
    /// The value of `now_ms` when `heartbeat_report` was last updated. That report has the
    /// statistics that this thread shares with the heartbeat task.
    heartbeat_report_updated_at_ms: u64,
    last_load_sample: load::CoreLoadSample,
    disk_sync_latency: DiskSyncLatency,
    /// The id of the device sync or durable write that is being timed now, if any. Only one is
    /// timed at a time, and its duration goes into `disk_sync_latency`.
    timed_disk_sync_token: Option<crate::core::IoCommandToken>,
    draining_since_ms: Option<u64>,
    is_stop_requested: bool,
    device_failure: Option<&'static str>,
    /// Limits the log lines about refused peers.
    refusal_log_limiter: LogLimiter,
}

impl CoreEventLoop {
    /// Sets up a core on a reactor that has the core's device file and listening socket.
    pub fn new(
        setup: CoreEventLoopParams,
        reactor: Box<dyn CoreReactor>,
        device_file: FileId,
        listener: ListenerId,
    ) -> Self {
        let core = setup.core_index;
        let (sender, mail) = mailbox(MAILBOX_MESSAGES_MAX, reactor.waker());
        let mut limits = setup.limits;
        let dram = match limits.dram_cache_bytes {
            0 => None,
            bytes => Arena::with_4k_buffers(bytes as usize)
                .inspect_err(|errno| {
                    tracing::warn!(core, bytes, %errno, "no memory for the dram tier; it is off");
                    limits.dram_cache_bytes = 0;
                })
                .ok(),
        };
        let buffers = Box::new(slots::ArenaBuffers::new(
            reactor.arena().clone(),
            dram,
            limits.fetch_heap_bytes,
        ));
        let CoreIdentity { cluster_key: key, cluster_id: cluster, .. } = &setup.identity;
        let (key, cluster) = (key, *cluster);
        let mut core = Core::new(setup.store, key.clone(), cluster, limits, buffers);
        core.stats.io_fallbacks = setup.io_fallbacks;
        // The first heartbeat must have the cached data, by which the node gets its groups (R286).
        *setup.heartbeat_report.lock().unwrap_or_else(std::sync::PoisonError::into_inner) =
            core.heartbeat_report();
        let _ = setup.on_started.send(sender);
        Self {
            core_index: setup.core_index,
            net: TlsReactor::new(reactor),
            listener_auth: ListenerAuth::new(key.clone(), cluster).with_data_node_credentials(),
            live_sessions: Arc::default(),
            should_encrypt_file_data: setup.should_encrypt_file_data,
            core,
            device_file,
            listener: Some(listener),
            conns: HashMap::default(),
            unauthenticated_conns: BTreeSet::new(),
            client_conn_count: 0,
            client_conns_max: setup.client_conns_max,
            conn_by_caller_key: HashMap::default(),
            usage_by_user: HashMap::default(),
            users_to_unthrottle: Vec::new(),
            conns_awaiting_buffer: VecDeque::new(),
            commands_to_resubmit: VecDeque::new(),
            mailbox: mail,
            peers: PeerConnPool::new(setup.identity.clone(), setup.resolver),
            identity: setup.identity,
            s3_request_sender: setup.s3_request_sender,
            heartbeat_report: setup.heartbeat_report,
            heartbeat_trigger: setup.heartbeat_trigger,
            first_reads: setup.first_reads,
            now_ms: clock::now_ms(),
            total_process_stall_ms: 0,
            next_tick_at_ms: 0,
            last_request_at_ms: 0,
            heartbeat_report_updated_at_ms: 0,
            last_load_sample: load::CoreLoadSample::default(),
            disk_sync_latency: DiskSyncLatency::default(),
            timed_disk_sync_token: None,
            draining_since_ms: None,
            is_stop_requested: false,
            device_failure: None,
            refusal_log_limiter: LogLimiter::default(),
        }
    }

    /// Gives the reactor all that is left to send, and returns how long the next turn may wait for
    /// an event. Call this before each [`Self::run_turn`].
    pub fn prepare_to_wait(&mut self) -> Duration {
        self.net.prepare_to_wait(self.sleep_timeout())
    }

    /// Waits up to `timeout` for the reactor's events, and handles them. Breaks when a message has
    /// told the core to end, or with an error if the device or the io_uring has failed.
    pub fn run_turn(&mut self, timeout: Duration) -> ControlFlow<Result<(), CoreError>> {
        let core = self.core_index;
        if let Err(source) = self.net.run_event_loop_turn(timeout) {
            return ControlFlow::Break(Err(CoreError::Turn { core, source }));
        }
        self.update_now_ms();
        self.handle_ready_events();
        self.net.run_queued_handshakes(
            self.now_ms,
            self.now_ms < self.last_request_at_ms + RECENT_REQUEST_WINDOW_MS,
        );
        self.handle_ready_events();
        self.retry_conns_awaiting_buffer();
        self.resume_throttled_users();
        self.peers.close_timed_out_conns(&mut self.net, self.now_ms);
        self.deliver_peer_rpc_results();
        self.core.end_event_loop_turn(self.now_ms);
        self.run_core_commands();
        if let Some((reads, room_bytes)) = self.core.take_first_reads() {
            self.first_reads.add(reads, room_bytes);
        }
        if self.now_ms >= self.next_tick_at_ms {
            self.run_periodic_tasks();
        }
        if self.device_failure.is_none() && !self.should_exit() {
            return ControlFlow::Continue(());
        }
        self.update_heartbeat_report();
        ControlFlow::Break(
            self.device_failure.map_or(Ok(()), |why| Err(CoreError::Device { core, why })),
        )
    }

    fn update_now_ms(&mut self) {
        let stalled_ms =
            (awake::total_stall_time().as_millis() as u64).max(self.total_process_stall_ms);
        // `now_ms` leaves out the time for which the whole process was paused, for example by
        // SIGSTOP. But the node's lease expires in real time. So shorten the lease by any newly
        // detected pause. Otherwise this core could go on serving after another core has taken over
        // (I5).
        self.core.shorten_node_lease_by(stalled_ms - self.total_process_stall_ms);
        self.total_process_stall_ms = stalled_ms;
        self.now_ms = self.now_ms.max(clock::now_ms().saturating_sub(stalled_ms));
    }

    fn sleep_timeout(&self) -> Duration {
        let peers = self.peers.next_timeout_check_at_ms().saturating_sub(self.now_ms).max(1);
        let ms = if self.core.has_runnable_write() || self.peers.has_rpc_results() {
            0
        } else if !self.commands_to_resubmit.is_empty() {
            1
        } else if self.core.has_tasks_to_retry() || !self.conns_awaiting_buffer.is_empty() {
            BLOCKED_TASK_POLL_INTERVAL_MS
        } else {
            self.next_tick_at_ms.saturating_sub(self.now_ms).clamp(1, TICK_INTERVAL_MS)
        };
        Duration::from_millis(ms.min(peers))
    }

    /// Hands the results of finished RPCs to the [`Core`] that made them. Even an RPC that failed
    /// at once, without being sent, is reported only here, in the next turn of the event loop.
    fn deliver_peer_rpc_results(&mut self) {
        for answer in self.peers.take_rpc_results() {
            self.core.handle_event(self.now_ms, CoreEvent::Answer(answer));
        }
    }

    /// Handles an event of a connection to another core.
    fn handle_peer_conn_event(&mut self, event: Event) {
        let (peers, net, now) = (&mut self.peers, &mut self.net, self.now_ms);
        match event {
            Event::Connected { conn, result, .. } => peers.on_connected(net, conn, result, now),
            Event::Received { conn, buf, range, result, .. } => {
                peers.on_bytes_received(net, conn, buf, range, result, now);
            }
            Event::Sent { conn, segments, result, .. } => {
                drop(segments);
                peers.on_message_sent(net, conn, result, now);
            }
            Event::Closed { conn, .. } => peers.on_conn_closed(net, conn, now),
            other => debug_assert!(false, "not of a connection: {other:?}"),
        }
    }

    fn handle_ready_events(&mut self) {
        while let Some(event) = self.net.next_event() {
            match event {
                NetEvent::Ring(event) => self.handle_ring_event(event),
                NetEvent::Hello(conn, hello) => self.handle_hello(conn, &hello),
                NetEvent::Welcomed(conn) => {
                    self.peers.on_handshake_done(&mut self.net, conn, self.now_ms)
                }
                NetEvent::Failed(conn, why) if self.peers.owns_conn(conn) => {
                    self.peers.on_handshake_failed(&mut self.net, conn, &why, self.now_ms);
                }
                NetEvent::Failed(conn, why) => self.on_handshake_failed(conn, &why),
            }
        }
    }

    fn handle_ring_event(&mut self, event: Event) {
        match event {
            Event::Connected { conn, .. }
            | Event::Received { conn, .. }
            | Event::Sent { conn, .. }
            | Event::Closed { conn, .. }
                if self.peers.owns_conn(conn) =>
            {
                self.handle_peer_conn_event(event);
            }
            Event::Connected { .. } => debug_assert!(false, "only calls connect"),
            Event::Read { token, buf, range, result, .. } => {
                let ok = match result {
                    Ok(n) => n == range.len(),
                    Err(e) => {
                        tracing::warn!(core = self.core_index, error = %e, "device read failed");
                        false
                    }
                };
                let token = crate::core::IoCommandToken(token.0);
                self.core.handle_event(self.now_ms, CoreEvent::Read { token, buf, ok });
            }
            Event::Written { token, result, .. } => {
                self.on_device_write_done(token.0, result.map_err(|e| e.to_string()));
            }
            Event::Synced { token, result, .. } => {
                self.on_device_write_done(token.0, result.map_err(|e| e.to_string()));
            }
            Event::Accepted { conn, peer, .. } => self.on_conn_accepted(conn, peer),
            Event::AcceptFailed { errno, .. } => {
                tracing::warn!(core = self.core_index, %errno, "accept failed");
            }
            Event::Received { conn, buf, range, result, .. } => {
                self.on_bytes_received(conn, buf, range, result);
            }
            Event::Sent { conn, segments, .. } => {
                // Dropping the sent segments returns their buffers to the pools.
                drop(segments);
                self.on_reply_sent(conn);
            }
            Event::Closed { conn, .. } => self.on_conn_closed(conn),
            Event::Woken => self.handle_mailbox_messages(),
        }
    }

    fn on_device_write_done(&mut self, token: u64, result: Result<(), String>) {
        if let Err(error) = &result {
            tracing::error!(core = self.core_index, error, "device write failed");
        }
        let token = crate::core::IoCommandToken(token);
        if self.timed_disk_sync_token.take_if(|timed| *timed == token).is_some() {
            self.disk_sync_latency.record_sync_end(self.now_ms);
        }
        let ok = result.is_ok();
        if ok && self.core.try_start_next_journal_batch(token) {
            self.run_core_commands();
            self.net.reactor.submit_now();
        }
        self.core.handle_event(self.now_ms, CoreEvent::Written { token, ok });
    }

    fn handle_mailbox_messages(&mut self) {
        while let Some(mail) = self.mailbox.try_recv() {
            match mail {
                CoreMessage::Job(done) => self.core.handle_event(self.now_ms, CoreEvent::Job(done)),
                CoreMessage::Resolved { host, ip } => {
                    self.peers.on_host_resolved(&mut self.net, &host, ip, self.now_ms);
                }
                CoreMessage::Placement {
                    me,
                    map,
                    sessions,
                    lease_until_ms,
                    cluster_version,
                    peer_read_sources,
                } => {
                    self.core.set_cluster_version(cluster_version);
                    self.core.set_peer_read_sources(peer_read_sources);
                    if let Some(sessions) = sessions {
                        self.disconnect_ended_sessions(sessions);
                    }
                    self.peers.set_map(&mut self.net, Arc::clone(&map), self.now_ms);
                    let lease_until_ms = lease_until_ms.saturating_sub(self.total_process_stall_ms);
                    let event = CoreEvent::Placement { me, map, lease_until_ms };
                    self.core.handle_event(self.now_ms, event);
                    // Run the periodic tasks right away, so that `heartbeat_report` gets the new
                    // cluster map's version. The next heartbeat uses that version to tell the
                    // metadata plane that this core has the map.
                    self.next_tick_at_ms = 0;
                }
                CoreMessage::Drain => self.begin_graceful_shutdown(),
                CoreMessage::Stop => self.is_stop_requested = true,
            }
        }
    }

    fn begin_graceful_shutdown(&mut self) {
        if self.draining_since_ms.is_none() {
            self.draining_since_ms = Some(self.now_ms);
            if let Some(listener) = self.listener.take() {
                self.net.reactor.close_listener(listener);
            }
        }
    }

    fn should_exit(&self) -> bool {
        let drained = self.draining_since_ms.is_some_and(|since| {
            let quiet =
                self.core.is_idle() && self.conns.values().all(|c| c.requests_in_flight == 0);
            quiet || self.now_ms >= since + DRAIN_TIMEOUT_MS
        });
        self.is_stop_requested || drained
    }

    fn run_periodic_tasks(&mut self) {
        self.next_tick_at_ms = self.now_ms + TICK_INTERVAL_MS;
        self.close_timed_out_conns();
        self.close_idle_client_conns();
        // A new cluster map makes this function run early. Sample the thread's CPU load and the
        // device's statistics only if a full `TICK_INTERVAL_MS` has passed since the last sample.
        if self.now_ms >= self.last_load_sample.sampled_at_ms + TICK_INTERVAL_MS {
            let (turns, stats) =
                (self.net.reactor.stats().event_loop_turn_count, &mut self.core.stats);
            let load = load::CoreLoadSample {
                sampled_at_ms: self.now_ms,
                total_runnable_ms: self.net.reactor.thread_runnable_time().as_millis() as u64,
                total_event_loop_turns: turns,
                total_requests: stats.reads + stats.writes,
            };
            stats.wait_ms += load.estimate_request_wait_ms_since(self.last_load_sample);
            stats.device_ms = self.net.reactor.stats().disk_saturated_time.as_millis() as u64;
            (stats.syncs, stats.sync_ms) =
                (self.disk_sync_latency.count, self.disk_sync_latency.total_ms);
            stats.recent_sync_ms = self.disk_sync_latency.recent_sync_latency_ms(self.now_ms);
            self.last_load_sample = load;
        }
        self.update_heartbeat_report();
    }

    fn update_heartbeat_report(&mut self) {
        self.heartbeat_report_updated_at_ms = self.now_ms;
        self.core.stats.connections = self.conns.len() as u64;
        self.core.stats.client_connections = self.client_conn_count as u64;
        self.core.stats.client_connections_max = self.client_conns_max as u64;
        if let Ok(used) = clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID) {
            self.core.stats.busy_ms = Duration::from(used).as_millis() as u64;
        }
        let report = self.core.heartbeat_report();
        // A poisoned lock only means that the reader panicked; the whole value is replaced.
        *self.heartbeat_report.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = report;
    }

    /// Converts the reactor's id of a connection to the id that the core uses.
    fn to_incoming_conn_id(conn: ConnId) -> IncomingConnId {
        IncomingConnId(conn.to_bits())
    }
}
