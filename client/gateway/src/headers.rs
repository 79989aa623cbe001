//! Stores and restores the HTTP headers of objects. A PUT stores the headers in an extended
//! attribute of the file (the *header record*), and a GET reads them from that attribute (R128).

use crate::lock;
use crate::sums::ObjectChecksum;
use crate::tree::S3RequestHandler;
use ebb_client::{Attr, FileKind, InodeId, UnixNanos};
use ebb_metaplane_protocol::object::{
    CHECKSUM_HEADER, Etag, GatewayPutMetadata, HEADERS_XATTR, KMS_ENCRYPTION_HEADER,
    KMS_KEY_HEADER, PART_SIZES_AND_CHECKSUMS_HEADER, S3ObjectHeaders, STORED_HTTP_HEADERS,
};
use ebb_metaplane_protocol::xattr::{ENCODED_XATTRS_BYTES_MAX, encoded_xattrs_len};
use hyper::HeaderMap;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use s3s::dto::{ETag, Timestamp};
use s3s::{S3Result, s3_error};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

/// Number of bytes in an object's stored headers that are reserved for the gateway's own entries: a
/// checksum, and the etag to which the checksum belongs.
const CHECKSUM_XATTR_RESERVE_BYTES: usize = 160;
/// Maximum number of files whose headers are cached. A full cache is cleared.
const HEADER_CACHE_FILES_MAX: usize = 16_384;
const USER_METADATA_PREFIX: &str = "x-amz-meta-";

pub(crate) fn to_s3_etag(etag: Etag) -> ETag {
    ETag::Strong(etag.to_string())
}

/// Returns the etag of an object. A folder counts as an empty object, so it gets the MD5 of no
/// bytes.
pub(crate) fn etag_of(attr: &Attr) -> Etag {
    match attr.kind {
        FileKind::Directory => Etag::from_s3_etag("d41d8cd98f00b204e9800998ecf8427e"),
        _ => attr.etag,
    }
}

/// Converts a file's time to an S3 timestamp. The time is rounded down to whole seconds, so that a
/// listing and a HEAD agree.
pub(crate) fn timestamp(time: UnixNanos) -> Timestamp {
    let at = time::OffsetDateTime::from_unix_timestamp(time.0.div_euclid(1_000_000_000).max(0));
    at.unwrap_or(time::OffsetDateTime::UNIX_EPOCH).into()
}

pub(crate) fn saturating_i64(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn stored_size_bytes(headers: &S3ObjectHeaders, etag: Etag) -> usize {
    encoded_xattrs_len(&Vec::from_iter(
        headers.to_xattr_value(etag).map(|record| (HEADERS_XATTR.to_vec(), record)),
    ))
}

/// Extracts the request headers that are to be stored with the object. Fails if a header asks for a
/// feature that the gateway doesn't have, or if the headers are too large.
pub(crate) fn headers_to_store(request: &HeaderMap) -> S3Result<S3ObjectHeaders> {
    let mut headers = S3ObjectHeaders::default();
    for (name, value) in request {
        let name = name.as_str();
        let unsupported =
            ["x-amz-server-side-encryption-", "x-amz-object-lock-", "x-amz-write-offset-"];
        if unsupported.iter().any(|begin| name.starts_with(begin)) {
            return Err(s3_error!(NotImplemented, "the gateway has no {name}: leave it out"));
        }
        let stored_name = match name.strip_prefix(USER_METADATA_PREFIX) {
            Some(user) if user.is_empty() || user.starts_with("ebb-") => continue,
            Some(user) => user.to_owned(),
            None if STORED_HTTP_HEADERS.contains(&name) => format!(":{name}"),
            None => continue,
        };
        let mut value = String::from_utf8_lossy(value.as_bytes()).into_owned();
        if name == "content-encoding" {
            // Don't store the encoding `aws-chunked`: it describes how the request was transferred,
            // not the object.
            let codings = value.split(',').filter(|coding| coding.trim() != "aws-chunked");
            value = codings.collect::<Vec<_>>().join(",").trim().to_owned();
        }
        if !value.is_empty() || name.starts_with(USER_METADATA_PREFIX) {
            headers.0.insert(stored_name, value);
        }
    }
    if stored_size_bytes(&headers, Etag::default()) + CHECKSUM_XATTR_RESERVE_BYTES
        > ENCODED_XATTRS_BYTES_MAX
    {
        return Err(s3_error!(MetadataTooLarge, "headers and metadata may have about 1,300 bytes"));
    }
    Ok(headers)
}

/// Builds the metadata to store with a new object: etag, headers, checksum, and the list of parts.
/// The headers, checksum and list share one extended attribute of the file, which has a size limit.
/// If they would take more than half of that limit, the parts' checksums are left out first, and
/// then the parts' sizes.
pub(crate) fn build_object_metadata(
    mut headers: S3ObjectHeaders,
    etag: Etag,
    sum: Option<&ObjectChecksum>,
    parts: &[(u64, Option<&ObjectChecksum>)],
) -> GatewayPutMetadata {
    headers.0.retain(|name, _| !name.starts_with("ebb-"));
    let with_sums =
        parts.iter().map(|(size, sum)| Some(format!("{size}x1x{}", (*sum)?.base64_value)));
    let with_sums: Option<Vec<_>> = with_sums.collect();
    let runs = parts.chunk_by(|a, b| a.0 == b.0).map(|run| format!("{}x{}", run[0].0, run.len()));
    let texts = [Some(runs.collect()), with_sums].into_iter().flatten();
    let texts = texts
        .filter(|_| !parts.is_empty())
        .map(|runs| (PART_SIZES_AND_CHECKSUMS_HEADER, runs.join(";")));
    for (name, text) in
        sum.map(|sum| (CHECKSUM_HEADER, sum.to_stored_text())).into_iter().chain(texts)
    {
        let mut more = headers.clone();
        more.0.insert(name.to_owned(), text);
        // The object's headers are stored in an extended attribute, and all extended attributes of
        // a file share one size limit. Add the sizes and checksums of a multipart upload's parts
        // only if the headers then use at most half of that limit. The other half is left for
        // attributes that programs set through a mount.
        let bytes_max =
            ENCODED_XATTRS_BYTES_MAX / if name == PART_SIZES_AND_CHECKSUMS_HEADER { 2 } else { 1 };
        if stored_size_bytes(&more, etag) <= bytes_max {
            headers = more;
        }
    }
    GatewayPutMetadata { etag, encoded_headers: headers.to_xattr_value(etag) }
}

pub(crate) fn stored_checksum(headers: &S3ObjectHeaders) -> Option<ObjectChecksum> {
    ObjectChecksum::from_stored_text(headers.0.get(CHECKSUM_HEADER)?)
}

/// Returns the byte range of part `number` (from 1) of an object, and the part's checksum if that
/// was stored. The stored headers have the parts' sizes run-length encoded, as
/// `SIZExCOUNT[xCHECKSUM];…`.
pub(crate) fn part_range_and_checksum(
    headers: &S3ObjectHeaders,
    number: u64,
) -> Option<(Range<u64>, Option<&str>)> {
    let (mut start, mut before) = (0u64, number.checked_sub(1)?);
    for run in headers.0.get(PART_SIZES_AND_CHECKSUMS_HEADER)?.split(';') {
        let mut fields = run.splitn(3, 'x');
        let mut number = || fields.next()?.parse::<u64>().ok();
        let (size, count) = (number()?, number()?);
        start = start.checked_add(size.checked_mul(before.min(count))?)?;
        if before < count {
            return Some((start..start.checked_add(size)?, fields.next()));
        }
        before -= count;
    }
    None
}

/// Converts an object's stored headers into the HTTP headers of a GET or HEAD reply. The default
/// content type is guessed from `key`.
pub(crate) fn to_reply_headers(headers: &S3ObjectHeaders, key: &str) -> HeaderMap {
    let mut reply = HeaderMap::new();
    let usual = ebb_bucket::content_type(key).unwrap_or("binary/octet-stream");
    reply.insert(CONTENT_TYPE, HeaderValue::from_static(usual));
    for (name, value) in headers.0.iter().filter(|(name, _)| !name.starts_with("ebb-")) {
        let name = match name.strip_prefix(':') {
            Some(header) if STORED_HTTP_HEADERS.contains(&header) => HeaderName::try_from(header),
            _ => HeaderName::try_from(format!("{USER_METADATA_PREFIX}{name}")),
        };
        if let (Ok(name), Ok(value)) = (name, HeaderValue::from_bytes(value.as_bytes())) {
            reply.insert(name, value);
        }
    }
    // Without this header, clients would compare the bytes with an etag that is no MD5.
    let encryption = headers.0.get(KMS_ENCRYPTION_HEADER);
    if let Some(kind) = encryption.and_then(|kind| HeaderValue::from_str(kind).ok()) {
        reply.insert("x-amz-server-side-encryption", kind);
        // The AWS SDK for Java 1 looks only whether there is a key's id.
        let id = headers.0.get(KMS_KEY_HEADER).and_then(|id| HeaderValue::from_str(id).ok());
        let id = id.unwrap_or(HeaderValue::from_static("unknown"));
        reply.insert("x-amz-server-side-encryption-aws-kms-key-id", id);
    }
    reply
}

/// A cache of the HTTP headers of recently read objects. The headers are stored in an extended
/// attribute, and the client library doesn't cache extended attributes. Changing an extended
/// attribute raises the file's ctime, so a cache key with the ctime never finds outdated headers.
#[derive(Default)]
pub(crate) struct ObjectHeaderCache(
    Mutex<HashMap<(InodeId, UnixNanos, Etag), Arc<S3ObjectHeaders>>>,
);

impl S3RequestHandler {
    pub(crate) async fn stored_object_headers(
        &self,
        attr: &Attr,
    ) -> ebb_client::Result<Arc<S3ObjectHeaders>> {
        if !attr.has_xattrs {
            return Ok(Arc::default());
        }
        let (known, version) = (&self.gateway.header_cache.0, (attr.inode, attr.ctime, attr.etag));
        if let Some(headers) = lock(known).get(&version) {
            return Ok(Arc::clone(headers));
        }
        let xattrs = self.call_leader_with_user_permit(self.fs.xattrs(attr.inode)).await?;
        let headers = Arc::new(S3ObjectHeaders::from_xattrs(&xattrs, attr.etag));
        let mut known = lock(known);
        if known.len() >= HEADER_CACHE_FILES_MAX {
            known.clear();
        }
        known.insert(version, Arc::clone(&headers));
        Ok(headers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_is_found_where_it_is() {
        let sizes = [7, 7, 7, 5, 7, 1];
        let object = build_object_metadata(
            S3ObjectHeaders::default(),
            Etag::default(),
            None,
            &sizes.map(|n| (n, None)),
        );
        let xattrs = vec![(HEADERS_XATTR.to_vec(), object.encoded_headers.expect("a record"))];
        let headers = S3ObjectHeaders::from_xattrs(&xattrs, object.etag);
        let found: Vec<_> =
            (0..8).filter_map(|n| Some(part_range_and_checksum(&headers, n)?.0)).collect();
        assert_eq!(found, [0..7, 7..14, 14..21, 21..26, 26..33, 33..34]);
    }
}
