//! Peer reads: after a placement group moved, its new primary reads clean data from the former one
//! before it asks S3.
//!
//! **The new primary** remembers for a while which cores led its placement groups before, by the
//! cluster maps that it saw. A fill in such a group first asks that core, once. After any answer
//! without the bytes (not there, busy, no connection) the fill goes to S3 with the same buffer. A
//! former primary that cannot be reached, or repeatedly has nothing, is forgotten.
//!
//! **The former primary** keeps a released placement group's clean data in the store's handover
//! cache, in space that counts as free. It also serves a group that it has not been ordered to
//! release yet. It answers without lease or epoch: clean data is identified by its content id
//! (R34), so it cannot be stale, and the request names the content and how many bytes of it count.
//! As there is no grant in the request, only cores of other nodes may send it (I12).
//!
//! Checksums travel with the blocks: they come from the former primary's index, and the new primary
//! verifies them (I10).

use super::assembly::{AssembledBlocks, AssemblyConsumer, BlockRangeRequest};
use super::parts::Filler;
use super::pending::{FillTaskId, Pending, ReplyTo};
use super::placement::Refusal;
use super::{Answer, Buffer, Call, Channel, Command, Core, PeerError, Purpose, Reply, Want};
use ebb_dataplane_protocol::checksum::crc32c;
use ebb_dataplane_protocol::data::{PeerRead, decode_checksums, encode_checksums};
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{
    BackingObject, CHUNK_BYTES, ClusterMap, CoreRef, FileLayout, Header, Opcode, PgId, Status,
};
use ebb_store::BLOCK;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// How long after a placement group has moved its former primary keeps the clean data, and the new
/// primary asks for that data, in ms.
const HANDOVER_RETENTION_MS: u64 = 600_000;
/// Maximum number of reads from former primaries in flight. Further cache misses go directly to S3.
const PEER_READS_MAX: usize = 64;
/// The timeout of a read from a former primary, in ms. A timeout closes the connection, so it is
/// much longer than a device read takes.
const PEER_READ_TIMEOUT_MS: u32 = 5000;
/// A placement group's former primary is no longer asked for blocks after this many answers in a
/// row without data.
const EMPTY_ANSWERS_MAX: u32 = 32;

#[derive(Debug)]
struct FormerPrimary {
    core: CoreRef,
    expires_at_ms: u64,
    /// Number of consecutive answers in which the former primary did not have the requested blocks.
    empty_answers: u32,
}

/// A core's state for reading cached data across a move of placement groups: the former primaries
/// that it may ask, and the groups whose data it keeps for others.
#[derive(Debug, Default)]
pub(crate) struct PeerReadState {
    former_primaries: HashMap<PgId, FormerPrimary>,
    reads_in_flight: usize,
    /// The placement groups that moved away from this core, each with the time in ms until which
    /// its clean data is kept, earliest first.
    released_groups: VecDeque<(u64, PgId)>,
}

/// Another node's read of cached blocks that this core is serving.
#[derive(Debug)]
pub(crate) struct ServedPeerRead {
    reply_to: ReplyTo,
    blocks: Range<u32>,
}

impl<B: Buffer> Filler<'_, B> {
    /// Requests missing blocks from the former primary of their placement group. Returns `buf` if
    /// no former primary can be asked; the caller then fetches from S3.
    pub(crate) fn ask_former_primary(&mut self, no: FillTaskId, buf: B) -> Option<B> {
        let Some(fill) = self.fills.tasks.get_mut(&no) else { return Some(buf) };
        let (inode, chunk, content) = fill.key;
        if fill.has_asked_former_primary || self.peer_read_state.reads_in_flight >= PEER_READS_MAX {
            return Some(buf);
        }
        let Some(pg) = self.placement.pg_of(inode, chunk) else { return Some(buf) };
        let Some(former) = self.peer_read_state.former_primaries.get(&pg) else { return Some(buf) };
        if self.now_ms >= former.expires_at_ms {
            self.peer_read_state.former_primaries.remove(&pg);
            return Some(buf);
        }
        fill.has_asked_former_primary = true;
        let peer = former.core;
        let bytes = fill.blocks.len() * BLOCK;
        let valid_bytes = fill.layout.backing.as_ref().map_or(0, BackingObject::valid_bytes);
        let header = Header {
            pg,
            inode,
            chunk,
            offset: fill.blocks.start * BLOCK as u32,
            length: bytes as u32,
            ..Header::request(Opcode::PeerRead, 0)
        };
        let body = PeerRead { content, valid_bytes }.encode().to_vec();
        self.peer_read_state.reads_in_flight += 1;
        let token = self.io.register_pending(Pending::PeerRead(no, pg));
        self.io.commands.push(Command::Call(Call {
            token,
            peer,
            channel: Channel::Bulk,
            link: None,
            header,
            body,
            payload: Vec::new(),
            want: Some(Want { buf, range: 0..bytes }),
            timeout_ms: PEER_READ_TIMEOUT_MS,
        }));
        None
    }

    /// Handles the result of a request for blocks to a placement group's former primary. Falls back
    /// to S3 unless the reply has all blocks with matching checksums.
    pub(crate) fn former_primary_answered(&mut self, no: FillTaskId, pg: PgId, answer: Answer<B>) {
        self.peer_read_state.reads_in_flight -= 1;
        let Some(buf) = answer.buf else {
            debug_assert!(false, "an answer without the call's buffer");
            return;
        };
        let bytes = self.fills.tasks.get(&no).map_or(0, |f| f.blocks.len() * BLOCK);
        let good = match &answer.outcome {
            Ok((header, body)) if header.status == Status::Ok => {
                let good = header.payload_bytes as usize == bytes
                    && matches_checksums(&buf.bytes()[..bytes], body);
                self.stats.checksum_errors += u64::from(!good);
                good
            }
            _ => false,
        };
        let gone = match &answer.outcome {
            Err(PeerError::Full) => false,
            Err(_) => true,
            Ok(_) => false,
        };
        if let Some(former) = self.peer_read_state.former_primaries.get_mut(&pg) {
            former.empty_answers = if good { 0 } else { former.empty_answers + 1 };
            if gone || former.empty_answers >= EMPTY_ANSWERS_MAX {
                self.peer_read_state.former_primaries.remove(&pg);
            }
        }
        if good {
            self.stats.peer_reads += 1;
            self.on_fetch_done(no, buf, Ok(()));
        } else {
            self.fetch_from_s3(no, buf);
        }
    }
}

impl<B: Buffer> Core<B> {
    /// Compares a new cluster map with the map `before`, and records the former primary of each
    /// placement group that this core now leads.
    pub(crate) fn record_former_primaries(&mut self, before: Option<Arc<ClusterMap>>) {
        let Some(before) = before.filter(|b| b.version < self.placement.version()) else { return };
        for (n, old) in before.pgs.iter().enumerate() {
            let pg = PgId(n as u16);
            if self.placement.epoch_if_primary(pg).is_none() {
                self.peer_read_state.former_primaries.remove(&pg);
                continue;
            }
            if let Some(core) = old.primary().filter(|s| !self.placement.is_me(*s)) {
                let until_ms = self.now_ms + HANDOVER_RETENTION_MS;
                self.peer_read_state
                    .former_primaries
                    .insert(pg, FormerPrimary { core, expires_at_ms: until_ms, empty_answers: 0 });
            }
        }
    }

    /// Records that a placement group has moved away from this core. Its clean data stays readable
    /// for the new primary for a limited time.
    pub(crate) fn record_group_release(&mut self, pg: PgId) {
        self.peer_read_state.released_groups.retain(|(_, other)| *other != pg);
        self.peer_read_state.released_groups.push_back((self.now_ms + HANDOVER_RETENTION_MS, pg));
    }

    /// Drops the cached data of placement groups that moved away from this core longer ago than the
    /// retention time.
    pub(crate) fn expire_handover_cache(&mut self) {
        while let Some(&(until_ms, pg)) = self.peer_read_state.released_groups.front() {
            if self.now_ms < until_ms {
                return;
            }
            self.peer_read_state.released_groups.pop_front();
            self.store.drop_handover_group(pg);
        }
    }

    /// Serves another core's read of a placement group that this core led before.
    pub(crate) fn serve_peer_read(&mut self, reply_to: ReplyTo, body: &[u8]) {
        let h = reply_to.header;
        let block = BLOCK as u32;
        let aligned =
            h.length > 0 && h.offset.is_multiple_of(block) && h.length.is_multiple_of(block);
        let inside = u64::from(h.offset) + u64::from(h.length) <= u64::from(CHUNK_BYTES);
        let Some(ask) = PeerRead::decode(body).filter(|_| aligned && inside) else {
            return self.io.refuse(reply_to, Refusal::of(Status::BadRequest));
        };
        let blocks = h.offset / block..(h.offset + h.length) / block;
        let backing = BackingObject {
            key: String::new(),
            etag: String::new(),
            length: ask.valid_bytes,
            limit: ask.valid_bytes,
        };
        let layout =
            FileLayout { content: ask.content, backing: Some(backing), ..FileLayout::default() };
        let id = self.io.next_id();
        self.served_peer_reads.insert(id, ServedPeerRead { reply_to, blocks: blocks.clone() });
        let wanted = BlockRangeRequest {
            inode: h.inode,
            chunk: h.chunk,
            blocks,
            layout: Arc::new(layout),
            sealed_generation: None,
            from_handover_cache: true,
            purpose: Purpose::Fill,
            is_sequential: false,
        };
        self.assemble_blocks(wanted, AssemblyConsumer::Peer(id));
    }

    pub(crate) fn reply_to_peer_read(
        &mut self,
        id: u64,
        outcome: Result<AssembledBlocks<B>, Refusal>,
    ) {
        let Some(ServedPeerRead { reply_to, blocks }) = self.served_peer_reads.remove(&id) else {
            return;
        };
        let done = match outcome {
            Ok(done) => done,
            Err(refusal) if refusal.status == Status::Busy => {
                return self.io.refuse(reply_to, refusal);
            }
            Err(_) => return self.io.refuse(reply_to, Refusal::of(Status::NotHere)),
        };
        let bytes = blocks.len() * BLOCK;
        let body = encode_checksums(&done.crcs);
        let payload = done.into_pieces(bytes);
        let header = reply_to.header.reply(Status::Ok).with_body(&body).with_payload(bytes as u32);
        self.io.send(Reply { conn: reply_to.conn, header, body, payload });
    }
}

/// Whether every block matches its checksum.
fn matches_checksums(bytes: &[u8], body: &[u8]) -> bool {
    let Some(crcs) = decode_checksums(body) else { return false };
    crcs.len() * BLOCK == bytes.len()
        && bytes.chunks(BLOCK).zip(&crcs).all(|(block, crc)| crc32c(block) == *crc)
}
