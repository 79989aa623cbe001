//! A client of one core: presents grants that it signs itself, writes, reads, verifies checksums.

use super::*;
use ebb_dataplane_protocol::ProtocolVersion;
use ebb_dataplane_protocol::checksum::{crc32c, per_block_checksums};
use ebb_dataplane_protocol::control::{ControlReply, ControlRequest};
use ebb_dataplane_protocol::data::{DataRequestContext, decode_checksums, encode_checksums};

pub const TIMEOUT: Duration = Duration::from_secs(20);

/// A file from the layout of its writer.
#[derive(Clone, Debug)]
pub struct File {
    pub inode: InodeId,
    pub generation: Generation,
    pub layout: FileLayout,
    pub mode: AccessGrantMode,
    pub least_map: MapVersion,
    pub alloc_limit: u64,
}

impl File {
    pub fn new(inode: u64) -> Self {
        Self {
            inode: InodeId(inode),
            generation: Generation(1),
            layout: FileLayout {
                version: LayoutVersion(1),
                content_id: ContentId(1),
                ..FileLayout::default()
            },
            mode: AccessGrantMode::Write,
            least_map: MapVersion(1),
            alloc_limit: 1 << 40,
        }
    }
    /// A file with an object in the bucket.
    pub fn backed(inode: u64, key: &str, etag: &str, length: u64) -> Self {
        let mut f = Self::new(inode);
        f.layout.backing_object = Some(BackingObject {
            key: key.into(),
            etag: etag.into(),
            length,
            truncated_to_bytes: length,
        });
        f
    }
    pub fn grant(&self, session: SessionId) -> FileAccessGrant {
        FileAccessGrant {
            cluster: CLUSTER,
            inode: self.inode,
            mode: self.mode,
            write_generation: self.generation,
            session,
            layout: self.layout.clone(),
            min_map_version: self.least_map,
            write_offset_limit: self.alloc_limit,
            volume: ebb_dataplane_protocol::VolumeId::NONE,
        }
    }
    pub fn signed(&self, session: SessionId) -> SignedGrant {
        SignedGrant::sign(&self.grant(session), &key(), ProtocolVersion::NEWEST)
    }
    /// The grant for requests of the metadata plane.
    pub fn meta_grant(&self) -> SignedGrant {
        let grant = FileAccessGrant { mode: AccessGrantMode::Read, ..self.grant(SessionId(0)) };
        SignedGrant::sign(&grant, &key(), ProtocolVersion::NEWEST)
    }
}

#[derive(Clone)]
pub struct Client {
    pub connection: Connection,
    pub session: SessionId,
    pub map_version: MapVersion,
    pub epoch: PgEpoch,
    pub sequence: Arc<std::sync::atomic::AtomicU64>,
    /// All sequences older than this count as answered.
    pub unanswered_max: u64,
    /// The flags for the headers of reads.
    pub flags: u16,
}

impl Client {
    pub async fn new(world: &World, port: u16, session: u64) -> Self {
        Self {
            connection: world.connect(port, CallerRole::Client, session).await,
            session: SessionId(session),
            map_version: MapVersion(1),
            epoch: PgEpoch(1),
            sequence: Arc::new(1.into()),
            unanswered_max: 1000,
            flags: 0,
        }
    }

    pub fn next_sequence(&self) -> Sequence {
        Sequence(self.sequence.fetch_add(1, std::sync::atomic::Ordering::Relaxed))
    }

    pub async fn present(&self, file: &File) -> ReplyStatus {
        self.present_signed(&file.signed(self.session)).await
    }

    pub async fn present_signed(&self, signed: &SignedGrant) -> ReplyStatus {
        let header = Header::request(Opcode::PresentGrant, 0);
        let body = codec::encode(signed, ProtocolVersion::NEWEST);
        let reply = self.connection.call(header, body.into(), bytes::Bytes::new(), TIMEOUT).await;
        reply.expect("answered").header.status
    }

    fn header(
        &self,
        opcode: Opcode,
        file: &File,
        chunk: u32,
        offset_in_chunk: u32,
        length_in_chunk: u32,
    ) -> Header {
        Header {
            inode: file.inode,
            chunk: ChunkIndex(chunk),
            offset_in_chunk,
            length_in_chunk,
            pg: PgId::of_chunk(file.inode, ChunkIndex(chunk), PGS),
            ..Header::request(opcode, 0)
        }
    }

    pub fn context(&self, file: &File, request_sequence: Sequence) -> DataRequestContext {
        DataRequestContext {
            write_generation: file.generation,
            layout_version: file.layout.version,
            cluster_map_version: self.map_version,
            pg_epoch: self.epoch,
            content_id: file.layout.content_id,
            session: self.session,
            request_sequence,
            lowest_unanswered_sequence: Sequence(
                request_sequence.0.saturating_sub(self.unanswered_max),
            ),
        }
    }

    /// Sends one write; `None` if the connection ended without an answer.
    pub async fn ask_write(
        &self,
        file: &File,
        chunk: u32,
        offset: u32,
        data: &[u8],
        context: DataRequestContext,
    ) -> Option<Frame> {
        let header = self.header(Opcode::Write, file, chunk, offset, data.len() as u32);
        let mut body = context.encode().to_vec();
        body.extend(encode_checksums(&per_block_checksums(u64::from(offset), data)));
        let payload = bytes::Bytes::copy_from_slice(data);
        self.connection.call(header, body.into(), payload, TIMEOUT).await.ok()
    }

    pub async fn write_as(
        &self,
        file: &File,
        chunk: u32,
        offset: u32,
        data: &[u8],
        context: DataRequestContext,
    ) -> Frame {
        self.ask_write(file, chunk, offset, data, context).await.expect("answered")
    }

    pub async fn write_status(
        &self,
        file: &File,
        chunk: u32,
        offset: u32,
        data: &[u8],
    ) -> ReplyStatus {
        let context = self.context(file, self.next_sequence());
        self.write_as(file, chunk, offset, data, context).await.header.status
    }

    /// As `write_status`; `None` if the connection ended without an answer.
    pub async fn try_write(
        &self,
        file: &File,
        chunk: u32,
        offset: u32,
        data: &[u8],
    ) -> Option<ReplyStatus> {
        let context = self.context(file, self.next_sequence());
        Some(self.ask_write(file, chunk, offset, data, context).await?.header.status)
    }

    /// Writes, and retries `Busy` and `NoLease` as a real client does.
    pub async fn write(&self, file: &File, chunk: u32, offset: u32, data: &[u8]) {
        let context = self.context(file, self.next_sequence());
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let reply = self.write_as(file, chunk, offset, data, context).await;
            match reply.header.status {
                ReplyStatus::Ok => return,
                ReplyStatus::Busy | ReplyStatus::NoLease if Instant::now() < deadline => {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                status => panic!("write of {} at {chunk}:{offset}: {status:?}", data.len()),
            }
        }
    }

    pub async fn read_frame(&self, file: &File, chunk: u32, offset: u32, length: u32) -> Frame {
        let mut header = self.header(Opcode::Read, file, chunk, offset, length);
        header.flags = self.flags;
        let body = self.context(file, Sequence(0)).encode().to_vec();
        self.connection
            .call(header, body.into(), bytes::Bytes::new(), TIMEOUT)
            .await
            .expect("answered")
    }

    pub async fn read_status(
        &self,
        file: &File,
        chunk: u32,
        offset: u32,
        length: u32,
    ) -> ReplyStatus {
        self.read_frame(file, chunk, offset, length).await.header.status
    }

    pub async fn read(&self, file: &File, chunk: u32, offset: u32, length: u32) -> Vec<u8> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let frame = self.read_frame(file, chunk, offset, length).await;
            match frame.header.status {
                ReplyStatus::Ok => return checked(&frame, offset, length),
                ReplyStatus::Busy | ReplyStatus::NoLease if Instant::now() < deadline => {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                status => panic!("read of {length} at {chunk}:{offset}: {status:?}"),
            }
        }
    }
}

/// Returns the requested bytes of a reply, after checking every block's checksum.
pub fn checked(frame: &Frame, offset: u32, length: u32) -> Vec<u8> {
    let crcs = decode_checksums(&frame.body).expect("checksums");
    let h = &frame.header;
    assert_eq!(
        (h.offset_in_chunk % 4096, h.length_in_chunk % 4096),
        (0, 0),
        "the reply must be block-aligned"
    );
    assert_eq!(h.length_in_chunk as usize, frame.payload.len());
    assert_eq!(crcs.len(), frame.payload.len() / 4096, "one checksum per block");
    for (block, crc) in frame.payload.chunks(4096).zip(&crcs) {
        assert_eq!(crc32c(block), *crc);
    }
    assert!(
        h.offset_in_chunk <= offset && h.offset_in_chunk + h.length_in_chunk >= offset + length
    );
    let at = (offset - h.offset_in_chunk) as usize;
    frame.payload[at..at + length as usize].to_vec()
}

/// Sends requests as the metadata plane.
#[derive(Clone)]
pub struct MetaPeer {
    pub connection: Connection,
}

impl MetaPeer {
    pub async fn new(world: &World, port: u16) -> Self {
        Self { connection: world.connect(port, CallerRole::Meta, 0).await }
    }
    pub async fn control(&self, c: ControlRequest) -> ControlReply {
        self.connection.send_control_request(&c, TIMEOUT).await.expect("answered")
    }
    /// Waits until so many bytes are cached durably.
    pub async fn eventually_clean(&self, bytes: u64) {
        let deadline = Instant::now() + TIMEOUT;
        while self.stats().await.clean_bytes < bytes {
            assert!(Instant::now() < deadline, "never cached");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    pub async fn stats(&self) -> ebb_dataplane_protocol::control::CoreStats {
        match self.control(ControlRequest::Stats).await {
            ControlReply::Stats(s) => s,
            other => panic!("{other:?}"),
        }
    }
}

/// Random bytes that identify their place by the seed.
pub fn pattern(seed: u64, len: usize) -> Vec<u8> {
    use rand::{Rng, SeedableRng};
    let mut data = vec![0u8; len];
    rand::rngs::SmallRng::seed_from_u64(seed).fill_bytes(&mut data);
    data
}
