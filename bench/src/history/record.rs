//! Records calls and answers of all clients, and the inodes that they have seen.

use super::rng::Rng;
use super::{CallResult, Counts};
use ebb_history::history::{Answer, Kind, Line, Operation, OperationRecord, Seen};
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// Number of inodes of each kind that are remembered for each tree. The newest are kept.
const KNOWN_INODES_MAX: usize = 6;

/// The client that made a call.
#[derive(Clone, Copy)]
pub(super) struct ClientName<'a> {
    /// The kind of client, for the counters.
    pub(super) kind: &'a str,
    /// The client's name in the history.
    pub(super) label: &'a str,
}

/// The record of all clients.
pub(super) struct Recorder {
    roots: Vec<[u64; 2]>,
    began: Instant,
    ends: Instant,
    state: Mutex<RecorderState>,
}

#[derive(Default)]
struct RecorderState {
    lines: Vec<Line>,
    counts: Counts,
    /// Inodes that answers have shown, for each tree: files, directories.
    known_inodes: Vec<[VecDeque<u64>; 2]>,
    /// Directories that one client is filling. Others only read there.
    filling: Vec<(usize, u64)>,
}

fn at(kind: Kind) -> usize {
    match kind {
        Kind::File => 0,
        Kind::Directory => 1,
    }
}

impl Recorder {
    pub(super) fn new(roots: Vec<[u64; 2]>, ends: Instant) -> Self {
        let known_inodes = roots.iter().map(|_| Default::default()).collect();
        let lines = roots
            .iter()
            .enumerate()
            .map(|(tree, roots)| Line::Tree { tree: tree as u32, roots: roots.to_vec() });
        let state =
            RecorderState { lines: lines.collect(), known_inodes, ..RecorderState::default() };
        Self { roots, began: Instant::now(), ends, state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, RecorderState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Nanoseconds since the history began.
    pub(super) fn now(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }

    pub(super) fn is_over(&self) -> bool {
        Instant::now() >= self.ends
    }

    pub(super) fn trees(&self) -> usize {
        self.roots.len()
    }

    pub(super) fn roots(&self, tree: usize) -> [u64; 2] {
        self.roots[tree]
    }

    /// An inode of a tree that an answer has shown.
    pub(super) fn any(&self, rng: &mut Rng, tree: usize, kind: Kind) -> Option<u64> {
        let state = self.state();
        let known_inodes = &state.known_inodes[tree][at(kind)];
        (!known_inodes.is_empty()).then(|| known_inodes[rng.below(known_inodes.len())])
    }

    /// Notes that a client begins to fill a new directory.
    pub(super) fn fills(&self, tree: usize, dir: u64) {
        self.state().filling.push((tree, dir));
    }

    /// Notes that the directory is filled. From now on all clients use it.
    pub(super) fn filled(&self, tree: usize, dir: u64) {
        let mut state = self.state();
        state.filling.retain(|f| *f != (tree, dir));
        let seen = Seen { inode: dir, kind: Kind::Directory, size: 0, links: 2 };
        state.remember(tree, &Answer::Seen(seen));
    }

    /// A directory that a client is filling.
    pub(super) fn any_filling(&self, rng: &mut Rng) -> Option<(usize, u64)> {
        let filling = &self.state().filling;
        (!filling.is_empty()).then(|| filling[rng.below(filling.len())])
    }

    /// Records a finished operation.
    pub(super) fn record(
        &self,
        client: ClientName<'_>,
        tree: usize,
        called: u64,
        operation: Operation,
        result: CallResult,
    ) {
        self.record_maybe_private(client, tree, called, operation, result, false);
    }

    /// Like [`Self::record`]. With `is_private`, the answer's inode numbers are not passed on to
    /// other clients. If a client has answered its own create, others can find the file by its
    /// name, but its inode number may not work for them yet.
    pub(super) fn record_maybe_private(
        &self,
        client: ClientName<'_>,
        tree: usize,
        called: u64,
        operation: Operation,
        result: CallResult,
        is_private: bool,
    ) {
        let ClientName { kind, label: client } = client;
        // Take the time before other clients can use the answer.
        let now = self.now();
        let mut state = self.state();
        let counts = &mut state.counts;
        let returned = match result {
            CallResult::Answer(answer) => {
                *counts.answered.entry(kind.to_owned()).or_default() += 1;
                // Readers wait long on purpose.
                if kind != super::reader::KIND {
                    counts.longest_ms = counts.longest_ms.max((now - called) / 1_000_000);
                }
                if !is_private {
                    state.remember(tree, &answer);
                }
                Some((now, answer))
            }
            CallResult::Refused => return,
            CallResult::Unclear(why) => {
                *counts.unclear.entry(why).or_default() += 1;
                let reads = matches!(
                    operation,
                    Operation::Lookup { .. } | Operation::Stat { .. } | Operation::List { .. }
                );
                if reads {
                    return;
                }
                None
            }
        };
        let (tree, client) = (tree as u32, client.to_owned());
        state.lines.push(Line::Did(OperationRecord { tree, client, called, operation, returned }));
    }

    pub(super) fn count(&self, count: impl FnOnce(&mut Counts)) {
        count(&mut self.state().counts);
    }

    pub(super) fn finish(&self) -> (Vec<Line>, Counts) {
        let state = std::mem::take(&mut *self.state());
        (state.lines, state.counts)
    }
}

impl RecorderState {
    fn remember(&mut self, tree: usize, answer: &Answer) {
        let filling = &self.filling;
        let mut remember = |s: &Seen| {
            if filling.contains(&(tree, s.inode)) {
                return;
            }
            let known_inodes = &mut self.known_inodes[tree][at(s.kind)];
            if !known_inodes.contains(&s.inode) {
                known_inodes.push_back(s.inode);
                if known_inodes.len() > KNOWN_INODES_MAX {
                    known_inodes.pop_front();
                }
            }
        };
        match answer {
            Answer::Seen(s) | Answer::Opened { seen: s, .. } => remember(s),
            Answer::Names(all) => all.iter().for_each(|(_, s)| remember(s)),
            Answer::Done | Answer::Failed(_) | Answer::Odd(_) => {}
        }
    }
}
