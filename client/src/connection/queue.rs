//! The client's queue of metadata changes in delegated directories. A delegation gives this client
//! a directory for exclusive use (R49). The client makes changes there locally, and sends them to
//! the metadata leader later, in change batches (R143). The rules are in
//! docs/change/PROTOCOL-CLIENTS.md.
//!
//! [`DelegationTable`] has the logic, without I/O. This module puts the table behind a mutex,
//! passes it the current time, and lets callers wait for the queue. [`crate::connection::sender`]
//! has the background tasks.
//!
//! Lock order: the queue's mutex is taken before the locks of open inodes and of the metadata
//! cache.

use crate::Result;
use crate::base::budget::BufferMemory;
use crate::base::error::ClientError;
use crate::connection::cluster::ClusterClientState;
use crate::connection::staging::StagedFiles;
use crate::journal::call::{Syscall, run_interruptible};
use crate::journal::file::{DATA_LOSS_NOTE, Journal, JournalRecordGuard, TakeoverNote};
use crate::journal::saved::ClientJournalRecord;
use crate::journal::sequence::first_unused_id_since_boot;
use crate::metadata_cache::shared::{
    InodesOfChangedDirEntries, MetadataCache, MutationCacheInvalidations,
};
use crate::queue::delegations::{
    ChangeBatchQueue, ChangedItems, DelegationTable, KERNEL_CACHE_TTL, MonotonicAndWallTime,
    QueueChangeOutcome, QueueSnapshot, QueuedChangeObserver, StagedBytes,
};
use crate::queue::journal::{JournaledBatch, JournaledStagedFile};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATED_DIRS_WILDCARD, BATCH_BYTES_WITH_TOKEN_AUTH_MAX, CHANGE_BATCH_BYTES_MAX,
    ChangeBatch, DelegatedChange,
};
use ebb_metaplane_protocol::job::RESERVED_DIR_NAME;
use ebb_metaplane_protocol::query::{AttrCompleteness, DIR_PAGE_ENTRIES_MAX};
use ebb_metaplane_protocol::shards::{shard_of_op, shard_of_root_dir_entry};
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::xattr::REPLICAS_XATTR;
use ebb_metaplane_protocol::{Attr, FileKind, FsError, Op, Query, QueryReply};
use ebb_rpc::{LogLimiter, awake};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// If the metadata leader hasn't answered the change batch in flight for this long, new metadata
/// changes block instead of being queued.
const BATCH_REPLY_BACKPRESSURE_THRESHOLD: Duration = Duration::from_millis(100);
/// Requests to the metadata leader normally wait until the client's queued changes are applied. If
/// a change batch has been unanswered for this long, the requests that don't depend on the queued
/// changes stop waiting.
const BATCH_REPLY_STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// After a mount has lost queued changes, all its metadata changes and syncs return an error for
/// this long. The period begins when the first system call gets the error.
const WRITE_BACK_ERROR_REPORTING_PERIOD: Duration = Duration::from_secs(5);

tokio::task_local! {
    /// This task-local value is set only in the background task that sends the client's queued
    /// metadata changes to the leader. Other tasks' requests wait until the queue is sent. This
    /// task's requests must not wait, or the task would wait for itself.
    pub(crate) static IS_BATCH_SENDER_TASK: ();
}

pub(crate) type ClientDelegationTable = DelegationTable<ChangeQueueObserver>;

/// The client's bookkeeping for one batch of queued metadata changes. It exists from the batch's
/// first change until the metadata leader has answered the batch, or the client has given up
/// sending it.
pub(crate) struct PendingChangeBatch {
    /// The times at which the batch's first change and its last change were queued.
    pub(crate) first_and_last_queued_at: (Instant, Instant),
    /// The first of these times, on the clock of the calls' deadlines.
    pub(crate) began_at: awake::Instant,
    /// The cache leases that the client has dropped because this batch changes their inodes, as
    /// pairs of inode and lease number. The list is sent with the batch, so that the metadata
    /// leader needn't recall these leases.
    pub(crate) dropped_cache_leases: Vec<(InodeId, u64)>,
    /// The directories that this batch changes inside a job, a temporary directory tree that ends
    /// with its program. If the job has ended, the metadata leader drops the changes in them, and
    /// the client doesn't report that as a loss (R87).
    pub(crate) modified_temporary_dirs: BTreeSet<InodeId>,
    shard: u8,
    last_changed_dir: InodeId,
    changed_items: Arc<ChangedItems>,
    pub(crate) staged_files: StagedFiles,
    journal_copy: Option<JournaledBatch>,
    pub(crate) journaled_files: Vec<JournaledStagedFile>,
}

/// The hook that runs for each metadata change that the client queues for the leader. It
/// invalidates the affected entries of the metadata cache. In a mount, it also copies the change to
/// the crash recovery journal.
pub(crate) struct ChangeQueueObserver {
    metadata_cache: Arc<MetadataCache>,
    journal: Option<Arc<Journal>>,
    buffer_memory: BufferMemory,
    /// The change batches that the metadata leader has not answered yet, by batch number.
    pub(crate) unacknowledged_change_batches: BTreeMap<u64, PendingChangeBatch>,
}

impl QueuedChangeObserver for ChangeQueueObserver {
    fn on_change_queued(
        &mut self,
        batch: &ChangeBatch,
        change: &DelegatedChange,
        staged: Option<StagedBytes>,
    ) {
        let now = Instant::now();
        let pending =
            self.unacknowledged_change_batches.entry(batch.batch_number).or_insert_with(|| {
                PendingChangeBatch {
                    first_and_last_queued_at: (now, now),
                    began_at: awake::Instant::now(),
                    dropped_cache_leases: Vec::new(),
                    modified_temporary_dirs: BTreeSet::new(),
                    shard: batch.shard,
                    last_changed_dir: change.dir,
                    changed_items: Arc::default(),
                    staged_files: StagedFiles::new(),
                    journaled_files: Vec::new(),
                    journal_copy: self
                        .journal
                        .as_ref()
                        .map(|journal| JournaledBatch::new(journal, batch)),
                }
            });
        (pending.first_and_last_queued_at.1, pending.last_changed_dir) = (now, change.dir);
        self.metadata_cache
            .drop_entries_modified_by_change(change, &mut pending.dropped_cache_leases);
        Arc::make_mut(&mut pending.changed_items).add(change);
        if let Some(mut file) = staged {
            let copy_count = 1 + usize::from(self.journal.is_some());
            let memory = self.buffer_memory.force_reserve(file.data.len() * copy_count);
            file.data = memory.attach_to(file.data);
            let copy = |j| JournaledStagedFile::new(j, batch.batch_number, change.inode, &file);
            pending.journaled_files.extend(self.journal.as_ref().map(copy));
            pending.staged_files.insert(change.inode, file);
        }
        pending.journal_copy.iter_mut().for_each(|copy| copy.append_change(change));
    }
}

/// The record that queued changes were lost, after their system calls had already returned success.
struct MetadataWriteBackFailure {
    error: ClientError,
    /// When a system call first failed with `error`. `None` if no system call has received that
    /// error yet.
    first_returned_to_caller_at: Option<Instant>,
    _journal_record: Option<JournalRecordGuard>,
}

pub(crate) struct ChangeQueueState {
    pub(crate) delegations: ClientDelegationTable,
    /// Whether the background task that sends change batches to the metadata leader is running.
    pub(crate) is_sender_task_running: bool,
    /// Whether the background task is running that gives idle and recalled directory delegations
    /// back to the metadata leader.
    pub(crate) is_delegation_returner_running: bool,
    /// Callers are waiting for the change batches up to this number. These batches are sent to the
    /// metadata leader at once, instead of first collecting more changes.
    pub(crate) highest_awaited_batch_number: u64,
    /// When the change batch that is now in flight was sent to the metadata leader.
    pub(crate) in_flight_batch_sent_at: Option<Instant>,
    /// Until this time, the bytes of small new files go to the data nodes, because the metadata
    /// plane had no space to store them as inline data. Index 1 is for temporary files in job
    /// directories, and index 0 for all other files.
    pub(crate) inline_data_disabled_until: [Option<Instant>; 2],
    /// Whether the last batch's reply said that a data node is short of space or silent (R254).
    pub(crate) may_writes_wait: bool,
    /// Whether the leader has recalled a delegation that is not returned yet. Another client may be
    /// waiting, so the return is sent without delay.
    pub(crate) has_pending_delegation_recall: bool,
    lost_changes: Option<MetadataWriteBackFailure>,
    /// Whether queued changes or a closed file's writes were ever lost. This is never cleared.
    pub(crate) has_ever_lost_data: bool,
    /// Tells the mount's next server process of that loss.
    loss_note: Option<TakeoverNote>,
    /// Directories in which queued changes were lost, and in which no call has reported that loss
    /// yet.
    pub(crate) dirs_with_write_back_error: BTreeSet<InodeId>,
    /// Set while the metadata leader refuses the change batch in flight because it doesn't accept
    /// the client, for example because the client's token has expired. The client keeps resending
    /// the batch, and callers that wait for it get this error.
    pub(crate) batch_auth_error: Option<ClientError>,
    /// The numbers of the change batches that were lost, from the first to the last. A batch is
    /// lost if the metadata leader has not applied all its changes, or if it was queued behind such
    /// a batch.
    pub(crate) failed_change_batch_numbers: Option<RangeInclusive<u64>>,
    /// Whether a request has overtaken the client's queued changes on the way to the metadata
    /// leader. The reply then doesn't reflect these changes, but may have been cached. So while
    /// this is set, the metadata cache is cleared each time a change batch ends.
    pub(crate) has_request_bypassed_queue: bool,
    /// The client is about to end, and queues no more changes.
    pub(crate) is_stopping: bool,
}

impl ChangeQueueState {
    /// Remembers for the rest of the mount's life that something was lost.
    pub(crate) fn record_data_loss(&mut self) {
        self.has_ever_lost_data = true;
        if let Some(journal) = &self.delegations.change_observer.journal {
            self.loss_note.get_or_insert_with(|| journal.add_takeover_note(DATA_LOSS_NOTE));
        }
    }

    /// Records that queued metadata changes will never be applied, so that later changes and syncs
    /// fail. Call this before the changes are erased from the mount's journal, so that a crash in
    /// between can't hide the loss.
    pub(crate) fn record_lost_changes(&mut self, error: &ClientError) {
        tracing::error!(%error, "the last changes of this client may be lost");
        self.record_data_loss();
        let record = ClientJournalRecord::ChangesLost(
            self.delegations.batch_queue.last_answered_or_failed_batch(),
        );
        self.lost_changes = Some(MetadataWriteBackFailure {
            error: ClientError::ChangesLost(error.to_string()),
            first_returned_to_caller_at: None,
            _journal_record: self
                .delegations
                .change_observer
                .journal
                .as_ref()
                .map(|j| j.add_record(&record)),
        });
    }

    /// If queued metadata changes in `dir` were lost, makes the client's next metadata change or
    /// sync return an error. This happens once for each affected directory. One error for the whole
    /// mount would not be enough: an unrelated program might receive the error, and the affected
    /// program would never learn of the loss.
    pub(crate) fn activate_write_back_error_for_dir(&mut self, dir: InodeId) {
        if self.dirs_with_write_back_error.remove(&dir) {
            self.record_lost_changes(&ClientError::UnsyncedLost);
        }
    }

    /// Returns two values for the client's stats:
    ///
    /// 1. The number of batches of queued metadata changes that the metadata leader has not
    ///    answered yet. Batches that only give back delegations don't count.
    /// 2. Whether calls currently fail because the client had reported queued changes as
    ///    successful, but then could not make them durable.
    pub(crate) fn pending_batch_count_and_has_error(&self) -> (u64, bool) {
        let batches = self
            .delegations
            .change_observer
            .unacknowledged_change_batches
            .values()
            .filter(|pending| !pending.changed_items.is_empty());
        (batches.count() as u64, self.lost_changes.is_some())
    }

    /// Whether a change batch is in flight, and has had no reply for longer than `time`.
    fn is_in_flight_batch_older_than(&self, time: Duration) -> bool {
        self.in_flight_batch_sent_at.is_some_and(|sent| sent.elapsed() > time)
    }
}

/// The queue of changes in delegated directories, and the notifications between callers and the
/// queue's background tasks.
pub(crate) struct MetadataChangeQueue {
    state: Mutex<ChangeQueueState>,
    /// Wakes the background task that sends change batches to the metadata leader.
    pub(crate) sender_wakeup: Notify,
    /// Wakes the background task that gives idle and recalled directory delegations back to the
    /// metadata leader.
    pub(crate) delegation_returner_wakeup: Notify,
    /// Wakes waiting callers when the metadata leader has answered a change batch, or the client
    /// has given up sending the batch.
    pub(crate) batch_ended_notify: Notify,
    pub(crate) staging_warnings: LogLimiter,
}

impl MetadataChangeQueue {
    pub(crate) fn new(
        is_token: bool,
        metadata_cache: Arc<MetadataCache>,
        journal: Option<Arc<Journal>>,
        buffer_memory: BufferMemory,
    ) -> Self {
        let queue = ChangeBatchQueue::new(
            first_unused_id_since_boot(),
            if is_token { BATCH_BYTES_WITH_TOKEN_AUTH_MAX } else { CHANGE_BATCH_BYTES_MAX },
        );
        let delegations = ClientDelegationTable::new(
            queue,
            ChangeQueueObserver {
                metadata_cache,
                journal,
                buffer_memory,
                unacknowledged_change_batches: BTreeMap::new(),
            },
        );
        let (
            is_sender_task_running,
            is_delegation_returner_running,
            highest_awaited_batch_number,
            in_flight_batch_sent_at,
            inline_data_disabled_until,
            lost_changes,
        ) = Default::default();
        let (
            has_pending_delegation_recall,
            dirs_with_write_back_error,
            batch_auth_error,
            failed_change_batch_numbers,
            has_request_bypassed_queue,
            is_stopping,
        ) = Default::default();
        let state = ChangeQueueState {
            delegations,
            is_sender_task_running,
            is_delegation_returner_running,
            highest_awaited_batch_number,
            in_flight_batch_sent_at,
            inline_data_disabled_until,
            may_writes_wait: false,
            has_pending_delegation_recall,
            lost_changes,
            has_ever_lost_data: false,
            loss_note: None,
            dirs_with_write_back_error,
            batch_auth_error,
            failed_change_batch_numbers,
            has_request_bypassed_queue,
            is_stopping,
        };
        let (sender_wakeup, delegation_returner_wakeup, batch_ended_notify) = Default::default();
        Self {
            state: Mutex::new(state),
            sender_wakeup,
            delegation_returner_wakeup,
            batch_ended_notify,
            staging_warnings: LogLimiter::default(),
        }
    }
}

/// A guard for a metadata mutation that is being sent directly to the leader, instead of being
/// queued. While the guard exists, the client doesn't cache the affected inodes, because they may
/// change at any moment.
pub(crate) struct PendingMutationGuard<'a> {
    cluster: &'a ClusterClientState,
    local_mutation_id: u64,
    pub(crate) cache_invalidations: MutationCacheInvalidations,
    /// Whether the client knows if the mutation was applied. `false` if the mutation has not
    /// succeeded and one of its attempts got no reply, because the leader may still apply that
    /// attempt.
    pub(crate) is_outcome_known: bool,
}

impl Drop for PendingMutationGuard<'_> {
    fn drop(&mut self) {
        self.cluster.lock_change_queue().delegations.end_mutation(self.local_mutation_id);
        if !self.cache_invalidations.inodes_not_to_recall_with_cache_epoch.is_empty() {
            if !self.is_outcome_known {
                // The metadata leader may still apply the mutation later. The request told the
                // leader not to recall this client's leases on the affected inodes (R84), so the
                // cache would silently become stale. Reset the cache to prevent that. The request's
                // exemption from recalls doesn't cover leases that the client gets after the reset.
                self.cluster.metadata_cache.reset();
            }
            self.cluster.metadata_cache.end_local_mutation(&mut self.cache_invalidations, |_| {});
        }
    }
}

impl ClusterClientState {
    pub(crate) fn lock_change_queue(&self) -> MutexGuard<'_, ChangeQueueState> {
        let mut state = self.change_queue.state.lock().unwrap_or_else(PoisonError::into_inner);
        state
            .delegations
            .set_session(self.session.id_and_epoch().0, self.meta_client.shard_count());
        state
    }

    /// Returns how long the client may still use its directory delegations. The delegations are
    /// valid only while the client has a lease from the metadata shard that gave them. `None` if
    /// the client has no delegation or no lease.
    ///
    /// As a side effect, if `inode` is a delegated directory with outdated attributes, refreshes
    /// them from the metadata cache.
    fn delegation_time_left(
        &self,
        state: &mut ChangeQueueState,
        inode: InodeId,
    ) -> Option<Duration> {
        let shard = state.delegations.shard_of_delegated_dirs()?;
        state.delegations.refresh_dir_attr_if_stale(inode, || self.metadata_cache.attr(inode));
        self.metadata_cache.lease_remaining(shard)
    }

    /// Answers a metadata query locally, from the contents of the directories that are delegated to
    /// this client, or from the metadata cache. Returns `None` if the metadata leader must be
    /// asked.
    pub(crate) fn cached_reply(&self, query: &Query) -> Option<Result<QueryReply>> {
        self.answer_from_delegated_dirs(query).or_else(|| self.metadata_cache.cached_reply(query))
    }

    fn answer_from_delegated_dirs(&self, query: &Query) -> Option<Result<QueryReply>> {
        let (mut state, now) = (self.lock_change_queue(), Instant::now());
        let inode = match query {
            _ if state.delegations.delegated_dir_count() == 0 => return None,
            Query::GetAttr(inode) => *inode,
            Query::Lookup { parent, name, .. } | Query::FetchName { parent, name } => {
                self.delegation_time_left(&mut state, *parent)?;
                match state.delegations.lookup_if_known(*parent, name, now) {
                    Some(None) => return Some(Err(FsError::NotFound.into())),
                    Some(inode) => inode?,
                    None if let Some(attr) =
                        self.leased_file_in_delegated_dir(&state, *parent, name) =>
                    {
                        return Some(Ok(QueryReply::Attr(attr)));
                    }
                    None => self
                        .metadata_cache
                        .cached_inode_at_path(*parent, std::slice::from_ref(name))?,
                }
            }
            Query::ReadDir { inode, after, limit } | Query::ReadNames { inode, after, limit } => {
                self.delegation_time_left(&mut state, *inode)?;
                let limit = (*limit).clamp(1, DIR_PAGE_ENTRIES_MAX) as usize;
                let (entries, end) = state.delegations.list_dir_page(*inode, after, limit, now)?;
                let is_enough = matches!(query, Query::ReadNames { .. })
                    || entries
                        .iter()
                        .all(|entry| entry.attr_completeness == AttrCompleteness::Attrs);
                return is_enough.then_some(Ok(QueryReply::Page { entries, end }));
            }
            _ => return None,
        };
        self.delegation_time_left(&mut state, inode)?;
        state.delegations.attr(inode, now).cloned().map(QueryReply::Attr).map(Ok)
    }

    /// Looks up a file whose entry in a delegated directory is too old to be used alone (R163). A
    /// lease on the file confirms the entry, because the leader compares leased files with S3.
    fn leased_file_in_delegated_dir(
        &self,
        state: &ChangeQueueState,
        dir: InodeId,
        name: &[u8],
    ) -> Option<Attr> {
        let inode = state.delegations.inode_while_delegated(NameInDir { dir, name })?;
        self.metadata_cache.attr(inode).filter(|a| a.kind == FileKind::File && a.nlink == 1)
    }

    /// Returns how long the kernel may cache the attributes or directory entries of `inode`, based
    /// on this client's directory delegations. `None` means that no delegation allows the caching.
    /// `is_known` must confirm that the delegation table has the attributes or the entry that the
    /// kernel will get.
    pub(crate) fn kernel_cache_ttl_if_delegated(
        &self,
        inode: InodeId,
        is_known: impl FnOnce(&ClientDelegationTable, Instant) -> bool,
    ) -> Option<Duration> {
        let (mut state, now) = (self.lock_change_queue(), Instant::now());
        let left = self.delegation_time_left(&mut state, inode)?;
        (is_known(&state.delegations, now)
            && state.delegations.try_register_kernel_caching(inode, now))
        .then_some(left.min(KERNEL_CACHE_TTL))
    }

    /// Asks the metadata leader for directory delegations if they are needed, and waits for the
    /// answer. Does nothing if the change batch in flight has been unanswered for one second.
    ///
    /// The closure `request` decides. If it wants delegations, it adds them to a change batch in
    /// the queue, and returns the number of that batch. This function then waits for the leader's
    /// reply to the batch.
    pub(crate) async fn request_delegation(
        &self,
        request: impl FnOnce(&mut ClientDelegationTable, Instant) -> Option<u64>,
    ) -> Result<()> {
        let batch = {
            let mut state = self.lock_change_queue();
            if state.is_in_flight_batch_older_than(BATCH_REPLY_STALL_THRESHOLD) {
                return Ok(());
            }
            let batch = request(&mut state.delegations, Instant::now());
            self.start_change_queue_tasks(&mut state);
            batch
        };
        let Some(batch) = batch else { return Ok(()) };
        Box::pin(run_interruptible(self.wait_for_batch_reply(
            batch,
            |_| true,
            self.new_call_deadline(),
        )))
        .await
    }

    /// Tries to make a metadata change to `inode`, or to one of its directory entries, locally, and
    /// to queue the change for the leader. The closure `decide` checks and queues the change. It is
    /// retried after a wait while the queue is full.
    ///
    /// Returns the attributes of the affected inode, or `None` if the caller must send the change
    /// to the leader directly.
    pub(crate) async fn try_queue_change(
        &self,
        inode: InodeId,
        mut decide: impl FnMut(&mut ClientDelegationTable, MonotonicAndWallTime) -> QueueChangeOutcome,
    ) -> Result<Option<Attr>> {
        // Don't queue the change of a system call that the kernel has resent after a crash of the
        // mount's server process. The dead process may already have sent the change to the metadata
        // leader directly, so queueing it could apply it twice.
        if Syscall::current().is_some_and(|call| call.is_resent_by_kernel) {
            return Ok(None);
        }
        loop {
            match self.try_queue_change_once(inode, &mut decide) {
                QueueChangeOutcome::Queued(attr) => return Ok(Some(attr)),
                QueueChangeOutcome::SendToLeader => return Ok(None),
                QueueChangeOutcome::RetryAfterBatch(batch) => {
                    let must_wait =
                        |state: &mut ChangeQueueState| state.delegations.is_under_delegation(inode);
                    let ended =
                        self.wait_for_batch_reply(batch, must_wait, self.new_call_deadline());
                    Box::pin(run_interruptible(ended)).await?;
                }
            }
        }
    }

    fn try_queue_change_once(
        &self,
        inode: InodeId,
        decide: impl FnOnce(&mut ClientDelegationTable, MonotonicAndWallTime) -> QueueChangeOutcome,
    ) -> QueueChangeOutcome {
        let (mut state, monotonic) = (self.lock_change_queue(), Instant::now());
        state.activate_write_back_error_for_dir(inode);
        let can_queue = state.lost_changes.is_none()
            && !state.is_stopping
            && state.delegations.is_under_delegation(inode);
        if !can_queue || self.delegation_time_left(&mut state, inode).is_none() {
            return QueueChangeOutcome::SendToLeader;
        }
        if state.is_in_flight_batch_older_than(BATCH_REPLY_BACKPRESSURE_THRESHOLD) {
            return QueueChangeOutcome::RetryAfterBatch(
                state.delegations.batch_queue.last_answered_or_failed_batch() + 1,
            );
        }
        let decided = decide(
            &mut state.delegations,
            MonotonicAndWallTime { monotonic, wall_clock: crate::base::now() },
        );
        if let QueueChangeOutcome::Queued(Attr { is_in_job_dir: true, .. }) = decided
            && let Some(pending) = state
                .delegations
                .change_observer
                .unacknowledged_change_batches
                .values_mut()
                .next_back()
        {
            pending.modified_temporary_dirs.insert(pending.last_changed_dir);
        }
        self.start_change_queue_tasks(&mut state);
        decided
    }

    /// Must be called before the mutation `op` is sent directly to the metadata leader, instead of
    /// being queued. Gives up the cache leases and directory delegations that conflict with `op`,
    /// so that the leader needn't recall them from this client (R84).
    pub(crate) async fn begin_mutation(
        &self,
        op: &Op,
        deadline: awake::Instant,
    ) -> Result<PendingMutationGuard<'_>> {
        let touches = op.effects();
        let sets_replica_count = matches!(op, Op::SetXattr { name, .. } if name == REPLICAS_XATTR);
        let sets_only_times =
            matches!(op, Op::SetAttr { set, .. } if [set.mode, set.uid, set.gid] == [None; 3]);
        let (number, open, named) = loop {
            let batch = {
                let mut state = self.lock_change_queue();
                let may_return = touches.unlinked_name().is_some() || sets_replica_count;
                match state.delegations.batch_requesting_delegations().filter(|_| {
                    may_return && !state.is_in_flight_batch_older_than(BATCH_REPLY_STALL_THRESHOLD)
                }) {
                    Some(batch) => batch,
                    None => {
                        touches
                            .affected_names()
                            .for_each(|place| state.activate_write_back_error_for_dir(place.dir));
                        let named =
                            InodesOfChangedDirEntries::lookup_changed_entries(&touches, |place| {
                                state
                                    .delegations
                                    .last_known_inode(place)
                                    .or_else(|| self.metadata_cache.last_known_inode(place))
                            });
                        if matches!(op, Op::EndJob { .. })
                            && state.delegations.delegated_dir_count() > 0
                        {
                            state.delegations.handle_recall(
                                shard_of_root_dir_entry(
                                    RESERVED_DIR_NAME,
                                    self.meta_client.shard_count(),
                                ),
                                ALL_DELEGATED_DIRS_WILDCARD,
                            );
                        }
                        let ends = if sets_replica_count {
                            touches.target_inode
                        } else {
                            named.unlinked_inode
                        };
                        let (number, open) =
                            state.delegations.begin_mutation(&touches, ends, sets_only_times);
                        self.start_change_queue_tasks(&mut state);
                        break (number, open, named);
                    }
                }
            };
            Box::pin(self.wait_for_batch_reply(batch, |_| false, deadline)).await?;
        };
        let mut pending = PendingMutationGuard {
            cluster: self,
            local_mutation_id: number,
            cache_invalidations: MutationCacheInvalidations::default(),
            is_outcome_known: false,
        };
        for file in open {
            self.metadata_cache.acquire_leader_handles(file).await?;
            let mut state = self.lock_change_queue();
            touches.affected_names().for_each(|place| {
                state.delegations.untrack_open_unknown_to_leader(place.dir, file)
            });
        }
        pending.cache_invalidations = self.metadata_cache.begin_local_mutation(
            &touches,
            named,
            shard_of_op(op, self.meta_client.shard_count()),
        );
        Ok(pending)
    }

    /// If `query` is a lookup in a delegated directory, records in the client's delegation table
    /// whether the metadata leader has found the name. Ignores all other queries.
    pub(crate) fn record_lookup_result(
        &self,
        query: &Query,
        reply: &Result<QueryReply>,
        sent: Instant,
    ) {
        if let Query::Lookup { parent, name, .. } | Query::FetchName { parent, name } = query
            && let Ok(_) | Err(ClientError::Fs(FsError::NotFound)) = reply
        {
            self.lock_change_queue().delegations.record_lookup_reply(
                NameInDir { dir: *parent, name },
                reply.is_ok(),
                sent,
            );
        }
    }

    /// Returns what the unanswered batches change, if there are any.
    pub(crate) fn queue_snapshot(&self) -> Option<QueueSnapshot> {
        let state = self.lock_change_queue();
        let pending = &state.delegations.change_observer.unacknowledged_change_batches;
        let all = pending.values().map(|batch| Arc::clone(&batch.changed_items));
        (!pending.is_empty()).then(|| QueueSnapshot(all.collect()))
    }

    /// Calls `with` while the queue is locked, if a delegation that the client may use covers
    /// `inode`.
    pub(crate) fn with_delegation_of<T>(
        &self,
        inode: InodeId,
        with: impl FnOnce(&mut ClientDelegationTable) -> Option<T>,
    ) -> Option<T> {
        let mut state = self.lock_change_queue();
        state.delegations.is_under_delegation(inode).then_some(())?;
        self.delegation_time_left(&mut state, inode)?;
        with(&mut state.delegations)
    }

    /// Waits until the metadata leader has answered all change batches that are queued now.
    ///
    /// Once a batch has been unanswered for one second, the wait goes on only while the queue has
    /// changes for the metadata shard `shard`. If `shard` is `None`, changes for any shard count.
    ///
    /// `read_inodes` has the files of a request that only asks for a grant. If the queue may be
    /// waiting for data nodes, such a request waits only for changes of these files (R254).
    pub(crate) async fn wait_for_queued_batches(
        &self,
        shard: Option<u8>,
        read_inodes: Option<&[InodeId]>,
        deadline: awake::Instant,
    ) -> Result<()> {
        let last = {
            let queue = &self.lock_change_queue().delegations.batch_queue;
            Some(queue.last_created_batch_number())
                .filter(|last| *last > queue.last_answered_or_failed_batch())
        };
        let Some(last) = last.filter(|_| IS_BATCH_SENDER_TASK.try_get().is_err()) else {
            return Ok(());
        };
        let must_wait = |state: &mut ChangeQueueState| {
            let pending = &state.delegations.change_observer.unacknowledged_change_batches;
            let needs_nodes = pending.values().next().is_some_and(|p| !p.staged_files.is_empty());
            let must_wait = pending.values().any(|p| {
                let is_affected = match read_inodes.filter(|_| needs_nodes) {
                    Some(inodes) => inodes.iter().any(|inode| p.changed_items.affects(*inode)),
                    None => !p.changed_items.is_empty(),
                };
                is_affected && shard.is_none_or(|shard| shard == p.shard)
            });
            state.has_request_bypassed_queue |=
                !must_wait && shard.is_some() && self.meta_client.shard_count() > 1;
            must_wait
        };
        Box::pin(self.wait_for_batch_reply(last, must_wait, deadline)).await
    }

    /// Waits until all metadata changes that the client has queued for the leader are durable.
    /// Fails if an earlier queued change was refused or could not be delivered, because later
    /// changes must not be applied without it.
    pub(crate) async fn sync_queued_changes(&self, deadline: awake::Instant) -> Result<()> {
        self.wait_for_queued_batches(None, None, deadline).await?;
        let failure = &mut self.lock_change_queue().lost_changes;
        // After queued changes were lost, a program that uses the client library gets the error
        // until it reconnects. A mount can't reconnect, and also serves unrelated programs. So a
        // mount clears the error after `WRITE_BACK_ERROR_REPORTING_PERIOD`. `Syscall::current()` is
        // set only in a mount.
        failure.take_if(|failure| {
            Syscall::current().is_some()
                && failure.first_returned_to_caller_at.get_or_insert(Instant::now()).elapsed()
                    > WRITE_BACK_ERROR_REPORTING_PERIOD
        });
        failure.as_ref().map_or(Ok(()), |failure| Err(failure.error.clone()))
    }

    /// Waits until the metadata leader has answered the change batch with the number `batch`. Fails
    /// at `deadline`.
    ///
    /// If the batch in flight has been unanswered for one second, `must_wait` decides whether the
    /// caller really depends on the queue. If it returns false, this function returns `Ok` without
    /// the answer.
    pub(super) async fn wait_for_batch_reply(
        &self,
        batch: u64,
        must_wait: impl Fn(&mut ChangeQueueState) -> bool,
        deadline: awake::Instant,
    ) -> Result<()> {
        let mut has_waited = false;
        loop {
            let ended = self.change_queue.batch_ended_notify.notified();
            {
                let mut state = self.lock_change_queue();
                if state.delegations.batch_queue.last_answered_or_failed_batch() >= batch
                    || state.is_in_flight_batch_older_than(BATCH_REPLY_STALL_THRESHOLD)
                        && !must_wait(&mut state)
                {
                    return Ok(());
                }
                state.highest_awaited_batch_number = state.highest_awaited_batch_number.max(batch);
                if let Some(denial_error) = state.batch_auth_error.clone().filter(|_| has_waited) {
                    return Err(denial_error);
                }
            }
            let deadline = self.postponed(deadline);
            if awake::Instant::now() >= deadline {
                let why = "no reply for earlier changes, which may also wait for a data node";
                return Err(ClientError::Metadata(why.into()));
            }
            self.change_queue.sender_wakeup.notify_one();
            let _ = tokio::time::timeout(
                deadline.time_remaining().min(BATCH_REPLY_STALL_THRESHOLD),
                ended,
            )
            .await;
            has_waited = true;
        }
    }
}
