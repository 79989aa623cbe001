//! Reads a long range with one GET, and hands it out piece by piece (PROTOCOL R214). Each piece is
//! verified by itself, so the first bytes don't wait for the last, and the reader needs memory for
//! only one piece.
//!
//! If the GET breaks off or a piece doesn't match its checksums, the GET is closed.
//! [`Bucket::read_verified_range`] then reads that piece alone, and the next piece opens a new GET.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;

use super::{Bucket, GetBody, sums::MultipartCrcTableSection};
use crate::{
    checksums::{CHECKSUM_UNIT_BYTES, ChecksumVerdict, ChecksumVerifier, Checksums},
    error::{ErrorKind, S3Error},
    types::{Etag, ObjectInfo},
};

/// One version of an object.
#[derive(Clone, Copy, Debug)]
pub struct ObjectVersion<'a> {
    pub key: &'a str,
    pub etag: &'a Etag,
    pub size: u64,
}

/// A GET whose body has further pieces. It counts as a request in flight until it is dropped.
#[derive(Debug)]
pub struct OpenGet {
    body: GetBody,
    /// The offset in the object at which the next piece begins.
    offset: u64,
    /// Bytes of the next piece that arrived together with the last one.
    surplus: Bytes,
    crc_table: Option<Arc<MultipartCrcTableSection>>,
}

/// The result of [`Bucket::read_verified_piece`].
#[derive(Debug)]
pub struct VerifiedPiece {
    /// The number of bytes that were read.
    pub bytes: u64,
    /// What the GET has said of the object.
    pub info: ObjectInfo,
    /// The GET, if it has further pieces.
    pub open_get: Option<OpenGet>,
}

impl OpenGet {
    /// Passes the bytes up to the offset `end` to `take`. Returns whether they have all arrived,
    /// and match their checksums.
    async fn try_read_piece(&mut self, end: u64, take: &mut impl FnMut(usize, &[u8])) -> bool {
        let (info, start) = (self.body.info(), self.offset);
        // A checksum covers 256 KiB, so the bytes up to the next multiple are read, too.
        let checked = start..end.next_multiple_of(CHECKSUM_UNIT_BYTES).min(self.body.range().end);
        let in_table =
            self.crc_table.as_ref().and_then(|table| table.verifier_for(&checked, info.size));
        let in_metadata = || {
            Checksums::from_metadata(&info.metadata, info.size)
                .map(|known| ChecksumVerifier::new(known, &info.etag, &checked, info.size))
        };
        let mut verifier = in_table.or_else(in_metadata).unwrap_or(ChecksumVerifier::Nothing);
        while self.offset < checked.end {
            if self.surplus.is_empty() {
                let Ok(Some(bytes)) = self.body.next().await else { return false };
                self.surplus = bytes;
            }
            let length = self.surplus.len().min((checked.end - self.offset) as usize);
            let bytes = self.surplus.split_to(length);
            verifier.update(&bytes);
            let wanted = length.min(end.saturating_sub(self.offset) as usize);
            if wanted > 0 {
                take((self.offset - start) as usize, &bytes[..wanted]);
            }
            self.offset += length as u64;
        }
        // One more poll sees the end of the body, which frees the connection for the next request.
        let has_bad_end = self.is_at_end() && self.body.next().await.is_err();
        !has_bad_end && self.offset >= end && verifier.finish() == ChecksumVerdict::Right
    }

    fn is_at_end(&self) -> bool {
        self.offset == self.body.range().end
    }
}

impl Bucket {
    /// Reads `piece`, one of several consecutive ranges that end at the offset `get_end`. The
    /// caller passes the result's `open_get` with the next piece.
    ///
    /// `take` and the verification are as in [`Self::read_verified_range`]. All pieces must begin
    /// at a multiple of 256 KiB, and lie in the same 16 MiB of the object.
    pub async fn read_verified_piece(
        &self,
        object: ObjectVersion<'_>,
        piece: Range<u64>,
        get_end: u64,
        open_get: Option<OpenGet>,
        mut take: impl FnMut(usize, &[u8]),
    ) -> Result<VerifiedPiece, S3Error> {
        let mut get = open_get.filter(|get| get.offset == piece.start);
        if get.is_none() && get_end > piece.end {
            get = match self.open_get(object, piece.start..get_end).await {
                Ok(get) => Some(get),
                Err(e) if matches!(e.kind, ErrorKind::Integrity | ErrorKind::Timeout) => None,
                Err(e) => return Err(e),
            };
        }
        if let Some(mut get) = get
            && get.try_read_piece(piece.end, &mut take).await
        {
            let (bytes, info) = (piece.end - piece.start, get.body.info().clone());
            return Ok(VerifiedPiece { bytes, info, open_get: (!get.is_at_end()).then_some(get) });
        }
        let ObjectVersion { key, etag, size } = object;
        let (bytes, info) =
            self.read_verified_range_and_info(key, Some(etag), piece, Some(size), take).await?;
        Ok(VerifiedPiece { bytes, info, open_get: None })
    }

    async fn open_get(
        &self,
        object: ObjectVersion<'_>,
        range: Range<u64>,
    ) -> Result<OpenGet, S3Error> {
        let asked = range.start..range.end.next_multiple_of(CHECKSUM_UNIT_BYTES);
        let (body, crc_table) = tokio::join!(
            self.get(object.key, Some(object.etag), Some(asked)),
            self.crc_table_if_multipart(object, range.start)
        );
        let mut body = body?;
        // Each piece gets a verifier of its own.
        body.verifier = ChecksumVerifier::Nothing;
        Ok(OpenGet { body, offset: range.start, surplus: Bytes::new(), crc_table })
    }
}
