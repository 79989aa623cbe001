//! Finds the *blocker* of a change: an unstored file that must reach the bucket first (PROTOCOL
//! R280). `order.rs` decides what follows from that.
//!
//! A change waits for the files in its *reach* that were closed before it:
//!
//! | the change | reaches |
//! |---|---|
//! | each file | the removed files above it whose uploads are being finished (`removals.rs`) |
//! | a small file in a directory with few of them | that directory, and all below it |
//! | a file above rank 1 | the lower ranks of its scope |
//! | a delete | its volume, or else all scopes of its bucket that are no volumes |
//!
//! These waits go back in the order of closes, so they form no circle. A close may also arrive
//! late, or take the place of an earlier one (R281). So a file above rank 1 also waits for *later*
//! files of lower ranks, up to its horizon, but only for those that wait for no earlier file.

use super::Flusher;
use super::failures::S3WriteFailure;
use super::order::{Blocker, GIVE_WAY_AFTER, is_far_ahead, is_reached, later};
use ebb_dataplane_protocol::bucket_key::split_key;
use ebb_dataplane_protocol::{BucketId, InodeId};
use ebb_metaplane_protocol::{FsResult, UnixNanos};
use ebb_namespace::{
    ChangeId, CloseOrder, QUEUE_DELAY_NS, Rank, SMALL_FILE_BYTES_MAX, StateReader, UnstoredChange,
    UnstoredFile,
};
use ebb_voter::raft::clock::now;
use std::cell::OnceCell;
use std::collections::HashMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// A file is no blocker once a writer has kept it open for this long after the waiting change. The
/// release of a handle reaches the leader some time after `close` has returned.
pub(super) const OPEN_FILE_WAIT: Duration = Duration::from_secs(5);
/// After each refusal of a file that S3 has refused for long, its waiters may try for this long.
const ATTEMPT_WINDOW: Duration = Duration::from_secs(5);
/// In a directory with more small files, they don't wait for each other.
const ORDERED_SMALL_FILES_MAX: usize = 32;
/// With more unstored files below its directory, a small file waits for all of its scope.
pub(super) const FILES_READ_BELOW_DIR_MAX: usize = 10_000;
/// If more directories outside of a waiter's have unstored small files of a higher rank, it may
/// pass such files. Otherwise a tree with an empty `__init__.py` in each directory would be
/// uploaded one file at a time.
const DIRS_WITH_AWAITED_RANK_MAX: usize = 16;
/// With this many small new files unstored, a scope is taken to get a tree that a program unpacks.
const UNPACKED_TREE_FILES_MIN: usize = 64;
/// There a file ends no output if this many others of its directory follow it within a second.
const FOLLOWERS_OF_INNER_FILE_MIN: usize = 2;
/// A search gives up a queue after this many files that are later, or refused.
const SKIPPED_FILES_MAX: usize = 256;
/// Maximum number of walks of renamed directories that a search reads.
const WALKS_READ_MAX: usize = 100;

/// A change whose blocker is wanted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiter<'a> {
    pub(super) change: &'a UnstoredChange,
    /// `None` for a delete.
    pub(super) file: Option<&'a UnstoredFile>,
    /// It waits only for files whose `first` is at most this.
    pub(super) horizon: UnixNanos,
    pub(super) closed: CloseOrder,
}

/// What stands before a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    None,
    Blocker(Blocker),
    /// Only files that S3 has refused for long, and again just now (R282).
    RefusedFiles,
}

/// An unstored file, with all that decides whether it blocks.
#[derive(Debug)]
struct Candidate {
    file: UnstoredFile,
    lasting_open: Option<Range<UnixNanos>>,
    failure: Option<S3WriteFailure>,
    /// The file may need the deletes of an old directory of its name (R269).
    may_need_deletes: bool,
}

/// Which files of a queue a search looks at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Closed {
    Earlier,
    Later,
}

/// The files that a search has passed over, because S3 has refused them for long.
#[derive(Debug, Default)]
struct Refusals {
    first: Option<InodeId>,
    is_attempt_due: bool,
}

enum Verdict {
    Blocks,
    Passes,
    /// It passes, and counts toward [`SKIPPED_FILES_MAX`].
    Skipped,
}

type Queue = Rc<[(UnixNanos, ChangeId)]>;
type FilesByClose = Rc<[(CloseOrder, InodeId)]>;

/// Searches for blockers in one state, and remembers what it has read.
pub(super) struct BlockerSearch<'a> {
    flusher: &'a Flusher,
    r: StateReader<'a>,
    candidates: HashMap<InodeId, Option<Rc<Candidate>>>,
    /// The beginning of each queue, and whether that is all of it.
    queues: HashMap<(String, Rank), (Queue, bool)>,
    /// The unstored files below each directory. `None`: it has many small files.
    files_below: HashMap<String, Option<FilesByClose>>,
    /// The changes of the files in each directory.
    changes_in_dir: HashMap<String, Vec<UnstoredChange>>,
    /// The directory of each small file at the beginning of a queue, sorted.
    dirs_of_small_files: HashMap<(String, Rank), Rc<[String]>>,
    /// A bucket's scopes that have unstored files and are no volumes, the oldest file first.
    bucket_scopes: HashMap<BucketId, Rc<[(UnixNanos, String)]>>,
    /// The refused file that keeps each file from the bucket: itself, or one that it waits for.
    refused_causes: HashMap<InodeId, Option<Rc<Candidate>>>,
    walks: OnceCell<FsResult<Vec<UnstoredChange>>>,
    has_refusals: OnceCell<bool>,
    /// Whether a small file waits for another file of its directory. Such waits form long chains.
    pub(super) has_found_chain: bool,
}

/// Returns the key prefix of the directory that has `s3_key`.
pub(super) fn dir_of(s3_key: &str) -> &str {
    &s3_key[..s3_key.rfind('/').map_or(0, |slash| slash + 1)]
}

/// Returns the key prefixes of the directories above a change, from its volume or bucket down.
pub(super) fn dirs_above<'c>(r: StateReader<'_>, change: &'c UnstoredChange) -> Vec<&'c str> {
    let s3_key = change.s3_key.as_str();
    let top = match r.is_volume_path(&change.scope) {
        true => r.key_of_path(&change.scope).map_or(0, |prefix| prefix.len()),
        false => s3_key.len() - split_key(s3_key).1.len(),
    };
    let ends = s3_key.match_indices('/').map(|(slash, _)| slash + 1).filter(|end| *end > top);
    [top].into_iter().chain(ends).filter_map(|end| s3_key.get(..end)).collect()
}

fn is_refused_for_long(failure: &S3WriteFailure) -> bool {
    let is_long = |since| failure.last_failed_at - since >= GIVE_WAY_AFTER;
    failure.cause.is_refusal() && failure.refused_since.is_some_and(is_long)
}

impl Waiter<'_> {
    /// An open file blocks the changes from before its open, and those that it has not outlasted.
    fn waits_for_open_file(&self, first: UnixNanos, open: &Range<UnixNanos>) -> bool {
        let Self { change, horizon, .. } = *self;
        // No log would outlast the last change of a file that is rewritten every few seconds.
        let may_use_first = change.last >= later(change.first, OPEN_FILE_WAIT)
            && (change.is_busy(now()) || is_reached(horizon, now()))
            && open.start <= change.first;
        let at = if may_use_first { change.first } else { UnixNanos(horizon.0 - QUEUE_DELAY_NS) };
        (first..open.start).contains(&horizon) || open.end <= later(at, OPEN_FILE_WAIT)
    }
}

impl<'a> BlockerSearch<'a> {
    pub(super) fn new(flusher: &'a Flusher, r: StateReader<'a>) -> Self {
        Self {
            flusher,
            r,
            candidates: HashMap::new(),
            queues: HashMap::new(),
            files_below: HashMap::new(),
            changes_in_dir: HashMap::new(),
            dirs_of_small_files: HashMap::new(),
            bucket_scopes: HashMap::new(),
            refused_causes: HashMap::new(),
            walks: OnceCell::new(),
            has_refusals: OnceCell::new(),
            has_found_chain: false,
        }
    }

    pub(super) fn obstacle_of(&mut self, waiter: Waiter<'_>) -> FsResult<Obstacle> {
        let refusals = &mut Refusals::default();
        let mut found = self.earlier_blocker(waiter, refusals)?;
        if found.is_none() && waiter.file.is_some() {
            found = self.in_lower_ranks(waiter, &waiter.change.scope, Closed::Later, refusals)?;
        }
        Ok(match (found, refusals.first) {
            (Some(blocker), _) => Obstacle::Blocker(blocker),
            (None, Some(_)) if refusals.is_attempt_due => Obstacle::RefusedFiles,
            (None, Some(refused)) => Obstacle::Blocker(Some(refused)),
            (None, None) => Obstacle::None,
        })
    }

    /// Whether `file` waits for a file that was closed before it.
    pub(super) fn waits_for_earlier(&mut self, file: &UnstoredFile) -> FsResult<bool> {
        let refusals = &mut Refusals::default();
        Ok(self.earlier_blocker(self.waiter_of(file)?, refusals)?.is_some()
            || refusals.first.is_some())
    }

    pub(super) fn waiter_of<'f>(&self, file: &'f UnstoredFile) -> FsResult<Waiter<'f>> {
        let (change, horizon) = (&file.change, self.r.horizon_of(&file.change)?);
        Ok(Waiter { change, file: Some(file), horizon, closed: change.closed })
    }

    fn earlier_blocker(
        &mut self,
        waiter: Waiter<'_>,
        refusals: &mut Refusals,
    ) -> FsResult<Option<Blocker>> {
        if let Some(file) = waiter.file {
            if let Some(removed) = self.among_removed_files(waiter, refusals)? {
                return Ok(Some(Some(removed)));
            }
            if let Some(blocker) = self.below_dir(waiter, file, refusals)? {
                self.has_found_chain = true;
                return Ok(Some(blocker));
            }
            return self.in_lower_ranks(waiter, &waiter.change.scope, Closed::Earlier, refusals);
        }
        self.in_volume_or_bucket(waiter, refusals)
    }

    fn among_removed_files(
        &mut self,
        waiter: Waiter<'_>,
        refusals: &mut Refusals,
    ) -> FsResult<Option<InodeId>> {
        let tracker = &self.flusher.flush_tracker;
        if waiter.change.removed_at.is_some() || !tracker.removals.lock().is_finishing_any() {
            return Ok(None);
        }
        let mut places = dirs_above(self.r, waiter.change);
        places.push(&waiter.change.s3_key);
        for place in places {
            let files = tracker.removals.lock().files_finished_at(place);
            for &inode in files.iter().flat_map(|files| files.iter()) {
                if let Verdict::Blocks = self.judge(waiter, inode, Closed::Earlier, refusals)? {
                    return Ok(Some(inode));
                }
            }
        }
        Ok(None)
    }

    fn below_dir(
        &mut self,
        waiter: Waiter<'_>,
        file: &UnstoredFile,
        refusals: &mut Refusals,
    ) -> FsResult<Option<Blocker>> {
        let (r, change) = (self.r, waiter.change);
        if file.size > SMALL_FILE_BYTES_MAX || waiter.closed == CloseOrder::default() {
            return Ok(None);
        }
        let dir = dir_of(&change.s3_key);
        if !self.files_below.contains_key(dir) {
            let files = match r.has_more_small_files_beside(file.inode, ORDERED_SMALL_FILES_MAX)? {
                true => None,
                false => Some(r.unstored_files_below(dir, FILES_READ_BELOW_DIR_MAX)?.into()),
            };
            self.files_below.insert(dir.to_owned(), files);
        }
        let Some(files) = self.files_below[dir].clone() else { return Ok(None) };
        if self.may_walk_add_files(dir, change.last)? {
            return Ok(Some(None));
        }
        let mut passes_rank = [None; Rank::ALL.len()];
        for &(_, inode) in files.iter().take_while(|(closed, _)| *closed < waiter.closed) {
            let Some(other) = self.candidate(inode)? else { continue };
            let its = &other.file.change;
            let is_in_reach = its.scope == change.scope
                || !r.is_volume_path(&its.scope)
                    && BucketId::of_key(&its.s3_key) == BucketId::of_key(&change.s3_key);
            // Only these waits form long chains in a tree, so only they have exceptions.
            let may_form_chain = its.rank == Rank::Marker
                || other.file.size <= SMALL_FILE_BYTES_MAX && dir_of(&its.s3_key) == dir;
            let passes = &mut passes_rank[its.rank as usize];
            if may_form_chain && passes.is_none() {
                let is_crowded =
                    its.rank > change.rank && self.is_rank_crowded(change, its.rank)?;
                *passes = Some(is_crowded || self.is_inside_unpacked_dir(file)?);
            }
            if is_in_reach
                && !(may_form_chain && *passes == Some(true))
                && let Verdict::Blocks = self.judge(waiter, inode, Closed::Earlier, refusals)?
            {
                return Ok(Some(Some(inode)));
            }
        }
        match (files.len() < FILES_READ_BELOW_DIR_MAX, change.scope.is_empty()) {
            (true, _) => Ok(None),
            (false, true) => self.in_volume_or_bucket(waiter, refusals),
            (false, false) => self.in_all_files(waiter, &change.scope, refusals),
        }
    }

    /// Whether a file is in the midst of a directory of a large new tree. If such files waited for
    /// each other, the tree would be uploaded in chains of hundreds of files.
    fn is_inside_unpacked_dir(&mut self, file: &UnstoredFile) -> FsResult<bool> {
        let (change, dir) = (&file.change, dir_of(&file.change.s3_key));
        let new_files = self.dirs_of_small_files(&change.scope, Rank::New)?.len();
        if new_files < UNPACKED_TREE_FILES_MIN || change.removed_at.is_some() {
            return Ok(false);
        }
        if !self.changes_in_dir.contains_key(dir) {
            self.changes_in_dir.insert(dir.to_owned(), self.r.unstored_changes_beside(file.inode)?);
        }
        // A log that is in use has begun earlier, or has lasted longer.
        let is_near = |time: UnixNanos| (time.0 - change.last.0).abs() <= QUEUE_DELAY_NS;
        let followers = self.changes_in_dir[dir].iter().filter(|other| {
            other.closed > change.closed && other.first >= change.first && is_near(other.last)
        });
        Ok(followers.count() >= FOLLOWERS_OF_INNER_FILE_MIN)
    }

    /// Whether a directory was renamed by `time`, and its walk may not have reached all of `dir`.
    fn may_walk_add_files(&self, dir: &str, time: UnixNanos) -> FsResult<bool> {
        let walks = self.walks.get_or_init(|| self.r.unstored_walks(WALKS_READ_MAX));
        let walks = walks.as_ref().map_err(Clone::clone)?;
        let is_related = |top: &str| top.starts_with(dir) || dir.starts_with(top);
        Ok(walks.iter().any(|walk| walk.first <= time && is_related(&walk.s3_key))
            || walks.get(WALKS_READ_MAX - 1).is_some_and(|last| last.first <= time))
    }

    /// Whether many directories outside of that of `change` have small files of `rank`.
    fn is_rank_crowded(&mut self, change: &UnstoredChange, rank: Rank) -> FsResult<bool> {
        let (own, dirs) = (dir_of(&change.s3_key), self.dirs_of_small_files(&change.scope, rank)?);
        let mut outside = dirs.chunk_by(String::eq).filter(|same| !same[0].starts_with(own));
        Ok(outside.nth(DIRS_WITH_AWAITED_RANK_MAX).is_some())
    }

    fn dirs_of_small_files(&mut self, scope: &str, rank: Rank) -> FsResult<Rc<[String]>> {
        let name = (scope.to_owned(), rank);
        if let Some(dirs) = self.dirs_of_small_files.get(&name) {
            return Ok(Rc::clone(dirs));
        }
        let mut dirs = Vec::new();
        for (_, id) in self.queue(scope, rank, SKIPPED_FILES_MAX)?.0.iter().take(SKIPPED_FILES_MAX)
        {
            if let ChangeId::Store(inode) = id
                && let Some(other) = self.candidate(*inode)?
                && other.file.size <= SMALL_FILE_BYTES_MAX
            {
                dirs.push(dir_of(&other.file.change.s3_key).to_owned());
            }
        }
        dirs.sort_unstable();
        Ok(Rc::clone(self.dirs_of_small_files.entry(name).or_insert(dirs.into())))
    }

    /// Returns the scopes of the volume or bucket of a change that have files up to `horizon`.
    pub(super) fn scopes_around(
        &mut self,
        change: &UnstoredChange,
        horizon: UnixNanos,
    ) -> FsResult<impl Iterator<Item = String> + use<>> {
        let scopes = match self.r.is_volume_path(&change.scope) {
            true => Rc::from([(horizon, change.scope.clone())]),
            false => self.bucket_scopes(BucketId::of_key(&change.s3_key))?,
        };
        let count = scopes.partition_point(|(first, _)| *first <= horizon);
        Ok((0..count).map(move |at| scopes[at].1.clone()))
    }

    fn bucket_scopes(&mut self, bucket: BucketId) -> FsResult<Rc<[(UnixNanos, String)]>> {
        if let Some(scopes) = self.bucket_scopes.get(&bucket) {
            return Ok(Rc::clone(scopes));
        }
        let (r, mut scopes, mut from) = (self.r, Vec::new(), String::new());
        while let Some((scope, lowest_rank)) = r.next_scope_with_changes(&from)? {
            from = format!("{scope}\u{1}");
            if lowest_rank < Rank::Delete
                && !r.is_volume_path(&scope)
                && BucketId::of_key(&r.key_of_path(&scope)?) == bucket
            {
                let mut oldest = UnixNanos(i64::MAX);
                for rank in Rank::Delete.lower() {
                    let (queue, _) = self.queue(&scope, rank, 1)?;
                    oldest = queue.first().map_or(oldest, |(first, _)| oldest.min(*first));
                }
                scopes.push((oldest, scope));
            }
        }
        scopes.sort();
        Ok(Rc::clone(self.bucket_scopes.entry(bucket).or_insert(scopes.into())))
    }

    fn in_volume_or_bucket(
        &mut self,
        waiter: Waiter<'_>,
        refusals: &mut Refusals,
    ) -> FsResult<Option<Blocker>> {
        for scope in self.scopes_around(waiter.change, waiter.horizon)? {
            if let Some(blocker) = self.in_all_files(waiter, &scope, refusals)? {
                return Ok(Some(blocker));
            }
        }
        Ok(None)
    }

    fn in_all_files(
        &mut self,
        waiter: Waiter<'_>,
        scope: &str,
        refusals: &mut Refusals,
    ) -> FsResult<Option<Blocker>> {
        self.in_queues(waiter, scope, Rank::Delete, Closed::Earlier, refusals)
    }

    fn in_lower_ranks(
        &mut self,
        waiter: Waiter<'_>,
        scope: &str,
        closed: Closed,
        refusals: &mut Refusals,
    ) -> FsResult<Option<Blocker>> {
        self.in_queues(waiter, scope, waiter.change.rank, closed, refusals)
    }

    /// Searches the queues of the ranks below `rank`, each from its oldest change on.
    fn in_queues(
        &mut self,
        waiter: Waiter<'_>,
        scope: &str,
        rank: Rank,
        closed: Closed,
        refusals: &mut Refusals,
    ) -> FsResult<Option<Blocker>> {
        'ranks: for rank in rank.lower() {
            let (mut read, mut skipped) = (0, 0);
            loop {
                let (queue, is_whole) = self.queue(scope, rank, 4 * read + 1)?;
                for (first, id) in &queue[read..] {
                    if *first > waiter.horizon || skipped == SKIPPED_FILES_MAX {
                        continue 'ranks;
                    }
                    let ChangeId::Store(inode) = *id else { return Ok(Some(None)) };
                    match self.judge(waiter, inode, closed, refusals)? {
                        Verdict::Blocks => return Ok(Some(Some(inode))),
                        Verdict::Passes => {}
                        Verdict::Skipped => skipped += 1,
                    }
                }
                if is_whole {
                    break;
                }
                read = queue.len();
            }
        }
        Ok(None)
    }

    /// Returns at least `length` changes of a queue, if it has so many, and whether these are all.
    fn queue(&mut self, scope: &str, rank: Rank, length: usize) -> FsResult<(Queue, bool)> {
        let name = (scope.to_owned(), rank);
        let known = self.queues.get(&name);
        if let Some(known) = known.filter(|(queue, is_whole)| *is_whole || queue.len() >= length) {
            return Ok(known.clone());
        }
        let queue: Queue =
            self.r.queued_changes(scope, rank).take(length).collect::<FsResult<_>>()?;
        let read = (Rc::clone(&queue), queue.len() < length);
        self.queues.insert(name, read.clone());
        Ok(read)
    }

    /// Decides whether a file in the waiter's reach blocks it.
    fn judge(
        &mut self,
        waiter: Waiter<'_>,
        inode: InodeId,
        closed: Closed,
        refusals: &mut Refusals,
    ) -> FsResult<Verdict> {
        let Some(other) = self.candidate(inode)? else { return Ok(Verdict::Passes) };
        let (its, open) = (&other.file.change, other.lasting_open.as_ref());
        if its.first > waiter.horizon
            || other.may_need_deletes
            || open.is_some_and(|open| !waiter.waits_for_open_file(its.first, open))
        {
            return Ok(Verdict::Passes);
        }
        let Some(own) = waiter.file else {
            return Ok(match self.refused_cause(&other)? {
                Some(cause)
                    if its.scope != waiter.change.scope
                        && !self.r.holds_back(&cause.file.change, waiter.change)? =>
                {
                    Verdict::Skipped
                }
                _ => Verdict::Blocks,
            });
        };
        let is_later = its.closed > waiter.closed;
        if own.inode == inode || is_later != (closed == Closed::Later) {
            return Ok(Verdict::Passes);
        }
        if is_later && self.is_no_late_close(waiter, &other.file)? {
            return Ok(Verdict::Passes);
        }
        if is_later && self.waits_for_earlier(&other.file)? {
            return Ok(Verdict::Skipped);
        }
        let Some(failure) = other.failure.as_ref().filter(|f| is_refused_for_long(f)) else {
            return Ok(Verdict::Blocks);
        };
        refusals.first.get_or_insert(inode);
        refusals.is_attempt_due |= failure.last_failed_at.elapsed() < ATTEMPT_WINDOW;
        Ok(Verdict::Skipped)
    }

    /// Whether a later `file` has begun after the waiter, and is still open at the horizon, or the
    /// waiter is busy. Otherwise a file that is saved without a pause would never be stored.
    fn is_no_late_close(&self, waiter: Waiter<'_>, file: &UnstoredFile) -> FsResult<bool> {
        let is_after_horizon = is_reached(waiter.horizon, now());
        Ok(file.change.first.0 > waiter.horizon.0 - QUEUE_DELAY_NS
            && (waiter.change.is_busy(now())
                || is_after_horizon && self.r.is_open_for_writing(file.inode)?))
    }

    /// Follows the blockers of a file until one is refused, or waits for none.
    fn refused_cause(&mut self, file: &Rc<Candidate>) -> FsResult<Option<Rc<Candidate>>> {
        let failures = &self.flusher.flush_tracker.flush_failures;
        if !*self.has_refusals.get_or_init(|| failures.has_permanent_s3_failure()) {
            return Ok(None);
        }
        let (mut at, mut chain) = (Some(Rc::clone(file)), Vec::new());
        let cause = loop {
            let Some(file) = at.filter(|_| chain.len() < SKIPPED_FILES_MAX) else { break None };
            if let Some(known) = self.refused_causes.get(&file.file.inode) {
                break known.clone();
            } else if file.failure.as_ref().is_some_and(|failure| failure.cause.is_refusal()) {
                break Some(file);
            }
            chain.push(file.file.inode);
            at = match self.obstacle_of(self.waiter_of(&file.file)?)? {
                Obstacle::Blocker(Some(blocker)) => self.candidate(blocker)?,
                _ => None,
            };
        };
        self.refused_causes.extend(chain.into_iter().map(|inode| (inode, cause.clone())));
        Ok(cause)
    }

    fn candidate(&mut self, inode: InodeId) -> FsResult<Option<Rc<Candidate>>> {
        if let Some(known) = self.candidates.get(&inode) {
            return Ok(known.clone());
        }
        let lasting_open = self.lasting_open(inode, UnixNanos(0))?;
        let failure = self.flusher.flush_tracker.flush_failures.get(&inode);
        let candidate = self.r.unstored_file(inode)?.map(|file| {
            let may_need_deletes = failure.is_some()
                && self.r.is_s3_prefix_in_use(&format!("{}/", file.change.s3_key));
            Rc::new(Candidate { file, lasting_open, failure, may_need_deletes })
        });
        self.candidates.insert(inode, candidate.clone());
        Ok(candidate)
    }

    /// Returns the time for which a writer has certainly had the file open, if that reaches
    /// [`OPEN_FILE_WAIT`] beyond the open and beyond `since`.
    pub(super) fn lasting_open(
        &self,
        file: InodeId,
        since: UnixNanos,
    ) -> FsResult<Option<Range<UnixNanos>>> {
        Ok(self.r.writers_of_file(file)?.into_iter().find_map(|(session, opened_at)| {
            let heard_at = self.flusher.session_contacts.last_heard_at(session)?;
            let end = later(since.max(opened_at), OPEN_FILE_WAIT);
            match heard_at >= end {
                true => Some(opened_at..heard_at),
                false => is_far_ahead(end, now()).then_some(opened_at..UnixNanos(i64::MAX)),
            }
        }))
    }
}
