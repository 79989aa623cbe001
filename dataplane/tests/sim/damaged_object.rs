//! Writes into blocks whose other bytes are only in a damaged S3 object.

use super::*;
use ebb_dataplane_protocol::checksum::per_block_checksums;

impl Sim {
    /// Damages all S3 objects, and writes one byte into each file. Returns the replies' statuses.
    pub fn write_into_damaged_objects(&mut self) -> Vec<ReplyStatus> {
        self.are_objects_damaged = true;
        let session = SessionId(1);
        for file in 0..self.files.all.len() {
            self.present(file, session);
            self.settle();
            let mut body = self.context(file, session, Sequence(1 + file as u64)).encode().to_vec();
            body.extend(encode_checksums(&per_block_checksums(0, b"x")));
            let mut payload = self.memory.payload(1);
            payload.bytes_mut()[0] = b'x';
            let header = self.header(Opcode::Write, file, 0, 1).with_payload_len(1);
            let asked = Outstanding { session, what: What::Collected };
            self.send(CallerRole::Client, header, body, Some(payload), asked);
            self.settle();
        }
        self.collected.drain(..).map(|(reply, _)| reply.status).collect()
    }
}
