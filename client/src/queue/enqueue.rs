//! The queue's only entrance. Each call that may be queued comes through
//! [`ChangeQueue::try_enqueue`], which is also the only place that recognises a resent one (R133).

use crate::Result;
use crate::journal::call::{Syscall, check_interrupt_before_modifying_fs, run_interruptible};
use crate::queue::delegations::{BatchId, MonotonicAndWallTime, QueueChangeOutcome};
use crate::queue::state::{ChangeQueue, ClientDelegationTable, QueueState};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::Attr;
use ebb_metaplane_protocol::touches::NameInDir;
use std::time::{Duration, Instant};

/// If the metadata leader hasn't answered the change batch in flight for this long, new metadata
/// changes block instead of being queued.
const BATCH_REPLY_BACKPRESSURE_THRESHOLD: Duration = Duration::from_millis(100);

/// What a call wants to change.
#[derive(Clone, Copy)]
pub(crate) enum ChangeTarget<'a> {
    /// The attributes or the content of this inode.
    Inode(InodeId),
    /// An entry of this directory, which the call creates or removes.
    EntryOf(InodeId),
    /// The name of a file.
    Rename { from: NameInDir<'a>, to_dir: InodeId },
}

impl ChangeTarget<'_> {
    /// The inode that a delegation must cover.
    fn inode(self) -> InodeId {
        match self {
            Self::Inode(inode) | Self::EntryOf(inode) => inode,
            Self::Rename { from, .. } => from.dir,
        }
    }
}

/// Whether a call's change is in the queue.
pub(crate) enum Enqueued {
    /// It is now. These are the attributes of the inode that was created, changed or removed.
    Now(Attr, BatchId),
    /// The mount's previous server process has queued it, and died before its reply. This is the
    /// inode that was created, renamed or removed. Never the result for [`ChangeTarget::Inode`].
    BeforeCrash(InodeId),
    /// It isn't, so the caller must send the change to the leader.
    No,
}

impl Enqueued {
    pub(crate) fn is_queued(&self) -> bool {
        !matches!(self, Self::No)
    }
}

impl ChangeQueue<'_> {
    /// Tries to make a change of `target` locally, and to queue it for the leader.
    ///
    /// The closure `decide` checks and queues the change, under the queue's lock. It is retried
    /// after a wait while the queue is full. Without `may_queue` it is never called, and this
    /// function only finds out whether the change was queued before a crash.
    pub(crate) async fn try_enqueue(
        self,
        target: ChangeTarget<'_>,
        may_queue: bool,
        mut decide: impl FnMut(&mut ClientDelegationTable, MonotonicAndWallTime) -> QueueChangeOutcome,
    ) -> Result<Enqueued> {
        // The mount's dead server process may have queued the change of a resent call. The takeover
        // has sent that change. The journal has the system calls only of changes of names.
        let resent = Syscall::current().filter(|call| call.is_resent_by_kernel);
        if let Some(call) = &resent
            && !matches!(target, ChangeTarget::Inode(_))
            && let Some(inode) =
                call.with_resent_syscall_progress(|earlier| earlier.inode_of_queued_change)
        {
            return Ok(Enqueued::BeforeCrash(inode));
        }
        if !may_queue {
            return Ok(Enqueued::No);
        }
        if let Some(appends_sent) = self.expedite_appends(None).map(Box::pin) {
            run_interruptible(appends_sent).await?;
        }
        self.prepare_dir_of(target).await?;
        if resent.is_some() {
            // The dead process may have sent the change to the leader, so queueing it could apply
            // it twice. The caller must send it, too, and then gets the first reply.
            return Ok(Enqueued::No);
        }
        loop {
            let (outcome, newest_batch) = {
                let mut state = self.lock();
                let outcome = self.try_enqueue_once(&mut state, target, &mut decide);
                (outcome, state.delegations.newest_batch())
            };
            match outcome {
                QueueChangeOutcome::Queued(attr) => return Ok(Enqueued::Now(attr, newest_batch)),
                QueueChangeOutcome::SendToLeader => return Ok(Enqueued::No),
                QueueChangeOutcome::RetryAfterBatch(batch) => {
                    let inode = target.inode();
                    let must_wait =
                        |state: &mut QueueState| state.delegations.is_under_delegation(inode);
                    let deadline = self.connection.new_call_deadline();
                    let ended = self.wait_for_batch_reply(batch, must_wait, deadline);
                    Box::pin(run_interruptible(ended)).await?;
                }
            }
        }
    }

    /// Counts a change in the directory that gains or loses a name, and asks for its delegation
    /// after enough of them (R160).
    async fn prepare_dir_of(self, target: ChangeTarget<'_>) -> Result<()> {
        let (dir, source) = match target {
            ChangeTarget::EntryOf(dir) => (dir, None),
            ChangeTarget::Rename { from, to_dir } if to_dir != from.dir => {
                self.lock().report_loss_in_dir(to_dir);
                (to_dir, Some(from))
            }
            ChangeTarget::Rename { .. } | ChangeTarget::Inode(_) => return Ok(()),
        };
        self.request_delegation(|delegations, now| {
            if source.is_some_and(|source| !delegations.holds_file(source, now)) {
                return None;
            }
            delegations.request_delegation_if_busy_dir(dir, now)
        })
        .await
    }

    fn try_enqueue_once(
        self,
        state: &mut QueueState,
        target: ChangeTarget<'_>,
        decide: impl FnOnce(&mut ClientDelegationTable, MonotonicAndWallTime) -> QueueChangeOutcome,
    ) -> QueueChangeOutcome {
        let inode = target.inode();
        let monotonic = Instant::now();
        state.report_loss_in_dir(inode);
        let can_queue = !state.losses.has_lost_changes()
            && !state.is_stopping
            && state.delegations.is_under_delegation(inode);
        if !can_queue || self.delegation_time_left(state, inode).is_none() {
            return QueueChangeOutcome::SendToLeader;
        }
        if state.is_in_flight_batch_older_than(BATCH_REPLY_BACKPRESSURE_THRESHOLD) {
            let batch = state.delegations.batch_queue.next_batch_to_end();
            return QueueChangeOutcome::RetryAfterBatch(batch);
        }
        let now = MonotonicAndWallTime { monotonic, wall_clock: crate::base::now() };
        let decided = match target {
            ChangeTarget::EntryOf(dir)
                if !state.delegations.is_dir_delegated(dir)
                    || check_interrupt_before_modifying_fs().is_err() =>
            {
                QueueChangeOutcome::SendToLeader
            }
            _ => decide(&mut state.delegations, now),
        };
        if let QueueChangeOutcome::Queued(Attr { is_in_job_dir: true, .. }) = decided
            && let Some(pending) = state.pending_batches_mut().values_mut().next_back()
        {
            pending.modified_temporary_dirs.insert(pending.last_changed_dir);
        }
        self.start_tasks(state);
        decided
    }

    /// Asks the metadata leader for directory delegations if they are needed, and waits for the
    /// answer. Does nothing if the change batch in flight has been unanswered for one second.
    ///
    /// The closure `request` decides. If it wants delegations, it adds them to a change batch in
    /// the queue, and returns the number of that batch. This function then waits for the leader's
    /// reply to the batch.
    pub(crate) async fn request_delegation(
        self,
        request: impl FnOnce(&mut ClientDelegationTable, Instant) -> Option<u64>,
    ) -> Result<()> {
        let batch = {
            let mut state = self.lock();
            if state.is_stalled() {
                return Ok(());
            }
            let batch = request(&mut state.delegations, Instant::now());
            self.start_tasks(&mut state);
            batch
        };
        let Some(batch) = batch else { return Ok(()) };
        let deadline = self.connection.new_call_deadline();
        Box::pin(run_interruptible(self.wait_for_batch_reply(batch, |_| true, deadline))).await
    }

    /// From now on, no change is queued.
    pub(crate) fn stop_queueing(self) {
        self.lock().is_stopping = true;
    }
}
