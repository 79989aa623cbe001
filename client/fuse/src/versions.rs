//! Records which version of each file the kernel has cached, in order to give close-to-open
//! consistency.
//!
//! At an open, the kernel may keep its cached pages only if the file has not changed since they
//! were read. If another client has changed the file, the kernel must also drop the old attributes.

use ebb_client::{Attr, FileHandle, InodeId, UnixNanos};
use ebb_metaplane_protocol::object::Etag;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Maximum number of files for which the mount records which version of the file the kernel has
/// cached. When the limit is reached, all records are dropped, which costs a few misses in the
/// kernel's page cache.
const VERSION_TRACKED_FILES_MAX: usize = 100_000;
/// Maximum number of a changed file's opens that the mount remembers, until it knows that the
/// kernel has dropped the file's old pages. A read through any of these open handles proves that
/// the pages are gone. Beyond the limit, the oldest open is forgotten.
const RECORDED_OPENS_PER_FILE_MAX: usize = 16;

/// Identifies a version of a file's content: equal values mean equal bytes. The parts are:
///
/// - `object_lineage`, which rises when another writer replaces the file's S3 object.
/// - The etag, which changes with each truncate, and each time a client reports acknowledged writes
///   to the metadata servers.
/// - The ctime, which may change earlier than the etag: a client can report a write's time before
///   the data nodes have acknowledged the bytes.
type FileVersion = (u64, Etag, UnixNanos);

fn file_version(a: &Attr) -> FileVersion {
    (a.object_lineage.0, a.etag, a.ctime)
}

#[derive(Default)]
struct KernelCachedFileVersions {
    /// The version of the attributes that the kernel got last.
    cached_attrs_version: Option<FileVersion>,
    /// The file version that the kernel's cached pages belong to. `None` if that is unknown, for
    /// example after a write by this client.
    cached_pages_version: Option<FileVersion>,
    /// The file's new version, while the kernel may still have pages of the old version. It comes
    /// with the handles whose open told the kernel to drop the old pages.
    ///
    /// The kernel drops the pages only after it gets the reply to such an open. Until that is
    /// confirmed, no other open may tell the kernel to keep its pages.
    version_awaiting_page_drop: Option<(FileVersion, Vec<FileHandle>)>,
    /// The FUSE node whose pages the two fields above describe, if files change their nodes.
    node: u64,
    /// Whether an open has used the page cache.
    may_have_pages: bool,
    /// The kernel's size of the file in bytes, while the file isn't open.
    size: Option<u64>,
}

/// Whether the kernel's cached pages and attributes of a file are still valid when the file is
/// opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KernelCacheValidity {
    /// The kernel's pages are still valid.
    pub(crate) keep_cache: bool,
    /// The file has changed since the mount last sent its attributes to the kernel, so the kernel
    /// must drop its cached attributes.
    pub(crate) are_attrs_outdated: bool,
    /// The kernel's size of the file in bytes, if that is smaller than the real size. Else the real
    /// size.
    pub(crate) size: u64,
    /// The kernel's size of the file in bytes, also if that is larger.
    pub(crate) sent_size: u64,
}

#[derive(Default)]
pub(crate) struct KernelFileVersionTable {
    versions_by_inode: Mutex<HashMap<InodeId, KernelCachedFileVersions>>,
}

impl KernelFileVersionTable {
    fn lock_versions(&self) -> MutexGuard<'_, HashMap<InodeId, KernelCachedFileVersions>> {
        self.versions_by_inode.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with_inode_entry<T>(
        &self,
        inode: InodeId,
        f: impl FnOnce(&mut KernelCachedFileVersions) -> T,
    ) -> T {
        let mut entries = self.lock_versions();
        if entries.len() >= VERSION_TRACKED_FILES_MAX && !entries.contains_key(&inode) {
            entries.clear();
        }
        f(entries.entry(inode).or_default())
    }

    /// Records that the attributes `a` are being sent to the kernel, so that a later open can tell
    /// whether the kernel's cached attributes are outdated.
    pub(crate) fn record_sent_attrs(&self, a: &Attr) {
        self.with_inode_entry(a.inode, |e| {
            (e.cached_attrs_version, e.size) = (Some(file_version(a)), Some(a.size))
        });
    }

    /// Records the kernel's size of a file at the file's last close.
    pub(crate) fn record_size(&self, inode: InodeId, size: u64) {
        if let Some(e) = self.lock_versions().get_mut(&inode) {
            e.size = Some(size);
        }
    }

    /// Records a write of this client. The kernel's pages then match no known version.
    pub(crate) fn record_write(&self, inode: InodeId) {
        self.with_inode_entry(inode, |e| {
            (e.cached_pages_version, e.version_awaiting_page_drop) = (None, None)
        });
    }

    /// Must be called before [`Self::record_open`] if files change their nodes without a change of
    /// version. Another node than the last one may have pages of any age (R276).
    pub(crate) fn record_node(&self, node: u64) {
        self.with_inode_entry(InodeId::from_st_ino(node), |e| {
            if std::mem::replace(&mut e.node, node) != node {
                (e.cached_pages_version, e.version_awaiting_page_drop) = (None, None);
            }
        });
    }

    /// Records an open of a file that has the attributes `a`. Returns whether the kernel's cached
    /// pages and attributes of the file are still valid.
    ///
    /// `file` is the new open handle. It is `None` if the caller only wants to validate the cache
    /// after taking a file lock. That caller must invalidate outdated pages itself.
    pub(crate) fn record_open(
        &self,
        a: &Attr,
        file: Option<FileHandle>,
        write: bool,
    ) -> KernelCacheValidity {
        self.with_inode_entry(a.inode, |e| {
            let current_version = file_version(a);
            let keep_cache = e.cached_pages_version == Some(current_version);
            let are_attrs_outdated = e
                .cached_attrs_version
                .is_some_and(|sent_attrs_version| sent_attrs_version != current_version);
            e.cached_pages_version.take_if(|_| write || !keep_cache);
            e.version_awaiting_page_drop.take_if(|(next, _)| write || *next != current_version);
            if !write && !keep_cache {
                let (_, opens) =
                    e.version_awaiting_page_drop.get_or_insert((current_version, Vec::new()));
                opens.extend(file);
                opens.drain(..opens.len().saturating_sub(RECORDED_OPENS_PER_FILE_MAX));
            }
            let sent_size = e.size.unwrap_or(a.size);
            let size = sent_size.min(a.size);
            KernelCacheValidity { keep_cache, are_attrs_outdated, size, sent_size }
        })
    }

    /// Records an open that uses the page cache. Returns whether it is the file's first one.
    pub(crate) fn record_page_cache_use(&self, inode: InodeId) -> bool {
        self.with_inode_entry(inode, |e| !std::mem::replace(&mut e.may_have_pages, true))
    }

    /// Whether the kernel has the attributes `a`, and no open or truncate has followed the open of
    /// `file` for reading.
    pub(crate) fn is_only_open_of_version(&self, a: &Attr, file: FileHandle) -> bool {
        self.with_inode_entry(a.inode, |e| {
            e.cached_attrs_version == Some(file_version(a))
                && e.version_awaiting_page_drop.as_ref().is_some_and(|(_, opens)| *opens == [file])
        })
    }

    /// Records a read through the handle `file`. The read proves that the kernel has finished
    /// opening the handle. If the reply to that open told the kernel to drop the file's cached
    /// pages, they are now known to be gone.
    pub(crate) fn confirm_page_drop_by_read(&self, inode: InodeId, file: FileHandle) {
        self.confirm_page_drop_if(inode, |(_, opens)| opens.contains(&file));
    }

    /// Records that the kernel has dropped a file's outdated cached pages, because a program has
    /// taken a lock on the file. `a` has the file's attributes at the time of the lock.
    pub(crate) fn confirm_page_drop_by_lock(&self, a: &Attr) {
        self.confirm_page_drop_if(a.inode, |(next, _)| *next == file_version(a));
    }

    fn confirm_page_drop_if(
        &self,
        inode: InodeId,
        is_confirmed: impl Fn(&(FileVersion, Vec<FileHandle>)) -> bool,
    ) {
        if let Some(e) = self.lock_versions().get_mut(&inode)
            && let Some((next, _)) = e.version_awaiting_page_drop.take_if(|next| is_confirmed(next))
        {
            e.cached_pages_version = Some(next);
        }
    }

    /// Drops the record of an inode that the kernel has forgotten.
    pub(crate) fn forget(&self, inode: InodeId) {
        self.lock_versions().remove(&inode);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(size: u64, ctime: i64) -> Attr {
        Attr {
            size,
            ctime: UnixNanos(ctime),
            ..Attr::blank(InodeId(5), ebb_client::FileKind::File)
        }
    }

    #[test]
    fn pages_are_kept_only_while_the_file_is_the_same() {
        let k = KernelFileVersionTable::default();
        let keeps = |ctime, n, write| {
            k.record_open(&file(10, ctime), Some(FileHandle(n)), write).keep_cache
        };
        let read = |n| k.confirm_page_drop_by_read(InodeId(5), FileHandle(n));
        assert!(!keeps(1, 1, false), "never seen");
        read(1);
        assert!(keeps(1, 2, false));
        assert!(!keeps(2, 3, false), "changed elsewhere");
        read(2);
        assert!(!keeps(2, 4, false), "the kernel may not have dropped the old pages yet");
        read(3);
        assert!(keeps(2, 5, true));
        assert!(!keeps(2, 6, false), "was open for writing here");
        k.record_write(InodeId(5));
        read(6);
        assert!(!keeps(2, 7, false), "written here");
        k.confirm_page_drop_by_lock(&file(10, 2));
        assert!(keeps(2, 8, false));
    }

    #[test]
    fn old_attributes_are_noticed() {
        let k = KernelFileVersionTable::default();
        assert!(
            !k.record_open(&file(10, 1), None, false).are_attrs_outdated,
            "the kernel has none"
        );
        k.record_sent_attrs(&file(10, 1));
        assert!(!k.record_open(&file(10, 1), None, false).are_attrs_outdated);
        assert!(k.record_open(&file(20, 2), None, false).are_attrs_outdated);
    }
}
