//! The crate `ebbtide`: files by path, each there completely or not at all.

use super::cluster::{TestCluster, let_time_pass, random_bytes};
use ebb_client::SetXattrCondition;
use ebb_dataplane_protocol::seeds::seeds;
use ebbtide::{Client, Config, ErrorKind, JobHints, Kind, WriteOptions};
use futures::{FutureExt, TryStreamExt};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};

/// A client of the library.
pub(crate) async fn connect(cluster: &TestCluster, label: &str) -> Client {
    let config = Config::with_key(&cluster.address, &cluster.key.to_hex()).expect("a valid key");
    Client::connect(config.label(label)).await.expect("a session")
}

fn kind<T: std::fmt::Debug>(result: ebbtide::Result<T>) -> ErrorKind {
    result.expect_err("refused").kind()
}

async fn names(client: &Client, dir: &str) -> Vec<String> {
    client.list(dir).map_ok(|meta| meta.path).try_collect().await.expect("a listing")
}

#[test]
fn a_put_below_a_write_through_directory_returns_clean() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (client, fs) = (connect(&cluster, "a").await, cluster.fs("b").await);
        // After these puts the client may name files without asking.
        for n in 0..20 {
            client.put(&format!("out/deep/before{n}"), "x").await.expect("put");
        }
        let out = fs.resolve(b"out").await.expect("there").inode;
        fs.set_xattr(out, b"user.ebb.durability", b"through", SetXattrCondition::Any)
            .await
            .expect("set");
        for n in 0..5 {
            let path = format!("out/deep/after{n}");
            client.put(&path, "x").await.expect("put");
            assert!(!fs.resolve(path.as_bytes()).await.expect("there").is_dirty, "{path}");
        }
    });
}

#[test]
fn files_are_put_got_listed_renamed_and_taken() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (a, b) = (connect(&cluster, "a").await, connect(&cluster, "b").await);
        let meta = a.put("/made/of/parts", "hello").await.expect("put");
        assert_eq!((meta.path.as_str(), meta.size, meta.kind), ("made/of/parts", 5, Kind::File));
        assert_eq!(b.get("made/of/parts").await.expect("got"), "hello");
        assert_eq!(b.stat("made/of/parts").await.expect("there").version, meta.version);
        assert_eq!(b.get_range("made/of/parts", 1..3).await.expect("got"), "el");
        assert_eq!(b.get_range("made/of/parts", 3..99).await.expect("got"), "lo");
        let parts = b.get_ranges("made/of/parts", &[4..5, 0..1, 9..10]).await.expect("got");
        assert_eq!(parts, ["o", "h", ""]);
        // Conditions.
        let new = WriteOptions { if_absent: true, ..WriteOptions::default() };
        assert_eq!(kind(b.put_with("made/of/parts", "x", new).await), ErrorKind::AlreadyExists);
        let same =
            WriteOptions { if_version: Some(meta.version), sync: true, ..WriteOptions::default() };
        let next = b.put_with("made/of/parts", "second", same).await.expect("replaced");
        assert_eq!(kind(a.put_with("made/of/parts", "x", same).await), ErrorKind::Changed);
        assert_eq!(kind(a.put_with("made/of/nothing", "x", same).await), ErrorKind::NotFound);
        assert_eq!(a.get("made/of/parts").await.expect("got"), "second");
        assert_eq!(a.stat("made/of/parts").await.expect("there").version, next.version);
        // Directories.
        assert_eq!(kind(a.put("made/of", "x").await), ErrorKind::IsDirectory);
        assert_eq!(kind(a.get("made/of").await), ErrorKind::IsDirectory);
        assert_eq!(kind(a.put("made/of/parts/x", "x").await), ErrorKind::NotDirectory);
        assert_eq!(kind(a.delete("made").await), ErrorKind::NotEmpty);
        assert_eq!(kind(a.get("nothing").await), ErrorKind::NotFound);
        a.rename("made/of/parts", "moved/here").await.expect("renamed");
        assert_eq!(names(&b, "made/of").await, Vec::<String>::new());
        assert_eq!(names(&b, "/").await, ["made", "moved"]);
        a.put("moved/there", "kept").await.expect("put");
        let refused = a.rename_with("moved/here", "moved/there", true).await;
        assert_eq!(kind(refused), ErrorKind::AlreadyExists);
        // Of several callers, one gets the file.
        let takes = (0..8).map(|n| if n % 2 == 0 { &a } else { &b });
        let takes = futures::future::join_all(takes.map(|c| c.get_and_delete("moved/here"))).await;
        let got: Vec<_> = takes.iter().flatten().collect();
        assert_eq!(got, ["second"], "{takes:?}");
        assert_eq!(names(&a, "moved").await, ["moved/there"]);
        a.delete_all("moved").await.expect("removed");
        a.delete_all("moved").await.expect("nothing to do");
        a.delete_all("made").await.expect("removed");
        assert_eq!(names(&b, "").await, Vec::<String>::new());
        a.close().await.expect("closed");
        assert!(a.put("late", "x").await.is_err());
        b.close().await.expect("closed");
    });
}

/// Two writers replace a file again and again. A reader always finds one whole version.
#[test]
fn a_reader_finds_one_whole_version_while_writers_replace_it() {
    ebb_sim::test(|| async {
        let seed = seeds(1).start;
        let cluster = TestCluster::start(1).await;
        let (a, b, reader) = (
            connect(&cluster, "a").await,
            connect(&cluster, "b").await,
            connect(&cluster, "r").await,
        );
        a.put("f", vec![0; 10]).await.expect("put");
        let over = AtomicBool::new(false);
        let write = async |client: &Client, seed| {
            let mut rng = StdRng::seed_from_u64(seed);
            for _ in 0..60 {
                let data = vec![rng.random::<u8>(); rng.random_range(1..3_000_000)];
                let how = WriteOptions { sync: rng.random_bool(0.5), ..WriteOptions::default() };
                client.put_with("f", data, how).await.expect("put");
            }
        };
        let read = async {
            let mut seen = 0;
            while !over.load(Ordering::Relaxed) {
                let data = reader.get("f").await.expect("it is always there");
                assert!(!data.is_empty() && data[1..] == data[..data.len() - 1], "EBB_SEED={seed}");
                seen += 1;
                let_time_pass().await;
            }
            assert!(seen > 5, "only {seen} reads");
        };
        let writes = async {
            tokio::join!(write(&a, seed), write(&b, seed + 1));
            over.store(true, Ordering::Relaxed);
        };
        tokio::join!(writes, read);
        for client in [a, b, reader] {
            client.close().await.expect("closed");
        }
    });
}

/// A path that gets a new file between the look-up and the open has a file all the time.
#[test]
fn a_path_whose_file_is_replaced_quickly_is_always_there() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (writer, reader) = (connect(&cluster, "w").await, connect(&cluster, "r").await);
        writer.put("f", "0").await.expect("put");
        let over = AtomicBool::new(false);
        let writes = async {
            for n in 0..400 {
                writer.put("f", n.to_string()).await.expect("put");
            }
            over.store(true, Ordering::Relaxed);
        };
        let read = async || {
            while !over.load(Ordering::Relaxed) {
                reader.get("f").await.expect("it is always there");
                reader.reader("f").await.expect("it is always there");
                let_time_pass().await;
            }
        };
        tokio::join!(writes, read(), read(), read());
        writer.close().await.expect("closed");
        reader.close().await.expect("closed");
    });
}

/// Many small files in one directory: others find all of them, and each is complete.
#[test]
fn other_clients_find_a_put_file_at_once() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (a, b) = (connect(&cluster, "a").await, connect(&cluster, "b").await);
        let before = cluster.count("mutations").await;
        for n in 0..300 {
            a.put(&format!("d/{n:03}"), format!("file {n}")).await.expect("put");
            if n % 37 == 0 {
                assert_eq!(b.get(&format!("d/{n:03}")).await.expect("there"), format!("file {n}"));
            }
        }
        let found =
            b.list("d").map_ok(|m| m.size).try_collect::<Vec<_>>().await.expect("a listing");
        assert_eq!((found.len(), found.iter().min()), (300, Some(&6)));
        for n in 0..300 {
            assert_eq!(b.get(&format!("d/{n:03}")).await.expect("there"), format!("file {n}"));
        }
        let requests = cluster.count("mutations").await - before;
        println!("{requests} log entries for 300 files");
        // A client that knows that there is no such file hears of it.
        assert_eq!(kind(b.stat("soon/here").await), ErrorKind::NotFound);
        let waiting = b.wait_for("soon/here", Duration::from_secs(30));
        let (waited, _) = tokio::join!(waiting, a.put("soon/here", "x"));
        assert_eq!(waited.expect("it came").size, 1);
        let begun = Instant::now();
        assert_eq!(kind(b.wait_for("never", Duration::from_millis(50)).await), ErrorKind::NotFound);
        assert!(begun.elapsed() >= Duration::from_millis(50));
        a.close().await.expect("closed");
        b.close().await.expect("closed");
    });
}

#[test]
fn readers_and_writers_work_with_tokio() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let client = connect(&cluster, "a").await;
        let content: Vec<u8> = random_bytes(0, 9_000_000);
        let mut writer = client.writer("big").await.expect("begun");
        writer.write_all(&content).await.expect("written");
        writer.flush().await.expect("on the node");
        assert_eq!(kind(client.stat("big").await), ErrorKind::NotFound, "it isn't finished");
        let meta = writer.finish().await.expect("named");
        assert_eq!(meta.size, content.len() as u64);
        let mut reader = client.reader("big").await.expect("open");
        client.put("big", "another").await.expect("replaced");
        let mut all = Vec::new();
        reader.read_to_end(&mut all).await.expect("the old file is still readable");
        assert!(all == content, "its content");
        reader.seek(std::io::SeekFrom::End(-3)).await.expect("sought");
        all.clear();
        reader.read_to_end(&mut all).await.expect("read");
        assert_eq!(all, content[content.len() - 3..]);
        assert!(reader.seek(std::io::SeekFrom::Current(-99_999_999)).await.is_err());
        // An unfinished writer leaves no file.
        drop(client.writer("dir/half").await.expect("begun"));
        assert_eq!(names(&client, "dir").await, Vec::<String>::new());
        client.close().await.expect("closed");
    });
}

/// The abandoned read is the client's first, so it holds the lock under which the client connects.
#[test]
fn an_abandoned_read_blocks_no_other_read() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let content: Vec<u8> = random_bytes(0, 3 << 20);
        connect(&cluster, "a").await.put("big", content.clone()).await.expect("put");
        let client = connect(&cluster, "b").await;
        let mut abandoned = client.reader("big").await.expect("open");
        abandoned.seek(std::io::SeekFrom::Start(1 << 20)).await.expect("sought");
        assert!(abandoned.read_u8().now_or_never().is_none());
        let other = client.get_range("big", 1 << 20..(1 << 20) + (64 << 10));
        let other = tokio::time::timeout(Duration::from_secs(10), other).await;
        assert_eq!(other.expect("not blocked").expect("read")[0], content[1 << 20]);
        assert_eq!(abandoned.read_u8().await.expect("read"), content[1 << 20]);
    });
}

/// The last accepted write still waits for space in the buffer when the flush is abandoned.
#[test]
fn an_abandoned_flush_loses_no_write() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let client = connect(&cluster, "a").await;
        let mut writer = client.writer("big").await.expect("begun");
        let (piece, mut accepted) = (vec![7; 1 << 20], 0);
        while let Some(written) = AsyncWriteExt::write(&mut writer, &piece).now_or_never() {
            accepted += written.expect("accepted") as u64;
        }
        assert!(writer.flush().now_or_never().is_none());
        assert_eq!(writer.finish().await.expect("named").size, accepted);
    });
}

/// Files of this directory have copies of their own.
#[test]
fn a_directory_with_a_policy_takes_whole_files_too() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (client, fs) = (connect(&cluster, "a").await, cluster.fs("b").await);
        client.create_dir("d").await.expect("made");
        let dir = fs.resolve(b"d").await.expect("there");
        fs.set_xattr(dir.inode, b"user.any", b"x", SetXattrCondition::Any).await.expect("set");
        let if_version = Some(client.put("d/f", "zero").await.expect("put").version);
        client
            .put_with("d/f", "one", WriteOptions { if_version, ..WriteOptions::default() })
            .await
            .expect("replaced");
        fs.set_xattr(dir.inode, b"user.ebb.replicas", b"1", SetXattrCondition::Any)
            .await
            .expect("set");
        let if_version = Some(client.put("d/f", "small").await.expect("replaced").version);
        let large = "two".repeat(20_000);
        client
            .put_with("d/f", large.clone(), WriteOptions { if_version, ..WriteOptions::default() })
            .await
            .expect("put");
        let new = WriteOptions { if_absent: true, ..WriteOptions::default() };
        assert_eq!(kind(client.put_with("d/f", "x", new).await), ErrorKind::AlreadyExists);
        let _unfinished = client.writer("d/half").await.expect("begun");
        assert_eq!(names(&client, "d").await, ["d/f"]);
        assert_eq!(client.get("d/f").await.expect("got"), large);
        client.close().await.expect("closed");
    });
}

/// Workers exchange data in a job. It goes with the job; what was kept stays.
#[test]
fn a_jobs_files_go_with_it_and_kept_copies_stay() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (driver, worker) =
            (connect(&cluster, "driver").await, connect(&cluster, "worker").await);
        let job = driver.begin_job("sort", JobHints::default()).await.expect("a job");
        let part = |n| format!("{}/parts/{n}", job.dir());
        for n in 0..20 {
            worker.put(&part(n), format!("part {n}")).await.expect("put");
            worker.put(&part(n), format!("again {n}")).await.expect("replaced");
        }
        assert_eq!(driver.get(&part(7)).await.expect("got"), "again 7");
        assert_eq!(names(&driver, "/").await, Vec::<String>::new(), "listings don't show jobs");
        assert!(worker.rename(&part(1), "outside").await.is_err(), "a rename out of a job");
        assert_eq!(job.keep(&part(7), "results/seven").await.expect("kept"), 7);
        let dir = job.dir().to_owned();
        job.end().await.expect("ended");
        assert_eq!(kind(worker.get(&format!("{dir}/parts/7")).await), ErrorKind::NotFound);
        assert_eq!(kind(worker.put(&format!("{dir}/late"), "x").await), ErrorKind::NotFound);
        assert_eq!(worker.get("results/seven").await.expect("kept"), "again 7");
        driver.close().await.expect("closed");
        worker.close().await.expect("closed");
    });
}

/// This doesn't compile if the future of a call isn't `Send`.
#[test]
fn every_call_runs_in_a_spawned_task() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let client = connect(&cluster, "spawned").await;
        let task = tokio::spawn(async move {
            let job = client.begin_job("spawned", JobHints::default()).await?;
            let path = format!("{}/f", job.dir());
            client.put(&path, "bytes").await?;
            client.wait_for(&path, Duration::MAX).await?;
            client.create_dir("d").await?;
            job.keep(&path, "d/kept").await?;
            job.end().await?;
            client.copy("d/kept", "d/copy", WriteOptions::default()).await?;
            client.rename("d/copy", "d/moved").await?;
            assert_eq!(client.get_ranges("d/moved", &[0..1, 4..5]).await?, ["b", "s"]);
            assert_eq!(client.get_and_delete("d/moved").await?, client.get("d/kept").await?);
            assert_eq!(names(&client, "d").await, ["d/kept"]);
            client.delete_all("d").await?;
            client.sync().await?;
            client.close().await
        });
        task.await.expect("no panic").expect("all calls succeed");
    });
}

#[test]
fn a_walk_goes_on_after_a_directory_that_was_removed() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let client = connect(&cluster, "walker").await;
        for path in ["t/a/f", "t/b/f"] {
            client.put(path, "x").await.expect("put");
        }
        let mut walk = std::pin::pin!(client.walk("t").map_ok(|meta| meta.path));
        assert_eq!(walk.try_next().await.expect("listed").as_deref(), Some("t/a"));
        client.delete_all("t/a").await.expect("removed");
        assert_eq!(walk.try_collect::<Vec<_>>().await.expect("the rest"), ["t/b", "t/b/f"]);
        client.close().await.expect("closed");
    });
}

/// Polls a call until it has waited `waits` times, and drops it. `None`: it had not ended by then.
pub(super) async fn cancelled_after<T>(waits: usize, call: impl Future<Output = T>) -> Option<T> {
    let (mut call, mut left) = (std::pin::pin!(call), waits);
    std::future::poll_fn(|cx| match left.checked_sub(1) {
        None => std::task::Poll::Ready(None),
        Some(rest) => {
            left = rest;
            call.as_mut().poll(cx).map(Some)
        }
    })
    .await
}

#[test]
fn a_cancelled_take_leaves_the_file_under_its_name() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let other = connect(&cluster, "other").await;
        // At each point at which the call waits, and at times in between.
        for round in 0..24 {
            other
                .put_with(
                    "queue/work",
                    "item",
                    WriteOptions { sync: true, ..WriteOptions::default() },
                )
                .await
                .expect("put");
            let taker = connect(&cluster, "taker").await;
            let take = taker.get_and_delete("queue/work");
            let taken = match round {
                0..8 => cancelled_after(round, take).await,
                _ => tokio::time::timeout(Duration::from_millis(round as u64 - 8), take).await.ok(),
            };
            taker.close().await.expect("closed");
            let left = names(&other, "queue").await;
            match taken {
                Some(taken) => assert_eq!((taken.expect("taken"), left), ("item".into(), vec![])),
                None => {
                    assert_eq!(left, ["queue/work"], "round {round}");
                    assert_eq!(other.get("queue/work").await.expect("it is back"), "item");
                }
            }
        }
    });
}
