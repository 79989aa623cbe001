//! The leader's part of delegations (PROTOCOL R49): which directories a batch gets, and the recalls
//! for calls that wait. Only the state machine records which session has a directory.

use crate::base::fs_error;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::{InodeId, SessionId, VolumeId};
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATED_DIRS_WILDCARD, BatchOutcome, BatchReply, CHANGE_BATCH_BYTES_MAX, ChangeBatch,
    DelegatedChangeKind, TOKEN_USER_BATCH_BYTES_MAX,
};
use ebb_metaplane_protocol::lease::CACHE_LEASE_DURATION;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, Op};
use ebb_namespace::LocalLookupResult;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum time for which the leader holds a request while it waits for a recalled delegation to be
/// returned.
const DELEGATION_RETURN_WAIT_MAX: Duration = Duration::from_secs(2);
/// Longest pause between two checks whether a delegation was returned.
const DELEGATION_RETURN_POLL_DELAY_MAX: Duration = Duration::from_millis(10);
/// A directory that another session has waited for is not delegated for this time.
const REDELEGATION_HOLD_OFF_TIME: Duration = Duration::from_secs(10);

/// The session id that marks a request as having no session.
const NO_SESSION: SessionId = SessionId(0);

/// Polls `is_over` until it returns true. Returns `false` if `timeout` ends first.
async fn wait_until(timeout: Duration, is_over: impl Fn() -> FsResult<bool>) -> FsResult<bool> {
    let (end, mut pause) = (Instant::now() + timeout, Duration::from_millis(1));
    while !is_over()? {
        if Instant::now() >= end {
            return Ok(false);
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(DELEGATION_RETURN_POLL_DELAY_MAX);
    }
    Ok(true)
}

impl MetadataShardService {
    /// Prepares a client's batch of changes for the Raft log: recalls the delegations that the
    /// batch must wait for, and chooses which of the requested directories are delegated to the
    /// client.
    pub(super) async fn prepare_change_batch_for_log(
        self: &Arc<Self>,
        session: SessionId,
        batch: &mut ChangeBatch,
    ) -> FsResult<()> {
        self.begin_grace_for_returned_inodes(session, batch)?;
        batch.must_recall_all_delegations =
            self.check_disk_has_space().is_err() || self.bucket_manager.ownership.is_lost();
        let may_change = match batch.is_from_ended_session(session) {
            true => self.recall_for_ended_session_batch(session, batch)?,
            false => !matches!(
                self.voter.read_local_state(
                    |_, r| r.delegation_epoch_if_held(session, ALL_DELEGATED_DIRS_WILDCARD)
                ),
                Ok(Ok(None))
            ),
        };
        if may_change && batch.is_from_ended_session(session) {
            self.recall_open_leases_of_removed_files(batch).await?;
        }
        if !may_change {
            // The state machine would apply no change, so the log needn't store the changes' bytes.
            batch.changes.dedup_by_key(|change| change.dir);
            for change in batch.changes.iter_mut().filter(|change| !change.is_delegation_return()) {
                // A placeholder: a symbolic link without a target, which the state machine reports
                // as dropped.
                let (name, at, stat, inline_data) = Default::default();
                change.kind = DelegatedChangeKind::Make {
                    name,
                    at,
                    kind: FileKind::Symlink,
                    stat,
                    inline_data,
                };
            }
        }
        // The holder of a delegation sends no lookups in the directories where it creates names. So
        // only this refresh finds the names that other programs create under those prefixes in S3.
        let makes = batch
            .changes
            .iter()
            .filter(|change| matches!(change.kind, DelegatedChangeKind::Make { .. }));
        for dir in BTreeSet::from_iter(makes.map(|change| change.dir)) {
            if matches!(
                self.voter.read_local_state(|_, r| r.delegation_epoch_if_held(session, dir)),
                Ok(Ok(Some(_)))
            ) {
                self.bucket_manager.revalidate_dir_in_background(dir);
            }
        }
        let Some(&first) = batch.delegation_request.dirs.first() else { return Ok(()) };
        let is_free = |dir| !self.delegation_backoff.is_dir_backed_off(dir);
        if is_free(first) {
            // An error is ignored: the client then gets the known names, as it would from a
            // listing.
            let _ = self.bucket_manager.revalidate_dir_if_due(first, None).await;
        }
        let chosen = self.voter.read_local_state(|_, r| {
            r.choose_delegations(session, &batch.delegation_request, is_free)
        });
        let is_fresh = |dir: &InodeId| match *dir == first {
            true => self.bucket_manager.has_no_short_revalidation_interval(first),
            false => self.bucket_manager.is_metadata_fresh_for_prefetch(*dir, true),
        };
        batch.delegation_request.dirs =
            chosen.into_iter().flatten().flatten().take_while(is_fresh).collect();
        Ok(())
    }

    /// Gives a grace period to the inodes that the holder's kernel may use after the batch has
    /// returned their directories (R171). Takes them out of the batch.
    fn begin_grace_for_returned_inodes(
        &self,
        session: SessionId,
        batch: &mut ChangeBatch,
    ) -> FsResult<()> {
        let bytes_max = if session.is_token_authenticated() {
            TOKEN_USER_BATCH_BYTES_MAX
        } else {
            CHANGE_BATCH_BYTES_MAX
        };
        let inodes = Vec::from_iter(batch.kernel_cached_inodes(bytes_max));
        for change in &mut batch.changes {
            if let DelegatedChangeKind::Return { kernel_cached_inodes } = &mut change.kind {
                kernel_cached_inodes.clear();
            }
        }
        if !inodes.is_empty() {
            // A client must not delay changes of inodes that it has no right to.
            let own =
                self.voter.read_local_state(|_, r| r.filter_inodes_delegated_to(session, &inodes));
            self.voter.leases().begin_kernel_cache_grace(session, &own.map_err(fs_error)??);
        }
        Ok(())
    }

    /// Recalls the delegations that a late batch (one queued in an earlier session) must wait for,
    /// and fails with `Again` until they are returned. Returns `false` if the batch will change
    /// nothing.
    fn recall_for_ended_session_batch(
        &self,
        session: SessionId,
        batch: &ChangeBatch,
    ) -> FsResult<bool> {
        let awaited = self
            .voter
            .read_local_state(|_, r| r.dirs_to_recall_for_ended_session(session, batch))
            .map_err(fs_error)?;
        if let Err(FsError::Again { why, .. }) = &awaited {
            self.recall_delegations_to_free_quota(why)?;
        }
        let Some(dirs) = awaited? else { return Ok(false) };
        dirs.iter()
            .try_for_each(|dir| self.recall_dir_delegation(*dir, NO_SESSION, session).map(drop))?;
        match dirs.is_empty() {
            true => Ok(true),
            false => Err(ebb_namespace::retry_later_error(
                ebb_namespace::why::RETRY_REASON_DIR_DELEGATED,
            )),
        }
    }

    /// Recalls the open leases of the files that a late batch removes (R59). A client that has such
    /// a file open gets a handle, so that the state machine keeps the file. A silent client delays
    /// the batch only for a moment.
    async fn recall_open_leases_of_removed_files(&self, batch: &ChangeBatch) -> FsResult<()> {
        let files = self
            .voter
            .read_local_state(|_, r| r.files_removed_by_batch(batch))
            .map_err(fs_error)?;
        let are_returned =
            || Ok(self.voter.leases().recall_open_leases(&files).len() == files.len());
        wait_until(DELEGATION_RETURN_WAIT_MAX, are_returned).await.map(drop)
    }

    /// Builds the reply to a batch of changes. The listings of the newly delegated directories are
    /// read now, because the reply that the state machine remembers doesn't include them.
    pub(super) fn build_batch_reply(
        &self,
        session: SessionId,
        outcome: BatchOutcome,
    ) -> BatchReply {
        let listing = |dir: &InodeId| {
            self.voter.read_local_state(|_, r| r.list_delegated_dir(session, *dir)).ok()?.ok()?
        };
        BatchReply {
            listings: outcome.delegated_dirs.iter().filter_map(listing).collect(),
            outcome,
            leader_time: ebb_voter::raft::clock::now(),
            is_s3_delete_denied: self.bucket_manager.probed_s3_capabilities().delete_denied,
            is_memory_node_space_low: self.flusher.is_memory_node_space_low(),
        }
    }

    /// Recalls the delegation of `dir` from any other session, and returns when it is back. Then
    /// `session` may read the directory.
    pub(super) async fn recall_delegation_for_read(
        &self,
        session: SessionId,
        dir: InodeId,
    ) -> FsResult<()> {
        let is_over = || Ok(self.recall_dir_delegation(dir, session, session)?.is_none());
        match wait_until(DELEGATION_RETURN_WAIT_MAX, is_over).await? {
            true => Ok(()),
            false => Err(ebb_namespace::retry_later_error(
                ebb_namespace::why::RETRY_REASON_DIR_DELEGATED,
            )),
        }
    }

    /// Recalls delegations before a `stat` of directories whose parent is not delegated. Waits only
    /// for live holders, and for one lease at most. Only the directories' times may be outdated, so
    /// a dead holder doesn't block `ls -l` in the parent.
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
        // A call without a session doesn't wait, because it may come from the holder itself.
        if session == NO_SESSION {
            Ok(())
        } else {
            wait_until(CACHE_LEASE_DURATION, is_over).await.map(drop)
        }
    }

    /// Recalls the delegations that an operation of `session` waits for.
    pub(super) fn recall_delegations_blocking_op(
        &self,
        session: SessionId,
        op: &Op,
    ) -> FsResult<()> {
        if let Op::Batch(batch) = op {
            return self.recall_for_ended_session_batch(session, batch).map(drop);
        }
        let touches = op.effects();
        // A directory that is removed, or gets a policy, must be delegated to no session.
        for place in touches.affected_names() {
            self.recall_dir_delegation(place.dir, session, session)?;
            let ends = touches.unlinked_name() == Some(place);
            if (ends || touches.is_rename())
                && let Ok(Ok(LocalLookupResult::Found { attr, .. })) =
                    self.voter.read_local_state(|_, r| r.lookup_without_s3(place.dir, place.name))
            {
                self.recall_dir_delegation(
                    attr.inode,
                    if ends { NO_SESSION } else { session },
                    session,
                )?;
            }
        }
        if let Some(inode) = touches.target_inode {
            let covering = self
                .voter
                .read_local_state(|_, r| r.conflicting_delegated_dir_by_id(inode, session))
                .map_err(fs_error)??;
            self.recall_dir_delegation(covering.unwrap_or(inode), NO_SESSION, session)?;
        }
        Ok(())
    }

    /// Recalls the delegation of `dir` on behalf of the session `asker`, unless the session
    /// `besides` holds that delegation. Returns whether the holder has a live lease, or `None` if
    /// there is nothing to recall.
    pub(crate) fn recall_dir_delegation(
        &self,
        dir: InodeId,
        exempt_session: SessionId,
        asker: SessionId,
    ) -> FsResult<Option<bool>> {
        let holder = self
            .voter
            .read_local_state(|_, r| r.other_holder_of_dir_delegation(dir, exempt_session));
        Ok(holder.map_err(fs_error)??.map(|holder| {
            if holder != asker {
                self.delegation_backoff.back_off_dir_for(dir, REDELEGATION_HOLD_OFF_TIME);
                self.start_delegation_recall_timer(holder, dir);
            }
            self.voter.leases().recall_delegation(holder, dir)
        }))
    }

    /// Recalls all delegations that may cover an inode or its subtree. Returns the holding
    /// sessions, each with the stamp that identifies its delegation.
    pub(crate) fn recall_delegations_of_subtree(
        &self,
        inode: InodeId,
    ) -> FsResult<Vec<(SessionId, u64)>> {
        let volume =
            |r: ebb_namespace::StateReader<'_>| r.volume_of_inode(inode).unwrap_or(VolumeId::NONE);
        self.recall_delegations_in_volume(
            self.voter.read_local_state(|_, r| volume(r)).map_err(fs_error)?,
        )
    }

    /// If the reason `why` says that a change waits because delegations have reserved the rest of a
    /// quota of names, recalls those delegations (R152).
    pub(super) fn recall_delegations_to_free_quota(&self, why: &str) -> FsResult<()> {
        match why
            .strip_prefix(ebb_namespace::why::RETRY_REASON_QUOTA_RESERVED)
            .and_then(|id| id.parse().ok())
        {
            Some(account) => self.recall_delegations_in_volume(VolumeId(account)).map(drop),
            None => Ok(()),
        }
    }

    fn recall_delegations_in_volume(&self, volume: VolumeId) -> FsResult<Vec<(SessionId, u64)>> {
        let holders = self
            .voter
            .read_local_state(|_, r| r.delegation_holders_and_epochs(volume))
            .map_err(fs_error)??;
        for (holder, _) in &holders {
            self.start_delegation_recall_timer(*holder, ALL_DELEGATED_DIRS_WILDCARD);
            self.voter.leases().recall_delegation(*holder, ALL_DELEGATED_DIRS_WILDCARD);
        }
        Ok(holders)
    }

    /// Like [`Self::recall_delegations_of_subtree`], and waits until the holders have sent their queued changes. It
    /// doesn't wait for a client without a lease.
    pub(crate) async fn wait_for_queued_changes(&self, inode: InodeId) -> FsResult<()> {
        let holders = self.recall_delegations_of_subtree(inode)?;
        let is_coming = |(holder, delegation_epoch): &(SessionId, u64)| {
            let now = self.voter.read_local_state(|_, r| {
                r.delegation_epoch_if_held(*holder, ALL_DELEGATED_DIRS_WILDCARD)
            });
            matches!(now, Ok(Ok(Some(now))) if now == *delegation_epoch)
                && self.voter.leases().recall_delegation(*holder, ALL_DELEGATED_DIRS_WILDCARD)
        };
        wait_until(DELEGATION_RETURN_WAIT_MAX, || Ok(!holders.iter().any(is_coming)))
            .await
            .map(drop)
    }
}
