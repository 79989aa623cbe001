//! CRC-32Cs of an object's units in its metadata, to check any range of it (I10).
//!
//! S3's own checksums cover whole objects or parts, but data nodes fetch ranges. So an object from
//! a single PUT has the checksum of each 256 KiB in `x-amz-meta-ebb-crc`, which comes with every
//! reply to a GET: `1.MD5.CRCS`, both in base64. The MD5 is that of the whole object. If it equals
//! the etag, as on most servers, the checksums certainly belong to these bytes. Otherwise another
//! tool may have replaced the bytes and kept the metadata, as s3fs does. Then a mismatch is
//! inconclusive, and the bytes are accepted if a second reply has the same ones.

use std::ops::Range;

use aws_smithy_types::base64;
use bytes::Bytes;
use md5::{Digest as _, Md5};

use crate::types::{Etag, METADATA_BYTES_MAX, Metadata, metadata_bytes};

/// Bytes of a *unit*, the range that one checksum covers. An object's last unit may be shorter.
pub const UNIT_BYTES: u64 = 256 << 10;
/// Metadata name of an object's checksums.
pub const EBB_CRC: &str = "ebb-crc";
/// Version of the text format.
const VERSION: &str = "1";

/// Checksums of one object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checksums {
    md5: [u8; 16],
    crcs: Vec<u32>,
}

impl Checksums {
    pub(crate) fn of(pieces: &[Bytes]) -> Self {
        let (mut md5, mut units) = (Md5::new(), Units::default());
        for piece in pieces {
            md5.update(piece);
            units.take(piece);
        }
        Self { md5: md5.finalize().into(), crcs: units.end() }
    }

    /// Reads the checksums of an object of `size` bytes from its metadata.
    pub fn from_metadata(metadata: &Metadata, size: u64) -> Option<Self> {
        let mut fields = metadata.get(EBB_CRC)?.trim().split('.');
        let (version, md5, crcs) = (fields.next()?, fields.next()?, fields.next()?);
        if version != VERSION || fields.next().is_some() {
            return None;
        }
        let bytes = base64::decode(crcs).ok()?;
        let (crcs, rest) = bytes.as_chunks::<4>();
        let crcs: Vec<u32> = crcs.iter().map(|crc| u32::from_be_bytes(*crc)).collect();
        let fits = rest.is_empty() && crcs.len() as u64 == size.div_ceil(UNIT_BYTES);
        let md5 = base64::decode(md5).ok()?.try_into().ok()?;
        fits.then_some(Self { md5, crcs })
    }

    /// Adds the checksums to an object's metadata, unless they do not fit or the object is empty.
    pub fn write_to(&self, metadata: &mut Metadata) {
        metadata.remove(EBB_CRC);
        if self.crcs.is_empty() {
            return;
        }
        let bytes: Vec<u8> = self.crcs.iter().flat_map(|crc| crc.to_be_bytes()).collect();
        let text = format!("{VERSION}.{}.{}", base64::encode(self.md5), base64::encode(bytes));
        metadata.insert(EBB_CRC.to_owned(), text);
        if metadata_bytes(metadata) > METADATA_BYTES_MAX {
            metadata.remove(EBB_CRC);
        }
    }

    /// The checksum of each unit.
    pub(crate) fn crcs(self) -> Vec<u32> {
        self.crcs
    }

    /// The value for the header `Content-MD5`.
    pub(crate) fn content_md5(&self) -> String {
        base64::encode(self.md5)
    }

    /// The etag that most servers give to these bytes.
    pub(crate) fn etag(&self) -> Etag {
        Etag::new(hex::encode(self.md5))
    }
}

/// Computes the CRC-32Cs of units while the bytes arrive.
#[derive(Debug, Default)]
pub(crate) struct Units {
    done: Vec<u32>,
    crc: u32,
    /// Bytes of the unit that is not complete yet.
    taken: u64,
}

impl Units {
    fn take(&mut self, mut piece: &[u8]) {
        while !piece.is_empty() {
            let left = usize::try_from(UNIT_BYTES - self.taken).unwrap_or(usize::MAX);
            let (now, later) = piece.split_at(piece.len().min(left));
            self.crc = crc32c::crc32c_append(self.crc, now);
            self.taken += now.len() as u64;
            if self.taken == UNIT_BYTES {
                self.done.push(std::mem::take(&mut self.crc));
                self.taken = 0;
            }
            piece = later;
        }
    }

    fn end(mut self) -> Vec<u32> {
        if self.taken > 0 {
            self.done.push(self.crc);
        }
        self.done
    }
}

/// The result of checking a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The bytes match everything that is known about them.
    Right,
    /// The bytes are wrong.
    Wrong,
    /// The bytes do not match the recorded checksums, but these may belong to other bytes. The
    /// number is a fingerprint of the bytes: if two replies have the same one, S3 really holds
    /// these bytes.
    Doubtful(u32),
}

/// Compares the bytes of a reply with what is known about the object.
#[derive(Debug)]
pub(crate) enum Comparison {
    Nothing,
    /// Compares with the etag of the whole object, which may be an MD5.
    Whole {
        md5: Md5,
        etag: Etag,
    },
    /// Compares whole units, from the first one that begins in the range.
    Units {
        skip: u64,
        found: Units,
        known: Vec<Option<u32>>,
        is_certain: bool,
    },
}

impl Comparison {
    /// For a range of an object of `size` bytes whose metadata has checksums.
    pub(crate) fn new(known: Checksums, etag: &Etag, range: &Range<u64>, size: u64) -> Self {
        let is_certain = known.etag() == *etag;
        let from_first = known.crcs.into_iter().skip(range.start.div_ceil(UNIT_BYTES) as usize);
        Self::units(from_first.map(Some), is_certain, range, size)
    }

    /// For a range of an object of `size` bytes. `known`: the checksums of the units from the first
    /// one that begins in the range. `is_certain`: they certainly belong to these bytes.
    pub(crate) fn units(
        known: impl Iterator<Item = Option<u32>>,
        is_certain: bool,
        range: &Range<u64>,
        size: u64,
    ) -> Self {
        let first = range.start.div_ceil(UNIT_BYTES);
        let end =
            if range.end == size { size.div_ceil(UNIT_BYTES) } else { range.end / UNIT_BYTES };
        let known = known.take(end.saturating_sub(first) as usize).collect();
        let skip = first * UNIT_BYTES - range.start;
        Self::Units { skip, found: Units::default(), known, is_certain }
    }

    /// For a whole object of which only the etag is known. The etag is not an MD5 for objects of
    /// parts, for some encrypted objects, and on some servers.
    pub(crate) fn whole(etag: &Etag) -> Self {
        let text = etag.as_str();
        match text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit()) {
            true => Self::Whole { md5: Md5::new(), etag: etag.clone() },
            false => Self::Nothing,
        }
    }

    pub(crate) fn take(&mut self, mut piece: &[u8]) {
        match self {
            Self::Nothing => {}
            Self::Whole { md5, .. } => md5.update(piece),
            Self::Units { skip, found, .. } => {
                let before = usize::try_from(*skip).unwrap_or(usize::MAX).min(piece.len());
                *skip -= before as u64;
                piece = &piece[before..];
                found.take(piece);
            }
        }
    }

    /// Returns the result after the last byte.
    pub(crate) fn end(self) -> Verdict {
        match self {
            Self::Nothing => Verdict::Right,
            Self::Whole { md5, etag } => {
                let found: [u8; 16] = md5.finalize().into();
                match etag.as_str() == hex::encode(found) {
                    true => Verdict::Right,
                    false => Verdict::Doubtful(crc32c::crc32c(&found)),
                }
            }
            Self::Units { found, known, is_certain, .. } => {
                let found = found.end();
                if found
                    .iter()
                    .zip(&known)
                    .all(|(found, known)| known.is_none_or(|crc| crc == *found))
                {
                    Verdict::Right
                } else if is_certain {
                    Verdict::Wrong
                } else {
                    let bytes: Vec<u8> = found.iter().flat_map(|crc| crc.to_be_bytes()).collect();
                    Verdict::Doubtful(crc32c::crc32c(&bytes))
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
        let unit = UNIT_BYTES as usize;
        for size in [1, 5, unit - 1, unit, unit + 1, 3 * unit, 64 * unit] {
            let body: Vec<u8> = (0..size).map(|i| (i % 251) as u8).collect();
            let (one, two) = body.split_at(size / 3);
            let pieces = [Bytes::copy_from_slice(one), Bytes::new(), Bytes::copy_from_slice(two)];
            let found = Checksums::of(&pieces);
            assert_eq!(found.crcs, body.chunks(unit).map(crc32c::crc32c).collect::<Vec<_>>());
            let mut metadata = Metadata::new();
            found.write_to(&mut metadata);
            assert_eq!(Checksums::from_metadata(&metadata, size as u64), Some(found));
            assert_eq!(Checksums::from_metadata(&metadata, (size + unit) as u64), None);
        }
    }

    #[test]
    fn they_never_make_metadata_too_long() {
        let found = Checksums::of(&[Bytes::from(vec![7; 64 * UNIT_BYTES as usize])]);
        let mut metadata: Metadata = [("note".to_owned(), "x".repeat(1_600))].into();
        found.write_to(&mut metadata);
        assert!(metadata.contains_key(EBB_CRC));
        metadata.insert("note".to_owned(), "x".repeat(1_700));
        found.write_to(&mut metadata);
        assert!(!metadata.contains_key(EBB_CRC), "old checksums are removed too");
        let mut empty = Metadata::new();
        Checksums::of(&[]).write_to(&mut empty);
        assert_eq!(empty, Metadata::new());
    }
}
