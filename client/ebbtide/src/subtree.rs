//! The calls that move a whole subtree between the data nodes and the bucket: flush and warm.

use crate::{Client, Error, ErrorKind, Result};
use ebb_client::{Warming, flush_subtrees};
use std::time::Duration;

/// The pause between two requests for the progress of a warm.
const WARM_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Client {
    /// Waits until the bucket has all that was written at and below `path` before this call, as
    /// `ebb flush --wait` does. Follows a symbolic link at `path`.
    ///
    /// Fails with the names of the files that the bucket hasn't taken. The cluster keeps them.
    pub async fn flush(&self, path: &str) -> Result<()> {
        let (fs, with_path) = (self.fs()?, Error::map_client_error(path));
        let names = ebb_client::path::components(path.as_bytes()).map_err(&with_path)?;
        if names.starts_with(&[b".ebb".to_vec(), b"jobs".to_vec()]) {
            let why = "a job's files don't go to the bucket: keep them, and flush the copy";
            return Err(Error::new(ErrorKind::Invalid, format!("{path}: {why}")));
        }
        self.sync().await?;
        let subtrees = fs.subtrees_at(path.as_bytes()).await.map_err(&with_path)?;
        let (report, _) = flush_subtrees(&subtrees, true).await.map_err(&with_path)?;
        let failures = report.failed_paths_and_reasons;
        if failures.is_empty() {
            return Ok(());
        }
        let lines = Vec::from_iter(failures.iter().map(|(path, why)| format!("{path}: {why}")));
        let text = format!("the bucket has not taken all changes: {}", lines.join("; "));
        Err(Error::new(ErrorKind::Other, text))
    }

    /// Waits until the data nodes have cached all files at and below `path`, as `ebb warm --wait`
    /// does. Fails if they don't fit. The fetch goes on if the call is cancelled.
    ///
    /// Returns the first few symbolic links that it has not followed, each with the reason.
    pub async fn warm(&self, path: &str) -> Result<Vec<String>> {
        let (fs, with_path) = (self.fs()?, Error::map_client_error(path));
        let subtrees = fs.subtrees_at(path.as_bytes()).await.map_err(&with_path)?;
        let mut warming = Warming::begin(&subtrees).await.map_err(&with_path)?;
        loop {
            let progress = warming.progress().await.map_err(&with_path)?;
            match progress.first_error {
                _ if !progress.is_done => tokio::time::sleep(WARM_POLL_INTERVAL).await,
                None => return Ok(progress.skipped_links),
                Some(why) => {
                    let text = format!("{path}: not all of it is cached: {why}");
                    return Err(Error::new(ErrorKind::Other, text));
                }
            }
        }
    }
}
