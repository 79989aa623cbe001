//! Peer reads: after a placement group has migrated, its new primary reads clean data from the
//! former primary before it asks S3.
//!
//! **The new primary** remembers each group's former primary for a while, from the cluster maps
//! that it saw. A fetch of missing blocks first asks the former primary, once. After any answer
//! without the bytes (not there, busy, no connection), the fetch goes to S3 with the same buffer. A
//! former primary that cannot be reached, or repeatedly has nothing, is forgotten.
//!
//! **The asked core** answers from its clean data, which stays when the core leaves a group (R284).
//! It checks neither lease nor epoch, because its answer cannot be stale: the request names the
//! exact version of the file's content, and how many of its bytes are valid (R34). The request
//! carries no signed access grant, so only other data nodes may send it (I12).
//!
//! Checksums travel with the blocks: they come from the former primary's index, and the new primary
//! verifies them (I10).

use super::assembly::{BlockRangeData, BlockRangeRequest, BlockRangeRequester};
use super::parts::CacheFiller;
use super::pending::{CacheFillTaskId, PendingIo, ReplyTo};
use super::placement::RequestRefusal;
use super::readahead::ReadPattern;
use super::{
    Buffer, BufferPurpose, Core, IoCommand, PeerConnKind, PeerRpcCall, PeerRpcError, PeerRpcResult,
    Reply, ReplyPayloadBuffer,
};
use ebb_dataplane_protocol::checksum::crc32c;
use ebb_dataplane_protocol::data::{PeerRead, decode_checksums, encode_checksums};
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{
    BackingObject, CHUNK_BYTES, ClusterMap, CoreRef, FileLayout, Header, Opcode, PgId, ReplyStatus,
};
use ebb_store::BLOCK_SIZE;
use std::ops::Range;
use std::sync::Arc;

/// How long the former primary of a migrated placement group keeps the group's clean data, in ms.
/// For the same time, the new primary asks the former primary before it fetches from S3.
const MIGRATED_PG_CACHE_RETENTION_MS: u64 = 600_000;
/// Maximum number of reads from former primaries in flight. Further cache misses go directly to S3.
const PEER_READS_IN_FLIGHT_MAX: usize = 64;
/// The timeout of a read from a placement group's former primary, in ms. The timeout is much longer
/// than a device read takes, because a read that times out closes the whole connection.
const PEER_READ_TIMEOUT_MS: u32 = 5000;
/// A placement group's former primary is no longer asked for blocks after this many answers in a
/// row without data.
const CONSECUTIVE_PEER_READ_MISSES_MAX: u32 = 32;

#[derive(Debug)]
struct FormerPrimary {
    core: CoreRef,
    peer_reads_end_at_ms: u64,
    /// Number of consecutive reads from the former primary that brought no valid blocks.
    consecutive_miss_count: u32,
}

/// A core's state for reusing cached data after placement groups have migrated. For groups that
/// came to this core, it lists the former primaries that may still have blocks. For groups that
/// left this core, it says how long their clean data is kept.
#[derive(Debug, Default)]
pub(crate) struct PeerReadState {
    former_primaries: HashMap<PgId, FormerPrimary>,
    reads_in_flight: usize,
}

/// A request that this core is working on, in which another node asks for cached blocks of a
/// migrated placement group.
#[derive(Debug)]
pub(crate) struct IncomingPeerRead {
    reply_to: ReplyTo,
    blocks_in_chunk: Range<u32>,
}

impl<B: Buffer> CacheFiller<'_, B> {
    /// Requests missing blocks from the former primary of their placement group. Returns `buf` if
    /// no former primary can be asked; the caller then fetches from S3.
    pub(crate) fn try_fill_from_former_primary(
        &mut self,
        fill_id: CacheFillTaskId,
        buf: B,
    ) -> Option<B> {
        let Some(fill) = self.cache_fills.tasks.get_mut(&fill_id) else { return Some(buf) };
        let (inode, chunk, content_id) = fill.key;
        if fill.has_tried_former_primary
            || self.peer_read_state.reads_in_flight >= PEER_READS_IN_FLIGHT_MAX
        {
            return Some(buf);
        }
        let Some(pg) = self.map_view.pg_of(inode, chunk) else { return Some(buf) };
        let Some(former) = self.peer_read_state.former_primaries.get(&pg) else { return Some(buf) };
        if self.now_ms >= former.peer_reads_end_at_ms {
            self.peer_read_state.former_primaries.remove(&pg);
            return Some(buf);
        }
        fill.has_tried_former_primary = true;
        let target_core = former.core;
        let bytes = fill.blocks_in_chunk.len() * BLOCK_SIZE;
        let valid_bytes =
            fill.file_layout.backing_object.as_ref().map_or(0, BackingObject::valid_bytes);
        let header = Header {
            pg,
            inode,
            chunk,
            offset_in_chunk: fill.blocks_in_chunk.start * BLOCK_SIZE as u32,
            length_in_chunk: bytes as u32,
            ..Header::request(Opcode::PeerRead, 0)
        };
        let body = PeerRead { content_id, object_valid_bytes: valid_bytes }.encode().to_vec();
        self.peer_read_state.reads_in_flight += 1;
        let completion_token = self.io.register_pending_io(PendingIo::PeerRead(fill_id, pg));
        self.io.queued_commands.push(IoCommand::Call(PeerRpcCall {
            completion_token,
            target_core,
            conn_kind: PeerConnKind::Bulk,
            required_conn: None,
            header,
            body,
            payload: Vec::new(),
            reply_buffer: Some(ReplyPayloadBuffer { buf, writable_range: 0..bytes }),
            timeout_ms: PEER_READ_TIMEOUT_MS,
        }));
        None
    }

    /// Handles the result of a request for blocks to a placement group's former primary. Falls back
    /// to S3 unless the reply has all blocks with matching checksums.
    pub(crate) fn on_former_primary_read_reply(
        &mut self,
        fill_id: CacheFillTaskId,
        pg: PgId,
        answer: PeerRpcResult<B>,
    ) {
        self.peer_read_state.reads_in_flight -= 1;
        let Some(buf) = answer.payload_buf else {
            debug_assert!(false, "an answer without the call's buffer");
            return;
        };
        let bytes = self
            .cache_fills
            .tasks
            .get(&fill_id)
            .map_or(0, |f| f.blocks_in_chunk.len() * BLOCK_SIZE);
        let good = match &answer.reply {
            Ok((header, body)) if header.status == ReplyStatus::Ok => {
                let good = header.payload_bytes as usize == bytes
                    && blocks_match_encoded_crcs(&buf.bytes()[..bytes], body);
                self.stats.checksum_errors += u64::from(!good);
                good
            }
            _ => false,
        };
        let is_unreachable = match &answer.reply {
            Err(PeerRpcError::Full) => false,
            Err(_) => true,
            Ok(_) => false,
        };
        if let Some(former) = self.peer_read_state.former_primaries.get_mut(&pg) {
            former.consecutive_miss_count =
                if good { 0 } else { former.consecutive_miss_count + 1 };
            if is_unreachable || former.consecutive_miss_count >= CONSECUTIVE_PEER_READ_MISSES_MAX {
                self.peer_read_state.former_primaries.remove(&pg);
            }
        }
        if good {
            self.stats.peer_reads += 1;
            self.on_block_fetch_done(fill_id, buf, Ok(()), None);
        } else {
            self.fetch_from_s3(fill_id, buf);
        }
    }
}

impl<B: Buffer> Core<B> {
    /// Compares a new cluster map with the map `before`, and records the former primary of each
    /// placement group that this core now leads.
    pub(crate) fn record_former_primaries(&mut self, before: Option<Arc<ClusterMap>>) {
        let Some(before) = before.filter(|b| b.version < self.map_view.map_version()) else {
            return;
        };
        for (n, old) in before.pgs.iter().enumerate() {
            let pg = PgId(n as u16);
            if self.map_view.epoch_if_primary(pg).is_none() {
                self.peer_read_state.former_primaries.remove(&pg);
                continue;
            }
            if let Some(core) = old.primary().filter(|s| !self.map_view.is_local_core(*s)) {
                let until_ms = self.now_ms + MIGRATED_PG_CACHE_RETENTION_MS;
                self.peer_read_state.former_primaries.insert(
                    pg,
                    FormerPrimary {
                        core,
                        peer_reads_end_at_ms: until_ms,
                        consecutive_miss_count: 0,
                    },
                );
            }
        }
    }

    /// Answers a placement group's primary, which asks for cached blocks. Replies `NotHere` unless
    /// this core has all of them.
    pub(crate) fn serve_peer_read(&mut self, reply_to: ReplyTo, body: &[u8]) {
        let h = reply_to.header;
        let block = BLOCK_SIZE as u32;
        let aligned = h.length_in_chunk > 0
            && h.offset_in_chunk.is_multiple_of(block)
            && h.length_in_chunk.is_multiple_of(block);
        let inside =
            u64::from(h.offset_in_chunk) + u64::from(h.length_in_chunk) <= u64::from(CHUNK_BYTES);
        let Some(ask) = PeerRead::decode(body).filter(|_| aligned && inside) else {
            return self.io.refuse(reply_to, RequestRefusal::from_status(ReplyStatus::BadRequest));
        };
        let blocks = h.offset_in_chunk / block..(h.offset_in_chunk + h.length_in_chunk) / block;
        let backing = BackingObject {
            key: String::new(),
            etag: String::new(),
            length: ask.object_valid_bytes,
            truncated_to_bytes: ask.object_valid_bytes,
        };
        let layout = FileLayout {
            content_id: ask.content_id,
            backing_object: Some(backing),
            ..FileLayout::default()
        };
        let id = self.io.next_task_or_io_id();
        self.incoming_peer_reads_by_id
            .insert(id, IncomingPeerRead { reply_to, blocks_in_chunk: blocks.clone() });
        let wanted = BlockRangeRequest {
            inode: h.inode,
            chunk: h.chunk,
            blocks_in_chunk: blocks,
            file_layout: Arc::new(layout),
            as_of_sealed_generation: None,
            is_for_peer: true,
            buffer_purpose: BufferPurpose::Fill,
            read_pattern: ReadPattern::Random,
        };
        self.start_block_range_read(wanted, BlockRangeRequester::Peer(id));
    }

    pub(crate) fn reply_to_peer_read(
        &mut self,
        id: u64,
        outcome: Result<BlockRangeData<B>, RequestRefusal>,
    ) {
        let Some(IncomingPeerRead { reply_to, blocks_in_chunk }) =
            self.incoming_peer_reads_by_id.remove(&id)
        else {
            return;
        };
        let done = match outcome {
            Ok(done) => done,
            Err(refusal) if refusal.status == ReplyStatus::Busy => {
                return self.io.refuse(reply_to, refusal);
            }
            Err(_) => {
                return self.io.refuse(reply_to, RequestRefusal::from_status(ReplyStatus::NotHere));
            }
        };
        let bytes = blocks_in_chunk.len() * BLOCK_SIZE;
        let body = encode_checksums(&done.block_crcs);
        let payload = done.into_payload_segments(bytes);
        let header =
            reply_to.header.reply(ReplyStatus::Ok).with_body(&body).with_payload_len(bytes as u32);
        self.io.send_reply(Reply { conn: reply_to.conn, header, body, payload });
    }
}

/// Whether every block matches its checksum.
fn blocks_match_encoded_crcs(bytes: &[u8], encoded_crcs: &[u8]) -> bool {
    let Some(crcs) = decode_checksums(encoded_crcs) else { return false };
    crcs.len() * BLOCK_SIZE == bytes.len()
        && bytes.chunks(BLOCK_SIZE).zip(&crcs).all(|(block, crc)| crc32c(block) == *crc)
}
