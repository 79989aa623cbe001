//! CRC-32C (Castagnoli, RFC 3720 §12.1), the checksum of every block, body and header (I10).

use crate::ids::BLOCK_BYTES;

/// CRC-32C of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    ::crc32c::crc32c(bytes)
}

/// Extends the checksum `crc` of earlier bytes by `bytes`. The checksum of no bytes is 0.
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    ::crc32c::crc32c_append(crc, bytes)
}

/// Splits `[offset, offset + len)` at block boundaries. A write carries one checksum per piece. The
/// first and last piece may be shorter than a block. Returns ranges relative to the start.
pub fn split_at_block_boundaries(
    offset: u64,
    len: usize,
) -> impl Iterator<Item = std::ops::Range<usize>> {
    let mut at = 0usize;
    std::iter::from_fn(move || {
        if at >= len {
            return None;
        }
        let in_block = ((offset + at as u64) % u64::from(BLOCK_BYTES)) as usize;
        let end = len.min(at + BLOCK_BYTES as usize - in_block);
        let piece = at..end;
        at = end;
        Some(piece)
    })
}

/// Computes a write's checksums: one CRC-32C for each part of `payload` between block boundaries.
/// The payload starts at byte `offset` of its chunk.
pub fn per_block_checksums(offset: u64, payload: &[u8]) -> Vec<u32> {
    split_at_block_boundaries(offset, payload.len()).map(|r| crc32c(&payload[r])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc_is_castagnoli() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        assert_eq!(crc32c_append(crc32c_append(0, b"1234"), b"56789"), 0xe306_9283);
    }

    #[test]
    fn pieces_cover_the_range_and_never_cross_a_block() {
        for (offset, len) in
            [(0u64, 0usize), (0, 1), (0, 4096), (1, 4096), (4095, 2), (100, 20_000)]
        {
            let mut at = 0;
            for piece in split_at_block_boundaries(offset, len) {
                assert_eq!(piece.start, at);
                assert!(piece.end > piece.start);
                let first = (offset + piece.start as u64) / 4096;
                let last = (offset + piece.end as u64 - 1) / 4096;
                assert_eq!(first, last);
                at = piece.end;
            }
            assert_eq!(at, len);
        }
    }
}
