//! Copies cluster-wide state from the first metadata shard to each other shard: the cluster map,
//! the user table, the bucket's ownership, how full the data nodes are, and the ended sessions.
//!
//! An outdated cluster map does no harm: data nodes refuse grants whose map is older than their
//! placement group's primary (PROTOCOL R26), and a leader's requests that name an older map.

use crate::base::{StopSignal, fs_error};
use crate::service::Service;
use ebb_dataplane_protocol::{MapVersion, SessionId};
use ebb_metaplane_protocol::command::ShardCommand;
use ebb_metaplane_protocol::shards::{FirstShardState, ShardCall, ShardReply, unexpected};
use ebb_metaplane_protocol::user_table::UserTable;
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The first shard holds a `Follow` request for this long if nothing changes (a long poll).
const FOLLOW_LONG_POLL_TIME: Duration = Duration::from_millis(500);
/// How often the first metadata shard checks for a newer cluster map while it holds a `Follow`
/// request.
const MAP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Pause before the next `Follow` request to the first metadata shard, after one has failed.
const FOLLOW_RETRY_PAUSE: Duration = Duration::from_millis(100);
/// After this time without a reply from the first shard, this shard stops writing to the bucket:
/// another cluster may own it.
const BUCKET_OWNERSHIP_INFO_AGE_MAX: Duration = Duration::from_secs(15);
/// How often a metadata shard asks the first shard which sessions have ended.
const ENDED_SESSION_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Service {
    /// Answers another shard's `Follow` request, as soon as the map or the user table is newer than
    /// that shard's, or after [`FOLLOW_LONG_POLL_TIME`].
    pub(super) async fn answer_follow_request(
        &self,
        have: MapVersion,
        table_version: u64,
    ) -> FsResult<FirstShardState> {
        let until = Instant::now() + FOLLOW_LONG_POLL_TIME;
        let is_newer = |r: ebb_namespace::Reader<'_>| -> FsResult<bool> {
            Ok(r.map_version()? > have || r.user_table_version()? > table_version)
        };
        while Instant::now() < until && !self.voter.peek(|_, r| is_newer(r)).map_err(fs_error)?? {
            tokio::time::sleep(MAP_POLL_INTERVAL).await;
        }
        let read = self.voter.read(|_, r| -> FsResult<_> { Ok((r.map()?, r.counts()?)) });
        let (map, counts) = read.await.map_err(fs_error)??;
        let present = self.user_table()?;
        Ok(FirstShardState {
            user_table: (present.version > table_version).then(|| Arc::unwrap_or_clone(present)),
            incarnation: map.incarnation,
            map: (map.version > have).then_some(map),
            owns_bucket: self.objects.owns_bucket(),
            is_dirty_space_short: self.nodes.liveness.is_under_pressure(),
            is_memory_short: self.flusher.is_memory_short(),
            nodes: (counts.desired_nodes, counts.wake_nodes),
        })
    }

    async fn send_follow_request(&self, have: MapVersion) -> FsResult<FirstShardState> {
        let table_version = self.voter.peek(|_, r| r.user_table_version()).map_err(fs_error)??;
        match self.ask_shard(0, ShardCall::Follow(have, table_version)).await? {
            ShardReply::FirstShardState(followed) => Ok(*followed),
            other => unexpected(&other),
        }
    }

    async fn copy_user_table(&self, table: Option<UserTable>) -> FsResult<()> {
        if let Some(table) = table.map(Box::new) {
            self.submit_internal(Command::SetUserTable { user_table: table, after: None }).await?;
            self.wakes.user_table.notify_one();
        }
        Ok(())
    }

    /// Formats the state of a new shard with the first shard's settings.
    pub(crate) async fn format_shard(&self) -> FsResult<()> {
        let FirstShardState { map, user_table: table, incarnation, nodes, .. } =
            self.send_follow_request(MapVersion(0)).await?;
        let Some(map) = map else { return Err(ebb_namespace::again("no map in metadata shard 0")) };
        // Registers this Raft group as the owner of this shard number. That fails if another Raft
        // group has already registered, because its servers were configured with other initial
        // voters.
        self.ask_shard(0, ShardCall::RegisterShard(self.shard.own, self.voter.raft_group_name()))
            .await?;
        self.submit_internal(Command::Shard(ShardCommand::SetShardIdentity(self.shard))).await?;
        self.copy_user_table(table).await?;
        let format = Command::Format {
            cluster: self.cluster,
            pg_count: map.pg_count().per_pool(),
            incarnation,
            lists_root_from_s3: true,
            access: self.objects.root_access_settings(),
        };
        self.submit_internal(format).await?;
        let follow = ShardCommand::CopyClusterState { map: Some(map), nodes };
        self.submit_internal(Command::Shard(follow)).await.map(drop)
    }

    /// The leader's loop that keeps copying the cluster map, the user table and the bucket's
    /// ownership from the first metadata shard.
    pub(crate) async fn run_first_shard_sync(self: &Arc<Self>, stop: StopSignal) {
        let mut heard = Instant::now();
        while !stop.is_set() {
            match self.sync_with_first_shard().await {
                Ok(()) => {
                    heard = Instant::now();
                    continue;
                }
                Err(e) => tracing::debug!(error = %e, "the first metadata shard doesn't reply"),
            }
            if heard.elapsed() > BUCKET_OWNERSHIP_INFO_AGE_MAX {
                self.objects.bucket_owned_in_term.store(0, Ordering::Release);
            }
            if stop.sleep(FOLLOW_RETRY_PAUSE).await {
                return;
            }
        }
    }

    /// Sends one `Follow` request to the first shard, and applies the reply.
    async fn sync_with_first_shard(&self) -> FsResult<()> {
        let read = self.voter.peek(|_, r| -> FsResult<_> {
            let counts = r.counts()?;
            Ok((r.map_version()?, r.map()?.incarnation, (counts.desired_nodes, counts.wake_nodes)))
        });
        let (version, incarnation, known) = read.map_err(fs_error)??;
        let asked = Instant::now();
        let FirstShardState {
            map,
            user_table: table,
            nodes,
            is_dirty_space_short,
            is_memory_short,
            owns_bucket,
            ..
        } = match self.send_follow_request(version).await? {
            followed if followed.incarnation == incarnation => followed,
            other => {
                // This metadata shard's state belongs to another incarnation of the cluster, so the
                // shard must not write to the bucket.
                self.objects.bucket_owned_in_term.store(0, Ordering::Release);
                return Err(FsError::Io(format!(
                    "this shard's state is of incarnation {incarnation}, but the cluster has incarnation {}",
                    other.incarnation
                )));
            }
        };
        self.copy_user_table(table).await?;
        self.access.record_user_table_fetch(asked);
        if map.is_some() || nodes != known {
            self.submit_internal(Command::Shard(ShardCommand::CopyClusterState { map, nodes }))
                .await?;
            // The cluster map may have new primaries, so this wakes the loops whose calls to the
            // old primaries failed.
            self.wakes.notices_pending.notify_one();
            self.wakes.flush_due.notify_one();
        }
        self.nodes.liveness.record_pressure(is_dirty_space_short, is_memory_short);
        if is_dirty_space_short {
            self.wakes.flush_due.notify_one();
        }
        let term = self.voter.leading_term().filter(|_| owns_bucket).unwrap_or(0);
        if self.objects.bucket_owned_in_term.swap(term, Ordering::AcqRel) != term {
            self.wakes.command_applied.notify_one();
            self.wakes.flush_due.notify_one();
        }
        Ok(())
    }

    /// Waits until this metadata shard has the cluster map version `wanted` or a newer one. Fails
    /// with `Again` after two seconds.
    pub(super) async fn wait_for_map(&self, wanted: MapVersion) -> FsResult<()> {
        let until = Instant::now() + FOLLOW_LONG_POLL_TIME * 4;
        while self.voter.peek(|_, r| r.map_version()).map_err(fs_error)?? < wanted {
            if Instant::now() > until {
                return Err(ebb_namespace::again("a metadata shard's map is old"));
            }
            tokio::time::sleep(MAP_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// The leader's loop that ends sessions in this metadata shard after they have ended in the
    /// first shard.
    pub(crate) async fn run_session_sync(self: &Arc<Self>, stop: StopSignal) {
        while !stop.sleep(ENDED_SESSION_POLL_INTERVAL).await {
            if let Err(e) = self.mirror_ended_sessions().await {
                tracing::debug!(error = %e, "asking for ended sessions failed");
            }
        }
    }

    async fn mirror_ended_sessions(&self) -> FsResult<()> {
        let known = self.voter.peek(|_, r| r.sessions()).map_err(fs_error)??;
        let known: Vec<SessionId> = known.into_iter().map(|s| s.0).collect();
        if known.is_empty() {
            return Ok(());
        }
        match self.ask_shard(0, ShardCall::Ended(known)).await? {
            ShardReply::Sessions(ended) if ended.is_empty() => Ok(()),
            ShardReply::Sessions(ended) => self.end_sessions(ended).await,
            other => unexpected(&other),
        }
    }
}
