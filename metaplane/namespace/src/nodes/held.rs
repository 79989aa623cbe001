//! An index of the inodes that may have dirty data in each placement group (PROTOCOL R23, R24). If
//! a placement group's only member is unreachable, this index says whether the member can be
//! replaced without losing data.
//!
//! An inode, even an unlinked one, is in the index exactly while it may have unflushed writes. That
//! begins when a client is granted write access, so before any data node has the data (I2). The
//! inode is listed for each placement group that holds a part of the file below its
//! `write_offset_limit`. [`CommandContext::save_inode`] maintains the index, so no change of an
//! inode can bypass it.
//!
//! Each entry has the sequence number of the command that added it. Write access that was granted
//! after a node's lease ended can't have been used on that node, so such entries don't count. Only
//! the leader knows when a lease ended, and passes that point as `lease_end_command_sequence`.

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
        self.may_hold_dirty_data().then_some(self.write_offset_limit)
    }
}

fn pg_inode_key(pg: PgId, inode: InodeId) -> Vec<u8> {
    key(PG_DIRTY_INODE_TABLE, &[&pg.0.to_be_bytes(), &be_bytes(inode.0)])
}

/// Returns the placement groups that hold a file's bytes below `end_offset`; the empty set for
/// `None`. In the worst case, this takes one step for each 16 MiB stripe of the largest possible
/// file.
fn pgs_of_file_up_to_offset(
    inode: InodeId,
    end_offset: Option<u64>,
    count: PgCount,
) -> BTreeSet<PgId> {
    let stripes = end_offset.map_or(0, StripeIndex::count_for_bytes);
    let mut found = BTreeSet::new();
    for stripe in 0..stripes {
        found.insert(PgId::of_stripe(inode, StripeIndex(stripe), count));
        if found.len() == usize::from(count.per_pool()) {
            break;
        }
    }
    found
}

impl StateReader<'_> {
    /// Returns the parameters that map a file's stripes to placement groups: the number of groups
    /// per pool, and whether the cluster has several pools. A pool is a set of placement groups
    /// with one replica count.
    pub(crate) fn pg_count(&self) -> FsResult<PgCount> {
        let raw = u16::try_from(self.counter(StateCounter::PgCount)?).ok();
        raw.and_then(PgCount::of_raw).ok_or_else(|| corrupt("group count"))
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
        let mut from = after_inode.map_or(prefix.clone(), |i| successor_key(&pg_inode_key(pg, i)));
        let mut found = Vec::new();
        loop {
            let page = self.scan_prefix(&prefix, Some(&from), PG_DIRTY_INODES_PER_SCAN);
            let Some((last, _)) = page.last() else { return Ok(found) };
            from = successor_key(last);
            for (k, v) in page {
                if found.len() >= limit {
                    return Ok(found);
                }
                if u64_at(&v, 0)? <= lease_end_command_sequence {
                    found.push(InodeId(u64_at(&k, 3)?));
                }
            }
        }
    }

    /// Returns the placement groups that may have dirty data of an inode.
    pub(crate) fn pgs_with_dirty_data(&self, n: &Inode) -> FsResult<BTreeSet<PgId>> {
        Ok(match self.pg_count()? {
            count if count.total() == 0 => BTreeSet::new(),
            count => pgs_of_file_up_to_offset(n.id, n.dirty_end_offset(), count),
        })
    }

    /// Whether a placement group may have dirty data of an inode, counting only write access that
    /// was granted up to the command with the number `command_sequence`.
    pub(crate) fn may_pg_have_dirty_data_as_of(
        &self,
        pg: PgId,
        inode: InodeId,
        command_sequence: u64,
    ) -> FsResult<bool> {
        match self.0.get(&pg_inode_key(pg, inode)) {
            None => Ok(false),
            Some(v) => Ok(u64_at(&v, 0)? <= command_sequence),
        }
    }

    /// Whether a placement group may have dirty data of an inode.
    pub fn may_pg_have_dirty_data(&self, pg: PgId, inode: InodeId) -> FsResult<bool> {
        self.may_pg_have_dirty_data_as_of(pg, inode, u64::MAX)
    }

    /// Whether a placement group's lost member can be replaced without losing data. That is so if
    /// S3 has every byte that the member acknowledged.
    ///
    /// `lease_end_command_sequence` is the number of commands that had been applied when the
    /// member's lease ended. The member can't have accepted writes that were authorised later.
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
    /// The check and the start of the new epoch are one atomic command, so no writer can slip in
    /// between. The check sees all write access that was granted earlier. Any later access grant
    /// names a cluster map in which the group has its new member, so the grant can't be used at the
    /// lost member (R26).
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
    /// Updates the index that lists, for each placement group, the inodes that may have dirty data
    /// there. Call this when the range in which an inode may have dirty data changes. The range
    /// starts at offset 0, and the two arguments are its old and new end; `None` means no dirty
    /// data.
    pub(crate) fn update_pg_dirty_inode_table(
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
