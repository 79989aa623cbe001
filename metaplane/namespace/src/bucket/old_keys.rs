//! Finds the *old keys* for which a flush of one subtree waits (PROTOCOL R264). A renamed file's
//! object stays at its old key until the file is flushed, and is deleted later (I6). So a rename
//! out of the subtree leaves an object below its path, and a rename into it leaves one elsewhere.

use crate::StateReader;
use crate::bucket::key_state::{S3KeyState, S3ObjectMutation};
use crate::state::dirtiness::{FlushPhase, is_reserved_key};
use crate::state::tables::*;
use ebb_dataplane_protocol::{BucketId, InodeId, ProtocolChange};
use ebb_metaplane_protocol::FsResult;

/// The progress of a scan over the records of S3 keys.
#[derive(Debug, Default)]
pub struct S3KeyScan {
    from: Option<Vec<u8>>,
    /// Whether the scan has read all of its records.
    pub is_done: bool,
}

impl S3KeyScan {
    fn next_page(
        &mut self,
        r: &StateReader<'_>,
        prefix: &[u8],
        limit: usize,
    ) -> Vec<(Vec<u8>, Vec<u8>)> {
        let page = r.scan_prefix(prefix, self.from.as_deref(), limit);
        self.from = page.last().map(|(last, _)| successor_key(last));
        self.is_done = page.len() < limit;
        page
    }
}

impl StateReader<'_> {
    /// Whether `inode` is in this shard, and is `top` or is below it. A removed file counts by its
    /// last directory.
    pub fn is_at_or_below(&self, inode: InodeId, top: InodeId) -> FsResult<bool> {
        let is_below = |parent| self.is_dir_in_subtree(parent, top) == Ok(true);
        Ok(self.find_inode(inode)?.is_some_and(|n| inode == top || is_below(n.parent)))
    }

    /// Reads the next `limit` records. Returns the keys whose deletes are pending, and that
    /// `is_chosen` chooses, or that are old keys of inodes at or below `top`.
    pub fn next_deletes_of_subtree(
        &self,
        scan: &mut S3KeyScan,
        top: InodeId,
        is_chosen: impl Fn(&str) -> bool,
        limit: usize,
    ) -> FsResult<Vec<String>> {
        // Version 1 doesn't record whose old key a key is, so each that may be one counts.
        let is_recorded = self.has_change(ProtocolChange::OldKeyNamesItsInode);
        let prefix = if is_recorded { None } else { self.s3_prefix_of_volume_or_bucket(top).ok() };
        let mut found = Vec::new();
        for (k, v) in scan.next_page(self, &[S3_KEY_STATE_TABLE], limit) {
            let (s3_key, state) = (s3_key_of_record(&k)?, S3KeyState::decode(&v)?);
            let is_old_key = || match (state.left_by, &prefix) {
                (Some(inode), _) => self.is_at_or_below(inode, top),
                (None, Some(prefix)) => Ok(s3_key.starts_with(prefix)
                    && BucketId::of_key(&s3_key) == BucketId::of_key(prefix)
                    && !is_reserved_key(&s3_key)),
                (None, None) => Ok(false),
            };
            if state.needs_delete && (is_chosen(&s3_key) || is_old_key()?) {
                found.push(s3_key);
            }
        }
        Ok(found)
    }

    /// Reads the next `limit` records after the key `after`. Returns the old keys whose deletes are
    /// pending, and whose inodes aren't in this shard.
    pub fn next_old_keys_of_other_shards(
        &self,
        scan: &mut S3KeyScan,
        after: &str,
        limit: usize,
    ) -> FsResult<Vec<(String, InodeId)>> {
        let start = || successor_key(&key(S3_KEY_STATE_TABLE, &[after.as_bytes()]));
        scan.from.get_or_insert_with(start);
        let mut found = Vec::new();
        for (k, v) in scan.next_page(self, &[S3_KEY_STATE_TABLE], limit) {
            let state = S3KeyState::decode(&v)?;
            if let Some(inode) = state.left_by.filter(|_| state.needs_delete)
                && self.find_inode(inode)?.is_none()
            {
                found.push((s3_key_of_record(&k)?, inode));
            }
        }
        Ok(found)
    }

    /// The start of all keys from which a rename can bring a file to `inode`'s place.
    fn s3_prefix_of_volume_or_bucket(&self, inode: InodeId) -> FsResult<String> {
        let mut at = self.inode(inode)?;
        while at.id != InodeId::ROOT {
            let parent = self.inode(at.parent)?;
            if (self.volume_of(&parent)?, parent.bucket) != (self.volume_of(&at)?, at.bucket) {
                break;
            }
            at = parent;
        }
        self.s3_prefix_of_dir(at.id)
    }

    /// Reads the next `limit` records of the keys at or below `path`: those of uploads, or else
    /// those of objects. Returns the old keys among them, each with its inode, which may be in
    /// another shard.
    pub fn next_old_keys_below(
        &self,
        scan: &mut S3KeyScan,
        path: &str,
        of_uploads: bool,
        limit: usize,
    ) -> FsResult<Vec<(String, InodeId)>> {
        let table = if of_uploads { S3_KEY_STATE_TABLE } else { INODE_BY_S3_KEY_TABLE };
        let own = key(table, &[path.as_bytes()]);
        let at_path = self.0.get(&own).filter(|_| scan.from.is_none()).map(|v| (own, v));
        let below = scan.next_page(self, &key(table, &[path.as_bytes(), b"/"]), limit);
        let mut found = Vec::new();
        for (k, v) in at_path.into_iter().chain(below) {
            let inode = match of_uploads {
                true => match S3KeyState::decode(&v)?.in_flight_request.map(|a| a.mutation) {
                    Some(S3ObjectMutation::Store { inode, .. }) => inode,
                    _ => continue,
                },
                false => InodeId(u64_at(&v, 0)?),
            };
            let s3_key = s3_key_of_record(&k)?;
            let is_old = match self.find_inode(inode)? {
                Some(n) if n.is_moving_shards() => true,
                Some(n) if n.flush_phase == FlushPhase::Clean => {
                    self.awaits_dir_rename_walk(inode)?
                }
                Some(n) => match self.s3_key_of_inode(&n) {
                    Ok(present) => present.is_some_and(|present| present != s3_key),
                    Err(_) => true,
                },
                None => !of_uploads,
            };
            if is_old {
                found.push((s3_key, inode));
            }
        }
        Ok(found)
    }
}

impl CommandContext<'_> {
    /// Records that the object of `inode` has moved away from `s3_key`, if that is to be deleted.
    pub(crate) fn record_old_key_of_inode(&mut self, s3_key: &str, inode: InodeId) -> FsResult<()> {
        let is_recorded = self.reader().has_change(ProtocolChange::OldKeyNamesItsInode)
            && !is_reserved_key(s3_key);
        match self.reader().stored_s3_key_state(s3_key)? {
            Some(state) if is_recorded => {
                self.save_s3_key_state(s3_key, &S3KeyState { left_by: Some(inode), ..state })
            }
            _ => Ok(()),
        }
    }
}
