//! Detects that another client has changed an open file, and drops the outdated cached bytes
//! (docs/change/PROTOCOL.md, R153).
//!
//! A program that reads from the kernel's page cache, or from a mapping, sends this client no
//! request. So the client keeps a lease on each open file's attributes, and fetches the attributes
//! again after a recall. Each change of the bytes gives the file a new etag. The client can
//! predict the etag that its own change produces. Any other new etag means that the cached bytes
//! are outdated.

use crate::Result;
use crate::open::inode::{InodeState, OpenInode};
use crate::open::shared::{FileSystemState, MAINTENANCE_INTERVAL};
use ebb_dataplane_protocol::AccessGrantMode;
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::object::Etag;
use ebb_metaplane_protocol::op::WriteCommitRequest;
use ebb_metaplane_protocol::{Query, QueryReply};
use ebb_rpc::Mutex;
use futures::future::{BoxFuture, join_all};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Maximum number of open files that are checked for changes by other clients at the same time.
const CONCURRENT_FILE_REFRESHES_MAX: usize = 16;
/// Timeout of each request with which the client checks an open file for changes by other clients.
/// It keeps one slow file from holding up the checks of other files.
const REMOTE_CHANGE_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which the client polls the leader for changes of an open file on which it has no
/// lease. With a lease no polling is needed, because the leader announces a change by recalling the
/// lease.
const UNLEASED_ATTR_POLL_INTERVAL: Duration = Duration::from_millis(750);
/// The longest time that a restart of the mount's server is assumed to take. Another client may
/// change a file unnoticed during the restart. So the new server drops the kernel's cached pages of
/// each open file whose ctime is more recent than this.
const ASSUMED_MOUNT_RESTART_DURATION_MAX: Duration = Duration::from_secs(3_600);

/// A callback that drops the cached bytes of an open file. It gets the file's new attributes.
pub type DataInvalidationCallback = Box<dyn Fn(Attr) -> BoxFuture<'static, ()> + Send + Sync>;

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

/// Tracks whether another client has changed the bytes of one open inode, and whether a check for
/// that is running.
#[derive(Default)]
pub(crate) struct OpenFileRefreshState {
    /// The etag that the file will have once the metadata plane has applied this client's pending
    /// write or size change. Any other new etag means that another client has changed the file.
    expected_etag_after_local_write: Option<Etag>,
    pub(super) is_cached_data_outdated: bool,
    /// Whether another client may have changed the bytes since this one opened the file.
    pub(super) has_seen_remote_change: bool,
    is_running: bool,
    /// Whether the file's S3 object was replaced or deleted. Then the file needs no more refreshes.
    is_s3_object_replaced_or_deleted: bool,
    next_refresh_allowed_at: Option<Instant>,
}

impl OpenFileRefreshState {
    /// Compares the `new` attributes with the `known` ones. If the etag has changed, and not by
    /// this client's own change, marks the cached bytes as outdated.
    pub(crate) fn detect_remote_change(&mut self, known: &Attr, new: &Attr) {
        if new.etag != known.etag {
            let is_remote = self.expected_etag_after_local_write.take() != Some(new.etag);
            self.is_cached_data_outdated |= is_remote;
            self.has_seen_remote_change |= is_remote;
        }
    }
}

/// A guard that exists while this client's own change of a file is in flight. Meanwhile the inode
/// remembers the etag that the change will produce. If a reply shows that etag, the client knows
/// that the change is its own, and keeps its cached bytes. Hold the guard until the reply's
/// attributes are stored.
#[must_use]
pub(crate) struct ExpectedEtagGuard<'a>(&'a OpenInode);

impl Drop for ExpectedEtagGuard<'_> {
    fn drop(&mut self) {
        // Forget the etag that this client's own change was expected to produce. If the change has
        // failed, another client's change could produce that same etag, and must not be mistaken
        // for this client's own.
        self.0.state().refresh_state.expected_etag_after_local_write = None;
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

    /// Returns whether the client should ask the leader if this open file has changed. `leased` has
    /// the file's attributes from the metadata cache, unless the leader has recalled them.
    fn needs_remote_change_check(&self, leased: Option<&Attr>) -> bool {
        // Whether this client has created the file in a directory delegated to it, and the leader
        // doesn't know of the open yet. No other client can have changed such a file.
        let is_queued = self.delegated_dir_of_local_create.is_some() && self.is_open_only_locally();
        !leased.is_some_and(|attr| self.is_same_version_as(attr))
            && !is_queued
            && !self.refresh_state.is_s3_object_replaced_or_deleted
            && self.attr_fetched_at.elapsed() >= MAINTENANCE_INTERVAL
            && self
                .refresh_state
                .next_refresh_allowed_at
                .is_none_or(|until| until <= Instant::now())
    }
}

impl OpenInode {
    /// Predicts and records the etag that the file will have after a change by this client. The
    /// metadata plane computes each new etag from the previous one, so the client can do the same.
    /// One change may advance the etag several times. The closure `etag_change_count` returns how
    /// many times, given the current attributes.
    fn expect_etag_from_local_change(
        &self,
        etag_change_count: impl FnOnce(&Attr) -> usize,
    ) -> ExpectedEtagGuard<'_> {
        let mut state = self.state();
        let known = state.last_known_attr();
        let etag = (0..etag_change_count(known))
            .fold(known.etag, |etag, _| etag.derive_after_write(self.id, known.ctime));
        state.refresh_state.expected_etag_after_local_write = Some(etag);
        ExpectedEtagGuard(self)
    }

    /// Predicts the file's etag after the metadata plane has applied `commit`, the report of this
    /// client's writes. `commit` lists the file offsets at which these writes end. The metadata
    /// plane advances the etag once if that list isn't empty, and once more for each offset that
    /// makes the file longer.
    pub(crate) fn expect_etag_from_write_commit(
        &self,
        commit: &WriteCommitRequest,
    ) -> ExpectedEtagGuard<'_> {
        self.expect_etag_from_local_change(|known| {
            let (mut size, mut etag_change_count) =
                (known.size, usize::from(!commit.end_offsets_by_generation.is_empty()));
            for (_, end) in &commit.end_offsets_by_generation {
                etag_change_count += usize::from(*end > size);
                size = size.max(*end);
            }
            etag_change_count
        })
    }

    /// Predicts and records the etag that the file will have after this client extends it to `end`
    /// bytes. The client then doesn't mistake the new etag for another client's change, and keeps
    /// its cached bytes.
    pub(crate) fn expect_etag_from_file_growth(&self, end: u64) -> ExpectedEtagGuard<'_> {
        self.expect_etag_from_local_change(|known| usize::from(end > known.size))
    }

    /// The same for this client's truncate. A mount's kernel has asked for it, and drops the pages
    /// by itself. A truncate to the same size may keep the etag, so a new one is then suspect.
    pub(crate) fn expect_etag_from_truncate(&self, size: u64) -> ExpectedEtagGuard<'_> {
        self.expect_etag_from_local_change(|known| usize::from(size != known.size))
    }

    /// Fetches the file's attributes, but avoids a needless recall of another client's delegation.
    ///
    /// A normal request for attributes recalls the delegation of the file's directory. So this
    /// first sends `Query::Version`, which recalls nothing. A reply without a lease means that the
    /// directory may be delegated. If such a reply shows that the file is unchanged, this returns
    /// `None` and asks no further.
    async fn poll_attr_avoiding_delegation_recall(&self) -> Result<Option<Attr>> {
        let cluster = &self.fs_state.cluster;
        if cluster.metadata_cache.attr(self.id).is_none()
            && let QueryReply::Attr(attr) = cluster.query(Query::Version(self.id)).await?
        {
            if cluster.metadata_cache.unrecalled_attr(self.id).is_some() {
                return Ok(Some(self.fs_state.merge_attr_with_open_inode(attr)));
            }
            if self.state().is_same_version_as(&attr) {
                return Ok(None);
            }
        }
        self.fs_state.getattr(self.id).await.map(Some)
    }

    /// Asks the leader for the file's current version, which also renews the lease on the file.
    /// Marks the inode as stale if its S3 object was replaced.
    async fn check_leader_for_remote_change(&self) {
        let asked = tokio::time::timeout(
            REMOTE_CHANGE_CHECK_TIMEOUT,
            self.poll_attr_avoiding_delegation_recall(),
        )
        .await;
        let is_leased = self.fs_state.cluster.metadata_cache.unrecalled_attr(self.id).is_some();
        let mut state = self.state();
        state.refresh_state.next_refresh_allowed_at =
            (!is_leased).then(|| Instant::now() + UNLEASED_ATTR_POLL_INTERVAL);
        let Ok(Ok(Some(attr))) = asked else { return };
        state.refresh_state.is_s3_object_replaced_or_deleted =
            attr.object_lineage.0 > state.object_lineage.0;
        if state.is_backing_object_replaced(&attr) {
            (state.is_stale, state.refresh_state.is_cached_data_outdated) = (true, true);
        }
    }

    /// Drops the file's cached bytes if another client has changed them: first this client's
    /// readahead data, then other caches such as the kernel's page cache.
    async fn invalidate_outdated_data(self: &Arc<Self>) {
        {
            let mut state = self.state();
            if !std::mem::take(&mut state.refresh_state.is_cached_data_outdated) {
                return;
            }
            // Drop the signed access grant for reading, if it was issued before a truncate. A
            // truncate doesn't wait for readers, so a data node may still accept that grant, and
            // return the old bytes (R14).
            let generation = state.last_known_attr().write_generation;
            state.access_grant.take_if(|old| {
                old.decoded_grant.mode == AccessGrantMode::Read
                    && old.decoded_grant.write_generation < generation
            });
        }
        self.drop_readahead_blocks();
        let attr = self.state().effective_attr();
        let drops = Vec::from_iter(
            self.fs_state
                .refresher
                .data_invalidation_callbacks
                .lock()
                .iter()
                .map(|f| f(attr.clone())),
        );
        join_all(drops).await;
    }

    /// Starts a task that checks the file for changes by other clients and drops outdated bytes,
    /// unless the file is known to be current or such a task is running.
    fn spawn_remote_change_check_if_due(self: Arc<Self>) {
        let leased = self.fs_state.cluster.metadata_cache.unrecalled_attr(self.id);
        let state = self.state();
        let must_ask = state.needs_remote_change_check(leased.as_ref());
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
                self.check_leader_for_remote_change().await;
            }
            self.invalidate_outdated_data().await;
            self.state().refresh_state.is_running = false;
        });
    }
}

impl FileSystemState {
    /// Checks for changes by other clients in each open file whose attributes are no longer
    /// cached. The maintenance task calls this periodically.
    pub(crate) fn refresh_open_files(&self) {
        // Iterate over the open files, not over `open_inodes`. That table has one entry per inode
        // number, so it can lack an older `OpenInode` whose S3 object was replaced but which is
        // still open.
        let open = Vec::from_iter(
            self.open_files_by_handle.lock().values().map(|file| Arc::clone(&file.inode)),
        );
        open.into_iter().for_each(OpenInode::spawn_remote_change_check_if_due);
    }

    /// Registers a callback that invalidates another cache of file data, such as the kernel's page
    /// cache.
    ///
    /// That cache may have missed invalidations while the mount's server was restarting. So this
    /// also marks the cached bytes of all dirty or recently changed open files as outdated.
    pub(crate) fn add_data_invalidation_callback(&self, drop_bytes: DataInvalidationCallback) {
        self.refresher.data_invalidation_callbacks.lock().push(drop_bytes);
        let since = crate::base::now()
            .0
            .saturating_sub(ASSUMED_MOUNT_RESTART_DURATION_MAX.as_nanos() as i64);
        let open = Vec::from_iter(self.open_inodes.lock().values().cloned());
        for inode in open {
            let mut state = inode.state();
            state.refresh_state.is_cached_data_outdated |=
                state.last_known_attr().is_dirty || state.last_known_attr().ctime.0 > since;
        }
    }
}
