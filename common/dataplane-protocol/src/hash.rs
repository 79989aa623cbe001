//! Hash tables for the sans-IO code, and for the paths that every request takes.

#![expect(clippy::disallowed_types, reason = "the aliases choose the hashers of std's tables")]

use foldhash::fast::{FixedState, FoldHasher, RandomState};
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU64, Ordering};

static SEED: AtomicU64 = AtomicU64::new(0);

/// Sets the seed of all tables that this process makes from now on. A server calls it at its start
/// with a random value: users choose offsets and numbers, and must not be able to make them
/// collide.
pub fn set_seed(seed: u64) {
    SEED.store(seed, Ordering::Relaxed);
}

/// A fast hasher with the seed of [`set_seed`]. Simulations never set that seed, so tables iterate
/// in the same order in every run.
#[derive(Clone, Debug)]
pub struct ProcessSeeded(FixedState);

impl Default for ProcessSeeded {
    fn default() -> Self {
        Self(FixedState::with_seed(SEED.load(Ordering::Relaxed)))
    }
}

impl BuildHasher for ProcessSeeded {
    type Hasher = FoldHasher<'static>;

    #[inline]
    fn build_hasher(&self) -> Self::Hasher {
        self.0.build_hasher()
    }
}

/// A hash map for small keys such as ids. The standard library's hasher costs several times as
/// much.
pub type HashMap<K, V> = std::collections::HashMap<K, V, ProcessSeeded>;

/// A set with the hasher of [`HashMap`].
pub type HashSet<K> = std::collections::HashSet<K, ProcessSeeded>;

/// A hash map for keys that contain file names, which users choose. Each table has its own random
/// seed, so no decision may depend on the order of iteration.
pub type RandomMap<K, V> = std::collections::HashMap<K, V, RandomState>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_changes_the_hashes_of_later_tables_only() {
        let earlier = ProcessSeeded::default();
        let hash = earlier.hash_one(7u64);
        set_seed(1);
        assert_ne!(ProcessSeeded::default().hash_one(7u64), hash);
        assert_eq!(earlier.hash_one(7u64), hash);
    }
}
