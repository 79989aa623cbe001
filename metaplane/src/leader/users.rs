//! Limits the leader's resources for each user: requests, handles, locks, cached replies, leases
//! and dirty data (R122, R123). The counts and most limits are in `service/users.rs`.
//!
//! Each user's handles, locks and cached replies are counted once a second, not at each request. So
//! a user can exceed these limits by as many as the user can acquire in one second.

use crate::base::{StopSignal, fs_error};
use crate::service::MetadataShardService;
use crate::service::users::SessionCountBound;
use ebb_dataplane_protocol::share::is_user_within_table_fair_share;
use ebb_dataplane_protocol::{BucketId, InodeId, UserId, VolumeId};
use ebb_metaplane_protocol::{Command, FsError, FsResult, Request, SessionCall};
use ebb_namespace::{
    InlineDataSpaceWarning, QUOTA_OVERRUN_BYTES_MAX, SessionRecordCounts, limiting_quota_account_id,
};
use std::collections::HashMap;
use std::time::Duration;

/// Batch size for revoking clients' permission to write files. One read of the state machine
/// examines at most this many open handles. One Raft command names at most this many files.
const GRANT_REVOCATION_BATCH_FILES: usize = 1_000;
const USER_LIMIT_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl MetadataShardService {
    /// Records how many dirty bytes the data nodes hold of each volume, to enforce quotas.
    ///
    /// If a volume has just gone far over its quota, revokes all permissions to write its open
    /// files. Clients may have obtained these permissions while the volume still had room.
    pub(super) async fn enforce_quotas_on_dirty_bytes(
        &self,
        dirty: Vec<(VolumeId, u64)>,
    ) -> FsResult<()> {
        let mut sums: HashMap<VolumeId, u64> = HashMap::new();
        for (volume, bytes) in dirty.into_iter().filter(|(_, bytes)| *bytes > 0) {
            *sums.entry(limiting_quota_account_id(volume)).or_default() += bytes;
        }
        let read = self.voter.read_local_state(|_, r| {
            let over = sums.into_iter().filter_map(|(id, bytes)| {
                let is_far = r.would_be_far_over_quota(id, 0)
                    || r.is_over_quota(id, bytes.saturating_sub(QUOTA_OVERRUN_BYTES_MAX));
                (is_far || r.is_over_quota(id, bytes)).then_some((id, is_far))
            });
            over.collect::<HashMap<_, _>>()
        });
        let mut over = read.map_err(fs_error)?;
        let before = std::mem::replace(
            &mut self.user_limiter.state().volumes_over_dirty_quota,
            over.clone(),
        );
        over.retain(|id, is_far| *is_far && before.get(id) != Some(&true));
        if over.is_empty() {
            return Ok(());
        }
        self.revoke_write_grants_where(|_, volume| {
            over.contains_key(&limiting_quota_account_id(volume))
        })
        .await
    }

    /// Revokes the write grants of each open file for whose bucket and volume `selects` is true.
    pub(super) async fn revoke_write_grants_where(
        &self,
        selects: impl Fn(BucketId, VolumeId) -> bool,
    ) -> FsResult<()> {
        let mut from = None;
        loop {
            let step = self.voter.read_local_state_then_yield(|_, r| {
                r.scan_files_open_for_write(&mut from, GRANT_REVOCATION_BATCH_FILES)
            });
            let mut files = step.await.map_err(fs_error)??;
            files.retain(|(_, bucket, volume)| selects(*bucket, *volume));
            self.revoke_write_grants(files.into_iter().map(|(file, ..)| file).collect()).await?;
            if from.is_none() {
                return Ok(());
            }
        }
    }

    pub(super) async fn revoke_write_grants(&self, files: Vec<InodeId>) -> FsResult<()> {
        for files in files.chunks(GRANT_REVOCATION_BATCH_FILES) {
            self.submit_server_command(Command::EndGrants(files.to_vec())).await?;
            self.loop_wakeups.notifications_to_nodes_pending.notify_one();
        }
        Ok(())
    }

    /// Fails if the user already has too many sessions to open another. `bound` is in the user's
    /// `UserConcurrencyLimits::session_open_lock`. A `client` that has a session opens no other.
    pub(crate) fn check_session_limit(
        &self,
        user: UserId,
        client: u128,
        bound: &mut SessionCountBound,
    ) -> FsResult<()> {
        let term = self.voter.leading_term().unwrap_or(0);
        let read = self.voter.read_local_state(|_, r| -> FsResult<bool> {
            let (size, used) = (self.config.clients_max as usize, r.session_count()? as usize);
            let own = || {
                r.token_authenticated_sessions()
                    .map(|all| all.iter().filter(|s| s.1.user == user).count())
            };
            let has_room = |count| is_user_within_table_fair_share(size, used, used.min(count));
            Ok(r.has_session_of_client(client) || bound.try_add_session(term, has_room, own)?)
        });
        match read.map_err(fs_error)?? {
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
        let crowded = self
            .voter
            .read_local_state(|_, r| r.inline_data_space_warning())
            .map_err(fs_error)??;
        let Some(InlineDataSpaceWarning { used_bytes: bytes, largest_user_and_bytes }) = crowded
        else {
            return Ok(None);
        };
        let table = self.user_table()?;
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

    /// The leader's loop that enforces per-user limits. It counts each user's open handles, locks,
    /// and replies cached for retries. It also ends sessions that ignore the recall of a
    /// delegation.
    pub(crate) async fn run_user_limit_enforcement(&self, stop: StopSignal) {
        while !stop.is_stopped_after_sleep(USER_LIMIT_POLL_INTERVAL).await {
            if let Err(e) = self.enforce_user_limits().await {
                tracing::debug!(error = %e, "counting what users hold failed");
            }
        }
    }

    async fn enforce_user_limits(&self) -> FsResult<()> {
        let table = self.user_table()?;
        if table.version == 0 {
            return Ok(());
        }
        let sessions = self
            .voter
            .read_local_state(|_, r| r.token_authenticated_sessions())
            .map_err(fs_error)??;
        let mut records: HashMap<UserId, SessionRecordCounts> = HashMap::new();
        for (_, holder, own) in &sessions {
            let sum = records.entry(holder.user).or_default();
            sum.handle_count += own.handle_count;
            sum.lock_count += own.lock_count;
            sum.cached_reply_count += own.cached_reply_count;
        }
        self.user_limiter.state().session_record_counts_by_user = records;
        let users: Vec<_> = sessions.iter().map(|(id, holder, _)| (*id, holder.user)).collect();
        self.voter.leases().enforce_user_lease_quotas(&users);
        let is_node_silent =
            self.flusher.may_writes_wait() && !self.nodes.liveness.has_space_pressure();
        for session in self.clients.delegations.recall_timers.overdue_holders(is_node_silent)? {
            tracing::warn!(%session, "the session ends, because it doesn't return a delegation");
            let close = Request::Session(SessionCall::Close(session));
            match self.shard.is_first_shard() {
                true => self.clients.sessions.end_sessions(vec![session]).await?,
                false => drop(
                    self.send_request_to_shard_leader(0, &close, USER_LIMIT_POLL_INTERVAL).await?,
                ),
            }
        }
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
