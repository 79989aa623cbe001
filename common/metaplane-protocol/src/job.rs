//! Jobs: directories that live as long as they are held (docs/use/JOBS.md).

use crate::attr::{Attr, Time};
use ebb_dataplane_protocol::{InodeId, PgCount, VolumeId};
use rkyv::{Archive, Deserialize, Serialize};

/// The reserved name in the root. Lookups find it, and listings don't show it.
pub const RESERVED: &[u8] = b".ebb";
/// The name below [`RESERVED`] of the directory with all live jobs.
pub const JOBS: &[u8] = b"jobs";
/// Prefix of the objects of job files that data nodes couldn't keep. The cluster's incarnation and
/// a slash follow.
pub const SPILLED: &str = ".ebb/jobs/";
/// Maximum number of jobs, including those whose files are being removed.
pub const JOBS_MAX: usize = 1_024;
/// Files of jobs are given up when their node was cut off for this time. The node's lease comes
/// before that: together 10 s of silence.
pub const CUT_OFF_WAIT_MS: u64 = 6_500;
/// Maximum length of a label in bytes. A label has letters, digits, `.`, `_` and `-`.
pub const LABEL_BYTES_MAX: usize = 64;
/// How the label of a pod's inline volume begins.
pub const POD_LABEL: &str = "pod.";
/// Maximum time for which a job lives without its holder, in ms: 30 days.
pub const HOLD_MS_MAX: u64 = 30 * 24 * 3_600 * 1_000;

/// What a tmpfile is created for. The rules of jobs apply to the file even before it has a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Purpose {
    /// A directory outside of jobs.
    Bucket,
    /// A directory of a job.
    Job,
    /// A directory of a latency-sensitive job (PROTOCOL R92).
    JobInMemory,
}

impl Purpose {
    /// The purpose of new files in a directory.
    pub fn of(dir: &Attr) -> Self {
        match (dir.in_job, dir.inode.pool()) {
            (false, _) => Self::Bucket,
            (true, PgCount::MEMORY_POOL) => Self::JobInMemory,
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
    /// The job waits for single requests, not for many at a time. Its files have one copy, in the
    /// memory of a data node if there is room. They are lost if that node's machine reboots.
    pub latency_sensitive: bool,
    /// Number of its workers.
    pub concurrency: u32,
    /// Space for its files, in bytes.
    pub capacity_bytes: u64,
    /// Highest sum of its reads and writes, in bytes per second.
    pub peak_bytes_per_s: u64,
}

/// A job.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct JobInfo {
    /// Its number, which no other job ever gets.
    pub number: u64,
    /// Its label. Several jobs may have the same.
    pub label: String,
    /// Its directory.
    pub dir: InodeId,
    /// Its volume, which also names its owner.
    pub volume: VolumeId,
    /// Label of the session that holds the job; `None`: that session has ended.
    pub holder: Option<String>,
    /// Until when the job lives without its holder.
    pub until: Time,
    /// When it began.
    pub begun: Time,
    /// Its hints.
    pub hints: JobHints,
    /// What it has used so far.
    pub used: crate::bill::Used,
    /// The peak of the total size of its files, in bytes.
    pub peak_bytes: u64,
    /// The job has ended, and its files are being removed.
    pub has_ended: bool,
}

impl JobInfo {
    /// Name of its directory.
    pub fn name(&self) -> String {
        format!("{}-{}", self.label, self.number)
    }

    /// Path of its directory from the root of the file system, with a slash at the start.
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
