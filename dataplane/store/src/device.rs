//! Blocking access to the device, for format, open and verify, before the reactor runs. Later the
//! store doesn't access the device: it returns offsets and bytes to its caller.

use crate::types::BLOCK_SIZE;
use std::io;

/// A blocking device. Offsets and lengths are multiples of 4096 and buffers are 4096-aligned, so
/// that `O_DIRECT` files can implement it.
#[allow(clippy::len_without_is_empty, reason = "a device is never empty")]
pub trait BlockingDeviceIo {
    /// Returns the size of the device in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Fills `buf` from `offset`.
    fn read_at(&mut self, offset: u64, buf: &mut [u8]) -> io::Result<()>;
    /// Writes `buf` at `offset`; durable only after `sync`.
    fn write_at(&mut self, offset: u64, buf: &[u8]) -> io::Result<()>;
    /// Makes every completed write durable, also writes of a process that died.
    fn sync(&mut self) -> io::Result<()>;
}

/// Bytes whose start is aligned to 4096, as `O_DIRECT` requires.
pub struct AlignedBuf {
    bytes: Vec<u8>,
    aligned_start_offset: usize,
    len: usize,
}

impl AlignedBuf {
    /// Allocates an aligned buffer of `len` zero bytes.
    pub fn zeroed(len: usize) -> Self {
        let bytes = vec![0u8; len + BLOCK_SIZE];
        // The alignment stays valid: the Vec is never resized, so its heap block never moves.
        let aligned_start_offset = bytes.as_ptr().align_offset(BLOCK_SIZE);
        assert!(aligned_start_offset <= BLOCK_SIZE, "align_offset of a byte pointer is bounded");
        Self { bytes, aligned_start_offset, len }
    }
}

impl std::ops::Deref for AlignedBuf {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.bytes[self.aligned_start_offset..self.aligned_start_offset + self.len]
    }
}
impl std::ops::DerefMut for AlignedBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.aligned_start_offset..self.aligned_start_offset + self.len]
    }
}
impl AsRef<[u8]> for AlignedBuf {
    fn as_ref(&self) -> &[u8] {
        self
    }
}
impl AsMut<[u8]> for AlignedBuf {
    fn as_mut(&mut self) -> &mut [u8] {
        self
    }
}
impl std::fmt::Debug for AlignedBuf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AlignedBuf({} bytes)", self.len)
    }
}

/// One of the device writes that create an empty store, as returned by `plan_format_writes`.
#[derive(Debug)]
pub struct DeviceWrite {
    /// Device offset, a multiple of 4096.
    pub offset: u64,
    /// The bytes to write, aligned for direct I/O.
    pub bytes: AlignedBuf,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aligned_buffers_are_aligned_and_of_their_length() {
        for len in [0, 1, 4096, 8192, 1 << 20] {
            let b = AlignedBuf::zeroed(len);
            assert_eq!(b.len(), len);
            assert_eq!(b.as_ptr() as usize % BLOCK_SIZE, 0);
        }
    }
}
