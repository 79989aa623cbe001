//! Keeps the loop of deletes from reading again and again what still waits for its turn, and
//! limits how many deletes may wait (PROTOCOL R282).
//!
//! A *run* is a range of keys that has only waiting deletes, all of one volume or of the rest of a
//! bucket. While the oldest of them waits, they all do, so a pass skips the run. Other work may
//! appear within the range, which shows in the count of pending keys. Then the runs are read again.

use super::Flusher;
use super::order::{Order, OrderCheck, Turn};
use ebb_dataplane_protocol::BucketId;
use ebb_metaplane_protocol::flush::PendingS3KeyOp;
use ebb_metaplane_protocol::touches::OpEffects;
use ebb_metaplane_protocol::{FsError, FsResult, RetryAfter, RetryReason, UnixNanos};
use ebb_namespace::{ChangeId, UnstoredChange};
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// The runs are read again after this time for each of their deletes.
const REREAD_INTERVAL_PER_DELETE: Duration = Duration::from_millis(3);
/// They are read this many times as often while other keys change.
const REREADS_WITH_CHANGES: u32 = 30;
/// The loop's pause after a pass, for each delete that it has read and left.
const PAUSE_PER_WAITING_DELETE: Duration = Duration::from_micros(30);
/// The longest such pause. The loop also serves the other scopes of its bucket.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Removals get ENOSPC when too many deletes of their scope have waited for this long.
const REMOVAL_WAIT_MAX: Duration = Duration::from_secs(60);
/// How long the leader holds a removal that must wait, before its client asks again.
const REMOVAL_RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug)]
struct Run {
    first_key: String,
    last_key: String,
    /// `None`: the deletes are outside of volumes.
    volume: Option<String>,
    oldest: (UnixNanos, String),
    count_by_scope: BTreeMap<String, u32>,
}

impl Run {
    fn count(&self) -> u32 {
        self.count_by_scope.values().sum()
    }
}

/// The passes of one loop over a bucket's pending deletes.
#[derive(Debug, Default)]
pub(super) struct DeletePass {
    /// Whether a caller waits, so that all deletes are due.
    pub(super) is_awaited: bool,
    /// The runs of the previous pass that this one has not reached.
    runs_ahead: VecDeque<Run>,
    runs: Vec<Run>,
    /// Whether the last of `runs` ends where the next page begins.
    is_at_end_of_run: bool,
    runs_read_at: Option<Instant>,
    /// The shard's pending keys at the beginning of the pass, without those that it has met.
    unmet_count: i64,
    /// The same count, and whether S3 refused a file, when the runs were read.
    state_of_runs: (i64, bool),
    pub(super) has_skipped: bool,
    /// The deletes that an unanswered request blocks, as of the last pass that has read all keys.
    pub(super) delayed_keys: Vec<String>,
    /// The deletes outside of runs that wait for their turn.
    waiting_by_scope: BTreeMap<String, u32>,
    left_count: u32,
}

impl DeletePass {
    pub(super) fn awaited() -> Self {
        Self { is_awaited: true, ..Self::default() }
    }

    pub(super) fn pause(&self) -> Duration {
        PAUSE_MAX.min(PAUSE_PER_WAITING_DELETE * self.left_count)
    }

    /// Cuts a `page` of pending keys off at the next run. Returns whether it has reached one.
    pub(super) fn cut_at_run(&mut self, page: &mut Vec<PendingS3KeyOp>) -> bool {
        let length = page.len();
        page.retain(|w| self.runs_ahead.front().is_none_or(|run| w.key < run.first_key));
        self.unmet_count -= page.len() as i64;
        page.len() < length
    }

    /// Returns the last key of the run that the pass has reached.
    pub(super) fn skip_run(&mut self) -> Option<String> {
        let run = self.runs_ahead.pop_front()?;
        let last_key = run.last_key.clone();
        self.unmet_count -= i64::from(run.count());
        self.runs.push(run);
        (self.is_at_end_of_run, self.has_skipped) = (false, true);
        Some(last_key)
    }

    /// Records the deletes of a page that aren't sent: `young_count` aren't due, and `waiting` wait
    /// for their turn, each with its volume. `is_all` says that a full page has only these.
    pub(super) fn leave(
        &mut self,
        young_count: u32,
        waiting: Vec<(UnstoredChange, Option<String>)>,
        is_all: bool,
    ) {
        self.left_count += young_count + waiting.len() as u32;
        let is_run = is_all && waiting.windows(2).all(|pair| pair[0].1 == pair[1].1);
        for (at, (change, volume)) in waiting.into_iter().enumerate() {
            let UnstoredChange { s3_key, scope, last, .. } = change;
            let is_continued = (at > 0 || self.is_at_end_of_run)
                && self.runs.last().is_some_and(|run| run.volume == volume);
            if is_run && !is_continued {
                let (first_key, last_key, count_by_scope) =
                    (s3_key.clone(), s3_key.clone(), BTreeMap::new());
                let oldest = (last, s3_key.clone());
                self.runs.push(Run { first_key, last_key, volume, oldest, count_by_scope });
            }
            let Some(run) = self.runs.last_mut().filter(|_| is_run) else {
                *self.waiting_by_scope.entry(scope).or_default() += 1;
                continue;
            };
            *run.count_by_scope.entry(scope).or_default() += 1;
            if last < run.oldest.0 {
                run.oldest = (last, s3_key.clone());
            }
            run.last_key = s3_key;
        }
        self.is_at_end_of_run = is_run;
    }
}

impl Flusher {
    /// Begins a pass, which skips the runs of the previous one that still wait.
    pub(super) fn begin_delete_pass(
        &self,
        pass: &mut DeletePass,
        is_awaited: bool,
    ) -> FsResult<()> {
        let mut runs = std::mem::take(&mut pass.runs);
        let interval = REREAD_INTERVAL_PER_DELETE * runs.iter().map(Run::count).sum::<u32>();
        let has_refusals = || self.flush_tracker.flush_failures.has_permanent_s3_failure();
        let state = (pass.unmet_count, !runs.is_empty() && has_refusals());
        if !pass.has_skipped {
            (pass.runs_read_at, pass.state_of_runs) = (Some(Instant::now()), state);
        }
        let rereads = if state == pass.state_of_runs { 1 } else { REREADS_WITH_CHANGES };
        if pass.runs_read_at.is_none_or(|at| at.elapsed() >= interval / rereads) {
            runs.clear();
        }
        let unmet_count = self.read_state(|r| {
            let mut check = OrderCheck::new(self, r, true);
            runs.retain(|run| {
                let oldest = ChangeId::Delete(run.oldest.1.clone());
                matches!(check.turn_of(&oldest, Order::Keep), Turn::After(_))
            });
            Ok(r.pending_work_counts()?.pending_s3_key_op_count as i64)
        })?;
        let (runs_read_at, state_of_runs) = (pass.runs_read_at, pass.state_of_runs);
        *pass = DeletePass {
            is_awaited,
            runs_ahead: runs.into(),
            delayed_keys: std::mem::take(&mut pass.delayed_keys),
            runs_read_at,
            unmet_count,
            state_of_runs,
            ..DeletePass::default()
        };
        Ok(())
    }

    /// Records the scopes of `bucket` in which a whole pass has found too many waiting deletes.
    pub(super) fn end_delete_pass(&self, bucket: BucketId, pass: &mut DeletePass) {
        let mut counts = std::mem::take(&mut pass.waiting_by_scope);
        for (scope, count) in pass.runs.iter().flat_map(|run| &run.count_by_scope) {
            *counts.entry(scope.clone()).or_default() += count;
        }
        counts.retain(|_, count| *count >= self.config.waiting_deletes_max);
        let full = &mut self.order_tracker().scopes_full_of_deletes;
        full.retain(|scope, (own, _)| *own != bucket || counts.contains_key(scope));
        for scope in counts.into_keys() {
            full.entry(scope).or_insert_with(|| (bucket, Instant::now()));
        }
    }

    /// Whether some removals must wait, so that no client may decide them by itself.
    pub(crate) fn do_removals_wait(&self) -> bool {
        !self.order_tracker().scopes_full_of_deletes.is_empty()
    }

    /// Fails if an operation would add a delete to a scope in which too many wait: with `Again`,
    /// and with ENOSPC after [`REMOVAL_WAIT_MAX`]. An unstored file may go: deletes wait for it.
    pub(crate) async fn check_room_for_delete(&self, touches: &OpEffects<'_>) -> FsResult<()> {
        let Some(place) = touches.removed_name else { return Ok(()) };
        let scope = self.read_state(|r| r.scope_of_stored_name(place))?;
        let full = |scope| self.order_tracker().scopes_full_of_deletes.get(&scope).copied();
        match scope.and_then(full) {
            None => Ok(()),
            Some((_, since)) if since.elapsed() >= REMOVAL_WAIT_MAX => Err(FsError::NoSpace),
            Some(_) => {
                tokio::time::sleep(REMOVAL_RETRY_DELAY).await;
                let why = RetryReason::Other("too many deletes wait for their turn".into());
                Err(FsError::again(why, RetryAfter::Progress))
            }
        }
    }
}
