//! The part of `ebb fsck` that checks and repairs volumes. It verifies each inode's volume id, and
//! the quota accounts, which hold the limits and the usage of each volume. The table of users and
//! the records of running jobs are taken as correct.

use super::{FindingSink, NamespaceChecker, new_finding};
use crate::StateReader;
use crate::state::counters::StateCounter;
use crate::state::inode::Inode;
use crate::state::inode_parts::QuotaUsage;
use crate::state::tables::*;
use crate::users::quota::charged_quota_account_ids;
use crate::users::volume::volume_path_table_records;
use ebb_dataplane_protocol::{BucketId, VolumeId};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::check::{Invariant, Repair};
use ebb_metaplane_protocol::user_table::QuotaLimits;
use std::collections::BTreeMap;

impl StateReader<'_> {
    /// Returns the quota accounts that the user table and the jobs require, with their limits.
    fn expected_quota_accounts(&self) -> FsResult<BTreeMap<VolumeId, QuotaLimits>> {
        let user_table = self.user_table()?;
        let volumes = user_table.volumes.iter().map(|v| (v.id, v.limits));
        let users =
            user_table.users.iter().map(|u| (VolumeId::all_jobs_pseudo_volume(u.id), u.job_limits));
        let jobs =
            self.all_jobs()?.into_iter().map(|(_, job)| (job.volume, QuotaLimits::default()));
        Ok(volumes.chain(users).chain(jobs).collect())
    }

    pub(crate) fn volumes_with_quota_account(&self) -> FsResult<Vec<VolumeId>> {
        let all = self.scan_prefix(&[QUOTA_ACCOUNT_TABLE], None, usize::MAX);
        all.iter().map(|(k, _)| u64_at(k, 1).map(VolumeId)).collect()
    }
}

/// Checks the records that are computed from the table of users and volumes: the index of the
/// volumes' paths, the table's version, the number of volumes, and the quota accounts with their
/// limits.
pub(super) fn check_user_table(r: StateReader<'_>, found: FindingSink<'_>) -> FsResult<()> {
    let (user_table, expected_accounts) = (r.user_table()?, r.expected_quota_accounts()?);
    let paths = r.scan_prefix(&[VOLUME_PATH_TABLE], None, usize::MAX);
    let has_limits = |(id, limits): (&VolumeId, &QuotaLimits)| {
        r.quota_account(*id).is_ok_and(|account| account.is_some_and(|a| a.limits == *limits))
    };
    let is_right = paths.into_iter().eq(volume_path_table_records(&user_table))
        && r.user_table_version()? == user_table.version
        && r.counter(StateCounter::Volumes)? == user_table.volumes.len() as u64
        && r.volumes_with_quota_account()?
            .iter()
            .all(|id| id.is_job_volume() || expected_accounts.contains_key(id))
        && expected_accounts.iter().all(has_limits);
    if !is_right {
        let what = "the records of volumes differ from the user table and the jobs";
        found(new_finding(Invariant::Volume, what, Repair::Volumes));
    }
    Ok(())
}

/// Whether an inode names the bucket of its directory, or is the directory in that bucket's record
/// (R238). A file without a name needs a bucket that exists.
fn has_right_bucket(r: StateReader<'_>, n: &Inode) -> FsResult<bool> {
    let record = r.bucket_record(n.bucket)?;
    Ok(match n.nlink {
        0 => n.bucket == BucketId::FIRST || record.is_some(),
        _ if n.is_bucket_dir() => record.is_some_and(|record| record.dir == n.id),
        // A missing directory is reported elsewhere.
        _ => r.find_inode(n.parent).ok().flatten().is_none_or(|dir| dir.bucket == n.bucket),
    })
}

impl NamespaceChecker {
    /// Checks an inode's volume id against its path, and adds the inode to the recounted usage of
    /// its volume.
    pub(super) fn check_volume_id(
        &mut self,
        r: StateReader<'_>,
        n: &Inode,
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        let by = n.quota_charge().usage.field_deltas_since(QuotaUsage::default());
        charged_quota_account_ids(n.volume)
            .for_each(|id| self.recounted_volume_usage.entry(id).or_default().add_field_deltas(by));
        if !has_right_bucket(r, n)? {
            let what = format!("inode {} names another bucket than its directory has", n.id);
            found(new_finding(Invariant::Volume, what, None));
        }
        // Compare the inode's stored volume id with the volume that follows from its parent
        // directory. Skip an inode whose path can't be resolved: `check_inode_record` reports that
        // inode as an orphan.
        if !r.is_reassigning_inode_volumes()?
            && let Ok(right) = r.derive_volume_from_parent(n)
            && right != n.volume
        {
            let what = format!("inode {} is in volume {right}, but says {}", n.id, n.volume);
            found(new_finding(Invariant::Volume, what, Repair::Volumes));
        }
        Ok(())
    }

    pub(super) fn check_quota_account_record(
        &mut self,
        r: StateReader<'_>,
        k: &[u8],
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        let volume = VolumeId(u64_at(k, 1)?);
        let right = self.recounted_volume_usage.get(&volume).copied().unwrap_or_default();
        if let Some(account) = r.quota_account(volume)?.filter(|account| account.used != right) {
            let text = |QuotaUsage {
                            dir_entry_count,
                            file_bytes,
                            unlinked_bytes,
                            unlinked_file_count,
                            inline_data_bytes,
                        }| {
                format!(
                    "{dir_entry_count} names and {file_bytes} bytes ({unlinked_bytes} in {unlinked_file_count} unlinked files, {inline_data_bytes} inline)"
                )
            };
            let what = format!("volume {volume}: {}, but has {}", text(account.used), text(right));
            let (by, repairs) =
                (right.field_deltas_since(account.used), r.counter(StateCounter::Repairs)?);
            found(new_finding(Invariant::Volume, what, Repair::Usage { volume, by, repairs }));
        }
        Ok(())
    }
}

impl CommandContext<'_> {
    pub(super) fn repair_volumes(&mut self) -> FsResult<()> {
        self.sync_with_user_table()?;
        let expected_accounts = self.reader().expected_quota_accounts()?;
        // Delete the quota accounts that no volume or user needs any more, except those of jobs. An
        // ended job's account must stay until the next periodic scan of the data nodes' usage has
        // billed and closed it.
        let is_stray = |id: &VolumeId| !id.is_job_volume() && !expected_accounts.contains_key(id);
        for stray in self.reader().volumes_with_quota_account()?.into_iter().filter(is_stray) {
            self.quota_editor().delete_account(stray);
        }
        expected_accounts
            .into_iter()
            .for_each(|(volume, limits)| self.quota_editor().upsert_account_limits(volume, limits));
        self.begin_reassigning_inode_volumes();
        Ok(())
    }
}
