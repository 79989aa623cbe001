//! Keeps the deduplication entries of placement groups that are on no data node, for example after
//! a scale to zero (PROTOCOL R27).
//!
//! An entry records a client's write that the group's previous member applied. The group's next
//! member needs the entries, so that it doesn't apply a retried write twice (I7). So the leader
//! sends the entries to that member before it assigns the group with the command `SetPg`.

use crate::StateReader;
use crate::limits::SAVED_DEDUP_ENTRIES_PER_PG_MAX;
use crate::state::tables::*;
use ebb_dataplane_protocol::control::DedupEntry;
use ebb_dataplane_protocol::{ChunkIndex, Generation, InodeId, PgEpoch, PgId, Sequence, SessionId};
use ebb_metaplane_protocol::{FsError, FsResult};
use std::collections::BTreeMap;

fn dedup_entry_key(pg: PgId, session: SessionId, sequence: Sequence) -> Vec<u8> {
    key(
        WRITE_DEDUP_WINDOW_TABLE,
        &[&pg.0.to_be_bytes(), &be_bytes(session.0), &be_bytes(sequence.0)],
    )
}

impl StateReader<'_> {
    /// Returns up to `limit` of the entries by which a placement group recognises retried writes,
    /// starting after `after_entry`. Each entry records a write that the group's previous data node
    /// applied. The state machine keeps the entries while no data node hosts the group, as after a
    /// scale to zero.
    pub fn saved_pg_dedup_entries(
        &self,
        pg: PgId,
        after_entry: Option<(SessionId, Sequence)>,
        limit: usize,
    ) -> FsResult<Vec<DedupEntry>> {
        let prefix = key(WRITE_DEDUP_WINDOW_TABLE, &[&pg.0.to_be_bytes()]);
        let from = after_entry
            .map(|(session, sequence)| successor_key(&dedup_entry_key(pg, session, sequence)));
        let found = self.scan_prefix(&prefix, from.as_deref(), limit);
        found
            .iter()
            .map(|(k, v)| {
                Ok(DedupEntry {
                    session: SessionId(u64_at(k, 3)?),
                    request_sequence: Sequence(u64_at(k, 11)?),
                    lowest_unanswered_sequence: Sequence(u64_at(v, 0)?),
                    write_generation: Generation(u64_at(v, 8)?),
                    inode: InodeId(u64_at(v, 16)?),
                    chunk: ChunkIndex(u64_at(v, 24)? as u32),
                })
            })
            .collect()
    }
}

impl ClusterMapEditor<'_> {
    pub(crate) fn save_pg_dedup_entries(
        &mut self,
        pg: PgId,
        from: PgEpoch,
        entries: &[DedupEntry],
    ) -> FsResult<()> {
        if self.reader().pg_entry(pg)?.is_none_or(|entry| entry.epoch != from) {
            return Err(FsError::Invalid(format!("group {pg} is not at epoch {from}")));
        }
        let known =
            self.reader().saved_pg_dedup_entries(pg, None, SAVED_DEDUP_ENTRIES_PER_PG_MAX)?.len();
        if known + entries.len() > SAVED_DEDUP_ENTRIES_PER_PG_MAX {
            return Err(FsError::Invalid(format!("group {pg} has too many unanswered writes")));
        }
        let mut live = BTreeMap::new();
        for e in entries {
            let live = match live.get(&e.session) {
                Some(live) => *live,
                None => {
                    let found = self.reader().session_exists(e.session)?;
                    *live.entry(e.session).or_insert(found)
                }
            };
            // The entry serves to recognise a retry of its write, so save it only if its session
            // still exists. The data nodes refuse all writes of an ended session, including retries
            // (R20).
            if live {
                let chunk = be_bytes(u64::from(e.chunk.0));
                let value = [
                    be_bytes(e.lowest_unanswered_sequence.0),
                    be_bytes(e.write_generation.0),
                    be_bytes(e.inode.0),
                    chunk,
                ]
                .concat();
                self.kv.put(&dedup_entry_key(pg, e.session, e.request_sequence), &value);
            }
        }
        Ok(())
    }

    /// Deletes the deduplication entries that the state machine kept for a placement group while
    /// the group was on no data node. Call this once the group has a member again; the leader has
    /// sent the entries to that member.
    pub(crate) fn delete_pg_dedup_entries(&mut self, pg: PgId) {
        self.kv.delete_prefix(&key(WRITE_DEDUP_WINDOW_TABLE, &[&pg.0.to_be_bytes()]));
    }
}
