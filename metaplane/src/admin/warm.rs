//! Preloads a subtree from S3 into the data nodes' caches (`ebb warm`, PROTOCOL R218).
//!
//! A walk over the subtree gives each stripe to the prefetcher, and needs no credit for that.
//! `warm_runs.rs` keeps the progress. Then the run follows the symbolic links that it has found
//! (`warm_links.rs`), and fails if the data has not stayed in the cache (`warm_check.rs`).
//!
//! **R218 `ebb warm` uses all primaries at once.** Each stripe is a call to its primary, which also
//! brings the file's attributes (R296). All runs take turns in one window of each core. The
//! progress is only in the leader's memory. A caller whose run the leader doesn't know begins a new
//! one, which fetches only what is missing. A failed call goes to the group's new primary if it has
//! one. Otherwise it is repeated for a few seconds, which count once for the whole run: the node
//! may restart, or lack the newest map.
//!
//! `tests/e2e/transfers.py` and `tests/scripted/tests/it/operations` test this rule.

use super::warm_check::{Sample, has_left_cache};
use super::warm_links::{Found, dirs_above, follow_link};
use super::warm_runs::{RunKey, WarmRun, WarmRuns};
use crate::base::ShardContext;
use crate::bucket::BucketManager;
use crate::clients::NO_SESSION;
use crate::clients::lookups::Lookups;
use crate::flush::Flusher;
use crate::nodes::DataNodeManager;
use crate::nodes::cores::{self, DataNodeCallError};
use crate::prefetch::{Prefetcher, Window};
use ebb_dataplane_protocol::control::ControlRequest;
use ebb_dataplane_protocol::{
    ByteRange, CoreRef, FileAccessGrant, InodeId, MapVersion, STRIPE_BYTES, StripeIndex,
};
use ebb_metaplane_protocol::mount_user::MountUser;
use ebb_metaplane_protocol::query::{AttrCompleteness, DIR_PAGE_ENTRIES_MAX};
use ebb_metaplane_protocol::warm::WarmProgress;
use ebb_metaplane_protocol::{Attr, FileKind, FsError, FsResult};
use ebb_namespace::{DirPage, S3ListingState};
use ebb_rpc::Mutex;
use ebb_rpc::awake::Instant;
use futures::future::join_all;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Maximum number of calls of one run that are in flight.
const WARM_CALLS_MAX: usize = 4_096;
/// Maximum number of symbolic links that one run follows.
const LINKS_PER_RUN_MAX: usize = 100_000;
/// Maximum number of links whose targets a run looks up at the same time.
const LINKS_AT_ONCE_MAX: usize = 64;
/// A listed object of at most this size may turn out to be a symbolic link.
const LINK_BYTES_MAX: u64 = 4_096;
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

/// The state of one run.
struct Walk {
    run: WarmRun,
    /// For a kept path: the `last_removal` of [`ControlRequest::Keep`].
    keep: Option<u64>,
    /// The user of a mount, whose rights limit the run (R298).
    user: Option<MountUser>,
    term: Option<u64>,
    failures: Arc<Mutex<FirstFailures>>,
    /// Each call returns its file, if that has turned out to be a symbolic link.
    calls: JoinSet<Option<Found>>,
    file_count: u64,
    /// The links that are still to be followed, and how many were found in all.
    links: Vec<Found>,
    link_count: usize,
    /// The run's root, and the targets of links. Nothing is walked twice.
    tops: HashSet<InodeId>,
    sample: Sample<Arc<Found>>,
}

/// Starts the runs of `ebb warm`, and keeps their progress.
pub(crate) struct Warmer {
    context: Arc<ShardContext>,
    bucket_manager: Arc<BucketManager>,
    nodes: Arc<DataNodeManager>,
    prefetcher: Arc<Prefetcher>,
    flusher: Arc<Flusher>,
    lookups: Arc<Lookups>,
    runs: WarmRuns,
}

impl Warmer {
    pub(crate) fn new(
        context: &Arc<ShardContext>,
        bucket_manager: &Arc<BucketManager>,
        nodes: &Arc<DataNodeManager>,
        prefetcher: &Arc<Prefetcher>,
        flusher: &Arc<Flusher>,
        lookups: &Arc<Lookups>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            bucket_manager: Arc::clone(bucket_manager),
            nodes: Arc::clone(nodes),
            prefetcher: Arc::clone(prefetcher),
            flusher: Arc::clone(flusher),
            lookups: Arc::clone(lookups),
            runs: WarmRuns::default(),
        }
    }

    /// Returns the progress of this leader's latest run for the subtree of `root`.
    pub(crate) fn warm_progress(
        &self,
        root: InodeId,
        user: Option<&MountUser>,
    ) -> Option<WarmProgress> {
        self.runs.progress_of(&self.run_key(root, user))
    }

    fn run_key(&self, root: InodeId, user: Option<&MountUser>) -> RunKey {
        RunKey { root, user: user.cloned(), term: self.context.voter.leading_term() }
    }

    /// Begins to warm the subtree of `root` in the background. The run waits for
    /// `nodes_started`. `guard` is dropped at the end.
    pub(crate) fn start_run(
        self: &Arc<Self>,
        root: InodeId,
        user: Option<MountUser>,
        nodes_started: impl Future<Output = FsResult<()>> + Send + 'static,
        guard: impl Send + 'static,
    ) {
        let (warmer, run) = (Arc::clone(self), self.runs.begin(self.run_key(root, user.as_ref())));
        tokio::spawn(async move {
            warmer.run(root, &run, None, user, nodes_started).await;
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
        user: Option<MountUser>,
        nodes_started: impl Future<Output = FsResult<()>>,
    ) {
        let (failures, calls, links, tops, sample) = Default::default();
        let (run, term) = (run.clone(), self.context.voter.leading_term());
        let mut walk = Walk {
            run,
            keep,
            user,
            term,
            failures,
            calls,
            file_count: 0,
            links,
            link_count: 0,
            tops,
            sample,
        };
        let walked = async {
            nodes_started.await?;
            self.warm_and_check(root, &mut walk).await
        };
        let error = Box::pin(walked).await.err().map(|e| e.to_string());
        self.wait_for_calls(&mut walk, 0).await;
        if let Some(error) = &error {
            tracing::warn!(%root, error, "warming stopped");
        }
        walk.run.end(error);
    }

    async fn warm_and_check(self: &Arc<Self>, root: InodeId, walk: &mut Walk) -> FsResult<()> {
        let first_map = self.context.cluster_map()?;
        self.walk_tree(Found { inode: root, place: None }, walk).await?;
        self.wait_for_calls(walk, 0).await;
        while !walk.links.is_empty() {
            let links = walk.links.split_off(walk.links.len().saturating_sub(LINKS_AT_ONCE_MAX));
            let follow = |link| follow_link(&self.context, &self.lookups, link, walk.user.as_ref());
            for (link, target) in links.iter().zip(join_all(links.iter().map(follow)).await) {
                match target {
                    Ok(target) => self.walk_target(target, walk).await?,
                    // Each shard has a run for the root.
                    Err(FsError::Elsewhere { .. }) if root == InodeId::ROOT => {}
                    Err(FsError::Elsewhere { .. }) => {
                        let why = "it leads to another metadata shard: warm its target, too";
                        self.skip_link(link, why, walk);
                    }
                    Err(FsError::Invalid(why)) => self.skip_link(link, &why, walk),
                    Err(e @ (FsError::S3Unavailable(_) | FsError::Io(_))) => return Err(e),
                    Err(e) => self.skip_link(link, &e.to_string(), walk),
                }
            }
            if walk.links.is_empty() {
                self.wait_for_calls(walk, 0).await;
            }
        }
        walk.run.progress().is_listed |= walk.keep.is_none();
        // Kept data needs no check, because a core refuses what it can't keep.
        if walk.keep.is_some() || walk.run.progress().first_error.is_some() {
            return Ok(());
        }
        for file in &walk.sample.files {
            if let Some(grant) = self.grant_for_file(file).await?
                && has_left_cache(&self.context, &self.nodes, &first_map, &grant).await
            {
                let cure = match grant.inode == file.inode {
                    true => "warm less, or add nodes with `ebb scale`",
                    false => "warm fewer files, or raise `inodes_max`",
                };
                let path = file.path_text(&self.context, walk.user.is_some());
                walk.run.progress().first_error =
                    Some(format!("it doesn't fit, and {path} has left the cache again: {cure}"));
                break;
            }
        }
        Ok(())
    }

    /// Waits until at most `calls_max` calls are in flight.
    async fn wait_for_calls(&self, walk: &mut Walk, calls_max: usize) {
        while walk.calls.len() > calls_max {
            if let Some(Ok(Some(link))) = walk.calls.join_next().await {
                self.add_link(link, walk);
            }
        }
    }

    fn add_link(&self, link: Found, walk: &mut Walk) {
        walk.link_count += 1;
        if walk.keep.is_some() {
            self.skip_link(&link, "a kept path follows no links", walk);
        } else if walk.link_count > LINKS_PER_RUN_MAX {
            self.skip_link(&link, "one warm follows only 100,000 links", walk);
        } else {
            walk.links.push(link);
        }
    }

    fn skip_link(&self, link: &Found, why: &str, walk: &Walk) {
        let path = link.path_text(&self.context, walk.user.is_some());
        walk.run.progress().add_skipped_link(format!("{path}: {why}"));
    }

    fn record_denied(&self, file: &Found, walk: &Walk) {
        if walk.run.progress().first_error.is_none() {
            let why = format!("{}: permission denied", file.path_text(&self.context, true));
            walk.run.progress().first_error.get_or_insert(why);
        }
    }

    /// Walks the target of a link, unless the run has it already.
    async fn walk_target(self: &Arc<Self>, target: Found, walk: &mut Walk) -> FsResult<()> {
        let above = dirs_above(&self.context, target.inode)?;
        match above.iter().any(|dir| walk.tops.contains(dir)) || walk.tops.contains(&target.inode) {
            true => Ok(()),
            false => self.walk_tree(target, walk).await,
        }
    }

    /// Adds each file below `top` to the run's totals, and begins its calls.
    async fn walk_tree(self: &Arc<Self>, top: Found, walk: &mut Walk) -> FsResult<()> {
        let Found { inode: top, place } = top;
        let kept_files_max = self.bucket_manager.kept_files_max();
        walk.tops.insert(top);
        let user = walk.user.clone().filter(|user| !user.ignores_modes);
        let found = match user {
            Some(_) => Box::pin(self.lookups.getattr(top)).await?,
            None => {
                self.bucket_manager.list_uncounted_objects(top, true).await?;
                self.context.read_state(|r| r.attr_and_is_incomplete(top))?.0
            }
        };
        let mut entries: Vec<(Attr, _)> = vec![(found, place)];
        // The directories that are still to be read, each with the name after which it goes on.
        let mut dirs = Vec::new();
        loop {
            entries.retain(|(attr, _)| attr.inode == top || !walk.tops.contains(&attr.inode));
            let is_denied = |attr: &Attr| user.as_ref().is_some_and(|user| !user.may_read(attr));
            for (attr, place) in entries.extract_if(.., |(attr, _)| is_denied(attr)) {
                self.record_denied(&Found { inode: attr.inode, place }, walk);
            }
            let of_kind = |kind| entries.iter().filter(move |(attr, _)| attr.kind == kind);
            dirs.extend(of_kind(FileKind::Directory).rev().map(|(dir, _)| (dir.inode, Vec::new())));
            // A job's files have nothing to fetch.
            for (link, place) in of_kind(FileKind::Symlink).filter(|(link, _)| !link.is_in_job_dir)
            {
                self.add_link(Found { inode: link.inode, place: place.clone() }, walk);
            }
            entries.retain(|(attr, _)| attr.kind == FileKind::File);
            for (file, _) in &entries {
                // This keeps the whole page from being evicted while it waits for its turn (R198).
                self.bucket_manager.record_file_opened(file.inode);
                walk.run.add_file(file.size);
            }
            walk.run.progress().is_listed = dirs.is_empty() && walk.links.is_empty();
            for (Attr { inode, size, .. }, place) in entries {
                walk.file_count += 1;
                // More would be evicted from the metadata, and each run would fetch them again.
                if walk.keep.is_some() && walk.file_count > kept_files_max {
                    let mut progress = walk.run.progress();
                    progress.is_listed = false;
                    progress.first_error.get_or_insert(format!(
                        "it has more than {kept_files_max} files: keep fewer, or raise `inodes_max`"
                    ));
                    return Ok(());
                } else if walk.keep.is_some() {
                    self.bucket_manager.record_file_kept(inode);
                }
                self.begin_calls(Arc::new(Found { inode, place }), size, walk).await?;
            }
            let Some((dir, after)) = dirs.pop() else { return Ok(()) };
            let page = match self.read_page_to_warm(dir, &after, user.is_some()).await {
                // The directory was deleted meanwhile.
                Err(FsError::Stale | FsError::NotFound) => {
                    DirPage { entries: Vec::new(), is_last_page: true }
                }
                page => page?,
            };
            let last = page.entries.last().filter(|_| !page.is_last_page);
            dirs.extend(last.map(|entry| (dir, entry.name.clone())));
            entries = Vec::new();
            for entry in page.entries {
                let (inode, place) = (entry.attr.inode, Some((dir, entry.name)));
                match user.is_some() && entry.attr_completeness != AttrCompleteness::Attrs {
                    true => self.record_denied(&Found { inode, place }, walk),
                    false => entries.push((entry.attr, place)),
                }
            }
        }
    }

    /// Begins a call for each stripe of a file, as soon as its primary's window has a place.
    async fn begin_calls(
        self: &Arc<Self>,
        file: Arc<Found>,
        size: u64,
        walk: &mut Walk,
    ) -> FsResult<()> {
        let (inode, keep, has_user) = (file.inode, walk.keep, walk.user.is_some());
        if size > 0 {
            walk.sample.offer(&file);
        }
        for stripe in (0..StripeIndex::count_for_bytes(size)).map(StripeIndex) {
            self.wait_for_calls(walk, WARM_CALLS_MAX - 1).await;
            self.context.check_still_leader(walk.term)?;
            let start = stripe.start_offset();
            let range = ByteRange { start, end: size.min(start + STRIPE_BYTES) };
            let place_in_window =
                self.prefetcher.wait_for_window(Window::Warms, inode, range).await;
            let (warmer, failures, run, file) =
                (Arc::clone(self), Arc::clone(&walk.failures), walk.run.clone(), Arc::clone(&file));
            walk.calls.spawn(async move {
                let result = warmer.warm_stripe(&failures, &file, stripe, range, keep).await;
                drop(place_in_window);
                if size <= LINK_BYTES_MAX && warmer.prefetcher.is_fetched_link(inode).await {
                    run.remove_file(size);
                    return Some(Found::clone(&file));
                }
                let describe =
                    |why| format!("{}: {why}", file.path_text(&warmer.context, has_user));
                run.record_fetch(range.end - range.start, result.map_err(describe));
                None
            });
        }
        Ok(())
    }

    /// Returns the entries of `dir` after the name `after`. Lists them from S3 if the directory
    /// lacks any, so that a subtree may have more files than the state (R207). True modes, which
    /// `with_attrs` asks for, may take a HEAD for each entry.
    async fn read_page_to_warm(
        &self,
        dir: InodeId,
        after: &[u8],
        with_attrs: bool,
    ) -> FsResult<DirPage> {
        let known = self.context.voter.read_local_state_then_yield(|r| {
            let is_complete = r.s3_prefix_and_listing_state(dir)?.1 == S3ListingState::Complete;
            (is_complete && !with_attrs)
                .then(|| r.read_dir_page(dir, after, DIR_PAGE_ENTRIES_MAX))
                .transpose()
        });
        if let Some(page) = known.await?? {
            return Ok(page);
        }
        let listed = self.lookups.readdir_in_this_shard(
            NO_SESSION,
            dir,
            after,
            DIR_PAGE_ENTRIES_MAX,
            with_attrs,
        );
        let (entries, is_last_page) = Box::pin(listed).await?.into_page()?;
        Ok(DirPage { entries, is_last_page })
    }

    /// Returns a grant to read a file, or `None` if the file was deleted. Imports the file
    /// again if its inode was evicted meanwhile (R199).
    async fn grant_for_file(&self, file: &Found) -> FsResult<Option<FileAccessGrant>> {
        let mut inode = file.inode;
        for _ in 0..=EVICTED_FILE_LOOKUPS_MAX {
            let grant =
                self.context.voter.read_local_state(|r| r.make_read_grant_for_leader(inode));
            let (dir, name) = match (grant?, &file.place) {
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
        file: &Found,
        stripe: StripeIndex,
        range: ByteRange,
        keep: Option<u64>,
    ) -> Result<(), String> {
        let cluster_map = || self.context.cluster_map().map_err(|e| e.to_string());
        let (mut refused_object, mut failure) = (None, String::new());
        for _ in 0..WARM_ATTEMPTS_PER_STRIPE_MAX {
            let grant = self.grant_for_file(file).await.map_err(|e| e.to_string())?;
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
            let unreachable;
            (failure, unreachable) =
                match self.prefetcher.send_warm(core, grant.inode, range, &request).await {
                    Ok(()) => return Ok(()),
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
            let may_succeed_later = failures.lock().record(map.version, unreachable);
            match may_succeed_later {
                true => tokio::time::sleep(WARM_RETRY_DELAY).await,
                false => refused_object = Some(grant.layout.backing_object),
            }
        }
        Err(failure)
    }
}
