//! A cache by inode whose total weight (such as bytes) and whose entries' age are bounded. It needs
//! no LRU list: new entries go into a young half, and the old half is dropped at once when the
//! young half is full.

use ebb_dataplane_protocol::InodeId;
use ebb_dataplane_protocol::hash::HashMap;
use std::time::{Duration, Instant};

/// A table of recently inserted values.
pub struct Recent<V> {
    young: HashMap<InodeId, V>,
    old: HashMap<InodeId, V>,
    /// The total weight, in the caller's unit, of the values that were inserted into the `young`
    /// map.
    weight: usize,
    /// When the `young` map was last emptied.
    since: Option<Instant>,
}

impl<V> Default for Recent<V> {
    fn default() -> Self {
        Self { young: HashMap::default(), old: HashMap::default(), weight: 0, since: None }
    }
}

impl<V> Recent<V> {
    /// The value of an inode.
    pub fn get(&self, inode: InodeId) -> Option<&V> {
        self.young.get(&inode).or_else(|| self.old.get(&inode))
    }

    /// The value of an inode, for a change that doesn't reset its age.
    pub fn get_mut(&mut self, inode: InodeId) -> Option<&mut V> {
        self.young.get_mut(&inode).or_else(|| self.old.get_mut(&inode))
    }

    /// Removes the value of an inode, and returns it.
    pub fn remove(&mut self, inode: InodeId) -> Option<V> {
        self.young.remove(&inode).or_else(|| self.old.remove(&inode))
    }

    /// Inserts a value, and returns the value that it replaces. The caller must call [`Self::trim`]
    /// afterwards.
    pub fn insert(&mut self, inode: InodeId, value: V, weight: usize) -> Option<V> {
        let earlier = self.young.insert(inode, value);
        if earlier.is_none() {
            self.weight += weight;
        }
        earlier.or_else(|| self.old.remove(&inode))
    }

    /// Evicts the `old` map, if the `young` map has reached half of `weight_max` or half of
    /// `age_max`. The young entries then become the old ones. Returns the evicted inodes.
    pub fn trim(&mut self, now: Instant, weight_max: usize, age_max: Duration) -> Vec<InodeId> {
        let age = now.saturating_duration_since(*self.since.get_or_insert(now));
        if self.weight < weight_max / 2 && age < age_max / 2 {
            return Vec::new();
        }
        (self.weight, self.since) = (0, Some(now));
        std::mem::replace(&mut self.old, std::mem::take(&mut self.young)).into_keys().collect()
    }

    /// Drops all values, and returns their inodes.
    pub fn clear(&mut self) -> Vec<InodeId> {
        let Self { young, old, .. } = std::mem::take(self);
        young.into_keys().chain(old.into_keys()).collect()
    }
}
