//! Self-describing file content. Each aligned word of eight bytes encodes the write that made it
//! and the word's offset, so a wrong byte tells where it comes from.

use std::fmt;
use std::ops::Range;

/// An odd factor, which spreads a word's two numbers over all of its bytes.
const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
/// The inverse of [`FACTOR`], modulo 2^64.
const INVERSE: u64 = 0xf1de_83e1_9937_733d;
const _: () = assert!(FACTOR.wrapping_mul(INVERSE) == 1);

/// The content of one write. No two writes of a run have the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Content {
    number: u32,
    /// The offset in the file at which the first word is. It is 0, except for an append.
    start: u64,
}

impl Content {
    /// The content of a hole.
    pub const ZEROS: Self = Self::new(0);

    pub const fn new(number: u32) -> Self {
        Self { number, start: 0 }
    }

    /// Returns this content as it is in a file if its first byte is at `start`.
    #[must_use]
    pub fn moved_to(self, start: u64) -> Self {
        Self { start, ..self }
    }

    /// Returns the bytes that this content has in `range` of a file.
    pub fn bytes(self, range: Range<u64>) -> Vec<u8> {
        let length = (range.end - range.start) as usize;
        if self == Self::ZEROS {
            return vec![0; length];
        }
        let range = range.start - self.start..range.end - self.start;
        let mut bytes = Vec::with_capacity(length + 16);
        for word in range.start / 8..range.end.div_ceil(8) {
            bytes.extend((word << 32 | u64::from(self.number)).wrapping_mul(FACTOR).to_le_bytes());
        }
        bytes.drain(..(range.start % 8) as usize);
        bytes.truncate(length);
        bytes
    }
}

impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::ZEROS => write!(f, "zeros"),
            Self { number, .. } => write!(f, "content #{number}"),
        }
    }
}

/// Says what the first whole word at or after `offset` is. `bytes` begin at `start` in the file.
pub(super) fn describe(bytes: &[u8], start: u64, offset: u64) -> String {
    let word = bytes.get((offset.next_multiple_of(8) - start) as usize..);
    match word.and_then(|rest| rest.first_chunk()).map(|word| u64::from_le_bytes(*word)) {
        None => format!("{:02x?}", &bytes[(offset - start) as usize..]),
        Some(0) => Content::ZEROS.to_string(),
        Some(word) => {
            let word = word.wrapping_mul(INVERSE);
            format!("{} of offset {}", Content::new(word as u32), (word >> 32) * 8)
        }
    }
}
