//! Jobs: directories for temporary data, removed when the work is done.

use crate::{Client, Error, ErrorKind, Result};
use ebb_client::JobHints;
use std::time::Duration;

/// A temporary directory that workers share. [`Client::begin_job`] creates one.
///
/// Workers need only the path, [`Self::dir`], and any client or mount. When the job ends, its files
/// are removed: save results with [`Self::keep`] first.
///
/// A job's files go to S3 only if the data nodes can't keep them. By default each file has one
/// copy. If the data node with that copy is unreachable for 10 s, the file is lost: reads fail
/// until the file is written again.
///
/// ```no_run
/// # async fn example(client: ebbtide::Client) -> ebbtide::Result<()> {
/// let job = client.begin_job("sort", Default::default()).await?;
/// let part = format!("{}/part-0", job.dir());
/// client.put(&part, "b\na\n").await?;
/// // … workers read and write below job.dir() …
/// job.keep(&part, "results/sorted").await?;
/// job.end().await
/// # }
/// ```
///
/// Dropping a `Job` does not end the job. Without [`Self::end`], the job ends when the client that
/// began it is closed, or 30 to 40 s after that client crashes or is cut off from the cluster.
#[derive(Debug)]
pub struct Job {
    client: Client,
    job_id: u64,
    dir: String,
}

impl Client {
    /// Begins a job, with a new directory. A cluster has at most 1,024 jobs at a time.
    ///
    /// The label has 1 to 64 ASCII letters, digits, `.`, `_` or `-`, and need not be unique. Hints
    /// limit nothing; pass `JobHints::default()` if you have none. With
    /// [`JobHints::latency_sensitive`], files are in memory if they fit: puts are faster, and
    /// a reboot of the data node loses them.
    pub async fn begin_job(&self, label: &str, hints: JobHints) -> Result<Job> {
        let begun = self.fs()?.cluster().begin_job(label, hints, Duration::ZERO).await;
        let info = begun.map_err(Error::map_client_error(label))?;
        let dir = info.path().trim_start_matches('/').to_owned();
        Ok(Job { client: self.clone(), job_id: info.id, dir })
    }

    /// Returns the existing job whose directory is `dir`, for use in a worker. Sends no request,
    /// and the job's lifetime stays tied to the client that holds it. Fails with
    /// [`ErrorKind::Invalid`] if `dir` doesn't have the form of [`Job::dir`].
    pub fn job_at(&self, dir: &str) -> Result<Job> {
        let dir = dir.trim_matches('/');
        let name = dir.strip_prefix(".ebb/jobs/").filter(|name| !name.contains('/'));
        match name.and_then(|name| name.rsplit_once('-')?.1.parse().ok()) {
            Some(job_id) => Ok(Job { client: self.clone(), job_id, dir: dir.to_owned() }),
            None => Err(Error::new(ErrorKind::Invalid, format!("{dir} is no directory of a job"))),
        }
    }
}

impl Job {
    /// The path of the job's directory: `.ebb/jobs/LABEL-NUMBER`, without a slash at either end.
    pub fn dir(&self) -> &str {
        &self.dir
    }

    /// Copies a file or directory out of the job. Returns the number of bytes copied.
    ///
    /// Both paths begin at the root, so `from` begins with [`Self::dir`]. A file at `to` is
    /// replaced. If `to` is a directory with entries, this fails with
    /// [`crate::ErrorKind::NotEmpty`].
    ///
    /// The copy appears at `to` in one step. It is durable in the cluster when this returns, and
    /// reaches S3 later. The bytes pass through this client. If it dies meanwhile, a partial copy
    /// may stay beside `to`, as `.ebb-copy-…`.
    pub async fn keep(&self, from: &str, to: &str) -> Result<u64> {
        self.client.ensure_parent_dir_and_split_name(to).await?;
        let result = self.client.fs()?.copy(from.as_bytes(), to.as_bytes()).await;
        result
            .map(|copied| copied.total_bytes)
            .map_err(Error::map_client_error(&format!("{from} to {to}")))
    }

    /// Ends the job. When this returns, its path is gone; its files are removed in the background.
    pub async fn end(self) -> Result<()> {
        // Checks that the job's directory exists. The job is ended by its number alone, and that
        // number may belong to another job: after the cluster was restarted, or if `Client::job_at`
        // got a wrong path.
        self.client.stat(&self.dir).await?;
        // Queued puts are sent first. After the job's end they would be refused, and count as lost.
        let _ = self.client.fs()?.sync_queued_changes().await;
        let ended = self.client.fs()?.cluster().end_job(self.job_id).await;
        ended.map_err(Error::map_client_error(&self.dir))
    }
}
