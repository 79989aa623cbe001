//! The background task that sends the batches to the leader, in order and one at a time. It runs
//! only while the queue has batches.
//!
//! Programs may already have the results of these changes, so an outage, a new leader or an expired
//! session only repeats a batch. The log applies it once (docs/change/PROTOCOL.md, R165).

use crate::Result;
use crate::base::error::ClientError;
use crate::metadata_cache::lease::DroppedLease;
use crate::metadata_cache::own_changes::MutationCacheInvalidations;
use crate::queue::link::{ClusterLink, QueueRequest};
use crate::queue::pending::StagedFiles;
use crate::queue::state::{ChangeQueue, QueueState};
use ebb_dataplane_protocol::{InodeId, NodeId};
use ebb_metaplane_protocol::batch::{BatchReply, ChangeBatch, DelegatedChange};
use ebb_metaplane_protocol::lease::CACHE_DROPS_PER_MUTATION_MAX;
use ebb_metaplane_protocol::{FsError, Op, OpReply};
use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A batch of queued metadata changes is sent to the leader after this time without a new change,
/// unless it has staged files. The batch is sent earlier if it is full or a caller waits for it.
const BATCH_SEND_DEBOUNCE_DELAY: Duration = Duration::from_millis(30);
/// Maximum time from the first change in a batch of queued metadata changes until the batch is
/// sent, unless an earlier batch is still unanswered. It is long enough for a slow machine to
/// collect many changes.
pub(super) const BATCH_SEND_DELAY_MAX: Duration = Duration::from_millis(200);
/// Pause before a batch of queued metadata changes is resent, and before the next batch after a
/// batch has failed.
pub(super) const BATCH_RETRY_DELAY: Duration = Duration::from_millis(200);

tokio::task_local! {
    static IS_BATCH_SENDER_TASK: ();
}

/// Whether the current task is the one that sends the batches. Other tasks' requests wait until the
/// queue is sent. This task's requests must not wait, or the task would wait for itself.
pub(super) fn is_sender_task() -> bool {
    IS_BATCH_SENDER_TASK.try_get().is_ok()
}

/// Sends batches until the queue is empty. Keeps the connection alive until then.
pub(super) async fn run_batch_sender(connection: Arc<dyn ClusterLink>) {
    let sender = BatchSender::new(ChangeQueue::of(&*connection));
    IS_BATCH_SENDER_TASK.scope((), sender.send_all()).await;
}

/// A batch that was taken from the queue, with what its sender needs of its
/// [`PendingChangeBatch`](crate::queue::pending::PendingChangeBatch).
#[derive(Default)]
struct OutgoingBatch {
    batch: ChangeBatch,
    staged_files: StagedFiles,
    dropped_cache_leases: Vec<DroppedLease>,
    modified_temporary_dirs: BTreeSet<InodeId>,
}

impl QueueState {
    /// Returns when the next change batch should be sent to the metadata leader. `None` means now.
    fn next_batch_send_at(&self) -> Option<Instant> {
        let queue = &self.delegations.batch_queue;
        let batch = self.pending_batches().get(&queue.next_batch_to_end())?;
        // A batch with staged files costs two log entries and a sync on each node. So it waits for
        // more changes, even if the program computes between its files, as a compiler does.
        let pause_max = if batch.staged_files.is_empty() {
            BATCH_SEND_DEBOUNCE_DELAY
        } else {
            BATCH_SEND_DELAY_MAX
        };
        let is_urgent = self.highest_awaited_batch_number > queue.last_answered_or_failed_batch()
            || queue.has_full_batch();
        let latest = batch.first_change_queued_at + BATCH_SEND_DELAY_MAX;
        Some(latest.min(batch.last_change_queued_at + pause_max))
            .filter(|at| !is_urgent && Instant::now() < *at)
    }

    /// Takes the next batch, which is in flight from `now` on. Without one, the sender task ends.
    fn take_outgoing_batch(&mut self, now: Instant) -> Option<OutgoingBatch> {
        let batch = self.delegations.batch_queue.take_next_batch();
        self.is_sender_task_running = batch.is_some();
        self.in_flight_batch_sent_at = batch.as_ref().map(|_| now);
        let batch = batch?;
        Some(match self.pending_batches_mut().get_mut(&batch.batch_number) {
            Some(pending) => OutgoingBatch {
                batch,
                staged_files: pending.staged_files.clone(),
                dropped_cache_leases: take(&mut pending.dropped_cache_leases),
                modified_temporary_dirs: take(&mut pending.modified_temporary_dirs),
            },
            // The batch has no changes, and only asks for delegations.
            None => OutgoingBatch { batch, ..OutgoingBatch::default() },
        })
    }
}

/// Sends a series of batches: those of the queue, or those in a dead server process's journal.
pub(crate) struct BatchSender<'a> {
    pub(super) queue: ChangeQueue<'a>,
    /// The data nodes that staged files avoid. They are kept from batch to batch, so that only one
    /// batch waits for each node.
    pub(super) silent_nodes: Vec<NodeId>,
}

impl<'a> BatchSender<'a> {
    pub(crate) fn new(queue: ChangeQueue<'a>) -> Self {
        Self { queue, silent_nodes: Vec::new() }
    }

    async fn send_all(mut self) {
        let queue = self.queue;
        loop {
            while let Some(at) = { queue.lock().next_batch_send_at() } {
                let woken = queue.shared.sender_wakeup.notified();
                let _ = tokio::time::timeout_at(at.into(), woken).await;
            }
            let sent = Instant::now();
            let Some(next) = queue.lock().take_outgoing_batch(sent) else { return };
            let reply =
                self.send(&next.batch, &next.staged_files, &next.dropped_cache_leases).await;
            let result = match &reply {
                Ok(reply) => check_leader_applied_all_changes(reply, &next.modified_temporary_dirs),
                Err(error) => Err(error.clone()),
            };
            if queue.lock().has_request_bypassed_queue {
                queue.shared.metadata_cache.reset();
            }
            queue.end_batch(&next.batch, reply.ok(), &result, sent);
            if result.is_err() {
                tokio::time::sleep(BATCH_RETRY_DELAY).await;
            }
        }
    }

    /// Sends a batch, and retries until the leader has applied or refused it. `files` has the bytes
    /// that the batch commits. Gives up when no program uses this client any more.
    pub(crate) async fn send(
        &mut self,
        batch: &ChangeBatch,
        files: &StagedFiles,
        dropped_cache_leases: &[DroppedLease],
    ) -> Result<BatchReply> {
        let queue = self.queue;
        loop {
            let staged_writes = match files.is_empty() {
                true => Vec::new(),
                false => Box::pin(self.write_staged_files(batch.stage_request(), files)).await?,
            };
            let has_replacements = staged_writes.iter().any(|w| !files.contains_key(&w.inode));
            let op = Op::Batch(ChangeBatch { staged_writes, ..batch.clone() });
            let reply =
                queue.send_until_answered(&op, dropped_cache_leases).await?.0.into_batched()?;
            if !reply.outcome.must_stage_again {
                if has_replacements {
                    // The leader recalls nothing from a batch's sender, so the cache may still
                    // have the old inodes under these names.
                    queue.shared.metadata_cache.reset();
                    queue.shared.replacing_batches.fetch_add(1, Ordering::Relaxed);
                }
                return Ok(reply);
            }
            tokio::time::sleep(BATCH_RETRY_DELAY).await;
        }
    }
}

impl ChangeQueue<'_> {
    /// Sends a batch, or the request that stages its files, and retries until the leader has
    /// applied or refused it. Returns the reply, and the epoch of the session that got it. Gives up
    /// when no program uses this client any more.
    pub(super) async fn send_until_answered(
        self,
        op: &Op,
        dropped_cache_leases: &[DroppedLease],
    ) -> Result<(OpReply, u64)> {
        let dropped_cache_leases =
            dropped_cache_leases.iter().copied().take(CACHE_DROPS_PER_MUTATION_MAX).collect();
        let mut request = QueueRequest {
            op,
            cache_invalidations: MutationCacheInvalidations {
                dropped_cache_leases,
                ..MutationCacheInvalidations::default()
            },
            sequence_guard: None,
            unanswered_attempt: None,
        };
        loop {
            match self.connection.send_to_leader(&mut request).await {
                Ok(reply) => return Ok(reply),
                // It is safe to send the batch again in a new session: the metadata log applies
                // each batch only once (R165).
                Err(ClientError::OutcomeLost(_) | ClientError::Fs(FsError::SessionExpired))
                    if self.is_in_use() => {}
                Err(e) if e.is_outage() && self.is_in_use() => {
                    tokio::time::sleep(BATCH_RETRY_DELAY).await
                }
                Err(e) if e.is_auth_or_version_error() && self.is_in_use() && is_sender_task() => {
                    self.lock().batch_auth_error = Some(e);
                    self.shared.batch_ended_notify.notify_waiters();
                    tokio::time::sleep(BATCH_RETRY_DELAY).await;
                }
                Err(e) => return Err(e),
            }
        }
    }

    /// Ends the batch in flight, frees what was kept for it, and wakes the calls that wait for it.
    fn end_batch(
        self,
        taken: &ChangeBatch,
        reply: Option<BatchReply>,
        result: &Result<()>,
        sent: Instant,
    ) {
        let (mut state, now) = (self.lock(), Instant::now());
        state.in_flight_batch_sent_at = None;
        state.batch_auth_error = None;
        state.may_writes_wait = reply.as_ref().is_some_and(|reply| reply.may_writes_wait);
        if taken.session != self.connection.session_id() {
            let number = taken.batch_number;
            let run = state.late_batches.take().filter(|late| late.end() + 1 == number);
            state.late_batches = Some(run.map_or(number, |late| *late.start())..=number);
        }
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
                state.record_lost_batches(taken.batch_number, dirs, error);
            }
        }
        let ended = state.delegations.batch_queue.last_answered_or_failed_batch();
        let ended = Vec::from_iter(state.pending_batches_mut().extract_if(..=ended, |_, _| true));
        if let Some((_, batch)) = ended.first().filter(|_| result.is_ok()) {
            self.connection.record_batch_success(batch.began_at);
        }
        // Freeing megabytes takes long, so that happens after the unlock.
        let staged = Vec::from_iter(ended.into_iter().map(|(_, batch)| batch.journaled_files));
        state.has_request_bypassed_queue &= !state.pending_batches().is_empty();
        self.start_tasks(&mut state);
        drop(state);
        self.shared.batch_ended_notify.notify_waiters();
        drop(staged);
    }
}

fn changed_dirs(batch: &ChangeBatch) -> impl Iterator<Item = InodeId> {
    batch
        .changes
        .iter()
        .filter(|change| !change.is_delegation_return())
        .flat_map(DelegatedChange::dirs)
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
