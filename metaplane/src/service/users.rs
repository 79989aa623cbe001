//! Per-user limits on the leader's resources: concurrent requests, open files, file locks, stored
//! replies and dirty data (PROTOCOL R122, R123). Requests are checked here against each user's
//! current usage, which `leader/users.rs` counts once a second.

use ebb_dataplane_protocol::{UserId, VolumeId};
use ebb_metaplane_protocol::lock::{APPEND_LOCK_OWNER, LockMode};
use ebb_metaplane_protocol::{FsError, FsResult, Op, RetryReason};
use ebb_namespace::{SessionRecordCounts, limiting_quota_account_id};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::Semaphore;

/// The number of permits for one user's requests that the leader works on: a quarter of
/// `CLIENT_COMMANDS_IN_FLIGHT_MAX`. A normal request takes one permit, and a costly one takes more.
const REQUEST_PERMITS_PER_USER: usize = 1_024;
/// Maximum number of one user's requests that may wait for a file lock at the same time. Each
/// request waits for up to a second, and the client then repeats it.
const LOCK_WAITS_PER_USER_MAX: usize = 256;
/// Maximum number of long-running admin calls (flushes, evictions, bills) that one user may run at
/// a time.
const RUNNING_ADMIN_CALLS_PER_USER_MAX: usize = 8;
/// Maximum number of open file handles that all sessions of one user may have in one metadata
/// shard.
const HANDLES_PER_USER_MAX: u64 = 262_144;
/// Maximum number of locked byte ranges in all sessions of one user. At the limit, the user may
/// only unlock a whole file, and use a file's append lock.
const LOCKS_PER_USER_MAX: u64 = 65_536;
/// Maximum number of mutation replies that the state machine stores for one user's sessions, in
/// order to answer retries.
const CACHED_REPLIES_PER_USER_MAX: u64 = 65_536;
/// The state machine stores a reply for each of a session's outstanding mutations, in order to
/// answer retries. Each session may store this many replies even if its user has reached
/// [`CACHED_REPLIES_PER_USER_MAX`]. So every session can make progress.
const REPLY_CACHE_SLOTS_PER_SESSION_MIN: u64 = 16;

/// The semaphores that limit one user's concurrent requests.
pub(crate) struct UserConcurrencyLimits {
    pub(crate) request_permits: Arc<Semaphore>,
    pub(crate) lock_wait_permits: Arc<Semaphore>,
    admin_call_permits: Arc<Semaphore>,
    /// Locked while a session is opened, so that the count of the user's sessions stays right.
    pub(crate) session_open_lock: tokio::sync::Mutex<SessionCountBound>,
}

/// An upper bound of the number of one user's sessions. Counting them reads the sessions of all
/// users, so the leader does that only if the bound is too high for a further session (R172).
#[derive(Debug, Default)]
pub(crate) struct SessionCountBound {
    /// The bound holds only in its Raft term, because other leaders open sessions, too.
    term_and_bound: Option<(u64, usize)>,
}

impl SessionCountBound {
    /// Returns whether the user may open a session, and if so raises the bound. `has_room` says
    /// whether a user with so many sessions may. `count` returns the exact number.
    pub(crate) fn try_add_session(
        &mut self,
        term: u64,
        has_room: impl Fn(usize) -> bool,
        count: impl FnOnce() -> FsResult<usize>,
    ) -> FsResult<bool> {
        let known = self.term_and_bound.filter(|(known_term, _)| *known_term == term);
        let mut bound = known.map_or(usize::MAX, |(_, bound)| bound);
        if !has_room(bound) {
            bound = count()?;
        }
        let is_added = has_room(bound);
        self.term_and_bound = Some((term, bound.saturating_add(usize::from(is_added))));
        Ok(is_added)
    }
}

impl UserConcurrencyLimits {
    /// Takes the permit for one long-running admin call, such as a flush. Fails with `Again` if the
    /// user already runs `RUNNING_ADMIN_CALLS_PER_USER_MAX` such calls.
    pub(crate) fn try_acquire_admin_call_permit(
        &self,
    ) -> FsResult<tokio::sync::OwnedSemaphorePermit> {
        let why =
            format!("{RUNNING_ADMIN_CALLS_PER_USER_MAX} such commands of this user run already");
        Arc::clone(&self.admin_call_permits)
            .try_acquire_owned()
            .map_err(|_| crate::base::retry_later_error(&why))
    }
}

#[derive(Default)]
pub(crate) struct UserLimiterState {
    /// The semaphores that limit each user's concurrent requests. The map is bounded, because it
    /// has at most one entry for each user of the user table.
    concurrency_limits_by_user: HashMap<UserId, Arc<UserConcurrencyLimits>>,
    /// For each user, the numbers of open handles, file locks and replies stored for retries,
    /// summed over the user's sessions.
    pub(crate) session_record_counts_by_user: HashMap<UserId, SessionRecordCounts>,
    /// The volumes whose dirty data exceeds their quota. Each user's temporary job files count as a
    /// volume here. The value is `true` if the excess is so large that the volume's current writers
    /// must be stopped, too.
    pub(crate) volumes_over_dirty_quota: HashMap<VolumeId, bool>,
}

/// Tracks and limits each user's use of the leader: concurrent requests, open files, locks, stored
/// replies and dirty data.
#[derive(Default)]
pub(crate) struct PerUserLimiter(Mutex<UserLimiterState>);

impl PerUserLimiter {
    pub(crate) fn state(&self) -> MutexGuard<'_, UserLimiterState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn concurrency_limits_of(&self, user: UserId) -> Arc<UserConcurrencyLimits> {
        let new = || UserConcurrencyLimits {
            request_permits: Arc::new(Semaphore::new(REQUEST_PERMITS_PER_USER)),
            lock_wait_permits: Arc::new(Semaphore::new(LOCK_WAITS_PER_USER_MAX)),
            admin_call_permits: Arc::new(Semaphore::new(RUNNING_ADMIN_CALLS_PER_USER_MAX)),
            session_open_lock: tokio::sync::Mutex::default(),
        };
        Arc::clone(
            self.state().concurrency_limits_by_user.entry(user).or_insert_with(|| Arc::new(new())),
        )
    }

    fn resource_counts_of_user(&self, user: UserId) -> SessionRecordCounts {
        self.state().session_record_counts_by_user.get(&user).copied().unwrap_or_default()
    }

    /// Refuses an operation that may add a handle or a lock, if its user has reached that limit.
    pub(crate) fn check_handle_and_lock_limits(&self, user: UserId, op: &Op) -> FsResult<()> {
        match op {
            // An unlock may add a record, too: in the middle of a range, it splits the range.
            Op::Lock { lock, .. }
                if (lock.mode, lock.first_byte, lock.last_byte)
                    != (LockMode::Unlock, 0, u64::MAX)
                    && lock.owner != APPEND_LOCK_OWNER
                    && self.resource_counts_of_user(user).lock_count >= LOCKS_PER_USER_MAX =>
            {
                Err(FsError::NoLocks)
            }
            _ if op.may_open_handle()
                && self.resource_counts_of_user(user).handle_count >= HANDLES_PER_USER_MAX =>
            {
                Err(FsError::NotPermitted("this user has too many open files".into()))
            }
            _ => Ok(()),
        }
    }

    /// Limits the mutation replies that the state machine stores per user in order to answer
    /// retries. At the limit, tells the client to retry later (`FsError::Again`).
    ///
    /// A session's oldest [`REPLY_CACHE_SLOTS_PER_SESSION_MIN`] outstanding mutations are exempt,
    /// so the session can always make progress. `sequences_past_lowest_unanswered` is this
    /// mutation's sequence number minus that of the session's oldest unanswered one.
    pub(crate) fn check_user_reply_cache_quota(
        &self,
        user: UserId,
        sequences_past_lowest_unanswered: u64,
    ) -> FsResult<()> {
        match sequences_past_lowest_unanswered >= REPLY_CACHE_SLOTS_PER_SESSION_MIN
            && self.resource_counts_of_user(user).cached_reply_count >= CACHED_REPLIES_PER_USER_MAX
        {
            true => Err(ebb_namespace::deferred(RetryReason::ReplyCacheFull)),
            false => Ok(()),
        }
    }

    pub(crate) fn is_any_volume_over_dirty_quota(&self) -> bool {
        !self.state().volumes_over_dirty_quota.is_empty()
    }

    /// Refuses new write access to a volume whose dirty data on the data nodes exceeds its quota.
    /// The usual quota check isn't enough: it counts file sizes, and a client can write to data
    /// nodes without ever reporting a new size.
    pub(crate) fn check_dirty_data_quota(&self, volume: VolumeId) -> FsResult<()> {
        match self.state().volumes_over_dirty_quota.contains_key(&limiting_quota_account_id(volume))
        {
            true => Err(FsError::QuotaExceeded),
            false => Ok(()),
        }
    }
}
