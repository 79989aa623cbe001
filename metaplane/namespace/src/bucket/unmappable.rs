//! *Unmappable* S3 keys are keys that are no valid path, so their objects don't appear in the file
//! system (PROTOCOL R77). A key is unmappable in these cases:
//!
//! - It has an empty component (`a//b`).
//! - A component is no valid file name (`.`, `..`, or too long).
//! - It is below the key of a file (`k/in` beside `k`).
//! - It is an empty object with the name of a directory. Some tools mark directories in that
//!   way, so such an object is deleted when its directory is removed or renamed.
//!
//! The others are data of other programs, in a directory that may look empty. So a directory with
//! such keys below it can be neither removed nor renamed. The keys are recorded when a directory is
//! listed from S3. A recorded key may have been deleted since, so the leader checks the bucket
//! before it refuses the operation.

use super::key_state::ExpectedObject;
use crate::StateReader;
use crate::state::tables::{
    CommandContext, INODE_BY_S3_KEY_TABLE, S3_KEY_STATE_TABLE, UNMAPPABLE_S3_KEY_TABLE,
    corrupt_record_error, key,
};
use ebb_dataplane_protocol::{BucketId, InodeId, ProtocolChange};
use ebb_metaplane_protocol::admin::HiddenKeys;
use ebb_metaplane_protocol::flush::DirEntryFromS3;
use ebb_metaplane_protocol::{FsResult, RetryReason};

/// Maximum number of unmappable keys (S3 keys that are no valid path) to read when checking whether
/// a directory may be removed or renamed. Usually the first key already blocks the operation.
const UNMAPPABLE_KEYS_SCANNED_PER_DIR_MAX: usize = 1_000;
/// An added bucket with this many recorded keys imports no further invalid names.
const UNMAPPABLE_KEYS_PER_ADDED_BUCKET_MAX: usize = 10_000;
/// Maximum number of empty objects that the rename of a directory deletes below it.
const EMPTY_OBJECTS_PER_RENAME_MAX: usize = 10_000;

/// Returns the key of the record of the empty object beside the directory with this prefix. Its
/// value is the object's etag. No S3 key has the byte 255, so these records sort after the others.
pub(super) fn empty_object_key(dir_prefix: &str) -> Vec<u8> {
    key(UNMAPPABLE_S3_KEY_TABLE, &[&[u8::MAX], dir_prefix.as_bytes()])
}

impl StateReader<'_> {
    /// Whether `entries` has a new invalid name, for which an added bucket has no room (R259). Such
    /// a name gets no inode, so no quota counts it. Dots and the empty name always have room.
    pub fn has_too_many_invalid_names(&self, dir: InodeId, entries: &[DirEntryFromS3]) -> bool {
        let record = |s3_key: &str| key(UNMAPPABLE_S3_KEY_TABLE, &[s3_key.as_bytes()]);
        let is_invalid = |name: &[u8]| {
            !matches!(name, b"" | b"." | b"..")
                && self.check_name(dir, name).is_err()
                && !self.is_reserved_name(dir, name)
        };
        let invalid = entries.iter().filter(|e| is_invalid(&e.name));
        let mut objects = invalid.filter_map(|e| e.s3_object.as_ref());
        let Some(new) = objects.find(|o| self.0.get(&record(&o.key)).is_none()) else {
            return false;
        };
        let (bucket, limit) = (BucketId::of_key(&new.key), UNMAPPABLE_KEYS_PER_ADDED_BUCKET_MAX);
        bucket != BucketId::FIRST
            && self.scan_prefix(&record(&bucket.key_root()), None, limit).len() == limit
    }

    /// Whether the listing of an S3 key or prefix has been recorded as unmappable.
    pub(crate) fn is_recorded_as_unmappable(&self, s3_key: &str) -> bool {
        [
            key(UNMAPPABLE_S3_KEY_TABLE, &[s3_key.as_bytes()]),
            empty_object_key(&format!("{s3_key}/")),
        ]
        .iter()
        .any(|record| self.0.get(record).is_some())
    }

    /// Whether an inode is an unchanged, empty file that another tool may have written.
    pub(crate) fn gives_way_to_folder(&self, inode: InodeId) -> FsResult<bool> {
        let Some(n) = self.find_inode(inode)? else { return Ok(false) };
        Ok(self.has_change(ProtocolChange::FolderWinsOverEmptyObject)
            && n.is_file()
            && (n.size, n.nlink) == (0, 1)
            && n.is_s3_object_up_to_date()
            && (n.has_foreign_s3_metadata() || !n.has_loaded_s3_attrs)
            && !self.is_open(inode))
    }

    /// Returns the recorded keys below `prefix` that are still unmappable. It reads at most `limit`
    /// records.
    fn unmappable_keys_below(
        &self,
        prefix: &str,
        limit: usize,
    ) -> impl Iterator<Item = FsResult<String>> + '_ {
        let below = key(UNMAPPABLE_S3_KEY_TABLE, &[prefix.as_bytes()]);
        let check = |k: Vec<u8>| {
            let s3_key = str::from_utf8(&k[1..]).map_err(|_| corrupt_record_error("key"))?;
            // The key may have a path by now. Or this cluster uses it for an inode's data, or
            // tracks an upload or a delete for it.
            let is_known = self.inode_at_key(s3_key)?.is_some()
                || [S3_KEY_STATE_TABLE, INODE_BY_S3_KEY_TABLE]
                    .iter()
                    .any(|&t| self.has_key_with_prefix(&key(t, &[&k[1..]])));
            Ok((!is_known).then(|| s3_key.to_owned()))
        };
        let records = self.scan_prefix(&below, None, limit).into_iter();
        records.filter(|(_, etag)| etag.is_empty()).filter_map(move |(k, _)| check(k).transpose())
    }

    /// Returns the keys and prefixes below a directory that no path shows, as far as the
    /// directories there were listed. Below the root, that includes the added buckets.
    pub fn hidden_keys_below(&self, dir: InodeId) -> FsResult<Vec<String>> {
        self.unmappable_keys_below(&self.s3_prefix_of_dir(dir)?, HiddenKeys::COUNT_MAX).collect()
    }

    /// Checks whether a rename or rmdir of `dir` would leave hidden objects behind in S3. An object
    /// is hidden if its key is no valid path, such as `dir//x`. If such a key is recorded below
    /// `dir`, returns `Again` with that key. The leader then checks whether the key still exists in
    /// S3.
    pub(crate) fn check_no_unmappable_s3_keys_below(&self, dir: InodeId) -> FsResult<()> {
        if !self.has_key_with_prefix(&[UNMAPPABLE_S3_KEY_TABLE]) {
            return Ok(());
        }
        let prefix = self.s3_prefix_of_dir(dir)?;
        match self.unmappable_keys_below(&prefix, UNMAPPABLE_KEYS_SCANNED_PER_DIR_MAX).next() {
            Some(found) => Err(crate::deferred(RetryReason::UnmappableS3Key(found?))),
            None => Ok(()),
        }
    }
}

impl CommandContext<'_> {
    /// Records an S3 key or prefix that the listing of `dir` returned, but that can't become an
    /// entry of `dir`. Either `name` is no valid file name, or a file and a directory would both
    /// need that name. The name `.ebb` at the top of a bucket is not recorded.
    pub(crate) fn record_unmappable_s3_key(&mut self, dir: InodeId, name: &[u8], s3_key: &str) {
        if !self.reader().is_reserved_name(dir, name) {
            self.kv.put(&key(UNMAPPABLE_S3_KEY_TABLE, &[s3_key.as_bytes()]), &[]);
        }
    }

    /// Records an empty object whose name a directory has.
    pub(crate) fn record_empty_object(&mut self, s3_key: &str, etag: &str) {
        self.kv.put(&empty_object_key(&format!("{s3_key}/")), etag.as_bytes());
    }

    /// Schedules the deletes of the empty objects beside a directory that has left `prefix`, and
    /// beside those below it.
    pub(crate) fn delete_empty_objects_at(&mut self, prefix: &str) -> FsResult<()> {
        let below = empty_object_key(prefix);
        for (k, etag) in self.reader().scan_prefix(&below, None, EMPTY_OBJECTS_PER_RENAME_MAX) {
            self.kv.delete(&k);
            let s3_key = String::from_utf8_lossy(&k[2..k.len() - 1]);
            if !self.reader().is_s3_key_in_use(&s3_key)? {
                let mut state = self.reader().stored_or_derived_s3_key_state(&s3_key)?;
                state.expected_s3_object =
                    ExpectedObject::Etag(String::from_utf8_lossy(&etag).into_owned());
                self.save_s3_key_state(&s3_key, &state)?;
                self.reevaluate_s3_object_delete(&s3_key)?;
            }
        }
        Ok(())
    }

    /// Forgets recorded S3 keys that are no valid path, because the leader has found that they no
    /// longer exist in the bucket. They then no longer block a rename or rmdir of their directory.
    pub(crate) fn forget_unmappable_s3_keys(&mut self, keys: &[String]) {
        for s3_key in keys {
            self.kv.delete(&key(UNMAPPABLE_S3_KEY_TABLE, &[s3_key.as_bytes()]));
        }
    }
}
