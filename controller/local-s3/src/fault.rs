//! Fault injection for the embedded S3 server. A [`FaultRule`] says which fault occurs, for which
//! requests, and how often.
//!
//! Tests use faults to check that no file counts as clean before S3 has it (I3). A rule can lose a
//! reply *after* the request was executed, fail the request, delay it, or cut a body short. Tests
//! set rules through [`FaultInjector`]; by default none is set. This module only chooses the fault;
//! `http` carries it out.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ebb_bucket::Operation;

/// Maximum number of faults that can be set for injection at the same time.
pub const FAULT_RULES_MAX: usize = 64;

/// The faults that a test can inject into a request to the embedded S3 server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FaultKind {
    /// Do the request, then close the connection without a reply.
    LostReply,
    /// Close the connection without doing the request.
    LostRequest,
    /// Simulates a request that is delayed in the network: the server closes the connection without
    /// a reply, and executes the request `ms` milliseconds later.
    Late { ms: u64 },
    /// Reply 500 without doing the request.
    InternalError,
    /// Simulates an error after success: the server executes the request, but replies with HTTP
    /// 500.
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
pub struct FaultRule {
    pub kind: FaultKind,
    /// The S3 operation that the fault applies to; `None`: all operations.
    pub op: Option<Operation>,
    /// If set, the fault applies only to requests whose path contains this text.
    pub key_contains: Option<String>,
    /// This many matching requests pass before the fault occurs.
    pub requests_to_skip: u64,
    /// How many more times the fault occurs; `None`: until [`FaultInjector::clear`] is called.
    pub remaining_injections: Option<u64>,
}

impl FaultRule {
    /// A fault for the next `count` requests of `op`.
    pub fn for_next_requests(op: Operation, count: u64, kind: FaultKind) -> Self {
        Self { remaining_injections: Some(count), ..Self::for_every_request(op, kind) }
    }

    /// Builds a rule that injects the fault `kind` into every request of the S3 operation `op`. The
    /// rule stays in effect until [`FaultInjector::clear`] is called.
    pub fn for_every_request(op: Operation, kind: FaultKind) -> Self {
        Self {
            kind,
            op: Some(op),
            key_contains: None,
            requests_to_skip: 0,
            remaining_injections: None,
        }
    }

    pub fn with_key_containing(mut self, part: impl Into<String>) -> Self {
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
pub struct FaultInjector {
    state: Arc<Mutex<FaultInjectorState>>,
}

#[derive(Debug, Default)]
struct FaultInjectorState {
    rules: Vec<FaultRule>,
    injected_count: u64,
}

impl FaultInjector {
    /// Locks the list of faults. Poisoning is ignored: it only means that a test panicked, and the
    /// list is still consistent.
    fn state(&self) -> MutexGuard<'_, FaultInjectorState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets a fault for injection. Returns `false` if [`FAULT_RULES_MAX`] faults are set already.
    pub fn try_add(&self, fault: FaultRule) -> bool {
        let mut state = self.state();
        let has_capacity = state.rules.len() < FAULT_RULES_MAX;
        if has_capacity {
            state.rules.push(fault);
        }
        has_capacity
    }

    pub fn clear(&self) {
        self.state().rules.clear();
    }

    /// Returns the faults that are still set, with their remaining counts.
    pub fn remaining_rules(&self) -> Vec<FaultRule> {
        self.state().rules.clone()
    }

    /// How many requests got a fault since the start.
    pub fn injected_count(&self) -> u64 {
        self.state().injected_count
    }

    /// Returns the fault to inject into this request, if any. Only the first matching rule applies,
    /// and the request is deducted from that rule's `requests_to_skip` or `remaining_injections`.
    pub(crate) fn take_fault_for_request(&self, op: Operation, key: &str) -> Option<FaultKind> {
        let mut state = self.state();
        let at = state.rules.iter().position(|f| f.matches(op, key))?;
        let fault = state.rules.get_mut(at)?;
        if fault.requests_to_skip > 0 {
            fault.requests_to_skip -= 1;
            return None;
        }
        let kind = fault.kind.clone();
        match &mut fault.remaining_injections {
            Some(0) => {
                state.rules.remove(at);
                return None;
            }
            Some(left) => {
                *left -= 1;
                if *left == 0 {
                    state.rules.remove(at);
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
        let faults = FaultInjector::default();
        let mut fault = FaultRule::for_next_requests(Operation::Put, 2, FaultKind::SlowDown)
            .with_key_containing("x");
        fault.requests_to_skip = 1;
        assert!(faults.try_add(fault));
        assert_eq!(faults.take_fault_for_request(Operation::Get, "x"), None, "another operation");
        assert_eq!(faults.take_fault_for_request(Operation::Put, "y"), None, "another key");
        assert_eq!(faults.take_fault_for_request(Operation::Put, "ax"), None, "skipped");
        assert_eq!(faults.take_fault_for_request(Operation::Put, "ax"), Some(FaultKind::SlowDown));
        assert_eq!(faults.take_fault_for_request(Operation::Put, "xb"), Some(FaultKind::SlowDown));
        assert_eq!(faults.take_fault_for_request(Operation::Put, "x"), None, "used up");
        assert_eq!((faults.injected_count(), faults.remaining_rules().len()), (2, 0));
    }
}
