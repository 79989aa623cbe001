//! Reuses the buffers of large reads. A new buffer must be zeroed, and often takes page faults,
//! which costs as much as the read itself.

use super::file::BLOCK;
use crate::base::budget::{BufferMemory, BufferReservation};
use ebb_rpc::Mutex;
use std::sync::Arc;

/// The size of a reused buffer: that of a readahead block, and of the kernel's largest read.
const POOLED_BUFFER_BYTES: usize = 1 << 20;
/// Maximum number of buffers that wait for their next use.
const FREE_BUFFERS_MAX: usize = 16;

/// Clones share the buffers.
#[derive(Clone, Default)]
pub(super) struct BufferPool {
    free_buffers: Arc<Mutex<Vec<FreeBuffer>>>,
    buffer_memory: BufferMemory,
}

type FreeBuffer = (Vec<u8>, BufferReservation);

/// Memory at an address that O_DIRECT accepts.
pub(super) struct AlignedBuffer {
    memory: Vec<u8>,
    length: usize,
    pool: Option<BufferPool>,
}

impl BufferPool {
    pub(super) fn new(buffer_memory: BufferMemory) -> Self {
        Self { free_buffers: Arc::default(), buffer_memory }
    }

    /// Returns a buffer with arbitrary content. Only one that `is_short_lived` may take more memory
    /// than `length`, because its holder counts no more than that.
    pub(super) fn take(&self, length: usize, is_short_lived: bool) -> AlignedBuffer {
        let capacity = if is_short_lived { length.max(POOLED_BUFFER_BYTES) } else { length };
        let pool = (capacity == POOLED_BUFFER_BYTES).then(|| self.clone());
        let reused = pool.as_ref().and_then(|pool| pool.free_buffers.lock().pop());
        let memory =
            reused.map_or_else(|| vec![0; capacity + BLOCK as usize], |(memory, _)| memory);
        AlignedBuffer { memory, length, pool }
    }

    pub(super) fn clear(&self) {
        self.free_buffers.lock().clear();
    }
}

impl AlignedBuffer {
    fn range(&self) -> std::ops::Range<usize> {
        let padding = self.memory.as_ptr().align_offset(BLOCK as usize);
        padding..padding + self.length
    }
}

impl AsRef<[u8]> for AlignedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.memory[self.range()]
    }
}

impl AsMut<[u8]> for AlignedBuffer {
    fn as_mut(&mut self) -> &mut [u8] {
        let range = self.range();
        &mut self.memory[range]
    }
}

impl Drop for AlignedBuffer {
    fn drop(&mut self) {
        let Some(pool) = &self.pool else { return };
        let mut free = pool.free_buffers.lock();
        if free.len() < FREE_BUFFERS_MAX
            && let Some(reservation) = pool.buffer_memory.try_reserve(self.memory.len())
        {
            free.push((std::mem::take(&mut self.memory), reservation));
        }
    }
}
