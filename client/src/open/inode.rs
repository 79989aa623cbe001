//! An open inode: its attributes, and what this client has not committed yet.
//!
//! All handles of a file share it. One lock guards its state, and is never held during I/O. An
//! inode belongs to one lineage: if another tool replaces the object, a later open gets a new
//! `OpenInode`, and the old handles return ESTALE (PROTOCOL §9).

use crate::Result;
use crate::base::error::ClientError;
use crate::journal::call::SystemCall;
use crate::journal::file::{Entry, Journal};
use crate::journal::saved::{Record, SavedInode};
use crate::known::contents::Content;
use crate::open::append::AppendClaim;
use crate::open::buffer::WriteBuffer;
use crate::open::grant::GrantState;
use crate::open::phase::Phase;
use crate::open::readahead::ReadaheadBlocks;
use crate::open::refresh::Refresh;
use crate::open::shared::Shared;
use crate::open::writer::WriteShare;
use bytes::Bytes;
use ebb_dataplane_protocol::{Generation, HandleId, InodeId, Lineage};
use ebb_metaplane_protocol::attr::{Attr, SetAttr, Time, TimeChange};
use ebb_metaplane_protocol::op::CommitWrite;
use futures::future::{BoxFuture, Shared as SharedFuture};
use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Instant;
use tokio::sync::Notify;

/// The handle under which the metadata plane knows an open file. It is valid only in the session
/// that opened it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SessionHandle {
    pub(crate) handle: HandleId,
    /// The epoch of the client's session in which the handle was opened.
    pub(crate) epoch: u64,
    /// Whether the handle was opened for writing.
    pub(crate) write: bool,
}

/// Maximum number of write calls in [`InodeState::writers`], so that the inode's record fits into a
/// journal slot. After a crash, the mount's next server process repeats the writes that were
/// dropped from that list. That does no harm, because those writes have fixed offsets. An append is
/// never dropped: the kernel begins no other write to the file while an append waits for its reply.
const RECORDED_WRITE_CALLS_MAX: usize = 32;

/// A shared future for the bytes of one readahead block, which may still be in flight.
pub(crate) type Fetch = SharedFuture<BoxFuture<'static, Result<Bytes>>>;

/// The state that all open files of one inode share.
pub(crate) struct OpenInode {
    pub(crate) id: InodeId,
    /// Identifies this open inode in the journal. The inode number isn't enough: after its S3
    /// object was replaced, one file can have several open inodes.
    pub(crate) number: u64,
    pub(crate) shared: Arc<Shared>,
    state: Mutex<InodeState>,
    /// Notified when a write was acknowledged or has failed, or a truncate has ended.
    pub(crate) changed: Notify,
    /// Held while a task asks the leader for a grant, so that only one such request is in flight.
    pub(crate) grant_lock: tokio::sync::Mutex<()>,
    /// Held during a commit, so that only one commit of this inode runs at a time.
    pub(crate) commit_lock: tokio::sync::Mutex<()>,
    /// The per-user limit on buffered writes that this file's writes also count against, if any.
    /// Set before the first write.
    pub(crate) share: OnceLock<Arc<WriteShare>>,
}

/// The mutable state of an [`OpenInode`].
pub(crate) struct InodeState {
    attr: Attr,
    /// When `attr` last came from the metadata plane.
    pub(crate) attr_fetched_at: Instant,
    /// Whether another client has changed the attributes since they were last fetched.
    pub(crate) is_attr_outdated: bool,
    pub(crate) refresh: Refresh,
    pub(crate) lineage: Lineage,
    /// The cached bytes of a small file, from its last open under a lease.
    pub(crate) content: Option<Content>,
    /// The epoch of the session in which this client last took a file lock on the inode. If the
    /// session has changed since, the locks are lost.
    pub(crate) lock_epoch: Option<u64>,
    /// For each open file of this inode, by handle number: what keeps it open at the metadata plane
    /// (a handle, a lease or a delegation).
    pub(crate) phases: BTreeMap<u64, Phase>,
    /// Number of open files.
    pub(crate) opens: usize,
    pub(crate) grant: Option<Arc<GrantState>>,
    /// The file was replaced or removed, or its locks were lost. Calls fail with ESTALE.
    pub(crate) stale: bool,
    /// The delegated directory in which the file was created without a request. This stays set
    /// after the file has got a handle, because the close must tell the delegation that it needn't
    /// wait for the file any more.
    pub(crate) created_in_delegated_dir: Option<InodeId>,
    /// The number of the queued batch that carries the file's inline data. This stays set after the
    /// file has got a handle, because an fsync through any handle must report a loss of that batch.
    pub(crate) inline_data_batch_number: Option<u64>,
    pub(crate) buffer: WriteBuffer,
    /// The end offsets of writes that are acknowledged but not committed: for each write generation
    /// of the file, the highest end offset.
    pub(crate) ends: BTreeMap<Generation, u64>,
    /// Time of the last uncommitted write.
    pub(crate) mtime: Option<Time>,
    /// Time of the last uncommitted change of any kind.
    pub(crate) ctime: Option<Time>,
    /// Deferred attribute changes, which the next commit includes.
    pub(crate) set: SetAttr,
    /// When the oldest uncommitted change was made.
    pub(crate) uncommitted_since: Option<Instant>,
    /// Number of local changes to this open inode so far. Each write, each acknowledgement of a
    /// write, and each attribute change counts as one.
    pub(crate) changes: u64,
    /// The value of `changes` after the last write.
    pub(crate) last_write: u64,
    /// The value of `changes` after a data node last acknowledged a write.
    pub(crate) last_ack_change_number: u64,
    /// The value of `changes` after the last deferred attribute change.
    pub(crate) last_set: u64,
    /// How many of the `changes` are committed. A caller whose changes are among them needs no
    /// commit.
    pub(crate) committed_changes: u64,
    /// This client's exclusive right to append to the file, if it has it ([`crate::open::append`]).
    pub(crate) append_claim: Option<AppendClaim>,
    /// Whether this client has created the file, and not committed it yet. Meanwhile attribute
    /// changes are deferred to the first commit.
    pub(crate) is_new: bool,
    /// The error of the last failed background write.
    pub(crate) failure: Option<ClientError>,
    /// Number of failed background writes. Each open file remembers how many it has reported.
    pub(crate) failures: u64,
    /// When a write last failed for lack of space.
    pub(crate) last_no_space_at: Option<Instant>,
    /// Whether a reply of the leader has said that the file is write-through: fsync and close must
    /// wait until S3 has the data (PROTOCOL R109).
    pub(crate) is_write_through: bool,
    /// The value of `committed_changes` when a flush of this write-through file to S3 was last
    /// requested. If nothing has changed since, the close needs no flush. `None` after a truncate.
    pub(crate) committed_changes_at_last_flush: Option<u64>,
    /// Whether a truncate of this file is running. Writes wait until it has ended.
    pub(crate) is_truncating: bool,
    /// The blocks that were read ahead, or are being read ahead.
    pub(crate) blocks: ReadaheadBlocks<Fetch>,
    /// The write calls whose data is buffered, and whose reply may not have reached the kernel: the
    /// call, its id, and the file offset. They are journaled, so that a repeated call doesn't write
    /// twice.
    pub(crate) writers: Vec<(Weak<SystemCall>, u64, u64)>,
    /// The mount's journal, and the number that identifies this open inode in the journal.
    journal: Option<(Arc<Journal>, u64)>,
    /// The inode's record in the journal, as it was last written.
    pub(crate) saved: Option<(SavedInode, Entry)>,
}

/// The lock guard for an inode's state. If the state was modified, the guard writes it to the
/// journal before unlocking.
pub(crate) struct StateGuard<'a> {
    state: MutexGuard<'a, InodeState>,
    is_changed: bool,
}

impl Deref for StateGuard<'_> {
    type Target = InodeState;

    fn deref(&self) -> &InodeState {
        &self.state
    }
}

impl DerefMut for StateGuard<'_> {
    fn deref_mut(&mut self) -> &mut InodeState {
        self.is_changed = true;
        &mut self.state
    }
}

impl Drop for StateGuard<'_> {
    fn drop(&mut self) {
        if self.is_changed {
            self.state.save();
        }
    }
}

impl OpenInode {
    pub(crate) fn new(shared: Arc<Shared>, attr: Attr, lineage: Lineage, number: u64) -> Self {
        let journal = shared.cluster.journal.clone().map(|journal| (journal, number));
        let state = InodeState::new(attr, lineage, shared.cluster.config.segment_bytes, journal);
        Self {
            number,
            id: state.attr.inode,
            shared,
            state: Mutex::new(state),
            changed: Notify::new(),
            grant_lock: tokio::sync::Mutex::default(),
            commit_lock: tokio::sync::Mutex::default(),
            share: OnceLock::new(),
        }
    }

    pub(crate) fn state(&self) -> StateGuard<'_> {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        StateGuard { state, is_changed: false }
    }

    pub(crate) fn mark_stale(&self) {
        self.state().stale = true;
    }

    /// Drops the readahead data.
    pub(crate) fn drop_readahead_blocks(&self) {
        let freed = self.state().blocks.clear();
        self.shared.read_budget.give(freed as usize);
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
        lineage: Lineage,
        segment_bytes: usize,
        journal: Option<(Arc<Journal>, u64)>,
    ) -> Self {
        Self {
            lineage,
            content: None,
            lock_epoch: None,
            attr_fetched_at: Instant::now(),
            is_attr_outdated: false,
            refresh: Refresh::default(),
            phases: BTreeMap::new(),
            opens: 0,
            grant: None,
            stale: false,
            created_in_delegated_dir: None,
            inline_data_batch_number: None,
            buffer: WriteBuffer::new(segment_bytes, journal.clone()),
            ends: BTreeMap::new(),
            mtime: None,
            ctime: None,
            set: SetAttr::default(),
            uncommitted_since: None,
            changes: 0,
            last_write: 0,
            last_ack_change_number: 0,
            last_set: 0,
            committed_changes: 0,
            append_claim: None,
            is_new: false,
            failure: None,
            last_no_space_at: None,
            is_write_through: false,
            committed_changes_at_last_flush: None,
            failures: 0,
            is_truncating: false,
            blocks: ReadaheadBlocks::default(),
            writers: Vec::new(),
            journal,
            saved: None,
            attr,
        }
    }

    /// Writes the inode's state to its journal record, if the state has changed since the last
    /// write.
    pub(crate) fn save(&mut self) {
        let Some((journal, number)) = &self.journal else { return };
        let now = SavedInode {
            number: *number,
            buffer_end: self.buffer.end(),
            writers: self.writers.iter().map(|(_, call, offset)| (*call, *offset)).collect(),
            ends: self.ends.iter().map(|(generation, end)| (*generation, *end)).collect(),
            mtime: self.mtime,
            ctime: self.ctime,
            set: self.set,
            last_write: self.last_write,
            last_set: self.last_set,
            lock_epoch: self.lock_epoch,
            failures: self.failures,
            stale: self.stale,
            is_write_through: self.is_write_through,
        };
        let record = || Record::Inode(Box::new(now.clone()));
        match &mut self.saved {
            Some((saved, _)) if *saved == now => {}
            Some((saved, entry)) => {
                entry.write(&record());
                *saved = now;
            }
            None if now == SavedInode { number: *number, ..SavedInode::default() } => {}
            None => {
                let entry = journal.add(&record());
                self.saved = Some((now, entry));
            }
        }
    }

    /// Records that the current system call has written its data at `offset`, so that the data
    /// isn't written twice if the kernel repeats the call after a crash.
    pub(crate) fn record_writing_call(&mut self, offset: u64) {
        if let Some(call) = self.journal.as_ref().and_then(|_| SystemCall::current()) {
            self.writers.retain(|(call, ..)| call.strong_count() > 0);
            if self.writers.len() >= RECORDED_WRITE_CALLS_MAX {
                self.writers.remove(0);
            }
            self.writers.push((Arc::downgrade(&call), call.id(), offset));
        }
    }

    /// Stores attributes from the metadata plane. Ignores them if they are older than the stored
    /// attributes (replies may overtake each other), or if the file's S3 object was replaced.
    pub(crate) fn update_attr(&mut self, attr: &Attr) {
        let rank = |a: &Attr| (a.ctime, a.generation);
        if attr.lineage == self.lineage && rank(attr) >= rank(&self.attr) {
            self.refresh.record_new_attr(&self.attr, attr);
            self.attr = attr.clone();
            self.attr_fetched_at = Instant::now();
            self.is_attr_outdated = false;
        }
    }

    /// The end offset (exclusive) of this client's uncommitted writes.
    fn local_end_offset(&self) -> u64 {
        self.ends.values().copied().fold(self.buffer.end(), u64::max)
    }

    /// The size, including this client's writes.
    pub(crate) fn size(&self) -> u64 {
        self.attr.size.max(self.local_end_offset())
    }

    /// The attributes as last reported by the metadata plane, or as set by a queued change. They
    /// lack this client's uncommitted changes.
    pub(crate) fn last_known_attr(&self) -> &Attr {
        &self.attr
    }

    /// Stores the attributes that result from a queued change. The queued change includes all
    /// uncommitted changes of the inode, so these are cleared.
    pub(crate) fn queued(&mut self, attr: &Attr) {
        (self.attr, self.attr_fetched_at, self.is_new) = (attr.clone(), Instant::now(), false);
        (self.mtime, self.ctime, self.set, self.uncommitted_since) = Default::default();
        self.committed_changes = self.changes;
    }

    /// The attributes with this client's uncommitted changes.
    pub(crate) fn effective_attr(&self) -> Attr {
        let mut a = self.attr.clone();
        self.apply_uncommitted(&mut a);
        a
    }

    /// Applies the uncommitted changes to attributes from the metadata plane.
    pub(crate) fn apply_uncommitted(&self, a: &mut Attr) {
        a.size = a.size.max(self.local_end_offset());
        a.mtime = self.mtime.unwrap_or(a.mtime);
        if let Some(t) = self.ctime {
            // The ctime never goes backwards. The metadata plane applies the same rule at the
            // commit, so `stat` shows the same ctime before and after.
            a.ctime = if t < a.ctime { Time(a.ctime.0.saturating_add(1)) } else { t };
        }
        let at = |c: TimeChange| match c {
            TimeChange::At(t) => t,
            TimeChange::Now => crate::base::now(),
        };
        let SetAttr { mode: _, uid, gid, size: _, atime, mtime } = self.set;
        a.mode = self.set.mode_after_change(a.mode, a.kind);
        a.uid = uid.unwrap_or(a.uid);
        a.gid = gid.unwrap_or(a.gid);
        a.atime = atime.map_or(a.atime, at);
        a.mtime = mtime.map_or(a.mtime, at);
    }

    /// Permission bits, with uncommitted changes.
    pub(crate) fn mode(&self) -> u32 {
        self.set.mode_after_change(self.attr.mode, self.attr.kind)
    }

    /// Whether there is something to commit.
    pub(crate) fn has_uncommitted_changes(&self) -> bool {
        !self.ends.is_empty() || self.mtime.is_some() || self.set != SetAttr::default()
    }

    /// Builds the commit of the inode's uncommitted changes. Also returns the inode's change count,
    /// up to which this commit covers. `None`: nothing to commit, or the inode is stale.
    pub(crate) fn pending_commit(&self) -> Option<(CommitWrite, u64)> {
        // A stale inode gets no commit: its writes went to an S3 object that was replaced, and must
        // not change the size of the new object.
        let pending = || {
            let mut set = self.set;
            if self.ctime != self.mtime {
                // A program that changes attributes of a new file may have read its mtime, so the
                // commit must not change the mtime.
                let written = self.mtime.or(self.is_new.then_some(self.attr.mtime));
                set.mtime = set.mtime.or(written.map(TimeChange::At));
            }
            CommitWrite {
                inode: self.attr.inode,
                end_offsets: self.ends.iter().map(|(g, e)| (*g, *e)).collect(),
                mtime: set.mtime.and(self.ctime).or(self.mtime),
                set,
            }
        };
        (self.has_uncommitted_changes() && !self.stale).then(|| (pending(), self.changes))
    }

    /// Whether attribute changes may be deferred to a commit, because this client is writing the
    /// file.
    pub(crate) fn can_defer_attrs(&self) -> bool {
        !self.stale && (self.is_new || self.has_uncommitted_changes() || !self.buffer.is_empty())
    }

    /// Records a failed background write.
    pub(crate) fn record_write_failure(&mut self, e: ClientError) {
        self.failures += 1;
        if matches!(e, ClientError::NoSpace(_)) {
            self.last_no_space_at = Some(Instant::now());
        }
        self.failure = Some(e);
    }

    /// Records that the file was written at the time `at`, which becomes its uncommitted mtime and
    /// ctime.
    pub(crate) fn note_write(&mut self, at: Time) {
        (self.mtime, self.ctime) = (Some(at), Some(at));
        self.note_uncommitted();
        self.last_write = self.changes;
    }

    pub(crate) fn note_uncommitted(&mut self) {
        self.changes += 1;
        self.uncommitted_since.get_or_insert_with(Instant::now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_metaplane_protocol::attr::FileKind;

    fn attr_of(size: u64, ctime: i64) -> Attr {
        Attr {
            size,
            ctime: Time(ctime),
            lineage: Lineage(1),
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
