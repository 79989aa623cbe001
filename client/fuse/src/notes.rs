//! What the mount itself keeps in the journal, for the next server. A change of the encoding needs
//! a new [`ebb_client::JOURNAL_FORMAT`].

use ebb_client::{InodeId, Journal, Note, Stat};
use ebb_dataplane_protocol::{VolumeId, codec};
use rkyv::{Archive, Deserialize, Serialize};
use std::sync::Arc;

/// A node of a directory ([`crate::nodes`]).
#[derive(Clone, Copy, Debug, Default, Archive, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(crate) inode: InodeId,
    pub(crate) number: u64,
    /// The node of its parent; 0 if a rename has replaced it.
    pub(crate) parent: u64,
    /// Replies with this node that the kernel has not forgotten.
    pub(crate) lookups: u64,
    /// The last attributes, for an `fstat` after the directory is removed. The cluster no longer
    /// has them then.
    pub(crate) last: Stat,
    pub(crate) volume: VolumeId,
}

#[derive(Debug, Archive, Serialize, Deserialize)]
pub(crate) enum MountRecord {
    /// The current page of an open directory. `first` is the position of its first entry. `names`
    /// has the name before the page, and then the page's names. Each name ends with a NUL.
    Page { stream: u64, first: u64, names: Vec<u8> },
    /// The nodes of some directories.
    Nodes(Vec<Node>),
    /// For a kernel that can't send requests again: the number of a recent request, and those of
    /// the earlier ones that had no reply then.
    Requests { recent: u64, unanswered: Vec<u64> },
}

/// The journal, if the mount has one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Notes(pub(crate) Option<Arc<Journal>>);

impl Notes {
    /// Writes a note, or replaces it.
    pub(crate) fn write(&self, note: &mut Option<Note>, noted: impl FnOnce() -> MountRecord) {
        let Some(journal) = &self.0 else { return };
        let bytes = codec::encode(&noted());
        match note {
            Some(note) => note.write(&bytes),
            None => *note = Some(journal.note(&bytes)),
        }
    }
}
