//! Decides how long the kernel may cache the attributes and names in FUSE replies
//! (docs/change/PROTOCOL.md, R52 to R54).
//!
//! The client has this metadata under a lease. The metadata leader recalls the lease when another
//! client changes the inode, and the kernel must then stop using its copy.
//!
//! - **Attributes** are cached for a short time. At a recall, the mount tells the kernel to drop
//!   them. That misses an inode which the kernel is only about to create from a reply. Then the
//!   recall completes only after the attributes in that reply have expired.
//! - **Names** (dentries) can't be dropped that way. The kernel would have to lock the directory,
//!   and the process that holds that lock may be waiting for this very recall. So the kernel may
//!   cache a name only for [`DENTRY_TTL`], and the recall of a directory completes only after all
//!   its cached names have expired.
//!
//! In a directory that other clients change, names are not cached at all, so each use is a look-up.

use crate::kernel::connection::Connection;
use crate::view::nodes::FuseNodeTable;
use crate::view::pages::Pages;
use crate::view::table::KernelFiles;
use ebb_client::{Attr, CacheInvalidationCause, FileKind, FileSystem, InodeId};
use ebb_rpc::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

/// Safety margin between the end of the kernel's cache timeout for attributes and the end of the
/// client's lease on them. The kernel rounds a timeout up to a tick of its clock, which is at most
/// 10 ms; the margin covers two such ticks.
const TTL_ROUNDING_MARGIN: Duration = Duration::from_millis(20);
/// How long the kernel may keep a name in its dentry cache (the FUSE entry timeout).
const DENTRY_TTL: Duration = Duration::from_millis(20);
/// Assumed upper bound on the delay from sending a FUSE reply until the kernel starts counting the
/// cache timeouts in that reply. The kernel starts counting only when the calling thread is
/// scheduled again.
const REPLY_DELIVERY_DELAY_MAX: Duration = Duration::from_millis(30);
/// After another client has changed a directory, the kernel may not cache that directory's names
/// for this long.
const DENTRY_CACHING_PAUSE_AFTER_DIR_CHANGE: Duration = Duration::from_secs(5);
/// Longest time for which the kernel may cache an inode's attributes (the FUSE attribute timeout).
///
/// A longer time would save few requests: names expire even sooner (`DENTRY_TTL`), so an access by
/// path needs a LOOKUP anyway. It would also delay recovery from a crash: the mount's next server
/// process doesn't know what the kernel has cached, and waits until the attributes have expired.
const ATTR_TTL: Duration = Duration::from_millis(30);
/// The longest time after a reply for which the kernel may use the names and attributes in that
/// reply.
pub(crate) const KERNEL_CACHE_AGE_MAX: Duration = ATTR_TTL.saturating_add(REPLY_DELIVERY_DELAY_MAX);
/// Maximum number of directories for which the mount tracks the kernel's cached names.
const DIRS_WITH_CACHED_DENTRIES_MAX: usize = 100_000;

/// Tracks, for one directory, until when the kernel may have cached names, and whether it may cache
/// more.
#[derive(Default)]
struct DirDentryCacheState {
    /// When the mount last sent the kernel an entry of this directory with a non-zero dentry cache
    /// timeout. `None`: never.
    last_dentry_cached_at: Option<Instant>,
    /// When another client last changed the directory.
    last_remote_change_at: Option<Instant>,
}

impl DirDentryCacheState {
    /// Returns the time by which all of this directory's entries have expired from the kernel's
    /// dentry cache. `None`: the kernel was never allowed to cache an entry.
    fn expires_at(&self) -> Option<Instant> {
        self.last_dentry_cached_at.map(|at| at + DENTRY_TTL + REPLY_DELIVERY_DELAY_MAX)
    }

    fn has_recent_remote_change(&self, now: Instant) -> bool {
        self.last_remote_change_at
            .is_some_and(|at| now < at + DENTRY_CACHING_PAUSE_AFTER_DIR_CHANGE)
    }
}

#[derive(Default)]
struct DentryCacheStateByDir(Mutex<HashMap<InodeId, DirDentryCacheState>>);

impl DentryCacheStateByDir {
    fn lock(&self) -> MutexGuard<'_, HashMap<InodeId, DirDentryCacheState>> {
        self.0.lock()
    }

    /// Returns whether the kernel may cache an entry of `dir` that is about to be sent in a reply.
    /// If so, records the time, so that a later lease recall can wait until the dentry has expired.
    ///
    /// Returns `false` if another client has changed `dir` recently, or if too many directories are
    /// tracked already.
    fn try_record_dentry_as_cached(&self, dir: InodeId, now: Instant) -> bool {
        let mut all = self.lock();
        if all.len() >= DIRS_WITH_CACHED_DENTRIES_MAX && !all.contains_key(&dir) {
            all.retain(|_, names| {
                names.expires_at() > Some(now) || names.has_recent_remote_change(now)
            });
            if all.len() >= DIRS_WITH_CACHED_DENTRIES_MAX {
                return false;
            }
        }
        let names = all.entry(dir).or_default();
        if names.has_recent_remote_change(now) {
            return false;
        }
        names.last_dentry_cached_at = Some(now);
        true
    }

    /// Records that the kernel is about to move a dentry from the directory `from` to `to`. Returns
    /// `false` if too many directories are tracked already.
    fn try_record_moved_dentry(&self, from: InodeId, to: InodeId) -> bool {
        let mut all = self.lock();
        if all.len() >= DIRS_WITH_CACHED_DENTRIES_MAX && !all.contains_key(&to) {
            return false;
        }
        let cached_at = all.get(&from).and_then(|names| names.last_dentry_cached_at);
        let names = all.entry(to).or_default();
        names.last_dentry_cached_at = names.last_dentry_cached_at.max(cached_at);
        true
    }

    /// Called when the client's cached metadata of `inodes` becomes invalid. Returns the time by
    /// which the kernel's dentries in the directories among `inodes` will all have expired. `None`:
    /// the kernel has no such dentries. Does not wait.
    ///
    /// With `is_remote_change`, also records that another client has changed these directories, but
    /// only for those that are tracked already.
    fn record_invalidation(
        &self,
        inodes: &[InodeId],
        is_remote_change: bool,
        now: Instant,
    ) -> Option<Instant> {
        let mut all = self.lock();
        let mut last = None;
        for inode in inodes {
            let Some(names) = all.get_mut(inode) else { continue };
            last = last.max(names.expires_at());
            if is_remote_change {
                names.last_remote_change_at = Some(now);
            }
        }
        last.filter(|expires_at| *expires_at > now)
    }
}

/// The inodes whose attributes the kernel may still cache, each with the time of its last reply.
/// Holds the replies of two periods of [`KERNEL_CACHE_AGE_MAX`] at most.
#[derive(Default)]
struct RecentAttrReplies {
    period_began_at: Option<Instant>,
    of_this_period: HashMap<InodeId, Instant>,
    of_last_period: HashMap<InodeId, Instant>,
}

impl RecentAttrReplies {
    fn record(&mut self, inode: InodeId, now: Instant) {
        if self.period_began_at.is_none_or(|at| at + KERNEL_CACHE_AGE_MAX <= now) {
            std::mem::swap(&mut self.of_this_period, &mut self.of_last_period);
            self.of_this_period.clear();
            self.period_began_at = Some(now);
        }
        self.of_this_period.insert(inode, now);
    }

    /// Returns until when the kernel may use attributes of `inode`, if that is after `now`.
    fn expires_at(&self, inode: InodeId, now: Instant) -> Option<Instant> {
        let sent_at =
            self.of_this_period.get(&inode).or_else(|| self.of_last_period.get(&inode))?;
        Some(*sent_at + KERNEL_CACHE_AGE_MAX).filter(|end| now < *end)
    }
}

/// What the mount's replies share with the callback that invalidates the kernel's cache.
#[derive(Default)]
struct SentReplies {
    /// Held for reading while a reply is sent, and taken for writing before an invalidation. So no
    /// reply with outdated data reaches the kernel after the invalidation.
    invalidation_barrier: RwLock<()>,
    dentries: DentryCacheStateByDir,
    attrs: Mutex<RecentAttrReplies>,
}

/// Decides how long the kernel may cache the names and attributes in replies, and invalidates them
/// when leases are recalled.
pub(crate) struct KernelCache {
    fs: FileSystem,
    pub(crate) connection: Arc<Connection>,
    fuse_node_table: Arc<FuseNodeTable>,
    files: Arc<KernelFiles>,
    sent: Arc<SentReplies>,
}

/// Held while a reply with names or attributes is built and sent. Invalidations of the kernel's
/// cache wait until it is dropped.
pub(crate) struct InvalidationsBlockedGuard<'a> {
    kernel_cache: &'a KernelCache,
    _barrier_guard: RwLockReadGuard<'a, ()>,
}

impl KernelCache {
    pub(crate) fn new(
        fs: &FileSystem,
        connection: &Arc<Connection>,
        nodes: &Arc<FuseNodeTable>,
        files: &Arc<KernelFiles>,
    ) -> Self {
        let cache = Self {
            fs: fs.clone(),
            connection: Arc::clone(connection),
            fuse_node_table: Arc::clone(nodes),
            files: Arc::clone(files),
            sent: Arc::default(),
        };
        let (sent, node_table) = (Arc::clone(&cache.sent), Arc::clone(nodes));
        // The client (`fs`) keeps the callback, and may still exist after the unmount. A strong
        // reference would then keep /dev/fuse open.
        let known_files = Arc::downgrade(files);
        fs.set_invalidation_callback(Box::new(move |inodes, why| {
            if why == CacheInvalidationCause::Own {
                // No invalidation is needed: the kernel has requested this change itself, and
                // learns the result from the reply.
                return None;
            }
            // Take and release the write lock, to wait until all FUSE replies that are being sent
            // have reached the kernel. Such a reply may carry old attributes, so it must not arrive
            // after the invalidation.
            drop(sent.invalidation_barrier.write().unwrap_or_else(PoisonError::into_inner));
            let files = known_files.upgrade()?;
            // After an invalidation, the kernel takes no size from a short read that was under way,
            // so that read must fail (R256). It rarely has cached attributes of an open file.
            let must_invalidate = |inode: &&InodeId| {
                !files.is(inode.to_st_ino(), Pages::has_readers)
                    || sent.attrs.lock().expires_at(**inode, Instant::now()).is_some()
            };
            // The kernel creates an inode only when the thread that looked it up runs again.
            let attrs_expire_at = inodes
                .iter()
                .filter(must_invalidate)
                .filter(|inode| !try_invalidate_attrs(&node_table, &files, **inode))
                .filter_map(|inode| sent.attrs.lock().expires_at(*inode, Instant::now()))
                .max();
            let is_remote_change = why == CacheInvalidationCause::Others;
            let names_expire_at =
                sent.dentries.record_invalidation(inodes, is_remote_change, Instant::now());
            names_expire_at.max(attrs_expire_at)
        }));
        cache
    }

    /// Begins a reply with names or attributes. Invalidations of the kernel's cache wait until the
    /// returned guard is dropped.
    pub(crate) fn block_invalidations(&self) -> InvalidationsBlockedGuard<'_> {
        let barrier = self.sent.invalidation_barrier.read().unwrap_or_else(PoisonError::into_inner);
        InvalidationsBlockedGuard { kernel_cache: self, _barrier_guard: barrier }
    }

    /// Runs `send`, which sends a FUSE reply that gives `node` the attributes `a`. It gets the time
    /// for which the kernel may cache them. Invalidations of the kernel's cache wait meanwhile.
    ///
    /// Sending may take longer than the cache timeout in the reply, for example because this
    /// process is stopped. The client's lease on the attributes may then have ended, so in that
    /// case the kernel is told to drop the attributes.
    pub(crate) fn send_attrs<T>(
        &self,
        node: u64,
        a: &Attr,
        send: impl FnOnce(&InvalidationsBlockedGuard<'_>, Duration) -> T,
    ) -> T {
        let guard = self.block_invalidations();
        let (began, attr_ttl) = (Instant::now(), guard.attr_ttl(node, a));
        let result = send(&guard, attr_ttl);
        let is_late = !attr_ttl.is_zero() && began.elapsed() >= attr_ttl + TTL_ROUNDING_MARGIN;
        drop(guard);
        if is_late {
            self.invalidate_attrs(a.inode);
        }
        result
    }

    /// Returns until when the kernel may use names of `dir`, if that is in the future.
    pub(crate) fn dentries_expire_at(&self, dir: InodeId) -> Option<Instant> {
        let expires_at = self.sent.dentries.lock().get(&dir)?.expires_at();
        expires_at.filter(|at| Instant::now() < *at)
    }

    /// Prepares the reply to a rename that has moved `inode` from the directory `from` to `name` in
    /// `to`. The kernel moves the dentry with its timeout, so a recall of `to` must wait for it.
    ///
    /// If the new name has no lease, no recall would come. This function then waits until the
    /// dentry has expired. It also does so if the caller doesn't know the inode.
    pub(crate) async fn follow_moved_dentry(
        &self,
        from: InodeId,
        to: InodeId,
        name: &[u8],
        inode: Option<InodeId>,
    ) {
        let Some(expires_at) = self.dentries_expire_at(from) else { return };
        let is_tracked = inode.is_some_and(|inode| {
            let guard = self.block_invalidations();
            guard.is_dentry_leased(to, name, inode)
                && self.sent.dentries.try_record_moved_dentry(from, to)
        });
        if !is_tracked {
            tokio::time::sleep_until(expires_at.into()).await;
        }
    }

    /// Makes the kernel drop an inode's attributes.
    pub(crate) fn invalidate_attrs(&self, inode: InodeId) {
        try_invalidate_attrs(&self.fuse_node_table, &self.files, inode);
    }
}

impl InvalidationsBlockedGuard<'_> {
    /// Returns the cache timeout for the attributes `a` in the FUSE reply that is being built. The
    /// timeout ends before the client's lease on the attributes does, and is at most `ATTR_TTL`.
    pub(crate) fn attr_ttl(&self, node: u64, a: &Attr) -> Duration {
        let KernelCache { fs, fuse_node_table, files, sent, .. } = self.kernel_cache;
        // The kernel may know one inode under several FUSE node ids: a directory that was moved, or
        // a file that was replaced or frozen. Don't let the kernel cache the attributes of such an
        // inode, because an invalidation or a change may reach only one of the node ids.
        let has_one_node = match a.kind {
            FileKind::Directory => !fuse_node_table.has_several_node_ids(a.inode),
            _ => node == a.inode.to_st_ino() && node == files.current_node(a),
        };
        let left = fs.attr_cache_ttl(a).filter(|_| has_one_node);
        let ttl = left.unwrap_or_default().saturating_sub(TTL_ROUNDING_MARGIN).min(ATTR_TTL);
        if !ttl.is_zero()
            && a.kind == FileKind::File
            && !files.with_file(a.inode, |file, now| file.try_cache_attrs(node, now))
        {
            return Duration::ZERO;
        }
        if !ttl.is_zero() {
            debug_assert!(
                Some(ttl + TTL_ROUNDING_MARGIN) <= left,
                "R85: the kernel's attributes outlast their lease"
            );
            sent.attrs.lock().record(a.inode, Instant::now());
        }
        ttl
    }

    /// Returns the dentry cache timeout for the entry `name` of `dir` in the FUSE reply that is
    /// being built: `DENTRY_TTL`, or zero if the kernel must not cache the entry.
    pub(crate) fn dentry_ttl(&self, dir: InodeId, name: &[u8], inode: InodeId) -> Duration {
        let may_use = self.is_dentry_leased(dir, name, inode)
            && self.kernel_cache.sent.dentries.try_record_dentry_as_cached(dir, Instant::now());
        if may_use { DENTRY_TTL } else { Duration::ZERO }
    }

    /// Whether the mount learns of each change of this name, for as long as a new dentry lasts.
    fn is_dentry_leased(&self, dir: InodeId, name: &[u8], inode: InodeId) -> bool {
        let left = self.kernel_cache.fs.entry_cache_ttl(dir, name, inode);
        left.is_some_and(|left| left > DENTRY_TTL + REPLY_DELIVERY_DELAY_MAX)
            && !self.kernel_cache.fuse_node_table.has_several_node_ids(dir)
    }
}

/// [`KernelFiles::try_invalidate_attrs`] for all nodes of an inode.
fn try_invalidate_attrs(nodes: &FuseNodeTable, files: &KernelFiles, inode: InodeId) -> bool {
    let nodes = nodes.node_ids_of(inode).into_iter();
    nodes.filter(|node| !files.try_invalidate_attrs(*node)).count() == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_remembered_until_its_attributes_have_expired() {
        let (mut replies, begun) = (RecentAttrReplies::default(), Instant::now());
        let at = |ms: u64| begun + Duration::from_millis(ms);
        for now in 0..500 {
            replies.record(InodeId(now), at(now));
            for sent in 0..=now {
                let end = Some(at(sent) + KERNEL_CACHE_AGE_MAX).filter(|end| at(now) < *end);
                assert_eq!(replies.expires_at(InodeId(sent), at(now)), end, "{sent} at {now}");
            }
        }
        assert!(replies.of_this_period.len() + replies.of_last_period.len() <= 120);
    }

    #[test]
    fn a_directory_is_forgotten_when_the_kernel_has_no_name_of_it() {
        let (all, dir, now) = (DentryCacheStateByDir::default(), InodeId(7), Instant::now());
        assert_eq!(all.record_invalidation(&[dir], true, now), None, "the kernel never got a name");
        assert!(all.try_record_dentry_as_cached(dir, now));
        let expires_at = now + DENTRY_TTL + REPLY_DELIVERY_DELAY_MAX;
        assert_eq!(all.record_invalidation(&[InodeId(8), dir], false, now), Some(expires_at));
        assert!(all.try_record_dentry_as_cached(dir, now), "nobody else has changed it");
        assert_eq!(all.record_invalidation(&[dir], true, now), Some(expires_at));
        assert_eq!(
            all.record_invalidation(&[dir], true, expires_at),
            None,
            "the names have expired"
        );
        assert!(
            !all.try_record_dentry_as_cached(dir, expires_at),
            "others change the directory: names have no lifetime"
        );
        assert!(
            all.try_record_dentry_as_cached(
                dir,
                expires_at + DENTRY_CACHING_PAUSE_AFTER_DIR_CHANGE
            )
        );
    }

    #[test]
    fn directories_are_bounded() {
        let (all, now) = (DentryCacheStateByDir::default(), Instant::now());
        for n in 0..DIRS_WITH_CACHED_DENTRIES_MAX as u64 {
            assert!(all.try_record_dentry_as_cached(InodeId(n), now));
        }
        let next = InodeId(DIRS_WITH_CACHED_DENTRIES_MAX as u64);
        assert!(!all.try_record_dentry_as_cached(next, now), "the limit is reached");
        assert!(
            all.try_record_dentry_as_cached(next, now + DENTRY_TTL + REPLY_DELIVERY_DELAY_MAX),
            "the other names have expired"
        );
        assert_eq!(all.lock().len(), 1);
    }
}
