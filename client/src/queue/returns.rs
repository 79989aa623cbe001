//! Gives delegations back to the leader when they are recalled or idle
//! (docs/change/PROTOCOL.md, R161 and R162). `delegations/policy.rs` decides which.

use crate::queue::link::ClusterLink;
use crate::queue::state::{ChangeQueue, QueueState};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::batch::ALL_DELEGATED_DIRS_WILDCARD;
use std::sync::Weak;
use std::time::{Duration, Instant};

/// Interval at which the client checks whether a delegation is idle or recalled, and so must be
/// returned.
const DELEGATION_RETURN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a sync waits for the return of all delegations. The return goes on after that.
const DELEGATION_RETURN_TIMEOUT: Duration = Duration::from_secs(10);

impl ChangeQueue<'_> {
    /// Handles the recall of the delegations of `dirs` by the leader of a metadata shard: starts to
    /// return them.
    pub(crate) fn handle_recalls(self, shard: u8, dirs: &[InodeId]) {
        if !dirs.is_empty() {
            self.make_appends_due();
            let mut state = self.lock();
            dirs.iter().for_each(|dir| state.delegations.handle_recall(shard, *dir));
            state.has_pending_delegation_recall = true;
            self.expedite_queued_batches(&mut state);
            self.start_tasks(&mut state);
            self.shared.delegation_returner_wakeup.notify_one();
        }
    }

    /// Returns all delegations, and waits until the leader knows that (R161). A failure is no
    /// error: it only makes other clients wait longer.
    pub(crate) async fn return_all_delegations(self) {
        let shard = self.lock().delegations.shard_with_unreturned_delegations();
        if let Some(shard) = shard {
            self.handle_recalls(shard, &[ALL_DELEGATED_DIRS_WILDCARD]);
        }
        let deadline = ebb_rpc::awake::Instant::now() + DELEGATION_RETURN_TIMEOUT;
        let last_batch = loop {
            let batch_ended = self.shared.batch_ended_notify.notified();
            {
                let delegations = &self.lock().delegations;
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

    /// Makes the sender task send all queued change batches at once, instead of first collecting
    /// more changes.
    fn expedite_queued_batches(self, state: &mut QueueState) {
        state.highest_awaited_batch_number =
            state.delegations.batch_queue.last_created_batch_number();
        self.shared.sender_wakeup.notify_one();
    }

    /// Tells the leader that `file` in `dir` is open, so that the delegation of `dir` can end.
    /// Returns whether that has worked.
    async fn open_at_leader(self, dir: InodeId, file: InodeId) -> bool {
        let opened = self.shared.metadata_cache.acquire_leader_handles(file).await;
        match &opened {
            Ok(()) => self.lock().delegations.untrack_open_unknown_to_leader(dir, file),
            Err(error) => tracing::debug!(%file, %error, "a new file has no handle yet"),
        }
        opened.is_ok()
    }
}

/// The background task that gives directory delegations back to the metadata leader when they are
/// recalled or idle (R161). A delegation is given back through the change queue, behind the changes
/// in its directory (R162). The task ends when the client has no delegation left, and no count of
/// recent changes in a directory that must still expire.
pub(super) async fn run_delegation_return_loop(connection: Weak<dyn ClusterLink>) {
    while let Some(connection) = connection.upgrade() {
        let queue = ChangeQueue::of(&*connection);
        let open = {
            let mut state = queue.lock();
            state.is_delegation_returner_running =
                state.delegations.needs_periodic_maintenance() && !connection.is_session_closed();
            if !state.is_delegation_returner_running {
                return;
            }
            let held = state.delegations.delegated_dir_count();
            let open = state.delegations.return_due_and_list_blocking_opens(Instant::now());
            // Giving a delegation back is an entry in the change queue. Send the queue at once if
            // no delegation is left, or if the leader has recalled a delegation and may be waiting.
            // Otherwise the entry goes out with the client's next change batch.
            let left = state.delegations.delegated_dir_count();
            if left == 0 || left < held && state.has_pending_delegation_recall {
                queue.expedite_queued_batches(&mut state);
            }
            state.has_pending_delegation_recall &= state.delegations.is_returning_any_delegation();
            queue.start_tasks(&mut state);
            open
        };
        let opens =
            Vec::from_iter(open.into_iter().map(|(dir, file)| queue.open_at_leader(dir, file)));
        if futures::future::join_all(opens).await.contains(&true) {
            // A delegation can be given back only when all open files in its directory have handles
            // at the metadata leader. Some files have just got their handles, so check again
            // without a pause.
            continue;
        }
        let _ = tokio::time::timeout(
            DELEGATION_RETURN_POLL_INTERVAL,
            queue.shared.delegation_returner_wakeup.notified(),
        )
        .await;
    }
}
