//! Keeps the cached bytes of open files current (docs/change/PROTOCOL.md, R153).
//!
//! A program that reads cached pages, or a mapping, sends no request. So the client keeps a lease
//! on each open file, and asks again when the lease ends. Each change of the bytes gives the file a
//! new etag. The client can compute the etag after its own change. Any other etag means that the
//! cached bytes are old.

use crate::Result;
use crate::open::inode::{InodeState, OpenInode};
use crate::open::shared::{Shared, TICK};
use ebb_dataplane_protocol::{GrantMode, InodeId};
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::object::Etag;
use ebb_metaplane_protocol::op::CommitWrite;
use ebb_metaplane_protocol::{Query, QueryReply};
use futures::future::{BoxFuture, join_all};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Limit of files that are refreshed at the same time.
const REFRESHES_MAX: usize = 16;
/// Timeout of a request. One file must not hold up the other files.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The drop of old bytes waits so long for the last byte of a file that has grown.
const LAST_BYTE_WAIT: Duration = Duration::from_millis(100);
/// Pause after a request that has brought no lease.
const UNLEASED_PAUSE: Duration = Duration::from_millis(750);
/// A file whose last change is older than this can't have changed during a takeover.
const TAKEOVER_MAX: Duration = Duration::from_secs(3_600);

/// A callback that drops the cached bytes of an open file. If the file has grown, the callback also
/// gets the new attributes and the last byte.
pub type DropBytes =
    Box<dyn Fn(InodeId, Option<(Attr, u8)>) -> BoxFuture<'static, ()> + Send + Sync>;

/// The state that the refreshes of a file system share.
pub(crate) struct Refreshes {
    permits: Semaphore,
    /// Callbacks that drop bytes from other caches, such as the kernel's page cache.
    caches: Mutex<Vec<DropBytes>>,
}

impl Default for Refreshes {
    fn default() -> Self {
        Self { permits: Semaphore::new(REFRESHES_MAX), caches: Mutex::default() }
    }
}

impl Refreshes {
    fn caches(&self) -> MutexGuard<'_, Vec<DropBytes>> {
        self.caches.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The refresh of one open inode.
#[derive(Default)]
pub(crate) struct Refresh {
    /// The etag after this client's change in flight, if no other client changes the file.
    own_etag: Option<Etag>,
    has_old_bytes: bool,
    /// Another client has made the file longer since the last drop.
    has_grown: bool,
    is_running: bool,
    /// The object was replaced or deleted, so later attributes don't matter.
    is_over: bool,
    paused_until: Option<Instant>,
}

impl Refresh {
    /// Notes that newer attributes take the place of the known ones.
    pub(crate) fn see(&mut self, known: &Attr, new: &Attr) {
        if new.etag != known.etag {
            let is_foreign = self.own_etag.take() != Some(new.etag);
            self.has_old_bytes |= is_foreign;
            self.has_grown |= is_foreign && new.size > known.size;
        }
    }
}

/// A change of the bytes that this client has in flight. Must live until the state has the reply.
#[must_use]
pub(crate) struct OwnChange<'a>(&'a OpenInode);

impl Drop for OwnChange<'_> {
    fn drop(&mut self) {
        // If the change has failed, the same etag may come from another client's change.
        self.0.state().refresh.own_etag = None;
    }
}

impl InodeState {
    /// Whether these attributes are of a later object. The cached bytes of a deleted object stay
    /// readable, like those of an unlinked file.
    pub(crate) fn is_replaced_by(&self, attr: &Attr) -> bool {
        attr.lineage.0 > self.lineage.0 && attr.nlink > 0
    }

    fn has_version_of(&self, attr: &Attr) -> bool {
        (attr.lineage, attr.etag) == (self.lineage, self.known().etag)
    }

    /// Whether the metadata plane may have another version of the file than the known one.
    fn may_be_old(&self, leased: Option<&Attr>) -> bool {
        // The file was created in a delegated directory, so no other client can have changed it.
        let is_queued = self.made_in.is_some() && self.is_only_local();
        !leased.is_some_and(|attr| self.has_version_of(attr))
            && !is_queued
            && !self.refresh.is_over
            && self.attr_at.elapsed() >= TICK
            && self.refresh.paused_until.is_none_or(|until| until <= Instant::now())
    }
}

impl OpenInode {
    /// Announces a change that renews the etag so many times.
    fn own_change(&self, renewals: impl FnOnce(&Attr) -> usize) -> OwnChange<'_> {
        let mut state = self.state();
        let known = state.known();
        let etag = (0..renewals(known)).fold(known.etag, |etag, _| etag.next(self.id, known.ctime));
        state.refresh.own_etag = Some(etag);
        OwnChange(self)
    }

    /// Announces a commit. It renews the etag for each end that makes the file longer, and once
    /// more if it has any end.
    pub(crate) fn own_commit(&self, commit: &CommitWrite) -> OwnChange<'_> {
        self.own_change(|known| {
            let (mut size, mut renewals) = (known.size, usize::from(!commit.ends.is_empty()));
            for (_, end) in &commit.ends {
                renewals += usize::from(*end > size);
                size = size.max(*end);
            }
            renewals
        })
    }

    /// Announces an extension. A truncate needs no such call: it drops all cached bytes anyway.
    pub(crate) fn own_extension(&self, end: u64) -> OwnChange<'_> {
        self.own_change(|known| usize::from(end > known.size))
    }

    /// The file's attributes. `None`: its version is the known one, and the leader gives no lease.
    /// Then the directory may be delegated, and a question for all attributes would recall it.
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

    /// Asks for the version, which renews the lease.
    async fn ask_for_version(&self) {
        let asked = tokio::time::timeout(REQUEST_TIMEOUT, self.attr_if_needed()).await;
        let is_leased = self.shared.cluster.leased.attr(self.id).is_some();
        let mut state = self.state();
        state.refresh.paused_until = (!is_leased).then(|| Instant::now() + UNLEASED_PAUSE);
        let Ok(Ok(Some(attr))) = asked else { return };
        state.refresh.is_over = attr.lineage.0 > state.lineage.0;
        if state.is_replaced_by(&attr) {
            (state.stale, state.refresh.has_old_bytes) = (true, true);
        }
    }

    /// The attributes and the last byte, if the file has grown and that byte can be read.
    async fn new_end(self: &Arc<Self>) -> Option<(Attr, u8)> {
        let attr = {
            let mut state = self.state();
            std::mem::take(&mut state.refresh.has_grown).then(|| state.effective())?
        };
        let detector = Mutex::default();
        let read = self.read(&detector, attr.size.checked_sub(1)?, 1);
        let last = *tokio::time::timeout(REQUEST_TIMEOUT, read).await.ok()?.ok()?.first()?;
        Some((attr, last))
    }

    /// Drops the cached bytes if they are old: first this client's readahead data, then the caches
    /// that were filled from it.
    async fn drop_old_bytes(self: &Arc<Self>) {
        {
            let mut state = self.state();
            if !std::mem::take(&mut state.refresh.has_old_bytes) {
                return;
            }
            // A truncate doesn't wait for readers, so a node may still accept their old layout
            // (R14).
            let generation = state.known().generation;
            state.grant.take_if(|old| {
                old.grant.mode == GrantMode::Read && old.grant.generation < generation
            });
        }
        self.forget_blocks();
        let mut end = std::pin::pin!(self.new_end());
        let end = match tokio::time::timeout(LAST_BYTE_WAIT, &mut end).await {
            Ok(end) => end,
            // A slow node must not keep the old bytes in use. The read goes on meanwhile: the drop
            // may wait for a page whose read needs a lock that this read holds.
            Err(_) => futures::join!(self.drop_from_other_caches(None), end).1,
        };
        self.drop_from_other_caches(end).await;
    }

    async fn drop_from_other_caches(&self, end: Option<(Attr, u8)>) {
        let drop_bytes = |drop_bytes: &DropBytes| drop_bytes(self.id, end.clone());
        let drops = Vec::from_iter(self.shared.refreshes.caches().iter().map(drop_bytes));
        join_all(drops).await;
    }

    /// Starts a refresh if one is due.
    fn refresh_if_due(self: Arc<Self>) {
        let leased = self.shared.cluster.leased.attr(self.id);
        let state = self.state();
        let must_ask = state.may_be_old(leased.as_ref());
        if state.refresh.is_running || !must_ask && !state.refresh.has_old_bytes {
            return;
        }
        drop(state);
        self.state().refresh.is_running = true;
        tokio::spawn(async move {
            // The semaphore is never closed.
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
    /// Starts the refreshes that are due. One task calls this at each tick.
    pub(crate) fn refresh_open_files(&self) {
        // The table of inodes lacks those whose object was replaced.
        let open = Vec::from_iter(self.files().values().map(|file| Arc::clone(&file.inode)));
        open.into_iter().for_each(OpenInode::refresh_if_due);
    }

    /// Adds a cache of bytes. It may have old bytes of files that an earlier process has opened.
    pub(crate) fn add_byte_cache(&self, drop_bytes: DropBytes) {
        self.refreshes.caches().push(drop_bytes);
        let since = crate::base::now().0.saturating_sub(TAKEOVER_MAX.as_nanos() as i64);
        let open = Vec::from_iter(self.inodes().values().cloned());
        for inode in open {
            let mut state = inode.state();
            state.refresh.has_old_bytes |= state.known().dirty || state.known().ctime.0 > since;
        }
    }
}
