//! The grants and layouts that a core remembers (PROTOCOL §2, §4, §9).
//!
//! A grant's MAC is checked once, when the client presents it. Later requests name the grant by
//! (inode, session). Only the newest layout of an inode is kept. A request under an older layout is
//! refused; a request under a newer one must present it first. Both tables are bounded and forget
//! the entries unused for longest (I9). That costs a `NeedGrant`, never correctness: minimum
//! generations and truncates are in the store. `admit` decides whether a request may pass.

use super::lru::Lru;
use ebb_dataplane_protocol::{
    FileLayout, Grant, GrantTag, InodeId, LayoutVersion, Lineage, MapVersion, SessionId,
};
use ebb_store::BaseLayout;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of presented grants that a core remembers by default.
pub(crate) const GRANTS_MAX: usize = 65_536;
/// Maximum number of file layouts that a core remembers by default. Each holds an S3 key of up to 1
/// KiB.
pub(crate) const LAYOUTS_MAX: usize = 32_768;

/// Maximum number of remembered file layouts that carry inline data, which takes up to 128 KiB
/// each.
const INLINE_LAYOUTS_MAX: usize = 512;

/// How the version of a file layout that a client presents compares with the version that the core
/// has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LayoutFreshness {
    /// The presented file layout is outdated: the core has a newer one.
    Stale,
    /// The core already has the presented file layout.
    Same,
    /// The presented file layout must be installed. If it replaces a layout, `lineage` has that
    /// layout's lineage, which changes when another writer replaces the S3 object, and the cluster
    /// map version at which that layout was installed. The lineage says nothing about placement
    /// groups that this core took over later.
    Newer { lineage: Option<(Lineage, MapVersion)> },
}

/// Returns the part of a file layout that the store needs: the content id and the valid length of
/// the S3 object.
pub(crate) fn base_layout_of(layout: &FileLayout) -> BaseLayout {
    BaseLayout { content: layout.content, valid_bytes: layout.valid_bytes() }
}

/// A layout, and the cluster map version at which it was installed.
struct InstalledLayout {
    layout: Arc<FileLayout>,
    installed_map_version: MapVersion,
}

pub(crate) struct Grants {
    presented_grants: Lru<(InodeId, SessionId), GrantTag>,
    /// The keys of `presented_grants` in sorted order, to find all grants of an inode.
    grant_keys_by_inode: BTreeSet<(InodeId, SessionId)>,
    layouts: Lru<InodeId, InstalledLayout>,
    /// The inodes whose layouts carry inline data, to limit their number.
    inodes_with_inline_data: Lru<InodeId, ()>,
    /// File layouts that were installed under an older cluster map version than this must be
    /// presented again before they are used.
    min_layout_map_version: MapVersion,
}

impl Grants {
    pub(crate) fn new(grants_max: usize, layouts_max: usize) -> Self {
        let (held, layouts) = (Lru::new(grants_max), Lru::new(layouts_max));
        let with_inline_data = Lru::new(INLINE_LAYOUTS_MAX);
        Self {
            presented_grants: held,
            grant_keys_by_inode: BTreeSet::new(),
            layouts,
            inodes_with_inline_data: with_inline_data,
            min_layout_map_version: MapVersion(0),
        }
    }

    pub(crate) fn layout(&mut self, inode: InodeId) -> Option<Arc<FileLayout>> {
        let served_from = self.min_layout_map_version;
        self.layouts
            .get(&inode)
            .filter(|v| v.installed_map_version >= served_from)
            .map(|v| Arc::clone(&v.layout))
    }

    pub(crate) fn layout_freshness(
        &self,
        inode: InodeId,
        version: LayoutVersion,
    ) -> LayoutFreshness {
        match self.layouts.peek(&inode) {
            Some(known) if known.layout.version > version => LayoutFreshness::Stale,
            Some(known)
                if known.layout.version == version
                    && known.installed_map_version >= self.min_layout_map_version =>
            {
                LayoutFreshness::Same
            }
            Some(known) => LayoutFreshness::Newer {
                lineage: Some((known.layout.lineage, known.installed_map_version)),
            },
            None => LayoutFreshness::Newer { lineage: None },
        }
    }

    /// Installs a file layout under cluster map version `at`, unless a newer layout of the inode is
    /// installed.
    pub(crate) fn install_layout(
        &mut self,
        inode: InodeId,
        layout: Arc<FileLayout>,
        at: MapVersion,
    ) {
        if self.layouts.peek(&inode).is_none_or(|known| known.layout.version <= layout.version) {
            if layout.inline_bytes == 0 {
                self.inodes_with_inline_data.remove(&inode);
            } else if let Some(oldest) = self.inodes_with_inline_data.insert(inode, ()) {
                self.layouts.remove(&oldest);
            }
            self.layouts.insert(inode, InstalledLayout { layout, installed_map_version: at });
        }
    }

    /// Remembers a grant. An older grant never replaces a newer one.
    pub(crate) fn install_grant(&mut self, grant: &Grant) {
        let new = grant.tag();
        let key = (grant.inode, grant.session);
        if let Some(old) = self.presented_grants.peek(&key)
            && *old > new
        {
            return;
        }
        self.grant_keys_by_inode.insert(key);
        if let Some(gone) = self.presented_grants.insert(key, new) {
            self.grant_keys_by_inode.remove(&gone);
        }
    }

    pub(crate) fn grant(&mut self, inode: InodeId, session: SessionId) -> Option<GrantTag> {
        self.presented_grants.get(&(inode, session)).copied()
    }

    /// Forgets the grants and the file layout of a deleted inode. Takes time proportional to the
    /// number of the inode's grants.
    pub(crate) fn forget_inode(&mut self, inode: InodeId) {
        let all = (inode, SessionId(0))..=(inode, SessionId(u64::MAX));
        let keys: Vec<_> = self.grant_keys_by_inode.range(all).copied().collect();
        for key in keys {
            self.grant_keys_by_inode.remove(&key);
            self.presented_grants.remove(&key);
        }
        self.layouts.remove(&inode);
    }

    /// Requires every file layout that was installed before cluster map version `at` to be
    /// presented again. The old layouts stay in the table, so that their lineage can be compared
    /// with the next layout's.
    pub(crate) fn invalidate_layouts_before(&mut self, at: MapVersion) {
        self.min_layout_map_version = at;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::{ClusterId, ContentId, Generation, GrantMode};

    fn grant(inode: u64, session: u64, layout: u64, generation: u64) -> Grant {
        Grant {
            cluster: ClusterId(1),
            inode: InodeId(inode),
            mode: GrantMode::Write,
            generation: Generation(generation),
            session: SessionId(session),
            layout: FileLayout { version: LayoutVersion(layout), ..FileLayout::default() },
            min_map_version: MapVersion(1),
            alloc_limit: 100,
        }
    }

    #[test]
    fn a_delayed_older_grant_never_replaces_a_newer_one() {
        let mut g = Grants::new(8, 8);
        g.install_grant(&grant(1, 1, 5, 7));
        g.install_grant(&grant(1, 1, 4, 9));
        g.install_grant(&grant(1, 1, 5, 6));
        let held = g.grant(InodeId(1), SessionId(1)).expect("held");
        assert_eq!((held.layout, held.generation), (LayoutVersion(5), Generation(7)));
        assert!(g.grant(InodeId(1), SessionId(2)).is_none(), "grants are per session");
    }

    /// Else a read after a move takes the session's right to write away, or a read is refused for
    /// ever.
    #[test]
    fn of_two_grants_the_later_one_stays_and_then_the_one_for_writing() {
        let write = grant(1, 1, 5, 7);
        let read = Grant { mode: GrantMode::Read, ..write.clone() };
        let moved = Grant { min_map_version: MapVersion(2), ..read.clone() };
        for (first, second, stays) in
            [(&write, &read, &write), (&read, &write, &write), (&write, &moved, &moved)]
        {
            let mut g = Grants::new(8, 8);
            g.install_grant(first);
            g.install_grant(second);
            assert_eq!(g.grant(InodeId(1), SessionId(1)), Some(stays.tag()));
        }
    }

    #[test]
    fn a_gone_inode_leaves_no_grant_and_no_others_go() {
        let mut g = Grants::new(16, 8);
        for step in 0..500u64 {
            g.install_grant(&grant(step * 7 % 11, step * 5 % 3, 1, 1));
            assert!(g.grant_keys_by_inode.iter().all(|key| g.presented_grants.peek(key).is_some()));
            assert_eq!(g.grant_keys_by_inode.len(), g.presented_grants.len(), "step {step}");
            if step % 13 == 0 {
                let (before, gone) = (g.grant_keys_by_inode.clone(), InodeId(step % 11));
                g.forget_inode(gone);
                assert!(g.grant_keys_by_inode.iter().all(|(inode, _)| *inode != gone));
                assert_eq!(
                    g.presented_grants.len(),
                    before.iter().filter(|(i, _)| *i != gone).count()
                );
            }
        }
    }

    #[test]
    fn few_layouts_with_inline_data_stay_and_they_push_no_others_out() {
        let mut g = Grants::new(8, LAYOUTS_MAX);
        let inodes = (0..4 * INLINE_LAYOUTS_MAX as u64).map(InodeId);
        for inode in inodes.clone() {
            let layout = FileLayout { inline_bytes: inode.0 as u32 % 2, ..FileLayout::default() };
            g.install_layout(inode, Arc::new(layout), MapVersion(1));
        }
        let kept =
            |odd| inodes.clone().filter(|i| i.0 % 2 == odd && g.layouts.peek(i).is_some()).count();
        assert_eq!([0, 1].map(kept), [2 * INLINE_LAYOUTS_MAX, INLINE_LAYOUTS_MAX]);
    }

    #[test]
    fn only_the_newest_layout_stays() {
        let mut g = Grants::new(8, 8);
        let layout = |v, c| {
            Arc::new(FileLayout {
                version: LayoutVersion(v),
                content: ContentId(c),
                ..FileLayout::default()
            })
        };
        assert_eq!(
            g.layout_freshness(InodeId(1), LayoutVersion(3)),
            LayoutFreshness::Newer { lineage: None }
        );
        g.install_layout(InodeId(1), layout(3, 30), MapVersion(1));
        g.install_layout(InodeId(1), layout(2, 20), MapVersion(1));
        assert_eq!(g.layout(InodeId(1)).map(|v| v.content), Some(ContentId(30)));
        assert_eq!(g.layout_freshness(InodeId(1), LayoutVersion(2)), LayoutFreshness::Stale);
        assert_eq!(g.layout_freshness(InodeId(1), LayoutVersion(3)), LayoutFreshness::Same);
        assert!(matches!(
            g.layout_freshness(InodeId(1), LayoutVersion(4)),
            LayoutFreshness::Newer { .. }
        ));
    }

    #[test]
    fn a_layout_to_be_presented_again_is_not_served_and_its_lineage_is_known() {
        let mut g = Grants::new(8, 8);
        let layout = |v, l| {
            Arc::new(FileLayout {
                version: LayoutVersion(v),
                lineage: Lineage(l),
                ..FileLayout::default()
            })
        };
        g.install_layout(InodeId(1), layout(3, 9), MapVersion(4));
        g.invalidate_layouts_before(MapVersion(5));
        assert!(g.layout(InodeId(1)).is_none());
        let newer = LayoutFreshness::Newer { lineage: Some((Lineage(9), MapVersion(4))) };
        assert_eq!(
            g.layout_freshness(InodeId(1), LayoutVersion(3)),
            newer,
            "also the same version"
        );
        assert_eq!(g.layout_freshness(InodeId(1), LayoutVersion(4)), newer);
        assert_eq!(g.layout_freshness(InodeId(1), LayoutVersion(2)), LayoutFreshness::Stale);
        g.install_layout(InodeId(1), layout(3, 9), MapVersion(5));
        assert!(g.layout(InodeId(1)).is_some());
        assert_eq!(g.layout_freshness(InodeId(1), LayoutVersion(3)), LayoutFreshness::Same);
    }
}
