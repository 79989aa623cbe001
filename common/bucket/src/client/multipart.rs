//! Multipart uploads: create, parts from memory or from another object, complete, abort, list.
//!
//! A mutation that may have been done is never repeated here. If the reply to a part upload is
//! lost, the caller may send the part again. If the reply to a Complete is lost, the caller must
//! look the object up (I3).

use async_recursion::async_recursion as boxed;
use std::ops::Range;

use aws_smithy_types::base64;

use super::{Bucket, UploadBody};
use crate::{
    driver::{CopySource, PartChecksum, PartTarget, ignore_not_found},
    error::{ErrorKind, S3Error},
    operation::Operation,
    types::{
        Etag, ListedPart, ListedUpload, Metadata, PART_NUMBER_MAX, Part, UploadId,
        WritePrecondition,
    },
};

/// The kind of checksum with which S3 verifies an uploaded part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PartChecksumKind {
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
        let (driver, key) = self.route(Operation::CreateMultipart, key).await?;
        let upload = driver.create_multipart(&self.transport, key, metadata).await;
        self.accept_reply(Operation::CreateMultipart, key, upload)
    }

    pub async fn upload_part(
        &self,
        key: &str,
        upload: &UploadId,
        number: u32,
        body: impl Into<UploadBody>,
    ) -> Result<Part, S3Error> {
        self.send_part(key, upload, number, body.into(), PartChecksumKind::Md5).await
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
        self.send_part(key, upload, number, body, PartChecksumKind::Crc32c).await
    }

    #[boxed]
    pub(crate) async fn send_part(
        &self,
        key: &str,
        upload: &UploadId,
        number: u32,
        body: UploadBody,
        kind: PartChecksumKind,
    ) -> Result<Part, S3Error> {
        let (checksum, crcs) = match kind {
            _ if !self.config().content_md5 => (PartChecksum::None, Vec::new()),
            PartChecksumKind::Md5 => {
                let checksums = body.checksums();
                (PartChecksum::Md5(checksums.content_md5()), checksums.into_crcs())
            }
            PartChecksumKind::Crc32c | PartChecksumKind::WrongCrc32c => {
                let (whole, crcs) = body.crcs();
                let claimed = whole ^ u32::from(kind == PartChecksumKind::WrongCrc32c);
                (PartChecksum::Crc32c(base64::encode(claimed.to_be_bytes())), crcs)
            }
        };
        let (driver, key) = self.route(Operation::UploadPart, key).await?;
        let number_sent = checked_part_number(Operation::UploadPart, key, number)?;
        let part = PartTarget { key, upload, number: number_sent };
        let etag = driver.upload_part(&self.transport, part, body, checksum).await;
        Ok(Part { number, etag: self.accept_reply(Operation::UploadPart, key, etag)?, crcs })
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
        let (driver, key) = self.route(op, key).await?;
        if let Some(range) = range.as_ref().filter(|r| r.start >= r.end) {
            let text = format!("empty range {}..{}", range.start, range.end);
            return Err(S3Error::new(ErrorKind::Invalid, op, key, text));
        }
        let part = PartTarget { key, upload, number: checked_part_number(op, key, number)? };
        let source = CopySource { key: self.object_key(op, source)?, etag: source_etag };
        let etag = driver.upload_part_copy(&self.transport, part, source, range).await;
        Ok(Part { number, etag: self.accept_reply(op, key, etag)?, crcs: Vec::new() })
    }

    #[boxed]
    pub async fn complete_multipart(
        &self,
        key: &str,
        upload: &UploadId,
        parts: &[Part],
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        for part in parts {
            checked_part_number(Operation::CompleteMultipart, key, part.number)?;
        }
        let (driver, name) = self.route(Operation::CompleteMultipart, key).await?;
        let send = |condition| async move {
            driver.complete_multipart(&self.transport, name, upload, parts, &condition).await
        };
        let complete = self.send_with_demanded_condition(key, condition, send);
        self.accept_reply(Operation::CompleteMultipart, name, complete.await)
    }

    /// Aborts a multipart upload. Also succeeds if the upload no longer exists.
    #[boxed]
    pub async fn abort_multipart(&self, key: &str, upload: &UploadId) -> Result<(), S3Error> {
        let (driver, key) = self.route(Operation::AbortMultipart, key).await?;
        ignore_not_found(driver.abort_multipart(&self.transport, key, upload).await)
    }

    /// Removes the parts that no metadata server knows of, such as those of killed probes. Never
    /// touches another program's upload (I13).
    pub async fn remove_abandoned_parts(&self) -> Result<(), S3Error> {
        self.driver(Operation::AbortMultipart).await?.remove_abandoned_parts(&self.transport).await
    }

    /// Lists the parts that a multipart upload has so far, in ascending order.
    #[boxed]
    pub async fn list_parts(
        &self,
        key: &str,
        upload: &UploadId,
    ) -> Result<Vec<ListedPart>, S3Error> {
        let (driver, key) = self.route(Operation::ListParts, key).await?;
        driver.list_parts(&self.transport, key, upload).await
    }

    /// Uploads under `prefix` that are neither completed nor aborted. Their keys have no key root.
    #[boxed]
    pub async fn list_multipart_uploads(&self, prefix: &str) -> Result<Vec<ListedUpload>, S3Error> {
        let (driver, prefix) = self.route(Operation::ListMultipartUploads, prefix).await?;
        driver.list_multipart_uploads(&self.transport, prefix).await
    }
}

fn checked_part_number(op: Operation, key: &str, number: u32) -> Result<u16, S3Error> {
    match u16::try_from(number) {
        Ok(n) if (1..=PART_NUMBER_MAX).contains(&number) => Ok(n),
        _ => {
            let text = format!("part number {number} is not in 1..={PART_NUMBER_MAX}");
            Err(S3Error::new(ErrorKind::Invalid, op, key, text))
        }
    }
}
