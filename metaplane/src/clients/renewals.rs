//! When each session was last renewed, and what its client has reported with that. `sessions.rs`
//! ends the sessions that have expired.

use ebb_dataplane_protocol::{ProtocolVersion, SessionId};
use ebb_metaplane_protocol::history::ClientLoad;
use ebb_namespace::limits::SESSION_TTL_MS;
use ebb_rpc::Mutex;
use ebb_rpc::awake::Instant;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::MutexGuard;
use std::time::Duration;

const SESSION_TTL: Duration = Duration::from_millis(SESSION_TTL_MS);
/// A new leader's grace period lasts while clients return, with pauses shorter than this.
const GRACE_PERIOD_PAUSE_MAX: Duration = Duration::from_secs(10);
/// The grace period ends after this time, even if clients still return.
const GRACE_PERIOD_MAX: Duration = Duration::from_millis(4 * SESSION_TTL_MS);
/// A reported load counts for this long. An idle client reports every 10 s.
const LOAD_REPORT_TTL: Duration = Duration::from_secs(15);
/// For the order of the busiest clients, a request to the leader counts as this many bytes.
const BYTES_PER_METADATA_REQUEST: u64 = 64 << 10;
/// Maximum number of the busiest clients that `ebb top` gets.
const BUSIEST_CLIENTS_MAX: usize = 20;

/// The time after an election in which the sessions of earlier leaders don't expire (R184).
#[derive(Debug)]
struct GracePeriod {
    began_at: Instant,
    /// The sessions whose clients haven't reached this leader yet.
    awaited: HashSet<SessionId>,
    last_return_at: Instant,
}

impl GracePeriod {
    fn protects(&self, session: SessionId, now: Instant) -> bool {
        self.awaited.contains(&session)
            && now < self.last_return_at + GRACE_PERIOD_PAUSE_MAX
            && now < self.began_at + GRACE_PERIOD_MAX
    }
}

/// The last renewal of each session.
#[derive(Debug, Default)]
pub(crate) struct SessionRenewals {
    last_renewed_at_by_session: Mutex<HashMap<SessionId, Instant>>,
    /// The sessions whose clients have an older protocol version than this program. All of them
    /// have a renewal.
    sessions_of_older_clients: Mutex<BTreeSet<SessionId>>,
    /// The last report of each session that has a load, and its time. All of them have a renewal.
    loads_by_session: Mutex<BTreeMap<SessionId, (ClientLoad, Instant)>>,
    /// `None` until the leader has read the sessions.
    grace_period: Mutex<Option<GracePeriod>>,
}

impl SessionRenewals {
    /// The sessions whose clients have an older protocol version than this program. Some of them
    /// may have just ended.
    pub(crate) fn lock_older_clients(&self) -> MutexGuard<'_, BTreeSet<SessionId>> {
        self.sessions_of_older_clients.lock()
    }

    /// Records the newest protocol version of a session's client. It changes when a mount is
    /// upgraded.
    pub(crate) fn record_client_version(&self, session: SessionId, version: ProtocolVersion) {
        if version >= ProtocolVersion::NEWEST {
            self.lock_older_clients().remove(&session);
        } else if self.last_renewed_at_by_session.lock().contains_key(&session) {
            self.lock_older_clients().insert(session);
        }
    }

    /// Records the load that a session's client has reported.
    pub(crate) fn record_load(&self, session: SessionId, load: ClientLoad) {
        if load == ClientLoad::default() {
            self.loads_by_session.lock().remove(&session);
        } else if self.last_renewed_at_by_session.lock().contains_key(&session) {
            self.loads_by_session.lock().insert(session, (load, Instant::now()));
        }
    }

    /// The sessions with the highest load, in that order. Some of them may have just ended.
    pub(crate) fn busiest_sessions(&self) -> Vec<(SessionId, ClientLoad)> {
        let loads = self.loads_by_session.lock();
        let current = loads.iter().filter(|(_, (_, at))| at.elapsed() < LOAD_REPORT_TTL);
        let mut busiest = Vec::from_iter(current.map(|(session, (load, _))| (*session, *load)));
        drop(loads);
        busiest.sort_by_key(|(_, load)| {
            let requests = load.metadata_requests_per_s.saturating_mul(BYTES_PER_METADATA_REQUEST);
            let bytes = load.read_bytes_per_s.saturating_add(load.written_bytes_per_s);
            std::cmp::Reverse(bytes.saturating_add(requests))
        });
        busiest.truncate(BUSIEST_CLIENTS_MAX);
        busiest
    }

    /// Forgets all renewals.
    pub(crate) fn clear(&self) {
        self.loads_by_session.lock().clear();
        self.lock_older_clients().clear();
        self.last_renewed_at_by_session.lock().clear();
        *self.grace_period.lock() = None;
    }

    /// Records that the session's client has just been in contact, which restarts the session's
    /// timeout.
    pub(crate) fn renew(&self, session: SessionId) {
        self.renew_at(session, Instant::now());
    }

    fn renew_at(&self, session: SessionId, now: Instant) {
        self.last_renewed_at_by_session.lock().insert(session, now);
        if let Some(grace) = self.grace_period.lock().as_mut()
            && grace.awaited.remove(&session)
        {
            grace.last_return_at = now;
        }
    }

    /// Whether [`Self::find_expired_sessions`] may have work at `now`: a renewal is overdue, or the
    /// state machine has `session_count` sessions and this table has not.
    pub(super) fn is_check_due(&self, session_count: u64, now: Instant) -> bool {
        let all = self.last_renewed_at_by_session.lock();
        all.len() as u64 != session_count || all.values().any(|at| *at + SESSION_TTL <= now)
    }

    /// Returns the sessions that haven't been renewed for `SESSION_TTL`, except for those in the
    /// grace period.
    ///
    /// `sessions` must list all sessions that the state machine has. A listed session without a
    /// recorded renewal counts as renewed at `now`. The renewals of unlisted sessions are
    /// forgotten.
    pub(super) fn find_expired_sessions(
        &self,
        mut sessions: Vec<SessionId>,
        now: Instant,
    ) -> Vec<SessionId> {
        let (mut all, mut grace) =
            (self.last_renewed_at_by_session.lock(), self.grace_period.lock());
        let grace = grace.get_or_insert_with(|| GracePeriod {
            began_at: now,
            awaited: sessions.iter().copied().filter(|id| !all.contains_key(id)).collect(),
            last_return_at: now,
        });
        *all = sessions.iter().map(|id| (*id, all.get(id).copied().unwrap_or(now))).collect();
        self.lock_older_clients().retain(|id| all.contains_key(id));
        self.loads_by_session.lock().retain(|id, _| all.contains_key(id));
        sessions.retain(|id| all.get(id).is_some_and(|renewed| *renewed + SESSION_TTL <= now));
        sessions.retain(|id| !grace.protects(*id, now));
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
        let start = clock.last_renewed_at_by_session.lock()[&renewed];
        let find_expired =
            |after| clock.find_expired_sessions(vec![renewed, unknown], start + after);
        assert_eq!(find_expired(SESSION_TTL - SECOND), []);
        assert!(!clock.is_check_due(2, start) && clock.is_check_due(3, start));
        assert!(clock.is_check_due(2, start + SESSION_TTL));
        assert_eq!(find_expired(SESSION_TTL), [renewed]);
        assert_eq!(find_expired(2 * (SESSION_TTL - SECOND)), [renewed]);
        assert_eq!(find_expired(2 * SESSION_TTL), [renewed, unknown]);
        assert_eq!(clock.find_expired_sessions(Vec::new(), start), []);
        assert!(clock.last_renewed_at_by_session.lock().is_empty(), "ended sessions are forgotten");
    }

    #[test]
    fn only_live_sessions_have_a_load_and_the_busiest_come_first() {
        let renewals = SessionRenewals::default();
        let load = |n| ClientLoad {
            read_bytes_per_s: n,
            metadata_requests_per_s: n,
            ..Default::default()
        };
        (0..100).for_each(|n| renewals.renew(SessionId(n)));
        (0..200).for_each(|n| renewals.record_load(SessionId(n), load(n)));
        renewals.record_load(SessionId(1), load(u64::MAX));
        renewals.record_load(SessionId(99), load(0));
        let busiest = || Vec::from_iter(renewals.busiest_sessions().iter().map(|(id, _)| id.0));
        assert_eq!((&busiest()[..3], busiest().len()), (&[1, 98, 97][..], BUSIEST_CLIENTS_MAX));
        renewals.find_expired_sessions(vec![SessionId(5)], Instant::now());
        assert_eq!(busiest(), [5]);
    }

    #[test]
    fn sessions_wait_while_a_crowd_returns_to_a_new_leader_but_not_for_ever() {
        let crowd = || Vec::from_iter((0..200).map(SessionId));
        // One client returns each second, until `last_second`.
        let first_expiry_of_last_client = |last_second: u32| {
            let (renewals, start) = (SessionRenewals::default(), Instant::now());
            (0..200).find(|second: &u32| {
                let now = start + *second * SECOND;
                if (1..=last_second).contains(second) {
                    renewals.renew_at(SessionId((*second).into()), now);
                }
                renewals.find_expired_sessions(crowd(), now).contains(&SessionId(199))
            })
        };
        assert_eq!([5, 50, 190].map(first_expiry_of_last_client), [30, 60, 120].map(Some));
    }
}
