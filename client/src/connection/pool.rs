//! The pool of connections to the data nodes. Each data node core (a thread with its own port) gets
//! several connections, for different kinds of requests.
//!
//! A read or write needs a signed access grant for its file. The client sends each grant only once
//! per connection, so each connection remembers which grants were sent on it.
//!
//! A connection that no call has used for a while is closed (R182). Callers get a connection only
//! under the pool's lock, and hold it until they have their reply. So under that lock, a connection
//! that only the pool holds has no call, and can't get one.

use crate::base::config::DATA_NODE_REQUEST_TIMEOUT;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{
    ClusterMap, CoreRef, GrantVersion, Header, InodeId, MapVersion, Opcode,
};
use ebb_rpc::Mutex;
use ebb_rpc::{CallerIdentity, Connection, Frame, LogLimiter, RpcError};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Maximum number of files for which a connection to a data node remembers that it has already sent
/// the file's signed access grant. At the limit the connection forgets them all, and sends each
/// grant again at the file's next read or write.
const SENT_ACCESS_GRANT_CACHE_FILES_MAX: usize = 8192;
/// Timeout of a connect with its handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The time between two checks for idle connections.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A connection is closed when this many checks in a row find it unused: after 10 to 15 s.
const IDLE_CHECKS_BEFORE_CLOSE: u32 = 3;

/// The host and port on which one core of a data node listens.
#[derive(Clone, Copy)]
pub(crate) struct DataNodeCoreAddress<'a> {
    pub(crate) host: &'a str,
    pub(crate) port: u16,
}

/// A connection to one core (thread) of a data node. It remembers which files' signed access grants
/// were already sent on it.
pub(crate) struct DataNodeConnection {
    pub(crate) rpc_connection: Connection,
    session_epoch: u64,
    host: String,
    port: u16,
    /// Number of checks for idle connections since this connection was last used.
    idle_check_count: AtomicU32,
    /// Whether the client has closed this connection because a request timed out.
    has_timed_out: AtomicBool,
    sent_access_grant_versions: Mutex<HashMap<InodeId, GrantVersion>>,
}

impl DataNodeConnection {
    pub(crate) fn was_access_grant_sent(
        &self,
        inode: InodeId,
        grant_version: GrantVersion,
    ) -> bool {
        self.sent_access_grant_versions.lock().get(&inode) == Some(&grant_version)
    }

    /// Records which version of the signed access grant for `inode` was sent on this connection, so
    /// that it isn't sent again. `None` records that the data node has no grant for the inode.
    pub(crate) fn record_access_grant_sent_to_node(
        &self,
        inode: InodeId,
        grant_version: Option<GrantVersion>,
    ) {
        let mut sent_grants = self.sent_access_grant_versions.lock();
        match grant_version {
            Some(grant_version) => {
                if sent_grants.len() >= SENT_ACCESS_GRANT_CACHE_FILES_MAX {
                    sent_grants.clear();
                }
                sent_grants.insert(inode, grant_version);
            }
            None => {
                sent_grants.remove(&inode);
            }
        }
    }

    /// Sends a signed access grant, the permission to read or write a file, to the data node. Sends
    /// `request`, which needs that permission, right behind it without waiting for a reply. Returns
    /// the replies to both.
    #[boxed]
    pub(crate) async fn send_grant_and_request(
        &self,
        grant: &ebb_dataplane_protocol::SignedGrant,
        request: Frame,
    ) -> Result<[Frame; 2], RpcError> {
        let header =
            Header { inode: request.header.inode, ..Header::request(Opcode::PresentGrant, 0) };
        let present =
            Frame::new(header, self.rpc_connection.encode_body(grant)?, bytes::Bytes::new());
        self.rpc_connection.call_pipelined([present, request]).await
    }

    pub(crate) fn close(&self) {
        self.rpc_connection.close();
    }

    /// Closes the connection after a request has failed with `error`, and returns the real cause.
    /// One request's timeout also ends the others, although the node has closed nothing.
    pub(crate) fn close_after(&self, error: RpcError) -> RpcError {
        let is_timeout = matches!(error, RpcError::Timeout { .. });
        let had_timed_out = self.has_timed_out.fetch_or(is_timeout, Ordering::AcqRel);
        self.close();
        match had_timed_out {
            true => self.rpc_connection.timeout_error(DATA_NODE_REQUEST_TIMEOUT),
            false => error,
        }
    }

    /// The error for a request that the client stops waiting for. The data node may still have
    /// carried the request out.
    pub(crate) fn connection_closed_error(&self) -> RpcError {
        RpcError::Closed { address: self.rpc_connection.address().to_owned() }
    }
}

/// Identifies a connection in the pool: the data node's core (thread), and the index among the
/// client's several connections to that core.
type CoreAndConnectionIndex = (CoreRef, u32);
/// The state of the attempts to connect to one data node core, shared by all callers. Callers that
/// waited for an attempt share its error. Otherwise, if the node is dead, each caller in turn would
/// wait for its own timeout. That would delay the callers' switch to the placement group's new
/// primary.
type SharedConnectFailures = Arc<ConnectFailures>;

#[derive(Default)]
struct ConnectFailures {
    /// The last failed attempt to connect. The mutex is held during an attempt.
    last_failure: tokio::sync::Mutex<Option<ConnectFailure>>,
    failure_count: AtomicU64,
}

struct ConnectFailure {
    address: String,
    why: String,
    /// Whether a limit of connections was the cause.
    is_full: bool,
}

#[derive(Default)]
struct ConnectionPoolState {
    connections: HashMap<CoreAndConnectionIndex, Arc<DataNodeConnection>>,
    connect_failures: HashMap<CoreAndConnectionIndex, SharedConnectFailures>,
    /// The version of the cluster map with which the pool was last compared.
    map_version: MapVersion,
    /// Whether a task runs [`close_idle_connections`].
    is_checking_for_idle: bool,
}

impl ConnectionPoolState {
    /// Does one check for idle connections, and drops those that have been idle for long enough.
    fn drop_idle_connections(&mut self) {
        self.connections.retain(|_, link| {
            if Arc::strong_count(link) > 1 {
                link.idle_check_count.store(0, Ordering::Relaxed);
                return true;
            }
            link.idle_check_count.fetch_add(1, Ordering::Relaxed) + 1 < IDLE_CHECKS_BEFORE_CLOSE
        });
        self.connect_failures.retain(|_, slot| Arc::strong_count(slot) > 1);
    }
}

/// Closes idle connections until the pool is empty or dropped.
async fn close_idle_connections(pool: Weak<Mutex<ConnectionPoolState>>) {
    loop {
        tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
        let Some(pool) = pool.upgrade() else { return };
        let mut state = pool.lock();
        state.drop_idle_connections();
        state.is_checking_for_idle = !state.connections.is_empty();
        if !state.is_checking_for_idle {
            return;
        }
    }
}

/// The client's open connections to data nodes.
#[derive(Default)]
pub(crate) struct DataNodeConnectionPool {
    state: Arc<Mutex<ConnectionPoolState>>,
    full_log_limiter: LogLimiter,
}

impl DataNodeConnectionPool {
    fn find_open_connection(
        &self,
        key: CoreAndConnectionIndex,
        epoch: u64,
        at: DataNodeCoreAddress<'_>,
    ) -> Option<Arc<DataNodeConnection>> {
        let state = self.state.lock();
        let link = state.connections.get(&key)?;
        let same = link.session_epoch == epoch && link.port == at.port && link.host == at.host;
        link.idle_check_count.store(0, Ordering::Relaxed);
        (same && !link.rpc_connection.is_closed()).then(|| Arc::clone(link))
    }

    /// Returns one of the open connections to a core.
    pub(crate) fn any_open_connection(&self, core: CoreRef) -> Option<Arc<DataNodeConnection>> {
        let state = self.state.lock();
        let mut open = state.connections.iter().filter(|(_, l)| !l.rpc_connection.is_closed());
        open.find(|((to, _), _)| *to == core).map(|(_, link)| Arc::clone(link))
    }

    /// Returns the connection number `connection_index` to a data node's core (thread). Opens a new
    /// connection with `identity` if there is no open one, or if the existing one was opened in a
    /// different session or to a different address. `session_epoch` identifies the caller's
    /// session.
    pub(crate) async fn get_or_connect(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        at: DataNodeCoreAddress<'_>,
        connection_index: u32,
        session_epoch: u64,
        identity: impl FnOnce() -> CallerIdentity,
    ) -> Result<Arc<DataNodeConnection>, RpcError> {
        let key = (core, connection_index);
        if let Some(link) = self.find_open_connection(key, session_epoch, at) {
            return Ok(link);
        }
        let slot = Arc::clone(self.state.lock().connect_failures.entry(key).or_default());
        let before = slot.failure_count.load(Ordering::Acquire);
        let mut failed = slot.last_failure.lock().await;
        if let Some(link) = self.find_open_connection(key, session_epoch, at) {
            return Ok(link);
        }
        let address = format!("{}:{}", at.host, at.port);
        if slot.failure_count.load(Ordering::Acquire) != before
            && let Some(failure) = failed.as_ref().filter(|failure| failure.address == address)
        {
            return Err(match failure.is_full {
                true => RpcError::Full(failure.why.clone()),
                false => RpcError::Unreachable { address, why: failure.why.clone() },
            });
        }
        let connection = Connection::connect(&address, &identity(), CONNECT_TIMEOUT).await;
        let connection = connection.inspect_err(|e| {
            let is_full = matches!(e, RpcError::Full(_));
            if is_full && let Some(others) = self.full_log_limiter.try_log_and_take_omitted_count()
            {
                tracing::warn!(error = %e, others, "no connection: reads fail, and writes wait");
            }
            let (address, why) = (address.clone(), e.to_string());
            *failed = Some(ConnectFailure { address, why, is_full });
            slot.failure_count.fetch_add(1, Ordering::Release);
        })?;
        let link = Arc::new(DataNodeConnection {
            rpc_connection: connection,
            session_epoch,
            host: at.host.to_owned(),
            port: at.port,
            idle_check_count: AtomicU32::new(0),
            has_timed_out: AtomicBool::new(false),
            sent_access_grant_versions: Mutex::default(),
        });
        let mut state = self.state.lock();
        // Drops the connections to data nodes that have left the cluster map.
        if std::mem::replace(&mut state.map_version, map.version) != map.version {
            state.connections.retain(|(core, _), _| map.node(core.node).is_some());
        }
        if !std::mem::replace(&mut state.is_checking_for_idle, true) {
            tokio::spawn(close_idle_connections(Arc::downgrade(&self.state)));
        }
        if let Some(old) = state.connections.insert(key, Arc::clone(&link)) {
            old.close();
        }
        Ok(link)
    }

    /// Gives up all connections, because the session was replaced. Each closes after its last call
    /// in flight: a write without a reply can't be repeated in another session, and would be lost.
    pub(crate) fn drop_all(&self) {
        self.state.lock().connections.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
    use ebb_dataplane_protocol::{ClusterId, CoreId, NodeId, ReplyStatus};
    use ebb_rpc::server::{Peer, RpcRequestHandler, serve};

    struct Answer;
    impl RpcRequestHandler for Answer {
        async fn handle(&self, _: Peer, frame: Frame) -> Frame {
            Frame::refusal(&frame.header, ReplyStatus::Ok, "")
        }
    }

    #[tokio::test]
    async fn only_a_connection_that_no_call_holds_is_closed_as_idle() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("bound").port();
        let (key, handler) = (ClusterKey::new([1; 32]), Arc::new(Answer));
        let (counters, stop) = Default::default();
        tokio::spawn(serve(
            Box::new(listener),
            key.clone(),
            ClusterId(1),
            1024,
            handler,
            counters,
            stop,
        ));
        let (pool, map) = (DataNodeConnectionPool::default(), ClusterMap::default());
        let connect = async || {
            let core = CoreRef { node: NodeId(1), core: CoreId(0) };
            let at = DataNodeCoreAddress { host: "127.0.0.1", port };
            let identity = || CallerIdentity::new(key.clone(), CallerRole::Client);
            pool.get_or_connect(&map, core, at, 0, 1, identity).await.expect("connected")
        };
        let count_after_checks = |checks| {
            let mut state = pool.state.lock();
            (0..checks).for_each(|_| state.drop_idle_connections());
            state.connections.len()
        };
        let held = connect().await;
        assert_eq!(count_after_checks(100), 1);
        drop(held);
        for _ in 0..3 {
            assert_eq!(count_after_checks(IDLE_CHECKS_BEFORE_CLOSE - 1), 1);
            drop(connect().await);
        }
        assert_eq!(count_after_checks(IDLE_CHECKS_BEFORE_CLOSE), 0);
        let again = connect().await;
        again.rpc_connection.ping(Duration::from_secs(60)).await.expect("answered");
    }
}
