//! Requests of a placement group's primary to its other members (PROTOCOL R41–R48): opcode
//! [`crate::header::Opcode::Replicate`], role `Node` only.
//!
//! Each request is one mutation of the group, in the order in which the primary journaled them. The
//! reply means that the mutation is durable at the member. All requests of a group use one
//! connection. When it closes, the stream ends, and the next stream starts with a copy of the group
//! ([`ReplicationOp::Begin`] to [`ReplicationOp::End`]). Blocks are sent as the payload, their
//! checksums in the body.

use crate::control::{DedupEntry, FlushCommitNotification};
use crate::grant::PendingTruncate;
use crate::ids::*;
use crate::map::CoreRef;
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of blocks in one [`ReplicationOp::Stage`] message.
pub const BLOCKS_PER_BACKFILL_MESSAGE_MAX: usize = 256;
/// Maximum number of chunks that one [`ReplicationOp::Inode`] message lists.
pub const CHUNKS_PER_BACKFILL_MESSAGE_MAX: usize = 16_384;

/// One message of the replication stream from a placement group's primary to another member.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct ReplicationMessage {
    /// The placement group.
    pub pg: PgId,
    /// Epoch of the placement group at the primary.
    pub epoch: PgEpoch,
    /// The version of the cluster map in which the sender is primary.
    pub map_version: MapVersion,
    /// The number of the replication stream, chosen by the primary. Each stream begins with
    /// [`ReplicationOp::Begin`].
    pub stream_id: u64,
    /// The message's position in the replication stream, from 0.
    pub position_in_stream: u64,
    /// The mutation.
    pub op: ReplicationOp,
}

/// The content of a replication message: a mutation, or a step in copying a whole placement group
/// to a member.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum ReplicationOp {
    /// Starts a copy of the placement group. From here on the member records which inodes and
    /// chunks the copy includes.
    Begin,
    /// A page of write deduplication entries. During the copy of a placement group, the member
    /// keeps each entry in memory until it gets the last extent list of the entry's chunk, a
    /// [`ReplicationOp::Inode`] that omits the chunk, or [`ReplicationOp::End`]. Outside of a copy,
    /// the message replicates `Control::TakeWindows`.
    Windows(Vec<DedupEntry>),
    /// Starts the copy of an inode, and lists the inode's chunks in this placement group that have
    /// dirty or pinned data. In the inode's other chunks, the member drops dirty and pinned data,
    /// and replaces its write deduplication entries by those that it was sent. The flag says that
    /// another `Inode` message with more chunks of this inode follows.
    Inode(InodeId, Vec<ChunkIndex>, bool),
    /// Transfers data blocks of a chunk. The member stages the blocks until the next
    /// [`ReplicationOp::Chunk`] of this chunk says where they belong.
    Stage {
        /// The inode.
        inode: InodeId,
        /// The chunk.
        chunk: ChunkIndex,
        /// One CRC-32C per block.
        crcs: Vec<u32>,
    },
    /// One extent list of a chunk at the primary. It replaces the member's list.
    Chunk(BackfillExtentList),
    /// The inode's state in this placement group that belongs to no chunk. Sent after the chunks,
    /// and ends the copy of the inode.
    InodeState(BackfillInodeState),
    /// Ends the copy: the member drops everything that the copy did not include.
    End,
    /// A client's write, which the primary has extended to whole blocks.
    Write(ReplicatedWrite),
    /// Seals a generation of an inode, as `Control::Seal` does.
    Seal(InodeId, Generation),
    /// Reports a committed flush, as `Control::FlushDone` does.
    FlushDone(FlushCommitNotification),
    /// Reports an aborted flush, as `Control::FlushAborted` does.
    FlushAborted(InodeId, Generation),
    /// Installs a newer layout of a file.
    Layout {
        /// The inode.
        inode: InodeId,
        /// Version of the layout.
        version: LayoutVersion,
        /// The content id in the new layout.
        content_id: ContentId,
        /// Number of bytes of the S3 object that belong to the file.
        object_valid_bytes: u64,
        /// The layout's pending truncates.
        truncates: Vec<PendingTruncate>,
    },
    /// The inode was deleted.
    Drop(InodeId),
    /// Makes the placement group refuse writes in this epoch, as `Control::Freeze` does.
    Freeze(PgEpoch),
}

/// A write as the primary journaled it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ReplicatedWrite {
    /// The inode.
    pub inode: InodeId,
    /// The chunk.
    pub chunk: ChunkIndex,
    /// The offset in the chunk of the first byte that the client wrote. The payload starts at the
    /// block that contains this byte.
    pub offset_in_chunk: u32,
    /// Bytes that the client wrote.
    pub len: u32,
    /// The generation under which the write was applied.
    pub write_generation: Generation,
    /// The writer's session.
    pub session: SessionId,
    /// Sequence number of the write.
    pub request_sequence: Sequence,
    /// The client has the replies to all its writes with a lower sequence number than this.
    pub lowest_unanswered_sequence: Sequence,
    /// One CRC-32C per block.
    pub crcs: Vec<u32>,
}

impl ReplicatedWrite {
    /// Builds the deduplication entry by which a member recognises a retry of this write.
    pub fn to_dedup_entry(&self) -> DedupEntry {
        DedupEntry {
            session: self.session,
            lowest_unanswered_sequence: self.lowest_unanswered_sequence,
            request_sequence: self.request_sequence,
            write_generation: self.write_generation,
            inode: self.inode,
            chunk: self.chunk,
        }
    }
}

/// An extent list of a chunk that is copied to another member: the chunk's dirty blocks, or the
/// blocks pinned for a sealed generation.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BackfillExtentList {
    /// The inode.
    pub inode: InodeId,
    /// The chunk.
    pub chunk: ChunkIndex,
    /// The sealed generation for which the blocks are pinned. `None`: the list has the chunk's
    /// current data.
    pub sealed_generation: Option<Generation>,
    /// The extents, sorted and without overlaps.
    pub extents: Vec<BackfillExtent>,
    /// This is the last list of the chunk. The member frees staged blocks that no list uses, and
    /// drops pins of generations that were not named.
    ///
    /// The window entries sent before for this chunk go into the same record: a member never has
    /// them without the data (R46).
    pub is_last_list: bool,
}

/// A range of blocks in a chunk, and where its data is among the blocks that
/// [`ReplicationOp::Stage`] transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BackfillExtent {
    /// The index of the extent's first block within the chunk.
    pub first_block_index: u16,
    /// Number of blocks in the extent.
    pub block_count: u16,
    /// Valid bytes of the last block.
    pub last_block_bytes: u16,
    /// The generation under which the blocks were written.
    pub write_generation: Generation,
    /// The index of the extent's first block among those that [`ReplicationOp::Stage`] transferred.
    pub index_in_transferred_blocks: u16,
}

/// The state of an inode in one placement group: minimum generation, layout version, seals and
/// high-water marks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BackfillInodeState {
    /// The inode.
    pub inode: InodeId,
    /// The lowest generation that may write, as raised by seals, truncates and fences.
    pub min_writable_generation: Generation,
    /// Version of the newest layout.
    pub layout_version: LayoutVersion,
    /// The newest content id.
    pub content_id: ContentId,
    /// Each sealed generation, with the highest end offset written up to that generation.
    pub end_offset_by_sealed_generation: Vec<(Generation, u64)>,
    /// Each unflushed generation, with the highest end offset written in that generation.
    pub written_end_offsets: Vec<(Generation, u64)>,
}

/// Maximum number of membership requests of each kind in one heartbeat. Further requests follow in
/// later heartbeats.
pub const MEMBERSHIP_REQUESTS_PER_HEARTBEAT_MAX: usize = 1024;

/// Membership changes that a node's cores request, as primaries of their placement groups. Each
/// heartbeat repeats the requests until they are done or obsolete. A request changes nothing by
/// itself: a command of the metadata plane changes the members, and only if the group is still in
/// the request's epoch (R43).
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PgMembershipRequests {
    /// Syncing members that should become in-sync, last in the member order (R47). They have
    /// acknowledged the end of the copy and every mutation since, and the primary already waits for
    /// their acknowledgements.
    pub members_to_mark_in_sync: Vec<PgMembershipRequest>,
    /// Members that should be removed: the primary needs their acknowledgements but can't reach
    /// them, or they have long lacked space and the placement group can do without them (R56). The
    /// metadata plane removes these members, unless it finds that the primary itself is cut off.
    /// Until that decision, the primary acknowledges no write.
    pub members_to_remove: Vec<PgMembershipRequest>,
    /// Cores that request a new primary term in all their placement groups, so that they can forget
    /// the minimum generations of files without data (R96). Each request is valid for the cluster
    /// map version that the core has.
    pub primary_term_requests: Vec<(CoreRef, MapVersion)>,
}

/// A request to change the state of one member of a placement group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct PgMembershipRequest {
    /// The placement group.
    pub pg: PgId,
    /// The epoch in which the request is valid.
    pub epoch: PgEpoch,
    /// The member whose state should change.
    pub member: CoreRef,
}
