//! Tests of the cache's files and directory, on a real file system.

use super::directory::{file_name, sums_file_name, user_directory};
use super::*;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use std::fs::{File, Permissions};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::time::SystemTime;

const MIB: u64 = 1 << 20;

fn cache_in(dir: &Path, size_bytes: u64) -> Arc<LocalCache> {
    LocalCache::new(LocalCacheConfig { dir: dir.to_owned(), size_bytes }, BufferMemory::default())
}

fn object(seed: u64, size: u64) -> (CacheKey, Vec<u8>) {
    let (mut rng, mut period) = (StdRng::seed_from_u64(seed), vec![0; 10_007]);
    rng.fill_bytes(&mut period);
    let mut bytes = period.repeat(size as usize / period.len() + 1);
    bytes.truncate(size as usize);
    (CacheKey { hash: rng.random(), size }, bytes)
}

fn path_of(dir: &Path, key: CacheKey) -> PathBuf {
    user_directory(dir).join(file_name(key.hash))
}

async fn wait_for_fills(cache: &LocalCache) {
    while cache.stats().queued_bytes > 0 {
        cache.drain_fills().await;
    }
}

async fn store(cache: &Arc<LocalCache>, (key, bytes): &(CacheKey, Vec<u8>)) {
    cache.fill(*key, 0, bytes, None);
    wait_for_fills(cache).await;
}

/// Whether the whole object is a hit. A hit must be right.
async fn has(cache: &Arc<LocalCache>, (key, bytes): &(CacheKey, Vec<u8>)) -> bool {
    cache
        .read(*key, 0..key.size)
        .await
        .inspect(|hit| assert!(hit == bytes, "wrong bytes"))
        .is_some()
}

fn has_problem(cache: &LocalCache, words: &str) -> bool {
    cache.stats().last_problem.is_some_and(|problem| problem.contains(words))
}

#[tokio::test]
async fn a_range_is_a_hit_exactly_if_all_its_blocks_were_stored() {
    let dir = tempfile::tempdir().expect("a directory");
    let (writer, reader) = (cache_in(dir.path(), 64 * MIB), cache_in(dir.path(), 64 * MIB));
    for (seed, size) in (0..).zip([1, 4_095, 4_096, 4_097, 100_000, MIB, 2 * MIB + 5]) {
        let ((key, bytes), mut rng) = (object(seed, size), StdRng::seed_from_u64(seed));
        let mut is_stored = vec![false; size.div_ceil(4_096) as usize];
        for round in 0..60 {
            let start = rng.random_range(0..bytes.len());
            let end = rng.random_range(start + 1..=bytes.len());
            let blocks = &mut is_stored[start / 4_096..end.div_ceil(4_096)];
            if round % 10 == 9 {
                let (first, last) = (start / 4_096 * 4_096, end.next_multiple_of(4_096));
                writer.fill(key, first as u64, &bytes[first..last.min(bytes.len())], None);
                wait_for_fills(&writer).await;
                blocks.fill(true);
            }
            let (range, is_hit) = (start as u64..end as u64, !blocks.contains(&false));
            assert_eq!(reader.contains(key, range.clone()).await, is_hit, "seed {seed}");
            let read = reader.read(key, range).await;
            assert!(read.as_deref() == is_hit.then(|| &bytes[start..end]), "seed {seed}");
        }
    }
    assert_eq!(reader.stats().last_problem, None);
}

#[tokio::test]
async fn a_damaged_cache_file_is_a_miss_until_the_next_fill() {
    for seed in 0..60 {
        let (dir, mut rng) = (tempfile::tempdir().expect("made"), StdRng::seed_from_u64(seed));
        let size = rng.random_range(3..100) * 4_096;
        let (cache, ours, other) =
            (cache_in(dir.path(), 4 * MIB), object(seed, size), object(99, size));
        store(&cache, &ours).await;
        store(&cache, &other).await;
        let path = path_of(dir.path(), ours.0);
        let (mut bytes, size) = (std::fs::read(&path).expect("stored"), size as usize);
        let length = bytes.len();
        match seed % 6 {
            0 => bytes[rng.random_range(0..size)] ^= 1 << rng.random_range(0..8),
            1 => bytes[rng.random_range(size..length)] ^= 1 << rng.random_range(0..8),
            // Power was lost when only the checksums were on the disk.
            2 => bytes[4_096..8_192].fill(0),
            3 => bytes = std::fs::read(path_of(dir.path(), other.0)).expect("stored"),
            // A block and its checksum are in the place of another block.
            4 => {
                bytes.copy_within(..4_096, 4_096);
                bytes.copy_within(size..size + 8, size + 8);
            }
            _ => bytes.truncate(rng.random_range(0..length)),
        }
        std::fs::write(&path, bytes).expect("damaged");
        assert!(!has(&cache, &ours).await, "seed {seed}");
        assert!(seed % 6 == 5 || has_problem(&cache, "damaged"), "seed {seed}");
        store(&cache, &ours).await;
        assert!(has(&cache, &ours).await, "seed {seed}");
    }
}

#[tokio::test]
async fn clients_that_share_a_cache_directory_stay_within_its_size() {
    let dir = tempfile::tempdir().expect("a directory");
    let caches = [(); 4].map(|()| cache_in(dir.path(), 4 * MIB));
    let first = object(1_000, MIB);
    store(&caches[0], &first).await;
    let usage = File::options().write(true).open(user_directory(dir.path()).join("usage"));
    usage.and_then(|file| file.write_all_at(&[0; 8], 0)).expect("the count is damaged");
    for (seed, cache) in (0..200).zip(caches.iter().cycle()) {
        let (key, bytes) = object(seed, 1 + seed * 500);
        cache.fill(key, 0, &bytes, None);
    }
    for cache in &caches {
        wait_for_fills(cache).await;
    }
    let files = std::fs::read_dir(user_directory(dir.path())).expect("a listing").flatten();
    let used: u64 = files.map(|file| file.metadata().expect("a file").size()).sum();
    assert!((3 * MIB..=4 * MIB).contains(&used), "{used} bytes");
    assert!(caches.iter().any(|cache| has_problem(cache, "raise cache_size")));
    assert!(has(&caches[1], &first).await, "a file in use was evicted");
}

#[tokio::test]
async fn the_cache_files_that_were_unused_longest_are_evicted() {
    let dir = tempfile::tempdir().expect("a directory");
    let (cache, objects) =
        (cache_in(dir.path(), 9 * MIB / 2), [0, 1, 2, 3, 4].map(|n| object(n, MIB)));
    for (object, hours) in objects.iter().zip([4, 2, 3, 1]) {
        store(&cache, object).await;
        let file = File::open(sums_path_of(dir.path(), object.0)).expect("stored");
        file.set_modified(SystemTime::now() - Duration::from_secs(hours * 3_600)).expect("aged");
    }
    assert!(has(&cache, &objects[0]).await);
    store(&cache, &objects[4]).await;
    let kept = objects.map(|(key, _)| path_of(dir.path(), key).exists());
    assert_eq!(kept, [true, true, false, true, true]);
}

#[tokio::test]
async fn a_cleared_or_removed_cache_fills_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let (cache, object) = (cache_in(dir.path(), 3 * MIB / 2), object(1, MIB));
    store(&cache, &object).await;
    assert!(has(&cache, &object).await);
    let foreign = user_directory(dir.path()).join("abc");
    std::fs::write(&foreign, "x").expect("a file");
    assert!(clear_local_cache(dir.path()).expect("cleared") > 0 && foreign.exists());
    cache.close_files();
    assert!(!has(&cache, &object).await);
    store(&cache, &object).await;
    assert!(has(&cache, &object).await);
    std::fs::remove_dir_all(dir.path()).expect("removed");
    cache.close_files();
    assert!(!has(&cache, &object).await);
    store(&cache, &object).await;
    assert!(has(&cache, &object).await && has_problem(&cache, "removed"));
}

#[tokio::test]
async fn a_cache_directory_that_others_can_change_is_not_used() {
    let (dir, object) = (tempfile::tempdir().expect("a directory"), object(1, 100));
    store(&cache_in(dir.path(), MIB), &object).await;
    let (own, linked) = (user_directory(dir.path()), tempfile::tempdir().expect("a directory"));
    std::os::unix::fs::symlink(&own, user_directory(linked.path())).expect("a link");
    assert!(!has(&cache_in(linked.path(), MIB), &object).await);
    std::fs::set_permissions(&own, Permissions::from_mode(0o770)).expect("shared");
    let cache = cache_in(dir.path(), MIB);
    assert!(!has(&cache, &object).await && has_problem(&cache, "another user"));
}

#[tokio::test]
async fn a_stuck_cache_directory_takes_bounded_memory_and_delays_no_hit() {
    let dir = tempfile::tempdir().expect("a directory");
    let (cache, object) = (cache_in(dir.path(), 64 * MIB), object(1, 4 * MIB));
    store(&cache, &object).await;
    let directory = CacheDirectory::open(dir.path()).expect("opened");
    let _lock = directory.lock().expect("locked");
    (0..20).for_each(|_| cache.fill(object.0, 0, &object.1, None));
    assert!(cache.stats().queued_bytes <= 64 * MIB && cache.stats().skipped_bytes > 0);
    assert!(has(&cache, &object).await);
}

#[test]
fn objects_with_the_same_numbers_in_two_clusters_have_different_cache_keys() {
    use ebb_dataplane_protocol::*;
    use ebb_metaplane_protocol::attr::{Attr, FileKind};
    let attr = Attr { size: 9, nlink: 1, ..Attr::blank(InodeId(7), FileKind::File) };
    let key = |cluster, etag: &str, truncated_to_bytes| {
        let object =
            BackingObject { key: "f".into(), etag: etag.into(), length: 9, truncated_to_bytes };
        let grant = FileAccessGrant {
            cluster: ClusterId(cluster),
            inode: attr.inode,
            mode: AccessGrantMode::Read,
            write_generation: Generation(0),
            session: SessionId(1),
            layout: FileLayout { backing_object: Some(object), ..FileLayout::default() },
            min_map_version: MapVersion(1),
            write_offset_limit: 0,
            volume: ebb_dataplane_protocol::VolumeId::NONE,
        };
        CacheKey::of(&attr, &grant)
    };
    assert_eq!(BTreeSet::from([key(1, "a", 9), key(2, "a", 9), key(1, "b", 9), None]).len(), 4);
    assert_eq!(key(1, "a", 8), None, "a truncated object has no key");
}

async fn make_whole(cache: &Arc<LocalCache>, object: &(CacheKey, Vec<u8>)) -> Option<WholeFile> {
    store(cache, object).await;
    cache.verify_and_mark(object.0).await.expect("no error");
    cache.whole_file(object.0).await
}

fn sums_path_of(dir: &Path, key: CacheKey) -> PathBuf {
    user_directory(dir).join(sums_file_name(key.hash))
}

fn flip_bit(path: &Path, offset: u64) {
    let (file, mut byte) = (File::options().read(true).write(true).open(path).expect("there"), [0]);
    file.read_exact_at(&mut byte, offset).expect("read");
    file.write_all_at(&[byte[0] ^ 4], offset).expect("damaged");
}

fn bytes_of(whole: &WholeFile) -> Vec<u8> {
    std::fs::read(format!("/proc/self/fd/{}", whole.as_fd().as_raw_fd())).expect("read")
}

#[tokio::test]
async fn a_flipped_bit_prevents_the_mark_and_makes_its_part_missing() {
    let dir = tempfile::tempdir().expect("a directory");
    let (cache, object) = (cache_in(dir.path(), 16 * MIB), object(1, 2 * MIB + 5));
    let (key, sums) = (object.0, sums_path_of(dir.path(), object.0));
    for (path, offset) in [(path_of(dir.path(), key), MIB + 9), (sums, 32 + 300 * 8)] {
        store(&cache, &object).await;
        flip_bit(&path, offset);
        cache.verify_and_mark(key).await.expect("no error");
        assert!(cache.whole_file(key).await.is_none(), "a damaged file is whole");
        assert!(cache.contains(key, 0..MIB).await && !cache.contains(key, MIB..MIB + 1).await);
    }
    assert!(bytes_of(&make_whole(&cache, &object).await.expect("repaired")) == object.1);
}

#[tokio::test]
async fn a_mark_ends_with_its_boot_with_a_change_and_with_a_damaged_hit() {
    let dir = tempfile::tempdir().expect("a directory");
    let (cache, object) = (cache_in(dir.path(), 16 * MIB), object(1, MIB));
    let (key, path) = (object.0, path_of(dir.path(), object.0));
    make_whole(&cache, &object).await.expect("whole");
    let mut rebooted = CacheDirectory::open(dir.path()).expect("opened");
    assert!(rebooted.open_to_read(key).expect("there").is_whole);
    rebooted.boot_id[0] ^= 1;
    assert!(!rebooted.open_to_read(key).expect("there").is_whole, "a mark of another boot");
    // A kernel may take the ctime from a coarse clock.
    let ctime = || path.metadata().map(|stat| (stat.ctime(), stat.ctime_nsec())).expect("there");
    let before = ctime();
    while ctime() == before {
        File::options().write(true).open(&path).and_then(|f| f.write_at(b"xy", 0)).expect("write");
    }
    assert!(cache.whole_file(key).await.is_none(), "a changed file is whole");
    make_whole(&cache, &object).await.expect("whole");
    flip_bit(&sums_path_of(dir.path(), key), 32);
    assert!(!has(&cache, &object).await);
    assert!(cache.whole_file(key).await.is_none(), "a file with known damage is whole");
}

#[tokio::test]
async fn a_whole_file_in_use_is_not_evicted_and_keeps_its_bytes_after_a_clear() {
    let dir = tempfile::tempdir().expect("a directory");
    let (cache, objects) = (cache_in(dir.path(), 5 * MIB / 2), [0, 1, 2].map(|n| object(n, MIB)));
    let held = make_whole(&cache, &objects[0]).await.expect("whole");
    make_whole(&cache, &objects[1]).await.expect("whole");
    for (object, hours) in objects.iter().zip([2, 1]) {
        let file = File::open(sums_path_of(dir.path(), object.0)).expect("stored");
        file.set_modified(SystemTime::now() - Duration::from_secs(hours * 3_600)).expect("aged");
    }
    store(&cache, &objects[2]).await;
    let kept = objects.each_ref().map(|(key, _)| path_of(dir.path(), *key).exists());
    assert_eq!(kept, [true, false, true]);
    std::fs::remove_file(path_of(dir.path(), objects[2].0)).expect("its checksums are left");
    clear_local_cache(dir.path()).expect("cleared");
    assert_eq!(std::fs::read_dir(user_directory(dir.path())).expect("a listing").count(), 1);
    assert!(bytes_of(&held) == objects[0].1, "a reader has lost its bytes");
}

#[tokio::test]
async fn the_directory_of_the_first_release_is_removed_by_a_clear_and_if_unused_by_a_scan() {
    for (is_cleared, is_used) in [(true, true), (false, true), (false, false)] {
        let dir = tempfile::tempdir().expect("a directory");
        let old = directory::old_user_directory(dir.path());
        std::fs::create_dir(&old).expect("made");
        for (hash, minutes) in [(7, 60), (8, if is_used { 9 } else { 12 })] {
            let path = old.join(file_name(hash));
            std::fs::write(&path, object(1, MIB).1).expect("a file");
            let used_at = SystemTime::now() - Duration::from_secs(minutes * 60);
            File::open(path).and_then(|file| file.set_modified(used_at)).expect("aged");
        }
        match is_cleared {
            true => assert!(clear_local_cache(dir.path()).expect("cleared") > 0),
            false => store(&cache_in(dir.path(), MIB), &object(1, 100)).await,
        }
        assert_eq!(old.join(file_name(7)).exists(), is_used && !is_cleared);
    }
}

#[tokio::test]
async fn a_miss_waits_for_a_slow_holder_while_the_file_gets_blocks() {
    let dir = tempfile::tempdir().expect("a directory");
    let [holder, waiter] = [(); 2].map(|()| cache_in(dir.path(), 16 * MIB));
    let (key, bytes) = object(1, 4 * MIB);
    let last = 3 * MIB..4 * MIB;
    let _claim = holder.claim_range(key, last.clone(), last.clone()).await;
    let directory = holder.open_directory().expect("opened");
    let store = |offset: usize, length: usize| {
        let (locked, blocks) = (directory.lock().expect("locked"), &bytes[offset..offset + length]);
        locked.store(key, offset as u64, blocks, 16 * MIB).expect("stored");
    };
    // The passing of time is the workload. One task polls both, so a stall stops the waiter too.
    let store_slowly = async {
        for block in 0..150 {
            store(block * 4_096, 4_096);
            tokio::time::sleep(claim::CLAIM_WAIT / 100).await;
        }
        store(last.start as usize, MIB as usize);
    };
    let wait = waiter.claim_range(key, last.clone(), last.clone());
    let ((), outcome) = futures::future::join(store_slowly, wait).await;
    assert!(matches!(outcome, ClaimOutcome::Done), "the range is fetched twice");
}

#[test]
fn a_warm_of_several_files_must_fit_into_the_space_that_a_scan_leaves() {
    let fits = |sizes: &[u64]| check_room_for_warm(sizes.iter().copied(), 100 * MIB).is_ok();
    assert!(fits(&[99 * MIB]) && fits(&[44 * MIB, 45 * MIB, 0]));
    assert!(!fits(&[100 * MIB]) && !fits(&[45 * MIB, 46 * MIB]) && !fits(&[1; 30_000]));
}

#[test]
fn a_client_for_which_others_wait_claims_no_more_than_its_queue_holds() {
    let dir = tempfile::tempdir().expect("a directory");
    let (cache, key) = (cache_in(dir.path(), 16 * MIB), CacheKey { hash: 7, size: 200 * MIB });
    let [own, other] = [(); 2].map(|()| CacheDirectory::open(dir.path()).expect("opened"));
    let claim_all = || Vec::from_iter(key.parts().map_while(|p| cache.try_claim(&own, key, p)));
    let waiting = other.announce_wait(key, &(0..MIB));
    assert_eq!(claim_all().len(), claim::CLAIMS_WITH_WAITERS_MAX);
    drop(waiting);
    assert_eq!(claim_all().len(), 200, "a single reader waits for no disk");
}
