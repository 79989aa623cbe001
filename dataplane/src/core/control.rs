//! Receives control requests (the metadata plane's commands to a data node).
//!
//! A request that needs a newer cluster map is parked until that map arrives. Then it is answered
//! at once, passed to `upload.rs`, or turned into steps, which `control_steps.rs` runs.

use super::FetchPurpose;
use super::control_steps::{ControlReplyKind, ControlRequestStep};
use super::pending::{BLOCKED_REQUEST_TIMEOUT_MS, ReplyTo};
use super::placement::RequestRefusal;
use super::warm::WarmKind;
use super::{Buffer, Core, IoCommand, PeerInfo};
use ebb_dataplane_protocol::control::{ControlReply, ControlRequest, INODES_PER_REQUEST_MAX};
use ebb_dataplane_protocol::{InodeId, MapVersion, PgEpoch, ReplyStatus, SignedGrant, codec};
use ebb_store::FileScopeInPg;

/// A request that waits for a newer cluster map.
#[derive(Debug)]
pub(crate) struct ClusterMapWaiter {
    needed_map_version: MapVersion,
    reply_to: ReplyTo,
    /// `Some(client)` if the waiting request is from a client that presents its signed access
    /// grant. `None` if it is a control request, such as a command of the metadata plane.
    peer: Option<PeerInfo>,
    body: Vec<u8>,
    parked_at_ms: u64,
}

/// Whether `body` is a request for this core's statistics. Operators' tools may send this request,
/// while the other control requests come only from the metadata plane.
pub(crate) fn is_stats_request(body: &[u8]) -> bool {
    matches!(codec::decode(body), Ok(ControlRequest::Stats))
}

impl<B: Buffer> Core<B> {
    pub(crate) fn handle_control_request(&mut self, reply_to: ReplyTo, body: &[u8]) {
        let Ok(control) = codec::decode::<ControlRequest>(body) else {
            return self.io.refuse(reply_to, ReplyStatus::BadRequest);
        };
        let count = match &control {
            ControlRequest::Seal(_, v) => v.len(),
            ControlRequest::PutObjects(v) => v.len(),
            ControlRequest::FlushDone(_, v) => v.len(),
            ControlRequest::FlushAborted(_, v) => v.len(),
            ControlRequest::ApplyLayouts(v) => v.len(),
            ControlRequest::DropInodes(_, v) | ControlRequest::EvictClean(v) => v.len(),
            _ => 1,
        };
        if count > INODES_PER_REQUEST_MAX {
            return self.io.refuse(reply_to, ReplyStatus::BadRequest);
        }
        let routing_version = match &control {
            ControlRequest::Seal(v, _)
            | ControlRequest::FlushDone(v, _)
            | ControlRequest::FlushAborted(v, _)
            | ControlRequest::AwaitMap(v)
            | ControlRequest::DropInodes(v, _) => Some(*v),
            _ => None,
        };
        if let Some(v) = routing_version.filter(|v| self.map_view.map_version() < *v) {
            return self.await_cluster_map(v, reply_to, None, body);
        }
        // After a restart, this node has no cluster map yet. Wait for a map before dropping a
        // placement group's data, because the request may be outdated. This node may have rejoined
        // the group, and may even be in sync (R45).
        if let ControlRequest::ReleasePg(pg, epoch) | ControlRequest::DiscardPg(pg, epoch, _) =
            &control
        {
            let followed = self.map_view.local_backup_membership(*pg).map(|(known, ..)| known);
            let known = followed.or_else(|| self.replication.epoch_if_primary_with_backups(*pg));
            if self.map_view.map().is_none() {
                return self.await_cluster_map(MapVersion(1), reply_to, None, body);
            }
            // The request would drop the placement group's data. If our cluster map still lists us
            // as a backup, or as a primary with backups, in an epoch before the request's, wait for
            // a newer map first. Otherwise:
            //
            // - As a backup, we would keep getting changes that build on the dropped data.
            // - As the primary, we would backfill our empty state to members with the same old map.
            //   They would lose the data too.
            if known.is_some_and(|known| known < *epoch) {
                let next = MapVersion(self.map_view.map_version().0 + 1);
                return self.await_cluster_map(next, reply_to, None, body);
            }
        }
        // `Freeze` (refuse writes) and `Yield` (stop serving) prepare a placement group's
        // migration, and are valid only in the epoch that they name. If this core knows only an
        // older epoch, wait for a newer cluster map. If it knows a newer epoch, the migration was
        // given up, so refuse the request.
        if let ControlRequest::Freeze(pg, epoch) | ControlRequest::Yield(pg, epoch) = &control {
            let known = self.map_view.epoch(*pg).unwrap_or_default();
            if known < *epoch {
                let next = MapVersion(self.map_view.map_version().0 + 1);
                return self.await_cluster_map(next, reply_to, None, body);
            }
            if known > *epoch {
                let text = format!("group {pg} is already in epoch {known}");
                return self.send_control_reply(reply_to, &ControlReply::Refused(text));
            }
        }
        if routing_version.is_some_and(|v| self.map_view.did_any_primary_term_begin_after(v)) {
            return self.refuse_for_stale_cluster_map(reply_to);
        }
        let warm_kind = match control {
            ControlRequest::Keep { last_removal, .. } => WarmKind::Keep(last_removal),
            ControlRequest::Fetch { is_prefetch: true, .. } => WarmKind::PREFETCH,
            ControlRequest::Fetch { .. } => WarmKind::Fetch(FetchPurpose::Open),
            _ => WarmKind::Warm,
        };
        // Most requests become steps, after which the reply is `Done`.
        let steps = match control {
            ControlRequest::Seal(_, items) => {
                let mut steps = Vec::with_capacity(items.len());
                for item in &items {
                    let scopes = self.file_scopes_to_fence(item.inode, item.write_offset_limit);
                    let seal = |scope| ControlRequestStep::Seal(scope, item.generation_to_seal);
                    steps.extend(scopes.into_iter().map(seal));
                }
                let finish = ControlReplyKind::Sealed(items);
                return self.run_routed_control_request(routing_version, reply_to, steps, finish);
            }
            ControlRequest::PutObjects(items) => return self.put_objects(reply_to, items),
            ControlRequest::UploadPart(part) => return self.upload_part(reply_to, part),
            ControlRequest::FlushDone(_, items) => {
                let steps = items.into_iter().flat_map(|done| {
                    let scopes = self.primary_file_scopes_of_inode(done.inode);
                    scopes.into_iter().map(move |s| ControlRequestStep::FlushDone(s.pg, done))
                });
                steps.collect()
            }
            ControlRequest::FlushAborted(_, items) => {
                let steps = items.into_iter().flat_map(|(inode, g)| {
                    let scopes = self.primary_file_scopes_of_inode(inode);
                    scopes.into_iter().map(move |s| ControlRequestStep::FlushAborted(s, g))
                });
                steps.collect()
            }
            ControlRequest::ApplyLayouts(grants) => {
                return self.apply_file_layouts(reply_to, &grants, body);
            }
            ControlRequest::DropInodes(_, inodes) => {
                let again =
                    inodes.iter().any(|inode| self.recently_dropped_inodes.peek(inode).is_some());
                let steps = inodes.into_iter().flat_map(|inode| {
                    let scopes = self.store.file_scopes_of_inode(inode).into_iter();
                    let scopes =
                        scopes.filter(|s| self.map_view.local_backup_membership(s.pg).is_none());
                    let scopes = scopes.map(ControlRequestStep::Drop);
                    std::iter::once(ControlRequestStep::Forget(inode)).chain(scopes)
                });
                let steps = steps.collect();
                let id = self.register_control_request(
                    routing_version,
                    reply_to,
                    steps,
                    ControlReplyKind::Done,
                );
                // This request may be a retry. An earlier attempt may have dropped the inode's data
                // here, but not yet on all backups. The store then no longer knows which placement
                // groups had the inode. So the reply waits for the backups of every group whose
                // primary is this core.
                //
                // It always waits for changes from earlier terms (earlier periods as primary). If
                // the inode was dropped recently (`again`), it also waits for those of the current
                // term.
                self.await_prior_terms_replication(id);
                if again {
                    self.await_current_term_replication(id);
                }
                return self.run_control_request_steps(id);
            }
            ControlRequest::EvictClean(inodes) => vec![ControlRequestStep::EvictClean(inodes)],
            ControlRequest::Freeze(pg, epoch) => vec![ControlRequestStep::Freeze(pg, epoch)],
            ControlRequest::Yield(pg, epoch) => {
                self.map_view.record_pg_migrated_away(pg, PgEpoch(epoch.0.saturating_add(1)));
                return self.send_control_reply(reply_to, &ControlReply::Done);
            }
            ControlRequest::ReleasePg(pg, epoch) => vec![ControlRequestStep::ReleasePg(pg, epoch)],
            ControlRequest::DiscardPg(pg, epoch, _)
                if self.map_view.is_local_core_member_since(pg, epoch) =>
            {
                let text = format!("this core is a member of group {pg}, by its map");
                return self.send_control_reply(reply_to, &ControlReply::Refused(text));
            }
            ControlRequest::DiscardPg(pg, epoch, _) => {
                vec![ControlRequestStep::DiscardPg(pg, epoch)]
            }
            ControlRequest::Windows(pg, epoch, after) => {
                let reply = match self.store.export_pg_dedup_entries(pg, epoch, after) {
                    Ok(entries) => ControlReply::Windows(entries),
                    Err(e) => ControlReply::Refused(e.to_string()),
                };
                return self.send_control_reply(reply_to, &reply);
            }
            ControlRequest::TakeWindows(pg, epoch, entries) => {
                vec![ControlRequestStep::TakeWindows(pg, epoch, entries)]
            }
            ControlRequest::AwaitMap(_) => {
                return self.send_control_reply(reply_to, &ControlReply::Done);
            }
            ControlRequest::PgStatus(pg) => {
                let held = self.store.pg_dirty_state(pg);
                return self.send_control_reply(reply_to, &ControlReply::Pg(held));
            }
            ControlRequest::Warm(grant, range)
            | ControlRequest::Keep { grant, range, .. }
            | ControlRequest::Fetch { grant, range, .. } => {
                let Some(grant) = self.verify_control_request_grant(&grant, None) else {
                    return self.io.refuse(reply_to, ReplyStatus::Forbidden);
                };
                if self.map_view.map_version() < grant.min_map_version {
                    return self.await_cluster_map(grant.min_map_version, reply_to, None, body);
                }
                let steps = match self.steps_to_apply_file_layout(&grant) {
                    Ok(steps) => steps,
                    Err(refusal) => return self.io.refuse(reply_to, refusal),
                };
                let finish = ControlReplyKind::Warm(Box::new(grant), range, warm_kind);
                return self.run_control_request(reply_to, steps, finish);
            }
            ControlRequest::UsageScan(at) => {
                let page = self.store.scan_file_space_usage(at);
                return self.send_control_reply(reply_to, &ControlReply::UsageScan(page));
            }
            ControlRequest::FileUsage(inode, content, from) => {
                let leads = |at| self.map_view.is_primary_of_chunk(inode, at);
                let (file, next) = self.store.file_usage(inode, content, from, leads);
                return self.send_control_reply(reply_to, &ControlReply::FileUsage(file, next));
            }
            ControlRequest::CachedBytes(files) => {
                let leads = |inode, at| self.map_view.is_primary_of_chunk(inode, at);
                let files = self.store.cached_bytes_of_files(&files, leads);
                return self.send_control_reply(reply_to, &ControlReply::CachedBytes(files));
            }
            ControlRequest::Stats => {
                let stats = self.current_stats();
                return self.send_control_reply(reply_to, &ControlReply::Stats(stats));
            }
        };
        self.run_routed_control_request(routing_version, reply_to, steps, ControlReplyKind::Done);
    }

    fn apply_file_layouts(&mut self, reply_to: ReplyTo, grants: &[SignedGrant], body: &[u8]) {
        let mut steps = Vec::with_capacity(grants.len());
        for signed in grants {
            let Some(grant) = self.verify_control_request_grant(signed, None) else {
                return self.io.refuse(reply_to, ReplyStatus::Forbidden);
            };
            if self.map_view.map_version() < grant.min_map_version {
                return self.await_cluster_map(grant.min_map_version, reply_to, None, body);
            }
            // There is nothing to journal if this core already has this version of the file layout
            // (S3 object and pending truncates) or a newer one, or if the inode is gone. But the
            // reply must still wait. A client may have just delivered the same layout, and the
            // resulting journal records may not be durable or replicated yet.
            match self.steps_to_apply_file_layout(&grant) {
                Ok(more) if !more.is_empty() => steps.extend(more),
                Ok(_) | Err(_) => steps.extend(self.steps_to_await_durable_layout(&grant)),
            }
        }
        self.run_control_request(reply_to, steps, ControlReplyKind::Done);
    }

    pub(crate) fn send_control_reply(&mut self, reply_to: ReplyTo, reply: &ControlReply) {
        self.io.reply_ok(reply_to, codec::encode(reply, reply_to.header.version));
    }

    /// Refuses a request that was routed by an old cluster map. Since that map, a placement group
    /// that the request concerns may have got another primary. The metadata plane then routes the
    /// request again, by a newer map.
    pub(super) fn refuse_for_stale_cluster_map(&mut self, reply_to: ReplyTo) {
        let text = "a group has changed its primary since that map".to_owned();
        self.send_control_reply(reply_to, &ControlReply::Refused(text));
    }

    /// Returns an (inode, placement group) pair for each group in which the store has state of
    /// `inode` and this core is the primary. Two kinds of placement groups are left out:
    ///
    /// - Groups in which this core is a backup. A backup must get all changes from its primary, in
    ///   order (R41).
    /// - Groups that this core has left. The data still stored here may be outdated, so a finished
    ///   flush to S3 must not mark it as clean.
    pub(crate) fn primary_file_scopes_of_inode(&self, inode: InodeId) -> Vec<FileScopeInPg> {
        let mut scopes = self.store.file_scopes_of_inode(inode);
        scopes.retain(|s| self.map_view.epoch_if_primary(s.pg).is_some());
        scopes
    }

    /// Returns the placement groups in which this core must refuse outdated writes to `inode`,
    /// after a truncate or at the start of a flush. Each group comes paired with `inode`.
    ///
    /// Only groups whose primary is this core count. A group is included if it already has state of
    /// `inode`, or may get any of the file's bytes below `end_offset`.
    pub(crate) fn file_scopes_to_fence(
        &self,
        inode: InodeId,
        end_offset: u64,
    ) -> Vec<FileScopeInPg> {
        let mut scopes = self.primary_file_scopes_of_inode(inode);
        let held = self.map_view.primary_pgs_of_file(inode, end_offset);
        scopes.extend(held.into_iter().map(|pg| FileScopeInPg { inode, pg }));
        scopes.sort_unstable();
        scopes.dedup();
        scopes
    }

    /// Queues a request until cluster map `version` has arrived. Only that map tells which
    /// placement groups the request applies to.
    pub(crate) fn await_cluster_map(
        &mut self,
        version: MapVersion,
        reply_to: ReplyTo,
        peer: Option<PeerInfo>,
        body: &[u8],
    ) {
        self.io.queued_commands.push(IoCommand::RefreshMap);
        let (since_ms, body) = (self.now_ms, body.to_vec());
        self.cluster_map_waiters.push_back(ClusterMapWaiter {
            needed_map_version: version,
            reply_to,
            peer,
            body,
            parked_at_ms: since_ms,
        });
    }

    /// Resumes the parked requests whose required cluster map has now arrived.
    pub(crate) fn resume_cluster_map_waiters(&mut self) {
        for waiting in std::mem::take(&mut self.cluster_map_waiters) {
            if self.map_view.map_version() < waiting.needed_map_version {
                self.cluster_map_waiters.push_back(waiting);
                continue;
            }
            match waiting.peer {
                Some(peer) => self.handle_grant_from_client(waiting.reply_to, peer, &waiting.body),
                None => self.handle_control_request(waiting.reply_to, &waiting.body),
            }
        }
    }

    pub(crate) fn expire_cluster_map_waiters(&mut self) {
        while let Some(first) = self.cluster_map_waiters.front()
            && self.now_ms >= first.parked_at_ms.saturating_add(BLOCKED_REQUEST_TIMEOUT_MS)
        {
            let reply_to = first.reply_to;
            self.cluster_map_waiters.pop_front();
            self.io.refuse(reply_to, RequestRefusal::BUSY);
        }
    }
}
