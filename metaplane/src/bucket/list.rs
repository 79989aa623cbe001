//! Lists a directory's S3 prefix, page by page, and commits the names to the state machine.
//!
//! Only one listing of a directory runs at a time. Other tasks wait for that listing, and then
//! check the state again. In a long listing, the LIST of the next page is in flight while a page is
//! committed.
//!
//! A page may be outdated when it is committed. So the leader notes how many commands had been
//! applied before the LIST, and the state machine skips names that later commands have changed.
//!
//! Which page comes next depends on the [`ListingGoal`]. If files were evicted, a reader may begin
//! in the middle, and a rename begins at the first key again (R202).

use super::evict::PinOnRepeat;
use super::{BucketManager, attributes, fair_queue, fs_error};
use crate::base::increment_counter;
use ebb_bucket::{BucketConfig, ListPage, ListRequest, ListedObject, Operation, S3Error};
use ebb_dataplane_protocol::bucket_key::object_key;
use ebb_dataplane_protocol::{BucketId, InodeId};
use ebb_metaplane_protocol::command::S3ListingPageRange;
use ebb_metaplane_protocol::flush::{DirEntryFromS3, ListedS3Object};
use ebb_metaplane_protocol::{
    Command, CommandReply, FileKind, FsError, FsResult, RetryAfter, RetryReason, UnixNanos,
};
use ebb_namespace::{ListingGoal, S3ListingState};
use ebb_rpc::Mutex;
use ebb_voter::raft::clock::now;
use futures::StreamExt;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard, Weak};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Maximum number of keys in one page of a listing. This is S3's own limit.
pub(super) const LIST_PAGE_KEYS_MAX: u32 = 1000;
/// Maximum number of LISTs for one page whose import the state machine refuses (R200, R206).
pub(super) const LISTS_PER_PAGE_MAX: usize = 3;
/// Maximum number of pages that one background listing of a directory fetches.
const BACKGROUND_LISTING_PAGES_MAX: usize = 100;
/// Number of directories of a subtree that are listed at once.
const DIRS_LISTED_AT_ONCE: usize = 32;
/// Number of directories to list that one search of a subtree returns. Each search reads the
/// entries of their parents again.
const DIRS_PER_SEARCH: usize = 2_048;
/// Before a directory is renamed, its whole subtree must be imported from S3's listing, because
/// every object's key changes. If that imports more names than this, the rename fails with EXDEV.
const DIR_RENAME_S3_IMPORTS_MAX: u64 = 100_000;
/// How often a repeated rename checks whether the listing of its first attempt makes progress.
const RENAME_PROGRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Added buckets may fill the state up to this many inodes, however low `inodes_max` is.
const ADDED_BUCKET_INODE_LIMIT_MIN: u64 = 10_000;

/// Maximum number of S3 listing pages that may be prefetched and not yet used.
const PREFETCHED_PAGES_MAX: usize = 32;
const PREFETCHED_PAGE_AGE_MAX: Duration = Duration::from_secs(5);

/// A LIST request that is in flight, or whose page hasn't been used yet.
#[derive(Debug)]
struct S3ListPageRequest {
    sent_at: Instant,
    /// The number of commands that the state machine had applied before the LIST was sent. The
    /// import of the page skips names that later commands have changed, because the page may be
    /// outdated for them.
    command_sequence_at_listing: u64,
    /// The task that fetches the page. The outer error means that the LIST was never sent, because
    /// too many requests already wait for S3. The inner error comes from S3.
    fetch_task: JoinHandle<Result<Result<ListPage, S3Error>, S3Error>>,
}

/// The prefetched pages of long listings, by their prefix and the key after which they begin.
#[derive(Debug, Default)]
pub(crate) struct PrefetchedPagesByPrefixAndCursor(
    Mutex<HashMap<(String, String), S3ListPageRequest>>,
);

impl PrefetchedPagesByPrefixAndCursor {
    fn lock_unexpired_requests(
        &self,
    ) -> MutexGuard<'_, HashMap<(String, String), S3ListPageRequest>> {
        let mut all = self.0.lock();
        all.retain(|_, asked| asked.sent_at.elapsed() < PREFETCHED_PAGE_AGE_MAX);
        all
    }
}

/// One lock for each running S3 listing. A task that needs the same listing waits for the lock, and
/// then uses the first task's result.
#[derive(Debug)]
pub(crate) struct ListingLocks<K, L = tokio::sync::Mutex<()>>(Mutex<HashMap<K, Weak<L>>>);

/// The lock of a subtree that is listed for a rename, and the number of names imported so far.
pub(crate) type RenameListing = (tokio::sync::Mutex<()>, AtomicU64);

impl<K, L> Default for ListingLocks<K, L> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash, L: Default> ListingLocks<K, L> {
    pub(super) fn mutex_for_key(&self, what: K) -> Arc<L> {
        let mut all = self.0.lock();
        if let Some(lock) = all.get(&what).and_then(Weak::upgrade) {
            return lock;
        }
        all.retain(|_, lock| lock.strong_count() > 0);
        let lock = Arc::default();
        all.insert(what, Arc::downgrade(&lock));
        lock
    }
}

impl BucketManager {
    /// Lists one more page of a directory, on the way to a complete listing.
    pub(crate) async fn advance_dir_listing(&self, dir: InodeId) -> FsResult<()> {
        self.list_next_page(dir, ListingGoal::Complete).await.map(drop)
    }

    /// Lists the first page of a directory, unless a page of it was listed before.
    pub(crate) async fn list_first_page(&self, dir: InodeId) -> FsResult<()> {
        match self.has_imported_first_listing_page(dir)? {
            true => Ok(()),
            false => self.advance_dir_listing(dir).await,
        }
    }

    /// Lists the next page that `goal` needs, unless another task lists it meanwhile. Returns
    /// `false` if the goal needed no page.
    pub(crate) async fn list_next_page(
        &self,
        dir: InodeId,
        goal: ListingGoal<'_>,
    ) -> FsResult<bool> {
        let lock = self.dir_listing_locks.mutex_for_key(dir);
        let Some(wanted) = self.read_state(|r| r.next_s3_listing_page(dir, goal))? else {
            return Ok(false);
        };
        self.unless_s3_is_down(dir, async {
            let _listing = lock.lock().await;
            // If an eviction has overtaken a slow LIST, it would overtake the next one, too (R206).
            let mut pin = PinOnRepeat::default();
            for _ in 0..LISTS_PER_PAGE_MAX {
                let next = self.read_state(|r| r.next_s3_listing_page(dir, goal))?;
                let Some(page) = next.filter(|page| *page == wanted) else { break };
                pin.before_asking_s3(self, dir);
                if self.fetch_and_commit_page(dir, page, None).await? {
                    break;
                }
            }
            Ok(())
        })
        .await?;
        Ok(true)
    }

    /// Begins a new window after the name `after`, if `dir` has evicted files and its end was
    /// listed too long ago (R204). If S3 fails, the old window stays in use.
    pub(crate) async fn renew_outdated_window(&self, dir: InodeId, after: &[u8]) {
        let Ok(setting) = self.read_state(|r| r.s3_revalidation_interval_ms(dir)) else { return };
        // The setting 0 concerns only opens.
        let age_ms = setting.filter(|ms| *ms > 0).unwrap_or(self.config.timings.outside_ms);
        let age_ns = i64::try_from(age_ms).unwrap_or(i64::MAX).saturating_mul(1_000_000);
        let goal = ListingGoal::RecentEnd(after, UnixNanos(now().0.saturating_sub(age_ns)));
        if self.bucket_of_entries(dir).breaker().is_closed()
            && let Err(e) = self.list_next_page(dir, goal).await
        {
            tracing::debug!(%dir, error = %e, "listing the end of a directory again failed");
        }
    }

    async fn unless_s3_is_down(
        &self,
        dir: InodeId,
        listing: impl Future<Output = FsResult<()>>,
    ) -> FsResult<()> {
        let bucket = self.bucket_of_entries(dir);
        bucket.request_queue.admit_call(Operation::List, "", dir).map_err(fs_error)?;
        tokio::select! {
            listed = listing => listed,
            error = self.wait_until_s3_ping_fails(&bucket) => Err(fs_error(error)),
        }
    }

    /// Lists the page of `dir` that begins after the key `continuation`, and imports it. Adds the
    /// number of the page's unknown names to `imports`. The caller holds the directory's lock.
    /// Returns `false` if the state machine has refused the page.
    async fn fetch_and_commit_page(
        &self,
        dir: InodeId,
        (prefix, continuation): (String, String),
        imports: Option<&AtomicU64>,
    ) -> FsResult<bool> {
        let sequence = self.read_state(|r| r.last_applied_command_sequence())?;
        self.check_disk_has_space()?;
        let early = self
            .prefetched_listing_pages
            .lock_unexpired_requests()
            .remove(&(prefix.clone(), continuation.clone()));
        let S3ListPageRequest {
            command_sequence_at_listing: sequence_before_list,
            fetch_task: page,
            ..
        } = early.unwrap_or_else(|| self.spawn_list_request(&prefix, &continuation, sequence));
        let page = page.await.map_err(|e| FsError::Io(format!("a listing ended early: {e}")))?;
        let page = page.and_then(|page| page).map_err(fs_error)?;
        let (entries, last) =
            dir_entries_from_listing_page(self.bucket_of(&prefix).config(), &page, &prefix);
        self.check_room_for_imports(dir, &entries).await?;
        let next = page.next_continuation_token.is_some().then_some(last);
        if let Some(imports) = imports {
            let unknown = self.read_state(|r| {
                let is_unknown =
                    |e: &&DirEntryFromS3| r.lookup_raw_dir_entry(dir, &e.name) == Ok(None);
                Ok(entries.iter().filter(is_unknown).count())
            })?;
            imports.fetch_add(unknown as u64, Ordering::Relaxed);
        }
        if continuation.is_empty() {
            // The marker of an added bucket's directory is in the first bucket.
            let is_bucket_dir = !prefix.is_empty() && object_key(&prefix).is_empty();
            let has_marker = page.objects.iter().any(|object| object.key == prefix);
            let may_have_lost_marker = self.bucket_of(&prefix).lacks_past_of_directories();
            match is_bucket_dir || has_marker || may_have_lost_marker {
                true => self.load_directory_attrs(dir).await?,
                false => self.set_default_dir_attrs(dir, &prefix, &page).await?,
            }
        } else if let Some(next) = &next {
            let mut early = self.prefetched_listing_pages.lock_unexpired_requests();
            if early.len() < PREFETCHED_PAGES_MAX {
                let asked = self.spawn_list_request(&prefix, next, sequence);
                early.insert((prefix, next.clone()), asked);
            }
        }
        let permit = self.wait_for_room_in_state(entries.len()).await;
        let page = S3ListingPageRange { start_cursor: continuation, next_cursor: next };
        let command = Command::Ingest {
            dir,
            command_sequence_at_listing: sequence_before_list,
            entries,
            page: Some(page),
        };
        // The state machine refuses the page if the directory has changed during the listing. The
        // caller lists again if it still needs the names.
        let submitted = Box::pin(self.voter.submit_with_permit(command, permit));
        let reply = submitted.await?;
        self.loop_wakeups.command_applied.notify_one();
        Ok(!matches!(reply, CommandReply::Refused(_)))
    }

    /// Whether `dir` is in an added bucket, and in a volume with more names than its quota. The
    /// bucket's own writer passes no quota, and her server may list names without end (R259).
    fn is_added_bucket_over_quota(&self, dir: InodeId) -> bool {
        let is_over = self.read_state(|r| {
            Ok(r.bucket_of_inode(dir)? != BucketId::FIRST
                && r.is_over_entry_quota(r.volume_of_inode(dir)?)?)
        });
        is_over == Ok(true)
    }

    /// Whether `dir` is in an added bucket, and evictions have left the state at twice its limit.
    /// This holds where no quota of names does.
    fn has_added_bucket_overfilled_state(&self, dir: InodeId) -> bool {
        let inodes_max = self.inodes_max().saturating_mul(2).max(ADDED_BUCKET_INODE_LIMIT_MIN);
        let is_overfilled = self.read_state(|r| {
            Ok(r.inode_count()? >= inodes_max && r.bucket_of_inode(dir)? != BucketId::FIRST)
        });
        is_overfilled == Ok(true)
    }

    /// Fails with EDQUOT if `entries` has a new name of an added bucket, for which the state has no
    /// room (R259). Directories are never evicted. Most files are, but a listing doesn't show
    /// which: a link stays, for example.
    pub(super) async fn check_room_for_imports(
        &self,
        dir: InodeId,
        entries: &[DirEntryFromS3],
    ) -> FsResult<()> {
        if self.read_state(|r| Ok(r.has_too_many_invalid_names(dir, entries)))? {
            return Err(FsError::QuotaExceeded);
        }
        let is_over_quota = self.is_near_inode_limit() && self.is_added_bucket_over_quota(dir);
        if !is_over_quota && !self.has_added_bucket_overfilled_state(dir) {
            return Ok(());
        }
        let new_kinds: Vec<FileKind> = self.read_state(|r| {
            let new = entries.iter().filter(|e| r.lookup_raw_dir_entry(dir, &e.name) == Ok(None));
            Ok(new.map(|e| e.attrs.kind).collect())
        })?;
        let has_room = if new_kinds.is_empty() {
            true
        } else if new_kinds.contains(&FileKind::Directory) {
            false
        } else if is_over_quota {
            self.wait_until_within_inode_limit().await
        } else {
            self.read_state(|r| r.has_entry_quota(r.volume_of_inode(dir)?))?
        };
        if has_room { Ok(()) } else { Err(FsError::QuotaExceeded) }
    }

    /// Sends the LIST for the page that begins after the key `after`.
    fn spawn_list_request(
        &self,
        prefix: &str,
        after: &str,
        sequence_before_list: u64,
    ) -> S3ListPageRequest {
        increment_counter(&self.event_counters.s3_list_requests);
        let request = ListRequest {
            prefix: prefix.to_owned(),
            delimiter: Some("/".into()),
            start_after: (!after.is_empty()).then(|| after.to_owned()),
            continuation_token: None,
            max_keys: Some(LIST_PAGE_KEYS_MAX),
        };
        let bucket = self.bucket_of(prefix);
        let fetch_task = fair_queue::spawn_inheriting_s3_requester(async move {
            bucket.check_added_view().await?;
            let permit =
                bucket.request_queue.acquire_permit(Operation::List, &request.prefix).await?;
            Ok(bucket.client_for_lookups.for_user(permit.user).list(&request).await)
        });
        S3ListPageRequest {
            sent_at: Instant::now(),
            command_sequence_at_listing: sequence_before_list,
            fetch_task,
        }
    }

    /// Fetches a directory's attributes from S3, if they are still missing. They are needed before
    /// files are imported into the directory, because they include the number of replicas for those
    /// files.
    pub(super) async fn load_directory_attrs(&self, dir: InodeId) -> FsResult<()> {
        match self.voter.read_local_state(|r| r.attr_and_is_incomplete(dir))? {
            // If S3 refuses the HEAD of the directory's marker object, that error is ignored, so
            // that the names in the directory stay visible.
            Ok((_, true)) => self.fetch_attrs_collecting_refusals(vec![dir]).await.map(drop),
            // Either the attributes are already loaded, or the directory's inode couldn't be read.
            // That error can be ignored here: the caller gets it again when it adds the names from
            // S3 to the directory.
            Ok((_, false)) | Err(_) => Ok(()),
        }
    }

    /// Whether at least one page of a directory's S3 listing has been committed.
    pub(super) fn has_imported_first_listing_page(&self, dir: InodeId) -> FsResult<bool> {
        Ok(self.read_state(|r| r.s3_prefix_and_listing_state(dir))?.1 != S3ListingState::unlisted())
    }

    /// Completes the listing of a directory, which the caller has pinned. Fails with EXDEV as soon
    /// as `imports`, the number of imported names, is too high for a rename.
    pub(crate) async fn list_whole_directory(
        &self,
        dir: InodeId,
        imports: Option<&AtomicU64>,
    ) -> FsResult<()> {
        let lock = self.dir_listing_locks.mutex_for_key(dir);
        self.unless_s3_is_down(dir, async {
            // The lock is kept for all pages, or a reader could move the window away again.
            let _listing = lock.lock().await;
            while let Some(page) =
                self.read_state(|r| r.next_s3_listing_page(dir, ListingGoal::Complete))?
            {
                if imports.is_some_and(|n| n.load(Ordering::Relaxed) > DIR_RENAME_S3_IMPORTS_MAX) {
                    return Err(FsError::CrossDevice);
                }
                self.fetch_and_commit_page(dir, page, imports).await?;
            }
            Ok(())
        })
        .await
    }

    /// Completes the S3 listing of every directory in the subtree at `root`, as a rename of `root`
    /// requires. The caller has pinned the subtree. Fails with EXDEV if too many names are missing.
    ///
    /// A client repeats a slow rename. The first attempt goes on, because it has the pin and the
    /// count. The later ones only tell the client of its progress (R264).
    pub(crate) async fn list_subtree_for_rename(&self, root: InodeId) -> FsResult<()> {
        let listing = self.rename_listings.mutex_for_key(root);
        let (lock, imports) = &*listing;
        let Ok(_listing) = lock.try_lock() else {
            let (before, why) = (imports.load(Ordering::Relaxed), "the directory is being listed");
            let is_too_large = || imports.load(Ordering::Relaxed) > DIR_RENAME_S3_IMPORTS_MAX;
            while tokio::time::timeout(RENAME_PROGRESS_CHECK_INTERVAL, lock.lock()).await.is_err() {
                if !is_too_large() && imports.load(Ordering::Relaxed) > before {
                    let reason = RetryReason::Other(why.into());
                    return Err(FsError::again(reason, RetryAfter::Progress));
                }
            }
            // The client no longer waits for the first attempt's answer.
            return Err(match is_too_large() {
                true => FsError::CrossDevice,
                false => crate::base::retry_later_error(why),
            });
        };
        imports.store(0, Ordering::Relaxed);
        loop {
            let dirs = self.read_state(|r| r.unlisted_dirs_in_subtree(root, DIRS_PER_SEARCH))?;
            if dirs.is_empty() {
                return Ok(());
            }
            let listings = dirs.into_iter().map(|d| self.list_whole_directory(d, Some(imports)));
            run_dir_listings(listings.collect()).await?;
        }
    }

    /// Lists each object below `root` that was never listed, so that quotas count it (R203). Files
    /// may be evicted meanwhile. With `only_while_room`, stops when the state is nearly full. In an
    /// added bucket, stops at the quota of names, and when the state is overfilled.
    pub(crate) async fn list_uncounted_objects(
        &self,
        root: InodeId,
        only_while_room: bool,
    ) -> FsResult<()> {
        let must_stop = || {
            only_while_room && self.is_near_inode_limit()
                || self.is_added_bucket_over_quota(root)
                || self.has_added_bucket_overfilled_state(root)
        };
        loop {
            let dirs = self.read_state(|r| r.uncounted_dirs_in_subtree(root, DIRS_PER_SEARCH))?;
            if dirs.is_empty() || must_stop() {
                return Ok(());
            }
            let must_stop = &must_stop;
            let listings = dirs.into_iter().map(|dir| async move {
                while !must_stop() && self.list_next_page(dir, ListingGoal::Counted).await? {}
                Ok::<(), FsError>(())
            });
            run_dir_listings(listings.collect()).await?;
        }
    }

    /// Begins to list a directory in which a client looked up a name. Later lookups of missing
    /// names then need no request to S3. Does nothing near the limit of inodes (R207).
    pub(crate) fn list_in_background(self: &Arc<Self>, dir: InodeId) {
        self.list_in_background_while(dir, |bucket_manager, _| {
            !bucket_manager.is_near_inode_limit()
        });
    }

    /// Begins to list a directory in which a name was missing, if that imports about one page at
    /// most. This happens near the limit of inodes, too: otherwise each create in a directory with
    /// an evicted file would wait for S3.
    pub(crate) fn list_in_background_if_small(self: &Arc<Self>, dir: InodeId) {
        self.list_in_background_while(dir, |bucket_manager, dir| {
            match bucket_manager.read_state(|r| r.evicted_file_count(dir)) {
                Ok(Some(evicted)) => evicted <= u64::from(LIST_PAGE_KEYS_MAX),
                _ => bucket_manager.has_imported_first_listing_page(dir) == Ok(false),
            }
        });
    }

    fn list_in_background_while(
        self: &Arc<Self>,
        dir: InodeId,
        goes_on: fn(&Self, InodeId) -> bool,
    ) {
        let lock = self.dir_listing_locks.mutex_for_key(dir);
        if lock.try_lock().is_err() || !goes_on(self, dir) {
            return;
        }
        let bucket_manager = Arc::clone(self);
        fair_queue::spawn_inheriting_s3_requester(async move {
            for _ in 0..BACKGROUND_LISTING_PAGES_MAX {
                match bucket_manager.list_next_page(dir, ListingGoal::Complete).await {
                    Ok(true) if goes_on(&bucket_manager, dir) => {}
                    Ok(_) => return,
                    Err(e) => {
                        tracing::debug!(%dir, error = %e, "a background listing stopped");
                        return;
                    }
                }
            }
        });
    }
}

/// Runs the listings of many directories, `DIRS_LISTED_AT_ONCE` at a time.
async fn run_dir_listings(listings: Vec<impl Future<Output = FsResult<()>>>) -> FsResult<()> {
    let mut results = futures::stream::iter(listings).buffer_unordered(DIRS_LISTED_AT_ONCE);
    while let Some(result) = results.next().await {
        // `Stale`: the directory was removed before its turn.
        if result != Err(FsError::Stale) {
            result?;
        }
    }
    Ok(())
}

/// Converts a page of an S3 listing into directory entries. Also returns the page's last key.
pub(super) fn dir_entries_from_listing_page(
    config: &BucketConfig,
    page: &ListPage,
    prefix: &str,
) -> (Vec<DirEntryFromS3>, String) {
    let mut entries = Vec::with_capacity(page.objects.len() + page.prefixes.len());
    let mut last = String::new();
    for object in &page.objects {
        last = last.max(object.key.clone());
        let Some(name) = object.key.strip_prefix(prefix).filter(|n| !n.is_empty()) else {
            continue;
        };
        match object.marker_key_if_folder_blob() {
            None => entries.push(file_entry_from_listed_object(config, name, object)),
            Some(key) if page.prefixes.binary_search(&key).is_ok() => {}
            Some(key) => entries.push(subdir_entry_from_prefix(config, name, key)),
        }
    }
    for key in &page.prefixes {
        last = last.max(key.clone());
        let Some(name) = key.strip_prefix(prefix).and_then(|n| n.strip_suffix('/')) else {
            continue;
        };
        entries.push(subdir_entry_from_prefix(config, name, key.clone()));
    }
    (entries, last)
}

/// Builds the directory entry for a file that an S3 listing shows.
pub(super) fn file_entry_from_listed_object(
    config: &BucketConfig,
    name: &str,
    object: &ListedObject,
) -> DirEntryFromS3 {
    DirEntryFromS3 {
        name: name.as_bytes().to_vec(),
        s3_object: Some(ListedS3Object {
            key: object.key.clone(),
            etag: object.etag.as_str().to_owned(),
            size: object.size,
        }),
        attrs: attributes::attrs_from_listed_object(config, object),
    }
}

/// Builds the directory entry for a subdirectory that is known only as a prefix of S3 keys.
pub(super) fn subdir_entry_from_prefix(
    config: &BucketConfig,
    name: &str,
    prefix: String,
) -> DirEntryFromS3 {
    DirEntryFromS3 {
        name: name.as_bytes().to_vec(),
        s3_object: Some(ListedS3Object::for_dir_without_s3_marker(prefix)),
        attrs: attributes::default_attrs_for_prefix_dir(config, false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The state machine compares this key with the directory's current prefix.
    #[test]
    fn every_entry_says_where_it_was_found() {
        let page = ListPage {
            objects: Vec::new(),
            prefixes: vec!["d/sub/".into()],
            next_continuation_token: None,
        };
        let (entries, _) = dir_entries_from_listing_page(&BucketConfig::new("b"), &page, "d/");
        let keys: Vec<_> =
            entries.iter().map(|e| Some(e.s3_object.as_ref()?.key.as_str())).collect();
        assert_eq!(keys, [Some("d/sub/")]);
    }
}
