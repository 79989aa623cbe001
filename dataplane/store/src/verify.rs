//! The offline check of a device. It verifies the superblocks, the checkpoint and the journal, and
//! compares every block of file data with its checksum in the index (I10). It changes nothing. Used
//! by tests and by `ebb fsck --device`.

use crate::control::extent_file_byte_range;
use crate::device::{AlignedBuf, BlockingDeviceIo};
use crate::error::OpenError;
use crate::geometry::{Geometry, StoreIdentity};
use crate::superblock::SuperblockReadResult;
use crate::types::BLOCK_SIZE;
use ebb_dataplane_protocol::{ByteRange, ChunkIndex, ContentId, InodeId, crc32c};

/// A block whose bytes do not match the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadBlock {
    /// The file's inode.
    pub inode: InodeId,
    /// The index of the chunk within the file.
    pub chunk: ChunkIndex,
    /// The number of the damaged block within the chunk.
    pub block_in_chunk: u32,
    /// The byte offset of the damaged block on the device.
    pub device_byte_offset: u64,
    /// Whether the block is dirty. If so, S3 doesn't have it, and it is lost unless a replica has
    /// it.
    pub is_dirty: bool,
}

/// What the offline check of a device ([`verify`]) found: the store's identity and sizes, counts of
/// its contents, and the damaged blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceCheckReport {
    /// Cluster, node and id of the store.
    pub store_identity: StoreIdentity,
    /// The sizes of the store's areas on the device.
    pub geometry: Geometry,
    /// How many of the superblock's four copies are identical to the superblock that recovery uses.
    pub matching_superblock_count: usize,
    /// The sequence number of the current checkpoint, from which the index was loaded.
    pub checkpoint_number: u64,
    /// Number of journal batches that were replayed after the checkpoint.
    pub replayed_batch_count: u64,
    /// Number of inode entries in the index, one per inode and placement group.
    pub inode_entry_count: u64,
    /// Number of chunks in the index.
    pub chunk_count: u64,
    /// Number of extents in the index, including the extents in snapshots that running flushes to
    /// S3 keep.
    pub extent_count: u64,
    /// Number of blocks that were read and compared with their checksums.
    pub checked_block_count: u64,
    /// Data blocks in use.
    pub used_block_count: u64,
    /// Data blocks that the index refers to. If this differs from `used_block_count`, space leaked.
    pub reachable_block_count: u64,
    /// The blocks that don't match their checksums.
    pub bad_blocks: Vec<BadBlock>,
}

/// Bytes on the device that the index takes for a copy of a part of an S3 object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CleanExtent {
    /// The file's inode.
    pub inode: InodeId,
    /// The version of the file to which the bytes belong.
    pub content_id: ContentId,
    /// Where the bytes are in the file.
    pub file_range: ByteRange,
    /// Where the bytes begin on the device.
    pub device_byte_offset: u64,
    /// Whether the extent is parked (R284).
    pub is_parked: bool,
}

/// Lists the clean extents that a recovery would find, so that they can be compared with S3.
pub fn list_clean_extents(
    device: &mut dyn BlockingDeviceIo,
) -> Result<Vec<CleanExtent>, OpenError> {
    let mut found = Vec::new();
    for ((inode, chunk), c) in crate::recovery::recover(device, None)?.index.chunks {
        for e in &c.extents.0 {
            found.extend(e.dirty_state.clean_content_id().map(|content_id| CleanExtent {
                inode,
                content_id,
                file_range: extent_file_byte_range(chunk, e),
                device_byte_offset: e.device_run().device_byte_offset(),
                is_parked: e.dirty_state.is_parked(),
            }));
        }
    }
    Ok(found)
}

/// Checks the whole device. Fails if `Store::open` could not recover the store, or if file data
/// can't be read. Unlike `open`, it accepts a store of any cluster.
pub fn verify(device: &mut dyn BlockingDeviceIo) -> Result<DeviceCheckReport, OpenError> {
    let r = crate::recovery::recover(device, None)?;
    let mut report = DeviceCheckReport {
        store_identity: StoreIdentity { node_id: r.index.node_id, ..r.superblock.store_identity },
        geometry: r.superblock.geometry,
        matching_superblock_count: r
            .superblock_copies_by_offset
            .iter()
            .filter(|c| c.1 == SuperblockReadResult::Valid(r.superblock))
            .count(),
        checkpoint_number: r.superblock.checkpoint_number,
        replayed_batch_count: r.replayed_batch_count,
        inode_entry_count: r.index.entries_by_inode_and_pg.len() as u64,
        chunk_count: r.index.chunks.len() as u64,
        extent_count: r.index.usage.extent_count,
        checked_block_count: 0,
        used_block_count: u64::from(r.alloc.used_block_count()),
        reachable_block_count: 0,
        bad_blocks: Vec::new(),
    };
    let mut buf = AlignedBuf::zeroed(ebb_dataplane_protocol::CHUNK_BYTES as usize);
    for ((inode, chunk), c) in &r.index.chunks {
        report.reachable_block_count += c
            .device_runs()
            .iter()
            .filter(|run| !r.journal.contains_device_block(run.first_block))
            .map(|run| u64::from(run.block_count))
            .sum::<u64>();
        for e in c.all_extents() {
            let bytes = &mut buf[..e.crcs.len() * BLOCK_SIZE];
            device
                .read_at(e.device_run().device_byte_offset(), bytes)
                .map_err(|source| OpenError::Io { doing: "reading data", source })?;
            for (i, block) in bytes.chunks(BLOCK_SIZE).enumerate() {
                report.checked_block_count += 1;
                if crc32c(block) != e.crcs[i] {
                    report.bad_blocks.push(BadBlock {
                        inode: *inode,
                        chunk: *chunk,
                        block_in_chunk: e.first_block_in_chunk() + i as u32,
                        device_byte_offset: e.device_run().device_byte_offset()
                            + (i * BLOCK_SIZE) as u64,
                        is_dirty: e.dirty_state.is_dirty(),
                    });
                }
            }
        }
    }
    Ok(report)
}
