//! Frees space on full data nodes by *spilling* files: uploading them to temporary S3 keys
//! (PROTOCOL R89, I11). This applies to files that a normal flush never uploads: temporary files of
//! jobs, and unlinked files that are still open. It also applies to files that must wait for others
//! (R280), so that the order in the bucket keeps no node full, and none from leaving.
//!
//! After a spill the file's data is clean, so nodes may evict the data and fetch it again. The
//! temporary object is deleted with its file.
//!
//! `group_moves` also spills these files, before a placement group loses its last data node.

use super::Flusher;
use super::flusher::FLUSH_BATCH_INODES_MAX;
use super::order::{Order, OrderCheck, Turn};
use super::result::FlushResult;
use crate::base::StopSignal;
use ebb_dataplane_protocol::control::CoreStats;
use ebb_dataplane_protocol::{CoreRef, InodeId};
use ebb_metaplane_protocol::FsResult;
use ebb_namespace::ChangeId;
use ebb_rpc::awake::Instant;
use futures::future::join_all;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// When a data node's device is this full of dirty data, in thousandths, the leader frees space by
/// uploading temporary files to S3, and clients stage no more files. The value lies between two
/// other thresholds. Autoscaling adds nodes at 80%, and writes to temporary files below `.ebb/jobs`
/// wait at 90% (R90).
const SPILL_START_SPACE_PRESSURE_PERMILLE: u16 = 850;
/// A data node that keeps its data in RAM is low on space when any of its threads has filled this
/// many thousandths of its memory with dirty data. New files then go to nodes with devices. Files
/// that are already in RAM may still grow.
const MEMORY_NODE_LOW_SPACE_USED_PERMILLE: u16 = 500;
/// The leader frees space on a full data node by uploading temporary files (those below
/// `.ebb/jobs`) to S3. It aims to reduce the dirty data to this many thousandths of the device's
/// capacity.
const SPILL_TARGET_SPACE_PRESSURE_PERMILLE: u16 = 700;
/// Limit on the bytes of temporary files that are moved to S3 from one full data node core, before
/// the leader checks the fill level of all cores again. The leader chooses whole placement groups,
/// so the last one can exceed the limit.
const S3_SPILL_BYTES_PER_ITERATION_MAX: u64 = 1 << 30;
/// How long the leader waits before it moves temporary files from a full data node to S3. The delay
/// gives autoscaling time to add data nodes instead.
const AUTOSCALE_WAIT_BEFORE_S3_SPILL: Duration = Duration::from_secs(10);
/// If temporary files were moved from full data nodes to S3 within this time, the next move starts
/// at once. It doesn't wait [`AUTOSCALE_WAIT_BEFORE_S3_SPILL`] for new nodes again.
const REPEAT_SPILL_WITHOUT_WAIT_WINDOW: Duration = Duration::from_secs(60);
/// Pause between two checks of how full of dirty data the data nodes are.
const SPACE_PRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Flusher {
    /// The leader's loop that frees space on data nodes that are nearly full of dirty data. A
    /// normal flush skips the files below `.ebb/jobs`, and unlinked files that are still open. This
    /// loop uploads those files to temporary S3 keys.
    pub(crate) async fn run_temporary_file_spill_loop(&self, stop: StopSignal) {
        if self.config.bucket.read_only {
            return;
        }
        let (mut full_since, mut spilled) = (None, None::<Instant>);
        while !stop.is_stopped_after_sleep(SPACE_PRESSURE_POLL_INTERVAL).await {
            let full = self
                .node_manager
                .liveness
                .cores_with_space_pressure_at_least(SPILL_START_SPACE_PRESSURE_PERMILLE, spilled);
            if full.is_empty() {
                full_since = None;
                continue;
            }
            let is_new = full_since.get_or_insert_with(Instant::now).elapsed()
                < AUTOSCALE_WAIT_BEFORE_S3_SPILL
                && spilled.is_none_or(|at| at.elapsed() >= REPEAT_SPILL_WITHOUT_WAIT_WINDOW);
            // Give autoscaling time to add data nodes before moving files to S3. Don't wait if a
            // full node keeps its data in RAM, because autoscaling never adds nodes of that kind.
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

    /// Whether the data nodes that keep their data in RAM are low on space. New temporary files
    /// that have asked for low latency then go to nodes with devices instead.
    pub(crate) fn is_memory_node_space_low(&self) -> bool {
        let pressed = self
            .node_manager
            .liveness
            .cores_with_space_pressure_at_least(MEMORY_NODE_LOW_SPACE_USED_PERMILLE, None);
        self.node_manager.liveness.is_memory_node_space_reported_low()
            || !pressed.is_empty() && self.is_any_core_memory_backed(&pressed)
    }

    /// Whether a write might have to wait (R254): a node is silent or nearly full of dirty data, or
    /// it is half full and flushes don't free it.
    pub(crate) fn may_writes_wait(&self) -> bool {
        let liveness = &self.node_manager.liveness;
        self.may_node_be_silent()
            || liveness.has_device_filled_to(SPILL_START_SPACE_PRESSURE_PERMILLE)
            || liveness.has_space_pressure() && self.do_flushes_fail_or_stall()
    }

    /// Whether a node with placement groups is silent. Only the first metadata shard hears the
    /// nodes. The others learn that writes may wait, but not why.
    pub(crate) fn may_node_be_silent(&self) -> bool {
        let liveness = &self.node_manager.liveness;
        let has_groups =
            |node| self.cluster_map().is_ok_and(|map| map.pgs_of_node(node).next().is_some());
        liveness.are_writes_reported_to_wait()
            || liveness.silent_nodes().into_iter().any(has_groups)
    }

    fn is_any_core_memory_backed(&self, cores: &[(CoreRef, CoreStats)]) -> bool {
        self.cluster_map()
            .is_ok_and(|map| cores.iter().any(|(core, _)| map.is_memory_node(core.node)))
    }

    fn is_autoscale_enabled(&self) -> bool {
        let counts = self.voter.read_local_state(|r| r.namespace_status());
        matches!(counts, Ok(Ok(c)) if c.autoscale_limits.is_some_and(|sizing| !sizing.dry_run))
    }

    /// Frees space on a data node core that is nearly full of dirty data. Uploads files that a
    /// normal flush skips, namely unlinked files and those below `.ebb/jobs`, to temporary S3 keys.
    /// Begins with the core's placement groups that have the most dirty data.
    async fn spill_dirty_files_of_core(&self, core: CoreRef, stats: &CoreStats) -> FsResult<()> {
        let map = self.cluster_map()?;
        let mut groups = Vec::new();
        for (pg, _) in map.pgs_in_use().filter(|(_, group)| group.members.contains(&core)) {
            groups.push(self.node_manager.query_pg_dirty_state(&map, core, pg).await?);
        }
        groups.sort_by_key(|group| Reverse(group.dirty_bytes));
        let stays = stats.dirty_bytes / u64::from(stats.pressure_permille)
            * u64::from(SPILL_TARGET_SPACE_PRESSURE_PERMILLE);
        let dirty: u64 = groups.iter().map(|group| group.dirty_bytes).sum();
        let mut surplus = dirty.saturating_sub(stays).min(S3_SPILL_BYTES_PER_ITERATION_MAX);
        let mut inodes = BTreeSet::new();
        for group in groups {
            if surplus == 0 {
                break;
            }
            surplus = surplus.saturating_sub(group.dirty_bytes);
            inodes.extend(group.dirty_inodes);
        }
        for batch in Vec::from_iter(inodes).chunks(FLUSH_BATCH_INODES_MAX) {
            if self.spill_in_all_shards_counting_failures(batch.to_vec()).await > 0 {
                return Err(ebb_namespace::retry_later_error("S3 did not take all files"));
            }
        }
        Ok(())
    }

    /// Uploads unlinked files and files below `.ebb/jobs` to temporary S3 keys, so that data nodes
    /// can drop their data. Does the same for files that wait for their turn (R280). Returns the
    /// number of failures.
    ///
    /// Skips all other files, because a normal flush stores them under their paths. Also skips
    /// inodes that are in another metadata shard.
    pub(crate) async fn spill_in_shard_counting_failures(
        &self,
        mut inodes: Vec<InodeId>,
    ) -> FsResult<u64> {
        self.voter.read_local_state(|r| {
            let mut check = OrderCheck::new(self, r, false);
            inodes.retain(|&inode| {
                let has_data =
                    || r.unflushed_change(inode).ok().flatten().is_some_and(|c| !c.is_whole_in_s3);
                let turn = check.turn_of(&ChangeId::Store(inode), Order::Pull);
                r.s3_key_of_inode_id(inode) == Ok(None)
                    || matches!(turn, Turn::After(_)) && has_data()
            })
        })?;
        let results = self.flush_batch(inodes, Order::Spill).await;
        self.record_flush_results(&results);
        let mut failed = 0;
        for (_, result) in results {
            match result {
                FlushResult::Done(bytes) => {
                    self.event_counters.bytes_spilled_to_s3.fetch_add(bytes, Ordering::Relaxed);
                }
                FlushResult::Failed(..) | FlushResult::Refused(_) | FlushResult::Blocked(_) => {
                    failed += 1
                }
                FlushResult::Skipped | FlushResult::Waits(_) => {}
            }
        }
        Ok(failed)
    }
}
