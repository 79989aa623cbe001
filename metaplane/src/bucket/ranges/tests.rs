//! Runs the table against a simulated bucket and clock.

use super::budget::{PAGES_IN_FLIGHT_MAX, SAVED_PAGES_MAX};
use super::usage::IDLE_TIMEOUT;
use super::*;
use crate::bucket::keys::{key_after, only_key};
use ebb_dataplane_protocol::seeds::seeds_by_form;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;

/// Smaller than S3's pages, so that a small bucket has many.
const PAGE_KEYS: usize = 20;
const AGE_MAX: Duration = Duration::from_secs(4);
const PAGES_PER_S: u32 = 10;
const STEP: Duration = Duration::from_millis(50);

struct World {
    table: RangeTable,
    rng: StdRng,
    begun: Instant,
    now: Instant,
    bucket: BTreeSet<String>,
    /// Each page in flight, with the time of its reply and its end.
    replies: Vec<(Instant, Page, Option<String>)>,
    sent: Vec<Position>,
    /// When the newest flat page that has each key was sent.
    compared_at: BTreeMap<String, Instant>,
    latency_ms: std::ops::Range<u64>,
    has_empty_pages: bool,
}

fn key(dir: &str, n: usize) -> String {
    format!("{dir}/{n:06}")
}

fn keys(dir: &str, pages: usize) -> Vec<String> {
    Vec::from_iter((0..pages * PAGE_KEYS).map(|n| key(dir, 2 * n)))
}

impl World {
    #[expect(clippy::disallowed_methods, reason = "any instant will do as the start")]
    fn new(seed: u64, bucket: &[String]) -> Self {
        println!("EBB_SEED={seed}");
        let now = Instant::now();
        Self {
            table: RangeTable::new(AGE_MAX, PAGES_PER_S, now),
            rng: StdRng::seed_from_u64(seed),
            begun: now,
            now,
            bucket: bucket.iter().cloned().collect(),
            replies: Vec::new(),
            sent: Vec::new(),
            compared_at: BTreeMap::new(),
            latency_ms: 25..150,
            has_empty_pages: false,
        }
    }

    fn access(&self, volume: u64) -> Access {
        let volume = VolumeId(volume);
        Access { at: self.now, volume, age_max: AGE_MAX, known_at: None, can_wait: true }
    }

    /// Uses a key. If the table calls the key fresh, checks that a page has really compared it.
    fn open(&mut self, volume: u64, key: &str) -> Freshness {
        let freshness = self.table.use_keys(&only_key(key), self.access(volume));
        if let Freshness::FreshUntil(_) = freshness {
            let age_max = AGE_MAX.mul_f64(self.table.budget.stretch(VolumeId(volume)));
            assert!(self.age(key) <= age_max, "{key} is {:?} old", self.age(key));
        }
        freshness
    }

    fn list(&mut self, prefix: &str, has_subdirs: bool) -> Freshness {
        self.table.use_dir(prefix, has_subdirs, self.access(0))
    }

    fn age(&self, key: &str) -> Duration {
        self.compared_at.get(key).map_or(Duration::MAX, |at| self.now - *at)
    }

    fn end_of_page(&self, start: &Position) -> String {
        let prefix = start.dir.as_deref().unwrap_or_default();
        let keys = self.bucket.range(start.key.clone()..).take_while(|key| key.starts_with(prefix));
        let mut names = Vec::new();
        for key in keys {
            let slash = key[prefix.len()..].find('/').filter(|_| start.dir.is_some());
            let name = slash.map_or(key.as_str(), |at| &key[..=prefix.len() + at]);
            if name >= start.key.as_str() && names.last() != Some(&name) {
                names.push(name);
            }
            if names.len() > PAGE_KEYS {
                return key_after(names[PAGE_KEYS - 1]);
            }
        }
        keys_below(prefix).end
    }

    /// Lets time pass, and checks the bounds that always hold.
    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += STEP;
            let now = self.now;
            for (_, page, end) in Vec::from_iter(self.replies.extract_if(.., |r| r.0 <= now)) {
                if let Some(end) = end.clone().filter(|_| page.start.dir.is_none()) {
                    for key in self.bucket.range(page.start.key.clone()..end) {
                        let at = self.compared_at.entry(key.clone()).or_insert(page.chosen_at);
                        *at = page.chosen_at.max(*at);
                    }
                }
                self.table.finish_page(&page, end, now);
            }
            while let Some(page) = self.table.next_page(now) {
                let latency = Duration::from_millis(self.rng.random_range(self.latency_ms.clone()));
                let end = match self.has_empty_pages {
                    true => page.start.key.clone(),
                    false => self.end_of_page(&page.start),
                };
                self.sent.push(page.start.clone());
                self.replies.push((now + latency, page, Some(end)));
            }
            let earned = (now - self.begun).as_secs_f64() * f64::from(PAGES_PER_S);
            assert!(self.sent.len() <= SAVED_PAGES_MAX as usize + earned.ceil() as usize);
            assert!(self.replies.len() <= PAGES_IN_FLIGHT_MAX);
        }
        let ranges = &self.table.ranges;
        for ((start, range), next) in ranges.iter().zip(ranges.keys().skip(1)) {
            assert!(start.key < range.end && (start.dir != next.dir || range.end <= next.key));
        }
    }

    /// Opens `count` random keys in each step. Returns how many of the opens would wait.
    fn shuffle(&mut self, volume: u64, keys: &[String], count: usize, time: Duration) -> usize {
        let (end, mut waits) = (self.now + time, 0);
        while self.now < end {
            for _ in 0..count {
                let key = keys.choose(&mut self.rng).expect("a key");
                waits += usize::from(self.open(volume, key) == Freshness::Awaited);
            }
            self.run(STEP);
        }
        waits
    }

    /// Runs without a use, and returns the highest age that any of `keys` reaches.
    fn highest_age(&mut self, keys: &[String], time: Duration) -> Duration {
        let (end, mut highest) = (self.now + time, Duration::ZERO);
        while self.now < end {
            self.run(STEP * 2);
            highest = keys.iter().map(|key| self.age(key)).fold(highest, Duration::max);
        }
        highest
    }
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[test]
fn up_to_32_pages_in_use_keep_the_age_once_their_rests_have_merged() {
    for seed in seeds_by_form(4, 100) {
        let pages = 32 - seed as usize % 4 * 8;
        let bucket = keys("d", pages);
        let mut w = World::new(seed, &bucket);
        // Any division among volumes: the last one has the rest.
        let volumes = w.rng.random_range(1..=pages);
        // The age counts from the first use. The first pages overlap, and leave rests.
        w.compared_at.extend(bucket.iter().map(|key| (key.clone(), w.now)));
        for round in 0..10 {
            for (n, key) in bucket.iter().enumerate() {
                w.open((n / PAGE_KEYS).min(volumes - 1) as u64, key);
            }
            let highest = w.highest_age(&bucket, secs(10));
            let may_be_late = round < 3 && pages > 16;
            assert!(highest <= AGE_MAX || may_be_late, "{highest:?} in round {round}");
        }
        assert!(w.highest_age(&bucket, secs(30)) <= AGE_MAX);
        assert_eq!((w.table.ranges.len(), w.table.age_max(w.now)), (pages, AGE_MAX));
    }
}

/// Each first open begins a page at its own key, so these pages leave the most rests. An open may
/// wait for its page. It must get fresh metadata, which must stay so without another call.
#[test]
fn a_shuffled_first_epoch_over_16_pages_keeps_the_age() {
    for seed in seeds_by_form(2, 20) {
        let mut bucket = keys("d", 16);
        let mut w = World::new(seed, &bucket);
        bucket.shuffle(&mut w.rng);
        let (mut batches, mut calls, mut served) = (bucket.chunks(4), Vec::new(), Vec::new());
        while served.len() < bucket.len() {
            calls.extend(batches.next().into_iter().flatten().map(|key| (key, w.now)));
            for (key, begun) in std::mem::take(&mut calls) {
                match w.open(0, key) {
                    Freshness::FreshUntil(_) => served.push(key),
                    Freshness::Awaited if w.now < begun + WAIT_MAX => calls.push((key, begun)),
                    _ => panic!("{key} is served with old metadata"),
                }
            }
            w.run(STEP);
            let highest = served.iter().map(|key| w.age(key)).max();
            assert!(highest <= Some(AGE_MAX), "{highest:?} after {} opens", served.len());
        }
        let highest = w.highest_age(&bucket, secs(30));
        assert!(highest <= AGE_MAX, "{highest:?} with {} ranges", w.table.ranges.len());
    }
}

/// Until the rests have merged, files may get too old. The shown age says so.
#[test]
fn the_rests_of_32_pages_merge_with_a_slow_s3_and_without_savings() {
    for seed in seeds_by_form(1, 20) {
        let bucket = keys("d", 32);
        let (mut w, mut served) = (World::new(seed, &bucket), BTreeSet::new());
        w.latency_ms = 300..450;
        w.table.budget.saved_pages = 0.0;
        while w.now < w.begun + secs(60) {
            for _ in 0..4 {
                let key = bucket.choose(&mut w.rng).expect("a key");
                if matches!(w.open(0, key), Freshness::FreshUntil(_)) {
                    served.insert(key);
                }
            }
            w.run(STEP);
            let (highest, shown) = (served.iter().map(|k| w.age(k)).max(), w.table.age_max(w.now));
            assert!(highest <= Some(shown), "{highest:?} of {shown:?}");
        }
        // The last rest moves on only when it is due, by one page each time.
        while w.table.ranges.len() > 32 {
            assert!(w.now < w.begun + secs(120), "{:?}", w.table.ranges.keys());
            w.shuffle(0, &bucket, 4, secs(5));
        }
        w.shuffle(0, &bucket, 4, AGE_MAX);
        let highest = w.highest_age(&bucket, secs(20));
        assert!(highest <= AGE_MAX, "{highest:?}");
    }
}

/// Each added key moves the end of its page, and that of each later page.
#[test]
fn two_new_keys_among_32_pages_keep_the_age() {
    for seed in seeds_by_form(2, 20) {
        let used = &keys("d", 32)[..32 * PAGE_KEYS - 2];
        let mut w = World::new(seed, used);
        w.latency_ms = 25..50;
        // The pages begin in any order, and are then due in that order.
        let mut pages = Vec::from_iter(used.chunks(PAGE_KEYS));
        pages.shuffle(&mut w.rng);
        for page in pages {
            let keys = page[0].clone()..key_after(&page[page.len() - 1]);
            w.table.use_keys(&keys, w.access(0));
            w.run(STEP * 2);
        }
        // The savings are spent after this.
        w.run(secs(30));
        w.bucket.extend([key("d", 1), key("d", 2 * 29 * PAGE_KEYS + 1)]);
        let highest = w.highest_age(used, secs(20));
        assert!(highest <= AGE_MAX, "{highest:?}");
    }
}

/// New fragments with lower keys come faster than the budget allows.
#[test]
fn new_fragments_dont_starve_an_older_one_or_a_page() {
    let (large, page, file) = (keys("a", 1_000), keys("y", 1), key("z", 0));
    let mut w = World::new(1, &[&large[..], &page[..], std::slice::from_ref(&file)].concat());
    w.table = RangeTable::new(AGE_MAX, 1, w.now);
    w.table.budget.saved_pages = 0.0;
    for second in 0..600 {
        let access = Access { can_wait: false, ..w.access(0) };
        let others = large.sample(&mut w.rng, if second < 2 { 0 } else { 4 });
        for key in others.chain([&page[0]]).chain((second > 5).then_some(&file)) {
            w.table.use_keys(&only_key(key), access);
        }
        w.run(secs(1));
    }
    let ages = [w.age(&file), w.age(&page[0])];
    assert!(ages.iter().all(|age| *age < secs(500)), "{ages:?}");
}

#[test]
fn neighbours_that_no_call_waits_for_take_one_list_for_each_page() {
    let bucket = keys("d", 10);
    let mut w = World::new(1, &bucket);
    for key in &bucket {
        w.table.use_keys(&only_key(key), Access { can_wait: false, ..w.access(0) });
    }
    w.run(AGE_MAX / 2);
    assert_eq!((w.sent.len(), w.compared_at.len()), (10, bucket.len()));
}

/// The large volume's files are all too old, and have the earlier deadlines.
#[test]
fn volumes_with_late_ranges_take_turns() {
    let (large, small) = (keys("large", 100), keys("small", 1));
    let mut w = World::new(1, &[&large[..], &small[..]].concat());
    w.table.budget.saved_pages = 0.0;
    for key in large.iter().step_by(2 * PAGE_KEYS) {
        w.table.use_keys(&only_key(key), Access { can_wait: false, ..w.access(1) });
    }
    w.run(STEP);
    w.table.use_keys(&only_key(&small[0]), Access { can_wait: false, ..w.access(2) });
    w.run(secs(1));
    assert!(w.age(&small[0]) <= secs(1), "{:?}", w.sent);
}

#[test]
fn a_first_use_waits_unless_there_is_time_for_the_next_page() {
    let bucket = keys("d", 1);
    for (age, waits) in [(AGE_MAX * 3 / 4, false), (AGE_MAX - STEP, true)] {
        let mut w = World::new(1, &bucket);
        let known_at = Some(w.now);
        w.run(age);
        let freshness = w.table.use_keys(&only_key(&bucket[0]), Access { known_at, ..w.access(0) });
        assert_eq!(freshness == Freshness::Awaited, waits, "{freshness:?} at {age:?}");
    }
}

#[test]
fn scattered_files_that_were_fresh_at_their_first_use_stay_so() {
    for seed in seeds_by_form(5, 100) {
        let bucket = keys("d", 100);
        let used = Vec::from_iter(bucket.iter().step_by(4 * PAGE_KEYS).cloned());
        let mut w = World::new(seed, &bucket);
        for key in &used {
            w.table.use_keys(&only_key(key), Access { known_at: Some(w.now), ..w.access(0) });
            w.compared_at.insert(key.clone(), w.now);
        }
        assert!(w.highest_age(&used, secs(20)) <= AGE_MAX);
    }
}

/// Also a new leader that meets a crowd: `World::run` checks the budget.
#[test]
fn beyond_the_budget_no_call_waits_and_the_shown_age_holds() {
    for seed in seeds_by_form(1, 20) {
        let bucket = keys("d", 200);
        let used = Vec::from_iter(bucket.iter().step_by(3).cloned());
        let mut w = World::new(seed, &bucket);
        w.shuffle(0, &used, 20, secs(2));
        assert_eq!(w.shuffle(0, &used, 10, secs(90)), 0);
        let shown = w.table.age_max(w.now);
        assert!((secs(24)..secs(36)).contains(&shown), "{shown:?}");
        let highest = w.highest_age(&used, secs(30));
        assert!(highest <= shown, "{highest:?} of {shown:?}");
    }
}

/// With a long maximum age, a thousand pages are within the share. They are still all old at first.
#[test]
fn a_crowd_stops_waiting_when_its_pages_come_too_late() {
    let bucket = keys("d", 1_000);
    let mut w = World::new(1, &bucket);
    let mut steps_with_waits = 0;
    for _ in 0..600 {
        let access = Access { age_max: secs(3_600), ..w.access(0) };
        let keys = (0..10).filter_map(|_| bucket.choose(&mut w.rng));
        let all = Vec::from_iter(keys.map(|key| w.table.use_keys(&only_key(key), access)));
        steps_with_waits += usize::from(all.contains(&Freshness::Awaited));
        w.run(STEP);
    }
    assert!((1..100).contains(&steps_with_waits), "{steps_with_waits}");
}

#[test]
fn one_volumes_data_set_leaves_the_others_their_age() {
    for seed in seeds_by_form(1, 20) {
        let (large, small) = (keys("large", 1_000), keys("small", 5));
        let mut w = World::new(seed, &[large.clone(), small.clone()].concat());
        w.shuffle(1, &large, 2, secs(15));
        // The last page of the large volume may reach into the first of the small one.
        assert_eq!(w.open(2, &small[PAGE_KEYS]), Freshness::Awaited);
        w.shuffle(1, &large, 2, WAIT_MAX / 2);
        assert!(matches!(w.open(2, &small[PAGE_KEYS]), Freshness::FreshUntil(_)));
        for key in &small {
            w.open(2, key);
        }
        w.shuffle(1, &large, 2, secs(5));
        for _ in 0..100 {
            w.shuffle(1, &large, 2, STEP * 4);
            assert!(small.iter().all(|key| w.age(key) <= AGE_MAX));
        }
    }
}

/// The small volume's client has cached its file, and doesn't ask again.
#[test]
fn a_page_that_reaches_into_a_large_volume_keeps_the_age_of_the_small_one() {
    let (small, large) = ([key("a", 0)], keys("large", 80));
    let mut w = World::new(1, &[&small[..], &large[..]].concat());
    w.open(2, &small[0]);
    w.run(secs(1));
    w.open(1, &large[0]);
    w.shuffle(1, &large, 2, secs(15));
    assert!(w.table.budget.stretch(VolumeId(1)) > 2.0);
    w.open(1, &large[0]);
    let highest = w.highest_age(&small, secs(15));
    assert!(highest <= AGE_MAX, "{highest:?}");
}

#[test]
fn keys_stay_compared_while_other_writers_move_the_ends_of_pages() {
    for seed in seeds_by_form(4, 100) {
        let bucket = keys("d", 8);
        let used = Vec::from_iter(bucket.iter().step_by(7).cloned());
        let mut w = World::new(seed, &bucket);
        for key in &used {
            w.open(0, key);
        }
        w.run(secs(2));
        for _ in 0..100 {
            let other = key("d", w.rng.random_range(0..2 * bucket.len()));
            if !used.contains(&other) && !w.bucket.remove(&other) {
                w.bucket.insert(other);
            }
            assert!(w.highest_age(&used, STEP * 8) <= AGE_MAX);
        }
    }
}

#[test]
fn new_objects_behind_the_keys_in_use_are_not_listed() {
    let mut w = World::new(1, &keys("a", 1)[..3]);
    w.open(0, &key("a", 0));
    w.run(secs(1));
    w.bucket.extend(keys("b", 100));
    w.run(secs(20));
    assert!(w.sent.len() <= 11 && w.sent.iter().all(|start| *start == w.sent[0]), "{:?}", w.sent);
}

#[test]
fn listings_end_a_minute_after_the_last_use() {
    let mut w = World::new(1, &keys("d", 3));
    w.list("d/", false);
    w.run(IDLE_TIMEOUT + secs(1));
    let sent = w.sent.len();
    w.run(secs(10));
    assert_eq!((w.sent.len(), w.table.ranges.len(), w.table.is_in_use()), (sent, 0, false));
}

#[test]
fn a_directory_of_more_pages_than_a_minute_allows_is_compared_to_its_end() {
    let bucket = keys("d", 700);
    let mut w = World::new(1, &bucket);
    w.list("d/", false);
    w.run(secs(150));
    assert_eq!(w.compared_at.len(), bucket.len());
}

#[test]
fn a_directory_far_beyond_the_budget_is_compared_within_the_shown_age() {
    let bucket = keys("d", 100);
    let mut w = World::new(1, &bucket);
    w.table = RangeTable::new(AGE_MAX, 1, w.now);
    w.latency_ms = 25..50;
    w.list("d/", false);
    w.run(secs(12));
    w.list("d/", false);
    let shown = w.table.age_max(w.now);
    w.run(shown);
    assert!(shown > secs(100), "{shown:?}");
    assert!(bucket.iter().all(|key| w.age(key) <= shown));
}

#[test]
fn a_walk_takes_flat_pages_and_a_delimiter_only_for_large_directories() {
    let dirs = Vec::from_iter((0..30).map(|n| format!("top/{n:02}/")));
    let files = |dir: &String| Vec::from_iter((0..4).map(|n| format!("{dir}sub/{n}")));
    let mut w = World::new(1, &Vec::from_iter(dirs.iter().flat_map(files)));
    let walk = |w: &mut World| {
        let below =
            dirs.iter().flat_map(|dir| [(dir.clone(), true), (format!("{dir}sub/"), false)]);
        for (prefix, has_subdirs) in [("top/".to_owned(), true)].into_iter().chain(below) {
            while w.list(&prefix, has_subdirs) == Freshness::Awaited {
                w.run(STEP);
            }
        }
    };
    walk(&mut w);
    let with_delimiter = w.sent.iter().filter(|start| start.dir.is_some()).count();
    assert!(with_delimiter == 2 && w.sent.len() <= 10, "{:?}", w.sent);
    w.run(secs(30));
    let now = w.now;
    walk(&mut w);
    assert_eq!(w.now, now, "the second walk has waited");
    assert!(w.table.ranges.len() <= 10, "{:?}", w.table.ranges.keys());
}

#[test]
fn the_names_of_a_directory_dont_list_its_large_subtree() {
    let mut w = World::new(1, &keys("large", 100));
    w.list("", true);
    w.run(secs(20));
    assert_eq!(w.sent.iter().filter(|start| start.dir.is_none()).count(), 1);
    assert!(matches!(w.list("", true), Freshness::FreshUntil(_)));
}

#[test]
fn an_empty_page_covers_nothing() {
    let bucket = keys("d", 2);
    let mut w = World::new(1, &bucket);
    w.has_empty_pages = true;
    assert_eq!(w.open(0, &bucket[0]), Freshness::Awaited);
    w.run(secs(9));
    assert_eq!(w.open(0, &bucket[0]), Freshness::Old);
    assert!(w.sent.len() <= 5 && w.table.age_max(w.now) > secs(9), "{:?}", w.sent);
    w.has_empty_pages = false;
    w.run(secs(3));
    assert!(matches!(w.open(0, &bucket[0]), Freshness::FreshUntil(_)));
}

#[test]
fn no_call_waits_while_a_page_is_overdue() {
    let bucket = keys("d", 5);
    let mut w = World::new(1, &bucket);
    w.latency_ms = 60_000..60_001;
    assert_eq!(w.open(0, &bucket[0]), Freshness::Awaited);
    w.run(WAIT_MAX + STEP);
    assert!(bucket.iter().all(|key| w.open(0, key) == Freshness::Old));
}

#[test]
fn a_fresh_directory_doesnt_make_an_old_file_in_it_fresh() {
    let bucket = keys("d", 1);
    let mut w = World::new(1, &bucket);
    let listed = Access { known_at: Some(w.now), ..w.access(0) };
    assert!(matches!(w.table.use_dir("d/", false, listed), Freshness::FreshUntil(_)));
    assert_eq!(w.open(0, &bucket[3]), Freshness::Awaited);
}

#[test]
fn a_lower_age_holds_until_a_minute_after_its_last_use() {
    let bucket = keys("d", 1);
    let mut w = World::new(1, &bucket);
    w.table.use_keys(&only_key(&bucket[0]), Access { age_max: secs(1), ..w.access(0) });
    w.run(secs(1));
    w.open(0, &bucket[1]);
    assert!(w.highest_age(&bucket, secs(20)) <= secs(1));
    w.shuffle(0, &bucket, 1, IDLE_TIMEOUT);
    assert!(w.highest_age(&bucket, secs(10)) >= AGE_MAX / 2);
}

#[test]
fn a_full_table_drops_the_longest_unused_ranges_of_the_largest_volume() {
    let mut w = World::new(1, &[]);
    let long = |n| key(&"x".repeat(900), n);
    w.open(1, "other");
    for n in 0..20_000 {
        w.now += Duration::from_micros(1);
        w.open(2, &long(n));
        assert!(w.table.bytes <= TABLE_BYTES_MAX + 5_000);
    }
    assert!(w.table.has_key("other") && w.table.has_key(&long(15_000)));
    assert!(!w.table.has_key(&long(0)));
}
