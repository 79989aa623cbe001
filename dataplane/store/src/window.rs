//! The deduplication window of each session: which writes were applied, under which generation and
//! in which placement group (R19, R27, I7).
//!
//! A deduplication window answers a repeated write with the generation under which it was applied,
//! instead of applying it again. Entries are removed when the session has the answers, and move
//! with their placement group. A window doesn't limit itself: writes are refused at
//! `DEDUP_ENTRIES_PER_SESSION_MAX` (`write.rs`). Entries that move here are always taken, because
//! the sum over all cores stays the same.

use crate::error::ControlError;
use crate::index::{ChunkKey, Index};
use crate::record::Record;
use crate::store::Store;
use crate::types::{Seen, Ticket, WINDOW_PAGE};
use ebb_dataplane_protocol::control::DedupEntry;
use ebb_dataplane_protocol::{ChunkIndex, Generation, InodeId, PgEpoch, PgId, Sequence, SessionId};

/// The entry of a client's write that was applied, kept to recognise a retry of that write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AppliedWrite {
    pub(crate) sequence: u64,
    /// The write generation under which the write was applied. A client that retries the write is
    /// told this generation, and records the write's end offset under it (R15).
    pub(crate) generation: Generation,
    /// The write's placement group. When that group moves to other nodes, this entry moves with it.
    pub(crate) pg: PgId,
    /// The file that the write changed.
    pub(crate) inode: InodeId,
    pub(crate) chunk: ChunkIndex,
}

/// The writes of one client session that were applied and whose replies the client has not
/// confirmed yet. A retried write is recognised here, and not applied twice.
#[derive(Clone, Debug, Default)]
pub(crate) struct DedupWindow {
    pub(crate) answered_below: Sequence,
    /// The applied writes, sorted by sequence number. All are at or above `answered_below`.
    pub(crate) applied_writes: Vec<AppliedWrite>,
    pub(crate) saved_in_checkpoint: u64,
    /// The sequence number of the journal batch that last changed this session's entry.
    pub(crate) last_used_in_batch: u64,
}

impl AppliedWrite {
    fn of(e: &DedupEntry, pg: PgId) -> Self {
        let (sequence, generation) = (e.sequence.0, e.generation);
        Self { sequence, generation, pg, inode: e.inode, chunk: e.chunk }
    }
    pub(crate) fn entry(
        &self,
        session: SessionId,
        answered_below_sequence: Sequence,
    ) -> DedupEntry {
        DedupEntry {
            session,
            answered_below_sequence,
            sequence: Sequence(self.sequence),
            generation: self.generation,
            inode: self.inode,
            chunk: self.chunk,
        }
    }
}

impl DedupWindow {
    pub(crate) fn seen(&self, sequence: Sequence) -> Seen {
        if sequence < self.answered_below {
            return Seen::Answered;
        }
        match self.applied_writes.binary_search_by_key(&sequence.0, |a| a.sequence) {
            Ok(i) => Seen::Applied(self.applied_writes[i].generation),
            Err(_) => Seen::New,
        }
    }
    /// Adds a write. An existing entry stays, because a write is applied only once.
    pub(crate) fn add(&mut self, a: AppliedWrite) {
        if a.sequence < self.answered_below.0 {
            return;
        }
        if let Err(i) = self.applied_writes.binary_search_by_key(&a.sequence, |a| a.sequence) {
            self.applied_writes.insert(i, a);
        }
    }
    pub(crate) fn drop_answered(&mut self, below: Sequence) {
        self.answered_below = self.answered_below.max(below);
        let answered = self.applied_writes.partition_point(|a| a.sequence < self.answered_below.0);
        self.applied_writes.drain(..answered);
    }
}

impl Index {
    /// Adds the deduplication entries that another core sent for a placement group that moves here.
    pub(crate) fn take_windows(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
        entries: &[DedupEntry],
        journal: u64,
    ) {
        if let Some(pg) = self.pgs.get_mut(usize::from(pg.0)) {
            pg.windows_taken_in_epoch = pg.windows_taken_in_epoch.max(epoch);
        }
        for e in entries {
            self.session_mut(e.session, |w| {
                w.drop_answered(e.answered_below_sequence);
                w.add(AppliedWrite::of(e, pg));
                w.last_used_in_batch = journal;
            });
        }
    }

    /// Replaces the deduplication entries of the writes to one chunk with those copied from another
    /// core.
    pub(crate) fn replace_windows_of(
        &mut self,
        key: ChunkKey,
        entries: &[DedupEntry],
        journal: u64,
    ) {
        let pg = self.pg_of(key);
        let of_chunk = |a: &AppliedWrite| (a.inode, a.chunk) == key;
        let with = |w: &DedupWindow| w.applied_writes.iter().any(of_chunk);
        let sessions: Vec<SessionId> =
            self.sessions.iter().filter(|(_, w)| with(w)).map(|(id, _)| *id).collect();
        for id in sessions {
            self.session_mut(id, |w| w.applied_writes.retain(|a| !of_chunk(a)));
        }
        for e in entries {
            self.session_mut(e.session, |w| {
                w.drop_answered(e.answered_below_sequence);
                w.add(AppliedWrite::of(e, pg));
                w.last_used_in_batch = journal;
            });
        }
    }

    /// Drops the deduplication entries of a placement group that other nodes hold from `epoch` on,
    /// since those nodes have the entries (R27). If the group came back here in that epoch or
    /// later, its entries stay.
    pub(crate) fn drop_windows(&mut self, pg: PgId, epoch: PgEpoch) {
        if self.pgs.get(usize::from(pg.0)).is_none_or(|pg| pg.windows_taken_in_epoch >= epoch) {
            return;
        }
        let with = |w: &DedupWindow| w.applied_writes.iter().any(|a| a.pg == pg);
        let sessions: Vec<SessionId> =
            self.sessions.iter().filter(|(_, w)| with(w)).map(|(id, _)| *id).collect();
        for id in sessions {
            self.session_mut(id, |w| w.applied_writes.retain(|a| a.pg != pg));
        }
    }
}

impl Store {
    /// Drops the deduplication entries of sessions that have ended. This is not journaled: after a
    /// restart the caller reports these sessions again.
    pub fn forget_sessions(&mut self, has_ended: impl Fn(SessionId) -> bool) {
        let ended: Vec<_> =
            self.index.sessions.keys().copied().filter(|id| has_ended(*id)).collect();
        ended.into_iter().for_each(|id| self.index.remove_session(id));
    }

    /// Returns whether the write with this session and sequence number is already durable. Check
    /// this before minimum write generations and file layouts: an applied write is answered with
    /// success, whatever happened after it (R19).
    pub fn seen(&self, session: SessionId, sequence: Sequence) -> Seen {
        self.index.sessions.get(&session).map_or(Seen::New, |w| w.seen(sequence))
    }

    /// Returns up to [`WINDOW_PAGE`] deduplication entries of a placement group that is durably
    /// frozen in `epoch`; fewer mean that there are no more. The entries are final, because no
    /// write of the group is applied any more. They are sorted by session and sequence number, and
    /// start after `after`.
    pub fn windows(
        &self,
        pg: PgId,
        epoch: PgEpoch,
        after: Option<(SessionId, Sequence)>,
    ) -> Result<Vec<DedupEntry>, ControlError> {
        if self.index.frozen(pg) != Some(epoch) || self.frozen(pg) != Some(epoch) {
            return Err(ControlError::NotFrozen { pg, epoch });
        }
        let from = after.map_or(SessionId(0), |a| a.0);
        let entries = self.index.sessions.range(from..).flat_map(|(id, w)| {
            w.applied_writes.iter().filter(|a| a.pg == pg).map(|a| a.entry(*id, w.answered_below))
        });
        let past = |e: &DedupEntry| after.is_none_or(|a| (e.session, e.sequence) > a);
        Ok(entries.filter(past).take(WINDOW_PAGE).collect())
    }

    /// Journals up to [`WINDOW_PAGE`] deduplication entries of a placement group that moves to this
    /// core in `epoch`. Call this before the group moves. A delayed release of the group for an
    /// older epoch doesn't remove these entries.
    pub fn take_windows(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
        entries: &[DedupEntry],
    ) -> Result<Option<Ticket>, ControlError> {
        let group = self.index.pgs.get(usize::from(pg.0)).filter(|_| entries.len() <= WINDOW_PAGE);
        let Some(group) = group else {
            return Err(ControlError::Malformed("no such group, or more entries than a page has"));
        };
        if group.windows_taken_in_epoch >= epoch
            && entries.iter().all(|e| self.seen(e.session, e.sequence) != Seen::New)
        {
            return Ok(None);
        }
        let bytes = (entries.len()
            * (crate::capture::APPLIED_WRITE_BYTES + crate::capture::ENCODED_SESSION_BYTES))
            as u64;
        if self.index.counters.encoded_bytes + self.reserved_index_bytes + bytes
            > self.index_bytes_max() / 4 * 3
        {
            return Err(ControlError::NoCapacity);
        }
        let record = Record::Windows { pg, epoch, entries: entries.to_vec() };
        self.append_control_record(record, true, |_| {}).map(Some)
    }
}
