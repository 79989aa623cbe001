//! The bodies of read and write requests to data nodes, in a fixed little-endian format.
//!
//! **Read**: the header names inode, chunk, offset and length, which need no alignment. The body is
//! a [`DataRequestContext`]. The reply's header names the *block-aligned range* that it carries,
//! and its payload has those blocks. Its body has each block's stored CRC-32C, so that the client
//! can verify the data (I10). Known holes, and bytes past the end of the file's S3 object, are
//! zeros. Missing data is an error, never zeros (I4). The caller truncates the data at the file's
//! size.
//!
//! **Write**: the header names the exact byte range, and the payload has the bytes. The body is a
//! [`DataRequestContext`], followed by one CRC-32C per piece of
//! [`crate::checksum::split_at_block_boundaries`]. `Ok` means that the write is durable on every
//! in-sync replica (I1). The reply's body is a [`WriteReply`].

use crate::ids::*;

/// Bytes of an encoded [`DataRequestContext`].
pub const DATA_REQUEST_CONTEXT_BYTES: usize = 64;

/// The fixed fields at the start of a read or write request's body (PROTOCOL R1, R2, R11–R27,
/// R34–R37).
///
/// The first five fields say which versions of the file and of the cluster map the client knows.
/// With them, the data node detects an outdated client. The session and sequence number let the
/// node detect a retried write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataRequestContext {
    /// The file's write generation (the number of the flush that a write belongs to), copied from
    /// the caller's signed access grant. The data node stores a write under this generation.
    pub write_generation: Generation,
    /// The version of the file's layout (its backing S3 object and pending truncates), copied from
    /// the caller's signed access grant.
    pub layout_version: LayoutVersion,
    /// The version of the cluster map by which the caller chose this data node. The caller's map
    /// must be at least as new as the map under which its signed access grant was issued.
    pub cluster_map_version: MapVersion,
    /// The placement group's epoch in the caller's cluster map.
    pub pg_epoch: PgEpoch,
    /// Identifies the version of the file's S3 content that the caller expects, so that cached data
    /// of another version isn't served. Used only for reads.
    pub content_id: ContentId,
    /// The caller's session.
    pub session: SessionId,
    /// The write's sequence number, unique in the session. A retry has the same number. Used only
    /// for writes.
    pub request_sequence: Sequence,
    /// The client has the replies to all its writes with a lower sequence number, so the core may
    /// drop those writes from its deduplication window.
    pub lowest_unanswered_sequence: Sequence,
}

impl DataRequestContext {
    /// Encodes these fields as the first 64 bytes of a read or write request's body.
    pub fn encode(&self) -> [u8; DATA_REQUEST_CONTEXT_BYTES] {
        let mut b = [0u8; DATA_REQUEST_CONTEXT_BYTES];
        let fields = [
            self.write_generation.0,
            self.layout_version.0,
            self.cluster_map_version.0,
            self.pg_epoch.0,
            self.content_id.0,
            self.session.0,
            self.request_sequence.0,
            self.lowest_unanswered_sequence.0,
        ];
        for (slot, v) in b.as_chunks_mut::<8>().0.iter_mut().zip(fields) {
            *slot = v.to_le_bytes();
        }
        b
    }

    /// Parses the first 64 bytes of a read or write request's body. Also returns the rest of the
    /// body. Returns `None` if the body is too short.
    pub fn decode(body: &[u8]) -> Option<(Self, &[u8])> {
        let (head, rest) = body.split_at_checked(DATA_REQUEST_CONTEXT_BYTES)?;
        let v = |i: usize| u64::from_le_bytes(head[i * 8..i * 8 + 8].try_into().expect("8 bytes"));
        Some((
            Self {
                write_generation: Generation(v(0)),
                layout_version: LayoutVersion(v(1)),
                cluster_map_version: MapVersion(v(2)),
                pg_epoch: PgEpoch(v(3)),
                content_id: ContentId(v(4)),
                session: SessionId(v(5)),
                request_sequence: Sequence(v(6)),
                lowest_unanswered_sequence: Sequence(v(7)),
            },
            rest,
        ))
    }
}

/// The body of a write's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteReply {
    /// The write generation that the write was applied with: a per-file number that rises with each
    /// flush or truncate. A retried write gets the generation of its first attempt.
    ///
    /// The client sends this number when it reports the file's new size. The metadata plane can
    /// then tell whether the write came before or after a truncate (R15, R19).
    pub write_generation: Generation,
}

impl WriteReply {
    /// The reply's bytes.
    pub fn encode(&self) -> Vec<u8> {
        self.write_generation.0.to_le_bytes().to_vec()
    }
    /// Parses the body of a write's reply. `None` if the body isn't exactly 8 bytes long.
    pub fn decode(body: &[u8]) -> Option<Self> {
        Some(Self { write_generation: Generation(u64::from_le_bytes(body.try_into().ok()?)) })
    }
}

/// The body of a [`crate::Opcode::PeerRead`], with which a data node reads clean data from
/// another core's cache. The frame's header names the chunk and a block-aligned range in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerRead {
    /// Identifies the version of the file's S3 content that the calling node needs. Cached data of
    /// another version must not be returned.
    pub content_id: ContentId,
    /// How many leading bytes of the S3 object are still part of the file after truncates, as far
    /// as the calling node knows. Later bytes read as zeros.
    pub object_valid_bytes: u64,
}

impl PeerRead {
    /// Encodes the request's body: the two fields as little-endian `u64`s.
    pub fn encode(&self) -> [u8; 16] {
        let mut b = [0u8; 16];
        b[..8].copy_from_slice(&self.content_id.0.to_le_bytes());
        b[8..].copy_from_slice(&self.object_valid_bytes.to_le_bytes());
        b
    }
    /// Parses the body of the request. `None` if the body isn't exactly 16 bytes long.
    pub fn decode(body: &[u8]) -> Option<Self> {
        let body: [u8; 16] = body.try_into().ok()?;
        let v = |i: usize| u64::from_le_bytes(std::array::from_fn(|n| body[i + n]));
        Some(Self { content_id: ContentId(v(0)), object_valid_bytes: v(8) })
    }
}

/// Encodes checksums for the wire: u32 little-endian each.
pub fn encode_checksums(crcs: &[u32]) -> Vec<u8> {
    crcs.iter().flat_map(|c| c.to_le_bytes()).collect()
}

/// Parses checksums; `None` if the length is not a multiple of four.
pub fn decode_checksums(bytes: &[u8]) -> Option<Vec<u32>> {
    let (quads, rest) = bytes.as_chunks::<4>();
    rest.is_empty().then(|| quads.iter().map(|q| u32::from_le_bytes(*q)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_round_trip_and_short_ones_are_refused() {
        let c = DataRequestContext {
            write_generation: Generation(1),
            layout_version: LayoutVersion(2),
            cluster_map_version: MapVersion(3),
            pg_epoch: PgEpoch(4),
            content_id: ContentId(5),
            session: SessionId(6),
            request_sequence: Sequence(7),
            lowest_unanswered_sequence: Sequence(8),
        };
        let mut body = c.encode().to_vec();
        body.extend(encode_checksums(&[9, 10]));
        let (back, rest) = DataRequestContext::decode(&body).expect("long enough");
        assert_eq!(back, c);
        assert_eq!(decode_checksums(rest), Some(vec![9, 10]));
        assert!(DataRequestContext::decode(&body[..63]).is_none());
        let reply = WriteReply { write_generation: Generation(11) };
        assert_eq!(WriteReply::decode(&reply.encode()), Some(reply));
        assert_eq!(WriteReply::decode(&[]), None);
    }
}
