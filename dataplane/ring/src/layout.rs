//! Buffer classes, reserved pools, and how an arena's bytes are divided between them.
//!
//! This module only computes, and touches no memory. The counts limit what a core accepts (I9):
//! each pair of class and pool has a fixed number of slots. So no pool can starve another, and
//! replication never waits for a client's buffer.

use crate::config::Config;

/// Alignment of everything that reaches a device, in bytes.
pub const BLOCK: usize = 4096;

/// Extra bytes in each buffer of the two large size classes. A payload may start at `offset % 4096`
/// in the first block, and so end in an additional block.
pub const SLACK: usize = 2 * BLOCK;

/// Maximum number of bytes in one io_uring fixed buffer (the kernel's limit).
pub(crate) const REGISTERED_BUFFER_BYTES_MAX: usize = 1 << 30;

/// A size class of buffers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Class {
    /// Buffers of 4 KiB, for superblocks, single blocks and small replies.
    Block4K,
    /// Buffers of 64 KiB, for journal records, frame headers and small I/O.
    Small64K,
    /// Buffers of 1 MiB, plus [`SLACK`] for an unaligned start.
    Mid1M,
    /// Buffers of 4 MiB, plus [`SLACK`] for an unaligned start. Each holds a whole chunk.
    Large4M,
}

impl Class {
    /// All classes, smallest first.
    pub const ALL: [Class; 4] = [Class::Block4K, Class::Small64K, Class::Mid1M, Class::Large4M];

    /// Bytes in one buffer of this class; always a multiple of [`BLOCK`].
    pub const fn bytes(self) -> usize {
        match self {
            Class::Block4K => BLOCK,
            Class::Small64K => 64 << 10,
            Class::Mid1M => (1 << 20) + SLACK,
            Class::Large4M => (4 << 20) + SLACK,
        }
    }

    /// The smallest class that holds `len` bytes; `None` above the largest.
    pub fn for_len(len: usize) -> Option<Class> {
        Class::ALL.into_iter().find(|c| c.bytes() >= len)
    }

    pub(crate) const fn index(self) -> usize {
        self as usize
    }
}

/// The kind of work that a buffer is reserved for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Pool {
    /// Requests of clients.
    Clients,
    /// Replication between nodes.
    Replication,
    /// The node's own work: flushes, checkpoints and cache fills.
    Background,
}

impl Pool {
    /// All pools.
    pub const ALL: [Pool; 3] = [Pool::Clients, Pool::Replication, Pool::Background];

    pub(crate) const fn index(self) -> usize {
        self as usize
    }
}

pub(crate) const CLASSES: usize = Class::ALL.len();
pub(crate) const POOLS: usize = Pool::ALL.len();

const _: () = {
    let mut i = 0;
    while i < CLASSES {
        assert!(Class::ALL[i].bytes().is_multiple_of(BLOCK));
        assert!(Class::ALL[i].index() == i);
        i += 1;
    }
    assert!(Class::Large4M.bytes() < REGISTERED_BUFFER_BYTES_MAX);
};

/// The offset, size class and pool of one buffer in the arena.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slot {
    pub(crate) offset: usize,
    pub(crate) class: Class,
    pub(crate) pool: Pool,
}

impl Slot {
    /// Returns the index of the io_uring fixed buffer that contains this part of the arena.
    pub(crate) fn registered_buffer_index(&self) -> u16 {
        // The cast can't overflow: `plan` asserts that an arena has fewer than 65536 fixed buffers
        // of 1 GiB.
        (self.offset / REGISTERED_BUFFER_BYTES_MAX) as u16
    }
}

/// How an arena is divided into buffers, and its total size in bytes.
#[derive(Debug)]
pub(crate) struct ArenaPlan {
    pub(crate) slots: Vec<Slot>,
    pub(crate) bytes: usize,
}

/// Returns how many buffers of size `class` the `pool` gets. That is at least one, unless the
/// percentage of the class or the pool is 0.
fn slot_count(cfg: &Config, class: Class, pool: Pool) -> usize {
    let class_pct = usize::from(cfg.class_percent[class.index()]);
    let pool_pct = usize::from(cfg.pool_percent[pool.index()]);
    if class_pct == 0 || pool_pct == 0 {
        return 0;
    }
    let share = (cfg.arena_bytes as u128 * class_pct as u128 * pool_pct as u128 / 10_000) as usize;
    (share / class.bytes()).max(1)
}

/// Divides `cfg.arena_bytes` into buffers. If even one buffer per size class and pool doesn't fit,
/// the error is the number of bytes needed.
pub(crate) fn plan(cfg: &Config) -> Result<ArenaPlan, usize> {
    let mut counts = [[0usize; POOLS]; CLASSES];
    for class in Class::ALL {
        for pool in Pool::ALL {
            counts[class.index()][pool.index()] = slot_count(cfg, class, pool);
        }
    }
    // Rounding small shares up to one can exceed the budget. Then remove slots where a class and
    // pool have the most bytes, because that frees the most.
    let mut plan = lay_out_slots(&counts);
    while plan.bytes > cfg.arena_bytes {
        let fattest = Class::ALL
            .into_iter()
            .rev()
            .flat_map(|c| Pool::ALL.into_iter().map(move |p| (c, p)))
            .filter(|(c, p)| counts[c.index()][p.index()] > 1)
            .max_by_key(|(c, p)| counts[c.index()][p.index()] * c.bytes());
        let Some((class, pool)) = fattest else { return Err(plan.bytes) };
        counts[class.index()][pool.index()] -= 1;
        plan = lay_out_slots(&counts);
    }
    assert!(plan.bytes / REGISTERED_BUFFER_BYTES_MAX < usize::from(u16::MAX));
    Ok(plan)
}

fn lay_out_slots(counts: &[[usize; POOLS]; CLASSES]) -> ArenaPlan {
    let mut slots = Vec::new();
    let mut at = 0usize;
    for class in Class::ALL.into_iter().rev() {
        for pool in Pool::ALL {
            for _ in 0..counts[class.index()][pool.index()] {
                // Don't let a buffer cross the 1 GiB boundary between two io_uring fixed buffers,
                // because one I/O can use only one of them.
                let end = at + class.bytes() - 1;
                if at / REGISTERED_BUFFER_BYTES_MAX != end / REGISTERED_BUFFER_BYTES_MAX {
                    at = end / REGISTERED_BUFFER_BYTES_MAX * REGISTERED_BUFFER_BYTES_MAX;
                }
                slots.push(Slot { offset: at, class, pool });
                at += class.bytes();
            }
        }
    }
    ArenaPlan { slots, bytes: at }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_never_overlap_nor_cross_an_entry() {
        for mib in [40usize, 64, 333, 1024, 3000] {
            let cfg = Config { arena_bytes: mib << 20, ..Config::default() };
            let plan = plan(&cfg).unwrap_or_else(|need| panic!("{mib} MiB: needs {need}"));
            let mut slots = plan.slots.clone();
            slots.sort_by_key(|s| s.offset);
            for pair in slots.windows(2) {
                assert!(pair[0].offset + pair[0].class.bytes() <= pair[1].offset);
            }
            for slot in &slots {
                let end = slot.offset + slot.class.bytes() - 1;
                assert_eq!(
                    slot.offset / REGISTERED_BUFFER_BYTES_MAX,
                    end / REGISTERED_BUFFER_BYTES_MAX
                );
                assert_eq!(slot.offset % BLOCK, 0);
                assert!(end < plan.bytes && plan.bytes <= cfg.arena_bytes);
            }
        }
    }

    #[test]
    fn every_pool_has_every_class() {
        let plan = plan(&Config { arena_bytes: 64 << 20, ..Config::default() }).unwrap();
        for class in Class::ALL {
            for pool in Pool::ALL {
                assert!(plan.slots.iter().any(|s| s.class == class && s.pool == pool));
            }
        }
    }

    #[test]
    fn too_small_an_arena_names_the_size_that_it_needs() {
        let need = plan(&Config { arena_bytes: 1 << 20, ..Config::default() }).unwrap_err();
        assert!(plan(&Config { arena_bytes: need, ..Config::default() }).is_ok());
    }

    #[test]
    fn class_for_a_length_is_the_smallest_that_fits() {
        assert_eq!(Class::for_len(1), Some(Class::Block4K));
        assert_eq!(Class::for_len(4097), Some(Class::Small64K));
        assert_eq!(Class::for_len((4 << 20) + SLACK), Some(Class::Large4M));
        assert_eq!(Class::for_len((4 << 20) + SLACK + 1), None);
    }
}
