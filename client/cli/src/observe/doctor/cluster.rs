//! The checks of `ebb doctor` for the S3 bucket and for the running cluster.

use super::{Findings, Installation, Level};
use crate::cluster::local::{dead_controller_warning, local_layout};
use crate::observe::watch::{self, ClusterWatcher, DataSafety};
use ebb_bucket::{Bucket, ErrorKind};
use ebb_cli::admin::STATUS_TIMEOUT;
use ebb_cli::exit::{CliError, DENIED};
use ebb_cli::target::Target;
use ebb_cli::{find, output};
use ebb_controller::Layout;
use ebb_controller::run::status_within;
use ebb_dataplane_protocol::auth::{ClusterKey, Role};
use ebb_dataplane_protocol::{ClusterMap, NodeState};
use ebb_metaplane_protocol::ClusterStatus;
use ebb_metaplane_protocol::admin::UnreachableNode;
use ebb_rpc::{Identity, MetaClient};
use std::time::{Duration, SystemTime};
use tokio::time::timeout;

/// Timeout for all requests to the bucket together.
const BUCKET_CHECKS_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum difference in seconds between this machine's clock and S3's clock that causes no
/// warning. S3 reports its time in whole seconds, and refuses a request that is 15 minutes off.
const CLOCK_SKEW_S_MAX: u64 = 5;
const ADVICE_SET_CLOCK: &str = "set the clock: `timedatectl set-ntp true`";
const ADVICE_SEE_TROUBLESHOOTING: &str =
    "docs/run/TROUBLESHOOTING.md has more, if this doesn't say what to do";
const ADVICE_SEE_OPERATIONS: &str =
    "docs/run/OPERATIONS.md says how to add metadata servers on other machines";
const ADVICE_SEE_BUCKETS: &str =
    "docs/run/BUCKETS.md has the policy, and what each S3 server supports";

/// Classifies the warnings in the cluster's status. Each row has the prefix of a warning's text,
/// and the check name, severity and advice to report. Only the prefix is compared, because the rest
/// of a warning may contain any file name.
const ADVICE_BY_WARNING_PREFIX: [(&str, &str, Level, &str); 7] = [
    ("S3 fails", "bucket", Level::Error, "check the S3 server, and the rights of the servers' key"),
    ("the S3 server lacks", "bucket", Level::Warning, ADVICE_SEE_BUCKETS),
    ("the credentials lack", "bucket", Level::Warning, ADVICE_SEE_BUCKETS),
    ("there is only one metadata server", "copies", Level::Warning, ADVICE_SEE_OPERATIONS),
    ("the clock of", "clocks", Level::Warning, ADVICE_SET_CLOCK),
    ("the disk of the metadata has", "disk", Level::Error, "`df` on the leader's machine shows it"),
    ("the disk of", "disk", Level::Warning, "`ebb doctor` on that machine times its syncs"),
];

/// Checks the S3 bucket: credentials, permissions, conditional requests and clock skew. Returns
/// false if this shell has no credentials that S3 accepts.
pub(super) async fn check_bucket(installation: &Installation, findings: &mut Findings) -> bool {
    let Some(config) = &installation.bucket else {
        findings.ok("bucket", format!("not checked: {}", installation.bucket_skip_reason));
        return true;
    };
    let is_gateway_key = |key: String| ebb_gateway::is_gateway_key(&key);
    if config.credentials.is_none() && std::env::var("AWS_ACCESS_KEY_ID").is_ok_and(is_gateway_key)
    {
        let found = "the AWS_ variables are those of `ebb env`, not those of the bucket";
        findings.warning("credentials", found, "run `ebb doctor` in another shell");
        return false;
    }
    let (bucket, name) = (Bucket::connect(config.clone()).await, &config.bucket);
    let checks = async {
        match bucket.check().await {
            Ok(()) => findings.ok("credentials", format!("they may list {name}")),
            // Advise setting the AWS variables only if the credentials come from this shell. If
            // they come from a server's configuration file, the next match arm reports the error.
            Err(e) if e.kind == ErrorKind::Credentials && config.credentials.is_none() => {
                findings.error("credentials", e, "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY");
                return false;
            }
            Err(e) => {
                let whose = if config.credentials.is_some() { "the" } else { "this shell's" };
                let advice = &format!("check the bucket's name, the endpoint, and {whose} key");
                findings.error("bucket", format!("{name} can't be listed: {e}"), advice);
                return true;
            }
        }
        if config.read_only {
            return true;
        }
        match ebb_metaplane::lacks_of_bucket(&bucket).await {
            Ok(lacks) if lacks.is_empty() => {
                findings.ok("bucket", "all rights are there, and all conditions hold");
            }
            Ok(lacks) => {
                lacks.iter().for_each(|l| findings.warning("bucket", l, ADVICE_SEE_BUCKETS))
            }
            Err(e) => findings.error("bucket", e, "docs/run/BUCKETS.md has the policy for the key"),
        }
        true
    };
    let Ok(has_credentials) = timeout(BUCKET_CHECKS_TIMEOUT, checks).await else {
        let found = format!("S3 gave no answer for {name} within {BUCKET_CHECKS_TIMEOUT:?}");
        findings.error("bucket", found, "check the endpoint, and a proxy or firewall before it");
        return true;
    };
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    if let Some(s3_time) = bucket.server_time_s() {
        let (off, side) =
            (now.abs_diff(s3_time), if now > s3_time { "ahead of" } else { "behind" });
        let found = format!("this machine's clock is {} {side} S3's", output::age(off * 1000));
        match off > CLOCK_SKEW_S_MAX {
            true => findings.warning("clocks", found, ADVICE_SET_CLOCK),
            false => findings.ok("clocks", "this machine and S3 agree"),
        }
    }
    has_credentials
}

/// Returns a client of the metadata servers that the command line names, or else that a server's
/// configuration file names. If a token is used, also returns the token's user.
fn meta_client_and_user(
    cli: &Target,
    installation: &Installation,
) -> Result<(MetaClient, Option<String>), CliError> {
    let file = installation.key_files.last().filter(|_| cli.cluster.is_none());
    let Some(file) = file.filter(|_| !installation.meta.is_empty()) else {
        let user = find::token(cli)?.and_then(|c| Some(c.token()?.claims().user.clone()));
        return Ok((find::meta(cli)?, user));
    };
    let key = std::fs::read_to_string(file).map_err(|e| e.to_string());
    let key = key.and_then(|text| ClusterKey::from_hex(&text).map_err(|e| e.to_string()));
    let key = key.map_err(|e| CliError::new(format!("{}: {e}", file.display())))?;
    Ok((MetaClient::new(installation.meta.clone(), Identity::new(key, Role::Client)), None))
}

/// Checks the running cluster. Returns the cluster's status, unless the cluster doesn't answer or
/// the caller may not see the status.
pub(super) async fn check(
    cli: &Target,
    installation: &Installation,
    findings: &mut Findings,
) -> Option<ClusterStatus> {
    if let Some(dir) = installation.stopped_cluster_dir.as_ref().map(|dir| dir.display()) {
        let found = format!("the cluster in {dir} has stopped, and may have files that S3 lacks");
        let advice = format!("`ebb up --dir {dir}` stores them. Don't delete that directory");
        findings.warning("cluster", found, &advice);
        return None;
    }
    if !installation.is_cluster_running {
        findings.ok("cluster", "none runs here; `ebb up` starts one");
        return None;
    }
    let (meta, user) = meta_client_and_user(cli, installation)
        .map_err(|e| {
            findings.error("cluster", e, "check --dir or --cluster, and the key or the token")
        })
        .ok()?;
    if let Some(dead) = dead_controller_warning(cli).filter(|_| installation.meta.is_empty()) {
        findings.error("cluster", dead, "run that command");
    }
    let local = local_layout(cli).filter(|_| installation.meta.is_empty());
    check_cluster_status(meta, user.as_deref(), local.as_ref(), findings).await.unwrap_or_else(|e| {
        let advice = match e.code() {
            DENIED => "ask an admin for a new token (docs/run/USERS.md)",
            _ => "check the address, the key, and that more than half of the metadata servers run",
        };
        findings.error("cluster", e, advice);
        None
    })
}

async fn check_cluster_status(
    meta: MetaClient,
    user: Option<&str>,
    local: Option<&Layout>,
    findings: &mut Findings,
) -> Result<Option<ClusterStatus>, CliError> {
    let watcher = ClusterWatcher::new(meta, user).await?;
    if let Some(user) = user.filter(|_| !watcher.is_operator()) {
        if let Some(map) = watcher.map().await? {
            check_data_node_ports(&map, &[], findings).await;
        }
        findings.ok("cluster", format!("it takes the token of {user}; only operators see more"));
        return Ok(None);
    }
    let status = status_within(&watcher.meta, STATUS_TIMEOUT).await?;
    let voters = crate::cluster::meta::voters(&watcher.meta).await.unwrap_or_default();
    check_data_node_ports(&status.map, &status.cut_off, findings).await;
    // Report the same verdict on data safety as the web page and `ebb status`.
    let mut safety = DataSafety::of(&status, &voters);
    safety.disk_loss += &watch::embedded_bucket_note(local);
    let verdict = format!("{}. {} {}", safety.headline, safety.detail, safety.disk_loss);
    match safety.level {
        watch::Level::Danger => {
            let advice = "the warnings say why. Keep the servers' directories meanwhile";
            findings.error("data", verdict, advice);
        }
        _ => findings.ok("data", verdict),
    }
    for warning in safety.warnings.iter().chain(&safety.notes) {
        match ADVICE_BY_WARNING_PREFIX.iter().find(|(begins, ..)| warning.starts_with(begins)) {
            Some((_, check, level, advice)) => findings.add(*level, check, warning, advice),
            None => findings.warning("cluster", warning, ADVICE_SEE_TROUBLESHOOTING),
        }
    }
    Ok(Some(status))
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
    failures.iter().flatten().for_each(|found| findings.error("ports", found, advice));
    if cut_off.is_empty() && failures.iter().all(Option::is_none) {
        let ports = watch::count(failures.len() as u64, "port");
        findings.ok("ports", format!("the leader and {ports} of data nodes are in reach"));
    }
}
