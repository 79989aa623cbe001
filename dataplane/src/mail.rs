//! The messages that the node's other threads send to its cores.

use crate::core::{PeerReadSources, S3Completion};
use ebb_dataplane_protocol::auth::LiveTokenSessions;
use ebb_dataplane_protocol::{ClusterMap, CoreRef};
use ebb_ring::{Buf, MailboxSender};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

/// A message to a core.
#[derive(Debug)]
pub(crate) enum CoreMessage {
    /// The result of an S3 request (a GET, a PUT or a part upload) that the receiving thread had
    /// queued.
    Job(S3Completion<Buf>),
    /// A heartbeat brought a new cluster map, or renewed the node's lease.
    Placement {
        /// The receiving core's own id in the cluster map.
        me: CoreRef,
        /// The newest cluster map.
        map: Arc<ClusterMap>,
        /// The list of token users' sessions that have not ended, as the metadata plane last sent
        /// it in a heartbeat reply. The core disconnects token users whose session has ended.
        /// `None` until the first list arrives.
        sessions: Option<Arc<LiveTokenSessions>>,
        /// When the node's lease expires, on the clock of [`crate::clock::now_ms`].
        lease_until_ms: u64,
        /// The cluster version, which all other data nodes support.
        cluster_version: ebb_dataplane_protocol::ProtocolVersion,
        /// The cores that a cache miss asks before S3.
        peer_read_sources: Arc<PeerReadSources>,
    },
    /// A DNS lookup that the core asked for has ended.
    Resolved {
        /// The host name that was looked up.
        host: String,
        /// The host's IP address; `None` if the lookup failed.
        ip: Option<IpAddr>,
    },
    /// Tells the receiving data node thread to shut down gracefully: take no new requests, finish
    /// those in progress, and then exit.
    Drain,
    /// Tells the core to stop at once.
    Stop,
}

/// The mailboxes of the cores; set once the cores run.
pub(crate) type CoreMailboxes = Arc<OnceLock<Vec<MailboxSender<CoreMessage>>>>;
