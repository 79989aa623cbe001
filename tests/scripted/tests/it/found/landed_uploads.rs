//! An upload has replaced a file's object, and the leader doesn't know that yet.

use crate::common::{SECOND, connect};
use ebb_bucket::Operation;
use ebb_client::{FileHandle, FileSystem, InodeId, OpenFlags};
use ebb_metaplane_protocol::{AdminCall, AdminReply};
use ebb_sim::cluster::{ClusterPlan, SimCluster};
use ebb_sim::os;
use ebb_sim::s3::{FaultKind, FaultRule};
use tokio::time::{sleep, timeout};

const WRITE: OpenFlags = OpenFlags { write: true, truncate: false, exclusive: false };

/// Appends a byte to the object `file`, and opens the file again when S3 has the new object.
async fn append_and_wait_for_s3(cluster: &SimCluster, fs: &FileSystem) -> FileHandle {
    let attr = fs.resolve(b"/file").await.expect("found");
    let file = fs.open(attr.inode, WRITE).await.expect("opened").handle;
    fs.write(file, attr.size, &[2]).await.expect("written");
    fs.fsync(file).await.expect("synced");
    fs.release(file).await.expect("closed");
    let deadline = os::now() + 60 * SECOND;
    while cluster.s3().get("file").is_some_and(|object| object.body.len() as u64 == attr.size) {
        assert!(os::now() < deadline, "the upload doesn't land");
        sleep(SECOND).await;
    }
    fs.open(attr.inode, WRITE).await.expect("opened").handle
}

/// Starts a cluster whose upload of `file` has landed. S3 replies to it 40 s later.
async fn start_with_slow_complete() -> (SimCluster, FileSystem, FileHandle) {
    let cluster = SimCluster::start(ClusterPlan::default()).await;
    let fs = connect(&cluster).await;
    cluster.s3().put("file", vec![1; 17 << 20].into());
    let slow = FaultKind::DelayReply { ms: 40_000 };
    let rule = FaultRule::for_next_requests(Operation::CompleteMultipart, 1, slow);
    cluster.s3().add_rule(rule.with_key_containing("file"));
    let file = append_and_wait_for_s3(&cluster, &fs).await;
    (cluster, fs, file)
}

/// Seeds 3571, 3774, 5566 and 7648. S3 copies the first part, so no node has its bytes.
#[test]
fn reads_and_writes_go_on_while_the_reply_to_an_upload_is_slow() {
    ebb_sim::test(|| async {
        let (cluster, fs, file) = start_with_slow_complete().await;

        let calls = async {
            fs.write(file, 1, &[3]).await.expect("written");
            fs.fsync(file).await.expect("synced");
            assert_eq!(fs.read(file, 0, 3).await.expect("read"), [1, 3, 1][..]);
            assert_eq!(fs.read(file, 17 << 20, 3).await.expect("read"), [2][..]);
        };
        timeout(5 * SECOND, calls).await.expect("no call waits for the reply");
        fs.release(file).await.expect("closed");
        sleep(45 * SECOND).await;
        let flush = AdminCall::Flush { inode: InodeId::ROOT, wait: true };
        cluster.admin(flush).await.expect("flushed");
        let body = cluster.s3().get("file").expect("stored").body;
        assert_eq!((&body[..3], &body[17 << 20..]), (&[1, 3, 1][..], &[2][..]));
    });
}

#[test]
fn a_file_is_readable_after_an_upload_that_was_given_up_has_landed() {
    ebb_sim::test(|| async {
        let plan = ClusterPlan { node_capacity_bytes: 64 << 20, ..ClusterPlan::default() };
        let cluster = SimCluster::start(plan).await;
        let (fs, s3) = (connect(&cluster).await, cluster.s3());
        s3.put("file", vec![1; 8 << 20].into());
        s3.put("large", vec![0; 80 << 20].into());
        let late = FaultRule::for_next_requests(Operation::Put, 1, FaultKind::Late { ms: 15_000 });
        s3.add_rule(late.with_key_containing("file"));
        let denied = FaultRule::for_every_request(Operation::Put, FaultKind::Denied);
        s3.add_rule(denied.with_key_containing("file"));
        let file = append_and_wait_for_s3(&cluster, &fs).await;

        // This pushes the old object's bytes out of the cache.
        fs.read_file(b"/large").await.expect("read");
        assert_eq!(fs.read(file, 0, 3).await.expect("read"), [1, 1, 1][..]);
    });
}

#[test]
fn a_file_is_warmed_while_the_reply_to_its_upload_is_slow() {
    ebb_sim::test(|| async {
        let (cluster, fs, _) = start_with_slow_complete().await;
        let inode = fs.resolve(b"/file").await.expect("found").inode;
        cluster.admin(AdminCall::Warm { inode }).await.expect("begun");
        sleep(10 * SECOND).await;
        let reply = cluster.admin(AdminCall::WarmProgress { inode }).await.expect("answered");
        let AdminReply::Warming(Some(progress)) = reply else { panic!("{reply:?}") };
        assert_eq!((progress.first_error, progress.fetched_bytes), (None, (17 << 20) + 1));
    });
}

async fn check_checksums_after_slow_complete(is_removed: bool) {
    let (cluster, fs, file) = start_with_slow_complete().await;
    // This miss makes the file clean.
    fs.read(file, 0, 3).await.expect("read");
    fs.release(file).await.expect("closed");
    if is_removed {
        fs.unlink(InodeId::ROOT, b"file").await.expect("removed");
    }
    sleep(60 * SECOND).await;
    for key in ["file", ".ebb/sums/file"] {
        assert_eq!(cluster.s3().get(key).is_none(), is_removed, "{key}");
    }
}

#[test]
fn a_file_that_is_clean_before_the_reply_to_its_upload_gets_its_checksums() {
    ebb_sim::test(|| check_checksums_after_slow_complete(false));
}

#[test]
fn a_file_that_is_removed_before_the_reply_to_its_upload_leaves_no_checksums() {
    ebb_sim::test(|| check_checksums_after_slow_complete(true));
}

#[test]
fn an_upload_whose_reply_is_lost_gets_its_checksums() {
    ebb_sim::test(|| async {
        let cluster = SimCluster::start(ClusterPlan::default()).await;
        let fs = connect(&cluster).await;
        cluster.s3().put("file", vec![1; 17 << 20].into());
        let lost =
            FaultRule::for_next_requests(Operation::CompleteMultipart, 1, FaultKind::LostReply);
        cluster.s3().add_rule(lost.with_key_containing("file"));
        append_and_wait_for_s3(&cluster, &fs).await;
        sleep(60 * SECOND).await;
        assert!(cluster.s3().get(".ebb/sums/file").is_some());
    });
}

/// A request that stays open could still send the bytes in its socket (R219).
#[test]
fn a_put_is_given_up_when_its_signature_expires() {
    ebb_sim::test(|| async {
        let s3 = ebb_sim::s3::S3Server::start();
        let http = Some(s3.http_client());
        let bucket = ebb_bucket::Bucket::connect_through(s3.bucket_config(), http).await;
        bucket.check_access().await.expect("S3 tells its time");
        let bucket = bucket.with_signature_expiry(bucket.server_time_s().map(|now| now + 40));
        s3.add_rule(FaultRule::for_every_request(Operation::Put, FaultKind::Hold));
        let (metadata, always) = (Default::default(), ebb_bucket::WritePrecondition::None);
        let put = bucket.put("file", vec![1; 1 << 20], &metadata, &always);
        let put = tokio::time::timeout(41 * SECOND, put).await.expect("given up in time");
        assert!(put.expect_err("no reply").is_ambiguous());
    });
}
