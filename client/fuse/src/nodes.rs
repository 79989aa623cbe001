//! FUSE node ids ("nodes"): the numbers by which the kernel refers to directories and files
//! (docs/change/PROTOCOL.md, R134).
//!
//! The kernel has one name for each node of a directory. If a look-up finds the node in another
//! parent, the kernel moves it there, but only if no rename runs; otherwise the call fails with
//! ESTALE. So a directory that another client has moved gets an additional node. Programs see the
//! same inode number, and files that are open below the old node stay valid.
//!
//! The kernel has one page cache for each node id. So a file whose S3 object was replaced gets an
//! additional node id, too. That id is computed from the file's lineage (its count of objects), and
//! needs no record.

use crate::notes::{MountRecord, Node, Notes};
use ebb_client::{Attr, DelegatedAttrs, FileKind, InodeId, Note};
use ebb_dataplane_protocol::Lineage;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The tracked directories are hashed into 2^11 = 2,048 groups. Each group is saved as one record
/// in the journal.
const NODE_GROUP_BITS: u32 = 11;
/// Maximum number of FUSE node ids in one hash group. When it is reached, the oldest directory that
/// has no additional node id is no longer tracked.
const NODES_PER_GROUP_MAX: usize = 50;
/// Maximum number of FUSE node ids for one inode. When it is reached, the inode's oldest node id is
/// reused.
const NODES_PER_INODE_MAX: usize = 32;

#[derive(Debug, Default)]
struct NodeGroup {
    /// The FUSE nodes of the directories in this hash group, oldest first.
    nodes: Vec<Node>,
    note: Option<Note>,
}

/// Tracks the FUSE node ids of the directories that the kernel knows, with each node's parent.
#[derive(Debug, Default)]
pub(crate) struct Nodes {
    node_groups: Mutex<HashMap<u64, NodeGroup>>,
    notes: Notes,
}

/// All FUSE node ids that an inode can have. The first is the inode's own number.
fn possible_node_ids(inode: InodeId) -> impl Iterator<Item = u64> {
    [inode.number()].into_iter().chain(inode.other_st_inos()).take(NODES_PER_INODE_MAX)
}

/// The FUSE node id of an inode that is not a directory. The id changes each time the file's S3
/// object is replaced, so that the kernel doesn't mix their pages.
pub(crate) fn file_node(a: &Attr) -> u64 {
    let replaced = a.lineage.0.saturating_sub(1) as usize;
    possible_node_ids(a.inode).nth(replaced % NODES_PER_INODE_MAX).unwrap_or(a.inode.number())
}

/// The FUSE node ids that a file has had, one for each of its S3 objects up to `lineage`. For
/// `None`: all node ids that the file can have.
pub(crate) fn file_nodes(inode: InodeId, lineage: Option<Lineage>) -> impl Iterator<Item = u64> {
    possible_node_ids(inode)
        .take(lineage.map_or(NODES_PER_INODE_MAX, |lineage| lineage.0.max(1) as usize))
}

/// The hash group in which a directory's nodes are tracked. The hash isn't random, because the
/// mount's next server process must compute the same group.
fn node_group_of(inode: InodeId) -> u64 {
    inode.number().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - NODE_GROUP_BITS)
}

impl NodeGroup {
    fn of(&self, inode: InodeId) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(move |node| node.inode == inode)
    }

    fn take_oldest(&mut self, is_wanted: impl Fn(&Self, &Node) -> bool) -> Option<Node> {
        let at = self.nodes.iter().position(|node| is_wanted(self, node))?;
        Some(self.nodes.remove(at))
    }

    fn save(&mut self, notes: &Notes) {
        notes.write(&mut self.note, || MountRecord::Nodes(self.nodes.clone()));
        self.note.take_if(|_| self.nodes.is_empty());
    }
}

impl Nodes {
    pub(crate) fn new(notes: Notes) -> Self {
        Self { node_groups: Mutex::default(), notes }
    }

    fn all(&self) -> MutexGuard<'_, HashMap<u64, NodeGroup>> {
        self.node_groups.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Restores one hash group of directory nodes from the journal of the mount's previous server
    /// process.
    pub(crate) fn inherit(&self, nodes: &[Node], note: Note) {
        let nodes: Vec<_> = nodes.iter().map(|node| Node { lookups: 1, ..*node }).collect();
        if let Some(group) = nodes.first().map(|node| node_group_of(node.inode)) {
            self.all().insert(group, NodeGroup { nodes, note: Some(note) });
        }
    }

    /// Counts a look-up of the directory `inode` in the directory with the node id `parent`, and
    /// returns the node id for the reply. If the kernel knows the directory only under another
    /// parent, a new node id is used.
    pub(crate) fn look_up(&self, inode: InodeId, parent: u64) -> u64 {
        let mut all = self.all();
        let group = all.entry(node_group_of(inode)).or_default();
        if let Some(node) = group.nodes.iter_mut().find(|n| (n.inode, n.parent) == (inode, parent))
        {
            node.lookups += 1;
            return node.number;
        }
        if group.nodes.len() >= NODES_PER_GROUP_MAX {
            let is_usual = |node: &Node| node.number == node.inode.number();
            group.take_oldest(|all, node| node.inode != inode && all.of(node.inode).all(is_usual));
        }
        let free = possible_node_ids(inode)
            .find(|number| group.of(inode).all(|node| node.number != *number));
        let oldest = group.take_oldest(|_, node| free.is_none() && node.inode == inode);
        let (number, lookups) =
            oldest.map_or((free.unwrap_or(inode.number()), 0), |old| (old.number, old.lookups));
        group.nodes.push(Node { inode, number, parent, lookups: lookups + 1, ..Node::default() });
        group.save(&self.notes);
        number
    }

    /// Records that a rename has moved the directory `inode` from the parent with the FUSE node id
    /// `from` to the parent `to`.
    pub(crate) fn record_rename(&self, inode: InodeId, from: u64, to: u64) {
        let mut all = self.all();
        let Some(group) = all.get_mut(&node_group_of(inode)) else { return };
        for node in group.nodes.iter_mut().filter(|node| node.inode == inode) {
            node.parent = match node.parent {
                parent if parent == from => to,
                parent if parent == to => 0,
                parent => parent,
            };
        }
        group.save(&self.notes);
    }

    /// Handles a FORGET: subtracts `lookups` from the look-up count of the FUSE node id `number`.
    /// Returns whether the kernel now has no node of that inode left.
    pub(crate) fn forget(&self, number: u64, lookups: u64) -> bool {
        let (mut all, inode) = (self.all(), InodeId::from_st_ino(number));
        let Some(group) = all.get_mut(&node_group_of(inode)) else { return true };
        if let Some(node) = group.nodes.iter_mut().find(|node| node.number == number) {
            node.lookups = node.lookups.saturating_sub(lookups);
            group.nodes.retain(|node| node.lookups > 0);
            group.save(&self.notes);
        }
        group.of(inode).next().is_none()
    }

    /// The FUSE node ids under which the kernel may know an inode, the newest last.
    pub(crate) fn of(&self, inode: InodeId) -> Vec<u64> {
        let all = self.all();
        let nodes = all.get(&node_group_of(inode)).into_iter().flat_map(|group| group.of(inode));
        let numbers: Vec<_> = nodes.map(|node| node.number).collect();
        if numbers.is_empty() { vec![inode.number()] } else { numbers }
    }

    /// The parent of a directory, if the kernel knows the directory under exactly one parent.
    pub(crate) fn parent(&self, inode: InodeId) -> Option<InodeId> {
        let all = self.all();
        let mut parents = all.get(&node_group_of(inode))?.of(inode).map(|node| node.parent);
        let only = parents.next().filter(|parent| *parent != 0 && parents.next().is_none());
        only.map(InodeId::from_st_ino)
    }

    /// Records the attributes that the kernel gets of a directory.
    pub(crate) fn record(&self, a: &Attr) {
        let (mut all, mut is_due) = (self.all(), a.nlink == 0);
        let Some(group) = all.get_mut(&node_group_of(a.inode)) else { return };
        // Moves the directory to the end of its hash group, so that a directory in use is the last
        // to be evicted.
        group.nodes.sort_by_key(|node| node.inode == a.inode);
        for node in group.nodes.iter_mut().filter(|node| node.inode == a.inode) {
            // Only a change of mode, owner or volume is journaled at once. The times change with
            // each new entry, which is not worth a journal write.
            let DelegatedAttrs { mode, uid, gid, .. } = node.last;
            is_due |= (mode, uid, gid, node.volume) != (a.mode, a.uid, a.gid, a.volume);
            (node.last, node.volume) = (a.into(), a.volume);
        }
        if is_due {
            group.save(&self.notes);
        }
    }

    /// The last known attributes of a directory, for answering the kernel after the directory was
    /// removed. `None` if the mount no longer tracks the directory.
    pub(crate) fn removed_dir_attr(&self, inode: InodeId) -> Option<Attr> {
        let Node { last, volume, .. } = *self.all().get(&node_group_of(inode))?.of(inode).next()?;
        let DelegatedAttrs { mode, uid, gid, atime, mtime, ctime } = last;
        Some(Attr {
            mode,
            uid,
            gid,
            atime,
            mtime,
            ctime,
            volume,
            ..Attr::blank(inode, FileKind::Directory)
        })
    }

    /// Whether the kernel knows a directory under several FUSE node ids. Then a change through one
    /// node id doesn't update the kernel's cache for the others.
    pub(crate) fn has_several_nodes(&self, inode: InodeId) -> bool {
        self.all().get(&node_group_of(inode)).is_some_and(|group| group.of(inode).count() > 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::Incarnation;

    #[test]
    fn a_removed_directory_is_known_until_the_kernel_drops_it() {
        let (nodes, inode) = (Nodes::default(), InodeId::new(7, Incarnation(1), 8));
        let dir = Attr { mode: 0o700, nlink: 2, ..Attr::blank(inode, FileKind::Directory) };
        assert_eq!(nodes.removed_dir_attr(inode), None, "never seen");
        let node = nodes.look_up(inode, 10);
        nodes.record(&dir);
        assert_eq!(nodes.removed_dir_attr(inode), Some(Attr { nlink: 0, ..dir }));
        assert!(nodes.forget(node, 1) && nodes.removed_dir_attr(inode).is_none());
    }

    #[test]
    fn a_node_has_one_parent_until_the_kernel_moves_or_forgets_it() {
        for incarnation in [1, 2, 1_000, 20_000] {
            let (nodes, dir) =
                (Nodes::default(), InodeId::new(7, Incarnation(incarnation), 12_345));
            assert_eq!([nodes.look_up(dir, 10), nodes.look_up(dir, 10)], [dir.number(); 2]);
            nodes.record_rename(dir, 10, 20);
            assert_eq!(nodes.look_up(dir, 20), dir.number(), "this mount has moved it");
            assert_eq!(nodes.parent(dir), Some(InodeId::from_st_ino(20)));
            let other = nodes.look_up(dir, 30);
            assert_eq!(nodes.parent(dir), None, "another client has moved it");
            assert!(
                other != dir.number()
                    && InodeId::from_st_ino(other) == dir
                    && nodes.has_several_nodes(dir)
            );
            assert!(!nodes.forget(dir.number(), 2) && nodes.has_several_nodes(dir));
            assert!(!nodes.forget(dir.number(), 1) && nodes.of(dir) == [other]);
            (100..200).for_each(|parent| {
                assert_eq!(InodeId::from_st_ino(nodes.look_up(dir, parent)), dir)
            });
            assert!(nodes.of(dir).len() <= NODES_PER_INODE_MAX);
        }
    }
}
