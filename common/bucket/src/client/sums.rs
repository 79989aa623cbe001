//! Stores the CRCs of a multipart object in a separate *checksum object*, `.ebb/sums/KEY`, so that
//! reads can be verified (I10).
//!
//! The CRCs can't go into the object's metadata, because S3 takes that when the upload begins,
//! before all bytes are known. So the checksum object is written after the upload is complete, and
//! names the data object's etag. If the checksum object is missing, late, or for another etag,
//! reads are merely not verified. Checksum objects may therefore be deleted at any time.
//!
//! A checksum object consists of *sections*, so that a reader fetches only the section that it
//! needs. A section covers up to 10,000 × 16 MiB of data:
//!
//! ```text
//! 1 ETAG SIZE\n  then for each 16 MiB a line: base64 of the CRC-32C of each 256 KiB, or nothing
//! ```
//!
//! Each section but the last is padded with spaces to 3.5 MiB.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::{Arc, Mutex, PoisonError},
};

use aws_smithy_types::base64;
use ebb_dataplane_protocol::bucket_key::split_key;
use futures::future::BoxFuture;
use tokio::sync::OnceCell;

use super::{Bucket, ObjectVersion};
use crate::{
    checksums::{CHECKSUM_UNIT_BYTES, CHECKSUMMED_PART_BYTES, ChecksumVerifier},
    error::S3Error,
    types::{Etag, WritePrecondition},
};

/// The key prefix of the objects that hold the checksums of multipart objects.
const CHECKSUM_KEY_PREFIX: &str = ".ebb/sums/";
/// Maximum number of 16 MiB parts whose CRCs are stored and fetched together. The object that holds
/// a multipart object's CRCs is divided into *sections* of this many parts.
const PARTS_PER_CRC_TABLE_SECTION: usize = 10_000;
const DATA_BYTES_PER_CRC_TABLE_SECTION: u64 =
    PARTS_PER_CRC_TABLE_SECTION as u64 * CHECKSUMMED_PART_BYTES;
const ENCODED_CRC_TABLE_SECTION_BYTES: u64 = 14 * CHECKSUM_UNIT_BYTES;
/// Maximum number of entries in the in-memory cache of multipart objects' CRCs. An entry has the
/// CRCs of up to 10,000 parts of one object. `CACHED_CRC_TABLE_BYTES_MAX` limits the entries' total
/// size.
const CACHED_CRC_TABLE_SECTIONS_MAX: usize = 64;
const CACHED_CRC_TABLE_BYTES_MAX: usize = 32 << 20;

/// The stored CRCs for up to 10,000 consecutive 16 MiB parts of a multipart object. There is one
/// CRC-32C for each 256 KiB, or `None` where it is unknown.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct MultipartCrcTableSection {
    first_crc_index: u64,
    crcs: Vec<Option<u32>>,
}

impl MultipartCrcTableSection {
    /// Returns a verifier for a range of an object of `size` bytes, unless this section is empty.
    pub(super) fn verifier_for(&self, range: &Range<u64>, size: u64) -> Option<ChecksumVerifier> {
        let units = range.start.div_ceil(CHECKSUM_UNIT_BYTES)..;
        let crcs = units.map(|unit| self.crc_at_index(unit));
        (!self.crcs.is_empty()).then(|| ChecksumVerifier::from_crc_list(crcs, true, range, size))
    }

    /// Returns the checksum of the 256 KiB unit with this index in the object, if known.
    fn crc_at_index(&self, crc_index: u64) -> Option<u32> {
        *self.crcs.get(crc_index.checked_sub(self.first_crc_index)? as usize)?
    }
}

#[derive(Debug)]
struct CachedCrcTableSection {
    s3_key_etag_and_section_index: (String, Etag, u64),
    crc_table_section: Arc<OnceCell<Arc<MultipartCrcTableSection>>>,
}

/// The cached checksums of multipart objects, most recently used first.
#[derive(Debug, Default)]
pub(super) struct MultipartCrcTableCache(Mutex<VecDeque<CachedCrcTableSection>>);

impl MultipartCrcTableCache {
    fn get_or_insert_crc_table_section(
        &self,
        key: &str,
        etag: &Etag,
        section_index: u64,
    ) -> Arc<OnceCell<Arc<MultipartCrcTableSection>>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let s3_key_etag_and_section_index = (key.to_owned(), etag.clone(), section_index);
        let found = all
            .iter()
            .position(|e| e.s3_key_etag_and_section_index == s3_key_etag_and_section_index);
        let entry = found.and_then(|at| all.remove(at)).unwrap_or_else(|| CachedCrcTableSection {
            s3_key_etag_and_section_index,
            crc_table_section: Arc::default(),
        });
        let cell = Arc::clone(&entry.crc_table_section);
        all.push_front(entry);
        let bytes = |e: &CachedCrcTableSection| {
            e.crc_table_section.get().map_or(0, |sums| size_of_val(&sums.crcs[..]))
        };
        while all.len() > CACHED_CRC_TABLE_SECTIONS_MAX
            || all.iter().map(bytes).sum::<usize>() > CACHED_CRC_TABLE_BYTES_MAX
        {
            all.pop_back();
        }
        cell
    }
}

/// Returns the key of the checksum object for the object `key`. Both are in the same bucket.
fn key_of_checksums(key: &str) -> String {
    let (bucket, key) = split_key(key);
    bucket.qualify_key(&format!("{CHECKSUM_KEY_PREFIX}{key}"))
}

fn encode_checksum_object(etag: &Etag, size: u64, parts: &[Vec<u32>]) -> String {
    let mut text = String::new();
    for (section, lines) in parts.chunks(PARTS_PER_CRC_TABLE_SECTION).enumerate() {
        text += &" ".repeat(
            (section * ENCODED_CRC_TABLE_SECTION_BYTES as usize).saturating_sub(text.len()),
        );
        text += &format!("1 {etag} {size}\n");
        for crcs in lines {
            let bytes: Vec<u8> = crcs.iter().flat_map(|crc| crc.to_be_bytes()).collect();
            text.push_str(&base64::encode(bytes));
            text.push('\n');
        }
    }
    text
}

/// Parses the CRCs of a multipart object from `text`, which is one section (up to 10,000 parts) of
/// the object's `.ebb/sums/KEY`. Returns `None` if the text is invalid, or was written for another
/// etag or size.
fn decode_crc_table_section(
    text: &str,
    etag: &Etag,
    size: u64,
    section_index: u64,
) -> Option<MultipartCrcTableSection> {
    let mut lines = text.trim_end_matches(' ').lines();
    (lines.next()? == format!("1 {} {size}", etag.without_version_id())).then_some(())?;
    let first = section_index * DATA_BYTES_PER_CRC_TABLE_SECTION;
    let mut sums = Vec::new();
    for start in (first..size.min(first + DATA_BYTES_PER_CRC_TABLE_SECTION))
        .step_by(CHECKSUMMED_PART_BYTES as usize)
    {
        let units =
            (size - start).min(CHECKSUMMED_PART_BYTES).div_ceil(CHECKSUM_UNIT_BYTES) as usize;
        let bytes = base64::decode(lines.next()?).ok()?;
        let (crcs, rest) = bytes.as_chunks::<4>();
        match crcs.len() {
            0 => sums.extend(std::iter::repeat_n(None, units)),
            n if n == units => sums.extend(crcs.iter().map(|crc| Some(u32::from_be_bytes(*crc)))),
            _ => return None,
        }
        rest.is_empty().then_some(())?;
    }
    lines.next().is_none().then_some(MultipartCrcTableSection {
        first_crc_index: first / CHECKSUM_UNIT_BYTES,
        crcs: sums,
    })
}

impl Bucket {
    /// Stores the CRCs of the multipart object `key` in a separate object, `.ebb/sums/KEY`. `parts`
    /// has one list of CRCs for each 16 MiB ([`CHECKSUMMED_PART_BYTES`]). An empty list means that
    /// those CRCs are unknown. `condition` is about the checksum object.
    pub async fn put_checksums(
        &self,
        key: &str,
        etag: &Etag,
        size: u64,
        parts: &[Vec<u32>],
        condition: &WritePrecondition,
    ) -> Result<(), S3Error> {
        let body = encode_checksum_object(etag, size, parts).into_bytes();
        self.put_own_object(&key_of_checksums(key), body, condition).await.map(drop)
    }

    /// Returns the etag of the checksum object of `key`, or `None` if there is no such object.
    pub async fn etag_of_checksums(&self, key: &str) -> Result<Option<Etag>, S3Error> {
        match self.head(&key_of_checksums(key)).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => Ok(Some(found?.etag)),
        }
    }

    /// Deletes `.ebb/sums/KEY`, the object with the CRCs of the multipart object `key`. Call this
    /// after the multipart object was deleted, or replaced by a plain object.
    pub async fn delete_checksums(
        &self,
        key: &str,
        if_match: Option<&Etag>,
    ) -> Result<(), S3Error> {
        self.delete(&key_of_checksums(key), if_match).await
    }

    /// Returns the stored CRCs around the offset `at`, if `object` is a multipart object. Other
    /// objects have their CRCs in their metadata.
    pub(super) async fn crc_table_if_multipart(
        &self,
        object: ObjectVersion<'_>,
        at: u64,
    ) -> Option<Arc<MultipartCrcTableSection>> {
        let ObjectVersion { key, etag, size } = object;
        if !etag.is_multipart() || size <= CHECKSUMMED_PART_BYTES {
            return None;
        }
        Some(self.load_crc_table_section(key, etag, size, at).await)
    }

    /// Returns the stored CRCs that cover the offset `at` of a multipart object, from the cache or
    /// from S3. CRCs are loaded in sections, each for up to 10,000 parts of 16 MiB, and the whole
    /// section is returned. The result is empty if no CRCs are available.
    fn load_crc_table_section<'a>(
        &'a self,
        key: &'a str,
        etag: &'a Etag,
        size: u64,
        at: u64,
    ) -> BoxFuture<'a, Arc<MultipartCrcTableSection>> {
        let section = at / DATA_BYTES_PER_CRC_TABLE_SECTION;
        let cell = self.inner.crc_table_cache.get_or_insert_crc_table_section(key, etag, section);
        let read = async move || {
            let first = section * ENCODED_CRC_TABLE_SECTION_BYTES;
            let range = first
                ..first
                    + ENCODED_CRC_TABLE_SECTION_BYTES.min(1_000 + size / CHECKSUM_UNIT_BYTES * 6);
            // Read the CRCs through `crc_table_fetch_client`, which has its own limit on requests
            // in flight. The caller's GET already holds a permit of the main client, and could
            // deadlock waiting for a second.
            let nested = self.inner.crc_table_fetch_client.as_ref().unwrap_or(self);
            let found = nested.get_bytes(&key_of_checksums(key), None, range).await;
            let text = match found {
                Ok(bytes) => String::from_utf8(bytes.into()).ok(),
                Err(e) if e.is_not_found() || e.is_permanent() => None,
                Err(e) => return Err(e),
            };
            let sums = text.and_then(|text| decode_crc_table_section(&text, etag, size, section));
            Ok(Arc::new(sums.unwrap_or_default()))
        };
        Box::pin(async move { cell.get_or_try_init(read).await.cloned().unwrap_or_default() })
    }

    /// Returns the CRC-32C of each 256 KiB in the 16 MiB part that begins at `part_offset` of an
    /// object. The result is empty unless all of these CRCs are known.
    pub async fn part_checksums(
        &self,
        key: &str,
        etag: &Etag,
        size: u64,
        part_offset: u64,
    ) -> Vec<u32> {
        let sums = self.load_crc_table_section(key, etag, size, part_offset).await;
        let units = part_offset / CHECKSUM_UNIT_BYTES
            ..size.min(part_offset + CHECKSUMMED_PART_BYTES).div_ceil(CHECKSUM_UNIT_BYTES);
        units.map(|unit| sums.crc_at_index(unit)).collect::<Option<_>>().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_survive_their_text_and_are_of_one_object() {
        let (etag, size) =
            (Etag::new("abc-3"), 2 * CHECKSUMMED_PART_BYTES + 5 * CHECKSUM_UNIT_BYTES + 1);
        let parts = [(0..64).collect(), Vec::new(), (100..106).collect::<Vec<u32>>()];
        let text = encode_checksum_object(&etag, size, &parts);
        let sums = decode_crc_table_section(&text, &etag, size, 0).expect("its own").crcs;
        assert_eq!((sums.len(), sums[63], sums[64], sums[133]), (134, Some(63), None, Some(105)));
        assert_eq!(decode_crc_table_section(&text, &Etag::new("abd-3"), size, 0), None);
        assert_eq!(decode_crc_table_section(&text, &etag, size + 1, 0), None);
        let in_view = etag.clone().with_version_id(Some("1"));
        assert!(decode_crc_table_section(&text, &in_view, size, 0).is_some());
        for cut in 0..text.len() - 1 {
            assert_eq!(
                decode_crc_table_section(&text[..cut], &etag, size, 0),
                None,
                "cut at {cut}"
            );
        }
    }

    #[test]
    fn each_section_of_a_large_object_is_read_alone() {
        let (etag, parts) = (Etag::new("abc-6667"), 2 * PARTS_PER_CRC_TABLE_SECTION as u32 + 1);
        let crcs: Vec<Vec<u32>> =
            (0..parts).map(|part| (part * 64..part * 64 + 64).collect()).collect();
        let size = u64::from(parts) * CHECKSUMMED_PART_BYTES;
        let text = encode_checksum_object(&etag, size, &crcs);
        for (section, text) in
            text.as_bytes().chunks(ENCODED_CRC_TABLE_SECTION_BYTES as usize).enumerate()
        {
            let text = std::str::from_utf8(text).expect("ASCII");
            let sums =
                decode_crc_table_section(text, &etag, size, section as u64).expect("a section");
            let unit = section as u64 * DATA_BYTES_PER_CRC_TABLE_SECTION / CHECKSUM_UNIT_BYTES + 5;
            assert_eq!(sums.crc_at_index(unit), Some(unit as u32));
        }
    }
}
