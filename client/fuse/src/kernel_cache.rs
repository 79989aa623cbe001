//! Decides how long the kernel may cache the attributes and names in replies
//! (docs/change/PROTOCOL.md, R52 to R54).
//!
//! The kernel may use attributes for a moment, or until the leader recalls them; then it is
//! notified to drop them. Names can't be recalled like that: to drop a name, the kernel locks the
//! directory, and the process that has the lock may be waiting for this recall. So a name is valid
//! for [`NAMES`] only, and the reply to a recall of a directory waits until its last name has
//! expired. In a directory that other clients change, names get no lifetime, so each use is a
//! look-up.

use crate::connection::Connection;
use crate::nodes::{Nodes, file_node, file_nodes};
use ebb_client::{Attr, FileKind, FileSystem, InodeId, Why};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

/// The kernel rounds lifetimes up to a tick of its clock, which is 10 ms at most.
const KERNEL_TICK: Duration = Duration::from_millis(20);
/// Lifetime of a name in the kernel.
const NAMES: Duration = Duration::from_millis(20);
/// A lifetime starts when the calling thread continues. That may be up to this time after the
/// reply.
const LATE_MAX: Duration = Duration::from_millis(30);
/// After another client has changed a directory, its names get no lifetime for this time.
const SHARED: Duration = Duration::from_secs(5);
/// Lifetime of attributes in the kernel. A longer one would save little, because a path's names are
/// looked up more often. The next server doesn't know what the kernel has cached, so it waits for
/// this time.
const ATTRIBUTES: Duration = Duration::from_millis(30);
/// This long after a reply, all that the kernel has cached from it has expired.
pub(crate) const CACHED_MAX: Duration = ATTRIBUTES.saturating_add(LATE_MAX);
/// Limit of directories with a record.
const DIRECTORIES_MAX: usize = 100_000;

/// What the kernel knows of a directory's names.
#[derive(Default)]
struct Names {
    /// When the kernel last got a name.
    sent: Option<Instant>,
    /// When another client last changed the directory.
    changed: Option<Instant>,
}

impl Names {
    /// When the last name in the kernel has expired.
    fn end(&self) -> Option<Instant> {
        self.sent.map(|at| at + NAMES + LATE_MAX)
    }

    fn are_shared(&self, now: Instant) -> bool {
        self.changed.is_some_and(|at| now < at + SHARED)
    }
}

#[derive(Default)]
struct Directories(Mutex<HashMap<InodeId, Names>>);

impl Directories {
    fn all(&self) -> MutexGuard<'_, HashMap<InodeId, Names>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the kernel may cache a name in `dir` that it gets now.
    fn may_cache(&self, dir: InodeId, now: Instant) -> bool {
        let mut all = self.all();
        if all.len() >= DIRECTORIES_MAX && !all.contains_key(&dir) {
            all.retain(|_, names| names.end() > Some(now) || names.are_shared(now));
            if all.len() >= DIRECTORIES_MAX {
                return false;
            }
        }
        let names = all.entry(dir).or_default();
        if names.are_shared(now) {
            return false;
        }
        names.sent = Some(now);
        true
    }

    /// When the kernel's last name in these directories expires. `None` if it has none.
    fn forget(&self, inodes: &[InodeId], by_others: bool, now: Instant) -> Option<Instant> {
        let mut all = self.all();
        let mut last = None;
        for inode in inodes {
            let Some(names) = all.get_mut(inode) else { continue };
            last = last.max(names.end());
            if by_others {
                names.changed = Some(now);
            }
        }
        last.filter(|end| *end > now)
    }
}

/// Tracks what the kernel may cache.
pub(crate) struct KernelCache {
    fs: FileSystem,
    pub(crate) connection: Arc<Connection>,
    nodes: Arc<Nodes>,
    /// Locked for reading during a reply, and for writing before a notification. So no reply with
    /// old data arrives after the notification.
    lock: Arc<RwLock<()>>,
    directories: Arc<Directories>,
}

/// A reply is being sent while this exists.
pub(crate) struct ReplyGuard<'a> {
    kernel: &'a KernelCache,
    _lock: RwLockReadGuard<'a, ()>,
}

/// A reply with attributes that is being sent.
pub(crate) struct AttrReply<'a> {
    /// Lifetime of the attributes.
    pub(crate) ttl: Duration,
    end: Option<Instant>,
    turn: ReplyGuard<'a>,
}

impl KernelCache {
    pub(crate) fn new(fs: &FileSystem, connection: &Arc<Connection>, nodes: &Arc<Nodes>) -> Self {
        let lock = Arc::<RwLock<()>>::default();
        let directories = Arc::<Directories>::default();
        let (replies, names, of) = (Arc::clone(&lock), Arc::clone(&directories), Arc::clone(nodes));
        // The file system outlives the mount, and must not keep its device open.
        let to_kernel = Arc::downgrade(connection);
        fs.on_forget(Box::new(move |inodes, why| {
            if why == Why::Own {
                // The kernel has asked for this change itself, and gets the result in the reply.
                return None;
            }
            // Waits until running replies have reached the kernel.
            drop(replies.write().unwrap_or_else(PoisonError::into_inner));
            let connection = to_kernel.upgrade()?;
            for inode in inodes {
                forget(&connection, &of, *inode);
            }
            names.forget(inodes, why == Why::Others, Instant::now())
        }));
        let (connection, nodes) = (Arc::clone(connection), Arc::clone(nodes));
        Self { fs: fs.clone(), connection, nodes, lock, directories }
    }

    /// Begins a reply.
    pub(crate) fn turn(&self) -> ReplyGuard<'_> {
        ReplyGuard { kernel: self, _lock: self.lock.read().unwrap_or_else(PoisonError::into_inner) }
    }

    /// Begins a reply with these attributes. Call [`Self::end_reply`] when it was sent.
    pub(crate) fn begin_reply(&self, a: &Attr) -> AttrReply<'_> {
        let turn = self.turn();
        let (now, ttl) = (Instant::now(), turn.attr_ttl(a));
        AttrReply { ttl, end: (!ttl.is_zero()).then(|| now + ttl + KERNEL_TICK), turn }
    }

    /// Ends a reply. If the process was stopped meanwhile, the attributes have expired, and are
    /// dropped.
    pub(crate) fn end_reply(&self, reply: AttrReply<'_>, inode: InodeId) {
        let is_late = reply.end.is_some_and(|end| end <= Instant::now());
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
        // In a blocking thread: the kernel may wait for reads and writes that this process serves.
        let nodes = file_nodes(inode, self.fs.open_lineage(inode));
        let forget = move || nodes.for_each(|node| connection.device.invalidate(node, true));
        let _ = tokio::task::spawn_blocking(forget).await;
    }
}

impl ReplyGuard<'_> {
    /// Lifetime of attributes that the kernel gets now.
    pub(crate) fn attr_ttl(&self, a: &Attr) -> Duration {
        // A recall reaches only the usual node of a file.
        let has_one_node = match a.kind {
            FileKind::Directory => !self.kernel.nodes.are_several(a.inode),
            _ => file_node(a) == a.inode.number(),
        };
        let left = self.kernel.fs.lease_on(a).filter(|_| has_one_node);
        left.and_then(|left| left.checked_sub(KERNEL_TICK)).unwrap_or_default().min(ATTRIBUTES)
    }

    /// Lifetime of a name that the kernel gets now.
    pub(crate) fn name_ttl(&self, dir: InodeId, name: &[u8], inode: InodeId) -> Duration {
        let left = self.kernel.fs.lease_on_name(dir, name, inode);
        let is_leased = left.is_some_and(|left| left > NAMES + LATE_MAX);
        let may_use = is_leased
            && !self.kernel.nodes.are_several(dir)
            && self.kernel.directories.may_cache(dir, Instant::now());
        if may_use { NAMES } else { Duration::ZERO }
    }
}

impl AttrReply<'_> {
    /// Lifetime of a name in the same reply.
    pub(crate) fn name_ttl(&self, dir: InodeId, name: &[u8], inode: InodeId) -> Duration {
        self.turn.name_ttl(dir, name, inode)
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
        let (all, dir, now) = (Directories::default(), InodeId(7), Instant::now());
        assert_eq!(all.forget(&[dir], true, now), None, "the kernel never got a name");
        assert!(all.may_cache(dir, now));
        let end = now + NAMES + LATE_MAX;
        assert_eq!(all.forget(&[InodeId(8), dir], false, now), Some(end));
        assert!(all.may_cache(dir, now), "nobody else has changed it");
        assert_eq!(all.forget(&[dir], true, now), Some(end));
        assert_eq!(all.forget(&[dir], true, end), None, "the names have expired");
        assert!(!all.may_cache(dir, end), "others change the directory: names have no lifetime");
        assert!(all.may_cache(dir, end + SHARED));
    }

    #[test]
    fn directories_are_bounded() {
        let (all, now) = (Directories::default(), Instant::now());
        for n in 0..DIRECTORIES_MAX as u64 {
            assert!(all.may_cache(InodeId(n), now));
        }
        let next = InodeId(DIRECTORIES_MAX as u64);
        assert!(!all.may_cache(next, now), "the limit is reached");
        assert!(all.may_cache(next, now + NAMES + LATE_MAX), "the other names have expired");
        assert_eq!(all.all().len(), 1);
    }
}
