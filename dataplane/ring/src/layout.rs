//! Computes how the buffer arena, the I/O memory of one reactor thread, is divided into buffers.
//! This module touches no memory itself.
//!
//! Each buffer has a size class, and belongs to the buffer pool of one kind of work: clients,
//! replication or background. Each pool has a fixed number of buffers of each size, and these
//! numbers bound how much work the thread accepts (I9). So no pool can starve another, and
//! replication never waits for a buffer that a client's request holds.

use crate::config::ReactorConfig;

/// Alignment of everything that reaches a device, in bytes.
pub const IO_BLOCK_BYTES: usize = 4096;

/// Extra bytes in each 1 MiB and 4 MiB buffer. A payload for an unaligned file offset starts at
/// byte `offset % 4096` of its buffer, so the payload may extend past the buffer's nominal size.
/// Two blocks leave enough room for that.
pub const UNALIGNED_PAYLOAD_EXTRA_BYTES: usize = 2 * IO_BLOCK_BYTES;

/// Maximum number of bytes in one io_uring fixed buffer (the kernel's limit).
pub(crate) const REGISTERED_BUFFER_BYTES_MAX: usize = 1 << 30;

/// A size class of buffers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum BufferSizeClass {
    /// Buffers of 4 KiB, for superblocks, single blocks and small replies.
    Block4K,
    /// Buffers of 64 KiB, for journal records, frame headers and small I/O.
    Small64K,
    /// Buffers of 1 MiB, plus [`UNALIGNED_PAYLOAD_EXTRA_BYTES`] for an unaligned start.
    Mid1M,
    /// Buffers of 4 MiB, large enough for a whole chunk of a file. Each has
    /// [`UNALIGNED_PAYLOAD_EXTRA_BYTES`] more, for data that starts in the middle of a block.
    Large4M,
}

impl BufferSizeClass {
    /// All size classes of buffers, smallest first.
    pub const ALL: [BufferSizeClass; 4] = [
        BufferSizeClass::Block4K,
        BufferSizeClass::Small64K,
        BufferSizeClass::Mid1M,
        BufferSizeClass::Large4M,
    ];

    /// Bytes in one buffer of this class; always a multiple of [`IO_BLOCK_BYTES`].
    pub const fn size_bytes(self) -> usize {
        match self {
            BufferSizeClass::Block4K => IO_BLOCK_BYTES,
            BufferSizeClass::Small64K => 64 << 10,
            BufferSizeClass::Mid1M => (1 << 20) + UNALIGNED_PAYLOAD_EXTRA_BYTES,
            BufferSizeClass::Large4M => (4 << 20) + UNALIGNED_PAYLOAD_EXTRA_BYTES,
        }
    }

    /// The smallest class that holds `len` bytes; `None` above the largest.
    pub fn for_len(len: usize) -> Option<BufferSizeClass> {
        BufferSizeClass::ALL.into_iter().find(|c| c.size_bytes() >= len)
    }

    pub(crate) const fn index(self) -> usize {
        self as usize
    }
}

/// The kind of work that a buffer is reserved for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum BufferPool {
    /// The buffer pool for serving the requests of clients.
    Clients,
    /// The buffer pool for replicating data between data nodes.
    Replication,
    /// The buffer pool for the data node's own work: writes of the store's journal and checkpoints,
    /// reads of partly written blocks, and fetches of missing blocks.
    Background,
}

impl BufferPool {
    /// All pools.
    pub const ALL: [BufferPool; 3] =
        [BufferPool::Clients, BufferPool::Replication, BufferPool::Background];

    pub(crate) const fn index(self) -> usize {
        self as usize
    }
}

pub(crate) const SIZE_CLASS_COUNT: usize = BufferSizeClass::ALL.len();
pub(crate) const BUFFER_POOL_COUNT: usize = BufferPool::ALL.len();

const _: () = {
    let mut i = 0;
    while i < SIZE_CLASS_COUNT {
        assert!(BufferSizeClass::ALL[i].size_bytes().is_multiple_of(IO_BLOCK_BYTES));
        assert!(BufferSizeClass::ALL[i].index() == i);
        i += 1;
    }
    assert!(BufferSizeClass::Large4M.size_bytes() < REGISTERED_BUFFER_BYTES_MAX);
};

/// The offset, size class and pool of one buffer in the arena.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BufferSlot {
    pub(crate) arena_offset: usize,
    pub(crate) size_class: BufferSizeClass,
    pub(crate) pool: BufferPool,
}

impl BufferSlot {
    /// Returns the index of the io_uring fixed buffer that contains this part of the arena.
    pub(crate) fn registered_buffer_index(&self) -> u16 {
        // The cast can't overflow: `compute_arena_layout` asserts that an arena has fewer than
        // 65536 fixed buffers of 1 GiB.
        (self.arena_offset / REGISTERED_BUFFER_BYTES_MAX) as u16
    }
}

/// How an arena is divided into buffers, and its total size in bytes.
#[derive(Debug)]
pub(crate) struct ArenaLayout {
    pub(crate) buffer_slots: Vec<BufferSlot>,
    pub(crate) total_bytes: usize,
}

/// Returns how many buffers of size `class` the `pool` gets. That is at least one, unless the
/// percentage of the class or the pool is 0.
fn slot_count(cfg: &ReactorConfig, class: BufferSizeClass, pool: BufferPool) -> usize {
    let class_pct = usize::from(cfg.arena_percent_by_size_class[class.index()]);
    let pool_pct = usize::from(cfg.percent_of_buffers_by_pool[pool.index()]);
    if class_pct == 0 || pool_pct == 0 {
        return 0;
    }
    let share = (cfg.arena_bytes as u128 * class_pct as u128 * pool_pct as u128 / 10_000) as usize;
    (share / class.size_bytes()).max(1)
}

/// Divides `cfg.arena_bytes` into buffers. If even one buffer per size class and pool doesn't fit,
/// the error is the number of bytes needed.
pub(crate) fn compute_arena_layout(cfg: &ReactorConfig) -> Result<ArenaLayout, usize> {
    let mut counts = [[0usize; BUFFER_POOL_COUNT]; SIZE_CLASS_COUNT];
    for class in BufferSizeClass::ALL {
        for pool in BufferPool::ALL {
            counts[class.index()][pool.index()] = slot_count(cfg, class, pool);
        }
    }
    // `slot_count` rounds up to at least one buffer for each size class and pool. So the total can
    // exceed `arena_bytes`. While it does, decrement the entry of `counts` whose buffers take the
    // most bytes, but never below 1.
    let mut plan = lay_out_slots(&counts);
    while plan.total_bytes > cfg.arena_bytes {
        let fattest = BufferSizeClass::ALL
            .into_iter()
            .rev()
            .flat_map(|c| BufferPool::ALL.into_iter().map(move |p| (c, p)))
            .filter(|(c, p)| counts[c.index()][p.index()] > 1)
            .max_by_key(|(c, p)| counts[c.index()][p.index()] * c.size_bytes());
        let Some((class, pool)) = fattest else { return Err(plan.total_bytes) };
        counts[class.index()][pool.index()] -= 1;
        plan = lay_out_slots(&counts);
    }
    assert!(plan.total_bytes / REGISTERED_BUFFER_BYTES_MAX < usize::from(u16::MAX));
    Ok(plan)
}

fn lay_out_slots(counts: &[[usize; BUFFER_POOL_COUNT]; SIZE_CLASS_COUNT]) -> ArenaLayout {
    let mut buffer_slots = Vec::new();
    let mut at = 0usize;
    for class in BufferSizeClass::ALL.into_iter().rev() {
        for pool in BufferPool::ALL {
            for _ in 0..counts[class.index()][pool.index()] {
                // Don't let a buffer cross the 1 GiB boundary between two io_uring fixed buffers,
                // because one I/O can use only one of them.
                let end = at + class.size_bytes() - 1;
                if at / REGISTERED_BUFFER_BYTES_MAX != end / REGISTERED_BUFFER_BYTES_MAX {
                    at = end / REGISTERED_BUFFER_BYTES_MAX * REGISTERED_BUFFER_BYTES_MAX;
                }
                buffer_slots.push(BufferSlot { arena_offset: at, size_class: class, pool });
                at += class.size_bytes();
            }
        }
    }
    ArenaLayout { buffer_slots, total_bytes: at }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_never_overlap_nor_cross_an_entry() {
        for mib in [40usize, 64, 333, 1024, 3000] {
            let cfg = ReactorConfig { arena_bytes: mib << 20, ..ReactorConfig::default() };
            let plan =
                compute_arena_layout(&cfg).unwrap_or_else(|need| panic!("{mib} MiB: needs {need}"));
            let mut slots = plan.buffer_slots.clone();
            slots.sort_by_key(|s| s.arena_offset);
            for pair in slots.windows(2) {
                assert!(
                    pair[0].arena_offset + pair[0].size_class.size_bytes() <= pair[1].arena_offset
                );
            }
            for slot in &slots {
                let end = slot.arena_offset + slot.size_class.size_bytes() - 1;
                assert_eq!(
                    slot.arena_offset / REGISTERED_BUFFER_BYTES_MAX,
                    end / REGISTERED_BUFFER_BYTES_MAX
                );
                assert_eq!(slot.arena_offset % IO_BLOCK_BYTES, 0);
                assert!(end < plan.total_bytes && plan.total_bytes <= cfg.arena_bytes);
            }
        }
    }

    #[test]
    fn every_pool_has_every_class() {
        let plan = compute_arena_layout(&ReactorConfig {
            arena_bytes: 64 << 20,
            ..ReactorConfig::default()
        })
        .unwrap();
        for class in BufferSizeClass::ALL {
            for pool in BufferPool::ALL {
                assert!(plan.buffer_slots.iter().any(|s| s.size_class == class && s.pool == pool));
            }
        }
    }

    #[test]
    fn too_small_an_arena_names_the_size_that_it_needs() {
        let need = compute_arena_layout(&ReactorConfig {
            arena_bytes: 1 << 20,
            ..ReactorConfig::default()
        })
        .unwrap_err();
        assert!(
            compute_arena_layout(&ReactorConfig { arena_bytes: need, ..ReactorConfig::default() })
                .is_ok()
        );
    }

    #[test]
    fn class_for_a_length_is_the_smallest_that_fits() {
        assert_eq!(BufferSizeClass::for_len(1), Some(BufferSizeClass::Block4K));
        assert_eq!(BufferSizeClass::for_len(4097), Some(BufferSizeClass::Small64K));
        assert_eq!(
            BufferSizeClass::for_len((4 << 20) + UNALIGNED_PAYLOAD_EXTRA_BYTES),
            Some(BufferSizeClass::Large4M)
        );
        assert_eq!(BufferSizeClass::for_len((4 << 20) + UNALIGNED_PAYLOAD_EXTRA_BYTES + 1), None);
    }
}
