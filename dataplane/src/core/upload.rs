//! Flushing: reads a sealed generation and uploads it. The metadata plane is responsible for I3.
//!
//! An upload's body is the pinned dirty data of generation g, laid over the existing object that
//! the grant's layout names. Bytes that neither has are zero. Bodies are assembled chunk by chunk
//! in memory that the core counts (`flush_bytes`); then one job sends them. The reply of S3 goes
//! back unchanged: the leader decides whether to retry, to look the object up, or to give up.
//!
//! Small PUTs have their own concurrency limit and memory, so they wait for no large upload (R146).

use super::assembly::{AssembledBlocks, AssemblyConsumer, BlockRangeRequest};
use super::pending::{Pending, ReplyTo, UploadId};
use super::placement::Refusal;
use super::{Buffer, Command, Core, CoreLimits, Job, Piece, Purpose, Work};
use ebb_bucket::SMALL_PUT_BYTES_MAX;
use ebb_dataplane_protocol::control::{
    ControlReply, PutCondition, PutObject, StoreOutcome, UploadPart,
};
use ebb_dataplane_protocol::{
    CHUNK_BYTES, ChunkIndex, Generation, InodeId, STRIPE_BYTES, SignedGrant, Status, StripeIndex,
};
use ebb_store::BLOCK;
use std::collections::VecDeque;

/// Bytes of memory that each core reserves for the bodies of small PUTs, in addition to
/// `flush_bytes`.
pub(crate) const SMALL_PUT_RESERVE_BYTES: u64 = 2 << 20;

/// A `PutObjects` batch.
#[derive(Debug)]
pub(crate) struct PutTask {
    reply_to: ReplyTo,
    items: Vec<PutObject>,
    results: Vec<Option<StoreOutcome>>,
}

impl PutTask {
    pub(crate) fn new(reply_to: ReplyTo, items: Vec<PutObject>) -> Self {
        let results = items.iter().map(|_| None).collect();
        Self { reply_to, items, results }
    }
}

/// The control request that an upload belongs to, and that gets its result.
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
        condition: PutCondition,
        expires_s: Option<u64>,
    },
    Part {
        key: String,
        upload_id: String,
        part_number: u32,
    },
}

#[derive(Debug)]
pub(crate) struct Upload<B> {
    requester: UploadRequester,
    kind: UploadKind,
    inode: InodeId,
    generation: Generation,
    grant: SignedGrant,
    /// The offset in the file of the first byte to upload.
    file_offset: u64,
    bytes: u64,
    parts: Vec<Option<Piece<B>>>,
    unassembled_parts: usize,
    failure: Option<StoreOutcome>,
    has_started: bool,
}

impl<B> Upload<B> {
    fn is_small(&self) -> bool {
        matches!(self.kind, UploadKind::Put { .. }) && self.bytes <= SMALL_PUT_BYTES_MAX
    }
}

/// An upload that has not started.
#[derive(Clone, Copy, Debug)]
struct QueuedUpload {
    id: UploadId,
    bytes: u64,
}

/// The number of uploads in progress, and the total size of their bodies.
#[derive(Clone, Copy, Debug, Default)]
struct ActiveUploads {
    count: usize,
    bytes: u64,
}

/// Decides which upload starts next.
#[derive(Debug, Default)]
pub(crate) struct UploadQueue {
    small_puts: VecDeque<QueuedUpload>,
    /// The queue of large PUTs, and the queue of multipart parts. The two take turns, because a PUT
    /// completes a whole file, and would otherwise wait behind the parts of many files.
    large_uploads: [VecDeque<QueuedUpload>; 2],
    /// The index in `large_uploads` of the queue from which the next large upload starts.
    next_large_queue: usize,
    active_small: ActiveUploads,
    active_large: ActiveUploads,
}

impl UploadQueue {
    fn push<B>(&mut self, id: UploadId, upload: &Upload<B>) {
        let queue = match upload.kind {
            _ if upload.is_small() => &mut self.small_puts,
            UploadKind::Put { .. } => &mut self.large_uploads[0],
            UploadKind::Part { .. } => &mut self.large_uploads[1],
        };
        queue.push_back(QueuedUpload { id, bytes: upload.bytes });
    }

    fn active_uploads_like<B>(&mut self, upload: &Upload<B>) -> &mut ActiveUploads {
        if upload.is_small() { &mut self.active_small } else { &mut self.active_large }
    }

    /// Returns how many bytes of running uploads count against the limit `flush_bytes`: those of
    /// large uploads, and those of small PUTs beyond their reserve.
    fn flush_bytes_in_use(&self) -> u64 {
        self.active_large.bytes + self.active_small.bytes.saturating_sub(SMALL_PUT_RESERVE_BYTES)
    }

    fn pop_small(&mut self, limits: &CoreLimits) -> Option<UploadId> {
        let bytes = self.small_puts.front()?.bytes;
        // Once their reserved memory is used up, small PUTs may use the shared upload memory, but
        // only while no large upload waits for it.
        let fits = self.active_small.bytes + bytes <= SMALL_PUT_RESERVE_BYTES
            || self.large_uploads.iter().all(VecDeque::is_empty)
                && self.flush_bytes_in_use() + bytes <= limits.flush_bytes;
        let may_start = fits && self.active_small.count < limits.uploads.max(1);
        self.small_puts.pop_front_if(|_| may_start).map(|waiting| waiting.id)
    }

    fn pop_large(&mut self, limits: &CoreLimits) -> Option<UploadId> {
        let turn = if self.large_uploads[self.next_large_queue].is_empty() {
            1 - self.next_large_queue
        } else {
            self.next_large_queue
        };
        let QueuedUpload { id, bytes } = *self.large_uploads[turn].front()?;
        let fits = self.flush_bytes_in_use() == 0
            || self.flush_bytes_in_use() + bytes <= limits.flush_bytes;
        if !fits || self.active_large.count >= limits.uploads.max(1) {
            return None;
        }
        self.large_uploads[turn].pop_front();
        self.next_large_queue = 1 - turn;
        Some(id)
    }
}

impl<B: Buffer> Core<B> {
    pub(crate) fn put_objects(&mut self, task: PutTask) {
        let id = self.io.next_id();
        let items = task.items.clone();
        self.put_tasks.insert(id, task);
        if items.is_empty() {
            return self.reply_if_puts_done(id);
        }
        for (i, item) in items.into_iter().enumerate() {
            if item.size > STRIPE_BYTES {
                self.report_upload_outcome(
                    UploadRequester::Put(id, i),
                    StoreOutcome::Failed("larger than a stripe".into()),
                );
                continue;
            }
            let PutObject { key, metadata, condition, expires_s, .. } = item;
            let kind = UploadKind::Put { key, metadata, condition, expires_s };
            self.queue_upload(Upload {
                requester: UploadRequester::Put(id, i),
                kind,
                inode: item.inode,
                generation: item.generation,
                grant: item.grant,
                file_offset: 0,
                bytes: item.size,
                parts: Vec::new(),
                unassembled_parts: 0,
                failure: None,
                has_started: false,
            });
        }
    }

    pub(crate) fn upload_part(&mut self, reply_to: ReplyTo, part: UploadPart) {
        if u64::from(part.length) > STRIPE_BYTES || part.length == 0 {
            return self.io.refuse(reply_to, Refusal::of(Status::BadRequest));
        }
        let kind = UploadKind::Part {
            key: part.key,
            upload_id: part.upload_id,
            part_number: part.part_number,
        };
        self.queue_upload(Upload {
            requester: UploadRequester::Part(reply_to),
            kind,
            inode: part.inode,
            generation: part.generation,
            grant: part.grant,
            file_offset: StripeIndex(part.stripe.0).start(),
            bytes: u64::from(part.length),
            parts: Vec::new(),
            unassembled_parts: 0,
            failure: None,
            has_started: false,
        });
    }

    fn queue_upload(&mut self, upload: Upload<B>) {
        let id = UploadId(self.io.next_id());
        self.upload_queue.push(id, &upload);
        self.uploads.insert(id, upload);
        self.start_uploads();
    }

    /// Starts queued uploads to S3, as far as the limits on their number and memory allow.
    pub(crate) fn start_uploads(&mut self) {
        while let Some(id) = self.upload_queue.pop_small(&self.limits) {
            self.start_upload(id);
        }
        while let Some(id) = self.upload_queue.pop_large(&self.limits) {
            self.start_upload(id);
        }
    }

    fn start_upload(&mut self, id: UploadId) {
        let Some(upload) = self.uploads.get_mut(&id) else { return };
        upload.has_started = true;
        let load = self.upload_queue.active_uploads_like(upload);
        load.count += 1;
        load.bytes += upload.bytes;
        let signed = upload.grant.clone();
        let (inode, generation) = (upload.inode, upload.generation);
        let (start, bytes) = (upload.file_offset, upload.bytes);
        let Some(grant) = self.verify_meta_grant(&signed, Some(inode)) else {
            return self.end_upload(id, StoreOutcome::Failed("the grant is refused".into()));
        };
        let scope = self.store.scope_of(inode, ChunkIndex::of_offset(start));
        if self.store.sealed(scope, generation).is_none() {
            return self.end_upload(id, StoreOutcome::NotSealed);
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
        upload.parts = chunks.iter().map(|(_, len)| Some(Piece::Zeros(*len as usize))).collect();
        // Count one extra unread part during the loop. Otherwise parts that complete at once could
        // send the upload before the remaining parts are requested.
        upload.unassembled_parts = chunks.len() + 1;
        for (part, (chunk, len)) in chunks.into_iter().enumerate() {
            let wanted = BlockRangeRequest {
                inode,
                chunk,
                blocks: 0..len.div_ceil(BLOCK as u32),
                layout: std::sync::Arc::clone(&layout),
                sealed_generation: Some(generation),
                from_handover_cache: false,
                purpose: Purpose::Flush,
                is_sequential: true,
            };
            self.assemble_blocks(wanted, AssemblyConsumer::Upload(id, part));
        }
        self.count_finished_part(id);
    }

    pub(crate) fn on_upload_part_assembled(
        &mut self,
        id: UploadId,
        part: usize,
        outcome: Result<AssembledBlocks<B>, Refusal>,
    ) {
        let Some(upload) = self.uploads.get_mut(&id) else { return };
        match outcome {
            Ok(AssembledBlocks { buf: Some(buf), .. }) => {
                let slot = &mut upload.parts[part];
                let len = slot.as_ref().map_or(0, Piece::len);
                *slot = Some(Piece::Buf(buf, 0..len));
            }
            Ok(AssembledBlocks { buf: None, .. }) => {}
            Err(refusal) => {
                upload.failure = Some(match refusal.status {
                    Status::BackingChanged => StoreOutcome::BaseGone,
                    Status::StaleGeneration => StoreOutcome::NotSealed,
                    Status::Io => StoreOutcome::Damaged(format!(
                        "inode {}: a block does not match its checksum, or the device fails",
                        upload.inode
                    )),
                    Status::S3Refused => {
                        StoreOutcome::Refused("S3 refuses to read its object".into())
                    }
                    Status::Archived => StoreOutcome::Refused("its object is archived".into()),
                    status => StoreOutcome::Failed(format!("reading the body: {status:?}")),
                });
            }
        }
        self.count_finished_part(id);
    }

    fn count_finished_part(&mut self, id: UploadId) {
        let Some(upload) = self.uploads.get_mut(&id) else { return };
        upload.unassembled_parts -= 1;
        if upload.unassembled_parts > 0 {
            return;
        }
        match upload.failure.take() {
            Some(outcome) => self.end_upload(id, outcome),
            None => self.send_upload(id),
        }
    }

    fn send_upload(&mut self, id: UploadId) {
        let Some(upload) = self.uploads.get_mut(&id) else { return };
        let body: Vec<Piece<B>> = upload.parts.iter_mut().filter_map(Option::take).collect();
        debug_assert_eq!(body.iter().map(Piece::len).sum::<usize>() as u64, upload.bytes);
        let work = match upload.kind.clone() {
            UploadKind::Put { key, metadata, condition, expires_s } => {
                Work::Put { key, body, metadata, condition, expires_s }
            }
            UploadKind::Part { key, upload_id, part_number } => {
                Work::UploadPart { key, upload_id, part_number, body }
            }
        };
        let token = self.io.register_pending(Pending::Upload(id));
        self.io.commands.push(Command::Job(Job { token, work }));
    }

    pub(crate) fn on_upload_done(&mut self, id: UploadId, outcome: StoreOutcome) {
        self.end_upload(id, outcome);
    }

    fn end_upload(&mut self, id: UploadId, outcome: StoreOutcome) {
        let Some(upload) = self.uploads.remove(&id) else { return };
        debug_assert!(upload.has_started);
        let load = self.upload_queue.active_uploads_like(&upload);
        load.count -= 1;
        load.bytes -= upload.bytes;
        self.report_upload_outcome(upload.requester, outcome);
    }

    fn report_upload_outcome(&mut self, requester: UploadRequester, outcome: StoreOutcome) {
        match requester {
            UploadRequester::Part(reply_to) => {
                self.send_control_reply(reply_to, &ControlReply::Part(outcome))
            }
            UploadRequester::Put(id, item) => {
                if let Some(task) = self.put_tasks.get_mut(&id) {
                    task.results[item] = Some(outcome);
                }
                self.reply_if_puts_done(id);
            }
        }
    }

    fn reply_if_puts_done(&mut self, id: u64) {
        if !self.put_tasks.get(&id).is_some_and(|t| t.results.iter().all(Option::is_some)) {
            return;
        }
        let Some(task) = self.put_tasks.remove(&id) else { return };
        let results = task.results.into_iter().flatten().collect();
        self.send_control_reply(task.reply_to, &ControlReply::Stored(results));
    }
}
