//! Fault switches of the embedded server: which fault, for which requests, and how often.
//!
//! They are for tests of the code behind I3: they can lose a reply *after* the request was done,
//! fail before it, delay it, or cut bodies short. Tests set switches through [`Faults`]. By default
//! none is set. This module only chooses the fault; `http` carries it out.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ebb_bucket::Operation;

/// Switches that may be set at the same time.
pub const FAULTS_MAX: usize = 64;

/// The kinds of faults.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FaultKind {
    /// Do the request, then close the connection without a reply.
    LostReply,
    /// Close the connection without doing the request.
    LostRequest,
    /// Close the connection now and do the request later, as if it had been delayed in the network.
    Late { ms: u64 },
    /// Reply 500 without doing the request.
    InternalError,
    /// Do the request, then reply 500.
    InternalErrorAfter,
    /// Reply 503 SlowDown without doing the request.
    SlowDown,
    /// Reply 403 AccessDenied, as a policy would.
    Denied,
    /// Wait, then do the request.
    Delay { ms: u64 },
    /// Do the request, then wait before the reply.
    DelayReply { ms: u64 },
    /// Send the reply's headers and this many bytes of its body, then close the connection.
    Truncate { bytes: u64 },
    /// Change one bit in this byte of the reply's body.
    Flip { byte: u64 },
    /// Return an etag that the object does not have.
    WrongEtag,
}

/// One switch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub kind: FaultKind,
    /// The operation; `None`: all operations.
    pub op: Option<Operation>,
    /// Only requests whose key contains this.
    pub key_contains: Option<String>,
    /// This many matching requests pass before the fault occurs.
    pub skip: u64,
    /// How often the fault occurs; `None`: until the switch is cleared.
    pub count: Option<u64>,
}

impl Fault {
    /// A fault for the next `count` requests of `op`.
    pub fn next(op: Operation, count: u64, kind: FaultKind) -> Self {
        Self { kind, op: Some(op), key_contains: None, skip: 0, count: Some(count) }
    }

    /// A fault for every request of `op` until it is cleared.
    pub fn every(op: Operation, kind: FaultKind) -> Self {
        Self { kind, op: Some(op), key_contains: None, skip: 0, count: None }
    }

    pub fn on_key(mut self, part: impl Into<String>) -> Self {
        self.key_contains = Some(part.into());
        self
    }

    fn matches(&self, op: Operation, key: &str) -> bool {
        self.op.is_none_or(|wanted| wanted == op)
            && self.key_contains.as_ref().is_none_or(|part| key.contains(part.as_str()))
    }
}

/// The switches of one server; clones share them.
#[derive(Debug, Clone, Default)]
pub struct Faults {
    state: Arc<Mutex<FaultsState>>,
}

#[derive(Debug, Default)]
struct FaultsState {
    faults: Vec<Fault>,
    struck: u64,
}

impl Faults {
    /// A poisoned lock only means that a test panicked; the state is whole.
    fn state(&self) -> MutexGuard<'_, FaultsState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets a switch. `false`: too many are set.
    pub fn add(&self, fault: Fault) -> bool {
        let mut state = self.state();
        let has_capacity = state.faults.len() < FAULTS_MAX;
        if has_capacity {
            state.faults.push(fault);
        }
        has_capacity
    }

    pub fn clear(&self) {
        self.state().faults.clear();
    }

    /// The switches that are still set.
    pub fn pending(&self) -> Vec<Fault> {
        self.state().faults.clone()
    }

    /// How many requests got a fault since the start.
    pub fn struck(&self) -> u64 {
        self.state().struck
    }

    /// The fault for this request, if any. It counts for the first switch that matches.
    pub(crate) fn take(&self, op: Operation, key: &str) -> Option<FaultKind> {
        let mut state = self.state();
        let at = state.faults.iter().position(|f| f.matches(op, key))?;
        let fault = state.faults.get_mut(at)?;
        if fault.skip > 0 {
            fault.skip -= 1;
            return None;
        }
        let kind = fault.kind.clone();
        match &mut fault.count {
            Some(0) => {
                state.faults.remove(at);
                return None;
            }
            Some(left) => {
                *left -= 1;
                if *left == 0 {
                    state.faults.remove(at);
                }
            }
            None => {}
        }
        state.struck += 1;
        Some(kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_switch_skips_strikes_and_is_used_up() {
        let faults = Faults::default();
        let mut fault = Fault::next(Operation::Put, 2, FaultKind::SlowDown).on_key("x");
        fault.skip = 1;
        assert!(faults.add(fault));
        assert_eq!(faults.take(Operation::Get, "x"), None, "another operation");
        assert_eq!(faults.take(Operation::Put, "y"), None, "another key");
        assert_eq!(faults.take(Operation::Put, "ax"), None, "skipped");
        assert_eq!(faults.take(Operation::Put, "ax"), Some(FaultKind::SlowDown));
        assert_eq!(faults.take(Operation::Put, "xb"), Some(FaultKind::SlowDown));
        assert_eq!(faults.take(Operation::Put, "x"), None, "used up");
        assert_eq!((faults.struck(), faults.pending().len()), (2, 0));
    }
}
