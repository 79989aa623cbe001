//! Checks at the end of `ebb warm` that the nodes still have what they have fetched. Only they know
//! whether it has fitted, because that also depends on how often their other data is read.

use crate::base::ShardContext;
use crate::nodes::DataNodeManager;
use crate::nodes::cores::primaries_of_file;
use ebb_dataplane_protocol::{ClusterMap, FileAccessGrant};
use std::time::Duration;

/// Maximum number of files of a run that are checked.
const CHECKED_FILES_MAX: usize = 1_024;
/// A node answers before its journal has the bytes. These are the pauses between the checks of a
/// file that lacks some, in ms.
const RECHECK_PAUSES_MS: [u64; 7] = [10, 30, 100, 300, 1_000, 2_000, 4_000];

/// Evenly spaced files of a run. It always has the first one, which a full node evicts first.
pub(super) struct Sample<T> {
    pub(super) files: Vec<T>,
    seen: u64,
    spacing: u64,
}

impl<T> Default for Sample<T> {
    fn default() -> Self {
        Self { files: Vec::new(), seen: 0, spacing: 1 }
    }
}

impl<T: Clone> Sample<T> {
    pub(super) fn offer(&mut self, file: &T) {
        if self.files.len() == CHECKED_FILES_MAX {
            self.files = self.files.iter().step_by(2).cloned().collect();
            self.spacing *= 2;
        }
        if self.seen.is_multiple_of(self.spacing) {
            self.files.push(file.clone());
        }
        self.seen += 1;
    }
}

/// Whether the nodes certainly lack bytes of a file's object. That isn't known of a changed file,
/// or of one whose primaries are others than in `first_map`: they read from the former ones.
pub(super) async fn has_left_cache(
    context: &ShardContext,
    nodes: &DataNodeManager,
    first_map: &ClusterMap,
    grant: &FileAccessGrant,
) -> bool {
    let (inode, layout) = (grant.inode, &grant.layout);
    for pause_ms in RECHECK_PAUSES_MS {
        let attr = context.read_state(|r| Ok(r.attr_and_is_incomplete(inode)?.0));
        let (Ok(attr), Ok(map)) = (attr, context.cluster_map()) else { return false };
        let primaries = |map| primaries_of_file(map, inode, attr.size);
        let is_clean_object =
            !attr.is_dirty && layout.backing_object.is_some() && layout.inline_data_bytes == 0;
        if !is_clean_object || primaries(first_map) != primaries(&map) {
            return false;
        }
        let stored = nodes.core_connections.stored_bytes_of_file(&map, &attr).await;
        if stored.is_none_or(|bytes| bytes >= attr.size.min(layout.object_or_inline_valid_bytes()))
        {
            return false;
        }
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_bounded_and_spans_its_files() {
        let mut sample = Sample::default();
        (0..100_000).for_each(|n| sample.offer(&n));
        assert_eq!(sample.files, Vec::from_iter((0..100_000).step_by(128)));
    }
}
