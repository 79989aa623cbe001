//! The batches that the metadata plane doesn't have yet. They leave in order, one at a time.

use ebb_dataplane_protocol::SessionId;
use ebb_metaplane_protocol::batch::{Batch, CHANGES_MAX, Change, Wanted};
use std::collections::VecDeque;

/// When the queue has this many batches, including the one in flight, new changes wait.
const BATCHES_MAX: usize = 3;

/// The queue of batches.
#[derive(Debug)]
pub struct Queue {
    waiting: VecDeque<Batch>,
    /// Size of the last waiting batch, counted as if no changes had been merged.
    bytes: usize,
    bytes_max: usize,
    /// The numbers of the last batch that was begun, taken and ended.
    begun: u64,
    taken: u64,
    ended: u64,
}

impl Queue {
    /// An empty queue, whose batches have numbers above `last` and at most `bytes_max`.
    pub fn new(last: u64, bytes_max: usize) -> Self {
        let waiting = VecDeque::new();
        Self { waiting, bytes: 0, bytes_max, begun: last, taken: last, ended: last }
    }

    /// Returns the batch to which `bytes` more bytes are added. Begins a new batch if necessary.
    fn open(&mut self, session: SessionId, shard: u8, bytes: usize) -> &mut Batch {
        let fits = self.waiting.back().is_some_and(|batch| {
            (batch.session, batch.shard) == (session, shard)
                && batch.wanted.dirs.is_empty()
                && batch.changes.len() < CHANGES_MAX
                && self.bytes + bytes <= self.bytes_max
        });
        if !fits {
            (self.begun, self.bytes) = (self.begun + 1, 0);
            let batch = Batch { session, shard, number: self.begun, ..Batch::default() };
            self.waiting.push_back(batch);
        }
        self.bytes += bytes;
        self.waiting.back_mut().expect("a batch waits")
    }

    /// Adds a change. Before that, calls `note` with the batch and the change.
    pub(super) fn push(
        &mut self,
        session: SessionId,
        shard: u8,
        change: Change,
        note: impl FnOnce(&Batch, &Change),
    ) {
        let batch = self.open(session, shard, change.bytes());
        note(batch, &change);
        batch.push(change);
    }

    /// Adds a request for delegations to the last batch.
    pub(super) fn want(&mut self, session: SessionId, shard: u8, wanted: Wanted) {
        self.open(session, shard, 0).wanted = wanted;
    }

    /// The next batch. `None`: nothing waits, or the last batch hasn't ended.
    pub fn take(&mut self) -> Option<Batch> {
        let next = self.waiting.pop_front_if(|_| self.taken == self.ended)?;
        self.taken = next.number;
        Some(next)
    }

    /// Ends the batch that was taken.
    pub(super) fn end(&mut self) {
        self.ended = self.taken;
    }

    /// The number of the last batch.
    pub fn begun(&self) -> u64 {
        self.begun
    }

    /// The number of the last batch that has ended.
    pub fn ended(&self) -> u64 {
        self.ended
    }

    /// Whether a batch waits that gets no more changes.
    pub fn has_whole_batch(&self) -> bool {
        self.waiting.len() > 1
    }

    /// Whether a batch was taken, and has not ended.
    pub(super) fn is_sending(&self) -> bool {
        self.taken > self.ended
    }

    pub(super) fn is_full(&self) -> bool {
        self.begun - self.ended >= BATCHES_MAX as u64
    }
}
