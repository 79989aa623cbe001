//! Allocates the sequence numbers that make a session's requests exactly-once, and tracks the
//! lowest number without a reply (I7).

use crate::journal::file::{Entry, Journal};
use crate::journal::saved::{Purpose, Record};
use ebb_dataplane_protocol::Sequence;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Allocates sequence numbers. Clones are cheap, and share the numbers.
#[derive(Clone, Debug, Default)]
pub(crate) struct SequenceAllocator {
    state: Arc<Mutex<SequenceState>>,
}

#[derive(Debug, Default)]
struct SequenceState {
    last_allocated: u64,
    unanswered_numbers: BTreeSet<u64>,
}

/// Marks the sequence number of a request as unanswered. Drop the ticket when the request has its
/// reply, or will never be sent again.
#[derive(Debug)]
pub(crate) struct Ticket {
    sequence: u64,
    state: Arc<Mutex<SequenceState>>,
    entry: Option<Entry>,
}

fn lock(state: &Mutex<SequenceState>) -> MutexGuard<'_, SequenceState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns a number that is higher than any that earlier processes on this machine have used for
/// requests, calls or files: the µs since the machine booted. That works because no client uses
/// more than one number of a kind per µs.
pub fn first_number() -> u64 {
    let since = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME);
    since.map_or(0, |t| std::time::Duration::from(t).as_micros() as u64)
}

impl SequenceAllocator {
    /// Creates an allocator whose first sequence number is `last_allocated + 1`.
    pub(crate) fn after(last_allocated: u64) -> Self {
        Self {
            state: Arc::new(Mutex::new(SequenceState {
                last_allocated,
                unanswered_numbers: BTreeSet::new(),
            })),
        }
    }

    /// Allocates the next sequence number, which counts as unanswered until the ticket is dropped.
    pub(crate) fn begin(&self) -> Ticket {
        let mut s = lock(&self.state);
        s.last_allocated += 1;
        let sequence = s.last_allocated;
        s.unanswered_numbers.insert(sequence);
        Ticket { sequence, state: Arc::clone(&self.state), entry: None }
    }

    /// Allocates the next sequence number, and records it with its `purpose` in the journal, if
    /// there is one.
    pub(crate) fn begin_for(&self, purpose: Purpose, journal: Option<&Arc<Journal>>) -> Ticket {
        let mut ticket = self.begin();
        ticket.entry = journal.map(|j| j.add(&Record::Ticket(ticket.sequence(), purpose)));
        ticket
    }

    /// Marks a sequence number of the mount's previous server process as unanswered, and returns
    /// its ticket. Call this before this process sends its first request.
    pub(crate) fn inherit(&self, sequence: Sequence, entry: Option<Entry>) -> Ticket {
        lock(&self.state).unanswered_numbers.insert(sequence.0);
        Ticket { sequence: sequence.0, state: Arc::clone(&self.state), entry }
    }

    /// The lowest sequence number without a reply. Servers may forget their replies to all lower
    /// numbers.
    pub(crate) fn answered_below(&self) -> Sequence {
        let s = lock(&self.state);
        Sequence(s.unanswered_numbers.first().copied().unwrap_or(s.last_allocated + 1))
    }
}

impl Ticket {
    /// The ticket's sequence number.
    pub(crate) fn sequence(&self) -> Sequence {
        Sequence(self.sequence)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        // The journal record is erased before the sequence number counts as answered. As long as
        // the next server process could find the record, the metadata plane must keep the reply.
        self.entry = None;
        lock(&self.state).unanswered_numbers.remove(&self.sequence);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_never_passes_an_unanswered_request() {
        let s = SequenceAllocator::default();
        assert_eq!(s.answered_below(), Sequence(1));
        let (a, b, c) = (s.begin(), s.begin(), s.begin());
        assert_eq!((a.sequence().0, b.sequence().0, c.sequence().0), (1, 2, 3));
        drop(b);
        assert_eq!(s.answered_below(), Sequence(1));
        drop(a);
        assert_eq!(s.answered_below(), Sequence(3));
        drop(c);
        assert_eq!(s.answered_below(), Sequence(4));
        assert_eq!(s.begin().sequence(), Sequence(4));
    }
}
