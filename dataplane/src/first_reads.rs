//! Sends the cores' first reads to the metadata leaders, whose prefetchers they earn credit (R297).
//!
//! A report may be lost. That costs only some prefetch, so none is repeated.

use ebb_dataplane_protocol::{NodeId, ProtocolChange};
use ebb_metaplane_protocol::node::{FIRST_READS_PER_REPORT_MAX, FirstRead};
use ebb_metaplane_protocol::shards::shard_of_inode;
use ebb_metaplane_protocol::{NodeCall, NodeReply, Request, Response};
use ebb_rpc::MetaClient;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// The minimum pause between two reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(10);
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The first reads of all cores that are not reported yet.
#[derive(Default)]
pub(crate) struct FirstReadReports {
    /// The reads, and the least room for unread data among the cores that had them.
    unsent: Mutex<Option<(Vec<FirstRead>, u64)>>,
    has_news: Notify,
}

impl FirstReadReports {
    fn unsent(&self) -> MutexGuard<'_, Option<(Vec<FirstRead>, u64)>> {
        self.unsent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the reads of a core that has `room_bytes` for unread data. Drops those that the next
    /// report can't take.
    pub(crate) fn add(&self, reads: Vec<FirstRead>, room_bytes: u64) {
        let mut unsent = self.unsent();
        let (all, least_room) = unsent.get_or_insert((Vec::new(), room_bytes));
        all.extend(reads);
        all.truncate(FIRST_READS_PER_REPORT_MAX);
        *least_room = room_bytes.min(*least_room);
        self.has_news.notify_one();
    }

    /// Sends the reports. Never returns.
    pub(crate) async fn send_to_leaders(self: Arc<Self>, meta: MetaClient, node: NodeId) {
        loop {
            self.has_news.notified().await;
            let Some((mut reads, room_bytes_per_core)) = self.unsent().take() else { continue };
            if !meta.cluster_version().has(ProtocolChange::LeaderPrefetches) {
                continue;
            }
            while let Some(first) = reads.first() {
                let shard_of = |read: &FirstRead| shard_of_inode(read.inode, meta.shard_count());
                let shard = shard_of(first);
                let of_shard =
                    reads.iter().filter(|read| shard_of(read) == shard).copied().collect();
                let report = NodeCall::FirstReads { node, room_bytes_per_core, reads: of_shard };
                match meta.call(&Request::Node(report), REPORT_TIMEOUT).await {
                    Ok(Response::Node(Ok(NodeReply::Noted { shard_count }))) => {
                        meta.set_shard_count(shard_count)
                    }
                    reply => tracing::debug!(?reply, "a report of first reads is lost"),
                }
                reads.retain(|read| shard_of(read) != shard);
            }
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }
}
