//! Decides which changes must wait, so that the bucket gets them in order (PROTOCOL R280 to R282).
//! The state machine records the changes, with their scopes, ranks and times.
//!
//! A change waits while its scope has an earlier one of a lower rank, its *blocker*. Waits only go
//! down in rank, so they form no circle. The flush loop, the loop of deletes and each requested
//! flush ask an [`OrderCheck`], and ask again later: nothing wakes a waiter.
//!
//! A waiter that a caller needs, or that has waited for long, *pulls* its blockers: they are due
//! at once, whatever their age or pause.
//!
//! All that this module remembers is in memory. A new leader begins to count the 10 minutes of
//! R282 anew, which only keeps the order longer.

use super::Flusher;
use super::failures::{FailureCause, S3_REFUSAL_RETRY_DELAY_MAX, S3WriteFailure};
use ebb_dataplane_protocol::{BucketId, InodeId, VolumeId};
use ebb_metaplane_protocol::admin::BucketOrderStatus;
use ebb_metaplane_protocol::{FsResult, UnixNanos};
use ebb_namespace::{ChangeId, QUEUE_DELAY_NS, Rank, StateReader, UnstoredChange};
use ebb_voter::raft::clock::now;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem::replace;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A file is no blocker once a writer has kept it open for this long after the waiting change. The
/// release of a handle reaches the leader some time after `close` has returned.
const OPEN_FILE_WAIT: Duration = Duration::from_secs(5);
/// A change pulls its blockers when it has been due for this long.
const PULL_AFTER: Duration = Duration::from_secs(60);
/// The order gives way when a file has been refused, or rewritten, for this long.
const GIVE_WAY_AFTER: Duration = Duration::from_secs(600);
/// After each further refusal of such a file, its waiters may try for this long.
const ATTEMPT_WINDOW: Duration = Duration::from_secs(5);
/// A caller's pull retries a failed blocker after this pause.
const PULLED_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of files of one scope and rank that a check pulls. The others follow later.
const PULLS_PER_SCOPE_MAX: usize = 1_000;
/// Maximum number of pulled files that the flush loops have not seen yet.
const PULLED_FILES_MAX: usize = 10_000;
/// A scope's record is dropped when no check has found a waiter there for this long.
const WAITING_SCOPE_TTL: Duration = Duration::from_secs(60);
/// Maximum number of waits that `ebb status` shows for one metadata shard.
const REPORTED_WAITS_MAX: usize = 5;

/// How a flush treats the order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// A change waits, and pulls its blockers only after [`PULL_AFTER`].
    Keep,
    /// A change waits, and pulls its blockers at once.
    Pull,
    /// Like `Pull`, but a busy file doesn't wait, because its caller would wait without end.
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

/// What stands before the changes of one rank in one scope. One search serves all their horizons.
#[derive(Debug, Default)]
struct Blockers {
    /// Those that hold back each horizon from their `first` on. Lower ranks come first.
    closed: Vec<(UnixNanos, Blocker)>,
    /// The files with a lasting open, each with its `first` and the time of that open.
    open: Vec<(UnixNanos, Range<UnixNanos>, InodeId)>,
    /// The earliest horizon for which the order gives way, and why.
    exception: Option<(UnixNanos, &'static str)>,
    are_pulled: bool,
}

impl Blockers {
    /// An open file blocks the changes from before its open, and those that it has not outlasted.
    fn first_for(&self, waiter: &UnstoredChange, horizon: UnixNanos) -> Option<Blocker> {
        if let Some((_, blocker)) = self.closed.iter().find(|(first, _)| *first <= horizon) {
            return Some(*blocker);
        }
        // No log would outlast the last change of a file that is rewritten every few seconds.
        let may_use_first = waiter.last >= later(waiter.first, OPEN_FILE_WAIT)
            && (waiter.is_busy(now()) || is_reached(horizon, now()));
        let last = UnixNanos(horizon.0 - QUEUE_DELAY_NS);
        let open = self.open.iter().find(|(first, open, _)| {
            let at = if may_use_first && open.start <= waiter.first { waiter.first } else { last };
            (*first..open.start).contains(&horizon) || open.end <= later(at, OPEN_FILE_WAIT)
        });
        open.map(|(_, _, inode)| Some(*inode))
    }

    fn give_way_from(&mut self, first: UnixNanos, why: &'static str) {
        self.exception = self.exception.into_iter().chain([(first, why)]).min();
    }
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
    pulled_files: BTreeMap<InodeId, BucketId>,
    /// How often the order has given way, and the last such case.
    exceptions: (u64, Option<String>),
}

impl OrderTracker {
    /// Returns the pulled files of a bucket, for one pass of its flush loop.
    pub(super) fn take_pulled_files(&mut self, bucket: BucketId) -> BTreeSet<InodeId> {
        self.waiting_scopes.retain(|_, scope| scope.seen_at.elapsed() < WAITING_SCOPE_TTL);
        let taken = self.pulled_files.extract_if(.., |_, own| *own == bucket);
        taken.map(|(inode, _)| inode).collect()
    }
}

fn later(time: UnixNanos, by: Duration) -> UnixNanos {
    UnixNanos(time.0.saturating_add(i64::try_from(by.as_nanos()).unwrap_or(i64::MAX)))
}

/// Whether `time`, which is at most some seconds after a change, is far ahead. The log's clock then
/// stands still, because a clock was set back.
fn is_far_ahead(time: UnixNanos, now: UnixNanos) -> bool {
    time > later(now, 2 * OPEN_FILE_WAIT)
}

/// Whether a wait until `time`, which is at most some seconds after a change, is over.
pub(super) fn is_reached(time: UnixNanos, now: UnixNanos) -> bool {
    time <= now || is_far_ahead(time, now)
}

/// Checks the order of some changes in one state, and remembers its searches.
pub(super) struct OrderCheck<'a> {
    flusher: &'a Flusher,
    r: StateReader<'a>,
    /// Whether the changes that may go are sent next. Only then exceptions are counted.
    is_final: bool,
    blockers: HashMap<(String, Rank), Blockers>,
    /// Only the holder of a delegation can have a closed file that the leader doesn't know.
    has_delegations: OnceCell<bool>,
}

impl<'a> OrderCheck<'a> {
    pub(super) fn new(flusher: &'a Flusher, r: StateReader<'a>, is_final: bool) -> Self {
        Self { flusher, r, is_final, blockers: HashMap::new(), has_delegations: OnceCell::new() }
    }

    /// Decides whether a change may go now. A damaged record has no order: the flush reports it.
    pub(super) fn turn_of(&mut self, id: &ChangeId, order: Order) -> Turn {
        self.find_turn(id, order).unwrap_or(Turn::Unordered)
    }

    fn find_turn(&mut self, id: &ChangeId, mut order: Order) -> FsResult<Turn> {
        let (r, now) = (self.r, now());
        if matches!(order, Order::Ignore | Order::Spill) {
            return Ok(Turn::Unordered);
        }
        let Some(change) = &r.unstored_change(id)?.filter(|change| change.rank > Rank::New) else {
            return Ok(Turn::Now { checked_at: r.last_applied_command_sequence()? });
        };
        let (mut horizon, mut exception) = (r.horizon_of(change)?, None);
        if let ChangeId::Store(inode) = *id {
            // A new log that didn't wait would push the rotated one to a temporary key.
            let occupant = r.inode_backed_by_s3_key(&change.s3_key)?.filter(|at| *at != inode);
            let is_key_free = occupant.is_none_or(|at| r.s3_key_of_inode_id(at) == Ok(None));
            // A rename may overtake the release of the file's handle.
            let since = change.first.max(change.renamed_at.unwrap_or(change.first));
            let is_exempt =
                r.has_left_its_scope(inode, change)? || self.lasting_open(inode, since)?.is_some();
            if r.is_write_through(inode)? || is_exempt && is_key_free {
                return Ok(Turn::Unordered);
            }
            if r.has_outdated_key(inode, change)? {
                return Ok(Turn::After(None));
            }
            let limit = self.end_of_patience(change, now);
            if horizon > limit && now > limit {
                (horizon, exception) = (limit, Some("it changes faster than S3 can follow"));
            }
        }
        let blockers = self.blockers_of(change)?;
        let Some(blocker) = blockers.first_for(change, horizon) else {
            let passed_over = blockers.exception.filter(|(from, _)| *from <= horizon);
            let has_holders = || r.delegation_holders_and_epochs(VolumeId::NONE) != Ok(Vec::new());
            let is_early = !is_reached(horizon, now) && !change.is_busy(now);
            if is_early && *self.has_delegations.get_or_init(has_holders) {
                return Ok(Turn::After(None));
            }
            if let Some(why) = exception.or(passed_over.map(|(_, why)| why)) {
                self.count_exception(change, why);
            }
            let checked_at = r.last_applied_command_sequence()?;
            return Ok(exception.map_or(Turn::Now { checked_at }, |_| Turn::Unordered));
        };
        let flush_after = Duration::from_millis(self.flusher.flush_delay_ms());
        if order == Order::Keep && now >= later(change.first, flush_after + PULL_AFTER) {
            order = Order::Pull;
        }
        if order != Order::Keep && !replace(&mut self.blockers_of(change)?.are_pulled, true) {
            change.rank.lower().try_for_each(|rank| self.pull(change, rank, horizon, order))?;
        }
        if order == Order::PullUnlessBusy && change.is_busy(now) {
            self.count_exception(change, "a flush needs it, and it keeps changing");
            return Ok(Turn::Unordered);
        }
        self.record_wait(id, change, blocker)?;
        Ok(Turn::After(blocker))
    }

    /// Returns the time after which the further changes of a file no longer count (R282).
    fn end_of_patience(&self, change: &UnstoredChange, now: UnixNanos) -> UnixNanos {
        let tracker = self.flusher.order_tracker();
        let since = tracker.waiting_scopes.get(&change.scope).map_or(now, |s| s.untroubled_since);
        later(change.first.max(since), GIVE_WAY_AFTER)
    }

    /// Returns the time for which a writer has certainly had the file open, if that reaches
    /// [`OPEN_FILE_WAIT`] beyond the open and beyond `since`.
    fn lasting_open(&self, file: InodeId, since: UnixNanos) -> FsResult<Option<Range<UnixNanos>>> {
        Ok(self.r.writers_of_file(file)?.into_iter().find_map(|(session, opened_at)| {
            let heard_at = self.flusher.session_contacts.last_heard_at(session)?;
            let end = later(since.max(opened_at), OPEN_FILE_WAIT);
            match heard_at >= end {
                true => Some(opened_at..heard_at),
                false => is_far_ahead(end, now()).then_some(opened_at..UnixNanos(i64::MAX)),
            }
        }))
    }

    fn blockers_of(&mut self, waiter: &UnstoredChange) -> FsResult<&mut Blockers> {
        let question = (waiter.scope.clone(), waiter.rank);
        let known = self.blockers.remove(&question);
        let blockers = known.map_or_else(|| self.find_blockers(waiter), Ok)?;
        Ok(self.blockers.entry(question).or_insert(blockers))
    }

    /// Reads each lower rank up to its first file that blocks without an exception.
    fn find_blockers(&self, waiter: &UnstoredChange) -> FsResult<Blockers> {
        let (r, mut blockers) = (self.r, Blockers::default());
        // The files that S3 has refused for long, and whether one of them was refused just now.
        let (mut refused, mut is_attempt_due) = (Vec::new(), false);
        for rank in waiter.rank.lower() {
            for queued in r.queued_changes(&waiter.scope, rank) {
                let (first, id) = queued?;
                let ChangeId::Store(inode) = id else {
                    blockers.closed.push((first, None));
                    break;
                };
                let failure = self.flusher.flush_tracker.flush_failures.get(&inode);
                // A waiter gets its own first refusal only during such an attempt.
                let is_refused = |f: &&S3WriteFailure| {
                    is_refused_for_long(f)
                        || is_attempt_due && rank > Rank::New && f.cause.is_refusal()
                };
                if let Some(failure) = failure.as_ref().filter(is_refused) {
                    is_attempt_due |= failure.last_failed_at.elapsed() < ATTEMPT_WINDOW;
                    refused.push((first, inode));
                    match is_attempt_due || refused.len() < PULLS_PER_SCOPE_MAX {
                        true => continue,
                        false => break,
                    }
                }
                let Some(change) = r.unstored_change(&id)? else { continue };
                if failure.is_some() && r.is_s3_prefix_in_use(&format!("{}/", change.s3_key)) {
                    // The file may need the deletes of an old directory of its name (R269).
                } else if let Some(open) = self.lasting_open(inode, UnixNanos(0))? {
                    blockers.open.push((first, open, inode));
                } else if change.replaces_unstored_file
                    && change.last > self.end_of_patience(&change, now())
                {
                    let why = "an earlier file is replaced faster than S3 can follow";
                    blockers.give_way_from(first, why);
                } else {
                    blockers.closed.push((first, Some(inode)));
                    break;
                }
            }
        }
        match refused.into_iter().min() {
            Some((first, _)) if is_attempt_due => {
                blockers.give_way_from(first, "S3 refuses an earlier file")
            }
            Some((first, inode)) => blockers.closed.insert(0, (first, Some(inode))),
            None => {}
        }
        Ok(blockers)
    }

    /// Makes the oldest files of one rank in the waiter's scope due, for all its waiters. An open
    /// file stays as it is, unless it was opened again after the `horizon`.
    fn pull(
        &self,
        waiter: &UnstoredChange,
        rank: Rank,
        horizon: UnixNanos,
        order: Order,
    ) -> FsResult<()> {
        let (tracker, bucket) = (&self.flusher.flush_tracker, BucketId::of_key(&waiter.s3_key));
        let (mut count, mut is_new) = (0, false);
        for queued in self.r.queued_changes(&waiter.scope, rank) {
            let (first, ChangeId::Store(inode)) = queued? else { continue };
            // A refused rename is retried for as long as a change waits for it.
            if let Some(failure) = tracker.flush_failures.get(&inode) {
                let delay = match order {
                    Order::PullUnlessBusy => PULLED_RETRY_DELAY,
                    _ => S3_REFUSAL_RETRY_DELAY_MAX,
                };
                tracker.flush_failures.set_retry_deadline(&inode, failure.last_failed_at + delay);
            } else if !tracker.is_inode_being_flushed(inode)
                && !self.flusher.order_tracker().pulled_files.contains_key(&inode)
            {
                let stays =
                    |(_, opened_at): &(_, UnixNanos)| !(first..*opened_at).contains(&horizon);
                if self.r.writers_of_file(inode)?.iter().any(stays) {
                    continue;
                }
                let pulled = &mut self.flusher.order_tracker().pulled_files;
                is_new |= pulled.len() < PULLED_FILES_MAX && pulled.insert(inode, bucket).is_none();
            }
            count += 1;
            if count == PULLS_PER_SCOPE_MAX {
                break;
            }
        }
        // The flush loop finds its own pulls at its next tick. A wakeup would make it spin.
        if is_new && self.is_final {
            self.flusher.loop_wakeups.flush_due.notify_one();
        }
        Ok(())
    }

    fn record_wait(&self, id: &ChangeId, change: &UnstoredChange, by: Blocker) -> FsResult<()> {
        let Some(by) = by else { return Ok(()) };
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

    pub(super) fn count_exception(&self, change: &UnstoredChange, why: &str) {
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

fn is_refused_for_long(failure: &S3WriteFailure) -> bool {
    let is_long = |since| failure.last_failed_at - since >= GIVE_WAY_AFTER;
    failure.cause.is_refusal() && failure.refused_since.is_some_and(is_long)
}

impl Flusher {
    pub(super) fn order_tracker(&self) -> MutexGuard<'_, OrderTracker> {
        self.flush_tracker.order.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Decides which of these files may be stored now. A file that is missing has no order.
    pub(super) fn check_turns(&self, inodes: &[InodeId], order: Order) -> HashMap<InodeId, Turn> {
        let read = self.voter.read_local_state(|_, r| {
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
        let waits = Vec::from_iter(tracker.waiting_scopes.values().cloned());
        drop(tracker);
        let change_of = |id: &ChangeId| self.read_state(|r| r.unstored_change(id)).ok().flatten();
        let describe = |WaitingScope { waiter, blocker, .. }| {
            change_of(&ChangeId::Store(blocker))?;
            let path = self.key_text(&change_of(&waiter)?.s3_key);
            let kind = if matches!(waiter, ChangeId::Delete(_)) { "the delete of " } else { "" };
            Some(format!("{kind}/{path} {}", self.describe_wait(Some(blocker))))
        };
        let waits = waits.into_iter().filter_map(describe).take(REPORTED_WAITS_MAX).collect();
        BucketOrderStatus { waits, exception_count, last_exception }
    }
}
