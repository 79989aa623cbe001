//! Clients' reads. A read is admitted, its blocks are collected, lease and epoch are checked again,
//! and the reply carries whole blocks.

use super::assembly::{AssembledBlocks, AssemblyConsumer, BlockRangeRequest};
use super::pending::{ReplyTo, Waiter};
use super::placement::{PlacementClaim, Refusal};
use super::{Buffer, Core, PeerInfo, Purpose, Reply};
use ebb_dataplane_protocol::data::{DataContext, encode_checksums};
use ebb_dataplane_protocol::header::{FLAG_MISSED, FLAG_PREFETCH, FLAG_RANDOM, FLAG_SEQUENTIAL};
use ebb_dataplane_protocol::{ByteRange, RequestId, Status};
use ebb_store::BLOCK;
use std::ops::Range;

/// A client's read that was admitted and has no reply yet.
#[derive(Debug)]
pub(crate) struct ReadTask {
    reply_to: ReplyTo,
    request: RequestId,
    claim: PlacementClaim,
    blocks: Range<u32>,
}

impl<B: Buffer> Core<B> {
    pub(crate) fn read(&mut self, reply_to: ReplyTo, peer: PeerInfo, body: &[u8]) {
        let header = reply_to.header;
        let context = match DataContext::decode(body) {
            Some((context, [])) if header.payload_bytes == 0 => context,
            _ => return self.io.refuse(reply_to, Refusal::of(Status::BadRequest)),
        };
        let request = RequestId::of_read(context.session);
        let admitted = match self.admit(&header, peer, context, false) {
            Ok(admitted) => admitted,
            Err(refusal) => return self.io.refuse_client(reply_to, request, refusal),
        };
        let start = header.offset / BLOCK as u32;
        let end = (header.offset + header.length).div_ceil(BLOCK as u32);
        let at = header.chunk.start() + u64::from(header.offset);
        let to = at + u64::from(header.length);
        if header.has(FLAG_PREFETCH) {
            let range = ByteRange { start: at, end: to };
            return self.prefetch(reply_to, header.inode, admitted.layout, range);
        }
        let sequential = if header.has(FLAG_SEQUENTIAL | FLAG_RANDOM) {
            header.has(FLAG_SEQUENTIAL)
        } else {
            self.fills.read_ahead.is_sequential(header.inode, admitted.context.session, at, to)
        };
        let id = self.io.next_id();
        let task = ReadTask { reply_to, request, claim: admitted.claim, blocks: start..end };
        self.reads.insert(id, task);
        let wanted = BlockRangeRequest {
            inode: header.inode,
            chunk: header.chunk,
            blocks: start..end,
            layout: admitted.layout,
            sealed_generation: None,
            from_handover_cache: false,
            purpose: Purpose::Reply,
            is_sequential: sequential,
        };
        self.assemble_blocks(wanted, AssemblyConsumer::Read(id));
    }

    /// Resumes a read whose reply was held back until the other members of the placement group had
    /// the writes that the read returns.
    pub(crate) fn resume_parked_read(&mut self, id: u64) {
        let Some((task, done)) = self.parked_reads.remove(&id) else { return };
        self.reads.insert(id, task);
        self.reply_to_read(id, Ok(done));
    }

    /// Refuses a read whose reply was held back for the other members of its placement group.
    pub(crate) fn refuse_read(&mut self, id: u64, refusal: Refusal) {
        if let Some((task, _)) = self.parked_reads.remove(&id) {
            self.io.refuse_client(task.reply_to, task.request, refusal);
        }
    }

    pub(crate) fn reply_to_read(&mut self, id: u64, outcome: Result<AssembledBlocks<B>, Refusal>) {
        let Some(task) = self.reads.remove(&id) else { return };
        // The data is served only if the lease and the epoch still hold (I5).
        let held = self.placement.recheck_claim(&task.claim, self.now_ms);
        let done = match held.and(outcome) {
            Ok(done) => done,
            Err(refusal) => return self.io.refuse_client(task.reply_to, task.request, refusal),
        };
        // Hold the reply back until all required members have the chunk's writes. Otherwise a
        // client could see data that is lost when a backup takes over (R42).
        let (pg, key) = (task.claim.pg, (task.claim.inode, task.claim.chunk));
        if let Some(number) = self.replication.open_op_of(pg, key) {
            self.parked_reads.insert(id, (task, done));
            return self.wait_for_replication(pg, number, vec![Waiter::Read(id)]);
        }
        let bytes = task.blocks.len() * BLOCK;
        debug_assert_eq!(done.crcs.len(), task.blocks.len());
        tracing::debug!(target: RequestId::LOG, request = %task.request, inode = %key.0, "read");
        self.stats.reads += 1;
        self.stats.read_bytes += bytes as u64;
        if done.had_cache_miss {
            self.stats.misses += 1;
            // Estimate whether one more node would have avoided this miss. That node would take
            // placement groups from all nodes equally, which gives each core `more` bytes of
            // additional cache.
            let more = self.stats.capacity_bytes / self.placement.active_node_count().max(1);
            let (inode, chunk) = key;
            self.stats.ghost_bytes += self.store.missed(inode, chunk, bytes as u64, more);
        } else {
            self.stats.hits += 1;
        }
        let body = encode_checksums(&done.crcs);
        let missed = if done.had_cache_miss { FLAG_MISSED } else { 0 };
        let payload = done.into_pieces(bytes);
        let mut header =
            task.reply_to.header.reply(Status::Ok).with_body(&body).with_payload(bytes as u32);
        header.flags |= missed;
        header.offset = task.blocks.start * BLOCK as u32;
        header.length = bytes as u32;
        self.io.send(Reply { conn: task.reply_to.conn, header, body, payload });
    }
}
