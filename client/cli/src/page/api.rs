//! Handles the web page's requests below `/api/`. Their arguments are in the URL's query; no
//! request has a body.

use super::callers::AuthenticatedWebCaller;
use super::{HttpFailure, StatusCode};
use crate::observe::status::json::StatusJson;
use crate::observe::watch::{CacheOperation, ENTRIES_PER_PAGE_MAX, FileBrowserEntry};
use crate::users::usage;
use ebb_cli::clock::now_s;
use ebb_controller::ClusterDir;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::admin::AutoscaleLimits;
use hyper::Method;
use serde::Serialize;

/// The period in seconds that the web page's usage bill covers. It equals the default of `ebb
/// usage`.
const BILL_PERIOD_S: u64 = 30 * 86_400;

fn bad_request(why: impl Into<String>) -> HttpFailure {
    HttpFailure(StatusCode::BAD_REQUEST, why.into())
}

fn to_json_body(value: &impl Serialize) -> Result<String, HttpFailure> {
    serde_json::to_string(value)
        .map_err(|e| HttpFailure(StatusCode::INTERNAL_SERVER_ERROR, e.to_string()))
}

/// Handles the request `/api/NAME?QUERY`, and returns the body of the reply as JSON.
pub(super) async fn handle_api_request(
    caller: &AuthenticatedWebCaller,
    cluster_dir: Option<&ClusterDir>,
    method: &Method,
    name: &str,
    query: &str,
) -> Result<String, HttpFailure> {
    let argument = |wanted: &str| {
        let mut all = form_urlencoded::parse(query.as_bytes());
        all.find(|(name, _)| name == wanted).map(|(_, value)| value.into_owned())
    };
    let path = || argument("path").ok_or_else(|| bad_request("give path=/DIRECTORY"));
    let ids = || {
        let ids = argument("ids").unwrap_or_default();
        let ids = ids.split(',').map(|id| Some(InodeId(id.parse().ok()?)));
        let ids = ids.collect::<Option<Vec<_>>>().filter(|ids| ids.len() <= ENTRIES_PER_PAGE_MAX);
        ids.ok_or_else(|| bad_request(format!("give ids=1,2,3: at most {ENTRIES_PER_PAGE_MAX}")))
    };
    let shown = argument("id").map(|id| id.parse().map(InodeId)).transpose();
    let shown = shown.map_err(|_| bad_request("id is the id_text of a file"))?;
    let is_action = matches!(name, "flush" | "warm" | "evict" | "scale");
    let wanted = if is_action { Method::POST } else { Method::GET };
    if *method != wanted {
        return Err(HttpFailure(StatusCode::METHOD_NOT_ALLOWED, format!("use {wanted}")));
    }
    if is_action && !caller.can_send_mutating_requests {
        return Err(HttpFailure(StatusCode::FORBIDDEN, "this link may only read".into()));
    }
    let watcher = &caller.watcher;
    let outcome = match name {
        "top" => {
            let after = argument("after_ms").map_or(Ok(0), |ms| ms.parse::<u64>());
            let after = after.map_err(|_| bad_request("after_ms is a time in ms since 1970"))?;
            let mut overview = watcher.fetch_overview().await?;
            if let Some(cluster) = &mut overview.cluster {
                cluster.safety.add_local_cluster_warnings(cluster_dir);
                cluster.points.retain(|point| point.at_ms > after);
                cluster.decisions.retain(|decision| decision.at_ms > after);
            }
            return to_json_body(&overview);
        }
        "status" => return to_json_body(&StatusJson::fetch(&watcher.meta_client).await?),
        "usage" => {
            let lines = usage::fetch_bill(
                &watcher.meta_client,
                now_s().saturating_sub(BILL_PERIOD_S),
                None,
            )
            .await?;
            return to_json_body(&lines.iter().map(usage::bill_line_json).collect::<Vec<_>>());
        }
        "ls" => {
            let files = watcher
                .list_directory_page(&path()?, &argument("after").unwrap_or_default())
                .await?;
            return to_json_body(&files.iter().map(FileBrowserEntry::to_json).collect::<Vec<_>>());
        }
        "previous" => {
            let after = argument("after").unwrap_or_default();
            return to_json_body(&watcher.find_previous_page(&path()?, &after).await?);
        }
        "version" => {
            let known = argument("known").unwrap_or_default();
            return to_json_body(&watcher.fetch_version(&path()?, &known).await?);
        }
        "totals" => return to_json_body(&watcher.fetch_totals(ids()?).await),
        "files" => {
            let ids = ids()?.into_iter().map(|id| (String::new(), id)).collect();
            let files = watcher.fetch_file_states(ids).await?;
            return to_json_body(
                &files
                    .iter()
                    .map(|f| f.as_ref().map(FileBrowserEntry::to_json))
                    .collect::<Vec<_>>(),
            );
        }
        "flush" => watcher.run_cache_operation(CacheOperation::Flush, &path()?, shown).await?,
        "warm" => watcher.run_cache_operation(CacheOperation::Warm, &path()?, shown).await?,
        "evict" => watcher.run_cache_operation(CacheOperation::Evict, &path()?, shown).await?,
        "scale" => {
            let nodes = match argument("nodes").unwrap_or_default().as_str() {
                "auto" => None,
                text => {
                    let nodes =
                        text.parse().ok().filter(|nodes| *nodes <= AutoscaleLimits::NODES_MAX);
                    Some(
                        nodes
                            .ok_or_else(|| bad_request("give a whole number of nodes, or auto"))?,
                    )
                }
            };
            watcher.scale_data_nodes(nodes, cluster_dir).await?
        }
        _ => return Err(HttpFailure(StatusCode::NOT_FOUND, "there is no such request".into())),
    };
    to_json_body(&serde_json::json!({ "outcome": outcome }))
}
