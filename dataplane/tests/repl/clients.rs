//! Clients of the replication simulator, and the replies to them and to the leader.

mod anew;
mod full;
mod leader;

use super::history::History;
use super::troubles::Stage;
use super::{CLUSTER, PGS, SHARED, World, key};
use ebb_dataplane::core::*;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::checksum::split_at_block_boundaries;
use ebb_dataplane_protocol::control::*;
use ebb_dataplane_protocol::data::{DataRequestContext, encode_checksums};
use ebb_dataplane_protocol::*;
use ebb_store::AlignedBuf;
use rand::Rng;
use std::collections::BTreeMap;

const FILES: u64 = 4;
/// Sessions that write.
const SESSIONS: usize = 3;
/// The session that only reads.
const READER: usize = SESSIONS;
/// Unanswered writes of a cell at most.
const WRITERS: usize = 2;
/// Chunk, first byte and length of each cell. Some small cells share blocks, and one is too large
/// for the journal. They are in two stripes, which often are in two groups.
const CELLS: [(u32, u64, usize); 8] = [
    (0, 13, 5000),
    (0, 5013, 3000),
    (0, 9000, 40),
    (0, 12_000, 20_000),
    (4, 40_000, 4096),
    (0, 1 << 20, 150_000),
    (4, 44_096, 3000),
    (5, 77, 70_000),
];
const STRIPES: usize = 2;
/// The length of each stripe.
const LENGTHS: [u64; STRIPES] = [STRIPE_BYTES, CHUNK_BYTES as u64 + 70_077];
/// The size and number of the writes that fill a device.
const PIECE_BYTES: u64 = 1 << 19;
const PIECES: u32 = 24;
const FILE_BYTES: u64 = LENGTHS[0] + LENGTHS[1];

/// The purpose of a request.
#[derive(Clone, Debug)]
pub enum Request {
    Present,
    Write {
        file: usize,
        cell: usize,
        value: u64,
        session: usize,
    },
    /// Has the time of the request, and how often the cell had been truncated by then.
    Read {
        file: usize,
        cell: usize,
        asked: u64,
        truncates: u64,
    },
    Seal(usize, Generation, usize),
    Part(usize, Generation, usize),
    Notice(usize, usize),
    /// A truncate, and the version of the layout that has it.
    Truncate(usize, usize, LayoutVersion),
    /// The removal of an inode.
    Drop(InodeId, usize),
    /// A step of a primary's hand-over.
    Hand(usize, PgEpoch, Stage),
    /// Asks a primary what it holds of a group.
    Holding(PgId),
    /// The order to drop a group, for a node that is not a member any more.
    Discard,
    /// A write that fills a node's device, and the removal of that data.
    Ballast,
    Unload(u32, InodeId),
}

/// Byte ranges with their data; the rest is zeros.
type Sparse = Vec<(u64, Vec<u8>)>;

/// Objects by key, with their etag, and parts by key and number.
#[derive(Default)]
pub struct S3 {
    objects: BTreeMap<String, (String, Sparse)>,
    parts: BTreeMap<String, Sparse>,
}

#[derive(Clone, Debug, Default)]
struct Cell {
    history: History,
    /// Writes that are not acked yet.
    pending: Vec<Pending>,
}

#[derive(Clone, Debug)]
struct Pending {
    value: u64,
    session: usize,
    sequence: u64,
    /// The node of the last request, while its reply is outstanding.
    at: Option<u32>,
}

/// A client. It keeps its map until a request is refused.
#[derive(Debug)]
struct Session {
    next: u64,
    /// Sequences without an answer.
    open: Vec<u64>,
    map: ClusterMap,
}

#[derive(Clone, Debug, PartialEq)]
enum Flush {
    None,
    /// With the stripes whose primaries have sealed it.
    Sealing(Generation, [bool; STRIPES]),
    Sealed(Generation),
    /// With the etags of the stored parts.
    Putting(Generation, [Option<String>; STRIPES]),
}

/// The end of a flush, which primaries must learn.
#[derive(Clone, Debug)]
enum Told {
    Done(FlushCommitNotification),
    Aborted(Generation),
}

#[derive(Clone, Debug)]
struct File {
    inode: InodeId,
    generation: Generation,
    layout: FileLayout,
    /// The newest generation of which a client sent a write.
    written: Generation,
    /// The map version of the last change to generation or layout: their grants name no older one.
    since: MapVersion,
    cells: Vec<Cell>,
    flush: Flush,
    /// Whether the leader has a request in flight, by stripe.
    asked: [bool; STRIPES],
    /// The end of a flush, sent until all primaries have answered, and those that have.
    notice: Option<(Told, [bool; STRIPES])>,
    /// The stripes whose primaries have the truncates of the newest layout.
    heard_truncates: [bool; STRIPES],
}

pub struct Files {
    all: Vec<File>,
    sessions: Vec<Session>,
    /// Cells that are used more often than others.
    hot: Vec<(usize, usize)>,
    /// Writes without an answer, with the time of their next attempt.
    again: Vec<(u64, usize, usize, u64)>,
    etags: u64,
    /// Removed inodes, with the stripes whose primaries know it, and those with a request in
    /// flight.
    gone: BTreeMap<InodeId, ([bool; STRIPES], [bool; STRIPES])>,
    last_inode: InodeId,
    /// By node: the file that fills its device, its next piece, and whether to remove it.
    ballast: BTreeMap<u32, (InodeId, u32, bool)>,
    /// No new work starts.
    still: bool,
}

impl Files {
    pub fn new(map: &ClusterMap, rng: &mut impl Rng) -> Self {
        let mut last_inode = InodeId(0);
        let all = (1..=FILES).map(|_| File {
            inode: next_inode(&mut last_inode, 0..SHARED),
            generation: Generation(1),
            layout: first_layout(),
            written: Generation(0),
            since: MapVersion(1),
            cells: vec![Cell::default(); CELLS.len()],
            flush: Flush::None,
            asked: [false; STRIPES],
            notice: None,
            heard_truncates: [false; STRIPES],
        });
        let all = all.collect();
        let session = |_| Session { next: 1, open: Vec::new(), map: map.clone() };
        let mut any = || (rng.random_range(0..FILES as usize), rng.random_range(0..CELLS.len()));
        Self {
            all,
            sessions: (0..=SESSIONS).map(session).collect(),
            hot: (0..3).map(|_| any()).collect(),
            again: Vec::new(),
            etags: 0,
            gone: BTreeMap::new(),
            last_inode,
            ballast: BTreeMap::new(),
            still: false,
        }
    }

    pub fn quiet(&self) -> bool {
        self.gone.values().all(|g| g.0 == [true; STRIPES])
            && self.ballast.is_empty()
            && self.all.iter().all(|f| {
                f.flush == Flush::None
                    && f.notice.is_none()
                    && f.layout.truncates.is_empty()
                    && f.asked == [false; STRIPES]
                    && f.cells.iter().all(|c| c.pending.is_empty())
            })
    }

    pub fn busy(&self) -> String {
        format!(
            "{:?}",
            self.all
                .iter()
                .map(|f| {
                    let pending: Vec<_> = f.cells.iter().map(|c| &c.pending).collect();
                    (&f.flush, f.asked, &f.notice, pending)
                })
                .collect::<Vec<_>>()
        )
    }
}

fn is_done(reply: &Reply<AlignedBuf>) -> bool {
    matches!(codec::decode(&reply.body), Ok(ControlReply::Done))
}

/// The next inode whose stripes are all in these groups.
fn next_inode(last: &mut InodeId, groups: std::ops::Range<u16>) -> InodeId {
    loop {
        last.0 += 1;
        let of = |stripe| PgId::of_stripe(*last, StripeIndex(stripe), PGS).0;
        if (0..STRIPES as u32).all(|stripe| groups.contains(&of(stripe))) {
            return *last;
        }
    }
}

fn first_layout() -> FileLayout {
    FileLayout { version: LayoutVersion(1), content_id: ContentId(1), ..FileLayout::default() }
}

/// The offset of a cell in its file.
fn start_of(cell: usize) -> u64 {
    u64::from(CELLS[cell].0) * u64::from(CHUNK_BYTES) + CELLS[cell].1
}

fn bytes_of(value: u64, len: usize) -> Vec<u8> {
    let mut bytes = value.to_le_bytes().repeat(len.div_ceil(8));
    bytes.truncate(len);
    bytes
}

impl World {
    fn pg(&self, file: usize, stripe: usize) -> PgId {
        PgId::of_stripe(self.files.all[file].inode, StripeIndex(stripe as u32), PGS)
    }

    fn pg_of(&self, file: usize, cell: usize) -> PgId {
        self.pg(file, CELLS[cell].0 as usize / CHUNKS_PER_STRIPE as usize)
    }

    fn grant(
        &self,
        file: usize,
        mode: AccessGrantMode,
        session: SessionId,
        least: MapVersion,
    ) -> SignedGrant {
        let f = &self.files.all[file];
        let grant = FileAccessGrant {
            cluster: CLUSTER,
            inode: f.inode,
            mode,
            write_generation: f.generation,
            session,
            layout: f.layout.clone(),
            min_map_version: least,
            write_offset_limit: 2 * STRIPE_BYTES,
            volume: ebb_dataplane_protocol::VolumeId::NONE,
        };
        SignedGrant::sign(&grant, &key(), ProtocolVersion::NEWEST)
    }

    fn context(&self, file: usize, cell: usize, s: usize, sequence: u64) -> DataRequestContext {
        let f = &self.files.all[file];
        let session = &self.files.sessions[s];
        let below = session.open.iter().copied().min().unwrap_or(sequence);
        DataRequestContext {
            write_generation: f.generation,
            layout_version: f.layout.version,
            cluster_map_version: session.map.version,
            pg_epoch: session.map.pgs[usize::from(self.pg_of(file, cell).0)].epoch,
            content_id: f.layout.content_id,
            session: SessionId(s as u64 + 1),
            request_sequence: Sequence(sequence),
            lowest_unanswered_sequence: Sequence(below),
        }
    }

    /// The node that a client asks, by its map. The map may be old, but not older than the grant.
    fn asks(&mut self, s: usize, file: usize, cell: usize) -> Option<u32> {
        let pg = usize::from(self.pg_of(file, cell).0);
        let session = &mut self.files.sessions[s];
        let old = session.map.version < self.map.version;
        let must = session.map.version < self.files.all[file].since;
        if old && (must || self.calm || self.rng.random_bool(0.1)) {
            session.map = self.map.clone();
        }
        self.tally.old_maps += u64::from(session.map.pgs[pg].epoch < self.map.pgs[pg].epoch);
        Some(session.map.pgs[pg].primary()?.node.0)
    }

    /// A refused client gets the newest map, immediately or later.
    fn refused(&mut self, s: usize) {
        if self.rng.random_bool(0.3) {
            self.files.sessions[s].map = self.map.clone();
        }
    }

    fn header(&self, opcode: Opcode, file: usize, cell: usize) -> Header {
        let (chunk, at, len) = CELLS[cell];
        Header {
            inode: self.files.all[file].inode,
            chunk: ChunkIndex(chunk),
            offset_in_chunk: at as u32,
            length_in_chunk: len as u32,
            pg: self.pg_of(file, cell),
            ..Header::request(opcode, 0)
        }
    }

    pub fn client_step(&mut self) {
        let (file, cell) = match self.rng.random_bool(0.5) {
            true => self.files.hot[self.rng.random_range(0..self.files.hot.len())],
            false => {
                (self.rng.random_range(0..FILES as usize), self.rng.random_range(0..CELLS.len()))
            }
        };
        if self.rng.random_bool(0.3) {
            return self.read_cell(file, cell);
        }
        if self.rng.random_bool(0.04) {
            return self.truncate(file);
        }
        let pending = self.files.all[file].cells[cell].pending.len();
        if pending == 0 || (pending < WRITERS && self.rng.random_bool(0.3)) {
            return self.new_write(file, cell);
        }
        let which = self.rng.random_range(0..pending);
        self.write_cell(file, cell, which);
    }

    fn new_write(&mut self, file: usize, cell: usize) {
        let pending = self.files.all[file].cells[cell].pending.len();
        let s = self.rng.random_range(0..SESSIONS);
        let session = &mut self.files.sessions[s];
        let sequence = session.next;
        session.next += 1;
        session.open.push(sequence);
        let asked = self.tick();
        let c = &mut self.files.all[file].cells[cell];
        let value = c.history.asked(asked);
        c.pending.push(Pending { value, session: s, sequence, at: None });
        self.write_cell(file, cell, pending);
    }

    /// Sends unanswered writes again.
    pub fn ask_again(&mut self) {
        let now = self.now;
        let due: Vec<_> = self.files.again.extract_if(.., |a| a.0 <= now).collect();
        for (_, file, cell, value) in due {
            let pending = &self.files.all[file].cells[cell].pending;
            if let Some(which) = pending.iter().position(|p| p.value == value) {
                self.write_cell(file, cell, which);
            }
        }
    }

    /// Sends a pending write, after its grant. If an earlier request for it is outstanding, only to
    /// another node.
    fn write_cell(&mut self, file: usize, cell: usize, which: usize) {
        let f = &self.files.all[file];
        let Some(p) = f.cells[cell].pending.get(which).cloned() else { return };
        // There are no new grants while a generation is being sealed.
        if matches!(f.flush, Flush::Sealing(..)) {
            return;
        }
        let Some(n) = self.asks(p.session, file, cell) else { return };
        if p.at == Some(n) {
            return;
        }
        let session = SessionId(p.session as u64 + 1);
        self.present(n, file, session, self.files.sessions[p.session].map.version);
        let (value, (_, at, len)) = (p.value, CELLS[cell]);
        let data = bytes_of(value, len);
        let header = self.header(Opcode::Write, file, cell);
        let mut body = self.context(file, cell, p.session, p.sequence).encode().to_vec();
        let crcs: Vec<u32> = split_at_block_boundaries(at, len).map(|p| crc32c(&data[p])).collect();
        body.extend(encode_checksums(&crcs));
        let head = at as usize % 4096;
        let mut buf = AlignedBuf::zeroed((head + len).next_multiple_of(4096));
        buf.fill(0xbb);
        buf[head..head + len].copy_from_slice(&data);
        let f = &mut self.files.all[file];
        f.written = f.generation;
        if let Some(p) = f.cells[cell].pending.get_mut(which) {
            p.at = Some(n);
        }
        self.trace(|| format!("write file {file} cell {cell} value {value} at node {n}"));
        let asked = Request::Write { file, cell, value, session: p.session };
        self.ask(
            n,
            CallerRole::Client,
            session,
            (header.with_payload_len(len as u32), body, Some(buf)),
            asked,
        );
    }

    fn present(&mut self, n: u32, file: usize, session: SessionId, least: MapVersion) {
        let grant = self.grant(file, AccessGrantMode::Write, session, least);
        let header = Header::request(Opcode::PresentGrant, 0);
        self.ask(
            n,
            CallerRole::Client,
            session,
            (header, codec::encode(&grant, ProtocolVersion::NEWEST), None),
            Request::Present,
        );
    }

    pub fn read_cell(&mut self, file: usize, cell: usize) {
        let Some(n) = self.asks(READER, file, cell) else { return };
        let session = SessionId(READER as u64 + 1);
        self.present(n, file, session, self.files.sessions[READER].map.version);
        let header = self.header(Opcode::Read, file, cell);
        let body = self.context(file, cell, READER, 0).encode().to_vec();
        let asked = self.tick();
        let truncates = self.files.all[file].cells[cell].history.truncates();
        let asked = Request::Read { file, cell, asked, truncates };
        self.ask(n, CallerRole::Client, session, (header, body, None), asked);
    }

    // --- data that fills a device ----------------------------------------------------------------

    /// Starts a file that fills the device, in a group of only this node; the next call removes it.
    pub fn fill_device(&mut self, n: u32) {
        let group = SHARED + n as u16 - 1;
        match self.files.ballast.get_mut(&n) {
            Some(ballast) => ballast.2 = true,
            None => {
                self.tally.fills += 1;
                self.trace(|| format!("the device of node {n} fills up"));
                let inode = next_inode(&mut self.files.last_inode, SHARED..PGS);
                let inode = (inode.0..).map(InodeId);
                let inode =
                    inode.into_iter().find(|i| PgId::of_stripe(*i, StripeIndex(0), PGS).0 == group);
                let inode = inode.expect("some inode is");
                self.files.last_inode = inode;
                self.files.ballast.insert(n, (inode, 0, false));
            }
        }
    }

    pub fn drive_ballast(&mut self) {
        let all: Vec<_> = self.files.ballast.iter().map(|(n, b)| (*n, *b)).collect();
        for (n, (inode, piece, goes)) in all {
            if goes || self.files.still {
                let drop = ControlRequest::DropInodes(self.map.version, vec![inode]);
                self.meta_ask(n, &drop, Request::Unload(n, inode));
            } else if piece < PIECES {
                self.files.ballast.insert(n, (inode, piece + 1, false));
                let at = u64::from(piece) * PIECE_BYTES;
                self.write_ballast(
                    n,
                    inode,
                    at,
                    PIECE_BYTES as usize,
                    inode.0 * 100 + u64::from(piece),
                );
            }
        }
    }

    fn write_ballast(&mut self, n: u32, inode: InodeId, at: u64, len: usize, sequence: u64) {
        let session = SessionId(99);
        let grant = FileAccessGrant {
            cluster: CLUSTER,
            inode,
            mode: AccessGrantMode::Write,
            write_generation: Generation(1),
            session,
            layout: first_layout(),
            min_map_version: self.map.version,
            write_offset_limit: STRIPE_BYTES,
            volume: ebb_dataplane_protocol::VolumeId::NONE,
        };
        let grant = codec::encode(
            &SignedGrant::sign(&grant, &key(), ProtocolVersion::NEWEST),
            ProtocolVersion::NEWEST,
        );
        let header = Header::request(Opcode::PresentGrant, 0);
        self.ask(n, CallerRole::Client, session, (header, grant, None), Request::Ballast);
        let pg = PgId::of_stripe(inode, StripeIndex(0), PGS);
        let header = Header {
            inode,
            chunk: ChunkIndex((at / u64::from(CHUNK_BYTES)) as u32),
            offset_in_chunk: (at % u64::from(CHUNK_BYTES)) as u32,
            length_in_chunk: len as u32,
            pg,
            ..Header::request(Opcode::Write, 0)
        };
        let context = DataRequestContext {
            write_generation: Generation(1),
            layout_version: LayoutVersion(1),
            cluster_map_version: self.map.version,
            pg_epoch: self.map.pgs[usize::from(pg.0)].epoch,
            content_id: ContentId(1),
            session,
            request_sequence: Sequence(sequence),
            lowest_unanswered_sequence: Sequence(0),
        };
        let buf = AlignedBuf::zeroed(len);
        let mut body = context.encode().to_vec();
        let pieces = split_at_block_boundaries(0, len);
        let crcs: Vec<u32> = pieces.map(|p| crc32c(&buf[p])).collect();
        body.extend(encode_checksums(&crcs));
        let header = header.with_payload_len(len as u32);
        self.ask(n, CallerRole::Client, session, (header, body, Some(buf)), Request::Ballast);
    }

    // --- answers ---------------------------------------------------------------------------------

    pub fn answered(&mut self, asked: Request, reply: Reply<AlignedBuf>) {
        let status = reply.header.status;
        match asked {
            Request::Present => {}
            Request::Write { file, cell, value, session } => {
                self.tally.no_space += u64::from(status == ReplyStatus::NoSpace);
                let done = status == ReplyStatus::Ok || status == ReplyStatus::Answered;
                if !done {
                    self.refused(session);
                    return self.lost(Request::Write { file, cell, value, session });
                }
                let now = self.tick();
                let c = &mut self.files.all[file].cells[cell];
                let Some(at) = c.pending.iter().position(|p| p.value == value) else { return };
                let p = c.pending.remove(at);
                c.history.known(value, now);
                self.files.sessions[p.session].open.retain(|q| *q != p.sequence);
                self.tally.acked += 1;
                self.trace(|| format!("acked file {file} cell {cell} value {value}"));
            }
            Request::Read { file, cell, asked, truncates } => {
                if status != ReplyStatus::Ok {
                    self.refused(READER);
                } else if self.files.all[file].cells[cell].history.truncates() == truncates {
                    // If the cell was truncated during the read, both results are right.
                    self.check_read(file, cell, asked, &reply);
                }
            }
            Request::Ballast => self.tally.full += u64::from(status == ReplyStatus::NoSpace),
            Request::Discard => {}
            Request::Unload(n, inode) => {
                if is_done(&reply) && self.files.ballast.get(&n).is_some_and(|b| b.0 == inode) {
                    self.files.ballast.remove(&n);
                }
            }
            Request::Seal(file, g, stripe) => {
                let version = self.map.version;
                let f = &mut self.files.all[file];
                f.asked[stripe] = false;
                let done = matches!(
                    codec::decode::<ControlReply>(&reply.body),
                    Ok(ControlReply::Sealed(_))
                );
                if let Flush::Sealing(now, sealed) = &mut f.flush
                    && *now == g
                    && done
                    && status == ReplyStatus::Ok
                {
                    sealed[stripe] = true;
                    if *sealed == [true; STRIPES] {
                        (f.generation, f.since) = (g.next(), version);
                        f.flush = Flush::Sealed(g);
                    }
                }
            }
            Request::Part(file, g, stripe) => {
                let f = &mut self.files.all[file];
                f.asked[stripe] = false;
                let Flush::Putting(now, parts) = &mut f.flush else { return };
                if *now != g {
                    return;
                }
                match codec::decode::<ControlReply>(&reply.body) {
                    Ok(ControlReply::Part(S3UploadOutcome::Stored { etag, .. }))
                        if status == ReplyStatus::Ok =>
                    {
                        parts[stripe] = Some(etag);
                        if let [Some(a), Some(b)] = parts {
                            let parts = [a.clone(), b.clone()];
                            self.commit_flush(file, g, &parts);
                        }
                    }
                    _ => self.abort(file, g),
                }
            }
            Request::Notice(file, stripe) => {
                let f = &mut self.files.all[file];
                f.asked[stripe] = false;
                let done =
                    matches!(codec::decode::<ControlReply>(&reply.body), Ok(ControlReply::Done));
                if let Some((_, heard)) = &mut f.notice
                    && status == ReplyStatus::Ok
                    && done
                {
                    heard[stripe] = true;
                    if *heard == [true; STRIPES] {
                        f.notice = None;
                    }
                }
            }
            Request::Truncate(file, stripe, version) => {
                let f = &mut self.files.all[file];
                f.asked[stripe] = false;
                let done = is_done(&reply);
                if f.layout.version == version && status == ReplyStatus::Ok && done {
                    f.heard_truncates[stripe] = true;
                    // All primaries have the truncates, so they leave the layout.
                    if f.heard_truncates == [true; STRIPES] {
                        f.layout.truncates.clear();
                    }
                }
            }
            Request::Drop(inode, stripe) => {
                let (told, asked) = self.files.gone.get_mut(&inode).expect("known");
                asked[stripe] = false;
                let done = is_done(&reply);
                told[stripe] |= status == ReplyStatus::Ok && done;
            }
            Request::Hand(at, epoch, stage) => {
                let done = is_done(&reply);
                self.handed(at, epoch, stage, status == ReplyStatus::Ok && done);
            }
            Request::Holding(pg) => {
                let Ok(ControlReply::Pg(holding)) = codec::decode(&reply.body) else {
                    panic!("group {pg}: {status:?}");
                };
                assert!(!holding.is_frozen, "group {pg} is still frozen");
                let gone = |i: &&InodeId| self.files.gone.contains_key(i);
                let left = holding.dirty_inodes.iter().find(gone);
                assert!(left.is_none(), "group {pg} still holds {left:?}, which was removed");
                // No flush would store this data, and no node could give the group away.
                let is_clean = |f: &&File| {
                    let is_told = f.flush == Flush::None && f.notice.is_none();
                    is_told && f.written <= f.layout.last_flushed_generation
                };
                let mut clean = self.files.all.iter().filter(is_clean);
                let left = clean.find(|f| holding.dirty_inodes.contains(&f.inode));
                assert!(left.is_none(), "group {pg} has dirty data of a clean file: {left:?}");
            }
        }
    }

    fn commit_flush(&mut self, file: usize, g: Generation, parts: &[String]) {
        self.tally.flushed += 1;
        self.files.etags += 1;
        let etag = format!("e{}", self.files.etags);
        let mut body = Sparse::new();
        for part in parts {
            body.extend(self.s3.parts[&format!("file-{file}.{part}")].iter().cloned());
        }
        let key = format!("file-{file}.{etag}");
        self.s3.objects.insert(key.clone(), (etag.clone(), body));
        self.trace(|| format!("flushed file {file} generation {g} as {etag}"));
        let version = self.map.version;
        let f = &mut self.files.all[file];
        f.since = version;
        let old_object_valid_bytes =
            f.layout.backing_object.as_ref().map_or(0, BackingObject::valid_bytes);
        let old_content_id = f.layout.content_id;
        f.layout.content_id = ContentId(old_content_id.0 + 1);
        f.layout.version = LayoutVersion(f.layout.version.0 + 1);
        f.layout.last_flushed_generation = g;
        f.layout.backing_object =
            Some(BackingObject { key, etag, length: FILE_BYTES, truncated_to_bytes: FILE_BYTES });
        f.flush = Flush::None;
        let done = FlushCommitNotification {
            inode: f.inode,
            flushed_write_generation: g,
            new_content_id: f.layout.content_id,
            old_content_id,
            new_object_valid_bytes: FILE_BYTES,
            old_object_valid_bytes,
        };
        f.notice = Some((Told::Done(done), [false; STRIPES]));
    }

    /// The request will never be answered.
    pub fn lost(&mut self, asked: Request) {
        match asked {
            Request::Present | Request::Read { .. } | Request::Holding(_) => {}
            Request::Ballast | Request::Unload(..) | Request::Discard => {}
            Request::Drop(inode, stripe) => {
                self.files.gone.get_mut(&inode).expect("known").1[stripe] = false;
            }
            Request::Hand(at, epoch, stage) => self.handed(at, epoch, stage, false),
            Request::Write { file, cell, value, .. } => {
                let pending = &mut self.files.all[file].cells[cell].pending;
                let Some(p) = pending.iter_mut().find(|p| p.value == value) else { return };
                p.at = None;
                let after = if self.rng.random_bool(0.6) { 20 } else { 800 };
                let due = self.now + self.rng.random_range(0..after);
                // Only one retry per write, however often it is refused.
                self.files.again.retain(|a| (a.1, a.2, a.3) != (file, cell, value));
                self.files.again.push((due, file, cell, value));
            }
            Request::Seal(file, _, stripe)
            | Request::Notice(file, stripe)
            | Request::Truncate(file, stripe, _)
            | Request::Part(file, _, stripe) => self.files.all[file].asked[stripe] = false,
        }
    }

    fn check_read(&mut self, file: usize, cell: usize, asked: u64, reply: &Reply<AlignedBuf>) {
        let mut bytes = Vec::new();
        for piece in &reply.payload {
            match piece {
                PayloadSegment::Buf(buf, range) => bytes.extend_from_slice(&buf[range.clone()]),
                PayloadSegment::Shared(buf, range) => bytes.extend_from_slice(&buf[range.clone()]),
                PayloadSegment::Zeros(n) => bytes.resize(bytes.len() + n, 0),
            }
        }
        let (_, at, len) = CELLS[cell];
        let from = at as usize - reply.header.offset_in_chunk as usize;
        let got = &bytes[from..from + len];
        let value = u64::from_le_bytes(got[..8].try_into().expect("eight bytes"));
        assert!(got == bytes_of(value, len), "file {file} cell {cell} is torn around {value}");
        let now = self.tick();
        let history = &mut self.files.all[file].cells[cell].history;
        if let Err(why) = history.shown(value, asked, now) {
            panic!("file {file} cell {cell} reads {value}, asked at {asked}: {why}: {history:?}");
        }
        self.tally.reads += 1;
    }

    // --- the end ---------------------------------------------------------------------------------

    pub fn retry_all(&mut self) {
        self.files.still = true;
        (0..STRIPES * self.files.gone.len().min(4)).for_each(|_| self.tell_of_gone());
        for file in 0..FILES as usize {
            (0..STRIPES).for_each(|stripe| self.leader_file(file, stripe));
            for cell in 0..CELLS.len() {
                for which in 0..self.files.all[file].cells[cell].pending.len() {
                    self.write_cell(file, cell, which);
                }
            }
        }
    }

    pub fn check_all(&mut self, what: &str) {
        for file in 0..FILES as usize {
            for cell in 0..CELLS.len() {
                let before = self.tally.reads;
                for tries in 0..20_000 {
                    if self.tally.reads > before {
                        break;
                    }
                    if tries % 200 == 0 {
                        self.read_cell(file, cell);
                    }
                    self.turn();
                    if tries % 50 == 0 {
                        self.heartbeats();
                    }
                }
                assert!(self.tally.reads > before, "file {file} cell {cell} can't be read {what}");
            }
        }
    }
}

impl World {
    /// No primary may hold removed inodes or dirty data of clean files, and no group may be frozen.
    pub fn check_holdings(&mut self) {
        for pg in (0..SHARED).map(PgId) {
            if let Some(n) = self.primary(pg) {
                self.meta_ask(n, &ControlRequest::PgStatus(pg), Request::Holding(pg));
            }
        }
    }
}
