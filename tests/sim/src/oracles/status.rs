//! The checks of what the cluster says about itself: its status, its voters, and `ebb fsck`.

use crate::cluster::{ClusterPlan, SimCluster};
use crate::os;
use ebb_dataplane_protocol::control::CoreStats;
use ebb_metaplane_protocol::admin::VoterStatus;
use ebb_metaplane_protocol::buckets::BucketState;
use ebb_metaplane_protocol::{AdminCall, AdminReply, ClusterStatus};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Under mild faults, a follower has all of the log again within this time.
const FOLLOWER_LAG_TIME_MAX: Duration = Duration::from_secs(60);
/// How long `ebb fsck` gives the nodes to drop dirty data that no file has.
const STRAY_DATA_TIME_MAX: Duration = Duration::from_secs(15);
/// The entries that a follower may lack because they are on their way.
const ENTRIES_IN_FLIGHT_MAX: u64 = 8;

/// Returns one of the status' counters.
pub fn counter(status: &ClusterStatus, name: &str) -> u64 {
    let found = status.counters.iter().find(|(other, _)| other == name);
    found.unwrap_or_else(|| panic!("the status has no counter {name}")).1
}

/// Checks the bounds of BOUNDS.md that the status shows. They hold under all faults.
pub fn check_bounds(status: &ClusterStatus, plan: &ClusterPlan) -> Result<(), String> {
    let within = |what: &str, used: u64, most: u64| match used <= most {
        true => Ok(()),
        false => Err(format!("a bound is exceeded: {used} {what}, and at most {most} may be")),
    };
    within("sessions", status.session_count, plan.limits.clients_max)?;
    for node in &status.nodes {
        let of = |what: &str| format!("{what} of {}", node.name);
        let in_memory = node.cores.iter().map(|core| core.dram_bytes).sum();
        within(&of("cached bytes in the memory"), in_memory, plan.limits.dram_bytes)?;
        for core in &node.cores {
            within(&of("clean bytes"), core.clean_bytes, core.capacity_bytes)?;
            within(&of("dirty bytes"), core.dirty_bytes, core.capacity_bytes)?;
            within(&of("connections"), core.client_connections, core.client_connections_max)?;
        }
    }
    Ok(())
}

/// Counts the runs that reach a limit, so that a search shows which limits it has tested.
#[derive(Debug, Default)]
pub struct ReachedLimits(BTreeSet<&'static str>);

impl ReachedLimits {
    pub fn note(&mut self, status: &ClusterStatus) {
        let cores = || status.nodes.iter().flat_map(|node| &node.cores);
        // A core that hasn't reported yet has 0 of 0.
        let is_full = |core: &CoreStats| {
            core.client_connections_max > 0
                && core.client_connections == core.client_connections_max
        };
        let limits = [
            ("runs that evict clean data", cores().any(|core| core.evicted_bytes > 0)),
            ("runs that evict leases", counter(status, "leases_evicted") > 0),
            ("runs that reach a core's limit of connections", cores().any(is_full)),
            ("runs that send a snapshot", counter(status, "snapshots_sent") > 0),
            ("runs that reach a metadata disk's reserve", counter(status, "meta_disk_full") > 0),
        ];
        for (what, is_reached) in limits {
            if is_reached && self.0.insert(what) {
                os::count(what, 1);
            }
        }
    }
}

/// Checks that slow links, a slow S3 and load make nobody look dead (R144, R150).
#[derive(Debug, Default)]
pub struct MildFaultWatch {
    /// When each voter of each shard last had the whole log.
    caught_up_at: BTreeMap<(u8, u64), Duration>,
    term: Option<u64>,
}

impl MildFaultWatch {
    pub fn check_status(
        &mut self,
        status: &ClusterStatus,
        plan: &ClusterPlan,
    ) -> Result<(), String> {
        if let Some(lost) = status.cut_off.first() {
            return Err(format!("under mild faults, node {} has lost its lease", lost.node));
        }
        for node in &status.nodes {
            if let Some(age_ms) = node.heartbeat_age_ms.filter(|age| *age > plan.timings.lease_ms)
                && status.map.node(node.node).is_some()
            {
                let name = &node.name;
                return Err(format!(
                    "under mild faults, {name} has lost its lease: its last heartbeat is {age_ms} \
                     ms old"
                ));
            }
        }
        // With several shards, a leader hands over to spread the load.
        let term = if plan.shards == 1 { counter(status, "term") } else { 0 };
        match *self.term.get_or_insert(term) {
            first if first == term => Ok(()),
            first => Err(format!("under mild faults, the term has gone from {first} to {term}")),
        }
    }

    pub fn check_voters(&mut self, shard: u8, voters: &[VoterStatus]) -> Result<(), String> {
        for voter in voters {
            let caught_up_at = self.caught_up_at.entry((shard, voter.id)).or_insert(os::now());
            if has_caught_up(voter) {
                *caught_up_at = os::now();
            } else if os::now() - *caught_up_at > FOLLOWER_LAG_TIME_MAX {
                return Err(format!("under mild faults, {voter:?} doesn't catch up"));
            }
        }
        Ok(())
    }
}

/// Waits until each follower has the whole log. Fails if one doesn't catch up in time.
pub async fn wait_for_followers(cluster: &SimCluster) -> Result<(), String> {
    let mut watch = MildFaultWatch::default();
    for shard in 0..cluster.plan().shards {
        while let Ok(AdminReply::Voters(voters)) =
            cluster.admin_of_shard(shard, AdminCall::Voters).await
            && !voters.iter().all(has_caught_up)
        {
            watch.check_voters(shard, &voters)?;
            os::sleep(Duration::from_millis(500)).await;
        }
    }
    Ok(())
}

fn has_caught_up(voter: &VoterStatus) -> bool {
    voter.lag.is_some_and(|lag| lag <= ENTRIES_IN_FLIGHT_MAX)
}

/// Returns the work that the cluster has not finished, when no client is left.
pub fn unfinished_work(status: &ClusterStatus, cluster: &SimCluster) -> Vec<String> {
    let living = status.nodes.iter().filter(|node| status.map.node(node.node).is_some());
    let pins = living.flat_map(|node| &node.cores).map(|core| core.pins).sum();
    // An upload stays if the reply to its start is lost, and then has no part (R97). Those of
    // a test of S3's features stay until a sweep finds them old enough. A new leader sweeps later.
    let swept_after = 3 * ebb_bucket::probe::ABANDONED_PROBE_UPLOAD_AGE;
    let stores = cluster.buckets().stores();
    let mut uploads = Vec::from_iter(stores.iter().flat_map(|s3| s3.open_uploads_with_parts()));
    uploads.retain(|(key, age)| !key.starts_with(".ebb/probe/") || *age > swept_after);
    let has_pending_effects = stores.iter().any(|s3| s3.has_pending_effects());
    let unready = status.added_buckets.iter().filter(|bucket| bucket.state != BucketState::Ready);
    let counts = [
        ("dirty inodes", status.dirty_inodes),
        ("keys to delete or move", status.pending_keys),
        ("jobs", status.jobs.jobs.into()),
        ("pinned files", pins),
        ("open multipart uploads", uploads.len() as u64),
        ("requests that S3 may carry out late", has_pending_effects.into()),
        ("added buckets that aren't ready", unready.count() as u64),
    ];
    let counters = [
        "shard_sessions",
        "shards_with_messages",
        "notices_pending",
        "lingering_files",
        "moves_pending",
        "dirty_bytes",
        "shards_silent",
    ];
    let all = counts.into_iter().chain(counters.map(|name| (name, counter(status, name))));
    all.filter(|(_, count)| *count > 0).map(|(what, count)| format!("{what}: {count}")).collect()
}

/// Does what `ebb fsck` does, and fails at its first finding.
pub async fn fsck(cluster: &SimCluster) -> Result<(), String> {
    for shard in 0..cluster.plan().shards {
        let mut running = None;
        loop {
            let progress = match cluster.admin_of_shard(shard, AdminCall::Check(running)).await {
                Ok(AdminReply::Check(progress)) => progress,
                other => return Err(format!("fsck of shard {shard} got {other:?}")),
            };
            if !progress.findings.is_empty() {
                return Err(format!("fsck of shard {shard} has found {:#?}", progress.findings));
            } else if progress.is_done {
                break;
            }
            running = Some(progress.check_id);
        }
    }
    // A node learns of a flush a moment after its end.
    let deadline = os::now() + STRAY_DATA_TIME_MAX;
    loop {
        match cluster.admin(AdminCall::StrayData).await {
            Ok(AdminReply::StrayData(report)) if report.strays.is_empty() => return Ok(()),
            _ if os::now() < deadline => os::sleep(Duration::from_millis(500)).await,
            other => return Err(format!("fsck has found dirty data that no file has: {other:?}")),
        }
    }
}
