//! The records of sessions and handles. `clients/` has the commands that change them.

use ebb_dataplane_protocol::{InodeId, Lineage, Sequence, SessionId, VolumeId};
use ebb_metaplane_protocol::batch::ReservedInodeRanges;
use ebb_metaplane_protocol::rights::SessionTokenInfo;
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
    /// Number of replies that are remembered in case the client retries a request.
    pub(crate) cached_reply_count: u64,
    /// Number of the session's open file handles.
    pub(crate) open_handle_count: u32,
    /// Number of byte ranges that the session has locked.
    pub(crate) locked_range_count: u32,
    pub(crate) delegation_state: DelegationState,
}

/// A session's state for its delegated directories, and for the batches in which it reports its
/// changes there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct DelegationState {
    /// The version of the session's set of delegations. A directory's delegation is valid only if
    /// it carries this value, so incrementing it ends all of them.
    pub(crate) delegation_epoch: u64,
    /// The volumes in which the session may have delegated directories. [`VolumeId::NONE`] stands
    /// for any volume.
    pub(crate) volumes_with_delegations: Vec<VolumeId>,
    /// `Some` while the session's delegations are being recalled: the bytes of batches that have
    /// arrived since the recall.
    pub(crate) batch_bytes_since_recall: Option<u64>,
    /// The serial number of the session's last applied batch. A batch whose number isn't higher is
    /// a retry.
    pub(crate) last_applied_batch_number: u64,
    pub(crate) reserved_inodes: ReservedInodeRanges,
}

/// The record of an open file handle of a session.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct OpenFileHandle {
    pub(crate) session: SessionId,
    pub(crate) inode: InodeId,
    /// The file's lineage when it was opened. If another program replaces the file's object in S3,
    /// the lineage changes, and the handle is stale (§7).
    pub(crate) object_lineage_at_open: Lineage,
    /// Whether the handle ever got a write grant. If so, the file is fenced when the session ends.
    pub(crate) was_granted_write_access: bool,
}
