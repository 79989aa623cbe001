//! Sends an operator's call to the metadata leader, and repeats it while the leader replies
//! `Again`.

use super::exit::CliError;
use ebb_metaplane_protocol::{AdminCall, AdminReply, FsError, Request, Response};
use ebb_rpc::MetaClient;
use ebb_rpc::awake::Instant;
use std::time::Duration;

/// Timeout of a call for the status: longer than the election of a leader.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a call waits for a leader that can answer it.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Pause before a call is repeated.
const PAUSE: Duration = Duration::from_millis(100);

/// Sends an operator's call until the reply isn't `Again`.
pub async fn admin(meta: &MetaClient, call: AdminCall) -> Result<AdminReply, CliError> {
    admin_within(meta, call, TIMEOUT).await
}

/// Like [`admin`], with another timeout.
pub async fn admin_within(
    meta: &MetaClient,
    call: AdminCall,
    timeout: Duration,
) -> Result<AdminReply, CliError> {
    let (request, deadline) = (Request::Admin(call), Instant::now() + timeout);
    loop {
        match meta.call(&request, deadline.left().max(PAUSE)).await? {
            Response::Admin(Err(FsError::Again { .. })) if Instant::now() < deadline => {
                tokio::time::sleep(PAUSE).await;
            }
            Response::Admin(Err(FsError::Invalid(why))) => return Err(CliError::new(why)),
            Response::Admin(reply) => return Ok(reply?),
            other => return Err(unexpected(&other)),
        }
    }
}

/// The error for a reply of another kind than the call asked for.
pub fn unexpected(reply: &impl std::fmt::Debug) -> CliError {
    CliError::new(format!("unexpected reply {reply:?}"))
}
