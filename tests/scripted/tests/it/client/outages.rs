//! Nodes that stop and restart: callers wait, and no acknowledged write is lost. If no server
//! replies, every call ends before its timeout, no matter how many others wait.

use super::cluster::{TestCluster, queueing, random_bytes, until};
use super::full_queue::Holder;
use super::relay::Cut;
use ebb_bucket::{Metadata, WritePrecondition};
use ebb_client::{
    Attr, ClientConfig, ClientError, FileOwner, FileSystem, InodeId, OpenFlags, OpenResult,
};
use ebb_dataplane_protocol::ChunkIndex;
use ebb_metaplane_protocol::lease::CACHE_LEASE_DURATION;
use ebb_metaplane_protocol::{AdminCall, FsError};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const OWNER: FileOwner = FileOwner { uid: 0, gid: 0 };
const WRITE: OpenFlags = OpenFlags { write: true, truncate: false, exclusive: false };

#[test]
fn writers_wait_for_a_node_that_restarts() {
    ebb_sim::test(|| async {
        let mut cluster = TestCluster::start(2).await;
        let fs = cluster.fs("writer").await;
        let done = Arc::new(AtomicBool::new(false));
        let writer = tokio::spawn({
            let (fs, done) = (fs.clone(), Arc::clone(&done));
            async move {
                let mut files = 0u64;
                // There is always a file in flight, and each is durable before the next one.
                while !done.load(Ordering::Acquire) || files < 4 {
                    let name = format!("f{files}");
                    let file = fs
                        .create(InodeId::ROOT, name.as_bytes(), 0o644, OWNER, WRITE)
                        .await
                        .expect("a create");
                    let data = random_bytes(files, 3_000_000 + files as usize * 7);
                    for (i, piece) in data.chunks(100_000).enumerate() {
                        fs.write(file.handle, i as u64 * 100_000, piece).await.expect("a write");
                    }
                    fs.fsync(file.handle).await.expect("an fsync");
                    fs.release(file.handle).await.expect("a release");
                    files += 1;
                }
                files
            }
        });
        for node in [0, 1, 0] {
            cluster.restart_node(node, Duration::from_millis(200)).await;
            // The node serves again when it has a lease. The writer notices that by itself.
            let before = fs.statfs().await.expect("statfs").used_inode_count;
            until("files are written after the restart", || async {
                (fs.statfs().await.ok()?.used_inode_count >= before + 2).then_some(())
            })
            .await;
        }
        done.store(true, Ordering::Release);
        let files = writer.await.expect("no error in the writer");
        let reader = cluster.fs("reader").await;
        for n in 0..files {
            let bytes = reader.read_file(format!("f{n}").as_bytes()).await.expect("a read");
            assert!(bytes == random_bytes(n, 3_000_000 + n as usize * 7), "file {n} of {files}");
        }
    });
}

#[test]
fn an_object_replaced_under_uncached_bytes_ends_the_handle_and_shows_at_once() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let fs = cluster.fs("client").await;
        let file = fs.create(InodeId::ROOT, b"f", 0o644, OWNER, WRITE).await.expect("a create");
        let inode = file.attr.inode;
        fs.write(file.handle, 0, b"ours").await.expect("a write");
        fs.release(file.handle).await.expect("a release");
        let admin = cluster.connect("admin").await;
        let flush = AdminCall::Flush { inode, wait: true };
        admin.send_admin_call(flush, Duration::from_secs(60)).await.expect("a flush");
        // A group leaves its node only when that has heard of the flush. Then the data is clean.
        let map = admin.refresh_map().await.expect("the map");
        let (pg, entry) = map.pg_of(inode, ChunkIndex(0)).expect("a group");
        let holder = entry.primary();
        cluster.move_group(pg, None).await;
        cluster.move_group(pg, holder).await;
        let evict = AdminCall::Evict { inode };
        admin.send_admin_call(evict, Duration::from_secs(60)).await.expect("an eviction");
        // The metadata server has just compared the file with its object, so it doesn't do that
        // now.
        let before = fs.open(inode, OpenFlags::default()).await.expect("an open");
        let bucket = cluster.bucket().await;
        let theirs = b"theirs, and longer".to_vec();
        bucket.put("f", theirs, &Metadata::new(), &WritePrecondition::None).await.expect("a put");
        let late = fs.read(before.handle, 0, 4).await;
        assert!(matches!(late, Err(ClientError::Stale)), "{late:?}");
        assert_eq!(
            fs.read_file(b"f").await.expect("the new object"),
            b"theirs, and longer".to_vec()
        );
        admin.close().await.expect("the session ends");
    });
}

/// R53 (docs/change/PROTOCOL.md): a name that another client has created is seen at once,
/// also in a directory to which only this client had added names.
#[test]
fn a_name_that_another_client_adds_to_my_directory_is_seen_at_once() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(0).await;
        let (mine, other) = (cluster.fs("mine").await, cluster.fs("other").await);
        let absent = |found: Result<_, ClientError>| match found {
            Ok(_) => false,
            Err(ClientError::Fs(FsError::NotFound)) => true,
            Err(e) => panic!("a look-up: {e}"),
        };
        for round in 0..20u32 {
            let name = format!("d{round}");
            let dir = mine.mkdir(InodeId::ROOT, name.as_bytes(), 0o755, OWNER).await;
            let dir = dir.expect("a directory").inode;
            mine.create(dir, b"a", 0o644, OWNER, WRITE).await.expect("a create");
            mine.lookup(dir, b"a").await.expect("my own name");
            assert!(absent(mine.lookup(dir, b"b").await));
            let adding = {
                let other = other.clone();
                tokio::spawn(async move {
                    match round % 4 {
                        0 => other.mkdir(dir, b"b", 0o755, OWNER).await.map(drop),
                        1 => other.symlink(dir, b"b", b"a", OWNER).await.map(drop),
                        2 => other.rename(dir, b"a", dir, b"b", 0).await,
                        _ => other.create(dir, b"b", 0o644, OWNER, WRITE).await.map(drop),
                    }
                })
            };
            // This client continues to look up and create names meanwhile.
            let mut n = 0;
            while !adding.is_finished() {
                let _ = absent(mine.lookup(dir, b"b").await);
                let made = format!("m{n}");
                mine.symlink(dir, made.as_bytes(), b"a", OWNER).await.expect("a name");
                n += 1;
            }
            adding.await.expect("no panic").expect("a name");
            assert!(!absent(mine.lookup(dir, b"b").await), "round {round}: made, and not seen");
        }
    });
}

const TIMEOUT: Duration = Duration::from_secs(2);
/// The data and the commit each have the full timeout. The rest is for rounded timers.
const ENDS: Duration = Duration::from_millis(4_050);

async fn with_short_timeout(cluster: &TestCluster, write_segment_bytes: usize) -> FileSystem {
    // Only the calls of the test commit.
    let write_back_delay = Duration::from_secs(3_600);
    let config = ClientConfig {
        call_timeout: TIMEOUT,
        write_segment_bytes,
        write_back_delay,
        ..ClientConfig::default()
    };
    FileSystem::new(&cluster.connect_with("short timeout", config).await)
}

async fn make(fs: &FileSystem, dir: InodeId, name: &str) -> OpenResult {
    fs.create(dir, name.as_bytes(), 0o644, OWNER, WRITE).await.expect("a create")
}

/// Returns the call's error. The call must end in time.
async fn ends<T>(what: &str, call: impl Future<Output = Result<T, ClientError>>) -> ClientError {
    let began = Instant::now();
    let ended = tokio::time::timeout(ENDS, call).await;
    let Ok(ended) = ended else { panic!("{what}: not within {ENDS:?}") };
    let error = ended.err().unwrap_or_else(|| panic!("{what}: no server could have replied"));
    println!("{what}: after {:?}: {error}", began.elapsed());
    error
}

/// The client sends its batch again and again. A close must not wait for all these attempts.
#[test]
fn a_new_file_is_closed_in_time_when_nothing_answers() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_hidden().await;
        let config = ClientConfig {
            call_timeout: TIMEOUT,
            write_back_delay: Duration::from_secs(3_600),
            ..queueing()
        };
        let create = async |fs: &FileSystem, dir: &Attr| make(fs, dir.inode, "f").await;
        let (holder, file) =
            Holder::cut_off(&cluster, "", config, Cut::LosesRequests, create).await;
        let fs = holder.fs;
        fs.write(file.handle, 0, b"content").await.expect("buffered");
        cluster.stop().await;
        // While its lease lasts, the client may queue the bytes, and then a close has nothing to
        // do.
        tokio::time::sleep(CACHE_LEASE_DURATION).await;
        for turn in 0..2 {
            ends(&format!("fsync {turn}"), fs.fsync(file.handle)).await;
        }
        ends("close", fs.flush(file.handle)).await;
        ends("release", fs.release(file.handle)).await;
    });
}

/// Many writes of one file wait for one grant, one map and one connection.
#[test]
fn many_writes_of_a_file_fail_in_the_time_of_one() {
    ebb_sim::test(|| async {
        const SEGMENT: usize = 64 << 10;
        // As many as may be in flight at a time. More would have to wait for these.
        const WINDOW: usize = 16;
        let (cluster, mut writers) = (TestCluster::start(1).await, Vec::new());
        // Some are within the grant's limit, and some far beyond it.
        for at in [0, 1 << 33] {
            let fs = with_short_timeout(&cluster, SEGMENT).await;
            let file = make(&fs, InodeId::ROOT, &format!("f{at}")).await;
            fs.write(file.handle, 0, b"a grant").await.expect("buffered");
            fs.fsync(file.handle).await.expect("durable");
            writers.push((fs, file, at));
        }
        cluster.stop().await;
        for (fs, file, at) in writers {
            for i in 0..WINDOW {
                let at = at + (i * SEGMENT) as u64;
                fs.write(file.handle, at, &[7; SEGMENT]).await.expect("buffered");
            }
            ends(&format!("fsync of writes from {at} on"), fs.fsync(file.handle)).await;
        }
    });
}

/// The same for many commits of one file.
#[test]
fn many_fsyncs_of_a_file_fail_in_the_time_of_one() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let fs = with_short_timeout(&cluster, 1 << 20).await;
        let file = make(&fs, InodeId::ROOT, "f").await;
        fs.write(file.handle, 0, b"content").await.expect("buffered");
        fs.sync_data(file.handle).await.expect("on the node");
        cluster.stop().await;
        let all = (0..12).map(|i| {
            let fs = fs.clone();
            async move { ends(&format!("fsync {i}"), fs.fsync(file.handle)).await }
        });
        futures::future::join_all(all).await;
    });
}
