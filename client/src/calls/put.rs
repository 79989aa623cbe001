//! Puts of whole files. The bytes of a small one travel with its name (docs/PROTOCOL.md, R142), and
//! in a delegated directory it only joins the queue (R143).

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::delegated::New;
use crate::open::file::Owner;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::Body;
use ebb_metaplane_protocol::op::{Publish, Replace, Source};
use ebb_metaplane_protocol::{Attr, FileKind, FsError, Op};
use std::time::{Duration, Instant};

/// After the metadata plane had no room for a body, files go to the nodes for this time.
const FULL_PAUSE: Duration = Duration::from_secs(1);

impl FileSystem {
    /// Creates a file of at most [`Body::BYTES_MAX`] bytes in one step, in the place of an existing
    /// one if `replace` allows it. Returns the file's attributes.
    ///
    /// With `wait`, the file is durable when this returns. Otherwise it may follow 0.2 s later, if
    /// only this client works in the directory. Other clients that look for it wait. If this
    /// client dies first, neither the file nor any later change exists. If the file can't be made
    /// after all, each later change and sync fails with [`ClientError::ChangesLost`].
    #[boxed]
    pub async fn put_small(
        &self,
        (dir, name): (&Attr, &[u8]),
        (mode, Owner { uid, gid }): (u32, Owner),
        body: Vec<u8>,
        (replace, wait): (Replace, bool),
    ) -> Result<Attr> {
        if body.len() > Body::BYTES_MAX {
            return Err(FsError::TooLarge.into());
        }
        // A name that surely doesn't exist has no version.
        if !wait && !matches!(replace, Replace::Version(..)) {
            let new = New { kind: FileKind::File, mode, uid, gid, body: Some(&body) };
            let queued =
                self.queue_in(dir.inode, |core, now| core.make((dir.inode, name), new, now));
            if let Some(attr) = queued.await? {
                return Ok(attr);
            }
        }
        let mode = mode & 0o7777;
        let (cluster, kind) = (&self.shared.cluster, usize::from(dir.in_job));
        let full_until = cluster.queue().full_until[kind];
        if full_until.is_none_or(|until| until <= Instant::now()) {
            let (parent, name, source) =
                (dir.inode, name.to_vec(), Source::Body(Body(body.clone())));
            let op = Op::Publish(Publish { replace, parent, name, mode, uid, gid, source });
            match self.shared.attr_op(op).await {
                Err(ClientError::Fs(FsError::TooLarge)) => {
                    cluster.queue().full_until[kind] = Some(Instant::now() + FULL_PAUSE);
                }
                result => return result,
            }
        }
        let handle = Box::pin(self.begin_file(dir, name)).await?.handle;
        let named = async {
            self.write(handle, 0, &body).await?;
            self.name_file(handle, (dir.inode, name), (mode, Owner { uid, gid }), replace).await
        };
        let named = Box::pin(named).await;
        // The file is committed, or the caller gets the error.
        let _ = self.release(handle).await;
        named
    }
}
