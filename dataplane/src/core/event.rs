//! The events that go into a core, and the commands that come out.
//!
//! A buffer that is being filled has exactly one owner: a command hands it out, and the completion
//! with the command's token returns it. A buffer that is only read may be shared. Every [`Request`]
//! gets exactly one [`IoCommand::Reply`]. There is no I/O, clock or randomness here or in the core.

use super::call::{PeerRpcCall, PeerRpcResult};
use ebb_dataplane_protocol::auth::{CallerRole, CoreToCoreHello};
use ebb_dataplane_protocol::control::{ObjectHeaders, PutPrecondition, S3UploadOutcome};
use ebb_dataplane_protocol::{ClusterMap, CoreRef, Header, SessionId, UserId};
use ebb_store::AlignedBuf;
use std::ops::Range;
use std::sync::Arc;

/// Identifies a connection that a client or another server has opened to this data node. Never
/// reused in the life of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct IncomingConnId(pub u64);

/// The id of an [`IoCommand`], such as a device read or an S3 request. The [`CoreEvent`] that
/// reports the command's result carries the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct IoCommandToken(pub u64);

/// The identity that the other side of a connection gave in its handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    /// The peer's role, such as client, data node or metadata server.
    pub role: CallerRole,
    /// The peer's client session; 0 if the peer has none.
    pub session: SessionId,
    /// The user whose token has opened that session. `None`: the peer has the cluster's key.
    pub user: Option<UserId>,
    /// The identity of the calling core, if the peer's role is [`CallerRole::Node`].
    pub node_hello: Option<CoreToCoreHello>,
}

/// A request frame.
#[derive(Debug)]
pub struct Request<B> {
    /// The connection for the reply.
    pub conn: IncomingConnId,
    /// The sender.
    pub peer: PeerInfo,
    /// The frame's header; its checksum, protocol version and lengths were verified.
    pub header: Header,
    /// The body; its checksum was verified.
    pub body: Vec<u8>,
    /// The payload of a write. It starts at byte `header.offset_in_chunk % 4096` of the buffer.
    pub payload: Option<B>,
}

/// What a buffer is needed for. The purpose selects the memory that the buffer comes from, so that
/// background work cannot starve clients' requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BufferPurpose {
    /// A buffer for the data in the reply to a client's read.
    Reply,
    /// A buffer for a temporary device read: the old data of a partly overwritten block, one
    /// segment of a fragmented read, or blocks that the scrub checks.
    Edge,
    /// A buffer for blocks that are fetched after a cache miss.
    Fill,
    /// A buffer for blocks that are read for another core's cache miss. It doesn't come from the
    /// memory of `Fill`, or two cores that read from each other would wait for each other.
    PeerReply,
    /// A buffer for the body of an upload to S3, or for file data that is being moved out of the
    /// journal. The allocator takes it from the heap, without a limit. So the caller must limit the
    /// total size of these buffers.
    Flush,
    /// A buffer for backfill: blocks that a primary copies to another member of its placement
    /// group.
    Copy,
    /// A buffer for one block in the RAM cache of frequently read blocks (the `dram` tier).
    Dram,
}

/// The allocator from which a core gets its buffers.
pub trait BufferAllocator<B> {
    /// Returns a block-aligned buffer of at least `bytes` bytes. `None`: no buffer is free now; try
    /// again later.
    fn try_alloc(&mut self, bytes: usize, purpose: BufferPurpose) -> Option<B>;
}

/// An input to the logic of a data node thread: a request, the completion of an I/O command, or a
/// new cluster map or lease.
#[derive(Debug)]
pub enum CoreEvent<B> {
    /// A frame arrived on an authenticated connection.
    Request(Request<B>),
    /// A read of the device ended. `ok` is false if any byte is missing.
    Read {
        /// The token of the [`IoCommand::Read`] that has ended.
        token: IoCommandToken,
        /// The buffer that was read into, handed back to the core.
        buf: B,
        /// Whether all bytes were read.
        ok: bool,
    },
    /// A write to the device, or an fdatasync of the device, has ended.
    Written {
        /// The id of the [`IoCommand::Write`], [`IoCommand::WriteMeta`] or [`IoCommand::Sync`] that
        /// has ended.
        token: IoCommandToken,
        /// Whether all bytes were written. A failure is fatal for the core.
        ok: bool,
    },
    /// A request to S3 ([`IoCommand::Job`]) ended.
    Job(S3Completion<B>),
    /// A heartbeat brought a new cluster map, or renewed the node's lease.
    Placement {
        /// This core's own id in the cluster map.
        me: CoreRef,
        /// The newest cluster map.
        map: Arc<ClusterMap>,
        /// When the node's lease to serve requests expires, on the clock that the caller passes as
        /// `now_ms`.
        lease_until_ms: u64,
    },
    /// A [`IoCommand::Call`] to another node's core ended, with a reply or an error.
    Answer(PeerRpcResult<B>),
}

/// A part of a reply's payload.
#[derive(Debug)]
pub enum PayloadSegment<B> {
    /// A buffer that this segment owns, and the byte range to send from it.
    Buf(B, Range<usize>),
    /// A byte range of a buffer that is shared with other readers.
    Shared(Arc<B>, Range<usize>),
    /// This many zero bytes.
    Zeros(usize),
}

impl<B> PayloadSegment<B> {
    /// Returns the length of this payload segment in bytes.
    pub fn len(&self) -> usize {
        match self {
            PayloadSegment::Buf(_, r) | PayloadSegment::Shared(_, r) => r.len(),
            PayloadSegment::Zeros(n) => *n,
        }
    }
    /// Whether there are no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Returns the bytes of a [`PayloadSegment::Zeros`], as slices of one shared block.
pub(crate) fn zero_slices(bytes: usize) -> impl Iterator<Item = &'static [u8]> {
    static ZEROS: [u8; 256 << 10] = [0; 256 << 10];
    (0..bytes).step_by(ZEROS.len()).map(move |at| &ZEROS[..ZEROS.len().min(bytes - at)])
}

/// An action that a data node core asks for, such as a device write or a reply. The core's logic
/// does no I/O itself: `reactor_glue` carries out these commands.
#[derive(Debug)]
pub enum IoCommand<B> {
    /// Read `range.len()` bytes at `offset` of the device into `buf[range]`.
    Read {
        /// Identifies the command; returned in its [`CoreEvent::Read`].
        token: IoCommandToken,
        /// The byte offset on the device.
        offset: u64,
        /// The buffer to read into.
        buf: B,
        /// The byte range of `buf` to read into.
        range: Range<usize>,
    },
    /// Write `buf[range]` at `offset` of the device. The bytes are not durable before a sync.
    Write {
        /// Identifies the command; returned in its [`CoreEvent::Written`].
        token: IoCommandToken,
        /// The byte offset on the device.
        offset: u64,
        /// The buffer with the data, which other writes may share.
        buf: Arc<B>,
        /// The byte range of `buf` to write.
        range: Range<usize>,
    },
    /// Write the store's own metadata to the device: a journal batch, a part of a checkpoint, or a
    /// superblock.
    WriteMeta {
        /// Identifies the command; returned in its [`CoreEvent::Written`].
        token: IoCommandToken,
        /// The byte offset on the device.
        offset: u64,
        /// Journal, checkpoint or superblock bytes.
        bytes: Arc<AlignedBuf>,
        /// Whether to write with RWF_DSYNC.
        durable: bool,
    },
    /// Call fdatasync on the device.
    Sync {
        /// Identifies the command; returned in its [`CoreEvent::Written`].
        token: IoCommandToken,
    },
    /// Answer a request.
    Reply(Reply<B>),
    /// Send a request to S3. The result arrives as a [`CoreEvent::Job`].
    Job(S3Request<B>),
    /// Call a core of another node. Ends with exactly one [`CoreEvent::Answer`].
    Call(PeerRpcCall<B>),
    /// There may be a newer cluster map: send a heartbeat now, to get it.
    RefreshMap,
    /// Reports that the device failed, and why; the core serves nothing any more. Emitted only
    /// once.
    Failed(&'static str),
}

/// A core's reply to a request. The lengths and the body checksum in the header are computed from
/// `body` and `payload`.
#[derive(Debug)]
pub struct Reply<B> {
    /// The connection of the request.
    pub conn: IncomingConnId,
    /// The reply's header with all fields filled in, including the lengths and the body's checksum.
    pub header: Header,
    /// The reply's encoded body.
    pub body: Vec<u8>,
    /// The file data that follows the body, as a list of segments.
    pub payload: Vec<PayloadSegment<B>>,
}

/// A request to S3. The tokio threads in `crate::mover` send it, and return an [`S3Completion`].
#[derive(Debug)]
pub struct S3Request<B> {
    /// Identifies this S3 request; returned in its [`S3Completion`].
    pub completion_token: IoCommandToken,
    /// The S3 request to make.
    pub operation: S3Operation<B>,
}

/// The operation that a data node asks S3 to do, with its arguments: a ranged GET, a PUT, or the
/// upload of a part.
#[derive(Debug)]
pub enum S3Operation<B> {
    /// GET a range of an object, under If-Match, into the start of `buf`.
    Fetch {
        /// The object's key, relative to the file system's prefix in the bucket.
        key: String,
        /// The etag that the object must have, sent as `If-Match`.
        etag: String,
        /// Length of the whole object.
        size: u64,
        /// The byte range of the object to fetch.
        range: Range<u64>,
        /// The buffer that receives the fetched bytes.
        buf: B,
        /// The offset at which the GET ends. If that is past `range`, the core will fetch the rest
        /// with further operations, which continue the same GET (R214).
        get_end: u64,
        /// The GET that has delivered the bytes just before `range`, if it is still open.
        open_get: Option<OpenGetHandle>,
        /// Why the core has begun the fetch.
        purpose: FetchPurpose,
    },
    /// PUT a whole object.
    Put {
        /// The object's key.
        key: String,
        /// The object's content, as a list of segments.
        body: Vec<PayloadSegment<B>>,
        /// The object's user-defined S3 metadata, as names and values.
        metadata: Vec<(String, String)>,
        /// The precondition under which S3 may store the object.
        condition: PutPrecondition,
        /// The time from which S3 must refuse the request, in seconds since 1970 by S3's clock.
        expires_s: Option<u64>,
    },
    /// Upload one part of a multipart upload.
    UploadPart {
        /// The object's key.
        key: String,
        /// The id that S3 gave the multipart upload.
        upload_id: String,
        /// Number of the part, from 1.
        part_number: u32,
        /// Whether S3 gets the part's CRC-32C in place of its MD5.
        uses_crc32c: bool,
        /// The part's content, as a list of segments.
        body: Vec<PayloadSegment<B>>,
    },
}

/// A GET whose body has further bytes. The core only passes the handle on to its next fetch.
/// Dropping the handle closes the GET.
#[derive(Debug)]
pub struct OpenGetHandle(pub Box<dyn std::any::Any + Send>);

/// Why a fetch failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum S3FetchError {
    /// The S3 object is no longer the one that the file's metadata expects. S3 answered 404 or 412,
    /// or the object has another etag or is too short.
    Changed,
    /// S3 did not answer in time, or failed with an error that may be temporary.
    Unavailable,
    /// The bytes do not match the object's checksums, after several tries.
    Damaged,
    /// S3 refuses the read, and will go on refusing until an operator intervenes.
    Refused,
    /// The object is in an archive storage class, and cannot be read directly.
    Archived,
}

/// The result of a request to S3.
#[derive(Debug)]
pub enum S3Completion<B> {
    /// A GET of a byte range of an S3 object ([`S3Operation::Fetch`]) has ended, successfully or
    /// not.
    Fetched {
        /// The `completion_token` of the [`S3Request`] that has ended.
        token: IoCommandToken,
        /// The buffer that was fetched into, handed back to the core.
        buf: B,
        /// `Ok` if all requested bytes are in `buf`. Otherwise, the reason why the GET failed.
        result: Result<(), S3FetchError>,
        /// The GET, if it has further bytes.
        open_get: Option<OpenGetHandle>,
        /// The object's headers, if the metadata leader has asked for these first bytes of it.
        headers: Option<Box<ObjectHeaders>>,
    },
    /// The result of a PUT or of a part upload. The buffers of the uploaded body are free again.
    Stored {
        /// The `completion_token` of the [`S3Request`] that has ended. It tells the core which
        /// upload this outcome belongs to.
        token: IoCommandToken,
        /// The outcome of the upload, as far as it is known.
        outcome: S3UploadOutcome,
    },
}

/// Why a core fetches bytes from S3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchPurpose {
    /// A read, an upload or `ebb warm` needs them, or they are read ahead.
    Read,
    /// A client is opening the file, and the metadata leader needs its attributes (R296).
    Open,
    /// The metadata leader expects a read (R297).
    Prefetch,
}
