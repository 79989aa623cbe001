//! Fetches from S3 what clients will probably need: files' bytes, attributes and listings. It
//! serves each way in, because it learns only from the leader's requests and the nodes' reports.
//!
//! A shuffled epoch over cold files:
//!
//! 1. An open finds a file without attributes. `fetches.rs` has its primary send the GET, and takes
//!    the attributes from that reply (R296).
//! 2. The node reports the file's first read, and `credit.rs` counts it for its directories (R297).
//! 3. After eight files, `walk.rs` begins to ask `credit.rs` for the next ones, which `visited.rs`
//!    keeps apart from those that it has had. `fetches.rs` sends them to their primaries.
//! 4. `commits.rs` logs the attributes of many files together.
//!
//! A client that waits for attributes earns HEADs in the same way, and one that waits for listings
//! earns LISTs. `models.rs` fetches the other shards of a model.
//!
//! All state is in the leader's memory. A new leader begins without it.

mod commits;
mod credit;
mod fetches;
mod models;
mod visited;
mod walk;

pub(crate) use fetches::Window;

use crate::base::ShardContext;
use crate::bucket::BucketManager;
use crate::nodes::DataNodeManager;
use credit::{Amount, CreditTable, DEPTH_MAX, Policy, Use};
use ebb_dataplane_protocol::{InodeId, NodeId};
use ebb_metaplane_protocol::node::{FIRST_READS_PER_REPORT_MAX, FirstRead};
use ebb_metaplane_protocol::prefetch::{PREFETCH_FACTOR_DEFAULT, PrefetchTotals};
use ebb_metaplane_protocol::shards::shard_of_inode;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult};
use ebb_namespace::StateReader;
use ebb_rpc::Mutex;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;

/// How long an open waits for a fetch that brings its file's attributes, before it sends a HEAD.
const OPEN_WAIT_MAX: Duration = Duration::from_secs(1);
/// The same for any other call, which may not need the file's bytes.
const LOOKUP_WAIT_MAX: Duration = Duration::from_millis(250);
/// The same for a prefetched HEAD, which may be waiting in another user's queue.
const HEAD_WAIT_MAX: Duration = Duration::from_secs(3);
/// For this many ms after a first read, no HEADs are prefetched nearby: GETs will do their work.
const HEAD_PAUSE_AFTER_READ_MS: u64 = 2_000;

/// What a directory other than the root may have unread before it qualifies.
const EARLY_CREDIT: Amount = Amount { files: 64, bytes: 4 << 20 };
/// Files are read in any order, and the nodes report each first read. The pause before a restart
/// keeps a read that has raced with the walk from sending it over all cached files again.
const BYTES_POLICY: Policy = Policy {
    factor: PREFETCH_FACTOR_DEFAULT as u64,
    entries_to_qualify: 8,
    early_credit: EARLY_CREDIT,
    restart_after_ms: 5_000,
    sees_only_waits: false,
    is_for_scans: false,
};
/// `ls -l` and `find` go in the order of names, and the leader doesn't see what they use.
const METADATA_POLICY: Policy = Policy {
    factor: 8,
    entries_to_qualify: 2,
    early_credit: Amount { files: 0, bytes: 0 },
    restart_after_ms: 0,
    sees_only_waits: true,
    is_for_scans: true,
};
/// Directories are looked up in any order. Python's `os.walk` goes from the last one to the first.
const DIR_ATTRS_POLICY: Policy =
    Policy { entries_to_qualify: 3, is_for_scans: false, ..METADATA_POLICY };

/// What a walk fetches. Each kind is earned only by uses of its own kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A file's first stripe, with its attributes.
    Bytes,
    FileAttrs,
    DirAttrs,
    /// The first page of a directory's listing.
    Listing,
}

/// Loads the attributes that clients wait for, and prefetches for one metadata shard.
pub(crate) struct Prefetcher {
    context: Arc<ShardContext>,
    bucket_manager: Arc<BucketManager>,
    nodes: Arc<DataNodeManager>,
    began_at: Instant,
    /// One table for each [`Kind`]. Lock it only after the state machine's view was taken.
    credit: [Mutex<CreditTable>; 4],
    /// How many unread bytes a core of each node can keep, as it has last reported.
    room_bytes_by_node: Mutex<BTreeMap<NodeId, u64>>,
    running: Arc<fetches::RunningFetches>,
    windows: fetches::CoreWindows,
    uncommitted: commits::UncommittedAttrs,
    model_guesses: Mutex<models::Guesses>,
    totals: Mutex<PrefetchTotals>,
}

impl Prefetcher {
    pub(crate) fn new(
        context: &Arc<ShardContext>,
        bucket_manager: &Arc<BucketManager>,
        nodes: &Arc<DataNodeManager>,
    ) -> Self {
        let bytes = Policy { factor: context.config.prefetch_factor.into(), ..BYTES_POLICY };
        let policies = [bytes, METADATA_POLICY, DIR_ATTRS_POLICY, METADATA_POLICY];
        Self {
            context: Arc::clone(context),
            bucket_manager: Arc::clone(bucket_manager),
            nodes: Arc::clone(nodes),
            began_at: Instant::now(),
            credit: policies.map(|policy| Mutex::new(CreditTable::new(policy))),
            room_bytes_by_node: Mutex::default(),
            running: Arc::default(),
            windows: Default::default(),
            uncommitted: Default::default(),
            model_guesses: Mutex::default(),
            totals: Mutex::default(),
        }
    }

    fn now_ms(&self) -> u64 {
        self.began_at.elapsed().as_millis() as u64
    }

    fn credit(&self, kind: Kind) -> MutexGuard<'_, CreditTable> {
        let mut table = self.credit[kind as usize].lock();
        table.advance_to(self.now_ms());
        table
    }

    /// Returns what this process has prefetched for the shard.
    pub(crate) fn totals(&self) -> PrefetchTotals {
        let wasted_bytes = self.credit(Kind::Bytes).wasted_bytes
            + self.model_guesses.lock().wasted_bytes(self.now_ms());
        PrefetchTotals { wasted_bytes, ..*self.totals.lock() }
    }

    /// Loads the missing attributes of an inode. If a client is opening the file for reading, they
    /// come with its bytes. Returns `Ok(Some(error))` if S3 refuses the HEAD.
    pub(crate) fn load_attrs<'a>(
        self: &'a Arc<Self>,
        inode: InodeId,
        is_open_for_reading: bool,
    ) -> BoxFuture<'a, FsResult<Option<FsError>>> {
        Box::pin(self.join_fetch_or_send_head(inode, is_open_for_reading))
    }

    async fn join_fetch_or_send_head(
        self: &Arc<Self>,
        inode: InodeId,
        is_open_for_reading: bool,
    ) -> FsResult<Option<FsError>> {
        self.bucket_manager.begin_wait_for_attrs(inode)?;
        if is_open_for_reading {
            self.start_fetch_for_open(inode);
        }
        let running = self.running.join(inode);
        let is_dir =
            |r: StateReader<'_>| Ok(r.attr_and_is_incomplete(inode)?.0.kind == FileKind::Directory);
        let kind = if self.context.read_state(is_dir) == Ok(true) {
            Kind::DirAttrs
        } else {
            Kind::FileAttrs
        };
        let is_head_running = running.as_ref().is_some_and(|(other, _)| *other == kind);
        if is_head_running {
            self.record_wait(kind, inode, true);
        }
        // A HEAD would be back long before the first stripe of a large file.
        if let Some((_, mut ended)) =
            running.filter(|_| is_head_running || self.small_file_size(inode).is_some())
        {
            self.uncommitted.hurry(inode);
            let limit = match (is_head_running, is_open_for_reading) {
                (true, _) => HEAD_WAIT_MAX,
                (false, true) => OPEN_WAIT_MAX,
                (false, false) => LOOKUP_WAIT_MAX,
            };
            let _ = tokio::time::timeout(limit, ended.changed()).await;
        }
        if !is_head_running && self.lacks_attrs_now(inode) {
            self.record_wait(kind, inode, false);
        }
        // This sends nothing if the fetch has brought the attributes.
        let refusals = self.bucket_manager.fetch_attrs_collecting_refusals(vec![inode]).await?;
        Ok(refusals.into_iter().find(|(refused, _)| *refused == inode).map(|(_, why)| why))
    }

    /// Records that a client waits for the first page of a directory that was never listed.
    pub(crate) fn record_wait_for_listing(self: &Arc<Self>, dir: InodeId) {
        let was_prefetched = matches!(self.running.join(dir), Some((Kind::Listing, _)));
        self.record_wait(Kind::Listing, dir, was_prefetched);
    }

    fn record_wait(self: &Arc<Self>, kind: Kind, inode: InodeId, was_prefetched: bool) {
        let places = self.places_of(inode);
        self.record_use(kind, Use { inode, places: &places, amount: Amount::ONE, was_prefetched });
    }

    /// Takes in a data node's report.
    pub(crate) fn record_first_reads(
        self: &Arc<Self>,
        node: NodeId,
        room_bytes_per_core: u64,
        reads: &[FirstRead],
    ) {
        if self.context.config.prefetch_factor == 0 {
            return;
        }
        self.room_bytes_by_node.lock().insert(node, room_bytes_per_core);
        let shard = self.context.shard;
        let is_own =
            |read: &&FirstRead| shard_of_inode(read.inode, shard.shard_count) == shard.index;
        let is_near_inode_limit = self.bucket_manager.is_near_inode_limit();
        for read in reads.iter().take(FIRST_READS_PER_REPORT_MAX).filter(is_own) {
            let FirstRead { inode, bytes, is_start, was_prefetched } = *read;
            let amount = Amount { files: is_start.into(), bytes: bytes.into() };
            let used = Use { inode, places: &self.places_of(inode), amount, was_prefetched };
            if self.record_read_of_model(used) {
                continue;
            }
            if was_prefetched {
                self.totals.lock().used_bytes += amount.bytes;
            }
            self.record_use(Kind::Bytes, used);
            if !is_near_inode_limit && !self.credit(Kind::Bytes).is_stopped_near(used.places) {
                self.credit(Kind::FileAttrs).stop_near(used.places, HEAD_PAUSE_AFTER_READ_MS);
            }
        }
    }

    fn places_of(&self, inode: InodeId) -> Vec<(InodeId, Vec<u8>)> {
        self.context.read_state(|r| r.places_within_volume(inode, DEPTH_MAX)).unwrap_or_default()
    }

    fn record_use(self: &Arc<Self>, kind: Kind, used: Use<'_>) {
        let idle_scope = self.context.read_state(|r| {
            let find = &mut |dir, from: &[u8]| self.find_entry(r, kind, dir, from);
            Ok(self.credit(kind).record_use(used, find))
        });
        if let Ok(Some(scope)) = idle_scope {
            self.start_walk(kind, scope);
        }
    }

    /// Returns how many unread bytes this shard may have on the nodes. Files are spread evenly over
    /// the cores, so the fullest core decides.
    fn room_bytes(&self) -> u64 {
        let Ok(map) = self.context.cluster_map() else { return 0 };
        let mut by_node = self.room_bytes_by_node.lock();
        by_node.retain(|node, _| map.node(*node).is_some());
        let cores = by_node.keys().filter_map(|node| map.node(*node)).map(|node| node.ports.len());
        let least = by_node.values().min().copied().unwrap_or(0);
        least.saturating_mul(cores.sum::<usize>() as u64)
            / u64::from(self.context.shard.shard_count)
    }
}
