//! GET and HEAD of an object, with ranges, parts and conditions.

use crate::error::from_client_error;
use crate::headers::{
    etag_of, part_range_and_checksum, saturating_i64, stored_checksum, timestamp, to_reply_headers,
    to_s3_etag,
};
use crate::read::{ObjectByteStream, ObjectSnapshot};
use crate::sums::{ObjectChecksum, with_checksum};
use crate::tree::S3RequestHandler;
use ebb_http::conditions::ReadPreconditions;
use futures::StreamExt;
use hyper::header::{CONTENT_RANGE, ETAG, HeaderValue, IF_RANGE};
use hyper::{HeaderMap, StatusCode};
use s3s::dto::*;
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result, s3_error};
use std::sync::Mutex;

/// The version id that is reported for every object. S3 uses this id in a bucket without
/// versioning.
pub(crate) const NULL_VERSION_ID: &str = "null";

pub(crate) fn check_version_id_is_null(version: Option<&str>) -> S3Result<()> {
    match version {
        None | Some(NULL_VERSION_ID) => Ok(()),
        Some(_) => Err(s3_error!(NoSuchVersion, "objects have no versions here")),
    }
}

/// The range, part and conditions of a GET or HEAD.
struct ReadRequest<'a> {
    preconditions: ReadPreconditions<'a>,
    range: Option<Range>,
    part_number: Option<i32>,
    wants_checksum: bool,
    headers: &'a HeaderMap,
}

/// Makes a [`ReadRequest`] from the input of a GET or a HEAD.
macro_rules! read_request {
    ($request:expr) => {{
        let input = &$request.input;
        check_version_id_is_null(input.version_id.as_deref())?;
        ReadRequest {
            preconditions: ReadPreconditions {
                if_match: input.if_match.as_ref(),
                if_none_match: input.if_none_match.as_ref(),
                if_modified_since: input.if_modified_since.as_ref(),
                if_unmodified_since: input.if_unmodified_since.as_ref(),
            },
            range: input.range,
            part_number: input.part_number,
            wants_checksum: input.checksum_mode.is_some(),
            headers: &$request.headers,
        }
    }};
}

fn insert_header(headers: &mut HeaderMap, name: &'static str, value: impl ToString) {
    if let Ok(value) = HeaderValue::try_from(value.to_string()) {
        headers.insert(name, value);
    }
}

/// Checks the request's conditions. Returns the byte range to send, and the reply's headers.
fn select_range_and_reply_headers(
    object: &ObjectSnapshot,
    key: &str,
    read_request: &ReadRequest<'_>,
) -> S3Result<(std::ops::Range<u64>, HeaderMap)> {
    let (etag, size) = (etag_of(&object.attr), object.size);
    let mut headers = to_reply_headers(&object.headers, key);
    insert_header(&mut headers, "etag", format_args!("\"{etag}\""));
    let stale = S3ErrorCode::NotModified;
    read_request
        .preconditions
        .check_against_object(&etag.to_string(), object.attr.mtime.0, stale)
        .map_err(|mut e| {
            e.set_headers(headers.get(ETAG).map(|etag| (ETAG, etag.clone())).into_iter().collect());
            e
        })?;
    // With `If-Range`, honour the range only if the etag still matches: a client that resumes a
    // download must not get the rest of another object.
    let is_same =
        read_request.headers.get(IF_RANGE).is_none_or(|etag| Some(etag) == headers.get(ETAG));
    let sum = stored_checksum(&object.headers).filter(|_| read_request.wants_checksum);
    let kind = sum.as_ref().map(ObjectChecksum::checksum_type_name);
    let (range, sum) = match (read_request.range.filter(|_| is_same), read_request.part_number) {
        (None, None) => (None, sum),
        (Some(range), None) => {
            let range = range.check(size).ok().filter(|range| !range.is_empty());
            let why = || s3_error!(InvalidRange, "the object has {size} bytes");
            (Some(range.ok_or_else(why)?), None)
        }
        (None, Some(number)) if part_range_and_checksum(&object.headers, 1).is_some() => {
            let part = part_range_and_checksum(&object.headers, u64::try_from(number).unwrap_or(0));
            let part = part.filter(|(range, _)| range.end <= size);
            let (range, text) = part.ok_or_else(|| s3_error!(InvalidPart))?;
            insert_header(&mut headers, "x-amz-mp-parts-count", etag.part_count);
            let sum = sum
                .zip(text)
                .map(|(sum, text)| ObjectChecksum { base64_value: text.to_owned(), ..sum });
            (Some(range), sum)
        }
        (None, Some(1)) => (Some(0..size), sum),
        (None, Some(_)) => return Err(s3_error!(InvalidPart, "the object is one part")),
        (Some(_), Some(_)) => return Err(s3_error!(InvalidRequest, "give a range or a part")),
    };
    if let Some((sum, kind)) = sum.zip(kind) {
        insert_header(&mut headers, sum.algorithm.header_name(), sum.base64_value);
        insert_header(&mut headers, "x-amz-checksum-type", kind);
    }
    if let Some(range) = range.as_ref().filter(|range| !range.is_empty()) {
        let (first, last) = (range.start, range.end - 1);
        insert_header(&mut headers, "content-range", format_args!("bytes {first}-{last}/{size}"));
    }
    headers.insert("accept-ranges", HeaderValue::from_static("bytes"));
    Ok((range.unwrap_or(0..size), headers))
}

/// Returns the streaming body of a GET reply. If a read fails, or the caller loses the right to
/// read, the connection is closed, and the client sees a short body.
fn body_with_rights_recheck(handler: S3RequestHandler, pieces: ObjectByteStream) -> StreamingBlob {
    let pieces = futures::stream::try_unfold((handler, pieces), async |(handler, mut pieces)| {
        handler.recheck_rights().await.map_err(from_client_error)?;
        let piece = pieces.next().await.transpose().map_err(from_client_error)?;
        Ok::<_, s3s::S3Error>(piece.map(|piece| (piece, (handler, pieces))))
    });
    // The mutex only makes the stream `Sync`, which the S3 library s3s requires.
    let pieces = Mutex::new(pieces.boxed());
    StreamingBlob::wrap(futures::stream::poll_fn(move |cx| {
        crate::lock(&pieces).poll_next_unpin(cx)
    }))
}

impl S3RequestHandler {
    pub(crate) async fn get(
        &self,
        request: S3Request<GetObjectInput>,
    ) -> S3Result<S3Response<GetObjectOutput>> {
        let (input, read_request) = (&request.input, read_request!(request));
        let path = self.key_to_path(&input.bucket, &input.key)?;
        let mut is_repeated = false;
        let (object, range, mut headers, pieces) = loop {
            let object = self.lookup_object(&path, true).await?;
            let (range, headers) =
                select_range_and_reply_headers(&object, &input.key, &read_request)?;
            // Read the object's first bytes before sending the HTTP status, so that a failed read
            // can still become an error reply.
            let mut pieces = self.stream_object_range(&object, range.clone());
            match pieces.next().await.transpose() {
                // Another program has replaced the object in the S3 bucket, or a client has
                // truncated the file. Look the object up again, but only once.
                Err(ebb_client::ClientError::Stale) if !is_repeated => is_repeated = true,
                first => {
                    pieces.prefetched_bytes = first.map_err(from_client_error)?;
                    break (object, range, headers, pieces);
                }
            }
        };
        // Drop the headers that the request overrides with `response-*`: s3s has already put those
        // into the reply.
        let query = request.uri.query().unwrap_or_default().as_bytes();
        for (name, _) in form_urlencoded::parse(query) {
            name.strip_prefix("response-").map(|header| headers.remove(header));
        }
        let range_text = headers.remove(CONTENT_RANGE);
        let output = GetObjectOutput {
            body: Some(body_with_rights_recheck(self.clone(), pieces)),
            content_length: Some(saturating_i64(range.end - range.start)),
            content_range: range_text.and_then(|text| Some(text.to_str().ok()?.to_owned())),
            last_modified: Some(timestamp(object.attr.mtime)),
            ..Default::default()
        };
        Ok(S3Response::with_headers(output, headers))
    }

    pub(crate) async fn head(
        &self,
        request: S3Request<HeadObjectInput>,
    ) -> S3Result<S3Response<HeadObjectOutput>> {
        let (input, read_request) = (&request.input, read_request!(request));
        let object =
            self.lookup_object(&self.key_to_path(&input.bucket, &input.key)?, false).await?;
        let (range, headers) = select_range_and_reply_headers(&object, &input.key, &read_request)?;
        let output = HeadObjectOutput {
            content_length: Some(saturating_i64(range.end - range.start)),
            last_modified: Some(timestamp(object.attr.mtime)),
            ..Default::default()
        };
        let status = headers.contains_key(CONTENT_RANGE).then_some(StatusCode::PARTIAL_CONTENT);
        let mut reply = S3Response::with_headers(output, headers);
        // The S3 library s3s ignores the status that a handler sets, so pass 206 in the reply's
        // extensions, where `front.rs` applies it.
        status.map(|status| reply.extensions.insert(status));
        Ok(reply)
    }

    pub(crate) async fn get_object_attributes(
        &self,
        input: GetObjectAttributesInput,
    ) -> S3Result<GetObjectAttributesOutput> {
        check_version_id_is_null(input.version_id.as_deref())?;
        let object =
            self.lookup_object(&self.key_to_path(&input.bucket, &input.key)?, false).await?;
        let names = input.object_attributes.iter().flat_map(|names| names.as_str().split(','));
        let names: Vec<_> = names.map(str::trim).collect();
        let checksum = stored_checksum(&object.headers).map(|sum| {
            let checksum_type = Some(sum.checksum_type());
            with_checksum!(Checksum { checksum_type, ..Default::default() }, Some(&sum))
        });
        let etag = etag_of(&object.attr);
        let parts = part_range_and_checksum(&object.headers, 1).map(|_| GetObjectAttributesParts {
            total_parts_count: Some(etag.part_count.into()),
            ..Default::default()
        });
        let class = StorageClass::from_static(StorageClass::STANDARD);
        Ok(GetObjectAttributesOutput {
            checksum: checksum.filter(|_| names.contains(&"Checksum")),
            e_tag: names.contains(&"ETag").then(|| to_s3_etag(etag)),
            object_parts: parts.filter(|_| names.contains(&"ObjectParts")),
            object_size: names.contains(&"ObjectSize").then(|| saturating_i64(object.size)),
            storage_class: names.contains(&"StorageClass").then_some(class),
            last_modified: Some(timestamp(object.attr.mtime)),
            ..Default::default()
        })
    }
}
