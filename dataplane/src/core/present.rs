//! Handles a signed access grant that a client sends before it reads or writes a file. The core
//! checks the signature, and journals the file's pending truncates. Then it caches the grant and
//! its file layout (the backing S3 object and these truncates).
//!
//! Reads and writes may use a new layout only after its truncates are durable (PROTOCOL R11–R17).
//!
//! A layout without truncates isn't journaled, unless the store already has a layout of the inode.
//! Skipping the journal is safe, because each read names the version of the file's content that it
//! wants. So cached data of an older version is never returned.

use super::control_steps::{ControlReplyKind, ControlRequestStep};
use super::grants::{FileLayoutVersionComparison, to_backing_object_layout};
use super::pending::ReplyTo;
use super::placement::RequestRefusal;
use super::{Buffer, Core, PeerInfo};
use ebb_dataplane_protocol::control::FlushCommitNotification;
use ebb_dataplane_protocol::grant::PENDING_TRUNCATES_MAX;
use ebb_dataplane_protocol::{
    AccessGrantMode, ContentId, FileAccessGrant, FileLayout, InlineData, InodeId, Lineage,
    MapVersion, ReplyStatus, SignedGrant, codec,
};
use ebb_store::{FileLayoutUpdate, FileScopeInPg};
use std::sync::Arc;

impl<B: Buffer> Core<B> {
    pub(crate) fn handle_grant_from_client(
        &mut self,
        reply_to: ReplyTo,
        peer: PeerInfo,
        body: &[u8],
    ) {
        let Ok(signed) = codec::decode::<SignedGrant>(body) else {
            return self.io.refuse(reply_to, ReplyStatus::BadRequest);
        };
        let Some(grant) = self.verify_grant_of_client(peer, &signed) else {
            return self.io.refuse(reply_to, ReplyStatus::Forbidden);
        };
        if self.map_view.map_version() < grant.min_map_version {
            return self.await_cluster_map(grant.min_map_version, reply_to, Some(peer), body);
        }
        match self.steps_to_apply_file_layout(&grant) {
            Err(refusal) => self.io.refuse(reply_to, refusal),
            Ok(steps) => self.run_control_request(
                reply_to,
                steps,
                ControlReplyKind::Present(Box::new(grant)),
            ),
        }
    }

    /// Caches a client's grant and its file layout, as [`Self::handle_grant_from_client`] does.
    /// Returns `None` if that would refuse the grant, or wait for a cluster map or the journal.
    pub(crate) fn accept_grant_without_waiting(
        &mut self,
        peer: PeerInfo,
        signed: &SignedGrant,
    ) -> Option<FileAccessGrant> {
        let map_version = self.map_view.map_version();
        let grant = self.verify_grant_of_client(peer, signed)?;
        if map_version < grant.min_map_version {
            return None;
        }
        match self.steps_to_apply_file_layout(&grant).ok()?.as_slice() {
            [] => {}
            [ControlRequestStep::Install(inode, layout)] => {
                self.grant_cache.insert_file_layout(*inode, Arc::clone(layout), map_version)
            }
            _ => return None,
        }
        self.grant_cache.insert_grant(&grant);
        Some(grant)
    }

    /// Decodes a client's grant. Returns `None` unless it is valid, and for the client's session.
    fn verify_grant_of_client(
        &mut self,
        peer: PeerInfo,
        signed: &SignedGrant,
    ) -> Option<FileAccessGrant> {
        self.verify_signed_grant(signed, |grant| grant.session == peer.session)
    }

    /// Decodes a signed grant. Returns `None` unless the signature is valid, the grant is for this
    /// cluster, its file layout is within the size limits, and `is_allowed` accepts it.
    fn verify_signed_grant(
        &mut self,
        signed: &SignedGrant,
        is_allowed: impl FnOnce(&FileAccessGrant) -> bool,
    ) -> Option<FileAccessGrant> {
        let grant = signed.verify_and_decode(&self.cluster_key).ok().filter(|grant| {
            let fits = grant.layout.truncates.len() <= PENDING_TRUNCATES_MAX
                && grant.layout.inline_data.0.len() <= InlineData::BYTES_MAX;
            grant.cluster == self.cluster_id && fits && is_allowed(grant)
        });
        self.stats.refused_grants += u64::from(grant.is_none());
        grant
    }

    /// Verifies a signed access grant that the metadata plane attached to one of its own requests,
    /// such as an upload. Returns `None` unless the grant is valid, is for reading, and is for
    /// `inode` if that is given.
    pub(crate) fn verify_control_request_grant(
        &mut self,
        signed: &SignedGrant,
        inode: Option<InodeId>,
    ) -> Option<FileAccessGrant> {
        self.verify_signed_grant(signed, |g| {
            g.mode == AccessGrantMode::Read && inode.is_none_or(|wanted| wanted == g.inode)
        })
    }

    /// Whether `layout`, which names the file's backing S3 object, is up to date: the store must
    /// know no newer version of that object (`content_id`).
    ///
    /// Call this before each use of a cached layout. An outdated layout names an object that lacks
    /// the most recently flushed data. That data would look like a hole, and be read as zeros (I4).
    pub(crate) fn is_layout_current(&self, inode: InodeId, layout: &FileLayout) -> bool {
        self.store.newest_content_id_of_inode(inode) <= layout.content_id
    }

    /// Returns the steps that put the file layout in `grant` (backing S3 object and pending
    /// truncates) into effect on this core:
    /// 1. Drop dirty data that may be stale, if any (see `step_to_drop_stale_dirty_data`).
    /// 2. Journal the layout, if needed. This is done for each affected placement group whose
    ///    primary is this core.
    /// 3. Cache the layout.
    ///
    /// Returns no steps if the layout is already cached. Fails with `StaleLayout` if the layout is
    /// outdated or lacks its inline data, or if the inode was dropped.
    pub(crate) fn steps_to_apply_file_layout(
        &self,
        grant: &FileAccessGrant,
    ) -> Result<Vec<ControlRequestStep>, RequestRefusal> {
        let (inode, layout) = (grant.inode, &grant.layout);
        if self.recently_dropped_inodes.peek(&inode).is_some() || layout.is_inline_data_omitted() {
            return Err(ReplyStatus::StaleLayout.into());
        }
        let known = self.primary_file_scopes_of_inode(inode);
        let stored = known
            .iter()
            .map(|s| self.store.layout_version_and_is_durable(*s).0)
            .max()
            .unwrap_or_default();
        let lineage = match self.grant_cache.compare_with_cached_layout(inode, layout.version) {
            FileLayoutVersionComparison::Stale => {
                return Err(ReplyStatus::StaleLayout.into());
            }
            FileLayoutVersionComparison::Same => return Ok(Vec::new()),
            FileLayoutVersionComparison::Newer { lineage } => lineage,
        };
        if stored > layout.version || !self.is_layout_current(inode, layout) {
            return Err(ReplyStatus::StaleLayout.into());
        }
        let mut steps = Vec::new();
        steps.extend(
            known.iter().filter_map(|s| self.step_to_drop_stale_dirty_data(*s, layout, lineage)),
        );
        // Journal a truncate also in placement groups in which the store has no state of this inode
        // yet. A write from before the truncate may still be on its way to such a group, and must
        // be refused.
        let all = if layout.truncates.is_empty() {
            known
        } else {
            self.file_scopes_to_fence(inode, grant.write_offset_limit)
        };
        for file_scope in all {
            let (stored, durable) = self.store.layout_version_and_is_durable(file_scope);
            if !layout.truncates.is_empty() || stored.0 > 0 || !durable {
                steps.push(step_to_journal_layout(file_scope, layout));
            }
        }
        steps.push(ControlRequestStep::Install(inode, Arc::new(layout.clone())));
        Ok(steps)
    }

    /// Handles a request that brings a file layout (backing S3 object and pending truncates) that
    /// is already journaled here. Returns control request steps that change nothing, and only delay
    /// the reply.
    ///
    /// The reply must wait until the layout is durable here and, where needed, on the backups.
    /// Otherwise a failover could lose a truncate that was confirmed (R14, R42).
    pub(crate) fn steps_to_await_durable_layout(
        &self,
        grant: &FileAccessGrant,
    ) -> Vec<ControlRequestStep> {
        let (inode, layout) = (grant.inode, &grant.layout);
        let mut scopes = self.file_scopes_to_fence(inode, grant.write_offset_limit);
        scopes.retain(|scope| self.store.layout_version_and_is_durable(*scope).0 >= layout.version);
        scopes.into_iter().map(|scope| step_to_journal_layout(scope, layout)).collect()
    }

    /// Decides whether to drop data that is still marked dirty because this core missed the end of
    /// its flush (a lost `FlushDone`). Reads return such data instead of the bytes of the file's S3
    /// object.
    ///
    /// - If the object is still the one that the flush wrote, the data is correct and stays.
    ///   Returns `None`.
    /// - If another writer has replaced the object since, returns a step that drops the data. A
    ///   changed `object_lineage` shows that.
    /// - If this core can't tell whether the object was replaced, it drops the data too. That
    ///   happens after a restart, or after the core became primary.
    fn step_to_drop_stale_dirty_data(
        &self,
        scope: FileScopeInPg,
        layout: &FileLayout,
        known: Option<(Lineage, MapVersion)>,
    ) -> Option<ControlRequestStep> {
        let g = layout.last_flushed_generation;
        let led_since = self.map_view.entry_if_primary(scope.pg)?.since_map_version;
        let same =
            known.is_some_and(|(lineage, at)| lineage == layout.object_lineage && at >= led_since);
        if same || !self.store.has_seal_or_pin(scope, g) {
            return None;
        }
        let done = FlushCommitNotification {
            inode: scope.inode,
            flushed_write_generation: g,
            new_content_id: layout.content_id,
            // These values make the store drop all of the file's old data. No cached data has the
            // content version `u64::MAX`, so no clean data is kept. And with 0 valid bytes, the
            // flushed dirty data isn't kept either.
            old_content_id: ContentId(u64::MAX),
            new_object_valid_bytes: 0,
            old_object_valid_bytes: 0,
        };
        Some(ControlRequestStep::FlushDone(scope.pg, done))
    }
}

fn step_to_journal_layout(file_scope: FileScopeInPg, layout: &FileLayout) -> ControlRequestStep {
    ControlRequestStep::Layout(FileLayoutUpdate {
        file_scope,
        version: layout.version,
        backing_object: to_backing_object_layout(layout),
        truncates: layout.truncates.clone(),
    })
}
