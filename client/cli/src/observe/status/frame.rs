//! Lays out a frame, which is one screen of `ebb status` or `ebb top`: the headline and all
//! warnings, a summary, the data nodes and the charts. No I/O.

use super::text::{Style, Text};
use super::{details, tide};
use crate::cluster::meta::Shards;
use crate::observe::watch::{Cluster, Level, Overview, Safety, Traffic, count};
use ebb_cli::output::{age, bytes};
use ebb_metaplane_protocol::ClusterStatus;

/// Number of terminal columns that the text in a data node's line takes. The usage bar gets the
/// rest.
const NODE_TEXT_COLUMNS: usize = 72;

/// The data for one screen of `ebb status` or `ebb top`.
pub(super) struct Frame {
    pub(super) overview: Overview,
    /// The URL of the cluster's Prometheus metrics. Known only for the cluster on this machine.
    pub(super) metrics_url: Option<String>,
    /// The leaders of the metadata shards. Set only with `verbose`, and only if there are several
    /// shards.
    pub(super) shards: Option<Shards>,
    pub(super) verbose: bool,
}

impl Frame {
    pub(super) fn write(&self, text: &mut Text) {
        let Some(cluster) = &self.overview.cluster else {
            let user = self.overview.user.as_deref().unwrap_or_default();
            let title = format!("The volumes and jobs of {user}. Only operators see the nodes.");
            text.paragraph("", &title, Style::Bold);
            return details::lists(text, &self.overview);
        };
        safety(text, &cluster.safety);
        text.empty_line();
        summary(text, &cluster.status);
        traffic(text, &cluster.traffic);
        if let Some(url) = &self.metrics_url {
            text.row("metrics", url);
        }
        nodes(text, cluster, self.verbose);
        tide::write(text, cluster);
        if self.verbose {
            details::write(text, cluster, self.shards.as_ref());
            details::lists(text, &self.overview);
        }
    }
}

/// Writes the headline that answers "is my data safe?", and all warnings.
fn safety(text: &mut Text, safety: &Safety) {
    let (mark, style) = match safety.level {
        Level::Safe => ("✓ ", Style::Green),
        Level::Flushing => ("↑ ", Style::Cyan),
        Level::Warning => ("! ", Style::Yellow),
        Level::Danger => ("✗ ", Style::Red),
    };
    text.paragraph(mark, &safety.headline, style);
    text.paragraph("  ", &safety.detail, Style::Plain);
    text.paragraph("  ", &safety.disk_loss, Style::Plain);
    for warning in &safety.warnings {
        text.paragraph("  warning: ", warning, Style::Yellow);
    }
    for error in &safety.s3_errors {
        let line = format!("{}, {} ago: {}", error.server, age(error.age_ms), error.error);
        text.paragraph("  S3 error: ", &line, Style::Dim);
    }
    for note in &safety.notes {
        text.paragraph("  note: ", note, Style::Dim);
    }
}

fn summary(text: &mut Text, status: &ClusterStatus) {
    let access = if status.read_only { " (read-only)" } else { "" };
    let health = if status.s3_failing { "; S3 fails" } else { "" };
    text.row("bucket", &format!("{}{access}{health}", status.bucket));
    text.row("dirty", &dirty(status));
    text.row("groups", &groups(status));
    if let Some(copies) = copies(status) {
        text.row("copies", &copies);
    }
    let jobs = &status.jobs;
    if jobs.jobs > 0 {
        let (capacity, peak) = (bytes(jobs.capacity_bytes), bytes(jobs.peak_bytes_per_s));
        text.row("jobs", &format!("{}, with hints for {capacity} and {peak}/s", jobs.jobs));
    }
}

fn dirty(status: &ClusterStatus) -> String {
    let cores = status.nodes.iter().flat_map(|node| &node.cores);
    let on_nodes = bytes(cores.map(|core| core.dirty_bytes).sum());
    let oldest = match status.dirty_inodes {
        0 => String::new(),
        _ => format!(" (oldest {})", age(status.dirty_oldest_ms)),
    };
    let (files, keys) = (count(status.dirty_inodes, "file"), count(status.pending_keys, "S3 key"));
    format!("{files} not in S3 yet{oldest}, {on_nodes} on the nodes, {keys} to update")
}

fn groups(status: &ClusterStatus) -> String {
    let placed = status.map.groups().filter(|(_, group)| !group.members.is_empty()).count();
    let mut line = format!("{placed} of {} have a node", status.map.groups().count());
    if status.misplaced() > 0 {
        line += &format!(", {} still to be moved", status.misplaced());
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

/// Describes the state of replication in one line. Returns `None` if no data is replicated.
fn copies(status: &ClusterStatus) -> Option<String> {
    let ClusterStatus { map, replicas, min_in_sync, groups, .. } = status;
    let has_pools = map.groups().any(|(pg, _)| map.copies(pg).is_some() && !map.is_for_memory(pg));
    let pools = if has_pools { ", others by directory" } else { "" };
    (*replicas > 1 || has_pools).then(|| {
        format!(
            "{replicas} wanted, {min_in_sync} needed to write{pools}: {} groups in-sync, \
             {} syncing, {} degraded",
            groups.in_sync, groups.syncing, groups.degraded
        )
    })
}

fn usd(amount: f64) -> String {
    if amount < 1.0 { format!("${amount:.4}") } else { format!("${amount:.2}") }
}

/// Writes the cache hit rate and the cost of S3 requests, for the period that the metadata leader's
/// history of samples covers.
fn traffic(text: &mut Text, traffic: &Traffic) {
    let period = format!("in the last {}", age(traffic.span_ms));
    let rate = match traffic.hits + traffic.misses {
        0 => "no reads".into(),
        reads => format!("{} % of {}", traffic.hits * 100 / reads, count(reads, "read")),
    };
    text.row("hit rate", &format!("{rate} {period}"));
    let requests = count(traffic.s3.iter().map(|kind| kind.requests).sum(), "request");
    let mut cost = format!("{} for {requests} {period}, at the prices of AWS", usd(traffic.usd));
    if let Some(month) = traffic.usd_per_month {
        cost += &format!("; {} a month at this pace", usd(month));
    }
    text.row("S3 cost", &cost);
}

/// Writes a line for each data node, with a bar that shows the node's dirty, cached and free space.
fn nodes(text: &mut Text, cluster: &Cluster, verbose: bool) {
    let wanted = cluster.desired_nodes;
    match &cluster.sizing {
        None => text.heading("Nodes", &format!("{wanted} wanted (fixed)")),
        Some((sizing, reason)) => {
            let mode = if sizing.dry_run { "auto, dry run" } else { "auto" };
            let limits = match sizing.max {
                0 => format!("{} or more", sizing.min),
                max => format!("{} to {max}", sizing.min),
            };
            text.heading("Nodes", &format!("{wanted} wanted ({mode}, {limits})"));
            if !reason.is_empty() {
                text.paragraph("  ", reason, Style::Dim);
            }
        }
    }
    let width = text.columns().saturating_sub(NODE_TEXT_COLUMNS).clamp(8, 40);
    for node in &cluster.nodes {
        let cells = |part: u64| (part * width as u64).div_ceil(node.capacity_bytes.max(1)) as usize;
        let dirty_cells = cells(node.dirty_bytes).min(width);
        let clean_cells = cells(node.clean_bytes).min(width - dirty_cells);
        let kind = if node.in_memory { "memory" } else { "node" };
        let state_style = if node.state == "cut off" { Style::Red } else { Style::Plain };
        let (dirty, clean) = (bytes(node.dirty_bytes), bytes(node.clean_bytes));
        text.line([
            (Style::Plain, format!("  {kind:<6} {:<4}", node.id.0)),
            (state_style, format!("{:<9}", node.state)),
            (Style::Yellow, "█".repeat(dirty_cells)),
            (Style::Cyan, "▓".repeat(clean_cells)),
            (Style::Dim, "░".repeat(width - dirty_cells - clean_cells)),
            (Style::Plain, format!(" {dirty:>10} dirty {clean:>10} cached")),
            (Style::Dim, format!(" of {}", bytes(node.capacity_bytes))),
        ]);
        if verbose {
            details::node(text, &cluster.status, node.id);
        }
    }
}
