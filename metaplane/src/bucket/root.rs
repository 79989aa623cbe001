//! Takes the root directory's attributes from one cluster to the next, in `.ebb/owner`.

use super::BucketManager;
use super::own_objects::RootAttrs;
use super::owner::s3_down_error;
use crate::error::MetaError;
use ebb_bucket::BucketConfig;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::command::FsAccessSettings;
use ebb_metaplane_protocol::xattr::{Xattrs, decode_xattrs, encode_xattrs};

impl BucketManager {
    /// Returns the attributes for the next owner object. The last one has `stored`.
    pub(super) fn root_attrs_to_store(&self, stored: Option<&RootAttrs>) -> Option<RootAttrs> {
        let read = self.read_state(|r| {
            Ok((r.attr_and_is_incomplete(InodeId::ROOT)?.0, r.xattrs_of_inode(InodeId::ROOT)?))
        });
        // A new cluster takes the bucket before it has a root.
        let Ok((attr, xattrs)) = read else { return stored.cloned() };
        let BucketConfig { dir_mode, uid, gid, .. } = self.config.bucket;
        let is_default =
            (attr.mode, attr.uid, attr.gid) == (dir_mode, uid, gid) && xattrs.is_empty();
        let xattrs = encode_xattrs(&xattrs);
        let root = RootAttrs { mode: attr.mode, uid: attr.uid, gid: attr.gid, xattrs };
        (stored.is_some() || !is_default).then_some(root)
    }

    /// Returns a new cluster's settings, and the extended attributes of its root. `root` is from
    /// the owner object, which a read-only cluster has not read yet.
    pub(super) async fn settings_with_root(
        &self,
        mut root: Option<RootAttrs>,
    ) -> Result<(FsAccessSettings, Xattrs), MetaError> {
        if self.config.bucket.read_only {
            root = match self.first_bucket.read_owner_object().await {
                Err(e) if e.is_transient() => return Err(s3_down_error(&self.config, &e)),
                found => found.ok().flatten().and_then(|(owner, _)| owner.root),
            };
        }
        let access = self.initial_access_settings();
        let Some(root) = root else { return Ok((access, Xattrs::new())) };
        let root_mode_uid_gid = (root.mode & 0o7777, root.uid, root.gid);
        let xattrs = decode_xattrs(&root.xattrs).unwrap_or_default();
        Ok((FsAccessSettings { root_mode_uid_gid, ..access }, xattrs))
    }
}
