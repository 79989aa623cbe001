//! Programs read random trees through a [`LeasedMetadataCache`]. The tests count their requests,
//! and the files that were fetched in vain.

#![expect(clippy::disallowed_methods, reason = "only the clock makes a first `Instant`")]

use super::*;
use ebb_dataplane_protocol::InodeId;
use ebb_dataplane_protocol::SignedGrant;
use ebb_dataplane_protocol::seeds::seeds;
use ebb_metaplane_protocol::attr::FileKind;
use ebb_metaplane_protocol::lease::{CacheLease, OPEN_LEASES_PER_SESSION_MAX, RecallWatchReply};
use ebb_metaplane_protocol::query::{
    AttrCompleteness, DirEntry, FileWithOpenLease, LeasedDirPage, PREFETCH_FILES_MAX,
};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use std::time::Instant;

const TOP: InodeId = InodeId(2);
const FILES: usize = 2_000;
const AGE_MAX: Duration = Duration::from_secs(1);

pub(super) fn leased_file(inode: InodeId) -> FileWithOpenLease {
    let grant = SignedGrant { encoded_grant: Vec::new(), mac: Default::default() };
    FileWithOpenLease { attr: super::tests::attr(inode.0 as usize, 0), grant }
}

struct Program {
    tree: BTreeMap<InodeId, Vec<DirEntry>>,
    cache: LeasedMetadataCache,
    now: Instant,
    requests: u64,
    fetched: BTreeSet<InodeId>,
}

impl Program {
    /// A tree with about seven files in a directory.
    fn new(rng: &mut StdRng) -> Self {
        let (mut tree, mut dirs) = (BTreeMap::from([(TOP, Vec::new())]), vec![TOP]);
        for number in 3..3 + FILES * 8 / 7 {
            let (mut attr, dir) = (tests::attr(number, 0), dirs[rng.random_range(0..dirs.len())]);
            if number % 8 == 0 {
                attr.kind = FileKind::Directory;
                dirs.push(attr.inode);
                tree.insert(attr.inode, Vec::new());
            }
            let name = format!("{}-{number}", rng.random::<u16>()).into_bytes();
            tree.entry(dir).or_default().push(DirEntry {
                name,
                attr,
                attr_completeness: AttrCompleteness::Attrs,
            });
        }
        tree.values_mut().for_each(|entries| entries.sort_by(|a, b| a.name.cmp(&b.name)));
        let (mut cache, now) = (LeasedMetadataCache::default(), Instant::now());
        let (watch, answer) = (
            cache.build_watch_call(0),
            RecallWatchReply {
                cache_epoch: 1,
                cache_lease_ms: 60_000,
                ..RecallWatchReply::default()
            },
        );
        cache.handle_watch_reply(0, &watch, now, &answer);
        Self { tree, cache, now, requests: 0, fetched: BTreeSet::new() }
    }

    fn request(&mut self) -> (CacheStateAtRequestStart, CacheLease) {
        self.requests += 1;
        (
            self.cache.mark_request_start(self.now),
            CacheLease { cache_epoch: 1, lease_number: 1 + self.requests },
        )
    }

    fn page(&self, dir: InodeId, cache_lease: CacheLease) -> LeasedDirPage {
        LeasedDirPage {
            entries: self.tree[&dir].clone(),
            is_last_page: true,
            cache_lease,
            is_revalidated_against_s3: true,
        }
    }

    fn list(&mut self, dir: InodeId) -> Vec<DirEntry> {
        if let Some(entries) = self.cache.listing(dir, 1_000, self.now) {
            assert_eq!(entries, self.tree[&dir]);
        } else {
            let (ticket, lease) = self.request();
            self.cache.store_readdir_reply(ticket, dir, b"", &self.page(dir, lease));
        }
        self.tree[&dir].clone()
    }

    fn read(&mut self, file: InodeId) {
        self.now += Duration::from_micros(200);
        self.cache.record_open_for_read(file, &NeighbourFiles::default(), self.now);
        let is_cached = self.cache.open_cached(file, self.now, AGE_MAX).is_some();
        if !is_cached || self.cache.take_prefetch_trigger(file) {
            let mut ahead = self.cache.plan_next_files_prefetch(
                file,
                &NeighbourFiles::default(),
                self.now,
                AGE_MAX,
            );
            let (ticket, lease) = self.request();
            ahead.candidate_inodes.reverse();
            while let Some(next) = ahead.candidate_inodes.pop().filter(|_| ahead.files_max > 0) {
                if let Some(entries) = self.tree.get(&next) {
                    self.cache.store_listings(ticket, lease, &[(next, entries.clone())]);
                    ahead
                        .candidate_inodes
                        .extend(entries.iter().rev().map(|entry| entry.attr.inode));
                } else {
                    assert!(self.cache.try_store_open_lease(ticket, lease, &leased_file(next)));
                    self.fetched.insert(next);
                    ahead.files_max -= 1;
                }
            }
            assert!(self.cache.try_store_open_lease(ticket, lease, &leased_file(file)));
            if !is_cached {
                let opened = self.cache.open_under_new_lease(leased_file(file), self.now);
                opened.expect("its open lease is cached");
            }
        }
        self.cache.release_open_lease(file);
    }

    /// As grep does, or with `files_first` as Python's `os.walk`.
    fn read_tree(&mut self, dir: InodeId, files_first: bool) {
        let mut entries = self.list(dir);
        entries.sort_by_key(|entry| files_first && entry.attr.kind == FileKind::Directory);
        for DirEntry { attr, .. } in entries {
            match attr.kind {
                FileKind::Directory => self.read_tree(attr.inode, files_first),
                _ => self.read(attr.inode),
            }
        }
    }

    /// The files below a directory, depth first.
    fn files(&self, dir: InodeId) -> Vec<InodeId> {
        let below = |DirEntry { attr, .. }| match attr.kind {
            FileKind::Directory => self.files(attr.inode),
            _ => vec![attr.inode],
        };
        self.tree[&dir].clone().into_iter().flat_map(below).collect()
    }

    fn list_all(&mut self) {
        Vec::from_iter(self.tree.keys().copied()).into_iter().for_each(|dir| drop(self.list(dir)));
    }
}

fn programs() -> impl Iterator<Item = (u64, StdRng, Program)> {
    seeds(10).map(|seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        let program = Program::new(&mut rng);
        (seed, rng, program)
    })
}

#[test]
fn a_walk_through_a_tree_needs_one_request_for_ten_files() {
    for files_first in [false, true] {
        for (seed, _, mut program) in programs() {
            program.read_tree(TOP, files_first);
            let requests = program.requests as usize;
            assert!(requests <= FILES / 10, "seed {seed}, {files_first}: {requests} requests");
        }
    }
}

#[test]
fn a_second_walk_needs_no_more_requests_however_old_the_leases_are() {
    for (seed, _, mut program) in programs().take(2) {
        for pause_ms in (0..1_200).step_by(150) {
            let before = program.requests;
            program.now += Duration::from_millis(pause_ms);
            program.read_tree(TOP, false);
            let requests = (program.requests - before) as usize;
            assert!(requests <= FILES / 10, "seed {seed}, {pause_ms} ms: {requests} requests");
        }
    }
}

#[test]
fn few_files_are_fetched_for_a_program_that_picks_files_or_stops() {
    for (seed, mut rng, mut program) in programs() {
        program.list_all();
        let mut files = program.files(TOP);
        files[..200].iter().for_each(|file| program.read(*file));
        let in_vain = files[200..].iter().filter(|file| program.fetched.contains(file)).count();
        assert!(in_vain <= PREFETCH_FILES_MAX as usize, "seed {seed}: {in_vain} after a streak");

        program.now += Duration::from_secs(2);
        program.fetched.clear();
        files.shuffle(&mut rng);
        files[..100].iter().for_each(|file| program.read(*file));
        assert!(program.fetched.len() <= 25, "seed {seed}: {:?}", program.fetched);
    }
}

#[test]
fn a_listing_ends_with_a_change_a_recall_or_its_second() {
    let ends: [fn(&mut Program); 5] = [
        |p| _ = p.cache.invalidate_dir_entry_and_attr(TOP, b"a new name"),
        |p| _ = p.cache.invalidate_dir_entry_and_attr(p.tree[&TOP][0].attr.inode, b""),
        |p| _ = p.cache.invalidate_inodes(&[TOP]),
        |p| _ = p.cache.reset_returning_dropped_inodes(),
        |p| p.now += Duration::from_secs(1),
    ];
    for (case, end) in ends.into_iter().enumerate() {
        let mut p = Program::new(&mut StdRng::seed_from_u64(1));
        let (ticket, lease) = p.request();
        p.list(TOP);
        assert!(p.cache.listing(TOP, 1_000, p.now).is_some());
        assert!(p.cache.listing(TOP, 1, p.now).is_none(), "it is longer than the page");
        end(&mut p);
        assert!(p.cache.listing(TOP, 1_000, p.now).is_none(), "case {case}");
        p.cache.store_readdir_reply(ticket, TOP, b"", &p.page(TOP, lease));
        assert!(p.cache.listing(TOP, 1_000, p.now).is_none(), "case {case}, with a late reply");
    }
}

#[test]
fn only_a_whole_page_that_was_compared_is_a_listing() {
    type Change = fn(&mut LeasedDirPage);
    let parts: [(&[u8], Change); 4] = [
        (b"after", |_| ()),
        (b"", |page| page.is_last_page = false),
        (b"", |page| page.is_revalidated_against_s3 = false),
        (b"", |page| page.entries[0].attr_completeness = AttrCompleteness::Kind),
    ];
    for (case, (after, change)) in parts.into_iter().enumerate() {
        let mut p = Program::new(&mut StdRng::seed_from_u64(1));
        let (ticket, lease) = p.request();
        let mut page = p.page(TOP, lease);
        change(&mut page);
        p.cache.store_readdir_reply(ticket, TOP, after, &page);
        assert!(p.cache.listing(TOP, 1_000, p.now).is_none(), "case {case}");
    }
}

#[test]
fn cached_open_leases_are_bounded_and_each_is_returned() {
    let mut p = Program::new(&mut StdRng::seed_from_u64(1));
    let (files, mut returned) = (OPEN_LEASES_PER_SESSION_MAX as u64, 0);
    for file in 0..files {
        p.read(InodeId(1_000_000 + file));
        returned += p.cache.build_watch_call(0).returned_open_leases.len() as u64;
        assert!(file - returned <= files / 2, "{file} open leases, {returned} returned");
    }
    for _ in 0..10 {
        p.now += Duration::from_secs(30);
        p.cache.evict_expired_open_leases(p.now);
        returned += p.cache.build_watch_call(0).returned_open_leases.len() as u64;
    }
    assert_eq!(returned, files);
}

#[test]
fn only_look_ups_in_the_order_of_names_fetch_entries() {
    for is_sorted in [true, false] {
        for (seed, mut rng, mut program) in programs() {
            let mut numbers = Vec::from_iter(1_000..2_000);
            if !is_sorted {
                numbers.shuffle(&mut rng);
            }
            let fetches = |number: &usize| {
                let (name, attr) = (number.to_string().into_bytes(), tests::attr(*number, 0));
                let (ticket, lease) = program.request();
                program.cache.record_uncached_lookup(TOP, &name, true, program.now);
                program.cache.store_dir_entry(ticket, lease, TOP, &name, Some(&attr));
                program.cache.dir_entry_prefetch_count(program.now) > 0
            };
            let count = numbers.into_iter().filter(fetches).count();
            assert!(if is_sorted { count > 990 } else { count < 10 }, "seed {seed}: {count}");
        }
    }
}
