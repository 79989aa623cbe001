//! Leases of sessions. Renewals are recorded in memory and committed in batches. A session without
//! a renewal for a whole lease is ended, which fences its writes (PROTOCOL §5).
//!
//! A new leader has no renewals in memory, so it first gives every session a full lease. The
//! leader's own stalls don't count against a session (R101).

use crate::base::{Stop, count, fs_error};
use crate::service::Service;
use ebb_dataplane_protocol::SessionId;
use ebb_metaplane_protocol::{Command, FsResult};
use ebb_namespace::limits::SESSION_TTL_MS;
use ebb_rpc::awake::Instant;
use ebb_voter::raft::clock::now;
use futures::StreamExt;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How often renewals are committed.
const COMMIT_EVERY: Duration = Duration::from_millis(SESSION_TTL_MS / 4);
/// How often to check for expired sessions.
const LOOK_EVERY: Duration = Duration::from_millis(1_000);

/// Sessions of tokens that are ended at a time, and the handles of one that needs no turn.
const ENDS_AT_ONCE: usize = 256;
const FEW_HANDLES: u32 = 128;

/// When no client has had a cache lease for this long, the log records that.
const NO_LEASES_FOR: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
struct Renewed {
    at: Instant,
    committed: bool,
}

/// The last renewal of each session, and the turn of those that end with many handles.
#[derive(Debug, Default)]
pub(crate) struct SessionClock(Mutex<HashMap<SessionId, Renewed>>, tokio::sync::Mutex<()>);

impl SessionClock {
    fn all(&self) -> MutexGuard<'_, HashMap<SessionId, Renewed>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a renewal.
    pub(crate) fn renew(&self, session: SessionId) {
        self.all().insert(session, Renewed { at: Instant::now(), committed: false });
    }

    /// Forgets a session that ended.
    pub(crate) fn forget(&self, session: SessionId) {
        self.all().remove(&session);
    }

    fn uncommitted(&self) -> Vec<SessionId> {
        let mut all = self.all();
        let mut due = Vec::new();
        for (id, r) in all.iter_mut().filter(|(_, r)| !r.committed) {
            r.committed = true;
            due.push(*id);
        }
        due.sort_unstable();
        due
    }

    fn heard_within(&self, session: SessionId, limit: Duration) -> bool {
        self.all().get(&session).is_some_and(|r| r.at.elapsed() < limit)
    }

    fn forget_old(&self, limit: Duration) {
        self.all().retain(|_, r| r.at.elapsed() < limit);
    }
}

impl Service {
    /// The leader's loop.
    pub(crate) async fn run_sessions(&self, stop: Stop) {
        let ttl = Duration::from_millis(SESSION_TTL_MS);
        // A new leader gives every session a full lease.
        while let Err(e) = self.renew_all().await {
            tracing::debug!(error = %e, "renewing all sessions failed; retrying");
            if stop.sleep(LOOK_EVERY).await {
                return;
            }
        }
        let mut committed = Instant::now();
        while !stop.sleep(LOOK_EVERY).await {
            if committed.elapsed() >= COMMIT_EVERY {
                committed = Instant::now();
                let due = self.sessions.uncommitted();
                if !due.is_empty()
                    && let Err(e) = self.submit(Command::RenewSessions(due)).await
                {
                    tracing::debug!(error = %e, "renewing sessions failed");
                }
                self.sessions.forget_old(ttl * 2);
            }
            if let Err(e) = self.expire(ttl).await {
                tracing::debug!(error = %e, "ending expired sessions failed");
            }
        }
    }

    /// Watches whether any client has a cache lease.
    pub(crate) async fn run_leases(&self, stop: Stop) {
        let mut leased = Instant::now();
        while !stop.sleep(LOOK_EVERY).await {
            let over = leased.elapsed() >= NO_LEASES_FOR;
            if self.voter.leases().clients() > 0 || over && self.end_leases().await {
                leased = Instant::now();
            }
        }
    }

    /// Records that no client caches metadata, so that the next leader need not wait. Returns
    /// `false` if that isn't certain: the caller must try again, and no lease is given until then.
    async fn end_leases(&self) -> bool {
        let given = self.voter.peek(|_, r| r.has_leases());
        let leases = self.voter.leases();
        if matches!(given, Ok(Ok(true)))
            && leases.close()
            && let Err(e) = self.submit(Command::SetLeases(false)).await
        {
            tracing::debug!(error = %e, "recording that there are no leases failed");
            return false;
        }
        leases.open();
        true
    }

    async fn renew_all(&self) -> FsResult<()> {
        // Includes sessions that were opened at the end of the last lead.
        let all = self.voter.read(|_, r| r.sessions()).await.map_err(fs_error)??;
        let ids: Vec<SessionId> = all.into_iter().map(|s| s.0).collect();
        if !ids.is_empty() {
            self.submit(Command::RenewSessions(ids.clone())).await?;
        }
        ids.into_iter().for_each(|session| self.sessions.renew(session));
        Ok(())
    }

    async fn expire(&self, ttl: Duration) -> FsResult<()> {
        let expired = self.voter.peek(|_, r| r.expired_sessions(now())).map_err(fs_error)??;
        let gone: Vec<SessionId> =
            expired.into_iter().filter(|s| !self.sessions.heard_within(*s, ttl)).collect();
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
                // One large step at a time, so that other commands get their turn. It doesn't wait
                // for leases, which a user can keep: all others would wait for this turn.
                let _alone = self.sessions.1.lock().await;
                self.voter.submit_without_waiting(step).await.map_err(fs_error)?;
                self.wakes.stirred.notify_one();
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
        // Each token's session has commands of its own. They run together, because each may wait
        // for leases.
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
            self.sessions.forget(session);
        }
        self.wakes.lent.notify_one();
        Ok(())
    }
}
