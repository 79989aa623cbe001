//! Helpers that build the state machine's common replies and errors.

use crate::limits::CLIENT_REQUEST_RETRY_DELAY_MS;
use ebb_metaplane_protocol::{CommandReply, FsError, FsResult};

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

/// Builds the error `FsError::Again`, which asks for a retry. `why` is one of the reasons in
/// [`crate::why`].
pub fn retry_later_error(why: &str) -> FsError {
    FsError::Again { retry_after_ms: CLIENT_REQUEST_RETRY_DELAY_MS, why: why.into() }
}
