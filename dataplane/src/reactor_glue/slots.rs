//! Provides the core's buffers from the reactor's arena: chooses the pool and the size for each
//! purpose.
//!
//! Cache fills and small temporary reads use the background pool, so clients' requests and
//! background work cannot starve each other. Upload bodies and data that a checkpoint relocates use
//! heap memory that the core counts. The `dram` tier has an arena of its own.

use crate::core::{BufferAllocator, BufferPurpose};
use ebb_ring::{Arena, Buf, BufferPool, BufferSizeClass};

/// Allocates a core's buffers, from the arena and pool that suit each purpose.
#[derive(Debug)]
pub(crate) struct ArenaBuffers {
    arena: Arena,
    /// The separate arena for the `dram` tier's cached blocks, if that tier is enabled.
    dram_cache_arena: Option<Arena>,
}

impl ArenaBuffers {
    pub(crate) fn new(arena: Arena, dram_cache_arena: Option<Arena>) -> Self {
        Self { arena, dram_cache_arena }
    }
}

/// Allocates the smallest free buffer that holds `bytes`, at most one size class larger than
/// needed: small requests must not use up the buffers that large requests wait for.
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
            BufferPurpose::Reply => alloc_best_fit_buffer(&self.arena, bytes, BufferPool::Clients),
            BufferPurpose::Edge | BufferPurpose::Fill => {
                alloc_best_fit_buffer(&self.arena, bytes, BufferPool::Background)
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
