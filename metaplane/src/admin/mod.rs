//! The operators' commands that take long, or several calls. Each is a type with the state of its
//! runs. `server/admin.rs` passes the calls on, and `shards/` those from other metadata shards.
//!
//! `ebb bucket remove`, for example:
//!
//! 1. The first shard's leader gets the call. `buckets.rs` sends it to the shard that has the
//!    bucket's directory.
//! 2. There it works for a second, and replies with what the removal still waits for.
//! 3. The command calls again until nothing is left. If it stops calling, the leader undoes the
//!    removal.
//!
//! `shutdown.rs` (`ebb down`) works in the same way. `fsck.rs` and `dump.rs` read a snapshot of the
//! state, and return a part with each call. `warm.rs` runs in the background, and `warm_runs.rs`
//! has its progress. `keep.rs` repeats such runs for kept paths. `flush.rs` and `deletes.rs` reply
//! when S3 has a subtree. `totals.rs` sums one up.

mod buckets;
mod deletes;
mod dump;
pub(crate) mod flush;
mod fsck;
pub(crate) mod keep;
mod shutdown;
pub(crate) mod totals;
mod warm;
mod warm_check;
mod warm_links;
mod warm_runs;

use crate::base::ShardContext;
use crate::bucket::BucketManager;
use crate::clients::ClientServices;
use crate::flush::Flusher;
use crate::nodes::DataNodeManager;
use crate::prefetch::Prefetcher;
use crate::users::UserServices;
use buckets::BucketAdmin;
use dump::MetadataDump;
use flush::RequestedFlushes;
use fsck::Fsck;
use keep::Keeper;
use shutdown::Shutdown;
use std::sync::Arc;
use warm::Warmer;

/// The parts of one metadata shard that carry out operators' commands.
pub(crate) struct AdminServices {
    pub(crate) buckets: BucketAdmin,
    pub(crate) dump: MetadataDump,
    pub(crate) flushes: RequestedFlushes,
    pub(crate) fsck: Fsck,
    pub(crate) keeper: Arc<Keeper>,
    pub(crate) shutdown: Shutdown,
    pub(crate) warmer: Arc<Warmer>,
}

impl AdminServices {
    pub(crate) fn new(
        context: &Arc<ShardContext>,
        bucket_manager: &Arc<BucketManager>,
        nodes: &Arc<DataNodeManager>,
        flusher: &Arc<Flusher>,
        prefetcher: &Arc<Prefetcher>,
        clients: &ClientServices,
        users: &UserServices,
    ) -> Self {
        let ClientServices { sessions, delegations, lookups, unlinked_files, .. } = clients;
        let warmer =
            Arc::new(Warmer::new(context, bucket_manager, nodes, prefetcher, flusher, lookups));
        Self {
            buckets: BucketAdmin::new(
                context,
                bucket_manager,
                nodes,
                flusher,
                delegations,
                lookups,
                &users.table,
            ),
            dump: MetadataDump::new(context),
            flushes: RequestedFlushes {
                context: Arc::clone(context),
                bucket_manager: Arc::clone(bucket_manager),
                flusher: Arc::clone(flusher),
                delegations: Arc::clone(delegations),
                unlinked_files: Arc::clone(unlinked_files),
            },
            fsck: Fsck::new(context, nodes),
            keeper: Arc::new(Keeper::new(context, lookups, &warmer)),
            shutdown: Shutdown::new(
                context,
                bucket_manager,
                flusher,
                sessions,
                delegations,
                unlinked_files,
                &users.billing,
            ),
            warmer,
        }
    }
}
