//! The shards' uploads and deletes in their common bucket, and its comparison with the tree.

use super::*;

impl World {
    /// One round of a leader's work on the bucket.
    pub(super) fn store(&mut self, own: u8) {
        self.now += 1_000_000_000;
        self.land();
        while self.reader(own).pending_dir_rename_count().expect("counted") > 0 {
            self.done(own, Command::ContinueDirRenames(100));
        }
        let (now, reader) = (UnixNanos(self.now), self.reader(own));
        let dirty: Vec<InodeId> = reader
            .inodes_due_for_flush(99, now, None)
            .expect("readable")
            .iter()
            .map(|d| d.inode)
            .collect();
        let notices: Vec<u64> = reader
            .queued_notifications_to_primaries(0, 999)
            .expect("readable")
            .into_iter()
            .map(|n| n.0)
            .collect();
        self.done(own, Command::NoticesDone(notices));
        for blocker in self.flush(own, dirty, false) {
            if self.rng.random_bool(0.3) {
                // The shard that has the blocker stores it under a temporary key.
                let has =
                    (0..SHARDS).find(|s| self.reader(*s).attr_and_is_incomplete(blocker).is_ok());
                has.map(|shard| self.flush(shard, vec![blocker], true));
            }
        }
        for w in self.reader(own).pending_s3_key_ops(None, 99, false, now).expect("readable") {
            assert_eq!(w.kind, PendingS3KeyOpKind::Delete);
            let nonce = u128::from(self.number());
            let begin = Command::KeyBegin(vec![(w.key.clone(), nonce)]);
            if self.apply(own, begin) == CommandReply::Keys(vec![w.key.clone()]) {
                let there = self.bucket.remove(&w.key).map(|o| o.etag);
                let meant = there.map(PutPrecondition::IfMatch);
                assert_eq!(
                    meant,
                    Some(w.precondition),
                    "deletes another shard's object: {}",
                    w.key
                );
                self.done(own, Command::KeyDone(vec![(nonce, S3MutationResult::Deleted)]));
            }
        }
    }

    /// Stores inodes. Returns the inodes that block others.
    fn flush(&mut self, own: u8, inodes: Vec<InodeId>, via_temporary: bool) -> Vec<InodeId> {
        let mut blockers = Vec::new();
        let begin = Command::FlushBegin { inodes, via_temporary_key: via_temporary };
        let CommandReply::Tickets(tickets) = self.apply(own, begin) else { panic!("no tickets") };
        for t in tickets {
            let request_nonce = u128::from(self.number());
            let (inode, sealed_generation, has_dirty_data) =
                (t.inode, t.write_generation, t.may_have_dirty_data);
            let written_end_offset = if has_dirty_data { 5 } else { 0 };
            let seal = WriteGenerationSealResult {
                inode,
                sealed_generation,
                has_dirty_data,
                written_end_offset,
                request_nonce,
                put_signature_expires_at_unix_s: None,
                order_checked_at: None,
            };
            let CommandReply::Plans(plans) = self.apply(own, Command::FlushSealed(vec![seal]))
            else {
                panic!("no plans")
            };
            match &plans[0] {
                FlushPlan::Store(plan) => {
                    let plan = plan.clone();
                    self.uploads.push(Upload {
                        own,
                        plan,
                        inode,
                        generation: sealed_generation,
                        nonce: request_nonce,
                    });
                    if self.rng.random_bool(0.8) {
                        self.land();
                    }
                }
                FlushPlan::Blocked { blocker } => blockers.extend(*blocker),
                _ => {}
            }
        }
        blockers
    }

    /// Ends all uploads in flight.
    fn land(&mut self) {
        for Upload { own, plan, inode, generation: write_generation, nonce: request_nonce } in
            std::mem::take(&mut self.uploads)
        {
            let result = self.put(&plan);
            let outcome = FlushOutcome { inode, write_generation, request_nonce, result };
            self.done(own, Command::FlushCommit(vec![outcome]));
        }
    }

    fn put(&mut self, plan: &ObjectUploadPlan) -> S3MutationResult {
        let there = self.bucket.get(&plan.key).map(|o| o.etag.clone());
        let condition = there.map_or(PutPrecondition::IfAbsent, PutPrecondition::IfMatch);
        assert_eq!(condition, plan.precondition, "two shards wrote to {}", plan.key);
        let length = plan.attr.size;
        let body = match (&plan.inline_body, &plan.layout_before_flush.backing_object) {
            (Some(target), _) => String::from_utf8(target.clone()).expect("text"),
            _ if plan.attr.kind == FileKind::Directory => String::new(),
            _ if plan.has_changed_data || length == 0 => format!("data-{}", plan.inode),
            (None, Some(b)) => {
                let base = self.bucket.get(&b.key).expect("the old object exists");
                assert_eq!(base.etag, b.etag);
                base.body.clone()
            }
            (None, None) => panic!("the object has no source: {plan:?}"),
        };
        let etag = self.number().to_string();
        self.bucket.insert(plan.key.clone(), Object { etag: etag.clone(), body });
        S3MutationResult::Stored { etag, length }
    }

    /// Compares the bucket with the tree. Everything must be stored.
    pub(super) fn compare_bucket(&self) {
        let files = self.bucket.iter().filter(|(key, _)| !key.ends_with('/'));
        let files: BTreeMap<String, String> =
            files.map(|(key, o)| (key.clone(), o.body.clone())).collect();
        let expected = self.model.iter().filter_map(|(path, node)| match node {
            Node::Dir => None,
            Node::Leaf(body) => Some((path.join("/"), body.clone())),
        });
        assert_eq!(files, expected.collect());
        for key in self.bucket.keys().filter_map(|key| key.strip_suffix('/')) {
            let path: Path = key.split('/').map(str::to_owned).collect();
            assert_eq!(self.model.get(&path), Some(&Node::Dir), "{key} is a marker");
        }
    }
}
