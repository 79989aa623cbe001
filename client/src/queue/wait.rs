//! Lets calls wait for the queue. A batch for which a call waits is sent at once.
//!
//! | the call | waits for |
//! |---|---|
//! | a queued change by path, and the close of a new file | its batch ([`ChangeQueue::wait_until_durable`]), except with `nowsync` |
//! | the create of an open file; with `nowsync` each queued change | nothing, unless the queue is full, or its batch in flight is 100 ms old or asks for a delegation: then for the reply to that batch (`enqueue.rs`) |
//! | a change that asks for a delegation | the reply to the batch with that request (`enqueue.rs`) |
//! | an fsync, and a change that is sent directly | all queued changes. It fails if one was lost ([`ChangeQueue::sync`]) |
//! | an open, a request for a grant, a query | all queued changes ([`ChangeQueue::wait_for_queued_batches`]). A query that they don't affect passes them (R255) |
//! | the close of a file whose bytes can't be queued | the queue, as the open and the commit that it sends do, and the data nodes (`FileSystem::flush`) |
//! | each change, queued or not, and each fsync | with `nowsync`, also the queued appends (`appends.rs`) |
//!
//! When a batch has had no reply for a second, the queue is *stalled*. Requests to other shards
//! then pass it. So do grants of files that it doesn't change, if it waits for nodes (R143, R254).

use crate::Result;
use crate::base::error::ClientError;
use crate::queue::delegations::BatchId;
use crate::queue::sender::is_sender_task;
use crate::queue::state::{ChangeQueue, QueueState};
use ebb_dataplane_protocol::{InodeId, RequestId};
use ebb_metaplane_protocol::Op;
use ebb_rpc::awake;
use std::time::Duration;

/// Requests to the metadata leader normally wait until the client's queued changes are applied. If
/// a change batch has been unanswered for this long, the requests that don't depend on the queued
/// changes stop waiting.
const BATCH_REPLY_STALL_THRESHOLD: Duration = Duration::from_secs(1);

impl QueueState {
    pub(super) fn is_stalled(&self) -> bool {
        self.is_in_flight_batch_older_than(BATCH_REPLY_STALL_THRESHOLD)
    }
}

impl ChangeQueue<'_> {
    /// Waits until the metadata leader has answered all change batches that are queued now.
    ///
    /// Once a batch has been unanswered for one second, the wait goes on only while the queue has
    /// changes for the metadata shard `shard`. If `shard` is `None`, changes for any shard count.
    ///
    /// `read_inodes` has the files of a request that only asks for a grant, or releases handles. If
    /// the queue may be waiting for data nodes, such a request waits only for changes of these
    /// files (R254).
    pub(crate) async fn wait_for_queued_batches(
        self,
        shard: Option<u8>,
        read_inodes: Option<&[InodeId]>,
        deadline: awake::Instant,
    ) -> Result<()> {
        let last = {
            let queue = &self.lock().delegations.batch_queue;
            (!queue.is_empty()).then(|| queue.last_created_batch_number())
        };
        let Some(last) = last.filter(|_| !is_sender_task()) else {
            return Ok(());
        };
        let must_wait = |state: &mut QueueState| {
            let pending = state.pending_batches();
            let needs_nodes = pending.values().next().is_some_and(|p| !p.staged_files.is_empty());
            let must_wait = pending.values().any(|p| {
                let is_affected = match read_inodes.filter(|_| needs_nodes) {
                    Some(inodes) => inodes.iter().any(|inode| p.changed_items.affects(*inode)),
                    None => !p.changed_items.is_empty(),
                };
                is_affected && shard.is_none_or(|shard| shard == p.shard)
            });
            state.has_request_bypassed_queue |=
                !must_wait && shard.is_some() && self.connection.shard_count() > 1;
            must_wait
        };
        Box::pin(self.wait_for_batch_reply(last, must_wait, deadline)).await
    }

    /// Waits until all metadata changes that the client has queued for the leader are durable.
    /// Fails if an earlier queued change was refused or could not be delivered, because later
    /// changes must not be applied without it.
    pub(crate) async fn sync(self, deadline: awake::Instant) -> Result<()> {
        self.sync_except_appends_to(None, deadline).await
    }

    /// Sends `batch` at once, and waits until it is durable (R289). After an error the batch stays
    /// in the queue, so its changes may still happen.
    pub(crate) async fn wait_until_durable(self, batch: BatchId) -> Result<()> {
        let deadline = self.connection.new_call_deadline();
        Box::pin(self.wait_for_batch_reply(batch.number, |_| true, deadline)).await?;
        let state = self.lock();
        if state.losses.is_batch_lost(batch.number) {
            return Err(ClientError::ChangesLost(
                "the leader has dropped this call's batch".into(),
            ));
        }
        // A late change gives way to those of other clients, and the reply doesn't say so (R166).
        match state.late_batches.as_ref().is_some_and(|late| late.contains(&batch.number)) {
            true => Err(ClientError::OutcomeLost(RequestId::without_sequence(batch.session))),
            false => Ok(()),
        }
    }

    /// Like [`Self::sync`], before `op` is sent. A commit or a truncate passes the queued appends
    /// to its own file: they need the lock that it holds, and that lock orders them.
    pub(crate) async fn sync_before(self, op: &Op, deadline: awake::Instant) -> Result<()> {
        let own_file = match op {
            Op::Commit(commit) => Some(commit.inode),
            Op::SetAttr { inode, .. } | Op::Open { inode, .. } => Some(*inode),
            _ => None,
        };
        self.sync_except_appends_to(own_file, deadline).await
    }

    async fn sync_except_appends_to(
        self,
        file: Option<InodeId>,
        deadline: awake::Instant,
    ) -> Result<()> {
        if let Some(appends_sent) = self.expedite_appends(file).map(Box::pin) {
            appends_sent.await?;
        }
        self.wait_for_queued_batches(None, None, deadline).await?;
        self.lock().losses.report_to_caller()
    }

    /// Waits until the metadata leader has answered the change batch with the number `batch`. Fails
    /// at `deadline`.
    ///
    /// If the batch in flight has been unanswered for one second, `must_wait` decides whether the
    /// caller really depends on the queue. If it returns false, this function returns `Ok` without
    /// the answer.
    pub(super) async fn wait_for_batch_reply(
        self,
        batch: u64,
        must_wait: impl Fn(&mut QueueState) -> bool,
        deadline: awake::Instant,
    ) -> Result<()> {
        let mut has_waited = false;
        loop {
            let ended = self.shared.batch_ended_notify.notified();
            {
                let mut state = self.lock();
                if state.delegations.batch_queue.last_answered_or_failed_batch() >= batch
                    || state.is_stalled() && !must_wait(&mut state)
                {
                    return Ok(());
                }
                state.highest_awaited_batch_number = state.highest_awaited_batch_number.max(batch);
                if let Some(denial_error) = state.batch_auth_error.clone().filter(|_| has_waited) {
                    return Err(denial_error);
                }
            }
            let deadline = self.connection.postponed(deadline);
            if awake::Instant::now() >= deadline {
                let why = "no reply for earlier changes, which may also wait for a data node";
                return Err(ClientError::Metadata(why.into()));
            }
            self.shared.sender_wakeup.notify_one();
            let _ = tokio::time::timeout(
                deadline.time_remaining().min(BATCH_REPLY_STALL_THRESHOLD),
                ended,
            )
            .await;
            has_waited = true;
        }
    }
}
