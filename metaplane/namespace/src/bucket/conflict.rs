//! Resolves conflicts between an unflushed file of this file system and an object that another
//! program wrote at the same S3 key (PROTOCOL R34–R37). The other program's object keeps the name,
//! and the unflushed file is renamed to `name.conflict-<id>`. Both steps are one atomic command of
//! the state machine. Nothing is lost or overwritten.

use crate::state::inode::LoadedInode;
use crate::state::tables::CommandContext;
use ebb_dataplane_protocol::{BucketId, InodeId, NAME_BYTES_MAX};
use ebb_metaplane_protocol::flush::{
    AttrsFromS3Object, ForeignS3Object, ListedS3Object, OptionalObjectAttrs,
};
use ebb_metaplane_protocol::{FileKind, FsResult};

/// When a file is renamed to `name.conflict-<id>`, its S3 key must stay this many bytes below the
/// maximum key length. The room is for the suffix `/<offset>-<length>`. That suffix is needed if
/// the file's object in S3 is lost, so that its dirty ranges must be uploaded as separate objects
/// (R36).
const RESCUED_RANGE_KEY_SUFFIX_BYTES_MAX: usize = 32;

impl CommandContext<'_> {
    /// Resolves the conflict when the flush of inode `id` finds another program's `object` at
    /// `s3_key`. Both versions are kept: the inode is renamed to `name.conflict-<id>`, unless its
    /// path no longer maps to that key. The object becomes a new file under the original name.
    pub(crate) fn resolve_key_conflict(
        &mut self,
        id: InodeId,
        s3_key: &str,
        object: &ForeignS3Object,
    ) -> FsResult<()> {
        // Another program has written its own object at this S3 key, so the inode gives the key up.
        // If the file's unmodified bytes were in the overwritten object, they are gone: reading
        // them returns EIO, never zeros (I4). A flush can then upload the file only if all of its
        // bytes were rewritten.
        self.clear_s3_key_owner(s3_key, id)?;
        let n = self.reader().inode(id)?;
        if self.reader().s3_key_of_inode(&n)?.as_deref() == Some(s3_key) {
            self.rename_for_conflict(id)?;
        }
        self.import_foreign_object(s3_key, object)
    }

    /// Renames the inode to `name.conflict-<id>`.
    pub(crate) fn rename_for_conflict(&mut self, id: InodeId) -> FsResult<()> {
        let n = self.reader().inode(id)?;
        let (parent, old) = (n.parent, n.name.clone());
        let new = self.unused_conflict_name(parent, &old, id)?;
        self.delete_entry(parent, &old);
        self.put_dir_entry_for_inode(parent, &new, &n);
        self.recall_delegations_of_dir_holder(parent)?;
        self.update_longest_s3_key_suffix(parent, new.len() + RESCUED_RANGE_KEY_SUFFIX_BYTES_MAX)?;
        let now = self.now;
        self.update_inode(id, |n| {
            n.name = new;
            n.record_attr_change(now);
        })?;
        self.update_dir_times_and_nlink(parent, 0)
    }

    /// Returns an unused name of the form `name.conflict-<id>` in `dir`. Shortens `name` if the
    /// result would exceed the length limit of a file name or of an S3 key.
    pub(crate) fn unused_conflict_name(
        &self,
        dir: InodeId,
        name: &[u8],
        id: InodeId,
    ) -> FsResult<Vec<u8>> {
        let left = self.reader().s3_key_bytes_left_after(&self.reader().s3_prefix_of_dir(dir)?)?;
        let name_bytes_max = (left.max(0) as usize)
            .saturating_sub(RESCUED_RANGE_KEY_SUFFIX_BYTES_MAX)
            .min(NAME_BYTES_MAX);
        for salt in 0u32.. {
            let suffix = match salt {
                0 => format!(".conflict-{:x}", id.0),
                s => format!(".conflict-{:x}-{s}", id.0),
            };
            let mut keep = name.len().min(name_bytes_max.saturating_sub(suffix.len()));
            while keep > 0 && name.get(keep).is_some_and(|b| (b & 0xc0) == 0x80) {
                keep -= 1;
            }
            let candidate = [&name[..keep], suffix.as_bytes()].concat();
            let here = self.reader().redirect_shard_for_name(dir, &candidate)?.is_none();
            if here && self.reader().entry(dir, &candidate)?.is_none() {
                return Ok(candidate);
            }
        }
        unreachable!("a directory holds fewer names than there are suffixes")
    }

    /// Creates a file for an object that another program wrote to S3. If a directory on the
    /// object's path was renamed or removed meanwhile, that directory is created again, so that
    /// users can still reach the object.
    ///
    /// Creates no file if the object's name is in use, if the object already backs an inode, or if
    /// its key is no valid path of a file in this metadata shard.
    pub(crate) fn import_foreign_object(
        &mut self,
        s3_key: &str,
        object: &ForeignS3Object,
    ) -> FsResult<()> {
        if self.reader().inode_backed_by_s3_key(s3_key)?.is_some() || s3_key.ends_with('/') {
            return Ok(());
        }
        let bucket = BucketId::of_key(s3_key);
        let Some((mut parent, path)) = self.reader().top_dir_and_path_of_key(s3_key)? else {
            return Ok(());
        };
        let mut names: Vec<&str> = path.split('/').collect();
        if self.reader().redirect_shard_for_name(parent, names[0].as_bytes())?.is_some()
            || self.reader().check_bucket_is_open(bucket).is_err()
        {
            return Ok(());
        }
        let Some(name) = names.pop() else { return Ok(()) };
        let is_dir_in_bucket = |n: LoadedInode| n.is_dir() && n.bucket == bucket;
        for dir in names {
            if self.reader().check_name(parent, dir.as_bytes()).is_err() {
                return Ok(());
            }
            parent = match self.reader().entry(parent, dir.as_bytes())? {
                Some(id) if self.reader().find_inode(id)?.is_some_and(is_dir_in_bucket) => id,
                Some(_) => return Ok(()),
                None => self.recreate_directory(parent, dir.as_bytes(), object)?,
            };
        }
        if self.reader().check_name(parent, name.as_bytes()).is_err()
            || self.reader().entry(parent, name.as_bytes())?.is_some()
        {
            return Ok(());
        }
        let found =
            ListedS3Object { key: s3_key.to_owned(), etag: object.etag.clone(), size: object.size };
        self.create_inode_from_s3(parent, name.as_bytes(), Some(&found), &object.attrs)?;
        self.update_dir_times_and_nlink(parent, 0)
    }

    /// Creates a directory that is needed to show an object that another program wrote to S3. The
    /// object's key has this directory in its path, but the namespace doesn't, for example because
    /// a user has removed the directory.
    fn recreate_directory(
        &mut self,
        parent: InodeId,
        name: &[u8],
        object: &ForeignS3Object,
    ) -> FsResult<InodeId> {
        let attrs = AttrsFromS3Object {
            kind: FileKind::Directory,
            mode: 0o755,
            uid: object.attrs.uid,
            gid: object.attrs.gid,
            mtime: self.now,
            optional_attrs: OptionalObjectAttrs::None,
            is_from_head_request: true,
            has_foreign_metadata: false,
        };
        let id = self.create_inode_from_s3(parent, name, None, &attrs)?;
        let now = self.now;
        self.update_inode(id, |n| n.record_attr_change(now))?;
        self.update_dir_times_and_nlink(parent, 0)?;
        Ok(id)
    }
}
