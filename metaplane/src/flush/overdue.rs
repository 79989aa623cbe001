//! Handles S3 uploads and deletes that keep failing (PROTOCOL R98). Builds the warnings about them
//! for `ebb status`. Also implements `ebb revert`, which undoes renames and other changes that S3
//! refuses.

use super::Flusher;
use super::failures::{FailureCause, S3WriteFailure};
use super::flusher::FLUSH_BATCH_INODES_MAX;
use super::result::FlushResult;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::admin::{FlushReport, S3KeyConflict, WriteBackProblems};
use ebb_metaplane_protocol::user_table::VolumeUsageInShard;
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_namespace::UnflushedInodeChange;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

/// Maximum number of warnings of each kind in `ebb status`. The kinds are: files whose flush keeps
/// failing, S3 keys with failing requests, and conflicts with other writers of the bucket.
const STATUS_WARNINGS_PER_KIND_MAX: usize = 5;
/// The status warns if flushes run and make no progress for this long.
const FLUSH_STALL_WARNING_DELAY: Duration = Duration::from_secs(20);
/// For how long `ebb status` shows a conflict with another writer of the bucket.
const S3_CONFLICT_WARNING_RETENTION: Duration = Duration::from_secs(3_600);
/// Maximum number of conflicts that are remembered for the calls that wait for the bucket.
const REMEMBERED_CONFLICTS_MAX: usize = 1_000;

/// A change that has not reached the bucket as it was made, because of another program's object.
#[derive(Clone, Debug)]
pub(super) struct RecentConflict {
    conflict: S3KeyConflict,
    inode: Option<InodeId>,
    /// If a protected object has stopped the change, the keys that it would have changed.
    unchanged_keys: Vec<String>,
    /// Whether a flush has told its caller of the stopped change.
    is_reported: bool,
    /// Whether the status shows the conflict only while the file is `name.conflict-<id>`.
    ends_with_name: bool,
    found_at: Instant,
}

impl RecentConflict {
    pub(super) fn notice(description: String) -> Self {
        Self {
            conflict: S3KeyConflict { description, is_data_lost: false },
            inode: None,
            unchanged_keys: Vec::new(),
            is_reported: false,
            ends_with_name: false,
            found_at: Instant::now(),
        }
    }

    /// The file is now `name.conflict-<id>`.
    pub(super) fn renamed(description: String, inode: InodeId, is_data_lost: bool) -> Self {
        Self {
            conflict: S3KeyConflict { description, is_data_lost },
            inode: Some(inode),
            unchanged_keys: Vec::new(),
            is_reported: false,
            ends_with_name: !is_data_lost,
            found_at: Instant::now(),
        }
    }

    /// The message has the time, so that a second attempt of the same change gets a new one.
    pub(super) fn taken_back(change: &str, inode: Option<InodeId>) -> Self {
        let time = ebb_bucket::format_unix_ms(ebb_voter::raft::clock::now().0 / 1_000_000);
        let notice = Self::notice(format!("taken back at {time}: {change}"));
        Self { inode, ..notice }
    }

    pub(super) fn with_unchanged_keys(self, unchanged_keys: Vec<String>) -> Self {
        Self { unchanged_keys, ..self }
    }
}

/// Whether `path` contains the suffix `.conflict-<id>` for this inode. A file gets that suffix when
/// another S3 writer has changed its object at the same time, so that both versions are kept (R36).
pub(crate) fn path_has_conflict_suffix(inode: InodeId, path: &str) -> bool {
    path.contains(&format!(".conflict-{:x}", inode.0))
}

impl Flusher {
    pub(super) fn lock_failed_changes_by_inode(
        &self,
    ) -> MutexGuard<'_, HashMap<InodeId, UnflushedInodeChange>> {
        self.flush_tracker.failed_change_by_inode.lock()
    }

    pub(super) fn pending_s3_change_of_inode(
        &self,
        inode: InodeId,
    ) -> Option<UnflushedInodeChange> {
        self.voter.read_local_state(|r| r.unflushed_change(inode)).ok()?.ok()?
    }

    /// Records which of these flushes failed, and why. Forgets earlier failures of those that
    /// succeeded.
    pub(super) fn record_flush_results(&self, results: &[(InodeId, FlushResult)]) {
        let failures = &self.flush_tracker.flush_failures;
        for (inode, result) in results {
            let why = match result {
                FlushResult::Skipped | FlushResult::Waits(_) => continue,
                FlushResult::Done(_) => {
                    failures.forget(inode);
                    continue;
                }
                FlushResult::Failed(_, why) | FlushResult::Refused(why) => why.clone(),
                FlushResult::Blocked(_) => {
                    "its key is busy, or waits for an unanswered request".into()
                }
            };
            let Some(change) = self.pending_s3_change_of_inode(*inode) else { continue };
            let cause = match result {
                FlushResult::Refused(_) if change.can_revert => FailureCause::RefusedChange,
                FlushResult::Refused(_) => FailureCause::RefusedData,
                FlushResult::Failed(cause, _) => *cause,
                FlushResult::Blocked(_) => FailureCause::KeyBusy,
                _ => FailureCause::Transient,
            };
            failures.record_failure(*inode, cause, why, Instant::now());
            self.lock_failed_changes_by_inode().insert(*inode, change);
        }
    }

    /// Updates the recorded flush failures to match the inodes' current state. Forgets the failures
    /// of inodes that were uploaded or removed meanwhile.
    ///
    /// If S3 refused an inode's flush and the inode has changed since, makes the flush due at once.
    /// For example, a user may have undone a refused rename.
    pub(super) async fn prune_stale_flush_failures(&self) -> FsResult<()> {
        let inodes: Vec<InodeId> = self.lock_failed_changes_by_inode().keys().copied().collect();
        let mut changed = HashSet::new();
        for some in inodes.chunks(FLUSH_BATCH_INODES_MAX) {
            let read = self.voter.read_local_state_then_yield(|r| {
                some.iter().map(|id| r.unflushed_change(*id)).collect()
            });
            let now: FsResult<Vec<Option<UnflushedInodeChange>>> = read.await?;
            let mut failed = self.lock_failed_changes_by_inode();
            for (inode, now) in some.iter().zip(now?) {
                let failure = self.flush_tracker.flush_failures.get(inode);
                match (failure, failed.remove(inode), now) {
                    // Keep the record of a failed flush only if the same change is still waiting
                    // for S3. So the inode must have been dirty all the time since the failure. It
                    // also must not have lost its last name, or got its first one. That needs its
                    // own check, because an unlinked file stays dirty while it is open.
                    (Some(failure), Some(then), Some(now))
                        if then.dirtied_at == now.dirtied_at
                            && then.target_s3_key.is_some() == now.target_s3_key.is_some() =>
                    {
                        if then != now && failure.cause.is_refusal() {
                            changed.insert(*inode);
                        }
                        failed.insert(*inode, now);
                    }
                    _ => self.flush_tracker.flush_failures.forget(inode),
                }
            }
        }
        self.flush_tracker.flush_failures.end_backoff_where(|inode| changed.contains(inode));
        Ok(())
    }

    /// Returns why an inode isn't in S3, if its flush has failed. A failure that is recorded for
    /// the inode's S3 key is preferred, because it is more specific.
    pub(crate) fn flush_failure_reason(&self, inode: InodeId) -> Option<String> {
        let key = self.pending_s3_change_of_inode(inode)?.target_s3_key;
        let of_key = key.and_then(|key| self.flush_tracker.failures_by_s3_key.get(&key));
        of_key
            .or_else(|| self.flush_tracker.flush_failures.get(&inode))
            .map(|failure| failure.message_with_advice())
    }

    /// Reports a conflict with another S3 writer, in the log and in `ebb status`. Does nothing
    /// unless the conflict has made the file move to `name.conflict-<id>` (R36). There are two
    /// kinds of conflict:
    ///
    /// - `lost_source_key` is `None`: the other writer has put an object at `key`, the file's own
    ///   key.
    /// - The file was being renamed from `lost_source_key` to `key`. The other writer has replaced
    ///   or deleted the object at `lost_source_key`.
    pub(super) fn record_s3_write_conflict_if_any(
        &self,
        inode: InodeId,
        key: &str,
        lost_source_key: Option<String>,
    ) {
        let (path, key) = (self.path_text(inode), self.key_text(key));
        let lost_source_key = lost_source_key.map(|key| self.key_text(&key));
        if !path_has_conflict_suffix(inode, &path) || path[1..] == key {
            return;
        }
        let is_lost = lost_source_key.is_some();
        let text = match lost_source_key {
            Some(lost_source_key) => format!(
                "conflict: /{key} is lost: another program replaced or deleted '{lost_source_key}' before \
                 its rename was stored. A bucket with versions still has the old object. Bytes \
                 that were written here are in {path}"
            ),
            None => format!(
                "conflict: another program changed /{key} at the same time, and keeps the name; \
                 the changes made here are in {path}"
            ),
        };
        self.record_conflict(RecentConflict::renamed(text, inode, is_lost));
    }

    /// Reports a conflict in the log and in `ebb status`.
    pub(super) fn record_conflict(&self, recent: RecentConflict) {
        tracing::warn!("{}", recent.conflict.description);
        let mut conflicts = self.flush_tracker.recent_s3_write_conflicts.lock();
        conflicts.truncate(REMEMBERED_CONFLICTS_MAX - 1);
        conflicts.push_front(recent);
    }

    /// Returns the messages about conflicts with other S3 writers that were detected at or after
    /// `since`, each with the affected inode.
    pub(crate) fn s3_conflict_messages_since(&self, since: Instant) -> Vec<(InodeId, String)> {
        let conflicts = self.flush_tracker.recent_s3_write_conflicts.lock();
        let recent = conflicts.iter().take_while(|recent| recent.found_at >= since);
        recent.filter_map(|r| Some((r.inode?, r.conflict.description.clone()))).collect()
    }

    /// Returns a key and the message of each stopped change that has a key which `is_awaited`
    /// chooses. A change that was stopped before `since` is returned only once.
    pub(crate) fn report_stopped_changes(
        &self,
        since: Instant,
        is_awaited: impl Fn(&str) -> bool,
    ) -> Vec<(String, String)> {
        let mut stopped = Vec::new();
        for recent in self.flush_tracker.recent_s3_write_conflicts.lock().iter_mut() {
            let is_news = !recent.is_reported || recent.found_at >= since;
            let key = recent.unchanged_keys.iter().find(|key| is_awaited(key));
            if let Some(key) = key.filter(|_| is_news) {
                stopped.push((key.clone(), recent.conflict.description.clone()));
                recent.is_reported = true;
            }
        }
        stopped
    }

    /// Fails if a change was stopped at or after `since`, and `is_awaited` chooses one of its keys.
    pub(crate) fn check_no_change_stopped_since(
        &self,
        since: Instant,
        is_awaited: impl Fn(&str) -> bool,
    ) -> FsResult<()> {
        let conflicts = self.flush_tracker.recent_s3_write_conflicts.lock();
        let mut recent = conflicts.iter().take_while(|recent| recent.found_at >= since);
        match recent.find(|recent| recent.unchanged_keys.iter().any(|key| is_awaited(key))) {
            Some(found) => Err(FsError::S3Refused(found.conflict.description.clone())),
            None => Ok(()),
        }
    }

    /// Whether a bucket doesn't answer, an upload keeps failing, or the running ones stand still.
    pub(super) fn do_flushes_fail_or_stall(&self) -> bool {
        let now = Instant::now();
        self.bucket_manager.open_buckets().iter().any(|bucket| !bucket.breaker().is_closed())
            || self.flush_tracker.flush_failures.has_overdue_failure(now)
            || self.flush_stall_warning(now).is_some()
    }

    /// Returns a warning if the running flushes have made no progress for a while. Such flushes
    /// aren't recorded as failures until they time out.
    fn flush_stall_warning(&self, now: Instant) -> Option<String> {
        let count = self.upload_progress();
        let mut progress = self.flush_tracker.last_progress_count_and_time.lock();
        if progress.0 != count {
            *progress = (count, now);
        }
        let (progressed, active) = (progress.1, self.flush_tracker.lock_active_flushes());
        let (inode, begun) =
            active.iter().map(|(id, a)| (*id, a.started_at)).min_by_key(|(_, at)| *at)?;
        let (files, silent) = (active.len(), now - begun.max(progressed));
        drop((progress, active));
        (silent >= FLUSH_STALL_WARNING_DELAY).then(|| {
            let (path, seconds) = (self.path_text(inode), silent.as_secs());
            format!(
                "{path} is overdue: the bucket has taken nothing of {files} files for {seconds} s"
            )
        })
    }

    /// Returns the usage of this shard's volumes, each with a warning about one overdue file. Its
    /// users read the warning, so it says nothing of other volumes.
    pub(crate) async fn volume_usage_with_warnings(&self) -> FsResult<Vec<VolumeUsageInShard>> {
        let mut uses = self.voter.read(|r| r.usage_of_all_volumes()).await??;
        let (now, tracker) = (Instant::now(), &self.flush_tracker);
        let (_, failed) =
            tracker.flush_failures.list_failures_to_warn_about(FLUSH_BATCH_INODES_MAX, now);
        let mut overdue = Vec::from_iter(failed.iter().map(|(id, f)| (*id, f.first_failed_at)));
        if self.flush_stall_warning(now).is_some() {
            let active = tracker.lock_active_flushes();
            overdue.extend(active.iter().map(|(id, flush)| (*id, flush.started_at)));
        }
        let mut by_volume = HashMap::new();
        for (inode, since) in overdue {
            let attr = self.read_state(|r| Ok(r.attr_and_is_incomplete(inode)?.0));
            if let Some(attr) = attr.ok().filter(|attr| attr.is_dirty) {
                by_volume.entry(attr.volume).or_insert((inode, since));
            }
        }
        for used in &mut uses {
            used.overdue = by_volume.get(&used.id).map(|&(inode, since)| {
                let why = self.flush_failure_reason(inode);
                let why = why.as_deref().unwrap_or("the bucket takes nothing");
                self.overdue_warning(inode, (now - since).as_secs(), why)
            });
        }
        let (_, keys) =
            tracker.failures_by_s3_key.list_failures_to_warn_about(FLUSH_BATCH_INODES_MAX, now);
        for (key, failure) in keys {
            let volume = self.read_state(|r| r.volume_of_key(&key))?;
            if let Some(used) = uses.iter_mut().find(|used| used.id == volume) {
                used.overdue.get_or_insert_with(|| self.overdue_key_warning(&key, &failure, now));
            }
        }
        Ok(uses)
    }

    fn overdue_key_warning(&self, key: &str, failure: &S3WriteFailure, now: Instant) -> String {
        let (key, seconds) = (self.key_text(key), (now - failure.first_failed_at).as_secs());
        format!("the key '{key}' is overdue since {seconds} s: {}", failure.message_with_advice())
    }

    fn overdue_warning(&self, inode: InodeId, seconds: u64, why: &str) -> String {
        let path = self.path_text(inode);
        format!("{path} is overdue: not in the bucket after {seconds} s: {why}")
    }

    /// Returns this metadata shard's problems with writing to S3, for `ebb status`. These are the
    /// uploads and deletes that keep failing, and recent conflicts in which another program changed
    /// the same object.
    ///
    /// In a conflict, this cluster's version is kept as `name.conflict-<id>`. Once a user renames
    /// or removes that file, the conflict is no longer shown, unless data was lost in it.
    pub(crate) fn report_overdue_s3_changes(&self) -> WriteBackProblems {
        let now = Instant::now();
        let waited = |failure: &S3WriteFailure| (now - failure.first_failed_at).as_secs();
        let (mut files, mut named_files) = self
            .flush_tracker
            .flush_failures
            .list_failures_to_warn_about(FLUSH_BATCH_INODES_MAX, now);
        // Leave out of the report any file that has reached S3 since its failure was recorded.
        let failed = named_files.len();
        named_files.retain(|(inode, _)| self.pending_s3_change_of_inode(*inode).is_some());
        files -= failed - named_files.len();
        named_files.truncate(STATUS_WARNINGS_PER_KIND_MAX);
        let (keys, named_keys) = self
            .flush_tracker
            .failures_by_s3_key
            .list_failures_to_warn_about(STATUS_WARNINGS_PER_KIND_MAX, now);
        let more = files + keys - named_files.len() - named_keys.len();
        let (mut warnings, mut named) = (Vec::new(), HashSet::new());
        for (inode, failure) in named_files {
            let Some(why) = self.flush_failure_reason(inode) else { continue };
            warnings.push(self.overdue_warning(inode, waited(&failure), &why));
            named.insert(self.path_text(inode));
        }
        for (key, failure) in named_keys {
            if !named.contains(&format!("/{}", self.key_text(&key).trim_end_matches('/'))) {
                warnings.push(self.overdue_key_warning(&key, &failure, now));
            }
        }
        warnings.extend((more > 0).then(|| format!("{more} more files or keys are overdue")));
        warnings.extend(self.flush_stall_warning(now));
        let found = Vec::from_iter(
            self.flush_tracker
                .recent_s3_write_conflicts
                .lock()
                .iter()
                .take(STATUS_WARNINGS_PER_KIND_MAX)
                .cloned(),
        );
        let has_conflict_name = |inode| path_has_conflict_suffix(inode, &self.path_text(inode));
        let key_conflicts = found
            .into_iter()
            .filter(|recent| now - recent.found_at < S3_CONFLICT_WARNING_RETENTION)
            .filter(|recent| !recent.ends_with_name || recent.inode.is_some_and(has_conflict_name))
            .map(|recent| recent.conflict)
            .collect();
        let is_refused_by_s3 = self.flush_tracker.flush_failures.has_permanent_s3_failure()
            || self.flush_tracker.failures_by_s3_key.has_permanent_s3_failure();
        WriteBackProblems {
            overdue_flush_warnings: warnings,
            is_refused_by_s3,
            key_conflicts,
            order: Box::new(self.order_status()),
            hidden_keys: Box::new(
                self.bucket_manager.recorded_hidden_keys(InodeId::ROOT).unwrap_or_default(),
            ),
        }
    }

    /// Takes back the changes of `inodes`, and the deletes of the keys `deletes` (R98). Their
    /// objects then get names again.
    pub(super) async fn revert_changes(
        &self,
        inodes: &[InodeId],
        deletes: &[String],
    ) -> FsResult<()> {
        let keys = self.submit_reverts(inodes, deletes).await?;
        self.bucket_manager.import_restored_names(&keys).await;
        Ok(())
    }

    /// The first step of [`Self::revert_changes`]. Returns the keys whose objects need names.
    pub(super) async fn submit_reverts(
        &self,
        inodes: &[InodeId],
        deletes: &[String],
    ) -> FsResult<BTreeSet<String>> {
        let mut keys = BTreeSet::from_iter(deletes.iter().cloned());
        for some in inodes.chunks(FLUSH_BATCH_INODES_MAX) {
            let changes = some.iter().filter_map(|inode| self.pending_s3_change_of_inode(*inode));
            keys.extend(changes.flat_map(|c| [c.object_s3_key, c.target_s3_key]).flatten());
            let revert = Command::Revert { inodes: some.to_vec(), deletes: Vec::new() };
            self.submit_server_command(revert).await?;
        }
        for some in deletes.chunks(FLUSH_BATCH_INODES_MAX) {
            let revert = Command::Revert { inodes: Vec::new(), deletes: some.to_vec() };
            self.submit_server_command(revert).await?;
        }
        Ok(keys)
    }

    /// Implements `ebb revert` for this metadata shard. Undoes the changes that S3 has refused and
    /// that involve no new file data, such as renames and deletes.
    ///
    /// In the report, `flushed_inode_count` is the number of undone changes. The other fields
    /// describe the refused files that remain.
    pub(crate) async fn revert_changes_refused_by_s3(&self) -> FsResult<FlushReport> {
        let (failures, key_failures) =
            (&self.flush_tracker.flush_failures, &self.flush_tracker.failures_by_s3_key);
        let (inodes, deletes) = (
            failures.keys_failed_with_cause(FailureCause::RefusedChange),
            key_failures.keys_failed_with_cause(FailureCause::RefusedChange),
        );
        self.revert_changes(&inodes, &deletes).await?;
        deletes.iter().for_each(|key| key_failures.forget(key));
        self.prune_stale_flush_failures().await?;
        let mut left = failures.keys_failed_with_cause(FailureCause::RefusedChange);
        let flushed_inode_count = (inodes.len() + deletes.len()).saturating_sub(left.len()) as u64;
        left.extend(failures.keys_failed_with_cause(FailureCause::RefusedData));
        // Retry all failed flushes at once. Some may have been blocked by a rename or delete that
        // has just been reverted.
        failures.end_backoff_where(|_| true);
        let named = left.iter().take(STATUS_WARNINGS_PER_KIND_MAX);
        let failed_paths_and_reasons = named
            .filter_map(|id| Some((self.path_text(*id), self.flush_failure_reason(*id)?)))
            .collect();
        Ok(FlushReport {
            flushed_inode_count,
            dirty_inode_count: left.len() as u64,
            failed_paths_and_reasons,
            ..FlushReport::default()
        })
    }
}
