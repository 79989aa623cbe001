//! Inode eviction: which files stay, how the others return, and what quotas count meanwhile
//! (PROTOCOL R199 to R205). `flush_interleavings` and `clients` have it among all other events.

use crate::common::*;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::attr::SetAttr;
use ebb_metaplane_protocol::batch::ALL_DELEGATED_DIRS_WILDCARD;
use ebb_metaplane_protocol::command::{AbsentNames, Command};
use ebb_metaplane_protocol::flush::OutsideChangeToS3Object;
use ebb_metaplane_protocol::{FsError, FsResult, Op, RetryReason, UnixNanos};
use ebb_namespace::{ListingGoal, LookupWithoutS3Result, S3ListingState, StateReader};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

const ROOT: InodeId = InodeId::ROOT;

/// A directory `d` with clean files of these names, whose content is their name.
fn stored(names: &[&str]) -> (World, SessionId, InodeId, Vec<InodeId>) {
    let mut w = World::new();
    let s = w.session();
    let dir = w.mkdir(s, ROOT, "d").expect("made");
    let files = names.iter().map(|name| w.put_file(s, dir, name, name.as_bytes())).collect();
    w.settle_all();
    (w, s, dir, files)
}

fn is_deferred<T>(result: &FsResult<T>, reason: RetryReason) -> bool {
    result.as_ref().err().and_then(FsError::retry_reason) == Some(reason)
}

/// The names and bytes that the only volume uses, and whether that is all.
fn usage(w: &World) -> (u64, u64, bool) {
    let used = &w.read().usage_of_all_volumes().expect("readable")[0];
    (used.dir_entry_count, used.used_bytes, used.is_usage_count_complete)
}

fn chmod(inode: InodeId) -> Op {
    Op::SetAttr { inode, set: SetAttr { mode: Some(0o600), ..SetAttr::default() } }
}

#[test]
fn an_evicted_file_returns_with_a_new_inode_and_changes_no_directory() {
    let (mut w, s, dir, files) = stored(&["a"]);
    let (before, puts) = (w.attr(dir), w.bucket.puts);
    assert_eq!(w.evict_all(), files);
    assert_eq!(w.open(s, files[0], READ).err(), Some(FsError::Stale));
    let head = w.send_head(dir, b"a").expect("only S3 knows");
    assert!(w.import(head));
    assert_ne!(w.lookup(dir, "a").expect("back").inode, files[0]);
    w.settle_all();
    w.check_bucket();
    assert_eq!((w.attr(dir), w.bucket.puts), (before, puts));
}

#[test]
fn a_file_stays_unless_its_object_restores_it() {
    let names = ["plain", "open", "dirty", "linked", "moved", "foreign", "foreign-changed"];
    let (mut w, s, dir, files) = stored(&names);
    w.link(s, files[3], dir, "link").expect("linked");
    w.op(s, symlink(dir, b"symlink".into(), b"plain".into(), 0, 0)).expect("made");
    let job = crate::jobs::begin(&mut w, s, "job", 0).expect("begun");
    w.put_file(s, job.dir, "temporary", b"x");
    w.settle_all();
    w.evict(&files[5..]);
    for name in &names[5..] {
        let mut head = w.send_head(dir, name.as_bytes()).expect("evicted");
        head.entries[0].attrs.has_foreign_metadata = true;
        assert!(w.import(head));
    }
    let [foreign, changed] = [5, 6].map(|i| w.lookup(dir, names[i]).expect("back").inode);
    w.op(s, chmod(changed)).expect("changed");
    w.settle_all();
    w.open(s, files[1], READ).expect("opened");
    w.op(s, chmod(files[2])).expect("changed");
    w.rename(s, (dir, "moved"), (dir, "elsewhere")).expect("renamed");
    let mut gone = w.evict_all();
    gone.sort();
    assert_eq!(gone, [files[0], foreign]);
}

#[test]
fn a_file_below_a_renamed_directory_stays_until_its_object_has_moved() {
    let (mut w, s, _, files) = stored(&["a"]);
    w.rename(s, (ROOT, "d"), (ROOT, "e")).expect("renamed");
    assert_eq!(w.evict_all(), []);
    w.settle_all();
    assert_eq!(w.evict_all(), files);
}

#[test]
fn a_half_evicted_tree_is_listed_again_before_a_rename_an_rmdir_or_a_delegation() {
    let (mut w, s, dir, files) = stored(&["a", "b", "c"]);
    let sub = w.mkdir(s, dir, "sub").expect("made");
    let deep = w.put_file(s, sub, "deep", b"deep");
    w.settle_all();
    w.evict(&[files[1], deep]);
    let rmdir = Op::Rmdir { parent: dir, name: b"sub".into(), caller_uid: None };
    assert!(is_deferred(&w.op(s, rmdir.clone()), RetryReason::NeedsS3Listing));
    let renamed = w.rename(s, (ROOT, "d"), (ROOT, "e"));
    assert!(is_deferred(&renamed, RetryReason::NeedsS3Listing));
    assert!(!w.delegate(s, dir) && !w.delegate(s, sub));
    w.list_all_below(dir);
    assert_eq!(w.op(s, rmdir).err(), Some(FsError::NotEmpty));
    w.rename(s, (ROOT, "d"), (ROOT, "e")).expect("renamed");
    w.settle_all();
    w.check_bucket();
    let keys = Vec::from_iter(w.bucket.objects.keys().map(String::as_str));
    assert_eq!(keys, ["e/", "e/a", "e/b", "e/c", "e/sub/", "e/sub/deep"]);
}

#[test]
fn a_delegated_directory_keeps_its_files_until_it_is_returned() {
    for returned in [None, Some(ALL_DELEGATED_DIRS_WILDCARD)] {
        let (mut w, s, dir, files) = stored(&["a"]);
        assert!(w.delegate(s, dir));
        assert_eq!(w.evict_all(), []);
        w.give_back(s, returned.unwrap_or(dir));
        w.done(Command::EndSessions(vec![s]));
        assert_eq!(w.evict_all(), files);
    }
}

#[test]
fn a_page_that_lacks_a_file_which_was_stored_and_evicted_since_is_refused() {
    let (mut w, s, dir, _) = stored(&["a"]);
    w.evict_all();
    let late = w.send_list(dir, ListingGoal::Complete, 10).expect("incomplete");
    w.put_file(s, dir, "new", b"new");
    w.settle_all();
    w.evict_all();
    assert!(!w.import(late));
    w.list_all_below(dir);
    assert_eq!(w.names(dir), ["a", "new"]);
}

#[test]
fn a_late_page_brings_back_no_file_that_another_tool_has_deleted() {
    let (mut w, _, dir, files) = stored(&["a", "b"]);
    w.evict(&files[..1]);
    let late = w.send_list(dir, ListingGoal::Complete, 10).expect("incomplete");
    let known = w.read().s3_revalidation_info(files[1]).expect("readable").expect("clean");
    w.bucket.objects.remove("d/b");
    w.done(Command::Adopt(vec![(
        known.s3_key,
        OutsideChangeToS3Object {
            inode: files[1],
            object_lineage: known.object_lineage,
            old_etag: Some(known.expected_etag),
            new_object: None,
        },
    )]));
    assert!(w.import(late));
    assert_eq!(w.names(dir), ["a"]);
}

#[test]
fn evictions_of_older_files_refuse_no_page() {
    let (mut w, _, dir, files) = stored(&["a", "b"]);
    w.evict(&files[..1]);
    let page = w.send_list(dir, ListingGoal::Complete, 10).expect("incomplete");
    w.evict(&files[1..]);
    assert!(w.import(page));
    assert_eq!(w.names(dir), ["a", "b"]);
}

#[test]
fn no_operation_takes_an_evicted_name_for_missing() {
    let (mut w, s, dir, _) = stored(&["a", "b"]);
    let absent_long_ago = w.sequence();
    w.put_file(s, dir, "new", b"new");
    w.settle_all();
    let b = w.lookup(dir, "b").expect("there").inode;
    let new = w.lookup(dir, "new").expect("there").inode;
    w.evict(&[b, new]);
    let mkdir = |name: &str| Op::Mkdir { parent: dir, name: name.into(), mode: 0, uid: 0, gid: 0 };
    let (name, new_name) = (b"a".to_vec(), b"b".to_vec());
    let replace =
        Op::Rename { parent: dir, name, new_parent: dir, new_name, flags: 0, caller_uid: None };
    let unlink = Op::Unlink { parent: dir, name: b"b".into(), caller_uid: None };
    for (op, added_name_absent_at) in
        [(mkdir("b"), 0), (replace, 0), (unlink, 0), (mkdir("new"), absent_long_ago)]
    {
        let absent = AbsentNames { added_name_absent_at, ..AbsentNames::default() };
        let result = w.op_once(s, op.clone(), absent);
        assert!(is_deferred(&result, RetryReason::NeedsS3Lookup), "{op:?}: {result:?}");
    }
    assert_eq!(w.op(s, mkdir("b")).err(), Some(FsError::Exists));
    w.op(s, mkdir("free")).expect("S3 lacks the name");
}

#[test]
fn a_removed_name_is_absent_while_its_object_is_still_there() {
    let (mut w, s, dir, _) = stored(&["a", "b"]);
    w.evict_all();
    w.unlink(s, dir, "a").expect("removed");
    assert!(w.bucket.objects.contains_key("d/a"));
    assert_eq!(w.read().lookup_without_s3(dir, b"a"), Ok(LookupWithoutS3Result::Absent));
}

#[test]
fn a_comparison_finds_new_names_only_inside_the_window() {
    let (mut w, _, dir, files) = stored(&["a", "c", "e"]);
    w.evict(&files[1..2]);
    let missing = |key| w.read().first_missing_path_component(key).expect("readable");
    assert_eq!(["d/b", "d/c", "d/d"].map(missing), [None, None, Some((dir, 3))]);
}

#[test]
fn a_reader_inside_an_old_window_gets_the_new_names_of_another_tool() {
    let (mut w, _, dir, files) = stored(&["a", "b"]);
    let [long_ago, just_now] =
        [i64::MIN, i64::MAX].map(|since| ListingGoal::RecentEnd(b"b", UnixNanos(since)));
    assert!(w.send_list(dir, just_now, 10).is_none(), "a complete directory is compared");
    w.evict(&files[..1]);
    w.bucket.foreign_put("d/c", b"c");
    assert!(w.send_list(dir, ListingGoal::NamesAfter(b"b"), 10).is_none(), "the window has b");
    assert!(w.send_list(dir, long_ago, 10).is_none(), "the window is recent enough");
    let page = w.send_list(dir, just_now, 10).expect("the window is old");
    assert!(w.import(page));
    assert_eq!(w.names(dir), ["b", "c"]);
}

#[test]
fn a_quota_stays_full_and_a_volume_counted_when_its_files_are_evicted() {
    let (mut w, s, dir, _) = stored(&["one", "three"]);
    w.volume("d", 8, 100).expect("made");
    w.stamp_all();
    assert_eq!(w.evict_all().len(), 2);
    assert_eq!(usage(&w), (3, 8, true));
    assert_eq!(w.read().uncounted_dirs_in_subtree(ROOT, 9), Ok(vec![]));
    assert_eq!(w.create(s, dir, "more").err(), Some(FsError::QuotaExceeded));
    w.unlink(s, dir, "three").expect("removed");
    assert_eq!(usage(&w), (2, 3, true));
}

#[test]
fn the_bill_counts_evicted_files() {
    let (mut w, ..) = stored(&["one", "three"]);
    w.volume("d", 100, 100).expect("made");
    w.stamp_all();
    assert_eq!(w.evict_all().len(), 2);
    let now = w.read().latest_log_entry_time().expect("readable").0;
    let [before, after] = [now, now + 1_000_000_000].map(|at| {
        let hours = w.read().bill_lines_by_hour(UnixNanos(at)).expect("readable");
        hours.iter().flat_map(|(_, lines)| lines).map(|line| line.used.stored).sum::<u128>()
    });
    assert_eq!(after - before, 8 * 1_000, "8 bytes for 1,000 ms");
}

#[test]
fn a_directory_that_becomes_a_volume_brings_its_evicted_files_along() {
    let (mut w, ..) = stored(&["one", "three"]);
    w.evict_all();
    w.volume("d", 100, 100).expect("made");
    w.stamp_all();
    assert_eq!(usage(&w), (3, 8, true));
}

#[test]
fn a_dump_has_the_directories_of_evicted_files_as_not_listed() {
    let (mut w, s, ..) = stored(&["a"]);
    w.put_file(s, ROOT, "top", b"top");
    w.settle_all();
    w.evict_all();
    let (kv, _) = load(&dump(&w.kv, 10), 10);
    assert_eq!(check(&kv), []);
    let unlisted = StateReader(&kv).uncounted_dirs_in_subtree(ROOT, 9).expect("readable");
    assert_eq!(unlisted.len(), 2, "the root and d");
}

#[test]
fn inodes_are_visited_in_the_order_of_their_creation() {
    let mut w = World::new();
    w.check_every = 10_000;
    let s = w.session();
    let dirs = Vec::from_iter((0..5).map(|i| w.mkdir(s, ROOT, &format!("d{i}")).expect("made")));
    let mut ages = BTreeMap::from_iter(dirs.iter().chain([&ROOT]).map(|dir| (*dir, 0_usize)));
    for i in 0..1_500 {
        ages.insert(w.put_file(s, dirs[i / 150 % 5], &format!("f{i}"), b""), i);
    }
    let (mut cursor, mut seen) = (w.read().inodes_by_age().expect("readable"), Vec::new());
    while !cursor.is_done() {
        seen.extend(w.read().next_inodes_by_age(&mut cursor, 100).expect("readable"));
    }
    for (position, inode) in seen.iter().enumerate() {
        let age = ages.remove(inode).expect("each inode comes once");
        assert!(age.abs_diff(position) <= 256, "file {age} comes as number {position}");
    }
    assert!(ages.is_empty());
}

/// Returns the next names of `dir` after `after`, as the leader's readdir does. Empty: the end.
fn read_names(w: &mut World, dir: InodeId, after: &str, keys: usize) -> Vec<String> {
    loop {
        let (prefix, listing) = w.read().s3_prefix_and_listing_state(dir).expect("readable");
        if listing.begins_before_names_after(&prefix, after.as_bytes()) {
            let mut names = w.names(dir);
            names.retain(|name| name.as_str() > after && listing.covers(&format!("d/{name}")));
            names.truncate(keys);
            let is_open = matches!(listing, S3ListingState::Listing { continuation: Some(_), .. });
            if !names.is_empty() || !is_open {
                return names;
            }
        }
        let page = w.send_list(dir, ListingGoal::NamesAfter(after.as_bytes()), keys);
        assert!(w.import(page.expect("the reader needs a page")));
    }
}

/// A volume with one large directory that was never listed.
fn large_directory(rng: &mut StdRng) -> (World, InodeId) {
    let mut w = World::format(true);
    w.bucket.foreign_put("d/", b"");
    for i in 0..60 {
        w.bucket.foreign_put(&format!("d/{i:02}"), &vec![1; rng.random_range(0..9)]);
    }
    let mut entry = w.send_head(ROOT, b"d").expect("unlisted");
    let mut attrs = attrs_of(&w.bucket.objects["d/"]);
    attrs.kind = ebb_metaplane_protocol::FileKind::Directory;
    let found =
        ebb_metaplane_protocol::flush::DirEntryFromS3 { name: b"d".into(), s3_object: None, attrs };
    entry.entries.push(found);
    assert!(w.import(entry));
    w.volume("d", u64::MAX, u64::MAX).expect("made");
    w.stamp_all();
    let dir = w.lookup(ROOT, "d").expect("there").inode;
    (w, dir)
}

/// What the volume of `large_directory` must use. The marker stands for the directory's own name.
fn usage_in_bucket(w: &World) -> (u64, u64, bool) {
    let bytes = w.bucket.objects.values().map(|o| o.body.len() as u64).sum();
    (w.bucket.objects.len() as u64, bytes, true)
}

/// Looks up a random name, and evicts random files.
fn disturb(w: &mut World, dir: InodeId, rng: &mut StdRng) {
    if let Some(head) = w.send_head(dir, format!("{:02}", rng.random_range(0..60)).as_bytes()) {
        assert!(w.import(head));
    }
    let mut files = Vec::from_iter(w.tree().into_iter().map(|(inode, _)| inode));
    files.retain(|_| rng.random_bool(0.4));
    w.evict(&files);
    w.check_evicted();
}

#[test]
fn readers_at_any_position_get_each_name_once_and_the_volume_counts_each_once() {
    for seed in seeds_by_form(20, 300) {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut w, dir) = large_directory(&mut rng);
        let all = Vec::from_iter((0..60).map(|i| format!("{i:02}")));
        let mut readers = [0, 0, 30].map(|start| all[..start].to_vec());
        while readers.iter().any(|names| names.len() < all.len()) {
            let (names, keys) = (&mut readers[rng.random_range(0..3)], rng.random_range(1..8));
            let after = names.last().cloned().unwrap_or_default();
            names.extend(read_names(&mut w, dir, &after, keys));
            assert!(all.starts_with(names), "{names:?}");
            if rng.random_bool(0.2)
                && let Some(page) = w.send_list(dir, ListingGoal::Counted, keys)
            {
                assert!(w.import(page));
            }
            disturb(&mut w, dir, &mut rng);
            let (used, right) = (usage(&w), usage_in_bucket(&w));
            assert!(if used.2 { used == right } else { used.1 <= right.1 }, "{used:?} {right:?}");
        }
        assert_eq!(usage(&w), usage_in_bucket(&w));
    }
}

#[test]
fn one_walk_corrects_the_usage_after_another_tool_has_changed_evicted_files() {
    for seed in seeds_by_form(20, 300) {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut w, dir) = large_directory(&mut rng);
        w.list_all_below(dir);
        w.evict_all();
        for _ in 0..20 {
            let key = format!("d/{:02}", rng.random_range(0..70));
            match rng.random() {
                true => drop(w.bucket.objects.remove(&key)),
                false => drop(w.bucket.foreign_put(&key, &vec![2; rng.random_range(0..99)])),
            }
        }
        w.evicted.clear();
        let mut seen = vec![String::new()];
        while let names @ [_, ..] = &read_names(&mut w, dir, &seen[seen.len() - 1], 5)[..] {
            seen.extend_from_slice(names);
            // Only files that the reader has passed go, so that it reads the listing in one pass.
            let passed = w.tree().into_iter().filter(|(_, key)| key[2..] <= *names[0]);
            w.evict(&Vec::from_iter(passed.map(|(inode, _)| inode)));
        }
        assert!(seen.iter().map(|name| format!("d/{name}")).eq(w.bucket.objects.keys().cloned()));
        assert_eq!(usage(&w), usage_in_bucket(&w));
    }
}
