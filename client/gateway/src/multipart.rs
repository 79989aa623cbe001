//! Handles the requests of a multipart upload (R129), except CompleteMultipartUpload, which is in
//! [`crate::complete`].

use crate::access::AccessRight;
use crate::error::from_client_error;
use crate::headers::{self, saturating_i64, timestamp, to_s3_etag};
use crate::listings::{OptionalUrlEncoder, list_query, page_size};
use crate::put::WritePreconditions;
use crate::receive::{IncomingContent, VerifiedSizeAndChecksums, source_conditions};
use crate::sums::{ChecksumAlgorithm, with_checksum};
use crate::tree::{OpenFile, S3RequestHandler};
use crate::upload_lists::{ListedUpload, MergedUploadListCursor, UploadPageRequest};
use crate::uploads::{Upload, UploadTarget, UploadedPart, no_such_upload};
use crate::{lock, peers, query};
use ebb_bucket::{PART_BYTES_MIN, PART_NUMBER_MAX};
use ebb_metaplane_protocol::object::Etag;
use s3s::dto::{self, *};
use s3s::{S3Request, S3Result, s3_error};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// How long the upload of a later part waits to learn the length of part 1, from which the later
/// part's file offset is computed. Clients send the first parts concurrently, so part 1 may arrive
/// second.
const WAIT_FOR_FIRST_PART_TIMEOUT: Duration = Duration::from_millis(250);

pub(crate) fn part_etag(part: &VerifiedSizeAndChecksums) -> ETag {
    to_s3_etag(Etag { hash: part.md5, part_count: 0 })
}

/// Parses the range `bytes=FIRST-LAST` of an UploadPartCopy whose source has `size` bytes. No range
/// means the whole source.
fn parse_copy_source_range(text: Option<&str>, size: u64) -> S3Result<std::ops::Range<u64>> {
    match text.map(Range::parse) {
        None => Ok(0..size),
        Some(Ok(Range::Int { first, last: Some(last) })) if last < size => Ok(first..last + 1),
        Some(Ok(Range::Int { last: Some(_), .. })) => {
            Err(s3_error!(InvalidRange, "the source has {size} bytes"))
        }
        Some(_) => Err(s3_error!(InvalidArgument, "the range of a copy is bytes=FIRST-LAST")),
    }
}

impl Upload {
    /// Runs `write`, a write to one of the multipart upload's files, unless the upload is being
    /// completed or aborted.
    ///
    /// A failure marks the whole upload as broken, because the lost bytes may belong to any part.
    /// Parts share a file, and the client library reports a failed buffered write only once,
    /// possibly to the writer of another part.
    async fn run_write_if_upload_is_open(
        &self,
        write: impl Future<Output = ebb_client::Result<()>>,
    ) -> S3Result<()> {
        let is_open = self.is_open.read().await;
        lock(&self.state).check_no_write_has_failed()?;
        if !*is_open {
            return Err(no_such_upload());
        }
        let written = write.await.map_err(from_client_error);
        written.inspect_err(|error| lock(&self.state).record_failed_write(error))
    }

    /// Returns the stride: the distance in bytes between the file offsets of consecutive parts of
    /// the multipart upload. Returns `None` if the stride is not known yet.
    ///
    /// The stride is normally the length of part 1, so other parts wait briefly for part 1 to
    /// begin. After that wait, this part's `length` becomes the stride, unless the part is so small
    /// that it must be the last.
    async fn determine_expected_part_bytes(&self, number: u16, length: u64) -> Option<u64> {
        if number > 1 {
            let mut stride = self.expected_part_bytes.subscribe();
            let _ =
                tokio::time::timeout(WAIT_FOR_FIRST_PART_TIMEOUT, stride.wait_for(Option::is_some))
                    .await;
        }
        if number == 1 || length >= PART_BYTES_MIN {
            self.expected_part_bytes.send_modify(|stride| *stride = stride.or(Some(length)));
        }
        *self.expected_part_bytes.borrow()
    }
}

impl S3RequestHandler {
    pub(crate) fn upload_target(&self, bucket: &str, key: &str) -> UploadTarget {
        UploadTarget { user: self.caller.name.clone(), bucket: bucket.into(), key: key.into() }
    }

    /// Fails unless the caller has `right` in the folder of `key`. The key need not exist.
    async fn check_right_for_key(
        &self,
        bucket: &str,
        key: &str,
        right: AccessRight,
    ) -> S3Result<()> {
        let path = self.key_to_path(bucket, key)?;
        let (folders, _) = path.parents_and_name();
        self.resolve_folders(folders, path.bucket_component_count, right).await.map(drop)
    }

    /// Finds the caller's multipart upload with this id. Fails if the caller no longer has the
    /// right to write the upload's object.
    pub(crate) async fn find_upload(
        &self,
        id: &str,
        bucket: &str,
        key: &str,
    ) -> S3Result<Arc<Upload>> {
        self.check_right_for_key(bucket, key, AccessRight::Write).await?;
        self.gateway.uploads.get(id, &self.upload_target(bucket, key))
    }

    pub(crate) async fn create_upload(
        &self,
        mut request: S3Request<CreateMultipartUploadInput>,
    ) -> S3Result<CreateMultipartUploadOutput> {
        query::add_amz_parameters(&request.uri, &mut request.headers)?;
        let (headers, input) = (headers::headers_to_store(&request.headers)?, request.input);
        let path = self.key_to_path(&input.bucket, &input.key)?;
        self.gateway.check_encryption(&request.headers, &path).await?;
        if path.is_dir_marker {
            return Err(s3_error!(InvalidRequest, "a key that ends in / can have no bytes"));
        }
        let algorithm =
            input.checksum_algorithm.as_ref().map(|a| ChecksumAlgorithm::from_name(a.as_str()));
        let algorithm = algorithm.transpose()?;
        let is_full_object = match &input.checksum_type {
            Some(kind) => kind.as_str() == ChecksumType::FULL_OBJECT,
            None => algorithm == Some(ChecksumAlgorithm::Crc64Nvme),
        };
        if is_full_object && algorithm.and_then(ChecksumAlgorithm::crc_and_width_bytes).is_none() {
            return Err(s3_error!(InvalidRequest, "FULL_OBJECT needs a CRC"));
        }
        let upload = Upload {
            target: self.upload_target(&input.bucket, &input.key),
            caller: self.caller.clone(),
            final_offset_parts_file: self
                .create_object_tmpfile(&path, &WritePreconditions::default())
                .await?,
            path,
            headers,
            checksum_algorithm_and_is_full_object: algorithm
                .map(|algorithm| (algorithm, is_full_object)),
            initiated_at: SystemTime::now(),
            misplaced_parts_file: Default::default(),
            expected_part_bytes: Default::default(),
            is_open: true.into(),
            state: Default::default(),
            completion_result_and_file: Default::default(),
        };
        let id = peers::new_upload_id(
            &self.gateway.cluster_key,
            self.gateway.uploads.own_peer_address,
            &self.caller.name,
        )?;
        self.gateway.uploads.add(id.clone(), upload)?;
        let kind = if is_full_object { ChecksumType::FULL_OBJECT } else { ChecksumType::COMPOSITE };
        Ok(CreateMultipartUploadOutput {
            bucket: Some(input.bucket),
            key: Some(input.key),
            upload_id: Some(id),
            checksum_algorithm: input.checksum_algorithm,
            checksum_type: algorithm.map(|_| ChecksumType::from_static(kind)),
            ..Default::default()
        })
    }

    /// Writes a part. If two requests write the same part number, the one that ends last wins.
    async fn write_part(
        &self,
        id: &str,
        upload: &Upload,
        number: i32,
        mut source: IncomingContent,
    ) -> S3Result<VerifiedSizeAndChecksums> {
        let number = u16::try_from(number).ok();
        let number = number.filter(|number| (1..=PART_NUMBER_MAX).contains(&u32::from(*number)));
        let number = number.ok_or_else(|| s3_error!(InvalidArgument, "parts are 1 to 10,000"))?;
        let length = source.declared_size_bytes.ok_or_else(|| s3_error!(MissingContentLength))?;
        if let Some((algorithm, _)) = upload.checksum_algorithm_and_is_full_object
            && *source.checksum_algorithm.get_or_insert(algorithm) != algorithm
        {
            return Err(s3_error!(InvalidRequest, "the upload's checksum is {}", algorithm.name()));
        }
        self.gateway.uploads.reserve_part_slot(id)?;
        let expected_part_bytes = upload.determine_expected_part_bytes(number, length).await;
        let location = lock(&upload.state).part_offset_allocator.assign_file_and_offset(
            number,
            length,
            expected_part_bytes,
        );
        let file: &OpenFile = match location.is_in_misplaced_parts_file {
            true => {
                let any = WritePreconditions::default();
                upload
                    .misplaced_parts_file
                    .get_or_try_init(|| self.create_object_tmpfile(&upload.path, &any))
                    .await?
            }
            false => &upload.final_offset_parts_file,
        };
        while let Some((at, piece)) = source.next_offset_and_bytes().await? {
            // Check the rights outside of `run_write_if_upload_is_open`, where any failure would
            // mark the upload as broken. After a token expires, the user may continue the upload
            // with a new token.
            self.recheck_rights().await.map_err(from_client_error)?;
            upload
                .run_write_if_upload_is_open(self.fs.write(
                    file.handle,
                    location.file_offset + at,
                    &piece,
                ))
                .await?;
        }
        let received = source.verify_size_and_checksums()?;
        self.find_upload(id, &upload.target.bucket, &upload.target.key).await?;
        let durable = async {
            // `fsync` also commits the file's size, so that the part counts in its volume's quota.
            self.fs.fsync(file.handle).await?;
            let part = UploadedPart {
                location,
                size_and_checksums: received.clone(),
                uploaded_at: SystemTime::now(),
            };
            lock(&upload.state).parts.insert(number, part);
            Ok(())
        };
        upload.run_write_if_upload_is_open(durable).await.map(|()| received)
    }

    pub(crate) async fn put_part(
        &self,
        mut request: S3Request<UploadPartInput>,
    ) -> S3Result<UploadPartOutput> {
        let body = request.input.body.take();
        let (source, input) = (IncomingContent::from_request_body(&request, body)?, request.input);
        let upload = self.find_upload(&input.upload_id, &input.bucket, &input.key).await?;
        let part = self.write_part(&input.upload_id, &upload, input.part_number, source).await?;
        let output = UploadPartOutput { e_tag: Some(part_etag(&part)), ..Default::default() };
        Ok(with_checksum!(output, part.checksum))
    }

    pub(crate) async fn copy_part(
        &self,
        request: S3Request<UploadPartCopyInput>,
    ) -> S3Result<UploadPartCopyOutput> {
        let input = &request.input;
        let upload = self.find_upload(&input.upload_id, &input.bucket, &input.key).await?;
        let (_, object) =
            self.open_copy_source(&request.headers, source_conditions!(input)).await?;
        let range = parse_copy_source_range(input.copy_source_range.as_deref(), object.size)?;
        let source = IncomingContent::from_copy_source(
            self.stream_object_range(&object, range.clone()),
            range.end - range.start,
        )?;
        let part = self.write_part(&input.upload_id, &upload, input.part_number, source).await?;
        let result = CopyPartResult {
            e_tag: Some(part_etag(&part)),
            last_modified: Some(timestamp(object.attr.mtime)),
            ..Default::default()
        };
        let copy_part_result = Some(with_checksum!(result, part.checksum));
        Ok(UploadPartCopyOutput { copy_part_result, ..Default::default() })
    }

    pub(crate) async fn abort_upload(&self, input: AbortMultipartUploadInput) -> S3Result<()> {
        let upload = self.find_upload(&input.upload_id, &input.bucket, &input.key).await?;
        let begun_s = time::OffsetDateTime::from(upload.initiated_at).unix_timestamp();
        let wanted = input.if_match_initiated_time.map(time::OffsetDateTime::from);
        if wanted.is_some_and(|wanted| wanted.unix_timestamp() != begun_s) {
            return Err(s3_error!(PreconditionFailed, "the upload has begun at another time"));
        }
        // Taking this lock waits for a CompleteMultipartUpload of the same upload that is still
        // running.
        let _guard = upload.completion_result_and_file.lock().await;
        self.gateway.uploads.get(&input.upload_id, &upload.target)?;
        *upload.is_open.write().await = false;
        self.gateway.uploads.remove_and_remember_result(&input.upload_id, None);
        Ok(())
    }

    pub(crate) async fn list_parts(&self, input: ListPartsInput) -> S3Result<ListPartsOutput> {
        let upload = self.find_upload(&input.upload_id, &input.bucket, &input.key).await?;
        let (max, after) = (page_size(input.max_parts)?, input.part_number_marker.unwrap_or(0));
        let state = lock(&upload.state);
        let mut rest = state.parts.iter().filter(|(number, _)| i32::from(**number) > after);
        let parts = rest.by_ref().take(max).map(|(number, part)| {
            let listed = dto::Part {
                part_number: Some((*number).into()),
                e_tag: Some(part_etag(&part.size_and_checksums)),
                size: Some(saturating_i64(part.size_and_checksums.size)),
                last_modified: Some(part.uploaded_at.into()),
                ..Default::default()
            };
            with_checksum!(
                listed,
                part.size_and_checksums
                    .checksum
                    .as_ref()
                    .filter(|_| upload.checksum_algorithm_and_is_full_object.is_some())
            )
        });
        let parts: Vec<_> = parts.collect();
        Ok(ListPartsOutput {
            is_truncated: Some(rest.next().is_some()),
            next_part_number_marker: parts.last().and_then(|part| part.part_number),
            parts: Some(parts),
            max_parts: Some(max as i32),
            part_number_marker: Some(after),
            owner: Some(self.caller_as_s3_owner()),
            bucket: Some(input.bucket),
            key: Some(input.key),
            upload_id: Some(input.upload_id),
            ..Default::default()
        })
    }

    /// Handles ListMultipartUploads: lists the caller's unfinished uploads at all gateways.
    pub(crate) async fn list_uploads(
        &self,
        input: ListMultipartUploadsInput,
    ) -> S3Result<ListMultipartUploadsOutput> {
        let _permit = self.caller.listing_permit().await;
        self.check_bucket_accessible(&input.bucket).await?;
        let query = list_query(&input.prefix, &input.delimiter, input.max_uploads, "")?;
        let (max_keys, encoder) =
            (query.max_keys, OptionalUrlEncoder::new(input.encoding_type.as_ref()));
        let marker = input.key_marker.as_deref().unwrap_or_default();
        let (mut uploads, mut common_prefixes, mut last) = (Vec::new(), Vec::new(), None);
        let mut is_truncated = false;
        let request = UploadPageRequest {
            user: self.caller.name.to_string(),
            bucket: input.bucket.clone(),
            prefix: query.prefix.to_owned(),
            after_key: marker.to_owned(),
            after_id: input.upload_id_marker.clone().unwrap_or_default(),
        };
        let mut all = MergedUploadListCursor::new(&self.gateway, request).await?;
        while let Some(ListedUpload { key, id, begun }) = all.next().await? {
            let common_prefix = query.common_prefix_of(&key).map(str::to_owned);
            let is_later = input.upload_id_marker.as_ref().is_some_and(|after| id > *after);
            let is_new = match &common_prefix {
                Some(common_prefix) => {
                    common_prefix.as_str() > marker && common_prefixes.last() != Some(common_prefix)
                }
                None => key.as_str() > marker || (key == marker && is_later),
            };
            let is_allowed = self.check_right_for_key(&input.bucket, &key, AccessRight::Read);
            if !is_new || is_allowed.await.is_err() {
                continue;
            }
            is_truncated = uploads.len() + common_prefixes.len() >= max_keys;
            if is_truncated {
                break;
            }
            last = Some((common_prefix.clone().unwrap_or_else(|| key.clone()), id.clone()));
            match common_prefix {
                Some(common_prefix) => common_prefixes.push(common_prefix),
                None => uploads.push(MultipartUpload {
                    key: encoder.encode(Some(&key)),
                    upload_id: Some(id),
                    initiated: Some(begun.into()),
                    owner: Some(self.caller_as_s3_owner()),
                    ..Default::default()
                }),
            }
        }
        let (next_key, next_upload_id_marker) = last.filter(|_| is_truncated).unzip();
        Ok(ListMultipartUploadsOutput {
            uploads: Some(uploads),
            common_prefixes: encoder.encode_prefixes(&common_prefixes),
            is_truncated: Some(is_truncated),
            next_key_marker: encoder.encode(next_key.as_deref()),
            next_upload_id_marker,
            max_uploads: Some(max_keys as i32),
            prefix: encoder.encode(input.prefix.as_deref()),
            delimiter: encoder.encode(input.delimiter.as_deref()),
            key_marker: encoder.encode(Some(marker)),
            upload_id_marker: input.upload_id_marker,
            bucket: Some(input.bucket),
            encoding_type: input.encoding_type,
            ..Default::default()
        })
    }
}
