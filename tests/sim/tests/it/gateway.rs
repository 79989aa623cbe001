//! S3 callers and gateways, and the oracle of their requests.

use bytes::Bytes;
use ebb_sim::cluster::{ClusterPlan, SimCluster};
use ebb_sim::faults::{FaultKind, FaultPlan};
use ebb_sim::oracles::objects::{Answer, Condition, KeyHistory, Request};
use ebb_sim::os;
use ebb_sim::s3::{S3Features, S3Server};
use ebb_sim::scenario::run_plans;
use ebb_sim::workload::{WorkloadPlan, connect_to_gateways, start_gateway};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn requests_stay_atomic_while_gateways_and_servers_are_killed() {
    ebb_sim::test(|| async {
        let faults = FaultPlan {
            kinds: vec![FaultKind::KillClient, FaultKind::Kill],
            duration: 15 * SECOND,
            concurrency: 1,
            pause_max: 4 * SECOND,
            length_max: SECOND,
        };
        let workload = WorkloadPlan { gateways: 2, ..WorkloadPlan::default() };
        run_plans(ClusterPlan::default(), workload, faults).await;
    });
}

/// An evicted file returns from the bucket in the same way as this object comes.
#[test]
fn the_etag_of_an_object_under_kms_is_not_taken_for_an_md5() {
    ebb_sim::test(|| async {
        let s3_features = S3Features { encrypts_with_kms: true, ..S3Features::default() };
        let (s3, bytes) = (S3Server::start(), Bytes::from_static(b"encrypted"));
        s3.set_features(s3_features.clone());
        s3.put("key", bytes.clone());
        let plan = ClusterPlan { s3_features, ..ClusterPlan::default() };
        let cluster = SimCluster::start_on(plan, s3).await;
        let machine = cluster.new_client_machine("gateway");
        let bucket = connect_to_gateways(&cluster, vec![machine]).await;
        machine.start_process("gateway").spawn_detached(async move {
            let _gateway = start_gateway(&cluster).await;
            std::future::pending::<()>().await;
        });
        os::sleep(SECOND).await;
        let body = bucket.get("key", None, None).await.expect("a GET");
        assert_eq!(body.collect().await.expect("a body that passes the client's checks"), bytes);
    });
}

/// Whether the oracle accepts these requests, one after the other. `None` is a lost reply.
async fn is_accepted(requests: &[(Request, Option<Answer>)]) -> bool {
    let history = KeyHistory::default();
    for (request, answer) in requests {
        let number = history.begin(*request);
        os::sleep(SECOND).await;
        if answer.is_some() {
            history.end(number, *answer);
        }
        os::sleep(SECOND).await;
    }
    history.check("key").is_ok()
}

#[test]
fn the_oracle_refuses_stale_reads_and_two_winners_of_one_condition() {
    ebb_sim::test(|| async {
        let put = |version, condition| (Request::Put(version, condition), Some(Answer::Done));
        let read = |version| (Request::Read(Condition::None), Some(Answer::Found(Some(version))));
        let (first, lost) = (put(1, Condition::IfAbsent), (Request::Put(2, Condition::None), None));
        assert!(is_accepted(&[first, lost, read(1), read(2)]).await);
        assert!(!is_accepted(&[first, lost, read(2), read(1)]).await);
        assert!(!is_accepted(&[first, put(2, Condition::IfAbsent)]).await);
        assert!(
            !is_accepted(&[first, put(2, Condition::None), put(3, Condition::IfMatch(1))]).await
        );
    });
}
