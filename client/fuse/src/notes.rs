//! What the mount itself keeps in the journal, for the next server. A change of the encoding needs
//! a new [`ebb_client::JOURNAL_FORMAT_MAGIC`].

use ebb_client::{DelegatedInodeAttrs, InodeId, Journal, TakeoverNote};
use ebb_dataplane_protocol::{VolumeId, codec};
use rkyv::{Archive, Deserialize, Serialize};
use std::sync::Arc;

/// One FUSE node id under which the kernel knows a directory ([`crate::nodes`]).
#[derive(Clone, Copy, Debug, Default, Archive, Serialize, Deserialize)]
pub(crate) struct FuseDirNode {
    pub(crate) inode: InodeId,
    pub(crate) node_id: u64,
    /// The FUSE node id of the parent directory. 0 if a rename has replaced this entry.
    pub(crate) parent_node_id: u64,
    /// The kernel's look-up count for this node id: replies that carried the id, minus those that
    /// the kernel has forgotten.
    pub(crate) lookup_count: u64,
    /// The directory's last known attributes, for an `fstat` after the directory is removed. The
    /// cluster no longer has them then.
    pub(crate) last_known_attrs: DelegatedInodeAttrs,
    pub(crate) volume: VolumeId,
}

#[derive(Debug, Archive, Serialize, Deserialize)]
pub(crate) enum MountJournalRecord {
    /// The current page of an open directory. `first` is the position of its first entry. `names`
    /// has the name before the page, and then the page's names. Each name ends with a NUL.
    Page { stream: u64, first: u64, names: Vec<u8> },
    /// The FUSE node ids of the directories in one hash group.
    Nodes(Vec<FuseDirNode>),
    /// Written only if the kernel can't resend requests: the unique id of a recent request, and the
    /// ids of the earlier requests that had no reply at that time. The next server process answers
    /// those with EIO.
    Requests { recent: u64, unanswered: Vec<u64> },
}

/// Writes the mount's own records to the journal. Does nothing if the mount has no journal.
#[derive(Clone, Debug, Default)]
pub(crate) struct MountJournalWriter(pub(crate) Option<Arc<Journal>>);

impl MountJournalWriter {
    /// Writes the record that `mount_records` builds to the journal. If `note` already holds a
    /// journal entry, its content is replaced.
    pub(crate) fn write_record(
        &self,
        note: &mut Option<TakeoverNote>,
        build_record: impl FnOnce() -> MountJournalRecord,
    ) {
        let Some(journal) = &self.0 else { return };
        let bytes = codec::encode(&build_record());
        match note {
            Some(note) => note.overwrite(&bytes),
            None => *note = Some(journal.add_takeover_note(&bytes)),
        }
    }
}
