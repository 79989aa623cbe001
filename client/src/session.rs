//! Opens a session, renews it well before its lease ends, and replaces an expired one (PROTOCOL
//! §5).

use crate::Result;
use crate::cluster::Shared;
use crate::deadline::turn;
use crate::error::unexpected;
use ebb_dataplane_protocol::{SessionId, UserId};
use ebb_metaplane_protocol::{FsError, Request, Response, SessionCall, SessionReply};
use ebb_rpc::MetaClient;
use ebb_rpc::awake::Instant;
use std::sync::{Mutex, PoisonError, Weak};
use std::time::Duration;

/// The current session. `epoch` counts the sessions of this client. Handles, grants and connections
/// contain it, so that those of an expired session are recognised.
pub(crate) struct Session {
    state: Mutex<State>,
    /// Locked while the session is replaced. `true`: it was closed, and gets no successor.
    closed: tokio::sync::Mutex<bool>,
}

#[derive(Clone, Copy)]
struct State {
    id: SessionId,
    epoch: u64,
    ttl: Duration,
    pass: (UserId, [u8; 32]),
}

async fn open(meta: &MetaClient, label: &str, patience: Duration) -> Result<State> {
    let mut client = [0u8; 16];
    getrandom::fill(&mut client)
        .map_err(|e| crate::ClientError::Metadata(format!("no random bytes: {e}")))?;
    let call = SessionCall::Open { client: u128::from_le_bytes(client), label: label.to_owned() };
    match meta.call(&Request::Session(call), patience).await? {
        Response::Session(reply) => match reply? {
            SessionReply::Opened { session, ttl_ms, shards, pass } => {
                meta.set_shard_count(shards);
                Ok(State {
                    id: session,
                    epoch: 1,
                    ttl: Duration::from_millis(ttl_ms.max(30)),
                    pass,
                })
            }
            SessionReply::Done | SessionReply::Watched(_) => {
                Err(crate::ClientError::Metadata("no session in the reply".into()))
            }
        },
        other => Err(unexpected(&other)),
    }
}

impl Session {
    pub(crate) async fn open(meta: &MetaClient, label: &str, patience: Duration) -> Result<Self> {
        let state = Mutex::new(open(meta, label, patience).await?);
        Ok(Self { state, closed: tokio::sync::Mutex::default() })
    }

    fn state(&self) -> State {
        *self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The session and its epoch.
    pub(crate) fn current(&self) -> (SessionId, u64) {
        let s = self.state();
        (s.id, s.epoch)
    }

    /// What data nodes ask of a client without the cluster key.
    pub(crate) fn pass(&self) -> (UserId, [u8; 32]) {
        self.state().pass
    }

    /// Replaces the session of `epoch`. `false`: another task has already done so.
    pub(crate) async fn reopen(
        &self,
        meta: &MetaClient,
        label: &str,
        epoch: u64,
        deadline: Instant,
    ) -> Result<bool> {
        let closed = turn(&self.closed, deadline).await?;
        if *closed {
            return Err(crate::ClientError::Metadata("this client was closed".into()));
        }
        if self.state().epoch != epoch {
            return Ok(false);
        }
        let opened = open(meta, label, deadline.left()).await?;
        *self.state.lock().unwrap_or_else(PoisonError::into_inner) =
            State { epoch: epoch + 1, ..opened };
        Ok(true)
    }

    pub(crate) async fn close(&self, meta: &MetaClient, patience: Duration) -> Result<()> {
        *turn(&self.closed, Instant::now() + patience).await? = true;
        let request = Request::Session(SessionCall::Close(self.state().id));
        match meta.call(&request, patience).await? {
            Response::Session(Ok(_) | Err(FsError::SessionExpired)) => Ok(()),
            Response::Session(Err(e)) => Err(e.into()),
            other => Err(unexpected(&other)),
        }
    }
}

/// Renews the session after each third of its lease, until the client ends. A failed renewal is
/// repeated soon: a leader that was away must hear it. An expired session is replaced.
pub(crate) async fn renew(shared: Weak<Shared>) {
    let mut has_failed = false;
    loop {
        let Some(ttl) = shared.upgrade().map(|s| s.session.state().ttl) else { return };
        tokio::time::sleep(ttl / if has_failed { 30 } else { 3 }).await;
        let Some(shared) = shared.upgrade() else { return };
        let (session, epoch) = shared.session.current();
        let request = Request::Session(SessionCall::Renew(session));
        let renewed = shared.meta.call(&request, ttl / 3).await;
        has_failed = renewed.is_err();
        match renewed {
            Ok(Response::Session(Ok(_))) => {}
            Ok(Response::Session(Err(FsError::SessionExpired))) => {
                if let Err(e) = shared.reopen_session(epoch, shared.deadline()).await {
                    tracing::warn!(error = %e, "could not open a new session yet");
                }
            }
            Ok(other) => tracing::warn!(?other, "unexpected reply to a renewal"),
            Err(e) => tracing::debug!(error = %e, "renewal failed, trying again"),
        }
    }
}
