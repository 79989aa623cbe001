//! Maps each status of a data node to what the client does next (PROTOCOL §2–6).

use ebb_dataplane_protocol::Status;
use std::time::Duration;

/// What to do after a data request whose reply was not `Ok`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Send ("present") the grant to the core, then the request again.
    Present,
    /// Get a new grant, then send again.
    Regrant,
    /// Get the cluster map and a new grant, then send again.
    MapAndRegrant,
    /// Wait, then send again.
    Wait(Duration),
    /// Wait, get the map, then send again.
    WaitThenMap(Duration),
    /// The nodes are full: wait while flushes make progress.
    WaitForSpace(Duration),
    /// The file's object was changed in S3. Have the metadata plane compare the file with the
    /// object, then get a new grant. That fails with ESTALE if another tool changed the object.
    /// Retries are limited, and end in EIO.
    BackingChanged,
    /// The payload was damaged on the network: send it again.
    SendAgain,
    /// Connect again, then send again.
    Reconnect,
    /// Try a few more times, because the session or the map may just be changing. Then EIO.
    RetryLimited,
    /// Fail with EIO now.
    Fail,
    /// S3 refuses the object, for this reason: fail with EACCES now.
    Refused(&'static str),
}

/// Pause if the server's reply has none.
const PAUSE_DEFAULT: Duration = Duration::from_millis(20);
/// Longest pause, even if the server asks for more.
const PAUSE_MAX: Duration = Duration::from_secs(2);

fn pause(retry_after_ms: u32) -> Duration {
    match retry_after_ms {
        0 => PAUSE_DEFAULT,
        ms => Duration::from_millis(ms.into()).min(PAUSE_MAX),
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
            assert!(d <= PAUSE_MAX && !d.is_zero());
        }
    }
}
