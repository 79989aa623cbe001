//! State that the RPC port and the leader's loops of one process share.

use crate::background::Background;
use crate::config::MetaConfig;
use crate::leader::cores::Cores;
use crate::leader::liveness::Liveness;
use crate::leader::sessions::SessionClock;
use crate::room::Room;
use crate::s3_health::S3Health;
use crate::server::lock_waits::LockWaits;
use crate::shards::Peers;
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::{ClusterId, InodeId};
use ebb_metaplane_protocol::shards::Shard;
use ebb_metaplane_protocol::{Command, CommandReply, FsError, FsResult};
use ebb_s3::{Bucket, Conditions};
use ebb_voter::Voter;
use ebb_voter::raft::propose::ProposeError;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::{Notify, Semaphore};

/// Most HEAD requests in flight for listings and look-ups.
pub(crate) const HEADS_MAX: usize = 32;

/// The name of [`Counts::upload_steps`].
pub(crate) const UPLOAD_STEPS: &str = "upload_steps";

/// Counters of this process.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) queries: AtomicU64,
    pub(crate) mutations: AtomicU64,
    pub(crate) heads: AtomicU64,
    pub(crate) lists: AtomicU64,
    pub(crate) adopted: AtomicU64,
    pub(crate) flushed: AtomicU64,
    pub(crate) flushed_bytes: AtomicU64,
    pub(crate) upload_steps: AtomicU64,
    pub(crate) spilled_bytes: AtomicU64,
    pub(crate) flush_failures: AtomicU64,
    pub(crate) flush_aborts: AtomicU64,
    pub(crate) doubts: AtomicU64,
    pub(crate) keys_deleted: AtomicU64,
    pub(crate) notices: AtomicU64,
    pub(crate) sessions_expired: AtomicU64,
    pub(crate) pg_moves: AtomicU64,
    pub(crate) stand_ins: AtomicU64,
    pub(crate) take_overs: AtomicU64,
    pub(crate) hand_overs: AtomicU64,
    pub(crate) members_added: AtomicU64,
    pub(crate) members_in_sync: AtomicU64,
    pub(crate) members_dropped: AtomicU64,
}

pub(crate) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl Counts {
    /// Name and value of each counter.
    pub(crate) fn named(&self) -> Vec<(String, u64)> {
        let get = |name: &str, c: &AtomicU64| (name.to_owned(), c.load(Ordering::Relaxed));
        vec![
            get("queries", &self.queries),
            get("mutations", &self.mutations),
            get("s3_heads", &self.heads),
            get("s3_lists", &self.lists),
            get("outside_changes", &self.adopted),
            get("flushed", &self.flushed),
            get("flushed_bytes", &self.flushed_bytes),
            get(UPLOAD_STEPS, &self.upload_steps),
            get("spilled_bytes", &self.spilled_bytes),
            get("flush_failures", &self.flush_failures),
            get("flush_aborts", &self.flush_aborts),
            get("s3_doubts", &self.doubts),
            get("keys_deleted", &self.keys_deleted),
            get("notices_delivered", &self.notices),
            get("sessions_expired", &self.sessions_expired),
            get("pg_moves", &self.pg_moves),
            get("stand_ins", &self.stand_ins),
            get("take_overs", &self.take_overs),
            get("hand_overs", &self.hand_overs),
            get("members_added", &self.members_added),
            get("members_in_sync", &self.members_in_sync),
            get("members_dropped", &self.members_dropped),
        ]
    }
}

/// Notifications that wake the leader's loops.
#[derive(Debug, Default)]
pub(crate) struct Wakes {
    pub(crate) flush: Notify,
    pub(crate) notices: Notify,
    /// Every primary acknowledged some notices. Wakes all tasks that wait for acknowledgements.
    pub(crate) acked: Notify,
    pub(crate) keys: Notify,
    pub(crate) moves: Notify,
    pub(crate) groups: Notify,
    /// A primary has a request about its group's members.
    pub(crate) members: Notify,
    pub(crate) owner: Notify,
    /// A command was applied that may have left work for the loops.
    pub(crate) stirred: Notify,
    /// A lock ended. Wakes all tasks that wait for a lock.
    pub(crate) unlocked: Notify,
    /// The requests that wait for a lock.
    pub(crate) lock_waits: LockWaits,
    /// A file lost its last name while a session may have it open without a handle (R59).
    pub(crate) lent: Notify,
    /// There is a message for another metadata shard.
    pub(crate) transfers: Notify,
}

/// The state of one metadata shard in this process.
pub(crate) struct Service {
    pub(crate) config: MetaConfig,
    pub(crate) cluster: ClusterId,
    pub(crate) shard: Shard,
    pub(crate) peers: Peers,
    pub(crate) key: ClusterKey,
    pub(crate) voter: Voter,
    pub(crate) background: Arc<Background>,
    pub(crate) bucket: Bucket,
    /// What the S3 server supports, found when the bucket is attached.
    pub(crate) conditions: OnceLock<Conditions>,
    /// The bucket's configuration for data nodes.
    pub(crate) bucket_json: String,
    pub(crate) cores: Cores,
    pub(crate) liveness: Liveness,
    pub(crate) sessions: SessionClock,
    pub(crate) health: S3Health,
    pub(crate) room: Room,
    pub(crate) wakes: Wakes,
    pub(crate) counts: Counts,
    pub(crate) heads: Semaphore,
    /// Directories that are being listed.
    pub(crate) listings: crate::bucket::list::Locks<InodeId>,
    /// Keys from which a look at the bucket is running.
    pub(crate) looks: crate::bucket::list::Locks<String>,
    pub(crate) comparisons: crate::bucket::outside::Comparisons,
    /// A client asked for data that no node holds.
    pub(crate) wake_wanted: AtomicBool,
    /// Why the controller chose the present number of nodes.
    pub(crate) resized: Mutex<String>,
    /// What the controller can't do.
    pub(crate) controller_warnings: Mutex<Vec<String>>,
    /// The Raft term in which this process took ownership of the bucket. It may change the bucket
    /// only while it leads in that term. 0: never.
    pub(crate) owned_in: AtomicU64,
    /// The term in which the doubtful S3 requests of the last leader were recorded.
    pub(crate) settled_in: AtomicU64,
    pub(crate) ownership: crate::bucket::owner::Ownership,
    pub(crate) port: Arc<ebb_rpc::server::Counters>,
    pub(crate) flushes: crate::leader::flusher::FlushDesk,
    pub(crate) movers: crate::leader::group_moves::MoveDesk,
    pub(crate) hand_overs: crate::leader::replicas::HandOvers,
    pub(crate) names: crate::server::names::Names,
    pub(crate) checks: crate::server::check::Checks,
    pub(crate) dumps: crate::server::dump::Dumps,
}

/// The error that a client gets for a failed proposal.
pub(crate) fn fs_error(e: ProposeError) -> FsError {
    match e {
        ProposeError::NotLeader(hint) => FsError::NotLeader(hint),
        ProposeError::Stopped(why) => FsError::Again { retry_after_ms: 100, why },
    }
}

impl Service {
    /// Commits a command and wakes the loops that may have to act on it.
    pub(crate) async fn submit(&self, command: Command) -> FsResult<CommandReply> {
        let reply = self.voter.submit(command).await.map_err(fs_error)?;
        self.wakes.stirred.notify_one();
        Ok(reply)
    }

    /// Commits a command of the server itself. A refusal is a bug, or a race that is retried.
    pub(crate) async fn submit_internal(&self, command: Command) -> FsResult<CommandReply> {
        match self.submit(command).await? {
            CommandReply::Refused(why) => Err(FsError::Invalid(why)),
            reply => Ok(reply),
        }
    }

    /// The conditional requests that the S3 server honours. Before the probe: none, which is safe.
    pub(crate) fn conditions(&self) -> Conditions {
        self.conditions.get().copied().unwrap_or_default()
    }

    pub(crate) fn owns_bucket(&self) -> bool {
        let term = self.owned_in.load(Ordering::Acquire);
        term != 0 && self.voter.leading_term() == Some(term)
    }

    /// Whether files may be stored: this leader owns the bucket and recorded the last one's doubts.
    pub(crate) fn may_store(&self) -> bool {
        let settled = self.settled_in.load(Ordering::Acquire);
        self.owns_bucket() && self.voter.leading_term() == Some(settled)
    }
}
