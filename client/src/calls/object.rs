//! Calls for the S3 gateway. They take no delegation, and give no directory a marker
//! (docs/PROTOCOL-GATEWAY.md, R126 and R127).

use crate::Result;
use crate::calls::fs::FileSystem;
use crate::open::file::{FileHandle, Owner};
use crate::open::writer::WriteShare;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::Attr;
use ebb_metaplane_protocol::Op;
use ebb_metaplane_protocol::object::{Deleted, NewObject};
use ebb_metaplane_protocol::op::Replace;
use std::sync::Arc;

impl FileSystem {
    /// Lets the writes to a file of [`Self::begin_file`] count in a share. Call it before the
    /// first write.
    pub fn write_within(&self, handle: FileHandle, share: &Arc<WriteShare>) -> Result<()> {
        self.file(handle)?.inode.share.get_or_init(|| Arc::clone(share));
        Ok(())
    }

    /// Like [`Self::name_file`], with an etag and headers. The name is durable when this returns.
    /// After `Exists` and `NotFound` the file can still get a name.
    pub async fn name_object(
        &self,
        handle: FileHandle,
        place: (InodeId, &[u8]),
        owner: (u32, Owner),
        (replace, object): (Replace, &NewObject),
    ) -> Result<Attr> {
        self.name_as(handle, place, owner, replace, Some(object)).await
    }

    /// Like [`Self::mkdir`], for a directory that gets no marker.
    pub async fn imply(
        &self,
        parent: InodeId,
        name: &[u8],
        (mode, Owner { uid, gid }): (u32, Owner),
    ) -> Result<Attr> {
        let op = Op::Imply { parent, name: name.to_vec(), mode, uid, gid };
        self.shared.attr_op(op).await
    }

    /// Removes a name, or the marker of a directory.
    pub async fn delete(&self, parent: InodeId, name: &[u8], what: Deleted) -> Result<()> {
        let removed = self.shared.op(Op::Delete { parent, name: name.to_vec(), what }).await;
        self.shared.names_went();
        removed
    }
}
