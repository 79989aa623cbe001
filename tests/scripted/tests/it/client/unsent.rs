//! Calls on new files whose bytes are still in their holder's buffer (PROTOCOL R271). The deaths of
//! a mount's server are in `takeover.rs`.

use super::cluster::{TestCluster, random_bytes};
use super::inline_data::bytes;
use super::queued::{at_once, close, make};
use super::staged::held_dir;
use ebb_client::{FileSystem, InodeId, OpenFlags, OpenResult, SetAttr};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;
use tokio::time::sleep;

pub(super) const WRITE: OpenFlags = OpenFlags { write: true, truncate: false, exclusive: false };
pub(super) const TRUNCATE: OpenFlags = OpenFlags { truncate: true, ..WRITE };
const MIB: usize = 1 << 20;

async fn open(fs: &FileSystem, file: &OpenResult, flags: OpenFlags) -> OpenResult {
    fs.open(file.attr.inode, flags).await.expect("an open")
}

async fn write(fs: &FileSystem, file: &OpenResult, offset: usize, data: &[u8]) {
    fs.write(file.handle, offset as u64, data).await.expect("a write");
}

async fn append(fs: &FileSystem, file: &OpenResult, data: &[u8]) -> usize {
    fs.append_returning_offset(file.handle, data).await.expect("an append") as usize
}

async fn resize(fs: &FileSystem, file: &OpenResult, size: usize) {
    let set = SetAttr { size: Some(size as u64), ..SetAttr::default() };
    assert_eq!(fs.setattr(file.attr.inode, set).await.expect("a truncate").size, size as u64);
}

/// Opens a file by its inode, appends `line`, and closes it.
pub(super) async fn append_line(fs: &FileSystem, inode: InodeId, line: &[u8]) {
    let file = fs.open_to_append(inode).await.expect("an open");
    append(fs, &file, line).await;
    close(fs, &file).await;
}

/// The ways in which programs fill a new file.
#[derive(Clone, Copy, Debug)]
enum Pattern {
    SecondOpen,
    CloseEmptyAndOpen,
    Truncate,
    Allocate,
    Append,
}

async fn fill(fs: &FileSystem, mut file: OpenResult, pattern: Pattern, data: &[u8]) {
    match pattern {
        Pattern::SecondOpen => {
            let second = open(fs, &file, TRUNCATE).await;
            write(fs, &second, 0, data).await;
            close(fs, &second).await;
        }
        Pattern::CloseEmptyAndOpen => {
            close(fs, &file).await;
            file = open(fs, &file, TRUNCATE).await;
            write(fs, &file, 0, data).await;
        }
        Pattern::Truncate => {
            resize(fs, &file, data.len()).await;
            write(fs, &file, 0, data).await;
        }
        Pattern::Allocate => {
            fs.grow_file_to(file.handle, data.len() as u64).await.expect("a fallocate");
            write(fs, &file, 0, data).await;
        }
        Pattern::Append => {
            for part in data.chunks(2_000) {
                append(fs, &file, part).await;
            }
        }
    }
    close(fs, &file).await;
}

#[test]
fn five_new_files_take_at_most_one_change_at_the_leader_however_they_are_filled() {
    ebb_sim::test(|| async {
        use Pattern::*;
        const FILES: usize = 40;
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.queueing_fs("maker").await, cluster.fs("other").await);
        let size_of = |n| if n % 4 == 3 { 50_000 } else { 3_000 };
        for pattern in [SecondOpen, CloseEmptyAndOpen, Truncate, Allocate, Append] {
            let (dir, before) = (held_dir(&fs, &format!("{pattern:?}")).await, fs.stats());
            for n in 0..FILES {
                let file = make(&fs, dir.inode, &n.to_string()).await;
                fill(&fs, file, pattern, &bytes(n, size_of(n))).await;
            }
            fs.sync_all().await.expect("synced");
            let sent = fs.stats().delta_since(&before);
            let requests = sent.leader_changes.count + sent.leader_queries.count;
            println!("{pattern:?}: {requests} requests for {FILES} files");
            assert!(requests as usize <= FILES / 5, "{pattern:?}: {sent:?}");
            for n in 0..FILES {
                let read = other.read_file(format!("{pattern:?}/{n}").as_bytes()).await;
                assert!(read.expect("read") == bytes(n, size_of(n)), "{pattern:?}/{n}");
            }
        }
    });
}

#[test]
fn a_reader_of_an_unsent_file_needs_no_request_and_does_not_send_it() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let fs = cluster.queueing_fs("maker").await;
        let file = make(&fs, held_dir(&fs, "d").await.inode, "f").await;
        let program = async {
            write(&fs, &file, 2, b"abcdef").await;
            resize(&fs, &file, 4).await;
            resize(&fs, &file, 7).await;
            let reader = open(&fs, &file, OpenFlags::default()).await;
            assert_eq!(fs.read(reader.handle, 0, 99).await.expect("a read"), "\0\0ab\0\0\0");
            close(&fs, &reader).await;
            assert_eq!(append(&fs, &file, b"!").await, 7);
            close(&fs, &file).await;
        };
        assert!(at_once(program).await.1, "a call has waited");
        let read = cluster.fs("other").await.read_file(b"d/f").await;
        assert_eq!(read.expect("read"), "\0\0ab\0\0\0!");
    });
}

#[test]
fn a_recall_gives_a_handle_to_the_open_that_is_left() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.queueing_fs("maker").await, cluster.fs("other").await);
        let dir = held_dir(&fs, "d").await.inode;
        let first = make(&fs, dir, "f").await;
        let second = open(&fs, &first, WRITE).await;
        close(&fs, &first).await;
        other.unlink(dir, b"f").await.expect("removed");
        sleep(Duration::from_secs(5)).await;
        write(&fs, &second, 0, b"kept").await;
        fs.fsync(second.handle).await.expect("the file is still open");
        assert_eq!(fs.read(second.handle, 0, 9).await.expect("a read"), "kept");
    });
}

#[test]
fn an_open_after_a_recall_sees_and_cuts_another_clients_bytes() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.queueing_fs("maker").await, cluster.fs("other").await);
        let first = make(&fs, held_dir(&fs, "d").await.inode, "f").await;
        let inode = other.resolve(b"d/f").await.expect("there").inode;
        append_line(&other, inode, b"theirs").await;
        assert_eq!(append(&fs, &first, b"!").await, 6);
        let second = open(&fs, &first, TRUNCATE).await;
        write(&fs, &second, 0, b"my").await;
        close(&fs, &second).await;
        close(&fs, &first).await;
        assert_eq!(other.read_file(b"d/f").await.expect("read"), "my");
    });
}

#[test]
fn one_descriptor_writes_on_after_another_has_closed_with_bytes() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.queueing_fs("maker").await, cluster.fs("other").await);
        for size in [100, 50_000] {
            let first = make(&fs, held_dir(&fs, &format!("d{size}")).await.inode, "f").await;
            let (second, mut all) = (open(&fs, &first, WRITE).await, bytes(0, size));
            write(&fs, &first, 0, &all).await;
            assert!(at_once(close(&fs, &first)).await.1);
            write(&fs, &second, 10, b"over").await;
            assert_eq!(append(&fs, &second, b"more").await, size);
            all[10..14].copy_from_slice(b"over");
            all.extend(b"more");
            assert!(fs.read(second.handle, 0, 1 << 20).await.expect("a read") == all);
            close(&fs, &second).await;
            assert!(other.read_file(format!("d{size}/f").as_bytes()).await.expect("read") == all);
        }
    });
}

#[test]
fn a_recall_during_appends_takes_the_claim() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_behind_proxies(1).await;
        let (fs, other) = (cluster.queueing_fs("maker").await, cluster.fs("other").await);
        let (dir, session) = (held_dir(&fs, "d").await.inode, fs.cluster().session_id());
        let file = make(&fs, dir, "log").await;
        cluster.rules.lose_next_write_of(session);
        assert!(at_once(append(&fs, &file, b"first\n")).await.1);
        // The return doesn't wait for the node, which holds the write back.
        let inode = other.lookup(dir, b"log").await.expect("there").inode;
        let node = async {
            sleep(Duration::from_secs(3)).await;
            cluster.rules.release(session);
        };
        tokio::join!(append_line(&other, inode, b"second\n"), node);
        append(&fs, &file, b"third\n").await;
        close(&fs, &file).await;
        assert_eq!(other.read_file(b"d/log").await.expect("read"), "first\nsecond\nthird\n");
    });
}

/// One rank of a job sets the size of a file, and the others then write their parts.
#[test]
fn another_client_sees_the_size_of_an_open_file_and_keeps_its_last_byte() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.queueing_fs("maker").await, cluster.fs("other").await);
        let file = make(&fs, held_dir(&fs, "d").await.inode, "f").await;
        assert!(at_once(resize(&fs, &file, 8)).await.1);
        assert_eq!(other.resolve(b"d/f").await.expect("there").size, 8);
        let theirs = open(&other, &file, WRITE).await;
        write(&other, &theirs, 4, b"5678").await;
        close(&other, &theirs).await;
        write(&fs, &file, 0, b"1234").await;
        close(&fs, &file).await;
        assert_eq!(other.read_file(b"d/f").await.expect("read"), "12345678");
    });
}

#[test]
fn a_file_grows_past_the_limit_of_the_queue_in_each_way() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.queueing_fs("maker").await, cluster.fs("other").await);
        for (n, size) in (0..8).zip([MIB, MIB + 1].repeat(4)) {
            let file = make(&fs, held_dir(&fs, &format!("d{n}")).await.inode, "f").await;
            let mut all = bytes(n, 100);
            append(&fs, &file, &all).await;
            all.resize(size, 0);
            let grow = async {
                match n / 2 {
                    0 => resize(&fs, &file, size).await,
                    1 => fs.grow_file_to(file.handle, size as u64).await.expect("a fallocate"),
                    2 => _ = append(&fs, &file, &all[100..]).await,
                    _ => write(&fs, &file, size - 1, &[0]).await,
                }
            };
            // Only the leader can refuse a large size, as for a quota. A write is always buffered.
            assert_eq!(at_once(grow).await.1, size == MIB || n / 2 >= 2, "file {n}");
            assert_eq!(at_once(close(&fs, &file)).await.1, size == MIB, "file {n}");
            assert!(other.read_file(format!("d{n}/f").as_bytes()).await.expect("read") == all);
        }
    });
}

/// The other client recalls only the directory to which the file has moved.
#[test]
fn a_file_is_renamed_while_it_is_open_twice() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.queueing_fs("maker").await, cluster.fs("other").await);
        for (n, is_queued) in [true, false].repeat(2).into_iter().enumerate() {
            let to = held_dir(&fs, &format!("to{n}")).await.inode;
            let from = if n < 2 { to } else { held_dir(&fs, &format!("from{n}")).await.inode };
            let first = make(&fs, from, "tmp").await;
            let second = open(&fs, &first, WRITE).await;
            match is_queued {
                true => fs.flush(first.handle).await.expect("a close"),
                false => _ = append(&fs, &first, b"one ").await,
            }
            let (renamed, was_queued) = at_once(fs.rename(from, b"tmp", to, b"f", 0)).await;
            renamed.expect("renamed");
            assert_eq!(was_queued, is_queued);
            if is_queued {
                append(&fs, &first, b"one ").await;
            }
            append_line(&other, other.lookup(to, b"f").await.expect("there").inode, b"two ").await;
            append(&fs, &second, b"three ").await;
            close(&fs, &first).await;
            append(&fs, &second, b"four").await;
            close(&fs, &second).await;
            let read = other.read_file(format!("to{n}/f").as_bytes()).await;
            assert_eq!(read.expect("read"), "one two three four", "case {n}");
        }
    });
}

#[test]
fn a_file_that_is_closed_empty_is_filled_whenever_a_batch_leaves() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.queueing_fs("maker").await, cluster.fs("other").await);
        // Each bit of `syncs` sends the queue at one point.
        for (syncs, size) in (0..8).flat_map(|syncs| [(syncs, 100), (syncs, 50_000)]) {
            let sync_at = async |bit: u32| {
                if syncs & (1 << bit) != 0 {
                    fs.sync_queued_changes().await.expect("synced");
                }
            };
            let top = format!("d{syncs}-{size}");
            let file = make(&fs, held_dir(&fs, &top).await.inode, "f").await;
            sync_at(0).await;
            close(&fs, &file).await;
            sync_at(1).await;
            let chmod = SetAttr { mode: Some(0o600), ..SetAttr::default() };
            fs.setattr(file.attr.inode, chmod).await.expect("a chmod");
            let (again, is_local) = at_once(open(&fs, &file, TRUNCATE)).await;
            assert_eq!(is_local, syncs & 2 == 0, "{top}");
            sync_at(2).await;
            write(&fs, &again, 0, &bytes(0, size)).await;
            close(&fs, &again).await;
            fs.sync_all().await.expect("no change is lost");
            let read = other.read_file(format!("{top}/f").as_bytes()).await;
            assert!(read.expect("read") == bytes(0, size), "{top}");
        }
    });
}

#[test]
fn an_empty_file_reaches_the_bucket_while_its_directory_stays_delegated() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, bucket) = (cluster.queueing_fs("maker").await, cluster.bucket().await);
        let dir = held_dir(&fs, "d").await.inode;
        let late = make(&fs, dir, "late").await;
        fs.sync_queued_changes().await.expect("its create has left");
        close(&fs, &late).await;
        let early = make(&fs, dir, "early").await;
        close(&fs, &early).await;
        close(&fs, &open(&fs, &early, WRITE).await).await;
        for round in 0.. {
            assert!(fs.is_delegated(dir) && round < 600, "round {round}");
            let is_stored = async |key: &str| bucket.head(key).await.is_ok();
            if is_stored("d/early").await && is_stored("d/late").await {
                break;
            }
            close(&fs, &make(&fs, dir, "busy").await).await;
            fs.unlink(dir, b"busy").await.expect("removed");
            sleep(Duration::from_millis(50)).await;
        }
        append_line(&fs, early.attr.inode, b"later").await;
        assert_eq!(cluster.fs("other").await.read_file(b"d/early").await.expect("read"), "later");
    });
}

#[test]
fn a_holder_whose_session_has_ended_finds_another_clients_bytes() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let other = cluster.fs("other").await;
        for (name, appends) in [("append", true), ("read", false)] {
            let fs = cluster.queueing_fs(name).await;
            let dir = held_dir(&fs, name).await.inode;
            let (file, is_queued) = at_once(make(&fs, dir, "f")).await;
            assert!(is_queued);
            fs.sync_queued_changes().await.expect("synced");
            cluster.end_session(fs.cluster().session_id()).await;
            append_line(&other, file.attr.inode, b"theirs").await;
            // The holder learns of the end at its next change.
            close(&fs, &make(&fs, InodeId::ROOT, &format!("{name}.new")).await).await;
            if appends {
                assert_eq!(append(&fs, &file, b"!").await, 6);
            }
            assert!(fs.getattr(file.attr.inode).await.expect("there").size >= 6);
            assert_eq!(fs.read(file.handle, 0, 6).await.expect("a read"), "theirs");
            close(&fs, &file).await;
        }
    });
}

#[test]
fn appends_and_growths_from_before_a_sessions_end_overwrite_no_other_clients_bytes() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let other = cluster.fs("other").await;
        for (name, appends) in [("append", true), ("grow", false)] {
            let fs = cluster.queueing_fs(name).await;
            let file = make(&fs, held_dir(&fs, name).await.inode, "f").await;
            fs.sync_queued_changes().await.expect("synced");
            match appends {
                true => assert_eq!(append(&fs, &file, b"my").await, 0),
                false => resize(&fs, &file, 2).await,
            }
            cluster.end_session(fs.cluster().session_id()).await;
            append_line(&other, file.attr.inode, b"theirs").await;
            assert!(fs.fsync(file.handle).await.is_err(), "{name}: the loss is silent");
            let _ = fs.release(file.handle).await;
            append_line(&other, file.attr.inode, b"!").await;
            let reader = open(&other, &file, OpenFlags::default()).await;
            assert_eq!(other.read(reader.handle, 0, 99).await.expect("a read"), "theirs!");
            close(&other, &reader).await;
        }
    });
}

#[test]
fn a_size_that_the_holder_has_set_at_the_leader_is_not_taken_for_another_clients_bytes() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let fs = cluster.queueing_fs("holder").await;
        let file = make(&fs, held_dir(&fs, "d").await.inode, "f").await;
        for size in [4_096, 0, 2 * MIB] {
            resize(&fs, &file, size).await;
        }
        write(&fs, &file, 0, b"kept").await;
        fs.fsync(file.handle).await.expect("an fsync");
        assert_eq!(fs.read(file.handle, 0, 4).await.expect("a read"), "kept");
    });
}

/// Makes random calls on one new file through several opens, and compares it with a model.
async fn check_random_calls(fs: &FileSystem, other: &FileSystem, seed: u64) {
    let (mut rng, top) = (StdRng::seed_from_u64(seed), format!("d{seed}"));
    let (dir, mut name) = (held_dir(fs, &top).await.inode, "f".to_owned());
    let first = make(fs, dir, &name).await;
    let (mut writers, mut model) = (vec![first.clone()], Vec::new());
    for step in 0..rng.random_range(3..16) {
        let most = [0, 10, 10, 5_000, 40_000, MIB * 2 / 3][rng.random_range(0..6)];
        let (at, len) = (rng.random_range(0..=most), rng.random_range(1..=most.max(1)));
        let data = random_bytes(seed + step, len);
        let index = rng.random_range(0..writers.len().max(1));
        match (rng.random_range(0..24), writers.get(index).cloned()) {
            (0..3, Some(file)) => {
                write(fs, &file, at, &data).await;
                model.resize(model.len().max(at + len), 0);
                model[at..at + len].copy_from_slice(&data);
            }
            (3..5, Some(file)) => {
                assert_eq!(append(fs, &file, &data).await, model.len(), "seed {seed}");
                model.extend(data);
            }
            (5..8, Some(file)) => {
                resize(fs, &file, at).await;
                model.resize(at, 0);
            }
            (8, Some(file)) => {
                fs.grow_file_to(file.handle, (at + len) as u64).await.expect("a fallocate");
                model.resize(model.len().max(at + len), 0);
            }
            (9..12, Some(_)) => close(fs, &writers.swap_remove(index)).await,
            (12, Some(file)) => fs.fsync(file.handle).await.expect("an fsync"),
            (13, _) => sleep(Duration::from_millis([40, 300, 1_300][len % 3])).await,
            (14, _) => _ = other.list(dir).await.expect("a recall"),
            (15, _) => {
                let old = std::mem::replace(&mut name, format!("f{step}"));
                fs.rename(dir, old.as_bytes(), dir, name.as_bytes(), 0).await.expect("renamed");
            }
            (16..19, _) => {
                let reader = open(fs, &first, OpenFlags::default()).await;
                let read = fs.read(reader.handle, 0, u32::MAX.into()).await.expect("a read");
                assert!(read == model, "seed {seed}, step {step}");
                close(fs, &reader).await;
            }
            (19..21, _) => {
                writers.push(open(fs, &first, TRUNCATE).await);
                model.clear();
            }
            (21, _) => writers.push(fs.open_to_append(first.attr.inode).await.expect("an open")),
            _ => writers.push(open(fs, &first, WRITE).await),
        }
        let size = fs.getattr(first.attr.inode).await.expect("attributes").size;
        assert_eq!(size, model.len() as u64, "seed {seed}, step {step}");
    }
    for file in writers {
        close(fs, &file).await;
    }
    let read = other.read_file(format!("{top}/{name}").as_bytes()).await;
    assert!(read.expect("read") == model, "seed {seed}");
}

#[test]
fn random_calls_through_several_opens_leave_the_bytes_of_a_model() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.queueing_fs("maker").await, cluster.fs("other").await);
        for seed in 0..60 {
            check_random_calls(&fs, &other, seed).await;
        }
        fs.sync_all().await.expect("no change is lost");
        assert_eq!(fs.write_and_read_buffer_bytes().0, 0, "the buffer's bytes are counted");
    });
}
