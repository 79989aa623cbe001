//! Remembers when each range of S3 keys was last checked for changes by other writers.
//!
//! S3 lists keys in byte order, whatever directories they belong to. So one LIST checks all keys
//! between two keys. Each range records when its LIST was sent, or the HEAD for a range of a single
//! key. This module reads no clock: the caller passes the time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Maximum number of S3 key ranges for which the time of the last check is remembered. At the limit
/// all ranges are forgotten, which only costs more LIST requests.
const REVALIDATED_KEY_RANGES_MAX: usize = 10_000;

/// Returns the smallest S3 key that sorts after `key`.
pub(super) fn lexicographic_successor_key(key: &str) -> String {
    format!("{key}\0")
}

/// Returns a `start-after` value for a LIST that should begin at `key`. The value sorts shortly
/// before `key`: its last character is one code point lower. So the LIST includes `key`, and
/// usually few smaller keys.
pub(crate) fn start_after_to_include_key(key: &str) -> String {
    let mut chars = key.chars();
    let Some(last) = chars.next_back() else { return String::new() };
    let mut less = chars.as_str().to_owned();
    // Skips the surrogates, which aren't valid characters.
    let previous = match u32::from(last) {
        0 => None,
        0xe000 => Some(0xd7ff),
        code => Some(code - 1),
    };
    less.extend(previous.and_then(char::from_u32));
    less
}

/// Returns the range of the S3 keys below a directory's prefix: the first key, and the exclusive
/// end (`None` for the end of the bucket).
pub(super) fn key_range_of_prefix(prefix: &str) -> (&str, Option<String>) {
    // '0' is the character after '/', so "dir0" is the first key after all keys that begin with
    // "dir/".
    (prefix, prefix.strip_suffix('/').map(|dir| format!("{dir}0")))
}

#[derive(Clone, Debug)]
struct RevalidatedKeyRange {
    /// The first key after the range. `None`: the range reaches to the end of the bucket.
    end_key: Option<String>,
    revalidated_at: Instant,
    last_client_access_at: Instant,
}

/// Records when ranges of S3 keys were last checked for changes by other writers. The ranges are
/// indexed by their first key, and don't overlap.
#[derive(Debug, Default)]
pub(super) struct RevalidatedS3KeyRanges(BTreeMap<String, RevalidatedKeyRange>);

fn is_before_range_end(key: &str, end: Option<&str>) -> bool {
    end.is_none_or(|end| key < end)
}

impl RevalidatedS3KeyRanges {
    /// Records that the keys in `from..end` were checked for changes, by an S3 request that was
    /// sent at `at`. The new range replaces older ranges where it overlaps them. It inherits the
    /// most recent of their `last_client_access_at` times.
    pub(super) fn record_range_revalidated(
        &mut self,
        from: &str,
        end: Option<String>,
        at: Instant,
    ) {
        if self.0.len() >= REVALIDATED_KEY_RANGES_MAX {
            self.0.clear();
        }
        self.split_at(from);
        if let Some(end) = &end {
            self.split_at(end);
        }
        let mut used = None;
        while let Some((key, part)) = self.0.range(from.to_owned()..).next()
            && is_before_range_end(key, end.as_deref())
        {
            used = used.max(Some(part.last_client_access_at));
            let key = key.clone();
            self.0.remove(&key);
        }
        let used = used.unwrap_or(at);
        self.0.insert(
            from.to_owned(),
            RevalidatedKeyRange { end_key: end, revalidated_at: at, last_client_access_at: used },
        );
    }

    /// Splits the range that includes `key`, so that a range begins at `key`.
    fn split_at(&mut self, key: &str) {
        let Some((_, part)) = self.0.range_mut(..key.to_owned()).next_back() else { return };
        if is_before_range_end(key, part.end_key.as_deref()) {
            let rest = part.clone();
            part.end_key = Some(key.to_owned());
            self.0.insert(key.to_owned(), rest);
        }
    }

    /// Returns the time of the oldest check against S3 among the keys in `from..end`. Returns
    /// `None` if some key was never checked.
    ///
    /// As a side effect, records that a client has accessed these keys at `now`. Only recently
    /// accessed keys are checked again periodically.
    pub(super) fn touch_range_and_get_revalidated_at(
        &mut self,
        from: &str,
        end: Option<&str>,
        now: Instant,
    ) -> Option<Instant> {
        let first = self.0.range(..=from.to_owned()).next_back()?.0.clone();
        let (mut oldest, mut known_to) = (None, from.to_owned());
        for (key, part) in self.0.range_mut(first..) {
            if *key > known_to || !is_before_range_end(&known_to, part.end_key.as_deref()) {
                return None;
            }
            part.last_client_access_at = now;
            oldest =
                Some(oldest.map_or(part.revalidated_at, |at: Instant| at.min(part.revalidated_at)));
            match &part.end_key {
                Some(part_end) if end.is_none_or(|end| part_end.as_str() < end) => {
                    known_to.clone_from(part_end);
                }
                _ => return oldest,
            }
        }
        None
    }

    /// Returns when the S3 key `key` was last checked for changes by other writers, or `None` if no
    /// check is recorded.
    pub(super) fn key_revalidated_at(&self, key: &str) -> Option<Instant> {
        let (_, part) = self.0.range(..=key.to_owned()).next_back()?;
        is_before_range_end(key, part.end_key.as_deref()).then_some(part.revalidated_at)
    }

    /// Returns the first S3 key at or after `from` that no LIST or HEAD has checked for changes
    /// since the instant `since`. `None`: all keys up to the end of the bucket were checked.
    pub(super) fn first_key_not_revalidated_since(
        &self,
        from: &str,
        since: Instant,
    ) -> Option<String> {
        let mut key = from.to_owned();
        while self.key_revalidated_at(&key).is_some_and(|at| at >= since) {
            key = self.0.range(..=key).next_back()?.1.end_key.clone()?;
        }
        Some(key)
    }

    /// Returns the first key of each S3 key range that must be listed again to detect changes. A
    /// range is due if a client accessed it within `idle_timeout`, and its last check is at least
    /// `age` old. The range with the oldest check comes first.
    pub(super) fn ranges_due_for_rescan(
        &self,
        now: Instant,
        idle_timeout: Duration,
        age: Duration,
    ) -> Vec<String> {
        let is_due = |part: &RevalidatedKeyRange| {
            now.saturating_duration_since(part.last_client_access_at) < idle_timeout
                && now.saturating_duration_since(part.revalidated_at) >= age
        };
        let mut due: Vec<_> = self.0.iter().filter(|(_, part)| is_due(part)).collect();
        due.sort_by_key(|(_, part)| part.revalidated_at);
        due.into_iter().map(|(key, _)| key.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    #[test]
    fn a_listing_that_starts_before_a_key_includes_it() {
        for key in ["a", "a/", "dir/b", "\0", "x\0", "\u{e000}", "é", "a/\u{10ffff}"] {
            assert!(start_after_to_include_key(key).as_str() < key, "{key:?}");
        }
        assert_eq!(start_after_to_include_key("dir/"), "dir.");
        assert_eq!(start_after_to_include_key(&lexicographic_successor_key("k")), "k");
        assert_eq!(key_range_of_prefix("a/b/"), ("a/b/", Some("a/b0".to_owned())));
        assert_eq!(key_range_of_prefix(""), ("", None));
    }

    /// Compares with a simple model that remembers each single key.
    #[test]
    fn a_range_is_as_old_as_its_oldest_key() {
        let seed = std::env::var("EBB_SEED").map_or(1, |s| s.parse().expect("a number"));
        let begun = Instant::now();
        let key = |i: u32| char::from_u32(u32::from('a') + i).expect("a letter").to_string();
        for seed in seed..seed + 200 {
            let mut rng = StdRng::seed_from_u64(seed);
            let (mut seen, mut each) = (RevalidatedS3KeyRanges::default(), [None::<Instant>; 20]);
            for step in 0..60u64 {
                let from = rng.random_range(0..20u32);
                let end = rng.random_range(from + 1..=20);
                let end_key = (end < 20).then(|| key(end));
                if rng.random_bool(0.5) {
                    let at = begun + Duration::from_secs(step);
                    seen.record_range_revalidated(&key(from), end_key, at);
                    each[from as usize..end as usize].fill(Some(at));
                } else {
                    let keys = &each[from as usize..end as usize];
                    let oldest = keys.iter().copied().min().flatten();
                    let known = seen.touch_range_and_get_revalidated_at(
                        &key(from),
                        end_key.as_deref(),
                        begun,
                    );
                    assert_eq!(known, oldest, "EBB_SEED={seed}: {from}..{end} in {seen:?}");
                }
            }
        }
    }

    #[test]
    fn only_used_and_old_parts_are_due() {
        let now = Instant::now() + Duration::from_secs(1_000);
        let ago = |s| now - Duration::from_secs(s);
        let mut seen = RevalidatedS3KeyRanges::default();
        for (from, end, at, used) in
            [("a", "b", 90, 70), ("b", "c", 10, 5), ("c", "d", 1, 1), ("d", "e", 20, 1)]
        {
            seen.record_range_revalidated(from, Some(end.to_owned()), ago(at));
            seen.touch_range_and_get_revalidated_at(from, Some(end), ago(used));
        }
        let due = |seen: &RevalidatedS3KeyRanges| {
            seen.ranges_due_for_rescan(now, Duration::from_secs(60), Duration::from_secs(2))
        };
        assert_eq!(due(&seen), ["d", "b"]);
        // A comparison doesn't count as a use: a new range keeps the time of the last use.
        seen.record_range_revalidated("a", Some("c".to_owned()), ago(3));
        assert_eq!(due(&seen), ["d", "a"]);
        assert_eq!(seen.touch_range_and_get_revalidated_at("a", Some("c"), now), Some(ago(3)));
    }
}
