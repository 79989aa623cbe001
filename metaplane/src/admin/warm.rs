//! Preloads a subtree from S3 into the data nodes' caches (`ebb warm`, PROTOCOL R218).
//!
//! A walk over the subtree puts its files into a queue. Each stripe of these files becomes a call
//! to its primary, and all primaries fetch at once. `warm_runs.rs` keeps the progress.
//!
//! **R218 `ebb warm` uses all primaries at once.** Each stripe is a call to its primary, and each
//! core fetches 192 MiB or 96 files at a time. The progress is only in the leader's memory. A
//! caller whose run the leader doesn't know begins a new one, which fetches only what is missing. A
//! failed call goes to the group's new primary if it has one. Otherwise it is repeated for a few
//! seconds, which count once for the whole run: the node may restart, or lack the newest map.
//!
//! `tests/e2e/transfers.py` and `tests/scripted/tests/it/operations` test this rule.

use super::warm_runs::{WarmRun, WarmRuns};
use crate::base::{ShardContext, fs_error};
use crate::bucket::BucketManager;
use crate::clients::NO_SESSION;
use crate::clients::lookups::Lookups;
use crate::flush::Flusher;
use crate::nodes::DataNodeManager;
use crate::nodes::cores::{self, DataNodeCallError, WARM_CALLS_PER_CORE_MAX};
use ebb_dataplane_protocol::control::ControlRequest;
use ebb_dataplane_protocol::{
    ByteRange, CoreRef, FileAccessGrant, InodeId, MapVersion, STRIPE_BYTES, StripeIndex,
};
use ebb_metaplane_protocol::query::DIR_PAGE_ENTRIES_MAX;
use ebb_metaplane_protocol::warm::WarmProgress;
use ebb_metaplane_protocol::{Attr, FileKind, FsError, FsResult};
use ebb_namespace::{DirPage, S3ListingState};
use ebb_rpc::awake::Instant;
use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Maximum number of files that the walk has found, and whose fetch has not begun.
const QUEUED_FILES_MAX: usize = 2_000;
/// Maximum number of calls of one run that are in flight, or wait for their core.
const WARM_CALLS_MAX: usize = 4_096;
/// How often a file is looked up again, if its inode is evicted before its turn.
const EVICTED_FILE_LOOKUPS_MAX: usize = 4;
/// Maximum number of calls for one stripe, if its object or its primary changes during each, or the
/// run waits for a node.
const WARM_ATTEMPTS_PER_STRIPE_MAX: usize = 24;
/// How long a run waits for an unreachable core to return, or to be replaced.
const UNREACHABLE_CORE_WAIT: Duration = Duration::from_secs(15);
/// How long a run repeats refused calls, because the nodes may lack the newest cluster map.
const MAP_DELIVERY_WAIT: Duration = Duration::from_secs(3);
/// The pause between two calls for one stripe, during these waits.
const WARM_RETRY_DELAY: Duration = Duration::from_secs(1);

/// When the calls of a run have first failed, with the present version of the cluster map. All
/// stripes share these times, so a lasting fault delays the run once, and not for each stripe.
#[derive(Default)]
struct FirstFailures {
    map_version: MapVersion,
    /// The times by unreachable core. The key `None` is for all other failures.
    times: BTreeMap<Option<CoreRef>, Instant>,
}

impl FirstFailures {
    /// Records a failure, and returns whether a later call may still succeed.
    fn record(&mut self, map_version: MapVersion, unreachable: Option<CoreRef>) -> bool {
        if map_version > self.map_version {
            *self = Self { map_version, times: BTreeMap::new() };
        }
        let wait = if unreachable.is_some() { UNREACHABLE_CORE_WAIT } else { MAP_DELIVERY_WAIT };
        self.times.entry(unreachable).or_insert_with(Instant::now).elapsed() < wait
    }
}

/// A file as the walk has found it.
struct QueuedFile {
    inode: InodeId,
    size: u64,
    /// The file's directory and name. `None` if the run is for this one file.
    place: Option<(InodeId, Vec<u8>)>,
}

/// Starts the runs of `ebb warm`, and keeps their progress.
pub(crate) struct Warmer {
    context: Arc<ShardContext>,
    bucket_manager: Arc<BucketManager>,
    nodes: Arc<DataNodeManager>,
    flusher: Arc<Flusher>,
    lookups: Arc<Lookups>,
    runs: WarmRuns,
}

impl Warmer {
    pub(crate) fn new(
        context: &Arc<ShardContext>,
        bucket_manager: &Arc<BucketManager>,
        nodes: &Arc<DataNodeManager>,
        flusher: &Arc<Flusher>,
        lookups: &Arc<Lookups>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            bucket_manager: Arc::clone(bucket_manager),
            nodes: Arc::clone(nodes),
            flusher: Arc::clone(flusher),
            lookups: Arc::clone(lookups),
            runs: WarmRuns::default(),
        }
    }

    /// Returns the progress of this leader's latest run for the subtree of `root`.
    pub(crate) fn warm_progress(&self, root: InodeId) -> Option<WarmProgress> {
        self.runs.progress_of(root, self.context.voter.leading_term())
    }

    /// Begins to warm the subtree of `root` in the background. The fetches wait for
    /// `nodes_started`. `guard` is dropped at the end.
    pub(crate) fn start_run(
        self: &Arc<Self>,
        root: InodeId,
        nodes_started: impl Future<Output = FsResult<()>> + Send + 'static,
        guard: impl Send + 'static,
    ) {
        let (warmer, run) =
            (Arc::clone(self), self.runs.begin(root, self.context.voter.leading_term()));
        tokio::spawn(async move {
            warmer.run(root, &run, None, nodes_started).await;
            drop(guard);
        });
    }

    /// Warms the subtree of `root`. With `keep`, the primaries also mark it as kept: that is the
    /// `last_removal` of [`ControlRequest::Keep`].
    pub(super) async fn run(
        self: &Arc<Self>,
        root: InodeId,
        run: &WarmRun,
        keep: Option<u64>,
        nodes_started: impl Future<Output = FsResult<()>>,
    ) {
        let (queue, files) = mpsc::channel(QUEUED_FILES_MAX);
        let (queued, fetched) = tokio::join!(
            self.queue_files_to_warm(root, run, queue),
            self.fetch_queued_files(files, run, keep, nodes_started)
        );
        let error = fetched.and(queued).err().map(|e| e.to_string());
        if let Some(error) = &error {
            tracing::warn!(%root, error, "warming stopped");
        }
        run.end(error);
    }

    /// Sends each file below `root` into `queue`, and adds it to the run's totals.
    async fn queue_files_to_warm(
        &self,
        root: InodeId,
        run: &WarmRun,
        queue: mpsc::Sender<QueuedFile>,
    ) -> FsResult<()> {
        self.bucket_manager.list_uncounted_objects(root, true).await?;
        let found = self.context.voter.read_local_state(|_, r| r.attr_and_is_incomplete(root));
        let mut entries: Vec<(Attr, _)> = vec![(found.map_err(fs_error)??.0, None)];
        // The directories that are still to be read, each with the name after which it goes on.
        let mut dirs = Vec::new();
        loop {
            let of_kind = |kind| entries.iter().filter(move |(attr, _)| attr.kind == kind);
            dirs.extend(of_kind(FileKind::Directory).rev().map(|(dir, _)| (dir.inode, Vec::new())));
            // This keeps the whole page from being evicted while it waits for the queue (R198).
            for (file, _) in of_kind(FileKind::File) {
                self.bucket_manager.record_file_opened(file.inode);
            }
            entries.retain(|(attr, _)| attr.kind == FileKind::File);
            for (attr, place) in entries {
                run.add_file(attr.size);
                let file = QueuedFile { inode: attr.inode, size: attr.size, place };
                if queue.send(file).await.is_err() {
                    return Ok(());
                }
            }
            let Some((dir, after)) = dirs.pop() else {
                run.progress().is_listed = true;
                return Ok(());
            };
            let page = match self.read_page_to_warm(dir, &after).await {
                // The directory was deleted meanwhile.
                Err(FsError::Stale | FsError::NotFound) => {
                    DirPage { entries: Vec::new(), is_last_page: true }
                }
                page => page?,
            };
            let last = page.entries.last().filter(|_| !page.is_last_page);
            dirs.extend(last.map(|entry| (dir, entry.name.clone())));
            entries = page.entries.into_iter().map(|e| (e.attr, Some((dir, e.name)))).collect();
        }
    }

    /// Returns the entries of `dir` after the name `after`. Lists them from S3 if the directory
    /// lacks any, so that a subtree may have more files than the state (R207).
    async fn read_page_to_warm(&self, dir: InodeId, after: &[u8]) -> FsResult<DirPage> {
        let known = self.context.voter.read_local_state_then_yield(|_, r| {
            let is_complete = r.s3_prefix_and_listing_state(dir)?.1 == S3ListingState::Complete;
            is_complete.then(|| r.read_dir_page(dir, after, DIR_PAGE_ENTRIES_MAX)).transpose()
        });
        if let Some(page) = known.await.map_err(fs_error)?? {
            return Ok(page);
        }
        let listed =
            self.lookups.readdir_in_this_shard(NO_SESSION, dir, after, DIR_PAGE_ENTRIES_MAX, false);
        let (entries, is_last_page) = Box::pin(listed).await?.into_page()?;
        Ok(DirPage { entries, is_last_page })
    }

    /// Has the primaries fetch each file of the queue. Returns when all calls have ended.
    async fn fetch_queued_files(
        self: &Arc<Self>,
        mut files: mpsc::Receiver<QueuedFile>,
        run: &WarmRun,
        keep: Option<u64>,
        nodes_started: impl Future<Output = FsResult<()>>,
    ) -> FsResult<()> {
        let term = self.context.voter.leading_term();
        nodes_started.await?;
        let (map, failures) = (self.context.cluster_map()?, Arc::<Mutex<FirstFailures>>::default());
        let primaries: HashSet<CoreRef> = map.pgs.iter().filter_map(|pg| pg.primary()).collect();
        // A core has twice `concurrency` GETs, and a quarter of them must stay for readers.
        let per_core =
            (2 * self.context.config.bucket.concurrency * 3 / 4).clamp(1, WARM_CALLS_PER_CORE_MAX);
        let calls_max = (primaries.len().max(1) * per_core).min(WARM_CALLS_MAX);
        let (mut calls, mut call_count) = (JoinSet::new(), 0);
        let (kept_files_max, mut file_count) = (self.bucket_manager.kept_files_max(), 0);
        while let Some(file) = files.recv().await {
            file_count += 1;
            // More would be evicted from the metadata, and each run would fetch them again.
            if keep.is_some() && file_count > kept_files_max {
                run.progress().first_error.get_or_insert(format!(
                    "it has more than {kept_files_max} files: keep fewer, or raise `inodes_max`"
                ));
                break;
            }
            let (inode, size, file) = (file.inode, file.size, Arc::new(file));
            if keep.is_some() {
                self.bucket_manager.record_file_kept(inode);
            }
            for stripe in (0..StripeIndex::count_for_bytes(size)).map(StripeIndex) {
                if calls.len() >= calls_max {
                    calls.join_next().await;
                }
                call_count += 1;
                if call_count % calls_max == 0 {
                    self.context.check_still_leader(term)?;
                }
                let (warmer, failures, run) =
                    (Arc::clone(self), Arc::clone(&failures), run.clone());
                let (file, start) = (Arc::clone(&file), stripe.start_offset());
                let range = ByteRange { start, end: size.min(start + STRIPE_BYTES) };
                calls.spawn(async move {
                    let result = warmer.warm_stripe(&failures, &file, stripe, range, keep).await;
                    let describe = |why| format!("{}: {why}", warmer.context.path_text(inode));
                    run.record_fetch(range.end - range.start, result.map_err(describe));
                });
            }
        }
        while calls.join_next().await.is_some() {}
        Ok(())
    }

    /// Returns a grant to read a queued file, or `None` if the file was deleted. Imports the file
    /// again if its inode was evicted meanwhile (R199).
    async fn grant_for_queued_file(&self, file: &QueuedFile) -> FsResult<Option<FileAccessGrant>> {
        let mut inode = file.inode;
        for _ in 0..=EVICTED_FILE_LOOKUPS_MAX {
            let grant =
                self.context.voter.read_local_state(|_, r| r.make_read_grant_for_leader(inode));
            let (dir, name) = match (grant.map_err(fs_error)?, &file.place) {
                (Err(FsError::Stale), Some(place)) => place,
                (Err(FsError::Stale), None) => break,
                (grant, _) => return Ok(grant.ok()),
            };
            let found = Box::pin(self.lookups.load_name_from_s3_if_unknown(*dir, name)).await?;
            let Some(found) = found.inode else { return Ok(None) };
            self.bucket_manager.record_file_opened(found);
            inode = found;
        }
        Err(FsError::Stale)
    }

    /// Has a stripe's primary fetch `range`. Asks again if the fetch has failed and the file has
    /// another object by now, as after a flush or a rename (R35). Also follows a group that moves.
    async fn warm_stripe(
        &self,
        failures: &Mutex<FirstFailures>,
        file: &QueuedFile,
        stripe: StripeIndex,
        range: ByteRange,
        keep: Option<u64>,
    ) -> Result<(), String> {
        let cluster_map = || self.context.cluster_map().map_err(|e| e.to_string());
        let (mut refused_object, mut failure) = (None, String::new());
        for _ in 0..WARM_ATTEMPTS_PER_STRIPE_MAX {
            let grant = self.grant_for_queued_file(file).await.map_err(|e| e.to_string())?;
            let Some(grant) = grant else { return Ok(()) };
            if refused_object.as_ref() == Some(&grant.layout.backing_object) {
                break;
            }
            let map = cluster_map()?;
            let primary = cores::primary_of_stripe(&map, grant.inode, stripe);
            let core = primary.ok_or("no data node runs")?;
            let signed = self.context.sign_grant(&grant);
            let request = match keep {
                Some(last_removal) => ControlRequest::Keep { grant: signed, range, last_removal },
                None => ControlRequest::Warm(signed, range),
            };
            let connections = &self.nodes.core_connections;
            let unreachable;
            (failure, unreachable) =
                match connections.send_transfer_rpc_with_keepalive(&map, core, &request).await {
                    Ok(_) => return Ok(()),
                    Err(DataNodeCallError::Refused { why, .. }) => (why, None),
                    Err(e) => (e.to_string(), Some(core)),
                };
            if let Err(error) = Box::pin(self.flusher.record_landed_upload(grant.inode)).await {
                tracing::debug!(inode = %grant.inode, %error, "looking up an upload failed");
            }
            let map = cluster_map()?;
            if cores::primary_of_stripe(&map, grant.inode, stripe) != primary {
                continue;
            }
            let lock_failures = || failures.lock().unwrap_or_else(PoisonError::into_inner);
            let may_succeed_later = lock_failures().record(map.version, unreachable);
            match may_succeed_later {
                true => tokio::time::sleep(WARM_RETRY_DELAY).await,
                false => refused_object = Some(grant.layout.backing_object),
            }
        }
        Err(failure)
    }
}
