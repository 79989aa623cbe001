//! Peer reads: a primary reads clean data from other cores that have it, before it asks S3 (R286).
//!
//! **The primary** learns from each heartbeat's reply which other cores have the most clean data of
//! its groups. A fetch of missing blocks asks these *sources* in turn, and then S3, all with the
//! same buffer. So the buffers for fetches limit the peer reads in flight. Two rules keep useless
//! sources from delaying reads:
//!
//! - After 32 fetches in a row for which no source had the blocks, only each 32nd asks.
//! - A slow or silent source gets one read in 5 s, until it answers one in time.
//!
//! **The asked core** answers from its clean data, which stays when the core leaves a group (R284).
//! It checks neither lease nor epoch, because its answer cannot be stale: the request names the
//! exact version of the file's content, and how many of its bytes are valid (R34). The request
//! carries no signed access grant, so only other data nodes may send it (I12).
//!
//! Checksums travel with the blocks: they come from the source's index, and the primary verifies
//! them (I10).

use super::assembly::{BlockRangeData, BlockRangeRequest, BlockRangeRequester};
use super::parts::CacheFiller;
use super::pending::{CacheFillTaskId, PendingIo, ReplyTo};
use super::placement::RequestRefusal;
use super::readahead::ReadPattern;
use super::{
    Buffer, BufferPurpose, Core, IoCommand, PeerConnKind, PeerRpcCall, PeerRpcResult, Reply,
    ReplyPayloadBuffer,
};
use ebb_dataplane_protocol::checksum::crc32c;
use ebb_dataplane_protocol::data::{PeerRead, decode_checksums, encode_checksums};
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{
    BackingObject, CHUNK_BYTES, CoreRef, FileLayout, Header, Opcode, PgId, ReplyStatus,
};
use ebb_store::BLOCK_SIZE;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The timeout of a read from another core, in ms. The timeout is much longer than a device read
/// takes, because a read that times out closes the whole connection.
const PEER_READ_TIMEOUT_MS: u32 = 2000;
/// A source is slow if a read from it takes this long, in ms, whatever the result.
const SLOW_PEER_READ_MS: u64 = 1000;
/// The time between two reads from a slow source, in ms.
const SLOW_SOURCE_PROBE_INTERVAL_MS: u64 = 5000;
/// After this many fetches in a row that no source has served, only one of this many asks them.
const FAILED_FETCHES_MAX: u64 = 32;

/// For each placement group, the other cores that have clean data of it, the warmest first.
pub type PeerReadSources = BTreeMap<PgId, Vec<CoreRef>>;

/// What a core knows of the other cores from which it can read clean data.
#[derive(Debug, Default)]
pub(crate) struct PeerReadState {
    sources: Arc<PeerReadSources>,
    /// Number of fetches that had sources and went to S3, since a source has last served one.
    failed_fetch_count: u64,
    next_probe_at_ms_by_slow_source: HashMap<CoreRef, u64>,
}

impl PeerReadState {
    /// Makes each fetch ask its sources again: one has served a fetch, or the core has got a
    /// further group.
    pub(crate) fn forget_failures(&mut self) {
        self.failed_fetch_count = 0;
    }

    /// Returns the next source that a fetch in group `pg` asks, or `None` if it goes to S3.
    /// `tried_count` counts the sources that this fetch has asked or passed over.
    fn next_source(&mut self, pg: PgId, tried_count: &mut usize, now_ms: u64) -> Option<CoreRef> {
        let sources = self.sources.get(&pg)?;
        let failed = self.failed_fetch_count;
        let asks = *tried_count > 0
            || failed < FAILED_FETCHES_MAX
            || failed.is_multiple_of(FAILED_FETCHES_MAX);
        for source in sources.iter().skip(*tried_count).filter(|_| asks) {
            *tried_count += 1;
            match self.next_probe_at_ms_by_slow_source.get_mut(source) {
                Some(at_ms) if now_ms < *at_ms => continue,
                Some(at_ms) => *at_ms = now_ms + SLOW_SOURCE_PROBE_INTERVAL_MS,
                None => {}
            }
            return Some(*source);
        }
        self.failed_fetch_count += 1;
        None
    }
}

/// A request that this core is working on, in which another node asks for cached blocks.
#[derive(Debug)]
pub(crate) struct IncomingPeerRead {
    reply_to: ReplyTo,
    blocks_in_chunk: Range<u32>,
}

impl<B: Buffer> CacheFiller<'_, B> {
    /// Requests missing blocks from the next source of their placement group, or else from S3.
    pub(crate) fn fetch_from_peers_or_s3(&mut self, fill_id: CacheFillTaskId, buf: B) {
        let Some(fill) = self.cache_fills.tasks.get_mut(&fill_id) else { return };
        let (inode, chunk, content_id) = fill.key;
        let Some(pg) = self.map_view.pg_of(inode, chunk) else {
            return self.fetch_from_s3(fill_id, buf);
        };
        let tried_count = &mut fill.tried_peer_count;
        let Some(source) = self.peer_read_state.next_source(pg, tried_count, self.now_ms) else {
            return self.fetch_from_s3(fill_id, buf);
        };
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
        let pending = PendingIo::PeerRead { fill_id, source, sent_at_ms: self.now_ms };
        let completion_token = self.io.register_pending_io(pending);
        self.io.queued_commands.push(IoCommand::Call(PeerRpcCall {
            completion_token,
            target_core: source,
            conn_kind: PeerConnKind::Bulk,
            required_conn: None,
            header,
            body,
            payload: Vec::new(),
            reply_buffer: Some(ReplyPayloadBuffer { buf, writable_range: 0..bytes }),
            timeout_ms: PEER_READ_TIMEOUT_MS,
        }));
    }

    /// Handles the result of a request for blocks to `source`. The fetch goes on unless the reply
    /// has all blocks with matching checksums.
    pub(crate) fn on_peer_read_reply(
        &mut self,
        fill_id: CacheFillTaskId,
        source: CoreRef,
        sent_at_ms: u64,
        answer: PeerRpcResult<B>,
    ) {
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
        let is_slow = self.now_ms >= sent_at_ms + SLOW_PEER_READ_MS;
        let slow_sources = &mut self.peer_read_state.next_probe_at_ms_by_slow_source;
        if is_slow {
            slow_sources.insert(source, self.now_ms + SLOW_SOURCE_PROBE_INTERVAL_MS);
        } else if answer.reply.is_ok() {
            slow_sources.remove(&source);
        }
        if good {
            self.stats.peer_reads += 1;
            self.peer_read_state.forget_failures();
            self.on_block_fetch_done(fill_id, buf, Ok(()), None);
        } else if is_slow {
            // The readers have waited long enough. The next source may be slow, too.
            self.fetch_from_s3(fill_id, buf);
        } else {
            self.fetch_from_peers_or_s3(fill_id, buf);
        }
    }
}

impl<B: Buffer> Core<B> {
    /// Sets the cores that cache misses ask before S3.
    pub fn set_peer_read_sources(&mut self, sources: Arc<PeerReadSources>) {
        let is_source = |core: &CoreRef| sources.values().any(|cores| cores.contains(core));
        self.peer_read_state.next_probe_at_ms_by_slow_source.retain(|core, _| is_source(core));
        self.peer_read_state.sources = sources;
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
            return self.io.refuse(reply_to, ReplyStatus::BadRequest);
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
            buffer_purpose: BufferPurpose::PeerReply,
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
                return self.io.refuse(reply_to, ReplyStatus::NotHere);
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
