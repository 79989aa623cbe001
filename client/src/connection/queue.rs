//! The queue of small new files, and the calls that wait behind it (docs/PROTOCOL.md, R143).
//! [`crate::calls::put`] fills it, and sends its batches.

use crate::Result;
use crate::base::error::ClientError;
use ebb_metaplane_protocol::batch::Queue;
use ebb_rpc::awake::Instant;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

tokio::task_local! {
    /// Set in the task that sends the batches. Its own requests must not wait behind them.
    pub(crate) static IS_SENDER: ();
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) queue: Queue,
    /// A task sends the batches, until the queue is empty.
    pub(crate) has_sender: bool,
    /// The entries up to this one leave at once, because a call waits for them.
    pub(crate) awaited: u64,
    /// When the batch in flight was sent.
    pub(crate) sent: Option<Instant>,
    /// Until then the metadata plane counts as having no room for bodies: outside of jobs, and in.
    pub(crate) full_until: [Option<Instant>; 2],
    /// Why a file was lost. From then on each change and each sync fails.
    pub(crate) failure: Option<ClientError>,
}

/// See the head of this file.
#[derive(Default)]
pub(crate) struct Batches {
    state: Mutex<State>,
    /// Wakes the sender.
    pub(crate) is_due: Notify,
    pub(crate) ended: Notify,
}

impl Batches {
    pub(crate) fn new(is_of_token: bool) -> Self {
        let state = State { queue: Queue::new(is_of_token), ..State::default() };
        Self { state: Mutex::new(state), ..Self::default() }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the metadata plane has all files that were queued so far.
    pub(crate) async fn behind(&self, deadline: Instant) -> Result<()> {
        let pushed = {
            let state = self.state();
            let (pushed, ended) = state.queue.progress();
            if pushed == ended && state.failure.is_none() || IS_SENDER.try_get().is_ok() {
                return Ok(());
            }
            pushed
        };
        Box::pin(self.wait_for(pushed, deadline)).await
    }

    /// Waits until the batch of an entry has ended. Fails if a file was lost.
    pub(crate) async fn wait_for(&self, entry: u64, deadline: Instant) -> Result<()> {
        {
            let mut state = self.state();
            state.awaited = state.awaited.max(entry);
        }
        self.is_due.notify_one();
        loop {
            let ended = self.ended.notified();
            {
                let state = self.state();
                match &state.failure {
                    Some(error) => return Err(error.clone()),
                    None if state.queue.progress().1 >= entry => return Ok(()),
                    None if Instant::now() >= deadline => {
                        return Err(ClientError::Metadata("no reply for earlier puts".into()));
                    }
                    None => {}
                }
            }
            let _ = tokio::time::timeout(deadline.left(), ended).await;
        }
    }
}
