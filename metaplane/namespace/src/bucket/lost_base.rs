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
use crate::state::dirtiness::Phase;
use crate::state::inode::LoadedInode;
use crate::state::tables::Ctx;
use ebb_dataplane_protocol::{BackingObject, InodeId, Lineage};
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::flush::{
    BaseChange, BaseKeyContent, ForeignObject, IngestAttrs, IngestObject, OutsideChange, RareAttrs,
    Rescue,
};
use ebb_metaplane_protocol::{FileKind, FsResult};

impl Ctx<'_> {
    /// Handles a flush's report that a file's backing object was replaced or deleted in S3. Does
    /// nothing if the file has another backing object by now.
    pub(crate) fn apply_base_change(&mut self, c: &BaseChange) -> FsResult<()> {
        // If the report is about a hard link, use the file that it links to: the link's object is
        // only a copy of the file's.
        let id = self.read().file_of(c.inode)?;
        let Some(mut n) = self.read().find_inode(id)? else { return Ok(()) };
        let same = |b: &BackingObject| b.key == c.key && b.etag == c.etag;
        let busy = self.read().key_state(&c.key)?.is_some_and(|k| k.attempt.is_some());
        if busy || !n.layout.backing.as_ref().is_some_and(same) {
            // The report is outdated, or a request for the key is in flight. In the latter case the
            // next flush finds the change again.
            return Ok(());
        }
        let object = match &c.found {
            // One of our own lost uploads has replaced the backing object. It was built from that
            // object, so no data is lost.
            BaseKeyContent::LateObject(found) => return self.record_late_object(&c.key, found),
            BaseKeyContent::Foreign(object) => Some(object.clone()),
            BaseKeyContent::Gone => None,
        };
        let (lineage, old_etag) = (n.layout.lineage, Some(c.etag.clone()));
        let change = OutsideChange { inode: id, lineage, old_etag, object };
        // If the file was renamed, the other program changed the object of the old name. That must
        // not replace the file under its new name.
        let renamed = self.read().target_key(&n)?.as_deref() != Some(c.key.as_str());
        if renamed && n.is_file() && n.phase == Phase::Dirty {
            if n.is_base_replaced() {
                // Only the file's own flush asks the data nodes for their cached bytes. So a report
                // from the flush of a hard link doesn't prove that the clean bytes are lost.
                let own = id == c.inode;
                return if own {
                    self.mark_base_lost(n, &c.key, change.object.as_ref())
                } else {
                    Ok(())
                };
            }
            // Make the next flush upload the whole file from the data nodes, which may still have
            // its clean bytes cached.
            n.set_base_replaced(true);
            n.alloc_limit = n.end_offset_on_nodes();
            n.advance_to_open_generation();
            return self.save(n);
        }
        // Done if the file had no dirty data and took the change over. A report about a hard link
        // also ends here: the file's own flush finds out whether clean bytes are missing.
        if self.apply_outside_change(&change)? || id != c.inode {
            return Ok(());
        }
        self.mark_base_lost(n, &c.key, change.object.as_ref())
    }

    /// Records that the S3 object with a file's clean bytes is gone, so that only the dirty data
    /// remains. The file gets a conflict name.
    fn mark_base_lost(
        &mut self,
        mut n: LoadedInode,
        s3_key: &str,
        object: Option<&ForeignObject>,
    ) -> FsResult<()> {
        if n.phase != Phase::Dirty || n.nlink == 0 || n.base_lost || !n.may_hold_dirty_data() {
            return Ok(());
        }
        let id = n.id;
        if n.is_in_job() {
            // The remaining ranges of a file are useless to a job, so give the whole file up.
            return self.abandon_inode(id);
        }
        // An earlier conflict may have renamed the file already.
        let aside = has_conflict_name(&n.name, id)
            && self.read().target_key(&n)?.as_deref() != Some(s3_key);
        let mut state = self.read().key_state_or_owner(s3_key)?;
        if state.attempt.is_some() {
            // A request for the key is in flight. The next flush finds the changed object again,
            // after that request has ended.
            return Ok(());
        }
        let owned = self.read().owner_of(s3_key)? == Some(id);
        let here = self.read().target_key(&n)?.as_deref() == Some(s3_key);
        if owned && here && self.read().link_with_current_copy(id)?.is_some() {
            // The object of a hard link still has the same bytes, so the file loses only this name
            // and no data.
            let (parent, name) = (n.parent, n.name.clone());
            self.clear_key_owner(s3_key, id)?;
            state.expected = ExpectedObject::Absent;
            self.put_key(s3_key, &state)?;
            self.delete_entry(parent, &name);
            self.touch_dir(parent, 0)?;
            self.drop_name(id, None)?;
            return object.map_or(Ok(()), |object| self.import_foreign_object(s3_key, object));
        }
        n.base_lost = true;
        self.save(n)?;
        if owned {
            self.clear_key_owner(s3_key, id)?;
            state.expected = ExpectedObject::Absent;
            self.put_key(s3_key, &state)?;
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
    pub(crate) fn replace_with_rescued_ranges(&mut self, r: &Rescue) -> FsResult<()> {
        let Some(mut n) = self.read().find_inode(r.inode)? else { return Ok(()) };
        let f = match &n.phase {
            Phase::Sealing(f) if n.base_lost && f.generation == r.generation => f.clone(),
            _ => return Ok(()),
        };
        let (id, parent, name, named) = (n.id, n.parent, n.name.clone(), n.nlink > 0);
        // A user who may read the file may list the directory.
        let mode = 0o700 | n.mode() | ((n.mode() & 0o444) >> 2);
        let owner = Permissions { mode, uid: n.uid, gid: n.gid };
        let attrs = IngestAttrs {
            kind: FileKind::File,
            mode: n.mode(),
            uid: n.uid,
            gid: n.gid,
            mtime: n.mtime,
            more: RareAttrs::of(None, self.read().xattrs(&n)?, None),
            is_from_head: true,
            has_foreign_metadata: false,
        };
        let replaced = n.is_base_replaced();
        if named {
            // The inode is about to be removed, and later writes to it would be lost. The new
            // lineage gives its writers ESTALE.
            n.layout.lineage = Lineage(n.layout.lineage.0 + 1);
        }
        self.abort_flush(n, f)?;
        if !named {
            return Ok(());
        }
        if r.ranges.is_empty() && replaced {
            // No data node has any of the file's bytes, and its object was replaced: the file is
            // lost (I4).
            return self.abandon_inode(id);
        }
        self.split_links(id)?;
        self.delete_entry(parent, &name);
        self.drop_name(id, None)?;
        if r.ranges.is_empty() {
            return self.touch_dir(parent, 0);
        }
        let dir = self.create_inode(parent, &name, FileKind::Directory, owner, &[])?.id;
        let prefix = self.read().prefix_of(dir)?;
        for range in &r.ranges {
            let name = format!("{}-{}", range.offset, range.length);
            let key = format!("{prefix}{name}");
            let found = IngestObject { key, etag: range.etag.clone(), size: range.length };
            self.create_inode_from_s3(dir, name.as_bytes(), Some(&found), &attrs)?;
        }
        Ok(())
    }
}

/// Whether the file still needs bytes of a backing object that no longer exists in S3.
pub(crate) fn needs_lost_base(n: &crate::state::inode::Inode) -> bool {
    n.base_lost && n.layout.backing.as_ref().is_some_and(|b| b.valid_bytes() > 0)
}

/// Whether `name` contains the suffix `.conflict-<id>` of this inode.
fn has_conflict_name(name: &[u8], id: InodeId) -> bool {
    let mark = format!(".conflict-{:x}", id.0);
    name.windows(mark.len()).any(|w| w == mark.as_bytes())
}
