//! Jobs: directories of temporary files that are removed when their program ends (docs/use/JOBS.md;
//! PROTOCOL R86 to R92). Each job has a record, and a directory `.ebb/jobs/LABEL-NUMBER`.
//!
//! `.ebb` and all inodes below it have the flag [`Inode::is_in_job_dir`]. Their paths have no S3
//! keys, so no listing or namespace dump includes them.
//!
//! A job's file is normally never flushed. If the data nodes can't keep it, the leader uploads it
//! to a temporary S3 key. From then on, the file's new writes are flushed as usual. Deleting the
//! file also deletes the temporary object.
//!
//! When a job ends, its directory is renamed to `LABEL~NUMBER`. From then on no name can be added
//! anywhere below the directory, and [`CommandContext::clean_up_ended_jobs`] removes its
//! content. Open files stay until they are closed, as after an unlink.

use crate::StateReader;
use crate::state::counters::StateCounter;
use crate::state::inode::Inode;
use crate::state::tables::*;
use ebb_dataplane_protocol::share::is_user_within_table_fair_share;
use ebb_dataplane_protocol::{InodeId, SessionId, UserId, VolumeId};
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::job::{
    JOB_HOLD_DURATION_MS_MAX, JOB_LABEL_BYTES_MAX, JOBS_DIR_NAME, JOBS_MAX, JobHints, JobInfo,
    JobTotals, RESERVED_DIR_NAME,
};
use ebb_metaplane_protocol::user_table::QuotaLimits;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, UnixNanos};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Number of directory entries that are read at a time while the files of an ended job are removed.
const JOB_CLEANUP_READDIR_BATCH_SIZE: usize = 16;
/// When a job has ended, this character precedes the number in its directory's name. No label
/// contains it.
const ENDED_JOB_NAME_SEPARATOR: u8 = b'~';

/// The stored record of a job: a temporary directory below `.ebb/jobs`, with its own volume.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct JobRecord {
    label: String,
    pub(crate) dir: InodeId,
    pub(crate) volume: VolumeId,
    /// The client session that keeps this directory of temporary files alive. The directory doesn't
    /// expire while the session exists.
    holder_session: SessionId,
    /// The job doesn't expire before this time, even if the session `holder_session` ends earlier.
    hold_expires_at: UnixNanos,
    started_at: UnixNanos,
    resource_hints: JobHints,
    has_ended: bool,
}

impl JobRecord {
    /// Returns the path of the job's directory, as shown in [`JobInfo::dir_path`].
    pub(crate) fn dir_path(&self, number: u64) -> String {
        format!("/.ebb/jobs/{}-{number}", self.label)
    }
}

/// Returns the error for an attempt to create, remove or change the reserved directory `.ebb`.
pub(crate) fn reserved_ebb_dir_error() -> FsError {
    FsError::NotPermitted(".ebb is reserved: `ebb job begin` makes a directory there".into())
}

fn check_job_label(label: &str) -> FsResult<()> {
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || b"._-".contains(&b);
    match (1..=JOB_LABEL_BYTES_MAX).contains(&label.len()) && label.bytes().all(is_plain) {
        true => Ok(()),
        false => Err(FsError::Invalid(format!(
            "a job's label has 1 to {JOB_LABEL_BYTES_MAX} of the characters A-Z, a-z, 0-9, '.', '_' and '-'"
        ))),
    }
}

impl StateReader<'_> {
    fn job(&self, number: u64) -> FsResult<Option<JobRecord>> {
        self.get_record(&key(JOB_TABLE, &[&be_bytes(number)]), "job")
    }

    pub(crate) fn all_jobs(&self) -> FsResult<Vec<(u64, JobRecord)>> {
        let all = self.scan_prefix(&[JOB_TABLE], None, JOBS_MAX);
        all.iter().map(|(k, v)| Ok((u64_at(k, 1)?, decode_record(v, "job")?))).collect()
    }

    /// Whether a job is alive (R86): nobody has ended it, and either the session `holder_session`
    /// still exists or the time `hold_expires_at` hasn't come yet.
    fn is_job_alive(&self, job: &JobRecord, now: UnixNanos) -> FsResult<bool> {
        Ok(!job.has_ended
            && (job.hold_expires_at > now || self.session_exists(job.holder_session)?))
    }

    fn job_info(&self, id: u64, job: JobRecord, now: UnixNanos) -> FsResult<JobInfo> {
        let account = self.quota_account(job.volume)?.unwrap_or_default();
        Ok(JobInfo {
            billed_usage: account.accumulated_usage_at(now.max(self.latest_log_entry_time()?)),
            peak_total_file_bytes: account.billing_meter.peak_bytes,
            id,
            label: job.label,
            dir: job.dir,
            volume: job.volume,
            job_holder_session_label: self
                .session_client_info(job.holder_session)?
                .map(|(_, label, _)| label),
            hold_expires_at: job.hold_expires_at,
            started_at: job.started_at,
            hints: job.resource_hints,
            has_ended: job.has_ended,
        })
    }

    /// All jobs, oldest first.
    pub fn jobs(&self) -> FsResult<Vec<JobInfo>> {
        self.jobs_at(self.latest_log_entry_time()?)
    }

    /// Returns all jobs (directories of temporary files), oldest first. Each job's billable storage
    /// use is summed up to the time `now`.
    pub fn jobs_at(&self, now: UnixNanos) -> FsResult<Vec<JobInfo>> {
        self.check_name_in_this_shard(InodeId::ROOT, RESERVED_DIR_NAME)?;
        self.all_jobs()?.into_iter().map(|(number, job)| self.job_info(number, job, now)).collect()
    }

    /// The volume of a job.
    pub fn volume_of_job(&self, number: u64) -> FsResult<VolumeId> {
        self.check_name_in_this_shard(InodeId::ROOT, RESERVED_DIR_NAME)?;
        self.job(number)?.map(|job| job.volume).ok_or(FsError::NoJob(number))
    }

    /// Counts the jobs, which are programs' directories of temporary files. Also sums up the
    /// capacity and throughput that the programs have said they need. Autoscaling uses these sums
    /// to choose the number of data nodes.
    pub(crate) fn job_totals(&self) -> FsResult<JobTotals> {
        let (mut sum, mut hinted) = (JobTotals::default(), BTreeMap::<_, u64>::new());
        let (jobs, mut revoked) = (self.all_jobs()?, BTreeSet::new());
        if !jobs.is_empty() {
            revoked.extend(self.user_table()?.users.iter().filter(|u| u.is_revoked).map(|u| u.id));
        }
        for (_, job) in jobs {
            sum.jobs += 1;
            // A revoked user's job keeps its files, but autoscaling ignores the capacity and
            // throughput that the job has announced.
            let owner = job.volume.owner_if_job_volume().filter(|owner| !revoked.contains(owner));
            if let (false, Some(owner)) = (job.has_ended, owner) {
                let JobHints { capacity_bytes, peak_bytes_per_s, .. } = job.resource_hints;
                sum.latency_sensitive += u32::from(job.resource_hints.latency_sensitive);
                sum.peak_bytes_per_s = sum.peak_bytes_per_s.saturating_add(peak_bytes_per_s);
                let own = hinted.entry(owner).or_default();
                *own = own.saturating_add(capacity_bytes);
            }
        }
        for (owner, bytes) in hinted {
            // Cap the capacity that a user's jobs have announced at the user's quota. Otherwise
            // autoscaling could start data nodes that the user isn't allowed to fill (R123).
            let limits = self
                .quota_account(VolumeId::all_jobs_pseudo_volume(owner))?
                .unwrap_or_default()
                .limits;
            sum.capacity_bytes = sum.capacity_bytes.saturating_add(bytes.min(limits.bytes));
        }
        Ok(sum)
    }

    /// Whether any job has ended or expired, so that its directory still has to be removed.
    pub fn has_jobs_to_clean_up(&self, now: UnixNanos) -> FsResult<bool> {
        for (_, job) in self.all_jobs()? {
            if !self.is_job_alive(&job, now)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether an inode is `.ebb` or below it, where the temporary directories of jobs are. An
    /// unlinked inode has no path, so its stored `is_in_job_dir` flag is returned.
    pub(crate) fn belongs_to_job(&self, n: &Inode) -> FsResult<bool> {
        if n.nlink == 0 || n.id == InodeId::ROOT {
            return Ok(n.is_in_job_dir());
        }
        if n.parent == InodeId::ROOT {
            return Ok(n.name == RESERVED_DIR_NAME);
        }
        Ok(self.find_inode(n.parent)?.is_some_and(|dir| dir.is_in_job_dir()))
    }

    /// Checks that clients may add or remove names in `dir`. Fails with EPERM for the reserved
    /// directories `.ebb` and `.ebb/jobs`. Fails with ENOENT inside the temporary directory of an
    /// ended job, because that directory is being removed (R87).
    pub(crate) fn check_job_dir_accepts_changes(&self, dir: &Inode) -> FsResult<()> {
        if !dir.is_in_job_dir() {
            return Ok(());
        }
        match self.path_of(dir.id)?.as_slice() {
            [_, _, job, ..] if job.contains(&ENDED_JOB_NAME_SEPARATOR) => Err(FsError::NotFound),
            [_, _, _, ..] => Ok(()),
            _ => Err(reserved_ebb_dir_error()),
        }
    }
}

impl CommandContext<'_> {
    fn put_job(&mut self, number: u64, job: &JobRecord) {
        self.kv.put_record(&key(JOB_TABLE, &[&be_bytes(number)]), job);
    }

    fn job_hold_expiry_from_now(&self, hold_ms: u64) -> FsResult<UnixNanos> {
        if hold_ms > JOB_HOLD_DURATION_MS_MAX {
            let days = JOB_HOLD_DURATION_MS_MAX / (24 * 3_600 * 1_000);
            return Err(FsError::Invalid(format!("a job can be held for {days} days at most")));
        }
        Ok(UnixNanos(self.now.0.saturating_add(hold_ms as i64 * 1_000_000)))
    }

    fn live_job(&self, number: u64) -> FsResult<JobRecord> {
        self.reader().check_name_in_this_shard(InodeId::ROOT, RESERVED_DIR_NAME)?;
        match self.reader().job(number)? {
            Some(job) if self.reader().is_job_alive(&job, self.now)? => Ok(job),
            _ => Err(FsError::NoJob(number)),
        }
    }

    pub(crate) fn begin_job(
        &mut self,
        session: SessionId,
        label: &str,
        resource_hints: JobHints,
        hold_ms: u64,
    ) -> FsResult<OpOutcome> {
        check_job_label(label)?;
        let hold_expires_at = self.job_hold_expiry_from_now(hold_ms)?;
        self.reader().check_not_shutting_down()?;
        let user = self.reader().session_token_info(session)?.map_or(UserId::OPERATOR, |h| h.user);
        let all = self.reader().all_jobs()?;
        let is_own = |job: &JobRecord| {
            user != UserId::OPERATOR && job.volume.owner_if_job_volume() == Some(user)
        };
        let (jobs, own) = (all.len(), all.iter().filter(|(_, job)| is_own(job)).count());
        if jobs >= JOBS_MAX || !is_user_within_table_fair_share(JOBS_MAX, jobs, own) {
            return Err(FsError::NotPermitted(format!(
                "there are {jobs} jobs already: `ebb job end` ends one"
            )));
        }
        let pool = self
            .cluster_map_editor()
            .ensure_memory_or_default_pg_pool(resource_hints.latency_sensitive)?;
        let mut jobs = InodeId::ROOT;
        for name in [RESERVED_DIR_NAME, JOBS_DIR_NAME] {
            jobs = match self.reader().entry(jobs, name)? {
                Some(there) => there,
                None => {
                    let permissions = Permissions { mode: 0o755, uid: 0, gid: 0 };
                    self.create_inode(jobs, name, FileKind::Directory, permissions, &[])?.id
                }
            };
        }
        self.kv.scope_recall_wait_to_shared_dir(jobs);
        let number = self.kv.increment_counter(StateCounter::NextJob)?;
        let name = format!("{label}-{number}");
        // Use the mode of /tmp, so that processes with any uid can create files in the job's
        // directory.
        let permissions = Permissions { mode: 0o1777, uid: 0, gid: 0 };
        let dir = self.new_inode_id_in_pool(pool, jobs, FileKind::Directory)?;
        let mut n =
            Inode::new(dir, FileKind::Directory, jobs, name.as_bytes(), permissions, self.now);
        let inherited = self.reader().inherited_xattrs(jobs)?;
        self.put_xattrs(&mut n, &inherited);
        n.set_is_in_job_dir(true);
        let volume = VolumeId::for_job(user, number);
        n.volume = volume;
        self.quota_editor().upsert_account_limits(volume, QuotaLimits::default());
        n.mark_dirty(self.now);
        self.insert_new_inode(n)?;
        let (label, started_at) = (label.to_owned(), self.now);
        let job = JobRecord {
            label,
            dir,
            volume,
            holder_session: session,
            hold_expires_at,
            started_at,
            resource_hints,
            has_ended: false,
        };
        self.put_job(number, &job);
        Ok(OpOutcome::Job(self.reader().job_info(number, job, self.now)?))
    }

    pub(crate) fn renew_job_hold(
        &mut self,
        session: SessionId,
        number: u64,
        hold_ms: u64,
    ) -> FsResult<OpOutcome> {
        let mut job = self.live_job(number)?;
        (job.holder_session, job.hold_expires_at) =
            (session, self.job_hold_expiry_from_now(hold_ms)?);
        self.put_job(number, &job);
        Ok(OpOutcome::Job(self.reader().job_info(number, job, self.now)?))
    }

    pub(crate) fn postpone_expiry_of_all_jobs(&mut self, ms: u64) -> FsResult<()> {
        for (number, mut job) in self.reader().all_jobs()? {
            job.hold_expires_at.0 = job
                .hold_expires_at
                .0
                .saturating_add(ms.min(JOB_HOLD_DURATION_MS_MAX) as i64 * 1_000_000);
            self.put_job(number, &job);
        }
        Ok(())
    }

    pub(crate) fn end_job(&mut self, number: u64) -> FsResult<OpOutcome> {
        let job = self.live_job(number)?;
        self.mark_job_ended(number, job)?;
        Ok(OpOutcome::Done)
    }

    /// Marks a job as ended, and renames its temporary directory from `LABEL-NUMBER` to
    /// `LABEL~NUMBER`. From then on, no name can be added below that directory.
    fn mark_job_ended(&mut self, number: u64, mut job: JobRecord) -> FsResult<()> {
        if let Some(n) = self.reader().find_inode(job.dir)? {
            let mut name = n.name.clone();
            if let Some(at) = name.iter().rposition(|b| *b == b'-') {
                name[at] = ENDED_JOB_NAME_SEPARATOR;
            }
            self.kv.scope_recall_wait_to_shared_dir(n.parent);
            self.delete_entry(n.parent, &n.name);
            self.put_entry(n.parent, &name, n.id);
            self.update_dir_times_and_nlink(n.parent, 0)?;
            self.update_inode(n.id, |n| n.name = name)?;
        }
        job.has_ended = true;
        self.put_job(number, &job);
        Ok(())
    }

    /// Ends the jobs that have expired, and removes up to `removals_max` (clamped to 1 to 10,000)
    /// files and directories inside ended jobs. Deletes an ended job once its directory is empty.
    pub(crate) fn clean_up_ended_jobs(&mut self, removals_max: u32) -> FsResult<()> {
        let mut removals_left = removals_max.clamp(1, 10_000) as usize;
        for (number, job) in self.reader().all_jobs()? {
            if self.reader().is_job_alive(&job, self.now)? {
                continue;
            }
            let (dir, volume, path) = (job.dir, job.volume, job.dir_path(number));
            if !job.has_ended {
                self.mark_job_ended(number, job)?;
            }
            if removals_left > 0 && self.try_delete_dir_contents(dir, &mut removals_left)? {
                if let Some(n) = self.reader().find_inode(dir)? {
                    self.kv.scope_recall_wait_to_shared_dir(n.parent);
                    self.remove_dir_entry_and_unlink(&n)?;
                }
                self.kv.delete(&key(JOB_TABLE, &[&be_bytes(number)]));
                let user_table = self.reader().user_table()?;
                self.try_close_job_account(&user_table, volume, path)?;
            }
        }
        Ok(())
    }

    /// Removes up to `removals_left` files and directories below `top`, and lowers `removals_left`
    /// accordingly. Returns whether `top` is empty now. Doesn't recall delegations in the subtree.
    fn try_delete_dir_contents(
        &mut self,
        top: InodeId,
        removals_left: &mut usize,
    ) -> FsResult<bool> {
        let mut dirs = vec![top];
        while let Some(&dir) = dirs.last() {
            if *removals_left == 0 {
                return Ok(false);
            }
            let page = self.reader().raw_dir_entries(
                dir,
                b"",
                JOB_CLEANUP_READDIR_BATCH_SIZE.min(*removals_left),
            )?;
            if page.is_empty() {
                dirs.pop();
            }
            for (name, id) in page {
                match self.reader().find_inode(id)? {
                    Some(n) if n.is_dir() && self.reader().has_entries(id) => {
                        dirs.push(id);
                        break;
                    }
                    Some(n) => drop(self.remove_dir_entry_and_unlink(&n)?),
                    None => self.delete_entry(dir, &name),
                }
                *removals_left -= 1;
            }
        }
        Ok(true)
    }
}
