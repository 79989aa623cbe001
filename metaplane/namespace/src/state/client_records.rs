//! The records of sessions and handles. `clients/` has the commands that change them.

use ebb_dataplane_protocol::{InodeId, Lineage, Sequence, SessionId, VolumeId};
use ebb_metaplane_protocol::batch::Numbers;
use ebb_metaplane_protocol::rights::Holder;
use rkyv::{Archive, Deserialize, Serialize};

/// A client's session. Only the leader knows when it was last renewed.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Session {
    pub(crate) client: u128,
    pub(crate) label: String,
    /// `None`: its client has the cluster key.
    pub(crate) holder: Option<Holder>,
    /// All replies below were received, and are deleted.
    pub(crate) answered_below: Sequence,
    /// Number of remembered replies.
    pub(crate) replies: u64,
    /// Number of open handles.
    pub(crate) handles: u32,
    /// Number of locked ranges.
    pub(crate) locks: u32,
    pub(crate) delegation_state: DelegationState,
}

/// A session's state for its delegations and batches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct DelegationState {
    /// Only delegations that carry this stamp are valid. So incrementing it ends all of them.
    pub(crate) stamp: u64,
    /// The volumes with directories that carry the present stamp. [`VolumeId::NONE`] means any.
    pub(crate) volumes: Vec<VolumeId>,
    /// `Some`: all delegations are recalled, and batches with this many bytes have arrived since.
    pub(crate) recalled_bytes: Option<u64>,
    /// The number of the last batch.
    pub(crate) batch: u64,
    pub(crate) numbers: Numbers,
}

/// An open file description.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Handle {
    pub(crate) session: SessionId,
    pub(crate) inode: InodeId,
    /// The lineage at the open: after an outside change the handle is stale (§7).
    pub(crate) lineage: Lineage,
    /// Whether it ever got a write grant: then the end of its session fences the inode.
    pub(crate) write: bool,
}
