//! Detects changes that other S3 writers make in the bucket. Known metadata is *revalidated*, that
//! is, checked against the bucket. Clients get metadata that was revalidated within the setting
//! `outside_ms` (4 s by default), and don't wait for S3 while the metadata is that fresh.
//!
//! This file decides when a file or a directory is due, and starts the check. Most checks are
//! *bucket scans* (`scan.rs`): one LIST of a thousand consecutive keys, regardless of directories.
//!
//! A client that accesses an idle key range waits for one scan, for a second at most. While S3 is
//! unavailable, clients get the known metadata.

use super::BucketManager;
use super::fair_queue;
use super::seen::{key_range_of_prefix, lexicographic_successor_key};
use super::tracker::REVALIDATION_CACHE_INODES_MAX;
use crate::base::fs_error;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::query::{AttrCompleteness, DirEntry};
use ebb_metaplane_protocol::{FileKind, FsResult, UnixNanos};
use ebb_namespace::S3RevalidationInfo;
use ebb_voter::raft::clock::now;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum time that a client's request waits while its metadata is checked against the S3 bucket.
/// After that, the client gets the known metadata, which may be outdated.
pub(super) const S3_REVALIDATION_WAIT_MAX: Duration = Duration::from_secs(1);
/// The extended attribute `user.ebb.outside` sets how often a directory is checked for changes by
/// other S3 writers, in ms. This value stands for its setting `never`.
const REVALIDATION_INTERVAL_MS_NEVER: u64 = u64::MAX;
/// The minimum pause before a directory is listed from S3 again, as a multiple of how long its last
/// listing took. This keeps huge directories from being listed all the time.
const RELIST_PAUSE_TO_DURATION_RATIO: u32 = 20;

/// Converts a wall-clock time from the Raft log to a monotonic instant. Returns `None` for a time
/// in the future.
fn instant_of(at: UnixNanos) -> Option<Instant> {
    let age = u64::try_from(now().0.saturating_sub(at.0)).ok()?;
    Instant::now().checked_sub(Duration::from_nanos(age))
}

impl BucketManager {
    pub(super) fn default_revalidation_interval(&self) -> Duration {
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
    /// before it asks for them. The client may use them up to a second later. These conditions must
    /// hold:
    ///
    /// - The inode is not due to be checked for changes by other S3 writers.
    /// - The inode isn't configured to be checked more often than the default.
    /// - A directory isn't so slow to list that it is checked less often than the default.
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
    /// Does nothing while [`super::scan::BACKGROUND_BUCKET_SCANS_MAX`] such checks are running.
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
}
