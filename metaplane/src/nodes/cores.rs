//! Connections to the cores of data nodes: one per core, opened at first use and after a failure.
//! The uploads to each added bucket have a further one, so a silent bucket fills only that (R243).
//! So do all fetches together.

use ebb_bucket::SMALL_PUT_BYTES_MAX;
use ebb_dataplane_protocol::auth::CoreToCoreHello;
use ebb_dataplane_protocol::control::{
    CachedBytes, ControlReply, ControlRequest, INODES_PER_REQUEST_MAX,
};
use ebb_dataplane_protocol::{
    BucketId, CHUNKS_PER_STRIPE, ChunkIndex, ClusterMap, CoreId, CoreRef, NodeId, StripeIndex,
    WrongReply,
};
use ebb_metaplane_protocol::Attr;
use ebb_rpc::Mutex;
use ebb_rpc::awake::timeout_excluding_stalls;
use ebb_rpc::{CallerIdentity, Connection, RpcError};
use futures::future::join_all;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The timeout for connecting to one of a data node's per-core TCP ports, including authentication.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_000);
/// How long a call waits while other calls try to connect to the same core. A core may have
/// thousands of placement groups, each with a call. Without this limit, the last call to a silent
/// core would wait for [`CONNECT_TIMEOUT`] thousands of times.
const CONNECT_QUEUE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How often the leader pings a data node core while waiting for that core's upload to S3. The
/// upload call fails if a ping gets no reply within `PING_TIMEOUT`.
const UPLOAD_PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(50);
/// The timeout of a call that tells a data node to upload data to S3. This is only a last resort:
/// the data node itself ends each upload much sooner.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);
/// The timeout of a call that asks a core for a file's stored bytes. It is long, because its expiry
/// closes the connection to the core, and that would also break running flushes.
const USAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of concurrent `UploadPart` calls on one connection to a data node. Calls that
/// upload a large object in a single PUT have a separate limit of the same size.
///
/// A connection carries at most 256 calls at once. Capping the large uploads leaves room for the
/// short calls that start flushes and upload small files (R146).
const LARGE_UPLOAD_CALLS_PER_CORE_MAX: usize = 32;
/// Above this many connections for added buckets, a new one closes those that are idle.
const ADDED_BUCKET_CONNECTIONS_KEPT_MAX: usize = 256;

/// The error of a call from the leader to a data node's core.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataNodeCallError {
    /// The core isn't in the cluster map, or no longer is.
    #[error("core {}.{} is not in the cluster map", .0.node, .0.core)]
    Unknown(CoreRef),
    /// The RPC failed: connecting, sending, or waiting for the reply.
    #[error("core {}.{}: {source}", core.node, core.core)]
    Call {
        /// The data node that was called, and which of its per-core threads.
        core: CoreRef,
        /// The error of the RPC layer.
        source: RpcError,
    },
    /// The core refused the request, or its reply has the wrong kind.
    #[error("core {}.{}: {why}", core.node, core.core)]
    Refused {
        /// The data node that was called, and which of its per-core threads.
        core: CoreRef,
        /// The data node's reason for the refusal, or a description of the unexpected reply.
        why: String,
    },
}

/// The connection to one core, with the semaphores that limit the calls for large uploads on that
/// connection.
struct CoreConnection {
    address_and_connection: tokio::sync::Mutex<Option<(String, Connection)>>,
    part_upload_permits: Semaphore,
    large_put_permits: Semaphore,
}

impl Default for CoreConnection {
    fn default() -> Self {
        let [parts, large_puts] = [LARGE_UPLOAD_CALLS_PER_CORE_MAX; 2].map(Semaphore::new);
        Self {
            address_and_connection: Default::default(),
            part_upload_permits: parts,
            large_put_permits: large_puts,
        }
    }
}

/// Which of a core's connections carries a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Lane {
    Main,
    Fetches,
    UploadsTo(BucketId),
}

impl Lane {
    fn of(request: &ControlRequest) -> Self {
        // All PUTs of a call go to one bucket.
        let key = match request {
            ControlRequest::Warm(..)
            | ControlRequest::Keep { .. }
            | ControlRequest::Fetch { .. } => return Self::Fetches,
            ControlRequest::UploadPart(part) => Some(&part.s3_key),
            ControlRequest::PutObjects(items) => items.first().map(|item| &item.s3_key),
            _ => None,
        };
        let added = key.map(|key| BucketId::of_key(key)).filter(|id| *id != BucketId::FIRST);
        added.map_or(Self::Main, Self::UploadsTo)
    }

    fn is_of_added_bucket(self) -> bool {
        matches!(self, Self::UploadsTo(_))
    }
}

/// The leader's connections to the cores of all data nodes.
pub(crate) struct CoreConnections {
    identity: CallerIdentity,
    connections: Mutex<HashMap<(CoreRef, Lane), Arc<CoreConnection>>>,
}

impl CoreConnections {
    pub(crate) fn new(identity: CallerIdentity) -> Self {
        Self { identity, connections: Mutex::new(HashMap::new()) }
    }

    fn connection_entry(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        request: &ControlRequest,
    ) -> Arc<CoreConnection> {
        let lane = Lane::of(request);
        let mut slots = self.connections.lock();
        if !slots.contains_key(&(core, lane)) {
            let added = slots.keys().filter(|(_, lane)| lane.is_of_added_bucket()).count();
            let has_room = added < ADDED_BUCKET_CONNECTIONS_KEPT_MAX;
            // Drop the connections to data nodes that aren't in `map`, unless a call is using the
            // connection. `map` may be outdated and lack newly joined nodes, because a long upload
            // keeps the map that it began with.
            slots.retain(|(core, lane), slot| {
                let may_idle = has_room || !lane.is_of_added_bucket();
                may_idle && map.node(core.node).is_some() || Arc::strong_count(slot) > 1
            });
        }
        Arc::clone(slots.entry((core, lane)).or_default())
    }

    async fn connection(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        slot: &CoreConnection,
    ) -> Result<Connection, DataNodeCallError> {
        let (host, port) = map.address(core).ok_or(DataNodeCallError::Unknown(core))?;
        let address = format!("{host}:{port}");
        let locking = slot.address_and_connection.lock();
        let Ok(mut slot) = timeout_excluding_stalls(CONNECT_QUEUE_TIMEOUT, locking).await else {
            let why = format!("cannot connect to {address}: earlier attempts get no reply");
            let source = RpcError::Unreachable { address, why };
            return Err(DataNodeCallError::Call { core, source });
        };
        if let Some((at, connection)) = slot.as_ref()
            && *at == address
            && !connection.is_closed()
        {
            return Ok(connection.clone());
        }
        // Another node may have the address by now, and must not answer for this one (R231).
        let hello = CoreToCoreHello {
            caller_core: CoreRef { node: NodeId(0), core: CoreId(0) },
            caller_store_id: 0,
            caller_boot_id: 0,
            callee_core: core,
            callee_store_id: map.node(core.node).ok_or(DataNodeCallError::Unknown(core))?.store,
        };
        let identity = CallerIdentity { peer_core_hello: Some(hello), ..self.identity.clone() };
        let connection = Connection::connect(&address, &identity, CONNECT_TIMEOUT)
            .await
            .map_err(|source| DataNodeCallError::Call { core, source })?;
        *slot = Some((address, connection.clone()));
        Ok(connection)
    }

    /// Sends a request to a core. Returns the payload that `accessor` takes out of the reply.
    pub(crate) async fn call<T>(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        request: &ControlRequest,
        timeout: Duration,
        accessor: fn(ControlReply) -> Result<T, WrongReply>,
    ) -> Result<T, DataNodeCallError> {
        let slot = self.connection_entry(map, core, request);
        unpack_reply(core, self.call_on(map, core, &slot, request, timeout).await, accessor)
    }

    /// Returns how many bytes of a file its primaries have, in whole blocks. `None`: one doesn't
    /// answer.
    pub(crate) async fn stored_bytes_of_file(&self, map: &ClusterMap, attr: &Attr) -> Option<u64> {
        let on_core = |core| async move {
            let (mut bytes, mut next) = (0, Some(ChunkIndex(0)));
            while let Some(from) = next {
                let request = ControlRequest::FileUsage(attr.inode, attr.content_id, from);
                let call =
                    self.call(map, core, &request, USAGE_TIMEOUT, ControlReply::into_file_usage);
                let (part, after) = call.await.ok()?;
                (bytes, next) = (bytes + part.stored_bytes, after);
            }
            Some(bytes)
        };
        let cores = primaries_of_file(map, attr.inode, attr.size);
        join_all(cores.into_iter().map(on_core)).await.into_iter().sum()
    }

    /// Returns what `core` has of each file. `None`: it doesn't answer.
    pub(crate) async fn cached_bytes_on_core(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        files: Vec<&Attr>,
    ) -> Option<Vec<CachedBytes>> {
        let (mut sums, mut at) = (vec![CachedBytes::default(); files.len()], 0);
        while at < files.len() {
            let rest = files[at..].iter().zip(&sums[at..]).take(INODES_PER_REQUEST_MAX);
            let from = |sum: &CachedBytes| sum.next_chunk.unwrap_or(ChunkIndex(0));
            let asked = rest.map(|(file, sum)| (file.inode, file.content_id, from(sum)));
            let request = ControlRequest::CachedBytes(asked.collect());
            let call =
                self.call(map, core, &request, USAGE_TIMEOUT, ControlReply::into_cached_bytes);
            for part in call.await.ok().filter(|parts| !parts.is_empty())? {
                let sum = sums.get_mut(at)?;
                sum.stored_bytes += part.stored_bytes;
                sum.kept_bytes += part.kept_bytes;
                sum.next_chunk = part.next_chunk;
                at += usize::from(part.next_chunk.is_none());
            }
        }
        Some(sums)
    }

    async fn call_on(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        slot: &CoreConnection,
        request: &ControlRequest,
        timeout: Duration,
    ) -> Result<ControlReply, DataNodeCallError> {
        let connection = self.connection(map, core, slot).await?;
        let result = connection.send_control_request(request, timeout).await;
        if let Err(RpcError::Timeout { .. }) = &result {
            // The core may be stuck: the next request uses a new connection.
            connection.close();
        }
        match result.map_err(|source| DataNodeCallError::Call { core, source })? {
            ControlReply::Refused(why) => Err(DataNodeCallError::Refused { core, why }),
            reply => Ok(reply),
        }
    }

    /// Sends a request that makes a core upload to S3, or fetch from it. Only the node knows how
    /// slow its link to S3 is, so the call waits as long as the core answers pings.
    pub(crate) async fn send_transfer_rpc_with_keepalive(
        &self,
        map: &ClusterMap,
        core: CoreRef,
        request: &ControlRequest,
    ) -> Result<ControlReply, DataNodeCallError> {
        let slot = self.connection_entry(map, core, request);
        let _permit = match request {
            ControlRequest::UploadPart(_) => slot.part_upload_permits.acquire().await.ok(),
            ControlRequest::PutObjects(items)
                if items.iter().any(|i| i.size > SMALL_PUT_BYTES_MAX) =>
            {
                slot.large_put_permits.acquire().await.ok()
            }
            _ => None,
        };
        let pings = async {
            loop {
                tokio::time::sleep(UPLOAD_PING_INTERVAL).await;
                // The ping's result isn't needed: a timeout closes the connection, which makes the
                // upload call fail.
                let _ = self.call_on(map, core, &slot, &ControlRequest::Stats, PING_TIMEOUT).await;
            }
        };
        tokio::select! {
            reply = self.call_on(map, core, &slot, request, UPLOAD_TIMEOUT) => reply,
            never = pings => never,
        }
    }
}

/// Applies `accessor` to a core's reply. A reply of the wrong kind counts as a refusal.
pub(crate) fn unpack_reply<T>(
    core: CoreRef,
    reply: Result<ControlReply, DataNodeCallError>,
    accessor: fn(ControlReply) -> Result<T, WrongReply>,
) -> Result<T, DataNodeCallError> {
    accessor(reply?).map_err(|e| DataNodeCallError::Refused { core, why: e.to_string() })
}

/// Returns the primaries that are responsible for the first `limit` bytes of a file. Each 16 MiB
/// stripe of the file belongs to one placement group. A group without members contributes no
/// primary.
pub(crate) fn primaries_of_file(
    map: &ClusterMap,
    inode: ebb_dataplane_protocol::InodeId,
    limit: u64,
) -> BTreeSet<CoreRef> {
    let mut found = BTreeSet::new();
    if map.pgs.is_empty() {
        return found;
    }
    let mut seen = 0;
    for stripe in 0..StripeIndex::count_for_bytes(limit) {
        found.extend(primary_of_stripe(map, inode, StripeIndex(stripe)));
        seen += 1;
        // The file has so many 16 MiB stripes that they are spread over nearly all placement
        // groups. Stop examining stripes, and return the primaries of all groups. Returning too
        // many primaries is always safe.
        if seen > map.pgs.len() * 16 {
            found.extend(map.pgs.iter().filter_map(|pg| pg.primary()));
            break;
        }
    }
    found
}

/// Returns the core that is the primary for one stripe of a file. `None` if the stripe's placement
/// group has no member.
pub(crate) fn primary_of_stripe(
    map: &ClusterMap,
    inode: ebb_dataplane_protocol::InodeId,
    stripe: StripeIndex,
) -> Option<CoreRef> {
    map.pg_of(inode, ChunkIndex(stripe.0 * CHUNKS_PER_STRIPE))?.1.primary()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
    use ebb_dataplane_protocol::{NodeInfo, NodeState};

    #[tokio::test]
    async fn calls_to_a_silent_core_do_not_try_to_connect_one_after_the_other() {
        // The kernel accepts the connections, and nothing answers the handshake.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let node = NodeInfo {
            id: NodeId(1),
            store: 1,
            state: NodeState::Active,
            host: "127.0.0.1".into(),
            ports: vec![listener.local_addr().expect("an address").port()],
            capacity_bytes: 1,
            zone: String::new(),
            machine_id: 0,
        };
        let map = ClusterMap { nodes: vec![node], ..ClusterMap::default() };
        let core = CoreRef { node: NodeId(1), core: CoreId(0) };
        let connections =
            CoreConnections::new(CallerIdentity::new(ClusterKey::new([1; 32]), CallerRole::Meta));
        let (request, accessor) = (ControlRequest::Stats, ControlReply::into_stats);
        let calls =
            (0..20).map(|_| connections.call(&map, core, &request, CONNECT_TIMEOUT, accessor));
        let results = futures::future::join_all(calls).await;
        let without_attempt = results.iter().filter(|result| {
            matches!(
                result,
                Err(DataNodeCallError::Call { source: RpcError::Unreachable { .. }, .. })
            )
        });
        assert!(without_attempt.count() >= 15, "{results:?}");
    }
}
