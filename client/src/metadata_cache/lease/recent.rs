//! A cache by inode that bounds its total weight (such as bytes) and the age of its entries,
//! without an LRU list. The cache has two maps, and new entries go into the young map. When the
//! young map is full, the whole old map is dropped, and the young map takes its place.

use ebb_dataplane_protocol::InodeId;
use ebb_dataplane_protocol::hash::HashMap;
use std::time::{Duration, Instant};

/// A cache by inode that evicts the values that were inserted longest ago, in bulk. See
/// [`Self::evict_old_generation_if_due`].
pub struct TwoGenerationCache<V> {
    young_entries: HashMap<InodeId, V>,
    old_entries: HashMap<InodeId, V>,
    /// The total size of the values that were added to `young_entries` since the last rotation.
    /// Removing or replacing one of them doesn't change it. The caller gives each value's size (its
    /// weight) in a unit of its choice, such as bytes.
    young_total_weight: usize,
    /// When `young_entries` last replaced `old_entries`, and started empty again.
    last_rotated_at: Option<Instant>,
}

impl<V> Default for TwoGenerationCache<V> {
    fn default() -> Self {
        Self {
            young_entries: HashMap::default(),
            old_entries: HashMap::default(),
            young_total_weight: 0,
            last_rotated_at: None,
        }
    }
}

impl<V> TwoGenerationCache<V> {
    /// Returns the value that is cached for `inode`.
    pub fn get(&self, inode: InodeId) -> Option<&V> {
        self.young_entries.get(&inode).or_else(|| self.old_entries.get(&inode))
    }

    /// Returns the value that is cached for `inode`, for modification. The access doesn't postpone
    /// the value's eviction.
    pub fn get_mut(&mut self, inode: InodeId) -> Option<&mut V> {
        self.young_entries.get_mut(&inode).or_else(|| self.old_entries.get_mut(&inode))
    }

    /// Removes the value of an inode, and returns it.
    pub fn remove(&mut self, inode: InodeId) -> Option<V> {
        self.young_entries.remove(&inode).or_else(|| self.old_entries.remove(&inode))
    }

    /// Inserts a value, and returns the value that it replaces. Evicts nothing: the caller must
    /// call [`Self::evict_old_generation_if_due`] for that.
    pub fn insert(&mut self, inode: InodeId, value: V, weight: usize) -> Option<V> {
        let earlier = self.young_entries.insert(inode, value);
        if earlier.is_none() {
            self.young_total_weight += weight;
        }
        earlier.or_else(|| self.old_entries.remove(&inode))
    }

    /// Rotates the cache's two maps if that is due: evicts all of `old_entries`, and moves
    /// `young_entries` there. Returns the evicted inodes.
    ///
    /// A rotation is due when the young entries weigh half of `weight_max`, or when half of
    /// `age_max` has passed since the last rotation.
    pub fn evict_old_generation_if_due(
        &mut self,
        now: Instant,
        weight_max: usize,
        age_max: Duration,
    ) -> Vec<InodeId> {
        let age = now.saturating_duration_since(*self.last_rotated_at.get_or_insert(now));
        if self.young_total_weight < weight_max / 2 && age < age_max / 2 {
            return Vec::new();
        }
        (self.young_total_weight, self.last_rotated_at) = (0, Some(now));
        std::mem::replace(&mut self.old_entries, std::mem::take(&mut self.young_entries))
            .into_keys()
            .collect()
    }

    /// Drops all values, and returns their inodes.
    pub fn clear(&mut self) -> Vec<InodeId> {
        let Self { young_entries, old_entries, .. } = std::mem::take(self);
        young_entries.into_keys().chain(old_entries.into_keys()).collect()
    }
}
