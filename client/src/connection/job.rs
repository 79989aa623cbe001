//! Jobs: directories for temporary data, which are removed when no client holds them any more
//! (docs/use/JOBS.md).

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::cluster::Cluster;
use ebb_metaplane_protocol::{JobHints, JobInfo, Op, OpReply, Query, QueryReply};
use std::time::Duration;

impl Cluster {
    /// Begins a job and makes its directory, [`JobInfo::path`]. The job lives as long as this
    /// client's session, and at least for `hold` (30 days at most). If the client is cut off for
    /// longer than both, the job ends. EINVAL for a bad label, EPERM if there are 1,024 jobs.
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

    /// Makes this client the holder of a running job, in place of the previous holder. From now on
    /// the job lives as long as this client's session, and at least for `hold`. Fails with ENOENT
    /// if the job has ended.
    pub async fn hold_job(&self, job_number: u64, min_hold_time: Duration) -> Result<JobInfo> {
        self.send_job_op(Op::HoldJob { job: job_number, hold_ms: saturating_millis(min_hold_time) })
            .await
    }

    /// Ends a job, even if another session holds it. When this returns, the job's directory is
    /// gone, and its files are removed in the background. Open files stay until they are closed.
    /// Fails with ENOENT if the job has already ended.
    pub async fn end_job(&self, job_number: u64) -> Result<()> {
        self.state.mutate_metadata(Op::EndJob { job: job_number }, None).await.map(drop)
    }

    /// All jobs, oldest first, including those whose files are being removed.
    pub async fn jobs(&self) -> Result<Vec<JobInfo>> {
        match self.state.query(Query::Jobs).await? {
            QueryReply::Jobs(jobs) => Ok(jobs),
            _ => Err(ClientError::Metadata("no jobs in the reply".into())),
        }
    }

    /// Sends an operation that begins or holds a job, and returns the job from its reply.
    async fn send_job_op(&self, op: Op) -> Result<JobInfo> {
        match self.state.mutate_metadata(op, None).await? {
            (OpReply::Job(job), _) => Ok(*job),
            _ => Err(ClientError::Metadata("no job in the reply".into())),
        }
    }
}

fn saturating_millis(min_hold_time: Duration) -> u64 {
    u64::try_from(min_hold_time.as_millis()).unwrap_or(u64::MAX)
}
