//! The queue of *notices*: messages that tell primaries of a finished or aborted flush, a truncate,
//! a deleted file, or a fence. A notice is kept until every primary concerned has acknowledged it.

use crate::Reader;
use crate::state::counters::Counter;
use crate::state::tables::*;
use ebb_dataplane_protocol::codec;
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::flush::PrimaryNotice;

impl Reader<'_> {
    /// Returns up to `limit` queued messages for primaries, with ids above `after_id`, oldest
    /// first. Skips the fence of an inode with pending truncates, because its seal would report
    /// bytes that were truncated.
    pub fn queued_primary_notices(
        &self,
        after_id: u64,
        limit: usize,
    ) -> FsResult<Vec<(u64, PrimaryNotice)>> {
        let mut from = after(&key(NOTICE_TABLE, &[&be(after_id)]));
        let mut found = Vec::new();
        while found.len() < limit {
            let page = self.scan_prefix(&[NOTICE_TABLE], Some(&from), limit);
            let Some((last, _)) = page.last() else { break };
            from = after(last);
            for (k, v) in page {
                let notice: PrimaryNotice = codec::decode(&v).map_err(|_| corrupt("notice"))?;
                if let PrimaryNotice::Fence { inode, .. } = &notice
                    && self.find_inode(*inode)?.is_some_and(|n| !n.layout.truncates.is_empty())
                {
                    continue;
                }
                if found.len() < limit {
                    found.push((u64_at(&k, 1)?, notice));
                }
            }
        }
        Ok(found)
    }
}

impl Ctx<'_> {
    /// Queues a message for the primaries of a file's stripes. Does nothing if the message's
    /// `alloc_limit` is 0, because then no data node has data of the file.
    pub(crate) fn queue_primary_notice(&mut self, notice: PrimaryNotice) -> FsResult<()> {
        let reach = match &notice {
            PrimaryNotice::FlushDone { alloc_limit, .. }
            | PrimaryNotice::FlushAborted { alloc_limit, .. }
            | PrimaryNotice::ApplyLayout { alloc_limit, .. }
            | PrimaryNotice::Drop { alloc_limit, .. }
            | PrimaryNotice::Fence { alloc_limit, .. } => *alloc_limit,
        };
        if reach == 0 {
            return Ok(());
        }
        let id = self.kv.next(Counter::NextNotice)?;
        self.kv.put_new(&key(NOTICE_TABLE, &[&be(id)]), &codec::encode(&notice));
        self.kv.add(Counter::Notices, 1)?;
        Ok(())
    }

    /// Deletes queued messages that all their primaries have acknowledged. If a message announced a
    /// truncate, that truncate is no longer pending.
    pub(crate) fn delete_acknowledged_notices(&mut self, ids: &[u64]) -> FsResult<()> {
        for &id in ids {
            let k = key(NOTICE_TABLE, &[&be(id)]);
            let Some(v) = self.kv.get(&k) else { continue };
            self.kv.delete(&k);
            self.kv.add(Counter::Notices, -1)?;
            let notice: PrimaryNotice = codec::decode(&v).map_err(|_| corrupt("notice"))?;
            if let PrimaryNotice::ApplyLayout { inode, generation, .. } = notice
                && let Some(mut n) = self.read().find_inode(inode)?
            {
                n.layout.truncates.retain(|c| c.generation > generation);
                self.save(n)?;
            }
        }
        Ok(())
    }
}
