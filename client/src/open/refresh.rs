//! Keeps the cached bytes of open files current (docs/change/PROTOCOL.md, R153).
//!
//! A program that reads cached pages, or a mapping, sends no request. So the client keeps a lease
//! on each open file, and asks again when the lease ends. Each change of the bytes gives the file a
//! new etag. The client can compute the etag after its own change. Any other etag means that the
//! cached bytes are old.

use crate::Result;
use crate::open::inode::{InodeState, OpenInode};
use crate::open::shared::{MAINTENANCE_INTERVAL, Shared};
use ebb_dataplane_protocol::{GrantMode, InodeId};
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::object::Etag;
use ebb_metaplane_protocol::op::CommitWrite;
use ebb_metaplane_protocol::{Query, QueryReply};
use futures::future::{BoxFuture, join_all};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Maximum number of open files that are checked for changes by other clients at the same time.
const CONCURRENT_REFRESHES_MAX: usize = 16;
/// Timeout of one request during a file's refresh, so that one slow file doesn't hold up the
/// refreshes of other files.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// When another client has made a file longer, its new last byte is read before the old cached
/// bytes are dropped. This is how long the drop waits for that read.
const LAST_BYTE_WAIT: Duration = Duration::from_millis(100);
/// Pause before an open file's version is requested again, if the last reply came without a lease.
const PAUSE_AFTER_NO_LEASE: Duration = Duration::from_millis(750);
/// The longest time that a restart of the mount's server is assumed to take. After a restart, the
/// kernel's pages of open files that changed within this time are dropped.
const TAKEOVER_DURATION_MAX: Duration = Duration::from_secs(3_600);

/// A callback that drops the cached bytes of an open file. If the file has grown, the callback also
/// gets the new attributes and the last byte.
pub type DropBytes =
    Box<dyn Fn(InodeId, Option<(Attr, u8)>) -> BoxFuture<'static, ()> + Send + Sync>;

/// The state that the refreshes of all open files share. A *refresh* checks whether another client
/// has changed a file, and drops its cached bytes if so.
pub(crate) struct RefreshShared {
    permits: Semaphore,
    /// Callbacks that drop bytes from other caches, such as the kernel's page cache.
    byte_caches: Mutex<Vec<DropBytes>>,
}

impl Default for RefreshShared {
    fn default() -> Self {
        Self { permits: Semaphore::new(CONCURRENT_REFRESHES_MAX), byte_caches: Mutex::default() }
    }
}

impl RefreshShared {
    fn byte_caches(&self) -> MutexGuard<'_, Vec<DropBytes>> {
        self.byte_caches.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Tracks whether another client has changed the bytes of one open inode, and whether a check for
/// that is running.
#[derive(Default)]
pub(crate) struct Refresh {
    /// The etag that the file will have after this client's own change in flight. Any other new
    /// etag means that another client has changed the file.
    expected_own_etag: Option<Etag>,
    has_old_bytes: bool,
    /// Whether another client has made the file longer since its cached bytes were last dropped.
    has_grown: bool,
    is_running: bool,
    /// Whether the file's S3 object was replaced or deleted. Then the file needs no more refreshes.
    is_object_gone: bool,
    paused_until: Option<Instant>,
}

impl Refresh {
    /// Compares the `new` attributes with the `known` ones. If the etag has changed, and not by
    /// this client's own change, marks the cached bytes as outdated.
    pub(crate) fn record_new_attr(&mut self, known: &Attr, new: &Attr) {
        if new.etag != known.etag {
            let is_foreign = self.expected_own_etag.take() != Some(new.etag);
            self.has_old_bytes |= is_foreign;
            self.has_grown |= is_foreign && new.size > known.size;
        }
    }
}

/// A guard for a change of the file's bytes that this client has in flight. While it lives, the
/// resulting etag isn't taken for another client's change. Keep it until the reply's attributes are
/// stored.
#[must_use]
pub(crate) struct ExpectedEtagGuard<'a>(&'a OpenInode);

impl Drop for ExpectedEtagGuard<'_> {
    fn drop(&mut self) {
        // The expected etag is cleared. If this client's change has failed, another client's change
        // could produce the same etag, and must be noticed.
        self.0.state().refresh.expected_own_etag = None;
    }
}

impl InodeState {
    /// Whether `attr` shows that the file's S3 object was replaced by a newer object. A deleted
    /// object doesn't count: its cached bytes stay readable, like those of an unlinked file.
    pub(crate) fn is_replaced_by(&self, attr: &Attr) -> bool {
        attr.lineage.0 > self.lineage.0 && attr.nlink > 0
    }

    fn has_version_of(&self, attr: &Attr) -> bool {
        (attr.lineage, attr.etag) == (self.lineage, self.last_known_attr().etag)
    }

    /// Whether the metadata plane may have another version of the file than the known one.
    fn may_be_outdated(&self, leased: Option<&Attr>) -> bool {
        // The file was created in a delegated directory, so no other client can have changed it.
        let is_queued = self.created_in_delegated_dir.is_some() && self.is_only_local();
        !leased.is_some_and(|attr| self.has_version_of(attr))
            && !is_queued
            && !self.refresh.is_object_gone
            && self.attr_fetched_at.elapsed() >= MAINTENANCE_INTERVAL
            && self.refresh.paused_until.is_none_or(|until| until <= Instant::now())
    }
}

impl OpenInode {
    /// Records the etag that the file will have after a change by this client. `renewals` computes
    /// how many times that change advances the etag.
    fn expect_own_etag(&self, renewals: impl FnOnce(&Attr) -> usize) -> ExpectedEtagGuard<'_> {
        let mut state = self.state();
        let known = state.last_known_attr();
        let etag = (0..renewals(known)).fold(known.etag, |etag, _| etag.next(self.id, known.ctime));
        state.refresh.expected_own_etag = Some(etag);
        ExpectedEtagGuard(self)
    }

    /// Records the etag that the file will have after `commit`. A commit advances the etag once for
    /// each end offset that makes the file longer, and once more if it has any end offset.
    pub(crate) fn expect_etag_of_commit(&self, commit: &CommitWrite) -> ExpectedEtagGuard<'_> {
        self.expect_own_etag(|known| {
            let (mut size, mut renewals) =
                (known.size, usize::from(!commit.end_offsets.is_empty()));
            for (_, end) in &commit.end_offsets {
                renewals += usize::from(*end > size);
                size = size.max(*end);
            }
            renewals
        })
    }

    /// Records the etag that the file will have after this client extends it to `end` bytes. A
    /// truncate needs no such call, because it drops all cached bytes anyway.
    pub(crate) fn expect_etag_of_extension(&self, end: u64) -> ExpectedEtagGuard<'_> {
        self.expect_own_etag(|known| usize::from(end > known.size))
    }

    /// Fetches the file's attributes. Returns `None` instead if the file's version is unchanged and
    /// the leader gives no lease: the directory may then be delegated to another client, and a
    /// request for all attributes would recall that delegation.
    async fn attr_if_needed(&self) -> Result<Option<Attr>> {
        let cluster = &self.shared.cluster;
        if cluster.leased.attr(self.id).is_none()
            && let QueryReply::Attr(attr) = cluster.query(Query::Version(self.id)).await?
            && cluster.leased.attr(self.id).is_none()
            && self.state().has_version_of(&attr)
        {
            return Ok(None);
        }
        self.shared.getattr(self.id).await.map(Some)
    }

    /// Asks the leader for the file's current version, which also renews the lease on the file.
    /// Marks the inode as stale if its S3 object was replaced.
    async fn ask_for_version(&self) {
        let asked = tokio::time::timeout(REQUEST_TIMEOUT, self.attr_if_needed()).await;
        let is_leased = self.shared.cluster.leased.attr(self.id).is_some();
        let mut state = self.state();
        state.refresh.paused_until = (!is_leased).then(|| Instant::now() + PAUSE_AFTER_NO_LEASE);
        let Ok(Ok(Some(attr))) = asked else { return };
        state.refresh.is_object_gone = attr.lineage.0 > state.lineage.0;
        if state.is_replaced_by(&attr) {
            (state.stale, state.refresh.has_old_bytes) = (true, true);
        }
    }

    /// If another client has made the file longer, returns the file's attributes and its new last
    /// byte. `None` otherwise, or if that byte can't be read.
    async fn attr_and_last_byte_if_grown(self: &Arc<Self>) -> Option<(Attr, u8)> {
        let attr = {
            let mut state = self.state();
            std::mem::take(&mut state.refresh.has_grown).then(|| state.effective_attr())?
        };
        let detector = Mutex::default();
        let read = self.read(&detector, attr.size.checked_sub(1)?, 1);
        let last = *tokio::time::timeout(REQUEST_TIMEOUT, read).await.ok()?.ok()?.first()?;
        Some((attr, last))
    }

    /// Drops the file's cached bytes if another client has changed them: first this client's
    /// readahead data, then other caches such as the kernel's page cache.
    async fn drop_old_bytes(self: &Arc<Self>) {
        {
            let mut state = self.state();
            if !std::mem::take(&mut state.refresh.has_old_bytes) {
                return;
            }
            // A read grant from before a truncate is dropped, too. A truncate doesn't wait for
            // readers, so a data node may still accept that grant, and return the old bytes (R14).
            let generation = state.last_known_attr().generation;
            state.grant.take_if(|old| {
                old.grant.mode == GrantMode::Read && old.grant.generation < generation
            });
        }
        self.drop_readahead_blocks();
        let mut end = std::pin::pin!(self.attr_and_last_byte_if_grown());
        let end = match tokio::time::timeout(LAST_BYTE_WAIT, &mut end).await {
            Ok(end) => end,
            // If the last byte takes too long, the old bytes are dropped without it, so that a slow
            // data node doesn't keep them in use. The read must go on meanwhile: the drop may wait
            // for a page, whose read needs a lock that this read holds.
            Err(_) => futures::join!(self.drop_from_other_caches(None), end).1,
        };
        self.drop_from_other_caches(end).await;
    }

    async fn drop_from_other_caches(&self, end: Option<(Attr, u8)>) {
        let drop_bytes = |drop_bytes: &DropBytes| drop_bytes(self.id, end.clone());
        let drops = Vec::from_iter(self.shared.refreshes.byte_caches().iter().map(drop_bytes));
        join_all(drops).await;
    }

    /// Starts a task that checks the file for changes by other clients and drops outdated bytes,
    /// unless the file is known to be current or such a task is running.
    fn refresh_if_due(self: Arc<Self>) {
        let leased = self.shared.cluster.leased.attr(self.id);
        let state = self.state();
        let must_ask = state.may_be_outdated(leased.as_ref());
        if state.refresh.is_running || !must_ask && !state.refresh.has_old_bytes {
            return;
        }
        drop(state);
        self.state().refresh.is_running = true;
        tokio::spawn(async move {
            // The result can be ignored: `acquire` fails only on a closed semaphore, and this one
            // is never closed.
            let _permit = self.shared.refreshes.permits.acquire().await;
            if must_ask && self.state().opens > 0 {
                self.ask_for_version().await;
            }
            self.drop_old_bytes().await;
            self.state().refresh.is_running = false;
        });
    }
}

impl Shared {
    /// Checks each open file for changes by other clients, if its lease has ended. The maintenance
    /// task calls this periodically.
    pub(crate) fn refresh_open_files(&self) {
        // Goes through the open files, not the table of open inodes: that table lacks the inodes
        // whose S3 object was replaced.
        let open = Vec::from_iter(self.files().values().map(|file| Arc::clone(&file.inode)));
        open.into_iter().for_each(OpenInode::refresh_if_due);
    }

    /// Registers the callback of another cache of file data, such as the kernel's page cache. That
    /// cache may hold outdated bytes from the mount's previous server process, so the bytes of
    /// recently changed open files are marked for dropping.
    pub(crate) fn add_byte_cache(&self, drop_bytes: DropBytes) {
        self.refreshes.byte_caches().push(drop_bytes);
        let since = crate::base::now().0.saturating_sub(TAKEOVER_DURATION_MAX.as_nanos() as i64);
        let open = Vec::from_iter(self.inodes().values().cloned());
        for inode in open {
            let mut state = inode.state();
            state.refresh.has_old_bytes |=
                state.last_known_attr().dirty || state.last_known_attr().ctime.0 > since;
        }
    }
}
