//! How much space every Ebbtide server leaves free on its disk. A metadata server may use the same
//! disk, and must still be able to write its Raft log and state.

/// The number of bytes to leave free on a disk. A metadata server needs this space for its Raft
/// log, which grows until the next snapshot, and for transactions on its state.
const METADATA_DISK_RESERVE_BYTES: u64 = 256 << 20;

/// Returns the bytes to leave free on a disk of this size: 256 MiB, or a quarter of a small disk.
pub fn disk_bytes_to_keep_free(disk_bytes: u64) -> u64 {
    METADATA_DISK_RESERVE_BYTES.min(disk_bytes / 4)
}
