//! Calls for the S3 gateway. They request no delegation, and create no marker object for a
//! directory (docs/change/PROTOCOL-GATEWAY.md, R126 and R127).

use crate::Result;
use crate::calls::fs::FileSystem;
use crate::calls::tmpfile::NewFile;
use crate::open::file::{FileHandle, Owner};
use crate::open::writer::WriteShare;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::Attr;
use ebb_metaplane_protocol::Op;
use ebb_metaplane_protocol::object::{Deleted, NewObject};
use std::sync::Arc;

impl FileSystem {
    /// Counts the writes to a file of [`Self::begin_file`] against a user's share of the write
    /// buffer. Call it before the first write.
    pub fn write_within(&self, handle: FileHandle, share: &Arc<WriteShare>) -> Result<()> {
        self.file(handle)?.inode.share.get_or_init(|| Arc::clone(share));
        Ok(())
    }

    /// Like [`Self::name_file`], with an etag and headers. The name is durable when this returns.
    /// After `Exists` and `NotFound` the file can still get a name.
    pub async fn name_object(
        &self,
        handle: FileHandle,
        parent: InodeId,
        name: &[u8],
        new: NewFile,
        object: &NewObject,
    ) -> Result<Attr> {
        self.name_as(handle, parent, name, new, Some(object)).await
    }

    /// Like [`Self::mkdir`], for a directory that the keys below it only imply: it gets no marker
    /// object in the bucket.
    pub async fn imply(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        owner: Owner,
    ) -> Result<Attr> {
        let op = Op::Imply { parent, name: name.to_vec(), mode, uid: owner.uid, gid: owner.gid };
        self.shared.attr_op(op).await
    }

    /// Removes a name, or the marker of a directory.
    pub async fn delete(&self, parent: InodeId, name: &[u8], what: Deleted) -> Result<()> {
        let removed = self.shared.op(Op::Delete { parent, name: name.to_vec(), what }).await;
        self.shared.note_name_removed();
        removed
    }
}
