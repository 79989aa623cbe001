//! Sends an administrative call to the metadata leader, and retries the call while the leader
//! replies `Again` (try again later).

use super::exit::CliError;
use ebb_controller::ControllerError;
use ebb_metaplane_protocol::{AdminCall, AdminReply, ClusterStatus, FsError, Request, Response};
use ebb_rpc::MetaClient;
use std::time::Duration;

/// Timeout of a request for the cluster's status. It is long enough to outlast a leader election.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(6);
/// Default time for which an administrative call waits for a metadata leader that can answer.
const ADMIN_CALL_TIMEOUT: Duration = Duration::from_secs(60);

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
    admin_reply(meta.call_until_decided(&Request::Admin(call), timeout).await?)
}

/// Sends a call that the leader answers only when its work is done or has stalled. The error of
/// stalled work goes to the user, and the call is not repeated ([`MetaClient::call_long`]).
pub async fn send_long_admin_call(
    meta: &MetaClient,
    call: AdminCall,
    timeout: Duration,
) -> Result<AdminReply, CliError> {
    admin_reply(meta.call_long(&Request::Admin(call), timeout).await?)
}

/// Sends an administrative call to the leader of one metadata shard. Retries while the reply is
/// `Again` (try again later), for at most `timeout`.
pub async fn send_admin_call_to_shard(
    meta: &MetaClient,
    shard: u8,
    call: AdminCall,
    timeout: Duration,
) -> Result<AdminReply, CliError> {
    let leader = meta.client_for_shard(shard);
    admin_reply(leader.call_until_decided(&Request::Admin(call), timeout).await?)
}

/// Reads the cluster's status, within [`STATUS_TIMEOUT`].
pub async fn fetch_status(meta: &MetaClient) -> Result<ClusterStatus, ControllerError> {
    ebb_controller::run::fetch_cluster_status_with_timeout(meta, STATUS_TIMEOUT).await
}

fn admin_reply(response: Response) -> Result<AdminReply, CliError> {
    match response.into_admin()? {
        Err(FsError::Invalid(why)) => Err(CliError::new(why)),
        reply => Ok(reply?),
    }
}
