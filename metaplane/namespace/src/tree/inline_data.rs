//! Inline data: the initial content of a small file, which the state machine keeps until the file
//! is flushed to S3 (PROTOCOL R142).
//!
//! Inline data takes the place of the file's backing S3 object. Later writes never change the
//! inline data: they go to the data nodes, and override it in reads. A truncate shortens the inline
//! data. A completed flush deletes it, and so does the deletion of the inode.
//!
//! The total size of inline data is limited (I9). One user's volumes and jobs get only a share of
//! that total (R151).

use crate::StateReader;
use crate::state::counters::StateCounter;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::{InlineDataFootprint, charged_inline_data_bytes};
use crate::state::tables::*;
use crate::users::quota::QuotaAccount;
use ebb_dataplane_protocol::share::is_user_within_table_fair_share;
use ebb_dataplane_protocol::{
    ContentId, FileLayout, InlineData, InodeId, Lineage, UserId, VolumeId,
};
use ebb_metaplane_protocol::user_table::UserTable;
use ebb_metaplane_protocol::{FsError, FsResult};

/// Maximum total bytes of small files' content that one metadata shard stores inline, not counting
/// the first 2 KiB of each file. Temporary files below `.ebb/jobs` may use at most half of this
/// limit. The setting `inline_bytes_max` replaces this value.
const INLINE_TABLE_BYTES_MAX: u64 = 256 << 20;

/// Describes the table of inline data when it is so full that some new files can't store their data
/// inline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InlineDataSpaceWarning {
    /// Total bytes of small files' content that this metadata shard stores. The first 2 KiB of each
    /// file don't count, because the file's other records take that much space anyway.
    pub used_bytes: u64,
    /// The user who has the most file content stored in this metadata shard, and how many bytes
    /// that is, without the first 2 KiB of each file. Only small files are stored there.
    pub largest_user_and_bytes: Option<(UserId, u64)>,
}

/// How much space for inline data (small files' content in the metadata plane) some volumes use,
/// such as all volumes of one user. The first 2 KiB of each file don't count.
#[derive(Clone, Copy, Debug, Default)]
struct InlineDataUsage {
    stored_bytes: u64,
    /// Bytes set aside for the content of small files that clients create in delegated directories,
    /// and haven't sent yet.
    reserved_bytes: u64,
}

impl InlineDataUsage {
    fn add_quota_account_usage(self, account: Option<QuotaAccount>) -> Self {
        let QuotaAccount { used, reserved_for_delegations: reserved, .. } =
            account.unwrap_or_default();
        Self {
            stored_bytes: self.stored_bytes + used.inline_data_bytes,
            reserved_bytes: self.reserved_bytes + reserved.inline_data_bytes,
        }
    }

    /// Whether a user may add `more` bytes of inline data without exceeding a fair share of the
    /// space. `self` is that user's current usage. `capacity_bytes` is the space for all users
    /// together, and `total_used_bytes` is how much of it is taken, both in bytes.
    fn can_add_within_fair_share(
        self,
        more: u64,
        total_used_bytes: u64,
        capacity_bytes: u64,
    ) -> bool {
        let more = more + self.reserved_bytes;
        is_user_within_table_fair_share(
            capacity_bytes as usize,
            (total_used_bytes + more) as usize,
            (self.stored_bytes + more) as usize,
        )
    }
}

impl Inode {
    pub(crate) fn inline_data_footprint(&self) -> InlineDataFootprint {
        InlineDataFootprint {
            size_bytes: self.layout.inline_data_bytes,
            is_in_job_dir: self.has_inline_data() && self.is_in_job_dir(),
        }
    }

    pub(crate) fn has_inline_data(&self) -> bool {
        self.layout.inline_data_bytes > 0
    }
}

impl StateReader<'_> {
    fn inline_bytes_max(&self) -> FsResult<u64> {
        Ok(match self.counter(StateCounter::InlineBytesMax)? {
            0 => INLINE_TABLE_BYTES_MAX,
            set => set,
        })
    }

    /// Fills in `layout.inline_data` with a small file's content from the key-value store. Leaves
    /// the field empty if the stored length no longer matches `layout`, which means that `layout`
    /// is outdated.
    pub fn load_inline_data_into_layout(&self, inode: InodeId, layout: &mut FileLayout) {
        if layout.inline_data_bytes > 0 {
            let inline_data = self.0.get(&key(INLINE_DATA_TABLE, &[&be_bytes(inode.0)]));
            layout.inline_data = InlineData(
                inline_data
                    .filter(|b| b.len() == layout.inline_data_bytes as usize)
                    .unwrap_or_default(),
            );
        }
    }

    /// Returns a copy of the inode's `FileLayout`, with the file's inline data loaded from the
    /// key-value store.
    pub(crate) fn layout_of(&self, n: &Inode) -> FsResult<FileLayout> {
        let mut layout = n.layout.clone();
        self.load_inline_data_into_layout(n.id, &mut layout);
        if layout.is_inline_data_omitted() {
            Err(corrupt_record_error("inline data"))
        } else {
            Ok(layout)
        }
    }

    /// Returns how much space for small files' content (inline data) all jobs of a user take in
    /// this metadata shard. This includes space reserved for files that clients haven't sent yet.
    fn inline_data_usage_in_jobs(&self, user: UserId) -> FsResult<InlineDataUsage> {
        Ok(InlineDataUsage::default()
            .add_quota_account_usage(self.quota_account(VolumeId::all_jobs_pseudo_volume(user))?))
    }

    /// Returns how many bytes of inline data are stored in, or set aside for, all volumes and
    /// temporary job directories of a user.
    fn user_inline_data_usage(
        &self,
        user_table: &UserTable,
        user: UserId,
    ) -> FsResult<InlineDataUsage> {
        let mut own = user_table.volumes.iter().filter(|volume| volume.owner == user);
        own.try_fold(self.inline_data_usage_in_jobs(user)?, |sum, v| {
            Ok(sum.add_quota_account_usage(self.quota_account(v.id)?))
        })
    }

    /// Returns how much space the owner of `volume` uses for small files' content in this metadata
    /// shard (inline data). Returns zero if the volume has no owner, as for files outside of all
    /// volumes.
    fn volume_owner_inline_data_usage(&self, volume: VolumeId) -> FsResult<InlineDataUsage> {
        let user_table = self.user_table()?;
        let of_table = || user_table.volumes.iter().find(|v| v.id == volume).map(|v| v.owner);
        let owner = volume.owner_if_job_volume().or_else(of_table);
        owner.map_or(Ok(InlineDataUsage::default()), |owner| {
            self.user_inline_data_usage(&user_table, owner)
        })
    }

    /// Checks that the state machine has space to store the content of a small new file in `dir`.
    /// `charged_bytes` is the file's size without its first 2 KiB, which are free.
    ///
    /// Fails with `TooLarge` if the file exceeds the metadata shard's limit, the lower limit for
    /// jobs' files, or the volume owner's fair share of either. The client can then write the file
    /// to the data nodes instead.
    pub(crate) fn check_space_for_inline_data(
        &self,
        charged_bytes: u64,
        dir: &Inode,
    ) -> FsResult<()> {
        if charged_bytes == 0 || self.has_space_for_inline_data(charged_bytes, dir)? {
            return Ok(());
        }
        Err(FsError::TooLarge)
    }

    fn has_space_for_inline_data(&self, charged_bytes: u64, dir: &Inode) -> FsResult<bool> {
        if dir.is_in_job_dir() {
            let (used, size) =
                (self.counter(StateCounter::JobInlineBytes)?, self.inline_bytes_max()? / 2);
            let own = self
                .inline_data_usage_in_jobs(dir.volume.owner_if_job_volume().unwrap_or_default())?;
            if used + charged_bytes > size
                || !own.can_add_within_fair_share(charged_bytes, used, size)
            {
                return Ok(false);
            }
        }
        let (used, size) = (self.counter(StateCounter::InlineBytes)?, self.inline_bytes_max()?);
        // Each user may take only a fair share of the space for inline data. First check that as if
        // one user owned all inline data. If even this fits, so does the real owner's usage, and
        // the possibly large user table needn't be read.
        let all = InlineDataUsage {
            stored_bytes: used,
            reserved_bytes: self.counter(StateCounter::ReservedInlineBytes)?,
        };
        Ok(used + charged_bytes <= size
            && (all.can_add_within_fair_share(charged_bytes, used, size)
                || self.volume_owner_inline_data_usage(dir.volume)?.can_add_within_fair_share(
                    charged_bytes,
                    used,
                    size,
                )))
    }

    /// Whether the state machine may store `charged_bytes` more of small files' content in `dir`,
    /// for changes that arrive after their session has ended.
    ///
    /// Programs were already told that these writes succeeded, so the limit is looser than usual.
    /// The volume's owner may fill up to 7/8 of the space (with jobs' files, half as much),
    /// whatever other users have stored. The caller checks this only for sessions that used a
    /// token.
    pub(crate) fn can_store_ended_session_inline_data(
        &self,
        charged_bytes: u64,
        dir: &Inode,
    ) -> FsResult<bool> {
        let fits =
            |own: InlineDataUsage, size: u64| own.stored_bytes + charged_bytes <= size - size / 8;
        if charged_bytes == 0 {
            return Ok(true);
        }
        if let Some(owner) = dir.volume.owner_if_job_volume()
            && !fits(self.inline_data_usage_in_jobs(owner)?, self.inline_bytes_max()? / 2)
        {
            return Ok(false);
        }
        let all = InlineDataUsage {
            stored_bytes: self.counter(StateCounter::InlineBytes)?,
            reserved_bytes: 0,
        };
        Ok(fits(all, self.inline_bytes_max()?)
            || fits(self.volume_owner_inline_data_usage(dir.volume)?, self.inline_bytes_max()?))
    }

    /// Returns a report if this metadata shard is running out of space for small files' content
    /// (inline data), and else `None`. The space counts as running out if at least one user
    /// couldn't store another file of the maximum inline size.
    pub fn inline_data_space_warning(&self) -> FsResult<Option<InlineDataSpaceWarning>> {
        let (more, size) =
            (charged_inline_data_bytes(InlineData::BYTES_MAX), self.inline_bytes_max()?);
        let bytes = self.counter(StateCounter::InlineBytes)?;
        let in_jobs = self.counter(StateCounter::JobInlineBytes)?;
        if bytes < size / 4 {
            return Ok(None);
        }
        let mut is_crowded = bytes + more > size || in_jobs + more > size / 2;
        let (user_table, mut largest) = (self.user_table()?, (0, UserId::OPERATOR));
        for user in user_table.users.iter().map(|user| user.id).chain([UserId::OPERATOR]) {
            let own = self.user_inline_data_usage(&user_table, user)?;
            is_crowded |= !own.can_add_within_fair_share(more, bytes, size)
                || !self.inline_data_usage_in_jobs(user)?.can_add_within_fair_share(
                    more,
                    in_jobs,
                    size / 2,
                );
            largest = largest.max((own.stored_bytes, user));
        }
        let largest = (largest.0 > 0).then_some((largest.1, largest.0));
        Ok(is_crowded.then_some(InlineDataSpaceWarning {
            used_bytes: bytes,
            largest_user_and_bytes: largest,
        }))
    }
}

impl CommandContext<'_> {
    /// Gives a new inode its inline data. The caller saves the inode.
    pub(crate) fn set_inline_data(&mut self, n: &mut Inode, inline_data: &InlineData) {
        (n.size, n.layout.content_id) = (inline_data.0.len() as u64, ContentId(1));
        n.layout.inline_data_bytes = inline_data.0.len() as u32;
        self.put_inline_data(n.id, inline_data);
    }

    pub(crate) fn put_inline_data(&mut self, inode: InodeId, inline_data: &InlineData) {
        if !inline_data.0.is_empty() {
            self.kv.put_new(&key(INLINE_DATA_TABLE, &[&be_bytes(inode.0)]), &inline_data.0);
        }
    }

    /// Marks a small file's data as lost, because its content in the state machine is damaged. The
    /// file can't be opened any more without truncating it to zero, and its open handles get
    /// ESTALE.
    pub(crate) fn mark_inline_data_lost(&mut self, mut n: LoadedInode) -> FsResult<()> {
        if n.may_hold_dirty_data() || n.is_being_flushed() {
            return self.abandon_file_dirty_data(n.id);
        }
        (n.layout.inline_data_bytes, n.layout.object_lineage) =
            (0, Lineage(n.layout.object_lineage.0 + 1));
        (n.is_data_lost, n.flush_phase) = (true, FlushPhase::Clean);
        self.save_inode(n)
    }

    /// Updates the stored inline data of an inode, and the counters of inline bytes, from the old
    /// size `was` to the new size `is`. Shortens or deletes the stored bytes as needed. Called
    /// whenever an inode is saved or deleted.
    pub(crate) fn update_inline_data_table(
        &mut self,
        inode: InodeId,
        was: InlineDataFootprint,
        is: InlineDataFootprint,
    ) -> FsResult<()> {
        if was == is {
            return Ok(());
        }
        let place = key(INLINE_DATA_TABLE, &[&be_bytes(inode.0)]);
        if is.size_bytes == 0 {
            self.kv.delete(&place);
        } else if is.size_bytes < was.size_bytes
            && let Some(mut inline_data) = self.kv.get(&place)
        {
            inline_data.truncate(is.size_bytes as usize);
            self.kv.put(&place, &inline_data);
        }
        for ((counter, was), (_, is)) in
            was.amounts_by_counter().into_iter().zip(is.amounts_by_counter())
        {
            self.kv.add_to_counter(counter, is - was)?;
        }
        Ok(())
    }
}
