//! Extended attributes of files, directories and symbolic links.
//!
//! Most files have no extended attributes, but they are queried often: by the kernel before a
//! write, and by `ls` for each file that it lists. So the client sends no request if a file's
//! cached attributes say that the file has none. The values of extended attributes are not cached.

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::open::file::FileHandle;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::xattr::{SetXattrCondition, Xattrs, check_name};
use ebb_metaplane_protocol::{FsError, Op, Query, QueryReply};

const CAPABILITY_XATTR: &[u8] = b"security.capability";

impl FileSystem {
    /// Returns all extended attributes of an inode, sorted by name.
    pub async fn xattrs(&self, inode: InodeId) -> Result<Xattrs> {
        if self.cache_shows_no_xattrs(inode) {
            return Ok(Xattrs::new());
        }
        Ok(self.state.cluster.query(Query::Xattrs(inode)).await?.into_xattrs()?)
    }

    /// Whether an inode is write-through: its changes are in the bucket when their calls return.
    /// That is so if the nearest directory, at or above the inode, that has the attribute
    /// `user.ebb.durability` sets it to `through`. An inode without an S3 key, such as a job's
    /// temporary file, is never write-through.
    pub async fn is_write_through(&self, inode: InodeId) -> Result<bool> {
        let reply = self.state.cluster.query(Query::IsWriteThrough(inode)).await?;
        Ok(reply == QueryReply::IsWriteThrough(true))
    }

    /// The value of an extended attribute. ENODATA if it doesn't exist.
    pub async fn xattr(&self, inode: InodeId, name: &[u8]) -> Result<Vec<u8>> {
        check_name(name)?;
        let xattrs = self.xattrs(inode).await?;
        let found = xattrs.into_iter().find(|(n, _)| n == name);
        found.map(|(_, value)| value).ok_or_else(|| FsError::NoAttribute.into())
    }

    /// Sets an extended attribute. EEXIST or ENODATA if `how` doesn't allow the change. ENOSPC if
    /// the inode's attributes would not fit into an object's metadata
    /// ([`ebb_metaplane_protocol::xattr`]). EOPNOTSUPP for names that are not supported.
    pub async fn set_xattr(
        &self,
        inode: InodeId,
        name: &[u8],
        value: &[u8],
        how: SetXattrCondition,
    ) -> Result<Attr> {
        self.change_xattr(inode, name, Some(value.to_vec()), how).await
    }

    /// Removes an extended attribute. ENODATA if it doesn't exist.
    pub async fn remove_xattr(&self, inode: InodeId, name: &[u8]) -> Result<Attr> {
        self.change_xattr(inode, name, None, SetXattrCondition::Any).await
    }

    /// Whether the open file may have `security.capability`, which each write must remove.
    pub fn may_have_capability(&self, handle: FileHandle) -> bool {
        self.file(handle).is_ok_and(|file| {
            let state = file.inode.state();
            let attr = state.last_known_attr();
            attr.has_xattrs && state.lacks_capability_at != Some(attr.ctime)
        })
    }

    /// Removes `security.capability` from the open file, if it has that attribute.
    pub async fn clear_capability(&self, handle: FileHandle) -> Result<()> {
        let inode = &self.file(handle)?.inode;
        let ctime = inode.state().last_known_attr().ctime;
        if self.xattrs(inode.id).await?.iter().any(|(name, _)| name == CAPABILITY_XATTR) {
            match self.remove_xattr(inode.id, CAPABILITY_XATTR).await {
                Ok(_) | Err(ClientError::Fs(FsError::NoAttribute)) => {}
                Err(error) => return Err(error),
            }
        }
        inode.state().lacks_capability_at = Some(ctime);
        Ok(())
    }

    async fn change_xattr(
        &self,
        inode: InodeId,
        name: &[u8],
        value: Option<Vec<u8>>,
        how: SetXattrCondition,
    ) -> Result<Attr> {
        check_name(name)?;
        let op = Op::SetXattr { inode, name: name.to_vec(), value, how };
        self.state.mutate_returning_attr(op).await
    }

    /// Whether cached attributes show that the inode has no extended attributes, so that no request
    /// is needed.
    fn cache_shows_no_xattrs(&self, inode: InodeId) -> bool {
        let known = self.state.cluster.cached_reply(&Query::GetAttr(inode));
        matches!(known, Some(Ok(QueryReply::Attr(attr))) if !attr.has_xattrs)
    }
}
