//! Allocates the sequence numbers that make a session's requests exactly-once, and tracks the
//! lowest number without a reply (I7).

use crate::journal::file::{Journal, JournalRecordGuard};
use crate::journal::saved::{ClientJournalRecord, MutationPurpose};
use ebb_dataplane_protocol::Sequence;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Allocates sequence numbers. Clones are cheap, and share the numbers.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestSequenceAllocator {
    state: Arc<Mutex<RequestSequenceState>>,
}

#[derive(Debug, Default)]
struct RequestSequenceState {
    last_allocated_sequence: u64,
    unanswered_sequences: BTreeSet<u64>,
}

/// Marks the sequence number of a request as unanswered. Drop the ticket when the request has its
/// reply, or will never be sent again.
#[derive(Debug)]
pub(crate) struct UnansweredSequenceGuard {
    sequence: u64,
    allocator_state: Arc<Mutex<RequestSequenceState>>,
    journal_record: Option<JournalRecordGuard>,
}

fn lock(state: &Mutex<RequestSequenceState>) -> MutexGuard<'_, RequestSequenceState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns a number that is higher than any that earlier processes on this machine have used for
/// requests, calls or files: the µs since the machine booted. That works because no client uses
/// more than one number of a kind per µs.
pub fn first_id_from_boot_clock() -> u64 {
    let since = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME);
    since.map_or(0, |t| std::time::Duration::from(t).as_micros() as u64)
}

impl RequestSequenceAllocator {
    /// Creates an allocator whose first sequence number is `last_allocated + 1`.
    pub(crate) fn starting_after(last_allocated_sequence: u64) -> Self {
        Self {
            state: Arc::new(Mutex::new(RequestSequenceState {
                last_allocated_sequence,
                unanswered_sequences: BTreeSet::new(),
            })),
        }
    }

    /// Allocates the next sequence number, which counts as unanswered until the ticket is dropped.
    pub(crate) fn allocate(&self) -> UnansweredSequenceGuard {
        let mut s = lock(&self.state);
        s.last_allocated_sequence += 1;
        let sequence = s.last_allocated_sequence;
        s.unanswered_sequences.insert(sequence);
        UnansweredSequenceGuard {
            sequence,
            allocator_state: Arc::clone(&self.state),
            journal_record: None,
        }
    }

    /// Allocates the next sequence number, and records it with its `purpose` in the journal, if
    /// there is one.
    pub(crate) fn allocate_journaled(
        &self,
        purpose: MutationPurpose,
        journal: Option<&Arc<Journal>>,
    ) -> UnansweredSequenceGuard {
        let mut guard = self.allocate();
        guard.journal_record = journal.map(|j| {
            j.add_record(&ClientJournalRecord::RequestSequence(guard.sequence(), purpose))
        });
        guard
    }

    /// Marks a sequence number of the mount's previous server process as unanswered, and returns
    /// its ticket. Call this before this process sends its first request.
    pub(crate) fn restore_unanswered(
        &self,
        sequence: Sequence,
        journal_record: Option<JournalRecordGuard>,
    ) -> UnansweredSequenceGuard {
        lock(&self.state).unanswered_sequences.insert(sequence.0);
        UnansweredSequenceGuard {
            sequence: sequence.0,
            allocator_state: Arc::clone(&self.state),
            journal_record,
        }
    }

    /// The lowest sequence number without a reply. Servers may forget their replies to all lower
    /// numbers.
    pub(crate) fn lowest_unanswered_sequence(&self) -> Sequence {
        let s = lock(&self.state);
        Sequence(s.unanswered_sequences.first().copied().unwrap_or(s.last_allocated_sequence + 1))
    }
}

impl UnansweredSequenceGuard {
    /// The ticket's sequence number.
    pub(crate) fn sequence(&self) -> Sequence {
        Sequence(self.sequence)
    }
}

impl Drop for UnansweredSequenceGuard {
    fn drop(&mut self) {
        // The journal record is erased before the sequence number counts as answered. As long as
        // the next server process could find the record, the metadata plane must keep the reply.
        self.journal_record = None;
        lock(&self.allocator_state).unanswered_sequences.remove(&self.sequence);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_never_passes_an_unanswered_request() {
        let s = RequestSequenceAllocator::default();
        assert_eq!(s.lowest_unanswered_sequence(), Sequence(1));
        let (a, b, c) = (s.allocate(), s.allocate(), s.allocate());
        assert_eq!((a.sequence().0, b.sequence().0, c.sequence().0), (1, 2, 3));
        drop(b);
        assert_eq!(s.lowest_unanswered_sequence(), Sequence(1));
        drop(a);
        assert_eq!(s.lowest_unanswered_sequence(), Sequence(3));
        drop(c);
        assert_eq!(s.lowest_unanswered_sequence(), Sequence(4));
        assert_eq!(s.allocate().sequence(), Sequence(4));
    }
}
