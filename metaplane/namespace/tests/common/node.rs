//! A data node without a journal, which never loses anything: minimum generations, truncates, pins.

use ebb_dataplane_protocol::*;
use std::collections::BTreeMap;

/// Dirty bytes of a file: (generation, start, bytes), in the order of their acknowledgement.
pub type Extents = Vec<(u64, u64, Vec<u8>)>;

/// The node's data of a file.
#[derive(Clone, Debug, Default)]
pub struct Held {
    pub min_generation: u64,
    pub layout: FileLayout,
    pub extents: Extents,
    pub pins: BTreeMap<u64, Extents>,
}

impl Held {
    pub fn install(&mut self, layout: &FileLayout) {
        if layout.version < self.layout.version {
            return;
        }
        for c in &layout.truncates {
            for (g, start, bytes) in &mut self.extents {
                if *g <= c.last_truncated_write_generation.0 {
                    bytes.truncate(c.new_size_bytes.saturating_sub(*start) as usize);
                }
            }
        }
        // The object has these bytes.
        self.extents.retain(|e| e.0 > layout.last_flushed_generation.0 && !e.2.is_empty());
        self.layout = layout.clone();
    }
    pub fn write(&mut self, grant: &FileAccessGrant, start: u64, bytes: &[u8]) -> Result<(), ()> {
        if grant.layout.version < self.layout.version
            || grant.write_generation.0 < self.min_generation
        {
            return Err(());
        }
        assert!(start + bytes.len() as u64 <= grant.write_offset_limit);
        self.install(&grant.layout);
        self.extents.push((grant.write_generation.0, start, bytes.to_vec()));
        Ok(())
    }
    pub fn seal(&mut self, g: u64) -> (bool, u64) {
        self.min_generation = self.min_generation.max(g + 1);
        let pinned: Extents = self.extents.iter().filter(|e| e.0 <= g).cloned().collect();
        let high = pinned.iter().map(|e| e.1 + e.2.len() as u64).max().unwrap_or(0);
        let has = !pinned.is_empty();
        self.pins.insert(g, pinned);
        (has, high)
    }
}
