//! The history of calls on contended names, in small trees, and its check by [`ebb_history`].
//!
//! Queued calls are linearizable only if they reach the cluster within their session
//! (SEMANTICS.md, "Queued calls after a long pause"). So a tree's history is checked up to the
//! first call that was lost with its client, or was late.
//!
//! When the operator gives up a data node, a file that was opened for writing may get a new inode
//! number and its former size, and removed names may come back (R283). The specification lacks
//! that, so the check of such a tree ends there.

use super::receipt::QueuedChanges;
use crate::os::{self, Process};
use ebb_history::client::CallResult;
use ebb_history::history::{Answer, History, Kind, Line, Operation, OperationRecord, Seen};
use ebb_history::search::Limit;
use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// A tree gets no further calls when it has this many, which keeps the search short.
const CALLS_PER_TREE_MAX: usize = 120;
/// The same for calls without an answer, each of which can double the search.
const OPEN_CALLS_PER_TREE_MAX: usize = 6;
const SEARCH_LIMIT: Limit = Limit { configurations_max: 100_000 };

struct Call {
    record: OperationRecord,
    /// Whether the call had no effect, and its answer says nothing about the tree.
    is_void: bool,
    /// The changes that the client had queued when the call returned.
    queued: Option<Rc<QueuedChanges>>,
}

impl Call {
    fn is_in_doubt(&self) -> bool {
        self.queued.as_ref().is_some_and(|queued| !queued.were_applied_in_time())
    }

    /// Whether the call may have got a write grant before `time`.
    fn may_write_before(&self, time: Duration) -> bool {
        use Operation::{Create, Truncate, Write};
        matches!(self.record.operation, Create { .. } | Write { .. } | Truncate { .. })
            && Duration::from_nanos(self.record.called) < time
    }
}

/// The calls below two directories that were empty at first.
pub struct TreeHistory {
    pub roots: [u64; 2],
    calls: RefCell<Vec<Call>>,
    /// The inodes that durable answers have shown, oldest first.
    known: RefCell<Vec<(Kind, u64)>>,
}

fn now_ns() -> u64 {
    os::now().as_nanos() as u64
}

impl TreeHistory {
    pub fn new(roots: [u64; 2]) -> Rc<Self> {
        Rc::new(Self { roots, calls: RefCell::default(), known: RefCell::default() })
    }

    /// Whether further calls would be checked, and at a low cost.
    pub fn has_room(&self) -> bool {
        let calls = self.calls.borrow();
        let open = calls.iter().filter(|call| call.record.returned.is_none() && !call.is_void);
        let is_cut =
            |call: &Call| call.is_in_doubt() && now_ns() - call.record.called > 2_000_000_000;
        calls.len() < CALLS_PER_TREE_MAX
            && open.count() < OPEN_CALLS_PER_TREE_MAX
            && !calls.iter().any(is_cut)
    }

    /// Returns the inodes of a kind that every client may use by their numbers, oldest first.
    pub fn known_inodes(&self, kind: Kind) -> Vec<u64> {
        self.known.borrow().iter().filter(|known| known.0 == kind).map(|known| known.1).collect()
    }

    /// Records that the running process begins a call. Returns the call's number.
    pub fn begin(&self, operation: Operation) -> usize {
        let (client, called) = (Process::current().name().to_owned(), now_ns());
        let record = OperationRecord { tree: 0, client, called, operation, returned: None };
        let mut calls = self.calls.borrow_mut();
        calls.push(Call { record, is_void: false, queued: None });
        calls.len() - 1
    }

    /// Records the end of a call.
    pub fn end(&self, number: usize, result: CallResult, queued: Option<Rc<QueuedChanges>>) {
        let call = &mut self.calls.borrow_mut()[number];
        match result {
            CallResult::Answer(answer) => {
                if queued.is_none() {
                    self.remember(&answer);
                }
                call.record.returned = Some((now_ns(), answer));
            }
            CallResult::Refused => call.is_void = true,
            CallResult::Unclear(_) => {}
        }
        call.queued = queued;
    }

    fn remember(&self, answer: &Answer) {
        let shown: Vec<&Seen> = match answer {
            Answer::Seen(seen) | Answer::Opened { seen, .. } => vec![seen],
            Answer::Names(names) => names.iter().map(|(_, seen)| seen).collect(),
            Answer::Done | Answer::Failed(_) | Answer::Odd(_) => Vec::new(),
        };
        let mut known = self.known.borrow_mut();
        for seen in shown {
            if !known.contains(&(seen.kind, seen.inode)) {
                known.push((seen.kind, seen.inode));
            }
        }
    }

    /// Checks that one order of the calls explains all answers. `data_loss` is the period in which
    /// the operator has given up data nodes. `has_restored`: removed names came back then.
    pub fn check(
        &self,
        data_loss: Option<&Range<Duration>>,
        has_restored: bool,
    ) -> Result<(), String> {
        let calls = self.calls.borrow();
        let lost_at = data_loss
            .filter(|period| {
                has_restored || calls.iter().any(|call| call.may_write_before(period.end))
            })
            .map(|period| period.start.as_nanos() as u64);
        let doubts = calls.iter().filter(|call| call.is_in_doubt()).map(|call| call.record.called);
        let cut = doubts.chain(lost_at).min().unwrap_or(u64::MAX);
        let before_cut = calls.iter().filter(|call| !call.is_void && call.record.called < cut);
        let lines = before_cut.map(|call| {
            let returned = call.record.returned.clone().filter(|(at, _)| *at <= cut);
            Line::Did(OperationRecord { returned, ..call.record.clone() })
        });
        let tree = Line::Tree { tree: 0, roots: self.roots.to_vec() };
        let checked = History::new(lines.chain([tree])).check(SEARCH_LIMIT);
        match checked.gave_up.is_empty() {
            true => os::count("checked calls on names", checked.operations as u64),
            false => os::count("histories too long to check", 1),
        }
        checked.violations.first().map_or(Ok(()), |why| {
            Err(format!("the history below {:?} is not linearizable. {why}", self.roots))
        })
    }
}
