//! Calls for the S3 gateway. They request no delegation, and create no marker object for a
//! directory (docs/change/PROTOCOL-GATEWAY.md, R126 and R127).

use crate::Result;
use crate::calls::fs::FileSystem;
use crate::calls::tmpfile::NewFile;
use crate::open::file::{FileHandle, FileOwner};
use crate::open::writer::UserWriteBudget;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::Attr;
use ebb_metaplane_protocol::Op;
use ebb_metaplane_protocol::object::{DeleteTarget, GatewayPutMetadata};
use std::sync::Arc;

impl FileSystem {
    /// Makes the writes to a file from [`Self::begin_file`] count against `share`, the part of the
    /// write buffer that one user may fill. Call this before the first write.
    pub fn set_user_write_budget(
        &self,
        handle: FileHandle,
        share: &Arc<UserWriteBudget>,
    ) -> Result<()> {
        self.file(handle)?.inode.user_write_budget.get_or_init(|| Arc::clone(share));
        Ok(())
    }

    /// Gives a file from [`Self::begin_file`] its name, like [`Self::name_file`], and stores the
    /// etag and HTTP headers of an S3 PUT with it. The name is durable when this returns. After the
    /// errors `Exists` and `NotFound`, the caller may try again with the same handle.
    pub async fn publish_tmpfile_as_s3_object(
        &self,
        handle: FileHandle,
        parent: InodeId,
        name: &[u8],
        new: NewFile,
        object: &GatewayPutMetadata,
    ) -> Result<Attr> {
        self.publish_tmpfile_across_shards(handle, parent, name, new, Some(object)).await
    }

    /// Creates an implied directory: one that exists only because S3 keys have it as a prefix.
    /// Unlike [`Self::mkdir`], this puts no marker object into the bucket.
    pub async fn mkdir_without_s3_marker(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        owner: FileOwner,
    ) -> Result<Attr> {
        let op = Op::MkdirWithoutMarker {
            parent,
            name: name.to_vec(),
            mode,
            uid: owner.uid,
            gid: owner.gid,
        };
        self.state.mutate_returning_attr(op).await
    }

    /// Handles an S3 DELETE: removes a file's name, or a directory's marker object, as `what` says.
    pub async fn delete(&self, parent: InodeId, name: &[u8], what: DeleteTarget) -> Result<()> {
        let removed = self.state.op(Op::Delete { parent, name: name.to_vec(), what }).await;
        self.state.record_local_unlink();
        removed
    }
}
