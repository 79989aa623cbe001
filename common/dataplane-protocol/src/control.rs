//! Requests of the metadata plane to a core, over the core's own port, for role `Meta` only.
//! [`ControlRequest::Stats`] is also allowed for role `Controller`, for operators' tools. Every request is
//! idempotent: the leader repeats it until it gets a reply, also after a crash of either side.

use crate::grant::{ByteRange, SignedGrant};
use crate::ids::*;
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of inodes in one control request or reply.
pub const INODES_PER_REQUEST_MAX: usize = 1000;
/// Maximum number of files that a core reports in a usage scan. A core with more files reports a
/// sample of this size.
pub const USAGE_SCAN_FILES_MAX: usize = 4_096;
/// Writes to files of jobs wait while a core's space for dirty data is fuller than this, in
/// thousandths ([`CoreStats::pressure_permille`]). The remaining space is reserved for other files,
/// even while S3 is unavailable (R90).
pub const JOB_WRITE_SPACE_PRESSURE_MAX: u16 = 900;

/// Maximum number of write deduplication entries in one message, when a placement group moves to
/// another core.
pub const DEDUP_ENTRIES_PER_PAGE_MAX: usize = 1024;

/// A request of the metadata leader to one core of a data node.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum ControlRequest {
    /// Seals a generation of each inode for a flush (PROTOCOL §3). The core journals the next
    /// generation as the minimum, refuses writes of the sealed and older generations, and pins
    /// their blocks. A repeated seal returns the same pins. Applies to each placement group below
    /// the inode's allocation limit that the core leads in this cluster map or a newer one. Reply
    /// [`ControlReply::Sealed`].
    Seal(MapVersion, Vec<InodeSealRequest>),
    /// Uploads whole files to S3, each as one object. Each file has at most one stripe, which is on
    /// this core. Reply [`ControlReply::Stored`], with one result per file.
    PutObjects(Vec<PutObject>),
    /// Uploads one stripe of a sealed generation as one multipart part. Reply
    /// [`ControlReply::Part`].
    UploadPart(UploadPart),
    /// Reports committed flushes (I3). Dirty extents up to the flushed generation become clean
    /// under the new content id. So do clean extents of the old content, truncated at
    /// `new_object_valid_bytes`. Pins up to that generation are dropped. Applies to the placement groups that
    /// the core leads in this cluster map or a newer one. If a group has changed its primary since
    /// that map, the reply is `Refused`, and the sender must find the new primaries. Otherwise
    /// reply [`ControlReply::Done`].
    FlushDone(MapVersion, Vec<FlushCommitNotification>),
    /// Reports aborted flushes: the core drops each inode's pins up to the given generation. The
    /// extents stay dirty, and the minimum generation doesn't change. The cluster map version means
    /// the same as in [`ControlRequest::FlushDone`]. Reply `Done`.
    FlushAborted(MapVersion, Vec<(InodeId, Generation)>),
    /// Installs the newer file layouts in these read grants: the core journals the pending
    /// truncates and drops the truncated data. Reply `Done`.
    ApplyLayouts(Vec<SignedGrant>),
    /// Drops all data and state of deleted inodes. The cluster map version means the same as in
    /// [`ControlRequest::FlushDone`]. Reply `Done`.
    DropInodes(MapVersion, Vec<InodeId>),
    /// Drops clean chunks of these inodes, or of all inodes if the list is empty. Reply `Done`.
    EvictClean(Vec<InodeId>),
    /// Freezes a placement group durably: the core refuses writes to the group with `Frozen` until
    /// the group's epoch changes. Reply `Done`.
    Freeze(PgId, PgEpoch),
    /// Stops serving the placement group in this epoch, even reads, because another member takes
    /// over (PROTOCOL R44). Sent after `Freeze`. The core forgets this when its process restarts,
    /// but a restart also starts a new epoch (R45). Reply `Done`.
    Yield(PgId, PgEpoch),
    /// Asks for a page of a frozen placement group's write deduplication entries, starting after
    /// the given session and sequence number (PROTOCOL R27). Reply [`ControlReply::Windows`]; the
    /// last page has fewer than [`DEDUP_ENTRIES_PER_PAGE_MAX`] entries.
    Windows(PgId, PgEpoch, Option<(SessionId, Sequence)>),
    /// Gives the core up to [`DEDUP_ENTRIES_PER_PAGE_MAX`] write deduplication entries of a
    /// placement group that moves to the core in this epoch. The core journals the entries before
    /// the epoch is committed, and a late `ReleasePg` of an older epoch doesn't remove them. Reply
    /// `Done` or `Refused`.
    TakeWindows(PgId, PgEpoch, Vec<DedupEntry>),
    /// Asks what the core holds of a placement group. Reply [`ControlReply::Pg`].
    PgStatus(PgId),
    /// Tells the core that other cores hold a placement group as of this epoch. Refused if this
    /// core has dirty data or pins of the group. Otherwise the group's clean data goes to the
    /// handover cache, from which the new members may read it for a while. Reply `Done` or
    /// `Refused`.
    ReleasePg(PgId, PgEpoch),
    /// Makes the core drop all data of a placement group, even dirty data and pins. Other cores
    /// hold the group as of this epoch, perhaps without this node's acknowledgement (R24). The flag
    /// says that this core was in sync until that epoch, so the new members may read its clean data
    /// for a while. Refused if the core's own cluster map lists it as a member in this epoch or a
    /// later one. Reply `Done` or `Refused`.
    DiscardPg(PgId, PgEpoch, bool),
    /// Fetches chunks of a file into the cache. The grant has mode `Read`. Reply `Done`.
    Warm(SignedGrant, ByteRange),
    /// Asks for a page of the usage scan: the files that the core holds, with their bytes. Reply
    /// [`ControlReply::UsageScan`].
    UsageScan(UsageScanCursor),
    /// Asks for the core's counters. Reply [`ControlReply::Stats`].
    Stats,
    /// Asks how many bytes of a file the core has as a primary, from this chunk on. Clean data with
    /// another content id doesn't count. Reply [`ControlReply::FileUsage`].
    FileUsage(InodeId, ContentId, ChunkIndex),
    /// Makes the node fetch this version of the cluster map, if the node's map is older. Reply
    /// `Done`, once the node has that version.
    AwaitMap(MapVersion),
}

/// One inode of a [`ControlRequest::Seal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct InodeSealRequest {
    /// The inode.
    pub inode: InodeId,
    /// The generation to seal: later writes of this generation are refused.
    pub generation_to_seal: Generation,
    /// The inode's allocation limit in bytes: no grant ever allowed a write past it.
    pub write_offset_limit: u64,
}

/// What a core holds of a sealed inode.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct InodeSealReply {
    /// The inode.
    pub inode: InodeId,
    /// The sealed generation.
    pub sealed_generation: Generation,
    /// The file's byte ranges that are dirty on this core in the sealed generation or an older one.
    /// Adjacent ranges are merged.
    pub dirty_ranges: Vec<ByteRange>,
    /// The highest end offset that was written on this core up to the sealed generation, and not
    /// truncated since. 0 if nothing was written.
    pub written_end_offset: u64,
}

/// The precondition of an S3 request that writes or deletes an object.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum PutPrecondition {
    /// No precondition: the S3 server supports none, or the key was looked up just before.
    None,
    /// The key must not exist.
    IfAbsent,
    /// The key must hold this etag.
    IfMatch(String),
}

/// The arguments for uploading one whole file, of at most one stripe, with a single PUT.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PutObject {
    /// When the PUT's signature expires, in seconds since 1970 by S3's clock. S3 refuses the
    /// request afterwards (R32).
    pub signature_expires_at_unix_s: Option<u64>,
    /// The file to upload.
    pub inode: InodeId,
    /// The sealed generation.
    pub sealed_generation: Generation,
    /// A grant with mode `Read`. Its layout names the existing object, which has the clean ranges.
    pub grant: SignedGrant,
    /// The S3 key to write.
    pub key: String,
    /// Bytes of the file; at most [`STRIPE_BYTES`].
    pub size: u64,
    /// The object's metadata, including the nonce that identifies this attempt.
    pub metadata: Vec<(String, String)>,
    /// Condition of the PUT.
    pub precondition: PutPrecondition,
}

/// Uploads one stripe as a part of a multipart upload.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct UploadPart {
    /// The inode.
    pub inode: InodeId,
    /// The sealed generation.
    pub sealed_generation: Generation,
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
    /// Length of the part in bytes. Only the last part is shorter than a stripe.
    pub length: u32,
}

/// The result of one S3 mutation.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum S3UploadOutcome {
    /// S3 confirmed the request.
    Stored {
        /// The object's (or part's) etag.
        etag: String,
        /// The CRC-32C of each 256 KiB that was sent. Set only for a part of a multipart upload.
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
    /// This core doesn't have the sealed generation, because the placement group has moved or the
    /// core restarted without data. The leader must seal again.
    NotSealed,
    /// A device error, or a checksum mismatch that could not be repaired.
    Damaged(String),
    /// S3 refused the mutation, and will do so until a person changes something.
    Refused(String),
}

/// A report to a core that a flush is committed, so that S3 has the file up to a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FlushCommitNotification {
    /// The inode.
    pub inode: InodeId,
    /// The flushed generation.
    pub flushed_generation: Generation,
    /// The new content id of the object.
    pub new_content_id: ContentId,
    /// The content id before the flush. Clean chunks with any other content id are dropped.
    pub old_content_id: ContentId,
    /// Number of bytes of the new S3 object that belong to the file. Clean data past this offset is
    /// dropped.
    pub new_object_valid_bytes: u64,
    /// Number of bytes of the old content that belonged to the file when the new object was
    /// written.
    pub old_object_valid_bytes: u64,
}

/// An entry of a session's deduplication window: a write that was applied, and that the client may
/// send again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DedupEntry {
    /// The session that wrote.
    pub session: SessionId,
    /// The client has the replies to all its writes with a lower sequence number than this.
    pub lowest_unanswered_sequence: Sequence,
    /// Sequence number of the write.
    pub request_sequence: Sequence,
    /// The generation under which the write was applied.
    pub write_generation: Generation,
    /// The inode that was written.
    pub inode: InodeId,
    /// The chunk that was written. When a placement group is copied, the entry goes with this
    /// chunk, so that no member has the entry without its data (R46).
    pub chunk: ChunkIndex,
}

/// What a core holds of a placement group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PgDirtyState {
    /// Bytes of dirty data.
    pub dirty_bytes: u64,
    /// Number of inodes with blocks that are pinned for a flush.
    pub flush_pinned_inode_count: u64,
    /// Inodes with dirty data, at most [`INODES_PER_REQUEST_MAX`] of them.
    pub dirty_inodes: Vec<InodeId>,
    /// Whether the placement group is frozen, and so refuses writes.
    pub is_frozen: bool,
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
    /// Bytes of the core's device file that are available for file data.
    pub capacity_bytes: u64,
    /// Dirty bytes (not yet in S3), pinned ones included.
    pub dirty_bytes: u64,
    /// Clean bytes (cache).
    pub clean_bytes: u64,
    /// Number of inodes with blocks that are pinned for a flush.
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
    /// Number of mutations in all journal batches, including those for the metadata plane and for
    /// the cache.
    pub journal_records: u64,
    /// Syncs of the device whose duration was measured.
    pub syncs: u64,
    /// The total duration of the measured syncs, in ms.
    pub sync_ms: u64,
    /// The duration of recent syncs, in ms ([`crate::stats::DiskSyncLatency::recent_sync_latency_ms`]).
    pub recent_sync_ms: u64,
    /// Number of reads that were answered from the cache on the device.
    pub hits: u64,
    /// Reads that were answered entirely from the cache in RAM.
    pub dram_hits: u64,
    /// Bytes of the cache in RAM.
    pub dram_bytes: u64,
    /// Number of reads that had to fetch their data from S3.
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
    /// Reads into the cache whose data came from the placement group's former primary instead of
    /// S3.
    pub peer_reads: u64,
    /// Live connections.
    pub connections: u64,
    /// Number of members without a complete copy, in the placement groups that this core leads: new
    /// members, and members that fell behind after a lost connection.
    pub members_syncing: u64,
    /// Bytes that this core sent to bring other members of its placement groups in sync.
    pub copied_bytes: u64,
    /// Mutations that this core, as a primary, sent to other members.
    pub replicated: u64,
    /// Mutations that this core, as a backup, received from primaries.
    pub followed: u64,
    /// Replies that had to wait for another member after the mutation was durable here.
    pub replication_waits: u64,
    /// Bytes that the background scrub compared with their checksums.
    pub scrubbed_bytes: u64,
    /// Number of completed scrubs of the whole device.
    pub scrub_passes: u64,
    /// Damaged blocks that S3 doesn't have, found by the last scrub and by the current one so far.
    pub damaged_blocks: u64,
    /// How much of the capacity for dirty data is used, in thousandths: blocks of the device, the
    /// index on it, or RAM, whichever is scarcest. 1000: a write was just refused for lack of
    /// space.
    pub pressure_permille: u16,
}

/// A reply to [`ControlRequest`].
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "short-lived; one at a time")]
pub enum ControlReply {
    /// The request succeeded, and has no further result.
    Done,
    /// Not done, with the reason.
    Refused(String),
    /// Reply to `Seal`.
    Sealed(Vec<InodeSealReply>),
    /// Reply to `PutObjects`, in order.
    Stored(Vec<S3UploadOutcome>),
    /// Reply to `UploadPart`.
    Part(S3UploadOutcome),
    /// Reply to `Windows`.
    Windows(Vec<DedupEntry>),
    /// Reply to `PgStatus`.
    Pg(PgDirtyState),
    /// A page of a usage scan.
    UsageScan(FileUsageScanPage),
    /// Reply to `Stats`.
    Stats(CoreStats),
    /// A file's usage, and the chunk at which the next request begins (`None` at the file's end).
    FileUsage(FileUsage, Option<ChunkIndex>),
}

/// The position at which a usage scan continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct UsageScanCursor {
    /// The first inode that the next page covers.
    pub first_inode: InodeId,
    /// Selects which small files are in the sample. The caller chooses a random value for the first
    /// page.
    pub sampling_phase_bytes: u64,
}

/// The space that a file takes on a core. In a sample, one entry also represents other small files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FileUsage {
    /// The file.
    pub inode: InodeId,
    /// Bytes of the file's blocks on this core.
    pub bytes: u64,
    /// Bytes of the file's blocks on this core that S3 doesn't have yet.
    pub dirty_bytes: u64,
}

/// A page of a usage scan: files that a core holds (docs/change/PROTOCOL.md, R124).
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FileUsageScanPage {
    /// The space that each reported file takes.
    pub files: Vec<FileUsage>,
    /// Where the next page starts. `None`: this is the last page.
    pub next_page_cursor: Option<UsageScanCursor>,
}
