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
use crate::leader::sessions::SessionRenewals;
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
    pub(crate) command_permits: tokio::sync::Semaphore,
    /// The requests that wait for a file lock.
    pub(crate) lock_waits: crate::server::lock_waits::LockWaits,
    pub(crate) sessions: SessionRenewals,
    /// How much of this process's total stall time has already been added to the leases (holds)
    /// that keep jobs alive.
    pub(crate) stall_time_added_to_job_holds: tokio::sync::Mutex<std::time::Duration>,
    pub(crate) shutdown_lease: crate::leader::shutdown::ShutdownLease,
    /// Why the controller chose the present number of nodes.
    pub(crate) resize_reason: Mutex<String>,
    /// The cluster's status samples and sizing decisions of the last hour, for the web page and
    /// `ebb top`.
    pub(crate) history: Mutex<ebb_metaplane_protocol::history::History>,
    /// The controller's warnings for operators.
    pub(crate) controller_warnings: Mutex<Vec<String>>,
    pub(crate) access: crate::server::access::AccessCache,
    pub(crate) users: crate::leader::users::UserResources,
    /// Locked during a change of the user table.
    pub(crate) user_table_change_lock: tokio::sync::Mutex<()>,
    pub(crate) rpc_counters: Arc<ebb_rpc::server::Counters>,
    pub(crate) withheld: crate::server::delegations::DelegationBackoff,
    pub(crate) current_fsck: crate::server::check::CurrentFsck,
    pub(crate) transactions: crate::shards::transfer::RunningTransactions,
    pub(crate) current_dump: crate::server::dump::CurrentDump,
}

impl std::ops::Deref for Service {
    type Target = Base;

    fn deref(&self) -> &Base {
        &self.base
    }
}
