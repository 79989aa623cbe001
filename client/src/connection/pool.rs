//! The pool of connections to the data nodes. There is one connection for each core of a node and
//! each lane (a class of requests). Each connection remembers which grants were sent on it.

use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{ClusterMap, CoreRef, GrantTag, Header, InodeId, Opcode, codec};
use ebb_rpc::{Connection, Frame, Identity, RpcError};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Maximum number of grants that are remembered as sent on one connection. Beyond it the client
/// forgets them all, and sends each again at its next use.
const SENT_GRANTS_PER_CONNECTION_MAX: usize = 8192;
/// Timeout of a connect with its handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The host and port on which one core of a data node listens.
#[derive(Clone, Copy)]
pub(crate) struct Address<'a> {
    pub(crate) host: &'a str,
    pub(crate) port: u16,
}

/// A connection to one core of a data node, with the grants that were already sent on it.
pub(crate) struct Link {
    pub(crate) connection: Connection,
    epoch: u64,
    host: String,
    port: u16,
    sent_grants: Mutex<HashMap<InodeId, GrantTag>>,
}

fn lock<T>(m: &Mutex<T>) -> MutexGuard<'_, T> {
    m.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Link {
    pub(crate) fn was_grant_sent(&self, inode: InodeId, tag: GrantTag) -> bool {
        lock(&self.sent_grants).get(&inode) == Some(&tag)
    }

    /// Records that the grant with `tag` was sent on this connection. With `None`, records that the
    /// data node's core has no grant for the inode.
    pub(crate) fn mark_grant_sent(&self, inode: InodeId, tag: Option<GrantTag>) {
        let mut sent_grants = lock(&self.sent_grants);
        match tag {
            Some(tag) => {
                if sent_grants.len() >= SENT_GRANTS_PER_CONNECTION_MAX {
                    sent_grants.clear();
                }
                sent_grants.insert(inode, tag);
            }
            None => {
                sent_grants.remove(&inode);
            }
        }
    }

    /// Sends a grant to the data node's core, immediately followed by a request that needs the
    /// grant. Returns the replies to both.
    #[boxed]
    pub(crate) async fn present_and_call(
        &self,
        grant: &ebb_dataplane_protocol::SignedGrant,
        request: Frame,
    ) -> Result<[Frame; 2], RpcError> {
        let header =
            Header { inode: request.header.inode, ..Header::request(Opcode::PresentGrant, 0) };
        let present = Frame::new(header, codec::encode(grant).into(), bytes::Bytes::new());
        self.connection.call_all([present, request]).await
    }

    pub(crate) fn close(&self) {
        self.connection.close();
    }

    /// The error for a request that the client stops waiting for. The data node may still have
    /// carried the request out.
    pub(crate) fn abandoned_error(&self) -> RpcError {
        RpcError::Closed { address: self.connection.address().to_owned() }
    }
}

/// Identifies a connection in the pool: the data node's core, and the lane (which of the
/// connections to that core).
type CoreLane = (CoreRef, u32);
/// The state of the attempts to connect to one core, shared by all callers. Callers that waited for
/// an attempt share its error. If each made its own attempt in turn, they would notice late that
/// the placement group has another primary.
type SharedConnectAttempt = Arc<ConnectAttempt>;

#[derive(Default)]
struct ConnectAttempt {
    /// The address and the error message of the last failed attempt to connect. The mutex is held
    /// during an attempt.
    last_failure: tokio::sync::Mutex<Option<(String, String)>>,
    failure_count: AtomicU64,
}

#[derive(Default)]
struct PoolState {
    links: HashMap<CoreLane, Arc<Link>>,
    connect_attempts: HashMap<CoreLane, SharedConnectAttempt>,
}

/// The client's open connections to data nodes.
#[derive(Default)]
pub(crate) struct Pool {
    state: Mutex<PoolState>,
}

impl Pool {
    fn live_link(&self, key: CoreLane, epoch: u64, at: Address<'_>) -> Option<Arc<Link>> {
        let state = lock(&self.state);
        let link = state.links.get(&key)?;
        let same = link.epoch == epoch && link.port == at.port && link.host == at.host;
        (same && !link.connection.is_closed()).then(|| Arc::clone(link))
    }

    /// Returns the connection to a data node's core on `lane`. If the session with this `epoch` has
    /// no such connection yet, connects with `identity`.
    pub(crate) async fn link(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        at: Address<'_>,
        lane: u32,
        epoch: u64,
        identity: impl FnOnce() -> Identity,
    ) -> Result<Arc<Link>, RpcError> {
        let key = (core, lane);
        if let Some(link) = self.live_link(key, epoch, at) {
            return Ok(link);
        }
        let slot = Arc::clone(lock(&self.state).connect_attempts.entry(key).or_default());
        let before = slot.failure_count.load(Ordering::Acquire);
        let mut failed = slot.last_failure.lock().await;
        if let Some(link) = self.live_link(key, epoch, at) {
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
        let link = Arc::new(Link {
            connection,
            epoch,
            host: at.host.to_owned(),
            port: at.port,
            sent_grants: Mutex::default(),
        });
        let mut state = lock(&self.state);
        // Drops closed connections, and those to data nodes that have left the cluster map, so that
        // the pool doesn't grow without bound.
        state.links.retain(|(core, _), l| {
            !l.connection.is_closed() && map.nodes.iter().any(|n| n.id == core.node)
        });
        state.connect_attempts.retain(|(core, _), _| map.nodes.iter().any(|n| n.id == core.node));
        if let Some(old) = state.links.insert(key, Arc::clone(&link)) {
            old.close();
        }
        Ok(link)
    }

    /// Closes all connections, because the session was replaced.
    pub(crate) fn clear(&self) {
        for (_, link) in lock(&self.state).links.drain() {
            link.close();
        }
    }
}
