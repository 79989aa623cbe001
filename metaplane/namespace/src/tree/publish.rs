//! Creates a file atomically, so that its name appears only with the complete content (PROTOCOL
//! R50). A small file's content is in the request itself, as inline data (R142). For a larger file,
//! the client first creates and writes a tmpfile, and then has it named.
//!
//! A tmpfile is open and dirty from the start, because a file must be listed as dirty before data
//! nodes accept its bytes (I2). If the session ends before the tmpfile has a name, the data nodes
//! refuse further writes, and the tmpfile is removed like any unlinked file.

use crate::StateReader;
use crate::state::client_records::OpenFileHandle;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::charged_inline_data_bytes;
use crate::state::tables::CommandContext;
use ebb_dataplane_protocol::{AccessGrantMode, HandleId, InlineData, InodeId, SessionId};
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::job::TmpfileTargetDirKind;
use ebb_metaplane_protocol::object::HEADERS_XATTR;
use ebb_metaplane_protocol::op::{
    AtomicFilePublishRequest, EntryName, FileReplaceCondition, NewFileContentSource,
    WriteCommitRequest,
};
use ebb_metaplane_protocol::xattr::{self, SetXattrCondition};
use ebb_metaplane_protocol::{Attr, FileKind, FsError, FsResult, UnixNanos};

impl StateReader<'_> {
    /// Loads the tmpfile that a handle has open. Fails if the file has a name, or ever had one.
    fn tmpfile_of_handle(
        &self,
        session: SessionId,
        handle: HandleId,
        commit: &WriteCommitRequest,
    ) -> FsResult<LoadedInode> {
        let handle = self.find_open_handle(session, handle)?.filter(|h| h.inode == commit.inode);
        let n = self.file_inode(handle.ok_or(FsError::Stale)?.inode)?;
        if !n.is_tmpfile() {
            return Err(FsError::Invalid("the file has, or had, a name".into()));
        }
        Ok(n)
    }

    /// Checks whether a tmpfile may get a name in `dir`. The file must be in the directory's
    /// volume, match its replication policy, and fit the quota. A file created for a temporary job
    /// directory can only be named in such a directory.
    fn check_tmpfile_can_be_linked(&self, dir: &Inode, file: &LoadedInode) -> FsResult<()> {
        self.check_same_volume(file, dir)?;
        // If the directory has a replication policy, the tmpfile must already use the pool of
        // placement groups for that policy. The pool is part of the inode id, so it can't change.
        let needs_other_pool = self
            .replication_policy(dir)?
            .is_some_and(|copies| copies.to_pg_pool_index() != Some(file.id.pg_pool_index()));
        if needs_other_pool || file.is_in_job_dir() && !dir.is_in_job_dir() {
            return Err(FsError::CrossDevice);
        }
        self.check_quota_for_tmpfile_link(file, dir)
    }

    /// Checks whether a new file may get this name, under the condition `replace`. Returns the
    /// existing inode that the file would replace, if any.
    fn check_replace_condition(
        &self,
        dir: &Inode,
        name: &[u8],
        replace: FileReplaceCondition,
    ) -> FsResult<Option<LoadedInode>> {
        self.check_not_shutting_down()?;
        let Some(old) = self.lookup_raw_dir_entry(dir.id, name)? else {
            if replace.needs_old_file() {
                return Err(FsError::NotFound);
            }
            return self.check_can_add_name(dir, name, false).map(|()| None);
        };
        let n = self.inode(old)?;
        // `FileReplaceCondition::Version` names the inode id and ctime that the client saw under
        // this name. So look the name up as a client would. `n` won't do, because for a hard link
        // it is only the record of the link, not the linked file.
        let shown = || self.lookup_existing(dir.id, name).map(|file| (file.id, file.ctime));
        match replace {
            FileReplaceCondition::Any => {}
            FileReplaceCondition::Version(inode, ctime) if shown()? == (inode, ctime) => {}
            FileReplaceCondition::WithoutWriter(inode, ctime) => {
                let (shown_inode, shown_ctime) = shown()?;
                if shown_inode != inode || ctime.is_some_and(|ctime| ctime != shown_ctime) {
                    return Err(FsError::Exists);
                }
                self.check_is_not_written(&n)?;
            }
            FileReplaceCondition::Nothing | FileReplaceCondition::Version(..) => {
                return Err(FsError::Exists);
            }
        }
        if n.is_dir() {
            return Err(FsError::IsDirectory);
        }
        Ok(Some(n))
    }
}

impl CommandContext<'_> {
    /// Creates a tmpfile for a directory, and opens it for writing.
    pub(crate) fn create_tmpfile(
        &mut self,
        session: SessionId,
        purpose: TmpfileTargetDirKind,
        dir: InodeId,
    ) -> FsResult<OpOutcome> {
        self.reader().check_not_shutting_down()?;
        self.reader().check_handle_limit(session)?;
        let dir = self.reader().dir_inode(dir)?;
        self.reader().check_quota_for_adding_to_dir(&dir, 0, 1)?;
        let pool = match self.reader().replication_policy(&dir)? {
            Some(_) => self.choose_pg_pool_for_new_inode(dir.id, FileKind::File)?,
            None => self
                .cluster_map_editor()
                .ensure_memory_or_default_pg_pool(purpose == TmpfileTargetDirKind::JobInMemory)?,
        };
        let id = self.new_inode_id_in_pool(pool, InodeId::ROOT, FileKind::File)?;
        let mut n =
            Inode::new(id, FileKind::File, InodeId::ROOT, b"", Permissions::default(), self.now);
        (n.nlink, n.volume, n.bucket) = (0, self.reader().volume_of(&dir)?, dir.bucket);
        n.set_is_in_job_dir(purpose != TmpfileTargetDirKind::Bucket);
        n.prepare_for_write_grant(0, self.now)?;
        let grant = self.reader().make_file_access_grant(&n, session, AccessGrantMode::Write)?;
        let (attr, object_lineage_at_open) = (n.attr(), n.layout.object_lineage);
        self.save_inode(LoadedInode::from_new_inode(n))?;
        let handle = self.open_handle(&OpenFileHandle {
            session,
            inode: id,
            object_lineage_at_open,
            was_granted_write_access: true,
            opened_at: self.now,
        })?;
        Ok(OpOutcome::Opened { attr, handle, grant, created: true })
    }

    /// Creates a file with its complete content in one step. The content is either in the request,
    /// or in a tmpfile that the client has already written. All checks come before the
    /// first change, so a failure changes nothing.
    pub(crate) fn publish_complete_file(
        &mut self,
        session: SessionId,
        p: &AtomicFilePublishRequest,
    ) -> FsResult<OpOutcome> {
        let (r, permissions) =
            (self.reader(), Permissions { mode: p.mode, uid: p.uid, gid: p.gid });
        let is_from_gateway =
            matches!(p.content_source, NewFileContentSource::Reserved { object: Some(_), .. });
        let dir = match r.dir_inode(p.parent_dir) {
            // The target directory was deleted, but the tmpfile with the S3 gateway's upload is
            // intact. Return ENOENT instead of ESTALE, so that the gateway creates the directory
            // again and retries (R127).
            Err(FsError::Stale) if is_from_gateway => return Err(FsError::NotFound),
            dir => dir?,
        };
        r.check_name(p.parent_dir, &p.name)?;
        r.check_job_dir_accepts_changes(&dir)?;
        let replaced = r.check_replace_condition(&dir, &p.name, p.replace_condition)?;
        let s3_key = replaced.as_ref().map(|old| r.s3_key_of_inode(old)).transpose()?.flatten();
        let attr = match &p.content_source {
            NewFileContentSource::InlineData(inline_data)
                if inline_data.0.len() > InlineData::BYTES_MAX =>
            {
                return Err(FsError::TooLarge);
            }
            NewFileContentSource::InlineData(inline_data) => {
                r.check_quota_for_adding_to_dir(&dir, 0, inline_data.0.len() as u64)?;
                r.check_space_for_inline_data(
                    charged_inline_data_bytes(inline_data.0.len()),
                    &dir,
                )?;
                let mut n = self.new_inode(p.parent_dir, &p.name, FileKind::File, permissions)?;
                self.set_inline_data(&mut n, inline_data);
                let attr = n.attr();
                self.insert_new_inode(n)?;
                attr
            }
            NewFileContentSource::Reserved { handle, commit, object } => {
                let mut n = r.tmpfile_of_handle(session, *handle, commit)?;
                let Permissions { mode, uid, gid } =
                    dir.permissions_for_child(FileKind::File, permissions);
                n.set_mode(mode);
                (n.uid, n.gid, n.atime, n.mtime) = (uid, gid, self.now, self.now);
                n.apply_write_commit(commit, self.now)?;
                r.check_tmpfile_can_be_linked(&dir, &n)?;
                if let Some(object) = object {
                    let mut xattrs = Vec::new();
                    if let Some(headers) = &object.encoded_headers {
                        xattr::set_or_remove_xattr(
                            &mut xattrs,
                            HEADERS_XATTR,
                            Some(headers),
                            SetXattrCondition::Any,
                        )?;
                    }
                    n.etag = object.etag;
                    self.put_xattrs(&mut n, &xattrs);
                }
                let at = commit.mtime.unwrap_or(self.now);
                self.link_tmpfile(n, p.parent_dir, p.name.clone(), at, is_from_gateway)?
            }
        };
        if let Some(old) = replaced {
            self.unlink_for_client(old.id, s3_key.as_deref())?;
        }
        Ok(OpOutcome::Attr(attr))
    }

    /// Gives a tmpfile its first name. The caller has checked the file and the name. `at` is the
    /// client's time of the change.
    ///
    /// `is_from_gateway` means that the file comes from the S3 gateway. The parent directory then
    /// doesn't become dirty, so that no `dir/` object is written to the bucket.
    pub(crate) fn link_tmpfile(
        &mut self,
        mut n: LoadedInode,
        parent: InodeId,
        name: EntryName,
        at: UnixNanos,
        is_from_gateway: bool,
    ) -> FsResult<Attr> {
        (n.parent, n.name, n.nlink) = (parent, name, 1);
        n.volume = self.reader().derive_volume_from_parent(&n)?;
        let in_job = self.reader().belongs_to_job(&n)?;
        n.set_is_in_job_dir(in_job);
        n.record_attr_change_at_client_time(at, self.now);
        n.dirtied_at = self.now;
        let attr = n.attr();
        self.save_first_name(n)?;
        match is_from_gateway {
            true => self.touch_dir_without_dirtying(parent, 0)?,
            false => self.update_dir_times_and_nlink(parent, 0)?,
        }
        Ok(attr)
    }

    /// Saves a file that has just got its first name, and adds its directory entry.
    pub(crate) fn save_first_name(&mut self, n: LoadedInode) -> FsResult<()> {
        let (id, parent, name) = (n.id, n.parent, n.name.clone());
        let backed = n.layout.backing_object.is_some();
        self.save_inode(n)?;
        self.put_entry(parent, &name, id);
        self.update_longest_s3_key_suffix(parent, name.len())?;
        if backed {
            // The tmpfile was already uploaded to a temporary S3 key, because its data node was
            // leaving the cluster. The object will be moved to the key of the new name, so cancel
            // any scheduled delete of that new key.
            let s3_key = self.reader().join_s3_key(
                &self.reader().s3_prefix_of_dir(parent)?,
                &name,
                false,
            )?;
            self.reevaluate_s3_object_delete(&s3_key)?;
        }
        Ok(())
    }
}
