//! Leases of sessions. Renewals are only in the leader's memory. A session without a renewal for a
//! whole lease is ended, which fences its writes (PROTOCOL R18–R20).
//!
//! A new leader has no renewals in memory, so it first gives every session a full lease. The
//! leader's own stalls don't count against a session (R101).

use super::renewals::SessionRenewals;
use crate::base::{ShardContext, StopSignal, increment_counter};
use ebb_dataplane_protocol::SessionId;
use ebb_metaplane_protocol::command::ShardCommand;
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{Command, FsResult};
use ebb_rpc::awake::Instant;
use futures::StreamExt;
use std::sync::Arc;
use std::time::Duration;

/// How often to check for expired sessions.
const SESSION_EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(1_000);

/// Maximum number of sessions that one Raft command ends. So other commands run in between when
/// many clients die at once (R186).
const SESSIONS_PER_END_COMMAND_MAX: usize = 128;
/// Maximum number of client sessions that the leader ends concurrently. Applies to sessions that
/// authenticated with a user's token, because these are ended individually, not all in one Raft
/// command.
const CONCURRENT_SESSION_ENDS_MAX: usize = 256;
/// Sessions that authenticated with a user's token, and have more open handles than this, are ended
/// one Raft command at a time, under `many_handle_session_end_lock`. Closing many handles is slow,
/// and other commands must be able to run in between.
const LARGE_SESSION_HANDLE_THRESHOLD: u32 = 128;

/// Renews and ends the sessions of one metadata shard.
pub(crate) struct Sessions {
    pub(super) context: Arc<ShardContext>,
    pub(crate) renewals: SessionRenewals,
    /// Held while a session with many open files is being ended, so that only one such teardown
    /// runs at a time.
    many_handle_session_end_lock: tokio::sync::Mutex<()>,
}

impl Sessions {
    pub(crate) fn new(context: &Arc<ShardContext>) -> Self {
        Self {
            context: Arc::clone(context),
            renewals: SessionRenewals::default(),
            many_handle_session_end_lock: Default::default(),
        }
    }

    /// The leader's loop that ends expired sessions.
    pub(crate) async fn run_session_expiry(&self, stop: StopSignal) {
        // Forget the session renewal times from this voter's earlier leadership. They are outdated:
        // meanwhile clients have renewed their sessions at another leader, or couldn't reach any
        // leader.
        self.renewals.clear();
        while !stop.is_stopped_after_sleep(SESSION_EXPIRY_POLL_INTERVAL).await {
            if let Err(e) = self.end_expired_sessions().await {
                tracing::debug!(error = %e, "ending expired sessions failed");
            }
        }
    }

    async fn end_expired_sessions(&self) -> FsResult<()> {
        // Take the time before reading the list of sessions. Whatever slows that read also delays
        // the clients' lease renewals, so the read's duration must not count against the sessions.
        let now = Instant::now();
        let count = self.context.read_state(|r| r.session_count())?;
        if !self.renewals.is_check_due(count, now) {
            return Ok(());
        }
        let all = self.context.voter.read(|r| r.session_ids()).await??;
        let gone = self.renewals.find_expired_sessions(all, now);
        if gone.is_empty() {
            return Ok(());
        }
        for session in &gone {
            tracing::info!(%session, "the session expired; its writes are fenced");
            increment_counter(&self.context.event_counters.sessions_expired);
        }
        self.end_sessions(gone).await
    }

    async fn end_session_in_steps(&self, session: SessionId) -> FsResult<()> {
        let handles = || self.context.read_state(|r| r.handle_count(session));
        loop {
            let before = handles()?;
            let step = Command::EndSessions(vec![session]);
            if before > Some(LARGE_SESSION_HANDLE_THRESHOLD) {
                // Closing many handles takes long, so run only one such command at a time. Other
                // Raft commands can then run in between.
                //
                // Don't wait for the cache recalls that the command causes. A slow client could
                // delay them, and would then block the end of all other large sessions behind
                // `many_handle_session_end_lock`.
                let _alone = self.many_handle_session_end_lock.lock().await;
                self.context.voter.submit_without_recall_wait(step).await?;
                self.context.loop_wakeups.command_applied.notify_one();
            } else {
                self.context.submit_command(step).await?;
            }
            // Each `EndSessions` command closes a limited number of handles. Stop when the session
            // is gone, or when the last command made no progress. Progress stalls while one of the
            // session's files is moving to another metadata shard, and the session then stays for
            // now.
            if handles()?.is_none_or(|left| Some(left) >= before) {
                return Ok(());
            }
        }
    }

    /// Ends sessions, and forgets their leases.
    pub(crate) async fn end_sessions(&self, ended: Vec<SessionId>) -> FsResult<()> {
        // One Raft command ends many sessions that authenticated with the cluster key. A session
        // that authenticated with a user's token is ended separately, because closing its handles
        // may take several commands. The token sessions are ended concurrently, because each may
        // wait for clients to answer cache recalls.
        let (token_sessions, cluster_key_sessions): (Vec<SessionId>, Vec<SessionId>) =
            ended.iter().partition(|id| id.is_token_authenticated());
        let ends = token_sessions.into_iter().map(|session| self.end_session_in_steps(session));
        let (mut ends, mut result) = (
            futures::stream::iter(Vec::from_iter(ends))
                .buffer_unordered(CONCURRENT_SESSION_ENDS_MAX),
            Ok(()),
        );
        for batch in cluster_key_sessions.chunks(SESSIONS_PER_END_COMMAND_MAX) {
            self.context.submit_command(Command::EndSessions(batch.to_vec())).await?;
        }
        while let Some(end) = ends.next().await {
            result = result.and(end);
        }
        result?;
        for session in ended {
            self.context.voter.leases().remove_session(session);
        }
        self.context.loop_wakeups.leased_file_unlinked.notify_one();
        Ok(())
    }

    /// Copies a session from the first metadata shard, where sessions are opened, into this shard.
    /// Returns `false` if the session has ended, or if this is the first shard itself.
    pub(crate) async fn copy_session_from_first_shard(&self, session: SessionId) -> FsResult<bool> {
        if self.context.shard.is_first_shard() {
            return Ok(false);
        }
        let reply = self.context.call_shard_leader(0, ShardCall::Session(session)).await?;
        let Some((client, label, holder)) = reply.into_session()? else { return Ok(false) };
        let admit = ShardCommand::AdmitSession { session, client, label, holder };
        self.context.submit_server_command(Command::Shard(admit)).await?;
        Ok(true)
    }
}
