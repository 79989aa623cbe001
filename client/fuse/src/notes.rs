//! What the mount itself keeps in the journal, for a successor. A change of the encoding needs a
//! new [`ebb_client::JOURNAL_FORMAT`].

use ebb_client::{Journal, Note};
use ebb_dataplane_protocol::codec;
use rkyv::{Archive, Deserialize, Serialize};
use std::sync::Arc;

#[derive(Debug, Archive, Serialize, Deserialize)]
pub(crate) enum Noted {
    /// The page of an open directory: the position of its first name, and its names, after the name
    /// before them. Each ends with a NUL.
    Page { stream: u64, first: u64, names: Vec<u8> },
    /// The nodes of some directories, each with the node of its parent.
    Nodes(Vec<(u64, u64)>),
    /// For a kernel that can't send requests again: the number of a recent request, and those of
    /// the earlier ones that had no reply then.
    Requests { recent: u64, unanswered: Vec<u64> },
}

/// The journal, if the mount has one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Notes(pub(crate) Option<Arc<Journal>>);

impl Notes {
    /// Writes a note, or replaces it.
    pub(crate) fn write(&self, note: &mut Option<Note>, noted: impl FnOnce() -> Noted) {
        let Some(journal) = &self.0 else { return };
        let bytes = codec::encode(&noted());
        match note {
            Some(note) => note.write(&bytes),
            None => *note = Some(journal.note(&bytes)),
        }
    }
}
