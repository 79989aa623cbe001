//! Checks the core's answers against the files' expected content, and sends a request again if a
//! crash lost its answer.

use super::files::{Flush, SESSIONS, Write, seal_item, write_range};
use super::*;
use ebb_dataplane_protocol::checksum::crc32c;
use ebb_dataplane_protocol::control::{FlushCommitNotification, WriteGenerationSealReply};
use ebb_dataplane_protocol::data::{WriteReply, decode_checksums};

/// The generation in a write's answer.
fn generation_of(reply: &Reply<Slot>) -> Generation {
    WriteReply::decode(&reply.body).expect("a write's answer").write_generation
}

impl Sim {
    /// The node crashed before it answered this request: sends it again.
    pub fn ask_again(&mut self, o: Outstanding) {
        match o.what {
            What::Write(w) => self.send_write(Write { asked_again: true, ..w }, false),
            What::Duplicate(w) => {
                let _ = w;
            }
            What::Read { file, at, expected } => self.send_read(file, at, expected, o.session),
            What::Present | What::Evict | What::Hint | What::Collected | What::OldRead { .. } => {}
            What::Seal(file) => {
                let f = &self.files.all[file];
                let items = vec![seal_item(f.inode, f.sealed)];
                self.control(&ControlRequest::Seal(MapVersion(1), items), What::Seal(file));
            }
            What::Put { file } => self.files.all[file].quiet = false,
            What::FlushDone(file) => {
                // Without the old content, the core must fetch the bytes again; that is allowed.
                let f = &self.files.all[file];
                let length = f.layout.backing_object.as_ref().map_or(0, |b| b.length);
                let done = FlushCommitNotification {
                    inode: f.inode,
                    flushed_write_generation: f.sealed,
                    new_content_id: f.layout.content_id,
                    old_content_id: ContentId(u64::MAX),
                    new_object_valid_bytes: length,
                    old_object_valid_bytes: 0,
                };
                self.control(
                    &ControlRequest::FlushDone(MapVersion(1), vec![done]),
                    What::FlushDone(file),
                );
            }
            What::Abort(file) => {
                let f = &self.files.all[file];
                let items = vec![(f.inode, f.sealed)];
                self.control(
                    &ControlRequest::FlushAborted(MapVersion(1), items),
                    What::Abort(file),
                );
            }
            What::Truncate(file, _) => {
                let grant = self.files.all[file].meta_grant();
                let version = self.files.all[file].layout.version;
                self.control(
                    &ControlRequest::ApplyLayouts(vec![grant]),
                    What::Truncate(file, version),
                );
            }
        }
    }

    pub fn answer(&mut self, o: Outstanding, status: ReplyStatus, reply: Reply<Slot>) {
        self.trace(|| format!("{status:?} <- {}", o.what.line()));
        match o.what {
            What::Present => {
                assert!(
                    matches!(
                        status,
                        ReplyStatus::Ok | ReplyStatus::StaleLayout | ReplyStatus::Busy
                    ),
                    "{status:?}"
                );
            }
            What::Hint => {}
            What::Write(w) => self.write_answered(w, status, &reply),
            What::Duplicate(w) => {
                self.files.all[w.file].unlock(write_range(&w));
                match status {
                    ReplyStatus::Ok => {
                        assert_eq!(generation_of(&reply), w.generation, "not the first generation");
                        self.tally.duplicates += 1;
                    }
                    ReplyStatus::NeedGrant => self.present(w.file, w.session),
                    ReplyStatus::StaleLayout
                    | ReplyStatus::StaleGeneration
                    | ReplyStatus::Busy
                    | ReplyStatus::NoSpace => {}
                    other => panic!("a duplicate: {other:?}"),
                }
            }
            What::OldRead { file, at, expected } => {
                self.files.all[file].unlock(at..at + expected.len() as u64);
                if status == ReplyStatus::Ok {
                    self.tally.old_reads += 1;
                    self.check_read(file, at, &expected, &reply);
                }
            }
            What::Read { file, at, expected } => {
                self.files.all[file].unlock(at..at + expected.len() as u64);
                match status {
                    ReplyStatus::Ok => self.check_read(file, at, &expected, &reply),
                    ReplyStatus::NeedGrant => self.present(file, o.session),
                    ReplyStatus::Busy | ReplyStatus::StaleLayout | ReplyStatus::BackingChanged => {}
                    other => panic!("a read: {other:?}"),
                }
            }
            _ => {
                assert_eq!(status, ReplyStatus::Ok, "{:?}", o.what);
                let answer = codec::decode::<ControlReply>(&reply.body).expect("a reply");
                self.control_answered(o.what, answer);
            }
        }
    }

    fn write_answered(&mut self, mut w: Write, status: ReplyStatus, reply: &Reply<Slot>) {
        let range = write_range(&w);
        self.files.all[w.file].unlock(range.clone());
        match status {
            ReplyStatus::Ok => {
                self.tally.acked += 1;
                let f = &mut self.files.all[w.file];
                f.model[range.start as usize..range.end as usize].copy_from_slice(&w.data);
                f.size = f.size.max(range.end);
                w.generation = generation_of(reply);
                // After a crash, a retry may have been applied before, under an older generation.
                if !w.asked_again {
                    assert!(w.generation >= w.least, "{} after {}", w.generation, w.least);
                }
                f.highest = f.highest.max(w.generation);
                f.acked.push(w);
                let excess = f.acked.len().saturating_sub(20);
                f.acked.drain(..excess);
            }
            // The client presents its grant and sends the write again later. A write that may have
            // been applied must be sent until it is answered; any other may be given up.
            ReplyStatus::NeedGrant => {
                self.tally.refused += 1;
                self.retries.push(w);
            }
            ReplyStatus::Busy
            | ReplyStatus::StaleGeneration
            | ReplyStatus::StaleLayout
            | ReplyStatus::NoSpace => {
                self.tally.refused += 1;
                if status != ReplyStatus::NoSpace {
                    self.retries.push(w);
                }
            }
            other => panic!("a write: {other:?}"),
        }
    }

    fn check_read(&mut self, file: usize, at: u64, expected: &[u8], reply: &Reply<Slot>) {
        self.tally.reads += 1;
        let mut bytes = Vec::new();
        for piece in &reply.payload {
            match piece {
                PayloadSegment::Buf(buf, range) => {
                    bytes.extend_from_slice(&buf.bytes()[range.clone()])
                }
                PayloadSegment::Shared(buf, range) => {
                    bytes.extend_from_slice(&buf.bytes()[range.clone()])
                }
                PayloadSegment::Zeros(n) => bytes.resize(bytes.len() + n, 0),
            }
        }
        let crcs = decode_checksums(&reply.body).expect("checksums");
        for (block, crc) in bytes.chunks(4096).zip(&crcs) {
            assert_eq!(crc32c(block), *crc, "a checksum does not match the reply");
        }
        let from = reply.header.chunk.start_offset() + u64::from(reply.header.offset_in_chunk);
        let got = &bytes[(at - from) as usize..][..expected.len()];
        if got != expected {
            let i = got.iter().zip(expected).position(|(a, b)| a != b).unwrap_or(0);
            let f = &self.files.all[file];
            panic!(
                "file {file} at {at}+{i} (of {}): {} instead of {}; size {} layout {:?}",
                expected.len(),
                got[i],
                expected[i],
                f.size,
                f.layout
            );
        }
        // A repeated read comes from memory.
        let range = at..at + expected.len() as u64;
        if self.files.all[file].free(&range) && self.rng.random_bool(0.6) {
            let session = SessionId(self.rng.random_range(1..=SESSIONS));
            let expected = self.files.all[file].model[at as usize..range.end as usize].to_vec();
            self.send_read(file, at, expected, session);
        }
    }

    fn control_answered(&mut self, what: What, answer: ControlReply) {
        match (what, answer) {
            (What::Seal(file), ControlReply::Sealed(items)) => self.sealed(file, &items[0]),
            (What::Put { file }, ControlReply::Stored(outcomes)) => {
                let f = &mut self.files.all[file];
                f.quiet = false;
                let Flush::Sealed(bytes) = f.flush.clone() else { panic!("not sealed") };
                match &outcomes[0] {
                    S3UploadOutcome::Stored { etag, .. } => {
                        let stored = &self.s3[&format!("f{file}-{}", f.sealed)].body;
                        assert!(
                            f.is_sealed(&bytes, stored),
                            "file {file}: the object is not generation {}",
                            f.sealed
                        );
                        f.flush = Flush::Stored(bytes, etag.clone());
                        self.tally.flushed += 1;
                    }
                    other => panic!("{other:?}"),
                }
            }
            (What::FlushDone(file), ControlReply::Done) => {
                self.files.all[file].flush = Flush::None;
            }
            (What::Abort(file), ControlReply::Done) => {
                self.files.all[file].flush = Flush::None;
                self.tally.aborted += 1;
            }
            // All primaries have acked the truncate, so it leaves the layout. A seal waits for
            // that.
            (What::Truncate(file, version), ControlReply::Done) => {
                let f = &mut self.files.all[file];
                if f.layout.version == version {
                    f.layout.truncates.clear();
                }
            }
            (What::Evict, ControlReply::Done) => {}
            (what, answer) => panic!("{what:?}: {answer:?}"),
        }
    }

    fn sealed(&mut self, file: usize, item: &WriteGenerationSealReply) {
        let unanswered = self.requests.values().filter_map(|o| match &o.what {
            What::Write(w) => Some(w),
            _ => None,
        });
        let maybe: Vec<Write> =
            unanswered.chain(&self.retries).filter(|w| w.file == file).cloned().collect();
        let end = maybe.iter().map(|w| write_range(w).end).max().unwrap_or(0);
        let f = &mut self.files.all[file];
        assert_eq!(f.flush, Flush::Sealing);
        let end = end.max(f.size);
        f.maybe = maybe;
        // Every write of g is acked or refused now, because replies are sent in order.
        assert!(item.written_end_offset <= end, "{item:?} of {end}");
        for e in &item.dirty_ranges {
            assert!(
                e.start < e.end && e.end <= end.next_multiple_of(4096),
                "{item:?} of {}",
                f.size
            );
        }
        f.flush = Flush::Sealed(f.model[..f.size as usize].to_vec());
        f.generation = f.generation.next();
        f.acked.clear();
        f.layout.version = LayoutVersion(f.layout.version.0);
    }
}
