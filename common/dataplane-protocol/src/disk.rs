//! The sizes that follow from a server's machine: the space that it leaves free on its disk, and a
//! data node's RAM for its index and for transfers.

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

/// Bytes for the bodies of uploads that each data node has, and that each of its cores has.
const UPLOAD_BYTES_PER_NODE_MIN: u64 = 48 << 20;
const UPLOAD_BYTES_PER_CORE_MIN: u64 = 16 << 20;
/// Twelve parts: with 50 ms to the first byte, eight cores then fill 25 Gbit/s.
const UPLOAD_BYTES_PER_CORE_MAX: u64 = 192 << 20;
/// With a core's arena, that is enough for 128 small GETs, or for 50 long ones.
const FETCH_BYTES_PER_CORE_MAX: u64 = 32 << 20;

/// The RAM of one core for transfers from and to S3. It is allocated only during a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferMemory {
    /// Bytes for the bodies of uploads.
    pub upload_bytes: u64,
    /// Bytes for fetches, beside the buffers of the core's arena.
    pub fetch_bytes: u64,
}

impl TransferMemory {
    /// Returns each core's share on a node with `memory_bytes`. Uploads get a sixteenth of that
    /// memory. Fetches get a quarter of what uploads have above their minimum.
    pub fn of_core(memory_bytes: u64, cores: u16) -> Self {
        let cores = u64::from(cores.max(1));
        let least = (UPLOAD_BYTES_PER_NODE_MIN / cores).max(UPLOAD_BYTES_PER_CORE_MIN);
        let upload_bytes = (memory_bytes / 16 / cores).clamp(least, UPLOAD_BYTES_PER_CORE_MAX);
        Self {
            upload_bytes,
            fetch_bytes: ((upload_bytes - least) / 4).min(FETCH_BYTES_PER_CORE_MAX),
        }
    }

    /// Returns the bytes for both directions.
    pub fn total_bytes(self) -> u64 {
        self.upload_bytes + self.fetch_bytes
    }
}
