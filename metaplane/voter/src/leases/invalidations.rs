//! The changes that clients may not see yet, because another client may still use the old state
//! (docs/change/PROTOCOL.md, R53). Each is a pending *invalidation*, with an id that
//! replies wait for.
//!
//! Invalidations are indexed by inode, so a command or a read meets only those that concern its own
//! inodes (R172).

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use ebb_dataplane_protocol::InodeId;
use ebb_dataplane_protocol::hash::HashMap;
use std::collections::BTreeSet;

/// Pairs of an inode and the id of an invalidation.
type InodeIndex = BTreeSet<(InodeId, u64)>;

/// Returns the ids that `index` has for any of `inodes`.
fn ids_of(index: &InodeIndex, inodes: &[InodeId]) -> impl Iterator<Item = u64> {
    inodes.iter().flat_map(move |inode| index.range((*inode, 0)..=(*inode, u64::MAX))).map(|e| e.1)
}

/// The inodes that a command or a query has read and changed.
#[derive(Clone, Copy)]
pub(super) struct AccessedInodes<'a> {
    pub(super) read: &'a [InodeId],
    pub(super) written: &'a [InodeId],
    /// An inode that doesn't count, although it may be in the two lists.
    pub(super) left_out: Option<InodeId>,
}

#[derive(Default)]
struct Invalidation {
    /// The inodes whose new state no client may see until this invalidation completes. At first
    /// these are the inodes that its command changed. A later command that has to wait for this
    /// invalidation adds its changed inodes, too.
    changed_inodes: Vec<InodeId>,
    /// The inodes that were read for the replies which wait for this invalidation. A later command
    /// that changes one of them waits, too. Otherwise its reply could overtake a reply that shows
    /// the inode's older state.
    read_inodes: Vec<InodeId>,
    /// The number of recalls that clients haven't confirmed yet. At zero the invalidation is
    /// complete.
    awaited_count: usize,
}

/// See the head of this file.
#[derive(Default)]
pub(super) struct PendingInvalidations {
    by_id: HashMap<u64, Invalidation>,
    by_changed_inode: InodeIndex,
    by_read_inode: InodeIndex,
    /// The ids of the invalidations that have completed since [`Self::take_completed`].
    completed: Vec<u64>,
}

impl PendingInvalidations {
    pub(super) fn count(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn is_pending(&self, id: u64) -> bool {
        self.by_id.contains_key(&id)
    }

    pub(super) fn take_completed(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.completed)
    }

    /// Whether no client may see the present state of `inode` yet.
    pub(super) fn is_hidden(&self, inode: InodeId) -> bool {
        ids_of(&self.by_changed_inode, &[inode]).next().is_some()
    }

    /// The invalidations that hide the present state of any of `inodes`.
    pub(super) fn ids_hiding(&self, inodes: &[InodeId]) -> BTreeSet<u64> {
        ids_of(&self.by_changed_inode, inodes).collect()
    }

    /// Begins the invalidation `id`, which waits for `recall_count` recalls: at least one.
    pub(super) fn begin(&mut self, id: u64, recall_count: usize, accessed: AccessedInodes<'_>) {
        let invalidation = Invalidation { awaited_count: recall_count, ..Invalidation::default() };
        self.by_id.insert(id, invalidation);
        self.add_inodes(id, accessed);
    }

    /// Returns the earlier invalidations that a command or a query has to wait for, and adds its
    /// inodes to them. These are the invalidations that hide an inode which it has read or changed,
    /// and those that delay a reply which shows an inode that it has changed.
    pub(super) fn join_earlier(&mut self, accessed: AccessedInodes<'_>) -> Vec<u64> {
        if self.by_id.is_empty() {
            return Vec::new();
        }
        let AccessedInodes { read, written, .. } = accessed;
        let mut ids = self.ids_hiding(written);
        ids.extend(ids_of(&self.by_changed_inode, read));
        ids.extend(ids_of(&self.by_read_inode, written));
        ids.iter().for_each(|id| self.add_inodes(*id, accessed));
        ids.into_iter().collect()
    }

    fn add_inodes(&mut self, id: u64, accessed: AccessedInodes<'_>) {
        let Some(invalidation) = self.by_id.get_mut(&id) else { return };
        for (inodes, index, list) in [
            (accessed.written, &mut self.by_changed_inode, &mut invalidation.changed_inodes),
            (accessed.read, &mut self.by_read_inode, &mut invalidation.read_inodes),
        ] {
            let counted = inodes.iter().copied().filter(|inode| Some(*inode) != accessed.left_out);
            list.extend(counted.filter(|inode| index.insert((*inode, id))));
        }
    }

    /// Forgets that waiting replies have read `inode`.
    pub(super) fn forget_reads_of(&mut self, inode: InodeId) {
        for id in Vec::from_iter(ids_of(&self.by_read_inode, &[inode])) {
            self.by_read_inode.remove(&(inode, id));
        }
    }

    /// Notes that one of the recalls has ended for which the invalidation waits.
    pub(super) fn count_down(&mut self, id: u64) {
        let Some(invalidation) = self.by_id.get_mut(&id) else { return };
        invalidation.awaited_count -= 1;
        if invalidation.awaited_count > 0 {
            return;
        }
        for inode in &invalidation.changed_inodes {
            self.by_changed_inode.remove(&(*inode, id));
        }
        for inode in &invalidation.read_inodes {
            self.by_read_inode.remove(&(*inode, id));
        }
        self.by_id.remove(&id);
        self.completed.push(id);
    }
}
