//! The directories that recent lookups have found without a lease on the name, as in a contended
//! parent (R176).
//!
//! A rename or an rmdir follows a lookup. If the client knows the directory behind the name, it
//! drops that directory from its cache first (R84). Otherwise the leader recalls it, and the call
//! waits for the client's own kernel.
//!
//! An entry answers no lookup. But it must be what the kernel believes, because the kernel drops
//! its copies only of the inodes that it thinks it changes. So an entry ends with the next lookup
//! of its name, and when its parent is changed or recalled.

use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::touches::NameInDir;
use std::collections::VecDeque;

/// Enough for the lookups of other threads between a lookup and its rename.
const UNLEASED_NAMES_MAX: usize = 64;

struct FoundDir {
    parent: InodeId,
    name: Vec<u8>,
    inode: InodeId,
}

impl FoundDir {
    fn is_at(&self, place: NameInDir<'_>) -> bool {
        self.parent == place.dir && self.name == place.name
    }
}

/// See the head of this file. The oldest entry is the first.
#[derive(Default)]
pub(super) struct UnleasedDirNames(VecDeque<FoundDir>);

impl UnleasedDirNames {
    pub(super) fn record(&mut self, place: NameInDir<'_>, inode: InodeId) {
        self.forget(place);
        if self.0.len() == UNLEASED_NAMES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(FoundDir { parent: place.dir, name: place.name.to_vec(), inode });
    }

    pub(super) fn forget(&mut self, place: NameInDir<'_>) {
        self.0.retain(|found| !found.is_at(place));
    }

    pub(super) fn forget_names_in(&mut self, parents: &[InodeId]) {
        self.0.retain(|found| !parents.contains(&found.parent));
    }

    pub(super) fn last_known_inode(&self, place: NameInDir<'_>) -> Option<InodeId> {
        self.0.iter().find(|found| found.is_at(place)).map(|found| found.inode)
    }
}
