//! Saved deduplication windows of placement groups without a member (PROTOCOL R27, I7). A window
//! lists the client writes that the last member had applied, so that a retry isn't applied twice.
//! The leader passes the windows to the next member, before it proposes `SetPg`.

use crate::StateReader;
use crate::limits::SAVED_DEDUP_ENTRIES_PER_PG_MAX;
use crate::state::tables::*;
use ebb_dataplane_protocol::control::DedupEntry;
use ebb_dataplane_protocol::{ChunkIndex, Generation, InodeId, PgEpoch, PgId, Sequence, SessionId};
use ebb_metaplane_protocol::{FsError, FsResult};
use std::collections::BTreeMap;

fn dedup_entry_key(pg: PgId, session: SessionId, sequence: Sequence) -> Vec<u8> {
    key(DEDUP_WINDOW_TABLE, &[&pg.0.to_be_bytes(), &be_bytes(session.0), &be_bytes(sequence.0)])
}

impl StateReader<'_> {
    /// Returns up to `limit` saved records of writes that a placement group's last member had
    /// applied, starting after `after_entry`.
    pub fn saved_pg_dedup_entries(
        &self,
        pg: PgId,
        after_entry: Option<(SessionId, Sequence)>,
        limit: usize,
    ) -> FsResult<Vec<DedupEntry>> {
        let prefix = key(DEDUP_WINDOW_TABLE, &[&pg.0.to_be_bytes()]);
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
        let map = self.reader().cluster_map()?;
        if map.pgs.get(usize::from(pg.0)).is_none_or(|entry| entry.epoch != from) {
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
            // Save only the writes of live sessions. A retry from an ended session is refused
            // anyway, because its generations are fenced (R20).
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

    /// Deletes the saved records of applied writes of a placement group, after its new member has
    /// received them.
    pub(crate) fn delete_pg_dedup_entries(&mut self, pg: PgId) {
        let prefix = key(DEDUP_WINDOW_TABLE, &[&pg.0.to_be_bytes()]);
        for (k, _) in self.reader().scan_prefix(&prefix, None, usize::MAX) {
            self.kv.delete(&k);
        }
    }
}
