//! Calls to the leader of a group of voters: the metadata plane, or one metadata shard
//! ([`crate::MetaClient`]).
//!
//! Every metadata request can be repeated safely: changes have a session and a sequence number, the
//! others are idempotent. So after a broken connection, a timeout or a leader change the client
//! tries again, with growing pauses, until the caller's timeout.
//!
//! Thousands of clients lose their leader at the same moment. So their pauses are random, and a
//! client keeps its connections to followers while it looks for the new leader (R184).

use crate::awake::{Instant, timeout_excluding_stalls};
use crate::connection::{Connection, WeakConnection};
use crate::credential::Credential;
use crate::error::RpcError;
use crate::frame::Frame;
use crate::handshake::CallerIdentity;
use crate::progress::QueueProgress;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::token::Token;
use ebb_dataplane_protocol::version::AtomicVersion;
use ebb_dataplane_protocol::{ProtocolVersion, ReplyStatus, VersionRange};
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{AdminCall, FsError, Request, Response, SessionCall};
use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::pin::{Pin, pin};
use std::sync::{Arc, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, Notify};

/// Timeout for connecting to a metadata server, including the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of one attempt of a call. It is long because a directory listing may take long.
const CALL_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for connecting to a metadata server if there are other servers to try.
const FAILOVER_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between pings to a metadata server while calls wait for that server. A ping without a
/// timely reply closes the connection. If there are other servers to try, the ping's timeout is
/// short, so that a data node can switch to another server before its lease expires.
const PING_INTERVAL: Duration = Duration::from_millis(500);
const PING_TIMEOUT: Duration = Duration::from_secs(10);
const FAILOVER_PING_TIMEOUT: Duration = Duration::from_secs(1);
/// An idle connection sends a ping only once in this many ping intervals. The reply to a ping lists
/// the Raft voters' addresses. This rate is enough to learn of new voters before the old voters are
/// gone.
const IDLE_PING_INTERVAL_MULTIPLIER: u32 = 10;
/// A client without calls closes its connection only when this many pings in a row have timed out.
/// If all idle clients left a slow server at once, their return would make it slower still.
const IDLE_PING_TIMEOUTS_MAX: u32 = 4;
/// A client's timeouts and pauses double with each timeout beyond this many, unless a leader
/// replies in between. One server that hangs causes fewer, so it is left as quickly as ever.
const TIMEOUTS_BEFORE_SLOWDOWN: u32 = 3;
/// Maximum number of such doublings.
const SLOWDOWN_DOUBLINGS_MAX: u32 = 2;
/// Maximum number of metadata server addresses that a client remembers (I9).
const KNOWN_ADDRESSES_MAX: usize = 64;
/// Maximum number of redirects to another leader that a call follows without a pause.
const IMMEDIATE_REDIRECTS_MAX: u32 = 2;
/// First pause between attempts. It doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(250);
/// The mean pause between attempts of an idle client's watch call. No program waits for that call,
/// and most elections are over before it returns.
const IDLE_WATCH_BACKOFF: Duration = Duration::from_secs(2);
/// A client reports a server that it can't reach at most once in this time (R268).
const UNREACHABLE_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A client that finds and calls the leader of one metadata shard's Raft group. The
/// `connection_index` of its [`CallerIdentity`] is the number of that shard. Clones are cheap, and
/// share the connection.
#[derive(Clone)]
pub struct LeaderClient {
    inner: Arc<LeaderClientState>,
}

struct LeaderClientState {
    configured_addresses: Vec<String>,
    identity: CallerIdentity,
    current_connection: Mutex<CurrentConnection>,
    /// The credential of the last connection, and of all kept connections to followers. Its token
    /// is also used while the token file is unreadable.
    last_credential: std::sync::Mutex<Credential>,
    known_servers: std::sync::Mutex<KnownServers>,
    /// Notified when the voters have changed, or the leader is unknown.
    membership_changed: Arc<Notify>,
    /// The highest cluster version that this client knows of.
    cluster_version: AtomicVersion,
    /// The progress of a client's queries and changes.
    progress: QueueProgress,
}

#[derive(Default)]
struct CurrentConnection {
    connection: Option<Connection>,
    /// The leader's address, from a follower's reply.
    leader_hint: Option<String>,
}

/// The metadata servers that one call has failed to use since it last got any reply. The call
/// reports a mismatch of versions only when all known servers are in this set. So a single server
/// of a distant release can't fail a call that the others would serve.
#[derive(Default)]
struct UnusableServers {
    addresses: BTreeSet<String>,
    /// The address and protocol versions of a server that has none in common with this program.
    mismatched_server_and_versions: Option<(String, VersionRange)>,
}

impl UnusableServers {
    /// Records a failed attempt. Returns the error with which the call should fail, if all `known`
    /// servers have failed and one of them has no protocol version in common with this program.
    fn record_failure_or_give_up(
        &mut self,
        error: &RpcError,
        known: &[String],
    ) -> Option<RpcError> {
        match error {
            RpcError::Version { address, theirs } => {
                self.addresses.insert(address.clone());
                self.mismatched_server_and_versions = Some((address.clone(), *theirs));
            }
            RpcError::Connect { address, .. }
            | RpcError::Handshake { address, .. }
            | RpcError::Timeout { address, .. } => drop(self.addresses.insert(address.clone())),
            _ => *self = Self::default(),
        }
        let (address, theirs) = self.mismatched_server_and_versions.clone()?;
        let have_all_failed = known.iter().all(|address| self.addresses.contains(address));
        have_all_failed.then_some(RpcError::Version { address, theirs })
    }
}

/// Addresses of present and former voters.
#[derive(Default)]
struct KnownServers {
    addresses: Vec<String>,
    /// The addresses of the current Raft voters, as a metadata server listed them in its last reply
    /// to a ping.
    voter_addresses: Vec<String>,
    /// The Raft log index of the newest membership change that `voter_addresses` reflects.
    membership_log_index: u64,
    /// Index of the address to try next.
    next_address_index: usize,
    /// Open connections to voters that have said that they don't lead, at most one for each. They
    /// are closed when a leader replies.
    follower_connections: Vec<Connection>,
    /// When a leader has last replied to this client, if one ever has.
    leader_replied_at: Option<Instant>,
    /// Number of connects and pings that found a server too slow or full, since a leader last
    /// replied.
    overload_count: u32,
    last_unreachable_report_at: Option<Instant>,
}

impl KnownServers {
    /// Keeps a connection to a server that doesn't lead, to ask that server again later. Only a
    /// voter's own address is kept: another name may lead to a different server each time.
    fn keep_follower_connection(&mut self, connection: Connection) {
        let voters = &self.voter_addresses;
        self.follower_connections.retain(|kept| kept.address() != connection.address());
        self.follower_connections.push(connection);
        self.follower_connections.retain(|kept| voters.iter().any(|a| a == kept.address()));
    }

    fn take_follower_connection(&mut self, address: &str) -> Option<Connection> {
        let index = self.follower_connections.iter().position(|kept| kept.address() == address)?;
        Some(self.follower_connections.swap_remove(index)).filter(|kept| !kept.is_closed())
    }
}

/// Returns a random time between half and one and a half times `pause`.
fn with_jitter(pause: Duration) -> Duration {
    pause / 2 + pause * (RandomState::new().hash_one(0u8) % 1024) as u32 / 1024
}

impl LeaderClientState {
    fn lock_known_servers(&self) -> MutexGuard<'_, KnownServers> {
        self.known_servers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_last_credential(&self) -> MutexGuard<'_, Credential> {
        self.last_credential.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts the result of a connect or a ping, if the server was too slow or full.
    fn record_if_overloaded<T>(&self, result: &Result<T, RpcError>) {
        if let Err(RpcError::Timeout { .. } | RpcError::Full(_)) = result {
            let mut known = self.lock_known_servers();
            known.overload_count = known.overload_count.saturating_add(1);
        }
    }

    /// Returns the factor by which the short timeouts and the pauses are longer now (R184). Servers
    /// are few and in a hurry, so they never slow down.
    fn slowdown(&self) -> u32 {
        if self.identity.role != CallerRole::Client {
            return 1;
        }
        let excess =
            self.lock_known_servers().overload_count.saturating_sub(TIMEOUTS_BEFORE_SLOWDOWN);
        1 << excess.min(SLOWDOWN_DOUBLINGS_MAX)
    }

    /// Records a reply of the leader. `membership` is the Raft log index of the last membership
    /// change. A newer index than the known one triggers a ping, which fetches the voters'
    /// addresses.
    fn record_reply_of_leader(&self, membership: u64) {
        let mut known = self.lock_known_servers();
        known.leader_replied_at = Some(Instant::now());
        known.overload_count = 0;
        known.follower_connections.clear();
        if membership > known.membership_log_index {
            self.membership_changed.notify_one();
        }
    }

    /// Updates the known addresses from the reply to a ping: the voters in the reply come first,
    /// then the addresses known before. Ignores a reply with an older membership than the known
    /// membership.
    fn update_voters_from_ping(&self, ping_reply: &Frame) {
        let text = String::from_utf8_lossy(&ping_reply.body);
        let voters: Vec<String> =
            text.split(',').filter(|a| !a.is_empty()).map(str::to_owned).collect();
        let mut known = self.lock_known_servers();
        if ping_reply.header.raft_membership_index() < known.membership_log_index {
            return;
        }
        if ping_reply.header.raft_membership_index() > known.membership_log_index {
            known.membership_log_index = ping_reply.header.raft_membership_index();
            known.next_address_index = 0;
        }
        let before = std::mem::take(&mut known.addresses);
        known.voter_addresses.clone_from(&voters);
        known.voter_addresses.truncate(KNOWN_ADDRESSES_MAX);
        for address in
            voters.into_iter().chain(before).chain(self.configured_addresses.iter().cloned())
        {
            if !known.addresses.contains(&address) && known.addresses.len() < KNOWN_ADDRESSES_MAX {
                known.addresses.push(address);
            }
        }
    }
}

impl LeaderClient {
    /// A client of the servers at `addresses` (host:port each; at least one). Connects when used.
    pub fn new(addresses: Vec<String>, identity: CallerIdentity) -> Self {
        let known = KnownServers { addresses: addresses.clone(), ..KnownServers::default() };
        Self {
            inner: Arc::new(LeaderClientState {
                configured_addresses: addresses,
                last_credential: std::sync::Mutex::new(identity.credential.clone()),
                identity,
                current_connection: Mutex::default(),
                known_servers: std::sync::Mutex::new(known),
                membership_changed: Arc::default(),
                cluster_version: AtomicVersion::default(),
                progress: QueueProgress::default(),
            }),
        }
    }

    /// Returns the metadata servers' addresses that the client was created with, without any that
    /// it has learned since.
    pub fn configured_addresses(&self) -> &[String] {
        &self.inner.configured_addresses
    }

    /// Returns the metadata servers' addresses that the client would try now. The current Raft
    /// voters come first, followed by former voters and the configured addresses.
    pub fn known_addresses(&self) -> Vec<String> {
        self.inner.lock_known_servers().addresses.clone()
    }

    /// Returns the credential of the last connection, or the first one before any connection.
    pub fn last_credential(&self) -> Credential {
        self.inner.lock_last_credential().clone()
    }

    /// Forgets the cluster version, and the Raft log index of the last known membership change. The
    /// client normally ignores lower values of both. But a new cluster starts a new log.
    pub fn reset_for_new_cluster(&self) {
        self.inner.lock_known_servers().membership_log_index = 0;
        self.inner.cluster_version.reset();
    }

    /// The highest cluster version that a reply has named, or 0 before the first reply. For a
    /// client it may be newer than the program's own version.
    pub fn cluster_version(&self) -> ProtocolVersion {
        self.inner.cluster_version.get()
    }

    /// Makes further requests name at least this cluster version. A metadata shard that gets such a
    /// request from another shard raises its own version first (V5).
    pub fn announce_cluster_version(&self, version: ProtocolVersion) {
        self.inner.cluster_version.raise_to(version);
    }

    /// The address of the connected server. After a successful call this is the leader.
    pub async fn leader_address(&self) -> Option<String> {
        let current = self.inner.current_connection.lock().await;
        current.connection.as_ref().map(|c| c.address().to_owned())
    }

    /// Tells a metadata server in the background that a client's attempt to connect has failed, so
    /// that the status can name the server at `address` (R268). Opens no connection for that.
    pub fn report_failed_connect(&self, address: &str, error: &RpcError) {
        let is_unreachable = matches!(error, RpcError::Connect { .. } | RpcError::Timeout { .. });
        if !is_unreachable || self.inner.identity.role != CallerRole::Client {
            return;
        }
        let current = self.inner.current_connection.try_lock().ok();
        let current = current.and_then(|current| current.connection.clone());
        let mut known = self.inner.lock_known_servers();
        let mut open = current.iter().chain(&known.follower_connections);
        let Some(connection) = open.find(|connection| !connection.is_closed()).cloned() else {
            return;
        };
        let last = &mut known.last_unreachable_report_at;
        if last.is_some_and(|at| at.elapsed() < UNREACHABLE_REPORT_INTERVAL) {
            return;
        }
        *last = Some(Instant::now());
        let report = Request::Session(SessionCall::ReportUnreachable(address.to_owned()));
        tokio::spawn(async move {
            // A server of the previous release doesn't know the call.
            let _ = connection.call_metadata_server(&report, UNREACHABLE_REPORT_INTERVAL).await;
        });
    }

    /// Sends a request to the leader, with retries for at most `timeout`, and returns the reply. A
    /// wrong cluster key fails the call at once. A mismatch of versions fails the call as soon as
    /// all known servers were tried without finding a compatible server. A server that is full
    /// fails the calls of a new client at once; a client that was served before keeps trying.
    ///
    /// For a client's query or change, `timeout` starts over whenever an older one finishes (R264).
    #[boxed]
    pub async fn call(&self, request: &Request, timeout: Duration) -> Result<Response, RpcError> {
        self.call_and_detect_lost_reply(request, timeout).await.map(|(response, _)| response)
    }

    /// Sends a request like [`Self::call`]. Also returns whether an earlier attempt may have taken
    /// effect, because that attempt was sent and not refused.
    pub async fn call_and_detect_lost_reply(
        &self,
        request: &Request,
        timeout: Duration,
    ) -> Result<(Response, bool), RpcError> {
        let began_at = Instant::now();
        let mut deadline = began_at + timeout;
        let mut backoff = BACKOFF_MIN;
        let mut redirect_count = 0;
        let (mut has_lost_reply, mut last_renewal) = (false, None);
        let mut unusable = UnusableServers::default();
        loop {
            let error =
                match self.attempt_call(request, began_at, deadline, &mut has_lost_reply).await {
                    Ok(response) => return Ok((response, has_lost_reply)),
                    Err(e @ (RpcError::WrongKey { .. } | RpcError::Malformed(_))) => return Err(e),
                    Err(e @ RpcError::Full(_))
                        if !has_lost_reply
                            && self.inner.lock_known_servers().leader_replied_at.is_none() =>
                    {
                        return Err(e);
                    }
                    Err(e) => e,
                };
            if let Some(progress) = self.progress_of_queue(request) {
                deadline = deadline.max(progress.deadline(began_at, timeout));
            }
            if let Some(other_version) =
                unusable.record_failure_or_give_up(&error, &self.known_addresses())
            {
                return Err(other_version);
            }
            // The token may have expired, and its file may have a renewed one. So retry once with
            // each token that the file has: a long call can outlast several.
            if error.status() == Some(ReplyStatus::Forbidden)
                && let Credential::Token { file: Some(_), .. } = self.inner.identity.credential
            {
                let token = self.disconnect_if_token_renewed().await;
                if token != last_renewal {
                    last_renewal = token;
                    continue;
                }
            }
            if let RpcError::Status { status, .. } = &error
                && !matches!(
                    status,
                    ReplyStatus::NotLeader | ReplyStatus::Busy | ReplyStatus::Superseded
                )
            {
                return Err(error);
            }
            // A redirect to another leader is followed without a pause, but only
            // [`IMMEDIATE_REDIRECTS_MAX`] times in a row, because the redirect may be wrong.
            if let RpcError::Status { status, message, .. } = &error
                && is_redirect(*status)
                && !message.is_empty()
                && redirect_count < IMMEDIATE_REDIRECTS_MAX
                && Instant::now() < deadline
            {
                redirect_count += 1;
                continue;
            }
            redirect_count = 0;
            let longest = backoff.max(deadline.time_remaining() / 2);
            let pause = self.pause_before_retry(request, backoff).min(longest);
            if Instant::now() + backoff >= deadline {
                return Err(self.explain_timeout(request, timeout, error));
            }
            tokio::time::sleep(pause).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Returns the progress that postpones the timeout of `request`. Only a client's calls on files
    /// have one: sessions, operators and servers rely on their time limits.
    fn progress_of_queue(&self, request: &Request) -> Option<&QueueProgress> {
        let is_on_files = matches!(request, Request::Query { .. } | Request::Mutate { .. });
        let is_client = self.inner.identity.role == CallerRole::Client;
        (is_on_files && is_client).then_some(&self.inner.progress)
    }

    /// Returns the error of a call whose time is over, and whose last attempt has ended in `last`.
    fn explain_timeout(&self, request: &Request, timeout: Duration, last: RpcError) -> RpcError {
        let ms = timeout.as_millis() as u64;
        let replied_at = self.inner.lock_known_servers().leader_replied_at;
        let recently = (timeout / 2).clamp(PING_INTERVAL, PING_TIMEOUT);
        let leader_answers = self.progress_of_queue(request).is_some()
            && replied_at.is_some_and(|at| at.elapsed() < recently);
        match last {
            RpcError::Full(_) => last,
            RpcError::Timeout { .. } | RpcError::Closed { .. } if leader_answers => {
                RpcError::Unfinished { ms }
            }
            _ => {
                let addresses = self.known_addresses().join(",");
                RpcError::NoLeader { addresses, ms, last: last.to_string() }
            }
        }
    }

    /// Returns the pause before the next attempt of `request`. Servers are few and in a hurry, so
    /// only clients' pauses are random.
    fn pause_before_retry(&self, request: &Request, backoff: Duration) -> Duration {
        match request {
            _ if self.inner.identity.role != CallerRole::Client => backoff,
            Request::Session(SessionCall::Watch(_, watch)) if watch.is_idle => {
                with_jitter(IDLE_WATCH_BACKOFF)
            }
            _ => with_jitter(backoff * self.inner.slowdown()),
        }
    }

    /// Drops the connections if the token file now has another token than they used. Returns the
    /// file's token.
    async fn disconnect_if_token_renewed(&self) -> Option<Box<Token>> {
        let mut current = self.inner.current_connection.lock().await;
        let last = self.last_credential();
        let renewed = last.with_token_reloaded_from_file();
        if renewed.token() != last.token() {
            current.leader_hint = current.connection.take().map(|c| c.address().to_owned());
            self.inner.lock_known_servers().follower_connections.clear();
        }
        renewed.token().cloned().map(Box::new)
    }

    async fn attempt_call(
        &self,
        request: &Request,
        began_at: Instant,
        deadline: Instant,
        has_lost_reply: &mut bool,
    ) -> Result<Response, RpcError> {
        let connection = self.connection(deadline).await?;
        let left = deadline.time_remaining().max(BACKOFF_MIN);
        let timeout = match request {
            // These calls get the whole remaining time in one attempt. A retry would start a second
            // run beside the first, and the first one's report would be lost.
            Request::Admin(
                AdminCall::Flush { .. }
                | AdminCall::Store { .. }
                | AdminCall::Clear { .. }
                | AdminCall::Revert
                | AdminCall::SendDeletes(_)
                | AdminCall::Totals(_)
                | AdminCall::DropStuckData { .. }
                | AdminCall::Abandon { .. },
            )
            | Request::Shard(ShardCall::Abandon { .. }) => left,
            _ => left.min(CALL_ATTEMPT_TIMEOUT),
        };
        let progress = self.progress_of_queue(request);
        let result = {
            // The call is pinned here, so that neither timeout's future has a copy of it.
            let call = pin!(connection.call_and_get_reply_header(request, self.cluster_version()));
            match progress {
                Some(progress) => progress.timeout(began_at, timeout, call).await,
                None => timeout_excluding_stalls(timeout, call).await,
            }
        };
        let result = result.unwrap_or_else(|_| Err(connection.timeout_error(timeout)));
        if let Ok((response, header)) = &result {
            let must_repeat =
                matches!(response.error(), Some(FsError::Again { .. } | FsError::S3Unavailable(_)));
            if let Some(progress) = progress.filter(|_| !must_repeat) {
                progress.record_success(began_at);
            }
            self.inner.record_reply_of_leader(header.raft_membership_index());
            self.inner.cluster_version.raise_to(header.cluster_version);
        }
        let result = result.map(|(response, _)| response);
        let refused = |e: &RpcError| matches!(e, RpcError::Status { status, .. } if *status != ReplyStatus::Superseded);
        *has_lost_reply |= result.as_ref().is_err_and(|e| !refused(e));
        match &result {
            Err(RpcError::Status { status, message, .. }) if is_redirect(*status) => {
                let mut current = self.inner.current_connection.lock().await;
                // Another call may have got the same reply earlier, and have moved on already.
                if current.connection.as_ref().is_none_or(|c| c.address() == connection.address()) {
                    if let Some(follower) = current.connection.take() {
                        self.inner.lock_known_servers().keep_follower_connection(follower);
                    }
                    current.leader_hint = (!message.is_empty()).then(|| message.clone());
                }
                if message.is_empty() {
                    // The server doesn't know the leader, so fetch the voters' addresses again.
                    self.inner.membership_changed.notify_one();
                }
            }
            // After a timeout, close the connection only if the attempt waited the whole
            // `CALL_ATTEMPT_TIMEOUT`. A shorter wait proves nothing: the server may be busy with a
            // long listing. Other calls share the connection, and pings detect a dead server
            // anyway.
            Err(RpcError::Timeout { .. }) if left >= CALL_ATTEMPT_TIMEOUT => connection.close(),
            _ => {}
        }
        result
    }

    async fn connection(&self, deadline: Instant) -> Result<Connection, RpcError> {
        let mut current = crate::awake::timeout_at_excluding_stalls(
            deadline,
            self.inner.current_connection.lock(),
        )
        .await
        .map_err(|_| RpcError::Timeout {
            address: self.known_addresses().join(","),
            ms: CONNECT_TIMEOUT.as_millis() as u64,
        })?;
        if let Some(c) = &current.connection
            && !c.is_closed()
        {
            return Ok(c.clone());
        }
        let (address, alone) = {
            let mut known = self.inner.lock_known_servers();
            let address = current.leader_hint.take().or_else(|| {
                let i = known.next_address_index % known.addresses.len().max(1);
                known.next_address_index = i + 1;
                known.addresses.get(i).cloned()
            });
            (address.unwrap_or_default(), known.addresses.len() <= 1)
        };
        let kept = self.inner.lock_known_servers().take_follower_connection(&address);
        if let Some(kept) = kept {
            current.connection = Some(kept.clone());
            return Ok(kept);
        }
        let limit =
            if alone { CONNECT_TIMEOUT } else { FAILOVER_CONNECT_TIMEOUT * self.inner.slowdown() };
        let left = deadline.time_remaining().max(BACKOFF_MIN);
        let last = self.last_credential();
        let credential = last.with_token_reloaded_from_file();
        let identity = CallerIdentity { credential, ..self.inner.identity.clone() };
        let connected = Connection::connect(&address, &identity, left.min(limit)).await;
        self.inner.record_if_overloaded(&connected);
        let c = connected.inspect_err(|error| self.report_failed_connect(&address, error))?;
        if identity.credential.token() != last.token() {
            // A kept connection has the old token, and its expiry would not look like a renewal.
            self.inner.lock_known_servers().follower_connections.clear();
        }
        *self.inner.lock_last_credential() = identity.credential;
        current.connection = Some(c.clone());
        let membership_changed = Arc::clone(&self.inner.membership_changed);
        membership_changed.notify_one();
        tokio::spawn(ping_and_track_voters(
            Arc::downgrade(&self.inner),
            c.downgrade(),
            membership_changed,
        ));
        Ok(c)
    }
}

/// Connects to another known metadata server, so that the new connection fetches the current list
/// of Raft voters. This is needed when a server reports a membership change and then goes away.
/// Otherwise an idle client wouldn't learn the new addresses until its next call, and by then all
/// old servers might be gone.
///
/// The future is boxed because it is recursive with [`ping_and_track_voters`].
fn fetch_voters_from_another_server(
    inner: &Weak<LeaderClientState>,
) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
    Box::pin(async {
        // The pause prevents a busy loop if each new connection breaks immediately after it is
        // made.
        let Some(slowdown) = inner.upgrade().map(|inner| inner.slowdown()) else { return };
        tokio::time::sleep(with_jitter(BACKOFF_MAX * slowdown)).await;
        let Some(client) = inner.upgrade().map(|inner| LeaderClient { inner }) else { return };
        for _ in client.known_addresses() {
            if client.connection(Instant::now() + CONNECT_TIMEOUT).await.is_ok() {
                return;
            }
        }
    })
}

/// Whether the status says that another server leads.
fn is_redirect(status: ReplyStatus) -> bool {
    matches!(status, ReplyStatus::NotLeader | ReplyStatus::Superseded)
}

/// The background task of one connection to a metadata server. Pings the server, and closes the
/// connection if the server doesn't reply. The replies list the Raft voters' addresses, so the task
/// also pings at the start and after each membership change. Returns when the connection is closed
/// or the client is dropped.
async fn ping_and_track_voters(
    inner: Weak<LeaderClientState>,
    connection: WeakConnection,
    membership_changed: Arc<Notify>,
) {
    let is_client = inner.upgrade().is_some_and(|i| i.identity.role == CallerRole::Client);
    let (mut received_bytes, mut intervals_without_ping, mut ping_timeouts) = (0, 0, 0);
    loop {
        let changed_now =
            tokio::time::timeout(PING_INTERVAL, membership_changed.notified()).await.is_ok();
        let Some(connection) = connection.upgrade().filter(|c| !c.is_closed()) else {
            if changed_now {
                // This task has consumed the notification of a membership change, but its
                // connection is closed. Notify again, so that the ping task of the replacement
                // connection fetches the new voters.
                membership_changed.notify_one();
                fetch_voters_from_another_server(&inner).await;
            }
            return;
        };
        // Any reply shows that the server is alive, and tells of a change of the voters. Clients
        // are many, so they ping only a silent server. Servers can't spare that half second.
        let before = std::mem::replace(&mut received_bytes, connection.received_bytes());
        let is_heard = is_client && received_bytes != before;
        intervals_without_ping = if is_heard { 0 } else { intervals_without_ping + 1 };
        let is_due = intervals_without_ping >= IDLE_PING_INTERVAL_MULTIPLIER
            || !is_heard && connection.has_calls_in_flight();
        if !changed_now && !is_due {
            continue;
        }
        intervals_without_ping = 0;
        let Some(state) = inner.upgrade() else { return };
        let alone = state.lock_known_servers().addresses.len() <= 1;
        let limit = if alone { PING_TIMEOUT } else { FAILOVER_PING_TIMEOUT * state.slowdown() };
        // A ping must not keep a dropped client alive.
        drop(state);
        let pinged = connection.ping(limit).await;
        received_bytes = connection.received_bytes();
        ping_timeouts = if pinged.is_ok() { 0 } else { ping_timeouts + 1 };
        match pinged {
            Ok(Some(ping_reply)) => {
                let Some(inner) = inner.upgrade() else { return };
                inner.update_voters_from_ping(&ping_reply);
            }
            Ok(None) => {}
            Err(RpcError::Timeout { .. })
                if is_client
                    && !alone
                    && !changed_now
                    && !connection.has_calls_in_flight()
                    && ping_timeouts < IDLE_PING_TIMEOUTS_MAX =>
            {
                intervals_without_ping = IDLE_PING_INTERVAL_MULTIPLIER;
            }
            Err(ref error) => {
                tracing::debug!(%error, "a metadata server does not reply to pings");
                if let Some(state) = inner.upgrade() {
                    state.record_if_overloaded(&pinged);
                }
                connection.close();
                if changed_now {
                    fetch_voters_from_another_server(&inner).await;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_spread_evenly_around_their_mean() {
        let mut counts_by_tenth = [0; 10];
        for _ in 0..10_000 {
            let ms = with_jitter(Duration::from_secs(1)).as_millis() as usize;
            counts_by_tenth[(ms - 500) / 100] += 1;
        }
        assert!(counts_by_tenth.iter().all(|count| *count > 500), "{counts_by_tenth:?}");
    }

    #[test]
    fn another_version_fails_a_call_only_if_no_server_of_this_version_replies() {
        let known = ["a", "b", "c"].map(str::to_owned);
        let other = |address: &str| RpcError::Version {
            address: address.into(),
            theirs: VersionRange::OWN,
        };
        let silent = |address: &str| RpcError::Timeout { address: address.into(), ms: 1 };
        let follower = || RpcError::Status {
            status: ReplyStatus::NotLeader,
            retry_after_ms: 0,
            message: "".into(),
        };
        let fails_at = |errors: &[RpcError]| {
            let mut unusable = UnusableServers::default();
            errors
                .iter()
                .position(|error| unusable.record_failure_or_give_up(error, &known).is_some())
        };
        assert_eq!(fails_at(&[other("a"), other("a"), silent("b"), other("c")]), Some(3));
        assert_eq!(fails_at(&[silent("a"), silent("b"), silent("c")]), None);
        assert_eq!(fails_at(&[other("a"), silent("b"), follower(), other("a"), silent("b")]), None);
    }
}
