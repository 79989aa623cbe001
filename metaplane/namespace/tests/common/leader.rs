//! The leader's background work: flushes, deletes and notices to the node. Also its crash.

use super::*;

impl World {
    pub fn begin_flush(&mut self, inodes: Vec<InodeId>, via_temporary: bool) {
        match self.apply(Command::FlushBegin { inodes, via_temporary_key: via_temporary }) {
            CommandReply::Tickets(t) => self.begun.extend(t),
            other => panic!("{other:?}"),
        }
    }
    /// The node seals, but its reply is lost.
    pub fn seal_only(&mut self, ticket: &StartedFlush) {
        self.node.entry(ticket.inode).or_default().seal(ticket.write_generation.0);
    }
    /// Seals one begun flush and plans its store.
    pub fn seal(&mut self, ticket: &StartedFlush) -> FlushPlan {
        let (has_dirty_data, written_end_offset) = match ticket.may_have_dirty_data {
            true => self.node.entry(ticket.inode).or_default().seal(ticket.write_generation.0),
            false => (false, 0),
        };
        let request_nonce = self.nonce();
        let seal = WriteGenerationSealResult {
            put_signature_expires_at_unix_s: None,
            order_checked_at: None,
            inode: ticket.inode,
            sealed_generation: ticket.write_generation,
            has_dirty_data,
            written_end_offset,
            request_nonce,
        };
        match self.apply(Command::FlushSealed(vec![seal])) {
            CommandReply::Plans(mut p) => p.pop().expect("a plan per seal"),
            other => panic!("{other:?}"),
        }
    }
    pub fn take_plan(&mut self, inode: InodeId, plan: FlushPlan) {
        match plan {
            FlushPlan::Clean | FlushPlan::Gone | FlushPlan::OutOfTurn(_) => {}
            FlushPlan::Rescue(plan) => self.rescue(&plan),
            FlushPlan::Blocked { blocker } => {
                if let Some(b) = blocker {
                    // The same blocker twice: a cycle, or an unlinked file. Use a temporary key.
                    let list = if self.blocked.contains(&b) {
                        &mut self.via_temporary
                    } else {
                        &mut self.blocked
                    };
                    list.push(b);
                }
                let _ = inode;
            }
            FlushPlan::Store(plan) => self.flights.push(Flight::Put { plan, object: None }),
        }
    }

    /// kill -9: requests that were sent may still be carried out.
    pub fn crash_leader(&mut self) {
        self.begun.clear();
        self.blocked.clear();
        self.via_temporary.clear();
        for flight in std::mem::take(&mut self.flights) {
            self.lose(flight);
        }
        for d in self.read().flushes_in_progress(10_000, None).expect("readable") {
            if matches!(d.stage, FlushStage::Sealing(_)) {
                self.done(Command::FlushAbort(vec![d.inode]));
            }
        }
        for w in self
            .read()
            .pending_s3_key_ops(None, 10_000, true, UnixNanos(self.now))
            .expect("readable")
        {
            if let PendingS3KeyOpKind::Resolve { nonces, .. } = &w.kind {
                self.doubt(*nonces.last().expect("a nonce"));
            }
        }
    }
    /// Settles keys in doubt, although a request may still arrive.
    pub fn look_up_keys(&mut self) {
        for w in self
            .read()
            .pending_s3_key_ops(None, 10_000, false, UnixNanos(self.now))
            .expect("readable")
        {
            if let PendingS3KeyOpKind::Resolve { nonces, inode, .. } = &w.kind {
                let nonce = *nonces.last().expect("a nonce");
                let result = self.look_up_outcome(&w.key, nonce, &w.precondition, inode.is_some());
                self.done(Command::KeyDone(vec![(nonce, result)]));
            }
        }
    }
    pub fn begin_deletes(&mut self, limit: usize) {
        let mut begin = Vec::new();
        for w in self
            .read()
            .pending_s3_key_ops(None, limit, false, UnixNanos(self.now))
            .expect("readable")
        {
            if w.kind == PendingS3KeyOpKind::Delete {
                let nonce = self.nonce();
                begin.push((w.key, nonce, w.precondition));
            }
        }
        let command = begin.iter().map(|(k, n, _)| (k.clone(), *n)).collect();
        let CommandReply::Keys(go_on) = self.apply(Command::KeyBegin(command)) else {
            panic!("KeyBegin answers keys")
        };
        for (key, nonce, condition) in begin {
            if go_on.contains(&key) {
                self.flights.push(Flight::Delete { key, nonce, condition });
            }
        }
    }
    /// Delivers one notice to the node, and acknowledges it.
    pub fn deliver(&mut self, id: u64, notice: &NotificationToPrimary) {
        match notice {
            NotificationToPrimary::FlushDone { inode, generation, .. } => {
                let h = self.node.entry(*inode).or_default();
                h.extents.retain(|e| e.0 > generation.0);
                h.pins.retain(|&g, _| g > generation.0);
            }
            NotificationToPrimary::FlushAborted { inode, generation, .. } => {
                let h = self.node.entry(*inode).or_default();
                h.pins.retain(|&g, _| g > generation.0);
            }
            NotificationToPrimary::ApplyLayout { inode, .. } => {
                if let Ok(grant) = self.read().make_read_grant_for_leader(*inode) {
                    self.node.entry(*inode).or_default().install(&grant.layout);
                }
            }
            NotificationToPrimary::Drop { inode, .. } => {
                self.node.remove(inode);
            }
            NotificationToPrimary::Fence { inode, generation, .. } => {
                let (has_dirty_data, written_end_offset) =
                    self.node.entry(*inode).or_default().seal(generation.0);
                self.done(Command::Fenced(vec![WriteGenerationSealResult {
                    put_signature_expires_at_unix_s: None,
                    order_checked_at: None,
                    inode: *inode,
                    sealed_generation: *generation,
                    has_dirty_data,
                    written_end_offset,
                    request_nonce: 0,
                }]));
            }
        }
        self.done(Command::NoticesDone(vec![id]));
    }
    pub fn deliver_all(&mut self) {
        for _ in 0..1_000 {
            let notices =
                self.read().queued_notifications_to_primaries(0, 1_000).expect("readable");
            if notices.is_empty() {
                return;
            }
            for (id, n) in notices {
                self.deliver(id, &n);
            }
        }
        panic!("the notices don't end");
    }

    /// Ends all deferred removals.
    pub fn end_removals(&mut self) {
        let removed = self.read().deferred_removals(10_000).expect("readable");
        if !removed.is_empty() {
            self.done(Command::EndRemovals(removed));
        }
    }

    /// Ends the removals, and reports that no session has an open lease on an unlinked file.
    pub fn reap(&mut self) {
        self.end_removals();
        let lingering = self.read().unlinked_leased_files(None, 10_000).expect("readable");
        if !lingering.is_empty() {
            self.done(Command::DeleteUnlinked(lingering));
        }
    }

    /// Advances the clock a little. A lost request lands in the last moment at which it may.
    pub fn pass_time(&mut self) {
        self.now += 2 * STEP_NS;
        while let Some(i) = self.zombies.iter().position(|z| self.now + 20 * STEP_NS > z.1) {
            self.zombie_acts(i, true);
        }
    }

    /// Stores everything in S3, without faults; panics if that doesn't end.
    pub fn settle_all(&mut self) {
        for _ in 0..200 {
            self.reap();
            self.pass_time();
            while !self.flights.is_empty() {
                self.flight_done(0, Fate::Fine, false);
            }
            self.look_up_keys();
            self.run_final_checks();
            self.deliver_all();
            while self.read().pending_dir_rename_count().expect("readable") > 0 {
                self.done(Command::ContinueDirRenames(7));
            }
            let via = std::mem::take(&mut self.via_temporary);
            if !via.is_empty() {
                self.blocked.clear();
                self.begin_flush(via, true);
            }
            let first = std::mem::take(&mut self.blocked);
            self.begin_flush(first.clone(), false);
            self.blocked = first;
            let batch = self
                .read()
                .inodes_due_for_flush(10_000, UnixNanos(i64::MAX), None)
                .expect("readable");
            let inodes: Vec<_> = batch.iter().map(|d| d.inode).collect();
            self.begin_flush(inodes, false);
            for t in std::mem::take(&mut self.begun) {
                let plan = self.seal(&t);
                self.take_plan(t.inode, plan);
            }
            self.begin_deletes(10_000);
            let counts = self.read().namespace_status().expect("readable");
            let notices = self.read().queued_notifications_to_primaries(0, 10).expect("readable");
            if counts.dirty_inode_count == 0
                && counts.pending_s3_key_op_count == 0
                && counts.pending_dir_rename_count == 0
                && notices.is_empty()
                && self.flights.is_empty()
            {
                // Everything is settled, but a late request may still land.
                while !self.zombies.is_empty() {
                    self.zombie_acts(0, true);
                }
                return;
            }
        }
        let batch = self.read().inodes_due_for_flush(10, UnixNanos(i64::MAX), None);
        panic!(
            "never settles: {:?}\ndirty {batch:?}\nwork {:?}\nflights {:?}",
            self.read().namespace_status(),
            self.read().pending_s3_key_ops(None, 10, true, UnixNanos(self.now)),
            self.flights,
        );
    }
}
