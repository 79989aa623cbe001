//! The queue's state, and the lock around it.
//!
//! Lock order: the queue's mutex is taken before the locks of open inodes and of the metadata
//! cache.

use crate::base::budget::BufferMemory;
use crate::base::error::ClientError;
use crate::journal::file::Journal;
use crate::journal::sequence::first_unused_id_since_boot;
use crate::metadata_cache::shared::MetadataCache;
use crate::queue::delegations::{ChangeBatchQueue, DelegationTable};
use crate::queue::link::ClusterLink;
use crate::queue::loss::Losses;
use crate::queue::pending::{ChangeQueueObserver, PendingChangeBatch};
use crate::queue::returns::run_delegation_return_loop;
use crate::queue::sender::run_batch_sender;
use ebb_metaplane_protocol::batch::{BATCH_BYTES_WITH_TOKEN_AUTH_MAX, CHANGE_BATCH_BYTES_MAX};
use ebb_rpc::LogLimiter;
use ebb_rpc::Mutex;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, MutexGuard, Weak};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::Notify;

pub(crate) type ClientDelegationTable = DelegationTable<ChangeQueueObserver>;

/// All that the queue's lock protects.
pub(crate) struct QueueState {
    /// The delegated directories, and the batches of changes in them.
    pub(crate) delegations: ClientDelegationTable,
    pub(crate) losses: Losses,
    /// Whether the background task that sends change batches to the metadata leader is running.
    pub(super) is_sender_task_running: bool,
    /// Whether the background task is running that gives idle and recalled directory delegations
    /// back to the metadata leader.
    pub(super) is_delegation_returner_running: bool,
    /// Callers are waiting for the change batches up to this number. These batches are sent to the
    /// metadata leader at once, instead of first collecting more changes.
    pub(super) highest_awaited_batch_number: u64,
    /// When the change batch that is now in flight was sent to the metadata leader.
    pub(super) in_flight_batch_sent_at: Option<Instant>,
    /// Whether the last batch's reply said that a data node is short of space or silent (R254).
    pub(super) may_writes_wait: bool,
    /// Whether the leader has recalled a delegation that is not returned yet. Another client may be
    /// waiting, so the return is sent without delay.
    pub(super) has_pending_delegation_recall: bool,
    /// Set while the metadata leader refuses the change batch in flight because it doesn't accept
    /// the client, for example because the client's token has expired. The client keeps resending
    /// the batch, and callers that wait for it get this error.
    pub(super) batch_auth_error: Option<ClientError>,
    /// Whether a request has overtaken the client's queued changes on the way to the metadata
    /// leader. The reply then doesn't reflect these changes, but may have been cached. So while
    /// this is set, the metadata cache is cleared each time a change batch ends.
    pub(super) has_request_bypassed_queue: bool,
    /// The latest run of batches that were answered after the end of their session.
    pub(super) late_batches: Option<RangeInclusive<u64>>,
    /// The client is about to end, and queues no more changes.
    pub(super) is_stopping: bool,
}

impl QueueState {
    /// The batches that the leader has not answered yet, by their numbers.
    pub(super) fn pending_batches(&self) -> &BTreeMap<u64, PendingChangeBatch> {
        &self.delegations.change_observer.pending_batches
    }

    pub(super) fn pending_batches_mut(&mut self) -> &mut BTreeMap<u64, PendingChangeBatch> {
        &mut self.delegations.change_observer.pending_batches
    }

    /// The number of unanswered batches, without those that only give back delegations. Queued
    /// appends count as one.
    pub(crate) fn unanswered_batch_count(&self) -> usize {
        let batches = self.pending_batches().values().filter(|b| !b.changed_items.is_empty());
        batches.count()
            + usize::from(self.delegations.queued_appends.is_some_and(|all| !all.is_durable))
    }

    /// Whether a change batch is in flight, and has had no reply for longer than `time`.
    pub(super) fn is_in_flight_batch_older_than(&self, time: Duration) -> bool {
        self.in_flight_batch_sent_at.is_some_and(|sent| sent.elapsed() > time)
    }
}

/// What the calls and the queue's two background tasks share. They use it through a
/// [`ChangeQueue`].
pub(crate) struct SharedQueue {
    state: Mutex<QueueState>,
    /// The connection that owns this queue, for the background tasks.
    owner: Weak<dyn ClusterLink>,
    runtime: Handle,
    pub(super) metadata_cache: Arc<MetadataCache>,
    /// Wakes the background task that sends change batches to the metadata leader.
    pub(super) sender_wakeup: Notify,
    /// Wakes the background task that gives idle and recalled directory delegations back to the
    /// metadata leader.
    pub(super) delegation_returner_wakeup: Notify,
    /// Wakes waiting callers when the metadata leader has answered a change batch, or the client
    /// has given up sending the batch.
    pub(super) batch_ended_notify: Notify,
    /// Notified when the queued appends become due, and when they have ended.
    pub(super) appends_changed_notify: Notify,
    pub(super) staging_warnings: LogLimiter,
    /// How many batches have given closed files new inode numbers, on other data nodes.
    pub(super) replacing_batches: AtomicU64,
}

impl SharedQueue {
    /// Creates an empty queue, whose background tasks will run on the current runtime.
    pub(crate) fn new(
        owner: Weak<dyn ClusterLink>,
        is_token: bool,
        metadata_cache: Arc<MetadataCache>,
        journal: Option<Arc<Journal>>,
        buffer_memory: BufferMemory,
    ) -> Self {
        let batches = ChangeBatchQueue::new(
            first_unused_id_since_boot(),
            if is_token { BATCH_BYTES_WITH_TOKEN_AUTH_MAX } else { CHANGE_BATCH_BYTES_MAX },
        );
        let observer =
            ChangeQueueObserver::new(Arc::clone(&metadata_cache), journal.clone(), buffer_memory);
        let state = QueueState {
            delegations: ClientDelegationTable::new(batches, observer),
            losses: Losses::new(journal),
            is_sender_task_running: false,
            is_delegation_returner_running: false,
            highest_awaited_batch_number: 0,
            in_flight_batch_sent_at: None,
            may_writes_wait: false,
            has_pending_delegation_recall: false,
            batch_auth_error: None,
            has_request_bypassed_queue: false,
            late_batches: None,
            is_stopping: false,
        };
        Self {
            state: Mutex::new(state),
            owner,
            runtime: Handle::current(),
            metadata_cache,
            sender_wakeup: Notify::new(),
            delegation_returner_wakeup: Notify::new(),
            batch_ended_notify: Notify::new(),
            appends_changed_notify: Notify::new(),
            staging_warnings: LogLimiter::default(),
            replacing_batches: AtomicU64::new(0),
        }
    }
}

/// A client's queue, together with the connection over which it is sent.
#[derive(Clone, Copy)]
pub(crate) struct ChangeQueue<'a> {
    pub(super) shared: &'a SharedQueue,
    pub(super) connection: &'a dyn ClusterLink,
}

impl<'a> ChangeQueue<'a> {
    /// The queue that `connection` owns.
    pub(crate) fn of(connection: &'a dyn ClusterLink) -> Self {
        Self { shared: connection.shared_queue(), connection }
    }

    /// Locks the queue. If the session has changed, its delegations are dropped first.
    pub(crate) fn lock(self) -> MutexGuard<'a, QueueState> {
        let mut state = self.shared.state.lock();
        state.delegations.set_session(self.connection.session_id(), self.connection.shard_count());
        state
    }

    /// Whether this client holds a directory, or has changes that the leader hasn't acknowledged.
    pub(crate) fn has_delegations_or_queued_changes(self) -> bool {
        let state = self.lock();
        state.is_sender_task_running || state.delegations.delegated_dir_count() > 0
    }

    /// Whether a program still uses this client, beside the task that asks.
    pub(super) fn is_in_use(self) -> bool {
        self.shared.owner.strong_count() > 1 && !self.connection.is_session_closed()
    }

    /// Starts the task that sends queued metadata changes to the leader, and the task that gives
    /// directory delegations back. Each is started only if it has work and isn't running yet.
    pub(super) fn start_tasks(self, state: &mut QueueState) {
        let batches = &state.delegations.batch_queue;
        if !batches.is_empty() && !state.is_sender_task_running {
            let Some(connection) = self.shared.owner.upgrade() else { return };
            state.is_sender_task_running = true;
            self.shared.runtime.spawn(run_batch_sender(connection));
        } else if batches.has_full_batch() && state.in_flight_batch_sent_at.is_none() {
            self.shared.sender_wakeup.notify_one();
        }
        if !state.is_delegation_returner_running
            && state.delegations.needs_periodic_maintenance()
            && !self.connection.is_session_closed()
        {
            state.is_delegation_returner_running = true;
            self.shared.runtime.spawn(run_delegation_return_loop(Weak::clone(&self.shared.owner)));
        }
    }
}
