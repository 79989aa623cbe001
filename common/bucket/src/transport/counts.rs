//! Counts the requests of a process to S3, for `ebb status` and the metrics.

use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use ebb_dataplane_protocol::stats::S3Requests;

use crate::{
    error::{ErrorKind, S3Error},
    operation::Operation,
};

#[derive(Debug, Default)]
pub(super) struct RequestCounters(Mutex<RequestStats>);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RequestStats {
    pub(super) requests: S3Requests,
    total_reply_wait: Duration,
}

impl RequestCounters {
    pub(super) fn snapshot(&self) -> RequestStats {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts an attempt when it begins, because S3 bills it even if the caller stops waiting.
    pub(super) fn record_attempt_start(&self, op: Operation) -> Attempt<'_> {
        use Operation::*;
        let requests = &mut self.0.lock().unwrap_or_else(PoisonError::into_inner).requests;
        *match op {
            Get => &mut requests.get,
            Head | HeadBucket => &mut requests.head,
            List | ListParts | ListMultipartUploads | ListBuckets => &mut requests.list,
            Put | UploadPart | CreateBucket => &mut requests.put,
            Copy | UploadPartCopy => &mut requests.copy,
            CreateMultipart | CompleteMultipart => &mut requests.post,
            Delete | DeleteMany | AbortMultipart => &mut requests.delete,
        } += 1;
        Attempt { counters: self, sent: Instant::now() }
    }
}

/// One attempt of a request. Its wait is counted when it is dropped, so also if a hedge has won.
pub(super) struct Attempt<'a> {
    counters: &'a RequestCounters,
    sent: Instant,
}

impl Attempt<'_> {
    /// Records and returns whether the attempt has failed. `NotFound`, `PreconditionFailed` and
    /// `Conflict` are normal answers.
    pub(super) fn record_end(self, error: Option<&S3Error>) -> bool {
        use ErrorKind::{Conflict, NotFound, PreconditionFailed};
        let mut state = self.counters.0.lock().unwrap_or_else(PoisonError::into_inner);
        let has_failed =
            error.is_some_and(|e| !matches!(e.kind, NotFound | PreconditionFailed | Conflict));
        state.requests.errors += u64::from(has_failed);
        has_failed
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let mut state = self.counters.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.total_reply_wait += self.sent.elapsed();
        state.requests.wait_ms = state.total_reply_wait.as_millis() as u64;
    }
}
