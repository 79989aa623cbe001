//! Tmpfiles: files that are written first, and get their name afterwards
//! (docs/change/PROTOCOL.md, R50).

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::open::file::{FileHandle, FileOwner, OpenResult};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr, TimeChange, inherited_mode_and_gid};
use ebb_metaplane_protocol::job::TmpfileTargetDirKind;
use ebb_metaplane_protocol::object::GatewayPutMetadata;
use ebb_metaplane_protocol::op::{
    AtomicFilePublishRequest, FileReplaceCondition, NewFileContentSource,
};
use ebb_metaplane_protocol::shards::{shard_of_dir_entry, shard_of_inode};
use ebb_metaplane_protocol::{FsError, Op};

/// Maximum number of times that a tmpfile is copied to another metadata shard, if its target
/// directory keeps moving between shards.
const CROSS_SHARD_COPY_ATTEMPTS_MAX: usize = 8;

/// The mode and owner of a new file, and which existing file it may replace. These options apply
/// when the file is published, that is, atomically given its name with all its content.
#[derive(Clone, Copy, Debug)]
pub struct PublishFileOptions {
    /// Permission bits.
    pub mode: u32,
    /// The user and group that own the new file.
    pub owner: FileOwner,
    /// Which existing file of the same name the new file may replace.
    pub replace_condition: FileReplaceCondition,
}

impl FileSystem {
    /// Creates an unnamed temporary file, and opens it for writing. No other client can see the
    /// file until [`Self::link_tmpfile_under_name`] gives it a name. If the handle is released
    /// before that, the file is removed.
    ///
    /// `dir` and `name` select the metadata shard in which the file is created. From `dir` the file
    /// also inherits its volume, its number of replicas, and whether it belongs to a job. Pass the
    /// file's future parent and name. If that parent doesn't exist yet, pass the deepest existing
    /// directory of the path, and the next name on the path.
    pub async fn create_tmpfile_to_publish(&self, dir: &Attr, name: &[u8]) -> Result<OpenResult> {
        self.create_tmpfile_at_leader(TmpfileTargetDirKind::from_dir_attr(dir), dir.inode, name)
            .await
    }

    /// Waits until all writes to an unnamed temporary file are durable, and then gives the file its
    /// name. Returns the file's attributes. `handle` must come from
    /// [`Self::create_tmpfile_to_publish`].
    ///
    /// Other clients see the complete file at once, and the name is durable when this returns. An
    /// existing file of that name is replaced if `new.replace_condition` allows it.
    pub async fn link_tmpfile_under_name(
        &self,
        handle: FileHandle,
        parent: InodeId,
        name: &[u8],
        new: PublishFileOptions,
    ) -> Result<Attr> {
        self.link_tmpfile_across_shards(handle, parent, name, new, None).await
    }

    /// Gives an unnamed temporary file its name atomically. If the target directory is in another
    /// metadata shard, copies the file to that shard first. `object` has the etag and the HTTP
    /// headers to store, if the file comes from a PUT at the S3 gateway.
    pub(crate) async fn link_tmpfile_across_shards(
        &self,
        handle: FileHandle,
        parent: InodeId,
        name: &[u8],
        new: PublishFileOptions,
        object: Option<&GatewayPutMetadata>,
    ) -> Result<Attr> {
        let mut named = self.link_tmpfile_in_own_shard(handle, parent, name, new, object).await;
        let shard = |file| shard_of_inode(file, self.state.cluster.meta_client.shard_count());
        let mut refused = self.inode_of(handle)?;
        // EXDEV means that the directory is in another metadata shard than the tmpfile. Then the
        // file is copied to a tmpfile in that shard, and the copy gets the name.
        for _ in 0..CROSS_SHARD_COPY_ATTEMPTS_MAX {
            let Err(ClientError::Fs(FsError::CrossDevice)) = named else { break };
            let copy =
                self.create_tmpfile_at_leader(TmpfileTargetDirKind::Bucket, parent, name).await?;
            let has_moved = shard(copy.attr.inode) != shard(refused);
            refused = copy.attr.inode;
            if has_moved {
                named = match Box::pin(self.copy_content(handle, copy.handle)).await {
                    Ok(_) => {
                        self.link_tmpfile_in_own_shard(copy.handle, parent, name, new, object).await
                    }
                    Err(e) => Err(e),
                };
            }
            // An error from closing the temporary copy can be ignored. Either the copy was
            // published with all its data, or the error of copying or publishing is already in this
            // function's result.
            let _ = self.release(copy.handle).await;
            if !has_moved {
                break;
            }
        }
        named
    }

    async fn link_tmpfile_in_own_shard(
        &self,
        handle: FileHandle,
        parent_dir: InodeId,
        name: &[u8],
        new: PublishFileOptions,
        object: Option<&GatewayPutMetadata>,
    ) -> Result<Attr> {
        let PublishFileOptions { mode, owner: FileOwner { uid, gid }, replace_condition } = new;
        let file = self.writable_file(handle)?;
        let inode = &file.inode;
        inode.store_writes().await?;
        file.peek_write_failure()?;
        let op_of = |commit, handle| {
            let (name, object) = (name.to_vec(), object.cloned().map(Box::new));
            let content_source = NewFileContentSource::Reserved { handle, commit, object };
            Op::Publish(AtomicFilePublishRequest {
                replace_condition,
                parent_dir,
                name,
                mode,
                uid,
                gid,
                content_source,
            })
        };
        let deadline = self.state.cluster.new_call_deadline();
        let one = self.state.cluster.lock_in_call(&inode.commit_lock, deadline).await?;
        {
            let (mut state, now) = (inode.state(), crate::base::now());
            state.uncommitted.deferred_setattr.atime.get_or_insert(TimeChange::At(now));
            state.uncommitted.record_write_time(now);
        }
        inode.commit_size_and_attrs_in_custom_op(&op_of, deadline).await?;
        drop(one);
        inode.flush_if_write_through().await?;
        Ok(inode.state().effective_attr())
    }

    async fn create_tmpfile_at_leader(
        &self,
        purpose: TmpfileTargetDirKind,
        dir: InodeId,
        name: &[u8],
    ) -> Result<OpenResult> {
        let cluster = &self.state.cluster;
        let op = Op::CreateTmpfile {
            purpose,
            shard: shard_of_dir_entry(dir, name, cluster.meta_client.shard_count()),
            dir,
        };
        self.open_at_leader(op, true).await
    }

    /// Creates a file without a name, and opens it for writing (O_TMPFILE). The file is removed
    /// with its last handle, unless [`Self::link`] gives it a name.
    pub async fn create_tmpfile(
        &self,
        dir: InodeId,
        mode: u32,
        owner: FileOwner,
    ) -> Result<OpenResult> {
        if let Some(file) = self.take_open_result_of_resent_syscall() {
            return Ok(file);
        }
        let dir = self.getattr(dir).await?;
        let mut file = self.create_tmpfile_to_publish(&dir, b"").await?;
        let (mode, gid) =
            inherited_mode_and_gid(dir.mode, dir.gid, FileKind::File, mode, owner.gid);
        let (mode, uid, gid) = (Some(mode), Some(owner.uid), Some(gid));
        let set = SetAttr { mode, uid, gid, ..SetAttr::default() };
        match self.setattr(file.attr.inode, set).await {
            Ok(attr) => file.attr = attr,
            Err(e) => return self.release(file.handle).await.and(Err(e)),
        }
        Ok(self.record_open_file_in_journal(file))
    }
}
