//! Executes clients' changes: first loads from S3 what the operation depends on, then one Raft
//! command decides the operation. Grants are signed here, because the state machine doesn't hold
//! the cluster key.
//!
//! Rare calls are boxed: otherwise each request's future would be as large as the largest of those
//! calls.

use crate::base::fs_error;
use crate::bucket::DELETE_DENIED_MESSAGE;
use crate::bucket::owner::BUCKET_LOST_MESSAGE;
use crate::service::{Call, Service};
use ebb_dataplane_protocol::{GrantMode, InodeId, SessionId, SignedGrant};
use ebb_metaplane_protocol::command::{OpOutcome, ShardCommand};
use ebb_metaplane_protocol::job::TmpfilePurpose;
use ebb_metaplane_protocol::lease::CacheUpdate;
use ebb_metaplane_protocol::lock::{Lock, LockMode};
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::xattr::OUTSIDE_CHANGES_XATTR;
use ebb_metaplane_protocol::{Attr, Command, CommandReply, FsError, FsResult, Op, OpReply, Opened};
use ebb_namespace::{LookupState, why};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum time for which the leader itself retries a change that the state machine answers with
/// `Again`, for example during a seal. After that, the client has to retry.
const MUTATION_RETRY_TIME_MAX: Duration = Duration::from_secs(2);
/// How long a truncate waits until the data nodes have acknowledged it. The truncate is already
/// committed, so this is long, but shorter than a client's timeout for one reply.
const TRUNCATE_WAIT_MAX: Duration = Duration::from_secs(20);
/// Maximum time for which the leader holds a request that waits for a file lock, before the client
/// has to retry; and the pause between two checks of the lock.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(1);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum pause between two attempts to commit a change that has to wait.
const MUTATION_RETRY_PAUSE_MAX: Duration = Duration::from_millis(50);
/// Maximum number of inodes that a directory rename may load from S3's listing. The rename of a
/// larger directory fails with EXDEV.
const RENAME_INODES_MAX: u64 = 100_000;

/// Classifies an error that was found before the command was proposed. `Ok`: the error is final, so
/// the log must record it before the client gets it (R70). `Err`: the client gets it at once.
fn classify_error(e: FsError) -> FsResult<FsError> {
    match e {
        FsError::Again { .. }
        | FsError::NotLeader(_)
        | FsError::ShuttingDown
        | FsError::SessionExpired => Err(e),
        // The inode in another metadata shard is one that `prepare_mutation` looked up, not the
        // operation's own. So the client isn't redirected; it retries, and the retry finds that
        // inode's new shard.
        FsError::Elsewhere { .. } => {
            Err(FsError::Again { retry_after_ms: 1, why: why::MOVED.to_owned() })
        }
        e => Ok(e),
    }
}

impl Service {
    pub(super) async fn mutate(
        self: &Arc<Self>,
        call: Call,
        mut op: Op,
    ) -> FsResult<(OpReply, Option<CacheUpdate>)> {
        let session = call.session;
        let mut refusal =
            self.prepare_mutation(call.session, &op).await.err().map(classify_error).transpose()?;
        if let Op::CreateTmpfile { purpose: purpose @ TmpfilePurpose::JobInMemory, .. } = &mut op
            && self.flusher.is_memory_short()
        {
            *purpose = TmpfilePurpose::Job;
        }
        if let Op::Batch(batch) = &mut op {
            Box::pin(self.prepare_batch(session, batch)).await?;
        }
        if matches!(op, Op::HoldJob { .. } | Op::EndJob { .. }) {
            Box::pin(self.extend_job_holds_by_stall_time()).await?;
        }
        // Checks whether the operation removes a name from a write-through directory. This is
        // needed even after a refusal: an earlier attempt may have succeeded, and its reply must
        // wait for S3.
        let left_write_through = self.removes_write_through_name(session, &op).await?;
        let mut admitted = false;
        let begun = Instant::now();
        let mut pause = Duration::from_millis(1);
        loop {
            let decided = match refusal.take() {
                Some(error) => Box::pin(self.commit_refusal(call, error)).await?,
                None => match self.attempt_mutation(call, &op).await {
                    Ok(decided) => decided,
                    Err(e) => {
                        refusal = Some(classify_error(e)?);
                        continue;
                    }
                },
            };
            let why = match decided {
                Ok(outcome) => {
                    if matches!(&op, Op::SetXattr { name, .. } if name == OUTSIDE_CHANGES_XATTR) {
                        self.objects.forget_compared_inodes();
                    }
                    if matches!(&op, Op::Lock { lock, .. } if lock.mode != LockMode::Exclusive)
                        || matches!(op, Op::ReleaseLocks { .. })
                    {
                        self.wakes.file_lock_released.notify_waiters();
                    }
                    self.wait_for_truncate(session, &op, &outcome).await?;
                    self.flush_changed_names(&op, left_write_through).await?;
                    return Ok((
                        self.build_signed_reply(session, &op, outcome),
                        self.attrs_changed_by(session, &op),
                    ));
                }
                Err(FsError::Again { why, .. }) if begun.elapsed() < MUTATION_RETRY_TIME_MAX => why,
                // The unlinked files that fill the quota are still open after the wait, so the
                // operation fails for good.
                Err(FsError::Again { why, .. }) if why == why::UNLINKED => {
                    refusal = Some(FsError::QuotaExceeded);
                    continue;
                }
                // The session may exist in the first metadata shard and be unknown in this one.
                Err(FsError::SessionExpired) if !std::mem::replace(&mut admitted, true) => {
                    match Box::pin(self.import_session(session)).await? {
                        true => continue,
                        false => return Err(FsError::SessionExpired),
                    }
                }
                Err(e) => return Err(e),
            };
            if let Some(pool) = why.strip_prefix(why::POOL) {
                Box::pin(self.create_pool_pgs(pool)).await?;
            }
            if let Some(key) = why.strip_prefix(why::UNMAPPABLE) {
                let checked = Box::pin(self.objects.check_unmappable_key_is_gone(key)).await;
                refusal = checked.err().map(classify_error).transpose()?;
                continue;
            }
            if why == why::LISTING || why == why::ATTRIBUTES {
                let completed = Box::pin(self.load_missing_from_s3(&op, &why)).await;
                refusal = completed.err().map(classify_error).transpose()?;
                continue;
            }
            if why == why::DELEGATED_REASON {
                self.recall_for(session, &op)?;
            }
            self.recall_reserved(&why)?;
            if let Some(place) = op.touches().added_name.filter(|_| why == why::DELEGATED_BELOW) {
                self.withheld.pause();
                self.recall_below(place.dir)?;
            }
            // Waits briefly and tries again. What blocks the operation, such as a seal, mostly ends
            // in a moment, and waiting here is cheaper than a retry by the client.
            self.wakes.notices_pending.notify_one();
            if why == why::LOCKED_REASON {
                let _ = tokio::time::timeout(pause, self.wakes.file_lock_released.notified()).await;
            } else {
                tokio::time::sleep(pause).await;
            }
            pause = (pause * 2).min(MUTATION_RETRY_PAUSE_MAX);
        }
    }

    /// Makes one attempt to commit an operation. The inner result is the state machine's decision.
    /// An outer error was found before the command was applied.
    async fn attempt_mutation(
        self: &Arc<Self>,
        call: Call,
        op: &Op,
    ) -> FsResult<FsResult<OpOutcome>> {
        let mut permits = None;
        if let Op::Lock { inode, lock, wait, .. } = op {
            Box::pin(self.wait_until_unlocked(call.session, *inode, lock, *wait)).await?;
            if *wait && call.session.is_of_token() {
                let holder =
                    self.voter.peek(|_, r| r.holder_of(call.session)).map_err(fs_error)??;
                permits = holder.map(|holder| self.users.permits_of(holder.user));
            }
        }
        // A blocking lock request held only a permit for waiting so far. It now costs the Raft log
        // as much as any other request, so it takes the usual permits.
        let _user_permits = match &permits {
            Some(permits) => {
                Box::pin(permits.active_requests.acquire_many(super::COSTLY_REQUEST_PERMITS))
                    .await
                    .ok()
            }
            None => None,
        };
        if let Some(source) = self.rename_source_shard(op)? {
            // All jobs are in one metadata shard. So a rename between shards is of ordinary files,
            // and would change the bucket.
            if self.config.bucket.read_only {
                return Err(FsError::ReadOnly);
            }
            if self.objects.conditions().delete_denied {
                return Err(FsError::NotPermitted(DELETE_DENIED_MESSAGE.into()));
            }
            return Box::pin(self.rename_from(source, call, op)).await;
        }
        let Call { session, sequence, answered_below } = call;
        let command = Command::Client { session, sequence, answered_below, op: op.clone() };
        // Large commands take no permit from `commands`. The voter limits them by bytes, and while
        // they wait for that limit they would otherwise hold all permits.
        let _permit = match ebb_voter::raft::propose::is_large(&command) {
            true => None,
            false => self.command_permits.acquire().await.ok(),
        };
        match self.submit(command).await? {
            CommandReply::Op(decided) => Ok(decided),
            other => Err(crate::base::unexpected(&other)),
        }
    }

    /// Commits to the Raft log that an operation failed with `error`, so that a retry gets the same
    /// answer. If an earlier attempt of the request was already decided, returns that decision
    /// instead.
    async fn commit_refusal(&self, call: Call, error: FsError) -> FsResult<FsResult<OpOutcome>> {
        let Call { session, sequence, answered_below } = call;
        if error == FsError::NoSpace {
            // `NoSpace` isn't committed, because the Raft log must not grow while the disk is
            // nearly full. An earlier attempt's decision is still looked up.
            let known = self.voter.read(|_, r| r.remembered_reply(session, sequence)).await;
            return Ok(known.map_err(fs_error)??.unwrap_or(Err(error)));
        }
        let _permit = self.command_permits.acquire().await;
        let refuse = ShardCommand::Refuse { session, sequence, answered_below, error };
        match self.submit(Command::Shard(refuse)).await? {
            CommandReply::Op(decided) => Ok(decided),
            other => Err(crate::base::unexpected(&other)),
        }
    }

    /// Refuses an operation that the caller's token doesn't allow (R116). If an earlier attempt of
    /// the request succeeded, returns that attempt's reply instead: the check may fail now only
    /// because the inode is gone. The reply is built only from what the Raft log remembers, because
    /// a malicious client can name any inode in its operation.
    pub(super) async fn deny_unauthorized(&self, call: Call, error: FsError) -> FsResult<OpReply> {
        if let FsError::Again { .. } | FsError::NotLeader(_) = error {
            return Err(error);
        }
        Ok(self.build_signed_reply(
            call.session,
            &Op::Cancel { shard: 0 },
            self.commit_refusal(call, error).await??,
        ))
    }

    /// Waits until no other owner's lock conflicts with `lock`. Waiting here, before the lock is
    /// proposed, saves a log entry for each failed attempt. Without `wait`, returns at once, unless
    /// the conflicting locks may be about to end (R74).
    pub(super) async fn wait_until_unlocked(
        &self,
        session: SessionId,
        inode: InodeId,
        lock: &Lock,
        wait: bool,
    ) -> FsResult<()> {
        let lockers = |session, inode, lock: &Lock| {
            self.voter
                .peek(|_, r| r.conflicting_lock_owners(session, inode, lock))
                .map_err(fs_error)?
        };
        let waits = &self.lock_waits;
        let deadline = Instant::now() + LOCK_WAIT_MAX;
        let mut waiting = None;
        loop {
            let unlocked = self.wakes.file_lock_released.notified();
            tokio::pin!(unlocked);
            unlocked.as_mut().enable();
            let in_the_way = lockers(session, inode, lock)?;
            if in_the_way.is_empty() {
                return Ok(());
            }
            let now = Instant::now();
            let end =
                if wait { Some(deadline) } else { waits.unlock_expected_until(inode, &in_the_way) };
            let Some(end) = end.filter(|end| now < *end) else {
                return match wait {
                    true => Err(FsError::Again {
                        retry_after_ms: 1,
                        why: why::LOCKED_REASON.to_owned(),
                    }),
                    false => Ok(()),
                };
            };
            if wait && waiting.is_none() {
                waiting = Some(waits.begin_wait(session, inode, *lock, lockers)?);
            }
            // Polls as well as waiting for the notification: locks also end when handles are closed
            // or sessions end, and those events don't notify this task.
            let next_poll = (now + LOCK_POLL_INTERVAL).min(end);
            let _ = tokio::time::timeout_at(next_poll.into(), unlocked).await;
        }
    }

    /// Delays the reply to a truncate until every primary has applied the truncate (R14). Otherwise
    /// another client could write under an older grant, get an ack, and lose the write to the
    /// pending truncate. If no other session may write, there is no wait: the truncating client
    /// sends the new layout itself.
    async fn wait_for_truncate(
        &self,
        session: SessionId,
        op: &Op,
        outcome: &OpOutcome,
    ) -> FsResult<()> {
        let inode = match outcome {
            OpOutcome::Attr(attr) | OpOutcome::Opened { attr, .. } if op.touches().truncates => {
                attr.inode
            }
            _ => return Ok(()),
        };
        let begun = Instant::now();
        loop {
            // Registers for the notification before checking the state, so that an acknowledgement
            // in between isn't missed.
            let acked = self.wakes.notices_acked.notified();
            let waits = self
                .voter
                .peek(|_, r| -> FsResult<bool> {
                    Ok(r.has_pending_truncates(inode)?
                        && r.another_session_writes(inode, session)?)
                })
                .map_err(fs_error)??;
            if !waits {
                return Ok(());
            }
            if begun.elapsed() >= TRUNCATE_WAIT_MAX {
                // The truncate is already committed. The client's retry gets the remembered reply,
                // and waits here again.
                let why = why::TRUNCATES.to_owned();
                return Err(FsError::Again { retry_after_ms: 100, why });
            }
            // The wait has a timeout, because another leader may have received the primaries'
            // acknowledgements, and then no notification comes.
            let _ = tokio::time::timeout(MUTATION_RETRY_PAUSE_MAX, acked).await;
        }
    }

    fn build_signed_reply(&self, session: SessionId, op: &Op, outcome: OpOutcome) -> OpReply {
        match outcome {
            OpOutcome::Done => OpReply::Done,
            OpOutcome::Attr(attr) => match op {
                Op::Commit(_) | Op::Publish(_) if self.is_write_through(attr.inode) => {
                    OpReply::WriteThrough(attr)
                }
                _ => OpReply::Attr(attr),
            },
            OpOutcome::Applied(done) => OpReply::Batched(Box::new(self.batched(session, done))),
            OpOutcome::Job(job) => OpReply::Job(Box::new(job)),
            OpOutcome::Opened { attr, handle, mut grant, created } => {
                if grant.layout.lacks_inline_data() {
                    // An error is ignored: without the inline data, the node refuses the grant, and
                    // the client asks again.
                    let _ = self.voter.peek(|_, r| r.fill_layout(grant.inode, &mut grant.layout));
                }
                let lineage = grant.layout.lineage;
                let changes = created || grant.mode != GrantMode::Read;
                let is_write_through = changes && self.is_write_through(attr.inode);
                let grant = SignedGrant::sign(&grant, &self.key);
                let has_other_writers =
                    matches!(op, Op::Append { .. }) && self.has_other_writers(session, attr.inode);
                OpReply::Opened(Box::new(Opened {
                    attr,
                    handle,
                    grant,
                    created,
                    lineage,
                    has_other_writers,
                    is_write_through,
                }))
            }
        }
    }

    /// Returns the current attributes of the inodes that an operation changed, with a lease, for
    /// the client to cache. Returns `None` if the client may not cache them.
    fn attrs_changed_by(&self, session: SessionId, op: &Op) -> Option<CacheUpdate> {
        let leases = self.voter.leases();
        let touches = op.touches();
        let affects_cache = touches.changes_attrs || touches.names().next().is_some();
        // `BeginJob` returns nothing to cache: it would give a lease on the root directory, which a
        // token must not get (R116).
        if !affects_cache || matches!(op, Op::BeginJob { .. }) || !leases.has_client(session) {
            return None;
        }
        let read = self.voter.peek(|_, r| -> FsResult<Option<CacheUpdate>> {
            let mut attrs: Vec<Attr> = Vec::new();
            for inode in touches.changed_inodes() {
                if attrs.iter().any(|a| a.inode == inode) {
                    continue;
                }
                match r.attr(inode)? {
                    (attr, false) if !self.shard.has_only_part_of(inode) => attrs.push(attr),
                    _ => return Ok(None),
                }
            }
            let mut entry = None;
            if let Some(place) = touches.added_name
                && let (LookupState::Found { attr, needs_attrs: false }, None) =
                    r.lookup_for(session, place.dir, place.name)?
            {
                entry = Some(attr);
            }
            let inodes: Vec<InodeId> = attrs.iter().chain(&entry).map(|a| a.inode).collect();
            // This client gets no lease until other clients have dropped their older cached
            // attributes.
            let may_keep = |i: &InodeId| {
                leases.is_settled(*i) && r.covering_delegated_dir(*i, session) == Ok(None)
            };
            if inodes.is_empty() || !inodes.iter().all(may_keep) {
                return Ok(None);
            }
            let lease = leases.grant(session, &inodes);
            Ok(lease.map(|lease| CacheUpdate { lease, attrs, entry }))
        });
        read.ok()?.ok()?
    }

    /// Whether another session may write a file.
    fn has_other_writers(&self, session: SessionId, inode: InodeId) -> bool {
        let read = self.voter.peek(|_, r| r.another_session_writes(inode, session));
        !matches!(read, Ok(Ok(false)))
    }

    /// Prepares an operation before its command is proposed: loads the names and attributes that it
    /// needs from S3, and makes the checks that the state machine can't, such as for disk space and
    /// S3 permissions.
    async fn prepare_mutation(self: &Arc<Self>, session: SessionId, op: &Op) -> FsResult<()> {
        let touches = op.touches();
        let (_, there) = tokio::try_join!(
            self.inode_at(touches.removed_name),
            self.inode_at(touches.added_name)
        )?;
        if self.objects.conditions().delete_denied
            && self.voter.peek(|_, r| r.needs_delete(&touches)).map_err(fs_error)?
        {
            return Err(FsError::NotPermitted(DELETE_DENIED_MESSAGE.into()));
        }
        // After another cluster has taken the bucket, only new files and opens that would change
        // the bucket are refused. Open files keep working, so that their data can be copied out.
        if self.objects.ownership.is_lost()
            && (touches.grows_metadata || touches.needs_s3_check)
            && self.voter.peek(|_, r| r.changes_bucket(session, op)).map_err(fs_error)??
        {
            return Err(FsError::NotPermitted(BUCKET_LOST_MESSAGE.into()));
        }
        if touches.grows_metadata && there.is_none() || op.inline_data().is_some() {
            self.check_disk_has_space()?;
        }
        if let Some(inode) = touches.inode.or(there).filter(|_| touches.needs_s3_check) {
            self.refresh_for_open(inode).await?;
        }
        Ok(())
    }

    /// The inode at a name. Asks S3 if the state machine doesn't know the name.
    async fn inode_at(self: &Arc<Self>, place: Option<NameInDir<'_>>) -> FsResult<Option<InodeId>> {
        match place {
            Some(place) => self.ensure_name_known(place.dir, place.name).await,
            None => Ok(None),
        }
    }

    /// Updates the attributes of a file that is about to be opened, and checks its object in S3.
    pub(crate) async fn refresh_for_open(self: &Arc<Self>, inode: InodeId) -> FsResult<()> {
        match self.voter.peek(|_, r| self.attr_for_client(r, inode)).map_err(fs_error)? {
            Ok((_, true)) => {
                Box::pin(self.objects.fetch_attrs_and_prefetch(inode)).await?.map_or(Ok(()), Err)
            }
            Ok((_, false)) => self.objects.refresh_file(inode, true).await.map(drop),
            // The error is ignored here, because the open's Raft command will meet and report the
            // same error.
            Err(_) => Ok(()),
        }
    }

    /// Loads the attributes or the listing that the state machine has asked for with `Again`.
    async fn load_missing_from_s3(self: &Arc<Self>, op: &Op, reason: &str) -> FsResult<()> {
        let touches = op.touches();
        let named = tokio::try_join!(
            self.inode_at(touches.removed_name),
            self.inode_at(touches.added_name)
        )?;
        let inodes: Vec<InodeId> =
            touches.inode.into_iter().chain(named.0).chain(named.1).collect();
        if reason == why::ATTRIBUTES {
            return self.objects.fetch_missing_attrs(inodes).await;
        }
        let before = self.known_inode_count()?;
        for dir in inodes {
            if !touches.is_rename() {
                self.objects.list_page(dir).await?;
                continue;
            }
            let listing = self.objects.list_subtree(dir);
            tokio::pin!(listing);
            loop {
                tokio::select! {
                    listed = &mut listing => break listed?,
                    () = tokio::time::sleep(Duration::from_millis(200)) => {
                        if self.known_inode_count()?.saturating_sub(before) > RENAME_INODES_MAX {
                            return Err(FsError::CrossDevice);
                        }
                    }
                }
            }
        }
        Ok(())
    }

    fn known_inode_count(&self) -> FsResult<u64> {
        Ok(self.voter.peek(|_, r| r.counts()).map_err(fs_error)??.inodes)
    }
}
