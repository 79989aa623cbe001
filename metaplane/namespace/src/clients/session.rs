//! Client sessions: opening them, ending them, and remembering their replies. A retried request
//! gets the remembered reply, so it is applied only once (I7). When a session ends, the data nodes
//! are told to refuse its further writes to the files that it had open (PROTOCOL R18–R20).

use crate::StateReader;
use crate::limits::*;
use crate::state::client_records::{DelegationState, Session};
use crate::state::counters::StateCounter;
use crate::state::dirtiness::FlushPhase;
use crate::state::tables::*;
use ebb_dataplane_protocol::{Generation, HandleId, InodeId, Sequence, SessionId};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::flush::{NotificationToPrimary, WriteGenerationSealResult};
use ebb_metaplane_protocol::rights::SessionTokenInfo;
use ebb_metaplane_protocol::{FsError, FsResult, RetryReason};
use std::collections::BTreeSet;

/// The state machine deletes a session's remembered replies once the client has acknowledged them.
/// If the client acknowledges at most this many at once, each is looked up by its key. For more, a
/// range scan finds them.
const CACHED_REPLY_POINT_DELETES_MAX: u64 = 8;

/// Number of handles that are read and closed in one step when a session ends.
const HANDLES_CLOSED_PER_STEP: usize = 1_024;

/// Counts of the records that one session occupies in the state machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionRecordCounts {
    /// Number of the session's open handles.
    pub handle_count: u64,
    /// Number of byte ranges that the session has locked.
    pub lock_count: u64,
    /// Number of replies that are remembered in case the session retries a request.
    pub cached_reply_count: u64,
}

impl Session {
    fn record_counts(&self) -> SessionRecordCounts {
        let (handle_count, lock_count) =
            (self.open_handle_count.into(), self.locked_range_count.into());
        SessionRecordCounts {
            handle_count,
            lock_count,
            cached_reply_count: self.cached_reply_count,
        }
    }

    fn cached_replies_max(&self) -> u64 {
        if self.token_info.is_some() {
            CACHED_REPLIES_PER_TOKEN_SESSION_MAX
        } else {
            CACHED_REPLIES_PER_SESSION_MAX
        }
    }
}

/// Shortens a label and replaces its control characters with `?`, so that it is safe to show in a
/// terminal.
fn sanitize_label(label: &str) -> String {
    label[..label.floor_char_boundary(SESSION_LABEL_BYTES_MAX)].replace(char::is_control, "?")
}

impl StateReader<'_> {
    /// Whether a session has so many stored replies that its new requests must wait, until the
    /// client has the reply to its oldest request.
    pub fn is_reply_cache_full(&self, id: SessionId) -> FsResult<bool> {
        Ok(self.session(id)?.is_some_and(|s| s.cached_reply_count >= s.cached_replies_max()))
    }

    pub(crate) fn session(&self, id: SessionId) -> FsResult<Option<Session>> {
        let memo = self.0.decoded_record_cache();
        if let Some(known) = memo.and_then(|m| m.session(id)) {
            return Ok(Some(known));
        }
        let place = key(SESSION_TABLE, &[&be_bytes(id.0)]);
        let Some(session) = self.get_record::<Session>(&place, "session")? else { return Ok(None) };
        if let Some(memo) = memo {
            memo.insert_session(id, session.clone());
        }
        Ok(Some(session))
    }

    /// Whether a session is open in the replicated state. Doesn't check whether its lease has
    /// expired.
    pub fn session_exists(&self, id: SessionId) -> FsResult<bool> {
        Ok(self.session(id)?.is_some())
    }

    /// The identity, label and token of a session's client.
    pub fn session_client_info(
        &self,
        id: SessionId,
    ) -> FsResult<Option<(u128, String, Option<SessionTokenInfo>)>> {
        Ok(self.session(id)?.map(|s| (s.client_id, s.session_label, s.token_info)))
    }

    /// Returns the token holder that opened a session. `None`: the session doesn't exist, or its
    /// client authenticated with the cluster key.
    pub fn session_token_info(&self, id: SessionId) -> FsResult<Option<SessionTokenInfo>> {
        Ok(self.session(id)?.and_then(|s| s.token_info))
    }

    pub(crate) fn all_sessions(&self) -> FsResult<Vec<(SessionId, Session)>> {
        self.sessions_from(SessionId(0), usize::MAX)
    }

    pub(super) fn sessions_from(
        &self,
        first: SessionId,
        count: usize,
    ) -> FsResult<Vec<(SessionId, Session)>> {
        let from = key(SESSION_TABLE, &[&first.0.to_be_bytes()]);
        let all = self.scan_prefix(&[SESSION_TABLE], Some(from.as_slice()), count);
        all.iter()
            .map(|(k, v)| Ok((SessionId(u64_at(k, 1)?), decode_record(v, "session")?)))
            .collect()
    }

    /// The ids of all sessions, in order.
    pub fn session_ids(&self) -> FsResult<Vec<SessionId>> {
        let all = self.scan_prefix(&[SESSION_TABLE], None, usize::MAX);
        all.iter().map(|(k, _)| u64_at(k, 1).map(SessionId)).collect()
    }

    /// The first `count` sessions in order, each with its label.
    pub fn session_ids_and_labels(&self, count: usize) -> FsResult<Vec<(SessionId, String)>> {
        let first = self.sessions_from(SessionId(0), count)?;
        Ok(first.into_iter().map(|(id, s)| (id, s.session_label)).collect())
    }

    /// Whether the client with this id has a session.
    pub fn has_session_of_client(&self, client: u128) -> bool {
        self.0.get(&key(SESSION_BY_CLIENT_TABLE, &[&client.to_be_bytes()])).is_some()
    }

    /// Returns the session labels that begin with `prefix`. With `is_cluster_key_required`,
    /// sessions that authenticated with a token don't count.
    pub fn session_labels(
        &self,
        prefix: &str,
        is_cluster_key_required: bool,
    ) -> FsResult<Vec<String>> {
        let all = self.all_sessions()?.into_iter().map(|(_, session)| session);
        let eligible = all.filter(|s| s.token_info.is_none() || !is_cluster_key_required);
        Ok(eligible.map(|s| s.session_label).filter(|label| label.starts_with(prefix)).collect())
    }

    /// Number of a session's handles.
    pub fn handle_count(&self, id: SessionId) -> FsResult<Option<u32>> {
        Ok(self.session(id)?.map(|s| s.open_handle_count))
    }

    /// Number of sessions.
    pub fn session_count(&self) -> FsResult<u64> {
        self.counter(StateCounter::Sessions)
    }

    /// Returns all sessions that authenticated with a user's access token, in id order. Each comes
    /// with its user and token, and with its numbers of open handles, locks and remembered replies.
    pub fn token_authenticated_sessions(
        &self,
    ) -> FsResult<Vec<(SessionId, SessionTokenInfo, SessionRecordCounts)>> {
        // These sessions have the highest ids, so the others needn't be read.
        let all =
            self.sessions_from(SessionId::new_token_authenticated(0), usize::MAX)?.into_iter();
        Ok(all.filter_map(|(id, s)| Some((id, s.token_info.clone()?, s.record_counts()))).collect())
    }

    /// Whether any file that a session has open is in the middle of a move to another metadata
    /// shard. `handle_key_prefix` is the key prefix of that session's handle records.
    fn has_open_inode_moving_shards(&self, handle_key_prefix: &[u8]) -> FsResult<bool> {
        for (k, _) in self.scan_prefix(handle_key_prefix, None, usize::MAX) {
            if self.check_inode_not_moving_shards(InodeId(u64_at(&k, 9)?)).is_err() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the reply that was remembered for a session's request, for a retry. A reply that
    /// redirects the client to another metadata shard is remembered, too (PROTOCOL R70).
    pub fn cached_reply(
        &self,
        session: SessionId,
        sequence: Sequence,
    ) -> FsResult<Option<FsResult<OpOutcome>>> {
        self.get_record(
            &key(CACHED_REPLY_TABLE, &[&be_bytes(session.0), &be_bytes(sequence.0)]),
            "reply",
        )
    }
}

impl CommandContext<'_> {
    fn put_session(&mut self, id: SessionId, s: &Session) {
        self.kv.put_record(&key(SESSION_TABLE, &[&be_bytes(id.0)]), s);
        if let Some(memo) = self.kv.decoded_record_cache() {
            memo.insert_session(id, s.clone());
        }
    }

    pub(crate) fn update_session(
        &mut self,
        id: SessionId,
        change: impl FnOnce(&mut Session),
    ) -> FsResult<()> {
        if let Some(mut s) = self.reader().session(id)? {
            change(&mut s);
            self.put_session(id, &s);
        }
        Ok(())
    }

    /// Opens a session for a client. If the client id already has a session, returns that one: the
    /// call is a retry, or comes from a process that takes the session over.
    pub(crate) fn open_session(
        &mut self,
        client: u128,
        label: &str,
        holder: Option<SessionTokenInfo>,
        sessions_max: u64,
    ) -> FsResult<SessionId> {
        let client_key = key(SESSION_BY_CLIENT_TABLE, &[&client.to_be_bytes()]);
        if let Some(v) = self.kv.get(&client_key) {
            let id = SessionId(u64_at(&v, 0)?);
            let opener = self.reader().session_token_info(id)?;
            if !SessionTokenInfo::is_same_holder(opener.as_ref(), holder.as_ref()) {
                return Err(FsError::Denied("this client has a session of another token".into()));
            }
            self.update_session(id, |s| s.session_label = sanitize_label(label))?;
            return Ok(id);
        }
        self.reader().check_not_shutting_down()?;
        self.reader().check_no_dump_is_loading()?;
        let sessions_max = sessions_max.min(SESSIONS_MAX);
        if self.reader().session_count()? >= sessions_max {
            return Err(FsError::TooManyClients(format!(
                "all {sessions_max} sessions are in use: end some clients, or raise the metadata \
                 servers' `clients_max`"
            )));
        }
        let number = self.kv.increment_counter(StateCounter::NextSession)?;
        let id = if holder.is_some() {
            SessionId::new_token_authenticated(number)
        } else {
            SessionId(number)
        };
        self.insert_new_session(id, client, label, holder)?;
        Ok(id)
    }

    pub(crate) fn insert_new_session(
        &mut self,
        id: SessionId,
        client_id: u128,
        label: &str,
        token_info: Option<SessionTokenInfo>,
    ) -> FsResult<()> {
        let session = Session {
            client_id,
            session_label: sanitize_label(label),
            token_info,
            lowest_unanswered_sequence: Sequence(0),
            cached_reply_count: 0,
            open_handle_count: 0,
            locked_range_count: 0,
            delegation_state: DelegationState::default(),
        };
        self.put_session(id, &session);
        self.kv.put(&key(SESSION_BY_CLIENT_TABLE, &[&client_id.to_be_bytes()]), &be_bytes(id.0));
        self.kv.add_to_counter(StateCounter::Sessions, 1)?;
        Ok(())
    }

    /// Applies a client's operation exactly once: a repeated request gets the remembered reply. A
    /// reply that asks for a retry isn't remembered, because nothing has changed and the retry has
    /// the same sequence number.
    pub(crate) fn apply_client_op_exactly_once(
        &mut self,
        session: SessionId,
        sequence: Sequence,
        lowest_unanswered_sequence: Sequence,
        op: impl FnOnce(&mut Self) -> FsResult<OpOutcome>,
    ) -> FsResult<OpOutcome> {
        let Some(mut s) = self.reader().session(session)? else {
            return Err(FsError::SessionExpired);
        };
        let has_acknowledged_more = lowest_unanswered_sequence > s.lowest_unanswered_sequence;
        if has_acknowledged_more {
            s.cached_reply_count -=
                self.delete_acknowledged_replies(session, &s, lowest_unanswered_sequence);
            s.lowest_unanswered_sequence = lowest_unanswered_sequence;
        }
        let known = if sequence < s.lowest_unanswered_sequence {
            Some(Err(FsError::TooOld))
        } else if s.cached_reply_count > 0
            && let Some(reply) = self.reader().cached_reply(session, sequence)?
        {
            Some(reply)
        } else if s.cached_reply_count
            >= s.cached_replies_max() + u64::from(sequence == s.lowest_unanswered_sequence)
        {
            // Too many replies are stored for this session's retries, so make the client wait until
            // it has acknowledged some. The client acknowledges replies in order, and can't get
            // past its oldest unanswered request. So the limit is higher by one for that request.
            Some(Err(crate::deferred(RetryReason::ReplyCacheFull)))
        } else {
            None
        };
        if let Some(reply) = known {
            if has_acknowledged_more {
                self.put_session(session, &s);
            }
            return reply;
        }
        debug_assert!(
            sequence >= s.lowest_unanswered_sequence,
            "principle 3: a request runs although its reply may be forgotten"
        );
        debug_assert!(
            s.cached_reply_count <= s.cached_replies_max(),
            "principle 16: too many remembered replies"
        );
        let reply = op(self);
        let is_final = !matches!(reply, Err(FsError::Again { .. } | FsError::ShuttingDown));
        if is_final {
            let place = key(CACHED_REPLY_TABLE, &[&be_bytes(session.0), &be_bytes(sequence.0)]);
            self.kv.put_new(&place, &self.kv.encode_record(&reply));
        }
        if is_final || has_acknowledged_more {
            self.update_session(session, |stored| {
                stored.lowest_unanswered_sequence = s.lowest_unanswered_sequence;
                stored.cached_reply_count = s.cached_reply_count + u64::from(is_final);
            })?;
        }
        reply
    }

    /// Deletes a session's remembered replies with sequence numbers below
    /// `lowest_unanswered_sequence`, and returns how many there were.
    fn delete_acknowledged_replies(
        &mut self,
        id: SessionId,
        s: &Session,
        lowest_unanswered_sequence: Sequence,
    ) -> u64 {
        if s.cached_reply_count == 0 {
            return 0;
        }
        let place =
            |sequence: Sequence| key(CACHED_REPLY_TABLE, &[&be_bytes(id.0), &be_bytes(sequence.0)]);
        // Find the keys of the stored replies to delete. Usually the client acknowledges only a few
        // replies at a time, and looking up each key is then cheaper than a range scan.
        let forgotten: Vec<Vec<u8>> = if lowest_unanswered_sequence.0
            - s.lowest_unanswered_sequence.0
            <= CACHED_REPLY_POINT_DELETES_MAX
        {
            let few = (s.lowest_unanswered_sequence.0..lowest_unanswered_sequence.0)
                .map(|n| place(Sequence(n)));
            few.filter(|k| self.kv.get(k).is_some()).collect()
        } else {
            let (start, end) =
                (place(s.lowest_unanswered_sequence), place(lowest_unanswered_sequence));
            let page =
                self.kv.scan(&start, &end, CACHED_REPLIES_PER_SESSION_MAX as usize + 1, false);
            page.into_iter().map(|(k, _)| k).collect()
        };
        for k in &forgotten {
            self.kv.delete(k);
        }
        (forgotten.len() as u64).min(s.cached_reply_count)
    }

    pub(crate) fn end_sessions(&mut self, ids: &[SessionId]) -> FsResult<()> {
        for &id in ids {
            let Some(s) = self.reader().session(id)? else { continue };
            let prefix = key(HANDLES_BY_SESSION_TABLE, &[&be_bytes(id.0)]);
            if self.reader().has_key_with_prefix(&[PREPARED_TX_TABLE])
                && self.reader().has_open_inode_moving_shards(&prefix)?
            {
                // One of the session's open files is moving to another metadata shard, so the
                // session can't end now. Skip it; the leader will propose `EndSessions` for it
                // again.
                continue;
            }
            // If a token user's session has many open handles, this command closes only some of
            // them. The leader repeats the command until the session has ended, and other clients
            // are served in between.
            let closes_one_page_only =
                s.token_info.is_some() && s.open_handle_count as usize > HANDLES_CLOSED_PER_STEP;
            let mut written = BTreeSet::new();
            loop {
                let page = self.reader().scan_prefix(&prefix, None, HANDLES_CLOSED_PER_STEP);
                if page.is_empty() {
                    break;
                }
                for (k, write) in page {
                    let handle = HandleId(u64_at(&k, 17)?);
                    let inode = InodeId(u64_at(&k, 9)?);
                    if write.first() == Some(&1) {
                        written.insert(inode);
                    }
                    self.close_handle(id, inode, handle)?;
                }
                if closes_one_page_only {
                    break;
                }
            }
            for inode in written {
                self.fence_current_writers(inode)?;
            }
            if closes_one_page_only {
                continue;
            }
            let replies = key(CACHED_REPLY_TABLE, &[&be_bytes(id.0)]);
            loop {
                let page = self.reader().scan_prefix(&replies, None, 1024);
                if page.is_empty() {
                    break;
                }
                for (k, _) in page {
                    self.kv.delete(&k);
                }
            }
            self.kv.delete_prefix(&key(REDIRECT_SHARD_BY_HANDLE_TABLE, &[&be_bytes(id.0)]));
            self.kv.delete(&key(SESSION_BY_CLIENT_TABLE, &[&s.client_id.to_be_bytes()]));
            self.kv.delete(&key(SESSIONS_WITH_OPEN_LEASES_TABLE, &[&be_bytes(id.0)]));
            self.kv.delete(&key(SESSION_TABLE, &[&be_bytes(id.0)]));
            self.kv.add_to_counter(StateCounter::Sessions, -1)?;
            self.record_session_end(id)?;
            self.quota_editor().replace_session_reservation(
                &s.delegation_state.quota_reservation(id),
                &Default::default(),
            )?;
            self.save_ended_session_state(id, s)?;
        }
        Ok(())
    }

    /// Makes the data nodes refuse further writes from all current writers of the file, for example
    /// because a writer's session has ended.
    ///
    /// Each permission to write (access grant) carries the file's write generation, a counter. This
    /// function advances the counter, and queues a notification that tells the primaries to refuse
    /// the old value. The primaries' replies say how far the file was written.
    pub(crate) fn fence_current_writers(&mut self, inode: InodeId) -> FsResult<()> {
        let Some(mut n) = self.reader().find_inode(inode)? else { return Ok(()) };
        if let FlushPhase::Sealing(f) = &mut n.flush_phase {
            // A running flush is already telling the primaries to refuse the file's current
            // writers. But the flush may be aborted before all primaries know. Record that the
            // primaries must still be told in that case.
            f.must_fence_writers_if_aborted = true;
            return self.save_inode(n);
        }
        if n.write_generation <= n.highest_unwritable_generation() {
            return Ok(());
        }
        let generation = n.write_generation;
        n.highest_fenced_generation = generation;
        n.write_generation = generation.next();
        let write_offset_limit = n.granted_write_offset_limit;
        self.save_inode(n)?;
        self.queue_notification_to_primaries(NotificationToPrimary::Fence {
            inode,
            generation,
            write_offset_limit,
        })
    }

    /// Grows each file to its highest written offset, because the client of an ended session may
    /// never have reported its last writes. The primaries report these offsets (`seals`) when they
    /// begin to refuse that session's writes.
    pub(crate) fn grow_files_after_writer_fence(
        &mut self,
        seals: &[WriteGenerationSealResult],
    ) -> FsResult<()> {
        for s in seals {
            let Some(mut n) = self.reader().find_inode(s.inode)? else { continue };
            let before = n.size;
            n.extend_size_for_write(s.sealed_generation, s.written_end_offset);
            if n.size != before {
                n.mtime = self.now;
                n.record_attr_change(self.now);
            }
            // An older flush still needs its pins. Its commit or abort releases the fence's, too.
            let should_unpin = match &n.flush_phase {
                FlushPhase::Sealing(f) | FlushPhase::Flushing(f) => {
                    f.sealed_generation > s.sealed_generation
                }
                _ => true,
            };
            let write_offset_limit = n.granted_write_offset_limit;
            self.save_inode(n)?;
            if should_unpin && s.sealed_generation > Generation(0) {
                self.queue_notification_to_primaries(NotificationToPrimary::FlushAborted {
                    inode: s.inode,
                    generation: s.sealed_generation,
                    write_offset_limit,
                })?;
            }
        }
        Ok(())
    }
}
