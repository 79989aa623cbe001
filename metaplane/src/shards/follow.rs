//! Copies cluster-wide state from the first metadata shard to each other shard: the cluster map,
//! the user table, whether the cluster owns the bucket, and how full the data nodes are.
//!
//! A shard's copy of the cluster map may be outdated, and that does no harm. A leader's requests
//! and a client's access grants name the map version that they are based on. A primary refuses them
//! if it became the primary in a later version (PROTOCOL R26).

use crate::base::StopSignal;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::MapVersion;
use ebb_metaplane_protocol::command::ShardCommand;
use ebb_metaplane_protocol::shards::{ClusterWideState, ShardCall};
use ebb_metaplane_protocol::user_table::UserTable;
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Other metadata shards long-poll the first shard for a new cluster map or user table
/// (`ShardCall::Follow`). If nothing changes, the first shard replies after this time.
const CLUSTER_STATE_POLL_WAIT_MAX: Duration = Duration::from_millis(500);
/// How often the first metadata shard checks for a newer cluster map or user table while another
/// shard's long poll is waiting for one.
const MAP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Pause before a metadata shard polls the first shard for the cluster-wide state again, after a
/// poll has failed.
const CLUSTER_STATE_POLL_RETRY_DELAY: Duration = Duration::from_millis(100);
/// After this time without a reply from the first shard, this shard stops writing to the bucket:
/// another cluster may own it.
const BUCKET_OWNERSHIP_INFO_AGE_MAX: Duration = Duration::from_secs(15);

impl MetadataShardService {
    /// Answers another shard's `Follow` request, as soon as the map or the user table is newer than
    /// that shard's, or after [`CLUSTER_STATE_POLL_WAIT_MAX`].
    pub(super) async fn answer_cluster_state_poll(
        &self,
        known_map_version: MapVersion,
        table_version: u64,
    ) -> FsResult<ClusterWideState> {
        let until = Instant::now() + CLUSTER_STATE_POLL_WAIT_MAX;
        let is_newer = |r: ebb_namespace::StateReader<'_>| -> FsResult<bool> {
            Ok(r.map_version()? > known_map_version || r.user_table_version()? > table_version)
        };
        while Instant::now() < until && !self.read_state(is_newer)? {
            tokio::time::sleep(MAP_POLL_INTERVAL).await;
        }
        let read = self.voter.read(|r| -> FsResult<_> {
            let update = self.map_update_for_peer(r, known_map_version)?;
            Ok((update, self.cluster_map_in(r)?.incarnation, r.namespace_status()?))
        });
        let (map, cluster_incarnation, counts) = read.await??;
        let present = self.user_table()?;
        Ok(ClusterWideState {
            user_table: (present.version > table_version).then(|| Arc::unwrap_or_clone(present)),
            cluster_incarnation,
            map,
            owns_bucket: self.bucket_manager.is_bucket_owner(),
            is_bucket_lost: self.bucket_manager.ownership.is_lost(),
            has_space_pressure: self.nodes.liveness.has_space_pressure(),
            is_memory_node_space_low: self.flusher.is_memory_node_space_low(),
            may_writes_wait: self.flusher.may_writes_wait(),
            upload_progress_count: self
                .event_counters
                .upload_progress_count
                .load(Ordering::Relaxed),
            desired_and_last_nonzero_node_counts: (
                counts.desired_node_count,
                counts.last_nonzero_desired_node_count,
            ),
        })
    }

    async fn poll_cluster_state_from_first_shard(
        &self,
        known_map_version: MapVersion,
    ) -> FsResult<ClusterWideState> {
        let table_version = self.read_state(|r| r.user_table_version())?;
        let call = ShardCall::Follow(known_map_version, table_version);
        Ok(self.call_shard_leader(0, call).await?.into_first_shard_state()?)
    }

    async fn apply_user_table_of_first_shard(&self, table: Option<UserTable>) -> FsResult<()> {
        if let Some(table) = table.map(Box::new) {
            self.submit_server_command(Command::SetUserTable { user_table: table, after: None })
                .await?;
            self.loop_wakeups.user_table_changed.notify_one();
        }
        Ok(())
    }

    /// Initializes the empty state machine of a new metadata shard, with the cluster map, the user
    /// table and the settings of the first shard.
    pub(crate) async fn initialize_shard_state(&self) -> FsResult<()> {
        let ClusterWideState {
            map,
            user_table: table,
            cluster_incarnation,
            desired_and_last_nonzero_node_counts,
            ..
        } = self.poll_cluster_state_from_first_shard(MapVersion(0)).await?;
        let Some(map) = map else {
            return Err(ebb_namespace::retry_later_error("no map in metadata shard 0"));
        };
        // Tells the first shard that this Raft group serves this shard number. The call fails if a
        // different Raft group has already registered for the number. That can happen if servers
        // are configured with different lists of initial voters.
        self.call_shard_leader(
            0,
            ShardCall::RegisterShard(self.shard.index, self.voter.raft_group_name()),
        )
        .await?;
        self.submit_server_command(Command::Shard(ShardCommand::SetShardIdentity(self.shard)))
            .await?;
        self.apply_user_table_of_first_shard(table).await?;
        let format = Command::Format {
            cluster: self.cluster_id,
            pg_count: map.default_pool_size,
            incarnation: cluster_incarnation,
            lists_root_from_s3: true,
            access: self.bucket_manager.initial_access_settings(),
            root_xattrs: Vec::new(),
        };
        self.submit_server_command(format).await?;
        let follow = ShardCommand::CopyClusterState {
            map: Some(map),
            nodes: desired_and_last_nonzero_node_counts,
        };
        self.submit_server_command(Command::Shard(follow)).await.map(drop)
    }

    /// Runs the leader's loop that keeps polling the first metadata shard for the cluster map and
    /// the user table, and for whether this cluster still owns the bucket.
    pub(crate) async fn run_cluster_state_sync_loop(self: &Arc<Self>, stop: StopSignal) {
        let (mut heard, mut uploaded) = (Instant::now(), 0);
        while !stop.is_set() {
            match self.sync_cluster_state_from_first_shard(&mut uploaded).await {
                Ok(()) => {
                    heard = Instant::now();
                    continue;
                }
                Err(e) => tracing::debug!(error = %e, "the first metadata shard doesn't reply"),
            }
            if heard.elapsed() > BUCKET_OWNERSHIP_INFO_AGE_MAX {
                self.bucket_manager.raft_term_of_bucket_ownership.store(0, Ordering::Release);
            }
            if stop.is_stopped_after_sleep(CLUSTER_STATE_POLL_RETRY_DELAY).await {
                return;
            }
        }
    }

    /// Long-polls the first metadata shard once for changes to the cluster-wide state, such as the
    /// cluster map, and applies them in this shard. `uploaded` is its last count of upload steps.
    async fn sync_cluster_state_from_first_shard(&self, uploaded: &mut u64) -> FsResult<()> {
        let (version, incarnation, known) = self.read_state(|r| {
            let counts = r.namespace_status()?;
            Ok((
                r.map_version()?,
                self.cluster_map_in(r)?.incarnation,
                (counts.desired_node_count, counts.last_nonzero_desired_node_count),
            ))
        })?;
        let asked = Instant::now();
        let ClusterWideState {
            map,
            user_table: table,
            desired_and_last_nonzero_node_counts,
            has_space_pressure,
            is_memory_node_space_low,
            may_writes_wait,
            owns_bucket,
            is_bucket_lost,
            upload_progress_count,
            ..
        } = match self.poll_cluster_state_from_first_shard(version).await? {
            followed if followed.cluster_incarnation == incarnation => followed,
            other => {
                // The cluster incarnation rises each time that a cluster takes ownership of the
                // bucket. This metadata shard's state is from a different incarnation than the
                // first shard's, so this shard must not write to the bucket.
                self.bucket_manager.raft_term_of_bucket_ownership.store(0, Ordering::Release);
                return Err(FsError::Io(format!(
                    "this shard's state is of incarnation {incarnation}, but the cluster has incarnation {}",
                    other.cluster_incarnation
                )));
            }
        };
        self.apply_user_table_of_first_shard(table).await?;
        self.users.tokens.record_user_table_fetch(asked);
        if map.is_some() || desired_and_last_nonzero_node_counts != known {
            self.submit_server_command(Command::Shard(ShardCommand::CopyClusterState {
                map,
                nodes: desired_and_last_nonzero_node_counts,
            }))
            .await?;
            // The cluster map may have new primaries. Wakes the notification loop and the flush
            // loop, whose calls to the old primaries may have failed.
            self.loop_wakeups.notifications_to_nodes_pending.notify_one();
            self.loop_wakeups.flush_due.notify_one();
        }
        self.nodes.liveness.record_first_shard_space_report(
            has_space_pressure,
            is_memory_node_space_low,
            may_writes_wait,
        );
        if std::mem::replace(uploaded, upload_progress_count) < upload_progress_count {
            crate::base::increment_counter(&self.event_counters.upload_progress_count);
        }
        if has_space_pressure {
            self.loop_wakeups.flush_due.notify_one();
        }
        let term = self.voter.leading_term().filter(|_| owns_bucket).unwrap_or(0);
        if self.bucket_manager.raft_term_of_bucket_ownership.swap(term, Ordering::AcqRel) != term {
            self.loop_wakeups.command_applied.notify_one();
            self.loop_wakeups.flush_due.notify_one();
        }
        self.bucket_manager.record_bucket_loss(is_bucket_lost).await;
        Ok(())
    }

    /// Waits until this metadata shard has the cluster map version `wanted` or a newer one. Fails
    /// with `Again` after two seconds.
    pub(super) async fn wait_for_map(&self, wanted: MapVersion) -> FsResult<()> {
        let until = Instant::now() + CLUSTER_STATE_POLL_WAIT_MAX * 4;
        while self.read_state(|r| r.map_version())? < wanted {
            if Instant::now() > until {
                return Err(ebb_namespace::retry_later_error("a metadata shard's map is old"));
            }
            tokio::time::sleep(MAP_POLL_INTERVAL).await;
        }
        Ok(())
    }
}
