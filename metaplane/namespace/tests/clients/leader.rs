//! The leader's edge, as in `metaplane/src/server`: batches, requests and recalls.

use super::*;
use crate::common::{READ, WRITE};
use ebb_metaplane_protocol::RetryReason;
use ebb_metaplane_protocol::command::{CommandReply, LogEntry, OpOutcome};
use ebb_metaplane_protocol::op::{
    AtomicFilePublishRequest, FileReplaceCondition, NewFileContentSource,
};
use ebb_namespace::NamespaceStateMachine;

/// The key of the counter of all inline data, and its limit.
const INLINE_BYTES_KEY: [u8; 2] = [b'M', 46];
const INLINE_TABLE_BYTES_MAX: u64 = 256 << 20;
/// Batches in a client's queue.
const BATCHES_MAX: u32 = 3;

/// The first request of a call that is no query.
pub(super) fn op_of(call: &Call) -> Option<Op> {
    Some(match call.clone() {
        Call::Make((parent, name), kind, inline_data) => {
            let (name, mode, uid, gid) = (name.into(), MODE, 0, 0);
            match (kind, inline_data) {
                (FileKind::Directory, _) => Op::Mkdir { parent, name, mode, uid, gid },
                (FileKind::Symlink, to) => crate::common::symlink(parent, name, to?, uid, gid),
                (_, None) => {
                    Op::Create { parent, name, mode, uid, gid, exclusive: true, open: READ }
                }
                (_, Some(bytes)) => {
                    let (replace_condition, content_source) = (
                        FileReplaceCondition::Nothing,
                        NewFileContentSource::InlineData(InlineData(bytes)),
                    );
                    Op::Publish(AtomicFilePublishRequest {
                        replace_condition,
                        parent_dir: parent,
                        name,
                        mode,
                        uid,
                        gid,
                        content_source,
                    })
                }
            }
        }
        Call::Close(inode, _) | Call::Write(inode, _) => Op::Open { inode, open: WRITE },
        Call::Open(inode) => Op::Open { inode, open: READ },
        Call::Chmod(inode, mode) => {
            Op::SetAttr { inode, set: SetAttr { mode: Some(mode), ..SetAttr::default() } }
        }
        Call::Remove((parent, name), true) => {
            Op::Rmdir { parent, name: name.into(), caller_uid: None }
        }
        Call::Remove((parent, name), false) => {
            Op::Unlink { parent, name: name.into(), caller_uid: None }
        }
        Call::Rename((parent, name), (new_parent, new)) => Op::Rename {
            parent,
            name: name.into(),
            new_parent,
            new_name: new.into(),
            flags: 0,
            caller_uid: None,
        },
        Call::Link(inode, (parent, name)) => Op::Link { inode, parent, name: name.into() },
        Call::Lookup(_) | Call::Stat(_) | Call::List(..) | Call::Sync => return None,
    })
}

impl Sim {
    /// The client that has a directory.
    pub(super) fn holder(&self, dir: InodeId) -> Option<usize> {
        let holder =
            self.w.read().delegation_holder_by_id_except(dir, SessionId(0)).expect("readable")?;
        self.clients.iter().position(|client| client.session == holder)
    }

    /// Recalls a directory, unless the client `besides` has it. `None`: the call has to wait.
    fn recall(&mut self, dir: InodeId, besides: Option<usize>) -> Option<()> {
        let Some(holder) = self.holder(dir).filter(|c| Some(*c) != besides) else {
            return Some(());
        };
        self.withheld.insert(dir, self.w.now + 20 * MS);
        self.clients[holder].recalls.insert(dir);
        None
    }

    /// Returns whether the volume has no delegations.
    pub(super) fn recall_all(&mut self, volume: VolumeId) -> bool {
        let holders = self.w.read().delegation_holders_and_epochs(volume).expect("readable");
        for client in &mut self.clients {
            client.recalls.extend(
                holders.iter().find(|h| h.0 == client.session).map(|_| ALL_DELEGATED_DIRS_WILDCARD),
            );
        }
        self.withheld.insert(ALL_DELEGATED_DIRS_WILDCARD, self.w.now + 20 * MS);
        holders.is_empty()
    }

    /// The bytes of all inline data, and the names in the volume.
    pub(super) fn used(&self) -> [u64; 2] {
        let counter = self.w.kv.0.get(&INLINE_BYTES_KEY[..]).and_then(|bytes| bytes.first_chunk());
        let names = self.w.read().usage_of_all_volumes().expect("readable")[0].dir_entry_count;
        [counter.map_or(0, |bytes| u64::from_le_bytes(*bytes)), names]
    }

    pub(super) fn set_quota(&mut self, names: u64) {
        let limit = user_table::UserTableChange::Limit {
            path: "v".into(),
            bytes: None,
            names: Some(names),
        };
        self.w.change(&limit).expect("set");
    }

    /// Applies a batch. Meanwhile the counter has further inline data: real files would take too
    /// long.
    fn apply_batch(&mut self, session: SessionId, mut batch: ChangeBatch) -> CommandReply {
        let is_limited = self.broken != Some(Break::InlineLimit);
        let further =
            if is_limited { INLINE_TABLE_BYTES_MAX.saturating_sub(self.limits[0]) } else { 0 };
        if self.broken == Some(Break::Quota) {
            self.set_quota(u64::MAX);
        }
        self.w
            .kv
            .0
            .insert(INLINE_BYTES_KEY.into(), (self.used()[0] + further).to_le_bytes().into());
        let is_free = |dir| {
            self.withheld.get(&dir).max(self.withheld.get(&ALL_DELEGATED_DIRS_WILDCARD))
                < Some(&self.w.now)
        };
        let chosen = self.w.read().choose_delegations(session, &batch.delegation_request, is_free);
        (batch.delegation_request.dirs, batch.must_recall_all_delegations) =
            (chosen.expect("readable"), self.rng.random_bool(0.01));
        // Above the numbers of `World::op`, so that the reply stays remembered.
        let attempt = batch.staged_writes.iter().map(|write| write.generation.0).sum::<u64>();
        let (sequence, op) =
            (Sequence(((1 + attempt) << 32) + batch.batch_number), Op::Batch(batch));
        let commands = vec![Command::Client {
            session,
            sequence,
            lowest_unanswered_sequence: Sequence(0),
            op,
            absent_names: Default::default(),
        }];
        let entry = LogEntry { leader_time: UnixNanos(self.w.now), commands };
        crate::common::record(0, &entry);
        let mut replies = NamespaceStateMachine::apply_log_entry(&mut self.w.kv, &entry);
        self.w
            .kv
            .0
            .insert(INLINE_BYTES_KEY.into(), (self.used()[0] - further).to_le_bytes().into());
        if self.broken == Some(Break::Quota) {
            self.set_quota(self.limits[1]);
        }
        replies.remove(0)
    }

    fn tamper(&self, c: usize, batch: &mut ChangeBatch) {
        if self.broken == Some(Break::DelegationState) && self.w.now < self.clients[c].paused_until
        {
            batch
                .changes
                .insert(0, DelegatedChange::new_delegation_return(ALL_DELEGATED_DIRS_WILDCARD));
        }
        for DelegatedChange { inode, kind, .. } in &mut batch.changes {
            match (self.broken, kind) {
                (Some(Break::Lineage), DelegatedChangeKind::Remove { lineage, .. }) => {
                    *lineage = self.model.get(*inode).map_or(*lineage, |node| node.lineage);
                }
                (Some(Break::Times), DelegatedChangeKind::Make { stat, .. }) => {
                    stat.ctime = UnixNanos(self.w.now)
                }
                _ => {}
            }
        }
    }

    fn write_staged_files(&mut self, c: usize) {
        let Client { flight: Some(flight), queued, .. } = &mut self.clients[c] else { return };
        let bytes_of = |inode| {
            let own = queued.iter().filter(|change| change.shown.0.inode == inode);
            let mut all = own.filter_map(|change| match &change.call {
                Call::Make(.., Some(bytes)) | Call::Close(_, bytes) => Some(bytes.clone()),
                _ => None,
            });
            all.next().expect("the file is queued")
        };
        let written = self.w.stage_and_write(flight.session, &flight.batch, bytes_of);
        if !crate::common::is_again(&written) {
            (flight.batch.staged_writes, flight.is_written) = (written.expect("staged"), true);
            self.note("batches with staged files", c);
            self.check_log(false);
        }
    }

    /// The batch in flight arrives, perhaps once more. Its reply may be lost.
    pub(super) fn take_batch(&mut self, c: usize) {
        let Some(flight) = self.clients[c].flight.as_ref().filter(|f| f.reply.is_none()) else {
            return;
        };
        let (session, mut batch, before) = (flight.session, flight.batch.clone(), self.used());
        if !flight.is_written && session == self.clients[c].session {
            return self.write_staged_files(c);
        }
        self.tamper(c, &mut batch);
        let reply = self.apply_batch(session, batch.clone());
        if matches!(&reply, CommandReply::Op(Ok(OpOutcome::Applied(a))) if a.must_stage_again) {
            self.note("batches that are staged again", c);
            self.clients[c].flight.iter_mut().for_each(|flight| flight.is_written = false);
            return self.check_log(false);
        } else if matches!(reply, CommandReply::Op(Err(FsError::Again { .. }))) {
            return assert!(!batch.staged_writes.is_empty(), "only a seal may delay a batch");
        }
        let returns = batch.changes.iter().filter(|change| change.is_delegation_return());
        let returned: Vec<_> = returns.map(|change| change.dir).collect();
        self.note("batches", (c, batch.batch_number, &returned, &reply));
        let reply = match reply {
            CommandReply::Op(Err(error)) if session != self.clients[c].session => Err(error),
            CommandReply::Op(Ok(OpOutcome::Applied(mut applied))) => {
                let is_whole =
                    applied.dirs_with_dropped_changes.iter().all(|dir| self.has_ended(*dir));
                assert!(
                    is_whole,
                    "an honest change was dropped: {:?}",
                    applied.dirs_with_dropped_changes
                );
                if self.broken == Some(Break::Numbers) {
                    applied.reserved_inodes.0.iter_mut().for_each(|range| range.1 += 1_000);
                }
                let listing =
                    |dir: &InodeId| self.w.read().list_delegated_dir(session, *dir).ok()?;
                let listings = applied.delegated_dirs.iter().filter_map(listing).collect();
                Ok(BatchReply {
                    outcome: applied,
                    listings,
                    leader_time: UnixNanos(self.w.now),
                    ..Default::default()
                })
            }
            other => panic!("a batch was refused: {other:?}"),
        };
        let (after, client) = (self.used(), &mut self.clients[c]);
        while let Some(change) =
            client.queued.pop_front_if(|change| change.batch <= batch.batch_number)
        {
            self.model.apply_queued(&change);
        }
        let is_held = |dir| self.w.read().delegation_epoch_if_held(client.session, dir) != Ok(None);
        client.owed.retain(|dir, _| {
            is_held(*dir)
                && !returned.iter().any(|r| [*dir, ALL_DELEGATED_DIRS_WILDCARD].contains(r))
        });
        for (n, name) in ["the limit of inline data", "a quota"].into_iter().enumerate() {
            let overruns = client.overruns[n] + u32::from(after[n] > before[n]);
            client.overruns[n] =
                if before[n].min(after[n]) < self.limits[n] { 0 } else { overruns };
            assert!(client.overruns[n] <= BATCHES_MAX, "more than a queue has passed {name}");
        }
        client.flight.as_mut().expect("in flight").reply =
            self.rng.random_bool(0.85).then_some(reply);
        self.late.push((session, batch));
        self.check_log(false);
    }

    /// Serves the request of a call that began after the changes of the batch `follows`. `None`: it
    /// has to wait.
    pub(super) fn serve(&mut self, c: usize, call: &Call, follows: u64) -> Option<()> {
        let (session, subject) = (self.clients[c].session, call.subject());
        let is_ended =
            matches!(call, Call::Rename(_, to) | Call::Link(_, to) if self.has_ended(to.0));
        match op_of(call) {
            _ if is_ended || self.has_ended(subject) => {}
            Some(op) => self.mutate(c, call, &op, follows)?,
            None => self.query(c, call)?,
        }
        if (matches!(call, Call::Close(..)) || self.has_ended(subject))
            && let Some(handle) = self.clients[c].close(subject)
        {
            self.w.op(session, Op::Release { handles: vec![handle] }).expect("closed");
        }
        Some(())
    }

    fn covering(&self, c: usize, inode: InodeId) -> InodeId {
        self.w
            .read()
            .delegated_dir_blocking_inode_id(inode, self.clients[c].session)
            .expect("readable")
            .unwrap_or(inode)
    }

    fn query(&mut self, c: usize, call: &Call) -> Option<()> {
        let inode = call.subject();
        let dir = if self.broken == Some(Break::Cover) { inode } else { self.covering(c, inode) };
        self.recall(dir, Some(c))?;
        let mut answer = self.w.query(match call {
            Call::Lookup((_, name)) => {
                Query::Lookup { parent: inode, name: name.clone().into(), prefetch: 0 }
            }
            Call::List(..) => Query::ReadDir { inode, after: Vec::new(), limit: 1_000 },
            _ => Query::GetAttr(inode),
        });
        match &mut answer {
            Ok(QueryReply::Attr(attr)) if attr.nlink == 0 => answer = Err(FsError::Stale),
            Ok(QueryReply::Attr(attr)) => self.recall(attr.inode, Some(c))?,
            Ok(QueryReply::Page { entries, .. }) => {
                let held = entries.iter_mut().filter(|e| self.holder(e.attr.inode).is_some());
                held.for_each(|entry| entry.attr_completeness = AttrCompleteness::Kind);
            }
            _ => {}
        }
        self.note("queries", (c, call));
        // The client's queue has only changes that began later.
        self.check_answer(&self.visible_tree(|other| other != c), call, answer, "the leader");
        Some(())
    }

    fn recall_for(&mut self, c: usize, op: &Op, reason: RetryReason) {
        let touches = op.effects();
        if reason == RetryReason::DirDelegated {
            touches.affected_names().for_each(|at| _ = self.recall(at.dir, Some(c)));
            let moved =
                touches.removed_name.and_then(|at| self.model.find(&(at.dir, text(at.name))).ok());
            moved.into_iter().for_each(|dir| _ = self.recall(dir, Some(c)));
            let ends = touches
                .unlinked_name()
                .and_then(|at| self.model.find(&(at.dir, text(at.name))).ok());
            for dir in
                ends.into_iter().chain(touches.target_inode.map(|inode| self.covering(c, inode)))
            {
                self.recall(dir, None);
            }
        } else if let RetryReason::QuotaHeldByDelegations(account) = reason {
            self.recall_all(account);
        } else if let Some(at) =
            touches.added_name.filter(|_| reason == RetryReason::SubtreeDelegated)
        {
            self.note("waits of long renames", c);
            self.recall_all(self.w.attr(at.dir).volume);
        }
    }

    fn mutate(&mut self, c: usize, call: &Call, op: &Op, follows: u64) -> Option<()> {
        let (session, subject) = (self.clients[c].session, call.subject());
        let result = self.w.op(session, op.clone());
        if let Some(reason) = result.as_ref().err().and_then(FsError::retry_reason) {
            self.recall_for(c, op, reason);
            return None;
        }
        self.note("requests", (c, call, result.as_ref().err()));
        self.check_result(c, call, follows, result.clone().map(drop));
        let Ok(outcome) = result else { return Some(()) };
        let (now, client) = (self.instant(), &mut self.clients[c]);
        let is_in_order = client.queued.iter().all(|change| change.batch > follows);
        assert!(is_in_order, "the log is no beginning of a client's calls: {call:?}");
        let mut inode = subject;
        if let OpOutcome::Attr(attr) | OpOutcome::Opened { attr, .. } = &outcome {
            inode = attr.inode;
            self.in_job.extend(attr.is_in_job_dir.then_some(inode));
        }
        match (call, outcome) {
            (
                Call::Close(_, bytes) | Call::Write(_, bytes),
                OpOutcome::Opened { handle, grant, .. },
            ) => {
                let mut file = OpenFile { session, handle, inode, grant, ends: Vec::new() };
                if !bytes.is_empty() {
                    self.w.write(&mut file, 0, bytes).expect("written");
                }
                self.w.close(file).expect("closed");
            }
            (_, OpOutcome::Opened { handle, .. }) => {
                if let Some(Some(handle)) = client.files.insert(inode, Some(handle)) {
                    self.w.op(session, Op::Release { handles: vec![handle] }).expect("closed");
                }
            }
            (Call::Make(_, FileKind::Directory, _), _) => {
                client.core.inherit_consecutive_change_count(subject, inode, now)
            }
            _ => {}
        }
        self.model.apply(call, inode);
        self.check_log(true);
        Some(())
    }
}
