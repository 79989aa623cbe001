//! Replicated groups between real nodes, with real rings, sockets and devices. The test plays the
//! metadata plane (PROTOCOL R41, R42, R44, R46, R47; I1).

use crate::common::client::*;
use crate::common::*;
use ebb_dataplane::NodeConfig;
use ebb_dataplane_protocol::control::{ControlReply, ControlRequest};
use ebb_dataplane_protocol::*;

const MIB: u64 = 1 << 20;

fn core(node: NodeId) -> CoreRef {
    CoreRef { node, core: CoreId(0) }
}

/// Gives all groups these members. `anew`: they get another primary.
async fn members(world: &World, in_sync: &[NodeId], syncing: &[NodeId], anew: bool) {
    world
        .change_map(|m| {
            let version = m.version;
            for entry in &mut m.pgs {
                entry.epoch = PgEpoch(entry.epoch.0 + 1);
                entry.members = in_sync.iter().map(|n| core(*n)).collect();
                entry.syncing = syncing.iter().map(|n| core(*n)).collect();
                if anew {
                    entry.since_map_version = version;
                }
            }
        })
        .await;
}

async fn client(world: &World, port: u16, session: u64) -> Client {
    let mut client = Client::new(world, port, session).await;
    client.map_version = world.meta().map.version;
    client.epoch = world.meta().map.pgs[0].epoch;
    client
}

#[tokio::test(flavor = "multi_thread")]
async fn an_acked_write_is_on_the_backups_device_after_both_are_killed() {
    let world = World::new(256 * MIB, 1).await;
    world.meta().many = true;
    let first = world.spawn().await;
    let beside = world.another("beside");
    let second = world.spawn_with(&beside).await;
    let (one, two) = (NODE, NodeId(NODE.0 + 1));
    world.beats(4).await;

    // Written before the group has another member, so it comes with the copy.
    let mut file = File::new(100);
    let alone = client(&world, first.port(), 11).await;
    assert_eq!(alone.present(&file).await, ReplyStatus::Ok);
    let before = pattern(1, 3 << 20);
    alone.write(&file, 0, 4096, &before).await;
    alone.write(&file, 1, 100, b"inside the journal").await;
    members(&world, &[one], &[two], false).await;
    let groups = usize::from(PGS);
    eventually("the primary asks to make the member in-sync", || {
        let membership_requests =
            world.meta().membership_requests.get(&one).cloned().unwrap_or_default();
        membership_requests.members_to_mark_in_sync.iter().filter(|w| w.member == core(two)).count()
            == groups
    })
    .await;
    members(&world, &[one, two], &[], false).await;

    // Written later: each ack means that both members have the write. Many writes at once, some as
    // large as possible.
    let both = client(&world, first.port(), 12).await;
    file.generation = Generation(1);
    assert_eq!(both.present(&file).await, ReplyStatus::Ok);
    let large = pattern(2, CHUNK_BYTES as usize);
    let whole = (4..12).map(|chunk| both.write(&file, chunk, 0, &large));
    let small: Vec<Vec<u8>> = (0..200).map(|n| pattern(n + 10, 5000)).collect();
    let many =
        small.iter().enumerate().map(|(n, data)| both.write(&file, 2, n as u32 * 5000, data));
    futures::future::join(futures::future::join_all(whole), futures::future::join_all(many)).await;
    let stats = MetaPeer::new(&world, first.port()).await.stats().await;
    assert!(stats.replicated >= 208 && stats.copied_bytes >= 3 << 20, "{stats:?}");
    assert_eq!(stats.members_syncing, 0);
    let stats = MetaPeer::new(&world, second.port()).await.stats().await;
    assert!(stats.followed >= 208, "{stats:?}");

    first.kill9();
    second.kill9();
    world.meta().behind.insert(one);
    world.meta().map.nodes.retain(|n| n.id == two);
    let second = world.spawn_with(&beside).await;
    members(&world, &[two], &[], true).await;
    let other = client(&world, second.port(), 13).await;
    file.least_map = other.map_version;
    assert_eq!(other.present(&file).await, ReplyStatus::Ok);
    assert!(other.read(&file, 0, 4096, before.len() as u32).await == before);
    assert_eq!(other.read(&file, 1, 100, 18).await, b"inside the journal");
    for chunk in 4..12 {
        assert!(other.read(&file, chunk, 0, CHUNK_BYTES).await == large, "chunk {chunk}");
    }
    for (n, data) in small.iter().enumerate() {
        assert!(other.read(&file, 2, n as u32 * 5000, 5000).await == *data, "write {n}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_its_backup_a_primary_acks_nothing_until_the_backup_is_dropped() {
    let world = World::new(64 * MIB, 1).await;
    world.meta().many = true;
    let first = world.start().await;
    let beside = world.another("beside");
    let second = world.spawn_with(&beside).await;
    let (one, two) = (NODE, NodeId(NODE.0 + 1));
    world.beats(4).await;
    members(&world, &[one, two], &[], false).await;
    let file = File::new(100);
    let before = client(&world, first.port(), 11).await;
    assert_eq!(before.present(&file).await, ReplyStatus::Ok);
    before.write(&file, 0, 0, b"on both").await;
    second.kill9();
    world.meta().behind.insert(two);

    let late = {
        let (before, file) = (before.clone(), file.clone());
        tokio::spawn(async move { before.write_status(&file, 0, 8192, b"on one").await })
    };
    eventually("the primary asks to drop the member", || {
        let membership_requests =
            world.meta().membership_requests.get(&one).cloned().unwrap_or_default();
        membership_requests.members_to_remove.iter().any(|w| w.member == core(two))
    })
    .await;
    assert!(!late.is_finished(), "nothing was answered meanwhile");
    members(&world, &[one], &[], false).await;
    // The write's epoch is over, so the client sends it again, and the window answers it.
    assert_ne!(late.await.expect("no panic"), ReplyStatus::Ok);
    let after = client(&world, first.port(), 11).await;
    assert_eq!(after.present(&file).await, ReplyStatus::Ok);
    after.write(&file, 0, 8192, b"on one").await;
    assert_eq!(after.read(&file, 0, 8192, 6).await, b"on one");
    first.shutdown().await;
}

/// A core that accepts connections but never answers: each attempt to connect lasts until the
/// timeout.
#[tokio::test(flavor = "multi_thread")]
async fn a_silent_backup_is_given_up_and_not_waited_for_when_it_is_added_again() {
    let world = World::new(64 * MIB, 1).await;
    world.meta().many = true;
    let first = world.start().await;
    let beside = world.another("beside");
    let second = world.spawn_with(&beside).await;
    let (one, two) = (NODE, NodeId(NODE.0 + 1));
    world.beats(4).await;
    members(&world, &[one, two], &[], false).await;
    let file = File::new(100);
    let before = client(&world, first.port(), 11).await;
    assert_eq!(before.present(&file).await, ReplyStatus::Ok);
    before.write(&file, 0, 0, b"on both").await;
    second.pause().await;
    world.meta().behind.insert(two);

    let late = {
        let (before, file) = (before.clone(), file.clone());
        tokio::spawn(async move { before.write_status(&file, 0, 8192, b"on one").await })
    };
    let given_up = || {
        let membership_requests =
            world.meta().membership_requests.get(&one).cloned().unwrap_or_default();
        membership_requests.members_to_remove.iter().any(|w| w.member == core(two))
    };
    eventually("the primary asks to drop the member", given_up).await;
    // The primary also asks this while it tries to connect, in every heartbeat.
    for _ in 0..14 {
        world.beats(1).await;
        assert!(given_up());
    }
    assert!(!late.is_finished(), "nothing was answered meanwhile");
    // The member is dropped and added again before the primary learns of either.
    world
        .change_map(|m| {
            for entry in &mut m.pgs {
                entry.epoch = PgEpoch(entry.epoch.0 + 2);
                entry.members = vec![core(one)];
                entry.syncing = vec![core(two)];
            }
        })
        .await;
    assert_ne!(late.await.expect("no panic"), ReplyStatus::Ok, "its epoch is over");
    let after = client(&world, first.port(), 11).await;
    assert_eq!(after.present(&file).await, ReplyStatus::Ok);
    let written = after.write_status(&file, 0, 8192, b"on one");
    let written = tokio::time::timeout(std::time::Duration::from_secs(10), written).await;
    assert_eq!(written.expect("the write must not wait for the member"), ReplyStatus::Ok);
    assert_eq!(after.read(&file, 0, 8192, 6).await, b"on one");
    world.beats(2).await;
    assert!(!given_up(), "it doesn't count, so the primary need not drop it");
    world.meta().behind.remove(&two);
    second.signal(nix::sys::signal::Signal::SIGCONT);
    eventually("the member gets a copy and may become in-sync", || {
        let membership_requests =
            world.meta().membership_requests.get(&one).cloned().unwrap_or_default();
        membership_requests.members_to_mark_in_sync.iter().filter(|w| w.member == core(two)).count()
            == usize::from(PGS)
    })
    .await;
    first.shutdown().await;
}

/// The epoch of the new primary comes late to the old one, which still has a lease. The freeze
/// stops its writes. The yield stops its reads, which could show data that the new primary has
/// overwritten.
#[tokio::test(flavor = "multi_thread")]
async fn a_primary_that_yielded_shows_nothing_that_the_next_may_have_overwritten() {
    let world = World::new(64 * MIB, 1).await;
    world.meta().many = true;
    let first = world.start().await;
    let second = world.spawn_with(&world.another("beside")).await;
    let (one, two) = (NODE, NodeId(NODE.0 + 1));
    world.beats(4).await;
    members(&world, &[one, two], &[], false).await;
    let mut file = File::new(100);
    let group = PgId::of_chunk(file.inode, ChunkIndex(0), PGS);
    let mut reader = client(&world, first.port(), 11).await;
    assert_eq!(reader.present(&file).await, ReplyStatus::Ok);
    reader.write(&file, 0, 0, b"before").await;

    // The primary yields, but the new epoch does not come, so it stays the primary.
    let meta = MetaPeer::new(&world, first.port()).await;
    let epoch = reader.epoch;
    for order in [ControlRequest::Freeze(group, epoch), ControlRequest::Yield(group, epoch)] {
        assert_eq!(meta.control(order).await, ControlReply::Done);
    }
    assert_eq!(reader.read_status(&file, 0, 0, 6).await, ReplyStatus::StaleEpoch);
    members(&world, &[one, two], &[], false).await;
    let late = meta.control(ControlRequest::Yield(group, epoch)).await;
    assert!(matches!(late, ControlReply::Refused(_)), "it stays the primary: {late:?}");
    (reader.map_version, reader.epoch) = (world.meta().map.version, PgEpoch(epoch.0 + 1));
    let epoch = reader.epoch;
    assert_eq!(reader.read(&file, 0, 0, 6).await, b"before");
    reader.write(&file, 0, 0, b"thawed").await;

    // The primary yields. Then come the new epoch and one in which it is not a member any more, but
    // it learns of neither.
    for order in [ControlRequest::Freeze(group, epoch), ControlRequest::Yield(group, epoch)] {
        assert_eq!(meta.control(order).await, ControlReply::Done);
    }
    world.meta().behind.insert(one);
    members(&world, &[two, one], &[], true).await;
    members(&world, &[two], &[], false).await;
    let writer = client(&world, second.port(), 12).await;
    file.least_map = writer.map_version;
    assert_eq!(writer.present(&file).await, ReplyStatus::Ok);
    assert_eq!(writer.read(&file, 0, 0, 6).await, b"thawed");
    writer.write(&file, 0, 0, b"behind").await;
    // By its old map it is still the primary, and it serves the other groups.
    let other = (1..1000).map(File::new);
    let other = other.into_iter().find(|f| PgId::of_chunk(f.inode, ChunkIndex(0), PGS) != group);
    let other = other.expect("some file is in another group");
    assert_eq!(reader.present(&other).await, ReplyStatus::Ok);
    assert_eq!(reader.read(&other, 0, 0, 6).await, [0; 6], "its lease lives");
    assert_eq!(reader.read_status(&file, 0, 0, 6).await, ReplyStatus::StaleEpoch);
    first.shutdown().await;
}

/// A truncate is journaled in the groups that the core leads at that time. In a group that it takes
/// over later, the truncate must be journaled before anything is served. Otherwise the truncated
/// data is back. Found by the simulation (seed 11, with an earlier version of the journal's
/// driver).
#[tokio::test(flavor = "multi_thread")]
async fn a_truncate_reaches_the_groups_that_are_taken_over_after_it_was_presented() {
    let world = World::new(64 * MIB, 1).await;
    world.meta().many = true;
    let first = world.spawn().await;
    let beside = world.another("beside");
    let second = world.spawn_with(&beside).await;
    let (one, two) = (NODE, NodeId(NODE.0 + 1));
    world.beats(4).await;
    members(&world, &[one, two], &[], false).await;
    let mut file = File::new(100);
    let group = PgId::of_chunk(file.inode, ChunkIndex(0), PGS);
    let before = client(&world, first.port(), 11).await;
    assert_eq!(before.present(&file).await, ReplyStatus::Ok);
    before.write(&file, 0, 0, &pattern(1, 8192)).await;

    // The core takes over the other groups first. No stream of this group is left.
    first.kill9();
    second.kill9();
    world.meta().behind.insert(one);
    let second = world.spawn_with(&beside).await;
    world.beats(2).await;
    world
        .change_map(|m| {
            let version = m.version;
            for (n, entry) in m.pgs.iter_mut().enumerate() {
                entry.epoch = PgEpoch(entry.epoch.0 + 1);
                if n != usize::from(group.0) {
                    entry.members = vec![core(two)];
                    entry.since_map_version = version;
                }
            }
        })
        .await;
    file.layout.version = LayoutVersion(2);
    file.layout.truncates =
        vec![PendingTruncate { last_truncated_write_generation: Generation(1), new_size_bytes: 0 }];
    file.generation = Generation(2);
    file.least_map = world.meta().map.version;
    let after = client(&world, second.port(), 12).await;
    assert_eq!(after.present(&file).await, ReplyStatus::Ok);

    members(&world, &[two], &[], true).await;
    let after = client(&world, second.port(), 12).await;
    file.least_map = after.map_version;
    assert_eq!(after.present(&file).await, ReplyStatus::Ok);
    assert!(after.read(&file, 0, 0, 8192).await == [0; 8192], "it was truncated");
}

/// A member gets the order to drop a group before it knows that it is not a member any more. It
/// still applies its primary's stream, which would build on freed blocks. Found by the simulation
/// (seed 2603).
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_behind_drops_nothing_before_it_knows_why() {
    let world = World::new(64 * MIB, 1).await;
    world.meta().many = true;
    let first = world.start().await;
    let second = world.spawn_with(&world.another("beside")).await;
    let (one, two) = (NODE, NodeId(NODE.0 + 1));
    world.beats(4).await;
    members(&world, &[one, two], &[], false).await;
    let file = File::new(100);
    let group = PgId::of_chunk(file.inode, ChunkIndex(0), PGS);
    let writer = client(&world, first.port(), 11).await;
    assert_eq!(writer.present(&file).await, ReplyStatus::Ok);
    writer.write(&file, 0, 0, b"on both").await;

    world.meta().behind.insert(two);
    members(&world, &[one], &[], false).await;
    let epoch = world.meta().map.pgs[usize::from(group.0)].epoch;
    let order = ControlRequest::DiscardPg(group, epoch, false);
    let meta = MetaPeer::new(&world, second.port()).await;
    let early = meta
        .connection
        .send_control_request(&order, TIMEOUT)
        .await
        .expect_err("it follows the group");
    assert_eq!(early.status(), Some(ReplyStatus::Busy));
    world.meta().behind.remove(&two);
    world.beats(4).await;
    assert_eq!(meta.control(order).await, ControlReply::Done);
    first.shutdown().await;
}

/// A backup that answers, but whose smaller device is full. If the group needs it, writers get
/// `NoSpace`, as from a full primary. Otherwise the primary asks to drop it (R56).
#[tokio::test(flavor = "multi_thread")]
async fn a_full_backup_is_asked_to_be_dropped_unless_it_is_needed() {
    let world = World::new(256 * MIB, 1).await;
    world.meta().many = true;
    let first = world.start().await;
    let small = NodeConfig { capacity_bytes: 64 * MIB, ..world.another("beside") };
    let _second = world.spawn_with(&small).await;
    let (one, two) = (NODE, NodeId(NODE.0 + 1));
    world.beats(4).await;
    world.meta().map.pgs.iter_mut().for_each(|e| e.min_in_sync = 2);
    members(&world, &[one, two], &[], false).await;
    let file = File::new(100);
    let before = client(&world, first.port(), 11).await;
    assert_eq!(before.present(&file).await, ReplyStatus::Ok);
    let piece = |n: u32| pattern(u64::from(n), MIB as usize);
    let mut written = 0;
    let refused = loop {
        let data = piece(written);
        match before.write_status(&file, written / 4, (written % 4) << 20, &data).await {
            ReplyStatus::Ok => written += 1,
            status => break status,
        }
        assert!(written < 64, "its device is smaller");
    };
    assert_eq!(refused, ReplyStatus::NoSpace, "after {written} MiB");
    let given_up = || {
        let membership_requests =
            world.meta().membership_requests.get(&one).cloned().unwrap_or_default();
        membership_requests.members_to_remove.iter().any(|w| w.member == core(two))
    };
    // The group takes no new writes, and refuses them immediately.
    let next = |n: u32| before.write_status(&file, written / 4, (n % 4) << 20, b"next");
    let until = std::time::Instant::now() + std::time::Duration::from_secs(8);
    while std::time::Instant::now() < until {
        let status = tokio::time::timeout(std::time::Duration::from_secs(5), next(written)).await;
        assert_eq!(status.expect("the write is answered"), ReplyStatus::NoSpace);
        world.beats(1).await;
        assert!(!given_up(), "too few would remain");
    }
    let back = before.read(&file, 0, 0, MIB as u32).await;
    assert!(back == piece(0), "what both have is served");

    // In the same epoch, the group does not need the backup any more.
    world.change_map(|m| m.pgs.iter_mut().for_each(|e| e.min_in_sync = 1)).await;
    eventually("the primary asks to drop the member", given_up).await;
    members(&world, &[one], &[], false).await;
    let after = client(&world, first.port(), 12).await;
    assert_eq!(after.present(&file).await, ReplyStatus::Ok);
    for n in written..written + 8 {
        after.write(&file, n / 4, (n % 4) << 20, &piece(n)).await;
    }
    for n in 0..written + 8 {
        assert!(after.read(&file, n / 4, (n % 4) << 20, MIB as u32).await == piece(n), "piece {n}");
    }
    first.shutdown().await;
}

/// R230. The journal of these nodes has the minimum size, where a record has at most 64 KiB.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_joins_although_a_chunks_writes_do_not_fit_into_one_record() {
    let world = World::new(64 * MIB, 1).await;
    world.meta().many = true;
    let first = world.spawn().await;
    let beside = world.another("beside");
    let second = world.spawn_with(&beside).await;
    let (one, two) = (NODE, NodeId(NODE.0 + 1));
    world.beats(4).await;
    let mut file = File::new(100);
    let never_confirms = |client| Client { unanswered_max: u64::MAX, ..client };
    let writer = never_confirms(client(&world, first.port(), 11).await);
    assert_eq!(writer.present(&file).await, ReplyStatus::Ok);
    let block = pattern(1, 4096);
    for _ in 0..40 {
        futures::future::join_all((0..50).map(|n| writer.write(&file, 0, n * 4096, &block))).await;
    }
    members(&world, &[one], &[two], false).await;
    eventually("the primary asks to make the member in-sync", || {
        let requests = world.meta().membership_requests.get(&one).cloned().unwrap_or_default();
        requests.members_to_mark_in_sync.len() == usize::from(PGS)
    })
    .await;
    members(&world, &[one, two], &[], false).await;

    first.kill9();
    world.meta().behind.insert(one);
    world.meta().map.nodes.retain(|n| n.id == two);
    members(&world, &[two], &[], true).await;
    let again = never_confirms(client(&world, second.port(), 11).await);
    file.least_map = again.map_version;
    assert_eq!(again.present(&file).await, ReplyStatus::Ok);
    // This has the sequence number of the first write, so it is a retry and changes nothing.
    again.write(&file, 0, 0, &pattern(2, 4096)).await;
    assert!(again.read(&file, 0, 0, 4096).await == block, "a write was applied twice");
}
