//! Recalls the directory delegations that block other requests, and waits for their return
//! (PROTOCOL R49). Only the state machine records which session holds a delegation.
//! `server/batch.rs` chooses which directories are delegated.

use super::NO_SESSION;
use super::backoff::DelegationBackoff;
use super::recall_timers::RecallTimers;
use crate::base::{ShardContext, retry_later_error};
use crate::flush::REQUESTED_FLUSH_STALL_TIMEOUT;
use ebb_dataplane_protocol::{InodeId, SessionId, VolumeId};
use ebb_metaplane_protocol::batch::{ALL_DELEGATED_DIRS_WILDCARD, ChangeBatch};
use ebb_metaplane_protocol::lease::CACHE_LEASE_DURATION;
use ebb_metaplane_protocol::{FsError, FsResult, Op, RetryReason};
use ebb_namespace::{LookupWithoutS3Result, StateReader};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum time for which the leader holds a request while it waits for a recalled delegation to be
/// returned.
const DELEGATION_RETURN_WAIT_MAX: Duration = Duration::from_secs(2);
/// Longest pause between two checks whether a delegation was returned.
const DELEGATION_POLL_INTERVAL_MAX: Duration = Duration::from_millis(10);
/// After a delegation was recalled for another session, the directory isn't delegated again for
/// this long.
const REDELEGATION_HOLD_OFF_TIME: Duration = Duration::from_secs(10);

/// Polls `is_over` until it returns true. Returns `false` if `timeout` ends first.
async fn wait_until(timeout: Duration, is_over: impl Fn() -> FsResult<bool>) -> FsResult<bool> {
    let (end, mut pause) = (Instant::now() + timeout, Duration::from_millis(1));
    while !is_over()? {
        if Instant::now() >= end {
            return Ok(false);
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(DELEGATION_POLL_INTERVAL_MAX);
    }
    Ok(true)
}

/// Recalls the delegations of one metadata shard.
pub(crate) struct Delegations {
    context: Arc<ShardContext>,
    pub(crate) backoff: DelegationBackoff,
    pub(crate) recall_timers: RecallTimers,
}

impl Delegations {
    pub(crate) fn new(context: &Arc<ShardContext>) -> Self {
        Self {
            context: Arc::clone(context),
            backoff: DelegationBackoff::default(),
            recall_timers: RecallTimers::new(context),
        }
    }

    /// Checks a batch of directory changes that a client queued in an earlier session, which has
    /// since ended. If the affected directories are delegated by now, recalls these delegations and
    /// fails with `Again`. Otherwise returns whether the batch may change anything.
    pub(crate) fn recall_dirs_for_ended_session(
        &self,
        session: SessionId,
        batch: &ChangeBatch,
    ) -> FsResult<bool> {
        let awaited = self
            .context
            .voter
            .read_local_state(|r| r.dirs_to_recall_for_ended_session(session, batch))?;
        if let Err(e) = &awaited
            && let Some(RetryReason::QuotaHeldByDelegations(account)) = e.retry_reason()
        {
            self.recall_delegations_in_volume(account)?;
        }
        let Some(dirs) = awaited? else { return Ok(false) };
        dirs.iter()
            .try_for_each(|dir| self.recall_dir_delegation(*dir, NO_SESSION, session).map(drop))?;
        match dirs.is_empty() {
            true => Ok(true),
            false => Err(ebb_namespace::deferred(RetryReason::DirDelegated)),
        }
    }

    /// Recalls the open leases on the files that `batch` removes (R59). Used for changes that a
    /// client queued in a session which has since ended.
    ///
    /// An open lease lets a client open a file for reading without a Raft log entry. After the
    /// recall, a client that still has the file open records its open in the log, so the state
    /// machine keeps the file. A client that doesn't answer delays the batch for
    /// `DELEGATION_RETURN_WAIT_MAX` at most.
    pub(crate) async fn recall_open_leases_of_removed_files(
        &self,
        batch: &ChangeBatch,
    ) -> FsResult<()> {
        let files = self.context.voter.read_local_state(|r| r.files_removed_by_batch(batch))?;
        let are_returned = || {
            Ok(self.context.voter.leases().recall_and_list_deletable_files(&files).len()
                == files.len())
        };
        wait_until(DELEGATION_RETURN_WAIT_MAX, are_returned).await.map(drop)
    }

    /// Recalls the delegation of `dir` if another session holds it, and waits until the holder has
    /// returned it. After that, `session` may read the directory. Fails with `Again` after
    /// `DELEGATION_RETURN_WAIT_MAX`.
    pub(super) async fn recall_delegation_for_read(
        &self,
        session: SessionId,
        dir: InodeId,
    ) -> FsResult<()> {
        let is_over = || Ok(self.recall_dir_delegation(dir, session, session)?.is_none());
        match wait_until(DELEGATION_RETURN_WAIT_MAX, is_over).await? {
            true => Ok(()),
            false => Err(ebb_namespace::deferred(RetryReason::DirDelegated)),
        }
    }

    /// Recalls the delegations of `dirs` before a `stat` of these directories. The caller must
    /// already have recalled any delegation of their parent directory.
    ///
    /// Waits only for holders whose cache lease is still valid, and for `CACHE_LEASE_DURATION` at
    /// most. So a dead holder doesn't block `ls -l` in the parent. At worst, `stat` then shows
    /// outdated timestamps.
    pub(super) async fn recall_delegations_for_stat(
        &self,
        session: SessionId,
        dirs: &[InodeId],
    ) -> FsResult<()> {
        let is_over = || {
            let answers =
                |dir| Ok(self.recall_dir_delegation(dir, session, session)? == Some(true));
            dirs.iter().try_fold(true, |is_over, dir| answers(*dir).map(|yes| is_over && !yes))
        };
        // A request without a session doesn't wait for the delegations to be returned, because the
        // request may come from the very client that holds them.
        if session == NO_SESSION {
            Ok(())
        } else {
            wait_until(CACHE_LEASE_DURATION, is_over).await.map(drop)
        }
    }

    /// Recalls the delegations that an operation of `session` waits for.
    pub(crate) fn recall_delegations_blocking_op(
        &self,
        session: SessionId,
        op: &Op,
    ) -> FsResult<()> {
        if let Op::Batch(batch) = op {
            return self.recall_dirs_for_ended_session(session, batch).map(drop);
        }
        let touches = op.effects();
        // Recalls other sessions' delegations of the directories that the operation touches. A
        // directory that is removed, or whose `user.ebb.*` settings change, is recalled even from
        // the requesting session.
        for place in touches.affected_names() {
            self.recall_dir_delegation(place.dir, session, session)?;
            let ends = touches.unlinked_name() == Some(place);
            if (ends || touches.is_rename())
                && let Ok(LookupWithoutS3Result::Found { attr, .. }) =
                    self.context.read_state(|r| r.lookup_without_s3(place.dir, place.name))
            {
                self.recall_dir_delegation(
                    attr.inode,
                    if ends { NO_SESSION } else { session },
                    session,
                )?;
            }
        }
        if let Some(inode) = touches.target_inode {
            let covering =
                self.context.read_state(|r| r.delegated_dir_blocking_inode_id(inode, session))?;
            self.recall_dir_delegation(covering.unwrap_or(inode), NO_SESSION, session)?;
        }
        Ok(())
    }

    /// Recalls the delegation of `dir`, unless `exempt_session` holds it.
    ///
    /// `asker` is the session whose request caused the recall. If `asker` isn't the holder, the
    /// directory isn't delegated again for a while.
    ///
    /// Returns `None` if there is nothing to recall. Otherwise returns whether the holder's cache
    /// lease is still valid, that is, whether the holder can be expected to answer.
    pub(crate) fn recall_dir_delegation(
        &self,
        dir: InodeId,
        exempt_session: SessionId,
        asker: SessionId,
    ) -> FsResult<Option<bool>> {
        let holder =
            self.context.read_state(|r| r.delegation_holder_by_id_except(dir, exempt_session))?;
        Ok(holder.map(|holder| {
            if holder != asker {
                self.backoff.back_off_dir_for(dir, REDELEGATION_HOLD_OFF_TIME);
                self.recall_timers.start_timer(holder, dir);
            }
            self.context.voter.leases().recall_delegation(holder, dir)
        }))
    }

    /// Recalls the delegations that may cover the inode or its subtree. To be safe, this recalls
    /// all delegations in the inode's volume.
    ///
    /// Returns the sessions that hold them, each with its current delegation epoch. The caller can
    /// compare that epoch later, to see whether the session has returned its delegations.
    pub(crate) fn recall_delegations_of_subtree(
        &self,
        inode: InodeId,
    ) -> FsResult<Vec<(SessionId, u64)>> {
        let volume = |r: StateReader<'_>| r.volume_of_inode(inode).unwrap_or(VolumeId::NONE);
        self.recall_delegations_in_volume(self.context.voter.read_local_state(volume)?)
    }

    /// Recalls all delegations in a volume. That also frees the part of the volume's quota of names
    /// that each holder reserves (R152).
    pub(crate) fn recall_delegations_in_volume(
        &self,
        volume: VolumeId,
    ) -> FsResult<Vec<(SessionId, u64)>> {
        let holders = self.context.read_state(|r| r.delegation_holders_and_epochs(volume))?;
        for (holder, _) in &holders {
            self.recall_timers.start_timer(*holder, ALL_DELEGATED_DIRS_WILDCARD);
            self.context.voter.leases().recall_delegation(*holder, ALL_DELEGATED_DIRS_WILDCARD);
        }
        Ok(holders)
    }

    /// Waits until clients have sent the changes that they have queued for the inode or its
    /// subtree. To make them send, recalls all delegations in the inode's volume. Doesn't wait for
    /// a client whose cache lease has ended, unless this leader has just begun to serve (R164).
    /// Fails with `Again` if changes are still missing after `REQUESTED_FLUSH_STALL_TIMEOUT`.
    pub(crate) async fn wait_for_queued_changes(&self, inode: InodeId) -> FsResult<()> {
        self.wait_for_queued_changes_before_reply(inode, NO_SESSION).await
    }

    /// Like [`Self::wait_for_queued_changes`], while the leader holds its reply to a mutation of
    /// `caller` (R229).
    ///
    /// Until that reply, the caller's reply cache can only grow, and a full cache blocks the
    /// caller's own change batches. So this function waits only briefly for the caller. It fails if
    /// the caller and another holder both have full caches, because each may wait for the other.
    pub(crate) async fn wait_for_queued_changes_before_reply(
        &self,
        inode: InodeId,
        caller: SessionId,
    ) -> FsResult<()> {
        let (holders, begun) = (self.recall_delegations_of_subtree(inode)?, Instant::now());
        let leases = self.context.voter.leases();
        let is_awaited = |holder: SessionId, delegation_epoch: u64| {
            let now = self
                .context
                .read_state(|r| r.delegation_epoch_if_held(holder, ALL_DELEGATED_DIRS_WILDCARD));
            now == Ok(Some(delegation_epoch))
                && (leases.recall_delegation(holder, ALL_DELEGATED_DIRS_WILDCARD)
                    || leases.is_in_reconnect_grace_period())
                && (holder != caller || begun.elapsed() < DELEGATION_RETURN_WAIT_MAX)
        };
        let is_blocked = |session| self.context.read_state(|r| r.is_reply_cache_full(session));
        let term = self.context.voter.leading_term();
        let are_returned = || {
            self.context.check_still_leader(term)?;
            let mut have_all_returned = true;
            for (holder, _) in holders.iter().filter(|(holder, epoch)| is_awaited(*holder, *epoch))
            {
                if *holder != caller && is_blocked(caller)? && is_blocked(*holder)? {
                    let why = "the change is made, but another client can't send its own changes";
                    return Err(FsError::Io(why.into()));
                }
                have_all_returned = false;
            }
            Ok(have_all_returned)
        };
        match wait_until(REQUESTED_FLUSH_STALL_TIMEOUT, are_returned).await? {
            true => Ok(()),
            false => Err(retry_later_error("a client is still sending its changes")),
        }
    }
}
