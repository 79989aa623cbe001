//! Assigns FUSE node ids: the numbers by which the kernel refers to directories and files. One
//! inode can have several node ids, for two reasons (docs/change/PROTOCOL.md, R134).
//!
//! 1. A directory gets a new node id when another client has moved it. The kernel allows each
//!    directory node id only one parent. With the old id, the kernel would have to move its dentry,
//!    which fails with ESTALE while a rename runs. Programs still see the same inode number, and
//!    files that are open below the old id stay valid.
//! 2. A file gets a new node id when another writer has replaced its S3 object, because the kernel
//!    has one page cache for each node id. `file_nodes.rs` chooses among a file's nodes, and
//!    begins with the one of [`home_node_id`].

use crate::view::notes::{FuseDirNode, MountJournalRecord, MountJournalWriter};
use ebb_client::{Attr, DelegatedInodeAttrs, FileKind, InodeId, TakeoverNote};
use ebb_dataplane_protocol::Lineage;
use ebb_rpc::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The kernel's node id for the directory at the mount point (`FUSE_ROOT_ID`).
pub(crate) const ROOT_NODE_ID: u64 = 1;
/// The table of the directories' FUSE node ids has 2^11 = 2,048 hash buckets. Each hash bucket is
/// saved as one record in the mount's journal.
const HASH_BUCKET_BITS: u32 = 11;
/// Number of entries at which a hash bucket of [`FuseNodeTable`] is full. That table tracks the
/// FUSE node ids of directories.
///
/// A full bucket evicts its least recently used ordinary directory, whose node id is simply its
/// inode number. Directories that were given other node ids stay, even if the bucket then exceeds
/// this number.
const NODES_PER_HASH_BUCKET_MAX: usize = 50;
/// Maximum number of FUSE node ids for one inode. When it is reached, the inode's oldest node id is
/// reused.
const FUSE_NODE_IDS_PER_INODE_MAX: usize = 32;

#[derive(Debug, Default)]
struct DirNodeHashBucket {
    /// The FUSE nodes of the directories whose inode numbers hash to this bucket, least recently
    /// used first.
    fuse_nodes: Vec<FuseDirNode>,
    takeover_note: Option<TakeoverNote>,
}

/// Tracks the FUSE node ids of the directories that the kernel knows, with each node's parent.
#[derive(Debug)]
pub(crate) struct FuseNodeTable {
    /// The inode of [`ROOT_NODE_ID`]. If it is a subdirectory, it also has an entry in its bucket.
    root_inode: AtomicU64,
    hash_buckets_by_index: Mutex<HashMap<u64, DirNodeHashBucket>>,
    mount_journal: MountJournalWriter,
}

/// Returns all FUSE node ids that an inode can have: first its inode number, then aliases of that
/// number. An alias makes the kernel treat the inode as a new one. So a directory that another
/// client has moved can get a new parent, and a file whose S3 object was replaced gets an empty
/// page cache.
pub(crate) fn possible_fuse_node_ids(inode: InodeId) -> impl Iterator<Item = u64> {
    [inode.to_st_ino()]
        .into_iter()
        .chain(inode.noncanonical_st_ino_encodings())
        .take(FUSE_NODE_IDS_PER_INODE_MAX)
}

/// Returns a file's *home node*: the one that it has unless `file_nodes.rs` has chosen another.
///
/// It changes with each lineage, so that the kernel doesn't mix the pages of two objects. It needs
/// no record in the journal, so each release that may take the mount over must compute the same.
pub(crate) fn home_node_id(inode: InodeId, lineage: Lineage) -> u64 {
    let replaced = lineage.0.saturating_sub(1) as usize;
    possible_fuse_node_ids(inode)
        .nth(replaced % FUSE_NODE_IDS_PER_INODE_MAX)
        .unwrap_or(inode.to_st_ino())
}

/// Returns the index of the hash bucket that holds a directory's FUSE node ids. The hash has no
/// random seed, because the mount's next server process restores the buckets after a crash, and
/// must compute the same index.
fn hash_bucket_index(inode: InodeId) -> u64 {
    inode.to_st_ino().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - HASH_BUCKET_BITS)
}

impl DirNodeHashBucket {
    fn nodes_of_inode(&self, inode: InodeId) -> impl Iterator<Item = &FuseDirNode> {
        self.fuse_nodes.iter().filter(move |node| node.inode == inode)
    }

    fn remove_oldest_matching(
        &mut self,
        is_wanted: impl Fn(&Self, &FuseDirNode) -> bool,
    ) -> Option<FuseDirNode> {
        let at = self.fuse_nodes.iter().position(|node| is_wanted(self, node))?;
        Some(self.fuse_nodes.remove(at))
    }

    fn write_to_mount_journal(&mut self, mount_journal: &MountJournalWriter) {
        mount_journal.write_record(&mut self.takeover_note, || {
            MountJournalRecord::DirNodes(self.fuse_nodes.clone())
        });
        self.takeover_note.take_if(|_| self.fuse_nodes.is_empty());
    }
}

impl FuseNodeTable {
    pub(crate) fn new(mount_journal: MountJournalWriter) -> Self {
        Self {
            hash_buckets_by_index: Mutex::default(),
            mount_journal,
            root_inode: InodeId::ROOT.0.into(),
        }
    }

    /// The inode of a node that may be the mount's root. Each other node id encodes its inode.
    pub(crate) fn inode_of(&self, node_id: u64) -> InodeId {
        match node_id {
            ROOT_NODE_ID => InodeId(self.root_inode.load(Relaxed)),
            _ => InodeId::from_st_ino(node_id),
        }
    }

    /// Makes `new` the mount's root. Returns `false` if `old` isn't the root any more.
    pub(crate) fn try_replace_root(&self, old: InodeId, new: &Attr) -> bool {
        let mut all = self.hash_buckets_by_index.lock();
        if self.root_inode.compare_exchange(old.0, new.inode.0, Relaxed, Relaxed).is_err() {
            return false;
        }
        // In this order the journal never has two roots. Without one, the path is looked up.
        if let Some(bucket) = all.get_mut(&hash_bucket_index(old)) {
            bucket.fuse_nodes.retain(|node| !node.is_root());
            bucket.write_to_mount_journal(&self.mount_journal);
        }
        let bucket = all.entry(hash_bucket_index(new.inode)).or_default();
        bucket.fuse_nodes.push(FuseDirNode {
            inode: new.inode,
            node_id: ROOT_NODE_ID,
            parent_node_id: 0,
            lookup_count: 1,
            last_known_attrs: new.into(),
            volume: new.volume,
        });
        bucket.write_to_mount_journal(&self.mount_journal);
        true
    }

    /// Restores a part of this table after the mount's server process was replaced. `nodes` has the
    /// directories of one hash bucket, which the previous process saved in the mount's
    /// crash-recovery journal.
    pub(crate) fn restore_bucket_from_journal(&self, nodes: &[FuseDirNode], note: TakeoverNote) {
        let nodes: Vec<_> =
            nodes.iter().map(|node| FuseDirNode { lookup_count: 1, ..*node }).collect();
        if let Some(root) = nodes.iter().find(|node| node.is_root()) {
            self.root_inode.store(root.inode.0, Relaxed);
        }
        if let Some(bucket_index) = nodes.first().map(|node| hash_bucket_index(node.inode)) {
            self.hash_buckets_by_index.lock().insert(
                bucket_index,
                DirNodeHashBucket { fuse_nodes: nodes, takeover_note: Some(note) },
            );
        }
    }

    /// Counts a look-up of the directory `inode` in the parent `parent_node_id`, and returns the
    /// FUSE node id for the reply.
    ///
    /// If the kernel knows the directory only under another parent, returns a new node id, because
    /// the kernel allows each node id only one parent.
    pub(crate) fn node_id_for_lookup(&self, inode: InodeId, parent_node_id: u64) -> u64 {
        let mut all = self.hash_buckets_by_index.lock();
        let bucket = all.entry(hash_bucket_index(inode)).or_default();
        if let Some(node) = bucket
            .fuse_nodes
            .iter_mut()
            .find(|n| (n.inode, n.parent_node_id) == (inode, parent_node_id))
        {
            node.lookup_count += 1;
            return node.node_id;
        }
        if bucket.fuse_nodes.len() >= NODES_PER_HASH_BUCKET_MAX {
            let is_usual = |node: &FuseDirNode| node.node_id == node.inode.to_st_ino();
            bucket.remove_oldest_matching(|all, node| {
                node.inode != inode && all.nodes_of_inode(node.inode).all(is_usual)
            });
        }
        let free = possible_fuse_node_ids(inode)
            .find(|number| bucket.nodes_of_inode(inode).all(|node| node.node_id != *number));
        let oldest = bucket.remove_oldest_matching(|_, node| {
            free.is_none() && node.inode == inode && !node.is_root()
        });
        let (node_id, lookups) = oldest
            .map_or((free.unwrap_or(inode.to_st_ino()), 0), |old| (old.node_id, old.lookup_count));
        bucket.fuse_nodes.push(FuseDirNode {
            inode,
            node_id,
            parent_node_id,
            lookup_count: lookups + 1,
            ..FuseDirNode::default()
        });
        bucket.write_to_mount_journal(&self.mount_journal);
        node_id
    }

    /// Records that a rename has moved the directory `inode` from the parent with the FUSE node id
    /// `from` to the parent `to`.
    pub(crate) fn record_parent_change(&self, inode: InodeId, from: u64, to: u64) {
        let mut all = self.hash_buckets_by_index.lock();
        let Some(bucket) = all.get_mut(&hash_bucket_index(inode)) else { return };
        for node in bucket.fuse_nodes.iter_mut().filter(|node| node.inode == inode) {
            node.parent_node_id = match node.parent_node_id {
                parent if parent == from => to,
                parent if parent == to => 0,
                parent => parent,
            };
        }
        bucket.write_to_mount_journal(&self.mount_journal);
    }

    /// Handles a FORGET: subtracts `lookups` from the look-up count of the FUSE node id `node_id`.
    /// Returns whether this table now has no node of that inode left. That is always so for a file,
    /// because only directories are tracked.
    pub(crate) fn forget(&self, node_id: u64, lookups: u64) -> bool {
        let (mut all, inode) = (self.hash_buckets_by_index.lock(), InodeId::from_st_ino(node_id));
        let Some(bucket) = all.get_mut(&hash_bucket_index(inode)) else { return true };
        if let Some(node) = bucket.fuse_nodes.iter_mut().find(|node| node.node_id == node_id) {
            node.lookup_count = node.lookup_count.saturating_sub(lookups);
            bucket.fuse_nodes.retain(|node| node.lookup_count > 0 || node.is_root());
            bucket.write_to_mount_journal(&self.mount_journal);
        }
        bucket.nodes_of_inode(inode).next().is_none()
    }

    /// The FUSE node ids under which the kernel may know an inode, the newest last.
    pub(crate) fn node_ids_of(&self, inode: InodeId) -> Vec<u64> {
        let all = self.hash_buckets_by_index.lock();
        let nodes = all
            .get(&hash_bucket_index(inode))
            .into_iter()
            .flat_map(|bucket| bucket.nodes_of_inode(inode));
        let numbers: Vec<_> = nodes.map(|node| node.node_id).collect();
        if numbers.is_empty() { vec![inode.to_st_ino()] } else { numbers }
    }

    /// The parent of a directory, if the kernel knows the directory under exactly one parent.
    pub(crate) fn sole_parent_dir(&self, inode: InodeId) -> Option<InodeId> {
        let all = self.hash_buckets_by_index.lock();
        let mut parents = all
            .get(&hash_bucket_index(inode))?
            .nodes_of_inode(inode)
            .map(|node| node.parent_node_id);
        let only = parents.next().filter(|parent| *parent != 0 && parents.next().is_none());
        only.map(|parent| self.inode_of(parent))
    }

    /// Records the attributes of a directory that are being sent to the kernel, so that an `fstat`
    /// can still be answered after the directory is removed.
    pub(crate) fn record_dir_attr(&self, a: &Attr) {
        let (mut all, mut is_due) = (self.hash_buckets_by_index.lock(), a.nlink == 0);
        let Some(bucket) = all.get_mut(&hash_bucket_index(a.inode)) else { return };
        // Mark the directory as recently used, by moving it to the end of the list `fuse_nodes`.
        // When that list is full, entries are evicted from its front.
        bucket.fuse_nodes.sort_by_key(|node| node.inode == a.inode);
        for node in bucket.fuse_nodes.iter_mut().filter(|node| node.inode == a.inode) {
            // Only a change of mode, owner or volume is written to the journal at once, unless the
            // directory has been removed. A directory's timestamps change with each file created in
            // it, which is not worth a journal write.
            let DelegatedInodeAttrs { mode, uid, gid, .. } = node.last_known_attrs;
            is_due |= (mode, uid, gid, node.volume) != (a.mode, a.uid, a.gid, a.volume);
            (node.last_known_attrs, node.volume) = (a.into(), a.volume);
        }
        if is_due {
            bucket.write_to_mount_journal(&self.mount_journal);
        }
    }

    /// The last known attributes of a directory, for answering the kernel after the directory was
    /// removed. `None` if the mount no longer tracks the directory.
    pub(crate) fn removed_dir_attr(&self, inode: InodeId) -> Option<Attr> {
        let FuseDirNode { last_known_attrs, volume, .. } = *self
            .hash_buckets_by_index
            .lock()
            .get(&hash_bucket_index(inode))?
            .nodes_of_inode(inode)
            .next()?;
        let DelegatedInodeAttrs { mode, uid, gid, atime, mtime, ctime } = last_known_attrs;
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
    pub(crate) fn has_several_node_ids(&self, inode: InodeId) -> bool {
        self.hash_buckets_by_index
            .lock()
            .get(&hash_bucket_index(inode))
            .is_some_and(|bucket| bucket.nodes_of_inode(inode).count() > 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::Incarnation;

    fn new_table() -> FuseNodeTable {
        FuseNodeTable::new(MountJournalWriter::default())
    }

    #[test]
    fn a_mounted_subdirectory_keeps_the_root_node_until_it_is_replaced() {
        let dir = |n| Attr::blank(InodeId::new(7, Incarnation(1), n), FileKind::Directory);
        let (nodes, first, second) = (new_table(), dir(1), dir(2));
        assert!(nodes.try_replace_root(InodeId::ROOT, &first));
        for n in 10..200_000 {
            nodes.node_id_for_lookup(dir(n).inode, ROOT_NODE_ID);
        }
        assert_eq!(nodes.sole_parent_dir(dir(199_999).inode), Some(first.inode));
        for parent in 100..200 {
            assert_ne!(nodes.node_id_for_lookup(first.inode, parent), ROOT_NODE_ID);
        }
        assert!(nodes.node_ids_of(first.inode).contains(&ROOT_NODE_ID));
        assert!(nodes.try_replace_root(first.inode, &second));
        assert!(!nodes.try_replace_root(first.inode, &dir(3)), "a late look-up");
        assert_eq!(nodes.inode_of(ROOT_NODE_ID), second.inode);
        assert!(!nodes.node_ids_of(first.inode).contains(&ROOT_NODE_ID));
    }

    #[test]
    fn a_removed_directory_is_known_until_the_kernel_drops_it() {
        let (nodes, inode) = (new_table(), InodeId::new(7, Incarnation(1), 8));
        let dir = Attr { mode: 0o700, nlink: 2, ..Attr::blank(inode, FileKind::Directory) };
        assert_eq!(nodes.removed_dir_attr(inode), None, "never seen");
        let node = nodes.node_id_for_lookup(inode, 10);
        nodes.record_dir_attr(&dir);
        assert_eq!(nodes.removed_dir_attr(inode), Some(Attr { nlink: 0, ..dir }));
        assert!(nodes.forget(node, 1) && nodes.removed_dir_attr(inode).is_none());
    }

    #[test]
    fn a_node_has_one_parent_until_the_kernel_moves_or_forgets_it() {
        for incarnation in [1, 2, 1_000, 20_000] {
            let (nodes, dir) = (new_table(), InodeId::new(7, Incarnation(incarnation), 12_345));
            assert_eq!(
                [nodes.node_id_for_lookup(dir, 10), nodes.node_id_for_lookup(dir, 10)],
                [dir.to_st_ino(); 2]
            );
            nodes.record_parent_change(dir, 10, 20);
            assert_eq!(
                nodes.node_id_for_lookup(dir, 20),
                dir.to_st_ino(),
                "this mount has moved it"
            );
            assert_eq!(nodes.sole_parent_dir(dir), Some(InodeId::from_st_ino(20)));
            let other = nodes.node_id_for_lookup(dir, 30);
            assert_eq!(nodes.sole_parent_dir(dir), None, "another client has moved it");
            assert!(
                other != dir.to_st_ino()
                    && InodeId::from_st_ino(other) == dir
                    && nodes.has_several_node_ids(dir)
            );
            assert!(!nodes.forget(dir.to_st_ino(), 2) && nodes.has_several_node_ids(dir));
            assert!(!nodes.forget(dir.to_st_ino(), 1) && nodes.node_ids_of(dir) == [other]);
            (100..200).for_each(|parent| {
                assert_eq!(InodeId::from_st_ino(nodes.node_id_for_lookup(dir, parent)), dir)
            });
            assert!(nodes.node_ids_of(dir).len() <= FUSE_NODE_IDS_PER_INODE_MAX);
        }
    }
}
