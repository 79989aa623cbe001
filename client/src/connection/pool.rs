//! Connections to the data nodes: one per core and lane, with the grants that each has carried.

use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{ClusterMap, CoreRef, GrantTag, Header, InodeId, Opcode, codec};
use ebb_rpc::{Connection, Frame, Identity, RpcError};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Limit of grants that are remembered as sent on one connection. If a core has dropped a grant, it
/// asks for it again.
const PRESENTED_MAX: usize = 8192;
/// Timeout of a connect with its handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Where a core listens.
#[derive(Clone, Copy)]
pub(crate) struct Address<'a> {
    pub(crate) host: &'a str,
    pub(crate) port: u16,
}

/// A connection to a core, with the grants that it has carried.
pub(crate) struct Link {
    pub(crate) connection: Connection,
    epoch: u64,
    host: String,
    port: u16,
    presented: Mutex<HashMap<InodeId, GrantTag>>,
}

fn lock<T>(m: &Mutex<T>) -> MutexGuard<'_, T> {
    m.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Link {
    pub(crate) fn was_presented(&self, inode: InodeId, tag: GrantTag) -> bool {
        lock(&self.presented).get(&inode) == Some(&tag)
    }

    /// Records that a grant was sent, or with `None` that the core doesn't have it.
    pub(crate) fn mark_presented(&self, inode: InodeId, tag: Option<GrantTag>) {
        let mut presented = lock(&self.presented);
        match tag {
            Some(tag) => {
                if presented.len() >= PRESENTED_MAX {
                    presented.clear();
                }
                presented.insert(inode, tag);
            }
            None => {
                presented.remove(&inode);
            }
        }
    }

    /// Sends a grant to the core, and with it a request. Returns both replies.
    #[boxed]
    pub(crate) async fn present_and_call(
        &self,
        grant: &ebb_dataplane_protocol::SignedGrant,
        request: Frame,
    ) -> Result<[Frame; 2], RpcError> {
        let header = Header { inode: request.header.inode, ..Header::request(Opcode::Present, 0) };
        let present = Frame::new(header, codec::encode(grant).into(), bytes::Bytes::new());
        self.connection.call_all([present, request]).await
    }

    pub(crate) fn close(&self) {
        self.connection.close();
    }

    /// The error for a request whose reply is no longer awaited. The request may have taken effect.
    pub(crate) fn abandoned_error(&self) -> RpcError {
        RpcError::Closed { address: self.connection.address().to_owned() }
    }
}

/// A core and a lane.
type Key = (CoreRef, u32);
/// The running attempt to connect, and the number of failures. Callers that wait for an attempt
/// share its error. If each made its own attempt in turn, they would notice late that the group has
/// another primary.
type Slot = Arc<Connecting>;

#[derive(Default)]
struct Connecting {
    /// Locked during an attempt. Has the address and the reason of the last failure.
    last_failure: tokio::sync::Mutex<Option<(String, String)>>,
    failures: AtomicU64,
}

#[derive(Default)]
struct PoolState {
    links: HashMap<Key, Arc<Link>>,
    connecting: HashMap<Key, Slot>,
}

/// The open connections.
#[derive(Default)]
pub(crate) struct Pool {
    state: Mutex<PoolState>,
}

impl Pool {
    fn live(&self, key: Key, epoch: u64, at: Address<'_>) -> Option<Arc<Link>> {
        let state = lock(&self.state);
        let link = state.links.get(&key)?;
        let same = link.epoch == epoch && link.port == at.port && link.host == at.host;
        (same && !link.connection.is_closed()).then(|| Arc::clone(link))
    }

    /// The connection to a core on `lane`. If there is none for this session's epoch, connects with
    /// `identity`.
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
        if let Some(link) = self.live(key, epoch, at) {
            return Ok(link);
        }
        let slot = Arc::clone(lock(&self.state).connecting.entry(key).or_default());
        let before = slot.failures.load(Ordering::Acquire);
        let mut failed = slot.last_failure.lock().await;
        if let Some(link) = self.live(key, epoch, at) {
            return Ok(link);
        }
        let address = format!("{}:{}", at.host, at.port);
        if slot.failures.load(Ordering::Acquire) != before
            && let Some((_, why)) = failed.as_ref().filter(|(at, _)| *at == address)
        {
            return Err(RpcError::Unreachable { address, why: why.clone() });
        }
        let connection = Connection::connect(&address, &identity(), CONNECT_TIMEOUT).await;
        let connection = connection.inspect_err(|e| {
            *failed = Some((address.clone(), e.to_string()));
            slot.failures.fetch_add(1, Ordering::Release);
        })?;
        let link = Arc::new(Link {
            connection,
            epoch,
            host: at.host.to_owned(),
            port: at.port,
            presented: Mutex::default(),
        });
        let mut state = lock(&self.state);
        // Removes cores that left the map, so that the pool stays as small as the cluster.
        state.links.retain(|(core, _), l| {
            !l.connection.is_closed() && map.nodes.iter().any(|n| n.id == core.node)
        });
        state.connecting.retain(|(core, _), _| map.nodes.iter().any(|n| n.id == core.node));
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
