//! Finds changes that other programs make in the bucket. Metadata that clients get is at most
//! `outside_ms` old, and requests for younger metadata don't wait for S3.
//!
//! A *scan* is one LIST of a thousand keys, wherever they are in the tree. Its result is compared
//! with the known files, and [`ComparedRanges`] remembers which keys were compared when. Key ranges
//! in use are scanned again before they are too old. After a pause, a client waits for one scan,
//! and for a second at most. While S3 is unavailable, clients get the known metadata.

use super::Objects;
use super::seen::{ComparedRanges, key_after, key_before, key_range_of_prefix};
use super::{attributes, fair_queue, list};
use crate::base::{StopSignal, count, fs_error};
use ebb_bucket::{ListPage, ListRequest, ListedObject};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::flush::{IngestEntry, IngestObject};
use ebb_metaplane_protocol::query::{DirEntry, KnownPart};
use ebb_metaplane_protocol::{Command, FileKind, FsError, FsResult, Time};
use ebb_namespace::Revalidation;
use ebb_voter::raft::clock::now;
use futures::StreamExt;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Maximum time for which a client waits for a comparison with S3. After that, the client gets the
/// older metadata that is already known.
pub(super) const S3_COMPARISON_WAIT_MAX: Duration = Duration::from_secs(1);
/// A key range counts as in use for this long after a client's access. Ranges in use are scanned
/// for outside changes periodically, so that clients needn't wait for a scan.
const KEY_RANGE_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of bucket scans in one round of the scan loop. Further key ranges are scanned
/// when clients use them again.
const SCANS_PER_ROUND_MAX: usize = 16;
/// Maximum number of bucket scans that run in the background for clients. The age of a scan's
/// result counts from its request. More scans would queue up at a busy S3, and their results would
/// be too old on arrival.
const BACKGROUND_SCANS_MAX: usize = 4;
/// Number of keys that are compared in one read of the state machine. That takes about a
/// millisecond; then other tasks run.
const KEYS_PER_STATE_READ: usize = 200;
/// Maximum number of changed files that one scan checks with concurrent HEAD requests.
const CONCURRENT_COMPARISONS_MAX: usize = 16;
/// Maximum number of inodes whose last comparison with the bucket is cached. A full cache is
/// cleared, which costs one more read of the state machine for each inode.
const CACHED_COMPARISONS_MAX: usize = 100_000;
/// The value of `user.ebb.outside` for a directory that is never compared with the bucket again.
const POLICY_NEVER_COMPARE: u64 = u64::MAX;
/// A directory is listed again only after this multiple of the time that its last listing took. So
/// huge directories aren't listed all the time.
const RELIST_PAUSE_PER_LISTING_TIME: u32 = 20;

/// Records when keys, files and directories were last compared with the bucket.
#[derive(Debug, Default)]
pub(crate) struct BucketComparisons(Mutex<ComparisonState>);

#[derive(Debug, Default)]
struct ComparisonState {
    compared_ranges: ComparedRanges,
    /// When each inode was last compared with the bucket. This cache saves the lookup of the
    /// inode's key among the compared key ranges.
    inode_compared_at: HashMap<InodeId, Instant>,
    /// For each directory that is too large for one scan: when the last listing of its direct
    /// entries began, and how long that listing took.
    last_listing_by_dir: HashMap<InodeId, (Instant, Duration)>,
    /// The modification times of objects that were checked and found unchanged. They only seemed
    /// new, because S3's clock differs from the leader's.
    checked_mtime_by_inode: HashMap<InodeId, Time>,
    /// The first keys of the scans that run in the background.
    background_scan_keys: HashSet<String>,
}

impl BucketComparisons {
    fn state(&self) -> MutexGuard<'_, ComparisonState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the inode's metadata was compared with the bucket less than `limit` ago.
    fn is_compared_within(&self, inode: InodeId, limit: Duration) -> bool {
        self.state().inode_compared_at.get(&inode).is_some_and(|at| at.elapsed() < limit)
    }

    fn record_inode_compared(&self, inode: InodeId, at: Instant) {
        let inodes = &mut self.state().inode_compared_at;
        if inodes.len() >= CACHED_COMPARISONS_MAX {
            inodes.clear();
        }
        inodes.insert(inode, at);
    }

    fn oldest_comparison_in(&self, from: &str, end: Option<&str>) -> Option<Instant> {
        self.state().compared_ranges.oldest_comparison_in(from, end, Instant::now())
    }

    /// Returns the modification time to use when an object is compared with its inode. That is
    /// `at`, the time that S3 reports, unless that write was already checked: then it is
    /// `i64::MIN`, so that the write doesn't count as a change again.
    pub(super) fn unchecked_mtime(&self, inode: InodeId, at: Time) -> Time {
        let known = self.state().checked_mtime_by_inode.get(&inode) == Some(&at);
        if known { Time(i64::MIN) } else { at }
    }

    /// Records that the inode's object with the S3 modification time `at` has been checked, so that
    /// the same write isn't checked again.
    pub(super) fn record_mtime_checked(&self, inode: InodeId, at: Time) {
        let written = &mut self.state().checked_mtime_by_inode;
        if written.len() >= CACHED_COMPARISONS_MAX {
            written.clear();
        }
        written.insert(inode, at);
    }

    /// Records that a single S3 key was compared with the bucket, by a request that was sent at
    /// `at`.
    pub(super) fn record_key_compared(&self, s3_key: &str, at: Instant) {
        self.state().compared_ranges.record_compared(s3_key, Some(key_after(s3_key)), at);
    }
}

/// Converts a wall-clock time from the Raft log to a monotonic instant. Returns `None` for a time
/// in the future.
fn instant_of(at: Time) -> Option<Instant> {
    let age = u64::try_from(now().0.saturating_sub(at.0)).ok()?;
    Instant::now().checked_sub(Duration::from_nanos(age))
}

impl Objects {
    fn default_comparison_age_max(&self) -> Duration {
        Duration::from_millis(self.config.timings.outside_ms)
    }

    /// Returns how old the last comparison with the bucket may be, for names and attributes in a
    /// directory whose `user.ebb.outside` is `policy` (in ms). The result is up to a second less
    /// than the policy, because a client may cache a reply for one more second.
    fn comparison_age_max(&self, policy: Option<u64>) -> Duration {
        let of_policy = |ms: u64| Duration::from_millis(ms.saturating_sub(1_000).max(ms / 2));
        policy.filter(|ms| *ms > 0).map_or(self.default_comparison_age_max(), of_policy)
    }

    /// Clears the cache of recently compared inodes. Called when a directory's `user.ebb.outside`
    /// has changed, because that may make a comparison due sooner.
    pub(crate) fn forget_compared_inodes(&self) {
        self.comparisons.state().inode_compared_at.clear();
    }

    /// Whether a file's attributes, or a directory's names, are fresh enough to be prefetched to a
    /// client a second before use. That is so if no comparison with the bucket is due, and
    /// `user.ebb.outside` doesn't demand more frequent comparisons than the default.
    pub(crate) fn is_fresh(&self, inode: InodeId, is_dir: bool) -> bool {
        self.has_default_age_limit(inode)
            && match is_dir {
                true => {
                    !self.is_slow_to_list(inode)
                        && matches!(self.names_comparison_due(inode), Ok(None))
                }
                false => matches!(self.file_comparison_due(inode, true), Ok(None)),
            }
    }

    /// Whether the inode is known to need comparisons with the bucket no more often than the
    /// default.
    pub(crate) fn has_default_age_limit(&self, inode: InodeId) -> bool {
        self.has_lower_age_limit(inode) == Some(false)
    }

    /// Whether the inode's `user.ebb.outside` demands more frequent comparisons with the bucket
    /// than the default. Returns `None` if this metadata shard doesn't have the inode.
    pub(crate) fn has_lower_age_limit(&self, inode: InodeId) -> Option<bool> {
        let policy = self.voter.peek(|_, r| r.outside_ms(inode)).ok()?.ok()?;
        Some(policy.is_some_and(|ms| ms < self.config.timings.outside_ms))
    }

    /// Whether a directory is compared with the bucket less often than usual, because listing the
    /// directory takes long.
    fn is_slow_to_list(&self, dir: InodeId) -> bool {
        let took = self.comparisons.state().last_listing_by_dir.get(&dir).map(|(_, took)| *took);
        took.is_some_and(|took| {
            took * RELIST_PAUSE_PER_LISTING_TIME > self.default_comparison_age_max()
        })
    }

    /// Checks whether a file must be compared with the bucket again. If so, returns what is known
    /// of the file's object, and the maximum allowed age of a comparison.
    fn file_comparison_due(
        &self,
        inode: InodeId,
        is_open: bool,
    ) -> FsResult<Option<(Revalidation, Duration)>> {
        let limit = self.default_comparison_age_max();
        if self.comparisons.is_compared_within(inode, limit / 2) {
            return Ok(None);
        }
        let known = self.voter.peek(|_, r| (r.revalidation(inode), r.outside_ms(inode)));
        let (Ok(known), Ok(policy)) = known.map_err(fs_error)? else { return Ok(None) };
        // The file has no clean object to compare with.
        let Some(known) = known else { return Ok(None) };
        let age_max = match policy {
            Some(POLICY_NEVER_COMPARE) => return Ok(None),
            Some(0) if is_open => Duration::ZERO,
            policy => self.comparison_age_max(policy),
        };
        let seen = self.comparisons.oldest_comparison_in(&known.key, Some(&key_after(&known.key)));
        let at = seen.max(instant_of(known.validated_at));
        if let Some(at) = at.filter(|at| at.elapsed() < age_max) {
            if policy.is_none() {
                self.comparisons.record_inode_compared(inode, at);
            }
            if seen.is_none() {
                // The client may cache the reply under a lease. Recording the key as a compared
                // range makes the periodic scans cover it, so that an outside change is noticed.
                self.comparisons.record_key_compared(&known.key, at);
            }
            return Ok(None);
        }
        Ok(Some((known, age_max)))
    }

    /// Compares a file with its object, if the last comparison is too old. Called before a client
    /// gets the file's attributes or bytes. Returns `true` after a comparison: attributes may have
    /// changed.
    pub(crate) async fn refresh_file(
        self: &Arc<Self>,
        inode: InodeId,
        is_open: bool,
    ) -> FsResult<bool> {
        let Some((known, age_max)) = self.file_comparison_due(inode, is_open)? else {
            return Ok(false);
        };
        let lacks_attrs = self.voter.peek(|_, r| matches!(r.attr(inode), Ok((_, true))));
        if lacks_attrs.map_err(fs_error)?
            && !age_max.is_zero()
            && self.s3_health.is_breaker_closed()
        {
            // The file's attributes come from a listing, so a scan is enough and no HEAD is needed
            // (R108). The scan also covers the neighbouring keys.
            let objects = Arc::clone(self);
            let scan = fair_queue::spawn(async move { objects.scan_for_client(&known.key).await });
            if ebb_rpc::awake::timeout(S3_COMPARISON_WAIT_MAX, scan).await.is_err() {
                self.s3_health.record_timeout("a LIST took too long");
            }
            return Ok(true);
        }
        // Scans the neighbouring keys in the background: a client that opens one file mostly opens
        // the other files of the directory next.
        let directory = known.key.rfind('/').map_or("", |at| &known.key[..=at]);
        let begun = self.comparisons.oldest_comparison_in(directory, Some(&key_after(directory)));
        let is_begun = begun.is_some_and(|at| at.elapsed() < self.default_comparison_age_max() / 2);
        self.scan_in_background(if is_begun { &known.key } else { directory });
        if !self.s3_health.is_breaker_closed() {
            return Ok(false);
        }
        Box::pin(self.compare_with_known_object(inode, known)).await?;
        Ok(true)
    }

    /// Makes the periodic bucket scans cover the files of a readdir page, because a client may
    /// cache their attributes under a lease. The files may not be covered yet: listing a
    /// directory's direct entries records no key range, and a new directory was never scanned.
    pub(crate) fn include_in_scans(&self, dir: InodeId, page: &[DirEntry]) {
        let is_dir = |entry: &&DirEntry| entry.attr.kind == FileKind::Directory;
        let object = |entry: &&DirEntry| {
            let is_clean = entry.known == KnownPart::Attrs && !entry.attr.dirty;
            is_clean
                .then(|| self.voter.peek(|_, r| r.revalidation(entry.attr.inode)))?
                .ok()?
                .ok()?
        };
        // This query has a side effect: it marks the key range as in use, so the scan loop keeps
        // scanning the range.
        let is_seen = |from: &str, to: &str| {
            self.comparisons.oldest_comparison_in(from, Some(&key_after(to))).is_some()
        };
        let is_never = || {
            matches!(self.voter.peek(|_, r| r.outside_ms(dir)), Ok(Ok(Some(POLICY_NEVER_COMPARE))))
        };
        let mut by_key = Vec::from_iter(page);
        by_key.sort_by_cached_key(|e| [&e.name[..], if is_dir(e) { b"/" } else { b"" }].concat());
        // Handles each run of files between two subdirectories as one key range, because those
        // files have adjacent S3 keys.
        for files in by_key.split(is_dir) {
            let ends = files.iter().find_map(object).zip(files.iter().rev().find_map(object));
            if ends.is_some_and(|(first, last)| !is_seen(&first.key, &last.key) && !is_never())
                && let Some(new) =
                    files.iter().filter_map(object).find(|o| !is_seen(&o.key, &o.key))
                && let Some(at) = instant_of(new.validated_at)
            {
                self.comparisons.record_key_compared(&new.key, at);
                is_seen(&new.key, &new.key);
            }
        }
    }

    /// Checks whether a directory's names must be compared with the bucket again. If so, returns
    /// the directory's S3 prefix and the maximum allowed age of a comparison.
    fn names_comparison_due(&self, dir: InodeId) -> FsResult<Option<(String, Duration)>> {
        let limit = self.default_comparison_age_max();
        if self.comparisons.is_compared_within(dir, limit / 2) {
            return Ok(None);
        }
        let known = self.voter.peek(|_, r| -> FsResult<_> {
            Ok((r.listed_at(dir)?, r.prefix_and_listing_state(dir)?.0, r.outside_ms(dir)?))
        });
        let Ok((Some(listed), prefix, policy)) = known.map_err(fs_error)? else {
            return Ok(None);
        };
        if policy == Some(POLICY_NEVER_COMPARE) {
            return Ok(None);
        }
        let (from, end) = key_range_of_prefix(&prefix);
        let mut since =
            self.comparisons.oldest_comparison_in(from, end.as_deref()).max(instant_of(listed));
        let mut age_max = self.comparison_age_max(policy);
        if let Some((at, took)) = self.comparisons.state().last_listing_by_dir.get(&dir) {
            (since, age_max) =
                (since.max(Some(*at)), age_max.max(*took * RELIST_PAUSE_PER_LISTING_TIME));
        }
        if since.is_some_and(|at| at.elapsed() < age_max) {
            if let Some(at) = since.filter(|_| policy.is_none()) {
                self.comparisons.record_inode_compared(dir, at);
            }
            return Ok(None);
        }
        Ok(Some((prefix, age_max)))
    }

    /// Compares a directory's names with the bucket, if the last comparison is too old. Called
    /// before a client learns the names, or that `name` doesn't exist. Returns `true` after a
    /// comparison: names may have changed. Does nothing for a directory that was never listed.
    pub(crate) async fn refresh_names(
        self: &Arc<Self>,
        dir: InodeId,
        name: Option<&[u8]>,
    ) -> FsResult<bool> {
        let Some((prefix, age_max)) = self.names_comparison_due(dir)? else { return Ok(false) };
        let name = name.and_then(|name| std::str::from_utf8(name).ok());
        let name = name.map(|name| format!("{prefix}{name}"));
        if let Some(key) = &name {
            let end = format!("{key}0");
            let at = self.comparisons.oldest_comparison_in(key, Some(&end));
            if at.is_some_and(|at| at.elapsed() < age_max) {
                return Ok(false);
            }
        }
        if !self.s3_health.is_breaker_closed() {
            // S3 is unavailable, so the client gets the known names without waiting. One background
            // scan tries S3 on behalf of all callers.
            self.scan_in_background(&prefix);
            return Ok(false);
        }
        let objects = Arc::clone(self);
        let refresh = fair_queue::spawn(async move {
            if name.is_some() || !objects.continue_scan(dir, &prefix, age_max).await {
                objects.compare_directory_now(dir, &prefix, name).await;
            }
        });
        if ebb_rpc::awake::timeout(S3_COMPARISON_WAIT_MAX, refresh).await.is_err() {
            self.s3_health.record_timeout("a LIST took too long");
        }
        Ok(true)
    }

    /// Like [`Self::refresh_names`], but in the background. Does nothing while
    /// [`BACKGROUND_SCANS_MAX`] background scans are running.
    pub(crate) fn refresh_names_soon(self: &Arc<Self>, dir: InodeId) {
        let Ok(Some((prefix, _))) = self.names_comparison_due(dir) else { return };
        if self.s3_health.is_breaker_closed() && self.register_background_scan(&prefix) {
            let objects = Arc::clone(self);
            fair_queue::spawn(async move {
                objects.compare_directory_now(dir, &prefix, None).await;
                objects.comparisons.state().background_scan_keys.remove(&prefix);
            });
        }
    }

    /// Registers a background scan that begins at the key `from`. Returns `false` if the scan must
    /// not start, because the same scan or too many others are running.
    fn register_background_scan(&self, from: &str) -> bool {
        let mut state = self.comparisons.state();
        state.background_scan_keys.len() < BACKGROUND_SCANS_MAX
            && state.background_scan_keys.insert(from.to_owned())
    }

    /// Whether the directory was compared with the bucket so recently that opening one of its files
    /// needs no new comparison. Never true where `user.ebb.outside` overrides the default age.
    pub(crate) fn is_recently_compared(&self, dir: InodeId) -> bool {
        self.comparisons.is_compared_within(dir, self.default_comparison_age_max())
    }

    /// Continues a bucket scan that has just covered the first keys of a directory, as when a
    /// program descends a directory tree. Lists the directory's direct entries, and scans the next
    /// keys in the background. Returns `false`, and does nothing, if no recent scan has ended
    /// within the directory.
    async fn continue_scan(
        self: &Arc<Self>,
        dir: InodeId,
        prefix: &str,
        age_max: Duration,
    ) -> bool {
        let next = Instant::now().checked_sub(age_max / 2).and_then(|recent| {
            let state = self.comparisons.state();
            // A scan is continued only once for each directory. Otherwise each listing of a huge
            // directory would mark more keys as in use, and so add periodic scans.
            state
                .compared_ranges
                .first_key_not_compared_since(prefix, recent)
                .filter(|_| !state.last_listing_by_dir.contains_key(&dir))
        });
        let Some(next) = next.filter(|next| next != prefix) else { return false };
        self.scan_in_background(&next);
        self.relist_and_record_time(dir).await;
        true
    }

    /// Compares a directory with the bucket now, by scanning the keys below its prefix. If one scan
    /// doesn't cover all those keys, also scans from `name`, for which the client waits, and then
    /// lists the directory's direct entries.
    async fn compare_directory_now(
        self: &Arc<Self>,
        dir: InodeId,
        prefix: &str,
        name: Option<String>,
    ) {
        let (from, end) = key_range_of_prefix(prefix);
        let asked = Instant::now();
        let scanned = self.scan_for_client(from).await;
        let is_seen = |from: &str, end: Option<&str>| {
            self.comparisons.oldest_comparison_in(from, end).is_some_and(|at| at >= asked)
        };
        if scanned.is_err() || is_seen(from, end.as_deref()) {
            return;
        }
        if let Some(key) = name {
            if !is_seen(&key, Some(&format!("{key}0"))) {
                let _ = self.scan_for_client(&key).await;
            }
            let objects = Arc::clone(self);
            fair_queue::spawn(async move { objects.relist_and_record_time(dir).await });
            return;
        }
        self.relist_and_record_time(dir).await;
    }

    /// Lists a directory's direct entries from S3 again, and records how long that took. Only one
    /// listing of a directory runs at a time.
    async fn relist_and_record_time(&self, dir: InodeId) {
        let asked = Instant::now();
        let lock = self.listing_locks.lock(dir);
        let _listing = lock.lock().await;
        if self
            .comparisons
            .state()
            .last_listing_by_dir
            .get(&dir)
            .is_some_and(|(at, _)| *at >= asked)
        {
            return;
        }
        let begun = Instant::now();
        match self.relist_directory(dir).await {
            Ok(()) => {
                let mut state = self.comparisons.state();
                if state.last_listing_by_dir.len() >= CACHED_COMPARISONS_MAX {
                    state.last_listing_by_dir.clear();
                }
                state.last_listing_by_dir.insert(dir, (begun, begun.elapsed()));
            }
            Err(e) => tracing::debug!(%dir, error = %e, "listing a directory again failed"),
        }
    }

    /// Runs [`Self::scan_for_client`] in the background, unless [`BACKGROUND_SCANS_MAX`] background
    /// scans are running.
    fn scan_in_background(self: &Arc<Self>, from: &str) {
        if !self.register_background_scan(from) {
            return;
        }
        let (objects, from) = (Arc::clone(self), from.to_owned());
        fair_queue::spawn(async move {
            if objects.s3_health.admit_optional_call()
                && let Err(e) = objects.scan_for_client(&from).await
            {
                tracing::debug!(from, error = %e, "scanning the bucket for changes failed");
            }
            objects.comparisons.state().background_scan_keys.remove(&from);
        });
    }

    /// Runs [`Self::scan_from`] for a client, and marks the keys as in use, so that the loop scans
    /// them again.
    async fn scan_for_client(&self, from: &str) -> FsResult<()> {
        self.scan_from(from).await?;
        self.comparisons.oldest_comparison_in(from, Some(&key_after(from)));
        Ok(())
    }

    /// Runs one scan: lists a thousand keys, beginning at `from`, and commits the changes that
    /// other programs made to those keys. If the same scan is already running, waits for its end
    /// first.
    ///
    /// This doesn't mark the keys as in use. Otherwise the scan loop would scan them for ever.
    async fn scan_from(&self, from: &str) -> FsResult<()> {
        let asked = Instant::now();
        let lock = self.scan_locks.lock(from.to_owned());
        let _scan = lock.lock().await;
        let seen = self.comparisons.state().compared_ranges.key_compared_at(from);
        if seen.is_some_and(|at| at >= asked) {
            return Ok(());
        }
        let listed_at = self.voter.peek(|_, r| r.sequence()).map_err(fs_error)??;
        let (begun, sent) = (now(), Instant::now());
        let (start_after, is_folder) = (key_before(from), from.ends_with('/'));
        let mut page = self.list_keys_after(&start_after).await?;
        let is_passed = page.next.is_none() || page.objects.iter().any(|o| o.key.as_str() > from);
        // A read-only cluster doesn't probe the server, so it must assume that the server may skip
        // folders.
        let may_skip = self.conditions().bare_markers || self.config.bucket.read_only;
        if may_skip
            && is_folder
            && is_passed
            && !page.objects.iter().any(|o| o.key.starts_with(from))
        {
            // The page lacks the folder `from`. SeaweedFS sorts a folder by its name without the
            // '/', and so may have skipped the folder. A LIST that starts at the folder's own key
            // finds its objects.
            page = self.list_keys_after(from).await?;
        }
        let end = match (&page.next, page.objects.last()) {
            (Some(_), Some(last)) => Some(key_after(&last.key)),
            _ => None,
        };
        let from = match start_after.is_empty() {
            true => start_after,
            false if is_folder => from.to_owned(),
            false => key_after(&start_after),
        };
        let end = self.commit_changed_files(&from, end, begun, &page.objects).await?;
        self.commit_new_names(listed_at, &page.objects).await?;
        self.comparisons.state().compared_ranges.record_compared(&from, end, sent);
        Ok(())
    }

    async fn list_keys_after(&self, key: &str) -> FsResult<ListPage> {
        count(&self.counts.s3_lists);
        let request = ListRequest {
            start_after: (!key.is_empty()).then(|| key.to_owned()),
            max_keys: Some(super::list::LIST_PAGE_KEYS_MAX),
            ..ListRequest::default()
        };
        self.list_with_permit(&request).await.map_err(|e| super::fs_error(&e))
    }

    /// Compares the known files in the key range `from..end` with an S3 listing, and checks each
    /// file that differs with a HEAD. Returns the exclusive end of the key range that was compared.
    async fn commit_changed_files(
        &self,
        from: &str,
        mut end: Option<String>,
        begun: Time,
        objects: &[ListedObject],
    ) -> FsResult<Option<String>> {
        let listed: HashMap<&str, &ListedObject> =
            objects.iter().map(|o| (o.key.as_str(), o)).collect();
        let (mut at, mut changed) = (from.to_owned(), Vec::new());
        loop {
            let (last, found) = self
                .voter
                .step(|_, r| -> FsResult<_> {
                    let page = r.key_owners_in_range(&at, end.as_deref(), KEYS_PER_STATE_READ)?;
                    let last = page.last().map(|(key, _)| key.clone());
                    let mut found = Vec::new();
                    for (key, inode) in page {
                        let object = listed.get(key.as_str()).map(|o| {
                            let etag = o.etag.as_str().to_owned();
                            let written = attributes::written_at(o.last_modified.into());
                            let object = IngestObject { key: key.clone(), etag, size: o.size };
                            (object, self.comparisons.unchecked_mtime(inode, written))
                        });
                        let object = object.as_ref().map(|(object, written)| (object, *written));
                        // An error means that the inode's record is damaged. The inode is skipped
                        // and left to `ebb fsck`, so that the other files are still compared.
                        if r.is_contradicted_by_listing(inode, begun, object).unwrap_or(false) {
                            found.push(inode);
                        }
                    }
                    Ok((last, found))
                })
                .await
                .map_err(fs_error)??;
            changed.extend(found);
            let Some(last) = last else { break };
            at = key_after(&last);
            if changed.len() > KEYS_PER_STATE_READ {
                // Many files differ from the listing. To bound the number of HEADs, this scan ends
                // here, and the next scan continues from this key.
                end = Some(at);
                break;
            }
        }
        let mut compared = futures::stream::iter(changed)
            .map(|inode| self.compare_file_with_s3(inode))
            .buffer_unordered(CONCURRENT_COMPARISONS_MAX);
        while let Some(result) = compared.next().await {
            result?;
        }
        Ok(end)
    }

    /// Commits the new names that a scan found in completely listed directories.
    async fn commit_new_names(&self, listed_at: u64, objects: &[ListedObject]) -> FsResult<()> {
        let mut new: Vec<(InodeId, Vec<IngestEntry>)> = Vec::new();
        let mut entered = "";
        for step in objects.chunks(KEYS_PER_STATE_READ) {
            let unknown = self.voter.step(|_, r| -> FsResult<_> {
                let mut unknown = Vec::new();
                for object in step {
                    // Most keys belong to known files, and are skipped here.
                    if r.owner_of(&object.key)?.is_none()
                        && let Ok(Some((dir, end))) = r.first_missing_component(&object.key)
                    {
                        unknown.push((dir, end, object));
                    }
                }
                Ok(unknown)
            });
            for (dir, end, object) in unknown.await.map_err(fs_error)?? {
                let path = &object.key[..end];
                if path == entered {
                    continue;
                }
                entered = path;
                let name = path.rsplit('/').next().unwrap_or_default();
                let entry = match object.key.len() {
                    whole if whole == end => list::file_entry(&self.config.bucket, name, object),
                    _ => list::directory_entry(&self.config.bucket, name, format!("{path}/")),
                };
                match new.last_mut().filter(|(last, _)| *last == dir) {
                    Some((_, entries)) => entries.push(entry),
                    None => new.push((dir, vec![entry])),
                }
            }
        }
        for (dir, entries) in new {
            self.load_directory_attrs(dir).await?;
            match self
                .submit_internal(Command::Ingest {
                    dir,
                    applied_count_at_listing: listed_at,
                    entries,
                    page: None,
                })
                .await
            {
                // `Invalid` means that the state machine no longer remembers all deletes since the
                // LIST was sent, and so refuses these entries. The next scan finds the names again.
                Ok(_) | Err(FsError::Invalid(_)) => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// The leader's loop that scans the bucket for outside changes. It rescans each key range that
    /// clients use before the last scan of that range is too old.
    pub(crate) async fn run_bucket_scans(self: &Arc<Self>, stop: StopSignal) {
        let limit = self.default_comparison_age_max();
        let interval = (limit / 8).max(Duration::from_millis(20));
        while !stop.sleep(interval).await {
            let due = self.comparisons.state().compared_ranges.ranges_due_for_scan(
                Instant::now(),
                KEY_RANGE_IDLE_TIMEOUT,
                limit / 2,
            );
            for from in due.into_iter().take(SCANS_PER_ROUND_MAX) {
                // The previous scan may have covered the beginning of this range.
                let seen = self.comparisons.state().compared_ranges.key_compared_at(&from);
                if seen.is_some_and(|at| at.elapsed() < limit / 2)
                    || !self.s3_health.admit_optional_call()
                {
                    continue;
                }
                if let Err(e) = self.scan_from(&from).await {
                    tracing::debug!(from, error = %e, "scanning the bucket for changes failed");
                }
            }
        }
    }
}
