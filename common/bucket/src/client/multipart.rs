//! Multipart uploads: create, parts from memory or from another object, complete, abort, list.
//!
//! A mutation that may have been done is never repeated here. If the reply to a part upload is
//! lost, the caller may send the part again. If the reply to a Complete is lost, the caller must
//! look the object up (I3).

use async_recursion::async_recursion as boxed;
use std::{ops::Range, time::Duration};

use aws_sdk_s3::types::{CompletedMultipartUpload, CompletedPart, EncodingType};
use aws_smithy_types::base64;

use super::{
    Bucket, UploadBody, foreign_xml, headers,
    list::LIST_PAGES_MAX,
    read::{to_system_time_or_epoch, url_decode_listed_key},
    write::{content_length, etag_of_reply, is_kms_encrypted, user_metadata_to_sdk_map},
};
use crate::{
    error::{ErrorKind, S3Error},
    operation::Operation,
    types::{
        Etag, ListedPart, ListedUpload, Metadata, PART_NUMBER_MAX, Part, UploadId,
        WritePrecondition,
    },
};

/// The slowest speed at which S3 is expected to copy a part, in bytes per second. Determines the
/// timeout of a part copy.
const PART_COPY_BYTES_PER_S_MIN: u64 = 4 << 20;
/// The time that is added to the timeout of CompleteMultipartUpload for each part.
const COMPLETE_TIMEOUT_PER_PART: Duration = Duration::from_millis(100);

/// The checksum with which S3 verifies an uploaded part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PartChecksum {
    Md5,
    Crc32c,
    /// A CRC-32C that doesn't match the bytes. The probe tests with it that the server verifies.
    WrongCrc32c,
}

impl Bucket {
    #[boxed]
    pub async fn create_multipart(
        &self,
        key: &str,
        metadata: &Metadata,
    ) -> Result<UploadId, S3Error> {
        let created = self.send_create_multipart_request(key, metadata).await;
        match created.as_ref().err().and_then(|e| self.drop_amz_headers_after_refusal(e, metadata))
        {
            Some(less) => self.send_create_multipart_request(key, &less).await,
            None => created,
        }
    }

    async fn send_create_multipart_request(
        &self,
        key: &str,
        metadata: &Metadata,
    ) -> Result<UploadId, S3Error> {
        let op = Operation::CreateMultipart;
        let full = self.escaped_prefixed_key(op, key)?;
        let create = || {
            self.client()
                .create_multipart_upload()
                .bucket(self.name())
                .key(&full)
                .set_metadata(user_metadata_to_sdk_map(metadata))
                .customize()
                .mutate_request(headers::request_header_setter(
                    &self.with_configured_encryption_and_class(key, metadata),
                ))
                .interceptor(foreign_xml::CREATE_MULTIPART_INTERCEPTOR)
                .send()
        };
        let (reply, _) = self.send(op, key, Duration::ZERO, create).await?;
        match reply.upload_id() {
            Some(id) if !id.is_empty() => Ok(UploadId::new(id)),
            _ => Err(S3Error::new(ErrorKind::Ambiguous, op, key, "reply without an upload id")),
        }
    }

    pub async fn upload_part(
        &self,
        key: &str,
        upload: &UploadId,
        number: u32,
        body: impl Into<UploadBody>,
    ) -> Result<Part, S3Error> {
        self.send_part(key, upload, number, body.into(), PartChecksum::Md5).await
    }

    /// Like [`Self::upload_part`], but sends a CRC-32C in place of the MD5, which takes far less
    /// processor time. Callers must check [`crate::S3Capabilities::part_crc32c`] first.
    pub async fn upload_part_with_crc32c(
        &self,
        key: &str,
        upload: &UploadId,
        number: u32,
        body: UploadBody,
    ) -> Result<Part, S3Error> {
        self.send_part(key, upload, number, body, PartChecksum::Crc32c).await
    }

    #[boxed]
    pub(crate) async fn send_part(
        &self,
        key: &str,
        upload: &UploadId,
        number: u32,
        body: UploadBody,
        checksum: PartChecksum,
    ) -> Result<Part, S3Error> {
        let op = Operation::UploadPart;
        let full = self.escaped_prefixed_key(op, key)?;
        let (md5, crc, crcs) = match checksum {
            _ if !self.config().content_md5 => (None, None, Vec::new()),
            PartChecksum::Md5 => {
                let checksums = body.checksums();
                (Some(checksums.content_md5()), None, checksums.into_crcs())
            }
            PartChecksum::Crc32c | PartChecksum::WrongCrc32c => {
                let (whole, crcs) = body.crcs();
                let claimed = whole ^ u32::from(checksum == PartChecksum::WrongCrc32c);
                (None, Some(base64::encode(claimed.to_be_bytes())), crcs)
            }
        };
        let (part, length) =
            (checked_part_number(op, key, number)?, content_length(op, key, &body)?);
        let send = |stream| {
            self.client()
                .upload_part()
                .bucket(self.name())
                .key(&full)
                .upload_id(upload.as_str())
                .part_number(part)
                .content_length(length)
                .set_content_md5(md5.clone())
                .set_checksum_crc32_c(crc.clone())
                .body(stream)
                .customize()
                .disable_payload_signing()
                .send()
        };
        let reply = self.upload(op, key, &body, send).await?;
        Ok(Part { number, etag: etag_of_reply(op, key, reply.e_tag())?, crcs })
    }

    /// Has the server copy a part from another object. For a source of up to 5 MiB, S3 copies only
    /// the whole object: use `None` as range.
    #[boxed]
    pub async fn upload_part_copy(
        &self,
        key: &str,
        upload: &UploadId,
        number: u32,
        source: &str,
        source_etag: Option<&Etag>,
        range: Option<Range<u64>>,
    ) -> Result<Part, S3Error> {
        let op = Operation::UploadPartCopy;
        let full = self.escaped_prefixed_key(op, key)?;
        if let Some(range) = range.as_ref().filter(|r| r.start >= r.end) {
            let text = format!("empty range {}..{}", range.start, range.end);
            return Err(S3Error::new(ErrorKind::Invalid, op, key, text));
        }
        let bytes = range.as_ref().map_or(0, |r| r.end - r.start);
        let request = self
            .client()
            .upload_part_copy()
            .bucket(self.name())
            .key(full)
            .upload_id(upload.as_str())
            .part_number(checked_part_number(op, key, number)?)
            .copy_source(self.copy_source_header_value(op, source)?)
            .set_copy_source_range(range.map(|r| format!("bytes={}-{}", r.start, r.end - 1)))
            .set_copy_source_if_match(source_etag.map(Etag::quoted));
        let extra_timeout = Duration::from_secs(bytes / PART_COPY_BYTES_PER_S_MIN);
        let (reply, _) = self.send(op, key, extra_timeout, || request.clone().send()).await?;
        let etag = etag_of_reply(op, key, reply.copy_part_result().and_then(|r| r.e_tag()))?;
        Ok(Part { number, etag, crcs: Vec::new() })
    }

    #[boxed]
    pub async fn complete_multipart(
        &self,
        key: &str,
        upload: &UploadId,
        parts: &[Part],
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let op = Operation::CompleteMultipart;
        let full = self.escaped_prefixed_key(op, key)?;
        let mut named = Vec::with_capacity(parts.len());
        for part in parts {
            named.push(
                CompletedPart::builder()
                    .part_number(checked_part_number(op, key, part.number)?)
                    .e_tag(part.etag.quoted())
                    .build(),
            );
        }
        let (if_match, if_none_match) = condition.if_match_and_if_none_match(self);
        let request = self
            .client()
            .complete_multipart_upload()
            .bucket(self.name())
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
        let extra_timeout = COMPLETE_TIMEOUT_PER_PART * parts.len() as u32;
        let (reply, _) = self.send(op, key, extra_timeout, complete).await?;
        let expected =
            Etag::of_parts(parts).filter(|_| !is_kms_encrypted(reply.server_side_encryption()));
        self.confirm_etag_with_head(op, key, etag_of_reply(op, key, reply.e_tag())?, expected).await
    }

    /// Aborts a multipart upload. Also succeeds if the upload no longer exists.
    #[boxed]
    pub async fn abort_multipart(&self, key: &str, upload: &UploadId) -> Result<(), S3Error> {
        let op = Operation::AbortMultipart;
        let full = self.escaped_prefixed_key(op, key)?;
        let request = self
            .client()
            .abort_multipart_upload()
            .bucket(self.name())
            .key(full)
            .upload_id(upload.as_str());
        match self.send(op, key, Duration::ZERO, || request.clone().send()).await {
            Ok(_) => Ok(()),
            Err(e) if e.kind == ErrorKind::NotFound => Ok(()),
            Err(e) => Err(e),
        }
    }

    /// Lists the parts that a multipart upload has so far, in ascending order.
    #[boxed]
    pub async fn list_parts(
        &self,
        key: &str,
        upload: &UploadId,
    ) -> Result<Vec<ListedPart>, S3Error> {
        let op = Operation::ListParts;
        let full = self.escaped_prefixed_key(op, key)?;
        let mut parts = Vec::new();
        let mut marker: Option<u32> = None;
        for _ in 0..LIST_PAGES_MAX {
            let (reply, _permit) = self
                .send_read_request(op, key, || {
                    self.client()
                        .list_parts()
                        .bucket(self.name())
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

    /// Uploads under `prefix` that are neither completed nor aborted.
    #[boxed]
    pub async fn list_multipart_uploads(&self, prefix: &str) -> Result<Vec<ListedUpload>, S3Error> {
        let op = Operation::ListMultipartUploads;
        let full = format!("{}{prefix}", self.inner.prefix);
        let mut uploads = Vec::new();
        let (mut key_marker, mut id_marker): (Option<String>, Option<String>) = (None, None);
        for _ in 0..LIST_PAGES_MAX {
            let (reply, _permit) = self
                .send_read_request(op, prefix, || {
                    self.client()
                        .list_multipart_uploads()
                        .bucket(self.name())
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
                uploads.push(ListedUpload {
                    key: self.strip_bucket_prefix(op, url_decode_listed_key(key, encoded))?,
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
}

fn checked_part_number(op: Operation, key: &str, number: u32) -> Result<i32, S3Error> {
    match i32::try_from(number) {
        Ok(n) if (1..=PART_NUMBER_MAX).contains(&number) => Ok(n),
        _ => {
            let text = format!("part number {number} is not in 1..={PART_NUMBER_MAX}");
            Err(S3Error::new(ErrorKind::Invalid, op, key, text))
        }
    }
}
