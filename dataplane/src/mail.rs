//! The messages that the node's other threads send to its cores.

use crate::core::JobDone;
use ebb_dataplane_protocol::auth::LiveSessions;
use ebb_dataplane_protocol::{ClusterMap, CoreRef};
use ebb_ring::{Buf, MailSender};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

/// A message to a core.
#[derive(Debug)]
pub(crate) enum Mail {
    /// An S3 job ended.
    Job(JobDone<Buf>),
    /// A new map or lease.
    Placement {
        /// This core.
        me: CoreRef,
        /// The map.
        map: Arc<ClusterMap>,
        /// The sessions of tokens, as of this lease.
        sessions: Option<Arc<LiveSessions>>,
        /// On the clock of [`crate::clock::now_ms`].
        lease_until_ms: u64,
    },
    /// A look-up of a name ended.
    Resolved {
        /// The name.
        host: String,
        /// Its address, if it has one.
        ip: Option<IpAddr>,
    },
    /// Take no new requests, finish those in progress, end.
    Drain,
    /// End now.
    Stop,
}

/// The mailboxes of the cores; set once the cores run.
pub(crate) type Mailboxes = Arc<OnceLock<Vec<MailSender<Mail>>>>;
