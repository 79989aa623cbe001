//! Decides which client reads and writes this data node core may serve (PROTOCOL R1–R27, R34–R37).
//! The main checks run in this order:
//!
//! 1. Placement: is this core the primary for the chunk? This comes first, because another node may
//!    be the right one to ask.
//! 2. The client's signed access grant for the file.
//! 3. The version of the file layout (the file's backing S3 object and pending truncates). This
//!    comes last, because a layout without a grant permits nothing.
//!
//! The on-device store makes the remaining checks. It detects duplicate writes. It refuses a write
//! if its placement group is frozen, as during a migration. It also refuses a write that is meant
//! for a flush to S3 that has already begun.

use super::placement::{RequestRefusal, RequestRouting};
use super::{Buffer, Core, PeerInfo};
use ebb_dataplane_protocol::data::DataRequestContext;
use ebb_dataplane_protocol::{
    AccessGrantMode, CHUNK_BYTES, FILE_BYTES_MAX, FileLayout, GrantVersion, Header, ReplyStatus,
    VolumeId,
};
use std::sync::Arc;

/// A client's read or write that has passed these checks:
/// - This data node thread is the primary for the requested chunk of the file.
/// - The client has a valid signed access grant.
/// - The client knows the file's current layout: its backing S3 object and pending truncates.
pub(crate) struct ValidatedClientRequest {
    pub(crate) routing: RequestRouting,
    pub(crate) file_layout: Arc<FileLayout>,
    /// The volume that the grant names.
    pub(crate) volume: VolumeId,
}

impl<B: Buffer> Core<B> {
    /// Checks whether this core may serve a client's read or write. The byte range and the session
    /// must be valid, and this core must be the chunk's primary. The client must have presented a
    /// signed access grant, and must know the current file layout (the backing S3 object and
    /// pending truncates).
    pub(crate) fn validate_client_request(
        &mut self,
        header: &Header,
        peer: PeerInfo,
        context: DataRequestContext,
        write: bool,
    ) -> Result<ValidatedClientRequest, RequestRefusal> {
        let end = header.chunk.start_offset()
            + u64::from(header.offset_in_chunk)
            + u64::from(header.length_in_chunk);
        if header.length_in_chunk == 0
            || end > FILE_BYTES_MAX
            || u64::from(header.offset_in_chunk) + u64::from(header.length_in_chunk)
                > u64::from(CHUNK_BYTES)
        {
            return Err(ReplyStatus::BadRequest.into());
        }
        if context.session != peer.session {
            self.stats.refused_grants += 1;
            return Err(ReplyStatus::Forbidden.into());
        }
        let routing = RequestRouting {
            inode: header.inode,
            chunk: header.chunk,
            pg: header.pg,
            pg_epoch: context.pg_epoch,
            map_version: context.cluster_map_version,
        };
        let since = self.map_view.check_routing_and_node_lease(&routing, write, self.now_ms)?;
        if self.recently_dropped_inodes.peek(&header.inode).is_some() {
            return Err(ReplyStatus::StaleLayout.into());
        }
        let Some((held, volume)) = self.grant_cache.find_grant(header.inode, context.session)
        else {
            return Err(ReplyStatus::NeedGrant.into());
        };
        // Refuse the client's signed access grant if it was issued before this core became the
        // placement group's primary. The grant may have been revoked in between, for example by a
        // flush to S3, without this core learning of it. The client then asks for a new grant (R26,
        // R96).
        if held.min_map_version < since {
            self.stats.refused_grants += 1;
            return Err(ReplyStatus::StaleEpoch.into());
        }
        let Some(layout) = self.grant_cache.file_layout(header.inode) else {
            return Err(ReplyStatus::NeedGrant.into());
        };
        if context.layout_version < layout.version || !self.is_layout_current(header.inode, &layout)
        {
            return Err(ReplyStatus::StaleLayout.into());
        }
        if context.layout_version > layout.version {
            return Err(ReplyStatus::NeedGrant.into());
        }
        if write {
            self.validate_write_grant(&held, &context, end)?;
        } else if context.content_id != layout.content_id {
            return Err(ReplyStatus::StaleLayout.into());
        }
        Ok(ValidatedClientRequest { routing, file_layout: layout, volume })
    }

    fn validate_write_grant(
        &mut self,
        held: &GrantVersion,
        context: &DataRequestContext,
        end: u64,
    ) -> Result<(), RequestRefusal> {
        // Compare the write with the session's signed access grant. Both carry a write generation:
        // the number of the flush that a write belongs to.
        //
        // - A write of an older generation than the grant's is stale, and is refused.
        // - A write of a newer generation needs a grant for that generation.
        // - A write past the grant's `write_offset_limit` needs a grant with a higher limit. The
        //   metadata leader expects no data beyond that offset, so flushes and truncates could miss
        //   the write (I2).
        if context.write_generation < held.write_generation {
            self.stats.refused_grants += 1;
            return Err(ReplyStatus::StaleGeneration.into());
        }
        if held.mode != AccessGrantMode::Write
            || context.write_generation > held.write_generation
            || end > held.write_offset_limit
        {
            self.stats.refused_grants += 1;
            return Err(ReplyStatus::NeedGrant.into());
        }
        Ok(())
    }
}
