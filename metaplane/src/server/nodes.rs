//! Handles the registration and the heartbeats of data nodes. The reply to a heartbeat renews the
//! node's lease for all its placement groups, and carries the cluster map's changes if the node's
//! map is outdated.

use crate::nodes::liveness::LastHeartbeat;
use crate::nodes::tally::ReportingProcessId;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::VersionRange;
use ebb_dataplane_protocol::replica::PgMembershipRequestLists;
use ebb_metaplane_protocol::admin::RequestTotals;
use ebb_metaplane_protocol::{Command, FsError, FsResult, NodeCall, NodeReply};
use ebb_rpc::awake::Instant;
use ebb_voter::raft::clock;
use std::time::Duration;

impl MetadataShardService {
    pub(super) async fn answer_data_node(
        &self,
        call: NodeCall,
        versions: VersionRange,
    ) -> FsResult<NodeReply> {
        match call {
            NodeCall::Register { boot, .. } => {
                let logged_in = self.voter.cluster_version();
                let reply = self.submit_command(Command::RegisterNode(call)).await?;
                let node = reply.unless_refused()?.into_node()??;
                self.nodes.liveness.record_node_registration(node, boot);
                self.nodes.cluster_counters.record_process_totals(
                    ReportingProcessId::Node(boot),
                    RequestTotals::default(),
                );
                self.loop_wakeups.former_pg_member_cleanup_due.notify_one();
                let map = self.voter.read(|r| r.cluster_map()).await??;
                self.count_map_entries_sent(map.pgs.len());
                tracing::info!(%node, "a data node registered");
                let bucket_config = self.bucket_manager.bucket_config_json_for_nodes()?;
                Ok(NodeReply::Registered { node, map, bucket_config, logged_in })
            }
            NodeCall::FirstReads { node, room_bytes_per_core, reads } => {
                self.prefetcher.record_first_reads(node, room_bytes_per_core, &reads);
                Ok(NodeReply::Noted { shard_count: self.shard.shard_count })
            }
            NodeCall::Buckets => {
                let table = self.voter.read(|r| self.load_user_table_cached(r)).await??;
                let verified = table.buckets.iter().filter(|bucket| !bucket.is_unverified);
                let usable = verified.filter_map(|entry| {
                    let config = self.bucket_manager.config_of_added_bucket(entry).ok()?;
                    config.validate().ok()?;
                    Some((entry.id, serde_json::to_string(&config).ok()?))
                });
                Ok(NodeReply::Buckets(usable.collect()))
            }
            NodeCall::Heartbeat {
                node,
                boot,
                map_version,
                stats,
                dirty_groups: dirty_pgs,
                membership_requests: requests,
                s3_error: last_s3_error_and_age_ms,
                s3_requests,
                failing_buckets,
                upload_progress_count,
                wall_clock,
                sessions,
                bucket_reach,
                cached_pgs,
            } => {
                let cluster_version = self.voter.cluster_version();
                if !versions.contains(cluster_version) {
                    // The previous release was put back on this node just as the version rose.
                    return Err(FsError::NotSupported(format!(
                        "the cluster has protocol version {cluster_version}, but this node supports \
                         {versions}: run the newer release again"
                    )));
                }
                let clock_ahead_ms = (wall_clock.0 - clock::wall_clock().0) / 1_000_000;
                // Records the new lease before the cluster map is read, so that a node never gets a
                // lease after it was replaced (R23):
                // - A replacement that is decided later waits until this lease has ended.
                // - If a replacement is being decided right now, and isn't in the map yet,
                //   `try_renew_lease` refuses the lease.
                let leased = self.nodes.liveness.try_renew_lease(node);
                self.nodes.liveness.record_heartbeat_arrival(node, boot);
                // Confirms that this process still leads: only the leader may give leases.
                let (map, update, registered_boot_id, sessions) = self
                    .voter
                    .read(|r| {
                        let user_table = self.load_user_table_cached(r)?;
                        Ok::<_, FsError>((
                            self.cluster_map_in(r)?,
                            self.map_update_for_peer(r, map_version)?,
                            r.node_boot_id(node)?,
                            r.session_list_update(sessions, &user_table)?,
                        ))
                    })
                    .await??;
                let stop = registered_boot_id != Some(boot);
                if !stop {
                    self.nodes.cluster_counters.record_process_totals(
                        ReportingProcessId::Node(boot),
                        RequestTotals::from_core_stats(&stats, *s3_requests),
                    );
                    let asks = requests != PgMembershipRequestLists::default();
                    let at = Instant::now();
                    let heard = LastHeartbeat {
                        processed_at: at,
                        node_last_heard_at: at,
                        is_memory_node: map.is_memory_node(node),
                        boot_id: boot,
                        map_version,
                        stats,
                        dirty_pgs,
                        membership_requests: requests,
                        last_s3_error_and_age_ms,
                        failing_buckets,
                        upload_progress_count,
                        clock_ahead_ms,
                        bucket_reach,
                        cached_pgs,
                    };
                    let before = self.nodes.liveness.record_heartbeat(node, heard);
                    if before
                        .is_some_and(|before| before.upload_progress_count < upload_progress_count)
                    {
                        crate::base::increment_counter(&self.event_counters.upload_progress_count);
                    }
                    if asks {
                        self.loop_wakeups.pg_membership_change_requested.notify_one();
                    }
                    if self.nodes.liveness.has_space_pressure() {
                        self.loop_wakeups.flush_due.notify_one();
                    }
                }
                let lease_ms = if leased && !stop { self.config.timings.lease_ms } else { 0 };
                let must_ping_bucket = self.nodes.bucket_reach.lock().needs_pings;
                let lease = Duration::from_millis(self.config.timings.lease_ms);
                Ok(NodeReply::Lease {
                    lease_ms,
                    map: update,
                    must_stop: stop,
                    sessions,
                    must_ping_bucket,
                    peer_read_sources: self.nodes.liveness.peer_read_sources(&map, node, lease),
                })
            }
        }
    }
}
