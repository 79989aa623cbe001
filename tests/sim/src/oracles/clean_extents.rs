//! Compares each clean extent on each core, parked or not, with the object that its content id
//! names (R34, R284). So old bytes under a new name fail a run, even if no client reads them.
//!
//! The extents are read from the devices, as a recovery would find them. The state machine's log
//! lines say which object a content id names. Neither sends a message, so the check changes no run.

use crate::cluster::SimCluster;
use crate::os::{self, count};
use bytes::Bytes;
use ebb_dataplane_protocol::ByteRange;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The pause between two checks of all devices.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The state of the check in one run.
#[derive(Default)]
pub struct CleanExtentCheck {
    /// All objects that the buckets ever had.
    bodies_by_etag: BTreeMap<String, Bytes>,
    /// The extents that were right: inode, content id, range in the file and device offset.
    compared: BTreeSet<[u64; 5]>,
}

/// Checks all devices again and again. Never returns.
pub async fn watch(cluster: SimCluster) {
    let mut check = CleanExtentCheck::default();
    loop {
        os::sleep(CHECK_INTERVAL).await;
        super::require(os::uncharged(|| check.run(&cluster)));
    }
}

impl CleanExtentCheck {
    /// Compares the extents that are new since the last call.
    pub fn run(&mut self, cluster: &SimCluster) -> Result<(), String> {
        for node in cluster.nodes() {
            let Some(devices) = node.devices() else { continue };
            for (core, extent) in devices.clean_extents() {
                let (inode, content) = (extent.inode.0, extent.content_id.0);
                let ByteRange { start, end } = extent.file_range;
                if !self.compared.insert([inode, content, start, end, extent.device_byte_offset]) {
                    continue;
                }
                let place = format!("{extent:?} on core {core} of {}", node.name());
                let etag = os::etag_of_content(inode, content);
                let etag = etag.ok_or_else(|| format!("{place} names a content that never was"))?;
                // Inline data is a content without an object.
                if etag.is_empty() {
                    continue;
                }
                let body = self.body_with_etag(cluster, &etag);
                let body = body.ok_or_else(|| format!("{place}: no object had the etag {etag}"))?;
                let stored = devices.peek(core, extent.device_byte_offset, (end - start) as usize);
                if body.get(start as usize..end as usize) != Some(&stored[..]) {
                    return Err(format!("{place} differs from its object, with the etag {etag}"));
                }
                count("clean extents compared", 1);
                count("parked extents compared", u64::from(extent.is_parked));
            }
        }
        Ok(())
    }

    fn body_with_etag(&mut self, cluster: &SimCluster, etag: &str) -> Option<Bytes> {
        // The drivers of Google and Azure wrap the store's version in this way (R234).
        let etag = etag.trim_start_matches("v:").trim_end_matches("-p");
        if !self.bodies_by_etag.contains_key(etag) {
            let changes = cluster.buckets().stores().into_iter().flat_map(|store| store.changes());
            let objects = changes.filter_map(|change| change.after);
            self.bodies_by_etag.extend(objects.map(|object| (object.etag, object.body)));
        }
        self.bodies_by_etag.get(etag).cloned()
    }
}
