//! A voter: log, state and Raft of one process. Submits commands, and reads the state linearizably.

use crate::leases::{PendingInvalidationIds, SharedCacheLeases};
use crate::membership::raft_error;
use crate::raft::catch_up::CatchUpTracker;
use crate::raft::compaction::Compaction;
use crate::raft::disk::{self, Disk};
use crate::raft::early;
use crate::raft::environment::VoterEnvironment;
use crate::raft::identity::{IdentityFile, VoterIdentity};
use crate::raft::kv::PointInTimeStateView;
use crate::raft::log::{LogOptions, LogStore};
use crate::raft::network::{Network, PeerClientFactory, send_heartbeats};
use crate::raft::pieces::MessageReassembler;
use crate::raft::propose::{LeadershipConfirmer, ProposeError, Proposer};
use crate::raft::snapshot::{Installation, SnapshotFragment, SnapshotReceiver};
use crate::raft::state::{StateStore, StateStoreHandle};
use crate::raft::wire::{self, IdentityHandshakeReply, Message};
use crate::raft::{Raft, TypeConfig, VoterNode};
use crate::{VoterConfig, VoterError, random_u128};
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use ebb_dataplane_protocol::{InodeId, Program, ProtocolVersion, ReplyStatus};
use ebb_metaplane_protocol::{Command, CommandReply};
use ebb_namespace::StateReader;
use ebb_rpc::Frame;
use futures::stream::BoxStream;
use openraft::async_runtime::{WatchReceiver, WatchSender};
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest};
use openraft::storage::Snapshot;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{WatchReceiverOf, WatchSenderOf};
use openraft::{Config, SnapshotPolicy};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, watch};

/// Pause before a command that Raft did not take is proposed again.
const PROPOSE_RETRY_DELAY: Duration = Duration::from_millis(20);

/// One member of a metadata shard's Raft group: its log, its state machine, and its connections to
/// the other voters.
pub struct Voter {
    pub(crate) raft: Raft,
    /// The voter's id, and the random name that identifies its data directory. By that name, other
    /// voters notice if this voter has lost its data.
    pub identity: VoterIdentity,
    /// The host:port at which other voters reach this voter.
    pub address: String,
    pub(crate) zone: String,
    pub network: Network,
    disk: Arc<dyn Disk>,
    identity_file: Arc<IdentityFile>,
    proposer: Proposer,
    leadership_confirmer: LeadershipConfirmer,
    state: StateStoreHandle,
    pub log: LogStore,
    catch_ups: CatchUpTracker,
    snapshot_receiver: Arc<Mutex<SnapshotReceiver>>,
    message_reassembler: Mutex<MessageReassembler>,
    client_requests_in_progress: Arc<AtomicUsize>,
    /// The Raft term in which this voter serves clients as the leader, or 0 if it doesn't serve.
    serving_term: AtomicU64,
    /// See [`Self::set_ready_to_lead`].
    pub(crate) is_ready_to_lead: AtomicBool,
    /// The last Raft term in which this voter began to serve clients as the leader. Requests that
    /// arrive right after an election wait for this value to rise.
    latest_term_opened_to_clients: watch::Sender<u64>,
    /// A counter of the times that this voter stopped serving as the leader. Calls in flight watch
    /// the counter, and fail when it changes.
    /// This is Raft's kind of channel, because tokio's wakes its receivers in random order, and a
    /// simulation couldn't replay that.
    step_down_count: WatchSenderOf<TypeConfig, u64>,
}

impl Voter {
    /// Opens the voter's data directory and starts Raft. For a new Raft group, call
    /// [`Voter::bootstrap_raft_group`] afterwards, once the other voters can reach this one.
    #[boxed]
    pub async fn start(
        config: &VoterConfig,
        address: &str,
        env: VoterEnvironment,
    ) -> Result<Self, VoterError> {
        let (log_dir, dir, cache) =
            (config.dir.join("log"), config.dir.clone(), config.state_db_cache_bytes);
        let id = config.node_id;
        let request_count = Arc::new(AtomicUsize::new(0));
        // The log can skip its writer thread, and write to disk directly on openraft's task. That
        // is enabled only if the configuration makes this the sole initial voter, and stays enabled
        // if voters are added later. With followers, the blocking write delays the replication to
        // them.
        let sole = (config.initial_voter_addresses_by_id.len() <= 1
            && !config.joins_existing_raft_group)
            .then(|| Arc::clone(&request_count));
        let segment_bytes = env.raft_tuning.log_segment_bytes;
        let options = LogOptions {
            client_requests_in_progress: sole,
            segment_bytes,
            cache_bytes_max: env.raft_tuning.log_cache_bytes,
        };
        let disk = Arc::clone(&env.disk);
        let open = move || -> Result<(VoterIdentity, LogStore, StateStore), VoterError> {
            let mut own = VoterIdentity::load_or_create(&*disk, &dir, id, random_u128())
                .map_err(|e| VoterError::io(&dir, e))?;
            // A directory that doesn't exist counts as empty.
            let is_empty = |dir: &Path| disk.list(dir).map_or_else(is_not_found, |l| l.is_empty());
            if own.joined && is_empty(&log_dir) {
                return Err(VoterError::LostDirectory { id, dir });
            }
            let log = LogStore::open(&disk, &log_dir, options)
                .map_err(|e| VoterError::io(&log_dir, e))?;
            let state =
                StateStore::open(&disk, &dir, cache).map_err(|e| VoterError::io(&dir, e))?;
            early::settle_form(&mut own, &log, env.is_cluster_early, &*disk, &dir)
                .map_err(|e| VoterError::io(&dir, e))?;
            state
                .build_snapshot_if_ahead_of_log(log.last_log_id())
                .map_err(|e| VoterError::io(&dir, e))?;
            Ok((own, log, state))
        };
        let (own, log, store) =
            disk::run_blocking(&*env.disk, open).await.map_err(raft_error)??;
        if own.id != id {
            let (dir, found) = (config.dir.clone(), own.id);
            return Err(VoterError::OtherVoter { dir, found, wanted: id });
        }
        let state = store.handle();
        // `voter.json` has been checked, but somebody may have deleted it.
        state.cluster_version().get().check_stored().map_err(VoterError::ClusterVersion)?;
        let incoming =
            Arc::new(Mutex::new(SnapshotReceiver::new(&env.disk, &store.snapshot_dir())));
        let settings = Config {
            cluster_name: config.cluster_id.clone(),
            // openraft uses this setting both as the interval and as the timeout of heartbeats. Set
            // it to a value that suits the timeout. The real, shorter interval is
            // `heartbeat_interval_ms`, at which the task `send_heartbeats` triggers the heartbeats.
            heartbeat_interval: env.raft_tuning.election_timeout_range_ms.0 * 3 / 4,
            election_timeout_min: env.raft_tuning.election_timeout_range_ms.0,
            election_timeout_max: env.raft_tuning.election_timeout_range_ms.1,
            max_payload_entries: 512,
            // openraft's own snapshots and purges are turned off. `compaction` triggers both, by
            // the size of the log in bytes.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            enable_pre_vote: Some(true),
            // After a restart, a former leader must win a new election instead of resuming its old
            // term. A leader learns which entries are committed only by committing its first entry
            // of a term. In the old term it wouldn't learn that, and its reads could miss committed
            // entries.
            enable_leader_restore: Some(false),
            ..Config::default()
        };
        let settings =
            Arc::new(settings.validate().map_err(|e| VoterError::Config(e.to_string()))?);
        let identity_file = Arc::new(IdentityFile::new(Arc::clone(&env.disk), config, own.clone()));
        let network =
            Network::new(env.dialer, own.clone(), Arc::clone(&identity_file.cluster_version));
        let catch_ups = CatchUpTracker::default();
        let peers = PeerClientFactory::new(
            network.clone(),
            log.clone(),
            catch_ups.clone(),
            &env.raft_tuning,
        );
        let raft = Raft::new(id, settings, peers, log.clone(), store).await.map_err(raft_error)?;
        let initialized = raft.is_initialized().await.map_err(raft_error)?;
        if own.joined && !initialized {
            let dir = config.dir.clone();
            return Err(VoterError::LostDirectory { id, dir });
        }
        let persist_delay = Duration::from_millis(env.raft_tuning.state_db_persist_interval_ms);
        tokio::spawn(state.clone().run_periodic_persistence(persist_delay));
        let (tuning, least) = (&env.raft_tuning, config.log_bytes_between_snapshots_min);
        let compaction = Compaction::new(
            raft.clone(),
            log.clone(),
            state.clone(),
            catch_ups.clone(),
            least,
            tuning.clone(),
        );
        tokio::spawn(compaction.run());
        tokio::spawn(send_heartbeats(
            raft.clone(),
            Duration::from_millis(tuning.heartbeat_interval_ms),
        ));
        let voter = Self {
            proposer: Proposer::start(
                raft.clone(),
                env.clock,
                Arc::clone(state.cluster_version()),
                log.slow_disk_throttle(),
            ),
            leadership_confirmer: LeadershipConfirmer::new(raft.clone()),
            raft,
            identity: own,
            address: address.to_owned(),
            zone: config.zone.clone(),
            network,
            disk: env.disk,
            identity_file,
            state,
            log,
            catch_ups,
            snapshot_receiver: incoming,
            message_reassembler: Mutex::default(),
            client_requests_in_progress: request_count,
            serving_term: AtomicU64::new(0),
            is_ready_to_lead: AtomicBool::new(false),
            latest_term_opened_to_clients: watch::Sender::new(0),
            step_down_count: TypeConfig::watch_channel(0).0,
        };
        if initialized {
            // The voter has a Raft log or a vote, so its identity file `voter.json` must mark it as
            // joined. The mark may be missing if the voter crashed before writing it.
            voter.mark_joined_in_identity_file().await?;
            if voter.is_only_voter() {
                // A sole voter starts its election at once, without an election timeout, because no
                // other voter could lead.
                let elected = voter.raft.trigger().elect(false).await;
                elected.map_err(raft_error)?;
            }
        }
        Ok(voter)
    }

    /// Whether this is the only voter in the membership.
    pub fn is_only_voter(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().voter_ids().eq([self.identity.id])
    }

    /// Records in `voter.json` that this voter has voted or acknowledged entries. If a later start
    /// finds this mark but no log and no vote, the voter knows that it has lost its data.
    ///
    /// Call this after the first log entry or vote is durable, and before the reply about it is
    /// sent.
    #[boxed]
    pub async fn mark_joined_in_identity_file(&self) -> Result<(), VoterError> {
        self.identity_file.mark_joined().await
    }

    /// The cluster version, as far as this voter has applied its log.
    pub fn cluster_version(&self) -> ProtocolVersion {
        self.state.cluster_version().get()
    }

    /// The cluster version in `voter.json`. It is higher than [`Self::cluster_version`] while a
    /// raise isn't applied yet, and 0 before the first raise.
    pub fn recorded_cluster_version(&self) -> ProtocolVersion {
        self.identity_file.cluster_version.get()
    }

    /// Raises this Raft group's cluster version to `version`, unless it is as high already. Only
    /// the leader can do that. The caller must know that all servers support the version (V5).
    #[boxed]
    pub async fn raise_cluster_version(
        &self,
        version: ProtocolVersion,
    ) -> Result<(), ProposeError> {
        let recorded = self.identity_file.raise_cluster_version(version).await;
        recorded.map_err(|e| ProposeError::Stopped(e.to_string()))?;
        if version > self.cluster_version() {
            self.submit(Command::RaiseClusterVersion(version)).await?;
        }
        Ok(())
    }

    /// Raises the cluster version as far as a leader must before it serves, despite a hold (V5).
    /// This program's peers need [`ProtocolVersion::OLDEST_PEER`]. And a version in `voter.json`
    /// has closed the way back already.
    pub async fn raise_cluster_version_to_serve(&self) -> Result<(), ProposeError> {
        let version = self.recorded_cluster_version().max(ProtocolVersion::OLDEST_PEER);
        self.raise_cluster_version(version).await
    }

    /// Waits until another server names a cluster version that this program doesn't support. The
    /// server must then stop.
    pub async fn wait_for_unsupported_version(&self) -> VoterError {
        self.identity_file.wait_for_unsupported_version().await
    }

    /// Counts a request as in progress until the returned guard is dropped.
    pub fn track_request(&self) -> InProgressRequestGuard {
        self.client_requests_in_progress.fetch_add(1, Ordering::Relaxed);
        InProgressRequestGuard(Arc::clone(&self.client_requests_in_progress))
    }

    /// Whether Raft regards this voter as the leader. A majority may not have confirmed that.
    pub fn is_elected(&self) -> bool {
        self.raft.is_leader()
    }

    /// Waits until this voter knows a leader. Fails after `timeout`, or if Raft has stopped.
    #[boxed]
    pub async fn wait_for_leader(&self, timeout: Duration) -> Result<(), VoterError> {
        let wait = self.raft.wait(Some(timeout));
        let led = wait.metrics(|m| m.current_leader.is_some(), "a leader").await;
        led.map(drop).map_err(|e| VoterError::Raft(format!("no leader was elected: {e}")))
    }

    /// Yields an item when the role, the vote or the members change. Ends when Raft has stopped.
    pub fn raft_state_changes(&self) -> BoxStream<'static, ()> {
        Box::pin(futures::stream::unfold(self.raft.server_metrics(), |mut metrics| async move {
            metrics.changed().await.ok().map(|()| ((), metrics))
        }))
    }

    /// Commits and applies a command, and waits until clients have dropped the changed inodes from
    /// their caches. Fails with `NotLeader` as soon as this voter stops serving as the leader, for
    /// example because it has lost its majority. The command may or may not have been applied then.
    #[boxed]
    pub async fn submit(&self, command: Command) -> Result<CommandReply, ProposeError> {
        self.submit_with_permit(command, None).await
    }

    /// Like [`Self::submit`], but drops `permit` as soon as the command is applied. So a client
    /// that is slow to drop its cache doesn't hold up the commands that wait for the permit.
    pub async fn submit_with_permit(
        &self,
        command: Command,
        permit: Option<tokio::sync::SemaphorePermit<'_>>,
    ) -> Result<CommandReply, ProposeError> {
        let mut step_downs = self.step_down_count.subscribe();
        let (reply, waits) = self.propose_unless_stepped_down(command, &mut step_downs).await?;
        drop(permit);
        self.wait_for_recalls(&waits, &mut step_downs).await?;
        Ok(reply)
    }

    /// Commits and applies a command. Unlike [`Self::submit`], doesn't wait until clients have
    /// dropped the changed inodes from their caches.
    ///
    /// Use this only for a command whose result goes to no client. Consistency is kept, because any
    /// later reply that contains a changed inode does that waiting.
    #[boxed]
    pub async fn submit_without_recall_wait(&self, command: Command) -> Result<(), ProposeError> {
        self.propose_unless_stepped_down(command, &mut self.step_down_count.subscribe())
            .await
            .map(drop)
    }

    async fn propose_unless_stepped_down(
        &self,
        command: Command,
        step_downs: &mut WatchReceiverOf<TypeConfig, u64>,
    ) -> Result<(CommandReply, PendingInvalidationIds), ProposeError> {
        let submitted = self.propose(command);
        tokio::pin!(submitted);
        if self.leadership_confirmer.is_leader_and_only_voter() {
            submitted.await
        } else {
            let reply = tokio::select! {
                biased;
                reply = submitted => reply,
                _ = step_downs.changed() => Err(ProposeError::NotLeader(None)),
            };
            reply.map_err(|e| self.clear_leader_hint_if_self(e))
        }
    }

    /// Proposes a command to Raft, with retries.
    ///
    /// Raft refuses proposals if no majority has replied to this leader lately. That doesn't end
    /// the leadership yet, and the majority may come back. Callers rely on a command failing only
    /// if the leadership ends (R93). So a refused command is retried until this voter stops serving
    /// clients in this term.
    async fn propose(
        &self,
        mut command: Command,
    ) -> Result<(CommandReply, PendingInvalidationIds), ProposeError> {
        let term = self.leading_term();
        loop {
            command = match self.proposer.submit(command).await? {
                Ok(applied) => return Ok(applied),
                Err(returned) => *returned,
            };
            Box::pin(tokio::time::sleep(PROPOSE_RETRY_DELAY)).await;
            if Some(self.serving_term_or_leader_hint().map_err(ProposeError::NotLeader)?) != term {
                return Err(ProposeError::NotLeader(None));
            }
        }
    }

    /// Waits until the cache invalidations with the ids in `waits` are complete, so that no client
    /// uses the old metadata any more (docs/change/PROTOCOL.md, R53). Fails if this voter stops
    /// being the leader meanwhile.
    async fn wait_for_recalls(
        &self,
        waits: &[u64],
        step_downs: &mut WatchReceiverOf<TypeConfig, u64>,
    ) -> Result<(), ProposeError> {
        if waits.is_empty() {
            return Ok(());
        }
        let settled = Box::pin(self.leases().wait_for_invalidations(waits));
        tokio::select! {
            biased;
            () = settled => Ok(()),
            _ = step_downs.changed() => Err(ProposeError::NotLeader(None)),
        }
    }

    /// The leases on the metadata that clients cache.
    pub fn leases(&self) -> &SharedCacheLeases {
        self.state.leases()
    }

    /// Returns the index of the last Raft log entry, or 0 if there is none. Indexes keep rising
    /// after a purge, so this also counts the entries that were ever appended.
    pub fn last_log_index(&self) -> u64 {
        self.raft.metrics().borrow_watched().last_log_index.unwrap_or(0)
    }

    /// Returns the bytes of all snapshots that this process has built.
    pub fn built_snapshot_bytes(&self) -> u64 {
        self.state.built_snapshot_bytes()
    }

    /// Returns how often this process has begun to send a snapshot to another voter.
    pub fn sent_snapshot_count(&self) -> u64 {
        self.catch_ups.sent_snapshot_count()
    }

    /// The term in which this node leads, as Raft last published it.
    pub fn leading_term(&self) -> Option<u64> {
        self.leadership_confirmer.leading_term()
    }

    /// Starts to serve clients as the leader of `term`. The caller must have cleared what an
    /// earlier leadership left in memory, and a majority must have confirmed this leader.
    pub fn start_serving_clients(&self, term: u64) {
        self.serving_term.store(term, Ordering::Release);
        self.latest_term_opened_to_clients.send_replace(term);
    }

    /// Returns the Raft term in which this voter serves clients as the leader. Otherwise the error
    /// has the leader's address, if that is known.
    ///
    /// A newly elected leader isn't ready for clients at once. In that case this function waits for
    /// up to `timeout`. An immediate error would send the client to the other voters, including the
    /// old leader, which has stopped.
    pub async fn wait_for_serving_term_or_hint(
        &self,
        timeout: Duration,
    ) -> Result<u64, Option<String>> {
        if self.serving_term_or_leader_hint().is_err()
            && let Some(term) = self.leading_term()
        {
            let mut served = self.latest_term_opened_to_clients.subscribe();
            let begins = served.wait_for(|served| *served >= term);
            let _ = Box::pin(tokio::time::timeout(timeout, begins)).await;
        }
        self.serving_term_or_leader_hint()
    }

    /// Stops serving clients as the leader, and makes the commands and reads in flight fail with
    /// `NotLeader`. Called when this voter has lost the leadership, or when no majority has replied
    /// to it for too long.
    pub fn stop_serving_clients(&self) {
        self.serving_term.store(0, Ordering::Release);
        self.step_down_count.send_if_modified(|n| {
            *n += 1;
            true
        });
        self.leases().end_watch_calls();
    }

    /// Returns the Raft term in which this voter serves clients. If it doesn't serve, the error has
    /// the leader's address, if that is known.
    pub fn serving_term_or_leader_hint(&self) -> Result<u64, Option<String>> {
        let serving = self.serving_term.load(Ordering::Acquire);
        if serving != 0 && self.leading_term() == Some(serving) {
            return Ok(serving);
        }
        Err(self.leader_address_unless_self())
    }

    /// The leader's address, if it is another voter.
    fn leader_address_unless_self(&self) -> Option<String> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader.filter(|l| *l != metrics.id)?;
        metrics.membership_config.membership().get_node(&leader).map(|node| node.addr.clone())
    }

    /// Removes the leader's address from a `NotLeader` error if that address is this voter's own,
    /// so that the caller isn't sent back here.
    fn clear_leader_hint_if_self(&self, e: ProposeError) -> ProposeError {
        match e {
            ProposeError::NotLeader(Some(hint)) if hint == self.address => {
                ProposeError::NotLeader(None)
            }
            e => e,
        }
    }

    /// Reads the current state linearizably.
    pub async fn read<T>(
        &self,
        read: impl FnOnce(StateReader<'_>) -> T,
    ) -> Result<T, ProposeError> {
        if self.leadership_confirmer.is_leader_and_only_voter() {
            self.leadership_confirmer.confirm().await?;
            let (result, waits) = self.read_state_and_invalidation_ids(read, |seen| {
                self.leases().invalidation_ids_blocking_read(seen)
            })?;
            if !waits.is_empty() {
                self.wait_for_recalls(&waits, &mut self.step_down_count.subscribe()).await?;
            }
            return Ok(result);
        }
        let mut step_downs = self.step_down_count.subscribe();
        tokio::select! {
            biased;
            confirmed = self.leadership_confirmer.confirm() => {
                confirmed.map_err(|e| self.clear_leader_hint_if_self(e))?
            }
            _ = step_downs.changed() => return Err(ProposeError::NotLeader(None)),
        }
        let (result, waits) = self.read_state_and_invalidation_ids(read, |seen| {
            self.leases().invalidation_ids_blocking_read(seen)
        })?;
        self.wait_for_recalls(&waits, &mut step_downs).await?;
        Ok(result)
    }

    /// Reads the state as applied on this voter, without confirming the leadership, so the result
    /// may be stale. That is enough for the leader's background work: the state machine checks any
    /// resulting command again when it applies the command.
    pub fn read_local_state<T>(
        &self,
        read: impl FnOnce(StateReader<'_>) -> T,
    ) -> Result<T, ProposeError> {
        self.read_state_and_invalidation_ids(read, |_| PendingInvalidationIds::new())
            .map(|(result, _)| result)
    }

    /// Runs two closures on the locally applied state, with no command applied in between, and
    /// returns both results:
    /// 1. `read` reads the state.
    /// 2. `waits` gets the inodes that were read. It looks up which invalidations of clients'
    ///    caches must complete before the result may be sent to a client.
    fn read_state_and_invalidation_ids<T>(
        &self,
        read: impl FnOnce(StateReader<'_>) -> T,
        waits: impl FnOnce(&[InodeId]) -> PendingInvalidationIds,
    ) -> Result<(T, PendingInvalidationIds), ProposeError> {
        let failed = |e: io::Error| ProposeError::Stopped(e.to_string());
        let view = self.state.read_applied_state().map_err(failed)?;
        let result = read(StateReader(&view));
        view.take_storage_error().map_err(failed)?;
        let waits = waits(&view.inodes_read());
        Ok((result, waits))
    }

    /// Runs `read` on the locally applied state, without confirming the leadership, and then yields
    /// to other tasks. Use this for each step of a long scan, such as over a directory with
    /// millions of entries, so that the scan doesn't block its thread.
    pub async fn read_local_state_then_yield<T>(
        &self,
        read: impl FnOnce(StateReader<'_>) -> T,
    ) -> Result<T, ProposeError> {
        let result = self.read_local_state(read);
        tokio::task::yield_now().await;
        result
    }

    /// Returns a point-in-time view of the state as applied on this voter, for long scans while
    /// commands continue.
    pub async fn point_in_time_view(&self) -> Result<PointInTimeStateView, ProposeError> {
        let state = self.state.clone();
        let opened = ebb_rpc::host::run_blocking(move || state.point_in_time_view()).await;
        opened.flatten().map_err(|e| ProposeError::Stopped(e.to_string()))
    }

    /// Handles a Raft message from another voter, and returns the reply frame.
    #[boxed]
    pub async fn answer_raft_message(&self, request: &Frame) -> Frame {
        match self.dispatch_raft_message(request).await {
            Ok(json) => {
                let header = request.header.reply(ReplyStatus::Ok);
                Frame::new(header, Bytes::from(json), Bytes::new())
            }
            Err((status, why)) => Frame::refusal(&request.header, status, &why),
        }
    }

    async fn dispatch_raft_message(
        &self,
        request: &Frame,
    ) -> Result<Vec<u8>, (ReplyStatus, String)> {
        let bad = |e: String| (ReplyStatus::BadRequest, e);
        let failed = |e: String| (ReplyStatus::Internal, e);
        // The message may have data of the sender's cluster version (V5).
        let recorded = self.identity_file.raise_cluster_version(request.header.cluster_version);
        recorded.await.map_err(|e| failed(e.to_string()))?;
        let decode = |body| wire::decode(body).map_err(|e| bad(e.to_string()));
        let whole;
        let (message, rest) = match decode(&request.body)? {
            (Message::Piece(piece), bytes) => {
                let added = self
                    .message_reassembler
                    .lock()
                    .await
                    .add_fragment(piece, bytes)
                    .map_err(bad)?;
                let Some(body) = added else { return Ok(Vec::new()) };
                whole = body;
                decode(&whole)?
            }
            other => other,
        };
        let json = match message {
            Message::Piece(_) => return Err(bad("a piece within a piece".into())),
            Message::Greet { id, store, has_early_log } => {
                let identity = &self.identity_file;
                if has_early_log
                    && identity.adopt_early_form().await.map_err(|e| failed(e.to_string()))?
                {
                    self.log.mark_entries_as_early();
                }
                tracing::debug!(id, store, "greeting from a voter");
                let failure = |e: openraft::errors::Fatal<TypeConfig>| failed(e.to_string());
                serde_json::to_vec(&IdentityHandshakeReply {
                    id: self.identity.id,
                    store: self.identity.store.clone(),
                    initialized: self.raft.is_initialized().await.map_err(failure)?,
                    yours: self.membership_entry_of(id).map(|n| n.store).filter(|s| !s.is_empty()),
                    is_ready_to_lead: self.is_ready_to_lead.load(Ordering::Relaxed),
                    program: Program::own(),
                    zone: self.zone.clone(),
                })
            }
            Message::Transfer { vote, to, last } => {
                let rpc = TransferLeaderRequest::new(vote, to, last);
                let answer = self.raft.handle_transfer_leader(rpc).await;
                serde_json::to_vec(&answer.map_err(|e| failed(e.to_string()))?)
            }
            Message::Append { vote, previous, commit, entries } => {
                let rpc = AppendEntriesRequest::<TypeConfig> {
                    vote,
                    prev_log_id: previous,
                    entries: wire::decode_entries(entries, rest).map_err(|e| bad(e.to_string()))?,
                    leader_commit: commit,
                };
                let answer = self.raft.append_entries(rpc).await;
                serde_json::to_vec(&answer.map_err(|e| failed(e.to_string()))?)
            }
            Message::Vote(rpc) => {
                let answer = self.raft.vote(rpc).await;
                serde_json::to_vec(&answer.map_err(|e| failed(e.to_string()))?)
            }
            Message::PreVote(rpc) => {
                let answer = self.raft.pre_vote(rpc).await;
                serde_json::to_vec(&answer.map_err(|e| failed(e.to_string()))?)
            }
            Message::Snapshot { vote, meta, offset, total: total_file_bytes } => {
                let bytes = request.payload.clone();
                let piece = SnapshotFragment { vote, meta, offset, total_file_bytes, bytes };
                let answer = self.receive_snapshot_fragment(piece).await;
                serde_json::to_vec(&answer.map_err(|e| failed(e.to_string()))?)
            }
        };
        // Before replying, record in `voter.json` that this voter has taken part in Raft. Checking
        // `has_voted` is enough, because openraft also saves a vote before it acknowledges a
        // leader's first entry.
        //
        // The record must be written after the vote. In the other order, a crash in between would
        // look like a lost data directory, and the voter couldn't start again.
        if self.log.has_voted() {
            self.mark_joined_in_identity_file().await.map_err(|e| failed(e.to_string()))?;
        }
        json.map_err(|e| failed(e.to_string()))
    }

    /// A voter's entry in the membership.
    pub fn membership_entry_of(&self, id: u64) -> Option<VoterNode> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_node(&id).cloned()
    }

    /// Takes a piece of a snapshot, and installs the snapshot after its last piece.
    async fn receive_snapshot_fragment(
        &self,
        piece: SnapshotFragment,
    ) -> io::Result<Option<SnapshotResponse<TypeConfig>>> {
        let (vote, meta) = (piece.vote, piece.meta.clone());
        // The lock is held until the snapshot is installed. Otherwise another incoming snapshot
        // could overwrite the file that is being installed.
        let mut incoming = Arc::clone(&self.snapshot_receiver).lock_owned().await;
        if let Some(answer) = incoming.reply_if_installed(&piece) {
            return Ok(Some(answer));
        }
        let add = move || incoming.add_fragment(piece).map(|file| (incoming, file));
        let (mut incoming, file) = disk::run_blocking(&*self.disk, add).await??;
        let Some(snapshot) = file else { return Ok(None) };
        let snapshot = Snapshot { meta: meta.clone(), snapshot };
        let answer = self.raft.install_full_snapshot(vote, snapshot).await;
        let answer = answer.map_err(io::Error::other)?;
        let installation = Installation { leader_vote: vote, meta, own_vote: answer.vote };
        incoming.remember_installation(installation);
        disk::run_blocking(&*self.disk, move || incoming.delete_temporary_file()).await??;
        Ok(Some(answer))
    }

    /// Waits until this voter fails because its log or its state could not be written, and returns
    /// the reason.
    #[boxed]
    pub async fn wait_for_fatal_error(&self) -> String {
        // This channel closes when Raft stops. It is cheap to watch, because it changes only with
        // the leader or the members, not with each entry.
        let mut metrics = self.raft.server_metrics();
        let ended = async { while metrics.changed().await.is_ok() {} };
        tokio::select! {
            biased;
            // The state store is watched directly, because Raft would notice its failure only with
            // the next entry, and there may be none.
            why = self.state.wait_for_fatal_error() => why,
            () = ended => {
                let last = self.raft.metrics().borrow_watched().running_state.clone();
                last.err().map_or_else(|| "Raft ended".to_owned(), |why| why.to_string())
            }
        }
    }

    /// Stops Raft and makes the state durable.
    #[boxed]
    pub async fn stop(&self) {
        if let Err(e) = self.raft.shutdown().await {
            tracing::warn!(error = %e, "Raft did not stop cleanly");
        }
        if let Err(e) = self.log.close().await {
            tracing::warn!(error = %e, "the Raft log did not close cleanly");
        }
        let state = self.state.clone();
        if let Err(e) = disk::run_blocking(&*self.disk, move || state.close()).await.flatten() {
            // Nothing is lost: the next start replays the log.
            tracing::warn!(error = %e, "the state was not made durable at the end");
        }
    }
}

fn is_not_found(e: io::Error) -> bool {
    e.kind() == io::ErrorKind::NotFound
}

/// A guard that counts one request as in progress until it is dropped. See
/// [`Voter::track_request`].
pub struct InProgressRequestGuard(Arc<AtomicUsize>);
impl Drop for InProgressRequestGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
