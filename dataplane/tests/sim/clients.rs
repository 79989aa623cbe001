//! The clients: they write and read cells, with maps that may be old, and check the replies.

use super::files::Shape;
use super::*;
use ebb_dataplane_protocol::data::{WriteReply, decode_checksums};
use ebb_dataplane_protocol::header::{FLAG_PREFETCH, FLAG_RANDOM_READ, FLAG_SEQUENTIAL_READ};

/// Sessions that write.
pub const SESSIONS: usize = 3;
/// The session that only reads.
const READER: usize = SESSIONS;
/// The session that reads with the layout from before the last flush.
const OLD_READER: usize = READER + 1;
/// Unanswered writes of a cell at most.
const WRITERS: usize = 2;
/// Acked writes of a file that are kept, to be sent again.
const ACKED_WRITES_MAX: usize = 20;
const WRITE_REFUSALS: &[ReplyStatus] = &[
    ReplyStatus::NeedGrant,
    ReplyStatus::Busy,
    ReplyStatus::StaleGeneration,
    ReplyStatus::StaleLayout,
    ReplyStatus::NoSpace,
];
const READ_REFUSALS: &[ReplyStatus] = &[
    ReplyStatus::NeedGrant,
    ReplyStatus::Busy,
    ReplyStatus::StaleLayout,
    ReplyStatus::BackingChanged,
];

/// A client. It keeps its map until a request is refused.
pub struct Session {
    next: u64,
    /// Sequences without an answer.
    open: Vec<u64>,
    map: ClusterMap,
}

impl Session {
    fn new(map: &ClusterMap) -> Self {
        Self { next: 1, open: Vec::new(), map: map.clone() }
    }
}

pub fn first_sessions(map: &ClusterMap) -> Vec<Session> {
    (0..=OLD_READER).map(|_| Session::new(map)).collect()
}

pub fn session_id(session: usize) -> SessionId {
    SessionId(session as u64 + 1)
}

/// What each request for a write repeats.
#[derive(Clone)]
pub struct Write {
    range: Range<u64>,
    data: Rc<[u8]>,
    session: usize,
    sequence: u64,
}

impl std::fmt::Debug for Write {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} by {}#{}", self.range, session_id(self.session), self.sequence)
    }
}

/// A write that is not acked yet.
#[derive(Clone, Debug)]
pub struct Pending {
    write: Write,
    value: u64,
    /// The node of the last request, while its reply is outstanding.
    at: Option<u32>,
    /// If set, the next request has this older generation and not the newest.
    late: Option<Generation>,
    /// The highest acked generation at the last request: a lower one must not be applied (R7).
    generation_min: Generation,
    /// An earlier request may have been applied, under an older generation.
    may_be_applied: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct Read {
    pub file: usize,
    pub cell: usize,
    session: usize,
    /// The time of the request, and how often the cell had been reset by then.
    asked: u64,
    resets: u64,
}

/// The generation in a write's answer.
fn generation_of(reply: &Reply<Slot>) -> Generation {
    WriteReply::decode(&reply.body).expect("a write's answer").write_generation
}

/// The bytes of `range` in a read's answer, whose checksums must match its blocks.
fn verified_bytes(reply: &Reply<Slot>, range: &Range<u64>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for segment in &reply.payload {
        match memory::bytes_of(segment) {
            Some(part) => bytes.extend_from_slice(part),
            None => bytes.extend_from_slice(&vec![0; segment.len()]),
        }
    }
    let crcs = decode_checksums(&reply.body).expect("checksums");
    for (block, crc) in bytes.chunks(4096).zip(&crcs) {
        assert_eq!(crc32c(block), *crc, "a checksum does not match the reply");
    }
    let from = reply.header.chunk.start_offset() + u64::from(reply.header.offset_in_chunk);
    bytes[(range.start - from) as usize..(range.end - from) as usize].to_vec()
}

impl World {
    pub fn client_step(&mut self) {
        let Some((file, cell)) = self.choose_cell() else { return };
        if self.varies(0.1) {
            return self.repeat_acked_write(file);
        }
        if self.varies(0.05) {
            return self.read_with_old_layout(file, cell);
        }
        if self.rng.random_bool(0.3) {
            return self.read_cell(file, cell);
        }
        if self.rng.random_bool(0.04) {
            return self.truncate_somewhere(file);
        }
        let pending = self.files.all[file].cells[cell].pending.len();
        if pending == 0 || (pending < WRITERS && self.rng.random_bool(0.3)) {
            return self.new_write(file, cell);
        }
        let which = self.rng.random_range(0..pending);
        self.write_cell(file, cell, which);
    }

    /// Chooses a file and a cell. A moving cell first moves, if it can.
    fn choose_cell(&mut self) -> Option<(usize, usize)> {
        let is_moving = self.setup.shape == Shape::MovingCells;
        let (file, cell) = match self.rng.random_bool(if is_moving { 0.1 } else { 0.5 }) {
            true => self.files.hot[self.rng.random_range(0..self.files.hot.len())],
            false => self.files.random_cell(&mut self.rng),
        };
        if is_moving {
            let (range, now) = (self.random_range(), self.tick());
            self.files.all[file].try_move_cell(cell, range, now);
        }
        (!self.files.all[file].cells[cell].range.is_empty()).then_some((file, cell))
    }

    fn random_range(&mut self) -> Range<u64> {
        let len: u64 = match self.rng.random_range(0..10) {
            0..4 => self.rng.random_range(1..600),
            4..6 => 4096 * self.rng.random_range(1..5u64),
            6..8 => self.rng.random_range(1..50_000),
            _ => self.rng.random_range(1..700_000),
        };
        let mut at = self.rng.random_range(0..self.setup.shape.size_max());
        if self.rng.random_bool(0.5) {
            at %= 60_000;
        }
        if self.rng.random_bool(0.3) {
            at = at / 4096 * 4096;
        }
        self.setup.shape.clamp(at, len)
    }

    pub fn group_at(&self, file: usize, at: u64) -> usize {
        self.setup.group_of(self.files.all[file].view.inode, (at / STRIPE_BYTES) as usize)
    }

    /// The node that a client asks for the byte `at`, by its map. The map may be old, but not older
    /// than the grant.
    fn node_to_ask(&mut self, session: usize, file: usize, at: u64) -> Option<u32> {
        let pg = self.group_at(file, at);
        let session = &mut self.sessions[session];
        let old = session.map.version < self.map.version;
        let must = session.map.version < self.files.all[file].since;
        if old && (must || self.calm || self.rng.random_bool(0.1)) {
            session.map = self.map.clone();
        }
        self.tally.old_maps += u64::from(session.map.pgs[pg].epoch < self.map.pgs[pg].epoch);
        Some(session.map.pgs[pg].primary()?.node.0)
    }

    /// A refused client gets the newest map, immediately or later.
    fn refused(&mut self, session: usize) {
        if self.rng.random_bool(0.3) {
            self.sessions[session].map = self.map.clone();
        }
    }

    /// Presents the grant for a request. Some clients count on one that they presented earlier.
    fn present(&mut self, n: u32, view: &FileView, session: usize) {
        if !self.varies(0.2) {
            let map = self.sessions[session].map.version;
            self.send_grant(n, view, session_id(session), map, Purpose::Present);
        }
    }

    // --- writes ----------------------------------------------------------------------------------

    pub fn new_write(&mut self, file: usize, cell: usize) {
        let mut session = self.rng.random_range(0..SESSIONS);
        let late = self.files.all[file].unsealed.filter(|_| self.varies(0.3));
        if late.is_some() {
            // A client that has not asked for a new grant since.
            session = self.sessions.len();
            self.sessions.push(Session::new(&self.map));
        }
        let s = &mut self.sessions[session];
        let sequence = s.next;
        s.next += 1;
        s.open.push(sequence);
        let now = self.tick();
        let (value, data) = self.files.all[file].new_value(cell, now);
        let c = &mut self.files.all[file].cells[cell];
        let which = c.pending.len();
        c.pending.push(Pending {
            write: Write { range: c.range.clone(), data, session, sequence },
            value,
            at: None,
            late,
            generation_min: Generation(0),
            may_be_applied: false,
        });
        self.write_cell(file, cell, which);
    }

    /// Sends a pending write. If an earlier request for it is outstanding, only to another node.
    pub fn write_cell(&mut self, file: usize, cell: usize, which: usize) {
        let f = &self.files.all[file];
        let Some(p) = f.cells[cell].pending.get(which) else { return };
        let Pending { write, value, at, .. } = p.clone();
        // There are no new grants while a generation is being sealed. Some clients still have one.
        if matches!(f.flush, Flush::Sealing(..)) && !self.setup.has_varied_requests {
            return;
        }
        let Some(n) = self.node_to_ask(write.session, file, write.range.start) else { return };
        if at == Some(n) {
            return;
        }
        let f = &mut self.files.all[file];
        let (p, mut view) = (&mut f.cells[cell].pending[which], f.view.clone());
        if let Some(generation) = p.late.take() {
            view.generation = generation;
            self.tally.late_writes += 1;
        }
        p.may_be_applied |= p.at.replace(n).is_some();
        p.generation_min = f.acked_generation;
        f.written = f.view.generation;
        let purpose = Purpose::Write { file, cell, value, session: write.session };
        self.present_and_write(n, &view, &write, purpose);
    }

    fn present_and_write(&mut self, n: u32, view: &FileView, write: &Write, purpose: Purpose) {
        self.present(n, view, write.session);
        let session = &self.sessions[write.session];
        let mut request = view.request(&write.range, session_id(write.session), &session.map);
        request.context.request_sequence = Sequence(write.sequence);
        // A client that repeats acked writes must not let the core forget their replies.
        if !self.setup.has_varied_requests {
            let lowest = session.open.iter().copied().min().unwrap_or(write.sequence);
            request.context.lowest_unanswered_sequence = Sequence(lowest);
        }
        self.send_write(n, request, &write.data, purpose);
    }

    /// Plans the next attempt of a write that was refused, or whose reply is lost.
    pub fn write_later(&mut self, file: usize, cell: usize, value: u64, may_be_applied: bool) {
        let pending = &mut self.files.all[file].cells[cell].pending;
        let Some(p) = pending.iter_mut().find(|p| p.value == value) else { return };
        p.at = None;
        p.may_be_applied |= may_be_applied;
        let after = if self.rng.random_bool(0.6) { 20 } else { 800 };
        let due = self.now + self.rng.random_range(0..after);
        // Only one retry per write, however often it is refused.
        self.files.again.retain(|a| (a.1, a.2, a.3) != (file, cell, value));
        self.files.again.push((due, file, cell, value));
    }

    pub fn send_due_writes(&mut self) {
        let now = self.now;
        let due: Vec<_> = self.files.again.extract_if(.., |a| a.0 <= now).collect();
        for (_, file, cell, value) in due {
            let pending = &self.files.all[file].cells[cell].pending;
            if let Some(which) = pending.iter().position(|p| p.value == value) {
                self.write_cell(file, cell, which);
            }
        }
    }

    pub fn write_answered(
        &mut self,
        file: usize,
        cell: usize,
        value: u64,
        session: usize,
        reply: &Reply<Slot>,
    ) {
        let status = reply.header.status;
        self.expect_status(status, WRITE_REFUSALS);
        self.tally.no_space += u64::from(status == ReplyStatus::NoSpace);
        if status != ReplyStatus::Ok && status != ReplyStatus::Answered {
            self.refused(session);
            // A primary with backups may refuse a write that is in its journal.
            return self.write_later(file, cell, value, self.setup.is_replicated());
        }
        let now = self.tick();
        let f = &mut self.files.all[file];
        let c = &mut f.cells[cell];
        let Some(at) = c.pending.iter().position(|p| p.value == value) else { return };
        let p = c.pending.remove(at);
        c.history.known(value, now);
        f.size = f.size.max(c.range.end);
        self.sessions[session].open.retain(|sequence| *sequence != p.write.sequence);
        self.tally.acked += 1;
        if status == ReplyStatus::Ok {
            let generation = generation_of(reply);
            assert!(p.may_be_applied || generation >= p.generation_min, "{generation} for {p:?}");
            f.acked_generation = f.acked_generation.max(generation);
            if f.acked_writes.len() == ACKED_WRITES_MAX {
                f.acked_writes.remove(0);
            }
            f.acked_writes.push((p.write, generation));
        }
    }

    /// Sends an acked write again. It must change nothing (I7).
    fn repeat_acked_write(&mut self, file: usize) {
        let f = &self.files.all[file];
        if f.acked_writes.is_empty() {
            return;
        }
        let which = self.rng.random_range(0..f.acked_writes.len());
        let (view, (write, generation)) = (f.view.clone(), f.acked_writes[which].clone());
        if let Some(n) = self.node_to_ask(write.session, file, write.range.start) {
            self.present_and_write(n, &view, &write, Purpose::Duplicate(generation));
        }
    }

    pub fn duplicate_answered(&mut self, first_generation: Generation, reply: &Reply<Slot>) {
        self.expect_status(reply.header.status, WRITE_REFUSALS);
        if reply.header.status == ReplyStatus::Ok {
            assert_eq!(generation_of(reply), first_generation, "not the first generation");
            self.tally.duplicates += 1;
        }
    }

    // --- reads -----------------------------------------------------------------------------------

    pub fn read_cell(&mut self, file: usize, cell: usize) {
        let session = if self.varies(0.7) { self.rng.random_range(0..SESSIONS) } else { READER };
        let view = self.files.all[file].view.clone();
        self.read_as(session, &view, file, cell);
    }

    /// A read by a client that does not know the last commit. Not while a truncate is unacked.
    fn read_with_old_layout(&mut self, file: usize, cell: usize) {
        let f = &self.files.all[file];
        if let Some(view) = f.previous_view.clone().filter(|_| f.view.layout.truncates.is_empty()) {
            self.read_as(OLD_READER, &view, file, cell);
        }
    }

    fn read_as(&mut self, session: usize, view: &FileView, file: usize, cell: usize) {
        let range = self.files.all[file].cells[cell].range.clone();
        let Some(n) = self.node_to_ask(session, file, range.start) else { return };
        self.present(n, view, session);
        let mut request = view.request(&range, session_id(session), &self.sessions[session].map);
        if self.varies(0.05) {
            let mut hint = request;
            hint.header.flags = FLAG_PREFETCH | FLAG_SEQUENTIAL_READ;
            self.send_read(n, hint, Purpose::Unchecked);
        }
        if self.setup.has_varied_requests {
            let flags = [0, FLAG_SEQUENTIAL_READ, FLAG_RANDOM_READ];
            request.header.flags = flags[(range.start % 3) as usize];
        }
        let asked = self.tick();
        let c = &mut self.files.all[file].cells[cell];
        c.reads_in_flight += 1;
        let read = Read { file, cell, session, asked, resets: c.history.resets() };
        self.send_read(n, request, Purpose::Read(read));
    }

    pub fn read_answered(&mut self, read: Read, reply: &Reply<Slot>) {
        let Read { file, cell, session, asked, resets } = read;
        let (status, now) = (reply.header.status, self.tick());
        if session != OLD_READER {
            self.expect_status(status, READ_REFUSALS);
        }
        let f = &mut self.files.all[file];
        f.cells[cell].reads_in_flight -= 1;
        if status != ReplyStatus::Ok {
            return self.refused(session);
        }
        // If the cell was truncated during the read, both results are right.
        if f.cells[cell].history.resets() != resets {
            return;
        }
        let range = f.cells[cell].range.clone();
        let Some(value) = f.value_of(cell, &verified_bytes(reply, &range)) else {
            panic!("{read:?}: no write has these bytes at {range:?} of {:?}", f.view);
        };
        let history = &mut f.cells[cell].history;
        if let Err(why) = history.shown(value, asked, now) {
            panic!("{read:?} returns value {value} at {range:?}: {why}: {history:?}");
        }
        self.tally.reads += 1;
        self.tally.old_reads += u64::from(session == OLD_READER);
        // A repeated read comes from memory.
        if self.varies(0.6) {
            self.read_cell(file, cell);
        }
    }
}
