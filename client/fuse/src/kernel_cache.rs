//! Decides how long the kernel may cache the attributes and names in replies
//! (docs/change/PROTOCOL.md, R52 to R54).
//!
//! The kernel may cache attributes for a short time, or until the leader recalls them; then the
//! mount tells the kernel to drop them. Names can't be recalled that way: to drop a name, the
//! kernel locks the directory, and the process that holds that lock may be waiting for this very
//! recall. So the kernel may cache a name only for [`NAME_TTL`], and the client confirms the recall
//! of a directory only after its last cached name has expired. In a directory that other clients
//! change, names are not cached at all, so each use is a look-up.

use crate::connection::Connection;
use crate::nodes::{Nodes, file_node, file_nodes};
use ebb_client::{Attr, FileKind, FileSystem, InodeId, InvalidationCause};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

/// The margin for the kernel's rounding of cache lifetimes up to a tick of its clock. A tick is 10
/// ms at most.
const KERNEL_TICK: Duration = Duration::from_millis(20);
/// Lifetime of a name in the kernel.
const NAME_TTL: Duration = Duration::from_millis(20);
/// Maximum assumed delay between a reply and the start of its cache lifetime. The kernel starts the
/// lifetime only when the calling thread runs again.
const TTL_START_DELAY_MAX: Duration = Duration::from_millis(30);
/// After another client has changed a directory, the kernel may not cache that directory's names
/// for this long.
const NO_NAME_CACHING_AFTER_CHANGE: Duration = Duration::from_secs(5);
/// How long the kernel may cache attributes. A longer time would save little, because the names of
/// a path are looked up more often anyway. After a crash, the mount's next server process waits
/// this long, because it doesn't know what the kernel has cached.
const ATTR_TTL: Duration = Duration::from_millis(30);
/// The longest time after a reply for which the kernel may use the names and attributes in that
/// reply.
pub(crate) const KERNEL_CACHE_AGE_MAX: Duration = ATTR_TTL.saturating_add(TTL_START_DELAY_MAX);
/// Maximum number of directories for which the mount tracks the kernel's cached names.
const DIRECTORIES_MAX: usize = 100_000;

/// Tracks, for one directory, until when the kernel may have cached names, and whether it may cache
/// more.
#[derive(Default)]
struct DirNameCaching {
    /// When the kernel last got a name of this directory with permission to cache it.
    last_name_sent_at: Option<Instant>,
    /// When another client last changed the directory.
    changed_by_other_at: Option<Instant>,
}

impl DirNameCaching {
    /// The time at which the last name that the kernel has cached from this directory expires.
    fn expires_at(&self) -> Option<Instant> {
        self.last_name_sent_at.map(|at| at + NAME_TTL + TTL_START_DELAY_MAX)
    }

    fn was_recently_changed_by_other(&self, now: Instant) -> bool {
        self.changed_by_other_at.is_some_and(|at| now < at + NO_NAME_CACHING_AFTER_CHANGE)
    }
}

#[derive(Default)]
struct NameCachingByDir(Mutex<HashMap<InodeId, DirNameCaching>>);

impl NameCachingByDir {
    fn all(&self) -> MutexGuard<'_, HashMap<InodeId, DirNameCaching>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the kernel may cache a name of `dir` that it gets now. If so, records that the
    /// kernel has one.
    fn may_cache(&self, dir: InodeId, now: Instant) -> bool {
        let mut all = self.all();
        if all.len() >= DIRECTORIES_MAX && !all.contains_key(&dir) {
            all.retain(|_, names| {
                names.expires_at() > Some(now) || names.was_recently_changed_by_other(now)
            });
            if all.len() >= DIRECTORIES_MAX {
                return false;
            }
        }
        let names = all.entry(dir).or_default();
        if names.was_recently_changed_by_other(now) {
            return false;
        }
        names.last_name_sent_at = Some(now);
        true
    }

    /// Handles the invalidation of `inodes`: returns when the last name that the kernel has cached
    /// from these directories expires, or `None` if it has none. With `by_others`, also records
    /// that another client has changed them.
    fn forget(&self, inodes: &[InodeId], by_others: bool, now: Instant) -> Option<Instant> {
        let mut all = self.all();
        let mut last = None;
        for inode in inodes {
            let Some(names) = all.get_mut(inode) else { continue };
            last = last.max(names.expires_at());
            if by_others {
                names.changed_by_other_at = Some(now);
            }
        }
        last.filter(|expires_at| *expires_at > now)
    }
}

/// Decides how long the kernel may cache the names and attributes in replies, and invalidates them
/// when leases are recalled.
pub(crate) struct KernelCache {
    fs: FileSystem,
    pub(crate) connection: Arc<Connection>,
    nodes: Arc<Nodes>,
    /// Held for reading while a reply is sent, and taken for writing before an invalidation. So no
    /// reply with outdated data reaches the kernel after the invalidation.
    lock: Arc<RwLock<()>>,
    directories: Arc<NameCachingByDir>,
}

/// Held while a reply with names or attributes is built and sent. Invalidations of the kernel's
/// cache wait until it is dropped.
pub(crate) struct ReplyGuard<'a> {
    kernel: &'a KernelCache,
    _lock: RwLockReadGuard<'a, ()>,
}

/// A guard that is held while a reply with attributes is sent. It has the time for which the kernel
/// may cache them.
pub(crate) struct AttrReply<'a> {
    /// Lifetime of the attributes.
    pub(crate) ttl: Duration,
    expires_at: Option<Instant>,
    reply_guard: ReplyGuard<'a>,
}

impl KernelCache {
    pub(crate) fn new(fs: &FileSystem, connection: &Arc<Connection>, nodes: &Arc<Nodes>) -> Self {
        let lock = Arc::<RwLock<()>>::default();
        let directories = Arc::<NameCachingByDir>::default();
        let (replies, names, of) = (Arc::clone(&lock), Arc::clone(&directories), Arc::clone(nodes));
        // The callback holds only a weak reference: the file system outlives the mount, and must
        // not keep /dev/fuse open.
        let to_kernel = Arc::downgrade(connection);
        fs.on_invalidation(Box::new(move |inodes, why| {
            if why == InvalidationCause::Own {
                // No invalidation is needed: the kernel has requested this change itself, and
                // learns the result from the reply.
                return None;
            }
            // Waits until running replies have reached the kernel.
            drop(replies.write().unwrap_or_else(PoisonError::into_inner));
            let connection = to_kernel.upgrade()?;
            for inode in inodes {
                forget(&connection, &of, *inode);
            }
            names.forget(inodes, why == InvalidationCause::Others, Instant::now())
        }));
        let (connection, nodes) = (Arc::clone(connection), Arc::clone(nodes));
        Self { fs: fs.clone(), connection, nodes, lock, directories }
    }

    /// Begins a reply with names or attributes. Invalidations of the kernel's cache wait until the
    /// returned guard is dropped.
    pub(crate) fn lock_for_reply(&self) -> ReplyGuard<'_> {
        ReplyGuard { kernel: self, _lock: self.lock.read().unwrap_or_else(PoisonError::into_inner) }
    }

    /// Begins a reply with these attributes. Call [`Self::end_reply`] when it was sent.
    pub(crate) fn begin_reply(&self, a: &Attr) -> AttrReply<'_> {
        let reply_guard = self.lock_for_reply();
        let (now, ttl) = (Instant::now(), reply_guard.attr_ttl(a));
        AttrReply {
            ttl,
            expires_at: (!ttl.is_zero()).then(|| now + ttl + KERNEL_TICK),
            reply_guard,
        }
    }

    /// Ends a reply with attributes. If sending took longer than their lifetime, for example
    /// because this process was stopped, their lease may have ended, so the kernel is told to drop
    /// them.
    pub(crate) fn end_reply(&self, reply: AttrReply<'_>, inode: InodeId) {
        let is_late = reply.expires_at.is_some_and(|expires_at| expires_at <= Instant::now());
        drop(reply);
        if is_late {
            self.forget(inode);
        }
    }

    /// Makes the kernel drop an inode's attributes.
    pub(crate) fn forget(&self, inode: InodeId) {
        forget(&self.connection, &self.nodes, inode);
    }

    /// Makes the kernel drop a file's pages.
    pub(crate) async fn forget_pages(&self, inode: InodeId) {
        let connection = Arc::clone(&self.connection);
        // This runs in a blocking thread, because the kernel may wait for reads and writes that
        // this process must serve first.
        let nodes = file_nodes(inode, self.fs.open_lineage(inode));
        let forget = move || nodes.for_each(|node| connection.device.invalidate(node, true));
        let _ = tokio::task::spawn_blocking(forget).await;
    }
}

impl ReplyGuard<'_> {
    /// Lifetime of attributes that the kernel gets now.
    pub(crate) fn attr_ttl(&self, a: &Attr) -> Duration {
        // An inode with an additional FUSE node id gets no cache lifetime, because an invalidation
        // or a change reaches only one of its node ids.
        let has_one_node = match a.kind {
            FileKind::Directory => !self.kernel.nodes.has_several_nodes(a.inode),
            _ => file_node(a) == a.inode.number(),
        };
        let left = self.kernel.fs.lease_on(a).filter(|_| has_one_node);
        left.and_then(|left| left.checked_sub(KERNEL_TICK)).unwrap_or_default().min(ATTR_TTL)
    }

    /// Lifetime of a name that the kernel gets now.
    pub(crate) fn name_ttl(&self, dir: InodeId, name: &[u8], inode: InodeId) -> Duration {
        let left = self.kernel.fs.lease_on_name(dir, name, inode);
        let is_leased = left.is_some_and(|left| left > NAME_TTL + TTL_START_DELAY_MAX);
        let may_use = is_leased
            && !self.kernel.nodes.has_several_nodes(dir)
            && self.kernel.directories.may_cache(dir, Instant::now());
        if may_use { NAME_TTL } else { Duration::ZERO }
    }
}

impl AttrReply<'_> {
    /// How long the kernel may cache the name that is sent in the same reply as the attributes.
    pub(crate) fn name_ttl(&self, dir: InodeId, name: &[u8], inode: InodeId) -> Duration {
        self.reply_guard.name_ttl(dir, name, inode)
    }
}

/// Makes the kernel drop an inode's attributes. This takes no page lock, so it can't wait for a
/// read that this process serves.
fn forget(connection: &Connection, nodes: &Nodes, inode: InodeId) {
    nodes.of(inode).into_iter().for_each(|node| connection.device.invalidate(node, false));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_forgotten_when_the_kernel_has_no_name_of_it() {
        let (all, dir, now) = (NameCachingByDir::default(), InodeId(7), Instant::now());
        assert_eq!(all.forget(&[dir], true, now), None, "the kernel never got a name");
        assert!(all.may_cache(dir, now));
        let expires_at = now + NAME_TTL + TTL_START_DELAY_MAX;
        assert_eq!(all.forget(&[InodeId(8), dir], false, now), Some(expires_at));
        assert!(all.may_cache(dir, now), "nobody else has changed it");
        assert_eq!(all.forget(&[dir], true, now), Some(expires_at));
        assert_eq!(all.forget(&[dir], true, expires_at), None, "the names have expired");
        assert!(
            !all.may_cache(dir, expires_at),
            "others change the directory: names have no lifetime"
        );
        assert!(all.may_cache(dir, expires_at + NO_NAME_CACHING_AFTER_CHANGE));
    }

    #[test]
    fn directories_are_bounded() {
        let (all, now) = (NameCachingByDir::default(), Instant::now());
        for n in 0..DIRECTORIES_MAX as u64 {
            assert!(all.may_cache(InodeId(n), now));
        }
        let next = InodeId(DIRECTORIES_MAX as u64);
        assert!(!all.may_cache(next, now), "the limit is reached");
        assert!(
            all.may_cache(next, now + NAME_TTL + TTL_START_DELAY_MAX),
            "the other names have expired"
        );
        assert_eq!(all.all().len(), 1);
    }
}
