//! Decides which reads and writes the core may serve (PROTOCOL §2–6, §9).
//!
//! Placement is checked before the grant, because another node may be the right one to ask. The
//! grant is checked before the file layout, because a layout without a grant permits nothing. The
//! store itself checks the minimum write generation, whether the placement group is frozen, and
//! whether the write is a duplicate.

use super::placement::{RequestRefusal, RequestRouting};
use super::{Buffer, Core, PeerInfo};
use ebb_dataplane_protocol::data::DataRequestContext;
use ebb_dataplane_protocol::{
    CHUNK_BYTES, FILE_BYTES_MAX, FileLayout, GrantMode, GrantVersion, Header, ReplyStatus,
};
use std::sync::Arc;

/// A client's read or write that passed the checks of placement, grant and file layout.
pub(crate) struct ValidatedClientRequest {
    pub(crate) context: DataRequestContext,
    pub(crate) routing: RequestRouting,
    pub(crate) file_layout: Arc<FileLayout>,
}

impl<B: Buffer> Core<B> {
    /// Checks a client's read or write: its range, session, placement, grant and file layout.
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
        // Refuse a grant that was issued before this core became the placement group's primary. The
        // grant may have been revoked, and the store may lack the minimum write generation that
        // would reveal this (R26, R96).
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
        // A write generation below the grant's has been fenced off; a higher one needs its own
        // grant. A write past the grant's allocation limit needs a grant with a larger limit,
        // because seals and truncates reach only the data below the limit (I2).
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
