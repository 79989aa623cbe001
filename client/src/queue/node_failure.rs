//! What happens to a queued file when its data node dies (docs/change/PROTOCOL.md, R254).
//!
//! Inline data needs no node. The bytes of a staged file stay in the client until their batch has
//! its reply, so they are not lost either:
//!
//! 1. If the node has an in-sync backup, or comes back soon, the write is sent again like any other
//!    (`connection/transfer.rs`). The file keeps its inode.
//! 2. Otherwise this module finds the node *silent*, after about 10 s. `staging.rs` then stages the
//!    files again, and names that node. The leader gives its files *replacements*: new inodes, on
//!    other nodes.
//! 3. If there is no other node, or a file of the batch is still open, the queue waits. So do all
//!    later changes of this client (`wait.rs`).
//!
//! Once its batch is applied, the file is no longer queued, and is as safe as any other dirty file
//! ("When a data node dies" in ARCHITECTURE.md).

use crate::queue::pending::StagedFiles;
use crate::queue::state::ChangeQueue;
use ebb_dataplane_protocol::{ChunkIndex, ClusterMap, InodeId, NodeId, PgEntry};
use ebb_rpc::Mutex;
use ebb_rpc::awake::timeout_excluding_stalls;
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// If the writes of staged files take this long, the client begins to watch their nodes.
const NODE_WATCH_DELAY: Duration = Duration::from_secs(2);
/// A watched node is silent if it acknowledges none of these writes for this long. A failover to a
/// backup is faster, and keeps the files' inode numbers.
const SILENT_NODE_TIMEOUT: Duration = Duration::from_secs(8);

/// The staged inodes whose writes have not ended yet.
pub(super) type WritesInFlight = Mutex<BTreeSet<InodeId>>;

fn count_by_node(in_flight: &WritesInFlight, map: &ClusterMap) -> BTreeMap<NodeId, usize> {
    let mut counts = BTreeMap::new();
    for inode in in_flight.lock().iter() {
        if let Some(primary) = map.pg_of(*inode, ChunkIndex(0)).and_then(|pg| pg.1.primary()) {
            *counts.entry(primary.node).or_default() += 1;
        }
    }
    counts
}

impl ChangeQueue<'_> {
    /// Waits until a node has stopped acknowledging the writes `in_flight`, while another node
    /// could take them, and none of the `files` is open. Returns all silent nodes, also the `known`
    /// ones.
    pub(super) async fn wait_for_silent_nodes(
        self,
        files: &StagedFiles,
        in_flight: &WritesInFlight,
        known: &[NodeId],
    ) -> Vec<NodeId> {
        loop {
            let _ = timeout_excluding_stalls(NODE_WATCH_DELAY, pending::<()>()).await;
            // Without a leader no node serves, so another one would be no better.
            let Ok(map) = self.connection.refresh_cluster_map().await else {
                continue;
            };
            let before = count_by_node(in_flight, &map);
            let _ = timeout_excluding_stalls(SILENT_NODE_TIMEOUT, pending::<()>()).await;
            let map = self.connection.cluster_map();
            let mut silent = known.to_vec();
            for (node, count) in count_by_node(in_flight, &map) {
                if before.get(&node) == Some(&count) && !known.contains(&node) {
                    silent.push(node);
                }
            }
            let can_take_files = |group: &PgEntry| {
                let node = group.primary().map(|primary| primary.node);
                node.is_some_and(|node| !silent.contains(&node) && !map.is_memory_node(node))
            };
            if silent.len() > known.len()
                && map.pgs_in_use().any(|pg| can_take_files(pg.1))
                && !self.shared.metadata_cache.is_any_open(files.keys().copied())
            {
                return silent;
            }
        }
    }

    /// Keeps `files` from being opened without the leader's knowledge. Returns `false` if one of
    /// them is open already, because a replacement would make its descriptors stale.
    pub(super) fn prepare_for_replacements(self, files: &StagedFiles) -> bool {
        self.lock().delegations.forbid_reopening(files.keys().copied());
        !self.shared.metadata_cache.is_any_open(files.keys().copied())
    }

    /// How many batches have given closed files new inode numbers, on other data nodes.
    pub(crate) fn replacing_batches(self) -> u64 {
        self.shared.replacing_batches.load(Ordering::Relaxed)
    }
}
