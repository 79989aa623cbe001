//! Answers a client's *watch call*: the long poll that renews its session and its lease, and brings
//! it the leader's recalls (docs/change/PROTOCOL.md, R52 and R173).
//!
//! **R174 An idle client's session is renewed when its call begins, and when it ends.** *Prevents*:
//! a client that is cut off for 21 s loses its locks. *Costs*: the session of a client that dies
//! while it is idle lasts up to 40 s.

use super::sessions::Sessions;
use crate::base::increment_counter;
use ebb_dataplane_protocol::SessionId;
use ebb_metaplane_protocol::lease::{
    OPEN_LEASE_RETURNS_PER_WATCH_MAX, RecallWatchReply, RecallWatchRequest,
};
use ebb_metaplane_protocol::{FsError, FsResult};

impl Sessions {
    pub(crate) async fn answer_watch_call(
        &self,
        session: SessionId,
        watch: &RecallWatchRequest,
    ) -> FsResult<RecallWatchReply> {
        if watch.returned_open_leases.len() > OPEN_LEASE_RETURNS_PER_WATCH_MAX {
            return Err(FsError::Invalid(format!(
                "more than {OPEN_LEASE_RETURNS_PER_WATCH_MAX} files given back in one call"
            )));
        }
        increment_counter(&self.context.event_counters.watch_calls_received);
        // Renew the session before the linearizable read below. A slow leader may not finish that
        // read before the session expires (R101).
        //
        // The client relies on its delegations for as long as its cache lease lasts. So the session
        // must last at least as long as that lease.
        self.renew_session_if_first_shard(session);
        // An idle client gets no lease, so its call needs no round trip to the other voters.
        let is_known_and_idle =
            watch.is_idle && self.context.read_state(|r| r.session_exists(session))?;
        if !is_known_and_idle {
            // This call renews the client's cache lease. The linearizable read proves that a
            // majority still followed this leader after the client sent the call. So any new leader
            // is elected after that moment. A new leader waits one lease duration before it serves,
            // and by then the renewed lease has ended (R55).
            let lives = self.context.voter.read(|r| r.session_exists(session));
            let lives = lives.await??;
            // The session may exist in the first metadata shard and be unknown in this one.
            if !lives && !self.copy_session_from_first_shard(session).await? {
                return Err(FsError::SessionExpired);
            }
        }
        self.context.session_contacts.record_contact(session);
        if watch.watch_call_number == 0 {
            return Ok(RecallWatchReply::default());
        }
        let reply = self.context.voter.leases().answer_watch_call(session, watch).await;
        if watch.is_idle {
            // The time in which the leader held the call doesn't count against the session (R174).
            self.renew_session_if_first_shard(session);
        }
        Ok(reply)
    }

    fn renew_session_if_first_shard(&self, session: SessionId) {
        if self.context.shard.is_first_shard() {
            self.renewals.renew(session);
        }
    }
}
