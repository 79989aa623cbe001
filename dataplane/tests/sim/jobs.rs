//! A job fills the core while S3 is away (R90), and the core crashes now and then (I1).

use super::*;
use ebb_dataplane_protocol::ProtocolVersion;
use ebb_dataplane_protocol::checksum::per_block_checksums;
use ebb_dataplane_protocol::data::DataRequestContext;
use ebb_dataplane_protocol::header::FLAG_JOB_TEMP_FILE_WRITE;

const SESSION: SessionId = SessionId(1);

/// The content of a new file.
fn content(inode: InodeId) -> Vec<u8> {
    vec![inode.0 as u8; 4096 * (1 + inode.0 as usize % 61)]
}

fn checksums(inode: InodeId) -> Vec<u8> {
    encode_checksums(&per_block_checksums(0, &content(inode)))
}

impl Sim {
    /// Reads or writes whole files, all at once. Returns the replies.
    fn call(&mut self, opcode: Opcode, flags: u16, files: &[InodeId]) -> Vec<(Header, Vec<u8>)> {
        let asked = Outstanding { session: SESSION, what: What::Collected };
        let (write_generation, cluster_map_version) = (Generation(1), MapVersion(1));
        let layout = FileLayout {
            version: LayoutVersion(1),
            content_id: ContentId(1),
            ..Default::default()
        };
        for &inode in files {
            let grant = FileAccessGrant {
                cluster: CLUSTER,
                inode,
                mode: AccessGrantMode::Write,
                write_generation,
                session: SESSION,
                layout: layout.clone(),
                min_map_version: cluster_map_version,
                write_offset_limit: CHUNK_BYTES.into(),
                volume: ebb_dataplane_protocol::VolumeId::NONE,
            };
            let body = codec::encode(
                &SignedGrant::sign(&grant, &key(), ProtocolVersion::NEWEST),
                ProtocolVersion::NEWEST,
            );
            self.send(
                CallerRole::Client,
                Header::request(Opcode::PresentGrant, 0),
                body,
                None,
                asked.clone(),
            );
        }
        self.settle();
        assert!(self.collected.drain(..).all(|(reply, _)| reply.status == ReplyStatus::Ok));
        for &inode in files {
            let (data, pg) = (content(inode), PgId::of_chunk(inode, ChunkIndex(0), PGS));
            let length_in_chunk = data.len() as u32;
            let mut header =
                Header { inode, pg, length_in_chunk, flags, ..Header::request(opcode, 0) };
            let context = DataRequestContext {
                write_generation,
                layout_version: layout.version,
                cluster_map_version,
                pg_epoch: PgEpoch(1),
                content_id: layout.content_id,
                session: SESSION,
                request_sequence: Sequence(self.next_request),
                lowest_unanswered_sequence: Sequence(0),
            };
            let (mut body, mut payload) = (context.encode().to_vec(), None);
            if opcode == Opcode::Write {
                body.extend(checksums(inode));
                header = header.with_payload_len(length_in_chunk);
                payload.insert(self.memory.payload(data.len())).bytes_mut().copy_from_slice(&data);
            }
            self.send(CallerRole::Client, header, body, payload, asked.clone());
        }
        self.settle();
        std::mem::take(&mut self.collected)
    }

    /// Writes new files until the core is full for them. Returns those that were acknowledged.
    fn fill(&mut self, flags: u16) -> Vec<InodeId> {
        let mut acked = Vec::new();
        loop {
            if self.rng.random_bool(0.03) {
                self.crash();
            }
            let files = [(); 2].map(|()| InodeId(self.rng.random_range(1_000..1 << 40)));
            let before = acked.len();
            for (reply, _) in self.call(Opcode::Write, flags, &files) {
                match reply.status {
                    ReplyStatus::Ok => acked.push(reply.inode),
                    refused => assert_eq!(refused, ReplyStatus::NoSpace),
                }
            }
            if acked.len() == before {
                return acked;
            }
        }
    }

    /// Returns how many bytes a job could write, and how many other files could write after it.
    pub fn fill_with_a_job_first(&mut self) -> [usize; 2] {
        let acked = [FLAG_JOB_TEMP_FILE_WRITE, 0].map(|flags| self.fill(flags));
        self.crash();
        for files in acked.concat().chunks(2) {
            for (reply, body) in self.call(Opcode::Read, 0, files) {
                assert_eq!((reply.status, body), (ReplyStatus::Ok, checksums(reply.inode)));
            }
        }
        acked.map(|files| files.into_iter().map(|file| content(file).len()).sum())
    }
}
