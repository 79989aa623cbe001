//! Random renames, whose leaders may die at each step, and the work that they leave to the next
//! leader.

use super::*;

impl World {
    /// Whether the model allows a rename.
    fn may_rename(&self, from: &Path, to: &Path, flags: u32) -> bool {
        let (Some(moved), Some(Node::Dir)) = (self.model.get(from), self.model.get(&parent(to)))
        else {
            return false;
        };
        if *moved == Node::Dir && to.starts_with(from) && to != from {
            return false;
        }
        match self.model.get(to) {
            None => true,
            Some(_) if flags & RENAME_NOREPLACE != 0 => false,
            Some(_) if from == to => true,
            Some(Node::Dir) => *moved == Node::Dir && !self.has_below(to),
            Some(Node::Leaf(_)) => *moved != Node::Dir,
        }
    }

    fn renamed(&mut self, from: &Path, to: &Path) {
        if from == to {
            return;
        }
        self.renames.push((from.clone(), to.clone()));
        self.model.remove(to);
        let moved: Vec<Path> = self.model.keys().filter(|p| p.starts_with(from)).cloned().collect();
        for old in moved {
            let node = self.model.remove(&old).expect("known");
            self.model.insert([to.as_slice(), &old[from.len()..]].concat(), node);
        }
    }

    pub(super) fn rename(&mut self) {
        let (mut from, mut to) = (self.any_path(), self.any_path());
        if !self.renames.is_empty() && self.rng.random_bool(0.4) {
            // Back to the old place.
            let at = self.rng.random_range(0..self.renames.len());
            (to, from) = self.renames.swap_remove(at);
        }
        let flags = if self.rng.random_bool(0.1) { RENAME_NOREPLACE } else { 0 };
        let (Ok(source), Ok(dest)) = (self.place(&from), self.place(&to)) else { return };
        let may = self.may_rename(&from, &to, flags);
        if source.0 == dest.0 {
            let (parent, name) = (source.1, source.2);
            let op = Op::Rename {
                parent,
                name,
                new_parent: dest.1,
                new_name: dest.2,
                flags,
                caller_uid: None,
            };
            match self.op(dest.0, op) {
                Err(FsError::Again { .. }) => {}
                Err(e) => assert!(!may, "{from:?} to {to:?}: {e}"),
                Ok(_) => {
                    assert!(may, "{from:?} to {to:?}");
                    self.renamed(&from, &to);
                }
            }
            return;
        }
        self.rename_between(source, &from, dest, &to, flags, may);
    }

    /// The leader may die at each step.
    pub(super) fn rename_between(
        &mut self,
        source: (u8, InodeId, Vec<u8>),
        from: &Path,
        dest: (u8, InodeId, Vec<u8>),
        to: &Path,
        flags: u32,
        may: bool,
    ) {
        let sequence = Sequence(self.number());
        let begun = self.reader(dest.0).last_applied_command_sequence().expect("known");
        let tx = u128::from(self.number()) << 70 | 3;
        let prepare = PrepareCrossShardRename {
            transaction_id: tx,
            destination_shard: dest.0,
            source_dir: source.1,
            source_name: source.2.clone(),
        };
        let how = How::Between(source.clone(), (dest.1, dest.2.clone()), flags);
        let asked = |answer| Asked { home: dest.0, sequence, how, answer };
        match self.apply(source.0, Command::Shard(ShardCommand::Prepare(prepare))) {
            CommandReply::Op(Ok(_)) => {}
            CommandReply::Op(Err(FsError::Again { .. })) => return,
            CommandReply::Op(Err(error)) => {
                assert!(!may, "{from:?} to {to:?}: {error}");
                let (session, lowest_unanswered_sequence) = (SESSION, Sequence(0));
                let answer = Err(error.clone());
                let refuse =
                    ShardCommand::Refuse { session, sequence, lowest_unanswered_sequence, error };
                let refused = self.apply(dest.0, Command::Shard(refuse));
                assert_eq!(refused, CommandReply::Op(answer.clone()));
                return self.asked.push(asked(answer));
            }
            other => panic!("{other:?}"),
        }
        if self.rng.random_bool(0.1) {
            return;
        }
        let finish = |committed| Command::Shard(ShardCommand::Finish(tx, committed));
        let payload = match self.reader(source.0).encode_cross_shard_rename(tx) {
            Ok(payload) => payload,
            Err(FsError::Again { .. }) => return self.done(source.0, finish(false)),
            Err(e) => panic!("{from:?}: {e}"),
        };
        let commit = ShardCommand::Commit {
            tx: (tx, begun),
            payload,
            session: SESSION,
            sequence,
            lowest_unanswered_sequence: Sequence(0),
            place: (dest.1, dest.2),
            flags,
            absent_names: Default::default(),
        };
        if self.rng.random_bool(0.1) {
            return self.late.push(Late { to: dest.0, command: commit });
        }
        let reply = self.apply(dest.0, Command::Shard(commit));
        let CommandReply::Committed(answer, committed) = reply else { panic!("{reply:?}") };
        assert_eq!(answer.is_ok(), committed);
        match &answer {
            Ok(_) => {
                assert!(may, "{from:?} to {to:?}");
                self.renamed(from, to);
                self.between += 1;
            }
            Err(FsError::Again { .. }) => {}
            Err(e) => assert!(!may, "{from:?} to {to:?}: {e}"),
        }
        if !matches!(answer, Err(FsError::Again { .. })) {
            self.asked.push(asked(answer));
        }
        if self.rng.random_bool(0.2) {
            return;
        }
        self.done(source.0, finish(committed));
        if committed && self.rng.random_bool(0.8) {
            self.done(dest.0, Command::Shard(ShardCommand::Forget(vec![tx])));
        }
    }

    /// The work that a new leader finds.
    pub(super) fn recover(&mut self) {
        for own in 0..SHARDS {
            for (tx, p) in self
                .reader(own)
                .undecided_cross_shard_renames(UnixNanos(i64::MAX), 99)
                .expect("readable")
            {
                let decide = Command::Shard(ShardCommand::Decide(tx));
                let CommandReply::Decided(committed) = self.apply(p.destination_shard, decide)
                else {
                    panic!("no decision")
                };
                self.done(own, Command::Shard(ShardCommand::Finish(tx, committed)));
            }
            for (tx, source) in
                self.reader(own).committed_rename_ids_and_sources(99).expect("readable")
            {
                self.done(source, Command::Shard(ShardCommand::Finish(tx, true)));
                self.done(own, Command::Shard(ShardCommand::Forget(vec![tx])));
            }
        }
        (0..SHARDS).for_each(|own| self.reap(own));
        (0..SHARDS).for_each(|own| self.send_messages(own));
        // A paused leader goes on with a transaction that was aborted.
        for late in std::mem::take(&mut self.late) {
            let reply = self.apply(late.to, Command::Shard(late.command));
            let void = matches!(reply, CommandReply::Committed(Err(FsError::Again { .. }), false));
            assert!(void, "committed after it was aborted: {reply:?}");
        }
    }

    /// There are no open leases here, so unlinked files that came from another shard may go (R95).
    fn reap(&mut self, own: u8) {
        let removed = self.reader(own).deferred_removals(999).expect("readable");
        self.done(own, Command::EndRemovals(removed));
        self.done(
            own,
            Command::DeleteUnlinked(
                self.reader(own).unlinked_leased_files(None, 999).expect("readable"),
            ),
        );
    }

    pub(super) fn send_messages(&mut self, own: u8) {
        let messages = self.reader(own).outgoing_shard_messages(99).expect("readable");
        for message in messages {
            let take = || Command::Shard(ShardCommand::TakeMessages(own, vec![message.clone()]));
            if self.apply(message.destination_shard, take()) != CommandReply::Done {
                // A transaction must be finished first. Later messages wait, because they are taken
                // in order.
                return;
            }
            if self.rng.random_bool(0.3) {
                // The reply was lost.
                self.done(message.destination_shard, take());
            }
            self.done(
                own,
                Command::Shard(ShardCommand::MessagesTaken(vec![message.message_sequence])),
            );
            self.taken.push((own, message));
        }
        if !self.taken.is_empty() && self.rng.random_bool(0.3) {
            // One message comes late, from an earlier leader.
            let at = self.rng.random_range(0..self.taken.len());
            let (from, message) = self.taken[at].clone();
            let to = message.destination_shard;
            self.apply(to, Command::Shard(ShardCommand::TakeMessages(from, vec![message])));
        }
    }
}
