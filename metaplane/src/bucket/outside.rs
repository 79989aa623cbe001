//! Decides whether known metadata may go into a reply, although other S3 writers may have changed
//! the bucket (PROTOCOL R188, R190). Metadata is *revalidated* when it is compared with the bucket.
//!
//! Each reply about a file, a missing name or a listing depends on some S3 keys. This file finds
//! these keys, and tells the table in `ranges/` that they are in use. `scan.rs` then compares them
//! in the background. A call waits only if the table says so, and for a second at most.
//!
//! **R188 The unit is a range of keys.** A reply about a clean file uses its key, for a minute. A
//! listing uses all keys below its directory, and so does a missing name. In a directory of more
//! than a page, a missing name uses only its own two keys. Keys that are in no range get a new one.
//! A listed page becomes one range, and replaces those that it covers. If a range is cut, a part
//! stays in use only if it lies between the first and the last key that was used. Pages are flat. A
//! directory with subdirectories tries one flat page, and is listed with a delimiter if that
//! doesn't cover it. A dirty file uses no range: clients cache its attributes for 4 s, and then ask
//! again. `user.ebb.outside=never` uses none, and the pages of other ranges leave such files alone.
//! *Prevents*: A LIST for each directory of a tree. An `ls` of the root keeps the whole bucket in
//! use. A million new objects behind a file in use are listed.
//!
//! The listing that completes a directory only adds names. So the directory is then as old as that
//! listing's first page, or as the oldest entry that was known before. *Prevents*: A file that
//! another tool deleted an hour ago counts as fresh, because its directory was just listed.
//!
//! A `mkdir` uses its missing name as a lookup does, because the new directory counts as just
//! listed. *Prevents*: The new directory looks empty, although another tool filled its prefix an
//! hour ago.
//!
//! A later page of a `readdir`, and each page in an incomplete directory, uses the keys of its own
//! names. In an incomplete directory it is as old as its oldest entry. While it is younger than
//! half of its maximum age, it uses no range. *Prevents*: A directory that was listed in part an
//! hour ago shows the names of that time. A program that always begins in the middle never sees a
//! change.
//!
//! If a call finds a range older than its setting allows, the range stays in use until a page has
//! covered it, also beyond the minute. A page that fails is tried for ten minutes after the last
//! use. *Prevents*: The budget gives a range an age of two minutes, and the range is dropped after
//! one. A program that calls every few minutes never sees a change.
//!
//! **R190 A call waits only in a volume that is within its share**, and only if its range is too
//! old. At its first use, a range is too old from three quarters of its maximum age on. The call
//! waits with all others that need the page, for a second at most. No call waits while a page has
//! been under way for a second, after its range's page has failed, or while a page that a call in
//! its volume has waited for in vain is still missing. A call that doesn't wait gets what is known,
//! and the maximum age counts from that first use. A walk of a tree asks for four more pages at
//! once: the known keys show where they begin. *Prevents*: A new leader meets a crowd, and each
//! open waits for S3. A silent S3 slows each call down. A client caches metadata that gets too old
//! before the next page can come.

use super::BucketManager;
use super::fair_queue;
use super::keys::{Keys, key_after, keys_below, only_key};
use super::list::LIST_PAGE_KEYS_MAX;
use super::open::OpenBucket;
use super::ranges::{Access, Freshness, WAIT_MAX};
use crate::base::increment_counter;
use ebb_dataplane_protocol::{BucketId, InodeId, NAME_BYTES_MAX};
use ebb_metaplane_protocol::query::{AttrCompleteness, DirEntry};
use ebb_metaplane_protocol::{FileKind, FsResult, UnixNanos};
use ebb_namespace::{S3ListingState, StateReader};
use ebb_voter::raft::clock::now;
use futures::future::join_all;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The extended attribute `user.ebb.outside` sets the maximum age of metadata, in ms. These values
/// stand for its settings `never` and `open`.
const REVALIDATION_INTERVAL_MS_NEVER: u64 = u64::MAX;
const REVALIDATION_INTERVAL_MS_OPEN: u64 = 0;
/// Larger settings count as this age, so that the table's arithmetic can't overflow.
const AGE_MAX_LIMIT: Duration = Duration::from_secs(365 * 24 * 3_600);
/// Maximum time for which further uses of a fresh inode are not reported to the table of ranges.
const USE_REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The number of pages that a walk of a tree asks for before it needs them.
const WALK_AHEAD_PAGES: usize = 4;
/// The number of known keys between the starts of two such pages. It is less than a page, because
/// the bucket may have some more.
const WALK_AHEAD_PAGE_KEYS: usize = 950;

/// Converts a wall-clock time from the Raft log to a monotonic instant. Returns `None` for a time
/// in the future.
fn instant_of(at: UnixNanos) -> Option<Instant> {
    let age = u64::try_from(now().0.saturating_sub(at.0)).ok()?;
    Instant::now().checked_sub(Duration::from_nanos(age))
}

/// The prefix of the directory that has the file or directory with this key.
fn parent_prefix(key: &str) -> &str {
    let path = key.strip_suffix('/').unwrap_or(key);
    path.rfind('/').map_or("", |at| &key[..=at])
}

fn has_subdirs(r: StateReader<'_>, dir: InodeId) -> Option<bool> {
    // The root also has `.ebb`, and the directories of other metadata shards.
    Some(dir == InodeId::ROOT || r.attr_and_is_incomplete(dir).ok()?.0.nlink > 2)
}

/// The keys of the names after `after`, up to `last` or else to the end of the directory. `after`
/// comes from a client. If it is no valid name, the keys begin at the directory's start.
fn keys_of_names(prefix: &str, after: &[u8], last: Option<&[u8]>) -> Keys {
    let key_after_name = |name: &[u8]| {
        let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len());
        let name = std::str::from_utf8(name).ok().filter(|_| is_valid)?;
        Some(key_after(&format!("{prefix}{name}")))
    };
    let all = keys_below(prefix);
    key_after_name(after).unwrap_or(all.start)..last.and_then(key_after_name).unwrap_or(all.end)
}

/// The part of the bucket on which a reply depends.
enum Scope {
    Keys(Keys),
    /// All names of a directory.
    Dir {
        prefix: String,
        has_subdirs: bool,
    },
    /// Some names of a directory that has subdirectories, without the keys below these.
    Names {
        prefix: String,
        keys: Keys,
    },
}

/// A reply's use of the bucket.
pub(crate) struct Use {
    bucket: Arc<OpenBucket>,
    scope: Scope,
    access: Access,
    /// The inode that may count as fresh for a while, if the scope is.
    inode: Option<InodeId>,
    /// Whether each open of the file sends a HEAD.
    is_checked_at_open: bool,
}

impl BucketManager {
    pub(super) fn default_revalidation_interval(&self) -> Duration {
        Duration::from_millis(self.config.timings.outside_ms)
    }

    /// The time within which the leader sees another writer's change of metadata that is in use.
    pub(crate) fn outside_age_ms(&self) -> u64 {
        let age = |bucket: &Arc<OpenBucket>| bucket.ranges.lock().age_max(Instant::now());
        self.open_buckets().iter().map(age).max().unwrap_or_default().as_millis() as u64
    }

    /// Forgets which inodes were recently checked against S3. Called when a directory's maximum
    /// metadata age (the extended attribute `user.ebb.outside`) has changed, because a check may
    /// now be due sooner.
    pub(crate) fn clear_inode_revalidation_cache(&self) {
        self.revalidation_tracker.fresh_until.clear();
    }

    /// Whether a file's attributes, or a directory's names, may be sent to a client before it asks
    /// for them. The client may use them up to a second later. So they must be fresh, and the inode
    /// must not be set to be checked more often than the default. This counts as a use.
    pub(crate) fn is_metadata_fresh_for_prefetch(&self, inode: InodeId, is_dir: bool) -> bool {
        self.is_default_revalidation_enough(inode) && self.use_without_waiting(inode, is_dir)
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
        self.voter.read_local_state(|r| self.is_interval_short(r, inode)).ok()?
    }

    fn is_interval_short(&self, r: StateReader<'_>, inode: InodeId) -> Option<bool> {
        let policy = r.s3_revalidation_interval_ms(inode).ok()?;
        Some(policy.is_some_and(|ms| ms < self.config.timings.outside_ms))
    }

    /// Whether `user.ebb.outside` is `never` for this inode.
    pub(super) fn is_never_revalidated(r: StateReader<'_>, inode: InodeId) -> bool {
        r.s3_revalidation_interval_ms(inode) == Ok(Some(REVALIDATION_INTERVAL_MS_NEVER))
    }

    /// Prepares the revalidation of one of many files that get open leases together: adds the
    /// file's use of the bucket to `uses`, unless the file is fresh. Returns `false` if the file
    /// must be checked too often for an open lease.
    pub(crate) fn add_use_for_open_lease(
        &self,
        r: StateReader<'_>,
        inode: InodeId,
        uses: &mut Vec<Use>,
    ) -> bool {
        if self.is_interval_short(r, inode) != Some(false) {
            return false;
        }
        if !self.revalidation_tracker.is_fresh(inode)
            && let Some(used) = self.use_of_file(r, inode)
        {
            if used.is_checked_at_open {
                return false;
            }
            self.begin_range_at_small_dir(r, &used);
            uses.push(used);
        }
        true
    }

    /// Like [`Self::revalidate_file_if_due`], for the uses from [`Self::add_use_for_open_lease`].
    pub(crate) async fn revalidate_files_if_due(&self, uses: &[Use]) {
        let mut waits = Vec::new();
        for used in uses {
            if self.report_use(used, true) == Freshness::Awaited {
                waits.push(self.wait_for_pages(used));
            }
        }
        join_all(waits).await;
    }

    /// Called before a client gets a file's attributes or bytes. Returns `true` if the call has
    /// waited for a comparison: the caller must then read the attributes again.
    pub(crate) async fn revalidate_file_if_due(
        &self,
        inode: InodeId,
        is_open: bool,
    ) -> FsResult<bool> {
        let Some(used) = self.use_unless_fresh(inode, false)? else { return Ok(false) };
        if is_open && used.is_checked_at_open {
            let is_s3_up = used.bucket.breaker().is_closed();
            if is_s3_up {
                Box::pin(self.revalidate_file_within(inode, WAIT_MAX)).await?;
            }
            return Ok(is_s3_up);
        }
        Ok(self.use_and_wait(&used).await)
    }

    /// Called before the first page of a directory's listing, before a lookup of `name` fails with
    /// ENOENT, and before a mkdir of `name`. Does nothing unless the directory is completely
    /// listed. Returns `true` if the call has waited for a comparison: the caller must then read
    /// the directory again.
    pub(crate) async fn revalidate_dir_if_due(
        &self,
        dir: InodeId,
        name: Option<&[u8]>,
    ) -> FsResult<bool> {
        let Some(used) = self.use_unless_fresh(dir, true)? else { return Ok(false) };
        let Scope::Dir { prefix, .. } = &used.scope else { return Ok(false) };
        let is_large = || self.voter.read_local_state(|r| self.is_large_dir(r, dir));
        if let Some(name) = name
            && is_large()?
        {
            // A missing name doesn't keep all pages of a large directory in use. It depends on two
            // keys: that of a file, and the first of a directory.
            let (key, mut has_waited) =
                (format!("{prefix}{}", String::from_utf8_lossy(name)), false);
            for keys in [only_key(&key), only_key(&format!("{key}/"))] {
                let (bucket, scope) = (Arc::clone(&used.bucket), Scope::Keys(keys));
                let used = Use { bucket, scope, inode: None, ..used };
                has_waited |= self.use_and_wait(&used).await;
            }
            return Ok(has_waited);
        }
        if self.report_use(&used, true) != Freshness::Awaited {
            return Ok(false);
        }
        if name.is_none() {
            self.ask_for_next_pages_of_walk(&used.bucket, prefix, used.access);
        }
        self.wait_for_pages(&used).await;
        Ok(true)
    }

    /// Called before a client gets a page of a listing that [`Self::revalidate_dir_if_due`] doesn't
    /// cover: a later page, or one of an incomplete directory. `entries` follow the name `after`.
    /// Returns `true` if the call has waited: the caller must then read the page again.
    pub(crate) async fn revalidate_dir_page_if_due(
        &self,
        dir: InodeId,
        after: &[u8],
        entries: &[DirEntry],
        is_last_page: bool,
    ) -> FsResult<bool> {
        if self.revalidation_tracker.is_fresh(dir) {
            return Ok(false);
        }
        let read = self.voter.read_local_state(|r| {
            let (prefix, listing) = r.s3_prefix_and_listing_state(dir).ok()?;
            let known_at = match listing == S3ListingState::Complete {
                true => r.s3_names_known_at(dir).ok()??,
                false => r.oldest_known_at(entries.iter().map(|entry| entry.attr.inode))?,
            };
            let last = entries.last().filter(|_| !is_last_page).map(|entry| &entry.name[..]);
            let keys = Some(keys_of_names(&prefix, after, last)).filter(|k| k.start < k.end)?;
            let scope = match has_subdirs(r, dir)? {
                true => Scope::Names { prefix, keys },
                false => Scope::Keys(keys),
            };
            self.use_of(r, dir, scope, known_at)
        });
        let Some(used) = read? else { return Ok(false) };
        // A page that was just imported uses no range, so a first listing isn't sent twice.
        let Access { at, age_max, known_at, .. } = used.access;
        if known_at.is_some_and(|known_at| at < known_at + age_max / 2) {
            return Ok(false);
        }
        // One page says nothing about the rest of the directory.
        Ok(self.use_and_wait(&Use { inode: None, ..used }).await)
    }

    /// Keeps a file, or the names of a directory, compared with the bucket for the next minute.
    /// Returns whether they are fresh now.
    pub(crate) fn use_without_waiting(&self, inode: InodeId, is_dir: bool) -> bool {
        match self.use_unless_fresh(inode, is_dir) {
            Ok(Some(used)) => matches!(self.report_use(&used, false), Freshness::FreshUntil(_)),
            Ok(None) => true,
            Err(_) => false,
        }
    }

    /// Keeps a page of a directory's entries compared with the bucket, because a client caches it
    /// under a lease. Returns whether the page is so fresh that its files can be opened without a
    /// further check.
    pub(crate) fn use_listed_entries(&self, dir: InodeId, entries: &[DirEntry]) -> bool {
        let is_dir = |entry: &DirEntry| entry.attr.kind == FileKind::Directory;
        // A file with several names may have its key in another directory.
        for link in entries.iter().filter(|entry| !is_dir(entry) && entry.attr.nlink > 1) {
            self.use_without_waiting(link.attr.inode, false);
        }
        let listed_at = self.voter.read_local_state(|r| r.s3_names_known_at(dir));
        if matches!(listed_at, Ok(Ok(Some(_)))) {
            return self.use_without_waiting(dir, true) && self.is_default_revalidation_enough(dir);
        }
        // Only a part of the directory is known. Files with no subdirectory between them have
        // adjacent keys, except in the root, where other metadata shards have names, too.
        let mut by_key = Vec::from_iter(entries);
        by_key.sort_by_cached_key(|e| [&e.name[..], if is_dir(e) { b"/" } else { b"" }].concat());
        let keys_of = |entry: &&DirEntry| {
            let is_cached =
                entry.attr_completeness == AttrCompleteness::Attrs && !entry.attr.is_dirty;
            let read = || self.voter.read_local_state(|r| self.use_of_file(r, entry.attr.inode));
            let used = is_cached.then(read)?.ok()??;
            match used.scope {
                Scope::Keys(keys) if entry.attr.nlink == 1 => Some((keys, used.access)),
                _ => None,
            }
        };
        for files in by_key.chunk_by(|a, b| dir != InodeId::ROOT && !is_dir(a) && !is_dir(b)) {
            let files = || files.iter().filter(|entry| !is_dir(entry));
            if let Some((first, access)) = files().find_map(keys_of)
                && let Some((last, _)) = files().rev().find_map(keys_of)
                && first.start < last.end
            {
                self.bucket_of(&first.start)
                    .ranges
                    .lock()
                    .use_keys(&(first.start..last.end), access);
            }
        }
        false
    }

    /// Returns `None` if the inode is known to be fresh, or is not compared with the bucket.
    fn use_unless_fresh(&self, inode: InodeId, is_dir: bool) -> FsResult<Option<Use>> {
        if self.revalidation_tracker.is_fresh(inode) {
            return Ok(None);
        }
        let read = self.voter.read_local_state(|r| {
            if is_dir {
                return self.use_of_dir(r, inode);
            }
            let used = self.use_of_file(r, inode)?;
            self.begin_range_at_small_dir(r, &used);
            Some(used)
        });
        Ok(read?)
    }

    /// Returns `None` for a file that is dirty or has no object. A client caches such a file only
    /// briefly, so it asks again soon after the flush.
    fn use_of_file(&self, r: StateReader<'_>, inode: InodeId) -> Option<Use> {
        let known = r.s3_revalidation_info(inode).ok()??;
        self.use_of(r, inode, Scope::Keys(only_key(&known.s3_key)), known.revalidated_at)
    }

    fn use_of_dir(&self, r: StateReader<'_>, dir: InodeId) -> Option<Use> {
        let listed_at = r.s3_names_known_at(dir).ok()??;
        let has_subdirs = has_subdirs(r, dir)?;
        let prefix = r.s3_prefix_of_dir(dir).ok()?;
        self.use_of(r, dir, Scope::Dir { prefix, has_subdirs }, listed_at)
    }

    fn use_of(
        &self,
        r: StateReader<'_>,
        inode: InodeId,
        scope: Scope,
        known_at: UnixNanos,
    ) -> Option<Use> {
        let policy = r.s3_revalidation_interval_ms(inode).ok()?;
        let age_max = match policy {
            Some(REVALIDATION_INTERVAL_MS_NEVER) => return None,
            None | Some(REVALIDATION_INTERVAL_MS_OPEN) => self.default_revalidation_interval(),
            // A client may cache a reply for one more second.
            Some(ms) => Duration::from_millis(ms.saturating_sub(1_000).max(ms / 2)),
        };
        let access = Access {
            at: Instant::now(),
            volume: r.volume_of_inode(inode).unwrap_or_default(),
            age_max: age_max.clamp(Duration::from_millis(1), AGE_MAX_LIMIT),
            known_at: instant_of(known_at),
            can_wait: false,
        };
        let is_checked_at_open = policy == Some(REVALIDATION_INTERVAL_MS_OPEN);
        let inode = (!is_checked_at_open).then_some(inode);
        let (Scope::Keys(Keys { start: key, .. })
        | Scope::Dir { prefix: key, .. }
        | Scope::Names { prefix: key, .. }) = &scope;
        let bucket = self.bucket_in_state(r, BucketId::of_key(key));
        // No writer changes the past (R237).
        let is_view = bucket.config().at_unix_ms.is_some();
        (!is_view).then_some(Use { bucket, scope, access, inode, is_checked_at_open })
    }

    /// If a file is in no range yet, and its directory is small, makes the whole directory a range.
    /// A client that opens one file mostly opens the others next, in any order.
    fn begin_range_at_small_dir(&self, r: StateReader<'_>, file: &Use) {
        let Scope::Keys(keys) = &file.scope else { return };
        let is_in_range = file.bucket.ranges.lock().has_key(&keys.start);
        if !is_in_range
            && let Some(dir) = r.dir_at_s3_prefix(parent_prefix(&keys.start))
            && let Some(used) = self.use_of_dir(r, dir)
            && matches!(used.scope, Scope::Dir { has_subdirs: false, .. })
            && !self.is_large_dir(r, dir)
        {
            // The range is due when the file is, however long ago the directory was listed.
            let keys = keys_below(parent_prefix(&keys.start));
            file.bucket.ranges.lock().use_keys(&keys, file.access);
        }
    }

    fn is_large_dir(&self, r: StateReader<'_>, dir: InodeId) -> bool {
        let (large_dirs, page) =
            (&self.revalidation_tracker.large_dirs, LIST_PAGE_KEYS_MAX as usize);
        if large_dirs.get(dir).is_some() {
            return true;
        }
        let is_large = r.raw_dir_entries(dir, b"", page).is_ok_and(|names| names.len() == page);
        if is_large {
            large_dirs.insert(dir, ());
        }
        is_large
    }

    fn report_use(&self, used: &Use, can_wait: bool) -> Freshness {
        let (tracker, bucket) = (&self.revalidation_tracker, &used.bucket);
        let access = Access { can_wait: can_wait && bucket.breaker().is_closed(), ..used.access };
        let freshness = match &used.scope {
            Scope::Keys(keys) => bucket.ranges.lock().use_keys(keys, access),
            Scope::Dir { prefix, has_subdirs } => {
                bucket.ranges.lock().use_dir(prefix, *has_subdirs, access)
            }
            Scope::Names { prefix, keys } => {
                bucket.ranges.lock().use_listing(Some(prefix.as_str()), keys, access)
            }
        };
        match (freshness, used.inode) {
            (Freshness::FreshUntil(until), Some(inode)) => {
                tracker.fresh_until.insert(inode, until.min(access.at + USE_REPORT_INTERVAL));
            }
            (Freshness::Awaited, _) => bucket.page_due.notify_one(),
            _ => {}
        }
        freshness
    }

    /// Returns whether the call had to wait.
    async fn use_and_wait(&self, used: &Use) -> bool {
        let must_wait = self.report_use(used, true) == Freshness::Awaited;
        if must_wait {
            Box::pin(self.wait_for_pages(used)).await;
        }
        must_wait
    }

    /// Waits for the pages that a call needs, until [`WAIT_MAX`] after the call began.
    async fn wait_for_pages(&self, used: &Use) {
        increment_counter(&self.event_counters.outside_waits);
        fair_queue::begin_wait_for_s3();
        let pages = async {
            loop {
                let finished = self.revalidation_tracker.page_finished.notified();
                if self.report_use(used, true) != Freshness::Awaited {
                    return;
                }
                finished.await;
            }
        };
        let time_left = WAIT_MAX.saturating_sub(used.access.at.elapsed());
        let _ = ebb_rpc::awake::timeout_excluding_stalls(time_left, pages).await;
    }

    /// If a program walks a tree, asks for the pages that follow the directory at `prefix`, as far
    /// as they are below its parent. The known keys show where these pages begin. A listing counts
    /// as part of a walk if the parent was used just before.
    fn ask_for_next_pages_of_walk(&self, bucket: &OpenBucket, prefix: &str, access: Access) {
        let (tracker, parent) = (&self.revalidation_tracker, parent_prefix(prefix));
        let starts = self.voter.read_local_state(|r| {
            r.dir_at_s3_prefix(parent)
                .filter(|dir| *dir != InodeId::ROOT && tracker.is_fresh(*dir))?;
            let (end, mut starts) = (keys_below(parent).end, Vec::<String>::new());
            while starts.len() < WALK_AHEAD_PAGES {
                let from = starts.last().map_or(prefix, String::as_str);
                let keys = r.inodes_in_s3_key_range(from, Some(&end), WALK_AHEAD_PAGE_KEYS).ok()?;
                let Some((last, _)) = keys.get(WALK_AHEAD_PAGE_KEYS - 1) else { break };
                starts.push(last.clone());
            }
            Some(starts)
        });
        for start in starts.ok().flatten().unwrap_or_default() {
            let access = Access { known_at: None, can_wait: true, ..access };
            bucket.ranges.lock().use_keys(&only_key(&start), access);
        }
        bucket.page_due.notify_one();
    }
}
