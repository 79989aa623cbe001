//! The leader of the replication simulator: truncates, removes, seals and uploads files.

use super::*;
use ebb_dataplane_protocol::ProtocolVersion;

impl World {
    pub fn leader_step(&mut self) {
        let file = self.rng.random_range(0..FILES as usize);
        let stripe = self.rng.random_range(0..STRIPES);
        match self.rng.random_range(0..10) {
            0 | 1 => self.truncate(file),
            2 if self.rng.random_bool(0.5) => self.remove(file),
            3 => self.tell_of_gone(),
            _ => self.leader_file(file, stripe),
        }
    }

    /// Truncates a file: the command commits, then clients and the leader inform the primaries. Not
    /// if a cell to truncate is being written, because its content must be known.
    pub fn truncate(&mut self, file: usize) {
        let new_size_bytes = start_of(self.rng.random_range(0..CELLS.len()));
        let (now, version) = (self.tick(), self.map.version);
        let f = &mut self.files.all[file];
        let after = |cell: &usize| start_of(*cell) >= new_size_bytes;
        let busy = (0..CELLS.len()).filter(after).any(|c| !f.cells[c].pending.is_empty());
        if busy || f.flush != Flush::None || f.notice.is_some() || f.layout.truncates.len() >= 8 {
            return;
        }
        (0..CELLS.len()).filter(after).for_each(|cell| f.cells[cell].history.truncate(now));
        f.since = version;
        f.layout.truncates.push(PendingTruncate {
            last_truncated_write_generation: f.generation,
            new_size_bytes,
        });
        f.layout.version = LayoutVersion(f.layout.version.0 + 1);
        f.generation = f.generation.next();
        f.heard_truncates = [false; STRIPES];
        if let Some(b) = f.layout.backing_object.as_mut() {
            b.truncated_to_bytes = b.truncated_to_bytes.min(new_size_bytes);
        }
        self.tally.truncates += 1;
        self.trace(|| format!("file {file} is truncated at {new_size_bytes}"));
        // Several clients may present the new layout at once.
        for session in 1..=self.rng.random_range(0..=SESSIONS as u64) {
            for stripe in 0..STRIPES {
                if let Some(n) = self.primary(self.pg(file, stripe)) {
                    self.present(n, file, SessionId(session), version);
                }
            }
        }
    }

    /// Removes a file, and replaces it by a new one.
    pub fn remove(&mut self, file: usize) {
        let (now, version) = (self.tick(), self.map.version);
        let f = &mut self.files.all[file];
        let busy = f.asked != [false; STRIPES] || f.cells.iter().any(|c| !c.pending.is_empty());
        if busy || f.flush != Flush::None || f.notice.is_some() {
            return;
        }
        let inode = next_inode(&mut self.files.last_inode, 0..SHARED);
        self.files.gone.insert(f.inode, ([false; STRIPES], [false; STRIPES]));
        (f.inode, f.generation, f.since) = (inode, Generation(1), version);
        (f.layout, f.written, f.heard_truncates) =
            (first_layout(), Generation(0), [false; STRIPES]);
        f.cells.iter_mut().for_each(|c| c.history.truncate(now));
        self.tally.removed += 1;
        self.trace(|| format!("file {file} is gone"));
    }

    pub fn tell_of_gone(&mut self) {
        let owed =
            |g: &([bool; STRIPES], [bool; STRIPES])| (0..STRIPES).find(|r| !g.0[*r] && !g.1[*r]);
        let next = self.files.gone.iter().find_map(|(i, g)| Some((*i, owed(g)?)));
        let Some((inode, stripe)) = next else { return };
        let pg = PgId::of_stripe(inode, StripeIndex(stripe as u32), PGS);
        let Some(n) = self.primary(pg) else { return };
        self.files.gone.get_mut(&inode).expect("known").1[stripe] = true;
        let drop = ControlRequest::DropInodes(self.map.version, vec![inode]);
        self.meta_ask(n, &drop, Request::Drop(inode, stripe));
    }

    pub fn leader_file(&mut self, file: usize, stripe: usize) {
        let f = &self.files.all[file];
        let Some(n) = self.primary(self.pg(file, stripe)) else { return };
        if f.asked[stripe] {
            return;
        }
        let (inode, g) = (f.inode, f.generation);
        let version = self.map.version;
        if let Some((told, heard)) = f.notice.clone() {
            if !heard[stripe] {
                let notice = match told {
                    Told::Done(done) => ControlRequest::FlushDone(version, vec![done]),
                    Told::Aborted(g) => ControlRequest::FlushAborted(version, vec![(inode, g)]),
                };
                self.control(n, file, stripe, &notice, Request::Notice(file, stripe));
            }
            return;
        }
        if !f.layout.truncates.is_empty() {
            if !f.heard_truncates[stripe] {
                let asked = Request::Truncate(file, stripe, f.layout.version);
                let layouts = ControlRequest::ApplyLayouts(vec![self.grant(
                    file,
                    AccessGrantMode::Read,
                    SessionId(0),
                    version,
                )]);
                self.control(n, file, stripe, &layouts, asked);
            }
            return;
        }
        match f.flush.clone() {
            Flush::None => {
                if !self.files.still {
                    self.files.all[file].flush = Flush::Sealing(g, [false; STRIPES]);
                }
            }
            Flush::Sealing(g, sealed) => {
                if !sealed[stripe] {
                    let item = WriteGenerationSealRequest {
                        inode,
                        generation_to_seal: g,
                        write_offset_limit: 2 * STRIPE_BYTES,
                    };
                    let seal = ControlRequest::Seal(version, vec![item]);
                    self.control(n, file, stripe, &seal, Request::Seal(file, g, stripe));
                }
            }
            Flush::Sealed(g) => {
                if self.rng.random_bool(0.2) {
                    return self.abort(file, g);
                }
                self.files.all[file].flush = Flush::Putting(g, [const { None }; STRIPES]);
            }
            Flush::Putting(g, parts) => {
                if self.rng.random_bool(0.03) {
                    return self.abort(file, g);
                }
                if parts[stripe].is_none() {
                    let part = UploadPart {
                        inode,
                        sealed_generation: g,
                        read_access_grant: self.grant(
                            file,
                            AccessGrantMode::Read,
                            SessionId(0),
                            version,
                        ),
                        s3_key: format!("file-{file}"),
                        upload_id: format!("{g}"),
                        part_number: stripe as u32 + 1,
                        stripe: StripeIndex(stripe as u32),
                        part_bytes: LENGTHS[stripe] as u32,
                        uses_crc32c: true,
                    };
                    let part = ControlRequest::UploadPart(part);
                    self.control(n, file, stripe, &part, Request::Part(file, g, stripe));
                }
            }
        }
    }

    /// Begins a flush of each file.
    pub fn flush_all(&mut self) {
        for f in self.files.all.iter_mut().filter(|f| f.flush == Flush::None && f.notice.is_none())
        {
            f.flush = Flush::Sealing(f.generation, [false; STRIPES]);
        }
    }

    pub fn abort(&mut self, file: usize, g: Generation) {
        self.tally.aborted += 1;
        let f = &mut self.files.all[file];
        f.flush = Flush::None;
        f.notice = Some((Told::Aborted(g), [false; STRIPES]));
    }

    pub fn control(
        &mut self,
        n: u32,
        file: usize,
        stripe: usize,
        control: &ControlRequest,
        asked: Request,
    ) {
        self.files.all[file].asked[stripe] = true;
        self.meta_ask(n, control, asked);
    }

    pub fn meta_ask(&mut self, n: u32, control: &ControlRequest, asked: Request) {
        self.trace(|| format!("leader asks node {n}: {asked:?}"));
        let header = Header::request(Opcode::Control, 0);
        self.ask(
            n,
            CallerRole::Meta,
            SessionId(0),
            (header, codec::encode(control, ProtocolVersion::NEWEST), None),
            asked,
        );
    }

    pub fn s3_call(&mut self, job: S3Request<AlignedBuf>) -> S3Completion<AlignedBuf> {
        let token = job.completion_token;
        match job.operation {
            S3Operation::Fetch { key, etag, range, mut buf, .. } => {
                let object = self.s3.objects.get(&key).filter(|o| o.0 == etag);
                let result = match object {
                    Some((_, body)) => {
                        let len = (range.end - range.start) as usize;
                        let target = &mut buf[..len];
                        target.fill(0);
                        for (start, bytes) in body {
                            let (from, to) = (*start.max(&range.start), start + bytes.len() as u64);
                            let to = to.min(range.end);
                            if from < to {
                                let part = &bytes[(from - start) as usize..(to - start) as usize];
                                let place = (from - range.start) as usize;
                                target[place..place + part.len()].copy_from_slice(part);
                            }
                        }
                        Ok(())
                    }
                    None => Err(S3FetchError::Changed),
                };
                S3Completion::Fetched { token, buf, result, open_get: None }
            }
            S3Operation::UploadPart { key, part_number, body, .. } => {
                let mut start = LENGTHS[..part_number as usize - 1].iter().sum::<u64>();
                let mut bytes = Sparse::new();
                for piece in body {
                    match piece {
                        PayloadSegment::Buf(buf, range) => {
                            let len = range.len() as u64;
                            bytes.push((start, buf[range].to_vec()));
                            start += len;
                        }
                        PayloadSegment::Shared(buf, range) => {
                            let len = range.len() as u64;
                            bytes.push((start, buf[range].to_vec()));
                            start += len;
                        }
                        PayloadSegment::Zeros(n) => start += n as u64,
                    }
                }
                self.files.etags += 1;
                let etag = format!("p{}", self.files.etags);
                self.s3.parts.insert(format!("{key}.{etag}"), bytes);
                S3Completion::Stored {
                    token,
                    outcome: S3UploadOutcome::Stored { etag, crcs: Vec::new() },
                }
            }
            other => panic!("unexpected job: {other:?}"),
        }
    }
}
