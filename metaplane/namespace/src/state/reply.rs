//! Helpers that build the state machine's common replies and errors.

use crate::limits::CLIENT_REQUEST_RETRY_DELAY_MS;
use ebb_metaplane_protocol::{CommandReply, FsError, FsResult, RetryAfter, RetryReason};

pub(crate) fn command_reply_from_result(result: FsResult<()>) -> CommandReply {
    match result {
        Ok(()) => CommandReply::Done,
        Err(e) => refusal_reply(&e),
    }
}

pub(crate) fn refusal_reply(e: &FsError) -> CommandReply {
    CommandReply::Refused(match e {
        FsError::Invalid(why) => why.clone(),
        e => e.to_string(),
    })
}

/// The error for a change that can't be decided until `reason` has ended.
pub fn deferred(reason: RetryReason) -> FsError {
    FsError::again(reason, RetryAfter::Millis(CLIENT_REQUEST_RETRY_DELAY_MS))
}

/// The error that asks for a retry, for a reason that only a person reads.
pub fn retry_later_error(why: &str) -> FsError {
    deferred(RetryReason::Other(why.into()))
}
