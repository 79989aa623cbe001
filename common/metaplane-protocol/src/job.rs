//! Jobs: temporary directories that exist only as long as a client holds them (docs/use/JOBS.md).

use crate::attr::{Attr, UnixNanos};
use ebb_dataplane_protocol::{InodeId, PgCount, VolumeId};
use rkyv::{Archive, Deserialize, Serialize};

/// The name in the root directory that Ebbtide reserves for itself. Lookups find it, and listings
/// don't show it.
pub const RESERVED_DIR_NAME: &[u8] = b".ebb";
/// The name below [`RESERVED_DIR_NAME`] of the directory with all live jobs.
pub const JOBS_DIR_NAME: &[u8] = b"jobs";
/// The S3 key prefix under which files of jobs are stored when data nodes can't keep them. The
/// cluster's incarnation and a slash follow.
pub const SPILL_S3_KEY_PREFIX: &str = ".ebb/jobs/";
/// Maximum number of jobs, including those whose files are being removed.
pub const JOBS_MAX: usize = 1_024;
/// Time in ms from the end of an unreachable node's lease until the job files on that node are
/// given up. With the lease, that makes 10 s of silence.
pub const JOB_FILE_ABANDON_DELAY_MS: u64 = 6_500;
/// Maximum length of a job's label in bytes. A label has letters, digits, `.`, `_` and `-`.
pub const JOB_LABEL_BYTES_MAX: usize = 64;
/// The prefix of the label of a job that backs a Kubernetes pod's inline volume.
pub const POD_LABEL_PREFIX: &str = "pod.";
/// Maximum time for which a job lives without its holder, in ms: 30 days.
pub const JOB_HOLD_MS_MAX: u64 = 30 * 24 * 3_600 * 1_000;

/// The kind of directory that a tmpfile is meant for. The limits and placement of jobs apply to the
/// file even before it has a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum TmpfileDestination {
    /// A directory outside of jobs.
    Bucket,
    /// A directory of a job.
    Job,
    /// A directory of a latency-sensitive job (PROTOCOL R92).
    JobInMemory,
}

impl TmpfileDestination {
    /// Returns the kind of directory that `dir` is, for the files created in it.
    pub fn from_dir_attr(dir: &Attr) -> Self {
        match (dir.is_in_job_dir, dir.inode.pg_pool_index()) {
            (false, _) => Self::Bucket,
            (true, PgCount::MEMORY_POOL_INDEX) => Self::JobInMemory,
            (true, _) => Self::Job,
        }
    }
}

/// The probable needs of a job. Leave a number at 0 if you don't know it. Hints promise nothing
/// and limit nothing.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct JobHints {
    /// Whether the job depends on the latency of single requests, more than on throughput. The
    /// job's files then have one copy, in the memory of a data node if there is space, and are lost
    /// if that node's machine reboots.
    pub latency_sensitive: bool,
    /// Expected number of the job's parallel workers.
    pub concurrency: u32,
    /// Expected total size of the job's files, in bytes.
    pub capacity_bytes: u64,
    /// Expected peak throughput of the job's reads and writes together, in bytes per second.
    pub peak_bytes_per_s: u64,
}

/// The state of a job: a temporary directory that exists as long as a client holds it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct JobInfo {
    /// The job's number, which is never reused.
    pub id: u64,
    /// The job's label, which needn't be unique.
    pub label: String,
    /// The job's directory.
    pub dir: InodeId,
    /// The job's volume id, which also encodes the job's owner.
    pub volume: VolumeId,
    /// Label of the session that holds the job; `None`: that session has ended.
    pub holding_session_label: Option<String>,
    /// The time until which the job lives even if its holder's session has ended.
    pub hold_expires_at: UnixNanos,
    /// When the job began.
    pub started_at: UnixNanos,
    /// The job's expected needs, as its creator gave them.
    pub hints: JobHints,
    /// The storage that the job has used so far, for the bill.
    pub billed_usage: crate::bill::ByteMillisUsage,
    /// The peak total size of the job's files, in bytes.
    pub peak_total_file_bytes: u64,
    /// The job has ended, and its files are being removed.
    pub has_ended: bool,
}

impl JobInfo {
    /// The name of the job's directory: `LABEL-NUMBER`.
    pub fn name(&self) -> String {
        format!("{}-{}", self.label, self.id)
    }

    /// The absolute path of the job's directory within the file system.
    pub fn path(&self) -> String {
        format!("/.ebb/jobs/{}", self.name())
    }
}

/// Sums over all jobs.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct JobTotals {
    /// Number of jobs, including those whose files are being removed.
    pub jobs: u32,
    /// Number of live jobs with [`JobHints::latency_sensitive`].
    pub latency_sensitive: u32,
    /// Sum of [`JobHints::capacity_bytes`] of the live jobs.
    pub capacity_bytes: u64,
    /// Sum of [`JobHints::peak_bytes_per_s`] of the live jobs.
    pub peak_bytes_per_s: u64,
}
