//! An LRU map with a maximum number of entries, so that its memory is bounded (I9).
//!
//! Each use of an entry appends the entry's key and a new sequence number to a queue. Eviction
//! takes keys from the front of the queue, and skips a key that was used again later. So every
//! operation is O(1) amortised, and the queue has at most about twice as many entries as the map.

use ebb_dataplane_protocol::hash::HashMap;
use std::collections::VecDeque;
use std::hash::Hash;

pub(crate) struct Lru<K, V> {
    value_and_last_use_by_key: HashMap<K, (V, u64)>,
    use_order_queue: VecDeque<(K, u64)>,
    last_use_sequence: u64,
    entries_max: usize,
}

impl<K: Copy + Eq + Hash, V> Lru<K, V> {
    /// Creates an empty table with a capacity of `max` entries. A `max` of 0 is treated as 1.
    pub(crate) fn new(max: usize) -> Self {
        Self {
            value_and_last_use_by_key: HashMap::default(),
            use_order_queue: VecDeque::new(),
            last_use_sequence: 0,
            entries_max: max.max(1),
        }
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.value_and_last_use_by_key.len()
    }

    /// Returns the value and marks it as just used.
    pub(crate) fn get(&mut self, key: &K) -> Option<&V> {
        let entry = self.value_and_last_use_by_key.get_mut(key)?;
        self.last_use_sequence += 1;
        entry.1 = self.last_use_sequence;
        self.use_order_queue.push_back((*key, self.last_use_sequence));
        self.compact_use_queue();
        self.value_and_last_use_by_key.get(key).map(|(v, _)| v)
    }

    /// Returns the value without marking it as used.
    pub(crate) fn peek(&self, key: &K) -> Option<&V> {
        self.value_and_last_use_by_key.get(key).map(|(v, _)| v)
    }

    /// Inserts a value. If the key is new and the map is full, removes the least recently used
    /// entry and returns its key.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<K> {
        let mut gone = None;
        self.last_use_sequence += 1;
        self.value_and_last_use_by_key.insert(key, (value, self.last_use_sequence));
        self.use_order_queue.push_back((key, self.last_use_sequence));
        while self.value_and_last_use_by_key.len() > self.entries_max {
            let Some((old, stamp)) = self.use_order_queue.pop_front() else { break };
            if self.value_and_last_use_by_key.get(&old).is_some_and(|(_, s)| *s == stamp) {
                self.value_and_last_use_by_key.remove(&old);
                gone = Some(old);
            }
        }
        self.compact_use_queue();
        gone
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        self.value_and_last_use_by_key.remove(key).map(|(v, _)| v)
    }

    /// Removes outdated entries from the use-order queue once they outnumber the live ones.
    fn compact_use_queue(&mut self) {
        if self.use_order_queue.len() > 2 * self.value_and_last_use_by_key.len() + 16 {
            let map = &self.value_and_last_use_by_key;
            self.use_order_queue.retain(|(k, s)| map.get(k).is_some_and(|(_, now)| now == s));
        }
        debug_assert!(self.value_and_last_use_by_key.len() <= self.entries_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_unused_entry_goes_first_and_the_bound_holds() {
        let mut lru = Lru::new(3);
        for k in 0..3 {
            lru.insert(k, k);
        }
        assert_eq!(lru.get(&0), Some(&0));
        lru.insert(3, 3);
        assert_eq!(lru.peek(&1), None, "1 was the longest unused");
        assert!(lru.peek(&0).is_some() && lru.peek(&2).is_some() && lru.peek(&3).is_some());
        for k in 0..10_000 {
            lru.insert(k % 7, k);
            lru.get(&(k % 5));
            assert!(lru.len() <= 3 && lru.use_order_queue.len() <= 2 * lru.len() + 17);
        }
        assert_eq!(lru.remove(&99_999), None);
        let gone = lru.insert(8, 8).expect("it was full");
        assert!(lru.peek(&gone).is_none() && lru.len() == 3, "the removed key is returned");
    }
}
