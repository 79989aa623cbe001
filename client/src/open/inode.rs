//! The client's state for an open inode: the attributes, and the local changes that the metadata
//! plane doesn't have yet.
//!
//! All handles of a file share one `OpenInode`. One lock guards its state, and is never held during
//! I/O. If another writer replaces the file's S3 object, a later open gets a new `OpenInode`, and
//! the old handles return ESTALE (PROTOCOL R34–R37).

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::grant::CachedAccessGrant;
use crate::journal::call::Syscall;
use crate::journal::file::{Journal, JournalRecordGuard};
use crate::journal::saved::{ClientJournalRecord, OpenInodeRecord};
use crate::metadata_cache::contents::CachedFileContent;
use crate::open::buffer::WriteBuffer;
use crate::open::cached_read::VersionCheck;
use crate::open::file::FileHandle;
use crate::open::gaps::FailedWrites;
use crate::open::owners::VersionSinceLock;
use crate::open::phase::OpenFileStateAtLeader;
use crate::open::place::BytesPlace;
use crate::open::readahead::ReadaheadBlockCache;
use crate::open::refresh::OpenFileRefreshState;
use crate::open::shared::FileSystemState;
use crate::open::stuck::StuckCount;
use crate::open::uncommitted::UncommittedChanges;
use crate::open::whole_file::ReadCoverage;
use crate::open::writer::UserWriteBudget;
use crate::queue::delegations::BatchId;
use bytes::Bytes;
use ebb_dataplane_protocol::{Generation, HandleId, InodeId, Lineage};
use ebb_metaplane_protocol::attr::{Attr, UnixNanos};
use ebb_metaplane_protocol::op::WriteCommitRequest;
use ebb_rpc::Mutex;
use futures::future::{BoxFuture, Shared as SharedFuture};
use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, MutexGuard, OnceLock, Weak};
use std::time::Instant;
use tokio::sync::Notify;

/// The handle under which the metadata plane knows an open file. It is valid only in the session
/// that opened it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServerSideFileHandle {
    pub(crate) handle: HandleId,
    /// The epoch of the client's session in which the handle was opened.
    pub(crate) session_epoch: u64,
    /// Whether the handle was opened for writing.
    pub(crate) is_open_for_write: bool,
}

/// Maximum number of unanswered write(2) calls that the mount's journal records for one file, in
/// [`InodeState::unanswered_write_syscalls`]. The limit keeps the inode's journal record within
/// its fixed size.
///
/// Beyond this, the oldest call is forgotten. After a crash of the mount's server, that write may
/// be applied twice, which is harmless at a fixed offset. It would harm an append. But an append is
/// never forgotten, because the kernel sends no other write to the file until the append is
/// answered.
const JOURNALED_WRITE_CALLS_PER_FILE_MAX: usize = 32;

/// A shared future for the bytes of one readahead block, which may still be in flight.
pub(crate) type ReadaheadFuture = SharedFuture<BoxFuture<'static, Result<Bytes>>>;

/// The state that all open files of one inode share.
pub(crate) struct OpenInode {
    pub(crate) id: InodeId,
    /// Identifies this `OpenInode` in the mount's journal. The inode number isn't enough: after
    /// another writer has replaced a file's S3 object, the file can have an old and a new
    /// `OpenInode`.
    pub(crate) journal_key: u64,
    pub(crate) fs_state: Arc<FileSystemState>,
    state: Mutex<InodeState>,
    /// Notified when a write was acknowledged or has failed, or a truncate has ended.
    pub(crate) write_or_truncate_finished: Notify,
    /// Held while a task asks the leader for a signed access grant to this file, so that only one
    /// such request is in flight.
    pub(crate) access_grant_renewal_lock: tokio::sync::Mutex<()>,
    /// Held while the file's new size and attributes are reported to the metadata plane, so that
    /// only one such request runs at a time.
    pub(crate) commit_lock: tokio::sync::Mutex<()>,
    /// Held while a read asks the leader whether the local cache has the file's current bytes.
    pub(crate) last_version_check: tokio::sync::Mutex<Option<Box<VersionCheck>>>,
    /// How much of the file was read through the local cache.
    pub(crate) read_coverage: Mutex<ReadCoverage>,
    /// The per-user limit on buffered writes that this file's writes also count against, if any.
    /// Set before the first write.
    pub(crate) user_write_budget: OnceLock<Arc<UserWriteBudget>>,
}

/// The mutable state of an [`OpenInode`].
pub(crate) struct InodeState {
    attr: Attr,
    /// When `attr` last came from the metadata plane.
    pub(crate) attr_fetched_at: Instant,
    pub(crate) refresh_state: OpenFileRefreshState,
    pub(crate) object_lineage: Lineage,
    /// The cached bytes of a small file. Set when the file is opened for reading under a lease from
    /// the metadata leader.
    pub(crate) cached_content: Option<CachedFileContent>,
    /// The number (epoch) of the client session in which this client last took a file lock on the
    /// inode. If the current session has another number, the old session has expired, and the locks
    /// are lost.
    pub(crate) session_epoch_of_file_locks: Option<u64>,
    pub(crate) version_since_lock: VersionSinceLock,
    /// How the metadata leader knows of each open of this inode: by a handle in its log, a lease or
    /// a delegation. The key is the number of the client's own `FileHandle`.
    pub(crate) registrations_by_file_handle: BTreeMap<u64, OpenFileStateAtLeader>,
    /// Number of `FileHandle`s through which this client has the inode open.
    pub(crate) open_file_count: usize,
    pub(crate) access_grant: Option<Arc<CachedAccessGrant>>,
    /// Whether calls on this inode fail with ESTALE. Set when the file was replaced or removed.
    /// Also set when the session expired while it held file locks, so that a program doesn't go on
    /// as if it still had them.
    pub(crate) is_stale: bool,
    /// The parent directory, if the client has created this file by itself while the directory was
    /// delegated to it. The delegation table lists such a file as open, and the close uses this
    /// field to remove the file from that list. So the field stays set even after the file was
    /// opened at the leader.
    pub(crate) delegated_dir_of_local_create: Option<InodeId>,
    pub(crate) place: BytesPlace,
    /// Set if this small new file's bytes were queued for the metadata plane: the number of the
    /// batch of queued changes that has them. An fsync uses the number to check whether that batch
    /// was lost. Every fsync must check that, so the field stays set even after the file was opened
    /// at the leader.
    pub(crate) batch_number_carrying_content: Option<u64>,
    /// The batch with the file's last queued change, until a close has seen that it is durable.
    pub(crate) last_queued_batch: Option<BatchId>,
    pub(crate) buffer: WriteBuffer,
    /// The writes that wait for the end of an outage, if there are any.
    pub(crate) stuck: Option<StuckCount>,
    pub(crate) failed_writes: FailedWrites,
    /// The file's write generation, as this client knew it when it accepted its last write.
    pub(crate) generation_at_last_write: Generation,
    /// The ctime at which the file was found to have no `security.capability`.
    pub(crate) lacks_capability_at: Option<UnixNanos>,
    pub(crate) uncommitted: UncommittedChanges,
    /// The error of the last failed background write.
    pub(crate) last_write_error: Option<ClientError>,
    /// Number of failed background writes. Each open file remembers how many it has reported.
    pub(crate) write_failure_count: u64,
    /// When a write last failed for lack of space.
    pub(crate) last_no_space_at: Option<Instant>,
    /// Whether a reply of the leader has said that the file is write-through: fsync and close must
    /// wait until S3 has the data (PROTOCOL R109).
    pub(crate) is_write_through: bool,
    /// For a write-through file: the value of `committed_change_count` when this client last asked
    /// for a flush to S3. If the file has not changed since, the close needs no further flush.
    /// `None` after a truncate.
    pub(crate) local_change_count_at_s3_flush: Option<u64>,
    /// Whether a truncate of this file is running. Writes wait until it has ended.
    pub(crate) is_truncating: bool,
    /// When the client last learned of a truncate. Bytes that it has requested before that time may
    /// be zeros from beyond the file's new end.
    pub(crate) last_truncate_seen_at: Option<Instant>,
    /// The blocks that were read ahead, or are being read ahead.
    pub(crate) readahead_blocks: ReadaheadBlockCache<ReadaheadFuture>,
    /// The write(2) calls whose data is buffered, but which the mount may not have answered yet.
    /// Each entry is (system call, system call id, file offset).
    ///
    /// The list is saved in the mount's journal. After a crash of the mount's server, the kernel
    /// resends unanswered calls. The list keeps their data from being written twice.
    pub(crate) unanswered_write_syscalls: Vec<(Weak<Syscall>, u64, u64)>,
    /// The mount's journal, and the number that identifies this open inode in the journal.
    journal_and_inode_key: Option<(Arc<Journal>, u64)>,
    /// The inode's record in the journal, as it was last written.
    pub(crate) journal_record: Option<(OpenInodeRecord, JournalRecordGuard)>,
}

/// The lock guard for an inode's state. If the state was modified, the guard writes it to the
/// journal before unlocking.
pub(crate) struct InodeStateGuard<'a> {
    state: MutexGuard<'a, InodeState>,
    needs_journal_save: bool,
}

impl Deref for InodeStateGuard<'_> {
    type Target = InodeState;

    fn deref(&self) -> &InodeState {
        &self.state
    }
}

impl DerefMut for InodeStateGuard<'_> {
    fn deref_mut(&mut self) -> &mut InodeState {
        self.needs_journal_save = true;
        &mut self.state
    }
}

impl Drop for InodeStateGuard<'_> {
    fn drop(&mut self) {
        if self.needs_journal_save {
            self.state.save_to_journal();
        }
    }
}

impl OpenInode {
    pub(crate) fn new(
        fs_state: Arc<FileSystemState>,
        attr: Attr,
        lineage: Lineage,
        journal_key: u64,
    ) -> Self {
        let journal = fs_state.cluster.journal.clone().map(|journal| (journal, journal_key));
        let state =
            InodeState::new(attr, lineage, fs_state.cluster.config.write_segment_bytes, journal);
        Self {
            journal_key,
            id: state.attr.inode,
            fs_state,
            state: Mutex::new(state),
            write_or_truncate_finished: Notify::new(),
            access_grant_renewal_lock: tokio::sync::Mutex::default(),
            commit_lock: tokio::sync::Mutex::default(),
            last_version_check: tokio::sync::Mutex::default(),
            read_coverage: Mutex::default(),
            user_write_budget: OnceLock::new(),
        }
    }

    pub(crate) fn state(&self) -> InodeStateGuard<'_> {
        let state = self.state.lock();
        InodeStateGuard { state, needs_journal_save: false }
    }

    /// How the metadata leader knows of the local open `file_handle`. `None` after its close.
    pub(crate) fn registration(&self, file_handle: u64) -> Option<OpenFileStateAtLeader> {
        self.state().registrations_by_file_handle.get(&file_handle).copied()
    }

    pub(crate) fn mark_stale(&self) {
        self.state().is_stale = true;
    }

    /// Drops the readahead data.
    pub(crate) fn drop_readahead_blocks(&self) {
        let freed = self.state().readahead_blocks.clear_returning_bytes_freed();
        self.fs_state.read_budget.release(freed as usize);
    }
}

impl Drop for OpenInode {
    fn drop(&mut self) {
        self.drop_readahead_blocks();
    }
}

impl InodeState {
    fn new(
        attr: Attr,
        object_lineage: Lineage,
        segment_bytes: usize,
        journal_and_inode_key: Option<(Arc<Journal>, u64)>,
    ) -> Self {
        Self {
            object_lineage,
            cached_content: None,
            session_epoch_of_file_locks: None,
            version_since_lock: VersionSinceLock::default(),
            attr_fetched_at: Instant::now(),
            refresh_state: OpenFileRefreshState::default(),
            registrations_by_file_handle: BTreeMap::new(),
            open_file_count: 0,
            access_grant: None,
            is_stale: false,
            delegated_dir_of_local_create: None,
            place: BytesPlace::Sent,
            batch_number_carrying_content: None,
            last_queued_batch: None,
            stuck: None,
            failed_writes: FailedWrites::new(attr.size),
            generation_at_last_write: attr.write_generation,
            lacks_capability_at: None,
            buffer: WriteBuffer::new(segment_bytes, journal_and_inode_key.clone()),
            uncommitted: UncommittedChanges::default(),
            last_write_error: None,
            last_no_space_at: None,
            is_write_through: false,
            local_change_count_at_s3_flush: None,
            write_failure_count: 0,
            is_truncating: false,
            last_truncate_seen_at: None,
            readahead_blocks: ReadaheadBlockCache::default(),
            unanswered_write_syscalls: Vec::new(),
            journal_and_inode_key,
            journal_record: None,
            attr,
        }
    }

    /// Writes the inode's state to its journal record, if the state has changed since the last
    /// write.
    pub(crate) fn save_to_journal(&mut self) {
        let Some((journal, number)) = &self.journal_and_inode_key else { return };
        let changes = &self.uncommitted;
        let now = OpenInodeRecord {
            journal_key: *number,
            write_buffer_end_offset: self.buffer.end_offset(),
            write_offsets_by_syscall_id: self
                .unanswered_write_syscalls
                .iter()
                .map(|(_, call, offset)| (*call, *offset))
                .collect(),
            uncommitted_end_offsets: changes
                .end_offsets
                .iter()
                .map(|(g, end)| (*g, *end))
                .collect(),
            mtime: changes.mtime,
            ctime: changes.ctime,
            deferred_setattr: changes.deferred_setattr,
            change_count_at_last_write: changes.change_count_at_last_write,
            change_count_at_last_setattr: changes.change_count_at_last_setattr,
            session_epoch_of_file_locks: self.session_epoch_of_file_locks,
            write_failure_count: self.write_failure_count,
            is_stale: self.is_stale,
            is_write_through: self.is_write_through,
            needs_append_lock: self.place.needs_append_lock(),
            data_end: (!self.buffer.is_empty() || changes.local_change_count > 0)
                .then(|| self.failed_writes.data_end()),
        };
        let record = || ClientJournalRecord::Inode(Box::new(now.clone()));
        match &mut self.journal_record {
            Some((saved, _)) if *saved == now => {}
            Some((saved, entry)) => {
                entry.overwrite(&record());
                *saved = now;
            }
            None if now
                == OpenInodeRecord { journal_key: *number, ..OpenInodeRecord::default() } => {}
            None => {
                let entry = journal.add_record(&record());
                self.journal_record = Some((now, entry));
            }
        }
    }

    /// Records that the current system call has buffered its data at `offset`. If the mount's
    /// server dies before it replies, the kernel sends the call to the next server. This record
    /// keeps that server from writing the data again.
    pub(crate) fn record_write_syscall(&mut self, offset: u64) {
        if let Some(call) = self.journal_and_inode_key.as_ref().and_then(|_| Syscall::current()) {
            self.unanswered_write_syscalls.retain(|(call, ..)| call.strong_count() > 0);
            if self.unanswered_write_syscalls.len() >= JOURNALED_WRITE_CALLS_PER_FILE_MAX {
                self.unanswered_write_syscalls.remove(0);
            }
            self.unanswered_write_syscalls.push((Arc::downgrade(&call), call.id(), offset));
        }
    }

    /// Stores attributes from the metadata plane. Ignores them if they are older than the stored
    /// attributes (replies may overtake each other), or if the file's S3 object was replaced.
    pub(crate) fn update_attr(&mut self, attr: &Attr) {
        let rank = |a: &Attr| (a.ctime, a.write_generation);
        if attr.object_lineage == self.object_lineage && rank(attr) >= rank(&self.attr) {
            self.refresh_state.detect_remote_change(&self.attr, attr);
            if attr.size < self.attr.size {
                self.last_truncate_seen_at = Some(Instant::now());
            }
            self.attr = attr.clone();
            self.attr_fetched_at = Instant::now();
        }
    }

    /// The end offset (exclusive) of this client's uncommitted writes.
    fn uncommitted_writes_end_offset(&self) -> u64 {
        self.uncommitted.end_offsets.values().copied().fold(self.buffer.end_offset(), u64::max)
    }

    /// The size, including this client's writes.
    pub(crate) fn size(&self) -> u64 {
        self.attr.size.max(self.uncommitted_writes_end_offset())
    }

    /// Returns the stored attributes, without the effect of buffered writes or held-back attribute
    /// changes. They come from the metadata plane's last reply. In a delegated directory they may
    /// also come from a change that the client has queued for the metadata plane.
    pub(crate) fn last_known_attr(&self) -> &Attr {
        &self.attr
    }

    /// Stores the attributes that result from a change which the client has queued in a delegated
    /// directory. Also clears the inode's pending times and attribute changes. They are part of the
    /// queued change, and needn't be reported separately.
    pub(crate) fn set_attr_and_clear_pending_changes(&mut self, attr: &Attr) {
        (self.attr, self.attr_fetched_at) = (attr.clone(), Instant::now());
        self.uncommitted.clear_queued();
    }

    /// Returns the attributes as `stat` should show them: the last known attributes, plus the local
    /// changes that the metadata plane doesn't have yet.
    pub(crate) fn effective_attr(&self) -> Attr {
        let mut a = self.attr.clone();
        self.apply_uncommitted_changes(&mut a);
        a
    }

    /// Updates `a`, which came from the metadata plane, with the local size, times and attribute
    /// changes that this client has not reported yet.
    pub(crate) fn apply_uncommitted_changes(&self, a: &mut Attr) {
        a.size = a.size.max(self.uncommitted_writes_end_offset());
        self.uncommitted.apply_to(a);
    }

    /// Whether this client has not changed the file since it opened it. Only then may a read use
    /// bytes that were cached for the file's version (R170, R248).
    pub(crate) fn may_use_cached_content(&self) -> bool {
        !self.is_stale && self.uncommitted.local_change_count == 0 && !self.attr.has_gaps
    }

    /// Permission bits, with uncommitted changes.
    pub(crate) fn mode(&self) -> u32 {
        self.uncommitted.deferred_setattr.mode_after_change(self.attr.mode, self.attr.kind)
    }

    /// Builds the request that reports the file's new size, times and attributes to the metadata
    /// plane. Also returns the count of local changes that the request covers. Returns `None` if
    /// there is nothing to report, or if the inode is stale.
    pub(crate) fn build_commit_with_change_count(&self) -> Option<(WriteCommitRequest, u64)> {
        // If `is_stale` is set, send nothing to the metadata plane. The writes then belong to an S3
        // object that was replaced, and must not change the size of the new object.
        let changes = &self.uncommitted;
        (changes.needs_commit() && !self.is_stale)
            .then(|| (changes.build_commit(&self.attr), changes.local_change_count))
    }

    /// Returns whether attribute changes may be held back instead of being sent at once. They may
    /// while this client is writing the file, because a request with the file's new size will
    /// follow anyway.
    pub(crate) fn can_defer_setattr_to_commit(&self) -> bool {
        !self.is_stale
            && self.stuck.is_none()
            && (self.uncommitted.includes_create
                || self.uncommitted.needs_commit()
                || !self.buffer.is_empty())
    }

    /// Ends the registration of the open `file_handle`, and returns it for its release. `None` if
    /// another open shares its handle at the leader (R272).
    pub(crate) fn remove_registration(
        &mut self,
        file_handle: u64,
    ) -> Option<OpenFileStateAtLeader> {
        let ended = self.registrations_by_file_handle.remove(&file_handle)?;
        let Some(own) = ended.server_side_handle() else { return Some(ended) };
        (!self.server_side_handles().any(|other| other == own)).then_some(ended)
    }

    /// The handles that this inode's opens have at the leader, also those of earlier sessions.
    pub(crate) fn server_side_handles(&self) -> impl Iterator<Item = ServerSideFileHandle> {
        self.registrations_by_file_handle.values().filter_map(|open| open.server_side_handle())
    }

    /// The local opens of this inode that are for writing.
    pub(crate) fn writers(&self) -> impl Iterator<Item = FileHandle> {
        let all = self.registrations_by_file_handle.keys().copied().map(FileHandle);
        all.filter(|file| file.is_for_writing())
    }

    /// Returns the error of the last failed background write, if more than `count` have failed.
    pub(crate) fn check_write_failures_since(&self, count: u64) -> Result<()> {
        match &self.last_write_error {
            Some(e) if self.write_failure_count > count => Err(e.clone()),
            _ => Ok(()),
        }
    }

    /// Records a failed background write.
    pub(crate) fn record_write_failure(&mut self, e: ClientError) {
        self.write_failure_count += 1;
        if matches!(e, ClientError::NoSpace(_)) {
            self.last_no_space_at = Some(Instant::now());
        }
        self.last_write_error = Some(e);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_metaplane_protocol::attr::FileKind;

    fn attr_of(size: u64, ctime: i64) -> Attr {
        Attr {
            size,
            ctime: UnixNanos(ctime),
            object_lineage: Lineage(1),
            ..Attr::blank(InodeId(7), FileKind::File)
        }
    }

    #[test]
    fn an_older_reply_does_not_undo_the_commit_of_a_close() {
        let mut state = InodeState::new(attr_of(0, 7), Lineage(1), 4096, None);
        state.update_attr(&attr_of(100, 8));
        // The reply to an earlier open arrives only now.
        state.update_attr(&attr_of(0, 7));
        assert_eq!(state.effective_attr().size, 100);
        state.update_attr(&attr_of(50, 9));
        assert_eq!(state.effective_attr().size, 50, "another client has truncated the file since");
    }
}
