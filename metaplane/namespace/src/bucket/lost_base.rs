//! Partly dirty files whose object was replaced or deleted outside (PROTOCOL R36).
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
use ebb_dataplane_protocol::{Backing, InodeId, Lineage};
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::flush::{
    Adopt, BaseChange, BaseFound, ForeignObject, IngestAttrs, IngestObject, More, Rescue,
};
use ebb_metaplane_protocol::{FileKind, FsResult};

impl Ctx<'_> {
    /// Handles a changed base. Does nothing if the file has another base by now.
    pub(crate) fn apply_base_change(&mut self, c: &BaseChange) -> FsResult<()> {
        // The object of a further name is a copy of the file's.
        let id = self.read().file_of(c.inode)?;
        let Some(mut n) = self.read().find_inode(id)? else { return Ok(()) };
        let same = |b: &Backing| b.key == c.key && b.etag == c.etag;
        let busy = self.read().key_state(&c.key)?.is_some_and(|k| k.attempt.is_some());
        if busy || !n.layout.backing.as_ref().is_some_and(same) {
            // The next flush finds the change again, when the request in flight is settled.
            return Ok(());
        }
        let object = match &c.found {
            // This object was made from the base.
            BaseFound::LeftOver(found) => return self.record_late_object(&c.key, found),
            BaseFound::Foreign(object) => Some(object.clone()),
            BaseFound::Gone => None,
        };
        let (lineage, old_etag) = (n.layout.lineage, Some(c.etag.clone()));
        let change = Adopt { inode: id, lineage, old_etag, object };
        // The file was renamed: the change is at its old name, and doesn't concern the new one.
        let renamed = self.read().target_key(&n)?.as_deref() != Some(c.key.as_str());
        if renamed && n.is_file() && n.phase == Phase::Dirty {
            if n.is_base_replaced() {
                // Only the file's own flush has asked the nodes for their cached bytes, so only its
                // report shows that the base is lost.
                let own = id == c.inode;
                return if own {
                    self.mark_base_lost(n, &c.key, change.object.as_ref())
                } else {
                    Ok(())
                };
            }
            // The next flush takes the whole file from the nodes, as far as they have it cached.
            n.set_base_replaced(true);
            n.alloc_limit = n.end_offset_on_nodes();
            n.advance_to_open_generation();
            return self.save(n);
        }
        // For a further name, the file's own flush finds out whether the file needs its base.
        if self.apply_outside_change(&change)? || id != c.inode {
            return Ok(());
        }
        self.mark_base_lost(n, &c.key, change.object.as_ref())
    }

    /// Marks the base as lost: the file keeps only its dirty data.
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
            // A job has no use for parts of a file.
            return self.abandon_inode(id);
        }
        // An earlier conflict may have renamed the file already.
        let aside = has_conflict_name(&n.name, id)
            && self.read().target_key(&n)?.as_deref() != Some(s3_key);
        let mut state = self.read().key_state_or_owner(s3_key)?;
        if state.attempt.is_some() {
            // The next flush finds the change again, when the request is settled.
            return Ok(());
        }
        let owned = self.read().owner_of(s3_key)? == Some(id);
        let here = self.read().target_key(&n)?.as_deref() == Some(s3_key);
        if owned && here && self.read().link_with_current_copy(id)?.is_some() {
            // A further name's object has the same bytes: only this name is removed.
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

    /// Replaces the file by a directory, after its dirty ranges were stored.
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
            more: More::of(None, self.read().xattrs(&n)?, None),
            complete: true,
            foreign: false,
        };
        let replaced = n.is_base_replaced();
        if named {
            // Later writes to the inode would be in no file, so clients get ESTALE.
            n.layout.lineage = Lineage(n.layout.lineage.0 + 1);
        }
        self.abort_flush(n, f)?;
        if !named {
            return Ok(());
        }
        if r.ranges.is_empty() && replaced {
            // No node has its bytes any more: the file is lost (I4).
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

/// Whether the file needs clean bytes that are lost.
pub(crate) fn needs_lost_base(n: &crate::state::inode::Inode) -> bool {
    n.base_lost && n.layout.backing.as_ref().is_some_and(|b| b.valid_bytes() > 0)
}

/// Whether the name comes from a conflict.
fn has_conflict_name(name: &[u8], id: InodeId) -> bool {
    let mark = format!(".conflict-{:x}", id.0);
    name.windows(mark.len()).any(|w| w == mark.as_bytes())
}
