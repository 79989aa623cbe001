//! Checks the inodes' volume ids and the accounts against the user table and the jobs, and repairs
//! them.

use super::{Check, FindingSink, finding};
use crate::Reader;
use crate::state::counters::Counter;
use crate::state::inode::Inode;
use crate::state::inode_parts::Usage;
use crate::state::tables::*;
use crate::users::quota::accounts_of;
use crate::users::volume::paths_of;
use ebb_dataplane_protocol::VolumeId;
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::check::{Invariant, Repair};
use ebb_metaplane_protocol::user_table::Limits;
use std::collections::BTreeMap;

impl Reader<'_> {
    /// Returns the quota accounts that the user table and the jobs require, with their limits.
    fn expected_accounts(&self) -> FsResult<BTreeMap<VolumeId, Limits>> {
        let user_table = self.user_table()?;
        let volumes = user_table.volumes.iter().map(|v| (v.id, v.limits));
        let users = user_table.users.iter().map(|u| (VolumeId::of_jobs(u.id), u.job_limits));
        let jobs = self.all_jobs()?.into_iter().map(|(_, job)| (job.volume, Limits::default()));
        Ok(volumes.chain(users).chain(jobs).collect())
    }

    pub(crate) fn account_ids(&self) -> FsResult<Vec<VolumeId>> {
        let all = self.scan_prefix(&[ACCOUNT_TABLE], None, usize::MAX);
        all.iter().map(|(k, _)| u64_at(k, 1).map(VolumeId)).collect()
    }
}

/// Checks all records that follow from the user table.
pub(super) fn user_table(r: Reader<'_>, found: FindingSink<'_>) -> FsResult<()> {
    let (user_table, due) = (r.user_table()?, r.expected_accounts()?);
    let paths = r.scan_prefix(&[VOLUME_PATH_TABLE], None, usize::MAX);
    let has_limits = |(id, limits): (&VolumeId, &Limits)| {
        r.account(*id).is_ok_and(|account| account.is_some_and(|a| a.limits == *limits))
    };
    let is_right = paths.into_iter().eq(paths_of(&user_table))
        && r.user_table_version()? == user_table.version
        && r.counter(Counter::Volumes)? == user_table.volumes.len() as u64
        && r.account_ids()?.iter().all(|id| id.is_job() || due.contains_key(id))
        && due.iter().all(has_limits);
    if !is_right {
        let what = "the records of volumes differ from the user table and the jobs";
        found(finding(Invariant::Volume, what, Repair::Volumes));
    }
    Ok(())
}

impl Check {
    /// Checks an inode's volume id against its path, and adds the inode to the recounted usage of
    /// its volume.
    pub(super) fn check_volume_id(
        &mut self,
        r: Reader<'_>,
        n: &Inode,
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        let by = n.charge().usage.since(Usage::default());
        accounts_of(n.volume).for_each(|id| self.used.entry(id).or_default().add(by));
        // If the inode's path can't be resolved, skip it here: the check of orphans reports that.
        if !r.is_volume_pass_running()?
            && let Ok(right) = r.expected_volume_of(n)
            && right != n.volume
        {
            let what = format!("inode {} is in volume {right}, but says {}", n.id, n.volume);
            found(finding(Invariant::Volume, what, Repair::Volumes));
        }
        Ok(())
    }

    pub(super) fn account(
        &mut self,
        r: Reader<'_>,
        k: &[u8],
        found: FindingSink<'_>,
    ) -> FsResult<()> {
        let volume = VolumeId(u64_at(k, 1)?);
        let right = self.used.get(&volume).copied().unwrap_or_default();
        if let Some(account) = r.account(volume)?.filter(|account| account.used != right) {
            let text = |Usage { names, bytes, unlinked_bytes, unlinked_files, inline_bytes }| {
                format!(
                    "{names} names and {bytes} bytes ({unlinked_bytes} in {unlinked_files} unlinked files, {inline_bytes} inline)"
                )
            };
            let what = format!("volume {volume}: {}, but has {}", text(account.used), text(right));
            let (by, repairs) = (right.since(account.used), r.counter(Counter::Repairs)?);
            found(finding(Invariant::Volume, what, Repair::Usage { volume, by, repairs }));
        }
        Ok(())
    }
}

impl Ctx<'_> {
    pub(super) fn repair_volumes(&mut self) -> FsResult<()> {
        self.sync_with_user_table()?;
        let due = self.read().expected_accounts()?;
        // Keep the account of an ended job: the next usage scan bills and closes it.
        let is_stray = |id: &VolumeId| !id.is_job() && !due.contains_key(id);
        for stray in self.read().account_ids()?.into_iter().filter(is_stray) {
            self.accounts().close(stray);
        }
        due.into_iter().for_each(|(volume, limits)| self.accounts().open(volume, limits));
        self.begin_volume_pass();
        Ok(())
    }
}
