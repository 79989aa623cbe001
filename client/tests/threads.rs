//! Calls from several threads, and the blocking API. A simulated cluster has only one thread.

use crate::common::TestCluster;
use ebb_client::{
    FileHandle, FileOwner, FileSystem, InodeId, LockMode, OpenFlags, OpenResult, RangeLockRequest,
};
use ebbtide::{Config, ErrorKind, JobHints, WriteOptions};
use futures::FutureExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const OWNER: FileOwner = FileOwner { uid: 0, gid: 0 };
const WRITE: OpenFlags = OpenFlags { write: true, truncate: false, exclusive: false };
const EXCLUSIVE: OpenFlags = OpenFlags { exclusive: true, ..WRITE };

async fn open(fs: &FileSystem, name: &str) -> FileHandle {
    fs.create(InodeId::ROOT, name.as_bytes(), 0o644, OWNER, WRITE).await.expect("an open").handle
}

async fn close(fs: &FileSystem, file: &OpenResult) {
    fs.flush(file.handle).await.expect("a close");
    fs.release(file.handle).await.expect("a release");
}

fn whole(mode: LockMode) -> RangeLockRequest {
    RangeLockRequest { owner: 17, first_byte: 0, last_byte: u64::MAX, mode, pid: 4 }
}

/// The result of a call, and whether it came without a wait. A call with a request does that only
/// if its thread is held up until the reply is there.
async fn at_once<T>(call: impl Future<Output = T>) -> (T, bool) {
    let mut call = Box::pin(call);
    match tokio::task::unconstrained(&mut call).now_or_never() {
        Some(result) => (result, true),
        None => (call.await, false),
    }
}

/// Makes a directory, and fills it up to the first file that needs no request.
async fn delegated_dir(fs: &FileSystem, name: &str) -> InodeId {
    let dir = fs.mkdir(InodeId::ROOT, name.as_bytes(), 0o755, OWNER).await.expect("a mkdir").inode;
    for name in (0..2_000).map(|n| format!("n{n}")) {
        let was_delegated = fs.is_delegated(dir);
        let (file, is_queued) =
            at_once(fs.create(dir, name.as_bytes(), 0o640, OWNER, EXCLUSIVE)).await;
        close(fs, &file.expect("a create")).await;
        if was_delegated && is_queued {
            return dir;
        }
    }
    panic!("no file was created without a request");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_program_without_async_code_has_jobs_readers_and_writers() {
    use std::io::{Read, Seek, SeekFrom, Write};
    let cluster = TestCluster::start(1).await;
    let config = Config::new(&cluster.address, cluster.path("key")).expect("a valid key");
    let program = move || -> std::io::Result<()> {
        let client = ebbtide::blocking::Client::connect(config)?;
        let hints = JobHints { latency_sensitive: true, ..JobHints::default() };
        let job = client.begin_job("blocking", hints)?;
        let [first, second] = ["first", "second"].map(|name| format!("{}/{name}", job.dir()));
        let mut data = vec![0_u8; 5_000_001];
        StdRng::seed_from_u64(1).fill(&mut data[..]);
        let mut writer = client.writer(&first)?;
        data.chunks(70_001).try_for_each(|piece| writer.write_all(piece))?;
        writer.flush()?;
        assert_eq!(client.stat(&first).expect_err("unfinished").kind(), ErrorKind::NotFound);
        writer.finish()?;
        client.copy(&first, &second, WriteOptions::default())?;
        job.keep(&second, "kept")?;
        job.end()?;
        assert!(client.get("kept")? == data);
        assert!(client.get_range("kept", 7..u64::MAX)? == data[7..]);
        let (mut reader, mut end) = (client.reader("kept")?, Vec::new());
        reader.seek(SeekFrom::End(-100_000))?;
        reader.read_to_end(&mut end)?;
        assert!(end == data[data.len() - 100_000..]);
        Ok(client.close()?)
    };
    tokio::task::spawn_blocking(program).await.expect("no panic").expect("no error");
    cluster.stop().await;
}

/// A counter in a file that stays open. Clients with caches read and write it under a lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn writes_under_a_lock_are_seen_by_its_next_holder() {
    const CLIENTS: u64 = 3;
    const ROUNDS: u64 = 40;
    let cluster = TestCluster::start(1).await;
    let inside = Arc::new(AtomicU64::new(0));
    let mut at_work = Vec::new();
    for n in 0..CLIENTS {
        let fs = cluster.fs(&format!("client {n}")).await;
        let inside = Arc::clone(&inside);
        at_work.push(tokio::spawn(async move {
            let file = open(&fs, "counter").await;
            for _ in 0..ROUNDS {
                fs.lock(file, whole(LockMode::Exclusive), true).await.expect("a lock");
                assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "one at a time");
                let text = fs.read(file, 0, 100).await.expect("a read");
                let text = String::from_utf8(text.to_vec()).expect("text");
                let count: u64 = text.trim().parse().unwrap_or(0);
                fs.write(file, 0, format!("{}\n", count + 1).as_bytes()).await.expect("a write");
                inside.fetch_sub(1, Ordering::SeqCst);
                fs.lock(file, whole(LockMode::Unlock), false).await.expect("an unlock");
            }
            fs.release(file).await.expect("a close");
        }));
    }
    for at_work in at_work {
        at_work.await.expect("no panic");
    }
    let fs = cluster.fs("afterwards").await;
    let file = open(&fs, "counter").await;
    let text = fs.read(file, 0, 100).await.expect("a read");
    assert_eq!(text, format!("{}\n", CLIENTS * ROUNDS).as_bytes());
    cluster.stop().await;
}

/// Callers share a commit if it began after their own writes. So a thousand durable writes of many
/// threads need far fewer commits, and each commit includes what its callers wrote.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn fsyncs_that_wait_together_share_a_commit() {
    const TASKS: u64 = 16;
    const WRITES: u64 = 60;
    const BLOCK: u64 = 4096;
    let cluster = TestCluster::start(1).await;
    let (fs, other) = (cluster.fs("writers").await, cluster.fs("other").await);
    let made = fs.create(InodeId::ROOT, b"f", 0o644, OWNER, WRITE).await.expect("a create");
    let requests = async || cluster.count("requests").await;
    let before = requests().await;
    let written: Vec<_> = (0..TASKS)
        .map(|task| {
            let (fs, other) = (fs.clone(), other.clone());
            tokio::spawn(async move {
                for n in 0..WRITES {
                    // Each write grows the file, so the attributes show which writes are committed.
                    let at = (n * TASKS + task) * BLOCK;
                    fs.write(made.handle, at, &[1; BLOCK as usize]).await.expect("buffered");
                    fs.fsync(made.handle).await.expect("durable");
                    if n % 20 == 19 {
                        let seen = other.lookup(InodeId::ROOT, b"f").await.expect("a look-up").size;
                        assert!(seen >= at + BLOCK, "synced up to {}, seen {seen}", at + BLOCK);
                    }
                }
            })
        })
        .collect();
    for task in written {
        task.await.expect("no panic");
    }
    let asked = requests().await - before;
    println!("{} fsyncs, {asked} requests", TASKS * WRITES);
    assert!(asked < TASKS * WRITES / 2, "{} fsyncs, {asked} requests", TASKS * WRITES);
    cluster.stop().await;
}

/// Two clients with several tasks each create the same names. Each name is created once, no file is
/// lost, and a task whose create succeeded has the file.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn of_concurrent_creates_of_a_name_one_succeeds() {
    const TASKS: usize = 4;
    const ROUNDS: usize = 12;
    const NAMES: usize = 30;
    let cluster = TestCluster::start(1).await;
    let clients = [cluster.queueing_fs("a").await, cluster.queueing_fs("b").await];
    let mut told_late = 0;
    for round in 0..ROUNDS {
        let dir = delegated_dir(&clients[0], &format!("r{round}")).await;
        let made: Vec<_> = (0..TASKS)
            .map(|task| {
                // In every third round the other client starts late.
                let joins = task == TASKS - 1 && round % 3 == 2;
                let fs = clients[usize::from(joins)].clone();
                tokio::spawn(async move {
                    let mut rng = StdRng::seed_from_u64((round * TASKS + task) as u64);
                    if joins {
                        tokio::time::sleep(Duration::from_millis(rng.random_range(0..30))).await;
                    }
                    let (mut mine, mut late) = (Vec::new(), 0);
                    for n in 0..NAMES {
                        let name = format!("x{n}");
                        let flags = EXCLUSIVE;
                        let (made, is_queued) =
                            at_once(fs.create(dir, name.as_bytes(), 0o600, OWNER, flags)).await;
                        match made {
                            Ok(file) => {
                                late += usize::from(is_queued);
                                let content = format!("{task}:{n}");
                                fs.write(file.handle, 0, content.as_bytes()).await.expect("taken");
                                if rng.random_bool(0.1) {
                                    let pause = rng.random_range(0..400);
                                    tokio::time::sleep(Duration::from_millis(pause)).await;
                                }
                                close(&fs, &file).await;
                                mine.push((name, content));
                            }
                            Err(e) => assert_eq!(e.errno(), libc::EEXIST, "{e}"),
                        }
                    }
                    (mine, late)
                })
            })
            .collect();
        let mut all = Vec::new();
        for task in made {
            let (mine, late) = task.await.expect("no panic");
            all.extend(mine);
            told_late += late;
        }
        assert_eq!(all.len(), NAMES, "each name was made once: {all:?}");
        for fs in &clients {
            for (name, content) in &all {
                let path = format!("r{round}/{name}");
                assert_eq!(fs.read_file(path.as_bytes()).await.expect("read"), content.as_bytes());
            }
        }
    }
    println!("{told_late} of {} told late", ROUNDS * NAMES);
    assert!(told_late > ROUNDS, "only {told_late} were created without a request");
    cluster.stop().await;
}
