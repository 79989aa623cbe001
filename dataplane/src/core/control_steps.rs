//! Runs the steps of control requests (`control.rs`), and of other requests that append several
//! journal records.
//!
//! Each request becomes a list of [`ControlRequestStep`]s, which run in order. A step usually
//! appends one journal record. If the store can't take a record now, the request is parked until
//! the next journal batch. The request is answered when its last record is durable; records become
//! durable in order, so the earlier ones are durable too. All steps are idempotent, so a repeated
//! request simply runs again.

use super::pending::{ControlRequestId, DurabilityWaiter, ReplyTo};
use super::placement::{BUSY_RETRY_AFTER_MS, RequestRefusal};
use super::replica::waits::ReplicationBarrier;
use super::write::can_retry_after_journal_batch;
use super::{Buffer, Core};
use ebb_dataplane_protocol::control::{
    ControlReply, DedupEntry, FlushCommitNotification, WriteGenerationSealReply,
    WriteGenerationSealRequest,
};
use ebb_dataplane_protocol::replica::ReplicationOp;
use ebb_dataplane_protocol::{
    FileAccessGrant, FileLayout, Generation, InodeId, MapVersion, PgEpoch, PgId, ReplyStatus,
};
use ebb_store::{ControlOperationError, FileLayoutUpdate, FileScopeInPg, JournalTicket};
use std::sync::Arc;

/// One step in carrying out a control request (a command of the metadata plane). Most steps append
/// a record to the store's journal. `Install` and `Forget` only change this core's in-memory state.
#[derive(Clone, Debug)]
pub(crate) enum ControlRequestStep {
    Seal(FileScopeInPg, Generation),
    FlushDone(PgId, FlushCommitNotification),
    FlushAborted(FileScopeInPg, Generation),
    Layout(FileLayoutUpdate),
    /// Starts serving the inode's reads and writes under a new file layout: its backing S3 object
    /// and pending truncates. This step waits until the journal records of all earlier steps are
    /// durable.
    Install(InodeId, Arc<FileLayout>),
    /// Forgets a deleted inode's cached access grants and S3 object details (its file layout), so
    /// that no further read or write of the inode is served.
    Forget(InodeId),
    Drop(FileScopeInPg),
    EvictClean(Vec<InodeId>),
    TakeWindows(PgId, PgEpoch, Vec<DedupEntry>),
    Freeze(PgId, PgEpoch),
    ReleasePg(PgId, PgEpoch),
    DiscardPg(PgId, PgEpoch),
}

impl ControlRequestStep {
    /// Returns the inode and placement group that this step of a control request changes. `None` if
    /// the step doesn't apply to one inode in one placement group.
    fn file_scope(&self) -> Option<FileScopeInPg> {
        match self {
            ControlRequestStep::Seal(scope, _)
            | ControlRequestStep::FlushAborted(scope, _)
            | ControlRequestStep::Drop(scope) => Some(*scope),
            ControlRequestStep::FlushDone(pg, done) => {
                Some(FileScopeInPg { inode: done.inode, pg: *pg })
            }
            ControlRequestStep::Layout(update) => Some(update.file_scope),
            _ => None,
        }
    }

    /// Returns the message that replicates this change to the backups, and the placement group that
    /// the change belongs to. `None` if the change is not replicated.
    fn replication_op(&self) -> Option<(PgId, ReplicationOp)> {
        Some(match self {
            ControlRequestStep::Seal(scope, g) => (scope.pg, ReplicationOp::Seal(scope.inode, *g)),
            ControlRequestStep::FlushDone(pg, done) => (*pg, ReplicationOp::FlushDone(*done)),
            ControlRequestStep::FlushAborted(scope, g) => (scope.pg, ReplicationOp::FlushAborted(scope.inode, *g)),
            ControlRequestStep::Layout(u) => {
                let layout = ReplicationOp::Layout {
                    inode: u.file_scope.inode,
                    version: u.version,
                    content_id: u.backing_object.content_id,
                    object_valid_bytes: u.backing_object.object_valid_bytes,
                    truncates: u.truncates.clone(),
                };
                (u.file_scope.pg, layout)
            }
            ControlRequestStep::Drop(scope) => (scope.pg, ReplicationOp::Drop(scope.inode)),
            ControlRequestStep::TakeWindows(pg, _, entries) => (*pg, ReplicationOp::Windows(entries.clone())),
            ControlRequestStep::Freeze(pg, epoch) => (*pg, ReplicationOp::Freeze(*epoch)),
            ControlRequestStep::Install(..)
            | ControlRequestStep::Forget(_)
            | ControlRequestStep::EvictClean(_)
            // The removal of a whole placement group from this core (`ReleasePg`, `DiscardPg`) is
            // not replicated: the other members learn of it from the cluster map.
            | ControlRequestStep::ReleasePg(..)
            | ControlRequestStep::DiscardPg(..) => return None,
        })
    }
}

/// Says how to finish a request once all of its journal records are durable: which reply to send,
/// and what to do before that.
#[derive(Debug)]
pub(crate) enum ControlReplyKind {
    Done,
    Sealed(Vec<WriteGenerationSealRequest>),
    Present(Box<FileAccessGrant>),
    /// The last field is the `last_removal` of a request that keeps the range.
    Warm(Box<FileAccessGrant>, ebb_dataplane_protocol::ByteRange, super::warm::WarmKind),
}

#[derive(Debug)]
pub(crate) struct PendingControlRequest {
    reply_to: ReplyTo,
    steps: Vec<ControlRequestStep>,
    next_step_index: usize,
    /// The value of `Core::primary_terms_begun` when the request began. A different value later
    /// means that this core has since become primary of a placement group.
    primary_terms_begun_at_start: u64,
    /// The version of the cluster map that the metadata plane used to route the request to this
    /// core.
    routing_map_version: Option<MapVersion>,
    /// The number (journal ticket) of the newest journal record that this request has appended. The
    /// reply waits until that record is durable.
    last_journal_ticket: Option<JournalTicket>,
    reply_kind: ControlReplyKind,
    /// Whether all journal records that this control request has appended so far are durable.
    are_journal_records_durable: bool,
    /// The replicated changes that the reply waits for, by placement group. The reply is sent only
    /// when each group's backups have these changes, so that a failover can't undo what was
    /// acknowledged (R42).
    replication_waits: Vec<PgReplicationWait>,
}

/// Changes in one placement group that the backups must have before a control request is answered.
/// Valid only while this core stays the group's primary; `primary_term` identifies that period.
#[derive(Clone, Copy, Debug)]
struct PgReplicationWait {
    pg: PgId,
    primary_term: u64,
    replication_barrier: ReplicationBarrier,
}

impl<B: Buffer> Core<B> {
    pub(crate) fn run_control_request(
        &mut self,
        reply_to: ReplyTo,
        steps: Vec<ControlRequestStep>,
        finish: ControlReplyKind,
    ) {
        self.run_routed_control_request(None, reply_to, steps, finish);
    }

    pub(super) fn run_routed_control_request(
        &mut self,
        routing_version: Option<MapVersion>,
        reply_to: ReplyTo,
        steps: Vec<ControlRequestStep>,
        finish: ControlReplyKind,
    ) {
        let id = self.register_control_request(routing_version, reply_to, steps, finish);
        self.run_control_request_steps(id);
    }

    pub(super) fn register_control_request(
        &mut self,
        routing_version: Option<MapVersion>,
        reply_to: ReplyTo,
        steps: Vec<ControlRequestStep>,
        finish: ControlReplyKind,
    ) -> ControlRequestId {
        let id = ControlRequestId(self.io.next_task_or_io_id());
        let task = PendingControlRequest {
            reply_to,
            steps,
            next_step_index: 0,
            primary_terms_begun_at_start: self.primary_terms_begun,
            routing_map_version: routing_version,
            last_journal_ticket: None,
            reply_kind: finish,
            are_journal_records_durable: true,
            replication_waits: Vec::new(),
        };
        self.pending_control_requests.insert(id, task);
        id
    }

    /// Delays the reply to control request `id` until the backups have all changes from before this
    /// core last became primary. This applies to each placement group whose primary is this core.
    ///
    /// The request may be a retry of one that this core carried out earlier, for example before a
    /// restart. The retry then changes nothing here, but the backups may still lack the original
    /// change.
    pub(super) fn await_prior_terms_replication(&mut self, id: ControlRequestId) {
        let all = self.replication.primary_pgs_with_backups().into_iter().filter_map(|pg| {
            let replication_barrier = ReplicationBarrier::All(0);
            self.replication.last_mutation_blocking_barrier(pg, replication_barrier)?;
            let (primary_term, _) = self.replication.term_id_and_last_sequence(pg)?;
            Some(PgReplicationWait { pg, primary_term, replication_barrier })
        });
        let all: Vec<PgReplicationWait> = all.collect();
        if let Some(task) = self.pending_control_requests.get_mut(&id) {
            task.replication_waits.extend(all);
        }
    }

    /// Delays the reply to control request `id` until the backups have every change that this core
    /// has made so far in its current term as primary. This applies to each placement group whose
    /// primary is this core.
    pub(super) fn await_current_term_replication(&mut self, id: ControlRequestId) {
        let all = self.replication.primary_pgs_with_backups().into_iter().filter_map(|pg| {
            let (primary_term, newest) = self.replication.term_id_and_last_sequence(pg)?;
            Some(PgReplicationWait {
                pg,
                primary_term,
                replication_barrier: ReplicationBarrier::Since(newest),
            })
        });
        let all: Vec<PgReplicationWait> = all.collect();
        if let Some(task) = self.pending_control_requests.get_mut(&id) {
            task.replication_waits.extend(all);
        }
    }

    pub(super) fn run_control_request_steps(&mut self, id: ControlRequestId) {
        // Check again that the request was routed to the right core: the cluster map may have
        // changed while the request was waiting.
        let routing_version =
            self.pending_control_requests.get(&id).and_then(|task| task.routing_map_version);
        if routing_version.is_some_and(|v| self.map_view.did_any_primary_term_begin_after(v)) {
            let Some(task) = self.pending_control_requests.remove(&id) else { return };
            return self.refuse_for_stale_cluster_map(task.reply_to);
        }
        loop {
            let Some(task) = self.pending_control_requests.get(&id) else { return };
            let Some(step) = task.steps.get(task.next_step_index).cloned() else { break };
            if let ControlRequestStep::Install(inode, layout) = step {
                if !task.are_journal_records_durable {
                    // Don't serve the file's reads and writes with its new S3 object and truncates
                    // (its file layout) yet. This request's earlier journal records, such as those
                    // truncates, must be durable first. `on_control_request_durable` then resumes
                    // the request here.
                    return self.await_control_request_durable(id);
                }
                if task.primary_terms_begun_at_start != self.primary_terms_begun {
                    // While this request was waiting, this core became the primary of one more
                    // placement group. The file's truncates were not journaled for that new group.
                    // Reply `Busy`, so that the caller retries.
                    return self.refuse_control_request(id, RequestRefusal::BUSY);
                }
                self.grant_cache.insert_file_layout(inode, layout, self.map_view.map_version());
                self.mark_control_request_step_done(id, None);
                continue;
            }
            if step
                .file_scope()
                .is_some_and(|scope| self.replication.must_delay_file_mutations(scope, &self.store))
            {
                self.blocked_control_requests.push_back(id);
                return;
            }
            if let ControlRequestStep::FlushDone(pg, done) = &step
                && self
                    .replication
                    .must_await_file_backfill(FileScopeInPg { inode: done.inode, pg: *pg })
            {
                self.blocked_control_requests.push_back(id);
                return;
            }
            match self.execute_control_step(&step) {
                Ok(ticket) => {
                    self.replicate_step_to_backups(id, &step, ticket);
                    self.mark_control_request_step_done(id, ticket);
                }
                Err(ControlOperationError::Wait(wait)) => {
                    debug_assert!(can_retry_after_journal_batch(wait));
                    self.blocked_control_requests.push_back(id);
                    return;
                }
                Err(ControlOperationError::Failed) => {
                    return self.refuse_control_request(id, ReplyStatus::Io.into());
                }
                Err(e) => {
                    let Some(task) = self.pending_control_requests.remove(&id) else { return };
                    if matches!(task.reply_kind, ControlReplyKind::Present(_)) {
                        tracing::warn!(error = %e, "a layout was refused");
                        return self.io.refuse(task.reply_to, ReplyStatus::Internal);
                    }
                    let reply = ControlReply::Refused(e.to_string());
                    return self.send_control_reply(task.reply_to, &reply);
                }
            }
        }
        self.await_control_request_durable(id);
    }

    fn mark_control_request_step_done(
        &mut self,
        id: ControlRequestId,
        ticket: Option<JournalTicket>,
    ) {
        let Some(task) = self.pending_control_requests.get_mut(&id) else { return };
        task.next_step_index += 1;
        if ticket.is_some() {
            task.last_journal_ticket = task.last_journal_ticket.max(ticket);
            task.are_journal_records_durable = false;
        }
    }

    /// Makes the control request `id` wait until its newest journal record is durable. If all of
    /// its records are known to be durable already, finishes the request.
    fn await_control_request_durable(&mut self, id: ControlRequestId) {
        let Some(task) = self.pending_control_requests.get_mut(&id) else { return };
        match task.last_journal_ticket {
            // The last journal record that this request appended is durable already. That can
            // happen while the request is blocked on a later step. No durability notification will
            // come any more, so continue now.
            Some(ticket) if !task.are_journal_records_durable && self.store.is_durable(ticket) => {
                self.on_control_request_durable(id);
            }
            Some(ticket) if !task.are_journal_records_durable => {
                self.io.wait_until_durable(ticket, DurabilityWaiter::Control(id))
            }
            _ => self.finish_control_request(id),
        }
    }

    pub(crate) fn on_control_request_durable(&mut self, id: ControlRequestId) {
        let Some(task) = self.pending_control_requests.get_mut(&id) else { return };
        task.are_journal_records_durable = true;
        if task.next_step_index < task.steps.len() {
            self.run_control_request_steps(id);
        } else {
            self.finish_control_request(id);
        }
    }

    fn execute_control_step(
        &mut self,
        step: &ControlRequestStep,
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        match step {
            ControlRequestStep::Seal(scope, g) => self.store.seal_write_generation(*scope, *g),
            ControlRequestStep::FlushDone(pg, done) => self.store.record_flush_done(*pg, done),
            ControlRequestStep::FlushAborted(scope, g) => {
                self.store.record_flush_aborted(*scope, *g)
            }
            ControlRequestStep::Layout(update) => self.store.update_file_layout(update),
            ControlRequestStep::Install(..) => Ok(None),
            ControlRequestStep::Forget(inode) => {
                self.recently_dropped_inodes.insert(*inode, ());
                self.grant_cache.forget_inode(*inode);
                Ok(None)
            }
            ControlRequestStep::Drop(scope) => self.store.drop_inode_in_pg(*scope),
            ControlRequestStep::EvictClean(inodes) => self.store.evict_clean_data_of_inodes(inodes),
            ControlRequestStep::TakeWindows(pg, epoch, entries) => {
                self.store.import_pg_dedup_entries(*pg, *epoch, entries)
            }
            // Check the epoch again: the cluster map may have changed while the request was
            // waiting.
            ControlRequestStep::Freeze(pg, epoch) if self.map_view.epoch(*pg) != Some(*epoch) => {
                Err(ControlOperationError::Malformed("the group is in another epoch"))
            }
            ControlRequestStep::Freeze(pg, epoch) => self.store.freeze_pg_writes(*pg, *epoch),
            ControlRequestStep::ReleasePg(pg, epoch) => {
                let ticket = self.store.release_migrated_pg(*pg, *epoch)?;
                self.map_view.record_pg_migrated_away(*pg, *epoch);
                Ok(ticket)
            }
            // Check again that this core has not rejoined the placement group: the cluster map may
            // have changed while the request was waiting.
            ControlRequestStep::DiscardPg(pg, epoch)
                if self.map_view.is_local_core_member_since(*pg, *epoch) =>
            {
                Err(ControlOperationError::Malformed("the group came back"))
            }
            ControlRequestStep::DiscardPg(pg, epoch) => {
                let ticket = self.store.discard_pg(*pg, *epoch)?;
                self.map_view.record_pg_migrated_away(*pg, *epoch);
                Ok(ticket)
            }
        }
    }

    /// Replicates a change that control request `id` has just journaled (`step`) to the placement
    /// group's backups. The request's reply then waits until the backups have the change.
    fn replicate_step_to_backups(
        &mut self,
        id: ControlRequestId,
        step: &ControlRequestStep,
        ticket: Option<JournalTicket>,
    ) {
        let Some((pg, op)) = step.replication_op() else { return };
        if let Some(ticket) = ticket.filter(|_| self.replication.is_primary_with_backups(pg)) {
            self.run_as_pg_primary(|primary| {
                primary.replicate_mutation(pg, ticket, op, Vec::new())
            });
        }
        // Make the reply wait for the backups even if `step` changed nothing on this core. An
        // earlier attempt of the request may have made the change, and the backups may still lack
        // it.
        let Some((primary_term, newest)) = self.replication.term_id_and_last_sequence(pg) else {
            return;
        };
        let replication_barrier = match step {
            // This step updates one file's S3 object and pending truncates, as happens when the
            // file is opened. Wait until the backups have:
            // - all changes since this core became primary, up to this update
            // - this file's data from before this core became primary
            //
            // Don't wait for such older data of other files. Otherwise an open would wait until the
            // whole placement group is backfilled.
            ControlRequestStep::Layout(update) => {
                ReplicationBarrier::Inode(newest, update.file_scope.inode)
            }
            _ => ReplicationBarrier::All(newest),
        };
        if let Some(task) = self.pending_control_requests.get_mut(&id) {
            task.replication_waits.retain(|b| {
                b.pg != pg || !b.replication_barrier.is_implied_by(replication_barrier)
            });
            task.replication_waits.push(PgReplicationWait {
                pg,
                primary_term,
                replication_barrier,
            });
        }
    }

    /// Ends the pending control request `id`, and sends `refusal` as its reply.
    pub(crate) fn refuse_control_request(&mut self, id: ControlRequestId, refusal: RequestRefusal) {
        if let Some(task) = self.pending_control_requests.remove(&id) {
            self.io.refuse(task.reply_to, refusal);
        }
    }

    fn finish_control_request(&mut self, id: ControlRequestId) {
        if let Some(task) = self.pending_control_requests.get(&id) {
            let mut barriers = task.replication_waits.clone();
            while let Some(PgReplicationWait { pg, primary_term, replication_barrier }) =
                barriers.last().copied()
            {
                if self
                    .replication
                    .term_id_and_last_sequence(pg)
                    .is_none_or(|(now, _)| now != primary_term)
                {
                    // This core's term as the placement group's primary has ended since the request
                    // made its changes. So it is unknown whether all members have these changes.
                    // Make the caller retry with a newer cluster map.
                    return self.refuse_control_request(id, RequestRefusal::STALE_MAP);
                }
                if let Some(sequence) =
                    self.replication.last_mutation_blocking_barrier(pg, replication_barrier)
                {
                    if let Some(task) = self.pending_control_requests.get_mut(&id) {
                        task.replication_waits = barriers;
                    }
                    return self.wait_for_replication(
                        pg,
                        sequence,
                        vec![DurabilityWaiter::Control(id)],
                    );
                }
                // All backups of `pg` now have the changes that this entry was waiting for, and
                // that can't be undone. Remove the entry, so that it isn't checked again.
                barriers.pop();
            }
        }
        let Some(task) = self.pending_control_requests.remove(&id) else { return };
        debug_assert!(task.next_step_index == task.steps.len());
        match task.reply_kind {
            ControlReplyKind::Done => self.send_control_reply(task.reply_to, &ControlReply::Done),
            ControlReplyKind::Sealed(items) => {
                let sealed = items.iter().map(|item| self.build_inode_seal_reply(item)).collect();
                self.send_control_reply(task.reply_to, &ControlReply::Sealed(sealed));
            }
            ControlReplyKind::Present(grant) => {
                self.grant_cache.insert_grant(&grant);
                self.io.reply_ok(task.reply_to, Vec::new());
            }
            ControlReplyKind::Warm(grant, range, kind) => {
                self.handle_cache_warm_request(task.reply_to, *grant, range, kind)
            }
        }
    }

    fn build_inode_seal_reply(
        &self,
        item: &WriteGenerationSealRequest,
    ) -> WriteGenerationSealReply {
        // A flush to S3 begins with a seal request, whose reply lists the dirty ranges to upload.
        // The metadata leader may repeat that request after the flush has finished. The store has
        // then forgotten the flush, and the reply lists no ranges.
        let scopes = self.primary_file_scopes_of_inode(item.inode).into_iter();
        let (mut dirty_ranges, mut written_end_offset) = (Vec::new(), 0);
        for sealed in scopes
            .filter_map(|scope| self.store.sealed_dirty_ranges(scope, item.generation_to_seal))
        {
            dirty_ranges.extend(sealed.byte_ranges);
            written_end_offset = written_end_offset.max(sealed.written_end_offset);
        }
        dirty_ranges.sort_unstable_by_key(|e| e.start);
        WriteGenerationSealReply {
            inode: item.inode,
            sealed_generation: item.generation_to_seal,
            dirty_ranges,
            written_end_offset,
        }
    }

    /// Makes one more attempt to run each control request that is parked in
    /// `blocked_control_requests`. A request that still can't proceed is parked again.
    pub(crate) fn retry_blocked_control_requests(&mut self) {
        for _ in 0..self.blocked_control_requests.len() {
            let Some(id) = self.blocked_control_requests.pop_front() else { break };
            self.run_control_request_steps(id);
        }
    }

    /// Refuses all pending control requests with the status `Io`. Called after the on-device store
    /// has failed, when nothing can become durable any more.
    pub(crate) fn fail_all_control_requests(&mut self) {
        self.blocked_control_requests.clear();
        let mut ids: Vec<ControlRequestId> =
            self.pending_control_requests.keys().copied().collect();
        ids.sort_unstable();
        let refusal = RequestRefusal::with_retry_after(ReplyStatus::Io, BUSY_RETRY_AFTER_MS);
        for id in ids {
            self.refuse_control_request(id, refusal);
        }
    }
}
