//! Serves clients' reads. The core validates the request and collects its blocks. Then it checks
//! again that the node's lease is valid and that the placement group's epoch is unchanged. The
//! reply carries whole 4 KiB blocks.

use super::admit::ValidatedClientRequest;
use super::assembly::{BlockRangeData, BlockRangeRequest, BlockRangeRequester};
use super::pending::{DurabilityWaiter, ReplyTo};
use super::placement::{RequestRefusal, RequestRouting};
use super::readahead::ReadPattern;
use super::{Buffer, BufferPurpose, Core, PeerInfo, Reply};
use ebb_dataplane_protocol::data::{DataRequestContext, encode_checksums};
use ebb_dataplane_protocol::header::{
    FLAG_CACHE_MISS, FLAG_CLEAN_DATA, FLAG_PREFETCH, FLAG_RANDOM_READ, FLAG_SEQUENTIAL_READ,
};
use ebb_dataplane_protocol::{ByteRange, ReplyStatus, RequestId};
use ebb_store::BLOCK_SIZE;
use std::ops::Range;

/// A client's read that was admitted and has no reply yet.
#[derive(Debug)]
pub(crate) struct ReadTask {
    reply_to: ReplyTo,
    request_id: RequestId,
    routing: RequestRouting,
    blocks_in_chunk: Range<u32>,
}

impl<B: Buffer> Core<B> {
    pub(crate) fn handle_client_read(&mut self, reply_to: ReplyTo, peer: PeerInfo, body: &[u8]) {
        let header = reply_to.header;
        let context = match DataRequestContext::decode(body) {
            Some((context, [])) if header.payload_bytes == 0 => context,
            _ => {
                return self.io.refuse(reply_to, ReplyStatus::BadRequest);
            }
        };
        let request_id = RequestId::without_sequence(context.session);
        let admitted = match self.validate_client_request(&header, peer, context, false) {
            Ok(admitted) => admitted,
            Err(refusal) => return self.io.refuse_client_request(reply_to, request_id, refusal),
        };
        let start = header.offset_in_chunk / BLOCK_SIZE as u32;
        let end = (header.offset_in_chunk + header.length_in_chunk).div_ceil(BLOCK_SIZE as u32);
        let at = header.chunk.start_offset() + u64::from(header.offset_in_chunk);
        let to = at + u64::from(header.length_in_chunk);
        if header.has_flag(FLAG_PREFETCH) && header.has_flag(FLAG_SEQUENTIAL_READ) {
            self.cache_fills.readahead.queue_hint(header.inode, admitted.file_layout, at);
            return self.io.reply_ok(reply_to, Vec::new());
        }
        if header.has_flag(FLAG_PREFETCH) {
            let range = ByteRange { start: at, end: to };
            return self.handle_client_prefetch(
                reply_to,
                header.inode,
                admitted.file_layout,
                range,
            );
        }
        let read_pattern = if header.has_flag(FLAG_SEQUENTIAL_READ) {
            ReadPattern::Sequential
        } else if at == 0 && !header.has_flag(FLAG_RANDOM_READ) {
            ReadPattern::FromStart
        } else {
            ReadPattern::Random
        };
        let routing = admitted.routing;
        let wanted = self.prepare_client_read(admitted, start..end, read_pattern);
        let id = self.io.next_task_or_io_id();
        let task = ReadTask { reply_to, request_id, routing, blocks_in_chunk: start..end };
        self.client_reads_by_id.insert(id, task);
        self.start_block_range_read(wanted, BlockRangeRequester::Read(id));
    }

    /// Records a client's read for the prefetcher, and returns the request for its blocks.
    pub(super) fn prepare_client_read(
        &mut self,
        admitted: ValidatedClientRequest,
        blocks_in_chunk: Range<u32>,
        read_pattern: ReadPattern,
    ) -> BlockRangeRequest {
        let RequestRouting { inode, chunk, .. } = admitted.routing;
        let object_bytes = admitted.file_layout.object_or_inline_valid_bytes();
        self.record_client_read(inode, chunk, blocks_in_chunk.clone(), object_bytes);
        BlockRangeRequest {
            inode,
            chunk,
            blocks_in_chunk,
            file_layout: admitted.file_layout,
            as_of_sealed_generation: None,
            is_for_peer: false,
            buffer_purpose: BufferPurpose::Reply,
            read_pattern,
        }
    }

    /// Resumes a read whose reply was held back until the other members of the placement group had
    /// the writes that the read returns.
    pub(crate) fn resume_read_after_replication(&mut self, id: u64) {
        let Some((task, done)) = self.reads_awaiting_replication_by_id.remove(&id) else { return };
        self.client_reads_by_id.insert(id, task);
        self.reply_to_client_read(id, Ok(done));
    }

    /// Fails a client's read whose reply was held back because the placement group's backups had
    /// not yet acknowledged the writes that the read would return.
    pub(crate) fn refuse_read_awaiting_replication(&mut self, id: u64, refusal: RequestRefusal) {
        if let Some((task, _)) = self.reads_awaiting_replication_by_id.remove(&id) {
            self.io.refuse_client_request(task.reply_to, task.request_id, refusal);
        }
    }

    pub(crate) fn reply_to_client_read(
        &mut self,
        id: u64,
        outcome: Result<BlockRangeData<B>, RequestRefusal>,
    ) {
        let Some(task) = self.client_reads_by_id.remove(&id) else { return };
        // Check again that the node's lease is valid and the placement group's epoch is unchanged.
        // Otherwise another core may have become primary during the read, and the data could be
        // stale (I5).
        let held = self.map_view.recheck_routing_and_node_lease(&task.routing, self.now_ms);
        let done = match held.and(outcome) {
            Ok(done) => done,
            Err(refusal) => {
                return self.io.refuse_client_request(task.reply_to, task.request_id, refusal);
            }
        };
        // Hold the reply back until the backups have acknowledged all writes to this chunk.
        // Otherwise a client could see data that is lost when a backup takes over (R42).
        let (pg, key) = (task.routing.pg, (task.routing.inode, task.routing.chunk));
        if let Some(sequence) = self.replication.last_unreplicated_write_sequence(pg, key) {
            self.reads_awaiting_replication_by_id.insert(id, (task, done));
            return self.wait_for_replication(pg, sequence, vec![DurabilityWaiter::Read(id)]);
        }
        let bytes = task.blocks_in_chunk.len() * BLOCK_SIZE;
        debug_assert_eq!(done.block_crcs.len(), task.blocks_in_chunk.len());
        tracing::debug!(target: RequestId::LOG_TARGET, request = %task.request_id, inode = %key.0, "read");
        self.stats.reads += 1;
        self.stats.read_bytes += bytes as u64;
        if done.had_cache_miss {
            self.stats.misses += 1;
            // For autoscaling, estimate whether this read would have been a cache hit with one more
            // data node. An added node would take an equal share of placement groups from each
            // node. For this core, that is like having `more` additional bytes of cache.
            let more = self.stats.capacity_bytes / self.map_view.active_node_count().max(1);
            let (inode, chunk) = key;
            self.stats.ghost_bytes +=
                self.store.estimate_avoidable_miss_bytes(inode, chunk, bytes as u64, more);
        } else {
            self.stats.hits += 1;
        }
        let body = encode_checksums(&done.block_crcs);
        let missed = if done.had_cache_miss { FLAG_CACHE_MISS } else { 0 };
        let clean = if done.is_clean { FLAG_CLEAN_DATA } else { 0 };
        let payload = done.into_payload_segments(bytes);
        let mut header = task
            .reply_to
            .header
            .reply(ReplyStatus::Ok)
            .with_body(&body)
            .with_payload_len(bytes as u32);
        header.flags |= missed | clean;
        header.offset_in_chunk = task.blocks_in_chunk.start * BLOCK_SIZE as u32;
        header.length_in_chunk = bytes as u32;
        self.io.send_reply(Reply { conn: task.reply_to.conn, header, body, payload });
    }
}
