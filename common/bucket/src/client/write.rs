//! Mutations of whole objects: PUT, COPY, DELETE. Each has an optional precondition, and is
//! repeated only if S3 has certainly not executed it.
//!
//! A file may count as clean only when S3 has confirmed its object (I3). So a PUT or COPY succeeds
//! only with a 2xx that has the new etag. Everything else is an error, which is `Ambiguous` if the
//! server may have done the mutation.
//!
//! If the etag in a PUT's reply should be the MD5 of the bytes but isn't, a HEAD verifies it. With
//! a wrong etag, Ebbtide would later mistake its own object for another writer's.

use async_recursion::async_recursion as boxed;
use aws_sdk_s3::types::{MetadataDirective, ServerSideEncryption};
use std::time::Duration;

use super::{Bucket, UploadBody, headers};
use crate::{
    checksums::Checksums,
    error::{ErrorKind, S3Error},
    operation::Operation,
    types::{Etag, Metadata, WritePrecondition},
};

impl WritePrecondition {
    /// Returns the values of the headers If-Match and If-None-Match for this condition.
    pub(super) fn if_match_and_if_none_match(
        &self,
        bucket: &Bucket,
    ) -> (Option<String>, Option<String>) {
        match self {
            WritePrecondition::None => (None, None),
            WritePrecondition::IfAbsent => (None, Some("*".to_owned())),
            WritePrecondition::IfMatch(etag) => (Some(bucket.if_match_header_value(etag)), None),
        }
    }
}

/// Extracts the new object's etag from a successful reply. A reply without an etag gives
/// `Ambiguous`, because the outcome is unknown.
pub(super) fn etag_of_reply(op: Operation, key: &str, etag: Option<&str>) -> Result<Etag, S3Error> {
    match etag {
        Some(etag) if !etag.is_empty() => Ok(Etag::new(etag)),
        _ => Err(S3Error::new(ErrorKind::Ambiguous, op, key, "reply without an etag")),
    }
}

impl Bucket {
    /// Returns the verified etag of a new object. If the reply's etag `made` differs from
    /// `expected`, the usual etag for these bytes, a HEAD decides which etag is right.
    pub(super) async fn confirm_etag_with_head(
        &self,
        op: Operation,
        key: &str,
        made: Etag,
        expected: Option<Etag>,
    ) -> Result<Etag, S3Error> {
        let Some(expected) = expected.filter(|e| *e != made) else { return Ok(made) };
        match self.head(key).await {
            // The HEAD confirms `made`, the etag from the upload's reply. So `made` is right,
            // although it differs from `expected`. This server just computes etags differently, for
            // example because it encrypts.
            Ok(info) if info.etag == made => Ok(made),
            Ok(info) if info.etag == expected => Ok(expected),
            found => {
                let found = found.map(|info| info.etag);
                let text = format!("the reply has etag {made}, but a HEAD found {found:?}");
                Err(S3Error::new(ErrorKind::Ambiguous, op, key, text))
            }
        }
    }

    /// Uploads a whole object with one PUT. If `content_md5` is configured (the default), the
    /// server verifies the bytes with an MD5, and the object's metadata gets checksums for readers,
    /// if they fit.
    pub async fn put(
        &self,
        key: &str,
        body: impl Into<UploadBody>,
        metadata: &Metadata,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let body = body.into();
        let put = self.send_put_request(key, body.clone(), metadata, condition).await;
        match put.as_ref().err().and_then(|e| self.drop_amz_headers_after_refusal(e, metadata)) {
            Some(less) => self.send_put_request(key, body, &less, condition).await,
            None => put,
        }
    }

    #[boxed]
    async fn send_put_request(
        &self,
        key: &str,
        body: UploadBody,
        metadata: &Metadata,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let op = Operation::Put;
        let full = self.escaped_prefixed_key(op, key)?;
        let (if_match, if_none_match) = condition.if_match_and_if_none_match(self);
        let checksums = self.config().content_md5.then(|| body.checksums());
        let mut metadata = self.with_configured_encryption_and_class(key, metadata);
        if let Some(checksums) = &checksums {
            checksums.write_to_metadata(&mut metadata);
        }
        let expected = checksums.as_ref().map(Checksums::etag);
        let (length, md5) = (content_length(op, key, &body)?, checksums.map(|c| c.content_md5()));
        let put = |stream| {
            let request = self
                .client()
                .put_object()
                .bucket(self.name())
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
            self.backdate_signature(request).send()
        };
        let reply = self.upload(op, key, &body, put).await?;
        let expected = expected.filter(|_| !is_kms_encrypted(reply.server_side_encryption()));
        self.confirm_etag_with_head(op, key, etag_of_reply(op, key, reply.e_tag())?, expected).await
    }

    /// Copies an object of at most 5 GiB within the bucket; larger objects must be copied in parts.
    /// `source_etag` is a condition on the source, and `condition` on the destination; a 412
    /// doesn't say which failed. `metadata` replaces the source's metadata, and `None` keeps it.
    /// Tags are always kept.
    #[boxed]
    pub async fn copy(
        &self,
        source: &str,
        source_etag: Option<&Etag>,
        key: &str,
        metadata: Option<&Metadata>,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let copied = self.send_copy_request(source, source_etag, key, metadata, condition).await;
        let refused = copied.as_ref().err().zip(metadata);
        match refused.and_then(|(e, metadata)| self.drop_amz_headers_after_refusal(e, metadata)) {
            Some(less) => {
                self.send_copy_request(source, source_etag, key, Some(&less), condition).await
            }
            None => copied,
        }
    }

    async fn send_copy_request(
        &self,
        source: &str,
        source_etag: Option<&Etag>,
        key: &str,
        metadata: Option<&Metadata>,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error> {
        let op = Operation::Copy;
        let full = self.escaped_prefixed_key(op, key)?;
        let (if_match, if_none_match) = condition.if_match_and_if_none_match(self);
        let directive = match metadata {
            Some(_) => MetadataDirective::Replace,
            None => MetadataDirective::Copy,
        };
        let request = self
            .client()
            .copy_object()
            .bucket(self.name())
            .key(full)
            .copy_source(self.copy_source_header_value(op, source)?)
            .set_copy_source_if_match(source_etag.map(Etag::quoted))
            .metadata_directive(directive)
            .set_metadata(metadata.and_then(user_metadata_to_sdk_map))
            .set_if_match(if_match)
            .set_if_none_match(if_none_match);
        let none = Metadata::new();
        let copy = || {
            let metadata =
                self.with_configured_encryption_and_class(key, metadata.unwrap_or(&none));
            let headers = headers::copy_request_header_setter(&metadata);
            self.backdate_signature(request.clone().customize().mutate_request(headers)).send()
        };
        let (reply, _) = self.send(op, key, Duration::ZERO, copy).await?;
        let made = etag_of_reply(op, key, reply.copy_object_result().and_then(|r| r.e_tag()))?;
        let is_encrypted = is_kms_encrypted(reply.server_side_encryption());
        let same = source_etag.filter(|etag| !is_encrypted && !etag.is_multipart()).cloned();
        self.confirm_etag_with_head(op, key, made, same).await
    }

    /// Deletes an object. Also succeeds if the key doesn't exist, even with a condition.
    #[boxed]
    pub async fn delete(&self, key: &str, if_match: Option<&Etag>) -> Result<(), S3Error> {
        let op = Operation::Delete;
        let full = self.escaped_prefixed_key(op, key)?;
        let request = self
            .client()
            .delete_object()
            .bucket(self.name())
            .key(full)
            .set_if_match(if_match.map(|etag| self.if_match_header_value(etag)));
        let delete = || self.backdate_signature(request.clone().customize()).send();
        match self.send(op, key, Duration::ZERO, delete).await {
            Ok(_) => Ok(()),
            Err(e) if e.kind == ErrorKind::NotFound => Ok(()),
            Err(e) => Err(e),
        }
    }
}

/// Whether S3 encrypts the object with KMS. The etag of such an object is not an MD5.
pub(super) fn is_kms_encrypted(by: Option<&ServerSideEncryption>) -> bool {
    matches!(by, Some(ServerSideEncryption::AwsKms | ServerSideEncryption::AwsKmsDsse))
}

pub(super) fn content_length(op: Operation, key: &str, body: &UploadBody) -> Result<i64, S3Error> {
    i64::try_from(body.len())
        .map_err(|_| S3Error::new(ErrorKind::Invalid, op, key, "the body is too long"))
}

pub(super) fn user_metadata_to_sdk_map(
    metadata: &Metadata,
) -> Option<std::collections::HashMap<String, String>> {
    let user = metadata.iter().filter(|(name, _)| !name.starts_with(':'));
    // Encodes values that aren't ASCII as in RFC 2047, because servers differ in how they return
    // raw bytes.
    let ascii = |value: &String| match value.is_ascii() {
        true => value.clone(),
        false => format!("=?UTF-8?B?{}?=", aws_smithy_types::base64::encode(value)),
    };
    let user: std::collections::HashMap<_, _> = user.map(|(k, v)| (k.clone(), ascii(v))).collect();
    (!user.is_empty()).then_some(user)
}
