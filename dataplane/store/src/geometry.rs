//! The geometry of a device (docs/change/FORMAT.md §2), and the identity of its store.

use crate::error::GeometryError;
use crate::types::BLOCK_SIZE;
use ebb_dataplane_protocol::{CHUNK_BYTES, ClusterId, CoreId, NodeId, PgCount};

/// Version of the device format.
pub const FORMAT_VERSION: u32 = 4;
/// Bytes at the start of the device, before the journal, that are reserved for superblock copies 0
/// and 1.
pub const LEADING_SUPERBLOCK_AREA_BYTES: u64 = 1 << 20;
/// Bytes at the end of the device, after the data area, that are reserved for superblock copies 2
/// and 3.
pub const TRAILING_SUPERBLOCK_AREA_BYTES: u64 = 1 << 20;
/// Minimum size of the journal in bytes. One batch of journal records may take at most 1/16 of the
/// journal, which is 64 KiB at this size.
pub const JOURNAL_BYTES_MIN: u64 = 1 << 20;
/// Maximum size in bytes of the journal that [`Geometry::for_device`] chooses.
const AUTO_SIZED_JOURNAL_BYTES_MAX: u64 = 256 << 20;
/// Minimum size in bytes of a checkpoint area, the device region to which the index is saved.
pub const CHECKPOINT_AREA_BYTES_MIN: u64 = 256 << 10;
/// Limits how large [`Geometry::for_device`] makes a checkpoint area for the sake of small files,
/// in bytes. An area of this size holds the index of two to three million small files.
pub const SMALL_FILE_CHECKPOINT_AREA_BYTES_MAX: u64 = 512 << 20;
/// Maximum size of a device in bytes (16 TiB), since block numbers have 32 bits.
pub const DEVICE_BYTES_MAX: u64 = (u32::MAX as u64) * BLOCK_SIZE as u64;

const BLOCK_BYTES_U64: u64 = BLOCK_SIZE as u64;
const ALLOCATION_REGION_BYTES: u64 = CHUNK_BYTES as u64;

/// Sizes chosen at format time, stored in the superblock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Geometry {
    /// The size of the device in bytes.
    pub device_bytes: u64,
    /// The size of the circular journal in bytes.
    pub journal_bytes: u64,
    /// Size in bytes of each of the two device regions to which the index is saved in turn. The
    /// index must fit into one region, so this also limits the size of the index (I9).
    pub checkpoint_area_bytes: u64,
}

impl Geometry {
    /// Returns the default geometry for a device of this size.
    ///
    /// The journal takes 1/64 of the device, but at least 1 MiB and at most 256 MiB.
    ///
    /// Each of the two checkpoint areas holds a saved index, and gets the larger of these sizes:
    ///
    /// - 1/24 of the device. That is enough for a device full of one-block files, at about 90 bytes
    ///   of index per file, with half the area left as a reserve for running flushes to S3. This
    ///   size is capped at [`SMALL_FILE_CHECKPOINT_AREA_BYTES_MAX`], because no node has the RAM
    ///   for a larger index of small files.
    /// - 16 bytes per data block. Large contiguous files need 4.
    pub fn for_device(device_bytes: u64) -> Result<Self, GeometryError> {
        let device_bytes = device_bytes / BLOCK_BYTES_U64 * BLOCK_BYTES_U64;
        let journal_bytes = (device_bytes / 64 / BLOCK_BYTES_U64 * BLOCK_BYTES_U64)
            .clamp(JOURNAL_BYTES_MIN, AUTO_SIZED_JOURNAL_BYTES_MAX);
        let small_files = (device_bytes / 24).min(SMALL_FILE_CHECKPOINT_AREA_BYTES_MAX);
        let checkpoint_bytes =
            (device_bytes / 256).max(small_files) / BLOCK_BYTES_U64 * BLOCK_BYTES_U64;
        let checkpoint_bytes = checkpoint_bytes.clamp(CHECKPOINT_AREA_BYTES_MIN, DEVICE_BYTES_MAX);
        let g = Self { device_bytes, journal_bytes, checkpoint_area_bytes: checkpoint_bytes };
        g.check()?;
        Ok(g)
    }

    /// Checks alignment and sizes.
    pub fn check(&self) -> Result<(), GeometryError> {
        let bad = |what, found, rule| Err(GeometryError::Bad { what, found, rule });
        if !self.device_bytes.is_multiple_of(BLOCK_BYTES_U64)
            || self.device_bytes > DEVICE_BYTES_MAX
        {
            return bad("device_bytes", self.device_bytes, "a multiple of 4096 below 16 TiB");
        }
        if !self.journal_bytes.is_multiple_of(BLOCK_BYTES_U64)
            || self.journal_bytes < JOURNAL_BYTES_MIN
            || self.journal_bytes > 4 << 30
        {
            return bad("journal_bytes", self.journal_bytes, "a multiple of 4096, 1 MiB to 4 GiB");
        }
        // Check the limit before any computation: the value may come from a forged superblock.
        if !self.checkpoint_area_bytes.is_multiple_of(BLOCK_BYTES_U64)
            || self.checkpoint_area_bytes < CHECKPOINT_AREA_BYTES_MIN
            || self.checkpoint_area_bytes > DEVICE_BYTES_MAX
        {
            return bad(
                "checkpoint_bytes",
                self.checkpoint_area_bytes,
                "a multiple of 4096, 256 KiB to 16 TiB",
            );
        }
        let least = LEADING_SUPERBLOCK_AREA_BYTES
            .saturating_add(self.journal_bytes)
            .saturating_add(self.checkpoint_area_bytes.saturating_mul(2))
            .next_multiple_of(ALLOCATION_REGION_BYTES)
            .saturating_add(ALLOCATION_REGION_BYTES + TRAILING_SUPERBLOCK_AREA_BYTES);
        if self.device_bytes < least {
            return Err(GeometryError::TooSmall { least, found: self.device_bytes });
        }
        Ok(())
    }

    /// First byte of the journal.
    pub const fn journal_byte_offset(&self) -> u64 {
        LEADING_SUPERBLOCK_AREA_BYTES
    }
    /// First byte of checkpoint area 0 or 1.
    pub const fn checkpoint_area_byte_offset(&self, area: usize) -> u64 {
        self.journal_byte_offset() + self.journal_bytes + self.checkpoint_area_bytes * area as u64
    }
    /// First byte of the data area, aligned to 4 MiB.
    pub const fn data_area_byte_offset(&self) -> u64 {
        self.checkpoint_area_byte_offset(2).next_multiple_of(ALLOCATION_REGION_BYTES)
    }
    /// Returns the number of blocks in the data area.
    pub const fn data_block_count(&self) -> u32 {
        ((self.device_bytes - TRAILING_SUPERBLOCK_AREA_BYTES - self.data_area_byte_offset())
            / BLOCK_BYTES_U64) as u32
    }
    /// Returns the device offsets, in bytes, of the four copies of the superblock. Two copies are
    /// at the start of the device, and two at its end.
    pub const fn superblock_offsets(&self) -> [u64; 4] {
        let tail = self.device_bytes - TRAILING_SUPERBLOCK_AREA_BYTES;
        [0, LEADING_SUPERBLOCK_AREA_BYTES / 2, tail, tail + TRAILING_SUPERBLOCK_AREA_BYTES / 2]
    }
}

/// Identifies the contents of a formatted device: a random id, and the cluster, data node and core
/// that the device belongs to. The superblock has this identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreIdentity {
    /// The cluster that the store belongs to.
    pub cluster_id: ClusterId,
    /// A random id of this store. A device that is wiped and formatted again gets a new id.
    pub store_id: u128,
    /// The data node that this device belongs to. It is `NodeId(0)` until the metadata plane has
    /// assigned the node an id (`Store::persist_node_id`).
    pub node_id: NodeId,
    /// The core that owns this store.
    pub core_id: CoreId,
    /// The number of placement groups in the cluster, which never changes.
    pub pg_count: PgCount,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_of_a_forged_superblock_are_bounded_before_they_are_added_up() {
        let g = Geometry::for_device(16 << 20).expect("large enough");
        for checkpoint_area_bytes in [1 << 62, (1 << 63) - 4096, u64::MAX - 4095] {
            let forged = Geometry { checkpoint_area_bytes, device_bytes: DEVICE_BYTES_MAX, ..g };
            assert!(forged.check().is_err(), "{forged:?}");
        }
    }

    #[test]
    fn parts_do_not_overlap_and_data_is_aligned() {
        for bytes in [16u64 << 20, 100 << 20, 1 << 30, 100 << 30, 4 << 40] {
            let g = Geometry::for_device(bytes).expect("large enough");
            assert!(
                g.checkpoint_area_byte_offset(1) + g.checkpoint_area_bytes
                    <= g.data_area_byte_offset()
            );
            assert_eq!(g.data_area_byte_offset() % ALLOCATION_REGION_BYTES, 0);
            let end = g.data_area_byte_offset() + u64::from(g.data_block_count()) * BLOCK_BYTES_U64;
            assert!(end <= g.superblock_offsets()[2]);
            assert!(g.superblock_offsets()[3] + BLOCK_BYTES_U64 <= g.device_bytes);
        }
        assert!(Geometry::for_device(4 << 20).is_err());
    }
}
