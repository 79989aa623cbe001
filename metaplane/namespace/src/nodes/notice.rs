//! The queue of notifications from the metadata plane to the primaries of placement groups. A
//! notification reports a finished or aborted flush, a truncate or a deleted file, or tells the
//! primaries to refuse an ended session's writes. It stays queued until each primary that may have
//! data of the file has acknowledged it.

use crate::StateReader;
use crate::state::counters::StateCounter;
use crate::state::tables::*;
use ebb_dataplane_protocol::{InodeId, codec};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::flush::NotificationToPrimary;

/// Maximum number of queued notifications that one command searches for a file's fence.
const NOTIFICATIONS_SEARCHED_MAX: usize = 1_000;

impl StateReader<'_> {
    /// Whether a fence may still grow the file, by writes that an ended session has not committed.
    pub(crate) fn may_grow_by_fence(&self, inode: InodeId) -> FsResult<bool> {
        if !self.find_inode(inode)?.is_some_and(|n| n.may_have_incomplete_write_fence()) {
            return Ok(false);
        }
        let queued =
            self.scan_prefix(&[PG_PRIMARY_NOTIFICATION_TABLE], None, NOTIFICATIONS_SEARCHED_MAX);
        let is_its_fence = |(_, value): &(_, Vec<u8>)| match codec::decode(value) {
            Ok(NotificationToPrimary::Fence { inode: fenced, .. }) => fenced == inode,
            _ => false,
        };
        Ok(queued.len() == NOTIFICATIONS_SEARCHED_MAX || queued.iter().any(is_its_fence))
    }

    /// Returns up to `limit` queued notifications to the primaries, with ids above `after_id`,
    /// oldest first.
    ///
    /// Holds back a `Fence` notification while its file has pending truncates. The primaries answer
    /// a `Fence` with the highest offset written, and that answer would still include the truncated
    /// bytes.
    pub fn queued_notifications_to_primaries(
        &self,
        after_id: u64,
        limit: usize,
    ) -> FsResult<Vec<(u64, NotificationToPrimary)>> {
        let from = successor_key(&key(PG_PRIMARY_NOTIFICATION_TABLE, &[&be_bytes(after_id)]));
        let mut found = Vec::new();
        let mut pages = self.scan_pages(&[PG_PRIMARY_NOTIFICATION_TABLE], Some(&from), limit);
        while found.len() < limit
            && let Some(page) = pages.next()
        {
            for (k, v) in page {
                let notice: NotificationToPrimary = decode_record(&v, "notice")?;
                if let NotificationToPrimary::Fence { inode, .. } = &notice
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

impl CommandContext<'_> {
    /// Queues a notification for the primaries that may have data of a file. The file's data on the
    /// nodes ends at the notification's `write_offset_limit`. If that limit is 0, no data node has
    /// data of the file, and nothing is queued.
    pub(crate) fn queue_notification_to_primaries(
        &mut self,
        notice: NotificationToPrimary,
    ) -> FsResult<()> {
        let write_offset_limit = match &notice {
            NotificationToPrimary::FlushDone { write_offset_limit: limit, .. }
            | NotificationToPrimary::FlushAborted { write_offset_limit: limit, .. }
            | NotificationToPrimary::ApplyLayout { write_offset_limit: limit, .. }
            | NotificationToPrimary::Drop { write_offset_limit: limit, .. }
            | NotificationToPrimary::Fence { write_offset_limit: limit, .. } => *limit,
        };
        if write_offset_limit == 0 {
            return Ok(());
        }
        let id = self.kv.increment_counter(StateCounter::NextNotice)?;
        self.kv.put_new(
            &key(PG_PRIMARY_NOTIFICATION_TABLE, &[&be_bytes(id)]),
            &self.kv.encode_record(&notice),
        );
        self.kv.add_to_counter(StateCounter::Notices, 1)?;
        Ok(())
    }

    /// Removes notifications from the queue, after all data nodes that had to receive them have
    /// acknowledged them. If a notification announced a truncate, also removes that truncate from
    /// the file's pending truncates.
    pub(crate) fn delete_acknowledged_notifications(&mut self, ids: &[u64]) -> FsResult<()> {
        for &id in ids {
            let k = key(PG_PRIMARY_NOTIFICATION_TABLE, &[&be_bytes(id)]);
            let Some(v) = self.kv.get(&k) else { continue };
            self.kv.delete(&k);
            self.kv.add_to_counter(StateCounter::Notices, -1)?;
            let notice: NotificationToPrimary = decode_record(&v, "notice")?;
            if let NotificationToPrimary::ApplyLayout { inode, generation, .. } = notice
                && let Some(mut n) = self.reader().find_inode(inode)?
            {
                n.layout.truncates.retain(|c| c.last_truncated_write_generation > generation);
                self.save_inode(n)?;
            }
        }
        Ok(())
    }
}
