//! The bodies of [`crate::Opcode::ReadMany`], which reads many small files from one core (R223).
//!
//! The header's `length_in_chunk` is the sum of [`FileRead::padded_bytes`] over all files. The
//! reply's payload has the whole blocks of the files that the core could serve at once. The client
//! reads the other files with [`crate::Opcode::Read`], which may wait, and which reports errors.

use crate::checksum::crc32c;
use crate::grant::SignedGrant;
use crate::header::DATA_NODE_BODY_BYTES_MAX;
use crate::ids::{BLOCK_BYTES, MapVersion, PgEpoch, PgId};
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of bytes that one request reads. Each file takes at least one block of them.
pub const READ_MANY_BYTES_MAX: u64 = 1 << 20;
/// An upper bound of the bytes that a file takes in the request's body, besides its grant.
const FILE_READ_OVERHEAD_BYTES: usize = 128;

/// A read of the start of one file.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FileRead {
    /// The permission to read the file. It names the inode, and the version of the content.
    pub grant: SignedGrant,
    /// The placement group of the file's first chunk.
    pub pg: PgId,
    /// That group's epoch in the caller's cluster map.
    pub pg_epoch: PgEpoch,
    /// The number of bytes to read. Never 0.
    pub length: u32,
}

impl FileRead {
    /// The bytes that the file takes in the reply's payload, which has whole blocks.
    pub fn padded_bytes(&self) -> u64 {
        u64::from(self.length).next_multiple_of(u64::from(BLOCK_BYTES))
    }
}

/// Returns how many of the first `files` fit into one request. That is at least one, if there are
/// any.
pub fn count_for_one_request(files: &[FileRead]) -> usize {
    let (mut body_bytes, mut payload_bytes) = (0, 0);
    let fits = |file: &&FileRead| {
        body_bytes += file.grant.encoded_grant.len() + FILE_READ_OVERHEAD_BYTES;
        payload_bytes += file.padded_bytes();
        body_bytes <= DATA_NODE_BODY_BYTES_MAX as usize && payload_bytes <= READ_MANY_BYTES_MAX
    };
    files.iter().take_while(fits).count().max(files.len().min(1))
}

/// The body of the request.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ReadManyRequest {
    /// The version of the cluster map by which the caller chose this core.
    pub map_version: MapVersion,
    /// The files to read.
    pub files: Vec<FileRead>,
}

impl ReadManyRequest {
    /// The length of the reply's payload if all files are served.
    pub fn padded_bytes(&self) -> u64 {
        self.files.iter().map(FileRead::padded_bytes).sum()
    }
}

/// The body of the reply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ReadManyReply {
    /// The positions in the request of the files that the payload has, in the payload's order.
    pub positions: Vec<u16>,
    /// The stored CRC-32C of each block of the payload.
    pub block_crcs: Vec<u32>,
}

impl ReadManyReply {
    /// Returns the bytes of each of the request's `files`, or `None` for a file that was left out.
    /// Returns `None` as a whole if `payload` doesn't match the checksums (I10) or the lengths.
    pub fn verify_and_split<'p>(
        &self,
        files: &[FileRead],
        mut payload: &'p [u8],
    ) -> Option<Vec<Option<&'p [u8]>>> {
        if !payload.chunks(BLOCK_BYTES as usize).map(crc32c).eq(self.block_crcs.iter().copied()) {
            return None;
        }
        let mut contents = vec![None; files.len()];
        for &position in &self.positions {
            let file = files.get(usize::from(position))?;
            let (blocks, rest) = payload.split_at_checked(file.padded_bytes() as usize)?;
            contents[usize::from(position)] = Some(&blocks[..file.length as usize]);
            payload = rest;
        }
        payload.is_empty().then_some(contents)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(length: u32, grant_bytes: usize) -> FileRead {
        let grant = SignedGrant { encoded_grant: vec![0; grant_bytes], mac: Default::default() };
        FileRead { grant, pg: PgId(1), pg_epoch: PgEpoch(1), length }
    }

    #[test]
    fn a_request_is_bounded_by_the_bytes_of_its_files_and_of_its_grants() {
        for (length, grant_bytes, count) in [(1, 300, 256), (4_097, 300, 128), (1, 1_921, 127)] {
            let mut files = vec![file(length, grant_bytes); 300];
            assert_eq!(count_for_one_request(&files), count);
            files.truncate(count);
            let body = crate::codec::encode(
                &ReadManyRequest { map_version: MapVersion(1), files },
                crate::ProtocolVersion::NEWEST,
            );
            assert!(body.len() <= count * (grant_bytes + FILE_READ_OVERHEAD_BYTES));
        }
    }

    #[test]
    fn a_reply_with_a_wrong_byte_length_or_position_gives_no_file() {
        let files = [file(10, 0), file(1, 0), file(5_000, 0)];
        let mut payload = [vec![2u8; 8_192], vec![1u8; 4_096]].concat();
        let block_crcs: Vec<u32> = payload.chunks(4_096).map(crc32c).collect();
        let reply = |positions| ReadManyReply { positions, block_crcs: block_crcs.clone() };
        let expected = vec![Some(&[1u8; 10][..]), None, Some(&[2u8; 5_000][..])];
        assert!(reply(vec![2, 0]).verify_and_split(&files, &payload) == Some(expected));
        for positions in [vec![2], vec![2, 3], vec![2, 0, 1]] {
            assert!(reply(positions).verify_and_split(&files, &payload).is_none());
        }
        payload[9_000] ^= 1;
        assert!(reply(vec![2, 0]).verify_and_split(&files, &payload).is_none());
    }
}
