//! Signed access grants, which allow a client to read or write a file on the data nodes (PROTOCOL
//! R1, R2). The command that issues a write grant also marks the inode as dirty. So no data node
//! can have new bytes of a file that the metadata plane takes for clean (I2).

use crate::StateReader;
use crate::state::counters::StateCounter;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::Inode;
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::{FsError, FsResult, UnixNanos};

impl Inode {
    /// Checks whether a client can now be granted permission to write this file on the data nodes,
    /// up to the offset `write_end`. Changes nothing.
    pub(crate) fn check_write_grant_allowed(&self, write_end: u64) -> FsResult<()> {
        self.refuse_while_flush_is_sealing()?;
        self.check_has_loaded_s3_attrs()?;
        if self.size.max(write_end) > FILE_BYTES_MAX {
            return Err(FsError::TooLarge);
        }
        Ok(())
    }

    /// Prepares the inode before a client gets permission to write it on the data nodes, up to the
    /// offset `write_end`. Marks the inode as dirty, and raises `granted_write_offset_limit`. If a
    /// flush to S3 has sealed the file's earlier writes, advances the write generation, so that new
    /// writes belong to the next flush.
    pub(crate) fn prepare_for_write_grant(
        &mut self,
        write_end: u64,
        now: UnixNanos,
    ) -> FsResult<()> {
        self.check_write_grant_allowed(write_end)?;
        self.raise_granted_write_offset_limit(self.size.max(write_end))?;
        self.advance_to_writable_generation();
        self.set_was_discarded(false);
        // If the file's etag is the MD5 of its content, replace the etag before any write. Readers
        // may see new bytes before the writer reports its writes to the metadata plane, and the MD5
        // would then be wrong (R128).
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
        mode: AccessGrantMode,
    ) -> FsResult<FileAccessGrant> {
        if mode == AccessGrantMode::Write {
            debug_assert!(n.flush_phase != FlushPhase::Clean, "R1: a write grant for a clean file");
            debug_assert!(
                n.write_generation > n.highest_unwritable_generation(),
                "R4: a write grant for a generation that has ended"
            );
            debug_assert!(
                !matches!(n.flush_phase, FlushPhase::Sealing(_)),
                "R3: a write grant during a seal"
            );
        }
        let has_volume =
            mode == AccessGrantMode::Write && self.has_change(ProtocolChange::GrantNamesVolume);
        Ok(FileAccessGrant {
            cluster: self.cluster_id()?,
            inode: n.id,
            mode,
            write_generation: n.write_generation,
            session,
            layout: n.layout.clone(),
            min_map_version: self.map_version()?,
            write_offset_limit: n.granted_write_offset_limit,
            volume: if has_volume { n.volume } else { VolumeId::NONE },
        })
    }

    /// Returns an access grant for reading the file. For a small file whose bytes the metadata
    /// plane still has (inline data), the grant includes these bytes.
    ///
    /// Don't use this for a reply that the state machine remembers to answer retries. The
    /// remembered reply would store the file's bytes a second time.
    pub(crate) fn make_read_grant_with_inline_data(
        &self,
        n: &Inode,
        session: SessionId,
    ) -> FsResult<FileAccessGrant> {
        Ok(FileAccessGrant {
            layout: self.layout_of(n)?,
            ..self.make_file_access_grant(n, session, AccessGrantMode::Read)?
        })
    }

    /// Returns the cluster's id.
    pub fn cluster_id(&self) -> FsResult<ClusterId> {
        let high = u128::from(self.counter(StateCounter::ClusterHigh)?);
        let low = u128::from(self.counter(StateCounter::ClusterLow)?);
        Ok(ClusterId(high << 64 | low))
    }

    /// Whether the file has a truncate that not all primaries have journaled yet. The client gets
    /// the reply to its truncate only after they all have. Until then, a primary may still accept a
    /// write that was authorised before the truncate, and the truncate will cut that write off.
    pub fn has_pending_truncates(&self, inode: InodeId) -> FsResult<bool> {
        Ok(self.find_inode(inode)?.is_some_and(|n| !n.layout.truncates.is_empty()))
    }

    /// Returns an unsigned access grant for reading the file, which the leader uses in its own
    /// requests to data nodes. The grant describes the file's current S3 object and pending
    /// truncates.
    ///
    /// This also works while the inode is moving to another metadata shard, because that move waits
    /// for the leader's requests. Returns `Stale` if this shard doesn't have the inode.
    pub fn make_read_grant_for_leader(&self, inode: InodeId) -> FsResult<FileAccessGrant> {
        let n = self.find_inode(inode)?.ok_or(FsError::Stale)?;
        self.make_read_grant_with_inline_data(&n, SessionId(0))
    }
}
