//! The file format of an object, a part and an upload: a header, then the body.
//!
//! ```text
//!   0  magic        8  "EBBS3OBJ"
//!   8  version      4  little endian, 1
//!  12  body_offset  4  where the body starts: header, padded
//!  16  head_length  4  bytes of JSON after this fixed part
//!  20  crc32c       4  over bytes 0..20 and the JSON
//!  24  JSON            [`ObjectFileHeader`]
//!   …  zeros           up to body_offset
//!      body            `size` bytes, to the end of the file
//! ```
//! The header comes first, so one read gets it. But etag and size are known only after the body:
//! `body_offset_for_header` leaves room for them, and `encode_header` fills it in before the file
//! is synced. A file with an invalid header or a wrong length is never served (I10).

use std::{collections::BTreeMap, fs::File, io, os::unix::fs::FileExt};

use serde::{Deserialize, Serialize};

use ebb_bucket::Metadata;

const MAGIC: &[u8; 8] = b"EBBS3OBJ";
const VERSION: u32 = 1;
const FIXED_HEADER_BYTES: usize = 24;
/// Spare bytes in a header for the etag, size and time, which may be unknown when space for the
/// header is reserved.
const HEADER_SPARE_BYTES: usize = 128;
const BODY_ALIGN_BYTES: usize = 256;
/// Maximum size of an object file's header. A key has up to 1 KiB and user metadata 8 KiB, and JSON
/// escaping takes up to six bytes for each of their bytes.
const HEADER_BYTES_MAX: usize = 64 * 1024;
/// Size of the first read of a header; most headers fit.
const HEADER_INITIAL_READ_BYTES: usize = 4096;

/// The JSON part of an object file's header: the object's key, etag, size, time and metadata.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ObjectFileHeader {
    pub(super) key: String,
    pub(super) etag: String,
    pub(super) size: u64,
    pub(super) modified_ns: i64,
    #[serde(default)]
    pub(super) metadata: Metadata,
    /// Content-Type and similar headers, by lower-case name.
    #[serde(default)]
    pub(super) headers: BTreeMap<String, String>,
    /// The id of the multipart upload that created this object. After a crash, it shows that this
    /// upload was completed.
    #[serde(default)]
    pub(super) upload: Option<String>,
}

impl ObjectFileHeader {
    /// Returns the header of an object that is written now. Staging fills in its etag and size.
    pub(super) fn new(key: String) -> Self {
        Self { key, modified_ns: super::now_ns(), ..Self::default() }
    }
}

/// Why the header of an object file can't be read or is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum ObjectFileHeaderError {
    #[error("cannot read: {0}")]
    Io(#[from] io::Error),
    #[error("not an object file: {0}")]
    Foreign(&'static str),
    #[error("a header of an unknown form: {0}")]
    UnknownHeader(serde_json::Error),
    #[error("damaged: {0}")]
    Damaged(String),
}

/// Returns the file offset at which the body will begin, leaving room for this header with its
/// final etag and size.
pub(super) fn body_offset_for_header(head: &ObjectFileHeader) -> io::Result<u32> {
    let json = serde_json::to_vec(head)?.len();
    let offset =
        (FIXED_HEADER_BYTES + json + HEADER_SPARE_BYTES).next_multiple_of(BODY_ALIGN_BYTES);
    match u32::try_from(offset) {
        Ok(offset) if (offset as usize) <= HEADER_BYTES_MAX => Ok(offset),
        _ => Err(io::Error::new(io::ErrorKind::InvalidInput, "header too large")),
    }
}

/// Encodes the header of an object file, padded with zeros to `body_offset` bytes.
pub(super) fn encode_header(head: &ObjectFileHeader, body_offset: u32) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(head)?;
    let mut bytes = Vec::with_capacity(body_offset as usize);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&VERSION.to_le_bytes());
    bytes.extend_from_slice(&body_offset.to_le_bytes());
    bytes.extend_from_slice(&(json.len() as u32).to_le_bytes());
    let crc = checksum(&bytes, &json);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes.extend_from_slice(&json);
    if bytes.len() > body_offset as usize {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "header larger than its reserved space",
        ));
    }
    bytes.resize(body_offset as usize, 0);
    Ok(bytes)
}

/// Reads and checks the header and the file's length. Returns the header and the offset of the
/// body.
pub(super) fn read_header_and_body_offset(
    file: &File,
) -> Result<(ObjectFileHeader, u64), ObjectFileHeaderError> {
    let length = file.metadata()?.len();
    let mut bytes =
        vec![0; HEADER_INITIAL_READ_BYTES.min(usize::try_from(length).unwrap_or(usize::MAX))];
    file.read_exact_at(&mut bytes, 0)?;
    let number = |bytes: &[u8], at: usize| {
        bytes.get(at..at + 4).and_then(|b| b.try_into().ok()).map(u32::from_le_bytes)
    };
    if bytes.get(..8) != Some(MAGIC.as_slice()) {
        return Err(ObjectFileHeaderError::Foreign("wrong magic"));
    }
    if number(&bytes, 8) != Some(VERSION) {
        return Err(ObjectFileHeaderError::Foreign("unknown version"));
    }
    let (Some(offset), Some(json_length), Some(crc)) =
        (number(&bytes, 12), number(&bytes, 16), number(&bytes, 20))
    else {
        return Err(ObjectFileHeaderError::Damaged("shorter than a header".into()));
    };
    let (offset, end) = (offset as usize, FIXED_HEADER_BYTES + json_length as usize);
    if offset > HEADER_BYTES_MAX || end > offset || offset as u64 > length {
        return Err(ObjectFileHeaderError::Damaged(format!(
            "header {end}, body offset {offset}, file {length}"
        )));
    }
    if end > bytes.len() {
        bytes.resize(end, 0);
        file.read_exact_at(&mut bytes, 0)?;
    }
    let (fixed, json) = (&bytes[..20], &bytes[FIXED_HEADER_BYTES..end]);
    if checksum(fixed, json) != crc {
        return Err(ObjectFileHeaderError::Damaged("checksum of the header".into()));
    }
    let head: ObjectFileHeader =
        serde_json::from_slice(json).map_err(ObjectFileHeaderError::UnknownHeader)?;
    let offset = offset as u64;
    if offset.checked_add(head.size) != Some(length) {
        let text = format!("{length} bytes on disk, header says {offset} + {}", head.size);
        return Err(ObjectFileHeaderError::Damaged(text));
    }
    Ok((head, offset))
}

fn checksum(fixed: &[u8], json: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(fixed), json)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn head() -> ObjectFileHeader {
        ObjectFileHeader {
            key: "a/b \u{1}\"ü".into(),
            etag: "0123".into(),
            size: 5,
            modified_ns: -1,
            metadata: [("k".to_owned(), "v".to_owned())].into(),
            headers: BTreeMap::new(),
            upload: Some("u".into()),
        }
    }

    fn file(head: &ObjectFileHeader, body: &[u8]) -> File {
        let offset = body_offset_for_header(&ObjectFileHeader {
            etag: String::new(),
            size: 0,
            ..head.clone()
        })
        .expect("room");
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(&encode_header(head, offset).expect("fits")).expect("written");
        file.write_all(body).expect("written");
        file
    }

    #[test]
    fn headers_round_trip() {
        let (found, offset) = read_header_and_body_offset(&file(&head(), b"hello")).expect("valid");
        assert_eq!(found, head());
        assert_eq!(offset % BODY_ALIGN_BYTES as u64, 0);
    }

    #[test]
    fn every_flipped_byte_of_the_header_is_noticed() {
        let whole = file(&head(), b"hello");
        let json_end = FIXED_HEADER_BYTES + serde_json::to_vec(&head()).expect("json").len();
        for at in 0..json_end as u64 {
            let mut byte = [0];
            whole.read_exact_at(&mut byte, at).expect("read");
            whole.write_all_at(&[byte[0] ^ 0x10], at).expect("flip");
            assert!(read_header_and_body_offset(&whole).is_err(), "byte {at}");
            whole.write_all_at(&byte, at).expect("flip back");
        }
        assert!(read_header_and_body_offset(&whole).is_ok());
    }

    #[test]
    fn a_body_cut_short_or_grown_is_noticed() {
        assert!(read_header_and_body_offset(&file(&head(), b"hell")).is_err());
        assert!(read_header_and_body_offset(&file(&head(), b"hello!")).is_err());
        assert!(read_header_and_body_offset(&tempfile::tempfile().expect("a file")).is_err());
    }
}
