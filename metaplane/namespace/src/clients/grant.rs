//! Grants, which allow a client to read or write a file on the data nodes (PROTOCOL §2). The
//! command that issues a write grant also makes the inode dirty (I2).

use crate::StateReader;
use crate::state::counters::StateCounter;
use crate::state::inode::Inode;
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::{FsError, FsResult, UnixNanos};

impl Inode {
    /// Checks whether a write grant up to the offset `write_end` can be issued now. Changes
    /// nothing.
    pub(crate) fn check_write_grant_allowed(&self, write_end: u64) -> FsResult<()> {
        self.check_not_sealing_for_flush()?;
        if !self.has_loaded_s3_attrs {
            return Err(crate::retry_later_error(crate::why::RETRY_REASON_NEEDS_S3_ATTRS));
        }
        if self.size.max(write_end) > FILE_BYTES_MAX {
            return Err(FsError::TooLarge);
        }
        Ok(())
    }

    /// Prepares the inode for a write grant up to the offset `write_end`: makes it dirty, raises
    /// its allocation limit, and moves it to a generation that isn't sealed.
    pub(crate) fn prepare_for_write_grant(
        &mut self,
        write_end: u64,
        now: UnixNanos,
    ) -> FsResult<()> {
        self.check_write_grant_allowed(write_end)?;
        self.raise_write_offset_limit(self.size.max(write_end))?;
        self.advance_to_unsealed_generation();
        // Drop the MD5 etag now: readers may see new bytes before the writer reports them, and the
        // MD5 would then be wrong (R128).
        if self.etag.is_md5() {
            self.renew_etag();
        }
        self.mark_dirty(now);
        Ok(())
    }
}

impl StateReader<'_> {
    pub(crate) fn make_file_access_grant(
        &self,
        n: &Inode,
        session: SessionId,
        mode: GrantMode,
    ) -> FsResult<FileAccessGrant> {
        Ok(FileAccessGrant {
            cluster: self.cluster_id()?,
            inode: n.id,
            mode,
            write_generation: n.write_generation,
            session,
            layout: n.layout.clone(),
            min_map_version: self.map_version()?,
            write_offset_limit: n.write_offset_limit,
        })
    }

    /// Returns a read grant that includes the file's inline data. Use it only for replies that
    /// aren't stored for retries, so that the data isn't stored twice.
    pub(crate) fn make_read_grant_with_inline_data(
        &self,
        n: &Inode,
        session: SessionId,
    ) -> FsResult<FileAccessGrant> {
        Ok(FileAccessGrant {
            layout: self.layout_of(n)?,
            ..self.make_file_access_grant(n, session, GrantMode::Read)?
        })
    }

    /// Returns the cluster's id.
    pub fn cluster_id(&self) -> FsResult<ClusterId> {
        let high = u128::from(self.counter(StateCounter::ClusterHigh)?);
        let low = u128::from(self.counter(StateCounter::ClusterLow)?);
        Ok(ClusterId(high << 64 | low))
    }

    /// Whether some primaries haven't journaled all truncates of the inode yet. The client gets the
    /// reply to its truncate only after that. Until then, a write under an older grant counts as
    /// before the truncate.
    pub fn has_pending_truncates(&self, inode: InodeId) -> FsResult<bool> {
        Ok(self.find_inode(inode)?.is_some_and(|n| !n.layout.truncates.is_empty()))
    }

    /// Returns an unsigned read grant with the file's current layout, for the leader's own requests
    /// to data nodes. It also works while the inode is moving to another metadata shard, because
    /// the move waits for these requests. Returns `Stale` if this shard doesn't have the inode.
    pub fn make_read_grant_for_leader(&self, inode: InodeId) -> FsResult<FileAccessGrant> {
        let n = self.find_inode(inode)?.ok_or(FsError::Stale)?;
        self.make_read_grant_with_inline_data(&n, SessionId(0))
    }
}
