//! Serves a client's read of many small files with one reply (R223). Each file passes the checks of
//! a single read: its grant in `present.rs`, the request in `admit.rs`, its checksums in
//! `assembly.rs`, and then lease and epoch once more.
//!
//! The request waits for nothing but the device. A file is left out if it is refused, or if it
//! would have to wait for S3, the journal, the backups, a cluster map or a buffer.
//!
//! The files are copied into one buffer, which the request holds from its start. So the buffer pool
//! bounds these requests as it bounds large reads, also for each user (R122).

use super::assembly::{BlockRangeData, BlockRangeRequest, BlockRangeRequester};
use super::pending::ReplyTo;
use super::placement::{RequestRefusal, RequestRouting};
use super::readahead::ReadPattern;
use super::{Buffer, BufferPurpose, Core, PayloadSegment, PeerInfo, Reply};
use ebb_dataplane_protocol::data::DataRequestContext;
use ebb_dataplane_protocol::header::FLAG_CLEAN_DATA;
use ebb_dataplane_protocol::read_many::{
    FileRead, READ_MANY_BYTES_MAX, ReadManyReply, ReadManyRequest,
};
use ebb_dataplane_protocol::{Header, MapVersion, Opcode, ReplyStatus, codec};
use ebb_store::BLOCK_SIZE;
use std::iter::Enumerate;

/// Maximum number of files that one request reads from the device at a time. Each takes a buffer.
const CONCURRENT_FILE_READS_MAX: usize = 16;

/// A read of many files that has no reply yet.
pub(crate) struct ReadManyTask<B> {
    reply_to: ReplyTo,
    peer: PeerInfo,
    map_version: MapVersion,
    unstarted_files: Enumerate<std::vec::IntoIter<FileRead>>,
    /// The files that are being read, each with its position in the request.
    reads_in_progress: Vec<(u16, RequestRouting)>,
    /// Whether [`Core::advance_read_many`] is running. A read may end within the call that starts
    /// it, and must not start the next one then, or the stack would grow with each file.
    is_advancing: bool,
    reply: ReadManyReply,
    /// Whether all blocks in `payload_buf` are clean.
    is_clean: bool,
    /// Has one block for each checksum in `reply`. Its other bytes are old, and are never sent.
    payload_buf: B,
}

impl<B: Buffer> Core<B> {
    pub(crate) fn handle_read_many(&mut self, reply_to: ReplyTo, peer: PeerInfo, body: &[u8]) {
        let bytes = u64::from(reply_to.header.length_in_chunk);
        let is_valid = |request: &ReadManyRequest| {
            (1..=READ_MANY_BYTES_MAX).contains(&bytes)
                && request.padded_bytes() == bytes
                && request.files.iter().all(|file| file.length > 0)
        };
        let Some(request) = codec::decode::<ReadManyRequest>(body).ok().filter(is_valid) else {
            return self.io.refuse(reply_to, ReplyStatus::BadRequest);
        };
        let Some(payload_buf) = self.buffers.try_alloc(bytes as usize, BufferPurpose::Reply) else {
            return self.io.refuse(reply_to, RequestRefusal::BUSY);
        };
        let id = self.io.next_task_or_io_id();
        let task = ReadManyTask {
            reply_to,
            peer,
            map_version: request.map_version,
            unstarted_files: request.files.into_iter().enumerate(),
            reads_in_progress: Vec::new(),
            is_advancing: false,
            reply: ReadManyReply::default(),
            is_clean: true,
            payload_buf,
        };
        self.read_many_tasks.insert(id, task);
        self.advance_read_many(id);
    }

    /// Starts the reads of further files. Replies when all reads have ended.
    fn advance_read_many(&mut self, id: u64) {
        loop {
            let Some(task) = self.read_many_tasks.get_mut(&id) else { return };
            let has_room = task.reads_in_progress.len() < CONCURRENT_FILE_READS_MAX;
            let next = if has_room { task.unstarted_files.next() } else { None };
            task.is_advancing = next.is_some();
            let Some((position, file)) = next else {
                if task.reads_in_progress.is_empty() {
                    self.reply_to_read_many(id);
                }
                return;
            };
            let (position, peer, map_version) = (position as u16, task.peer, task.map_version);
            if let Some((routing, wanted)) = self.admit_file_read(peer, map_version, &file)
                && let Some(task) = self.read_many_tasks.get_mut(&id)
            {
                task.reads_in_progress.push((position, routing));
                self.start_block_range_read(wanted, BlockRangeRequester::ReadMany(id, position));
            }
        }
    }

    /// Checks one file's grant and read. Returns `None` if the file must be left out.
    fn admit_file_read(
        &mut self,
        peer: PeerInfo,
        cluster_map_version: MapVersion,
        file: &FileRead,
    ) -> Option<(RequestRouting, BlockRangeRequest)> {
        let grant = self.accept_grant_without_waiting(peer, &file.grant)?;
        let header = Header {
            pg: file.pg,
            inode: grant.inode,
            length_in_chunk: file.length,
            ..Header::request(Opcode::Read, 0)
        };
        let context = DataRequestContext {
            write_generation: grant.write_generation,
            layout_version: grant.layout.version,
            cluster_map_version,
            pg_epoch: file.pg_epoch,
            content_id: grant.layout.content_id,
            session: grant.session,
            ..DataRequestContext::default()
        };
        let admitted = self.validate_client_request(&header, peer, context, false).ok()?;
        let blocks_in_chunk = 0..file.length.div_ceil(BLOCK_SIZE as u32);
        let routing = admitted.routing;
        Some((routing, self.prepare_client_read(admitted, blocks_in_chunk, ReadPattern::Random)))
    }

    /// Adds the file at `position` to the reply of the request `id`, or leaves it out.
    pub(crate) fn on_file_of_many_read(
        &mut self,
        id: u64,
        position: u16,
        outcome: Result<BlockRangeData<B>, RequestRefusal>,
    ) {
        let Some(task) = self.read_many_tasks.get_mut(&id) else { return };
        let Some(at) = task.reads_in_progress.iter().position(|read| read.0 == position) else {
            return;
        };
        let (_, routing) = task.reads_in_progress.swap_remove(at);
        // These are the checks before a single read's reply: this core is still the primary (I5),
        // and the backups have all writes that the read returns (R42).
        let key = (routing.inode, routing.chunk);
        if let Ok(done) = outcome
            && self.map_view.recheck_routing_and_node_lease(&routing, self.now_ms).is_ok()
            && self.replication.last_unreplicated_write_sequence(routing.pg, key).is_none()
        {
            let mut end = task.reply.block_crcs.len() * BLOCK_SIZE;
            let bytes = done.block_crcs.len() * BLOCK_SIZE;
            task.is_clean &= done.is_clean;
            task.reply.positions.push(position);
            task.reply.block_crcs.extend_from_slice(&done.block_crcs);
            for segment in done.into_payload_segments(bytes) {
                let target = &mut task.payload_buf.bytes_mut()[end..end + segment.len()];
                end += target.len();
                match segment {
                    PayloadSegment::Buf(buf, range) => target.copy_from_slice(&buf.bytes()[range]),
                    PayloadSegment::Shared(buf, range) => {
                        target.copy_from_slice(&buf.bytes()[range])
                    }
                    PayloadSegment::Zeros(_) => target.fill(0),
                }
            }
            assert_eq!(end, task.reply.block_crcs.len() * BLOCK_SIZE, "old bytes would be sent");
            self.stats.reads += 1;
            self.stats.hits += 1;
            self.stats.read_bytes += bytes as u64;
        }
        if !task.is_advancing {
            self.advance_read_many(id);
        }
    }

    fn reply_to_read_many(&mut self, id: u64) {
        let Some(task) = self.read_many_tasks.remove(&id) else { return };
        let body = codec::encode(&task.reply, task.reply_to.header.version);
        let bytes = task.reply.block_crcs.len() * BLOCK_SIZE;
        let header = task.reply_to.header.reply(ReplyStatus::Ok);
        let mut header = header.with_body(&body).with_payload_len(bytes as u32);
        header.flags |= if task.is_clean { FLAG_CLEAN_DATA } else { 0 };
        let mut payload = Vec::new();
        if bytes > 0 {
            payload.push(PayloadSegment::Buf(task.payload_buf, 0..bytes));
        }
        self.io.send_reply(Reply { conn: task.reply_to.conn, header, body, payload });
    }
}
