//! Requests of a placement group's primary to its other members (PROTOCOL R41–R48): opcode
//! [`crate::header::Opcode::Replicate`], role `Node` only.
//!
//! Each request is one mutation of the group, in the order in which the primary journaled them. The
//! reply means that the mutation is durable at the member. All requests of a group use one
//! connection. When it closes, the stream ends, and the next stream starts with a copy of the group
//! ([`Ship::Begin`] to [`Ship::End`]). Blocks are sent as the payload, their checksums in the body.

use crate::control::{FlushDone, WindowEntry};
use crate::grant::PendingTruncate;
use crate::ids::*;
use crate::map::CoreRef;
use rkyv::{Archive, Deserialize, Serialize};

/// Blocks of one [`Ship::Stage`] at most.
pub const STAGE_BLOCKS_MAX: usize = 256;
/// Limit of the chunks that one [`Ship::Inode`] lists.
pub const CHUNKS_NAMED_MAX: usize = 16_384;

/// A mutation and its position in the stream.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct Shipped {
    /// The group.
    pub pg: PgId,
    /// Epoch of the group at the primary.
    pub epoch: PgEpoch,
    /// The version of the map in which the sender is primary.
    pub map_version: MapVersion,
    /// Number of the stream, chosen by the primary; each begins with [`Ship::Begin`].
    pub stream: u64,
    /// Position in the stream, from 0.
    pub position: u64,
    /// The mutation.
    pub ship: Ship,
}

/// A mutation that the primary ships to another member, or a step of a copy.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum Ship {
    /// Starts a copy of the group. From here on the member records which inodes and chunks the copy
    /// includes.
    Begin,
    /// At most a page of deduplication window entries. During a copy the member keeps each entry in
    /// memory until it gets the last list of the entry's chunk, a [`Ship::Inode`] that omits the
    /// chunk, or [`Ship::End`]. Outside of a copy this is `Control::TakeWindows`.
    Windows(Vec<WindowEntry>),
    /// The next inode of the copy, with those of its chunks in the group that have dirty or pinned
    /// data. In all other chunks the member drops such data, and replaces the window entries by
    /// those that it was sent. The flag says that another `Inode` with further chunks of this inode
    /// follows.
    Inode(InodeId, Vec<ChunkIndex>, bool),
    /// Blocks for the next [`Ship::Chunk`] of this chunk: a checksum each, in the payload's order.
    Stage {
        /// The inode.
        inode: InodeId,
        /// The chunk.
        chunk: ChunkIndex,
        /// One CRC-32C per block.
        crcs: Vec<u32>,
    },
    /// One extent list of a chunk at the primary. It replaces the member's list.
    Chunk(CopiedList),
    /// State of an inode in this group that stays when its chunks are gone. Sent after the chunks;
    /// it ends the copy of this inode.
    Scope(CopiedScope),
    /// Ends the copy: the member drops everything that the copy did not include.
    End,
    /// A write of whole blocks, merged by the primary.
    Write(ShippedWrite),
    /// See `Control::Seal`.
    Seal(InodeId, Generation),
    /// See `Control::FlushDone`.
    FlushDone(FlushDone),
    /// See `Control::FlushAborted`.
    FlushAborted(InodeId, Generation),
    /// A newer layout.
    Layout {
        /// The inode.
        inode: InodeId,
        /// Version of the layout.
        version: LayoutVersion,
        /// Content of the layout.
        content: ContentId,
        /// Valid bytes of the object.
        valid_bytes: u64,
        /// The layout's pending truncates.
        truncates: Vec<PendingTruncate>,
    },
    /// The inode was deleted.
    Drop(InodeId),
    /// See `Control::Freeze`.
    Freeze(PgEpoch),
}

/// A write as the primary journaled it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ShippedWrite {
    /// The inode.
    pub inode: InodeId,
    /// The chunk.
    pub chunk: ChunkIndex,
    /// First byte that the client wrote; the payload starts at the block that contains it.
    pub offset: u32,
    /// Bytes that the client wrote.
    pub len: u32,
    /// The generation under which the write was applied.
    pub generation: Generation,
    /// The writer's session.
    pub session: SessionId,
    /// Sequence of the write.
    pub sequence: Sequence,
    /// The session has the replies to all sequences below this one.
    pub answered_below: Sequence,
    /// One CRC-32C per block.
    pub crcs: Vec<u32>,
}

impl ShippedWrite {
    /// The write's window entry.
    pub fn entry(&self) -> WindowEntry {
        WindowEntry {
            session: self.session,
            below: self.answered_below,
            sequence: self.sequence,
            generation: self.generation,
            inode: self.inode,
            chunk: self.chunk,
        }
    }
}

/// Dirty blocks of a chunk, or the pins of a sealed generation.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CopiedList {
    /// The inode.
    pub inode: InodeId,
    /// The chunk.
    pub chunk: ChunkIndex,
    /// The sealed generation of these pins; `None`: the current data.
    pub pin: Option<Generation>,
    /// Sorted, not overlapping.
    pub extents: Vec<CopiedExtent>,
    /// This is the last list of the chunk. The member frees staged blocks that no list uses, and
    /// drops pins of generations that were not named.
    ///
    /// The window entries sent before for this chunk go into the same record: a member never has
    /// them without the data (R46).
    pub last: bool,
}

/// Blocks of a chunk, and the staged blocks that hold their data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CopiedExtent {
    /// First block of the chunk.
    pub first: u16,
    /// Blocks.
    pub blocks: u16,
    /// Valid bytes of the last block.
    pub tail: u16,
    /// The generation under which the blocks were written.
    pub generation: Generation,
    /// Number of the first staged block.
    pub staged: u16,
}

/// The state of an inode in one group: minimum generation, layout version, seals and high-water
/// marks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CopiedScope {
    /// The inode.
    pub inode: InodeId,
    /// The lowest generation that may write, as raised by seals, truncates and fences.
    pub min_generation: Generation,
    /// Version of the newest layout.
    pub layout: LayoutVersion,
    /// The newest content id.
    pub content: ContentId,
    /// Sealed generations and their high-water marks.
    pub seals: Vec<(Generation, u64)>,
    /// High-water marks of unflushed generations.
    pub marks: Vec<(Generation, u64)>,
}

/// Limit of the membership requests of each kind in one heartbeat. The others follow in later
/// heartbeats.
pub const MEMBERSHIP_REQUESTS_MAX: usize = 1024;

/// Membership changes that a node's cores request, as primaries of their groups. Each heartbeat
/// repeats the requests until they are done or obsolete. A request changes nothing by itself: a
/// command of the metadata plane changes the members, and only if the group is still in the
/// request's epoch (R43).
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct MembershipRequests {
    /// Syncing members that acknowledged the end mark of a copy and every mutation since. They
    /// should become in-sync, as the last in the order (R47). The primary already needs their acks.
    pub in_sync: Vec<MembershipRequest>,
    /// Members that should be removed: the primary needs their acks but can't reach them, or they
    /// have long lacked space and the group can do without them (R56). The metadata plane removes
    /// them, unless it finds that the primary itself is cut off. Until that decision, the primary
    /// acknowledges nothing.
    pub unreachable: Vec<MembershipRequest>,
    /// Cores that request a new primary term in all their groups, so that they can forget the
    /// minimum generations of files without data (R96). Each request is valid for the map version
    /// that the core has.
    pub new_primary_terms: Vec<(CoreRef, MapVersion)>,
}

/// A request to change the state of one member of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct MembershipRequest {
    /// The group.
    pub pg: PgId,
    /// The epoch in which the request is valid.
    pub epoch: PgEpoch,
    /// The member whose state should change.
    pub member: CoreRef,
}
