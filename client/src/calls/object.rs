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
use ebb_metaplane_protocol::object::{DeleteTarget, NewObject};
use std::sync::Arc;

impl FileSystem {
    /// Makes the writes to a file from [`Self::begin_file`] count against `share`, the part of the
    /// write buffer that one user may fill. Call this before the first write.
    pub fn write_within(&self, handle: FileHandle, share: &Arc<WriteShare>) -> Result<()> {
        self.file(handle)?.inode.share.get_or_init(|| Arc::clone(share));
        Ok(())
    }

    /// Gives a file from [`Self::begin_file`] its name, like [`Self::name_file`], and stores the
    /// etag and HTTP headers of an S3 PUT with it. The name is durable when this returns. After the
    /// errors `Exists` and `NotFound`, the caller may try again with the same handle.
    pub async fn name_object(
        &self,
        handle: FileHandle,
        parent: InodeId,
        name: &[u8],
        new: NewFile,
        object: &NewObject,
    ) -> Result<Attr> {
        self.name_tmpfile(handle, parent, name, new, Some(object)).await
    }

    /// Creates an implied directory: one that exists only because S3 keys have it as a prefix.
    /// Unlike [`Self::mkdir`], this puts no marker object into the bucket.
    pub async fn imply(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        owner: Owner,
    ) -> Result<Attr> {
        let op = Op::MkdirWithoutMarker {
            parent,
            name: name.to_vec(),
            mode,
            uid: owner.uid,
            gid: owner.gid,
        };
        self.shared.mutate_for_attr(op).await
    }

    /// Handles an S3 DELETE: removes a file's name, or a directory's marker object, as `what` says.
    pub async fn delete(&self, parent: InodeId, name: &[u8], what: DeleteTarget) -> Result<()> {
        let removed = self.shared.op(Op::Delete { parent, name: name.to_vec(), what }).await;
        self.shared.note_name_removed();
        removed
    }
}
