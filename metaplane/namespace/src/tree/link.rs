//! Hard links: files with several names (PROTOCOL R58).
//!
//! A file's inode stores one name, the file's primary name. Each additional name has a small
//! internal inode ([`FileKind::HardLink`]) that clients never see, with its own parent, S3 key and
//! dirty state. In this crate, *hard link* means only such an additional name.
//!
//! All rules about keys, renames, conflicts and deletes apply to a hard link as to a file. A link's
//! S3 object is a server-side copy of the file's last uploaded object. When the file is uploaded
//! again, each link is dirty until its copy is made. So the flush isn't complete before all names
//! have the new content.
//!
//! When the primary name is removed, the file takes over the name of one of its hard links.

use crate::state::dirtiness::FlushPhase;
use crate::state::inode::{FIRST_ATTR_VERSION, Inode, InodeUpdate, LoadedInode};
use crate::state::tables::*;
use crate::{LookupWithoutS3Result, StateReader};
use ebb_dataplane_protocol::{
    BackingObject, ContentId, InodeId, LayoutVersion, NAME_BYTES_MAX, ProtocolChange,
};
use ebb_metaplane_protocol::attr::{HARD_LINKS_PER_INODE_MAX, Permissions};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::flush::{HardLinkTag, HardLinkedFileVersion};
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, UnixNanos};

impl Inode {
    /// Returns the id of the linked file, if this inode only represents an additional name of a
    /// file (`FileKind::HardLink`).
    pub(crate) fn hard_link_target(&self) -> Option<InodeId> {
        match self.kind {
            FileKind::HardLink => u64_at(&self.kind_specific_data, 0).ok().map(InodeId),
            _ => None,
        }
    }

    /// Returns the inode id that `stat` reports: the linked file's id if this inode is a hard link,
    /// otherwise its own id.
    pub(crate) fn client_visible_inode_id(&self) -> InodeId {
        self.hard_link_target().unwrap_or(self.id)
    }

    /// Combines this file's inode id with a version of its content and a version of its attributes.
    /// Each name of a hard-linked file has its own S3 object. All these objects carry the returned
    /// value in their metadata, which shows that they are one file.
    pub(crate) fn make_hard_link_version(
        &self,
        content: ContentId,
        attr_version: u64,
    ) -> HardLinkedFileVersion {
        HardLinkedFileVersion { inode_id: self.id.0, content_id: content.0, attr_version }
    }

    /// Whether this is a file with more than one name.
    pub(crate) fn has_hard_links(&self) -> bool {
        !self.is_dir() && self.nlink > 1
    }

    /// Whether the inode is clean, and its S3 object has the inode's current size and attributes.
    ///
    /// Each additional name of a file (hard link) has its own copy of the file's object. For a hard
    /// link, this says whether the copy was made after the file's latest upload.
    pub(crate) fn is_s3_object_up_to_date(&self) -> bool {
        let at = self.layout.backing_object.as_ref().map(|b| b.key.as_str());
        self.flush_phase == FlushPhase::Clean
            && at.is_some_and(|key| self.matches_s3_object_at(key))
    }
}

impl StateReader<'_> {
    /// Looks up a name in a directory, without following a hard link. Each additional name of a
    /// file is stored as a small inode of its own. For such a name, this returns that inode's id
    /// instead of the file's.
    pub fn lookup_raw_dir_entry(&self, dir: InodeId, name: &[u8]) -> FsResult<Option<InodeId>> {
        match self.0.get(&key(DIR_ENTRY_TABLE, &[&be_bytes(dir.0), name])) {
            None => Ok(None),
            Some(v) => Ok(Some(decode_raw_dir_entry(&v)?)),
        }
    }

    /// Loads the inode for a name that an unlink, rmdir or rename is about to remove. For a hard
    /// link, loads the link's own internal inode, not the linked file. Fails with ENOENT if the
    /// name doesn't exist.
    pub(crate) fn load_inode_of_raw_dir_entry(
        &self,
        parent: InodeId,
        name: &[u8],
    ) -> FsResult<LoadedInode> {
        self.dir_inode(parent)?;
        if name.len() > NAME_BYTES_MAX {
            return Err(FsError::NameTooLong);
        }
        match self.lookup_raw_dir_entry(parent, name)? {
            Some(id) => self.inode(id),
            None => Err(FsError::NotFound),
        }
    }

    /// Returns the linked file's id if `id` is a hard link, and else `id` itself. Each additional
    /// name of a file is stored as a small inode that points to the file, and that clients never
    /// see.
    pub fn resolve_hard_link(&self, id: InodeId) -> FsResult<InodeId> {
        Ok(self.find_inode(id)?.map_or(id, |n| n.client_visible_inode_id()))
    }

    /// Whether `id` is a hard link whose file this cluster is storing, or has stored since the file
    /// had the layout `version`. The object from which the link's flush copies may then be gone. An
    /// inode that no longer exists counts as such a link.
    pub fn has_linked_file_changed(&self, id: InodeId, version: LayoutVersion) -> FsResult<bool> {
        let Some(link) = self.find_inode(id)? else { return Ok(true) };
        let Some(file) = link.hard_link_target() else { return Ok(false) };
        Ok(self.find_inode(file)?.is_none_or(|file| {
            file.layout.version != version || matches!(file.flush_phase, FlushPhase::Flushing(_))
        }))
    }

    /// Returns the ids of the internal inodes that represent a file's additional names, one for
    /// each hard link.
    pub fn hard_links_of_file(&self, file: InodeId) -> FsResult<Vec<InodeId>> {
        self.scan_prefix(
            &key(HARD_LINK_TABLE, &[&be_bytes(file.0)]),
            None,
            HARD_LINKS_PER_INODE_MAX as usize,
        )
        .iter()
        .map(|(k, _)| Ok(InodeId(u64_at(k, 9)?)))
        .collect()
    }

    /// Returns the keys of all names of the next regular files with hard links, after the file
    /// `after`. It stops at `limit` names, but always returns all names of a file.
    pub fn keys_of_linked_files(
        &self,
        after: InodeId,
        limit: usize,
    ) -> FsResult<Vec<(InodeId, Vec<String>)>> {
        let (from, mut files) = (key(HARD_LINK_TABLE, &[&be_bytes(after.0 + 1)]), Vec::new());
        for (k, _) in self.scan_prefix(&[HARD_LINK_TABLE], Some(&from), limit) {
            let file = InodeId(u64_at(&k, 1)?);
            if files.last().is_none_or(|(last, _)| *last != file) {
                let is_regular = matches!(self.find_inode(file), Ok(Some(n)) if n.is_file());
                let names = [file].into_iter().chain(self.hard_links_of_file(file)?);
                let names = names.filter(|_| is_regular);
                let mut keys =
                    Vec::from_iter(names.filter_map(|id| self.s3_key_of_inode_id(id).ok()?));
                keys.sort_unstable();
                files.push((file, keys));
            }
        }
        Ok(files)
    }

    /// Whether `s3_key` may have an object whose metadata this shard has not read.
    pub fn is_object_unseen(&self, s3_key: &str) -> bool {
        let read = || -> FsResult<bool> {
            if let Some(owner) = self.inode_backed_by_s3_key(s3_key)? {
                return Ok(!self.inode(owner)?.has_loaded_s3_attrs);
            }
            let Some((mut dir, path)) = self.top_dir_and_path_of_key(s3_key)? else {
                return Ok(true);
            };
            for name in path.split('/') {
                match self.lookup_without_s3(dir, name.as_bytes())? {
                    LookupWithoutS3Result::AskS3 { .. } => return Ok(true),
                    LookupWithoutS3Result::Found { attr, .. }
                        if attr.kind == FileKind::Directory =>
                    {
                        dir = attr.inode
                    }
                    _ => break,
                }
            }
            Ok(false)
        };
        read().unwrap_or(true)
    }

    /// Finds a hard link to `file` whose S3 object is up to date. S3 has no hard links, so each
    /// additional name has its own copy of the file's object. That copy is made again after each
    /// upload of the file.
    pub(crate) fn find_hard_link_up_to_date_in_s3(
        &self,
        file: InodeId,
    ) -> FsResult<Option<InodeId>> {
        for id in self.hard_links_of_file(file)? {
            if self.find_inode(id)?.is_some_and(|link| link.is_s3_object_up_to_date()) {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }
}

/// Decodes the inode id from a stored directory entry. A hard link's entry has two ids: the linked
/// file, and a small inode that stands for this additional name. This function then returns the
/// second id.
pub(crate) fn decode_raw_dir_entry(entry: &[u8]) -> FsResult<InodeId> {
    u64_at(entry, if entry.len() > 8 { 8 } else { 0 }).map(InodeId)
}

impl CommandContext<'_> {
    pub(crate) fn link(
        &mut self,
        inode: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> FsResult<OpOutcome> {
        let mut n = self.reader().inode(inode)?;
        match n.kind {
            FileKind::Directory => {
                return Err(FsError::NotPermitted("a directory has one name".into()));
            }
            FileKind::HardLink => return Err(FsError::Stale),
            _ => {}
        }
        self.reader().check_new_name(parent, name, false)?;
        let dir = self.reader().dir_inode(parent)?;
        self.reader().check_same_volume(&n, &dir)?;
        if n.is_in_job_dir() && !dir.is_in_job_dir() {
            return Err(FsError::CrossDevice);
        }
        if n.nlink == 0 {
            // An unlinked file can't be linked again. Only a tmpfile (O_TMPFILE), which never had a
            // name, can get one.
            if !n.is_tmpfile() {
                return Err(FsError::NotFound);
            }
            self.reader().check_quota_for_tmpfile_link(&n, &dir)?;
            let attr = self.link_tmpfile(n, parent, name.to_vec(), self.now, false)?;
            return self.rank_again(inode, InodeUpdate::linked()).map(|()| OpOutcome::Attr(attr));
        }
        if n.is_in_job_dir() {
            return Err(FsError::NotPermitted("a file in a job has one name".into()));
        }
        if n.nlink >= HARD_LINKS_PER_INODE_MAX {
            return Err(FsError::TooManyLinks);
        }
        n.check_has_loaded_s3_attrs()?;
        n.check_data_not_lost()?;
        self.reader().check_quota_for_adding_to_dir(&dir, 0, n.used_bytes())?;
        let id = self.new_inode_id(parent, FileKind::HardLink)?;
        let mut link =
            Inode::new(id, FileKind::HardLink, parent, name, Permissions::default(), self.now);
        link.kind_specific_data = be_bytes(inode.0).to_vec();
        link.mark_dirty(self.now);
        if n.nlink == 1 {
            // The file gets its first hard link. Its S3 object must be written again, with a
            // metadata tag that marks the objects of all its names as one file.
            n.attr_version += 1;
            n.mark_dirty(self.now);
        }
        n.nlink += 1;
        n.advance_ctime(self.now);
        let attr = n.attr();
        self.save_inode(n)?;
        self.save_hard_link_inode(LoadedInode::from_new_inode(link))?;
        self.update_dir_times_and_nlink(parent, 0)?;
        self.update_longest_s3_key_suffix(parent, name.len())?;
        Ok(OpOutcome::Attr(attr))
    }

    /// Saves the internal inode that represents an additional name of a file. Also writes the
    /// directory entry, and the record in the file's list of hard links.
    pub(crate) fn save_hard_link_inode(&mut self, link: LoadedInode) -> FsResult<()> {
        let (parent, name) = (link.parent, link.name.clone());
        self.kv.put(&hard_link_key(link.client_visible_inode_id(), link.id), &[]);
        self.put_dir_entry_for_inode(parent, &name, &link);
        self.save_inode(link)
    }

    /// Writes the directory entry for an inode. The entry of a hard link stores two ids: the linked
    /// file, and `n`, the internal inode that represents the link itself.
    pub(crate) fn put_dir_entry_for_inode(&mut self, dir: InodeId, name: &[u8], n: &Inode) {
        match n.hard_link_target() {
            Some(file) => {
                let both = [be_bytes(file.0), be_bytes(n.id.0)].concat();
                self.kv.put(&key(DIR_ENTRY_TABLE, &[&be_bytes(dir.0), name]), &both);
            }
            None => self.put_entry(dir, name, n.id),
        }
    }

    /// Deletes `link`, the internal inode that represents an additional name of `file`, and lowers
    /// the file's link count. The caller has deleted the directory entry.
    pub(crate) fn drop_hard_link(&mut self, link: LoadedInode, file: InodeId) -> FsResult<()> {
        self.remove_inode(link)?;
        match self.reader().find_inode(file)? {
            Some(mut n) => {
                n.nlink = n.nlink.saturating_sub(1).max(1);
                n.advance_ctime(self.now);
                self.save_inode(n)
            }
            None => Ok(()),
        }
    }

    /// Gives a file the name of one of its hard links, and deletes that link. This is needed when
    /// the file's primary name, the one stored in its inode, was removed.
    ///
    /// Prefers a link whose S3 object is up to date. That object replaces the file's backing
    /// object, unless a flush is running or the backing object is lost. Returns `false` if the file
    /// has no hard link.
    pub(crate) fn try_promote_link_to_primary_name(
        &mut self,
        mut n: LoadedInode,
    ) -> FsResult<bool> {
        let first = match self.reader().find_hard_link_up_to_date_in_s3(n.id)? {
            None => self.reader().hard_links_of_file(n.id)?.first().copied(),
            Some(link) => Some(link),
        };
        let Some(first) = first else { return Ok(false) };
        let link = self.reader().inode(first)?;
        let (parent, name) = (link.parent, link.name.clone());
        n.nlink -= 1;
        n.advance_ctime(self.now);
        (n.parent, n.name) = (parent, name.clone());
        self.put_entry(parent, &name, n.id);
        let idle = matches!(n.flush_phase, FlushPhase::Clean | FlushPhase::Dirty)
            && !n.is_backing_object_lost;
        let clean_link_object =
            link.layout.backing_object.clone().filter(|_| idle && link.is_s3_object_up_to_date());
        match (clean_link_object, n.layout.backing_object.clone()) {
            (Some(theirs), Some(mine)) => {
                // Schedule the delete of the old S3 object before saving the inode. The delete's
                // precondition needs the old etag, which is read from the stored inode.
                self.release_s3_key_for_delete(&mine.key, n.id)?;
                let truncated_to_bytes = mine.truncated_to_bytes.min(theirs.length);
                let at = theirs.key.clone();
                n.layout.backing_object = Some(BackingObject { truncated_to_bytes, ..theirs });
                n.layout.version = LayoutVersion(n.layout.version.0 + 1);
                let file = n.id;
                self.save_inode(n)?;
                self.delete_inode_records(link)?;
                self.set_s3_key_owner(&at, file);
            }
            _ => {
                n.mark_dirty(self.now);
                self.save_inode(n)?;
                self.remove_inode(link)?;
            }
        }
        Ok(true)
    }

    /// Marks all hard links of a file as dirty, so that the file's new S3 object is copied to their
    /// keys.
    pub(crate) fn mark_hard_links_dirty(
        &mut self,
        file: InodeId,
        since: UnixNanos,
    ) -> FsResult<()> {
        for id in self.reader().hard_links_of_file(file)? {
            let Some(mut link) = self.reader().find_inode(id)? else { continue };
            link.attr_version += 1;
            link.is_data_lost = false;
            link.mark_dirty(since);
            self.save_inode(link)?;
        }
        Ok(())
    }

    /// Recreates a hard link for a file that was imported from S3. Objects with the same `tag` in
    /// their metadata are names of one file. The first inode imported with a tag remains a regular
    /// file, and a later inode becomes a hard link to that file. If the file has changed since its
    /// import, the new link gets the new content.
    ///
    /// The inode `id` stays a separate file if it has changed, is open, or has several names.
    pub(crate) fn restore_imported_hard_link(
        &mut self,
        id: InodeId,
        tag: HardLinkTag,
    ) -> FsResult<()> {
        let mut n = self.reader().inode(id)?;
        let is_only_renamed = self.reader().has_change(ProtocolChange::NewClusterHasSameTree)
            && n.flush_phase == FlushPhase::Dirty
            && n.attr_version == n.attr_version_in_s3
            && !n.may_hold_dirty_data();
        if !n.is_file()
            || n.flush_phase != FlushPhase::Clean && !is_only_renamed
            || n.nlink != 1
            || self.reader().is_open(id)
        {
            return Ok(());
        }
        // Of the read-only buckets, only views have tags.
        let is_read_only = self.reader().is_bucket_read_only(n.bucket)?;
        if is_read_only && !self.reader().has_change(ProtocolChange::ViewHasHardLinks) {
            return Ok(());
        }
        let place = key(INODE_BY_HARD_LINK_TAG_TABLE, &[&tag.0]);
        let (mut first, mut content) = (None, 0);
        if let Some(v) = self.kv.get(&place) {
            content = u64_at(&v, 8)?;
            first = self.reader().find_inode(InodeId(u64_at(&v, 0)?))?;
        }
        let can_link_to = |f: &LoadedInode| {
            f.is_file() && f.id != id && (1..HARD_LINKS_PER_INODE_MAX).contains(&f.nlink)
        };
        // Never link files of different volumes or buckets, even if their S3 objects have the same
        // hard link tag. The link would give access to another volume's file (R114, R239).
        if let Some(file) = &first
            && (self.reader().volume_of(file)?, file.bucket)
                != (self.reader().volume_of(&n)?, n.bucket)
        {
            return Ok(());
        }
        let Some(mut file) = first.filter(|f| can_link_to(f) && !f.is_data_lost) else {
            self.unregister_hard_link_tag(&mut n);
            self.kv.put(&place, &[be_bytes(id.0), be_bytes(n.layout.content_id.0)].concat());
            // Remember the hard link tag in the inode, so that its entry in
            // `INODE_BY_HARD_LINK_TAG_TABLE` can be found and deleted later. Regular files have no
            // other use for `kind_specific_data`.
            n.kind_specific_data = tag.0.to_vec();
            return self.save_inode(n);
        };
        let needs_upload =
            file.flush_phase != FlushPhase::Clean || file.layout.content_id.0 != content;
        if needs_upload && is_read_only {
            return Ok(());
        }
        self.unregister_hard_link_tag(&mut n);
        self.put_xattrs(&mut n, &[]);
        (n.kind, n.kind_specific_data, n.size) =
            (FileKind::HardLink, be_bytes(file.id.0).to_vec(), 0);
        n.attr_version_in_s3 = n.attr_version;
        if needs_upload {
            n.attr_version += 1;
            n.mark_dirty(self.now);
        }
        file.nlink += 1;
        self.save_inode(file)?;
        self.save_hard_link_inode(n)
    }

    /// Makes `file` dirty if its object may still have the link mark of an earlier cluster, which
    /// no new copy can have. Returns whether it has done so. The store of the file then gives all
    /// its names one mark.
    pub(crate) fn renew_imported_link_mark(&mut self, file: InodeId) -> FsResult<bool> {
        let r = self.reader();
        let is_as_imported = |n: &LoadedInode| {
            n.is_file() && !n.kind_specific_data.is_empty() && n.attr_version == FIRST_ATTR_VERSION
        };
        let imported = r.find_inode(file)?.filter(is_as_imported);
        let Some(mut n) = imported.filter(|_| r.has_change(ProtocolChange::NewClusterHasSameTree))
        else {
            return Ok(false);
        };
        n.attr_version += 1;
        n.mark_dirty(self.now);
        self.save_inode(n).map(|()| true)
    }

    /// Prevents S3 objects that are imported later from becoming hard links to this file. The
    /// objects of all names of one file have the same tag in their metadata. This function removes
    /// the file from the index by that tag.
    pub(crate) fn unregister_hard_link_tag(&mut self, n: &mut Inode) {
        if n.is_file() && !n.kind_specific_data.is_empty() {
            let place = key(INODE_BY_HARD_LINK_TAG_TABLE, &[&n.kind_specific_data]);
            if self.kv.get(&place).is_some_and(|v| v.starts_with(&be_bytes(n.id.0))) {
                self.kv.delete(&place);
            }
            n.kind_specific_data.clear();
        }
    }

    /// Points all hard links of the inode `old` to the inode `new`. Used when a file has lost its
    /// dirty data, and a new inode replaces the deleted old one.
    pub(crate) fn retarget_hard_links(&mut self, old: InodeId, new: InodeId) -> FsResult<()> {
        let links = self.reader().hard_links_of_file(old)?;
        for &id in &links {
            let Some(mut link) = self.reader().find_inode(id)? else { continue };
            self.kv.delete(&hard_link_key(old, id));
            link.kind_specific_data = be_bytes(new.0).to_vec();
            self.save_hard_link_inode(link)?;
        }
        self.update_inode(new, |n| n.nlink = 1 + links.len() as u32)
    }

    /// Detaches the hard links of a file whose content is lost. Each link normally has its own copy
    /// of the file in S3, and becomes a separate file with that copy. A link without a copy is
    /// removed.
    pub(crate) fn detach_hard_links_of_lost_file(&mut self, file: InodeId) -> FsResult<()> {
        let n = self.reader().inode(file)?;
        if !n.has_hard_links() {
            return Ok(());
        }
        let (owner, times) = ((n.mode(), n.uid, n.gid), (n.atime, n.mtime));
        self.update_inode(file, |n| n.nlink = 1)?;
        for id in self.reader().hard_links_of_file(file)? {
            let Some(mut link) = self.reader().find_inode(id)? else { continue };
            self.kv.delete(&hard_link_key(file, id));
            let (parent, name) = (link.parent, link.name.clone());
            match link.layout.backing_object.clone() {
                Some(b) => {
                    (link.kind, link.size) = (FileKind::File, b.length);
                    link.kind_specific_data.clear();
                    link.set_mode(owner.0);
                    (link.uid, link.gid) = (owner.1, owner.2);
                    (link.atime, link.mtime, link.ctime) = (times.0, times.1, self.now);
                    link.has_loaded_s3_attrs = false;
                    link.attr_version_in_s3 = link.attr_version;
                    // The hard link is now a separate file, whose content is the link's current S3
                    // object. An earlier request to refresh that object from the lost file may
                    // still be in flight. If S3 executes the request, the result is treated as a
                    // change by another S3 writer.
                    let in_place = self.reader().s3_key_of_inode(&link)?.as_ref() == Some(&b.key);
                    link.flush_phase = if in_place { FlushPhase::Clean } else { FlushPhase::Dirty };
                    self.put_entry(parent, &name, id);
                    self.save_inode(link)?;
                }
                None => {
                    self.delete_entry(parent, &name);
                    let key = self.reader().s3_key_of_inode(&link)?;
                    self.remove_inode(link)?;
                    self.update_dir_times_and_nlink(parent, 0)?;
                    if let Some(key) = key {
                        self.reevaluate_s3_object_delete(&key)?;
                    }
                }
            }
            self.recall_delegations_of_dir_holder(parent)?;
        }
        Ok(())
    }
}
