//! The messages between the node's cores and its other threads.

use crate::core::{PeerReadSources, S3Completion};
use ebb_dataplane_protocol::auth::LiveTokenSessions;
use ebb_dataplane_protocol::{ClusterMap, CoreRef};
use ebb_ring::{Buf, MailboxSendError, MailboxSender};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::mpsc;

/// How long to wait before trying again to deliver a result to a core whose mailbox is full.
const MAILBOX_FULL_RETRY_DELAY: Duration = Duration::from_millis(2);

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

/// Puts the result of a request into the mailbox of `core`, and waits while that is full.
pub(crate) async fn deliver_result(mailboxes: &CoreMailboxes, core: usize, mut mail: CoreMessage) {
    let Some(mailbox) = mailboxes.get().and_then(|m| m.get(core)) else { return };
    while let Err(MailboxSendError::Full(back)) = mailbox.try_send(mail) {
        mail = back;
        tokio::time::sleep(MAILBOX_FULL_RETRY_DELAY).await;
    }
}

/// A core's end of a queue of requests, such as those to S3, which tokio tasks run.
#[derive(Debug)]
pub(crate) struct RequestSender<T> {
    core_index: usize,
    queue: mpsc::Sender<(usize, T)>,
}

impl<T> RequestSender<T> {
    /// Queues a request, or returns it if the queue is full.
    pub(crate) fn try_send(&self, request: T) -> Result<(), T> {
        self.queue.try_send((self.core_index, request)).map_err(|e| e.into_inner().1)
    }
}

/// The receiving end of a queue of requests. Each request comes with the index of its core.
pub(crate) type RequestReceiver<T> = mpsc::Receiver<(usize, T)>;

/// Creates a queue for `capacity` requests, with one sender per core.
pub(crate) fn request_queue<T>(
    cores: usize,
    capacity: usize,
) -> (Vec<RequestSender<T>>, RequestReceiver<T>) {
    let (queue, receiver) = mpsc::channel(capacity);
    let senders = (0..cores).map(|core_index| RequestSender { core_index, queue: queue.clone() });
    (senders.collect(), receiver)
}
