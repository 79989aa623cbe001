//! S3 loses replies, fails and acts late: no acknowledged change is lost, and none is done twice
//! (I1, I3, I7).

use super::common::*;
use ebb_bucket::Operation;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::*;
use ebb_sim::s3::{FaultKind, FaultRule};
use std::time::{Duration, Instant};

const ROOT: InodeId = InodeId::ROOT;

#[test]
fn a_lost_reply_of_put_copy_and_delete_is_resolved_by_a_lookup() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let keys = ["body0", "body1", "body2"];
        for key in keys {
            world.put(key, b"a body that S3 copies");
        }
        let meta = world.start(7, "meta").await;
        let c = meta.session().await;
        let kinds = [FaultKind::LostReply, FaultKind::InternalErrorAfter, FaultKind::LostRequest];
        for (round, kind) in kinds.into_iter().enumerate() {
            let rest = &keys[round..];
            c.touch(ROOT, "f").await;
            world.s3.add_rule(
                FaultRule::for_next_requests(Operation::Put, 1, kind.clone())
                    .with_key_containing("f"),
            );
            c.settle().await;
            assert_eq!(world.keys(), [rest, &["f"]].concat(), "{kind:?}");

            world.s3.add_rule(FaultRule::for_next_requests(Operation::Copy, 1, kind.clone()));
            c.rename(ROOT, keys[round], ROOT, "g", 0).await.expect("renamed");
            c.settle().await;
            assert_eq!(world.keys(), [&rest[1..], &["f", "g"]].concat(), "{kind:?}");

            world.s3.add_rule(FaultRule::for_next_requests(Operation::Delete, 1, kind.clone()));
            c.unlink(ROOT, "g").await.expect("removed");
            c.settle().await;
            c.unlink(ROOT, "f").await.expect("removed");
            c.settle().await;
            assert_eq!(world.keys(), rest[1..], "{kind:?}");
            assert_eq!(world.s3.remaining_rules(), Vec::new(), "every fault was used");
        }
        assert_eq!(c.names(ROOT, 10).await, Vec::<String>::new(), "no conflict was made up");
        meta.stop().await;
    });
}

#[test]
fn a_name_made_anew_is_not_hit_by_the_delete_of_its_predecessor() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = world.start(7, "meta").await;
        let c = meta.session().await;
        for round in 0..10 {
            c.touch(ROOT, "f").await;
            c.flush().await;
            if round % 2 == 0 {
                let slow = FaultKind::Delay { ms: 100 };
                world.s3.add_rule(FaultRule::for_next_requests(Operation::Delete, 1, slow));
            }
            c.unlink(ROOT, "f").await.expect("removed");
            let again = c.touch(ROOT, "f").await;
            c.settle().await;
            let info = world.head("f").await.expect("there");
            let tag = ebb_bucket::ObjectWriterTag::from_metadata(&info.metadata).expect("ours");
            assert_eq!(tag.inode, again.0);
            c.unlink(ROOT, "f").await.expect("removed");
            c.settle().await;
            assert_eq!(world.keys(), Vec::<String>::new());
            world.s3.clear_rules();
        }
        meta.stop().await;
    });
}

/// A metadata server that gives up a lost request soon, though it is valid for `valid_ms`.
async fn start_with_short_resolve(world: &World, valid_ms: u64) -> Meta {
    let mut config = world.config(7, "meta");
    config.timings.resolve_after_ms = 50;
    config.timings.request_valid_ms = valid_ms;
    world.start_with(config).await
}

async fn tag_at(world: &World, key: &str) -> Option<u64> {
    let info = world.head(key).await?;
    ebb_bucket::ObjectWriterTag::from_metadata(&info.metadata).map(|tag| tag.inode)
}

#[test]
fn a_lost_conditional_delete_delays_a_shutdown_by_less_than_a_minute() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = start_with_short_resolve(&world, 3_600_000).await;
        let c = meta.session().await;
        c.touch(ROOT, "gone").await;
        c.settle().await;
        let lose = FaultRule::for_next_requests(Operation::Delete, 1, FaultKind::LostReply);
        world.s3.add_rule(lose.with_key_containing("gone"));
        c.unlink(ROOT, "gone").await.expect("removed");
        c.flush().await;
        let reply = c.admin(AdminCall::Shutdown { abandon: false }).await.expect("begun");
        let AdminReply::Flushed(report) = reply else { panic!("not a report: {reply:?}") };
        let seconds = report.failed_paths_and_reasons.iter().find_map(|(_, why)| {
            why.split_once("expires in ")?.1.strip_suffix(" s")?.parse::<u64>().ok()
        });
        assert!(seconds.is_some_and(|seconds| seconds <= 50), "{report:?}");
        meta.stop().await;
    });
}

#[test]
fn a_delete_that_arrives_late_does_not_hit_an_equal_file_made_anew() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = start_with_short_resolve(&world, 3_000).await;
        let c = meta.session().await;
        c.touch(ROOT, "f").await;
        c.settle().await;
        let late = Duration::from_millis(2_000);
        let kind = FaultKind::Late { ms: late.as_millis() as u64 };
        world.s3.add_rule(
            FaultRule::for_next_requests(Operation::Delete, 1, kind).with_key_containing("f"),
        );
        let sent = Instant::now();
        c.unlink(ROOT, "f").await.expect("removed");
        // That makes the delete due at once.
        c.admin(AdminCall::Flush { inode: ROOT, wait: false }).await.expect("begun");
        while world.head("f").await.is_some() {
            assert!(sent.elapsed() < late, "the delete was not repeated in time");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // The same name and the same (empty) content, so the etag is the same.
        let again = c.touch(ROOT, "f").await;
        let mut was_clean = false;
        // Doesn't wait for the flush: a waiting one returns only when the key is free.
        c.admin(AdminCall::Flush { inode: ROOT, wait: false }).await.expect("begun");
        while sent.elapsed() < late + Duration::from_millis(500) {
            tokio::time::sleep(Duration::from_millis(20)).await;
            let dirty = c.lookup(ROOT, "f").await.expect("named").is_dirty;
            was_clean |= !dirty;
            let there = tag_at(&world, "f").await == Some(again.0);
            assert!(dirty || there, "{:?}: clean, and not in the bucket", sent.elapsed());
        }
        assert!(!was_clean, "the late delete could have deleted a clean file");
        // Once the late request was applied, the flush ends.
        c.settle().await;
        assert_eq!(tag_at(&world, "f").await, Some(again.0));
        meta.stop().await;
    });
}

#[test]
fn a_put_that_arrives_late_does_not_bring_a_removed_file_back() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = start_with_short_resolve(&world, 3_000).await;
        let c = meta.session().await;
        let late = Duration::from_millis(2_000);
        let kind = FaultKind::Late { ms: late.as_millis() as u64 };
        world.s3.add_rule(
            FaultRule::for_next_requests(Operation::Put, 1, kind.clone()).with_key_containing("f"),
        );
        let sent = Instant::now();
        c.touch(ROOT, "f").await;
        // The request is lost, looked up, and repeated.
        while c.lookup(ROOT, "f").await.expect("named").is_dirty {
            c.flush().await;
        }
        assert!(sent.elapsed() < late, "the put was not repeated in time");
        c.unlink(ROOT, "f").await.expect("removed");
        // This file is removed while its first store is still in flight.
        world.s3.add_rule(
            FaultRule::for_next_requests(Operation::Put, 1, kind).with_key_containing("g"),
        );
        c.touch(ROOT, "g").await;
        let flush = Client::open(client(&meta.address), 2).await;
        let flush = tokio::spawn(async move { flush.flush().await });
        while world.s3.rule_hit_count() < 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        c.unlink(ROOT, "g").await.expect("removed");
        flush.await.expect("no panic");
        let mut gone = false;
        while sent.elapsed() < late + Duration::from_millis(500) {
            let there = world.head("f").await.is_some();
            assert!(!(gone && there), "{:?}: the removed file came back", sent.elapsed());
            gone |= !there;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        c.settle().await;
        assert_eq!(world.keys(), Vec::<String>::new());
        assert_eq!(c.names(ROOT, 10).await, Vec::<String>::new());
        meta.stop().await;
    });
}

/// The lost request names an etag that other content can't have, so nothing waits for it.
#[test]
fn other_content_does_not_wait_for_a_lost_request() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = start_with_short_resolve(&world, 60_000).await;
        let c = meta.session().await;
        c.touch(ROOT, "f").await;
        c.settle().await;
        world.s3.add_rule(
            FaultRule::for_next_requests(Operation::Delete, 1, FaultKind::LostRequest)
                .with_key_containing("f"),
        );
        c.unlink(ROOT, "f").await.expect("removed");
        let begun = Instant::now();
        while world.head("f").await.is_some() {
            assert!(begun.elapsed() < Duration::from_secs(10), "the delete was not repeated");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        c.symlink(ROOT, "f", "somewhere else").await.expect("made");
        c.touch(ROOT, "other").await;
        let report = c.flush().await;
        assert_eq!(
            (report.dirty_inode_count, &report.failed_paths_and_reasons[..]),
            (0, &[][..]),
            "{report:?}"
        );
        assert_eq!(world.keys(), ["f", "other"]);
        // The status counts the key that does wait.
        assert_eq!(c.status().await.pending_keys, 1);
        meta.stop().await;
    });
}
