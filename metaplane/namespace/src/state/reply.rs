//! Replies and errors that commands of all folders give.

use crate::limits::RETRY_DELAY_MS;
use ebb_metaplane_protocol::{CommandReply, FsError, FsResult};

pub(crate) fn done(result: FsResult<()>) -> CommandReply {
    match result {
        Ok(()) => CommandReply::Done,
        Err(e) => refused(&e),
    }
}

pub(crate) fn refused(e: &FsError) -> CommandReply {
    CommandReply::Refused(match e {
        FsError::Invalid(why) => why.clone(),
        e => e.to_string(),
    })
}

/// Builds the error `FsError::Again`, which asks for a retry. `why` is one of the reasons in
/// [`crate::why`].
pub fn again(why: &str) -> FsError {
    FsError::Again { retry_after_ms: RETRY_DELAY_MS, why: why.into() }
}
