//! Uploads or copies the parts of an S3 multipart upload (PROTOCOL R3–R10).
//!
//! Normally a part is one 16 MiB stripe of the file. S3 copies an unchanged stripe from the file's
//! old object. A changed stripe is uploaded by the data node that holds it.
//!
//! S3 allows 10,000 parts, so above 156 GiB a part has several stripes, which are on different data
//! nodes. If such a part has changed, the nodes first upload its stripes into a temporary object.
//! S3 then copies that object into the part. So each byte still leaves its data node only once.
//!
//! If the S3 server can't copy parts, the leader downloads their bytes and uploads them again
//! (R147). Google Cloud Storage copies only whole objects, so there an unchanged file is one part.
//!
//! **R216 Each primary has a queue of its own**, for the parts of a file and for the PUTs of a
//! flush batch. The limits on large files in a flush are counted for each node. The leader's own
//! requests follow the setting `concurrency`. A node's part carries a CRC-32C in place of an MD5,
//! if the probe has seen S3 refuse a wrong one (I10). *Prevents*: eight parts that wait for one
//! slow node stop all other nodes. A file uploads at the same speed on 2 nodes and on 100. MD5
//! takes most of a node's processor time.
//!
//! `tests/e2e/transfers.py` and `tests/scripted/tests/it/operations` test this rule.

use super::Flusher;
use super::store::object_length_of;
use super::uploads::{OpenMultipartUpload, TEMPORARY_OBJECT_PREFIX};
use crate::nodes::cores;
use crate::nodes::seal::SealedGenerationRanges;
use ebb_bucket::{ErrorKind, Etag, Metadata, Part, SSE_HEADER, WritePrecondition};
use ebb_dataplane_protocol::control::{ControlReply, ControlRequest, S3UploadOutcome, UploadPart};
use ebb_dataplane_protocol::{BackingObject, ClusterMap, CoreRef, STRIPE_BYTES, StripeIndex};
use ebb_metaplane_protocol::flush::ObjectUploadPlan;
use futures::{StreamExt, TryStreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Instant;

/// Maximum number of parts of one multipart upload that are requested from one core at once. That
/// is one more than a core has memory for, so that its next part is always waiting.
const PARTS_PER_CORE_MAX: usize = 13;
/// The cores of a file share this many requests for parts, but each core gets at least one.
const PARTS_PER_FILE_MAX: usize = 256;
/// Maximum number of parts of one multipart upload that S3 copies at once.
pub(super) const PART_COPIES_IN_FLIGHT_MAX: usize = 8;
/// Maximum number of temporary objects for parts of several stripes, of all files together.
pub(super) const TEMPORARY_OBJECTS_MAX: usize = 1024;
/// Maximum number of attempts to send one part. A retry is safe, because S3 replaces an earlier
/// part with the same number.
const PART_ATTEMPTS_MAX: usize = 3;

/// Maximum number of bytes of parts that the leader has downloaded from S3 and not yet uploaded
/// again.
pub(super) const LEADER_PART_COPY_MEMORY_BYTES_MAX: usize = 128 << 20;

// A multipart upload computes one list of checksums for each 16 MiB stripe of the file. Readers
// expect one list for each `CHECKSUMMED_PART_BYTES` of the object. So the two sizes must be equal.
const _: () = assert!(STRIPE_BYTES == ebb_bucket::CHECKSUMMED_PART_BYTES);

/// The CRC-32C checksums of an S3 object's data, as one list for each 16 MiB stripe of the object.
/// A list is empty if its checksums are unknown.
pub(super) type StripeChecksums = Vec<Vec<u32>>;

/// The number of a part, and the indexes of its stripes.
type NumberedPart = (u32, Range<u32>);
type PartResult = Result<(Part, StripeChecksums), S3UploadOutcome>;

/// Describes where a multipart upload gets each 16 MiB stripe of the file. Unchanged stripes are
/// copied from the file's old S3 object, and changed stripes come from the data nodes.
pub(super) struct MultipartUploadSource<'a> {
    plan: &'a ObjectUploadPlan,
    map: &'a ClusterMap,
    /// The indexes of the file's 16 MiB stripes that have unflushed writes.
    dirty_stripes: BTreeSet<u32>,
    /// The headers that give a temporary object the encryption of the file's object.
    encryption: Metadata,
}

impl<'a> MultipartUploadSource<'a> {
    pub(super) fn new(
        plan: &'a ObjectUploadPlan,
        sealed: &SealedGenerationRanges,
        map: &'a ClusterMap,
    ) -> Self {
        let extents = sealed.dirty_byte_ranges.iter().filter(|e| e.start < e.end);
        let dirty = extents
            .flat_map(|e| (e.start / STRIPE_BYTES) as u32..StripeIndex::count_for_bytes(e.end));
        Self { plan, map, dirty_stripes: dirty.collect(), encryption: Metadata::new() }
    }

    pub(super) fn with_encryption_of(self, mut metadata: Metadata) -> Self {
        metadata.retain(|name, _| name.starts_with(SSE_HEADER));
        Self { encryption: metadata, ..self }
    }

    fn byte_range_of(&self, stripes: &Range<u32>) -> Range<u64> {
        StripeIndex(stripes.start).start_offset()
            ..StripeIndex(stripes.end).start_offset().min(self.plan.attr.size)
    }

    /// Returns the existing S3 object from which these stripes can be copied. Returns `None` if a
    /// stripe is dirty, or the object doesn't have all their bytes.
    fn copyable_object_for(&self, stripes: &Range<u32>) -> Option<&'a BackingObject> {
        let is_clean = self.dirty_stripes.range(stripes.clone()).next().is_none();
        let backing_object = self
            .plan
            .layout_before_flush
            .backing_object
            .as_ref()
            .filter(|_| self.plan.is_nonempty_non_inline_file());
        backing_object.filter(|backing_object| {
            is_clean && self.byte_range_of(stripes).end <= backing_object.valid_bytes()
        })
    }

    /// Whether the file has exactly the bytes of its existing object.
    fn is_unchanged(&self) -> bool {
        let size = self.plan.attr.size;
        let object = self.copyable_object_for(&(0..StripeIndex::count_for_bytes(size)));
        object.is_some_and(|object| object.length == size)
    }

    /// Sorts parts, each a range of stripes with its number, into one queue for each primary, and
    /// one for the copies. Returns each queue with the number of its parts that may run at once.
    fn part_queues(
        &self,
        parts: impl Iterator<Item = Range<u32>>,
    ) -> Vec<(Vec<NumberedPart>, usize)> {
        let mut queues: BTreeMap<Option<CoreRef>, Vec<NumberedPart>> = BTreeMap::new();
        for (stripes, number) in parts.zip(1..) {
            let primary =
                cores::primary_of_stripe(self.map, self.plan.inode, StripeIndex(stripes.start));
            let uploader = primary.filter(|_| self.copyable_object_for(&stripes).is_none());
            queues.entry(uploader).or_default().push((number, stripes));
        }
        let per_core = (PARTS_PER_FILE_MAX / queues.len().max(1)).clamp(1, PARTS_PER_CORE_MAX);
        let limit_of =
            |uploader: Option<CoreRef>| uploader.map_or(PART_COPIES_IN_FLIGHT_MAX, |_| per_core);
        queues.into_iter().map(|(uploader, parts)| (parts, limit_of(uploader))).collect()
    }
}

/// The source of an UploadPartCopy request: an existing S3 object, and the byte range to copy from
/// it.
pub(super) struct CopySource<'a> {
    pub(super) key: &'a str,
    /// The etag that the source object must have. `None` if the source is a temporary object that
    /// this flush has written, because such an object never changes.
    pub(super) etag: Option<&'a Etag>,
    /// The size of the whole source object, in bytes.
    pub(super) object_bytes: u64,
    pub(super) byte_range: Range<u64>,
}

/// Divides an object of `length` bytes into at most `parts_max` upload parts. Each part is a whole
/// number of 16 MiB stripes, and is returned as a range of stripe indexes.
fn stripe_range_of_each_part(length: u64, parts_max: u32) -> impl Iterator<Item = Range<u32>> {
    let stripes = StripeIndex::count_for_bytes(length).max(1);
    let each = stripes.div_ceil(parts_max.max(1));
    (0..stripes.div_ceil(each)).map(move |part| part * each..stripes.min((part + 1) * each))
}

/// Sends the request for a part, and retries it after a transient failure.
async fn send_part_with_retries<F>(
    number: u32,
    send: impl Fn() -> F,
) -> Result<Part, S3UploadOutcome>
where
    F: Future<Output = S3UploadOutcome>,
{
    let mut why = String::new();
    for _ in 0..PART_ATTEMPTS_MAX {
        why = match send().await {
            S3UploadOutcome::Stored { etag, crcs } => {
                return Ok(Part { number, etag: Etag::new(etag), crcs });
            }
            S3UploadOutcome::Ambiguous => "the reply to a part was lost".into(),
            S3UploadOutcome::Failed(why) => why,
            other => return Err(other),
        };
    }
    Err(S3UploadOutcome::Failed(why))
}

impl Flusher {
    /// Uploads or copies all parts of a multipart upload. Returns the parts in order, and a list of
    /// checksums for each 16 MiB of the object.
    pub(super) async fn upload_parts(
        &self,
        source: &MultipartUploadSource<'_>,
        upload: &OpenMultipartUpload<'_>,
    ) -> Result<(Vec<Part>, StripeChecksums), S3UploadOutcome> {
        let length = object_length_of(source.plan);
        let bucket = self.bucket_of(upload.key());
        let is_one_copy =
            bucket.config().store.copies_any_object_as_one_part() && source.is_unchanged();
        let parts_max = if is_one_copy { 1 } else { bucket.config().parts_max };
        let parts = stripe_range_of_each_part(length, parts_max);
        let mut running = futures::stream::SelectAll::new();
        for (queue, limit) in source.part_queues(parts) {
            let queue = futures::stream::iter(queue)
                .map(|(number, stripes)| self.upload_or_copy_part(source, upload, number, stripes));
            running.push(queue.buffer_unordered(limit).boxed());
        }
        let mut parts = Vec::new();
        while let Some(part) = running.next().await {
            parts.push(part?);
            self.record_upload_progress(source.plan);
        }
        parts.sort_by_key(|(part, _)| part.number);
        let (parts, sums): (Vec<Part>, Vec<StripeChecksums>) = parts.into_iter().unzip();
        Ok((parts, sums.into_iter().flatten().collect()))
    }

    async fn upload_or_copy_part(
        &self,
        source: &MultipartUploadSource<'_>,
        upload: &OpenMultipartUpload<'_>,
        number: u32,
        stripes: Range<u32>,
    ) -> PartResult {
        if stripes.len() == 1 {
            return self
                .make_part_from_single_stripe(source, upload, number, StripeIndex(stripes.start))
                .await;
        }
        if let Some(copied) =
            self.try_copy_part_from_backing_object(source, upload, number, &stripes).await?
        {
            return Ok(copied);
        }
        let bytes = source.byte_range_of(&stripes);
        let _permit = self.flush_tracker.temporary_object_permits.acquire().await;
        let (staged, sums) =
            self.upload_temporary_object(source, stripes.map(StripeIndex).collect(), 1).await?;
        let length = bytes.end - bytes.start;
        let from = CopySource {
            key: staged.key(),
            etag: None,
            object_bytes: length,
            byte_range: 0..length,
        };
        let copied = self.copy_part(upload, number, from).await;
        self.clean_up_multipart_upload(staged, true).await;
        match copied {
            Err(S3UploadOutcome::ConditionFailed) => {
                Err(S3UploadOutcome::Failed("another program deleted a staged object".into()))
            }
            copied => Ok((copied?, sums)),
        }
    }

    /// Uploads the given 16 MiB stripes of a file into a temporary S3 object, `in_flight` stripes
    /// at a time. To delete the object, the caller must pass the returned upload to
    /// [`Self::clean_up_multipart_upload`].
    ///
    /// The key is random and is written once, so a copy from the object needs no If-Match
    /// precondition. SeaweedFS would refuse that precondition, even with the etag that it returned
    /// on completion.
    pub(super) async fn upload_temporary_object(
        &self,
        source: &MultipartUploadSource<'_>,
        stripes: Vec<StripeIndex>,
        in_flight: usize,
    ) -> Result<(OpenMultipartUpload<'_>, StripeChecksums), S3UploadOutcome> {
        let key = format!("{TEMPORARY_OBJECT_PREFIX}{:032x}", ebb_voter::random_u128());
        let bucket = self.bucket_of(&source.plan.key);
        let key = bucket.id().qualify_key(&key);
        let upload = self.begin_multipart_upload(&key, &source.encryption).await?;
        let fill = async {
            let (parts, sums): (Vec<Part>, Vec<StripeChecksums>) =
                futures::stream::iter(Vec::from_iter(stripes.into_iter().zip(1..)))
                    .map(|(stripe_index, number)| {
                        self.make_part_from_single_stripe(source, &upload, number, stripe_index)
                    })
                    .buffered(in_flight)
                    .inspect_ok(|_| self.record_upload_progress(source.plan))
                    .try_collect()
                    .await?;
            let done =
                bucket.complete_multipart(&key, &upload.id, &parts, &WritePrecondition::None).await;
            done.map_err(|e| e.to_outcome_before_upload_sent())?;
            Ok(sums.into_iter().flatten().collect())
        };
        match fill.await {
            Ok(sums) => Ok((upload, sums)),
            Err(outcome) => {
                self.clean_up_multipart_upload(upload, false).await;
                Err(outcome)
            }
        }
    }

    /// Copies a byte range of an existing object into a part of `upload`. Fails with
    /// `ConditionFailed` if the source object has changed.
    pub(super) async fn copy_part(
        &self,
        upload: &OpenMultipartUpload<'_>,
        number: u32,
        from: CopySource<'_>,
    ) -> Result<Part, S3UploadOutcome> {
        let bucket = self.bucket_of(upload.key());
        let s3_capabilities = bucket.probed_capabilities();
        let is_whole = from.byte_range == (0..from.object_bytes);
        // The probe tries only a range.
        let is_whole_copy = is_whole && bucket.config().store.copies_any_object_as_one_part();
        let is_copied_by_store = s3_capabilities.part_copy || is_whole_copy;
        let condition = from.etag.filter(|_| s3_capabilities.part_copy_if_match || is_whole_copy);
        let copy = || async {
            if !is_copied_by_store {
                return self.copy_part_through_leader(upload, number, &from).await;
            }
            let range = (!is_whole).then(|| from.byte_range.clone());
            let (to, id) = (upload.key(), &upload.id);
            let copied = bucket.upload_part_copy(to, id, number, from.key, condition, range).await;
            super::store::to_upload_outcome(copied.map(|part| part.etag))
        };
        let copied = send_part_with_retries(number, copy).await;
        // Verify with a HEAD that the source object still has the expected etag. That isn't needed
        // if S3 has enforced If-Match on the copy, or if the leader has downloaded the bytes
        // successfully. After a failed copy, the HEAD also shows whether a shorter object has
        // replaced the source.
        let is_checked = condition.is_some() || !is_copied_by_store && copied.is_ok();
        if let Some(etag) = from.etag.filter(|_| !is_checked) {
            let found = self
                .bucket_manager
                .head_object_confirming_404(from.key)
                .await
                .map_err(|e| e.to_outcome_before_upload_sent())?;
            if found.is_none_or(|info| info.etag != *etag) {
                return Err(S3UploadOutcome::ConditionFailed);
            }
        }
        copied
    }

    /// Makes one attempt to copy a part through the leader's memory: downloads the bytes and
    /// uploads them. This is for S3 servers that can't copy parts.
    async fn copy_part_through_leader(
        &self,
        upload: &OpenMultipartUpload<'_>,
        number: u32,
        from: &CopySource<'_>,
    ) -> S3UploadOutcome {
        // A part that lands late changes no object, so its upload may be dropped.
        let copy = Box::pin(self.download_and_upload_part(upload, number, from));
        let copied =
            self.bucket_manager.run_unless_giving_way(&self.bucket_of(upload.key()), copy).await;
        copied.unwrap_or_else(S3UploadOutcome::Failed)
    }

    async fn download_and_upload_part(
        &self,
        upload: &OpenMultipartUpload<'_>,
        number: u32,
        from: &CopySource<'_>,
    ) -> S3UploadOutcome {
        let length = (from.byte_range.end - from.byte_range.start) as usize;
        if length > LEADER_PART_COPY_MEMORY_BYTES_MAX {
            let why = "the S3 server lacks UploadPartCopy, which a file of this size needs";
            return S3UploadOutcome::Refused(why.into());
        }
        let _memory =
            self.flush_tracker.leader_part_copy_memory_permits.acquire_many(length as u32).await;
        let (bucket, mut body) = (self.bucket_of(upload.key()), Vec::with_capacity(length));
        let take = |at, piece: &[u8]| {
            body.truncate(at);
            body.extend_from_slice(piece);
        };
        let read = bucket.read_verified_range(
            from.key,
            from.etag,
            from.byte_range.clone(),
            Some(from.object_bytes),
            take,
        );
        match read.await {
            Ok(bytes) if bytes == length as u64 => {}
            Ok(bytes) => {
                return S3UploadOutcome::Failed(format!("S3 sent {bytes} of {length} bytes"));
            }
            Err(e) if e.kind == ErrorKind::Corrupt => {
                return S3UploadOutcome::Damaged(e.to_string());
            }
            Err(e) => return e.to_upload_outcome(),
        }
        let sent = bucket.upload_part(upload.key(), &upload.id, number, body).await;
        super::store::to_upload_outcome(sent.map(|part| part.etag))
    }

    /// Fills a part with a server-side copy of the given 16 MiB stripes from the file's existing S3
    /// object. Returns `None` if a stripe has unflushed writes, or if the object lacks some of the
    /// bytes or has changed. The caller then asks the data nodes, which may still have the bytes in
    /// their caches.
    async fn try_copy_part_from_backing_object(
        &self,
        source: &MultipartUploadSource<'_>,
        upload: &OpenMultipartUpload<'_>,
        number: u32,
        stripes: &Range<u32>,
    ) -> Result<Option<(Part, StripeChecksums)>, S3UploadOutcome> {
        let Some(backing_object) = source.copyable_object_for(stripes) else { return Ok(None) };
        let (bytes, etag) = (source.byte_range_of(stripes), Etag::new(&backing_object.etag));
        let from = CopySource {
            key: &backing_object.key,
            etag: Some(&etag),
            object_bytes: backing_object.length,
            byte_range: bytes.clone(),
        };
        let part = match self.copy_part(upload, number, from).await {
            Err(S3UploadOutcome::ConditionFailed) => return Ok(None),
            part => part?,
        };
        let mut sums = StripeChecksums::new();
        for start in bytes.clone().step_by(STRIPE_BYTES as usize) {
            // The old object's checksums for this stripe can be reused only if the whole stripe is
            // copied. If the file was truncated within the stripe, they also cover bytes that the
            // new object lacks.
            let is_same = bytes.end == backing_object.length || start + STRIPE_BYTES <= bytes.end;
            sums.push(match is_same && backing_object.length > STRIPE_BYTES {
                true => {
                    self.bucket_of(&backing_object.key)
                        .part_checksums(&backing_object.key, &etag, backing_object.length, start)
                        .await
                }
                false => Vec::new(),
            });
        }
        Ok(Some((part, sums)))
    }

    /// Makes an upload part from one 16 MiB stripe of the file. If the stripe is unchanged, S3
    /// copies it from the file's old object. Otherwise its bytes are uploaded.
    async fn make_part_from_single_stripe(
        &self,
        source: &MultipartUploadSource<'_>,
        upload: &OpenMultipartUpload<'_>,
        number: u32,
        stripe_index: StripeIndex,
    ) -> PartResult {
        if let Some(copied) = self
            .try_copy_part_from_backing_object(
                source,
                upload,
                number,
                &(stripe_index.0..stripe_index.0 + 1),
            )
            .await?
        {
            return Ok(copied);
        }
        match send_part_with_retries(number, || {
            self.upload_stripe_as_part(source, upload, number, stripe_index)
        })
        .await
        {
            Ok(mut part) => {
                let crcs = std::mem::take(&mut part.crcs);
                Ok((part, vec![crcs]))
            }
            Err(S3UploadOutcome::ConditionFailed) => {
                Err(S3UploadOutcome::Failed("another program aborted the upload".into()))
            }
            // `NotSealed` means that the data node wasn't told about this flush. That is expected,
            // because this 16 MiB range of the file has no unflushed writes. The node was asked for
            // the bytes only because the copy from the file's old S3 object failed. So report the
            // real cause: the old object is gone.
            Err(S3UploadOutcome::NotSealed) if !source.dirty_stripes.contains(&stripe_index.0) => {
                Err(S3UploadOutcome::BaseGone)
            }
            Err(other) => Err(other),
        }
    }

    /// Makes one attempt to upload a 16 MiB stripe of a file as a part. Normally the stripe's
    /// primary sends the bytes to S3.
    ///
    /// The leader sends them itself in two cases: the metadata server holds the content inline, or
    /// the stripe is a hole and currently has no primary.
    async fn upload_stripe_as_part(
        &self,
        source: &MultipartUploadSource<'_>,
        upload: &OpenMultipartUpload<'_>,
        number: u32,
        stripe_index: StripeIndex,
    ) -> S3UploadOutcome {
        let MultipartUploadSource { plan, map, .. } = *source;
        let bytes = source.byte_range_of(&(stripe_index.0..stripe_index.0 + 1));
        let part_bytes = (bytes.end - bytes.start) as u32;
        let is_hole = !source.dirty_stripes.contains(&stripe_index.0)
            && plan.layout_before_flush.object_or_inline_valid_bytes() <= bytes.start;
        let body = match cores::primary_of_stripe(map, plan.inode, stripe_index) {
            _ if !plan.is_nonempty_non_inline_file() => {
                plan.inline_body.clone().unwrap_or_default()
            }
            Some(core) => {
                let request = ControlRequest::UploadPart(UploadPart {
                    inode: plan.inode,
                    sealed_generation: plan.write_generation,
                    read_access_grant: self.sign_read_grant_for_upload(plan, map),
                    s3_key: upload.key().to_owned(),
                    upload_id: upload.id.as_str().to_owned(),
                    part_number: number,
                    stripe: stripe_index,
                    part_bytes,
                    uses_crc32c: self.capabilities_at(upload.key()).part_crc32c,
                });
                let (connections, begun) = (&self.node_manager.core_connections, Instant::now());
                let reply = connections.send_transfer_rpc_with_keepalive(map, core, &request).await;
                let outcome = cores::unpack_reply(core, reply, ControlReply::into_part);
                if let Ok(S3UploadOutcome::Stored { .. }) = outcome {
                    self.record_upload_speed(part_bytes.into(), begun.elapsed());
                }
                return outcome.unwrap_or_else(|e| S3UploadOutcome::Failed(e.to_string()));
            }
            // The stripe is a hole and has no primary, so the leader uploads the zeros itself. A
            // primary can be missing while the cluster scales down to zero nodes, because placement
            // groups without dirty data lose their node first.
            None if is_hole => vec![0; part_bytes as usize],
            None => return self.request_data_node_start(plan.inode),
        };
        let sent =
            self.bucket_of(upload.key()).upload_part(upload.key(), &upload.id, number, body).await;
        match sent {
            Ok(Part { etag, crcs, .. }) => S3UploadOutcome::Stored { etag: etag.to_string(), crcs },
            Err(e) => e.to_upload_outcome(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::FILE_BYTES_MAX;

    #[test]
    fn the_parts_of_any_file_fit_the_limits_of_s3_and_have_each_stripe_once() {
        let limit = 10_000 * STRIPE_BYTES;
        for length in [0, 1, STRIPE_BYTES + 1, limit, limit + 1, 1 << 40, FILE_BYTES_MAX] {
            let parts: Vec<_> = stripe_range_of_each_part(length, 10_000).collect();
            assert!(parts.len() <= 10_000 && parts[0].len() as u64 * STRIPE_BYTES <= 5 << 30);
            assert!(
                parts.iter().cloned().flatten().eq(0..StripeIndex::count_for_bytes(length).max(1))
            );
            assert_eq!(parts[0].len() == 1, length <= limit);
        }
    }
}
