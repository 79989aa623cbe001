//! The sections that `--verbose` adds to the output of `ebb status` and `ebb top`. No I/O.

use super::text::{Style, Text};
use crate::cluster::meta::{self, Shards};
use crate::observe::watch::{Cluster, Overview, Rows, count, node_state};
use ebb_cli::output::{age, bytes};
use ebb_dataplane_protocol::NodeId;
use ebb_dataplane_protocol::control::CoreStats;
use ebb_metaplane_protocol::ClusterStatus;
use serde_json::Value;

/// Adds one indented paragraph of a section.
fn item(text: &mut Text, item: &str) {
    text.paragraph("  ", item, Style::Plain);
}

/// Writes the line of details below a data node's usage bar: address, number of placement groups,
/// cache hit rate and last heartbeat.
pub(super) fn node(text: &mut Text, status: &ClusterStatus, id: NodeId) {
    let Some(node) = status.map.node(id) else { return };
    let report = status.nodes.iter().find(|report| report.node == id);
    let sum = |counter: fn(&CoreStats) -> u64| -> u64 {
        report.iter().flat_map(|report| &report.cores).map(counter).sum()
    };
    let ports = Vec::from_iter(node.ports.iter().map(u16::to_string)).join(",");
    let groups = count(status.map.groups_of(id).count() as u64, "group");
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
    let heartbeat = heartbeat.map_or("never".into(), |ms| format!("{} ago", age(ms)));
    let (state, host) = (node_state(status, node), &node.host);
    let line = format!(
        "{state} at {host}:{ports}, {groups}, hit rate {hit_rate}{fills}, heartbeat {heartbeat}"
    );
    text.paragraph("    ", &line, Style::Dim);
}

/// Writes the sections about metadata servers, replication, S3 requests and client sessions.
pub(super) fn write(text: &mut Text, cluster: &Cluster, shards: Option<&Shards>) {
    let status = &cluster.status;
    let voters = count(cluster.voters as u64, "voter");
    text.heading("Metadata", &format!("{voters}, {} known", count(status.inodes, "inode")));
    for voter in &cluster.voter_statuses {
        item(text, &meta::describe(voter));
    }
    if let Some(shards) = shards {
        item(text, &shards.to_string());
    }
    replication(text, status);
    s3(text, cluster);
    text.heading("Sessions", &status.sessions.len().to_string());
    for session in &status.sessions {
        item(text, session);
    }
}

fn replication(text: &mut Text, status: &ClusterStatus) {
    let sum = |counter: fn(&CoreStats) -> u64| -> u64 {
        status.nodes.iter().flat_map(|node| &node.cores).map(counter).sum()
    };
    let (syncing, copied) = (sum(|core| core.members_syncing), sum(|core| core.copied_bytes));
    let (sent, received) = (sum(|core| core.replicated), sum(|core| core.followed));
    let waits = sum(|core| core.replication_waits);
    text.heading("Replication", "");
    item(text, &format!("{syncing} backups syncing, {} copied", bytes(copied)));
    item(
        text,
        &format!(
            "{sent} changes sent to backups, {received} received, {waits} replies waited for backups"
        ),
    );
}

/// Writes the section about S3: the number of requests of each kind, and each server's last S3
/// error, however old.
fn s3(text: &mut Text, cluster: &Cluster) {
    fn by_kind(requests: impl Iterator<Item = (&'static str, u64)>, errors: u64) -> String {
        let kinds = requests.map(|(kind, requests)| format!("{requests} {}", kind.to_uppercase()));
        format!("{}; {errors} failed", Vec::from_iter(kinds).join(", "))
    }
    let Cluster { status, traffic, .. } = cluster;
    text.heading("S3 requests", "");
    let recent = by_kind(traffic.s3.iter().map(|r| (r.kind, r.requests)), traffic.s3_errors);
    item(text, &format!("in the last {}: {recent}", age(traffic.span_ms)));
    let all = by_kind(status.totals.s3.by_kind().into_iter(), status.totals.s3.errors);
    item(text, &format!("since the leader was elected: {all}"));
    let of_nodes = status.nodes.iter().map(|node| (format!("node {}", node.node), &node.s3_error));
    for (server, last) in [("the leader".into(), &status.s3_error)].into_iter().chain(of_nodes) {
        if let Some((error, age_ms)) = last {
            item(text, &format!("last error of {server}, {} ago: {error}", age(*age_ms)));
        }
    }
}

/// Writes the sections about jobs, users and volumes. A user who is not an admin sees only these
/// sections.
pub(super) fn lists(text: &mut Text, overview: &Overview) {
    list(text, "Jobs", &overview.jobs, |job| {
        let (name, peak) = (string(&job["name"]), size(&job["peak_bytes"]));
        format!("{name:<24} {peak:>10} at most; {}", string(&job["state_text"]))
    });
    list(text, "Users", &overview.users, |user| {
        let mark = ["admin", "revoked"].into_iter().find(|key| user[key] == true);
        let (name, used) = (string(&user["name"]), size(&user["bytes"]));
        format!("{name:<24} {used:>10} {}", mark.unwrap_or_default())
    });
    list(text, "Volumes", &overview.volumes, |volume| {
        let quota = volume["quota"]["bytes"].as_u64().map(|most| format!(" of {}", bytes(most)));
        let (path, owner) = (string(&volume["path"]), string(&volume["owner"]));
        let (used, quota) = (size(&volume["bytes"]), quota.unwrap_or_default());
        format!("{path:<24} {used:>10}{quota}, owner {owner}")
    });
}

fn list(text: &mut Text, title: &str, list: &Rows, describe: fn(&Value) -> String) {
    match list.rows.len() {
        0 => return,
        shown if shown < list.count => text.heading(title, &format!("{shown} of {}", list.count)),
        all => text.heading(title, &all.to_string()),
    }
    for row in &list.rows {
        text.line([(Style::Plain, format!("  {}", describe(row)))]);
    }
}

fn string(value: &Value) -> &str {
    value.as_str().unwrap_or("-")
}

fn size(value: &Value) -> String {
    value.as_u64().map(bytes).unwrap_or_default()
}
