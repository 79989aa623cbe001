//! Records failed S3 uploads and deletes, and decides when each is retried (PROTOCOL R98).
//!
//! The retry delay grows with the time since the first failure. It is at most 30 s after a
//! transient failure, and at most 5 minutes after S3 has refused the request.
//!
//! A file with data that S3 lacks is retried until an operator drops that data. A refused change
//! without new bytes, such as a rename, is retried automatically for only 15 minutes. After that, a
//! user must request the retry, for example with `ebb flush`.
//!
//! This module reads no clock: the caller passes the time. The records are only in memory, so a new
//! leader begins without any.

use ebb_rpc::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

const RETRY_DELAY_MIN: Duration = Duration::from_millis(200);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
const S3_REFUSAL_RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
pub(super) const S3_REFUSAL_RETRY_DELAY_MAX: Duration = Duration::from_secs(300);
/// How long automatic retries go on after S3 first refuses a change that uploads no new bytes, such
/// as a rename.
const REFUSED_CHANGE_RETRY_TIME_MAX: Duration = Duration::from_secs(15 * 60);
/// `ebb status` warns of an upload or a delete that has been failing for this long. It warns at
/// once if S3 refuses the request.
const S3_FAILURE_WARNING_THRESHOLD: Duration = Duration::from_secs(10);
/// Maximum number of failed S3 uploads or deletes that one table remembers. At the limit, the table
/// is cleared.
const REMEMBERED_FAILURES_MAX: usize = 200_000;

/// Why an upload or a delete has failed. That decides when and how it is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureCause {
    /// A retry may succeed, and none of the other causes applies.
    Transient,
    /// Another request for the key is running, or another file's object is there.
    KeyBusy,
    /// The upload needs a placement group that has no data node. The controller starts one.
    NoDataNode,
    /// The PUT's signature may have expired. By default it is valid for only seconds, so that S3
    /// can't execute a lost request much later. The next attempt gets the full lifetime.
    SignatureExpired,
    /// S3 refuses the upload of a file whose new data exists only in the cluster.
    RefusedData,
    /// S3 refuses a change that uploads no new bytes, such as a rename. No file data is at risk,
    /// and `ebb revert` can undo the change.
    RefusedChange,
}

impl FailureCause {
    /// Whether S3 will refuse each retry until an operator fixes the cause.
    pub(crate) fn is_refusal(self) -> bool {
        match self {
            Self::Transient | Self::KeyBusy | Self::NoDataNode | Self::SignatureExpired => false,
            Self::RefusedData | Self::RefusedChange => true,
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct S3WriteFailure {
    pub(crate) error_message: String,
    pub(crate) cause: FailureCause,
    pub(crate) first_failed_at: Instant,
    /// When the present series of refusals began. A transient failure ends a series.
    pub(crate) refused_since: Option<Instant>,
    /// When the most recent attempt failed.
    pub(crate) last_failed_at: Instant,
    /// When the next attempt is due. With `None`, the work is retried only when a user asks.
    retry_at: Option<Instant>,
    /// Whether the work could only not begin. Such a failure ends as soon as it can.
    is_held_up: bool,
}

impl S3WriteFailure {
    /// Whether S3 refuses the request, or it has failed for [`S3_FAILURE_WARNING_THRESHOLD`].
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        self.cause.is_refusal() || now - self.first_failed_at >= S3_FAILURE_WARNING_THRESHOLD
    }

    /// Returns a message with the reason for the failure, and what a user can do about it.
    pub(crate) fn message_with_advice(&self) -> String {
        let advice = match self.cause {
            FailureCause::Transient
            | FailureCause::KeyBusy
            | FailureCause::NoDataNode
            | FailureCause::SignatureExpired => "",
            FailureCause::RefusedData => {
                ". The cluster keeps the data: fix the cause and run `ebb flush`, or move the \
                 file. To give the data up, remove the file, or run `ebb revert --drop-data`"
            }
            FailureCause::RefusedChange => {
                ". Fix the cause and run `ebb flush`, or take the change back with `ebb revert`"
            }
        };
        format!("{}{advice}", self.error_message)
    }
}

fn retry_delay(cause: FailureCause, failing_for: Duration) -> Option<Duration> {
    match cause {
        _ if !cause.is_refusal() => Some(failing_for.clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX)),
        FailureCause::RefusedChange if failing_for >= REFUSED_CHANGE_RETRY_TIME_MAX => None,
        _ => Some((failing_for * 3).clamp(S3_REFUSAL_RETRY_DELAY_MIN, S3_REFUSAL_RETRY_DELAY_MAX)),
    }
}

/// A table of failed S3 uploads or deletes, with the time of each one's next retry. The key `K` is
/// an inode id or an S3 key.
#[derive(Debug)]
pub(crate) struct FailureTable<K>(Mutex<HashMap<K, S3WriteFailure>>);

impl<K> Default for FailureTable<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Clone + Eq + Hash> FailureTable<K> {
    pub(crate) fn record_failure(
        &self,
        key: K,
        cause: FailureCause,
        error_message: String,
        now: Instant,
    ) {
        let mut all = self.0.lock();
        if all.len() >= REMEMBERED_FAILURES_MAX {
            all.clear();
        }
        let since = all.get(&key).map_or(now, |before| before.first_failed_at);
        let refused_since = all.get(&key).and_then(|before| before.refused_since);
        let refused_since = refused_since.or(cause.is_refusal().then_some(now));
        let next = retry_delay(cause, now - since).map(|pause| now + pause);
        all.insert(
            key,
            S3WriteFailure {
                error_message,
                cause,
                first_failed_at: since,
                refused_since: refused_since.filter(|_| cause != FailureCause::Transient),
                last_failed_at: now,
                retry_at: next,
                is_held_up: false,
            },
        );
    }

    pub(crate) fn get(&self, key: &K) -> Option<S3WriteFailure> {
        self.0.lock().get(key).cloned()
    }

    /// Whether `key` has failed and is in its backoff, so that the next attempt isn't due yet.
    pub(crate) fn is_in_backoff(&self, key: &K, now: Instant) -> bool {
        self.0.lock().get(key).is_some_and(|failure| failure.retry_at.is_none_or(|next| next > now))
    }

    /// Ends the backoff of each failure for which `which` returns `true`, so that its retry is due
    /// at once.
    pub(crate) fn end_backoff_where(&self, which: impl Fn(&K) -> bool) {
        let mut all = self.0.lock();
        all.iter_mut()
            .filter(|(key, _)| which(key))
            .for_each(|(_, f)| f.retry_at = Some(f.last_failed_at));
    }

    /// Schedules the retry of a failed upload or delete for the time `at`, unless that retry is
    /// already due earlier.
    pub(crate) fn set_retry_deadline(&self, key: &K, at: Instant) {
        if let Some(failure) = self.0.lock().get_mut(key) {
            failure.retry_at = Some(failure.retry_at.map_or(at, |next| next.min(at)));
        }
    }

    pub(crate) fn forget(&self, key: &K) {
        self.0.lock().remove(key);
    }

    /// Records that the last failure of `key` was no attempt: the work could not begin.
    pub(crate) fn mark_as_held_up(&self, key: &K) {
        if let Some(failure) = self.0.lock().get_mut(key) {
            failure.is_held_up = true;
        }
    }

    pub(crate) fn forget_if_held_up(&self, key: &K) {
        let mut all = self.0.lock();
        if all.get(key).is_some_and(|failure| failure.is_held_up) {
            all.remove(key);
        }
    }

    pub(crate) fn retain(&self, keeps: impl Fn(&K) -> bool) {
        self.0.lock().retain(|key, _| keeps(key));
    }

    pub(crate) fn keys_failed_with_cause(&self, cause: FailureCause) -> Vec<K> {
        self.0.lock().iter().filter(|(_, f)| f.cause == cause).map(|(key, _)| key.clone()).collect()
    }

    pub(crate) fn has_permanent_s3_failure(&self) -> bool {
        self.0.lock().values().any(|failure| failure.cause.is_refusal())
    }

    pub(crate) fn has_overdue_failure(&self, now: Instant) -> bool {
        self.0.lock().values().any(|failure| failure.is_overdue(now))
    }

    /// Returns the number of overdue failures (refused by S3, or failing for
    /// [`S3_FAILURE_WARNING_THRESHOLD`]), and the `limit` oldest of those failures.
    pub(crate) fn list_failures_to_warn_about(
        &self,
        limit: usize,
        now: Instant,
    ) -> (usize, Vec<(K, S3WriteFailure)>) {
        let all = self.0.lock();
        let mut overdue: Vec<_> = all.iter().filter(|(_, f)| f.is_overdue(now)).collect();
        let count = overdue.len();
        if count > limit {
            overdue.select_nth_unstable_by_key(limit, |(_, f)| f.first_failed_at);
            overdue.truncate(limit);
        }
        overdue.sort_by_key(|(_, f)| f.first_failed_at);
        (count, overdue.into_iter().map(|(key, f)| (key.clone(), f.clone())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds of a day at which work is retried, if it always fails.
    fn attempts(cause: FailureCause) -> Vec<u64> {
        let (failures, begun) = (FailureTable::default(), Instant::now());
        let mut tried = |second: &u64| {
            let now = begun + Duration::from_secs(*second);
            let is_due = !failures.is_in_backoff(&1, now);
            is_due.then(|| failures.record_failure(1, cause, String::new(), now)).is_some()
        };
        (0..86_400).filter(&mut tried).collect()
    }

    #[test]
    fn a_refused_change_is_given_up_and_data_never_is() {
        let change = attempts(FailureCause::RefusedChange);
        assert!(change.len() <= 10 && change.last() < Some(&1_800), "{change:?}");
        for (cause, pause) in [
            (FailureCause::RefusedData, 300),
            (FailureCause::Transient, 30),
            (FailureCause::NoDataNode, 30),
            (FailureCause::SignatureExpired, 30),
        ] {
            let all = attempts(cause);
            assert!(all.windows(2).all(|pair| pair[1] - pair[0] <= pause));
            assert!(
                all.last() >= Some(&(86_400 - pause)) && (all.len() as u64) < 86_400 / pause + 10
            );
        }
    }
}
