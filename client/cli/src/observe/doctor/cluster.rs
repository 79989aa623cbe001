//! The checks of `ebb doctor` for the S3 bucket and for the running cluster.

use super::advice::CLOCK_SKEW_ADVICE;
use super::bundle::SYSTEMD_ENVIRONMENT_FILE;
use super::production::check_production_list;
use super::{DoctorCheckTargets, Findings};
use crate::cluster::buckets::config_for_this_process;
use crate::cluster::local::{cluster_dir_if_local, dead_controller_warning};
use crate::observe::watch::{self, ClusterWatcher, DataSafetyReport};
use ebb_bucket::{Bucket, ErrorKind, StoreKind};
use ebb_cli::admin::{STATUS_TIMEOUT, fetch_status};
use ebb_cli::exit::{CliError, EXIT_CODE_DENIED};
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_controller::ClusterDir;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::{ClusterMap, NodeState};
use ebb_metaplane_protocol::ClusterStatus;
use ebb_metaplane_protocol::admin::UnreachableNode;
use ebb_metaplane_protocol::buckets::{BucketState, BucketStatus};
use ebb_metaplane_protocol::warning::WarningKind;
use ebb_rpc::{CallerIdentity, MetaClient};
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for all requests to the bucket together.
const BUCKET_CHECKS_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum difference in seconds between this machine's clock and S3's clock that causes no
/// warning. S3 reports its time in whole seconds, and refuses a request that is 15 minutes off.
const CLOCK_SKEW_S_MAX: u64 = 5;

/// What the credentials with which the bucket was checked are good for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Credentials {
    /// The check needs this shell's credentials, and the shell has none that S3 accepts.
    Missing,
    /// They may not delete objects.
    MayNotDelete,
    /// Neither of these was found.
    Usable,
}

/// Checks the S3 bucket: credentials, permissions, conditional requests and clock skew.
pub(super) async fn check_bucket(
    targets: &DoctorCheckTargets,
    findings: &mut Findings,
) -> Credentials {
    let Some(config) = &targets.bucket else {
        findings.add_ok("bucket", format!("not checked: {}", targets.bucket_skip_reason));
        return Credentials::Usable;
    };
    if find::would_use_gateway_key_for(config) {
        let found = "the AWS_ variables are those of `ebb env`, not those of the bucket";
        findings.add_warning("credentials", found, "run `ebb doctor` in another shell");
        return Credentials::Missing;
    }
    let (bucket, name) = (Bucket::connect(config.clone()).await, &config.bucket);
    let checks = async {
        match bucket.check_access().await {
            Ok(()) => findings.add_ok("credentials", format!("they may list {name}")),
            // Advise setting the AWS variables only if the credentials come from this shell. If
            // they come from a server's configuration file, the next match arm reports the error.
            Err(e) if e.kind == ErrorKind::Credentials && config.credentials.is_none() => {
                let advice = match config.store {
                    _ if std::path::Path::new(SYSTEMD_ENVIRONMENT_FILE).exists() => format!(
                        "give this shell the servers' login: `set -a; . {SYSTEMD_ENVIRONMENT_FILE}`"
                    ),
                    StoreKind::S3 => "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".to_owned(),
                    other => format!("check {}", other.sources_of_credentials()),
                };
                findings.add_error("credentials", e, &advice);
                return Credentials::Missing;
            }
            Err(e) => {
                let whose = if config.credentials.is_some() { "the" } else { "this shell's" };
                let advice = &format!("check the bucket's name, the endpoint, and {whose} key");
                findings.add_error("bucket", format!("{name} can't be listed: {e}"), advice);
                return Credentials::Usable;
            }
        }
        if config.store == StoreKind::S3 {
            findings.add_ok("versions", describe_versioning(&bucket).await);
        }
        if config.read_only {
            return Credentials::Usable;
        }
        match ebb_metaplane::probe_bucket_for_warnings(&bucket).await {
            Ok(lacks) if lacks.is_empty() => {
                findings.add_ok("bucket", "all rights are there, and all conditions hold");
            }
            Ok(lacks) => {
                lacks.iter().for_each(|warning| findings.add_status_warning(warning));
                if lacks.iter().any(|warning| warning.kind == WarningKind::DeleteDenied) {
                    return Credentials::MayNotDelete;
                }
            }
            Err(e) => {
                findings.add_error("bucket", e, "docs/run/BUCKETS.md has the policy for the key")
            }
        }
        Credentials::Usable
    };
    let Ok(credentials) = timeout(BUCKET_CHECKS_TIMEOUT, checks).await else {
        let found = format!("the bucket {name} gave no answer within {BUCKET_CHECKS_TIMEOUT:?}");
        findings.add_error(
            "bucket",
            found,
            "check the endpoint, and a proxy or firewall before it",
        );
        return Credentials::Usable;
    };
    let now = ebb_cli::clock::now_s();
    if let Some(s3_time) = bucket.server_time_s() {
        let (off, side) =
            (now.abs_diff(s3_time), if now > s3_time { "ahead of" } else { "behind" });
        let found = format!(
            "this machine's clock is {} {side} the bucket's",
            output::format_duration_ms(off * 1000)
        );
        match off > CLOCK_SKEW_S_MAX {
            true => findings.add_warning("clocks", found, CLOCK_SKEW_ADVICE),
            false => findings.add_ok("clocks", "this machine and the bucket agree"),
        }
    }
    credentials
}

/// Says whether the bucket keeps versions. A bucket without them is no fault.
async fn describe_versioning(bucket: &Bucket) -> &'static str {
    match bucket.keeps_versions().await {
        Ok(true) => "the bucket keeps versions: `ebb restore` can bring back earlier files",
        Ok(false) => "the bucket keeps no versions: a removed file is gone (docs/use/UNDO.md)",
        Err(e) if e.kind == ErrorKind::Denied => "unknown without the right s3:GetBucketVersioning",
        Err(e) if e.kind == ErrorKind::Credentials => "unknown without the bucket's credentials",
        Err(_) => "unknown: the server doesn't say whether the bucket keeps versions",
    }
}

/// Returns a client of the metadata servers that `--cluster` names, or else that the servers'
/// configuration files name, or else of the local cluster. If a token is used, also returns the
/// token's user.
fn meta_client_and_user(
    cli: &GlobalOptions,
    targets: &DoctorCheckTargets,
) -> Result<(MetaClient, Option<String>), CliError> {
    let file = targets.cluster_key_files.last().filter(|_| cli.cluster.is_none());
    let Some(file) = file.filter(|_| !targets.meta_addresses.is_empty()) else {
        let user = find::user_of_token(cli)?;
        return Ok((find::admin_meta_client(cli)?, user));
    };
    let key = ebb_rpc::read_key_file(file);
    let key = key.map_err(|e| CliError::at_path(file, e))?;
    let identity = CallerIdentity::new(key, CallerRole::Client);
    Ok((MetaClient::new(targets.meta_addresses.clone(), identity), None))
}

/// Checks the running cluster. Returns the cluster's status, unless the cluster doesn't answer or
/// the caller may not see the status.
pub(super) async fn check_cluster(
    cli: &GlobalOptions,
    targets: &DoctorCheckTargets,
    findings: &mut Findings,
) -> Option<ClusterStatus> {
    if let Some(dir) = targets.stopped_cluster_dir.as_ref().map(|dir| dir.display()) {
        let found = format!("the cluster in {dir} has stopped, and may have unflushed files");
        let advice = format!("`ebb up --dir {dir}` stores them. Don't delete that directory");
        findings.add_warning("cluster", found, &advice);
        return None;
    }
    if !targets.expects_running_cluster {
        findings.add_ok("cluster", "none runs here; `ebb up` starts one");
        return None;
    }
    let (meta, user) = meta_client_and_user(cli, targets)
        .map_err(|e| {
            findings.add_error("cluster", e, "check --dir or --cluster, and the key or the token")
        })
        .ok()?;
    if let Some(dead) = dead_controller_warning(cli).filter(|_| targets.meta_addresses.is_empty()) {
        findings.add_error("cluster", dead, "run that command");
    }
    let local = cluster_dir_if_local(cli).filter(|_| targets.meta_addresses.is_empty());
    let checked = check_cluster_status(meta, user.as_deref(), local.as_ref(), targets, findings);
    checked.await.unwrap_or_else(|e| {
        let advice = match e.code() {
            EXIT_CODE_DENIED => "ask an admin for a new token (docs/run/USERS.md)",
            _ => "check the address, the key, and that more than half of the metadata servers run",
        };
        findings.add_error("cluster", e, advice);
        None
    })
}

async fn check_cluster_status(
    meta: MetaClient,
    user: Option<&str>,
    local: Option<&ClusterDir>,
    targets: &DoctorCheckTargets,
    findings: &mut Findings,
) -> Result<Option<ClusterStatus>, CliError> {
    let watcher = ClusterWatcher::new(meta, user).await?;
    if let Some(user) = user.filter(|_| !watcher.is_operator()) {
        if let Some(map) = watcher.fetch_cluster_map().await? {
            check_data_node_ports(&map, &[], findings).await;
        }
        findings
            .add_ok("cluster", format!("it takes the token of {user}; only operators see more"));
        return Ok(None);
    }
    let status = fetch_status(&watcher.meta_client).await?;
    let voters = crate::cluster::meta::fetch_voters_of_shard(&watcher.meta_client, 0)
        .await
        .unwrap_or_default();
    let voters = watch::fetch_voters_of_weakest_shard(&watcher.meta_client, &voters).await;
    check_data_node_ports(&status.map, &status.cut_off, findings).await;
    // Report the same verdict on data safety as the web page and `ebb status`.
    let mut safety = DataSafetyReport::from_status(&status, &voters);
    safety.disk_loss += &watch::embedded_s3_disk_loss_warning(local);
    let verdict = format!("{}. {} {}", safety.headline, safety.detail, safety.disk_loss);
    match safety.level {
        watch::DataSafetyLevel::Danger => {
            let advice = "the warnings say why. Keep the servers' directories meanwhile";
            findings.add_error("data", verdict, advice);
        }
        _ => findings.add_ok("data", verdict),
    }
    check_added_buckets(&status.added_buckets, local, findings).await;
    for warning in safety.warnings.iter().chain(&safety.notes) {
        findings.add_status_warning(warning);
    }
    check_production_list(&status, &voters, targets, findings);
    Ok(Some(status))
}

/// Reports the added buckets that are ready, and whether those on S3 keep versions.
async fn check_added_buckets(
    all: &[BucketStatus],
    local: Option<&ClusterDir>,
    findings: &mut Findings,
) {
    let ready = all.iter().filter(|added| added.state == BucketState::Ready);
    let questions = ready.clone().map(|added| async move {
        let config = config_for_this_process(added, local).ok();
        let config = config.filter(|c| c.store == StoreKind::S3 && c.at_unix_ms.is_none())?;
        let ask = async { describe_versioning(&Bucket::connect(config).await).await };
        Some(timeout(BUCKET_CHECKS_TIMEOUT, ask).await.unwrap_or("unknown: no answer came here"))
    });
    for (added, versioning) in ready.zip(futures::future::join_all(questions).await) {
        findings.add_ok("bucket", format!("{} at /{} is ready", added.url, added.directory));
        if let Some(text) = versioning {
            findings.add_ok("versions", format!("/{}: {text}", added.directory));
        }
    }
}

/// Checks that the port of each core of each active data node accepts a TCP connection. Skips nodes
/// that the metadata leader reports as cut off.
async fn check_data_node_ports(
    map: &ClusterMap,
    cut_off: &[UnreachableNode],
    findings: &mut Findings,
) {
    let is_cut_off = |id| cut_off.iter().any(|outage| outage.node == id);
    let nodes = map.nodes.iter();
    let nodes = nodes.filter(|node| node.state == NodeState::Active && !is_cut_off(node.id));
    let ports = nodes.flat_map(|node| node.ports.iter().map(move |port| (node, *port)));
    let failures = ports.map(async |(node, port)| {
        let tried =
            timeout(STATUS_TIMEOUT, tokio::net::TcpStream::connect((&*node.host, port))).await;
        let why = tried.map_or(Some("no answer".into()), |t| t.err().map(|e| e.to_string()))?;
        Some(format!("data node {} at {}:{port}: {why}", node.id, node.host))
    });
    let failures = futures::future::join_all(failures).await;
    let advice = "start the node, or open the port in the firewall: clients must reach each core";
    failures.iter().flatten().for_each(|found| findings.add_error("ports", found, advice));
    if cut_off.iter().all(|outage| map.may_node_return(outage.node))
        && failures.iter().all(Option::is_none)
    {
        let ports = output::format_count(failures.len() as u64, "port");
        findings.add_ok("ports", format!("the leader and {ports} of data nodes are in reach"));
    }
}
