//! Maps each status of a data node to what the client does next (PROTOCOL §2–6).

use ebb_dataplane_protocol::Status;
use std::time::Duration;

/// What to do after a data request whose reply was not `Ok`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Send the grant to the data node's core, which doesn't have it, and then send the request
    /// again.
    Present,
    /// Get a new grant from the leader, then send the request again.
    Regrant,
    /// Fetch the cluster map and a new grant, then send the request again.
    MapAndRegrant,
    /// Wait for this time, then send the request again.
    Wait(Duration),
    /// Wait for this time, fetch the cluster map, then send the request again.
    WaitThenMap(Duration),
    /// The data nodes are full. Retry after this pause, as long as flushes to S3 make progress.
    WaitForSpace(Duration),
    /// The file's object was changed in S3. Have the metadata plane compare the file with the
    /// object, then get a new grant. That fails with ESTALE if another tool changed the object.
    /// Retries are limited, and end in EIO.
    BackingChanged,
    /// The payload was damaged on the network: send it again.
    SendAgain,
    /// Close the connection to the data node, connect again, and send the request again.
    Reconnect,
    /// Retry a few times, because the session or the cluster map may just be changing. Then fail
    /// with EIO.
    RetryLimited,
    /// Fail with EIO now.
    Fail,
    /// S3 refuses the object, for this reason: fail with EACCES now.
    Refused(&'static str),
}

/// Pause before a retry, if the data node's reply doesn't ask for a particular pause.
const RETRY_PAUSE_DEFAULT: Duration = Duration::from_millis(20);
/// Maximum pause before a retry, even if the data node asks for a longer pause.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);

fn pause(retry_after_ms: u32) -> Duration {
    match retry_after_ms {
        0 => RETRY_PAUSE_DEFAULT,
        ms => Duration::from_millis(ms.into()).min(RETRY_PAUSE_MAX),
    }
}

/// Returns the action for a status, or `None` for `Ok`.
pub(crate) fn action(status: Status, retry_after_ms: u32) -> Option<Action> {
    Some(match status {
        Status::Ok => return None,
        Status::NeedGrant => Action::Present,
        Status::StaleLayout | Status::StaleGeneration => Action::Regrant,
        Status::StaleEpoch => Action::MapAndRegrant,
        Status::NoLease => Action::WaitThenMap(pause(retry_after_ms)),
        Status::Frozen => Action::WaitThenMap(pause(retry_after_ms)),
        Status::Busy => Action::Wait(pause(retry_after_ms)),
        Status::S3Unavailable => Action::Wait(pause(retry_after_ms.max(250))),
        Status::NoSpace => Action::WaitForSpace(pause(retry_after_ms.max(100))),
        Status::BackingChanged => Action::BackingChanged,
        Status::S3Refused => {
            Action::Refused("S3 refuses to read the file's object; `ebb status` has its answer")
        }
        Status::Archived => {
            Action::Refused("the file's object is archived: restore it with an S3 tool")
        }
        Status::Corrupt => Action::SendAgain,
        Status::Superseded => Action::Reconnect,
        Status::Forbidden | Status::Internal => Action::RetryLimited,
        Status::Io
        | Status::BadRequest
        | Status::NotLeader
        | Status::Answered
        | Status::NotHere => Action::Fail,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ok_is_success_and_every_other_status_has_an_action() {
        for number in 0..64 {
            let Some(status) = Status::from_u16(number) else { continue };
            assert_eq!(action(status, 0).is_none(), status == Status::Ok, "{status:?}");
        }
    }

    #[test]
    fn pauses_are_bounded_for_any_hint_of_the_server() {
        for status in [Status::Busy, Status::Frozen, Status::NoLease, Status::NoSpace] {
            let Some(Action::Wait(d) | Action::WaitThenMap(d) | Action::WaitForSpace(d)) =
                action(status, u32::MAX)
            else {
                panic!("{status:?} waits");
            };
            assert!(d <= RETRY_PAUSE_MAX && !d.is_zero());
        }
    }
}
