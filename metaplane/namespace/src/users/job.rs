//! Jobs (docs/use/JOBS.md; PROTOCOL R86 to R92): each has a record, and a directory
//! `.ebb/jobs/LABEL-NUMBER`.
//!
//! Everything from `.ebb` down is marked ([`Inode::is_in_job`]). It has no key in S3. So no listing
//! or dump includes it. If data nodes can't keep a file, the leader stores it at a temporary key.
//! Only from then on the file enters the dirty queue. The object goes with the file.
//!
//! When a job ends, its directory gets the name `LABEL~NUMBER`. From then on no name can be added
//! anywhere below it, and [`Jobs::clean_up_jobs`] removes what is there. Open files stay until they
//! are closed, as after an unlink.

use crate::Reader;
use crate::state::counters::Counter;
use crate::state::inode::Inode;
use crate::state::tables::*;
use ebb_dataplane_protocol::share::has_capacity;
use ebb_dataplane_protocol::{InodeId, SessionId, UserId, VolumeId, codec};
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::job::{
    HOLD_MS_MAX, JOBS_DIR_NAME, JOBS_MAX, JobHints, JobInfo, JobTotals, LABEL_BYTES_MAX,
    RESERVED_DIR_NAME,
};
use ebb_metaplane_protocol::user_table::Limits;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, Time};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Number of directory entries that are read at a time while the files of an ended job are removed.
const NAMES_PER_REMOVAL_PAGE: usize = 16;
/// When a job has ended, this character precedes the number in its directory's name. No label
/// contains it.
const ENDED_JOB_SEPARATOR: u8 = b'~';

/// The stored record of a job: a temporary directory below `.ebb/jobs`, with its own volume.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Job {
    label: String,
    pub(crate) dir: InodeId,
    pub(crate) volume: VolumeId,
    /// The session whose lease keeps the job alive.
    holder: SessionId,
    /// The job stays alive at least until this time, even if the session in `holder` ends.
    until: Time,
    begun: Time,
    hints: JobHints,
    has_ended: bool,
}

impl Job {
    /// Returns the path of the job's directory, as shown in [`JobInfo::path`].
    pub(crate) fn path(&self, number: u64) -> String {
        format!("/.ebb/jobs/{}-{number}", self.label)
    }
}

/// Returns the error for an attempt to create, remove or change the reserved directory `.ebb`.
pub(crate) fn reserved_dir_error() -> FsError {
    FsError::NotPermitted(".ebb is reserved: `ebb job begin` makes a directory there".into())
}

fn check_label(label: &str) -> FsResult<()> {
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || b"._-".contains(&b);
    match (1..=LABEL_BYTES_MAX).contains(&label.len()) && label.bytes().all(is_plain) {
        true => Ok(()),
        false => Err(FsError::Invalid(format!(
            "a job's label has 1 to {LABEL_BYTES_MAX} of the characters A-Z, a-z, 0-9, '.', '_' and '-'"
        ))),
    }
}

impl Reader<'_> {
    fn job(&self, number: u64) -> FsResult<Option<Job>> {
        let record = self.0.get(&key(JOB_TABLE, &[&be(number)]));
        record.map(|v| codec::decode(&v).map_err(|_| corrupt("job"))).transpose()
    }

    pub(crate) fn all_jobs(&self) -> FsResult<Vec<(u64, Job)>> {
        let all = self.scan_prefix(&[JOB_TABLE], None, JOBS_MAX);
        let job = |v: &[u8]| codec::decode(v).map_err(|_| corrupt("job"));
        all.iter().map(|(k, v)| Ok((u64_at(k, 1)?, job(v)?))).collect()
    }

    /// Whether a job is alive: nobody has ended it, and either its holder's session exists or its
    /// hold time hasn't expired (R86).
    fn is_live(&self, job: &Job, now: Time) -> FsResult<bool> {
        Ok(!job.has_ended && (job.until > now || self.session_exists(job.holder)?))
    }

    fn job_info(&self, number: u64, job: Job, now: Time) -> FsResult<JobInfo> {
        let account = self.account(job.volume)?.unwrap_or_default();
        Ok(JobInfo {
            used: account.used_until(now.max(self.clock()?)),
            peak_bytes: account.meter.peak_bytes,
            number,
            label: job.label,
            dir: job.dir,
            volume: job.volume,
            holder: self.client_of(job.holder)?.map(|(_, label, _)| label),
            until: job.until,
            begun: job.begun,
            hints: job.hints,
            has_ended: job.has_ended,
        })
    }

    /// All jobs, oldest first.
    pub fn jobs(&self) -> FsResult<Vec<JobInfo>> {
        self.jobs_at(self.clock()?)
    }

    /// Like [`Self::jobs`], with each job's usage up to `now`.
    pub fn jobs_at(&self, now: Time) -> FsResult<Vec<JobInfo>> {
        self.check_name_in_this_shard(InodeId::ROOT, RESERVED_DIR_NAME)?;
        self.all_jobs()?.into_iter().map(|(number, job)| self.job_info(number, job, now)).collect()
    }

    /// The volume of a job.
    pub fn volume_of_job(&self, number: u64) -> FsResult<VolumeId> {
        self.check_name_in_this_shard(InodeId::ROOT, RESERVED_DIR_NAME)?;
        self.job(number)?.map(|job| job.volume).ok_or(FsError::NoJob(number))
    }

    /// Counts the jobs, and sums up their hints for automatic sizing.
    pub(crate) fn job_totals(&self) -> FsResult<JobTotals> {
        let (mut sum, mut hinted) = (JobTotals::default(), BTreeMap::<_, u64>::new());
        let (jobs, mut revoked) = (self.all_jobs()?, BTreeSet::new());
        if !jobs.is_empty() {
            revoked.extend(self.user_table()?.users.iter().filter(|u| u.is_revoked).map(|u| u.id));
        }
        for (_, job) in jobs {
            sum.jobs += 1;
            // A revoked user's job keeps its files, but its hints don't count for sizing.
            let owner = job.volume.job_owner().filter(|owner| !revoked.contains(owner));
            if let (false, Some(owner)) = (job.has_ended, owner) {
                let JobHints { capacity_bytes, peak_bytes_per_s, .. } = job.hints;
                sum.latency_sensitive += u32::from(job.hints.latency_sensitive);
                sum.peak_bytes_per_s = sum.peak_bytes_per_s.saturating_add(peak_bytes_per_s);
                let own = hinted.entry(owner).or_default();
                *own = own.saturating_add(capacity_bytes);
            }
        }
        for (owner, bytes) in hinted {
            // Cap a user's capacity hints at the user's quota, so that hints can't start nodes that
            // the user couldn't fill (R123).
            let limits = self.account(VolumeId::of_jobs(owner))?.unwrap_or_default().limits;
            sum.capacity_bytes = sum.capacity_bytes.saturating_add(bytes.min(limits.bytes));
        }
        Ok(sum)
    }

    /// Whether any job has ended or expired, so that its directory still has to be removed.
    pub fn has_jobs_to_clean_up(&self, now: Time) -> FsResult<bool> {
        for (_, job) in self.all_jobs()? {
            if !self.is_live(&job, now)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether an inode is `.ebb` or below it. For an unlinked inode, returns the flag that it had
    /// while it was named.
    pub(crate) fn belongs_to_job(&self, n: &Inode) -> FsResult<bool> {
        if n.nlink == 0 || n.id == InodeId::ROOT {
            return Ok(n.is_in_job());
        }
        if n.parent == InodeId::ROOT {
            return Ok(n.name == RESERVED_DIR_NAME);
        }
        Ok(self.find_inode(n.parent)?.is_some_and(|dir| dir.is_in_job()))
    }

    /// Refuses changes of names in `.ebb`, in `.ebb/jobs`, and in jobs that have ended (R87).
    pub(crate) fn check_job_is_open(&self, dir: &Inode) -> FsResult<()> {
        if !dir.is_in_job() {
            return Ok(());
        }
        match self.path_of(dir.id)?.as_slice() {
            [_, _, job, ..] if job.contains(&ENDED_JOB_SEPARATOR) => Err(FsError::NotFound),
            [_, _, _, ..] => Ok(()),
            _ => Err(reserved_dir_error()),
        }
    }
}

/// Implements the commands that begin, keep alive, end and remove jobs.
pub(crate) struct Jobs<'a, 'k> {
    pub(crate) ctx: &'a mut Ctx<'k>,
}

impl Jobs<'_, '_> {
    fn put_job(&mut self, number: u64, job: &Job) {
        self.ctx.kv.put(&key(JOB_TABLE, &[&be(number)]), &codec::encode(job));
    }

    fn hold_expires_at(&self, hold_ms: u64) -> FsResult<Time> {
        if hold_ms > HOLD_MS_MAX {
            let days = HOLD_MS_MAX / (24 * 3_600 * 1_000);
            return Err(FsError::Invalid(format!("a job can be held for {days} days at most")));
        }
        Ok(Time(self.ctx.now.0.saturating_add(hold_ms as i64 * 1_000_000)))
    }

    fn live_job(&self, number: u64) -> FsResult<Job> {
        self.ctx.read().check_name_in_this_shard(InodeId::ROOT, RESERVED_DIR_NAME)?;
        match self.ctx.read().job(number)? {
            Some(job) if self.ctx.read().is_live(&job, self.ctx.now)? => Ok(job),
            _ => Err(FsError::NoJob(number)),
        }
    }

    pub(crate) fn begin_job(
        &mut self,
        session: SessionId,
        label: &str,
        hints: JobHints,
        hold_ms: u64,
    ) -> FsResult<OpOutcome> {
        check_label(label)?;
        let until = self.hold_expires_at(hold_ms)?;
        self.ctx.read().refuse_in_shutdown()?;
        let user = self.ctx.read().holder_of(session)?.map_or(UserId::OPERATOR, |h| h.user);
        let all = self.ctx.read().all_jobs()?;
        let is_own = |job: &Job| user != UserId::OPERATOR && job.volume.job_owner() == Some(user);
        let (jobs, own) = (all.len(), all.iter().filter(|(_, job)| is_own(job)).count());
        if jobs >= JOBS_MAX || !has_capacity(JOBS_MAX, jobs, own) {
            return Err(FsError::NotPermitted(format!(
                "there are {jobs} jobs already: `ebb job end` ends one"
            )));
        }
        let pool = self.ctx.maps().open_memory_pool_if(hints.latency_sensitive)?;
        let mut jobs = InodeId::ROOT;
        for name in [RESERVED_DIR_NAME, JOBS_DIR_NAME] {
            jobs = match self.ctx.read().entry(jobs, name)? {
                Some(there) => there,
                None => {
                    let owner = Permissions { mode: 0o755, uid: 0, gid: 0 };
                    self.ctx.create_inode(jobs, name, FileKind::Directory, owner, &[])?.id
                }
            };
        }
        self.ctx.kv.set_apart(jobs);
        let number = self.ctx.kv.next(Counter::NextJob)?;
        let name = format!("{label}-{number}");
        // The mode of /tmp: workers of any user may use the directory.
        let owner = Permissions { mode: 0o1777, uid: 0, gid: 0 };
        let dir = self.ctx.new_inode_id_in(pool, jobs, FileKind::Directory)?;
        let mut n =
            Inode::new(dir, FileKind::Directory, jobs, name.as_bytes(), owner, self.ctx.now);
        let inherited = self.ctx.read().inherited_xattrs(jobs)?;
        self.ctx.put_xattrs(&mut n, &inherited);
        n.set_in_job(true);
        let volume = VolumeId::of_job(user, number);
        n.volume = volume;
        self.ctx.accounts().open(volume, Limits::default());
        n.mark_dirty(self.ctx.now);
        self.ctx.insert_new_inode(n)?;
        let (label, begun) = (label.to_owned(), self.ctx.now);
        let job =
            Job { label, dir, volume, holder: session, until, begun, hints, has_ended: false };
        self.put_job(number, &job);
        Ok(OpOutcome::Job(self.ctx.read().job_info(number, job, self.ctx.now)?))
    }

    pub(crate) fn hold_job(
        &mut self,
        session: SessionId,
        number: u64,
        hold_ms: u64,
    ) -> FsResult<OpOutcome> {
        let mut job = self.live_job(number)?;
        (job.holder, job.until) = (session, self.hold_expires_at(hold_ms)?);
        self.put_job(number, &job);
        Ok(OpOutcome::Job(self.ctx.read().job_info(number, job, self.ctx.now)?))
    }

    pub(crate) fn extend_holds(&mut self, ms: u64) -> FsResult<()> {
        for (number, mut job) in self.ctx.read().all_jobs()? {
            job.until.0 = job.until.0.saturating_add(ms.min(HOLD_MS_MAX) as i64 * 1_000_000);
            self.put_job(number, &job);
        }
        Ok(())
    }

    pub(crate) fn end_job(&mut self, number: u64) -> FsResult<OpOutcome> {
        let job = self.live_job(number)?;
        self.close_job(number, job)?;
        Ok(OpOutcome::Done)
    }

    /// Renames a job's directory to mark the job as ended. From then on, no name can be added below
    /// it.
    fn close_job(&mut self, number: u64, mut job: Job) -> FsResult<()> {
        if let Some(n) = self.ctx.read().find_inode(job.dir)? {
            let mut name = n.name.clone();
            if let Some(at) = name.iter().rposition(|b| *b == b'-') {
                name[at] = ENDED_JOB_SEPARATOR;
            }
            self.ctx.kv.set_apart(n.parent);
            self.ctx.delete_entry(n.parent, &n.name);
            self.ctx.put_entry(n.parent, &name, n.id);
            self.ctx.touch_dir(n.parent, 0)?;
            self.ctx.update(n.id, |n| n.name = name)?;
        }
        job.has_ended = true;
        self.put_job(number, &job);
        Ok(())
    }

    /// Ends the jobs that have expired, and removes up to `names` files and directories of ended
    /// jobs.
    pub(crate) fn clean_up_jobs(&mut self, names: u32) -> FsResult<()> {
        let mut left = names.clamp(1, 10_000) as usize;
        for (number, job) in self.ctx.read().all_jobs()? {
            if self.ctx.read().is_live(&job, self.ctx.now)? {
                continue;
            }
            let (dir, volume, path) = (job.dir, job.volume, job.path(number));
            if !job.has_ended {
                self.close_job(number, job)?;
            }
            if left > 0 && self.remove_dir_contents(dir, &mut left)? {
                if let Some(n) = self.ctx.read().find_inode(dir)? {
                    self.ctx.kv.set_apart(n.parent);
                    self.ctx.remove_name(&n)?;
                }
                self.ctx.kv.delete(&key(JOB_TABLE, &[&be(number)]));
                let user_table = self.ctx.read().user_table()?;
                self.ctx.close_account(&user_table, volume, path)?;
            }
        }
        Ok(())
    }

    /// Removes up to `left` files and directories below `top`, and lowers `left` accordingly.
    /// Returns whether `top` is empty now. Doesn't recall delegations in the subtree.
    fn remove_dir_contents(&mut self, top: InodeId, left: &mut usize) -> FsResult<bool> {
        let mut dirs = vec![top];
        while let Some(&dir) = dirs.last() {
            if *left == 0 {
                return Ok(false);
            }
            let page =
                self.ctx.read().entries_with_owners(dir, b"", NAMES_PER_REMOVAL_PAGE.min(*left))?;
            if page.is_empty() {
                dirs.pop();
            }
            for (name, id) in page {
                match self.ctx.read().find_inode(id)? {
                    Some(n) if n.is_dir() && self.ctx.read().has_entries(id) => {
                        dirs.push(id);
                        break;
                    }
                    Some(n) => drop(self.ctx.remove_name(&n)?),
                    None => self.ctx.delete_entry(dir, &name),
                }
                *left -= 1;
            }
        }
        Ok(true)
    }
}
