//! The removal of an added bucket (PROTOCOL R242): what it waits for, and how the bucket's inodes
//! and keys are dropped. Nothing here deletes an object.

use crate::bucket::key_state::S3KeyState;
use crate::state::counters::StateCounter;
use crate::state::inode::LoadedInode;
use crate::state::tables::*;
use ebb_dataplane_protocol::{BucketId, InodeId};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::buckets::BucketPhase;
use ebb_metaplane_protocol::flush::NotificationToPrimary;
use std::collections::BTreeSet;

/// Maximum number of inodes, and of the records of each table of keys, that one command drops.
pub const RECORDS_FORGOTTEN_PER_COMMAND_MAX: usize = 1_000;

/// Why the removal of a bucket waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemovalBlocker {
    /// The bucket lacks changes of this inode.
    Dirty(InodeId),
    /// This file is open for writing.
    Writer(InodeId),
    /// This file was removed, but is still open. Its object is deleted when it is closed.
    OpenAfterUnlink(InodeId),
    /// A delete or an upload of this key hasn't ended, or a lost request may still change it.
    Key(String),
    /// The objects below a renamed directory are still being looked for.
    DirRename,
}

impl StateReader<'_> {
    /// Returns up to `limit` reasons of each kind for which a bucket can't be removed yet. Also
    /// returns the bucket's files that have no name. Reads the record of every open file.
    pub fn removal_blockers_and_unlinked_files(
        &self,
        bucket: BucketId,
        limit: usize,
    ) -> FsResult<(Vec<RemovalBlocker>, Vec<InodeId>)> {
        let mut blockers = self.removal_blockers_except_open_files(bucket, limit)?;
        let (mut open, mut unlinked) = (BTreeSet::new(), Vec::new());
        for table in [HANDLES_BY_INODE_TABLE, UNLINKED_OPEN_INODE_TABLE] {
            for (k, _) in self.scan_prefix(&[table], None, usize::MAX) {
                open.insert(InodeId(u64_at(&k, 1)?));
            }
        }
        let blockers_max = blockers.len() + limit;
        for id in open {
            let Some(n) = self.find_inode(id)?.filter(|n| n.bucket == bucket) else { continue };
            if self.is_open_for_writing(id)? {
                blockers.push(RemovalBlocker::Writer(id));
            } else if n.nlink == 0 && n.layout.backing_object.is_some() {
                blockers.push(RemovalBlocker::OpenAfterUnlink(id));
            }
            blockers.truncate(blockers_max);
            unlinked.extend((n.nlink == 0).then_some(id));
        }
        Ok((blockers, unlinked))
    }

    fn removal_blockers_except_open_files(
        &self,
        bucket: BucketId,
        limit: usize,
    ) -> FsResult<Vec<RemovalBlocker>> {
        let dirty = self.dirty_inodes_of_bucket(bucket, limit, None)?;
        let mut blockers = Vec::from_iter(dirty.iter().map(|d| RemovalBlocker::Dirty(d.inode)));
        let sends_deletes = !self.is_bucket_being_forgotten(bucket)?;
        let mut keys = Vec::new();
        let below = key(S3_KEY_STATE_TABLE, &[bucket.key_root().as_bytes()]);
        let mut pages = self.scan_pages(&below, None, RECORDS_FORGOTTEN_PER_COMMAND_MAX);
        while keys.len() < limit
            && let Some(page) = pages.next()
        {
            for (k, v) in page {
                let state = S3KeyState::decode(&v)?;
                if state.may_have_running_request() || state.needs_delete && sends_deletes {
                    keys.push(String::from_utf8_lossy(&k[1..]).into_owned());
                }
            }
        }
        let uploads = self.unfinished_multipart_uploads(usize::MAX)?.into_iter();
        keys.extend(uploads.map(|upload| upload.key).filter(|key| BucketId::of_key(key) == bucket));
        blockers.extend(keys.into_iter().take(limit).map(RemovalBlocker::Key));
        if sends_deletes && self.has_pending_dir_rename_in(bucket)? {
            blockers.push(RemovalBlocker::DirRename);
        }
        Ok(blockers)
    }
}

impl CommandContext<'_> {
    /// One step of a removal. The bucket is `Forgotten` after the last one.
    pub(super) fn forget_part_of_bucket(
        &mut self,
        bucket: BucketId,
        unlinked_files: &[InodeId],
        gives_up_changes: bool,
    ) -> FsResult<()> {
        use BucketPhase::{Draining, Forgetting, Forgotten};
        let record = self.reader().bucket_record(bucket)?;
        let Some(record) = record.filter(|r| matches!(r.phase, Draining | Forgetting)) else {
            return Ok(());
        };
        // The leader has checked this, too, but a file may have been changed since.
        if !gives_up_changes
            && !self.reader().removal_blockers_except_open_files(bucket, 1)?.is_empty()
        {
            return Ok(());
        }
        self.change_phase(bucket, &[Draining], Forgetting)?;
        for &id in unlinked_files {
            if let Some(n) = self.reader().find_inode(id)?
                && (n.bucket, n.nlink) == (bucket, 0)
            {
                self.forget_inode(id)?;
            }
        }
        // A last step has no unlinked files, so that none is left beyond the limit of a command.
        if self.forget_tree(record.dir, gives_up_changes)?
            && unlinked_files.is_empty()
            && self.forget_keys(bucket)?
        {
            self.change_phase(bucket, &[Forgetting], Forgotten)?;
            self.sync_buckets_with_user_table()?;
        }
        Ok(())
    }

    /// Drops some of the inodes below `top`, entries before their directories. Returns whether none
    /// is left. Stops where a client may have changes that this server hasn't seen.
    ///
    /// The directories of added buckets stay, with all that is in them.
    pub(crate) fn forget_tree(&mut self, top: InodeId, gives_up_changes: bool) -> FsResult<bool> {
        let kept = Vec::from_iter(self.reader().bucket_records()?.iter().map(|record| record.dir));
        let mut path = vec![top];
        for _ in 0..RECORDS_FORGOTTEN_PER_COMMAND_MAX {
            let Some(&at) = path.last() else { return Ok(true) };
            let n = self.reader().inode(at)?;
            if self.reader().delegation_holder(&n)?.is_some() {
                self.recall_delegations_of_dir_holder(at)?;
                return Ok(false);
            }
            if !gives_up_changes && self.reader().is_open_for_writing(at)? {
                return Ok(false);
            }
            let limit = if at == InodeId::ROOT { kept.len() + 1 } else { 1 };
            let entries = self.reader().raw_dir_entries(at, b"", limit)?;
            let first_entry = entries.into_iter().map(|(_, id)| id).find(|id| !kept.contains(id));
            let first_link = self.reader().hard_links_of_file(at)?.pop();
            match first_entry.or(first_link) {
                Some(next) => path.push(next),
                None if at == top => return Ok(true),
                None => {
                    self.forget_name(&n)?;
                    self.forget_inode(at)?;
                    path.pop();
                }
            }
        }
        Ok(false)
    }

    fn forget_name(&mut self, n: &LoadedInode) -> FsResult<()> {
        self.delete_entry(n.parent, &n.name);
        self.touch_dir_without_dirtying(n.parent, -i32::from(n.is_dir()))?;
        if let Some(file) = n.hard_link_target() {
            self.update_inode(file, |file| file.nlink = file.nlink.saturating_sub(1).max(1))?;
        }
        let Some(dir) = &n.dir else { return Ok(()) };
        let (unlisted, uncounted) = (dir.s3_unlisted_dir_count, dir.s3_uncounted_dir_count);
        self.adjust_s3_unlisted_dir_counts(n.parent, -(unlisted as i64), -(uncounted as i64))
    }

    /// Drops an inode and its handles, so that open files get ESTALE.
    fn forget_inode(&mut self, id: InodeId) -> FsResult<()> {
        self.close_all_handles(id)?;
        // An unlinked file has gone with its last handle.
        let Some(n) = self.reader().find_inode(id)? else { return Ok(()) };
        if let Some(object) = &n.layout.backing_object {
            self.clear_s3_key_owner(&object.key, id)?;
        }
        let write_offset_limit = n.end_offset_on_data_nodes();
        // Clean data leaves the nodes' caches by itself, as after an inode eviction.
        let was_written = n.granted_write_offset_limit > 0;
        self.delete_inode_records(n)?;
        if !was_written {
            return Ok(());
        }
        self.queue_notification_to_primaries(NotificationToPrimary::Drop {
            inode: id,
            write_offset_limit,
        })
    }

    /// Drops some of the records of a bucket's keys. Returns whether none is left. Tombstones
    /// expire by themselves.
    fn forget_keys(&mut self, bucket: BucketId) -> FsResult<bool> {
        let root = bucket.key_root();
        let page = |this: &Self, table| {
            let below = key(table, &[root.as_bytes()]);
            this.reader().scan_prefix(&below, None, RECORDS_FORGOTTEN_PER_COMMAND_MAX)
        };
        let (states, mut unmappable) =
            (page(self, S3_KEY_STATE_TABLE), page(self, UNMAPPABLE_S3_KEY_TABLE));
        let empty = super::unmappable::empty_object_key(&root);
        unmappable.extend(self.reader().scan_prefix(
            &empty,
            None,
            RECORDS_FORGOTTEN_PER_COMMAND_MAX,
        ));
        for (k, v) in &states {
            let state = S3KeyState::decode(v)?;
            if let Some(request) = &state.in_flight_request {
                self.unindex_s3_request(request.request_nonce);
            }
            let was_pending = i64::from(state.needs_s3_delete_or_lookup());
            self.kv.add_to_counter(StateCounter::PendingKeys, -was_pending)?;
            self.update_order_of_delete(&String::from_utf8_lossy(&k[1..]), false)?;
            self.kv.delete(k);
        }
        unmappable.iter().for_each(|(k, _)| self.kv.delete(k));
        for upload in self.reader().unfinished_multipart_uploads(usize::MAX)? {
            if BucketId::of_key(&upload.key) == bucket {
                self.record_multipart_upload_end(&upload);
            }
        }
        Ok(states.len().max(unmappable.len()) < RECORDS_FORGOTTEN_PER_COMMAND_MAX)
    }
}
