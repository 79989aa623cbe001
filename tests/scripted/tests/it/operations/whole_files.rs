//! Whole files in the local cache (R273), and one fetch of each range for each machine (R274). The
//! clients share a real directory. tests/e2e/whole_files.py has real mounts and signals.

use super::client::Client;
use super::local_cache::{connect, stats};
use super::rig::{MIB, Rig, only_if, plan, random_bytes, run};
use crate::common::{SECOND, cache_dir};
use bytes::Bytes;
use ebb_bucket::Operation;
use ebb_client::{Advice, WholeFile};
use ebb_sim::s3::FaultKind;
use futures::future::{join, join_all};
use std::os::unix::fs::FileExt;
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

const SIZE: usize = 12 * MIB + 5;

/// Starts a cluster with the object `f`, which S3 sends after 200 ms.
async fn start(rig: &Rig) -> (TempDir, Bytes) {
    let bytes = random_bytes(SIZE);
    rig.put_in_parts("f", &bytes);
    rig.start(plan()).await;
    rig.choose_faults(|_| Some(FaultKind::Delay { ms: 200 }));
    (cache_dir(), bytes)
}

fn bytes_of(file: &WholeFile) -> Vec<u8> {
    let mut bytes = vec![0; file.metadata().expect("a file").len() as usize];
    file.read_exact_at(&mut bytes, 0).expect("a read");
    bytes
}

/// Has eight new clients read `f` at once. Returns how many copies they have got from the nodes.
async fn copies_for_eight_readers(rig: &Rig, dir: &TempDir, bytes: &Bytes) -> f64 {
    let clients = join_all((0..8).map(|_| connect(rig, dir))).await;
    join_all(clients.iter().map(|client| client.expect("f", bytes))).await;
    sleep(10 * SECOND).await;
    let fetched: u64 = clients.iter().map(|client| client.fs.stats().node_reads.bytes).sum();
    fetched as f64 / SIZE as f64
}

async fn warm(client: &Client) -> ebb_client::Result<()> {
    client.fs.warm_file(client.stat("f").await.inode).await
}

#[test]
fn eight_readers_with_one_cache_fetch_one_copy_and_leave_a_whole_file() {
    run(async |rig| {
        let (dir, bytes) = start(rig).await;
        let copies = copies_for_eight_readers(rig, &dir, &bytes).await;
        assert!(copies <= 1.1, "{copies} copies");
        let client = connect(rig, &dir).await;
        let whole = client.fs.whole_file(client.open("f").await).await.expect("a whole file");
        assert!(bytes_of(&whole) == bytes, "wrong bytes");
    });
}

#[test]
fn eight_readers_fetch_one_copy_although_the_holder_of_its_claims_is_stopped() {
    run(async |rig| {
        let (dir, bytes) = start(rig).await;
        let holder = connect(rig, &dir).await;
        let reader = holder.fs.reader_without_readahead(holder.open("f").await).expect("open");
        // This read claims all of the file, and is never polled again.
        let mut stopped = Box::pin(reader.read(0..SIZE as u64));
        assert!(timeout(SECOND / 10, &mut stopped).await.is_err());
        let copies = copies_for_eight_readers(rig, &dir, &bytes).await;
        assert!(copies <= 1.1, "{copies} copies");
    });
}

#[test]
fn eight_warms_with_one_cache_fetch_and_verify_one_copy() {
    run(async |rig| {
        let (dir, _) = start(rig).await;
        let clients = join_all((0..8).map(|_| connect(rig, &dir))).await;
        assert!(join_all(clients.iter().map(warm)).await.iter().all(Result::is_ok));
        let fetched: u64 = clients.iter().map(|client| client.fs.stats().node_reads.bytes).sum();
        assert!(fetched as f64 <= 1.1 * SIZE as f64, "{fetched} bytes");
        assert_eq!(clients.iter().map(|client| stats(client).whole_files).sum::<u64>(), 1);
    });
}

#[test]
fn an_open_waits_for_another_clients_warm_and_finds_the_file_whole() {
    run(async |rig| {
        let (dir, bytes) = start(rig).await;
        let (warmer, reader) = (connect(rig, &dir).await, connect(rig, &dir).await);
        let inode = reader.stat("f").await.inode;
        let open = async {
            sleep(SECOND / 10).await;
            let file = reader.fs.open(inode, Default::default()).await.expect("an open");
            reader.fs.whole_file(file.handle).await.expect("a whole file")
        };
        let (warmed, whole) = tokio::join!(warmer.fs.warm_file(inode), Box::pin(open));
        assert!(warmed.is_ok() && bytes_of(&whole) == bytes, "{warmed:?}");
    });
}

#[test]
fn a_stopped_warm_delays_opens_for_ten_seconds_at_most() {
    run(async |rig| {
        let (dir, bytes) = start(rig).await;
        let (warmer, reader) = (connect(rig, &dir).await, connect(rig, &dir).await);
        let inode = reader.stat("f").await.inode;
        let mut stopped = warmer.fs.warm_file(inode);
        assert!(timeout(SECOND / 10, &mut stopped).await.is_err());
        let began = Instant::now();
        let file = Box::pin(reader.fs.open(inode, Default::default())).await.expect("an open");
        assert!((8..12).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
        assert!(reader.read_at(file.handle, 0, SIZE).await == bytes, "wrong bytes");
    });
}

#[test]
fn an_open_waits_one_minute_for_a_warm_that_gets_no_bytes() {
    run(async |rig| {
        let (dir, _) = start(rig).await;
        let (warmer, reader) = (connect(rig, &dir).await, connect(rig, &dir).await);
        let inode = reader.stat("f").await.inode;
        let open = async {
            sleep(SECOND / 10).await;
            let began = Instant::now();
            reader.fs.open(inode, Default::default()).await.expect("an open");
            began.elapsed()
        };
        // Each warm fails after a minute, and the second one is still running then.
        let warm_later = async {
            sleep(30 * SECOND).await;
            reader.fs.warm_file(inode).await
        };
        rig.choose_faults(|request| only_if(request.operation == Operation::Get, FaultKind::Hold));
        tokio::select! {
            biased;
            waited = Box::pin(open) => assert!((60..65).contains(&waited.as_secs()), "{waited:?}"),
            _ = join(warmer.fs.warm_file(inode), warm_later) => panic!("the open still waits"),
        }
    });
}

#[test]
fn a_read_of_a_files_two_ends_does_not_fetch_the_rest() {
    run(async |rig| {
        let (dir, _) = start(rig).await;
        let client = connect(rig, &dir).await;
        let file = client.open("f").await;
        for offset in [0, SIZE - 100] {
            client.read_at(file, offset, 100).await;
        }
        sleep(10 * SECOND).await;
        assert!(client.fs.stats().node_reads.bytes < MIB as u64);
    });
}

#[test]
fn a_whole_file_is_not_handed_out_after_another_clients_close() {
    run(async |rig| {
        let (dir, bytes) = start(rig).await;
        let (reader, writer) = (connect(rig, &dir).await, rig.mount().await);
        let file = reader.open("f").await;
        let old = reader.fs.fetch_whole_file(file).await.expect("fetched").expect("clean");
        let written = writer.open_to_write("f").await;
        writer.write_at(written, 0, b"new").await;
        writer.close(written).await;
        assert!(reader.fs.whole_file(file).await.is_none(), "old bytes");
        assert!(reader.fs.fetch_whole_file(file).await.expect("no error").is_none(), "old bytes");
        let why = warm(&reader).await.expect_err("dirty").to_string();
        assert!(why.contains("ebb flush"), "{why}");
        rig.flush().await;
        warm(&reader).await.expect("a warm right after the flush");
        let new = reader.fs.whole_file(reader.open("f").await).await.expect("a whole file");
        assert!(bytes_of(&new) == [b"new", &bytes[3..]].concat());
        assert!(bytes_of(&old) == bytes, "a whole file has changed");
    });
}

#[test]
fn a_warm_outlasts_the_removal_of_the_cache() {
    run(async |rig| {
        let (dir, bytes) = start(rig).await;
        let client = connect(rig, &dir).await;
        let file = client.open("f").await;
        // The cache has the first part, and the others come later.
        client.fs.advise(file, 0..0, Advice::Random).expect("advice");
        client.read_at(file, 0, MIB).await;
        rig.choose_faults(|_| Some(FaultKind::Delay { ms: 3_000 }));
        let remove = async {
            sleep(SECOND).await;
            std::fs::remove_dir_all(dir.path()).expect("removed");
        };
        let (whole, ()) = tokio::join!(client.fs.fetch_whole_file(file), remove);
        assert!(bytes_of(&whole.expect("fetched").expect("clean")) == bytes, "wrong bytes");
        assert!(stats(&client).stored_bytes > SIZE as u64, "the removal came too late");
    });
}
