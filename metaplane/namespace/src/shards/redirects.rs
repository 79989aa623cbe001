//! Requests for an inode or a handle that a rename takes to another metadata shard. They get
//! `Again` while the inode is moving, and are redirected to the new shard afterwards.

use crate::StateReader;
use crate::state::tables::*;
use ebb_dataplane_protocol::{HandleId, InodeId, SessionId};
use ebb_metaplane_protocol::{FsResult, RetryReason};

impl StateReader<'_> {
    /// Returns the metadata shard to which an inode has moved from this shard, if any.
    pub(crate) fn redirect_shard_for_moved_inode(&self, inode: InodeId) -> Option<u8> {
        self.0.get(&key(REDIRECT_SHARD_BY_INODE_TABLE, &[&be_bytes(inode.0)]))?.first().copied()
    }

    /// The shard that a handle's file moved to.
    pub(crate) fn redirect_shard_for_handle(
        &self,
        session: SessionId,
        handle: HandleId,
    ) -> Option<u8> {
        self.0.get(&handle_redirect_key(session, handle))?.first().copied()
    }

    /// Refuses a handle whose file has moved to another shard. Returns `Again` while the file is
    /// moving.
    pub(crate) fn check_handle_in_this_shard(
        &self,
        session: SessionId,
        handle: HandleId,
    ) -> FsResult<()> {
        let shard = self.shard()?;
        if !shard.has_other_shards() {
            return Ok(());
        }
        match self.redirect_shard_for_handle(session, handle) {
            Some(to) => Err(shard.redirect_error(to)),
            None => self.check_handle_not_moving_shards(session, handle),
        }
    }

    /// Fails with the retryable error `Again` while the file that is open through `handle` is
    /// moving to another metadata shard.
    pub(crate) fn check_handle_not_moving_shards(
        &self,
        session: SessionId,
        handle: HandleId,
    ) -> FsResult<()> {
        match self.find_open_handle(session, handle)? {
            Some(h) => self.check_inode_not_moving_shards(h.inode),
            None => Ok(()),
        }
    }

    /// Returns `Again` while an inode is moving to another shard.
    pub(crate) fn check_inode_not_moving_shards(&self, inode: InodeId) -> FsResult<()> {
        match self.find_inode(inode)? {
            Some(n) if n.is_moving_shards() => Err(crate::deferred(RetryReason::InodeMoving)),
            _ => Ok(()),
        }
    }
}
