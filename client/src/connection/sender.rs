//! The two background tasks of the client's queue of metadata changes
//! ([`crate::connection::queue`]). One task sends the change batches to the metadata leader. The
//! other gives idle and recalled directory delegations back to the leader. Each task runs only
//! while it has work.

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::change::MutationSendOptions;
use crate::connection::cluster::ClusterClientState;
use crate::connection::queue::{ChangeQueueState, IS_BATCH_SENDER_TASK};
use crate::journal::saved::MutationOrigin;
use crate::metadata_cache::shared::MutationCacheInvalidations;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATED_DIRS_WILDCARD, BatchReply, ChangeBatch, DelegatedChange,
};
use ebb_metaplane_protocol::lease::CACHE_DROPS_PER_MUTATION_MAX;
use ebb_metaplane_protocol::{FsError, Op, OpReply};
use std::collections::BTreeSet;
use std::mem::take;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// A batch of queued metadata changes is sent to the leader after this time without a new change,
/// unless it has staged files. The batch is sent earlier if it is full or a caller waits for it.
const BATCH_SEND_DEBOUNCE_DELAY: Duration = Duration::from_millis(30);
/// Maximum time from the first change in a batch of queued metadata changes until the batch is
/// sent, unless an earlier batch is still unanswered. It is long enough for a slow machine to
/// collect many changes.
const BATCH_SEND_DELAY_MAX: Duration = Duration::from_millis(200);
/// Interval at which the client checks whether a delegation is idle or recalled, and so must be
/// returned.
const DELEGATION_RETURN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a sync waits for the return of all delegations. The return goes on after that.
const DELEGATION_RETURN_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause before a batch of queued metadata changes is resent, and before the next batch after a
/// batch has failed.
pub(super) const BATCH_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of directories that keep an unreported loss of queued changes when more changes
/// are lost. Beyond it, only the directories of the newest loss report an error.
const DIRS_WITH_WRITE_BACK_ERROR_MAX: usize = 100_000;

impl ChangeQueueState {
    /// Returns when the next change batch should be sent to the metadata leader. `None` means now.
    fn next_batch_send_at(&self) -> Option<Instant> {
        let queue = &self.delegations.batch_queue;
        let pending = &self.delegations.change_observer.unacknowledged_change_batches;
        let batch = pending.get(&(queue.last_answered_or_failed_batch() + 1))?;
        let (first, last) = batch.first_and_last_queued_at;
        // A batch with staged files costs two log entries and a sync on each node. So it waits for
        // more changes, even if the program computes between its files, as a compiler does.
        let pause_max = if batch.staged_files.is_empty() {
            BATCH_SEND_DEBOUNCE_DELAY
        } else {
            BATCH_SEND_DELAY_MAX
        };
        let is_urgent = self.highest_awaited_batch_number > queue.last_answered_or_failed_batch()
            || queue.has_full_batch();
        Some((first + BATCH_SEND_DELAY_MAX).min(last + pause_max))
            .filter(|at| !is_urgent && Instant::now() < *at)
    }
}

fn changed_dirs(batch: &ChangeBatch) -> impl Iterator<Item = InodeId> {
    batch
        .changes
        .iter()
        .filter(|change| !change.is_delegation_return())
        .flat_map(DelegatedChange::dirs)
}

impl ClusterClientState {
    /// Whether this client holds a directory, or has changes that the leader hasn't acknowledged.
    pub(crate) fn has_delegations_or_queued_changes(&self) -> bool {
        let state = self.lock_change_queue();
        state.is_sender_task_running || state.delegations.delegated_dir_count() > 0
    }

    /// Starts the task that sends queued metadata changes to the leader, and the task that gives
    /// directory delegations back. Each is started only if it has work and isn't running yet.
    pub(crate) fn start_change_queue_tasks(&self, state: &mut ChangeQueueState) {
        let queue = &state.delegations.batch_queue;
        if queue.last_created_batch_number() > queue.last_answered_or_failed_batch()
            && !state.is_sender_task_running
        {
            let Some(shared) = self.weak_self.upgrade() else { return };
            state.is_sender_task_running = true;
            self.runtime.spawn(IS_BATCH_SENDER_TASK.scope((), shared.run_batch_sender()));
        } else if queue.has_full_batch() && state.in_flight_batch_sent_at.is_none() {
            self.change_queue.sender_wakeup.notify_one();
        }
        if !state.is_delegation_returner_running
            && state.delegations.needs_periodic_maintenance()
            && !self.session.is_closed()
        {
            state.is_delegation_returner_running = true;
            self.runtime.spawn(run_delegation_return_loop(Weak::clone(&self.weak_self)));
        }
    }

    /// Makes the sender task send all queued change batches at once, instead of first collecting
    /// more changes.
    fn expedite_queued_batches(&self, state: &mut ChangeQueueState) {
        state.highest_awaited_batch_number =
            state.delegations.batch_queue.last_created_batch_number();
        self.change_queue.sender_wakeup.notify_one();
    }

    /// Handles the recall of the delegations of `dirs` by the leader of a metadata shard: starts to
    /// return them.
    pub(crate) fn handle_delegation_recalls(&self, shard: u8, dirs: &[InodeId]) {
        if !dirs.is_empty() {
            let mut state = self.lock_change_queue();
            dirs.iter().for_each(|dir| state.delegations.handle_recall(shard, *dir));
            state.has_pending_delegation_recall = true;
            self.expedite_queued_batches(&mut state);
            self.start_change_queue_tasks(&mut state);
            self.change_queue.delegation_returner_wakeup.notify_one();
        }
    }

    /// Returns all delegations, and waits until the leader knows that (R161). A failure is no
    /// error: it only makes other clients wait longer.
    pub(crate) async fn return_all_delegations(&self) {
        let shard = self.lock_change_queue().delegations.shard_with_unreturned_delegations();
        if let Some(shard) = shard {
            self.handle_delegation_recalls(shard, &[ALL_DELEGATED_DIRS_WILDCARD]);
        }
        let deadline = ebb_rpc::awake::Instant::now() + DELEGATION_RETURN_TIMEOUT;
        let last_batch = loop {
            let batch_ended = self.change_queue.batch_ended_notify.notified();
            {
                let delegations = &self.lock_change_queue().delegations;
                if !delegations.is_returning_all_delegations() {
                    break delegations.batch_queue.last_created_batch_number();
                }
            }
            if ebb_rpc::awake::timeout_at_excluding_stalls(deadline, batch_ended).await.is_err() {
                return;
            }
        };
        let _ = self.wait_for_batch_reply(last_batch, |_| true, deadline).await;
    }

    /// Sends change batches to the metadata leader until the queue is empty.
    async fn run_batch_sender(self: Arc<Self>) {
        let mut silent_nodes = Vec::new();
        loop {
            while let Some(at) = { self.lock_change_queue().next_batch_send_at() } {
                let _ =
                    tokio::time::timeout_at(at.into(), self.change_queue.sender_wakeup.notified())
                        .await;
            }
            let sent = Instant::now();
            let (batch, (dropped, modified_temporary_dirs, files)) = {
                let mut state = self.lock_change_queue();
                let taken = state.delegations.batch_queue.take_next_batch();
                (state.is_sender_task_running, state.in_flight_batch_sent_at) =
                    (taken.is_some(), taken.as_ref().map(|_| sent));
                let Some(batch) = taken else { return };
                let pending = state
                    .delegations
                    .change_observer
                    .unacknowledged_change_batches
                    .get_mut(&batch.batch_number);
                let parts = pending.map(|own| {
                    (
                        take(&mut own.dropped_cache_leases),
                        take(&mut own.modified_temporary_dirs),
                        own.staged_files.clone(),
                    )
                });
                (batch, parts.unwrap_or_default())
            };
            let reply = self.send_batch(&batch, &files, &dropped, &mut silent_nodes).await;
            let result = reply
                .as_ref()
                .map_err(Clone::clone)
                .and_then(|r| check_leader_applied_all_changes(r, &modified_temporary_dirs));
            if self.lock_change_queue().has_request_bypassed_queue {
                self.metadata_cache.reset();
            }
            self.end_batch(&batch, reply.ok(), &result, sent);
            if result.is_err() {
                tokio::time::sleep(BATCH_RETRY_DELAY).await;
            }
        }
    }

    fn end_batch(
        &self,
        taken: &ChangeBatch,
        reply: Option<BatchReply>,
        result: &Result<()>,
        sent: Instant,
    ) {
        let (mut state, now) = (self.lock_change_queue(), Instant::now());
        (state.in_flight_batch_sent_at, state.batch_auth_error) = (None, None);
        state.may_writes_wait = reply.as_ref().is_some_and(|reply| reply.may_writes_wait);
        state.delegations.handle_batch_reply(taken, reply, sent, now);
        if let Err(error) = result {
            // The change batch has failed. Drop all batches that are queued behind it, too, because
            // a later change must never be applied without the earlier ones (R165).
            let mut dirs = BTreeSet::from_iter(changed_dirs(taken));
            while let Some(later) = state.delegations.batch_queue.take_next_batch() {
                dirs.extend(changed_dirs(&later));
                state.delegations.handle_batch_reply(&later, None, sent, now);
            }
            if !dirs.is_empty() {
                if state.dirs_with_write_back_error.len() > DIRS_WITH_WRITE_BACK_ERROR_MAX {
                    state.dirs_with_write_back_error.clear();
                }
                state.dirs_with_write_back_error.extend(dirs);
                let first = state
                    .failed_change_batch_numbers
                    .as_ref()
                    .map_or(taken.batch_number, |lost| *lost.start());
                state.failed_change_batch_numbers =
                    Some(first..=state.delegations.batch_queue.last_answered_or_failed_batch());
                state.record_lost_changes(error);
            }
        }
        let ended = state.delegations.batch_queue.last_answered_or_failed_batch();
        let pending = &mut state.delegations.change_observer.unacknowledged_change_batches;
        let ended = Vec::from_iter(pending.extract_if(..=ended, |_, _| true));
        if let Some((_, batch)) = ended.first().filter(|_| result.is_ok()) {
            self.metadata_progress.record_success(batch.began_at);
        }
        // Freeing megabytes takes long, so that happens after the unlock.
        let staged = Vec::from_iter(ended.into_iter().map(|(_, batch)| batch.journaled_files));
        state.has_request_bypassed_queue &=
            !state.delegations.change_observer.unacknowledged_change_batches.is_empty();
        self.start_change_queue_tasks(&mut state);
        drop(state);
        self.change_queue.batch_ended_notify.notify_waiters();
        drop(staged);
    }

    /// Whether a program still uses this client, beside the task that asks.
    pub(super) fn is_in_use(&self) -> bool {
        self.weak_self.strong_count() > 1 && !self.session.is_closed()
    }

    /// Sends a batch, or the request that stages its files, and retries until the leader has
    /// applied or refused it. Returns the reply, and the epoch of the session that got it. Gives up
    /// when no program uses this client any more.
    pub(super) async fn send_until_answered(
        &self,
        op: &Op,
        dropped_cache_leases: &[(InodeId, u64)],
    ) -> Result<(OpReply, u64)> {
        let dropped_cache_leases =
            dropped_cache_leases.iter().copied().take(CACHE_DROPS_PER_MUTATION_MAX).collect();
        let (mut cache_invalidations, origin_for_crash_recovery) = (
            MutationCacheInvalidations {
                dropped_cache_leases,
                inodes_not_to_recall_with_cache_epoch: Vec::new(),
            },
            MutationOrigin::Repeatable,
        );
        let (mut sequence_guard, mut unanswered_request) = (None, None);
        loop {
            let (only_in_session_epoch, deadline) = (None, self.new_call_deadline());
            let how = MutationSendOptions {
                origin_for_crash_recovery,
                only_in_session_epoch,
                deadline,
                no_retry_reason: None,
            };
            match self
                .retry_mutation_until_final_reply(
                    &mut sequence_guard,
                    op,
                    how,
                    &mut cache_invalidations,
                    &mut unanswered_request,
                )
                .await
            {
                Ok(reply) => return Ok(reply),
                // It is safe to send the batch again in a new session: the metadata log applies
                // each batch only once (R165).
                Err(ClientError::OutcomeLost(_) | ClientError::Fs(FsError::SessionExpired))
                    if self.is_in_use() => {}
                Err(e) if e.is_outage() && self.is_in_use() => {
                    tokio::time::sleep(BATCH_RETRY_DELAY).await
                }
                Err(e)
                    if e.is_auth_or_version_error()
                        && self.is_in_use()
                        && IS_BATCH_SENDER_TASK.try_get().is_ok() =>
                {
                    self.lock_change_queue().batch_auth_error = Some(e);
                    self.change_queue.batch_ended_notify.notify_waiters();
                    tokio::time::sleep(BATCH_RETRY_DELAY).await;
                }
                Err(e) => return Err(e),
            }
        }
    }
}

/// Fails if the metadata leader's reply to a change batch says that some changes were not applied.
///
/// Changes in `modified_temporary_dirs` are an exception, unless the reply sets `has_lost_changes`.
/// These directories belong to jobs, which are temporary directory trees. The leader drops changes
/// there once the job has ended, and its files are removed anyway (R87).
pub(crate) fn check_leader_applied_all_changes(
    done: &BatchReply,
    modified_temporary_dirs: &BTreeSet<InodeId>,
) -> Result<()> {
    match done
        .outcome
        .dirs_with_dropped_changes
        .iter()
        .find(|dir| done.outcome.has_lost_changes || !modified_temporary_dirs.contains(dir))
    {
        Some(dir) => Err(FsError::Invalid(format!("directory {dir} takes no more changes")).into()),
        None => Ok(()),
    }
}

/// The background task that gives directory delegations back to the metadata leader when they are
/// recalled or idle (R161). A delegation is given back through the change queue, behind the changes
/// in its directory (R162). The task ends when the client has no delegation left, and no count of
/// recent changes in a directory that must still expire.
async fn run_delegation_return_loop(shared: Weak<ClusterClientState>) {
    while let Some(shared) = shared.upgrade() {
        let open = {
            let mut state = shared.lock_change_queue();
            state.is_delegation_returner_running =
                state.delegations.needs_periodic_maintenance() && !shared.session.is_closed();
            if !state.is_delegation_returner_running {
                return;
            }
            let (held, open) = (
                state.delegations.delegated_dir_count(),
                state.delegations.return_due_and_list_blocking_opens(Instant::now()),
            );
            // Giving a delegation back is an entry in the change queue. Send the queue at once if
            // no delegation is left, or if the leader has recalled a delegation and may be waiting.
            // Otherwise the entry goes out with the client's next change batch.
            let left = state.delegations.delegated_dir_count();
            if left == 0 || left < held && state.has_pending_delegation_recall {
                shared.expedite_queued_batches(&mut state);
            }
            state.has_pending_delegation_recall &= state.delegations.is_returning_any_delegation();
            shared.start_change_queue_tasks(&mut state);
            open
        };
        let take = async |(dir, file)| {
            let taken = shared.metadata_cache.acquire_leader_handles(file).await;
            match &taken {
                Ok(()) => {
                    shared.lock_change_queue().delegations.untrack_open_unknown_to_leader(dir, file)
                }
                Err(error) => tracing::debug!(%file, %error, "a new file has no handle yet"),
            }
            taken.is_ok()
        };
        let taken = futures::future::join_all(Vec::from_iter(open.into_iter().map(take))).await;
        if taken.contains(&true) {
            // A delegation can be given back only when all open files in its directory have handles
            // at the metadata leader. Some files have just got their handles, so check again
            // without a pause.
            continue;
        }
        let _ = tokio::time::timeout(
            DELEGATION_RETURN_POLL_INTERVAL,
            shared.change_queue.delegation_returner_wakeup.notified(),
        )
        .await;
    }
}
