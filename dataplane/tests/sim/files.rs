//! The files of the simulation: their expected content, and the next steps of clients and leader.

use super::*;
use ebb_dataplane_protocol::checksum::{crc32c, per_block_checksums};
use ebb_dataplane_protocol::control::{
    FlushCommitNotification, PutObject, PutPrecondition, WriteGenerationSealReply,
    WriteGenerationSealRequest,
};
use ebb_dataplane_protocol::data::{
    DataRequestContext, WriteReply, decode_checksums, encode_checksums,
};
use ebb_dataplane_protocol::header::{FLAG_RANDOM_READ, FLAG_SEQUENTIAL_READ};

const CHUNK: u64 = CHUNK_BYTES as u64;
/// The largest size of a file: two chunks and a bit, in one stripe.
const FILE_MAX: u64 = 2 * CHUNK + 100_000;
const SESSIONS: u64 = 3;

/// A write that its client remembers until it is answered.
#[derive(Clone, Debug)]
pub struct Write {
    pub file: usize,
    pub at: u64,
    pub data: Vec<u8>,
    pub sequence: Sequence,
    pub session: SessionId,
    /// The generation under which it was applied, from its first answer.
    pub generation: Generation,
    /// If set, the first request has this older generation and not the newest.
    pub late: Option<Generation>,
    /// Whether its first answer was lost.
    pub asked_again: bool,
    /// The highest acked generation when it was sent: a lower one must not be applied (R7).
    pub least: Generation,
}

/// The purpose of a request.
#[derive(Clone, Debug)]
pub enum What {
    Present,
    Write(Write),
    /// An acked write that is sent again and must change nothing.
    Duplicate(Write),
    /// A read and its expected data.
    Read {
        file: usize,
        at: u64,
        expected: Vec<u8>,
    },
    /// A read under the previous layout: the reply must be right or a refusal.
    OldRead {
        file: usize,
        at: u64,
        expected: Vec<u8>,
    },
    Seal(usize),
    Put {
        file: usize,
    },
    FlushDone(usize),
    Abort(usize),
    /// A truncate, and the version of the layout that has it.
    Truncate(usize, LayoutVersion),
    Evict,
    /// The test itself looks at the reply.
    Collected,
}

impl What {
    /// The request in one line, without its data.
    pub fn line(&self) -> String {
        match self {
            What::Write(w) | What::Duplicate(w) => format!(
                "{} file {} at {} len {} {}#{}",
                self.name(),
                w.file,
                w.at,
                w.data.len(),
                w.session,
                w.sequence
            ),
            What::Read { file, at, expected } => {
                format!("Read file {file} at {at} len {}", expected.len())
            }
            other => format!("{other:?}"),
        }
    }
    /// The kind of the request.
    pub fn name(&self) -> String {
        let text = format!("{self:?}");
        text.split(['(', '{']).next().unwrap_or_default().to_owned()
    }
}

#[derive(Clone, Debug)]
pub struct Outstanding {
    pub session: SessionId,
    pub what: What,
}

/// The state of a file's flush.
#[derive(Clone, Debug, PartialEq)]
pub enum Flush {
    None,
    Sealing,
    /// Sealed, with the bytes at that time.
    Sealed(Vec<u8>),
    Stored(Vec<u8>, String),
    Ending,
}

#[derive(Clone, Debug)]
pub struct File {
    pub inode: InodeId,
    /// All bytes, with zeros past `size`.
    pub model: Vec<u8>,
    pub size: u64,
    pub generation: Generation,
    pub layout: FileLayout,
    /// The generation that is being flushed.
    pub sealed: Generation,
    pub flush: Flush,
    /// Ranges that are being written or read. No other request may use them: the model stays exact.
    busy: Vec<std::ops::Range<u64>>,
    /// The previous generation, if its flush was given up before this core got the seal.
    unsealed: Option<Generation>,
    /// The highest generation of an acked write.
    highest: Generation,
    /// Set while a truncate or a seal waits for writes in flight: no new ones start.
    quiet: bool,
    acked: Vec<Write>,
    /// Writes of the sealed generation without an answer at the time of the seal. A crash may have
    /// lost the answer, so the sealed data may or may not have them.
    maybe: Vec<Write>,
    /// The layout and generation before the last commit, which some clients still have.
    previous: Option<(FileLayout, Generation)>,
}

#[derive(Default)]
pub struct Files {
    pub all: Vec<File>,
    sequence: u64,
}

impl Files {
    pub fn new(rng: &mut SmallRng) -> Self {
        let all = (0..4u64)
            .map(|i| {
                let mut model = vec![0u8; FILE_MAX as usize];
                let mut layout = FileLayout {
                    version: LayoutVersion(1),
                    content_id: ContentId(10 * i + 1),
                    ..FileLayout::default()
                };
                let mut size = 0;
                if i % 2 == 0 {
                    // The file has an object in S3.
                    size = rng.random_range(1..FILE_MAX);
                    rng.fill(&mut model[..size as usize]);
                    layout.backing_object = Some(BackingObject {
                        key: format!("f{i}"),
                        etag: "e0".into(),
                        length: size,
                        truncated_to_bytes: size,
                    });
                }
                File {
                    inode: InodeId(100 + i),
                    model,
                    size,
                    generation: Generation(1),
                    layout,
                    sealed: Generation(0),
                    flush: Flush::None,
                    busy: Vec::new(),
                    unsealed: None,
                    highest: Generation(0),
                    quiet: false,
                    acked: Vec::new(),
                    maybe: Vec::new(),
                    previous: None,
                }
            })
            .collect();
        Self { all, sequence: 0 }
    }

    /// Frees all ranges: their requests are lost, and will lock them again.
    pub fn node_restarted(&mut self) {
        for f in &mut self.all {
            f.busy.clear();
        }
    }
}

impl File {
    fn free(&self, range: &std::ops::Range<u64>) -> bool {
        !self.busy.iter().any(|b| b.start < range.end && range.start < b.end)
    }
    /// Whether `stored` equals the sealed bytes, except for unanswered writes.
    fn is_sealed(&self, sealed: &[u8], stored: &[u8]) -> bool {
        let excused = |i: usize| {
            let at = i as u64;
            self.maybe
                .iter()
                .any(|w| write_range(w).contains(&at) && w.data[(at - w.at) as usize] == stored[i])
        };
        // The usual case. The comparison of single bytes is slow.
        stored == sealed
            || stored.len() == sealed.len()
                && (0..sealed.len()).all(|i| stored[i] == sealed[i] || excused(i))
    }
    fn unlock(&mut self, range: std::ops::Range<u64>) {
        let i = self.busy.iter().position(|b| *b == range).expect("was locked");
        self.busy.swap_remove(i);
    }
    fn grant(&self, session: SessionId) -> SignedGrant {
        let grant = FileAccessGrant {
            cluster: CLUSTER,
            inode: self.inode,
            mode: AccessGrantMode::Write,
            write_generation: self.generation,
            session,
            layout: self.layout.clone(),
            min_map_version: MapVersion(1),
            write_offset_limit: FILE_MAX,
        };
        SignedGrant::sign(&grant, &key())
    }
    fn meta_grant(&self) -> SignedGrant {
        let grant = FileAccessGrant {
            cluster: CLUSTER,
            inode: self.inode,
            mode: AccessGrantMode::Read,
            write_generation: self.generation,
            session: SessionId(0),
            layout: self.layout.clone(),
            min_map_version: MapVersion(1),
            write_offset_limit: FILE_MAX,
        };
        SignedGrant::sign(&grant, &key())
    }
}

fn seal_item(inode: InodeId, generation_to_seal: Generation) -> WriteGenerationSealRequest {
    WriteGenerationSealRequest { inode, generation_to_seal, write_offset_limit: FILE_MAX }
}

/// The generation in a write's answer.
fn generation_of(reply: &Reply<Slot>) -> Generation {
    WriteReply::decode(&reply.body).expect("a write's answer").write_generation
}

fn write_range(w: &Write) -> std::ops::Range<u64> {
    w.at..w.at + w.data.len() as u64
}

impl Sim {
    pub fn header(&self, opcode: Opcode, file: usize, at: u64, len: usize) -> Header {
        let inode = self.files.all[file].inode;
        let chunk = ChunkIndex::of_offset(at);
        Header {
            inode,
            chunk,
            offset_in_chunk: (at - chunk.start_offset()) as u32,
            length_in_chunk: len as u32,
            pg: PgId::of_chunk(inode, chunk, PGS),
            ..Header::request(opcode, 0)
        }
    }

    pub fn context(
        &self,
        file: usize,
        session: SessionId,
        request_sequence: Sequence,
    ) -> DataRequestContext {
        let f = &self.files.all[file];
        DataRequestContext {
            write_generation: f.generation,
            layout_version: f.layout.version,
            cluster_map_version: MapVersion(1),
            pg_epoch: PgEpoch(1),
            content_id: f.layout.content_id,
            session,
            request_sequence,
            lowest_unanswered_sequence: Sequence(0),
        }
    }

    fn range(&mut self) -> (u64, usize) {
        let len = match self.rng.random_range(0..10) {
            0..4 => self.rng.random_range(1..600),
            4..6 => 4096 * self.rng.random_range(1..5),
            6..8 => self.rng.random_range(1..50_000),
            _ => self.rng.random_range(1..700_000),
        };
        let mut at = self.rng.random_range(0..FILE_MAX);
        if self.rng.random_bool(0.5) {
            at %= 60_000;
        }
        if self.rng.random_bool(0.3) {
            at = at / 4096 * 4096;
        }
        let end = (at + len as u64).min(FILE_MAX).min((at / CHUNK + 1) * CHUNK);
        (at, (end - at) as usize)
    }

    pub fn client_step(&mut self) {
        let file = self.rng.random_range(0..self.files.all.len());
        let session = SessionId(self.rng.random_range(1..=SESSIONS));
        let (at, len) = self.range();
        let range = at..at + len as u64;
        let f = &self.files.all[file];
        if !f.free(&range) {
            return;
        }
        match self.rng.random_range(0..10) {
            0..5 => {
                if f.quiet {
                    return;
                }
                let mut data = vec![0u8; len];
                self.rng.fill(&mut data[..]);
                self.files.sequence += 1;
                let sequence = Sequence(self.files.sequence);
                let late = self.files.all[file].unsealed.filter(|_| self.rng.random_bool(0.3));
                // A client that has not asked for a new grant since.
                let session = late.map_or(session, |_| SessionId(100 + sequence.0));
                let (generation, least) = (Generation(0), Generation(0));
                let w = Write {
                    file,
                    at,
                    data,
                    sequence,
                    session,
                    generation,
                    late,
                    asked_again: false,
                    least,
                };
                if let Some(generation) = late {
                    let old = File { generation, ..self.files.all[file].clone() };
                    let o = Outstanding { session, what: What::Present };
                    let body = codec::encode(&old.grant(session));
                    self.send(
                        CallerRole::Client,
                        Header::request(Opcode::PresentGrant, 0),
                        body,
                        None,
                        o,
                    );
                    self.tally.late += 1;
                }
                self.send_write(w, false);
            }
            5 => {
                let acked = &self.files.all[file].acked;
                if acked.is_empty() {
                    return;
                }
                let w = acked[self.rng.random_range(0..acked.len())].clone();
                if self.files.all[file].free(&write_range(&w)) && !self.files.all[file].quiet {
                    self.send_write(w, true);
                }
            }
            6 if self.rng.random_bool(0.5) => self.send_old_read(file, at, len),
            6 => self.present(file, session),
            _ => {
                let expected = f.model[at as usize..at as usize + len].to_vec();
                self.send_read(file, at, expected, session);
            }
        }
    }

    pub fn present(&mut self, file: usize, session: SessionId) {
        let body = codec::encode(&self.files.all[file].grant(session));
        let o = Outstanding { session, what: What::Present };
        self.send(CallerRole::Client, Header::request(Opcode::PresentGrant, 0), body, None, o);
    }

    fn send_write(&mut self, mut w: Write, duplicate: bool) {
        let header = self.header(Opcode::Write, w.file, w.at, w.data.len());
        let mut context = self.context(w.file, w.session, w.sequence);
        // Only the first request: a retry has the newest generation.
        context.write_generation = w.late.take().unwrap_or(context.write_generation);
        w.least = self.files.all[w.file].highest;
        let mut body = context.encode().to_vec();
        body.extend(encode_checksums(&per_block_checksums(
            u64::from(header.offset_in_chunk),
            &w.data,
        )));
        let head = header.offset_in_chunk as usize % 4096;
        let mut slot = self.memory.payload(head + w.data.len());
        slot.bytes_mut().fill(0x55);
        slot.bytes_mut()[head..head + w.data.len()].copy_from_slice(&w.data);
        self.files.all[w.file].busy.push(write_range(&w));
        let header = header.with_payload_len(w.data.len() as u32);
        let session = w.session;
        let what = if duplicate { What::Duplicate(w) } else { What::Write(w) };
        self.send(CallerRole::Client, header, body, Some(slot), Outstanding { session, what });
    }

    fn send_read(&mut self, file: usize, at: u64, expected: Vec<u8>, session: SessionId) {
        let mut header = self.header(Opcode::Read, file, at, expected.len());
        header.flags = [0, FLAG_SEQUENTIAL_READ, FLAG_RANDOM_READ][(at % 3) as usize];
        let body = self.context(file, session, Sequence(0)).encode().to_vec();
        self.files.all[file].busy.push(at..at + expected.len() as u64);
        let o = Outstanding { session, what: What::Read { file, at, expected } };
        self.send(CallerRole::Client, header, body, None, o);
    }

    /// A read by a client that does not know the last commit. Not while a truncate is unacked.
    fn send_old_read(&mut self, file: usize, at: u64, len: usize) {
        let f = &self.files.all[file];
        let Some((layout, generation)) = f.previous.clone() else { return };
        if !f.layout.truncates.is_empty() {
            return;
        }
        let session = SessionId(9);
        let old = File { layout, generation, ..f.clone() };
        let expected = f.model[at as usize..at as usize + len].to_vec();
        let body = codec::encode(&old.grant(session));
        let o = Outstanding { session, what: What::Present };
        self.send(CallerRole::Client, Header::request(Opcode::PresentGrant, 0), body, None, o);
        let header = self.header(Opcode::Read, file, at, len);
        let mut context = self.context(file, session, Sequence(0));
        context.layout_version = old.layout.version;
        context.content_id = old.layout.content_id;
        self.files.all[file].busy.push(at..at + len as u64);
        let what = What::OldRead { file, at, expected };
        let body = context.encode().to_vec();
        self.send(CallerRole::Client, header, body, None, Outstanding { session, what });
    }

    /// Sends refused writes again, if no other request uses their bytes now.
    pub fn retry(&mut self) {
        for w in std::mem::take(&mut self.retries) {
            let f = &self.files.all[w.file];
            // The file was truncated meanwhile. The write may come after the truncate, but not
            // under it.
            if f.free(&write_range(&w)) && !f.quiet {
                // The core's small tables forget grants soon, so present it immediately before.
                self.present(w.file, w.session);
                self.send_write(w, false);
            } else if f.quiet {
                self.retries.push(w);
            }
        }
    }

    /// The leader's next step for a random file.
    pub fn flush_step(&mut self) {
        let file = self.rng.random_range(0..self.files.all.len());
        // Sealed elsewhere, and given up before this core got the seal.
        let given_up = self.rng.random_bool(0.3);
        let f = &mut self.files.all[file];
        match f.flush.clone() {
            Flush::None if f.size > 0 && f.layout.truncates.is_empty() && given_up => {
                f.unsealed = Some(f.generation);
                f.generation = f.generation.next();
            }
            Flush::None if f.size > 0 && f.layout.truncates.is_empty() => {
                f.unsealed = None;
                // After the seal's answer, no write of g may be acked, so the model is fixed then.
                f.flush = Flush::Sealing;
                f.sealed = f.generation;
                let items = vec![seal_item(f.inode, f.generation)];
                self.control(&ControlRequest::Seal(MapVersion(1), items), What::Seal(file));
            }
            Flush::Sealed(bytes) if !f.quiet => {
                if self.rng.random_bool(0.2) {
                    self.files.all[file].flush = Flush::Ending;
                    let f = &self.files.all[file];
                    let items = vec![(f.inode, f.sealed)];
                    self.control(
                        &ControlRequest::FlushAborted(MapVersion(1), items),
                        What::Abort(file),
                    );
                    return;
                }
                let item = PutObject {
                    signature_expires_at_unix_s: None,
                    inode: f.inode,
                    sealed_generation: f.sealed,
                    read_access_grant: f.meta_grant(),
                    s3_key: format!("f{file}-{}", f.sealed),
                    size: bytes.len() as u64,
                    metadata: Vec::new(),
                    precondition: PutPrecondition::None,
                };
                f.quiet = true;
                self.control(&ControlRequest::PutObjects(vec![item]), What::Put { file });
            }
            Flush::Stored(bytes, etag) => {
                // FlushCommit: a new layout, then FlushDone to the core.
                let old = f.layout.clone();
                f.previous = Some((old.clone(), f.generation));
                let length = bytes.len() as u64;
                f.layout.version = LayoutVersion(old.version.0 + 1);
                f.layout.content_id = ContentId(old.content_id.0 + 1000);
                f.layout.last_flushed_generation = f.sealed;
                f.layout.truncates.clear();
                f.layout.backing_object = Some(BackingObject {
                    key: format!("f{file}-{}", f.sealed),
                    etag,
                    length,
                    truncated_to_bytes: length,
                });
                f.flush = Flush::Ending;
                let done = FlushCommitNotification {
                    inode: f.inode,
                    flushed_write_generation: f.sealed,
                    new_content_id: f.layout.content_id,
                    old_content_id: old.content_id,
                    new_object_valid_bytes: length,
                    old_object_valid_bytes: old.backing_object.map_or(0, |b| b.valid_bytes()),
                };
                self.control(
                    &ControlRequest::FlushDone(MapVersion(1), vec![done]),
                    What::FlushDone(file),
                );
            }
            _ => {}
        }
    }

    /// Truncates a random file. The core learns the new layout from a client or from ApplyLayouts,
    /// whichever comes first.
    pub fn truncate_step(&mut self) {
        let file = self.rng.random_range(0..self.files.all.len());
        let f = &self.files.all[file];
        // The model must not change during a request.
        if !f.busy.is_empty() || f.quiet || f.flush != Flush::None || f.layout.truncates.len() >= 8
        {
            return;
        }
        let at = self.rng.random_range(0..=f.size);
        let f = &mut self.files.all[file];
        f.layout.truncates.push(PendingTruncate {
            last_truncated_write_generation: f.generation,
            new_size_bytes: at,
        });
        f.layout.version = LayoutVersion(f.layout.version.0 + 1);
        f.generation = f.generation.next();
        f.unsealed = None;
        f.size = at;
        f.model[at as usize..].fill(0);
        f.acked.clear();
        if let Some(b) = f.layout.backing_object.as_mut() {
            b.truncated_to_bytes = b.truncated_to_bytes.min(at);
        }
        self.tally.truncates += 1;
        let grant = self.files.all[file].meta_grant();
        let version = self.files.all[file].layout.version;
        self.control(&ControlRequest::ApplyLayouts(vec![grant]), What::Truncate(file, version));
    }

    pub fn evict_step(&mut self) {
        self.control(&ControlRequest::EvictClean(vec![]), What::Evict);
    }

    /// The node crashed before it answered this request: sends it again.
    pub fn ask_again(&mut self, o: Outstanding) {
        match o.what {
            What::Write(w) => self.send_write(Write { asked_again: true, ..w }, false),
            What::Duplicate(w) => {
                let _ = w;
            }
            What::Read { file, at, expected } => self.send_read(file, at, expected, o.session),
            What::Present | What::Evict | What::Collected | What::OldRead { .. } => {}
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

    /// Presents the grant and reads a whole file, with retries.
    pub fn check_file(&mut self, file: usize) {
        let session = SessionId(1);
        self.present(file, session);
        let mut at = 0;
        while at < FILE_MAX {
            let end = (at + 500_000).min(FILE_MAX).min((at / CHUNK + 1) * CHUNK);
            let before = self.tally.reads;
            for _ in 0..200 {
                let expected = self.files.all[file].model[at as usize..end as usize].to_vec();
                self.send_read(file, at, expected, session);
                self.settle();
                if self.tally.reads > before {
                    break;
                }
            }
            assert!(self.tally.reads > before, "file {file} at {at} is never answered");
            at = end;
        }
    }
}
