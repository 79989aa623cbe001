//! Opens the client's session with the metadata plane, and replaces the session when it has expired
//! (PROTOCOL R18–R20). `watch.rs` keeps the session alive.

use crate::Result;
use crate::base::deadline::lock_with_deadline;
use crate::base::error::ClientError;
use crate::journal::file::JournalRecordGuard;
use crate::journal::saved::{ClientJournalRecord, SessionRecord};
use ebb_dataplane_protocol::{SessionId, UserId};
use ebb_metaplane_protocol::{FsError, Request, SessionCall};
use ebb_rpc::MetaClient;
use ebb_rpc::Mutex;
use ebb_rpc::awake::Instant;
use std::sync::OnceLock;
use std::time::Duration;

/// Maximum number of bytes for the metadata servers' addresses in the session's journal record.
const SAVED_META_ADDRESSES_BYTES_MAX: usize = 800;

/// The client's current session with the metadata plane. The *session epoch* counts the sessions
/// that this client has had. Handles, signed access grants and connections carry the session epoch,
/// so that those of an expired session are recognised.
pub(crate) struct Session {
    state: Mutex<SessionState>,
    /// Whether the client was closed, and must not open a new session. This mutex is held while an
    /// expired session is replaced, so that neither a close nor a second replacement can run at the
    /// same time.
    is_closed: tokio::sync::Mutex<bool>,
    journal_record: OnceLock<Mutex<JournalRecordGuard>>,
}

#[derive(Clone, Copy)]
struct SessionState {
    client_id: u128,
    id: SessionId,
    session_epoch: u64,
    ttl: Duration,
    data_node_credential: (UserId, [u8; 32]),
}

/// Asks the leader for a session. With the identity `client` of an earlier process, the leader
/// returns that process's session if it is still alive.
async fn request_session(
    meta: &MetaClient,
    client: Option<u128>,
    label: &str,
    timeout: Duration,
) -> Result<SessionState> {
    let mut random = [0u8; 16];
    getrandom::fill(&mut random)
        .map_err(|e| ClientError::Metadata(format!("no random bytes: {e}")))?;
    let client = client.unwrap_or(u128::from_le_bytes(random));
    let request = Request::Session(SessionCall::Open { client, label: label.to_owned() });
    // A repeated request has the same identity, so it opens no second session.
    let reply = meta.call_until_decided(&request, timeout).await?.into_session()??;
    let (id, ttl_ms, shards, data_node_credential) = reply.into_opened()?;
    meta.set_shard_count(shards);
    let ttl = Duration::from_millis(ttl_ms.max(30));
    Ok(SessionState { client_id: client, id, session_epoch: 1, ttl, data_node_credential })
}

impl Session {
    /// Opens a session with the metadata plane. `earlier` is the session of the mount's dead server
    /// process, if there was one. If that session is still alive, the client continues it, and
    /// keeps its session epoch (the count of the client's sessions).
    pub(crate) async fn open(
        meta: &MetaClient,
        earlier: Option<SessionRecord>,
        label: &str,
        timeout: Duration,
    ) -> Result<Self> {
        let mut state =
            match request_session(meta, earlier.map(|e| e.client_id), label, timeout).await {
                // The leader refuses to continue the session of the mount's dead server process,
                // because that session was opened with another user token. Open a new session
                // instead.
                Err(ClientError::Fs(FsError::Denied(_))) if earlier.is_some() => {
                    request_session(meta, None, label, timeout).await?
                }
                opened => opened?,
            };
        if let Some(earlier) = earlier {
            state.session_epoch = earlier.session_epoch + u64::from(earlier.id != state.id);
        }
        Ok(Self {
            state: Mutex::new(state),
            is_closed: Default::default(),
            journal_record: OnceLock::new(),
        })
    }

    /// Builds the journal record with which the mount's next server process finds this session and
    /// the metadata servers.
    pub(crate) fn to_journal_record(&self, meta: &MetaClient) -> ClientJournalRecord {
        let (SessionState { client_id, id, session_epoch, .. }, mut space) =
            (self.state(), SAVED_META_ADDRESSES_BYTES_MAX);
        let fits = |address: &String| {
            space.checked_sub(address.len() + 8).map(|left| space = left).is_some()
        };
        let addresses = meta.known_addresses().into_iter().take_while(fits).collect();
        ClientJournalRecord::Session(SessionRecord { client_id, id, session_epoch }, addresses)
    }

    /// Makes `entry` the record in the mount's journal that describes the current cluster session,
    /// and writes the session into it. [`Self::save_to_journal`] overwrites the same record later.
    pub(crate) fn attach_journal_record(&self, entry: JournalRecordGuard, meta: &MetaClient) {
        self.journal_record.get_or_init(|| Mutex::new(entry));
        self.save_to_journal(meta);
    }

    pub(crate) fn save_to_journal(&self, meta: &MetaClient) {
        if let Some(entry) = self.journal_record.get() {
            // Read the session's state only after locking its journal record. Otherwise two
            // concurrent saves could write in the wrong order, and leave the older state in the
            // journal.
            let entry = entry.lock();
            entry.overwrite(&self.to_journal_record(meta));
        }
    }

    fn state(&self) -> SessionState {
        *self.state.lock()
    }

    /// Returns the current session's id, and its epoch: a counter that grows each time this
    /// client's session is replaced.
    pub(crate) fn id_and_epoch(&self) -> (SessionId, u64) {
        let s = self.state();
        (s.id, s.session_epoch)
    }

    /// How long the leader keeps the session alive if the client doesn't renew it.
    pub(crate) fn ttl(&self) -> Duration {
        self.state().ttl
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.try_lock().is_ok_and(|is_closed| *is_closed)
    }

    /// The credential that a client without the cluster key shows to data nodes.
    pub(crate) fn data_node_credential(&self) -> (UserId, [u8; 32]) {
        self.state().data_node_credential
    }

    /// Replaces an expired session by a new session. `epoch` identifies the expired session: the
    /// epoch rises by one with each replacement. Returns `false` if another task has already
    /// replaced that session.
    pub(crate) async fn reopen(
        &self,
        meta: &MetaClient,
        label: &str,
        epoch: u64,
        deadline: Instant,
    ) -> Result<bool> {
        let is_closed = lock_with_deadline(&self.is_closed, deadline).await?;
        if *is_closed {
            return Err(ClientError::Metadata("this client was closed".into()));
        }
        if self.state().session_epoch != epoch {
            return Ok(false);
        }
        let opened = request_session(meta, None, label, deadline.time_remaining()).await?;
        *self.state.lock() = SessionState { session_epoch: epoch + 1, ..opened };
        self.save_to_journal(meta);
        Ok(true)
    }

    pub(crate) async fn close(&self, meta: &MetaClient, timeout: Duration) -> Result<()> {
        *lock_with_deadline(&self.is_closed, Instant::now() + timeout).await? = true;
        let request = Request::Session(SessionCall::Close(self.state().id));
        match meta.call_until_decided(&request, timeout).await?.into_session()? {
            Ok(_) | Err(FsError::SessionExpired) => Ok(()),
            Err(e) => Err(e.into()),
        }
    }
}
