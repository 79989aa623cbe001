//! Allocates a core's I/O buffers, and chooses their source by their purpose. Most come from the
//! arena, the memory that is registered with io_uring and divided into pools.
//!
//! - Replies to clients use the arena's pool for clients, and backfills use its replication pool.
//! - Fetches from S3 and small temporary reads use the background pool. So clients' requests and
//!   background work cannot starve each other. Fetches also have a budget on the heap, where a
//!   small one takes only its own size.
//! - Upload bodies, and data that a checkpoint moves out of the journal, use the heap. The core
//!   itself limits how much of that memory it takes.
//! - The RAM cache of frequently read blocks has an arena of its own.

use crate::core::{BufferAllocator, BufferPurpose};
use ebb_ring::{Arena, Buf, BufferPool, BufferSizeClass, HeapBudget};

/// A fetch of at most this size would waste most of a buffer of the arena, so it prefers the heap.
const SMALL_FETCH_BYTES_MAX: usize = 256 << 10;

/// The [`BufferAllocator`] of a running data node core. It takes each buffer from the io_uring
/// reactor's preallocated memory, from the RAM cache's memory, or from the heap, depending on the
/// buffer's purpose.
#[derive(Debug)]
pub(crate) struct ArenaBuffers {
    arena: Arena,
    /// The preallocated 4 KiB buffers for the RAM cache of frequently read blocks. `None` if that
    /// cache is disabled.
    dram_cache_arena: Option<Arena>,
    fetch_heap: HeapBudget,
}

impl ArenaBuffers {
    pub(crate) fn new(
        arena: Arena,
        dram_cache_arena: Option<Arena>,
        fetch_heap_bytes: u64,
    ) -> Self {
        Self { arena, dram_cache_arena, fetch_heap: HeapBudget::new(fetch_heap_bytes as usize) }
    }
}

/// Allocates the smallest free buffer that holds `bytes`, at most one size class larger than
/// needed, and never a 4 MiB buffer if a smaller size fits: small requests must not use up the
/// buffers that large requests wait for.
pub(crate) fn alloc_best_fit_buffer(arena: &Arena, bytes: usize, pool: BufferPool) -> Option<Buf> {
    let fit = BufferSizeClass::for_len(bytes)?;
    arena.alloc(fit, pool).or_else(|| {
        let up =
            BufferSizeClass::ALL.into_iter().find(|c| *c > fit && *c < BufferSizeClass::Large4M)?;
        arena.alloc(up, pool)
    })
}

impl BufferAllocator<Buf> for ArenaBuffers {
    fn try_alloc(&mut self, bytes: usize, purpose: BufferPurpose) -> Option<Buf> {
        match purpose {
            BufferPurpose::Reply | BufferPurpose::PeerReply => {
                alloc_best_fit_buffer(&self.arena, bytes, BufferPool::Clients)
            }
            BufferPurpose::Edge => {
                alloc_best_fit_buffer(&self.arena, bytes, BufferPool::Background)
            }
            BufferPurpose::Fill => {
                let from_arena =
                    || alloc_best_fit_buffer(&self.arena, bytes, BufferPool::Background);
                match bytes <= SMALL_FETCH_BYTES_MAX {
                    true => self.fetch_heap.alloc(bytes).or_else(from_arena),
                    false => from_arena().or_else(|| self.fetch_heap.alloc(bytes)),
                }
            }
            BufferPurpose::Copy => {
                alloc_best_fit_buffer(&self.arena, bytes, BufferPool::Replication)
            }
            BufferPurpose::Flush => Some(Buf::unpooled(bytes)),
            BufferPurpose::Dram => {
                self.dram_cache_arena.as_ref()?.alloc_for_len(bytes, BufferPool::Clients)
            }
        }
    }
}
