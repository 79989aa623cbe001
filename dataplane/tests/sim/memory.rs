//! A node's buffers. They come from pools like the arena's, which count the bytes in use.

use super::*;
use ebb_store::AlignedBuf;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The bytes in use.
type Pool = Arc<AtomicUsize>;

#[derive(Clone, Default)]
pub struct Memory {
    clients: Pool,
    background: Pool,
    /// The core itself limits this pool.
    flush: Pool,
    /// The core keeps these buffers as long as it lives.
    dram: Pool,
    /// The limit of `clients`, and of `background`.
    pool_bytes: usize,
}

/// A buffer that returns its bytes to the pool when dropped.
#[derive(Debug)]
pub struct Slot {
    bytes: AlignedBuf,
    pool: Pool,
}

impl Slot {
    fn new(pool: &Pool, bytes: usize) -> Self {
        let mut bytes = AlignedBuf::zeroed(bytes.next_multiple_of(4096));
        // Simulates the data of the buffer's last user.
        bytes.fill(0xaa);
        pool.fetch_add(bytes.len(), Ordering::Relaxed);
        Self { bytes, pool: Arc::clone(pool) }
    }
}

impl Buffer for Slot {
    fn bytes(&self) -> &[u8] {
        &self.bytes
    }
    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.pool.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

impl Memory {
    pub fn new(pool_bytes: usize) -> Self {
        Self { pool_bytes, ..Self::default() }
    }

    /// A buffer with the payload of a request, which begins `head` bytes into it.
    pub fn payload(&self, head: usize, data: &[u8]) -> Slot {
        let mut slot = Slot::new(&self.clients, head + data.len());
        slot.bytes[head..head + data.len()].copy_from_slice(data);
        slot
    }

    /// A buffer to put into something that the core must drop. Then [`Self::bytes_in_use`] shows
    /// it if the core doesn't.
    pub fn leak_check(&self) -> Slot {
        Slot::new(&self.flush, 1)
    }

    /// The bytes of the buffers that an idle core must have returned.
    pub fn bytes_in_use(&self) -> usize {
        let pools = [&self.clients, &self.background, &self.flush];
        pools.iter().map(|pool| pool.load(Ordering::Relaxed)).sum()
    }
}

impl BufferAllocator<Slot> for Memory {
    fn try_alloc(&mut self, bytes: usize, purpose: BufferPurpose) -> Option<Slot> {
        let (pool, max) = match purpose {
            BufferPurpose::Reply | BufferPurpose::PeerReply => (&self.clients, self.pool_bytes),
            BufferPurpose::Edge | BufferPurpose::Fill => (&self.background, self.pool_bytes),
            BufferPurpose::Flush | BufferPurpose::Copy => (&self.flush, usize::MAX),
            BufferPurpose::Dram => (&self.dram, usize::MAX),
        };
        let in_use = pool.load(Ordering::Relaxed);
        (in_use == 0 || in_use + bytes <= max).then(|| Slot::new(pool, bytes))
    }
}

/// The bytes of a segment of a payload. `None` stands for zeros.
pub fn bytes_of(segment: &PayloadSegment<Slot>) -> Option<&[u8]> {
    match segment {
        PayloadSegment::Buf(buf, range) => Some(&buf.bytes()[range.clone()]),
        PayloadSegment::Shared(buf, range) => Some(&buf.bytes()[range.clone()]),
        PayloadSegment::Zeros(_) => None,
    }
}
