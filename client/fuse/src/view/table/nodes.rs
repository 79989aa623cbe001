//! Keeps each file's [`FileNodes`], and who repeats a call that one of them has refused.

use super::{IfMissing, KernelFiles};
use crate::view::file_nodes::FileNodes;
use crate::view::nodes::home_node_id;
use ebb_client::{Attr, InodeId};
use std::time::Instant;

/// Maximum number of threads for which the mount remembers that their last open or truncate got
/// ESTALE.
const ESTALE_RETRY_THREADS_MAX: usize = 10_000;

impl KernelFiles {
    /// Whether a file may have another node than its home node.
    pub(crate) fn may_change_nodes(&self) -> bool {
        self.may_change_nodes
    }

    /// Calls `f` with a file's nodes, and writes the result to the journal. `None`: the file has
    /// only its home node. With `new`, that is so only if no file may change its node.
    pub(crate) fn with_nodes<T>(
        &self,
        inode: InodeId,
        new: Option<&Attr>,
        f: impl FnOnce(&mut FileNodes, Instant) -> T,
    ) -> Option<T> {
        self.may_change_nodes.then_some(())?;
        self.update(inode, new.map_or(IfMissing::Skip, |_| IfMissing::Add), |file, _, now| {
            if let Some(attr) = new {
                file.nodes.get_or_insert_with(|| Box::new(FileNodes::new(attr)));
            }
            Some(f(file.nodes.as_mut()?, now))
        })
    }

    /// The node that lookups of a file return now.
    pub(crate) fn current_node(&self, a: &Attr) -> u64 {
        self.with_nodes(a.inode, None, |nodes, now| nodes.current_node(a, now))
            .unwrap_or_else(|| home_node_id(a.inode, a.object_lineage))
    }

    pub(crate) fn is_frozen(&self, node: u64) -> bool {
        self.with_nodes(InodeId::from_st_ino(node), None, |nodes, _| nodes.is_frozen(node))
            == Some(true)
    }

    /// The backing ids of all frozen nodes.
    pub(crate) fn backing_ids(&self) -> Vec<u32> {
        let table = self.table.lock();
        let nodes = table.files.values().filter_map(|entry| entry.file.nodes.as_ref());
        nodes.flat_map(|nodes| nodes.backing_ids()).collect()
    }

    /// Records that `thread` gets ESTALE for a call on `inode`.
    pub(crate) fn record_refusal(&self, thread: u32, inode: InodeId) {
        let refused = &mut self.table.lock().refused_by_thread;
        if refused.len() >= ESTALE_RETRY_THREADS_MAX {
            refused.clear();
        }
        refused.insert(thread, inode);
    }

    /// Forgets the refusal of `thread`, and returns its file, if `is_wanted` chooses that.
    pub(crate) fn take_refusal_if(
        &self,
        thread: u32,
        is_wanted: impl FnOnce(&InodeId) -> bool,
    ) -> Option<InodeId> {
        let refused = &mut self.table.lock().refused_by_thread;
        refused.get(&thread).copied().filter(is_wanted)?;
        refused.remove(&thread)
    }
}
