//! The changes that clients may not see yet, because another client may still use the old state
//! (docs/change/PROTOCOL.md, R53). Each is a pending *invalidation*, with an id that
//! replies wait for.
//!
//! Invalidations are indexed by inode, so a command or a read meets only those that concern its own
//! inodes (R172).

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use ebb_dataplane_protocol::hash::{HashMap, HashSet};
use ebb_dataplane_protocol::{InodeId, SessionId};
use std::collections::BTreeSet;
use std::time::Instant;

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
    /// The number of recalls that clients haven't confirmed yet, plus one while
    /// `kernel_cache_expires_at` is set. At zero the invalidation is complete.
    awaited_count: usize,
    /// If set, a client's kernel may cache the old metadata until this time.
    kernel_cache_expires_at: Option<Instant>,
    /// The session that sent the command, if that client is still waiting for the reply.
    requester: Option<SessionId>,
    /// The inodes that only `requester` has changed since this invalidation began. That client's
    /// kernel requested the changes, so what it caches of these inodes is current (R171).
    changed_only_by_requester: HashSet<InodeId>,
}

/// See the head of this file.
#[derive(Default)]
pub(super) struct PendingInvalidations {
    by_id: HashMap<u64, Invalidation>,
    by_changed_inode: InodeIndex,
    by_read_inode: InodeIndex,
    /// The invalidations that wait for a client's kernel, by the time at which that wait ends.
    by_deadline: BTreeSet<(Instant, u64)>,
    /// The invalidations that no command caused: reads wait with them for a grace period. All reads
    /// that wait until the same time share one.
    read_waits_by_deadline: HashMap<Instant, u64>,
    /// The ids of the invalidations that have completed since [`Self::take_completed`].
    completed: Vec<u64>,
    kernel_cache_wait_count: u64,
}

impl PendingInvalidations {
    pub(super) fn count(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn is_pending(&self, id: u64) -> bool {
        self.by_id.contains_key(&id)
    }

    /// How many changes and reads had to wait for a client's kernel.
    pub(super) fn kernel_cache_wait_count(&self) -> u64 {
        self.kernel_cache_wait_count
    }

    pub(super) fn take_completed(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.completed)
    }

    /// The earliest time at which a wait for a kernel ends.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.by_deadline.first().map(|(end, _)| *end)
    }

    /// Whether no client may see the present state of `inode` yet.
    pub(super) fn is_hidden(&self, inode: InodeId) -> bool {
        ids_of(&self.by_changed_inode, &[inode]).next().is_some()
    }

    /// The invalidations that hide the present state of any of `inodes`.
    pub(super) fn ids_hiding(&self, inodes: &[InodeId]) -> BTreeSet<u64> {
        ids_of(&self.by_changed_inode, inodes).collect()
    }

    /// Begins the invalidation `id`, which waits for `recall_count` recalls, and until `grace_end`.
    /// It must wait for at least one of the two.
    pub(super) fn begin(
        &mut self,
        id: u64,
        recall_count: usize,
        grace_end: Option<Instant>,
        requester: Option<SessionId>,
        accessed: AccessedInodes<'_>,
    ) {
        let own = accessed.written.iter().copied().filter(|_| requester.is_some());
        let invalidation = Invalidation {
            awaited_count: recall_count,
            requester,
            changed_only_by_requester: own.filter(|i| Some(*i) != accessed.left_out).collect(),
            ..Invalidation::default()
        };
        self.by_id.insert(id, invalidation);
        self.add_inodes(id, accessed);
        if let Some(end) = grace_end {
            self.delay_until(id, end);
        }
    }

    /// Makes a read wait until `end`. Returns the id to wait for, which is `unused_id` unless
    /// another read already waits until then.
    pub(super) fn delay_read_until(
        &mut self,
        unused_id: u64,
        end: Instant,
        accessed: AccessedInodes<'_>,
    ) -> u64 {
        let id = *self.read_waits_by_deadline.entry(end).or_insert(unused_id);
        if id == unused_id {
            self.begin(id, 0, Some(end), None, accessed);
        } else {
            self.kernel_cache_wait_count += 1;
            self.add_inodes(id, accessed);
        }
        id
    }

    /// Returns the earlier invalidations that a command or a query has to wait for, and adds its
    /// inodes to them. These are the invalidations that hide an inode which it has read or changed,
    /// and those that delay a reply which shows an inode that it has changed.
    pub(super) fn join_earlier(
        &mut self,
        requester: Option<SessionId>,
        accessed: AccessedInodes<'_>,
    ) -> Vec<u64> {
        if self.by_id.is_empty() {
            return Vec::new();
        }
        let AccessedInodes { read, written, .. } = accessed;
        let mut ids = self.ids_hiding(written);
        for id in &ids {
            if let Some(earlier) = self.by_id.get_mut(id).filter(|e| e.requester != requester) {
                written
                    .iter()
                    .for_each(|inode| _ = earlier.changed_only_by_requester.remove(inode));
            }
        }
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

    /// Whether `session` caused the invalidation, and no other client has changed `inode` since.
    pub(super) fn is_own_change(&self, id: u64, session: SessionId, inode: InodeId) -> bool {
        self.by_id.get(&id).is_some_and(|invalidation| {
            invalidation.requester == Some(session)
                && invalidation.changed_only_by_requester.contains(&inode)
        })
    }

    /// Keeps an invalidation pending until `end` at least, because a client's kernel may use the
    /// old metadata until then.
    pub(super) fn delay_until(&mut self, id: u64, end: Instant) {
        let Some(invalidation) = self.by_id.get_mut(&id) else { return };
        match invalidation.kernel_cache_expires_at {
            Some(earlier) if end <= earlier => return,
            Some(earlier) => _ = self.by_deadline.remove(&(earlier, id)),
            None => {
                invalidation.awaited_count += 1;
                self.kernel_cache_wait_count += 1;
            }
        }
        invalidation.kernel_cache_expires_at = Some(end);
        self.by_deadline.insert((end, id));
    }

    /// Ends the waits for kernels whose time has passed by `now`.
    pub(super) fn expire(&mut self, now: Instant) {
        while let Some(&(end, id)) = self.by_deadline.first().filter(|(end, _)| *end <= now) {
            self.by_deadline.pop_first();
            self.read_waits_by_deadline.remove(&end);
            self.by_id.entry(id).and_modify(|ended| ended.kernel_cache_expires_at = None);
            self.count_down(id);
        }
    }

    /// Notes that one of the events has happened for which the invalidation waits.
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
