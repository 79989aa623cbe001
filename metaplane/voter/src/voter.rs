//! A voter: log, state and Raft of one process. Submits commands, and reads the state linearizably.

use crate::leases::{SharedLeases, Waits};
use crate::raft::compaction::Compaction;
use crate::raft::disk::{self, Disk};
use crate::raft::environment::Environment;
use crate::raft::identity::VoterIdentity;
use crate::raft::kv::{FrozenState, Reader as View};
use crate::raft::log::{LogOptions, LogStore};
use crate::raft::network::{Network, PeerClientFactory, send_heartbeats};
use crate::raft::pieces::MessageReassembler;
use crate::raft::propose::{ProposeError, Proposer, ReadIndex};
use crate::raft::snapshot::{SnapshotPiece, SnapshotReceiver};
use crate::raft::state::{StateReader, StateStore};
use crate::raft::wire::{self, Greeting, Message};
use crate::raft::{Raft, TypeConfig, VoterNode};
use crate::{VoterConfig, VoterError, random};
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use ebb_dataplane_protocol::{InodeId, SessionId, Status};
use ebb_metaplane_protocol::{Command, CommandReply};
use ebb_namespace::Reader;
use ebb_rpc::Frame;
use futures::stream::BoxStream;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest};
use openraft::storage::Snapshot;
use openraft::{Config, SnapshotPolicy};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, watch};

/// Pause before a command that Raft did not take is proposed again.
const PROPOSE_RETRY_PAUSE: Duration = Duration::from_millis(20);

/// One member of a metadata shard's Raft group: its log, its state machine, and its connections to
/// the other voters.
pub struct Voter {
    pub(crate) raft: Raft,
    /// The voter's id, and the name of its directory.
    pub identity: VoterIdentity,
    /// The host:port at which other voters reach this voter.
    pub address: String,
    pub network: Network,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Whether the voter has sent a vote or an acknowledgement that it must never forget, and
    /// `voter.json` records that fact.
    has_participated: AtomicBool,
    participation_lock: Mutex<()>,
    proposer: Proposer,
    read_index: ReadIndex,
    state: StateReader,
    pub log: LogStore,
    snapshot_receiver: Arc<Mutex<SnapshotReceiver>>,
    message_reassembler: Mutex<MessageReassembler>,
    requests_in_progress: Arc<AtomicUsize>,
    /// The Raft term in which this voter serves clients as the leader, or 0 if it doesn't serve.
    serving_term: AtomicU64,
    /// The last term in which this voter has served.
    last_served_term: watch::Sender<u64>,
    /// A counter of the times that this voter stopped serving as the leader. Calls in flight watch
    /// the counter, and fail when it changes.
    ended_leaderships: watch::Sender<u64>,
}

impl Voter {
    /// Opens the voter's data directory and starts Raft. For a new Raft group, call
    /// [`Voter::bootstrap_raft_group`] afterwards, once the other voters can reach this one.
    #[boxed]
    pub async fn start(
        config: &VoterConfig,
        address: &str,
        env: Environment,
    ) -> Result<Self, VoterError> {
        let (log_dir, dir, cache) =
            (config.dir.join("log"), config.dir.clone(), config.cache_bytes);
        let id = config.node_id;
        let load = Arc::new(AtomicUsize::new(0));
        // Only a sole voter may write the log on the appending task, which blocks that task. With
        // other voters, replication to the followers shouldn't wait for the leader's disk.
        let sole = (config.members.len() <= 1 && !config.join).then(|| Arc::clone(&load));
        let segment_bytes = env.tuning.segment_bytes;
        let options =
            LogOptions { requests_in_progress: sole, segment_bytes, ..LogOptions::default() };
        let disk = Arc::clone(&env.disk);
        let open = move || -> Result<(VoterIdentity, LogStore, StateStore), VoterError> {
            let own = VoterIdentity::open(&*disk, &dir, id, random())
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
            state.snapshot_if_ahead_of_log(log.last()).map_err(|e| VoterError::io(&dir, e))?;
            Ok((own, log, state))
        };
        let (own, log, store) = disk::run_blocking(&*env.disk, open)
            .await
            .map_err(|e| VoterError::Raft(e.to_string()))??;
        if own.id != id {
            let (dir, found) = (config.dir.clone(), own.id);
            return Err(VoterError::OtherVoter { dir, found, wanted: id });
        }
        let state = store.reader();
        let incoming =
            Arc::new(Mutex::new(SnapshotReceiver::new(&env.disk, &store.snapshot_dir())));
        let settings = Config {
            cluster_name: config.cluster.clone(),
            // openraft uses this value as the timeout of a heartbeat, too, so it is long.
            // `send_heartbeats` triggers the heartbeats more often.
            heartbeat_interval: env.tuning.election_timeout_range_ms.0 * 3 / 4,
            election_timeout_min: env.tuning.election_timeout_range_ms.0,
            election_timeout_max: env.tuning.election_timeout_range_ms.1,
            max_payload_entries: 512,
            // openraft's own snapshots and purges are turned off. `compaction` triggers both, by
            // the size of the log in bytes.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            enable_pre_vote: Some(true),
            // A restarted leader leads only in a new term. In its old term it wouldn't know which
            // entries it committed (only a leader's first entry shows that), and its reads would
            // miss them.
            enable_leader_restore: Some(false),
            ..Config::default()
        };
        let settings =
            Arc::new(settings.validate().map_err(|e| VoterError::Config(e.to_string()))?);
        let network = Network::new(env.dial, own.clone());
        let peers = PeerClientFactory::new(network.clone(), log.clone(), &env.tuning);
        let raft = Raft::new(id, settings, peers, log.clone(), store)
            .await
            .map_err(|e| VoterError::Raft(e.to_string()))?;
        let initialized =
            raft.is_initialized().await.map_err(|e| VoterError::Raft(e.to_string()))?;
        if own.joined && !initialized {
            let dir = config.dir.clone();
            return Err(VoterError::LostDirectory { id, dir });
        }
        tokio::spawn(persist(Arc::clone(&env.disk), state.clone(), env.tuning.persist_interval_ms));
        let (pace, least) = (&env.tuning, config.snapshot_log_bytes);
        let compaction =
            Compaction::new(raft.clone(), log.clone(), state.clone(), least, pace.clone());
        tokio::spawn(compaction.run());
        tokio::spawn(send_heartbeats(
            raft.clone(),
            Duration::from_millis(pace.heartbeat_interval_ms),
        ));
        let voter = Self {
            proposer: Proposer::start(raft.clone(), env.clock, log.gate()),
            read_index: ReadIndex::new(raft.clone()),
            raft,
            has_participated: AtomicBool::new(own.joined),
            identity: own,
            address: address.to_owned(),
            network,
            disk: env.disk,
            dir: config.dir.clone(),
            participation_lock: Mutex::default(),
            state,
            log,
            snapshot_receiver: incoming,
            message_reassembler: Mutex::default(),
            requests_in_progress: load,
            serving_term: AtomicU64::new(0),
            last_served_term: watch::Sender::new(0),
            ended_leaderships: watch::Sender::new(0),
        };
        if initialized {
            // The voter has a log or a vote, but `voter.json` may not say so: an earlier version
            // had no such file, or the voter stopped before the file was written.
            voter.record_participation().await?;
            if voter.is_only_voter() {
                // A sole voter starts its election at once, without an election timeout, because no
                // other voter could lead.
                let elected = voter.raft.trigger().elect(false).await;
                elected.map_err(|e| VoterError::Raft(e.to_string()))?;
            }
        }
        Ok(voter)
    }

    /// Whether this is the only voter in the membership.
    fn is_only_voter(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().voter_ids().eq([self.identity.id])
    }

    /// Records in `voter.json` that this voter has voted or acknowledged entries. Must be called
    /// after the first log entry or vote is durable, and before the reply about it is sent. So a
    /// voter that has this record but neither log nor vote has lost its data.
    #[boxed]
    pub async fn record_participation(&self) -> Result<(), VoterError> {
        if self.has_participated.load(Ordering::Acquire) {
            return Ok(());
        }
        let _one = self.participation_lock.lock().await;
        let (own, dir) =
            (VoterIdentity { joined: true, ..self.identity.clone() }, self.dir.clone());
        let disk = Arc::clone(&self.disk);
        let saved = disk::run_blocking(&*self.disk, move || own.save(&*disk, &dir)).await;
        saved
            .map_err(|e| VoterError::Raft(e.to_string()))?
            .map_err(|e| VoterError::io(&self.dir, e))?;
        self.has_participated.store(true, Ordering::Release);
        Ok(())
    }

    /// Counts a request as in progress until the returned guard is dropped.
    pub fn track_request(&self) -> RequestGuard {
        self.requests_in_progress.fetch_add(1, Ordering::Relaxed);
        RequestGuard(Arc::clone(&self.requests_in_progress))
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

    /// Commits and applies a command. If the leader loses its majority meanwhile, returns
    /// `NotLeader` at once. The command may or may not have been applied then.
    #[boxed]
    pub async fn submit(&self, command: Command) -> Result<CommandReply, ProposeError> {
        let mut ended = self.ended_leaderships.subscribe();
        let (reply, waits) = self.apply(command, &mut ended).await?;
        self.wait_for_recalls(&waits, &mut ended).await?;
        Ok(reply)
    }

    /// Like [`Self::submit`], but doesn't wait for the recalls of leases. Use this only for a
    /// command whose result goes to no client. Clients may still cache what the command has
    /// changed, so each later reply that shows the change waits for those recalls.
    #[boxed]
    pub async fn submit_without_waiting(&self, command: Command) -> Result<(), ProposeError> {
        self.apply(command, &mut self.ended_leaderships.subscribe()).await.map(drop)
    }

    async fn apply(
        &self,
        command: Command,
        ended: &mut watch::Receiver<u64>,
    ) -> Result<(CommandReply, Waits), ProposeError> {
        let submitted = self.propose(command);
        tokio::pin!(submitted);
        if self.read_index.is_sole_leader() {
            submitted.await
        } else {
            let reply = tokio::select! {
                biased;
                reply = submitted => reply,
                _ = ended.changed() => Err(ProposeError::NotLeader(None)),
            };
            reply.map_err(|e| self.without_own_address(e))
        }
    }

    /// Proposes a command, and retries while Raft refuses it for lack of a recent majority. Raft
    /// does that sooner than this leadership ends, but a command may fail only together with the
    /// leadership (R93).
    async fn propose(&self, mut command: Command) -> Result<(CommandReply, Waits), ProposeError> {
        let term = self.leading_term();
        loop {
            command = match self.proposer.submit(command).await? {
                Ok(applied) => return Ok(applied),
                Err(returned) => *returned,
            };
            Box::pin(tokio::time::sleep(PROPOSE_RETRY_PAUSE)).await;
            if Some(self.serving_term().map_err(ProposeError::NotLeader)?) != term {
                return Err(ProposeError::NotLeader(None));
            }
        }
    }

    /// Returns when no client uses outdated cached metadata any more (docs/change/PROTOCOL.md,
    /// R53).
    async fn wait_for_recalls(
        &self,
        waits: &[u64],
        ended: &mut watch::Receiver<u64>,
    ) -> Result<(), ProposeError> {
        if waits.is_empty() {
            return Ok(());
        }
        let settled = Box::pin(self.leases().settle(waits));
        tokio::select! {
            biased;
            () = settled => Ok(()),
            _ = ended.changed() => Err(ProposeError::NotLeader(None)),
        }
    }

    /// The leases on the metadata that clients cache.
    pub fn leases(&self) -> &SharedLeases {
        self.state.leases()
    }

    /// Number of entries that the log has ever had.
    pub fn last_log_index(&self) -> u64 {
        self.raft.metrics().borrow_watched().last_log_index.unwrap_or(0)
    }

    /// The term in which this node leads, as Raft last published it.
    pub fn leading_term(&self) -> Option<u64> {
        self.read_index.leading_term()
    }

    /// Starts to serve clients as the leader of `term`. The caller must have cleared what an
    /// earlier leadership left in memory, and a majority must have confirmed this leader.
    pub fn start_serving(&self, term: u64) {
        self.serving_term.store(term, Ordering::Release);
        self.last_served_term.send_replace(term);
    }

    /// Like [`Self::serving_term`], but a voter that was just elected first waits until it serves,
    /// at most for `timeout`. A refusal would send the caller to the other voters, including the
    /// old leader, which has stopped.
    pub async fn wait_for_serving_term(&self, timeout: Duration) -> Result<u64, Option<String>> {
        if self.serving_term().is_err()
            && let Some(term) = self.leading_term()
        {
            let mut served = self.last_served_term.subscribe();
            let begins = served.wait_for(|served| *served >= term);
            let _ = Box::pin(tokio::time::timeout(timeout, begins)).await;
        }
        self.serving_term()
    }

    /// Stops serving, since the leadership ended or no majority confirms it. Ends the calls in
    /// flight.
    pub fn end_serving(&self) {
        self.serving_term.store(0, Ordering::Release);
        self.ended_leaderships.send_modify(|n| *n += 1);
    }

    /// Returns the Raft term in which this voter serves clients. If it doesn't serve, the error has
    /// the leader's address, if that is known.
    pub fn serving_term(&self) -> Result<u64, Option<String>> {
        let serving = self.serving_term.load(Ordering::Acquire);
        if serving != 0 && self.leading_term() == Some(serving) {
            return Ok(serving);
        }
        Err(self.other_leader_address())
    }

    fn other_leader_address(&self) -> Option<String> {
        self.leader().map(|(_, node)| node.addr)
    }

    /// The leader, if it is another voter.
    fn leader(&self) -> Option<(u64, VoterNode)> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader.filter(|l| *l != metrics.id)?;
        let node = metrics.membership_config.membership().get_node(&leader).cloned()?;
        Some((leader, node))
    }

    /// Removes the leader's address from a `NotLeader` error if that address is this voter's own,
    /// so that the caller isn't sent back here.
    fn without_own_address(&self, e: ProposeError) -> ProposeError {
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
        read: impl FnOnce(&View<'_>, Reader<'_>) -> T,
    ) -> Result<T, ProposeError> {
        self.read_for(SessionId(0), read).await
    }

    /// Like [`Self::read`], for a reply to a client's session. The read also waits until no other
    /// client's kernel can show an older state of the inodes that were read (R171). Session 0
    /// stands for no session, and doesn't wait for kernels.
    pub async fn read_for<T>(
        &self,
        session: SessionId,
        read: impl FnOnce(&View<'_>, Reader<'_>) -> T,
    ) -> Result<T, ProposeError> {
        let reader = Some(session).filter(|session| *session != SessionId(0));
        if self.read_index.is_sole_leader() {
            self.read_index.confirm().await?;
            let (result, waits) =
                self.read_with_waits(read, |seen| self.leases().waits_for(reader, seen))?;
            if !waits.is_empty() {
                self.wait_for_recalls(&waits, &mut self.ended_leaderships.subscribe()).await?;
            }
            return Ok(result);
        }
        let mut ended = self.ended_leaderships.subscribe();
        tokio::select! {
            biased;
            confirmed = self.read_index.confirm() => {
                confirmed.map_err(|e| self.without_own_address(e))?
            }
            _ = ended.changed() => return Err(ProposeError::NotLeader(None)),
        }
        let (result, waits) =
            self.read_with_waits(read, |seen| self.leases().waits_for(reader, seen))?;
        self.wait_for_recalls(&waits, &mut ended).await?;
        Ok(result)
    }

    /// Reads the state as applied on this voter, without confirming the leadership. That is enough
    /// for the leader's own work, whose commands are checked again when they are applied.
    pub fn peek<T>(
        &self,
        read: impl FnOnce(&View<'_>, Reader<'_>) -> T,
    ) -> Result<T, ProposeError> {
        self.read_with_waits(read, |_| Waits::new()).map(|(result, _)| result)
    }

    /// Like `peek`, and also returns the changes whose lease recalls the reply must wait for. The
    /// closure `waits` computes those from the inodes that were read, before another command is
    /// applied.
    fn read_with_waits<T>(
        &self,
        read: impl FnOnce(&View<'_>, Reader<'_>) -> T,
        waits: impl FnOnce(&[InodeId]) -> Waits,
    ) -> Result<(T, Waits), ProposeError> {
        let failed = |e: io::Error| ProposeError::Stopped(e.to_string());
        let view = self.state.view().map_err(failed)?;
        let result = read(&view, Reader(&view));
        view.check().map_err(failed)?;
        let waits = waits(&view.inodes_read());
        Ok((result, waits))
    }

    /// Runs [`Voter::peek`] as one step of a long scan, and then yields to other tasks, because a
    /// directory may have millions of entries.
    pub async fn step<T>(
        &self,
        read: impl FnOnce(&View<'_>, Reader<'_>) -> T,
    ) -> Result<T, ProposeError> {
        let result = self.peek(read);
        tokio::task::yield_now().await;
        result
    }

    /// Returns a point-in-time view of the state as applied on this voter, for long scans while
    /// commands continue.
    pub async fn frozen_state(&self) -> Result<FrozenState, ProposeError> {
        let state = self.state.clone();
        let opened = tokio::task::spawn_blocking(move || state.frozen_state()).await;
        let opened = opened.unwrap_or_else(|e| Err(io::Error::other(e)));
        opened.map_err(|e| ProposeError::Stopped(e.to_string()))
    }

    /// Handles a Raft message from another voter, and returns the reply frame.
    #[boxed]
    pub async fn answer_raft_message(&self, request: &Frame) -> Frame {
        match self.handle(request).await {
            Ok(json) => {
                let header = request.header.reply(Status::Ok);
                Frame::new(header, Bytes::from(json), Bytes::new())
            }
            Err((status, why)) => Frame::refusal(&request.header, status, &why),
        }
    }

    async fn handle(&self, request: &Frame) -> Result<Vec<u8>, (Status, String)> {
        let bad = |e: String| (Status::BadRequest, e);
        let failed = |e: String| (Status::Internal, e);
        let decode = |body| wire::decode(body).map_err(|e| bad(e.to_string()));
        let whole;
        let (message, rest) = match decode(&request.body)? {
            (Message::Piece(piece), bytes) => {
                let added = self.message_reassembler.lock().await.add(piece, bytes).map_err(bad)?;
                let Some(body) = added else { return Ok(Vec::new()) };
                whole = body;
                decode(&whole)?
            }
            other => other,
        };
        let json = match message {
            Message::Piece(_) => return Err(bad("a piece within a piece".into())),
            Message::Greet { id, store } => {
                tracing::debug!(id, store, "greeting from a voter");
                let failure = |e: openraft::errors::Fatal<TypeConfig>| failed(e.to_string());
                serde_json::to_vec(&Greeting {
                    id: self.identity.id,
                    store: self.identity.store.clone(),
                    initialized: self.raft.is_initialized().await.map_err(failure)?,
                    yours: self.node_of(id).map(|n| n.store).filter(|s| !s.is_empty()),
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
            Message::Snapshot { vote, meta, offset, total } => {
                let bytes = request.payload.clone();
                let piece = SnapshotPiece { vote, meta, offset, total, bytes };
                let answer = self.receive_snapshot_piece(piece).await;
                serde_json::to_vec(&answer.map_err(|e| failed(e.to_string()))?)
            }
        };
        // The voter's participation is recorded after its vote is on disk, and before the reply is
        // sent. In that order, a voter that crashes in between can still start. A voter without a
        // vote on disk has neither voted nor acknowledged an entry.
        if self.log.has_voted() {
            self.record_participation().await.map_err(|e| failed(e.to_string()))?;
        }
        json.map_err(|e| failed(e.to_string()))
    }

    /// A voter's entry in the membership.
    pub fn node_of(&self, id: u64) -> Option<VoterNode> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_node(&id).cloned()
    }

    /// Takes a piece of a snapshot, and installs the snapshot after its last piece.
    async fn receive_snapshot_piece(
        &self,
        piece: SnapshotPiece,
    ) -> io::Result<Option<SnapshotResponse<TypeConfig>>> {
        let (vote, meta) = (piece.vote, piece.meta.clone());
        // The lock is held until the snapshot is installed. Otherwise another incoming snapshot
        // could overwrite the file that is being installed.
        let mut incoming = Arc::clone(&self.snapshot_receiver).lock_owned().await;
        let add = move || incoming.add(piece).map(|file| (incoming, file));
        let (mut incoming, file) = disk::run_blocking(&*self.disk, add).await??;
        let Some(snapshot) = file else { return Ok(None) };
        let answer = self.raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await;
        let answer = answer.map_err(io::Error::other)?;
        disk::run_blocking(&*self.disk, move || incoming.delete_temporary_file()).await??;
        Ok(Some(answer))
    }

    /// Waits until this voter fails because its log or its state could not be written, and returns
    /// the reason.
    #[boxed]
    pub async fn failed(&self) -> String {
        // This channel closes when Raft stops. It is cheap to watch, because it changes only with
        // the leader or the members, not with each entry.
        let mut metrics = self.raft.server_metrics();
        let ended = async { while metrics.changed().await.is_ok() {} };
        tokio::select! {
            biased;
            // The state store is watched directly, because Raft would notice its failure only with
            // the next entry, and there may be none.
            why = self.state.failed() => why,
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
        match disk::run_blocking(&*self.disk, move || state.close()).await {
            Ok(Ok(())) => {}
            // Nothing is lost: the next start replays the log.
            Ok(Err(e)) => tracing::warn!(error = %e, "the state was not made durable at the end"),
            Err(e) => tracing::warn!(error = %e, "the state was not made durable at the end"),
        }
    }
}

fn is_not_found(e: io::Error) -> bool {
    e.kind() == io::ErrorKind::NotFound
}

/// A guard that counts one request as in progress until it is dropped. See
/// [`Voter::track_request`].
pub struct RequestGuard(Arc<AtomicUsize>);
impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

async fn persist(disk: Arc<dyn Disk>, state: StateReader, every_ms: u64) {
    loop {
        state.applied_notifier().notified().await;
        tokio::time::sleep(Duration::from_millis(every_ms)).await;
        if state.is_closed() {
            return;
        }
        let own = state.clone();
        if let Ok(Err(e)) = disk::run_blocking(&*disk, move || own.persist()).await {
            tracing::error!(error = %e, "the metadata store failed");
        }
    }
}
