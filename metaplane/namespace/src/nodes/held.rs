//! An index of the inodes that may have dirty data in each placement group (PROTOCOL R23, R24). If
//! a placement group's only member is unreachable, this index says whether the member can be
//! replaced without losing data.
//!
//! An inode, even an unlinked one, is in the index exactly while it may have unflushed writes. It
//! is added when a client is granted write access, so before any data node has the data (I2). It is
//! listed for each placement group that holds a part of the file's writable range, from 0 to
//! `granted_write_offset_limit`. [`CommandContext::save_inode`] maintains the index, so no change
//! of an inode can bypass it.
//!
//! Each entry has the sequence number of the command that added it. A node accepts no writes after
//! its lease has ended, so entries that were added later don't count for that node. Only the leader
//! knows when a lease ended. It passes the sequence number of that moment as
//! `lease_end_command_sequence`.

use crate::StateReader;
use crate::state::counters::StateCounter;
use crate::state::inode::Inode;
use crate::state::tables::*;
use ebb_dataplane_protocol::{CoreRef, InodeId, PgCount, PgEpoch, PgId, StripeIndex};
use ebb_metaplane_protocol::{FsError, FsResult};
use std::collections::BTreeSet;

/// Number of entries to read at a time from `PG_DIRTY_INODE_TABLE`, which lists the inodes that may
/// have dirty data in each placement group.
const PG_DIRTY_INODES_PER_SCAN: usize = 1_000;

impl Inode {
    /// Returns the end offset of the range in which data nodes may have dirty data of the file.
    /// `None`: they have no dirty data.
    pub(crate) fn dirty_end_offset(&self) -> Option<u64> {
        self.may_hold_dirty_data().then_some(self.granted_write_offset_limit)
    }
}

fn pg_inode_key(pg: PgId, inode: InodeId) -> Vec<u8> {
    key(PG_DIRTY_INODE_TABLE, &[&pg.0.to_be_bytes(), &be_bytes(inode.0)])
}

/// Returns the placement groups that hold a file's bytes below `end_offset`. If `end_offset` is
/// `None`, the file has no dirty data, and the set is empty. At worst, the loop runs once for each
/// 16 MiB stripe of the largest possible file.
fn pgs_of_file_up_to_offset(
    inode: InodeId,
    end_offset: Option<u64>,
    count: PgCount,
) -> BTreeSet<PgId> {
    let stripes = end_offset.map_or(0, StripeIndex::count_for_bytes);
    let pool_size = count.pgs_of_pool(count.pg_pool_index_of(inode)).len();
    let mut found = BTreeSet::new();
    for stripe in 0..stripes {
        found.insert(PgId::of_stripe(inode, StripeIndex(stripe), count));
        if found.len() == pool_size {
            break;
        }
    }
    found
}

impl StateReader<'_> {
    /// Returns the number of placement groups per pool, which is needed to map a file's stripes to
    /// groups. A pool is a set of placement groups with one replica count. The returned `PgCount`
    /// also says whether the cluster supports more than one pool.
    pub(crate) fn pg_count(&self) -> FsResult<PgCount> {
        let raw = u16::try_from(self.counter(StateCounter::PgCount)?).ok();
        raw.and_then(PgCount::from_encoded).ok_or_else(|| corrupt_record_error("group count"))
    }

    /// Returns up to `limit` inodes, with ids above `after_inode`, that may have dirty data on the
    /// lost member of a placement group, and nowhere else.
    ///
    /// `lease_end_command_sequence` is the number of commands that had been applied when the
    /// member's lease ended. Inodes that became writable only later are left out, because the
    /// member can't have accepted their writes.
    pub fn dirty_inodes_only_on_lost_member(
        &self,
        pg: PgId,
        lease_end_command_sequence: u64,
        after_inode: Option<InodeId>,
        limit: usize,
    ) -> FsResult<Vec<InodeId>> {
        let prefix = key(PG_DIRTY_INODE_TABLE, &[&pg.0.to_be_bytes()]);
        let from = after_inode.map(|i| successor_key(&pg_inode_key(pg, i)));
        let mut found = Vec::new();
        for (k, v) in self.scan_pages(&prefix, from.as_deref(), PG_DIRTY_INODES_PER_SCAN).flatten()
        {
            if found.len() >= limit {
                break;
            }
            if u64_at(&v, 0)? <= lease_end_command_sequence {
                found.push(InodeId(u64_at(&k, 3)?));
            }
        }
        Ok(found)
    }

    /// Returns the placement groups that may have dirty data of an inode.
    pub(crate) fn pgs_with_dirty_data(&self, n: &Inode) -> FsResult<BTreeSet<PgId>> {
        Ok(match self.pg_count()? {
            count if count.total() == 0 => BTreeSet::new(),
            count => pgs_of_file_up_to_offset(n.id, n.dirty_end_offset(), count),
        })
    }

    /// Whether a placement group may have dirty data of an inode. Ignores write access that was
    /// granted after the command with the number `command_sequence`.
    pub(crate) fn may_pg_have_dirty_data_as_of(
        &self,
        pg: PgId,
        inode: InodeId,
        command_sequence: u64,
    ) -> FsResult<bool> {
        Ok(self.get_u64(&pg_inode_key(pg, inode))?.is_some_and(|since| since <= command_sequence))
    }

    /// Whether a placement group may have dirty data of an inode.
    pub fn may_pg_have_dirty_data(&self, pg: PgId, inode: InodeId) -> FsResult<bool> {
        self.may_pg_have_dirty_data_as_of(pg, inode, u64::MAX)
    }

    /// Whether a placement group's lost member can be replaced without losing data. That is so if
    /// S3 has every byte that the member acknowledged.
    ///
    /// `lease_end_command_sequence` is the number of commands that had been applied when the
    /// member's lease ended. Files that became writable only later are ignored, because the member
    /// can't have accepted their writes.
    pub fn can_replace_member_without_loss(
        &self,
        pg: PgId,
        lease_end_command_sequence: u64,
    ) -> FsResult<bool> {
        Ok(self
            .dirty_inodes_only_on_lost_member(pg, lease_end_command_sequence, None, 1)?
            .is_empty())
    }
}

impl ClusterMapEditor<'_> {
    /// Replaces the lost member of a placement group, unless that member may have the only copy of
    /// dirty data (R23, R24).
    ///
    /// The check and the replacement are one atomic command, so no writer can slip in between. The
    /// check sees every writer that was authorised before this command. A writer that is authorised
    /// later must use the new cluster map, and so can't write to the lost member (R26).
    pub(crate) fn replace_member(
        &mut self,
        pg: PgId,
        from: PgEpoch,
        members: &[CoreRef],
        lease_end_command_sequence: u64,
    ) -> FsResult<()> {
        if !self.reader().can_replace_member_without_loss(pg, lease_end_command_sequence)? {
            return Err(FsError::Invalid(format!("group {pg} holds data that S3 does not")));
        }
        self.set_pg_members_in_new_epoch(pg, from, members, true)
    }
}

impl CommandContext<'_> {
    /// Updates an inode's entries in the index that says which placement groups may have its dirty
    /// data. That data lies between offset 0 and an end offset. Call this whenever the end changes,
    /// from `old_end_offset` to `new_end_offset`. `None` means that the inode has no dirty data.
    pub(crate) fn reindex_dirty_inode_by_pg(
        &mut self,
        inode: InodeId,
        old_end_offset: Option<u64>,
        new_end_offset: Option<u64>,
    ) -> FsResult<()> {
        if old_end_offset == new_end_offset {
            return Ok(());
        }
        let count = self.reader().pg_count()?;
        if count.total() == 0 {
            return Ok(());
        }
        let (old, new) = (
            pgs_of_file_up_to_offset(inode, old_end_offset, count),
            pgs_of_file_up_to_offset(inode, new_end_offset, count),
        );
        for pg in old.difference(&new) {
            self.kv.delete(&pg_inode_key(*pg, inode));
        }
        let since = be_bytes(self.command_sequence);
        for pg in new.difference(&old) {
            self.kv.put_new(&pg_inode_key(*pg, inode), &since);
        }
        Ok(())
    }
}
