//! An index of the inodes that may have dirty data in each placement group (PROTOCOL R23, R24). It
//! decides whether the only member of a placement group may be replaced when that member is
//! unreachable.
//!
//! [`CommandContext::save_inode`] maintains the index, so no change of an inode can bypass it. An inode is listed
//! for the placement group of each stripe below its allocation limit, exactly while a grant above
//! its clean generation exists (I2), with or without a name. The value is the sequence number of
//! the command that first listed the inode. A grant that was issued after the node's lease ended
//! can't have been used on that node. The leader knows the leases, and passes that point as
//! `cut_off`.

use crate::StateReader;
use crate::state::counters::StateCounter;
use crate::state::inode::Inode;
use crate::state::tables::*;
use ebb_dataplane_protocol::{CoreRef, InodeId, PgCount, PgEpoch, PgId, StripeIndex};
use ebb_metaplane_protocol::{FsError, FsResult};
use std::collections::BTreeSet;

/// Number of index records of a placement group that one scan of the store reads.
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

/// Returns the placement groups of a file's stripes below the offset `limit`. The loop is bounded
/// by the number of stripes of the largest possible file.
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
    /// Returns the cluster's number of placement groups and pools, which decides how stripes are
    /// mapped to groups.
    pub(crate) fn pg_count(&self) -> FsResult<PgCount> {
        let raw = u16::try_from(self.counter(StateCounter::PgCount)?).ok();
        raw.and_then(PgCount::of_raw).ok_or_else(|| corrupt("group count"))
    }

    /// Returns up to `limit` inodes after `after_inode` whose dirty data may exist only on the lost
    /// member of a placement group. `cut_off` is the number of commands that were applied when that
    /// member's lease ended.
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

    /// Whether a placement group may have dirty data of an inode, from a write grant with a command
    /// sequence number up to `cut_off`.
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

    /// Whether the lost member of a placement group can be replaced without data loss: S3 has every
    /// byte that the member acknowledged. `cut_off` is the number of commands that were applied
    /// when its lease ended.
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
    /// Replaces the lost member of a placement group, unless it may have the only copy of dirty
    /// data (R23, R24). The check and the new epoch are one command. So the check sees every
    /// earlier grant, and every later grant requires a cluster map that only the new member has
    /// (R26).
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
    /// Updates the index of dirty inodes per placement group, after the end offset of an inode's
    /// possibly dirty range has changed from `before` to `now`.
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
