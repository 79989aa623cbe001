//! Sends an administrative call to the metadata leader, and retries the call while the leader
//! replies `Again` (try again later).

use super::exit::CliError;
use ebb_metaplane_protocol::{AdminCall, AdminReply, FsError, Request, Response};
use ebb_rpc::awake::Instant;
use ebb_rpc::{LeaderClient, MetaClient, RpcError};
use std::time::Duration;

/// Timeout of a request for the cluster's status. It is long enough to outlast a leader election.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(6);
/// Default time for which an administrative call waits for a metadata leader that can answer.
const ADMIN_CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause before an administrative call is sent again, after the leader has replied `Again` (try
/// again later).
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Sends an administrative call to the metadata leader. Retries while the reply is `Again` (try
/// again later), for at most `ADMIN_CALL_TIMEOUT`.
pub async fn send_admin_call(meta: &MetaClient, call: AdminCall) -> Result<AdminReply, CliError> {
    send_admin_call_with_timeout(meta, call, ADMIN_CALL_TIMEOUT).await
}

/// Sends an administrative call to the metadata leader. Retries while the reply is `Again` (try
/// again later), for at most `timeout`.
pub async fn send_admin_call_with_timeout(
    meta: &MetaClient,
    call: AdminCall,
    timeout: Duration,
) -> Result<AdminReply, CliError> {
    let request = Request::Admin(call);
    retry_admin_request(|time_left| meta.call(&request, time_left), timeout).await
}

/// Sends an administrative call to the leader of the metadata shard that `leader` is the client
/// for. Retries while the reply is `Again` (try again later), for at most `timeout`.
pub async fn send_admin_call_to_leader(
    leader: &LeaderClient,
    call: AdminCall,
    timeout: Duration,
) -> Result<AdminReply, CliError> {
    let request = Request::Admin(call);
    retry_admin_request(|time_left| leader.call(&request, time_left), timeout).await
}

/// Calls `send` again while its reply is `Again` (try again later), for at most `timeout`. `send`
/// gets the time that is left.
async fn retry_admin_request<F: Future<Output = Result<Response, RpcError>>>(
    send: impl Fn(Duration) -> F,
    timeout: Duration,
) -> Result<AdminReply, CliError> {
    let deadline = Instant::now() + timeout;
    loop {
        match send(deadline.time_remaining().max(RETRY_DELAY)).await? {
            Response::Admin(Err(FsError::Again { .. })) if Instant::now() < deadline => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Response::Admin(Err(FsError::Invalid(why))) => return Err(CliError::new(why)),
            Response::Admin(reply) => return Ok(reply?),
            other => return Err(unexpected_reply_error(&other)),
        }
    }
}

/// Returns the error for a server's reply whose type doesn't match the request.
pub fn unexpected_reply_error(reply: &impl std::fmt::Debug) -> CliError {
    CliError::new(format!("unexpected reply {reply:?}"))
}
