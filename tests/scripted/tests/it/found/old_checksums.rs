//! A large object is replaced or deleted, and S3's reply is lost. Its checksums must go with it.
//! If the reply is only slow, the checksums of the key's next object must stay.

use crate::common::{SECOND, connect};
use ebb_bucket::Operation;
use ebb_client::{FileOwner, FileSystem, InodeId, OpenFlags};
use ebb_metaplane_protocol::AdminCall;
use ebb_sim::cluster::{ClusterPlan, SimCluster};
use ebb_sim::s3::{FaultKind, FaultRule};
use tokio::time::{sleep, timeout};

/// Replaces or removes a large file. The reply to `operation` is lost, and HEADs fail for
/// `outage_s` seconds from then on.
async fn check_checksums_after_lost_reply(plan: ClusterPlan, operation: Operation, outage_s: u32) {
    let cluster = SimCluster::start(plan).await;
    let (fs, s3, owner) = (connect(&cluster).await, cluster.s3(), FileOwner::default());
    fs.write_file(b"/file", &vec![1; 17 << 20], 0o644, owner).await.expect("written");
    cluster.admin(AdminCall::Flush { inode: InodeId::ROOT, wait: true }).await.expect("flushed");
    assert!(s3.get(".ebb/sums/file").is_some());

    let lost = FaultRule::for_next_requests(operation, 1, FaultKind::LostReply);
    s3.add_rule(lost.with_key_containing("file"));
    if operation == Operation::Put {
        fs.write_file(b"/file", b"x", 0o644, owner).await.expect("written");
    } else {
        fs.unlink(InodeId::ROOT, b"file").await.expect("removed");
    }
    if outage_s > 0 {
        s3.add_rule(FaultRule::for_every_request(Operation::Head, FaultKind::InternalError));
        sleep(outage_s * SECOND).await;
        s3.clear_rules();
    }
    sleep(90 * SECOND).await;
    assert!(s3.remaining_rules().is_empty(), "no reply was lost");
    assert!(s3.get("file").is_none_or(|object| object.body.len() == 1));
    assert!(s3.get(".ebb/sums/file").is_none());
}

#[test]
fn a_small_put_without_a_reply_leaves_no_old_checksums() {
    ebb_sim::test(|| check_checksums_after_lost_reply(ClusterPlan::default(), Operation::Put, 0));
}

#[test]
fn a_small_put_whose_outcome_is_found_late_leaves_no_old_checksums() {
    ebb_sim::test(|| check_checksums_after_lost_reply(ClusterPlan::default(), Operation::Put, 30));
}

#[test]
fn a_delete_whose_outcome_is_found_late_leaves_no_checksums() {
    ebb_sim::test(|| {
        check_checksums_after_lost_reply(ClusterPlan::default(), Operation::Delete, 30)
    });
}

const SLOW_REPLY: FaultKind = FaultKind::DelayReply { ms: 50_000 };

async fn flush_until(cluster: &SimCluster, is_done: impl Fn() -> bool) {
    let flush = async {
        cluster.admin(AdminCall::Flush { inode: InodeId::ROOT, wait: false }).await.expect("begun");
        while !is_done() {
            sleep(SECOND).await;
        }
    };
    timeout(30 * SECOND, flush).await.expect("the script has missed its case");
}

/// Whether `file` has `size` bytes in S3, and the checksums of that object.
fn has_checksums(cluster: &SimCluster, size: usize) -> bool {
    let both = cluster.s3().get("file").zip(cluster.s3().get(".ebb/sums/file"));
    both.is_some_and(|(file, sums)| {
        sums.body.starts_with(format!("1 {} {size}\n", file.etag).as_bytes())
    })
}

/// Makes a new large `file` while an old request waits for its slow reply.
async fn check_next_object_keeps_checksums(cluster: &SimCluster, fs: &FileSystem) {
    fs.unlink(InodeId::ROOT, b"file").await.expect("removed");
    fs.write_file(b"/file", &vec![3; 19 << 20], 0o644, FileOwner::default())
        .await
        .expect("written");
    flush_until(cluster, || has_checksums(cluster, 19 << 20)).await;
    sleep(90 * SECOND).await;
    assert!(has_checksums(cluster, 19 << 20));
}

#[test]
fn a_slow_put_of_checksums_spares_those_of_the_next_object() {
    ebb_sim::test(|| async {
        let cluster = SimCluster::start(ClusterPlan::default()).await;
        let (fs, s3) = (connect(&cluster).await, cluster.s3());
        s3.put("file", vec![1; 17 << 20].into());
        let slow = FaultRule::for_next_requests(Operation::Put, 1, SLOW_REPLY);
        s3.add_rule(slow.with_key_containing(".ebb/sums/"));
        let inode = fs.resolve(b"/file").await.expect("found").inode;
        let flags = OpenFlags { write: true, truncate: false, exclusive: false };
        let file = fs.open(inode, flags).await.expect("opened").handle;
        fs.write(file, 17 << 20, &[2]).await.expect("written");
        fs.fsync(file).await.expect("synced");
        fs.release(file).await.expect("closed");
        flush_until(&cluster, || has_checksums(&cluster, (17 << 20) + 1)).await;

        // This miss logs the upload's outcome, which frees the key.
        fs.read_file(b"/file").await.expect("read");
        check_next_object_keeps_checksums(&cluster, &fs).await;
    });
}

/// Replaces a large file by one of `size` bytes. The leader is cut off from the other voters
/// while it waits for the reply to `operation`.
async fn check_checksums_after_leader_change(operation: Operation, size: usize) {
    let cluster = SimCluster::start(ClusterPlan { servers: 3, ..ClusterPlan::default() }).await;
    let (fs, s3, owner) = (connect(&cluster).await, cluster.s3(), FileOwner::default());
    fs.write_file(b"/file", &vec![1; 17 << 20], 0o644, owner).await.expect("written");
    cluster.admin(AdminCall::Flush { inode: InodeId::ROOT, wait: true }).await.expect("flushed");
    s3.add_rule(FaultRule::for_next_requests(operation, 1, SLOW_REPLY).with_key_containing("file"));
    fs.write_file(b"/file", &vec![2; size], 0o644, owner).await.expect("written");
    flush_until(&cluster, || s3.get("file").is_some_and(|file| file.body.len() == size)).await;

    let leader = cluster.leader(0).await.machine();
    for other in cluster.servers().iter().map(|server| server.machine()) {
        if other != leader {
            leader.set_unreachable(other, true);
            other.set_unreachable(leader, true);
        }
    }
    sleep(10 * SECOND).await;
    check_next_object_keeps_checksums(&cluster, &fs).await;
}

#[test]
fn a_deposed_leader_does_not_delete_the_checksums_of_the_next_object() {
    ebb_sim::test(|| check_checksums_after_leader_change(Operation::Put, 1));
}

#[test]
fn a_deposed_leader_does_not_overwrite_the_checksums_of_the_next_object() {
    ebb_sim::test(|| check_checksums_after_leader_change(Operation::CompleteMultipart, 18 << 20));
}

/// The first `operation` on the checksums loses its connection, and reaches S3 `late_ms` later.
async fn check_checksums_after_late_request(plan: ClusterPlan, operation: Operation, late_ms: u64) {
    let cluster = SimCluster::start(plan).await;
    let (fs, s3, owner) = (connect(&cluster).await, cluster.s3(), FileOwner::default());
    let late = FaultRule::for_next_requests(operation, 1, FaultKind::Late { ms: late_ms });
    s3.add_rule(late.with_key_containing(".ebb/sums/"));
    let flush = || cluster.admin(AdminCall::Flush { inode: InodeId::ROOT, wait: true });
    for size in [17 << 20, 1, 19 << 20] {
        fs.write_file(b"/file", &vec![1; size], 0o644, owner).await.expect("written");
        flush().await.expect("flushed");
    }
    assert!(s3.rule_hit_count() == 1 && has_checksums(&cluster, 19 << 20));
    sleep(90 * SECOND).await;
    assert!(has_checksums(&cluster, 19 << 20));
}

#[test]
fn a_late_put_of_checksums_spares_those_of_the_next_object() {
    let plan = ClusterPlan::default;
    ebb_sim::test(move || check_checksums_after_late_request(plan(), Operation::Put, 60_000));
}

#[test]
fn a_late_delete_of_checksums_spares_those_of_the_next_object() {
    let plan = ClusterPlan::default;
    ebb_sim::test(move || check_checksums_after_late_request(plan(), Operation::Delete, 60_000));
}

#[test]
fn a_late_delete_of_checksums_spares_the_next_ones_on_a_server_without_its_condition() {
    ebb_sim::test(|| {
        let mut plan = ClusterPlan::default();
        plan.s3_features.capabilities.delete_if_match = false;
        check_checksums_after_late_request(plan, Operation::Delete, 20_000)
    });
}

/// The DELETE of a large file's checksums is 20 s late. The leader dies meanwhile: after the DELETE
/// has failed, or while it waits for the reply.
#[test]
fn a_late_delete_of_checksums_spares_the_next_ones_after_a_change_of_leader() {
    for fault in [FaultKind::Late { ms: 20_000 }, FaultKind::Delay { ms: 20_000 }] {
        ebb_sim::test(move || async move {
            let mut plan = ClusterPlan { servers: 3, ..ClusterPlan::default() };
            plan.s3_features.capabilities.delete_if_match = false;
            let cluster = SimCluster::start(plan).await;
            let (fs, s3, owner) = (connect(&cluster).await, cluster.s3(), FileOwner::default());
            let flush = || cluster.admin(AdminCall::Flush { inode: InodeId::ROOT, wait: true });
            fs.write_file(b"/file", &vec![1; 17 << 20], 0o644, owner).await.expect("written");
            flush().await.expect("flushed");
            let late = FaultRule::for_next_requests(Operation::Delete, 1, fault.clone());
            s3.add_rule(late.with_key_containing(".ebb/sums/"));
            fs.write_file(b"/file", b"x", 0o644, owner).await.expect("written");
            flush_until(&cluster, || s3.rule_hit_count() == 1).await;
            sleep(SECOND).await;
            cluster.leader(0).await.kill();

            fs.write_file(b"/file", &vec![1; 19 << 20], 0o644, owner).await.expect("written");
            flush().await.expect("flushed");
            sleep(90 * SECOND).await;
            assert!(has_checksums(&cluster, 19 << 20), "{fault:?}");
        });
    }
}

#[test]
fn a_delete_whose_outcome_is_found_late_leaves_no_checksums_without_its_condition() {
    ebb_sim::test(|| {
        let mut plan = ClusterPlan::default();
        plan.s3_features.capabilities.delete_if_match = false;
        check_checksums_after_lost_reply(plan, Operation::Delete, 30)
    });
}

#[test]
fn an_overwritten_large_file_gets_new_checksums() {
    ebb_sim::test(|| async {
        let cluster = SimCluster::start(ClusterPlan::default()).await;
        let (fs, owner) = (connect(&cluster).await, FileOwner::default());
        for size in [17 << 20, 18 << 20] {
            fs.write_file(b"/file", &vec![1; size], 0o644, owner).await.expect("written");
            flush_until(&cluster, || has_checksums(&cluster, size)).await;
        }
    });
}

#[test]
fn a_failed_delete_of_checksums_holds_up_no_other_delete() {
    ebb_sim::test(|| async {
        let mut plan = ClusterPlan::default();
        plan.s3_features.capabilities.delete_if_match = false;
        let cluster = SimCluster::start(plan).await;
        let (fs, s3, owner) = (connect(&cluster).await, cluster.s3(), FileOwner::default());
        fs.write_file(b"/file", &vec![1; 17 << 20], 0o644, owner).await.expect("written");
        fs.write_file(b"/other", b"x", 0o644, owner).await.expect("written");
        let flush = || cluster.admin(AdminCall::Flush { inode: InodeId::ROOT, wait: true });
        flush().await.expect("flushed");
        let failed = FaultRule::for_next_requests(Operation::Delete, 1, FaultKind::InternalError);
        s3.add_rule(failed.with_key_containing(".ebb/sums/"));
        for name in ["file", "other"] {
            fs.unlink(InodeId::ROOT, name.as_bytes()).await.expect("removed");
            timeout(10 * SECOND, flush()).await.expect("in time").expect("flushed");
        }
        assert!(s3.rule_hit_count() == 1 && s3.get("other").is_none());
    });
}
