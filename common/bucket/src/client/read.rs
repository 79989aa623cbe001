//! Reads: GET of a range under If-Match, and HEAD. The parent module retries failed requests;
//! [`Bucket::read_verified_range`] also repeats a GET whose body is cut off or damaged.
//!
//! Every reply to a GET is checked (I10). Its etag, range and length are compared with the request,
//! in case a server ignores a header. Its bytes are verified against the object's checksums, if it
//! has any.

use async_recursion::async_recursion as boxed;
use std::{ops::Range, time::SystemTime};

use aws_sdk_s3::{
    operation::get_object::GetObjectOutput, primitives::DateTime, types::ChecksumMode,
};
use bytes::Bytes;

use super::{Bucket, GetBody, ObjectVersion, classify, headers, write::is_kms_encrypted};
use crate::{
    checksums::{CHECKSUM_UNIT_BYTES, ChecksumVerifier, Checksums},
    error::{ErrorKind, S3Error},
    operation::Operation,
    types::{Etag, ListRequest, Metadata, ObjectInfo},
};

/// Maximum number of attempts to read a range whose bytes don't match their checksums. The value is
/// high enough for a read to succeed even if every third reply is damaged.
const CORRUPT_READ_ATTEMPTS_MAX: u32 = 8;

impl Bucket {
    /// Sends a GET, and returns the body as a stream. `range` is clipped to the object; `None`
    /// reads the whole object. With `etag` the request carries If-Match, and a reply with another
    /// etag fails with `Integrity`.
    ///
    /// A range that starts at or past the end is `Invalid` (S3's 416), so an empty object can only
    /// be read without a range.
    #[boxed]
    pub async fn get(
        &self,
        key: &str,
        etag: Option<&Etag>,
        range: Option<Range<u64>>,
    ) -> Result<GetBody, S3Error> {
        let op = Operation::Get;
        let full = self.escaped_prefixed_key(op, key)?;
        let fail = |kind, text: String| Err(S3Error::new(kind, op, key, text));
        let header = match &range {
            Some(r) if r.start >= r.end => {
                return fail(ErrorKind::Invalid, format!("empty range {}..{}", r.start, r.end));
            }
            // The last offset is capped at `i64::MAX`, because servers parse offsets as signed
            // numbers. No object is that long.
            Some(r) => Some(format!("bytes={}-{}", r.start, (r.end - 1).min(i64::MAX as u64))),
            None => None,
        };
        let (reply, permit) = self
            .send_read_request(op, key, || {
                self.client()
                    .get_object()
                    .bucket(self.name())
                    .key(&full)
                    .set_if_match(etag.map(|etag| self.if_match_header_value(etag)))
                    .set_range(header.clone())
                    // Asks for S3's own checksum only for a whole object, which the SDK then
                    // verifies. S3 has no checksums of ranges.
                    .set_checksum_mode(range.is_none().then_some(ChecksumMode::Enabled))
                    .send()
            })
            .await?;

        let Some(found) = reply.e_tag().map(Etag::new) else {
            return fail(ErrorKind::Integrity, "reply without an etag".to_owned());
        };
        if let Some(asked) = etag
            && *asked != found
        {
            let text = format!("asked for etag {asked}, the reply is of {found}");
            return fail(ErrorKind::Integrity, text);
        }
        let length = match reply.content_length().map(u64::try_from) {
            Some(Ok(length)) => length,
            _ => return fail(ErrorKind::Integrity, "reply without a length".to_owned()),
        };
        let (sent, size) = match reply.content_range() {
            Some(text) => match parse_content_range(text) {
                Some(parsed) => parsed,
                None => {
                    let text = format!("unreadable Content-Range '{text}'");
                    return fail(ErrorKind::Integrity, text);
                }
            },
            None => (0..length, length),
        };
        let wanted = match &range {
            Some(r) => r.start..r.end.min(size),
            None => 0..size,
        };
        if sent != wanted || length != wanted.end.saturating_sub(wanted.start) {
            let text = format!("asked for {wanted:?} of {size}, got {sent:?} in {length} bytes");
            return fail(ErrorKind::Integrity, text);
        }
        let info = ObjectInfo {
            etag: found,
            size,
            last_modified: to_system_time_or_epoch(reply.last_modified()),
            metadata: user_metadata_from_sdk_map(reply.metadata()),
        };
        let verifier = match Checksums::from_metadata(&info.metadata, size) {
            Some(known) => ChecksumVerifier::new(known, &info.etag, &wanted, size),
            None if wanted == (0..size) && etag_may_be_md5(&reply) => {
                ChecksumVerifier::from_md5_etag(&info.etag)
            }
            None => ChecksumVerifier::Nothing,
        };
        Ok(GetBody {
            info,
            range: wanted,
            stream: reply.body,
            received_bytes: 0,
            key: key.to_owned(),
            idle_timeout: self.config().timeouts.body_idle_timeout(),
            verifier,
            mismatched_body_hash: None,
            _permit: permit,
        })
    }

    /// GET of a range, as a stream; see [`Bucket::get`].
    pub async fn get_range(
        &self,
        key: &str,
        etag: Option<&Etag>,
        range: Range<u64>,
    ) -> Result<GetBody, S3Error> {
        self.get(key, etag, Some(range)).await
    }

    /// GET of a range into memory; see [`Bucket::read_verified_range`].
    pub async fn get_bytes(
        &self,
        key: &str,
        etag: Option<&Etag>,
        range: Range<u64>,
    ) -> Result<Bytes, S3Error> {
        let mut all = Vec::new();
        self.read_verified_range(key, etag, range, None, |at, piece| {
            all.truncate(at);
            all.extend_from_slice(piece);
        })
        .await?;
        Ok(all.into())
    }

    /// Reads a range of an object, clipped to the object's size, and returns the number of bytes.
    ///
    /// The callback `take` gets the bytes piece by piece, in order, each piece with its offset in
    /// the range. If the transfer is cut off or a checksum doesn't match, the GET is repeated, and
    /// `take` gets all pieces again from offset 0.
    ///
    /// If Ebbtide has stored CRCs for the object, verifies each aligned 256 KiB
    /// ([`CHECKSUM_UNIT_BYTES`]) that begins in the range. For a multipart object, that needs
    /// `etag` and `size`. If `size` is given and the range is exactly the object, also uses S3's
    /// own checksum or an MD5 etag, where possible.
    pub async fn read_verified_range(
        &self,
        key: &str,
        etag: Option<&Etag>,
        range: Range<u64>,
        size: Option<u64>,
        mut take: impl FnMut(usize, &[u8]),
    ) -> Result<u64, S3Error> {
        let length = range.end.saturating_sub(range.start);
        // The object has one checksum for each 256 KiB. Extend the request to the next multiple of
        // 256 KiB, so that the last bytes of the range can be verified too.
        let end = range.end.checked_next_multiple_of(CHECKSUM_UNIT_BYTES).unwrap_or(range.end);
        let asked = match length {
            0 => Some(range),
            _ if range.start == 0 && size == Some(range.end) => None,
            _ => Some(range.start..end),
        };
        let attempts = self.config().read_attempts.clamp(1, 16);
        let (mut attempt, mut mismatch_fingerprint) = (1, None);
        loop {
            let error = match self
                .read_verified_range_once(key, etag, size, asked.clone(), length, &mut take)
                .await
            {
                Ok((taken, None)) => return Ok(taken),
                // The bytes don't match the stored checksums, but an earlier GET returned the same
                // bytes. So they were not damaged in transit: S3 really holds them, and the
                // checksums are for an earlier version of the object.
                Ok((taken, found)) if found == mismatch_fingerprint => return Ok(taken),
                Ok((_, found)) => {
                    mismatch_fingerprint = found;
                    let text = "the bytes do not match, and differ in each reply";
                    S3Error::new(ErrorKind::Corrupt, Operation::Get, key, text)
                }
                Err(e) => e,
            };
            let most = match error.kind {
                ErrorKind::Corrupt => CORRUPT_READ_ATTEMPTS_MAX,
                ErrorKind::Integrity | ErrorKind::Timeout => attempts,
                // No further attempt for other errors, because `get` has already retried those that
                // are transient.
                _ => return Err(error),
            };
            if attempt >= most {
                return Err(error);
            }
            tracing::debug!(%error, attempt, "an S3 body is incomplete or damaged, reading it again");
            tokio::time::sleep(super::retry_delay(attempt)).await;
            attempt += 1;
        }
    }

    /// Sends one GET for [`Self::read_verified_range`], and passes up to `length` bytes to the
    /// callback `take`. Returns the number of passed bytes.
    ///
    /// If the body fails a checksum that may be outdated, also returns a hash of the body
    /// ([`GetBody::mismatched_body_hash`]). The caller compares that hash with the next
    /// GET's, to rule out damage in transit.
    async fn read_verified_range_once(
        &self,
        key: &str,
        etag: Option<&Etag>,
        size: Option<u64>,
        range: Option<Range<u64>>,
        length: u64,
        take: &mut impl FnMut(usize, &[u8]),
    ) -> Result<(u64, Option<u32>), S3Error> {
        let start = range.as_ref().map_or(0, |r| r.start);
        let crc_table = async {
            self.crc_table_if_multipart(ObjectVersion { key, etag: etag?, size: size? }, start)
                .await
        };
        let (body, crc_table) = tokio::join!(self.get(key, etag, range), crc_table);
        let mut body = body?;
        if let Some(verifier) = crc_table.and_then(|t| t.verifier_for(&body.range, body.info.size))
        {
            body.verifier = verifier;
        }
        let mut taken = 0;
        while let Some(piece) = body.next().await? {
            let wanted = (length - taken).min(piece.len() as u64);
            take(taken as usize, &piece[..wanted as usize]);
            taken += wanted;
        }
        Ok((taken, body.mismatched_body_hash()))
    }

    #[boxed]
    pub async fn head(&self, key: &str) -> Result<ObjectInfo, S3Error> {
        let op = Operation::Head;
        let full = self.escaped_prefixed_key(op, key)?;
        let head = || self.client().head_object().bucket(self.name()).key(&full).send();
        let (reply, _permit) = match self.send_read_request(op, key, head).await {
            Err(e) if e.kind == ErrorKind::Denied && self.is_missing_from_listing(key).await => {
                return Err(S3Error::new(ErrorKind::NotFound, op, key, "no listing has it"));
            }
            Err(e) if classify::is_refusal_without_reason(&e) => {
                return Err(self.explain_refused_head(e).await);
            }
            reply => reply?,
        };
        let (Some(etag), Some(Ok(size))) =
            (reply.e_tag(), reply.content_length().map(u64::try_from))
        else {
            let text = "reply without etag or length";
            return Err(S3Error::new(ErrorKind::Integrity, op, key, text));
        };
        // SeaweedFS answers a HEAD for every folder, even without a marker object. The etag then
        // ends in `-0`, and the key counts as missing.
        if key.ends_with('/') && Etag::new(etag).as_str().trim_matches('"').ends_with("-0") {
            return Err(S3Error::new(ErrorKind::NotFound, op, key, "a folder without a marker"));
        }
        let mut metadata = user_metadata_from_sdk_map(reply.metadata());
        metadata.extend(headers::preserved_headers_from_head(&reply));
        let last_modified = to_system_time_or_epoch(reply.last_modified());
        Ok(ObjectInfo { etag: Etag::new(etag), size, last_modified, metadata })
    }

    /// Whether a listing shows that a key doesn't exist. Needed because S3 may answer the HEAD of a
    /// missing key with 403, if the permission to list is limited to a prefix.
    async fn is_missing_from_listing(&self, key: &str) -> bool {
        let request = ListRequest { prefix: key.into(), max_keys: Some(1), ..Default::default() };
        let page = self.list(&request).await;
        page.is_ok_and(|page| page.objects.first().is_none_or(|first| first.key != key))
    }

    /// Finds out why S3 refused a HEAD, whose reply has no body, by sending a GET of one byte.
    async fn explain_refused_head(&self, refused: S3Error) -> S3Error {
        match self.get(&refused.key, None, Some(0..1)).await {
            // The GET has failed too. Return its error in place of the HEAD's, because only the
            // GET's reply has S3's reason. A 416 is no failure here: it only means that the object
            // is readable and empty.
            Err(e) if (e.is_permanent() || e.is_transient()) && !e.message.contains("HTTP 416") => {
                S3Error { op: refused.op, ..e }
            }
            // The GET above, which was sent to learn why S3 refused the HEAD, was not refused
            // itself. Perhaps the credentials were renewed in between. So report the HEAD's error
            // as transient.
            _ => S3Error { kind: ErrorKind::Server, ..refused },
        }
    }
}

/// Returns whether the body of this GET should be verified by comparing its MD5 with the etag.
/// Returns `false` if the SDK already verifies an S3 checksum, or if the object's encryption means
/// that the etag is no MD5.
fn etag_may_be_md5(reply: &GetObjectOutput) -> bool {
    let sums = [
        reply.checksum_crc32(),
        reply.checksum_crc32_c(),
        reply.checksum_crc64_nvme(),
        reply.checksum_sha1(),
        reply.checksum_sha256(),
    ];
    // A checksum that contains `-` is computed over the parts of a multipart object, and the SDK
    // doesn't verify it.
    let is_checked_by_sdk = sums.iter().flatten().any(|sum| !sum.contains('-'));
    let by_kms = is_kms_encrypted(reply.server_side_encryption());
    let by_customer = reply.sse_customer_algorithm().is_some();
    !(is_checked_by_sdk || by_kms || by_customer)
}

pub(super) fn to_system_time_or_epoch(time: Option<&DateTime>) -> SystemTime {
    time.and_then(|t| SystemTime::try_from(*t).ok()).unwrap_or(SystemTime::UNIX_EPOCH)
}

fn user_metadata_from_sdk_map(map: Option<&std::collections::HashMap<String, String>>) -> Metadata {
    map.map(|m| m.iter().map(|(k, v)| (k.to_ascii_lowercase(), v.clone())).collect())
        .unwrap_or_default()
}

/// Parses a Content-Range header such as `bytes 0-99/1234` into the range and the object's size.
fn parse_content_range(text: &str) -> Option<(Range<u64>, u64)> {
    let (range, size) = text.trim().strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    let (first, last): (u64, u64) = (first.parse().ok()?, last.parse().ok()?);
    let size = size.parse().ok()?;
    (first <= last && last < size).then_some((first..last + 1, size))
}

/// Decodes a key from a listing with `encoding-type=url`, if `encoded` is true. A `%` without a
/// valid escape is kept. If the result isn't UTF-8, the text is returned unchanged.
pub fn url_decode_listed_key(text: &str, encoded: bool) -> String {
    if !encoded || !text.contains(['%', '+']) {
        return text.to_owned();
    }
    let bytes = text.as_bytes();
    let mut plain = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while at < bytes.len() {
        let escape = (bytes[at] == b'%').then(|| bytes.get(at + 1..at + 3)).flatten();
        let value = escape
            .and_then(|hex| std::str::from_utf8(hex).ok())
            .and_then(|hex| u8::from_str_radix(hex, 16).ok());
        match (value, bytes[at]) {
            (Some(value), _) => {
                plain.push(value);
                at += 3;
            }
            (None, b'+') => {
                plain.push(b' ');
                at += 1;
            }
            (None, other) => {
                plain.push(other);
                at += 1;
            }
        }
    }
    String::from_utf8(plain).unwrap_or_else(|_| text.to_owned())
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
    }
}
