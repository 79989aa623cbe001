//! Unmappable keys: those that no path can show (PROTOCOL R77). They have an empty part (`a//b`) or
//! a part that is no valid name (`.`, `..`, too long), or are below the key of a file (`k/in`
//! beside `k`).
//!
//! Such keys are data of other programs, in a directory that seems empty without them. So a
//! directory with such keys is neither removed nor renamed. Listings note the keys. As a key may
//! have been deleted since, the leader checks the bucket before it refuses the operation.

use crate::Reader;
use crate::state::tables::{
    Ctx, KEY_OWNER_TABLE, KEY_STATE_TABLE, UNMAPPABLE_KEY_TABLE, corrupt, key,
};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::job::RESERVED_DIR_NAME;

/// Maximum number of unmappable keys (S3 keys that no path can show) that one check of a directory
/// reads. Usually the first one already blocks the operation.
const KEYS_SCANNED_MAX: usize = 1_000;

impl Reader<'_> {
    /// Checks that a directory has no S3 keys below it that no path can show, which a rename or
    /// rmdir would leave behind. Otherwise returns `Again` with such a key, and the leader checks
    /// whether the key still exists.
    pub(crate) fn check_all_mappable(&self, dir: InodeId) -> FsResult<()> {
        if !self.any_with_prefix(&[UNMAPPABLE_KEY_TABLE]) {
            return Ok(());
        }
        let below = key(UNMAPPABLE_KEY_TABLE, &[self.prefix_of(dir)?.as_bytes()]);
        for (k, _) in self.scan_prefix(&below, None, KEYS_SCANNED_MAX) {
            let s3_key = str::from_utf8(&k[1..]).map_err(|_| corrupt("key"))?;
            // The key is no obstacle if a path shows it by now, or if this cluster already tracks
            // its object.
            let known = self.inode_at_key(s3_key)?.is_some()
                || [KEY_STATE_TABLE, KEY_OWNER_TABLE]
                    .iter()
                    .any(|&t| self.any_with_prefix(&key(t, &[&k[1..]])));
            if !known {
                return Err(crate::again(&format!("{}{s3_key}", crate::why::UNMAPPABLE)));
            }
        }
        Ok(())
    }
}

impl Ctx<'_> {
    /// Records an S3 key or prefix from the listing of `dir` that can't get a name in that
    /// directory.
    pub(crate) fn note_unmappable(&mut self, dir: InodeId, name: &[u8], s3_key: &str) {
        if !(dir == InodeId::ROOT && name == RESERVED_DIR_NAME) {
            self.kv.put(&key(UNMAPPABLE_KEY_TABLE, &[s3_key.as_bytes()]), &[]);
        }
    }

    /// Removes keys from the table of unmappable S3 keys, because they no longer exist in the
    /// bucket.
    pub(crate) fn forget_unmappable(&mut self, keys: &[String]) {
        for s3_key in keys {
            self.kv.delete(&key(UNMAPPABLE_KEY_TABLE, &[s3_key.as_bytes()]));
        }
    }
}
