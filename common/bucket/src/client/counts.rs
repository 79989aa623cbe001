//! Counts the requests of a process to S3, for `ebb status` and the metrics.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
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
    /// Whether the last attempt of a request failed. `NotFound`, `PreconditionFailed` and
    /// `Conflict` are normal answers, and don't count as failures.
    pub(super) is_failing: bool,
    total_reply_wait: Duration,
}

impl RequestCounters {
    pub(super) fn snapshot(&self) -> RequestStats {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts an attempt when it begins, because S3 bills it even if the caller stops waiting.
    pub(super) fn record_attempt_start(&self, op: Operation) {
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
    }

    /// Records the duration of an S3 request's attempt, and whether the attempt failed.
    pub(super) fn record_attempt_end(&self, took: Duration, error: Option<&S3Error>) {
        use ErrorKind::{Conflict, NotFound, PreconditionFailed};
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.is_failing =
            error.is_some_and(|e| !matches!(e.kind, NotFound | PreconditionFailed | Conflict));
        state.requests.errors += u64::from(state.is_failing);
        state.total_reply_wait += took;
        state.requests.wait_ms = state.total_reply_wait.as_millis() as u64;
    }
}
