//! The free space that all servers leave on a disk, because the metadata may be on it.

/// The metadata's log up to its next snapshot, and the state's own transactions.
const RESERVE_BYTES: u64 = 256 << 20;

/// The reserve on a disk of this size. On a small disk it is a quarter.
pub fn reserve_bytes(disk_bytes: u64) -> u64 {
    RESERVE_BYTES.min(disk_bytes / 4)
}
