//! Hash tables for the sans-IO code, and for the paths that every request takes.

#![expect(clippy::disallowed_types, reason = "the aliases choose the hashers of std's tables")]

use foldhash::fast::{FixedState, RandomState};

/// A hash map for short keys that this program makes. The hasher's seed is fixed, so a replayed
/// simulation iterates each table in the same order. std's hasher costs several times as much, but
/// resists attackers who choose colliding keys. These tables don't need that: clients first prove
/// that they have the cluster's key.
pub type HashMap<K, V> = std::collections::HashMap<K, V, FixedState>;

/// A set with the hasher of [`HashMap`].
pub type HashSet<K> = std::collections::HashSet<K, FixedState>;

/// For keys that contain file names, which users choose. Each table has its own seed, so its order
/// must decide nothing.
pub type RandomMap<K, V> = std::collections::HashMap<K, V, RandomState>;
