//! Lists a directory's S3 prefix, page by page, and commits the names to the state machine.
//!
//! Only one listing of a directory runs at a time. Other tasks wait for that listing, and then
//! check the state again. Each page carries the state machine's sequence number from before the
//! LIST, so that names which changed since then are skipped. In a long listing, the LIST of the
//! next page is in flight while a page is committed.

use super::{Objects, attributes, fair_queue};
use crate::base::count;
use ebb_bucket::{BucketConfig, ListPage, ListRequest, ListedObject, Operation, S3Error};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::command::IngestPage;
use ebb_metaplane_protocol::flush::{IngestEntry, IngestObject};
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_namespace::Origin;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Maximum number of keys in one page of a listing. This is S3's own limit.
pub(super) const LIST_PAGE_KEYS_MAX: u32 = 1000;
/// Maximum number of pages that one background listing of a directory fetches.
const BACKGROUND_LISTING_PAGES_MAX: usize = 100;

/// Maximum number of prefetched listing pages that are kept, and the maximum age at which a
/// prefetched page may still be used.
const PREFETCHED_PAGES_MAX: usize = 32;
const PREFETCHED_PAGE_AGE_MAX: Duration = Duration::from_secs(5);

/// A LIST request that is in flight, or whose page hasn't been used yet.
#[derive(Debug)]
struct PageRequest {
    sent_at: Instant,
    /// The state machine's sequence number from before the LIST was sent. Names that changed after
    /// that number are skipped when the page is committed.
    sequence_before_list: u64,
    /// The task that fetches the page. The outer error means that the fair queue refused to send
    /// the LIST; only the inner error comes from S3.
    page: JoinHandle<Result<Result<ListPage, S3Error>, S3Error>>,
}

/// The prefetched pages of long listings, by their prefix and the key after which they begin.
#[derive(Debug, Default)]
pub(crate) struct PrefetchedPages(Mutex<HashMap<(String, String), PageRequest>>);

impl PrefetchedPages {
    fn lock_and_drop_expired(&self) -> MutexGuard<'_, HashMap<(String, String), PageRequest>> {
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
    pub(super) fn lock(&self, what: K) -> Arc<tokio::sync::Mutex<()>> {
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

impl Objects {
    /// Lists one more page of a directory. Returns `true` if the listing is complete.
    pub(crate) async fn list_page(&self, dir: InodeId) -> FsResult<bool> {
        tokio::select! {
            is_complete = self.list_next_page(dir) => is_complete,
            error = self.until_s3_is_down() => Err(super::fs_error(&error)),
        }
    }

    async fn list_next_page(&self, dir: InodeId) -> FsResult<bool> {
        let lock = self.listing_locks.lock(dir);
        let before = self.listing_progress(dir)?;
        let Origin::Listing { continuation: seen } = &before.1 else { return Ok(true) };
        let _listing = lock.lock().await;
        // Reads the progress again: another task may have listed this page while we waited for the
        // lock.
        let (prefix, origin, sequence) = self.listing_progress(dir)?;
        let Origin::Listing { continuation } = origin else { return Ok(true) };
        if continuation != *seen {
            return Ok(false);
        }
        self.check_disk_has_space()?;
        let early = self
            .prefetched_pages
            .lock_and_drop_expired()
            .remove(&(prefix.clone(), continuation.clone()));
        let PageRequest { sequence_before_list: listed_at, page, .. } =
            early.unwrap_or_else(|| self.request_page(&prefix, &continuation, sequence));
        let page = page.await.map_err(|e| FsError::Io(format!("a listing ended early: {e}")))?;
        let page = page
            .and_then(|page| self.s3_health.record_result(page))
            .map_err(|e| super::fs_error(&e))?;
        let (entries, last) = entries_of_page(&self.config.bucket, &page, &prefix);
        let next = page.next.is_some().then_some(last);
        let complete = next.is_none();
        if continuation.is_empty() {
            match page.objects.iter().any(|object| object.key == prefix) {
                true => self.load_directory_attrs(dir).await?,
                false => self.set_default_dir_attrs(dir).await?,
            }
        } else if let Some(next) = &next {
            let mut early = self.prefetched_pages.lock_and_drop_expired();
            if early.len() < PREFETCHED_PAGES_MAX {
                let asked = self.request_page(&prefix, next, sequence);
                early.insert((prefix, next.clone()), asked);
            }
        }
        let page = IngestPage { from: continuation, next };
        let command =
            Command::Ingest { dir, applied_count_at_listing: listed_at, entries, page: Some(page) };
        match self.submit_internal(command).await {
            // The directory changed during the listing. A caller that needs the names lists again.
            Err(FsError::Invalid(_)) => Ok(false),
            Err(e) => Err(e),
            Ok(_) => Ok(complete),
        }
    }

    /// Sends the LIST for the page that begins after the key `after`.
    fn request_page(&self, prefix: &str, after: &str, listed_at: u64) -> PageRequest {
        count(&self.counts.s3_lists);
        let request = ListRequest {
            prefix: prefix.to_owned(),
            delimiter: Some("/".into()),
            start_after: (!after.is_empty()).then(|| after.to_owned()),
            continuation: None,
            max_keys: Some(LIST_PAGE_KEYS_MAX),
        };
        let (bucket, fair_queue) = (self.bucket.clone(), Arc::clone(&self.fair_queue));
        let page = fair_queue::spawn(async move {
            let _permit = fair_queue.acquire_permit(Operation::List, &request.prefix).await?;
            Ok(bucket.list(&request).await)
        });
        PageRequest { sent_at: Instant::now(), sequence_before_list: listed_at, page }
    }

    /// Loads a directory's attributes, which say how many copies the files in it get.
    pub(super) async fn load_directory_attrs(&self, dir: InodeId) -> FsResult<()> {
        match self.voter.peek(|_, r| r.attr(dir)).map_err(crate::base::fs_error)? {
            // If S3 refuses the HEAD of the directory's marker object, that error is ignored, so
            // that the names in the directory stay visible.
            Ok((_, true)) => self.fetch_readable_attrs(vec![dir]).await.map(drop),
            // Either the attributes are known, or reading them failed. The caller's Raft command
            // reports such a failure.
            Ok((_, false)) | Err(_) => Ok(()),
        }
    }

    /// Returns a directory's S3 prefix, the progress of its listing, and the state machine's
    /// present sequence number.
    fn listing_progress(&self, dir: InodeId) -> FsResult<(String, Origin, u64)> {
        let read = self.voter.peek(|_, r| {
            let (prefix, origin) = r.prefix_and_listing_state(dir)?;
            Ok((prefix, origin, r.sequence()?))
        });
        read.map_err(crate::base::fs_error)?
    }

    /// Whether at least the first page of a directory's S3 listing has been committed.
    pub(super) fn has_first_page(&self, dir: InodeId) -> FsResult<bool> {
        Ok(self.listing_progress(dir)?.1 != Origin::Listing { continuation: String::new() })
    }

    /// Lists all remaining pages of a directory from S3.
    pub(crate) async fn list_whole_directory(&self, dir: InodeId) -> FsResult<()> {
        while !self.list_page(dir).await? {}
        Ok(())
    }

    /// Completes the S3 listing of every directory in the subtree at `root`, as a rename of `root`
    /// requires.
    pub(crate) async fn list_subtree(&self, root: InodeId) -> FsResult<()> {
        loop {
            let dirs = self
                .voter
                .peek(|_, r| r.unlisted_dirs_under(root, 32))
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
        let lock = self.listing_locks.lock(dir);
        if lock.try_lock().is_err() {
            return;
        }
        let objects = Arc::clone(self);
        fair_queue::spawn(async move {
            for _ in 0..BACKGROUND_LISTING_PAGES_MAX {
                match objects.list_page(dir).await {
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
pub(super) fn entries_of_page(
    config: &BucketConfig,
    page: &ListPage,
    prefix: &str,
) -> (Vec<IngestEntry>, String) {
    let mut entries = Vec::with_capacity(page.objects.len() + page.prefixes.len());
    let mut last = String::new();
    for object in &page.objects {
        last = last.max(object.key.clone());
        let Some(name) = object.key.strip_prefix(prefix).filter(|n| !n.is_empty()) else {
            continue;
        };
        entries.push(file_entry(config, name, object));
    }
    for key in &page.prefixes {
        last = last.max(key.clone());
        let Some(name) = key.strip_prefix(prefix).and_then(|n| n.strip_suffix('/')) else {
            continue;
        };
        entries.push(directory_entry(config, name, key.clone()));
    }
    (entries, last)
}

/// Builds the directory entry for a file that an S3 listing shows.
pub(super) fn file_entry(config: &BucketConfig, name: &str, object: &ListedObject) -> IngestEntry {
    IngestEntry {
        name: name.as_bytes().to_vec(),
        object: Some(IngestObject {
            key: object.key.clone(),
            etag: object.etag.as_str().to_owned(),
            size: object.size,
        }),
        attrs: attributes::from_listed_object(config, object),
    }
}

/// Builds the directory entry for a subdirectory that is known only as a prefix of S3 keys.
pub(super) fn directory_entry(config: &BucketConfig, name: &str, prefix: String) -> IngestEntry {
    IngestEntry {
        name: name.as_bytes().to_vec(),
        object: Some(IngestObject::without_marker(prefix)),
        attrs: attributes::for_prefix_directory(config, false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The state machine compares this key with the directory's current prefix.
    #[test]
    fn every_entry_says_where_it_was_found() {
        let page = ListPage { objects: Vec::new(), prefixes: vec!["d/sub/".into()], next: None };
        let (entries, _) = entries_of_page(&BucketConfig::new("b"), &page, "d/");
        let keys: Vec<_> = entries.iter().map(|e| Some(e.object.as_ref()?.key.as_str())).collect();
        assert_eq!(keys, [Some("d/sub/")]);
    }
}
