//! A cluster on a store of Google or Azure.

use super::rig::{MIB, MINUTE, plan, random_bytes, run, wait_for};
use crate::common::SECOND;
use ebb_bucket::{Operation, StoreKind};
use ebb_sim::s3::{FaultKind, FaultRule, S3Features};
use tokio::time::sleep;

/// The Complete lands after the upload's abort, and after a request to S3 would have expired. So
/// the object stays for good if the leader takes either for a fence (R235).
fn remove_file_after_lost_complete(store: StoreKind) {
    run(async move |rig| {
        let mut plan = plan();
        plan.s3_features = S3Features::default().with_store(store);
        (plan.timings.request_valid_ms, plan.timings.token_valid_ms) = (20_000, 90_000);
        rig.start(plan).await;
        let (complete, late) = (Operation::CompleteMultipart, FaultKind::Late { ms: 60_000 });
        rig.s3.add_rule(FaultRule::for_next_requests(complete, 1, late).with_key_containing("big"));
        // A second upload that lands would make the first one's condition false.
        let denied = FaultRule::for_every_request(complete, FaultKind::Denied);
        rig.s3.add_rule(denied.with_key_containing("big"));
        let client = rig.library().await;
        client.write("big", random_bytes(17 * MIB)).await;
        rig.begin_flush().await;
        wait_for("the Complete", MINUTE, async || rig.s3.rule_hit_count() > 0).await;
        sleep(3 * SECOND).await;
        client.unlink("big").await;

        let has_landed = async || rig.s3.changes().iter().any(|change| change.key == "big");
        wait_for("the late Complete", MINUTE, has_landed).await;
        wait_for("the delete", 2 * MINUTE, async || rig.s3.get("big").is_none()).await;
        assert!(!client.exists("big").await);
    });
}

#[test]
fn a_removed_file_stays_removed_after_a_late_compose_on_google() {
    remove_file_after_lost_complete(StoreKind::Google);
}

#[test]
fn a_removed_file_stays_removed_after_a_late_block_list_on_azure() {
    remove_file_after_lost_complete(StoreKind::Azure);
}

mod long {
    use super::*;

    /// Each PUT may still land, so the key reaches its limit of lost requests (R33).
    #[test]
    fn a_key_with_too_many_lost_requests_is_named_and_stored_when_they_expire() {
        run(async |rig| {
            let mut plan = plan();
            plan.s3_features = S3Features::default().with_store(StoreKind::Google);
            (plan.timings.request_valid_ms, plan.timings.token_valid_ms) = (20_000, 300_000);
            rig.start(plan).await;
            rig.library().await.write_synced("f", "x").await;
            rig.choose_faults(|request| {
                let is_upload = request.operation == Operation::Put && request.key == "f";
                is_upload.then_some(FaultKind::InternalError)
            });
            while rig.seen(Operation::Put, "f").len() < 64 {
                rig.try_flush().await;
            }
            sleep(20 * SECOND).await;
            assert_eq!(rig.seen(Operation::Put, "f").len(), 64);
            assert!(rig.has_warning("/f is overdue").await);
            rig.serve_all();
            wait_for("the file", 6 * MINUTE, async || rig.has("f", "x")).await;
        });
    }
}
