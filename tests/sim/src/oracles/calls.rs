//! The calls that are in progress, and which errors SEMANTICS.md allows them.

use crate::os::{self, Process};
use ebb_client::ClientError;
use ebb_metaplane_protocol::FsError;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// A call that fails for an outage has waited a minute, less the time of one more attempt at S3.
const OUTAGE_WAIT_MIN: Duration = Duration::from_secs(44);
/// A write fails for lack of space when the flushes have made no progress for 30 s.
const NO_SPACE_WAIT_MIN: Duration = Duration::from_secs(29);

/// The work that has begun and not ended, of all clients.
#[derive(Clone, Debug, Default)]
pub struct OpenCalls {
    calls: Rc<RefCell<BTreeMap<u64, String>>>,
    last_number: Rc<Cell<u64>>,
}

/// A call is open until this is dropped, which a kill of its process does, too.
#[derive(Debug)]
pub struct OpenCall(OpenCalls, u64);

impl OpenCalls {
    pub fn begin(&self, what: &str) -> OpenCall {
        let number = self.last_number.replace(self.last_number.get() + 1);
        let line = format!("{} since {:.3?}: {what}", Process::current().name(), os::now());
        self.calls.borrow_mut().insert(number, line);
        OpenCall(self.clone(), number)
    }

    /// Waits until no call is open. Fails if that takes longer than `limit`.
    pub async fn wait_for_all(&self, limit: Duration) -> Result<(), String> {
        let deadline = os::now() + limit;
        while !self.calls.borrow().is_empty() {
            if os::now() > deadline {
                let open = Vec::from_iter(self.calls.borrow().values().take(20).cloned());
                let open = open.join("\n    ");
                return Err(format!("without faults, calls don't end in {limit:?}:\n    {open}"));
            }
            os::sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.0.calls.borrow_mut().remove(&self.1);
    }
}

/// What has happened around calls that have ended with an error.
#[derive(Clone, Copy, Debug, Default)]
pub struct Circumstances {
    pub took: Duration,
    /// Whether a fault that is not mild may have been at work.
    pub had_faults: bool,
    pub has_session_ended: bool,
    pub has_lost_data: bool,
    /// Whether closed files of the client have got new inode numbers meanwhile (R254). A call then
    /// may have used a number that it had looked up before.
    pub has_replaced_files: bool,
    pub has_token: bool,
    /// Whether `clients_max` is so low that the run may reach it.
    pub has_few_sessions: bool,
    /// Whether a node's `connections_max` is.
    pub has_few_connections: bool,
    /// Whether an operator has begun to remove the second bucket meanwhile.
    pub has_removal_begun: bool,
}

/// Whether a call may fail in this way on a bucket that is being added or removed, or is gone.
pub fn is_error_of_absent_bucket(error: &ClientError) -> bool {
    use FsError::{Io, NotFound, ReadOnly, Stale};
    matches!(error, ClientError::Stale | ClientError::Fs(Io(_) | NotFound | ReadOnly | Stale))
}

/// Whether SEMANTICS.md allows a call to fail in this way. Errors that describe the tree, such as
/// ENOENT, are the business of the caller, and are not allowed here.
pub fn is_error_allowed(error: &ClientError, around: Circumstances) -> bool {
    use ClientError::{ChangesLost, Fs, NoSpace, OutcomeLost, Stale, UnsyncedLost, WriteLost};
    match error {
        NoSpace(_) => around.took >= NO_SPACE_WAIT_MIN,
        _ if around.has_removal_begun && is_error_of_absent_bucket(error) => true,
        Fs(FsError::Io(_)) if around.has_lost_data => true,
        Stale | Fs(FsError::Stale) => {
            around.has_session_ended || around.has_lost_data || around.has_replaced_files
        }
        Fs(FsError::TooManyClients(_)) => around.has_few_sessions || around.has_few_connections,
        _ if !around.had_faults => false,
        OutcomeLost(_) | ChangesLost(_) | UnsyncedLost => around.has_session_ended,
        WriteLost { .. } | Fs(FsError::NoSpace | FsError::S3Refused(_)) => true,
        Fs(FsError::Denied(_)) => around.has_token,
        Fs(FsError::SessionExpired) => around.took >= OUTAGE_WAIT_MIN,
        _ => error.is_outage() && around.took >= OUTAGE_WAIT_MIN,
    }
}
