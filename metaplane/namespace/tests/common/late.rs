//! Requests that arrive late, and flushes of files without their base.

use super::*;

impl World {
    /// Stores the dirty data of a file without its base: one object for each write that counts.
    pub(super) fn rescue(&mut self, plan: &ObjectUploadPlan) {
        let pins = self.node[&plan.inode].pins[&plan.write_generation.0].clone();
        let mut bytes: BTreeMap<u64, u8> = BTreeMap::new();
        for (_, start, body) in pins {
            bytes.extend(body.iter().enumerate().map(|(i, b)| (start + i as u64, *b)));
        }
        let mut ranges: Vec<(u64, Vec<u8>)> = Vec::new();
        for (at, b) in bytes.into_iter().filter(|(at, _)| *at < plan.attr.size) {
            match ranges.last_mut() {
                Some((start, body)) if *start + body.len() as u64 == at => body.push(b),
                _ => ranges.push((at, vec![b])),
            }
        }
        let mut rescued = Vec::new();
        for (offset, body) in ranges {
            let length = body.len() as u64;
            let key = format!("{}/{offset}-{length}", plan.key);
            let object = Object {
                etag: String::new(),
                body,
                nonce: Some(plan.request_nonce),
                mode: plan.attr.mode,
                kind: FileKind::File,
                mtime: plan.attr.mtime,
                xattrs: plan.xattrs.clone(),
                link: None,
            };
            self.bucket.put(&key, &PutPrecondition::None, object);
            let object_etag = self.bucket.objects[&key].etag.clone();
            rescued.push(RescuedDirtyRangeObject { file_offset: offset, length, object_etag });
        }
        let (inode, sealed_generation) = (plan.inode, plan.write_generation);
        self.done(Command::Rescued(DirtyRangeRescueReport {
            inode,
            sealed_generation,
            uploaded_ranges: rescued,
        }));
    }
    /// Whether the object comes from a request of ours that was given up.
    pub(super) fn is_dangling_request(&self, key: &str, o: &Object) -> bool {
        o.nonce.is_some_and(|n| self.read().is_dangling_s3_request(key, n).expect("readable"))
    }
    /// Loses the reply of a request, which may still arrive later.
    pub(super) fn lose(&mut self, mut flight: Flight) {
        if let Flight::Put { plan, object } = &mut flight
            && object.is_none()
        {
            match self.object(plan) {
                Ok(o) => *object = Some(o),
                Err(_) => return,
            }
        }
        self.zombies.push((flight, self.now + VALID_MS as i64 * 1_000_000));
    }
    pub(super) fn doubt(&mut self, request_nonce: u128) {
        if self.doubts {
            self.done(Command::RecordLostReplies(vec![UnansweredS3RequestTtl {
                request_nonce,
                remaining_signature_ttl_ms: VALID_MS,
            }]));
        } else {
            self.done(Command::KeyDone(vec![(request_nonce, S3MutationResult::Ambiguous)]));
        }
    }
    /// Handles a changed source of a copy: an outside change, unless the file has dirty data.
    pub fn check_base(&mut self, plan: &ObjectUploadPlan) {
        let inode = plan.inode;
        let Some(b) = plan.layout_before_flush.backing_object.clone() else { return };
        let found_in_s3 = match self.bucket.objects.get(&b.key) {
            Some(o) if o.etag == b.etag => return,
            Some(o) if self.is_dangling_request(&b.key, o) => {
                UnexpectedS3KeyContent::LateObject(left_over(o))
            }
            Some(o) => UnexpectedS3KeyContent::Foreign(ForeignS3Object {
                etag: o.etag.clone(),
                size: o.body.len() as u64,
                attrs: attrs_of(o),
            }),
            None => UnexpectedS3KeyContent::Gone,
        };
        self.done(Command::BaseChanged(vec![BackingObjectChange {
            inode,
            recorded_s3_key: b.key,
            recorded_etag: b.etag,
            found_in_s3,
        }]));
    }
    pub fn zombie_acts(&mut self, i: usize, arrives: bool) {
        let (flight, until) = self.zombies.remove(i);
        if !arrives || self.now > until {
            return;
        }
        let key = flight.key().to_owned();
        let before = self.bucket.objects.get(&key).cloned();
        match flight {
            Flight::Put { plan, object } => {
                let object = object.expect("it was sent");
                let removed = self.removed.get(&(key.clone(), plan.inode));
                let removed = removed.is_some_and(|last| plan.request_nonce < *last);
                let lands = self.bucket.put(&key, &plan.precondition, object);
                assert!(!lands || !removed, "the removed file {key} is back");
            }
            Flight::Delete { condition, .. } => {
                self.bucket.delete(&key, &condition);
            }
        }
        let after = self.bucket.objects.get(&key);
        let same = |a: &Object| after.is_some_and(|b| a.body == b.body && a.mode == b.mode);
        if before.is_none_or(|o| same(&o)) {
            return;
        }
        let r = self.read();
        if let Some(owner) = r.inode_backed_by_s3_key(&key).expect("readable") {
            // Without a name the file isn't stored any more.
            let queued = r.begin_dirty_subtree_walk(owner).is_ok_and(|(_, own)| own.is_some());
            let dirty = queued || r.attr_and_is_incomplete(owner).is_ok_and(|(a, _)| a.nlink == 0);
            assert!(dirty, "a late request changed the confirmed object at {key}");
        }
    }
    /// Makes the final checks of keys whose lost requests have expired (R32).
    pub fn run_final_checks(&mut self) {
        let work = self
            .read()
            .pending_s3_key_ops(None, 10_000, false, UnixNanos(self.now))
            .expect("readable");
        for w in work.into_iter().filter(|w| w.kind == PendingS3KeyOpKind::FinalCheck) {
            let nonce = self.nonce();
            let begin = Command::FinalCheckBegin(vec![(w.key.clone(), nonce)]);
            let CommandReply::Keys(go_on) = self.apply(begin) else { panic!("it answers keys") };
            if go_on.is_empty() {
                continue;
            }
            let result = match self.bucket.objects.get(&w.key) {
                Some(o) if self.is_dangling_request(&w.key, o) => {
                    S3MutationResult::LateObject(left_over(o))
                }
                _ => S3MutationResult::Deleted,
            };
            self.done(Command::KeyDone(vec![(nonce, result)]));
        }
    }
}

pub(super) fn left_over(o: &Object) -> LateWrittenS3Object {
    LateWrittenS3Object {
        request_nonce: o.nonce.expect("ours"),
        etag: o.etag.clone(),
        size: o.body.len() as u64,
    }
}
