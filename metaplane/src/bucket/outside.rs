//! Finds changes that other programs make in the bucket. Metadata that clients get is at most
//! `outside_ms` old, and requests for younger metadata don't wait for S3.
//!
//! A *scan* is one LIST of a thousand keys, wherever they are in the tree. Its result is compared
//! with the known files, and [`RevalidatedS3KeyRanges`] remembers which keys were compared when. Key ranges
//! in use are scanned again before they are too old. After a pause, a client waits for one scan,
//! and for a second at most. While S3 is unavailable, clients get the known metadata.

use super::BucketManager;
use super::seen::{
    RevalidatedS3KeyRanges, key_range_of_prefix, lexicographic_successor_key,
    start_after_key_preceding,
};
use super::{attributes, fair_queue, list};
use crate::base::{StopSignal, fs_error, increment_counter};
use ebb_bucket::{ListPage, ListRequest, ListedObject};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::flush::{DirEntryFromS3, ListedS3Object};
use ebb_metaplane_protocol::query::{AttrCompleteness, DirEntry};
use ebb_metaplane_protocol::{Command, FileKind, FsError, FsResult, UnixNanos};
use ebb_namespace::S3RevalidationInfo;
use ebb_voter::raft::clock::now;
use futures::StreamExt;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Maximum time for which a client waits for a comparison with S3. After that, the client gets the
/// older metadata that is already known.
pub(super) const S3_REVALIDATION_WAIT_MAX: Duration = Duration::from_secs(1);
/// A key range counts as in use for this long after a client's access. Ranges in use are scanned
/// for outside changes periodically, so that clients needn't wait for a scan.
const KEY_RANGE_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of bucket scans in one round of the scan loop. Further key ranges are scanned
/// when clients use them again.
const BUCKET_SCANS_PER_TICK_MAX: usize = 16;
/// Maximum number of bucket scans that run in the background for clients. The age of a scan's
/// result counts from its request. More scans would queue up at a busy S3, and their results would
/// be too old on arrival.
const BACKGROUND_BUCKET_SCANS_MAX: usize = 4;
/// Number of keys that are compared in one read of the state machine. That takes about a
/// millisecond; then other tasks run.
const KEYS_REVALIDATED_PER_BATCH: usize = 200;
/// Maximum number of changed files that one scan checks with concurrent HEAD requests.
const CONCURRENT_REVALIDATIONS_MAX: usize = 16;
/// Maximum number of inodes whose last comparison with the bucket is cached. A full cache is
/// cleared, which costs one more read of the state machine for each inode.
const REVALIDATION_CACHE_INODES_MAX: usize = 100_000;
/// The value of `user.ebb.outside` for a directory that is never compared with the bucket again.
const POLICY_NEVER_REVALIDATE: u64 = u64::MAX;
/// A directory is listed again only after this multiple of the time that its last listing took. So
/// huge directories aren't listed all the time.
const RELIST_PAUSE_PER_LISTING_TIME: u32 = 20;

/// Records when keys, files and directories were last compared with the bucket.
#[derive(Debug, Default)]
pub(crate) struct S3RevalidationTracker(Mutex<S3RevalidationState>);

#[derive(Debug, Default)]
struct S3RevalidationState {
    revalidated_key_ranges: RevalidatedS3KeyRanges,
    /// When each inode was last compared with the bucket. This cache saves the lookup of the
    /// inode's key among the compared key ranges.
    inode_revalidated_at: HashMap<InodeId, Instant>,
    /// For each directory that is too large for one scan: when the last listing of its direct
    /// entries began, and how long that listing took.
    last_listing_timing_by_dir: HashMap<InodeId, (Instant, Duration)>,
    /// The modification times of objects that were checked and found unchanged. They only seemed
    /// new, because S3's clock differs from the leader's.
    revalidated_s3_mtime_by_inode: HashMap<InodeId, UnixNanos>,
    /// The first keys of the scans that run in the background.
    background_scan_start_keys: HashSet<String>,
}

impl S3RevalidationTracker {
    fn lock_state(&self) -> MutexGuard<'_, S3RevalidationState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the inode's metadata was compared with the bucket less than `limit` ago.
    fn is_revalidated_within(&self, inode: InodeId, limit: Duration) -> bool {
        self.lock_state().inode_revalidated_at.get(&inode).is_some_and(|at| at.elapsed() < limit)
    }

    fn record_inode_revalidated(&self, inode: InodeId, at: Instant) {
        let inodes = &mut self.lock_state().inode_revalidated_at;
        if inodes.len() >= REVALIDATION_CACHE_INODES_MAX {
            inodes.clear();
        }
        inodes.insert(inode, at);
    }

    fn oldest_revalidation_in_range(&self, from: &str, end: Option<&str>) -> Option<Instant> {
        self.lock_state().revalidated_key_ranges.oldest_revalidation_in_range(
            from,
            end,
            Instant::now(),
        )
    }

    /// Returns the modification time to use when an object is compared with its inode. That is
    /// `at`, the time that S3 reports, unless that write was already checked: then it is
    /// `i64::MIN`, so that the write doesn't count as a change again.
    pub(super) fn mask_already_revalidated_mtime(
        &self,
        inode: InodeId,
        at: UnixNanos,
    ) -> UnixNanos {
        let known = self.lock_state().revalidated_s3_mtime_by_inode.get(&inode) == Some(&at);
        if known { UnixNanos(i64::MIN) } else { at }
    }

    /// Records that the inode's object with the S3 modification time `at` has been checked, so that
    /// the same write isn't checked again.
    pub(super) fn record_s3_mtime_revalidated(&self, inode: InodeId, at: UnixNanos) {
        let written = &mut self.lock_state().revalidated_s3_mtime_by_inode;
        if written.len() >= REVALIDATION_CACHE_INODES_MAX {
            written.clear();
        }
        written.insert(inode, at);
    }

    /// Records that a single S3 key was compared with the bucket, by a request that was sent at
    /// `at`.
    pub(super) fn record_key_revalidated(&self, s3_key: &str, at: Instant) {
        self.lock_state().revalidated_key_ranges.record_range_revalidated(
            s3_key,
            Some(lexicographic_successor_key(s3_key)),
            at,
        );
    }
}

/// Converts a wall-clock time from the Raft log to a monotonic instant. Returns `None` for a time
/// in the future.
fn instant_of(at: UnixNanos) -> Option<Instant> {
    let age = u64::try_from(now().0.saturating_sub(at.0)).ok()?;
    Instant::now().checked_sub(Duration::from_nanos(age))
}

impl BucketManager {
    fn default_revalidation_interval(&self) -> Duration {
        Duration::from_millis(self.config.timings.outside_ms)
    }

    /// Returns how old the last comparison with the bucket may be, for names and attributes in a
    /// directory whose `user.ebb.outside` is `policy` (in ms). The result is up to a second less
    /// than the policy, because a client may cache a reply for one more second.
    fn revalidation_interval_for_policy(&self, policy_ms: Option<u64>) -> Duration {
        let of_policy = |ms: u64| Duration::from_millis(ms.saturating_sub(1_000).max(ms / 2));
        policy_ms.filter(|ms| *ms > 0).map_or(self.default_revalidation_interval(), of_policy)
    }

    /// Clears the cache of recently compared inodes. Called when a directory's `user.ebb.outside`
    /// has changed, because that may make a comparison due sooner.
    pub(crate) fn clear_inode_revalidation_cache(&self) {
        self.revalidation_tracker.lock_state().inode_revalidated_at.clear();
    }

    /// Whether a file's attributes, or a directory's names, are fresh enough to be prefetched to a
    /// client a second before use. That is so if no comparison with the bucket is due, and
    /// `user.ebb.outside` doesn't demand more frequent comparisons than the default.
    pub(crate) fn is_metadata_fresh_for_prefetch(&self, inode: InodeId, is_dir: bool) -> bool {
        self.has_no_short_revalidation_interval(inode)
            && match is_dir {
                true => {
                    !self.is_slow_to_list(inode)
                        && matches!(self.check_dir_revalidation_due(inode), Ok(None))
                }
                false => matches!(self.check_file_revalidation_due(inode, true), Ok(None)),
            }
    }

    /// Whether the inode is known to need comparisons with the bucket no more often than the
    /// default.
    pub(crate) fn has_no_short_revalidation_interval(&self, inode: InodeId) -> bool {
        self.has_short_revalidation_interval(inode) == Some(false)
    }

    /// Whether the inode's `user.ebb.outside` demands more frequent comparisons with the bucket
    /// than the default. Returns `None` if this metadata shard doesn't have the inode.
    pub(crate) fn has_short_revalidation_interval(&self, inode: InodeId) -> Option<bool> {
        let policy =
            self.voter.read_local_state(|_, r| r.s3_revalidation_interval_ms(inode)).ok()?.ok()?;
        Some(policy.is_some_and(|ms| ms < self.config.timings.outside_ms))
    }

    /// Whether a directory is compared with the bucket less often than usual, because listing the
    /// directory takes long.
    fn is_slow_to_list(&self, dir: InodeId) -> bool {
        let took = self
            .revalidation_tracker
            .lock_state()
            .last_listing_timing_by_dir
            .get(&dir)
            .map(|(_, took)| *took);
        took.is_some_and(|took| {
            took * RELIST_PAUSE_PER_LISTING_TIME > self.default_revalidation_interval()
        })
    }

    /// Checks whether a file must be compared with the bucket again. If so, returns what is known
    /// of the file's object, and the maximum allowed age of a comparison.
    fn check_file_revalidation_due(
        &self,
        inode: InodeId,
        is_open: bool,
    ) -> FsResult<Option<(S3RevalidationInfo, Duration)>> {
        let limit = self.default_revalidation_interval();
        if self.revalidation_tracker.is_revalidated_within(inode, limit / 2) {
            return Ok(None);
        }
        let known = self.voter.read_local_state(|_, r| {
            (r.s3_revalidation_info(inode), r.s3_revalidation_interval_ms(inode))
        });
        let (Ok(known), Ok(policy)) = known.map_err(fs_error)? else { return Ok(None) };
        // The file has no clean object to compare with.
        let Some(known) = known else { return Ok(None) };
        let age_max = match policy {
            Some(POLICY_NEVER_REVALIDATE) => return Ok(None),
            Some(0) if is_open => Duration::ZERO,
            policy => self.revalidation_interval_for_policy(policy),
        };
        let seen = self.revalidation_tracker.oldest_revalidation_in_range(
            &known.s3_key,
            Some(&lexicographic_successor_key(&known.s3_key)),
        );
        let at = seen.max(instant_of(known.revalidated_at));
        if let Some(at) = at.filter(|at| at.elapsed() < age_max) {
            if policy.is_none() {
                self.revalidation_tracker.record_inode_revalidated(inode, at);
            }
            if seen.is_none() {
                // The client may cache the reply under a lease. Recording the key as a compared
                // range makes the periodic scans cover it, so that an outside change is noticed.
                self.revalidation_tracker.record_key_revalidated(&known.s3_key, at);
            }
            return Ok(None);
        }
        Ok(Some((known, age_max)))
    }

    /// Compares a file with its object, if the last comparison is too old. Called before a client
    /// gets the file's attributes or bytes. Returns `true` after a comparison: attributes may have
    /// changed.
    pub(crate) async fn revalidate_file_if_due(
        self: &Arc<Self>,
        inode: InodeId,
        is_open: bool,
    ) -> FsResult<bool> {
        let Some((known, age_max)) = self.check_file_revalidation_due(inode, is_open)? else {
            return Ok(false);
        };
        let lacks_attrs = self
            .voter
            .read_local_state(|_, r| matches!(r.attr_and_needs_s3_head(inode), Ok((_, true))));
        if lacks_attrs.map_err(fs_error)?
            && !age_max.is_zero()
            && self.s3_health.is_breaker_closed()
        {
            // The file's attributes come from a listing, so a scan is enough and no HEAD is needed
            // (R108). The scan also covers the neighbouring keys.
            let objects = Arc::clone(self);
            let scan = fair_queue::spawn_for_current_requester(async move {
                objects.scan_bucket_for_client(&known.s3_key).await
            });
            if ebb_rpc::awake::timeout_excluding_stalls(S3_REVALIDATION_WAIT_MAX, scan)
                .await
                .is_err()
            {
                self.s3_health.record_timeout("a LIST took too long");
            }
            return Ok(true);
        }
        // Scans the neighbouring keys in the background: a client that opens one file mostly opens
        // the other files of the directory next.
        let directory = known.s3_key.rfind('/').map_or("", |at| &known.s3_key[..=at]);
        let begun = self
            .revalidation_tracker
            .oldest_revalidation_in_range(directory, Some(&lexicographic_successor_key(directory)));
        let is_begun =
            begun.is_some_and(|at| at.elapsed() < self.default_revalidation_interval() / 2);
        self.scan_bucket_in_background(if is_begun { &known.s3_key } else { directory });
        if !self.s3_health.is_breaker_closed() {
            return Ok(false);
        }
        Box::pin(self.revalidate_file_with_head(inode, known)).await?;
        Ok(true)
    }

    /// Makes the periodic bucket scans cover the files of a readdir page, because a client may
    /// cache their attributes under a lease. The files may not be covered yet: listing a
    /// directory's direct entries records no key range, and a new directory was never scanned.
    pub(crate) fn include_entries_in_bucket_scans(&self, dir: InodeId, page: &[DirEntry]) {
        let is_dir = |entry: &&DirEntry| entry.attr.kind == FileKind::Directory;
        let object = |entry: &&DirEntry| {
            let is_clean =
                entry.attr_completeness == AttrCompleteness::Attrs && !entry.attr.is_dirty;
            is_clean
                .then(|| {
                    self.voter.read_local_state(|_, r| r.s3_revalidation_info(entry.attr.inode))
                })?
                .ok()?
                .ok()?
        };
        // This query has a side effect: it marks the key range as in use, so the scan loop keeps
        // scanning the range.
        let is_seen = |from: &str, to: &str| {
            self.revalidation_tracker
                .oldest_revalidation_in_range(from, Some(&lexicographic_successor_key(to)))
                .is_some()
        };
        let is_never = || {
            matches!(
                self.voter.read_local_state(|_, r| r.s3_revalidation_interval_ms(dir)),
                Ok(Ok(Some(POLICY_NEVER_REVALIDATE)))
            )
        };
        let mut by_key = Vec::from_iter(page);
        by_key.sort_by_cached_key(|e| [&e.name[..], if is_dir(e) { b"/" } else { b"" }].concat());
        // Handles each run of files between two subdirectories as one key range, because those
        // files have adjacent S3 keys.
        for files in by_key.split(is_dir) {
            let ends = files.iter().find_map(object).zip(files.iter().rev().find_map(object));
            if ends
                .is_some_and(|(first, last)| !is_seen(&first.s3_key, &last.s3_key) && !is_never())
                && let Some(new) =
                    files.iter().filter_map(object).find(|o| !is_seen(&o.s3_key, &o.s3_key))
                && let Some(at) = instant_of(new.revalidated_at)
            {
                self.revalidation_tracker.record_key_revalidated(&new.s3_key, at);
                is_seen(&new.s3_key, &new.s3_key);
            }
        }
    }

    /// Checks whether a directory's names must be compared with the bucket again. If so, returns
    /// the directory's S3 prefix and the maximum allowed age of a comparison.
    fn check_dir_revalidation_due(&self, dir: InodeId) -> FsResult<Option<(String, Duration)>> {
        let limit = self.default_revalidation_interval();
        if self.revalidation_tracker.is_revalidated_within(dir, limit / 2) {
            return Ok(None);
        }
        let known = self.voter.read_local_state(|_, r| -> FsResult<_> {
            Ok((
                r.s3_listing_completed_at(dir)?,
                r.s3_prefix_and_listing_state(dir)?.0,
                r.s3_revalidation_interval_ms(dir)?,
            ))
        });
        let Ok((Some(listed), prefix, policy)) = known.map_err(fs_error)? else {
            return Ok(None);
        };
        if policy == Some(POLICY_NEVER_REVALIDATE) {
            return Ok(None);
        }
        let (from, end) = key_range_of_prefix(&prefix);
        let mut since = self
            .revalidation_tracker
            .oldest_revalidation_in_range(from, end.as_deref())
            .max(instant_of(listed));
        let mut age_max = self.revalidation_interval_for_policy(policy);
        if let Some((at, took)) =
            self.revalidation_tracker.lock_state().last_listing_timing_by_dir.get(&dir)
        {
            (since, age_max) =
                (since.max(Some(*at)), age_max.max(*took * RELIST_PAUSE_PER_LISTING_TIME));
        }
        if since.is_some_and(|at| at.elapsed() < age_max) {
            if let Some(at) = since.filter(|_| policy.is_none()) {
                self.revalidation_tracker.record_inode_revalidated(dir, at);
            }
            return Ok(None);
        }
        Ok(Some((prefix, age_max)))
    }

    /// Compares a directory's names with the bucket, if the last comparison is too old. Called
    /// before a client learns the names, or that `name` doesn't exist. Returns `true` after a
    /// comparison: names may have changed. Does nothing for a directory that was never listed.
    pub(crate) async fn revalidate_dir_if_due(
        self: &Arc<Self>,
        dir: InodeId,
        name: Option<&[u8]>,
    ) -> FsResult<bool> {
        let Some((prefix, age_max)) = self.check_dir_revalidation_due(dir)? else {
            return Ok(false);
        };
        let name = name.and_then(|name| std::str::from_utf8(name).ok());
        let name = name.map(|name| format!("{prefix}{name}"));
        if let Some(key) = &name {
            let end = format!("{key}0");
            let at = self.revalidation_tracker.oldest_revalidation_in_range(key, Some(&end));
            if at.is_some_and(|at| at.elapsed() < age_max) {
                return Ok(false);
            }
        }
        if !self.s3_health.is_breaker_closed() {
            // S3 is unavailable, so the client gets the known names without waiting. One background
            // scan tries S3 on behalf of all callers.
            self.scan_bucket_in_background(&prefix);
            return Ok(false);
        }
        let objects = Arc::clone(self);
        let refresh = fair_queue::spawn_for_current_requester(async move {
            if name.is_some() || !objects.try_continue_bucket_scan(dir, &prefix, age_max).await {
                objects.revalidate_dir_now(dir, &prefix, name).await;
            }
        });
        if ebb_rpc::awake::timeout_excluding_stalls(S3_REVALIDATION_WAIT_MAX, refresh)
            .await
            .is_err()
        {
            self.s3_health.record_timeout("a LIST took too long");
        }
        Ok(true)
    }

    /// Like [`Self::revalidate_dir_if_due`], but in the background. Does nothing while
    /// [`BACKGROUND_BUCKET_SCANS_MAX`] background scans are running.
    pub(crate) fn revalidate_dir_in_background(self: &Arc<Self>, dir: InodeId) {
        let Ok(Some((prefix, _))) = self.check_dir_revalidation_due(dir) else { return };
        if self.s3_health.is_breaker_closed() && self.try_reserve_background_scan_slot(&prefix) {
            let objects = Arc::clone(self);
            fair_queue::spawn_for_current_requester(async move {
                objects.revalidate_dir_now(dir, &prefix, None).await;
                objects
                    .revalidation_tracker
                    .lock_state()
                    .background_scan_start_keys
                    .remove(&prefix);
            });
        }
    }

    /// Registers a background scan that begins at the key `from`. Returns `false` if the scan must
    /// not start, because the same scan or too many others are running.
    fn try_reserve_background_scan_slot(&self, start_key: &str) -> bool {
        let mut state = self.revalidation_tracker.lock_state();
        state.background_scan_start_keys.len() < BACKGROUND_BUCKET_SCANS_MAX
            && state.background_scan_start_keys.insert(start_key.to_owned())
    }

    /// Whether the directory was compared with the bucket so recently that opening one of its files
    /// needs no new comparison. Never true where `user.ebb.outside` overrides the default age.
    pub(crate) fn is_dir_recently_revalidated(&self, dir: InodeId) -> bool {
        self.revalidation_tracker.is_revalidated_within(dir, self.default_revalidation_interval())
    }

    /// Continues a bucket scan that has just covered the first keys of a directory, as when a
    /// program descends a directory tree. Lists the directory's direct entries, and scans the next
    /// keys in the background. Returns `false`, and does nothing, if no recent scan has ended
    /// within the directory.
    async fn try_continue_bucket_scan(
        self: &Arc<Self>,
        dir: InodeId,
        prefix: &str,
        age_max: Duration,
    ) -> bool {
        let next = Instant::now().checked_sub(age_max / 2).and_then(|recent| {
            let state = self.revalidation_tracker.lock_state();
            // A scan is continued only once for each directory. Otherwise each listing of a huge
            // directory would mark more keys as in use, and so add periodic scans.
            state
                .revalidated_key_ranges
                .first_key_not_revalidated_since(prefix, recent)
                .filter(|_| !state.last_listing_timing_by_dir.contains_key(&dir))
        });
        let Some(next) = next.filter(|next| next != prefix) else { return false };
        self.scan_bucket_in_background(&next);
        self.relist_and_record_time(dir).await;
        true
    }

    /// Compares a directory with the bucket now, by scanning the keys below its prefix. If one scan
    /// doesn't cover all those keys, also scans from `name`, for which the client waits, and then
    /// lists the directory's direct entries.
    async fn revalidate_dir_now(
        self: &Arc<Self>,
        dir: InodeId,
        prefix: &str,
        name: Option<String>,
    ) {
        let (from, end) = key_range_of_prefix(prefix);
        let asked = Instant::now();
        let scanned = self.scan_bucket_for_client(from).await;
        let is_seen = |from: &str, end: Option<&str>| {
            self.revalidation_tracker
                .oldest_revalidation_in_range(from, end)
                .is_some_and(|at| at >= asked)
        };
        if scanned.is_err() || is_seen(from, end.as_deref()) {
            return;
        }
        if let Some(key) = name {
            if !is_seen(&key, Some(&format!("{key}0"))) {
                let _ = self.scan_bucket_for_client(&key).await;
            }
            let objects = Arc::clone(self);
            fair_queue::spawn_for_current_requester(async move {
                objects.relist_and_record_time(dir).await
            });
            return;
        }
        self.relist_and_record_time(dir).await;
    }

    /// Lists a directory's direct entries from S3 again, and records how long that took. Only one
    /// listing of a directory runs at a time.
    async fn relist_and_record_time(&self, dir: InodeId) {
        let asked = Instant::now();
        let lock = self.dir_listing_locks.mutex_for_key(dir);
        let _listing = lock.lock().await;
        if self
            .revalidation_tracker
            .lock_state()
            .last_listing_timing_by_dir
            .get(&dir)
            .is_some_and(|(at, _)| *at >= asked)
        {
            return;
        }
        let begun = Instant::now();
        match self.relist_directory(dir).await {
            Ok(()) => {
                let mut state = self.revalidation_tracker.lock_state();
                if state.last_listing_timing_by_dir.len() >= REVALIDATION_CACHE_INODES_MAX {
                    state.last_listing_timing_by_dir.clear();
                }
                state.last_listing_timing_by_dir.insert(dir, (begun, begun.elapsed()));
            }
            Err(e) => tracing::debug!(%dir, error = %e, "listing a directory again failed"),
        }
    }

    /// Runs [`Self::scan_bucket_for_client`] in the background, unless [`BACKGROUND_BUCKET_SCANS_MAX`] background
    /// scans are running.
    fn scan_bucket_in_background(self: &Arc<Self>, from: &str) {
        if !self.try_reserve_background_scan_slot(from) {
            return;
        }
        let (objects, from) = (Arc::clone(self), from.to_owned());
        fair_queue::spawn_for_current_requester(async move {
            if objects.s3_health.admit_nonessential_s3_call()
                && let Err(e) = objects.scan_bucket_for_client(&from).await
            {
                tracing::debug!(from, error = %e, "scanning the bucket for changes failed");
            }
            objects.revalidation_tracker.lock_state().background_scan_start_keys.remove(&from);
        });
    }

    /// Runs [`Self::scan_bucket_from_key`] for a client, and marks the keys as in use, so that the loop scans
    /// them again.
    async fn scan_bucket_for_client(&self, start_key: &str) -> FsResult<()> {
        self.scan_bucket_from_key(start_key).await?;
        self.revalidation_tracker
            .oldest_revalidation_in_range(start_key, Some(&lexicographic_successor_key(start_key)));
        Ok(())
    }

    /// Runs one scan: lists a thousand keys, beginning at `from`, and commits the changes that
    /// other programs made to those keys. If the same scan is already running, waits for its end
    /// first.
    ///
    /// This doesn't mark the keys as in use. Otherwise the scan loop would scan them for ever.
    async fn scan_bucket_from_key(&self, from: &str) -> FsResult<()> {
        let asked = Instant::now();
        let lock = self.scan_locks_by_start_key.mutex_for_key(from.to_owned());
        let _scan = lock.lock().await;
        let seen =
            self.revalidation_tracker.lock_state().revalidated_key_ranges.key_revalidated_at(from);
        if seen.is_some_and(|at| at >= asked) {
            return Ok(());
        }
        let sequence_before_list =
            self.voter.read_local_state(|_, r| r.command_sequence()).map_err(fs_error)??;
        let (begun, sent) = (now(), Instant::now());
        let (start_after, is_folder) = (start_after_key_preceding(from), from.ends_with('/'));
        let mut page = self.list_keys_after(&start_after).await?;
        let is_passed = page.next_continuation_token.is_none()
            || page.objects.iter().any(|o| o.key.as_str() > from);
        // A read-only cluster doesn't probe the server, so it must assume that the server may skip
        // folders.
        let may_skip = self.probed_s3_capabilities().bare_markers || self.config.bucket.read_only;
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
        let end = match (&page.next_continuation_token, page.objects.last()) {
            (Some(_), Some(last)) => Some(lexicographic_successor_key(&last.key)),
            _ => None,
        };
        let from = match start_after.is_empty() {
            true => start_after,
            false if is_folder => from.to_owned(),
            false => lexicographic_successor_key(&start_after),
        };
        let end = self.revalidate_changed_files(&from, end, begun, &page.objects).await?;
        self.import_new_names_from_scan(sequence_before_list, &page.objects).await?;
        self.revalidation_tracker
            .lock_state()
            .revalidated_key_ranges
            .record_range_revalidated(&from, end, sent);
        Ok(())
    }

    async fn list_keys_after(&self, key: &str) -> FsResult<ListPage> {
        increment_counter(&self.event_counters.s3_list_requests);
        let request = ListRequest {
            start_after: (!key.is_empty()).then(|| key.to_owned()),
            max_keys: Some(super::list::LIST_PAGE_KEYS_MAX),
            ..ListRequest::default()
        };
        self.list_through_fair_queue(&request).await.map_err(|e| super::fs_error(&e))
    }

    /// Compares the known files in the key range `from..end` with an S3 listing, and checks each
    /// file that differs with a HEAD. Returns the exclusive end of the key range that was compared.
    async fn revalidate_changed_files(
        &self,
        from: &str,
        mut end: Option<String>,
        begun: UnixNanos,
        objects: &[ListedObject],
    ) -> FsResult<Option<String>> {
        let listed: HashMap<&str, &ListedObject> =
            objects.iter().map(|o| (o.key.as_str(), o)).collect();
        let (mut at, mut changed) = (from.to_owned(), Vec::new());
        loop {
            let (last, found) = self
                .voter
                .read_local_scan_step(|_, r| -> FsResult<_> {
                    let page = r.s3_keys_and_inodes_in_range(
                        &at,
                        end.as_deref(),
                        KEYS_REVALIDATED_PER_BATCH,
                    )?;
                    let last = page.last().map(|(key, _)| key.clone());
                    let mut found = Vec::new();
                    for (key, inode) in page {
                        let object = listed.get(key.as_str()).map(|o| {
                            let etag = o.etag.as_str().to_owned();
                            let written =
                                attributes::round_down_to_whole_seconds(o.last_modified.into());
                            let object = ListedS3Object { key: key.clone(), etag, size: o.size };
                            (
                                object,
                                self.revalidation_tracker
                                    .mask_already_revalidated_mtime(inode, written),
                            )
                        });
                        let object = object.as_ref().map(|(object, written)| (object, *written));
                        // An error means that the inode's record is damaged. The inode is skipped
                        // and left to `ebb fsck`, so that the other files are still compared.
                        if r.inode_differs_from_s3_listing(inode, begun, object).unwrap_or(false) {
                            found.push(inode);
                        }
                    }
                    Ok((last, found))
                })
                .await
                .map_err(fs_error)??;
            changed.extend(found);
            let Some(last) = last else { break };
            at = lexicographic_successor_key(&last);
            if changed.len() > KEYS_REVALIDATED_PER_BATCH {
                // Many files differ from the listing. To bound the number of HEADs, this scan ends
                // here, and the next scan continues from this key.
                end = Some(at);
                break;
            }
        }
        let mut compared = futures::stream::iter(changed)
            .map(|inode| self.revalidate_file_now(inode))
            .buffer_unordered(CONCURRENT_REVALIDATIONS_MAX);
        while let Some(result) = compared.next().await {
            result?;
        }
        Ok(end)
    }

    /// Commits the new names that a scan found in completely listed directories.
    async fn import_new_names_from_scan(
        &self,
        sequence_before_list: u64,
        objects: &[ListedObject],
    ) -> FsResult<()> {
        let mut new: Vec<(InodeId, Vec<DirEntryFromS3>)> = Vec::new();
        let mut entered = "";
        for step in objects.chunks(KEYS_REVALIDATED_PER_BATCH) {
            let unknown = self.voter.read_local_scan_step(|_, r| -> FsResult<_> {
                let mut unknown = Vec::new();
                for object in step {
                    // Most keys belong to known files, and are skipped here.
                    if r.inode_backed_by_s3_key(&object.key)?.is_none()
                        && let Ok(Some((dir, end))) = r.first_missing_path_component(&object.key)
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
                .submit_server_command(Command::Ingest {
                    dir,
                    command_sequence_at_listing: sequence_before_list,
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
        let limit = self.default_revalidation_interval();
        let interval = (limit / 8).max(Duration::from_millis(20));
        while !stop.sleep_and_check_stop(interval).await {
            let due = self
                .revalidation_tracker
                .lock_state()
                .revalidated_key_ranges
                .ranges_due_for_rescan(Instant::now(), KEY_RANGE_IDLE_TIMEOUT, limit / 2);
            for from in due.into_iter().take(BUCKET_SCANS_PER_TICK_MAX) {
                // The previous scan may have covered the beginning of this range.
                let seen = self
                    .revalidation_tracker
                    .lock_state()
                    .revalidated_key_ranges
                    .key_revalidated_at(&from);
                if seen.is_some_and(|at| at.elapsed() < limit / 2)
                    || !self.s3_health.admit_nonessential_s3_call()
                {
                    continue;
                }
                if let Err(e) = self.scan_bucket_from_key(&from).await {
                    tracing::debug!(from, error = %e, "scanning the bucket for changes failed");
                }
            }
        }
    }
}
