//! Lays out a frame, which is one screen of `ebb status` or `ebb top`: the headline and all
//! warnings, a summary, the data nodes, the busiest clients and the charts. No I/O.

use super::text::{Style, StyledText};
use super::{details, tide};
use crate::cluster::meta::ShardSummary;
use crate::cluster::upgrade::describe_upgrade;
use crate::cluster::zone::describe_zones;
use crate::observe::watch::{
    ClusterOverview, DataSafetyLevel, DataSafetyReport, OperatorOverview, TrafficSummary,
};
use ebb_cli::output::{format_bytes, format_count, format_duration_ms};
use ebb_metaplane_protocol::ClusterStatus;
use ebb_metaplane_protocol::buckets::BucketState;
use ebb_metaplane_protocol::history::{BusyClient, HISTORY_RETENTION_MS};

/// Number of terminal columns that the text in a data node's line takes. The usage bar gets the
/// rest.
const NODE_TEXT_COLUMNS: usize = 72;
/// Maximum number of kept paths that are listed without `--verbose`.
const KEPT_ROWS_MAX: usize = 5;
/// Maximum number of busy clients that are listed without `--verbose`.
const CLIENT_ROWS_MAX: usize = 5;

/// The data for one screen of `ebb status` or `ebb top`.
pub(super) struct StatusScreen {
    pub(super) cluster_overview: ClusterOverview,
    /// The URL of the cluster's Prometheus metrics. Known only for the cluster on this machine.
    pub(super) metrics_url: Option<String>,
    /// The leaders of the metadata shards. Set only with `verbose`, and only if there are several
    /// shards.
    pub(super) shard_summary: Option<ShardSummary>,
    pub(super) verbose: bool,
}

impl StatusScreen {
    pub(super) fn render(&self, text: &mut StyledText) {
        let Some(cluster) = &self.cluster_overview.cluster else {
            let user = self.cluster_overview.user.as_deref().unwrap_or_default();
            let title = format!("The volumes and jobs of {user}. Only operators see the nodes.");
            text.add_paragraph("", &title, Style::Bold);
            return details::render_jobs_users_and_volumes(text, &self.cluster_overview);
        };
        render_safety_verdict(text, &cluster.safety);
        text.add_empty_line();
        render_cluster_summary(text, cluster, self.verbose);
        render_hit_rate_and_s3_cost(text, &cluster.traffic);
        if let Some(url) = &self.metrics_url {
            text.add_labelled_row("metrics", url);
        }
        render_node_usage_bars(text, cluster, self.verbose);
        render_busiest_clients(text, cluster, self.verbose);
        tide::render_history_charts(text, cluster);
        if self.verbose {
            details::render_verbose_sections(text, cluster, self.shard_summary.as_ref());
            details::render_jobs_users_and_volumes(text, &self.cluster_overview);
        }
    }
}

/// Writes the headline that answers "is my data safe?", and all warnings.
fn render_safety_verdict(text: &mut StyledText, safety: &DataSafetyReport) {
    let (mark, style) = match safety.level {
        DataSafetyLevel::Safe => ("✓ ", Style::Green),
        DataSafetyLevel::Flushing => ("↑ ", Style::Cyan),
        DataSafetyLevel::Warning => ("! ", Style::Yellow),
        DataSafetyLevel::Danger => ("✗ ", Style::Red),
    };
    text.add_paragraph(mark, &safety.headline, style);
    text.add_paragraph("  ", &safety.detail, Style::Plain);
    text.add_paragraph("  ", &safety.disk_loss, Style::Plain);
    for warning in &safety.warnings {
        text.add_paragraph("  warning: ", &warning.text, Style::Yellow);
    }
    for error in &safety.s3_errors {
        let line =
            format!("{}, {} ago: {}", error.server, format_duration_ms(error.age_ms), error.error);
        text.add_paragraph("  bucket error: ", &line, Style::Dim);
    }
    for note in &safety.notes {
        text.add_paragraph("  note: ", &note.text, Style::Dim);
    }
}

fn render_cluster_summary(text: &mut StyledText, cluster: &OperatorOverview, verbose: bool) {
    let status = &cluster.status;
    // A data node's failure may concern any bucket.
    let is_first_failing = cluster
        .buckets
        .first()
        .map_or(status.s3_failing, |first| first.state == BucketState::Failing);
    let access = if status.read_only { " (read-only)" } else { "" };
    let health = if is_first_failing { "; it fails" } else { "" };
    text.add_labelled_row("bucket", &format!("{}{access}{health}", status.bucket));
    for added in &status.added_buckets {
        let (url, directory, state) = (&added.url, &added.directory, added.state.name());
        let access = if added.read_only { ", read-only" } else { "" };
        text.add_labelled_row("", &format!("{url} at /{directory}{access}, {state}"));
    }
    // A client's cache adds up to a second.
    let age = format_duration_ms(status.outside_age_ms.next_multiple_of(1_000) + 1_000);
    text.add_labelled_row("outside", &format!("changes by other tools show within {age}"));
    text.add_labelled_row("dirty", &describe_dirty_data(status));
    render_kept_paths(text, status, verbose);
    text.add_labelled_row("groups", &describe_placement_groups(status));
    if let Some(copies) = describe_replication(status) {
        text.add_labelled_row("copies", &copies);
    }
    if let Some(zones) = describe_zones(status) {
        text.add_labelled_row("zones", &zones);
    }
    text.add_labelled_row("release", &describe_upgrade(&status.upgrade));
    let jobs = &status.jobs;
    if jobs.jobs > 0 {
        let (capacity, peak) =
            (format_bytes(jobs.capacity_bytes), format_bytes(jobs.peak_bytes_per_s));
        text.add_labelled_row(
            "jobs",
            &format!("{}, with hints for {capacity} and {peak}/s", jobs.jobs),
        );
    }
}

fn render_kept_paths(text: &mut StyledText, status: &ClusterStatus, verbose: bool) {
    let rows_max = if verbose { usize::MAX } else { KEPT_ROWS_MAX };
    for (at, kept) in status.kept.iter().take(rows_max).enumerate() {
        let (path, run) = (&kept.path, &kept.progress);
        let (cached, all) = (format_bytes(run.fetched_bytes), format_bytes(run.total_bytes));
        let when = match run.is_done {
            true => format!("{} ago", format_duration_ms(kept.age_ms.max(1_000))),
            false => "so far".to_owned(),
        };
        let label = if at == 0 { "kept" } else { "" };
        text.add_labelled_row(label, &format!("/{path}: {cached} of {all} cached {when}"));
    }
    if status.kept.len() > rows_max {
        let more = status.kept.len() - rows_max;
        text.add_labelled_row("", &format!("and {more} more, which --verbose lists"));
    }
}

fn describe_dirty_data(status: &ClusterStatus) -> String {
    let cores = status.nodes.iter().flat_map(|node| &node.cores);
    let on_nodes = format_bytes(cores.map(|core| core.dirty_bytes).sum());
    let oldest = match status.dirty_inodes {
        0 => String::new(),
        _ => format!(" (oldest {})", format_duration_ms(status.dirty_oldest_ms)),
    };
    let (files, keys) =
        (format_count(status.dirty_inodes, "file"), format_count(status.pending_keys, "key"));
    format!("{files} not in the bucket yet{oldest}, {on_nodes} on the nodes, {keys} to update")
}

fn describe_placement_groups(status: &ClusterStatus) -> String {
    let placed = status.map.pgs_in_use().filter(|(_, group)| !group.members.is_empty()).count();
    let mut line =
        format!("{placed} of {} placement groups have a node", status.map.pgs_in_use().count());
    if status.misplaced_pgs > 0 {
        line += &format!(", {} still to be moved", status.misplaced_pgs);
    }
    if !status.moves.is_empty() {
        line += &format!(", {} moving", status.moves.len());
    }
    if status.is_down {
        line += ", SHUT DOWN";
    } else if status.shutting_down {
        line += ", SHUTTING DOWN";
    }
    line
}

/// Describes the state of replication in one line. Returns `None` if the cluster wants only one
/// replica, and no directory has a replication policy of its own.
fn describe_replication(status: &ClusterStatus) -> Option<String> {
    let ClusterStatus { map, replicas, min_in_sync, groups, .. } = status;
    let has_pools = map
        .pgs_in_use()
        .any(|(pg, _)| map.replication_policy(pg).is_some() && !map.is_pg_for_memory_nodes(pg));
    let pools = if has_pools { ", others by directory" } else { "" };
    (*replicas > 1 || has_pools).then(|| {
        format!(
            "{replicas} wanted, {min_in_sync} needed to write{pools}: {} groups in-sync, \
             {} syncing, {} degraded",
            groups.in_sync, groups.syncing, groups.degraded
        )
    })
}

fn format_usd(amount: f64) -> String {
    if amount < 1.0 { format!("${amount:.4}") } else { format!("${amount:.2}") }
}

/// Writes the cache hit rate and the cost of S3 requests, for the period that the metadata leader's
/// history of samples covers.
fn render_hit_rate_and_s3_cost(text: &mut StyledText, traffic: &TrafficSummary) {
    let period = format!("in the last {}", format_duration_ms(traffic.span_ms.max(1_000)));
    let rate = match traffic.hits + traffic.misses {
        0 => "no reads".into(),
        reads => {
            format!("{} % of {}", traffic.hits * 100 / reads, format_count(reads, "read"))
        }
    };
    text.add_labelled_row("hit rate", &format!("{rate} {period}"));
    let requests = format_count(traffic.s3.iter().map(|kind| kind.requests).sum(), "request");
    let mut cost =
        format!("{} for {requests} {period}, at the prices of AWS", format_usd(traffic.usd));
    if traffic.day_span_ms > HISTORY_RETENTION_MS {
        let hours = traffic.day_span_ms.div_ceil(3_600_000);
        cost += &format!("; {} in the last {hours} hours", format_usd(traffic.day_usd));
    }
    if let Some(month) = traffic.usd_per_month {
        cost += &format!("; {} a month at this pace", format_usd(month));
    }
    text.add_labelled_row("cost", &cost);
}

/// Writes a line for each of the clients with the highest load.
fn render_busiest_clients(text: &mut StyledText, cluster: &OperatorOverview, verbose: bool) {
    if cluster.busiest_clients.is_empty() {
        return;
    }
    let row = |[read, uncached, written, requests, client]: [&str; 5]| {
        format!("{read:>13}{uncached:>13}{written:>13}{requests:>10}  {client}")
    };
    text.add_heading("Busiest clients", &format!("{} connected", cluster.status.session_count));
    text.add_line([(Style::Dim, row(["read", "uncached", "written", "metadata", "client"]))]);
    let rows_max = if verbose { usize::MAX } else { CLIENT_ROWS_MAX };
    for BusyClient { label, user, load } in cluster.busiest_clients.iter().take(rows_max) {
        let bytes = [load.read_bytes_per_s, load.uncached_bytes_per_s, load.written_bytes_per_s];
        let [read, uncached, written] = bytes.map(|bytes| format_bytes(bytes) + "/s");
        let requests = format!("{}/s", load.metadata_requests_per_s);
        let client = user.as_ref().map_or(label.clone(), |user| format!("{user}: {label}"));
        text.add_line([(Style::Plain, row([&read, &uncached, &written, &requests, &client]))]);
    }
}

/// Writes a line for each data node, with a bar that shows the node's dirty, cached and free space.
fn render_node_usage_bars(text: &mut StyledText, cluster: &OperatorOverview, verbose: bool) {
    let wanted = cluster.desired_nodes;
    match &cluster.sizing {
        None => text.add_heading("Nodes", &format!("{wanted} wanted (fixed)")),
        Some((sizing, reason)) => {
            let mode = if sizing.dry_run { "auto, dry run" } else { "auto" };
            let limits = match sizing.max {
                0 => format!("{} or more", sizing.min),
                max => format!("{} to {max}", sizing.min),
            };
            text.add_heading("Nodes", &format!("{wanted} wanted ({mode}, {limits})"));
            if !reason.is_empty() {
                text.add_paragraph("  ", reason, Style::Dim);
            }
        }
    }
    let width = text.width_in_chars().saturating_sub(NODE_TEXT_COLUMNS).clamp(8, 40);
    for node in &cluster.nodes {
        let cells = |part: u64| (part * width as u64).div_ceil(node.capacity_bytes.max(1)) as usize;
        let dirty_cells = cells(node.dirty_bytes).min(width);
        let clean_cells = cells(node.clean_bytes).min(width - dirty_cells);
        let kind = if node.in_memory { "memory" } else { "node" };
        let state_style = if node.is_cut_off { Style::Red } else { Style::Plain };
        let (dirty, clean) = (format_bytes(node.dirty_bytes), format_bytes(node.clean_bytes));
        text.add_line([
            (Style::Plain, format!("  {kind:<6} {:<4}", node.id.0)),
            (state_style, format!("{:<9}", node.state)),
            (Style::Yellow, "█".repeat(dirty_cells)),
            (Style::Cyan, "▓".repeat(clean_cells)),
            (Style::Dim, "░".repeat(width - dirty_cells - clean_cells)),
            (Style::Plain, format!(" {dirty:>10} dirty {clean:>10} cached")),
            (Style::Dim, format!(" of {}", format_bytes(node.capacity_bytes))),
        ]);
        if verbose {
            details::render_node_details(text, &cluster.status, node.id);
        }
    }
}
