//! Names, creates, lists and removes the segment files of the Raft log.
//!
//! A new segment is prepared under a temporary name: it is filled with zeros, gets its header, and
//! is synced. Only then is it renamed, and the directory is synced. Because the file's blocks are
//! already allocated, syncing an append writes no file system metadata.

use super::super::disk::{self, Disk, OpenMode};
use super::appender::Appender;
use super::frame::{SEGMENT_HEADER_BYTES, SegmentHeader};
use std::io;
use std::path::{Path, PathBuf};

/// The file name of the spare segment, which is filled with zeros in advance and renamed when the
/// log needs a new segment.
const PREALLOCATED_SEGMENT_FILE_NAME: &str = "spare.tmp";

/// The path of a segment.
pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}.log"))
}

/// The numbers of the segments in a directory, ascending. Ignores other files.
pub(super) fn list(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for path in disk.list(dir)? {
        let number = path
            .file_name()
            .and_then(|n| n.to_str())
            .and_then(|n| n.strip_suffix(".log"))
            .filter(|n| n.len() == 16)
            .and_then(|n| u64::from_str_radix(n, 16).ok());
        numbers.extend(number);
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// Prepares the log's next segment file in advance: writes a zero-filled file of size `bytes` under
/// a temporary name, replacing any earlier one. When the log needs a new segment, [`create`] only
/// has to add the header and rename that file.
pub(super) fn preallocate_next_segment_file(
    disk: &dyn Disk,
    dir: &Path,
    bytes: u64,
) -> io::Result<()> {
    let file = disk.open(&dir.join(PREALLOCATED_SEGMENT_FILE_NAME), OpenMode::Create)?;
    let zeros = vec![0u8; bytes.min(1 << 20) as usize];
    let mut at = 0;
    while at < bytes {
        let n = (bytes - at).min(zeros.len() as u64) as usize;
        file.write_at(&zeros[..n], at)?;
        at += n as u64;
    }
    file.sync()
}

/// Creates a segment file of size `bytes` with this header, makes it durable, and opens it for
/// appending. Reuses the zero-filled file from [`preallocate_next_segment_file`], if that file is
/// complete.
pub(super) fn create(
    disk: &dyn Disk,
    dir: &Path,
    header: &SegmentHeader,
    bytes: u64,
) -> io::Result<Appender> {
    let spare = dir.join(PREALLOCATED_SEGMENT_FILE_NAME);
    if disk
        .open(&spare, OpenMode::Read)
        .and_then(|f| f.size_bytes())
        .map_or(true, |len| len < bytes)
    {
        preallocate_next_segment_file(disk, dir, bytes)?;
    }
    let file = disk.open(&spare, OpenMode::Write)?;
    file.write_at(&header.encode(), 0)?;
    file.sync()?;
    disk.rename(&spare, &path(dir, header.segment_number))?;
    disk.sync_dir(dir)?;
    Appender::open(disk, &path(dir, header.segment_number), SEGMENT_HEADER_BYTES as u64)
}

/// Removes a segment. No error if it doesn't exist.
pub(super) fn remove(disk: &dyn Disk, dir: &Path, number: u64) -> io::Result<()> {
    disk::remove_if_exists(disk, &path(dir, number))
}
