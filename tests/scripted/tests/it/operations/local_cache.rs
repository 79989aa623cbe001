//! The local cache saves reads from the data nodes, and never returns old bytes (R247, R248). Its
//! directory is a real one. `client/local_cache.rs` has clients that are cut off or revoked.

use super::client::{Client, errno};
use super::rig::{MIB, MINUTE, Rig, plan, random_bytes, run, wait_for};
use crate::common::{SECOND, cache_dir, with_local_cache};
use bytes::Bytes;
use ebb_client::{
    Advice, Cluster, FileHandle, FileSystem, InodeId, LocalCacheStats, LockMode, RangeLockRequest,
    SetAttr,
};
use ebb_metaplane_protocol::op::RENAME_KEEP_WRITTEN;
use ebb_metaplane_protocol::xattr::DURABILITY_XATTR;
use ebb_sim::os::rng;
use rand::RngExt;
use tempfile::TempDir;
use tokio::time::sleep;

/// Too large for the cache of small files, and too small for readahead.
const SIZE: usize = 100_000;

pub(super) async fn connect(rig: &Rig, dir: &TempDir) -> Client {
    let (cluster, config) = (rig.cluster(), with_local_cache(dir));
    let session = Cluster::connect(cluster.meta_addresses(), cluster.key(), "cached", config);
    Client { fs: FileSystem::new(&Box::pin(session).await.expect("a session")) }
}

pub(super) fn stats(client: &Client) -> LocalCacheStats {
    client.fs.cluster().local_cache_stats().expect("a cache")
}

async fn wait_for_fills(client: &Client) {
    wait_for("the fills", MINUTE, async || stats(client).queued_bytes == 0).await;
}

/// Starts a cluster with the object `f`. Returns a client that has the file open and cached.
async fn start_with_cached_file(rig: &Rig, dir: &TempDir) -> (Client, FileHandle, Bytes) {
    let bytes = random_bytes(SIZE);
    // A write grant replaces an etag that is an MD5. With this etag, the grant recalls nothing.
    rig.put_in_parts("f", &bytes);
    rig.start(plan()).await;
    let reader = connect(rig, dir).await;
    let file = reader.open("f").await;
    expect_hit(&reader, file, &bytes).await;
    (reader, file, bytes)
}

/// Reads a file until the cache answers under a lease. Each read must return `bytes`.
async fn expect_hit(client: &Client, file: FileHandle, bytes: &[u8]) {
    wait_for("a hit", MINUTE, async || {
        let (hits, queries) = (stats(client).hits, client.fs.stats().leader_queries);
        assert!(client.read_at(file, 0, SIZE).await == bytes, "wrong bytes");
        stats(client).hits > hits && client.fs.stats().leader_queries == queries
    })
    .await;
}

async fn truncate(client: &Client, size: usize) {
    let set = SetAttr { size: Some(size as u64), ..SetAttr::default() };
    Box::pin(client.fs.setattr(client.stat("f").await.inode, set)).await.expect("a truncate");
}

#[test]
fn locally_cached_files_need_no_data_node_and_wake_none() {
    run(async |rig| {
        let (dir, large) = (cache_dir(), random_bytes(20 * MIB + 5));
        let small = Vec::from_iter((1..20).map(|n| (format!("d/{n}"), random_bytes(n * 1_000))));
        rig.put_in_parts("large", &large);
        small.iter().for_each(|(path, bytes)| rig.put(path, bytes.clone()));
        rig.start(plan()).await;
        // The node has half of the small files, so both kinds of replies fill the cache.
        let uncached = rig.library().await;
        uncached.attrs_in("d").await;
        for (path, bytes) in &small[..10] {
            uncached.expect(path, bytes).await;
        }
        let read_all = async || {
            let client = connect(rig, &dir).await;
            client.expect("large", &large).await;
            let paths = Vec::from_iter(small.iter().map(|(path, _)| path.as_bytes()));
            let all = Box::pin(client.fs.read_files(&paths)).await;
            assert!(all.iter().flatten().eq(small.iter().map(|(_, bytes)| bytes)));
            wait_for_fills(&client).await;
            client
        };
        read_all().await.disconnect().await;
        assert_eq!(read_all().await.fs.stats().node_reads.count, 0);
        rig.scale(0).await;
        let client = read_all().await;
        let file = client.open("large").await;
        client.fs.advise(file, 0..u64::MAX, Advice::WillNeed).expect("advice");
        // The client becomes idle, and so has no lease.
        sleep(MINUTE).await;
        assert_eq!(client.read_at(file, MIB, 10).await, large[MIB..MIB + 10]);
        assert_eq!((client.fs.stats().node_reads.count, stats(&client).misses), (0, 0));
        assert!(rig.status().await.map.pgs.iter().all(|pg| pg.primary().is_none()));
    });
}

#[test]
fn a_small_miss_brings_its_piece_into_the_local_cache() {
    run(async |rig| {
        let (dir, bytes) = (cache_dir(), random_bytes(MIB));
        rig.put("f", bytes.clone());
        rig.start(plan()).await;
        let client = connect(rig, &dir).await;
        let file = client.open("f").await;
        for offset in [300_000, 500_000, 262_144] {
            assert_eq!(client.read_at(file, offset, 10).await, bytes[offset..offset + 10]);
            wait_for_fills(&client).await;
        }
        assert_eq!((stats(&client).hits, client.fs.stats().node_reads.bytes), (2, 260 << 10));
    });
}

#[test]
fn dirty_bytes_stay_out_of_the_local_cache() {
    run(async |rig| {
        let dir = cache_dir();
        let (reader, file, _) = start_with_cached_file(rig, &dir).await;
        ebb_client::clear_local_cache(dir.path()).expect("cleared");
        // The reader closes the removed file at its next maintenance.
        sleep(SECOND).await;
        let (writer, before) = (rig.mount().await, stats(&reader));
        let written = writer.open_to_write("f").await;
        writer.write_at(written, 0, b"new").await;
        writer.fs.sync_data(written).await.expect("acknowledged");
        assert!(!reader.stat("f").await.is_dirty, "the reader must not know of the writer");
        assert!(reader.read_at(file, 0, SIZE).await.starts_with(b"new"));
        wait_for_fills(&reader).await;
        assert_eq!(stats(&reader).stored_bytes, before.stored_bytes);
    });
}

/// The reader keeps the file open. The writer opens it anew, and uses the same cache directory.
#[test]
fn the_local_cache_hides_no_close_and_no_truncate() {
    run(async |rig| {
        let dir = cache_dir();
        let (reader, file, bytes) = start_with_cached_file(rig, &dir).await;
        let (writer, mut bytes) = (connect(rig, &dir).await, bytes.to_vec());
        for round in 0..12 {
            let at = rng().random_range(0..SIZE);
            if round % 3 == 2 {
                truncate(&writer, at).await;
                truncate(&writer, SIZE).await;
                bytes[at..].fill(0);
                reader.expect("f", &bytes).await;
            }
            let (written, new) = (writer.open_to_write("f").await, random_bytes(SIZE - at));
            writer.write_at(written, at, &new).await;
            writer.close(written).await;
            bytes[at..].copy_from_slice(&new);
            if round % 2 == 1 {
                rig.flush().await;
            }
            assert!(reader.read_at(file, 0, SIZE).await == bytes, "old bytes in round {round}");
            writer.expect("f", &bytes).await;
            rig.flush().await;
            expect_hit(&reader, file, &bytes).await;
        }
    });
}

#[test]
fn the_flush_of_a_dead_writers_bytes_ends_the_use_of_the_cached_ones() {
    run(async |rig| {
        let dir = cache_dir();
        let (reader, _, bytes) = start_with_cached_file(rig, &dir).await;
        let writer = rig.mount().await;
        let written = writer.open_to_write("f").await;
        writer.write_at(written, 0, b"new").await;
        writer.fs.sync_data(written).await.expect("acknowledged");
        writer.fs.cluster().close().await.expect("the session ends without a commit");
        rig.flush().await;
        // An open may use a cached grant for this long.
        sleep(SECOND).await;
        expect_hit(&reader, reader.open("f").await, &[b"new", &bytes[3..]].concat()).await;
    });
}

#[test]
fn a_replaced_object_is_stale_in_spite_of_the_local_cache() {
    run(async |rig| {
        let (dir, new) = (cache_dir(), random_bytes(SIZE));
        let (reader, file, _) = start_with_cached_file(rig, &dir).await;
        rig.put("f", new.clone());
        let other = rig.mount().await;
        wait_for("the new object", MINUTE, async || {
            other.try_read("f").await.is_ok_and(|read| read == new)
        })
        .await;
        assert_eq!(errno(reader.fs.read(file, 0, 10).await), libc::ESTALE);
        expect_hit(&reader, reader.open("f").await, &new).await;
    });
}

#[test]
fn a_client_that_has_written_a_file_does_not_use_the_local_cache() {
    run(async |rig| {
        let dir = cache_dir();
        let (writer, read, _) = start_with_cached_file(rig, &dir).await;
        let written = writer.open_to_write("f").await;
        writer.write_at(written, 0, b"new").await;
        writer.fs.sync_data(written).await.expect("acknowledged");
        assert_eq!(writer.read_at(read, 0, 3).await, "new");
    });
}

/// Sets the lock on the ten bytes from `first_byte` on, and waits if necessary.
async fn lock(client: &Client, file: FileHandle, first_byte: u64, mode: LockMode) {
    let lock = RangeLockRequest { owner: 1, first_byte, last_byte: first_byte + 9, mode, pid: 1 };
    Box::pin(client.fs.lock(file, lock, true)).await.expect("a lock");
}

#[test]
fn a_lock_on_a_clean_file_keeps_the_local_cache() {
    run(async |rig| {
        let dir = cache_dir();
        let (reader, file, bytes) = start_with_cached_file(rig, &dir).await;
        let requests =
            || (reader.fs.stats().node_reads.count, reader.fs.stats().leader_queries.count);
        for mode in [LockMode::Shared, LockMode::Exclusive, LockMode::Shared, LockMode::Unlock] {
            let (node_reads, queries) = requests();
            lock(&reader, file, 0, mode).await;
            for _ in 0..10 {
                assert!(reader.read_at(file, 0, SIZE).await == bytes, "wrong bytes");
            }
            let checks = u64::from(mode != LockMode::Unlock);
            assert_eq!(requests(), (node_reads, queries + checks), "{mode:?}");
        }
    });
}

/// The reader has a lock on another range all the time, and waits for the writer's range. A writer
/// that dies never commits, so the reader's lease still shows a clean file.
#[test]
fn the_local_cache_hides_no_unsynced_write_under_the_previous_lock() {
    for writer_dies in [false, true] {
        run(async move |rig| {
            let dir = cache_dir();
            let (reader, file, bytes) = start_with_cached_file(rig, &dir).await;
            lock(&reader, file, 100, LockMode::Shared).await;
            let writer = rig.mount().await;
            let written = writer.open_to_write("f").await;
            lock(&writer, written, 0, LockMode::Exclusive).await;
            let write = async {
                // The reader's request waits at the leader by then.
                sleep(SECOND / 10).await;
                writer.write_at(written, 0, b"new").await;
                if writer_dies {
                    writer.fs.sync_data(written).await.expect("acknowledged");
                    writer.fs.cluster().close().await.expect("the session ends without a commit");
                } else {
                    lock(&writer, written, 0, LockMode::Unlock).await;
                }
            };
            tokio::join!(lock(&reader, file, 0, LockMode::Shared), write);
            assert_eq!(reader.read_at(file, 0, 3).await, "new");
            // The flush makes the file clean with other content, while the reader has its locks.
            rig.flush().await;
            expect_hit(&reader, file, &[b"new", &bytes[3..]].concat()).await;
        });
    }
}

/// Such a file is never flushed, so its attributes never say that it is dirty.
#[test]
fn the_local_cache_hides_no_write_to_an_unlinked_file() {
    run(async |rig| {
        let dir = cache_dir();
        let (reader, file, _) = start_with_cached_file(rig, &dir).await;
        let writer = rig.mount().await;
        let written = writer.open_to_write("f").await;
        writer.unlink("f").await;
        writer.write_at(written, 0, b"new").await;
        writer.fsync(written).await;
        assert_eq!(reader.read_at(file, 0, 3).await, "new");
    });
}

/// Asks the leader, because a write grant recalls no lease.
async fn is_dirty(client: &Client, file: FileHandle) -> bool {
    let inode = client.fs.inode_of(file).expect("open");
    Box::pin(client.fs.attr_from_leader(inode)).await.expect("attributes").is_dirty
}

#[test]
fn an_idle_writer_has_local_hits_and_its_file_stays_clean() {
    run(async |rig| {
        let dir = cache_dir();
        let (_, _, bytes) = start_with_cached_file(rig, &dir).await;
        rig.scale(0).await;
        let writer = connect(rig, &dir).await;
        for ends_with_session in [false, true] {
            let file = writer.open_to_write("f").await;
            lock(&writer, file, 0, LockMode::Exclusive).await;
            expect_hit(&writer, file, &bytes).await;
            match ends_with_session {
                true => writer.fs.cluster().close().await.expect("the session's end"),
                false => writer.close(file).await,
            }
        }
        assert_eq!(writer.fs.stats().node_reads.count, 0);
        assert!(!rig.library().await.stat("f").await.is_dirty);
        assert!(rig.status().await.map.pgs.iter().all(|pg| pg.primary().is_none()));
    });
}

#[test]
fn a_restore_sees_an_idle_writer_of_a_clean_file() {
    run(async |rig| {
        let dir = cache_dir();
        let (writer, _, _) = start_with_cached_file(rig, &dir).await;
        let (file, restorer) = (writer.open_to_write("f").await, rig.library().await);
        assert!(!is_dirty(&writer, file).await);
        restorer.write("restored", "old").await;
        let (root, flags) = (InodeId::ROOT, RENAME_KEEP_WRITTEN);
        let replaced = Box::pin(restorer.fs.rename(root, b"restored", root, b"f", flags)).await;
        assert_eq!(errno(replaced), libc::EBUSY);
    });
}

/// Changes a file in one of [`WAYS_TO_CHANGE`], and `bytes` likewise.
async fn change(client: &Client, file: FileHandle, way: &str, bytes: &mut Vec<u8>) {
    match way {
        "write" => {
            client.write_at(file, 0, b"new").await;
            bytes[..3].copy_from_slice(b"new");
        }
        "append" => {
            Box::pin(client.fs.append_returning_offset(file, b"more")).await.expect("an append");
            bytes.extend(b"more");
        }
        "truncate" => {
            let set = SetAttr { size: Some(SIZE as u64 / 2), ..SetAttr::default() };
            let inode = client.fs.inode_of(file).expect("open");
            Box::pin(client.fs.setattr(inode, set)).await.expect("a truncate");
            bytes.truncate(SIZE / 2);
        }
        _ => {
            Box::pin(client.fs.grow_file_to(file, 2 * SIZE as u64)).await.expect("a fallocate");
            bytes.resize(2 * SIZE, 0);
        }
    }
}

const WAYS_TO_CHANGE: [&str; 4] = ["write", "append", "truncate", "fallocate"];

/// Both clients have the file open for writing, and share a cache.
#[test]
fn the_first_change_of_an_idle_writer_reaches_itself_the_next_lock_and_the_bucket() {
    for (way, has_md5_etag) in WAYS_TO_CHANGE.into_iter().flat_map(|w| [(w, false), (w, true)]) {
        run(async move |rig| {
            let (dir, bytes) = (cache_dir(), random_bytes(SIZE));
            match has_md5_etag {
                true => rig.put("f", bytes.clone()),
                false => rig.put_in_parts("f", &bytes),
            }
            rig.start(plan()).await;
            let (first, second) = (connect(rig, &dir).await, connect(rig, &dir).await);
            let (written, read) = (first.open_to_write("f").await, second.open_to_write("f").await);
            lock(&first, written, 0, LockMode::Exclusive).await;
            expect_hit(&first, written, &bytes).await;
            expect_hit(&second, read, &bytes).await;
            let mut bytes = bytes.to_vec();
            change(&first, written, way, &mut bytes).await;
            assert!(first.read_at(written, 0, 2 * SIZE).await == bytes, "its own {way}");
            lock(&first, written, 0, LockMode::Unlock).await;
            lock(&second, read, 0, LockMode::Exclusive).await;
            assert!(second.read_at(read, 0, 2 * SIZE).await == bytes, "another client's {way}");
            rig.flush().await;
            assert!(rig.has("f", &bytes), "{way}");
        });
    }
}

#[test]
fn the_bucket_has_an_idle_writers_first_change_at_a_write_through_close() {
    run(async |rig| {
        let dir = cache_dir();
        rig.start(plan()).await;
        let writer = connect(rig, &dir).await;
        writer.mkdir("out").await;
        writer.set_xattr("out", DURABILITY_XATTR, b"through").await;
        for way in WAYS_TO_CHANGE {
            let (path, mut bytes) = (format!("out/{way}"), random_bytes(SIZE).to_vec());
            writer.write(&path, &bytes).await;
            let file = writer.open_to_write(&path).await;
            assert!(!is_dirty(&writer, file).await);
            change(&writer, file, way, &mut bytes).await;
            writer.close(file).await;
            assert!(rig.has(&path, &bytes), "{way}");
        }
    });
}

#[test]
fn an_idle_writer_of_a_replaced_object_gets_an_error_and_changes_nothing() {
    run(async |rig| {
        let (dir, new) = (cache_dir(), random_bytes(SIZE));
        let (writer, _, _) = start_with_cached_file(rig, &dir).await;
        let (file, other) = (writer.open_to_write("f").await, rig.mount().await);
        rig.put("f", new.clone());
        wait_for("the new object", MINUTE, async || {
            other.try_read("f").await.is_ok_and(|read| read == new)
        })
        .await;
        let written = Box::pin(writer.fs.write(file, 0, b"late")).await;
        assert_eq!(errno(written.and(Box::pin(writer.fs.flush(file)).await)), libc::ESTALE);
        rig.flush().await;
        assert!(rig.has("f", &new));
    });
}
