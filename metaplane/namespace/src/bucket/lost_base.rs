//! Partly dirty files whose *base* was replaced or deleted by another program (PROTOCOL R36). The
//! base is the S3 object that has the file's clean bytes.
//!
//! Such a file can't be restored, and no data is made up (I4). It is renamed to
//! `name.conflict-<id>` at once; the foreign object gets the old name, or the name is removed if
//! there is none. The next flush stores the dirty ranges as separate objects. Then one command
//! replaces the file by a directory of them, and only then is its data clean (I3). Until then its
//! generation stays in Sealing, so there are no writes. If the file is truncated to zero or
//! overwritten completely before that, it needs no base, and is stored as usual.

use crate::bucket::key_state::ExpectedObject;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::LoadedInode;
use crate::state::tables::CommandContext;
use ebb_dataplane_protocol::{BackingObject, InodeId, Lineage};
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::flush::{
    AttrsFromS3Object, BackingObjectChange, ExtraObjectAttrs, ForeignObject, ListedS3Object,
    OutsideS3Change, RescuedDirtyRanges, UnexpectedS3KeyContent,
};
use ebb_metaplane_protocol::{FileKind, FsResult};

impl CommandContext<'_> {
    /// Handles a flush's report that a file's backing object was replaced or deleted in S3. Does
    /// nothing if the file has another backing object by now.
    pub(crate) fn apply_backing_object_change(&mut self, c: &BackingObjectChange) -> FsResult<()> {
        // If the report is about a hard link, use the file that it links to: the link's object is
        // only a copy of the file's.
        let id = self.reader().resolve_hard_link(c.inode)?;
        let Some(mut n) = self.reader().find_inode(id)? else { return Ok(()) };
        let same = |b: &BackingObject| b.key == c.expected_key && b.etag == c.expected_etag;
        let busy = self
            .reader()
            .s3_key_state(&c.expected_key)?
            .is_some_and(|k| k.in_flight_request.is_some());
        if busy || !n.layout.backing_object.as_ref().is_some_and(same) {
            // The report is outdated, or a request for the key is in flight. In the latter case the
            // next flush finds the change again.
            return Ok(());
        }
        let object = match &c.actual_content {
            // One of our own lost uploads has replaced the backing object. It was built from that
            // object, so no data is lost.
            UnexpectedS3KeyContent::LateObject(found) => {
                return self.record_late_s3_object(&c.expected_key, found);
            }
            UnexpectedS3KeyContent::Foreign(object) => Some(object.clone()),
            UnexpectedS3KeyContent::Gone => None,
        };
        let (object_lineage, old_etag) = (n.layout.object_lineage, Some(c.expected_etag.clone()));
        let change = OutsideS3Change { inode: id, object_lineage, old_etag, new_object: object };
        // If the file was renamed, the other program changed the object of the old name. That must
        // not replace the file under its new name.
        let renamed =
            self.reader().s3_key_of_inode(&n)?.as_deref() != Some(c.expected_key.as_str());
        if renamed && n.is_file() && n.flush_phase == FlushPhase::Dirty {
            if n.is_backing_object_replaced() {
                // Only the file's own flush asks the data nodes for their cached bytes. So a report
                // from the flush of a hard link doesn't prove that the clean bytes are lost.
                let own = id == c.inode;
                return if own {
                    self.mark_backing_object_lost(n, &c.expected_key, change.new_object.as_ref())
                } else {
                    Ok(())
                };
            }
            // Make the next flush upload the whole file from the data nodes, which may still have
            // its clean bytes cached.
            n.set_backing_object_replaced(true);
            n.write_offset_limit = n.end_offset_on_data_nodes();
            n.advance_to_unsealed_generation();
            return self.save_inode(n);
        }
        // Done if the file had no dirty data and took the change over. A report about a hard link
        // also ends here: the file's own flush finds out whether clean bytes are missing.
        if self.try_apply_outside_change(&change)? || id != c.inode {
            return Ok(());
        }
        self.mark_backing_object_lost(n, &c.expected_key, change.new_object.as_ref())
    }

    /// Records that the S3 object with a file's clean bytes is gone, so that only the dirty data
    /// remains. The file gets a conflict name.
    fn mark_backing_object_lost(
        &mut self,
        mut n: LoadedInode,
        s3_key: &str,
        object: Option<&ForeignObject>,
    ) -> FsResult<()> {
        if n.flush_phase != FlushPhase::Dirty
            || n.nlink == 0
            || n.is_backing_object_lost
            || !n.may_hold_dirty_data()
        {
            return Ok(());
        }
        let id = n.id;
        if n.is_in_job_dir() {
            // The remaining ranges of a file are useless to a job, so give the whole file up.
            return self.abandon_file_dirty_data(id);
        }
        // An earlier conflict may have renamed the file already.
        let aside = has_conflict_suffix(&n.name, id)
            && self.reader().s3_key_of_inode(&n)?.as_deref() != Some(s3_key);
        let mut state = self.reader().stored_or_derived_s3_key_state(s3_key)?;
        if state.in_flight_request.is_some() {
            // A request for the key is in flight. The next flush finds the changed object again,
            // after that request has ended.
            return Ok(());
        }
        let owned = self.reader().inode_backed_by_s3_key(s3_key)? == Some(id);
        let here = self.reader().s3_key_of_inode(&n)?.as_deref() == Some(s3_key);
        if owned && here && self.reader().find_hard_link_with_clean_copy(id)?.is_some() {
            // The object of a hard link still has the same bytes, so the file loses only this name
            // and no data.
            let (parent, name) = (n.parent, n.name.clone());
            self.clear_s3_key_owner(s3_key, id)?;
            state.expected_object = ExpectedObject::Absent;
            self.save_s3_key_state(s3_key, &state)?;
            self.delete_entry(parent, &name);
            self.update_dir_times_and_nlink(parent, 0)?;
            self.unlink_inode(id, None)?;
            return object.map_or(Ok(()), |object| self.import_foreign_object(s3_key, object));
        }
        n.is_backing_object_lost = true;
        self.save_inode(n)?;
        if owned {
            self.clear_s3_key_owner(s3_key, id)?;
            state.expected_object = ExpectedObject::Absent;
            self.save_s3_key_state(s3_key, &state)?;
        }
        if !aside {
            self.rename_for_conflict(id)?;
        }
        match object {
            Some(object) if owned => self.import_foreign_object(s3_key, object),
            _ => Ok(()),
        }
    }

    /// Replaces a file whose clean bytes are lost by a directory with one file per dirty range,
    /// after these ranges were uploaded as separate objects.
    pub(crate) fn replace_file_with_rescued_ranges(
        &mut self,
        r: &RescuedDirtyRanges,
    ) -> FsResult<()> {
        let Some(mut n) = self.reader().find_inode(r.inode)? else { return Ok(()) };
        let f = match &n.flush_phase {
            FlushPhase::Sealing(f)
                if n.is_backing_object_lost && f.sealed_generation == r.sealed_generation =>
            {
                f.clone()
            }
            _ => return Ok(()),
        };
        let (id, parent, name, named) = (n.id, n.parent, n.name.clone(), n.nlink > 0);
        // A user who may read the file may list the directory.
        let mode = 0o700 | n.mode() | ((n.mode() & 0o444) >> 2);
        let owner = Permissions { mode, uid: n.uid, gid: n.gid };
        let attrs = AttrsFromS3Object {
            kind: FileKind::File,
            mode: n.mode(),
            uid: n.uid,
            gid: n.gid,
            mtime: n.mtime,
            extra_attrs: ExtraObjectAttrs::new(None, self.reader().xattrs(&n)?, None),
            is_from_head_request: true,
            has_foreign_metadata: false,
        };
        let replaced = n.is_backing_object_replaced();
        if named {
            // The inode is about to be removed, and later writes to it would be lost. The new
            // lineage gives its writers ESTALE.
            n.layout.object_lineage = Lineage(n.layout.object_lineage.0 + 1);
        }
        self.abort_flush(n, f)?;
        if !named {
            return Ok(());
        }
        if r.ranges.is_empty() && replaced {
            // No data node has any of the file's bytes, and its object was replaced: the file is
            // lost (I4).
            return self.abandon_file_dirty_data(id);
        }
        self.detach_hard_links_of_lost_file(id)?;
        self.delete_entry(parent, &name);
        self.unlink_inode(id, None)?;
        if r.ranges.is_empty() {
            return self.update_dir_times_and_nlink(parent, 0);
        }
        let dir = self.create_inode(parent, &name, FileKind::Directory, owner, &[])?.id;
        let prefix = self.reader().s3_prefix_of_dir(dir)?;
        for range in &r.ranges {
            let name = format!("{}-{}", range.file_offset, range.length);
            let key = format!("{prefix}{name}");
            let found = ListedS3Object { key, etag: range.object_etag.clone(), size: range.length };
            self.create_inode_from_s3(dir, name.as_bytes(), Some(&found), &attrs)?;
        }
        Ok(())
    }
}

/// Whether the file still needs bytes of a backing object that no longer exists in S3.
pub(crate) fn depends_on_lost_backing_object(n: &crate::state::inode::Inode) -> bool {
    n.is_backing_object_lost
        && n.layout.backing_object.as_ref().is_some_and(|b| b.valid_bytes() > 0)
}

/// Whether `name` contains the suffix `.conflict-<id>` of this inode.
fn has_conflict_suffix(name: &[u8], id: InodeId) -> bool {
    let mark = format!(".conflict-{:x}", id.0);
    name.windows(mark.len()).any(|w| w == mark.as_bytes())
}
