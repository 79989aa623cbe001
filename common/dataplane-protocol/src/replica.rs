//! Requests of a placement group's primary to its other members (PROTOCOL R41–R48): opcode
//! [`crate::header::Opcode::Replicate`], role `Node` only.
//!
//! Each request is one mutation of the group, in the order in which the primary journaled them. The
//! reply means that the mutation is durable at the member. All requests of a group use one
//! connection. When it closes, the stream ends, and the next stream starts with a copy of the group
//! ([`Ship::Begin`] to [`Ship::End`]). Blocks are sent as the payload, their checksums in the body.

use crate::control::{FlushDone, WindowEntry};
use crate::grant::Cut;
use crate::ids::*;
use crate::map::CoreRef;
use rkyv::{Archive, Deserialize, Serialize};

/// Blocks of one [`Ship::Stage`] at most.
pub const STAGE_BLOCKS_MAX: usize = 256;
/// Chunks that one [`Ship::Inode`] names at most.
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
    pub place: u64,
    /// The mutation.
    pub ship: Ship,
}

/// A mutation.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum Ship {
    /// Starts a copy of the group. From here on the member records what the copy names.
    Begin,
    /// In a copy: applied writes, at most a page. The member keeps them in memory until it gets the
    /// last list of their chunk, the [`Ship::Inode`] that doesn't name the chunk, or the end mark.
    /// Outside of a copy: see `Control::TakeWindows`.
    Windows(Vec<WindowEntry>),
    /// The next inode of the copy. The named chunks of it in the group have dirty or pinned data.
    /// In all other chunks the member drops such data with its window entries, and takes the
    /// entries that it was sent. `true`: another `Inode` with more chunks of this inode follows, in
    /// order.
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
    /// One list of a chunk at the primary; it replaces the member's list.
    Chunk(CopiedList),
    /// State of an inode in this group that stays when its chunks are gone. Sent after the chunks;
    /// it ends the copy of this inode.
    Scope(CopiedScope),
    /// Ends the copy: the member drops everything that was not named.
    End,
    /// A write of whole blocks, merged by the primary.
    Write(ShippedWrite),
    /// See `Control::Seal`.
    Seal(InodeId, Generation),
    /// See `Control::FlushDone`.
    FlushDone(FlushDone),
    /// See `Control::FlushAborted`.
    FlushAborted(InodeId, Generation),
    /// A newer view.
    View {
        /// The inode.
        inode: InodeId,
        /// Version of the view.
        version: ViewVersion,
        /// Content of the view.
        content: ContentId,
        /// Valid bytes of the object.
        valid_bytes: u64,
        /// Cuts of the view.
        cuts: Vec<Cut>,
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
    /// The tag.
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
    /// The tag that the blocks were written under.
    pub generation: Generation,
    /// Number of the first staged block.
    pub staged: u16,
}

/// Floor, view, seals and marks of an inode in one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CopiedScope {
    /// The inode.
    pub inode: InodeId,
    /// Lowest tag that may write, by fences.
    pub floor: Generation,
    /// Newest view.
    pub view: ViewVersion,
    /// Newest content.
    pub content: ContentId,
    /// Sealed generations and their high-water marks.
    pub seals: Vec<(Generation, u64)>,
    /// High-water marks of unflushed generations.
    pub marks: Vec<(Generation, u64)>,
}

/// Most wishes of each kind in one heartbeat; the others follow in later ones.
pub const WISHES_MAX: usize = 1024;

/// Membership changes that a node's cores ask for, as primaries of their groups. Each heartbeat
/// repeats them until they are done or obsolete. They decide nothing: a command of the metadata
/// plane changes the members, and only if the group is still in the wish's epoch (R43).
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Wishes {
    /// Syncing members that acknowledged the end mark of a copy and every mutation since. They
    /// should become in-sync, as the last in the order (R47). The primary already needs their acks.
    pub in_sync: Vec<Wish>,
    /// Members whose acks the primary needs but that it can't reach, or that lacked space for long
    /// and can be spared (R56). They should be removed, unless the metadata plane finds that the
    /// primary itself is cut off. Until that decision, the primary acknowledges nothing.
    pub unreachable: Vec<Wish>,
    /// Cores that want to lead all their groups anew, so that they can forget floors (R96). Each
    /// wish is valid for the map version that the core has.
    pub new_leads: Vec<(CoreRef, MapVersion)>,
}

/// A wish about one member of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct Wish {
    /// The group.
    pub pg: PgId,
    /// The epoch in which the wish is valid.
    pub epoch: PgEpoch,
    /// The member that the wish is about.
    pub member: CoreRef,
}
