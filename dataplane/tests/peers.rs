//! Two data nodes in one process: allowed calls, and reads of data that moved with its group.

use crate::common::client::*;
use crate::common::*;
use ebb_dataplane_protocol::auth::{CallerRole, CoreToCoreHello};
use ebb_dataplane_protocol::control::{ControlReply, ControlRequest};
use ebb_dataplane_protocol::data::PeerRead;
use ebb_dataplane_protocol::*;
use ebb_rpc::{CallerIdentity, Connection};
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;
const SECOND: NodeId = NodeId(NODE.0 + 1);

fn core(node: NodeId) -> CoreRef {
    CoreRef { node, core: CoreId(0) }
}

/// A world with two nodes; the first one leads every group.
async fn two_nodes() -> (World, InProcess, InProcess) {
    let world = World::new(128 * MIB, 1).await;
    world.meta().many = true;
    let first = world.start().await;
    let second = world.start_with(world.another("second")).await;
    // A node that has just registered may have a map without the other node.
    world.change_map(|_| {}).await;
    world.beats(4).await;
    (world, first, second)
}

/// Makes the heartbeats' replies say that `node` has clean data of every group.
fn name_as_source(world: &World, node: NodeId) {
    world.meta().peer_read_sources = (0..PGS).map(|pg| (PgId(pg), vec![core(node)])).collect();
}

/// Moves every group to the second node, as the metadata plane does with clean groups.
async fn move_all(world: &World, donor: &MetaPeer) -> (PgEpoch, MapVersion) {
    let epoch = PgEpoch(2);
    name_as_source(world, NODE);
    world
        .change_map(|map| {
            let since = map.version;
            for pg in &mut map.pgs {
                pg.members = vec![core(SECOND)];
                (pg.epoch, pg.since_map_version) = (epoch, since);
            }
        })
        .await;
    for pg in 0..PGS {
        let done = donor.control(ControlRequest::ReleasePg(PgId(pg), epoch)).await;
        assert_eq!(done, ControlReply::Done);
    }
    let version = world.meta().map.version;
    (epoch, version)
}

async fn put(world: &World, key: &str, body: &[u8]) -> String {
    let none = ebb_bucket::WritePrecondition::None;
    let tag = world.bucket.put(key, body.to_vec(), &Default::default(), &none).await.expect("PUT");
    tag.as_str().to_owned()
}

async fn read_all(client: &Client, file: &File, len: usize) -> Vec<u8> {
    let mut all = Vec::new();
    while all.len() < len {
        let chunk = (all.len() / CHUNK_BYTES as usize) as u32;
        let offset = (all.len() % CHUNK_BYTES as usize) as u32;
        let take = (len - all.len()).min(1 << 20) as u32;
        all.extend(client.read(file, chunk, offset, take).await);
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_a_moved_group_is_read_from_its_former_holder_before_s3() {
    let (world, first, second) = two_nodes().await;
    let body = pattern(1, 6 * MIB as usize + 12_345);
    let etag = put(&world, "k", &body).await;
    let mut file = File::backed(100, "k", &etag, body.len() as u64);
    file.mode = AccessGrantMode::Read;

    let client = Client::new(&world, first.port(), 11).await;
    let donor = MetaPeer::new(&world, first.port()).await;
    client_at(&client, &file).await;
    assert!(read_all(&client, &file, body.len()).await == body);
    donor.eventually_clean(body.len() as u64).await;

    let (epoch, version) = move_all(&world, &donor).await;
    assert_eq!(donor.stats().await.clean_bytes, 0, "the first node released it");
    // S3 does not have the object any more, so all later reads must come from the first node.
    world.bucket.delete("k", None).await.expect("deleted");
    let mut client = Client::new(&world, second.port(), 12).await;
    (client.epoch, client.map_version, file.least_map) = (epoch, version, version);
    client_at(&client, &file).await;
    assert!(read_all(&client, &file, body.len()).await == body, "the same bytes");
    let receiver = MetaPeer::new(&world, second.port()).await;
    let stats = receiver.stats().await;
    assert!(stats.peer_reads >= 7, "{stats:?}");
    // Then the second node caches them.
    receiver.eventually_clean(body.len() as u64).await;

    // The first node cannot have the new content of the file. So the second one asks S3, where the
    // object is gone.
    let mut newer = file.clone();
    newer.layout.version = LayoutVersion(2);
    newer.layout.content_id = ContentId(2);
    client_at(&client, &newer).await;
    assert_eq!(client.read_status(&newer, 0, 0, 4096).await, ReplyStatus::BackingChanged);
    assert_eq!(receiver.stats().await.peer_reads, stats.peer_reads);
    // The object exists again with other bytes, and these are read.
    let other = pattern(2, body.len());
    let etag = put(&world, "k", &other).await;
    let mut newest = File::backed(100, "k", &etag, other.len() as u64);
    newest.mode = AccessGrantMode::Read;
    newest.least_map = version;
    newest.layout.version = LayoutVersion(3);
    newest.layout.content_id = ContentId(3);
    client_at(&client, &newest).await;
    assert!(read_all(&client, &newest, other.len()).await == other);
    first.shutdown().await;
    second.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_holder_that_dropped_it_or_is_gone_costs_nothing_but_a_fetch() {
    let (world, first, second) = two_nodes().await;
    let body = pattern(3, 3 * MIB as usize);
    let etag = put(&world, "k", &body).await;
    let mut file = File::backed(100, "k", &etag, body.len() as u64);
    file.mode = AccessGrantMode::Read;
    let client = Client::new(&world, first.port(), 11).await;
    let donor = MetaPeer::new(&world, first.port()).await;
    client_at(&client, &file).await;
    assert!(read_all(&client, &file, body.len()).await == body);
    donor.eventually_clean(body.len() as u64).await;
    let (epoch, version) = move_all(&world, &donor).await;
    assert_eq!(donor.control(ControlRequest::EvictClean(Vec::new())).await, ControlReply::Done);

    let mut client = Client::new(&world, second.port(), 12).await;
    let receiver = MetaPeer::new(&world, second.port()).await;
    (client.epoch, client.map_version, file.least_map) = (epoch, version, version);
    client_at(&client, &file).await;
    assert!(read_all(&client, &file, body.len()).await == body);
    assert_eq!(receiver.stats().await.peer_reads, 0, "the first node had dropped the data");

    // The first node is gone, and its port refuses connections.
    first.shutdown().await;
    receiver.eventually_clean(body.len() as u64).await;
    assert_eq!(receiver.control(ControlRequest::EvictClean(Vec::new())).await, ControlReply::Done);
    let started = Instant::now();
    assert!(read_all(&client, &file, body.len()).await == body);
    assert!(started.elapsed() < Duration::from_secs(4), "{:?}", started.elapsed());
    second.shutdown().await;
}

/// Presents the grant, with retries.
async fn client_at(client: &Client, file: &File) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match client.present(file).await {
            ReplyStatus::Ok => return,
            ReplyStatus::Busy | ReplyStatus::NoLease if Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            status => panic!("{status:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_core_that_means_this_one_is_heard_and_only_once() {
    let world = World::new(64 * MIB, 1).await;
    let node = world.start().await;
    world.beats(2).await;
    let store = world.meta().map.nodes[0].store;
    let hello = CoreToCoreHello {
        caller_core: core(NodeId(9)),
        caller_store_id: 1,
        caller_boot_id: 2,
        callee_core: core(NODE),
        callee_store_id: store,
    };
    let address = format!("127.0.0.1:{}", node.port());
    let connect = |role: CallerRole, peer_core_hello: Option<CoreToCoreHello>| {
        let identity = CallerIdentity {
            cluster: CLUSTER,
            peer_core_hello,
            ..CallerIdentity::new(key(), role)
        };
        let address = address.clone();
        async move { Connection::connect(&address, &identity, TIMEOUT).await }
    };
    // A wrong node, core or store in the hello; no core; a client that names a core.
    let core_1 = CoreRef { node: NODE, core: CoreId(1) };
    for wrong in [
        CoreToCoreHello { callee_core: core(NodeId(99)), ..hello },
        CoreToCoreHello { callee_core: core_1, ..hello },
        CoreToCoreHello { callee_store_id: store ^ 1, ..hello },
    ] {
        connect(CallerRole::Node, Some(wrong)).await.expect_err("a hello for another core");
    }
    connect(CallerRole::Node, None).await.expect_err("a hello without a core");
    connect(CallerRole::Client, Some(hello)).await.expect_err("a client that names a core");
    let meta = MetaPeer::new(&world, node.port()).await;
    assert_eq!(meta.stats().await.refused_handshakes, 5);

    let ask = |content: u64| {
        let header = Header { length_in_chunk: 4096, ..Header::request(Opcode::PeerRead, 0) };
        let body =
            PeerRead { content_id: ContentId(content), object_valid_bytes: 1 << 30 }.encode();
        (header, bytes::Bytes::copy_from_slice(&body))
    };
    let none = bytes::Bytes::new;
    let (header, body) = ask(1);
    let older = connect(CallerRole::Node, Some(hello)).await.expect("a core");
    let reply = older.call(header, body.clone(), none(), TIMEOUT).await.expect("answered");
    assert_eq!(reply.header.status, ReplyStatus::NotHere);
    // Clients may not send peer reads, whatever their grants. Nor may cores send clients' reads.
    let client = connect(CallerRole::Client, None).await.expect("a client");
    let reply = client.call(header, body.clone(), none(), TIMEOUT).await.expect("answered");
    assert_eq!(reply.header.status, ReplyStatus::Forbidden);
    let read = Header::request(Opcode::Read, 0);
    let reply = older.call(read, none(), none(), TIMEOUT).await.expect("answered");
    assert_eq!(reply.header.status, ReplyStatus::Forbidden);
    // Cores of one node have a connection each; a newer one of a core closes its older one.
    let elsewhere =
        CoreToCoreHello { caller_core: CoreRef { core: CoreId(1), ..hello.caller_core }, ..hello };
    let other = connect(CallerRole::Node, Some(elsewhere)).await.expect("another core");
    let identity = CallerIdentity {
        cluster: CLUSTER,
        peer_core_hello: Some(hello),
        connection_index: 1,
        ..CallerIdentity::new(key(), CallerRole::Node)
    };
    let bulk = Connection::connect(&address, &identity, TIMEOUT).await.expect("another channel");
    let newer = connect(CallerRole::Node, Some(hello)).await.expect("the same core");
    older.call(header, body.clone(), none(), TIMEOUT).await.expect_err("it was closed");
    for alive in [&other, &bulk, &newer] {
        let reply = alive.call(header, body.clone(), none(), TIMEOUT).await.expect("answered");
        assert_eq!(reply.header.status, ReplyStatus::NotHere);
    }
    node.shutdown().await;
}

/// A core with the cluster key that answers every request with correct checksums but wrong bytes.
fn liar(bytes: Vec<u8>) -> (u16, std::thread::JoinHandle<u64>) {
    use ebb_dataplane_protocol::data::encode_checksums;
    use std::io::{Read, Write};
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bound");
    let port = listener.local_addr().expect("an address").port();
    let thread = std::thread::spawn(move || {
        let (s, _) = listener.accept().expect("called");
        s.set_read_timeout(Some(TIMEOUT)).expect("set");
        let port = ebb_rpc::handshake::ListenerAuth::new(key(), CLUSTER);
        let (mut s, _) =
            ebb_rpc::blocking::BlockingConnection::accept(s, &port, false).expect("proved");
        let mut asked = 0;
        loop {
            let mut head = [0; 64];
            if s.read_exact(&mut head).is_err() {
                return asked;
            }
            let h = Header::decode(&head, 1 << 20).expect("a frame");
            let mut body = vec![0; h.body_bytes as usize];
            s.read_exact(&mut body).expect("its body");
            asked += 1;
            let at = h.chunk.start_offset() as usize + h.offset_in_chunk as usize;
            let mut payload = bytes[at..at + h.length_in_chunk as usize].to_vec();
            let crcs: Vec<u32> = payload.chunks(4096).map(crc32c).collect();
            payload[5000] ^= 1;
            let reply = encode_checksums(&crcs);
            let header =
                h.reply(ReplyStatus::Ok).with_body(&reply).with_payload_len(payload.len() as u32);
            s.write_all(&[&header.encode()[..], &reply, &payload].concat()).expect("sent");
        }
    });
    (port, thread)
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_that_another_core_sends_wrong_are_fetched_from_s3() {
    let world = World::new(128 * MIB, 1).await;
    let body = pattern(5, 2 * MIB as usize);
    let etag = put(&world, "k", &body).await;
    let (port, thread) = liar(body.clone());
    const LIAR: NodeId = NodeId(50);
    for pg in &mut world.meta().map.pgs {
        pg.members = vec![core(LIAR)];
    }
    name_as_source(&world, LIAR);
    let node = world.start().await;
    world.beats(2).await;
    world
        .change_map(|map| {
            let since = map.version;
            map.nodes.push(NodeInfo {
                id: LIAR,
                store: 5,
                state: NodeState::Active,
                host: "127.0.0.1".into(),
                ports: vec![port],
                capacity_bytes: 0,
                zone: String::new(),
                machine_id: 0,
            });
            for pg in &mut map.pgs {
                pg.members = vec![core(NODE)];
                (pg.epoch, pg.since_map_version) = (PgEpoch(2), since);
            }
        })
        .await;
    let version = world.meta().map.version;
    let mut file = File::backed(100, "k", &etag, body.len() as u64);
    (file.mode, file.least_map) = (AccessGrantMode::Read, version);
    let mut client = Client::new(&world, node.port(), 12).await;
    (client.epoch, client.map_version) = (PgEpoch(2), version);
    client_at(&client, &file).await;
    assert!(read_all(&client, &file, body.len()).await == body);
    let stats = MetaPeer::new(&world, node.port()).await.stats().await;
    assert!(stats.peer_reads == 0 && stats.checksum_errors > 0, "{stats:?}");
    node.shutdown().await;
    assert!(thread.join().expect("no panic") > 0, "the wrong core got no request");
}
