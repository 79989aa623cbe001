//! Logs the attributes of many fetched files with one command. They wait briefly for each other,
//! unless a call waits for one of them.

use super::Prefetcher;
use super::fetches::RunningFetch;
use crate::bucket::hydrate::HeadOutcome;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::FsResult;
use ebb_rpc::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};

/// The longest time that attributes wait for others.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(50);
/// Maximum number of files in one command. Further ones wait, and keep their places in the windows.
const BATCH_FILES_MAX: usize = 256;

/// The attributes that wait for the next command.
pub(super) struct UncommittedAttrs {
    batch: Mutex<Vec<(HeadOutcome, RunningFetch)>>,
    /// One permit for each place in `batch`.
    places: Semaphore,
    is_due: Notify,
    /// Held while a command is logged, so that the next batch grows meanwhile.
    committing: tokio::sync::Mutex<()>,
}

impl Default for UncommittedAttrs {
    fn default() -> Self {
        let (batch, is_due, committing) = Default::default();
        Self { batch, places: Semaphore::new(BATCH_FILES_MAX), is_due, committing }
    }
}

impl UncommittedAttrs {
    /// Makes the batch due if it has `inode`.
    pub(super) fn hurry(&self, inode: InodeId) {
        if self.batch.lock().iter().any(|(_, running)| running.inode == inode) {
            self.is_due.notify_one();
        }
    }
}

impl Prefetcher {
    /// Adds a file's attributes to the next command. `running` ends when that is applied.
    pub(super) async fn commit_soon(
        self: &Arc<Self>,
        outcome: HeadOutcome,
        running: RunningFetch,
    ) -> FsResult<()> {
        // The other names of a hard link need further HEADs, for which no other file may wait.
        if outcome.is_of_hard_link() {
            return self.bucket_manager.commit_head_outcomes(vec![outcome]).await.map(drop);
        }
        let uncommitted = &self.uncommitted;
        if let Ok(place) = uncommitted.places.acquire().await {
            place.forget();
        }
        let mut batch = uncommitted.batch.lock();
        if running.is_awaited() || batch.len() + 1 == BATCH_FILES_MAX {
            uncommitted.is_due.notify_one();
        }
        batch.push((outcome, running));
        if batch.len() == 1 {
            tokio::spawn(Arc::clone(self).commit_batch());
        }
        Ok(())
    }

    async fn commit_batch(self: Arc<Self>) {
        let uncommitted = &self.uncommitted;
        let _ = tokio::time::timeout(BATCH_DELAY_MAX, uncommitted.is_due.notified()).await;
        let _committing = uncommitted.committing.lock().await;
        let batch = std::mem::take(&mut *uncommitted.batch.lock());
        uncommitted.places.add_permits(batch.len());
        let (outcomes, _running): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        if let Err(error) = self.bucket_manager.commit_head_outcomes(outcomes).await {
            tracing::debug!(%error, "prefetched attributes are lost");
        }
    }
}
