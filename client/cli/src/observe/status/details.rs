//! The sections that `--verbose` adds to the output of `ebb status` and `ebb top`. No I/O.

use super::text::{Style, StyledText};
use crate::cluster::meta::{self, ShardSummary};
use crate::cluster::upgrade::describe_programs;
use crate::observe::watch::{
    ClusterOverview, OperatorOverview, TruncatedJsonList, node_state_label,
};
use ebb_cli::output::{format_bytes, format_count, format_duration_ms, format_prefetch};
use ebb_dataplane_protocol::NodeId;
use ebb_dataplane_protocol::control::CoreStats;
use ebb_metaplane_protocol::ClusterStatus;
use ebb_metaplane_protocol::prefetch::PrefetchTotals;
use serde_json::Value;

/// Writes the line of details below a data node's usage bar: address, number of placement groups,
/// cache hit rate and last heartbeat.
pub(super) fn render_node_details(text: &mut StyledText, status: &ClusterStatus, id: NodeId) {
    let Some(node) = status.map.node(id) else { return };
    let report = status.nodes.iter().find(|report| report.node == id);
    let sum = |counter: fn(&CoreStats) -> u64| -> u64 {
        report.iter().flat_map(|report| &report.cores).map(counter).sum()
    };
    let ports = Vec::from_iter(node.ports.iter().map(u16::to_string)).join(",");
    let groups = format_count(status.map.pgs_of_node(id).count() as u64, "group");
    let (hits, misses) = (sum(|core| core.hits), sum(|core| core.misses));
    let hit_rate = match hits + misses {
        0 => "-".into(),
        reads => format!("{:.0} %", 100.0 * hits as f64 / reads as f64),
    };
    let fills = match sum(|core| core.peer_reads) {
        0 => String::new(),
        fills => format!(", {fills} fills from other nodes"),
    };
    let heartbeat = report.and_then(|report| report.heartbeat_age_ms);
    let heartbeat =
        heartbeat.map_or("never".into(), |ms| format!("{} ago", format_duration_ms(ms)));
    let (state, host) = (node_state_label(status, node), &node.host);
    let line = format!(
        "{state} at {host}:{ports}, {groups}, hit rate {hit_rate}{fills}, heartbeat {heartbeat}"
    );
    text.add_paragraph("    ", &line, Style::Dim);
}

/// Writes the sections about metadata servers, replication, releases, S3 requests and sessions.
pub(super) fn render_verbose_sections(
    text: &mut StyledText,
    cluster: &OperatorOverview,
    shards: Option<&ShardSummary>,
) {
    let status = &cluster.status;
    let voters = format_count(cluster.voters as u64, "voter");
    let (inodes, directories) = (format_count(status.inodes, "inode"), status.directories);
    text.add_heading("Metadata", &format!("{voters}, {inodes} known (directories: {directories})"));
    for voter in &cluster.voter_statuses {
        text.add_item(&meta::describe_voter(voter));
    }
    if let Some(shards) = shards {
        text.add_item(&shards.to_string());
    }
    if status.map.pgs_in_use().any(|(_, pg)| pg.members.len() > 1) {
        render_replication_section(text, status);
    }
    text.add_heading("Releases", "");
    for line in describe_programs(&status.upgrade) {
        text.add_item(&line);
    }
    render_s3_section(text, cluster);
    text.add_heading("Sessions", &format_count(status.session_count, "client"));
    for session in &status.sessions {
        text.add_item(session);
    }
}

fn render_replication_section(text: &mut StyledText, status: &ClusterStatus) {
    let sum = |counter: fn(&CoreStats) -> u64| -> u64 {
        status.nodes.iter().flat_map(|node| &node.cores).map(counter).sum()
    };
    let (syncing, copied) = (sum(|core| core.members_syncing), sum(|core| core.copied_bytes));
    let (sent, received) = (sum(|core| core.replicated), sum(|core| core.followed));
    let waits = sum(|core| core.replication_waits);
    text.add_heading("Replication", "");
    text.add_item(&format!("{syncing} backups syncing, {} copied", format_bytes(copied)));
    text.add_item(&format!(
        "{sent} changes sent to backups, {received} received, {waits} replies waited for backups"
    ));
}

/// Writes the section about S3: the number of requests of each kind, and each server's last S3
/// error, however old.
fn render_s3_section(text: &mut StyledText, cluster: &OperatorOverview) {
    fn format_s3_request_counts(
        requests: impl Iterator<Item = (&'static str, u64)>,
        errors: u64,
    ) -> String {
        let kinds = requests.map(|(kind, requests)| format!("{requests} {}", kind.to_uppercase()));
        format!("{}; {errors} failed", Vec::from_iter(kinds).join(", "))
    }
    let OperatorOverview { status, traffic, .. } = cluster;
    text.add_heading("Bucket requests", "");
    let recent = format_s3_request_counts(
        traffic.s3.iter().map(|r| (r.kind, r.requests)),
        traffic.s3_errors,
    );
    text.add_item(&format!(
        "in the last {}: {recent}",
        format_duration_ms(traffic.span_ms.max(1_000))
    ));
    let all =
        format_s3_request_counts(status.totals.s3.by_kind().into_iter(), status.totals.s3.errors);
    text.add_item(&format!("since the leader was elected: {all}"));
    if let Some(totals) = format_prefetch(PrefetchTotals::from_counters(&status.counters)) {
        text.add_item(&format!("prefetched: {totals}"));
    }
    let of_nodes = status.nodes.iter().map(|node| (format!("node {}", node.node), &node.s3_error));
    for (server, last) in [("the leader".into(), &status.s3_error)].into_iter().chain(of_nodes) {
        if let Some((error, age_ms)) = last {
            text.add_item(&format!(
                "last error of {server}, {} ago: {error}",
                format_duration_ms(*age_ms)
            ));
        }
    }
}

/// Writes the sections about jobs, users and volumes. A user who is not an admin sees only these
/// sections.
pub(super) fn render_jobs_users_and_volumes(text: &mut StyledText, overview: &ClusterOverview) {
    render_list_section(text, "Jobs", &overview.jobs, |job| {
        let (name, peak) =
            (json_str_or_dash(&job["name"]), format_json_byte_count(&job["peak_bytes"]));
        format!("{name:<24} {peak:>10} at most; {}", json_str_or_dash(&job["state_text"]))
    });
    render_list_section(text, "Users", &overview.users, |user| {
        let mark = ["admin", "revoked"].into_iter().find(|key| user[key] == true);
        let (name, used) =
            (json_str_or_dash(&user["name"]), format_json_byte_count(&user["bytes"]));
        format!("{name:<24} {used:>10} {}", mark.unwrap_or_default())
    });
    render_list_section(text, "Volumes", &overview.volumes, |volume| {
        let quota =
            volume["quota"]["bytes"].as_u64().map(|most| format!(" of {}", format_bytes(most)));
        let (path, owner) = (json_str_or_dash(&volume["path"]), json_str_or_dash(&volume["owner"]));
        let (used, quota) = (format_json_byte_count(&volume["bytes"]), quota.unwrap_or_default());
        format!("{path:<24} {used:>10}{quota}, owner {owner}")
    });
}

fn render_list_section(
    text: &mut StyledText,
    title: &str,
    list: &TruncatedJsonList,
    describe: fn(&Value) -> String,
) {
    match list.rows.len() {
        0 => return,
        shown if shown < list.count => {
            text.add_heading(title, &format!("{shown} of {}", list.count))
        }
        all => text.add_heading(title, &all.to_string()),
    }
    for row in &list.rows {
        text.add_line([(Style::Plain, format!("  {}", describe(row)))]);
    }
}

fn json_str_or_dash(value: &Value) -> &str {
    value.as_str().unwrap_or("-")
}

fn format_json_byte_count(value: &Value) -> String {
    value.as_u64().map(format_bytes).unwrap_or_default()
}
