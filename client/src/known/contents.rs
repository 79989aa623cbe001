//! The bytes of small files that were lent (docs/PROTOCOL.md, R59).
//!
//! A content belongs to one version of its file. It is requested under the grant that came with
//! that version, and is used only while the cache has that version under a lease.

use crate::base::config::READ_AGE_MAX;
use crate::lease::Recent;
use bytes::Bytes;
use ebb_metaplane_protocol::attr::Attr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::OwnedMutexGuard;

/// Larger files have no content here.
const FILE_BYTES_MAX: u64 = 64 << 10;
/// Limit of all contents.
const BYTES_MAX: usize = 32 << 20;
/// The memory of a content beside its bytes.
const ENTRY_BYTES: usize = 256;
/// How long a content stays at most.
const AGE_MAX: Duration = Duration::from_secs(60);

/// The right to put the bytes into a content. Readers wait until it is dropped.
pub(crate) type Filling = OwnedMutexGuard<Option<Bytes>>;

/// All bytes of one version of a file, or the place for them.
#[derive(Clone)]
pub(crate) struct Content {
    pub(crate) version: Attr,
    /// Its bytes were not read before this time.
    pub(crate) since: Instant,
    pub(crate) bytes: Arc<tokio::sync::Mutex<Option<Bytes>>>,
}

impl Content {
    /// The content of a file whose grant has all its bytes.
    pub(crate) fn of_body(version: &Attr, body: &[u8]) -> Self {
        let bytes = Arc::new(Some(Bytes::copy_from_slice(body)).into());
        Self { version: version.clone(), since: Instant::now(), bytes }
    }

    /// Whether these attributes are of this version. Each commit, truncate and change by another
    /// tool changes the etag or the lineage. A writer that dies makes no commit. So the content of
    /// a clean file ends with its generation, and that of a dirty file after a while.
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
        // An earlier version may have had less weight.
        all.remove(*inode);
        all.insert(*inode, content.clone(), *size as usize + ENTRY_BYTES);
        all.trim(Instant::now(), BYTES_MAX, AGE_MAX);
    }

    /// The bytes of this version, if they are here.
    pub(crate) fn bytes_of(&self, attr: &Attr) -> Option<Bytes> {
        let all = self.all();
        all.get(attr.inode).filter(|content| content.is_of(attr))?.bytes.try_lock().ok()?.clone()
    }

    /// Takes the content of this version out, if there is one.
    pub(crate) fn take(&self, attr: &Attr) -> Option<Content> {
        self.all().remove(attr.inode).filter(|content| content.is_of(attr))
    }

    /// `None`: the content has its bytes, a request for them runs, or there is no content.
    pub(crate) fn fill(&self, attr: &Attr) -> Option<Filling> {
        self.of(attr)?.bytes.try_lock_owned().ok().filter(|bytes| bytes.is_none())
    }

    /// Drops old contents.
    pub(crate) fn expire(&self) {
        self.all().trim(Instant::now(), BYTES_MAX, AGE_MAX);
    }
}
