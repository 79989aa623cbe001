//! Presenting a grant: checks its signature, installs its layout, and journals the layout's pending
//! truncates.
//!
//! The truncates of a newer layout are durable before the inode is served under that layout
//! (PROTOCOL §4). Nothing is journaled if the layout has no truncates and the store has no layout
//! of the inode: reads name the content id, so older clean data is never used.

use super::control::{ReplyKind, Step};
use super::grants::{LayoutFreshness, base_layout_of};
use super::pending::ReplyTo;
use super::placement::Refusal;
use super::{Buffer, Core, PeerInfo};
use ebb_dataplane_protocol::control::FlushDone;
use ebb_dataplane_protocol::grant::PENDING_TRUNCATES_MAX;
use ebb_dataplane_protocol::{
    ContentId, FileLayout, Grant, GrantMode, InlineData, InodeId, Lineage, MapVersion, SignedGrant,
    Status, codec,
};
use ebb_store::{LayoutUpdate, Scope};
use std::sync::Arc;

impl<B: Buffer> Core<B> {
    pub(crate) fn handle_present_grant(&mut self, reply_to: ReplyTo, peer: PeerInfo, body: &[u8]) {
        let Ok(signed) = codec::decode::<SignedGrant>(body) else {
            return self.io.refuse(reply_to, Refusal::of(Status::BadRequest));
        };
        let grant = match self.verify_grant(&signed) {
            Some(grant) if grant.session == peer.session => grant,
            _ => {
                self.stats.refused_grants += 1;
                return self.io.refuse(reply_to, Refusal::of(Status::Forbidden));
            }
        };
        if self.placement.version() < grant.min_map_version {
            return self.await_map(grant.min_map_version, reply_to, Some(peer), body);
        }
        match self.layout_steps(&grant) {
            Err(refusal) => self.io.refuse(reply_to, refusal),
            Ok(steps) => self.run_control(reply_to, steps, ReplyKind::Present(Box::new(grant))),
        }
    }

    /// Decodes a signed grant. Returns `None` unless the signature is valid, the grant is for this
    /// cluster, and its file layout is within the size limits.
    pub(crate) fn verify_grant(&self, signed: &SignedGrant) -> Option<Grant> {
        let grant = signed.open(&self.key).ok()?;
        let fits = grant.layout.truncates.len() <= PENDING_TRUNCATES_MAX
            && grant.layout.inline_data.0.len() <= InlineData::BYTES_MAX;
        (grant.cluster == self.cluster && fits).then_some(grant)
    }

    /// Verifies a grant that the metadata plane sent with a control request. The grant must be for
    /// reading, and for `inode` if that is given.
    pub(crate) fn verify_meta_grant(
        &mut self,
        signed: &SignedGrant,
        inode: Option<InodeId>,
    ) -> Option<Grant> {
        let grant = self
            .verify_grant(signed)
            .filter(|g| g.mode == GrantMode::Read && inode.is_none_or(|wanted| wanted == g.inode));
        if grant.is_none() {
            self.stats.refused_grants += 1;
        }
        grant
    }

    /// Whether the layout has the newest content id that the store knows. Under an older layout,
    /// flushed data would look like a hole (I4). Every step that uses a remembered layout must
    /// check this again.
    pub(crate) fn is_layout_current(&self, inode: InodeId, layout: &FileLayout) -> bool {
        self.store.content(inode) <= layout.content
    }

    /// Returns the steps that must be journaled, in every placement group that this core leads,
    /// before requests are served under the grant's file layout.
    pub(crate) fn layout_steps(&self, grant: &Grant) -> Result<Vec<Step>, Refusal> {
        let (inode, layout) = (grant.inode, &grant.layout);
        if self.dropped_inodes.peek(&inode).is_some() || layout.lacks_inline_data() {
            return Err(Refusal::of(Status::StaleLayout));
        }
        let known = self.scopes_led_here(inode);
        let stored =
            known.iter().map(|s| self.store.layout_version(*s).0).max().unwrap_or_default();
        let lineage = match self.grants.layout_freshness(inode, layout.version) {
            LayoutFreshness::Stale => return Err(Refusal::of(Status::StaleLayout)),
            LayoutFreshness::Same => return Ok(Vec::new()),
            LayoutFreshness::Newer { lineage } => lineage,
        };
        if stored > layout.version || !self.is_layout_current(inode, layout) {
            return Err(Refusal::of(Status::StaleLayout));
        }
        let mut steps = Vec::new();
        steps.extend(
            known.iter().filter_map(|s| self.drop_superseded_dirty_data(*s, layout, lineage)),
        );
        // Journal a truncate also in placement groups that don't know the inode yet: a write from
        // before the truncate may be on its way there, and must be refused.
        let all = if layout.truncates.is_empty() {
            known
        } else {
            self.scopes_to_fence(inode, grant.alloc_limit)
        };
        for scope in all {
            let (stored, durable) = self.store.layout_version(scope);
            if !layout.truncates.is_empty() || stored.0 > 0 || !durable {
                steps.push(Step::Layout(LayoutUpdate {
                    scope,
                    version: layout.version,
                    base: base_layout_of(layout),
                    truncates: layout.truncates.clone(),
                }));
            }
        }
        steps.push(Step::Install(inode, Arc::new(layout.clone())));
        Ok(steps)
    }

    /// Returns the steps for a file layout that the store already has. They append no record, but
    /// make the caller's reply wait until the layout is durable, and where needed on all members
    /// (R14, R42).
    pub(crate) fn known_layout_steps(&self, grant: &Grant) -> Vec<Step> {
        let (inode, layout) = (grant.inode, &grant.layout);
        let mut scopes = self.scopes_to_fence(inode, grant.alloc_limit);
        scopes.retain(|scope| self.store.layout_version(*scope).0 >= layout.version);
        let again = |scope| {
            let (version, base, truncates) =
                (layout.version, base_layout_of(layout), layout.truncates.clone());
            Step::Layout(LayoutUpdate { scope, version, base, truncates })
        };
        scopes.into_iter().map(again).collect()
    }

    /// Returns a step that drops sealed dirty data, if that data would wrongly hide the content of
    /// the file layout's S3 object. If a flush stored the data and only its `FlushDone` was lost,
    /// the data is still correct and stays. The data is dropped if another writer has replaced the
    /// object (the layout's lineage differs), or if that is unknown, as after a restart or a
    /// takeover of the placement group.
    fn drop_superseded_dirty_data(
        &self,
        scope: Scope,
        layout: &FileLayout,
        known: Option<(Lineage, MapVersion)>,
    ) -> Option<Step> {
        let g = layout.clean_generation;
        let led_since = self.placement.entry_if_primary(scope.pg)?.since_map_version;
        let same = known.is_some_and(|(lineage, at)| lineage == layout.lineage && at >= led_since);
        if same || self.store.sealed(scope, g).is_none() {
            return None;
        }
        let done = FlushDone {
            inode: scope.inode,
            generation: g,
            content: layout.content,
            // Use a content id that no data has, so that no clean data is carried over. With 0
            // valid bytes, all the sealed dirty data is dropped too.
            old_content: ContentId(u64::MAX),
            valid_bytes: 0,
            old_valid_bytes: 0,
        };
        Some(Step::FlushDone(scope.pg, done))
    }
}
