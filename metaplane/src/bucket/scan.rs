//! Lists pages of the bucket, compares them with the known files, and applies other S3 writers'
//! changes to the state machine (PROTOCOL R37, R189). `ranges/` decides which page is next.

use super::keys::{key_after, keys_below, start_after_to_include_key};
use super::open::OpenBucket;
use super::ranges::{Page, Position};
use super::{BucketManager, fs_error};
use super::{attributes, list};
use crate::base::{StopSignal, increment_counter};
use ebb_bucket::{ListPage, ListRequest, ListedObject};
use ebb_dataplane_protocol::{BucketId, InodeId};
use ebb_metaplane_protocol::flush::{DirEntryFromS3, ListedS3Object};
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, UnixNanos};
use ebb_namespace::StateReader;
use ebb_rpc::awake::timeout_excluding_stalls;
use ebb_voter::raft::clock::now;
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum time between two searches for a range that is due: while ranges are in use, and else.
const BUSY_TICK: Duration = Duration::from_millis(100);
const IDLE_TICK: Duration = Duration::from_millis(250);
/// Number of S3 keys for which a listing is compared with the known files, in one read of the state
/// machine. That takes about a millisecond; then other tasks run.
const KEYS_REVALIDATED_PER_BATCH: usize = 200;
/// How long the revert of changes lists the names that it brings back.
const RESTORED_NAMES_WAIT_MAX: Duration = Duration::from_secs(5);

/// Which of the known files in a page are compared.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ComparedFiles {
    All,
    /// Not those with `user.ebb.outside=never`. A page for their neighbours has their keys, too.
    ExceptNever,
}

/// Returns the next known inodes that a page from `at` up to `end` should show, each with its key.
/// In a listing with a delimiter, a subdirectory's key comes without its `/`.
fn known_inodes(
    r: StateReader<'_>,
    bucket: BucketId,
    at: &Position,
    end: &str,
) -> FsResult<Vec<(String, InodeId)>> {
    let Some(prefix) = &at.dir else {
        let from = bucket.before_all_keys().max(at.key.clone());
        return r.inodes_in_s3_key_range(&from, Some(end), KEYS_REVALIDATED_PER_BATCH);
    };
    let Some(dir) = r.dir_at_s3_prefix(prefix) else { return Ok(Vec::new()) };
    let after = start_after_to_include_key(at.key.strip_prefix(prefix).unwrap_or_default());
    let entries = r.raw_dir_entries(dir, after.as_bytes(), KEYS_REVALIDATED_PER_BATCH)?.into_iter();
    let known =
        entries.map(|(name, id)| (format!("{prefix}{}", String::from_utf8_lossy(&name)), id));
    Ok(known.take_while(|(key, _)| key.as_str() < end).collect())
}

/// Returns the folder blobs of a page, each with the key of the marker that it stands for (R269).
fn folder_blobs_by_marker_key(page: &ListPage) -> Vec<(String, &ListedObject)> {
    page.objects.iter().filter_map(|o| Some((o.marker_key_if_folder_blob()?, o))).collect()
}

/// Returns the prefix of the listing that has the position `at`.
fn listed_prefix(bucket: &OpenBucket, at: &Position) -> String {
    at.dir.clone().unwrap_or_else(|| bucket.id().key_root())
}

impl BucketManager {
    /// The leader's loop that sends all LISTs with which a bucket's ranges in use are compared.
    pub(crate) async fn run_bucket_scans(
        self: &Arc<Self>,
        bucket: &Arc<OpenBucket>,
        stop: StopSignal,
    ) {
        let tick_max = (self.default_revalidation_interval() / 8).max(Duration::from_millis(20));
        loop {
            // While the circuit breaker is open, it admits one page now and then.
            while bucket.breaker().admit_optional_request() {
                let Some(page) = bucket.ranges.lock().next_page(Instant::now()) else { break };
                let is_awaited = page.is_awaited;
                let scan = Arc::clone(self).scan_page(Arc::clone(bucket), page);
                match is_awaited {
                    true => drop(tokio::spawn(scan)),
                    false => drop(self.background_runtime.spawn(scan)),
                }
            }
            let tick = if bucket.ranges.lock().is_in_use() { BUSY_TICK } else { IDLE_TICK };
            if stop.is_stopped_after_wakeup(&bucket.page_due, tick.min(tick_max)).await {
                return;
            }
        }
    }

    async fn scan_page(self: Arc<Self>, bucket: Arc<OpenBucket>, page: Page) {
        increment_counter(&self.event_counters.outside_pages);
        let end = self.compare_page(&bucket, &page.start, ComparedFiles::ExceptNever).await;
        let end = end.inspect_err(|error| {
            tracing::debug!(start = ?page.start, %error, "comparing a page of the bucket failed");
        });
        bucket.ranges.lock().finish_page(&page, end.ok(), Instant::now());
        self.revalidation_tracker.page_finished.notify_waiters();
        bucket.page_due.notify_one();
    }

    /// Compares the directories of the subtree at `root` with the bucket now, without a budget.
    /// Skips directories that were never completely listed.
    pub(crate) async fn relist_subtree(&self, root: InodeId) -> FsResult<()> {
        let (mut walk, mut inodes) =
            (ebb_namespace::SubtreeWalkCursor::at_start_of_dir(root), vec![root]);
        while !inodes.is_empty() || !walk.is_done() {
            for dir in inodes {
                let prefix = self.voter.read_local_state(|r| {
                    if r.evicted_file_count(dir).ok()?.unwrap_or(0) == 0 {
                        r.s3_names_known_at(dir).ok()??;
                    }
                    r.s3_prefix_of_dir(dir).ok()
                });
                let Some(prefix) = prefix? else { continue };
                let (mut at, end) =
                    (Position::new(Some(&prefix), &prefix), keys_below(&prefix).end);
                while at.key < end {
                    at.key = self
                        .compare_page(&self.bucket_of(&prefix), &at, ComparedFiles::All)
                        .await?;
                }
            }
            let step = self.voter.read_local_state_then_yield(|r| {
                r.next_subtree_inodes_follow_links(&mut walk, KEYS_REVALIDATED_PER_BATCH)
            });
            inodes = step.await??;
        }
        Ok(())
    }

    /// Asks S3 whether it has keys below `path`. If so, imports the first missing name on the way
    /// to them, even if its directory was listed a moment ago.
    pub(crate) async fn import_new_directory(&self, path: &str) -> FsResult<()> {
        let sequence_before_list = self.read_state(|r| r.last_applied_command_sequence())?;
        increment_counter(&self.event_counters.s3_list_requests);
        let prefix = self.read_state(|r| r.key_of_path(&format!("{path}/")))?;
        let bucket = self.bucket_of(&prefix);
        let request = ListRequest { prefix, max_keys: Some(1), ..ListRequest::default() };
        let page = tokio::select! {
            page = self.list_through_fair_queue(&request) => page,
            error = self.wait_until_s3_ping_fails(&bucket) => Err(error),
        };
        let page = page.map_err(fs_error)?;
        // If an eviction has overtaken the LIST, a lookup of the name asks S3 again (R202).
        self.import_new_names(&bucket, sequence_before_list, &page).await.map(drop)
    }

    /// Gives the objects at these keys names after a revert, whatever `user.ebb.outside` says.
    /// Until then, a new file of such a name would end in a conflict (R98). If S3 fails or is slow,
    /// leaves the rest to later comparisons.
    pub(crate) async fn import_restored_names(&self, keys: &BTreeSet<String>) {
        let keys = Vec::from_iter(keys.iter().map(String::as_str));
        let by_bucket = keys.chunk_by(|a, b| BucketId::of_key(a) == BucketId::of_key(b));
        let imports = join_all(by_bucket.map(|keys| self.import_missing_names(keys)));
        let results = timeout_excluding_stalls(RESTORED_NAMES_WAIT_MAX, imports).await;
        if !results.is_ok_and(|results| results.iter().all(Result::is_ok)) {
            tracing::warn!("some restored files are not listed yet; `ebb cache clear` lists them");
        }
    }

    /// Imports the missing names on the way to `keys`, which are sorted, and of one bucket.
    async fn import_missing_names(&self, keys: &[&str]) -> FsResult<()> {
        let mut last_listed = String::new();
        for &key in keys {
            let read = self.voter.read_local_state_then_yield(|r| -> FsResult<_> {
                let is_missing = r.first_missing_path_component(key)?.is_some();
                Ok((is_missing, r.last_applied_command_sequence()?))
            });
            let (is_missing, sequence_before_list) = read.await??;
            if !is_missing || key <= last_listed.as_str() {
                continue;
            }
            self.check_disk_has_space()?;
            let bucket = self.bucket_of(key);
            let page = self.list_page(&bucket, &Position::new(None, key)).await?;
            // If an eviction has overtaken the LIST, a lookup of the name asks S3 again (R202).
            self.import_new_names(&bucket, sequence_before_list, &page).await?;
            let Some(last) = page.objects.last() else { break };
            last_listed.clone_from(&last.key);
        }
        Ok(())
    }

    /// Lists one page from `start` on, and applies the changes that other writers made there.
    /// Returns the first key after those that were compared.
    async fn compare_page(
        &self,
        bucket: &OpenBucket,
        start: &Position,
        files: ComparedFiles,
    ) -> FsResult<String> {
        let mut pins = Vec::new();
        for _ in 0..list::LISTS_PER_PAGE_MAX {
            let (end, outdated_dirs) = self.compare_page_once(bucket, start, files).await?;
            if outdated_dirs.is_empty() {
                return Ok(end);
            }
            // If an eviction has overtaken a slow LIST, it would overtake the next one, too (R206).
            pins.extend(outdated_dirs.into_iter().map(|dir| self.pin_dir(dir)));
        }
        Err(FsError::Again { retry_after_ms: 50, why: "the bucket keeps changing".into() })
    }

    /// One attempt of [`Self::compare_page`]. Also returns the directories that still lack new
    /// names, because the page was too old to import (R200).
    async fn compare_page_once(
        &self,
        bucket: &OpenBucket,
        start: &Position,
        files: ComparedFiles,
    ) -> FsResult<(String, Vec<InodeId>)> {
        let sequence_before_list = self.read_state(|r| r.last_applied_command_sequence())?;
        let begun = now();
        let page = self.list_page(bucket, start).await?;
        let last = page.objects.last().map(|object| &object.key).max(page.prefixes.last());
        let end = match (&page.next_continuation_token, last) {
            (None, _) => keys_below(&listed_prefix(bucket, start)).end,
            (Some(_), Some(last)) if *last >= start.key => key_after(last),
            (Some(_), _) => {
                return Err(FsError::Io("S3 sent a page that ends before its start".into()));
            }
        };
        let end = self.revalidate_changed_files(bucket, start, end, begun, &page, files).await?;
        // Known files are compared on a full disk, too. New names wait until it has space.
        let outdated_dirs = match self.check_disk_has_space() {
            Ok(()) => self.import_new_names(bucket, sequence_before_list, &page).await?,
            Err(_) => Vec::new(),
        };
        end.map(|end| (end, outdated_dirs))
            .ok_or_else(|| FsError::S3Unavailable("a HEAD of a changed object failed".into()))
    }

    async fn list_page(&self, bucket: &OpenBucket, start: &Position) -> FsResult<ListPage> {
        let from = start.key.as_str();
        if start.dir.as_deref() == Some(from) {
            return self.list_after(bucket, start, "").await;
        }
        let page = self.list_after(bucket, start, &start_after_to_include_key(from)).await?;
        let is_passed = page.next_continuation_token.is_none()
            || page.objects.iter().any(|o| o.key.as_str() > from);
        // Some S3 servers (SeaweedFS) sort folders differently, so a LIST that starts just before a
        // folder can miss its objects. A read-only cluster doesn't test the server's features, so
        // it must assume such a server.
        let may_skip = bucket.probed_capabilities().bare_markers || bucket.config().read_only;
        if may_skip
            && from.ends_with('/')
            && is_passed
            && !page.objects.iter().any(|o| o.key.starts_with(from))
        {
            // The listing has no key in the folder `from`, but the folder may still have objects.
            // SeaweedFS sorts a folder by its name without the '/', and so may have skipped it.
            // List again, starting at the folder's own key.
            return self.list_after(bucket, start, from).await;
        }
        Ok(page)
    }

    async fn list_after(
        &self,
        bucket: &OpenBucket,
        start: &Position,
        key: &str,
    ) -> FsResult<ListPage> {
        increment_counter(&self.event_counters.s3_list_requests);
        let request = ListRequest {
            prefix: listed_prefix(bucket, start),
            delimiter: start.dir.as_ref().map(|_| "/".into()),
            start_after: (!key.is_empty()).then(|| key.to_owned()),
            continuation_token: None,
            max_keys: Some(list::LIST_PAGE_KEYS_MAX),
        };
        self.list_through_fair_queue(&request).await.map_err(fs_error)
    }

    /// Finds the known files from `start` up to `end` that differ from `page`. Confirms each
    /// difference with a HEAD, and applies the change to the state machine. Returns the end of the
    /// compared keys, which is before `end` if many files differ. Returns `None` if a HEAD must be
    /// sent again (R189).
    async fn revalidate_changed_files(
        &self,
        bucket: &OpenBucket,
        start: &Position,
        mut end: String,
        begun: UnixNanos,
        page: &ListPage,
        files: ComparedFiles,
    ) -> FsResult<Option<String>> {
        let folders = folder_blobs_by_marker_key(page);
        // A real marker hides the folder blob, so it comes last.
        let listed = folders.iter().map(|(key, o)| (key.as_str(), *o));
        let listed: HashMap<&str, &ListedObject> =
            listed.chain(page.objects.iter().map(|o| (o.key.as_str(), o))).collect();
        let differs = |r: StateReader<'_>, key: &str, inode: InodeId| {
            let object = listed.get(key).map(|o| {
                let written = attributes::round_down_to_whole_seconds(o.last_modified.into());
                let etag = o.etag.as_str().to_owned();
                (
                    ListedS3Object { key: key.to_owned(), etag, size: o.size },
                    self.revalidation_tracker.last_modified_unless_seen(inode, written),
                )
            });
            let is_listed_subdir = || {
                page.prefixes.binary_search(&format!("{key}/")).is_ok()
                    && r.attr_and_is_incomplete(inode)
                        .is_ok_and(|(a, _)| a.kind == FileKind::Directory)
            };
            // An error means that the inode's record is damaged. The inode is left to `ebb fsck`,
            // so that the other files are still compared.
            let object = object.as_ref().map(|(object, written)| (object, *written));
            r.inode_differs_from_s3_listing(inode, begun, object).unwrap_or(false)
                && !is_listed_subdir()
        };
        let (mut at, mut changed) = (start.clone(), Vec::new());
        while at.key < end {
            let read = self.voter.read_local_state_then_yield(|r| -> FsResult<_> {
                let mut known = known_inodes(r, bucket.id(), &at, &end)?;
                changed.extend(known.iter().filter(|(key, id)| differs(r, key, *id)).map(|k| k.1));
                Ok(known.pop())
            });
            let Some((last, _)) = read.await?? else { break };
            at.key = key_after(&last);
            if changed.len() > KEYS_REVALIDATED_PER_BATCH {
                // Each of these files needs a HEAD. The remaining keys are left to a later page.
                end.clone_from(&at.key);
            }
        }
        if files == ComparedFiles::ExceptNever && !changed.is_empty() {
            // They have counted above, so that a page doesn't read any number of them.
            self.read_state(|r| {
                changed.retain(|inode| !Self::is_never_revalidated(r, *inode));
                Ok(())
            })?;
        }
        let are_compared: Vec<bool> = futures::stream::iter(changed)
            .map(|inode| self.revalidate_file_now(inode))
            .buffer_unordered(bucket.request_queue.permits_max())
            .try_collect()
            .await?;
        Ok((!are_compared.contains(&false)).then_some(end))
    }

    /// Imports the files and directories that a page shows and the namespace lacks. Skips names
    /// that a directory isn't supposed to have, because lookups of those ask S3 anyway.
    /// Returns the directories for which the page was too old.
    async fn import_new_names(
        &self,
        bucket: &OpenBucket,
        sequence_before_list: u64,
        page: &ListPage,
    ) -> FsResult<Vec<InodeId>> {
        let folders = folder_blobs_by_marker_key(page);
        let objects = page.objects.iter().filter(|o| o.marker_key_if_folder_blob().is_none());
        let objects = objects.map(|object| (object.key.as_str(), Some(object)));
        let prefixes = page.prefixes.iter().chain(folders.iter().map(|(key, _)| key));
        let listed = Vec::from_iter(objects.chain(prefixes.map(|p| (p.as_str(), None))));
        let mut new: Vec<(InodeId, Vec<DirEntryFromS3>)> = Vec::new();
        let mut entered = ("", false);
        for step in listed.chunks(KEYS_REVALIDATED_PER_BATCH) {
            let unknown = self.voter.read_local_state_then_yield(|r| -> FsResult<_> {
                let mut unknown = Vec::new();
                for &(key, object) in step {
                    // Most keys belong to known files, and are skipped here.
                    if r.inode_backed_by_s3_key(key)?.is_none()
                        && BucketId::of_key(key) == bucket.id()
                        && let Ok(Some((dir, end))) = r.first_missing_path_component(key)
                    {
                        unknown.push((dir, &key[..end], object.filter(|_| key.len() == end)));
                    }
                }
                Ok(unknown)
            });
            for (dir, path, file) in unknown.await?? {
                // A name may be both an object and a prefix. The state machine chooses.
                let name_and_kind = (path, file.is_some());
                if std::mem::replace(&mut entered, name_and_kind) == name_and_kind {
                    continue;
                }
                let (config, name) = (bucket.config(), path.rsplit('/').next().unwrap_or_default());
                let entry = match file {
                    Some(object) => list::file_entry_from_listed_object(config, name, object),
                    None => list::subdir_entry_from_prefix(config, name, format!("{path}/")),
                };
                match new.last_mut().filter(|(last, _)| *last == dir) {
                    Some((_, entries)) => entries.push(entry),
                    None => new.push((dir, vec![entry])),
                }
            }
        }
        let mut outdated_dirs = Vec::new();
        for (dir, mut entries) in new {
            if self.check_room_for_imports(dir, &entries).await.is_err() {
                let refused_count = entries.len();
                entries.retain(|e| e.attrs.kind != ebb_metaplane_protocol::FileKind::Directory);
                if entries.len() == refused_count
                    || self.check_room_for_imports(dir, &entries).await.is_err()
                {
                    continue;
                }
            }
            self.load_directory_attrs(dir).await?;
            if !self.submit_import(dir, sequence_before_list, entries).await? {
                // Another LIST helps only if the page was too old, and not if the directory is
                // gone or damaged.
                let is_old = self.read_state(|r| r.is_s3_read_outdated(dir, sequence_before_list));
                outdated_dirs.extend((is_old == Ok(true)).then_some(dir));
            }
        }
        Ok(outdated_dirs)
    }
}
