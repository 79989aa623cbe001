//! The records of sessions and handles. `clients/` has the commands that change them.

use ebb_dataplane_protocol::codec::Since;
use ebb_dataplane_protocol::{HandleId, InodeId, Lineage, Sequence, SessionId, VolumeId};
use ebb_metaplane_protocol::UnixNanos;
use ebb_metaplane_protocol::batch::ReservedInodeRanges;
use ebb_metaplane_protocol::rights::SessionTokenInfo;
use ebb_metaplane_protocol::staging::STAGED_FILES_PER_BATCH_MAX;
use rkyv::{Archive, Deserialize, Serialize};

/// The replicated record of a client's session. The time of its last renewal isn't here: only the
/// leader knows that.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Session {
    pub(crate) client_id: u128,
    pub(crate) session_label: String,
    /// The token holder that opened the session. `None`: the client authenticated with the cluster
    /// key.
    pub(crate) token_info: Option<SessionTokenInfo>,
    /// The client has received the replies to all requests with a lower sequence number, so these
    /// replies are no longer remembered.
    pub(crate) lowest_unanswered_sequence: Sequence,
    /// Number of replies to this session's requests that are currently stored, so that a retried
    /// request gets the same reply.
    pub(crate) cached_reply_count: u64,
    /// Number of the session's open file handles.
    pub(crate) open_handle_count: u32,
    /// Number of byte ranges that the session has locked.
    pub(crate) locked_range_count: u32,
    pub(crate) delegation_state: DelegationState,
}

/// A session's state for directory delegations. A client changes a delegated directory locally, and
/// sends the changes to the metadata server later, in numbered batches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct DelegationState {
    /// The current epoch of the session's directory delegations. A delegation is valid only if its
    /// directory stores this epoch. So incrementing the epoch ends all of the session's delegations
    /// at once.
    pub(crate) delegation_epoch: u64,
    /// The volumes in which this session may currently hold directory delegations.
    /// [`VolumeId::NONE`] stands for any volume.
    pub(crate) volumes_with_delegations: Vec<VolumeId>,
    /// Bytes of queued changes that the client has sent since its delegations were recalled.
    /// Changes beyond a limit are refused. `None`: no recall is in progress.
    pub(crate) change_bytes_sent_since_recall: Option<u64>,
    /// The serial number of the last applied batch of the client's changes in delegated
    /// directories. A batch with this number or a lower one is a retry.
    pub(crate) last_applied_batch_number: u64,
    pub(crate) reserved_inodes: ReservedInodeRanges,
    /// The files that were staged for the next batch.
    pub(crate) staged_files: Vec<StagedFile>,
    /// Pairs of (original file, replacement file). If the inode that a client has chosen for a new
    /// file can't take the file's bytes any more, another inode does. The client's queued changes
    /// still name the original.
    pub(crate) original_and_replacement_inodes: Vec<(InodeId, InodeId)>,
}

/// Maximum length of [`DelegationState::original_and_replacement_inodes`]. It has room for the
/// staged files of a client's whole queue, and for its open files.
const REPLACED_INODES_PER_SESSION_MAX: usize = 4 * STAGED_FILES_PER_BATCH_MAX;

impl DelegationState {
    /// Returns the id of the file that has replaced `original_id`, or else `original_id` itself.
    pub(crate) fn replacement_or_original_inode(&self, original_id: InodeId) -> InodeId {
        let follow = |id, &(old, new): &(InodeId, InodeId)| if id == old { new } else { id };
        self.original_and_replacement_inodes.iter().fold(original_id, follow)
    }

    pub(crate) fn has_room_for_replacement(&self) -> bool {
        self.original_and_replacement_inodes.len() < REPLACED_INODES_PER_SESSION_MAX
    }
}

/// A file that a session has staged ([`crate::clients::staging`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct StagedFile {
    /// The id that the client's changes name.
    pub(crate) original: InodeId,
    /// The inode that takes the bytes: the original, or its replacement.
    pub(crate) inode: InodeId,
    pub(crate) handle: HandleId,
    /// The size in bytes that the batch will commit.
    pub(crate) size: u32,
}

/// The record of an open file handle of a session.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct OpenFileHandle {
    pub(crate) session: SessionId,
    pub(crate) inode: InodeId,
    /// The file's `object_lineage` when it was opened. That counter rises when another writer
    /// replaces the file's S3 object, and the handle then gets ESTALE.
    pub(crate) object_lineage_at_open: Lineage,
    /// Whether this handle was ever given permission to write on the data nodes. If so, the data
    /// nodes must be told to refuse the client's further writes to the file when the session ends.
    pub(crate) was_granted_write_access: bool,
    /// When the handle was opened, by the log's clock (R282). A reclaimed handle, and that of a
    /// staged file, have the inode's `revalidated_at` instead (R280).
    #[rkyv(with = Since<2>)]
    pub(crate) opened_at: UnixNanos,
}
