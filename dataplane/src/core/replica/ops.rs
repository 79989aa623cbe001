//! A primary's ordered table of a placement group's mutations that are not fully replicated yet.
//! Replies wait for these mutations (R42).
//!
//! A placement group's mutations become durable in order, so one sequence number says which are
//! durable on this core. After an ack, the primary doesn't scan the whole table. A backup's ack of
//! a mutation checks only a range of sequence numbers. Its ack of a backfilled chunk checks only
//! the mutations of that chunk.

use crate::core::pending::DurabilityWaiter;
use ebb_dataplane_protocol::{ChunkIndex, InodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// The data that a mutation changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MutationTarget {
    Nothing,
    Chunk(InodeId, ChunkIndex),
    /// The mutation affects all chunks of this inode. The mutation that marks a file's data as
    /// clean after its upload to S3 (`FlushDone`) is of this kind.
    Scope(InodeId),
    /// All data that the placement group had before this core began to replicate it in the current
    /// primary term. A backup may lack any of that data until the backup is backfilled. So the data
    /// is tracked as if it were one unreplicated mutation, with sequence number 0.
    Everything,
}

impl MutationTarget {
    /// Returns the inode that the mutation changes, and the chunk if it changes only one. The
    /// primary indexes its unreplicated mutations by this pair. When a backup acks the backfill of
    /// an inode or chunk, the index tells which mutations that backup now has.
    pub(super) fn inode_and_chunk(self) -> Option<(InodeId, Option<ChunkIndex>)> {
        match self {
            Self::Nothing | Self::Everything => None,
            Self::Chunk(inode, chunk) => Some((inode, Some(chunk))),
            Self::Scope(inode) => Some((inode, None)),
        }
    }
}

#[derive(Debug)]
struct UnreplicatedMutation {
    target: MutationTarget,
    waiters: Vec<DurabilityWaiter>,
}

/// Says which mutations the primary checks again after an event, such as a backup's ack. Only these
/// mutations can have become fully replicated, so that the requests that wait for them can be
/// answered.
#[derive(Clone, Debug)]
pub(super) enum MutationsToRecheck {
    All,
    Numbers(RangeInclusive<u64>),
    Chunk(InodeId, ChunkIndex),
    /// Check whether any mutation of this inode, in any chunk, is fully replicated now. Used after
    /// a backup has acked the backfill of the whole inode.
    Scope(InodeId),
}

/// Numbers the mutations of one placement group in one primary term, and tracks those that are not
/// fully replicated yet.
#[derive(Debug)]
pub(super) struct UnreplicatedMutationTable {
    next_mutation_sequence: u64,
    /// All mutations up to this sequence number are durable on this core.
    last_locally_durable_sequence: u64,
    mutations_by_sequence: BTreeMap<u64, UnreplicatedMutation>,
    /// An index of `mutations_by_sequence` by (inode, chunk, sequence number), to find the
    /// mutations of one file or chunk. The chunk is `None` for a mutation of the whole inode.
    chunk_to_mutation_index: BTreeSet<(InodeId, Option<ChunkIndex>, u64)>,
}

impl UnreplicatedMutationTable {
    /// Creates the table when this core becomes the primary of a placement group with backups, or
    /// when its group gets the first backup. The table starts with one entry, sequence number 0.
    /// That entry stands for all of the group's earlier mutations, which a backup may still lack.
    pub(super) fn new() -> Self {
        let before =
            UnreplicatedMutation { target: MutationTarget::Everything, waiters: Vec::new() };
        Self {
            next_mutation_sequence: 1,
            last_locally_durable_sequence: 0,
            mutations_by_sequence: BTreeMap::from([(0, before)]),
            chunk_to_mutation_index: BTreeSet::new(),
        }
    }

    /// Number of the next mutation.
    pub(super) fn next_mutation_sequence(&self) -> u64 {
        self.next_mutation_sequence
    }

    /// Gives a new mutation the placement group's next sequence number, and tracks it as not fully
    /// replicated. Returns that number.
    pub(super) fn add_mutation(&mut self, target: MutationTarget) -> u64 {
        let sequence = self.next_mutation_sequence;
        self.next_mutation_sequence += 1;
        self.mutations_by_sequence
            .insert(sequence, UnreplicatedMutation { target, waiters: Vec::new() });
        if let Some((inode, chunk)) = target.inode_and_chunk() {
            self.chunk_to_mutation_index.insert((inode, chunk, sequence));
        }
        sequence
    }

    /// Records that the mutation numbered `sequence`, and so every earlier mutation, is durable on
    /// the primary's own device.
    pub(super) fn mark_locally_durable(&mut self, sequence: u64) {
        self.last_locally_durable_sequence = self.last_locally_durable_sequence.max(sequence);
    }

    pub(super) fn contains_mutation(&self, sequence: u64) -> bool {
        self.mutations_by_sequence.contains_key(&sequence)
    }

    /// Returns the highest sequence number, up to `sequence_max`, whose mutation is not fully
    /// replicated yet.
    pub(super) fn newest_sequence_up_to(&self, sequence_max: u64) -> Option<u64> {
        self.mutations_by_sequence.range(..=sequence_max).next_back().map(|(sequence, _)| *sequence)
    }

    /// Returns the sequence number of a chunk's newest write that is durable on the primary's own
    /// device but not fully replicated yet.
    pub(super) fn last_durable_write_in_chunk(
        &self,
        inode: InodeId,
        chunk: ChunkIndex,
    ) -> Option<u64> {
        let all =
            (inode, Some(chunk), 0)..=(inode, Some(chunk), self.last_locally_durable_sequence);
        self.chunk_to_mutation_index.range(all).next_back().map(|at| at.2)
    }

    /// Makes `waiters` wait until the mutation numbered `sequence` is fully replicated. If it
    /// already is, returns `waiters` as the error.
    pub(super) fn add_waiters_for_mutation(
        &mut self,
        sequence: u64,
        waiters: Vec<DurabilityWaiter>,
    ) -> Result<(), Vec<DurabilityWaiter>> {
        match self.mutations_by_sequence.get_mut(&sequence) {
            Some(op) => {
                op.waiters.extend(waiters);
                Ok(())
            }
            None => Err(waiters),
        }
    }

    pub(super) fn has_waiters_for_mutation(&self, sequence: u64) -> bool {
        self.mutations_by_sequence.get(&sequence).is_some_and(|op| !op.waiters.is_empty())
    }

    /// Removes and returns the requests that wait for the backups to get the placement group's old
    /// data, and for which `predicate` is true. The other requests keep waiting. Old data is what
    /// was written before this core became the primary; it is tracked as sequence number 0.
    pub(super) fn take_waiters_for_earlier_terms(
        &mut self,
        predicate: impl Fn(&DurabilityWaiter) -> bool,
    ) -> Vec<DurabilityWaiter> {
        let Some(op) = self.mutations_by_sequence.get_mut(&0) else { return Vec::new() };
        let (early, rest) = std::mem::take(&mut op.waiters).into_iter().partition(predicate);
        op.waiters = rest;
        early
    }

    /// Removes and returns all requests that wait for the backups' acks of any mutation. The
    /// mutations themselves are still tracked as not fully replicated.
    pub(super) fn take_all_waiters(&mut self) -> Vec<DurabilityWaiter> {
        self.mutations_by_sequence
            .values_mut()
            .flat_map(|op| std::mem::take(&mut op.waiters))
            .collect()
    }

    /// Removes those mutations in `candidates` that are now fully replicated, and returns the
    /// requests that waited for them, oldest first. A mutation is fully replicated if it is durable
    /// on this core and `everywhere` returns true for it. The closure `everywhere` says whether all
    /// required backups have a mutation.
    pub(super) fn remove_fully_replicated(
        &mut self,
        candidates: &MutationsToRecheck,
        everywhere: impl Fn(u64, MutationTarget) -> bool,
    ) -> Vec<DurabilityWaiter> {
        let durable = self.last_locally_durable_sequence;
        let of =
            |from, to| self.chunk_to_mutation_index.range(from..=to).map(|at: &(_, _, u64)| at.2);
        let mut may: Vec<u64> = match candidates {
            MutationsToRecheck::All => {
                self.mutations_by_sequence.range(..=durable).map(|op| *op.0).collect()
            }
            MutationsToRecheck::Numbers(r) if r.is_empty() => Vec::new(),
            MutationsToRecheck::Numbers(r) => {
                self.mutations_by_sequence.range(r.clone()).map(|op| *op.0).collect()
            }
            MutationsToRecheck::Chunk(inode, chunk) => {
                of((*inode, Some(*chunk), 0), (*inode, Some(*chunk), durable)).collect()
            }
            MutationsToRecheck::Scope(inode) => {
                let last = ChunkIndex(u32::MAX);
                of((*inode, None, 0), (*inode, Some(last), u64::MAX)).collect()
            }
        };
        may.retain(|sequence| *sequence <= durable);
        may.sort_unstable();
        let mut waiters = Vec::new();
        for sequence in may {
            let Some(op) = self.mutations_by_sequence.get(&sequence) else { continue };
            let target = op.target;
            if !everywhere(sequence, target) {
                continue;
            }
            if let Some((inode, chunk)) = target.inode_and_chunk() {
                self.chunk_to_mutation_index.remove(&(inode, chunk, sequence));
            }
            waiters.extend(
                self.mutations_by_sequence.remove(&sequence).into_iter().flat_map(|op| op.waiters),
            );
        }
        waiters
    }

    /// Returns all waiting requests when this data node stops being the placement group's primary.
    /// The requests must not succeed, because the backups may lack the mutations that the requests
    /// waited for.
    pub(super) fn into_waiters(self) -> impl Iterator<Item = DurabilityWaiter> {
        self.mutations_by_sequence.into_values().flat_map(|op| op.waiters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: InodeId = InodeId(7);
    const CHUNK: ChunkIndex = ChunkIndex(3);

    fn read(id: u64) -> Vec<DurabilityWaiter> {
        vec![DurabilityWaiter::Read(id)]
    }
    fn ids(waiters: &[DurabilityWaiter]) -> Vec<u64> {
        let id = |w: &DurabilityWaiter| if let DurabilityWaiter::Read(id) = w { *id } else { 0 };
        waiters.iter().map(id).collect()
    }
    fn all(_: u64, _: MutationTarget) -> bool {
        true
    }

    #[test]
    fn nothing_settles_before_it_is_durable_here() {
        let mut ops = UnreplicatedMutationTable::new();
        let (a, b) = (
            ops.add_mutation(MutationTarget::Chunk(A, CHUNK)),
            ops.add_mutation(MutationTarget::Nothing),
        );
        assert!(
            ops.add_waiters_for_mutation(a, read(1)).is_ok()
                && ops.add_waiters_for_mutation(b, read(2)).is_ok()
        );
        assert!(ops.remove_fully_replicated(&MutationsToRecheck::Numbers(a..=b), all).is_empty());
        assert_eq!(
            ops.last_durable_write_in_chunk(A, CHUNK),
            None,
            "readers see only durable writes"
        );
        ops.mark_locally_durable(a);
        assert_eq!(ops.last_durable_write_in_chunk(A, CHUNK), Some(a));
        assert_eq!(
            ids(&ops.remove_fully_replicated(&MutationsToRecheck::Numbers(a..=b), all)),
            [1]
        );
        ops.mark_locally_durable(b);
        assert_eq!(ids(&ops.remove_fully_replicated(&MutationsToRecheck::All, all)), [2]);
        assert_eq!(
            (ops.newest_sequence_up_to(b), ops.last_durable_write_in_chunk(A, CHUNK)),
            (None, None)
        );
        assert!(ops.add_waiters_for_mutation(a, read(3)).is_err(), "it was settled before");
    }

    #[test]
    fn a_copy_settles_only_the_mutations_that_it_holds() {
        let mut ops = UnreplicatedMutationTable::new();
        let other = ChunkIndex(u32::MAX);
        let numbers = [
            ops.add_mutation(MutationTarget::Chunk(A, CHUNK)),
            ops.add_mutation(MutationTarget::Chunk(A, other)),
            ops.add_mutation(MutationTarget::Chunk(InodeId(8), CHUNK)),
            ops.add_mutation(MutationTarget::Scope(A)),
            ops.add_mutation(MutationTarget::Chunk(A, CHUNK)),
        ];
        ops.mark_locally_durable(numbers[4]);
        for n in numbers {
            assert!(ops.add_waiters_for_mutation(n, read(n)).is_ok());
        }
        // A copy of the chunk that was made before its second write.
        let held = |n: u64, _: MutationTarget| n < numbers[4];
        assert_eq!(
            ids(&ops.remove_fully_replicated(&MutationsToRecheck::Chunk(A, CHUNK), held)),
            [numbers[0]]
        );
        assert_eq!(ops.last_durable_write_in_chunk(A, CHUNK), Some(numbers[4]));
        let settled = ops.remove_fully_replicated(&MutationsToRecheck::Scope(A), all);
        assert_eq!(ids(&settled), [numbers[1], numbers[3], numbers[4]]);
        assert_eq!(ops.newest_sequence_up_to(u64::MAX), Some(numbers[2]), "another inode's");
        assert!(ops.contains_mutation(0), "the copy settles nothing from before the lead");
    }
}
