//! Decides which reads and writes the core may serve (PROTOCOL §2–6, §9).
//!
//! Placement is checked before the grant, because another node may be the right one to ask. The
//! grant is checked before the file layout, because a layout without a grant permits nothing. The
//! store itself checks the minimum write generation, whether the placement group is frozen, and
//! whether the write is a duplicate.

use super::placement::{PlacementClaim, Refusal};
use super::{Buffer, Core, PeerInfo};
use ebb_dataplane_protocol::data::DataContext;
use ebb_dataplane_protocol::{
    CHUNK_BYTES, FILE_BYTES_MAX, FileLayout, GrantMode, GrantTag, Header, Status,
};
use std::sync::Arc;

/// A client's read or write that passed the checks of placement, grant and file layout.
pub(crate) struct AdmittedRequest {
    pub(crate) context: DataContext,
    pub(crate) claim: PlacementClaim,
    pub(crate) layout: Arc<FileLayout>,
}

impl<B: Buffer> Core<B> {
    /// Checks a client's read or write: its range, session, placement, grant and file layout.
    pub(crate) fn admit(
        &mut self,
        header: &Header,
        peer: PeerInfo,
        context: DataContext,
        write: bool,
    ) -> Result<AdmittedRequest, Refusal> {
        let end = header.chunk.start() + u64::from(header.offset) + u64::from(header.length);
        if header.length == 0
            || end > FILE_BYTES_MAX
            || u64::from(header.offset) + u64::from(header.length) > u64::from(CHUNK_BYTES)
        {
            return Err(Refusal::of(Status::BadRequest));
        }
        if context.session != peer.session {
            self.stats.refused_grants += 1;
            return Err(Refusal::of(Status::Forbidden));
        }
        let claim = PlacementClaim {
            inode: header.inode,
            chunk: header.chunk,
            pg: header.pg,
            epoch: context.pg_epoch,
            map_version: context.map_version,
        };
        let since = self.placement.admit(&claim, write, self.now_ms)?;
        if self.dropped_inodes.peek(&header.inode).is_some() {
            return Err(Refusal::of(Status::StaleLayout));
        }
        let Some(held) = self.grants.grant(header.inode, context.session) else {
            return Err(Refusal::of(Status::NeedGrant));
        };
        // Refuse a grant that was issued before this core became the placement group's primary. The
        // grant may have been revoked, and the store may lack the minimum write generation that
        // would reveal this (R26, R96).
        if held.min_map_version < since {
            self.stats.refused_grants += 1;
            return Err(Refusal::of(Status::StaleEpoch));
        }
        let Some(layout) = self.grants.layout(header.inode) else {
            return Err(Refusal::of(Status::NeedGrant));
        };
        if context.layout_version < layout.version || !self.is_layout_current(header.inode, &layout)
        {
            return Err(Refusal::of(Status::StaleLayout));
        }
        if context.layout_version > layout.version {
            return Err(Refusal::of(Status::NeedGrant));
        }
        if write {
            self.admit_write(&held, &context, end)?;
        } else if context.content != layout.content {
            return Err(Refusal::of(Status::StaleLayout));
        }
        Ok(AdmittedRequest { context, claim, layout })
    }

    fn admit_write(
        &mut self,
        held: &GrantTag,
        context: &DataContext,
        end: u64,
    ) -> Result<(), Refusal> {
        // A write generation below the grant's has been fenced off; a higher one needs its own
        // grant. A write past the grant's allocation limit needs a grant with a larger limit,
        // because seals and truncates reach only the data below the limit (I2).
        if context.generation < held.generation {
            self.stats.refused_grants += 1;
            return Err(Refusal::of(Status::StaleGeneration));
        }
        if held.mode != GrantMode::Write
            || context.generation > held.generation
            || end > held.alloc_limit
        {
            self.stats.refused_grants += 1;
            return Err(Refusal::of(Status::NeedGrant));
        }
        Ok(())
    }
}
