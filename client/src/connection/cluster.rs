//! A client's connection to a cluster: its session, its map, its data connections.

use crate::Result;
use crate::base::config::Config;
use crate::base::error::{ClientError, unexpected};
use crate::base::stats::Counters;
use crate::connection::map::MapCache;
use crate::connection::pool::Pool;
use crate::connection::queue::BatchQueue;
use crate::connection::session::Session;
use crate::connection::synthetic_dirs::SyntheticDirs;
use crate::connection::watch::watch;
use crate::journal::call::unless_interrupted_before_effect;
use crate::journal::file::Journal;
use crate::journal::saved::SavedSession;
use crate::journal::sequence::{SequenceAllocator, first_number};
use crate::known::leased::MetadataCache;
use crate::lease::Counts as LeaseCounts;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::auth::Role;
use ebb_dataplane_protocol::{ClusterId, ClusterMap, InodeId, MapVersion, RequestId, SessionId};
use ebb_metaplane_protocol::shards::shard_of_request;
use ebb_metaplane_protocol::{
    AdminCall, AdminReply, FsError, Query, QueryReply, Request, Response,
};
use ebb_rpc::awake::Instant;
use ebb_rpc::{Credential, Identity, MetaClient};
use std::sync::{Arc, OnceLock, PoisonError, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// A client of a cluster. Clones are cheap, and share the session.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) shared: Arc<Shared>,
}

/// The state that all clones of a [`Cluster`] share.
pub(crate) struct Shared {
    /// A weak reference to this struct, from which the background tasks of the change queue are
    /// started.
    pub(crate) me: Weak<Self>,
    pub(crate) runtime: Handle,
    pub(crate) config: Config,
    credential: Credential,
    /// The directories above the token's volumes, which exist only in this client. `None` for a
    /// client that has the cluster key instead of a token.
    pub(crate) synthetic: Option<SyntheticDirs>,
    pub(crate) label: String,
    pub(crate) meta: MetaClient,
    pub(crate) session: Session,
    pub(crate) map: MapCache,
    pub(crate) pool: Pool,
    pub(crate) journal: Option<Arc<Journal>>,
    pub(crate) meta_sequences: SequenceAllocator,
    pub(crate) data_sequences: SequenceAllocator,
    pub(crate) batches: BatchQueue,
    /// Attributes and names that are cached under leases.
    pub(crate) leased: Arc<MetadataCache>,
    pub(crate) counters: Counters,
    watch_task: OnceLock<JoinHandle<()>>,
}

/// The extra arguments for connecting a mount's client, which keeps a journal and may continue a
/// dead process's session.
#[derive(Clone)]
pub(crate) struct JournalSetup {
    pub(crate) journal: Arc<Journal>,
    /// The session of the mount's previous server process, if the journal has one.
    pub(crate) session: Option<SavedSession>,
    /// Until this time the kernel may still use what it cached under the leases of the previous
    /// server process.
    pub(crate) cached_until: std::time::Instant,
}

/// All connected clients of this process, so that [`Cluster::close_all`] can close them.
static PROCESS_CLIENTS: std::sync::Mutex<Vec<Weak<Shared>>> = std::sync::Mutex::new(Vec::new());

impl Shared {
    fn stop_watching(&self) {
        self.watch_task.get().inspect(|task| task.abort());
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.stop_watching();
    }
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster")
            .field("metadata", &self.shared.meta.addresses())
            .field("session", &self.shared.session.current().0)
            .finish_non_exhaustive()
    }
}

impl Cluster {
    /// Opens a session at one of the metadata servers `addresses` (host:port). `ebb status` shows
    /// `label`. A wrong key, token or wire version fails at once, other errors after
    /// `config.timeout`.
    pub async fn connect(
        addresses: Vec<String>,
        credential: impl Into<Credential>,
        label: &str,
        config: Config,
    ) -> Result<Self> {
        Self::connect_with(addresses, credential.into(), label, config, None).await
    }

    #[boxed]
    pub(crate) async fn connect_with(
        addresses: Vec<String>,
        credential: Credential,
        label: &str,
        config: Config,
        setup: Option<JournalSetup>,
    ) -> Result<Self> {
        let earlier = setup.as_ref().and_then(|setup| setup.session);
        let meta = MetaClient::new(addresses, Identity::new(credential.clone(), Role::Client));
        let mut synthetic = None;
        if credential.token().is_some() {
            let rights = Request::Query { session: SessionId(0), query: Query::Rights(None) };
            synthetic = match meta.call(&rights, config.timeout).await? {
                Response::Query(Ok(QueryReply::Rights(rights))) => Some(SyntheticDirs::new(rights)),
                Response::Query(Err(e)) => return Err(e.into()),
                other => return Err(unexpected(&other)),
            };
        }
        let session = Session::open(&meta, earlier, label, config.timeout).await?;
        let map = MapCache::default();
        map.refresh(&meta, MapVersion(0), false, Instant::now() + config.timeout).await?;
        let used = earlier.map(|_| first_number());
        let until = setup.as_ref().map(|setup| setup.cached_until);
        let leased = Arc::new(MetadataCache::new(used.zip(until)));
        let journal = setup.map(|setup| setup.journal);
        let shared = Arc::new_cyclic(|me| Shared {
            me: Weak::clone(me),
            runtime: Handle::current(),
            config,
            batches: BatchQueue::new(synthetic.is_some(), Arc::clone(&leased), journal.clone()),
            credential,
            synthetic,
            label: label.to_owned(),
            meta,
            session,
            map,
            pool: Pool::default(),
            journal,
            meta_sequences: SequenceAllocator::after(used.unwrap_or(0)),
            data_sequences: SequenceAllocator::after(used.unwrap_or(0)),
            leased,
            counters: Counters::default(),
            watch_task: OnceLock::new(),
        });
        shared.watch_task.get_or_init(|| tokio::spawn(watch(Arc::downgrade(&shared))));
        if shared.config.is_listed {
            let mut all = PROCESS_CLIENTS.lock().unwrap_or_else(PoisonError::into_inner);
            all.retain(|other| other.strong_count() > 0);
            all.push(Arc::downgrade(&shared));
        }
        Ok(Self { shared })
    }

    /// Ends all sessions of this process, without a flush. For a program that ends at a signal:
    /// otherwise other clients wait for its directories and locks until the sessions expire.
    #[boxed]
    pub async fn close_all() {
        let all =
            std::mem::take(&mut *PROCESS_CLIENTS.lock().unwrap_or_else(PoisonError::into_inner));
        let all: Vec<Self> =
            all.iter().filter_map(|s| Some(Self { shared: s.upgrade()? })).collect();
        // Errors are ignored: a session that can't be closed expires by itself.
        futures::future::join_all(all.iter().map(Self::close).collect::<Vec<_>>()).await;
    }

    /// Ends the session: its handles are released, and its grants become invalid. The caller must
    /// flush before that.
    pub async fn close(&self) -> Result<()> {
        self.shared.stop_watching();
        self.shared.leased.reset();
        self.shared.session.close(&self.shared.meta, Duration::from_secs(5)).await
    }

    /// The session's number in `ebb status`. It changes if the session expires.
    pub fn session(&self) -> SessionId {
        self.shared.session.current().0
    }

    /// Whether `inode` is a synthetic directory: a directory above the volumes of the client's
    /// token, which exists only in this client. The cluster doesn't know its inode number.
    pub fn is_synthetic_dir(&self, inode: InodeId) -> bool {
        self.shared.synthetic_path(inode).is_some()
    }

    /// The last cluster map that this client has seen.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.shared.map.get()
    }

    /// Fetches the cluster map if there is a newer one.
    pub async fn refresh_map(&self) -> Result<Arc<ClusterMap>> {
        let have = self.map().version;
        self.shared.map.refresh(&self.shared.meta, have, false, self.shared.deadline()).await
    }

    /// Sends an administrative request to the leader, after waiting until all queued changes are
    /// durable.
    pub async fn admin(&self, call: AdminCall, timeout: Duration) -> Result<AdminReply> {
        self.shared.sync_queue(self.shared.deadline()).await?;
        match self.shared.meta.call(&Request::Admin(call), timeout).await? {
            Response::Admin(reply) => Ok(reply?),
            other => Err(unexpected(&other)),
        }
    }

    /// Hits and misses of the metadata cache.
    pub fn lease_counts(&self) -> LeaseCounts {
        self.shared.leased.counts()
    }

    /// Sends a linearizable read of metadata to the leader, and repeats it while the reply is
    /// `Again` (retry later).
    pub async fn query(&self, query: Query) -> Result<QueryReply> {
        self.shared.query(query).await
    }
}

/// Maximum pause before a retry after the reply `Again`. Also the pause before a retry while S3 is
/// unavailable.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long the leader may need to find that S3 is still unavailable. No retry starts with less
/// time left before the deadline, because its timeout error would blame the leader instead of S3.
const S3_ATTEMPT_DURATION: Duration = Duration::from_secs(14);

impl Shared {
    /// The deadline of a call that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.config.timeout
    }

    /// Answers a linearizable read of metadata from the cache, or else sends it to the leader.
    /// Repeats the request while the reply is `Again` (retry later).
    pub(crate) async fn query(&self, query: Query) -> Result<QueryReply> {
        if let Some(synthetic) = &self.synthetic
            && let Some(reply) = self.query_synthetic(synthetic, &query).await?
        {
            return Ok(reply);
        }
        self.query_leader(query).await
    }

    /// The path of `inode`, if it is a directory above the token's volumes that exists only in this
    /// client. `None` for a real inode.
    pub(crate) fn synthetic_path(&self, inode: InodeId) -> Option<String> {
        self.synthetic.as_ref()?.path_of(inode)
    }

    /// Like [`Self::query`], for a query that isn't about a synthetic directory.
    pub(crate) async fn query_leader(&self, query: Query) -> Result<QueryReply> {
        if let Some(known) = self.cached_reply(&query) {
            return known;
        }
        let deadline = self.deadline();
        loop {
            let asked = self.leased.begin_query();
            let session = self.session.current().0;
            if let Some(reply) =
                unless_interrupted_before_effect(self.send_query_once(session, &query, deadline))
                    .await?
            {
                let reply = self.leased.store(asked, &query, reply);
                self.note_reply(&query, &reply, asked.at());
                return reply;
            }
        }
    }

    /// Sends a query to the leader in the name of `session`, with retries. Unlike [`Self::query`],
    /// this neither reads nor fills the cache.
    #[boxed]
    pub(crate) async fn query_in_session(
        &self,
        session: SessionId,
        query: Query,
    ) -> Result<QueryReply> {
        let deadline = self.deadline();
        loop {
            if let Some(reply) =
                unless_interrupted_before_effect(self.send_query_once(session, &query, deadline))
                    .await?
            {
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
        let request = Request::Query { session, query: query.clone() };
        // A query first waits for the queued changes, so that its reply includes them. `Resolve`,
        // `Rights` and `StatFs` needn't wait: they show no name in a delegated directory, and their
        // replies aren't cached.
        if !matches!(query, Query::Resolve { .. } | Query::Rights(_) | Query::StatFs) {
            self.wait_for_queue(Some(shard_of_request(&request, self.meta.shards())), deadline)
                .await?;
        }
        let id = RequestId::of_read(session);
        tracing::debug!(target: RequestId::LOG, request = %id, ?query, "asking");
        let sent = std::time::Instant::now();
        let called = self.meta.call(&request, deadline.left()).await;
        self.counters.leader_queries.add(sent, 0);
        let reply = match called {
            Ok(Response::Query(Err(e @ (FsError::Again { .. } | FsError::S3Unavailable(_))))) => {
                pause_before_retry(deadline, e).await.map(|()| None)
            }
            Ok(Response::Query(reply)) => reply.map(Some).map_err(ClientError::from),
            Ok(other) => Err(unexpected(&other)),
            Err(e) => Err(e.into()),
        };
        reply.map_err(|e| e.of_request(id))
    }

    /// Opens a new session in place of the expired session with this `epoch`, unless another task
    /// has already done so. Drops all state of the old session.
    pub(crate) async fn reopen_session(&self, epoch: u64, deadline: Instant) -> Result<()> {
        if self.session.reopen(&self.meta, &self.label, epoch, deadline).await? {
            tracing::warn!(label = self.label, "the session had expired, and a new one was opened");
            self.map.forget();
            self.meta.reset_membership();
            self.pool.clear();
            self.leased.reset();
        }
        Ok(())
    }

    /// The identity that the client presents when it connects to a data node. If `session` was just
    /// replaced, the credential belongs to the new session, and the node refuses the connection.
    pub(crate) fn identity(&self, cluster: ClusterId, session: SessionId, lane: u32) -> Identity {
        let (user, pass) = self.session.pass();
        Identity {
            cluster,
            session,
            lane,
            offers_plaintext: true,
            ..Identity::new(self.credential.for_data_nodes(user, pass), Role::Client)
        }
    }
}

/// Pauses before a refused request is retried. Returns `refusal` as the error if the retry couldn't
/// finish before `deadline`.
pub(crate) async fn pause_before_retry(deadline: Instant, refusal: FsError) -> Result<()> {
    let (pause, attempt) = match refusal {
        FsError::Again { retry_after_ms: ms, .. } => {
            (Duration::from_millis(ms.max(5).into()).min(RETRY_PAUSE_MAX), Duration::ZERO)
        }
        FsError::S3Unavailable(_) => (RETRY_PAUSE_MAX, S3_ATTEMPT_DURATION),
        _ => (RETRY_PAUSE_MAX, Duration::ZERO),
    };
    if Instant::now() + pause + attempt >= deadline {
        return Err(refusal.into());
    }
    tokio::time::sleep(pause).await;
    Ok(())
}
