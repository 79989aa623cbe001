//! Handles CompleteMultipartUpload. The parts were written into an unnamed temporary file, each at
//! its expected offset in the object if possible (R129).
//!
//! This module validates the client's list of parts, stops all writes to the upload, and copies
//! each misplaced part to its correct offset. Then it links the file into the directory tree.

use crate::access::AccessRight;
use crate::error::from_client_error;
use crate::headers::{build_object_metadata, saturating_i64, to_s3_etag};
use crate::lock;
use crate::multipart::part_etag;
use crate::put::WritePreconditions;
use crate::sums::{ChecksumAlgorithm, ObjectChecksum, field, with_checksum};
use crate::tree::{OpenFile, S3RequestHandler};
use crate::uploads::{CompletedUpload, Upload, UploadedPart, no_such_upload};
use ebb_bucket::PART_BYTES_MIN;
use ebb_metaplane_protocol::object::Etag;
use futures::TryStreamExt;
use md5::{Digest, Md5};
use s3s::dto::{
    ChecksumType, CompleteMultipartUploadInput, CompleteMultipartUploadOutput, CompletedPart,
};
use s3s::{S3Error, S3Request, S3Result, s3_error};
use std::sync::Arc;
use std::time::Duration;

/// Maximum time for which CompleteMultipartUpload sends nothing. After this time the reply begins,
/// and white space keeps the connection alive until the result is known. Clients wait only a minute
/// for a byte, and copying parts or writing through to the bucket may take longer.
const KEEP_ALIVE_START_DELAY: Duration = Duration::from_secs(10);

/// The parts, checksum, size and preconditions that a CompleteMultipartUpload request declares.
struct UploadCompletionRequest {
    parts: Vec<CompletedPart>,
    checksum: Option<ObjectChecksum>,
    checksum_type: Option<ChecksumType>,
    object_size_bytes: Option<i64>,
    preconditions: WritePreconditions,
}

impl UploadCompletionRequest {
    /// Whether this request lists the parts of `completed`. Only then it repeats the request that
    /// has completed the upload, and may get the same reply.
    fn lists_parts_of(&self, completed: &CompletedUpload) -> bool {
        let attempts = self.parts.chunk_by(|a, b| a.part_number == b.part_number);
        let md5 = attempts.filter_map(<[_]>::last).try_fold(Md5::new(), |md5, part| {
            Some(md5.chain_update(hex::decode(part.e_tag.as_ref()?.value()).ok()?))
        });
        md5.is_some_and(|md5| <[u8; 16]>::from(md5.finalize()) == completed.etag.hash)
    }
}

/// Validates the client's list of parts. Returns these parts, and the etag and checksum of the
/// resulting object.
fn validate_parts(
    upload: &Upload,
    declared: &mut UploadCompletionRequest,
) -> S3Result<(Vec<UploadedPart>, CompletedUpload)> {
    let state = lock(&upload.state);
    state.check_no_write_has_failed()?;
    if !declared.parts.is_sorted_by(|a, b| a.part_number <= b.part_number) {
        return Err(s3_error!(InvalidPartOrder));
    }
    // Some clients list a part number once for each attempt to upload it. Keep only the last entry
    // of each number.
    declared.parts.reverse();
    declared.parts.dedup_by_key(|part| part.part_number);
    declared.parts.reverse();
    let mut parts = Vec::new();
    for listed in &mut declared.parts {
        let number = listed.part_number.unwrap_or(0);
        let part = u16::try_from(number).ok().and_then(|number| state.parts.get(&number));
        let is_same = |part: &&UploadedPart| {
            let UploadedPart { size_and_checksums, .. } = part;
            let is_other = |algorithm| {
                let own = size_and_checksums.checksum.as_ref();
                let own = own.filter(|sum| sum.algorithm == algorithm).map(|sum| &sum.base64_value);
                let claimed = field!(listed, algorithm).as_ref().filter(|text| !text.is_empty());
                claimed.is_some() && claimed != own
            };
            !ChecksumAlgorithm::ALL.into_iter().any(is_other)
                && listed
                    .e_tag
                    .as_ref()
                    .is_some_and(|etag| etag.weak_cmp(&part_etag(size_and_checksums)))
        };
        let why =
            || s3_error!(InvalidPart, "there is no part {number} with this etag and checksum");
        parts.push(part.filter(is_same).ok_or_else(why)?.clone());
    }
    if parts.iter().rev().skip(1).any(|part| part.size_and_checksums.size < PART_BYTES_MIN) {
        return Err(s3_error!(EntityTooSmall, "each part but the last must have 5 MiB"));
    }
    let size: u64 = parts.iter().map(|part| part.size_and_checksums.size).sum();
    if declared.object_size_bytes.is_some_and(|claimed| claimed != saturating_i64(size)) {
        return Err(s3_error!(InvalidRequest, "the parts have {size} bytes"));
    }
    let sums = parts.iter().map(|part| {
        Some((part.size_and_checksums.checksum.as_ref()?, part.size_and_checksums.size))
    });
    let sums: Option<Vec<_>> = sums.collect();
    // Some clients don't name a checksum algorithm in CreateMultipartUpload. Then use the algorithm
    // of the checksum in this CompleteMultipartUpload request.
    let late =
        declared.checksum.as_ref().map(|sum| (sum.algorithm, !sum.base64_value.contains('-')));
    let sum = upload.checksum_algorithm_and_is_full_object.or(late).zip(sums).and_then(
        |((algorithm, is_full_object), sums)| {
            let are_alike = sums.iter().all(|(sum, _)| sum.algorithm == algorithm);
            are_alike.then(|| ObjectChecksum::from_parts(algorithm, is_full_object, &sums))
        },
    );
    let bare = |sum: &ObjectChecksum| {
        (sum.algorithm, sum.base64_value.split('-').next().map(str::to_owned))
    };
    if declared
        .checksum
        .as_ref()
        .is_some_and(|claimed| Some(bare(claimed)) != sum.as_ref().map(bare))
    {
        return Err(s3_error!(BadDigest, "the parts do not match the object's checksum"));
    }
    if let (Some(claimed), Some(sum)) = (&declared.checksum_type, &sum)
        && claimed.as_str() != sum.checksum_type_name()
    {
        return Err(s3_error!(BadDigest, "the upload's checksum is {}", sum.checksum_type_name()));
    }
    let md5 =
        parts.iter().fold(Md5::new(), |md5, part| md5.chain_update(part.size_and_checksums.md5));
    let etag = Etag { hash: md5.finalize().into(), part_count: parts.len() as u16 };
    Ok((parts, CompletedUpload { etag, checksum: sum }))
}

impl S3RequestHandler {
    /// Returns a file that consists of exactly `parts`. The upload must no longer accept writes.
    ///
    /// The result is the upload's own file if the listed parts in that file are at their final
    /// offsets, and no part lies beyond the object's end. Only the parts from
    /// `misplaced_parts_file` are then copied into it. Otherwise all parts are copied into a new
    /// file.
    async fn assemble_parts_into_file(
        &self,
        upload: &Upload,
        parts: &[UploadedPart],
    ) -> S3Result<Arc<OpenFile>> {
        let mut size = 0;
        let mut offset = |part: &UploadedPart| {
            size += part.size_and_checksums.size;
            size - part.size_and_checksums.size
        };
        let parts: Vec<_> = parts.iter().map(|part| (offset(part), part)).collect();
        let is_in_place = lock(&upload.state).part_offset_allocator.in_place_file_end_offset
            <= size
            && parts.iter().all(|(at, part)| {
                part.location.is_in_misplaced_parts_file || part.location.file_offset == *at
            });
        let assembled_file = match is_in_place {
            true => Arc::clone(&upload.final_offset_parts_file),
            false => {
                self.create_object_tmpfile(&upload.path, &WritePreconditions::default()).await?
            }
        };
        for (mut at, UploadedPart { location: place, size_and_checksums, .. }) in parts {
            let from = match upload
                .misplaced_parts_file
                .get()
                .filter(|_| place.is_in_misplaced_parts_file)
            {
                Some(overflow_file) => overflow_file,
                None if is_in_place => continue,
                None => &upload.final_offset_parts_file,
            };
            let mut pieces = self.stream_file_range(
                from,
                place.file_offset..place.file_offset + size_and_checksums.size,
            );
            while let Some(piece) = pieces.try_next().await.map_err(from_client_error)? {
                self.write_to_file(&assembled_file, at, &piece).await.map_err(from_client_error)?;
                at += piece.len() as u64;
            }
        }
        Ok(assembled_file)
    }

    async fn assemble_and_publish_upload(
        self,
        id: String,
        upload: Arc<Upload>,
        mut declared: UploadCompletionRequest,
    ) -> S3Result<CompletedUpload> {
        let uploads = &self.gateway.uploads;
        let mut assembled_file = upload.completion_result_and_file.lock().await;
        if uploads.get(&id, &upload.target).is_err() {
            let completed = uploads.find_completed_upload(&id, &upload.target);
            return completed.filter(|c| declared.lists_parts_of(c)).ok_or_else(no_such_upload);
        }
        // An error up to and including the validation of the parts leaves the upload open and
        // unchanged.
        declared.preconditions.check_and_get_replace_condition(
            self.resolve_object_path(&upload.path, AccessRight::Write).await?.1.as_ref(),
        )?;
        let (parts, outcome) = {
            let mut is_open = upload.is_open.write().await;
            let chosen = validate_parts(&upload, &mut declared)?;
            *is_open = false;
            chosen
        };
        let file = match &*assembled_file {
            Some((before, file)) if *before == outcome => Arc::clone(file),
            Some(_) => {
                return Err(s3_error!(InvalidPart, "an earlier Complete listed other parts"));
            }
            None => {
                let assembled = self.assemble_parts_into_file(&upload, &parts).await;
                // If assembling the object fails, mark the upload as broken. Assembly copies
                // misplaced parts into the file that holds the other parts. So it may have
                // overwritten uploaded parts that this request didn't list, but that a retry might
                // list.
                assembled.inspect_err(|error| lock(&upload.state).record_failed_write(error))?
            }
        };
        *assembled_file = Some((outcome.clone(), Arc::clone(&file)));
        let sizes: Vec<_> = parts
            .iter()
            .map(|p| (p.size_and_checksums.size, p.size_and_checksums.checksum.as_ref()))
            .collect();
        let sizes: Vec<_> =
            sizes.into_iter().map(|(n, s)| (n, outcome.checksum.as_ref().and(s))).collect();
        let object = build_object_metadata(
            upload.headers.clone(),
            outcome.etag,
            outcome.checksum.as_ref(),
            &sizes,
        );
        match self.publish_object(&file, &object, &upload.path, &declared.preconditions).await {
            Ok(_) => uploads
                .remove_and_remember_result(&id, Some((upload.target.clone(), outcome.clone()))),
            Err(e) => {
                // After 404, 409 or 412 the upload stays open, and the client may try again. After
                // any other error the file may already be linked into the tree, and can't be linked
                // twice, so the upload ends.
                if !matches!(e.status_code().map(|s| s.as_u16()), Some(404 | 409 | 412)) {
                    uploads.remove_and_remember_result(&id, None);
                }
                return Err(e);
            }
        }
        Ok(outcome)
    }

    pub(crate) async fn complete_multipart_upload(
        self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> S3Result<CompleteMultipartUploadOutput> {
        let (algorithm, mut input) =
            (ChecksumAlgorithm::from_request_headers(&request.headers)?, request.input);
        let sum = algorithm.and_then(|algorithm| {
            Some(ObjectChecksum { algorithm, base64_value: field!(input, algorithm).take()? })
        });
        let parts = input.multipart_upload.and_then(|list| list.parts).unwrap_or_default();
        if parts.is_empty() {
            return Err(s3_error!(MalformedXML, "an upload needs at least one part"));
        }
        let preconditions =
            WritePreconditions { if_match: input.if_match, if_none_match: input.if_none_match };
        let declared = UploadCompletionRequest {
            parts,
            checksum: sum,
            checksum_type: input.checksum_type,
            object_size_bytes: input.mpu_object_size,
            preconditions,
        };
        let (id, target) = (input.upload_id, self.upload_target(&input.bucket, &input.key));
        let found = self.find_upload(&id, &input.bucket, &input.key).await;
        let reply = move |CompletedUpload { etag, checksum: sum }| {
            let output = CompleteMultipartUploadOutput {
                location: Some(format!("/{}/{}", input.bucket, input.key)),
                bucket: Some(input.bucket),
                key: Some(input.key),
                e_tag: Some(to_s3_etag(etag)),
                checksum_type: sum.as_ref().map(ObjectChecksum::checksum_type),
                ..Default::default()
            };
            with_checksum!(output, sum)
        };
        let upload = match found {
            Ok(upload) => upload,
            Err(e) if *e.code() != s3s::S3ErrorCode::NoSuchUpload => return Err(e),
            Err(e) => {
                let completed = self.gateway.uploads.find_completed_upload(&id, &target);
                return completed.filter(|c| declared.lists_parts_of(c)).map(reply).ok_or(e);
            }
        };
        // Complete the upload in a separate task, so that the work finishes even if the client
        // disconnects and the reply's body is dropped.
        let task = tokio::spawn(self.assemble_and_publish_upload(id, upload, declared));
        let mut finishing =
            Box::pin(async move { task.await.map_err(S3Error::internal_error)?.map(reply) });
        match tokio::time::timeout(KEEP_ALIVE_START_DELAY, &mut finishing).await {
            Ok(finished) => finished,
            Err(_) => {
                Ok(CompleteMultipartUploadOutput { future: Some(finishing), ..Default::default() })
            }
        }
    }
}
