//! The outcome of a request, and how the caller reacts to it.

/// Status of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u16)]
pub enum ReplyStatus {
    /// Done; a write is durable.
    Ok = 0,
    /// Malformed request; the connection closes.
    BadRequest = 1,
    /// The peer didn't prove that it has the key, or the grant is forged. Refused and counted.
    Forbidden = 2,
    /// The core has no grant that matches the request's inode, session, generation and layout. The
    /// client sends its grant, and retries.
    NeedGrant = 3,
    /// The core knows a newer layout of the inode: fetch a fresh grant from the metadata plane.
    StaleLayout = 4,
    /// A flush or a truncate has ended the write's generation. The client fetches a new grant.
    StaleGeneration = 5,
    /// The placement group has another epoch or another primary than the request assumes. The
    /// client fetches the cluster map.
    StaleEpoch = 6,
    /// The core has no live lease for the placement group: wait `retry_after_ms`.
    NoLease = 7,
    /// The placement group is moving to other members: wait `retry_after_ms`, then fetch the
    /// cluster map.
    Frozen = 8,
    /// Too many requests in flight: wait `retry_after_ms`.
    Busy = 9,
    /// No space, and no clean data to evict: wait while flushes make progress, else ENOSPC.
    NoSpace = 10,
    /// A device error or a checksum that could not be repaired (I10).
    Io = 11,
    /// The object in S3 is gone or was replaced (404, 412): fetch a fresh layout, retry, else EIO.
    BackingChanged = 12,
    /// S3 does not answer; retry later.
    S3Unavailable = 13,
    /// From a data node: a newer connection of the session replaced this one, so reconnect. From a
    /// metadata server: the server lost its leadership, and the request may still be carried out.
    /// The body names the leader.
    Superseded = 14,
    /// A bug or an unexpected condition; the body has details.
    Internal = 15,
    /// This metadata server isn't the leader; the body names the leader.
    NotLeader = 16,
    /// The checksum of a received payload does not match: send again.
    Corrupt = 17,
    /// The write is a late duplicate, and is refused: the client has already confirmed that it got
    /// the reply. No caller should be waiting for this status.
    Answered = 18,
    /// This core doesn't have the clean data that another node's core asked for. The caller reads
    /// the data from S3.
    NotHere = 19,
    /// S3 refuses to read the object: a permission or the object's encryption key is missing.
    S3Refused = 20,
    /// The object is in an archive, and must be restored first.
    Archived = 21,
}

impl ReplyStatus {
    /// The status with this number.
    pub const fn from_u16(v: u16) -> Option<Self> {
        Some(match v {
            0 => Self::Ok,
            1 => Self::BadRequest,
            2 => Self::Forbidden,
            3 => Self::NeedGrant,
            4 => Self::StaleLayout,
            5 => Self::StaleGeneration,
            6 => Self::StaleEpoch,
            7 => Self::NoLease,
            8 => Self::Frozen,
            9 => Self::Busy,
            10 => Self::NoSpace,
            11 => Self::Io,
            12 => Self::BackingChanged,
            13 => Self::S3Unavailable,
            14 => Self::Superseded,
            15 => Self::Internal,
            16 => Self::NotLeader,
            17 => Self::Corrupt,
            18 => Self::Answered,
            19 => Self::NotHere,
            20 => Self::S3Refused,
            21 => Self::Archived,
            _ => return None,
        })
    }
}
