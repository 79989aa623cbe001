//! Lent files (docs/PROTOCOL.md, R59): clients have them open for reading, without a handle in the
//! log. The leader recalls a lent file that has no name any more.

use crate::base::{Stop, fs_error};
use crate::service::Service;
use ebb_dataplane_protocol::hash::HashSet;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::lease::LEASE;
use ebb_metaplane_protocol::{Command, FsResult};
use ebb_namespace::Reader;
use std::time::Duration;
use tokio::time::Instant;

/// Most files of one command.
const FILES: usize = 1_000;
/// Most objects of removed files that one flush moves to temporary keys.
const MOVED_AT_ONCE: usize = 200;
/// How often to check for sessions that ended.
const SESSIONS_EVERY: Duration = Duration::from_secs(1);

impl Service {
    /// Counts unnamed files that a session may have open without a handle. Stops at `FILES`.
    pub(crate) fn lingering(&self) -> FsResult<u64> {
        Ok(self.voter.peek(|_, r| r.lingering(None, FILES)).map_err(fs_error)??.len() as u64)
    }

    /// Waits until files that were just unlinked are removed, or have handles. After two leases the
    /// rest count as open.
    async fn wait_for_lingering(&self) -> FsResult<()> {
        let end = Instant::now() + 2 * LEASE;
        let look = || self.voter.peek(|_, r| r.lingering(None, FILES)).map_err(fs_error)?;
        let first: HashSet<InodeId> = look()?.into_iter().collect();
        while Instant::now() < end && look()?.iter().any(|file| first.contains(file)) {
            self.wakes.lent.notify_one();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Frees the keys of removed files that are still open, or lent to a silent client: their
    /// objects move to temporary keys. Returns the keys that aren't free after `patience` without
    /// progress. `which` chooses the keys.
    pub(crate) async fn free_old_keys(
        &self,
        term: Option<u64>,
        patience: Duration,
        which: impl Fn(&str) -> bool,
    ) -> FsResult<Vec<String>> {
        // Most such files were closed a moment ago, and go without a copy.
        let closed_by = Instant::now() + LEASE;
        self.wait_for_lingering().await?;
        let found = self.voter.step(|_, r| r.unlinked_at_old_keys()).await;
        let mut left = found.map_err(fs_error)??;
        left.retain(|_, key| which(key));
        let (mut progressed, mut move_at) = (Instant::now(), closed_by);
        while !left.is_empty() && progressed.elapsed() < patience {
            self.still_leads(term)?;
            if Instant::now() >= move_at {
                let files: Vec<InodeId> = left.keys().copied().take(MOVED_AT_ONCE).collect();
                self.flusher.flush_batch(files, true).await;
                move_at = Instant::now() + LEASE;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
            let before = left.len();
            let stays = |r: &Reader<'_>, file| r.is_at_old_key(file).unwrap_or(true);
            self.voter.peek(|_, r| left.retain(|file, _| stays(&r, *file))).map_err(fs_error)?;
            if left.len() < before {
                progressed = Instant::now();
                move_at = closed_by;
            }
        }
        Ok(left.into_values().collect())
    }

    /// The sessions with open files that have no name but an object. `lent`: includes sessions to
    /// which such files are lent.
    pub(crate) fn readers_of_unlinked(&self, lent: bool) -> FsResult<Vec<SessionId>> {
        let look =
            self.voter.peek(|_, r| Ok((r.holders_of_unlinked()?, r.lingering(None, FILES)?)));
        let look: FsResult<_> = look.map_err(fs_error)?;
        let (holders, lingering) = look?;
        let mut readers: HashSet<SessionId> = holders.into_iter().collect();
        if lent && !lingering.is_empty() {
            readers.extend(self.voter.leases().borrowers_of(&lingering));
        }
        Ok(readers.into_iter().collect())
    }

    /// The leader's loop.
    pub(crate) async fn run_lent(&self, stop: Stop) {
        let mut looked = None;
        while !stop.wait(&self.wakes.lent, self.config.timings.tick()).await {
            if looked.is_none_or(|at: Instant| at.elapsed() >= SESSIONS_EVERY) {
                if let Err(e) = self.note_borrowers().await {
                    tracing::debug!(error = %e, "looking for sessions with lent files failed");
                    continue;
                }
                looked = Some(Instant::now());
            }
            if let Err(e) = self.reap(&stop).await {
                tracing::debug!(error = %e, "removing files without a name failed");
            }
        }
    }

    /// Once per lead, finds the sessions to which earlier leaders may have lent files. Then forgets
    /// those that have ended.
    async fn note_borrowers(&self) -> FsResult<()> {
        let leases = self.voter.leases();
        if leases.is_lender_new() {
            // This read returns after everything committed before this lead is applied.
            let Some(term) = self.voter.leading_term() else { return Ok(()) };
            let sessions = self.voter.read(|_, r| r.borrowers()).await.map_err(fs_error)??;
            leases.lent_earlier(term, sessions);
        }
        let waited_for = leases.borrowers();
        if waited_for.is_empty() {
            return Ok(());
        }
        let live = self.voter.peek(|_, r| r.borrowers()).map_err(fs_error)??;
        let live: HashSet<SessionId> = live.into_iter().collect();
        // A session that isn't in this list has no lent files.
        waited_for.difference(&live).for_each(|s| leases.forget(*s));
        Ok(())
    }

    async fn reap(&self, stop: &Stop) -> FsResult<()> {
        let mut after = None;
        while !stop.is_set() {
            let page = self.voter.peek(|_, r| r.lingering(after, FILES)).map_err(fs_error)??;
            let Some(last) = page.last() else { break };
            after = Some(*last);
            let go = self.not_lent_elsewhere(self.voter.leases().may_go(&page)).await?;
            if !go.is_empty() {
                self.submit(Command::Reap(go)).await?;
            }
        }
        Ok(())
    }
}
