//! Hard links: files with several names (PROTOCOL R58).
//!
//! A file's inode has one name itself. Each *further name* is a small hidden inode
//! ([`FileKind::HardLink`]) with its own directory, key and dirty state. So all rules about keys,
//! renames, conflicts and deletes apply to it as to a file. Its object is a server-side copy of the
//! file's last stored object. When the file is stored anew, each further name is dirty until its
//! copy is made, so nothing is clean before all names have the new content. When the file's own
//! name is removed, the file takes over one of its further names.

use crate::Reader;
use crate::state::dirtiness::Phase;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::*;
use ebb_dataplane_protocol::{Backing, ContentId, InodeId, LayoutVersion, NAME_BYTES_MAX};
use ebb_metaplane_protocol::attr::{LINKS_MAX, Permissions};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::flush::{LinkTag, LinkVersion};
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, Time};

impl Inode {
    /// The file, if this inode is a further name of it.
    pub(crate) fn link_of(&self) -> Option<InodeId> {
        match self.kind {
            FileKind::HardLink => u64_at(&self.target, 0).ok().map(InodeId),
            _ => None,
        }
    }

    /// The inode that `stat` shows for this inode's name.
    pub(crate) fn file_id(&self) -> InodeId {
        self.link_of().unwrap_or(self.id)
    }

    /// The version that marks the objects of all the file's names, for this content and these
    /// attributes.
    pub(crate) fn link_version(&self, content: ContentId, meta_version: u64) -> LinkVersion {
        LinkVersion { file: self.id.0, content: content.0, meta_version }
    }

    /// Whether it has further names.
    pub(crate) fn has_links(&self) -> bool {
        !self.is_dir() && self.nlink > 1
    }

    /// Whether it is clean and its object is current (for a further name: the file's last one).
    pub(crate) fn is_clean_copy(&self) -> bool {
        let at = self.layout.backing.as_ref().map(|b| b.key.as_str());
        self.phase == Phase::Clean && at.is_some_and(|key| self.matches_object_at(key))
    }
}

impl Reader<'_> {
    /// The inode that has this name as its own: a file, or a further name of one.
    pub fn holder(&self, dir: InodeId, name: &[u8]) -> FsResult<Option<InodeId>> {
        match self.0.get(&key(DIR_ENTRY_TABLE, &[&be(dir.0), name])) {
            None => Ok(None),
            Some(v) => Ok(Some(name_owner_in_entry(&v)?)),
        }
    }

    /// Like [`Self::holder`], for an unlink, rmdir or rename: the name must exist.
    pub(crate) fn existing_name_owner(
        &self,
        parent: InodeId,
        name: &[u8],
    ) -> FsResult<LoadedInode> {
        self.dir_inode(parent)?;
        if name.len() > NAME_BYTES_MAX {
            return Err(FsError::NameTooLong);
        }
        match self.holder(parent, name)? {
            Some(id) => self.inode(id),
            None => Err(FsError::NotFound),
        }
    }

    /// The file of a further name; else the inode itself.
    pub fn file_of(&self, id: InodeId) -> FsResult<InodeId> {
        Ok(self.find_inode(id)?.map_or(id, |n| n.file_id()))
    }

    /// The further names of a file.
    pub fn links(&self, file: InodeId) -> FsResult<Vec<InodeId>> {
        self.scan_prefix(&key(HARD_LINK_TABLE, &[&be(file.0)]), None, LINKS_MAX as usize)
            .iter()
            .map(|(k, _)| Ok(InodeId(u64_at(k, 9)?)))
            .collect()
    }

    /// A further name whose object equals the file's.
    pub(crate) fn link_with_current_copy(&self, file: InodeId) -> FsResult<Option<InodeId>> {
        for id in self.links(file)? {
            if self.find_inode(id)?.is_some_and(|link| link.is_clean_copy()) {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }
}

/// The inode that has an entry's name as its own.
pub(crate) fn name_owner_in_entry(entry: &[u8]) -> FsResult<InodeId> {
    u64_at(entry, if entry.len() > 8 { 8 } else { 0 }).map(InodeId)
}

impl Ctx<'_> {
    pub(crate) fn link(
        &mut self,
        inode: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> FsResult<OpOutcome> {
        let mut n = self.read().inode(inode)?;
        match n.kind {
            FileKind::Directory => {
                return Err(FsError::NotPermitted("a directory has one name".into()));
            }
            FileKind::HardLink => return Err(FsError::Stale),
            _ => {}
        }
        self.read().check_new_name(parent, name, false)?;
        let dir = self.read().dir_inode(parent)?;
        self.read().check_same_volume(&n, &dir)?;
        if n.is_in_job() && !dir.is_in_job() {
            return Err(FsError::CrossDevice);
        }
        if n.nlink == 0 {
            // An unlinked file gets no new name. A file that never had one was made for this
            // (O_TMPFILE).
            if !n.name.is_empty() {
                return Err(FsError::NotFound);
            }
            self.read().check_quota_for_tmpfile_link(&n, &dir)?;
            return self
                .link_tmpfile(n, parent, name.to_vec(), self.now, false)
                .map(OpOutcome::Attr);
        }
        if n.is_in_job() {
            return Err(FsError::NotPermitted("a file in a job has one name".into()));
        }
        if n.nlink >= LINKS_MAX {
            return Err(FsError::TooManyLinks);
        }
        if !n.attrs_complete {
            return Err(crate::again(crate::why::ATTRIBUTES));
        }
        n.refuse_if_lost()?;
        self.read().check_quota(&dir, 0, n.used_bytes())?;
        let id = self.new_inode_id(parent, FileKind::HardLink)?;
        let mut link =
            Inode::new(id, FileKind::HardLink, parent, name, Permissions::default(), self.now);
        link.target = be(inode.0).to_vec();
        link.mark_dirty(self.now);
        if n.nlink == 1 {
            // Its object must be stored again, with the link tag.
            n.meta_version += 1;
            n.mark_dirty(self.now);
        }
        n.nlink += 1;
        n.advance_ctime(self.now);
        let attr = n.attr();
        self.save(n)?;
        self.put_link(LoadedInode::created(link))?;
        self.touch_dir(parent, 0)?;
        self.raise_max_key_length(parent, name.len())?;
        Ok(OpOutcome::Attr(attr))
    }

    /// Saves a new name of a file with its entry.
    pub(crate) fn put_link(&mut self, link: LoadedInode) -> FsResult<()> {
        let (parent, name) = (link.parent, link.name.clone());
        self.kv.put(&key(HARD_LINK_TABLE, &[&be(link.file_id().0), &be(link.id.0)]), &[]);
        self.put_entry_of(parent, &name, &link);
        self.save(link)
    }

    /// Writes the entry of an inode under a name.
    pub(crate) fn put_entry_of(&mut self, dir: InodeId, name: &[u8], n: &Inode) {
        match n.link_of() {
            Some(file) => {
                let both = [be(file.0), be(n.id.0)].concat();
                self.kv.put(&key(DIR_ENTRY_TABLE, &[&be(dir.0), name]), &both);
            }
            None => self.put_entry(dir, name, n.id),
        }
    }

    /// Removes a further name of a file, whose entry is already deleted.
    pub(crate) fn drop_link(&mut self, link: LoadedInode, file: InodeId) -> FsResult<()> {
        self.remove_inode(link)?;
        let now = self.now;
        match self.read().find_inode(file)? {
            Some(mut n) => {
                n.nlink = n.nlink.saturating_sub(1).max(1);
                n.advance_ctime(now);
                self.save(n)
            }
            None => Ok(()),
        }
    }

    /// Moves a file whose own name was removed to one of its further names. Prefers a name whose
    /// object equals the file's, and takes that object over. Returns `false` if there is no further
    /// name.
    pub(crate) fn move_to_other_hard_link(&mut self, mut n: LoadedInode) -> FsResult<bool> {
        let first = match self.read().link_with_current_copy(n.id)? {
            None => self.read().links(n.id)?.first().copied(),
            Some(link) => Some(link),
        };
        let Some(first) = first else { return Ok(false) };
        let link = self.read().inode(first)?;
        let (parent, name) = (link.parent, link.name.clone());
        n.nlink -= 1;
        n.advance_ctime(self.now);
        (n.parent, n.name) = (parent, name.clone());
        self.put_entry(parent, &name, n.id);
        let idle = matches!(n.phase, Phase::Clean | Phase::Dirty) && !n.base_lost;
        let same = link.layout.backing.clone().filter(|_| idle && link.is_clean_copy());
        match (same, n.layout.backing.clone()) {
            (Some(theirs), Some(mine)) => {
                // Must come before the record with the etag changes.
                self.release_key(&mine.key, n.id)?;
                let limit = mine.limit.min(theirs.length);
                let at = theirs.key.clone();
                n.layout.backing = Some(Backing { limit, ..theirs });
                n.layout.version = LayoutVersion(n.layout.version.0 + 1);
                let file = n.id;
                self.save(n)?;
                self.delete_inode_records(link)?;
                self.set_owner(&at, file);
            }
            _ => {
                n.mark_dirty(self.now);
                self.save(n)?;
                self.remove_inode(link)?;
            }
        }
        Ok(true)
    }

    /// Marks the further names of a file as dirty, because the file has a new object.
    pub(crate) fn mark_links_dirty(&mut self, file: InodeId, since: Time) -> FsResult<()> {
        for id in self.read().links(file)? {
            let Some(mut link) = self.read().find_inode(id)? else { continue };
            link.meta_version += 1;
            link.lost = false;
            link.mark_dirty(since);
            self.save(link)?;
        }
        Ok(())
    }

    /// Joins an inode with others whose objects have the same link tag: they are names of one file.
    /// The first one found is the file. If it has changed since, the others get its new content.
    pub(crate) fn merge_by_link_tag(&mut self, id: InodeId, tag: LinkTag) -> FsResult<()> {
        let mut n = self.read().inode(id)?;
        if !n.is_file() || n.phase != Phase::Clean || n.nlink != 1 || self.read().is_open(id) {
            return Ok(());
        }
        // Joining can make names dirty, which a read-only cluster must not do (R105).
        if self.read().is_read_only()? {
            return Ok(());
        }
        let place = key(LINK_TAG_TABLE, &[&tag.0]);
        let (mut first, mut content) = (None, 0);
        if let Some(v) = self.kv.get(&place) {
            content = u64_at(&v, 8)?;
            first = self.read().find_inode(InodeId(u64_at(&v, 0)?))?;
        }
        let may = |f: &LoadedInode| f.is_file() && f.id != id && (1..LINKS_MAX).contains(&f.nlink);
        // A link tag must not give access to a file of another volume (R114).
        if let Some(file) = &first
            && self.read().volume_of(file)? != self.read().volume_of(&n)?
        {
            return Ok(());
        }
        let Some(mut file) = first.filter(|f| may(f) && !f.lost) else {
            self.unregister_link_tag(&mut n);
            self.kv.put(&place, &[be(id.0), be(n.layout.content.0)].concat());
            // The file needs the tag to find its record in the join table. Regular files have no
            // other use for `target`.
            n.target = tag.0.to_vec();
            return self.save(n);
        };
        self.unregister_link_tag(&mut n);
        self.put_xattrs(&mut n, &[]);
        (n.kind, n.target, n.size) = (FileKind::HardLink, be(file.id.0).to_vec(), 0);
        n.stored_meta = n.meta_version;
        if file.phase != Phase::Clean || file.layout.content.0 != content {
            n.meta_version += 1;
            n.mark_dirty(self.now);
        }
        file.nlink += 1;
        self.save(file)?;
        self.put_link(n)
    }

    /// Makes sure that no inode found later joins this file.
    pub(crate) fn unregister_link_tag(&mut self, n: &mut Inode) {
        if n.is_file() && !n.target.is_empty() {
            let place = key(LINK_TAG_TABLE, &[&n.target]);
            if self.kv.get(&place).is_some_and(|v| v.starts_with(&be(n.id.0))) {
                self.kv.delete(&place);
            }
            n.target.clear();
        }
    }

    /// Makes the further names of a deleted file names of `new`.
    pub(crate) fn relink(&mut self, old: InodeId, new: InodeId) -> FsResult<()> {
        let links = self.read().links(old)?;
        for &id in &links {
            let Some(mut link) = self.read().find_inode(id)? else { continue };
            self.kv.delete(&key(HARD_LINK_TABLE, &[&be(old.0), &be(id.0)]));
            link.target = be(new.0).to_vec();
            self.put_link(link)?;
        }
        self.update(new, |n| n.nlink = 1 + links.len() as u32)
    }

    /// Splits up a file that can't be restored: each further name becomes a separate file with its
    /// own object, or is removed.
    pub(crate) fn split_links(&mut self, file: InodeId) -> FsResult<()> {
        let n = self.read().inode(file)?;
        if !n.has_links() {
            return Ok(());
        }
        let (owner, times) = ((n.mode(), n.uid, n.gid), (n.atime, n.mtime));
        self.update(file, |n| n.nlink = 1)?;
        for id in self.read().links(file)? {
            let Some(mut link) = self.read().find_inode(id)? else { continue };
            self.kv.delete(&key(HARD_LINK_TABLE, &[&be(file.0), &be(id.0)]));
            let (parent, name) = (link.parent, link.name.clone());
            match link.layout.backing.clone() {
                Some(b) => {
                    (link.kind, link.size) = (FileKind::File, b.length);
                    link.target.clear();
                    link.set_mode(owner.0);
                    (link.uid, link.gid) = (owner.1, owner.2);
                    (link.atime, link.mtime, link.ctime) = (times.0, times.1, self.now);
                    link.attrs_complete = false;
                    link.stored_meta = link.meta_version;
                    // If a copy in flight still lands, it counts as an outside change.
                    let in_place = self.read().target_key(&link)?.as_ref() == Some(&b.key);
                    link.phase = if in_place { Phase::Clean } else { Phase::Dirty };
                    self.put_entry(parent, &name, id);
                    self.save(link)?;
                }
                None => {
                    self.delete_entry(parent, &name);
                    let key = self.read().target_key(&link)?;
                    self.remove_inode(link)?;
                    self.touch_dir(parent, 0)?;
                    if let Some(key) = key {
                        self.update_delete_decision(&key)?;
                    }
                }
            }
            self.note_outside_name(parent)?;
        }
        Ok(())
    }
}
