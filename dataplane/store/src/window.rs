//! Recognises retried writes, so that each write takes effect once (R19, R27, I7). For each client
//! session, a *deduplication window* lists the writes that were applied. Each entry has the write's
//! placement group, and its write generation: the number of the flush to S3 that includes the
//! write.
//!
//! A retry is not applied again, but answered with the write generation of the original write. An
//! entry is removed when the client confirms that it has the write's reply. When a placement group
//! migrates, its entries go with it.
//!
//! A window doesn't limit its own size: `write.rs` refuses new writes at
//! `DEDUP_ENTRIES_PER_SESSION_MAX`. Entries that arrive with a migrating placement group are exempt
//! from that limit. They only move between nodes, so the cluster's total number of entries doesn't
//! grow.

use crate::error::ControlOperationError;
use crate::index::{ChunkKey, StoreIndex};
use crate::record::JournalRecord;
use crate::store::Store;
use crate::types::{DEDUP_ENTRIES_PER_RECORD_MAX, JournalTicket, WriteDedupStatus};
use ebb_dataplane_protocol::control::DedupEntry;
use ebb_dataplane_protocol::{ChunkIndex, Generation, InodeId, PgEpoch, PgId, Sequence, SessionId};

/// The entry of a client's write that was applied, kept to recognise a retry of that write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DedupWindowEntry {
    pub(crate) request_sequence: u64,
    /// The write's generation: the number of the flush to S3 that includes the write. The reply to
    /// a retry repeats this number, even if the retry itself carries a newer one.
    ///
    /// The client uses the number when it reports how far the write has extended the file. If the
    /// reply had the retry's newer number, the write could seem to come after a truncate that
    /// should have cut it off (R15).
    pub(crate) write_generation: Generation,
    /// The placement group of the written chunk. When that group migrates, this record of the write
    /// is sent along, so that the new primary recognises a retry too.
    pub(crate) pg: PgId,
    /// The file that the write changed.
    pub(crate) inode: InodeId,
    pub(crate) chunk: ChunkIndex,
}

/// The writes of one client session that were applied and whose replies the client has not
/// confirmed yet. A retried write is recognised here, and not applied twice.
#[derive(Clone, Debug, Default)]
pub(crate) struct DedupWindow {
    pub(crate) lowest_unanswered_sequence: Sequence,
    /// The session's applied writes, sorted by request sequence number. Writes whose replies the
    /// client has confirmed, those below `lowest_unanswered_sequence`, are removed.
    pub(crate) applied_writes: Vec<DedupWindowEntry>,
    pub(crate) encoded_in_checkpoint_number: u64,
    /// The sequence number of the journal batch that last changed this session's list of applied
    /// writes. If the store knows too many sessions, it forgets the session with the lowest value.
    pub(crate) last_used_journal_batch_sequence: u64,
}

impl DedupWindowEntry {
    fn from_wire_entry(e: &DedupEntry, pg: PgId) -> Self {
        let (request_sequence, write_generation) = (e.request_sequence.0, e.write_generation);
        Self { request_sequence, write_generation, pg, inode: e.inode, chunk: e.chunk }
    }
    pub(crate) fn to_wire_entry(
        self,
        session: SessionId,
        lowest_unanswered_sequence: Sequence,
    ) -> DedupEntry {
        DedupEntry {
            session,
            lowest_unanswered_sequence,
            request_sequence: Sequence(self.request_sequence),
            write_generation: self.write_generation,
            inode: self.inode,
            chunk: self.chunk,
        }
    }
}

impl DedupWindow {
    pub(crate) fn dedup_status(&self, sequence: Sequence) -> WriteDedupStatus {
        if sequence < self.lowest_unanswered_sequence {
            return WriteDedupStatus::Answered;
        }
        match self.applied_writes.binary_search_by_key(&sequence.0, |a| a.request_sequence) {
            Ok(i) => WriteDedupStatus::Applied(self.applied_writes[i].write_generation),
            Err(_) => WriteDedupStatus::New,
        }
    }
    /// Adds an applied write to the session's deduplication window. If the window already has an
    /// entry with this request sequence number, that entry stays, because a write is applied only
    /// once.
    pub(crate) fn add(&mut self, a: DedupWindowEntry) {
        if a.request_sequence < self.lowest_unanswered_sequence.0 {
            return;
        }
        if let Err(i) =
            self.applied_writes.binary_search_by_key(&a.request_sequence, |a| a.request_sequence)
        {
            self.applied_writes.insert(i, a);
        }
    }
    pub(crate) fn forget_writes_below_sequence(&mut self, below: Sequence) {
        self.lowest_unanswered_sequence = self.lowest_unanswered_sequence.max(below);
        let answered = self
            .applied_writes
            .partition_point(|a| a.request_sequence < self.lowest_unanswered_sequence.0);
        self.applied_writes.drain(..answered);
    }
}

impl StoreIndex {
    /// Adds the records of applied writes that another core sent for a placement group that
    /// migrates to this core. With them, this core recognises retries of writes that the group's
    /// former primary applied.
    pub(crate) fn import_pg_dedup_entries(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
        entries: &[DedupEntry],
        batch_sequence: u64,
    ) {
        if let Some(pg) = self.pgs.get_mut(usize::from(pg.0)) {
            pg.dedup_entries_received_in_epoch = pg.dedup_entries_received_in_epoch.max(epoch);
        }
        for e in entries {
            self.edit_dedup_window(e.session, |w| {
                w.forget_writes_below_sequence(e.lowest_unanswered_sequence);
                w.add(DedupWindowEntry::from_wire_entry(e, pg));
                w.last_used_journal_batch_sequence = batch_sequence;
            });
        }
    }

    /// Replaces the deduplication entries of the writes to one chunk with those copied from another
    /// core.
    pub(crate) fn replace_chunk_dedup_entries(
        &mut self,
        key: ChunkKey,
        entries: &[DedupEntry],
        batch_sequence: u64,
    ) {
        let pg = self.pg_of_chunk(key);
        let of_chunk = |a: &DedupWindowEntry| (a.inode, a.chunk) == key;
        let with = |w: &DedupWindow| w.applied_writes.iter().any(of_chunk);
        let sessions: Vec<SessionId> =
            self.dedup_windows.iter().filter(|(_, w)| with(w)).map(|(id, _)| *id).collect();
        for id in sessions {
            self.edit_dedup_window(id, |w| w.applied_writes.retain(|a| !of_chunk(a)));
        }
        for e in entries {
            self.edit_dedup_window(e.session, |w| {
                w.forget_writes_below_sequence(e.lowest_unanswered_sequence);
                w.add(DedupWindowEntry::from_wire_entry(e, pg));
                w.last_used_journal_batch_sequence = batch_sequence;
            });
        }
    }

    /// Drops the deduplication entries of a placement group that has migrated to other nodes as of
    /// `epoch`. Those nodes have received the entries (R27).
    ///
    /// Does nothing if the group has migrated back to this core in `epoch` or later. Then the order
    /// to drop the group is outdated, and the entries are needed here.
    pub(crate) fn drop_pg_dedup_entries(&mut self, pg: PgId, epoch: PgEpoch) {
        if self
            .pgs
            .get(usize::from(pg.0))
            .is_none_or(|pg| pg.dedup_entries_received_in_epoch >= epoch)
        {
            return;
        }
        let with = |w: &DedupWindow| w.applied_writes.iter().any(|a| a.pg == pg);
        let sessions: Vec<SessionId> =
            self.dedup_windows.iter().filter(|(_, w)| with(w)).map(|(id, _)| *id).collect();
        for id in sessions {
            self.edit_dedup_window(id, |w| w.applied_writes.retain(|a| a.pg != pg));
        }
    }
}

impl Store {
    /// Drops the deduplication entries of sessions that have ended. This is not journaled: after a
    /// restart the caller reports these sessions again.
    pub fn forget_sessions(&mut self, has_ended: impl Fn(SessionId) -> bool) {
        let ended: Vec<_> =
            self.index.dedup_windows.keys().copied().filter(|id| has_ended(*id)).collect();
        ended.into_iter().for_each(|id| self.index.remove_dedup_window(id));
    }

    /// Returns whether the write with this session and request sequence number is already applied
    /// and durable. The caller must ask this before any check that could refuse the write as
    /// outdated. A retry of an applied write must succeed, even if the file was flushed or
    /// truncated since (R19).
    pub fn dedup_status_of_write(
        &self,
        session: SessionId,
        sequence: Sequence,
    ) -> WriteDedupStatus {
        self.index
            .dedup_windows
            .get(&session)
            .map_or(WriteDedupStatus::New, |w| w.dedup_status(sequence))
    }

    /// Returns one page of the deduplication entries of a migrating placement group. The entries
    /// are sorted by session and request sequence number, and start after `after`. A page with
    /// fewer than [`DEDUP_ENTRIES_PER_RECORD_MAX`] entries is the last page.
    ///
    /// Fails unless the group's writes were durably stopped in `epoch` (`freeze_pg_writes`),
    /// because only then are the entries final.
    pub fn export_pg_dedup_entries(
        &self,
        pg: PgId,
        epoch: PgEpoch,
        after: Option<(SessionId, Sequence)>,
    ) -> Result<Vec<DedupEntry>, ControlOperationError> {
        if self.index.pg_frozen_epoch(pg) != Some(epoch)
            || self.pg_epoch_if_frozen(pg) != Some(epoch)
        {
            return Err(ControlOperationError::NotFrozen { pg, epoch });
        }
        Ok(self.dedup_entries_page(pg, after))
    }

    /// Journals up to [`DEDUP_ENTRIES_PER_RECORD_MAX`] deduplication entries of a placement group
    /// that migrates to this store in `epoch`. Call this before that epoch begins.
    ///
    /// The group may have migrated away from this store earlier, and the request to drop it may
    /// still arrive late. That request names an older epoch, and doesn't remove these entries.
    pub fn import_pg_dedup_entries(
        &mut self,
        pg: PgId,
        epoch: PgEpoch,
        entries: &[DedupEntry],
    ) -> Result<Option<JournalTicket>, ControlOperationError> {
        let group = self
            .index
            .pgs
            .get(usize::from(pg.0))
            .filter(|_| entries.len() <= DEDUP_ENTRIES_PER_RECORD_MAX);
        let Some(group) = group else {
            return Err(ControlOperationError::Malformed(
                "no such group, or more entries than a page has",
            ));
        };
        if group.dedup_entries_received_in_epoch >= epoch
            && entries.iter().all(|e| {
                self.dedup_status_of_write(e.session, e.request_sequence) != WriteDedupStatus::New
            })
        {
            return Ok(None);
        }
        let bytes = (entries.len()
            * (crate::capture::ENCODED_DEDUP_ENTRY_BYTES
                + crate::capture::ENCODED_DEDUP_WINDOW_BYTES)) as u64;
        if self.index.usage.checkpoint_encoded_bytes + self.reserved_index_bytes + bytes
            > self.index_bytes_max() / 4 * 3
        {
            return Err(ControlOperationError::NoCapacity);
        }
        let record = JournalRecord::Windows { pg, epoch, entries: entries.to_vec() };
        self.append_control_record(record).map(Some)
    }
}
