//! The order of evictions on traces, beside that of simpler caches.

use super::*;
use ebb_dataplane_protocol::{ChunkIndex, InodeId};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

/// A request of a trace: an object and its size in blocks.
type Request = (u64, u32);

fn size(object: u64) -> u32 {
    // From 4 KiB to 4 MiB, most of them small.
    1 << (object.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40).trailing_zeros().min(10)
}

/// A random object by Zipf's law, from the running sums of the weights.
fn zipf(rng: &mut StdRng, sums: &[f64]) -> u64 {
    let at = rng.random::<f64>() * sums[sums.len() - 1];
    sums.partition_point(|s| *s < at) as u64
}

/// Requests of popular objects by Zipf's law. With `scans`, a reader sometimes reads many other
/// objects once, one after another.
fn trace(seed: u64, requests: usize, scans: bool) -> Vec<Request> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut sum = 0.0;
    let sums: Vec<f64> = (1..=20_000)
        .map(|i| {
            sum += 1.0 / f64::from(i).powf(0.9);
            sum
        })
        .collect();
    let (mut out, mut fresh) = (Vec::new(), SCANNED);
    while out.len() < requests {
        if scans && rng.random_range(0..2_000) == 0 {
            for _ in 0..3_000 {
                out.push((fresh, size(fresh)));
                fresh += 1;
            }
        }
        let object = zipf(&mut rng, &sums);
        out.push((object, size(object)));
    }
    out
}

fn key(object: u64) -> ChunkKey {
    (InodeId(object), ChunkIndex(0))
}

impl ChunkEvictionStateLookup for BTreeMap<ChunkKey, (ChunkEvictionState, u32)> {
    fn state_and_clean_block_count(
        &mut self,
        key: &ChunkKey,
    ) -> Option<(&mut ChunkEvictionState, u32)> {
        self.get_mut(key).map(|(r, blocks)| (r, *blocks))
    }
}

/// Objects from here on are read once, by a scan.
const SCANNED: u64 = 1_000_000;

/// Share of the requests of popular objects that hit a cache of `capacity` blocks.
fn ours(trace: &[Request], capacity: u64) -> f64 {
    let popular = trace.iter().filter(|r| r.0 < SCANNED).count();
    hits(trace, capacity, 0).0 as f64 / popular as f64
}

/// Requests that hit a cache of `capacity` blocks, and misses that one with `more` further
/// blocks would answer by the cache's estimate.
fn hits(trace: &[Request], capacity: u64, more: u64) -> (u64, u64) {
    let mut cache = EvictionPolicy::default();
    let mut all: BTreeMap<ChunkKey, (ChunkEvictionState, u32)> = BTreeMap::new();
    let (mut used, mut hits, mut would_hit) = (0u64, 0u64, 0u64);
    for &(object, blocks) in trace {
        let key = key(object);
        if let Some((r, _)) = all.get_mut(&key) {
            hits += 1;
            cache.record_chunk_read(r, 0, blocks);
            continue;
        }
        would_hit += cache.estimate_avoidable_misses(&key, more);
        while used + u64::from(blocks) > capacity {
            let (victim, n, _) = cache.pop_victim(used, &mut all).expect("something clean");
            all.remove(&victim);
            used -= u64::from(n);
        }
        let mut r = ChunkEvictionState::default();
        // The fill answers the read that missed, so the cache sees only the next read.
        cache.on_clean_block_count_changed(key, &mut r, 0, blocks);
        all.insert(key, (r, blocks));
        used += u64::from(blocks);
        let small = all.values().filter(|(r, _)| r.current_queue == EvictionQueueKind::Small);
        debug_assert!(
            object % 997 != 0
                || cache.small_queue_block_count == small.map(|e| u64::from(e.1)).sum::<u64>()
        );
    }
    (hits, would_hit)
}

/// The hit rate of a plain queue. A hit moves the object to the end (LRU) or not (FIFO).
fn queue(trace: &[Request], capacity: u64, lru: bool) -> f64 {
    let mut at: BTreeMap<u64, u64> = BTreeMap::new();
    let mut order: BTreeMap<u64, Request> = BTreeMap::new();
    let (mut used, mut hits) = (0u64, 0u64);
    for (now, &(object, blocks)) in trace.iter().enumerate() {
        let now = now as u64;
        if let Some(was) = at.get(&object).copied() {
            hits += 1;
            if lru {
                order.remove(&was);
                order.insert(now, (object, blocks));
                at.insert(object, now);
            }
            continue;
        }
        while used + u64::from(blocks) > capacity {
            let (_, (gone, n)) = order.pop_first().expect("something");
            at.remove(&gone);
            used -= u64::from(n);
        }
        order.insert(now, (object, blocks));
        at.insert(object, now);
        used += u64::from(blocks);
    }
    hits as f64 / trace.iter().filter(|r| r.0 < SCANNED).count() as f64
}

#[test]
fn more_is_found_than_in_a_fifo_or_by_recency_and_a_scan_costs_little() {
    let all: BTreeSet<Request> = trace(1, 100_000, false).into_iter().collect();
    let blocks: u64 = all.iter().map(|r| u64::from(r.1)).sum();
    for share in [50, 20, 8] {
        let capacity = blocks / share;
        for seed in 0..3 {
            let (calm, scanned) = (trace(seed, 100_000, false), trace(seed, 100_000, true));
            let of = |t: &[Request]| {
                (ours(t, capacity), queue(t, capacity, true), queue(t, capacity, false))
            };
            let (s3, lru, fifo) = of(&calm);
            let (s3_scanned, lru_scanned, fifo_scanned) = of(&scanned);
            println!(
                "1/{share} of the bytes, seed {seed}: Zipf {s3:.3} (LRU {lru:.3}, FIFO {fifo:.3}), with \
                 scans {s3_scanned:.3} (LRU {lru_scanned:.3}, FIFO {fifo_scanned:.3})"
            );
            assert!(s3 > lru && s3 > fifo, "popular objects stay");
            assert!(s3_scanned > lru_scanned * 1.05 && s3_scanned > fifo_scanned * 1.1);
        }
    }
}

#[test]
fn the_estimate_is_near_the_hits_of_a_larger_cache() {
    for seed in 1..4 {
        let trace = trace(seed, 100_000, false);
        let all: BTreeSet<Request> = trace.iter().copied().collect();
        let blocks: u64 = all.iter().map(|r| u64::from(r.1)).sum();
        for (part, more) in [(5, 10), (5, 5), (2, 4), (2, 2)] {
            let (capacity, more) = (blocks / part, blocks / more);
            let (few, estimate) = hits(&trace, capacity, more);
            let really = hits(&trace, capacity + more, 0).0 - few;
            println!("seed {seed}, {capacity} blocks, {more} more: {estimate}, really {really}");
            assert!((really * 3 / 4..=really * 11 / 10).contains(&estimate));
        }
    }
    // In a cyclic scan the estimate sees only a larger cache in which all of the data fits.
    let around: Vec<Request> = (0..50_000).map(|i| (i % 1_000, 10)).collect();
    assert_eq!(hits(&around, 2_000, 2_000).1, 0);
    let (few, estimate) = hits(&around, 5_000, 5_000);
    assert_eq!(few + estimate, 49_000);
}

#[test]
fn the_first_hit_after_a_miss_is_the_second_use_and_going_on_is_the_same_one() {
    let (mut cache, mut r) = (EvictionPolicy::default(), ChunkEvictionState::default());
    cache.on_clean_block_count_changed(key(1), &mut r, 0, 1024);
    cache.record_chunk_read(&mut r, 256, 512);
    cache.record_chunk_read(&mut r, 512, 1024);
    assert_eq!(r.second_chances_left, 0, "the reader that missed continues");
    cache.record_chunk_read(&mut r, 0, 256);
    assert_eq!(r.second_chances_left, 1, "a read starts again at the beginning");
    let mut small = ChunkEvictionState::default();
    cache.on_clean_block_count_changed(key(2), &mut small, 0, 2);
    cache.record_chunk_read(&mut small, 0, 2);
    assert_eq!(small.second_chances_left, 1);
}

#[test]
fn one_pass_over_a_chunk_is_one_use() {
    let (mut cache, mut r) = (EvictionPolicy::default(), ChunkEvictionState::default());
    for at in 0..16 {
        cache.record_chunk_read(&mut r, at * 64, (at + 1) * 64);
    }
    assert_eq!(r.second_chances_left, 0);
    cache.record_chunk_read(&mut r, 0, 64);
    assert_eq!(r.second_chances_left, 1);
    for at in [900, 3, 2, 1] {
        cache.record_chunk_read(&mut r, at, at + 1);
    }
    assert_eq!(r.second_chances_left, SECOND_CHANCES_PER_CHUNK_MAX);
}

#[test]
fn a_chunk_that_was_not_evicted_is_next_again_and_gone_ones_are_skipped() {
    let mut cache = EvictionPolicy::default();
    let mut all: BTreeMap<ChunkKey, (ChunkEvictionState, u32)> = BTreeMap::new();
    for object in 0..20 {
        let mut r = ChunkEvictionState::default();
        cache.on_clean_block_count_changed(key(object), &mut r, 0, 10);
        all.insert(key(object), (r, 10));
    }
    let (first, n, place) = cache.pop_victim(200, &mut all).expect("clean");
    assert_eq!((first, n, place), (key(0), 10, EvictionQueueKind::Small));
    let r = &mut all.get_mut(&first).expect("there").0;
    cache.requeue_victim(first, place, r, n);
    assert_eq!(cache.small_queue_block_count, 200);
    assert_eq!(cache.pop_victim(200, &mut all).expect("clean").0, first);
    all.remove(&first);
    // Another way to drop a chunk: its remover reports the clean blocks that it had.
    let mut gone = all.remove(&key(1)).expect("there").0;
    cache.on_clean_block_count_changed(key(1), &mut gone, 10, 0);
    assert_eq!(cache.pop_victim(180, &mut all).expect("clean").0, key(2));
    all.remove(&key(2));
    let mut rest = 0;
    while let Some((victim, _, _)) = cache.pop_victim(10, &mut all) {
        all.remove(&victim);
        rest += 1;
    }
    assert_eq!((rest, cache.small_queue_block_count), (17, 0));
    // The cache knows a chunk that comes back.
    let mut r = ChunkEvictionState::default();
    cache.on_clean_block_count_changed(key(19), &mut r, 0, 10);
    assert_eq!(r.current_queue, EvictionQueueKind::Returning);
}

#[test]
fn queues_and_ghost_stay_bounded_when_chunks_go_without_eviction() {
    let mut cache = EvictionPolicy::default();
    let mut all: BTreeMap<ChunkKey, (ChunkEvictionState, u32)> = BTreeMap::new();
    for object in 0..300_000u64 {
        let mut r = ChunkEvictionState::default();
        cache.on_clean_block_count_changed(key(object), &mut r, 0, 1);
        if cache.has_too_many_stale_entries(all.len() + 1) {
            cache.remove_stale_queue_entries(|k| {
                all.get(k).map_or(EvictionQueueKind::NotQueued, |e| e.0.current_queue)
            });
        }
        // The file is deleted.
        cache.on_clean_block_count_changed(key(object), &mut r, 1, 0);
        assert!(
            cache.small_queue.len() + cache.main_queue.len()
                <= 2 + STALE_QUEUE_ENTRIES_TOLERATED + 1
        );
    }
    for object in 0..200_000u64 {
        let mut r = ChunkEvictionState::default();
        cache.on_clean_block_count_changed(key(object), &mut r, 0, 1);
        all.insert(key(object), (r, 1));
    }
    while let Some((victim, _, _)) = cache.pop_victim(all.len() as u64, &mut all) {
        all.remove(&victim);
        assert!(cache.ghost_table.memory_bytes() <= 13 * crate::ghost::GHOST_ENTRIES_MAX as u64);
    }
    assert!(all.is_empty());
}

/// S3-FIFO as in the paper: each chunk that its ghost knows enters the main queue. Returns which
/// requests miss.
fn s3_fifo(trace: &[Request], capacity: u64) -> Vec<bool> {
    let (mut small, mut main) = (VecDeque::<Request>::new(), VecDeque::<Request>::new());
    let (mut passes, mut ghost) = (BTreeMap::<u64, u8>::new(), BTreeMap::<u64, usize>::new());
    let (mut used, mut in_small, mut ghosts, mut forgotten) = (0, 0, 0, 0);
    let request = |&(object, blocks): &Request| {
        if let Some(passes) = passes.get_mut(&object) {
            *passes = (*passes + 1).min(SECOND_CHANCES_PER_CHUNK_MAX);
            return false;
        }
        while used + u64::from(blocks) > capacity {
            let from_small = in_small * CACHE_TO_SMALL_QUEUE_RATIO >= used || main.is_empty();
            let queue = if from_small { &mut small } else { &mut main };
            let (last, n) = queue.pop_front().expect("something");
            in_small -= if from_small { u64::from(n) } else { 0 };
            match passes.remove(&last).expect("it is cached") {
                0 => used -= u64::from(n),
                left => {
                    passes.insert(last, if from_small { 0 } else { left - 1 });
                    main.push_back((last, n));
                    continue;
                }
            }
            if from_small {
                ghosts += 1;
                ghost.insert(last, ghosts);
                forgotten = forgotten.max(ghosts.saturating_sub(passes.len()));
            }
        }
        if ghost.get(&object).is_some_and(|number| *number > forgotten) {
            main.push_back((object, blocks));
        } else {
            small.push_back((object, blocks));
            in_small += u64::from(blocks);
        }
        passes.insert(object, 0);
        used += u64::from(blocks);
        true
    };
    trace.iter().map(request).collect()
}

/// Which requests miss this cache. With `echo`, the reader that missed seems to read the chunk
/// again, as with reads out of order.
fn misses(trace: &[Request], capacity: u64, echo: bool) -> Vec<bool> {
    let (mut cache, mut used) = (EvictionPolicy::default(), 0);
    let mut all: BTreeMap<ChunkKey, (ChunkEvictionState, u32)> = BTreeMap::new();
    let request = |&(object, blocks): &Request| {
        if let Some((r, _)) = all.get_mut(&key(object)) {
            cache.record_chunk_read(r, 0, blocks);
            return false;
        }
        while used + u64::from(blocks) > capacity {
            let (victim, n, _) = cache.pop_victim(used, &mut all).expect("something clean");
            all.remove(&victim);
            used -= u64::from(n);
        }
        let mut r = ChunkEvictionState::default();
        cache.on_clean_block_count_changed(key(object), &mut r, 0, blocks);
        if echo {
            cache.record_chunk_read(&mut r, 0, blocks);
        }
        all.insert(key(object), (r, blocks));
        used += u64::from(blocks);
        true
    };
    trace.iter().map(request).collect()
}

/// Blocks of the objects of data sets: 2 MiB. And of a cache of 212 MiB.
const OBJECT: u32 = 512;
const CACHE: u64 = 106 * OBJECT as u64;

/// Passes over some objects: each in a new order if there is a seed, else in the same.
fn epochs(objects: std::ops::Range<u64>, passes: usize, seed: Option<u64>) -> Vec<Request> {
    let mut rng = seed.map(StdRng::seed_from_u64);
    let mut order: Vec<Request> = objects.map(|object| (object, OBJECT)).collect();
    let pass = |_| {
        rng.iter_mut().for_each(|rng| order.shuffle(rng));
        order.clone()
    };
    (0..passes).flat_map(pass).collect()
}

/// MiB fetched in each pass of so many objects.
fn fetched(misses: &[bool], objects: usize) -> Vec<usize> {
    misses.chunks(objects).map(|pass| 2 * pass.iter().filter(|miss| **miss).count()).collect()
}

#[test]
fn epochs_over_384_mib_fetch_at_most_200_if_212_are_cached() {
    for seed in 0..20 {
        for echo in [false, true] {
            let trace = epochs(0..192, 12, Some(seed));
            let new = fetched(&misses(&trace, CACHE, echo), 192);
            let old = fetched(&s3_fifo(&trace, CACHE), 192);
            println!("seed {seed}: {new:?} MiB, S3-FIFO {old:?}");
            assert!(new[1..].iter().all(|mib| *mib <= 200));
            assert!(old[1..].iter().all(|mib| *mib > 230));
        }
    }
}

#[test]
fn epochs_of_any_size_and_order_hit_most_of_a_cache_that_had_other_data() {
    for objects in [120, 192, 300, 500] {
        for seed in [None, Some(1), Some(2)] {
            for before in [Vec::new(), epochs(1_000..1_100, 5, None), epochs(1_000..1_400, 3, seed)]
            {
                let trace = [&before[..], &epochs(0..objects as u64, 8, seed)].concat();
                let new = fetched(&misses(&trace, CACHE, false)[before.len()..], objects);
                let old = fetched(&s3_fifo(&trace, CACHE)[before.len()..], objects);
                println!("{objects} objects, {seed:?}, after {}: {new:?}, {old:?}", before.len());
                assert!(new[4..].iter().all(|mib| 2 * objects - mib >= 212 * 8 / 10));
            }
        }
    }
}

#[test]
fn skewed_traces_miss_no_more_than_with_s3_fifo() {
    let (mut all_new, mut all_old) = (0, 0);
    for (seed, size) in [(0, size as fn(u64) -> u32), (1, |_| 8)] {
        let sized = |trace: Vec<Request>| trace.iter().map(|r| (r.0, size(r.0))).collect();
        let calm: Vec<Request> = sized(trace(seed, 100_000, false));
        let all: BTreeSet<Request> = calm.iter().copied().collect();
        let blocks: u64 = all.iter().map(|r| u64::from(r.1)).sum();
        // Other objects are popular after so many requests.
        let moving = |every: usize| -> Vec<Request> {
            let moved = calm.iter().enumerate().map(|(at, r)| r.0 + (at / every) as u64 * 777);
            moved.map(|object| (object, size(object))).collect()
        };
        let traces = [
            ("Zipf", calm.clone()),
            ("with scans", sized(trace(seed, 100_000, true))),
            ("moving slowly", moving(25_000)),
            ("moving fast", moving(5_000)),
        ];
        for (name, trace) in &traces {
            for share in [50, 20, 8, 3] {
                let count = |misses: Vec<bool>| misses.iter().filter(|miss| **miss).count();
                let new = count(misses(trace, blocks / share, false));
                let old = count(s3_fifo(trace, blocks / share));
                println!("{name}, 1/{share} of the bytes: {new} misses, S3-FIFO {old}");
                assert!(new <= old + old / 50);
                (all_new, all_old) = (all_new + new, all_old + old);
            }
        }
    }
    println!("together {all_new} misses, with S3-FIFO {all_old}");
    assert!(all_new <= all_old);
}

#[test]
fn a_new_working_set_is_cached_as_soon_as_with_s3_fifo() {
    for seed in [None, Some(1), Some(2)] {
        let once = epochs(1_000..1_400, 1, seed);
        for before in [once, epochs(1_000..1_100, 5, seed), epochs(1_000..1_192, 5, seed)] {
            for objects in [20, 50, 80] {
                let trace = [&before[..], &epochs(0..objects as u64, 5, seed)].concat();
                let new = fetched(&misses(&trace, CACHE, false)[before.len()..], objects);
                let old = fetched(&s3_fifo(&trace, CACHE)[before.len()..], objects);
                println!("{objects} objects, {seed:?}, after {}: {new:?}, {old:?}", before.len());
                assert!(new.iter().sum::<usize>() <= old.iter().sum::<usize>() * 11 / 10);
            }
        }
    }
}
