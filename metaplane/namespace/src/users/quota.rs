//! Quotas: limits on the bytes of files and the names in a volume (R113, R123).
//!
//! Each volume has an *account*: its limits, and the sums over all inodes that have its volume id.
//! A job also counts in the account of all its owner's jobs. An unlinked file counts until its last
//! close.
//!
//! Names are limited exactly: a session with delegations in a volume *reserves* a name there for
//! each inode number that it has (R152). Bytes are checked at the grant, not at the write: a client
//! may write to the end of a file's last 16 MiB without a new grant.

use crate::Reader;
use crate::state::counters::Counter;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::{Charge, Usage, inline_data_weight};
use crate::state::tables::*;
use ebb_dataplane_protocol::{Grant, GrantMode, SessionId, VolumeId, codec};
use ebb_metaplane_protocol::user_table::Limits;
use ebb_metaplane_protocol::{FsError, FsResult};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeSet;

/// A volume with fewer free bytes or names than this is nearly full. Its directories aren't
/// delegated, so that the leader checks each create against the quota.
const NEARLY_FULL_HEADROOM: Limits = Limits { bytes: 256 << 20, names: 4_096 };

/// Lower bound of a volume's limit on unlinked files that are still open. That limit is the
/// volume's quota of names, or this number if it is higher.
const UNLINKED_FILES_LIMIT_MIN: u64 = 16_384;

/// When a volume exceeds its quota by this many bytes, its write grants are ended.
pub const QUOTA_OVERRUN_BYTES_MAX: u64 = 1 << 30;

/// Quota that is set aside for sessions with delegations, which may add these names and bytes
/// without asking the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Reserved {
    pub(crate) names: u64,
    pub(crate) inline_bytes: u64,
}

/// The quota that is set aside for one session with delegations: the amount `each` in every one of
/// `accounts`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reservation {
    pub(crate) accounts: BTreeSet<VolumeId>,
    pub(crate) each: Reserved,
}

impl Usage {
    pub(crate) fn parts(self) -> [u64; 5] {
        [self.names, self.bytes, self.unlinked_bytes, self.unlinked_files, self.inline_bytes]
    }

    /// Returns the difference between this usage and `before`, field by field, in the order of
    /// [`Self::parts`].
    pub(crate) fn since(self, before: Self) -> [i64; 5] {
        std::array::from_fn(|i| self.parts()[i].wrapping_sub(before.parts()[i]) as i64)
    }

    pub(crate) fn add(&mut self, by: [i64; 5]) {
        let sums = std::array::from_fn(|i| self.parts()[i].saturating_add_signed(by[i]));
        [self.names, self.bytes, self.unlinked_bytes, self.unlinked_files, self.inline_bytes] =
            sums;
    }
}

/// The quota account of a volume: its limits, its usage, what is reserved for delegations, and its
/// usage meter for the bill.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Account {
    pub(crate) limits: Limits,
    pub(crate) used: Usage,
    pub(crate) reserved: Reserved,
    pub(crate) meter: crate::users::bill::UsageMeter,
}

/// Returns the id of the account whose limits apply to a volume. That is the volume's own, except
/// that all jobs of a user share one account.
pub fn quota_account(volume: VolumeId) -> VolumeId {
    volume.job_owner().map_or(volume, VolumeId::of_jobs)
}

/// Returns the ids of the quota accounts that an inode of this volume is charged to: the volume's
/// own, and for a job also that of all its owner's jobs.
pub(crate) fn accounts_of(volume: VolumeId) -> impl Iterator<Item = VolumeId> {
    let of_jobs = volume.job_owner().map(VolumeId::of_jobs);
    (volume != VolumeId::NONE).then_some(volume).into_iter().chain(of_jobs)
}

impl Inode {
    /// Returns how often the file's size counts toward the quota: once per name, because each hard
    /// link is a full copy in the bucket.
    pub(crate) fn copies(&self) -> u64 {
        u64::from(self.nlink.max(1))
    }

    pub(crate) fn charge(&self) -> Charge {
        let (bytes, is_named) = (self.used_bytes() * self.copies(), self.nlink > 0);
        let unlinked_bytes = if is_named { 0 } else { bytes };
        Charge {
            volume: self.volume,
            usage: Usage {
                names: is_named.into(),
                bytes,
                unlinked_bytes,
                unlinked_files: (!is_named).into(),
                inline_bytes: inline_data_weight(self.layout.inline_bytes as usize),
            },
        }
    }
}

impl Reader<'_> {
    pub(crate) fn account(&self, volume: VolumeId) -> FsResult<Option<Account>> {
        let record = self.0.get(&key(ACCOUNT_TABLE, &[&be(volume.0)]));
        record.map(|v| codec::decode(&v).map_err(|_| corrupt("account"))).transpose()
    }

    fn accounts(&self, volume: VolumeId) -> impl Iterator<Item = FsResult<Account>> {
        accounts_of(volume).filter_map(|id| self.account(id).transpose())
    }

    /// Checks that a volume's quota has room for more `names` and `bytes`. `own` is the size of the
    /// growing file if that file is unlinked, otherwise 0.
    ///
    /// Returns `Again` if only other unlinked files are in the way: such a file has often been
    /// closed already, and its client reports that a moment later.
    fn check_space(&self, volume: VolumeId, names: u64, bytes: u64, own: u64) -> FsResult<()> {
        let fits = |used: u64, more: u64, most: u64| more == 0 || used.saturating_add(more) <= most;
        let mut answer = Ok(());
        for account in self.accounts(volume) {
            let Account { limits, used, .. } = account?;
            let staying = used.bytes.saturating_sub(used.unlinked_bytes.saturating_sub(own));
            if !fits(used.names, names, limits.names) || !fits(staying, bytes, limits.bytes) {
                return Err(FsError::QuotaExceeded);
            }
            if !fits(used.bytes, bytes, limits.bytes) {
                answer = Err(crate::again(crate::why::UNLINKED));
            }
        }
        answer
    }

    /// Whether a volume is nearly full, so that clients must not decide creates there without a
    /// request.
    pub fn is_nearly_full(&self, volume: VolumeId) -> bool {
        self.check_space(volume, NEARLY_FULL_HEADROOM.names, NEARLY_FULL_HEADROOM.bytes, 0).is_err()
            || self.has_max_unlinked_files(volume) != Ok(false)
    }

    /// Whether `bytes` exceeds the byte limit of a quota account. False if the account doesn't
    /// exist.
    pub fn is_over_quota(&self, account: VolumeId, bytes: u64) -> bool {
        self.account(account).is_ok_and(|a| a.is_some_and(|a| bytes > a.limits.bytes))
    }

    /// Whether a quota limits the bytes in a volume.
    pub(crate) fn has_byte_quota(&self, volume: VolumeId) -> bool {
        self.accounts(volume).any(|account| account.is_ok_and(|a| a.limits.bytes != u64::MAX))
    }

    /// Checks that the quota of a directory's volume has room for more `names` and `bytes`.
    pub(crate) fn check_quota(&self, dir: &Inode, names: u64, bytes: u64) -> FsResult<()> {
        self.check_space(dir.volume, names, bytes, 0)?;
        self.check_unreserved(dir.volume, names)?;
        match self.has_max_unlinked_files(dir.volume)? {
            true => Err(crate::again(crate::why::UNLINKED)),
            false => Ok(()),
        }
    }

    /// Whether a volume has reached its limit of unlinked files that are still open. They are
    /// limited because even an empty file occupies records.
    fn has_max_unlinked_files(&self, volume: VolumeId) -> FsResult<bool> {
        let is_full =
            |a: Account| a.used.unlinked_files >= a.limits.names.max(UNLINKED_FILES_LIMIT_MIN);
        Ok(self.account(quota_account(volume))?.is_some_and(is_full))
    }

    /// Returns `Again` if `names` more names would fit a volume's quota only without the names
    /// reserved for delegations. The leader then recalls the delegations, which frees the unused
    /// ones.
    pub(crate) fn check_unreserved(&self, volume: VolumeId, names: u64) -> FsResult<()> {
        let id = quota_account(volume);
        let Some(Account { limits, used, reserved, .. }) = self.account(id)? else { return Ok(()) };
        let names_left = limits.names.saturating_sub(used.names);
        let is_in_the_way =
            (1..=names_left).contains(&names) && names + reserved.names > names_left;
        // Wait only if there is a delegation to recall: a repair may have removed a session and
        // left its reservation behind.
        match is_in_the_way && !self.delegates(id)?.is_empty() {
            true => Err(crate::again(&format!("{}{}", crate::why::RESERVED, id.0))),
            false => Ok(()),
        }
    }

    /// Returns how many more names may be reserved for delegations in a quota account. Some names
    /// are never reserved, so that ordinary creates rarely wait for a recall. `None`: names are
    /// unlimited.
    pub(crate) fn reservable_names(&self, account: VolumeId) -> FsResult<Option<u64>> {
        let limited = self.account(account)?.filter(|a| a.limits.names != u64::MAX);
        let taken = |a: &Account| a.used.names + a.reserved.names + NEARLY_FULL_HEADROOM.names;
        Ok(limited.map(|a| a.limits.names.saturating_sub(taken(&a))))
    }

    /// Checks that the quota allows writing a file up to the offset `end`.
    pub(crate) fn check_quota_for_write(&self, n: &Inode, end: u64) -> FsResult<()> {
        // Require at least one free byte for an empty file, because its grant lets the client write
        // without another quota check.
        let more = end.saturating_sub(n.size).max(u64::from(n.size == 0));
        self.check_space(
            n.volume,
            0,
            more.saturating_mul(n.copies()),
            if n.nlink == 0 { n.size } else { 0 },
        )
    }

    /// Checks the quota for the bytes of a tmpfile that gets its first name, in `dir`.
    pub(crate) fn check_quota_for_tmpfile_link(
        &self,
        n: &LoadedInode,
        dir: &Inode,
    ) -> FsResult<()> {
        let Charge { volume, usage } = n.saved_charge();
        let counted = if volume == dir.volume { usage.bytes } else { 0 };
        self.check_space(dir.volume, 0, n.size.saturating_sub(counted), counted)
    }

    /// Whether `bytes` more would put a volume over its quota by more than
    /// [`QUOTA_OVERRUN_BYTES_MAX`]. Well-behaved clients never get that far: they return their
    /// delegations when the volume is nearly full, and report their writes each second.
    pub fn is_far_over_quota(&self, volume: VolumeId, bytes: u64) -> bool {
        self.accounts(volume).flatten().any(|Account { limits, used, .. }| {
            used.bytes.saturating_add(bytes) > limits.bytes.saturating_add(QUOTA_OVERRUN_BYTES_MAX)
        })
    }

    /// Builds a grant for a file. Under a byte quota, a write grant reaches only to the end of the
    /// stripe with `end` or the file's size, even if the file's allocation limit is higher.
    pub(crate) fn grant_up_to(
        &self,
        n: &Inode,
        session: SessionId,
        mode: GrantMode,
        end: u64,
    ) -> FsResult<Grant> {
        let mut grant = self.make_grant(n, session, mode)?;
        if mode == GrantMode::Write && self.has_byte_quota(n.volume) {
            grant.alloc_limit = grant
                .alloc_limit
                .min(crate::state::inode_parts::round_up_to_stripes(n.size.max(end)));
        }
        Ok(grant)
    }
}

impl AccountEditor<'_> {
    pub(crate) fn put(&mut self, volume: VolumeId, account: &Account) {
        self.kv.put(&key(ACCOUNT_TABLE, &[&be(volume.0)]), &codec::encode(account));
    }

    /// Makes sure that a volume has an account with these limits.
    pub(crate) fn open(&mut self, volume: VolumeId, limits: Limits) {
        let known = self.read().account(volume).ok().flatten();
        if known.is_none_or(|account| account.limits != limits) {
            self.put(volume, &Account { limits, ..known.unwrap_or_default() });
        }
    }

    pub(crate) fn close(&mut self, volume: VolumeId) {
        self.kv.delete(&key(ACCOUNT_TABLE, &[&be(volume.0)]));
    }

    /// Adds the differences `by` (see [`Usage::since`]) to the usage of one quota account, if the
    /// account exists.
    pub(crate) fn add(&mut self, volume: VolumeId, by: [i64; 5]) -> FsResult<()> {
        if let Some(mut account) = self.read().account(volume)? {
            account.advance_usage_meter(self.now);
            account.used.add(by);
            account.meter.peak_bytes = account.meter.peak_bytes.max(account.used.bytes);
            self.put(volume, &account);
        }
        Ok(())
    }

    /// Updates the quota accounts after the amount reserved for a session's delegations has changed
    /// from `old` to `new`.
    pub(crate) fn reserve(&mut self, old: &Reservation, new: &Reservation) -> FsResult<()> {
        for id in old.accounts.union(&new.accounts) {
            let part = |r: &Reservation| r.accounts.contains(id).then_some(r.each);
            let (old, new) = (part(old).unwrap_or_default(), part(new).unwrap_or_default());
            if old != new
                && let Some(mut account) = self.read().account(*id)?
            {
                let Reserved { names, inline_bytes } = &mut account.reserved;
                *names = names.saturating_sub(old.names) + new.names;
                *inline_bytes = inline_bytes.saturating_sub(old.inline_bytes) + new.inline_bytes;
                self.put(*id, &account);
            }
        }
        let sum = |r: &Reservation| (r.each.inline_bytes * r.accounts.len() as u64) as i64;
        self.kv.add(Counter::ReservedInlineBytes, sum(new) - sum(old)).map(drop)
    }

    /// Updates the accounts after a change of an inode's name, size or volume.
    pub(crate) fn replace_inode_charge(&mut self, old: Charge, new: Charge) -> FsResult<()> {
        let mut before = old.usage;
        if old.volume != new.volume {
            let by = Usage::default().since(std::mem::take(&mut before));
            accounts_of(old.volume).try_for_each(|id| self.add(id, by))?;
        }
        if new.usage != before {
            accounts_of(new.volume).try_for_each(|id| self.add(id, new.usage.since(before)))?;
        }
        Ok(())
    }
}
