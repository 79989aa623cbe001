//! The mutations of a placement group that the primary has not answered yet, in order (R42).
//!
//! A placement group's mutations become durable in order, so one sequence number says what is
//! durable on this core. Each event checks only the mutations that it may have completed: an ack
//! checks a range of numbers, and a copied chunk checks the mutations of that chunk.

use crate::core::pending::Waiter;
use ebb_dataplane_protocol::{ChunkIndex, InodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// The data that a mutation changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Touches {
    Nothing,
    Chunk(InodeId, ChunkIndex),
    /// The mutation is the result of a flush, which affects the whole inode.
    Scope(InodeId),
    /// All mutations from before this primary term. The other members may lack any of them until
    /// they are copied.
    Everything,
}

impl Touches {
    /// Returns the inode and chunk by which the mutation is looked up when their copy to a member
    /// completes.
    fn index_key(self) -> Option<(InodeId, Option<ChunkIndex>)> {
        match self {
            Self::Nothing | Self::Everything => None,
            Self::Chunk(inode, chunk) => Some((inode, Some(chunk))),
            Self::Scope(inode) => Some((inode, None)),
        }
    }
}

#[derive(Debug)]
struct OpenMutation {
    touches: Touches,
    waiters: Vec<Waiter>,
}

/// The mutations that may have become fully replicated through an ack or a copy, and so must be
/// checked.
#[derive(Clone, Debug)]
pub(super) enum Candidates {
    All,
    Numbers(RangeInclusive<u64>),
    Chunk(InodeId, ChunkIndex),
    /// All mutations of this inode, in any chunk.
    Scope(InodeId),
}

/// Numbers the mutations of one placement group in one primary term, and tracks those that are not
/// fully replicated yet.
#[derive(Debug)]
pub(super) struct Ops {
    next_number: u64,
    /// All mutations up to this sequence number are durable on this core.
    durable_up_to: u64,
    open_mutations: BTreeMap<u64, OpenMutation>,
    /// The (inode, chunk, sequence number) of each mutation that is not fully replicated yet, to
    /// find such mutations by their data.
    numbers_by_chunk: BTreeSet<(InodeId, Option<ChunkIndex>, u64)>,
}

impl Ops {
    /// Creates the table for a new primary term. Its one entry, number 0, stands for all mutations
    /// from before the term.
    pub(super) fn new() -> Self {
        let before = OpenMutation { touches: Touches::Everything, waiters: Vec::new() };
        Self {
            next_number: 1,
            durable_up_to: 0,
            open_mutations: BTreeMap::from([(0, before)]),
            numbers_by_chunk: BTreeSet::new(),
        }
    }

    /// Number of the next mutation.
    pub(super) fn next(&self) -> u64 {
        self.next_number
    }

    /// Adds a mutation and returns its number.
    pub(super) fn push(&mut self, touches: Touches) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        self.open_mutations.insert(number, OpenMutation { touches, waiters: Vec::new() });
        if let Some((inode, chunk)) = touches.index_key() {
            self.numbers_by_chunk.insert((inode, chunk, number));
        }
        number
    }

    /// Records that mutation `number`, and so every earlier mutation, is durable on this core.
    pub(super) fn mark_durable(&mut self, number: u64) {
        self.durable_up_to = self.durable_up_to.max(number);
    }

    pub(super) fn is_open(&self, number: u64) -> bool {
        self.open_mutations.contains_key(&number)
    }

    /// Returns the highest sequence number up to `barrier` whose mutation is not fully replicated
    /// yet.
    pub(super) fn open_below(&self, barrier: u64) -> Option<u64> {
        self.open_mutations.range(..=barrier).next_back().map(|(number, _)| *number)
    }

    /// Returns the sequence number of a chunk's newest write that is durable on this core but not
    /// fully replicated yet.
    pub(super) fn newest_open_write(&self, inode: InodeId, chunk: ChunkIndex) -> Option<u64> {
        let all = (inode, Some(chunk), 0)..=(inode, Some(chunk), self.durable_up_to);
        self.numbers_by_chunk.range(all).next_back().map(|at| at.2)
    }

    /// Makes `waiters` wait until mutation `number` is fully replicated. Returns them as the error
    /// if it already is.
    pub(super) fn wait(&mut self, number: u64, waiters: Vec<Waiter>) -> Result<(), Vec<Waiter>> {
        match self.open_mutations.get_mut(&number) {
            Some(op) => {
                op.waiters.extend(waiters);
                Ok(())
            }
            None => Err(waiters),
        }
    }

    pub(super) fn is_waited_for(&self, number: u64) -> bool {
        self.open_mutations.get(&number).is_some_and(|op| !op.waiters.is_empty())
    }

    /// Removes and returns the tasks that wait for mutations from before this primary term and for
    /// which `takes` returns true.
    pub(super) fn take_pre_term_waiters(&mut self, takes: impl Fn(&Waiter) -> bool) -> Vec<Waiter> {
        let Some(op) = self.open_mutations.get_mut(&0) else { return Vec::new() };
        let (early, rest) = std::mem::take(&mut op.waiters).into_iter().partition(takes);
        op.waiters = rest;
        early
    }

    /// Removes and returns all waiting tasks. The mutations themselves stay in the table.
    pub(super) fn take_waiters(&mut self) -> Vec<Waiter> {
        self.open_mutations.values_mut().flat_map(|op| std::mem::take(&mut op.waiters)).collect()
    }

    /// Removes the mutations in `candidates` that are durable on this core and that, according to
    /// `everywhere`, all required members have. Returns their waiters, oldest first.
    pub(super) fn settle(
        &mut self,
        candidates: &Candidates,
        everywhere: impl Fn(u64, Touches) -> bool,
    ) -> Vec<Waiter> {
        let durable = self.durable_up_to;
        let of = |from, to| self.numbers_by_chunk.range(from..=to).map(|at: &(_, _, u64)| at.2);
        let mut may: Vec<u64> = match candidates {
            Candidates::All => self.open_mutations.range(..=durable).map(|op| *op.0).collect(),
            Candidates::Numbers(r) if r.is_empty() => Vec::new(),
            Candidates::Numbers(r) => {
                self.open_mutations.range(r.clone()).map(|op| *op.0).collect()
            }
            Candidates::Chunk(inode, chunk) => {
                of((*inode, Some(*chunk), 0), (*inode, Some(*chunk), durable)).collect()
            }
            Candidates::Scope(inode) => {
                let last = ChunkIndex(u32::MAX);
                of((*inode, None, 0), (*inode, Some(last), u64::MAX)).collect()
            }
        };
        may.retain(|number| *number <= durable);
        may.sort_unstable();
        let mut waiters = Vec::new();
        for number in may {
            let Some(op) = self.open_mutations.get(&number) else { continue };
            let touches = op.touches;
            if !everywhere(number, touches) {
                continue;
            }
            if let Some((inode, chunk)) = touches.index_key() {
                self.numbers_by_chunk.remove(&(inode, chunk, number));
            }
            waiters
                .extend(self.open_mutations.remove(&number).into_iter().flat_map(|op| op.waiters));
        }
        waiters
    }

    /// Returns all waiting tasks when the primary term ends. They must not be answered with
    /// success, because members may lack their mutations.
    pub(super) fn into_waiters(self) -> impl Iterator<Item = Waiter> {
        self.open_mutations.into_values().flat_map(|op| op.waiters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: InodeId = InodeId(7);
    const CHUNK: ChunkIndex = ChunkIndex(3);

    fn read(id: u64) -> Vec<Waiter> {
        vec![Waiter::Read(id)]
    }
    fn ids(waiters: &[Waiter]) -> Vec<u64> {
        let id = |w: &Waiter| if let Waiter::Read(id) = w { *id } else { 0 };
        waiters.iter().map(id).collect()
    }
    fn all(_: u64, _: Touches) -> bool {
        true
    }

    #[test]
    fn nothing_settles_before_it_is_durable_here() {
        let mut ops = Ops::new();
        let (a, b) = (ops.push(Touches::Chunk(A, CHUNK)), ops.push(Touches::Nothing));
        assert!(ops.wait(a, read(1)).is_ok() && ops.wait(b, read(2)).is_ok());
        assert!(ops.settle(&Candidates::Numbers(a..=b), all).is_empty());
        assert_eq!(ops.newest_open_write(A, CHUNK), None, "readers see only durable writes");
        ops.mark_durable(a);
        assert_eq!(ops.newest_open_write(A, CHUNK), Some(a));
        assert_eq!(ids(&ops.settle(&Candidates::Numbers(a..=b), all)), [1]);
        ops.mark_durable(b);
        assert_eq!(ids(&ops.settle(&Candidates::All, all)), [2]);
        assert_eq!((ops.open_below(b), ops.newest_open_write(A, CHUNK)), (None, None));
        assert!(ops.wait(a, read(3)).is_err(), "it was settled before");
    }

    #[test]
    fn a_copy_settles_only_the_mutations_that_it_holds() {
        let mut ops = Ops::new();
        let other = ChunkIndex(u32::MAX);
        let numbers = [
            ops.push(Touches::Chunk(A, CHUNK)),
            ops.push(Touches::Chunk(A, other)),
            ops.push(Touches::Chunk(InodeId(8), CHUNK)),
            ops.push(Touches::Scope(A)),
            ops.push(Touches::Chunk(A, CHUNK)),
        ];
        ops.mark_durable(numbers[4]);
        for n in numbers {
            assert!(ops.wait(n, read(n)).is_ok());
        }
        // A copy of the chunk that was made before its second write.
        let held = |n: u64, _: Touches| n < numbers[4];
        assert_eq!(ids(&ops.settle(&Candidates::Chunk(A, CHUNK), held)), [numbers[0]]);
        assert_eq!(ops.newest_open_write(A, CHUNK), Some(numbers[4]));
        let settled = ops.settle(&Candidates::Scope(A), all);
        assert_eq!(ids(&settled), [numbers[1], numbers[3], numbers[4]]);
        assert_eq!(ops.open_below(u64::MAX), Some(numbers[2]), "another inode's");
        assert!(ops.is_open(0), "the copy settles nothing from before the lead");
    }
}
