//! Fault injection for the embedded S3 server. A *fault switch* ([`Fault`]) says which fault
//! occurs, for which requests, and how often.
//!
//! Tests use it to check that no file counts as clean before S3 has it (I3). A switch can lose a
//! reply *after* the request was executed, fail the request, delay it, or cut a body short. Tests
//! set switches through [`Faults`]; by default none is set. This module only chooses the fault;
//! `http` carries it out.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ebb_bucket::Operation;

/// Maximum number of faults that can be set for injection at the same time.
pub const FAULTS_MAX: usize = 64;

/// The faults that a test can inject into a request to the embedded S3 server.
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

/// A rule for injecting a fault: its kind, the requests that it applies to, and how often it
/// occurs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub kind: FaultKind,
    /// The S3 operation that the fault applies to; `None`: all operations.
    pub op: Option<Operation>,
    /// If set, the fault applies only to requests whose path contains this text.
    pub key_contains: Option<String>,
    /// This many matching requests pass before the fault occurs.
    pub skip: u64,
    /// How many more times the fault occurs; `None`: until [`Faults::clear`] is called.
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

/// The faults that are set for injection in one embedded S3 server. Clones share the same list.
#[derive(Debug, Clone, Default)]
pub struct Faults {
    state: Arc<Mutex<FaultsState>>,
}

#[derive(Debug, Default)]
struct FaultsState {
    faults: Vec<Fault>,
    injected_count: u64,
}

impl Faults {
    /// Locks the list of faults. Poisoning is ignored: it only means that a test panicked, and the
    /// list is still consistent.
    fn state(&self) -> MutexGuard<'_, FaultsState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets a fault for injection. Returns `false` if [`FAULTS_MAX`] faults are set already.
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

    /// Returns the faults that are still set, with their remaining counts.
    pub fn pending(&self) -> Vec<Fault> {
        self.state().faults.clone()
    }

    /// How many requests got a fault since the start.
    pub fn injected_count(&self) -> u64 {
        self.state().injected_count
    }

    /// Returns the fault to inject into this request, if any. Only the first matching rule applies,
    /// and the request is deducted from that rule's `skip` or `count`.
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
        state.injected_count += 1;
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
        assert_eq!((faults.injected_count(), faults.pending().len()), (2, 0));
    }
}
