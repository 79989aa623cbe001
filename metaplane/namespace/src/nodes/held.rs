//! For each placement group, the inodes whose bytes may be missing in S3 (PROTOCOL R23, R24). This
//! table decides whether the only member of a group may be replaced when it is cut off.
//!
//! [`Ctx::save`] maintains the table, so no change of an inode can bypass it. An inode is listed
//! for the group of each stripe below its allocation limit, exactly while a grant above its clean
//! generation exists (I2), with or without a name. The value is the machine's sequence when the
//! inode was first listed. A grant from after the cut-off can't have been used at the lost node.
//! The leader knows the leases, and says when a node was cut off.

use crate::Reader;
use crate::state::counters::Counter;
use crate::state::inode::Inode;
use crate::state::tables::*;
use ebb_dataplane_protocol::{CoreRef, InodeId, PgCount, PgEpoch, PgId, StripeIndex};
use ebb_metaplane_protocol::{FsError, FsResult};
use std::collections::BTreeSet;

/// Entries of a group that one step reads.
const RECORDS_PER_SCAN: usize = 1_000;

impl Inode {
    /// End of the range whose bytes only nodes may have; `None`: S3 has all of it.
    pub(crate) fn dirty_end_offset(&self) -> Option<u64> {
        self.may_hold_dirty_data().then_some(self.alloc_limit)
    }
}

fn pg_inode_key(pg: PgId, inode: InodeId) -> Vec<u8> {
    key(PG_DIRTY_INODE_TABLE, &[&pg.0.to_be_bytes(), &be(inode.0)])
}

/// The groups of a file's stripes below `limit`. The work is bounded by the stripes of the largest
/// file.
fn groups_of_stripes(inode: InodeId, limit: Option<u64>, count: PgCount) -> BTreeSet<PgId> {
    let stripes = limit.map_or(0, StripeIndex::count_for);
    let mut found = BTreeSet::new();
    for stripe in 0..stripes {
        found.insert(PgId::of(inode, StripeIndex(stripe), count));
        if found.len() == usize::from(count.per_pool()) {
            break;
        }
    }
    found
}

impl Reader<'_> {
    /// How files are spread over placement groups.
    pub(crate) fn pg_count(&self) -> FsResult<PgCount> {
        let raw = u16::try_from(self.counter(Counter::PgCount)?).ok();
        raw.and_then(PgCount::of_raw).ok_or_else(|| corrupt("group count"))
    }

    /// Inodes after `after_inode` of which a group's lost member may have the only copy of bytes,
    /// if it was cut off at the machine's sequence `cut_off`.
    pub fn held_in(
        &self,
        pg: PgId,
        cut_off: u64,
        after_inode: Option<InodeId>,
        limit: usize,
    ) -> FsResult<Vec<InodeId>> {
        let prefix = key(PG_DIRTY_INODE_TABLE, &[&pg.0.to_be_bytes()]);
        let mut from = after_inode.map_or(prefix.clone(), |i| after(&pg_inode_key(pg, i)));
        let mut found = Vec::new();
        loop {
            let page = self.scan_prefix(&prefix, Some(&from), RECORDS_PER_SCAN);
            let Some((last, _)) = page.last() else { return Ok(found) };
            from = after(last);
            for (k, v) in page {
                if found.len() >= limit {
                    return Ok(found);
                }
                if u64_at(&v, 0)? <= cut_off {
                    found.push(InodeId(u64_at(&k, 3)?));
                }
            }
        }
    }

    /// Groups that list an inode.
    pub(crate) fn groups_with_dirty_data(&self, n: &Inode) -> FsResult<BTreeSet<PgId>> {
        Ok(match self.pg_count()? {
            count if count.total() == 0 => BTreeSet::new(),
            count => groups_of_stripes(n.id, n.dirty_end_offset(), count),
        })
    }

    /// Whether [`Reader::held_in`] returns an inode.
    pub(crate) fn had_dirty_data_at(
        &self,
        pg: PgId,
        inode: InodeId,
        cut_off: u64,
    ) -> FsResult<bool> {
        match self.0.get(&pg_inode_key(pg, inode)) {
            None => Ok(false),
            Some(v) => Ok(u64_at(&v, 0)? <= cut_off),
        }
    }

    /// Whether a group may have bytes of an inode that S3 doesn't have.
    pub fn may_hold(&self, pg: PgId, inode: InodeId) -> FsResult<bool> {
        self.had_dirty_data_at(pg, inode, u64::MAX)
    }

    /// Whether a group's lost member may be replaced: S3 has every byte that the member, cut off at
    /// `cut_off`, ever acknowledged.
    pub fn may_replace_member(&self, pg: PgId, cut_off: u64) -> FsResult<bool> {
        Ok(self.held_in(pg, cut_off, None, 1)?.is_empty())
    }
}

impl MapEditor<'_> {
    /// Replaces the lost member of a group (R23, R24). One command both checks for data that only
    /// the lost node may have, and begins the new epoch. So the check sees each earlier grant, and
    /// each later grant names a map that only the new member knows (R26).
    pub(crate) fn replace_member(
        &mut self,
        pg: PgId,
        from: PgEpoch,
        members: &[CoreRef],
        cut_off: u64,
    ) -> FsResult<()> {
        if !self.read().may_replace_member(pg, cut_off)? {
            return Err(FsError::Invalid(format!("group {pg} holds data that S3 does not")));
        }
        self.change_members(pg, from, members, true)
    }
}

impl Ctx<'_> {
    /// Updates the table when the range of an inode's unstored bytes has changed.
    pub(crate) fn update_pg_dirty_table(
        &mut self,
        inode: InodeId,
        before: Option<u64>,
        now: Option<u64>,
    ) -> FsResult<()> {
        if before == now {
            return Ok(());
        }
        let count = self.read().pg_count()?;
        if count.total() == 0 {
            return Ok(());
        }
        let (old, new) =
            (groups_of_stripes(inode, before, count), groups_of_stripes(inode, now, count));
        for pg in old.difference(&new) {
            self.kv.delete(&pg_inode_key(*pg, inode));
        }
        let since = be(self.sequence);
        for pg in new.difference(&old) {
            self.kv.put_new(&pg_inode_key(*pg, inode), &since);
        }
        Ok(())
    }
}
