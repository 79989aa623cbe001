//! The S3 keys at and below one path.

use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::FsResult;
use ebb_namespace::StateReader;

/// A path in the bucket, without a trailing slash. It matches the S3 key `path` of a file, and the
/// keys of a directory: `path/` and everything below.
pub(crate) struct S3PathPrefix(pub(crate) String);

impl S3PathPrefix {
    pub(crate) fn contains_key(&self, key: &str) -> bool {
        key.strip_prefix(&self.0).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Returns the renamed or removed file whose S3 object still occupies the key `self.0`, if
    /// there is one.
    pub(crate) fn key_owner_if_renamed_or_unlinked(
        &self,
        r: StateReader<'_>,
    ) -> FsResult<Option<InodeId>> {
        match r.inode_backed_by_s3_key(&self.0)? {
            Some(inode) if r.s3_key_of_inode_id(inode)?.as_ref() != Some(&self.0) => {
                Ok(Some(inode))
            }
            _ => Ok(None),
        }
    }

    /// Returns the first S3 key at or below this path whose object must still be deleted.
    pub(crate) fn first_key_pending_delete(&self, r: StateReader<'_>) -> FsResult<Option<String>> {
        if r.is_s3_object_delete_pending(&self.0)? {
            return Ok(Some(self.0.clone()));
        }
        // Find the first pending delete whose key starts with `path/`. The scan excludes its start
        // key, so it must start just before `path/`. In ASCII, '.' comes right before '/'. So the
        // start key is the path, then '.', then `char::MAX`.
        let next = r.s3_keys_awaiting_delete(Some(&format!("{}.{}", self.0, char::MAX)), 1)?;
        Ok(next.into_iter().find(|key| self.contains_key(key)))
    }
}
