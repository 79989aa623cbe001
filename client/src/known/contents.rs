//! A cache for the bytes of small files that were opened under a lease (docs/change/PROTOCOL.md,
//! R170).
//!
//! A [`Content`] belongs to one version of its file. Its bytes are read under the grant that came
//! with that version. They are used only while the metadata cache has that version under a lease.

use crate::base::config::READ_AGE_MAX;
use crate::lease::Recent;
use bytes::Bytes;
use ebb_metaplane_protocol::attr::Attr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::OwnedMutexGuard;

/// Larger files are not cached.
const FILE_BYTES_MAX: u64 = 64 << 10;
/// Limit of the cache's size.
const BYTES_MAX: usize = 32 << 20;
/// The memory that an entry takes in addition to its bytes.
const ENTRY_BYTES: usize = 256;
/// How long an entry stays at most.
const AGE_MAX: Duration = Duration::from_secs(60);

/// The lock on an empty [`Content`], held while its bytes are fetched. Readers wait until it is
/// dropped.
pub(crate) type Filling = OwnedMutexGuard<Option<Bytes>>;

/// All bytes of one version of a file. `bytes` is `None` until they are fetched.
#[derive(Clone)]
pub(crate) struct Content {
    pub(crate) version: Attr,
    /// When the entry was made. Its bytes were fetched later.
    pub(crate) since: Instant,
    pub(crate) bytes: Arc<tokio::sync::Mutex<Option<Bytes>>>,
}

impl Content {
    /// The content of a file whose grant has all its bytes as inline data.
    pub(crate) fn of_inline_data(version: &Attr, data: &[u8]) -> Self {
        let bytes = Arc::new(Some(Bytes::copy_from_slice(data)).into());
        Self { version: version.clone(), since: Instant::now(), bytes }
    }

    /// Whether this content is valid for a file with these attributes. Each commit, truncate and
    /// change by another tool changes the etag or the lineage. But a writer that dies makes no
    /// commit. So the content of a clean file also ends with its generation, and that of a dirty
    /// file after [`READ_AGE_MAX`].
    pub(crate) fn is_of(&self, attr: &Attr) -> bool {
        let version = |a: &Attr| (a.inode, a.lineage, a.generation, a.etag, a.ctime);
        version(&self.version) == version(attr)
            && (!self.version.dirty || self.since.elapsed() < READ_AGE_MAX)
    }
}

/// Contents by inode.
#[derive(Default)]
pub(crate) struct Contents(Mutex<Recent<Content>>);

impl Contents {
    fn all(&self) -> MutexGuard<'_, Recent<Content>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The content of this version, which may still be empty. `None`: the file is empty or large.
    pub(crate) fn of(&self, attr: &Attr) -> Option<Content> {
        if !(1..=FILE_BYTES_MAX).contains(&attr.size) {
            return None;
        }
        if let Some(content) = self.all().get(attr.inode).filter(|content| content.is_of(attr)) {
            return Some(content.clone());
        }
        let content =
            Content { version: attr.clone(), since: Instant::now(), bytes: Arc::default() };
        self.keep(&content);
        Some(content)
    }

    /// Puts a content in the place of its file's earlier one.
    pub(crate) fn keep(&self, content: &Content) {
        let (mut all, Attr { inode, size, .. }) = (self.all(), &content.version);
        // Removed first, because an earlier version may count with a smaller size.
        all.remove(*inode);
        all.insert(*inode, content.clone(), *size as usize + ENTRY_BYTES);
        all.trim(Instant::now(), BYTES_MAX, AGE_MAX);
    }

    /// The bytes of this version, if they are cached.
    pub(crate) fn bytes_of(&self, attr: &Attr) -> Option<Bytes> {
        let all = self.all();
        all.get(attr.inode).filter(|content| content.is_of(attr))?.bytes.try_lock().ok()?.clone()
    }

    /// Removes the file's content. Returns it if it is of this version.
    pub(crate) fn take(&self, attr: &Attr) -> Option<Content> {
        self.all().remove(attr.inode).filter(|content| content.is_of(attr))
    }

    /// Locks the content of this version for a fetch. `None`: the bytes are cached, another task
    /// fetches them, or the file is empty or too large.
    pub(crate) fn fill(&self, attr: &Attr) -> Option<Filling> {
        self.of(attr)?.bytes.try_lock_owned().ok().filter(|bytes| bytes.is_none())
    }

    /// Drops old contents.
    pub(crate) fn expire(&self) {
        self.all().trim(Instant::now(), BYTES_MAX, AGE_MAX);
    }
}
