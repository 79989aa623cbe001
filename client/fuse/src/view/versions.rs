//! Records which version of a file the kernel has cached, in order to give close-to-open
//! consistency.
//!
//! At an open, the kernel may keep its cached pages only if the file has not changed since they
//! were read. If another client has changed the file, the kernel must also drop the old attributes.

use ebb_client::{Attr, FileHandle, UnixNanos};
use ebb_metaplane_protocol::object::Etag;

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

/// Which versions of one file the kernel has cached.
#[derive(Default)]
pub(crate) struct Versions {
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
}

impl Versions {
    /// Records that the attributes `a` are being sent to the kernel, so that a later open can tell
    /// whether the kernel's cached attributes are outdated.
    pub(super) fn record_sent_attrs(&mut self, a: &Attr) {
        self.cached_attrs_version = Some(file_version(a));
    }

    /// Records a write of this client. The kernel's pages then match no known version.
    pub(super) fn record_write(&mut self) {
        (self.cached_pages_version, self.version_awaiting_page_drop) = (None, None);
    }

    /// Must be called before [`Self::record_open`] if files change their nodes without a change of
    /// version. Another node than the last one may have pages of any age (R276).
    pub(crate) fn record_node(&mut self, node: u64) {
        if std::mem::replace(&mut self.node, node) != node {
            self.record_write();
        }
    }

    /// Records an open of a file that has the attributes `a`. Returns whether the kernel's cached
    /// pages and attributes of the file are still valid.
    ///
    /// `file` is the new open handle. It is `None` if the caller only wants to validate the cache
    /// after taking a file lock. That caller must invalidate outdated pages itself.
    pub(crate) fn record_open(
        &mut self,
        a: &Attr,
        file: Option<FileHandle>,
        write: bool,
    ) -> KernelCacheValidity {
        let version = file_version(a);
        let keep_cache = self.cached_pages_version == Some(version);
        let are_attrs_outdated = self.cached_attrs_version.is_some_and(|sent| sent != version);
        self.cached_pages_version.take_if(|_| write || !keep_cache);
        self.version_awaiting_page_drop.take_if(|(next, _)| write || *next != version);
        if !write && !keep_cache {
            let (_, opens) = self.version_awaiting_page_drop.get_or_insert((version, Vec::new()));
            opens.extend(file);
            opens.drain(..opens.len().saturating_sub(RECORDED_OPENS_PER_FILE_MAX));
        }
        KernelCacheValidity { keep_cache, are_attrs_outdated }
    }

    /// Records an open that uses the page cache. Returns whether it is the file's first one.
    pub(crate) fn record_page_cache_use(&mut self) -> bool {
        !std::mem::replace(&mut self.may_have_pages, true)
    }

    /// Whether the kernel has the attributes `a`, and no open or truncate has followed the open of
    /// `file` for reading.
    pub(crate) fn is_only_open_of_version(&self, a: &Attr, file: FileHandle) -> bool {
        self.cached_attrs_version == Some(file_version(a))
            && self.version_awaiting_page_drop.as_ref().is_some_and(|(_, opens)| *opens == [file])
    }

    /// Records a read through the handle `file`. The read proves that the kernel has finished
    /// opening the handle. If the reply to that open told the kernel to drop the file's cached
    /// pages, they are now known to be gone.
    pub(crate) fn confirm_page_drop_by_read(&mut self, file: FileHandle) {
        self.confirm_page_drop_if(|(_, opens)| opens.contains(&file));
    }

    /// Records that the kernel has dropped a file's outdated cached pages, because a program has
    /// taken a lock on the file. `a` has the file's attributes at the time of the lock.
    pub(crate) fn confirm_page_drop_by_lock(&mut self, a: &Attr) {
        self.confirm_page_drop_if(|(next, _)| *next == file_version(a));
    }

    fn confirm_page_drop_if(
        &mut self,
        is_confirmed: impl FnOnce(&mut (FileVersion, Vec<FileHandle>)) -> bool,
    ) {
        if let Some((next, _)) = self.version_awaiting_page_drop.take_if(is_confirmed) {
            self.cached_pages_version = Some(next);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(ctime: i64) -> Attr {
        let blank = Attr::blank(ebb_client::InodeId(5), ebb_client::FileKind::File);
        Attr { ctime: UnixNanos(ctime), ..blank }
    }

    #[test]
    fn pages_are_kept_only_while_the_file_is_the_same() {
        let k = &mut Versions::default();
        let keeps = |k: &mut Versions, ctime, n, write| {
            k.record_open(&file(ctime), Some(FileHandle(n)), write).keep_cache
        };
        assert!(!keeps(k, 1, 1, false), "never seen");
        k.confirm_page_drop_by_read(FileHandle(1));
        assert!(keeps(k, 1, 2, false));
        assert!(!keeps(k, 2, 3, false), "changed elsewhere");
        k.confirm_page_drop_by_read(FileHandle(2));
        assert!(!keeps(k, 2, 4, false), "the kernel may not have dropped the old pages yet");
        k.confirm_page_drop_by_read(FileHandle(3));
        assert!(keeps(k, 2, 5, true));
        assert!(!keeps(k, 2, 6, false), "was open for writing here");
        k.record_write();
        k.confirm_page_drop_by_read(FileHandle(6));
        assert!(!keeps(k, 2, 7, false), "written here");
        k.confirm_page_drop_by_lock(&file(2));
        assert!(keeps(k, 2, 8, false));
    }

    #[test]
    fn old_attributes_are_noticed() {
        let mut k = Versions::default();
        assert!(!k.record_open(&file(1), None, false).are_attrs_outdated, "the kernel has none");
        k.record_sent_attrs(&file(1));
        assert!(!k.record_open(&file(1), None, false).are_attrs_outdated);
        assert!(k.record_open(&file(2), None, false).are_attrs_outdated);
    }
}
