//! Jobs: temporary directories that exist only as long as a client holds them (docs/use/JOBS.md).

use crate::attr::{Attr, UnixNanos};
use ebb_dataplane_protocol::{InodeId, PgCount, VolumeId};
use rkyv::{Archive, Deserialize, Serialize};

/// The name in the root directory that Ebbtide reserves for itself. Lookups find it, and listings
/// don't show it.
pub const RESERVED_DIR_NAME: &[u8] = b".ebb";
/// The name of the directory that contains the temporary directories of all live jobs. Its parent
/// is [`RESERVED_DIR_NAME`].
pub const JOBS_DIR_NAME: &[u8] = b"jobs";
/// The S3 key prefix for the temporary files of jobs, which are uploaded only when data nodes can't
/// keep them. The prefix is followed by a number and a slash. That number, the cluster incarnation,
/// differs for each cluster that has run on this bucket.
pub const JOB_FILE_SPILL_S3_KEY_PREFIX: &str = ".ebb/jobs/";
/// Maximum number of jobs (temporary directories), including ended jobs whose files are being
/// removed.
pub const JOBS_MAX: usize = 1_024;
/// How long the leader waits, after an unreachable node's lease has ended, before it gives up the
/// temporary job files on that node. In ms.
///
/// The lease ends 3.5 s after the node's last heartbeat, so the files are given up after five
/// minutes of silence.
pub const LOST_NODE_JOB_FILE_GRACE_MS: u64 = 296_500;
/// Maximum length of a job's label in bytes. A label has letters, digits, `.`, `_` and `-`.
pub const JOB_LABEL_BYTES_MAX: usize = 64;
/// Marks a job (a temporary directory) that serves as the inline volume of a Kubernetes pod: the
/// job's label begins with this prefix.
pub const POD_LABEL_PREFIX: &str = "pod.";
/// Maximum time in ms for which a client can ask to keep a job's temporary directory even without a
/// session: 30 days.
pub const JOB_HOLD_DURATION_MS_MAX: u64 = 30 * 24 * 3_600 * 1_000;

/// The kind of directory in which a tmpfile will get its name. The leader needs to know this from
/// the start: a file meant for a job (a temporary directory) has the job's limits and placement
/// even while it has no name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum TmpfileTargetDirKind {
    /// The tmpfile is meant for an ordinary directory, whose files are flushed to the S3 bucket.
    Bucket,
    /// The tmpfile is meant for the temporary directory of a job. That directory's files are
    /// deleted when the job ends.
    Job,
    /// The tmpfile is meant for the temporary directory of a latency-sensitive job, whose files are
    /// kept on RAM-backed data nodes (PROTOCOL R92).
    JobInMemory,
}

impl TmpfileTargetDirKind {
    /// Returns what kind of directory `dir` is: ordinary, or a job's temporary directory on devices
    /// or in RAM. A tmpfile (O_TMPFILE) that will be linked into `dir` is stored accordingly.
    pub fn from_dir_attr(dir: &Attr) -> Self {
        match (dir.is_in_job_dir, dir.inode.pg_pool_index()) {
            (false, _) => Self::Bucket,
            (true, PgCount::MEMORY_NODE_PG_POOL_INDEX) => Self::JobInMemory,
            (true, _) => Self::Job,
        }
    }
}

/// The resources that a job (a temporary directory for one run of a program) will probably need.
/// Leave a number at 0 if you don't know it. Hints promise nothing and limit nothing.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct JobHints {
    /// Whether the job's program needs low latency more than throughput. The job's temporary files
    /// are then not replicated, and are kept in a data node's RAM if there is space. Files in RAM
    /// are lost if that node's machine reboots.
    pub latency_sensitive: bool,
    /// Expected number of the job's parallel workers.
    pub concurrency: u32,
    /// Expected total size of the files in the job's temporary directory, in bytes.
    pub capacity_bytes: u64,
    /// Expected peak throughput of the job's reads and writes together, in bytes per second.
    pub peak_bytes_per_s: u64,
}

/// The state of a job: a temporary directory for one run of a program. Unless a client ends it, the
/// job lasts while the client session that holds it lives, and at least until `hold_expires_at`.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct JobInfo {
    /// The job's number, which is never reused.
    pub id: u64,
    /// The job's label, which needn't be unique.
    pub label: String,
    /// The job's directory.
    pub dir: InodeId,
    /// The id under which the job's files count for quotas and access rights, as if the job were a
    /// volume. The id also encodes the job's owner.
    pub volume: VolumeId,
    /// The label of the client session that keeps this job alive. `None`: that session has ended.
    pub job_holder_session_label: Option<String>,
    /// The time until which the job and its temporary files stay, even if the client's session has
    /// ended.
    pub hold_expires_at: UnixNanos,
    /// When the job began.
    pub started_at: UnixNanos,
    /// The job's expected needs, as its creator gave them.
    pub hints: JobHints,
    /// The storage that the job's files have used so far, in byte-milliseconds, for the user's
    /// bill.
    pub billed_usage: crate::bill::StorageByteMillis,
    /// The highest total size that the files in the job's temporary directory have reached, in
    /// bytes.
    pub peak_total_file_bytes: u64,
    /// Whether the job has ended, so that its temporary directory and files are being removed.
    pub has_ended: bool,
}

impl JobInfo {
    /// Returns the name of this job's temporary directory: `LABEL-NUMBER`.
    pub fn dir_name(&self) -> String {
        format!("{}-{}", self.label, self.id)
    }

    /// Returns the absolute path of this job's temporary directory within the file system.
    pub fn dir_path(&self) -> String {
        format!("/.ebb/jobs/{}", self.dir_name())
    }
}

/// The number of jobs (temporary directories), and the totals of their resource hints.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct JobTotals {
    /// Number of jobs, including those whose files are being removed.
    pub jobs: u32,
    /// Number of jobs (temporary directories) that have not ended, and asked to keep their files in
    /// RAM ([`JobHints::latency_sensitive`]). Jobs of revoked users don't count.
    pub latency_sensitive: u32,
    /// Sum of [`JobHints::capacity_bytes`] of the live jobs. Each user's part is capped at that
    /// user's quota for jobs, and jobs of revoked users don't count.
    pub capacity_bytes: u64,
    /// Sum of [`JobHints::peak_bytes_per_s`] of the live jobs. Jobs of revoked users don't count.
    pub peak_bytes_per_s: u64,
}
