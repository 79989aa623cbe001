//! Control requests, which the metadata leader sends to a data node core (one thread with its own
//! port and device file).
//!
//! Only a metadata server may send them, with one exception: the controller and operators' tools
//! may send [`ControlRequest::Stats`]. The requests that change the core's state are idempotent, so
//! the leader can repeat them until it gets a reply, also after a crash of either side.
//! [`ControlRequest::PutObjects`] is not simply repeated: without a reply, its outcome counts as
//! unknown.

use crate::codec::Needs;
use crate::grant::{ByteRange, SignedGrant};
use crate::ids::*;
use crate::io::IoFallbacks;
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of inodes in one control request or reply.
pub const INODES_PER_REQUEST_MAX: usize = 1000;
/// Maximum number of files that a data node core lists when the leader asks how much space each
/// file takes there. A core with more files reports a sample of this size.
pub const USAGE_SCAN_FILES_MAX: usize = 4_096;
/// The limit for writes to jobs' temporary files, in thousandths of the space that a core allows
/// for dirty data ([`CoreStats::pressure_permille`]). Above this level, those writes wait. The rest
/// of the space thus stays free for ordinary files, even while S3 is unavailable (R90).
pub const JOB_SPACE_PRESSURE_PERMILLE_MAX: u16 = 900;

/// Maximum number of write deduplication entries in one message, when a placement group moves to
/// another core.
pub const DEDUP_ENTRIES_PER_PAGE_MAX: usize = 1024;

/// A request of the metadata leader to one core of a data node.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum ControlRequest {
    /// Starts the flush of these files to S3 (PROTOCOL R3–R10). Each write carries a per-file
    /// number, its write generation. A flush uploads all writes up to one generation. For each
    /// file, the core:
    ///
    /// 1. durably records that it refuses further writes of that generation and older ones;
    /// 2. pins the blocks written so far, so that they stay unchanged until they are uploaded.
    ///
    /// The core does so in each placement group that may have data of the file, if the core is that
    /// group's primary. It decides by a cluster map of at least the given version.
    ///
    /// A repeated request returns the same pinned ranges. Reply [`ControlReply::Sealed`], or
    /// `Refused` if a placement group has changed its primary since that version.
    Seal(MapVersion, Vec<WriteGenerationSealRequest>),
    /// Uploads whole files to S3, each with a single PUT. Each file has at most 16 MiB. Files are
    /// spread over placement groups in stripes of that size, so the receiver has all of the file's
    /// data. Reply [`ControlReply::Stored`], with one result per file.
    PutObjects(Vec<PutObject>),
    /// Uploads one 16 MiB stripe of a file that is being flushed, as one part of an S3 multipart
    /// upload. Reply [`ControlReply::Part`].
    UploadPart(UploadPart),
    /// Tells the core that these files' flushes are complete. S3 has confirmed the new objects, so
    /// their data may count as clean (I3). For each file, the core:
    ///
    /// - marks the flushed data as clean;
    /// - keeps the cached data that the new object shares with the old one, up to
    ///   `new_object_valid_bytes`;
    /// - unpins the blocks that it kept for this flush and earlier ones.
    ///
    /// The core does so only in placement groups where it is the primary. It decides by a cluster
    /// map of at least the given version.
    ///
    /// Reply [`ControlReply::Done`]. If a group has changed its primary since that version, the
    /// reply is `Refused`, and the sender must find the new primaries.
    FlushDone(MapVersion, Vec<FlushCommitNotification>),
    /// Tells the core that these files' flushes to S3 were aborted. Each flush is identified by its
    /// write generation, a per-file number that writes carry. The core unpins the blocks that it
    /// kept for that flush and earlier ones. The data stays dirty, and writes of that generation
    /// stay refused.
    ///
    /// Reply `Done`, or `Refused` if a placement group has changed its primary since the given
    /// cluster map version.
    FlushAborted(MapVersion, Vec<(InodeId, Generation)>),
    /// Makes the data node apply files' pending truncates: the node journals them, and drops the
    /// truncated data. Each entry is a signed read permission for one file, which also lists that
    /// file's truncates. Reply `Done`.
    ApplyLayouts(Vec<SignedGrant>),
    /// Makes the core drop all data and state of deleted inodes. Reply `Done`, or `Refused` if a
    /// placement group has changed its primary since the given cluster map version.
    DropInodes(MapVersion, Vec<InodeId>),
    /// Drops clean chunks of these inodes, or of all inodes if the list is empty. Reply `Done`.
    EvictClean(Vec<InodeId>),
    /// Freezes a placement group at its primary. The primary records this durably, and refuses
    /// writes to the group with `Frozen` until the group's epoch changes. Reply `Done`.
    Freeze(PgId, PgEpoch),
    /// Makes the primary stop serving the placement group in this epoch, even for reads, because
    /// another member takes over (PROTOCOL R44). Sent after `Freeze`, which stops only writes.
    /// Reply `Done`.
    ///
    /// The core doesn't store this order durably. That is safe, because a restart of its process
    /// starts a new epoch (R45).
    Yield(PgId, PgEpoch),
    /// Asks the old primary of a migrating placement group for its write deduplication entries, by
    /// which a primary recognises retried writes (PROTOCOL R27). The group must already refuse
    /// writes (`Freeze`).
    ///
    /// Reply [`ControlReply::Windows`], with the page of entries after the given session and
    /// sequence number. The last page has fewer than [`DEDUP_ENTRIES_PER_PAGE_MAX`] entries.
    Windows(PgId, PgEpoch, Option<(SessionId, Sequence)>),
    /// Passes records of applied writes to the new primary of a migrating placement group. With
    /// them, the new primary recognises retries of writes that the old primary has applied. One
    /// request has at most [`DEDUP_ENTRIES_PER_PAGE_MAX`] records. Reply `Done` or `Refused`.
    ///
    /// `PgEpoch` is the group's first epoch with the new primary. That primary journals the records
    /// before the epoch is committed. They survive a delayed [`Self::ReleasePg`] from an older
    /// epoch.
    TakeWindows(PgId, PgEpoch, Vec<DedupEntry>),
    /// Asks how much unflushed data the core has in a placement group, and whether the group
    /// refuses writes. Reply [`ControlReply::Pg`].
    PgStatus(PgId),
    /// Tells the core that a placement group has migrated to other cores, as of the given epoch.
    /// The core parks the group's clean data (R284), so that the new members can read it from there
    /// instead of from S3.
    ///
    /// Reply `Done`, or `Refused` if the core still has dirty data of the group, or blocks pinned
    /// for a flush.
    ReleasePg(PgId, PgEpoch),
    /// Like `ReleasePg`, but the core also drops the group's dirty data, and its blocks pinned for
    /// a flush. The group was reassigned to other cores in the given epoch. This node may have been
    /// unreachable then, and so may never have acknowledged the change (R24).
    ///
    /// The `bool` is unused, and `false`.
    ///
    /// Reply `Done`. Reply `Refused` if the core's own cluster map lists the core as a member in
    /// that epoch or a later one.
    DiscardPg(PgId, PgEpoch, bool),
    /// Makes the core fetch a byte range of a file into its cache. The signed access grant has mode
    /// `Read`, and names the file and its S3 object. Reply `Done`.
    Warm(SignedGrant, ByteRange),
    /// Asks which files have data on this core, and how many bytes each. The list comes in pages,
    /// and is used to charge cache usage to the files' owners. Reply [`ControlReply::UsageScan`].
    UsageScan(UsageScanCursor),
    /// Asks for the core's counters. Reply [`ControlReply::Stats`].
    Stats,
    /// Asks one thread (core) of a data node how many bytes of a file it stores, from the given
    /// chunk on. Only placement groups with this core as primary count. `ContentId` names a version
    /// of the file's S3 object, and cached data of other versions doesn't count. Reply
    /// [`ControlReply::FileUsage`].
    FileUsage(InodeId, ContentId, ChunkIndex),
    /// Makes the node fetch this version of the cluster map, if the node's map is older. Reply
    /// `Done`, once the node has that version or a newer one. Reply `Refused` if a placement group
    /// has changed its primary since that version.
    AwaitMap(MapVersion),
    /// Like `Warm`, but first marks the range as kept, so that it is evicted last (R287). Reply
    /// `Refused`, without a fetch, if kept data would take more than half of the core.
    Keep {
        /// A grant to read the file.
        #[rkyv(with = Needs<2>)]
        grant: SignedGrant,
        /// One stripe of the file.
        #[rkyv(with = Needs<2>)]
        range: ByteRange,
        /// When an operator last stopped keeping a path, as a version of the user table. At a
        /// higher value than it knows, the core soon drops the marks that aren't renewed.
        #[rkyv(with = Needs<2>)]
        last_removal: u64,
    },
    /// Fetches the bytes of a range that the core neither has nor is fetching, for a read that may
    /// come (R296, R297). They count as unread. Reply [`ControlReply::Fetched`].
    Fetch {
        /// A grant to read the file.
        #[rkyv(with = Needs<3>)]
        grant: SignedGrant,
        /// A part of one stripe of the file.
        #[rkyv(with = Needs<3>)]
        range: ByteRange,
        /// `false`: a client is opening the file. `true`: the fetch is a guess, so it gives way to
        /// reads, and reports no error.
        #[rkyv(with = Needs<3>)]
        is_prefetch: bool,
    },
    /// Like `FileUsage`, for up to [`INODES_PER_REQUEST_MAX`] files. Reply
    /// [`ControlReply::CachedBytes`].
    CachedBytes(#[rkyv(with = Needs<3>)] Vec<(InodeId, ContentId, ChunkIndex)>),
}

/// What one core has of a file, in whole blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CachedBytes {
    /// The dirty bytes, and the clean ones of the file's present object.
    pub stored_bytes: u64,
    /// The part of them that is marked as kept.
    pub kept_bytes: u64,
    /// If the count is incomplete: the chunk from which the caller should ask again.
    pub next_chunk: Option<ChunkIndex>,
}

/// What a reply of S3 says about an object, besides its bytes.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ObjectHeaders {
    /// The object's etag.
    pub etag: String,
    /// The size of the whole object, in bytes.
    pub size: u64,
    /// When the object was written, in seconds since 1970.
    pub last_modified_s: u64,
    /// The user metadata, and the headers that a HEAD keeps.
    pub metadata: Vec<(String, String)>,
}

/// The result of a [`ControlRequest::Fetch`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum FetchOutcome {
    /// The core has the range, or another request is fetching the rest.
    Done {
        /// The bytes that this request has fetched.
        bytes: u64,
        /// From this request's GET of the object's first bytes. `None` if there was none, or if the
        /// store's GETs show less than its HEADs.
        headers: Option<ObjectHeaders>,
    },
    /// The object was replaced or deleted.
    Changed,
    /// S3 refuses to read the object, or the object is archived.
    Refused,
    /// S3 doesn't answer or wants fewer requests, or the core couldn't fetch.
    Failed,
}

/// Asks a data node to prepare one file for a flush to S3. The node closes the set of writes that
/// the flush will upload, so that later writes go into the next flush. Part of
/// [`ControlRequest::Seal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct WriteGenerationSealRequest {
    /// The file that is about to be flushed to S3.
    pub inode: InodeId,
    /// The write generation to flush. Each write carries such a per-file number, and the flush
    /// uploads all writes up to this one. From now on the data node refuses writes with this
    /// number.
    pub generation_to_seal: Generation,
    /// The file offset beyond which no client was ever allowed to write. It tells the core which
    /// placement groups may have data of the file.
    pub write_offset_limit: u64,
}

/// A data node core's reply to the start of a file's flush: which unflushed data of the file the
/// core has, and now keeps unchanged for the upload.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct WriteGenerationSealReply {
    /// The file that is being flushed, as named in the request.
    pub inode: InodeId,
    /// The request's `generation_to_seal`. The flush uploads the file's writes up to this write
    /// generation, and the data node now refuses further writes with this number.
    pub sealed_generation: Generation,
    /// The file's byte ranges that are dirty on this core, and that this flush must upload. Writes
    /// made for a later flush are not included. Adjacent ranges are merged.
    pub dirty_ranges: Vec<ByteRange>,
    /// The highest end offset of the writes in this flush, or 0 if there are none. Only writes that
    /// the replying core has received count. A later truncate lowers the value.
    pub written_end_offset: u64,
}

/// The precondition of an S3 request that writes or deletes an object.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum PutPrecondition {
    /// The request has no precondition. Used if the S3 server supports none. Also used if the
    /// sender instead checks the key with a lookup, just before the request.
    None,
    /// The key must not exist.
    IfAbsent,
    /// The key must hold this etag.
    IfMatch(String),
}

/// The arguments for uploading one whole file, of at most 16 MiB, with a single PUT.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PutObject {
    /// When the PUT's signature expires, in seconds since 1970 by S3's clock. S3 refuses the
    /// request afterwards. So if the reply is lost, the leader knows from when on the PUT can no
    /// longer take effect (R32).
    pub signature_expires_at_unix_s: Option<u64>,
    /// The file to upload.
    pub inode: InodeId,
    /// The write generation (the number of the flush that a write belongs to) to upload. The core
    /// has kept that generation's blocks unchanged since the flush began.
    pub sealed_generation: Generation,
    /// A signed access grant for reading the file. It names the file's existing S3 object, which
    /// has the bytes that were not rewritten since the last flush.
    pub read_access_grant: SignedGrant,
    /// The S3 key to write.
    pub s3_key: String,
    /// The size of the file, and so of the new object, in bytes. At most 16 MiB (`STRIPE_BYTES`).
    pub size: u64,
    /// The S3 metadata of the new object. It includes the request nonce, a random number by which
    /// the leader recognises this PUT's object if the reply is lost.
    pub metadata: Vec<(String, String)>,
    /// Condition of the PUT.
    pub precondition: PutPrecondition,
}

/// The arguments for uploading one 16 MiB stripe of a file as one part of an S3 multipart upload.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct UploadPart {
    /// The inode.
    pub inode: InodeId,
    /// The write generation (the number of the flush that a write belongs to) to upload. The core
    /// has kept that generation's blocks unchanged since the flush began.
    pub sealed_generation: Generation,
    /// A signed access grant for reading the file. It names the file's existing S3 object, which
    /// has the bytes that were not rewritten since the last flush.
    pub read_access_grant: SignedGrant,
    /// The S3 key of the object that the multipart upload creates.
    pub s3_key: String,
    /// S3's upload id.
    pub upload_id: String,
    /// S3's part number: the stripe's index plus one.
    pub part_number: u32,
    /// The index of the 16 MiB stripe of the file that this part consists of.
    pub stripe: StripeIndex,
    /// Length of the part in bytes: 16 MiB, or less for the file's last part.
    pub part_bytes: u32,
    /// Whether the S3 server verifies a part's CRC-32C. The part then needs no MD5.
    pub uses_crc32c: bool,
}

/// The result of one S3 mutation.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum S3UploadOutcome {
    /// The upload has succeeded: S3 has confirmed that it stored the object or the part.
    Stored {
        /// The object's (or part's) etag.
        etag: String,
        /// The CRC-32C of each 256 KiB that was sent. Set only for a part of a multipart upload.
        crcs: Vec<u32>,
    },
    /// 412, 404 or 409: the condition did not hold. The caller looks the object up.
    ConditionFailed,
    /// The reply was lost or was a server error, so the mutation may have happened. The caller
    /// looks the object up.
    Ambiguous,
    /// The S3 request has failed, and certainly had no effect. A later retry may succeed. The
    /// string is the error message.
    Failed(String),
    /// The upload needs unchanged bytes from the file's existing S3 object, but that object was
    /// deleted or replaced.
    BaseGone,
    /// The data node no longer has the blocks that it had pinned for this flush. Either the
    /// placement group has moved, or the node has restarted without its data. The leader must have
    /// the blocks pinned again, with [`ControlRequest::Seal`].
    NotSealed,
    /// A device error, or a checksum mismatch that could not be repaired.
    Damaged(String),
    /// S3 refused the mutation, and will do so until a person changes something.
    Refused(String),
}

/// Tells a data node core that a file's flush is complete. S3 now has all writes up to
/// `flushed_write_generation`, so the core may treat them as clean.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FlushCommitNotification {
    /// The inode.
    pub inode: InodeId,
    /// Identifies the completed flush. Each write to the file carries a write generation, and S3
    /// now has all writes up to this one.
    pub flushed_write_generation: Generation,
    /// The content id of the new S3 object: a number that names this version of the file's bytes.
    /// The data node labels clean data with this id, to tell it from cached data of other versions.
    pub new_content_id: ContentId,
    /// The content id that named the file's bytes in S3 before the flush. The data node keeps
    /// cached data that is labelled with this id, as data of the new object. Cached data with any
    /// other id is dropped.
    pub old_content_id: ContentId,
    /// Number of bytes of the new S3 object that belong to the file. Clean data past this offset is
    /// dropped.
    pub new_object_valid_bytes: u64,
    /// How many leading bytes of the old S3 object were still part of the file, after truncates,
    /// when the upload was planned. The core drops its cached data of the old object beyond this
    /// offset.
    pub old_object_valid_bytes: u64,
}

/// A data node's record of one write that it has applied. If the client retries the write, the node
/// finds this entry by session and sequence number, and doesn't apply the write again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DedupEntry {
    /// The client session that sent the write.
    pub session: SessionId,
    /// The client has the replies to all its writes with a lower sequence number than this.
    pub lowest_unanswered_sequence: Sequence,
    /// Sequence number of the write.
    pub request_sequence: Sequence,
    /// The write generation that the write was applied with, which says which flush to S3 includes
    /// the write. The reply to a retry reports the same generation.
    pub write_generation: Generation,
    /// The inode that was written.
    pub inode: InodeId,
    /// The 4 MiB chunk that was written. During a backfill, a replica stores this `DedupEntry`
    /// together with that chunk's data. So no replica treats a write as applied without having its
    /// bytes (R46).
    pub chunk: ChunkIndex,
}

/// How much unflushed data a data node core has in one placement group, and whether the group
/// refuses writes there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PgDirtyState {
    /// Bytes of dirty data.
    pub dirty_bytes: u64,
    /// Number of inodes with blocks that are pinned for a flush.
    pub inodes_pinned_for_flush_count: u64,
    /// Inodes with dirty data or pins, at most [`INODES_PER_REQUEST_MAX`] of them.
    pub dirty_inodes: Vec<InodeId>,
    /// Whether the placement group is frozen, and so refuses writes.
    pub is_frozen: bool,
}

/// The counters of one data node core: a thread with its own port and device file.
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
    /// Bytes in this thread's device file that are not in S3 yet, including those that are being
    /// flushed.
    pub dirty_bytes: u64,
    /// Bytes of cached data on the device. S3 has this data too, so it may be evicted. Data of
    /// groups that the core has left doesn't count (R284).
    pub clean_bytes: u64,
    /// Number of files whose blocks the core keeps unchanged, because a flush to S3 is in progress.
    pub pins: u64,
    /// Grants, reads and writes that clients have sent. A read of many files is one request.
    pub data_requests: u64,
    /// Reads answered. Each file of a read of many files counts.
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
    /// Number of records that the core has written to its journal. Includes client writes, and the
    /// records for control requests and for cached data.
    pub journal_records: u64,
    /// Number of completed device syncs. `sync_ms` has their total duration.
    pub syncs: u64,
    /// Total duration of the device syncs that `syncs` counts, in ms.
    pub sync_ms: u64,
    /// The duration of recent syncs, in ms
    /// ([`crate::stats::DiskSyncLatency::recent_sync_latency_ms`]).
    pub recent_sync_ms: u64,
    /// Number of reads that needed no fetch from S3 or another node. Includes `dram_hits`.
    pub hits: u64,
    /// Reads that were answered entirely from the cache in RAM.
    pub dram_hits: u64,
    /// Number of bytes that are in use in the core's RAM cache for file data.
    pub dram_bytes: u64,
    /// Number of reads that had to wait for a fetch from S3, or from another core's cache.
    pub misses: u64,
    /// An estimate of how many of the bytes that missed the cache would have been hits, if the
    /// cluster had one more data node with the same capacity as this one.
    pub ghost_bytes: u64,
    /// An estimate of the total time that requests have waited for this data node thread (core), in
    /// ms: one average iteration of the event loop per request. It is counted only while the thread
    /// is saturated, that is, idle for at most a tenth of the time.
    pub wait_ms: u64,
    /// Total time during which the device was saturated, in ms. Saturated means that 16 or more
    /// reads and writes were outstanding.
    pub device_ms: u64,
    /// Number of messages that the core has refused: malformed, not received completely in time, or
    /// not allowed for the peer's role (I12). Failed handshakes and refused access grants have
    /// their own counters.
    pub refused_frames: u64,
    /// Handshakes that failed.
    pub refused_handshakes: u64,
    /// Number of times that a client's signed access grant for a file was refused: as forged,
    /// stale, or not covering the request.
    pub refused_grants: u64,
    /// Number of times that the core has found file data that didn't match its checksum (I10).
    pub checksum_errors: u64,
    /// Number of checksum errors that the core has repaired by dropping the damaged clean data. The
    /// next read fetches that data from S3 again.
    pub checksum_repairs: u64,
    /// Total bytes of clean data that the core has evicted from its cache on the device.
    pub evicted_bytes: u64,
    /// Number of cache fills that got their data from another core, instead of from S3.
    pub peer_reads: u64,
    /// Live connections.
    pub connections: u64,
    /// Those of `connections` that are from clients.
    pub client_connections: u64,
    /// Maximum number of connections from clients: the node's setting `connections_max`.
    pub client_connections_max: u64,
    /// Number of members without a complete copy, in the placement groups that this core leads: new
    /// members, and members that fell behind after a lost connection.
    pub members_syncing: u64,
    /// Bytes that this core sent to bring other members of its placement groups in sync.
    pub copied_bytes: u64,
    /// Mutations that this core, as a primary, sent to other members.
    pub replicated: u64,
    /// Mutations that this core, as a backup, received from primaries.
    pub followed: u64,
    /// Number of replies that this core, as a primary, had to hold back for a backup's
    /// acknowledgement, after the mutation was already durable on its own device.
    pub replication_waits: u64,
    /// Bytes that the background scrub compared with their checksums.
    pub scrubbed_bytes: u64,
    /// Number of completed scrubs of the whole device.
    pub scrub_passes: u64,
    /// Number of dirty blocks with a wrong checksum, which can't be repaired from S3. It is the
    /// number that the last complete scrub has found, or that of the current scrub so far,
    /// whichever is higher.
    pub damaged_blocks: u64,
    /// How full of dirty data the core is, in thousandths. Three resources limit dirty data: blocks
    /// on the device, space for the on-device index, and RAM. The value is for the fullest of them.
    /// 1000 means that a write was just refused for lack of space.
    pub pressure_permille: u16,
    /// Whether the core runs without io_uring, or without O_DIRECT.
    pub io_fallbacks: IoFallbacks,
}

/// A data node's reply to a [`ControlRequest`] from the metadata leader.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "short-lived; one at a time")]
pub enum ControlReply {
    /// The request succeeded, and has no further result.
    Done,
    /// The core has not carried out the control request. The string says why.
    Refused(String),
    /// Reply to `Seal`.
    Sealed(Vec<WriteGenerationSealReply>),
    /// Reply to `PutObjects`, in order.
    Stored(Vec<S3UploadOutcome>),
    /// Reply to `UploadPart`.
    Part(S3UploadOutcome),
    /// One page of a placement group's write deduplication entries, in reply to
    /// [`ControlRequest::Windows`].
    Windows(Vec<DedupEntry>),
    /// How much unflushed data the placement group has here, and whether the group refuses writes.
    /// Reply to [`ControlRequest::PgStatus`].
    Pg(PgDirtyState),
    /// One page of the list of files on this core, with the space that each takes. Reply to
    /// [`ControlRequest::UsageScan`].
    UsageScan(FileUsageScanPage),
    /// Reply to `Stats`.
    Stats(CoreStats),
    /// The space that one file takes on this core, in reply to [`ControlRequest::FileUsage`]. If
    /// the count is incomplete, the second value is the chunk from which the caller should ask
    /// again.
    FileUsage(FileUsage, Option<ChunkIndex>),
    /// Reply to `Fetch`. Also to `Warm` and `Keep`, if their GET has brought the headers.
    Fetched(#[rkyv(with = Needs<3>)] FetchOutcome),
    /// Reply to `CachedBytes`, in order. It may cover only the first files, but at least one.
    CachedBytes(#[rkyv(with = Needs<3>)] Vec<CachedBytes>),
}

crate::reply_accessors! { ControlReply:
    into_done -> () { Done {} => () }
    into_sealed -> Vec<WriteGenerationSealReply> { Sealed(items) => items }
    into_part -> S3UploadOutcome { Part(outcome) => outcome }
    into_windows -> Vec<DedupEntry> { Windows(entries) => entries }
    into_pg -> PgDirtyState { Pg(state) => state }
    into_usage_scan -> FileUsageScanPage { UsageScan(page) => page }
    into_fetched -> FetchOutcome { Fetched(outcome) => outcome }
    into_cached_bytes -> Vec<CachedBytes> { CachedBytes(files) => files }
    into_stats -> CoreStats { Stats(stats) => stats }
    into_file_usage -> (FileUsage, Option<ChunkIndex>) { FileUsage(usage, next) => (usage, next) }
}

/// The position in a paged listing of the files on a data node core, and of the space that each
/// takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct UsageScanCursor {
    /// The inode at which the next page of the core's file list begins.
    pub first_inode: InodeId,
    /// The running byte total by which small files are sampled. If there are many files, the scan
    /// adds up the sizes of the small ones. It reports a small file only when the total crosses the
    /// sampling interval.
    ///
    /// The caller starts a scan with a random value, and each reply has the value for the next
    /// page.
    pub small_file_sample_offset_bytes: u64,
}

/// The space that a file takes on a data node core. A core with many files reports only a sample of
/// its small files. The entry of a sampled file then also counts the bytes of small files that were
/// left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FileUsage {
    /// The file whose space this entry reports.
    pub inode: InodeId,
    /// Bytes of the file's blocks on this core.
    pub stored_bytes: u64,
    /// Bytes of the file's blocks on this core that S3 doesn't have yet.
    pub dirty_bytes: u64,
}

/// One page of the list of files that have data on a core. The leader collects these lists each
/// minute, to charge cache usage to the files' owners (docs/change/PROTOCOL.md, R124).
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FileUsageScanPage {
    /// The space that each reported file takes.
    pub files: Vec<FileUsage>,
    /// Where the next page starts. `None`: this is the last page.
    pub next_page_cursor: Option<UsageScanCursor>,
}
