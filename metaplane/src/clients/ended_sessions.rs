//! Ends a session in this metadata shard after it has ended in the first shard, which alone opens
//! sessions and lets them expire.

use super::sessions::Sessions;
use crate::base::StopSignal;
use ebb_dataplane_protocol::SessionId;
use ebb_dataplane_protocol::auth::SessionListVersion;
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::shards::{EndedSessions, ShardCall};
use std::collections::HashSet;
use std::time::Duration;

/// How often a metadata shard asks the first shard which sessions have ended.
const ENDED_SESSION_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The sessions of this shard that were alive in the first shard at `version`. The first shard
/// reports their ends unasked, so this shard asks only about its other sessions (R172). Those are
/// new here, or have ended and aren't removed yet.
#[derive(Debug, Default)]
struct ConfirmedSessions {
    ids: HashSet<SessionId>,
    version: SessionListVersion,
}

impl ConfirmedSessions {
    /// Returns those of this shard's sessions about which it must ask.
    fn unconfirmed(&self, mut all: Vec<SessionId>) -> Vec<SessionId> {
        all.retain(|id| !self.ids.contains(id));
        all
    }

    /// Takes in the reply to a call about `asked`, and returns the sessions to end in this shard.
    fn apply_reply(&mut self, asked: Vec<SessionId>, reply: EndedSessions) -> Vec<SessionId> {
        if reply.since_version.is_none() {
            // Ends may have been missed, so the next call asks about these sessions again.
            self.ids.clear();
        }
        self.ids.extend(asked);
        self.version = reply.version;
        let mut ended = reply.among_asked;
        ended.extend(reply.since_version.unwrap_or_default());
        ended.retain(|id| self.ids.remove(id));
        ended
    }
}

impl Sessions {
    /// The leader's loop that ends sessions in this metadata shard after they have ended in the
    /// first shard.
    pub(crate) async fn run_session_end_propagation_loop(&self, stop: StopSignal) {
        let mut confirmed = ConfirmedSessions::default();
        while !stop.is_stopped_after_sleep(ENDED_SESSION_POLL_INTERVAL).await {
            if let Err(e) = self.poll_and_remove_ended_sessions(&mut confirmed).await {
                tracing::debug!(error = %e, "asking for ended sessions failed");
            }
        }
    }

    async fn poll_and_remove_ended_sessions(
        &self,
        confirmed: &mut ConfirmedSessions,
    ) -> FsResult<()> {
        let all = self.context.read_state(|r| r.session_ids())?;
        if all.is_empty() {
            return Ok(());
        }
        let asked = confirmed.unconfirmed(all);
        let call = ShardCall::Ended(asked.clone(), confirmed.version);
        let reply = self.context.call_shard_leader(0, call).await?.into_sessions()?;
        let ended = confirmed.apply_reply(asked, reply);
        if ended.is_empty() { Ok(()) } else { self.end_sessions(ended).await }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(numbers: &[u64]) -> Vec<SessionId> {
        numbers.iter().copied().map(SessionId).collect()
    }

    #[test]
    fn a_shard_asks_only_about_sessions_that_are_new_or_not_yet_removed() {
        let mut confirmed = ConfirmedSessions::default();
        // The shard has sessions 1 to `last`. Returns how many it asks about, and which it ends.
        let mut poll = |last: u64, among_asked: &[u64], since: Option<Vec<SessionId>>| {
            let asked = confirmed.unconfirmed((1..=last).map(SessionId).collect());
            let reply = EndedSessions {
                among_asked: ids(among_asked),
                since_version: since,
                version: SessionListVersion::default(),
            };
            (asked.len(), confirmed.apply_reply(asked, reply))
        };
        assert_eq!(poll(5_000, &[], None), (5_000, ids(&[])));
        assert_eq!(poll(5_000, &[], Some(ids(&[7, 5_001]))), (0, ids(&[7])));
        // Session 7 couldn't be removed yet, and 5,001 arrives here after its end was reported.
        assert_eq!(poll(5_001, &[7, 5_001], Some(ids(&[]))), (2, ids(&[7, 5_001])));
        // The shard has fallen too far behind.
        assert_eq!(poll(5_000, &[7], None), (1, ids(&[7])));
        assert_eq!(poll(5_000, &[7, 8], Some(ids(&[8]))), (5_000, ids(&[7, 8])));
    }
}
