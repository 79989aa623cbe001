//! Brings the bucket up to date: uploads dirty files, and moves and deletes objects. This needs
//! both the data nodes and S3.
//!
//! The flush of one dirty file:
//!
//! 1. `round.rs` takes the file from the dirty queue, unless `pace.rs` says that it is still being
//!    written, or `order.rs` that other files must come first (`blockers.rs`). If the file is known
//!    only from a listing, `attr_fetches.rs` asks S3 first.
//! 2. `flusher.rs` tells the data nodes to keep the file's present content unchanged for this
//!    flush, and gets an upload plan from the state machine.
//! 3. `lanes.rs` classifies the upload by size, and `group.rs` runs the uploads of one class.
//! 4. `store.rs` writes the object. A large object goes through `uploads.rs` and `parts.rs`, and
//!    `checksums.rs` stores its checksums. `settings.rs` has what it keeps of the old object.
//! 5. `group.rs` commits the outcome. `keys.rs` has old objects deleted (`deletes.rs`,
//!    `waiting_deletes.rs`), and looks up the outcome of requests that got no reply.
//! 6. `result.rs` says how the flush has ended. After a failure, `failures.rs` decides by its cause
//!    when to retry, and `overdue.rs` tells the user. `stuck.rs` counts the data whose upload keeps
//!    failing. `tracker.rs` has the running and the failed flushes.
//!
//! `removals.rs` decides whether the upload of a removed file is finished. `rescue.rs` saves the
//! dirty ranges of a file whose object is lost. `spill.rs` uploads files that are normally not
//! stored in the bucket, such as temporary files. `anywhere.rs` reaches inodes in other metadata
//! shards, and `departures.rs` lets inodes go there. `landed.rs` looks up an upload's outcome
//! early, for a reader. `protected.rs` handles changes of objects that must stay as they are.
//! `abandon.rs` gives up the flushes that wait for a lost data node.

mod abandon;
mod anywhere;
mod attr_fetches;
mod blockers;
mod checksums;
mod deletes;
mod departures;
pub(crate) mod failures;
pub(crate) mod flusher;
mod group;
pub(crate) mod keys;
mod landed;
mod lanes;
pub(crate) mod order;
pub(crate) mod overdue;
mod pace;
mod parts;
mod protected;
mod removals;
mod rescue;
pub(crate) mod result;
pub(crate) mod round;
mod settings;
mod spill;
mod store;
pub(crate) mod stuck;
mod tracker;
mod uploads;
mod waiting_deletes;

use crate::base::ShardContext;
use crate::bucket::BucketManager;
use crate::bucket::open::OpenBucket;
use crate::nodes::DataNodeManager;
use std::sync::Arc;
use std::time::Duration;
use tracker::FlushTracker;

/// How long a requested flush waits for a blocked upload or delete. The cause may be an S3 key that
/// another file still uses, an unanswered S3 request, or a data node that doesn't reply or has yet
/// to start. Time in which another flush is uploading the file doesn't count.
pub(crate) const REQUESTED_FLUSH_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The part of the leader that writes dirty files to S3 and deletes old objects. It also remembers
/// the flushes that have failed.
pub(crate) struct Flusher {
    shard_context: Arc<ShardContext>,
    bucket_manager: Arc<BucketManager>,
    node_manager: Arc<DataNodeManager>,
    pub(crate) flush_tracker: FlushTracker,
    pub(crate) departures: departures::Departures,
    left_out_settings: settings::LeftOutSettings,
}

impl std::ops::Deref for Flusher {
    type Target = ShardContext;

    fn deref(&self) -> &ShardContext {
        &self.shard_context
    }
}

impl Flusher {
    pub(crate) fn new(
        shard_context: Arc<ShardContext>,
        bucket_manager: Arc<BucketManager>,
        node_manager: Arc<DataNodeManager>,
    ) -> Self {
        Self {
            shard_context,
            bucket_manager,
            node_manager,
            flush_tracker: FlushTracker::new(),
            departures: Default::default(),
            left_out_settings: Default::default(),
        }
    }

    fn bucket_of(&self, key: &str) -> Arc<OpenBucket> {
        self.bucket_manager.bucket_of(key)
    }

    /// The probed features of the store that has `key`.
    fn capabilities_at(&self, key: &str) -> ebb_bucket::S3Capabilities {
        self.bucket_of(key).probed_capabilities()
    }
}
