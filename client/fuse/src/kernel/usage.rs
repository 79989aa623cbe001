//! Remembers which files each user of a mount has used lately, and under which names.
//!
//! Each request passes through here, so both tables have a fixed size. They are divided into sets
//! like a processor's cache: a request locks one set, and looks at eight entries.
//!
//! A name is recorded for the user whose request has got it from the mount. So a path that is
//! built from one user's entries shows nothing that this user hasn't seen.

use ebb_rpc::Mutex;
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

const ENTRIES_PER_SET: usize = 8;
/// 8,192 names take 2.5 MiB at most.
const NAME_SET_COUNT: usize = 1024;
/// The loads of 128 files fit into an extended attribute.
const LOAD_SET_COUNT: usize = 16;
/// A path has at most this many names. Outdated entries may form a cycle.
const PATH_DEPTH_MAX: usize = 64;

/// A FUSE node, as one user uses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UsedNode {
    pub(crate) node: u64,
    pub(crate) uid: u32,
}

#[derive(Debug)]
struct Sets<T>(Vec<Mutex<Vec<(UsedNode, T)>>>);

impl<T> Sets<T> {
    fn new(count: usize) -> Self {
        Self(Vec::from_iter((0..count).map(|_| Mutex::default())))
    }

    /// Locks the set of `key`. Also returns the position of its entry.
    fn find(&self, key: UsedNode) -> (MutexGuard<'_, Vec<(UsedNode, T)>>, Option<usize>) {
        let hash = (key.node ^ u64::from(key.uid)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let set = self.0[(((hash >> 32) * self.0.len() as u64) >> 32) as usize].lock();
        let at = set.iter().position(|(other, _)| *other == key);
        (set, at)
    }
}

#[derive(Debug, Default)]
struct Name {
    parent_node: u64,
    bytes: Vec<u8>,
}

/// The finished requests for one file, since it has entered the table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileLoad {
    pub(crate) first_used_at: Instant,
    last_used_at: Instant,
    pub(crate) calls: u64,
    pub(crate) total_time: Duration,
    pub(crate) read_bytes: u64,
    pub(crate) written_bytes: u64,
}

impl FileLoad {
    /// The load of one request.
    pub(crate) fn of_call(times: [Instant; 2], read_bytes: u64, written_bytes: u64) -> Self {
        let [first_used_at, last_used_at] = times;
        let total_time = last_used_at - first_used_at;
        Self { first_used_at, last_used_at, calls: 1, total_time, read_bytes, written_bytes }
    }

    /// A file that has taken much time outlasts a stream of others, until it has long been idle.
    fn weight(&self, now: Instant) -> u64 {
        let idle_s = now.saturating_duration_since(self.last_used_at).as_secs();
        (self.total_time.as_nanos() as u64) >> (idle_s / 2).min(63)
    }
}

/// The names and loads of the files in use.
#[derive(Debug)]
pub(crate) struct FileUsage {
    /// In each set, the first entry is the next to be replaced.
    names: Sets<Name>,
    loads: Sets<FileLoad>,
}

impl Default for FileUsage {
    fn default() -> Self {
        Self { names: Sets::new(NAME_SET_COUNT), loads: Sets::new(LOAD_SET_COUNT) }
    }
}

impl FileUsage {
    /// Records the name of a reply's node. Until [`Self::keep_name`], it is the next one to be
    /// replaced. So a large listing doesn't displace the names of open files.
    pub(crate) fn record_name(&self, key: UsedNode, parent_node: u64, bytes: &[u8]) {
        let (mut set, at) = self.names.find(key);
        if at.is_none() && set.len() < ENTRIES_PER_SET {
            set.insert(0, (key, Name::default()));
        }
        let (old_key, name) = &mut set[at.unwrap_or(0)];
        (*old_key, name.parent_node) = (key, parent_node);
        bytes.clone_into(&mut name.bytes);
    }

    /// Makes the name of a node that is in use the last one to be replaced.
    pub(crate) fn keep_name(&self, key: UsedNode) {
        if let (mut set, Some(at)) = self.names.find(key) {
            set[at..].rotate_left(1);
        }
    }

    /// Returns the known end of a node's path from the directory `top`, and whether it is the whole
    /// path. It isn't for a node outside of `top`.
    pub(crate) fn path_from(&self, top: u64, mut key: UsedNode) -> (Vec<String>, bool) {
        let mut names = Vec::new();
        while key.node != top && names.len() < PATH_DEPTH_MAX {
            let (set, Some(at)) = self.names.find(key) else { break };
            names.insert(0, String::from_utf8_lossy(&set[at].1.bytes).into_owned());
            key.node = set[at].1.parent_node;
        }
        (names, key.node == top)
    }

    pub(crate) fn add_load(&self, key: UsedNode, call: FileLoad) {
        match self.loads.find(key) {
            (mut set, Some(at)) => {
                let sum = &mut set[at].1;
                sum.last_used_at = call.last_used_at;
                sum.calls += call.calls;
                sum.total_time += call.total_time;
                sum.read_bytes += call.read_bytes;
                sum.written_bytes += call.written_bytes;
            }
            (mut set, None) if set.len() < ENTRIES_PER_SET => set.push((key, call)),
            (mut set, None) => {
                let lightest = set.iter_mut().min_by_key(|(_, l)| l.weight(call.last_used_at));
                *lightest.expect("the set is full") = (key, call);
            }
        }
    }

    pub(crate) fn loads(&self) -> Vec<(UsedNode, FileLoad)> {
        self.loads.0.iter().flat_map(|set| set.lock().clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn used(node: u64) -> UsedNode {
        UsedNode { node, uid: 7 }
    }

    #[test]
    fn a_path_has_only_its_users_names_and_outlasts_a_large_listing() {
        let usage = FileUsage::default();
        for (node, parent, name) in [(2, 1, "a"), (3, 2, "b"), (8, 9, "x"), (9, 8, "y")] {
            usage.record_name(used(node), parent, name.as_bytes());
            usage.keep_name(used(node));
        }
        (10..100_000).for_each(|node| usage.record_name(used(node), 2, b"listed"));
        usage.record_name(UsedNode { node: 3, uid: 8 }, 2, b"a hard link");
        assert_eq!(usage.path_from(1, used(3)), (vec!["a".into(), "b".into()], true));
        assert_eq!(usage.path_from(2, used(3)), (vec!["b".into()], true));
        assert_eq!(usage.path_from(1, UsedNode { node: 2, uid: 8 }), (vec![], false));
        assert!(!usage.path_from(3, used(2)).1, "it is above that directory");
        assert_eq!(usage.path_from(1, used(8)).0.len(), PATH_DEPTH_MAX);
        assert!(usage.names.0.iter().all(|set| set.lock().len() <= ENTRIES_PER_SET));
    }

    #[test]
    fn busy_files_outlast_a_stream_of_others_and_idle_ones_give_way() {
        let (usage, began_at) = (FileUsage::default(), Instant::now());
        let call = |node, at_ms: u64, took_ms: u64| {
            let times = [at_ms, at_ms + took_ms].map(|ms| began_at + Duration::from_millis(ms));
            usage.add_load(used(node), FileLoad::of_call(times, 1, 0));
        };
        (1_000..2_000).for_each(|node| call(node, 0, 60_000));
        for step in 0..100_000 {
            call(10_000 + step, 200_000 + step, 1);
            call(step % 10, 200_000 + step, 1);
        }
        let loads = usage.loads();
        assert_eq!(loads.len(), LOAD_SET_COUNT * ENTRIES_PER_SET);
        let busy = loads.iter().filter(|(key, load)| key.node < 10 && load.read_bytes > 9_900);
        assert_eq!(busy.count(), 10);
    }
}
