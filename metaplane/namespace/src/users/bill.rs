//! The bill (R124). An account's meter is updated whenever its bytes change. Each usage scan moves
//! the meters' sums into *lines*, one for each hour and volume. The leader stores the lines of each
//! past hour in the bucket, and then deletes them here.
//!
//! A cluster without users and volumes has no lines. Only its jobs have meters.

use crate::Reader;
use crate::state::counters::Counter;
use crate::state::tables::*;
use crate::users::quota::Account;
use ebb_dataplane_protocol::{UserId, VolumeId, codec};
use ebb_metaplane_protocol::bill::{
    BILL_LINES_MAX, BillLine, BillLinesByHour, CachedBytes, UsageByteMs, UsageScan, hour_of,
};
use ebb_metaplane_protocol::rights::JOBS_PATH;
use ebb_metaplane_protocol::user_table::UserTable;
use ebb_metaplane_protocol::{FsResult, Time};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;

/// Accumulates a volume's storage use over time, in byte-milliseconds, for the bill.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct UsageMeter {
    /// The bytes of the volume that data nodes held at the last usage scan.
    cached: CachedBytes,
    /// The time up to which `sums` has accumulated the usage, in milliseconds since the Unix epoch.
    until_ms: i64,
    sums: UsageByteMs,
    /// The part of `sums` that was already copied into billing lines.
    billed: UsageByteMs,
    /// The highest total size that the volume's files have ever had, in bytes.
    pub(crate) peak_bytes: u64,
}

impl Account {
    /// Returns the volume's accumulated usage up to `now`, in byte-milliseconds.
    pub(crate) fn used_until(&self, now: Time) -> UsageByteMs {
        let UsageMeter { cached, until_ms, sums, .. } = self.meter;
        let ms = (now.0 / 1_000_000).saturating_sub(until_ms).max(0) as u128;
        let [stored, device, memory] =
            [self.used.bytes, cached.device, cached.memory].map(|bytes| u128::from(bytes) * ms);
        sums.plus(UsageByteMs { stored, device, memory })
    }

    /// Accumulates the volume's usage up to `now`. Call this before each change of the volume's
    /// bytes, so that the elapsed time is billed at the old size.
    pub(crate) fn advance_usage_meter(&mut self, now: Time) {
        self.meter.sums = self.used_until(now);
        self.meter.until_ms = now.0 / 1_000_000;
    }
}

fn line(user_table: &UserTable, owner: UserId, path: String, used: UsageByteMs) -> BillLine {
    let user = user_table.user_of(owner).map_or(String::new(), |user| user.name.clone());
    BillLine { owner, user, path, used }
}

impl Reader<'_> {
    /// All volumes and jobs, each with its owner and path.
    fn billable_volumes(
        &self,
        user_table: &UserTable,
    ) -> FsResult<Vec<(VolumeId, UserId, String)>> {
        let volumes = user_table.volumes.iter().map(|v| (v.id, v.owner, format!("/{}", v.path)));
        let paths: BTreeMap<_, _> =
            self.all_jobs()?.into_iter().map(|(n, job)| (job.volume, job.path(n))).collect();
        // The account of a job that has ended stays while some of its files are open.
        let jobs = self.account_ids()?.into_iter().filter(|id| id.is_job()).filter_map(|id| {
            Some((id, id.job_owner()?, paths.get(&id).cloned().unwrap_or(format!("/{JOBS_PATH}"))))
        });
        Ok(volumes.chain(jobs).collect())
    }

    /// Returns all billing lines, grouped by hour. The current hour also includes the usage that
    /// isn't in a stored line yet.
    pub fn bill_lines_by_hour(&self, now: Time) -> FsResult<BillLinesByHour> {
        let mut hours: BTreeMap<u64, Vec<BillLine>> = BTreeMap::new();
        for (k, v) in self.scan_prefix(&[BILL_LINE_TABLE], None, usize::MAX) {
            let line = codec::decode(&v).map_err(|_| corrupt("line of the bill"))?;
            hours.entry(u64_at(&k, 1)?).or_default().push(line);
        }
        let user_table = self.user_table()?;
        for (volume, owner, path) in self.billable_volumes(&user_table)? {
            let account = self.account(volume)?.unwrap_or_default();
            let used = account.used_until(now).since(account.meter.billed);
            if used != UsageByteMs::default() {
                hours.entry(hour_of(now)).or_default().push(line(&user_table, owner, path, used));
            }
        }
        Ok(hours.into_iter().collect())
    }

    /// Returns the earliest hour that has billing lines, provided that this hour has ended.
    pub fn oldest_finished_bill_hour(&self) -> FsResult<Option<u64>> {
        let first = self.scan_prefix(&[BILL_LINE_TABLE], None, 1).pop().map(|(k, _)| u64_at(&k, 1));
        let now = hour_of(self.clock()?);
        Ok(first.transpose()?.filter(|hour| *hour < now))
    }
}

impl Ctx<'_> {
    fn has_space_for_lines(&self) -> FsResult<bool> {
        Ok(self.read().counter(Counter::Lines)? < BILL_LINES_MAX as u64)
    }

    fn add_line(&mut self, volume: VolumeId, mut line: BillLine) -> FsResult<()> {
        let place = key(BILL_LINE_TABLE, &[&be(hour_of(self.now)), &be(volume.0)]);
        match self.kv.get(&place).and_then(|v| codec::decode::<BillLine>(&v).ok()) {
            Some(before) => line.used = line.used.plus(before.used),
            None => drop(self.kv.add(Counter::Lines, 1)?),
        }
        self.kv.put(&place, &codec::encode(&line));
        Ok(())
    }

    /// Adds a volume's unbilled usage to its billing line for the current hour. Call this before
    /// the volume's account is closed, or that usage is never billed.
    pub(crate) fn bill(
        &mut self,
        user_table: &UserTable,
        volume: VolumeId,
        owner: UserId,
        path: String,
    ) -> FsResult<()> {
        let Some(mut account) = self.read().account(volume)?.filter(|_| user_table.version > 0)
        else {
            return Ok(());
        };
        account.advance_usage_meter(self.now);
        let used = account.meter.sums.since(account.meter.billed);
        if used == UsageByteMs::default() {
            return Ok(());
        }
        account.meter.billed = account.meter.sums;
        self.accounts().put(volume, &account);
        if volume.is_job() && (path[1..] == *JOBS_PATH || !self.has_space_for_lines()?) {
            let all_jobs = line(user_table, owner, format!("/{JOBS_PATH}"), used);
            return self.add_line(VolumeId::of_jobs(owner), all_jobs);
        }
        self.add_line(volume, line(user_table, owner, path, used))
    }

    /// Bills an ended job, and closes its quota account unless unlinked files of the job are still
    /// open. Returns whether the account was closed.
    pub(crate) fn close_account(
        &mut self,
        user_table: &UserTable,
        job: VolumeId,
        path: String,
    ) -> FsResult<bool> {
        self.bill(user_table, job, job.job_owner().unwrap_or_default(), path)?;
        let is_in_use = |a: Account| user_table.version > 0 && a.used.unlinked_files > 0;
        let is_closed = !self.read().account(job)?.is_some_and(is_in_use);
        if is_closed {
            self.accounts().close(job);
        }
        Ok(is_closed)
    }

    /// Applies a usage scan, which reports each volume's bytes on the data nodes, and updates the
    /// billing lines. A volume that the scan omits has no bytes there.
    pub(crate) fn apply_usage_scan(&mut self, usage_scan: &UsageScan) -> FsResult<()> {
        let (user_table, usage_scan) =
            (self.read().user_table()?, BTreeMap::from_iter(usage_scan.iter().copied()));
        for (volume, owner, path) in self.read().billable_volumes(&user_table)? {
            if path[1..] == *JOBS_PATH && self.close_account(&user_table, volume, path.clone())? {
                continue;
            }
            // The table of billing lines fills up if they can't be written to the bucket. The usage
            // then stays in the accounts, and is billed later.
            if self.has_space_for_lines()? {
                self.bill(&user_table, volume, owner, path)?;
            }
            let cached = usage_scan.get(&volume).copied().unwrap_or_default();
            if let Some(mut account) = self.read().account(volume)?
                && account.meter.cached != cached
            {
                account.advance_usage_meter(self.now);
                account.meter.cached = cached;
                self.accounts().put(volume, &account);
            }
        }
        Ok(())
    }

    /// Deletes the billing lines of an hour, after the leader has written them to the bucket.
    pub(crate) fn delete_bill_lines_of_hour(&mut self, hour: u64) {
        for (k, _) in self.read().scan_prefix(&key(BILL_LINE_TABLE, &[&be(hour)]), None, usize::MAX)
        {
            self.kv.delete(&k);
        }
        let left = self.read().scan_prefix(&[BILL_LINE_TABLE], None, usize::MAX).len();
        self.kv.set_counter(Counter::Lines, left as u64);
    }
}
