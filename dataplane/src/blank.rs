//! Checks whether a block device is blank before it is formatted, and makes it blank again.
//!
//! File systems, partition tables, volume groups, arrays and encryption all write near the
//! beginning or end of a device. So a device is blank if its first and last 4 MiB are zeros; any
//! other byte there means that the device is in use.

use ebb_store::BlockingDeviceIo;
use std::io;

/// Number of bytes that are checked for zeros at each end of the device.
const ZERO_CHECK_HEAD_AND_TAIL_BYTES: u64 = 4 << 20;
const ZERO_CHECK_READ_BYTES: usize = 1 << 20;

/// Describes data that was found on a device that should be blank: where the data starts, and what
/// it looks like.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExistingDeviceData {
    /// The offset in bytes, from the start of the device, of the first non-zero byte that the check
    /// found.
    pub first_nonzero_offset: u64,
    /// The name of the format, if its signature is known.
    pub detected_format: Option<&'static str>,
}

impl std::fmt::Display for ExistingDeviceData {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.detected_format {
            Some(what) => write!(f, "it looks like {what}"),
            None => write!(f, "there is something at byte {}", self.first_nonzero_offset),
        }
    }
}

/// Signatures of well-known formats at the beginning of a device: offset, bytes, name.
const DISK_FORMAT_SIGNATURES: &[(usize, &[u8], &str)] = &[
    (0, b"XFSB", "an XFS file system"),
    (0, b"LUKS\xba\xbe", "a LUKS volume"),
    (3, b"NTFS", "an NTFS file system"),
    (512, b"LABELONE", "an LVM physical volume"),
    (512, b"EFI PART", "a partition table (GPT)"),
    (1024, b"\x10\x20\xf5\xf2", "an F2FS file system"),
    (1080, b"\x53\xef", "an ext2, ext3 or ext4 file system"),
    (4086, b"SWAPSPACE2", "swap space"),
    (4096, b"\xfc\x4e\x2b\xa9", "a member of an MD array"),
    (4096, b"EFI PART", "a partition table (GPT)"),
    (65600, b"_BHRfS_M", "a btrfs file system"),
    (510, b"\x55\xaa", "a partition table or a boot sector"),
];

/// Finds the first byte that is not zero in the first and last 4 MiB of a device of size `bytes`.
pub(crate) fn find_nonzero_byte(
    device: &mut dyn BlockingDeviceIo,
    bytes: u64,
) -> io::Result<Option<ExistingDeviceData>> {
    let block = ebb_store::BLOCK_SIZE as u64;
    let end = bytes / block * block;
    let head = ZERO_CHECK_HEAD_AND_TAIL_BYTES.min(end);
    let tail = end.saturating_sub(ZERO_CHECK_HEAD_AND_TAIL_BYTES).max(head);
    let mut buf = vec![0u8; ZERO_CHECK_READ_BYTES];
    for (from, to) in [(0, head), (tail, end)] {
        let mut at = from;
        while at < to {
            let len = (to - at).min(ZERO_CHECK_READ_BYTES as u64) as usize;
            device.read_at(at, &mut buf[..len])?;
            if let Some(first) = buf[..len].iter().position(|b| *b != 0) {
                let detected_format = if at == 0 { detect_disk_format(&buf[..len]) } else { None };
                return Ok(Some(ExistingDeviceData {
                    first_nonzero_offset: at + first as u64,
                    detected_format,
                }));
            }
            at += len as u64;
        }
    }
    Ok(None)
}

/// Erases the store in the first `bytes` of a device, so that the device counts as blank again.
/// Zeroes the first and last 4 MiB of that range; the store has written nothing beyond the range.
pub(crate) fn erase_store(device: &mut dyn BlockingDeviceIo, bytes: u64) -> io::Result<()> {
    let zeros = vec![0u8; ZERO_CHECK_HEAD_AND_TAIL_BYTES.min(bytes) as usize];
    device.write_at(bytes - zeros.len() as u64, &zeros)?;
    device.write_at(0, &zeros)?;
    device.sync()
}

fn detect_disk_format(head: &[u8]) -> Option<&'static str> {
    let is = |at: usize, bytes: &[u8]| head.get(at..).is_some_and(|h| h.starts_with(bytes));
    DISK_FORMAT_SIGNATURES.iter().find(|(at, bytes, _)| is(*at, bytes)).map(|(_, _, name)| *name)
}
