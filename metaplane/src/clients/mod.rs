//! What the leader keeps for clients, and the reads that it does for them. `server/` calls these
//! types when it answers a request.
//!
//! A client's `stat` in a directory that another client fills:
//!
//! 1. The client has a session, which its watch calls keep alive (`watch.rs`, `renewals.rs`).
//! 2. `lookups.rs` finds that the directory is delegated to the other client.
//! 3. `delegations.rs` recalls the delegation, and waits for its return. `backoff.rs` keeps the
//!    directory from being delegated again at once. If the holder ignores the recall,
//!    `recall_timers.rs` reports it, and `sessions.rs` ends its session.
//! 4. `lookups.rs` asks S3 if the name is unknown, and replies with a cache lease.
//!
//! `readdir.rs` lists a directory in the same way, and `root.rs` merges the root directory from all
//! metadata shards. `lock_waits.rs` tracks the requests that wait for a file lock. `unlinked.rs`
//! removes the unlinked files that clients may still have open. `ended_sessions.rs` tells the other
//! shards which sessions have ended in the first.

mod backoff;
pub(crate) mod delegations;
mod ended_sessions;
mod lock_waits;
pub(crate) mod lookups;
mod readdir;
mod recall_timers;
mod renewals;
mod root;
pub(crate) mod sessions;
pub(crate) mod unlinked;
mod watch;

use crate::base::ShardContext;
use crate::bucket::BucketManager;
use crate::flush::Flusher;
use crate::prefetch::Prefetcher;
use delegations::Delegations;
use ebb_dataplane_protocol::SessionId;
use lock_waits::LockWaits;
use lookups::Lookups;
use sessions::Sessions;
use std::sync::Arc;
use unlinked::UnlinkedFiles;

/// The session id of a request that is made on behalf of no session. Such a request gets no leases.
pub(crate) const NO_SESSION: SessionId = SessionId(0);

/// The parts of one metadata shard that serve clients.
pub(crate) struct ClientServices {
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) delegations: Arc<Delegations>,
    pub(crate) lookups: Arc<Lookups>,
    pub(crate) unlinked_files: Arc<UnlinkedFiles>,
    pub(crate) lock_waits: LockWaits,
}

impl ClientServices {
    pub(crate) fn new(
        context: &Arc<ShardContext>,
        bucket_manager: &Arc<BucketManager>,
        flusher: &Arc<Flusher>,
        prefetcher: &Arc<Prefetcher>,
    ) -> Self {
        let delegations = Arc::new(Delegations::new(context));
        Self {
            sessions: Arc::new(Sessions::new(context)),
            lookups: Arc::new(Lookups {
                context: Arc::clone(context),
                bucket_manager: Arc::clone(bucket_manager),
                delegations: Arc::clone(&delegations),
                prefetcher: Arc::clone(prefetcher),
            }),
            delegations,
            unlinked_files: Arc::new(UnlinkedFiles::new(context, flusher)),
            lock_waits: LockWaits::default(),
        }
    }
}
