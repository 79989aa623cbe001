//! The queue of batches of changes that the metadata plane has not confirmed yet. Batches are sent
//! in order, one at a time.

use ebb_dataplane_protocol::SessionId;
use ebb_metaplane_protocol::batch::{Batch, CHANGES_PER_BATCH_MAX, Change, WantedDelegations};
use std::collections::VecDeque;

/// When the queue has this many batches, including the one in flight, new changes wait.
const QUEUED_BATCHES_MAX: usize = 3;

/// The batches of changes in delegated directories that wait to be sent, and the number of the
/// batch in flight.
#[derive(Debug)]
pub struct Queue {
    waiting: VecDeque<Batch>,
    /// Size in bytes of the last waiting batch, counted as if no changes had been merged.
    bytes: usize,
    bytes_max: usize,
    /// The number of the newest batch that was created. `taken` is the last batch that was handed
    /// to the sender, and `ended` the last batch that has its reply.
    begun: u64,
    taken: u64,
    ended: u64,
}

impl Queue {
    /// Creates an empty queue. Its batches are numbered from `last + 1`, and each has at most
    /// `bytes_max` bytes.
    pub fn new(last: u64, bytes_max: usize) -> Self {
        let waiting = VecDeque::new();
        Self { waiting, bytes: 0, bytes_max, begun: last, taken: last, ended: last }
    }

    /// Returns the batch to which a change of `bytes` bytes is to be added: the last waiting batch
    /// if the change fits, otherwise a new batch.
    fn open(&mut self, session: SessionId, shard: u8, bytes: usize) -> &mut Batch {
        let fits = self.waiting.back().is_some_and(|batch| {
            (batch.session, batch.shard) == (session, shard)
                && batch.wanted_delegations.dirs.is_empty()
                && batch.changes.len() < CHANGES_PER_BATCH_MAX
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

    /// Adds a change to the last waiting batch, or to a new batch. Just before that, calls `note`
    /// with the batch and the change.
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

    /// Adds a request for the delegations in `wanted` to the last waiting batch, or to a new batch.
    pub(super) fn want(&mut self, session: SessionId, shard: u8, wanted: WantedDelegations) {
        self.open(session, shard, 0).wanted_delegations = wanted;
    }

    /// Takes the next batch for sending. `None`: no batch waits, or the previous batch has no reply
    /// yet.
    pub fn take(&mut self) -> Option<Batch> {
        let next = self.waiting.pop_front_if(|_| self.taken == self.ended)?;
        self.taken = next.number;
        Some(next)
    }

    /// Records that the batch in flight has its reply, or was given up.
    pub(super) fn end(&mut self) {
        self.ended = self.taken;
    }

    /// The number of the newest batch that was created.
    pub fn begun(&self) -> u64 {
        self.begun
    }

    /// The number of the last batch that has its reply, or was given up.
    pub fn ended(&self) -> u64 {
        self.ended
    }

    /// Whether a waiting batch can take no more changes, because a later batch was already created.
    pub fn has_whole_batch(&self) -> bool {
        self.waiting.len() > 1
    }

    /// Whether a batch is in flight: it was taken for sending, and has no reply yet.
    pub(super) fn is_sending(&self) -> bool {
        self.taken > self.ended
    }

    pub(super) fn is_full(&self) -> bool {
        self.begun - self.ended >= QUEUED_BATCHES_MAX as u64
    }
}
