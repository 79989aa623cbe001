//! The data node's part of a flush: reads a file's data and uploads it to S3. The metadata plane
//! decides when the file counts as clean: only after S3 has confirmed the object (I3).
//!
//! An upload contains the file as it was when the flush sealed its write generation, that is,
//! closed it to further writes. The store keeps the dirty blocks of that moment unchanged. All
//! other bytes come from the file's previous S3 object, or are zeros if that object doesn't have
//! them.
//!
//! The body is collected in memory chunk by chunk, within the limit `upload_buffer_bytes_max`. Then
//! one S3 request sends it. S3's answer goes back to the metadata leader unchanged: the leader
//! decides whether to retry, to look the object up, or to give up.
//!
//! Small PUTs have their own concurrency limit and memory, so they never wait for a large upload
//! (R146). Each bucket has its own queue, so that one which doesn't answer stops no other (R243).

use super::assembly::{BlockRangeData, BlockRangeRequest, BlockRangeRequester};
use super::pending::{PendingIo, ReplyTo, UploadId};
use super::placement::RequestRefusal;
use super::readahead::ReadPattern;
use super::{
    Buffer, BufferPurpose, Core, CoreLimits, IoCommand, PayloadSegment, S3Operation, S3Request,
};
use ebb_bucket::SMALL_PUT_BYTES_MAX;
use ebb_dataplane_protocol::control::{
    ControlReply, PutObject, PutPrecondition, S3UploadOutcome, UploadPart,
};
use ebb_dataplane_protocol::{
    BucketId, CHUNK_BYTES, ChunkIndex, Generation, InodeId, ReplyStatus, STRIPE_BYTES, SignedGrant,
    StripeIndex,
};
use ebb_store::BLOCK_SIZE;
use std::collections::VecDeque;

/// Bytes of memory that each core reserves for the bodies of small PUTs, so that these needn't wait
/// for large uploads. This is on top of `CoreLimits::upload_buffer_bytes_max`, the memory that all
/// uploads share.
pub(crate) const SMALL_PUT_RESERVED_MEMORY_BYTES: u64 = 2 << 20;
/// The bytes of one large upload and of the small PUTs. A bucket may use these although other
/// buckets use all shared memory, as far as `CoreLimits::extra_upload_bytes` reaches.
pub(crate) const UPLOAD_BYTES_PER_BUCKET_MIN: u64 = STRIPE_BYTES + SMALL_PUT_RESERVED_MEMORY_BYTES;

/// A request from the metadata leader to upload several files to S3, with one PUT each. It collects
/// the outcomes, and is answered when all PUTs have ended.
#[derive(Debug)]
pub(crate) struct PutObjectsTask {
    reply_to: ReplyTo,
    results: Vec<Option<S3UploadOutcome>>,
}

/// Says where to report an S3 upload's outcome. The metadata leader asked for the upload either in
/// one item of a `PutObjects` request, or in an `UploadPart` request.
#[derive(Clone, Copy, Debug)]
enum UploadRequester {
    Put(u64, usize),
    Part(ReplyTo),
}

/// The kind of S3 request that uploads the data, a PUT or a multipart part, with its parameters.
#[derive(Clone, Debug)]
enum UploadKind {
    Put {
        key: String,
        metadata: Vec<(String, String)>,
        condition: PutPrecondition,
        expires_s: Option<u64>,
    },
    Part {
        key: String,
        upload_id: String,
        part_number: u32,
        uses_crc32c: bool,
    },
}

#[derive(Debug)]
pub(crate) struct Upload<B> {
    requester: UploadRequester,
    kind: UploadKind,
    inode: InodeId,
    sealed_generation: Generation,
    grant: SignedGrant,
    /// The offset in the file of the first byte to upload.
    file_offset: u64,
    body_bytes: u64,
    body_segments: Vec<Option<PayloadSegment<B>>>,
    unread_body_segment_count: usize,
    failure: Option<S3UploadOutcome>,
    has_started: bool,
}

impl<B> Upload<B> {
    fn is_small_put(&self) -> bool {
        matches!(self.kind, UploadKind::Put { .. }) && self.body_bytes <= SMALL_PUT_BYTES_MAX
    }

    fn bucket(&self) -> BucketId {
        let (UploadKind::Put { key, .. } | UploadKind::Part { key, .. }) = &self.kind;
        BucketId::of_key(key)
    }
}

/// An upload that has not started.
#[derive(Clone, Copy, Debug)]
struct QueuedUpload {
    id: UploadId,
    body_bytes: u64,
}

/// The number of uploads in progress, and the total size of their bodies.
#[derive(Clone, Copy, Debug, Default)]
struct ActiveUploads {
    count: usize,
    total_body_bytes: u64,
}

/// The queue of each bucket that has uploads, in the order of their next turns.
#[derive(Debug, Default)]
pub(crate) struct UploadQueues(VecDeque<(BucketId, UploadQueue)>);

impl UploadQueues {
    fn of_bucket(&mut self, bucket: BucketId) -> &mut UploadQueue {
        let at = self.0.iter().position(|(id, _)| *id == bucket).unwrap_or_else(|| {
            self.0.push_back((bucket, UploadQueue::default()));
            self.0.len() - 1
        });
        &mut self.0[at].1
    }

    /// Takes the next upload that may start. Its bucket then has the last turn.
    fn pop_within_limits(&mut self, limits: &CoreLimits) -> Option<UploadId> {
        self.0.retain(|(_, queue)| !queue.is_idle());
        let bytes_of_all: u64 = self.0.iter().map(|(_, queue)| queue.active_bytes()).sum();
        let shared_bytes = limits.upload_buffer_bytes_max;
        let bytes_max = shared_bytes.max(STRIPE_BYTES)
            + SMALL_PUT_RESERVED_MEMORY_BYTES
            + limits.extra_upload_bytes;
        let free_bytes = bytes_max.saturating_sub(bytes_of_all);
        let (at, id) = self.0.iter_mut().enumerate().find_map(|(at, (_, queue))| {
            let bytes_of_others = bytes_of_all - queue.active_bytes();
            let upload_buffer_bytes_max = shared_bytes.saturating_sub(bytes_of_others);
            let left = CoreLimits { upload_buffer_bytes_max, ..*limits };
            let small = queue.pop_small_put_within_limits(&left, free_bytes);
            Some((at, small.or_else(|| queue.pop_large_upload_within_limits(&left, free_bytes))?))
        })?;
        self.0.rotate_left(at + 1);
        Some(id)
    }
}

/// Decides which upload to one bucket starts next.
#[derive(Debug, Default)]
struct UploadQueue {
    small_puts: VecDeque<QueuedUpload>,
    /// The queue of large PUTs, and the queue of multipart parts. The two take turns, because a PUT
    /// completes a whole file, and would otherwise wait behind the parts of many files.
    large_put_and_part_queues: [VecDeque<QueuedUpload>; 2],
    /// The index in `large_put_and_part_queues` of the queue from which the next large upload
    /// starts, unless that queue is empty.
    next_large_upload_queue_index: usize,
    active_small_puts: ActiveUploads,
    active_large_puts_and_parts: ActiveUploads,
}

impl UploadQueue {
    fn push<B>(&mut self, id: UploadId, upload: &Upload<B>) {
        let queue = match upload.kind {
            _ if upload.is_small_put() => &mut self.small_puts,
            UploadKind::Put { .. } => &mut self.large_put_and_part_queues[0],
            UploadKind::Part { .. } => &mut self.large_put_and_part_queues[1],
        };
        queue.push_back(QueuedUpload { id, body_bytes: upload.body_bytes });
    }

    fn is_idle(&self) -> bool {
        self.active_small_puts.count + self.active_large_puts_and_parts.count == 0
            && self.small_puts.is_empty()
            && self.large_put_and_part_queues.iter().all(VecDeque::is_empty)
    }

    fn active_bytes(&self) -> u64 {
        self.active_small_puts.total_body_bytes + self.active_large_puts_and_parts.total_body_bytes
    }

    fn active_uploads_in_size_class<B>(&mut self, upload: &Upload<B>) -> &mut ActiveUploads {
        if upload.is_small_put() {
            &mut self.active_small_puts
        } else {
            &mut self.active_large_puts_and_parts
        }
    }

    /// Returns how many bytes of running uploads count against the shared limit
    /// `upload_buffer_bytes_max`. The bodies of large uploads count in full. The bodies of small
    /// PUTs count only as far as their total exceeds `SMALL_PUT_RESERVED_MEMORY_BYTES`.
    fn upload_buffer_bytes_in_use(&self) -> u64 {
        self.active_large_puts_and_parts.total_body_bytes
            + self
                .active_small_puts
                .total_body_bytes
                .saturating_sub(SMALL_PUT_RESERVED_MEMORY_BYTES)
    }

    fn pop_small_put_within_limits(
        &mut self,
        limits: &CoreLimits,
        free_bytes: u64,
    ) -> Option<UploadId> {
        let bytes = self.small_puts.front()?.body_bytes;
        // A small PUT first uses the memory that is reserved for small PUTs. If that is used up,
        // the PUT may take the shared upload memory, but only while no large upload is queued.
        let fits = self.active_small_puts.total_body_bytes + bytes
            <= SMALL_PUT_RESERVED_MEMORY_BYTES
            || self.large_put_and_part_queues.iter().all(VecDeque::is_empty)
                && self.upload_buffer_bytes_in_use() + bytes <= limits.upload_buffer_bytes_max;
        let may_start = fits
            && bytes <= free_bytes
            && self.active_small_puts.count < limits.uploads_in_flight_max.max(1);
        self.small_puts.pop_front_if(|_| may_start).map(|waiting| waiting.id)
    }

    fn pop_large_upload_within_limits(
        &mut self,
        limits: &CoreLimits,
        free_bytes: u64,
    ) -> Option<UploadId> {
        let turn = if self.large_put_and_part_queues[self.next_large_upload_queue_index].is_empty()
        {
            1 - self.next_large_upload_queue_index
        } else {
            self.next_large_upload_queue_index
        };
        let QueuedUpload { id, body_bytes } = *self.large_put_and_part_queues[turn].front()?;
        let fits = self.upload_buffer_bytes_in_use() == 0
            || self.upload_buffer_bytes_in_use() + body_bytes <= limits.upload_buffer_bytes_max;
        if !fits
            || body_bytes > free_bytes
            || self.active_large_puts_and_parts.count >= limits.uploads_in_flight_max.max(1)
        {
            return None;
        }
        self.large_put_and_part_queues[turn].pop_front();
        self.next_large_upload_queue_index = 1 - turn;
        Some(id)
    }
}

impl<B: Buffer> Core<B> {
    pub(crate) fn put_objects(&mut self, reply_to: ReplyTo, items: Vec<PutObject>) {
        let id = self.io.next_task_or_io_id();
        let results = items.iter().map(|_| None).collect();
        self.put_tasks_by_id.insert(id, PutObjectsTask { reply_to, results });
        if items.is_empty() {
            return self.reply_if_put_task_complete(id);
        }
        for (i, item) in items.into_iter().enumerate() {
            if item.size > STRIPE_BYTES {
                self.report_upload_outcome(
                    UploadRequester::Put(id, i),
                    S3UploadOutcome::Failed("larger than a stripe".into()),
                );
                continue;
            }
            let PutObject { s3_key, metadata, precondition, signature_expires_at_unix_s, .. } =
                item;
            let kind = UploadKind::Put {
                key: s3_key,
                metadata,
                condition: precondition,
                expires_s: signature_expires_at_unix_s,
            };
            self.queue_upload(Upload {
                requester: UploadRequester::Put(id, i),
                kind,
                inode: item.inode,
                sealed_generation: item.sealed_generation,
                grant: item.read_access_grant,
                file_offset: 0,
                body_bytes: item.size,
                body_segments: Vec::new(),
                unread_body_segment_count: 0,
                failure: None,
                has_started: false,
            });
        }
    }

    pub(crate) fn upload_part(&mut self, reply_to: ReplyTo, part: UploadPart) {
        if u64::from(part.part_bytes) > STRIPE_BYTES || part.part_bytes == 0 {
            return self.io.refuse(reply_to, ReplyStatus::BadRequest);
        }
        let kind = UploadKind::Part {
            key: part.s3_key,
            upload_id: part.upload_id,
            part_number: part.part_number,
            uses_crc32c: part.uses_crc32c,
        };
        self.queue_upload(Upload {
            requester: UploadRequester::Part(reply_to),
            kind,
            inode: part.inode,
            sealed_generation: part.sealed_generation,
            grant: part.read_access_grant,
            file_offset: StripeIndex(part.stripe.0).start_offset(),
            body_bytes: u64::from(part.part_bytes),
            body_segments: Vec::new(),
            unread_body_segment_count: 0,
            failure: None,
            has_started: false,
        });
    }

    fn queue_upload(&mut self, upload: Upload<B>) {
        let id = UploadId(self.io.next_task_or_io_id());
        self.upload_queues.of_bucket(upload.bucket()).push(id, &upload);
        self.uploads.insert(id, upload);
        self.start_uploads();
    }

    /// Starts queued uploads to S3, as far as the limits on their number and memory allow.
    pub(crate) fn start_uploads(&mut self) {
        while let Some(id) = self.upload_queues.pop_within_limits(&self.limits) {
            self.start_upload(id);
        }
    }

    fn start_upload(&mut self, id: UploadId) {
        let Some(upload) = self.uploads.get_mut(&id) else { return };
        upload.has_started = true;
        let load =
            self.upload_queues.of_bucket(upload.bucket()).active_uploads_in_size_class(upload);
        load.count += 1;
        load.total_body_bytes += upload.body_bytes;
        let signed = upload.grant.clone();
        let (inode, generation) = (upload.inode, upload.sealed_generation);
        let (start, bytes) = (upload.file_offset, upload.body_bytes);
        let Some(grant) = self.verify_control_request_grant(&signed, Some(inode)) else {
            return self.end_upload(id, S3UploadOutcome::Failed("the grant is refused".into()));
        };
        let scope = self.store.file_scope_of_chunk(inode, ChunkIndex::of_offset(start));
        if self.store.sealed_dirty_ranges(scope, generation).is_none() {
            return self.end_upload(id, S3UploadOutcome::NotSealed);
        }
        let layout = std::sync::Arc::new(grant.layout);
        let chunks: Vec<(ChunkIndex, u32)> = (0..bytes.div_ceil(u64::from(CHUNK_BYTES)))
            .map(|i| {
                let at = i * u64::from(CHUNK_BYTES);
                let len = (bytes - at).min(u64::from(CHUNK_BYTES)) as u32;
                (ChunkIndex::of_offset(start + at), len)
            })
            .collect();
        let Some(upload) = self.uploads.get_mut(&id) else { return };
        upload.body_segments =
            chunks.iter().map(|(_, len)| Some(PayloadSegment::Zeros(*len as usize))).collect();
        // The S3 request starts when this count of outstanding chunk reads reaches zero. Add one
        // until the loop below has requested all chunks, so that reads that complete at once cannot
        // start the S3 request too early.
        upload.unread_body_segment_count = chunks.len() + 1;
        for (part, (chunk, len)) in chunks.into_iter().enumerate() {
            let wanted = BlockRangeRequest {
                inode,
                chunk,
                blocks_in_chunk: 0..len.div_ceil(BLOCK_SIZE as u32),
                file_layout: std::sync::Arc::clone(&layout),
                as_of_sealed_generation: Some(generation),
                is_for_peer: false,
                buffer_purpose: BufferPurpose::Flush,
                read_pattern: ReadPattern::Sequential,
            };
            self.start_block_range_read(wanted, BlockRangeRequester::Upload(id, part));
        }
        self.send_upload_if_body_complete(id);
    }

    pub(crate) fn on_upload_body_segment_read(
        &mut self,
        id: UploadId,
        part: usize,
        outcome: Result<BlockRangeData<B>, RequestRefusal>,
    ) {
        let Some(upload) = self.uploads.get_mut(&id) else { return };
        match outcome {
            Ok(BlockRangeData { data_buf: Some(buf), .. }) => {
                let slot = &mut upload.body_segments[part];
                let len = slot.as_ref().map_or(0, PayloadSegment::len);
                *slot = Some(PayloadSegment::Buf(buf, 0..len));
            }
            Ok(BlockRangeData { data_buf: None, .. }) => {}
            Err(refusal) => {
                upload.failure = Some(match refusal.status {
                    ReplyStatus::BackingChanged => S3UploadOutcome::BaseGone,
                    ReplyStatus::StaleGeneration => S3UploadOutcome::NotSealed,
                    ReplyStatus::Io => S3UploadOutcome::Damaged(format!(
                        "inode {}: a block does not match its checksum, or the device fails",
                        upload.inode
                    )),
                    ReplyStatus::S3Refused => {
                        S3UploadOutcome::Refused("S3 refuses to read its object".into())
                    }
                    ReplyStatus::Archived => {
                        S3UploadOutcome::Refused("its object is archived".into())
                    }
                    status => S3UploadOutcome::Failed(format!("reading the body: {status:?}")),
                });
            }
        }
        self.send_upload_if_body_complete(id);
    }

    fn send_upload_if_body_complete(&mut self, id: UploadId) {
        let Some(upload) = self.uploads.get_mut(&id) else { return };
        upload.unread_body_segment_count -= 1;
        if upload.unread_body_segment_count > 0 {
            return;
        }
        match upload.failure.take() {
            Some(outcome) => self.end_upload(id, outcome),
            None => self.send_upload(id),
        }
    }

    fn send_upload(&mut self, id: UploadId) {
        let Some(upload) = self.uploads.get_mut(&id) else { return };
        let body: Vec<PayloadSegment<B>> =
            upload.body_segments.iter_mut().filter_map(Option::take).collect();
        debug_assert_eq!(
            body.iter().map(PayloadSegment::len).sum::<usize>() as u64,
            upload.body_bytes
        );
        let operation = match upload.kind.clone() {
            UploadKind::Put { key, metadata, condition, expires_s } => {
                S3Operation::Put { key, body, metadata, condition, expires_s }
            }
            UploadKind::Part { key, upload_id, part_number, uses_crc32c } => {
                S3Operation::UploadPart { key, upload_id, part_number, uses_crc32c, body }
            }
        };
        let completion_token = self.io.register_pending_io(PendingIo::Upload(id));
        self.io.queued_commands.push(IoCommand::Job(S3Request { completion_token, operation }));
    }

    pub(crate) fn end_upload(&mut self, id: UploadId, outcome: S3UploadOutcome) {
        let Some(upload) = self.uploads.remove(&id) else { return };
        debug_assert!(upload.has_started);
        let load =
            self.upload_queues.of_bucket(upload.bucket()).active_uploads_in_size_class(&upload);
        load.count -= 1;
        load.total_body_bytes -= upload.body_bytes;
        self.report_upload_outcome(upload.requester, outcome);
    }

    fn report_upload_outcome(&mut self, requester: UploadRequester, outcome: S3UploadOutcome) {
        match requester {
            UploadRequester::Part(reply_to) => {
                self.send_control_reply(reply_to, &ControlReply::Part(outcome))
            }
            UploadRequester::Put(id, item) => {
                if let Some(task) = self.put_tasks_by_id.get_mut(&id) {
                    task.results[item] = Some(outcome);
                }
                self.reply_if_put_task_complete(id);
            }
        }
    }

    fn reply_if_put_task_complete(&mut self, id: u64) {
        if !self.put_tasks_by_id.get(&id).is_some_and(|t| t.results.iter().all(Option::is_some)) {
            return;
        }
        let Some(task) = self.put_tasks_by_id.remove(&id) else { return };
        let results = task.results.into_iter().flatten().collect();
        self.send_control_reply(task.reply_to, &ControlReply::Stored(results));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No upload ends, as if each bucket were silent.
    #[test]
    fn further_buckets_upload_as_far_as_the_extra_memory_reaches() {
        for further_buckets in 1..=3 {
            let limits = CoreLimits {
                upload_buffer_bytes_max: 3 * STRIPE_BYTES,
                extra_upload_bytes: further_buckets * UPLOAD_BYTES_PER_BUCKET_MIN,
                ..CoreLimits::default()
            };
            let mut queues = UploadQueues::default();
            for number in 0..64 {
                let (bucket, small, large) = (BucketId(number), UploadId(0), UploadId(1));
                let queue = queues.of_bucket(bucket);
                let uploads = |id, body_bytes| [QueuedUpload { id, body_bytes }; 8];
                queue.small_puts.extend(uploads(small, SMALL_PUT_BYTES_MAX));
                queue.large_put_and_part_queues[1].extend(uploads(large, STRIPE_BYTES));
                while let Some(id) = queues.pop_within_limits(&limits) {
                    let queue = queues.of_bucket(bucket);
                    let (active, bytes) = match id == small {
                        true => (&mut queue.active_small_puts, SMALL_PUT_BYTES_MAX),
                        false => (&mut queue.active_large_puts_and_parts, STRIPE_BYTES),
                    };
                    active.count += 1;
                    active.total_body_bytes += bytes;
                }
                let wanted = match number {
                    0 => limits.upload_buffer_bytes_max + SMALL_PUT_RESERVED_MEMORY_BYTES,
                    _ if number <= further_buckets => UPLOAD_BYTES_PER_BUCKET_MIN,
                    _ => 0,
                };
                assert_eq!(queues.of_bucket(bucket).active_bytes(), wanted, "bucket {number}");
            }
        }
    }
}
