//! The outcome of a request, and how the caller reacts to it.

/// Status of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u16)]
pub enum ReplyStatus {
    /// The request has succeeded. For a write, this means that the data is on stable storage at
    /// every in-sync replica.
    Ok = 0,
    /// Malformed request; the connection closes.
    BadRequest = 1,
    /// The peer may not make this request. For example, it didn't prove that it has the cluster key
    /// or a valid token, its role doesn't allow the request, or its signed access grant for the
    /// file is forged.
    Forbidden = 2,
    /// The data node doesn't have the signed access grant that the request refers to. The client
    /// sends its grant for the file, and retries.
    NeedGrant = 3,
    /// The client's signed access grant is outdated: the data node knows of a newer backing S3
    /// object or truncate of the file. The client gets a new grant from the metadata plane.
    StaleLayout = 4,
    /// The write was refused, because a flush or a truncate of the file has begun since the
    /// client's signed access grant was issued. The client gets a new grant, and sends the write
    /// again.
    StaleGeneration = 5,
    /// The placement group has another epoch or another primary than the request assumes, or the
    /// client's signed access grant is from before the primary took over. The client fetches the
    /// cluster map, and gets a new grant.
    StaleEpoch = 6,
    /// The core has no live lease for the placement group: wait `retry_after_ms`.
    NoLease = 7,
    /// The placement group is moving to other members: wait `retry_after_ms`, then fetch the
    /// cluster map.
    Frozen = 8,
    /// The server can't serve the request now, for example because too many requests are in flight,
    /// or too few members of the placement group are in sync: wait `retry_after_ms`.
    Busy = 9,
    /// No space, and no clean data to evict: wait while flushes make progress, else ENOSPC.
    NoSpace = 10,
    /// The data node had a device error. Or it has found data that doesn't match its checksum, and
    /// could not get a good copy (I10).
    Io = 11,
    /// The file's backing object in S3 was deleted or replaced (404, 412). The client asks the
    /// metadata plane for the file's current object, and retries. If that doesn't help, the call
    /// fails with EIO.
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
    /// The write is refused as a delayed duplicate. The client has already confirmed that it got
    /// the reply for this sequence number, so nothing should be waiting for this reply.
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
