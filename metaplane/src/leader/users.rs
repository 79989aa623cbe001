//! Once a second, has [`crate::users::limits`] count what each user holds (R122, R123), and ends
//! the sessions that ignore the recall of a delegation.

use crate::base::StopSignal;
use crate::service::MetadataShardService;
use ebb_metaplane_protocol::{FsResult, Request, SessionCall};
use std::time::Duration;

const USER_LIMIT_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl MetadataShardService {
    /// The leader's loop that enforces per-user limits. It counts each user's open handles, locks,
    /// and replies cached for retries. It also ends sessions that ignore the recall of a
    /// delegation.
    pub(crate) async fn run_user_limit_enforcement(&self, stop: StopSignal) {
        while !stop.is_stopped_after_sleep(USER_LIMIT_POLL_INTERVAL).await {
            if let Err(e) = self.enforce_user_limits().await {
                tracing::debug!(error = %e, "counting what users hold failed");
            }
        }
    }

    async fn enforce_user_limits(&self) -> FsResult<()> {
        let table = self.user_table()?;
        if table.version == 0 {
            return Ok(());
        }
        self.users.limiter.count_usage_of_sessions()?;
        let is_node_silent = self.flusher.may_node_be_silent();
        for session in self.clients.delegations.recall_timers.overdue_holders(is_node_silent)? {
            tracing::warn!(%session, "the session ends, because it doesn't return a delegation");
            let close = Request::Session(SessionCall::Close(session));
            match self.shard.is_first_shard() {
                true => self.clients.sessions.end_sessions(vec![session]).await?,
                false => drop(
                    self.send_request_to_shard_leader(0, &close, USER_LIMIT_POLL_INTERVAL).await?,
                ),
            }
        }
        Ok(())
    }
}
