//! Lists a directory's S3 prefix, page by page, and commits the names to the state machine.
//!
//! Only one listing of a directory runs at a time. Other tasks wait for that listing, and then
//! check the state again. In a long listing, the LIST of the next page is in flight while a page is
//! committed.
//!
//! A page may be outdated when it is committed. So the leader notes how many commands had been
//! applied before the LIST, and the state machine skips names that later commands have changed.

use super::{BucketManager, attributes, fair_queue};
use crate::base::increment_counter;
use ebb_bucket::{BucketConfig, ListPage, ListRequest, ListedObject, Operation, S3Error};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::command::S3ListingPageRange;
use ebb_metaplane_protocol::flush::{DirEntryFromS3, ListedS3Object};
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_namespace::S3ListingState;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Maximum number of keys in one page of a listing. This is S3's own limit.
pub(super) const LIST_PAGE_KEYS_MAX: u32 = 1000;
/// Maximum number of pages that one background listing of a directory fetches.
const BACKGROUND_LISTING_PAGES_MAX: usize = 100;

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
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, asked| asked.sent_at.elapsed() < PREFETCHED_PAGE_AGE_MAX);
        all
    }
}

/// One lock for each running S3 listing. A task that needs the same listing waits for the lock, and
/// then uses the first task's result.
#[derive(Debug)]
pub(crate) struct ListingLocks<K>(Mutex<HashMap<K, Weak<tokio::sync::Mutex<()>>>>);

impl<K> Default for ListingLocks<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash> ListingLocks<K> {
    pub(super) fn mutex_for_key(&self, what: K) -> Arc<tokio::sync::Mutex<()>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
    /// Lists one more page of a directory. Returns `true` if the listing is complete.
    pub(crate) async fn advance_dir_listing(&self, dir: InodeId) -> FsResult<bool> {
        tokio::select! {
            is_complete = self.fetch_and_commit_listing_page(dir) => is_complete,
            error = self.wait_until_s3_ping_fails() => Err(super::fs_error(&error)),
        }
    }

    async fn fetch_and_commit_listing_page(&self, dir: InodeId) -> FsResult<bool> {
        let lock = self.dir_listing_locks.mutex_for_key(dir);
        let before = self.read_dir_listing_progress(dir)?;
        let S3ListingState::Listing { continuation: seen } = &before.1 else { return Ok(true) };
        let _listing = lock.lock().await;
        // Reads the progress again: another task may have listed this page while we waited for the
        // lock.
        let (prefix, listing_state, sequence) = self.read_dir_listing_progress(dir)?;
        let S3ListingState::Listing { continuation } = listing_state else { return Ok(true) };
        if continuation != *seen {
            return Ok(false);
        }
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
        let page = page
            .and_then(|page| self.s3_health.record_result(page))
            .map_err(|e| super::fs_error(&e))?;
        let (entries, last) = dir_entries_from_listing_page(&self.config.bucket, &page, &prefix);
        let next = page.next_continuation_token.is_some().then_some(last);
        let complete = next.is_none();
        if continuation.is_empty() {
            match page.objects.iter().any(|object| object.key == prefix) {
                true => self.load_directory_attrs(dir).await?,
                false => self.set_default_dir_attrs(dir).await?,
            }
        } else if let Some(next) = &next {
            let mut early = self.prefetched_listing_pages.lock_unexpired_requests();
            if early.len() < PREFETCHED_PAGES_MAX {
                let asked = self.spawn_list_request(&prefix, next, sequence);
                early.insert((prefix, next.clone()), asked);
            }
        }
        let page = S3ListingPageRange { start_cursor: continuation, next_cursor: next };
        let command = Command::Ingest {
            dir,
            command_sequence_at_listing: sequence_before_list,
            entries,
            page: Some(page),
        };
        match self.submit_server_command(command).await {
            // The state machine refused the page, because the directory changed during the listing.
            // Report the listing as incomplete, so that the caller retries if it needs the names.
            Err(FsError::Invalid(_)) => Ok(false),
            Err(e) => Err(e),
            Ok(_) => Ok(complete),
        }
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
        let (bucket, fair_queue) = (self.bucket.clone(), Arc::clone(&self.s3_request_queue));
        let fetch_task = fair_queue::spawn_inheriting_s3_requester(async move {
            let _permit = fair_queue.acquire_permit(Operation::List, &request.prefix).await?;
            Ok(bucket.list(&request).await)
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
        match self
            .voter
            .read_local_state(|_, r| r.attr_and_is_incomplete(dir))
            .map_err(crate::base::fs_error)?
        {
            // If S3 refuses the HEAD of the directory's marker object, that error is ignored, so
            // that the names in the directory stay visible.
            Ok((_, true)) => self.fetch_attrs_collecting_refusals(vec![dir]).await.map(drop),
            // Either the attributes are already loaded, or the directory's inode couldn't be read.
            // That error can be ignored here: the caller gets it again when it adds the names from
            // S3 to the directory.
            Ok((_, false)) | Err(_) => Ok(()),
        }
    }

    /// Returns a directory's S3 prefix, the progress of its listing, and the number of commands
    /// that the state machine has applied so far.
    fn read_dir_listing_progress(&self, dir: InodeId) -> FsResult<(String, S3ListingState, u64)> {
        let read = self.voter.read_local_state(|_, r| {
            let (prefix, listing_state) = r.s3_prefix_and_listing_state(dir)?;
            Ok((prefix, listing_state, r.last_applied_command_sequence()?))
        });
        read.map_err(crate::base::fs_error)?
    }

    /// Whether at least the first page of a directory's S3 listing has been committed.
    pub(super) fn has_imported_first_listing_page(&self, dir: InodeId) -> FsResult<bool> {
        Ok(self.read_dir_listing_progress(dir)?.1
            != S3ListingState::Listing { continuation: String::new() })
    }

    /// Lists all remaining pages of a directory from S3.
    pub(crate) async fn list_whole_directory(&self, dir: InodeId) -> FsResult<()> {
        while !self.advance_dir_listing(dir).await? {}
        Ok(())
    }

    /// Completes the S3 listing of every directory in the subtree at `root`, as a rename of `root`
    /// requires.
    pub(crate) async fn list_subtree(&self, root: InodeId) -> FsResult<()> {
        loop {
            let dirs = self
                .voter
                .read_local_state(|_, r| r.unlisted_dirs_in_subtree(root, 32))
                .map_err(crate::base::fs_error)??;
            if dirs.is_empty() {
                return Ok(());
            }
            futures::future::try_join_all(dirs.into_iter().map(|d| self.list_whole_directory(d)))
                .await?;
        }
    }

    /// Begins to list a directory in which a client looked up a name. Later lookups of missing
    /// names then need no request to S3.
    pub(crate) fn list_in_background(self: &Arc<Self>, dir: InodeId) {
        let lock = self.dir_listing_locks.mutex_for_key(dir);
        if lock.try_lock().is_err() {
            return;
        }
        let bucket_manager = Arc::clone(self);
        fair_queue::spawn_inheriting_s3_requester(async move {
            for _ in 0..BACKGROUND_LISTING_PAGES_MAX {
                match bucket_manager.advance_dir_listing(dir).await {
                    Ok(false) => {}
                    Ok(true) => return,
                    Err(e) => {
                        tracing::debug!(%dir, error = %e, "a background listing stopped");
                        return;
                    }
                }
            }
        });
    }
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
        entries.push(file_entry_from_listed_object(config, name, object));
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
