//! Makes a data node's calls to S3 (ranged GETs, PUTs and part uploads), and translates S3's errors
//! into the outcomes that a core understands.

use super::buckets::NodeBucket;
use crate::core::{PayloadSegment, S3FetchError, S3Operation, zero_slices};
use bytes::Bytes;
use ebb_bucket::{ErrorKind, ObjectVersion, OpenGet, UploadBody, UploadId, VerifiedPiece};
use ebb_dataplane_protocol::bucket_key::object_key;
use ebb_dataplane_protocol::control::S3UploadOutcome;
use ebb_ring::Buf;
use std::borrow::Borrow;
use std::ops::Range;
use std::time::Duration;

/// The timeout of a GET from S3, including its retries. It is limited because the GET holds a
/// buffer, and a reader waits for it. It starts over when an older fetch succeeds (R264).
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// A range of a buffer, in the form that `Bytes::from_owner` needs.
struct BufferRange<T>(T, Range<usize>);

impl<T: Borrow<Buf>> AsRef<[u8]> for BufferRange<T> {
    fn as_ref(&self) -> &[u8] {
        &self.0.borrow()[self.1.clone()]
    }
}

fn upload_body_of(pieces: Vec<PayloadSegment<Buf>>) -> UploadBody {
    let mut body = Vec::with_capacity(pieces.len());
    for piece in pieces {
        match piece {
            PayloadSegment::Buf(buf, range) => {
                body.push(Bytes::from_owner(BufferRange(buf, range)))
            }
            PayloadSegment::Shared(buf, range) => {
                body.push(Bytes::from_owner(BufferRange(buf, range)))
            }
            PayloadSegment::Zeros(n) => body.extend(zero_slices(n).map(Bytes::from_static)),
        }
    }
    body.into()
}

/// Fetches a range of an object into the start of `buf`, as a piece of a GET that ends at the
/// offset `get_end`. No program waits for a prefetch, so its errors aren't reported.
pub(super) async fn get_object_range(
    bucket: &NodeBucket,
    object: ObjectVersion<'_>,
    range: Range<u64>,
    get_end: u64,
    open_get: Option<OpenGet>,
    buf: &mut Buf,
    is_prefetch: bool,
) -> Result<VerifiedPiece, S3FetchError> {
    let report_error = |error: &str| match is_prefetch {
        true => tracing::debug!(error, "a prefetch failed"),
        false => bucket.report_error(error),
    };
    let _permit = match open_get {
        None => bucket.get_permits.acquire().await.ok(),
        Some(_) => None,
    };
    let ObjectVersion { key, etag, .. } = object;
    let wanted = range.end - range.start;
    let take = |at: usize, bytes: &[u8]| {
        buf[at..][..bytes.len()].copy_from_slice(bytes);
        // On a slow link, other fetches wait behind this one. The bucket isn't silent for that.
        bucket.for_gets.breaker().record_reply();
    };
    let client = bucket.for_gets.with_expected_errors(is_prefetch);
    let fetching = client.read_verified_piece(object, range.clone(), get_end, open_get, take);
    let (progress, began_at) = (&bucket.fetch_progress, ebb_rpc::awake::Instant::now());
    let mut error = match progress.timeout(began_at, FETCH_TIMEOUT, Box::pin(fetching)).await {
        Ok(Ok(piece)) if piece.bytes == wanted => {
            progress.record_success(began_at);
            return Ok(piece);
        }
        // S3 returned fewer bytes than requested. So the object is shorter than the file's metadata
        // says, and must have been replaced.
        Ok(Ok(_)) => return Err(S3FetchError::Changed),
        Ok(Err(e)) => e,
        Err(_) => {
            let (url, key) = (bucket.for_gets.config().url(), object_key(key));
            report_error(&format!("a read of {url}{key} got no reply in {FETCH_TIMEOUT:?}"));
            return Err(S3FetchError::Unavailable);
        }
    };
    if matches!(error.kind, ErrorKind::NotFound | ErrorKind::PreconditionFailed) {
        tracing::debug!(%error, "a fetch found another object");
        return Err(S3FetchError::Changed);
    }
    // These errors may mean that the object was replaced: the new object may be too short for the
    // requested range, or the server may have ignored If-Match. Find out with a HEAD request.
    if matches!(error.kind, ErrorKind::Invalid | ErrorKind::Integrity) {
        match client.head(key).await {
            Ok(info) if info.etag != *etag || info.size < range.end => {
                return Err(S3FetchError::Changed);
            }
            Err(e) if e.is_not_found() => return Err(S3FetchError::Changed),
            Err(e) if e.is_transient() => error = e,
            _ => {}
        }
    }
    report_error(&error.to_string());
    Err(match error.kind {
        ErrorKind::Corrupt => S3FetchError::Damaged,
        ErrorKind::Archived => S3FetchError::Archived,
        _ if error.is_permanent() => S3FetchError::Refused,
        _ => S3FetchError::Unavailable,
    })
}

/// Sends a PUT or a part upload to S3, without retries. (Only a PUT whose optional headers S3
/// refuses is sent again, without these.) The outcome distinguishes success, failure and a lost
/// reply. A lost reply never counts as success, because a file may become clean only after S3 has
/// confirmed its object (I3).
pub(super) async fn upload_object_or_part(
    target: &NodeBucket,
    work: S3Operation<Buf>,
) -> S3UploadOutcome {
    let bucket = &target.for_uploads;
    let result = match work {
        S3Operation::Put { key, body, metadata, condition, expires_s } => {
            let bucket = bucket.with_signature_expiry(expires_s);
            let metadata = metadata.into_iter().collect();
            let put = bucket.put(&key, upload_body_of(body), &metadata, &(&condition).into()).await;
            put.map(|etag| (etag, Vec::new()))
        }
        S3Operation::UploadPart { key, upload_id, part_number, uses_crc32c, body } => {
            let (upload, body) = (UploadId::new(upload_id), upload_body_of(body));
            let part = match uses_crc32c {
                true => bucket.upload_part_with_crc32c(&key, &upload, part_number, body).await,
                false => bucket.upload_part(&key, &upload, part_number, body).await,
            };
            part.map(|p| (p.etag, p.crcs))
        }
        S3Operation::Fetch { .. } => {
            debug_assert!(false, "a fetch is not a mutation");
            return S3UploadOutcome::Failed("not a mutation".into());
        }
    };
    match result {
        Ok((etag, crcs)) => S3UploadOutcome::Stored { etag: etag.as_str().to_owned(), crcs },
        Err(e) => {
            let outcome = e.to_upload_outcome();
            if outcome != S3UploadOutcome::ConditionFailed && e.kind != ErrorKind::Late {
                target.report_error(&e.to_string());
            }
            outcome
        }
    }
}
