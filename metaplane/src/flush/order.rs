//! Decides which changes must wait, so that the bucket gets them in order (PROTOCOL R280 to R282).
//! The state machine records the changes, with their scopes, ranks and times.
//!
//! A change waits while `blockers.rs` finds a *blocker* for it. The flush loop, the loop of deletes
//! and each requested flush ask an [`OrderCheck`], and ask again later.
//!
//! A waiter is due, so it *pulls* its blockers: they are due at once, whatever their age or pause.
//!
//! All that this module remembers is in memory. A new leader begins to count the 10 minutes of
//! R282 anew, which only keeps the order longer.

use super::Flusher;
use super::blockers::{BlockerSearch, OPEN_FILE_WAIT, Obstacle, Waiter};
use super::failures::{FailureCause, S3_REFUSAL_RETRY_DELAY_MAX, S3WriteFailure};
use ebb_dataplane_protocol::{BucketId, InodeId, VolumeId};
use ebb_metaplane_protocol::admin::BucketOrderStatus;
use ebb_metaplane_protocol::{FsResult, UnixNanos};
use ebb_namespace::{ChangeId, CloseOrder, Rank, StateReader, UnstoredChange, UnstoredFile};
use ebb_voter::raft::clock::now;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::MutexGuard;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The order of uploads gives way when a file has been refused, or rewritten, for this long.
pub(super) const GIVE_WAY_AFTER: Duration = Duration::from_secs(600);
/// A caller's pull retries a failed blocker after this pause.
const PULLED_RETRY_DELAY: Duration = Duration::from_secs(1);
/// After a pull has started the upload to a key, only a caller pulls that key for this long.
const PULL_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// Maximum number of files of one scope and rank that a check pulls. The others follow later.
const PULLS_PER_SCOPE_MAX: usize = 1_000;
/// Maximum number of pulled files that the flush loops have not seen yet. It also limits the keys
/// whose last pull is remembered, and the waiting logs.
const PULLED_FILES_MAX: usize = 10_000;
/// The record of a wait is dropped when no check has found it for this long.
const WAITING_SCOPE_TTL: Duration = Duration::from_secs(60);
/// Maximum number of waits that `ebb status` shows for one metadata shard.
const REPORTED_WAITS_MAX: usize = 5;

/// How a flush treats the order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// A change waits, and pulls those of its blockers that aren't due.
    Keep,
    /// Like `Keep`, but a change doesn't wait for closes that may still be in a client's queue.
    Hurry,
    /// Like `Keep`, but it has all blockers that have failed tried again.
    Pull,
    /// Like `Pull`, for a caller. A busy file doesn't wait, because that might never end.
    PullUnlessBusy,
    /// Nothing waits, as for a write-through call.
    Ignore,
    /// Nothing waits, because the file is spilled: it gets a temporary key, which no reader sees.
    Spill,
}

/// The file that a change waits for. `None` stands for the walk of a renamed directory, or for a
/// change that may be on its way to the leader.
pub(crate) type Blocker = Option<InodeId>;

/// Whether a change may go to the bucket now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// It may, unless it changes after the command with this sequence number.
    Now { checked_at: u64 },
    /// It may, and has no order.
    Unordered,
    /// It must wait.
    After(Blocker),
}

/// Where a file that only grows stood when it began to wait. Its later appends don't count, or a
/// log would wait for ever behind a slow S3, and all deletes with it.
#[derive(Clone, Copy, Debug)]
struct WaitingLog {
    first: UnixNanos,
    horizon: UnixNanos,
    closed: CloseOrder,
    seen_at: Instant,
}

#[derive(Clone, Debug)]
struct WaitingScope {
    waiter: ChangeId,
    blocker: InodeId,
    seen_at: Instant,
    /// Since when the scope has had waiters, and none of their blockers has failed.
    untroubled_since: UnixNanos,
}

/// What the leader remembers about waiting changes.
#[derive(Debug, Default)]
pub(super) struct OrderTracker {
    /// The last wait in each scope. A scope without a dirty file has none for long.
    waiting_scopes: BTreeMap<String, WaitingScope>,
    waiting_logs: HashMap<InodeId, WaitingLog>,
    pulled_files: BTreeMap<InodeId, BucketId>,
    /// When a pull last started the upload to each key.
    pulled_at: HashMap<String, Instant>,
    /// The scopes with too many waiting deletes, each with its bucket, and since when.
    pub(super) scopes_full_of_deletes: BTreeMap<String, (BucketId, Instant)>,
    /// How often the order has given way, and the last such case.
    exceptions: (u64, Option<String>),
}

impl OrderTracker {
    /// Returns the pulled files of a bucket, for one pass of its flush loop.
    pub(super) fn take_pulled_files(&mut self, bucket: BucketId) -> BTreeSet<InodeId> {
        self.waiting_scopes.retain(|_, scope| scope.seen_at.elapsed() < WAITING_SCOPE_TTL);
        self.waiting_logs.retain(|_, log| log.seen_at.elapsed() < WAITING_SCOPE_TTL);
        self.pulled_at.retain(|_, at| at.elapsed() < PULL_INTERVAL_MIN);
        let taken = self.pulled_files.extract_if(.., |_, own| *own == bucket);
        taken.map(|(inode, _)| inode).collect()
    }

    /// Makes a file due at the next pass. Returns whether that is news.
    pub(super) fn pull(&mut self, file: InodeId, bucket: BucketId) -> bool {
        self.pulled_files.len() < PULLED_FILES_MAX
            && self.pulled_files.insert(file, bucket).is_none()
    }

    pub(super) fn record_upload_of_pulled_file(&mut self, s3_key: String) {
        if self.pulled_at.len() < PULLED_FILES_MAX {
            self.pulled_at.insert(s3_key, Instant::now());
        }
    }
}

pub(super) fn later(time: UnixNanos, by: Duration) -> UnixNanos {
    UnixNanos(time.0.saturating_add(i64::try_from(by.as_nanos()).unwrap_or(i64::MAX)))
}

/// Whether `time`, which is at most some seconds after a change, is far ahead. The log's clock then
/// stands still, because a clock was set back.
pub(super) fn is_far_ahead(time: UnixNanos, now: UnixNanos) -> bool {
    time > later(now, 2 * OPEN_FILE_WAIT)
}

/// Whether a wait until `time`, which is at most some seconds after a change, is over.
pub(super) fn is_reached(time: UnixNanos, now: UnixNanos) -> bool {
    time <= now || is_far_ahead(time, now)
}

/// Checks the order of some changes in one state, and remembers its searches.
pub(super) struct OrderCheck<'a> {
    flusher: &'a Flusher,
    pub(super) r: StateReader<'a>,
    /// Whether the changes that may go are sent next. Only then exceptions are counted.
    is_final: bool,
    search: BlockerSearch<'a>,
    /// The scopes and ranks of the waiters that have pulled.
    have_pulled: HashSet<(String, Rank)>,
    /// Only the holder of a delegation can have a closed file that the leader doesn't know.
    has_delegations: OnceCell<bool>,
}

impl<'a> OrderCheck<'a> {
    pub(super) fn new(flusher: &'a Flusher, r: StateReader<'a>, is_final: bool) -> Self {
        let (search, have_pulled) = (BlockerSearch::new(flusher, r), HashSet::new());
        Self { flusher, r, is_final, search, have_pulled, has_delegations: OnceCell::new() }
    }

    /// Whether a file waits whose blocker may be the first of a long chain.
    pub(super) fn has_found_chain(&self) -> bool {
        self.search.has_found_chain
    }

    /// Decides whether a change may go now. A damaged record has no order: the flush reports it.
    pub(super) fn turn_of(&mut self, id: &ChangeId, order: Order) -> Turn {
        let turn = match (id, order) {
            (_, Order::Ignore | Order::Spill) => Ok(Turn::Unordered),
            (ChangeId::Store(inode), _) => self.turn_of_file(*inode, order),
            _ => self.turn_of_delete(id, order),
        };
        turn.unwrap_or(Turn::Unordered)
    }

    fn turn_now(&self) -> FsResult<Turn> {
        Ok(Turn::Now { checked_at: self.r.last_applied_command_sequence()? })
    }

    fn turn_of_delete(&mut self, id: &ChangeId, order: Order) -> FsResult<Turn> {
        let Some(change) = &self.r.unstored_change(id)? else { return self.turn_now() };
        let horizon = self.r.horizon_of(change)?;
        let waiter = Waiter { change, file: None, horizon, closed: change.closed };
        match self.search.obstacle_of(waiter)? {
            Obstacle::Blocker(blocker) => self.wait(id, waiter, blocker, order),
            _ if self.may_blocker_be_queued(waiter) => Ok(Turn::After(None)),
            _ => self.turn_now(),
        }
    }

    fn turn_of_file(&mut self, inode: InodeId, order: Order) -> FsResult<Turn> {
        let (r, now) = (self.r, now());
        let Some(file) = &r.unstored_file(inode)? else { return self.turn_now() };
        let change = &file.change;
        if change.removed_at.is_some()
            && !self.flusher.flush_tracker.removals.lock().is_finishing(inode)
        {
            return Ok(Turn::After(None));
        }
        if self.is_outside_of_order(file)? {
            return Ok(Turn::Unordered);
        }
        let (mut waiter, mut exception) = (self.search.waiter_of(file)?, None);
        let log = self.flusher.order_tracker().waiting_logs.get(&inode).copied();
        if let Some(log) = log.filter(|log| log.first == change.first && file.has_only_grown) {
            (waiter.horizon, waiter.closed) = (log.horizon, log.closed);
        }
        let limit = self.end_of_patience(change, now);
        if waiter.horizon > limit && now > limit {
            (waiter.horizon, exception) = (limit, Some("it changes faster than S3 can follow"));
        }
        let blocker = match self.search.obstacle_of(waiter)? {
            _ if file.may_wait() && r.has_outdated_key(inode, change)? => Some(None),
            Obstacle::Blocker(blocker) => Some(blocker),
            _ if order != Order::Hurry && self.may_blocker_be_queued(waiter) => Some(None),
            Obstacle::RefusedFiles => {
                exception = Some("S3 refuses an earlier file");
                None
            }
            Obstacle::None => None,
        };
        let Some(blocker) = blocker else {
            exception.inspect(|why| self.count_exception(change, why));
            let has_changed = exception.is_some() || waiter.closed != change.closed;
            return if has_changed { Ok(Turn::Unordered) } else { self.turn_now() };
        };
        if r.is_write_through(inode)? {
            return Ok(Turn::Unordered);
        }
        let turn = self.wait(&ChangeId::Store(inode), waiter, blocker, order)?;
        if order == Order::PullUnlessBusy && blocker.is_some() && change.is_busy(now) {
            self.count_exception(change, "a flush needs it, and it keeps changing");
            return Ok(Turn::Unordered);
        }
        let logs = &mut self.flusher.order_tracker().waiting_logs;
        if file.has_only_grown && (log.is_some() || logs.len() < PULLED_FILES_MAX) {
            let Waiter { horizon, closed, .. } = waiter;
            let seen_at = Instant::now();
            logs.insert(inode, WaitingLog { first: change.first, horizon, closed, seen_at });
        }
        Ok(turn)
    }

    /// Whether a file waits for nothing, because it stays open, or has left its scope.
    fn is_outside_of_order(&self, file: &UnstoredFile) -> FsResult<bool> {
        let (r, inode, change) = (self.r, file.inode, &file.change);
        // A rename may overtake the release of the file's handle.
        let since = change.first.max(change.renamed_at.unwrap_or(change.first));
        if !r.has_left_its_scope(inode, change)?
            && self.search.lasting_open(inode, since)?.is_none()
        {
            return Ok(false);
        }
        // A new log that didn't wait would push the rotated one to a temporary key.
        let occupant = r.inode_backed_by_s3_key(&change.s3_key)?.filter(|at| *at != inode);
        Ok(occupant.is_none_or(|at| r.s3_key_of_inode_id(at) == Ok(None)))
    }

    /// Whether a file that was closed before the waiter may still be in a client's queue.
    fn may_blocker_be_queued(&self, waiter: Waiter<'_>) -> bool {
        let has_holders = || self.r.delegation_holders_and_epochs(VolumeId::NONE) != Ok(Vec::new());
        waiter.change.rank > Rank::New
            && !is_reached(waiter.horizon, now())
            && !waiter.change.is_busy(now())
            && *self.has_delegations.get_or_init(has_holders)
    }

    /// Pulls the files for which a change waits, and records the wait.
    fn wait(
        &mut self,
        id: &ChangeId,
        waiter: Waiter<'_>,
        blocker: Blocker,
        order: Order,
    ) -> FsResult<Turn> {
        let (change, mut is_new) = (waiter.change, false);
        let Some(inode) = blocker else { return Ok(Turn::After(None)) };
        let is_first = self.have_pulled.insert((change.scope.clone(), change.rank));
        if is_first || waiter.file.is_some() {
            is_new = self.pull(inode, waiter, order)?;
            self.record_wait(id, change, inode)?;
        }
        let scopes: Vec<String> = match waiter.file {
            _ if !is_first => Vec::new(),
            Some(_) => vec![change.scope.clone()],
            None => self.search.scopes_around(change, waiter.horizon)?.collect(),
        };
        for scope in scopes {
            for rank in change.rank.lower() {
                is_new |= self.pull_queue(&scope, rank, waiter, order)?;
            }
        }
        // The flush loop finds its own pulls at its next pass. A wakeup would make it spin.
        if is_new && self.is_final {
            self.flusher.loop_wakeups.flush_due.notify_one();
        }
        Ok(Turn::After(blocker))
    }

    /// Returns the time after which the further changes of a file no longer count (R282).
    fn end_of_patience(&self, change: &UnstoredChange, now: UnixNanos) -> UnixNanos {
        let tracker = self.flusher.order_tracker();
        let since = tracker.waiting_scopes.get(&change.scope).map_or(now, |s| s.untroubled_since);
        later(change.first.max(since), GIVE_WAY_AFTER)
    }

    /// Pulls the oldest files of one queue, up to the waiter's horizon. Returns whether any is new.
    fn pull_queue(
        &self,
        scope: &str,
        rank: Rank,
        waiter: Waiter<'_>,
        order: Order,
    ) -> FsResult<bool> {
        // A new file has no pause, so an old one is due already.
        let delay_ns = later(UnixNanos(0), Duration::from_millis(self.flusher.flush_delay_ms())).0;
        let since = match (rank, order) {
            (Rank::New, Order::Keep) => now().0.saturating_sub(delay_ns),
            _ => i64::MIN,
        };
        let queue = self.r.queued_changes_since(scope, rank, UnixNanos(since));
        let mut is_new = false;
        for queued in queue.take(PULLS_PER_SCOPE_MAX) {
            match queued? {
                (first, _) if first > waiter.horizon => break,
                (_, ChangeId::Store(inode)) => is_new |= self.pull(inode, waiter, order)?,
                _ => {}
            }
        }
        Ok(is_new)
    }

    /// Makes a blocker due, and returns whether that is news. An open file stays as it is, unless
    /// it was opened again after the waiter's horizon.
    fn pull(&self, inode: InodeId, waiter: Waiter<'_>, order: Order) -> FsResult<bool> {
        let tracker = &self.flusher.flush_tracker;
        let is_for_caller = order == Order::PullUnlessBusy;
        // A refused rename is retried for as long as a change waits for it.
        if let Some(failure) = tracker.flush_failures.get(&inode) {
            let delay = if is_for_caller { PULLED_RETRY_DELAY } else { S3_REFUSAL_RETRY_DELAY_MAX };
            tracker.flush_failures.set_retry_deadline(&inode, failure.last_failed_at + delay);
            return Ok(false);
        }
        if tracker.is_inode_being_flushed(inode)
            || self.flusher.order_tracker().pulled_files.contains_key(&inode)
        {
            return Ok(false);
        }
        let Some(change) = self.r.unstored_change(&ChangeId::Store(inode))? else {
            return Ok(false);
        };
        let stays = |(_, opened_at): &(_, _)| !(change.first..*opened_at).contains(&waiter.horizon);
        if self.r.writers_of_file(inode)?.iter().any(stays) {
            return Ok(false);
        }
        let mut tracker = self.flusher.order_tracker();
        let may_pull = is_for_caller || !tracker.pulled_at.contains_key(&change.s3_key);
        Ok(may_pull && tracker.pull(inode, BucketId::of_key(&change.s3_key)))
    }

    fn record_wait(&self, id: &ChangeId, change: &UnstoredChange, by: InodeId) -> FsResult<()> {
        let (r, tracker) = (self.r, &self.flusher.flush_tracker);
        let has_failed = match tracker.flush_failures.get(&by).map(|failure| failure.cause) {
            // A file that is replaced during each upload finds its key busy, though S3 works.
            Some(FailureCause::KeyBusy) => r
                .unstored_change(&ChangeId::Store(by))?
                .is_some_and(|blocker| tracker.failures_by_s3_key.get(&blocker.s3_key).is_some()),
            cause => cause.is_some(),
        };
        let scopes = &mut self.flusher.order_tracker().waiting_scopes;
        let known = scopes.get(&change.scope).filter(|_| !has_failed);
        let wait = WaitingScope {
            waiter: id.clone(),
            blocker: by,
            seen_at: Instant::now(),
            untroubled_since: known.map_or_else(now, |scope| scope.untroubled_since),
        };
        scopes.insert(change.scope.clone(), wait);
        Ok(())
    }

    fn count_exception(&self, change: &UnstoredChange, why: &str) {
        if !self.is_final {
            return;
        }
        let text =
            format!("the order gives way for /{}: {why}", self.r.path_of_key(&change.s3_key));
        tracing::warn!("{text}");
        let exceptions = &mut self.flusher.order_tracker().exceptions;
        *exceptions = (exceptions.0 + 1, Some(text));
    }
}

impl Flusher {
    pub(super) fn order_tracker(&self) -> MutexGuard<'_, OrderTracker> {
        self.flush_tracker.order.lock()
    }

    /// Decides which of these files may be stored now. A file that is missing has no order.
    pub(super) fn check_turns(&self, inodes: &[InodeId], order: Order) -> HashMap<InodeId, Turn> {
        let read = self.voter.read_local_state(|r| {
            let mut check = OrderCheck::new(self, r, true);
            inodes.iter().map(|id| (*id, check.turn_of(&ChangeId::Store(*id), order))).collect()
        });
        // Without its state the leader can't begin a flush, either.
        read.unwrap_or_default()
    }

    /// Returns the failure of a blocker's last flush, unless that flush runs again, or only waits
    /// for a data node to start.
    pub(crate) fn failure_of_blocker(&self, blocker: Blocker) -> Option<S3WriteFailure> {
        let inode = blocker?;
        let failure = self.flush_tracker.flush_failures.get(&inode)?;
        let is_running = self.flush_tracker.is_inode_being_flushed(inode);
        (failure.cause != FailureCause::NoDataNode && !is_running).then_some(failure)
    }

    /// Returns a number that rises while uploads make progress.
    pub(crate) fn upload_progress(&self) -> u64 {
        let counts =
            [&self.event_counters.flushed_inodes, &self.event_counters.upload_progress_count];
        counts.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    /// Says what a change waits for, in words that follow the change's name.
    pub(crate) fn describe_wait(&self, blocker: Blocker) -> String {
        let Some(inode) = blocker else { return "waits for earlier changes".into() };
        let why = self.flush_failure_reason(inode).map(|why| format!(": {why}"));
        let path = self.path_text(inode);
        format!("waits for {path}, which is not in the bucket yet{}", why.unwrap_or_default())
    }

    /// Returns the waits and exceptions of this metadata shard, for `ebb status`.
    pub(super) fn order_status(&self) -> BucketOrderStatus {
        let tracker = self.order_tracker();
        let (exception_count, last_exception) = tracker.exceptions.clone();
        let (waits, mut oldest) = (tracker.waiting_scopes.clone(), Vec::new());
        drop(tracker);
        oldest.extend(self.flush_tracker.removals.lock().oldest_change);
        let change_of = |id: &ChangeId| self.read_state(|r| r.unstored_change(id)).ok().flatten();
        let mut texts = Vec::new();
        for (scope, WaitingScope { waiter, blocker, .. }) in waits {
            let change = change_of(&ChangeId::Store(blocker)).and_then(|_| change_of(&waiter));
            let Some(change) = change else { continue };
            let delete =
                self.read_state(|r| r.queued_changes(&scope, Rank::Delete).next().transpose());
            oldest.extend(
                delete.ok().flatten().map(|(first, _)| first).into_iter().chain([change.first]),
            );
            if texts.len() < REPORTED_WAITS_MAX {
                texts.push(self.describe_waiter(&waiter, &change, blocker));
            }
        }
        let behind_ns = oldest.into_iter().min().map_or(0, |oldest| now().0 - oldest.0);
        let behind_ms = u64::try_from(behind_ns / 1_000_000).unwrap_or(0);
        BucketOrderStatus { waits: texts, exception_count, last_exception, behind_ms }
    }

    fn describe_waiter(&self, id: &ChangeId, change: &UnstoredChange, blocker: InodeId) -> String {
        let (path, wait) = (self.key_text(&change.s3_key), self.describe_wait(Some(blocker)));
        let is_refused =
            self.failure_of_blocker(Some(blocker)).is_some_and(|f| f.cause.is_refusal());
        match id {
            ChangeId::Delete(_) if is_refused => format!(
                "the delete of /{path} {wait}. If the bucket is full, `ebb flush --deletes-first \
                 /{}` makes room",
                change.scope
            ),
            ChangeId::Delete(_) => format!("the delete of /{path} {wait}"),
            _ => format!("/{path} {wait}"),
        }
    }
}
