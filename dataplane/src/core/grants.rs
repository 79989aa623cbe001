//! A data node core's cache of signed access grants and file layouts (PROTOCOL R1, R2, R11–R17,
//! R34–R37). A grant is the metadata plane's permission for a session to read or write a file. It
//! contains the file layout: the file's backing S3 object and pending truncates.
//!
//! A client sends its grant once, and the core checks the MAC then. Later requests name the grant
//! by (inode, session). Only the newest layout of an inode is kept. A request that names an older
//! layout is refused. Before a client can use a newer layout, it must send a grant with that
//! layout.
//!
//! Both tables are bounded, and evict the least recently used entries (I9). An eviction only costs
//! a `NeedGrant` reply, after which the client sends its grant again. Correctness doesn't depend on
//! this cache, because the on-device store has the truncates and each file's lowest writable
//! generation. `admit.rs` decides whether a request may be served.

use super::lru::Lru;
use ebb_dataplane_protocol::{
    FileAccessGrant, FileLayout, GrantVersion, InodeId, LayoutVersion, Lineage, MapVersion,
    SessionId, VolumeId,
};
use ebb_store::BackingObjectLayout;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Default for the maximum number of signed access grants (clients' permissions to read or write a
/// file) that a core caches.
pub(crate) const CACHED_GRANTS_MAX: usize = 65_536;
/// Default for the maximum number of files whose layout (backing S3 object and pending truncates) a
/// core caches. Each layout holds an S3 key of up to 1 KiB.
pub(crate) const CACHED_FILE_LAYOUTS_MAX: usize = 32_768;

/// Maximum number of small new files whose whole content (inline data) a core caches in memory, as
/// a part of their file layouts. Each such file takes up to 128 KiB.
const CACHED_INLINE_DATA_FILES_MAX: usize = 512;

/// The result of comparing a received file layout (a file's backing S3 object and pending
/// truncates) with the layout that this core has cached for the file, by version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileLayoutVersionComparison {
    /// The file layout that the core has just received is outdated: the core has cached a newer
    /// version.
    Stale,
    /// The core has already cached this version of the file layout, so there is nothing to do.
    Same,
    /// The received file layout must be applied and cached. It is new to this core, or its cached
    /// copy was invalidated.
    ///
    /// `lineage` describes the previously cached layout, if any. It lets the caller tell whether
    /// another writer has replaced the file's S3 object since:
    ///
    /// - The object lineage, a counter that rises with each such replacement.
    /// - The cluster map version at which that layout was cached. If this core became a placement
    ///   group's primary after that version, it may have missed a replacement.
    Newer { lineage: Option<(Lineage, MapVersion)> },
}

/// Extracts what the on-device store must know about a file's backing S3 object: which version of
/// the content it has (`content_id`), and how many of its bytes are valid, that is, not cut off by
/// a truncate.
pub(crate) fn to_backing_object_layout(layout: &FileLayout) -> BackingObjectLayout {
    BackingObjectLayout {
        content_id: layout.content_id,
        object_valid_bytes: layout.object_or_inline_valid_bytes(),
    }
}

/// A cached file layout (a file's backing S3 object and pending truncates), with the version of the
/// cluster map that the core had when it cached the layout.
struct CachedFileLayout {
    layout: Arc<FileLayout>,
    map_version_when_cached: MapVersion,
}

pub(crate) struct GrantCache {
    grant_versions_by_inode_session: Lru<(InodeId, SessionId), (GrantVersion, VolumeId)>,
    /// The (inode, session) keys of all cached access grants, in sorted order. This lets
    /// `forget_inode` find an inode's entries in `grant_versions_by_inode_session` without scanning
    /// that table.
    grant_keys_by_inode: BTreeSet<(InodeId, SessionId)>,
    file_layouts: Lru<InodeId, CachedFileLayout>,
    /// The inodes whose entry in `file_layouts` contains the file's whole content (inline data).
    /// Such entries are large, so this list limits how many of them are cached.
    inodes_with_inline_data: Lru<InodeId, ()>,
    /// Cached file layouts (a file's S3 object and pending truncates) are valid only if they were
    /// cached under this cluster map version or a later one. An older entry of `file_layouts`
    /// counts as missing, so a client must send it again.
    layout_map_version_min: MapVersion,
}

impl GrantCache {
    pub(crate) fn new(grants_max: usize, layouts_max: usize) -> Self {
        let (held, file_layouts) = (Lru::new(grants_max), Lru::new(layouts_max));
        let with_inline_data = Lru::new(CACHED_INLINE_DATA_FILES_MAX);
        Self {
            grant_versions_by_inode_session: held,
            grant_keys_by_inode: BTreeSet::new(),
            file_layouts,
            inodes_with_inline_data: with_inline_data,
            layout_map_version_min: MapVersion(0),
        }
    }

    pub(crate) fn file_layout(&mut self, inode: InodeId) -> Option<Arc<FileLayout>> {
        let map_version_min = self.layout_map_version_min;
        self.file_layouts
            .get(&inode)
            .filter(|v| v.map_version_when_cached >= map_version_min)
            .map(|v| Arc::clone(&v.layout))
    }

    pub(crate) fn compare_with_cached_layout(
        &self,
        inode: InodeId,
        version: LayoutVersion,
    ) -> FileLayoutVersionComparison {
        match self.file_layouts.peek(&inode) {
            Some(known) if known.layout.version > version => FileLayoutVersionComparison::Stale,
            Some(known)
                if known.layout.version == version
                    && known.map_version_when_cached >= self.layout_map_version_min =>
            {
                FileLayoutVersionComparison::Same
            }
            Some(known) => FileLayoutVersionComparison::Newer {
                lineage: Some((known.layout.object_lineage, known.map_version_when_cached)),
            },
            None => FileLayoutVersionComparison::Newer { lineage: None },
        }
    }

    /// Caches the file layout of `inode` (its backing S3 object and pending truncates), unless a
    /// newer layout is cached. `at` is the current cluster map version, which
    /// [`Self::invalidate_layouts_before`] compares later.
    pub(crate) fn insert_file_layout(
        &mut self,
        inode: InodeId,
        layout: Arc<FileLayout>,
        at: MapVersion,
    ) {
        if self.file_layouts.peek(&inode).is_none_or(|known| known.layout.version <= layout.version)
        {
            if layout.inline_data_bytes == 0 {
                self.inodes_with_inline_data.remove(&inode);
            } else if let Some(oldest) = self.inodes_with_inline_data.insert(inode, ()) {
                self.file_layouts.remove(&oldest);
            }
            self.file_layouts
                .insert(inode, CachedFileLayout { layout, map_version_when_cached: at });
        }
    }

    /// Caches a session's verified access grant (its permission to read or write a file). An older
    /// grant never replaces a newer grant for the same inode and session.
    pub(crate) fn insert_grant(&mut self, grant: &FileAccessGrant) {
        let new = grant.version();
        let key = (grant.inode, grant.session);
        if let Some((old, _)) = self.grant_versions_by_inode_session.peek(&key)
            && *old > new
        {
            return;
        }
        self.grant_keys_by_inode.insert(key);
        if let Some(gone) = self.grant_versions_by_inode_session.insert(key, (new, grant.volume)) {
            self.grant_keys_by_inode.remove(&gone);
        }
    }

    pub(crate) fn find_grant(
        &mut self,
        inode: InodeId,
        session: SessionId,
    ) -> Option<(GrantVersion, VolumeId)> {
        self.grant_versions_by_inode_session.get(&(inode, session)).copied()
    }

    /// Removes all that is cached for a deleted inode: each session's access grant, and the file
    /// layout (the details of its S3 object). Takes time proportional to the number of the inode's
    /// grants.
    pub(crate) fn forget_inode(&mut self, inode: InodeId) {
        let all = (inode, SessionId(0))..=(inode, SessionId(u64::MAX));
        let keys: Vec<_> = self.grant_keys_by_inode.range(all).copied().collect();
        for key in keys {
            self.grant_keys_by_inode.remove(&key);
            self.grant_versions_by_inode_session.remove(&key);
        }
        self.file_layouts.remove(&inode);
    }

    /// Invalidates each file layout (a file's S3 object and pending truncates) that was cached
    /// before cluster map version `at`. Called when that map makes this core primary of a further
    /// placement group. Clients must then send the layouts again, so that their truncates are
    /// journaled in that group too.
    ///
    /// The invalid layouts stay in `file_layouts`. Comparing an old layout with its successor shows
    /// whether another writer has replaced the S3 object.
    pub(crate) fn invalidate_layouts_before(&mut self, at: MapVersion) {
        self.layout_map_version_min = at;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::{AccessGrantMode, ClusterId, ContentId, Generation};

    fn grant(inode: u64, session: u64, layout: u64, generation: u64) -> FileAccessGrant {
        FileAccessGrant {
            cluster: ClusterId(1),
            inode: InodeId(inode),
            mode: AccessGrantMode::Write,
            write_generation: Generation(generation),
            session: SessionId(session),
            layout: FileLayout { version: LayoutVersion(layout), ..FileLayout::default() },
            min_map_version: MapVersion(1),
            write_offset_limit: 100,
            volume: VolumeId::NONE,
        }
    }

    #[test]
    fn a_delayed_older_grant_never_replaces_a_newer_one() {
        let mut g = GrantCache::new(8, 8);
        g.insert_grant(&grant(1, 1, 5, 7));
        g.insert_grant(&grant(1, 1, 4, 9));
        g.insert_grant(&grant(1, 1, 5, 6));
        let (held, _) = g.find_grant(InodeId(1), SessionId(1)).expect("held");
        assert_eq!((held.layout_version, held.write_generation), (LayoutVersion(5), Generation(7)));
        assert!(g.find_grant(InodeId(1), SessionId(2)).is_none(), "grants are per session");
    }

    /// Else a read after a move takes the session's right to write away, or a read is refused for
    /// ever.
    #[test]
    fn of_two_grants_the_later_one_stays_and_then_the_one_for_writing() {
        let write = grant(1, 1, 5, 7);
        let read = FileAccessGrant { mode: AccessGrantMode::Read, ..write.clone() };
        let moved = FileAccessGrant { min_map_version: MapVersion(2), ..read.clone() };
        for (first, second, stays) in
            [(&write, &read, &write), (&read, &write, &write), (&write, &moved, &moved)]
        {
            let mut g = GrantCache::new(8, 8);
            g.insert_grant(first);
            g.insert_grant(second);
            assert_eq!(
                g.find_grant(InodeId(1), SessionId(1)),
                Some((stays.version(), stays.volume))
            );
        }
    }

    #[test]
    fn a_gone_inode_leaves_no_grant_and_no_others_go() {
        let mut g = GrantCache::new(16, 8);
        for step in 0..500u64 {
            g.insert_grant(&grant(step * 7 % 11, step * 5 % 3, 1, 1));
            assert!(
                g.grant_keys_by_inode
                    .iter()
                    .all(|key| g.grant_versions_by_inode_session.peek(key).is_some())
            );
            assert_eq!(
                g.grant_keys_by_inode.len(),
                g.grant_versions_by_inode_session.len(),
                "step {step}"
            );
            if step % 13 == 0 {
                let (before, gone) = (g.grant_keys_by_inode.clone(), InodeId(step % 11));
                g.forget_inode(gone);
                assert!(g.grant_keys_by_inode.iter().all(|(inode, _)| *inode != gone));
                assert_eq!(
                    g.grant_versions_by_inode_session.len(),
                    before.iter().filter(|(i, _)| *i != gone).count()
                );
            }
        }
    }

    #[test]
    fn few_layouts_with_inline_data_stay_and_they_push_no_others_out() {
        let mut g = GrantCache::new(8, CACHED_FILE_LAYOUTS_MAX);
        let inodes = (0..4 * CACHED_INLINE_DATA_FILES_MAX as u64).map(InodeId);
        for inode in inodes.clone() {
            let layout =
                FileLayout { inline_data_bytes: inode.0 as u32 % 2, ..FileLayout::default() };
            g.insert_file_layout(inode, Arc::new(layout), MapVersion(1));
        }
        let kept = |odd| {
            inodes.clone().filter(|i| i.0 % 2 == odd && g.file_layouts.peek(i).is_some()).count()
        };
        assert_eq!(
            [0, 1].map(kept),
            [2 * CACHED_INLINE_DATA_FILES_MAX, CACHED_INLINE_DATA_FILES_MAX]
        );
    }

    #[test]
    fn only_the_newest_layout_stays() {
        let mut g = GrantCache::new(8, 8);
        let layout = |v, c| {
            Arc::new(FileLayout {
                version: LayoutVersion(v),
                content_id: ContentId(c),
                ..FileLayout::default()
            })
        };
        assert_eq!(
            g.compare_with_cached_layout(InodeId(1), LayoutVersion(3)),
            FileLayoutVersionComparison::Newer { lineage: None }
        );
        g.insert_file_layout(InodeId(1), layout(3, 30), MapVersion(1));
        g.insert_file_layout(InodeId(1), layout(2, 20), MapVersion(1));
        assert_eq!(g.file_layout(InodeId(1)).map(|v| v.content_id), Some(ContentId(30)));
        assert_eq!(
            g.compare_with_cached_layout(InodeId(1), LayoutVersion(2)),
            FileLayoutVersionComparison::Stale
        );
        assert_eq!(
            g.compare_with_cached_layout(InodeId(1), LayoutVersion(3)),
            FileLayoutVersionComparison::Same
        );
        assert!(matches!(
            g.compare_with_cached_layout(InodeId(1), LayoutVersion(4)),
            FileLayoutVersionComparison::Newer { .. }
        ));
    }

    #[test]
    fn a_layout_to_be_presented_again_is_not_served_and_its_lineage_is_known() {
        let mut g = GrantCache::new(8, 8);
        let layout = |v, l| {
            Arc::new(FileLayout {
                version: LayoutVersion(v),
                object_lineage: Lineage(l),
                ..FileLayout::default()
            })
        };
        g.insert_file_layout(InodeId(1), layout(3, 9), MapVersion(4));
        g.invalidate_layouts_before(MapVersion(5));
        assert!(g.file_layout(InodeId(1)).is_none());
        let newer =
            FileLayoutVersionComparison::Newer { lineage: Some((Lineage(9), MapVersion(4))) };
        assert_eq!(
            g.compare_with_cached_layout(InodeId(1), LayoutVersion(3)),
            newer,
            "also the same version"
        );
        assert_eq!(g.compare_with_cached_layout(InodeId(1), LayoutVersion(4)), newer);
        assert_eq!(
            g.compare_with_cached_layout(InodeId(1), LayoutVersion(2)),
            FileLayoutVersionComparison::Stale
        );
        g.insert_file_layout(InodeId(1), layout(3, 9), MapVersion(5));
        assert!(g.file_layout(InodeId(1)).is_some());
        assert_eq!(
            g.compare_with_cached_layout(InodeId(1), LayoutVersion(3)),
            FileLayoutVersionComparison::Same
        );
    }
}
