//! The verified body that a GET returns.
//!
//! Every transfer is checked (I10). A GET's bytes are counted and compared with the length in the
//! reply's headers. A body that is too short, too long or breaks off is an `Integrity` error, never
//! a short success. If Ebbtide has stored checksums for the object, they are compared after the
//! last byte (`checksums.rs`).

use std::{ops::Range, time::Duration};

use aws_smithy_types::byte_stream::ByteStream;
use bytes::{Bytes, BytesMut};
use tokio::sync::OwnedSemaphorePermit;

use crate::{
    checksums::{ChecksumVerdict, ChecksumVerifier},
    error::{ErrorKind, S3Error},
    operation::Operation,
    types::ObjectInfo,
};

/// The reply to a GET whose headers were checked. The caller reads the body piece by piece. The
/// body's length and checksums are verified along the way.
pub struct GetBody {
    pub(super) info: ObjectInfo,
    pub(super) range: Range<u64>,
    pub(super) stream: ByteStream,
    pub(super) received_bytes: u64,
    pub(super) key: String,
    pub(super) idle_timeout: Duration,
    pub(super) verifier: ChecksumVerifier,
    /// A hash of the received bytes if their verification was inconclusive: they don't match the
    /// stored checksums, but those may be for an earlier version of the object. The caller can
    /// compare this hash with that of a second GET. Valid only after the whole body was read.
    pub(super) mismatched_body_hash: Option<u32>,
    /// The permit for one S3 request in flight. It is held until this `GetBody` is dropped, because
    /// an open body still occupies a connection.
    pub(super) _permit: OwnedSemaphorePermit,
}

impl std::fmt::Debug for GetBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GetBody").field("key", &self.key).field("range", &self.range).finish()
    }
}

impl GetBody {
    /// Returns the etag, size and metadata of the object. The size is that of the whole object, not
    /// of the range.
    pub fn info(&self) -> &ObjectInfo {
        &self.info
    }

    /// Returns the byte range that this body covers: the requested range, clipped to the object's
    /// size.
    pub fn range(&self) -> Range<u64> {
        self.range.clone()
    }

    fn expected_bytes(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// Returns the next piece of the body. Returns `None` only after the whole range was received.
    pub async fn next(&mut self) -> Result<Option<Bytes>, S3Error> {
        let fail = |kind, key: &str, text: String| S3Error::new(kind, Operation::Get, key, text);
        let expected = self.expected_bytes();
        loop {
            let piece = match tokio::time::timeout(self.idle_timeout, self.stream.next()).await {
                Err(_) => {
                    let text = format!("no data for {:?}", self.idle_timeout);
                    return Err(fail(ErrorKind::Timeout, &self.key, text));
                }
                Ok(Some(Err(e))) => {
                    let text = format!("body broke at {} of {expected}: {e}", self.received_bytes);
                    return Err(fail(ErrorKind::Integrity, &self.key, text));
                }
                Ok(Some(Ok(piece))) => piece,
                Ok(None) if self.received_bytes == expected => {
                    match std::mem::replace(&mut self.verifier, ChecksumVerifier::Nothing).finish()
                    {
                        ChecksumVerdict::Right => {}
                        ChecksumVerdict::Inconclusive(fingerprint) => {
                            self.mismatched_body_hash = Some(fingerprint)
                        }
                        ChecksumVerdict::Wrong => {
                            let text = format!("{:?} does not match its checksums", self.range);
                            return Err(fail(ErrorKind::Corrupt, &self.key, text));
                        }
                    }
                    return Ok(None);
                }
                Ok(None) => {
                    let text = format!("body ended at {} of {expected} bytes", self.received_bytes);
                    return Err(fail(ErrorKind::Integrity, &self.key, text));
                }
            };
            self.received_bytes += piece.len() as u64;
            if self.received_bytes > expected {
                let text = format!("body is longer than {expected} bytes");
                return Err(fail(ErrorKind::Integrity, &self.key, text));
            }
            if !piece.is_empty() {
                self.verifier.update(&piece);
                return Ok(Some(piece));
            }
        }
    }

    /// Reads the whole body into memory. The caller must limit the range.
    ///
    /// Any mismatch with a checksum is `Corrupt`, even if the checksum may be outdated: only a
    /// second GET could tell, which [`super::Bucket::get_bytes`] sends.
    pub async fn collect(mut self) -> Result<Bytes, S3Error> {
        // The length is only the server's claim, so at most 16 MiB are allocated in advance. The
        // buffer then grows with the received bytes.
        let mut all = BytesMut::with_capacity(self.expected_bytes().min(16 << 20) as usize);
        while let Some(piece) = self.next().await? {
            all.extend_from_slice(&piece);
        }
        if self.mismatched_body_hash.is_some() {
            let text = format!("{:?} does not match its checksums", self.range);
            return Err(S3Error::new(ErrorKind::Corrupt, Operation::Get, &self.key, text));
        }
        Ok(all.freeze())
    }
}
