//! Billing for storage use (R124).
//!
//! Each volume has a [`UsageMeter`], which sums up bytes times milliseconds, and is updated
//! whenever the volume's size changes. The leader regularly asks the data nodes how many bytes they
//! hold of each volume. Each such scan moves the unbilled usage into *billing lines*, one for each
//! hour and volume. When an hour has ended, the leader writes its lines to the bucket, and then
//! deletes them from the state machine.
//!
//! A cluster without users and volumes has no billing lines, and meters only the usage of its jobs.
//!
//! **R124** The owner pays, in byte-seconds. *Stored* is exact: a volume's meter runs in the log at
//! each change of its bytes. *Cached* comes from a usage scan: each minute each core names its
//! files with at least 1/4,096 of its bytes, and a systematic sample of the rest. A job is paid for
//! until its last file is closed. The lines of a past hour go to the bucket, under a key that names
//! hour, incarnation and shard, and are then deleted from the state. *Prevents*: A core lists
//! millions of files each minute. An hour counts twice after a change of leader, or is lost with
//! `ebb down`.

use crate::StateReader;
use crate::state::counters::StateCounter;
use crate::state::tables::*;
use crate::users::quota::QuotaAccount;
use ebb_dataplane_protocol::{UserId, VolumeId};
use ebb_metaplane_protocol::bill::{
    BILL_LINES_MAX, BillLine, BillLinesByHour, CachedBytesByVolume, StorageByteMillis,
    VolumeCachedBytes, hours_since_epoch,
};
use ebb_metaplane_protocol::rights::JOBS_PATH;
use ebb_metaplane_protocol::user_table::UserTable;
use ebb_metaplane_protocol::{FsResult, UnixNanos};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;

/// Accumulates a volume's storage use over time, in byte-milliseconds, for the bill.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct UsageMeter {
    /// The bytes of the volume that the data nodes held when the leader last asked them.
    bytes_on_data_nodes: VolumeCachedBytes,
    /// The time up to which `total_usage` has accumulated the usage, in milliseconds since the Unix
    /// epoch.
    accumulated_until_unix_ms: i64,
    total_usage: StorageByteMillis,
    /// The part of `total_usage` that was already added to the hourly billing lines.
    billed_usage: StorageByteMillis,
    /// The highest total size that the volume's files have ever had, in bytes.
    pub(crate) peak_bytes: u64,
}

impl QuotaAccount {
    /// Returns the volume's accumulated usage up to `now`, in byte-milliseconds.
    pub(crate) fn accumulated_usage_at(&self, now: UnixNanos) -> StorageByteMillis {
        let UsageMeter { bytes_on_data_nodes, accumulated_until_unix_ms, total_usage, .. } =
            self.billing_meter;
        let ms = (now.0 / 1_000_000).saturating_sub(accumulated_until_unix_ms).max(0) as u128;
        let [stored, device, memory] = [
            self.used.file_bytes,
            bytes_on_data_nodes.device_bytes,
            bytes_on_data_nodes.memory_bytes,
        ]
        .map(|bytes| u128::from(bytes) * ms);
        total_usage.plus(StorageByteMillis { stored, device, memory })
    }

    /// Accumulates the volume's usage up to `now`. Call this before each change of the volume's
    /// bytes, so that the elapsed time is billed at the old size.
    pub(crate) fn accumulate_usage_until(&mut self, now: UnixNanos) {
        self.billing_meter.total_usage = self.accumulated_usage_at(now);
        self.billing_meter.accumulated_until_unix_ms = now.0 / 1_000_000;
    }
}

fn make_bill_line(
    user_table: &UserTable,
    owner: UserId,
    path: String,
    used: StorageByteMillis,
) -> BillLine {
    let user = user_table.user_by_id(owner).map_or(String::new(), |user| user.name.clone());
    BillLine { owner, user, path, used, kept: 0 }
}

impl StateReader<'_> {
    /// All volumes and jobs, each with its owner and path.
    fn billable_volumes(
        &self,
        user_table: &UserTable,
    ) -> FsResult<Vec<(VolumeId, UserId, String)>> {
        let volumes = user_table.volumes.iter().map(|v| (v.id, v.owner, format!("/{}", v.path)));
        let paths: BTreeMap<_, _> =
            self.all_jobs()?.into_iter().map(|(n, job)| (job.volume, job.dir_path(n))).collect();
        // Take the jobs from the quota accounts, not from the job table. An ended job keeps its
        // quota account, and is still billed, while any of the job's files are open.
        let jobs = self
            .volumes_with_quota_account()?
            .into_iter()
            .filter(|id| id.is_job_volume())
            .filter_map(|id| {
                Some((
                    id,
                    id.owner_if_job_volume()?,
                    paths.get(&id).cloned().unwrap_or(format!("/{JOBS_PATH}")),
                ))
            });
        Ok(volumes.chain(jobs).collect())
    }

    /// Returns all billing lines, grouped by hour. The current hour also includes the usage that
    /// isn't in a stored line yet.
    pub fn bill_lines_by_hour(&self, now: UnixNanos) -> FsResult<BillLinesByHour> {
        let mut hours: BTreeMap<u64, Vec<BillLine>> = BTreeMap::new();
        for (k, v) in self.scan_prefix(&[BILL_LINE_TABLE], None, usize::MAX) {
            let line = decode_record(&v, "line of the bill")?;
            hours.entry(u64_at(&k, 1)?).or_default().push(line);
        }
        let user_table = self.user_table()?;
        for (volume, owner, path) in self.billable_volumes(&user_table)? {
            let account = self.quota_account(volume)?.unwrap_or_default();
            let used = account
                .accumulated_usage_at(now)
                .increase_since(account.billing_meter.billed_usage);
            if used != StorageByteMillis::default() {
                hours.entry(hours_since_epoch(now)).or_default().push(make_bill_line(
                    &user_table,
                    owner,
                    path,
                    used,
                ));
            }
        }
        Ok(hours.into_iter().collect())
    }

    /// Returns the earliest hour that has billing lines, provided that this hour has ended.
    pub fn oldest_completed_billing_hour(&self) -> FsResult<Option<u64>> {
        let first = self.scan_prefix(&[BILL_LINE_TABLE], None, 1).pop().map(|(k, _)| u64_at(&k, 1));
        let now = hours_since_epoch(self.latest_log_entry_time()?);
        Ok(first.transpose()?.filter(|hour| *hour < now))
    }
}

impl CommandContext<'_> {
    fn has_space_in_bill_line_table(&self) -> FsResult<bool> {
        Ok(self.reader().counter(StateCounter::Lines)? < BILL_LINES_MAX as u64)
    }

    /// Adds to a line of the present hour. The line of a kept path has no volume, and its path
    /// identifies it.
    fn add_to_bill_line(&mut self, volume: VolumeId, mut line: BillLine) -> FsResult<()> {
        let hour = be_bytes(hours_since_epoch(self.now));
        let kept_path = if line.kept > 0 { line.path.as_str() } else { "" };
        let place = key(BILL_LINE_TABLE, &[&hour, &be_bytes(volume.0), kept_path.as_bytes()]);
        match self.reader().get_record::<BillLine>(&place, "line of the bill")? {
            Some(before) => line.add_usage_of(&before),
            None => drop(self.kv.add_to_counter(StateCounter::Lines, 1)?),
        }
        self.kv.put_record(&place, &line);
        Ok(())
    }

    /// Adds the lines of kept paths to the bill, while the table has room.
    pub(crate) fn bill_kept_data(&mut self, lines: &[BillLine]) -> FsResult<()> {
        for line in lines {
            if self.has_space_in_bill_line_table()? {
                self.add_to_bill_line(VolumeId::NONE, line.clone())?;
            }
        }
        Ok(())
    }

    /// Adds a volume's unbilled storage use to the bill for the current hour. Call this before the
    /// volume's quota record is deleted, because that record holds the unbilled amount.
    pub(crate) fn bill_volume_usage(
        &mut self,
        user_table: &UserTable,
        volume: VolumeId,
        owner: UserId,
        path: String,
    ) -> FsResult<()> {
        let Some(mut account) =
            self.reader().quota_account(volume)?.filter(|_| user_table.version > 0)
        else {
            return Ok(());
        };
        account.accumulate_usage_until(self.now);
        let used =
            account.billing_meter.total_usage.increase_since(account.billing_meter.billed_usage);
        if used == StorageByteMillis::default() {
            return Ok(());
        }
        account.billing_meter.billed_usage = account.billing_meter.total_usage;
        self.quota_editor().put_account(volume, &account);
        if volume.is_job_volume()
            && (path[1..] == *JOBS_PATH || !self.has_space_in_bill_line_table()?)
        {
            let all_jobs = make_bill_line(user_table, owner, format!("/{JOBS_PATH}"), used);
            return self.add_to_bill_line(VolumeId::all_jobs_pseudo_volume(owner), all_jobs);
        }
        self.add_to_bill_line(volume, make_bill_line(user_table, owner, path, used))
    }

    /// Bills the remaining storage use of an ended job (a directory of temporary files). Then
    /// deletes the job's quota record, unless unlinked files of the job are still open. Returns
    /// whether the record was deleted.
    pub(crate) fn try_close_job_account(
        &mut self,
        user_table: &UserTable,
        job: VolumeId,
        path: String,
    ) -> FsResult<bool> {
        self.bill_volume_usage(
            user_table,
            job,
            job.owner_if_job_volume().unwrap_or_default(),
            path,
        )?;
        let is_in_use = |a: QuotaAccount| user_table.version > 0 && a.used.unlinked_file_count > 0;
        let is_closed = !self.reader().quota_account(job)?.is_some_and(is_in_use);
        if is_closed {
            self.quota_editor().delete_account(job);
        }
        Ok(is_closed)
    }

    /// Applies a usage scan, which reports each volume's bytes on the data nodes, and updates the
    /// billing lines. A volume that the scan omits has no bytes there.
    pub(crate) fn apply_volume_usage_scan(
        &mut self,
        usage_scan: &CachedBytesByVolume,
    ) -> FsResult<()> {
        let (user_table, usage_scan) =
            (self.reader().user_table()?, BTreeMap::from_iter(usage_scan.iter().copied()));
        for (volume, owner, path) in self.reader().billable_volumes(&user_table)? {
            if path[1..] == *JOBS_PATH
                && self.try_close_job_account(&user_table, volume, path.clone())?
            {
                continue;
            }
            // The table of billing lines fills up if the leader can't write the lines to the
            // bucket. While the table is full, the usage stays in each volume's meter, and is
            // billed later.
            if self.has_space_in_bill_line_table()? {
                self.bill_volume_usage(&user_table, volume, owner, path)?;
            }
            let cached = usage_scan.get(&volume).copied().unwrap_or_default();
            if let Some(mut account) = self.reader().quota_account(volume)?
                && account.billing_meter.bytes_on_data_nodes != cached
            {
                account.accumulate_usage_until(self.now);
                account.billing_meter.bytes_on_data_nodes = cached;
                self.quota_editor().put_account(volume, &account);
            }
        }
        Ok(())
    }

    /// Deletes the billing lines of an hour, after the leader has written them to the bucket.
    pub(crate) fn delete_bill_lines_of_hour(&mut self, hour: u64) {
        self.kv.delete_prefix(&key(BILL_LINE_TABLE, &[&be_bytes(hour)]));
        let left = self.reader().scan_prefix(&[BILL_LINE_TABLE], None, usize::MAX).len();
        self.kv.set_counter(StateCounter::Lines, left as u64);
    }
}
