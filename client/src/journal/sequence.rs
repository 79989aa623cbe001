//! Allocates the sequence numbers that make a session's requests exactly-once, and tracks the
//! lowest number without a reply (I7).

use crate::journal::file::{Journal, JournalRecordGuard};
use crate::journal::saved::{ClientJournalRecord, MutationOrigin};
use ebb_dataplane_protocol::Sequence;
use ebb_rpc::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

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

/// Marks the sequence number of a request as unanswered. Drop the guard when the request has its
/// reply, or will never be sent again.
#[derive(Debug)]
pub(crate) struct UnansweredRequestGuard {
    request_sequence: u64,
    allocator_state: Arc<Mutex<RequestSequenceState>>,
    journal_record: Option<JournalRecordGuard>,
}

/// Returns the µs since the machine booted, as the starting value for a counter of requests, calls
/// or files. No counter of a client advances faster than once per µs. So the value is higher than
/// any id that an earlier process on this machine has used.
pub fn first_unused_id_since_boot() -> u64 {
    let since = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME);
    since.map_or(0, |t| std::time::Duration::from(t).as_micros() as u64)
}

impl RequestSequenceAllocator {
    /// Creates an allocator whose first sequence number is `last_allocated_sequence + 1`.
    pub(crate) fn starting_after(last_allocated_sequence: u64) -> Self {
        let state = RequestSequenceState { last_allocated_sequence, ..Default::default() };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Allocates the next request sequence number. The number counts as unanswered until the
    /// returned guard is dropped.
    pub(crate) fn allocate(&self) -> UnansweredRequestGuard {
        let mut s = self.state.lock();
        s.last_allocated_sequence += 1;
        let request_sequence = s.last_allocated_sequence;
        s.unanswered_sequences.insert(request_sequence);
        UnansweredRequestGuard {
            request_sequence,
            allocator_state: Arc::clone(&self.state),
            journal_record: None,
        }
    }

    /// Allocates the next request sequence number. If `journal` is given, records the number and
    /// its `purpose` there.
    pub(crate) fn allocate_and_record_in_journal(
        &self,
        purpose: MutationOrigin,
        journal: Option<&Arc<Journal>>,
    ) -> UnansweredRequestGuard {
        let mut guard = self.allocate();
        guard.journal_record = journal.map(|j| {
            j.add_record(&ClientJournalRecord::RequestSequence(guard.request_sequence(), purpose))
        });
        guard
    }

    /// Takes over a request sequence number from the mount's previous server process. The number
    /// counts as still awaiting a reply until the returned guard is dropped. Call this before this
    /// process sends its first request.
    pub(crate) fn restore_unanswered_request(
        &self,
        sequence: Sequence,
        journal_record: Option<JournalRecordGuard>,
    ) -> UnansweredRequestGuard {
        self.state.lock().unanswered_sequences.insert(sequence.0);
        UnansweredRequestGuard {
            request_sequence: sequence.0,
            allocator_state: Arc::clone(&self.state),
            journal_record,
        }
    }

    /// The lowest sequence number without a reply. Servers may forget their replies to all lower
    /// numbers.
    pub(crate) fn lowest_unanswered_sequence(&self) -> Sequence {
        let s = self.state.lock();
        Sequence(s.unanswered_sequences.first().copied().unwrap_or(s.last_allocated_sequence + 1))
    }
}

impl UnansweredRequestGuard {
    /// Returns the request sequence number that this guard marks as unanswered.
    pub(crate) fn request_sequence(&self) -> Sequence {
        Sequence(self.request_sequence)
    }
}

impl Drop for UnansweredRequestGuard {
    fn drop(&mut self) {
        // Erase the request's journal record before marking the request as answered. Once the
        // request counts as answered, the metadata plane may forget the reply. In the other order,
        // a crash in between would leave a record whose reply the next process needs but can't get.
        self.journal_record = None;
        self.allocator_state.lock().unanswered_sequences.remove(&self.request_sequence);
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
        assert_eq!(
            (a.request_sequence().0, b.request_sequence().0, c.request_sequence().0),
            (1, 2, 3)
        );
        drop(b);
        assert_eq!(s.lowest_unanswered_sequence(), Sequence(1));
        drop(a);
        assert_eq!(s.lowest_unanswered_sequence(), Sequence(3));
        drop(c);
        assert_eq!(s.lowest_unanswered_sequence(), Sequence(4));
        assert_eq!(s.allocate().request_sequence(), Sequence(4));
    }
}
