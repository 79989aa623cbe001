//! Stores a CRC-32C for each 256 KiB of an object in the object's metadata, so that ranged reads
//! can be verified (I10). S3's own checksums don't help there, because they cover only whole
//! objects or parts.
//!
//! An object from a single PUT has the checksums in the header `x-amz-meta-ebb-crc`, which comes
//! with every reply to a GET. The value has three fields, separated by dots: the format version
//! `1`, the MD5 of the whole object in base64, and the CRCs in base64.
//!
//! The MD5 shows whether the CRCs are current. If it equals the etag, as on most servers, they
//! certainly belong to the object's bytes. Otherwise another tool may have replaced the bytes and
//! kept the metadata, as s3fs does. A CRC mismatch is then inconclusive, and the bytes are accepted
//! if a second GET returns the same bytes.

use std::ops::Range;

use aws_smithy_types::base64;
use bytes::Bytes;
use md5::{Digest as _, Md5};

use crate::types::{Etag, METADATA_BYTES_MAX, Metadata, metadata_bytes};

/// Bytes of a *unit*, the range that one checksum covers. An object's last unit may be shorter.
pub const CHECKSUM_UNIT_BYTES: u64 = 256 << 10;
/// The CRCs of a multipart object are stored in a separate text object, one line for each part of
/// this size: 16 MiB.
pub const CHECKSUMMED_PART_BYTES: u64 = 64 * CHECKSUM_UNIT_BYTES;
/// The name of the object metadata entry that holds the object's checksums.
pub const CHECKSUMS_METADATA_KEY: &str = "ebb-crc";
/// Version of the text format of an object's checksums.
const CHECKSUMS_FORMAT_VERSION: &str = "1";

/// The MD5 of a whole object, and the CRC-32C of each 256 KiB.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checksums {
    md5: [u8; 16],
    crcs_per_256_kib: Vec<u32>,
}

impl Checksums {
    pub(crate) fn of(pieces: &[Bytes]) -> Self {
        let (mut md5, mut units) = (Md5::new(), SegmentedCrcHasher::default());
        for piece in pieces {
            md5.update(piece);
            units.update(piece);
        }
        Self { md5: md5.finalize().into(), crcs_per_256_kib: units.finish() }
    }

    /// Reads the checksums of an object of `size` bytes from its metadata.
    pub fn from_metadata(metadata: &Metadata, size: u64) -> Option<Self> {
        let mut fields = metadata.get(CHECKSUMS_METADATA_KEY)?.trim().split('.');
        let (version, md5, crcs) = (fields.next()?, fields.next()?, fields.next()?);
        if version != CHECKSUMS_FORMAT_VERSION || fields.next().is_some() {
            return None;
        }
        let bytes = base64::decode(crcs).ok()?;
        let (crcs, rest) = bytes.as_chunks::<4>();
        let crcs: Vec<u32> = crcs.iter().map(|crc| u32::from_be_bytes(*crc)).collect();
        let fits = rest.is_empty() && crcs.len() as u64 == size.div_ceil(CHECKSUM_UNIT_BYTES);
        let md5 = base64::decode(md5).ok()?.try_into().ok()?;
        fits.then_some(Self { md5, crcs_per_256_kib: crcs })
    }

    /// Adds the checksums to an object's metadata. Leaves them out if the object is empty, or if
    /// the metadata would exceed S3's size limit.
    pub fn write_to_metadata(&self, metadata: &mut Metadata) {
        metadata.remove(CHECKSUMS_METADATA_KEY);
        if self.crcs_per_256_kib.is_empty() {
            return;
        }
        let bytes: Vec<u8> =
            self.crcs_per_256_kib.iter().flat_map(|crc| crc.to_be_bytes()).collect();
        let text = format!(
            "{CHECKSUMS_FORMAT_VERSION}.{}.{}",
            base64::encode(self.md5),
            base64::encode(bytes)
        );
        metadata.insert(CHECKSUMS_METADATA_KEY.to_owned(), text);
        if metadata_bytes(metadata) > METADATA_BYTES_MAX {
            metadata.remove(CHECKSUMS_METADATA_KEY);
        }
    }

    /// Returns the CRC-32C of each 256 KiB of the object.
    pub(crate) fn into_crcs(self) -> Vec<u32> {
        self.crcs_per_256_kib
    }

    /// The value for the header `Content-MD5`.
    pub(crate) fn content_md5(&self) -> String {
        base64::encode(self.md5)
    }

    /// Returns the etag that most S3 servers give to an object with these bytes: their MD5.
    pub(crate) fn etag(&self) -> Etag {
        Etag::new(hex::encode(self.md5))
    }
}

/// Returns the CRC-32C of all bytes in `pieces`, and that of each 256 KiB.
pub(crate) fn whole_and_unit_crcs(pieces: &[Bytes]) -> (u32, Vec<u32>) {
    let (mut whole, mut units) = (0, SegmentedCrcHasher::default());
    for piece in pieces {
        whole = crc32c::crc32c_append(whole, piece);
        units.update(piece);
    }
    (whole, units.finish())
}

/// Computes the CRC-32C of each 256 KiB of an object while the bytes arrive.
#[derive(Debug, Default)]
pub(crate) struct SegmentedCrcHasher {
    completed_segment_crcs: Vec<u32>,
    current_segment_crc: u32,
    /// Number of bytes that `current_segment_crc` covers so far. At 256 KiB that CRC is complete,
    /// and the next one begins.
    current_segment_bytes: u64,
}

impl SegmentedCrcHasher {
    fn update(&mut self, mut piece: &[u8]) {
        while !piece.is_empty() {
            let left = usize::try_from(CHECKSUM_UNIT_BYTES - self.current_segment_bytes)
                .unwrap_or(usize::MAX);
            let (now, later) = piece.split_at(piece.len().min(left));
            self.current_segment_crc = crc32c::crc32c_append(self.current_segment_crc, now);
            self.current_segment_bytes += now.len() as u64;
            if self.current_segment_bytes == CHECKSUM_UNIT_BYTES {
                self.completed_segment_crcs.push(std::mem::take(&mut self.current_segment_crc));
                self.current_segment_bytes = 0;
            }
            piece = later;
        }
    }

    fn finish(mut self) -> Vec<u32> {
        if self.current_segment_bytes > 0 {
            self.completed_segment_crcs.push(self.current_segment_crc);
        }
        self.completed_segment_crcs
    }
}

/// The result of verifying the body of a GET against the object's checksums.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChecksumVerdict {
    /// The bytes match all known checksums.
    Right,
    /// The bytes don't match the checksums, and the checksums are known to be for this version of
    /// the object. So the bytes are corrupt.
    Wrong,
    /// The bytes don't match the recorded checksums, but those checksums may be from an earlier
    /// version of the object. The number is a fingerprint of the received bytes: if two replies
    /// have the same fingerprint, S3 really holds these bytes.
    Inconclusive(u32),
}

/// Verifies the body of a GET while it arrives: against the object's CRC-32C list or its etag, or
/// not at all if neither is usable.
#[derive(Debug)]
pub(crate) enum ChecksumVerifier {
    Nothing,
    /// Compares the MD5 of the whole object with the etag. A mismatch doesn't prove corruption,
    /// because an etag can look like an MD5 without being one.
    Whole {
        md5: Md5,
        etag: Etag,
    },
    /// Computes a CRC-32C for each 256 KiB-aligned piece of the object that lies fully within the
    /// GET's range, and compares it with the stored CRC in `known`. The `skip` bytes before the
    /// first such piece are not verified.
    Units {
        skip: u64,
        found: SegmentedCrcHasher,
        known: Vec<Option<u32>>,
        is_certain: bool,
    },
}

impl ChecksumVerifier {
    /// Starts to verify a range of an object of `size` bytes against the checksums from the
    /// object's metadata.
    pub(crate) fn new(known: Checksums, etag: &Etag, range: &Range<u64>, size: u64) -> Self {
        let is_certain = known.etag() == etag.without_version_id();
        let from_first = known
            .crcs_per_256_kib
            .into_iter()
            .skip(range.start.div_ceil(CHECKSUM_UNIT_BYTES) as usize);
        Self::from_crc_list(from_first.map(Some), is_certain, range, size)
    }

    /// Creates a verifier for the byte range `range` of an object of `size` bytes. `known` yields
    /// one CRC-32C for each 256 KiB, starting at the first multiple of 256 KiB at or after
    /// `range.start`. `is_certain` means that these CRCs are known to be for this version of the
    /// object.
    pub(crate) fn from_crc_list(
        known: impl Iterator<Item = Option<u32>>,
        is_certain: bool,
        range: &Range<u64>,
        size: u64,
    ) -> Self {
        let first = range.start.div_ceil(CHECKSUM_UNIT_BYTES);
        let end = if range.end == size {
            size.div_ceil(CHECKSUM_UNIT_BYTES)
        } else {
            range.end / CHECKSUM_UNIT_BYTES
        };
        let known = known.take(end.saturating_sub(first) as usize).collect();
        let skip = first * CHECKSUM_UNIT_BYTES - range.start;
        Self::Units { skip, found: SegmentedCrcHasher::default(), known, is_certain }
    }

    /// Starts to verify a whole object against its etag, for lack of other checksums. The etag is
    /// not an MD5 for multipart objects, for some encrypted objects, and on some servers.
    pub(crate) fn from_md5_etag(etag: &Etag) -> Self {
        let text = etag.as_str();
        match text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit()) {
            true => Self::Whole { md5: Md5::new(), etag: etag.clone() },
            false => Self::Nothing,
        }
    }

    pub(crate) fn update(&mut self, mut piece: &[u8]) {
        match self {
            Self::Nothing => {}
            Self::Whole { md5, .. } => md5.update(piece),
            Self::Units { skip, found, .. } => {
                let before = usize::try_from(*skip).unwrap_or(usize::MAX).min(piece.len());
                *skip -= before as u64;
                piece = &piece[before..];
                found.update(piece);
            }
        }
    }

    /// Finishes the comparison after the last byte, and returns whether the bytes match.
    pub(crate) fn finish(self) -> ChecksumVerdict {
        match self {
            Self::Nothing => ChecksumVerdict::Right,
            Self::Whole { md5, etag } => {
                let found: [u8; 16] = md5.finalize().into();
                match etag.as_str() == hex::encode(found) {
                    true => ChecksumVerdict::Right,
                    false => ChecksumVerdict::Inconclusive(crc32c::crc32c(&found)),
                }
            }
            Self::Units { found, known, is_certain, .. } => {
                let found = found.finish();
                if found
                    .iter()
                    .zip(&known)
                    .all(|(found, known)| known.is_none_or(|crc| crc == *found))
                {
                    ChecksumVerdict::Right
                } else if is_certain {
                    ChecksumVerdict::Wrong
                } else {
                    let bytes: Vec<u8> = found.iter().flat_map(|crc| crc.to_be_bytes()).collect();
                    ChecksumVerdict::Inconclusive(crc32c::crc32c(&bytes))
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_survive_their_text_and_fit_one_size() {
        let unit = CHECKSUM_UNIT_BYTES as usize;
        for size in [1, 5, unit - 1, unit, unit + 1, 3 * unit, 64 * unit] {
            let body: Vec<u8> = (0..size).map(|i| (i % 251) as u8).collect();
            let (one, two) = body.split_at(size / 3);
            let pieces = [Bytes::copy_from_slice(one), Bytes::new(), Bytes::copy_from_slice(two)];
            let found = Checksums::of(&pieces);
            assert_eq!(
                found.crcs_per_256_kib,
                body.chunks(unit).map(crc32c::crc32c).collect::<Vec<_>>()
            );
            let crcs = (crc32c::crc32c(&body), found.crcs_per_256_kib.clone());
            assert_eq!(whole_and_unit_crcs(&pieces), crcs);
            let mut metadata = Metadata::new();
            found.write_to_metadata(&mut metadata);
            assert_eq!(Checksums::from_metadata(&metadata, size as u64), Some(found));
            assert_eq!(Checksums::from_metadata(&metadata, (size + unit) as u64), None);
        }
    }

    #[test]
    fn they_never_make_metadata_too_long() {
        let found = Checksums::of(&[Bytes::from(vec![7; 64 * CHECKSUM_UNIT_BYTES as usize])]);
        let mut metadata: Metadata = [("note".to_owned(), "x".repeat(1_600))].into();
        found.write_to_metadata(&mut metadata);
        assert!(metadata.contains_key(CHECKSUMS_METADATA_KEY));
        metadata.insert("note".to_owned(), "x".repeat(1_700));
        found.write_to_metadata(&mut metadata);
        assert!(!metadata.contains_key(CHECKSUMS_METADATA_KEY), "old checksums are removed too");
        let mut empty = Metadata::new();
        Checksums::of(&[]).write_to_metadata(&mut empty);
        assert_eq!(empty, Metadata::new());
    }
}
