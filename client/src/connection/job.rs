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
    pub async fn begin_job(&self, label: &str, hints: JobHints, hold: Duration) -> Result<JobInfo> {
        self.mutate_for_job(Op::BeginJob {
            label: label.to_owned(),
            hints,
            hold_ms: saturating_millis(hold),
        })
        .await
    }

    /// Makes this client the holder of a running job, in place of the previous holder. From now on
    /// the job lives as long as this client's session, and at least for `hold`. Fails with ENOENT
    /// if the job has ended.
    pub async fn hold_job(&self, number: u64, hold: Duration) -> Result<JobInfo> {
        self.mutate_for_job(Op::HoldJob { job: number, hold_ms: saturating_millis(hold) }).await
    }

    /// Ends a job, even if another session holds it. When this returns, the job's directory is
    /// gone, and its files are removed in the background. Open files stay until they are closed.
    /// Fails with ENOENT if the job has already ended.
    pub async fn end_job(&self, number: u64) -> Result<()> {
        self.shared.mutate(Op::EndJob { job: number }, None).await.map(drop)
    }

    /// All jobs, oldest first, including those whose files are being removed.
    pub async fn jobs(&self) -> Result<Vec<JobInfo>> {
        match self.shared.query(Query::Jobs).await? {
            QueryReply::Jobs(jobs) => Ok(jobs),
            _ => Err(ClientError::Metadata("no jobs in the reply".into())),
        }
    }

    /// Sends an operation that begins or holds a job, and returns the job from its reply.
    async fn mutate_for_job(&self, op: Op) -> Result<JobInfo> {
        match self.shared.mutate(op, None).await? {
            (OpReply::Job(job), _) => Ok(*job),
            _ => Err(ClientError::Metadata("no job in the reply".into())),
        }
    }
}

fn saturating_millis(hold: Duration) -> u64 {
    u64::try_from(hold.as_millis()).unwrap_or(u64::MAX)
}
