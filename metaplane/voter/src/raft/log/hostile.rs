//! Tests the decoders of the Raft log and its messages with hostile bytes
//! (`ebb_dataplane_protocol::hostile`). Checksums are corrected after every change, so that the
//! code behind them is tested. Servers don't use this module.

use super::super::pieces::MessageReassembler;
use super::super::{Entry, LeaderId, LogId, Membership, Proposal, wire};
use super::frame::{
    LogOp, OP_HEADER_BYTES, SEGMENT_HEADER_BYTES, SegmentHeader, decode_frame, decode_op,
    encode_frame, encode_op,
};
use ebb_dataplane_protocol::crc32c;
use ebb_dataplane_protocol::hostile::Decoder;
use ebb_metaplane_protocol::{Command, LogEntry, UnixNanos};
use openraft::EntryPayload;

fn put(b: &mut [u8], at: usize, crc: u32) {
    b[at..at + 4].copy_from_slice(&crc.to_le_bytes());
}

/// A segment's header.
pub fn segment(bytes: &[u8]) {
    let mut b = bytes.to_vec();
    let _ = SegmentHeader::decode(&b);
    b.resize(SEGMENT_HEADER_BYTES, 0);
    let crc = crc32c(&b[..60]);
    put(&mut b, 60, crc);
    if let Ok(h) = SegmentHeader::decode(&b) {
        assert_eq!(SegmentHeader::decode(&h.encode()), Ok(h));
    }
}

/// A frame: these bytes as a frame, as the payload of a frame, and as operations.
pub fn frame(bytes: &[u8]) {
    if let Some(f) = decode_frame(5, bytes) {
        assert!(f.total_length_bytes <= bytes.len() && f.payload.len() < f.total_length_bytes);
    }
    let wrapped = encode_frame(5, 9, 2, bytes);
    let found = decode_frame(5, &wrapped).expect("its own bytes");
    assert_eq!((found.payload, found.total_length_bytes), (bytes, wrapped.len()));
    operations(bytes);
}

/// A sequence of operations. The checksums of their data are corrected.
pub fn operations(bytes: &[u8]) {
    let mut b = bytes.to_vec();
    let mut at = 0;
    while at + OP_HEADER_BYTES <= b.len() {
        let long = u32::from_le_bytes([b[at + 4], b[at + 5], b[at + 6], b[at + 7]]) as usize;
        let data = at + OP_HEADER_BYTES;
        if let Some(found) = b.get(data..data + long) {
            let crc = crc32c(found);
            put(&mut b, at + 8, crc);
        }
        let Ok((op, taken)) = decode_op(&b[at..]) else { return };
        assert!(taken >= OP_HEADER_BYTES && at + taken <= b.len(), "within the bytes");
        let mut again = Vec::new();
        encode_op(&op, &mut again);
        let (_, all) = decode_op(&again).expect("what was taken is written back");
        assert_eq!(all, again.len());
        at += taken;
    }
}

/// A message between voters.
pub fn message(bytes: &[u8]) {
    match wire::decode(bytes) {
        Ok((wire::Message::Append { entries, .. }, rest)) => {
            let entries = wire::decode_entries(entries, rest).unwrap_or_default();
            assert!(entries.len() * OP_HEADER_BYTES <= bytes.len(), "each took its bytes");
        }
        Ok((wire::Message::Piece(piece), rest)) => {
            let whole = MessageReassembler::default().add_fragment(piece, rest).ok().flatten();
            assert!(whole.is_none_or(|whole| whole == rest), "a message has only its own bytes");
        }
        _ => {}
    }
}

fn id(index: u64) -> LogId {
    LogId::new(LeaderId { term: 3, node_id: 1 }, index)
}

fn operations_of() -> Vec<u8> {
    let commands = vec![Command::KeyBegin(vec![("a/b".into(), 1)])];
    let normal = EntryPayload::Normal(Proposal::new(
        LogEntry { leader_time: UnixNanos(4), commands },
        ebb_dataplane_protocol::ProtocolVersion::NEWEST,
    ));
    let nodes = std::collections::BTreeMap::from([(
        1,
        crate::raft::VoterNode { addr: "h:1".into(), store: "5".into() },
    )]);
    let voters = vec![std::collections::BTreeSet::from([1])];
    let membership = Membership::new(voters, nodes).expect("one voter with its address");
    let mut payload = Vec::new();
    for op in [
        LogOp::Append(Entry { log_id: id(6), payload: EntryPayload::Blank }),
        LogOp::Append(Entry { log_id: id(7), payload: normal }),
        LogOp::Append(Entry { log_id: id(8), payload: EntryPayload::Membership(membership) }),
        LogOp::Truncate(Some(id(7))),
        LogOp::Purge(id(6)),
    ] {
        encode_op(&op, &mut payload);
    }
    payload
}

fn segments() -> Vec<Vec<u8>> {
    [None, Some(id(0))]
        .map(|purged| {
            SegmentHeader { segment_number: 4, first_frame_sequence: 11, last_purged: purged }
                .encode()
                .to_vec()
        })
        .into()
}
fn frames() -> Vec<Vec<u8>> {
    let payload = operations_of();
    vec![encode_frame(5, 9, 5, &payload), payload]
}
fn messages() -> Vec<Vec<u8>> {
    let vote = super::super::Vote::new(3, 1);
    let append = wire::Message::Append { vote, previous: Some(id(5)), commit: None, entries: 3 };
    let piece = wire::Message::Piece(wire::MessageFragmentHeader { crc: 7, offset: 0, total: 9 });
    vec![wire::encode(&append, &operations_of()), wire::encode(&piece, b"piece")]
}

/// This crate's decoders.
pub const DECODERS: [Decoder; 3] = [
    Decoder { name: "raft_segment", seeds: segments, run: segment },
    Decoder { name: "raft_frame", seeds: frames, run: frame },
    Decoder { name: "raft_message", seeds: messages, run: message },
];

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::hostile::attack;

    #[test]
    fn mutated_segments_frames_and_messages_never_break_their_decoders() {
        attack(&DECODERS, 10_000);
    }
}
