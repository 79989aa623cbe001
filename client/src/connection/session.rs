//! Opens the client's session with the metadata plane, and replaces the session when it has expired
//! (PROTOCOL §5). `watch.rs` keeps the session alive.

use crate::Result;
use crate::base::deadline::lock_until;
use crate::base::error::{ClientError, unexpected};
use crate::journal::file::Entry;
use crate::journal::saved::{Record, SavedSession};
use ebb_dataplane_protocol::{SessionId, UserId};
use ebb_metaplane_protocol::{FsError, Request, Response, SessionCall, SessionReply};
use ebb_rpc::MetaClient;
use ebb_rpc::awake::Instant;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

/// Maximum number of bytes for the metadata servers' addresses in the session's journal record.
const ADDRESSES_BYTES_MAX: usize = 800;

/// The client's current session with the metadata plane. Its *epoch* counts the sessions that this
/// client has had. Handles, grants and connections carry the epoch, so that those of an expired
/// session are recognised.
pub(crate) struct Session {
    state: Mutex<SessionState>,
    /// Whether the client was closed, and must not open a new session. The mutex is also held while
    /// an expired session is replaced.
    is_closed: tokio::sync::Mutex<bool>,
    entry: OnceLock<Mutex<Entry>>,
}

#[derive(Clone, Copy)]
struct SessionState {
    client: u128,
    id: SessionId,
    epoch: u64,
    ttl: Duration,
    pass: (UserId, [u8; 32]),
}

/// Asks the leader for a session. With the identity `client` of an earlier process, the leader
/// returns that process's session if it is still alive.
async fn open(
    meta: &MetaClient,
    client: Option<u128>,
    label: &str,
    timeout: Duration,
) -> Result<SessionState> {
    let mut random = [0u8; 16];
    getrandom::fill(&mut random)
        .map_err(|e| ClientError::Metadata(format!("no random bytes: {e}")))?;
    let client = client.unwrap_or(u128::from_le_bytes(random));
    let call = SessionCall::Open { client, label: label.to_owned() };
    match meta.call(&Request::Session(call), timeout).await? {
        Response::Session(reply) => match reply? {
            SessionReply::Opened { session, ttl_ms, shards, pass } => {
                meta.set_shard_count(shards);
                Ok(SessionState {
                    client,
                    id: session,
                    epoch: 1,
                    ttl: Duration::from_millis(ttl_ms.max(30)),
                    pass,
                })
            }
            SessionReply::Done | SessionReply::Watch(_) => {
                Err(ClientError::Metadata("no session in the reply".into()))
            }
        },
        other => Err(unexpected(&other)),
    }
}

impl Session {
    /// Opens a session. If the session of the mount's previous process (`earlier`) is still alive,
    /// continues that session, with the same epoch.
    pub(crate) async fn open(
        meta: &MetaClient,
        earlier: Option<SavedSession>,
        label: &str,
        timeout: Duration,
    ) -> Result<Self> {
        let mut state = match open(meta, earlier.map(|e| e.client), label, timeout).await {
            // The previous process's session belongs to another token, so a new session is opened
            // instead.
            Err(ClientError::Fs(FsError::Denied(_))) if earlier.is_some() => {
                open(meta, None, label, timeout).await?
            }
            opened => opened?,
        };
        if let Some(earlier) = earlier {
            state.epoch = earlier.epoch + u64::from(earlier.id != state.id);
        }
        Ok(Self { state: Mutex::new(state), is_closed: Default::default(), entry: OnceLock::new() })
    }

    /// Builds the journal record with which the mount's next server process finds this session and
    /// the metadata servers.
    pub(crate) fn record(&self, meta: &MetaClient) -> Record {
        let (SessionState { client, id, epoch, .. }, mut space) =
            (self.state(), ADDRESSES_BYTES_MAX);
        let fits = |address: &String| {
            space.checked_sub(address.len() + 8).map(|left| space = left).is_some()
        };
        let addresses = meta.known_addresses().into_iter().take_while(fits).collect();
        Record::Session(SavedSession { client, id, epoch }, addresses)
    }

    /// Writes the session to this journal entry, and keeps the entry, so that [`Self::save`]
    /// updates it later.
    pub(crate) fn save_in(&self, entry: Entry, meta: &MetaClient) {
        self.entry.get_or_init(|| Mutex::new(entry));
        self.save(meta);
    }

    pub(crate) fn save(&self, meta: &MetaClient) {
        if let Some(entry) = self.entry.get() {
            // The record is built while the entry is locked, so that a concurrent save can't
            // overwrite it with older state.
            let entry = entry.lock().unwrap_or_else(PoisonError::into_inner);
            entry.write(&self.record(meta));
        }
    }

    fn state(&self) -> SessionState {
        *self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the current session's id, and its epoch: a counter that grows each time this
    /// client's session is replaced.
    pub(crate) fn current(&self) -> (SessionId, u64) {
        let s = self.state();
        (s.id, s.epoch)
    }

    /// How long the leader keeps the session alive if the client doesn't renew it.
    pub(crate) fn ttl(&self) -> Duration {
        self.state().ttl
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.try_lock().is_ok_and(|is_closed| *is_closed)
    }

    /// The credential that a client without the cluster key shows to data nodes.
    pub(crate) fn pass(&self) -> (UserId, [u8; 32]) {
        self.state().pass
    }

    /// Opens a new session in place of the expired session with this `epoch`. Returns `false` if
    /// another task has already done so.
    pub(crate) async fn reopen(
        &self,
        meta: &MetaClient,
        label: &str,
        epoch: u64,
        deadline: Instant,
    ) -> Result<bool> {
        let is_closed = lock_until(&self.is_closed, deadline).await?;
        if *is_closed {
            return Err(ClientError::Metadata("this client was closed".into()));
        }
        if self.state().epoch != epoch {
            return Ok(false);
        }
        let opened = open(meta, None, label, deadline.left()).await?;
        *self.state.lock().unwrap_or_else(PoisonError::into_inner) =
            SessionState { epoch: epoch + 1, ..opened };
        self.save(meta);
        Ok(true)
    }

    pub(crate) async fn close(&self, meta: &MetaClient, timeout: Duration) -> Result<()> {
        *lock_until(&self.is_closed, Instant::now() + timeout).await? = true;
        let request = Request::Session(SessionCall::Close(self.state().id));
        match meta.call(&request, timeout).await? {
            Response::Session(Ok(_) | Err(FsError::SessionExpired)) => Ok(()),
            Response::Session(Err(e)) => Err(e.into()),
            other => Err(unexpected(&other)),
        }
    }
}
