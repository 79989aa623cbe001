//! Removes unlinked files that clients may have open under an *open lease*
//! (docs/change/PROTOCOL.md, R59).
//!
//! An open lease lets a client open a file for reading without a Raft command, so only the leader's
//! memory records the open. When such a file loses its last name, the leader first recalls the open
//! leases, and then removes the file.

use crate::base::{ShardContext, StopSignal};
use crate::flush::Flusher;
use crate::flush::order::Order;
use ebb_dataplane_protocol::hash::HashSet;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::lease::CACHE_LEASE_DURATION;
use ebb_metaplane_protocol::shards::{ShardCall, ShardReply};
use ebb_metaplane_protocol::{Command, FsResult};
use ebb_namespace::StateReader;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of unlinked files that are read from the state machine at once, and removed by
/// one Raft command.
const UNLINKED_FILES_PER_PAGE: usize = 1_000;
/// Maximum number of files in one flush that moves S3 objects to temporary keys. These are unlinked
/// files that are still open: their data must stay readable, but their old keys must disappear from
/// the bucket.
const UNLINKED_FILES_PER_FLUSH_MAX: usize = 200;
/// How often the leader checks for ended sessions among those that have files open for reading
/// under a lease. The leader needn't wait for an ended session before removing an unlinked file.
const ENDED_SESSION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Removes the unlinked files that no client has open, and frees the S3 keys of the others.
pub(crate) struct UnlinkedFiles {
    context: Arc<ShardContext>,
    flusher: Arc<Flusher>,
}

impl UnlinkedFiles {
    pub(crate) fn new(context: &Arc<ShardContext>, flusher: &Arc<Flusher>) -> Self {
        Self { context: Arc::clone(context), flusher: Arc::clone(flusher) }
    }

    /// Counts the unlinked files that a session may still have open under a lease. The count is
    /// capped at [`UNLINKED_FILES_PER_PAGE`].
    pub(crate) fn count_unlinked_leased_files(&self) -> FsResult<u64> {
        Ok(self
            .context
            .read_state(|r| r.unlinked_leased_files(None, UNLINKED_FILES_PER_PAGE))?
            .len() as u64)
    }

    /// Waits until the leader has dealt with the unlinked files that clients may have opened under
    /// a read lease, without a Raft command. Each such file is removed, unless a client now records
    /// its open in the Raft log.
    ///
    /// Stops waiting after twice the lease duration. The caller must then treat the remaining files
    /// as open.
    async fn wait_for_unlinked_file_removal(&self) -> FsResult<()> {
        let end = Instant::now() + 2 * CACHE_LEASE_DURATION;
        let read =
            || self.context.read_state(|r| r.unlinked_leased_files(None, UNLINKED_FILES_PER_PAGE));
        let first: HashSet<InodeId> = read()?.into_iter().collect();
        while Instant::now() < end && read()?.iter().any(|file| first.contains(file)) {
            self.context.loop_wakeups.leased_file_unlinked.notify_one();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Frees the S3 keys of unlinked files that may still be open, by moving their objects to
    /// temporary keys. This includes files that an unresponsive client may have open under a lease.
    ///
    /// Handles only the keys for which `which` returns true. Gives up after `timeout` without
    /// progress, and returns the keys that are still occupied.
    pub(crate) async fn move_unlinked_files_to_temp_keys(
        &self,
        term: Option<u64>,
        timeout: Duration,
        which: impl Fn(&str) -> bool,
    ) -> FsResult<Vec<String>> {
        // An unlinked file that is still open frees its S3 key by a copy of its object to a
        // temporary key. Wait one lease duration before any copy. Most of these files were in fact
        // closed a moment ago, and are removed within that time.
        let closed_by = Instant::now() + CACHE_LEASE_DURATION;
        self.wait_for_unlinked_file_removal().await?;
        let found =
            self.context.voter.read_local_state_then_yield(|r| r.s3_keys_of_unlinked_open_files());
        let mut left = found.await??;
        left.retain(|_, key| which(key));
        let (mut progressed, mut move_at) = (Instant::now(), closed_by);
        while !left.is_empty() && progressed.elapsed() < timeout {
            self.context.check_still_leader(term)?;
            if Instant::now() >= move_at {
                let files: Vec<InodeId> =
                    left.keys().copied().take(UNLINKED_FILES_PER_FLUSH_MAX).collect();
                self.flusher.flush_batch(files, Order::Spill).await;
                move_at = Instant::now() + CACHE_LEASE_DURATION;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
            let before = left.len();
            let stays = |r: &StateReader<'_>, file| r.has_s3_object_or_upload(file).unwrap_or(true);
            self.context.voter.read_local_state(|r| left.retain(|file, _| stays(&r, *file)))?;
            if left.len() < before {
                progressed = Instant::now();
                move_at = closed_by;
            }
        }
        Ok(left.into_values().collect())
    }

    /// Returns the sessions that, according to the Raft log, have an unlinked file open whose S3
    /// object still exists. With `with_open_leases`, also returns the sessions that have opened an
    /// unlinked file under a read lease, which the log doesn't record.
    pub(crate) fn sessions_using_unlinked_files(
        &self,
        with_open_leases: bool,
    ) -> FsResult<Vec<SessionId>> {
        let (holders, lingering) = self.context.read_state(|r| {
            Ok((
                r.sessions_with_unlinked_files()?,
                r.unlinked_leased_files(None, UNLINKED_FILES_PER_PAGE)?,
            ))
        })?;
        let mut readers: HashSet<SessionId> = holders.into_iter().collect();
        if with_open_leases && !lingering.is_empty() {
            readers.extend(self.context.voter.leases().sessions_with_open_leases_on(&lingering));
        }
        Ok(readers.into_iter().collect())
    }

    /// The leader's loop that removes unlinked files. Clients may still have such a file open under
    /// a read lease. So the loop recalls the leases, and removes the file when no lease on it
    /// remains.
    pub(crate) async fn run_unlinked_file_removal(&self, stop: StopSignal) {
        let mut checked = None;
        while !stop
            .is_stopped_after_wakeup(
                &self.context.loop_wakeups.leased_file_unlinked,
                self.context.config.timings.idle_loop_interval(),
            )
            .await
        {
            if checked.is_none_or(|at: Instant| at.elapsed() >= ENDED_SESSION_CHECK_INTERVAL) {
                if let Err(e) = self.refresh_open_lease_holders().await {
                    tracing::debug!(error = %e, "finding the sessions with open leases failed");
                    continue;
                }
                checked = Some(Instant::now());
            }
            if let Err(e) = self.remove_unlinked_files(&stop).await {
                tracing::debug!(error = %e, "removing unlinked files failed");
            }
        }
    }

    /// Updates the leader's list of sessions that may hold open leases. An open lease lets a client
    /// open a file for reading without a Raft command.
    ///
    /// Once per leadership, adds the sessions that may have such leases from earlier leaders. On
    /// each call, drops the sessions that have ended.
    async fn refresh_open_lease_holders(&self) -> FsResult<()> {
        let leases = self.context.voter.leases();
        if leases.needs_prior_term_lease_holders() {
            // Use a linearizable read, so that the result includes everything that earlier leaders
            // have committed.
            let Some(term) = self.context.voter.leading_term() else { return Ok(()) };
            let sessions = self.context.voter.read(|r| r.open_lease_sessions()).await??;
            leases.set_prior_term_lease_holders(term, sessions);
        }
        let waited_for = leases.sessions_with_open_leases();
        if waited_for.is_empty() {
            return Ok(());
        }
        let live = self.context.read_state(|r| r.open_lease_sessions())?;
        let live: HashSet<SessionId> = live.into_iter().collect();
        // A session that the state machine no longer lists can't have files open under a lease.
        // Forget the session, so that the removal of unlinked files doesn't wait for it to return
        // its leases.
        waited_for.difference(&live).for_each(|s| leases.remove_session(*s));
        Ok(())
    }

    async fn remove_unlinked_files(&self, stop: &StopSignal) -> FsResult<()> {
        let mut after = None;
        while !stop.is_set() {
            let page = self
                .context
                .read_state(|r| r.unlinked_leased_files(after, UNLINKED_FILES_PER_PAGE))?;
            let Some(last) = page.last() else { break };
            after = Some(*last);
            let go = self
                .filter_unleased_in_other_shards(
                    self.context.voter.leases().recall_and_list_deletable_files(&page),
                )
                .await?;
            if !go.is_empty() {
                self.context.submit_command(Command::DeleteUnlinked(go)).await?;
            }
        }
        Ok(())
    }

    /// Returns those of the unlinked `files` that no client has open through another metadata shard
    /// (R95).
    ///
    /// A client may have opened a file for reading before the file moved to this shard. Only the
    /// old shard's leader remembers such an open, as an *open lease*. So this function asks the old
    /// shards, which also tell the clients to return these leases.
    async fn filter_unleased_in_other_shards(
        &self,
        mut files: Vec<InodeId>,
    ) -> FsResult<Vec<InodeId>> {
        let mut by_shard: BTreeMap<u8, Vec<InodeId>> = BTreeMap::new();
        for file in &files {
            for shard in self.context.read_state(|r| r.former_owner_shards_of_inode(*file))? {
                by_shard.entry(shard).or_default().push(*file);
            }
        }
        for (shard, asked) in by_shard {
            let leased = match self
                .context
                .call_shard_leader(shard, ShardCall::RecallOpenLeases(asked.clone()))
                .await
            {
                Ok(ShardReply::Inodes(leased)) => leased,
                // The other metadata shard didn't answer, so a client may still have any of these
                // files open there. All of them are treated as open.
                _ => asked,
            };
            files.retain(|file| !leased.contains(file));
        }
        Ok(files)
    }
}
