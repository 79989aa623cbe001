//! Which core has how much clean data of which placement group, from the nodes' heartbeats. Only
//! the leader's memory has this. A wrong report costs time, but no read gets wrong bytes (R34).
//!
//! **R286 Cached data is used wherever it lies.** A core that leads too few groups gets those of
//! which it has cached the most (`place_pgs`). A primary's cache miss asks the warmest other cores
//! of the group before S3 (`dataplane/src/core/peer_read.rs`), however long ago they gave the group
//! up. They may be in any zone, because clients read across zones, too, and also on each hit.
//! *Prevents*: Each resize and each restart fetches the cache from S3 again. *Checked by*:
//! `tests/scripted/tests/it/operations/growth.rs`, and the tests of the placement.

use ebb_dataplane_protocol::{CoreRef, NodeId, PgId};
use ebb_metaplane_protocol::node::CachedPg;
use ebb_metaplane_protocol::placement::CachedKibByPg;
use std::cmp::Reverse;

/// Maximum number of other cores that a cache miss asks. A group that has moved several times has
/// parts of its data on each of its former primaries.
const PEER_READ_SOURCES_MAX: usize = 3;

/// The clean data that the nodes have reported in their last heartbeats.
#[derive(Clone, Debug, Default)]
pub(crate) struct CacheReports {
    pub(super) kib_by_pg: CachedKibByPg,
    /// How many processes have reported clean data in their first heartbeat to a leader. A
    /// placement that was made before such a report is made again.
    pub(super) first_report_count: u64,
}

impl CacheReports {
    /// Replaces a node's last report, which is `None` if this leader has none of that process.
    pub(super) fn replace(&mut self, node: NodeId, old: Option<&[CachedPg]>, new: &[CachedPg]) {
        self.first_report_count += u64::from(old.is_none() && !new.is_empty());
        for &CachedPg { core, pg, .. } in old.unwrap_or_default() {
            self.kib_by_pg.entry(pg).or_default().remove(&CoreRef { node, core });
        }
        for &CachedPg { core, pg, kib } in new {
            self.kib_by_pg.entry(pg).or_default().insert(CoreRef { node, core }, kib);
        }
    }

    /// Returns the suitable cores that have the most clean data of a group, the warmest first.
    pub(super) fn warmest_cores(
        &self,
        pg: PgId,
        is_suitable: impl Fn(CoreRef) -> bool,
    ) -> Vec<CoreRef> {
        let sizes = self.kib_by_pg.get(&pg).into_iter().flatten();
        let mut sizes = Vec::from_iter(sizes.filter(|(core, _)| is_suitable(**core)));
        sizes.sort_by_key(|(_, kib)| Reverse(**kib));
        sizes.into_iter().take(PEER_READ_SOURCES_MAX).map(|(core, _)| *core).collect()
    }
}
