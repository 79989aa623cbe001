//! Describes which data would be lost if one server's disk failed now. Two kinds of disks hold data
//! that is not in S3 yet:
//!
//! - A metadata server's disk has the only record of the changes that S3 still lacks. It also has
//!   the content of small new files (inline data). Other metadata servers have copies, but can
//!   use them only while they are a majority.
//! - A data node's disk has the dirty content of the other files, for the placement groups that the
//!   node is a member of.

use crate::cluster::meta::{fetch_sharding_stats, fetch_voters_of_shard};
use ebb_cli::output::{self, format_count};
use ebb_controller::ClusterDir;
use ebb_dataplane_protocol::NodeId;
use ebb_metaplane_protocol::ClusterStatus;
use ebb_metaplane_protocol::admin::{VoterRole, VoterStatus};
use ebb_rpc::MetaClient;
use std::collections::BTreeSet;
use std::time::Duration;

/// A server counts as silent if the leader has not heard from it for this many milliseconds.
const SILENCE_MS: u64 = 3_000;
/// How long a status waits for the leader of a further metadata shard.
const SHARD_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether the leader has not heard from this metadata server lately.
pub(super) fn is_silent(voter: &VoterStatus) -> bool {
    voter.role != VoterRole::Leader && voter.heard_ms.is_none_or(|ms| ms > SILENCE_MS)
}

/// Returns the voters of the metadata shard that can spare the fewest of them. Shards differ if
/// only some servers vote in each. While a shard has no leader, returns those of the first shard.
pub(crate) async fn fetch_voters_of_weakest_shard(
    meta: &MetaClient,
    of_first_shard: &[VoterStatus],
) -> Vec<VoterStatus> {
    // This reply needs the leaders of all shards.
    let stats = tokio::time::timeout(SHARD_TIMEOUT, fetch_sharding_stats(meta)).await;
    let Ok(Ok((shard_count, _))) = stats else { return of_first_shard.to_vec() };
    let fetch = |shard| tokio::time::timeout(SHARD_TIMEOUT, fetch_voters_of_shard(meta, shard));
    let others = futures::future::join_all((1..shard_count).map(fetch)).await;
    let others = others.into_iter().flatten().flatten();
    let all = std::iter::once(of_first_shard.to_vec()).chain(others);
    all.min_by_key(|voters| count_spare_voters(voters)).unwrap_or_default()
}

/// Returns a sentence or two that say which data would be lost if one server's disk failed now.
pub(crate) fn describe_disk_loss_risk(status: &ClusterStatus, voters: &[VoterStatus]) -> String {
    let unstored = describe_data_not_in_s3(status);
    let metadata_risk = describe_indispensable_voter(voters);
    let metadata_cost = unstored.as_ref().zip(metadata_risk);
    let metadata_cost = metadata_cost.map(|(what, disk)| format!("{what} ({disk})"));
    // After a flush, the nodes report their dirty bytes for a moment longer than the leader does.
    // Otherwise such bytes belong to files without a name, which never go to S3.
    let node_cost = node_with_most_unreplicated_bytes(status).filter(|_| unstored.is_some());
    let node_cost = node_cost.map(|(bytes, node)| {
        format!("up to {} (the disk of node {node})", output::format_bytes(bytes))
    });
    let costs = Vec::from_iter(metadata_cost.into_iter().chain(node_cost));
    let cost = if costs.is_empty() { "nothing".into() } else { costs.join(", or ") };
    let sentence = format!("The loss of one server's disk would now cost {cost}.");
    let may_share_disk = metadata_risk.is_none() && are_all_servers_on_one_host(status, voters);
    match unstored.filter(|_| may_share_disk) {
        Some(what) => format!(
            "{sentence} But all servers are on one machine: a disk that they share would cost {what}."
        ),
        None => sentence,
    }
}

/// Names the disk whose loss would leave the metadata servers without a majority, if there is one.
fn describe_indispensable_voter(servers: &[VoterStatus]) -> Option<&'static str> {
    if voters_among(servers).count() < 2 {
        return Some("the metadata server's disk");
    }
    (count_spare_voters(servers) == 0)
        .then_some("a metadata server's disk: the others would be no majority")
}

fn voters_among(servers: &[VoterStatus]) -> impl Iterator<Item = &VoterStatus> {
    servers.iter().filter(|server| server.role != VoterRole::Learner)
}

/// How many more voters answer than a majority needs.
fn count_spare_voters(servers: &[VoterStatus]) -> usize {
    let answering = voters_among(servers).filter(|voter| !is_silent(voter)).count();
    answering.saturating_sub(voters_among(servers).count() / 2 + 1)
}

/// Returns a sentence that warns that the bucket itself is on a local disk, if the cluster uses the
/// embedded S3 server. Otherwise returns an empty string.
pub(crate) fn embedded_s3_disk_loss_warning(cluster_dir: Option<&ClusterDir>) -> String {
    let cluster_dir = cluster_dir
        .filter(|cluster_dir| cluster_dir.load_config().is_ok_and(|config| config.embedded_s3));
    cluster_dir.map_or_else(String::new, |cluster_dir| {
        format!(
            " Exception: the bucket itself is in {}, and all files are lost with that disk.",
            cluster_dir.embedded_s3_dir().display()
        )
    })
}

/// Describes the data that is not in S3, such as "3 changes and the files of 1 job". Returns `None`
/// if S3 has everything.
fn describe_data_not_in_s3(status: &ClusterStatus) -> Option<String> {
    let changes = status.dirty_inodes.max(status.pending_keys);
    let changes = (changes > 0).then(|| format_count(changes, "change"));
    let jobs = status.jobs.jobs;
    let jobs = (jobs > 0).then(|| format!("the files of {}", format_count(jobs.into(), "job")));
    changes.into_iter().chain(jobs).reduce(|changes, jobs| format!("{changes} and {jobs}"))
}

/// Among the data nodes that are the only in-sync member of some placement group, finds the node
/// with the most dirty bytes. Returns these bytes and the node. A silent member doesn't count.
fn node_with_most_unreplicated_bytes(status: &ClusterStatus) -> Option<(u64, NodeId)> {
    let answering = status.nodes.iter();
    let answering = answering.filter(|n| n.heartbeat_age_ms.is_some_and(|ms| ms <= SILENCE_MS));
    let answering = BTreeSet::from_iter(answering.map(|n| n.node));
    let single = BTreeSet::from_iter(status.map.pgs_in_use().filter_map(|(_, group)| {
        let mut copies = Vec::from_iter(group.members.iter().map(|member| member.node));
        if copies.len() > 1 {
            copies.retain(|node| answering.contains(node));
        }
        copies.pop().filter(|_| copies.is_empty())
    }));
    let nodes = status.nodes.iter().filter(|n| single.contains(&n.node));
    let dirty = nodes.map(|n| (n.cores.iter().map(|core| core.dirty_bytes).sum(), n.node));
    dirty.filter(|(bytes, _)| *bytes > 0).max()
}

fn are_all_servers_on_one_host(status: &ClusterStatus, voters: &[VoterStatus]) -> bool {
    let voter_hosts = voters.iter().filter_map(|v| Some(v.address.rsplit_once(':')?.0));
    let node_hosts = status.map.nodes.iter().map(|node| node.host.as_str());
    BTreeSet::from_iter(voter_hosts.chain(node_hosts)).len() == 1
}
