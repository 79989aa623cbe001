//! Tmpfiles: files that are written first, and get their name afterwards (docs/change/PROTOCOL.md,
//! R50).

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::open::file::{FileHandle, OpenFlags, OpenedFile, Owner};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::{Attr, SetAttr, TimeChange};
use ebb_metaplane_protocol::job::TmpfilePurpose;
use ebb_metaplane_protocol::object::NewObject;
use ebb_metaplane_protocol::op::{Publish, Replace, Source};
use ebb_metaplane_protocol::shards::{shard_of_entry, shard_of_inode};
use ebb_metaplane_protocol::{FsError, Op};

/// Maximum number of times that a tmpfile is copied to another metadata shard, if its target
/// directory keeps moving between shards.
const CROSS_SHARD_COPIES_MAX: usize = 8;

/// The options for a file that appears complete in one step: mode, owner, and what it may replace.
#[derive(Clone, Copy, Debug)]
pub struct NewFile {
    /// Permission bits.
    pub mode: u32,
    /// The user and group that own the new file.
    pub owner: Owner,
    /// Which existing file of the same name the new file may replace.
    pub replace: Replace,
}

impl FileSystem {
    /// Creates a tmpfile for [`Self::name_file`], and opens it for writing. Until it has a name, no
    /// other client can see it. If the handle is released before that, the file is removed.
    ///
    /// `dir` and `name` choose the file's metadata shard. They should be where the file will get
    /// its name, or the name of a directory that is created later and will contain the file.
    pub async fn begin_file(&self, dir: &Attr, name: &[u8]) -> Result<OpenedFile> {
        self.reserve_tmpfile(TmpfilePurpose::of(dir), dir.inode, name).await
    }

    /// Gives a file of [`Self::begin_file`] its name, after everything written is durable. Other
    /// clients see the complete file at once, in the place of an existing one if `new.replace`
    /// allows it. Returns the file's attributes. The name is durable when this returns.
    pub async fn name_file(
        &self,
        handle: FileHandle,
        parent: InodeId,
        name: &[u8],
        new: NewFile,
    ) -> Result<Attr> {
        self.name_tmpfile(handle, parent, name, new, None).await
    }

    /// Like [`Self::name_file`]. `object` has the etag and the headers of a PUT through the
    /// gateway.
    pub(crate) async fn name_tmpfile(
        &self,
        handle: FileHandle,
        parent: InodeId,
        name: &[u8],
        new: NewFile,
        object: Option<&NewObject>,
    ) -> Result<Attr> {
        let mut named = self.publish_tmpfile(handle, parent, name, new, object).await;
        let shard = |file| shard_of_inode(file, self.shared.cluster.meta.shards());
        let mut refused = self.inode_of(handle)?;
        // EXDEV means that the directory is in another metadata shard than the tmpfile. Then the
        // file is copied to a tmpfile in that shard, and the copy gets the name.
        for _ in 0..CROSS_SHARD_COPIES_MAX {
            let Err(ClientError::Fs(FsError::CrossDevice)) = named else { break };
            let copy = self.reserve_tmpfile(TmpfilePurpose::Bucket, parent, name).await?;
            let has_moved = shard(copy.attr.inode) != shard(refused);
            refused = copy.attr.inode;
            if has_moved {
                named = match Box::pin(self.copy_content(handle, copy.handle)).await {
                    Ok(_) => self.publish_tmpfile(copy.handle, parent, name, new, object).await,
                    Err(e) => Err(e),
                };
            }
            // An error of the release can be ignored: either the copy is committed, or `named` has
            // the error.
            let _ = self.release(copy.handle).await;
            if !has_moved {
                break;
            }
        }
        named
    }

    async fn publish_tmpfile(
        &self,
        handle: FileHandle,
        parent: InodeId,
        name: &[u8],
        new: NewFile,
        object: Option<&NewObject>,
    ) -> Result<Attr> {
        let NewFile { mode, owner: Owner { uid, gid }, replace } = new;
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
        let one = crate::base::deadline::lock_until(&inode.commit_lock, deadline).await?;
        {
            let (mut state, now) = (inode.state(), crate::base::now());
            state.set.atime.get_or_insert(TimeChange::At(now));
            state.note_write(now);
        }
        inode.commit_as(&op_of, deadline).await?;
        drop(one);
        inode.flush_if_write_through().await?;
        Ok(inode.state().effective_attr())
    }

    async fn reserve_tmpfile(
        &self,
        purpose: TmpfilePurpose,
        dir: InodeId,
        name: &[u8],
    ) -> Result<OpenedFile> {
        let cluster = &self.shared.cluster;
        let op = Op::CreateTmpfile {
            purpose,
            shard: shard_of_entry(dir, name, cluster.meta.shards()),
            dir,
        };
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        let (reply, epoch) = cluster.mutate(op, None).await?;
        self.opened(reply, epoch, flags)
    }

    /// Creates a file without a name, and opens it for writing (O_TMPFILE). The file is removed
    /// with its last handle, unless [`Self::link`] gives it a name.
    pub async fn create_tmpfile(
        &self,
        dir: InodeId,
        mode: u32,
        owner: Owner,
    ) -> Result<OpenedFile> {
        if let Some(file) = self.replayed_open() {
            return Ok(file);
        }
        let mut file = self.begin_file(&self.getattr(dir).await?, b"").await?;
        let (mode, uid, gid) = (Some(mode), Some(owner.uid), Some(owner.gid));
        let set = SetAttr { mode, uid, gid, ..SetAttr::default() };
        match self.setattr(file.attr.inode, set).await {
            Ok(attr) => file.attr = attr,
            Err(e) => return self.release(file.handle).await.and(Err(e)),
        }
        Ok(self.journal_open_file(file))
    }
}
