//! The leader's part of delegations (PROTOCOL R49): which directories a batch gets, and the recalls
//! for calls that wait. Only the state machine records which session has a directory.

use crate::base::fs_error;
use crate::service::Service;
use ebb_dataplane_protocol::{InodeId, SessionId, VolumeId};
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATIONS, BATCH_BYTES_MAX, Batch, BatchOutcome, BatchReply, ChangeKind,
    TOKEN_BATCH_BYTES_MAX,
};
use ebb_metaplane_protocol::lease::CACHE_LEASE_DURATION;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, Op};
use ebb_namespace::LookupState;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum time for which the leader holds a request while it waits for a recalled delegation to be
/// returned.
const RETURN_WAIT_MAX: Duration = Duration::from_secs(2);
/// Longest pause between two checks whether a delegation was returned.
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// A directory that another session has waited for is not delegated for this time.
const CONTENDED_FOR: Duration = Duration::from_secs(10);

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
        pause = (pause * 2).min(PAUSE_MAX);
    }
    Ok(true)
}

impl Service {
    /// Prepares a client's batch of changes for the Raft log: recalls the delegations that the
    /// batch must wait for, and chooses which of the requested directories are delegated to the
    /// client.
    pub(super) async fn prepare_batch(
        self: &Arc<Self>,
        session: SessionId,
        batch: &mut Batch,
    ) -> FsResult<()> {
        self.begin_grace_of_returns(session, batch)?;
        batch.must_recall_delegations =
            self.check_disk_has_space().is_err() || self.objects.ownership.is_lost();
        let may_change = match batch.is_from_earlier_session(session) {
            true => self.recall_for_late_batch(session, batch)?,
            false => !matches!(
                self.voter.peek(|_, r| r.stamp_of(session, ALL_DELEGATIONS)),
                Ok(Ok(None))
            ),
        };
        if may_change && batch.is_from_earlier_session(session) {
            self.recall_removed(batch).await?;
        }
        if !may_change {
            // The state machine would apply no change, so the log needn't store the changes' bytes.
            batch.changes.dedup_by_key(|change| change.dir);
            for change in batch.changes.iter_mut().filter(|change| !change.is_return()) {
                // A placeholder: a symbolic link without a target, which the state machine reports
                // as dropped.
                let (name, at, stat, inline_data) = Default::default();
                change.act =
                    ChangeKind::Make { name, at, kind: FileKind::Symlink, stat, inline_data };
            }
        }
        // The holder of a delegation sends no lookups in the directories where it creates names. So
        // only this refresh finds the names that other programs create under those prefixes in S3.
        let makes =
            batch.changes.iter().filter(|change| matches!(change.act, ChangeKind::Make { .. }));
        for dir in BTreeSet::from_iter(makes.map(|change| change.dir)) {
            if matches!(self.voter.peek(|_, r| r.stamp_of(session, dir)), Ok(Ok(Some(_)))) {
                self.objects.refresh_names_soon(dir);
            }
        }
        let Some(&first) = batch.wanted_delegations.dirs.first() else { return Ok(()) };
        let is_free = |dir| !self.withheld.has(dir);
        if is_free(first) {
            // An error is ignored: the client then gets the known names, as it would from a
            // listing.
            let _ = self.objects.refresh_names(first, None).await;
        }
        let chosen = self
            .voter
            .peek(|_, r| r.choose_delegations(session, &batch.wanted_delegations, is_free));
        let is_fresh = |dir: &InodeId| match *dir == first {
            true => self.objects.has_default_age_limit(first),
            false => self.objects.is_fresh(*dir, true),
        };
        batch.wanted_delegations.dirs =
            chosen.into_iter().flatten().flatten().take_while(is_fresh).collect();
        Ok(())
    }

    /// Gives a grace period to the inodes that the holder's kernel may use after the batch has
    /// returned their directories (R171). Takes them out of the batch.
    fn begin_grace_of_returns(&self, session: SessionId, batch: &mut Batch) -> FsResult<()> {
        let bytes_max = if session.is_of_token() { TOKEN_BATCH_BYTES_MAX } else { BATCH_BYTES_MAX };
        let inodes = Vec::from_iter(batch.in_kernel(bytes_max));
        for change in &mut batch.changes {
            if let ChangeKind::Return { in_kernel } = &mut change.act {
                in_kernel.clear();
            }
        }
        if !inodes.is_empty() {
            // A client must not delay changes of inodes that it has no right to.
            let own = self.voter.peek(|_, r| r.delegated_among(session, &inodes));
            self.voter.leases().begin_grace(session, &own.map_err(fs_error)??);
        }
        Ok(())
    }

    /// Recalls the delegations that a late batch (one queued in an earlier session) must wait for,
    /// and fails with `Again` until they are returned. Returns `false` if the batch will change
    /// nothing.
    fn recall_for_late_batch(&self, session: SessionId, batch: &Batch) -> FsResult<bool> {
        let awaited = self
            .voter
            .peek(|_, r| r.delegations_blocking_late_batch(session, batch))
            .map_err(fs_error)?;
        if let Err(FsError::Again { why, .. }) = &awaited {
            self.recall_reserved(why)?;
        }
        let Some(dirs) = awaited? else { return Ok(false) };
        dirs.iter().try_for_each(|dir| self.recall(*dir, NO_SESSION, session).map(drop))?;
        match dirs.is_empty() {
            true => Ok(true),
            false => Err(ebb_namespace::again(ebb_namespace::why::DELEGATED_REASON)),
        }
    }

    /// Recalls the open leases of the files that a late batch removes (R59). A client that has such
    /// a file open gets a handle, so that the state machine keeps the file. A silent client delays
    /// the batch only for a moment.
    async fn recall_removed(&self, batch: &Batch) -> FsResult<()> {
        let files = self.voter.peek(|_, r| r.files_removed_by_batch(batch)).map_err(fs_error)?;
        let are_returned =
            || Ok(self.voter.leases().recall_open_leases(&files).len() == files.len());
        wait_until(RETURN_WAIT_MAX, are_returned).await.map(drop)
    }

    /// Builds the reply to a batch of changes. The listings of the newly delegated directories are
    /// read now, because the reply that the state machine remembers doesn't include them.
    pub(super) fn batched(&self, session: SessionId, applied: BatchOutcome) -> BatchReply {
        let listing =
            |dir: &InodeId| self.voter.peek(|_, r| r.listing(session, *dir)).ok()?.ok()?;
        BatchReply {
            listings: applied.delegated_dirs.iter().filter_map(listing).collect(),
            applied,
            now: ebb_voter::raft::clock::now(),
            is_delete_denied: self.objects.conditions().delete_denied,
            is_memory_short: self.flusher.is_memory_short(),
        }
    }

    /// Recalls the delegation of `dir` from any other session, and returns when it is back. Then
    /// `session` may read the directory.
    pub(super) async fn recall_for_read(&self, session: SessionId, dir: InodeId) -> FsResult<()> {
        let is_over = || Ok(self.recall(dir, session, session)?.is_none());
        match wait_until(RETURN_WAIT_MAX, is_over).await? {
            true => Ok(()),
            false => Err(ebb_namespace::again(ebb_namespace::why::DELEGATED_REASON)),
        }
    }

    /// Recalls delegations before a `stat` of directories whose parent is not delegated. Waits only
    /// for live holders, and for one lease at most. Only the directories' times may be outdated, so
    /// a dead holder doesn't block `ls -l` in the parent.
    pub(super) async fn recall_for_stat(
        &self,
        session: SessionId,
        dirs: &[InodeId],
    ) -> FsResult<()> {
        let is_over = || {
            let answers = |dir| Ok(self.recall(dir, session, session)? == Some(true));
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
    pub(super) fn recall_for(&self, session: SessionId, op: &Op) -> FsResult<()> {
        if let Op::Batch(batch) = op {
            return self.recall_for_late_batch(session, batch).map(drop);
        }
        let touches = op.touches();
        // A directory that is removed, or gets a policy, must be delegated to no session.
        for place in touches.names() {
            self.recall(place.dir, session, session)?;
            let ends = touches.unlinked_name() == Some(place);
            if (ends || touches.is_rename())
                && let Ok(Ok(LookupState::Found { attr, .. })) =
                    self.voter.peek(|_, r| r.lookup_state(place.dir, place.name))
            {
                self.recall(attr.inode, if ends { NO_SESSION } else { session }, session)?;
            }
        }
        if let Some(inode) = touches.inode {
            let covering = self
                .voter
                .peek(|_, r| r.covering_delegated_dir(inode, session))
                .map_err(fs_error)??;
            self.recall(covering.unwrap_or(inode), NO_SESSION, session)?;
        }
        Ok(())
    }

    /// Recalls the delegation of `dir` on behalf of the session `asker`, unless the session
    /// `besides` holds that delegation. Returns whether the holder has a live lease, or `None` if
    /// there is nothing to recall.
    pub(crate) fn recall(
        &self,
        dir: InodeId,
        besides: SessionId,
        asker: SessionId,
    ) -> FsResult<Option<bool>> {
        let holder = self.voter.peek(|_, r| r.delegated_to_another(dir, besides));
        Ok(holder.map_err(fs_error)??.map(|holder| {
            if holder != asker {
                self.withheld.add(dir, CONTENDED_FOR);
                self.note_recall(holder, dir);
            }
            self.voter.leases().recall_delegation(holder, dir)
        }))
    }

    /// Recalls all delegations that may cover an inode or its subtree. Returns the holding
    /// sessions, each with the stamp that identifies its delegation.
    pub(crate) fn recall_below(&self, inode: InodeId) -> FsResult<Vec<(SessionId, u64)>> {
        let volume =
            |r: ebb_namespace::Reader<'_>| r.volume_of_inode(inode).unwrap_or(VolumeId::NONE);
        self.recall_in(self.voter.peek(|_, r| volume(r)).map_err(fs_error)?)
    }

    /// If the reason `why` says that a change waits because delegations have reserved the rest of a
    /// quota of names, recalls those delegations (R152).
    pub(super) fn recall_reserved(&self, why: &str) -> FsResult<()> {
        match why.strip_prefix(ebb_namespace::why::RESERVED).and_then(|id| id.parse().ok()) {
            Some(account) => self.recall_in(VolumeId(account)).map(drop),
            None => Ok(()),
        }
    }

    fn recall_in(&self, volume: VolumeId) -> FsResult<Vec<(SessionId, u64)>> {
        let holders = self.voter.peek(|_, r| r.delegates(volume)).map_err(fs_error)??;
        for (holder, _) in &holders {
            self.note_recall(*holder, ALL_DELEGATIONS);
            self.voter.leases().recall_delegation(*holder, ALL_DELEGATIONS);
        }
        Ok(holders)
    }

    /// Like [`Self::recall_below`], and waits until the holders have sent their queued changes. It
    /// doesn't wait for a client without a lease.
    pub(crate) async fn wait_for_queued_changes(&self, inode: InodeId) -> FsResult<()> {
        let holders = self.recall_below(inode)?;
        let is_coming = |(holder, stamp): &(SessionId, u64)| {
            let now = self.voter.peek(|_, r| r.stamp_of(*holder, ALL_DELEGATIONS));
            matches!(now, Ok(Ok(Some(now))) if now == *stamp)
                && self.voter.leases().recall_delegation(*holder, ALL_DELEGATIONS)
        };
        wait_until(RETURN_WAIT_MAX, || Ok(!holders.iter().any(is_coming))).await.map(drop)
    }
}
