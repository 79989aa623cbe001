//! The former primary of all groups ([`Setup::has_former_primary`]). It is no real core: it has
//! some of the clean data that it is asked for, and some of that is damaged (I10).

use super::*;
use ebb_dataplane_protocol::data::{PeerRead, encode_checksums};

pub const FORMER_PRIMARY: u32 = 99;

impl World {
    /// Tells a new core that the former primary has clean data of each group.
    pub fn move_groups_from_former_primary(&mut self, n: u32) {
        let pgs = (0..self.map.pgs.len() as u16).map(PgId);
        let sources = Arc::new(pgs.map(|pg| (pg, vec![core(FORMER_PRIMARY)])).collect());
        self.node(n).core.as_mut().expect("running").set_peer_read_sources(sources);
        self.heartbeat(n);
    }

    /// Answers a call of node `n`.
    pub fn ask_former_primary(&mut self, n: u32, call: PeerRpcCall<Slot>) -> PeerRpcResult<Slot> {
        let h = call.header;
        assert_eq!(h.opcode, Opcode::PeerRead);
        let ask = PeerRead::decode(&call.body).expect("a question");
        let mut views = self.files.all.iter().map(|f| &f.view);
        let view = views.find(|v| v.inode == h.inode && v.layout.content_id == ask.content_id);
        let backing = view.and_then(|view| view.layout.backing_object.as_ref());
        let object = backing.and_then(|backing| self.s3.get(&backing.key, &backing.etag));
        let mut room = call.reply_buffer.expect("room for the answer");
        let reply = match (self.rng.random_range(0..20), object) {
            (0, _) => Err(PeerRpcError::Unreachable { retry_after_ms: 100 }),
            (1, _) => Err(PeerRpcError::Broken),
            (2..12, Some(object)) => {
                let mut content = object.content.clone();
                content.truncate(ask.object_valid_bytes);
                let slot = &mut room.buf.bytes_mut()[room.writable_range.clone()];
                let blocks = &mut slot[..h.length_in_chunk as usize];
                content.read_into(h.chunk.start_offset() + u64::from(h.offset_in_chunk), blocks);
                let crcs: Vec<u32> = blocks.chunks(4096).map(crc32c).collect();
                if self.rng.random_bool(0.2) {
                    let byte = self.rng.random_range(0..blocks.len());
                    blocks[byte] ^= 0x10;
                    self.node(n).damaged_answer_count += 1;
                } else {
                    self.tally.peer_reads += 1;
                }
                let body = encode_checksums(&crcs);
                let header = h.reply(ReplyStatus::Ok).with_body(&body);
                Ok((header.with_payload_len(h.length_in_chunk), body))
            }
            _ => Ok((h.reply(ReplyStatus::NotHere), Vec::new())),
        };
        PeerRpcResult {
            completion_token: call.completion_token,
            conn_id: PeerConnId(1),
            reply,
            payload_buf: Some(room.buf),
        }
    }
}
