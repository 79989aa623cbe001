//! Requests of the metadata plane to a core, over the core's own port, for role `Meta` only.
//! [`Control::Stats`] is also allowed for role `Controller`, for operators' tools. Every request is
//! idempotent: the leader repeats it until it gets a reply, also after a crash of either side.

use crate::grant::{ByteRange, SignedGrant};
use crate::ids::*;
use rkyv::{Archive, Deserialize, Serialize};

/// Inodes in one batch at most.
pub const BATCH_MAX: usize = 1000;
/// A usage scan reports all files of a core that has at most this many. Otherwise it reports a
/// sample of this size.
pub const USAGE_SCAN_FILES: usize = 4_096;
/// Writes of jobs wait while [`CoreStats::pressure_permille`] is above this. The remaining space is
/// reserved for other files, even while S3 is unavailable (R90).
pub const JOBS_PERMILLE_MAX: u16 = 900;

/// Entries of the deduplication windows in one page, when a group is handed over.
pub const WINDOW_PAGE: usize = 1024;

/// A request.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum Control {
    /// Ends the generation g of each inode (PROTOCOL §3). The core journals g+1 as the minimum
    /// generation, refuses writes of generations ≤ g, and pins their blocks. A repeated seal
    /// returns the same pins. Applies to every group that the core leads in this map or a newer
    /// one, below each inode's allocation limit. Reply [`ControlReply::Sealed`].
    Seal(MapVersion, Vec<SealItem>),
    /// Uploads whole files, each as one object (at most one stripe, completely on this core). Reply
    /// [`ControlReply::Stored`], one result per item.
    PutObjects(Vec<PutObject>),
    /// Uploads one stripe of a sealed generation as one multipart part. Reply
    /// [`ControlReply::Part`].
    UploadPart(UploadPart),
    /// Reports a committed flush (I3). Dirty extents of generations ≤ g become clean under the new
    /// content, and so do clean extents of the old content, truncated at `valid_bytes`. Pins of ≤ g
    /// are dropped. Applies to the groups that the core leads in this map or a newer one. `Refused`
    /// if a group changed its primary since that map: the sender has to find the new primaries.
    /// Reply [`ControlReply::Done`].
    FlushDone(MapVersion, Vec<FlushDone>),
    /// Reports an aborted flush: drops the pins of generations ≤ g. The extents stay dirty, and the
    /// minimum generation doesn't change. The map version means the same as in
    /// [`Control::FlushDone`]. Reply `Done`.
    FlushAborted(MapVersion, Vec<(InodeId, Generation)>),
    /// Installs newer layouts: journals their pending truncates and drops the truncated data. The
    /// grants have mode `Read`. Reply `Done`.
    ApplyLayouts(Vec<SignedGrant>),
    /// Drops all data and state of deleted inodes. The map version means the same as in
    /// [`Control::FlushDone`]. Reply `Done`.
    DropInodes(MapVersion, Vec<InodeId>),
    /// Drops clean chunks of these inodes, or of all inodes if the list is empty. Reply `Done`.
    EvictClean(Vec<InodeId>),
    /// Freezes a group, durably: its writes get `Frozen` until its epoch changes. Reply `Done`.
    Freeze(PgId, PgEpoch),
    /// Stops serving the group in this epoch, even reads, because another member takes over
    /// (PROTOCOL R44). Sent after `Freeze`. The core forgets this when its process restarts, but a
    /// restart also starts a new epoch (R45). Reply `Done`.
    Yield(PgId, PgEpoch),
    /// Asks for a page of the deduplication windows of a group that is frozen in this epoch,
    /// starting after (session, sequence) (PROTOCOL R27). Reply [`ControlReply::Windows`]; the last
    /// page has fewer than [`WINDOW_PAGE`] entries.
    Windows(PgId, PgEpoch, Option<(SessionId, Sequence)>),
    /// Takes over window entries, at most [`WINDOW_PAGE`], of a group that moves here in this
    /// epoch. They are journaled before the epoch is committed. A late `ReleasePg` of an older
    /// epoch doesn't remove them. Reply `Done` or `Refused`.
    TakeWindows(PgId, PgEpoch, Vec<WindowEntry>),
    /// Asks what the core holds of a group. Reply [`ControlReply::Pg`].
    PgStatus(PgId),
    /// Releases a group that other cores hold as of this epoch. Refused if the group has dirty data
    /// or pins here. Otherwise its clean data moves to the handover cache, where other cores may
    /// read it for a while. Reply `Done` or `Refused`.
    ReleasePg(PgId, PgEpoch),
    /// Drops everything of a group, even dirty data and pins. Other cores hold the group as of this
    /// epoch, perhaps without this node's acknowledgement (R24). The flag says that this core was
    /// in sync until that epoch, so other cores may read its clean data for a while. Refused if, by
    /// the core's own map, it holds the group in this epoch or a later one. Reply `Done` or
    /// `Refused`.
    DiscardPg(PgId, PgEpoch, bool),
    /// Fetches chunks of a file into the cache. The grant has mode `Read`. Reply `Done`.
    Warm(SignedGrant, ByteRange),
    /// Asks for a page of the usage scan: the files that the core holds, with their bytes. Reply
    /// [`ControlReply::UsageScan`].
    UsageScan(UsageScanCursor),
    /// Asks for the core's counters. Reply [`ControlReply::Stats`].
    Stats,
    /// Asks how much of a file the core has in the groups that it leads, from this chunk on. Clean
    /// data of another content id doesn't count. Reply [`ControlReply::FileUsage`].
    FileUsage(InodeId, ContentId, ChunkIndex),
    /// Makes the node fetch this version of the map if it lacks it. Reply `Done`, once the node has
    /// it.
    AwaitMap(MapVersion),
}

/// One inode of a [`Control::Seal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SealItem {
    /// The inode.
    pub inode: InodeId,
    /// The generation that ends.
    pub generation: Generation,
    /// The inode's allocation limit in bytes: no grant ever allowed a write past it.
    pub alloc_limit: u64,
}

/// What a core holds of a sealed inode.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SealedItem {
    /// The inode.
    pub inode: InodeId,
    /// The sealed generation.
    pub generation: Generation,
    /// Dirty ranges of generations ≤ g on this core, coalesced, in bytes of the file.
    pub extents: Vec<ByteRange>,
    /// One past the last byte that was written on this core under generations ≤ g and not
    /// truncated. 0 if there is no such byte.
    pub high_water: u64,
}

/// The condition of an S3 mutation.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum PutCondition {
    /// None: the server doesn't support conditions, or the key was looked up just before.
    None,
    /// The key must not exist.
    IfAbsent,
    /// The key must hold this etag.
    IfMatch(String),
}

/// Uploads one whole file of at most one stripe.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PutObject {
    /// S3 must refuse the request after this time of its clock, in seconds since 1970 (R32).
    pub expires_s: Option<u64>,
    /// The inode and its sealed generation.
    pub inode: InodeId,
    /// The sealed generation.
    pub generation: Generation,
    /// A grant with mode `Read`. Its layout names the existing object, which has the clean ranges.
    pub grant: SignedGrant,
    /// Key to write.
    pub key: String,
    /// Bytes of the file; at most [`STRIPE_BYTES`].
    pub size: u64,
    /// Object metadata, the nonce included.
    pub metadata: Vec<(String, String)>,
    /// Condition of the PUT.
    pub condition: PutCondition,
}

/// Uploads one stripe as a part of a multipart upload.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct UploadPart {
    /// The inode.
    pub inode: InodeId,
    /// The sealed generation.
    pub generation: Generation,
    /// A grant with mode `Read`. Its layout names the existing object, which has the clean ranges.
    pub grant: SignedGrant,
    /// Key of the upload.
    pub key: String,
    /// S3's upload id.
    pub upload_id: String,
    /// S3's part number: the stripe's index plus one.
    pub part_number: u32,
    /// The stripe to upload.
    pub stripe: StripeIndex,
    /// Bytes of the part (the last one is short).
    pub length: u32,
}

/// The result of one S3 mutation.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum StoreOutcome {
    /// S3 confirmed it.
    Stored {
        /// The object's (or part's) etag.
        etag: String,
        /// Only for a part: the CRC-32C of each 256 KiB that was sent.
        crcs: Vec<u32>,
    },
    /// 412, 404 or 409: the condition did not hold. The caller looks the object up.
    ConditionFailed,
    /// The reply was lost, so the mutation may have happened. The caller looks the object up.
    Ambiguous,
    /// The mutation certainly did not happen; try later.
    Failed(String),
    /// The file's existing object is no longer the one that the layout names.
    BaseGone,
    /// This core doesn't have the sealed generation (moved, or restarted empty): seal again.
    NotSealed,
    /// A device error, or a checksum mismatch that could not be repaired.
    Damaged(String),
    /// S3 refused the mutation, and will do so until a person changes something.
    Refused(String),
}

/// A committed flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FlushDone {
    /// The inode.
    pub inode: InodeId,
    /// The flushed generation.
    pub generation: Generation,
    /// The new content id of the object.
    pub content: ContentId,
    /// The content id before the flush. Clean chunks with any other content id are dropped.
    pub old_content: ContentId,
    /// min(length, limit) of the new backing: clean data past it is dropped.
    pub valid_bytes: u64,
    /// Valid bytes of the old content when the object was made (its limit at that time).
    pub old_valid_bytes: u64,
}

/// An entry of a session's deduplication window: a write that was applied, and that the client may
/// send again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct WindowEntry {
    /// The session that wrote.
    pub session: SessionId,
    /// The session has the replies to all sequences below this one.
    pub below: Sequence,
    /// Sequence of the write.
    pub sequence: Sequence,
    /// The generation under which the write was applied.
    pub generation: Generation,
    /// The inode it wrote to.
    pub inode: InodeId,
    /// The chunk it wrote to: a copy of a group never brings an entry without its data (R46).
    pub chunk: ChunkIndex,
}

/// What a core holds of a placement group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PgHolding {
    /// Bytes of dirty data.
    pub dirty_bytes: u64,
    /// Pinned inodes.
    pub pins: u64,
    /// Inodes with dirty data, at most [`BATCH_MAX`] of them.
    pub dirty_inodes: Vec<InodeId>,
    /// Whether the group is frozen.
    pub frozen: bool,
}

/// Counters of a core.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct CoreStats {
    /// Bytes of the device that may hold chunks.
    pub capacity_bytes: u64,
    /// Dirty bytes (not yet in S3), pinned ones included.
    pub dirty_bytes: u64,
    /// Clean bytes (cache).
    pub clean_bytes: u64,
    /// Inodes with pins.
    pub pins: u64,
    /// Read requests answered.
    pub reads: u64,
    /// Write requests answered.
    pub writes: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub write_bytes: u64,
    /// Processor time that the core's thread used, in ms.
    pub busy_ms: u64,
    /// Journal batches that became durable since the store was opened. The mutations of a batch
    /// share one sync.
    pub journal_batches: u64,
    /// Mutations in these batches, also those of the metadata plane and of the cache.
    pub journal_records: u64,
    /// Syncs of the device whose duration was measured.
    pub syncs: u64,
    /// The total duration of those syncs, in ms.
    pub sync_ms: u64,
    /// The duration of recent syncs, in ms ([`crate::stats::SyncTimes::recent_ms`]).
    pub recent_sync_ms: u64,
    /// Reads that found the blocks on the device.
    pub hits: u64,
    /// Reads that were answered only from copies in memory.
    pub dram_hits: u64,
    /// Bytes of those copies.
    pub dram_bytes: u64,
    /// Reads that went to S3.
    pub misses: u64,
    /// An estimate of the missed bytes that would have been cache hits if the cluster had one more
    /// node of this size.
    pub ghost_bytes: u64,
    /// Total time that requests waited for the core, in ms. It is counted only while the core is
    /// saturated: a core with idle time keeps no request waiting for long.
    pub wait_ms: u64,
    /// Time in which the core's device was saturated, in ms: 16 or more reads and writes waited for
    /// it.
    pub device_ms: u64,
    /// Refused frames: malformed, wrong keys, forged or stale grants (I12).
    pub refused_frames: u64,
    /// Handshakes that failed.
    pub refused_handshakes: u64,
    /// Forged or stale grants.
    pub refused_grants: u64,
    /// Checksum mismatches found (I10).
    pub checksum_errors: u64,
    /// Mismatches repaired from S3.
    pub checksum_repairs: u64,
    /// Clean bytes evicted.
    pub evicted_bytes: u64,
    /// Cache fills whose data came from the group's former primary instead of S3.
    pub peer_reads: u64,
    /// Live connections.
    pub connections: u64,
    /// In the groups that this core leads, the members without a complete copy: new members, and
    /// members that fell behind after a lost connection.
    pub members_syncing: u64,
    /// Bytes of copies sent to members.
    pub copied_bytes: u64,
    /// Mutations sent to members as primary.
    pub replicated: u64,
    /// Mutations received from primaries as a member.
    pub followed: u64,
    /// Replies that had to wait for another member after the mutation was durable here.
    pub replication_waits: u64,
    /// Bytes that the background scrub compared with their checksums.
    pub scrubbed_bytes: u64,
    /// Scrubs of the whole device.
    pub scrub_passes: u64,
    /// Damaged blocks that S3 doesn't have, found by the last scrub and by the current one so far.
    pub damaged_blocks: u64,
    /// How much of the capacity for dirty data is used, in thousandths: blocks of the device, the
    /// index on it, or RAM, whichever is scarcest. 1000: a write was just refused for lack of
    /// space.
    pub pressure_permille: u16,
}

/// A reply to [`Control`].
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "short-lived; one at a time")]
pub enum ControlReply {
    /// Done.
    Done,
    /// Not done, with the reason.
    Refused(String),
    /// Reply to `Seal`.
    Sealed(Vec<SealedItem>),
    /// Reply to `PutObjects`, in order.
    Stored(Vec<StoreOutcome>),
    /// Reply to `UploadPart`.
    Part(StoreOutcome),
    /// Reply to `Windows`.
    Windows(Vec<WindowEntry>),
    /// Reply to `PgStatus`.
    Pg(PgHolding),
    /// A page of a usage scan.
    UsageScan(UsageScan),
    /// Reply to `Stats`.
    Stats(CoreStats),
    /// A file's usage, and the chunk at which the next request begins (`None` at the file's end).
    FileUsage(FileUsage, Option<ChunkIndex>),
}

/// The position at which a usage scan continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct UsageScanCursor {
    /// The first inode.
    pub from: InodeId,
    /// Selects the sample. It is random for the first page.
    pub phase: u64,
}

/// The space that a file takes on a core. In a sample, one entry also represents other small files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FileUsage {
    /// The file.
    pub inode: InodeId,
    /// Bytes of its blocks.
    pub bytes: u64,
    /// The part of `bytes` that S3 doesn't have.
    pub dirty_bytes: u64,
}

/// A page of a usage scan: files that a core holds (docs/change/PROTOCOL.md, R124).
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct UsageScan {
    /// The files.
    pub files: Vec<FileUsage>,
    /// `None`: this is the last page.
    pub next: Option<UsageScanCursor>,
}
