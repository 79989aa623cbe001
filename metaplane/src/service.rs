//! One metadata shard in this process. Each part can call only the parts below it:
//!
//! ```text
//!          Service            requests; the loops that need several parts
//!          Flusher            stores, moves and deletes objects
//!     Objects     Nodes       S3; the data nodes
//!            Base             the voter, counters, other shards
//! ```

use crate::base::Base;
use crate::bucket::Objects;
use crate::flush::Flusher;
use crate::leader::sessions::SessionClock;
use crate::nodes::Nodes;
use std::sync::{Arc, Mutex};

/// One metadata shard in this process: its parts for S3, the data nodes and flushes, and the state
/// of requests in progress.
pub(crate) struct Service {
    pub(crate) base: Arc<Base>,
    pub(crate) objects: Arc<Objects>,
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) flusher: Arc<Flusher>,
    /// Limits the clients' commands that are proposed to Raft and not yet applied. Each command
    /// takes one permit.
    pub(crate) commands: tokio::sync::Semaphore,
    /// The requests that wait for a file lock.
    pub(crate) lock_waits: crate::server::lock_waits::LockWaits,
    pub(crate) sessions: SessionClock,
    /// How much of this process's total stall time has already been added to the leases (holds)
    /// that keep jobs alive.
    pub(crate) stall_time_added: tokio::sync::Mutex<std::time::Duration>,
    pub(crate) shutdown: crate::leader::shutdown::ShutdownLease,
    /// Why the controller chose the present number of nodes.
    pub(crate) resize_reason: Mutex<String>,
    /// The cluster's status samples and sizing decisions of the last hour, for the web page and
    /// `ebb top`.
    pub(crate) history: Mutex<ebb_metaplane_protocol::history::History>,
    /// The controller's warnings for operators.
    pub(crate) controller_warnings: Mutex<Vec<String>>,
    pub(crate) access: crate::server::access::Access,
    pub(crate) users: crate::leader::users::Users,
    /// Locked during a change of the user table.
    pub(crate) user_table_change: tokio::sync::Mutex<()>,
    pub(crate) port: Arc<ebb_rpc::server::Counters>,
    pub(crate) withheld: crate::server::delegations::DelegationBackoff,
    pub(crate) checks: crate::server::check::Checks,
    pub(crate) transactions: crate::shards::transfer::RunningTransactions,
    pub(crate) dumps: crate::server::dump::Dumps,
}

impl std::ops::Deref for Service {
    type Target = Base;

    fn deref(&self) -> &Base {
        &self.base
    }
}
