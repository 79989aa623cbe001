//! Helpers for durable changes: file I/O on blocking threads, and batched syncs of directories.
//!
//! A rename or unlink is durable after the next sync of its directory. Many small PUTs into one
//! directory share syncs: all PUTs that arrive while a sync is running wait for the next sync.
//! After a failed sync the state on disk is unknown, so nothing more is acknowledged in that
//! directory until a restart.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use tokio::sync::Mutex;

/// Runs file I/O on a blocking thread. The work completes even if the caller's future is dropped.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

pub(super) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Batches the fsyncs of one directory: all callers that arrive during an fsync share the next one.
pub(super) struct DirFsyncBatcher {
    path: PathBuf,
    syncs_requested: AtomicU64,
    /// Each caller of `sync` draws a rising request number. This is the highest request number that
    /// a finished fsync covers, so callers up to that number need no further fsync.
    last_synced_request_number: Arc<Mutex<u64>>,
    has_failed: Arc<AtomicBool>,
}

impl DirFsyncBatcher {
    pub(super) fn new(path: PathBuf) -> Self {
        Self {
            path,
            syncs_requested: AtomicU64::new(0),
            last_synced_request_number: Arc::default(),
            has_failed: Arc::new(AtomicBool::new(false)),
        }
    }

    /// Returns when every earlier change in the folder is durable.
    pub(super) async fn sync(&self) -> io::Result<()> {
        // The caller has already done its rename or unlink. So any fsync of the directory that
        // starts after this line makes that change durable.
        let ticket = self.syncs_requested.fetch_add(1, Ordering::SeqCst) + 1;
        let mut done = Arc::clone(&self.last_synced_request_number).lock_owned().await;
        if self.has_failed.load(Ordering::SeqCst) {
            return Err(io::Error::other("an earlier sync of this folder failed"));
        }
        if *done >= ticket {
            return Ok(());
        }
        let covers = self.syncs_requested.load(Ordering::SeqCst);
        let (path, has_failed) = (self.path.clone(), Arc::clone(&self.has_failed));
        // The blocking task owns the lock guard. So if the caller is dropped, no second fsync
        // starts before this one has ended.
        run_blocking(move || match sync_dir(&path) {
            Ok(()) => {
                *done = covers;
                Ok(())
            }
            Err(e) => {
                has_failed.store(true, Ordering::SeqCst);
                Err(e)
            }
        })
        .await
    }
}
