//! The doctor's checks of the bucket and of the running cluster.

use super::{Findings, Level, Subject};
use crate::args::Cli;
use crate::cluster_commands::{PATIENCE, dead_controller};
use ebb_cli::exit::CliError;
use ebb_cli::{find, output};
use ebb_controller::run::status_within;
use ebb_dataplane_protocol::NodeState;
use ebb_dataplane_protocol::auth::{ClusterKey, Role};
use ebb_metaplane_protocol::ClusterStatus;
use ebb_metaplane_protocol::admin::VoterRole;
use ebb_rpc::{Identity, MetaClient};
use ebb_s3::{Bucket, ErrorKind};
use std::time::{Duration, SystemTime};
use tokio::time::timeout;

/// Time for all requests to the bucket.
const BUCKET_PATIENCE: Duration = Duration::from_secs(30);
/// S3 tells its time in whole seconds, and refuses a request that is 15 minutes off.
const CLOCK_OFF_S: u64 = 5;
/// A voter that the leader hasn't heard for so long is away.
const SILENT_MS: u64 = 3_000;
const SET_CLOCK: &str = "set the clock: `timedatectl set-ntp true`";
const SEE_PAGE: &str = "docs/TROUBLESHOOTING.md has more, if this doesn't say what to do";

/// Checks credentials, rights, conditions and the clock. `false`: there are no credentials.
pub(super) async fn check_bucket(subject: &Subject, findings: &mut Findings) -> bool {
    let Some(config) = &subject.bucket else {
        findings.ok("bucket", format!("not checked: {}", subject.no_bucket));
        return true;
    };
    let is_of_gateway = |key: String| ebb_gateway::is_gateway_key(&key);
    if config.credentials.is_none() && std::env::var("AWS_ACCESS_KEY_ID").is_ok_and(is_of_gateway) {
        let found = "the AWS_ variables are those of `ebb env`, not those of the bucket";
        findings.warning("credentials", found, "run `ebb doctor` in another shell");
        return false;
    }
    let (bucket, name) = (Bucket::connect(config.clone()).await, &config.bucket);
    let checks = async {
        match bucket.check().await {
            Ok(()) => findings.ok("credentials", format!("they may list {name}")),
            Err(e) if e.kind == ErrorKind::Credentials => {
                findings.error("credentials", e, "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY");
                return false;
            }
            Err(e) => {
                let advice = "check the bucket's name, the endpoint and the key (docs/BUCKETS.md)";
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
                let advice = "docs/BUCKETS.md has the policy, and what each S3 server supports";
                lacks.iter().for_each(|lack| findings.warning("bucket", lack, advice));
            }
            Err(e) => findings.error("bucket", e, "docs/BUCKETS.md has the policy for the key"),
        }
        true
    };
    let Ok(has_credentials) = timeout(BUCKET_PATIENCE, checks).await else {
        let found = format!("S3 gave no answer for {name} within {BUCKET_PATIENCE:?}");
        findings.error("bucket", found, "check the endpoint, and a proxy or firewall before it");
        return true;
    };
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    if let Some(theirs) = bucket.server_time_s() {
        let (off, side) = (now.abs_diff(theirs), if now > theirs { "ahead of" } else { "behind" });
        let found = format!("this machine's clock is {} {side} S3's", output::age(off * 1000));
        match off > CLOCK_OFF_S {
            true => findings.warning("clocks", found, SET_CLOCK),
            false => findings.ok("clocks", "this machine and S3 agree"),
        }
    }
    has_credentials
}

/// The cluster that the command line names, or else a server's file.
fn meta(cli: &Cli, subject: &Subject) -> Result<MetaClient, CliError> {
    let file = subject.key_files.last().filter(|_| cli.cluster.is_none());
    let Some(file) = file.filter(|_| !subject.meta.is_empty()) else { return find::meta(cli) };
    let key = std::fs::read_to_string(file).map_err(|e| e.to_string());
    let key = key.and_then(|text| ClusterKey::from_hex(&text).map_err(|e| e.to_string()));
    let key = key.map_err(|e| CliError::new(format!("{}: {e}", file.display())))?;
    Ok(MetaClient::new(subject.meta.clone(), Identity::new(key, Role::Client)))
}

/// Checks the cluster, and returns its status.
pub(super) async fn check(
    cli: &Cli,
    subject: &Subject,
    findings: &mut Findings,
) -> Option<ClusterStatus> {
    if !subject.is_running {
        findings.ok("cluster", "none runs here; `ebb up` starts one");
        return None;
    }
    if let Some(dead) = dead_controller(cli).filter(|_| subject.meta.is_empty()) {
        findings.error("cluster", dead, "run that command");
    }
    let ask = async {
        let meta = meta(cli, subject)?;
        Ok::<_, CliError>((status_within(&meta, PATIENCE).await?, meta))
    };
    let (status, meta) = match ask.await {
        Ok(both) => both,
        Err(e) if e.code() == ebb_cli::exit::DENIED => {
            findings.warning("cluster", e, "use the cluster's key, or an admin's token");
            return None;
        }
        Err(e) => {
            let advice = "more than half of the metadata servers must run: their logs say why not";
            findings.error("cluster", e, advice);
            return None;
        }
    };
    let before = findings.0.len();
    for voter in crate::meta_commands::voters(&meta).await.unwrap_or_default() {
        if voter.role != VoterRole::Leader && voter.heard_ms.is_none_or(|ms| ms > SILENT_MS) {
            let found = format!("metadata server {} at {} is silent", voter.id, voter.address);
            findings.warning("cluster", found, "start it again, or run `ebb meta replace`");
        }
    }
    check_nodes(&status, findings).await;
    if let Some((error, age_ms)) = &status.s3_error {
        let found = format!("S3 failed {} ago: {error}", output::age(*age_ms));
        let advice = "dirty files wait on the nodes: check the S3 server, and the key's rights";
        findings.add(
            if *age_ms < 60_000 { Level::Error } else { Level::Warning },
            "bucket",
            found,
            advice,
        );
    }
    for warning in &status.warnings {
        match warning.contains("clock") {
            true => findings.warning("clocks", warning, SET_CLOCK),
            false => findings.warning("cluster", warning, SEE_PAGE),
        }
    }
    if findings.0.len() == before {
        let (nodes, dirty) = (status.nodes.len(), status.dirty_inodes);
        findings.ok("cluster", format!("data nodes: {nodes}; files not in S3 yet: {dirty}"));
    }
    Some(status)
}

async fn check_nodes(status: &ClusterStatus, findings: &mut Findings) {
    let is_cut_off = |id| status.cut_off.iter().any(|cut| cut.node == id);
    for cut in &status.cut_off {
        let found = format!("data node {} is dead since {}", cut.node, output::age(cut.since_ms));
        let advice = "start it again. If its disk is lost: `ebb node abandon`";
        let level = if cut.waiting.is_empty() { Level::Warning } else { Level::Error };
        findings.add(level, "cluster", found, advice);
    }
    let nodes = status.map.nodes.iter();
    let nodes = nodes.filter(|node| node.state == NodeState::Active && !is_cut_off(node.id));
    let ports = nodes.flat_map(|node| node.ports.iter().map(move |port| (node, *port)));
    let tries = ports.map(async |(node, port)| {
        let tried = timeout(PATIENCE, tokio::net::TcpStream::connect((&*node.host, port))).await;
        let why = tried.map_or(Some("no answer".into()), |t| t.err().map(|e| e.to_string()))?;
        Some(format!("data node {} at {}:{port}: {why}", node.id, node.host))
    });
    let tries = futures::future::join_all(tries).await;
    let advice = "start the node, or open the port in the firewall: clients must reach each core";
    tries.iter().flatten().for_each(|found| findings.error("ports", found, advice));
    if tries.iter().all(Option::is_none) {
        findings.ok("ports", "the leader and all data nodes are in reach");
    }
}
