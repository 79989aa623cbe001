//! The leader's work on files: it truncates, removes, seals and uploads them.

use super::clients::{SESSIONS, session_id};
use super::files::{File, Notice, Removed, Shape};
use super::requests::control_reply;
use super::*;

/// Pending truncates of a file at most.
const TRUNCATES_MAX: usize = 8;

/// What the leader has asked of the primary of a stripe.
#[derive(Clone, Copy, Debug)]
pub enum FileStep {
    /// To apply the truncates of the layout with this version.
    Truncate(LayoutVersion),
    Seal(Generation),
    Upload(Generation),
    /// To learn of the end of a flush.
    Notice,
}

fn key_of(file: &File, generation: Generation) -> String {
    format!("file-{}.{}", file.view.inode.0, generation.0)
}

impl World {
    pub fn leader_step(&mut self) {
        let file = self.rng.random_range(0..self.files.all.len());
        let stripe = self.rng.random_range(0..self.setup.shape.stripe_count());
        if self.varies(0.1) {
            let n = self.rng.random_range(self.setup.nodes());
            return self.send_control(n, &ControlRequest::EvictClean(vec![]), Purpose::Evict);
        }
        match self.rng.random_range(0..10) {
            0 | 1 => self.truncate_somewhere(file),
            2 if self.rng.random_bool(0.5) => self.remove(file),
            3 => self.tell_of_removal(),
            _ => self.advance_file(file, stripe),
        }
    }

    fn primary_of_stripe(&self, inode: InodeId, stripe: usize) -> Option<u32> {
        self.primary(PgId(self.setup.group_of(inode, stripe) as u16))
    }

    // --- truncates and removals ------------------------------------------------------------------

    /// Truncates a file. A primary learns of it from a client or from the leader, whichever comes
    /// first.
    pub fn truncate_somewhere(&mut self, file: usize) {
        let f = &self.files.all[file];
        let at = match self.setup.shape {
            Shape::FixedCells => f.cells[self.rng.random_range(0..f.cells.len())].range.start,
            Shape::MovingCells => self.rng.random_range(0..=f.size),
        };
        if !self.rng.random_bool(self.setup.destruction_share) || !self.try_truncate(file, at) {
            return;
        }
        // Several clients may present the new layout at once.
        let view = self.files.all[file].view.clone();
        for session in 0..self.rng.random_range(0..=SESSIONS as u64) {
            for stripe in 0..self.setup.shape.stripe_count() {
                if let Some(n) = self.primary_of_stripe(view.inode, stripe) {
                    let session = session_id(session as usize);
                    self.send_grant(n, &view, session, self.map.version, Purpose::Present);
                }
            }
        }
    }

    /// Commits a truncate, of which no node knows yet.
    pub fn try_truncate(&mut self, file: usize, at: u64) -> bool {
        let now = self.tick();
        let f = &mut self.files.all[file];
        if f.is_flushing()
            || f.view.layout.truncates.len() >= TRUNCATES_MAX
            || !f.try_truncate_content(at, now)
        {
            return false;
        }
        let FileView { generation, layout, .. } = &mut f.view;
        layout.truncates.push(PendingTruncate {
            last_truncated_write_generation: *generation,
            new_size_bytes: at,
        });
        layout.version = LayoutVersion(layout.version.0 + 1);
        *generation = generation.next();
        if let Some(object) = &mut layout.backing_object {
            object.truncated_to_bytes = object.truncated_to_bytes.min(at);
        }
        f.since = self.map.version;
        f.size = at.max(self.setup.shape.size_min());
        f.unsealed = None;
        f.acked_writes.clear();
        f.heard_truncates.clear();
        self.tally.truncates += 1;
        self.trace(|| format!("file {file} is truncated at {at}"));
        true
    }

    /// Removes a file, and replaces it by a new one.
    fn remove(&mut self, file: usize) {
        let (now, shape) = (self.tick(), self.setup.shape);
        let f = &mut self.files.all[file];
        if !self.rng.random_bool(self.setup.destruction_share)
            || !f.asked.is_empty()
            || f.is_flushing()
            || !f.try_truncate_content(0, now)
        {
            return;
        }
        // The cells stay, because reads of them may be in flight.
        let (old, cells) = (f.view.inode, std::mem::take(&mut f.cells));
        let inode = self.files.next_inode(&self.setup, self.setup.file_groups());
        self.files.all[file] = File { since: self.map.version, cells, ..File::new(inode, shape) };
        let untold = (0..shape.stripe_count()).collect();
        self.files.removed.insert(old, Removed { untold, asked: BTreeSet::new() });
        self.tally.removed += 1;
        self.trace(|| format!("file {file} is gone"));
    }

    pub fn tell_of_removal(&mut self) {
        let next = self.files.removed.iter().find_map(|(inode, removed)| {
            Some((*inode, *removed.untold.difference(&removed.asked).next()?))
        });
        let Some((inode, stripe)) = next else { return };
        let Some(n) = self.primary_of_stripe(inode, stripe) else { return };
        self.files.removed.get_mut(&inode).expect("known").asked.insert(stripe);
        let drop = ControlRequest::DropInodes(self.map.version, vec![inode]);
        self.send_control(n, &drop, Purpose::Drop(inode, stripe));
    }

    // --- flushes ---------------------------------------------------------------------------------

    /// Takes the next step for a stripe of a file.
    pub fn advance_file(&mut self, file: usize, stripe: usize) {
        let f = &self.files.all[file];
        let Some(n) = self.primary_of_stripe(f.view.inode, stripe) else { return };
        if !f.asked.contains(&stripe)
            && let Some((step, request)) = self.next_file_step(file, stripe)
        {
            self.files.all[file].asked.insert(stripe);
            self.send_control(n, &request, Purpose::Leader { file, stripe, step });
        }
    }

    /// Returns `None` if the step needs no request.
    fn next_file_step(&mut self, file: usize, stripe: usize) -> Option<(FileStep, ControlRequest)> {
        let (f, version) = (&self.files.all[file], self.map.version);
        let FileView { inode, generation, write_offset_limit, .. } = f.view;
        if let Some((notice, heard)) = f.notice.clone() {
            let request = self.notice_request(inode, notice);
            return (!heard.contains(&stripe)).then_some((FileStep::Notice, request));
        }
        if !f.view.layout.truncates.is_empty() {
            let grant = f.view.grant(AccessGrantMode::Read, SessionId(0), version);
            let step = FileStep::Truncate(f.view.layout.version);
            let request = ControlRequest::ApplyLayouts(vec![grant]);
            return (!f.heard_truncates.contains(&stripe)).then_some((step, request));
        }
        match f.flush.clone() {
            Flush::None if self.files.still => {}
            // Sealed elsewhere, and given up before any primary here got the seal.
            Flush::None if self.varies(0.3) => {
                let f = &mut self.files.all[file];
                (f.unsealed, f.view.generation) = (Some(generation), generation.next());
            }
            Flush::None => self.begin_flush(file),
            Flush::Sealing(g, sealed) => {
                let item =
                    WriteGenerationSealRequest { inode, generation_to_seal: g, write_offset_limit };
                let request = ControlRequest::Seal(version, vec![item]);
                return (!sealed.contains(&stripe)).then_some((FileStep::Seal(g), request));
            }
            Flush::Sealed(g) if self.rng.random_bool(0.2) => self.abort(file, g),
            Flush::Sealed(g) => self.files.all[file].flush = Flush::Putting(g, BTreeMap::new()),
            Flush::Putting(g, _) if self.rng.random_bool(0.03) => self.abort(file, g),
            Flush::Putting(g, etags) => {
                let request = self.upload_request(file, stripe, g);
                return (!etags.contains_key(&stripe)).then_some((FileStep::Upload(g), request));
            }
        }
        None
    }

    pub fn begin_flush(&mut self, file: usize) {
        let f = &mut self.files.all[file];
        f.flush = Flush::Sealing(f.view.generation, BTreeSet::new());
        f.unsealed = None;
    }

    fn upload_request(&self, file: usize, stripe: usize, g: Generation) -> ControlRequest {
        let f = &self.files.all[file];
        let (inode, s3_key) = (f.view.inode, key_of(f, g));
        let size = f.sealed.as_ref().expect("sealed").size;
        let read_access_grant = f.view.grant(AccessGrantMode::Read, SessionId(0), self.map.version);
        if size <= STRIPE_BYTES {
            return ControlRequest::PutObjects(vec![PutObject {
                signature_expires_at_unix_s: None,
                inode,
                sealed_generation: g,
                read_access_grant,
                s3_key,
                size,
                metadata: Vec::new(),
                precondition: PutPrecondition::None,
            }]);
        }
        let stripe = StripeIndex(stripe as u32);
        ControlRequest::UploadPart(UploadPart {
            inode,
            sealed_generation: g,
            read_access_grant,
            s3_key,
            upload_id: format!("{g}"),
            part_number: stripe.0 + 1,
            stripe,
            part_bytes: (size - stripe.start_offset()).min(STRIPE_BYTES) as u32,
            uses_crc32c: true,
        })
    }

    fn notice_request(&mut self, inode: InodeId, notice: Notice) -> ControlRequest {
        match notice {
            Notice::Aborted(g) => ControlRequest::FlushAborted(self.map.version, vec![(inode, g)]),
            Notice::Done(mut done) => {
                // Without the old content, the core must fetch the bytes again; that is allowed.
                if self.varies(0.1) {
                    (done.old_content_id, done.old_object_valid_bytes) = (ContentId(u64::MAX), 0);
                }
                ControlRequest::FlushDone(self.map.version, vec![done])
            }
        }
    }

    pub fn file_step_answered(
        &mut self,
        file: usize,
        stripe: usize,
        step: FileStep,
        reply: &Reply<Slot>,
    ) {
        let stripe_count = self.setup.shape.stripe_count();
        let f = &mut self.files.all[file];
        match (step, control_reply(reply)) {
            (FileStep::Truncate(version), Some(ControlReply::Done)) => {
                if f.view.layout.version == version {
                    f.heard_truncates.insert(stripe);
                    // All primaries have the truncates, so they leave the layout.
                    if f.heard_truncates.len() == stripe_count {
                        f.view.layout.truncates.clear();
                    }
                }
            }
            (FileStep::Notice, Some(ControlReply::Done)) => {
                if let Some((_, heard)) = &mut f.notice {
                    heard.insert(stripe);
                }
                f.notice.take_if(|(_, heard)| heard.len() == stripe_count);
            }
            (FileStep::Seal(g), Some(ControlReply::Sealed(items))) => {
                self.stripe_sealed(file, stripe, g, &items[0]);
            }
            (FileStep::Upload(g), Some(ControlReply::Part(outcome))) => {
                self.upload_ended(file, stripe, g, Some(outcome));
            }
            (FileStep::Upload(g), Some(ControlReply::Stored(mut outcomes))) => {
                self.upload_ended(file, stripe, g, outcomes.pop());
            }
            (step, answer) => {
                assert!(self.setup.is_replicated(), "{step:?}: {:?} {answer:?}", reply.header);
                if let FileStep::Upload(g) = step {
                    self.upload_ended(file, stripe, g, None);
                }
            }
        }
    }

    fn stripe_sealed(
        &mut self,
        file: usize,
        stripe: usize,
        g: Generation,
        item: &WriteGenerationSealReply,
    ) {
        let f = &mut self.files.all[file];
        let being_written = f.cells.iter().filter(|c| !c.pending.is_empty());
        let end = being_written.map(|c| c.range.end).fold(f.size, u64::max);
        assert!(item.written_end_offset <= end, "{item:?} of {end}");
        for dirty in &item.dirty_ranges {
            let is_inside = dirty.start < dirty.end && dirty.end <= end.next_multiple_of(4096);
            assert!(is_inside, "{item:?} of {end}");
        }
        let Flush::Sealing(sealing, stripes) = &mut f.flush else { panic!("{:?}", f.flush) };
        assert_eq!(*sealing, g);
        stripes.insert(stripe);
        // The object must also have a write whose reply was lost.
        f.size = f.size.max(item.written_end_offset);
        if stripes.len() == self.setup.shape.stripe_count() {
            f.seal();
            f.flush = Flush::Sealed(g);
            (f.view.generation, f.since) = (g.next(), self.map.version);
            f.acked_writes.clear();
        }
    }

    fn upload_ended(
        &mut self,
        file: usize,
        stripe: usize,
        g: Generation,
        outcome: Option<S3UploadOutcome>,
    ) {
        let Flush::Putting(putting, etags) = &mut self.files.all[file].flush else { return };
        if *putting != g {
            return;
        }
        let Some(S3UploadOutcome::Stored { etag, .. }) = outcome else {
            assert!(self.setup.is_replicated(), "file {file}: {outcome:?}");
            return self.abort(file, g);
        };
        etags.insert(stripe, etag);
        if etags.len() == self.setup.shape.stripe_count() {
            let etags = Vec::from_iter(etags.values().cloned());
            self.commit_flush(file, g, &etags);
        }
    }

    /// Checks the stored object, and gives the file a layout that names it.
    fn commit_flush(&mut self, file: usize, g: Generation, etags: &[String]) {
        self.tally.flushed += 1;
        self.trace(|| format!("flushed file {file} generation {g}"));
        let f = &mut self.files.all[file];
        let (key, sealed) = (key_of(f, g), f.sealed.take().expect("sealed"));
        let length = sealed.size;
        let etag = match etags {
            [of_put] => of_put.clone(),
            parts => self.s3.complete_upload(&key, parts, length),
        };
        let object = self.s3.get(&key, &etag).expect("stored");
        let found = (object.length, sealed.first_wrong_byte(&object.content));
        assert_eq!(found, (length, None), "file {file}: the object is not generation {g}");

        f.previous_view = Some(f.view.clone());
        let layout = &mut f.view.layout;
        let new_object = BackingObject { key, etag, length, truncated_to_bytes: length };
        let old_object = layout.backing_object.replace(new_object);
        let done = FlushCommitNotification {
            inode: f.view.inode,
            flushed_write_generation: g,
            new_content_id: ContentId(layout.content_id.0 + 1),
            old_content_id: layout.content_id,
            new_object_valid_bytes: length,
            old_object_valid_bytes: old_object.map_or(0, |object| object.valid_bytes()),
        };
        layout.content_id = done.new_content_id;
        layout.version = LayoutVersion(layout.version.0 + 1);
        layout.last_flushed_generation = g;
        f.since = self.map.version;
        f.flush = Flush::None;
        f.notice = Some((Notice::Done(done), BTreeSet::new()));
    }

    fn abort(&mut self, file: usize, g: Generation) {
        self.tally.aborted += 1;
        let f = &mut self.files.all[file];
        f.flush = Flush::None;
        f.notice = Some((Notice::Aborted(g), BTreeSet::new()));
    }
}
