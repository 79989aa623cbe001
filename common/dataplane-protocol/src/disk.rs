//! The sizes that follow from a server's disk: the space that it leaves free, and the RAM for a
//! data node's index.

/// The number of bytes to leave free on a disk. A metadata server needs this space for its Raft
/// log, which grows until the next snapshot, and for transactions on its state.
const METADATA_DISK_RESERVE_BYTES: u64 = 256 << 20;

/// Returns the bytes to leave free on a disk of this size: 256 MiB, or a quarter of a small disk. A
/// metadata server may use the same disk, and must still be able to write its Raft log and state.
pub fn disk_bytes_to_keep_free(disk_bytes: u64) -> u64 {
    METADATA_DISK_RESERVE_BYTES.min(disk_bytes / 4)
}

/// Bytes of RAM for the indexes of a data node with small devices.
pub const INDEX_MEMORY_BYTES_DEFAULT: u64 = 144 << 20;
/// A data node with large devices gets one byte of index for this many bytes of them. Large files
/// need 1.1 KiB for each MiB, and the rest is for small files.
const DEVICE_BYTES_PER_INDEX_BYTE: u64 = 768;

/// Returns the RAM for the indexes of a data node that has no `index_bytes`: enough for devices
/// that are full of large files, but at most half of the node's memory. It is never less than
/// [`INDEX_MEMORY_BYTES_DEFAULT`]. An index takes its RAM only as it grows.
pub fn default_index_bytes(device_bytes: u64, memory_bytes: u64) -> u64 {
    let needed = device_bytes / DEVICE_BYTES_PER_INDEX_BYTE;
    needed.min(memory_bytes / 2).max(INDEX_MEMORY_BYTES_DEFAULT)
}
