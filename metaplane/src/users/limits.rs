//! Per-user limits on the leader's resources: sessions, concurrent requests, open files, file
//! locks, stored replies, leases and dirty data (PROTOCOL R122, R123).
//!
//! Each user's handles, locks and cached replies are counted once a second, not at each request. So
//! a user can exceed these limits by as many as the user can acquire in one second.

use crate::base::ShardContext;
use crate::nodes::DataNodeManager;
use ebb_dataplane_protocol::share::is_user_within_table_fair_share;
use ebb_dataplane_protocol::{UserId, VolumeId};
use ebb_metaplane_protocol::lock::{APPEND_LOCK_OWNER, LockMode};
use ebb_metaplane_protocol::{FsError, FsResult, Op, RetryReason};
use ebb_namespace::{
    InlineDataSpaceWarning, QUOTA_OVERRUN_BYTES_MAX, SessionRecordCounts, limiting_quota_account_id,
};
use ebb_rpc::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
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
    fn try_add_session(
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
struct UserLimiterState {
    /// The semaphores that limit each user's concurrent requests. The map is bounded, because it
    /// has at most one entry for each user of the user table.
    concurrency_limits_by_user: HashMap<UserId, Arc<UserConcurrencyLimits>>,
    /// For each user, the numbers of open handles, file locks and replies stored for retries,
    /// summed over the user's sessions.
    session_record_counts_by_user: HashMap<UserId, SessionRecordCounts>,
    /// The volumes whose dirty data exceeds their quota. Each user's temporary job files count as a
    /// volume here. The value is `true` if the excess is so large that the volume's current writers
    /// must be stopped, too.
    volumes_over_dirty_quota: HashMap<VolumeId, bool>,
}

/// Tracks and limits each user's use of the leader: sessions, concurrent requests, open files,
/// locks, stored replies, leases and dirty data.
pub(crate) struct PerUserLimiter {
    context: Arc<ShardContext>,
    nodes: Arc<DataNodeManager>,
    state: Mutex<UserLimiterState>,
}

impl PerUserLimiter {
    pub(crate) fn new(context: &Arc<ShardContext>, nodes: &Arc<DataNodeManager>) -> Self {
        Self { context: Arc::clone(context), nodes: Arc::clone(nodes), state: Mutex::default() }
    }

    pub(crate) fn concurrency_limits_of(&self, user: UserId) -> Arc<UserConcurrencyLimits> {
        let new = || UserConcurrencyLimits {
            request_permits: Arc::new(Semaphore::new(REQUEST_PERMITS_PER_USER)),
            lock_wait_permits: Arc::new(Semaphore::new(LOCK_WAITS_PER_USER_MAX)),
            admin_call_permits: Arc::new(Semaphore::new(RUNNING_ADMIN_CALLS_PER_USER_MAX)),
            session_open_lock: tokio::sync::Mutex::default(),
        };
        let all = &mut self.state.lock().concurrency_limits_by_user;
        Arc::clone(all.entry(user).or_insert_with(|| Arc::new(new())))
    }

    fn resource_counts_of_user(&self, user: UserId) -> SessionRecordCounts {
        self.state.lock().session_record_counts_by_user.get(&user).copied().unwrap_or_default()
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
        !self.state.lock().volumes_over_dirty_quota.is_empty()
    }

    /// Refuses new write access to a volume whose dirty data on the data nodes exceeds its quota.
    /// The usual quota check isn't enough: it counts file sizes, and a client can write to data
    /// nodes without ever reporting a new size.
    pub(crate) fn check_dirty_data_quota(&self, volume: VolumeId) -> FsResult<()> {
        let account = limiting_quota_account_id(volume);
        match self.state.lock().volumes_over_dirty_quota.contains_key(&account) {
            true => Err(FsError::QuotaExceeded),
            false => Ok(()),
        }
    }

    /// Records how many dirty bytes the data nodes hold of each volume, to enforce quotas.
    ///
    /// If a volume has just gone far over its quota, revokes all permissions to write its open
    /// files. Clients may have obtained these permissions while the volume still had room.
    pub(crate) async fn enforce_quotas_on_dirty_bytes(
        &self,
        dirty: Vec<(VolumeId, u64)>,
    ) -> FsResult<()> {
        let mut sums: HashMap<VolumeId, u64> = HashMap::new();
        for (volume, bytes) in dirty.into_iter().filter(|(_, bytes)| *bytes > 0) {
            *sums.entry(limiting_quota_account_id(volume)).or_default() += bytes;
        }
        let mut over = self.context.voter.read_local_state(|r| {
            let over = sums.into_iter().filter_map(|(id, bytes)| {
                let is_far = r.would_be_far_over_quota(id, 0)
                    || r.is_over_quota(id, bytes.saturating_sub(QUOTA_OVERRUN_BYTES_MAX));
                (is_far || r.is_over_quota(id, bytes)).then_some((id, is_far))
            });
            over.collect::<HashMap<_, _>>()
        })?;
        let before =
            std::mem::replace(&mut self.state.lock().volumes_over_dirty_quota, over.clone());
        over.retain(|id, is_far| *is_far && before.get(id) != Some(&true));
        if over.is_empty() {
            return Ok(());
        }
        self.nodes
            .revoke_write_grants_where(|_, volume| {
                over.contains_key(&limiting_quota_account_id(volume))
            })
            .await
    }

    /// Fails if the user already has too many sessions to open another. `bound` is in the user's
    /// `UserConcurrencyLimits::session_open_lock`. A `client` that has a session opens no other.
    pub(crate) fn check_session_limit(
        &self,
        user: UserId,
        client: u128,
        bound: &mut SessionCountBound,
    ) -> FsResult<()> {
        let term = self.context.voter.leading_term().unwrap_or(0);
        let may_open = self.context.read_state(|r| {
            let (size, used) =
                (self.context.config.clients_max as usize, r.session_count()? as usize);
            let own = || {
                r.token_authenticated_sessions()
                    .map(|all| all.iter().filter(|s| s.1.user == user).count())
            };
            let has_room = |count| is_user_within_table_fair_share(size, used, used.min(count));
            Ok(r.has_session_of_client(client) || bound.try_add_session(term, has_room, own)?)
        })?;
        match may_open {
            true => Ok(()),
            false => Err(FsError::TooManyClients(
                "this user has too many sessions: end some clients, or raise the metadata servers' \
                 `clients_max`"
                    .into(),
            )),
        }
    }

    /// Returns a warning for `ebb status` if the metadata servers are running out of space for
    /// small files' content (inline data). New small files of at least one user then take the
    /// slower path through the data nodes.
    pub(crate) fn inline_data_warning(&self) -> FsResult<Option<String>> {
        let crowded = self.context.read_state(|r| r.inline_data_space_warning())?;
        let Some(InlineDataSpaceWarning { used_bytes: bytes, largest_user_and_bytes }) = crowded
        else {
            return Ok(None);
        };
        let table = self.context.user_table()?;
        let share = largest_user_and_bytes.and_then(|(user, bytes)| {
            Some(format!(", {} MiB of them for {}", bytes >> 20, table.user_by_id(user)?.name))
        });
        Ok(Some(format!(
            "the metadata servers hold {} MiB of small files that S3 doesn't have{}. Further small \
             files may go to the data nodes, which is slower. Files of jobs stay until their job \
             ends, and removed files until they are closed",
            bytes >> 20,
            share.unwrap_or_default()
        )))
    }

    /// Counts each user's handles, locks and cached replies, and limits each user's leases.
    pub(crate) fn count_usage_of_sessions(&self) -> FsResult<()> {
        let sessions = self.context.read_state(|r| r.token_authenticated_sessions())?;
        let mut records: HashMap<UserId, SessionRecordCounts> = HashMap::new();
        for (_, holder, own) in &sessions {
            let sum = records.entry(holder.user).or_default();
            sum.handle_count += own.handle_count;
            sum.lock_count += own.lock_count;
            sum.cached_reply_count += own.cached_reply_count;
        }
        self.state.lock().session_record_counts_by_user = records;
        let users: Vec<_> = sessions.iter().map(|(id, holder, _)| (*id, holder.user)).collect();
        self.context.voter.leases().enforce_user_lease_quotas(&users);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::{InodeId, SessionId};
    use ebb_metaplane_protocol::lease::RecallWatchRequest;
    use ebb_voter::leases::SharedCacheLeases;
    use futures::FutureExt;

    #[test]
    fn a_users_sessions_are_counted_only_at_the_limit_and_by_a_new_leader() {
        let (mut bound, mut scan_count) = (SessionCountBound::default(), 0);
        let mut open = |term: u64, sessions: usize| {
            let count = || {
                scan_count += 1;
                Ok(sessions)
            };
            let is_added = bound.try_add_session(term, |own| own < 1_000, count);
            (is_added.expect("counted"), scan_count)
        };
        (0..1_000).for_each(|sessions| assert_eq!(open(1, sessions), (true, 1)));
        assert_eq!(open(1, 1_000), (false, 2));
        assert_eq!(open(1, 10), (true, 3), "most sessions have ended");
        assert_eq!(open(3, 1_000), (false, 4), "another leader has opened sessions");
    }

    #[test]
    fn one_user_gets_three_quarters_of_the_leases_and_open_leases() {
        const FILES_PER_STEP: usize = 1_500;
        let (leases, files) =
            (SharedCacheLeases::default(), Vec::from_iter((2..).map(InodeId).take(FILES_PER_STEP)));
        leases.reset_if_new_leader_term(0, 1);
        // The tables have room for 60,000 leases, and these clients confirm no eviction.
        leases.set_leases_max(40_000);
        let user_of = |n| if n == 1 { UserId(1) } else { UserId(2) };
        let sessions = Vec::from_iter((1..=41).map(|n| (SessionId(n), user_of(n))));
        let watch = RecallWatchRequest { watch_call_number: 1, ..RecallWatchRequest::default() };
        let take = |session: SessionId| {
            leases.enforce_user_lease_quotas(&sessions);
            leases.answer_watch_call(session, &watch).now_or_never().expect("a new epoch");
            leases
                .grant_leases_for_file_open(session, &files, FILES_PER_STEP)
                .map_or(0, |(_, leased)| leased)
        };
        assert_eq!((2..=41).map(SessionId).map(take).sum::<usize>(), 45_000);
        assert_eq!(take(SessionId(1)), FILES_PER_STEP);
    }
}
