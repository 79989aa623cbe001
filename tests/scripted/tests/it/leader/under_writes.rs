//! Flushes, moves of groups and kills of the leader, while clients keep writing to data nodes.
//! No acknowledged write is lost.

use super::common::*;
use super::data_nodes::{MIB, OWNER, bytes, check, cluster, fs, on, place, until, write_at};
use ebb_bucket::Operation;
use ebb_client::OpenFlags;
use ebb_dataplane_protocol::{ChunkIndex, NodeState, PgId};
use ebb_metaplane_protocol::*;
use ebb_sim::s3::{FaultKind, FaultRule};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;
use tokio::sync::watch;

/// Without it, the simulated machines would write gigabytes each second.
const WRITER_PAUSE: Duration = Duration::from_millis(50);

/// Writes pieces of a file until the test stops it. Returns the expected content.
async fn writer(
    address: String,
    path: String,
    size: usize,
    seed: u64,
    mut stop: watch::Receiver<bool>,
) -> Vec<u8> {
    let fs = fs(&address).await;
    let mut rng = StdRng::seed_from_u64(seed);
    let mut content = bytes(&mut rng, size);
    let attr = fs.write_file(path.as_bytes(), &content, 0o600, OWNER).await.expect("written");
    let flags = OpenFlags { write: true, ..OpenFlags::default() };
    let file = fs.open(attr.inode, flags).await.expect("opened");
    while !*stop.borrow_and_update() {
        for _ in 0..4 {
            let len = rng.random_range(1..60_000);
            let at = rng.random_range(0..size - len);
            let piece = bytes(&mut rng, len);
            fs.write(file.handle, at as u64, &piece).await.expect("written");
            content[at..at + len].copy_from_slice(&piece);
        }
        fs.fsync(file.handle).await.expect("durable");
        tokio::time::sleep(WRITER_PAUSE).await;
    }
    fs.release(file.handle).await.expect("released");
    fs.close().await.expect("closed");
    content
}

async fn written_during(address: &str, mut during: impl AsyncFnMut()) -> Vec<(String, Vec<u8>)> {
    let (stop, stopped) = watch::channel(false);
    let mut writers = Vec::new();
    for (i, size) in [100_000, 3 * MIB, 20 * MIB].into_iter().enumerate() {
        let path = format!("w{i}");
        let task = writer(address.to_owned(), path.clone(), size, i as u64, stopped.clone());
        writers.push((path, tokio::spawn(task)));
    }
    during().await;
    let _ = stop.send(true);
    let mut files = Vec::new();
    for (path, task) in writers {
        files.push((path, task.await.expect("the writer saw no error")));
    }
    files
}

#[test]
fn flushes_during_writes_and_lost_replies_lose_nothing() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let mut config = world.config(7, "meta");
        config.timings.flush_after_ms = 50;
        let meta = world.start_with(config).await;
        let (nodes, c) = cluster(&world, &meta, 2).await;
        let files = written_during(&meta.address, async || {
            for (op, kind) in [
                (Operation::Put, FaultKind::LostReply),
                (Operation::CompleteMultipart, FaultKind::LostReply),
                (Operation::CompleteMultipart, FaultKind::InternalErrorAfter),
                (Operation::UploadPart, FaultKind::InternalError),
                (Operation::UploadPartCopy, FaultKind::LostReply),
                (Operation::CreateMultipart, FaultKind::SlowDown),
                (Operation::Put, FaultKind::LostRequest),
                (Operation::Head, FaultKind::SlowDown),
            ] {
                world.s3.add_rule(FaultRule::for_next_requests(op, 2, kind));
                c.flush().await;
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
            world.s3.clear_rules();
        })
        .await;
        c.settle().await;
        for (path, content) in &files {
            check(&world, path, content);
        }
        assert_eq!(world.keys(), ["w0", "w1", "w2"], "no conflict was made up");
        assert!(world.s3.rule_hit_count() > 0);
        nodes.stop().await;
        meta.stop().await;
    });
}

#[test]
fn groups_change_hands_under_writes_and_come_back_from_zero_nodes() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let mut config = world.config(7, "meta");
        config.timings.flush_after_ms = 200;
        let meta = world.start_with(config).await;
        let (nodes, c) = cluster(&world, &meta, 2).await;
        let files = written_during(&meta.address, async || {
            for round in 0..3 {
                place(&c, |_, nodes| on(nodes, round % 2)).await;
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        })
        .await;
        let reader = fs(&meta.address).await;
        for (path, content) in &files {
            let found = reader.read_file(path.as_bytes()).await.expect("read");
            assert!(found == content.as_slice(), "{path} after the moves");
        }
        // Removes all groups from the nodes: the bucket has everything, and a read asks for nodes.
        place(&c, |_, _| Vec::new()).await;
        c.settle().await;
        for (path, content) in &files {
            check(&world, path, content);
        }
        let address = meta.address.clone();
        let (path, content) = files[1].clone();
        let waiting = tokio::spawn(async move {
            let reader = fs(&address).await;
            reader.read_file(path.as_bytes()).await.expect("read") == content.as_slice()
        });
        until("the status asks for nodes", || async { c.status().await.wake_wanted }).await;
        place(&c, |pg, nodes| on(nodes, usize::from(pg) % 2)).await;
        assert!(waiting.await.expect("no panic"));
        assert!(!c.status().await.wake_wanted);
        // A node that reports that it holds nothing may leave.
        place(&c, |_, nodes| on(nodes, 0)).await;
        let gone = c.status().await.map.nodes[1].id;
        let call = AdminCall::SetNodeState { node: gone, state: NodeState::Gone };
        until("the node is gone", || async { c.admin(call.clone()).await.is_ok() }).await;
        let holder = c.status().await.map.nodes[0].id;
        let call = AdminCall::SetNodeState { node: holder, state: NodeState::Gone };
        assert!(c.admin(call).await.is_err(), "a node that holds groups never goes (I8)");
        for (path, content) in &files {
            let found = reader.read_file(path.as_bytes()).await.expect("read");
            assert!(found == content.as_slice(), "{path} in the end");
        }
        nodes.stop().await;
        meta.stop().await;
    });
}

/// A group that no node is to hold is frozen while it is flushed. S3 refuses that here.
#[test]
fn a_group_that_was_to_leave_all_nodes_and_stays_takes_writes_again() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = world.start(7, "meta").await;
        let (nodes, c) = cluster(&world, &meta, 2).await;
        place(&c, |_, nodes| on(nodes, 0)).await;
        let fs = fs(&meta.address).await;
        let attr = fs.write_file(b"f", &[1; MIB], 0o600, OWNER).await.expect("written");
        world.s3.add_rule(FaultRule::for_every_request(Operation::Put, FaultKind::SlowDown));
        let map = c.status().await.map;
        let (pg, _) = map.pg_of(attr.inode, ChunkIndex(0)).expect("placed");
        c.admin(AdminCall::MovePg { pg, to: Vec::new() }).await.expect("begun");
        // The group is frozen when a write has to wait.
        let waiting = loop {
            let address = meta.address.clone();
            let write = async move {
                write_at(&self::fs(&address).await, attr.inode, 0, &[2; MIB]).await;
            };
            let mut write = tokio::spawn(write);
            match tokio::time::timeout(Duration::from_secs(1), &mut write).await {
                Err(_) => break write,
                Ok(done) => done.expect("written"),
            }
        };
        c.admin(AdminCall::MovePg { pg, to: on(&map.nodes, 0) }).await.expect("it stays");
        waiting.await.expect("written");
        until("the move to end", || async { c.status().await.moves.is_empty() }).await;
        world.s3.clear_rules();
        c.settle().await;
        check(&world, "f", &[2; MIB]);
        nodes.stop().await;
        meta.stop().await;
    });
}

#[test]
fn a_leader_killed_in_the_middle_of_flushes_and_moves_loses_nothing() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let mut config = world.config(7, "meta");
        config.timings.flush_after_ms = 20;
        let mut process = world.start_with(config.clone()).await;
        let address = process.address.clone();
        let (nodes, c) = cluster(&world, &process, 2).await;
        let files = written_during(&address, async || {
            for round in 0..8u64 {
                tokio::time::sleep(Duration::from_millis(150 + 37 * round)).await;
                if round % 2 == 1 {
                    // Some replies are still in flight when the leader is killed.
                    let slow = FaultKind::DelayReply { ms: 300 };
                    world.s3.add_rule(FaultRule::for_next_requests(Operation::Put, 3, slow));
                }
                let map = c.status().await.map;
                for pg in (0..map.pgs.len() as u16).step_by(5) {
                    let to = on(&map.nodes, (usize::from(pg) + round as usize) % 2);
                    c.admin(AdminCall::MovePg { pg: PgId(pg), to }).await.expect("begun");
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
                process.kill();
                process = world.start_with(config.clone()).await;
            }
        })
        .await;
        world.s3.clear_rules();
        let reader = fs(&address).await;
        for (path, content) in &files {
            let found = reader.read_file(path.as_bytes()).await.expect("read");
            assert!(found == content.as_slice(), "{path} as a reader sees it");
        }
        c.settle().await;
        for (path, content) in &files {
            check(&world, path, content);
        }
        assert_eq!(world.keys(), ["w0", "w1", "w2"], "no conflict was made up");
        nodes.stop().await;
        process.kill();
    });
}
