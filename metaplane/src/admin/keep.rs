//! Holds the data of kept paths in the data nodes' caches (`ebb warm --keep`).
//!
//! The user table lists the paths. The leader of each metadata shard has a task for each of its
//! paths, which repeats a run of `warm.rs`. That run has the primaries mark what they fetch
//! (`dataplane/src/core/keep.rs`).
//!
//! **R287 Kept data is evicted last, and comes back by itself.** Only the cluster's key keeps a
//! path. A run begins after a request, an election, an eviction, a node's restart, each change of a
//! placement group, and each hour; sooner after a failure. It starts no node, and unless it was
//! requested, it waits for a node that restarts. A core marks a stripe before it fetches it, and
//! refuses both if marks would take more than half of the core. Sizing counts the kept bytes, and
//! removes no node while a run counts them. *Prevents*: A scan evicts a model. Too much kept data
//! evicts itself, and is fetched again each hour. A rolling restart fetches all of it. A new leader
//! lets the cluster go to zero.
//! *Checked by*: `tests/scripted/tests/it/operations/kept.rs`.

use super::warm::Warmer;
use super::warm_runs::WarmRun;
use crate::base::{ShardContext, StopSignal};
use crate::clients::lookups::Lookups;
use ebb_dataplane_protocol::{InodeId, NodeState, UserId};
use ebb_metaplane_protocol::bill::BillLine;
use ebb_metaplane_protocol::keep::{KeptPath, KeptStatus};
use ebb_metaplane_protocol::shards::{ShardStats, shard_of_s3_key};
use ebb_metaplane_protocol::user_table::{UserTable, is_path_within};
use ebb_metaplane_protocol::warm::WarmProgress;
use ebb_metaplane_protocol::{Command, FileKind, FsError, FsResult};
use ebb_rpc::Mutex;
use ebb_rpc::awake::Instant;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_util::sync::DropGuard;

/// How often the leader looks for changes of the kept paths, and of the placement groups.
const KEEP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a run that has succeeded.
const KEEP_RENEWAL_INTERVAL: Duration = Duration::from_secs(3_600);
/// The shortest pause after a run that has failed.
const KEEP_RETRY_DELAY_MIN: Duration = Duration::from_secs(60);
/// After a run that has failed, the pause is this many times as long as the run.
const KEEP_RETRY_DELAY_TO_RUN_RATIO: u32 = 10;
/// How long a run waits for a stopped node, which may return with its cache (R285).
const NODE_RESTART_WAIT_MAX: Duration = Duration::from_secs(300);
/// Maximum number of runs for kept paths at a time. All runs share the cores equally, so an
/// ordinary `ebb warm` gets at least a fifth.
const KEPT_RUNS_MAX: usize = 4;
/// Maximum number of kept paths with a warning in the status.
const KEPT_WARNINGS_MAX: usize = 10;

/// What the cores' marks depend on. After a change, each kept path needs a new run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct MarkConditions {
    /// The sum of all groups' epochs. It rises with each move.
    epoch_sum: u64,
    /// The boot ids of all nodes, combined. A restart ends a node's marks, but may change no epoch.
    boot_ids: u128,
    /// How often an operator or a user has evicted kept data.
    eviction_count: u64,
    has_all_primaries: bool,
    last_removal: u64,
}

/// The task of one kept path, which ends when this is dropped.
struct KeepTask {
    requested_at: u64,
    /// The run that the status shows, with the conditions and the time at its start.
    shown: watch::Receiver<(MarkConditions, WarmRun, Option<Instant>)>,
    _stop: DropGuard,
}

/// Runs the tasks of this metadata shard's kept paths.
pub(crate) struct Keeper {
    context: Arc<ShardContext>,
    lookups: Arc<Lookups>,
    warmer: Arc<Warmer>,
    tasks: Mutex<BTreeMap<String, KeepTask>>,
    run_permits: Semaphore,
    eviction_count: AtomicU64,
}

impl Keeper {
    pub(super) fn new(
        context: &Arc<ShardContext>,
        lookups: &Arc<Lookups>,
        warmer: &Arc<Warmer>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            lookups: Arc::clone(lookups),
            warmer: Arc::clone(warmer),
            tasks: Mutex::default(),
            eviction_count: AtomicU64::new(0),
            run_permits: Semaphore::new(KEPT_RUNS_MAX),
        }
    }

    /// A read-only cluster has the table of the cluster that writes, and doesn't keep its paths.
    fn kept_paths<'a>(&self, table: &'a UserTable) -> &'a [KeptPath] {
        if self.context.config.bucket.read_only { &[] } else { &table.kept_paths }
    }

    fn present_conditions(&self) -> FsResult<MarkConditions> {
        let map = self.context.cluster_map()?;
        let boot_ids = self.context.read_state(|r| {
            map.nodes
                .iter()
                .try_fold(0, |all, node| Ok(all ^ r.node_boot_id(node.id)?.unwrap_or(0)))
        })?;
        Ok(MarkConditions {
            boot_ids,
            eviction_count: self.eviction_count.load(Relaxed),
            epoch_sum: map.pgs.iter().map(|pg| pg.epoch.0).sum(),
            has_all_primaries: map.pgs_in_use().all(|(_, pg)| pg.primary().is_some()),
            last_removal: self.context.user_table()?.last_kept_path_removal,
        })
    }

    /// Records that the subtree of `root` was evicted. Kept data in it is fetched again.
    pub(crate) fn record_eviction(&self, root: InodeId) {
        let path = self.context.path_text(root);
        let path = path.trim_start_matches('/');
        let overlaps = |kept: &String| is_path_within(kept, path) || is_path_within(path, kept);
        if self.tasks.lock().keys().any(overlaps) {
            self.eviction_count.fetch_add(1, Relaxed);
        }
    }

    /// The leader's loop that starts and ends the tasks, and bills the kept bytes.
    pub(crate) async fn run_keep_loop(self: &Arc<Self>, stop: StopSignal) {
        let billing_interval = Duration::from_millis(self.context.config.timings.usage_scan_ms);
        let settled = watch::Sender::new(self.present_conditions().unwrap_or_default());
        let (mut previous, mut billed_at) = (*settled.borrow(), Instant::now());
        let version_at_election = self.context.user_table().map_or(0, |table| table.version);
        while !stop.is_stopped_after_sleep(KEEP_POLL_INTERVAL).await {
            let (Ok(table), Ok(present)) = (self.context.user_table(), self.present_conditions())
            else {
                continue;
            };
            // Groups move one after another. The runs wait for the end of that.
            if std::mem::replace(&mut previous, present) == present {
                settled.send_if_modified(|known| std::mem::replace(known, present) != present);
            }
            self.update_tasks(&table, version_at_election, &settled, &stop);
            if billed_at.elapsed() >= billing_interval {
                let elapsed = std::mem::replace(&mut billed_at, Instant::now()).elapsed();
                if let Err(error) = self.bill_kept_bytes(&table, elapsed).await {
                    tracing::debug!(%error, "billing the kept data failed");
                }
            }
        }
        self.tasks.lock().clear();
    }

    fn update_tasks(
        self: &Arc<Self>,
        table: &UserTable,
        version_at_election: u64,
        settled: &watch::Sender<MarkConditions>,
        stop: &StopSignal,
    ) {
        let (mut tasks, shard) = (self.tasks.lock(), self.context.shard);
        let mut old_tasks = std::mem::take(&mut *tasks);
        // Each shard has a part of the root directory.
        let is_here = |kept: &&KeptPath| {
            kept.path.is_empty() || shard_of_s3_key(&kept.path, shard.shard_count) == shard.index
        };
        for KeptPath { path, requested_at } in self.kept_paths(table).iter().filter(is_here) {
            let old = old_tasks.remove(path).filter(|task| task.requested_at == *requested_at);
            let task = old.unwrap_or_else(|| {
                let (show, shown) = watch::channel(Default::default());
                let is_requested = *requested_at > version_at_election;
                let work = Arc::clone(self).keep_path(
                    path.clone(),
                    is_requested,
                    settled.subscribe(),
                    show,
                );
                let token = stop.0.child_token();
                tokio::spawn(token.clone().run_until_cancelled_owned(work));
                KeepTask { requested_at: *requested_at, shown, _stop: token.drop_guard() }
            });
            tasks.insert(path.clone(), task);
        }
    }

    async fn keep_path(
        self: Arc<Self>,
        path: String,
        mut is_requested: bool,
        mut settled: watch::Receiver<MarkConditions>,
        show: watch::Sender<(MarkConditions, WarmRun, Option<Instant>)>,
    ) {
        let mut known_bytes = 0;
        loop {
            if !is_requested {
                self.wait_for_restarts(&mut settled).await;
            }
            let conditions_when_queued = *settled.borrow();
            let permit = self.run_permits.acquire().await;
            let (conditions, run) = (*settled.borrow_and_update(), WarmRun::default());
            // The next node of a rolling restart may have stopped meanwhile.
            if !std::mem::take(&mut is_requested) && conditions != conditions_when_queued {
                continue;
            }
            // During a mere renewal, the status goes on showing the last result.
            let began = Instant::now();
            if show.borrow().0 != conditions {
                show.send_replace((conditions, run.clone(), Some(began)));
            }
            Box::pin(self.run_once(&path, &run, conditions.last_removal)).await;
            drop(permit);
            {
                // A walk that has failed, as while S3 is away, must not make the cluster shrink.
                let mut progress = run.progress();
                if !progress.is_listed {
                    progress.total_bytes = progress.total_bytes.max(known_bytes);
                }
                known_bytes = progress.total_bytes;
            }
            let pause = match run.progress().first_error {
                Some(_) => (began.elapsed() * KEEP_RETRY_DELAY_TO_RUN_RATIO)
                    .clamp(KEEP_RETRY_DELAY_MIN, KEEP_RENEWAL_INTERVAL),
                None => KEEP_RENEWAL_INTERVAL,
            };
            show.send_replace((conditions, run, Some(began)));
            if let Ok(Err(_loop_ended)) = timeout(pause, settled.changed()).await {
                return;
            }
        }
    }

    /// Waits while nodes restart. The time limit begins anew whenever groups have moved.
    async fn wait_for_restarts(&self, settled: &mut watch::Receiver<MarkConditions>) {
        while let Ok(map) = self.context.cluster_map()
            && map.nodes.iter().any(|node| node.state == NodeState::Leaving)
            && let Ok(Ok(())) = timeout(NODE_RESTART_WAIT_MAX, settled.changed()).await
        {}
    }

    async fn run_once(&self, path: &str, run: &WarmRun, last_removal: u64) {
        let root = match path {
            "" => Ok((InodeId::ROOT, FileKind::Directory)),
            _ => self.lookups.attr_at_path(path).await.map(|attr| (attr.inode, attr.kind)),
        };
        match root {
            Ok((_, FileKind::Symlink)) => {
                run.progress().is_listed = true;
                run.end(Some("it is a symbolic link: keep its target in its place".into()));
            }
            Ok((root, _)) => {
                self.warmer.run(root, run, Some(last_removal), None, async { Ok(()) }).await
            }
            Err(FsError::NotFound | FsError::NotDirectory) => {
                run.progress().is_listed = true;
                run.end(Some(format!("it doesn't exist: `ebb warm --no-keep /{path}` forgets it")));
            }
            Err(error) => run.end(Some(error.to_string())),
        }
    }

    /// Adds the bytes that were kept for `elapsed` to the bill. The owner of the path's volume gets
    /// the line, because the same owner pays for these bytes as cached ones (R124).
    async fn bill_kept_bytes(&self, table: &UserTable, elapsed: Duration) -> FsResult<()> {
        let line = |kept: KeptStatus| {
            let volume = table.volumes.iter().find(|v| is_path_within(&kept.path, &v.path));
            let owner = volume.map_or(UserId::OPERATOR, |volume| volume.owner);
            BillLine {
                owner,
                user: table.user_by_id(owner).map(|user| user.name.clone()).unwrap_or_default(),
                path: format!("/{}", kept.path),
                used: Default::default(),
                kept: u128::from(kept.progress.fetched_bytes) * elapsed.as_millis(),
            }
        };
        let mut lines = Vec::from_iter(self.statuses_in_this_shard()?.into_iter().map(line));
        lines.retain(|line| line.kept > 0);
        if !lines.is_empty() {
            self.context.submit_server_command(Command::BillKeptData(lines)).await?;
        }
        Ok(())
    }

    pub(crate) fn statuses_in_this_shard(&self) -> FsResult<Vec<KeptStatus>> {
        let present = self.present_conditions()?;
        let status = |(path, task): (&String, &KeepTask)| {
            let (conditions, run, began) = task.shown.borrow().clone();
            let mut progress = run.progress().clone();
            let lacks_nodes = progress.total_bytes > 0 && !present.has_all_primaries;
            progress.is_done &= conditions == present && !lacks_nodes;
            if conditions.eviction_count != present.eviction_count {
                // The next run counts what is left.
                progress.fetched_bytes = 0;
            }
            let age_ms = began.map_or(0, |at| at.elapsed().as_millis() as u64);
            KeptStatus { path: path.clone(), requested_at: task.requested_at, progress, age_ms }
        };
        Ok(self.tasks.lock().iter().map(status).collect())
    }

    /// Returns the status of all kept paths, sorted. `others` has the other shards' reports.
    pub(crate) fn statuses(&self, others: &[ShardStats]) -> FsResult<Vec<KeptStatus>> {
        let (table, own) = (self.context.user_table()?, self.statuses_in_this_shard()?);
        let mut reports: BTreeMap<_, Vec<&KeptStatus>> = BTreeMap::new();
        for kept in own.iter().chain(others.iter().flat_map(|other| &other.kept)) {
            reports.entry((&kept.path, kept.requested_at)).or_default().push(kept);
        }
        let mut all = Vec::new();
        for KeptPath { path, requested_at } in self.kept_paths(&table) {
            let parts = reports.remove(&(path, *requested_at)).unwrap_or_default();
            let age_ms = parts.iter().map(|part| part.age_ms).max().unwrap_or(0);
            let mut parts = Vec::from_iter(parts.iter().map(|part| part.progress.clone()));
            // A shard without a report has not begun, so the total is not final.
            let shard_count = if path.is_empty() { self.context.shard.shard_count } else { 1 };
            parts.resize(shard_count.into(), WarmProgress::default());
            let progress = parts.into_iter().reduce(WarmProgress::merged_with).unwrap_or_default();
            all.push(KeptStatus {
                path: path.clone(),
                requested_at: *requested_at,
                progress,
                age_ms,
            });
        }
        all.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(all)
    }
}

/// The status' warnings about kept paths whose last run has failed.
pub(crate) fn kept_path_warnings(all: &[KeptStatus]) -> impl Iterator<Item = String> {
    let warning = |kept: &KeptStatus| {
        let why = kept.progress.first_error.as_ref().filter(|_| kept.progress.is_done)?;
        Some(format!("the kept path /{} is not all in the cache: {why}", kept.path))
    };
    all.iter().filter_map(warning).take(KEPT_WARNINGS_MAX)
}
