//! Decides which removed files are still uploaded (PROTOCOL R294). The state machine defers the
//! removal of each closed file that the bucket lacks, and this loop ends most of these at once.
//!
//! A program may replace its output faster than S3 takes it. If each removal ended an upload, the
//! bucket would never get a whole output. So two kinds of uploads are *finished*:
//!
//! - The running upload of a file that another one has replaced. The new file waits for it.
//! - Those of the files that were removed together, if they were due. Their *place* is the nearest
//!   directory that still exists. The later files there wait, and are skipped if they are removed,
//!   too. This ends if the named files there have much less to upload, as after an `rm -r`.
//!
//! Files that never live long enough to be due are finished once a minute.
//!
//! All that this module remembers is in memory. A new leader decides anew.

use super::Flusher;
use super::blockers::{BlockerSearch, dir_of, dirs_above};
use super::flusher::FLUSH_BATCH_INODES_MAX;
use super::order::{is_reached, later};
use crate::base::StopSignal;
use ebb_dataplane_protocol::{BucketId, InodeId};
use ebb_metaplane_protocol::{Command, FsResult, UnixNanos};
use ebb_namespace::{StateReader, UnstoredFile};
use ebb_voter::raft::clock::now;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Files count as removed together if that takes at most this long.
const REMOVAL_WINDOW: Duration = Duration::from_secs(1);
/// Each further removal in the first file's directory prolongs that window, up to this time.
const REMOVAL_WINDOW_MAX: Duration = Duration::from_secs(10);
/// With this many deferred removals, no further upload is finished.
const DEFERRED_REMOVALS_MAX: usize = 10_000;
/// Removed files are finished if they cost at most this many times as much as the named ones.
const REMOVED_TO_NAMED_COST_RATIO_MAX: u64 = 3;
/// The request for a file costs as much as this many of its bytes.
const REQUEST_COST_BYTES: u64 = 256 << 10;
/// After files were removed unstored in one place for this long, the next ones are finished.
const SKIPPING_TIME_MAX: Duration = Duration::from_secs(60);
/// Maximum number of places whose skipped files are remembered.
const SKIPPING_PLACES_MAX: usize = 10_000;

/// What the leader remembers about deferred removals.
#[derive(Debug, Default)]
pub(super) struct RemovalTracker {
    /// The files that are finished, in the order of their closes. They are listed by the key prefix
    /// of their place, or by the key of a replaced file.
    by_place: BTreeMap<String, Arc<[InodeId]>>,
    /// The place of each of these files.
    places: BTreeMap<InodeId, String>,
    /// The oldest change among them.
    pub(super) oldest_change: Option<UnixNanos>,
    /// For each place, the time from the first file that was skipped until the last.
    skipping: BTreeMap<String, (UnixNanos, UnixNanos)>,
}

impl RemovalTracker {
    pub(super) fn is_finishing(&self, file: InodeId) -> bool {
        self.places.contains_key(&file)
    }

    pub(super) fn is_finishing_any(&self) -> bool {
        !self.places.is_empty()
    }

    pub(super) fn files_finished_at(&self, place: &str) -> Option<Arc<[InodeId]>> {
        self.by_place.get(place).cloned()
    }
}

/// One look at all deferred removals.
struct Decision<'a> {
    flusher: &'a Flusher,
    r: StateReader<'a>,
    flush_after: Duration,
    finished: Vec<(String, Vec<UnstoredFile>)>,
    /// Each with the time of its removal.
    ended: Vec<(Option<UnixNanos>, InodeId)>,
}

fn upload_cost(file: &UnstoredFile) -> u64 {
    file.size.saturating_add(REQUEST_COST_BYTES)
}

/// Whether the program may still be removing the output that the first of these files belonged to.
fn may_removal_go_on(files: &[UnstoredFile]) -> bool {
    let changes = || files.iter().map(|file| &file.change);
    let Some(first) = changes().min_by_key(|change| change.removed_at) else { return false };
    let Some(began) = first.removed_at else { return false };
    let siblings =
        changes().filter(|c| c.first <= began && dir_of(&c.s3_key) == dir_of(&first.s3_key));
    let last = siblings.filter_map(|change| change.removed_at).fold(began, Ord::max);
    !is_reached(later(last, REMOVAL_WINDOW).min(later(began, REMOVAL_WINDOW_MAX)), now())
}

impl Decision<'_> {
    fn end(&mut self, files: &[UnstoredFile]) {
        self.ended.extend(files.iter().map(|file| (file.change.removed_at, file.inode)));
    }

    /// Sorts the files by place. Those below a place that has finished files belong to that.
    fn sort_by_place(
        &mut self,
        inodes: Vec<InodeId>,
    ) -> FsResult<BTreeMap<String, Vec<UnstoredFile>>> {
        let (r, mut by_place) = (self.r, BTreeMap::<String, Vec<_>>::new());
        for inode in inodes {
            let Some(file) = r.unstored_file(inode)? else {
                self.ended.push((None, inode));
                continue;
            };
            let s3_key = file.change.s3_key.clone();
            let former_place =
                self.flusher.flush_tracker.removals.lock().places.get(&inode).cloned();
            if former_place.is_none_or(|at| at == s3_key) && r.is_path_of_key_taken(&s3_key)? {
                match file.is_uploading && !self.is_hopeless(&file)? {
                    true => self.finished.push((s3_key, vec![file])),
                    false => self.end(&[file]),
                }
                continue;
            }
            let dirs = dirs_above(r, &file.change);
            let tracker = self.flusher.flush_tracker.removals.lock();
            let outer = dirs.iter().find(|dir| tracker.by_place.contains_key(**dir));
            let nearest = dirs.iter().rfind(|dir| r.dir_at_s3_prefix(dir).is_some());
            let place = outer.into_iter().chain(nearest).min().map_or("", |dir| *dir).to_owned();
            by_place.entry(place).or_default().push(file);
        }
        Ok(by_place)
    }

    /// Whether the file's upload can't be finished soon, or must make way for a shutdown.
    fn is_hopeless(&self, file: &UnstoredFile) -> FsResult<bool> {
        let (flusher, s3_key) = (self.flusher, &file.change.s3_key);
        let failure = flusher.flush_tracker.flush_failures.get(&file.inode);
        Ok(failure.is_some_and(|failure| failure.is_overdue(Instant::now()))
            || flusher.flush_tracker.is_flushing_everything.load(Ordering::Acquire)
            || flusher.is_flush_delay_suspended()
            || flusher.bucket_of(s3_key).is_draining.load(Ordering::Relaxed)
            || !file.is_uploading && self.r.is_path_of_key_taken(s3_key)?)
    }

    /// Whether the named files below `place` have enough to upload that `removed` may come first.
    /// Of these only those count that existed together, because a fast program removes several
    /// outputs within [`REMOVAL_WINDOW`].
    fn is_worth_it(&self, place: &str, removed: &[UnstoredFile]) -> FsResult<bool> {
        let first_removal = removed.iter().filter_map(|file| file.change.removed_at).min();
        let together = removed.iter().filter(|file| Some(file.change.first) <= first_removal);
        let cost = together.map(upload_cost).fold(0, u64::saturating_add);
        let mut missing = (cost / REMOVED_TO_NAMED_COST_RATIO_MAX).max(1);
        for (_, inode) in self.r.unstored_files_below(place, 2 * DEFERRED_REMOVALS_MAX)? {
            let named = self.r.unstored_file(inode)?.filter(|f| f.change.removed_at.is_none());
            missing = missing.saturating_sub(named.as_ref().map_or(0, upload_cost));
            if missing == 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn decide(
        &mut self,
        place: String,
        mut files: Vec<UnstoredFile>,
        is_full: bool,
    ) -> FsResult<()> {
        files.sort_by_key(|file| file.change.closed);
        let (newest, skipping_since) = {
            let tracker = self.flusher.flush_tracker.removals.lock();
            let newest = files.iter().rposition(|file| tracker.is_finishing(file.inode));
            (newest, tracker.skipping.get(&place).map(|(since, _)| *since))
        };
        let mut may_finish = true;
        if let Some(newest) = newest {
            // A file that was closed before a finished one may be its predecessor, so it stays.
            self.end(&files.split_off(newest + 1));
        } else {
            if !is_full && may_removal_go_on(&files) {
                return Ok(());
            }
            let max_ms = self.flusher.config.timings.flush_after_max_ms;
            let limit = SKIPPING_TIME_MAX.min(Duration::from_millis(max_ms / 2));
            let is_overdue =
                skipping_since.is_some_and(|at| at <= earlier(now(), limit.max(self.flush_after)));
            let was_due = |file: &UnstoredFile| {
                file.change.removed_at >= Some(later(file.change.first, self.flush_after))
            };
            // Files that wait for others would hold up the later ones for long.
            let mut search = BlockerSearch::new(self.flusher, self.r);
            may_finish = !is_full
                && (files.iter().any(|file| file.is_uploading)
                    || (is_overdue || files.iter().any(was_due))
                        && !search.waits_for_earlier(&files[0])?);
        }
        for file in &files {
            may_finish = may_finish && !self.is_hopeless(file)?;
        }
        if may_finish && self.is_worth_it(&place, &files)? {
            self.flusher.flush_tracker.removals.lock().skipping.remove(&place);
            self.finished.push((place, files));
            return Ok(());
        }
        self.end(&files);
        let skipping = &mut self.flusher.flush_tracker.removals.lock().skipping;
        if skipping_since.is_some() || skipping.len() < SKIPPING_PLACES_MAX {
            let since = files.iter().map(|file| file.change.first).chain(skipping_since).min();
            skipping.extend(since.map(|since| (place, (since, now()))));
        }
        Ok(())
    }

    /// Remembers the finished files, and makes them due.
    fn record(&self) {
        let tracker = &mut *self.flusher.flush_tracker.removals.lock();
        // After a longer pause, the files that were left have become due by themselves.
        tracker.skipping.retain(|_, (_, last)| *last >= earlier(now(), 2 * self.flush_after));
        (tracker.by_place, tracker.places) = Default::default();
        let files = || self.finished.iter().flat_map(|(_, files)| files);
        tracker.oldest_change = files().map(|file| file.change.first).min();
        for (place, files) in &self.finished {
            let inodes: Arc<[InodeId]> = files.iter().map(|file| file.inode).collect();
            tracker.places.extend(inodes.iter().map(|inode| (*inode, place.clone())));
            tracker.by_place.insert(place.clone(), inodes);
        }
        for file in files().filter(|file| !file.is_uploading) {
            self.flusher.order_tracker().pull(file.inode, BucketId::of_key(&file.change.s3_key));
        }
    }
}

fn earlier(time: UnixNanos, by: Duration) -> UnixNanos {
    UnixNanos(time.0.saturating_sub(later(UnixNanos(0), by).0))
}

impl Flusher {
    /// The leader's loop that ends deferred removals, until `stop`.
    pub(crate) async fn run_deferred_removals(&self, stop: StopSignal) {
        *self.flush_tracker.removals.lock() = RemovalTracker::default();
        let mut pause = Duration::ZERO;
        while !stop.is_stopped_after_sleep(pause).await {
            pause = match self.decide_deferred_removals().await {
                Ok(true) => Duration::ZERO,
                Ok(false) => self.config.timings.idle_loop_interval(),
                Err(error) => {
                    tracing::debug!(%error, "ending deferred removals failed; retrying");
                    self.config.timings.idle_loop_interval()
                }
            };
        }
    }

    /// Returns whether there are more deferred removals than it has read.
    async fn decide_deferred_removals(&self) -> FsResult<bool> {
        let (ended, is_full) = self.read_state(|r| {
            let inodes = r.deferred_removals(DEFERRED_REMOVALS_MAX)?;
            let is_full = inodes.len() == DEFERRED_REMOVALS_MAX;
            let flush_after = Duration::from_millis(self.config.timings.flush_after_ms);
            let (finished, ended) = Default::default();
            let mut decision = Decision { flusher: self, r, flush_after, finished, ended };
            for (place, files) in decision.sort_by_place(inodes)? {
                decision.decide(place, files, is_full)?;
            }
            decision.record();
            Ok((decision.ended, is_full))
        })?;
        let has_more = is_full && !ended.is_empty();
        self.end_removals(ended).await.map(|()| has_more)
    }

    /// Ends the deferred removals of the files that have or would get a key that `is_chosen`.
    pub(crate) async fn end_deferred_removals(
        &self,
        is_chosen: impl Fn(&str) -> bool,
    ) -> FsResult<()> {
        let chosen = self.read_state(|r| {
            let mut chosen = Vec::new();
            for inode in r.deferred_removals(usize::MAX)? {
                let change = r.unstored_file(inode)?.map(|file| file.change);
                let object_key = r.unflushed_change(inode)?.and_then(|c| c.object_s3_key);
                let keys = BTreeSet::from_iter(change.iter().map(|c| &c.s3_key).chain(&object_key));
                if keys.is_empty() || keys.into_iter().any(|key| is_chosen(key)) {
                    chosen.push((change.and_then(|change| change.removed_at), inode));
                }
            }
            Ok(chosen)
        })?;
        self.end_removals(chosen).await
    }

    /// Each file comes with the time of its removal. The state machine needs them in that order.
    async fn end_removals(&self, mut files: Vec<(Option<UnixNanos>, InodeId)>) -> FsResult<()> {
        files.sort_unstable();
        for some in files.chunks(FLUSH_BATCH_INODES_MAX) {
            let inodes = some.iter().map(|(_, inode)| *inode).collect();
            self.submit_server_command(Command::EndRemovals(inodes)).await?;
        }
        Ok(())
    }
}
