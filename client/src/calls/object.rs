//! File system calls for the S3 gateway (docs/change/PROTOCOL.md).
//!
//! These calls never ask for a directory delegation, so that several gateways can work in one
//! directory (R126). They also create no directory marker object (`dir/`), so that the bucket gets
//! no key that nobody has put (R127).

use crate::Result;
use crate::calls::fs::FileSystem;
use crate::calls::tmpfile::PublishFileOptions;
use crate::open::file::{FileHandle, FileOwner};
use crate::open::writer::UserWriteBudget;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::Attr;
use ebb_metaplane_protocol::Op;
use ebb_metaplane_protocol::object::{DeleteTarget, GatewayPutMetadata};
use std::sync::Arc;

impl FileSystem {
    /// Charges a file's buffered writes to `budget`, the part of the client's write buffer that one
    /// user may fill. `handle` must come from [`Self::create_tmpfile_to_publish`]. Call this before
    /// the first write.
    pub fn set_user_write_budget(
        &self,
        handle: FileHandle,
        budget: &Arc<UserWriteBudget>,
    ) -> Result<()> {
        self.file(handle)?.inode.user_write_budget.get_or_init(|| Arc::clone(budget));
        Ok(())
    }

    /// Atomically gives an unnamed temporary file its name, and stores the etag and HTTP headers of
    /// an S3 PUT with the file. `handle` must come from [`Self::create_tmpfile_to_publish`]. The
    /// name is durable when this returns. After the errors `Exists` and `NotFound`, the caller may
    /// try again with the same handle.
    pub async fn publish_tmpfile_as_s3_object(
        &self,
        handle: FileHandle,
        parent: InodeId,
        name: &[u8],
        new: PublishFileOptions,
        object: &GatewayPutMetadata,
    ) -> Result<Attr> {
        self.link_tmpfile_across_shards(handle, parent, name, new, Some(object)).await
    }

    /// Creates a directory that exists in S3 only as a prefix of other keys. Unlike
    /// [`Self::mkdir`], this puts no directory marker object (the empty object `dir/`) into the
    /// bucket.
    pub async fn mkdir_without_s3_marker(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        owner: FileOwner,
    ) -> Result<Attr> {
        let FileOwner { uid, gid } = owner;
        let op = Op::MkdirWithoutMarker { parent, name: name.to_vec(), mode, uid, gid };
        self.state.mutate_returning_attr(op).await
    }

    /// Removes the entry `name` of `parent` for an S3 DELETE. `what` says what the caller expects
    /// there: a file, a directory's marker object (the empty object `dir/`), or an empty directory
    /// without a marker object.
    pub async fn delete_for_s3_gateway(
        &self,
        parent: InodeId,
        name: &[u8],
        what: DeleteTarget,
    ) -> Result<()> {
        self.state.remove_or_replace_name(Op::Delete { parent, name: name.to_vec(), what }).await
    }
}
