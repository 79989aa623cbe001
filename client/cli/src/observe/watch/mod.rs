//! The back end that the web page, `ebb status` and `ebb top` share: it fetches the cluster's
//! state, and carries out the page's actions. Those three front ends only render the results.
//!
//! An overview of the cluster is built in these steps:
//!
//! 1. [`ClusterWatcher::new`] asks the metadata leader for the rights of the caller's token.
//! 2. [`ClusterWatcher::fetch_overview`] (`overview.rs`) fetches the status, the load history, and
//!    the lists of jobs, users and volumes.
//! 3. `safety.rs` derives the headline and the warnings from the status. `disk_loss.rs` says which
//!    data a failed disk would lose, and `fallbacks.rs` which nodes use slower I/O.
//!
//! `files.rs` has the page's file browser, which can also flush, warm and evict files.
//! `directory.rs` keeps its listing current.
//!
//! Each call goes to the leader with the caller's own credential, so the leader checks the caller's
//! permissions (R116). No call needs a session. [`ClusterWatcher::fetch_overview`] and
//! [`ClusterWatcher::fetch_file_states`] start no data node and send nothing to S3, so they may be
//! polled without limit.

mod directory;
mod disk_loss;
mod fallbacks;
mod files;
mod overview;
mod safety;

pub(crate) use disk_loss::{
    describe_disk_loss_risk, embedded_s3_disk_loss_warning, fetch_voters_of_weakest_shard,
};
pub(crate) use files::{CacheOperation, ENTRIES_PER_PAGE_MAX, FileBrowserEntry};
pub(crate) use overview::{
    ChartPoint, ClusterOverview, OperatorOverview, TrafficSummary, TruncatedJsonList,
    node_state_label,
};
pub(crate) use safety::{DataSafetyLevel, DataSafetyReport};

use crate::cluster::local::check_machine_capacity_if_local;
use crate::cluster::scale::admin_call_for_node_count;
use ebb_cli::admin::{STATUS_TIMEOUT, send_admin_call_with_timeout};
use ebb_cli::exit::CliError;
use ebb_cli::output::format_count;
use ebb_controller::ClusterDir;
use ebb_dataplane_protocol::{ClusterMap, MapVersion, SessionId};
use ebb_metaplane_protocol::rights::TokenRights;
use ebb_metaplane_protocol::{
    AdminCall, AdminReply, ClusterStatus, FsResult, Query, QueryReply, Request,
};
use ebb_rpc::MetaClient;
use std::time::Duration;

/// Timeout of a call that the metadata leader can answer by itself. After this time, the web page
/// reports that the cluster doesn't answer.
const LEADER_CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// Fetches the cluster's state from the metadata leader, for the web page, `ebb status` and `ebb
/// top`. Each call carries the credential of the person who is looking, so the leader shows only
/// what that person may see.
pub(crate) struct ClusterWatcher {
    pub(crate) meta_client: MetaClient,
    /// The user's name and the token's rights. `None`: the caller uses the cluster key, not a
    /// token.
    user_and_rights: Option<(String, TokenRights)>,
    /// The permit that counts this web request against the user's limit of concurrent requests. An
    /// operation that continues in the background keeps the permit.
    pub(crate) request_limit_permit: Option<std::sync::Arc<tokio::sync::OwnedSemaphorePermit>>,
}

impl ClusterWatcher {
    /// Creates a watcher, and fetches the rights of the caller's token. `user` is the name in the
    /// token with which `meta` connects, or `None` for the cluster key. Fails if the token has
    /// expired or was revoked.
    pub(crate) async fn new(meta_client: MetaClient, user: Option<&str>) -> Result<Self, CliError> {
        let mut watcher = Self { meta_client, user_and_rights: None, request_limit_permit: None };
        if let Some(user) = user {
            let reply = watcher.query(Query::Rights(None), LEADER_CALL_TIMEOUT).await??;
            watcher.user_and_rights = Some((user.into(), reply.into_rights()?));
        }
        Ok(watcher)
    }

    fn token_rights(&self) -> Option<&TokenRights> {
        self.user_and_rights.as_ref().map(|(_, rights)| rights)
    }

    pub(crate) fn is_operator(&self) -> bool {
        self.token_rights().is_none_or(TokenRights::is_operator)
    }

    /// Fetches the cluster map, which every user may see. Returns `None` if the cluster has no map
    /// yet.
    pub(crate) async fn fetch_cluster_map(&self) -> Result<Option<ClusterMap>, CliError> {
        let query = Query::Map { known_version: MapVersion(0), wake: false };
        let reply = self.query(query, LEADER_CALL_TIMEOUT).await??;
        Ok(ClusterMap::default().updated(reply.into_map()?).filter(|map| !map.pgs.is_empty()))
    }

    /// Sends a query without a session. Retries while the reply is `Again` (try again later), for
    /// at most `timeout`.
    async fn query(
        &self,
        query: Query,
        timeout: Duration,
    ) -> Result<FsResult<QueryReply>, CliError> {
        let request = Request::Query { session: SessionId(0), query };
        Ok(self.meta_client.call_until_decided(&request, timeout).await?.into_query()?)
    }

    async fn send_admin_call(&self, call: AdminCall) -> Result<AdminReply, CliError> {
        send_admin_call_with_timeout(&self.meta_client, call, LEADER_CALL_TIMEOUT).await
    }

    async fn fetch_status(&self) -> Result<ClusterStatus, CliError> {
        // `STATUS_TIMEOUT` is longer than `LEADER_CALL_TIMEOUT`. The leader collects the status
        // from all metadata shards, so a shard that doesn't answer delays the reply.
        let call = AdminCall::Status;
        let reply = send_admin_call_with_timeout(&self.meta_client, call, STATUS_TIMEOUT).await?;
        Ok(reply.into_status()?)
    }

    /// Sets the number of data nodes, as `ebb scale` does; `None` turns autoscaling on. Returns a
    /// sentence about the outcome.
    pub(crate) async fn scale_data_nodes(
        &self,
        nodes: Option<u32>,
        local: Option<&ClusterDir>,
    ) -> Result<String, CliError> {
        let status = self.fetch_status().await?;
        nodes.map_or(Ok(()), |nodes| check_machine_capacity_if_local(local, nodes))?;
        let limits = status.sizing.as_ref().map(|(limits, _)| *limits).unwrap_or_default();
        let automatic = ebb_metaplane_protocol::admin::AutoscaleLimits { dry_run: false, ..limits };
        let call = nodes.map_or(AdminCall::EnableAutoSizing(automatic), |nodes| {
            admin_call_for_node_count(&status, nodes)
        });
        self.send_admin_call(call).await?;
        Ok(match nodes {
            None => "The load decides the number of nodes from now on.".into(),
            Some(0) => "The nodes stop after a flush. The next read or write starts them.".into(),
            Some(nodes) => format!("Scaling to {}.", format_count(nodes.into(), "node")),
        })
    }
}
