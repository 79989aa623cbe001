//! Variants of mkdir and delete with the semantics of S3, for the gateway
//! (docs/change/PROTOCOL-GATEWAY.md, R127).
//!
//! An *implied* directory is clean and has no marker: it exists only for the keys below it. These
//! operations make no directory dirty, so the bucket gets no key that its client didn't put.

use crate::Reader;
use crate::state::dirtiness::Phase;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::Ctx;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::object::DeleteTarget;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult};

impl Inode {
    pub(crate) fn is_implied(&self) -> bool {
        let is_bare = self.phase == Phase::Clean && self.layout.backing.is_none();
        is_bare && self.is_dir() && self.id != InodeId::ROOT
    }

    /// Gives a file a new etag, because its bytes change.
    pub(crate) fn renew_etag(&mut self) {
        self.etag = self.etag.next(self.id, self.ctime);
    }

    fn make_implied(&mut self) {
        (self.phase, self.stored_meta) = (Phase::Clean, self.meta_version);
        if let Some(dir) = &mut self.dir {
            dir.wants_no_marker = true;
        }
    }
}

impl Reader<'_> {
    /// Whether an object must stay at this S3 key, because an inode's path has the key. False for
    /// the marker of a directory that must have no marker.
    pub(crate) fn is_key_wanted(&self, s3_key: &str) -> FsResult<bool> {
        let Some(id) = self.inode_at_key(s3_key)? else { return Ok(false) };
        let wants_none =
            |n: LoadedInode| n.is_implied() && n.dir.as_ref().is_some_and(|d| d.wants_no_marker);
        Ok(!s3_key.ends_with('/') || !self.find_inode(id)?.is_some_and(wants_none))
    }
}

impl Ctx<'_> {
    /// Like `touch_dir`, but the directory doesn't become dirty.
    pub(crate) fn touch_dir_without_dirtying(
        &mut self,
        dir: InodeId,
        subdirs: i32,
    ) -> FsResult<()> {
        let now = self.now;
        self.update(dir, |d| {
            d.nlink = d.nlink.saturating_add_signed(subdirs);
            d.mtime = now;
            d.advance_ctime(now);
        })
    }

    /// Creates a clean directory that gets no marker object in S3, with the mode, user and group in
    /// `owner`.
    pub(crate) fn mkdir_without_marker(
        &mut self,
        parent: InodeId,
        name: &[u8],
        owner: Permissions,
    ) -> FsResult<OpOutcome> {
        self.read().check_new_name(parent, name, true)?;
        let mut n = self.new_inode(parent, name, FileKind::Directory, owner)?;
        n.make_implied();
        let inherited = self.read().inherited_xattrs(parent)?;
        self.put_xattrs(&mut n, &inherited);
        let attr = n.attr();
        self.put_entry(parent, name, n.id);
        self.save(LoadedInode::created(n))?;
        self.touch_dir_without_dirtying(parent, 1)?;
        self.raise_max_key_length(parent, name.len() + 1)?;
        Ok(OpOutcome::Attr(attr))
    }

    pub(crate) fn delete(
        &mut self,
        session: SessionId,
        parent: InodeId,
        name: &[u8],
        what: DeleteTarget,
    ) -> FsResult<OpOutcome> {
        let n = self.read().existing_name_owner(parent, name)?;
        match (what, n.is_dir()) {
            (DeleteTarget::File(_), true) => return Err(FsError::IsDirectory),
            (DeleteTarget::File(None), false) => {}
            (DeleteTarget::File(Some(etag)), false) => {
                if self.read().lookup_existing(parent, name)?.etag != etag {
                    return Err(FsError::Exists);
                }
            }
            (_, false) => return Err(FsError::NotDirectory),
            (DeleteTarget::Marker, true) if self.read().has_entries(n.id) => {
                return self.delete_dir_marker(n);
            }
            (DeleteTarget::Implied, true) if !n.is_implied() => return Err(FsError::NotEmpty),
            (_, true) => self.read().check_removable(&n, session)?,
        }
        let key = self.read().target_key(&n)?;
        self.delete_entry(parent, name);
        self.touch_dir_without_dirtying(parent, -i32::from(n.is_dir()))?;
        self.drop_name(n.id, key.as_deref())?;
        Ok(OpOutcome::Done)
    }

    /// Deletes the marker object of a directory that has entries. The directory itself stays.
    fn delete_dir_marker(&mut self, mut n: LoadedInode) -> FsResult<OpOutcome> {
        self.read().refuse_in_shutdown()?;
        if !n.attrs_complete {
            return Err(crate::again(crate::why::ATTRIBUTES));
        }
        // Keep the marker if the directory has extended attributes, such as a write-through policy:
        // only the marker preserves them in the bucket.
        if n.has_xattrs() {
            return Ok(OpOutcome::Done);
        }
        if !matches!(n.phase, Phase::Clean | Phase::Dirty) {
            return Err(crate::again(crate::why::SEALING));
        }
        let (id, key) = (n.id, self.read().target_key(&n)?);
        // Release the key before saving the inode, because the key's expected etag is read from the
        // saved record.
        let old = n.layout.backing.take();
        if let Some(old) = &old {
            self.release_key(&old.key, id)?;
        }
        n.make_implied();
        n.advance_ctime(self.now);
        self.save(n)?;
        key.map_or(Ok(()), |key| self.update_delete_decision(&key))?;
        Ok(OpOutcome::Done)
    }
}
