//! When each session was last renewed. `leader/sessions.rs` ends the sessions that have expired.

use ebb_dataplane_protocol::SessionId;
use ebb_namespace::limits::SESSION_TTL_MS;
use ebb_rpc::awake::Instant;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const SESSION_TTL: Duration = Duration::from_millis(SESSION_TTL_MS);

/// The last renewal of each session.
#[derive(Debug, Default)]
pub(crate) struct SessionRenewals {
    last_renewed_at_by_session: Mutex<HashMap<SessionId, Instant>>,
    /// Held while a session with many open files is being ended, so that only one such teardown
    /// runs at a time.
    pub(crate) many_handle_session_end_lock: tokio::sync::Mutex<()>,
}

impl SessionRenewals {
    fn lock_renewals(&self) -> MutexGuard<'_, HashMap<SessionId, Instant>> {
        self.last_renewed_at_by_session.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forgets all renewals.
    pub(crate) fn clear(&self) {
        self.lock_renewals().clear();
    }

    /// Records that the session's client has just been in contact, which restarts the session's
    /// timeout.
    pub(crate) fn renew(&self, session: SessionId) {
        self.lock_renewals().insert(session, Instant::now());
    }

    /// Whether [`Self::find_expired_sessions`] may have work at `now`: a renewal is overdue, or the
    /// state machine has `session_count` sessions and this table has not.
    pub(crate) fn is_check_due(&self, session_count: u64, now: Instant) -> bool {
        let all = self.lock_renewals();
        all.len() as u64 != session_count || all.values().any(|at| *at + SESSION_TTL <= now)
    }

    /// Returns the sessions that haven't been renewed for `SESSION_TTL`.
    ///
    /// `sessions` must list all sessions that the state machine has. A listed session without a
    /// recorded renewal counts as renewed at `now`. The renewals of unlisted sessions are
    /// forgotten.
    pub(crate) fn find_expired_sessions(
        &self,
        mut sessions: Vec<SessionId>,
        now: Instant,
    ) -> Vec<SessionId> {
        let mut all = self.lock_renewals();
        *all = sessions.iter().map(|id| (*id, all.get(id).copied().unwrap_or(now))).collect();
        sessions.retain(|id| all.get(id).is_some_and(|renewed| *renewed + SESSION_TTL <= now));
        sessions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_session_expires_a_lease_after_its_renewal_or_after_it_was_first_seen() {
        let (clock, renewed, unknown) = (SessionRenewals::default(), SessionId(1), SessionId(2));
        clock.renew(renewed);
        let start = clock.lock_renewals()[&renewed];
        let find_expired =
            |after| clock.find_expired_sessions(vec![renewed, unknown], start + after);
        assert_eq!(find_expired(SESSION_TTL - SECOND), []);
        assert!(!clock.is_check_due(2, start) && clock.is_check_due(3, start));
        assert!(clock.is_check_due(2, start + SESSION_TTL));
        assert_eq!(find_expired(SESSION_TTL), [renewed]);
        assert_eq!(find_expired(2 * (SESSION_TTL - SECOND)), [renewed]);
        assert_eq!(find_expired(2 * SESSION_TTL), [renewed, unknown]);
        assert_eq!(clock.find_expired_sessions(Vec::new(), start), []);
        assert!(clock.lock_renewals().is_empty(), "ended sessions are forgotten");
    }
}
