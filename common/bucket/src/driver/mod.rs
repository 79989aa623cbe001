//! The one interface between [`crate::Bucket`] and an object store's protocol (R234).
//!
//! A driver builds requests, reads replies, and sorts errors into [`ErrorKind`]s. It sends each
//! request through the [`Transport`], which has the limits, timeouts and retries. The checks of
//! reads and listings, the checksums and the probe are above the driver, too.
//!
//! Keys are relative to the bucket's prefix. The methods of [`crate::Bucket`] with the same names
//! document the arguments.

pub(super) mod azure;
mod azure_foreign;
mod azure_headers;
mod azure_key;
mod azure_listing;
pub(super) mod bounds;
pub(super) mod google;
mod http;
mod login;
mod login_sources;
mod login_variables;
pub(super) mod pages;
mod rest;
pub(super) mod s3;
mod tls;

use std::{ops::Range, path::PathBuf, time::Duration};

use async_trait::async_trait;
use aws_smithy_types::byte_stream::ByteStream;
use tokio::sync::OwnedSemaphorePermit;

use crate::{
    checksums::Checksums,
    error::{ErrorKind, S3Error},
    operation::Operation,
    transport::{Transport, UploadBody},
    types::{
        Etag, ListPage, ListRequest, ListedPart, ListedUpload, Metadata, ObjectInfo, Part,
        Protection, UploadId, WritePrecondition,
    },
};

/// The slowest speed at which S3 is expected to copy a part, in bytes per second. Determines the
/// timeout of a part copy.
const PART_COPY_BYTES_PER_S_MIN: u64 = 4 << 20;
/// The time that is added to the timeout of CompleteMultipartUpload for each part.
const COMPLETE_TIMEOUT_PER_PART: Duration = Duration::from_millis(100);

/// The head of the reply to a GET, and its unread body. Nothing was compared with the request yet.
pub(super) struct GetReply {
    pub(super) info: ObjectInfo,
    /// The range of the object that the reply says it has.
    pub(super) range: Range<u64>,
    /// What may be the MD5 of the whole object, in hexadecimal digits.
    pub(super) md5: Option<Etag>,
    pub(super) body: ByteStream,
    pub(super) permit: OwnedSemaphorePermit,
}

/// The checksum with which the store verifies a part, in base64.
pub(super) enum PartChecksum {
    None,
    Md5(String),
    Crc32c(String),
}

/// The object that a copy reads. With an `etag`, the copy fails unless the object has it.
#[derive(Clone, Copy)]
pub(super) struct CopySource<'a> {
    pub(super) key: &'a str,
    pub(super) etag: Option<&'a Etag>,
}

/// A part of a multipart upload, which is yet to be filled.
#[derive(Clone, Copy)]
pub(super) struct PartTarget<'a> {
    pub(super) key: &'a str,
    pub(super) upload: &'a UploadId,
    /// 1 to 10,000.
    pub(super) number: u16,
}

/// The requests of one kind of object store. Those with a default are optional.
///
/// A method that changes an object returns `Ambiguous` if the change may have been made, or may
/// still be made. After any other error it was certainly not made (I3).
#[async_trait]
pub(super) trait Driver: Send + Sync {
    /// `range` isn't empty.
    async fn get(
        &self,
        transport: &Transport,
        key: &str,
        etag: Option<&Etag>,
        range: Option<Range<u64>>,
    ) -> Result<GetReply, S3Error>;

    async fn head(&self, transport: &Transport, key: &str) -> Result<ObjectInfo, S3Error>;

    /// Returns one page, which may be empty although more pages follow. `pages.rs` has the rest.
    async fn list(&self, transport: &Transport, request: &ListRequest)
    -> Result<ListPage, S3Error>;

    /// The store must verify `body` against `checksums`.
    async fn put(
        &self,
        transport: &Transport,
        key: &str,
        body: UploadBody,
        checksums: Option<&Checksums>,
        metadata: &Metadata,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error>;

    async fn copy(
        &self,
        transport: &Transport,
        source: CopySource<'_>,
        key: &str,
        metadata: Option<&Metadata>,
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error>;

    /// May fail with `NotFound`.
    async fn delete(
        &self,
        transport: &Transport,
        key: &str,
        if_match: Option<&Etag>,
    ) -> Result<(), S3Error>;

    async fn create_multipart(
        &self,
        transport: &Transport,
        key: &str,
        metadata: &Metadata,
    ) -> Result<UploadId, S3Error>;

    /// Returns the text by which `complete_multipart` names the part.
    async fn upload_part(
        &self,
        transport: &Transport,
        part: PartTarget<'_>,
        body: UploadBody,
        checksum: PartChecksum,
    ) -> Result<Etag, S3Error>;

    /// Like `upload_part`. `range` isn't empty.
    async fn upload_part_copy(
        &self,
        transport: &Transport,
        part: PartTarget<'_>,
        source: CopySource<'_>,
        range: Option<Range<u64>>,
    ) -> Result<Etag, S3Error>;

    /// The parts' numbers are valid.
    async fn complete_multipart(
        &self,
        transport: &Transport,
        key: &str,
        upload: &UploadId,
        parts: &[Part],
        condition: &WritePrecondition,
    ) -> Result<Etag, S3Error>;

    /// May fail with `NotFound`.
    async fn abort_multipart(
        &self,
        transport: &Transport,
        key: &str,
        upload: &UploadId,
    ) -> Result<(), S3Error>;

    /// Removes parts that belong to no upload in the metadata log, and that nobody needs any more.
    async fn remove_abandoned_parts(&self, _: &Transport) -> Result<(), S3Error> {
        Ok(())
    }

    /// Fails with `Invalid` if the store never takes an object at `key`. Sends no request.
    fn check_new_key(&self, transport: &Transport, key: &str) -> Result<(), S3Error>;

    /// Fails with `Invalid` if the bucket is of a kind with which Ebbtide can't work.
    async fn check_kind_of_bucket(&self, _: &Transport) -> Result<(), S3Error> {
        Ok(())
    }

    async fn keeps_versions(&self, _: &Transport) -> Result<bool, S3Error> {
        Ok(false)
    }

    /// Whether a reply has shown that the server keeps no versions of keys that end in `/`.
    fn loses_old_markers(&self) -> bool {
        false
    }

    /// Learns what a listing must know about the bucket's versions. Fails only for a transient
    /// reason.
    async fn look_for_versions(&self, _: &Transport) -> Result<(), S3Error> {
        Ok(())
    }

    /// Whether a reply has shown that the bucket has versions.
    fn has_shown_versions(&self) -> bool {
        false
    }

    async fn delete_many(
        &self,
        _: &Transport,
        _: &[(&str, Etag)],
    ) -> Result<Vec<Result<(), S3Error>>, S3Error> {
        Err(unsupported(Operation::DeleteMany))
    }

    async fn list_parts(
        &self,
        _: &Transport,
        _key: &str,
        _: &UploadId,
    ) -> Result<Vec<ListedPart>, S3Error> {
        Err(unsupported(Operation::ListParts))
    }

    async fn list_multipart_uploads(
        &self,
        _: &Transport,
        _prefix: &str,
    ) -> Result<Vec<ListedUpload>, S3Error> {
        Err(unsupported(Operation::ListMultipartUploads))
    }

    async fn tags_and_acl_as_headers(
        &self,
        _: &Transport,
        _key: &str,
    ) -> Result<Metadata, S3Error> {
        Ok(Metadata::new())
    }

    /// See [`crate::Bucket::headers_lost_by_copy`].
    async fn headers_lost_by_copy(
        &self,
        transport: &Transport,
        key: &str,
    ) -> Result<Metadata, S3Error> {
        self.tags_and_acl_as_headers(transport, key).await
    }

    async fn protection(
        &self,
        _: &Transport,
        _key: &str,
        _: &Etag,
        _is_moved: bool,
    ) -> Result<Option<Protection>, S3Error> {
        Ok(None)
    }

    async fn are_tags_denied(&self, _: &Transport, _key: &str) -> Result<bool, S3Error> {
        Ok(false)
    }

    async fn create_bucket(&self, _: &Transport) -> Result<(), S3Error> {
        Err(unsupported(Operation::CreateBucket))
    }
}

/// The time that is added to the timeout of a request which makes the server copy `bytes`.
fn copy_time_allowance(bytes: u64) -> Duration {
    Duration::from_secs(bytes / PART_COPY_BYTES_PER_S_MIN)
}

/// The time that is added to the timeout of a request which joins `parts`.
fn complete_time_allowance(parts: &[Part]) -> Duration {
    COMPLETE_TIMEOUT_PER_PART * parts.len() as u32
}

/// For a delete or an abort, whose goal is reached if there is nothing to remove.
pub(super) fn ignore_not_found(result: Result<(), S3Error>) -> Result<(), S3Error> {
    result.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}

fn unsupported(op: Operation) -> S3Error {
    S3Error::new(ErrorKind::Invalid, op, "", "Ebbtide sends this request only to S3")
}

/// Reads a file of credentials or a token, of at most 1 MiB, on a thread that may block.
pub(crate) async fn read_secret_file(path: impl Into<PathBuf>) -> std::io::Result<String> {
    let path = path.into();
    tokio::task::spawn_blocking(move || ebb_values::read_small_file(path)).await?
}

/// Returns the value of an environment variable, unless it is unset or empty.
fn env_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// Encodes a value that isn't ASCII as in RFC 2047, because servers differ in how they return raw
/// bytes.
fn ascii_header_value(value: &str) -> String {
    match value.is_ascii() {
        true => value.to_owned(),
        false => format!("=?UTF-8?B?{}?=", aws_smithy_types::base64::encode(value)),
    }
}

/// The value of the header `Range`. The last offset is capped at `i64::MAX`, because servers parse
/// offsets as signed numbers. No object is that long.
fn range_header(range: &Range<u64>) -> String {
    format!("bytes={}-{}", range.start, (range.end - 1).min(i64::MAX as u64))
}

/// Returns the range that the reply to a GET has, and the object's size, from the reply's
/// Content-Length and Content-Range.
fn range_and_size_of_reply(
    key: &str,
    length: Option<u64>,
    content_range: Option<&str>,
) -> Result<(Range<u64>, u64), S3Error> {
    let fail = |text: String| S3Error::new(ErrorKind::Integrity, Operation::Get, key, text);
    let length = length.ok_or_else(|| fail("reply without a length".into()))?;
    let Some(text) = content_range else { return Ok((0..length, length)) };
    match parse_content_range(text) {
        Some((range, size)) if range.end - range.start == length => Ok((range, size)),
        Some((range, _)) => Err(fail(format!("got {range:?} in {length} bytes"))),
        None => Err(fail(format!("unreadable Content-Range '{text}'"))),
    }
}

/// Parses a Content-Range header such as `bytes 0-99/1234` into the range and the object's size.
fn parse_content_range(text: &str) -> Option<(Range<u64>, u64)> {
    let (range, size) = text.trim().strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    let (first, last): (u64, u64) = (first.parse().ok()?, last.parse().ok()?);
    let size = size.parse().ok()?;
    (first <= last && last < size).then_some((first..last + 1, size))
}

/// Percent-encodes everything except letters, digits, `-_.~` and the characters in `plain`.
fn percent_encode_except(text: &str, plain: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        let letter = char::from(byte);
        if letter.is_ascii_alphanumeric() || "-_.~".contains(letter) || plain.contains(letter) {
            encoded.push(letter);
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    encoded
}

/// Decodes a key from a listing with `encoding-type=url`, if `encoded` is true. A `%` without a
/// valid escape is kept. If the result isn't UTF-8, the text is returned unchanged.
pub fn url_decode_listed_key(text: &str, encoded: bool) -> String {
    if !encoded || !text.contains(['%', '+']) {
        return text.to_owned();
    }
    let with_spaces = text.replace('+', " ");
    let plain = percent_encoding::percent_decode_str(&with_spaces).decode_utf8();
    plain.as_deref().unwrap_or(text).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_ranges_parse_or_are_refused() {
        assert_eq!(parse_content_range("bytes 0-99/1234"), Some((0..100, 1234)));
        for bad in ["bytes 5-4/10", "bytes 0-10/10", "0-1/2", "bytes */10", "bytes 0-1/*", ""] {
            assert_eq!(parse_content_range(bad), None, "{bad}");
        }
    }

    #[test]
    fn url_encoded_keys_decode() {
        assert_eq!(url_decode_listed_key("a%2Fb%20c+d%2B", true), "a/b c d+");
        assert_eq!(url_decode_listed_key("a%2Fb", false), "a%2Fb");
        assert_eq!(url_decode_listed_key("100%", true), "100%");
        assert_eq!(url_decode_listed_key("%+5", true), "% 5");
        assert_eq!(url_decode_listed_key("%FF+", true), "%FF+");
    }
}
