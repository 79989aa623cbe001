//! Advice of readers: how much of a file in S3 the nodes fetch, and when.

use crate::common::{TestCluster, until};
use ebb_bucket::{Bucket, Metadata, Operation, WritePrecondition};
use ebb_client::{Advice, ClientError, FileHandle, FileSystem, OpenFlags};
use ebb_dataplane_protocol::control::CoreStats;
use ebb_local_s3::fault::{FaultKind, FaultRule};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// A file that is only in S3, opened for reading, and its bytes.
async fn cold(cluster: &TestCluster, fs: &FileSystem, len: u64) -> (FileHandle, Vec<u8>) {
    let mut rng = StdRng::seed_from_u64(len);
    let content: Vec<u8> = (0..len).map(|_| rng.random()).collect();
    let bucket = Bucket::connect(cluster.s3.bucket_config("tide")).await;
    bucket
        .put("f", content.clone(), &Metadata::new(), &WritePrecondition::None)
        .await
        .expect("a put");
    // A fault that does nothing counts the requests.
    cluster.s3.faults().try_add(
        FaultRule::for_every_request(Operation::Get, FaultKind::Delay { ms: 0 })
            .with_key_containing("f"),
    );
    let inode = fs.resolve(b"f").await.expect("the file").inode;
    (fs.open(inode, OpenFlags::default()).await.expect("an open").handle, content)
}

async fn check(fs: &FileSystem, handle: FileHandle, content: &[u8], at: u64, len: u64) {
    let read = fs.read(handle, at, len).await.expect("a read");
    assert!(read[..] == content[at as usize..(at + len) as usize], "{len} bytes at {at}");
}

async fn sum(cluster: &TestCluster, of: impl Fn(&CoreStats) -> u64) -> u64 {
    cluster.status().await.nodes.iter().flat_map(|n| &n.cores).map(of).sum()
}

async fn cached(cluster: &TestCluster, bytes: u64) {
    until(&format!("{bytes} bytes are cached"), || async {
        (sum(cluster, |c| c.clean_bytes).await == bytes).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn random_advice_turns_readahead_off() {
    let cluster = TestCluster::start(1).await;
    let fs = cluster.fs("reader").await;
    let (file, content) = cold(&cluster, &fs, 16 * MIB).await;
    fs.advise(file, 0..0, Advice::Random).expect("advice");
    // At the start of the file, and near each other: without advice, a sequential reader.
    for at in [0, 12 * KIB, 5 * MIB, 6 * MIB, 9 * MIB] {
        check(&fs, file, &content, at, 4 * KIB).await;
    }
    cached(&cluster, 4 * 256 * KIB).await;
    assert_eq!(cluster.s3.faults().injected_count(), 4);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn sequential_advice_fetches_the_next_bytes_ahead() {
    let cluster = TestCluster::start(2).await;
    let fs = cluster.fs("reader").await;
    let (file, content) = cold(&cluster, &fs, 32 * MIB).await;
    fs.advise(file, 0..0, Advice::Sequential).expect("advice");
    check(&fs, file, &content, 9 * MIB + 5, 4 * KIB).await;
    until("the window after the first read is there", || async {
        (sum(&cluster, |c| c.clean_bytes).await >= 8 * MIB).then_some(())
    })
    .await;
    // The client doesn't ask the nodes for its own readahead data, until it has dropped that.
    let asked = async || sum(&cluster, |c| c.reads).await;
    until("the block and its window were read", || async { (asked().await >= 9).then_some(()) })
        .await;
    fs.advise(file, 0..u64::MAX, Advice::DontNeed).expect("advice");
    fs.advise(file, 0..0, Advice::Random).expect("advice");
    let before = until("nobody reads", || async {
        let before = asked().await;
        tokio::time::sleep(std::time::Duration::from_millis(600)).await;
        (asked().await == before).then_some(before)
    })
    .await;
    check(&fs, file, &content, 10 * MIB, MIB).await;
    until("the nodes were asked", || async { (asked().await == before + 1).then_some(()) }).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn will_need_advice_fetches_its_range_ahead() {
    let cluster = TestCluster::start(2).await;
    let fs = cluster.fs("reader").await;
    // This read is past the first stripe, so it is in another group.
    let (file, content) = cold(&cluster, &fs, 80 * MIB + 77).await;
    let (start, end) = (60 * MIB + 5, 75 * MIB + 123);
    fs.advise(file, start..end, Advice::WillNeed).expect("advice");
    // The nodes fetch pieces of 256 KiB.
    cached(&cluster, 15 * MIB + 256 * KIB).await;
    // A range may be longer than the file, and the advice may be repeated.
    for _ in 0..200 {
        fs.advise(file, 80 * MIB..u64::MAX, Advice::WillNeed).expect("advice");
    }
    cached(&cluster, 15 * MIB + 256 * KIB + 4 * KIB).await;

    let fetched = cluster.s3.faults().injected_count();
    cluster.s3.faults().clear();
    cluster.s3.faults().try_add(FaultRule::for_every_request(Operation::Get, FaultKind::SlowDown));
    fs.advise(file, 0..0, Advice::Random).expect("advice");
    check(&fs, file, &content, start, end - start).await;
    check(&fs, file, &content, 80 * MIB, 77).await;
    assert!(fetched <= 20, "the nodes fetched large pieces: {fetched}");
    fs.release(file).await.expect("a release");
    let late = fs.advise(file, 0..1, Advice::WillNeed);
    assert!(matches!(late, Err(ClientError::BadHandle)), "{late:?}");
    cluster.stop().await;
}
