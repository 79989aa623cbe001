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
    /// Begins a [`Job`]: creates a directory for temporary files, which is removed when the job
    /// ends. A cluster has at most 1,024 jobs at a time.
    ///
    /// `label` becomes a part of the directory's name. It has 1 to 64 ASCII letters, digits, `.`,
    /// `_` or `-`, and need not be unique.
    ///
    /// `hints` describes the expected load, and imposes no limits; pass `JobHints::default()` if
    /// the load is unknown. With [`JobHints::latency_sensitive`], the job's files stay in memory if
    /// they fit: puts are faster, but a reboot of the data node loses the files.
    pub async fn begin_job(&self, label: &str, hints: JobHints) -> Result<Job> {
        let begun = self.fs()?.cluster().begin_job(label, hints, Duration::ZERO).await;
        let info = begun.map_err(Error::map_client_error(label))?;
        let dir = info.dir_path().trim_start_matches('/').to_owned();
        Ok(Job { client: self.clone(), job_id: info.id, dir })
    }

    /// Returns a [`Job`] for the existing temporary directory `dir`, so that a worker process can
    /// use a job that another process began.
    ///
    /// Sends no request, and doesn't keep the job alive: the job still ends with the client that
    /// began it. Fails with [`ErrorKind::Invalid`] if `dir` doesn't have the form of [`Job::dir`].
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

    /// Ends the job, and removes its temporary directory. When this call returns, the directory is
    /// no longer visible. The cluster deletes the files in the background.
    pub async fn end(self) -> Result<()> {
        // Check that this job's directory exists, so that the wrong job isn't ended. `end_job`
        // takes only the job's id. That id may belong to another job after a restart of the
        // cluster, or if `Client::job_at` got a wrong path. The directory's name is a better check,
        // because it has both the id and the label that was given to `begin_job`.
        self.client.stat(&self.dir).await?;
        // First send the changes, such as small puts, that this client has queued but not sent yet.
        // Once the job has ended, the cluster would refuse the changes in its directory, and the
        // client would report them as lost.
        let _ = self.client.fs()?.sync_queued_changes().await;
        let ended = self.client.fs()?.cluster().end_job(self.job_id).await;
        ended.map_err(Error::map_client_error(&self.dir))
    }
}
