//! Unmappable keys: those that no path can show (PROTOCOL R77). They have an empty part (`a//b`) or
//! a part that is no valid name (`.`, `..`, too long), or are below the key of a file (`k/in`
//! beside `k`).
//!
//! Such keys are data of other programs, in a directory that seems empty without them. So a
//! directory with such keys is neither removed nor renamed. Listings note the keys. As a key may
//! have been deleted since, the leader checks the bucket before it refuses the operation.

use crate::StateReader;
use crate::state::tables::{
    CommandContext, INODE_BY_S3_KEY_TABLE, S3_KEY_STATE_TABLE, UNMAPPABLE_S3_KEY_TABLE, corrupt,
    key,
};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::job::RESERVED_DIR_NAME;

/// Maximum number of unmappable keys (S3 keys that no path can show) that one check of a directory
/// reads. Usually the first one already blocks the operation.
const UNMAPPABLE_S3_KEYS_SCANNED_MAX: usize = 1_000;

impl StateReader<'_> {
    /// Checks that a directory has no S3 keys below it that no path can show, which a rename or
    /// rmdir would leave behind. Otherwise returns `Again` with such a key, and the leader checks
    /// whether the key still exists.
    pub(crate) fn check_no_unmappable_s3_keys_below(&self, dir: InodeId) -> FsResult<()> {
        if !self.has_key_with_prefix(&[UNMAPPABLE_S3_KEY_TABLE]) {
            return Ok(());
        }
        let below = key(UNMAPPABLE_S3_KEY_TABLE, &[self.s3_prefix_of_dir(dir)?.as_bytes()]);
        for (k, _) in self.scan_prefix(&below, None, UNMAPPABLE_S3_KEYS_SCANNED_MAX) {
            let s3_key = str::from_utf8(&k[1..]).map_err(|_| corrupt("key"))?;
            // The key is no obstacle if a path shows it by now, or if this cluster already tracks
            // its object.
            let known = self.inode_at_key(s3_key)?.is_some()
                || [S3_KEY_STATE_TABLE, INODE_BY_S3_KEY_TABLE]
                    .iter()
                    .any(|&t| self.has_key_with_prefix(&key(t, &[&k[1..]])));
            if !known {
                return Err(crate::retry_later_error(&format!(
                    "{}{s3_key}",
                    crate::why::RETRY_REASON_UNMAPPABLE_S3_KEY
                )));
            }
        }
        Ok(())
    }
}

impl CommandContext<'_> {
    /// Records an S3 key or prefix from the listing of `dir` that can't get a name in that
    /// directory.
    pub(crate) fn record_unmappable_s3_key(&mut self, dir: InodeId, name: &[u8], s3_key: &str) {
        if !(dir == InodeId::ROOT && name == RESERVED_DIR_NAME) {
            self.kv.put(&key(UNMAPPABLE_S3_KEY_TABLE, &[s3_key.as_bytes()]), &[]);
        }
    }

    /// Removes keys from the table of unmappable S3 keys, because they no longer exist in the
    /// bucket.
    pub(crate) fn forget_unmappable_s3_keys(&mut self, keys: &[String]) {
        for s3_key in keys {
            self.kv.delete(&key(UNMAPPABLE_S3_KEY_TABLE, &[s3_key.as_bytes()]));
        }
    }
}
