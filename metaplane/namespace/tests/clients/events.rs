//! What happens beside the clients: flushes, faults, operators, other tools and a hostile session.

use super::*;
use crate::common::{Fate, attrs_of, making};
use ebb_metaplane_protocol::batch::DelegatedRename;
use ebb_metaplane_protocol::flush::{
    DirEntryFromS3, FlushPlan, ForeignS3Object, ListedS3Object, OutsideChangeToS3Object,
};

impl Sim {
    /// Takes each flush one stage further, and begins new ones.
    pub(super) fn flush_step(&mut self) {
        self.note("steps of flushes", ());
        let w = &mut self.w;
        while !w.flights.is_empty() {
            w.flight_done(
                0,
                if self.rng.random_bool(0.9) { Fate::Fine } else { Fate::Refused },
                false,
            );
        }
        for ticket in std::mem::take(&mut w.begun) {
            let mut plan = w.seal(&ticket);
            if let (Some(Break::InlineDataStays), FlushPlan::Store(plan)) = (self.broken, &mut plan)
            {
                plan.layout_before_flush.inline_data = InlineData::default();
            }
            w.take_plan(ticket.inode, plan);
        }
        if self.rng.random() {
            // As if all groups had to move.
            w.done(Command::DiscardStaged(self.model.0.keys().copied().collect()));
        }
        if self.rng.random() {
            w.end_removals();
        }
        w.deliver_all();
        w.done(Command::ContinueDirRenames(9));
        w.begin_deletes(9);
        let dirty = w.read().inodes_due_for_flush(20, UnixNanos(i64::MAX), None).expect("readable");
        w.begin_flush(dirty.iter().map(|d| d.inode).collect(), false);
        if self.has_evictions {
            self.evict_and_list_again();
        }
        self.check_log(false);
    }

    /// Asks for the eviction of all inodes, also in delegated directories. The files that go return
    /// with new numbers. No queued change and no open file may notice that.
    fn evict_and_list_again(&mut self) {
        let evicted = self.w.evict_all();
        self.w.list_all_below(InodeId::ROOT);
        let places = Vec::from_iter(self.model.names().filter(|(_, old)| evicted.contains(old)));
        for ((dir, name), old) in places {
            self.note("evicted files", (dir, &name));
            let is_used = |client: &Client| {
                client.files.contains_key(&old)
                    || client.queued.iter().any(|change| change.shown.0.inode == old)
            };
            assert!(!self.clients.iter().any(is_used), "{name} was evicted under a client");
            let new = self.w.lookup(dir, &name).expect("it is back");
            let node = self.model.0.remove(&old).expect("it had a name");
            self.model.0.insert(new.inode, node);
            self.model.edit(new.inode, |n| (n.lineage, n.stamps) = (new.object_lineage, None));
            self.model.edit(dir, |d| _ = d.names.insert(name, new.inode));
        }
    }

    pub(super) fn event(&mut self, c: usize) {
        match self.rng.random_range(0..40) {
            0 => self.end_session(c),
            n @ 1..4 => {
                let client = &mut self.clients[c];
                client.paused_until = self.w.now + self.rng.random_range(0..600) * self.pace_ns;
                client.is_killed |= n == 1;
            }
            4 | 36..39 => self.w.now += [200, 200, 200, 1_100][self.rng.random_range(0..4)] * MS,
            5..8 => self.clients[c].recalls.clear(),
            8..14 => {
                let Some((session, batch)) = self.late.iter().rev().take(9).choose(&mut self.rng)
                else {
                    return;
                };
                let _ = self.w.op(*session, Op::Batch(batch.clone()));
            }
            14..20 => self.hostile_batch(),
            20 => {
                self.is_shutting_down = true;
                self.w.done(Command::SetShutdown(true));
            }
            n @ (21 | 22) => {
                let (n, headroom) = (n % 2, self.rng.random_range(0..3));
                self.limits[n] = [0, self.used()[1]][n] + headroom;
                self.clients.iter_mut().for_each(|client| client.overruns[n] = 0);
                self.set_quota(self.limits[1]);
            }
            23 | 30..36 => {
                self.limits = [u64::MAX; 2];
                self.set_quota(u64::MAX);
            }
            24 => {
                let Some(job) = self.job.take() else {
                    return self.w.done(Command::CleanUpJobs(9));
                };
                self.note("ended jobs", ());
                self.w.op(self.outsider.0, Op::EndJob { job }).expect("ended");
                self.model.0.retain(|inode, _| !self.in_job.contains(inode));
            }
            25..30 if self.has_long_names => {
                let above = self.model.names().filter(|(_, inode)| self.model.is_dir(*inode));
                let Some(((dir, name), _)) = above.choose(&mut self.rng) else { return };
                let rename = Call::Rename((dir, name.clone()), (dir, name[..1].repeat(255)));
                self.clients[c].programs[1].calls.push_back(rename);
            }
            _ => return,
        }
        self.check_log(false);
    }

    /// The client's queue is lost. The model has a beginning of its changes.
    pub(super) fn end_session(&mut self, c: usize) {
        self.note("ended sessions", c);
        self.w.done(Command::SetShutdown(false));
        let new = Client::new(self.w.session(), &mut self.rng);
        self.w.done(Command::SetShutdown(self.is_shutting_down));
        let old = std::mem::replace(&mut self.clients[c], new);
        self.w.done(Command::EndSessions(vec![old.session]));
        self.late.extend(old.flight.iter().map(|flight| (flight.session, flight.batch.clone())));
        if !old.is_killed {
            self.clients[c].succeed(old);
        }
    }

    /// Replaces an object or adds one, where a change is queued. The leader finds it at once.
    pub(super) fn other_tool(&mut self) -> Option<()> {
        let queued = self.clients.iter().flat_map(|client| &client.queued);
        let at = match queued.choose(&mut self.rng)?.call.clone() {
            Call::Remove(at, false) | Call::Rename(_, at) => at,
            Call::Remove(at, true) => (self.model.find(&at).ok()?, self.name()),
            Call::Make(at, ..) if self.rng.random_bool(0.2) => at,
            _ => self.busy_name()?.0,
        };
        let (dir, prefix) =
            self.w.tree().into_iter().find(|(dir, key)| *dir == at.0 && key.ends_with('/'))?;
        let (key, bytes) = (prefix + &at.1, self.w.now.to_be_bytes().to_vec());
        let mut bucket = self.w.bucket.clone();
        let (etag, size) = (bucket.foreign_put(&key, &bytes), bytes.len() as u64);
        let attrs = attrs_of(&bucket.objects[&key]);
        let (mode, old) = (attrs.mode, self.w.lookup(dir, &at.1).ok());
        if let Some(Attr { inode, object_lineage, kind, nlink, is_dirty, size: old_size, .. }) = old
        {
            // A queued write to a file that another tool replaces fails, as any other write does.
            let mut queued = self.clients.iter().flat_map(|client| &client.queued);
            let awaits_bytes = old_size == 0 && queued.any(|q| q.call.subject() == inode);
            let is_plain = kind == FileKind::File && nlink == 1 && !is_dirty && !awaits_bytes;
            (is_plain && self.w.read().inode_backed_by_s3_key(&key) == Ok(Some(inode)))
                .then_some(())?;
            let old_etag = Some(self.w.bucket.objects[&key].etag.clone());
            let new_object = Some(ForeignS3Object { etag, size, attrs });
            self.w.done(Command::Adopt(vec![(
                key,
                OutsideChangeToS3Object { inode, object_lineage, old_etag, new_object },
            )]));
        } else {
            let s3_object = Some(ListedS3Object { key, etag, size });
            let entries = vec![DirEntryFromS3 { name: at.1.clone().into(), s3_object, attrs }];
            let listed_at = self.w.read().last_applied_command_sequence().expect("readable");
            self.w.done(Command::Ingest {
                dir,
                command_sequence_at_listing: listed_at,
                entries,
                page: None,
            });
            // A key that is still ours is left to `flush_interleavings`.
            let inode = self.w.lookup(dir, &at.1).ok()?.inode;
            self.model.apply(&Call::Make(at.clone(), FileKind::File, None), inode);
        }
        self.note("objects of another tool", &at);
        self.w.bucket = bucket;
        let Attr { inode, object_lineage, .. } = self.w.lookup(dir, &at.1).expect("there");
        self.model.edit(inode, |n| {
            (n.bytes, n.mode, n.lineage, n.stamps) = (bytes, mode, object_lineage, None)
        });
        self.check_log(false);
        self.holder(dir).map(|c| self.clients[c].is_misled = true)
    }

    /// Names the inodes, numbers and directories of others, beside a directory of its own.
    fn hostile_batch(&mut self) {
        let ((session, own), tree) = (self.outsider, self.visible_tree(|_| true));
        let number = self.w.batch(session, Vec::new(), &[own]).reserved_inodes.first().unwrap_or(0);
        let mut changes = Vec::new();
        for ((theirs, name), inode) in tree.names().sample(&mut self.rng, 4) {
            let (lineage, dir) =
                (tree.0[&inode].lineage, if self.rng.random() { own } else { theirs });
            let set =
                DelegatedChangeKind::Set { lineage, stat: Default::default(), inline_data: None };
            let rename = DelegatedChangeKind::Rename(DelegatedRename {
                name: name.clone().into(),
                new_dir: own,
                new_name: "stolen".into(),
                at: UnixNanos(0),
                replaced: None,
            });
            let commit = DelegatedChangeKind::Commit { lineage, stat: Default::default(), size: 1 };
            let remove =
                DelegatedChangeKind::Remove { name: name.into(), at: UnixNanos(i64::MAX), lineage };
            changes.extend([set, rename, commit, remove].map(|kind| DelegatedChange {
                dir,
                inode,
                kind,
            }));
            changes.push(making(inode.with_pg_pool_and_shard_bits(0).0, own, "stolen", None));
            changes.extend([
                making(number, theirs, "planted", None),
                DelegatedChange::new_delegation_return(theirs),
            ]);
        }
        changes.push(DelegatedChange::new_delegation_return(ALL_DELEGATED_DIRS_WILDCARD));
        self.w.batch(session, changes, &[]);
    }
}
