//! A sparse device in memory, and a driver that completes all I/O at once.

#![allow(unreachable_pub, dead_code, reason = "a test's own module, used in part by each")]

use ebb_dataplane_protocol::*;
use ebb_store::*;
use std::collections::BTreeMap;
use std::io;

pub const CLUSTER: ClusterId = ClusterId(7);

/// The 4 KiB pages that were written; all others are zeros.
#[derive(Default, Clone)]
pub struct Memory {
    pub bytes: u64,
    pub pages: BTreeMap<u64, Vec<u8>>,
}

impl BlockingDeviceIo for Memory {
    fn len(&self) -> io::Result<u64> {
        Ok(self.bytes)
    }
    fn read_at(&mut self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        for (i, page) in buf.chunks_mut(4096).enumerate() {
            match self.pages.get(&(offset / 4096 + i as u64)) {
                Some(p) => page.copy_from_slice(p),
                None => page.fill(0),
            }
        }
        Ok(())
    }
    fn write_at(&mut self, offset: u64, buf: &[u8]) -> io::Result<()> {
        for (i, page) in buf.chunks(4096).enumerate() {
            self.pages.insert(offset / 4096 + i as u64, page.to_vec());
        }
        Ok(())
    }
    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub fn identity() -> StoreIdentity {
    StoreIdentity {
        cluster_id: CLUSTER,
        store_id: 99,
        node_id: NodeId(0),
        core_id: CoreId(0),
        pg_count: 8.into(),
    }
}

pub struct Rig {
    pub disk: Memory,
    pub store: Store,
    pub sequence: u64,
}

pub const INODE: InodeId = InodeId(42);
pub const CHUNK: ChunkIndex = ChunkIndex(0);
/// The scope of the chunk, with eight groups.
pub const SCOPE: FileScopeInPg = FileScopeInPg { inode: INODE, pg: PgId(3) };

impl Rig {
    pub fn new(bytes: u64) -> Self {
        Self::with(Geometry::for_device(bytes).expect("large enough"))
    }
    pub fn with(geometry: Geometry) -> Self {
        let mut disk = Memory { bytes: geometry.device_bytes, ..Memory::default() };
        format_device(&mut disk, geometry, identity()).expect("formats");
        let store = Store::open(&mut disk, CLUSTER).expect("opens");
        Self { disk, store, sequence: 1 }
    }
    pub fn op(
        &mut self,
        byte_offset_in_chunk: u32,
        len: u32,
        g: u64,
        backing_object: BackingObjectLayout,
    ) -> WriteOp {
        self.sequence += 1;
        WriteOp {
            inode: INODE,
            chunk: CHUNK,
            byte_offset_in_chunk,
            len,
            write_generation: Generation(g),
            session: SessionId(1),
            request_sequence: Sequence(self.sequence),
            lowest_unanswered_sequence: Sequence(self.sequence),
            backing_object,
        }
    }
    /// Plans, merges and commits a write; it isn't durable yet.
    pub fn write_op(&mut self, op: &WriteOp, byte: u8) -> Result<JournalTicket, WriteError> {
        let plan = self.store.begin_write(op)?;
        let mut buffer = vec![0u8; plan.block_count as usize * 4096];
        buffer[plan.payload_offset_in_buffer..plan.payload_offset_in_buffer + op.len as usize]
            .fill(byte);
        for e in &plan.partial_blocks {
            let mut old = vec![0u8; 4096];
            match e.old_data_source {
                ReadModifyWriteSource::Zero => {}
                ReadModifyWriteSource::Device { offset, crc, valid } => {
                    self.disk.read_at(offset, &mut old).expect("memory");
                    assert_eq!(crc32c(&old), crc);
                    old[valid as usize..].fill(0);
                }
                ReadModifyWriteSource::Miss { valid } => old[..valid as usize].fill(b'S'),
            }
            for r in &e.preserved_byte_ranges {
                buffer[e.offset_in_buffer + r.start..e.offset_in_buffer + r.end]
                    .copy_from_slice(&old[r.clone()]);
            }
        }
        let crcs: Vec<u32> = buffer.chunks(4096).map(crc32c).collect();
        for w in &plan.device_writes {
            self.disk
                .write_at(w.device_byte_offset, &buffer[w.buffer_byte_range.clone()])
                .expect("memory");
        }
        self.store.commit_write(plan.id, &crcs, if plan.is_data_in_journal { &buffer } else { &[] })
    }
    pub fn write(&mut self, offset: u32, len: u32, g: u64, byte: u8, base: BackingObjectLayout) {
        let op = self.op(offset, len, g, base);
        self.write_op(&op, byte).expect("accepted");
        self.settle();
    }
    pub fn fill(
        &mut self,
        first_block_in_chunk: u32,
        block_count: u32,
        content: u64,
        byte: u8,
        tail: u32,
    ) {
        let op = CacheFillOp {
            inode: INODE,
            chunk: CHUNK,
            first_block_in_chunk,
            block_count,
            content_id: ContentId(content),
            last_block_valid_bytes: tail,
        };
        let plan = self.store.begin_cache_fill(&op).expect("space");
        let bytes = vec![byte; block_count as usize * 4096];
        for w in &plan.device_writes {
            self.disk
                .write_at(w.device_byte_offset, &bytes[w.buffer_byte_range.clone()])
                .expect("memory");
        }
        let crcs: Vec<u32> = bytes.chunks(4096).map(crc32c).collect();
        self.store.commit_cache_fill(plan.id, &crcs).expect("commits");
        self.settle();
    }
    /// Makes everything durable, and drives the checkpoint as far as possible.
    pub fn settle(&mut self) {
        loop {
            let mut moved = false;
            while let Some(b) = self.store.take_journal_batch() {
                self.disk.write_at(b.device_byte_offset, &b.bytes).expect("memory");
                self.store.apply_durable_batch(b.id).expect("in flight");
                moved = true;
            }
            if self.store.is_checkpoint_due() {
                self.store.begin_checkpoint();
            }
            match self.store.next_checkpoint_step() {
                CheckpointStep::Idle | CheckpointStep::Wait => {}
                CheckpointStep::Relocate { token, moves } => {
                    for m in moves {
                        let mut bytes = vec![0u8; m.bytes as usize];
                        self.disk.read_at(m.source_byte_offset, &mut bytes).expect("memory");
                        self.disk.write_at(m.target_byte_offset, &bytes).expect("memory");
                    }
                    self.store.complete_checkpoint_io(token).expect("in flight");
                    moved = true;
                }
                CheckpointStep::Write { token, offset, bytes }
                | CheckpointStep::WriteDurable { token, offset, bytes } => {
                    self.disk.write_at(offset, &bytes).expect("memory");
                    self.store.complete_checkpoint_io(token).expect("in flight");
                    moved = true;
                }
                CheckpointStep::Sync { token } => {
                    self.store.complete_checkpoint_io(token).expect("in flight");
                    moved = true;
                }
            }
            if !moved {
                return;
            }
        }
    }
    pub fn checkpoint(&mut self) {
        self.store.begin_checkpoint();
        self.settle();
    }
    pub fn reopen(&mut self) {
        self.store = Store::open(&mut self.disk, CLUSTER).expect("opens");
    }
    pub fn done(&mut self, r: Result<Option<JournalTicket>, ControlOperationError>) {
        r.expect("accepted");
        self.settle();
    }
    /// The bytes of a range of blocks; a miss reads as 'S'.
    pub fn read(&mut self, blocks: std::ops::Range<u32>, base: BackingObjectLayout) -> Vec<u8> {
        let plan = self.store.plan_read(INODE, CHUNK, blocks, base);
        self.bytes(plan)
    }
    pub fn read_pinned(
        &mut self,
        g: u64,
        blocks: std::ops::Range<u32>,
        base: BackingObjectLayout,
    ) -> Vec<u8> {
        let plan = self.store.plan_read_for_flush(INODE, Generation(g), CHUNK, blocks, base);
        self.bytes(plan.expect("sealed"))
    }
    pub fn bytes(&mut self, plan: ReadPlan) -> Vec<u8> {
        let mut out = Vec::new();
        for p in &plan.segments {
            let mut bytes = vec![0u8; p.blocks_in_chunk.len() * 4096];
            match &p.data_source {
                BlockDataSource::Zero => {}
                BlockDataSource::Miss => bytes.fill(b'S'),
                BlockDataSource::Device { offset, crcs, last_block_valid_bytes, .. } => {
                    self.disk.read_at(*offset, &mut bytes).expect("memory");
                    assert!(bytes.chunks(4096).map(crc32c).eq(crcs.iter().copied()));
                    let at = bytes.len() - 4096 + *last_block_valid_bytes as usize;
                    bytes[at..].fill(0);
                }
            }
            out.extend(bytes);
        }
        if let Some(g) = plan.block_read_guard {
            self.store.release_read_guard(g);
        }
        out
    }
}
