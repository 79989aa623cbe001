//! Variants of mkdir and delete with the semantics of S3, for the S3 gateway
//! (docs/change/PROTOCOL.md, R127).
//!
//! In S3, a directory can exist only as the prefix of other keys, without a marker object `dir/`.
//! Flushing a dirty directory would write such a marker. So these operations make no directory
//! dirty, and the bucket gets only the keys that the gateway's callers have put.

use crate::StateReader;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::CommandContext;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::object::DeleteTarget;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, RetryReason};

impl Inode {
    pub(crate) fn is_dir_without_s3_marker(&self) -> bool {
        let is_bare = self.flush_phase == FlushPhase::Clean && self.layout.backing_object.is_none();
        is_bare && self.is_dir() && self.id != InodeId::ROOT
    }

    /// Gives a file a new etag, because its bytes change.
    pub(crate) fn renew_etag(&mut self) {
        self.etag = self.etag.derive_after_write(self.id, self.ctime);
    }

    fn suppress_s3_dir_marker(&mut self) {
        (self.flush_phase, self.attr_version_in_s3) = (FlushPhase::Clean, self.attr_version);
        if let Some(dir) = &mut self.dir {
            dir.is_s3_dir_marker_suppressed = true;
        }
    }
}

impl StateReader<'_> {
    /// Whether the object at `s3_key` must be kept, because a file or directory exists at the
    /// matching path. Returns false for a key `dir/` if the directory is flagged to have no marker
    /// object in S3.
    pub(crate) fn is_s3_key_needed_by_inode(&self, s3_key: &str) -> FsResult<bool> {
        let Some(id) = self.inode_at_key(s3_key)? else { return Ok(false) };
        let wants_none = |n: LoadedInode| {
            n.is_dir_without_s3_marker()
                && n.dir.as_ref().is_some_and(|d| d.is_s3_dir_marker_suppressed)
        };
        Ok(!s3_key.ends_with('/') || !self.find_inode(id)?.is_some_and(wants_none))
    }
}

impl CommandContext<'_> {
    /// Like `update_dir_times_and_nlink`, but the directory doesn't become dirty.
    pub(crate) fn touch_dir_without_dirtying(
        &mut self,
        dir: InodeId,
        subdirs: i32,
    ) -> FsResult<()> {
        let now = self.now;
        self.update_inode(dir, |d| {
            d.nlink = d.nlink.saturating_add_signed(subdirs);
            d.mtime = now;
            d.advance_ctime(now);
        })
    }

    /// Creates a directory without writing the usual empty object `dir/` to S3, so the directory
    /// needs no flush. `permissions` gives its mode, user and group.
    pub(crate) fn mkdir_without_s3_marker(
        &mut self,
        parent: InodeId,
        name: &[u8],
        permissions: Permissions,
    ) -> FsResult<OpOutcome> {
        self.reader().check_new_name(parent, name, true)?;
        let mut n = self.new_inode(parent, name, FileKind::Directory, permissions)?;
        n.suppress_s3_dir_marker();
        let inherited = self.reader().inherited_xattrs(parent)?;
        self.put_xattrs(&mut n, &inherited);
        let attr = n.attr();
        self.put_entry(parent, name, n.id);
        self.save_inode(LoadedInode::from_new_inode(n))?;
        self.touch_dir_without_dirtying(parent, 1)?;
        self.update_longest_s3_key_suffix(parent, name.len() + 1)?;
        Ok(OpOutcome::Attr(attr))
    }

    pub(crate) fn delete_with_s3_semantics(
        &mut self,
        session: SessionId,
        parent: InodeId,
        name: &[u8],
        what: DeleteTarget,
    ) -> FsResult<OpOutcome> {
        let n = self.reader().load_inode_of_raw_dir_entry(parent, name)?;
        match (what, n.is_dir()) {
            (DeleteTarget::File(_), true) => return Err(FsError::IsDirectory),
            (DeleteTarget::File(None), false) => {}
            (DeleteTarget::File(Some(etag)), false) => {
                if self.reader().lookup_existing(parent, name)?.etag != etag {
                    return Err(FsError::Exists);
                }
            }
            (_, false) => return Err(FsError::NotDirectory),
            (DeleteTarget::Marker, true) if self.reader().has_entries(n.id) => {
                return self.delete_dir_marker(n);
            }
            (DeleteTarget::Implied, true) if !n.is_dir_without_s3_marker() => {
                return Err(FsError::NotEmpty);
            }
            (_, true) => self.reader().check_rmdir_allowed(&n, session)?,
        }
        let key = self.reader().s3_key_of_inode(&n)?;
        self.delete_entry(parent, name);
        self.touch_dir_without_dirtying(parent, -i32::from(n.is_dir()))?;
        self.unlink_for_client(n.id, key.as_deref())?;
        Ok(OpOutcome::Done)
    }

    /// Deletes the marker object of a directory that has entries, unless the directory has extended
    /// attributes. The directory itself stays.
    fn delete_dir_marker(&mut self, mut n: LoadedInode) -> FsResult<OpOutcome> {
        self.reader().check_not_shutting_down()?;
        n.check_has_loaded_s3_attrs()?;
        // Keep the directory's marker object `dir/` in S3 if the directory has extended attributes,
        // such as a write-through policy. The bucket stores these attributes only in that object's
        // metadata.
        if n.has_xattrs() {
            return Ok(OpOutcome::Done);
        }
        if !matches!(n.flush_phase, FlushPhase::Clean | FlushPhase::Dirty) {
            return Err(crate::deferred(RetryReason::FlushSealing));
        }
        let (id, key) = (n.id, self.reader().s3_key_of_inode(&n)?);
        // Schedule the delete of the directory's S3 object before saving the inode. The delete's
        // precondition needs the object's etag, and the save removes that etag from the stored
        // inode.
        let old = n.layout.backing_object.take();
        if let Some(old) = &old {
            self.release_s3_key_for_delete(&old.key, id)?;
        }
        n.suppress_s3_dir_marker();
        n.advance_ctime(self.now);
        self.save_inode(n)?;
        key.map_or(Ok(()), |key| self.reevaluate_s3_object_delete(&key))?;
        Ok(OpOutcome::Done)
    }
}
