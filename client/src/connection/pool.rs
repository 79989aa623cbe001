//! The pool of connections to the data nodes. Each data node core (a thread with its own port) gets
//! several connections, for different kinds of requests.
//!
//! A read or write needs a signed access grant for its file. The client sends each grant only once
//! per connection, so each connection remembers which grants were sent on it.

use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{ClusterMap, CoreRef, GrantVersion, Header, InodeId, Opcode, codec};
use ebb_rpc::{CallerIdentity, Connection, Frame, RpcError};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Maximum number of files for which a connection to a data node remembers that it has already sent
/// the file's signed access grant. At the limit the connection forgets them all, and sends each
/// grant again at the file's next read or write.
const SENT_ACCESS_GRANT_CACHE_FILES_MAX: usize = 8192;
/// Timeout of a connect with its handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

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
    sent_access_grant_versions: Mutex<HashMap<InodeId, GrantVersion>>,
}

fn lock<T>(m: &Mutex<T>) -> MutexGuard<'_, T> {
    m.lock().unwrap_or_else(PoisonError::into_inner)
}

impl DataNodeConnection {
    pub(crate) fn was_access_grant_sent(
        &self,
        inode: InodeId,
        grant_version: GrantVersion,
    ) -> bool {
        lock(&self.sent_access_grant_versions).get(&inode) == Some(&grant_version)
    }

    /// Records which version of the signed access grant for `inode` was sent on this connection, so
    /// that it isn't sent again. `None` records that the data node has no grant for the inode.
    pub(crate) fn record_access_grant_sent_to_node(
        &self,
        inode: InodeId,
        grant_version: Option<GrantVersion>,
    ) {
        let mut sent_grants = lock(&self.sent_access_grant_versions);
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
        let present = Frame::new(header, codec::encode(grant).into(), bytes::Bytes::new());
        self.rpc_connection.call_pipelined([present, request]).await
    }

    pub(crate) fn close(&self) {
        self.rpc_connection.close();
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
    /// The address and the error message of the last failed attempt to connect. The mutex is held
    /// during an attempt.
    last_failed_address_and_error: tokio::sync::Mutex<Option<(String, String)>>,
    failure_count: AtomicU64,
}

#[derive(Default)]
struct ConnectionPoolState {
    connections: HashMap<CoreAndConnectionIndex, Arc<DataNodeConnection>>,
    connect_failures: HashMap<CoreAndConnectionIndex, SharedConnectFailures>,
}

/// The client's open connections to data nodes.
#[derive(Default)]
pub(crate) struct DataNodeConnectionPool {
    state: Mutex<ConnectionPoolState>,
}

impl DataNodeConnectionPool {
    fn find_open_connection(
        &self,
        key: CoreAndConnectionIndex,
        epoch: u64,
        at: DataNodeCoreAddress<'_>,
    ) -> Option<Arc<DataNodeConnection>> {
        let state = lock(&self.state);
        let link = state.connections.get(&key)?;
        let same = link.session_epoch == epoch && link.port == at.port && link.host == at.host;
        (same && !link.rpc_connection.is_closed()).then(|| Arc::clone(link))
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
        let slot = Arc::clone(lock(&self.state).connect_failures.entry(key).or_default());
        let before = slot.failure_count.load(Ordering::Acquire);
        let mut failed = slot.last_failed_address_and_error.lock().await;
        if let Some(link) = self.find_open_connection(key, session_epoch, at) {
            return Ok(link);
        }
        let address = format!("{}:{}", at.host, at.port);
        if slot.failure_count.load(Ordering::Acquire) != before
            && let Some((_, why)) = failed.as_ref().filter(|(at, _)| *at == address)
        {
            return Err(RpcError::Unreachable { address, why: why.clone() });
        }
        let connection = Connection::connect(&address, &identity(), CONNECT_TIMEOUT).await;
        let connection = connection.inspect_err(|e| {
            *failed = Some((address.clone(), e.to_string()));
            slot.failure_count.fetch_add(1, Ordering::Release);
        })?;
        let link = Arc::new(DataNodeConnection {
            rpc_connection: connection,
            session_epoch,
            host: at.host.to_owned(),
            port: at.port,
            sent_access_grant_versions: Mutex::default(),
        });
        let mut state = lock(&self.state);
        // Drops closed connections, and those to data nodes that have left the cluster map, so that
        // the pool doesn't grow without bound.
        state.connections.retain(|(core, _), l| {
            !l.rpc_connection.is_closed() && map.nodes.iter().any(|n| n.id == core.node)
        });
        state.connect_failures.retain(|(core, _), _| map.nodes.iter().any(|n| n.id == core.node));
        if let Some(old) = state.connections.insert(key, Arc::clone(&link)) {
            old.close();
        }
        Ok(link)
    }

    /// Closes all connections, because the session was replaced.
    pub(crate) fn close_all(&self) {
        for (_, link) in lock(&self.state).connections.drain() {
            link.close();
        }
    }
}
