//! The queue of batches of changes that the metadata plane has not confirmed yet. Batches are sent
//! in order, one at a time.

use ebb_dataplane_protocol::{InlineData, InodeId, SessionId};
use ebb_metaplane_protocol::attr::UnixNanos;
use ebb_metaplane_protocol::batch::{
    CHANGES_PER_BATCH_MAX, ChangeBatch, DelegatedChange, DelegatedChangeKind, DelegationRequest,
};
use ebb_metaplane_protocol::staging::STAGED_FILES_PER_BATCH_MAX;
use std::collections::VecDeque;

/// Maximum number of batches of metadata changes in the client's queue, including the batch in
/// flight. At the limit, new changes wait.
const QUEUED_BATCHES_MAX: usize = 3;
/// Maximum total size in bytes of the staged files that one batch commits. The client keeps these
/// bytes in its memory until the batch has its reply.
const STAGED_BYTES_PER_BATCH_MAX: usize = 8 << 20;

/// Names a batch, and the session in which it was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchId {
    pub(crate) session: SessionId,
    pub(crate) number: u64,
}

/// What some changes count towards the limits of a batch.
#[derive(Clone, Copy, Debug, Default)]
struct BatchLoad {
    bytes: usize,
    staged_files: usize,
    staged_bytes: usize,
}

impl BatchLoad {
    fn with(self, change: &DelegatedChange) -> Self {
        Self {
            bytes: self.bytes + change.encoded_bytes_max(),
            staged_files: self.staged_files + usize::from(change.staged_bytes().is_some()),
            staged_bytes: self.staged_bytes + change.staged_bytes().unwrap_or(0),
        }
    }
}

/// The batches of changes in delegated directories that wait to be sent, and the number of the
/// batch in flight.
#[derive(Debug)]
pub struct ChangeBatchQueue {
    unsent_batches: VecDeque<ChangeBatch>,
    /// The sum over all changes that were added to the newest batch in `unsent_batches`. This is an
    /// upper bound, because the batch may combine several changes of one inode.
    last_batch_load: BatchLoad,
    batch_bytes_max: usize,
    /// The number of the newest batch of metadata changes that this queue has created. Batches are
    /// numbered consecutively, so this number is never below `last_sent_batch_number` or
    /// `last_answered_or_failed_batch`.
    last_created_batch_number: u64,
    last_sent_batch_number: u64,
    last_answered_or_failed_batch: u64,
}

impl ChangeBatchQueue {
    /// Creates an empty queue. Its batches are numbered from `last + 1`, and each has at most
    /// `batch_bytes_max` bytes.
    pub fn new(last: u64, batch_bytes_max: usize) -> Self {
        Self {
            unsent_batches: VecDeque::new(),
            last_batch_load: BatchLoad::default(),
            batch_bytes_max,
            last_created_batch_number: last,
            last_sent_batch_number: last,
            last_answered_or_failed_batch: last,
        }
    }

    /// Returns the batch to which `changes` are to be added: the newest unsent batch if they all
    /// fit, otherwise a new batch.
    pub(super) fn batch_with_room_for(
        &mut self,
        session: SessionId,
        shard: u8,
        changes: &[&DelegatedChange],
    ) -> &mut ChangeBatch {
        let load = changes.iter().copied().fold(self.last_batch_load, BatchLoad::with);
        let fits = self.unsent_batches.back().is_some_and(|batch| {
            (batch.session, batch.shard) == (session, shard)
                && batch.delegation_request.dirs.is_empty()
                && batch.changes.len() + changes.len() <= CHANGES_PER_BATCH_MAX
                && load.bytes <= self.batch_bytes_max
                && load.staged_files <= STAGED_FILES_PER_BATCH_MAX
                && load.staged_bytes <= STAGED_BYTES_PER_BATCH_MAX
        });
        if !fits {
            self.last_created_batch_number += 1;
            self.last_batch_load = BatchLoad::default();
            let batch = ChangeBatch {
                session,
                shard,
                batch_number: self.last_created_batch_number,
                ..ChangeBatch::default()
            };
            self.unsent_batches.push_back(batch);
        }
        self.unsent_batches.back_mut().expect("a batch waits")
    }

    /// Adds a metadata change to the newest unsent batch, or to a new batch if it doesn't fit.
    /// First calls the hook `on_change` with the chosen batch and the change, so that the caller
    /// can update its cache and its journal.
    pub(super) fn push_change(
        &mut self,
        session: SessionId,
        shard: u8,
        change: DelegatedChange,
        on_change: impl FnOnce(&ChangeBatch, &DelegatedChange),
    ) {
        on_change(self.batch_with_room_for(session, shard, &[&change]), &change);
        self.last_batch_load = self.last_batch_load.with(&change);
        self.unsent_batches.back_mut().expect("a batch waits").push(change);
    }

    /// Finds the first change of `file` that could carry its content, in a batch that hasn't left.
    /// Returns the change's ctime and inline data.
    pub(super) fn content_slot(
        &mut self,
        file: InodeId,
    ) -> Option<(UnixNanos, &mut Option<InlineData>)> {
        let changes = self.unsent_batches.iter_mut().flat_map(|batch| &mut batch.changes);
        changes.filter(|change| change.inode == file).find_map(|change| match &mut change.kind {
            DelegatedChangeKind::Make { stat, inline_data, .. }
            | DelegatedChangeKind::Set { stat, inline_data, .. } => Some((stat.ctime, inline_data)),
            _ => None,
        })
    }

    /// Asks the metadata leader for the directory delegations in `wanted`. The request travels with
    /// the newest unsent batch of queued metadata changes, or in a new batch. The leader answers
    /// the request in its reply to that batch.
    pub(super) fn request_delegations(
        &mut self,
        session: SessionId,
        shard: u8,
        wanted: DelegationRequest,
    ) {
        self.batch_with_room_for(session, shard, &[]).delegation_request = wanted;
    }

    /// Takes the next batch of queued metadata changes, for sending to the leader. Returns `None`
    /// if there is no unsent batch, or the previous batch has no reply yet.
    pub fn take_next_batch(&mut self) -> Option<ChangeBatch> {
        let next = self
            .unsent_batches
            .pop_front_if(|_| self.last_sent_batch_number == self.last_answered_or_failed_batch)?;
        debug_assert_eq!(
            next.batch_number,
            self.last_sent_batch_number + 1,
            "R143: a batch leaves out of order"
        );
        self.last_sent_batch_number = next.batch_number;
        Some(next)
    }

    /// Records that the metadata leader has answered the change batch in flight, or that the client
    /// has given up sending it.
    pub(super) fn finish_batch_in_flight(&mut self) {
        self.last_answered_or_failed_batch = self.last_sent_batch_number;
    }

    /// Returns the number of the newest batch of metadata changes that this queue has created.
    pub fn last_created_batch_number(&self) -> u64 {
        self.last_created_batch_number
    }

    /// Returns the number of the last change batch that the metadata leader has answered, or that
    /// the client has given up sending.
    pub fn last_answered_or_failed_batch(&self) -> u64 {
        self.last_answered_or_failed_batch
    }

    /// Returns the number of the batch that the metadata leader will answer next.
    pub(crate) fn next_batch_to_end(&self) -> u64 {
        self.last_answered_or_failed_batch + 1
    }

    /// Whether each batch was answered or given up.
    pub(crate) fn is_empty(&self) -> bool {
        self.last_created_batch_number == self.last_answered_or_failed_batch
    }

    /// Whether the oldest unsent change batch is complete, so that there is no reason to delay it.
    /// A batch takes no more changes once a later batch exists.
    pub fn has_full_batch(&self) -> bool {
        self.unsent_batches.len() > 1
    }

    /// Whether a batch is in flight: it was taken for sending, and has no reply yet.
    pub(super) fn has_batch_in_flight(&self) -> bool {
        self.last_sent_batch_number > self.last_answered_or_failed_batch
    }

    pub(super) fn is_full(&self) -> bool {
        self.last_created_batch_number - self.last_answered_or_failed_batch
            >= QUEUED_BATCHES_MAX as u64
    }
}
