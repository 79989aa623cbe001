//! Takes back changes that S3 refuses and that have no data: renames, deletes and changes of
//! attributes (PROTOCOL R98). Nothing in the bucket changes. The tree forgets the change, and the
//! next comparison with the bucket shows each object under its key again.

use crate::Reader;
use crate::bucket::key_state::ExpectedObject;
use crate::state::dirtiness::Phase;
use crate::state::inode::Inode;
use crate::state::tables::Ctx;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::flush::Adopt;
use ebb_metaplane_protocol::{FsResult, Time};

/// The change of a dirty inode, as far as it matters for a flush that has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// When the inode became dirty.
    pub since: Time,
    /// When it last changed.
    pub ctime: Time,
    /// The key of its path.
    pub key: Option<String>,
    /// Whether S3 has all its bytes, so that `Revert` loses none.
    pub can_revert: bool,
}

fn can_revert(n: &Inode) -> bool {
    let is_whole =
        n.layout.backing.as_ref().is_some_and(|b| b.limit >= b.length && b.length == n.size);
    n.nlink > 0 && (n.is_dir() || is_whole && !n.may_hold_dirty_data())
}

impl Reader<'_> {
    /// The change of an inode. `None`: it is clean, or gone.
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
            // The directory stays for its files, without a marker of its own.
            let left = old.as_ref().filter(|b| Some(&b.key) != wanted.as_ref());
            if let Some(left) = left {
                self.clear_key_owner(&left.key, inode)?;
                n.layout.backing = None;
            }
            n.stored_meta = n.meta_version;
            n.phase = Phase::Clean;
            self.save(n)?;
        } else {
            // As if another program had removed the object: the name goes, and no delete follows.
            let old_etag = old.as_ref().map(|b| b.etag.clone());
            self.apply_outside_change(&Adopt {
                inode,
                lineage: n.layout.lineage,
                old_etag,
                object: None,
            })?;
        }
        // A file that the rename has replaced still has its object, too.
        wanted
            .into_iter()
            .chain(old.map(|b| b.key))
            .try_for_each(|key| self.forget_unowned_object(&key))
    }

    /// Forgets that the object at a key is ours, unless an inode owns it.
    fn forget_unowned_object(&mut self, s3_key: &str) -> FsResult<()> {
        let Some(mut state) = self.read().key_state(s3_key)? else { return Ok(()) };
        if state.attempt.is_some() || self.read().owner_of(s3_key)?.is_some() {
            return Ok(());
        }
        (state.expected, state.delete) = (ExpectedObject::Absent, false);
        self.put_key(s3_key, &state)
    }
}
