//! What the client keeps for a batch until the leader has answered it: the bytes of its staged
//! files, its copy in the mount's journal, and a record of what it changes.

use crate::base::budget::BufferMemory;
use crate::journal::file::Journal;
use crate::metadata_cache::lease::DroppedLease;
use crate::metadata_cache::shared::MetadataCache;
use crate::queue::delegations::{ChangedItems, QueuedChangeObserver, StagedBytes};
use crate::queue::journal::{JournaledBatch, JournaledStagedFile};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::batch::{ChangeBatch, DelegatedChange};
use ebb_rpc::awake;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

/// The bytes of a batch's staged files, by the inode id that the client has chosen.
pub(crate) type StagedFiles = BTreeMap<InodeId, StagedBytes>;

/// The client's bookkeeping for one batch of queued metadata changes. It exists from the batch's
/// first change until the metadata leader has answered the batch, or the client has given up
/// sending it.
pub(super) struct PendingChangeBatch {
    pub(super) first_change_queued_at: Instant,
    pub(super) last_change_queued_at: Instant,
    /// The time of the first change, on the clock of the calls' deadlines.
    pub(super) began_at: awake::Instant,
    /// The cache leases that the client has dropped because this batch changes their inodes. The
    /// list is sent with the batch, so that the metadata leader needn't recall these leases.
    pub(super) dropped_cache_leases: Vec<DroppedLease>,
    /// The directories that this batch changes inside a job, a temporary directory tree that ends
    /// with its program. If the job has ended, the metadata leader drops the changes in them, and
    /// the client doesn't report that as a loss (R87).
    pub(super) modified_temporary_dirs: BTreeSet<InodeId>,
    pub(super) shard: u8,
    pub(super) last_changed_dir: InodeId,
    pub(super) changed_items: Arc<ChangedItems>,
    pub(super) staged_files: StagedFiles,
    journal_copy: Option<JournaledBatch>,
    pub(super) journaled_files: Vec<JournaledStagedFile>,
}

/// The hook that runs for each metadata change that the client queues for the leader. It
/// invalidates the affected entries of the metadata cache. In a mount, it also copies the change to
/// the crash recovery journal.
pub(crate) struct ChangeQueueObserver {
    metadata_cache: Arc<MetadataCache>,
    journal: Option<Arc<Journal>>,
    buffer_memory: BufferMemory,
    /// The change batches that the metadata leader has not answered yet, by batch number.
    pub(super) pending_batches: BTreeMap<u64, PendingChangeBatch>,
}

impl ChangeQueueObserver {
    pub(super) fn new(
        metadata_cache: Arc<MetadataCache>,
        journal: Option<Arc<Journal>>,
        buffer_memory: BufferMemory,
    ) -> Self {
        Self { metadata_cache, journal, buffer_memory, pending_batches: BTreeMap::new() }
    }
}

impl QueuedChangeObserver for ChangeQueueObserver {
    fn on_change_queued(
        &mut self,
        batch: &ChangeBatch,
        change: &DelegatedChange,
        staged: Option<StagedBytes>,
    ) {
        let now = Instant::now();
        let pending =
            self.pending_batches.entry(batch.batch_number).or_insert_with(|| PendingChangeBatch {
                first_change_queued_at: now,
                last_change_queued_at: now,
                began_at: awake::Instant::now(),
                dropped_cache_leases: Vec::new(),
                modified_temporary_dirs: BTreeSet::new(),
                shard: batch.shard,
                last_changed_dir: change.dir,
                changed_items: Arc::default(),
                staged_files: StagedFiles::new(),
                journaled_files: Vec::new(),
                journal_copy: self
                    .journal
                    .as_ref()
                    .map(|journal| JournaledBatch::new(journal, batch)),
            });
        pending.last_change_queued_at = now;
        pending.last_changed_dir = change.dir;
        self.metadata_cache
            .drop_entries_modified_by_change(change, &mut pending.dropped_cache_leases);
        Arc::make_mut(&mut pending.changed_items).add(change);
        if let Some(mut file) = staged {
            let copy_count = 1 + usize::from(self.journal.is_some());
            let memory = self.buffer_memory.force_reserve(file.data.len() * copy_count);
            file.data = memory.attach_to(file.data);
            let copy = |j| JournaledStagedFile::new(j, batch.batch_number, change.inode, &file);
            pending.journaled_files.extend(self.journal.as_ref().map(copy));
            pending.staged_files.insert(change.inode, file);
        }
        pending.journal_copy.iter_mut().for_each(|copy| copy.append_change(change));
    }
}
