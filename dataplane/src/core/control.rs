//! Requests of the metadata plane, and other requests that are journaled in steps.
//!
//! A control request becomes a list of [`Step`]s, which run in order. If the store makes a step
//! wait, the task is parked until the next journal batch. The task is answered when its last
//! journal record is durable; records become durable in order, so the earlier ones are durable too.
//! All steps are idempotent, so a repeated request simply runs again.

use super::pending::{ControlId, ReplyTo, WAIT_TIMEOUT_MS, Waiter};
use super::placement::Refusal;
use super::replica::lead::Barrier;
use super::upload::PutTask;
use super::write::waits_for_batch;
use super::{BUSY_RETRY_AFTER_MS, Buffer, Command, Core, PeerInfo};
use ebb_dataplane_protocol::control::{
    Control, ControlReply, DedupEntry, FlushDone, INODES_PER_REQUEST_MAX, SealItem, SealedItem,
};
use ebb_dataplane_protocol::replica::ReplicationOp;
use ebb_dataplane_protocol::{
    FileLayout, Generation, Grant, InodeId, MapVersion, PgEpoch, PgId, SignedGrant, Status, codec,
};
use ebb_store::{ControlError, LayoutUpdate, Scope, Ticket};
use std::sync::Arc;

/// One step of a control request: a record to journal, or an action between two records.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Seal(Scope, Generation),
    FlushDone(PgId, FlushDone),
    FlushAborted(Scope, Generation),
    Layout(LayoutUpdate),
    /// Makes this the file layout under which the inode's reads and writes are served. Runs when
    /// all earlier steps are durable.
    Install(InodeId, Arc<FileLayout>),
    /// Forgets the grants and the file layout of a deleted inode, so that no further request for it
    /// is served.
    Forget(InodeId),
    Drop(Scope),
    EvictClean(Vec<InodeId>),
    TakeWindows(PgId, PgEpoch, Vec<DedupEntry>),
    Freeze(PgId, PgEpoch),
    ReleasePg(PgId, PgEpoch),
    DiscardPg(PgId, PgEpoch, bool),
}

impl Step {
    /// The inode and placement group that the step changes.
    fn scope(&self) -> Option<Scope> {
        match self {
            Step::Seal(scope, _) | Step::FlushAborted(scope, _) | Step::Drop(scope) => Some(*scope),
            Step::FlushDone(pg, done) => Some(Scope { inode: done.inode, pg: *pg }),
            Step::Layout(update) => Some(update.scope),
            _ => None,
        }
    }

    /// Returns the message that replicates this step to the other members of its placement group,
    /// if the step is replicated.
    fn replication_message(&self) -> Option<(PgId, ReplicationOp)> {
        Some(match self {
            Step::Seal(scope, g) => (scope.pg, ReplicationOp::Seal(scope.inode, *g)),
            Step::FlushDone(pg, done) => (*pg, ReplicationOp::FlushDone(*done)),
            Step::FlushAborted(scope, g) => (scope.pg, ReplicationOp::FlushAborted(scope.inode, *g)),
            Step::Layout(u) => {
                let layout = ReplicationOp::Layout {
                    inode: u.scope.inode,
                    version: u.version,
                    content: u.base.content,
                    valid_bytes: u.base.valid_bytes,
                    truncates: u.truncates.clone(),
                };
                (u.scope.pg, layout)
            }
            Step::Drop(scope) => (scope.pg, ReplicationOp::Drop(scope.inode)),
            Step::TakeWindows(pg, _, entries) => (*pg, ReplicationOp::Windows(entries.clone())),
            Step::Freeze(pg, epoch) => (*pg, ReplicationOp::Freeze(*epoch)),
            Step::Install(..)
            | Step::Forget(_)
            | Step::EvictClean(_)
            // Releasing or discarding a placement group is not replicated: the other members learn
            // of it from the cluster map.
            | Step::ReleasePg(..)
            | Step::DiscardPg(..) => return None,
        })
    }
}

/// What to do and reply once all steps of a control request are durable.
#[derive(Debug)]
pub(crate) enum ReplyKind {
    Done,
    Sealed(Vec<SealItem>),
    Present(Box<Grant>),
    Warm(Box<Grant>, ebb_dataplane_protocol::ByteRange),
}

#[derive(Debug)]
pub(crate) struct ControlTask {
    reply_to: ReplyTo,
    steps: Vec<Step>,
    next_step: usize,
    /// The value of `Core::primary_terms_begun` when the task began. A different value later means
    /// that this core has since become primary of a placement group.
    primary_terms_at_start: u64,
    /// The version of the cluster map that the metadata plane used to route the request to this
    /// core.
    routing_map_version: Option<MapVersion>,
    /// The journal ticket of the newest record that the task's steps appended.
    newest_ticket: Option<Ticket>,
    reply_kind: ReplyKind,
    /// Whether all journal records that the task appended so far are durable.
    is_durable: bool,
    /// The mutations that all members of their placement groups must have before the reply is sent
    /// (R42).
    barriers: Vec<AwaitedMutations>,
}

/// The mutations of one placement group that its other members must have before a reply is sent.
/// Valid only while the primary term `term` lasts.
#[derive(Clone, Copy, Debug)]
struct AwaitedMutations {
    pg: PgId,
    term: u64,
    barrier: Barrier,
}

/// A request that waits for a newer cluster map.
#[derive(Debug)]
pub(crate) struct RequestAwaitingMap {
    needed_map_version: MapVersion,
    reply_to: ReplyTo,
    /// The client, if the request presents a grant. `None`: the request is a control request.
    peer: Option<PeerInfo>,
    body: Vec<u8>,
    parked_at_ms: u64,
}

/// Whether a request only reads stats. Operators' tools may send such a request, too.
pub(crate) fn is_stats_request(body: &[u8]) -> bool {
    matches!(codec::decode(body), Ok(Control::Stats))
}

impl<B: Buffer> Core<B> {
    pub(crate) fn handle_control_request(&mut self, reply_to: ReplyTo, body: &[u8]) {
        let Ok(control) = codec::decode::<Control>(body) else {
            return self.io.refuse(reply_to, Refusal::of(Status::BadRequest));
        };
        let count = match &control {
            Control::Seal(_, v) => v.len(),
            Control::PutObjects(v) => v.len(),
            Control::FlushDone(_, v) => v.len(),
            Control::FlushAborted(_, v) => v.len(),
            Control::ApplyLayouts(v) => v.len(),
            Control::DropInodes(_, v) | Control::EvictClean(v) => v.len(),
            _ => 1,
        };
        if count > INODES_PER_REQUEST_MAX {
            return self.io.refuse(reply_to, Refusal::of(Status::BadRequest));
        }
        let by_map = match &control {
            Control::Seal(v, _)
            | Control::FlushDone(v, _)
            | Control::FlushAborted(v, _)
            | Control::AwaitMap(v)
            | Control::DropInodes(v, _) => Some(*v),
            _ => None,
        };
        if let Some(v) = by_map.filter(|v| self.placement.version() < *v) {
            return self.await_map(v, reply_to, None, body);
        }
        // Don't drop a placement group's data before this core has a cluster map, as after a
        // restart. The request may be outdated: this core may have become a member again since,
        // even an in-sync one (R45).
        if let Control::ReleasePg(pg, epoch) | Control::DiscardPg(pg, epoch, _) = &control {
            let followed = self.placement.backup_role(*pg).map(|(known, ..)| known);
            let known = followed.or_else(|| self.replication.primary_epoch(*pg));
            if self.placement.map().is_none() {
                return self.await_map(MapVersion(1), reply_to, None, body);
            }
            // Also wait for a newer cluster map if this core's map is older than the request and
            // still lists this core as a member. A backup would go on getting mutations that build
            // upon the dropped data. A primary would copy its empty state to members with the same
            // old map, and they would drop the data too.
            if known.is_some_and(|known| known < *epoch) {
                let next = MapVersion(self.placement.version().0 + 1);
                return self.await_map(next, reply_to, None, body);
            }
        }
        // A freeze or yield is valid only in the placement group's epoch that it names. If this
        // core's epoch is older, wait for a newer cluster map. If it is newer, the placement
        // group's move to other nodes was given up, so refuse.
        if let Control::Freeze(pg, epoch) | Control::Yield(pg, epoch) = &control {
            let known = self.placement.epoch(*pg).unwrap_or_default();
            if known < *epoch {
                let next = MapVersion(self.placement.version().0 + 1);
                return self.await_map(next, reply_to, None, body);
            }
            if known > *epoch {
                let text = format!("group {pg} is already in epoch {known}");
                return self.send_control_reply(reply_to, &ControlReply::Refused(text));
            }
        }
        if by_map.is_some_and(|v| self.placement.any_term_began_after(v)) {
            return self.refuse_old_map(reply_to);
        }
        match control {
            Control::Seal(_, items) => {
                let mut steps = Vec::with_capacity(items.len());
                for item in &items {
                    let scopes = self.scopes_to_fence(item.inode, item.alloc_limit);
                    steps.extend(scopes.into_iter().map(|s| Step::Seal(s, item.generation)));
                }
                self.run_routed_control(by_map, reply_to, steps, ReplyKind::Sealed(items));
            }
            Control::PutObjects(items) => self.put_objects(PutTask::new(reply_to, items)),
            Control::UploadPart(part) => self.upload_part(reply_to, part),
            Control::FlushDone(_, items) => {
                let steps = items.into_iter().flat_map(|done| {
                    let scopes = self.scopes_led_here(done.inode);
                    scopes.into_iter().map(move |s| Step::FlushDone(s.pg, done))
                });
                let steps = steps.collect();
                self.run_routed_control(by_map, reply_to, steps, ReplyKind::Done);
            }
            Control::FlushAborted(_, items) => {
                let steps = items.into_iter().flat_map(|(inode, g)| {
                    let scopes = self.scopes_led_here(inode);
                    scopes.into_iter().map(move |s| Step::FlushAborted(s, g))
                });
                let steps = steps.collect();
                self.run_routed_control(by_map, reply_to, steps, ReplyKind::Done);
            }
            Control::ApplyLayouts(grants) => self.apply_layouts(reply_to, &grants, body),
            Control::DropInodes(_, inodes) => {
                let again = inodes.iter().any(|inode| self.dropped_inodes.peek(inode).is_some());
                let steps = inodes.into_iter().flat_map(|inode| {
                    let scopes = self.store.scopes(inode).into_iter();
                    let scopes = scopes.filter(|s| self.placement.backup_role(s.pg).is_none());
                    let scopes = scopes.map(Step::Drop);
                    std::iter::once(Step::Forget(inode)).chain(scopes)
                });
                let steps = steps.collect();
                let id = self.begin_control(by_map, reply_to, steps, ReplyKind::Done);
                // An earlier attempt may have dropped the inode here but not yet on all members.
                // The core then no longer knows the inode's placement groups, so the reply waits
                // for the members of all placement groups that this core leads.
                self.await_earlier_terms(id);
                if again {
                    self.await_current_terms(id);
                }
                self.run_steps(id);
            }
            Control::EvictClean(inodes) => {
                self.run_control(reply_to, vec![Step::EvictClean(inodes)], ReplyKind::Done);
            }
            Control::Freeze(pg, epoch) => {
                self.run_control(reply_to, vec![Step::Freeze(pg, epoch)], ReplyKind::Done);
            }
            Control::Yield(pg, epoch) => {
                self.placement.record_release(pg, PgEpoch(epoch.0.saturating_add(1)));
                self.send_control_reply(reply_to, &ControlReply::Done);
            }
            Control::ReleasePg(pg, epoch) => {
                self.run_control(reply_to, vec![Step::ReleasePg(pg, epoch)], ReplyKind::Done);
            }
            Control::DiscardPg(pg, epoch, _) if self.placement.is_member_since(pg, epoch) => {
                let text = format!("this core is a member of group {pg}, by its map");
                self.send_control_reply(reply_to, &ControlReply::Refused(text));
            }
            Control::DiscardPg(pg, epoch, was_in_sync) => {
                let step = Step::DiscardPg(pg, epoch, was_in_sync);
                self.run_control(reply_to, vec![step], ReplyKind::Done);
            }
            Control::Windows(pg, epoch, after) => {
                let reply = match self.store.windows(pg, epoch, after) {
                    Ok(entries) => ControlReply::Windows(entries),
                    Err(e) => ControlReply::Refused(e.to_string()),
                };
                self.send_control_reply(reply_to, &reply);
            }
            Control::TakeWindows(pg, epoch, entries) => {
                let step = Step::TakeWindows(pg, epoch, entries);
                self.run_control(reply_to, vec![step], ReplyKind::Done);
            }
            Control::AwaitMap(_) => self.send_control_reply(reply_to, &ControlReply::Done),
            Control::PgStatus(pg) => {
                let held = self.store.pg_status(pg);
                self.send_control_reply(reply_to, &ControlReply::Pg(held));
            }
            Control::Warm(grant, range) => {
                let Some(grant) = self.verify_meta_grant(&grant, None) else {
                    return self.io.refuse(reply_to, Refusal::of(Status::Forbidden));
                };
                if self.placement.version() < grant.min_map_version {
                    return self.await_map(grant.min_map_version, reply_to, None, body);
                }
                match self.layout_steps(&grant) {
                    Err(refusal) => self.io.refuse(reply_to, refusal),
                    Ok(steps) => {
                        self.run_control(reply_to, steps, ReplyKind::Warm(Box::new(grant), range));
                    }
                }
            }
            Control::UsageScan(at) => {
                let page = self.store.usage_scan(at);
                self.send_control_reply(reply_to, &ControlReply::UsageScan(page));
            }
            Control::FileUsage(inode, content, from) => {
                let groups = &self.placement;
                let leads = |at| {
                    groups.pg_of(inode, at).is_some_and(|pg| groups.entry_if_primary(pg).is_some())
                };
                let (file, next) = self.store.file_usage(inode, content, from, leads);
                self.send_control_reply(reply_to, &ControlReply::FileUsage(file, next));
            }
            Control::Stats => {
                let stats = self.current_stats();
                self.send_control_reply(reply_to, &ControlReply::Stats(stats));
            }
        }
    }

    fn apply_layouts(&mut self, reply_to: ReplyTo, grants: &[SignedGrant], body: &[u8]) {
        let mut steps = Vec::with_capacity(grants.len());
        for signed in grants {
            let Some(grant) = self.verify_meta_grant(signed, None) else {
                return self.io.refuse(reply_to, Refusal::of(Status::Forbidden));
            };
            if self.placement.version() < grant.min_map_version {
                return self.await_map(grant.min_map_version, reply_to, None, body);
            }
            // A layout that is not newer, or whose inode is gone, changes nothing. But the reply
            // must still wait: a client may have presented the same layout just now, and its effect
            // may not be durable or replicated yet.
            match self.layout_steps(&grant) {
                Ok(more) if !more.is_empty() => steps.extend(more),
                Ok(_) | Err(_) => steps.extend(self.known_layout_steps(&grant)),
            }
        }
        self.run_control(reply_to, steps, ReplyKind::Done);
    }

    pub(crate) fn send_control_reply(&mut self, reply_to: ReplyTo, reply: &ControlReply) {
        self.io.reply(reply_to, Status::Ok, codec::encode(reply));
    }

    /// Refuses a request that was routed by an old cluster map, because one of its placement groups
    /// may have another primary by now. The metadata plane sends it again, by a newer map.
    fn refuse_old_map(&mut self, reply_to: ReplyTo) {
        let text = "a group has changed its primary since that map".to_owned();
        self.send_control_reply(reply_to, &ControlReply::Refused(text));
    }

    pub(crate) fn run_control(&mut self, reply_to: ReplyTo, steps: Vec<Step>, finish: ReplyKind) {
        self.run_routed_control(None, reply_to, steps, finish);
    }

    fn run_routed_control(
        &mut self,
        by_map: Option<MapVersion>,
        reply_to: ReplyTo,
        steps: Vec<Step>,
        finish: ReplyKind,
    ) {
        let id = self.begin_control(by_map, reply_to, steps, finish);
        self.run_steps(id);
    }

    fn begin_control(
        &mut self,
        by_map: Option<MapVersion>,
        reply_to: ReplyTo,
        steps: Vec<Step>,
        finish: ReplyKind,
    ) -> ControlId {
        let id = ControlId(self.io.next_id());
        let task = ControlTask {
            reply_to,
            steps,
            next_step: 0,
            primary_terms_at_start: self.primary_terms_begun,
            routing_map_version: by_map,
            newest_ticket: None,
            reply_kind: finish,
            is_durable: true,
            barriers: Vec::new(),
        };
        self.control_tasks.insert(id, task);
        id
    }

    /// Makes a control request's reply wait until all members of the placement groups led here have
    /// the mutations from before this core became primary. The core may have carried out the
    /// request before a restart or in an earlier primary term, and not remember it.
    fn await_earlier_terms(&mut self, id: ControlId) {
        let all = self.replication.led_groups().into_iter().filter_map(|pg| {
            let barrier = Barrier::All(0);
            self.replication.open_op_within(pg, barrier)?;
            let (term, _) = self.replication.newest_op(pg)?;
            Some(AwaitedMutations { pg, term, barrier })
        });
        let all: Vec<AwaitedMutations> = all.collect();
        if let Some(task) = self.control_tasks.get_mut(&id) {
            task.barriers.extend(all);
        }
    }

    /// Makes a control request's reply wait, in each placement group that this core leads, until
    /// all members have every mutation of the current primary term so far.
    fn await_current_terms(&mut self, id: ControlId) {
        let all = self.replication.led_groups().into_iter().filter_map(|pg| {
            let (term, newest) = self.replication.newest_op(pg)?;
            Some(AwaitedMutations { pg, term, barrier: Barrier::Since(newest) })
        });
        let all: Vec<AwaitedMutations> = all.collect();
        if let Some(task) = self.control_tasks.get_mut(&id) {
            task.barriers.extend(all);
        }
    }

    fn run_steps(&mut self, id: ControlId) {
        // Check again that the request was routed to the right core: the cluster map may have
        // changed while a step waited.
        let by_map = self.control_tasks.get(&id).and_then(|task| task.routing_map_version);
        if by_map.is_some_and(|v| self.placement.any_term_began_after(v)) {
            let Some(task) = self.control_tasks.remove(&id) else { return };
            return self.refuse_old_map(task.reply_to);
        }
        loop {
            let Some(task) = self.control_tasks.get(&id) else { return };
            let Some(step) = task.steps.get(task.next_step).cloned() else { break };
            if let Step::Install(inode, layout) = step {
                if !task.is_durable {
                    // Install the file layout only after the earlier steps are durable. The task
                    // resumes at this step when they are.
                    return self.await_ticket(id);
                }
                if task.primary_terms_at_start != self.primary_terms_begun {
                    // This core became primary of a placement group after the task began, and the
                    // layout was not journaled in that group. Make the caller retry.
                    let Some(task) = self.control_tasks.remove(&id) else { return };
                    return self
                        .io
                        .refuse(task.reply_to, Refusal::after(Status::Busy, BUSY_RETRY_AFTER_MS));
                }
                self.grants.install_layout(inode, layout, self.placement.version());
                self.record_step_done(id, None);
                continue;
            }
            if step
                .scope()
                .is_some_and(|scope| self.replication.must_delay_mutations(scope, &self.store))
            {
                self.parked_controls.push_back(id);
                return;
            }
            if let Step::FlushDone(pg, done) = &step
                && self.replication.awaits_copies(Scope { inode: done.inode, pg: *pg })
            {
                self.parked_controls.push_back(id);
                return;
            }
            match self.execute_step(&step) {
                Ok(ticket) => {
                    self.replicate_step(id, &step, ticket);
                    self.record_step_done(id, ticket);
                }
                Err(ControlError::Wait(wait)) => {
                    debug_assert!(waits_for_batch(wait));
                    self.parked_controls.push_back(id);
                    return;
                }
                Err(e) => {
                    let Some(task) = self.control_tasks.remove(&id) else { return };
                    return match e {
                        ControlError::Failed => {
                            self.io.refuse(task.reply_to, Refusal::of(Status::Io));
                        }
                        e => match task.reply_kind {
                            ReplyKind::Present(_) => {
                                tracing::warn!(error = %e, "a layout was refused");
                                self.io.refuse(task.reply_to, Refusal::of(Status::Internal));
                            }
                            _ => {
                                let text = e.to_string();
                                self.send_control_reply(
                                    task.reply_to,
                                    &ControlReply::Refused(text),
                                );
                            }
                        },
                    };
                }
            }
        }
        self.await_ticket(id);
    }

    fn record_step_done(&mut self, id: ControlId, ticket: Option<Ticket>) {
        let Some(task) = self.control_tasks.get_mut(&id) else { return };
        task.next_step += 1;
        if ticket.is_some() {
            task.newest_ticket = task.newest_ticket.max(ticket);
            task.is_durable = false;
        }
    }

    /// Makes a control task wait until its newest journal record is durable, or finishes the task
    /// if nothing is pending.
    fn await_ticket(&mut self, id: ControlId) {
        let Some(task) = self.control_tasks.get_mut(&id) else { return };
        match task.newest_ticket {
            // The task's newest journal record may have become durable while a later step was
            // parked. No notification would come then, so continue now.
            Some(ticket) if !task.is_durable && self.store.is_durable(ticket) => {
                self.on_control_durable(id);
            }
            Some(ticket) if !task.is_durable => self.io.wait_ticket(ticket, Waiter::Control(id)),
            _ => self.finish_control(id),
        }
    }

    pub(crate) fn on_control_durable(&mut self, id: ControlId) {
        let Some(task) = self.control_tasks.get_mut(&id) else { return };
        task.is_durable = true;
        if task.next_step < task.steps.len() {
            self.run_steps(id);
        } else {
            self.finish_control(id);
        }
    }

    fn execute_step(&mut self, step: &Step) -> Result<Option<Ticket>, ControlError> {
        match step {
            Step::Seal(scope, g) => self.store.seal(*scope, *g),
            Step::FlushDone(pg, done) => self.store.flush_done(*pg, done),
            Step::FlushAborted(scope, g) => self.store.flush_aborted(*scope, *g),
            Step::Layout(update) => self.store.apply_layout(update),
            Step::Install(..) => Ok(None),
            Step::Forget(inode) => {
                self.dropped_inodes.insert(*inode, ());
                self.grants.forget_inode(*inode);
                Ok(None)
            }
            Step::Drop(scope) => self.store.drop_inode(*scope),
            Step::EvictClean(inodes) => self.store.evict_clean(inodes),
            Step::TakeWindows(pg, epoch, entries) => self.store.take_windows(*pg, *epoch, entries),
            // Check the epoch again: the cluster map may have changed while the step waited.
            Step::Freeze(pg, epoch) if self.placement.epoch(*pg) != Some(*epoch) => {
                Err(ControlError::Malformed("the group is in another epoch"))
            }
            Step::Freeze(pg, epoch) => self.store.freeze(*pg, *epoch),
            Step::ReleasePg(pg, epoch) => {
                let ticket = self.store.release_pg(*pg, *epoch)?;
                self.placement.record_release(*pg, *epoch);
                self.record_group_release(*pg);
                Ok(ticket)
            }
            // Check the membership again: the cluster map may have changed while the step waited.
            Step::DiscardPg(pg, epoch, _) if self.placement.is_member_since(*pg, *epoch) => {
                Err(ControlError::Malformed("the group came back"))
            }
            Step::DiscardPg(pg, epoch, was_in_sync) => {
                let ticket = self.store.discard_pg(*pg, *epoch, *was_in_sync)?;
                self.placement.record_release(*pg, *epoch);
                self.record_group_release(*pg);
                Ok(ticket)
            }
        }
    }

    /// Sends a completed step of a control request to the other members of its placement group, and
    /// makes the reply wait for them.
    fn replicate_step(&mut self, id: ControlId, step: &Step, ticket: Option<Ticket>) {
        let Some((pg, ship)) = step.replication_message() else { return };
        if let Some(ticket) = ticket.filter(|_| self.replication.leads(pg)) {
            self.with_primary(|primary| primary.ship(pg, ticket, ship, Vec::new()));
        }
        // The reply waits even if the step changed nothing: the members may still lack the mutation
        // from an earlier attempt.
        let Some((term, newest)) = self.replication.newest_op(pg) else { return };
        let barrier = match step {
            // A file layout update waits only for this term's mutations up to itself, and for its
            // own inode's mutations from earlier primary terms. So opening a file does not wait
            // until the whole placement group is copied to a member.
            Step::Layout(update) => Barrier::Inode(newest, update.scope.inode),
            _ => Barrier::All(newest),
        };
        if let Some(task) = self.control_tasks.get_mut(&id) {
            task.barriers.retain(|b| b.pg != pg || !b.barrier.is_within(barrier));
            task.barriers.push(AwaitedMutations { pg, term, barrier });
        }
    }

    /// Ends a control task, and sends `refusal` as its reply.
    pub(crate) fn refuse_control(&mut self, id: ControlId, refusal: Refusal) {
        if let Some(task) = self.control_tasks.remove(&id) {
            self.io.refuse(task.reply_to, refusal);
        }
    }

    fn finish_control(&mut self, id: ControlId) {
        if let Some(task) = self.control_tasks.get(&id) {
            let mut barriers = task.barriers.clone();
            while let Some(AwaitedMutations { pg, term, barrier }) = barriers.last().copied() {
                if self.replication.newest_op(pg).is_none_or(|(now, _)| now != term) {
                    // The primary term in which the steps ran has ended, so it is unknown whether
                    // all members have the steps. Make the caller retry with a newer cluster map.
                    let stale =
                        Refusal { needs_map_refresh: true, ..Refusal::of(Status::StaleEpoch) };
                    return self.refuse_control(id, stale);
                }
                if let Some(number) = self.replication.open_op_within(pg, barrier) {
                    if let Some(task) = self.control_tasks.get_mut(&id) {
                        task.barriers = barriers;
                    }
                    return self.wait_for_replication(pg, number, vec![Waiter::Control(id)]);
                }
                // All members have these mutations and will keep them, so this condition need not
                // be checked again.
                barriers.pop();
            }
        }
        let Some(task) = self.control_tasks.remove(&id) else { return };
        debug_assert!(task.next_step == task.steps.len());
        match task.reply_kind {
            ReplyKind::Done => self.send_control_reply(task.reply_to, &ControlReply::Done),
            ReplyKind::Sealed(items) => {
                let sealed = items.iter().map(|item| self.sealed_item(item)).collect();
                self.send_control_reply(task.reply_to, &ControlReply::Sealed(sealed));
            }
            ReplyKind::Present(grant) => {
                self.grants.install_grant(&grant);
                self.io.reply(task.reply_to, Status::Ok, Vec::new());
            }
            ReplyKind::Warm(grant, range) => self.warm(task.reply_to, *grant, range),
        }
    }

    /// Returns the (inode, placement group) pairs for which the store has state and this core is
    /// the primary. Groups in which this core is a backup are left out, because their mutations
    /// come in order from their primary (R41). Leftover data of other groups is left out too: a
    /// flush's result would mark data as clean that other cores have overwritten.
    pub(crate) fn scopes_led_here(&self, inode: InodeId) -> Vec<Scope> {
        let mut scopes = self.store.scopes(inode);
        scopes.retain(|s| self.placement.epoch_if_primary(s.pg).is_some());
        scopes
    }

    /// Returns the (inode, placement group) pairs in which a seal or truncate must be journaled:
    /// each group led here that already knows the inode, or that may get the file's data below byte
    /// `limit`.
    pub(crate) fn scopes_to_fence(&self, inode: InodeId, limit: u64) -> Vec<Scope> {
        let mut scopes = self.scopes_led_here(inode);
        let held = self.placement.led_groups_of_file(inode, limit);
        scopes.extend(held.into_iter().map(|pg| Scope { inode, pg }));
        scopes.sort_unstable();
        scopes.dedup();
        scopes
    }

    /// Parks a request until this core has cluster map `version`. Only that map tells which
    /// placement groups the request applies to.
    pub(crate) fn await_map(
        &mut self,
        version: MapVersion,
        reply_to: ReplyTo,
        peer: Option<PeerInfo>,
        body: &[u8],
    ) {
        self.io.commands.push(Command::RefreshMap);
        let (since_ms, body) = (self.now_ms, body.to_vec());
        self.requests_awaiting_map.push_back(RequestAwaitingMap {
            needed_map_version: version,
            reply_to,
            peer,
            body,
            parked_at_ms: since_ms,
        });
    }

    /// Resumes the parked requests whose required cluster map has now arrived.
    pub(crate) fn resume_map_waiters(&mut self) {
        for waiting in std::mem::take(&mut self.requests_awaiting_map) {
            if self.placement.version() < waiting.needed_map_version {
                self.requests_awaiting_map.push_back(waiting);
                continue;
            }
            match waiting.peer {
                Some(peer) => self.handle_present_grant(waiting.reply_to, peer, &waiting.body),
                None => self.handle_control_request(waiting.reply_to, &waiting.body),
            }
        }
    }

    pub(crate) fn expire_map_waiters(&mut self) {
        while let Some(first) = self.requests_awaiting_map.front()
            && self.now_ms >= first.parked_at_ms.saturating_add(WAIT_TIMEOUT_MS)
        {
            let reply_to = first.reply_to;
            self.requests_awaiting_map.pop_front();
            self.io.refuse(reply_to, Refusal::after(Status::Busy, BUSY_RETRY_AFTER_MS));
        }
    }

    fn sealed_item(&self, item: &SealItem) -> SealedItem {
        // If the metadata leader repeats a seal after the flush is done, the store no longer has
        // the seal, and the result lists no dirty data.
        let scopes = self.scopes_led_here(item.inode).into_iter();
        let (mut extents, mut written_end_offset) = (Vec::new(), 0);
        for sealed in scopes.filter_map(|scope| self.store.sealed(scope, item.generation)) {
            extents.extend(sealed.extents);
            written_end_offset = written_end_offset.max(sealed.high_water);
        }
        extents.sort_unstable_by_key(|e| e.start);
        SealedItem { inode: item.inode, generation: item.generation, extents, written_end_offset }
    }

    /// Retries once each control task whose current step had to wait.
    pub(crate) fn retry_controls(&mut self) {
        for _ in 0..self.parked_controls.len() {
            let Some(id) = self.parked_controls.pop_front() else { break };
            self.run_steps(id);
        }
    }

    /// Refuses all control tasks with `Io`. Called after the store has failed, when nothing can
    /// become durable any more.
    pub(crate) fn fail_controls(&mut self) {
        self.parked_controls.clear();
        let mut ids: Vec<ControlId> = self.control_tasks.keys().copied().collect();
        ids.sort_unstable();
        for id in ids {
            if let Some(task) = self.control_tasks.remove(&id) {
                self.io.refuse(task.reply_to, Refusal::after(Status::Io, BUSY_RETRY_AFTER_MS));
            }
        }
    }
}
