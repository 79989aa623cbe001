//! S3 callers and gateways, and the oracle of their requests.

use ebb_sim::cluster::ClusterPlan;
use ebb_sim::faults::{FaultKind, FaultPlan};
use ebb_sim::oracles::objects::{Answer, Condition, KeyHistory, Request};
use ebb_sim::os;
use ebb_sim::scenario::run_plans;
use ebb_sim::workload::WorkloadPlan;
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
