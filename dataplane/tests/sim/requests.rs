//! Makes the requests of clients and the leader, and passes each reply to whoever waits for it.

use super::members::Stage;
use super::*;
use ebb_dataplane_protocol::checksum::per_block_checksums;
use ebb_dataplane_protocol::data::{DataRequestContext, encode_checksums};

/// What a request is for.
#[derive(Clone, Debug)]
pub enum Purpose {
    Present,
    Write {
        file: usize,
        cell: usize,
        value: u64,
        session: usize,
    },
    /// An acked write that is sent again. Its first reply had this generation.
    Duplicate(Generation),
    Read(clients::Read),
    /// A step of the leader for a stripe of a file.
    Leader {
        file: usize,
        stripe: usize,
        step: leader::FileStep,
    },
    /// The removal of an inode, at the primary of a stripe.
    Drop(InodeId, usize),
    Evict,
    /// A step of a primary's hand-over.
    Hand(usize, PgEpoch, Stage),
    /// Asks a primary what it holds of a group.
    Holding(PgId),
    /// A write that fills a node's device, and the removal of that data.
    Ballast,
    Unload(u32, InodeId),
    /// Any reply is right.
    Unchecked,
    /// A scenario looks at the reply.
    Collected,
}

/// A file as a grant describes it.
#[derive(Clone, Debug)]
pub struct FileView {
    pub inode: InodeId,
    pub generation: Generation,
    pub layout: FileLayout,
    pub write_offset_limit: u64,
}

/// A client's read or write.
#[derive(Clone, Copy)]
pub struct DataRequest {
    pub header: Header,
    pub context: DataRequestContext,
}

impl FileView {
    /// A new file.
    pub fn new(inode: InodeId, write_offset_limit: u64) -> Self {
        let (version, content_id) = (LayoutVersion(1), ContentId(1));
        let layout = FileLayout { version, content_id, ..FileLayout::default() };
        Self { inode, generation: Generation(1), layout, write_offset_limit }
    }

    pub fn grant(&self, mode: AccessGrantMode, session: SessionId, map: MapVersion) -> SignedGrant {
        let grant = FileAccessGrant {
            cluster: CLUSTER,
            inode: self.inode,
            mode,
            write_generation: self.generation,
            session,
            layout: self.layout.clone(),
            min_map_version: map,
            write_offset_limit: self.write_offset_limit,
            volume: VolumeId::NONE,
        };
        SignedGrant::sign(&grant, &key(), ProtocolVersion::NEWEST)
    }

    /// A request for `range`, of a client that has `map`. Its sequence is 0.
    pub fn request(&self, range: &Range<u64>, session: SessionId, map: &ClusterMap) -> DataRequest {
        let chunk = ChunkIndex::of_offset(range.start);
        let pg = PgId::of_chunk(self.inode, chunk, map.pgs.len() as u16);
        let header = Header {
            inode: self.inode,
            chunk,
            offset_in_chunk: (range.start - chunk.start_offset()) as u32,
            length_in_chunk: (range.end - range.start) as u32,
            pg,
            ..Header::request(Opcode::Read, 0)
        };
        let context = DataRequestContext {
            write_generation: self.generation,
            layout_version: self.layout.version,
            cluster_map_version: map.version,
            pg_epoch: map.pgs[usize::from(pg.0)].epoch,
            content_id: self.layout.content_id,
            session,
            request_sequence: Sequence(0),
            lowest_unanswered_sequence: Sequence(0),
        };
        DataRequest { header, context }
    }
}

impl World {
    pub fn send_grant(
        &mut self,
        n: u32,
        view: &FileView,
        session: SessionId,
        map: MapVersion,
        purpose: Purpose,
    ) {
        let grant = view.grant(AccessGrantMode::Write, session, map);
        let body = codec::encode(&grant, ProtocolVersion::NEWEST);
        let header = Header::request(Opcode::PresentGrant, 0);
        self.ask(n, CallerRole::Client, session, (header, body, None), purpose);
    }

    pub fn send_read(&mut self, n: u32, request: DataRequest, purpose: Purpose) {
        let frame = (request.header, request.context.encode().to_vec(), None);
        self.ask(n, CallerRole::Client, request.context.session, frame, purpose);
    }

    pub fn send_write(&mut self, n: u32, request: DataRequest, data: &[u8], purpose: Purpose) {
        let header = Header { opcode: Opcode::Write, ..request.header };
        let mut body = request.context.encode().to_vec();
        body.extend(encode_checksums(&per_block_checksums(header.offset_in_chunk.into(), data)));
        let payload = self.nodes[&n].memory.payload(header.offset_in_chunk as usize % 4096, data);
        let frame = (header.with_payload_len(data.len() as u32), body, Some(payload));
        self.ask(n, CallerRole::Client, request.context.session, frame, purpose);
    }

    pub fn send_control(&mut self, n: u32, control: &ControlRequest, purpose: Purpose) {
        let body = codec::encode(control, ProtocolVersion::NEWEST);
        let frame = (Header::request(Opcode::Control, 0), body, None);
        self.ask(n, CallerRole::Meta, SessionId(0), frame, purpose);
    }

    pub fn ask(
        &mut self,
        n: u32,
        role: CallerRole,
        session: SessionId,
        (header, body, payload): (Header, Vec<u8>, Option<Slot>),
        purpose: Purpose,
    ) {
        if self.nodes[&n].core.is_none() {
            return self.lost(purpose);
        }
        self.next_request += 1;
        let header = Header { request_id: self.next_request, ..header.with_body(&body) };
        self.trace(|| format!("node {n} gets {purpose:?}: {header:?}"));
        self.asked.insert(header.request_id, (n, purpose));
        let peer = PeerInfo { role, session, user: None, node_hello: None };
        let request = Request { conn: IncomingConnId(0), peer, header, body, payload };
        self.handle(n, CoreEvent::Request(request));
    }

    pub fn replied(&mut self, reply: Reply<Slot>) {
        if reply.conn != IncomingConnId(0) {
            return self.send_answer(reply);
        }
        let asked = self.asked.remove(&reply.header.request_id);
        let (_, purpose) = asked.expect("a reply without its request");
        // The reply is lost, because the client's connection ended.
        if !self.calm && self.rng.random_bool(0.08) {
            self.tally.lost_replies += 1;
            return self.lost(purpose);
        }
        self.trace(|| format!("{:?} for {purpose:?}", reply.header.status));
        self.answered(purpose, reply);
    }

    /// A core that keeps its groups and its lease has few reasons to refuse a request. Among
    /// several nodes it has many more, and only the effects are checked.
    pub fn expect_status(&self, status: ReplyStatus, refusals: &[ReplyStatus]) {
        let is_expected = status == ReplyStatus::Ok || refusals.contains(&status);
        assert!(is_expected || self.setup.is_replicated(), "{status:?}");
    }

    /// Like [`Self::expect_status`], for a control request. Returns whether it was done.
    pub fn is_done(&self, reply: &Reply<Slot>) -> bool {
        let answer = control_reply(reply);
        let is_done = matches!(answer, Some(ControlReply::Done));
        assert!(is_done || self.setup.is_replicated(), "{:?}: {answer:?}", reply.header.status);
        is_done
    }

    fn answered(&mut self, purpose: Purpose, reply: Reply<Slot>) {
        let status = reply.header.status;
        match purpose {
            Purpose::Present => {
                self.expect_status(status, &[ReplyStatus::StaleLayout, ReplyStatus::Busy]);
            }
            Purpose::Write { file, cell, value, session } => {
                self.write_answered(file, cell, value, session, &reply);
            }
            Purpose::Duplicate(generation) => self.duplicate_answered(generation, &reply),
            Purpose::Read(read) => self.read_answered(read, &reply),
            Purpose::Leader { file, stripe, step } => {
                self.files.all[file].asked.remove(&stripe);
                self.file_step_answered(file, stripe, step, &reply);
            }
            Purpose::Drop(inode, stripe) => {
                let is_done = self.is_done(&reply);
                let removed = self.files.removed.get_mut(&inode).expect("known");
                removed.asked.remove(&stripe);
                if is_done {
                    removed.untold.remove(&stripe);
                }
            }
            Purpose::Evict => self.tally.evictions += u64::from(self.is_done(&reply)),
            Purpose::Hand(at, epoch, stage) => self.handed(at, epoch, stage, self.is_done(&reply)),
            Purpose::Holding(pg) => self.check_holding(pg, &reply),
            Purpose::Ballast => self.tally.full += u64::from(status == ReplyStatus::NoSpace),
            Purpose::Unload(n, inode) => {
                if self.is_done(&reply) && self.ballast.get(&n).is_some_and(|b| b.inode == inode) {
                    self.ballast.remove(&n);
                }
            }
            Purpose::Unchecked => {}
            Purpose::Collected => self.collected.push((reply.header, reply.body)),
        }
    }

    /// The request will never be answered.
    pub fn lost(&mut self, purpose: Purpose) {
        match purpose {
            Purpose::Write { file, cell, value, .. } => self.write_later(file, cell, value, true),
            Purpose::Read(read) => self.files.all[read.file].cells[read.cell].reads_in_flight -= 1,
            Purpose::Leader { file, stripe, .. } => {
                self.files.all[file].asked.remove(&stripe);
            }
            Purpose::Drop(inode, stripe) => {
                self.files.removed.get_mut(&inode).expect("known").asked.remove(&stripe);
            }
            Purpose::Hand(at, epoch, stage) => self.handed(at, epoch, stage, false),
            Purpose::Present | Purpose::Duplicate(_) | Purpose::Evict | Purpose::Holding(_) => {}
            Purpose::Ballast | Purpose::Unload(..) | Purpose::Unchecked | Purpose::Collected => {}
        }
    }
}

/// The answer to a control request, unless that was refused with a status.
pub fn control_reply(reply: &Reply<Slot>) -> Option<ControlReply> {
    codec::decode(&reply.body).ok().filter(|_| reply.header.status == ReplyStatus::Ok)
}
