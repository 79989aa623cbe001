//! The offline check of a device: superblocks, checkpoint, journal, and the checksum of every block
//! (I10). Changes nothing. Used by tests and by `ebb fsck --device`.

use crate::device::{AlignedBuf, OpenDevice};
use crate::error::OpenError;
use crate::geometry::{Geometry, Identity};
use crate::superblock::Copy;
use crate::types::BLOCK;
use ebb_dataplane_protocol::{ChunkIndex, InodeId, crc32c};

/// A block whose bytes do not match the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadBlock {
    /// The file's inode.
    pub inode: InodeId,
    /// The index of the chunk within the file.
    pub chunk: ChunkIndex,
    /// The number of the damaged block within the chunk.
    pub block: u32,
    /// The byte offset of the damaged block on the device.
    pub offset: u64,
    /// Whether the block is dirty. If so, S3 doesn't have it, and it is lost unless a replica has
    /// it.
    pub dirty: bool,
}

/// The result of [`verify`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Cluster, node and id of the store.
    pub identity: Identity,
    /// The sizes of the store's areas on the device.
    pub geometry: Geometry,
    /// Superblock copies that agree with the chosen one, of 4.
    pub superblocks: usize,
    /// Number of the live checkpoint.
    pub checkpoint: u64,
    /// Number of journal batches that were replayed after the checkpoint.
    pub batches: u64,
    /// Number of inode entries in the index, one per inode and placement group.
    pub inodes: u64,
    /// Number of chunks in the index.
    pub chunks: u64,
    /// Number of extents in the index, including those pinned for flushes.
    pub extents: u64,
    /// Number of blocks that were read and compared with their checksums.
    pub blocks: u64,
    /// Data blocks in use.
    pub used_blocks: u64,
    /// Data blocks that the index refers to. If this differs from `used_blocks`, space leaked.
    pub reachable_blocks: u64,
    /// The blocks that don't match their checksums.
    pub bad: Vec<BadBlock>,
}

/// Checks the whole device. Fails where `open` would fail.
pub fn verify(device: &mut dyn OpenDevice) -> Result<Report, OpenError> {
    let r = crate::recovery::recover(device, None)?;
    let mut report = Report {
        identity: Identity { node: r.index.node, ..r.superblock.identity },
        geometry: r.superblock.geometry,
        superblocks: r
            .superblock_copies
            .iter()
            .filter(|c| c.1 == Copy::Valid(r.superblock))
            .count(),
        checkpoint: r.superblock.number,
        batches: r.batches,
        inodes: r.index.inodes.len() as u64,
        chunks: r.index.chunks.len() as u64,
        extents: r.index.counters.extents,
        blocks: 0,
        used_blocks: u64::from(r.alloc.used_blocks()),
        reachable_blocks: 0,
        bad: Vec::new(),
    };
    let mut buf = AlignedBuf::zeroed(ebb_dataplane_protocol::CHUNK_BYTES as usize);
    for ((inode, chunk), c) in &r.index.chunks {
        report.reachable_blocks += c
            .runs()
            .iter()
            .filter(|run| !r.journal.contains(run.start))
            .map(|run| u64::from(run.blocks))
            .sum::<u64>();
        for e in c.all_extents() {
            let bytes = &mut buf[..e.crcs.len() * BLOCK];
            device
                .read_at(e.run().offset(), bytes)
                .map_err(|source| OpenError::Io { doing: "reading data", source })?;
            for (i, block) in bytes.chunks(BLOCK).enumerate() {
                report.blocks += 1;
                if crc32c(block) != e.crcs[i] {
                    report.bad.push(BadBlock {
                        inode: *inode,
                        chunk: *chunk,
                        block: e.first() + i as u32,
                        offset: e.run().offset() + (i * BLOCK) as u64,
                        dirty: e.origin.is_dirty(),
                    });
                }
            }
        }
    }
    Ok(report)
}
