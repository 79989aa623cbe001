//! Checksums of multipart objects. Each such object has a companion object, `.ebb/sums/KEY` (I10).
//!
//! S3 takes an object's metadata when an upload begins, before all bytes are known. So the
//! checksums of the parts are written after the upload is complete. They name the object's etag: if
//! they are missing, late, or of another etag, the object is only unchecked. These objects may be
//! deleted at any time.
//!
//! ```text
//! 1 ETAG SIZE\n     then for each 16 MiB a line: base64 of the CRC-32C of each 256 KiB, or nothing
//! ```
//!
//! Such a *section* has at most 10,000 lines. A larger object has several, each but the last filled
//! up with spaces to 3.5 MiB. So a reader fetches only the section that it needs.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
};

use aws_smithy_types::base64;
use futures::future::BoxFuture;
use tokio::sync::OnceCell;

use super::Bucket;
use crate::{
    checksums::CHECKSUM_UNIT_BYTES,
    error::S3Error,
    types::{Etag, Metadata, WritePrecondition},
};

/// The key prefix of the objects that hold the checksums of multipart objects.
const CHECKSUM_KEY_PREFIX: &str = ".ebb/sums/";
/// Number of a multipart object's bytes that one line of its checksum object covers: 16 MiB.
pub const CHECKSUMMED_PART_BYTES: u64 = 64 * CHECKSUM_UNIT_BYTES;
/// Maximum number of lines in one section of a checksum object. The next two constants are the data
/// bytes that a section covers, and the section's own length.
const PARTS_PER_CHECKSUM_SECTION: usize = 10_000;
const DATA_BYTES_PER_CHECKSUM_SECTION: u64 =
    PARTS_PER_CHECKSUM_SECTION as u64 * CHECKSUMMED_PART_BYTES;
const ENCODED_CHECKSUM_SECTION_BYTES: u64 = 14 * CHECKSUM_UNIT_BYTES;
/// Maximum number of sections of checksum objects that are cached in memory. The next constant
/// limits their total bytes.
const CACHED_CHECKSUM_SECTIONS_MAX: usize = 64;
const CACHED_CHECKSUM_BYTES_MAX: usize = 32 << 20;

/// The CRC-32C of each 256 KiB in one section of a multipart object, where known.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct ChecksumObjectSection {
    first_crc_index: u64,
    crcs: Vec<Option<u32>>,
}

impl ChecksumObjectSection {
    pub(super) fn is_empty(&self) -> bool {
        self.crcs.is_empty()
    }

    /// Returns the checksum of the 256 KiB unit with this index in the object, if known.
    pub(super) fn crc_at_index(&self, crc_index: u64) -> Option<u32> {
        *self.crcs.get(crc_index.checked_sub(self.first_crc_index)? as usize)?
    }
}

#[derive(Debug)]
struct CachedChecksumSection {
    cache_key: (String, Etag, u64),
    section: Arc<OnceCell<Arc<ChecksumObjectSection>>>,
}

/// The cached checksums of multipart objects, most recently used first.
#[derive(Debug, Default)]
pub(super) struct ChecksumCache(Mutex<VecDeque<CachedChecksumSection>>);

impl ChecksumCache {
    fn get_or_insert_section(
        &self,
        key: &str,
        etag: &Etag,
        section_index: u64,
    ) -> Arc<OnceCell<Arc<ChecksumObjectSection>>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let cache_key = (key.to_owned(), etag.clone(), section_index);
        let found = all.iter().position(|e| e.cache_key == cache_key);
        let entry = found
            .and_then(|at| all.remove(at))
            .unwrap_or_else(|| CachedChecksumSection { cache_key, section: Arc::default() });
        let cell = Arc::clone(&entry.section);
        all.push_front(entry);
        let bytes = |e: &CachedChecksumSection| {
            e.section.get().map_or(0, |sums| size_of_val(&sums.crcs[..]))
        };
        while all.len() > CACHED_CHECKSUM_SECTIONS_MAX
            || all.iter().map(bytes).sum::<usize>() > CACHED_CHECKSUM_BYTES_MAX
        {
            all.pop_back();
        }
        cell
    }
}

fn encode_checksum_object(etag: &Etag, size: u64, parts: &[Vec<u32>]) -> String {
    let mut text = String::new();
    for (section, lines) in parts.chunks(PARTS_PER_CHECKSUM_SECTION).enumerate() {
        text += &" "
            .repeat((section * ENCODED_CHECKSUM_SECTION_BYTES as usize).saturating_sub(text.len()));
        text += &format!("1 {etag} {size}\n");
        for crcs in lines {
            let bytes: Vec<u8> = crcs.iter().flat_map(|crc| crc.to_be_bytes()).collect();
            text.push_str(&base64::encode(bytes));
            text.push('\n');
        }
    }
    text
}

/// Parses one section of a checksum object. `None` if the text is invalid, or names another etag or
/// size.
fn decode_checksum_section(
    text: &str,
    etag: &Etag,
    size: u64,
    section_index: u64,
) -> Option<ChecksumObjectSection> {
    let mut lines = text.trim_end_matches(' ').lines();
    (lines.next()? == format!("1 {etag} {size}")).then_some(())?;
    let first = section_index * DATA_BYTES_PER_CHECKSUM_SECTION;
    let mut sums = Vec::new();
    for start in (first..size.min(first + DATA_BYTES_PER_CHECKSUM_SECTION))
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
    lines.next().is_none().then_some(ChecksumObjectSection {
        first_crc_index: first / CHECKSUM_UNIT_BYTES,
        crcs: sums,
    })
}

impl Bucket {
    /// Stores the checksums of a multipart object in its companion object. `parts` has one list for
    /// each [`CHECKSUMMED_PART_BYTES`], which is empty if those checksums are unknown.
    pub async fn put_checksums(
        &self,
        key: &str,
        etag: &Etag,
        size: u64,
        parts: &[Vec<u32>],
    ) -> Result<(), S3Error> {
        let body = encode_checksum_object(etag, size, parts).into_bytes();
        let key = format!("{CHECKSUM_KEY_PREFIX}{key}");
        self.put(&key, body, &Metadata::new(), &WritePrecondition::None).await.map(drop)
    }

    /// Deletes the companion object with a multipart object's checksums, after the multipart object
    /// was deleted or replaced by a plain object.
    pub async fn delete_checksums(&self, key: &str) -> Result<(), S3Error> {
        self.delete(&format!("{CHECKSUM_KEY_PREFIX}{key}"), None).await
    }

    /// Returns the checksums of the section of a multipart object that contains offset `at`, from
    /// the cache or from S3. The result is empty if they are unknown.
    pub(super) fn load_checksum_section<'a>(
        &'a self,
        key: &'a str,
        etag: &'a Etag,
        size: u64,
        at: u64,
    ) -> BoxFuture<'a, Arc<ChecksumObjectSection>> {
        let section = at / DATA_BYTES_PER_CHECKSUM_SECTION;
        let cell = self.inner.checksum_cache.get_or_insert_section(key, etag, section);
        let read = async move || {
            let first = section * ENCODED_CHECKSUM_SECTION_BYTES;
            let range = first
                ..first
                    + ENCODED_CHECKSUM_SECTION_BYTES.min(1_000 + size / CHECKSUM_UNIT_BYTES * 6);
            // Reads through the handle with separate permits: the caller already holds a request
            // permit, and could deadlock waiting for a second.
            let nested = self.inner.checksum_read_client.as_ref().unwrap_or(self);
            let found = nested.get_bytes(&format!("{CHECKSUM_KEY_PREFIX}{key}"), None, range).await;
            let text = match found {
                Ok(bytes) => String::from_utf8(bytes.into()).ok(),
                Err(e) if e.is_not_found() || e.is_permanent() => None,
                Err(e) => return Err(e),
            };
            let sums = text.and_then(|text| decode_checksum_section(&text, etag, size, section));
            Ok(Arc::new(sums.unwrap_or_default()))
        };
        Box::pin(async move { cell.get_or_try_init(read).await.cloned().unwrap_or_default() })
    }

    /// Returns the checksums of the 16 MiB part that begins at offset `start` of an object. The
    /// result is empty unless all of them are known.
    pub async fn part_checksums(
        &self,
        key: &str,
        etag: &Etag,
        size: u64,
        part_offset: u64,
    ) -> Vec<u32> {
        let sums = self.load_checksum_section(key, etag, size, part_offset).await;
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
        let sums = decode_checksum_section(&text, &etag, size, 0).expect("its own").crcs;
        assert_eq!((sums.len(), sums[63], sums[64], sums[133]), (134, Some(63), None, Some(105)));
        assert_eq!(decode_checksum_section(&text, &Etag::new("abd-3"), size, 0), None);
        assert_eq!(decode_checksum_section(&text, &etag, size + 1, 0), None);
        for cut in 0..text.len() - 1 {
            assert_eq!(decode_checksum_section(&text[..cut], &etag, size, 0), None, "cut at {cut}");
        }
    }

    #[test]
    fn each_section_of_a_large_object_is_read_alone() {
        let (etag, parts) = (Etag::new("abc-6667"), 2 * PARTS_PER_CHECKSUM_SECTION as u32 + 1);
        let crcs: Vec<Vec<u32>> =
            (0..parts).map(|part| (part * 64..part * 64 + 64).collect()).collect();
        let size = u64::from(parts) * CHECKSUMMED_PART_BYTES;
        let text = encode_checksum_object(&etag, size, &crcs);
        for (section, text) in
            text.as_bytes().chunks(ENCODED_CHECKSUM_SECTION_BYTES as usize).enumerate()
        {
            let text = std::str::from_utf8(text).expect("ASCII");
            let sums =
                decode_checksum_section(text, &etag, size, section as u64).expect("a section");
            let unit = section as u64 * DATA_BYTES_PER_CHECKSUM_SECTION / CHECKSUM_UNIT_BYTES + 5;
            assert_eq!(sums.crc_at_index(unit), Some(unit as u32));
        }
    }
}
