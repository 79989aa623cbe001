//! Appends to a segment file. Each append is stable when it returns.
//!
//! With `O_DIRECT | O_DSYNC` an append is one device write with forced unit access, instead of a
//! write and a flush of the device's cache. That takes about half the time, but needs whole,
//! aligned blocks. So the last, partly filled block is kept in memory and written again with the
//! next bytes. Its earlier bytes stay the same, so a torn write can't damage them. Where a file
//! system has no direct I/O (tmpfs, some network file systems), appends use the page cache and
//! `fdatasync`.

use super::super::disk::{Disk, DiskFile, OpenMode};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The block size in bytes to which direct I/O is aligned. No device in use has a larger logical
/// block.
const DIRECT_IO_BLOCK_BYTES: usize = 4096;

/// Appends to one segment file of the Raft log, durably.
#[derive(Debug)]
pub(super) struct Appender {
    file: Arc<dyn DiskFile>,
    uses_direct_io: bool,
    /// The file offset at which the next append begins.
    end_offset: u64,
    /// The write buffer. It begins with the bytes already written to the partly filled last block,
    /// which the next append writes again.
    buffer: AlignedBuffer,
}

/// Bytes whose address in memory is a multiple of [`DIRECT_IO_BLOCK_BYTES`].
#[derive(Debug)]
struct AlignedBuffer {
    bytes: Vec<u8>,
    start: usize,
}

impl AlignedBuffer {
    /// Allocates an aligned buffer of `len` zero bytes.
    fn zeros(len: usize) -> Self {
        let bytes = vec![0; len + DIRECT_IO_BLOCK_BYTES];
        let start = bytes.as_ptr().align_offset(DIRECT_IO_BLOCK_BYTES).min(DIRECT_IO_BLOCK_BYTES);
        Self { bytes, start }
    }

    fn capacity(&self) -> usize {
        self.bytes.len() - DIRECT_IO_BLOCK_BYTES
    }

    fn get_mut(&mut self, len: usize) -> &mut [u8] {
        &mut self.bytes[self.start..self.start + len]
    }
}

impl Appender {
    /// Opens a segment to append at `at`. All bytes from `at` on must be zeros.
    pub(super) fn open(disk: &dyn Disk, path: &Path, at: u64) -> io::Result<Self> {
        let last_block_bytes = (at % DIRECT_IO_BLOCK_BYTES as u64) as usize;
        let mut buffer = AlignedBuffer::zeros(16 * DIRECT_IO_BLOCK_BYTES);
        let plain = disk.open(path, OpenMode::Write)?;
        plain.read_at(&mut buffer.get_mut(last_block_bytes)[..], at - last_block_bytes as u64)?;
        let (file, direct) = match disk.open(path, OpenMode::Stable) {
            Ok(file) => (file, true),
            Err(e) if e.raw_os_error() == Some(nix::errno::Errno::EINVAL as i32) => (plain, false),
            Err(e) => return Err(e),
        };
        Ok(Self { file, uses_direct_io: direct, end_offset: at, buffer })
    }

    /// Returns the file offset at which the next append begins.
    pub(super) fn end_offset(&self) -> u64 {
        self.end_offset
    }

    /// Appends bytes, stable when this returns `Ok`. After an error, the file's content is unknown.
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if !self.uses_direct_io {
            self.file.write_at(bytes, self.end_offset)?;
            self.file.sync_data()?;
            self.end_offset += bytes.len() as u64;
            return Ok(());
        }
        let last_block_bytes = (self.end_offset % DIRECT_IO_BLOCK_BYTES as u64) as usize;
        let end = last_block_bytes + bytes.len();
        let whole = end.next_multiple_of(DIRECT_IO_BLOCK_BYTES);
        if whole > self.buffer.capacity() {
            let mut larger = AlignedBuffer::zeros(whole.next_power_of_two());
            larger.get_mut(last_block_bytes).copy_from_slice(self.buffer.get_mut(last_block_bytes));
            self.buffer = larger;
        }
        let blocks = self.buffer.get_mut(whole);
        blocks[last_block_bytes..end].copy_from_slice(bytes);
        blocks[end..].fill(0);
        self.file.write_at(blocks, self.end_offset - last_block_bytes as u64)?;
        let last = end / DIRECT_IO_BLOCK_BYTES * DIRECT_IO_BLOCK_BYTES;
        blocks.copy_within(last..end, 0);
        self.end_offset += bytes.len() as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::disk::HostDisk;
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn appends_of_any_size_follow_each_other_and_leave_zeros_behind() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("segment");
        std::fs::write(&path, vec![0u8; 64 * DIRECT_IO_BLOCK_BYTES]).expect("file");
        let mut want = vec![7u8; 64];
        std::fs::OpenOptions::new()
            .write(true)
            .open(&path)
            .and_then(|f| f.write_all_at(&want, 0))
            .expect("header");
        let mut appender = Appender::open(&HostDisk, &path, 64).expect("opens");
        for (i, len) in [8, 4024, 8, 4096, 1, 70_000, 4095, 0, 8192].into_iter().enumerate() {
            if i % 3 == 2 {
                let at = appender.end_offset();
                appender = Appender::open(&HostDisk, &path, at).expect("opens again");
            }
            let bytes: Vec<u8> = (0..len).map(|b| (b % 251) as u8 + i as u8 % 4).collect();
            appender.append(&bytes).expect("appends");
            want.extend_from_slice(&bytes);
            assert_eq!(appender.end_offset(), want.len() as u64);
        }
        let have = std::fs::read(&path).expect("reads");
        assert!(have[..want.len()] == want[..]);
        assert!(have[want.len()..].iter().all(|&b| b == 0));
    }
}
