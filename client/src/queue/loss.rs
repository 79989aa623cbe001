//! Reports queued changes that will never be applied, although their calls have returned success
//! (docs/change/PROTOCOL.md, R165).
//!
//! After such a loss, changes and syncs fail. A library fails them for good. A mount fails them for
//! 5 s, and for another 5 s from the first change or sync in each affected directory.

use crate::Result;
use crate::base::error::ClientError;
use crate::journal::call::Syscall;
use crate::journal::file::{DATA_LOSS_NOTE, Journal, JournalRecordGuard, TakeoverNote};
use crate::journal::saved::ClientJournalRecord;
use crate::queue::state::QueueState;
use ebb_dataplane_protocol::InodeId;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// After a mount has lost queued changes, all its metadata changes and syncs return an error for
/// this long. The period begins when the first system call gets the error.
const WRITE_BACK_ERROR_REPORTING_PERIOD: Duration = Duration::from_secs(5);
/// Maximum number of directories that keep an unreported loss of queued changes when more changes
/// are lost. Beyond it, only the directories of the newest loss report an error.
const DIRS_WITH_WRITE_BACK_ERROR_MAX: usize = 100_000;

/// The record that queued changes were lost, after their system calls had already returned success.
struct MetadataWriteBackFailure {
    error: ClientError,
    /// When a system call first failed with `error`. `None` if no system call has received that
    /// error yet.
    first_returned_to_caller_at: Option<Instant>,
    _journal_record: Option<JournalRecordGuard>,
}

/// What this client has lost, and which programs must still be told.
#[derive(Default)]
pub(crate) struct Losses {
    journal: Option<Arc<Journal>>,
    /// While this is set, changes and syncs fail.
    lost_changes: Option<MetadataWriteBackFailure>,
    /// Whether queued changes or a closed file's writes were ever lost. This is never cleared.
    has_ever_lost_data: bool,
    /// Tells the mount's next server process of that loss.
    loss_note: Option<TakeoverNote>,
    /// Directories in which queued changes were lost, and in which no call has reported that loss
    /// yet. Also has the files whose queued appends were lost.
    dirs_with_write_back_error: BTreeSet<InodeId>,
    /// The numbers of the change batches that were lost, from the first to the last. A batch is
    /// lost if the metadata leader has not applied all its changes, or if it was queued behind such
    /// a batch.
    failed_change_batch_numbers: Option<RangeInclusive<u64>>,
}

impl Losses {
    pub(super) fn new(journal: Option<Arc<Journal>>) -> Self {
        Self { journal, ..Self::default() }
    }

    /// Remembers for the rest of the mount's life that something was lost.
    pub(crate) fn record_data_loss(&mut self) {
        self.has_ever_lost_data = true;
        if let Some(journal) = &self.journal {
            self.loss_note.get_or_insert_with(|| journal.add_takeover_note(DATA_LOSS_NOTE));
        }
    }

    pub(crate) fn has_ever_lost_data(&self) -> bool {
        self.has_ever_lost_data
    }

    /// Whether changes and syncs fail now, because queued changes were lost.
    pub(crate) fn has_lost_changes(&self) -> bool {
        self.lost_changes.is_some()
    }

    pub(crate) fn is_batch_lost(&self, batch_number: u64) -> bool {
        self.failed_change_batch_numbers.as_ref().is_some_and(|lost| lost.contains(&batch_number))
    }

    /// Returns the error that the current change or sync must report, if there is one.
    pub(super) fn report_to_caller(&mut self) -> Result<()> {
        // After queued changes were lost, a program that uses the client library gets the error
        // until it reconnects. A mount can't reconnect, and also serves unrelated programs. So a
        // mount clears the error after `WRITE_BACK_ERROR_REPORTING_PERIOD`. `Syscall::current()` is
        // set only in a mount.
        self.lost_changes.take_if(|failure| {
            Syscall::current().is_some()
                && failure.first_returned_to_caller_at.get_or_insert(Instant::now()).elapsed()
                    > WRITE_BACK_ERROR_REPORTING_PERIOD
        });
        self.lost_changes.as_ref().map_or(Ok(()), |failure| Err(failure.error.clone()))
    }
}

impl QueueState {
    /// Records that queued metadata changes will never be applied, so that later changes and syncs
    /// fail. Call this before the changes are erased from the mount's journal, so that a crash in
    /// between can't hide the loss.
    pub(crate) fn record_lost_changes(&mut self, error: &ClientError) {
        tracing::error!(%error, "the last changes of this client may be lost");
        self.losses.record_data_loss();
        let last_batch = self.delegations.batch_queue.last_answered_or_failed_batch();
        let record = ClientJournalRecord::ChangesLost(last_batch);
        self.losses.lost_changes = Some(MetadataWriteBackFailure {
            error: ClientError::ChangesLost(error.to_string()),
            first_returned_to_caller_at: None,
            _journal_record: self.losses.journal.as_ref().map(|j| j.add_record(&record)),
        });
    }

    /// Records the loss of the batches from `first_batch` to the last one that has ended. They had
    /// changes in `dirs`.
    pub(super) fn record_lost_batches(
        &mut self,
        first_batch: u64,
        dirs: BTreeSet<InodeId>,
        error: &ClientError,
    ) {
        let losses = &mut self.losses;
        let earlier = losses.failed_change_batch_numbers.as_ref();
        let first = earlier.map_or(first_batch, |lost| *lost.start());
        let last = self.delegations.batch_queue.last_answered_or_failed_batch();
        losses.failed_change_batch_numbers = Some(first..=last);
        self.record_loss_in(dirs, error);
    }

    /// Records the loss of changes in `places`: directories, or a file with queued appends.
    pub(crate) fn record_loss_in(
        &mut self,
        places: impl IntoIterator<Item = InodeId>,
        error: &ClientError,
    ) {
        let unreported = &mut self.losses.dirs_with_write_back_error;
        if unreported.len() > DIRS_WITH_WRITE_BACK_ERROR_MAX {
            unreported.clear();
        }
        unreported.extend(places);
        self.record_lost_changes(error);
    }

    /// If queued metadata changes in `dir` were lost, makes the client's next metadata change or
    /// sync return an error. This happens once for each affected directory. One error for the whole
    /// mount would not be enough: an unrelated program might receive the error, and the affected
    /// program would never learn of the loss.
    pub(crate) fn report_loss_in_dir(&mut self, dir: InodeId) {
        if self.losses.dirs_with_write_back_error.remove(&dir) {
            self.record_lost_changes(&ClientError::UnsyncedLost);
        }
    }
}
