//! Moves the S3 objects below a renamed directory to their new keys (PROTOCOL R34–R37). The rename
//! itself changes the namespace in O(1). Afterwards a resumable walk of the subtree
//! ([`SubtreeWalkCursor`]) finds each inode whose object is still at an old key. The walk marks the
//! inode as dirty, so that a flush moves the object.

use crate::StateReader;
use crate::state::counters::StateCounter;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::LoadedInode;
use crate::state::tables::*;
use ebb_dataplane_protocol::{BucketId, InodeId};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::job::RESERVED_DIR_NAME;
use rkyv::{Archive, Deserialize, Serialize};

/// The position of a resumable depth-first traversal of a subtree: the directories from the
/// subtree's top down, each with the last visited name.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SubtreeWalkCursor(pub(crate) Vec<(InodeId, Vec<u8>)>);

impl SubtreeWalkCursor {
    /// Starts a traversal of everything below a directory.
    pub fn at_start_of_dir(dir: InodeId) -> Self {
        Self(vec![(dir, Vec::new())])
    }
    /// Whether the traversal has visited the whole subtree.
    pub fn is_done(&self) -> bool {
        self.0.is_empty()
    }
}

/// A directory rename whose subtree is still being traversed, to find the S3 objects that must move
/// to new keys.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct PendingDirRename {
    pub(crate) dir: InodeId,
    /// The directory's S3 key prefix before the rename.
    pub(crate) old_prefix: String,
    /// Progress of the first phase after a directory rename, which looks for objects to delete
    /// below the directory's former S3 prefix. The value is the last checked key, without that
    /// prefix. `None` once this phase is done.
    pub(crate) last_scanned_key_in_old_prefix: Option<String>,
    pub(crate) walk_cursor: SubtreeWalkCursor,
}

impl StateReader<'_> {
    /// Continues a tree walk by up to `limit` directory entries, and returns their inode ids. Hard
    /// links aren't followed: each additional name of a file has a small inode of its own, and that
    /// inode's id is returned. `.ebb` in the root directory is skipped.
    pub(crate) fn next_subtree_inodes(
        &self,
        walk: &mut SubtreeWalkCursor,
        limit: usize,
    ) -> FsResult<Vec<InodeId>> {
        let mut seen = Vec::new();
        while seen.len() < limit {
            let Some((dir, last)) = walk.0.last_mut() else { break };
            let page = self.raw_dir_entries(*dir, last, limit - seen.len())?;
            if page.is_empty() {
                walk.0.pop();
                continue;
            }
            for (name, id) in page {
                let is_hidden = *dir == InodeId::ROOT && name == RESERVED_DIR_NAME;
                *last = name;
                if is_hidden {
                    continue;
                }
                seen.push(id);
                if self.find_inode(id)?.is_some_and(|n| n.is_dir()) {
                    walk.0.push((id, Vec::new()));
                    break;
                }
            }
        }
        Ok(seen)
    }

    /// Returns the serial number of the most recent directory rename.
    pub fn last_dir_rename_id(&self) -> FsResult<u64> {
        self.counter(StateCounter::NextMove)
    }

    /// Whether the background walks have finished for all directory renames up to the serial number
    /// `last_rename_id`. Each inode whose S3 object must move because of these renames has then
    /// been marked as dirty, unless a later rename has left it to a later walk.
    pub fn are_dir_renames_done_up_to(&self, last_rename_id: u64) -> FsResult<bool> {
        match self.scan_prefix(&[DIR_RENAME_TABLE], None, 1).pop() {
            Some((oldest, _)) => Ok(u64_at(&oldest, 1)? > last_rename_id),
            None => Ok(true),
        }
    }

    /// Whether `inode` is clean only because the walk of a renamed directory hasn't reached it yet.
    pub fn awaits_dir_rename_walk(&self, inode: InodeId) -> FsResult<bool> {
        if self.pending_dir_rename_count()? == 0 {
            return Ok(false);
        }
        let can_get_dirty = |n: &LoadedInode| n.flush_phase == FlushPhase::Clean && !n.is_data_lost;
        let Some(n) = self.find_inode(inode)?.filter(can_get_dirty) else { return Ok(false) };
        let Some(object) = &n.layout.backing_object else { return Ok(false) };
        Ok(matches!(self.s3_key_of_inode(&n), Ok(Some(key)) if key != object.key))
    }

    /// Whether the background walk of a renamed directory in this bucket hasn't finished.
    pub(crate) fn has_pending_dir_rename_in(&self, bucket: BucketId) -> FsResult<bool> {
        for (_, v) in self.scan_prefix(&[DIR_RENAME_TABLE], None, usize::MAX) {
            let rename: PendingDirRename = decode_record(&v, "move")?;
            if BucketId::of_key(&rename.old_prefix) == bucket {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the number of renamed directories whose subtrees the background walk has not
    /// finished yet. That walk finds the S3 objects that must move to new keys.
    pub fn pending_dir_rename_count(&self) -> FsResult<u64> {
        self.counter(StateCounter::Moves)
    }
}

impl CommandContext<'_> {
    pub(crate) fn queue_walk_to_rekey_renamed_dir(
        &mut self,
        dir: InodeId,
        old_prefix: String,
    ) -> FsResult<()> {
        self.delete_empty_objects_at(&old_prefix)?;
        let id = self.kv.increment_counter(StateCounter::NextMove)?;
        let m = PendingDirRename {
            dir,
            old_prefix,
            last_scanned_key_in_old_prefix: Some(String::new()),
            walk_cursor: SubtreeWalkCursor::at_start_of_dir(dir),
        };
        self.kv.put_record(&key(DIR_RENAME_TABLE, &[&be_bytes(id)]), &m);
        self.kv.add_to_counter(StateCounter::Moves, 1)?;
        self.update_order_of_walk(id, Some(dir))
    }

    /// Does one step of the background work for the oldest unfinished directory rename. A step
    /// visits at most `limit` S3 keys or inodes. The work has two phases:
    ///
    /// 1. Schedule the deletes of unused objects below the old path.
    /// 2. Mark each inode as dirty if its object must move to a new key.
    pub(crate) fn advance_walk_to_rekey_renamed_dir(&mut self, limit: u32) -> FsResult<()> {
        let Some((k, v)) = self.reader().scan_prefix(&[DIR_RENAME_TABLE], None, 1).pop() else {
            return Ok(());
        };
        let mut m: PendingDirRename = decode_record(&v, "move")?;
        let limit = limit.clamp(1, 10_000) as usize;
        if let Some(after_key) = m.last_scanned_key_in_old_prefix.take() {
            // First phase: go through the known S3 keys below the directory's former path. Schedule
            // a delete for each object there that belongs to no inode. The directory's files now
            // have other keys, so their uploads won't overwrite these objects.
            let prefix = key(S3_KEY_STATE_TABLE, &[m.old_prefix.as_bytes()]);
            let from = key(S3_KEY_STATE_TABLE, &[m.old_prefix.as_bytes(), after_key.as_bytes()]);
            let from = if after_key.is_empty() { from } else { successor_key(&from) };
            let page = self.reader().scan_prefix(&prefix, Some(&from), limit);
            for (k, _) in &page {
                let s3_key = s3_key_of_record(k)?;
                self.reevaluate_s3_object_delete(&s3_key)?;
                m.last_scanned_key_in_old_prefix = Some(s3_key[m.old_prefix.len()..].to_owned());
            }
            if page.len() < limit {
                m.last_scanned_key_in_old_prefix = None;
            }
        } else {
            let number = u64_at(&k, 1)?;
            for id in self.reader().next_subtree_inodes(&mut m.walk_cursor, limit)? {
                let Some(mut n) = self.reader().find_inode(id)? else { continue };
                if let Some(b) = &n.layout.backing_object
                    && self.reader().s3_key_of_inode(&n)?.as_ref() != Some(&b.key)
                {
                    n.mark_dirty(self.now);
                    self.save_inode(n)?;
                }
                self.reorder_walked_inode(number, id)?;
            }
            if m.walk_cursor.is_done() {
                self.kv.delete(&k);
                self.kv.add_to_counter(StateCounter::Moves, -1)?;
                return self.update_order_of_walk(number, None);
            }
        }
        self.kv.put_record(&k, &m);
        Ok(())
    }
}
