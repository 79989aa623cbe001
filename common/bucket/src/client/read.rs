//! Reads: GET of a range under If-Match, and HEAD. The transport retries failed requests;
//! [`Bucket::read_verified_range`] also repeats a GET whose body is cut off or damaged.
//!
//! Every reply to a GET is checked (I10). Its etag, range and length are compared with the request,
//! in case a server ignores a header. Its bytes are verified against the object's checksums, if it
//! has any.

use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use std::{ops::Range, time::Duration};

use super::{Bucket, GetBody, ObjectVersion};
use crate::{
    checksums::{CHECKSUM_UNIT_BYTES, ChecksumVerifier, Checksums},
    driver::GetReply,
    error::{ErrorKind, S3Error},
    operation::Operation,
    transport::retry_delay,
    types::{Etag, ObjectInfo},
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
        let (driver, key) = self.route(Operation::Get, key).await?;
        let fail = |kind, text: String| Err(S3Error::new(kind, Operation::Get, key, text));
        if let Some(r) = range.as_ref().filter(|r| r.start >= r.end) {
            return fail(ErrorKind::Invalid, format!("empty range {}..{}", r.start, r.end));
        }
        let reply = driver.get(&self.transport, key, etag, range.clone()).await;
        let GetReply { info, range: sent, md5, body, permit } =
            self.accept_reply(Operation::Get, key, reply)?;
        if let Some(asked) = etag.filter(|asked| **asked != info.etag) {
            let text = format!("asked for etag {asked}, the reply is of {}", info.etag);
            return fail(ErrorKind::Integrity, text);
        }
        let size = info.size;
        let wanted = range.map_or(0..size, |r| r.start..r.end.min(size));
        if sent != wanted {
            return fail(
                ErrorKind::Integrity,
                format!("asked for {wanted:?} of {size}, got {sent:?}"),
            );
        }
        let verifier = match (Checksums::from_metadata(&info.metadata, size), md5) {
            (Some(known), _) => ChecksumVerifier::new(known, &info.etag, &wanted, size),
            (None, Some(md5)) if wanted == (0..size) => ChecksumVerifier::from_md5_etag(&md5),
            (None, _) => ChecksumVerifier::Nothing,
        };
        Ok(GetBody {
            info,
            range: wanted,
            stream: body,
            received_bytes: 0,
            key: key.to_owned(),
            idle_timeout: Duration::from_millis(self.config().timeouts.idle_ms),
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
        take: impl FnMut(usize, &[u8]),
    ) -> Result<u64, S3Error> {
        Ok(self.read_verified_range_and_info(key, etag, range, size, take).await?.0)
    }

    /// Like [`Self::read_verified_range`], and also returns what the last GET said of the object.
    pub(super) async fn read_verified_range_and_info(
        &self,
        key: &str,
        etag: Option<&Etag>,
        range: Range<u64>,
        size: Option<u64>,
        mut take: impl FnMut(usize, &[u8]),
    ) -> Result<(u64, ObjectInfo), S3Error> {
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
                Ok((taken, info, None)) => return Ok((taken, info)),
                // The bytes don't match the stored checksums, but an earlier GET returned the same
                // bytes. So they were not damaged in transit: S3 really holds them, and the
                // checksums are for an earlier version of the object.
                Ok((taken, info, found)) if found == mismatch_fingerprint => {
                    return Ok((taken, info));
                }
                Ok((_, _, found)) => {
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
            tokio::time::sleep(retry_delay(attempt)).await;
            attempt += 1;
        }
    }

    /// Sends one GET for [`Self::read_verified_range`], and passes up to `length` bytes to the
    /// callback `take`. Returns the number of passed bytes, and the reply's headers.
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
    ) -> Result<(u64, ObjectInfo, Option<u32>), S3Error> {
        let start = range.as_ref().map_or(0, |r| r.start);
        let crc_table = async {
            self.crc_table_if_multipart(ObjectVersion { key, etag: etag?, size: size? }, start)
                .await
        };
        let is_whole_object = range.is_none();
        let (body, crc_table) = tokio::join!(self.get(key, etag, range), crc_table);
        let mut body = body?;
        // Without a range, only the reply says how much is read (R259).
        if is_whole_object && body.info.size > length {
            let text = format!("the object had {length} bytes, the reply has {}", body.info.size);
            return Err(S3Error::new(ErrorKind::Integrity, Operation::Get, key, text));
        }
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
        Ok((taken, body.info, body.mismatched_body_hash))
    }

    #[boxed]
    pub async fn head(&self, key: &str) -> Result<ObjectInfo, S3Error> {
        let (driver, key) = self.route(Operation::Head, key).await?;
        self.accept_reply(Operation::Head, key, driver.head(&self.transport, key).await)
    }
}
