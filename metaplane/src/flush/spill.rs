//! Spills files that have no S3 key to the bucket when their data nodes are full (PROTOCOL R89,
//! I11). These are the files of jobs, and unlinked files that are still open.
//!
//! A spill is a flush to a temporary key. Afterwards the file's data is clean, so nodes may drop
//! the data and fetch it again. The object is deleted with its file. `group_moves` spills, too, if
//! a placement group is to have no data node.

use super::Flusher;
use super::flusher::{FLUSH_BATCH_INODES_MAX, FlushResult};
use crate::base::{StopSignal, fs_error};
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::{CoreRef, InodeId};
use ebb_metaplane_protocol::FsResult;
use ebb_rpc::awake::Instant;
use futures::future::join_all;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A core's files are spilled to S3 when dirty data fills this many thousandths of the core's
/// capacity. Automatic sizing adds nodes at 800, and writes of jobs wait at 900 (R90).
const SPILL_START_PRESSURE_PERMILLE: u16 = 850;
/// When dirty data fills this many thousandths of a core that stores in memory, new files go to
/// nodes with devices. Files that are already in memory may still grow.
const MEMORY_NODE_LOW_SPACE_PERMILLE: u16 = 500;
/// A spill aims to lower a core's dirty data to this many thousandths of the core's capacity.
const SPILL_TARGET_PRESSURE_PERMILLE: u16 = 700;
/// Maximum number of bytes that one core spills to S3 before the leader checks all cores again.
const SPILL_BYTES_PER_PASS_MAX: u64 = 1 << 30;
/// How long the first spill to S3 is delayed, so that automatic sizing can add data nodes instead.
const SPILL_DELAY_FOR_AUTOSCALE: Duration = Duration::from_secs(10);
/// A spill within this time after the last one begins without the wait of [`SPILL_DELAY_FOR_AUTOSCALE`].
const RECENT_SPILL_AGE_MAX: Duration = Duration::from_secs(60);
/// Pause between two checks of how full of dirty data the data nodes are.
const SPACE_PRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Flusher {
    /// The leader's loop that frees space on full cores, by writing files without an S3 key to
    /// temporary objects.
    pub(crate) async fn run_spill_to_s3_loop(&self, stop: StopSignal) {
        if self.config.bucket.read_only {
            return;
        }
        let (mut full_since, mut spilled) = (None, None::<Instant>);
        while !stop.sleep_and_check_stop(SPACE_PRESSURE_POLL_INTERVAL).await {
            let full = self
                .nodes
                .liveness
                .cores_with_space_pressure_at_least(SPILL_START_PRESSURE_PERMILLE, spilled);
            if full.is_empty() {
                full_since = None;
                continue;
            }
            let is_new = full_since.get_or_insert_with(Instant::now).elapsed()
                < SPILL_DELAY_FOR_AUTOSCALE
                && spilled.is_none_or(|at| at.elapsed() >= RECENT_SPILL_AGE_MAX);
            // Waits for automatic sizing to add data nodes. That doesn't help a full node that
            // stores in memory, because automatic sizing adds no such nodes.
            if is_new && self.is_autoscale_enabled() && !self.is_any_core_memory_backed(&full) {
                continue;
            }
            let results = join_all(
                full.iter().map(|(core, stats)| self.spill_dirty_files_of_core(*core, stats)),
            );
            for error in results.await.into_iter().filter_map(Result::err) {
                tracing::debug!(%error, "a spill failed; retrying");
            }
            spilled = Some(Instant::now());
        }
    }

    /// Whether the data nodes that store in memory are short of space. New files of
    /// latency-sensitive jobs then go to nodes with devices.
    pub(crate) fn is_memory_node_space_low(&self) -> bool {
        let pressed = self
            .nodes
            .liveness
            .cores_with_space_pressure_at_least(MEMORY_NODE_LOW_SPACE_PERMILLE, None);
        self.nodes.liveness.is_memory_node_space_reported_low()
            || !pressed.is_empty() && self.is_any_core_memory_backed(&pressed)
    }

    fn is_any_core_memory_backed(&self, cores: &[(CoreRef, CoreStats)]) -> bool {
        self.cluster_map()
            .is_ok_and(|map| cores.iter().any(|(core, _)| map.is_memory_node(core.node)))
    }

    fn is_autoscale_enabled(&self) -> bool {
        let counts = self.voter.read_local_state(|_, r| r.namespace_status());
        matches!(counts, Ok(Ok(c)) if c.autoscale_limits.is_some_and(|sizing| !sizing.dry_run))
    }

    /// Spills files of a full core to temporary S3 objects, beginning with the placement groups
    /// that have the most dirty data.
    async fn spill_dirty_files_of_core(&self, core: CoreRef, stats: &CoreStats) -> FsResult<()> {
        let map = self.cluster_map()?;
        let mut groups = Vec::new();
        for (pg, _) in map.pgs_in_use().filter(|(_, group)| group.members.contains(&core)) {
            groups.push(self.nodes.query_pg_dirty_state(&map, core, pg).await?);
        }
        groups.sort_by_key(|group| Reverse(group.dirty_bytes));
        let stays = stats.dirty_bytes / u64::from(stats.pressure_permille)
            * u64::from(SPILL_TARGET_PRESSURE_PERMILLE);
        let dirty: u64 = groups.iter().map(|group| group.dirty_bytes).sum();
        let mut surplus = dirty.saturating_sub(stays).min(SPILL_BYTES_PER_PASS_MAX);
        let mut inodes = BTreeSet::new();
        for group in groups {
            if surplus == 0 {
                break;
            }
            surplus = surplus.saturating_sub(group.dirty_bytes);
            inodes.extend(group.dirty_inodes);
        }
        for batch in Vec::from_iter(inodes).chunks(FLUSH_BATCH_INODES_MAX) {
            if self.spill_files_and_count_failures(batch.to_vec()).await > 0 {
                return Err(ebb_namespace::retry_later_error("S3 did not take all files"));
            }
        }
        Ok(())
    }

    /// Writes to temporary S3 objects those of the inodes that are in this metadata shard and have
    /// no S3 key. Returns the number of inodes that failed.
    pub(crate) async fn spill_here_and_count_failures(
        &self,
        mut inodes: Vec<InodeId>,
    ) -> FsResult<u64> {
        let read = self.voter.read_local_state(|_, r| {
            inodes.retain(|inode| r.s3_key_of_inode_id(*inode) == Ok(None))
        });
        read.map_err(fs_error)?;
        let results = self.flush_batch(inodes, true).await;
        self.record_flush_results(&results);
        let mut failed = 0;
        for (_, result) in results {
            match result {
                FlushResult::Done(bytes) => {
                    self.event_counters.bytes_spilled_to_s3.fetch_add(bytes, Ordering::Relaxed);
                }
                FlushResult::Failed(_) | FlushResult::Refused(_) | FlushResult::Blocked(_) => {
                    failed += 1
                }
                FlushResult::Skipped => {}
            }
        }
        Ok(failed)
    }
}
