//! The table against a model of a tree and of the nodes' cache, with seeded readers.

use super::super::{BYTES_POLICY, DIR_ATTRS_POLICY, METADATA_POLICY};
use super::*;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

const FILE_BYTES: u64 = 100_000;
const VAST: u64 = 1 << 50;
/// Inode numbers below this are directories.
const FIRST_FILE: u64 = 1_000_000;

struct Model {
    table: CreditTable,
    entries: BTreeMap<(InodeId, Vec<u8>), InodeId>,
    place_by_inode: BTreeMap<InodeId, (InodeId, Vec<u8>)>,
    /// The cached files, oldest first, and those of them that are prefetched and unread.
    cache: VecDeque<InodeId>,
    cached: BTreeSet<InodeId>,
    unread: BTreeSet<InodeId>,
    /// The prefetched files whose readers come early enough to wait for them.
    in_flight: BTreeSet<InodeId>,
    /// 0 for the policies of HEADs and LISTs.
    file_bytes: u64,
    capacity: usize,
    room_bytes: u64,
    gets: usize,
    waits: usize,
}

impl Model {
    fn new(policy: Policy) -> Self {
        let (entries, place_by_inode, cache, cached, unread) = Default::default();
        let (table, capacity, room_bytes) = (CreditTable::new(policy), usize::MAX, VAST);
        Self {
            table,
            entries,
            place_by_inode,
            cache,
            cached,
            unread,
            in_flight: BTreeSet::new(),
            file_bytes: if policy.sees_only_waits { 0 } else { FILE_BYTES },
            capacity,
            room_bytes,
            gets: 0,
            waits: 0,
        }
    }

    fn add(&mut self, dir: InodeId, is_dir: bool) -> InodeId {
        let number = self.entries.len() as u64 + 100;
        let inode = InodeId(number + if is_dir { 0 } else { FIRST_FILE });
        let place = (dir, format!("{number:08}").into_bytes());
        self.entries.insert(place.clone(), inode);
        self.place_by_inode.insert(inode, place);
        inode
    }

    /// Adds a top-level directory with `dirs` directories, and returns their files in order.
    fn add_set(&mut self, dirs: usize, files_per_dir: usize) -> Vec<InodeId> {
        let (top, mut files) = (self.add(InodeId::ROOT, true), Vec::new());
        for _ in 0..dirs {
            let dir = self.add(top, true);
            files.extend((0..files_per_dir).map(|_| self.add(dir, false)));
        }
        files
    }

    fn fetch(&mut self, file: InodeId) {
        self.gets += 1;
        self.cached.insert(file);
        self.cache.push_back(file);
        if self.cache.len() > self.capacity {
            let evicted = self.cache.pop_front().expect("a file");
            self.cached.remove(&evicted);
            self.unread.remove(&evicted);
        }
    }

    fn read(&mut self, inode: InodeId) {
        let (policy, was_prefetched) = (self.table.policy, self.unread.remove(&inode));
        if !self.cached.contains(&inode) {
            self.waits += 1;
            self.fetch(inode);
        } else if !was_prefetched || policy.sees_only_waits && !self.in_flight.remove(&inode) {
            return;
        }
        let place_of = |inode| self.place_by_inode.get(&inode).cloned();
        let places =
            Vec::from_iter(std::iter::successors(place_of(inode), |(dir, _)| place_of(*dir)));
        let amount = Amount { files: 1, bytes: self.file_bytes };
        let mut find = |dir, from: &[u8]| find(&self.entries, self.file_bytes, dir, from);
        if let Some(scope) =
            self.table.record_use(Use { inode, places: &places, amount, was_prefetched }, &mut find)
        {
            while self.step(scope) {}
        }
    }

    fn step(&mut self, scope: InodeId) -> bool {
        let mut find = |dir, from: &[u8]| find(&self.entries, self.file_bytes, dir, from);
        let Some(step) = self.table.next_step(scope, self.room_bytes, &mut find) else {
            return false;
        };
        if let Step::Fetch(Fetch { inode, amount, payer }) = step {
            self.check_limits(payer, scope);
            if self.cached.contains(&inode) {
                self.table.refund(payer, amount);
            } else {
                self.fetch(inode);
                self.unread.insert(inode);
            }
        }
        true
    }

    fn check_limits(&self, payer: InodeId, scope: InodeId) {
        let table = &self.table;
        let early = table.dirs[&payer].own_unread.is_within(1, table.policy.early_credit);
        assert!(table.may_pay(payer) && (table.qualifies(payer) || early));
        for id in table.lineage(payer).into_iter().filter(|id| table.qualifies(*id)) {
            let (used, unread) = (table.dirs[&id].used(), table.dirs[&id].unread);
            assert!(unread.files <= 8 * used.files && unread.bytes <= 8 * used.bytes);
        }
        assert!(table.dirs[&scope].unread.bytes <= self.room_bytes / table.scopes.len() as u64);
    }

    fn read_all(&mut self, files: &[InodeId]) {
        files.iter().for_each(|file| self.read(*file));
    }
}

fn find(
    entries: &BTreeMap<(InodeId, Vec<u8>), InodeId>,
    bytes: u64,
    dir: InodeId,
    from: &[u8],
) -> Found {
    match entries.range((dir, from.to_vec())..).next() {
        Some(((parent, name), inode)) if *parent == dir => {
            let is_dir = inode.0 < FIRST_FILE;
            let visit = if is_dir { Visit::Enter } else { Visit::Fetch { bytes } };
            Found::Entry(name.clone(), *inode, visit)
        }
        _ => Found::End,
    }
}

fn shuffled(mut files: Vec<InodeId>, seed: u64) -> Vec<InodeId> {
    files.shuffle(&mut StdRng::seed_from_u64(seed));
    files
}

#[test]
fn ten_reads_of_a_million_files_fetch_at_most_ninety() {
    for (dirs, files_per_dir) in [(1, 1_000_000), (1_000, 1_000)] {
        let mut model = Model::new(BYTES_POLICY);
        let files = shuffled(model.add_set(dirs, files_per_dir), 1);
        model.read_all(&files[..7]);
        assert_eq!(model.gets, 7);
        model.read_all(&files[7..10]);
        assert!((80..=90).contains(&model.gets), "{}", model.gets);
    }
}

#[test]
fn a_shuffled_epoch_fetches_each_file_once_and_seldom_waits() {
    for (seed, (dirs, files_per_dir)) in (0..30).zip([(1, 2_000), (20, 100), (2_000, 1)].repeat(10))
    {
        let mut model = Model::new(BYTES_POLICY);
        let files = shuffled(model.add_set(dirs, files_per_dir), seed);
        model.add_set(2, 100);
        model.read_all(&files);
        assert!(
            model.gets == 2_000 && model.waits <= 250,
            "seed {seed}: {} {}",
            model.gets,
            model.waits
        );
    }
}

#[test]
fn ranks_that_each_read_an_eighth_in_order_seldom_wait() {
    let mut model = Model::new(BYTES_POLICY);
    let files = model.add_set(1, 16_000);
    model.read_all(&Vec::from_iter((0..16_000).map(|n| files[n % 8 * 2_000 + n / 8])));
    assert!(model.gets == 16_000 && model.waits < 100, "{} {}", model.gets, model.waits);
}

#[test]
fn a_search_that_stops_early_and_a_lone_rank_fetch_at_most_ninefold() {
    for (files_read, step) in [(100, 1), (2_000, 8)] {
        let mut model = Model::new(BYTES_POLICY);
        let files = model.add_set(1, 50_000);
        model.read_all(&Vec::from_iter(files.into_iter().step_by(step).take(files_read)));
        assert!(model.gets <= 9 * files_read && model.waits < 20, "{} {}", model.gets, model.waits);
    }
}

#[test]
fn endless_random_reads_waste_the_room_once_and_then_little() {
    let (mut model, mut rng) = (Model::new(BYTES_POLICY), StdRng::seed_from_u64(1));
    (model.capacity, model.room_bytes) = (2_000, 1_000 * FILE_BYTES);
    let files = model.add_set(1, 200_000);
    (0..20_000).for_each(|_| model.read(files[rng.random_range(0..files.len())]));
    assert!(model.gets <= 20_000 + 1_000 + 20_000 / 16, "{}", model.gets);
}

#[test]
fn a_data_set_of_ten_times_the_cache_costs_few_more_gets() {
    for (is_shuffled, gets_max, waits_max) in [(false, 40_000, 100), (true, 50_000, 40_000)] {
        let mut model = Model::new(BYTES_POLICY);
        (model.capacity, model.room_bytes) = (2_000, 1_000 * FILE_BYTES);
        let files = model.add_set(20, 1_000);
        for epoch in 0..2 {
            model.table.advance_to(epoch * 10_000);
            model.read_all(&if is_shuffled {
                shuffled(files.clone(), epoch)
            } else {
                files.clone()
            });
        }
        assert!(
            model.gets <= gets_max && model.waits <= waits_max,
            "{} {}",
            model.gets,
            model.waits
        );
    }
}

#[test]
fn any_mix_of_readers_keeps_the_limits_and_all_credit_ends() {
    for seed in 0..40 {
        let (mut model, mut rng) = (Model::new(BYTES_POLICY), StdRng::seed_from_u64(seed));
        (model.capacity, model.room_bytes) = (300, rng.random_range(1..400) * FILE_BYTES);
        let sets = Vec::from_iter(
            (0..10).map(|_| model.add_set(rng.random_range(1..12), rng.random_range(1..200))),
        );
        let mut now_ms = 0;
        for _ in 0..200 {
            let set = &sets[rng.random_range(0..sets.len())];
            let start = rng.random_range(0..set.len());
            model.read_all(&set[start..set.len().min(start + rng.random_range(1..20))]);
            now_ms += rng.random_range(0..PERIOD_MS / 8);
            model.table.advance_to(now_ms);
            let own: u64 = model.table.dirs.values().map(|dir| dir.own_unread.bytes).sum();
            let of_root = model.table.dirs.get(&InodeId::ROOT).map_or(0, |root| root.unread.bytes);
            assert_eq!(own, of_root, "seed {seed}");
        }
        model.table.advance_to(now_ms + 2 * PERIOD_MS);
        assert!(model.table.dirs.is_empty() && model.table.scopes.is_empty(), "seed {seed}");
        assert!(model.table.wasted_bytes > 0, "seed {seed}");
    }
}

#[test]
fn the_table_stays_bounded_and_still_serves_a_reader() {
    let mut model = Model::new(BYTES_POLICY);
    let files = shuffled(model.add_set(3 * DIRS_MAX, 1), 1);
    for (now_ms, file) in (0..).zip(&files) {
        model.table.advance_to(now_ms);
        model.read(*file);
        assert!(model.table.dirs.len() <= DIRS_MAX);
    }
    assert!(model.waits < files.len() / 8, "{}", model.waits);
}

#[test]
fn a_scan_whose_uses_are_not_seen_waits_seldom_and_wastes_at_most_eightfold() {
    for stops_after in [1, 2, 3, 20, 200, 1_500, 20_000] {
        let mut model = Model::new(METADATA_POLICY);
        let files = model.add_set(200, 100);
        model.read_all(&files[..stops_after]);
        assert!(
            model.gets <= (9 * stops_after).min(stops_after + 2 * ENTRIES_AHEAD_MAX)
                && model.waits <= 20 + stops_after / ENTRIES_AHEAD_MAX,
            "{stops_after}: {} {}",
            model.gets,
            model.waits
        );
    }
}

#[test]
fn a_scan_that_keeps_catching_up_with_its_heads_gets_further_ahead() {
    let mut model = Model::new(METADATA_POLICY);
    let files = model.add_set(1, 10_000);
    model.in_flight.extend(files.iter().step_by(9));
    model.read_all(&files[..100]);
    assert!((700..=900).contains(&model.gets), "{}", model.gets);
}

#[test]
fn directories_that_are_looked_up_backwards_or_shuffled_seldom_wait() {
    for is_shuffled in [false, true] {
        let mut model = Model::new(DIR_ATTRS_POLICY);
        let entries = Vec::from_iter(model.add_set(1, 900).into_iter().rev());
        let entries = if is_shuffled { shuffled(entries, 1) } else { entries };
        model.read_all(&entries[..10]);
        assert!(model.gets <= 90, "{}", model.gets);
        model.read_all(&entries[10..]);
        assert!(model.waits <= 120, "{}", model.waits);
    }
}

#[test]
fn a_stopped_directory_pays_for_nothing_until_its_time() {
    let mut model = Model::new(BYTES_POLICY);
    let files = model.add_set(1, 10_000);
    model.read_all(&files[..8]);
    model.table.stop(model.place_by_inode[&files[0]].0, 1_000);
    model.read_all(&files[8..20]);
    assert_eq!(model.gets, 72);
    model.table.advance_to(1_000);
    model.read(files[20]);
    assert_eq!(model.gets, 9 * 21);
}

#[test]
fn a_search_in_a_tree_of_small_directories_seldom_waits() {
    fn add_tree(model: &mut Model, dir: InodeId, depth: usize, files: &mut Vec<InodeId>) {
        for _ in 0..if depth > 0 { 3 } else { 0 } {
            let below = model.add(dir, true);
            add_tree(model, below, depth - 1, files);
        }
        files.extend((0..4).map(|_| model.add(dir, false)));
    }
    let (mut model, mut files) =
        (Model { file_bytes: 10_000, ..Model::new(BYTES_POLICY) }, Vec::new());
    let top = model.add(InodeId::ROOT, true);
    add_tree(&mut model, top, 5, &mut files);
    model.read_all(&files);
    assert_eq!(model.gets, files.len());
    assert!(model.waits <= files.len() / 20, "{} of {}", model.waits, files.len());
}

#[test]
fn two_data_sets_buy_few_files_of_their_neighbours() {
    let mut model = Model { file_bytes: 10_000, ..Model::new(BYTES_POLICY) };
    let top = model.add(InodeId::ROOT, true);
    for (parent, surplus_max) in [(top, 64), (InodeId::ROOT, 0)] {
        let add_set = |_| {
            let dir = model.add(parent, true);
            Vec::from_iter((0..200).map(|_| model.add(dir, false)))
        };
        let sets = Vec::from_iter((0..3).map(add_set));
        let before = model.gets;
        sets[..2].iter().for_each(|set| model.read_all(set));
        assert!(model.gets - before <= 400 + surplus_max, "{}", model.gets - before);
    }
}

#[test]
fn one_data_set_does_not_buy_its_neighbours() {
    let mut model = Model::new(BYTES_POLICY);
    let small = Vec::from_iter((0..8).map(|_| model.add(InodeId::ROOT, false)));
    let (read, _neighbour) = (model.add_set(10, 200), model.add_set(10, 2_000));
    model.read_all(&small);
    model.read_all(&read);
    assert!(model.gets <= 2_000 + 9 * small.len(), "{}", model.gets);
}

#[test]
fn scans_of_trees_that_are_not_adjacent_earn_nothing_beyond_them() {
    let mut model = Model::new(METADATA_POLICY);
    let sets = Vec::from_iter((0..8).map(|_| model.add_set(20, 100)));
    [4, 0, 2].into_iter().for_each(|n| model.read_all(&sets[n]));
    assert_eq!(model.gets, 3 * 2_000);
    model.read_all(&shuffled(sets[7].clone(), 1)[..10]);
    assert!(model.gets <= 3 * 2_000 + 30, "{}", model.gets);
}
