//! Helpers that build the state machine's errors that ask for a retry.

use crate::limits::CLIENT_REQUEST_RETRY_DELAY_MS;
use ebb_metaplane_protocol::{FsError, RetryAfter, RetryReason};

/// The error for a change that can't be decided until `reason` has ended.
pub fn deferred(reason: RetryReason) -> FsError {
    FsError::again(reason, RetryAfter::Millis(CLIENT_REQUEST_RETRY_DELAY_MS))
}

/// The error that asks for a retry, for a reason that only a person reads.
pub fn retry_later_error(why: &str) -> FsError {
    deferred(RetryReason::Other(why.into()))
}
