//! The on-disk format of the Raft log. A segment file holds frames, and a frame holds log
//! operations (append, truncate, purge). This module does no I/O.
//!
//! In the table, each field is preceded by its byte offset.
//!
//! ```text
//! segment  header (64 bytes), then frames, then zeros
//! header   0 "EBBRLOG2"   8 u64 segment number   16 u64 sequence of its first frame
//!          24 u64 last purged entry's index + 1 (0: nothing purged)
//!          32 u64 that entry's term   40 u64 voter id of that term's leader
//!          48 .. 60 zero   60 u32 CRC-32C of bytes 0..60
//! frame    0 u32 magic "EBRF"   4 u32 CRC-32C of bytes 8..end   8 u64 sequence
//!          16 u32 payload bytes   20 u32 operations   24 u64 segment number
//!          32 payload, padded with zeros to 8 bytes
//! op       0 u8 kind   1..4 zero   4 u32 data bytes   8 u32 CRC-32C of the data   12 u32 zero
//!          16 u64 index + 1 (0: none)   24 u64 term   32 u64 leader's voter id   40 data
//! ```
//!
//! One write puts one frame on the device, and the next frame is written only when that one is
//! durable. So a bad frame before a good one is corruption. A bad frame with no good one after it
//! is a write that was never acknowledged.

use super::super::unreadable::Unreadable;
use super::super::{Entry, LeaderId, LogId, Membership, Proposal};
use bytes::Bytes;
use ebb_dataplane_protocol::crc32c;
use openraft::EntryPayload;

/// Bytes of a segment's header.
pub(super) const SEGMENT_HEADER_BYTES: usize = 64;
/// Bytes of a frame's header.
pub(super) const FRAME_HEADER_BYTES: usize = 32;
/// Size in bytes of the header of one log operation (an append, truncate or purge) in a frame.
pub(super) const OP_HEADER_BYTES: usize = 40;
/// Maximum size in bytes of a log frame's payload. A greater length in a header means damage, and
/// nothing is allocated for it.
pub(super) const FRAME_PAYLOAD_BYTES_MAX: u32 = 64 << 20;

const SEGMENT_MAGIC: &[u8; 8] = b"EBBRLOG2";
const FRAME_MAGIC: u32 = u32::from_le_bytes(*b"EBRF");

/// The codes that identify the kind of a log operation on disk.
mod kind {
    pub(super) const NO_OP_ENTRY: u8 = 1;
    pub(super) const COMMANDS_ENTRY: u8 = 2;
    pub(super) const MEMBERSHIP_ENTRY: u8 = 3;
    pub(super) const TRUNCATE: u8 = 4;
    pub(super) const PURGE: u8 = 5;
    /// An entry of the early form of version 2, from a voter that knows its form.
    pub(super) const EARLY_COMMANDS_ENTRY: u8 = 6;
}

/// One operation on the Raft log, as recorded in a segment file.
#[derive(Clone, Debug)]
pub(super) enum LogOp {
    /// Appends an entry.
    Append(Entry),
    /// Drops the log entries after the given entry. With `None`, drops all entries.
    Truncate(Option<LogId>),
    /// Drops the log entries up to and including the given entry.
    Purge(LogId),
}

fn u32_at(b: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([b[at], b[at + 1], b[at + 2], b[at + 3]])
}
fn u64_at(b: &[u8], at: usize) -> u64 {
    u64::from(u32_at(b, at)) | u64::from(u32_at(b, at + 4)) << 32
}

fn log_id(index_plus_one: u64, term: u64, node: u64) -> Option<LogId> {
    let index = index_plus_one.checked_sub(1)?;
    Some(LogId::new(LeaderId { term, node_id: node }, index))
}

fn log_id_fields(id: Option<&LogId>) -> [u64; 3] {
    id.map_or([0; 3], |id| [id.index + 1, id.leader_id.term, id.leader_id.node_id])
}

/// The header at the start of each segment file of the Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) segment_number: u64,
    pub(super) first_frame_sequence: u64,
    pub(super) last_purged: Option<LogId>,
}

impl SegmentHeader {
    pub(super) fn encode(&self) -> [u8; SEGMENT_HEADER_BYTES] {
        let mut b = [0u8; SEGMENT_HEADER_BYTES];
        b[0..8].copy_from_slice(SEGMENT_MAGIC);
        b[8..16].copy_from_slice(&self.segment_number.to_le_bytes());
        b[16..24].copy_from_slice(&self.first_frame_sequence.to_le_bytes());
        for (i, v) in log_id_fields(self.last_purged.as_ref()).into_iter().enumerate() {
            b[24 + i * 8..32 + i * 8].copy_from_slice(&v.to_le_bytes());
        }
        let crc = crc32c(&b[0..60]);
        b[60..64].copy_from_slice(&crc.to_le_bytes());
        b
    }

    pub(super) fn decode(b: &[u8]) -> Result<Self, Unreadable> {
        if b.len() < SEGMENT_HEADER_BYTES {
            return Err(Unreadable::Damaged(format!("a segment header of {} bytes", b.len())));
        }
        if &b[0..8] != SEGMENT_MAGIC {
            return Err(match b.starts_with(&SEGMENT_MAGIC[..7]) {
                true => Unreadable::UnknownForm("another version of a log segment".into()),
                false => Unreadable::Damaged("not a log segment".into()),
            });
        }
        if u32_at(b, 60) != crc32c(&b[0..60]) {
            return Err(Unreadable::Damaged("segment header checksum mismatch".into()));
        }
        Ok(Self {
            segment_number: u64_at(b, 8),
            first_frame_sequence: u64_at(b, 16),
            last_purged: log_id(u64_at(b, 24), u64_at(b, 32), u64_at(b, 40)),
        })
    }
}

/// The position and length of one encoded log operation within a frame's payload.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpByteRangeInPayload {
    /// The byte offset at which the log operation's header begins, counted from the start of the
    /// frame's payload.
    pub(super) offset_in_frame_payload: usize,
    /// The operation's length in bytes: its header and its data.
    pub(super) length_bytes: usize,
}

/// Encodes a log operation, appends it to the frame payload `into`, and returns its position there.
pub(super) fn encode_op(op: &LogOp, into: &mut Vec<u8>) -> OpByteRangeInPayload {
    let membership;
    let (kind, id, data): (u8, [u64; 3], &[u8]) = match op {
        LogOp::Append(entry) => {
            let id = log_id_fields(Some(&entry.log_id));
            match &entry.payload {
                EntryPayload::Blank => (kind::NO_OP_ENTRY, id, &[]),
                EntryPayload::Normal(proposal) if proposal.is_early => {
                    (kind::EARLY_COMMANDS_ENTRY, id, proposal.encoded())
                }
                EntryPayload::Normal(proposal) => (kind::COMMANDS_ENTRY, id, proposal.encoded()),
                EntryPayload::Membership(m) => {
                    membership = serde_json::to_vec(m).expect("serialising to memory cannot fail");
                    (kind::MEMBERSHIP_ENTRY, id, &membership)
                }
            }
        }
        LogOp::Truncate(id) => (kind::TRUNCATE, log_id_fields(id.as_ref()), &[]),
        LogOp::Purge(id) => (kind::PURGE, log_id_fields(Some(id)), &[]),
    };
    let offset_in_frame_payload = into.len();
    into.extend_from_slice(&[kind, 0, 0, 0]);
    let bytes = u32::try_from(data.len()).expect("entries are bounded by the body limit");
    into.extend_from_slice(&bytes.to_le_bytes());
    into.extend_from_slice(&crc32c(data).to_le_bytes());
    into.extend_from_slice(&[0; 4]);
    for v in id {
        into.extend_from_slice(&v.to_le_bytes());
    }
    into.extend_from_slice(data);
    OpByteRangeInPayload { offset_in_frame_payload, length_bytes: OP_HEADER_BYTES + data.len() }
}

/// Reads one operation at the start of `b`. Also returns its length in bytes.
pub(super) fn decode_op(b: &[u8]) -> Result<(LogOp, usize), Unreadable> {
    if b.len() < OP_HEADER_BYTES {
        return Err(Unreadable::Damaged("a short operation".into()));
    }
    let bytes = u32_at(b, 4) as usize;
    let end = OP_HEADER_BYTES + bytes;
    let data = b
        .get(OP_HEADER_BYTES..end)
        .ok_or_else(|| Unreadable::Damaged("a short operation".into()))?;
    if crc32c(data) != u32_at(b, 8) {
        return Err(Unreadable::Damaged("operation checksum mismatch".into()));
    }
    let id = log_id(u64_at(b, 16), u64_at(b, 24), u64_at(b, 32));
    let named = |id: Option<LogId>| {
        id.ok_or_else(|| Unreadable::Damaged("an entry without a log id".into()))
    };
    let op = match b[0] {
        kind::NO_OP_ENTRY => {
            LogOp::Append(Entry { log_id: named(id)?, payload: EntryPayload::Blank })
        }
        kind::COMMANDS_ENTRY | kind::EARLY_COMMANDS_ENTRY => {
            let mut proposal = Proposal::decode(Bytes::copy_from_slice(data))
                .map_err(|e| Unreadable::UnknownForm(e.to_string()))?;
            proposal.is_early = b[0] == kind::EARLY_COMMANDS_ENTRY;
            LogOp::Append(Entry { log_id: named(id)?, payload: EntryPayload::Normal(proposal) })
        }
        kind::MEMBERSHIP_ENTRY => {
            let m: Membership =
                serde_json::from_slice(data).map_err(|e| Unreadable::UnknownForm(e.to_string()))?;
            LogOp::Append(Entry { log_id: named(id)?, payload: EntryPayload::Membership(m) })
        }
        kind::TRUNCATE => LogOp::Truncate(id),
        kind::PURGE => LogOp::Purge(named(id)?),
        other => return Err(Unreadable::UnknownForm(format!("operation {other}"))),
    };
    Ok((op, end))
}

/// Builds a log frame, the unit of one disk write: a checksummed header, the payload, and padding.
pub(super) fn encode_frame(
    segment_number: u64,
    frame_sequence: u64,
    op_count: u32,
    payload: &[u8],
) -> Vec<u8> {
    let bytes = frame_bytes_for_payload_len(payload.len());
    let mut b = Vec::with_capacity(bytes);
    b.extend_from_slice(&FRAME_MAGIC.to_le_bytes());
    b.extend_from_slice(&[0; 4]);
    b.extend_from_slice(&frame_sequence.to_le_bytes());
    let length = u32::try_from(payload.len()).expect("frames are bounded below 4 GiB");
    b.extend_from_slice(&length.to_le_bytes());
    b.extend_from_slice(&op_count.to_le_bytes());
    b.extend_from_slice(&segment_number.to_le_bytes());
    b.extend_from_slice(payload);
    b.resize(bytes, 0);
    let crc = crc32c(&b[8..]);
    b[4..8].copy_from_slice(&crc.to_le_bytes());
    b
}

/// Bytes of a frame with a payload of this length.
pub(super) fn frame_bytes_for_payload_len(payload_len: usize) -> usize {
    (FRAME_HEADER_BYTES + payload_len).next_multiple_of(8)
}

/// A valid frame (the unit of one disk write) that was read from a segment file of the Raft log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Frame<'a> {
    pub(super) frame_sequence: u64,
    pub(super) op_count: u32,
    pub(super) payload: &'a [u8],
    /// Bytes of the whole frame.
    pub(super) total_length_bytes: usize,
}

/// Decodes the log frame at the start of `b`. Returns `None` unless there is a complete frame with
/// a valid checksum that belongs to this segment.
pub(super) fn decode_frame(segment: u64, b: &[u8]) -> Option<Frame<'_>> {
    if b.len() < FRAME_HEADER_BYTES || u32_at(b, 0) != FRAME_MAGIC || u64_at(b, 24) != segment {
        return None;
    }
    let length = u32_at(b, 16);
    if length > FRAME_PAYLOAD_BYTES_MAX {
        return None;
    }
    let bytes = frame_bytes_for_payload_len(length as usize);
    let whole = b.get(..bytes)?;
    if crc32c(&whole[8..]) != u32_at(b, 4) {
        return None;
    }
    let payload = &whole[FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + length as usize];
    Some(Frame {
        frame_sequence: u64_at(b, 8),
        op_count: u32_at(b, 20),
        payload,
        total_length_bytes: bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_with_any_flipped_bit_is_not_a_frame() {
        let mut payload = Vec::new();
        let id = LogId::new(LeaderId { term: 3, node_id: 1 }, 7);
        encode_op(&LogOp::Append(Entry { log_id: id, payload: EntryPayload::Blank }), &mut payload);
        encode_op(&LogOp::Purge(id), &mut payload);
        let good = encode_frame(5, 9, 2, &payload);
        let frame = decode_frame(5, &good).expect("own bytes");
        assert_eq!(
            (frame.frame_sequence, frame.op_count, frame.total_length_bytes),
            (9, 2, good.len())
        );
        assert!(decode_frame(6, &good).is_none(), "another segment's frame");
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(decode_frame(5, &bad).is_none(), "bit {bit} went unnoticed");
        }
    }

    #[test]
    fn segment_headers_round_trip() {
        for purged in [None, Some(LogId::new(LeaderId { term: 1, node_id: 2 }, 0))] {
            let h =
                SegmentHeader { segment_number: 4, first_frame_sequence: 11, last_purged: purged };
            assert_eq!(SegmentHeader::decode(&h.encode()), Ok(h));
        }
    }
}
