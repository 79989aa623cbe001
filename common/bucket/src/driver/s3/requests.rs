//! S3's requests, built with the AWS SDK.

use std::{
    ops::Range,
    time::{Duration, SystemTime},
};

use async_trait::async_trait;
use aws_sdk_s3::types::{
    ChecksumMode, CompletedMultipartUpload, CompletedPart, EncodingType, MetadataDirective,
};

use super::{
    S3Driver, content_length, etag_may_be_md5, etag_of_reply, foreign_xml,
    headers::{self, AcceptGzip},
    is_kms_encrypted,
    marker_history::{is_marker_copy, refuse_history_key},
    to_system_time_or_epoch, user_metadata_to_sdk_map,
};
use crate::{
    checksums::Checksums,
    driver::{
        CopySource, Driver, GetReply, PartChecksum, PartTarget,
        bounds::check_room_in_listing,
        complete_time_allowance, copy_time_allowance, ignore_not_found,
        pages::{LIST_PAGES_MAX, start_after_param},
        range_and_size_of_reply, range_header, url_decode_listed_key,
    },
    error::{ErrorKind, S3Error},
    operation::Operation,
    transport::{Transport, UploadBody, classify},
    types::{
        ABANDONED_PROBE_UPLOAD_AGE, BUCKET_OWNER_OBJECT_KEY, Etag, ListPage, ListRequest,
        ListedObject, ListedPart, ListedUpload, Metadata, ObjectInfo, PROBE_PREFIX, Part, UploadId,
        WritePrecondition,
    },
};

/// MinIO keeps a directory marker in a folder whose name is 9 bytes longer, and at most 255.
const MINIO_DIR_NAME_BYTES_MAX: usize = 246;

#[async_trait]
impl Driver for S3Driver {
    async fn get(
        &self,
        transport: &Transport,
        key: &str,
        etag: Option<&Etag>,
        range: Option<Range<u64>>,
    ) -> Result<GetReply, S3Error> {
        let op = Operation::Get;
        let full = transport.escaped_prefixed_key(op, key)?;
        let version_id = self.version_id_in_view(transport, op, key, etag).await?;
        let if_match = etag.map(|etag| transport.if_match_header_value(&etag.without_version_id()));
        let get = |gzip: AcceptGzip| {
            self.client
                .get_object()
                .bucket(transport.bucket_name())
                .key(&full)
                .set_version_id(version_id.clone())
                .set_if_match(if_match.clone())
                .set_range(range.as_ref().map(range_header))
                // Asks for S3's own checksum only for a whole object, which the SDK then verifies.
                // S3 has no checksums of ranges.
                .set_checksum_mode(range.is_none().then_some(ChecksumMode::Enabled))
                .customize()
                .interceptor(gzip)
                .send()
        };
        let mut gzip = AcceptGzip(false);
        let (reply, permit) = loop {
            match transport.send_sdk_read(op, key, || get(gzip)).await? {
                (reply, _) if reply.content_length().is_none() && !gzip.0 => gzip.0 = true,
                found => break found,
            }
        };

        let Some(etag) = reply.e_tag().map(Etag::new) else {
            return Err(S3Error::new(ErrorKind::Integrity, op, key, "reply without an etag"));
        };
        let length = reply.content_length().and_then(|length| u64::try_from(length).ok());
        let (range, size) = range_and_size_of_reply(key, length, reply.content_range())?;
        let md5 = etag_may_be_md5(&reply).then(|| etag.clone());
        let info = ObjectInfo {
            etag: etag.with_version_id(version_id.as_deref()),
            size,
            last_modified: to_system_time_or_epoch(reply.last_modified()),
            metadata: headers::metadata_of_reply!(reply),
        };
        Ok(GetReply { info, range, md5, body: reply.body, permit })
    }

    async fn head(&self, transport: &Transport, key: &str) -> Result<ObjectInfo, S3Error> {
        let version_id = self.version_id_in_view(transport, Operation::Head, key, None).await?;
        self.head_version(transport, key, version_id).await
    }

    async fn list(
        &self,
        transport: &Transport,
        request: &ListRequest,
    ) -> Result<ListPage, S3Error> {
        if let Some(at_unix_ms) = transport.config().at_unix_ms {
            let page = self.list_view(transport, request, at_unix_ms).await?;
            return self.without_empty_prefixes(transport, request, page).await;
        }
        let op = Operation::List;
        let prefix = format!("{}{}", transport.key_prefix(), request.prefix);
        let start_after =
            request.start_after.as_ref().map(|key| start_after_param(transport.key_prefix(), key));
        let max_keys = request.max_keys.map(|n| i32::try_from(n.min(1000)).unwrap_or(1000));
        let (reply, permit) = transport
            .send_sdk_read(op, &request.prefix, || {
                self.client
                    .list_objects_v2()
                    .bucket(transport.bucket_name())
                    .set_prefix((!prefix.is_empty()).then(|| prefix.clone()))
                    .set_delimiter(request.delimiter.clone())
                    .set_start_after(start_after.clone())
                    .set_continuation_token(request.continuation_token.clone())
                    .set_max_keys(max_keys)
                    // Asks for URL-encoded keys, because keys may have characters that XML doesn't
                    // allow.
                    .encoding_type(EncodingType::Url)
                    .send()
            })
            .await?;
        drop(permit);
        let encoded = reply.encoding_type() == Some(&EncodingType::Url);
        let fail = |text: &str| Err(S3Error::new(ErrorKind::Integrity, op, &request.prefix, text));
        let mut page = ListPage::default();
        for object in reply.contents() {
            let (Some(key), Some(Ok(size)), Some(etag)) =
                (object.key(), object.size().map(u64::try_from), object.e_tag())
            else {
                return fail("a listed object lacks key, size or etag");
            };
            page.objects.push(ListedObject {
                key: transport.strip_bucket_prefix(op, url_decode_listed_key(key, encoded))?,
                size,
                etag: Etag::new(etag),
                last_modified: to_system_time_or_epoch(object.last_modified()),
            });
        }
        page.objects.retain(|object| !is_marker_copy(object));
        for prefix in reply.common_prefixes().iter().filter_map(|common| common.prefix()) {
            let prefix = url_decode_listed_key(prefix, encoded);
            page.prefixes.push(transport.strip_bucket_prefix(op, prefix)?);
        }
        if reply.is_truncated() == Some(true) {
            match reply.next_continuation_token() {
                Some(token) if !token.is_empty() => {
                    page.next_continuation_token = Some(token.to_owned())
                }
                _ => return fail("a truncated listing lacks its continuation token"),
            }
        }
        if self.versions.is_minio() && self.versions.has_versions() {
            return self.without_empty_prefixes(transport, request, page).await;
        }
        Ok(page)
    }

    async fn check_kind_of_bucket(&self, transport: &Transport) -> Result<(), S3Error> {
        // A read-only cluster may list a folder before any reply has shown a version (R237).
        if transport.config().read_only && self.versions.is_minio() {
            let _ = self.is_versioning_enabled(transport).await;
        }
        Ok(())
    }

    async fn keeps_versions(&self, transport: &Transport) -> Result<bool, S3Error> {
        self.is_versioning_enabled(transport).await
    }

    async fn look_for_versions(&self, transport: &Transport) -> Result<(), S3Error> {
        // Each reply names the server, and a writable bucket has this object.
        match self.head_version(transport, BUCKET_OWNER_OBJECT_KEY, None).await {
            Err(error) if error.is_transient() => Err(error),
            _ => self.check_kind_of_bucket(transport).await,
        }
    }

    fn loses_old_markers(&self) -> bool {
        self.versions.is_minio()
    }

    fn has_shown_versions(&self) -> bool {
        self.versions.has_versions()
    }

    async fn put(
        &self,
        transport: &Transport,
        key: &str,
        body: UploadBody,
        checksums: Option<&Checksums>,
        metadata: &Metadata,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let op = Operation::Put;
        refuse_history_key(op, key)?;
        let full = transport.escaped_prefixed_key(op, key)?;
        let (if_match, if_none_match) = condition.if_match_and_if_none_match(transport);
        let metadata = transport.with_configured_encryption_and_class(key, metadata);
        let expected = checksums.map(Checksums::etag);
        let (length, md5) = (content_length(op, key, &body)?, checksums.map(|c| c.content_md5()));
        let put = |stream| {
            let request = self
                .client
                .put_object()
                .bucket(transport.bucket_name())
                .key(&full)
                .content_length(length)
                .set_content_md5(md5.clone())
                .set_metadata(user_metadata_to_sdk_map(&metadata))
                .set_if_match(if_match.clone())
                .set_if_none_match(if_none_match.clone())
                .body(stream)
                .customize()
                .mutate_request(headers::request_header_setter(&metadata))
                // The body isn't signed: Content-MD5 already protects the bytes, and their SHA-256
                // would double the cost.
                .disable_payload_signing();
            transport.backdate_signature(request).send()
        };
        let reply = self.upload(transport, op, key, &body, put).await?;
        let expected = expected.filter(|_| !is_kms_encrypted(reply.server_side_encryption()));
        let made = etag_of_reply(op, key, reply.e_tag())?;
        self.confirm_etag_with_head(transport, op, key, made, expected).await
    }

    async fn copy(
        &self,
        transport: &Transport,
        source: CopySource<'_>,
        key: &str,
        metadata: Option<&Metadata>,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let op = Operation::Copy;
        refuse_history_key(op, key)?;
        let full = transport.escaped_prefixed_key(op, key)?;
        let (if_match, if_none_match) = condition.if_match_and_if_none_match(transport);
        let directive = match metadata {
            Some(_) => MetadataDirective::Replace,
            None => MetadataDirective::Copy,
        };
        let request = self
            .client
            .copy_object()
            .bucket(transport.bucket_name())
            .key(full)
            .copy_source(transport.copy_source_header_value(op, source.key)?)
            .set_copy_source_if_match(source.etag.map(Etag::quoted))
            .metadata_directive(directive)
            .set_metadata(metadata.and_then(user_metadata_to_sdk_map))
            .set_if_match(if_match)
            .set_if_none_match(if_none_match);
        let none = Metadata::new();
        let copy = || {
            let metadata =
                transport.with_configured_encryption_and_class(key, metadata.unwrap_or(&none));
            let headers = headers::copy_request_header_setter(&metadata);
            transport.backdate_signature(request.clone().customize().mutate_request(headers)).send()
        };
        let (reply, _) = transport.send_sdk_request(op, key, Duration::ZERO, copy).await?;
        let made = etag_of_reply(op, key, reply.copy_object_result().and_then(|r| r.e_tag()))?;
        let is_encrypted = is_kms_encrypted(reply.server_side_encryption());
        let same = source.etag.filter(|etag| !is_encrypted && !etag.is_multipart()).cloned();
        self.confirm_etag_with_head(transport, op, key, made, same).await
    }

    async fn delete(
        &self,
        transport: &Transport,
        key: &str,
        if_match: Option<&Etag>,
    ) -> Result<(), S3Error> {
        let op = Operation::Delete;
        let full = transport.escaped_prefixed_key(op, key)?;
        let request = self
            .client
            .delete_object()
            .bucket(transport.bucket_name())
            .key(full)
            .set_if_match(if_match.map(|etag| transport.if_match_header_value(etag)));
        let delete = || transport.backdate_signature(request.clone().customize()).send();
        transport.send_sdk_request(op, key, Duration::ZERO, delete).await.map(drop)
    }

    async fn create_multipart(
        &self,
        transport: &Transport,
        key: &str,
        metadata: &Metadata,
    ) -> Result<UploadId, S3Error> {
        let op = Operation::CreateMultipart;
        refuse_history_key(op, key)?;
        let full = transport.escaped_prefixed_key(op, key)?;
        let create = || {
            self.client
                .create_multipart_upload()
                .bucket(transport.bucket_name())
                .key(&full)
                .set_metadata(user_metadata_to_sdk_map(metadata))
                .customize()
                .mutate_request(headers::request_header_setter(
                    &transport.with_configured_encryption_and_class(key, metadata),
                ))
                .interceptor(foreign_xml::CREATE_MULTIPART_INTERCEPTOR)
                .send()
        };
        let (reply, _) = transport.send_sdk_request(op, key, Duration::ZERO, create).await?;
        match reply.upload_id() {
            Some(id) if !id.is_empty() => Ok(UploadId::new(id)),
            _ => Err(S3Error::new(ErrorKind::Ambiguous, op, key, "reply without an upload id")),
        }
    }

    async fn upload_part(
        &self,
        transport: &Transport,
        part: PartTarget<'_>,
        body: UploadBody,
        checksum: PartChecksum,
    ) -> Result<Etag, S3Error> {
        let (op, PartTarget { key, upload, number }) = (Operation::UploadPart, part);
        let full = transport.escaped_prefixed_key(op, key)?;
        let (md5, crc) = match checksum {
            PartChecksum::None => (None, None),
            PartChecksum::Md5(md5) => (Some(md5), None),
            PartChecksum::Crc32c(crc) => (None, Some(crc)),
        };
        let length = content_length(op, key, &body)?;
        let send = |stream| {
            self.client
                .upload_part()
                .bucket(transport.bucket_name())
                .key(&full)
                .upload_id(upload.as_str())
                .part_number(number.into())
                .content_length(length)
                .set_content_md5(md5.clone())
                .set_checksum_crc32_c(crc.clone())
                .body(stream)
                .customize()
                .disable_payload_signing()
                .send()
        };
        let reply = self.upload(transport, op, key, &body, send).await?;
        etag_of_reply(op, key, reply.e_tag())
    }

    async fn upload_part_copy(
        &self,
        transport: &Transport,
        part: PartTarget<'_>,
        source: CopySource<'_>,
        range: Option<Range<u64>>,
    ) -> Result<Etag, S3Error> {
        let (op, PartTarget { key, upload, number }) = (Operation::UploadPartCopy, part);
        let full = transport.escaped_prefixed_key(op, key)?;
        let bytes = range.as_ref().map_or(0, |r| r.end - r.start);
        let request = self
            .client
            .upload_part_copy()
            .bucket(transport.bucket_name())
            .key(full)
            .upload_id(upload.as_str())
            .part_number(number.into())
            .copy_source(transport.copy_source_header_value(op, source.key)?)
            .set_copy_source_range(range.map(|r| format!("bytes={}-{}", r.start, r.end - 1)))
            .set_copy_source_if_match(source.etag.map(Etag::quoted));
        let extra_timeout = copy_time_allowance(bytes);
        let (reply, _) =
            transport.send_sdk_request(op, key, extra_timeout, || request.clone().send()).await?;
        etag_of_reply(op, key, reply.copy_part_result().and_then(|r| r.e_tag()))
    }

    async fn complete_multipart(
        &self,
        transport: &Transport,
        key: &str,
        upload: &UploadId,
        parts: &[Part],
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let op = Operation::CompleteMultipart;
        let full = transport.escaped_prefixed_key(op, key)?;
        let completed = |part: &Part| {
            CompletedPart::builder()
                .part_number(part.number as i32)
                .e_tag(part.etag.quoted())
                .build()
        };
        let named = parts.iter().map(completed).collect();
        let (if_match, if_none_match) = condition.if_match_and_if_none_match(transport);
        let request = self
            .client
            .complete_multipart_upload()
            .bucket(transport.bucket_name())
            .key(full)
            .upload_id(upload.as_str())
            .multipart_upload(CompletedMultipartUpload::builder().set_parts(Some(named)).build())
            .set_if_match(if_match)
            .set_if_none_match(if_none_match);
        let complete = || {
            request
                .clone()
                .customize()
                .interceptor(foreign_xml::COMPLETE_MULTIPART_INTERCEPTOR)
                .send()
        };
        let extra_timeout = complete_time_allowance(parts);
        let (reply, _) = transport.send_sdk_request(op, key, extra_timeout, complete).await?;
        let expected =
            Etag::of_parts(parts).filter(|_| !is_kms_encrypted(reply.server_side_encryption()));
        let made = etag_of_reply(op, key, reply.e_tag())?;
        self.confirm_etag_with_head(transport, op, key, made, expected).await
    }

    async fn abort_multipart(
        &self,
        transport: &Transport,
        key: &str,
        upload: &UploadId,
    ) -> Result<(), S3Error> {
        let op = Operation::AbortMultipart;
        let full = transport.escaped_prefixed_key(op, key)?;
        let request = self
            .client
            .abort_multipart_upload()
            .bucket(transport.bucket_name())
            .key(full)
            .upload_id(upload.as_str());
        transport
            .send_sdk_request(op, key, Duration::ZERO, || request.clone().send())
            .await
            .map(drop)
    }

    /// Aborts the multipart uploads that killed or failed probes have left. Only probes write below
    /// `.ebb/probe/`, so none of them is another program's (I13).
    async fn remove_abandoned_parts(&self, transport: &Transport) -> Result<(), S3Error> {
        let uploads = self.list_multipart_uploads(transport, PROBE_PREFIX).await?;
        let Some(now_s) = transport.server_time_s() else { return Ok(()) };
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(now_s);
        for listed in uploads {
            let age = listed.initiated.and_then(|begun| now.duration_since(begun).ok());
            // The key is checked, too, because a server may ignore the listing's prefix.
            if listed.key.starts_with(PROBE_PREFIX) && age >= Some(ABANDONED_PROBE_UPLOAD_AGE) {
                ignore_not_found(
                    self.abort_multipart(transport, &listed.key, &listed.upload).await,
                )?;
            }
        }
        Ok(())
    }

    fn check_new_key(&self, _: &Transport, key: &str) -> Result<(), S3Error> {
        let is_dots = |name: &str| matches!(name.trim(), "." | "..");
        if self.versions.is_minio() && key.split('/').any(is_dots) {
            let text = "MinIO takes no name that is '.' or '..' with white space around it";
            return Err(S3Error::new(ErrorKind::Invalid, Operation::Put, key, text));
        }
        let dir_name = key.strip_suffix('/').and_then(|dir| dir.rsplit('/').next());
        if self.versions.is_minio() && dir_name.map(str::len) > Some(MINIO_DIR_NAME_BYTES_MAX) {
            let text = format!(
                "MinIO takes no directory whose name has more than \
                 {MINIO_DIR_NAME_BYTES_MAX} bytes: choose a shorter name"
            );
            return Err(S3Error::new(ErrorKind::Invalid, Operation::Put, key, text));
        }
        refuse_history_key(Operation::Put, key)
    }

    async fn delete_many(
        &self,
        transport: &Transport,
        objects: &[(&str, Etag)],
    ) -> Result<Vec<Result<(), S3Error>>, S3Error> {
        self.send_delete_objects(transport, objects).await
    }

    async fn list_parts(
        &self,
        transport: &Transport,
        key: &str,
        upload: &UploadId,
    ) -> Result<Vec<ListedPart>, S3Error> {
        let op = Operation::ListParts;
        let full = transport.escaped_prefixed_key(op, key)?;
        let mut parts = Vec::new();
        let mut marker: Option<u32> = None;
        for _ in 0..LIST_PAGES_MAX {
            let (reply, _permit) = transport
                .send_sdk_read(op, key, || {
                    self.client
                        .list_parts()
                        .bucket(transport.bucket_name())
                        .key(&full)
                        .upload_id(upload.as_str())
                        .set_part_number_marker(marker.map(|number| number.to_string()))
                        .customize()
                        .interceptor(foreign_xml::LIST_PARTS_INTERCEPTOR)
                        .send()
                })
                .await?;
            for part in reply.parts() {
                let number = part.part_number().and_then(|n| u32::try_from(n).ok());
                let size = part.size().and_then(|n| u64::try_from(n).ok());
                let (Some(number), Some(size), Some(etag)) = (number, size, part.e_tag()) else {
                    let text = "a listed part lacks number, size or etag";
                    return Err(S3Error::new(ErrorKind::Integrity, op, key, text));
                };
                check_room_in_listing(op, key, parts.len(), etag.len())?;
                parts.push(ListedPart { number, etag: Etag::new(etag), size });
            }
            if reply.is_truncated() != Some(true) {
                return Ok(parts);
            }
            // The marker never goes back: an empty page may name no next marker, or 0, which would
            // restart the listing.
            let next = reply.next_part_number_marker().and_then(|text| text.parse().ok());
            marker = marker.max(next).max(parts.last().map(|part| part.number));
        }
        Err(S3Error::new(ErrorKind::Integrity, op, key, "the listing does not end"))
    }

    async fn list_multipart_uploads(
        &self,
        transport: &Transport,
        prefix: &str,
    ) -> Result<Vec<ListedUpload>, S3Error> {
        let op = Operation::ListMultipartUploads;
        let full = format!("{}{prefix}", transport.key_prefix());
        let mut uploads = Vec::new();
        let (mut key_marker, mut id_marker): (Option<String>, Option<String>) = (None, None);
        for _ in 0..LIST_PAGES_MAX {
            let (reply, _permit) = transport
                .send_sdk_read(op, prefix, || {
                    self.client
                        .list_multipart_uploads()
                        .bucket(transport.bucket_name())
                        .set_prefix((!full.is_empty()).then(|| full.clone()))
                        .set_key_marker(key_marker.clone())
                        .set_upload_id_marker(id_marker.clone())
                        .encoding_type(EncodingType::Url)
                        .send()
                })
                .await?;
            let encoded = reply.encoding_type() == Some(&EncodingType::Url);
            for upload in reply.uploads() {
                let (Some(key), Some(id)) = (upload.key(), upload.upload_id()) else {
                    let text = "a listed upload lacks key or id";
                    return Err(S3Error::new(ErrorKind::Integrity, op, prefix, text));
                };
                check_room_in_listing(op, prefix, uploads.len(), key.len() + id.len())?;
                uploads.push(ListedUpload {
                    key: transport.strip_bucket_prefix(op, url_decode_listed_key(key, encoded))?,
                    upload: UploadId::new(id),
                    initiated: upload.initiated().map(|t| to_system_time_or_epoch(Some(t))),
                });
            }
            if reply.is_truncated() != Some(true) {
                return Ok(uploads);
            }
            // A truncated page may name no next marker. The listing then continues after the page's
            // last upload.
            if let Some(key) = reply.next_key_marker().filter(|key| !key.is_empty()) {
                key_marker = Some(url_decode_listed_key(key, encoded));
                id_marker = reply.next_upload_id_marker().map(str::to_owned);
            } else if let Some(last) = reply.uploads().last() {
                key_marker = last.key().map(|key| url_decode_listed_key(key, encoded));
                id_marker = last.upload_id().map(str::to_owned);
            }
        }
        Err(S3Error::new(ErrorKind::Integrity, op, prefix, "the listing does not end"))
    }

    async fn tags_and_acl_as_headers(
        &self,
        transport: &Transport,
        key: &str,
    ) -> Result<Metadata, S3Error> {
        let version_id = self.version_id_in_view(transport, Operation::Get, key, None).await?;
        let (tags, grants) = tokio::join!(
            self.fetch_tags(transport, key, version_id.clone()),
            self.fetch_acl(transport, key, version_id)
        );
        Ok(tags?.into_iter().chain(grants?).collect())
    }

    async fn headers_lost_by_copy(
        &self,
        transport: &Transport,
        key: &str,
    ) -> Result<Metadata, S3Error> {
        self.fetch_acl(transport, key, None).await
    }

    async fn are_tags_denied(&self, transport: &Transport, key: &str) -> Result<bool, S3Error> {
        let full = transport.escaped_prefixed_key(Operation::Get, key)?;
        let tags = transport
            .send_sdk_read(Operation::Get, key, || self.get_tags(transport, &full, None))
            .await;
        Ok(tags.is_err_and(|e| e.kind == ErrorKind::Denied))
    }

    async fn create_bucket(&self, transport: &Transport) -> Result<(), S3Error> {
        let create = || self.client.create_bucket().bucket(transport.bucket_name()).send();
        transport
            .send_sdk_request(Operation::CreateBucket, "", Duration::ZERO, create)
            .await
            .map(drop)
    }
}

impl S3Driver {
    /// Without a `version_id`, returns the present object, also in a view.
    async fn head_version(
        &self,
        transport: &Transport,
        key: &str,
        version_id: Option<String>,
    ) -> Result<ObjectInfo, S3Error> {
        let op = Operation::Head;
        let full = transport.escaped_prefixed_key(op, key)?;
        let head = |gzip: AcceptGzip| {
            let request = self.client.head_object().bucket(transport.bucket_name()).key(&full);
            request.set_version_id(version_id.clone()).customize().interceptor(gzip).send()
        };
        let mut gzip = AcceptGzip(false);
        let (reply, _permit) = loop {
            match transport.send_sdk_read(op, key, || head(gzip)).await {
                Err(e)
                    if e.kind == ErrorKind::Denied
                        && self.is_missing_from_listing(transport, key).await =>
                {
                    return Err(S3Error::new(ErrorKind::NotFound, op, key, "no listing has it"));
                }
                Err(e) if classify::is_refusal_without_reason(&e) => {
                    return Err(self.explain_refused_head(transport, e).await);
                }
                Ok((reply, _)) if reply.content_length().is_none() && !gzip.0 => gzip.0 = true,
                reply => break reply?,
            }
        };
        let (Some(etag), Some(Ok(size))) =
            (reply.e_tag(), reply.content_length().map(u64::try_from))
        else {
            let text = "reply without etag or length";
            return Err(S3Error::new(ErrorKind::Integrity, op, key, text));
        };
        // SeaweedFS answers a HEAD for every folder, even without a marker object. The etag then
        // ends in `-0`, and the key counts as missing.
        if key.ends_with('/') && Etag::new(etag).as_str().trim_matches('"').ends_with("-0") {
            return Err(S3Error::new(ErrorKind::NotFound, op, key, "a folder without a marker"));
        }
        let metadata = headers::metadata_of_reply!(reply);
        let last_modified = to_system_time_or_epoch(reply.last_modified());
        let etag = Etag::new(etag).with_version_id(version_id.as_deref());
        Ok(ObjectInfo { etag, size, last_modified, metadata })
    }
}
