//! Operations of clients. Each one checks everything before it changes anything, so a refused
//! operation changes nothing.

use crate::Reader;
use crate::limits::SYMLINK_BYTES_MAX;
use crate::state::client_records::Handle;
use crate::state::counters::Counter;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::round_up_to_stripes;
use crate::state::tables::{Ctx, MOVED_HANDLE_TABLE, be, key};
use crate::tree::directory::check_name;
use crate::users::job::Jobs;
use ebb_dataplane_protocol::{GrantMode, HandleId, InodeId, SessionId};
use ebb_metaplane_protocol::attr::{Permissions, SetAttr, TimeChange};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::job::RESERVED_DIR_NAME;
use ebb_metaplane_protocol::op::{CommitWrite, HANDLES_PER_RELEASE_MAX, Op, OpenMode};
use ebb_metaplane_protocol::shards::OutboxEvent;
use ebb_metaplane_protocol::touches::{NameInDir, Touches};
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, Time};

impl Reader<'_> {
    pub(crate) fn refuse_in_shutdown(&self) -> FsResult<()> {
        match self.counter(Counter::ShuttingDown)? {
            0 => Ok(()),
            _ => Err(FsError::ShuttingDown),
        }
    }

    /// Checks the names that an operation adds and removes. None may be delegated to another
    /// session, be in a job that has ended (PROTOCOL R87), or be part of a volume's path (R114).
    fn check_affected_names(&self, session: SessionId, touches: &Touches<'_>) -> FsResult<()> {
        if touches
            .removed_name
            .is_some_and(|p| p.dir == InodeId::ROOT && p.name == RESERVED_DIR_NAME)
        {
            return Err(crate::users::job::reserved_dir_error());
        }
        if let Some(inode) = touches.inode
            && self.covering_delegated_dir(inode, session)?.is_some()
        {
            return Err(crate::again(crate::why::DELEGATED_REASON));
        }
        for place in touches.removed_name.into_iter().chain(touches.added_name) {
            let Some(dir) = self.find_inode(place.dir)? else { continue };
            self.check_names(&dir, session)?;
            self.check_job_is_open(&dir)?;
            if touches.removed_name.is_some() {
                self.check_not_on_volume_path(&dir, place.name)?;
            }
            if touches.is_rename()
                && let Some(moved) = self.entry(place.dir, place.name)?
                && let Ok(Some(moved)) = self.find_inode(moved)
            {
                self.check_names(&moved, session)?;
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
        self.check_free_name(&dir, name, is_dir)
    }

    /// Like [`Self::check_new_name`], for a name that is known not to exist.
    pub(crate) fn check_free_name(&self, dir: &Inode, name: &[u8], is_dir: bool) -> FsResult<()> {
        check_name(dir.id, name)?;
        if dir.nlink == 0 {
            return Err(FsError::NotFound);
        }
        self.check_key_length(dir.id, name.len() + usize::from(is_dir))?;
        self.check_quota(dir, 1, 0)?;
        self.refuse_in_shutdown()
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

impl Ctx<'_> {
    pub(crate) fn op(&mut self, session: SessionId, op: &Op) -> FsResult<OpOutcome> {
        self.read().check_shard(op)?;
        self.read().check_writable(session, op)?;
        self.read().check_affected_names(session, &op.touches())?;
        match op {
            Op::Create { parent, name, mode, uid, gid, exclusive, open } => {
                let dir = self.read().dir_inode(*parent)?;
                match self.read().entry(*parent, name)? {
                    Some(_) if *exclusive => Err(FsError::Exists),
                    Some(id) => self.open(session, id, *open),
                    None => {
                        self.read().check_free_name(&dir, name, false)?;
                        if open.write {
                            self.read().check_quota(&dir, 0, 1)?;
                        }
                        let owner = Permissions { mode: *mode, uid: *uid, gid: *gid };
                        self.create(session, *parent, name, owner, *open)
                    }
                }
            }
            Op::Open { inode, open } => self.open(session, *inode, *open),
            Op::Regrant { handle, write, write_end } => {
                self.regrant(session, *handle, *write, *write_end)
            }
            Op::Release { handles } => {
                if handles.len() > HANDLES_PER_RELEASE_MAX {
                    return Err(FsError::Invalid("too many handles in one request".into()));
                }
                for handle in handles {
                    self.read().check_handle_not_moving(session, *handle)?;
                }
                for handle in handles {
                    self.close_or_forward(session, *handle)?;
                }
                Ok(OpOutcome::Done)
            }
            Op::Commit(c) => self.commit_write(session, c).map(OpOutcome::Attr),
            Op::CreateTmpfile { purpose, dir, .. } => self.create_tmpfile(session, *purpose, *dir),
            Op::Cancel { .. } => Err(FsError::Invalid("the operation was cancelled".into())),
            Op::Publish(p) => self.publish(session, p),
            Op::Batch(batch) => self.batch(session, batch),
            Op::Lock { inode, file, lock, wait } => {
                self.lock(session, *inode, *file, lock, *wait).map(|()| OpOutcome::Done)
            }
            Op::ReleaseLocks { inode, file } => {
                self.release_locks(session, *inode, *file).map(|()| OpOutcome::Done)
            }
            Op::Append { inode, handle } => self.append(session, *inode, *handle),
            Op::BeginJob { label, hints, hold_ms } => {
                Jobs { ctx: self }.begin_job(session, label, *hints, *hold_ms)
            }
            Op::HoldJob { job, hold_ms } => Jobs { ctx: self }.hold_job(session, *job, *hold_ms),
            Op::EndJob { job } => Jobs { ctx: self }.end_job(*job),
            Op::SetAttr { inode, set } => self.set_attr(session, *inode, set),
            Op::Extend { inode, size } => self.extend(session, *inode, *size),
            Op::SetXattr { inode, name, value, how } => {
                self.set_xattr(*inode, name, value.as_deref(), *how).map(OpOutcome::Attr)
            }
            Op::Mkdir { parent, name, mode, uid, gid } => {
                self.read().check_new_name(*parent, name, true)?;
                let kind = FileKind::Directory;
                let owner = Permissions { mode: *mode, uid: *uid, gid: *gid };
                let n = self.create_inode(*parent, name, kind, owner, &[])?;
                Ok(OpOutcome::Attr(n.attr()))
            }
            Op::MkdirWithoutMarker { parent, name, mode, uid, gid } => {
                let owner = Permissions { mode: *mode, uid: *uid, gid: *gid };
                self.mkdir_without_marker(*parent, name, owner)
            }
            Op::Delete { parent, name, what } => self.delete(session, *parent, name, *what),
            Op::Mknod { parent, name, kind, content, mode, uid, gid } => {
                self.read().check_new_name(*parent, name, false)?;
                if !kind.is_valid_inline_content(content) {
                    let why = "neither a special file nor a link with a target without NUL";
                    return Err(FsError::Invalid(why.into()));
                } else if content.len() > SYMLINK_BYTES_MAX {
                    return Err(FsError::NameTooLong);
                }
                let mode = if *kind == FileKind::Symlink { 0o777 } else { *mode };
                let owner = Permissions { mode, uid: *uid, gid: *gid };
                let n = self.create_inode(*parent, name, *kind, owner, content)?;
                Ok(OpOutcome::Attr(n.attr()))
            }
            Op::Link { inode, parent, name } => self.link(*inode, *parent, name),
            Op::Unlink { parent, name } => {
                let n = self.read().existing_name_owner(*parent, name)?;
                if n.is_dir() {
                    return Err(FsError::IsDirectory);
                }
                self.remove_name(&n)
            }
            Op::Rmdir { parent, name } => {
                if name == b"." {
                    return Err(FsError::Invalid("rmdir of '.'".into()));
                }
                let n = self.read().existing_name_owner(*parent, name)?;
                if !n.is_dir() {
                    return Err(FsError::NotDirectory);
                }
                self.read().check_removable(&n, session)?;
                self.remove_name(&n)
            }
            Op::Rename { parent, name, new_parent, new_name, flags } => {
                let from = NameInDir { dir: *parent, name };
                self.rename(session, from, NameInDir { dir: *new_parent, name: new_name }, *flags)
            }
        }
    }

    /// Makes a new inode with its entry. The caller has checked the name.
    pub(crate) fn create_inode(
        &mut self,
        parent: InodeId,
        name: &[u8],
        kind: FileKind,
        owner: Permissions,
        target: &[u8],
    ) -> FsResult<Inode> {
        let mut n = self.new_inode(parent, name, kind, owner)?;
        n.target = target.to_vec();
        n.size = kind.inline_size(target);
        if n.is_dir() {
            let inherited = self.read().inherited_xattrs(parent)?;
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
        owner: Permissions,
    ) -> FsResult<Inode> {
        let id = self.new_inode_id(parent, kind)?;
        let dir = self.read().inode(parent)?;
        let mut n =
            Inode::new(id, kind, parent, name, dir.permissions_for_child(kind, owner), self.now);
        n.set_in_job(dir.is_in_job());
        n.volume = self.read().expected_volume_of(&n)?;
        n.mark_dirty(self.now);
        Ok(n)
    }

    /// Saves a new inode and its entry.
    pub(crate) fn insert_new_inode(&mut self, n: Inode) -> FsResult<()> {
        let (parent, is_dir, below) = (n.parent, n.is_dir(), n.name.len());
        self.put_entry(parent, &n.name, n.id);
        self.save(LoadedInode::created(n))?;
        self.touch_dir(parent, i32::from(is_dir))?;
        self.raise_max_key_length(parent, below + usize::from(is_dir))
    }

    /// Makes a file and opens it. The caller has checked the name.
    fn create(
        &mut self,
        session: SessionId,
        parent: InodeId,
        name: &[u8],
        owner: Permissions,
        open: OpenMode,
    ) -> FsResult<OpOutcome> {
        self.read().check_handle_limit(session)?;
        let mut n = self.new_inode(parent, name, FileKind::File, owner)?;
        let id = n.id;
        if open.write {
            n.grant_write(0, self.now)?;
        }
        let mode = if open.write { GrantMode::Write } else { GrantMode::Read };
        let grant = self.read().make_grant(&n, session, mode)?;
        let (lineage, attr) = (n.layout.lineage, n.attr());
        self.insert_new_inode(n)?;
        let handle = Handle { session, inode: id, lineage, write: open.write };
        let handle = self.open_handle(&handle)?;
        Ok(OpOutcome::Opened { attr, handle, grant, created: true })
    }

    pub(crate) fn open(
        &mut self,
        session: SessionId,
        inode: InodeId,
        open: OpenMode,
    ) -> FsResult<OpOutcome> {
        let mut n = self.read().file_inode(inode)?;
        self.read().check_handle_limit(session)?;
        // A writer needs the file's complete attributes, so the leader must first fetch them from
        // S3. For a reader, the leader decides whether to fetch them (R108).
        if !n.attrs_complete && (open.write || open.truncate) {
            return Err(crate::again(crate::why::ATTRIBUTES));
        }
        if open.write || open.truncate {
            self.read().refuse_in_shutdown()?;
            self.read().check_append_lock(session, inode)?;
        }
        if open.truncate {
            n.check_resize(0)?;
            n.lost = false;
        }
        n.refuse_if_lost()?;
        if open.write && !open.truncate {
            self.read().check_quota_for_write(&n, 0)?;
        }
        if open.write {
            n.check_grant_write(0).or_else(|e| match e {
                // The file's current size doesn't matter, because this open truncates it to zero.
                FsError::TooLarge if open.truncate => Ok(()),
                e => Err(e),
            })?;
        }
        let mut notice = None;
        n.set_awaits_inline_data(false);
        if open.truncate {
            notice = n.resize(0, self.now)?;
            n.mtime = self.now;
            n.record_attr_change(self.now);
        }
        if open.write {
            n.grant_write(0, self.now)?;
            n.last.note_use(self.made_at);
        }
        let mode = if open.write { GrantMode::Write } else { GrantMode::Read };
        let grant = self.read().grant_up_to(&n, session, mode, 0)?;
        let lineage = n.layout.lineage;
        let attr = n.attr();
        self.save(n)?;
        if let Some(notice) = notice {
            self.queue_primary_notice(notice)?;
        }
        let handle = self.open_handle(&Handle { session, inode, lineage, write: open.write })?;
        Ok(OpOutcome::Opened { attr, handle, grant, created: false })
    }

    pub(crate) fn regrant(
        &mut self,
        session: SessionId,
        handle: HandleId,
        write: bool,
        write_end: u64,
    ) -> FsResult<OpOutcome> {
        self.read().check_handle_here(session, handle)?;
        let mut h = self.read().handle(session, handle)?.ok_or(FsError::Stale)?;
        let mut n = self.read().file_inode(h.inode)?;
        if n.layout.lineage != h.lineage {
            return Err(FsError::Stale);
        }
        if write {
            self.read().refuse_in_shutdown()?;
            let reserved = n.alloc_limit;
            self.read().check_quota_for_write(&n, write_end)?;
            n.grant_write(write_end, self.now)?;
            if self.read().has_byte_quota(n.volume) {
                // Under a quota, undo the doubling of the allocation limit: it would allow more
                // bytes than the quota check covered.
                n.alloc_limit = reserved.max(round_up_to_stripes(n.size.max(write_end)));
            }
            if !h.write {
                h.write = true;
                self.put_handle(handle, &h);
            }
        }
        let mode = if write { GrantMode::Write } else { GrantMode::Read };
        let grant = self.read().grant_up_to(&n, session, mode, write_end)?;
        let attr = n.attr();
        self.save(n)?;
        Ok(OpOutcome::Opened { attr, handle, grant, created: false })
    }

    /// Closes a handle here, or sends a message to the metadata shard that its file moved to.
    pub(crate) fn close_or_forward(
        &mut self,
        session: SessionId,
        handle: HandleId,
    ) -> FsResult<()> {
        match self.read().handle(session, handle)? {
            Some(h) => self.close_handle(handle, &h),
            None => match self.read().shard_handle_moved_to(session, handle) {
                Some(to) => {
                    self.kv.delete(&key(MOVED_HANDLE_TABLE, &[&be(session.0), &be(handle.0)]));
                    self.send(to, OutboxEvent::Closed(session, handle))
                }
                None => Ok(()),
            },
        }
    }

    fn commit_write(
        &mut self,
        session: SessionId,
        c: &CommitWrite,
    ) -> FsResult<ebb_metaplane_protocol::Attr> {
        let mut n = self.read().file_inode(c.inode)?;
        if !self.read().session_has_open(session, c.inode) {
            return Err(FsError::Stale);
        }
        let before = n.size;
        if n.merge_commit(c, self.now)? {
            n.record_attr_change_at(c.mtime.unwrap_or(self.now), self.now);
        }
        // Check the quota again: each write grant fitted by itself, but many of them together may
        // far exceed the quota (R123).
        if n.size > before
            && self.read().is_far_over_quota(n.volume, (n.size - before) * n.copies())
        {
            return Err(FsError::QuotaExceeded);
        }
        let attr = n.attr();
        self.save(n)?;
        Ok(attr)
    }

    fn set_attr(
        &mut self,
        session: SessionId,
        inode: InodeId,
        set: &SetAttr,
    ) -> FsResult<OpOutcome> {
        let mut n = self.read().inode(inode)?;
        if n.link_of().is_some() {
            return Err(FsError::Stale);
        }
        self.read().refuse_in_shutdown()?;
        if !n.attrs_complete {
            return Err(crate::again(crate::why::ATTRIBUTES));
        }
        let mut notice = None;
        if let Some(size) = set.size {
            self.read().check_append_lock(session, inode)?;
            match n.kind {
                FileKind::File => {
                    n.lost &= size > 0;
                    n.refuse_if_lost()?;
                    if size > n.size {
                        self.read().check_quota_for_write(&n, size)?;
                    }
                    notice = n.resize(size, self.now)?;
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
        if apply_attrs(&mut n, set, self.now) || set.size.is_some() {
            n.record_attr_change(self.now);
        }
        let attr = n.attr();
        self.save(n)?;
        if let Some(notice) = notice {
            self.queue_primary_notice(notice)?;
        }
        Ok(OpOutcome::Attr(attr))
    }

    /// Extends a file to `size` bytes, like a write of no bytes at that offset. Does nothing if the
    /// file is already that long.
    fn extend(&mut self, session: SessionId, inode: InodeId, size: u64) -> FsResult<OpOutcome> {
        let mut n = self.read().file_inode(inode)?;
        if size > n.size {
            self.read().refuse_in_shutdown()?;
            self.read().check_append_lock(session, inode)?;
            self.read().check_quota_for_write(&n, size)?;
            n.refuse_if_lost()?;
            n.grant_write(size, self.now)?;
            (n.size, n.mtime) = (size, self.now);
            n.renew_etag();
            n.record_attr_change(self.now);
        }
        let attr = n.attr();
        self.save(n)?;
        Ok(OpOutcome::Attr(attr))
    }

    /// Removes an inode's directory entry, and deletes the inode if nothing else refers to it. The
    /// same command schedules the delete of its S3 object and its data (I6).
    pub(crate) fn remove_name(&mut self, n: &LoadedInode) -> FsResult<OpOutcome> {
        let key = self.read().target_key(n)?;
        self.delete_entry(n.parent, &n.name);
        self.touch_dir(n.parent, -i32::from(n.is_dir()))?;
        self.drop_name(n.id, key.as_deref())?;
        Ok(OpOutcome::Done)
    }
}

impl Inode {
    /// Applies a writer's report of end offsets, mtime and attributes to the inode. Returns whether
    /// anything changed. After an error the inode is unchanged.
    pub(crate) fn merge_commit(&mut self, c: &CommitWrite, now: Time) -> FsResult<bool> {
        if c.end_offsets.iter().any(|&(g, end)| end > self.alloc_limit || g > self.generation) {
            return Err(FsError::Invalid("no grant covers these writes".into()));
        }
        if c.set.size.is_some() {
            return Err(FsError::Invalid("a commit sets no size".into()));
        }
        let before = self.size;
        for &(generation, end) in &c.end_offsets {
            self.merge_end_offset(generation, end);
        }
        if !c.end_offsets.is_empty() {
            self.renew_etag();
        }
        if let Some(t) = c.mtime {
            self.mtime = t;
        }
        let attrs = apply_attrs(self, &c.set, now);
        Ok(attrs || c.mtime.is_some() || self.size != before)
    }
}

/// Applies the mode, owner and times of a `setattr` to an inode, but not the size. Returns whether
/// any of them was given.
fn apply_attrs(n: &mut Inode, set: &SetAttr, now: Time) -> bool {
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
