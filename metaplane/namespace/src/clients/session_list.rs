//! Tells data nodes and other metadata shards which sessions have ended (R118). A ring buffer has
//! the ids of the sessions that ended last, so a peer gets only what has changed since its last
//! call (R172). The buffer is replicated, so a change of leader makes no difference.

use crate::StateReader;
use crate::limits::RECENT_SESSION_ENDS_MAX;
use crate::state::counters::StateCounter;
use crate::state::tables::*;
use ebb_dataplane_protocol::SessionId;
use ebb_dataplane_protocol::auth::{SessionListUpdate, SessionListVersion};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::shards::EndedSessions;
use ebb_metaplane_protocol::user_table::UserTable;

/// The key for the session that ended after `earlier_count` others.
fn slot_key(earlier_count: u64) -> Vec<u8> {
    key(RECENT_SESSION_ENDS_TABLE, &[&be_bytes(earlier_count % RECENT_SESSION_ENDS_MAX)])
}

impl StateReader<'_> {
    fn session_list_version(&self) -> FsResult<SessionListVersion> {
        Ok(SessionListVersion {
            incarnation: self.counter(StateCounter::Incarnation)?,
            user_table_version: self.user_table_version()?,
            ended_count: self.counter(StateCounter::SessionsEnded)?,
            highest_session_number: self.counter(StateCounter::NextSession)?,
        })
    }

    /// The sessions that ended between two versions. `None` if the ring buffer lacks any of them.
    fn sessions_ended_between(
        &self,
        known: SessionListVersion,
        now: SessionListVersion,
    ) -> Option<Vec<SessionId>> {
        if known.incarnation != now.incarnation
            || known.highest_session_number > now.highest_session_number
            || now.ended_count.checked_sub(known.ended_count)? > RECENT_SESSION_ENDS_MAX
        {
            return None;
        }
        (known.ended_count..now.ended_count)
            .map(|n| u64_at(&self.0.get(&slot_key(n))?, 0).ok().map(SessionId))
            .collect()
    }

    /// Returns the update for a data node's list of the token sessions that it may serve, or `None`
    /// if the version `known` is current. `user_table` must be that of this state.
    ///
    /// If a user loses an access right, the user's sessions are ended, but that may take a while.
    /// So after a change of the user table the node gets the whole list, which omits these sessions
    /// immediately (R118).
    pub fn session_list_update(
        &self,
        known: Option<SessionListVersion>,
        user_table: &UserTable,
    ) -> FsResult<Option<SessionListUpdate>> {
        let version = self.session_list_version()?;
        let changes = known
            .filter(|known| known.user_table_version == version.user_table_version)
            .and_then(|known| Some((known, self.sessions_ended_between(known, version)?)));
        let (first_number, ended) = match changes {
            None => (0, None),
            Some((_, ended)) if ended.is_empty() => return Ok(None),
            Some((known, mut ended)) => {
                ended.retain(|id| id.is_token_authenticated());
                if ended.is_empty() {
                    // Only the count moves on, so that the node's cores have nothing to do.
                    let version = SessionListVersion { ended_count: version.ended_count, ..known };
                    let added = Vec::new();
                    return Ok(Some(SessionListUpdate { version, ended: Some(ended), added }));
                }
                ended.sort_unstable();
                (known.highest_session_number + 1, Some(ended))
            }
        };
        let added = self
            .sessions_from(SessionId::new_token_authenticated(first_number), usize::MAX)?
            .into_iter()
            .filter(|(_, s)| {
                s.token_info.as_ref().is_some_and(|t| !user_table.has_session_user_lost_rights(t))
            })
            .map(|(id, _)| id)
            .collect();
        Ok(Some(SessionListUpdate { version, ended, added }))
    }

    /// Tells another metadata shard which of the sessions `asked` have ended, and which sessions
    /// have ended since the version `known`.
    pub fn ended_sessions_for_shard(
        &self,
        asked: &[SessionId],
        known: SessionListVersion,
    ) -> FsResult<EndedSessions> {
        let version = self.session_list_version()?;
        let mut among_asked = Vec::new();
        for &session in asked {
            among_asked.extend((!self.session_exists(session)?).then_some(session));
        }
        let since_version = self.sessions_ended_between(known, version);
        Ok(EndedSessions { among_asked, since_version, version })
    }
}

impl CommandContext<'_> {
    pub(super) fn record_session_end(&mut self, id: SessionId) -> FsResult<()> {
        let count = self.kv.increment_counter(StateCounter::SessionsEnded)?;
        self.kv.put(&slot_key(count - 1), &be_bytes(id.0));
        Ok(())
    }
}
