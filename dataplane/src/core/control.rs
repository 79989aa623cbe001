//! Requests of the metadata plane, and other requests that are journaled in steps.
//!
//! A control request becomes a list of [`Step`]s, which run in order. If the store makes a step
//! wait, the task is parked until the next journal batch. The task is answered when its last
//! journal record is durable; records become durable in order, so the earlier ones are durable too.
//! All steps are idempotent, so a repeated request simply runs again.

use super::placement::Refusal;
use super::replica::lead::Barrier;
use super::upload::PutTask;
use super::write::waits_for_batch;
use super::{Buffer, Command, Core, PeerInfo, RETRY_BUSY_MS, ReplyTo, WAIT_TIMEOUT_MS, Waiter};
use ebb_dataplane_protocol::control::{
    BATCH_MAX, Control, ControlReply, FlushDone, SealItem, SealedItem, WindowEntry,
};
use ebb_dataplane_protocol::replica::Ship;
use ebb_dataplane_protocol::{
    FileLayout, Generation, Grant, InodeId, MapVersion, PgEpoch, PgId, SignedGrant, Status, codec,
};
use ebb_store::{ControlError, LayoutUpdate, Scope, Ticket};
use std::sync::Arc;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct ControlId(u64);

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
    TakeWindows(PgId, PgEpoch, Vec<WindowEntry>),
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
    fn ship(&self) -> Option<(PgId, Ship)> {
        Some(match self {
            Step::Seal(scope, g) => (scope.pg, Ship::Seal(scope.inode, *g)),
            Step::FlushDone(pg, done) => (*pg, Ship::FlushDone(*done)),
            Step::FlushAborted(scope, g) => (scope.pg, Ship::FlushAborted(scope.inode, *g)),
            Step::Layout(u) => {
                let layout = Ship::Layout {
                    inode: u.scope.inode,
                    version: u.version,
                    content: u.base.content,
                    valid_bytes: u.base.valid_bytes,
                    truncates: u.truncates.clone(),
                };
                (u.scope.pg, layout)
            }
            Step::Drop(scope) => (scope.pg, Ship::Drop(scope.inode)),
            Step::TakeWindows(pg, _, entries) => (*pg, Ship::Windows(entries.clone())),
            Step::Freeze(pg, epoch) => (*pg, Ship::Freeze(*epoch)),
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
pub(crate) enum Finish {
    Done,
    Sealed(Vec<SealItem>),
    Present(Box<Grant>),
    Warm(Box<Grant>, ebb_dataplane_protocol::ByteRange),
}

#[derive(Debug)]
pub(crate) struct ControlTask {
    reply_to: ReplyTo,
    steps: Vec<Step>,
    next: usize,
    /// The value of `Core::primary_terms_begun` when the task began. A different value later means
    /// that this core has since become primary of a placement group.
    terms_begun: u64,
    /// The version of the cluster map that the metadata plane used to route the request to this
    /// core.
    by_map: Option<MapVersion>,
    /// The journal ticket of the newest record that the task's steps appended.
    ticket: Option<Ticket>,
    finish: Finish,
    /// Whether all journal records that the task appended so far are durable.
    durable: bool,
    /// The mutations that all members of their placement groups must have before the reply is sent
    /// (R42).
    barriers: Vec<Awaited>,
}

/// The mutations of one placement group that its other members must have before a reply is sent.
/// Valid only while the primary term `term` lasts.
#[derive(Clone, Copy, Debug)]
struct Awaited {
    pg: PgId,
    term: u64,
    barrier: Barrier,
}

/// A request that waits for a newer cluster map.
#[derive(Debug)]
pub(crate) struct AwaitsMap {
    version: MapVersion,
    reply_to: ReplyTo,
    /// The client, if the request presents a grant. `None`: the request is a control request.
    peer: Option<PeerInfo>,
    body: Vec<u8>,
    since_ms: u64,
}

/// Whether a request only reads stats. Operators' tools may send such a request, too.
pub(crate) fn is_stats_request(body: &[u8]) -> bool {
    matches!(codec::decode(body), Ok(Control::Stats))
}

impl<B: Buffer> Core<B> {
    pub(crate) fn control(&mut self, reply_to: ReplyTo, body: &[u8]) {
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
        if count > BATCH_MAX {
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
            let followed = self.placement.followed(*pg).map(|(known, ..)| known);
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
                return self.control_reply(reply_to, &ControlReply::Refused(text));
            }
        }
        if by_map.is_some_and(|v| self.placement.any_term_began_after(v)) {
            return self.refuse_old_map(reply_to);
        }
        match control {
            Control::Seal(_, items) => {
                let mut steps = Vec::with_capacity(items.len());
                for item in &items {
                    let scopes = self.scopes_below(item.inode, item.alloc_limit);
                    steps.extend(scopes.into_iter().map(|s| Step::Seal(s, item.generation)));
                }
                self.run_by_map(by_map, reply_to, steps, Finish::Sealed(items));
            }
            Control::PutObjects(items) => self.put_objects(PutTask::new(reply_to, items)),
            Control::UploadPart(part) => self.upload_part(reply_to, part),
            Control::FlushDone(_, items) => {
                let steps = items.into_iter().flat_map(|done| {
                    let scopes = self.own_scopes(done.inode);
                    scopes.into_iter().map(move |s| Step::FlushDone(s.pg, done))
                });
                let steps = steps.collect();
                self.run_by_map(by_map, reply_to, steps, Finish::Done);
            }
            Control::FlushAborted(_, items) => {
                let steps = items.into_iter().flat_map(|(inode, g)| {
                    let scopes = self.own_scopes(inode);
                    scopes.into_iter().map(move |s| Step::FlushAborted(s, g))
                });
                let steps = steps.collect();
                self.run_by_map(by_map, reply_to, steps, Finish::Done);
            }
            Control::ApplyLayouts(grants) => self.apply_layouts(reply_to, &grants, body),
            Control::DropInodes(_, inodes) => {
                let again = inodes.iter().any(|inode| self.dropped.peek(inode).is_some());
                let steps = inodes.into_iter().flat_map(|inode| {
                    let scopes = self.store.scopes(inode).into_iter();
                    let scopes = scopes.filter(|s| self.placement.followed(s.pg).is_none());
                    let scopes = scopes.map(Step::Drop);
                    std::iter::once(Step::Forget(inode)).chain(scopes)
                });
                let steps = steps.collect();
                let id = self.begin_control(by_map, reply_to, steps, Finish::Done);
                // An earlier attempt may have dropped the inode here but not yet on all members.
                // The core then no longer knows the inode's placement groups, so the reply waits
                // for the members of all placement groups that this core leads.
                self.await_earlier_terms(id);
                if again {
                    self.await_all_since(id);
                }
                self.run_steps(id);
            }
            Control::EvictClean(inodes) => {
                self.run_control(reply_to, vec![Step::EvictClean(inodes)], Finish::Done);
            }
            Control::Freeze(pg, epoch) => {
                self.run_control(reply_to, vec![Step::Freeze(pg, epoch)], Finish::Done);
            }
            Control::Yield(pg, epoch) => {
                self.placement.release(pg, PgEpoch(epoch.0.saturating_add(1)));
                self.control_reply(reply_to, &ControlReply::Done);
            }
            Control::ReleasePg(pg, epoch) => {
                self.run_control(reply_to, vec![Step::ReleasePg(pg, epoch)], Finish::Done);
            }
            Control::DiscardPg(pg, epoch, _) if self.placement.holds_since(pg, epoch) => {
                let text = format!("this core is a member of group {pg}, by its map");
                self.control_reply(reply_to, &ControlReply::Refused(text));
            }
            Control::DiscardPg(pg, epoch, was_in_sync) => {
                let step = Step::DiscardPg(pg, epoch, was_in_sync);
                self.run_control(reply_to, vec![step], Finish::Done);
            }
            Control::Windows(pg, epoch, after) => {
                let reply = match self.store.windows(pg, epoch, after) {
                    Ok(entries) => ControlReply::Windows(entries),
                    Err(e) => ControlReply::Refused(e.to_string()),
                };
                self.control_reply(reply_to, &reply);
            }
            Control::TakeWindows(pg, epoch, entries) => {
                let step = Step::TakeWindows(pg, epoch, entries);
                self.run_control(reply_to, vec![step], Finish::Done);
            }
            Control::AwaitMap(_) => self.control_reply(reply_to, &ControlReply::Done),
            Control::PgStatus(pg) => {
                let held = self.store.pg_status(pg);
                self.control_reply(reply_to, &ControlReply::Pg(held));
            }
            Control::Warm(grant, range) => {
                let Some(grant) = self.open_meta_grant(&grant, None) else {
                    return self.io.refuse(reply_to, Refusal::of(Status::Forbidden));
                };
                if self.placement.version() < grant.min_map_version {
                    return self.await_map(grant.min_map_version, reply_to, None, body);
                }
                match self.layout_steps(&grant) {
                    Err(refusal) => self.io.refuse(reply_to, refusal),
                    Ok(steps) => {
                        self.run_control(reply_to, steps, Finish::Warm(Box::new(grant), range));
                    }
                }
            }
            Control::UsageScan(at) => {
                let page = self.store.usage_scan(at);
                self.control_reply(reply_to, &ControlReply::UsageScan(page));
            }
            Control::FileUsage(inode, content, from) => {
                let groups = &self.placement;
                let leads = |at| groups.pg_of(inode, at).is_some_and(|pg| groups.led(pg).is_some());
                let (file, next) = self.store.file_usage(inode, content, from, leads);
                self.control_reply(reply_to, &ControlReply::FileUsage(file, next));
            }
            Control::Stats => {
                let stats = self.counters();
                self.control_reply(reply_to, &ControlReply::Stats(stats));
            }
        }
    }

    fn apply_layouts(&mut self, reply_to: ReplyTo, grants: &[SignedGrant], body: &[u8]) {
        let mut steps = Vec::with_capacity(grants.len());
        for signed in grants {
            let Some(grant) = self.open_meta_grant(signed, None) else {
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
                Ok(_) | Err(_) => steps.extend(self.applied_steps(&grant)),
            }
        }
        self.run_control(reply_to, steps, Finish::Done);
    }

    pub(crate) fn control_reply(&mut self, reply_to: ReplyTo, reply: &ControlReply) {
        self.io.reply(reply_to, Status::Ok, codec::encode(reply));
    }

    /// Refuses a request that was routed by an old cluster map, because one of its placement groups
    /// may have another primary by now. The metadata plane sends it again, by a newer map.
    fn refuse_old_map(&mut self, reply_to: ReplyTo) {
        let text = "a group has changed its primary since that map".to_owned();
        self.control_reply(reply_to, &ControlReply::Refused(text));
    }

    pub(crate) fn run_control(&mut self, reply_to: ReplyTo, steps: Vec<Step>, finish: Finish) {
        self.run_by_map(None, reply_to, steps, finish);
    }

    fn run_by_map(
        &mut self,
        by_map: Option<MapVersion>,
        reply_to: ReplyTo,
        steps: Vec<Step>,
        finish: Finish,
    ) {
        let id = self.begin_control(by_map, reply_to, steps, finish);
        self.run_steps(id);
    }

    fn begin_control(
        &mut self,
        by_map: Option<MapVersion>,
        reply_to: ReplyTo,
        steps: Vec<Step>,
        finish: Finish,
    ) -> ControlId {
        let id = ControlId(self.io.next_id());
        let task = ControlTask {
            reply_to,
            steps,
            next: 0,
            terms_begun: self.terms_begun,
            by_map,
            ticket: None,
            finish,
            durable: true,
            barriers: Vec::new(),
        };
        self.controls.insert(id, task);
        id
    }

    /// Makes a control request's reply wait until all members of the placement groups led here have
    /// the mutations from before this core became primary. The core may have carried out the
    /// request before a restart or in an earlier primary term, and not remember it.
    fn await_earlier_terms(&mut self, id: ControlId) {
        let all = self.replication.led_groups().into_iter().filter_map(|pg| {
            let barrier = Barrier::All(0);
            self.replication.open_op_within(pg, barrier)?;
            let (term, _) = self.replication.op_newest(pg)?;
            Some(Awaited { pg, term, barrier })
        });
        let all: Vec<Awaited> = all.collect();
        if let Some(task) = self.controls.get_mut(&id) {
            task.barriers.extend(all);
        }
    }

    /// Makes a control request's reply wait, in each placement group that this core leads, until
    /// all members have every mutation of the current primary term so far.
    fn await_all_since(&mut self, id: ControlId) {
        let all = self.replication.led_groups().into_iter().filter_map(|pg| {
            let (term, newest) = self.replication.op_newest(pg)?;
            Some(Awaited { pg, term, barrier: Barrier::Since(newest) })
        });
        let all: Vec<Awaited> = all.collect();
        if let Some(task) = self.controls.get_mut(&id) {
            task.barriers.extend(all);
        }
    }

    fn run_steps(&mut self, id: ControlId) {
        // Check again that the request was routed to the right core: the cluster map may have
        // changed while a step waited.
        let by_map = self.controls.get(&id).and_then(|task| task.by_map);
        if by_map.is_some_and(|v| self.placement.any_term_began_after(v)) {
            let Some(task) = self.controls.remove(&id) else { return };
            return self.refuse_old_map(task.reply_to);
        }
        loop {
            let Some(task) = self.controls.get(&id) else { return };
            let Some(step) = task.steps.get(task.next).cloned() else { break };
            if let Step::Install(inode, layout) = step {
                if !task.durable {
                    // Install the file layout only after the earlier steps are durable. The task
                    // resumes at this step when they are.
                    return self.await_ticket(id);
                }
                if task.terms_begun != self.terms_begun {
                    // This core became primary of a placement group after the task began, and the
                    // layout was not journaled in that group. Make the caller retry.
                    let Some(task) = self.controls.remove(&id) else { return };
                    return self
                        .io
                        .refuse(task.reply_to, Refusal::after(Status::Busy, RETRY_BUSY_MS));
                }
                self.grants.install_layout(inode, layout, self.placement.version());
                self.step_taken(id, None);
                continue;
            }
            if step.scope().is_some_and(|scope| self.replication.is_held(scope, &self.store)) {
                self.parked_controls.push_back(id);
                return;
            }
            if let Step::FlushDone(pg, done) = &step
                && self.replication.awaits_copies(Scope { inode: done.inode, pg: *pg })
            {
                self.parked_controls.push_back(id);
                return;
            }
            match self.take_step(&step) {
                Ok(ticket) => {
                    self.ship_step(id, &step, ticket);
                    self.step_taken(id, ticket);
                }
                Err(ControlError::Wait(wait)) => {
                    debug_assert!(waits_for_batch(wait));
                    self.parked_controls.push_back(id);
                    return;
                }
                Err(e) => {
                    let Some(task) = self.controls.remove(&id) else { return };
                    return match e {
                        ControlError::Failed => {
                            self.io.refuse(task.reply_to, Refusal::of(Status::Io));
                        }
                        e => match task.finish {
                            Finish::Present(_) => {
                                tracing::warn!(error = %e, "a layout was refused");
                                self.io.refuse(task.reply_to, Refusal::of(Status::Internal));
                            }
                            _ => {
                                let text = e.to_string();
                                self.control_reply(task.reply_to, &ControlReply::Refused(text));
                            }
                        },
                    };
                }
            }
        }
        self.await_ticket(id);
    }

    fn step_taken(&mut self, id: ControlId, ticket: Option<Ticket>) {
        let Some(task) = self.controls.get_mut(&id) else { return };
        task.next += 1;
        if ticket.is_some() {
            task.ticket = task.ticket.max(ticket);
            task.durable = false;
        }
    }

    /// Makes a control task wait until its newest journal record is durable, or finishes the task
    /// if nothing is pending.
    fn await_ticket(&mut self, id: ControlId) {
        let Some(task) = self.controls.get_mut(&id) else { return };
        match task.ticket {
            // The task's newest journal record may have become durable while a later step was
            // parked. No notification would come then, so continue now.
            Some(ticket) if !task.durable && self.store.is_durable(ticket) => {
                self.control_durable(id);
            }
            Some(ticket) if !task.durable => self.io.wait_ticket(ticket, Waiter::Control(id)),
            _ => self.finish_control(id),
        }
    }

    pub(crate) fn control_durable(&mut self, id: ControlId) {
        let Some(task) = self.controls.get_mut(&id) else { return };
        task.durable = true;
        if task.next < task.steps.len() {
            self.run_steps(id);
        } else {
            self.finish_control(id);
        }
    }

    fn take_step(&mut self, step: &Step) -> Result<Option<Ticket>, ControlError> {
        match step {
            Step::Seal(scope, g) => self.store.seal(*scope, *g),
            Step::FlushDone(pg, done) => self.store.flush_done(*pg, done),
            Step::FlushAborted(scope, g) => self.store.flush_aborted(*scope, *g),
            Step::Layout(update) => self.store.apply_layout(update),
            Step::Install(..) => Ok(None),
            Step::Forget(inode) => {
                self.dropped.insert(*inode, ());
                self.grants.forget(*inode);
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
                self.placement.release(*pg, *epoch);
                self.note_released(*pg);
                Ok(ticket)
            }
            // Check the membership again: the cluster map may have changed while the step waited.
            Step::DiscardPg(pg, epoch, _) if self.placement.holds_since(*pg, *epoch) => {
                Err(ControlError::Malformed("the group came back"))
            }
            Step::DiscardPg(pg, epoch, was_in_sync) => {
                let ticket = self.store.discard_pg(*pg, *epoch, *was_in_sync)?;
                self.placement.release(*pg, *epoch);
                self.note_released(*pg);
                Ok(ticket)
            }
        }
    }

    /// Sends a completed step of a control request to the other members of its placement group, and
    /// makes the reply wait for them.
    fn ship_step(&mut self, id: ControlId, step: &Step, ticket: Option<Ticket>) {
        let Some((pg, ship)) = step.ship() else { return };
        if let Some(ticket) = ticket.filter(|_| self.replication.leads(pg)) {
            self.with_primary(|primary| primary.ship(pg, ticket, ship, Vec::new()));
        }
        // The reply waits even if the step changed nothing: the members may still lack the mutation
        // from an earlier attempt.
        let Some((term, newest)) = self.replication.op_newest(pg) else { return };
        let barrier = match step {
            // A file layout update waits only for this term's mutations up to itself, and for its
            // own inode's mutations from earlier primary terms. So opening a file does not wait
            // until the whole placement group is copied to a member.
            Step::Layout(update) => Barrier::Inode(newest, update.scope.inode),
            _ => Barrier::All(newest),
        };
        if let Some(task) = self.controls.get_mut(&id) {
            task.barriers.retain(|b| b.pg != pg || !b.barrier.is_within(barrier));
            task.barriers.push(Awaited { pg, term, barrier });
        }
    }

    /// Ends a control task, and sends `refusal` as its reply.
    pub(crate) fn refuse_control(&mut self, id: ControlId, refusal: Refusal) {
        if let Some(task) = self.controls.remove(&id) {
            self.io.refuse(task.reply_to, refusal);
        }
    }

    fn finish_control(&mut self, id: ControlId) {
        if let Some(task) = self.controls.get(&id) {
            let mut barriers = task.barriers.clone();
            while let Some(Awaited { pg, term, barrier }) = barriers.last().copied() {
                if self.replication.op_newest(pg).is_none_or(|(now, _)| now != term) {
                    // The primary term in which the steps ran has ended, so it is unknown whether
                    // all members have the steps. Make the caller retry with a newer cluster map.
                    let stale = Refusal { refresh: true, ..Refusal::of(Status::StaleEpoch) };
                    return self.refuse_control(id, stale);
                }
                if let Some(number) = self.replication.open_op_within(pg, barrier) {
                    if let Some(task) = self.controls.get_mut(&id) {
                        task.barriers = barriers;
                    }
                    return self.wait_op(pg, number, vec![Waiter::Control(id)]);
                }
                // All members have these mutations and will keep them, so this condition need not
                // be checked again.
                barriers.pop();
            }
        }
        let Some(task) = self.controls.remove(&id) else { return };
        debug_assert!(task.next == task.steps.len());
        match task.finish {
            Finish::Done => self.control_reply(task.reply_to, &ControlReply::Done),
            Finish::Sealed(items) => {
                let sealed = items.iter().map(|item| self.sealed_item(item)).collect();
                self.control_reply(task.reply_to, &ControlReply::Sealed(sealed));
            }
            Finish::Present(grant) => {
                self.grants.install(&grant);
                self.io.reply(task.reply_to, Status::Ok, Vec::new());
            }
            Finish::Warm(grant, range) => self.warm(task.reply_to, *grant, range),
        }
    }

    /// Returns the (inode, placement group) pairs for which the store has state and this core is
    /// the primary. Groups in which this core is a backup are left out, because their mutations
    /// come in order from their primary (R41). Leftover data of other groups is left out too: a
    /// flush's result would mark data as clean that other cores have overwritten.
    pub(crate) fn own_scopes(&self, inode: InodeId) -> Vec<Scope> {
        let mut scopes = self.store.scopes(inode);
        scopes.retain(|s| self.placement.own_epoch(s.pg).is_some());
        scopes
    }

    /// Returns the (inode, placement group) pairs in which a seal or truncate must be journaled:
    /// each group led here that already knows the inode, or that may get the file's data below byte
    /// `limit`.
    pub(crate) fn scopes_below(&self, inode: InodeId, limit: u64) -> Vec<Scope> {
        let mut scopes = self.own_scopes(inode);
        let held = self.placement.groups_below(inode, limit);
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
        self.io.out.push(Command::RefreshMap);
        let (since_ms, body) = (self.now_ms, body.to_vec());
        self.await_map.push_back(AwaitsMap { version, reply_to, peer, body, since_ms });
    }

    /// Resumes the parked requests whose required cluster map has now arrived.
    pub(crate) fn resume_map_waiters(&mut self) {
        for waiting in std::mem::take(&mut self.await_map) {
            if self.placement.version() < waiting.version {
                self.await_map.push_back(waiting);
                continue;
            }
            match waiting.peer {
                Some(peer) => self.present(waiting.reply_to, peer, &waiting.body),
                None => self.control(waiting.reply_to, &waiting.body),
            }
        }
    }

    pub(crate) fn expire_map_waiters(&mut self) {
        while let Some(first) = self.await_map.front()
            && self.now_ms >= first.since_ms.saturating_add(WAIT_TIMEOUT_MS)
        {
            let reply_to = first.reply_to;
            self.await_map.pop_front();
            self.io.refuse(reply_to, Refusal::after(Status::Busy, RETRY_BUSY_MS));
        }
    }

    fn sealed_item(&self, item: &SealItem) -> SealedItem {
        // If the metadata leader repeats a seal after the flush is done, the store no longer has
        // the seal, and the result lists no dirty data.
        let scopes = self.own_scopes(item.inode).into_iter();
        let (mut extents, mut high_water) = (Vec::new(), 0);
        for sealed in scopes.filter_map(|scope| self.store.sealed(scope, item.generation)) {
            extents.extend(sealed.extents);
            high_water = high_water.max(sealed.high_water);
        }
        extents.sort_unstable_by_key(|e| e.start);
        SealedItem { inode: item.inode, generation: item.generation, extents, high_water }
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
        let mut ids: Vec<ControlId> = self.controls.keys().copied().collect();
        ids.sort_unstable();
        for id in ids {
            if let Some(task) = self.controls.remove(&id) {
                self.io.refuse(task.reply_to, Refusal::after(Status::Io, RETRY_BUSY_MS));
            }
        }
    }
}
