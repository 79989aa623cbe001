//! A client's connection to a cluster: the session with the metadata plane, the cached cluster map,
//! and the connections to the data nodes.

use crate::Result;
use crate::base::backoff::InlineDataBackoff;
use crate::base::budget::BufferMemory;
use crate::base::config::ClientConfig;
use crate::base::deadline::lock_with_moving_deadline;
use crate::base::error::ClientError;
use crate::base::scale::BufferScale;
use crate::base::stats::{ClientStatsCounters, LocalCacheStats};
use crate::connection::map::ClusterMapCache;
use crate::connection::pool::DataNodeConnectionPool;
use crate::connection::quota::QuotaCache;
use crate::connection::session::Session;
use crate::connection::synthetic_dirs::SyntheticDirTable;
use crate::connection::waits::SlowTransfers;
use crate::connection::watch::run_lease_renewal_loop;
use crate::journal::call::run_cancel_safe_interruptible;
use crate::journal::file::Journal;
use crate::journal::saved::SessionRecord;
use crate::journal::sequence::{RequestSequenceAllocator, first_unused_id_since_boot};
use crate::local_cache::LocalCache;
use crate::metadata_cache::lease::MetadataCacheStats as LeaseCounts;
use crate::metadata_cache::shared::MetadataCache;
use crate::queue::{ChangeQueue, ClusterLink, SharedQueue};
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::version::UnsupportedVersion;
use ebb_dataplane_protocol::{
    ClusterId, ClusterMap, InodeId, MapVersion, ProtocolVersion, RequestId, SessionId,
};
use ebb_metaplane_protocol::shards::shard_of_request;
use ebb_metaplane_protocol::{AdminCall, AdminReply, FsError, Query, QueryReply, Request};
use ebb_rpc::Mutex;
use ebb_rpc::awake::Instant;
use ebb_rpc::{CallerIdentity, Credential, MetaClient, QueueProgress};
use futures::future::BoxFuture;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::task::JoinHandle;

/// A client of a cluster. Clones are cheap, and share the session.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) state: Arc<ClusterClientState>,
}

/// The state that all clones of a [`Cluster`] share.
pub(crate) struct ClusterClientState {
    pub(crate) config: ClientConfig,
    pub(crate) buffer_memory: BufferMemory,
    pub(crate) buffer_scale: BufferScale,
    /// The directories above the token's volumes, which exist only in this client. `None` for a
    /// client that has the cluster key instead of a token.
    pub(crate) synthetic_dir_table: Option<SyntheticDirTable>,
    pub(super) quota_cache: tokio::sync::Mutex<QuotaCache>,
    pub(crate) session_label: String,
    pub(crate) meta_client: MetaClient,
    pub(crate) session: Session,
    pub(crate) cluster_map_cache: ClusterMapCache,
    pub(crate) data_node_connections: DataNodeConnectionPool,
    /// The progress of this client's reads and writes at the data nodes.
    pub(crate) transfer_progress: QueueProgress,
    /// The progress of this client's calls and batches at the leaders, over all their attempts.
    pub(crate) metadata_progress: QueueProgress,
    pub(crate) journal: Option<Arc<Journal>>,
    pub(crate) metadata_request_sequences: RequestSequenceAllocator,
    pub(crate) data_request_sequences: RequestSequenceAllocator,
    /// The changes in delegated directories. Use it through [`Self::queue`].
    pub(super) shared_queue: SharedQueue,
    pub(crate) inline_data_backoff: InlineDataBackoff,
    /// Attributes and names that are cached under leases.
    pub(crate) metadata_cache: Arc<MetadataCache>,
    pub(crate) local_cache: Option<Arc<LocalCache>>,
    pub(crate) request_counters: ClientStatsCounters,
    pub(crate) slow_transfers: SlowTransfers,
    lease_renewal_task: OnceLock<JoinHandle<()>>,
}

/// The extra arguments for connecting a FUSE mount to the cluster. A mount keeps a crash recovery
/// journal. If the mount's previous server process has died, the new process uses the journal to
/// take over the old session.
#[derive(Clone)]
pub(crate) struct MountRecoveryContext {
    pub(crate) mount_journal: Arc<Journal>,
    /// The session of the mount's previous server process, if the journal has one.
    pub(crate) previous_session: Option<SessionRecord>,
    /// Until this time the kernel may still use attributes and names that it got from the mount's
    /// previous FUSE server process, which has died.
    pub(crate) kernel_cache_expires_at: std::time::Instant,
}

/// The connected clients of this process whose configuration sets `registers_for_shutdown_cleanup`,
/// so that [`Cluster::close_all_sessions_in_process`] can close them.
static CLIENTS_TO_CLOSE_AT_SHUTDOWN: Mutex<Vec<Weak<ClusterClientState>>> = Mutex::new(Vec::new());

impl Drop for ClusterClientState {
    fn drop(&mut self) {
        self.stop_lease_renewal_task();
    }
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster")
            .field("metadata", &self.state.meta_client.configured_addresses())
            .field("session", &self.state.session.id_and_epoch().0)
            .finish_non_exhaustive()
    }
}

impl Cluster {
    /// Opens a session at one of the metadata servers `addresses` (host:port). `label` is the name
    /// under which `ebb status` lists the session. A wrong key, token or release fails at
    /// once, other errors after `config.call_timeout`.
    pub async fn connect(
        addresses: Vec<String>,
        credential: impl Into<Credential>,
        label: &str,
        config: ClientConfig,
    ) -> Result<Self> {
        Self::connect_with_recovery_context(addresses, credential.into(), label, config, None).await
    }

    #[boxed]
    pub(crate) async fn connect_with_recovery_context(
        addresses: Vec<String>,
        credential: Credential,
        label: &str,
        config: ClientConfig,
        setup: Option<MountRecoveryContext>,
    ) -> Result<Self> {
        // A client has up to three connections to each core of the cluster.
        ebb_rpc::limits::raise_open_files_limit();
        let earlier = setup.as_ref().and_then(|setup| setup.previous_session);
        let meta =
            MetaClient::new(addresses, CallerIdentity::new(credential.clone(), CallerRole::Client));
        let mut synthetic_dir_table = None;
        if credential.token().is_some() {
            let rights = Request::Query { session: SessionId(0), query: Query::Rights(None) };
            let response = meta.call_until_decided(&rights, config.call_timeout).await?;
            synthetic_dir_table =
                Some(SyntheticDirTable::new(response.into_query()??.into_rights()?));
        }
        let session = Session::open(&meta, earlier, label, config.call_timeout).await?;
        // Servers of the previous release may not have finished the upgrade before that.
        if meta.cluster_version() < ProtocolVersion::OLDEST_PEER {
            let unsupported = UnsupportedVersion(meta.cluster_version());
            return Err(ClientError::Version(format!("the cluster {unsupported}")));
        }
        let buffer_scale = BufferScale::new(config.buffer_scale_limit);
        let cluster_map_cache = ClusterMapCache::new(buffer_scale.clone());
        cluster_map_cache
            .refresh(&meta, MapVersion(0), false, Instant::now() + config.call_timeout)
            .await?;
        let id_floor = earlier.map(|_| first_unused_id_since_boot());
        let new_sequences = || RequestSequenceAllocator::starting_after(id_floor.unwrap_or(0));
        let until = setup.as_ref().map(|setup| setup.kernel_cache_expires_at);
        let metadata_cache = Arc::new(MetadataCache::new(id_floor.zip(until)));
        let journal = setup.map(|setup| setup.mount_journal);
        journal.iter().for_each(|journal| journal.follow_cluster_version(meta.cluster_version()));
        let buffer_memory = BufferMemory::new(config.all_buffers_bytes, &buffer_scale);
        let new_local_cache = |config| LocalCache::new(config, buffer_memory.clone());
        let local_cache = config.local_cache.clone().map(new_local_cache);
        let shared = Arc::new_cyclic(|me: &Weak<ClusterClientState>| ClusterClientState {
            local_cache,
            config,
            inline_data_backoff: InlineDataBackoff::default(),
            shared_queue: SharedQueue::new(
                me.clone() as Weak<dyn ClusterLink>,
                synthetic_dir_table.is_some(),
                Arc::clone(&metadata_cache),
                journal.clone(),
                buffer_memory.clone(),
            ),
            buffer_memory,
            buffer_scale,
            synthetic_dir_table,
            quota_cache: tokio::sync::Mutex::default(),
            session_label: label.to_owned(),
            meta_client: meta,
            session,
            cluster_map_cache,
            data_node_connections: DataNodeConnectionPool::default(),
            transfer_progress: QueueProgress::default(),
            metadata_progress: QueueProgress::default(),
            journal,
            metadata_request_sequences: new_sequences(),
            data_request_sequences: new_sequences(),
            metadata_cache,
            request_counters: ClientStatsCounters::default(),
            slow_transfers: SlowTransfers::default(),
            lease_renewal_task: OnceLock::new(),
        });
        shared
            .lease_renewal_task
            .get_or_init(|| tokio::spawn(run_lease_renewal_loop(Arc::downgrade(&shared))));
        if shared.config.registers_for_shutdown_cleanup {
            let mut all = CLIENTS_TO_CLOSE_AT_SHUTDOWN.lock();
            all.retain(|other| other.strong_count() > 0);
            all.push(Arc::downgrade(&shared));
        }
        Ok(Self { state: shared })
    }

    /// Ends the cluster sessions of all clients in this process that have
    /// [`ClientConfig::registers_for_shutdown_cleanup`] set, without sending their buffered writes.
    /// A program should call this before it exits at a signal. Otherwise its directory delegations
    /// and file locks block other clients until the sessions expire.
    #[boxed]
    pub async fn close_all_sessions_in_process() {
        let all = std::mem::take(&mut *CLIENTS_TO_CLOSE_AT_SHUTDOWN.lock());
        let all: Vec<Self> =
            all.iter().filter_map(|s| Some(Self { state: s.upgrade()? })).collect();
        // Errors are ignored: a session that can't be closed expires by itself.
        futures::future::join_all(all.iter().map(Self::close).collect::<Vec<_>>()).await;
    }

    /// Ends the session. The metadata plane releases the session's open handles, and the session
    /// loses its access to the data nodes. Buffered writes are not sent, so the caller must sync
    /// its files first.
    pub async fn close(&self) -> Result<()> {
        self.state.stop_lease_renewal_task();
        self.state.metadata_cache.reset();
        let closed =
            self.state.session.close(&self.state.meta_client, Duration::from_secs(5)).await;
        if let Some(cache) = &self.state.local_cache {
            cache.drain_fills().await;
        }
        closed
    }

    /// The session's number in `ebb status`. It changes if the session expires.
    pub fn session_id(&self) -> SessionId {
        self.state.session.id_and_epoch().0
    }

    /// How many batches have given closed files new inode numbers, on other data nodes.
    pub fn replacing_batches(&self) -> u64 {
        self.state.queue().replacing_batches()
    }

    /// Whether `inode` is a synthetic directory. An access token opens only certain directory trees
    /// (volumes), so the client makes up their ancestor directories locally. The cluster doesn't
    /// know the inode numbers of these synthetic directories.
    pub fn is_synthetic_ancestor(&self, inode: InodeId) -> bool {
        self.state.synthetic_dir_path(inode).is_some()
    }

    /// The addresses of the metadata servers, as far as this client knows them.
    pub fn meta_addresses(&self) -> Vec<String> {
        self.state.meta_client.known_addresses()
    }

    /// The last cluster map that this client has seen.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.state.cluster_map_cache.get()
    }

    /// Fetches the cluster map if there is a newer one.
    pub async fn refresh_map(&self) -> Result<Arc<ClusterMap>> {
        self.state.fetch_map_newer_than(self.map().version).await
    }

    /// Sends an administrative request to the leader, after waiting until all queued changes are
    /// durable.
    pub async fn send_admin_call(&self, call: AdminCall, timeout: Duration) -> Result<AdminReply> {
        self.state.queue().sync(self.state.new_call_deadline()).await?;
        self.ask_leader(call, timeout).await
    }

    /// Like [`Self::send_admin_call`], but leaves the queued changes alone.
    pub async fn ask_leader(&self, call: AdminCall, timeout: Duration) -> Result<AdminReply> {
        let request = Request::Admin(call);
        Ok(self.state.meta_client.call_until_decided(&request, timeout).await?.into_admin()??)
    }

    /// Hits and misses of the local cache, if the client has one.
    pub fn local_cache_stats(&self) -> Option<LocalCacheStats> {
        self.state.local_cache.as_ref().map(|cache| cache.stats())
    }

    /// Hits and misses of the metadata cache.
    pub fn metadata_cache_stats(&self) -> LeaseCounts {
        self.state.metadata_cache.stats()
    }

    /// Answers a linearizable read of metadata from the cache, or else sends it to the leader.
    /// Repeats the request while the reply is `Again` (retry later).
    pub async fn query(&self, query: Query) -> Result<QueryReply> {
        self.state.query(query).await
    }
}

/// Maximum pause before a retry after the reply `Again`. Also the pause before a retry while S3 is
/// unavailable, or the cluster is shutting down.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// How long the metadata leader may take to find out that S3 is still unavailable. The client
/// starts no retry if less than this time is left before its deadline. Such a retry would time out,
/// and the error would wrongly blame the leader instead of S3.
const S3_ATTEMPT_DURATION_MAX: Duration = Duration::from_secs(14);

impl ClusterClientState {
    pub(crate) fn queue(&self) -> ChangeQueue<'_> {
        ChangeQueue::of(self)
    }

    fn stop_lease_renewal_task(&self) {
        self.lease_renewal_task.get().inspect(|task| task.abort());
    }

    /// The deadline of a call that begins now.
    pub(crate) fn new_call_deadline(&self) -> Instant {
        Instant::now() + self.config.call_timeout
    }

    /// Fetches the cluster map, unless the cached one is newer than `known` already.
    pub(super) fn fetch_map_newer_than(
        &self,
        known: MapVersion,
    ) -> BoxFuture<'_, Result<Arc<ClusterMap>>> {
        self.cluster_map_cache.refresh(&self.meta_client, known, false, self.new_call_deadline())
    }

    /// Returns the time limit for the next step of the call whose first deadline was `deadline`. It
    /// is later if an older call has succeeded meanwhile (R264).
    pub(crate) fn postponed(&self, deadline: Instant) -> Instant {
        // The call's own steps don't count, or a call that repeats them would never end.
        let timeout = self.config.call_timeout;
        let just_before = deadline.saturating_sub(timeout + Duration::from_nanos(1));
        let postponed = self.metadata_progress.deadline(just_before, timeout);
        if postponed > just_before + timeout { deadline.max(postponed) } else { deadline }
    }

    /// Locks a mutex for the call whose first deadline was `deadline`. The holder's call may be
    /// postponed, so this one is, too.
    pub(crate) async fn lock_in_call<'a, T>(
        &self,
        lock: &'a tokio::sync::Mutex<T>,
        deadline: Instant,
    ) -> Result<tokio::sync::MutexGuard<'a, T>> {
        lock_with_moving_deadline(lock, || self.postponed(deadline)).await
    }

    /// Records that a leader has finished a step of the call whose first deadline was `deadline`.
    pub(super) fn record_finished_step(&self, deadline: Instant) {
        self.metadata_progress.record_success(deadline.saturating_sub(self.config.call_timeout));
    }

    /// Answers a linearizable read of metadata from the cache, or else sends it to the leader.
    /// Repeats the request while the reply is `Again` (retry later).
    pub(crate) async fn query(&self, query: Query) -> Result<QueryReply> {
        if let Some(synthetic) = &self.synthetic_dir_table
            && let Some(reply) = self.answer_query_about_synthetic_dir(synthetic, &query).await?
        {
            return Ok(reply);
        }
        self.query_cache_or_leader(query).await
    }

    /// Returns the path of `inode` if it is a synthetic directory, and `None` for a real inode. A
    /// token gives access only to certain directory trees (volumes), so the client makes up their
    /// ancestor directories locally.
    pub(crate) fn synthetic_dir_path(&self, inode: InodeId) -> Option<String> {
        self.synthetic_dir_table.as_ref()?.path_of_inode(inode)
    }

    /// Answers a metadata query locally, from the contents of the directories that are delegated to
    /// this client, or from the metadata cache. Returns `None` if the metadata leader must be
    /// asked.
    pub(crate) fn cached_reply(&self, query: &Query) -> Option<Result<QueryReply>> {
        self.queue()
            .answer_from_delegated_dirs(query)
            .or_else(|| self.metadata_cache.cached_reply(query))
    }

    /// Answers a metadata query from the client's cache, or else sends it to the leader, with
    /// retries. Unlike [`Self::query`], this doesn't handle the ancestor directories that the
    /// client makes up locally for a token user.
    pub(crate) async fn query_cache_or_leader(&self, query: Query) -> Result<QueryReply> {
        if let Some(known) = self.cached_reply(&query) {
            return known;
        }
        let deadline = self.new_call_deadline();
        loop {
            let asked = self.metadata_cache.mark_request_start();
            let session = self.session.id_and_epoch().0;
            let sent = self.send_query_once(session, &query, deadline);
            if let Some(reply) = run_cancel_safe_interruptible(sent).await? {
                let reply = self.metadata_cache.store_query_reply(asked, &query, reply);
                self.queue().record_lookup_result(&query, &reply, asked.request_sent_at());
                return reply;
            }
        }
    }

    /// Sends a query to the leader in the name of `session`, with retries. Unlike [`Self::query`],
    /// this neither reads nor fills the cache.
    #[boxed]
    pub(crate) async fn query_leader_uncached(
        &self,
        session: SessionId,
        query: Query,
    ) -> Result<QueryReply> {
        let deadline = self.new_call_deadline();
        loop {
            let sent = self.send_query_once(session, &query, deadline);
            if let Some(reply) = run_cancel_safe_interruptible(sent).await? {
                return Ok(reply);
            }
        }
    }

    /// Sends a query to the leader once. If the reply is "retry later", pauses and returns `None`,
    /// so that the caller can send it again.
    async fn send_query_once(
        &self,
        session: SessionId,
        query: &Query,
        deadline: Instant,
    ) -> Result<Option<QueryReply>> {
        if let Some(queued) = self.queue().snapshot()
            && let Some(passing) = queued.passing_query(query)
        {
            let request = Request::Query { session, query: passing };
            let sent = Box::pin(self.send_query_request(session, &request, deadline)).await?;
            let Some(reply) = sent else { return Ok(None) };
            if let Some(reply) = queued.current_reply(query, reply) {
                return Ok(Some(reply));
            }
        }
        let request = Request::Query { session, query: query.clone() };
        // Wait until the leader has this client's queued changes, so that the reply reflects them.
        // `Resolve`, `Rights` and `StatFs` needn't wait. Queued changes affect only entries of
        // delegated directories, and the replies to these three queries contain no such entry.
        // These replies are not cached either.
        if !matches!(query, Query::Resolve { .. } | Query::Rights(_) | Query::StatFs) {
            let shard = shard_of_request(&request, self.meta_client.shard_count());
            self.queue().wait_for_queued_batches(Some(shard), None, deadline).await?;
        }
        self.send_query_request(session, &request, deadline).await
    }

    async fn send_query_request(
        &self,
        session: SessionId,
        request: &Request,
        deadline: Instant,
    ) -> Result<Option<QueryReply>> {
        let id = RequestId::without_sequence(session);
        tracing::debug!(target: RequestId::LOG_TARGET, request = %id, query = ?request, "asking");
        let sent = std::time::Instant::now();
        let called =
            self.meta_client.call(request, self.postponed(deadline).time_remaining()).await;
        self.request_counters.leader_queries.record_request(sent, 0);
        let result =
            called.map_err(ClientError::from).and_then(|response| Ok(response.into_query()?));
        let reply = match result {
            Ok(Err(e @ (FsError::Again { .. } | FsError::S3Unavailable(_)))) => {
                pause_before_retry(self.postponed(deadline), e).await.map(|()| None)
            }
            Ok(reply) => {
                self.record_finished_step(deadline);
                reply.map(Some).map_err(ClientError::from)
            }
            Err(e) => Err(e),
        };
        reply.map_err(|e| e.with_request_id(id))
    }

    /// Opens a new session in place of the expired session with this `epoch`, unless another task
    /// has already done so. Drops the old session's cached cluster map, cached metadata and
    /// connections to data nodes.
    pub(crate) async fn reopen_session(&self, epoch: u64, deadline: Instant) -> Result<()> {
        if self.session.reopen(&self.meta_client, &self.session_label, epoch, deadline).await? {
            tracing::warn!(
                label = self.session_label,
                "the session had expired, and a new one was opened"
            );
            self.cluster_map_cache.clear();
            self.meta_client.reset_for_new_cluster();
            self.data_node_connections.drop_all();
            self.metadata_cache.reset();
        }
        Ok(())
    }

    /// Returns the identity that the client presents when it connects to a data node. The
    /// credential in it is always that of the client's current session. If `session` has expired
    /// and was just replaced, the credential doesn't match `session`, so the data node refuses the
    /// connection.
    pub(crate) fn identity_for_data_node(
        &self,
        cluster: ClusterId,
        session: SessionId,
        connection_index: u32,
    ) -> CallerIdentity {
        let (user, pass) = self.session.data_node_credential();
        // A token names the servers' key, which a renewed token may have changed.
        let credential = self.meta_client.last_credential();
        CallerIdentity {
            cluster,
            session,
            connection_index,
            should_offer_to_skip_tls: true,
            ..CallerIdentity::new(credential.for_data_nodes(user, pass), CallerRole::Client)
        }
    }
}

/// Pauses before a refused request is retried. Returns `refusal` as the error if the retry couldn't
/// finish before `deadline`.
pub(crate) async fn pause_before_retry(deadline: Instant, refusal: FsError) -> Result<()> {
    let (pause, attempt) = match refusal {
        FsError::Again { retry_after_ms: ms, .. } => {
            (Duration::from_millis(ms.max(5).into()).min(RETRY_DELAY_MAX), Duration::ZERO)
        }
        FsError::S3Unavailable(_) => (RETRY_DELAY_MAX, S3_ATTEMPT_DURATION_MAX),
        _ => (RETRY_DELAY_MAX, Duration::ZERO),
    };
    if Instant::now() + pause + attempt >= deadline {
        return Err(refusal.into());
    }
    tokio::time::sleep(pause).await;
    Ok(())
}
