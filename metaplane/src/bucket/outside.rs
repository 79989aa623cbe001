//! Detects changes that other S3 writers make in the bucket. Known metadata is *revalidated*, that
//! is, checked against the bucket. Clients get metadata that was revalidated within the setting
//! `outside_ms` (4 s by default), and don't wait for S3 while the metadata is that fresh.
//!
//! A *bucket scan* is one LIST of a thousand consecutive keys, regardless of directories. Its
//! result is compared with the known files, and [`RevalidatedS3KeyRanges`] records when each key
//! range was scanned. Key ranges that clients have used recently are scanned again in the
//! background, before they become too old.
//!
//! A client that accesses an idle key range waits for one scan, for a second at most. While S3 is
//! unavailable, clients get the known metadata.

use super::BucketManager;
use super::seen::{
    RevalidatedS3KeyRanges, key_range_of_prefix, lexicographic_successor_key,
    start_after_to_include_key,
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

/// Maximum time that a client's request waits while its metadata is checked against the S3 bucket.
/// After that, the client gets the known metadata, which may be outdated.
pub(super) const S3_REVALIDATION_WAIT_MAX: Duration = Duration::from_secs(1);
/// A range of S3 keys counts as in use for this long after a client's access. Ranges in use are
/// listed periodically, to detect changes by other S3 writers without making clients wait.
const SCANNED_KEY_RANGE_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of LIST requests in one iteration of the loop that detects changes by other S3
/// writers. Key ranges beyond this limit are listed later, at the latest when a client uses them
/// again.
const BUCKET_SCANS_PER_TICK_MAX: usize = 16;
/// Maximum number of background LISTs that clients' requests may have running at once. These LISTs
/// detect changes by other S3 writers.
///
/// More would only queue up at a busy S3. A listing's age counts from when its request was sent, so
/// a delayed listing would already be too old when it arrives.
const BACKGROUND_BUCKET_SCANS_MAX: usize = 4;
/// Number of S3 keys for which a listing is compared with the known files, in one read of the state
/// machine. That takes about a millisecond; then other tasks run.
const KEYS_REVALIDATED_PER_BATCH: usize = 200;
/// Maximum number of concurrent HEAD requests for the files that one page of an S3 listing shows as
/// changed.
const CONCURRENT_REVALIDATIONS_MAX: usize = 16;
/// Maximum number of entries in each of the per-inode maps in `S3RevalidationState`, which remember
/// recent checks against S3. A full map is cleared. That only costs one more read of the state
/// machine for each inode.
const REVALIDATION_CACHE_INODES_MAX: usize = 100_000;
/// The extended attribute `user.ebb.outside` sets how often a directory is checked for changes by
/// other S3 writers, in ms. This value stands for its setting `never`.
const REVALIDATION_INTERVAL_MS_NEVER: u64 = u64::MAX;
/// The minimum pause before a directory is listed from S3 again, as a multiple of how long its last
/// listing took. This keeps huge directories from being listed all the time.
const RELIST_PAUSE_TO_DURATION_RATIO: u32 = 20;

/// Records when keys, files and directories were last compared with the bucket.
#[derive(Debug, Default)]
pub(crate) struct S3RevalidationTracker(Mutex<S3RevalidationState>);

#[derive(Debug, Default)]
struct S3RevalidationState {
    revalidated_key_ranges: RevalidatedS3KeyRanges,
    /// When each inode was last checked against S3. `revalidated_key_ranges` knows this too, but by
    /// S3 key. This cache saves looking up the inode's key.
    inode_revalidated_at: HashMap<InodeId, Instant>,
    /// The start time and duration of each large directory's last listing from S3. A directory is
    /// large if its subtree has more than 1,000 keys, so that one recursive LIST can't check it. It
    /// then gets a listing of only its direct entries.
    last_listing_timing_by_dir: HashMap<InodeId, (Instant, Duration)>,
    /// For each file, the Last-Modified time that a HEAD has already seen on its S3 object. This is
    /// needed if S3's clock is ahead of the leader's. Without it, an old write would seem newer
    /// than the last check, and be taken for a new change again and again.
    seen_last_modified_by_inode: HashMap<InodeId, UnixNanos>,
    /// The start keys of the background LISTs that are currently looking for changes by other S3
    /// writers.
    running_bucket_scan_start_keys: HashSet<String>,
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

    fn touch_range_and_get_revalidated_at(&self, from: &str, end: Option<&str>) -> Option<Instant> {
        self.lock_state().revalidated_key_ranges.touch_range_and_get_revalidated_at(
            from,
            end,
            Instant::now(),
        )
    }

    /// Hides an S3 object's Last-Modified time `last_modified` if a HEAD has already seen this time
    /// for the inode. Returns `i64::MIN`, the oldest possible time, in that case, so that the same
    /// write doesn't look like a new change. Otherwise returns `last_modified`.
    pub(super) fn last_modified_unless_seen(
        &self,
        inode: InodeId,
        last_modified: UnixNanos,
    ) -> UnixNanos {
        let known =
            self.lock_state().seen_last_modified_by_inode.get(&inode) == Some(&last_modified);
        if known { UnixNanos(i64::MIN) } else { last_modified }
    }

    /// Records that a HEAD has seen the Last-Modified time `last_modified` on the inode's S3
    /// object. Later listings that show the same time then don't count as a change by another
    /// writer.
    pub(super) fn record_seen_last_modified(&self, inode: InodeId, last_modified: UnixNanos) {
        let written = &mut self.lock_state().seen_last_modified_by_inode;
        if written.len() >= REVALIDATION_CACHE_INODES_MAX {
            written.clear();
        }
        written.insert(inode, last_modified);
    }

    /// Records that the known metadata for one S3 key was checked against the bucket, by a request
    /// that was sent at `at`.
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

    /// Returns how long a directory's names and attributes may be served without checking S3 for
    /// other writers' changes. `configured_interval_ms` is the maximum age that the directory's
    /// extended attribute `user.ebb.outside` sets; `None` or 0 gives the default. The result is up
    /// to a second less than `configured_interval_ms`, because a client may cache a reply for one
    /// more second.
    fn effective_revalidation_interval(&self, configured_interval_ms: Option<u64>) -> Duration {
        let of_policy = |ms: u64| Duration::from_millis(ms.saturating_sub(1_000).max(ms / 2));
        configured_interval_ms
            .filter(|ms| *ms > 0)
            .map_or(self.default_revalidation_interval(), of_policy)
    }

    /// Forgets which inodes were recently checked against S3. Called when a directory's maximum
    /// metadata age (the extended attribute `user.ebb.outside`) has changed, because a check may
    /// now be due sooner.
    pub(crate) fn clear_inode_revalidation_cache(&self) {
        self.revalidation_tracker.lock_state().inode_revalidated_at.clear();
    }

    /// Whether a file's attributes, or a directory's names, are fresh enough to be sent to a client
    /// before it asks for them. The client may use them up to a second later. Two conditions must
    /// hold:
    ///
    /// - The inode is not due to be checked for changes by other S3 writers.
    /// - The inode isn't configured to be checked more often than the default.
    pub(crate) fn is_metadata_fresh_for_prefetch(&self, inode: InodeId, is_dir: bool) -> bool {
        self.is_default_revalidation_enough(inode)
            && match is_dir {
                true => {
                    !self.is_slow_to_list(inode)
                        && matches!(self.dir_revalidation_target_if_due(inode), Ok(None))
                }
                false => matches!(self.file_revalidation_target_if_due(inode, true), Ok(None)),
            }
    }

    /// Whether the default interval, or a longer one, is enough for checking this inode for changes
    /// by other S3 writers. Returns `false` if this metadata shard doesn't have the inode.
    pub(crate) fn is_default_revalidation_enough(&self, inode: InodeId) -> bool {
        self.has_short_revalidation_interval(inode) == Some(false)
    }

    /// Whether the inode must be checked for other S3 writers' changes more often than the default.
    /// A directory sets that interval for its subtree, with the extended attribute
    /// `user.ebb.outside`. Returns `None` if this metadata shard doesn't have the inode.
    pub(crate) fn has_short_revalidation_interval(&self, inode: InodeId) -> Option<bool> {
        let policy =
            self.voter.read_local_state(|_, r| r.s3_revalidation_interval_ms(inode)).ok()?.ok()?;
        Some(policy.is_some_and(|ms| ms < self.config.timings.outside_ms))
    }

    /// Whether listing a directory from S3 takes so long that the directory is checked for other
    /// writers' changes less often than the default.
    fn is_slow_to_list(&self, dir: InodeId) -> bool {
        let took = self
            .revalidation_tracker
            .lock_state()
            .last_listing_timing_by_dir
            .get(&dir)
            .map(|(_, took)| *took);
        took.is_some_and(|took| {
            took * RELIST_PAUSE_TO_DURATION_RATIO > self.default_revalidation_interval()
        })
    }

    /// Decides whether a file is due to be checked for changes by other S3 writers. If so, returns
    /// the expected key and etag of the file's object, and the maximum time allowed between two
    /// checks.
    fn file_revalidation_target_if_due(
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
        // The file has unflushed changes or no S3 object, so there is nothing to check against the
        // bucket.
        let Some(known) = known else { return Ok(None) };
        let age_max = match policy {
            Some(REVALIDATION_INTERVAL_MS_NEVER) => return Ok(None),
            Some(0) if is_open => Duration::ZERO,
            policy => self.effective_revalidation_interval(policy),
        };
        let seen = self.revalidation_tracker.touch_range_and_get_revalidated_at(
            &known.s3_key,
            Some(&lexicographic_successor_key(&known.s3_key)),
        );
        let at = seen.max(instant_of(known.revalidated_at));
        if let Some(at) = at.filter(|at| at.elapsed() < age_max) {
            if policy.is_none() {
                self.revalidation_tracker.record_inode_revalidated(inode, at);
            }
            if seen.is_none() {
                // The client may cache the reply under a lease, without asking again. So add the
                // file's S3 key to the key ranges that are listed periodically. A change by another
                // S3 writer is then still noticed.
                self.revalidation_tracker.record_key_revalidated(&known.s3_key, at);
            }
            return Ok(None);
        }
        Ok(Some((known, age_max)))
    }

    /// Checks whether another writer has changed a file's S3 object, if the last check is too old.
    /// Called before a client gets the file's attributes or bytes. Returns `true` if a check ran:
    /// the caller must then read the attributes again.
    pub(crate) async fn revalidate_file_if_due(
        self: &Arc<Self>,
        inode: InodeId,
        is_open: bool,
    ) -> FsResult<bool> {
        let Some((known, age_max)) = self.file_revalidation_target_if_due(inode, is_open)? else {
            return Ok(false);
        };
        let lacks_attrs = self
            .voter
            .read_local_state(|_, r| matches!(r.attr_and_is_incomplete(inode), Ok((_, true))));
        if lacks_attrs.map_err(fs_error)?
            && !age_max.is_zero()
            && self.s3_health.is_breaker_closed()
        {
            // The file is known only from an S3 listing, so another LIST can detect a change of it,
            // and no HEAD is needed (R108). The same LIST also checks the following keys.
            let bucket_manager = Arc::clone(self);
            let scan = fair_queue::spawn_inheriting_s3_requester(async move {
                bucket_manager.scan_bucket_and_mark_range_used(&known.s3_key).await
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
        let begun = self.revalidation_tracker.touch_range_and_get_revalidated_at(
            directory,
            Some(&lexicographic_successor_key(directory)),
        );
        let is_begun =
            begun.is_some_and(|at| at.elapsed() < self.default_revalidation_interval() / 2);
        self.scan_bucket_in_background(if is_begun { &known.s3_key } else { directory });
        if !self.s3_health.is_breaker_closed() {
            return Ok(false);
        }
        Box::pin(self.revalidate_file_with_head(inode, known)).await?;
        Ok(true)
    }

    /// Makes sure that the files in a readdir reply are covered by the periodic LISTs that detect
    /// changes by other S3 writers. A client may cache these files' attributes under a lease, so a
    /// change must be noticed even if the client sends no request.
    ///
    /// The periodic LISTs cover only recorded ranges of S3 keys. The files may be in no such range
    /// yet, because neither creating a directory nor listing its direct entries records one.
    pub(crate) fn register_entries_for_periodic_scans(&self, dir: InodeId, page: &[DirEntry]) {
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
        // Whether the S3 keys `from..=to` have been checked for changes by other writers. The call
        // also has a needed side effect: it records a client access to these keys. The background
        // loop `run_bucket_scans` then keeps listing them from S3.
        let is_seen = |from: &str, to: &str| {
            self.revalidation_tracker
                .touch_range_and_get_revalidated_at(from, Some(&lexicographic_successor_key(to)))
                .is_some()
        };
        let is_never = || {
            matches!(
                self.voter.read_local_state(|_, r| r.s3_revalidation_interval_ms(dir)),
                Ok(Ok(Some(REVALIDATION_INTERVAL_MS_NEVER)))
            )
        };
        let mut by_key = Vec::from_iter(page);
        by_key.sort_by_cached_key(|e| [&e.name[..], if is_dir(e) { b"/" } else { b"" }].concat());
        // Files with no subdirectory between them in key order have adjacent S3 keys, so one LIST
        // can check them together. In each such group, find the first file that no periodic LIST
        // covers yet. Record its key in the tracker, so that a periodic LIST starts there.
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

    /// Decides whether a directory's names are due to be checked for changes by other S3 writers.
    /// If so, returns the directory's S3 prefix, and the maximum time allowed between two checks.
    fn dir_revalidation_target_if_due(&self, dir: InodeId) -> FsResult<Option<(String, Duration)>> {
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
        if policy == Some(REVALIDATION_INTERVAL_MS_NEVER) {
            return Ok(None);
        }
        let (from, end) = key_range_of_prefix(&prefix);
        let mut since = self
            .revalidation_tracker
            .touch_range_and_get_revalidated_at(from, end.as_deref())
            .max(instant_of(listed));
        let mut age_max = self.effective_revalidation_interval(policy);
        if let Some((at, took)) =
            self.revalidation_tracker.lock_state().last_listing_timing_by_dir.get(&dir)
        {
            (since, age_max) =
                (since.max(Some(*at)), age_max.max(*took * RELIST_PAUSE_TO_DURATION_RATIO));
        }
        if since.is_some_and(|at| at.elapsed() < age_max) {
            if let Some(at) = since.filter(|_| policy.is_none()) {
                self.revalidation_tracker.record_inode_revalidated(dir, at);
            }
            return Ok(None);
        }
        Ok(Some((prefix, age_max)))
    }

    /// Checks whether other S3 writers have added or removed names in a directory, if the last
    /// check is too old. Does nothing for a directory that was never fully listed from S3.
    ///
    /// Called before a readdir reply, and before a lookup of `name` fails with ENOENT. Returns
    /// `true` if a check ran: the caller must then read the directory again.
    pub(crate) async fn revalidate_dir_if_due(
        self: &Arc<Self>,
        dir: InodeId,
        name: Option<&[u8]>,
    ) -> FsResult<bool> {
        let Some((prefix, age_max)) = self.dir_revalidation_target_if_due(dir)? else {
            return Ok(false);
        };
        let name = name.and_then(|name| std::str::from_utf8(name).ok());
        let name = name.map(|name| format!("{prefix}{name}"));
        if let Some(key) = &name {
            let end = format!("{key}0");
            let at = self.revalidation_tracker.touch_range_and_get_revalidated_at(key, Some(&end));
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
        let bucket_manager = Arc::clone(self);
        let refresh = fair_queue::spawn_inheriting_s3_requester(async move {
            if name.is_some()
                || !bucket_manager.try_continue_bucket_scan(dir, &prefix, age_max).await
            {
                bucket_manager.revalidate_dir_now(dir, &prefix, name).await;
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

    /// Starts a background check of a directory's names against S3, if the last check is too old.
    /// Does nothing while [`BACKGROUND_BUCKET_SCANS_MAX`] such checks are running.
    pub(crate) fn revalidate_dir_in_background(self: &Arc<Self>, dir: InodeId) {
        let Ok(Some((prefix, _))) = self.dir_revalidation_target_if_due(dir) else { return };
        if self.s3_health.is_breaker_closed() && self.try_register_background_scan(&prefix) {
            let bucket_manager = Arc::clone(self);
            fair_queue::spawn_inheriting_s3_requester(async move {
                bucket_manager.revalidate_dir_now(dir, &prefix, None).await;
                bucket_manager
                    .revalidation_tracker
                    .lock_state()
                    .running_bucket_scan_start_keys
                    .remove(&prefix);
            });
        }
    }

    /// Registers a background LIST that checks the keys from `start_key` on for other writers'
    /// changes. Returns `false` if the LIST must not start, because the same LIST or too many
    /// others are running.
    fn try_register_background_scan(&self, start_key: &str) -> bool {
        let mut state = self.revalidation_tracker.lock_state();
        state.running_bucket_scan_start_keys.len() < BACKGROUND_BUCKET_SCANS_MAX
            && state.running_bucket_scan_start_keys.insert(start_key.to_owned())
    }

    /// Whether the directory was checked against S3 so recently that opening one of its files needs
    /// no new check.
    ///
    /// This uses a cache that only has directories with the default check interval. So the result
    /// is false if the extended attribute `user.ebb.outside` sets another interval.
    pub(crate) fn is_dir_recently_revalidated(&self, dir: InodeId) -> bool {
        self.revalidation_tracker.is_revalidated_within(dir, self.default_revalidation_interval())
    }

    /// Checks a directory for changes by other S3 writers, reusing a recent LIST of the bucket that
    /// stopped in the middle of the directory. That is typical when a program descends a tree.
    ///
    /// Continues that LIST in the background, from where it stopped. Also lists the directory's
    /// direct entries. Returns `false`, and does nothing, if there is no such LIST.
    async fn try_continue_bucket_scan(
        self: &Arc<Self>,
        dir: InodeId,
        prefix: &str,
        age_max: Duration,
    ) -> bool {
        let next = Instant::now().checked_sub(age_max / 2).and_then(|recent| {
            let state = self.revalidation_tracker.lock_state();
            // Find the first key in the directory that recent LISTs haven't reached, so that a new
            // LIST can continue there. Skip this if the directory was listed before. Each
            // continuation adds a key range that is then listed periodically, so a huge directory
            // would cause ever more LISTs.
            state
                .revalidated_key_ranges
                .first_key_not_revalidated_since(prefix, recent)
                .filter(|_| !state.last_listing_timing_by_dir.contains_key(&dir))
        });
        let Some(next) = next.filter(|next| next != prefix) else { return false };
        self.scan_bucket_in_background(&next);
        self.relist_dir_and_record_duration(dir).await;
        true
    }

    /// Checks a directory for changes by other S3 writers now. If a client is waiting for a lookup,
    /// `name` is the S3 key that it looks for.
    ///
    /// 1. Lists the first 1,000 keys below the directory's prefix. If the directory has no more,
    ///    the check is done.
    /// 2. If step 1 didn't reach `name`, lists 1,000 keys starting at `name`.
    /// 3. Lists the directory's direct entries. A lookup doesn't wait for this step, which then
    ///    runs in the background.
    async fn revalidate_dir_now(
        self: &Arc<Self>,
        dir: InodeId,
        prefix: &str,
        name: Option<String>,
    ) {
        let (from, end) = key_range_of_prefix(prefix);
        let asked = Instant::now();
        let scanned = self.scan_bucket_and_mark_range_used(from).await;
        let is_seen = |from: &str, end: Option<&str>| {
            self.revalidation_tracker
                .touch_range_and_get_revalidated_at(from, end)
                .is_some_and(|at| at >= asked)
        };
        if scanned.is_err() || is_seen(from, end.as_deref()) {
            return;
        }
        if let Some(key) = name {
            if !is_seen(&key, Some(&format!("{key}0"))) {
                let _ = self.scan_bucket_and_mark_range_used(&key).await;
            }
            let bucket_manager = Arc::clone(self);
            fair_queue::spawn_inheriting_s3_requester(async move {
                bucket_manager.relist_dir_and_record_duration(dir).await
            });
            return;
        }
        self.relist_dir_and_record_duration(dir).await;
    }

    /// Lists a directory's direct entries from S3 again, and records how long that took. Only one
    /// listing of a directory runs at a time.
    async fn relist_dir_and_record_duration(&self, dir: InodeId) {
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

    /// Starts a background LIST of 1,000 keys from `from` on, to detect changes by other S3 writers
    /// before clients ask for these keys. Does nothing while [`BACKGROUND_BUCKET_SCANS_MAX`] such
    /// LISTs are running.
    fn scan_bucket_in_background(self: &Arc<Self>, from: &str) {
        if !self.try_register_background_scan(from) {
            return;
        }
        let (bucket_manager, from) = (Arc::clone(self), from.to_owned());
        fair_queue::spawn_inheriting_s3_requester(async move {
            if bucket_manager.s3_health.admit_nonessential_s3_call()
                && let Err(e) = bucket_manager.scan_bucket_and_mark_range_used(&from).await
            {
                tracing::debug!(from, error = %e, "scanning the bucket for changes failed");
            }
            bucket_manager
                .revalidation_tracker
                .lock_state()
                .running_bucket_scan_start_keys
                .remove(&from);
        });
    }

    /// Checks the 1,000 S3 keys from `start_key` on for other writers' changes, on behalf of a
    /// client. Also marks the key range as in use, so that [`Self::run_bucket_scans`] keeps
    /// checking it periodically.
    async fn scan_bucket_and_mark_range_used(&self, start_key: &str) -> FsResult<()> {
        self.scan_bucket_from_key(start_key).await?;
        self.revalidation_tracker.touch_range_and_get_revalidated_at(
            start_key,
            Some(&lexicographic_successor_key(start_key)),
        );
        Ok(())
    }

    /// Lists 1,000 S3 keys, beginning at `from`, and applies the changes that other writers made to
    /// those keys. If a LIST from the same key is already running, waits for its end first.
    ///
    /// This doesn't count as a client's use of the keys. [`Self::run_bucket_scans`] calls this
    /// function periodically for recently used keys, and would otherwise never stop listing them.
    async fn scan_bucket_from_key(&self, from: &str) -> FsResult<()> {
        let asked = Instant::now();
        let lock = self.scan_locks_by_start_key.mutex_for_key(from.to_owned());
        let _scan = lock.lock().await;
        let seen =
            self.revalidation_tracker.lock_state().revalidated_key_ranges.key_revalidated_at(from);
        if seen.is_some_and(|at| at >= asked) {
            return Ok(());
        }
        let sequence_before_list = self
            .voter
            .read_local_state(|_, r| r.last_applied_command_sequence())
            .map_err(fs_error)??;
        let (begun, sent) = (now(), Instant::now());
        let (start_after, is_folder) = (start_after_to_include_key(from), from.ends_with('/'));
        let mut page = self.list_keys_after(&start_after).await?;
        let is_passed = page.next_continuation_token.is_none()
            || page.objects.iter().any(|o| o.key.as_str() > from);
        // Some S3 servers (SeaweedFS) sort folders differently, so a LIST that starts just before a
        // folder can miss its objects. A read-only cluster doesn't test the server's features, so
        // it must assume such a server.
        let may_skip = self.probed_s3_capabilities().bare_markers || self.config.bucket.read_only;
        if may_skip
            && is_folder
            && is_passed
            && !page.objects.iter().any(|o| o.key.starts_with(from))
        {
            // The listing has no key in the folder `from`, but the folder may still have objects.
            // SeaweedFS sorts a folder by its name without the '/', and so may have skipped it.
            // List again, starting at the folder's own key.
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

    /// Finds the known files in the key range `from..end` that differ from the S3 listing
    /// `objects`. Confirms each difference with a HEAD, and applies the change to the state
    /// machine. Returns the exclusive end of the checked key range, which is before `end` if many
    /// files differ.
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
                .read_local_state_then_yield(|_, r| -> FsResult<_> {
                    let page =
                        r.inodes_in_s3_key_range(&at, end.as_deref(), KEYS_REVALIDATED_PER_BATCH)?;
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
                                self.revalidation_tracker.last_modified_unless_seen(inode, written),
                            )
                        });
                        let object = object.as_ref().map(|(object, written)| (object, *written));
                        // An error means that the inode's record is damaged. Skip the inode and
                        // leave it to `ebb fsck`, so that the other files are still checked against
                        // the S3 listing.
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
                // Many files differ from the S3 listing, and each needs a HEAD. So stop comparing
                // here, and report only the keys up to this point as checked. A later LIST checks
                // the remaining keys.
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

    /// Imports the files and directories that an S3 listing shows and the namespace lacks. Skips
    /// directories that aren't fully listed from S3, because lookups there ask S3 anyway.
    async fn import_new_names_from_scan(
        &self,
        sequence_before_list: u64,
        objects: &[ListedObject],
    ) -> FsResult<()> {
        let mut new: Vec<(InodeId, Vec<DirEntryFromS3>)> = Vec::new();
        let mut entered = "";
        for step in objects.chunks(KEYS_REVALIDATED_PER_BATCH) {
            let unknown = self.voter.read_local_state_then_yield(|_, r| -> FsResult<_> {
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
                    whole if whole == end => {
                        list::file_entry_from_listed_object(&self.config.bucket, name, object)
                    }
                    _ => list::subdir_entry_from_prefix(
                        &self.config.bucket,
                        name,
                        format!("{path}/"),
                    ),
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
                // `Invalid` means that the listing is too old to import. The state machine has
                // forgotten some deletes since the LIST was sent, so the import could bring deleted
                // names back. The next LIST finds the new names again.
                Ok(_) | Err(FsError::Invalid(_)) => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// The leader's loop that detects changes by other S3 writers. It periodically lists the key
    /// ranges that clients have used recently. So their metadata stays fresh, and clients needn't
    /// wait for S3.
    pub(crate) async fn run_bucket_scans(self: &Arc<Self>, stop: StopSignal) {
        let limit = self.default_revalidation_interval();
        let interval = (limit / 8).max(Duration::from_millis(20));
        while !stop.is_stopped_after_sleep(interval).await {
            let due = self
                .revalidation_tracker
                .lock_state()
                .revalidated_key_ranges
                .ranges_due_for_rescan(Instant::now(), SCANNED_KEY_RANGE_IDLE_TIMEOUT, limit / 2);
            for from in due.into_iter().take(BUCKET_SCANS_PER_TICK_MAX) {
                // Skip this key range if its first key was checked recently. The LIST for the
                // previous range returns up to 1,000 keys, and may have reached into this range.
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
