//! Inline data: the first content of a small file, which the state machine keeps until S3 has it
//! (PROTOCOL R142).
//!
//! Inline data is the base of its file, as an object in S3 would be. It is never rewritten: later
//! writes go to the data nodes, on top of it. A truncate shortens it. It is deleted with its inode,
//! or when a flush commits. The table of inline data has a limit (I9), and the volumes and jobs of
//! one user get only a share of the table (R151).

use crate::Reader;
use crate::state::counters::Counter;
use crate::state::dirtiness::Phase;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::{InlineCharge, inline_data_weight};
use crate::state::tables::*;
use crate::users::quota::Account;
use ebb_dataplane_protocol::share::has_capacity;
use ebb_dataplane_protocol::{
    ContentId, FileLayout, InlineData, InodeId, Lineage, UserId, VolumeId,
};
use ebb_metaplane_protocol::user_table::UserTable;
use ebb_metaplane_protocol::{FsError, FsResult};

/// Maximum bytes of inline data in one metadata shard, not counting the first 2 KiB of each file.
/// Files of jobs may use half of it.
const INLINE_TABLE_BYTES_MAX: u64 = 256 << 20;

/// Describes the table of inline data when it is so full that some new files can't store their data
/// inline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CrowdedInlineTable {
    /// Bytes of all inline data that count toward the table's limit.
    pub bytes: u64,
    /// The user with the most inline data, and how many of that user's bytes count toward the
    /// limit.
    pub largest: Option<(UserId, u64)>,
}

/// The bytes of inline data that some quota accounts have stored and reserved, as counted toward
/// the limit.
#[derive(Clone, Copy, Debug, Default)]
struct InlineDataWeight {
    stored: u64,
    /// Bytes of inline data that sessions with delegations may still send in their batches.
    reserved: u64,
}

impl InlineDataWeight {
    fn with(self, account: Option<Account>) -> Self {
        let Account { used, reserved, .. } = account.unwrap_or_default();
        Self {
            stored: self.stored + used.inline_bytes,
            reserved: self.reserved + reserved.inline_bytes,
        }
    }

    /// Whether a user with this much inline data may add `more` bytes and stay within a fair share.
    /// The table's limit is `size` bytes, of which all users have taken `used`.
    fn is_within_fair_share(self, more: u64, used: u64, size: u64) -> bool {
        let more = more + self.reserved;
        has_capacity(size as usize, (used + more) as usize, (self.stored + more) as usize)
    }
}

impl Inode {
    pub(crate) fn inline_charge(&self) -> InlineCharge {
        InlineCharge {
            bytes: self.layout.inline_bytes,
            in_job: self.has_inline_data() && self.is_in_job(),
        }
    }

    pub(crate) fn has_inline_data(&self) -> bool {
        self.layout.inline_bytes > 0
    }
}

impl Reader<'_> {
    /// Copies an inode's inline data into `layout`. If the data has changed since the layout was
    /// made, the layout stays without data; a newer layout exists then.
    pub fn fill_layout(&self, inode: InodeId, layout: &mut FileLayout) {
        if layout.inline_bytes > 0 {
            let inline_data = self.0.get(&key(INLINE_DATA_TABLE, &[&be(inode.0)]));
            layout.inline_data = InlineData(
                inline_data.filter(|b| b.len() == layout.inline_bytes as usize).unwrap_or_default(),
            );
        }
    }

    /// The layout of an inode, with its inline data.
    pub(crate) fn layout_of(&self, n: &Inode) -> FsResult<FileLayout> {
        let mut layout = n.layout.clone();
        self.fill_layout(n.id, &mut layout);
        if layout.lacks_inline_data() { Err(corrupt("inline data")) } else { Ok(layout) }
    }

    /// Sums up the stored and reserved inline data in a user's jobs.
    fn inline_weight_in_jobs_of(&self, user: UserId) -> FsResult<InlineDataWeight> {
        Ok(InlineDataWeight::default().with(self.account(VolumeId::of_jobs(user))?))
    }

    /// Sums up the stored and reserved inline data in a user's volumes and jobs.
    fn inline_weight_of_user(
        &self,
        user_table: &UserTable,
        user: UserId,
    ) -> FsResult<InlineDataWeight> {
        let mut own = user_table.volumes.iter().filter(|volume| volume.owner == user);
        own.try_fold(self.inline_weight_in_jobs_of(user)?, |sum, v| {
            Ok(sum.with(self.account(v.id)?))
        })
    }

    /// Sums up the stored and reserved inline data of the user who owns a volume. Returns zero for
    /// files outside of all volumes, which have no owner.
    fn inline_weight_of_owner(&self, volume: VolumeId) -> FsResult<InlineDataWeight> {
        let user_table = self.user_table()?;
        let of_table = || user_table.volumes.iter().find(|v| v.id == volume).map(|v| v.owner);
        let owner = volume.job_owner().or_else(of_table);
        owner.map_or(Ok(InlineDataWeight::default()), |owner| {
            self.inline_weight_of_user(&user_table, owner)
        })
    }

    /// Refuses more inline data in a directory if the table, or the owner's share of it, is full.
    /// The client can still write the file to the data nodes.
    pub(crate) fn check_space_for_inline_data(&self, weight: u64, dir: &Inode) -> FsResult<()> {
        if weight == 0 || self.has_space_for_inline_data(weight, dir)? {
            return Ok(());
        }
        Err(FsError::TooLarge)
    }

    fn has_space_for_inline_data(&self, weight: u64, dir: &Inode) -> FsResult<bool> {
        if dir.is_in_job() {
            let (used, size) = (self.counter(Counter::JobInlineBytes)?, INLINE_TABLE_BYTES_MAX / 2);
            let own = self.inline_weight_in_jobs_of(dir.volume.job_owner().unwrap_or_default())?;
            if used + weight > size || !own.is_within_fair_share(weight, used, size) {
                return Ok(false);
            }
        }
        let (used, size) = (self.counter(Counter::InlineBytes)?, INLINE_TABLE_BYTES_MAX);
        // Avoid reading the user table, which may be large: the owner's share needs no check if the
        // data would fit even with one user owning all inline data.
        let all = InlineDataWeight {
            stored: used,
            reserved: self.counter(Counter::ReservedInlineBytes)?,
        };
        Ok(used + weight <= size
            && (all.is_within_fair_share(weight, used, size)
                || self
                    .inline_weight_of_owner(dir.volume)?
                    .is_within_fair_share(weight, used, size)))
    }

    /// Whether a batch from a token's ended session may add inline data in a directory. The limit
    /// is looser than usual, because programs were already told that their writes succeeded: other
    /// users' data doesn't count, and the owner may exceed its share.
    pub(crate) fn has_space_for_late_inline_data(
        &self,
        weight: u64,
        dir: &Inode,
    ) -> FsResult<bool> {
        let fits = |own: InlineDataWeight, size: u64| own.stored + weight <= size - size / 8;
        if weight == 0 {
            return Ok(true);
        }
        if let Some(owner) = dir.volume.job_owner()
            && !fits(self.inline_weight_in_jobs_of(owner)?, INLINE_TABLE_BYTES_MAX / 2)
        {
            return Ok(false);
        }
        let all = InlineDataWeight { stored: self.counter(Counter::InlineBytes)?, reserved: 0 };
        Ok(fits(all, INLINE_TABLE_BYTES_MAX)
            || fits(self.inline_weight_of_owner(dir.volume)?, INLINE_TABLE_BYTES_MAX))
    }

    /// Describes the table of inline data if it is so full that some directory would refuse inline
    /// data of the maximum size. Otherwise returns `None`.
    pub fn crowded_inline_table(&self) -> FsResult<Option<CrowdedInlineTable>> {
        let (more, size) = (inline_data_weight(InlineData::BYTES_MAX), INLINE_TABLE_BYTES_MAX);
        let bytes = self.counter(Counter::InlineBytes)?;
        let in_jobs = self.counter(Counter::JobInlineBytes)?;
        if bytes < size / 4 {
            return Ok(None);
        }
        let mut is_crowded = bytes + more > size || in_jobs + more > size / 2;
        let (user_table, mut largest) = (self.user_table()?, (0, UserId::OPERATOR));
        for user in user_table.users.iter().map(|user| user.id).chain([UserId::OPERATOR]) {
            let own = self.inline_weight_of_user(&user_table, user)?;
            is_crowded |= !own.is_within_fair_share(more, bytes, size)
                || !self.inline_weight_in_jobs_of(user)?.is_within_fair_share(
                    more,
                    in_jobs,
                    size / 2,
                );
            largest = largest.max((own.stored, user));
        }
        let largest = (largest.0 > 0).then_some((largest.1, largest.0));
        Ok(is_crowded.then_some(CrowdedInlineTable { bytes, largest }))
    }
}

impl Ctx<'_> {
    /// Gives a new inode its inline data. The caller saves the inode.
    pub(crate) fn set_inline_data(&mut self, n: &mut Inode, inline_data: &InlineData) {
        (n.size, n.layout.content) = (inline_data.0.len() as u64, ContentId(1));
        n.layout.inline_bytes = inline_data.0.len() as u32;
        self.put_inline_data(n.id, inline_data);
    }

    pub(crate) fn put_inline_data(&mut self, inode: InodeId, inline_data: &InlineData) {
        if !inline_data.0.is_empty() {
            self.kv.put_new(&key(INLINE_DATA_TABLE, &[&be(inode.0)]), &inline_data.0);
        }
    }

    /// Marks a file as lost because its inline data is damaged. The file can't be opened any more,
    /// and its handles become stale.
    pub(crate) fn mark_inline_data_lost(&mut self, mut n: LoadedInode) -> FsResult<()> {
        if n.may_hold_dirty_data() || matches!(n.phase, Phase::Sealing(_) | Phase::Flushing(_)) {
            return self.abandon_inode(n.id);
        }
        (n.layout.inline_bytes, n.layout.lineage) = (0, Lineage(n.layout.lineage.0 + 1));
        (n.lost, n.phase) = (true, Phase::Clean);
        self.save(n)
    }

    /// Shortens or deletes an inode's stored inline data, and updates the counters of inline data,
    /// when the inode is saved or deleted.
    pub(crate) fn update_inline_table(
        &mut self,
        inode: InodeId,
        was: InlineCharge,
        is: InlineCharge,
    ) -> FsResult<()> {
        if was == is {
            return Ok(());
        }
        let place = key(INLINE_DATA_TABLE, &[&be(inode.0)]);
        if is.bytes == 0 {
            self.kv.delete(&place);
        } else if is.bytes < was.bytes
            && let Some(mut inline_data) = self.kv.get(&place)
        {
            inline_data.truncate(is.bytes as usize);
            self.kv.put(&place, &inline_data);
        }
        for ((counter, was), (_, is)) in was.counts().into_iter().zip(is.counts()) {
            self.kv.add(counter, is - was)?;
        }
        Ok(())
    }
}
