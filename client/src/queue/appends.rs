//! Gives queued appends their place in the queue's order (docs/change/PROTOCOL.md, R272).
//!
//! They are in no batch, because they are sent as an open file's writes and commit
//! (`calls/queued_appends.rs`). That commit waits for the earlier batches. Each later change waits
//! here, so only one file at a time has queued appends.

use crate::Result;
use crate::base::error::ClientError;
use crate::queue::delegations::QueuedAppends;
use crate::queue::sender::BATCH_SEND_DELAY_MAX;
use crate::queue::state::{ChangeQueue, ClientDelegationTable};
use ebb_dataplane_protocol::InodeId;
use ebb_rpc::awake;
use std::time::Duration;

/// How often a call that waits for the queued appends checks its deadline.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl ChangeQueue<'_> {
    /// Calls `with` while the queue is locked, if appends to `file` may be queued. `with` also gets
    /// the file's directory.
    pub(crate) fn with_possible_log<T>(
        self,
        file: InodeId,
        with: impl FnOnce(&mut ClientDelegationTable, InodeId) -> Option<T>,
    ) -> Option<T> {
        let mut state = self.lock();
        let dir = state.delegations.dir_of_possible_log(file)?;
        self.delegation_time_left(&mut state, dir)?;
        if state.losses.has_lost_changes() || state.is_stopping {
            return None;
        }
        with(&mut state.delegations, dir)
    }

    /// Waits for more closes, as long as a batch with staged files does, or until a call waits for
    /// the queued appends. Then no further close joins them, and the caller must send them.
    pub(crate) async fn collect_appends(self) {
        let awaited = async {
            loop {
                let changed = self.shared.appends_changed_notify.notified();
                if self.lock().delegations.queued_appends.is_none_or(|appends| appends.is_due) {
                    return;
                }
                changed.await;
            }
        };
        let _ = tokio::time::timeout(BATCH_SEND_DELAY_MAX, awaited).await;
        self.make_appends_due();
    }

    /// Ends the queued appends, and wakes what waits for them. After an error they count as lost.
    pub(crate) fn end_queued_appends(self, sent: &Result<()>) {
        let mut state = self.lock();
        if let (Some(appends), Err(error)) = (state.delegations.queued_appends.take(), sent) {
            state.delegations.forget_possible_log(appends.file);
            if !appends.is_durable {
                state.record_loss_in([appends.dir, appends.file], error);
            }
        }
        drop(state);
        self.shared.appends_changed_notify.notify_waiters();
        self.shared.delegation_returner_wakeup.notify_one();
    }

    /// Has the kept open released at once.
    pub(super) fn make_appends_due(self) {
        self.lock().delegations.queued_appends.iter_mut().for_each(|all| all.is_due = true);
        self.shared.appends_changed_notify.notify_waiters();
    }

    /// Has the queued appends sent at once, unless they belong to the file `except`. Returns a
    /// future that waits for that. `None`: there is nothing to wait for.
    pub(super) fn expedite_appends(
        self,
        except: Option<InodeId>,
    ) -> Option<impl Future<Output = Result<()>>> {
        let awaited = {
            let mut state = self.lock();
            let appends = state.delegations.queued_appends.as_mut();
            let appends = appends.filter(|all| !all.is_durable && Some(all.file) != except)?;
            appends.is_due = true;
            appends.kept_open
        };
        self.shared.appends_changed_notify.notify_waiters();
        let is_awaited = move |appends: QueuedAppends| appends.kept_open == awaited;
        let mut deadline = self.connection.new_call_deadline();
        let mut written = self.connection.acknowledged_write_bytes();
        Some(async move {
            loop {
                let changed = self.shared.appends_changed_notify.notified();
                if !self.lock().delegations.queued_appends.is_some_and(is_awaited) {
                    return Ok(());
                }
                // The appends may wait behind the client's other writes (R264).
                let written_now = self.connection.acknowledged_write_bytes();
                if written_now > written {
                    (written, deadline) = (written_now, self.connection.new_call_deadline());
                } else if awake::Instant::now() >= self.connection.postponed(deadline) {
                    let why = "no reply for earlier appends, which may wait for a data node";
                    return Err(ClientError::Metadata(why.into()));
                }
                let _ = tokio::time::timeout(PROGRESS_POLL_INTERVAL, changed).await;
            }
        })
    }
}
