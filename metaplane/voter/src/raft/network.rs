//! Sends Raft messages between voters, in the cluster's own RPC frames (opcode `Raft`, role
//! `Meta`). A Raft group with a single voter sends no messages.
//!
//! Heartbeats and votes share one *control* connection to each voter, which stays open even if one
//! of these messages times out. Log entries and snapshots have connections of their own, and are
//! split into fragments ([`super::pieces`], PROTOCOL R144).
//!
//! Each connection begins with a handshake, in which the peer reports its voter id and the random
//! name of its data directory. If either differs from what the Raft membership records, the peer
//! gets no messages, and so doesn't count for a majority. The peer also names its program, by which
//! the leader decides when the cluster version may rise.
//!
//! Each later message names the cluster version in the sender's `voter.json`, which no entry or
//! snapshot of the sender exceeds (V5).

use super::catch_up::CatchUpTracker;
use super::dial::{Dialer, VoterLink};
use super::identity::VoterIdentity;
use super::log::LogStore;
use super::pieces::{AdaptiveMessageFragmentSize, transfer_time_allowance};
use super::snapshot::SnapshotFile;
use super::wire::{self, IdentityHandshakeReply, Message, MessageFragmentHeader};
use super::{Raft, SnapshotMeta, TypeConfig, Vote, VoterNode};
use crate::raft::environment::RaftTuning;
use bytes::Bytes;
use ebb_dataplane_protocol::version::AtomicVersion;
use ebb_dataplane_protocol::{Header, Opcode, crc32c};
use ebb_rpc::Mutex;
use ebb_rpc::{Frame, RpcError};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{LogIdOptionExt, OptionalSend, RaftNetworkFactory, RaftNetworkV2, ServerState};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The extra timeout for each piece of a snapshot, which allows the receiving voter to write the
/// piece to disk.
const SNAPSHOT_FRAGMENT_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The assumed speed, in bytes per second, at which a voter installs a snapshot. The timeout of a
/// snapshot's last piece grows accordingly, because its reply comes only after the installation.
const ASSUMED_SNAPSHOT_INSTALL_BYTES_PER_S: u64 = 8 << 20;
/// The timeout for connecting to a voter, and again for asking its identity, in
/// `fetch_peer_identity`. That function is used when a server chooses its voter id, when a Raft
/// group is created, and when a voter is added. Raft's own messages have other timeouts.
const IDENTITY_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before the next call to a follower that is unreachable.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The same pause while a purge of the log waits.
const RETRY_DELAY_BEFORE_PURGE: Duration = Duration::from_millis(10);

type RaftRpcError = RPCError<TypeConfig>;

fn to_raft_rpc_error(e: &RpcError) -> RaftRpcError {
    match e {
        RpcError::Connect { .. }
        | RpcError::WrongKey { .. }
        | RpcError::Version { .. }
        | RpcError::Handshake { .. } => RPCError::Unreachable(Unreachable::from_string(e)),
        e => network_error(e),
    }
}

fn network_error(why: impl ToString) -> RaftRpcError {
    RPCError::Network(NetworkError::from_string(why.to_string()))
}

fn parse_json_reply<T: DeserializeOwned>(reply: &Frame) -> Result<T, RaftRpcError> {
    serde_json::from_slice(&reply.body).map_err(network_error)
}

/// A connection to a voter of the membership.
struct VoterConnection {
    link: Arc<dyn VoterLink>,
    cluster_version: Arc<AtomicVersion>,
    /// The round-trip time, as measured by the first message on this connection.
    round_trip: Duration,
    /// When the last reply arrived on this connection.
    last_reply_at: Mutex<Instant>,
}

impl VoterConnection {
    async fn call(
        &self,
        body: Vec<u8>,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Frame, RpcError> {
        let cluster_version = self.cluster_version.get();
        let header = Header { cluster_version, ..Header::request(Opcode::Raft, 0) };
        let reply = self.link.call(header, Bytes::from(body), payload, timeout).await?;
        *self.last_reply_at.lock() = Instant::now();
        Ok(reply)
    }
}

/// Makes connections to voters.
#[derive(Clone)]
pub struct Network {
    dialer: Arc<dyn Dialer>,
    own_identity: VoterIdentity,
    cluster_version: Arc<AtomicVersion>,
    /// How each voter has introduced itself on the latest connection to it.
    greetings_by_voter_id: Arc<Mutex<BTreeMap<u64, IdentityHandshakeReply>>>,
}

impl Network {
    /// Creates the connector. `own` is the identity that this voter presents to other voters.
    /// Raft's messages name the value that `cluster_version` has when they are sent.
    pub fn new(
        dialer: Arc<dyn Dialer>,
        own: VoterIdentity,
        cluster_version: Arc<AtomicVersion>,
    ) -> Self {
        Self { dialer, own_identity: own, cluster_version, greetings_by_voter_id: Arc::default() }
    }

    /// Returns how each voter has introduced itself on the latest connection to it. Forgets the
    /// voters that aren't members any more.
    pub(crate) fn latest_greetings(
        &self,
        is_member: impl Fn(u64) -> bool,
    ) -> BTreeMap<u64, IdentityHandshakeReply> {
        let mut greetings = self.greetings_by_voter_id.lock();
        greetings.retain(|id, _| is_member(*id));
        greetings.clone()
    }

    /// Asks for the identity of the voter at an address.
    pub async fn fetch_peer_identity(
        &self,
        address: &str,
    ) -> Result<IdentityHandshakeReply, String> {
        let connection = self.dialer.connect(address, IDENTITY_HANDSHAKE_TIMEOUT).await;
        let connection = connection.map_err(|e| e.to_string())?;
        self.exchange_identities_over_link(&*connection, IDENTITY_HANDSHAKE_TIMEOUT).await
    }

    async fn exchange_identities_over_link(
        &self,
        on: &dyn VoterLink,
        timeout: Duration,
    ) -> Result<IdentityHandshakeReply, String> {
        let hello = Message::Greet {
            id: self.own_identity.id,
            store: self.own_identity.store.clone(),
            has_early_log: self.own_identity.has_early_log(),
        };
        let body = Bytes::from(wire::encode(&hello, &[]));
        let header = Header::request(Opcode::Raft, 0);
        let reply = on.call(header, body, Bytes::new(), timeout).await;
        let reply = reply.map_err(|e| e.to_string())?;
        serde_json::from_slice(&reply.body).map_err(|e| e.to_string())
    }

    /// Connects to a voter, and checks that its id and data directory match the membership.
    /// `timeout` applies to one reply. The handshake has several round trips, and gets twice as
    /// long.
    async fn connect(
        self,
        target: u64,
        node: VoterNode,
        timeout: Duration,
    ) -> Result<Arc<VoterConnection>, RaftRpcError> {
        let other = |why: String| RPCError::Unreachable(Unreachable::from_string(why));
        let address = &node.addr;
        let link =
            self.dialer.connect(address, timeout * 2).await.map_err(|e| to_raft_rpc_error(&e))?;
        let begun = Instant::now();
        let there = self.exchange_identities_over_link(&*link, timeout).await.map_err(other)?;
        if there.id != target {
            return Err(other(format!("voter {} is at {address}, not {target}", there.id)));
        }
        if !node.store.is_empty() && there.store != node.store {
            let why = format!("voter {target} at {address} has lost its directory");
            tracing::warn!(why, "the voter is ignored until it is replaced");
            return Err(other(why));
        }
        self.greetings_by_voter_id.lock().insert(target, there);
        let (round_trip, heard) = (begun.elapsed(), Mutex::new(Instant::now()));
        Ok(Arc::new(VoterConnection {
            link,
            cluster_version: self.cluster_version,
            round_trip,
            last_reply_at: heard,
        }))
    }
}

/// The connection to a voter for heartbeats and votes. It may still be connecting.
struct ControlConnection {
    node: VoterNode,
    connection: Shared<BoxFuture<'static, Result<Arc<VoterConnection>, RaftRpcError>>>,
}

impl ControlConnection {
    /// Whether the connection can still be used. A connection without a reply for `timeout` may be
    /// dead, and must be replaced.
    fn is_open_and_replied_within(&self, timeout: Duration) -> bool {
        match self.connection.peek() {
            None => true,
            Some(Ok(open)) => {
                !open.link.is_closed() && open.last_reply_at.lock().elapsed() < timeout
            }
            Some(Err(_)) => false,
        }
    }
}

/// Creates openraft's clients for the other voters, and holds the connections that those clients
/// share.
#[derive(Clone)]
pub(crate) struct PeerClientFactory {
    network: Network,
    log: LogStore,
    catch_ups: CatchUpTracker,
    /// How long to wait for another voter's reply to a small message, such as a heartbeat or a
    /// vote. Log entries and snapshots get extra time for their bytes.
    reply_timeout: Duration,
    fragment_bytes_min: usize,
    control_connections_by_voter_id: Arc<Mutex<BTreeMap<u64, ControlConnection>>>,
}

impl PeerClientFactory {
    pub(crate) fn new(
        network: Network,
        log: LogStore,
        catch_ups: CatchUpTracker,
        tuning: &RaftTuning,
    ) -> Self {
        Self {
            network,
            log,
            catch_ups,
            reply_timeout: Duration::from_millis(tuning.reply_timeout_ms),
            fragment_bytes_min: tuning.message_fragment_bytes_min,
            control_connections_by_voter_id: Arc::default(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for PeerClientFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &VoterNode) -> PeerClient {
        let (client_factory, node) = (self.clone(), node.clone());
        PeerClient {
            target_voter_id: target,
            node,
            client_factory,
            is_for_heartbeats: false,
            bulk_connection: None,
            snapshot_send_progress: None,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &VoterNode) -> PeerClient {
        PeerClient { is_for_heartbeats: true, ..self.new_client(target, node).await }
    }
}

/// Sends heartbeats while this voter leads others, until Raft stops. openraft has only one setting
/// for both the interval and the timeout of heartbeats. So that setting is used as the timeout, and
/// this task triggers the heartbeats at `interval`.
pub(crate) async fn send_heartbeats(raft: Raft, interval: Duration) {
    let mut metrics = raft.server_metrics();
    loop {
        let leads_others = {
            let now = metrics.borrow_watched();
            let members = now.membership_config.membership();
            now.state == ServerState::Leader && members.nodes().any(|(id, _)| *id != now.id)
        };
        let is_running = if leads_others {
            tokio::time::sleep(interval).await;
            raft.trigger().heartbeat().await.is_ok()
        } else {
            metrics.changed().await.is_ok()
        };
        if !is_running {
            return;
        }
    }
}

/// A connection to a voter for large messages: log entries or a snapshot.
struct BulkConnection {
    connection: Arc<VoterConnection>,
    fragment_size: AdaptiveMessageFragmentSize,
}

impl BulkConnection {
    /// Sends one fragment of a large Raft message, and returns the reply. Waits for `timeout`, plus
    /// the time that the fragment's bytes would take on a slow link (`transfer_time_allowance`).
    async fn send_fragment(
        &mut self,
        body: Vec<u8>,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Frame, RpcError> {
        let (bytes, begun) = (body.len() + payload.len(), Instant::now());
        let reply =
            self.connection.call(body, payload, timeout + transfer_time_allowance(bytes)).await?;
        self.fragment_size.adapt_to_send_time(bytes, begun.elapsed());
        Ok(reply)
    }

    /// Sends a Raft message of any size, and returns the peer's reply. A large message is split
    /// into fragments, and the reply to the last fragment is the reply to the message.
    async fn send_message(&mut self, body: Vec<u8>, timeout: Duration) -> Result<Frame, RpcError> {
        if body.len() <= self.fragment_size.current_bytes() {
            return self.send_fragment(body, Bytes::new(), timeout).await;
        }
        let mut piece = MessageFragmentHeader { crc: crc32c(&body), offset: 0, total: body.len() };
        loop {
            let end = body.len().min(piece.offset + self.fragment_size.current_bytes());
            let part = wire::encode(&Message::Piece(piece), &body[piece.offset..end]);
            let reply = self.send_fragment(part, Bytes::new(), timeout).await?;
            if end == body.len() {
                return Ok(reply);
            }
            piece.offset = end;
        }
    }
}

/// The part of a snapshot that a voter has confirmed.
struct SnapshotProgress {
    meta: SnapshotMeta,
    confirmed_bytes: u64,
}

/// The client with which one of openraft's tasks sends messages to one voter.
pub(crate) struct PeerClient {
    target_voter_id: u64,
    node: VoterNode,
    client_factory: PeerClientFactory,
    is_for_heartbeats: bool,
    bulk_connection: Option<BulkConnection>,
    /// How much of a snapshot the voter had confirmed when the connection broke. The next attempt
    /// to send the same snapshot continues from there.
    snapshot_send_progress: Option<SnapshotProgress>,
}

impl PeerClient {
    fn connect(&self) -> impl Future<Output = Result<Arc<VoterConnection>, RaftRpcError>> + use<> {
        self.client_factory.network.clone().connect(
            self.target_voter_id,
            self.node.clone(),
            self.client_factory.reply_timeout,
        )
    }

    /// Sends a heartbeat or a vote over the shared control connection, and connects first if
    /// necessary.
    ///
    /// If openraft's timeout ends first, returns an error, but lets a background task finish
    /// connecting and sending. Otherwise a handshake that takes longer than that timeout would be
    /// cancelled every time.
    async fn send_control_message<T: DeserializeOwned>(
        &self,
        body: Vec<u8>,
        option: &RPCOption,
    ) -> Result<T, RaftRpcError> {
        let timeout = self.client_factory.reply_timeout;
        let connection = {
            let mut controls = self.client_factory.control_connections_by_voter_id.lock();
            controls.retain(|id, control| {
                control.is_open_and_replied_within(timeout)
                    && (*id != self.target_voter_id || control.node == self.node)
            });
            let connect = || ControlConnection {
                node: self.node.clone(),
                connection: self.connect().boxed().shared(),
            };
            controls.entry(self.target_voter_id).or_insert_with(connect).connection.clone()
        };
        let mut call = Box::pin(async move {
            connection
                .await?
                .call(body, Bytes::new(), timeout)
                .await
                .map_err(|e| to_raft_rpc_error(&e))
        });
        // At `hard_ttl`, openraft would drop this future and cancel `call` with it. This timeout
        // fires slightly earlier, which leaves the chance to move `call` to a background task.
        match tokio::time::timeout(option.hard_ttl() * 15 / 16, &mut call).await {
            Ok(reply) => parse_json_reply(&reply?),
            Err(late) => {
                tokio::spawn(call);
                Err(network_error(late))
            }
        }
    }

    /// Takes the connection for large messages, or opens a new one. `send_append` puts it back
    /// after a successful call. After a failure or a snapshot, the connection is dropped.
    async fn take_bulk_connection(&mut self) -> Result<BulkConnection, RaftRpcError> {
        if let Some(bulk) =
            self.bulk_connection.take().filter(|bulk| !bulk.connection.link.is_closed())
        {
            return Ok(bulk);
        }
        let connection = self.connect().await?;
        let size = AdaptiveMessageFragmentSize::new(
            self.client_factory.fragment_bytes_min,
            connection.round_trip,
        );
        Ok(BulkConnection { connection, fragment_size: size })
    }

    async fn send_append(
        &mut self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RaftRpcError> {
        let mut bulk = self.take_bulk_connection().await?;
        let reply = bulk
            .send_message(wire::encode_append(request), self.client_factory.reply_timeout)
            .await;
        let reply = reply.map_err(|e| to_raft_rpc_error(&e))?;
        self.bulk_connection = Some(bulk);
        self.client_factory.catch_ups.record_append_reply(self.target_voter_id);
        parse_json_reply(&reply)
    }

    async fn send_snapshot(
        &mut self,
        vote: Vote,
        snapshot: &SnapshotOf<TypeConfig, SnapshotFile>,
    ) -> Result<SnapshotResponse<TypeConfig>, RaftRpcError> {
        let (meta, total) = (&snapshot.meta, snapshot.snapshot.size_bytes());
        let mut bulk = self.take_bulk_connection().await?;
        let confirmed =
            self.snapshot_send_progress.take().filter(|confirmed| confirmed.meta == *meta);
        let mut offset = confirmed.map_or(0, |confirmed| confirmed.confirmed_bytes);
        while offset < total {
            let bytes = (total - offset).min(bulk.fragment_size.current_bytes() as u64);
            let piece = snapshot.snapshot.read_fragment(offset, bytes as usize).await;
            let message = Message::Snapshot { vote, meta: meta.clone(), offset, total };
            let mut timeout = self.client_factory.reply_timeout + SNAPSHOT_FRAGMENT_WRITE_TIMEOUT;
            if offset + bytes == total {
                timeout += Duration::from_secs(total / ASSUMED_SNAPSHOT_INSTALL_BYTES_PER_S);
            }
            let (follower, next_index) = (self.target_voter_id, meta.last_log_id.next_index());
            self.client_factory.catch_ups.begin_snapshot_piece(follower, next_index, timeout);
            let reply = bulk
                .send_fragment(wire::encode(&message, &[]), piece.map_err(network_error)?, timeout)
                .await;
            let reply = reply.map_err(|e| {
                // After a network error, remembers how much of the snapshot the follower has, so
                // that the next attempt resumes there. If the follower has refused a fragment, it
                // has lost the earlier fragments, so the next attempt starts from the beginning.
                if !matches!(e, RpcError::Status { .. }) {
                    self.snapshot_send_progress =
                        Some(SnapshotProgress { meta: meta.clone(), confirmed_bytes: offset });
                }
                to_raft_rpc_error(&e)
            })?;
            if offset == 0 {
                self.client_factory.catch_ups.count_sent_snapshot();
            }
            if let Some(answer) = parse_json_reply(&reply)? {
                return Ok(answer);
            }
            offset += bytes;
        }
        Err(network_error("the voter got the whole snapshot but didn't confirm it"))
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotFile;

    /// A purge waits until a call with the follower's entries has failed. openraft may make other
    /// calls first, and pauses before each, while the log grows (R145).
    fn backoff(&self) -> Option<Backoff> {
        let log = self.client_factory.log.clone();
        Some(Backoff::new(std::iter::repeat_with(move || match log.is_purge_waiting() {
            true => RETRY_DELAY_BEFORE_PURGE,
            false => RETRY_DELAY,
        })))
    }

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RaftRpcError> {
        if self.is_for_heartbeats {
            return self.send_control_message(wire::encode_append(&rpc), &option).await;
        }
        let Some(first) = rpc.entries.first() else { return self.send_append(&rpc).await };
        // openraft delays a log purge while a replication call is still sending the entries
        // concerned. A slow follower must not make the log grow without bound. So this call fails
        // as soon as its first entry is due for a purge. openraft then purges, and sends the
        // follower a snapshot (R145).
        let log = self.client_factory.log.clone();
        tokio::select! {
            biased;
            () = log.wait_until_purge_announced(first.log_id.index) => {
                Err(network_error("the voter lacks more entries than the log keeps"))
            }
            reply = self.send_append(&rpc) => reply,
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RaftRpcError> {
        self.send_control_message(wire::encode(&Message::Vote(rpc), &[]), &option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RaftRpcError> {
        self.send_control_message(wire::encode(&Message::PreVote(rpc), &[]), &option).await
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RaftRpcError> {
        let (vote, to) = (*rpc.from_leader(), *rpc.to_node_id());
        let message = Message::Transfer { vote, to, last: rpc.last_log_id().copied() };
        self.send_control_message(wire::encode(&message, &[]), &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(vote, &snapshot) => Ok(sent?),
        }
    }
}
