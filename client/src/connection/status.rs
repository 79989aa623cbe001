//! Maps each status of a data node to what the client does next (PROTOCOL R1–R27).

use crate::base::error::ClientError;
use ebb_dataplane_protocol::{NodeId, ReplyStatus};
use ebb_metaplane_protocol::FsError;
use std::time::Duration;

/// What to do after a data request whose reply was not `Ok`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryAction {
    /// The data node's core doesn't have the file's signed access grant. Send the grant, and then
    /// send the request again.
    Present,
    /// Get a new signed access grant for the file from the metadata leader, then send the request
    /// again.
    Regrant,
    /// Fetch a newer cluster map and a new signed access grant for the file, then send the request
    /// again.
    MapAndRegrant,
    /// Wait for this time, then send the request again.
    Wait(Duration),
    /// Wait for this time, fetch the cluster map, then send the request again.
    WaitThenMap(Duration),
    /// The data nodes are full. Retry after this pause, as long as flushes to S3 make progress.
    WaitForSpace(Duration),
    /// The file's backing S3 object has changed. Ask the metadata plane to revalidate the file
    /// against S3, then get a new signed access grant and retry.
    ///
    /// If another S3 writer changed the object, the request for the grant fails with ESTALE. After
    /// a limited number of retries, the transfer fails with EIO.
    BackingChanged,
    /// The payload was damaged on the network: send it again.
    SendAgain,
    /// Close the connection to the data node, connect again, and send the request again.
    Reconnect,
    /// Send the request again a few times, then fail with EIO. The refusal may be temporary, caused
    /// by a change of the session or the cluster map.
    RetryLimited,
    /// Fail with EIO now.
    Fail,
    /// S3 refuses to let the data node read the file's object. Fail with EACCES now. The string is
    /// the explanation for the user.
    Refused(&'static str),
}

/// Why a write has not been acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteFailureCause {
    /// A server has refused it, and would do so again.
    Refusal,
    /// This node doesn't serve, so its other writes would wait, too.
    SilentNode(NodeId),
    /// The leader or S3 doesn't answer, or the write has to wait for another reason.
    Outage,
}

impl WriteFailureCause {
    pub(crate) fn of_reply(status: ReplyStatus, node: NodeId) -> Self {
        match retry_action_for_status(status, 0) {
            Some(RetryAction::Fail) => Self::Refusal,
            _ if status == ReplyStatus::NoLease => Self::SilentNode(node),
            _ => Self::Outage,
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct FailedWrite {
    pub(crate) error: ClientError,
    pub(crate) cause: WriteFailureCause,
}

impl FailedWrite {
    /// `cause` counts only if `error` says that a later attempt may succeed.
    pub(crate) fn new(error: ClientError, cause: WriteFailureCause) -> Self {
        let cause = match error {
            ClientError::WriteLost { .. } | ClientError::Fs(FsError::SessionExpired) => {
                WriteFailureCause::Outage
            }
            _ if error.is_outage() => cause,
            _ => WriteFailureCause::Refusal,
        };
        Self { error, cause }
    }
}

/// Pause before a retry, if the data node's reply doesn't ask for a particular pause.
const RETRY_DELAY_DEFAULT: Duration = Duration::from_millis(20);
/// Maximum pause before a retry, even if the data node asks for a longer pause.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

fn retry_delay(retry_after_ms: u32) -> Duration {
    match retry_after_ms {
        0 => RETRY_DELAY_DEFAULT,
        ms => Duration::from_millis(ms.into()).min(RETRY_DELAY_MAX),
    }
}

/// Decides what the client does after a data node has answered a read or write with `status`.
/// Returns `None` for `Ok`.
pub(crate) fn retry_action_for_status(
    status: ReplyStatus,
    retry_after_ms: u32,
) -> Option<RetryAction> {
    Some(match status {
        ReplyStatus::Ok => return None,
        ReplyStatus::NeedGrant => RetryAction::Present,
        ReplyStatus::StaleLayout | ReplyStatus::StaleGeneration => RetryAction::Regrant,
        ReplyStatus::StaleEpoch => RetryAction::MapAndRegrant,
        ReplyStatus::NoLease => RetryAction::WaitThenMap(retry_delay(retry_after_ms)),
        ReplyStatus::Frozen => RetryAction::WaitThenMap(retry_delay(retry_after_ms)),
        ReplyStatus::Busy => RetryAction::Wait(retry_delay(retry_after_ms)),
        ReplyStatus::S3Unavailable => RetryAction::Wait(retry_delay(retry_after_ms.max(250))),
        ReplyStatus::NoSpace => RetryAction::WaitForSpace(retry_delay(retry_after_ms.max(100))),
        ReplyStatus::BackingChanged => RetryAction::BackingChanged,
        ReplyStatus::S3Refused => RetryAction::Refused(
            "the bucket refuses to read the file's object; `ebb status` has its answer",
        ),
        ReplyStatus::Archived => {
            RetryAction::Refused("the file's object is archived: restore it with an S3 tool")
        }
        ReplyStatus::Corrupt => RetryAction::SendAgain,
        ReplyStatus::Superseded => RetryAction::Reconnect,
        ReplyStatus::Forbidden | ReplyStatus::Internal => RetryAction::RetryLimited,
        ReplyStatus::Io
        | ReplyStatus::BadRequest
        | ReplyStatus::NotLeader
        | ReplyStatus::Answered
        | ReplyStatus::NotHere => RetryAction::Fail,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ok_is_success_and_every_other_status_has_an_action() {
        for number in 0..64 {
            let Some(status) = ReplyStatus::from_u16(number) else { continue };
            assert_eq!(
                retry_action_for_status(status, 0).is_none(),
                status == ReplyStatus::Ok,
                "{status:?}"
            );
        }
    }

    #[test]
    fn pauses_are_bounded_for_any_hint_of_the_server() {
        for status in
            [ReplyStatus::Busy, ReplyStatus::Frozen, ReplyStatus::NoLease, ReplyStatus::NoSpace]
        {
            let Some(
                RetryAction::Wait(d) | RetryAction::WaitThenMap(d) | RetryAction::WaitForSpace(d),
            ) = retry_action_for_status(status, u32::MAX)
            else {
                panic!("{status:?} waits");
            };
            assert!(d <= RETRY_DELAY_MAX && !d.is_zero());
        }
    }
}
