//! Checks and applies creates, removals and attribute changes in a delegated directory locally,
//! without asking the metadata leader.
//!
//! This code makes only changes that are certain to succeed, and never returns a file system error.
//! If a change might fail, the caller is told to send it to the leader, which decides.

use super::{
    CachedInode, DelegatedDir, DelegationTable, IdleTimerPause, LeaderClockSample,
    MonotonicAndWallTime, QueuedChangeObserver, QueuedRemoval, S3_REVALIDATION_INTERVAL,
    StagedBytes,
};
use bytes::Bytes;
use ebb_dataplane_protocol::{ContentId, Generation, InlineData, InodeId, Lineage};
use ebb_metaplane_protocol::attr::{
    Attr, FileKind, SetAttr, TimeChange, UnixNanos, inherited_mode_and_gid,
};
use ebb_metaplane_protocol::batch::{
    DelegatedChange, DelegatedChangeKind, DelegatedInodeAttrs, device_pg_pool_and_shard_bits,
};
use ebb_metaplane_protocol::object::Etag;
use ebb_metaplane_protocol::query::AttrCompleteness;
use ebb_metaplane_protocol::staging::STAGED_FILE_BYTES_MAX;
use std::time::Instant;

/// Maximum number of delegated directories.
const DELEGATED_DIRS_MAX: usize = 8_192;
/// Maximum number of names in all delegated directories.
const ENTRIES_IN_ALL_DELEGATED_DIRS_MAX: usize = 1_000_000;
/// Maximum number of inodes with cached attributes. At the limit, all of them are dropped, except
/// for delegated directories and new files whose inline data is still to come.
const DELEGATION_ATTR_CACHE_INODES_MAX: usize = 65_536;
/// Maximum number of files in one delegated directory that this client has created locally and
/// still has open. The metadata leader doesn't know of these opens, and must be told of each before
/// the delegation is given back.
pub(super) const LOCAL_ONLY_OPEN_FILES_PER_DIR_MAX: usize = 64;
/// Maximum length in bytes of the target of a symbolic link that the client creates locally in a
/// delegated directory. A link with a longer target is created by the metadata leader.
const SYMLINK_TARGET_BYTES_MAX: usize = 1_024;

/// The result of an attempt to make a metadata change locally in a delegated directory, and to
/// queue it. A queued change saves the wait for a round trip to the metadata leader.
#[derive(Debug, PartialEq, Eq)]
pub enum QueueChangeOutcome {
    /// The metadata change was made locally, and is queued for the leader. The `Attr` belongs to
    /// the inode that was created, changed or removed.
    Queued(Attr),
    /// The change can't be queued yet. Try again when the metadata leader has answered the change
    /// batch with this number.
    RetryAfterBatch(u64),
    /// The change can't be queued. The caller must send it to the metadata leader directly.
    SendToLeader,
}

/// Where the bytes of a new file go when its batch is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueuedContentKind {
    /// Into the batch itself, and so to the metadata plane (R142).
    Inline,
    /// To the data nodes, before the batch (R252).
    Staged,
}

impl QueuedContentKind {
    /// The maximum size in bytes of a file whose content is queued in this way.
    pub fn bytes_max(self) -> usize {
        match self {
            Self::Inline => InlineData::BYTES_MAX,
            Self::Staged => STAGED_FILE_BYTES_MAX,
        }
    }
}

/// The description of an inode that is to be created in a delegated directory.
#[derive(Clone, Copy, Debug)]
pub struct NewInodeSpec<'a> {
    /// A file, a directory or a symbolic link.
    pub kind: FileKind,
    /// Permission bits.
    pub mode: u32,
    /// The id of the user who owns the new inode.
    pub uid: u32,
    /// The id of the new inode's group.
    pub gid: u32,
    /// The content of a small file, or the target of a symbolic link. `None` for a directory, and
    /// for a file that gets its content later.
    pub content: Option<(QueuedContentKind, &'a Bytes)>,
}

/// MinIO takes no directory with a longer name.
const PORTABLE_NAME_BYTES_MAX: usize = 246;

/// Whether `name` is a valid name in the bucket of any store. The leader decides about the others,
/// because only it knows the store (R258).
pub(super) fn is_valid_entry_name(name: &[u8]) -> bool {
    let Ok(name) = str::from_utf8(name) else { return false };
    (1..=PORTABLE_NAME_BYTES_MAX).contains(&name.len())
        && !name.contains(|c: char| matches!(c, '/' | '\\') || c.is_control())
        && name.trim() == name
        && !name.ends_with('.')
        && name != "acme-challenge"
}

/// How far a timestamp may be ahead of the clock, to follow that of an earlier change.
const TIMESTAMP_LEAD_MAX_NS: i64 = 1_000_000_000;

/// The new ctime of an inode after a change at the time `at`. The result is always later than the
/// old `ctime`, by the same rule as at the leader.
pub(super) fn next_ctime(ctime: UnixNanos, at: UnixNanos) -> UnixNanos {
    at.max(UnixNanos(ctime.0.saturating_add(1)))
}

/// The change that commits `data` as the content of the file with the attributes `attr`.
fn commit_of(dir: InodeId, attr: &Attr, data: Bytes) -> (DelegatedChange, StagedBytes) {
    let (lineage, size) = (attr.object_lineage, data.len() as u32);
    let kind = DelegatedChangeKind::Commit { lineage, stat: attr.into(), size };
    let staged = StagedBytes { data, is_in_job_dir: attr.is_in_job_dir };
    (DelegatedChange { dir, inode: attr.inode, kind }, staged)
}

impl NewInodeSpec<'_> {
    fn is_valid(&self) -> bool {
        match (self.kind, self.content) {
            (FileKind::File, Some((kind, data))) => data.len() <= kind.bytes_max(),
            (FileKind::File | FileKind::Directory, None) => true,
            (FileKind::Symlink, Some((QueuedContentKind::Inline, to))) => {
                self.kind.is_valid_content_for_kind(to) && to.len() <= SYMLINK_TARGET_BYTES_MAX
            }
            _ => false,
        }
    }

    fn initial_attr(&self, inode: InodeId, dir: &Attr, at: UnixNanos) -> Attr {
        let (mode, gid) =
            inherited_mode_and_gid(dir.mode, dir.gid, self.kind, self.mode & 0o7777, self.gid);
        Attr {
            inode,
            kind: self.kind,
            mode,
            uid: self.uid,
            gid,
            nlink: if self.kind == FileKind::Directory { 2 } else { 1 },
            size: self.content.map_or(0, |(_, data)| data.len() as u64),
            atime: at,
            mtime: at,
            ctime: at,
            etag: Etag::default().derive_after_write(inode, at),
            is_dir_without_s3_marker: false,
            write_generation: Generation(0),
            content_id: ContentId(u64::from(self.kind == FileKind::File)),
            object_lineage: Lineage(1),
            is_dirty: true,
            has_xattrs: false,
            has_gaps: false,
            is_in_job_dir: dir.is_in_job_dir,
            volume: dir.volume,
        }
    }
}

impl DelegatedDir {
    /// Updates the directory's times and link count after an entry was added or removed.
    /// `subdir_count_delta` is the change in the number of subdirectories. Returns the new mtime.
    pub(super) fn update_times_and_nlink(
        &mut self,
        at: UnixNanos,
        subdir_count_delta: i32,
    ) -> UnixNanos {
        let attr = &mut self.attr;
        attr.ctime = next_ctime(attr.ctime, at);
        attr.nlink = attr.nlink.saturating_add_signed(subdir_count_delta);
        (attr.mtime, attr.is_dirty, attr.is_dir_without_s3_marker) = (attr.ctime, true, false);
        attr.mtime
    }
}

impl<O: QueuedChangeObserver> DelegationTable<O> {
    /// Returns the timestamp for a change that the client makes locally. It follows those of the
    /// queued changes, because the ctimes order the files of one batch in the bucket (R280).
    pub(super) fn timestamp_for_change(&self, now: MonotonicAndWallTime) -> UnixNanos {
        let time = self.estimate_leader_time(now);
        let next = next_ctime(self.last_queued_ctime, time);
        if next.0.saturating_sub(time.0) <= TIMESTAMP_LEAD_MAX_NS { next } else { time }
    }

    /// Returns the client's wall-clock time, corrected if it differs from the metadata leader's
    /// clock. The client estimates an earliest and a latest value for the leader's clock from the
    /// last reply, and clamps its own time to that range.
    fn estimate_leader_time(&self, now: MonotonicAndWallTime) -> UnixNanos {
        let Some(LeaderClockSample { leader_time, sent_at, received_at }) =
            self.leader_clock_sample
        else {
            return now.wall_clock;
        };
        let since = |then| now.monotonic.saturating_duration_since(then).as_nanos() as i64;
        let at = |then| UnixNanos(leader_time.0.saturating_add(since(then)));
        now.wall_clock.max(at(received_at)).min(at(sent_at))
    }

    pub(super) fn has_room_for_more_entries(&self) -> bool {
        self.delegated_dirs.len() < DELEGATED_DIRS_MAX
            && self.total_dir_entry_count < ENTRIES_IN_ALL_DELEGATED_DIRS_MAX
    }

    /// Returns `None` if the client can now make a change in the delegated directory `dir` locally,
    /// and queue it. Otherwise returns what the caller must do instead: wait for a change batch, or
    /// send the change to the metadata leader directly.
    pub(super) fn fallback_if_cannot_queue_change(
        &self,
        dir: InodeId,
    ) -> Option<QueueChangeOutcome> {
        match (self.delegated_dirs.get(&dir), self.batch_requesting_delegations) {
            (None | Some(DelegatedDir { is_returning_delegation: true, .. }), _) => {
                Some(QueueChangeOutcome::SendToLeader)
            }
            // The client has asked the leader for more delegations, and awaits the reply. The reply
            // may bring a new listing of this directory, which replaces the local entries. A change
            // made now would be missing from that listing, so the change must wait.
            (_, Some(batch)) => Some(QueueChangeOutcome::RetryAfterBatch(batch)),
            _ if self.batch_queue.is_full() => {
                Some(QueueChangeOutcome::RetryAfterBatch(self.batch_queue.next_batch_to_end()))
            }
            _ => None,
        }
    }

    pub(super) fn queue_change(
        &mut self,
        change: DelegatedChange,
        staged: Option<StagedBytes>,
        now: Instant,
    ) {
        self.last_queued_ctime = match &change.kind {
            DelegatedChangeKind::Make { stat, .. }
            | DelegatedChangeKind::Set { stat, .. }
            | DelegatedChangeKind::Commit { stat, .. } => stat.ctime,
            DelegatedChangeKind::Rename(rename) => rename.at,
            _ => self.last_queued_ctime,
        };
        self.last_removal = matches!(change.kind, DelegatedChangeKind::Remove { .. })
            .then_some(QueuedRemoval { dir: change.dir, queued_at: now });
        // Mark the directory and its delegated ancestors as used. An unused delegation is soon
        // given back to the leader, but a program that works through a tree will come back to the
        // ancestors.
        for mut next in change.dirs().map(Some) {
            while let Some(held) = next.and_then(|dir| self.delegated_dirs.get_mut(&dir)) {
                held.last_used_at = now;
                next = self
                    .cached_inodes
                    .get(&held.attr.inode)
                    .map(|cached_inode| cached_inode.parent_dir);
            }
        }
        self.idle_timer_pause = Some(IdleTimerPause::after_work_at(now));
        self.batch_queue.push_change(self.session, self.shard_state.shard, change, |batch, new| {
            self.change_observer.on_change_queued(batch, new, staged)
        });
    }

    /// Tries to create a file, a directory or a symbolic link locally in the delegated directory
    /// `dir`, and to queue the change instead of waiting for the metadata leader.
    pub fn try_queue_create(
        &mut self,
        dir: InodeId,
        name: &[u8],
        new: NewInodeSpec<'_>,
        now: MonotonicAndWallTime,
    ) -> QueueChangeOutcome {
        if let Some(outcome) = self.fallback_if_cannot_queue_change(dir) {
            return outcome;
        }
        let (time, has_capacity) =
            (self.timestamp_for_change(now), self.has_room_for_more_entries());
        let (is_dir, kind) = (new.kind == FileKind::Directory, new.kind);
        let fits = |held: &&mut DelegatedDir| {
            name.len() < held.remaining_s3_key_bytes
                && held.local_only_open_files.len() < LOCAL_ONLY_OPEN_FILES_PER_DIR_MAX
                && !held.entries.contains_key(name)
        };
        let is_valid = has_capacity && is_valid_entry_name(name) && new.is_valid();
        let Some(held) = self.delegated_dirs.get_mut(&dir).filter(|held| is_valid && fits(held))
        else {
            return QueueChangeOutcome::SendToLeader;
        };
        let shard_state = &mut self.shard_state;
        let Some(number) = shard_state.reserved_inodes.first() else {
            return match self.batch_queue.is_empty() {
                true => QueueChangeOutcome::SendToLeader,
                false => QueueChangeOutcome::RetryAfterBatch(self.batch_queue.next_batch_to_end()),
            };
        };
        shard_state.next_inode_number = number + 1;
        shard_state.reserved_inodes.discard_numbers_below(shard_state.next_inode_number);
        let avoids_memory = self.is_memory_node_space_low && kind == FileKind::File;
        let origin = if avoids_memory {
            device_pg_pool_and_shard_bits(dir)
        } else {
            dir.pg_pool_and_shard_bits()
        };
        let inode = InodeId(number).with_pg_pool_and_shard_bits(origin);
        let attr = new.initial_attr(inode, &held.attr, time);
        let at = held.update_times_and_nlink(time, is_dir.into());
        let awaits_content = kind == FileKind::File && new.content.is_none();
        held.entries.insert(name.to_vec(), Some(inode));
        // The client may answer "no such name" by itself only shortly after the directory was
        // revalidated against S3. This create makes the leader revalidate the directory again, so
        // extend that period if it is still running. Don't restart an expired period: the leader
        // revalidates in the background, and the client doesn't learn when it is done.
        if now.monotonic
            < held.revalidated_at.max(held.last_negative_lookup_at) + S3_REVALIDATION_INTERVAL
        {
            held.revalidated_at = held.revalidated_at.max(now.monotonic);
        }
        held.local_only_open_files.extend(awaits_content.then(|| (inode, name.to_vec())));
        if is_dir {
            let key_bytes = held.remaining_s3_key_bytes - name.len() - 1;
            let below = DelegatedDir::new(attr.clone(), held.bucket, key_bytes, now.monotonic);
            self.delegated_dirs.insert(inode, below);
        }
        self.total_dir_entry_count += 1;
        let (valid_attr_fields, cached_at) = (AttrCompleteness::Attrs, now.monotonic);
        self.cache_inode(CachedInode {
            parent_dir: dir,
            attr: attr.clone(),
            valid_attr_fields,
            cached_at,
            awaits_content,
            is_closed_empty: false,
            name_if_new: (kind == FileKind::File).then(|| name.to_vec()),
        });
        let make = |inline_data| {
            let (name, stat) = (name.to_vec(), DelegatedInodeAttrs::from(&attr));
            let kind = DelegatedChangeKind::Make { name, at, kind, stat, inline_data };
            DelegatedChange { dir, inode, kind }
        };
        if let Some((QueuedContentKind::Staged, data)) = new.content {
            let (make, (commit, staged)) = (make(None), commit_of(dir, &attr, data.clone()));
            // Both changes go into one batch, so that the name never appears without the bytes.
            let shard = self.shard_state.shard;
            self.batch_queue.batch_with_room_for(self.session, shard, &[&make, &commit]);
            self.queue_change(make, None, now.monotonic);
            self.queue_change(commit, Some(staged), now.monotonic);
        } else {
            let inline_data = new.content.map(|(_, data)| InlineData(data.to_vec()));
            self.queue_change(make(inline_data), None, now.monotonic);
        }
        QueueChangeOutcome::Queued(attr)
    }

    pub(super) fn cache_inode(&mut self, cached_inode: CachedInode) {
        if self.cached_inodes.len() >= DELEGATION_ATTR_CACHE_INODES_MAX {
            self.cached_inodes.retain(|inode, cached_inode| {
                cached_inode.awaits_content || self.delegated_dirs.contains_key(inode)
            });
        }
        self.cached_inodes.insert(cached_inode.attr.inode, cached_inode);
    }

    /// Handles a chmod, chown or utimes of an inode in a delegated directory. If possible, applies
    /// the change to the client's cached attributes, and queues it for the metadata leader.
    /// Otherwise the result says whether to wait, or to send the change to the leader directly.
    pub fn try_queue_setattr(
        &mut self,
        inode: InodeId,
        attr_changes: &SetAttr,
        now: MonotonicAndWallTime,
    ) -> QueueChangeOutcome {
        let is_change = attr_changes.size.is_none() && *attr_changes != SetAttr::default();
        let Some(old) = self.attr(inode, now.monotonic).filter(|_| is_change) else {
            return QueueChangeOutcome::SendToLeader;
        };
        let ctime = self.timestamp_for_change(now);
        let time = |change| if let TimeChange::At(at) = change { at } else { ctime };
        let stat = DelegatedInodeAttrs {
            mode: attr_changes.mode_after_change(old.mode, old.kind),
            uid: attr_changes.uid.unwrap_or(old.uid),
            gid: attr_changes.gid.unwrap_or(old.gid),
            atime: attr_changes.atime.map_or(old.atime, time),
            mtime: attr_changes.mtime.map_or(old.mtime, time),
            ctime,
        };
        self.try_queue_attr_change(inode, stat, || None, now)
    }

    /// Whether `file` was just created locally in a delegated directory, and its content can still
    /// be queued.
    pub fn awaits_content(&self, file: InodeId) -> bool {
        self.cached_inodes.get(&file).is_some_and(|cached_inode| cached_inode.awaits_content)
    }

    /// Tries to queue the attributes and the content of a new file, at its close or fsync.
    ///
    /// The closure `content` returns at most [`QueuedContentKind::bytes_max`] bytes. If it returns
    /// `None`, only the attributes are queued, and the content can follow later.
    pub fn try_queue_content(
        &mut self,
        file: InodeId,
        stat: DelegatedInodeAttrs,
        content: impl FnOnce() -> Option<(QueuedContentKind, Vec<u8>)>,
        now: MonotonicAndWallTime,
    ) -> QueueChangeOutcome {
        let stat =
            DelegatedInodeAttrs { ctime: stat.ctime.min(self.timestamp_for_change(now)), ..stat };
        if self.awaits_content(file) {
            self.try_queue_attr_change(file, stat, content, now)
        } else {
            QueueChangeOutcome::SendToLeader
        }
    }

    /// Tells the leader that a new file has stayed empty, after its last close, so that the file is
    /// flushed while the delegation lasts. Does nothing if the file is open again.
    ///
    /// A queued change of the file gets the empty content. Until its batch leaves, an open can take
    /// that back ([`Self::try_reopen_new_file`]). So the journal has the change without content.
    /// The result is `Queued` only if a change has joined the queue. No result needs a request.
    pub fn try_close_empty_file(
        &mut self,
        file: InodeId,
        now: MonotonicAndWallTime,
    ) -> QueueChangeOutcome {
        let is_closed = |cached: &&CachedInode| {
            let held = self.delegated_dirs.get(&cached.parent_dir);
            held.is_some_and(|held| !held.local_only_open_files.contains_key(&file))
        };
        let mut outcome = QueueChangeOutcome::SendToLeader;
        let cached = self.cached_inodes.get(&file).filter(|cached| cached.awaits_content);
        let Some(cached) = cached.filter(is_closed) else { return outcome };
        if self.batch_queue.content_slot(file).is_none() {
            let (dir, attr) = (cached.parent_dir, cached.attr.clone());
            if let Some(fallback) = self.fallback_if_cannot_queue_change(dir) {
                return fallback;
            }
            let (lineage, stat) = (attr.object_lineage, DelegatedInodeAttrs::from(&attr));
            let kind = DelegatedChangeKind::Set { lineage, stat, inline_data: None };
            self.queue_change(DelegatedChange { dir, inode: file, kind }, None, now.monotonic);
            outcome = QueueChangeOutcome::Queued(attr);
        }
        if let Some(cached) = self.cached_inodes.get_mut(&file)
            && let Some((ctime, content)) = self.batch_queue.content_slot(file)
        {
            *content = Some(InlineData::default());
            cached.attr.etag = Etag::default().derive_after_write(file, ctime);
            (cached.awaits_content, cached.is_closed_empty) = (false, true);
            cached.cached_at = now.monotonic;
        }
        outcome
    }

    fn try_queue_attr_change(
        &mut self,
        inode: InodeId,
        stat: DelegatedInodeAttrs,
        content: impl FnOnce() -> Option<(QueuedContentKind, Vec<u8>)>,
        now: MonotonicAndWallTime,
    ) -> QueueChangeOutcome {
        let Some(dir) = self.cached_inodes.get(&inode).map(|cached_inode| cached_inode.parent_dir)
        else {
            return QueueChangeOutcome::SendToLeader;
        };
        let own =
            || self.fallback_if_cannot_queue_change(inode).filter(|_| self.is_dir_delegated(inode));
        if let Some(outcome) = self.fallback_if_cannot_queue_change(dir).or_else(own) {
            return outcome;
        }
        let (Some(cached_inode), content) = (self.cached_inodes.get_mut(&inode), content()) else {
            return QueueChangeOutcome::SendToLeader;
        };
        let attr = self
            .delegated_dirs
            .get_mut(&inode)
            .map_or(&mut cached_inode.attr, |held| &mut held.attr);
        (attr.mode, attr.uid, attr.gid) = (stat.mode, stat.uid, stat.gid);
        (attr.atime, attr.mtime, attr.is_dirty) = (stat.atime, stat.mtime, true);
        attr.is_dir_without_s3_marker = false;
        // Advance the ctime, with one exception: the close of a new file that was neither written
        // nor changed keeps the ctime. A program may already have read that ctime, and would take a
        // newer value for a modification.
        if content.as_ref().is_none_or(|(_, data)| !data.is_empty()) || stat.ctime > attr.ctime {
            attr.ctime = next_ctime(attr.ctime, stat.ctime);
        }
        if let Some((_, data)) = &content {
            attr.size = data.len() as u64;
            attr.etag = Etag::default().derive_after_write(inode, attr.ctime);
            (cached_inode.awaits_content, cached_inode.cached_at) = (false, now.monotonic);
        }
        let attr = attr.clone();
        if let Some((QueuedContentKind::Staged, data)) = content {
            let (commit, staged) = commit_of(dir, &attr, data.into());
            self.queue_change(commit, Some(staged), now.monotonic);
        } else {
            let kind = DelegatedChangeKind::Set {
                lineage: attr.object_lineage,
                stat: DelegatedInodeAttrs::from(&attr),
                inline_data: content.map(|(_, data)| InlineData(data)),
            };
            self.queue_change(DelegatedChange { dir, inode, kind }, None, now.monotonic);
        }
        QueueChangeOutcome::Queued(attr)
    }

    /// Tries to remove an entry of a delegated directory locally, and to queue the removal for the
    /// metadata leader. `is_dir` selects rmdir instead of unlink.
    ///
    /// `is_open` is called with the entry's inode, and says whether this client has that file open.
    /// The removal of an open file is never queued.
    pub fn try_queue_remove(
        &mut self,
        dir: InodeId,
        name: &[u8],
        is_dir: bool,
        is_open: impl FnOnce(InodeId) -> bool,
        now: MonotonicAndWallTime,
    ) -> QueueChangeOutcome {
        if let Some(outcome) = self.fallback_if_cannot_queue_change(dir) {
            return outcome;
        }
        let is_removable = |attr: &&Attr| match attr.kind {
            _ if self.is_s3_delete_denied && !attr.is_in_job_dir => false,
            FileKind::Directory => {
                let held = self.delegated_dirs.get(&attr.inode);
                is_dir && held.is_some_and(|held| held.entries.is_empty())
            }
            _ => !is_dir && !is_open(attr.inode),
        };
        let cached_inode = self
            .lookup_if_known(dir, name, now.monotonic)
            .and_then(|inode| self.cached_inodes.get(&inode?));
        let attr =
            cached_inode.map(|cached_inode| &cached_inode.attr).filter(is_removable).cloned();
        let time = self.timestamp_for_change(now);
        let (Some(attr), Some(held)) = (attr, self.delegated_dirs.get_mut(&dir)) else {
            return QueueChangeOutcome::SendToLeader;
        };
        held.entries.remove(name);
        held.rm_r_delegation_prefetch_count += usize::from(is_dir);
        let at = held.update_times_and_nlink(time, -i32::from(is_dir));
        self.total_dir_entry_count -= 1;
        self.cached_inodes.remove(&attr.inode);
        self.delegated_dirs.remove(&attr.inode);
        let kind =
            DelegatedChangeKind::Remove { name: name.to_vec(), at, lineage: attr.object_lineage };
        self.queue_change(DelegatedChange { dir, inode: attr.inode, kind }, None, now.monotonic);
        QueueChangeOutcome::Queued(attr)
    }
}
