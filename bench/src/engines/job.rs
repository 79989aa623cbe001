//! The job of each minimal server: its requests, its replies, and the content of its file.
//!
//! Requests and replies are those of a data node (`ebb_dataplane_protocol::header`, `data`), so one
//! load generator works with all. A minimal server has one file: chunk *n* of any inode is its
//! *n*-th 4 MiB. It checks the header (magic, checksum, range), but not the client's identity.

use crate::BenchError;
use ebb_dataplane_protocol::data::{DATA_REQUEST_CONTEXT_BYTES, encode_checksums};
use ebb_dataplane_protocol::header::{BadHeader, DATA_NODE_BODY_BYTES_MAX, HEADER_BYTES};
use ebb_dataplane_protocol::{Header, Opcode, ReplyStatus, crc32c};
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Bytes of a block, which has one checksum and is the unit of alignment.
pub(crate) const BLOCK: usize = 4096;
/// The largest read.
pub(crate) const READ_BYTES_MAX: usize = 1 << 20;
/// Bytes of a request: a header and its context.
pub(crate) const REQUEST_BYTES: usize = HEADER_BYTES + DATA_REQUEST_CONTEXT_BYTES;
/// The most bytes before a reply's payload: the header, and a checksum per block.
pub(crate) const HEAD_BYTES_MAX: usize = HEADER_BYTES + READ_BYTES_MAX / BLOCK * 4;

const _: () = assert!(HEAD_BYTES_MAX <= BLOCK, "a head fits into the block before its payload");

/// A request that a minimal server refuses, by closing the connection.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadRequest {
    /// The header is damaged.
    #[error(transparent)]
    Header(#[from] BadHeader),
    /// The request isn't a read of whole blocks inside the file.
    #[error("not a read of whole blocks of the file, up to 1 MiB")]
    NotServed,
}

/// A valid read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    header: Header,
    /// First byte in the file.
    pub(crate) offset: u64,
    /// Number of bytes.
    pub(crate) bytes: usize,
}

impl Request {
    /// Parses and checks a request of [`REQUEST_BYTES`] against a file of `file_bytes`.
    pub(crate) fn parse(frame: &[u8; REQUEST_BYTES], file_bytes: u64) -> Result<Self, BadRequest> {
        let (head, context) = frame.split_first_chunk().ok_or(BadRequest::NotServed)?;
        let header = Header::decode(head, DATA_NODE_BODY_BYTES_MAX)?;
        let offset = header.chunk.start_offset() + u64::from(header.offset_in_chunk);
        let bytes = header.length_in_chunk as usize;
        let whole = bytes > 0
            && bytes <= READ_BYTES_MAX
            && bytes.is_multiple_of(BLOCK)
            && offset.is_multiple_of(BLOCK as u64)
            && offset + bytes as u64 <= file_bytes;
        let read = header.opcode == Opcode::Read
            && header.body_bytes as usize == DATA_REQUEST_CONTEXT_BYTES
            && header.body_crc == crc32c(context)
            && header.payload_bytes == 0;
        if whole && read { Ok(Self { header, offset, bytes }) } else { Err(BadRequest::NotServed) }
    }

    /// The bytes before `payload` in the reply: the header, and a body with a checksum per block.
    /// Without `checksums` the body has as many zeros.
    pub(crate) fn head(&self, payload: &[u8], checksums: bool) -> Vec<u8> {
        assert_eq!(payload.len(), self.bytes, "a reply carries what was asked for");
        let blocks = payload.len() / BLOCK;
        let body = match checksums {
            true => encode_checksums(&payload.chunks(BLOCK).map(crc32c).collect::<Vec<_>>()),
            false => vec![0; blocks * 4],
        };
        let reply =
            self.header.reply(ReplyStatus::Ok).with_body(&body).with_payload_len(self.bytes as u32);
        let mut head = Vec::with_capacity(HEADER_BYTES + body.len());
        head.extend_from_slice(&reply.encode());
        head.extend_from_slice(&body);
        head
    }
}

/// Calls `each` for every whole request in `bytes`. Returns the number of their bytes; the rest is
/// the beginning of the next request.
pub(crate) fn requests(
    bytes: &[u8],
    file_bytes: u64,
    mut each: impl FnMut(Request),
) -> Result<usize, BadRequest> {
    let (whole, _) = bytes.as_chunks::<REQUEST_BYTES>();
    for frame in whole {
        each(Request::parse(frame, file_bytes)?);
    }
    Ok(whole.len() * REQUEST_BYTES)
}

/// Fills `bytes` with the file's content from `at` on. Each eight bytes depend on their offset.
pub(crate) fn fill(at: u64, bytes: &mut [u8]) {
    debug_assert!(at.is_multiple_of(8));
    for (word, n) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(at / 8..) {
        *word = content(n).to_le_bytes();
    }
}

/// Whether `bytes` are the file's content from `at` on.
pub(crate) fn is_content(at: u64, bytes: &[u8]) -> bool {
    let (words, rest) = bytes.as_chunks::<8>();
    rest.is_empty() && words.iter().zip(at / 8..).all(|(w, n)| *w == content(n).to_le_bytes())
}

/// The mixing step of SplitMix64: Steele, Lea, Flood, "Fast splittable pseudorandom number
/// generators".
fn content(n: u64) -> u64 {
    let z = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Writes the whole file of the minimal servers, because unwritten extents are read as zeros
/// without the device.
pub(crate) fn prepare(path: &Path, bytes: u64) -> Result<(), BenchError> {
    let write = || -> std::io::Result<()> {
        let mut file = File::create(path)?;
        let mut block = vec![0u8; READ_BYTES_MAX];
        for at in (0..bytes).step_by(READ_BYTES_MAX) {
            let n = (bytes - at).min(READ_BYTES_MAX as u64) as usize;
            fill(at, &mut block[..n]);
            file.write_all(&block[..n])?;
        }
        file.sync_all()
    };
    write().map_err(BenchError::file("write", path))
}

/// Opens the file for reading with O_DIRECT. Returns its size, too.
#[cfg_attr(not(feature = "engines"), allow(dead_code))]
pub(crate) fn open(path: &Path) -> Result<(File, u64), BenchError> {
    let open = || -> std::io::Result<_> {
        let direct = nix::fcntl::OFlag::O_DIRECT.bits();
        let file = OpenOptions::new().read(true).custom_flags(direct).open(path)?;
        let bytes = file.metadata()?.len();
        Ok((file, bytes))
    };
    open().map_err(BenchError::file("open", path))
}
