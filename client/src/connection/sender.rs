//! The two tasks of the queue ([`crate::connection::queue`]). One sends the batches, and the other
//! returns delegations. Each runs only while it has work.

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::change::SendOptions;
use crate::connection::cluster::Shared;
use crate::connection::queue::{IS_SENDER, QueueState};
use crate::journal::saved::Purpose;
use crate::known::leased::Forgotten;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::batch::{Batch, BatchReply};
use ebb_metaplane_protocol::lease::DROPPED_INODES_MAX;
use ebb_metaplane_protocol::{FsError, Op, OpReply};
use std::collections::BTreeSet;
use std::mem::take;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// A batch is sent after this time without a new change. It is sent earlier if it is full or a call
/// waits for it.
const BATCH_IDLE_TIME_MAX: Duration = Duration::from_millis(30);
/// Maximum time from a batch's first change until the batch is sent. It is long enough for a slow
/// machine to collect many changes.
const BATCH_AGE_MAX: Duration = Duration::from_millis(200);
/// Interval at which the client checks whether a delegation is idle or recalled, and so must be
/// returned.
const RETURN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Pause before a batch of queued changes is sent again, or before the next batch after a failed
/// one.
const BATCH_RETRY_PAUSE: Duration = Duration::from_millis(200);

impl QueueState {
    /// When the next batch is sent. `None`: now.
    fn due_at(&self) -> Option<Instant> {
        let queue = &self.core.queue;
        let (first, last) = self.core.observer.pending.get(&(queue.ended() + 1))?.made;
        let is_urgent = self.last_awaited_batch > queue.ended() || queue.has_whole_batch();
        Some((first + BATCH_AGE_MAX).min(last + BATCH_IDLE_TIME_MAX))
            .filter(|at| !is_urgent && Instant::now() < *at)
    }
}

fn changed_dirs(batch: &Batch) -> impl Iterator<Item = InodeId> {
    batch.changes.iter().filter(|change| !change.is_return()).map(|change| change.dir)
}

impl Shared {
    /// Starts the task that sends batches and the task that returns delegations, each if it has
    /// work and isn't running yet.
    pub(crate) fn start_tasks(&self, state: &mut QueueState) {
        let queue = &state.core.queue;
        if queue.begun() > queue.ended() && !state.is_sender_task_running {
            let Some(shared) = self.me.upgrade() else { return };
            state.is_sender_task_running = true;
            self.runtime.spawn(IS_SENDER.scope((), shared.send_batches()));
        } else if queue.has_whole_batch() && state.sent.is_none() {
            self.batches.is_due.notify_one();
        }
        if !state.is_return_task_running && state.core.needs_tending() && !self.session.is_closed()
        {
            state.is_return_task_running = true;
            self.runtime.spawn(return_delegations(Weak::clone(&self.me)));
        }
    }

    /// Makes the sender task send all queued batches without the usual delay.
    fn send_now(&self, state: &mut QueueState) {
        state.last_awaited_batch = state.core.queue.begun();
        self.batches.is_due.notify_one();
    }

    /// Handles the recall of the delegations of `dirs` by the leader of a metadata shard: starts to
    /// return them.
    pub(crate) fn recalled(&self, shard: u8, dirs: &[InodeId]) {
        if !dirs.is_empty() {
            let mut state = self.queue();
            dirs.iter().for_each(|dir| state.core.recall(shard, *dir));
            state.has_recall = true;
            self.send_now(&mut state);
            self.start_tasks(&mut state);
            self.batches.is_recalled.notify_one();
        }
    }

    /// Sends batches until the queue is empty.
    async fn send_batches(self: Arc<Self>) {
        loop {
            while let Some(at) = { self.queue().due_at() } {
                let _ = tokio::time::timeout_at(at.into(), self.batches.is_due.notified()).await;
            }
            let sent = Instant::now();
            let (batch, (dropped, changed_job_dirs)) = {
                let mut state = self.queue();
                let taken = state.core.queue.take();
                (state.is_sender_task_running, state.sent) =
                    (taken.is_some(), taken.as_ref().map(|_| sent));
                let Some(batch) = taken else { return };
                let pending = state.core.observer.pending.get_mut(&batch.number);
                let parts =
                    pending.map(|own| (take(&mut own.dropped), take(&mut own.changed_job_dirs)));
                (batch, parts.unwrap_or_default())
            };
            let op = Op::Batch(batch);
            let reply = self.send_batch(&op, dropped).await;
            let Op::Batch(batch) = &op else { continue };
            let result = reply
                .as_ref()
                .map_err(Clone::clone)
                .and_then(|r| check_nothing_dropped(r, &changed_job_dirs));
            if self.queue().was_queue_bypassed {
                self.leased.reset();
            }
            self.end_batch(batch, reply.ok(), &result, sent);
            if result.is_err() {
                tokio::time::sleep(BATCH_RETRY_PAUSE).await;
            }
        }
    }

    fn end_batch(
        &self,
        taken: &Batch,
        reply: Option<BatchReply>,
        result: &Result<()>,
        sent: Instant,
    ) {
        let (mut state, now) = (self.queue(), Instant::now());
        (state.sent, state.denial_error) = (None, None);
        state.core.ended(taken, reply, sent, now);
        if let Err(error) = result {
            // All later batches are dropped, too, because no later change may exist without these
            // (R165).
            let mut dirs = BTreeSet::from_iter(changed_dirs(taken));
            while let Some(later) = state.core.queue.take() {
                dirs.extend(changed_dirs(&later));
                state.core.ended(&later, None, sent, now);
            }
            if !dirs.is_empty() {
                state.dirs_with_lost_changes = dirs;
                let first = state.lost.as_ref().map_or(taken.number, |lost| *lost.start());
                state.lost = Some(first..=state.core.queue.ended());
                state.note_loss(error);
            }
        }
        let ended = state.core.queue.ended();
        state.core.observer.pending.retain(|number, _| *number > ended);
        state.was_queue_bypassed &= !state.core.observer.pending.is_empty();
        self.start_tasks(&mut state);
        drop(state);
        self.batches.ended.notify_waiters();
    }

    /// Sends a batch of queued changes, and retries until the leader has applied or refused it.
    /// Gives up when no program uses this client any more.
    pub(crate) async fn send_batch(
        &self,
        op: &Op,
        mut dropped: Vec<(InodeId, u64)>,
    ) -> Result<BatchReply> {
        dropped.truncate(DROPPED_INODES_MAX);
        let (mut forgotten, purpose) =
            (Forgotten { dropped, recall_exempt: Vec::new() }, Purpose::Repeatable);
        let (mut ticket, mut in_doubt) = (self.ticket(purpose), None);
        loop {
            let (required_session_epoch, deadline) = (None, self.deadline());
            let how = SendOptions { purpose, required_session_epoch, deadline, reason: None };
            let is_used = || self.me.strong_count() > 1 && !self.session.is_closed();
            match self.send_until_decided(&mut ticket, op, how, &mut forgotten, &mut in_doubt).await
            {
                Ok((OpReply::Batched(done), _)) => return Ok(*done),
                Ok(_) => return Err(ClientError::Metadata("no batch in the reply".into())),
                // It is safe to send the batch again in a new session: the metadata log applies
                // each batch only once (R165).
                Err(ClientError::OutcomeLost(_) | ClientError::Fs(FsError::SessionExpired))
                    if is_used() => {}
                Err(e) if e.is_outage() && is_used() => tokio::time::sleep(BATCH_RETRY_PAUSE).await,
                Err(e) if e.is_client_refused() && is_used() && IS_SENDER.try_get().is_ok() => {
                    self.queue().denial_error = Some(e);
                    self.batches.ended.notify_waiters();
                    tokio::time::sleep(BATCH_RETRY_PAUSE).await;
                }
                Err(e) => return Err(e),
            }
        }
    }
}

/// Fails if the leader has dropped changes of a batch, unless they were in the directory of a job
/// that has ended (R87).
pub(crate) fn check_nothing_dropped(
    done: &BatchReply,
    changed_job_dirs: &BTreeSet<InodeId>,
) -> Result<()> {
    match done
        .applied
        .dirs_with_dropped_changes
        .iter()
        .find(|dir| done.applied.has_lost_changes || !changed_job_dirs.contains(dir))
    {
        Some(dir) => Err(FsError::Invalid(format!("directory {dir} takes no more changes")).into()),
        None => Ok(()),
    }
}

/// Returns recalled and idle delegations, until the client has none (R161, R162).
async fn return_delegations(shared: Weak<Shared>) {
    while let Some(shared) = shared.upgrade() {
        let open = {
            let mut state = shared.queue();
            state.is_return_task_running =
                state.core.needs_tending() && !shared.session.is_closed();
            if !state.is_return_task_running {
                return;
            }
            let (held, open) = (state.core.count(), state.core.tend(Instant::now()));
            // Sends the returns at once only if no delegation is left, or if a recall waits.
            // Otherwise the returns of idle delegations go with the client's next batch.
            let left = state.core.count();
            if left == 0 || left < held && state.has_recall {
                shared.send_now(&mut state);
            }
            state.has_recall &= state.core.is_returning();
            shared.start_tasks(&mut state);
            open
        };
        let take = async |(dir, file)| {
            let taken = shared.leased.take_handles(file).await;
            match &taken {
                Ok(()) => shared.queue().core.needs_no_handle(dir, file),
                Err(error) => tracing::debug!(%file, %error, "a new file has no handle yet"),
            }
            taken.is_ok()
        };
        let taken = futures::future::join_all(Vec::from_iter(open.into_iter().map(take))).await;
        if taken.contains(&true) {
            // A directory may have waited only for these handles.
            continue;
        }
        let _ =
            tokio::time::timeout(RETURN_POLL_INTERVAL, shared.batches.is_recalled.notified()).await;
    }
}
