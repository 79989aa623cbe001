//! Decides which client reads and writes this data node core may serve (PROTOCOL §2–6, §9). The
//! main checks run in this order:
//!
//! 1. Placement: is this core the primary for the chunk? This comes first, because another node may
//!    be the right one to ask.
//! 2. The client's signed access grant for the file.
//! 3. The version of the file layout (the file's backing S3 object and pending truncates). This
//!    comes last, because a layout without a grant permits nothing.
//!
//! The on-device store makes the remaining checks: whether a flush has already ended the write's
//! generation, whether the placement group is frozen (refuses writes), and whether the write is a
//! duplicate.

use super::placement::{RequestRefusal, RequestRouting};
use super::{Buffer, Core, PeerInfo};
use ebb_dataplane_protocol::data::DataRequestContext;
use ebb_dataplane_protocol::{
    CHUNK_BYTES, FILE_BYTES_MAX, FileLayout, GrantMode, GrantVersion, Header, ReplyStatus,
};
use std::sync::Arc;

/// A client's read or write that this core may serve. The core is the chunk's primary, the client
/// has a valid signed access grant, and the client's view of the file's S3 object and truncates is
/// current.
pub(crate) struct ValidatedClientRequest {
    pub(crate) context: DataRequestContext,
    pub(crate) routing: RequestRouting,
    pub(crate) file_layout: Arc<FileLayout>,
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
            return Err(RequestRefusal::from_status(ReplyStatus::BadRequest));
        }
        if context.session != peer.session {
            self.stats.refused_grants += 1;
            return Err(RequestRefusal::from_status(ReplyStatus::Forbidden));
        }
        let routing = RequestRouting {
            inode: header.inode,
            chunk: header.chunk,
            pg: header.pg,
            pg_epoch: context.pg_epoch,
            map_version: context.cluster_map_version,
        };
        let since = self.map_view.check_routing_and_lease(&routing, write, self.now_ms)?;
        if self.recently_dropped_inodes.peek(&header.inode).is_some() {
            return Err(RequestRefusal::from_status(ReplyStatus::StaleLayout));
        }
        let Some(held) = self.grant_cache.find_grant(header.inode, context.session) else {
            return Err(RequestRefusal::from_status(ReplyStatus::NeedGrant));
        };
        // Refuse a signed access grant that was issued before this core became the placement
        // group's primary. A flush or fence may have revoked the grant since, and this core's store
        // may have no record of that. The client then gets a new grant (R26, R96).
        if held.min_map_version < since {
            self.stats.refused_grants += 1;
            return Err(RequestRefusal::from_status(ReplyStatus::StaleEpoch));
        }
        let Some(layout) = self.grant_cache.file_layout(header.inode) else {
            return Err(RequestRefusal::from_status(ReplyStatus::NeedGrant));
        };
        if context.layout_version < layout.version || !self.is_layout_current(header.inode, &layout)
        {
            return Err(RequestRefusal::from_status(ReplyStatus::StaleLayout));
        }
        if context.layout_version > layout.version {
            return Err(RequestRefusal::from_status(ReplyStatus::NeedGrant));
        }
        if write {
            self.validate_write_grant(&held, &context, end)?;
        } else if context.content_id != layout.content_id {
            return Err(RequestRefusal::from_status(ReplyStatus::StaleLayout));
        }
        Ok(ValidatedClientRequest { context, routing, file_layout: layout })
    }

    fn validate_write_grant(
        &mut self,
        held: &GrantVersion,
        context: &DataRequestContext,
        end: u64,
    ) -> Result<(), RequestRefusal> {
        // Compare the write with the session's signed access grant:
        //
        // - A write of an older write generation (flush number) than the grant's has been fenced
        //   off.
        // - A write of a newer write generation needs a grant for that generation.
        // - A write past `write_offset_limit` needs a grant with a higher limit, because flushes
        //   and truncates reach only the primaries of the bytes below the limit (I2).
        if context.write_generation < held.write_generation {
            self.stats.refused_grants += 1;
            return Err(RequestRefusal::from_status(ReplyStatus::StaleGeneration));
        }
        if held.mode != GrantMode::Write
            || context.write_generation > held.write_generation
            || end > held.write_offset_limit
        {
            self.stats.refused_grants += 1;
            return Err(RequestRefusal::from_status(ReplyStatus::NeedGrant));
        }
        Ok(())
    }
}
