//! Runs `ebb fsck` of the namespace on the leader. A check reads a snapshot of the state while
//! other work continues, and the caller fetches the findings as they appear. Repairs are ordinary
//! Raft commands.
//!
//! A check's resources are bounded (I9):
//! - Only one check runs at a time.
//! - If too many findings wait to be fetched, further findings are counted but not stored.
//! - A check ends when no client polls it any more.

use crate::base::ShardContext;
use crate::nodes::DataNodeManager;
use ebb_dataplane_protocol::control::{ControlReply, ControlRequest};
use ebb_dataplane_protocol::{CoreRef, InodeId, PgId};
use ebb_metaplane_protocol::check::{
    FINDINGS_PER_CALL_MAX, FsckFinding, FsckProgress, StrayDirtyData, StrayDirtyDataReport,
};
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{FsError, FsResult};
use ebb_namespace::{NamespaceChecker, StateReader};
use ebb_rpc::Mutex;
use ebb_rpc::awake::Instant;
use ebb_voter::raft::kv::PointInTimeStateView;
use futures::StreamExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Maximum number of `ebb fsck` findings that are kept until the client fetches them. Further
/// findings are only counted.
const BUFFERED_FSCK_FINDINGS_MAX: usize = 10 * FINDINGS_PER_CALL_MAX;
/// A consistency check (`ebb fsck`) is cancelled if no client polls it for this long.
const FSCK_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the leader holds a client's poll of `ebb fsck`, in case the consistency check finishes
/// meanwhile.
const FSCK_POLL_WAIT_MAX: Duration = Duration::from_secs(1);
/// Maximum number of concurrent calls in which `ebb fsck` asks data node cores for a placement
/// group's dirty inodes.
const CONCURRENT_PG_STATUS_CALLS_MAX: usize = 64;
const PG_STATUS_CALL_TIMEOUT: Duration = Duration::from_secs(5);

struct FsckRun {
    run_id: u64,
    state: Mutex<FsckState>,
    finished: Notify,
}

struct FsckState {
    progress: FsckProgress,
    last_polled_at: Instant,
    error_text: Option<String>,
}

impl FsckRun {
    fn is_over(&self) -> bool {
        let state = self.state.lock();
        state.progress.is_done || state.last_polled_at.elapsed() > FSCK_IDLE_TIMEOUT
    }

    /// Checks the whole snapshot. Stops early after an error, or if no client has polled for
    /// `FSCK_IDLE_TIMEOUT`. Blocks on disk.
    fn check_snapshot(&self, frozen_state: &PointInTimeStateView) {
        let view = frozen_state.reader();
        let (mut check, mut found) = (NamespaceChecker::new(), Vec::new());
        loop {
            let step =
                check.check_next_page(StateReader(&view), &mut |f: FsckFinding| found.push(f));
            let step = match (step, view.take_storage_error()) {
                (Ok(more), Ok(())) => Ok(more),
                (Err(e), _) => Err(e.to_string()),
                (_, Err(e)) => Err(e.to_string()),
            };
            let mut state = self.state.lock();
            let capacity = BUFFERED_FSCK_FINDINGS_MAX
                .saturating_sub(state.progress.findings.len())
                .min(found.len());
            state.progress.omitted_finding_count += (found.len() - capacity) as u64;
            state.progress.findings.extend(found.drain(..).take(capacity));
            state.progress.scan_counts = check.checked_counts();
            let over = match step {
                Ok(more) => !more,
                Err(why) => {
                    state.error_text = Some(why);
                    true
                }
            };
            state.progress.is_done |= over;
            drop(state);
            if over || self.is_over() {
                self.finished.notify_waiters();
                return;
            }
        }
    }
}

/// Checks the namespace of one metadata shard, and compares it with the data nodes.
pub(crate) struct Fsck {
    context: Arc<ShardContext>,
    nodes: Arc<DataNodeManager>,
    /// The running check, or the last one.
    latest_run: Mutex<Option<Arc<FsckRun>>>,
}

impl Fsck {
    pub(crate) fn new(context: &Arc<ShardContext>, nodes: &Arc<DataNodeManager>) -> Self {
        Self {
            context: Arc::clone(context),
            nodes: Arc::clone(nodes),
            latest_run: Mutex::default(),
        }
    }

    /// Starts a consistency check (`ebb fsck`) if `fsck_number` is `None`. Otherwise polls the
    /// running check with that number. Returns the check's progress, and the findings that the
    /// caller hasn't fetched yet.
    pub(crate) async fn start_or_poll_fsck(
        &self,
        fsck_number: Option<u64>,
    ) -> FsResult<FsckProgress> {
        let running = match fsck_number {
            None => self.start_fsck().await?,
            Some(number) => {
                let running = self.latest_run.lock().clone().filter(|r| r.run_id == number);
                running.ok_or_else(|| {
                    FsError::Invalid(
                        "this check ended (new leader, or a timeout): start again".into(),
                    )
                })?
            }
        };
        let finished = running.finished.notified();
        tokio::pin!(finished);
        finished.as_mut().enable();
        if !running.state.lock().progress.is_done {
            // Holds the reply for `FSCK_POLL_WAIT_MAX`, unless the consistency check finishes
            // earlier. So the client polls only about once a second.
            drop(tokio::time::timeout(FSCK_POLL_WAIT_MAX, finished).await);
        }
        let mut state = running.state.lock();
        state.last_polled_at = Instant::now();
        if let Some(why) = &state.error_text {
            return Err(FsError::Io(format!("the check failed: {why}")));
        }
        let rest = state.progress.findings.len().min(FINDINGS_PER_CALL_MAX);
        let rest = state.progress.findings.split_off(rest);
        let findings = std::mem::replace(&mut state.progress.findings, rest);
        let is_done = state.progress.is_done && state.progress.findings.is_empty();
        Ok(FsckProgress { findings, is_done, ..state.progress.clone_without_findings() })
    }

    async fn start_fsck(&self) -> FsResult<Arc<FsckRun>> {
        // This read is linearizable. So the snapshot that is taken right after it includes every
        // change that was acknowledged before this call.
        let inodes =
            self.context.voter.read(|r| r.namespace_status().map(|c| c.inode_count)).await??;
        let frozen_state = self.context.voter.point_in_time_view().await?;
        let mut current = self.latest_run.lock();
        if current.as_ref().is_some_and(|r| !r.is_over()) {
            return Err(FsError::Again {
                retry_after_ms: 1_000,
                why: "another check is running".into(),
            });
        }
        let run_id = current.as_ref().map_or(1, |r| r.run_id + 1);
        // Estimates the total for the progress display. An inode has about three records: the inode
        // itself, its directory entry, and the record that maps its S3 key to the inode.
        let progress = FsckProgress {
            check_id: run_id,
            estimated_total_records: inodes * 3,
            ..Default::default()
        };
        let state =
            Mutex::new(FsckState { progress, last_polled_at: Instant::now(), error_text: None });
        let running = Arc::new(FsckRun { run_id, state, finished: Notify::new() });
        *current = Some(Arc::clone(&running));
        let works = Arc::clone(&running);
        ebb_rpc::host::current()
            .spawn_blocking(Box::new(move || works.check_snapshot(&frozen_state)));
        Ok(running)
    }

    /// Finds stray dirty data: a data node has dirty data of an inode, but the namespace doesn't
    /// list the inode as dirty in that placement group. Such data violates invariant I2.
    pub(crate) async fn find_dirty_data_of_clean_inodes(&self) -> FsResult<StrayDirtyDataReport> {
        let map = self.context.voter.read(|r| self.context.cluster_map_in(r)).await??;
        let mut held: Vec<(CoreRef, PgId)> = Vec::new();
        for (pg, entry) in map.pgs_in_use() {
            held.extend(entry.members.iter().map(|m| (*m, pg)));
        }
        let map = &map;
        let ask = |(core, pg): (CoreRef, PgId)| async move {
            let (cores, request) = (&self.nodes.core_connections, ControlRequest::PgStatus(pg));
            let call =
                cores.call(map, core, &request, PG_STATUS_CALL_TIMEOUT, ControlReply::into_pg);
            (core, pg, call.await)
        };
        let answers = futures::stream::iter(held.into_iter().map(ask));
        let mut answers = answers.buffer_unordered(CONCURRENT_PG_STATUS_CALLS_MAX);
        let mut found = StrayDirtyDataReport::default();
        while let Some((core, pg, answer)) = answers.next().await {
            let holding = match answer {
                Ok(holding) => holding,
                Err(e) => {
                    found.silent.push(e.to_string());
                    continue;
                }
            };
            found.compared += holding.dirty_inodes.len() as u64;
            // Read the namespace only now, after the data node has listed its dirty inodes. A file
            // is marked dirty in the namespace before any client may write it (I2). With the
            // opposite order, a file written between the two reads would be wrongly reported as
            // stray.
            let strays = self.context.read_state(|r| {
                let mut strays = Vec::new();
                for inode in holding.dirty_inodes {
                    if !r.may_pg_have_dirty_data(pg, inode)? {
                        let known = r.attr_and_is_incomplete(inode).is_ok();
                        strays.push(StrayDirtyData { core, pg, inode, known });
                    }
                }
                Ok(strays)
            })?;
            let stray_inodes: Vec<_> = strays.iter().map(|s| (s.pg, s.inode)).collect();
            let elsewhere = self.query_dirty_inodes_in_other_shards(&stray_inodes).await?;
            for (stray, (dirty, known)) in strays.into_iter().zip(elsewhere) {
                found.strays.extend(
                    (!dirty).then_some(StrayDirtyData { known: stray.known || known, ..stray }),
                );
            }
        }
        found.strays.sort();
        found.strays.truncate(FINDINGS_PER_CALL_MAX);
        found.silent.sort();
        found.silent.dedup();
        Ok(found)
    }

    /// Asks the other metadata shards about inodes that have dirty data on a data node. See
    /// [`ShardCall::Dirty`]. Returns two flags for each pair of placement group and inode:
    /// 1. Another shard lists the inode as possibly dirty in that placement group.
    /// 2. The inode exists in another shard.
    async fn query_dirty_inodes_in_other_shards(
        &self,
        pg_inode_pairs: &[(PgId, InodeId)],
    ) -> FsResult<Vec<(bool, bool)>> {
        let mut known = vec![(false, false); pg_inode_pairs.len()];
        if pg_inode_pairs.is_empty() {
            return Ok(known);
        }
        for reply in self
            .context
            .call_other_shard_leaders(&ShardCall::Dirty(pg_inode_pairs.to_vec()))
            .await?
        {
            for (known, (dirty, there)) in known.iter_mut().zip(reply.into_dirty()?) {
                *known = (known.0 || dirty, known.1 || there);
            }
        }
        Ok(known)
    }
}
