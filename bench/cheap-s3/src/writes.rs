//! PUT, copies, multipart uploads and deletes.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{CONTENT_TYPE, ETAG};
use hyper::{HeaderMap, Method, StatusCode};
use time::OffsetDateTime;

use crate::bucket::{Bucket, Content, Upload};
use crate::link::Received;
use crate::messages::{
    Refusal, Reply, Request, empty_reply, escape, key_of, set_header, unescape, xml_reply, xml_time,
};
use crate::reads::parse_range;

pub(crate) fn change(
    bucket: &mut Bucket,
    request: &Request,
    body: Received,
) -> Result<Reply, Refusal> {
    let upload_id = request.text("uploadId");
    match request.method {
        Method::PUT if request.has("tagging") || request.has("acl") => Err(Refusal::NotImplemented),
        Method::PUT if request.key.is_empty() => Ok(empty_reply(StatusCode::OK)),
        Method::PUT => put(bucket, request, body),
        Method::POST if request.has("delete") => delete_many(bucket, body),
        Method::POST if request.has("uploads") => Ok(begin_upload(bucket, request)),
        Method::POST => complete_upload(bucket, request),
        Method::DELETE if request.has("uploadId") => {
            bucket.uploads.remove(upload_id).ok_or(Refusal::NoSuchUpload)?;
            Ok(empty_reply(StatusCode::NO_CONTENT))
        }
        Method::DELETE => {
            check_conditions(bucket, request)?;
            bucket.objects.remove(&request.key);
            Ok(empty_reply(StatusCode::NO_CONTENT))
        }
        _ => Err(Refusal::NotImplemented),
    }
}

fn check_conditions(bucket: &Bucket, request: &Request) -> Result<(), Refusal> {
    let object = bucket.objects.get(&request.key).map(|object| &**object);
    match (request.matches("if-match", object), request.matches("if-none-match", object)) {
        (Some(false), _) | (_, Some(true)) => Err(Refusal::PreconditionFailed),
        _ => Ok(()),
    }
}

/// The values are copied, because each would keep its connection's whole buffer.
fn kept_headers(request: &Request) -> HeaderMap {
    let all = request.headers.iter();
    all.filter(|(name, _)| *name == CONTENT_TYPE || name.as_str().starts_with("x-amz-meta-"))
        .filter_map(|(name, value)| Some((name.clone(), value.as_bytes().try_into().ok()?)))
        .collect()
}

/// Checks the CRC-32C of a small upload, because `ebb up` tests whether its bucket does.
fn uploaded(bucket: &mut Bucket, request: &Request, body: Received) -> Result<Content, Refusal> {
    match body {
        Received::Dropped { size } => Ok(bucket.noise(size)),
        Received::Kept(bytes) => match request.header("x-amz-checksum-crc32c") {
            Some(sum) if sum != STANDARD.encode(crc32c::crc32c(&bytes).to_be_bytes()) => {
                Err(Refusal::BadDigest)
            }
            _ => Ok(bucket.keep(bytes)),
        },
    }
}

fn copied(
    bucket: &mut Bucket,
    request: &Request,
    path: &str,
) -> Result<(Content, HeaderMap), Refusal> {
    let source = bucket.objects.get(&key_of(path)).ok_or(Refusal::NoSuchKey)?.clone();
    if request.matches("x-amz-copy-source-if-match", Some(&source)) == Some(false) {
        return Err(Refusal::PreconditionFailed);
    }
    let mut content = source.content.clone();
    if let Some(header) = request.header("x-amz-copy-source-range") {
        let range = parse_range(header, content.size)?;
        content = match content.kept {
            Some(bytes) => Content::of(bytes.slice(range.start as usize..range.end as usize)),
            None => bucket.noise(range.end - range.start),
        };
    }
    Ok(match request.header("x-amz-metadata-directive") {
        Some("REPLACE") => (content, kept_headers(request)),
        _ => (content, source.headers.clone()),
    })
}

/// Stores an object or a part, from the body or from another object.
fn put(bucket: &mut Bucket, request: &Request, body: Received) -> Result<Reply, Refusal> {
    let source = request.header("x-amz-copy-source");
    let (content, headers) = match source {
        Some(path) => copied(bucket, request, path)?,
        None => (uploaded(bucket, request, body)?, kept_headers(request)),
    };
    let etag = content.etag.clone();
    let copy_result = if let Some(number) = request.number("partNumber") {
        let upload = bucket.uploads.get_mut(request.text("uploadId"));
        upload.ok_or(Refusal::NoSuchUpload)?.parts.insert(number, content);
        "CopyPartResult"
    } else {
        check_conditions(bucket, request)?;
        bucket.store(&request.key, content, headers);
        "CopyObjectResult"
    };
    if source.is_some() {
        let now = xml_time(OffsetDateTime::now_utc());
        let elements = format!("<ETag>{etag}</ETag><LastModified>{now}</LastModified>");
        return Ok(xml_reply(copy_result, &elements));
    }
    let mut reply = empty_reply(StatusCode::OK);
    set_header(&mut reply, ETAG, &etag);
    Ok(reply)
}

fn begin_upload(bucket: &mut Bucket, request: &Request) -> Reply {
    let (id, key) = (bucket.new_id(), escape(&request.key));
    let elements = format!("<Key>{key}</Key><UploadId>{id}</UploadId>");
    bucket.uploads.insert(id, Upload { headers: kept_headers(request), parts: Default::default() });
    xml_reply("InitiateMultipartUploadResult", &elements)
}

/// Joins all uploaded parts, whichever the request lists.
fn complete_upload(bucket: &mut Bucket, request: &Request) -> Result<Reply, Refusal> {
    check_conditions(bucket, request)?;
    let upload = bucket.uploads.remove(request.text("uploadId")).ok_or(Refusal::NoSuchUpload)?;
    let mut whole = bucket.noise(upload.parts.values().map(|part| part.size).sum());
    if upload.parts.len() == 1 {
        whole.kept = upload.parts.into_values().next().and_then(|part| part.kept);
    }
    let elements = format!("<Key>{}</Key><ETag>{}</ETag>", escape(&request.key), whole.etag);
    bucket.store(&request.key, whole, upload.headers);
    Ok(xml_reply("CompleteMultipartUploadResult", &elements))
}

/// Ignores the conditions of single keys.
fn delete_many(bucket: &mut Bucket, body: Received) -> Result<Reply, Refusal> {
    let Received::Kept(xml) = body else { return Err(Refusal::InvalidArgument) };
    let mut deleted = String::new();
    for rest in String::from_utf8_lossy(&xml).split("<Key>").skip(1) {
        let (key, _) = rest.split_once("</Key>").ok_or(Refusal::InvalidArgument)?;
        bucket.objects.remove(&unescape(key));
        deleted += &format!("<Deleted><Key>{key}</Key></Deleted>");
    }
    Ok(xml_reply("DeleteResult", &deleted))
}
