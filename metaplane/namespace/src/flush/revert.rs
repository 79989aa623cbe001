//! Takes back changes that S3 refuses and that have no data: renames, deletes and changes of
//! attributes (PROTOCOL R98). Nothing in the bucket changes. The tree forgets the change, and the
//! next comparison with the bucket shows each object under its key again.

use crate::Reader;
use crate::bucket::key_state::ExpectedObject;
use crate::state::dirtiness::Phase;
use crate::state::inode::Inode;
use crate::state::tables::Ctx;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::flush::OutsideChange;
use ebb_metaplane_protocol::{FsResult, Time};

/// Describes the unflushed change of a dirty inode, for reporting or reverting a flush that keeps
/// failing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// When the inode became dirty.
    pub since: Time,
    /// When the inode last changed.
    pub ctime: Time,
    /// The S3 key of the inode's current path, if it has one.
    pub key: Option<String>,
    /// Whether S3 already has all the file's bytes, so that the command `Revert` loses no data.
    pub can_revert: bool,
}

fn can_revert(n: &Inode) -> bool {
    let is_whole =
        n.layout.backing.as_ref().is_some_and(|b| b.limit >= b.length && b.length == n.size);
    n.nlink > 0 && (n.is_dir() || is_whole && !n.may_hold_dirty_data())
}

impl Reader<'_> {
    /// Describes an inode's unflushed change. `None`: the inode is clean, or doesn't exist.
    pub fn change_of(&self, inode: InodeId) -> FsResult<Option<Change>> {
        let Some(n) = self.find_inode(inode)?.filter(|n| n.phase != Phase::Clean) else {
            return Ok(None);
        };
        let key = self.target_key(&n)?;
        Ok(Some(Change { since: n.dirty_since, ctime: n.ctime, key, can_revert: can_revert(&n) }))
    }
}

impl Ctx<'_> {
    pub(crate) fn revert(&mut self, inodes: &[InodeId], deletes: &[String]) -> FsResult<()> {
        inodes.iter().try_for_each(|inode| self.revert_change(*inode))?;
        deletes.iter().try_for_each(|s3_key| self.forget_unowned_object(s3_key))
    }

    fn revert_change(&mut self, inode: InodeId) -> FsResult<()> {
        let Some(mut n) = self.read().find_inode(inode)? else { return Ok(()) };
        if n.phase != Phase::Dirty || !can_revert(&n) {
            return Ok(());
        }
        let wanted = self.read().target_key(&n)?;
        let old = n.layout.backing.clone();
        if n.is_dir() {
            // Keep the directory, because it may contain files. Only give up its marker object, if
            // that is at an old key.
            let left = old.as_ref().filter(|b| Some(&b.key) != wanted.as_ref());
            if let Some(left) = left {
                self.clear_key_owner(&left.key, inode)?;
                n.layout.backing = None;
            }
            n.stored_meta = n.meta_version;
            n.phase = Phase::Clean;
            self.save(n)?;
        } else {
            // Handle the file as if another program had deleted its object: the name is removed,
            // and no delete is sent to S3.
            let old_etag = old.as_ref().map(|b| b.etag.clone());
            self.apply_outside_change(&OutsideChange {
                inode,
                lineage: n.layout.lineage,
                old_etag,
                object: None,
            })?;
        }
        // Also cancel the delete at the new key: a file that the rename has replaced still has its
        // object there.
        wanted
            .into_iter()
            .chain(old.map(|b| b.key))
            .try_for_each(|key| self.forget_unowned_object(&key))
    }

    /// Forgets that this cluster wrote the object at an S3 key, and cancels its delete. Does
    /// nothing if an inode owns the object, or a request is in flight.
    fn forget_unowned_object(&mut self, s3_key: &str) -> FsResult<()> {
        let Some(mut state) = self.read().key_state(s3_key)? else { return Ok(()) };
        if state.attempt.is_some() || self.read().owner_of(s3_key)?.is_some() {
            return Ok(());
        }
        (state.expected, state.delete) = (ExpectedObject::Absent, false);
        self.put_key(s3_key, &state)
    }
}
