//! Begins, lists and ends jobs. A job is a directory for a program's temporary files. The directory
//! is removed when no client keeps the job alive any more (docs/use/JOBS.md).

use crate::Result;
use crate::connection::cluster::Cluster;
use ebb_metaplane_protocol::{JobHints, JobInfo, Op, Query};
use std::time::Duration;

impl Cluster {
    /// Begins a job: a directory for temporary files, at [`JobInfo::dir_path`], that is removed
    /// when the job ends.
    ///
    /// The job ends by itself when this client's session has ended and `min_hold_time` (30 days at
    /// most) has passed. Fails with EINVAL for a bad label, and with EPERM if there are already
    /// 1,024 jobs, or if the remaining ones are reserved for other users.
    pub async fn begin_job(
        &self,
        label: &str,
        hints: JobHints,
        min_hold_time: Duration,
    ) -> Result<JobInfo> {
        self.send_job_op(Op::BeginJob {
            label: label.to_owned(),
            hints,
            hold_ms: saturating_millis(min_hold_time),
        })
        .await
    }

    /// Makes this client the one that keeps a job, a directory of temporary files, alive. From now
    /// on the job lasts as long as this client's session, instead of the previous client's, and at
    /// least for `min_hold_time`. Fails with ENOENT if the job has ended.
    pub async fn take_over_job_hold(
        &self,
        job_number: u64,
        min_hold_time: Duration,
    ) -> Result<JobInfo> {
        self.send_job_op(Op::HoldJob { job: job_number, hold_ms: saturating_millis(min_hold_time) })
            .await
    }

    /// Ends a job, and so removes its directory of temporary files, even if another client's
    /// session keeps the job alive. The directory is gone when this returns, and its files are
    /// removed in the background. Open files stay until they are closed. Fails with ENOENT if the
    /// job has already ended.
    pub async fn end_job(&self, job_number: u64) -> Result<()> {
        self.state.mutate_metadata(Op::EndJob { job: job_number }, None).await.map(drop)
    }

    /// All jobs, oldest first, including those whose files are being removed.
    pub async fn jobs(&self) -> Result<Vec<JobInfo>> {
        Ok(self.state.query(Query::Jobs).await?.into_jobs()?)
    }

    /// Sends `Op::BeginJob` or `Op::HoldJob` to the metadata leader, and returns the job's
    /// description from the reply.
    async fn send_job_op(&self, op: Op) -> Result<JobInfo> {
        Ok(self.state.mutate_metadata(op, None).await?.0.into_job()?)
    }
}

fn saturating_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
