//! Files that get their name after their bytes (docs/PROTOCOL.md, R50).

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::open::file::{FileHandle, OpenFlags, OpenedFile, Owner};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::{Attr, SetAttr, TimeChange};
use ebb_metaplane_protocol::job::Purpose;
use ebb_metaplane_protocol::object::NewObject;
use ebb_metaplane_protocol::op::{Publish, Replace, Source};
use ebb_metaplane_protocol::shards::{of_inode, of_place};
use ebb_metaplane_protocol::{FsError, Op};

/// How often a new file follows its directory to another metadata shard.
const COPIES_MAX: usize = 8;

impl FileSystem {
    /// Creates a file for [`Self::name_file`], and opens it for writing. Until it has its name, no
    /// other client can see it. If the handle is released before that, the file is removed. It may
    /// also get its name in a directory that is made as `name` later.
    pub async fn begin_file(&self, dir: &Attr, name: &[u8]) -> Result<OpenedFile> {
        self.reserve(Purpose::of(dir), (dir.inode, name)).await
    }

    /// Gives a file of [`Self::begin_file`] its name, after everything written is durable. Other
    /// clients see the complete file at once, in the place of an existing one if `replace` allows
    /// it. Returns the file's attributes. The name is durable when this returns.
    pub async fn name_file(
        &self,
        handle: FileHandle,
        place: (InodeId, &[u8]),
        owner: (u32, Owner),
        replace: Replace,
    ) -> Result<Attr> {
        self.name_as(handle, place, owner, replace, None).await
    }

    /// The same, also for a PUT of S3.
    pub(crate) async fn name_as(
        &self,
        handle: FileHandle,
        place: (InodeId, &[u8]),
        owner: (u32, Owner),
        replace: Replace,
        object: Option<&NewObject>,
    ) -> Result<Attr> {
        let mut named = self.publish(handle, place, owner, replace, object).await;
        let shard = |file| of_inode(file, self.shared.cluster.meta.shards());
        let mut refused = self.inode_of(handle)?;
        // If the directory has moved to another metadata shard, a copy made there gets the name.
        for _ in 0..COPIES_MAX {
            let Err(ClientError::Fs(FsError::CrossDevice)) = named else { break };
            let copy = self.reserve(Purpose::Bucket, place).await?;
            let has_moved = shard(copy.attr.inode) != shard(refused);
            refused = copy.attr.inode;
            if has_moved {
                named = match Box::pin(self.copy_content(handle, copy.handle)).await {
                    Ok(_) => self.publish(copy.handle, place, owner, replace, object).await,
                    Err(e) => Err(e),
                };
            }
            // `publish` has committed the copy, or returned the error.
            let _ = self.release(copy.handle).await;
            if !has_moved {
                break;
            }
        }
        named
    }

    async fn publish(
        &self,
        handle: FileHandle,
        (parent, name): (InodeId, &[u8]),
        (mode, Owner { uid, gid }): (u32, Owner),
        replace: Replace,
        object: Option<&NewObject>,
    ) -> Result<Attr> {
        let file = self.file_to_write(handle)?;
        let inode = &file.inode;
        inode.drain().await;
        file.peek_failure()?;
        let op_of = |commit, handle| {
            let (name, object) = (name.to_vec(), object.cloned().map(Box::new));
            let source = Source::Reserved { handle, commit, object };
            Op::Publish(Publish { replace, parent, name, mode, uid, gid, source })
        };
        let deadline = self.shared.cluster.deadline();
        let one = crate::base::deadline::turn(&inode.committing, deadline).await?;
        {
            let (mut state, now) = (inode.state(), crate::base::now());
            state.set.atime.get_or_insert(TimeChange::At(now));
            state.note_write(now);
        }
        inode.commit_as(&op_of, deadline).await?;
        drop(one);
        inode.store_through().await?;
        Ok(inode.state().effective())
    }

    async fn reserve(&self, purpose: Purpose, (dir, name): (InodeId, &[u8])) -> Result<OpenedFile> {
        let cluster = &self.shared.cluster;
        let op = Op::Reserve { purpose, shard: of_place(dir, name, cluster.meta.shards()), dir };
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        self.opened(cluster.mutate(op, None).await?, flags)
    }

    /// Creates a file without a name, and opens it for writing (O_TMPFILE). The file is removed
    /// with its last handle, unless [`Self::link`] gives it a name.
    pub async fn create_nameless(
        &self,
        dir: InodeId,
        mode: u32,
        owner: Owner,
    ) -> Result<OpenedFile> {
        if let Some(file) = self.opened_earlier() {
            return Ok(file);
        }
        let mut file = self.begin_file(&self.getattr(dir).await?, b"").await?;
        let (mode, uid, gid) = (Some(mode), Some(owner.uid), Some(owner.gid));
        let set = SetAttr { mode, uid, gid, ..SetAttr::default() };
        match self.setattr(file.attr.inode, set).await {
            Ok(attr) => file.attr = attr,
            Err(e) => return self.release(file.handle).await.and(Err(e)),
        }
        Ok(self.save_file(file))
    }
}
