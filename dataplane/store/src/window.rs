//! The deduplication window of each session: which writes were applied, under which generation and
//! in which group (R19, R27, I7).
//!
//! A window answers a repeated write with the generation under which it was applied, instead of
//! applying it again. Entries are removed when the session has the answers, and move with their
//! placement group. A window doesn't limit itself: writes are refused at `WINDOW_MAX` (`write.rs`).
//! Entries that move here are always taken, because the sum over all cores stays the same.

use crate::error::ControlError;
use crate::index::{ChunkKey, Index};
use crate::record::Record;
use crate::store::Store;
use crate::types::{Seen, Ticket, WINDOW_PAGE};
use ebb_dataplane_protocol::control::WindowEntry;
use ebb_dataplane_protocol::{ChunkIndex, Generation, InodeId, PgEpoch, PgId, Sequence, SessionId};

/// A write that was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Applied {
    pub(crate) sequence: u64,
    /// The write's generation. A client that repeats the write records the end of its bytes under
    /// this generation (R15).
    pub(crate) generation: Generation,
    /// The placement group that the entry moves with.
    pub(crate) pg: PgId,
    /// The chunk that the write changed.
    pub(crate) inode: InodeId,
    pub(crate) chunk: ChunkIndex,
}

/// Applied writes of a session.
#[derive(Clone, Debug, Default)]
pub(crate) struct Window {
    pub(crate) below: Sequence,
    /// Sorted by sequence; all are at or above `below`.
    pub(crate) applied: Vec<Applied>,
    pub(crate) captured: u64,
    /// Journal sequence of the last use.
    pub(crate) used: u64,
}

impl Applied {
    fn of(e: &WindowEntry, pg: PgId) -> Self {
        let (sequence, generation) = (e.sequence.0, e.generation);
        Self { sequence, generation, pg, inode: e.inode, chunk: e.chunk }
    }
    pub(crate) fn entry(&self, session: SessionId, below: Sequence) -> WindowEntry {
        WindowEntry {
            session,
            below,
            sequence: Sequence(self.sequence),
            generation: self.generation,
            inode: self.inode,
            chunk: self.chunk,
        }
    }
}

impl Window {
    pub(crate) fn seen(&self, sequence: Sequence) -> Seen {
        if sequence < self.below {
            return Seen::Answered;
        }
        match self.applied.binary_search_by_key(&sequence.0, |a| a.sequence) {
            Ok(i) => Seen::Applied(self.applied[i].generation),
            Err(_) => Seen::New,
        }
    }
    /// Adds a write. An existing entry stays, because a write is applied only once.
    pub(crate) fn add(&mut self, a: Applied) {
        if a.sequence < self.below.0 {
            return;
        }
        if let Err(i) = self.applied.binary_search_by_key(&a.sequence, |a| a.sequence) {
            self.applied.insert(i, a);
        }
    }
    pub(crate) fn trim(&mut self, below: Sequence) {
        self.below = self.below.max(below);
        let answered = self.applied.partition_point(|a| a.sequence < self.below.0);
        self.applied.drain(..answered);
    }
}

impl Index {
    /// Takes over entries that another core handed over.
    pub(crate) fn take_windows(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
        entries: &[WindowEntry],
        journal: u64,
    ) {
        if let Some(pg) = self.pgs.get_mut(usize::from(pg.0)) {
            pg.taken = pg.taken.max(epoch);
        }
        for e in entries {
            self.session_mut(e.session, |w| {
                w.trim(e.below);
                w.add(Applied::of(e, pg));
                w.used = journal;
            });
        }
    }

    /// Replaces the entries of a chunk by those of another core.
    pub(crate) fn replace_windows_of(
        &mut self,
        key: ChunkKey,
        entries: &[WindowEntry],
        journal: u64,
    ) {
        let pg = self.pg_of(key);
        let of_chunk = |a: &Applied| (a.inode, a.chunk) == key;
        let with = |w: &Window| w.applied.iter().any(of_chunk);
        let sessions: Vec<SessionId> =
            self.sessions.iter().filter(|(_, w)| with(w)).map(|(id, _)| *id).collect();
        for id in sessions {
            self.session_mut(id, |w| w.applied.retain(|a| !of_chunk(a)));
        }
        for e in entries {
            self.session_mut(e.session, |w| {
                w.trim(e.below);
                w.add(Applied::of(e, pg));
                w.used = journal;
            });
        }
    }

    /// Drops the entries of a group that other nodes hold as of `epoch`, since they have them
    /// (R27). If the group came back in that epoch or later, its entries stay.
    pub(crate) fn drop_windows(&mut self, pg: PgId, epoch: PgEpoch) {
        if self.pgs.get(usize::from(pg.0)).is_none_or(|pg| pg.taken >= epoch) {
            return;
        }
        let with = |w: &Window| w.applied.iter().any(|a| a.pg == pg);
        let sessions: Vec<SessionId> =
            self.sessions.iter().filter(|(_, w)| with(w)).map(|(id, _)| *id).collect();
        for id in sessions {
            self.session_mut(id, |w| w.applied.retain(|a| a.pg != pg));
        }
    }
}

impl Store {
    /// Drops the windows of sessions that have ended. This is not journaled: after a restart the
    /// caller reports these sessions again.
    pub fn forget_sessions(&mut self, has_ended: impl Fn(SessionId) -> bool) {
        let ended: Vec<_> =
            self.index.sessions.keys().copied().filter(|id| has_ended(*id)).collect();
        ended.into_iter().for_each(|id| self.index.remove_session(id));
    }

    /// The durable state of a write. Check it before minimum generations and layouts: an applied
    /// write is answered as done, whatever happened after it (R19).
    pub fn seen(&self, session: SessionId, sequence: Sequence) -> Seen {
        self.index.sessions.get(&session).map_or(Seen::New, |w| w.seen(sequence))
    }

    /// A page of the windows of a group that is durably frozen in this epoch. The entries are
    /// final, because no write of the group is applied any more. Sorted by (session, sequence),
    /// starting after `after`; the last page has fewer than [`WINDOW_PAGE`].
    pub fn windows(
        &self,
        pg: PgId,
        epoch: PgEpoch,
        after: Option<(SessionId, Sequence)>,
    ) -> Result<Vec<WindowEntry>, ControlError> {
        if self.index.frozen(pg) != Some(epoch) || self.frozen(pg) != Some(epoch) {
            return Err(ControlError::NotFrozen { pg, epoch });
        }
        let from = after.map_or(SessionId(0), |a| a.0);
        let entries = self.index.sessions.range(from..).flat_map(|(id, w)| {
            w.applied.iter().filter(|a| a.pg == pg).map(|a| a.entry(*id, w.below))
        });
        let past = |e: &WindowEntry| after.is_none_or(|a| (e.session, e.sequence) > a);
        Ok(entries.filter(past).take(WINDOW_PAGE).collect())
    }

    /// Takes over window entries, at most [`WINDOW_PAGE`], of a group that comes to this core in
    /// `epoch`. The caller does this before the group moves. A late release of an older epoch
    /// doesn't remove them.
    pub fn take_windows(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
        entries: &[WindowEntry],
    ) -> Result<Option<Ticket>, ControlError> {
        let group = self.index.pgs.get(usize::from(pg.0)).filter(|_| entries.len() <= WINDOW_PAGE);
        let Some(group) = group else {
            return Err(ControlError::Malformed("no such group, or more entries than a page has"));
        };
        if group.taken >= epoch
            && entries.iter().all(|e| self.seen(e.session, e.sequence) != Seen::New)
        {
            return Ok(None);
        }
        let bytes = (entries.len()
            * (crate::capture::APPLIED_BYTES + crate::capture::SESSION_BYTES))
            as u64;
        if self.index.counters.encoded + self.reserved_index + bytes
            > self.index_bytes_max() / 4 * 3
        {
            return Err(ControlError::NoCapacity);
        }
        let record = Record::Windows { pg, epoch, entries: entries.to_vec() };
        self.control(record, true, |_| {}).map(Some)
    }
}
