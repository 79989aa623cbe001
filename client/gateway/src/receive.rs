//! Receives the bytes of a request, or of a copy's source, and verifies their declared length and
//! checksums (R128). This module buffers nothing: the bytes go straight into the client library's
//! write buffer, which is bounded.

use crate::error::from_client_error;
use crate::front::RequestContext;
use crate::get::check_version_id_is_null;
use crate::headers::etag_of;
use crate::read::{ObjectByteStream, ObjectSnapshot};
use crate::sums::{ChecksumAlgorithm, ChecksumHasher, ObjectChecksum};
use crate::tree::S3RequestHandler;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use ebb_http::conditions::ReadPreconditions;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use md5::{Digest, Md5};
use s3s::dto::{CopySource, StreamingBlob};
use s3s::{S3ErrorCode, S3Request, S3Result, TrailingHeaders, s3_error};

/// Maximum number of bytes in one PUT, part or copy. AWS S3 has the same limit.
const BODY_BYTES_MAX: u64 = 5 << 30;

/// A stream of bytes to write, with their declared length and checksums.
pub(crate) struct IncomingContent {
    byte_stream: BoxStream<'static, S3Result<Bytes>>,
    pub(crate) declared_size_bytes: Option<u64>,
    /// The algorithm of the checksum to compute over the bytes, if any.
    pub(crate) checksum_algorithm: Option<ChecksumAlgorithm>,
    declared_md5: Option<Vec<u8>>,
    /// The checksum that the client has sent in a header.
    declared_checksum: Option<String>,
    /// The request's trailing headers. The outer option is `Some` if the client has announced a
    /// checksum in a trailer.
    trailers_if_announced: Option<Option<TrailingHeaders>>,
    context: Option<RequestContext>,
    /// Number of bytes received so far. The next two fields hash these bytes.
    received_bytes: u64,
    md5_hasher: Md5,
    checksum_hasher: Option<ChecksumHasher>,
}

/// The size and checksums of bytes that have arrived and were verified.
#[derive(Clone, Debug)]
pub(crate) struct VerifiedSizeAndChecksums {
    pub(crate) size: u64,
    pub(crate) md5: [u8; 16],
    pub(crate) checksum: Option<ObjectChecksum>,
}

fn body_too_large_error() -> s3s::S3Error {
    s3_error!(EntityTooLarge, "one request may have 5 GiB: use a multipart upload")
}

impl IncomingContent {
    fn new(
        byte_stream: BoxStream<'static, S3Result<Bytes>>,
        length: Option<u64>,
    ) -> S3Result<Self> {
        if length.is_some_and(|length| length > BODY_BYTES_MAX) {
            return Err(body_too_large_error());
        }
        Ok(Self {
            byte_stream,
            declared_size_bytes: length,
            checksum_algorithm: None,
            declared_md5: None,
            declared_checksum: None,
            trailers_if_announced: None,
            context: None,
            received_bytes: 0,
            md5_hasher: Md5::new(),
            checksum_hasher: None,
        })
    }

    pub(crate) fn from_copy_source(pieces: ObjectByteStream, length: u64) -> S3Result<Self> {
        Self::new(pieces.map_err(from_client_error).boxed(), Some(length))
    }

    pub(crate) fn from_request_body<T>(
        request: &S3Request<T>,
        body: Option<StreamingBlob>,
    ) -> S3Result<Self> {
        let headers = &request.headers;
        let text = |name: &str| headers.get(name).map(|v| v.to_str().unwrap_or("?").to_owned());
        let is_chunked = request.trailing_headers.is_some();
        if !is_chunked && headers.contains_key("x-amz-decoded-content-length") {
            return Err(s3_error!(InvalidRequest, "this kind of signature allows no aws-chunked"));
        }
        let length =
            text(if is_chunked { "x-amz-decoded-content-length" } else { "content-length" });
        let length = length.map(|text| text.parse().map_err(|_| s3_error!(InvalidArgument)));
        let pieces = futures::stream::iter(body).flatten();
        let pieces = pieces.map_err(|e| match e.to_string() {
            why if why.contains("Sha256Mismatch") => crate::error::custom_s3_error(
                hyper::StatusCode::BAD_REQUEST,
                "XAmzContentSHA256Mismatch",
                "the body does not match its x-amz-content-sha256".into(),
            ),
            why if why.contains("SignatureMismatch") => s3_error!(SignatureDoesNotMatch),
            why => s3_error!(IncompleteBody, "the body is not complete: {why}"),
        });
        let md5 = text("content-md5").map(|text| {
            let md5 = BASE64.decode(text).ok().filter(|md5| md5.len() == 16);
            md5.ok_or_else(|| s3_error!(InvalidDigest, "Content-MD5 is 16 bytes in base64"))
        });
        let algorithm = ChecksumAlgorithm::from_request_headers(headers)?;
        let has_trailer = headers.contains_key("x-amz-trailer") && algorithm.is_some();
        Ok(Self {
            checksum_algorithm: algorithm,
            declared_md5: md5.transpose()?,
            declared_checksum: algorithm.and_then(|algorithm| text(algorithm.header_name())),
            trailers_if_announced: has_trailer.then(|| request.trailing_headers.clone()),
            context: request.extensions.get().cloned(),
            ..Self::new(pieces.boxed(), length.transpose()?)?
        })
    }

    /// Returns the next buffer of the body, with its offset in the body. Fails if the body is
    /// longer than declared.
    pub(crate) async fn next_offset_and_bytes(&mut self) -> S3Result<Option<(u64, Bytes)>> {
        let Some(piece) = self.byte_stream.try_next().await? else { return Ok(None) };
        let at = self.received_bytes;
        self.received_bytes += piece.len() as u64;
        match self.declared_size_bytes {
            Some(length) if self.received_bytes > length => {
                return Err(s3_error!(IncompleteBody, "the body is longer than declared"));
            }
            None if self.received_bytes > BODY_BYTES_MAX => return Err(body_too_large_error()),
            _ => {}
        }
        self.context.iter().for_each(|context| context.release_buffered_bytes(piece.len()));
        self.md5_hasher.update(&piece);
        if let Some(algorithm) = self.checksum_algorithm {
            self.checksum_hasher
                .get_or_insert_with(|| ChecksumHasher::new(algorithm))
                .update(&piece);
        }
        Ok(Some((at, piece)))
    }

    /// Verifies the length and the checksums of the body, after all of it was received.
    pub(crate) fn verify_size_and_checksums(self) -> S3Result<VerifiedSizeAndChecksums> {
        let (size, md5): (_, [u8; 16]) = (self.received_bytes, self.md5_hasher.finalize().into());
        if let Some(length) = self.declared_size_bytes.filter(|length| *length != size) {
            return Err(s3_error!(IncompleteBody, "the body has {size} bytes, not {length}"));
        }
        if self.declared_md5.is_some_and(|claimed| claimed != md5) {
            return Err(s3_error!(BadDigest, "the body does not match its Content-MD5"));
        }
        let sum = self
            .checksum_hasher
            .or(self.checksum_algorithm.map(ChecksumHasher::new))
            .map(ChecksumHasher::finish);
        if let Some(ObjectChecksum { algorithm, base64_value }) = &sum {
            let name = algorithm.header_name();
            // If an announced trailer is missing, the empty string makes the comparison fail.
            let in_trailer = self.trailers_if_announced.map(|trailers| {
                let trailers = trailers.and_then(|trailers| trailers.take()).unwrap_or_default();
                trailers.get(name).and_then(|v| v.to_str().ok()).unwrap_or_default().to_owned()
            });
            if [self.declared_checksum, in_trailer]
                .iter()
                .flatten()
                .any(|claimed| claimed != base64_value)
            {
                return Err(s3_error!(BadDigest, "the body does not match its {name}"));
            }
        }
        Ok(VerifiedSizeAndChecksums { size, md5, checksum: sum })
    }
}

/// Extracts the `x-amz-copy-source-if-*` preconditions from the input of CopyObject or
/// UploadPartCopy.
macro_rules! source_conditions {
    ($input:expr) => {
        ebb_http::conditions::ReadPreconditions {
            if_match: $input.copy_source_if_match.as_ref(),
            if_none_match: $input.copy_source_if_none_match.as_ref(),
            if_modified_since: $input.copy_source_if_modified_since.as_ref(),
            if_unmodified_since: $input.copy_source_if_unmodified_since.as_ref(),
        }
    };
}
pub(crate) use source_conditions;

impl S3RequestHandler {
    /// Opens the source object of a copy. Fails unless the caller may read that object (R126).
    pub(crate) async fn open_copy_source(
        &self,
        request: &hyper::HeaderMap,
        conditions: ReadPreconditions<'_>,
    ) -> S3Result<(crate::keys::ObjectPath, ObjectSnapshot)> {
        // Decode `+` in the source's key as a space, as AWS S3 does and the library s3s doesn't.
        // s5cmd relies on that.
        let text = request.get("x-amz-copy-source").and_then(|value| value.to_str().ok());
        let source = CopySource::parse(&text.unwrap_or_default().replace('+', "%20"));
        let Ok(CopySource::Bucket { bucket, key, version_id }) = &source else {
            return Err(s3_error!(NotImplemented, "the source of a copy is BUCKET/KEY"));
        };
        check_version_id_is_null(version_id.as_deref())?;
        let path = self.key_to_path(bucket, key)?;
        let object = self.lookup_object(&path, true).await?;
        let etag = etag_of(&object.attr).to_string();
        conditions.check_against_object(
            &etag,
            object.attr.mtime.0,
            S3ErrorCode::PreconditionFailed,
        )?;
        Ok((path, object))
    }
}
