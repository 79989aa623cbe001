//! Everything that a node refuses: unknown peers, forgeries, stale grants and maps, garbage. Each
//! refusal is counted, and other clients do not notice it (I5, I12).

use crate::common::client::*;
use crate::common::*;
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_dataplane_protocol::checksum::per_block_checksums;
use ebb_dataplane_protocol::control::{ControlReply, ControlRequest};
use ebb_dataplane_protocol::data::encode_checksums;
use ebb_dataplane_protocol::*;
use ebb_rpc::blocking::BlockingConnection;
use ebb_rpc::{CallerIdentity, Connection, RpcError};
use std::io::{ErrorKind, Read, Write};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const MIB: u64 = 1 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn forged_and_stale_grants_are_refused_and_counted() {
    let world = World::new(64 * MIB, 1).await;
    let node = world.start().await;
    world.beats(2).await;
    let client = Client::new(&world, node.port(), 5).await;
    let meta = MetaPeer::new(&world, node.port()).await;
    let file = File::new(1);
    // Signed with another key, altered, of another cluster, and of another session.
    let forged = SignedGrant::sign(
        &file.grant(client.session),
        &ClusterKey::new([9; 32]),
        ProtocolVersion::NEWEST,
    );
    assert_eq!(client.present_signed(&forged).await, ReplyStatus::Forbidden);
    let mut altered = file.signed(client.session);
    altered.encoded_grant[3] ^= 1;
    assert_eq!(client.present_signed(&altered).await, ReplyStatus::Forbidden);
    let other = FileAccessGrant { cluster: ClusterId(1), ..file.grant(client.session) };
    let other = SignedGrant::sign(&other, &key(), ProtocolVersion::NEWEST);
    assert_eq!(client.present_signed(&other).await, ReplyStatus::Forbidden);
    assert_eq!(client.present_signed(&file.signed(SessionId(6))).await, ReplyStatus::Forbidden);
    assert_eq!(meta.stats().await.refused_grants, 4);

    // A read grant does not allow writes, and a grant allows nothing past its limit.
    let reader = File { mode: AccessGrantMode::Read, ..file.clone() };
    assert_eq!(client.present(&reader).await, ReplyStatus::Ok);
    assert_eq!(client.write_status(&reader, 0, 0, b"x").await, ReplyStatus::NeedGrant);
    assert_eq!(client.read_status(&reader, 0, 0, 10).await, ReplyStatus::Ok);
    let small = File { inode: InodeId(2), alloc_limit: 4096, ..file.clone() };
    assert_eq!(client.present(&small).await, ReplyStatus::Ok);
    assert_eq!(client.write_status(&small, 0, 0, &[1; 4096]).await, ReplyStatus::Ok);
    assert_eq!(client.write_status(&small, 0, 1, &[1; 4096]).await, ReplyStatus::NeedGrant);

    // The context names another client's session.
    let other_session = Client { session: SessionId(99), ..client.clone() };
    assert_eq!(other_session.write_status(&small, 0, 0, b"x").await, ReplyStatus::Forbidden);

    // An older layout, an older generation, and a generation that was not presented yet.
    let mut newer = File { inode: InodeId(3), ..file.clone() };
    newer.layout.version = LayoutVersion(5);
    newer.generation = Generation(4);
    assert_eq!(client.present(&newer).await, ReplyStatus::Ok);
    let mut older = newer.clone();
    older.layout.version = LayoutVersion(4);
    assert_eq!(client.present(&older).await, ReplyStatus::StaleLayout);
    assert_eq!(client.read_status(&older, 0, 0, 10).await, ReplyStatus::StaleLayout);
    let behind = File { generation: Generation(3), ..newer.clone() };
    assert_eq!(client.write_status(&behind, 0, 0, b"x").await, ReplyStatus::StaleGeneration);
    let ahead = File { generation: Generation(5), ..newer.clone() };
    assert_eq!(client.write_status(&ahead, 0, 0, b"x").await, ReplyStatus::NeedGrant);
    let mut content = newer.clone();
    content.layout.content_id = ContentId(77);
    assert_eq!(client.read_status(&content, 0, 0, 10).await, ReplyStatus::StaleLayout);
    // The generation is sealed.
    let seal = |generation_to_seal| {
        let item = control::WriteGenerationSealRequest {
            inode: InodeId(3),
            generation_to_seal,
            write_offset_limit: 1,
        };
        ControlRequest::Seal(MapVersion(1), vec![item])
    };
    assert!(matches!(meta.control(seal(Generation(4))).await, ControlReply::Sealed(_)));
    assert_eq!(client.write_status(&newer, 0, 0, b"x").await, ReplyStatus::StaleGeneration);
    // Only the metadata plane may send control requests; operators' tools may read counters.
    let error = client
        .connection
        .send_control_request(&ControlRequest::Stats, TIMEOUT)
        .await
        .expect_err("refused");
    assert_eq!(error.status(), Some(ReplyStatus::Forbidden));
    let operator = world.connect(node.port(), CallerRole::Controller, 0).await;
    let stats =
        operator.send_control_request(&ControlRequest::Stats, TIMEOUT).await.expect("answered");
    let ControlReply::Stats(stats) = stats else { panic!("{stats:?}") };
    assert!((1..=stats.journal_records).contains(&stats.journal_batches), "{stats:?}");
    for control in [ControlRequest::EvictClean(Vec::new()), ControlRequest::PgStatus(PgId(0))] {
        let error = operator.send_control_request(&control, TIMEOUT).await.expect_err("refused");
        assert_eq!(error.status(), Some(ReplyStatus::Forbidden));
    }
    // A write whose bytes do not match its checksums.
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    let header = Header {
        inode: file.inode,
        length_in_chunk: 8,
        pg: PgId::of_chunk(file.inode, ChunkIndex(0), PGS),
        ..Header::request(Opcode::Write, 0)
    };
    let mut body = client.context(&file, client.next_sequence()).encode().to_vec();
    body.extend(encode_checksums(&per_block_checksums(0, b"12345678")));
    let reply = client
        .connection
        .call(header, body.into(), bytes::Bytes::from_static(b"12345679"), TIMEOUT)
        .await
        .expect("answered");
    assert_eq!(reply.header.status, ReplyStatus::Corrupt);
    assert!(client.read(&file, 0, 0, 8).await.iter().all(|b| *b == 0), "nothing was written");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_closes_only_its_own_connection() {
    let world = World::new(64 * MIB, 1).await;
    let node = world.start().await;
    world.beats(2).await;
    let client = Client::new(&world, node.port(), 5).await;
    let file = File::new(1);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    client.write(&file, 0, 0, b"before").await;
    let meta = MetaPeer::new(&world, node.port()).await;
    let address = format!("127.0.0.1:{}", node.port());

    let good = Header::request(Opcode::Read, 1).encode();
    let mut long_body = Header::request(Opcode::Hello, 1);
    long_body.body_bytes = 5000;
    let mut payload = Header::request(Opcode::Hello, 1);
    payload.payload_bytes = 4 << 20;
    let garbage: Vec<Vec<u8>> = vec![
        b"GET / HTTP/1.1\r\nHost: somewhere\r\nAccept: everything and more of it, please\r\n\r\n"
            .to_vec(),
        vec![0xff; 64],
        good.to_vec(),
        long_body.encode().to_vec(),
        payload.encode().to_vec(),
        pattern(1, 100_000),
    ];
    let before = meta.stats().await.refused_handshakes;
    for bytes in &garbage {
        let mut socket = TcpStream::connect(&address).await.expect("connects");
        let _ = socket.write_all(bytes).await;
        let mut rest = Vec::new();
        let read = tokio::time::timeout(TIMEOUT, socket.read_to_end(&mut rest)).await;
        // A reset of the connection is fine too.
        let _ = read.expect("closed by the node");
        assert!(rest.is_empty(), "an unauthenticated peer gets no reply");
    }
    let refused = || async { meta.stats().await.refused_handshakes - before };
    assert_eq!(refused().await, garbage.len() as u64);

    // Authenticated peers that send invalid frames: a write with a wrong length, a body with a
    // wrong checksum, an opcode of another port.
    let before = meta.stats().await.refused_frames;
    for bad in [
        {
            let mut h = Header::request(Opcode::Write, 1);
            h.length_in_chunk = 10;
            h.payload_bytes = 11;
            h
        },
        {
            let mut h = Header::request(Opcode::Control, 1).with_body(b"abcd");
            h.body_crc ^= 1;
            h
        },
        Header::request(Opcode::Meta, 1),
        Header::request(Opcode::Read, 1).with_body(b"short"),
        Header::request(Opcode::Read, 1).reply(ReplyStatus::Ok),
    ] {
        let mut frame = bad.encode().to_vec();
        frame.extend(match bad.opcode {
            Opcode::Control => &b"abcd"[..],
            Opcode::Read if bad.body_bytes > 0 => &b"short"[..],
            _ => &b""[..],
        });
        for should_offer_to_skip_tls in [false, true] {
            let identity = CallerIdentity {
                should_offer_to_skip_tls,
                ..CallerIdentity::new(key(), CallerRole::Client)
            };
            let socket = std::net::TcpStream::connect(&address).expect("connects");
            socket.set_read_timeout(Some(TIMEOUT)).expect("set");
            let mut stream = BlockingConnection::connect(socket, &identity).expect("proved");
            // Sends single bytes: parsing must not depend on how the bytes arrive.
            frame.chunks(1).for_each(|byte| drop(stream.write_all(byte)));
            let end = stream.read_to_end(&mut Vec::new());
            assert!(!end.is_err_and(|e| e.kind() == ErrorKind::WouldBlock), "it is closed");
        }
    }
    assert_eq!(meta.stats().await.refused_frames - before, 10);
    // Other clients are not affected.
    assert_eq!(client.read(&file, 0, 0, 6).await, b"before");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_key_or_cluster_gets_no_further_than_the_handshake() {
    let world = World::new(64 * MIB, 1).await;
    let node = world.start().await;
    world.beats(2).await;
    let address = format!("127.0.0.1:{}", node.port());
    let wrong = CallerIdentity::new(ClusterKey::new([1; 32]), CallerRole::Meta);
    let e = Connection::connect(&address, &wrong, TIMEOUT).await.expect_err("refused");
    assert!(matches!(e, RpcError::WrongKey { .. }), "{e}");
    let other =
        CallerIdentity { cluster: ClusterId(99), ..CallerIdentity::new(key(), CallerRole::Meta) };
    let e = Connection::connect(&address, &other, TIMEOUT).await.expect_err("refused");
    assert!(e.to_string().contains("cluster"), "{e}");
    let meta = MetaPeer::new(&world, node.port()).await;
    // The client with the wrong key tells the node after it has given up.
    let end = std::time::Instant::now() + TIMEOUT;
    while meta.stats().await.refused_handshakes != 2 {
        assert!(std::time::Instant::now() < end, "both are counted");
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newer_connection_of_a_lane_closes_the_older_one() {
    let world = World::new(64 * MIB, 1).await;
    let node = world.start().await;
    world.beats(2).await;
    let older = Client::new(&world, node.port(), 5).await;
    let file = File::new(1);
    assert_eq!(older.present(&file).await, ReplyStatus::Ok);
    let newer = Client::new(&world, node.port(), 5).await;
    eventually("the older is closed", || older.connection.is_closed()).await;
    // Grants belong to the session, not to the connection.
    newer.write(&file, 0, 0, b"new").await;
    // Connections of another lane and of another session stay open.
    let identity = CallerIdentity {
        session: SessionId(5),
        connection_index: 1,
        ..CallerIdentity::new(key(), CallerRole::Client)
    };
    let address = format!("127.0.0.1:{}", node.port());
    let lane = Connection::connect(&address, &identity, TIMEOUT).await.expect("connects");
    let _other = Client::new(&world, node.port(), 6).await;
    newer.write(&file, 0, 0, b"still").await;
    assert!(!newer.connection.is_closed() && !lane.is_closed());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn maps_and_epochs_have_to_agree() {
    let world = World::new(64 * MIB, 1).await;
    let node = world.start().await;
    world.beats(2).await;
    let mut client = Client::new(&world, node.port(), 5).await;
    let meta = MetaPeer::new(&world, node.port()).await;
    let mut file = File::new(1);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    client.write(&file, 0, 0, b"one").await;
    let pg = PgId::of_chunk(file.inode, ChunkIndex(0), PGS);

    // The client has a newer map: the node asks for the map, and meanwhile answers `Busy`.
    client.map_version = MapVersion(2);
    assert_eq!(client.read_status(&file, 0, 0, 3).await, ReplyStatus::Busy);
    world.change_map(|m| m.pgs[usize::from(pg.0)].moving = true).await;
    assert_eq!(client.read(&file, 0, 0, 3).await, b"one");
    assert_eq!(client.write_status(&file, 0, 0, b"two").await, ReplyStatus::Frozen);
    // In a new epoch, older grants are not valid.
    world
        .change_map(|m| {
            let version = m.version;
            let entry = &mut m.pgs[usize::from(pg.0)];
            entry.moving = false;
            entry.epoch = PgEpoch(2);
            entry.since_map_version = version;
        })
        .await;
    assert_eq!(client.read_status(&file, 0, 0, 3).await, ReplyStatus::StaleEpoch);
    client.map_version = MapVersion(3);
    client.epoch = PgEpoch(2);
    assert_eq!(client.read_status(&file, 0, 0, 3).await, ReplyStatus::StaleEpoch, "an old grant");
    file.least_map = MapVersion(3);
    file.alloc_limit *= 2;
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    client.write(&file, 0, 0, b"two").await;
    assert_eq!(client.read(&file, 0, 0, 3).await, b"two");

    // A freeze holds until its epoch is over; then the group goes to another node.
    assert_eq!(meta.control(ControlRequest::Freeze(pg, PgEpoch(2))).await, ControlReply::Done);
    assert_eq!(client.write_status(&file, 0, 0, b"x").await, ReplyStatus::Frozen);
    assert_eq!(client.read(&file, 0, 0, 3).await, b"two");
    world.change_map(|m| m.pgs[usize::from(pg.0)].epoch = PgEpoch(3)).await;
    (client.map_version, client.epoch) = (MapVersion(4), PgEpoch(3));
    let late = meta.control(ControlRequest::Freeze(pg, PgEpoch(2))).await;
    assert!(matches!(late, ControlReply::Refused(_)), "the move was given up: {late:?}");
    client.write(&file, 0, 0, b"six").await;
    let ControlReply::Pg(held) = meta.control(ControlRequest::PgStatus(pg)).await else { panic!() };
    assert_eq!((held.dirty_inodes, held.is_frozen), (vec![file.inode], false));
    assert!(held.dirty_bytes > 0);
    eventually("the heartbeat names the dirty group", || world.meta().dirty_groups.contains(&pg))
        .await;
    let release = ControlRequest::ReleasePg(pg, PgEpoch(4));
    assert!(matches!(meta.control(release.clone()).await, ControlReply::Refused(_)), "dirty");
    assert_eq!(
        meta.control(ControlRequest::DropInodes(client.map_version, vec![file.inode])).await,
        ControlReply::Done
    );
    assert_eq!(meta.control(release).await, ControlReply::Done);
    let other = File {
        inode: (2..)
            .map(InodeId)
            .find(|i| PgId::of_chunk(*i, ChunkIndex(0), PGS) == pg)
            .expect("one"),
        ..file.clone()
    };
    assert_eq!(client.present(&other).await, ReplyStatus::Ok);
    assert_eq!(client.write_status(&other, 0, 0, b"x").await, ReplyStatus::StaleEpoch, "released");
    // A dropped inode stays dropped, even for a client with a valid grant.
    assert_eq!(client.present(&file).await, ReplyStatus::StaleLayout);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_comes_back_before_its_release_takes_writes() {
    let world = World::new(64 * MIB, 1).await;
    let node = world.start().await;
    let meta = MetaPeer::new(&world, node.port()).await;
    let mut client = Client::new(&world, node.port(), 5).await;
    let mut file = File::new(1);
    let pg = PgId::of_chunk(file.inode, ChunkIndex(0), PGS);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    client.write(&file, 0, 0, b"one").await;
    // The group moves away in epoch 2, but the order to release it is late.
    assert_eq!(meta.control(ControlRequest::Freeze(pg, PgEpoch(1))).await, ControlReply::Done);
    assert_eq!(client.write_status(&file, 0, 0, b"two").await, ReplyStatus::Frozen);
    // In epoch 3 the group is back.
    world
        .change_map(|m| {
            let version = m.version;
            let entry = &mut m.pgs[usize::from(pg.0)];
            entry.epoch = PgEpoch(3);
            entry.since_map_version = version;
            client.map_version = version;
        })
        .await;
    client.epoch = PgEpoch(3);
    file.least_map = client.map_version;
    file.alloc_limit *= 2;
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while client.write_status(&file, 0, 0, b"two").await != ReplyStatus::Ok {
        assert!(std::time::Instant::now() < deadline, "frozen for ever");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // The late release of epoch 2 changes nothing.
    let late = meta.control(ControlRequest::ReleasePg(pg, PgEpoch(2))).await;
    assert!(matches!(late, ControlReply::Refused(_)), "{late:?}");
    assert_eq!(client.read(&file, 0, 0, 3).await, b"two");
    // A freeze of the current epoch still works.
    assert_eq!(meta.control(ControlRequest::Freeze(pg, PgEpoch(3))).await, ControlReply::Done);
    world.beats(2).await;
    assert_eq!(client.write_status(&file, 0, 0, b"six").await, ReplyStatus::Frozen);
    node.shutdown().await;
}

/// R24: after a node returns, its data of groups that moved to others is in S3 or was given up.
#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_group_is_dropped_dirty_or_not_but_never_where_it_is_held() {
    let world = World::new(64 * MIB, 1).await;
    let node = world.start().await;
    let meta = MetaPeer::new(&world, node.port()).await;
    let client = Client::new(&world, node.port(), 5).await;
    let file = File::new(1);
    let pg = PgId::of_chunk(file.inode, ChunkIndex(0), PGS);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    client.write(&file, 0, 0, b"one").await;
    for late in [0, 1] {
        let refused = meta.control(ControlRequest::DiscardPg(pg, PgEpoch(late), false)).await;
        assert!(matches!(refused, ControlReply::Refused(_)), "{late}: {refused:?}");
    }
    assert_eq!(client.read(&file, 0, 0, 3).await, b"one");
    eventually("the heartbeat names the dirty group", || world.meta().dirty_groups.contains(&pg))
        .await;
    world
        .change_map(|m| {
            let entry = &mut m.pgs[usize::from(pg.0)];
            entry.epoch = PgEpoch(2);
            entry.members = vec![CoreRef { node: NodeId(99), core: CoreId(0) }];
        })
        .await;
    assert_eq!(client.read_status(&file, 0, 0, 3).await, ReplyStatus::StaleEpoch);
    assert_eq!(
        meta.control(ControlRequest::DiscardPg(pg, PgEpoch(2), false)).await,
        ControlReply::Done
    );
    let ControlReply::Pg(held) = meta.control(ControlRequest::PgStatus(pg)).await else { panic!() };
    assert_eq!((held.dirty_bytes, held.inodes_pinned_for_flush_count), (0, 0));
    eventually("the heartbeat reports it clean", || !world.meta().dirty_groups.contains(&pg)).await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_back_from_a_pause_serves_nothing_until_its_lease_is_new() {
    let world = World::new(64 * MIB, 1).await;
    world.meta().lease_ms = 1500;
    let node = world.spawn().await;
    world.beats(2).await;
    let client = Client::new(&world, node.port(), 5).await;
    let file = File::new(1);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    client.write(&file, 0, 0, b"old").await;
    node.pause().await;
    // Requests wait in the socket while the node is stopped, until after its lease.
    let read = tokio::spawn({
        let (client, file) = (client.clone(), file.clone());
        async move { client.read_status(&file, 0, 0, 3).await }
    });
    let write = tokio::spawn({
        let (client, file) = (client.clone(), file.clone());
        async move { client.write_status(&file, 0, 0, b"new").await }
    });
    world.meta().silent = true;
    tokio::time::sleep(Duration::from_millis(1800)).await;
    node.signal(nix::sys::signal::Signal::SIGCONT);
    assert_eq!(read.await.expect("no panic"), ReplyStatus::NoLease);
    assert_eq!(write.await.expect("no panic"), ReplyStatus::NoLease);
    // Requests of the metadata plane work without a lease.
    let meta = MetaPeer::new(&world, node.port()).await;
    assert_eq!(meta.stats().await.reads, 0);
    world.meta().silent = false;
    assert_eq!(client.read(&file, 0, 0, 3).await, b"old");
    node.kill9();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_told_to_stop_stops() {
    let world = World::new(64 * MIB, 1).await;
    let node = world.start().await;
    world.beats(2).await;
    world.meta().stop = true;
    let ended = tokio::time::timeout(TIMEOUT, node.task).await.expect("in time").expect("no panic");
    let e = ended.expect_err("it must return an error");
    assert!(e.to_string().contains("superseded"), "{e}");
}

/// R103: replies hold slots until they are sent.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_reads_no_replies_loses_their_buffers() {
    let world = World::new(64 * MIB, 1).await;
    let node = world.start().await;
    world.beats(2).await;
    let (client, file) = (Client::new(&world, node.port(), 5).await, File::new(1));
    let data = pattern(1, MIB as usize);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    // More than the copies in memory, which need no slots.
    for chunk in 0..20 {
        client.write(&file, chunk, 0, &data).await;
    }
    // A runtime that stands still after it has sent the requests, as a stopped process does.
    let stopped = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let stopped = stopped.expect("a runtime");
    let _hung = tokio::task::block_in_place(|| {
        stopped.block_on(async {
            let hung = Client::new(&world, node.port(), 6).await;
            assert_eq!(hung.present(&file).await, ReplyStatus::Ok);
            let reads = (0..200).map(|i| Box::pin(hung.read_frame(&file, i % 20, 0, MIB as u32)));
            drop(futures::future::select_all(reads).await);
            hung
        })
    });
    let meta = MetaPeer::new(&world, node.port()).await;
    let end = std::time::Instant::now() + Duration::from_secs(60);
    while meta.stats().await.refused_frames == 0 && std::time::Instant::now() < end {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    stopped.shutdown_background();
    assert_eq!(meta.stats().await.refused_frames, 1, "its connection is closed");
    assert_eq!(client.read(&file, 0, 0, MIB as u32).await, data);
}
