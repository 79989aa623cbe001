//! The events that go into a core, and the commands that come out.
//!
//! Every buffer has exactly one owner: a command hands it out, and the completion with the
//! command's token returns it. Every [`Request`] gets exactly one [`Command::Reply`]. There is no
//! I/O, clock or randomness here or in the core.

use super::call::{Answer, Call};
use ebb_dataplane_protocol::auth::{PeerHello, Role};
use ebb_dataplane_protocol::control::{PutCondition, StoreOutcome};
use ebb_dataplane_protocol::{ClusterMap, CoreRef, Header, SessionId};
use ebb_store::AlignedBuf;
use std::ops::Range;
use std::sync::Arc;

/// The id that `reactor_glue` gives a connection. Never reused in the life of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConnRef(pub u64);

/// The id of a command that ends with a completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Token(pub u64);

/// The identity that a peer gave in its handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    /// Its role.
    pub role: Role,
    /// Its session; 0: none.
    pub session: SessionId,
    /// Which core it is, if its role is [`Role::Node`].
    pub node: Option<PeerHello>,
}

/// A request frame.
#[derive(Debug)]
pub struct Request<B> {
    /// The connection for the reply.
    pub conn: ConnRef,
    /// The sender.
    pub peer: PeerInfo,
    /// The header, already checked.
    pub header: Header,
    /// The body; its checksum was verified.
    pub body: Vec<u8>,
    /// The payload of a write. It starts at byte `header.offset % 4096` of the buffer.
    pub payload: Option<B>,
}

/// What a buffer is for. Each purpose has a reserve of its own, so none can starve another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// The reply to a client's read.
    Reply,
    /// One block, for the edge of a write or a piece of a fragmented read.
    Edge,
    /// Data that comes from S3.
    Fill,
    /// Bodies of uploads to S3. The core itself bounds their bytes.
    Flush,
    /// Blocks that are copied to another member of a group.
    Copy,
    /// A copy of a block that is read often.
    Dram,
}

/// The source of buffers. `None`: no buffer is free now; try again later.
pub trait Buffers<B> {
    /// A block-aligned buffer of at least `bytes` bytes.
    fn take(&mut self, bytes: usize, purpose: Purpose) -> Option<B>;
}

/// Something that happened outside of the core.
#[derive(Debug)]
pub enum Event<B> {
    /// A frame arrived on an authenticated connection.
    Request(Request<B>),
    /// A read of the device ended. `ok` is false if any byte is missing.
    Read {
        /// The command's token.
        token: Token,
        /// The buffer, returned.
        buf: B,
        /// Whether all bytes were read.
        ok: bool,
    },
    /// A write of the device, or a sync, ended.
    Written {
        /// The command's token.
        token: Token,
        /// Whether all bytes were written. A failure is fatal for the core.
        ok: bool,
    },
    /// An S3 job ended.
    Job(JobDone<B>),
    /// A new cluster map or a new lease.
    Placement {
        /// This core.
        me: CoreRef,
        /// The map.
        map: Arc<ClusterMap>,
        /// When the lease ends, on the clock of `now_ms`.
        lease_until_ms: u64,
    },
    /// A [`Command::Call`] ended.
    Answer(Answer<B>),
}

/// A part of a reply's payload.
#[derive(Debug)]
pub enum Piece<B> {
    /// A part of a buffer.
    Buf(B, Range<usize>),
    /// A part of a buffer that others use too.
    Shared(Arc<B>, Range<usize>),
    /// This many zero bytes.
    Zeros(usize),
}

impl<B> Piece<B> {
    /// The number of bytes.
    pub fn len(&self) -> usize {
        match self {
            Piece::Buf(_, r) | Piece::Shared(_, r) => r.len(),
            Piece::Zeros(n) => *n,
        }
    }
    /// Whether there are no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Something that the caller of the core must do.
#[derive(Debug)]
pub enum Command<B> {
    /// Read `range.len()` bytes at `offset` of the device into `buf[range]`.
    Read {
        /// Comes back in the completion.
        token: Token,
        /// Device offset.
        offset: u64,
        /// The target buffer.
        buf: B,
        /// The part of it to fill.
        range: Range<usize>,
    },
    /// Write `buf[range]` at `offset` of the device. The bytes are not durable before a sync.
    Write {
        /// Comes back in the completion.
        token: Token,
        /// Device offset.
        offset: u64,
        /// The source, which other writes may share.
        buf: Arc<B>,
        /// The part of it to write.
        range: Range<usize>,
    },
    /// Write bytes of the store itself.
    WriteMeta {
        /// Comes back in the completion.
        token: Token,
        /// Device offset.
        offset: u64,
        /// Journal, checkpoint or superblock bytes.
        bytes: Arc<AlignedBuf>,
        /// Whether to write with RWF_DSYNC.
        durable: bool,
    },
    /// Call fdatasync on the device.
    Sync {
        /// Comes back in the completion.
        token: Token,
    },
    /// Answer a request.
    Reply(Reply<B>),
    /// Call S3.
    Job(Job<B>),
    /// Call a core of another node. Ends with exactly one [`Event::Answer`].
    Call(Call<B>),
    /// There may be a newer cluster map: send a heartbeat now, to get it.
    RefreshMap,
    /// The device failed, and the core serves nothing any more. Sent once.
    Failed(&'static str),
}

/// A reply. Lengths and the body's checksum are set from `body` and `payload`.
#[derive(Debug)]
pub struct Reply<B> {
    /// The connection of the request.
    pub conn: ConnRef,
    /// The reply's header, complete.
    pub header: Header,
    /// Its body.
    pub body: Vec<u8>,
    /// Its payload.
    pub payload: Vec<Piece<B>>,
}

/// An S3 call for `crate::mover`, which runs it on another thread.
#[derive(Debug)]
pub struct Job<B> {
    /// Comes back in the completion.
    pub token: Token,
    /// The call.
    pub work: Work<B>,
}

/// An S3 call.
#[derive(Debug)]
pub enum Work<B> {
    /// GET a range of an object, under If-Match, into `buf[at..]`.
    Fetch {
        /// Key relative to the space's prefix.
        key: String,
        /// If-Match.
        etag: String,
        /// Length of the whole object.
        size: u64,
        /// The bytes to fetch.
        range: Range<u64>,
        /// The target buffer.
        buf: B,
        /// Where in it the bytes go.
        at: usize,
    },
    /// PUT a whole object.
    Put {
        /// The key.
        key: String,
        /// The bytes.
        body: Vec<Piece<B>>,
        /// User metadata.
        metadata: Vec<(String, String)>,
        /// The condition.
        condition: PutCondition,
        /// When S3 must refuse the request: seconds since 1970 by its clock.
        expires_s: Option<u64>,
    },
    /// Upload one part of a multipart upload.
    UploadPart {
        /// The key.
        key: String,
        /// The upload's id.
        upload_id: String,
        /// Number of the part, from 1.
        part_number: u32,
        /// The bytes.
        body: Vec<Piece<B>>,
    },
}

/// Why a fetch failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchError {
    /// The object is not the one that the layout names: 404, 412, another etag, or too short.
    Changed,
    /// S3 does not answer, or not with these bytes.
    Unavailable,
    /// The bytes do not match the object's checksums, after several tries.
    Damaged,
    /// S3 refuses the read until a person changes something.
    Refused,
    /// The object is in an archive.
    Archived,
}

/// The end of a job.
#[derive(Debug)]
pub enum JobDone<B> {
    /// The end of a [`Work::Fetch`].
    Fetched {
        /// The job's token.
        token: Token,
        /// The buffer, returned.
        buf: B,
        /// Whether all bytes were fetched.
        result: Result<(), FetchError>,
    },
    /// The end of any other job. The buffers of its body are free.
    Stored {
        /// The job's token.
        token: Token,
        /// The outcome of the upload, as far as it is known.
        outcome: StoreOutcome,
    },
}
