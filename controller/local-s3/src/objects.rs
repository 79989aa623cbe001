//! Object operations: translates S3's requests and replies.

use std::collections::BTreeMap;

use ebb_bucket::{Metadata, client::url_decode_listed_key};
use ebb_http::conditions::ReadPreconditions;
use hyper::{
    HeaderMap,
    header::{CONTENT_TYPE, HeaderName, HeaderValue},
};
use s3s::{
    S3ErrorCode, S3Request, S3Response, S3Result,
    dto::{
        Checksum, CopyObjectInput, CopyObjectOutput, CopyObjectResult, CopySource, ETag,
        ETagCondition, GetObjectInput, GetObjectOutput, HeadObjectInput, HeadObjectOutput,
        MetadataDirective, PutObjectInput, PutObjectOutput, Range, StreamingBlob, Tag, Timestamp,
    },
    s3_error,
};

use super::{
    body::FileBody,
    bucket::OpenObject,
    format::ObjectFileHeader,
    service::{Reply, S3RequestHandler},
    stage::{BODY_BYTES_MAX, CopyBodySource, ExpectedBodyLengthAndChecksums, announced_trailers},
};

/// Maximum size of an object's user metadata, names and values together. AWS allows only 2 KiB.
const METADATA_BYTES_MAX: usize = 8 * 1024;
const CONTENT_TYPE_DEFAULT: &str = "binary/octet-stream";

pub(super) fn timestamp_from_unix_ns(ns: i64) -> Timestamp {
    let time = time::OffsetDateTime::from_unix_timestamp_nanos(i128::from(ns));
    Timestamp::from(time.unwrap_or(time::OffsetDateTime::UNIX_EPOCH))
}

pub(super) fn strong_etag(etag: &str) -> ETag {
    ETag::Strong(etag.to_owned())
}

/// Converts a size to the signed number that S3 uses. No real size is too large for it.
pub(super) fn size_as_i64(size: u64) -> i64 {
    i64::try_from(size).unwrap_or(i64::MAX)
}

pub(super) fn validate_user_metadata(given: Option<s3s::dto::Metadata>) -> S3Result<Metadata> {
    let metadata: Metadata =
        given.into_iter().flatten().map(|(k, v)| (k.to_ascii_lowercase(), v)).collect();
    let bytes: usize = metadata.iter().map(|(k, v)| k.len() + v.len()).sum();
    if bytes > METADATA_BYTES_MAX {
        return Err(s3_error!(MetadataTooLarge));
    }
    Ok(metadata)
}

/// Headers that describe the content: a copy keeps them, unless it has metadata of its own.
const CONTENT_HEADERS: [&str; 6] = [
    "content-type",
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "expires",
];
/// Headers that are stored with an object, but that CopyObject takes only from its request and
/// never from the source object.
const UNCOPIED_HEADERS: [&str; 2] = ["x-amz-website-redirect-location", "x-amz-storage-class"];
/// The request header with an object's tags, as percent-encoded `name=value&…`.
const TAGGING_HEADER: &str = "x-amz-tagging";

/// Returns the headers of a request that are stored with the object.
pub(super) fn request_headers_to_store(given: &HeaderMap) -> BTreeMap<String, String> {
    let names = CONTENT_HEADERS.into_iter().chain(UNCOPIED_HEADERS).chain([TAGGING_HEADER]);
    let kept = names.filter_map(|name| {
        let values = given.get_all(name).iter().filter_map(|value| value.to_str().ok());
        let parts = values.flat_map(|value| value.split(','));
        // `aws-chunked` says how the body was sent, not what it contains.
        let parts = parts.filter(|part| part.trim() != "aws-chunked");
        let value = parts.collect::<Vec<_>>().join(",");
        (!value.trim().is_empty()).then(|| (name.to_owned(), value.trim().to_owned()))
    });
    kept.collect()
}

/// The headers for the destination of a copy.
fn copy_destination_headers(
    mut source: BTreeMap<String, String>,
    request: &HeaderMap,
    replaces_metadata: bool,
) -> BTreeMap<String, String> {
    let mut given = request_headers_to_store(request);
    let replaces_tags =
        request.get("x-amz-tagging-directive").is_some_and(|value| value == "REPLACE");
    let kept = CONTENT_HEADERS.into_iter().filter(|_| !replaces_metadata);
    for name in kept.chain((!replaces_tags).then_some(TAGGING_HEADER)) {
        match source.remove(name) {
            Some(value) => given.insert(name.to_owned(), value),
            None => given.remove(name),
        };
    }
    given
}

/// Parses an object's tags from its stored `x-amz-tagging` header.
pub(super) fn tags_of(headers: &BTreeMap<String, String>) -> Vec<Tag> {
    let text = headers.get(TAGGING_HEADER).map_or("", String::as_str);
    let pairs = text.split('&').filter(|pair| !pair.is_empty());
    let tag = |pair: &str| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        Tag {
            key: Some(url_decode_listed_key(name, true)),
            value: Some(url_decode_listed_key(value, true)),
        }
    };
    pairs.map(tag).collect()
}

/// Converts an object's stored headers to the HTTP headers of a GET or HEAD response.
fn stored_to_response_headers(kept: &BTreeMap<String, String>) -> HeaderMap {
    let mut shown = HeaderMap::new();
    shown.insert(CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE_DEFAULT));
    for (name, value) in kept.iter().filter(|(name, _)| *name != TAGGING_HEADER) {
        let (name, value) = (HeaderName::try_from(name), HeaderValue::try_from(value));
        if let (Ok(name), Ok(value)) = (name, value) {
            shown.insert(name, value);
        }
    }
    let tags = tags_of(kept).len();
    if tags > 0 {
        shown.insert("x-amz-tagging-count", tags.into());
    }
    shown
}

/// The body's length; if it is sent in signed chunks, the length of their content.
pub(super) fn body_length<T>(req: &S3Request<T>, content_length: Option<i64>) -> Option<i64> {
    let decoded = req.headers.get("x-amz-decoded-content-length");
    decoded.and_then(|value| value.to_str().ok()?.parse().ok()).or(content_length)
}

/// Returns the byte range to send of an object with `size` bytes, and whether the response is
/// partial because the request had a Range header.
fn resolve_range_header(
    range: Option<&Range>,
    size: u64,
) -> S3Result<(std::ops::Range<u64>, bool)> {
    match range {
        None => Ok((0..size, false)),
        Some(range) => match range.check(size) {
            Ok(range) if range.start < range.end => Ok((range, true)),
            _ => Err(s3_error!(InvalidRange, "the object has {size} bytes")),
        },
    }
}

fn content_range(range: &std::ops::Range<u64>, size: u64) -> String {
    format!("bytes {}-{}/{size}", range.start, range.end.saturating_sub(1))
}

impl S3RequestHandler {
    pub(super) async fn handle_put(
        &self,
        mut req: S3Request<PutObjectInput>,
    ) -> Reply<PutObjectOutput> {
        let length = body_length(&req, req.input.content_length);
        let trailers = req.trailing_headers.take();
        let trailer_names = announced_trailers(&req.headers);
        let headers = request_headers_to_store(&req.headers);
        let input = req.input;
        let bucket = self.store.bucket(&input.bucket)?;
        let (if_match, if_none_match) = (input.if_match, input.if_none_match);
        let metadata = validate_user_metadata(input.metadata)?;
        let head = ObjectFileHeader { metadata, headers, ..ObjectFileHeader::new(input.key) };
        let declared = ExpectedBodyLengthAndChecksums {
            length,
            md5: input.content_md5,
            checksum: Checksum {
                checksum_crc32: input.checksum_crc32,
                checksum_crc32c: input.checksum_crc32c,
                checksum_crc64nvme: input.checksum_crc64nvme,
                checksum_sha1: input.checksum_sha1,
                checksum_sha256: input.checksum_sha256,
                ..Checksum::default()
            },
            trailers,
            trailer_names,
        };
        let staged = bucket.staging.stage_request_body(head, input.body, declared).await?;
        let entry = bucket.commit_staged_object(staged, if_match, if_none_match).await?;
        let output =
            PutObjectOutput { e_tag: Some(strong_etag(&entry.etag)), ..PutObjectOutput::default() };
        Ok(S3Response::new(output))
    }

    async fn open_object_for_read(
        &self,
        bucket: &str,
        key: &str,
        conditions: ReadPreconditions<'_>,
    ) -> S3Result<OpenObject> {
        let opened = self.store.bucket(bucket)?.open_object(key).await?;
        let head = &opened.header;
        conditions.check_against_object(&head.etag, head.modified_ns, S3ErrorCode::NotModified)?;
        Ok(opened)
    }

    pub(super) async fn handle_get(
        &self,
        req: S3Request<GetObjectInput>,
    ) -> Reply<GetObjectOutput> {
        let input = &req.input;
        let conditions = ReadPreconditions {
            if_match: input.if_match.as_ref(),
            if_none_match: input.if_none_match.as_ref(),
            if_modified_since: input.if_modified_since.as_ref(),
            if_unmodified_since: input.if_unmodified_since.as_ref(),
        };
        let OpenObject { file, header: head, body_offset } =
            self.open_object_for_read(&input.bucket, &input.key, conditions).await?;
        let (range, partial) = resolve_range_header(input.range.as_ref(), head.size)?;
        let headers = stored_to_response_headers(&head.headers);
        let output = GetObjectOutput {
            accept_ranges: Some("bytes".to_owned()),
            content_length: Some(size_as_i64(range.end - range.start)),
            content_range: partial.then(|| content_range(&range, head.size)),
            e_tag: Some(strong_etag(&head.etag)),
            last_modified: Some(timestamp_from_unix_ns(head.modified_ns)),
            metadata: Some(head.metadata.into_iter().collect()),
            body: Some(StreamingBlob::new(FileBody::new(
                file,
                body_offset + range.start,
                body_offset + range.end,
            ))),
            ..GetObjectOutput::default()
        };
        Ok(S3Response::with_headers(output, headers))
    }

    pub(super) async fn handle_head(
        &self,
        req: S3Request<HeadObjectInput>,
    ) -> Reply<HeadObjectOutput> {
        let input = &req.input;
        let conditions = ReadPreconditions {
            if_match: input.if_match.as_ref(),
            if_none_match: input.if_none_match.as_ref(),
            if_modified_since: input.if_modified_since.as_ref(),
            if_unmodified_since: input.if_unmodified_since.as_ref(),
        };
        let OpenObject { header: head, .. } =
            self.open_object_for_read(&input.bucket, &input.key, conditions).await?;
        let (range, partial) = resolve_range_header(input.range.as_ref(), head.size)?;
        let headers = stored_to_response_headers(&head.headers);
        let output = HeadObjectOutput {
            accept_ranges: Some("bytes".to_owned()),
            content_length: Some(size_as_i64(range.end - range.start)),
            content_range: partial.then(|| content_range(&range, head.size)),
            e_tag: Some(strong_etag(&head.etag)),
            last_modified: Some(timestamp_from_unix_ns(head.modified_ns)),
            metadata: Some(head.metadata.into_iter().collect()),
            ..HeadObjectOutput::default()
        };
        Ok(S3Response::with_headers(output, headers))
    }

    /// Opens the source object of a copy, and checks it against the request's
    /// `x-amz-copy-source-if-*` preconditions.
    pub(super) async fn open_copy_source(
        &self,
        source: &CopySource,
        conditions: ReadPreconditions<'_>,
    ) -> S3Result<OpenObject> {
        let CopySource::Bucket { bucket, key, version_id: None } = source else {
            return Err(s3_error!(NotImplemented, "a copy source must be bucket/key"));
        };
        let opened = self.store.bucket(bucket)?.open_object(key).await?;
        let ObjectFileHeader { etag, modified_ns, .. } = &opened.header;
        conditions.check_against_object(etag, *modified_ns, S3ErrorCode::PreconditionFailed)?;
        Ok(opened)
    }

    pub(super) async fn handle_copy(
        &self,
        req: S3Request<CopyObjectInput>,
    ) -> Reply<CopyObjectOutput> {
        // Parse the destination's If-Match and If-None-Match from the raw headers, because the s3s
        // crate has no fields for them.
        let condition = |name: &str| match req.headers.get(name) {
            None => Ok(None),
            Some(value) => ETagCondition::parse_http_header(value.as_bytes())
                .map(Some)
                .map_err(|e| s3_error!(InvalidArgument, "{name}: {e}")),
        };
        let (if_match, if_none_match) = (condition("if-match")?, condition("if-none-match")?);
        let input = req.input;
        let bucket = self.store.bucket(&input.bucket)?;
        let conditions = ReadPreconditions {
            if_match: input.copy_source_if_match.as_ref(),
            if_none_match: input.copy_source_if_none_match.as_ref(),
            if_modified_since: input.copy_source_if_modified_since.as_ref(),
            if_unmodified_since: input.copy_source_if_unmodified_since.as_ref(),
        };
        let OpenObject { file, header: source, body_offset: offset } =
            self.open_copy_source(&input.copy_source, conditions).await?;
        if source.size > BODY_BYTES_MAX {
            return Err(s3_error!(InvalidRequest, "objects above 5 GiB must be copied in parts"));
        }
        bucket
            .check_preconditions_early(&input.key, if_match.as_ref(), if_none_match.as_ref())
            .await?;
        let replace = input
            .metadata_directive
            .as_ref()
            .is_some_and(|d| d.as_str() == MetadataDirective::REPLACE);
        let metadata =
            if replace { validate_user_metadata(input.metadata)? } else { source.metadata };
        let headers = copy_destination_headers(source.headers, &req.headers, replace);
        // The etag of a single-PUT object is its MD5, which the copy can keep. The etag of a
        // multipart object isn't, so the copy's MD5 must be computed.
        let of_parts = source.etag.contains('-');
        let etag = if of_parts { String::new() } else { source.etag };
        let head = ObjectFileHeader { etag, metadata, headers, ..ObjectFileHeader::new(input.key) };
        let body = vec![CopyBodySource::Range(file, offset..offset + source.size)];
        let staged = bucket.staging.copy_sources_to_staged_file(head, body, of_parts).await?;
        let entry = bucket.commit_staged_object(staged, if_match, if_none_match).await?;
        let result = CopyObjectResult {
            e_tag: Some(strong_etag(&entry.etag)),
            last_modified: Some(timestamp_from_unix_ns(entry.modified_ns)),
            ..CopyObjectResult::default()
        };
        let output =
            CopyObjectOutput { copy_object_result: Some(result), ..CopyObjectOutput::default() };
        Ok(S3Response::new(output))
    }
}
