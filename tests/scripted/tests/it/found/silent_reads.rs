//! A request to S3 gets no reply, and is sent again (R233).

use crate::common::{SECOND, connect};
use ebb_bucket::{Bucket, ListRequest, Operation, WritePrecondition};
use ebb_client::{FileOwner, InodeId};
use ebb_dataplane_protocol::UserId;
use ebb_metaplane_protocol::AdminCall;
use ebb_metaplane_protocol::user_table::UserTableChange;
use ebb_sim::cluster::{ClusterPlan, SimCluster};
use ebb_sim::s3::{FaultKind, FaultRule, S3Server};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

const SILENCE: FaultKind = FaultKind::DelayReply { ms: 600_000 };

/// Starts S3 with the object `key`. Its HEADs get the faults of `rules`.
async fn start_s3(rules: &[(u64, FaultKind)]) -> (S3Server, Bucket) {
    let s3 = S3Server::start();
    s3.put("key", "text".into());
    for (count, kind) in rules {
        s3.add_rule(FaultRule::for_next_requests(Operation::Head, *count, kind.clone()));
    }
    let bucket = Bucket::connect_through(s3.bucket_config(), Some(s3.http_client())).await;
    (s3, bucket)
}

#[test]
fn a_lookup_and_a_first_listing_outlast_lost_replies() {
    ebb_sim::test(|| async {
        let cluster = SimCluster::start(ClusterPlan::default()).await;
        let (fs, s3) = (connect(&cluster).await, cluster.s3());
        s3.put("d/file", "old".into());
        sleep(10 * SECOND).await;
        for operation in [Operation::Head, Operation::List] {
            s3.add_rule(FaultRule::for_next_requests(operation, 3, SILENCE));
        }
        let list = async { fs.list(fs.resolve(b"/d").await?.inode).await };
        assert_eq!(timeout(20 * SECOND, list).await.expect("in time").expect("listed").len(), 1);
    });
}

#[test]
fn a_cold_read_outlasts_lost_replies_to_a_data_node() {
    ebb_sim::test(|| async {
        let cluster = SimCluster::start(ClusterPlan::default()).await;
        let (fs, s3) = (connect(&cluster).await, cluster.s3());
        s3.put("file", vec![1; 200 << 10].into());
        sleep(10 * SECOND).await;
        let rule = FaultRule::for_next_requests(Operation::Get, 2, SILENCE);
        s3.add_rule(rule.with_key_containing("file"));
        let read = timeout(8 * SECOND, fs.read_file(b"/file")).await;
        assert_eq!(read.expect("in time").expect("read").len(), 200 << 10);
        assert_eq!(s3.rule_hit_count(), 2);
    });
}

#[test]
fn a_hedged_put_that_has_taken_effect_is_never_reported_as_refused() {
    ebb_sim::test(|| async {
        let (s3, bucket) = start_s3(&[]).await;
        s3.add_rule(FaultRule::for_next_requests(Operation::Put, 1, SILENCE));
        let put = bucket.put_own_object(".ebb/own", vec![1], &WritePrecondition::IfAbsent);
        let error = timeout(5 * SECOND, put).await.expect("in time").expect_err("no reply");
        assert!(error.is_ambiguous() && s3.get(".ebb/own").is_some(), "{error}");
    });
}

#[test]
fn a_put_without_a_condition_is_not_hedged() {
    ebb_sim::test(|| async {
        let (s3, bucket) = start_s3(&[]).await;
        s3.add_rule(FaultRule::for_every_request(Operation::Put, SILENCE));
        let put = bucket.put_own_object(".ebb/own", vec![1], &WritePrecondition::None);
        timeout(30 * SECOND, put).await.expect_err("no reply");
        assert_eq!(s3.rule_hit_count(), 1);
    });
}

#[test]
fn a_new_leader_flushes_although_its_read_of_the_owner_gets_no_reply() {
    check_new_leader_flushes(Operation::Get, SILENCE);
}

#[test]
fn a_new_leader_flushes_although_its_put_of_the_owner_gets_no_reply() {
    check_new_leader_flushes(Operation::Put, SILENCE);
    check_new_leader_flushes(Operation::Put, FaultKind::Delay { ms: 600_000 });
}

/// The new leader's first `operation` on the owner object meets `fault`.
fn check_new_leader_flushes(operation: Operation, fault: FaultKind) {
    ebb_sim::test(move || async move {
        let cluster = SimCluster::start(ClusterPlan { servers: 3, ..ClusterPlan::default() }).await;
        sleep(5 * SECOND).await;
        let rule = FaultRule::for_next_requests(operation, 1, fault);
        cluster.s3().add_rule(rule.with_key_containing(".ebb/owner"));
        cluster.leader(0).await.kill();
        let fs = connect(&cluster).await;
        fs.mkdir(InodeId::ROOT, b"d", 0o755, FileOwner::default()).await.expect("made");
        sleep(15 * SECOND).await;
        assert_eq!(cluster.s3().rule_hit_count(), 1);
        assert!(cluster.s3().get("d/").is_some());
    });
}

#[test]
fn a_slow_read_succeeds_although_its_hedges_fail() {
    ebb_sim::test(|| async {
        let slow = FaultKind::Delay { ms: 9_000 };
        let (s3, bucket) =
            start_s3(&[(1, slow), (2, SILENCE), (100, FaultKind::InternalError)]).await;
        timeout(10 * SECOND, bucket.head("key")).await.expect("in time").expect("found");
        assert_eq!(s3.rule_hit_count(), 5);
    });
}

#[test]
fn a_silent_s3_gets_two_hedges_a_second_however_many_reads_wait() {
    ebb_sim::test(|| async {
        let (s3, bucket) = start_s3(&[(10_000, SILENCE)]).await;
        let reads = join_all((0..1_000).map(|_| bucket.head("key")));
        timeout(21 * SECOND, reads).await.expect_err("no reply");
        assert_eq!(s3.rule_hit_count(), bucket.config().concurrency as u64 + 40);
    });
}

#[test]
fn a_silent_list_is_sent_again_beside_many_silent_heads_and_its_wait_is_counted() {
    ebb_sim::test(|| async {
        let (s3, bucket) = start_s3(&[(10_000, SILENCE)]).await;
        s3.add_rule(FaultRule::for_next_requests(Operation::List, 1, SILENCE));
        let list = async {
            sleep(3 * SECOND).await;
            timeout(3 * SECOND, bucket.list(&ListRequest::default())).await
        };
        tokio::select! {
            _ = join_all((0..32).map(|_| bucket.head("key"))) => panic!("the HEADs have ended"),
            page = list => drop(page.expect("in time").expect("listed")),
        }
        assert!(bucket.request_counts().wait_ms > 32 * 5_000);
    });
}

#[test]
fn an_s3_that_is_always_slow_soon_gets_no_hedges() {
    ebb_sim::test(|| async {
        let (s3, bucket) = start_s3(&[(100, FaultKind::Delay { ms: 5_000 })]).await;
        let mut requests = Vec::new();
        for _ in 0..6 {
            let before = s3.rule_hit_count();
            bucket.head("key").await.expect("found");
            requests.push(s3.rule_hit_count() - before);
        }
        assert_eq!(requests[3..], [1, 1, 1], "{requests:?}");
    });
}

#[test]
fn a_hedge_does_not_wait_behind_all_hedges_of_another_user() {
    ebb_sim::test(|| async {
        let (s3, bucket) = start_s3(&[]).await;
        s3.choose_faults_with(|request| (request.key == "crowd").then_some(SILENCE));
        let [greedy, modest] = [1, 2].map(|user| bucket.for_user(Some(UserId(user))));
        let head = async {
            sleep(3 * SECOND).await;
            let rule = FaultRule::for_next_requests(Operation::Head, 1, SILENCE);
            s3.add_rule(rule.with_key_containing("key"));
            timeout(5 * SECOND, modest.head("key")).await
        };
        tokio::select! {
            _ = join_all((0..36).map(|_| greedy.head("crowd"))) => panic!("the HEADs have ended"),
            found = head => drop(found.expect("in time").expect("found")),
        }
        assert_eq!(s3.rule_hit_count(), 1);
    });
}

#[test]
fn a_change_of_users_succeeds_although_its_put_is_hedged() {
    ebb_sim::test(|| async {
        let cluster = SimCluster::start(ClusterPlan::default()).await;
        sleep(5 * SECOND).await;
        let slow = FaultRule::for_next_requests(Operation::Put, 1, SILENCE);
        cluster.s3().add_rule(slow.with_key_containing(".ebb/users"));
        let (is_admin, logins, job_limits) = Default::default();
        let user = UserTableChange::AddUser { name: "bob".into(), is_admin, logins, job_limits };
        let added = timeout(5 * SECOND, cluster.admin(AdminCall::Change(user))).await;
        added.expect("in time").expect("added");
        assert_eq!(cluster.s3().rule_hit_count(), 1);
    });
}
