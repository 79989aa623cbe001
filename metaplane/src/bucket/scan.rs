//! Scans the bucket for changes by other S3 writers, and applies them to the state machine.
//!
//! A *bucket scan* is one LIST of a thousand consecutive keys, regardless of directories. Its
//! result is compared with the known files, and [`super::seen::RevalidatedS3KeyRanges`] records
//! when each key range was scanned. Key ranges that clients have used recently are scanned again in
//! the background, before they become too old.

use super::BucketManager;
use super::seen::{lexicographic_successor_key, start_after_to_include_key};
use super::{attributes, fair_queue, list};
use crate::base::{StopSignal, fs_error, increment_counter};
use ebb_bucket::{ListPage, ListRequest, ListedObject};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::flush::{DirEntryFromS3, ListedS3Object};
use ebb_metaplane_protocol::{Command, FsError, FsResult, UnixNanos};
use ebb_voter::raft::clock::now;
use futures::StreamExt;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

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
pub(super) const BACKGROUND_BUCKET_SCANS_MAX: usize = 4;
/// Number of S3 keys for which a listing is compared with the known files, in one read of the state
/// machine. That takes about a millisecond; then other tasks run.
const KEYS_REVALIDATED_PER_BATCH: usize = 200;
/// Maximum number of concurrent HEAD requests for the files that one page of an S3 listing shows as
/// changed.
const CONCURRENT_REVALIDATIONS_MAX: usize = 16;

impl BucketManager {
    /// Registers a background LIST that checks the keys from `start_key` on for other writers'
    /// changes. Returns `false` if the LIST must not start, because the same LIST or too many
    /// others are running.
    pub(super) fn try_register_background_scan(&self, start_key: &str) -> bool {
        let mut state = self.revalidation_tracker.lock_state();
        state.running_bucket_scan_start_keys.len() < BACKGROUND_BUCKET_SCANS_MAX
            && state.running_bucket_scan_start_keys.insert(start_key.to_owned())
    }

    /// Starts a background LIST of 1,000 keys from `from` on, to detect changes by other S3 writers
    /// before clients ask for these keys. Does nothing while [`BACKGROUND_BUCKET_SCANS_MAX`] such
    /// LISTs are running.
    pub(super) fn scan_bucket_in_background(self: &Arc<Self>, from: &str) {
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
    pub(super) async fn scan_bucket_and_mark_range_used(&self, start_key: &str) -> FsResult<()> {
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
