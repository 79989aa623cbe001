//! Limits the leader's resources for each user: requests, handles, locks, replies, leases and dirty
//! data (R122, R123). The counts and most limits are in `service/users.rs`.
//!
//! Tables that change with each request are counted once a second, not at each change. So a user
//! can exceed such a limit by what it gets in one second.

use crate::base::{StopSignal, fs_error};
use crate::service::Service;
use ebb_dataplane_protocol::share::has_capacity;
use ebb_dataplane_protocol::{InodeId, SessionId, UserId, VolumeId};
use ebb_metaplane_protocol::{Command, FsError, FsResult, Request, SessionCall};
use ebb_namespace::limits::SESSIONS_MAX;
use ebb_namespace::{CrowdedInlineTable, QUOTA_OVERRUN_BYTES_MAX, SessionRecords, quota_account};
use ebb_rpc::awake::Instant;
use std::collections::{HashMap, HashSet};
use std::time::Duration;

/// A token's session ends if it keeps a delegation for this long after the recall.
const DELEGATION_RETURN_TIMEOUT: Duration = Duration::from_secs(30);
/// Handles that one step of a scan reads.
const FILES_PER_STEP: usize = 1_000;
const USER_LIMIT_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Service {
    /// Records each volume's dirty bytes, as found by a usage scan. Revokes the write grants in a
    /// volume that has just gone far over its quota: clients may have collected many grants while
    /// the volume was empty.
    pub(super) async fn record_dirty_bytes(&self, dirty: Vec<(VolumeId, u64)>) -> FsResult<()> {
        let mut sums: HashMap<VolumeId, u64> = HashMap::new();
        for (volume, bytes) in dirty.into_iter().filter(|(_, bytes)| *bytes > 0) {
            *sums.entry(quota_account(volume)).or_default() += bytes;
        }
        let read = self.voter.peek(|_, r| {
            let over = sums.into_iter().filter_map(|(id, bytes)| {
                let is_far = r.is_far_over_quota(id, 0)
                    || r.is_over_quota(id, bytes.saturating_sub(QUOTA_OVERRUN_BYTES_MAX));
                (is_far || r.is_over_quota(id, bytes)).then_some((id, is_far))
            });
            over.collect::<HashMap<_, _>>()
        });
        let mut over = read.map_err(fs_error)?;
        let before = std::mem::replace(&mut self.users.state().volumes_over_quota, over.clone());
        over.retain(|id, is_far| *is_far && before.get(id) != Some(&true));
        let mut from = None;
        while !over.is_empty() {
            let step = self.voter.step(|_, r| r.written_files(&mut from, FILES_PER_STEP)).await;
            let files = step.map_err(fs_error)??.into_iter();
            let files = files.filter(|(_, volume)| over.contains_key(&quota_account(*volume)));
            self.revoke_write_grants(files.map(|(file, _)| file).collect()).await?;
            if from.is_none() {
                break;
            }
        }
        Ok(())
    }

    pub(super) async fn revoke_write_grants(&self, files: Vec<InodeId>) -> FsResult<()> {
        for files in files.chunks(FILES_PER_STEP) {
            self.submit_internal(Command::EndGrants(files.to_vec())).await?;
            self.wakes.notices_pending.notify_one();
        }
        Ok(())
    }

    /// Fails if the user already has too many sessions to open another. The caller must hold
    /// `UserPermits::session_open_lock`.
    pub(crate) fn check_session_limit(&self, user: UserId) -> FsResult<()> {
        let read = self.voter.peek(|_, r| -> FsResult<bool> {
            let (size, used) = (SESSIONS_MAX as usize, r.session_count()? as usize);
            let own =
                || r.token_sessions().map(|all| all.iter().filter(|s| s.1.user == user).count());
            Ok(has_capacity(size, used, used) || has_capacity(size, used, own()?))
        });
        match read.map_err(fs_error)?? {
            true => Ok(()),
            false => Err(FsError::NotPermitted("this user has too many sessions".into())),
        }
    }

    /// Returns a warning for `ebb status` if the metadata holds so much inline data that some
    /// user's further small files must go to the data nodes.
    pub(crate) fn inline_data_warning(&self) -> FsResult<Option<String>> {
        let crowded = self.voter.peek(|_, r| r.crowded_inline_table()).map_err(fs_error)??;
        let Some(CrowdedInlineTable { bytes, largest }) = crowded else { return Ok(None) };
        let table = self.user_table()?;
        let share = largest.and_then(|(user, bytes)| {
            Some(format!(", {} MiB of them for {}", bytes >> 20, table.user_of(user)?.name))
        });
        Ok(Some(format!(
            "the metadata servers hold {} MiB of small files that S3 doesn't have{}. Further small \
             files may go to the data nodes, which is slower. Files of jobs stay until their job \
             ends, and removed files until they are closed",
            bytes >> 20,
            share.unwrap_or_default()
        )))
    }

    /// Records when a delegation was first recalled, if its holder is a token's session.
    pub(crate) fn note_recall(&self, holder: SessionId, dir: InodeId) {
        if holder.is_of_token()
            && let Ok(Ok(Some(stamp))) = self.voter.peek(|_, r| r.stamp_of(holder, dir))
        {
            let recalled = &mut self.users.state().recalled_delegations;
            if recalled.get(&(holder, dir)).is_none_or(|(known, _)| *known != stamp) {
                recalled.insert((holder, dir), (stamp, Instant::now()));
            }
        }
    }

    /// The leader's loop that counts each user's handles, locks and replies, and ends sessions that
    /// ignore the recall of a delegation.
    pub(crate) async fn run_user_limits(&self, stop: StopSignal) {
        while !stop.sleep(USER_LIMIT_POLL_INTERVAL).await {
            if let Err(e) = self.check_users().await {
                tracing::debug!(error = %e, "counting what users hold failed");
            }
        }
    }

    async fn check_users(&self) -> FsResult<()> {
        let table = self.user_table()?;
        if table.version == 0 {
            return Ok(());
        }
        let sessions = self.voter.peek(|_, r| r.token_sessions()).map_err(fs_error)??;
        let mut records: HashMap<UserId, SessionRecords> = HashMap::new();
        for (_, holder, own) in &sessions {
            let sum = records.entry(holder.user).or_default();
            sum.handles += own.handles;
            sum.locks += own.locks;
            sum.replies += own.replies;
        }
        self.users.state().record_counts_by_user = records;
        let users: Vec<_> = sessions.iter().map(|(id, holder, _)| (*id, holder.user)).collect();
        self.voter.leases().enforce_user_shares(&users);
        for session in self.overdue_delegation_holders()? {
            tracing::warn!(%session, "the session ends, because it doesn't return a delegation");
            let close = Request::Session(SessionCall::Close(session));
            match self.shard.is_first() {
                true => self.end_sessions(vec![session]).await?,
                false => drop(self.request_shard(0, &close, USER_LIMIT_POLL_INTERVAL).await?),
            }
        }
        Ok(())
    }

    /// Repeats the recalls of delegations, and returns the sessions that have ignored one for too
    /// long.
    fn overdue_delegation_holders(&self) -> FsResult<HashSet<SessionId>> {
        let read = self.voter.peek(|_, r| {
            let recalled = &mut self.users.state().recalled_delegations;
            recalled
                .retain(|(holder, dir), (stamp, _)| r.stamp_of(*holder, *dir) == Ok(Some(*stamp)));
            // Repeats each recall, because the reply that carried the first recall may have been
            // lost.
            recalled
                .keys()
                .for_each(|(holder, dir)| _ = self.voter.leases().recall_delegation(*holder, *dir));
            let late = recalled
                .iter()
                .filter(|(_, (_, since))| since.elapsed() >= DELEGATION_RETURN_TIMEOUT);
            late.map(|((holder, _), _)| *holder).collect()
        });
        read.map_err(fs_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_metaplane_protocol::lease::Watch;
    use ebb_voter::leases::SharedLeases;

    #[test]
    fn one_user_gets_three_quarters_of_the_leases_and_open_leases() {
        const FILES_PER_STEP: usize = 50_000;
        let (leases, files) =
            (SharedLeases::default(), Vec::from_iter((2..).map(InodeId).take(FILES_PER_STEP)));
        leases.lead(0, 1);
        let user_of = |n| if n == 1 { UserId(1) } else { UserId(2) };
        let sessions = Vec::from_iter((1..=41).map(|n| (SessionId(n), user_of(n))));
        let watch = Watch { call_number: 1, ..Watch::default() };
        let take = |session: SessionId| {
            leases.enforce_user_shares(&sessions);
            leases.watch(session, &watch);
            leases.grant_open(session, &files, FILES_PER_STEP).map_or(0, |(_, leased)| leased)
        };
        assert_eq!((2..=41).map(SessionId).map(take).sum::<usize>(), 1_500_000);
        assert_eq!(take(SessionId(1)), FILES_PER_STEP);
    }
}
