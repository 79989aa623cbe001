//! Operations of clients. Each one checks everything before it changes anything, so a refused
//! operation changes nothing.

use crate::StateReader;
use crate::limits::SYMLINK_BYTES_MAX;
use crate::state::client_records::OpenFileHandle;
use crate::state::counters::StateCounter;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::round_up_to_stripes;
use crate::state::tables::{CommandContext, handle_redirect_key};
use ebb_dataplane_protocol::{AccessGrantMode, HandleId, InodeId, SessionId};
use ebb_metaplane_protocol::attr::{Permissions, SetAttr, TimeChange};
use ebb_metaplane_protocol::command::{AbsentNames, OpOutcome};
use ebb_metaplane_protocol::job::RESERVED_DIR_NAME;
use ebb_metaplane_protocol::op::{
    HANDLES_PER_RELEASE_MAX, Op, OpenMode, RENAME_NOREPLACE, WriteCommitRequest,
};
use ebb_metaplane_protocol::shards::ShardMessageBody;
use ebb_metaplane_protocol::touches::{NameInDir, OpEffects};
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, RetryReason, UnixNanos};

impl StateReader<'_> {
    pub(crate) fn check_not_shutting_down(&self) -> FsResult<()> {
        match self.counter(StateCounter::ShuttingDown)? {
            0 => Ok(()),
            _ => Err(FsError::ShuttingDown),
        }
    }

    /// Checks the names that an operation adds and removes. Refuses the operation if:
    /// - An affected directory is delegated to another session.
    /// - A name is in `.ebb` or `.ebb/jobs`, or the operation would remove `.ebb`.
    /// - A name is in the temporary directory of a job that has ended (PROTOCOL R87).
    /// - It would remove or replace a volume (a directory with an owner and a quota), or a
    ///   directory above one. Volumes are defined by their paths, so these paths must stay (R114).
    fn check_names_changed_by_op(
        &self,
        session: SessionId,
        touches: &OpEffects<'_>,
    ) -> FsResult<()> {
        if touches
            .removed_name
            .is_some_and(|p| p.dir == InodeId::ROOT && p.name == RESERVED_DIR_NAME)
        {
            return Err(crate::users::job::reserved_ebb_dir_error());
        }
        if let Some(inode) = touches.target_inode
            && self.delegated_dir_blocking_inode_id(inode, session)?.is_some()
        {
            return Err(crate::deferred(RetryReason::DirDelegated));
        }
        for place in touches.removed_name.into_iter().chain(touches.added_name) {
            let Some(dir) = self.find_inode(place.dir)? else { continue };
            self.check_not_delegated_to_other(&dir, session)?;
            self.check_job_dir_accepts_changes(&dir)?;
            if touches.removed_name.is_some() {
                self.check_not_volume_root_or_ancestor(&dir, place.name)?;
            }
            if touches.is_rename()
                && let Some(moved) = self.entry(place.dir, place.name)?
                && let Ok(Some(moved)) = self.find_inode(moved)
            {
                self.check_not_delegated_to_other(&moved, session)?;
            }
        }
        Ok(())
    }

    /// Checks that a new name may be added to a directory.
    pub(crate) fn check_new_name(
        &self,
        parent: InodeId,
        name: &[u8],
        is_dir: bool,
    ) -> FsResult<()> {
        let dir = self.dir_inode(parent)?;
        if self.entry(parent, name)?.is_some() {
            return Err(FsError::Exists);
        }
        self.check_can_add_name(&dir, name, is_dir)
    }

    /// Checks that `name` may be added to `dir`: the name is valid, the directory isn't deleted,
    /// the S3 key isn't too long, the quota allows another entry, and no shutdown is in progress.
    /// The caller has checked that the name doesn't exist.
    pub(crate) fn check_can_add_name(
        &self,
        dir: &Inode,
        name: &[u8],
        is_dir: bool,
    ) -> FsResult<()> {
        self.check_name(dir.id, name)?;
        if dir.nlink == 0 {
            return Err(FsError::NotFound);
        }
        self.check_s3_key_length(dir.id, name.len() + usize::from(is_dir))?;
        self.check_quota_for_adding_to_dir(dir, 1, 0)?;
        self.check_not_shutting_down()
    }

    /// Looks up a name that must exist, and loads the inode that clients see. For a hard link, that
    /// is the linked file.
    pub(crate) fn lookup_existing(&self, parent: InodeId, name: &[u8]) -> FsResult<LoadedInode> {
        self.check_name_in_this_shard(parent, name)?;
        self.dir_inode(parent)?;
        if name.len() > ebb_dataplane_protocol::NAME_BYTES_MAX {
            return Err(FsError::NameTooLong);
        }
        match self.entry(parent, name)? {
            Some(id) => self.inode(id),
            None => Err(FsError::NotFound),
        }
    }
}

impl CommandContext<'_> {
    pub(crate) fn apply_client_op(
        &mut self,
        session: SessionId,
        op: &Op,
        absent: AbsentNames,
    ) -> FsResult<OpOutcome> {
        self.reader().check_op_belongs_to_shard(op)?;
        self.reader().check_writable(session, op)?;
        let touches = op.effects();
        self.reader().check_names_changed_by_op(session, &touches)?;
        self.reader().check_names_are_not_evicted(
            touches.removed_name,
            touches.added_name,
            absent,
        )?;
        match op {
            Op::Create { parent, name, mode, uid, gid, exclusive, open } => {
                let dir = self.reader().dir_inode(*parent)?;
                match self.reader().entry(*parent, name)? {
                    Some(_) if *exclusive => Err(FsError::Exists),
                    Some(id) => self.open_file(session, id, *open),
                    None => {
                        self.reader().check_can_add_name(&dir, name, false)?;
                        if open.write {
                            self.reader().check_quota_for_adding_to_dir(&dir, 0, 1)?;
                        }
                        let permissions = Permissions { mode: *mode, uid: *uid, gid: *gid };
                        self.create(session, *parent, name, permissions, *open)
                    }
                }
            }
            Op::Open { inode, open } => self.open_file(session, *inode, *open),
            Op::Regrant { handle, write, write_end } => {
                self.renew_access_grant_for_handle(session, *handle, *write, *write_end)
            }
            Op::Release { handles } => {
                if handles.len() > HANDLES_PER_RELEASE_MAX {
                    return Err(FsError::Invalid("too many handles in one request".into()));
                }
                for handle in handles {
                    self.reader().check_handle_not_moving_shards(session, *handle)?;
                }
                for handle in handles {
                    self.close_handle_in_owning_shard(session, *handle)?;
                }
                Ok(OpOutcome::Done)
            }
            Op::Commit(c) => self.commit_write(session, c).map(OpOutcome::Attr),
            Op::CreateTmpfile { purpose, dir, .. } => self.create_tmpfile(session, *purpose, *dir),
            Op::Cancel { .. } => Err(FsError::Invalid("the operation was cancelled".into())),
            Op::Publish(p) => self.publish_complete_file(session, p),
            Op::Batch(batch) => self.apply_change_batch(session, batch),
            Op::Stage(request) => self.stage_files(session, request).map(OpOutcome::Staged),
            Op::Lock { inode, file, lock, wait } => self
                .lock_or_unlock_range(session, *inode, *file, lock, *wait)
                .map(|()| OpOutcome::Done),
            Op::ReleaseLocks { inode, file } => {
                self.release_locks_of_open_file(session, *inode, *file).map(|()| OpOutcome::Done)
            }
            Op::Append { inode, handle } => self.lock_and_open_for_append(session, *inode, *handle),
            Op::BeginJob { label, hints, hold_ms } => {
                self.begin_job(session, label, *hints, *hold_ms)
            }
            Op::HoldJob { job, hold_ms } => self.renew_job_hold(session, *job, *hold_ms),
            Op::EndJob { job } => self.end_job(*job),
            Op::SetAttr { inode, set } => self.set_attr(session, *inode, set),
            Op::Extend { inode, size } => self.extend_file(session, *inode, *size),
            Op::SetXattr { inode, name, value, how } => {
                self.set_xattr(*inode, name, value.as_deref(), *how).map(OpOutcome::Attr)
            }
            Op::Mkdir { parent, name, mode, uid, gid } => {
                self.reader().check_new_name(*parent, name, true)?;
                let kind = FileKind::Directory;
                let permissions = Permissions { mode: *mode, uid: *uid, gid: *gid };
                let n = self.create_inode(*parent, name, kind, permissions, &[])?;
                Ok(OpOutcome::Attr(n.attr()))
            }
            Op::MkdirWithoutMarker { parent, name, mode, uid, gid } => {
                let permissions = Permissions { mode: *mode, uid: *uid, gid: *gid };
                self.mkdir_without_s3_marker(*parent, name, permissions)
            }
            Op::Delete { parent, name, what } => {
                self.delete_with_s3_semantics(session, *parent, name, *what)
            }
            Op::Mknod { parent, name, kind, content, mode, uid, gid } => {
                self.reader().check_new_name(*parent, name, false)?;
                if !kind.is_valid_content_for_kind(content) {
                    let why = "neither a special file nor a link with a target without NUL";
                    return Err(FsError::Invalid(why.into()));
                } else if content.len() > SYMLINK_BYTES_MAX {
                    return Err(FsError::NameTooLong);
                }
                let mode = if *kind == FileKind::Symlink { 0o777 } else { *mode };
                let permissions = Permissions { mode, uid: *uid, gid: *gid };
                let n = self.create_inode(*parent, name, *kind, permissions, content)?;
                Ok(OpOutcome::Attr(n.attr()))
            }
            Op::Link { inode, parent, name } => self.link(*inode, *parent, name),
            Op::Unlink { parent, name, caller_uid } => {
                self.check_sticky_bit(NameInDir { dir: *parent, name }, *caller_uid)?;
                let n = self.reader().load_inode_of_raw_dir_entry(*parent, name)?;
                if n.is_dir() {
                    return Err(FsError::IsDirectory);
                }
                self.remove_dir_entry_and_unlink(&n)
            }
            Op::Rmdir { parent, name, caller_uid } => {
                self.check_sticky_bit(NameInDir { dir: *parent, name }, *caller_uid)?;
                if name == b"." {
                    return Err(FsError::Invalid("rmdir of '.'".into()));
                }
                let n = self.reader().load_inode_of_raw_dir_entry(*parent, name)?;
                if !n.is_dir() {
                    return Err(FsError::NotDirectory);
                }
                self.reader().check_rmdir_allowed(&n, session)?;
                self.remove_dir_entry_and_unlink(&n)
            }
            Op::Rename { parent, name, new_parent, new_name, flags, caller_uid } => {
                let from = NameInDir { dir: *parent, name };
                let to = NameInDir { dir: *new_parent, name: new_name };
                self.check_sticky_bit(from, *caller_uid)?;
                if flags & RENAME_NOREPLACE == 0 {
                    self.check_sticky_bit(to, *caller_uid)?;
                }
                self.rename(session, from, to, *flags)
            }
        }
    }

    /// Refuses `caller_uid` a change of another user's name in another user's sticky directory
    /// (R293). Any other fault, such as a missing name, is left to the operation.
    fn check_sticky_bit(&self, entry: NameInDir<'_>, caller_uid: Option<u32>) -> FsResult<()> {
        const STICKY_BIT: u32 = 0o1000;
        let (Some(uid), r) = (caller_uid, self.reader()) else { return Ok(()) };
        let owner_and_mode = |id| r.attr_and_is_incomplete(id).map(|(a, _)| (a.uid, a.mode));
        if let Ok((dir_uid, mode)) = owner_and_mode(entry.dir)
            && mode & STICKY_BIT != 0
            && dir_uid != uid
            && let Ok(n) = r.load_inode_of_raw_dir_entry(entry.dir, entry.name)
            && owner_and_mode(n.client_visible_inode_id())?.0 != uid
        {
            return Err(FsError::NotPermitted("another user's name in a sticky directory".into()));
        }
        Ok(())
    }

    /// Creates and saves a new inode, and adds its directory entry in `parent`. The caller has
    /// checked that the name is valid and unused.
    pub(crate) fn create_inode(
        &mut self,
        parent: InodeId,
        name: &[u8],
        kind: FileKind,
        permissions: Permissions,
        target: &[u8],
    ) -> FsResult<Inode> {
        let mut n = self.new_inode(parent, name, kind, permissions)?;
        n.kind_specific_data = target.to_vec();
        n.size = kind.st_size_for_content(target);
        if n.is_dir() {
            let inherited = self.reader().inherited_xattrs(parent)?;
            self.put_xattrs(&mut n, &inherited);
        }
        self.insert_new_inode(n.clone())?;
        Ok(n)
    }

    /// Builds the record of a dirty inode that a client creates in `parent`. The caller must save
    /// it.
    pub(crate) fn new_inode(
        &mut self,
        parent: InodeId,
        name: &[u8],
        kind: FileKind,
        permissions: Permissions,
    ) -> FsResult<Inode> {
        let id = self.new_inode_id(parent, kind)?;
        let dir = self.reader().inode(parent)?;
        let mut n = Inode::new(
            id,
            kind,
            parent,
            name,
            dir.permissions_for_child(kind, permissions),
            self.now,
        );
        n.set_is_in_job_dir(dir.is_in_job_dir());
        n.volume = self.reader().derive_volume_from_parent(&n)?;
        n.mark_dirty(self.now);
        Ok(n)
    }

    /// Saves a new inode, adds its directory entry, and updates the parent directory.
    pub(crate) fn insert_new_inode(&mut self, n: Inode) -> FsResult<()> {
        let (parent, is_dir, below) = (n.parent, n.is_dir(), n.name.len());
        self.put_entry(parent, &n.name, n.id);
        self.save_inode(LoadedInode::from_new_inode(n))?;
        self.update_dir_times_and_nlink(parent, i32::from(is_dir))?;
        self.update_longest_s3_key_suffix(parent, below + usize::from(is_dir))
    }

    /// Makes a file and opens it. The caller has checked the name.
    fn create(
        &mut self,
        session: SessionId,
        parent: InodeId,
        name: &[u8],
        permissions: Permissions,
        open: OpenMode,
    ) -> FsResult<OpOutcome> {
        self.reader().check_handle_limit(session)?;
        let mut n = self.new_inode(parent, name, FileKind::File, permissions)?;
        let id = n.id;
        if open.write {
            n.prepare_for_write_grant(0, self.now)?;
        }
        let mode = if open.write { AccessGrantMode::Write } else { AccessGrantMode::Read };
        let grant = self.reader().make_file_access_grant(&n, session, mode)?;
        let (object_lineage_at_open, attr) = (n.layout.object_lineage, n.attr());
        self.insert_new_inode(n)?;
        let handle = OpenFileHandle {
            session,
            inode: id,
            object_lineage_at_open,
            was_granted_write_access: open.write,
            opened_at: self.now,
        };
        let handle = self.open_handle(&handle)?;
        Ok(OpOutcome::Opened { attr, handle, grant, created: true })
    }

    pub(crate) fn open_file(
        &mut self,
        session: SessionId,
        inode: InodeId,
        open: OpenMode,
    ) -> FsResult<OpOutcome> {
        let mut n = self.reader().file_inode(inode)?;
        self.reader().check_handle_limit(session)?;
        // An open for writing or with truncation needs the file's real attributes, so make the
        // leader fetch them from S3 and retry. A read-only open can go ahead without them. For such
        // an open, the leader has already fetched them if it needs them (R108).
        if !n.has_loaded_s3_attrs && (open.write || open.truncate) {
            return Err(crate::deferred(RetryReason::NeedsS3Attrs));
        }
        if open.write || open.truncate {
            self.reader().check_not_shutting_down()?;
            self.reader().check_append_lock(session, inode)?;
        }
        if open.truncate {
            n.check_resize(0)?;
            n.is_data_lost = false;
        }
        n.check_data_not_lost()?;
        if open.write && !open.truncate {
            self.reader().check_quota_for_write(&n, 0)?;
        }
        if open.write {
            n.check_write_grant_allowed(0).or_else(|e| match e {
                // The file's current size doesn't matter, because this open truncates it to zero.
                FsError::TooLarge if open.truncate => Ok(()),
                e => Err(e),
            })?;
        }
        let handle = OpenFileHandle {
            session,
            inode,
            object_lineage_at_open: n.layout.object_lineage,
            was_granted_write_access: open.write,
            // A reclaimed open counts from the file's last flush, or from its creation.
            opened_at: if open.is_reclaim { n.revalidated_at } else { self.now },
        };
        let mut notice = None;
        n.set_awaits_client_inline_data(false);
        if open.truncate {
            notice = n.resize(0, self.now)?;
            self.end_gaps_at_size(&mut n)?;
            n.mtime = self.now;
            n.record_attr_change(self.now);
        }
        let stays_clean = open.defers_write_grant && n.flush_phase == FlushPhase::Clean;
        let mut mode = AccessGrantMode::Read;
        if open.write {
            if !stays_clean {
                n.prepare_for_write_grant(0, self.now)?;
                mode = AccessGrantMode::Write;
            }
            n.command_sequences.advance_write_or_lock_sequence(self.change_order_sequence);
        }
        let grant = self.reader().make_access_grant_within_quota(&n, session, mode, 0)?;
        let attr = n.attr();
        // The file's rank depends on the writers that it had before this change (R280).
        let reclaimed = open.is_reclaim.then(|| self.open_handle(&handle)).transpose()?;
        self.save_inode(n)?;
        if let Some(notice) = notice {
            self.queue_notification_to_primaries(notice)?;
        }
        let handle = reclaimed.map_or_else(|| self.open_handle(&handle), Ok)?;
        Ok(OpOutcome::Opened { attr, handle, grant, created: false })
    }

    pub(crate) fn renew_access_grant_for_handle(
        &mut self,
        session: SessionId,
        handle: HandleId,
        write: bool,
        write_end: u64,
    ) -> FsResult<OpOutcome> {
        self.reader().check_handle_in_this_shard(session, handle)?;
        let mut h = self.reader().find_open_handle(session, handle)?.ok_or(FsError::Stale)?;
        let mut n = self.reader().file_inode(h.inode)?;
        if n.layout.object_lineage != h.object_lineage_at_open {
            return Err(FsError::Stale);
        }
        if write {
            self.reader().check_not_shutting_down()?;
            let reserved = n.granted_write_offset_limit;
            self.reader().check_quota_for_write(&n, write_end)?;
            n.prepare_for_write_grant(write_end, self.now)?;
            if self.reader().has_byte_quota(n.volume) {
                // `prepare_for_write_grant` may have doubled `granted_write_offset_limit`, to leave
                // room for later writes. But the quota was checked only up to `write_end`. So lower
                // the limit to what this write needs.
                n.granted_write_offset_limit =
                    reserved.max(round_up_to_stripes(n.size.max(write_end)));
            }
            if !h.was_granted_write_access {
                h.was_granted_write_access = true;
                self.put_handle(handle, &h);
            }
        }
        let mode = if write { AccessGrantMode::Write } else { AccessGrantMode::Read };
        let grant = self.reader().make_access_grant_within_quota(&n, session, mode, write_end)?;
        let attr = n.attr();
        self.save_inode(n)?;
        Ok(OpOutcome::Opened { attr, handle, grant, created: false })
    }

    /// Closes a handle here, or sends a message to the metadata shard that its file moved to.
    pub(crate) fn close_handle_in_owning_shard(
        &mut self,
        session: SessionId,
        handle: HandleId,
    ) -> FsResult<()> {
        match self.reader().find_open_handle(session, handle)? {
            Some(h) => self.close_handle(session, h.inode, handle),
            None => match self.reader().redirect_shard_for_handle(session, handle) {
                Some(to) => {
                    self.kv.delete(&handle_redirect_key(session, handle));
                    self.queue_message_to_shard(to, ShardMessageBody::Closed(session, handle))
                }
                None => Ok(()),
            },
        }
    }

    fn commit_write(
        &mut self,
        session: SessionId,
        c: &WriteCommitRequest,
    ) -> FsResult<ebb_metaplane_protocol::Attr> {
        let mut n = self.reader().file_inode(c.inode)?;
        if !self.reader().is_open_by_session(session, c.inode) {
            return Err(FsError::Stale);
        }
        let before = n.size;
        if n.apply_write_commit(c, self.now)? {
            n.record_attr_change_at_client_time(c.mtime.unwrap_or(self.now), self.now);
        }
        // Check the quota again before the file grows. Each permission to write was checked against
        // the quota on its own, but many of them together may far exceed it (R123).
        if n.size > before
            && self
                .reader()
                .would_be_far_over_quota(n.volume, (n.size - before) * n.quota_size_multiplier())
        {
            return Err(FsError::QuotaExceeded);
        }
        let attr = n.attr();
        self.save_inode(n)?;
        Ok(attr)
    }

    fn set_attr(
        &mut self,
        session: SessionId,
        inode: InodeId,
        set: &SetAttr,
    ) -> FsResult<OpOutcome> {
        let mut n = self.reader().inode(inode)?;
        if n.hard_link_target().is_some() {
            return Err(FsError::Stale);
        }
        self.reader().check_not_shutting_down()?;
        n.check_has_loaded_s3_attrs()?;
        let mut notice = None;
        if let Some(size) = set.size {
            self.reader().check_append_lock(session, inode)?;
            match n.kind {
                FileKind::File => {
                    n.is_data_lost &= size > 0;
                    n.check_data_not_lost()?;
                    if size > n.size {
                        self.reader().check_quota_for_write(&n, size)?;
                    }
                    notice = n.resize(size, self.now)?;
                    self.end_gaps_at_size(&mut n)?;
                }
                FileKind::Directory => return Err(FsError::IsDirectory),
                FileKind::Symlink => {
                    return Err(FsError::Invalid("a symbolic link has no size to set".into()));
                }
                FileKind::HardLink => {}
                FileKind::Fifo
                | FileKind::Socket
                | FileKind::CharDevice
                | FileKind::BlockDevice => {
                    return Err(FsError::Invalid("a special file has no size to set".into()));
                }
            }
            n.mtime = self.now;
        }
        if apply_attrs_if_given(&mut n, set, self.now) || set.size.is_some() {
            n.record_attr_change(self.now);
        }
        let attr = n.attr();
        self.save_inode(n)?;
        if let Some(notice) = notice {
            self.queue_notification_to_primaries(notice)?;
        }
        Ok(OpOutcome::Attr(attr))
    }

    /// Extends a file to `size` bytes. Unlike a truncate, this never shrinks the file: it does
    /// nothing if the file is already that long.
    fn extend_file(
        &mut self,
        session: SessionId,
        inode: InodeId,
        size: u64,
    ) -> FsResult<OpOutcome> {
        let mut n = self.reader().file_inode(inode)?;
        if size > n.size {
            self.reader().check_not_shutting_down()?;
            self.reader().check_append_lock(session, inode)?;
            self.reader().check_quota_for_write(&n, size)?;
            n.check_data_not_lost()?;
            n.prepare_for_write_grant(size, self.now)?;
            (n.size, n.mtime) = (size, self.now);
            n.renew_etag();
            n.record_attr_change(self.now);
        }
        let attr = n.attr();
        self.save_inode(n)?;
        Ok(OpOutcome::Attr(attr))
    }

    /// Removes an inode's directory entry, and deletes the inode unless it has another name or may
    /// still be open. With the inode, also schedules the deletion of its S3 object and of its data
    /// on the data nodes, atomically with the removal of the name (I6).
    pub(crate) fn remove_dir_entry_and_unlink(&mut self, n: &LoadedInode) -> FsResult<OpOutcome> {
        let key = self.reader().s3_key_of_inode(n)?;
        self.delete_entry(n.parent, &n.name);
        self.update_dir_times_and_nlink(n.parent, -i32::from(n.is_dir()))?;
        self.unlink_for_client(n.id, key.as_deref())?;
        Ok(OpOutcome::Done)
    }
}

impl Inode {
    /// Applies a client's report of completed writes to the inode: their end offsets, the mtime,
    /// and changed attributes. Each end offset comes with its write generation, which shows whether
    /// a later truncate has cut the write off.
    ///
    /// Returns whether the file has grown, or the report sets the mtime or another attribute. After
    /// an error the inode is unchanged.
    pub(crate) fn apply_write_commit(
        &mut self,
        c: &WriteCommitRequest,
        now: UnixNanos,
    ) -> FsResult<bool> {
        if c.end_offsets_by_generation
            .iter()
            .any(|&(g, end)| end > self.granted_write_offset_limit || g > self.write_generation)
        {
            return Err(FsError::Invalid("no grant covers these writes".into()));
        }
        if c.attr_changes.size.is_some() {
            return Err(FsError::Invalid("a commit sets no size".into()));
        }
        let before = self.size;
        for &(generation, end) in &c.end_offsets_by_generation {
            self.extend_size_for_write(generation, end);
        }
        if !c.end_offsets_by_generation.is_empty() {
            self.renew_etag();
        }
        if let Some(t) = c.mtime {
            self.mtime = t;
        }
        let attrs = apply_attrs_if_given(self, &c.attr_changes, now);
        Ok(attrs || c.mtime.is_some() || self.size != before)
    }
}

/// Applies the mode, owner and times of a `setattr` to an inode, but not the size. Returns whether
/// any of them was given.
fn apply_attrs_if_given(n: &mut Inode, set: &SetAttr, now: UnixNanos) -> bool {
    let time = |t: TimeChange| match t {
        TimeChange::Now => now,
        TimeChange::At(t) => t,
    };
    n.set_mode(set.mode_after_change(n.mode(), n.kind));
    if let Some(uid) = set.uid {
        n.uid = uid;
    }
    if let Some(gid) = set.gid {
        n.gid = gid;
    }
    if let Some(t) = set.atime {
        n.atime = time(t);
    }
    if let Some(t) = set.mtime {
        n.mtime = time(t);
    }
    set.mode.is_some()
        || set.uid.is_some()
        || set.gid.is_some()
        || set.atime.is_some()
        || set.mtime.is_some()
}
