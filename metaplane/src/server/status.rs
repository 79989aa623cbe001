//! The cluster's state, for `ebb status` and the controller.

use crate::admin::keep::kept_path_warnings;
use crate::nodes::liveness::S3_FAILURE_WARNING_TTL_MS;
use crate::nodes::placement::too_few_pgs_warning;
use crate::nodes::tally::ReportingProcessId;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::stats::SLOW_SYNC_MS;
use ebb_metaplane_protocol::admin::{
    NodeStatus, PgStateCounts, RequestTotals, UnreachableNode, VoterRole,
};
use ebb_metaplane_protocol::history::{BusyClient, ClusterLoadHistory};
use ebb_metaplane_protocol::shards::ShardStats;
use ebb_metaplane_protocol::warning::Warning;
use ebb_metaplane_protocol::{ClusterStatus, FsResult};
use ebb_voter::raft::clock::{now, wall_clock};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a new leader may take to get ownership of the bucket before the status warns.
const BUCKET_OWNERSHIP_WARNING_DELAY: Duration = Duration::from_secs(3);

/// The status warns when dirty data fills this many thousandths of a core's capacity.
const SPACE_PRESSURE_WARNING_PERMILLE: u16 = 950;

/// The status warns when a clock differs from the leader's by more than this many ms. The limit
/// allows for a heartbeat that takes a second or two.
const CLOCK_SKEW_WARNING_MS: i64 = 5_000;

/// Maximum number of sessions that the status lists, or a search for labels. The status counts all.
pub(super) const LISTED_SESSIONS_MAX: usize = 1_000;

/// The status warns when this many percent of the sessions, or of a core's connections, are in use.
/// One user is refused at 75 % (R122).
const CLIENT_LIMIT_WARNING_PERCENT: u64 = 70;

/// The warnings that come before clients are refused (R181).
fn format_client_limit_warnings(sessions: u64, most: u64, nodes: &[NodeStatus]) -> Vec<String> {
    let is_near =
        |used: u64, most: u64| most > 0 && used * 100 >= most * CLIENT_LIMIT_WARNING_PERCENT;
    let mut warnings = Vec::new();
    if is_near(sessions, most) {
        warnings.push(format!(
            "{sessions} of {most} sessions are in use, and clients beyond the limit are refused: \
             raise the metadata servers' `clients_max`"
        ));
    }
    let cores = nodes.iter().flat_map(|n| n.cores.iter().map(move |core| (n.node, core)));
    let crowded = cores.filter(|(_, c)| is_near(c.client_connections, c.client_connections_max));
    if let Some((node, core)) = crowded.max_by_key(|(_, c)| c.client_connections) {
        warnings.push(format!(
            "{} of {} connections to a core of node {node} are in use, and clients beyond the \
             limit are refused: raise the data nodes' `connections_max`",
            core.client_connections, core.client_connections_max
        ));
    }
    warnings
}

/// The warning for a disk whose syncs take long.
fn format_slow_disk_warning(whose: &str, sync_ms: u64, effect: &str) -> Option<String> {
    (sync_ms >= SLOW_SYNC_MS).then(|| Warning::slow_disk(whose, sync_ms, effect).text)
}

/// The warning for a clock that differs from the leader's.
fn format_clock_skew_warning(whose: &str, ahead_ms: i64) -> Option<String> {
    (ahead_ms.abs() > CLOCK_SKEW_WARNING_MS).then(|| Warning::clock_skew(whose, ahead_ms).text)
}

/// The warning for a cluster that replicates file data but has only one voter, whose loss would
/// lose the data anyway.
fn format_single_voter_warning(copies: u8, voters: usize) -> Option<String> {
    (copies > 1 && voters == 1).then(|| Warning::single_voter(copies).text)
}

/// Returns the status warning for a data node whose lease has ended.
fn format_node_lease_expiry_warning(c: &UnreachableNode, groups: usize) -> String {
    let since = c.since_ms / 1000;
    let node = c.node;
    match c.waiting.len() {
        0 if groups == 0 => format!("node {node} has been cut off for {since} s; it holds nothing"),
        0 => format!(
            "node {node} has been cut off for {since} s. The bucket or other nodes have all its data; its {groups} groups move to other nodes"
        ),
        waiting => format!(
            "node {node} has been cut off for {since} s. {waiting} of its {groups} groups may have data that \
             the bucket lacks, and wait for the node. Start it again with its directory. If that is \
             lost, `ebb node abandon {node}` lists the files that would lose data"
        ),
    }
}

impl MetadataShardService {
    /// Identifies this server's process: returns its voter id and its process id.
    pub(crate) fn voter_and_process_id(&self) -> (u64, u32) {
        (self.config.node_id, std::process::id())
    }

    /// Returns the request counters summed over the whole cluster. `others` has the counts of the
    /// other metadata shards.
    fn cluster_totals(&self, others: &[ShardStats]) -> RequestTotals {
        for shard in
            others.iter().filter(|shard| shard.leader_id_and_pid != self.voter_and_process_id())
        {
            let source =
                ReportingProcessId::Server(shard.leader_id_and_pid.0, shard.leader_id_and_pid.1);
            self.nodes.cluster_counters.record_process_totals(
                source,
                RequestTotals::from_core_stats(&[], shard.s3_requests),
            );
        }
        self.nodes.cluster_counters.update_cluster_totals(RequestTotals::from_core_stats(
            &[],
            self.bucket_manager.first_bucket.request_counts(),
        ))
    }

    /// The warning with the latest error, if the last S3 request of some server has failed.
    fn s3_warning(&self, nodes: &[NodeStatus]) -> Option<String> {
        let own = self.bucket_manager.first_bucket.present_error().map(|error| (error, None));
        let mut of_nodes = self.nodes.liveness.recent_bucket_failures();
        of_nodes.retain(|(node, _)| nodes.iter().any(|listed| listed.node == *node));
        let errors =
            of_nodes.into_iter().map(|(node, f)| ((f.error, f.age_ms), Some(node))).chain(own);
        let ((error, age_ms), node) = errors.min_by_key(|((_, age_ms), _)| *age_ms)?;
        let server = format!("metadata server {}", self.config.node_id);
        let who = node.map_or(server, |node| format!("node {node}"));
        (age_ms < S3_FAILURE_WARNING_TTL_MS).then(|| Warning::bucket_fails(&who, &error).text)
    }

    /// The load of the last hour, and the clients that cause the most of it now.
    pub(super) fn load_history(&self) -> FsResult<ClusterLoadHistory> {
        let mut history = self.cluster.history.load_history_snapshot();
        let users = self.user_table()?;
        for (session, load) in self.clients.sessions.renewals.busiest_sessions() {
            if let Some((_, label, token)) = self.read_state(|r| r.session_client_info(session))? {
                let user = token.and_then(|token| Some(users.user_by_id(token.user)?.name.clone()));
                history.busiest_clients.push(BusyClient { label, user, load });
            }
        }
        Ok(history)
    }

    pub(crate) async fn status(&self) -> FsResult<ClusterStatus> {
        let (map, mut counts, mut counters, sessions, (replicas, min_in_sync)) = self
            .voter
            .read(|r| -> FsResult<_> {
                Ok((
                    self.cluster_map_in(r)?,
                    r.namespace_status()?,
                    self.counters(r)?,
                    r.session_ids_and_labels(LISTED_SESSIONS_MAX)?,
                    r.replica_and_min_in_sync_counts()?,
                ))
            })
            .await??;
        let (mut warnings, session_count) = (Vec::new(), counts.session_count);
        let others = self.add_stats_of_other_shards(&mut counts).await;
        let are_shards_silent = others.is_err();
        let others = others.unwrap_or_else(|e| {
            warnings.push(format!(
                "some metadata shards don't answer; their files are not counted: {e}"
            ));
            Vec::new()
        });
        let is_wanted_elsewhere = others.iter().any(|shard| shard.needs_data_nodes);
        let oldest =
            counts.oldest_dirtied_at.map_or(0, |t| now().0.saturating_sub(t.0).max(0) as u64);
        let cut_off = self.nodes.nodes_with_expired_lease(&map).await?;
        // List the placement groups that the status shows as migrating. A group with several
        // replicas serves as usual while its members change. So such a group is listed only if it
        // has no members, is losing all of them, or is marked `moving` in the cluster map.
        let moves =
            self.nodes.plan_pg_members(&map, &counts, &cut_off).0.into_iter().filter(|(pg, to)| {
                let is_unheld = map.pg(*pg).is_some_and(|group| group.members.is_empty());
                is_unheld
                    || to.is_empty()
                    || map.replica_count_or_default(*pg, self.config.replica_count()) <= 1
            });
        let mut moves = Vec::from_iter(moves.map(|(pg, _)| pg));
        moves.extend(map.pgs_in_use().filter(|(_, g)| g.moving).map(|(pg, _)| pg));
        moves.sort_unstable();
        moves.dedup();
        warnings.extend(too_few_pgs_warning(&map));
        warnings.extend(self.bucket_manager.first_bucket.capability_warnings());
        let mut added_buckets = self.bucket_manager.added_bucket_statuses()?;
        added_buckets.extend(others.iter().flat_map(|other| other.added_buckets.clone()));
        added_buckets.sort_by(|a, b| a.directory.cmp(&b.directory));
        warnings.extend(added_buckets.iter().flat_map(|bucket| bucket.warnings_for_cluster()));
        let mut unstored = self.flusher.report_overdue_s3_changes();
        others.iter().for_each(|other| unstored.merge(other.write_back_problems.clone()));
        warnings.extend_from_slice(&unstored.overdue_flush_warnings);
        warnings.extend(unstored.key_conflicts.iter().map(|conflict| conflict.description.clone()));
        // Warns if the cluster doesn't own the bucket. A new leader first gets some time to take
        // ownership.
        if self.bucket_manager.ownership.is_lost() {
            warnings.push(crate::bucket::owner::BUCKET_LOST_MESSAGE.into());
        } else if !self.bucket_manager.is_bucket_owner()
            && !self.config.bucket.read_only
            && (self.bucket_manager.is_owner_object_cached_in_raft_term().await
                || self.nodes.liveness.leadership_age() > BUCKET_OWNERSHIP_WARNING_DELAY)
        {
            warnings.push(format!(
                "the cluster doesn't own the bucket now: nothing is stored in any bucket until {} \
                 confirms its owner",
                self.config.bucket.url()
            ));
        }
        warnings.extend(self.low_disk_space_warning());
        warnings.extend(self.users.limiter.inline_data_warning()?);
        warnings.extend(self.flusher.full_share_warnings());
        warnings.extend(self.flusher.left_out_settings_warning());
        warnings.extend(self.users.tokens.followed_user_table_warning()?);
        warnings.extend(self.bucket_manager.inode_warnings()?);
        warnings.extend(others.iter().flat_map(|other| other.warnings.clone()));
        for c in cut_off.iter().filter(|c| !map.may_node_return(c.node)) {
            warnings.push(format_node_lease_expiry_warning(c, map.pgs_of_node(c.node).count()));
        }
        let kept = self.admin.keeper.statuses(&others)?;
        warnings.extend(kept_path_warnings(&kept));
        if counts.lost_file_count > 0 {
            warnings.push(format!(
                "{} files lost their data: opening them fails until they are \
                 removed or overwritten",
                counts.lost_file_count
            ));
        }
        let nodes: Vec<NodeStatus> = self.voter.read_local_state(|r| {
            let ids = map.nodes.iter().map(|n| n.id);
            let name = |id| r.node_process(id).ok().flatten().map(|p| p.name).unwrap_or_default();
            ids.map(|id| self.nodes.liveness.status(id, name(id))).collect()
        })?;
        // Compare the system clock with `now()`, the leader's clock for timestamps in the Raft log,
        // which never jumps back. The two differ if the system clock has jumped, or if the clock of
        // an earlier leader was ahead.
        let jumped_ms = (wall_clock().0 - now().0) / 1_000_000;
        if jumped_ms.abs() > CLOCK_SKEW_WARNING_MS {
            warnings.push(Warning::leader_clock_jumped(jumped_ms).text);
        }
        let clients_max = self.config.clients_max;
        warnings.extend(format_client_limit_warnings(session_count, clients_max, &nodes));
        let s3_warning = self.s3_warning(&nodes);
        let s3_failing = s3_warning.is_some();
        warnings.extend(s3_warning);
        let of_others = others.iter().map(|shard| shard.recent_sync_latency_ms);
        let meta_sync_ms = of_others.fold(self.voter.log.recent_sync_latency_ms(), u64::max);
        let of_others = others.iter().map(|shard| shard.outside_age_ms);
        let outside_age_ms = of_others.fold(self.bucket_manager.outside_age_ms(), u64::max);
        let whose = "the leading metadata server";
        warnings.extend(format_slow_disk_warning(
            whose,
            meta_sync_ms,
            "each create, rename and close",
        ));
        for n in &nodes {
            let sync_ms = n.cores.iter().map(|c| c.recent_sync_ms).max().unwrap_or(0);
            warnings.extend(format_slow_disk_warning(
                &format!("node {}", n.node),
                sync_ms,
                "each write",
            ));
            warnings
                .extend(format_clock_skew_warning(&format!("node {}", n.node), n.clock_ahead_ms));
            if n.cores.iter().any(|c| c.pressure_permille >= SPACE_PRESSURE_WARNING_PERMILLE) {
                warnings.push(format!(
                    "node {} is full of data that the bucket lacks: writers wait, and get ENOSPC \
                     if the bucket takes nothing",
                    n.node
                ));
            }
            let damaged: u64 = n.cores.iter().map(|c| c.damaged_blocks).sum();
            if damaged > 0 {
                warnings.push(format!(
                    "node {}: {damaged} blocks of 4 KiB are damaged and not in the bucket; its log \
                     names the files. Reading these blocks fails until they are written again",
                    n.node
                ));
            }
        }
        let cluster_totals = self.cluster_totals(&others);
        let other_voters = others.iter().map(|other| other.voters.clone());
        let voters_by_shard = Vec::from_iter([self.voter.voters()].into_iter().chain(other_voters));
        warnings.extend(self.cluster.network.network_warnings(&map, &voters_by_shard));
        let upgrade =
            self.cluster.upgrade.upgrade_status(voters_by_shard.iter().flatten().cloned())?;
        let zones = self.cluster.zones.zone_statuses(&map, voters_by_shard, &upgrade.servers)?;
        if upgrade.servers_to_upgrade().iter().any(|old| !old.is_up) {
            warnings.extend(upgrade.describe_servers_to_upgrade());
        }
        // The counters are matched by name, because another release may have further ones.
        for (name, count) in others.into_iter().flat_map(|other| other.counters) {
            counters.iter_mut().filter(|sum| sum.0 == name).for_each(|sum| sum.1 += count);
        }
        let port = &self.rpc_counters;
        for (name, value) in [
            ("connections", &port.accepted_connections),
            ("refused_handshakes", &port.refused_handshakes),
            ("refused_frames", &port.refused_frames),
            ("connections_over_limit", &port.connections_over_limit),
            ("requests", &port.requests),
        ] {
            counters.push((name.to_owned(), value.load(Ordering::Relaxed)));
        }
        let planned = self.nodes.pg_migrations.lock().planner.counts;
        counters.push(("pg_placements".into(), planned.placements));
        counters.push(("pg_plans".into(), planned.plans));
        counters.push(("log_entries".into(), self.voter.last_log_index()));
        counters.push(("log_bytes".into(), self.voter.log.bytes_appended_since_open()));
        counters.push(("snapshot_bytes".into(), self.voter.built_snapshot_bytes()));
        counters.push(("snapshots_sent".into(), self.voter.sent_snapshot_count()));
        counters.push(("term".into(), self.voter.serving_term_or_leader_hint().unwrap_or(0)));
        counters.push(("cpu_ms".into(), ebb_http::metrics::process_cpu_time().as_millis() as u64));
        counters.push(("dirty_bytes".into(), self.nodes.liveness.total_dirty_bytes_on_nodes()));
        counters.push(("meta_disk_full".into(), self.disk_space.is_nearly_full().into()));
        counters.push(("bucket_lost".into(), self.bucket_manager.ownership.is_lost().into()));
        counters.push(("shards_silent".into(), are_shards_silent.into()));
        // With this time, `ebb flush --wait` names a clean cut (R237).
        let s3_time_ms = self.bucket_manager.first_bucket.server_time_ms_if_versioned();
        counters.extend(s3_time_ms.map(|ms| ("versioned_s3_time_ms".to_owned(), ms)));
        let wake_wanted = self.nodes.should_start_nodes(&map) || is_wanted_elsewhere;
        let bucket = &self.config.bucket;
        let groups = PgStateCounts::from_cluster_map(&map, replicas);
        if groups.degraded > 0 && self.nodes.liveness.total_dirty_bytes_on_nodes() > 0 {
            warnings.push(format!(
                "{} groups have too few complete copies of data that the bucket lacks",
                groups.degraded
            ));
        }
        let copies =
            map.pgs_in_use().map(|(pg, _)| map.replica_count_or_default(pg, replicas)).max();
        let voters = self.voter.voters().into_iter().filter(|v| v.role != VoterRole::Learner);
        warnings.extend(format_single_voter_warning(copies.unwrap_or(replicas), voters.count()));
        let controller_warnings = self.controller_warnings.lock().clone();
        warnings.extend_from_slice(&controller_warnings);
        Ok(ClusterStatus {
            replicas,
            min_in_sync,
            groups,
            desired_nodes: counts.desired_node_count,
            wake_nodes: counts.last_nonzero_desired_node_count,
            wake_wanted,
            sizing: counts
                .autoscale_limits
                .map(|sizing| (sizing, self.cluster.history.resize_reason())),
            moves,
            misplaced_pgs: self.nodes.count_misplaced_pgs(&map),
            nodes,
            cut_off,
            lost_files: counts.lost_file_count,
            dirty_inodes: counts.dirty_inode_count,
            dirty_oldest_ms: oldest / 1_000_000,
            pending_keys: counts.pending_s3_key_op_count,
            inodes: counts.inode_count,
            directories: counts.directory_count,
            sessions: sessions.into_iter().map(|s| format!("{} {}", s.0, s.1)).collect(),
            session_count,
            bucket: bucket.url(),
            added_buckets,
            warnings,
            controller_warnings,
            unstored,
            s3_error: self.bucket_manager.first_bucket.breaker().last_error_with_age_ms(),
            s3_failing,
            meta_sync_ms,
            outside_age_ms,
            totals: cluster_totals,
            jobs: counts.job_totals,
            shutting_down: counts.is_cluster_shutting_down,
            read_only: bucket.read_only,
            is_down: counts.is_cluster_shutdown_final,
            counters,
            upgrade,
            zones,
            kept,
            sse_by_bucket_dir: self.bucket_manager.sse_by_bucket_dir()?,
            map: Arc::unwrap_or_clone(map),
        })
    }
}
