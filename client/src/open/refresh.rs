//! Keeps the cached bytes of open files current (docs/change/PROTOCOL.md, R153).
//!
//! A program that reads cached pages, or a mapping, sends no request. So the client keeps a lease
//! on each open file, and asks again when the lease ends. Each change of the bytes gives the file a
//! new etag. The client can compute the etag after its own change. Any other etag means that the
//! cached bytes are old.

use crate::Result;
use crate::open::inode::{InodeState, OpenInode};
use crate::open::shared::{FileSystemState, MAINTENANCE_INTERVAL};
use ebb_dataplane_protocol::{GrantMode, InodeId};
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::object::Etag;
use ebb_metaplane_protocol::op::WriteCommitRequest;
use ebb_metaplane_protocol::{Query, QueryReply};
use futures::future::{BoxFuture, join_all};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Maximum number of open files that are checked for changes by other clients at the same time.
const CONCURRENT_FILE_REFRESHES_MAX: usize = 16;
/// Timeout of one request during a file's refresh, so that one slow file doesn't hold up the
/// refreshes of other files.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// When another client has made a file longer, its new last byte is read before the old cached
/// bytes are dropped. This is how long the drop waits for that read.
const LAST_BYTE_READ_WAIT_MAX: Duration = Duration::from_millis(100);
/// Pause before an open file's version is requested again, if the last reply came without a lease.
const REFRESH_INTERVAL_WITHOUT_LEASE: Duration = Duration::from_millis(750);
/// The longest time that a restart of the mount's server is assumed to take. After a restart, the
/// kernel's pages of open files that changed within this time are dropped.
const MOUNT_RESTART_DURATION_MAX: Duration = Duration::from_secs(3_600);

/// A callback that drops the cached bytes of an open file. If the file has grown, the callback also
/// gets the new attributes and the last byte.
pub type DataInvalidationCallback =
    Box<dyn Fn(InodeId, Option<(Attr, u8)>) -> BoxFuture<'static, ()> + Send + Sync>;

/// The state that the refreshes of all open files share. A *refresh* checks whether another client
/// has changed a file, and drops its cached bytes if so.
pub(crate) struct OpenFileRefresher {
    concurrency_permits: Semaphore,
    /// Callbacks that drop bytes from other caches, such as the kernel's page cache.
    data_invalidation_callbacks: Mutex<Vec<DataInvalidationCallback>>,
}

impl Default for OpenFileRefresher {
    fn default() -> Self {
        Self {
            concurrency_permits: Semaphore::new(CONCURRENT_FILE_REFRESHES_MAX),
            data_invalidation_callbacks: Mutex::default(),
        }
    }
}

impl OpenFileRefresher {
    fn data_invalidation_callbacks(&self) -> MutexGuard<'_, Vec<DataInvalidationCallback>> {
        self.data_invalidation_callbacks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Tracks whether another client has changed the bytes of one open inode, and whether a check for
/// that is running.
#[derive(Default)]
pub(crate) struct FileRefreshState {
    /// The etag that the file will have after this client's own change in flight. Any other new
    /// etag means that another client has changed the file.
    predicted_etag: Option<Etag>,
    is_cached_data_outdated: bool,
    /// Whether another client has made the file longer since its cached bytes were last dropped.
    has_file_grown_remotely: bool,
    is_running: bool,
    /// Whether the file's S3 object was replaced or deleted. Then the file needs no more refreshes.
    is_object_gone: bool,
    next_refresh_allowed_at: Option<Instant>,
}

impl FileRefreshState {
    /// Compares the `new` attributes with the `known` ones. If the etag has changed, and not by
    /// this client's own change, marks the cached bytes as outdated.
    pub(crate) fn detect_remote_change(&mut self, known: &Attr, new: &Attr) {
        if new.etag != known.etag {
            let is_remote_change = self.predicted_etag.take() != Some(new.etag);
            self.is_cached_data_outdated |= is_remote_change;
            self.has_file_grown_remotely |= is_remote_change && new.size > known.size;
        }
    }
}

/// A guard for a change of the file's bytes that this client has in flight. While it lives, the
/// resulting etag isn't taken for another client's change. Keep it until the reply's attributes are
/// stored.
#[must_use]
pub(crate) struct PredictedEtagGuard<'a>(&'a OpenInode);

impl Drop for PredictedEtagGuard<'_> {
    fn drop(&mut self) {
        // The expected etag is cleared. If this client's change has failed, another client's change
        // could produce the same etag, and must be noticed.
        self.0.state().refresh_state.predicted_etag = None;
    }
}

impl InodeState {
    /// Whether `attr` shows that the file's S3 object was replaced by a newer object. A deleted
    /// object doesn't count: its cached bytes stay readable, like those of an unlinked file.
    pub(crate) fn is_backing_object_replaced(&self, attr: &Attr) -> bool {
        attr.object_lineage.0 > self.object_lineage.0 && attr.nlink > 0
    }

    fn is_same_version_as(&self, attr: &Attr) -> bool {
        (attr.object_lineage, attr.etag) == (self.object_lineage, self.last_known_attr().etag)
    }

    /// Whether the metadata plane may have another version of the file than the known one.
    fn may_be_outdated(&self, leased: Option<&Attr>) -> bool {
        // The file was created in a delegated directory, so no other client can have changed it.
        let is_queued = self.delegated_parent_dir.is_some() && self.has_only_local_opens();
        !leased.is_some_and(|attr| self.is_same_version_as(attr))
            && !is_queued
            && !self.refresh_state.is_object_gone
            && self.attr_fetched_at.elapsed() >= MAINTENANCE_INTERVAL
            && self
                .refresh_state
                .next_refresh_allowed_at
                .is_none_or(|until| until <= Instant::now())
    }
}

impl OpenInode {
    /// Records the etag that the file will have after a change by this client. `renewals` computes
    /// how many times that change advances the etag.
    fn predict_etag_after_local_change(
        &self,
        etag_change_count: impl FnOnce(&Attr) -> usize,
    ) -> PredictedEtagGuard<'_> {
        let mut state = self.state();
        let known = state.last_known_attr();
        let etag = (0..etag_change_count(known))
            .fold(known.etag, |etag, _| etag.derive_after_write(self.id, known.ctime));
        state.refresh_state.predicted_etag = Some(etag);
        PredictedEtagGuard(self)
    }

    /// Records the etag that the file will have after `commit`. A commit advances the etag once for
    /// each end offset that makes the file longer, and once more if it has any end offset.
    pub(crate) fn predict_etag_after_commit(
        &self,
        commit: &WriteCommitRequest,
    ) -> PredictedEtagGuard<'_> {
        self.predict_etag_after_local_change(|known| {
            let (mut size, mut etag_change_count) =
                (known.size, usize::from(!commit.end_offsets_by_generation.is_empty()));
            for (_, end) in &commit.end_offsets_by_generation {
                etag_change_count += usize::from(*end > size);
                size = size.max(*end);
            }
            etag_change_count
        })
    }

    /// Records the etag that the file will have after this client extends it to `end` bytes. A
    /// truncate needs no such call, because it drops all cached bytes anyway.
    pub(crate) fn predict_etag_after_extend(&self, end: u64) -> PredictedEtagGuard<'_> {
        self.predict_etag_after_local_change(|known| usize::from(end > known.size))
    }

    /// Fetches the file's attributes. Returns `None` instead if the file's version is unchanged and
    /// the leader gives no lease: the directory may then be delegated to another client, and a
    /// request for all attributes would recall that delegation.
    async fn fetch_attr_avoiding_recall(&self) -> Result<Option<Attr>> {
        let cluster = &self.fs_state.cluster;
        if cluster.metadata_cache.attr(self.id).is_none()
            && let QueryReply::Attr(attr) = cluster.query(Query::Version(self.id)).await?
            && cluster.metadata_cache.attr(self.id).is_none()
            && self.state().is_same_version_as(&attr)
        {
            return Ok(None);
        }
        self.fs_state.getattr(self.id).await.map(Some)
    }

    /// Asks the leader for the file's current version, which also renews the lease on the file.
    /// Marks the inode as stale if its S3 object was replaced.
    async fn refresh_version_from_leader(&self) {
        let asked = tokio::time::timeout(REQUEST_TIMEOUT, self.fetch_attr_avoiding_recall()).await;
        let is_leased = self.fs_state.cluster.metadata_cache.attr(self.id).is_some();
        let mut state = self.state();
        state.refresh_state.next_refresh_allowed_at =
            (!is_leased).then(|| Instant::now() + REFRESH_INTERVAL_WITHOUT_LEASE);
        let Ok(Ok(Some(attr))) = asked else { return };
        state.refresh_state.is_object_gone = attr.object_lineage.0 > state.object_lineage.0;
        if state.is_backing_object_replaced(&attr) {
            (state.is_stale, state.refresh_state.is_cached_data_outdated) = (true, true);
        }
    }

    /// If another client has made the file longer, returns the file's attributes and its new last
    /// byte. `None` otherwise, or if that byte can't be read.
    async fn read_last_byte_if_file_grew(self: &Arc<Self>) -> Option<(Attr, u8)> {
        let attr = {
            let mut state = self.state();
            std::mem::take(&mut state.refresh_state.has_file_grown_remotely)
                .then(|| state.effective_attr())?
        };
        let detector = Mutex::default();
        let read = self.read(&detector, attr.size.checked_sub(1)?, 1);
        let last = *tokio::time::timeout(REQUEST_TIMEOUT, read).await.ok()?.ok()?.first()?;
        Some((attr, last))
    }

    /// Drops the file's cached bytes if another client has changed them: first this client's
    /// readahead data, then other caches such as the kernel's page cache.
    async fn invalidate_outdated_data(self: &Arc<Self>) {
        {
            let mut state = self.state();
            if !std::mem::take(&mut state.refresh_state.is_cached_data_outdated) {
                return;
            }
            // A read grant from before a truncate is dropped, too. A truncate doesn't wait for
            // readers, so a data node may still accept that grant, and return the old bytes (R14).
            let generation = state.last_known_attr().write_generation;
            state.access_grant.take_if(|old| {
                old.decoded_grant.mode == GrantMode::Read
                    && old.decoded_grant.write_generation < generation
            });
        }
        self.drop_readahead_blocks();
        let mut attr_and_last_byte = std::pin::pin!(self.read_last_byte_if_file_grew());
        let attr_and_last_byte =
            match tokio::time::timeout(LAST_BYTE_READ_WAIT_MAX, &mut attr_and_last_byte).await {
                Ok(attr_and_last_byte) => attr_and_last_byte,
                // If the last byte takes too long, the old bytes are dropped without it, so that a slow
                // data node doesn't keep them in use. The read must go on meanwhile: the drop may wait
                // for a page, whose read needs a lock that this read holds.
                Err(_) => {
                    futures::join!(self.run_data_invalidation_callbacks(None), attr_and_last_byte).1
                }
            };
        self.run_data_invalidation_callbacks(attr_and_last_byte).await;
    }

    async fn run_data_invalidation_callbacks(&self, attr_and_last_byte: Option<(Attr, u8)>) {
        let drop_bytes =
            |drop_bytes: &DataInvalidationCallback| drop_bytes(self.id, attr_and_last_byte.clone());
        let drops = Vec::from_iter(
            self.fs_state.refresher.data_invalidation_callbacks().iter().map(drop_bytes),
        );
        join_all(drops).await;
    }

    /// Starts a task that checks the file for changes by other clients and drops outdated bytes,
    /// unless the file is known to be current or such a task is running.
    fn refresh_if_due(self: Arc<Self>) {
        let leased = self.fs_state.cluster.metadata_cache.attr(self.id);
        let state = self.state();
        let must_ask = state.may_be_outdated(leased.as_ref());
        if state.refresh_state.is_running
            || !must_ask && !state.refresh_state.is_cached_data_outdated
        {
            return;
        }
        drop(state);
        self.state().refresh_state.is_running = true;
        tokio::spawn(async move {
            // The result can be ignored: `acquire` fails only on a closed semaphore, and this one
            // is never closed.
            let _permit = self.fs_state.refresher.concurrency_permits.acquire().await;
            if must_ask && self.state().open_file_count > 0 {
                self.refresh_version_from_leader().await;
            }
            self.invalidate_outdated_data().await;
            self.state().refresh_state.is_running = false;
        });
    }
}

impl FileSystemState {
    /// Checks each open file for changes by other clients, if its lease has ended. The maintenance
    /// task calls this periodically.
    pub(crate) fn refresh_open_files(&self) {
        // Goes through the open files, not the table of open inodes: that table lacks the inodes
        // whose S3 object was replaced.
        let open = Vec::from_iter(
            self.open_files_by_handle().values().map(|file| Arc::clone(&file.inode)),
        );
        open.into_iter().for_each(OpenInode::refresh_if_due);
    }

    /// Registers the callback of another cache of file data, such as the kernel's page cache. That
    /// cache may hold outdated bytes from the mount's previous server process, so the bytes of
    /// recently changed open files are marked for dropping.
    pub(crate) fn add_data_invalidation_callback(&self, drop_bytes: DataInvalidationCallback) {
        self.refresher.data_invalidation_callbacks().push(drop_bytes);
        let since =
            crate::base::now().0.saturating_sub(MOUNT_RESTART_DURATION_MAX.as_nanos() as i64);
        let open = Vec::from_iter(self.open_inodes().values().cloned());
        for inode in open {
            let mut state = inode.state();
            state.refresh_state.is_cached_data_outdated |=
                state.last_known_attr().is_dirty || state.last_known_attr().ctime.0 > since;
        }
    }
}
