//! Defers the removal of a file that the bucket lacks, so that the leader can finish its upload
//! (PROTOCOL R294). `metaplane/src/flush/removals.rs` decides which uploads are worth that.
//!
//! The file loses its name at once, and no longer counts toward a quota. But it keeps its data, its
//! place in the dirty queue, and its [`UnstoredChange`], which has the key. The removal ends when
//! the file is stored at that key, or at the command `EndRemovals`.

use super::order::{ChangeId, UnstoredChange};
use crate::StateReader;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::tables::*;
use ebb_dataplane_protocol::{InodeId, ProtocolChange};
use ebb_metaplane_protocol::{FsResult, UnixNanos};

fn deferred_removal_key(file: InodeId) -> Vec<u8> {
    key(ORDER_TABLE, &[b"x", &be_bytes(file.0)])
}

impl StateReader<'_> {
    /// Returns up to `limit` files whose removal is deferred.
    pub fn deferred_removals(&self, limit: usize) -> FsResult<Vec<InodeId>> {
        let all = self.scan_prefix(&[ORDER_TABLE, b'x'], None, limit);
        all.into_iter().map(|(k, _)| Ok(InodeId(u64_at(&k, 2)?))).collect()
    }

    /// Whether a file or a directory has the path of `s3_key`.
    pub fn is_path_of_key_taken(&self, s3_key: &str) -> FsResult<bool> {
        Ok(self.inode_at_key(s3_key)?.is_some()
            || self.inode_at_key(&format!("{s3_key}/"))?.is_some())
    }

    /// Returns the file that has replaced the unstored `file`, which had this `change`.
    pub fn heir_of(&self, file: InodeId, change: &UnstoredChange) -> FsResult<Option<InodeId>> {
        let Some(heir) = self.inode_at_key(&change.s3_key)?.filter(|id| *id != file) else {
            return Ok(None);
        };
        let own = self.unstored_change(&ChangeId::Store(heir))?;
        Ok(own.filter(|own| own.replaces_unstored_file && own.first <= change.first).map(|_| heir))
    }

    /// Returns the key at which a flush stores `n`: that of its path, or of its former path if its
    /// removal is deferred.
    pub(crate) fn s3_key_to_store_at(&self, n: &Inode) -> FsResult<Option<String>> {
        match n.is_removal_deferred() {
            true => Ok(self.unstored_change(&ChangeId::Store(n.id))?.map(|change| change.s3_key)),
            false => self.s3_key_of_inode(n),
        }
    }

    /// Whether the removal of `n`, whose entry is gone already, may be deferred. An upload that has
    /// not begun is never worth more than that of the file which replaces it.
    fn may_defer_removal(&self, n: &Inode, s3_key: &str) -> FsResult<bool> {
        let is_uploading = matches!(&n.flush_phase, FlushPhase::Flushing(f) if f.s3_key == s3_key);
        Ok(n.nlink == 1
            && n.hard_link_target().is_none()
            && n.has_loaded_s3_attrs
            && !(n.is_staged() || n.awaits_client_inline_data() || n.is_backing_object_lost)
            && (is_uploading || !self.is_path_of_key_taken(s3_key)?)
            && !self.is_open_for_writing(n.id)?
            && !self.are_entries_write_through(n.parent)?)
    }
}

impl CommandContext<'_> {
    /// Like [`Self::unlink_inode`], for a name that a client has removed or replaced. If the bucket
    /// lacks the file, its removal is deferred, or its heir gets its age.
    pub(crate) fn unlink_for_client(&mut self, id: InodeId, s3_key: Option<&str>) -> FsResult<()> {
        if let Some(prefix) = s3_key.filter(|key| key.ends_with('/')) {
            self.delete_empty_objects_at(prefix)?;
        }
        let r = self.reader();
        let change = match r.has_change(ProtocolChange::OrderFollowsCloses) {
            true => r.unstored_change(&ChangeId::Store(id))?,
            false => None,
        };
        let (Some(change), Some(s3_key)) = (change, s3_key) else {
            return self.unlink_inode(id, s3_key);
        };
        let mut n = r.inode(id)?;
        if change.s3_key != s3_key || !r.may_defer_removal(&n, s3_key)? {
            self.unlink_inode(id, Some(s3_key))?;
            return self.pass_age_to_heir(s3_key, n.dirtied_at);
        }
        (n.volume, n.nlink) = (r.volume_of(&n)?, 0);
        n.advance_ctime(self.now);
        n.set_is_removal_deferred(true);
        if n.is_file() {
            self.retain_unlinked_file_if_open(id)?;
        }
        let mut removed = change.clone();
        removed.removed_at = Some(self.now);
        self.replace_change(&ChangeId::Store(id), Some(&change), Some(&removed))?;
        self.kv.put_new(&deferred_removal_key(id), &[]);
        self.save_inode(n)?;
        self.reevaluate_s3_object_delete(s3_key)
    }

    /// Makes the file at `s3_key` due as early as the unstored file that it replaces (R281).
    fn pass_age_to_heir(&mut self, s3_key: &str, dirtied_at: UnixNanos) -> FsResult<()> {
        let Some(id) = self.reader().inode_at_key(s3_key)? else { return Ok(()) };
        let is_younger = |n: &LoadedInode| {
            n.flush_phase == FlushPhase::Dirty && n.dirtied_at > dirtied_at && !n.is_moving_shards()
        };
        let Some(mut heir) = self.reader().find_inode(id)?.filter(is_younger) else {
            return Ok(());
        };
        heir.dirtied_at = dirtied_at;
        self.save_inode(heir)
    }

    pub(crate) fn forget_deferred_removal(&mut self, file: InodeId) {
        self.kv.delete(&deferred_removal_key(file));
    }

    /// Ends deferred removals. A file that is not stored yet never will be.
    pub(crate) fn end_removals(&mut self, files: &[InodeId]) -> FsResult<()> {
        for &id in files {
            self.forget_deferred_removal(id);
            let deferred = self.reader().find_inode(id)?.filter(|n| n.is_removal_deferred());
            let Some(mut n) = deferred else { continue };
            let (s3_key, dirtied_at) = (self.reader().s3_key_to_store_at(&n)?, n.dirtied_at);
            n.set_is_removal_deferred(false);
            self.remove_unstored_file(&n)?;
            match self.reader().has_name_or_may_be_open(&n) {
                true => self.save_inode(n)?,
                false => self.remove_inode(n)?,
            }
            s3_key.map_or(Ok(()), |s3_key| self.pass_age_to_heir(&s3_key, dirtied_at))?;
        }
        Ok(())
    }
}
