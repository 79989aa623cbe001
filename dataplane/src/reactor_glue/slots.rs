//! Provides the core's buffers from the reactor's arena: chooses the pool and the size for each
//! purpose.
//!
//! Cache fills and small temporary reads use the background pool, so clients' requests and
//! background work cannot starve each other. Upload bodies and data that a checkpoint relocates use
//! heap memory that the core counts. The `dram` tier has an arena of its own.

use crate::core::{Buffers, Purpose};
use ebb_ring::{Arena, Buf, Class, Pool};

/// Allocates a core's buffers, from the arena and pool that suit each purpose.
#[derive(Debug)]
pub(crate) struct ArenaBuffers {
    arena: Arena,
    /// The separate arena for the `dram` tier's cached blocks, if that tier is enabled.
    dram: Option<Arena>,
}

impl ArenaBuffers {
    pub(crate) fn new(arena: Arena, dram: Option<Arena>) -> Self {
        Self { arena, dram }
    }
}

/// Allocates the smallest free buffer that holds `bytes`, at most one size class larger than
/// needed: small requests must not use up the buffers that large requests wait for.
pub(crate) fn take(arena: &Arena, bytes: usize, pool: Pool) -> Option<Buf> {
    let fit = Class::for_len(bytes)?;
    arena.alloc(fit, pool).or_else(|| {
        let up = Class::ALL.into_iter().find(|c| *c > fit && *c < Class::Large4M)?;
        arena.alloc(up, pool)
    })
}

impl Buffers<Buf> for ArenaBuffers {
    fn take(&mut self, bytes: usize, purpose: Purpose) -> Option<Buf> {
        match purpose {
            Purpose::Reply => take(&self.arena, bytes, Pool::Clients),
            Purpose::Edge | Purpose::Fill => take(&self.arena, bytes, Pool::Background),
            Purpose::Copy => take(&self.arena, bytes, Pool::Replication),
            Purpose::Flush => Some(Buf::unpooled(bytes)),
            Purpose::Dram => self.dram.as_ref()?.alloc_len(bytes, Pool::Clients),
        }
    }
}
