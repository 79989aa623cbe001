//! `ebb status`

use crate::cluster::local::{dead_controller, local_layout};
use crate::cluster::meta;
use crate::observe::watch::{disk_loss, of_embedded_bucket, state_text};
use ebb_cli::admin::STATUS_TIMEOUT;
use ebb_cli::exit::CliError;
use ebb_cli::target::Target;
use ebb_cli::{find, output};
use ebb_controller::run::status_within;
use ebb_dataplane_protocol::control::CoreStats;
use ebb_metaplane_protocol::ClusterStatus;
use ebb_metaplane_protocol::admin::VoterStatus;
use ebb_rpc::MetaClient;

/// All that `ebb status` shows.
#[derive(serde::Serialize)]
pub(crate) struct Said {
    #[serde(flatten)]
    status: ClusterStatus,
    misplaced: usize,
    voters: Vec<VoterStatus>,
    /// What the loss of one server's disk would cost now.
    disk_loss: String,
    /// Only if there are several.
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata_shards: Option<meta::Shards>,
    /// The address of the metrics, if the cluster is that of `ebb up` on this machine.
    metrics: Option<String>,
}

impl Said {
    pub(crate) async fn ask(meta: &MetaClient) -> Result<Self, CliError> {
        let status = status_within(meta, STATUS_TIMEOUT).await?;
        let voters = meta::voters(meta).await?;
        let metadata_shards = meta::several_shards(meta).await?;
        let (misplaced, disk_loss) = (status.misplaced(), disk_loss(&status, &voters));
        Ok(Self { misplaced, status, voters, disk_loss, metadata_shards, metrics: None })
    }
}

/// `ebb status`
pub(crate) async fn status(cli: &Target) -> Result<(), CliError> {
    let meta = find::meta(cli)?;
    let dead = dead_controller(cli);
    let mut said = Said::ask(&meta).await.map_err(|e| match &dead {
        Some(warning) => e.context(warning),
        None => e,
    })?;
    said.status.warnings.extend(dead);
    said.disk_loss += &of_embedded_bucket(local_layout(cli).as_ref());
    said.metrics = local_layout(cli)
        .and_then(|layout| crate::cluster::ports::metrics_url(&layout.load().ok()?));
    if cli.json {
        return output::json(&said);
    }
    print_status(&said)
}

fn print_status(said: &Said) -> Result<(), CliError> {
    let Said { status: s, voters, disk_loss, metadata_shards: shards, metrics, .. } = said;
    let held = s.map.groups().filter(|(_, g)| !g.members.is_empty()).count();
    let access = if s.read_only { " (read-only)" } else { "" };
    output::line(&format!("bucket   {}{access}", s.bucket))?;
    output::line(&format!(
        "metadata {} voter{}",
        voters.len(),
        if voters.len() == 1 { "" } else { "s" }
    ))?;
    for voter in voters {
        output::line(&format!("  {}", meta::describe(voter)))?;
    }
    if let Some(shards) = shards {
        output::line(&format!("  {shards}"))?;
    }
    output::line(&format!(
        "groups   {held} of {} have a node{}{}{}",
        s.map.groups().count(),
        match s.misplaced() {
            0 => String::new(),
            n => format!(", {n} still to be moved"),
        },
        if s.moves.is_empty() { String::new() } else { format!(", {} moving", s.moves.len()) },
        match (s.shutting_down, s.is_down) {
            (_, true) => ", SHUT DOWN",
            (true, _) => ", SHUTTING DOWN",
            _ => "",
        },
    ))?;
    let others =
        s.map.groups().any(|(pg, _)| s.map.copies(pg).is_some() && !s.map.is_for_memory(pg));
    if s.replicas > 1 || others {
        let g = &s.groups;
        output::line(&format!(
            "copies   {} wanted, {} needed to write{}: {} groups in-sync, {} syncing, {} degraded",
            s.replicas,
            s.min_in_sync,
            if others { ", others by directory" } else { "" },
            g.in_sync,
            g.syncing,
            g.degraded
        ))?;
        let of = |what: fn(&CoreStats) -> u64| -> u64 {
            s.nodes.iter().flat_map(|n| &n.cores).map(what).sum()
        };
        output::line(&format!(
            "         {} backups syncing, {} copied; {} changes sent to backups, {} received, {} replies waited for backups",
            of(|c| c.members_syncing),
            output::bytes(of(|c| c.copied_bytes)),
            of(|c| c.replicated),
            of(|c| c.followed),
            of(|c| c.replication_waits)
        ))?;
    }
    output::line(&format!(
        "files    {} inodes known, {} not in S3 yet{}, {} S3 keys to update",
        s.inodes,
        s.dirty_inodes,
        if s.dirty_inodes > 0 {
            format!(" (oldest {})", output::age(s.dirty_oldest_ms))
        } else {
            String::new()
        },
        s.pending_keys
    ))?;
    output::line(&format!("risk     {disk_loss}"))?;
    if s.jobs.jobs > 0 {
        output::line(&format!(
            "jobs     {}, with hints for {} and {}/s",
            s.jobs.jobs,
            output::bytes(s.jobs.capacity_bytes),
            output::bytes(s.jobs.peak_bytes_per_s)
        ))?;
    }
    output::line(&format!("nodes    {} wanted{}", s.desired_nodes, sizing_text(s)))?;
    for node in &s.map.nodes {
        let report = s.nodes.iter().find(|n| n.node == node.id);
        let sum = |f: fn(&ebb_dataplane_protocol::control::CoreStats) -> u64| {
            report.map_or(0, |r| r.cores.iter().map(f).sum::<u64>())
        };
        let (hits, misses) = (sum(|c| c.hits), sum(|c| c.misses));
        output::line(&format!(
            "  node {:<3} {:<9} {}:{} {} groups, {} dirty, {} clean of {}{}, hit rate {}{}, heartbeat {}",
            node.id,
            state_text(s, node),
            node.host,
            node.ports.iter().map(u16::to_string).collect::<Vec<_>>().join(","),
            s.map.groups_of(node.id).count(),
            output::bytes(sum(|c| c.dirty_bytes)),
            output::bytes(sum(|c| c.clean_bytes)),
            output::bytes(node.capacity_bytes),
            if s.map.is_in_memory(node.id) { " in memory" } else { "" },
            if hits + misses == 0 {
                "-".into()
            } else {
                format!("{:.0} %", 100.0 * hits as f64 / (hits + misses) as f64)
            },
            match sum(|c| c.peer_reads) {
                0 => String::new(),
                n => format!(", {n} fills from other nodes"),
            },
            report
                .and_then(|r| r.heartbeat_age_ms)
                .map_or("never".into(), |ms| format!("{} ago", output::age(ms))),
        ))?;
    }
    let s3 = s.totals.s3.by_kind().map(|(kind, n)| format!("{n} {}", kind.to_uppercase()));
    output::line(&format!("S3       {}; {} failed", s3.join(", "), s.totals.s3.errors))?;
    if let Some(url) = metrics {
        output::line(&format!("metrics  {url}"))?;
    }
    output::line(&format!("sessions {}", s.sessions.len()))?;
    for session in &s.sessions {
        output::line(&format!("  {session}"))?;
    }
    if let Some((error, age)) = &s.s3_error {
        output::line(&format!("S3 error {} ago: {error}", output::age(*age)))?;
    }
    for node in &s.nodes {
        if let Some((error, age)) = &node.s3_error {
            let (node, age) = (node.node, output::age(*age));
            output::line(&format!("S3 error of node {node}, {age} ago: {error}"))?;
        }
    }
    for warning in &s.warnings {
        output::line(&format!("warning: {warning}"))?;
    }
    Ok(())
}

/// How the wanted number of nodes came about.
fn sizing_text(s: &ClusterStatus) -> String {
    let Some((sizing, reason)) = &s.sizing else { return " (fixed)".into() };
    let limits = match sizing.max {
        0 => format!("{} or more", sizing.min),
        max => format!("{} to {max}", sizing.min),
    };
    let how = if sizing.dry_run { "auto, dry run" } else { "auto" };
    format!(" ({how}, {limits}): {reason}")
}
