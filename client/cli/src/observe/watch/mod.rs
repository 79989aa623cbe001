//! The facts and actions of the web page, `ebb status` and `ebb top`, which only draw them.
//!
//! The path of an overview: [`ClusterWatcher::new`] asks the leader for the rights of the caller's
//! token. [`ClusterWatcher::overview`] (`overview.rs`) fetches the status, the history, and the
//! lists of jobs, users and volumes. `safety.rs` derives the headline and the warnings from the
//! status, and `disk_loss.rs` the cost of a lost disk. `files.rs` has the page's file browser, with
//! flush, warm and evict.
//!
//! Each call goes to the leader with the caller's own credential, so the leader's checks decide
//! (R116). No call needs a session. [`ClusterWatcher::overview`] and [`ClusterWatcher::files`]
//! start no node and send nothing to S3, so they may be repeated for ever.

mod disk_loss;
mod files;
mod overview;
mod safety;

pub(crate) use disk_loss::{disk_loss, embedded_bucket_note};
pub(crate) use files::{Action, ENTRIES_PER_PAGE_MAX, File};
pub(crate) use overview::{
    ChartPoint, Cluster, Overview, TrafficSummary, TruncatedList, node_state,
};
pub(crate) use safety::{DataSafety, Level};

use crate::base::output::count;
use crate::cluster::local::check_capacity_if_local;
use crate::cluster::scale::admin_call_for_node_count;
use ebb_cli::admin::{STATUS_TIMEOUT, admin_call_with_timeout, unexpected};
use ebb_cli::exit::CliError;
use ebb_controller::Layout;
use ebb_dataplane_protocol::{ClusterMap, MapVersion, SessionId};
use ebb_metaplane_protocol::rights::Rights;
use ebb_metaplane_protocol::{
    AdminCall, AdminReply, ClusterStatus, FsError, FsResult, Query, QueryReply, Request, Response,
};
use ebb_rpc::MetaClient;
use ebb_rpc::awake::Instant;
use std::time::Duration;

/// Timeout of a call that the metadata leader can answer by itself. After this time, the web page
/// reports that the cluster doesn't answer.
const LEADER_CALL_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A client of the leader that has the credential of the person who watches the cluster.
pub(crate) struct ClusterWatcher {
    pub(crate) meta: MetaClient,
    /// The user's name and the token's rights. `None`: the caller uses the cluster key, not a
    /// token.
    token: Option<(String, Rights)>,
    /// The permit that counts this web request against the user's limit of concurrent requests. An
    /// operation that continues in the background keeps the permit.
    pub(crate) permit: Option<std::sync::Arc<tokio::sync::OwnedSemaphorePermit>>,
}

/// Sends a query to the metadata leader without a session. Retries while the reply is `Again` (try
/// again later), for at most `timeout`.
async fn query(
    meta: &MetaClient,
    query: Query,
    timeout: Duration,
) -> Result<FsResult<QueryReply>, CliError> {
    let request = Request::Query { session: SessionId(0), query };
    let deadline = Instant::now() + timeout;
    loop {
        match meta.call(&request, deadline.left().max(RETRY_PAUSE)).await? {
            Response::Query(Err(FsError::Again { .. })) if Instant::now() < deadline => {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            Response::Query(reply) => return Ok(reply),
            other => return Err(unexpected(&other)),
        }
    }
}

impl ClusterWatcher {
    /// Creates a watcher, and fetches the rights of the caller's token. `user` is the name in the
    /// token with which `meta` connects, or `None` for the cluster key. Fails if the token has
    /// expired or was revoked.
    pub(crate) async fn new(meta: MetaClient, user: Option<&str>) -> Result<Self, CliError> {
        let Some(user) = user else { return Ok(Self { meta, token: None, permit: None }) };
        match query(&meta, Query::Rights(None), LEADER_CALL_TIMEOUT).await?? {
            QueryReply::Rights(rights) => {
                Ok(Self { meta, token: Some((user.into(), rights)), permit: None })
            }
            other => Err(unexpected(&other)),
        }
    }

    fn rights(&self) -> Option<&Rights> {
        self.token.as_ref().map(|(_, rights)| rights)
    }

    pub(crate) fn is_operator(&self) -> bool {
        self.rights().is_none_or(Rights::is_operator)
    }

    /// Fetches the cluster map, which every user may see. Returns `None` if the cluster has no map
    /// yet.
    pub(crate) async fn map(&self) -> Result<Option<ClusterMap>, CliError> {
        match query(
            &self.meta,
            Query::Map { known_version: MapVersion(0), wake: false },
            LEADER_CALL_TIMEOUT,
        )
        .await??
        {
            QueryReply::Map(map) => Ok(map),
            other => Err(unexpected(&other)),
        }
    }

    async fn admin(&self, call: AdminCall) -> Result<AdminReply, CliError> {
        admin_call_with_timeout(&self.meta, call, LEADER_CALL_TIMEOUT).await
    }

    async fn status(&self) -> Result<ClusterStatus, CliError> {
        // This call has a longer timeout, because the leader first waits for metadata shards that
        // don't answer.
        match admin_call_with_timeout(&self.meta, AdminCall::Status, STATUS_TIMEOUT).await? {
            AdminReply::Status(status) => Ok(*status),
            other => Err(unexpected(&other)),
        }
    }

    /// Sets the number of data nodes, as `ebb scale` does; `None` turns automatic sizing on.
    /// Returns a sentence about the outcome.
    pub(crate) async fn scale(
        &self,
        nodes: Option<u32>,
        local: Option<&Layout>,
    ) -> Result<String, CliError> {
        let status = self.status().await?;
        nodes.map_or(Ok(()), |nodes| check_capacity_if_local(local, nodes))?;
        let limits = status.sizing.as_ref().map(|(limits, _)| *limits).unwrap_or_default();
        let automatic = ebb_metaplane_protocol::admin::SizingLimits { dry_run: false, ..limits };
        let call = nodes.map_or(AdminCall::EnableAutoSizing(automatic), |nodes| {
            admin_call_for_node_count(&status, nodes)
        });
        self.admin(call).await?;
        Ok(match nodes {
            None => "The load decides the number of nodes from now on.".into(),
            Some(0) => "The nodes stop after a flush. The next read or write starts them.".into(),
            Some(nodes) => format!("Scaling to {}.", count(nodes.into(), "node")),
        })
    }
}
