//! Commands about the cluster: status, scale, flush, evict, warm, env.

use crate::args::{Cli, FlushArgs, Nodes, OnePath, Scale};
use crate::cluster::meta;
use crate::observe::watch::{disk_loss, of_embedded_bucket};
use ebb_cli::exit::{CliError, DENIED};
use ebb_cli::{find, output};
use ebb_controller::run::{admin_within, status_within};
use ebb_controller::{Layout, process};
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::{InodeId, Medium, NodeInfo, NodeState};
use ebb_metaplane_protocol::FsError;
use ebb_metaplane_protocol::admin::{Conflict, FlushReport, Sizing, VoterStatus};
use ebb_metaplane_protocol::{AdminCall, AdminReply, ClusterStatus, Request, Response};
use ebb_rpc::MetaClient;
use ebb_rpc::awake::Instant;
use std::time::Duration;

const POLL: Duration = Duration::from_millis(100);
/// Time limit of a short call: longer than the election of a leader.
pub(crate) const PATIENCE: Duration = Duration::from_secs(6);
/// Time limit of a call for a whole tree. The server replies when it is done.
const TREE_PATIENCE: Duration = Duration::from_secs(3600);
/// Time limit of a flush that makes progress.
const FLUSH_PATIENCE: Duration = Duration::from_secs(7 * 86_400);
/// How often `ebb flush --wait` looks at the progress.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// A decision of the controller arrives within this time after it has read the status.
const CROSSING: Duration = Duration::from_secs(1);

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
        let status = status_within(meta, PATIENCE).await?;
        let voters = meta::voters(meta).await?;
        let metadata_shards = meta::several_shards(meta).await?;
        let (misplaced, disk_loss) = (status.misplaced(), disk_loss(&status, &voters));
        Ok(Self { misplaced, status, voters, disk_loss, metadata_shards, metrics: None })
    }
}

/// `ebb status`
pub(crate) async fn status(cli: &Cli) -> Result<(), CliError> {
    let meta = find::meta(cli)?;
    let dead = dead_controller(cli);
    let mut said = Said::ask(&meta).await.map_err(|e| match &dead {
        Some(warning) => e.context(warning),
        None => e,
    })?;
    said.status.warnings.extend(dead);
    said.disk_loss += &of_embedded_bucket(local_layout(cli).as_ref());
    said.metrics =
        local_layout(cli).and_then(|layout| crate::serve::metrics::url(&layout.load().ok()?));
    if cli.json {
        return output::json(&said);
    }
    print_status(&said)
}

/// The cluster's directory, unless the command names a cluster by its address.
pub(crate) fn local_layout(cli: &Cli) -> Option<Layout> {
    find::layout(cli).ok().filter(|_| cli.cluster.is_none())
}

/// Refuses more nodes than this machine has room for, if they would run here.
pub(crate) fn check_room(local: Option<&Layout>, nodes: u32) -> Result<(), CliError> {
    let local = local.and_then(|layout| Some((layout, layout.load().ok()?)));
    local.map_or(Ok(()), |(layout, config)| crate::cluster::up::check_room(layout, &config, nodes))
}

/// A warning if the controller of this machine's cluster doesn't run.
pub(crate) fn dead_controller(cli: &Cli) -> Option<String> {
    dead_controller_of(&local_layout(cli)?)
}

pub(crate) fn dead_controller_of(layout: &Layout) -> Option<String> {
    process::living(layout, "controller").is_none().then(|| {
        let dir = layout.dir().display();
        format!(
            "the controller is dead: no server is restarted, and no node starts or stops; \
             `ebb up --dir {dir}` starts it"
        )
    })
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

/// A node's state. A node that could join, but isn't needed, is a spare.
pub(crate) fn state_text(s: &ClusterStatus, node: &NodeInfo) -> String {
    let is_active = |n: &&NodeInfo| n.state == NodeState::Active && n.medium() == Medium::Device;
    let are_enough = s.map.nodes.iter().filter(is_active).count() >= s.desired_nodes as usize;
    match node.state {
        NodeState::Joining if are_enough => "spare".into(),
        state => format!("{state:?}").to_lowercase(),
    }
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

/// The call that sets the number of nodes. Automatic sizing stays on for zero nodes, unless it
/// would start one again at once.
pub(crate) fn call_to_scale(status: &ClusterStatus, nodes: u32) -> AdminCall {
    let may_sleep = status.sizing.as_ref().is_some_and(|(s, _)| s.min == 0 && !s.dry_run);
    match nodes == 0 && status.jobs.jobs == 0 && may_sleep {
        true => AdminCall::Resize { nodes, reason: "`ebb scale 0` stops the nodes".into() },
        false => AdminCall::SetDesired { nodes },
    }
}

/// `ebb scale`
pub(crate) async fn scale(cli: &Cli, args: &Scale) -> Result<(), CliError> {
    let meta = find::meta(cli)?;
    let local = local_layout(cli);
    let nodes = match args.nodes {
        Nodes::Number(_) if args.min > 0 || args.max > 0 || args.dry_run => {
            return Err(CliError::usage("--min, --max and --dry-run are for `ebb scale auto`"));
        }
        Nodes::Number(nodes) => nodes,
        Nodes::Auto if args.wait => {
            return Err(CliError::usage("--wait is for a number of nodes: auto never ends"));
        }
        Nodes::Auto => {
            check_room(local.as_ref(), args.min)?;
            let sizing = Sizing { min: args.min, max: args.max, dry_run: args.dry_run };
            admin_within(&meta, AdminCall::Size(sizing), PATIENCE).await?;
            return match cli.json {
                true => Ok(()),
                false => output::line("the load decides from now on: see `ebb status`"),
            };
        }
    };
    check_room(local.as_ref(), nodes)?;
    let before = status_within(&meta, PATIENCE).await?;
    let sizing = before.sizing.as_ref().map(|(sizing, _)| *sizing);
    let call = call_to_scale(&before, nodes);
    let stays_on = matches!(call, AdminCall::Resize { .. });
    admin_within(&meta, call.clone(), PATIENCE).await?;
    match (sizing, stays_on) {
        (None, _) => {}
        (_, true) => {
            eprintln!("ebb: automatic sizing stays on: the next read or write starts a node")
        }
        (_, false) => eprintln!("ebb: automatic sizing is off now; `ebb scale auto` turns it on"),
    }
    if !args.wait {
        if !cli.json {
            output::line(&format!("scaling to {nodes}: see `ebb status`"))?;
        }
        return Ok(());
    }
    let started = Instant::now();
    let spinner = output::spinner("scaling", cli.json);
    loop {
        let s = match status_within(&meta, PATIENCE).await {
            Ok(s) => s,
            Err(e) if started.elapsed() < Duration::from_secs(args.deadline) => {
                tracing::debug!(error = %e, "asking again");
                tokio::time::sleep(POLL).await;
                continue;
            }
            Err(e) => return Err(e.into()),
        };
        if stays_on && s.desired_nodes > 0 && started.elapsed() < CROSSING {
            // A decision of the controller crossed the call.
            admin_within(&meta, call.clone(), PATIENCE).await?;
        } else if nodes == 0 && s.desired_nodes > 0 {
            let why = "data nodes are wanted again, as when a client reads or writes; stop its \
                       programs, and repeat the command";
            return Err(CliError::new(why));
        }
        let held = s.map.groups().filter(|(_, g)| !g.members.is_empty()).count();
        let groups = if nodes == 0 { 0 } else { s.map.groups().count() };
        // Spares don't count.
        let settled = s.map.nodes.iter().all(|n| !n.state.drains());
        let serves = |n: &&NodeInfo| n.state == NodeState::Active && !s.map.is_in_memory(n.id);
        let devices = s.map.nodes.iter().filter(serves).count();
        let is_done = devices == nodes as usize && settled && held == groups && s.moves.is_empty();
        let left = Duration::from_secs(args.deadline).saturating_sub(started.elapsed());
        if is_done && (nodes > 0 || s.dirty_inodes == 0 || flushes_within(&meta, left).await) {
            spinner.finish_and_clear();
            let ms = started.elapsed().as_millis() as u64;
            if cli.json {
                return output::json(&serde_json::json!({ "nodes": nodes, "ms": ms }));
            }
            return output::line(&format!("{nodes} data nodes, after {}", output::age(ms)));
        }
        spinner.set_message(format!(
            "{devices} nodes, {held} of {} groups held, {} moving, {} files not in S3",
            s.map.groups().count(),
            s.moves.len(),
            s.dirty_inodes
        ));
        if started.elapsed() > Duration::from_secs(args.deadline) {
            admin_within(&meta, AdminCall::SetDesired { nodes: before.desired_nodes }, PATIENCE)
                .await?;
            if let Some(sizing) = sizing {
                admin_within(&meta, AdminCall::Size(sizing), PATIENCE).await?;
            }
            let why = s.s3_error.map(|(e, _)| format!("; S3 says: {e}")).unwrap_or_default();
            return Err(CliError::unsafe_to_go_on(format!(
                "not done after {} s: {} files are not in S3{why}; the wanted size is {} nodes again, and no data was dropped",
                args.deadline, s.dirty_inodes, before.desired_nodes
            )));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// `ebb flush`
pub(crate) async fn flush(cli: &Cli, args: &FlushArgs) -> Result<(), CliError> {
    let subtrees = crate::files::commands::subtrees(cli, &args.path).await?;
    let meta = find::meta(cli)?;
    let spinner = output::spinner("flushing to S3", cli.json || !args.wait);
    let patience = Duration::from_secs(args.patience);
    let before = conflicts(&meta).await;
    let report = tokio::select! {
        report = flush_subtrees(&meta, &subtrees, args.wait) => report,
        error = until_stalled(&meta, patience, |text| spinner.set_message(text)) => Err(error),
    };
    spinner.finish_and_clear();
    let report = report?;
    let mut found = conflicts(&meta).await;
    found.retain(|conflict| !before.contains(conflict));
    print_flush(cli, args, &report, &found)
}

pub(crate) async fn flush_subtrees(
    meta: &MetaClient,
    subtrees: &[InodeId],
    wait: bool,
) -> Result<FlushReport, CliError> {
    let mut sum = FlushReport::default();
    for &inode in subtrees {
        let call = Request::Admin(AdminCall::Flush { inode, wait });
        match report_of(meta.call(&call, FLUSH_PATIENCE).await?) {
            // One of several volumes is only for reading.
            Err(e) if e.code() == DENIED && subtrees.len() > 1 => {}
            report => sum.add(report?),
        }
    }
    Ok(sum)
}

/// Whether a flush stores everything in time. Nodes that leave don't flush bodies (R142).
async fn flushes_within(meta: &MetaClient, limit: Duration) -> bool {
    let flush = tokio::time::timeout(limit, flush_subtrees(meta, &[InodeId::ROOT], true));
    matches!(flush.await, Ok(Ok(report)) if report.remaining == 0)
}

/// The last conflicts with other programs.
async fn conflicts(meta: &MetaClient) -> Vec<Conflict> {
    status_within(meta, PATIENCE).await.map_or(Vec::new(), |s| s.unstored.conflicts)
}

fn report_of(reply: Response) -> Result<FlushReport, CliError> {
    match reply {
        Response::Admin(Ok(AdminReply::Flushed(report))) => Ok(report),
        Response::Admin(Err(e)) => Err(e.into()),
        other => Err(CliError::new(format!("unexpected reply {other:?}"))),
    }
}

/// Shows the progress of flushes. Returns when there was none for `patience`.
async fn until_stalled(meta: &MetaClient, patience: Duration, show: impl Fn(String)) -> CliError {
    const PROGRESS: [&str; 4] = ["flushed", "upload_steps", "keys_deleted", "moves_pending"];
    let (mut seen, mut since) = (Vec::new(), Instant::now());
    loop {
        tokio::time::sleep(PROGRESS_EVERY).await;
        let mut status = match status_within(meta, PATIENCE).await.map_err(CliError::from) {
            Ok(status) => status,
            // A user sees no progress. The leader gives the flush up if S3 takes nothing.
            Err(e) if e.code() == DENIED => std::future::pending().await,
            Err(e) if since.elapsed() >= patience => return e,
            Err(_) => continue,
        };
        status.counters.retain(|(name, _)| PROGRESS.contains(&name.as_str()));
        if std::mem::replace(&mut seen, status.counters) != seen {
            since = Instant::now();
        }
        let left = format!("{} files and {} keys left", status.dirty_inodes, status.pending_keys);
        let overdue = status.unstored.overdue.first();
        show(format!(
            "flushing to S3: {left}{}",
            overdue.map_or(String::new(), |w| format!("; {w}"))
        ));
        if since.elapsed() >= patience {
            let errors =
                status.nodes.into_iter().map(|node| node.s3_error).chain([status.s3_error]);
            let recent = errors.flatten().filter(|(_, ms)| Duration::from_millis(*ms) < patience);
            let reasons = status.unstored.overdue.into_iter().chain(recent.map(|(text, _)| text));
            return CliError::s3(format!(
                "S3 has taken nothing for {} s; {left}. The cluster keeps trying.{}",
                patience.as_secs(),
                reasons.map(|reason| format!("\n  {reason}")).collect::<String>()
            ));
        }
    }
}

/// Before a shutdown stops all writers: tries again what S3 has refused, and fails if it still
/// does.
pub(crate) async fn retry_refused(meta: &MetaClient) -> Result<(), CliError> {
    let status = status_within(meta, PATIENCE).await;
    if !status.is_ok_and(|s| s.unstored.is_refused) {
        return Ok(());
    }
    let call = Request::Admin(AdminCall::Flush { inode: InodeId::ROOT, wait: true });
    let report = report_of(meta.call(&call, TREE_PATIENCE).await?)?;
    if report.remaining == 0 {
        return Ok(());
    }
    let failed = report.failed.iter().map(|(path, why)| format!("  {path}: {why}\n"));
    Err(CliError::unsafe_to_go_on(format!(
        "{} changes are not in S3; the cluster still runs.\n{}`ebb down --keep` stops it and keeps \
         them for the next `ebb up`; `ebb down --abandon` drops them.",
        report.remaining,
        failed.collect::<String>()
    )))
}

/// `ebb revert`
pub(crate) async fn revert(cli: &Cli) -> Result<(), CliError> {
    let call = Request::Admin(AdminCall::Revert);
    let report = report_of(find::meta(cli)?.call(&call, TREE_PATIENCE).await?)?;
    if cli.json {
        output::json(&serde_json::json!({
            "reverted": report.flushed, "remaining": report.remaining, "failed": report.failed,
        }))?;
    } else {
        output::line(&match report.flushed {
            0 => "no change was taken back".to_owned(),
            n => format!(
                "{n} changes taken back: in a few seconds these files have their old names and \
                 attributes. Files that S3 has moved keep their new names"
            ),
        })?;
        for (path, why) in &report.failed {
            output::line(&format!("  {path}: {why}"))?;
        }
    }
    match report.remaining {
        0 => Ok(()),
        n => Err(CliError::s3(format!("S3 refuses {n} files that can't be taken back"))),
    }
}

fn print_flush(
    cli: &Cli,
    args: &FlushArgs,
    report: &FlushReport,
    conflicts: &[Conflict],
) -> Result<(), CliError> {
    let is_lost = conflicts.iter().any(|conflict| conflict.is_lost);
    let conflicts: Vec<&str> = conflicts.iter().map(|conflict| conflict.text.as_str()).collect();
    if cli.json {
        output::json(&serde_json::json!({
            "flushed": report.flushed, "bytes": report.bytes,
            "remaining": report.remaining, "failed": report.failed, "conflicts": conflicts,
        }))?;
    } else {
        conflicts.iter().try_for_each(|conflict| output::line(conflict))?;
        output::line(&format!(
            "{} files, {} to S3{}",
            report.flushed,
            output::bytes(report.bytes),
            if report.remaining > 0 {
                format!(", {} still dirty", report.remaining)
            } else {
                String::new()
            }
        ))?;
        for (path, why) in &report.failed {
            output::line(&format!("  {path}: {why}"))?;
        }
    }
    if is_lost {
        return Err(CliError::s3("a renamed file has lost its object"));
    }
    if args.wait && !report.failed.is_empty() {
        return Err(CliError::s3(format!(
            "{} changes are not in S3; the cluster keeps them",
            report.remaining
        )));
    }
    Ok(())
}

/// `ebb evict`
pub(crate) async fn evict(cli: &Cli, args: &OnePath) -> Result<(), CliError> {
    for_subtrees(cli, &args.path, |inode| AdminCall::Evict { inode }).await
}

/// `ebb warm`
pub(crate) async fn warm(cli: &Cli, args: &OnePath) -> Result<(), CliError> {
    for_subtrees(cli, &args.path, |inode| AdminCall::Warm { inode }).await?;
    if !cli.json {
        eprintln!("ebb: the nodes fetch it now; `ebb status` shows how far, and what S3 refuses");
    }
    Ok(())
}

async fn for_subtrees(
    cli: &Cli,
    path: &str,
    call: fn(InodeId) -> AdminCall,
) -> Result<(), CliError> {
    let subtrees = crate::files::commands::subtrees(cli, path).await?;
    call_for_each(&find::meta(cli)?, &subtrees, call).await
}

/// Sends a call for each subtree. Of several, those that the token may only read are left out.
pub(crate) async fn call_for_each(
    meta: &MetaClient,
    subtrees: &[InodeId],
    call: fn(InodeId) -> AdminCall,
) -> Result<(), CliError> {
    for &inode in subtrees {
        match meta.call(&Request::Admin(call(inode)), TREE_PATIENCE).await? {
            Response::Admin(Ok(_)) => {}
            Response::Admin(Err(FsError::Denied(_))) if subtrees.len() > 1 => {}
            Response::Admin(Err(e)) => return Err(e.into()),
            other => return Err(CliError::new(format!("unexpected reply {other:?}"))),
        }
    }
    Ok(())
}
