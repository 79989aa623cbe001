//! Jobs: directories for data that nobody needs when the work is done.

use crate::{Client, Error, Result};
use ebb_client::JobHints;
use std::time::Duration;

/// A directory that lives as long as the client that began it. Its files go with it, and reach S3
/// only if the data nodes can't keep them. Workers use its path, with any client or through a
/// mount. A file whose only data node is away for 10 s is lost, and reads of it fail.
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
/// If this is dropped without [`Self::end`], the job ends with its client's session: at once when
/// the client is closed, 30 s after a crash.
#[derive(Debug)]
pub struct Job {
    client: Client,
    number: u64,
    dir: String,
}

impl Client {
    /// Begins a job. Several jobs may have the same label: 1 to 64 letters, digits, `.`, `_`, `-`.
    /// Hints say what it will probably need; they limit nothing. With
    /// [`JobHints::latency_sensitive`] its files are in memory: puts are faster, and a reboot of
    /// the data node loses them.
    pub async fn begin_job(&self, label: &str, hints: JobHints) -> Result<Job> {
        let begun = self.fs()?.cluster().begin_job(label, hints, Duration::ZERO).await;
        let info = begun.map_err(Error::on(label))?;
        let dir = info.path().trim_start_matches('/').to_owned();
        Ok(Job { client: self.clone(), number: info.number, dir })
    }
}

impl Job {
    /// The path of its directory.
    pub fn dir(&self) -> &str {
        &self.dir
    }

    /// Copies a file or directory out of the job. Others see the complete copy, or nothing. Returns
    /// its bytes. Both paths begin at the root, so `from` begins with [`Self::dir`]. A file at `to`
    /// is replaced; a directory with entries is [`crate::ErrorKind::NotEmpty`].
    pub async fn keep(&self, from: &str, to: &str) -> Result<u64> {
        self.client.place(to).await?;
        let kept = self.client.fs()?.copy(from.as_bytes(), to.as_bytes()).await;
        kept.map(|copied| copied.bytes).map_err(Error::on(&format!("{from} to {to}")))
    }

    /// Ends the job. When this returns, its path is gone; its files are removed in the background.
    pub async fn end(self) -> Result<()> {
        // Afterwards the names of the last puts would be refused, and count as lost.
        let _ = self.client.fs()?.sync_names().await;
        let ended = self.client.fs()?.cluster().end_job(self.number).await;
        ended.map_err(Error::on(&self.dir))
    }
}
