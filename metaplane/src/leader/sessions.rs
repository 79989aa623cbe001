//! Leases of sessions. Renewals are only in the leader's memory. A session without a renewal for a
//! whole lease is ended, which fences its writes (PROTOCOL §5).
//!
//! A new leader has no renewals in memory, so it first gives every session a full lease. The
//! leader's own stalls don't count against a session (R101).

use crate::base::{Stop, count, fs_error};
use crate::service::Service;
use ebb_dataplane_protocol::SessionId;
use ebb_metaplane_protocol::{Command, FsResult};
use ebb_rpc::awake::Instant;
use futures::StreamExt;
use std::time::Duration;

/// How often to check for expired sessions.
const POLL_INTERVAL: Duration = Duration::from_millis(1_000);

/// Most sessions of tokens that are ended at once.
const ENDS_AT_ONCE: usize = 256;
/// A session with more handles than this locks `SessionClock::large_end` for each step.
const FEW_HANDLES: u32 = 128;

impl Service {
    /// The leader's loop that ends expired sessions.
    pub(crate) async fn run_sessions(&self, stop: Stop) {
        // Renewals from an earlier leadership are outdated: since then clients have renewed at
        // another leader, or have reached none.
        self.sessions.clear();
        while !stop.sleep(POLL_INTERVAL).await {
            if let Err(e) = self.expire().await {
                tracing::debug!(error = %e, "ending expired sessions failed");
            }
        }
    }

    async fn expire(&self) -> FsResult<()> {
        // The time is taken before the read. A slow read delays renewals, too, so its duration must
        // not count against the sessions.
        let now = Instant::now();
        let all = self.voter.read(|_, r| r.sessions()).await.map_err(fs_error)??;
        let gone = self.sessions.expired(all.into_iter().map(|(id, _)| id).collect(), now);
        if gone.is_empty() {
            return Ok(());
        }
        for session in &gone {
            tracing::info!(%session, "the session expired; its writes are fenced");
            count(&self.counts.sessions_expired);
        }
        self.end_sessions(gone).await
    }

    async fn end_in_steps(&self, session: SessionId) -> FsResult<()> {
        let handles = || self.voter.peek(|_, r| r.handle_count(session)).map_err(fs_error)?;
        loop {
            let before = handles()?;
            let step = Command::EndSessions(vec![session]);
            if before > Some(FEW_HANDLES) {
                // One large step at a time, so that other commands get in between. The step doesn't
                // wait for the recall of leases: a user could delay that, and all other sessions
                // would wait for this lock.
                let _alone = self.sessions.large_end.lock().await;
                self.voter.submit_without_waiting(step).await.map_err(fs_error)?;
                self.wakes.applied.notify_one();
            } else {
                self.submit(step).await?;
            }
            // A session whose file is moving to another shard stays for now.
            if handles()?.is_none_or(|left| Some(left) >= before) {
                return Ok(());
            }
        }
    }

    /// Ends sessions, and forgets their leases.
    pub(crate) async fn end_sessions(&self, ended: Vec<SessionId>) -> FsResult<()> {
        // Each session of a token is ended by commands of its own. They run concurrently, because
        // each may wait for leases.
        let (tokens, keys): (Vec<_>, Vec<_>) = ended.iter().partition(|id| id.is_of_token());
        let ends = tokens.into_iter().map(|session| self.end_in_steps(session));
        let (mut ends, mut result) =
            (futures::stream::iter(Vec::from_iter(ends)).buffer_unordered(ENDS_AT_ONCE), Ok(()));
        if !keys.is_empty() {
            self.submit(Command::EndSessions(keys)).await?;
        }
        while let Some(end) = ends.next().await {
            result = result.and(end);
        }
        result?;
        for session in ended {
            self.voter.leases().forget(session);
        }
        self.wakes.open_leases.notify_one();
        Ok(())
    }
}
