//! The records that the FUSE layer writes to the mount's journal. If the mount's server process
//! dies, the process that replaces it restores its state from these records.

use ebb_client::{DelegatedInodeAttrs, InodeId, Journal, TakeoverNote};
use ebb_dataplane_protocol::codec::{self, Needs};
use ebb_dataplane_protocol::{ContentId, Lineage, VolumeId};
use ebb_metaplane_protocol::object::Etag;
use rkyv::{Archive, Deserialize, Serialize};
use std::sync::Arc;

/// One FUSE node id under which the kernel knows a directory ([`crate::view::nodes`]).
#[derive(Clone, Copy, Debug, Default, Archive, Serialize, Deserialize)]
pub(crate) struct FuseDirNode {
    pub(crate) inode: InodeId,
    pub(crate) node_id: u64,
    /// The FUSE node id of the parent directory, or 0 for none.
    ///
    /// A directory can have several node ids, but only one under each parent. So if a rename moves
    /// the directory to a parent where it had an older node id, that older id gets 0 here.
    pub(crate) parent_node_id: u64,
    /// The kernel's look-up count for this node id: replies that carried the id, minus those that
    /// the kernel has forgotten. A server process that restores the node from the mount's journal
    /// starts again at 1.
    pub(crate) lookup_count: u64,
    /// The directory's last known attributes, for an `fstat` after the directory is removed. The
    /// cluster no longer has them then.
    pub(crate) last_known_attrs: DelegatedInodeAttrs,
    pub(crate) volume: VolumeId,
}

impl FuseDirNode {
    /// Whether this is the subdirectory that the mount shows ([`crate::requests::root`]).
    pub(crate) fn is_root(&self) -> bool {
        self.node_id == crate::view::nodes::ROOT_NODE_ID
    }
}

/// A node that the kernel reads from a backing file ([`crate::view::file_nodes`]).
#[derive(Clone, Debug, Archive, Serialize, Deserialize)]
pub(crate) struct FrozenNode {
    pub(crate) node: u64,
    pub(crate) backing_id: u32,
    /// The file handles of its opens. There is at least one.
    pub(crate) handles: Vec<u64>,
    /// This and the next three fields are the file's attributes at the first open.
    pub(crate) lineage: Lineage,
    pub(crate) etag: Etag,
    pub(crate) size: u64,
    pub(crate) content_id: ContentId,
    /// Whether this mount has written to the file since then.
    pub(crate) was_written: bool,
}

/// The state of [`crate::view::file_nodes::FileNodes`] that the client's own records don't have.
#[derive(Debug, Archive, Serialize, Deserialize)]
pub(crate) struct SavedFileNodes {
    pub(crate) inode: InodeId,
    pub(crate) lineage: Lineage,
    pub(crate) current: u64,
    pub(crate) frozen: Vec<FrozenNode>,
    /// The handle and the node of each ordinary open that doesn't have the current node.
    pub(crate) opens_of_replaced_objects: Vec<(u64, u64)>,
}

#[derive(Debug, Archive, Serialize, Deserialize)]
pub(crate) enum MountJournalRecord {
    /// The page of entries that a program is currently reading from the open directory `stream`.
    /// `first` is the readdir offset of the page's first entry. `names` is a list of NUL-terminated
    /// names: the last name of the previous page, followed by the names of this page.
    DirStreamPage { stream: u64, first: u64, names: Vec<u8> },
    /// The FUSE node ids and parents of some of the directories that the kernel knows. The mount
    /// keeps these directories in a hash table, and saves each hash bucket as one such record.
    DirNodes(Vec<FuseDirNode>),
    /// A checkpoint of the unanswered FUSE requests, written only if the kernel can't resend
    /// requests. `recent` is the id of the request that caused the checkpoint. `unanswered` has the
    /// ids of the earlier requests that had no reply yet. After a crash, the mount's next server
    /// process fails these requests with EIO.
    UnansweredRequests { recent: u64, unanswered: Vec<u64> },
    /// The nodes of a file that is frozen, or was so recently.
    FileNodes(#[rkyv(with = Needs<2>)] SavedFileNodes),
    /// A backing id that this mount has registered, and has not closed yet.
    BackingId(#[rkyv(with = Needs<2>)] u32),
}

/// Writes the FUSE layer's records to the mount's journal, which survives a crash of the mount's
/// server process. Does nothing if the mount has no journal.
#[derive(Clone, Debug, Default)]
pub(crate) struct MountJournalWriter(pub(crate) Option<Arc<Journal>>);

impl MountJournalWriter {
    /// Adds or overwrites a record in the mount's crash-recovery journal. `build_record` returns
    /// the record's content.
    ///
    /// If `note` is `Some`, it identifies the record to overwrite. Otherwise a new record is added,
    /// and `note` is set to identify the new record.
    pub(crate) fn write_record(
        &self,
        note: &mut Option<TakeoverNote>,
        build_record: impl FnOnce() -> MountJournalRecord,
    ) {
        let Some(journal) = &self.0 else { return };
        let bytes = codec::encode(&build_record(), journal.version());
        match note {
            Some(note) => note.overwrite(&bytes),
            None => *note = Some(journal.add_takeover_note(&bytes)),
        }
    }
}
