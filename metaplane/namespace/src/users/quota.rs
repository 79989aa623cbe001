//! Quotas: limits on the file bytes and on the number of directory entries in a volume (R113,
//! R123).
//!
//! Each volume has a *quota account*, which holds its limits and the total usage of its inodes. A
//! job's temporary files also count in a second account, which all jobs of the same user share. An
//! unlinked file counts until its last close.
//!
//! The limit on entries is exact. A client creates files in a delegated directory without asking
//! the leader, using inode numbers that it got in advance. So one entry of the quota is reserved
//! for each of these numbers (R152).
//!
//! The limit on bytes is checked when a client gets permission to write a file, not at each write.
//! That permission reaches to the end of the file's last 16 MiB stripe, so a volume can overshoot
//! its limit.

use crate::StateReader;
use crate::state::counters::StateCounter;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::{InodeQuotaCharge, QuotaUsage, charged_inline_data_bytes};
use crate::state::tables::*;
use ebb_dataplane_protocol::{AccessGrantMode, FileAccessGrant, SessionId, VolumeId};
use ebb_metaplane_protocol::user_table::QuotaLimits;
use ebb_metaplane_protocol::{FsError, FsResult, RetryReason};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeSet;

/// A volume is nearly full if its quota has fewer bytes or directory entries left than this. No
/// directory of such a volume is delegated to a client, so that the leader checks each create
/// against the quota.
const NEARLY_FULL_HEADROOM: QuotaLimits = QuotaLimits { bytes: 256 << 20, names: 4_096 };

/// A volume may have only a limited number of unlinked files that are still open. The limit is this
/// number or the volume's quota of directory entries, whichever is larger.
const OPEN_UNLINKED_FILES_ALLOWANCE_MIN: u64 = 16_384;

/// When a volume exceeds its quota by more than this many bytes, clients lose their permission to
/// write the volume's files on the data nodes.
pub const QUOTA_OVERRUN_BYTES_MAX: u64 = 1 << 30;

/// Quota that is set aside for clients that hold directory delegations. Such a client creates files
/// without asking the leader, so their directory entries and inline data are reserved in advance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct ReservedQuota {
    pub(crate) dir_entry_count: u64,
    pub(crate) inline_data_bytes: u64,
}

/// The quota that is reserved for one session, because its client creates files in delegated
/// directories without asking the leader. Each of the `charged_volumes` reserves the full
/// `reserved_per_volume` in its own quota.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SessionQuotaReservation {
    pub(crate) charged_volumes: BTreeSet<VolumeId>,
    pub(crate) reserved_per_volume: ReservedQuota,
}

impl QuotaUsage {
    pub(crate) fn to_field_array(self) -> [u64; 5] {
        [
            self.dir_entry_count,
            self.file_bytes,
            self.unlinked_bytes,
            self.unlinked_file_count,
            self.inline_data_bytes,
        ]
    }

    /// Returns `self` minus `before`, for each of the five usage fields: directory entries, file
    /// bytes, unlinked bytes, unlinked files, and bytes of inline data.
    pub(crate) fn field_deltas_since(self, before: Self) -> [i64; 5] {
        std::array::from_fn(|i| {
            self.to_field_array()[i].wrapping_sub(before.to_field_array()[i]) as i64
        })
    }

    pub(crate) fn add_field_deltas(&mut self, deltas: [i64; 5]) {
        let sums =
            std::array::from_fn(|i| self.to_field_array()[i].saturating_add_signed(deltas[i]));
        [
            self.dir_entry_count,
            self.file_bytes,
            self.unlinked_bytes,
            self.unlinked_file_count,
            self.inline_data_bytes,
        ] = sums;
    }
}

/// The quota record of a volume: its limits, its current usage, the quota set aside for creates in
/// delegated directories, and its usage over time for billing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct QuotaAccount {
    pub(crate) limits: QuotaLimits,
    pub(crate) used: QuotaUsage,
    pub(crate) reserved_for_delegations: ReservedQuota,
    pub(crate) billing_meter: crate::users::bill::UsageMeter,
}

/// Returns the volume id under which the quota limits for `volume` are stored. Normally that is
/// `volume` itself. But all jobs (temporary directories) of one user share one quota, which has an
/// id of its own.
pub fn limiting_quota_account_id(volume: VolumeId) -> VolumeId {
    volume.owner_if_job_volume().map_or(volume, VolumeId::all_jobs_pseudo_volume)
}

/// Returns the ids of the quotas that an inode in `volume` counts toward: none outside of all
/// volumes. The first is the volume's own quota. A job's temporary directory is a volume too, and
/// its inodes also count toward a quota that all jobs of the same user share.
pub(crate) fn charged_quota_account_ids(volume: VolumeId) -> impl Iterator<Item = VolumeId> {
    let of_jobs = volume.owner_if_job_volume().map(VolumeId::all_jobs_pseudo_volume);
    (volume != VolumeId::NONE).then_some(volume).into_iter().chain(of_jobs)
}

impl Inode {
    /// Returns how often the file's size counts toward the quota: once per name, because each hard
    /// link is a full copy in the bucket.
    pub(crate) fn quota_size_multiplier(&self) -> u64 {
        u64::from(self.nlink.max(1))
    }

    pub(crate) fn quota_charge(&self) -> InodeQuotaCharge {
        let (file_bytes, is_named) =
            (self.used_bytes() * self.quota_size_multiplier(), self.nlink > 0);
        let unlinked_bytes = if is_named { 0 } else { file_bytes };
        // R203: a directory also counts for its evicted files.
        let evicted = self.dir.as_ref().map(|d| d.evicted_totals()).unwrap_or_default();
        InodeQuotaCharge {
            volume: self.volume,
            usage: QuotaUsage {
                dir_entry_count: u64::from(is_named) + evicted.count,
                // A hostile bucket's sizes can add up to any number.
                file_bytes: file_bytes.wrapping_add(evicted.bytes),
                unlinked_bytes,
                unlinked_file_count: (!is_named && !self.is_removal_deferred()).into(),
                inline_data_bytes: charged_inline_data_bytes(
                    self.layout.inline_data_bytes as usize,
                ),
            },
        }
    }
}

impl StateReader<'_> {
    pub(crate) fn quota_account(&self, volume: VolumeId) -> FsResult<Option<QuotaAccount>> {
        self.get_record(&key(QUOTA_ACCOUNT_TABLE, &[&be_bytes(volume.0)]), "account")
    }

    fn charged_quota_accounts(
        &self,
        volume: VolumeId,
    ) -> impl Iterator<Item = FsResult<QuotaAccount>> {
        charged_quota_account_ids(volume).filter_map(|id| self.quota_account(id).transpose())
    }

    /// Checks that a volume's quota has room for `names` more directory entries and `bytes` more
    /// bytes.
    ///
    /// Returns `Again` instead of `QuotaExceeded` if the bytes would fit without the unlinked files
    /// that are still open. Such a file has often been closed already, and its client reports that
    /// a moment later.
    ///
    /// `own_unlinked_bytes` is the size of the growing file if that file is itself unlinked,
    /// otherwise 0. These bytes aren't expected to become free.
    fn check_quota_headroom(
        &self,
        volume: VolumeId,
        names: u64,
        bytes: u64,
        own_unlinked_bytes: u64,
    ) -> FsResult<()> {
        let fits = |used: u64, more: u64, most: u64| more == 0 || used.saturating_add(more) <= most;
        let mut answer = Ok(());
        for account in self.charged_quota_accounts(volume) {
            let QuotaAccount { limits, used, .. } = account?;
            let staying = used
                .file_bytes
                .saturating_sub(used.unlinked_bytes.saturating_sub(own_unlinked_bytes));
            if !fits(used.dir_entry_count, names, limits.names)
                || !fits(staying, bytes, limits.bytes)
            {
                return Err(FsError::QuotaExceeded);
            }
            if !fits(used.file_bytes, bytes, limits.bytes) {
                answer = Err(crate::deferred(RetryReason::QuotaHeldByUnlinked));
            }
        }
        answer
    }

    /// Whether a volume is close to its quota, or has reached its limit of unlinked files that are
    /// still open. Its directories must then not be delegated to clients, so that the leader checks
    /// each create against the quota.
    pub fn is_volume_nearly_full(&self, volume: VolumeId) -> bool {
        self.check_quota_headroom(volume, NEARLY_FULL_HEADROOM.names, NEARLY_FULL_HEADROOM.bytes, 0)
            .is_err()
            || self.is_at_unlinked_file_limit(volume) != Ok(false)
    }

    /// Whether `bytes` exceeds the byte limit of a quota account. False if the account doesn't
    /// exist.
    pub fn is_over_quota(&self, account: VolumeId, bytes: u64) -> bool {
        self.quota_account(account).is_ok_and(|a| a.is_some_and(|a| bytes > a.limits.bytes))
    }

    /// Whether a volume has more directory entries than its quota allows, as after another program
    /// has written to the bucket.
    pub fn is_over_entry_quota(&self, volume: VolumeId) -> FsResult<bool> {
        Ok(self.quota_account(volume)?.is_some_and(|a| a.used.dir_entry_count > a.limits.names))
    }

    /// Whether a quota limits the directory entries of a volume.
    pub fn has_entry_quota(&self, volume: VolumeId) -> FsResult<bool> {
        Ok(self.quota_account(volume)?.is_some_and(|a| a.limits.names < u64::MAX))
    }

    /// Whether a quota limits the bytes in a volume.
    pub(crate) fn has_byte_quota(&self, volume: VolumeId) -> bool {
        self.charged_quota_accounts(volume)
            .any(|account| account.is_ok_and(|a| a.limits.bytes != u64::MAX))
    }

    /// Checks that the quota of a directory's volume has room for more `names` and `bytes`. Returns
    /// `Again` if the room is only taken by delegations or by unlinked files that are still open,
    /// or if there are too many such files.
    pub(crate) fn check_quota_for_adding_to_dir(
        &self,
        dir: &Inode,
        names: u64,
        bytes: u64,
    ) -> FsResult<()> {
        self.check_quota_headroom(dir.volume, names, bytes, 0)?;
        self.check_unreserved_entry_quota(dir.volume, names)?;
        match self.is_at_unlinked_file_limit(dir.volume)? {
            true => Err(crate::deferred(RetryReason::QuotaHeldByUnlinked)),
            false => Ok(()),
        }
    }

    /// Whether a volume has reached its limit of unlinked files that are still open. Their number
    /// is limited because even an empty file takes space in the metadata store.
    fn is_at_unlinked_file_limit(&self, volume: VolumeId) -> FsResult<bool> {
        let is_full = |a: QuotaAccount| {
            a.used.unlinked_file_count >= a.limits.names.max(OPEN_UNLINKED_FILES_ALLOWANCE_MIN)
        };
        Ok(self.quota_account(limiting_quota_account_id(volume))?.is_some_and(is_full))
    }

    /// Checks that `names` new directory entries don't need quota that is reserved for clients with
    /// directory delegations. If they do, fails with the retryable error `Again`. The leader then
    /// recalls the delegations, which frees the unused reservations.
    ///
    /// If the entries exceed the quota even without reservations, this check passes. The caller
    /// must check that separately.
    pub(crate) fn check_unreserved_entry_quota(
        &self,
        volume: VolumeId,
        names: u64,
    ) -> FsResult<()> {
        let id = limiting_quota_account_id(volume);
        let Some(QuotaAccount { limits, used, reserved_for_delegations, .. }) =
            self.quota_account(id)?
        else {
            return Ok(());
        };
        let names_left = limits.names.saturating_sub(used.dir_entry_count);
        let is_in_the_way = (1..=names_left).contains(&names)
            && names + reserved_for_delegations.dir_entry_count > names_left;
        // Ask for a retry only if a delegation exists whose recall can free reserved quota. `ebb
        // fsck` may have removed a session and left its reserved quota behind, and then retrying
        // would never succeed.
        match is_in_the_way && !self.delegation_holders_and_epochs(id)?.is_empty() {
            true => Err(crate::deferred(RetryReason::QuotaHeldByDelegations(id))),
            false => Ok(()),
        }
    }

    /// Returns how many more directory entries may be reserved under a quota, for files that
    /// clients create in delegated directories. The quota's last 4,096 entries are never reserved,
    /// so that ordinary creates rarely wait for a recall. `None`: the quota doesn't limit the
    /// number of entries.
    pub(crate) fn entry_quota_left_to_reserve(&self, account: VolumeId) -> FsResult<Option<u64>> {
        let limited = self.quota_account(account)?.filter(|a| a.limits.names != u64::MAX);
        let taken = |a: &QuotaAccount| {
            a.used.dir_entry_count
                + a.reserved_for_delegations.dir_entry_count
                + NEARLY_FULL_HEADROOM.names
        };
        Ok(limited.map(|a| a.limits.names.saturating_sub(taken(&a))))
    }

    /// Checks that the quota allows writing a file up to the offset `end`.
    pub(crate) fn check_quota_for_write(&self, n: &Inode, end: u64) -> FsResult<()> {
        // Require at least one free byte for an empty file. Once the open succeeds, the client can
        // write to the data nodes without another quota check.
        let more = end.saturating_sub(n.size).max(u64::from(n.size == 0));
        self.check_quota_headroom(
            n.volume,
            0,
            more.saturating_mul(n.quota_size_multiplier()),
            if n.nlink == 0 { n.size } else { 0 },
        )
    }

    /// Checks the quota for the bytes of a tmpfile that gets its first name, in `dir`.
    pub(crate) fn check_quota_for_tmpfile_link(
        &self,
        n: &LoadedInode,
        dir: &Inode,
    ) -> FsResult<()> {
        let InodeQuotaCharge { volume, usage } = n.quota_charge_at_load();
        let counted = if volume == dir.volume { usage.file_bytes } else { 0 };
        self.check_quota_headroom(dir.volume, 0, n.size.saturating_sub(counted), counted)
    }

    /// Whether adding `bytes` would put a volume over its quota by more than
    /// [`QUOTA_OVERRUN_BYTES_MAX`].
    ///
    /// Only a misbehaving client gets that far. Normal clients report their writes each second, and
    /// stop creating files locally when the volume is nearly full.
    pub fn would_be_far_over_quota(&self, volume: VolumeId, bytes: u64) -> bool {
        self.charged_quota_accounts(volume).flatten().any(
            |QuotaAccount { limits, used, .. }| {
                used.file_bytes.saturating_add(bytes)
                    > limits.bytes.saturating_add(QUOTA_OVERRUN_BYTES_MAX)
            },
        )
    }

    /// Builds the signed permission with which a client reads or writes a file on the data nodes.
    /// `end` is the offset up to which the client wants to write.
    ///
    /// If the volume has a byte quota, a permission to write reaches at most to `end` or to the
    /// file's size, whichever is larger. This offset is rounded up to a multiple of 16 MiB. A
    /// higher `granted_write_offset_limit` of the inode is ignored.
    pub(crate) fn make_access_grant_within_quota(
        &self,
        n: &Inode,
        session: SessionId,
        mode: AccessGrantMode,
        end: u64,
    ) -> FsResult<FileAccessGrant> {
        let mut grant = self.make_file_access_grant(n, session, mode)?;
        if mode == AccessGrantMode::Write && self.has_byte_quota(n.volume) {
            grant.write_offset_limit = grant
                .write_offset_limit
                .min(crate::state::inode_parts::round_up_to_stripes(n.size.max(end)));
        }
        Ok(grant)
    }
}

impl QuotaAccountEditor<'_> {
    pub(crate) fn put_account(&mut self, volume: VolumeId, account: &QuotaAccount) {
        self.kv.put_record(&key(QUOTA_ACCOUNT_TABLE, &[&be_bytes(volume.0)]), account);
    }

    /// Sets a volume's quota limits. Creates the volume's quota record if there is none.
    pub(crate) fn upsert_account_limits(&mut self, volume: VolumeId, limits: QuotaLimits) {
        let known = self.reader().quota_account(volume).ok().flatten();
        if known.is_none_or(|account| account.limits != limits) {
            self.put_account(volume, &QuotaAccount { limits, ..known.unwrap_or_default() });
        }
    }

    pub(crate) fn delete_account(&mut self, volume: VolumeId) {
        self.kv.delete(&key(QUOTA_ACCOUNT_TABLE, &[&be_bytes(volume.0)]));
    }

    /// Adds signed changes to the usage in a volume's quota account, if the account exists.
    /// `deltas` has one change for each field of [`QuotaUsage`], as returned by
    /// [`QuotaUsage::field_deltas_since`].
    pub(crate) fn add_usage_field_deltas(
        &mut self,
        volume: VolumeId,
        deltas: [i64; 5],
    ) -> FsResult<()> {
        if let Some(mut account) = self.reader().quota_account(volume)? {
            account.accumulate_usage_until(self.now);
            account.used.add_field_deltas(deltas);
            account.billing_meter.peak_bytes =
                account.billing_meter.peak_bytes.max(account.used.file_bytes);
            self.put_account(volume, &account);
        }
        Ok(())
    }

    /// Updates the quota accounts when a session's reservation changes from `old` to `new`. The
    /// reservation is the directory entries and inline bytes set aside for the session's creates in
    /// delegated directories.
    pub(crate) fn replace_session_reservation(
        &mut self,
        old: &SessionQuotaReservation,
        new: &SessionQuotaReservation,
    ) -> FsResult<()> {
        for id in old.charged_volumes.union(&new.charged_volumes) {
            let part = |r: &SessionQuotaReservation| {
                r.charged_volumes.contains(id).then_some(r.reserved_per_volume)
            };
            let (old, new) = (part(old).unwrap_or_default(), part(new).unwrap_or_default());
            if old != new
                && let Some(mut account) = self.reader().quota_account(*id)?
            {
                let ReservedQuota { dir_entry_count, inline_data_bytes } =
                    &mut account.reserved_for_delegations;
                *dir_entry_count =
                    dir_entry_count.saturating_sub(old.dir_entry_count) + new.dir_entry_count;
                *inline_data_bytes =
                    inline_data_bytes.saturating_sub(old.inline_data_bytes) + new.inline_data_bytes;
                self.put_account(*id, &account);
            }
        }
        let sum = |r: &SessionQuotaReservation| {
            (r.reserved_per_volume.inline_data_bytes * r.charged_volumes.len() as u64) as i64
        };
        self.kv.add_to_counter(StateCounter::ReservedInlineBytes, sum(new) - sum(old)).map(drop)
    }

    /// Updates the accounts after a change of an inode's name, size or volume.
    pub(crate) fn replace_inode_quota_charge(
        &mut self,
        old: InodeQuotaCharge,
        new: InodeQuotaCharge,
    ) -> FsResult<()> {
        let mut before = old.usage;
        if old.volume != new.volume {
            let deltas = QuotaUsage::default().field_deltas_since(std::mem::take(&mut before));
            charged_quota_account_ids(old.volume)
                .try_for_each(|id| self.add_usage_field_deltas(id, deltas))?;
        }
        if new.usage != before {
            charged_quota_account_ids(new.volume).try_for_each(|id| {
                self.add_usage_field_deltas(id, new.usage.field_deltas_since(before))
            })?;
        }
        Ok(())
    }
}
