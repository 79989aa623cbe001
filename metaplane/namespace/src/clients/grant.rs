//! Grants, which allow a client to read or write a file on the data nodes (PROTOCOL §2). The
//! command that issues a write grant also makes the inode dirty (I2).

use crate::Reader;
use crate::state::counters::Counter;
use crate::state::inode::Inode;
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::{FsError, FsResult, Time};

impl Inode {
    /// Checks whether a write grant up to the offset `write_end` can be issued now. Changes
    /// nothing.
    pub(crate) fn check_grant_write(&self, write_end: u64) -> FsResult<()> {
        self.refuse_while_sealing()?;
        if !self.attrs_complete {
            return Err(crate::again(crate::why::ATTRIBUTES));
        }
        if self.size.max(write_end) > FILE_BYTES_MAX {
            return Err(FsError::TooLarge);
        }
        Ok(())
    }

    /// Prepares the inode for a write grant up to the offset `write_end`: makes it dirty, raises
    /// its allocation limit, and moves it to a generation that isn't sealed.
    pub(crate) fn grant_write(&mut self, write_end: u64, now: Time) -> FsResult<()> {
        self.check_grant_write(write_end)?;
        self.reserve(self.size.max(write_end))?;
        self.advance_to_open_generation();
        // Drop the MD5 etag now: readers may see new bytes before the writer reports them, and the
        // MD5 would then be wrong (R128).
        if self.etag.is_md5() {
            self.renew_etag();
        }
        self.mark_dirty(now);
        Ok(())
    }
}

impl Reader<'_> {
    pub(crate) fn make_grant(
        &self,
        n: &Inode,
        session: SessionId,
        mode: GrantMode,
    ) -> FsResult<Grant> {
        Ok(Grant {
            cluster: self.cluster()?,
            inode: n.id,
            mode,
            generation: n.generation,
            session,
            layout: n.layout.clone(),
            min_map_version: self.map_version()?,
            alloc_limit: n.alloc_limit,
        })
    }

    /// Returns a read grant that includes the file's inline data. Use it only for replies that
    /// aren't stored for retries, so that the data isn't stored twice.
    pub(crate) fn read_grant(&self, n: &Inode, session: SessionId) -> FsResult<Grant> {
        Ok(Grant { layout: self.layout_of(n)?, ..self.make_grant(n, session, GrantMode::Read)? })
    }

    /// Returns the cluster's id.
    pub fn cluster(&self) -> FsResult<ClusterId> {
        let high = u128::from(self.counter(Counter::ClusterHigh)?);
        let low = u128::from(self.counter(Counter::ClusterLow)?);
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
    pub fn control_grant(&self, inode: InodeId) -> FsResult<Grant> {
        let n = self.find_inode(inode)?.ok_or(FsError::Stale)?;
        self.read_grant(&n, SessionId(0))
    }
}
