//! Client sessions: opening them, remembering replies so that a retry is applied only once (I7),
//! and fencing a session's files when it ends (PROTOCOL §5).

use crate::Reader;
use crate::limits::*;
use crate::state::client_records::{DelegationState, Handle, Session};
use crate::state::counters::Counter;
use crate::state::dirtiness::Phase;
use crate::state::tables::*;
use ebb_dataplane_protocol::auth::LiveSessions;
use ebb_dataplane_protocol::{Generation, HandleId, InodeId, Sequence, SessionId, codec};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::flush::{PrimaryNotice, SealedInode};
use ebb_metaplane_protocol::rights::Holder;
use ebb_metaplane_protocol::{FsError, FsResult};
use std::collections::BTreeSet;

/// Maximum number of acknowledged replies that are deleted by looking each one up. More are found
/// by a range scan.
const REPLIES_DELETED_WITHOUT_SCAN_MAX: u64 = 8;

/// Number of handles that are read and closed in one step when a session ends.
const HANDLES_CLOSED_PER_STEP: usize = 1_024;

/// Counts of the records that one session occupies in the state machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionRecords {
    /// Number of the session's open handles.
    pub handles: u64,
    /// Number of byte ranges that the session has locked.
    pub locks: u64,
    /// Number of replies that are remembered in case the session retries a request.
    pub replies: u64,
}

impl Session {
    fn records(&self) -> SessionRecords {
        let (handles, locks) = (self.handles.into(), self.locks.into());
        SessionRecords { handles, locks, replies: self.replies }
    }

    fn replies_max(&self) -> u64 {
        if self.holder.is_some() { REPLIES_PER_TOKEN_SESSION_MAX } else { REPLIES_PER_SESSION_MAX }
    }
}

/// Shortens a label and removes its control characters, so that it is safe to show in a terminal.
fn sanitize_label(label: &str) -> String {
    label[..label.floor_char_boundary(LABEL_BYTES_MAX)].replace(char::is_control, "?")
}

impl Reader<'_> {
    pub(crate) fn session(&self, id: SessionId) -> FsResult<Option<Session>> {
        let memo = self.0.memo();
        if let Some(known) = memo.and_then(|m| m.session(id)) {
            return Ok(Some(known));
        }
        let Some(bytes) = self.0.get(&key(SESSION_TABLE, &[&be(id.0)])) else { return Ok(None) };
        let session: Session = codec::decode(&bytes).map_err(|_| corrupt("session"))?;
        if let Some(memo) = memo {
            memo.cache_session(id, session.clone());
        }
        Ok(Some(session))
    }

    /// Whether a session is open in the replicated state. Doesn't check whether its lease has
    /// expired.
    pub fn session_exists(&self, id: SessionId) -> FsResult<bool> {
        Ok(self.session(id)?.is_some())
    }

    /// The identity, label and token of a session's client.
    pub fn client_of(&self, id: SessionId) -> FsResult<Option<(u128, String, Option<Holder>)>> {
        Ok(self.session(id)?.map(|s| (s.client, s.label, s.holder)))
    }

    /// Returns the token holder that opened a session. `None`: the session doesn't exist, or its
    /// client authenticated with the cluster key.
    pub fn holder_of(&self, id: SessionId) -> FsResult<Option<Holder>> {
        Ok(self.session(id)?.and_then(|s| s.holder))
    }

    pub(crate) fn all_sessions(&self) -> FsResult<Vec<(SessionId, Session)>> {
        let all = self.scan_prefix(&[SESSION_TABLE], None, SESSIONS_MAX as usize);
        let session = |v: &[u8]| codec::decode(v).map_err(|_| corrupt("session"));
        all.iter().map(|(k, v)| Ok((SessionId(u64_at(k, 1)?), session(v)?))).collect()
    }

    /// All sessions in order, each with its label.
    pub fn sessions(&self) -> FsResult<Vec<(SessionId, String)>> {
        Ok(self.all_sessions()?.into_iter().map(|(id, s)| (id, s.label)).collect())
    }

    /// Returns the session labels that begin with `start`. Only sessions that authenticated with
    /// the cluster key count.
    pub fn labels_of_cluster_key_sessions(&self, start: &str) -> FsResult<Vec<String>> {
        let all = self.all_sessions()?.into_iter().map(|(_, session)| session);
        let wanted = all.filter(|s| s.holder.is_none() && s.label.starts_with(start));
        Ok(wanted.map(|session| session.label).collect())
    }

    /// Number of a session's handles.
    pub fn handle_count(&self, id: SessionId) -> FsResult<Option<u32>> {
        Ok(self.session(id)?.map(|s| s.handles))
    }

    /// Number of sessions.
    pub fn session_count(&self) -> FsResult<u64> {
        self.counter(Counter::Sessions)
    }

    /// Returns all sessions that authenticated with a token, in id order, each with its token
    /// holder and its counts of records.
    pub fn token_sessions(&self) -> FsResult<Vec<(SessionId, Holder, SessionRecords)>> {
        let all = self.all_sessions()?.into_iter();
        Ok(all.filter_map(|(id, s)| Some((id, s.holder?, s.records()))).collect())
    }

    /// Returns the token-authenticated sessions that data nodes may serve, or `None` if the list
    /// still has the version `have`. A session whose user has lost a right is left out at once,
    /// because ending the session may take a while (R118).
    pub fn live_sessions(&self, have: Option<u64>) -> FsResult<Option<LiveSessions>> {
        let changes = self.counter(Counter::SessionsEnded)? + self.user_table_version()?;
        let version = self.counter(Counter::Incarnation)? << 48 ^ changes;
        if have == Some(version) {
            return Ok(None);
        }
        let (user_table, newest_session_number) =
            (self.user_table()?, self.counter(Counter::NextSession)?);
        let all = self.token_sessions()?.into_iter();
        let live = all
            .filter(|(_, holder, _)| !user_table.has_lost_right_since(holder))
            .map(|(id, ..)| id)
            .collect();
        Ok(Some(LiveSessions { version, newest_session_number, live }))
    }

    /// Whether a session has a file open that is moving to another metadata shard. `handles` is the
    /// key prefix of the session's handle records.
    fn has_open_inode_in_transfer(&self, handles: &[u8]) -> FsResult<bool> {
        for (k, _) in self.scan_prefix(handles, None, usize::MAX) {
            if self.check_not_moving(InodeId(u64_at(&k, 9)?)).is_err() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the reply that was remembered for a session's request, for a retry. A reply that
    /// redirects the client to another metadata shard is remembered, too (PROTOCOL R70).
    pub fn remembered_reply(
        &self,
        session: SessionId,
        sequence: Sequence,
    ) -> FsResult<Option<FsResult<OpOutcome>>> {
        match self.0.get(&key(REPLY_TABLE, &[&be(session.0), &be(sequence.0)])) {
            None => Ok(None),
            Some(b) => Ok(Some(codec::decode(&b).map_err(|_| corrupt("reply"))?)),
        }
    }
}

impl Ctx<'_> {
    fn put_session(&mut self, id: SessionId, s: &Session) {
        self.kv.put(&key(SESSION_TABLE, &[&be(id.0)]), &codec::encode(s));
        if let Some(memo) = self.kv.memo() {
            memo.cache_session(id, s.clone());
        }
    }

    pub(crate) fn update_session(
        &mut self,
        id: SessionId,
        change: impl FnOnce(&mut Session),
    ) -> FsResult<()> {
        if let Some(mut s) = self.read().session(id)? {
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
        holder: Option<Holder>,
    ) -> FsResult<SessionId> {
        let client_key = key(CLIENT_SESSION_TABLE, &[&client.to_be_bytes()]);
        if let Some(v) = self.kv.get(&client_key) {
            let id = SessionId(u64_at(&v, 0)?);
            let principal = |holder: Option<Holder>| holder.map(|h| h.principal);
            if principal(self.read().holder_of(id)?) != principal(holder) {
                return Err(FsError::Denied("this client has a session of another token".into()));
            }
            self.update_session(id, |s| s.label = sanitize_label(label))?;
            return Ok(id);
        }
        if self.read().counter(Counter::ShuttingDown)? != 0 {
            return Err(FsError::ShuttingDown);
        }
        self.read().refuse_while_loading()?;
        if self.read().counter(Counter::Sessions)? >= SESSIONS_MAX {
            return Err(FsError::NotPermitted("too many sessions".into()));
        }
        let number = self.kv.next(Counter::NextSession)?;
        let id = if holder.is_some() { SessionId::of_token(number) } else { SessionId(number) };
        self.begin_session(id, client, label, holder)?;
        Ok(id)
    }

    pub(crate) fn begin_session(
        &mut self,
        id: SessionId,
        client: u128,
        label: &str,
        holder: Option<Holder>,
    ) -> FsResult<()> {
        let session = Session {
            client,
            label: sanitize_label(label),
            holder,
            answered_below: Sequence(0),
            replies: 0,
            handles: 0,
            locks: 0,
            delegation_state: DelegationState::default(),
        };
        self.put_session(id, &session);
        self.kv.put(&key(CLIENT_SESSION_TABLE, &[&client.to_be_bytes()]), &be(id.0));
        self.kv.add(Counter::Sessions, 1)?;
        Ok(())
    }

    /// Applies a client's operation exactly once: a repeated request gets the remembered reply. A
    /// reply that asks for a retry isn't remembered, because nothing has changed and the retry has
    /// the same sequence number.
    pub(crate) fn client_op(
        &mut self,
        session: SessionId,
        sequence: Sequence,
        answered_below: Sequence,
        op: impl FnOnce(&mut Self) -> FsResult<OpOutcome>,
    ) -> FsResult<OpOutcome> {
        let Some(mut s) = self.read().session(session)? else {
            return Err(FsError::SessionExpired);
        };
        let has_moved = answered_below > s.answered_below;
        if has_moved {
            s.replies -= self.forget_replies(session, &s, answered_below);
            s.answered_below = answered_below;
        }
        let known = if sequence < s.answered_below {
            Some(Err(FsError::TooOld))
        } else if s.replies > 0
            && let Some(reply) = self.read().remembered_reply(session, sequence)?
        {
            Some(reply)
        } else if s.replies >= s.replies_max() + u64::from(sequence == s.answered_below) {
            // The session has too many remembered replies. Its oldest unanswered request is exempt
            // from the limit, because the client can acknowledge nothing until it has that reply.
            Some(Err(crate::again(crate::why::REPLIES)))
        } else {
            None
        };
        if let Some(reply) = known {
            if has_moved {
                self.put_session(session, &s);
            }
            return reply;
        }
        let reply = op(self);
        let is_final = !matches!(reply, Err(FsError::Again { .. } | FsError::ShuttingDown));
        if is_final {
            let place = key(REPLY_TABLE, &[&be(session.0), &be(sequence.0)]);
            self.kv.put_new(&place, &codec::encode(&reply));
        }
        if is_final || has_moved {
            self.update_session(session, |now| {
                now.answered_below = s.answered_below;
                now.replies = s.replies + u64::from(is_final);
            })?;
        }
        reply
    }

    /// Deletes a session's remembered replies with sequence numbers below `answered_below`, and
    /// returns how many there were.
    fn forget_replies(&mut self, id: SessionId, s: &Session, answered_below: Sequence) -> u64 {
        if s.replies == 0 {
            return 0;
        }
        let place = |sequence: Sequence| key(REPLY_TABLE, &[&be(id.0), &be(sequence.0)]);
        // Usually only a few replies are acknowledged at a time, and single lookups are cheaper
        // than a scan.
        let forgotten: Vec<Vec<u8>> =
            if answered_below.0 - s.answered_below.0 <= REPLIES_DELETED_WITHOUT_SCAN_MAX {
                let few = (s.answered_below.0..answered_below.0).map(|n| place(Sequence(n)));
                few.filter(|k| self.kv.get(k).is_some()).collect()
            } else {
                let (start, end) = (place(s.answered_below), place(answered_below));
                let page = self.kv.scan(&start, &end, REPLIES_PER_SESSION_MAX as usize + 1, false);
                page.into_iter().map(|(k, _)| k).collect()
            };
        for k in &forgotten {
            self.kv.delete(k);
        }
        (forgotten.len() as u64).min(s.replies)
    }

    pub(crate) fn end_sessions(&mut self, ids: &[SessionId]) -> FsResult<()> {
        for &id in ids {
            let Some(s) = self.read().session(id)? else { continue };
            let prefix = key(SESSION_HANDLE_TABLE, &[&be(id.0)]);
            if self.read().any_with_prefix(&[PREPARED_TX_TABLE])
                && self.read().has_open_inode_in_transfer(&prefix)?
            {
                // One of the session's open files is moving to another metadata shard. Keep the
                // session for now; the leader repeats the command.
                continue;
            }
            // A token's session with many handles ends in several commands, so that other clients
            // are served in between.
            let is_step = s.holder.is_some() && s.handles as usize > HANDLES_CLOSED_PER_STEP;
            let mut written = BTreeSet::new();
            loop {
                let page = self.read().scan_prefix(&prefix, None, HANDLES_CLOSED_PER_STEP);
                if page.is_empty() {
                    break;
                }
                for (k, write) in page {
                    let handle = HandleId(u64_at(&k, 17)?);
                    let inode = InodeId(u64_at(&k, 9)?);
                    let write = write.first() == Some(&1);
                    if write {
                        written.insert(inode);
                    }
                    let h = Handle { session: id, inode, lineage: Default::default(), write };
                    self.close_handle(handle, &h)?;
                }
                if is_step {
                    break;
                }
            }
            for inode in written {
                self.fence_generation(inode)?;
            }
            if is_step {
                continue;
            }
            let replies = key(REPLY_TABLE, &[&be(id.0)]);
            loop {
                let page = self.read().scan_prefix(&replies, None, 1024);
                if page.is_empty() {
                    break;
                }
                for (k, _) in page {
                    self.kv.delete(&k);
                }
            }
            for (k, _) in
                self.read().scan_prefix(&key(MOVED_HANDLE_TABLE, &[&be(id.0)]), None, usize::MAX)
            {
                self.kv.delete(&k);
            }
            self.kv.delete(&key(CLIENT_SESSION_TABLE, &[&s.client.to_be_bytes()]));
            self.kv.delete(&key(OPEN_LEASE_SESSION_TABLE, &[&be(id.0)]));
            self.kv.delete(&key(SESSION_TABLE, &[&be(id.0)]));
            self.kv.add(Counter::Sessions, -1)?;
            self.kv.add(Counter::SessionsEnded, s.holder.is_some().into())?;
            self.accounts().reserve(&s.delegation_state.reservation(id), &Default::default())?;
            self.keep_delegation_state(id, s)?;
        }
        Ok(())
    }

    /// Fences the writers of a file, such as a dead client: ends the current generation, and queues
    /// a seal for the primaries. The seal reports how far the file was written.
    pub(crate) fn fence_generation(&mut self, inode: InodeId) -> FsResult<()> {
        let Some(mut n) = self.read().find_inode(inode)? else { return Ok(()) };
        if let Phase::Sealing(f) = &mut n.phase {
            // A flush is already sealing this generation. The flag makes sure that a fence follows
            // if that flush is aborted.
            f.fence = true;
            return self.save(n);
        }
        if n.generation <= n.last_closed_generation() {
            return Ok(());
        }
        let generation = n.generation;
        n.sealed_up_to = generation;
        n.generation = generation.next();
        let alloc_limit = n.alloc_limit;
        self.save(n)?;
        self.queue_primary_notice(PrimaryNotice::Fence { inode, generation, alloc_limit })
    }

    /// Applies the seal reports of fenced files: grows each file to the end offset that its fenced
    /// writers have reached.
    pub(crate) fn apply_fence_results(&mut self, seals: &[SealedInode]) -> FsResult<()> {
        for s in seals {
            let Some(mut n) = self.read().find_inode(s.inode)? else { continue };
            let before = n.size;
            n.merge_end_offset(s.generation, s.high_water);
            if n.size != before {
                n.mtime = self.now;
                n.record_attr_change(self.now);
            }
            let pins_go = match &n.phase {
                Phase::Sealing(f) | Phase::Flushing(f) => f.generation > s.generation,
                _ => true,
            };
            let alloc_limit = n.alloc_limit;
            self.save(n)?;
            if pins_go && s.generation > Generation(0) {
                self.queue_primary_notice(PrimaryNotice::FlushAborted {
                    inode: s.inode,
                    generation: s.generation,
                    alloc_limit,
                })?;
            }
        }
        Ok(())
    }
}
