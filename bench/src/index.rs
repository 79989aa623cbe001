//! Measures the RAM that the index of a full cache takes, without a disk of that size.
//!
//! The benchmark opens a real store of `ebb-store` (index, allocator, journal, checkpoints), and
//! fills it with clean chunks like a cache. The store does no I/O itself, so its device keeps only
//! what formatting wrote. There is no chunk data and no server. The figure is the growth of this
//! process's resident memory, so it includes the allocator's overhead.

use crate::BenchError;
use crate::fill::{Media, refused};
use crate::memory;
use crate::report::{Bar, Limit, columns};
use ebb_dataplane_protocol::{ClusterId, CoreId, NodeId};
use ebb_store::{
    CHUNK_BLOCKS, FillPlan, Geometry, Identity, MEMORY_BYTES_DEFAULT, OpenDevice, RelocationMove,
    Store, format_device,
};
use serde::Serialize;
use std::collections::BTreeMap;
use std::io;

pub use crate::fill::Shape;

const BLOCK: u64 = 4096;
const GIB: u64 = 1 << 30;
/// Limit of a node's memory without its arena.
const BESIDE_ARENA: Limit = Limit::at_most((256 << 20) as f64);

/// The figures of one shape.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// How the cached data is arranged.
    pub shape: Shape,
    /// Cached bytes at the end.
    pub cached_bytes: u64,
    /// The store refused more data, because its index memory was full. A node evicts then.
    pub limited: bool,
    /// Growth of this process's resident memory.
    pub resident_bytes: u64,
    /// The store's own estimate of its index memory, which it compares with its limit.
    pub estimate_bytes: u64,
    /// Resident bytes per GiB cached.
    pub bytes_per_gib: u64,
    /// Number of extents.
    pub extents: u64,
    /// At most 256 MiB.
    pub bar: Bar,
}

/// A device that remembers written blocks. All others are zeros.
struct Sparse {
    bytes: u64,
    blocks: BTreeMap<u64, Vec<u8>>,
}

impl OpenDevice for Sparse {
    fn len(&self) -> io::Result<u64> {
        Ok(self.bytes)
    }
    fn read_at(&mut self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        for (at, block) in (offset..).step_by(BLOCK as usize).zip(buf.chunks_mut(BLOCK as usize)) {
            match self.blocks.get(&at) {
                Some(known) => block.copy_from_slice(&known[..block.len()]),
                None => block.fill(0),
            }
        }
        Ok(())
    }
    fn write_at(&mut self, offset: u64, buf: &[u8]) -> io::Result<()> {
        for (at, block) in (offset..).step_by(BLOCK as usize).zip(buf.chunks(BLOCK as usize)) {
            self.blocks.insert(at, block.to_vec());
        }
        Ok(())
    }
    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A device that ignores writes, because nothing reads them again.
struct Nowhere;

impl Media for Nowhere {
    fn write(&mut self, _: u64, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
    fn relocate(&mut self, _: &RelocationMove) -> io::Result<()> {
        Ok(())
    }
    fn fill(&mut self, plan: &FillPlan, number: u32) -> io::Result<Vec<u32>> {
        Ok((0..plan.blocks).map(|b| b.wrapping_mul(2_654_435_761) ^ number).collect())
    }
}

/// A store that was filled.
struct Filled {
    store: Store,
    limited: bool,
}

/// Fills one store for each shape, with up to `gib` GiB. All stores live until the end, so that no
/// store reuses memory that an earlier one has freed.
pub fn run(gib: u64, say: impl Fn(&str)) -> Result<Vec<Row>, BenchError> {
    let mut kept = Vec::new();
    let mut rows = Vec::new();
    for shape in [Shape::WholeChunks, Shape::Fragmented, Shape::SmallFiles] {
        say(&format!("an index of {gib} GiB in {shape}"));
        let before = memory::own_resident_bytes();
        let filled = fill(shape, gib)?;
        let resident_bytes = memory::own_resident_bytes().saturating_sub(before);
        let stats = filled.store.stats();
        let per_gib = resident_bytes as f64 / (stats.clean_bytes.max(1) as f64 / GIB as f64);
        rows.push(Row {
            shape,
            cached_bytes: stats.clean_bytes,
            limited: filled.limited,
            resident_bytes,
            estimate_bytes: stats.memory_bytes,
            bytes_per_gib: per_gib as u64,
            extents: stats.extents,
            bar: BESIDE_ARENA.judge(resident_bytes as f64),
        });
        kept.push(filled);
    }
    Ok(rows)
}

fn fill(shape: Shape, gib: u64) -> Result<Filled, BenchError> {
    // Add space that the cache doesn't get: journal, checkpoints, reserve.
    let device_bytes = gib.saturating_mul(GIB).saturating_mul(5) / 4 + (2 << 30);
    let mut device = Sparse { bytes: device_bytes, blocks: BTreeMap::new() };
    let geometry = Geometry::for_device(device_bytes).map_err(refused)?;
    let cluster = ClusterId(1);
    let identity =
        Identity { cluster, store: 1, node: NodeId(1), core: CoreId(0), pg_count: 64.into() };
    format_device(&mut device, geometry, identity).map_err(refused)?;
    let mut store = Store::open(&mut device, cluster).map_err(refused)?;
    // The limit that a node has by default.
    store.set_memory_limit(MEMORY_BYTES_DEFAULT);
    drop(device);

    let chunks = u32::try_from(gib * GIB / (u64::from(CHUNK_BLOCKS) * BLOCK))
        .map_err(|_| BenchError::Plan("no device has that many GiB".into()))?;
    let limited = crate::fill::fill(&mut store, &mut Nowhere, shape, chunks)?;
    Ok(Filled { store, limited })
}

/// The table of all rows.
pub fn table(rows: &[Row]) -> String {
    let mib = |bytes: u64| format!("{:.1}", bytes as f64 / f64::from(1 << 20));
    let cells: Vec<Vec<String>> = rows
        .iter()
        .map(|r| {
            vec![
                format!("index of {}", r.shape),
                format!("{:.1}", r.cached_bytes as f64 / GIB as f64),
                mib(r.resident_bytes),
                mib(r.estimate_bytes),
                r.bytes_per_gib.to_string(),
                r.extents.to_string(),
                format!(
                    "≤ 256 MiB: {}{}",
                    if r.bar.met { "met" } else { "MISSED" },
                    if r.limited { "; the index memory is full: a node evicts here" } else { "" }
                ),
            ]
        })
        .collect();
    columns(
        &["in memory only", "GiB cached", "RSS MiB", "estimate MiB", "bytes/GiB", "extents", "bar"],
        &cells,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_shape_holds_the_requested_bytes_in_its_number_of_extents() {
        for (shape, extents) in
            [(Shape::WholeChunks, 256), (Shape::Fragmented, 16384), (Shape::SmallFiles, 16384)]
        {
            let filled = fill(shape, 1).expect("fills");
            let stats = filled.store.stats();
            assert!(!filled.limited, "{shape}");
            assert_eq!(stats.clean_bytes, GIB, "{shape}");
            assert_eq!(stats.extents, extents, "{shape}");
        }
    }
}
