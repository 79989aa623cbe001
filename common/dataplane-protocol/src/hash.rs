//! Hash tables for the sans-IO code, and for the paths that every request takes.

#![expect(clippy::disallowed_types, reason = "the aliases choose the hashers of std's tables")]

use foldhash::fast::{FixedState, FoldHasher, RandomState};
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU64, Ordering};

static PROCESS_HASH_SEED: AtomicU64 = AtomicU64::new(0);

/// Sets the seed of all hash tables that this process creates from now on. A server calls this at
/// its start with a random value. Users influence the tables' keys, such as file offsets and
/// sequence numbers, and must not be able to cause hash collisions.
pub fn set_process_hash_seed(seed: u64) {
    PROCESS_HASH_SEED.store(seed, Ordering::Relaxed);
}

/// A fast hasher, seeded with the process-wide value from [`set_process_hash_seed`]. Simulations
/// leave that seed at 0, so their hash tables iterate in the same order in every run.
#[derive(Clone, Debug)]
pub struct ProcessSeededBuildHasher(FixedState);

impl Default for ProcessSeededBuildHasher {
    fn default() -> Self {
        Self(FixedState::with_seed(PROCESS_HASH_SEED.load(Ordering::Relaxed)))
    }
}

impl BuildHasher for ProcessSeededBuildHasher {
    type Hasher = FoldHasher<'static>;

    #[inline]
    fn build_hasher(&self) -> Self::Hasher {
        self.0.build_hasher()
    }
}

/// A hash map for small keys such as ids. The standard library's hasher costs several times as
/// much.
pub type HashMap<K, V> = std::collections::HashMap<K, V, ProcessSeededBuildHasher>;

/// A hash set for small keys such as ids, with the fast [`ProcessSeededBuildHasher`].
pub type HashSet<K> = std::collections::HashSet<K, ProcessSeededBuildHasher>;

/// A hash map for keys that contain file names, which users choose. Each table has its own random
/// seed, so no decision may depend on the order of iteration.
pub type RandomlySeededHashMap<K, V> = std::collections::HashMap<K, V, RandomState>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_changes_the_hashes_of_later_tables_only() {
        let earlier = ProcessSeededBuildHasher::default();
        let hash = earlier.hash_one(7u64);
        set_process_hash_seed(1);
        assert_ne!(ProcessSeededBuildHasher::default().hash_one(7u64), hash);
        assert_eq!(earlier.hash_one(7u64), hash);
    }
}
