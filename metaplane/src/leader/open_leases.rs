//! Open leases (docs/change/PROTOCOL.md, R59): a client may have a file open for reading under a
//! lease, without a handle in the log. When such a file loses its last name, the leader recalls the
//! open leases, and then removes the file.

use crate::base::{StopSignal, fs_error};
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::hash::HashSet;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::lease::CACHE_LEASE_DURATION;
use ebb_metaplane_protocol::{Command, FsResult};
use ebb_namespace::StateReader;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of unlinked files that are read from the state machine at once, and removed by
/// one Raft command.
const UNLINKED_FILES_PER_PAGE: usize = 1_000;
/// Maximum number of unlinked files whose S3 objects one flush moves to temporary keys.
const MOVES_TO_TEMP_KEYS_PER_FLUSH_MAX: usize = 200;
/// How often the leader checks whether sessions that held open leases have ended.
const ENDED_SESSION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl MetadataShardService {
    /// Counts the unlinked files that a session may still have open under a lease. The count is
    /// capped at [`UNLINKED_FILES_PER_PAGE`].
    pub(crate) fn count_unlinked_leased_files(&self) -> FsResult<u64> {
        Ok(self
            .voter
            .read_local_state(|_, r| r.unlinked_leased_files(None, UNLINKED_FILES_PER_PAGE))
            .map_err(fs_error)??
            .len() as u64)
    }

    /// Waits until the files that were just unlinked are removed, or have handles. After twice the
    /// lease time, the remaining files count as open.
    async fn wait_for_unlinked_file_removal(&self) -> FsResult<()> {
        let end = Instant::now() + 2 * CACHE_LEASE_DURATION;
        let read = || {
            self.voter
                .read_local_state(|_, r| r.unlinked_leased_files(None, UNLINKED_FILES_PER_PAGE))
                .map_err(fs_error)?
        };
        let first: HashSet<InodeId> = read()?.into_iter().collect();
        while Instant::now() < end && read()?.iter().any(|file| first.contains(file)) {
            self.loop_wakeups.leased_file_unlinked.notify_one();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Frees the S3 keys of unlinked files that are still open, with a handle or under the lease of
    /// a silent client, by moving their objects to temporary keys. `which` chooses the keys.
    /// Returns the keys that are still occupied after `timeout` without progress.
    pub(crate) async fn move_unlinked_files_to_temp_keys(
        &self,
        term: Option<u64>,
        timeout: Duration,
        which: impl Fn(&str) -> bool,
    ) -> FsResult<Vec<String>> {
        // Moving objects is delayed by one lease time. Most of these unlinked files were closed a
        // moment ago, and are removed within that time without a copy in S3.
        let closed_by = Instant::now() + CACHE_LEASE_DURATION;
        self.wait_for_unlinked_file_removal().await?;
        let found =
            self.voter.read_local_scan_step(|_, r| r.s3_keys_of_unlinked_open_files()).await;
        let mut left = found.map_err(fs_error)??;
        left.retain(|_, key| which(key));
        let (mut progressed, mut move_at) = (Instant::now(), closed_by);
        while !left.is_empty() && progressed.elapsed() < timeout {
            self.check_still_leader(term)?;
            if Instant::now() >= move_at {
                let files: Vec<InodeId> =
                    left.keys().copied().take(MOVES_TO_TEMP_KEYS_PER_FLUSH_MAX).collect();
                self.flusher.flush_batch(files, true).await;
                move_at = Instant::now() + CACHE_LEASE_DURATION;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
            let before = left.len();
            let stays = |r: &StateReader<'_>, file| r.still_occupies_s3_key(file).unwrap_or(true);
            self.voter
                .read_local_state(|_, r| left.retain(|file, _| stays(&r, *file)))
                .map_err(fs_error)?;
            if left.len() < before {
                progressed = Instant::now();
                move_at = closed_by;
            }
        }
        Ok(left.into_values().collect())
    }

    /// Returns the sessions that have a handle of an unlinked file whose S3 object still exists.
    /// With `with_open_leases`, also returns the sessions that have an unlinked file open under a
    /// lease.
    pub(crate) fn sessions_using_unlinked_files(
        &self,
        with_open_leases: bool,
    ) -> FsResult<Vec<SessionId>> {
        let read = self.voter.read_local_state(|_, r| {
            Ok((
                r.sessions_with_unlinked_files()?,
                r.unlinked_leased_files(None, UNLINKED_FILES_PER_PAGE)?,
            ))
        });
        let read: FsResult<_> = read.map_err(fs_error)?;
        let (holders, lingering) = read?;
        let mut readers: HashSet<SessionId> = holders.into_iter().collect();
        if with_open_leases && !lingering.is_empty() {
            readers.extend(self.voter.leases().sessions_with_open_leases_on(&lingering));
        }
        Ok(readers.into_iter().collect())
    }

    /// The leader's loop that removes unlinked files once their open leases are returned.
    pub(crate) async fn run_unlinked_file_removal(&self, stop: StopSignal) {
        let mut checked = None;
        while !stop
            .wait_and_check_stop(
                &self.loop_wakeups.leased_file_unlinked,
                self.config.timings.idle_loop_interval(),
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

    /// Updates the leader's list of sessions that may hold open leases. Once per leadership, adds
    /// the sessions that may have such leases from earlier leaders. On each call, drops the
    /// sessions that have ended.
    async fn refresh_open_lease_holders(&self) -> FsResult<()> {
        let leases = self.voter.leases();
        if leases.are_prior_term_holders_unknown() {
            // This read returns after everything committed before this leadership is applied.
            let Some(term) = self.voter.leading_term() else { return Ok(()) };
            let sessions =
                self.voter.read(|_, r| r.open_lease_sessions()).await.map_err(fs_error)??;
            leases.set_prior_term_lease_holders(term, sessions);
        }
        let waited_for = leases.sessions_with_open_leases();
        if waited_for.is_empty() {
            return Ok(());
        }
        let live =
            self.voter.read_local_state(|_, r| r.open_lease_sessions()).map_err(fs_error)??;
        let live: HashSet<SessionId> = live.into_iter().collect();
        // A session that the state machine no longer lists has no open leases, so the leader stops
        // waiting for it.
        waited_for.difference(&live).for_each(|s| leases.remove_session(*s));
        Ok(())
    }

    async fn remove_unlinked_files(&self, stop: &StopSignal) -> FsResult<()> {
        let mut after = None;
        while !stop.is_set() {
            let page = self
                .voter
                .read_local_state(|_, r| r.unlinked_leased_files(after, UNLINKED_FILES_PER_PAGE))
                .map_err(fs_error)??;
            let Some(last) = page.last() else { break };
            after = Some(*last);
            let go = self
                .keep_files_without_remote_lease(self.voter.leases().recall_open_leases(&page))
                .await?;
            if !go.is_empty() {
                self.submit_command(Command::DeleteUnlinked(go)).await?;
            }
        }
        Ok(())
    }
}
