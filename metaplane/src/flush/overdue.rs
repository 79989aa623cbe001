//! Reports the uploads and deletes that keep failing, and undoes them on request: the warnings of
//! `ebb status`, and `ebb revert` (PROTOCOL R98).

use super::Flusher;
use super::failures::{Failure, FailureCause};
use super::flusher::{BATCH_INODES_MAX, FlushResult};
use crate::base::fs_error;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::admin::{Conflict, FlushReport, UnstoredChanges};
use ebb_metaplane_protocol::{Command, FsResult};
use ebb_namespace::Change;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Maximum number of overdue files that `ebb status` lists by name. The same limit applies to S3
/// keys and to conflicts.
const LISTED_IN_STATUS_MAX: usize = 5;
/// The status warns if flushes run and make no progress for this long.
const STALL_WARNING_DELAY: Duration = Duration::from_secs(20);
/// For how long `ebb status` shows a conflict with another writer of the bucket.
const CONFLICT_WARNING_DURATION: Duration = Duration::from_secs(3_600);

/// Whether a file was renamed to `name.conflict-<id>` after a conflict with another writer (R36).
pub(crate) fn has_conflict_name(inode: InodeId, path: &str) -> bool {
    path.contains(&format!(".conflict-{:x}", inode.0))
}

impl Flusher {
    fn failed_changes(&self) -> MutexGuard<'_, HashMap<InodeId, Change>> {
        self.flushes.failed_changes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn unflushed_change_of(&self, inode: InodeId) -> Option<Change> {
        self.voter.peek(|_, r| r.change_of(inode)).ok()?.ok()?
    }

    /// Records which of these flushes failed, and why. Forgets earlier failures of those that
    /// succeeded.
    pub(super) fn record_flush_results(&self, results: &[(InodeId, FlushResult)]) {
        let failures = &self.flushes.failures;
        for (inode, result) in results {
            let why = match result {
                FlushResult::Skipped => continue,
                FlushResult::Done(_) => {
                    failures.forget(inode);
                    continue;
                }
                FlushResult::Failed(why) | FlushResult::Refused(why) => why.clone(),
                FlushResult::Blocked(_) => {
                    "its key is busy, or waits for an unanswered request".into()
                }
            };
            let Some(change) = self.unflushed_change_of(*inode) else { continue };
            let cause = match result {
                FlushResult::Refused(_) if change.can_revert => FailureCause::RefusedChange,
                FlushResult::Refused(_) => FailureCause::RefusedData,
                _ => FailureCause::Transient,
            };
            failures.record_failure(*inode, cause, why, Instant::now());
            self.failed_changes().insert(*inode, change);
        }
    }

    /// Forgets the flush failures of inodes that were uploaded or removed meanwhile. If S3 refused
    /// an inode and the inode has changed since, it is retried at once: a refused rename may have
    /// been undone, for example.
    pub(super) async fn review_failures(&self) -> FsResult<()> {
        let inodes: Vec<InodeId> = self.failed_changes().keys().copied().collect();
        let mut changed = HashSet::new();
        for some in inodes.chunks(BATCH_INODES_MAX) {
            let read = self.voter.step(|_, r| some.iter().map(|id| r.change_of(*id)).collect());
            let now: FsResult<Vec<Option<Change>>> = read.await.map_err(fs_error)?;
            let mut failed = self.failed_changes();
            for (inode, now) in some.iter().zip(now?) {
                let failure = self.flushes.failures.get(inode);
                match (failure, failed.remove(inode), now) {
                    // The failure is kept only if the file is still dirty since the same time, and
                    // hasn't lost or gained its key. Dirtiness alone isn't enough: a removed file
                    // stays dirty while it is open.
                    (Some(failure), Some(then), Some(now))
                        if then.since == now.since && then.key.is_some() == now.key.is_some() =>
                    {
                        if then != now && failure.cause != FailureCause::Transient {
                            changed.insert(*inode);
                        }
                        failed.insert(*inode, now);
                    }
                    _ => self.flushes.failures.forget(inode),
                }
            }
        }
        self.flushes.failures.retry_now(|inode| changed.contains(inode));
        Ok(())
    }

    /// Returns why an inode isn't in S3, if its flush has failed. A failure that is recorded for
    /// the inode's S3 key is preferred, because it is more specific.
    pub(crate) fn failure_reason(&self, inode: InodeId) -> Option<String> {
        let key = self.unflushed_change_of(inode)?.key;
        let of_key = key.and_then(|key| self.flushes.key_failures.get(&key));
        of_key.or_else(|| self.flushes.failures.get(&inode)).map(|failure| failure.text())
    }

    /// Logs a conflict and remembers it for the status, if the file was renamed to
    /// `name.conflict-<id>` (R36). Either another program's object occupies `key`, or the object at
    /// `source`, from which the file was renamed, is gone.
    pub(super) fn record_if_conflict(&self, inode: InodeId, key: &str, source: Option<String>) {
        let path = self.path_text(inode);
        if !has_conflict_name(inode, &path) || path[1..] == *key {
            return;
        }
        let is_lost = source.is_some();
        let text = match source {
            Some(source) => format!(
                "conflict: /{key} is lost: another program replaced or deleted '{source}' before \
                 its rename was stored. A bucket with versions still has the old object. Bytes \
                 that were written here are in {path}"
            ),
            None => format!(
                "conflict: another program changed /{key} at the same time, and keeps the name; \
                 the changes made here are in {path}"
            ),
        };
        tracing::warn!("{text}");
        let mut conflicts = self.flushes.conflicts.lock().unwrap_or_else(PoisonError::into_inner);
        conflicts.truncate(LISTED_IN_STATUS_MAX - 1);
        conflicts.push_front((Conflict { text, is_lost }, inode, Instant::now()));
    }

    /// The remembered conflicts that were found at or after `since`, with their inodes.
    pub(crate) fn conflicts_since(&self, since: Instant) -> Vec<(InodeId, String)> {
        let conflicts = self.flushes.conflicts.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = conflicts.iter().filter(|(_, _, found)| *found >= since);
        recent.map(|(conflict, inode, _)| (*inode, conflict.text.clone())).collect()
    }

    /// Returns a warning if the running flushes have made no progress for a while. Such flushes
    /// aren't recorded as failures until they time out.
    fn stall_warning(&self, now: Instant) -> Option<String> {
        let counts = [&self.counts.flushed_inodes, &self.counts.upload_steps];
        let count = counts.iter().map(|count| count.load(Ordering::Relaxed)).sum();
        let mut progress =
            self.flushes.last_progress.lock().unwrap_or_else(PoisonError::into_inner);
        if progress.0 != count {
            *progress = (count, now);
        }
        let (progressed, active) = (progress.1, self.flushes.lock_active());
        let (inode, begun) =
            active.iter().map(|(id, a)| (*id, a.started_at)).min_by_key(|(_, at)| *at)?;
        let (files, silent) = (active.len(), now - begun.max(progressed));
        drop((progress, active));
        (silent >= STALL_WARNING_DELAY).then(|| {
            let (path, seconds) = (self.path_text(inode), silent.as_secs());
            format!("{path} is overdue: S3 has taken nothing of {files} files for {seconds} s")
        })
    }

    /// Returns, for `ebb status`, the files and S3 keys of this metadata shard whose upload or
    /// delete keeps failing, and the recent conflicts. A conflict is no longer shown once a user
    /// renames or removes its file.
    pub(crate) fn overdue_report(&self) -> UnstoredChanges {
        let now = Instant::now();
        let waited = |failure: &Failure| (now - failure.first_failed_at).as_secs();
        let (mut files, mut named_files) =
            self.flushes.failures.list_overdue(BATCH_INODES_MAX, now);
        // Drops the files that a running flush has uploaded since their failure.
        let failed = named_files.len();
        named_files.retain(|(inode, _)| self.unflushed_change_of(*inode).is_some());
        files -= failed - named_files.len();
        named_files.truncate(LISTED_IN_STATUS_MAX);
        let (keys, named_keys) = self.flushes.key_failures.list_overdue(LISTED_IN_STATUS_MAX, now);
        let more = files + keys - named_files.len() - named_keys.len();
        let (mut warnings, mut named) = (Vec::new(), HashSet::new());
        for (inode, failure) in named_files {
            let Some(why) = self.failure_reason(inode) else { continue };
            let (path, seconds) = (self.path_text(inode), waited(&failure));
            warnings.push(format!("{path} is overdue: not in S3 after {seconds} s: {why}"));
            named.insert(path);
        }
        for (key, failure) in named_keys {
            if !named.contains(&format!("/{}", key.trim_end_matches('/'))) {
                let (seconds, why) = (waited(&failure), failure.text());
                warnings.push(format!("the key '{key}' is overdue since {seconds} s: {why}"));
            }
        }
        warnings.extend((more > 0).then(|| format!("{more} more files or keys are overdue")));
        warnings.extend(self.stall_warning(now));
        let found = self.flushes.conflicts.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let conflicts = found
            .into_iter()
            .filter(|(_, _, found)| now - *found < CONFLICT_WARNING_DURATION)
            .filter(|(c, inode, _)| c.is_lost || has_conflict_name(*inode, &self.path_text(*inode)))
            .map(|(conflict, ..)| conflict)
            .collect();
        let is_refused =
            self.flushes.failures.has_refusal() || self.flushes.key_failures.has_refusal();
        UnstoredChanges { overdue: warnings, is_refused, conflicts }
    }

    /// Undoes, in this metadata shard, the changes without file data (such as renames and deletes)
    /// that S3 has refused. The report counts the undone changes as flushed, and names the refused
    /// files that remain.
    pub(crate) async fn revert(&self) -> FsResult<FlushReport> {
        let (failures, key_failures) = (&self.flushes.failures, &self.flushes.key_failures);
        let (inodes, deletes) = (
            failures.with_cause(FailureCause::RefusedChange),
            key_failures.with_cause(FailureCause::RefusedChange),
        );
        for inodes in inodes.chunks(BATCH_INODES_MAX) {
            let revert = Command::Revert { inodes: inodes.to_vec(), deletes: Vec::new() };
            self.submit_internal(revert).await?;
        }
        for keys in deletes.chunks(BATCH_INODES_MAX) {
            self.submit_internal(Command::Revert { inodes: Vec::new(), deletes: keys.to_vec() })
                .await?;
            keys.iter().for_each(|key| key_failures.forget(key));
        }
        self.review_failures().await?;
        let mut left = failures.with_cause(FailureCause::RefusedChange);
        let flushed = (inodes.len() + deletes.len()).saturating_sub(left.len()) as u64;
        left.extend(failures.with_cause(FailureCause::RefusedData));
        // Retries all failed flushes at once: some may have waited for S3 keys that the undone
        // changes occupied.
        failures.retry_now(|_| true);
        let named = left.iter().take(LISTED_IN_STATUS_MAX);
        let failed =
            named.filter_map(|id| Some((self.path_text(*id), self.failure_reason(*id)?))).collect();
        Ok(FlushReport { flushed, remaining: left.len() as u64, failed, ..FlushReport::default() })
    }
}
