//! The requests by which a placement group's primary replicates to the other members (PROTOCOL
//! R41–R48). They have the opcode [`crate::header::Opcode::Replicate`], and only data nodes may
//! send them.
//!
//! Each request is one mutation of the group, in the order in which the primary journaled them. The
//! reply means that the mutation is durable at the member. Blocks are sent as the payload, and
//! their checksums in the body.
//!
//! A group's requests to one member form a *replication stream* on a single connection. The stream
//! ends when that connection closes. The next stream starts with a *backfill*, which copies the
//! group's unflushed data to the member ([`ReplicationOp::Begin`] to [`ReplicationOp::End`]).

use crate::codec::Since;
use crate::control::{DedupEntry, FlushCommitNotification};
use crate::grant::PendingTruncate;
use crate::ids::*;
use crate::map::CoreRef;
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of 4 KiB data blocks that a primary sends in one backfill message
/// ([`ReplicationOp::Stage`]).
pub const BLOCKS_PER_BACKFILL_MESSAGE_MAX: usize = 256;
/// Maximum number of chunks that one [`ReplicationOp::Inode`] message lists.
pub const CHUNKS_PER_BACKFILL_MESSAGE_MAX: usize = 16_384;

/// One message of the replication stream from a placement group's primary to another member.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct ReplicationMessage {
    /// The placement group to which the replicated mutation belongs.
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
    /// What the receiving member must do: apply a mutation, or carry out a step of a backfill.
    pub op: ReplicationOp,
}

/// The content of a replication message: a mutation, or a step of a backfill, which copies a
/// placement group's unflushed data to a member.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum ReplicationOp {
    /// Starts a backfill, which copies the placement group's unflushed data to the receiving
    /// member. The member notes which inodes and chunks arrive, so that it can drop all others at
    /// [`ReplicationOp::End`].
    Begin {
        /// Whether the member could become the primary before this backfill ends: it is in sync, or
        /// the primary may have asked to mark it so (R47).
        may_take_over: bool,
    },
    /// A page of write deduplication entries, by which a member recognises retried writes.
    ///
    /// During a backfill, the member must not store an entry before the data of that write. So it
    /// keeps each entry in memory until one of these arrives:
    ///
    /// - the last [`ReplicationOp::Chunk`] message for the entry's chunk;
    /// - a [`ReplicationOp::Inode`] that omits the chunk;
    /// - [`ReplicationOp::End`].
    ///
    /// Outside of a backfill, the message forwards entries that a new primary has got from its
    /// predecessor (`ControlRequest::TakeWindows`).
    Windows(Vec<DedupEntry>),
    /// Starts the backfill of one inode. Lists the inode's chunks in this placement group that have
    /// unflushed data at the primary: dirty blocks, or blocks pinned for a flush.
    ///
    /// For each chunk that is not listed, the receiving member:
    ///
    /// - drops its own unflushed data;
    /// - replaces its write deduplication entries with the primary's.
    ///
    /// The `bool` is true if the list continues in another `Inode` message.
    Inode(InodeId, Vec<ChunkIndex>, bool),
    /// Sends data blocks of a chunk during a backfill. The receiving replica sets the blocks aside,
    /// until the next [`ReplicationOp::Chunk`] for this chunk says where in the chunk they belong.
    Stage {
        /// The file to which the transferred blocks belong.
        inode: InodeId,
        /// The index of the file's 4 MiB chunk to which the transferred blocks belong.
        chunk: ChunkIndex,
        /// The CRC-32C of each 4 KiB block in the message's payload.
        block_crcs: Vec<u32>,
    },
    /// Sends a list of block ranges during a backfill. The list says where in a chunk the blocks
    /// from [`ReplicationOp::Stage`] belong, and replaces the replica's own list.
    ///
    /// The primary sends one list for the chunk's current data. It sends another for each running
    /// flush that has pinned blocks in the chunk.
    Chunk(BackfillExtentList),
    /// Ends the backfill of one inode, after its chunks were sent. Carries the primary's state for
    /// the file in this placement group, such as which flushes are running and which writes are
    /// refused as outdated.
    InodeState(BackfillInodeState),
    /// Ends the backfill. The receiving replica drops everything of the placement group that the
    /// primary has not sent since [`ReplicationOp::Begin`].
    End,
    /// A client's write, which the primary has extended to whole blocks.
    Write(ReplicatedWrite),
    /// Replicates the start of a file's flush to S3 (`ControlRequest::Seal`). Each write carries a
    /// per-file number, its generation, and the flush covers the writes up to the given one. The
    /// replica refuses further writes of that generation, and keeps the blocks written so far
    /// unchanged for the upload.
    Seal(InodeId, Generation),
    /// Replicates the completion of a file's flush to S3 (`ControlRequest::FlushDone`). The replica
    /// marks the flushed data as clean.
    FlushDone(FlushCommitNotification),
    /// Replicates the abort of a file's flush to S3 (`ControlRequest::FlushAborted`). `Generation`
    /// identifies the flush. The replica unpins the blocks that it kept for that flush and earlier
    /// ones. The data stays dirty.
    FlushAborted(InodeId, Generation),
    /// Replicates a change of a file's layout: the file has a new version of its content in S3, or
    /// truncates that the replica must apply.
    Layout {
        /// The file whose backing S3 object or truncates have changed.
        inode: InodeId,
        /// The new version of the file's layout (its backing S3 object and pending truncates). The
        /// number rises with each change.
        version: LayoutVersion,
        /// Names the current version of the file's bytes in S3. Cached data with another id is
        /// stale.
        content_id: ContentId,
        /// How many leading bytes of the file's backing S3 object are still part of the file. After
        /// a truncate, this can be less than the object's size.
        object_valid_bytes: u64,
        /// The file's truncates that data nodes may not have applied yet. The replica applies each
        /// truncate by dropping the data beyond its new size.
        truncates: Vec<PendingTruncate>,
    },
    /// Makes the replica drop all its data and state of this inode, because the inode was deleted.
    Drop(InodeId),
    /// Makes the replica record that the placement group refuses writes until the given epoch ends.
    /// The group is about to migrate, or to change its primary. Replicates
    /// `ControlRequest::Freeze`.
    Freeze(PgEpoch),
}

/// A write as the primary journaled it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ReplicatedWrite {
    /// The file that the client wrote.
    pub inode: InodeId,
    /// The index of the file's 4 MiB chunk that contains the written range.
    pub chunk: ChunkIndex,
    /// The offset in the chunk of the first byte that the client wrote. The payload starts at the
    /// block that contains this byte.
    pub offset_in_chunk: u32,
    /// Bytes that the client wrote.
    pub written_bytes: u32,
    /// The file's write generation (the number of the flush that a write belongs to) under which
    /// the primary has applied the write.
    pub write_generation: Generation,
    /// The writer's session.
    pub session: SessionId,
    /// Sequence number of the write.
    pub request_sequence: Sequence,
    /// The client has the replies to all its writes with a lower sequence number than this.
    pub lowest_unanswered_sequence: Sequence,
    /// The CRC-32C of each 4 KiB block in the message's payload.
    pub block_crcs: Vec<u32>,
}

impl ReplicatedWrite {
    /// Builds the deduplication entry for this write. With it, a replica that later becomes the
    /// primary recognises the client's retry, and doesn't apply the write twice.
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

/// A list of the block ranges in one chunk that have unflushed data. A primary sends it to a
/// replica during a backfill.
///
/// A list describes either the chunk's current dirty data, or the snapshot of the chunk that one
/// running flush uploads to S3.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BackfillExtentList {
    /// The inode.
    pub inode: InodeId,
    /// The index of the file's 4 MiB chunk that this list describes.
    pub chunk: ChunkIndex,
    /// Says which version of the chunk `extents` describes. `None`: the chunk's current data.
    /// `Some`: the blocks pinned for a running flush to S3, which this write generation identifies.
    pub sealed_generation: Option<Generation>,
    /// The ranges of blocks in the chunk, sorted and without overlaps.
    pub extents: Vec<BackfillExtent>,
    /// Whether this is the backfill's last `BackfillExtentList` for this chunk. If so, the
    /// receiving replica finishes the chunk:
    ///
    /// - It frees the transferred blocks that no list uses.
    /// - It unpins the blocks of each flush for which no list has arrived.
    /// - It journals the chunk's write deduplication entries in the same record as this list. So it
    ///   never has the entries without the data (R46).
    pub is_last_list: bool,
    /// The file's [`BackfillInodeState::written_end_offset_by_generation`]. A write is acknowledged
    /// when the replica has its chunk, which may be long before that state arrives.
    #[rkyv(with = Since<2>)]
    pub written_end_offset_by_generation: Vec<(Generation, u64)>,
}

/// A run of consecutive blocks in a chunk, as described to a replica during a backfill. The blocks'
/// data was sent earlier, with [`ReplicationOp::Stage`], and the extent refers to that data by
/// index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BackfillExtent {
    /// The index of the extent's first block within the chunk.
    pub first_block_index: u16,
    /// Number of blocks in the extent.
    pub block_count: u16,
    /// Number of valid bytes in the extent's last 4 KiB block, which may be only partly filled.
    pub last_block_valid_bytes: u16,
    /// The write generation of these blocks: a per-file number that says which flush to S3 will
    /// include them.
    pub write_generation: Generation,
    /// Where to find the data of this run of blocks. The primary has already sent the chunk's
    /// blocks, with [`ReplicationOp::Stage`]. This is the position of the run's first block among
    /// those.
    pub first_staged_block_index: u16,
}

/// The per-file state that a primary sends to a replica during a backfill, for one placement group.
/// It says:
///
/// - which writes are still accepted;
/// - which version of the S3 content is current;
/// - which flushes are running;
/// - the highest file offsets that unflushed writes have reached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BackfillInodeState {
    /// The file whose state this is.
    pub inode: InodeId,
    /// Each write carries a per-file number, its write generation. Writes with a number below this
    /// one are refused as outdated. The minimum rises when a flush begins, when the file is
    /// truncated, and when its writers are fenced.
    pub min_writable_generation: Generation,
    /// The newest version of the file's layout (its backing S3 object and pending truncates) that
    /// the primary has applied.
    pub layout_version: LayoutVersion,
    /// Names the newest version of the file's bytes in S3 that the primary knows. Cached data with
    /// another id is stale.
    pub content_id: ContentId,
    /// One entry for each running flush of the file. The first value is the write generation, the
    /// number that identifies the flush. The second is the highest end offset of the writes that
    /// the flush uploads.
    pub end_offset_by_sealed_generation: Vec<(Generation, u64)>,
    /// For each write generation (the number of the flush that a write belongs to) that is not in
    /// S3 yet: the highest end offset of its writes.
    pub written_end_offset_by_generation: Vec<(Generation, u64)>,
}

/// Maximum number of requests to change placement groups' members that a data node sends with one
/// heartbeat. The limit applies to each list in [`PgMembershipRequestLists`]. Further requests
/// follow in later heartbeats.
pub const MEMBERSHIP_REQUESTS_PER_HEARTBEAT_MAX: usize = 1024;

/// The membership changes that a data node requests for the placement groups in which it is the
/// primary. Each heartbeat repeats the requests until they are done or obsolete.
///
/// A request changes nothing by itself. A command of the metadata plane changes the members, and
/// only if the group is still in the request's epoch (R43).
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PgMembershipRequestLists {
    /// Replicas that have caught up, and should be added to the end of their placement group's list
    /// of in-sync members (R47). Each has acknowledged the end of its backfill, and every mutation
    /// since. The primary already waits for their acknowledgements.
    pub members_to_mark_in_sync: Vec<PgMembershipRequest>,
    /// Replicas that the primary wants removed from their placement groups, for one of two reasons
    /// (R56):
    ///
    /// - the primary needs the replica's acknowledgements, but can't reach it;
    /// - the replica has long lacked space, and the group has enough other members.
    ///
    /// The metadata plane removes the replica, unless it finds that the primary itself is cut off.
    /// Until that decision, the primary acknowledges no write.
    pub members_to_remove: Vec<PgMembershipRequest>,
    /// Data node cores that ask to be appointed anew as the primary of all their placement groups,
    /// in order to free memory. Each request is valid only for the given cluster map version.
    ///
    /// To refuse outdated writes, a primary keeps a small record for each file, even after the
    /// file's data is evicted. A newly appointed primary refuses all older access grants anyway,
    /// and so can free those records (R96).
    pub cores_requesting_new_primary_term: Vec<(CoreRef, MapVersion)>,
}

/// A request to change the state of one member of a placement group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct PgMembershipRequest {
    /// The placement group whose list of members should change.
    pub pg: PgId,
    /// The placement group's epoch when the request was made. The request is void in any other
    /// epoch.
    pub epoch: PgEpoch,
    /// The replica to mark as in sync, or to remove.
    pub member: CoreRef,
}
